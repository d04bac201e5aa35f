//! "Protected" is true: if the status has no complaint about a volume when its primary is lost, its services run again
//! without a command, and lose at most ten seconds. A lack of room on the standby is no excuse.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use skep_proto::id::{NodeId, OwnedServiceId, OwnedTaskId, VolumeId};
use skep_proto::time::UnixTime;
use skep_proto::v1::{RestartCondition, Service, Task, Volume};

use super::failover::{FAILOVER_TIME, MAX_ABSENCE, SYNC_TIME, Wish, has_changed, wish};
use super::history::{Disturbances, REACTION_TIME, is_fault_free, is_under_control};
use super::view::has_healthy_program;
use super::{CheckResults, ClusterView, Exemption, Violation};
use crate::managers;
use crate::script::{MachineEvent, NodeUpdate, ScriptStep, UserRequest};
use crate::world::{NodeMachine, TaskProcess};

/// The documented lag from which the status names a volume.
const MAX_LOSS: Duration = Duration::from_secs(10);
/// The documented age up to which a copy is current. Only a later age depends on the clock of the standby.
const CURRENT: Duration = Duration::from_secs(5);
/// Docker's default.
const RESTART_DELAY: Duration = Duration::from_secs(5);

#[derive(Default)]
pub(super) struct Forecasts {
    /// By the id of the volume.
    open: BTreeMap<String, ExpectedFailover>,
}

/// A volume that was shown as protected when its primary was lost.
struct ExpectedFailover {
    primary: String,
    standby: String,
    loss: Loss,
    lost_at: UnixTime,
    /// Those that ran with the volume.
    services: Vec<OwnedServiceId>,
    /// The tasks that the standby had.
    neighbours: BTreeSet<OwnedTaskId>,
    /// Why the status may have been out of date.
    exemption: Option<Exemption>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Loss {
    Machine,
    Daemon,
    Data,
    Drain,
}

impl Forecasts {
    pub(super) fn before_step(
        &mut self,
        step: &ScriptStep,
        history: &Disturbances,
        view: ClusterView<'_>,
        findings: &mut CheckResults,
    ) {
        // After a repair the primary may keep the volume, and a second fault is not the one of the forecast.
        match step {
            ScriptStep::Settle | ScriptStep::Restore => self.open.clear(),
            ScriptStep::Machine(_, node) | ScriptStep::Request(UserRequest::Node(_, node)) => {
                self.open.retain(|_, expected| expected.primary != *node);
            }
            _ => {}
        }
        let Some((loss, node)) = Loss::of(step) else { return };
        let Some(primary) = view.world.machines.get(node).filter(|primary| primary.is_connected()) else { return };
        for volume in view.state.volumes_with_standby().filter(|volume| volume.node_id == *node) {
            if let Some(expected) = ExpectedFailover::of(volume, primary, loss, history, view) {
                expected.check_lag(volume, view, findings);
                self.open.insert(volume.id.clone(), expected);
            }
        }
    }

    pub(super) fn check(&mut self, history: &Disturbances, view: ClusterView<'_>, findings: &mut CheckResults) {
        self.open.retain(|name, expected| {
            let Some(volume) = view.state.volume(VolumeId::new(name)) else { return false };
            let has_recovered = expected.services(view).all(|service| expected.runs_again(service, name, view));
            if !has_recovered && !expected.is_overdue(history, view) {
                return true;
            }
            findings
                .check(Violation::ForecastFailover)
                .exempt_for(expected.exemption.or_else(|| expected.later_exemption(&volume, history, view)))
                .require(has_recovered, format_args!("{name} was protected by {}", expected.standby));
            false
        });
    }
}

impl Loss {
    fn of(step: &ScriptStep) -> Option<(Self, &String)> {
        use MachineEvent::{FailDisk, LoseVolumes, Partition, PauseDaemon, PauseMachine, PowerOff, StopDaemon};
        match step {
            ScriptStep::Machine(PowerOff | Partition | PauseMachine, node) => Some((Self::Machine, node)),
            ScriptStep::Machine(StopDaemon | PauseDaemon, node) => Some((Self::Daemon, node)),
            ScriptStep::Machine(FailDisk | LoseVolumes, node) => Some((Self::Data, node)),
            ScriptStep::Request(UserRequest::Node(NodeUpdate::Drain, node)) => Some((Self::Drain, node)),
            _ => None,
        }
    }
}

impl ExpectedFailover {
    /// `None`: the status promises nothing.
    fn of(
        volume: &Volume,
        primary: &NodeMachine,
        loss: Loss,
        history: &Disturbances,
        view: ClusterView<'_>,
    ) -> Option<Self> {
        let is_user = |process: &&TaskProcess| process.node() == primary.name && has_volume(process, &volume.id);
        let users: Vec<_> = view.world.running().filter(is_user).filter(|user| view.is_in_service(user)).collect();
        let services = users.iter().filter_map(|user| view.service_of(user)).filter(|service| !service.is_job());
        let services: Vec<_> = services.map(|service| service.id().to_owned()).collect();
        if services.is_empty() || wish(volume, view) != Some(Wish::Auto) || has_condition(volume, view) {
            return None;
        }
        let standby = volume.standby.as_ref().map(|standby| standby.node_id.clone()).unwrap_or_default();
        let since = view.now - SYNC_TIME - history.slack(view.now);
        // A backlog is not exempted, because the status has to show it in time.
        let is_primary_known = is_fault_free(primary, since)
            || primary.backlog_until >= since && is_under_control(primary, since) && primary.slow_until < since;
        let is_standby_known = view.world.machines.get(&standby).is_none_or(|standby| is_fault_free(standby, since));
        // The status names a new volume when its node has reported it.
        let is_volume_known = volume.has_data || users.iter().any(|user| user.started < since);
        let is_known = is_primary_known && is_standby_known && is_volume_known && primary.reaches_peers();
        Some(Self {
            primary: primary.name.clone(),
            loss,
            lost_at: view.now,
            services,
            neighbours: view.state.tasks_of_node(NodeId::new(&standby)).map(|task| task.id().to_owned()).collect(),
            exemption: (!is_known).then_some(Exemption::Recent).or(history.election(since)),
            standby,
        })
    }

