//! Decides the next step for volumes that are tied together, and says why they would not survive their node.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use skep_common::labels::Failover;
use skep_domain::allocate::{networks_of, shortage};
use skep_domain::facts::{Taint, taint};
use skep_domain::nodes::is_reachable;
use skep_domain::rollout::Rollout;
use skep_domain::volumes::eligibility::{Ineligible, require_eligible};
use skep_domain::volumes::group::VolumeGroup;
use skep_domain::volumes::move_error::MoveError;
use skep_domain::volumes::pair::{Pair, failover_of, unsupported_reason};
use skep_domain::volumes::primary::{self, PrimaryFault};
use skep_domain::volumes::{self, Consumer, Mounters, catalogue};
use skep_proto::id::{OwnedNodeId, StackId};
use skep_proto::time::UnixTime;
use skep_proto::v1::{
    Availability, CopyRole, MissingImage, MovePhase, Node, Standby, Task, Volume, VolumeFacts, VolumeMove, VolumeState,
};
use skep_state::State;

use crate::moves;
use crate::schedule::Vacancies;

/// How long a standby may be away, and the daemon of a primary whose host is reachable. A reboot or an upgrade is
/// quicker.
const MAX_ABSENCE: Duration = Duration::from_secs(60);
/// The pause before another attempt that copies everything, or that may interrupt the services.
const COPY_BACKOFF: Duration = Duration::from_mins(10);
/// The pause after a failover that has failed.
const FAILOVER_BACKOFF: Duration = Duration::from_secs(2);
/// The pause after a move from a drained primary that has failed. Its services are down meanwhile.
const SWITCHOVER_BACKOFF: Duration = Duration::from_secs(10);
/// With a greater lag, volumes count as unprotected.
const LAG_WARNING: Duration = Duration::from_secs(10);

/// What happens to a group now.
pub(super) enum StandbyStep {
    /// Nothing, until something changes or until this time.
    Wait(Option<UnixTime>),
    Store(Option<Standby>),
    Move(Box<VolumeMove>),
}

/// Why volumes lack the protection that they ask for.
#[derive(Debug, thiserror::Error)]
#[expect(missing_docs, reason = "the messages describe the variants")]
pub enum Unprotected {
    #[error("{0}")]
    Immovable(#[from] MoveError),
    #[error("node {0} {1}")]
    Unsupported(String, String),
    #[error("volume {0} has driver options")]
    DriverOptions(String),
    #[error("{0}")]
    Ineligible(#[from] Ineligible),
    #[error("it must be converted to a btrfs subvolume first, which restarts its services once")]
    Unconverted,
    #[error("no other node can be its standby (needs: active, matching constraints, btrfs, free space, name unused)")]
    NoNode,
    #[error(
        "no other node has {} free for a standby copy (the volume's size, or its label skep.volume.size)",
        volumes::size(*.0)
    )]
    NoSpace(u64),
    #[error("its standby {0} is unreachable")]
    Away(String),
    #[error("replication to {0} failed: {1}")]
    Failing(String, String),
    #[error("the initial sync to {0} is in progress")]
    Incomplete(String),
    #[error("replication to {} is behind (last sync at {})", .0, volumes::utc(.1.as_ns()))]
    Behind(String, UnixTime),
    #[error(
        "its standby {0} is drained or paused, has a disk fault, or does not match the constraints of its services"
    )]
    Unsuitable(String),
    #[error("its standby {0} is still pulling the image {1}")]
    Pulling(String, String),
    #[error("its standby {0} can't pull the image {1}: {2}")]
    NoImage(String, String, String),
    #[error("network {network} has only {free} free addresses, but a failover may need {needed}")]
    FewAddresses { network: String, free: u32, needed: usize },
    #[error("an automatic failover needs three reachable managers")]
    FewManagers,
    #[error("automatic failover is not ready yet: its primary node is waiting for confirmation from {0}")]
    Unfenced(String),
}

