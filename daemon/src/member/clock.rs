//! What a member says about its clock and its certificate in `info`, and when a manager signs its own certificate.

use std::time::{Duration, SystemTime};

use jiff::SignedDuration;
use skep_manager::{Manager, ca, clocks};
use skep_plan::cluster::clocks::{Verdict, agree};

use super::Member;
use crate::identity::{self, Dialer, Holder};

/// How long `info` on a worker waits for the clock of a manager.
const READ_TIMEOUT: Duration = Duration::from_secs(1);

impl Member {
    /// Why this node can't connect to other nodes, if its certificate has expired.
    pub(crate) fn certificate_error(&self) -> Option<String> {
        Some(self.identity.current().check_expiry(self.identity.clock().now()).err()?.to_string())
    }

    /// Why this manager does not lead, if its clock is wrong.
    pub(crate) fn clock_error(&self) -> Option<String> {
        let manager = self.manager()?;
        manager.clocks().problem().filter(|_| matches!(manager.clocks().verdict(), Verdict::Wrong(_)))
    }

    /// A warning if the clock of this node differs from that of others.
    pub(crate) async fn clock_warning(&self) -> Option<String> {
        if let Some(manager) = self.manager() {
            return Some(format!("WARNING: {}", manager.clocks().problem()?));
        }
        let connected = self.worker.connected().borrow().clone();
        let address = connected.or_else(|| self.worker.managers().borrow().first().cloned())?;
        let dialer = Dialer::new(self.identity.clone());
        let clock = tokio::time::timeout(READ_TIMEOUT, Box::pin(dialer.read_clock(&address, None))).await.ok()??;
        let offset = clocks::offset(SystemTime::now(), clock.time?);
        (!agree(offset, SignedDuration::ZERO)).then(|| {
            let difference = clocks::difference(offset);
            format!(
                "WARNING: the clock of this node is {difference} that of manager {address}; set the clocks with NTP"
            )
        })
    }
}

/// The cluster's CA, if this manager must sign its own certificate: it is the only manager, or its certificate has
/// expired. The certificates of all managers may have expired, and then they can't elect a leader.
pub(super) fn own_authority(manager: &Manager, holder: &Holder) -> Option<identity::Authority> {
    let (raft, identity) = (manager.raft(), holder.current());
    let cluster = manager.store().view().state.cluster()?;
    let is_sole = raft.leadership().borrow().is_self && raft.members().len() == 1;
    // Without a leader, the state may be older than the identity.
    let root = cluster.root_ca();
    let is_current = identity.root_pem() == root.certificate_pem || identity.root_pem() == root.former_pem;
    let is_expired = identity.check_expiry(holder.clock().now()).is_err();
    let issuer = ca::Issuer::of(&cluster).ok().filter(|_| is_sole || is_expired && is_current)?;
    Some((issuer, cluster.certificate_lifetime()))
}
