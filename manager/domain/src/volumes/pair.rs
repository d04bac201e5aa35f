//! The primary of volumes and their standby: what the two report, and whether the primary needs a lease.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use skep_common::labels::{Failover, VOLUME_STANDBY_MAX_LAG};
use skep_proto::id::{NodeFactsId, NodeId};
use skep_proto::time::UnixTime;
use skep_proto::v1::{
    MovePhase, Node, NodeState, Standby, StandbyFacts, StandbyReport, StandbyView, Task, Volume, VolumeMove,
};
use skep_state::State;

use crate::facts::has_failed_disk;
use crate::nodes::{is_reachable, node_name, node_state};
use crate::volumes::primary::{self, PrimaryFault};
use crate::volumes::{copy_on, users};

/// A copy that lags further behind its primary takes over only if the user says so.
const DEFAULT_MAX_LAG: Duration = Duration::from_secs(60);
/// The age of a current copy, and the time until the managers learn that it is no longer current.
const NOTICE_TIME: Duration = Duration::from_secs(10);

/// The volumes that have one standby copy.
pub struct Pair<'a> {
    state: &'a State,
    /// The record with the latest epoch. The records differ if the log has refused a part of a round.
    pub standby: &'a Standby,
    /// By name; not empty.
    pub volumes: Vec<&'a Volume>,
    /// The latest report of the standby. Empty if it has sent none.
    pub report: StandbyReport,
}

impl<'a> Pair<'a> {
    /// All pairs of the cluster.
    pub fn all(state: &'a State) -> impl Iterator<Item = Self> {
        let mut by_id: BTreeMap<&str, Vec<&Volume>> = BTreeMap::new();
        for volume in state.volumes_with_standby() {
            if let Some(id) = standby_id(volume) {
                by_id.entry(id).or_default().push(volume);
            }
        }
        by_id.into_values().filter_map(move |volumes| Self::new(state, volumes))
    }

    /// The pair of a volume. `None`: it has no standby.
    pub fn of(state: &'a State, volume: &Volume) -> Option<Self> {
        let id = standby_id(volume)?;
        let all = state.volumes_with_standby().map(Arc::as_ref);
        Self::new(state, all.filter(|other| standby_id(other) == Some(id)).collect())
    }

    /// Like [`Pair::of`], if the standby has a complete copy that it can adopt.
    pub fn adoptable(state: &'a State, volume: &Volume) -> Option<Self> {
        // An adoption would take the node's own volume with that name.
        let is_free = |pair: &Self| copy_on(state, &pair.standby.node_id, &volume.id).is_none();
        Self::of(state, volume).filter(|pair| pair.content_at().is_some() && is_free(pair))
    }

    fn new(state: &'a State, volumes: Vec<&'a Volume>) -> Option<Self> {
        let standby =
            volumes.iter().filter_map(|volume| volume.standby.as_ref()).max_by_key(|standby| standby.epoch)?;
        let report =
            facts(state, &standby.node_id, |facts| facts.copies.iter().find(|copy| copy.id == standby.id).cloned());
        Some(Self { state, standby, volumes, report: report.unwrap_or_default() })
    }

    /// The names of the volumes.
    pub fn names(&self) -> Vec<String> {
        self.volumes.iter().map(|volume| volume.id.clone()).collect()
    }

