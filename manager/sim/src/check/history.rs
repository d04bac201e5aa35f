//! Remembers when each service, node and volume was last disturbed by a fault or a request. Checkers ask it for their
//! exemptions, each for one subject and one period, so that a fault excuses only what it can explain.

use std::collections::BTreeMap;
use std::ops::Range;
use std::time::Duration;

use skep_proto::time::UnixTime;
use skep_proto::v1::{Availability, Service, Task, Volume};

use super::view::{is_withdrawn, volume_of};
use super::{ClusterView, Exemption};
use crate::script::{Behaviour, MachineEvent, ScriptStep};
use crate::world::{DRAIN_TIMEOUT, End, MAX_NORMAL_LATENCY, NodeMachine, SlotId, TaskProcess};

/// For so long after a fault, the managers may act on what was true before it.
pub(super) const REACTION_TIME: Duration = Duration::from_secs(5);
/// After this time, the managers have given up the tasks of a machine that is unreachable.
const GIVE_UP_TIME: Duration = Duration::from_secs(10);
/// A heartbeat, and as much again.
const MIN_SLACK: Duration = Duration::from_secs(2);
/// The replacement of a task takes fewer commits than this, and fewer messages.
const STEPS_PER_REPLACEMENT: u32 = 15;
/// How long a stop waits for a balancer that does not answer, according to `docs/explanations/updates.md`.
pub(super) const BALANCER_TIMEOUT: Duration = Duration::from_secs(5);
/// A commit without a slow log, with the time until the planner reacts.
const MIN_COMMIT_TIME: Duration = Duration::from_millis(10);
const FOREVER: UnixTime = UnixTime::from_ns(i64::MAX);

#[derive(Default)]
pub(super) struct Disturbances {
    /// The availability of each node, and the number of its labels.
    node_specs: BTreeMap<String, (Availability, usize)>,
    /// By node: its availability or its labels changed.
    node_updates: LastTimes,
    /// By node.
    full_disks: LastTimes,
    /// By the name of the volume.
    moves: LastTimes,
    /// By the name of the stack: a standby took over one of its volumes.
    failovers: LastTimes,
    /// By the name of the volume: a copy was lost or set back, or the user chose among the copies. Such a fault stays
    /// open until the volume is in use again. That may need a decision of the user, which scripts need not make.
    open_data_faults: LastTimes,
    /// By the name of the volume: when its last fault was closed.
    closed_data_faults: LastTimes,
    /// By the name of the volume: a disk with a copy returned to a snapshot.
    resets: LastTimes,
    /// By the id of the service.
    rebalancings: LastTimes,
    /// By the id of the service: one of its tasks had no node or no address. [`FOREVER`] while that lasts.
    blocks: LastTimes,
    /// By the id of the service: a restore undid changes of its tasks.
    forgotten_changes: LastTimes,
    outages: Vec<Range<UnixTime>>,
    /// When the clients last arrived at other nodes, or an outage began or ended.
    clients_changed: UnixTime,
    elected: UnixTime,
    backed_up: UnixTime,
    restored: UnixTime,
    commit_delay: Duration,
    /// The time for a commit and a message to a machine that does not count as slow.
    step_delay: Duration,
    /// When each former value of `step_delay` last applied.
    former_step_delays: BTreeMap<Duration, UnixTime>,
}

/// When something was last true, for each subject.
#[derive(Default)]
struct LastTimes(BTreeMap<String, UnixTime>);

