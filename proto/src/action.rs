//! Constructors of the actions in the managers' log.

use crate::id::{Id, Stored};
use crate::v1::{Action, Object, Service, Task, action, object};

impl From<Service> for object::Kind {
    fn from(service: Service) -> Self {
        Self::Service(Box::new(service))
    }
}

/// With this, `Arc` compares the addresses first. Two states share most of their tasks, so their difference reads only
/// changed ones.
impl Eq for Task {}
impl Eq for crate::v1::Node {}
impl Eq for crate::v1::NodeFacts {}
/// The only floating-point field is `max_failure_ratio`, and validation refuses NaN.
impl Eq for Service {}

impl Action {
    /// The action for a `TaskChange` or a `NodeChange`.
    pub fn new(kind: impl Into<action::Kind>) -> Self {
        Self { kind: Some(kind.into()) }
    }

    /// Creates an object if its version is 0, else replaces the object if it still has that version.
    pub fn put(object: impl Into<object::Kind>) -> Self {
        Self::new(Object { kind: Some(object.into()) })
    }

    /// Removes an object if it still has the given version; 0 means any version.
    pub fn remove<T: Stored>(id: &Id<T>, version: u64) -> Self {
        Self::new(id.at_version(version))
    }
}
