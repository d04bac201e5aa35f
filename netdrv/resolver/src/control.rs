//! The messages between the daemon and a process.
//!
//! A daemon also talks to the process of another version, so the responses, and the requests `List`, `Close` and `Stop`
//! must never change. It sends the other requests only to a process of its own binary.

use std::net::SocketAddr;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};

use serde::{Deserialize, Serialize};
use skep_net_plan::{NameChanges, Scope};

/// The longest request in bytes: enough for the names of some hundred thousand tasks.
pub(crate) const MAX_REQUEST: u32 = 256 << 20;
/// The longest response in bytes. The daemon does not trust the process, which parses the packets of containers.
pub(crate) const MAX_RESPONSE: u32 = 4096;

/// A message to the process.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum ControlRequest {
    /// Send a [`Response::Listener`] for each listener.
    List,
    /// Change the names. `replace`: the changes start from an empty table.
    Names { replace: bool, changes: NameChanges },
    /// Serve the attached sockets. For a known key, only the work changes.
    Serve { key: Key, work: Work },
    /// Send a [`Response::Counts`].
    Count,
    /// Close the sockets of a listener.
    Close { id: String },
    /// Accept no more queries and connections, finish the accepted ones, and exit.
    Stop,
}

/// A message of the process. `Done` or `Failed` ends the answer to a request.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum Response {
    /// A listener, with its sockets attached.
    Listener(Key),
    Done,
    /// The only answer to `Count`.
    Counts(QueryCounts),
    /// Contains the reason.
    Failed(String),
}

/// The DNS queries since the start of the resolver's process.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct QueryCounts {
    /// The resolver has answered them itself.
    pub local: u64,
    /// An upstream server has answered them.
    pub forwarded: u64,
    /// No upstream server has answered, or too many queries were waiting.
    pub failed: u64,
}

/// Identifies a listener.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Key {
    /// The id of the resolver's sandbox, or the proxy's address.
    pub(crate) id: String,
    /// The inode of its network namespace. A container that starts again has the same id and another namespace.
    pub(crate) namespace: u64,
}

/// What a process does with the clients of a listener.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Work {
    /// Answer DNS queries.
    Resolve(Scope),
    /// Connect them to this address.
    Forward(SocketAddr),
}

/// The sockets of a listener.
#[derive(Debug)]
pub(crate) struct Sockets {
    pub(crate) tcp: OwnedFd,
    pub(crate) udp: Option<OwnedFd>,
}

impl Sockets {
    /// The descriptors in the order of a message.
    pub(crate) fn attached(&self) -> Vec<BorrowedFd<'_>> {
        [&self.tcp].into_iter().chain(&self.udp).map(AsFd::as_fd).collect()
    }

    /// The sockets of a message, if it has any.
    pub(crate) fn received(fds: Vec<OwnedFd>) -> Option<Self> {
        let mut fds = fds.into_iter();
        fds.next().map(|tcp| Self { tcp, udp: fds.next() })
    }
}