    /// The running move or failover of the volumes.
    pub fn moving(&self) -> Option<&'a VolumeMove> {
        self.volumes.iter().filter_map(|volume| volume.moving.as_ref()).max_by_key(|record| record.phase)
    }

    /// The node whose data is copied, also after the switch of a move.
    pub fn primary_id(&self) -> &'a str {
        self.moving().map_or(&self.volumes[0].node_id, |record| &record.source_node_id)
    }

    /// The primary node. `None`: it was removed.
    pub fn primary(&self) -> Option<Arc<Node>> {
        self.state.node(NodeId::new(self.primary_id()))
    }

    /// The standby node. `None`: it was removed.
    pub fn node(&self) -> Option<Arc<Node>> {
        self.state.node(NodeId::new(&self.standby.node_id))
    }

    /// The name of the standby node for messages.
    pub fn standby_name(&self) -> String {
        node_name(self.state, &self.standby.node_id)
    }

    /// Whether the copy is at most five seconds old.
    pub fn is_current(&self) -> bool {
        self.report.is_current && self.node().is_some_and(|node| is_reachable(&node))
    }

    /// A time before which the copy has all writes. `None`: it is not complete.
    pub fn content_at(&self) -> Option<UnixTime> {
        let node = self.node()?;
        let reported = (self.report.content_ns != 0).then(|| UnixTime::from_ns(self.report.content_ns));
        if !self.report.is_current {
            return reported;
        }
        if !is_reachable(&node) {
            // Earlier versions report no time for a current copy.
            return reported.or(Some(node.state_since() - NOTICE_TIME));
        }
        // The reported time is rounded down. The copy is still current, so it was at the last change of these records.
        let records = self.volumes.iter().map(|volume| volume.meta().updated_at());
        let known = records.chain(self.primary().map(|primary| primary.meta().updated_at())).max()?;
        Some(known - NOTICE_TIME)
    }

    /// Since when the primary has asked for no lease.
    pub fn silent_since(&self) -> Option<UnixTime> {
        (self.report.silent_ns != 0).then(|| UnixTime::from_ns(self.report.silent_ns))
    }

    /// How far the copy is behind the primary, or was when that last asked for a lease. Zero while it is current.
    /// `None`: it is not complete.
    pub fn lag(&self, now: UnixTime) -> Option<Duration> {
        if self.is_current() {
            return Some(Duration::ZERO);
        }
        Some(self.silent_since().unwrap_or(now).since(self.content_at()?))
    }

    /// The greatest [lag](Self::lag) at which the copy takes over without a command.
    pub fn max_lag(&self) -> Duration {
        let limits = self.volumes.iter().filter_map(|volume| VOLUME_STANDBY_MAX_LAG.read(&volume.labels));
        limits.map(|limit| limit.0).min().unwrap_or(DEFAULT_MAX_LAG)
    }

    /// Why the primary can't serve the volumes. `None`: it can.
    pub fn primary_fault(&self) -> Option<PrimaryFault> {
        primary::fault(self.state, self.primary_id(), self.volumes.iter().copied())
    }

    /// Whether the primary needs a lease for all of the volumes, which makes an automatic failover safe.
    pub fn is_fenced(&self) -> bool {
        self.standby.is_fenced && self.volumes.iter().all(|volume| volume.standby.as_ref() == Some(self.standby))
    }

    /// Whether the copy may take over without a command: the primary is fenced, and the lag is within its limit.
    pub fn may_fail_over(&self, now: UnixTime) -> bool {
        self.is_fenced() && self.lag(now).is_some_and(|lag| lag <= self.max_lag())
    }

    /// Makes a new move to the standby the adoption of its copy.
    pub fn promotion(&self, record: VolumeMove) -> VolumeMove {
        let (source_node_id, standby_id) = (self.primary_id().to_owned(), self.standby.id.clone());
        VolumeMove { adopt: true, to_subvolume: true, volumes: self.names(), source_node_id, standby_id, ..record }
    }

    /// Whether the managers can decide without either node. If not, the loss of the standby would stop the primary.
    pub fn keeps_quorum(&self) -> bool {
        has_quorum_without(self.state, self.primary_id()) && has_quorum_without(self.state, &self.standby.node_id)
    }

    /// The record after an epoch has begun, was confirmed, or has ended.
    ///
    /// Only a complaint of the primary ends an epoch for a fault, because it proves that the primary lives. To the
    /// standby, a dead primary and a broken connection look the same.
    pub fn with_next_epoch(&self, now: UnixTime) -> Standby {
        let Standby { epoch, is_fenced, .. } = *self.standby;
        // A standby with a failed disk can't record its lag, and would not know it after a reboot.
        let can_take_over = self.keeps_quorum() && !has_failed_disk(self.state, NodeId::new(&self.standby.node_id), "");
        // The loss of the primary must not end its epoch.
        let is_useful = can_take_over || epoch != 0 && self.primary_fault().is_some();
        let is_wanted = failover_of(self.volumes.iter().copied()) == Some(Failover::Auto) && is_useful;
        let complains = facts(self.state, self.primary_id(), |facts| facts.unanswered_epochs.contains(&epoch));
        let (epoch, is_fenced) = match epoch {
            // The standby may have reported the end of the lease already.
            _ if self.moving().is_some_and(|record| record.adopt && !record.is_restore) => (epoch, is_fenced),
            0 if is_wanted && self.is_current() => (now.as_ns(), false),
            _ if epoch == 0 || !is_wanted || complains => (0, false),
            _ => (epoch, is_fenced || self.report.epoch == epoch),
        };
        Standby { epoch, is_fenced, ..self.standby.clone() }
    }
}