/// Volumes that are tied together, of which one has a standby or asks for one.
pub struct StandbyGroup<'a> {
    state: &'a State,
    mounters: &'a Mounters<'a>,
    first: &'a Volume,
    group: VolumeGroup,
}

/// Each such group that a service uses, with its first volume.
pub fn groups<'a>(
    state: &'a State,
    mounters: &'a Mounters<'a>,
) -> Vec<(&'a Volume, Result<StandbyGroup<'a>, MoveError>)> {
    let (mut groups, mut seen) = (Vec::new(), BTreeSet::new());
    for first in
        state.volumes_with_standby().map(Arc::as_ref).filter(|volume| volume.has_data && !volume.services.is_empty())
    {
        if !seen.contains(&first.id) {
            let group = VolumeGroup::of(state, mounters, first.clone());
            let group = group.and_then(|group| group.require_single_users().map(|()| group));
            seen.extend(group.iter().flat_map(|group| group.volumes.keys().cloned()));
            groups.push((first, group.map(|group| StandbyGroup { state, mounters, first, group })));
        }
    }
    groups
}

impl<'a> StandbyGroup<'a> {
    /// The volumes, by name.
    pub fn volumes(&self) -> impl Iterator<Item = &Volume> {
        self.group.volumes.values()
    }

    pub(super) fn next(&self, now: UnixTime, new_id: &mut dyn FnMut() -> String) -> StandbyStep {
        if self.volumes().any(|volume| volume.moving.is_some()) {
            return StandbyStep::Wait(None);
        }
        let step = match primary::fault(self.state, &self.first.node_id, self.volumes()) {
            Some(fault) => self.fail_over(fault, now, new_id),
            None => self.maintain(now, new_id),
        };
        step.unwrap_or(StandbyStep::Wait(None))
    }

    /// For volumes whose primary is healthy: adds, replaces or removes their standby.
    fn maintain(&self, now: UnixTime, new_id: &mut dyn FnMut() -> String) -> Option<StandbyStep> {
        // Otherwise the copy may be the last data.
        let primary = self.state.node(self.first.node_id()).filter(|_| self.is_intact())?;
        let wants_standby = failover_of(self.volumes()).is_some() && self.require_eligible().is_ok();
        if !wants_standby {
            return self.remove_standby(&primary, now, new_id);
        }
        if !self.is_in_one_subvolume() {
            self.require_support(&primary).ok()?;
            return self.convert(&primary, now, new_id);
        }
        self.switch_over(&primary, now, new_id).or_else(|| self.choose(now, new_id))
    }

    /// Ends the copy, and then makes the volumes plain directories.
    fn remove_standby(&self, primary: &Node, now: UnixTime, new_id: &mut dyn FnMut() -> String) -> Option<StandbyStep> {
        if self.copies().all(|copy| copy.subvolume.is_empty()) {
            Some(StandbyStep::Store(None))
        } else if self.volumes().any(|volume| Pair::of(self.state, volume).is_some()) {
            Some(StandbyStep::Store(Some(Standby::default())))
        } else {
            self.convert(primary, now, new_id)
        }
    }

    /// Forecasts the loss of the primary, with the checks that a failover would make.
    ///
    /// # Errors
    /// The volumes ask for a standby that would not take over now, or would lose more than ten seconds.
    pub fn require_protection(&self, now: UnixTime) -> Result<(), Unprotected> {
        let Some(failover) = failover_of(self.volumes()).filter(|_| self.is_intact()) else { return Ok(()) };
        self.require_eligible()?;
        if !self.is_in_one_subvolume() {
            self.state.node(self.first.node_id()).iter().try_for_each(|primary| self.require_support(primary))?;
            return Err(Unprotected::Unconverted);
        }
        let pair = self.pair().ok_or_else(|| self.lack_of_standby())?;
        require_replication(&pair, now)?;
        if failover == Failover::Auto {
            require_lease(&pair)?;
        }
        self.require_takeover(&pair)?;
        self.require_addresses()?;
        require_images(&pair)
    }

