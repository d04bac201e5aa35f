//! Volumes that ask for a standby get one. It takes over from a lost primary exactly if the user has asked for that.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use skep_domain::rollout::Rollout;
use skep_proto::time::UnixTime;
use skep_proto::v1::{MovePhase, Service, Volume};

use super::history::{History, REACTION_TIME, is_fault_free};
use super::view::{has_healthy_program, has_host_port, volume_of};
use super::{ClusterView, Exemption, Findings, Mark, Violation};
use crate::script::STANDBY_LABEL;
use crate::world::{NodeMachine, TaskProcess, reserved_memory};

/// A standby takes over within this time.
const FAILOVER_TIME: Duration = Duration::from_secs(30);
/// After this time without a fault, a standby's copy is current.
const SYNC_TIME: Duration = Duration::from_secs(10);

#[derive(Default)]
pub(super) struct Failovers {
    /// By the id of the volume.
    protected: BTreeMap<String, Protection>,
    /// The ids of the failovers whose start was checked.
    started: BTreeSet<String>,
}

/// What was true of a volume when its primary last worked, and the managers counted that one as fenced.
struct Protection {
    primary: String,
    standby: String,
    at: UnixTime,
    /// Whether both machines had reached each other for long enough.
    was_in_sync: bool,
}

/// What the services of a volume ask for. One that wants to decide does so for all.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Wish {
    Auto,
    Manual,
}

impl Failovers {
    pub(super) fn check(&mut self, history: &History, view: ClusterView<'_>, findings: &mut Findings) {
        for volume in view.state.volumes_with_standby() {
            let failover = volume.moving.as_ref().filter(|record| record.is_failover);
            if failover.is_some_and(|record| self.started.insert(record.id.clone())) {
                findings
                    .check(Violation::ManualFailover)
                    .exempt_if(has_changed(volume, view.now - history.slack(), view), Exemption::Request)
                    .require(wish(volume, view) == Some(Wish::Auto), &volume.id);
            }
            let Some(primary) = view.world.machines.get(&volume.node_id) else { continue };
            if primary.is_connected() {
                self.note_primary(volume, primary, history, view, findings);
            } else if is_lost_since(primary, view.now - FAILOVER_TIME) {
                findings.mark_if(wish(volume, view) == Some(Wish::Manual), Mark::ManualStandbyWaits);
                if let Some(protection) = self.protected.remove(&volume.id) {
                    protection.check(volume, history, view, findings);
                }
            }
        }
    }

    fn note_primary(
        &mut self,
        volume: &Volume,
        primary: &NodeMachine,
        history: &History,
        view: ClusterView<'_>,
        findings: &mut Findings,
    ) {
        let has_failed_over = volume.moving.as_ref().is_some_and(|record| record.is_failover);
        if let Some(earlier) = self.protected.remove(&volume.id)
            && earlier.primary != primary.name
            && has_failed_over
        {
            earlier.check(volume, history, view, findings);
        }
        let Some(standby) = volume.standby.as_ref().filter(|standby| standby.is_fenced) else { return };
        let is_in_sync = |node: &String| {
            let machine = &view.world.machines[node];
            is_fault_free(machine, view.now - SYNC_TIME) && machine.reaches_peers() && !machine.disk.is_full
        };
        let protection = Protection {
            primary: primary.name.clone(),
            standby: standby.node_id.clone(),
            at: view.now,
            was_in_sync: [&primary.name, &standby.node_id].into_iter().all(is_in_sync),
        };
        self.protected.insert(volume.id.clone(), protection);
    }
}

impl Protection {
    /// Checks a volume that has failed over, or should have by now.
    fn check(&self, volume: &Volume, history: &History, view: ClusterView<'_>, findings: &mut Findings) {
        let (standby, since) = (&view.world.machines[&self.standby], self.at - REACTION_TIME);
        let is_ready = self.was_in_sync && is_fault_free(standby, since) && !standby.disk.is_full;
        let is_suitable = users(volume, view).all(|service| fits_anywhere(service) && allows(service, standby, view));
        findings
            .check(Violation::NoStandbyFailover)
            .exempt_if(!is_ready, Exemption::MachineFault)
            .exempt_if(history.has_data_fault(volume.name(), UnixTime::EPOCH), Exemption::DataFault)
            .exempt_if(has_changed(volume, since, view), Exemption::Request)
            .exempt_if(history.was_node_updated(&self.standby, since), Exemption::NodeUpdate)
            .exempt_if(!is_suitable, Exemption::NoRoom)
            .exempt_for(history.election(since))
            .require(volume.node_id != self.primary, &volume.id);
    }
}

