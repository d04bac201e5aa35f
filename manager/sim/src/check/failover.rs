//! A standby takes over from a lost primary exactly if the user has asked for that.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use skep_proto::time::UnixTime;
use skep_proto::v1::{Service, Volume};

use super::convergence::{has_address, has_room};
use super::history::{Disturbances, REACTION_TIME, is_fault_free, is_under_control};
use super::view::{needs_room, volume_of};
use super::{CheckResults, ClusterView, Exemption, Mark, Violation};
use crate::script::STANDBY_LABEL;
use crate::world::{NodeMachine, TaskProcess};

/// A standby takes over within this time.
pub(super) const FAILOVER_TIME: Duration = Duration::from_secs(30);
/// How long a standby may be away, and the daemon of a primary whose host is reachable.
pub(super) const MAX_ABSENCE: Duration = Duration::from_mins(1);
/// After this time without a fault, a standby's copy is current.
pub(super) const SYNC_TIME: Duration = Duration::from_secs(8);

#[derive(Default)]
pub(super) struct Failovers {
    /// By the id of the volume.
    fenced: BTreeMap<String, FencedPair>,
    /// The ids of the failovers whose start was checked.
    started: BTreeSet<String>,
}

/// What was true of a volume when its primary last worked, and the managers counted that one as fenced.
struct FencedPair {
    primary: String,
    standby: String,
    at: UnixTime,
    was_in_sync: bool,
}

/// What the services of a volume ask for. One that wants to decide does so for all.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Wish {
    Auto,
    Manual,
}

impl Failovers {
    pub(super) fn check(&mut self, history: &Disturbances, view: ClusterView<'_>, findings: &mut CheckResults) {
        for volume in view.state.volumes_with_standby() {
            let failover = volume.moving.as_ref().filter(|record| record.is_failover);
            if failover.is_some_and(|record| self.started.insert(record.id.clone())) {
                self.check_start(volume, history, view, findings);
            }
            let Some(primary) = view.world.machines.get(&volume.node_id) else { continue };
            let has_switched = failover.is_some_and(|record| record.target_node_id == primary.name);
            let is_overdue = is_failover_overdue(primary, view.now);
            findings.mark_if(is_overdue && wish(volume, view) == Some(Wish::Manual), Mark::ManualStandbyWaits);
            if has_switched || is_overdue {
                if let Some(pair) = self.fenced.remove(&volume.id) {
                    pair.check_result(volume, history, view, findings);
                }
            } else if primary.is_connected() {
                self.fenced.remove(&volume.id);
                self.fenced.extend(FencedPair::of(volume, view).map(|pair| (volume.id.clone(), pair)));
            }
        }
    }

    fn check_start(&self, volume: &Volume, history: &Disturbances, view: ClusterView<'_>, findings: &mut CheckResults) {
        findings
            .check(Violation::ManualFailover)
            .exempt_if(has_changed(volume, view.now - history.slack(view.now), view), Exemption::Request)
            .require(wish(volume, view) == Some(Wish::Auto), &volume.id);
        let Some(pair) = self.fenced.get(&volume.id) else { return };
        let primary = &view.world.machines[&pair.primary];
        if !primary.is_unreachable && !primary.is_connected() {
            let had_other_faults = primary.last_event > pair.at + Duration::from_millis(1) || !pair.was_in_sync;
            let absence = view.now.since(pair.at);
            findings.mark(Mark::FailoverOfDaemon);
            findings
                .check(Violation::NeedlessFailover)
                .exempt_if(had_other_faults, Exemption::MachineFault)
                .exempt_if(history.has_data_fault(volume.name(), pair.at), Exemption::DataFault)
                .require(
                    absence + 2 * REACTION_TIME >= MAX_ABSENCE,
                    format_args!("the daemon of {} was away for {absence:.1?}", primary.name),
                );
        }
    }
}

impl FencedPair {
    fn of(volume: &Volume, view: ClusterView<'_>) -> Option<Self> {
        let standby = volume.standby.as_ref().filter(|standby| standby.is_fenced)?;
        let was_in_sync = are_in_sync([&volume.node_id, &standby.node_id], view);
        Some(Self { primary: volume.node_id.clone(), standby: standby.node_id.clone(), at: view.now, was_in_sync })
    }