    fn lack_of_standby(&self) -> Unprotected {
        let any_node = |ignores_space| self.state.nodes().any(|node| self.can_replicate_to(node, ignores_space));
        if any_node(true) && !any_node(false) { Unprotected::NoSpace(self.needed_bytes()) } else { Unprotected::NoNode }
    }

    fn needed_bytes(&self) -> u64 {
        let sizes = self.volumes().zip(self.copies());
        let sizes = sizes.map(|(volume, copy)| volume.reserved_bytes().max(copy.size_bytes.unwrap_or(0)));
        sizes.fold(0, u64::saturating_add)
    }

    /// A lost node keeps its addresses. Each of its tasks needs a new one, and may need one more for its next node.
    /// Tasks that already wait for a node keep such an address free, too.
    fn require_addresses(&self) -> Result<(), Unprotected> {
        let state = self.state;
        let of_primary: Vec<_> =
            state.tasks_of_node(self.first.node_id()).filter(|task| !task.observed().is_terminal()).collect();
        for (service, _) in self.group.slots() {
            for network in networks_of(state, service, service.spec().task()) {
                let is_attached = |task: &Task| task.networks.iter().any(|own| own.network_id() == network.target());
                let tasks = of_primary.iter().filter(|task| is_attached(task)).count();
                let without_node = tasks + state.unbound_tasks(network.target()) as usize;
                let needed = tasks + without_node.min(state.node_count() - 1);
                if let Some(free) = shortage(state, network.target(), needed as u64) {
                    let name = state.network(network.target()).map(|full| full.name().to_owned()).unwrap_or_default();
                    return Err(Unprotected::FewAddresses { network: name, free, needed });
                }
            }
        }
        Ok(())
    }

    /// Checks that the services could start on the standby. Returns that node.
    fn require_takeover(&self, pair: &Pair<'_>) -> Result<Arc<Node>, Unprotected> {
        let node = pair.node().filter(|node| is_reachable(node));
        let node = node.ok_or_else(|| Unprotected::Away(pair.standby_name()))?;
        moves::require_place_after_loss(self.state, &self.group, pair)?;
        if self.suits(&node) { Ok(node) } else { Err(Unprotected::Unsuitable(pair.standby_name())) }
    }