impl Disturbances {
    /// Notes a step before it is taken.
    pub(super) fn note_step(&mut self, step: &ScriptStep, view: ClusterView<'_>) {
        let now = view.now;
        match step {
            ScriptStep::Machine(event @ (MachineEvent::LoseVolumes | MachineEvent::Reset), node) => {
                for name in volumes_on(node, view) {
                    self.open_data_faults.note(name, now);
                    if *event == MachineEvent::Reset {
                        self.resets.note(name, now);
                    }
                }
            }
            ScriptStep::Backup => self.backed_up = now,
            ScriptStep::Restore => {
                (self.restored, self.elected) = (now, now);
                for task in view.state.tasks().filter(|task| task.meta().updated_at() >= self.backed_up) {
                    self.forgotten_changes.note(&task.service_id, now);
                }
                for name in view.world.machines.keys().flat_map(|node| volumes_on(node, view)) {
                    self.open_data_faults.note(name, now);
                }
            }
            ScriptStep::Outage(true) => {
                self.end_outage(now);
                self.outages.push(now..FOREVER);
                self.clients_changed = now;
            }
            ScriptStep::Outage(false) => self.end_outage(now),
            ScriptStep::Settle => {
                self.end_outage(now);
                self.commit_delay = Duration::ZERO;
            }
            ScriptStep::Visit(_) => self.clients_changed = now,
            ScriptStep::Elect => self.elected = now,
            ScriptStep::Delay(delay) => self.commit_delay = *delay,
            _ => {}
        }
    }

    fn end_outage(&mut self, now: UnixTime) {
        if let Some(outage) = self.outages.last_mut().filter(|outage| outage.end == FOREVER) {
            outage.end = now;
            self.clients_changed = now;
        }
    }

    /// Notes what lasts for a time, or what the managers do later on behalf of a user.
    pub(super) fn observe(&mut self, view: ClusterView<'_>) {
        for node in view.state.nodes() {
            let spec = (node.spec().availability(), node.spec().annotations().labels.len());
            if self.node_specs.insert(node.id.clone(), spec).is_some_and(|former| former != spec) {
                self.node_updates.note(&node.id, view.now);
            }
        }
        for machine in view.world.machines.values().filter(|machine| !machine.disk.is_writable()) {
            self.full_disks.note(&machine.name, view.now);
        }
        let latencies = view.world.machines.values().map(|machine| machine.latency);
        let latency = latencies.filter(|latency| *latency <= MAX_NORMAL_LATENCY).max().unwrap_or_default();
        let former_delay = std::mem::replace(&mut self.step_delay, self.commit_delay + latency);
        self.former_step_delays.insert(former_delay, view.now);
        for volume in view.state.moving_volumes() {
            self.moves.note(volume.name(), view.now);
            if volume.moving.as_ref().is_some_and(|record| record.is_failover) {
                self.failovers.note(&volume.stack, view.now);
            }
            if volume.moving.as_ref().is_some_and(|record| record.adopt && !record.is_failover) {
                self.open_data_faults.note(volume.name(), view.now);
            }
        }
        for (name, _) in self.open_data_faults.0.extract_if(.., |name, at| is_in_use_again(name, *at, view)) {
            self.closed_data_faults.note(&name, view.now);
        }
        self.blocks.0.values_mut().filter(|at| **at == FOREVER).for_each(|at| *at = view.now);
        for task in view.state.tasks().filter(|task| task.is_blocked()) {
            self.blocks.note(&task.service_id, FOREVER);
        }
        for service in view.services().filter(|service| service.rebalancing) {
            self.rebalancings.note(&service.id, view.now);
        }
    }

    /// How much later than in theory the managers may act on something that began at this time. A slow log or network
    /// counts only until the work that it has delayed is done.
    pub(super) fn slack(&self, since: UnixTime) -> Duration {
        let slack_of = |delay: Duration| MIN_SLACK + delay * STEPS_PER_REPLACEMENT;
        let former = self.former_step_delays.iter().map(|(delay, until)| (slack_of(*delay), *until));
        let relevant = former.filter(|(slack, until)| *until + *slack >= since).map(|(slack, _)| slack);
        relevant.fold(slack_of(self.step_delay), Ord::max)
    }

    /// Anything that has made the managers replace tasks of a service, besides its specification and its programs.
    pub(super) fn disturbance(&self, service: &Service, since: UnixTime, view: ClusterView<'_>) -> Option<Exemption> {
        machine_fault(service, since, view).or_else(|| self.operation(service, since, view))
    }

