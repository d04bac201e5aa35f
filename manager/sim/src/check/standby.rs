//! A former primary can't write after a failover, a fence kills nothing without need, and what users learn about a
//! standby copy is true.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use skep_domain::volumes::pair;
use skep_proto::id::VolumeId;
use skep_proto::time::UnixTime;
use skep_proto::v1::{LostWrites, MovePhase, Standby, StandbyView, Volume, VolumeMove};

use super::history::{Disturbances, is_fault_free};
use super::{CheckResults, ClusterView, Exemption, Mark, Violation};
use crate::managers;
use crate::script::{MachineEvent, ScriptStep};
use crate::world::{End, NodeMachine, TaskProcess};

/// A lease, and the time to renew or end it.
const LEASE_TIME: Duration = Duration::from_secs(20);
/// The documented age of a current copy, and the time of its report.
const MAX_CURRENT_AGE: Duration = Duration::from_secs(8);
/// The documented minute by which a copy that takes over by itself may lag, and the last lease.
const MAX_LAG: Duration = Duration::from_secs(80);

#[derive(Default)]
pub(super) struct Standbys {
    /// The ids of the moves in which a standby has taken over.
    promotions: BTreeSet<String>,
    superseded: Vec<SupersededCopy>,
    /// By node: when its disk last returned to a snapshot, which may lack the epoch.
    resets: BTreeMap<String, UnixTime>,
    last_restore: UnixTime,
    /// The nodes of which the managers know only what their backup says.
    unheard: BTreeSet<String>,
}

/// The copy of a former primary, as long as it has the name of the volume.
struct SupersededCopy {
    node: String,
    volume: String,
    subvolume: String,
}

impl Standbys {
    pub(super) fn note_step(&mut self, step: &ScriptStep, view: ClusterView<'_>) {
        match step {
            ScriptStep::Machine(MachineEvent::Reset, node) => {
                self.resets.insert(node.clone(), view.now);
                self.superseded.retain(|copy| copy.node != *node);
            }
            ScriptStep::Restore => {
                self.last_restore = view.now;
                self.unheard = view.world.machines.keys().cloned().collect();
            }
            _ => {}
        }
    }

    /// Checks the standbys that have just taken over.
    pub(super) fn check_promotions(&mut self, view: ClusterView<'_>, findings: &mut CheckResults) {
        for volume in view.state.moving_volumes() {
            if let Some(record) = volume.moving.as_ref().filter(|record| record.phase() == MovePhase::Switched)
                && let Some(lost) = record.lost
                && self.promotions.insert(record.id.clone())
            {
                self.check_promotion(volume, record, lost, view, findings);
            }
        }
    }

    fn check_promotion(
        &mut self,
        volume: &Volume,
        record: &VolumeMove,
        lost: LostWrites,
        view: ClusterView<'_>,
        findings: &mut CheckResults,
    ) {
        let machines = &view.world.machines;
        let (former, standby) = (&machines[&record.source_node_id], &machines[&record.target_node_id]);
        let was_reset = self.was_reset(former, view.now) || self.was_reset(standby, view.now);
        let Some(taken) = standby.disk.snapshot_time(&record.standby_id) else {
            let check = findings.check(Violation::FalseLostWrites).exempt_if(was_reset, Exemption::MachineFault);
            return check.require(false, format_args!("{} has no copy of {}", standby.name, volume.id));
        };
        let ends = writers(former, volume, view).map(|process| process.end.map_or(view.now, |(at, _)| at));
        let last_write = ends.max().unwrap_or_default();

        let has_earlier_writes = standby.clock.earliest(lost.from_ns) <= taken;
        let is_end_true = match lost.until_ns {
            0 => !record.is_failover,
            until_ns => last_write <= standby.clock.latest(until_ns),
        };
        findings.check(Violation::FalseLostWrites).exempt_if(was_reset, Exemption::MachineFault).require(
            has_earlier_writes && is_end_true,
            format_args!("{} has lost the writes from {taken:?} to {last_write:?}, and not {lost:?}", volume.id),
        );
        if !record.is_failover {
            return;
        }
        let lag = last_write.since(taken);
        findings.mark_if(former.clock.is_wrong() || standby.clock.is_wrong(), Mark::FailoverWithWrongClock);
        findings
            .check(Violation::OutdatedFailover)
            .exempt_if(was_reset, Exemption::MachineFault)
            .require(lag <= MAX_LAG + standby.clock.uncertainty(), format_args!("{} loses {lag:?}", volume.id));
        if let Some(copy) = former.disk.volumes.get(&volume.id).filter(|_| !was_reset) {
            let (node, volume, subvolume) = (former.name.clone(), volume.id.clone(), copy.subvolume.clone());
            self.superseded.push(SupersededCopy { node, volume, subvolume });
        }
    }

    pub(super) fn check_fences(&mut self, view: ClusterView<'_>, findings: &mut CheckResults) {
        self.unheard.retain(|node| !is_fault_free(&view.world.machines[node], view.now - LEASE_TIME));
        self.superseded.retain(|copy| copy.exists(view));
        for SupersededCopy { node, volume, .. } in &self.superseded {
            let is_fenced = view.world.machines[node].disk.lacks_lease(volume, view.now);
            findings.check(Violation::Unfenced).require(is_fenced, format_args!("{node} can still write to {volume}"));
        }
        for process in view.world.processes.iter().filter(|process| process.end == Some((view.now, End::Killed))) {
            self.check_kill(process, view, findings);
        }
    }