fn standby_id(volume: &Volume) -> Option<&str> {
    volume.standby.as_ref().map(|standby| standby.id.as_str()).filter(|id| !id.is_empty())
}

/// What volumes that are tied together ask for. A user who wants to decide for one of them decides for all.
pub fn failover_of<'a>(volumes: impl Iterator<Item = &'a Volume>) -> Option<Failover> {
    volumes.filter_map(Volume::wanted_failover).max()
}

/// Whether a task has lost a volume to its standby, so that nothing has to wait for its end. A node whose daemon hangs
/// does not report that end.
pub fn has_lost_its_volume(state: &State, task: &Task) -> bool {
    let has_ended_its_lease = |record: &VolumeMove| {
        record.source_node_id == task.node_id
            && matches!(record.phase(), MovePhase::Switched | MovePhase::Done)
            && record.lost.is_some_and(|lost| lost.until_ns != 0)
    };
    // A later move has replaced the record of the failover.
    let is_between_other_nodes = |record: &VolumeMove| {
        !record.source_node_id.is_empty() && ![&record.source_node_id, &record.target_node_id].contains(&&task.node_id)
    };
    let shows_loss = |record: &VolumeMove| {
        task.meta().created_at() < record.checked_at()
            && (has_ended_its_lease(record) || is_between_other_nodes(record))
    };
    let mut taken_over =
        state.volumes_with_standby().filter(|volume| volume.moving.iter().chain(&volume.last_move).any(shows_loss));
    taken_over.any(|volume| {
        let former = Volume { node_id: task.node_id.clone(), ..Volume::clone(volume) };
        users(state, &former).iter().any(|user| user.id == task.id)
    })
}

/// Whether the managers that are not down are a quorum without this node.
pub(crate) fn has_quorum_without(state: &State, node_id: &str) -> bool {
    let others = state.managers().filter(|manager| manager.id != node_id && node_state(manager) != NodeState::Down);
    others.count() > state.managers().count() / 2 || state.managers().all(|manager| manager.id != node_id)
}

/// Why a node can be neither primary nor standby: the end of a sentence about it.
pub fn unsupported_reason(state: &State, node: &Node) -> Option<String> {
    if !crate::nodes::has_registered(node) {
        return Some("is not connected yet".to_owned());
    }
    Some(facts(state, &node.id, |facts| facts.unsupported.clone())).filter(|reason| !reason.is_empty())
}

fn facts<T: Default>(state: &State, node_id: &str, read: impl FnOnce(&StandbyFacts) -> T) -> T {
    state.node_facts(NodeFactsId::new(node_id)).and_then(|facts| facts.standby.as_ref().map(read)).unwrap_or_default()
}

/// What clients learn about the standby of a volume. `None`: it needs none.
pub fn view(state: &State, volume: &Volume) -> Option<StandbyView> {
    let Some(pair) = Pair::of(state, volume) else { return volume.wanted_failover().map(|_| StandbyView::default()) };
    Some(StandbyView {
        node_id: pair.standby.node_id.clone(),
        hostname: pair.standby_name(),
        is_current: pair.is_current(),
        content_ns: pair.content_at().filter(|_| !pair.is_current()).unwrap_or_default().as_ns(),
        is_automatic: pair.is_fenced(),
    })
}
