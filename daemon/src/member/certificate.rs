//! The loops that keep a member's certificate current, and that act on the removal of nodes from the swarm.

use std::sync::Arc;
use std::time::Duration;

use super::{Member, Removal, clock};
use crate::identity;

/// A node whose certificate is outdated asks for another one again after this time.
const RENEWAL_RETRY: Duration = Duration::from_secs(10);
/// How often a node that a manager does not list checks whether it was removed.
const MEMBERSHIP_CHECK_INTERVAL: Duration = Duration::from_secs(10);

impl Member {
    /// Renews the certificate.
    pub(super) async fn certificate_loop(self: Arc<Self>) {
        let managers = self.worker.managers();
        let authority = || self.manager().and_then(|manager| clock::own_authority(&manager, &self.identity));
        let own = self.membership().addresses.advertise.to_string();
        // This node's own manager comes last: if it has just been demoted, it finds no leader and the request times
        // out.
        let managers = move || {
            let mut managers = managers.borrow().clone();
            managers.sort_by_key(|manager| *manager == own);
            managers
        };
        if let Some(reason) = identity::renew(self.identity.clone(), managers, authority, self.stop.clone()).await {
            self.removed.send_replace(Some(Removal { node_id: self.node_id(), reason }));
        }
    }

    /// Renews the certificate when the managers ask for that, because the root CA is rotated.
    pub(super) async fn ca_rotation_loop(self: Arc<Self>) {
        let mut assigned = self.worker.assignments_changed();
        loop {
            let wanted = assigned.borrow_and_update().renew_certificate();
            if wanted > 0 {
                self.identity.renew_now();
            }
            let changed = assigned.wait_for(|assigned| assigned.renew_certificate() != wanted);
            let pause = if wanted > 0 { RENEWAL_RETRY } else { Duration::MAX };
            if let Ok(Err(_)) = tokio::time::timeout(pause, changed).await {
                return;
            }
        }
    }

    /// Closes the connections to and from nodes when they are removed.
    pub(super) async fn removed_nodes_loop(self: Arc<Self>) {
        let mut removed = self.worker.removed_nodes();
        loop {
            let ids = removed.borrow_and_update().keys().cloned().collect();
            self.identity.set_removed_nodes(ids);
            if removed.changed().await.is_err() {
                return;
            }
        }
    }

    /// Checks whether this node was removed when a manager does not list it. That manager's state may be old, so this
    /// requests a certificate: the answer to that is confirmed by a quorum.
    pub(super) async fn membership_check_loop(self: Arc<Self>) {
        let mut known = self.worker.known();
        while known.wait_for(|known| !known).await.is_ok() {
            self.identity.renew_now();
            tokio::time::sleep(MEMBERSHIP_CHECK_INTERVAL).await;
        }
    }
}