    /// The disturbances that the user has caused.
    pub(super) fn operation(&self, service: &Service, since: UnixTime, view: ClusterView<'_>) -> Option<Exemption> {
        self.restore(since)
            .or_else(|| self.node_update(service, since, view))
            .or_else(|| self.volume_move(service, since, view))
            .or_else(|| self.rebalancing(service, since))
    }

    pub(super) fn rebalancing(&self, service: &Service, since: UnixTime) -> Option<Exemption> {
        self.rebalancings.is_since(&service.id, since).then_some(Exemption::Request)
    }

    /// Anything that can have made a task of a service fail before it had a process.
    pub(super) fn start_failure(&self, service: &Service, since: UnixTime, view: ClusterView<'_>) -> Option<Exemption> {
        let was_full = self.full_disks.since(since).any(|node| uses_node(service, node, since, view));
        was_full.then_some(Exemption::FullDisk).or_else(|| self.data_fault(service, since, view))
    }

    pub(super) fn node_update(&self, service: &Service, since: UnixTime, view: ClusterView<'_>) -> Option<Exemption> {
        let was_updated = self.node_updates.since(since).any(|node| uses_node(service, node, since, view));
        was_updated.then_some(Exemption::NodeUpdate)
    }

    pub(super) fn was_node_updated(&self, node: &str, since: UnixTime) -> bool {
        self.node_updates.is_since(node, since)
    }

    /// Whether the managers have found no room for a task. Only believe that if the service has limits.
    pub(super) fn was_blocked(&self, service: &Service, since: UnixTime) -> bool {
        self.blocks.is_since(&service.id, since)
    }

    /// A rollout tries failed tasks again after the failover of a volume in its stack.
    pub(super) fn stack_failover(&self, service: &Service, since: UnixTime) -> Option<Exemption> {
        let stack = service.spec().annotations().stack()?;
        self.failovers.is_since(stack, since).then_some(Exemption::Move)
    }

    pub(super) fn was_any_node_updated(&self, since: UnixTime) -> bool {
        self.node_updates.since(since).next().is_some()
    }

    pub(super) fn last_update_of(&self, node: &str) -> UnixTime {
        self.node_updates.0.get(node).copied().unwrap_or_default()
    }

    pub(super) fn was_disk_full(&self, node: &str, since: UnixTime) -> bool {
        self.full_disks.is_since(node, since)
    }

    pub(super) fn volume_move(&self, service: &Service, since: UnixTime, view: ClusterView<'_>) -> Option<Exemption> {
        self.moves.since(since).any(|name| view.mounts(service, name)).then_some(Exemption::Move)
    }

    pub(super) fn data_fault(&self, service: &Service, since: UnixTime, view: ClusterView<'_>) -> Option<Exemption> {
        let mut names = self.open_data_faults.since(UnixTime::EPOCH).chain(self.closed_data_faults.since(since));
        names.any(|name| view.mounts(service, name)).then_some(Exemption::DataFault)
    }

    pub(super) fn has_data_fault(&self, volume: &str, since: UnixTime) -> bool {
        self.open_data_faults.0.contains_key(volume) || self.closed_data_faults.is_since(volume, since)
    }

    pub(super) fn was_reset(&self, volume: &str, since: UnixTime) -> bool {
        self.resets.is_since(volume, since)
    }

    /// Whether a disk was reset before the managers could store the data version of a process that started at this
    /// time. That takes two commits: the node's report, and the planner's change of the volume.
    pub(super) fn was_reset_at_once(&self, volume: &str, started: UnixTime) -> bool {
        let stored_at = started + 2 * (self.step_delay + MIN_COMMIT_TIME);
        self.was_reset(volume, started) && !self.was_reset(volume, stored_at)
    }

    pub(super) fn election(&self, since: UnixTime) -> Option<Exemption> {
        (self.elected >= since).then_some(Exemption::Election)
    }

    pub(super) fn restore(&self, since: UnixTime) -> Option<Exemption> {
        (self.restored >= since).then_some(Exemption::Restore)
    }

    /// Like [`Self::restore`], if the backup has outdated states of the tasks of this service.
    pub(super) fn outdated_restore(&self, service: &Service, since: UnixTime) -> Option<Exemption> {
        self.forgotten_changes.is_since(&service.id, since).then_some(Exemption::Restore)
    }

