//! Ids of objects: 25 characters of base 36, as in Docker Swarm. The proposer of a change generates them.
//!
//! Messages carry ids as strings. Their getters return a typed [`Id`] without an allocation, so that the id of a task
//! can't be used in place of the id of a node.

use std::borrow::Borrow;
use std::cmp::Ordering;
use std::fmt::{self, Debug, Display, Formatter};
use std::hash::{Hash, Hasher};
use std::marker::PhantomData;
use std::ops::Deref;
use std::sync::Arc;

use arrayvec::ArrayString;
use rand::RngExt;
use ref_cast::{RefCastCustom, ref_cast_custom};
use sha2::{Digest as _, Sha256};

use crate::v1::{
    AccessToken, AuditEntry, Config, HostCertificate, ImageName, Network, Node, NodeFacts, NotificationTarget,
    ObjectKind, ObjectRef, Routing, Secret, Service, ServiceFailures, Stack, StackGrants, StackRevision, StackSource,
    Task, Volume,
};

/// The id of an object of type `T`. Like `str`, it is used by reference; [`OwnedId`] is the owned form.
///
/// The type does not guarantee that the object exists, or that the text has the form of an id.
///
/// ```compile_fail
/// use skep_proto::id::NodeId;
///
/// let task = skep_proto::v1::Task::default();
/// let node: &NodeId = task.id();
/// ```
#[derive(RefCastCustom)]
#[repr(transparent)]
pub struct Id<T>(PhantomData<fn() -> T>, str);

/// An owned [`Id`]. The default value is empty, and sorts before all ids.
pub struct OwnedId<T>(PhantomData<fn() -> T>, IdText);

/// Generated ids are inline, so a search in a large table follows no pointers. Some records have longer names as their
/// keys.
#[derive(Clone)]
enum IdText {
    Inline(ArrayString<32>),
    Shared(Arc<str>),
}

impl Deref for IdText {
    type Target = str;

    #[inline]
    fn deref(&self) -> &str {
        match self {
            Self::Inline(text) => text,
            Self::Shared(text) => text,
        }
    }
}

/// A type of object that has a table in the replicated state.
pub trait Stored {
    /// The type, as messages name it.
    const KIND: ObjectKind;
}

macro_rules! aliases {
    ($($object:ident: $borrowed:ident, $owned:ident;)*) => {$(
        #[doc = concat!("The id of a [`", stringify!($object), "`].")]
        pub type $borrowed = Id<$object>;
        #[doc = concat!("An owned [`", stringify!($borrowed), "`].")]
        pub type $owned = OwnedId<$object>;

        impl Stored for $object {
            const KIND: ObjectKind = ObjectKind::$object;
        }
    )*};
}

aliases! {
    Node: NodeId, OwnedNodeId;
    Service: ServiceId, OwnedServiceId;
    Task: TaskId, OwnedTaskId;
    Network: NetworkId, OwnedNetworkId;
    Secret: SecretId, OwnedSecretId;
    Config: ConfigId, OwnedConfigId;
    Stack: StackId, OwnedStackId;
    StackRevision: StackRevisionId, OwnedStackRevisionId;
    Volume: VolumeId, OwnedVolumeId;
    ImageName: ImageNameId, OwnedImageNameId;
    Routing: RoutingId, OwnedRoutingId;
    HostCertificate: HostCertificateId, OwnedHostCertificateId;
    AccessToken: AccessTokenId, OwnedAccessTokenId;
    StackGrants: StackGrantsId, OwnedStackGrantsId;
    AuditEntry: AuditEntryId, OwnedAuditEntryId;
    NotificationTarget: NotificationTargetId, OwnedNotificationTargetId;
    StackSource: StackSourceId, OwnedStackSourceId;
    NodeFacts: NodeFactsId, OwnedNodeFactsId;
    ServiceFailures: ServiceFailuresId, OwnedServiceFailuresId;
}

