//! The version of an object as clients see it.

use crate::v1::Meta;

impl Meta {
    /// The version that clients read and name in an update. It changes with the specification only: what the cluster
    /// notes about an object by itself (addresses, status) must not invalidate an update that a client prepares.
    pub fn client_version(&self) -> u64 {
        if self.spec_index == 0 { self.version } else { self.spec_index }
    }
}