    /// Whether the managers may have ordered the stop of a process between the backup and its restore.
    pub(super) fn has_forgotten_stop(&self, process: &TaskProcess) -> bool {
        let forgotten = self.backed_up..=self.restored + self.slack(self.restored);
        process.has_ended_as(End::Stopped) && process.signalled.is_some_and(|at| forgotten.contains(&at))
    }

    pub(super) fn have_clients_changed(&self, since: UnixTime) -> bool {
        self.clients_changed >= since
    }

    /// Whether a process has lacked its database at some moment.
    pub(super) fn outage(&self, process: &TaskProcess, since: UnixTime) -> Option<Exemption> {
        let until = process.end.map_or(FOREVER, |(at, _)| at);
        let overlaps = |outage: &Range<UnixTime>| outage.start <= until && outage.end >= since;
        (process.workload.is_routed() && self.outages.iter().any(overlaps)).then_some(Exemption::Outage)
    }

    /// Whether a version that answers with errors was compared with one that did so for lack of its database. It then
    /// passes, and so do the versions that are compared with it.
    pub(super) fn masked_errors(&self, service: &Service, view: ClusterView<'_>) -> Option<Exemption> {
        let failing = view.world.processes_of(service).filter(|process| process.workload.program == Behaviour::Errors);
        let mut relevant = failing.filter(|process| {
            process.runs() || process.has_ended_after(UnixTime::from_ns(service.spec_ns) - REACTION_TIME)
        });
        relevant.find_map(|process| self.outage(process, UnixTime::from_ns(service.meta().created_ns)))
    }
}

impl LastTimes {
    fn note(&mut self, subject: &str, now: UnixTime) {
        self.0.insert(subject.to_owned(), now);
    }

    fn is_since(&self, subject: &str, since: UnixTime) -> bool {
        self.0.get(subject).is_some_and(|at| *at >= since)
    }

    /// The subjects for which it was true at this time, or later.
    fn since(&self, since: UnixTime) -> impl Iterator<Item = &str> {
        self.0.iter().filter(move |(_, at)| **at >= since).map(|(subject, _)| subject.as_str())
    }
}

/// Whether a machine has been connected since this moment, and nothing has happened to it.
pub(super) fn is_fault_free(machine: &NodeMachine, since: UnixTime) -> bool {
    machine.is_connected() && machine.last_event < since
}

/// Like [`is_fault_free`], but its connections to other nodes may be slow or broken.
pub(super) fn is_under_control(machine: &NodeMachine, since: UnixTime) -> bool {
    machine.is_connected() && machine.last_own_event < since
}

/// How long balancers and routers may delay a stop signal that was due at this time, or later.
pub(super) fn deregistration_time(since: UnixTime, view: ClusterView<'_>) -> Duration {
    let drain_time = view.world.routers.drain_time();
    if view.world.machines.values().all(|machine| is_under_control(machine, since)) {
        return drain_time;
    }
    // A router that does not answer can't report the end of its requests.
    BALANCER_TIMEOUT + if drain_time.is_zero() { drain_time } else { DRAIN_TIMEOUT }
}

/// Whether the managers have heard from all machines since a fault of a volume, and all of its services run with it.
fn is_in_use_again(volume: &str, fault: UnixTime, view: ClusterView<'_>) -> bool {
    let since = view.now - GIVE_UP_TIME;
    let is_complete = |service: &Service| {
        let running = view.world.processes_of(service).filter(|process| view.is_in_service(process));
        running.filter(|process| process.started < since).count() >= view.wanted(service)
            && view.state.tasks_of_service(service.id()).all(|task| !task.is_blocked())
    };
    let uses_it = |process: &TaskProcess| {
        process.workload.volume.as_deref() == Some(volume) && view.service_of(process).is_some()
    };
    // Each replica may have a copy of its own, which nothing uses while the service is scaled down.
    let is_used_on = |node: &str| view.world.running().any(|process| process.node() == node && uses_it(process));
    fault < since
        && view.world.machines.values().all(|machine| is_under_control(machine, since))
        && view.state.moving_volumes().all(|record| record.name() != volume)
        && view.world.running().any(uses_it)
        && view.state.volumes().filter(|record| record.name() == volume).all(|record| is_used_on(&record.node_id))
        && view.services().filter(|service| view.mounts(service, volume)).all(is_complete)
}

