//! Volumes that ask for a standby get one, and keep it for as long as it works.

use std::collections::BTreeMap;

use skep_domain::rollout::Rollout;
use skep_proto::time::UnixTime;
use skep_proto::v1::{ConditionKind, MovePhase, Service, Standby, Volume};

use super::failover::{MAX_ABSENCE, Wish, are_in_sync, has_changed, suits, users, wish};
use super::history::{Disturbances, REACTION_TIME, is_fault_free};
use super::view::{has_healthy_program, needs_room};
use super::{CheckResults, ClusterView, Exemption, Mark, Violation};
use crate::managers;
use crate::world::{NodeMachine, TaskProcess};

#[derive(Default)]
pub(super) struct Protection {
    /// By the id of the volume.
    pairs: BTreeMap<String, SyncedPair>,
}

/// A primary and its standby, when they were last in sync.
struct SyncedPair {
    primary: String,
    standby: Standby,
    at: UnixTime,
}

impl Protection {
    /// Checks that a standby is replaced after a long absence, and not after a short one.
    pub(super) fn check_standbys(
        &mut self,
        history: &Disturbances,
        view: ClusterView<'_>,
        findings: &mut CheckResults,
    ) {
        for volume in view.state.volumes_with_standby() {
            let Some(standby) = volume.standby.as_ref().filter(|standby| !standby.id.is_empty()) else { continue };
            if volume.moving.is_none()
                && are_in_sync([&volume.node_id, &standby.node_id], view)
                && self.pairs.get(&volume.id).is_none_or(|pair| pair.standby.id == standby.id)
            {
                let pair = SyncedPair { primary: volume.node_id.clone(), standby: standby.clone(), at: view.now };
                self.pairs.insert(volume.id.clone(), pair);
            } else if self
                .pairs
                .get(&volume.id)
                .is_some_and(|pair| pair.check(volume, standby, history, view, findings))
            {
                self.pairs.remove(&volume.id);
            }
        }
    }
}

impl SyncedPair {
    /// Returns whether the fate of the standby is decided. `current`: the one that the volume has now.
    fn check(
        &self,
        volume: &Volume,
        current: &Standby,
        history: &Disturbances,
        view: ClusterView<'_>,
        findings: &mut CheckResults,
    ) -> bool {
        let (primary, former) = (&view.world.machines[&self.primary], &view.world.machines[&self.standby.node_id]);
        let (is_replaced, since) = (current.id != self.standby.id, self.at - REACTION_TIME);
        let is_overdue = !former.is_connected() && view.now.since(former.last_event) > MAX_ABSENCE + 3 * REACTION_TIME;
        if volume.node_id != self.primary || !(is_replaced || is_overdue) {
            return volume.node_id != self.primary;
        }
        findings.mark_if(is_replaced, Mark::StandbyReplaced);
        let is_candidate = |machine: &NodeMachine| {
            is_candidate(machine, volume, view)
                && view.is_usable(&machine.name, since)
                && !history.was_node_updated(&machine.name, since)
        };
        let has_moved = volume.moving.iter().chain(&volume.last_move).any(|record| record.checked_at() >= since);
        let may_be_unsuitable = !suits(former, volume, view) || history.was_node_updated(&former.name, since);
        let was_full = former.disk.is_full || history.was_disk_full(&former.name, since);
        findings
            .check(Violation::StandbyReplacement)
            .exempt_if(!is_fault_free(primary, since) || former.clock.is_wrong(), Exemption::MachineFault)
            .exempt_if(history.has_data_fault(volume.name(), since), Exemption::DataFault)
            .exempt_if(has_changed(volume, since, view), Exemption::Request)
            .exempt_if(is_replaced && may_be_unsuitable, Exemption::NodeUpdate)
            .exempt_if(was_full, Exemption::FullDisk)
            .exempt_if(has_moved, Exemption::Move)
            .exempt_if(!is_replaced && !view.world.machines.values().any(is_candidate), Exemption::NoRoom)
            .exempt_for(history.election(since))
            .require(
                is_replaced && view.now.since(since) >= MAX_ABSENCE - REACTION_TIME,
                format_args!("{} of {} was in sync {:.1?} ago", former.name, volume.id, view.now.since(self.at)),
            );
        true
    }
}