impl<T> Id<T> {
    /// Treats a text as the id of a `T`.
    #[ref_cast_custom]
    pub const fn new(text: &str) -> &Self;

    /// The id as a text.
    pub const fn as_str(&self) -> &str {
        &self.1
    }
}

impl<T: Stored> Id<T> {
    /// A reference to a version of the object. 0: any version.
    pub fn at_version(&self, version: u64) -> ObjectRef {
        ObjectRef { kind: T::KIND.into(), id: self.to_string(), version }
    }
}

/// The order of `str`. Two generated ids are compared as numbers, because calls of `memcmp` took a tenth of a large
/// manager's time.
#[inline]
fn compare(a: &str, b: &str) -> Ordering {
    let numbers = |text: &str| {
        let bytes: &[u8; LENGTH] = text.as_bytes().try_into().ok()?;
        Some((u128::from_be_bytes(*bytes.first_chunk()?), u128::from_be_bytes(*bytes.last_chunk()?)))
    };
    numbers(a).zip(numbers(b)).map_or_else(|| a.cmp(b), |(a, b)| a.cmp(&b))
}

/// Implements the traits that depend only on the text. A derived implementation would require the trait of `T`, too.
macro_rules! by_text {
    ($($id:ident)*) => {$(
        impl<T> PartialEq for $id<T> {
            #[inline]
            fn eq(&self, other: &Self) -> bool {
                self.cmp(other).is_eq()
            }
        }

        impl<T> Eq for $id<T> {}

        impl<T> PartialOrd for $id<T> {
            fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
                Some(self.cmp(other))
            }
        }

        impl<T> Ord for $id<T> {
            #[inline]
            fn cmp(&self, other: &Self) -> Ordering {
                compare(self.as_str(), other.as_str())
            }
        }

        impl<T> Hash for $id<T> {
            fn hash<H: Hasher>(&self, state: &mut H) {
                self.as_str().hash(state);
            }
        }

        impl<T> Display for $id<T> {
            fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
                Display::fmt(self.as_str(), f)
            }
        }

        impl<T> Debug for $id<T> {
            fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
                Debug::fmt(self.as_str(), f)
            }
        }
    )*};
}

by_text! { Id OwnedId }

impl<T> ToOwned for Id<T> {
    type Owned = OwnedId<T>;

    fn to_owned(&self) -> OwnedId<T> {
        self.as_str().into()
    }
}

impl<T> Deref for OwnedId<T> {
    type Target = Id<T>;

    fn deref(&self) -> &Id<T> {
        Id::new(&self.1)
    }
}

impl<T> Borrow<Id<T>> for OwnedId<T> {
    fn borrow(&self) -> &Id<T> {
        self
    }
}

impl<T> Clone for OwnedId<T> {
    fn clone(&self) -> Self {
        Self(PhantomData, self.1.clone())
    }
}

impl<T> Default for OwnedId<T> {
    fn default() -> Self {
        "".into()
    }
}

impl<T> PartialEq<&Id<T>> for OwnedId<T> {
    fn eq(&self, other: &&Id<T>) -> bool {
        **self == **other
    }
}

impl<T> From<&str> for OwnedId<T> {
    fn from(text: &str) -> Self {
        Self(PhantomData, ArrayString::from(text).map_or_else(|_| IdText::Shared(text.into()), IdText::Inline))
    }
}

impl<T> From<String> for OwnedId<T> {
    fn from(text: String) -> Self {
        text.as_str().into()
    }
}

/// Length of an id in characters: 36^25 is just above 2^128.
pub const LENGTH: usize = 25;

/// A new random id.
pub fn new() -> String {
    const DIGITS: &[u8; 36] = b"0123456789abcdefghijklmnopqrstuvwxyz";
    let mut rng = rand::rng();
    (0..LENGTH).map(|_| char::from(DIGITS[rng.random_range(0..DIGITS.len())])).collect()
}