/// Checks a cluster whose faults have ended long ago: each volume has the protection that its services ask for.
pub(super) fn check_protection(history: &History, view: ClusterView<'_>, findings: &mut Findings) {
    for volume in view.state.volumes().filter(|volume| is_in_use(volume, view)) {
        let standby = volume.standby.as_ref().filter(|standby| !standby.id.is_empty());
        let actual = standby.map(|standby| if standby.is_fenced { Wish::Auto } else { Wish::Manual });
        // A fence would stop the primary whenever the managers lose their quorum.
        let may_fence = standby.is_none_or(|standby| keeps_quorum([&volume.node_id, &standby.node_id], view));
        let wanted = wish(volume, view).map(|wish| if may_fence { wish } else { Wish::Manual });
        let suits = |machine: &NodeMachine| users(volume, view).all(|service| allows(service, machine, view));
        let is_candidate = |machine: &NodeMachine| !machine.disk.volumes.contains_key(volume.name()) && suits(machine);
        let has_nodes = view.world.machines.values().any(is_candidate)
            && view.world.machines.get(&volume.node_id).is_some_and(suits);
        let all_run = users(volume, view).all(|service| view.world.processes_of(service).any(TaskProcess::runs));
        // The next attempt to convert the volume waits for longer than a script.
        let has_failed_move = volume.last_move.as_ref().is_some_and(|record| record.phase() != MovePhase::Done);
        if wanted.is_some() || volume.standby.is_some() {
            findings
                .check(Violation::Unprotected)
                .exempt_if(history.has_data_fault(volume.name(), UnixTime::EPOCH), Exemption::DataFault)
                .exempt_if(!all_run || (wanted.is_some() && !has_nodes), Exemption::NoRoom)
                .exempt_if(has_failed_move, Exemption::Move)
                .exempt_if(!users(volume, view).all(is_simple), Exemption::Rollout)
                .require(actual == wanted, &volume.id);
        }
    }
}

/// Whether the managers survive the loss of either node.
fn keeps_quorum(nodes: [&String; 2], view: ClusterView<'_>) -> bool {
    view.state.managers().count() >= 3 || view.state.managers().all(|manager| !nodes.contains(&&manager.id))
}

fn users<'a>(volume: &'a Volume, view: ClusterView<'a>) -> impl Iterator<Item = &'a Service> {
    view.services().filter(|service| volume_of(service.spec().task()) == Some(volume.name()))
}

fn wish(volume: &Volume, view: ClusterView<'_>) -> Option<Wish> {
    let mounts = users(volume, view).flat_map(|service| &service.spec().task().container().mounts);
    let labels = mounts.filter_map(|mount| mount.volume.as_ref()?.labels.get(STANDBY_LABEL));
    labels.map(|value| if value == "auto" { Wish::Auto } else { Wish::Manual }).max()
}

/// Whether a service of the volume was changed or removed since this moment.
fn has_changed(volume: &Volume, since: UnixTime, view: ClusterView<'_>) -> bool {
    let mut services = view.state.services().filter(|service| view.mounts(service, volume.name()));
    users(volume, view).next().is_none()
        || services.any(|service| service.removing || UnixTime::from_ns(service.revision_ns) >= since)
}

fn is_in_use(volume: &Volume, view: ClusterView<'_>) -> bool {
    let has_volume = view.world.running().any(|process| process.workload.volume.as_ref() == Some(&volume.id));
    has_volume && users(volume, view).next().is_some()
}

/// Whether a service has one working replica, and its rollout has ended.
fn is_simple(service: &Service) -> bool {
    let has_ended = Rollout::of(service) == Rollout::Done;
    service.spec().replicas() == Some(1) && has_healthy_program(service) && has_ended
}

fn is_lost_since(machine: &NodeMachine, since: UnixTime) -> bool {
    machine.is_unreachable && !machine.reaches_peers() && machine.last_event < since
}

fn allows(service: &Service, machine: &NodeMachine, view: ClusterView<'_>) -> bool {
    view.allows(service.spec().task(), &machine.name)
}

fn fits_anywhere(service: &Service) -> bool {
    let task = service.spec().task();
    reserved_memory(task) == 0 && task.networks.is_empty() && !has_host_port(service)
}