    /// The standby that has exactly these volumes.
    fn pair(&self) -> Option<Pair<'a>> {
        let pair = self.volumes().find_map(|volume| Pair::of(self.state, volume))?;
        self.group.volumes.keys().eq(&pair.names()).then_some(pair)
    }

    fn copies(&self) -> impl Iterator<Item = VolumeFacts> {
        self.volumes().map(|volume| volumes::copy_on(self.state, &volume.node_id, &volume.id).unwrap_or_default())
    }

    fn is_intact(&self) -> bool {
        self.volumes().all(|volume| volumes::state_of(self.state, volume) == VolumeState::Ready)
            && self.volumes().all(|volume| volumes::copy_on(self.state, &volume.node_id, &volume.id).is_some())
    }

    fn is_in_one_subvolume(&self) -> bool {
        let names: BTreeSet<String> = self.copies().map(|copy| copy.subvolume).collect();
        names.len() == 1 && !names.contains("")
    }

    fn require_support(&self, primary: &Node) -> Result<(), Unprotected> {
        if let Some(reason) = unsupported_reason(self.state, primary) {
            return Err(Unprotected::Unsupported(primary.name().to_owned(), reason));
        }
        let with_options = self.volumes().zip(self.copies()).find(|(_, copy)| !copy.is_plain);
        with_options.map_or(Ok(()), |(volume, _)| Err(Unprotected::DriverOptions(volume.id.clone())))
    }

    fn require_eligible(&self) -> Result<(), Ineligible> {
        self.group.slots().iter().try_for_each(|(service, _)| require_eligible(Consumer::of(service)))
    }

    /// Whether the services may start on a node, if it has room.
    fn suits(&self, node: &Node) -> bool {
        node.spec().availability() == Availability::Active
            && !taint(self.state, node.id()).is_some_and(Taint::prevents_starts)
            && self.group.slots().iter().all(|(service, _)| Consumer::of(service).class().check(node).is_ok())
    }

    /// When the last move has ended without success.
    fn last_failure(&self) -> Option<UnixTime> {
        let last = self.volumes().filter_map(|volume| volume.last_move.as_ref());
        last.filter(|record| record.phase() != MovePhase::Done).map(VolumeMove::checked_at).max()
    }

    /// Moves the volumes within their node: into one subvolume, or out of it.
    fn convert(&self, primary: &Node, now: UnixTime, new_id: &mut dyn FnMut() -> String) -> Option<StandbyStep> {
        // A restart would count against the new version.
        let is_changing = self.group.slots().iter().any(|(service, _)| Rollout::of(service).is_active())
            || self.state.stack(StackId::new(&self.first.stack)).is_some_and(|stack| stack.deploying().is_some());
        if is_changing || !self.suits(primary) {
            return None;
        }
        if let Some(due) = self.last_failure().map(|at| at + COPY_BACKOFF).filter(|due| *due > now) {
            return Some(StandbyStep::Wait(Some(due)));
        }
        self.move_to(primary, now, new_id)
    }

    /// Chooses a standby, or replaces one that fails. That one stays if there is no other.
    fn choose(&self, now: UnixTime, new_id: &mut dyn FnMut() -> String) -> Option<StandbyStep> {
        let (state, pair) = (self.state, self.pair());
        if let Some(pair) = &pair
            && let Some(node) = pair.node().filter(|node| self.suits(node))
        {
            // Another standby would not help a primary that has no space for snapshots.
            let is_working = pair.report.error.is_empty() || pair.report.is_paused;
            let due = match (is_reachable(&node), is_working) {
                (true, true) => return None,
                (true, false) => (UnixTime::from_ns(pair.standby.chosen_ns) + COPY_BACKOFF)
                    .max(pair.content_at().unwrap_or_default() + MAX_ABSENCE),
                (false, _) => node.state_since() + MAX_ABSENCE,
            };
            if due > now {
                return Some(StandbyStep::Wait(Some(due)));
            }
        }
        let (holders, current) = (self.nodes_with_copies(), pair.as_ref().map(|pair| &pair.standby.node_id));
        let has_copy = |node: &Node| holders.contains(node.id());
        let is_candidate = |node: &Node| current != Some(&node.id) && self.can_replicate_to(node, has_copy(node));
        let candidates = state.nodes().filter(|node| is_candidate(node));
        let Some(any) = candidates.min_by_key(|node| !has_copy(node)) else {
            return self.first.standby.is_none().then(|| StandbyStep::Store(Some(Standby::default())));
        };
        let slots = self.group.slots();
        let mut vacancies = Vacancies::after_loss(state, &slots, self.first.node_id());
        let with_copy = vacancies.take(&slots, |node| has_copy(node) && is_candidate(node));
        // A node without room for the tasks still saves the data.
        let node = with_copy.or_else(|_| vacancies.take(&slots, is_candidate)).unwrap_or_else(|_| Arc::clone(any));
        let standby = Standby { id: new_id(), node_id: node.id.clone(), chosen_ns: now.as_ns(), ..Standby::default() };
        Some(StandbyStep::Store(Some(standby)))
    }

    /// The nodes from whose earlier copy of a volume the replication can continue.
    fn nodes_with_copies(&self) -> BTreeSet<OwnedNodeId> {
        let copies = self.volumes().flat_map(|volume| catalogue::of(self.state, volume));
        let earlier = copies.filter(|copy| matches!(copy.role, CopyRole::Retained | CopyRole::Standby));
        earlier.filter_map(|copy| copy.node_id().map(ToOwned::to_owned)).collect()
    }

    /// Whether a node can become the standby. `has_copy`: it is one of [`Self::nodes_with_copies`].
    fn can_replicate_to(&self, node: &Node, has_copy: bool) -> bool {
        let state = self.state;
        let has_space = volumes::free_bytes(state, &node.id).is_none_or(|free| self.needed_bytes() <= free);
        // A former primary is about to retire or rename its copy in a subvolume.
        let is_name_free = |volume: &Volume| {
            volumes::copy_on(state, &node.id, &volume.id).is_none_or(|copy| has_copy && !copy.subvolume.is_empty())
        };
        node.id != self.first.node_id
            && is_reachable(node)
            && self.suits(node)
            && unsupported_reason(state, node).is_none()
            && (has_copy || has_space)
            && self.volumes().all(is_name_free)
    }

    /// Moves the volumes from a drained primary to their standby, which loses nothing.
    fn switch_over(&self, primary: &Node, now: UnixTime, new_id: &mut dyn FnMut() -> String) -> Option<StandbyStep> {
        if primary.spec().availability() != Availability::Drain {
            return None;
        }
        let node = self.require_takeover(&self.pair().filter(Pair::is_current)?).ok()?;
        if let Some(due) = self.last_failure().map(|at| at + SWITCHOVER_BACKOFF).filter(|due| *due > now) {
            return Some(StandbyStep::Wait(Some(due)));
        }
        self.move_to(&node, now, new_id)
    }

    /// `None`: the move would fail.
    fn move_to(&self, node: &Node, now: UnixTime, new_id: &mut dyn FnMut() -> String) -> Option<StandbyStep> {
        let record = moves::for_group(self.state, &self.group, moves::new_record("", node, now)).ok()?;
        let is_possible = moves::obstacle(self.state, self.mounters, &record).is_none();
        is_possible.then(|| StandbyStep::Move(Box::new(VolumeMove { id: new_id(), ..record })))
    }

    fn fail_over(&self, fault: PrimaryFault, now: UnixTime, new_id: &mut dyn FnMut() -> String) -> Option<StandbyStep> {
        let pair = self.pair().filter(|pair| pair.may_fail_over(now))?;
        let lost_at = match fault {
            PrimaryFault::Unreachable | PrimaryFault::Storage => now,
            // Not from the time in the standby's report: its clock may differ by a minute.
            PrimaryFault::Silent(since) => pair.silent_since().map(|_| since + MAX_ABSENCE)?,
        };
        let due = lost_at.max(self.last_failure().unwrap_or_default() + FAILOVER_BACKOFF);
        if due > now {
            return Some(StandbyStep::Wait(Some(due)));
        }
        // Otherwise the last writes would be lost for nothing.
        let node = self.require_takeover(&pair).ok()?;
        let record = VolumeMove { is_failover: true, ..moves::new_record(&new_id(), &node, now) };
        Some(StandbyStep::Move(Box::new(pair.promotion(record))))
    }
}

