//! The owner of volumes and their standby: what the two report, and whether the owner needs a lease.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use skep_common::labels::Failover;
use skep_proto::formats::STANDBY;
use skep_proto::id::{NodeFactsId, NodeId};
use skep_proto::time::UnixTime;
use skep_proto::v1::{Node, NodeState, Standby, StandbyFacts, StandbyReport, Volume, VolumeMove};
use skep_state::State;

use crate::moves::node_name;
use crate::nodes::{is_silent, node_state};
use crate::volumes::copy_on;

/// A copy that lags further behind its owner takes over only if the user says so.
const MAX_LAG: Duration = Duration::from_secs(60);
/// The age of a current copy, and the time in which managers notice a silent node.
const NOTICE_TIME: Duration = Duration::from_secs(10);

/// The volumes that have one standby copy.
pub(crate) struct Pair<'a> {
    state: &'a State,
    /// The record with the latest term. The records differ if the log has refused a part of a round.
    pub(crate) standby: &'a Standby,
    /// By name; not empty.
    pub(crate) volumes: Vec<&'a Volume>,
    pub(super) report: StandbyReport,
}

impl<'a> Pair<'a> {
    pub(super) fn all(state: &'a State) -> impl Iterator<Item = Self> {
        let mut by_id: BTreeMap<&str, Vec<&Volume>> = BTreeMap::new();
        for volume in state.volumes_with_standby() {
            if let Some(id) = standby_id(volume) {
                by_id.entry(id).or_default().push(volume);
            }
        }
        by_id.into_values().filter_map(move |volumes| Self::new(state, volumes))
    }

    pub(crate) fn of(state: &'a State, volume: &Volume) -> Option<Self> {
        let id = standby_id(volume)?;
        let all = state.volumes_with_standby().map(Arc::as_ref);
        Self::new(state, all.filter(|other| standby_id(other) == Some(id)).collect())
    }

    /// Like [`Pair::of`], if the standby has a complete copy that it can adopt.
    pub(crate) fn adoptable(state: &'a State, volume: &Volume) -> Option<Self> {
        // An adoption would take the node's own volume with that name.
        let is_free = |pair: &Self| copy_on(state, &pair.standby.node_id, &volume.id).is_none();
        Self::of(state, volume).filter(|pair| pair.content_at().is_some() && is_free(pair))
    }

    fn new(state: &'a State, volumes: Vec<&'a Volume>) -> Option<Self> {
        let standby = volumes.iter().filter_map(|volume| volume.standby.as_ref()).max_by_key(|it| it.term)?;
        let report =
            facts(state, &standby.node_id, |facts| facts.copies.iter().find(|it| it.id == standby.id).cloned());
        Some(Self { state, standby, volumes, report: report.unwrap_or_default() })
    }

    pub(crate) fn names(&self) -> Vec<String> {
        self.volumes.iter().map(|volume| volume.id.clone()).collect()
    }