/// Whether a machine has had a fault while a service used it.
pub(super) fn machine_fault(service: &Service, since: UnixTime, view: ClusterView<'_>) -> Option<Exemption> {
    let mut faulty = faulty_nodes(service, since, view);
    faulty.any(|node| uses_node(service, node, since, view)).then_some(Exemption::MachineFault)
}

/// Like [`machine_fault`], for only the slot of this process.
pub(super) fn slot_fault(process: &TaskProcess, since: UnixTime, view: ClusterView<'_>) -> Option<Exemption> {
    let service = view.service_of(process)?;
    let is_used = |node: &str| {
        node == process.node()
            || has_had_task(service, |slot| slot == process.slot(), node, since, view)
            || has_volume_on(service, node, view)
    };
    faulty_nodes(service, since, view).any(is_used).then_some(Exemption::MachineFault)
}

/// The nodes that have had a fault which can affect a service.
fn faulty_nodes<'a>(service: &Service, since: UnixTime, view: ClusterView<'a>) -> impl Iterator<Item = &'a str> {
    // Only copies of volumes travel between nodes.
    let is_healthy = if volume_of(service.spec().task()).is_some() { is_fault_free } else { is_under_control };
    let faulty = view.world.machines.values().filter(move |machine| !is_healthy(machine, since));
    faulty.map(|machine| machine.name.as_str())
}

/// Whether a node has had a task or a volume of a service since this moment.
fn uses_node(service: &Service, node: &str, since: UnixTime, view: ClusterView<'_>) -> bool {
    service.is_global() || has_had_task(service, |_| true, node, since, view) || has_volume_on(service, node, view)
}

fn has_had_task(
    service: &Service,
    is_included: impl Fn(SlotId<'_>) -> bool,
    node: &str,
    since: UnixTime,
    view: ClusterView<'_>,
) -> bool {
    let machine = &view.world.machines[node];
    let is_given_up = machine.is_unreachable && machine.last_event + GIVE_UP_TIME < since;
    let is_active = |task: &Task| {
        let is_over = task.observed().is_terminal() || (is_given_up && is_withdrawn(task));
        !is_over || task.meta().updated_at() >= since
    };
    let mut tasks = view.state.tasks_of_service(service.id()).filter(|task| task.node_id == node);
    let mut processes = view.world.processes_of(service).filter(|process| process.node() == node);
    let mut removed = view.removed_tasks.iter().filter(|task| task.service_id == service.id && task.node_id == node);
    tasks.any(|task| is_included(SlotId::of(task)) && is_active(task))
        || removed.any(|task| is_included(SlotId::of(task)) && task.meta().updated_at() >= since)
        || processes.any(|process| is_included(process.slot()) && process.has_ended_after(since))
}

fn has_volume_on(service: &Service, node: &str, view: ClusterView<'_>) -> bool {
    view.state.volumes().any(|volume| has_copy_on(volume, node) && view.mounts(service, volume.name()))
}

/// The names of the volumes of which a node may have a copy.
fn volumes_on<'a>(node: &'a str, view: ClusterView<'a>) -> impl Iterator<Item = &'a str> {
    let processes = view.world.processes.iter().filter(move |process| process.node() == node);
    let records = view.state.volumes().filter(move |volume| has_copy_on(volume, node));
    processes.filter_map(|process| process.workload.volume.as_deref()).chain(records.map(|volume| volume.name()))
}

fn has_copy_on(volume: &Volume, node: &str) -> bool {
    let mut moves = volume.moving.iter().chain(&volume.last_move);
    volume.node_id == node
        || volume.standby.as_ref().is_some_and(|standby| standby.node_id == node)
        || moves.any(|record| record.source_node_id == node || record.target_node_id == node)
}