fn require_replication(pair: &Pair<'_>, now: UnixTime) -> Result<(), Unprotected> {
    let name = pair.standby_name();
    if !pair.node().is_some_and(|node| is_reachable(&node)) {
        return Err(Unprotected::Away(name));
    }
    if !pair.report.error.is_empty() {
        return Err(Unprotected::Failing(name, pair.report.error.clone()));
    }
    let Some(lag) = pair.lag(now) else { return Err(Unprotected::Incomplete(name)) };
    if lag > LAG_WARNING.min(pair.max_lag()) {
        return Err(Unprotected::Behind(name, pair.content_at().unwrap_or_default()));
    }
    Ok(())
}

fn require_lease(pair: &Pair<'_>) -> Result<(), Unprotected> {
    if !pair.keeps_quorum() {
        return Err(Unprotected::FewManagers);
    }
    if pair.is_fenced() { Ok(()) } else { Err(Unprotected::Unfenced(pair.standby_name())) }
}

/// The primary may be the only node that has an image.
fn require_images(pair: &Pair<'_>) -> Result<(), Unprotected> {
    let Some(MissingImage { name, error }) = pair.report.missing_image.clone() else { return Ok(()) };
    Err(match error.is_empty() {
        true => Unprotected::Pulling(pair.standby_name(), name),
        false => Unprotected::NoImage(pair.standby_name(), name, error),
    })
}