    /// A primary that reaches the managers is released from its lease in time, unless the user gives up its copy.
    fn check_kill(&self, process: &TaskProcess, view: ClusterView<'_>, findings: &mut CheckResults) {
        let (machine, since) = (&view.world.machines[process.node()], view.now - LEASE_TIME);
        if !process.workload.volume.as_ref().is_some_and(|name| machine.disk.lacks_lease(name, view.now)) {
            return;
        }
        let was_reachable = machine.connected_since.is_some_and(|at| at < since) && machine.slow_until < since;
        let volume = process.workload.volume.as_ref().and_then(|name| view.state.volume(VolumeId::new(name)));
        let is_given_up = volume.is_none_or(|volume| {
            let mut moves = volume.moving.iter().chain(&volume.last_move);
            volume.node_id != machine.name || moves.any(|record| record.adopt && record.checked_at() > since)
        });
        findings
            .check(Violation::NeedlessFence)
            .exempt_if(self.last_restore > since, Exemption::Restore)
            .require(!was_reachable || is_given_up, process);
    }

    /// Checks what has not changed for the time of a lease.
    pub(super) fn check_claims(&self, history: &Disturbances, view: ClusterView<'_>, findings: &mut CheckResults) {
        let since = view.now - LEASE_TIME;
        for volume in view.state.volumes_with_standby().filter(|volume| volume.moving.is_none()) {
            let (Some(record), Some(claim)) = (&volume.standby, pair::view(view.state, volume)) else { continue };
            let machines = &view.world.machines;
            if let Some((primary, standby)) = machines.get(&volume.node_id).zip(machines.get(&record.node_id)) {
                let pair = RealPair { volume, record, primary, standby, now: view.now };
                let was_reset = self.was_reset(primary, view.now) || self.was_reset(standby, view.now);
                let has_fault = was_reset || primary.last_event.max(standby.last_event) >= since;
                let exemption = has_fault
                    .then_some(Exemption::MachineFault)
                    .or(history.election(since))
                    .or(self.unheard.contains(&standby.name).then_some(Exemption::Restore));
                pair.check_claim(&claim, exemption, findings);
                pair.check_protection(exemption, view, findings);
            }
        }
    }

    /// Whether the managers may not know yet what the disk has forgotten.
    fn was_reset(&self, machine: &NodeMachine, now: UnixTime) -> bool {
        self.resets.get(&machine.name).is_some_and(|at| !machine.is_confirmed || now.since(*at) < MAX_LAG)
    }
}

impl SupersededCopy {
    /// The user may make it the volume again.
    fn exists(&self, view: ClusterView<'_>) -> bool {
        let copy = view.world.machines[&self.node].disk.volumes.get(&self.volume);
        let volume = view.state.volume(VolumeId::new(&self.volume));
        copy.is_some_and(|copy| copy.subvolume == self.subvolume)
            && volume.is_some_and(|volume| volume.node_id != self.node)
    }
}

/// The machines that the managers name as primary and standby of a volume.
struct RealPair<'a> {
    volume: &'a Volume,
    record: &'a Standby,
    primary: &'a NodeMachine,
    standby: &'a NodeMachine,
    now: UnixTime,
}

impl RealPair<'_> {
    /// `None`: the copy is not complete.
    fn age(&self) -> Option<Duration> {
        self.standby.disk.snapshot_time(&self.record.id).map(|taken| self.now.since(taken))
    }

    fn is_current(&self) -> bool {
        self.age().is_some_and(|age| age <= MAX_CURRENT_AGE)
    }

    fn check_claim(&self, claim: &StandbyView, exemption: Option<Exemption>, findings: &mut CheckResults) {
        let name = &self.volume.id;
        let mut require = |holds: bool, claim: &str| {
            let check = findings.check(Violation::FalseProtection).exempt_for(exemption);
            check.require(holds, format_args!("{name} is said to {claim}, and its copy has the age {:?}", self.age()));
        };
        if claim.is_current {
            require(self.is_current(), "have a current copy");
        }
        if claim.content_ns != 0 {
            let taken = self.standby.disk.snapshot_time(&self.record.id);
            require(Some(self.standby.clock.earliest(claim.content_ns)) <= taken, "have a later copy");
        }
        if let Some(copy) = self.primary.disk.volumes.get(name).filter(|_| claim.is_automatic) {
            require(copy.lease.is_some_and(|(epoch, _)| epoch == self.record.epoch), "be fenced");
        }
    }

    /// Either the copy follows its primary, or a condition says that it does not.
    fn check_protection(&self, exemption: Option<Exemption>, view: ClusterView<'_>, findings: &mut CheckResults) {
        let mut in_service = view.world.running().filter(|process| view.is_in_service(process));
        let is_used = in_service
            .any(|process| is_writer(process, self.primary, self.volume) && view.service_of(process).is_some());
        if !is_used || self.volume.wanted_failover().is_none() {
            return;
        }
        let is_recent = self.age().is_some_and(|age| age <= MAX_LAG + self.standby.clock.uncertainty());
        let is_shown = || {
            let conditions = managers::status(view.state, view.now);
            let is_about_it = |name: &String| *name == self.volume.id || *name == self.primary.name;
            conditions.iter().any(|condition| is_about_it(&condition.subject().name))
        };
        findings.check(Violation::SilentlyUnprotected).exempt_for(exemption).require(
            is_recent || is_shown(),
            format_args!("the copy of {} has the age {:?}", self.volume.id, self.age()),
        );
    }
}

fn writers<'a>(
    machine: &'a NodeMachine,
    volume: &'a Volume,
    view: ClusterView<'a>,
) -> impl Iterator<Item = &'a TaskProcess> {
    view.world.processes.iter().filter(|process| is_writer(process, machine, volume))
}

fn is_writer(process: &TaskProcess, machine: &NodeMachine, volume: &Volume) -> bool {
    process.node() == machine.name && process.workload.volume.as_ref() == Some(&volume.id)
}
