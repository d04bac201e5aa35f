//! Conditions of volumes. Failed backups and the disks of single volumes are faults that nodes report: see `nodes`.

use std::collections::BTreeMap;
use std::time::Duration;

use skep_domain::facts::has_failed_disk;
use skep_domain::volumes::pair::Pair;
use skep_domain::volumes::{Mounters, VolumeProblem, divided, is_of_global, left_behind, problems};
use skep_plan::standby::{self, Unprotected};
use skep_proto::id::{NodeId, OwnedNodeId};
use skep_proto::time::{NS_PER_SECOND, UnixTime};
use skep_proto::v1::{ConditionKind, MovePhase, NodeState, Service, Volume, VolumeKind, VolumeState};
use skep_proto::volume::MovePurpose;
use skep_state::State;

use super::finding::{Finding, FindingId, Findings, explained};
use super::nodes::{Danger, NodeCauses};
use super::subjects;

/// A move that has switched can only go forward, and the users of the volume wait. Its target confirms within a second.
const CONFIRMATION_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a failed move is mentioned. The data is safe, and the command that began the move has shown the error.
const FAILED_MOVE_SHOWN: Duration = Duration::from_hours(1);
/// How long a failover is mentioned. It may have happened at night.
const FAILOVER_SHOWN: Duration = Duration::from_hours(24);
/// How long that is a warning, which is notified. Nothing is left to repair.
const FAILOVER_WARNING: Duration = Duration::from_mins(10);

/// The findings for which tasks can't use their volumes.
#[derive(Debug, Default)]
pub(super) struct VolumeCauses {
    by_service: BTreeMap<String, FindingId>,
    /// By the name of a service: a missing volume, and the node that has had it.
    losses: BTreeMap<String, (FindingId, OwnedNodeId)>,
}

impl VolumeCauses {
    /// Why a task of the service may wait for one of its volumes.
    pub(super) fn obstacle(&self, service: &Service) -> Option<FindingId> {
        self.by_service.get(service.name()).copied()
    }

    /// The finding for a missing volume of the service, and the node that has had it.
    pub(super) fn loss(&self, service: &Service) -> Option<&(FindingId, OwnedNodeId)> {
        self.losses.get(service.name())
    }
}

pub(super) fn derive(state: &State, now: UnixTime, nodes: &NodeCauses, findings: &mut Findings) -> VolumeCauses {
    let mut causes = VolumeCauses::default();
    for VolumeProblem { volume, state: problem, node_id, services, text } in problems(state) {
        let kind = if problem == VolumeState::Ambiguous { ConditionKind::Ambiguous } else { ConditionKind::Missing };
        let subject = subjects::volume(state, &volume);
        let id =
            findings.add(Finding::new(&subject, kind, text.message).critical_if(!services.is_empty()).hint(text.hint));
        causes.losses.extend(services.iter().filter_map(|service| Some((service.clone(), (id, node_id.clone()?)))));
        causes.by_service.extend(services.into_iter().map(|service| (service, id)));
    }
    for (volume, text) in divided(state) {
        let subject = subjects::volume(state, &volume.id);
        findings.add(Finding::new(&subject, ConditionKind::Ambiguous, text.message).hint(text.hint));
    }
    for (name, text) in left_behind(state) {
        findings
            .add(Finding::new(&subjects::volume(state, &name), ConditionKind::AtRisk, text.message).hint(text.hint));
    }
    for volume in state.volumes().filter(|volume| !is_of_global(volume)) {
        let Some(node) = state.node(NodeId::new(&volume.node_id)) else { continue };
        let mut obstacle = nodes.obstacle(node.id());
        // Directories and the copies of single services are described by the conditions of their services.
        if volume.kind() == VolumeKind::Named {
            let finding = |kind, predicate: &str| {
                let message = format!("volume {} on {} {predicate}", volume.id, node.name());
                Finding::new(&subjects::volume(state, &volume.id), kind, message)
            };
            if node.status().state() == NodeState::Down || has_failed_disk(state, node.id(), &volume.id) {
                let hint = advice_for_unavailable(state, volume, now);
                findings.add(finding(ConditionKind::Unavailable, "is unavailable").caused_by(obstacle).hint(hint));
            } else if let Some((cause, _)) = nodes.dangers(node.id()).iter().find(|(_, danger)| *danger == Danger::Disk)
            {
                findings.add(finding(ConditionKind::AtRisk, "is not writable").caused_by(Some(*cause)));
            }
            let of_move = last_move(state, volume, now, finding).map(|found| findings.add(found));
            obstacle = obstacle.or(of_move.filter(|_| volume.moving.is_some()));
        }
        for service in &volume.services {
            if let Some(obstacle) = obstacle {
                causes.by_service.entry(service.clone()).or_insert(obstacle);
            }
        }
    }
    unprotected(state, now, nodes, findings);
    causes
}

fn advice_for_unavailable(state: &State, volume: &Volume, now: UnixTime) -> String {
    let recover = format!("skep volume recover {}", volume.id);
    if volume.moving.as_ref().is_some_and(|record| record.is_failover) {
        return "wait for the failover to its standby".to_owned();
    }
    if volume.wanted_failover().is_none() {
        return recover;
    }
    match Pair::of(state, volume).filter(|pair| pair.may_fail_over(now)) {
        Some(pair) => {
            format!("its standby {} takes over when it can run the services; or run: {recover}", pair.standby_name())
        }
        None => format!("no standby will take over by itself; run: {recover}"),
    }
}