/// Checks a cluster whose faults have ended long ago: each volume has the protection that its services ask for, or a
/// condition says that it has not.
pub(super) fn check_settled(history: &Disturbances, view: ClusterView<'_>, findings: &mut CheckResults) {
    for volume in view.state.volumes().filter(|volume| is_in_use(volume, view)) {
        let asked = wish(volume, view);
        if asked.is_none() && volume.standby.is_none() {
            continue;
        }
        let standby = volume.standby.as_ref().filter(|standby| !standby.id.is_empty());
        let actual = standby.map(|standby| if standby.is_fenced { Wish::Auto } else { Wish::Manual });
        // A fence would stop the primary whenever the managers lose their quorum.
        let may_fence = standby.is_none_or(|standby| keeps_quorum([&volume.node_id, &standby.node_id], view));
        let possible = asked.map(|wish| if may_fence { wish } else { Wish::Manual });
        let data_fault = history.has_data_fault(volume.name(), view.now - MAX_ABSENCE).then_some(Exemption::DataFault);
        let obstacle = data_fault.or_else(|| obstacle(volume, view));
        findings.check(Violation::Unprotected).exempt_for(obstacle).require(actual == possible, &volume.id);

        let conditions = managers::status(view.state, view.now);
        let mut own = conditions.iter().filter(|condition| condition.subject().name == volume.id);
        let is_shown = own.any(|condition| condition.kind() == ConditionKind::Unprotected);
        if actual == asked {
            findings
                .check(Violation::FalseCondition)
                .exempt_for(obstacle)
                .exempt_if(users(volume, view).any(needs_room), Exemption::NoRoom)
                .require(!is_shown, format_args!("{} is protected", volume.id));
        } else if asked.is_some() && !(asked == Some(Wish::Manual) && actual.is_some()) {
            findings
                .check(Violation::MissingCondition)
                .exempt_for(data_fault)
                .require(is_shown, format_args!("{} is not protected", volume.id));
        }
    }
}

/// What may keep a volume from getting a standby, or from giving it up.
fn obstacle(volume: &Volume, view: ClusterView<'_>) -> Option<Exemption> {
    let has_nodes = view.world.machines.values().any(|machine| is_candidate(machine, volume, view))
        && view.world.machines.get(&volume.node_id).is_some_and(|primary| suits(primary, volume, view));
    let all_run = users(volume, view).all(|service| view.world.processes_of(service).any(TaskProcess::runs));
    // The next attempt to convert the volume waits for longer than a script.
    let has_failed_move = volume.last_move.as_ref().is_some_and(|record| record.phase() != MovePhase::Done);
    if !has_nodes || !all_run {
        Some(Exemption::NoRoom)
    } else if has_failed_move {
        Some(Exemption::Move)
    } else {
        (!users(volume, view).all(is_simple)).then_some(Exemption::Rollout)
    }
}

fn is_candidate(machine: &NodeMachine, volume: &Volume, view: ClusterView<'_>) -> bool {
    !machine.disk.volumes.contains_key(volume.name()) && !machine.disk.lacks_btrfs && suits(machine, volume, view)
}

/// Whether the managers survive the loss of either node.
fn keeps_quorum(nodes: [&String; 2], view: ClusterView<'_>) -> bool {
    view.state.managers().count() >= 3 || view.state.managers().all(|manager| !nodes.contains(&&manager.id))
}

fn is_in_use(volume: &Volume, view: ClusterView<'_>) -> bool {
    let has_volume = view.world.running().any(|process| process.workload.volume.as_ref() == Some(&volume.id));
    has_volume && users(volume, view).next().is_some()
}

/// Whether a service has one working replica, and its rollout has ended.
fn is_simple(service: &Service) -> bool {
    service.spec().replicas() == Some(1) && has_healthy_program(service) && Rollout::of(service) == Rollout::Done
}
