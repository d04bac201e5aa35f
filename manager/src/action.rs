//! Constructors of actions.

use skep_proto::id::{Id, Stored};
use skep_proto::v1::{Action, Object, action, object};

/// Creates an object if its version is 0, else replaces the object if it still has that version.
pub(crate) fn put(kind: object::Kind) -> Action {
    Action { kind: Some(action::Kind::Put(Object { kind: Some(kind) })) }
}

/// Removes an object if it still has the given version; 0 means any version.
pub(crate) fn remove<T: Stored>(id: &Id<T>, version: u64) -> Action {
    Action { kind: Some(action::Kind::Remove(id.at_version(version))) }
}