    pub(super) fn moving(&self) -> Option<&'a VolumeMove> {
        self.volumes.iter().filter_map(|volume| volume.moving.as_ref()).max_by_key(|record| record.phase)
    }

    /// The node whose data is copied, also after the switch of a move.
    pub(super) fn owner_id(&self) -> &'a str {
        self.moving().map_or(&self.volumes[0].node_id, |record| &record.source_node_id)
    }

    pub(super) fn owner(&self) -> Option<Arc<Node>> {
        self.state.node(NodeId::new(self.owner_id()))
    }

    pub(super) fn node(&self) -> Option<Arc<Node>> {
        self.state.node(NodeId::new(&self.standby.node_id))
    }

    pub(super) fn standby_name(&self) -> String {
        node_name(self.state, &self.standby.node_id)
    }

    /// Whether the copy is at most five seconds old.
    pub(crate) fn is_current(&self) -> bool {
        self.report.is_current && self.node().is_some_and(|node| answers(&node))
    }

    /// A time before which the copy has all writes. `None`: it is not complete.
    pub(crate) fn content_at(&self) -> Option<UnixTime> {
        let node = self.node()?;
        if !self.report.is_current {
            return (self.report.content_ns != 0).then(|| UnixTime::from_ns(self.report.content_ns));
        }
        // The report has no time. It was true until shortly before the standby fell silent, or else it still is.
        let changed = |node: &Node| node.meta().updated_at();
        let known = match self.owner().filter(|_| answers(&node)) {
            Some(owner) => self.volumes.iter().map(|it| it.meta().updated_at()).fold(changed(&owner), UnixTime::max),
            None => changed(&node),
        };
        Some(known - NOTICE_TIME)
    }

    /// Since when the owner has asked for no lease.
    pub(super) fn silent_since(&self) -> Option<UnixTime> {
        (self.report.silent_ns != 0).then(|| UnixTime::from_ns(self.report.silent_ns))
    }

    /// Whether the copy lacks little of what the owner can have written.
    pub(super) fn is_recent(&self, now: UnixTime) -> bool {
        self.is_current() || self.content_at().is_some_and(|at| self.silent_since().unwrap_or(now).since(at) <= MAX_LAG)
    }

    pub(super) fn is_fenced(&self) -> bool {
        self.standby.is_fenced && self.volumes.iter().all(|volume| volume.standby.as_ref() == Some(self.standby))
    }

    /// Makes a new move to the standby the adoption of its copy.
    pub(crate) fn promotion(&self, record: VolumeMove) -> VolumeMove {
        let (source_node_id, standby_id) = (self.owner_id().to_owned(), self.standby.id.clone());
        VolumeMove { adopt: true, to_subvolume: true, volumes: self.names(), source_node_id, standby_id, ..record }
    }

    /// Whether the managers can decide without either node. If not, the loss of the standby would stop the owner.
    pub(super) fn keeps_quorum(&self) -> bool {
        is_dispensable(self.state, self.owner_id()) && is_dispensable(self.state, &self.standby.node_id)
    }

    /// The record after a term has begun, was confirmed, or has ended.
    ///
    /// Only a complaint of the owner ends a term for a fault, because it proves that the owner lives. To the standby,
    /// a dead owner and a broken connection look the same.
    pub(super) fn with_next_term(&self, now: UnixTime) -> Standby {
        let Standby { term, is_fenced, .. } = *self.standby;
        // The loss of the owner must not end its term.
        let is_useful = self.keeps_quorum() || term != 0 && !self.owner().is_some_and(|owner| answers(&owner));
        let is_wanted = failover_of(self.volumes.iter().copied()) == Some(Failover::Auto) && is_useful;
        let complains = facts(self.state, self.owner_id(), |facts| facts.unanswered_terms.contains(&term));
        let (term, is_fenced) = match term {
            // The standby may have reported the end of the lease already.
            _ if self.moving().is_some_and(|record| record.adopt) => (term, is_fenced),
            0 if is_wanted && self.is_current() => (now.as_ns(), false),
            _ if term == 0 || !is_wanted || complains => (0, false),
            _ => (term, is_fenced || self.report.term == term),
        };
        let former = if self.is_current() { BTreeMap::new() } else { self.standby.former.clone() };
        Standby { term, is_fenced, former, ..self.standby.clone() }
    }
}

fn standby_id(volume: &Volume) -> Option<&str> {
    volume.standby.as_ref().map(|standby| standby.id.as_str()).filter(|id| !id.is_empty())
}

/// What volumes that are tied together ask for. A user who wants to decide for one of them decides for all.
pub(crate) fn failover_of<'a>(volumes: impl Iterator<Item = &'a Volume>) -> Option<Failover> {
    volumes.filter_map(Volume::wanted_failover).max()
}

/// Whether the daemon of a node sends its heartbeats.
pub(crate) fn answers(node: &Node) -> bool {
    node_state(node) == NodeState::Ready && !is_silent(node)
}

/// Whether the managers that are not down are a quorum without this node.
pub(crate) fn is_dispensable(state: &State, node_id: &str) -> bool {
    let others = state.managers().filter(|manager| manager.id != node_id && node_state(manager) != NodeState::Down);
    others.count() > state.managers().count() / 2 || state.managers().all(|manager| manager.id != node_id)
}

/// Why a node can be neither owner nor standby: the end of a sentence about it.
pub(crate) fn unsupported_reason(state: &State, node: &Node) -> Option<String> {
    if node.description().wire_version < STANDBY {
        return Some("runs an older version of Skep".to_owned());
    }
    Some(facts(state, &node.id, |facts| facts.unsupported.clone())).filter(|reason| !reason.is_empty())
}

fn facts<T: Default>(state: &State, node_id: &str, read: impl FnOnce(&StandbyFacts) -> T) -> T {
    state.node_facts(NodeFactsId::new(node_id)).and_then(|facts| facts.standby.as_ref().map(read)).unwrap_or_default()
}