    fn check_lag(&self, volume: &Volume, view: ClusterView<'_>, findings: &mut CheckResults) {
        let standby = view.world.machines.get(&self.standby);
        let taken = standby.zip(volume.standby.as_ref()).and_then(|(node, record)| node.disk.snapshot_time(&record.id));
        let lag = taken.map_or(Duration::MAX, |taken| view.now.since(taken));
        let tolerance = standby.map(|standby| standby.clock.uncertainty().min(CURRENT + standby.latency));
        findings
            .check(Violation::ForecastLoss)
            .exempt_for(self.exemption)
            .require(lag <= MAX_LOSS + tolerance.unwrap_or_default(), format_args!("{} lacks {lag:.1?}", volume.id));
    }

    fn services<'a>(&self, view: ClusterView<'a>) -> impl Iterator<Item = &'a Service> {
        view.services().filter(|service| self.services.iter().any(|id| *id == service.id()))
    }

    fn runs_again(&self, service: &Service, volume: &str, view: ClusterView<'_>) -> bool {
        let mut later = view.world.processes_of(service).filter(|process| process.started > self.lost_at);
        later.any(|process| process.node() != self.primary && has_volume(process, volume))
    }

    /// If the standby was lost too, as in a blackout, the time counts from its return.
    fn is_overdue(&self, history: &Disturbances, view: ClusterView<'_>) -> bool {
        let standby = view.world.machines.get(&self.standby);
        let start = standby.map_or(self.lost_at, |standby| standby.last_event.max(self.lost_at));
        let time = if self.loss == Loss::Daemon { MAX_ABSENCE + FAILOVER_TIME } else { FAILOVER_TIME };
        standby.is_none_or(NodeMachine::is_connected) && view.now > start + time + history.slack(self.lost_at)
    }

    /// A second fault or a request that the forecast could not know.
    fn later_exemption(&self, volume: &Volume, history: &Disturbances, view: ClusterView<'_>) -> Option<Exemption> {
        let since = self.lost_at - REACTION_TIME;
        let standby = view.world.machines.get(&self.standby)?;
        // A primary that still reports gives up its lease if the standby or the quorum is at risk.
        let reports = matches!(self.loss, Loss::Data | Loss::Drain);
        let mut managers = view.state.managers().filter(|manager| manager.id != self.primary);
        let has_second_fault = !standby.reaches_peers()
            || reports && !is_fault_free(standby, since)
            || managers.any(|manager| manager.id != self.standby && !view.is_usable(&manager.id, since - SYNC_TIME))
            || self.loss == Loss::Drain && !is_fault_free(&view.world.machines[&self.primary], since);
        let has_lost_copy = history.has_data_fault(volume.name(), since) && self.loss != Loss::Data;
        let reasons = [
            (has_second_fault, Exemption::MachineFault),
            (history.was_disk_full(&self.standby, since), Exemption::FullDisk),
            (has_lost_copy, Exemption::DataFault),
            (has_changed(volume, since, view), Exemption::Request),
            (history.was_node_updated(&self.standby, since), Exemption::NodeUpdate),
            (self.has_new_neighbour(view), Exemption::NoRoom),
            (self.services(view).any(|service| self.waits_for_restart(service, view)), Exemption::Policy),
        ];
        let found = reasons.into_iter().find(|(applies, _)| *applies).map(|(_, reason)| reason);
        found.or(history.election(since))
    }

    /// Whether the standby has got a task that does not come from the primary. The managers need some seconds to notice
    /// a loss, and keep no room meanwhile.
    fn has_new_neighbour(&self, view: ClusterView<'_>) -> bool {
        let is_from_primary = |task: &Task| {
            let mut earlier = view.state.tasks_of_slot(task.service_id(), task.slot);
            earlier.any(|other| other.node_id == self.primary)
        };
        let mut tasks = view.state.tasks_of_node(NodeId::new(&self.standby)).filter(|task| task.occupies_node());
        tasks.any(|task| !self.neighbours.contains(task.id()) && !is_from_primary(task))
    }

    /// Whether the primary has reported a crash of the service, and its restart policy delays or forbids the next task.
    fn waits_for_restart(&self, service: &Service, view: ClusterView<'_>) -> bool {
        let policy = service.spec().task().restart();
        let is_prompt = policy.condition() == RestartCondition::Any
            && policy.max_attempts == 0
            && policy.delay_ns.is_none_or(|delay_ns| skep_proto::time::duration(delay_ns) <= RESTART_DELAY);
        let mut tasks = view.state.tasks_of_service(service.id());
        let has_crashed = tasks.any(|task| task.has_ended_by_itself() && task.meta().updated_at() >= self.lost_at);
        has_crashed && !(is_prompt && has_healthy_program(service))
    }
}

fn has_volume(process: &TaskProcess, volume: &str) -> bool {
    process.workload.volume.as_deref() == Some(volume)
}

/// Whether the status mentions a volume, except for an earlier failover or move.
fn has_condition(volume: &Volume, view: ClusterView<'_>) -> bool {
    use skep_proto::v1::ConditionKind::{FailedOver, MoveFailed};
    let conditions = managers::status(view.state, view.now);
    let mut own = conditions.iter().filter(|condition| condition.subject().name == volume.id);
    own.any(|condition| !matches!(condition.kind(), FailedOver | MoveFailed))
}
