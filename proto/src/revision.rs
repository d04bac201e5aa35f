//! The revisions of a service, and the names by which users know them.

use crate::v1::{Service, ServiceRevision};

impl Service {
    /// The present specification as an entry of the history.
    pub fn present_revision(&self) -> ServiceRevision {
        ServiceRevision {
            revision: self.revision,
            spec: self.spec.clone(),
            at_ns: self.revision_ns.max(self.spec_ns).max(self.meta().created_ns),
            result: self.update_status.clone(),
            changed_by: self.changed_by.clone(),
            was_down: false,
            stack_revision: self.stack_revision,
            deployed_revision: self.deployed_revision,
        }
    }

    /// The name of one of its revisions. A service that no deployment of a stack has changed counts from `1`. Otherwise
    /// `7` is the specification from revision 7 of the stack, `7.1` the first change after that, and `0.1` the first
    /// specification before any deployment.
    pub fn revision_name(&self, revision: &ServiceRevision) -> String {
        match (revision.stack_revision, revision.revision.saturating_sub(revision.deployed_revision)) {
            (0, _) if self.stack_revision == 0 => (revision.revision + 1).to_string(),
            (0, _) => format!("0.{}", revision.revision + 1),
            (of_stack, 0) => of_stack.to_string(),
            (of_stack, changes) => format!("{of_stack}.{changes}"),
        }
    }
}

impl ServiceRevision {
    /// The revision of the stack whose deployment has made this specification. `None`: another request has made it.
    pub fn deployment(&self) -> Option<u64> {
        (self.stack_revision != 0 && self.revision == self.deployed_revision).then_some(self.stack_revision)
    }
}
