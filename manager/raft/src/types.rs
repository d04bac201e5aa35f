//! The types that openraft is configured with. Commands and replies are bytes.
//!
//! These types are not visible outside this crate, so that the library can be replaced.

use std::fmt;

use bytes::Bytes;
use openraft::impls::leader_id_adv;
use serde::de::{Deserialize, Deserializer};
use serde::ser::{Serialize, Serializer};

/// The async runtime of the library.
#[cfg(not(test))]
pub(crate) type Runtime = openraft::impls::TokioRuntime;

/// In unit tests, the library's random numbers come from a seed; see `Runtime::scope`.
#[cfg(test)]
pub(crate) type Runtime = openraft::rt::deterministic_rng::DeterministicRng<openraft::impls::TokioRuntime>;

openraft::declare_raft_types!(
    pub(crate) TypeConfig:
        D = Blob,
        R = Blob,
        AsyncRuntime = Runtime,
);

pub(crate) type LeaderId = leader_id_adv::LeaderId<u64, u64>;
pub(crate) type LogId = openraft::LogId<LeaderId>;
pub(crate) type Vote = openraft::Vote<LeaderId>;
pub(crate) type Node = openraft::BasicNode;
pub(crate) type Payload = openraft::EntryPayload<Blob, Membership>;
pub(crate) type Entry = openraft::Entry<LeaderId, Payload>;
pub(crate) type Membership = openraft::Membership<u64, Node>;
pub(crate) type StoredMembership = openraft::StoredMembership<LeaderId, Membership>;
pub(crate) type SnapshotMeta = openraft::SnapshotMeta<LeaderId, Membership>;
pub(crate) type Metrics = openraft::RaftMetrics<TypeConfig>;

/// A command or a reply. `Debug` and `Display` print only its length, because it may contain a secret.
#[derive(Clone, PartialEq, Eq, Default)]
pub(crate) struct Blob(pub(crate) Bytes);

impl fmt::Debug for Blob {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} bytes", self.0.len())
    }
}

impl fmt::Display for Blob {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(self, f)
    }
}

// Required by the library's `serde` feature, but not used: `codec.rs` encodes for disk and network.
impl Serialize for Blob {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_bytes(&self.0)
    }
}

impl<'de> Deserialize<'de> for Blob {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        Vec::<u8>::deserialize(deserializer).map(|bytes| Self(bytes.into()))
    }
}

/// Approximate size of an entry in memory and in messages, in bytes.
pub(crate) fn entry_bytes(entry: &Entry) -> usize {
    const OVERHEAD: usize = 96;
    match &entry.payload {
        Payload::Blank => OVERHEAD,
        Payload::Normal(command) => OVERHEAD + command.0.len(),
        Payload::Membership(membership) => OVERHEAD + 96 * membership.nodes().count(),
    }
}
