//! How long the certificates of a cluster's nodes are valid, and which CA signs them.

use std::time::Duration;

use crate::time::duration;
use crate::v1::{Cluster, RootCa};

/// Life of a node's certificate when the cluster's settings name none: 90 days.
pub const DEFAULT_CERTIFICATE_LIFETIME: Duration = Duration::from_hours(90 * 24);

impl Cluster {
    /// Life of a node's certificate; not zero.
    pub fn certificate_lifetime(&self) -> Duration {
        let set = duration(self.spec().certificate_expiry_ns);
        if set.is_zero() { DEFAULT_CERTIFICATE_LIFETIME } else { set }
    }

    /// The CA that signs the certificates of nodes now: during a rotation, the new one.
    pub fn issuer(&self) -> &RootCa {
        self.root_rotation.as_ref().map_or_else(|| self.root_ca(), |rotation| rotation.root_ca())
    }
}