    /// Checks a volume that has failed over, or should have by now.
    fn check_result(
        &self,
        volume: &Volume,
        history: &Disturbances,
        view: ClusterView<'_>,
        findings: &mut CheckResults,
    ) {
        let (standby, since) = (&view.world.machines[&self.standby], self.at - REACTION_TIME);
        let is_ready = self.was_in_sync && view.is_usable(&self.standby, since) && standby.reaches_peers();
        let has_switched = volume.node_id != self.primary;
        // A primary gives up its fence when the quorum comes to depend on it.
        let others = view.state.managers().filter(|manager| manager.id != self.primary);
        let working = others.filter(|manager| is_under_control(&view.world.machines[&manager.id], since)).count();
        let is_manager = view.state.managers().any(|manager| manager.id == self.primary);
        let is_needed_for_quorum = is_manager && working <= view.state.managers().count() / 2;
        let has_room = has_switched || (suits(standby, volume, view) && has_had_room(standby, volume, since, view));
        findings
            .check(Violation::NoStandbyFailover)
            .exempt_if(!is_ready || is_needed_for_quorum, Exemption::MachineFault)
            .exempt_if(history.has_data_fault(volume.name(), since), Exemption::DataFault)
            .exempt_if(has_changed(volume, since, view), Exemption::Request)
            .exempt_if(history.was_node_updated(&self.standby, since), Exemption::NodeUpdate)
            .exempt_if(!has_room, Exemption::NoRoom)
            .exempt_for(history.election(since))
            .require(has_switched, &volume.id);
    }
}

/// Whether the services of a volume have fitted on a machine all the time since this moment.
fn has_had_room(machine: &NodeMachine, volume: &Volume, since: UnixTime, view: ClusterView<'_>) -> bool {
    let competing: Vec<&Service> = users(volume, view).filter(|service| needs_room(service)).collect();
    let has_left_room = |process: &TaskProcess| process.node() == machine.name && process.has_ended_after(since);
    match competing[..] {
        [] => true,
        [service] => {
            has_room(service, &machine.name, view)
                && has_address(service, view)
                && !view.world.processes.iter().any(has_left_room)
        }
        _ => false,
    }
}

/// Whether a primary has been lost for so long that an automatic failover has ended.
fn is_failover_overdue(primary: &NodeMachine, now: UnixTime) -> bool {
    let time = if primary.is_unreachable { FAILOVER_TIME } else { MAX_ABSENCE + FAILOVER_TIME };
    !primary.is_connected() && !primary.reaches_peers() && now.since(primary.last_event) > time
}

/// Whether a primary and its standby have reached each other for long enough.
pub(super) fn are_in_sync(nodes: [&String; 2], view: ClusterView<'_>) -> bool {
    nodes.into_iter().all(|node| {
        let machine = view.world.machines.get(node);
        machine.is_some_and(|machine| {
            is_fault_free(machine, view.now - SYNC_TIME) && machine.reaches_peers() && !machine.disk.is_full
        })
    })
}

pub(super) fn users<'a>(volume: &'a Volume, view: ClusterView<'a>) -> impl Iterator<Item = &'a Service> {
    view.services().filter(|service| volume_of(service.spec().task()) == Some(volume.name()))
}

pub(super) fn wish(volume: &Volume, view: ClusterView<'_>) -> Option<Wish> {
    let mounts = users(volume, view).flat_map(|service| &service.spec().task().container().mounts);
    let labels = mounts.filter_map(|mount| mount.volume.as_ref()?.labels.get(STANDBY_LABEL));
    labels.map(|value| if value == "auto" { Wish::Auto } else { Wish::Manual }).max()
}

/// Whether a service of the volume was changed or removed since this moment.
pub(super) fn has_changed(volume: &Volume, since: UnixTime, view: ClusterView<'_>) -> bool {
    let mut services = view.state.services().filter(|service| view.mounts(service, volume.name()));
    users(volume, view).next().is_none()
        || services.any(|service| service.removing || UnixTime::from_ns(service.revision_ns) >= since)
}

/// Whether the user allows all services of a volume on a machine.
pub(super) fn suits(machine: &NodeMachine, volume: &Volume, view: ClusterView<'_>) -> bool {
    users(volume, view).all(|service| view.allows(service.spec().task(), &machine.name))
}