/// Finds the volumes that ask for a standby, and would not survive their node.
fn unprotected(state: &State, now: UnixTime, nodes: &NodeCauses, findings: &mut Findings) {
    let mounters = Mounters::new(state);
    for (first, group) in standby::groups(state, &mounters) {
        let (volumes, reason) = match &group {
            Ok(group) => (group.volumes().collect(), group.require_protection(now).err()),
            Err(error) => (vec![first], first.wanted_failover().map(|_| error.clone().into())),
        };
        // Otherwise they are reported as unavailable.
        let is_primary_up = state.node(first.node_id()).is_some_and(|node| node.status().state() != NodeState::Down);
        let Some(reason) = reason.filter(|_| is_primary_up) else { continue };
        for volume in volumes {
            findings.add(of_unprotected(state, volume, &reason, nodes));
        }
    }
}

fn of_unprotected(state: &State, volume: &Volume, reason: &Unprotected, nodes: &NodeCauses) -> Finding {
    let text = reason.to_string();
    let cause = text.lines().next().unwrap_or_default();
    let message = format!("volume {} is not protected against node failure: {cause}", volume.id);
    let found = Finding::new(&subjects::volume(state, &volume.id), ConditionKind::Unprotected, message);
    let has_failed = volume.last_move.as_ref().is_some_and(|last| last.phase() != MovePhase::Done);
    match reason {
        Unprotected::Incomplete(_) | Unprotected::Unfenced(_) | Unprotected::Pulling(..) => found.notice(),
        Unprotected::Unconverted if !has_failed => found.notice(),
        Unprotected::Away(_) => {
            found.caused_by(volume.standby.as_ref().and_then(|standby| nodes.obstacle(NodeId::new(&standby.node_id))))
        }
        _ => found,
    }
}

/// Finds a move that is in progress, is stuck, has just failed, or has lost writes.
fn last_move(
    state: &State,
    volume: &Volume,
    now: UnixTime,
    finding: impl Fn(ConditionKind, &str) -> Finding,
) -> Option<Finding> {
    if let Some(moving) = &volume.moving {
        let target = state.node(NodeId::new(&moving.target_node_id));
        let target = target.as_ref().map_or("another node", |node| node.name());
        let is_late = now.since(UnixTime::from_ns(moving.checked_ns)) > CONFIRMATION_TIMEOUT;
        let moving_finding = |predicate: &str| finding(ConditionKind::Moving, predicate);
        let found = match moving.purpose() {
            _ if moving.phase() == MovePhase::Switched && is_late => {
                let found = moving_finding("is stuck in a move: waiting for the new node to confirm it");
                found.critical().hint(format!("on {target}: skep info"))
            }
            MovePurpose::Convert => {
                let purpose = if moving.to_subvolume { "for replication" } else { "to run without a standby" };
                moving_finding(&format!("is being converted {purpose}")).notice()
            }
            MovePurpose::Failover => moving_finding(&format!(
                "is failing over to {target}: waiting until the old primary can no longer write"
            )),
            MovePurpose::Restore => moving_finding("is being restored from a backup").notice(),
            MovePurpose::Recover => moving_finding(&format!("is being recovered on {target}")),
            MovePurpose::Move | MovePurpose::Adopt => moving_finding(&format!("is moving to {target}")).notice(),
        };
        return Some(found.since(UnixTime::from_ns(moving.started_ns)));
    }
    if let Some(last) = volume.last_move.as_ref().filter(|last| last.phase() == MovePhase::Done) {
        let (lost, source) = (last.lost?, skep_domain::nodes::node_name(state, &last.source_node_id));
        let second = |ns: i64| jiff::Timestamp::from_second(ns / NS_PER_SECOND).unwrap_or_default();
        let interval = match lost.until_ns {
            0 => format!("after {}", second(lost.from_ns)),
            until_ns => format!("between {} and {}", second(lost.from_ns), second(until_ns + NS_PER_SECOND)),
        };
        let predicate = format!("failed over from {source}; writes {interval} may be lost");
        let source_node = state.node(NodeId::new(&last.source_node_id));
        let hint = match source_node.map(|node| node.status().state()) {
            Some(NodeState::Ready) => format!("{source} retains its old copy under another name: skep volume ls --all"),
            Some(_) => format!("when {source} is back, its copy is retained under another name: skep volume ls --all"),
            None => String::new(),
        };
        let found = finding(ConditionKind::FailedOver, &predicate).hint(hint).since(last.checked_at());
        let age = now.since(last.checked_at());
        return (age < FAILOVER_SHOWN).then(|| if age < FAILOVER_WARNING { found } else { found.notice() });
    }
    let failed = volume.last_move.as_ref().filter(|last| last.phase() == MovePhase::Failed)?;
    let at = UnixTime::from_ns(failed.checked_ns);
    let failure = |what: &str| finding(ConditionKind::MoveFailed, &explained(what, &failed.error)).since(at);
    // A user who has asked for a restore may believe that the old data is back.
    let found = if failed.is_restore { failure("was not restored") } else { failure("was not moved").notice() };
    (now.since(at) < FAILED_MOVE_SHOWN).then_some(found)
}
