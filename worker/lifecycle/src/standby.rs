//! What the two nodes of a standby copy decide about its lease, and what the standby reports.
//!
//! The primary counts a lease from before its request, and the standby from the arrival. So it ends first on the
//! primary, and their clocks need not agree. A moment is the time since any origin, by a clock that nobody can set.

use std::collections::BTreeMap;
use std::time::Duration;

use skep_proto::time::{UnixTime, duration_ns};
use skep_proto::v1::{DataVersion, LostWrites, StandbyOrder, StandbyReport};

/// How long containers run without an answer of the standby. A daemon restarts in less, and a failover leaves the
/// other half of its 30 s to the database.
pub const LEASE: Duration = Duration::from_secs(15);
/// The pause between two requests for a lease.
pub const RENEWAL_INTERVAL: Duration = Duration::from_secs(2);
/// After this time without a grant, the primary tells the managers. The rest of the lease is enough for their election.
pub const GRANT_TIMEOUT: Duration = Duration::from_secs(5);
/// What the standby adds to a lease: for the rates of the clocks, and for the kernel to end the processes.
const MARGIN: Duration = Duration::from_secs(1);
/// The greatest age of a current copy.
const CURRENT: Duration = Duration::from_secs(5);
/// The time of a current copy is rounded down to this, because the managers write each changed report to their log.
const REPORT_INTERVAL: Duration = Duration::from_secs(30);

/// How a primary changes the limit of a volume's containers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LeaseChange {
    /// Only grants change it.
    Keep,
    /// They need no lease.
    Lift,
    /// They need leases of this epoch, and have this time for the first one.
    Begin(i64, Duration),
}

/// Compares the stored epoch of a volume with an order that a manager has confirmed. `is_primary`: the managers say
/// that the volume belongs to this node. If they don't, its standby may have taken over.
pub fn lease_change(stored_epoch: i64, order: Option<&StandbyOrder>, is_primary: bool) -> LeaseChange {
    match order.filter(|order| order.epoch != 0) {
        Some(order) if order.epoch == stored_epoch => LeaseChange::Keep,
        // The disk has forgotten the epoch.
        Some(order) if order.is_fenced => LeaseChange::Begin(order.epoch, Duration::ZERO),
        Some(order) => LeaseChange::Begin(order.epoch, LEASE),
        None if is_primary => LeaseChange::Lift,
        None => LeaseChange::Keep,
    }
}

/// A moment by both clocks of a node.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Moment {
    /// For decisions.
    pub steady: Duration,
    /// For users.
    pub unix: UnixTime,
}

/// What a standby knows about its copy and about the primary.
#[derive(Debug, Clone)]
pub struct StandbyLedger {
    /// It grants no lease. This must be on its disk before it reports [`StandbyLedger::lost_writes`].
    pub is_revoked: bool,
    epoch: i64,
    granted: Moment,
    /// Unlike `granted`, this may be from before the start of the daemon. It only measures the lag.
    last_grant: UnixTime,
    /// The `last_grant` that the next daemon would find.
    pub stored_grant: UnixTime,
    /// The copy has all writes before this time.
    content: Option<UnixTime>,
    current_until: Duration,
    /// Those of the volumes in the copy, by name.
    pub versions: BTreeMap<String, DataVersion>,
}

impl StandbyLedger {
    /// For a daemon that has just learned of the copy. The one before it may have granted a lease until now.
    /// `stored_grant`: see [`StandbyLedger::grant_to_store`].
    pub fn new(is_revoked: bool, content: Option<UnixTime>, stored_grant: Option<UnixTime>, now: Moment) -> Self {
        let last_grant = stored_grant.max(content).unwrap_or(now.unix);
        let (stored_grant, current_until, versions) = (last_grant, Duration::ZERO, BTreeMap::new());
        Self { is_revoked, epoch: 0, granted: now, last_grant, stored_grant, content, current_until, versions }
    }

    /// The time of the last grant, if the disk should get it now. The primary writes nothing while its standby is off,
    /// so after a blackout the lag ends there. While the copy is current, the time of its content is close enough.
    pub fn grant_to_store(&self) -> Option<UnixTime> {
        let known = self.stored_grant.max(self.content?);
        (self.last_grant > known + CURRENT).then_some(self.last_grant)
    }

    /// Answers a request of the primary.
    pub fn grant(&mut self, epoch: i64, now: Moment) -> bool {
        if !self.is_revoked {
            (self.epoch, self.granted, self.last_grant) = (epoch, now, now.unix);
        }
        !self.is_revoked
    }

    /// Notes that the snapshot for which the standby has asked at this moment is on its disk.
    pub fn complete_pass(&mut self, asked: Moment) {
        (self.content, self.current_until) = (Some(asked.unix), asked.steady + CURRENT);
    }

    /// Notes that the copy is damaged. Returns `false` if it is too late for that: its promotion may have been decided.
    pub fn drop_content(&mut self) -> bool {
        if !self.is_revoked {
            (self.content, self.current_until) = (None, Duration::ZERO);
        }
        !self.is_revoked
    }

    /// What a promotion loses. `None`: there is no copy, or the primary may still have a lease.
    pub fn lost_writes(&self, order: &StandbyOrder, now: Moment) -> Option<LostWrites> {
        let has_ended = self.is_revoked && (order.epoch == 0 || now.steady >= self.granted.steady + LEASE + MARGIN);
        let until_ns = if order.is_fenced { (self.granted.unix + LEASE + MARGIN).as_ns() } else { 0 };
        self.content.filter(|_| has_ended).map(|content| LostWrites { from_ns: content.as_ns(), until_ns })
    }

    /// The report for the managers. `error`: that of the last pass.
    pub fn report(&self, order: &StandbyOrder, error: &str, now: Moment) -> StandbyReport {
        let is_current = now.steady < self.current_until;
        let is_silent = order.is_fenced && now.steady >= self.granted.steady + GRANT_TIMEOUT;
        let content_ns = self.content.map_or(0, UnixTime::as_ns);
        StandbyReport {
            id: order.id.clone(),
            is_current,
            content_ns: if is_current { content_ns - content_ns % duration_ns(REPORT_INTERVAL) } else { content_ns },
            epoch: self.epoch,
            silent_ns: if is_silent { self.last_grant.as_ns() } else { 0 },
            error: if is_current { String::new() } else { error.to_owned() },
            missing_image: None,
            is_paused: false,
            versions: if is_current { BTreeMap::new() } else { self.versions.clone() },
        }
    }
}