/// Generates the ids of the objects that one step adds to a table with `existing` objects.
///
/// In a large table they begin with the same two characters, and so are neighbours. Otherwise each would be in another
/// leaf of each index, and the next state would share almost no memory with the one before. Each 64 in a row share two
/// more characters, because later steps mostly handle them together.
pub fn batch<T>(existing: usize) -> impl FnMut() -> OwnedId<T> {
    const LARGE_TABLE: usize = 10_000;
    const SHARED_BY_ALL: usize = 2;
    const SHARED_BY_RUN: usize = 4;
    const RUN: usize = 64;
    let (mut last, mut count) = (new(), 0);
    move || {
        let mut id = new();
        if existing + count >= LARGE_TABLE {
            let shared = if count % RUN == 0 { SHARED_BY_ALL } else { SHARED_BY_RUN };
            id.replace_range(..shared, &last[..shared]);
        }
        (last, count) = (id, count + 1);
        last.as_str().into()
    }
}

/// Whether a text has the form of an id.
///
/// ```
/// use skep_proto::id;
///
/// assert!(id::is_id(&id::new()));
/// assert!(!id::is_id("web"));
/// ```
pub fn is_id(text: &str) -> bool {
    text.len() == LENGTH && text.bytes().all(|byte| byte.is_ascii_digit() || byte.is_ascii_lowercase())
}

/// Id of a task's container: 64 hexadecimal digits, the same on every attempt. Managers compute it too, so a node can't
/// choose it.
pub fn task_container_id(task_id: &TaskId) -> String {
    hex::encode(Sha256::digest(format!("skep container {task_id}")))
}

/// Whether a text has the form of the id of a container, or of a process in a container.
pub fn is_container_id(text: &str) -> bool {
    text.len() == 64 && text.bytes().all(|byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f'))
}

#[cfg(test)]
mod tests {
    use std::collections::HashSet;

    use super::*;

    #[test]
    fn a_map_with_owned_ids_is_searched_with_borrowed_ones() {
        let owned = ["b", "a", &"a".repeat(99)].map(OwnedNodeId::from);
        assert!(HashSet::from(owned.clone()).contains(NodeId::new("a")));
        assert!(std::collections::BTreeSet::from(owned).contains(NodeId::new("a")));
    }

    #[test]
    fn ids_have_the_order_of_their_texts() {
        let with = |at: usize, letter| format!("{}{letter}{}", "m".repeat(at), "m".repeat(LENGTH - 1 - at));
        let generated = (0..LENGTH).flat_map(|at| [with(at, 'a'), with(at, 'z')]);
        let texts: Vec<String> = generated.chain([0, 1, LENGTH, LENGTH + 1].map(|length| "m".repeat(length))).collect();
        for (a, b) in texts.iter().flat_map(|a| texts.iter().map(move |b| (a, b))) {
            assert_eq!(NodeId::new(a).cmp(NodeId::new(b)), a.cmp(b), "{a} {b}");
        }
    }

    #[test]
    fn only_the_ids_of_a_large_table_are_neighbours() {
        for (existing, are_neighbours) in [(0, false), (10_000, true)] {
            let ids: Vec<OwnedTaskId> = std::iter::repeat_with(batch(existing)).take(100).collect();
            let distinct = |length| ids.iter().map(|id| &id.as_str()[..length]).collect::<HashSet<_>>().len();
            assert_eq!((distinct(2) == 1, distinct(4) <= 2), (are_neighbours, are_neighbours), "{existing}");
            assert_eq!(distinct(12), ids.len());
            assert!(ids.iter().all(|id| is_id(id.as_str())));
        }
    }

    #[test]
    fn new_ids_have_the_form_and_differ() {
        let (a, b) = (new(), new());
        assert!(is_id(&a), "{a}");
        assert!(is_id(&b), "{b}");
        assert_ne!(a, b);
        assert!(!is_id("short"));
        assert!(!is_id(&"A".repeat(LENGTH)));
    }
}
