//! A volume has only its allowed writers. No task starts on empty or older data unless the user chose that. No node is
//! overbooked.

use std::collections::{BTreeMap, BTreeSet};

use itertools::Itertools as _;
use skep_proto::time::UnixTime;
use skep_proto::v1::{MovePhase, ServiceSpec, VolumeMove};

use super::history::{Disturbances, REACTION_TIME};
use super::view::volume_of;
use super::{CheckResults, ClusterView, Exemption, Violation};
use crate::script::MEMORY_BYTES;
use crate::script::{Definition, ScriptStep, UserRequest};
use crate::world::{End, TaskProcess, reserved_memory};

#[derive(Default)]
pub(super) struct Safety {
    /// The pairs of services that the user has wanted at the same time. They may share volumes.
    companions: BTreeSet<(String, String)>,
    /// The names under which each node has its own volume.
    per_node: BTreeSet<String>,
    /// The processes whose tasks were created as the one replica of their service.
    single: BTreeSet<usize>,
    /// By volume: the user has given up the writes of all processes before this one.
    adoptions: BTreeMap<String, usize>,
    /// The tasks that had such a copy. A node that has lost the managers may restart them.
    given_up: BTreeSet<String>,
    /// By id: the moves in which the managers have given up the writes that they have named.
    failovers: BTreeMap<String, VolumeMove>,
    /// The processes whose addresses and reservations the managers have lost in a restore.
    forgotten: BTreeSet<usize>,
    first_after_restore: usize,
}

impl Safety {
    pub(super) fn note_step(&mut self, step: &ScriptStep, view: ClusterView<'_>) {
        match step {
            ScriptStep::Request(UserRequest::Deploy(services)) => {
                self.note_specs(services.iter().map(Definition::spec))
            }
            ScriptStep::Request(UserRequest::Create(_) | UserRequest::Update(_)) => {
                let specs = view.state.services().map(|service| service.spec());
                self.note_specs(specs.filter(|spec| spec.annotations().stack().is_none()).cloned());
            }
            ScriptStep::Restore => {
                let is_known = |process: &TaskProcess| {
                    let task = view.state.task(process.task().id());
                    let has_its_addresses = task.as_ref().is_some_and(|task| task.networks == process.task().networks);
                    has_its_addresses && task.is_some_and(|task| task.occupies_node() && !task.is_prepared())
                };
                self.forgotten.extend(view.world.processes.iter().positions(|process| !is_known(process)));
                self.first_after_restore = view.world.processes.len();
            }
            _ => {}
        }
    }

    pub(super) fn note_specs(&mut self, specs: impl Iterator<Item = ServiceSpec>) {
        let specs = specs.collect_vec();
        let names = specs.iter().map(|spec| spec.annotations().name.clone());
        self.companions.extend(names.clone().cartesian_product(names));
        let spread = specs.iter().filter(|spec| spec.replicas().map_or(!spec.is_job(), |replicas| replicas > 1));
        self.per_node.extend(spread.filter_map(|spec| volume_of(spec.task())).map(String::from));
    }

    pub(super) fn note_adoptions(
        &mut self,
        history: &Disturbances,
        view: ClusterView<'_>,
        findings: &mut CheckResults,
    ) {
        for volume in view.state.moving_volumes() {
            let Some(record) =
                volume.moving.as_ref().filter(|record| record.adopt && record.phase() == MovePhase::Switched)
            else {
                continue;
            };
            if !record.is_failover {
                self.adoptions.insert(volume.name().into(), view.world.processes.len());
                let has_old_copy = |process: &&TaskProcess| {
                    process.node() != volume.node_id && process.workload.volume.as_deref() == Some(volume.name())
                };
                let on_source = view.world.processes.iter().filter(|process| process.node() == record.source_node_id);
                self.given_up.extend(on_source.filter(has_old_copy).map(|process| process.task().id.clone()));
            } else if self.failovers.insert(record.id.clone(), record.clone()).is_none() {
                let former = &view.world.machines[&record.source_node_id];
                let has_worked = former.is_connected() && view.now.since(former.last_event) > REACTION_TIME;
                let is_set_back =
                    history.was_reset(&volume.id, UnixTime::EPOCH) && history.has_data_fault(&volume.id, view.now);
                let has_data = former.disk.volumes.contains_key(&volume.id) && !is_set_back;
                findings.check(Violation::NeedlessFailover).require(!(has_worked && has_data), &volume.id);
            }
        }
    }

    fn failovers_of(&self, process: &TaskProcess) -> impl Iterator<Item = &VolumeMove> {
        self.failovers
            .values()
            .filter(|record| process.workload.volume.iter().any(|name| record.volumes.contains(name)))
    }

    /// Whether the managers have reported the loss of what a process wrote at some moment.
    fn is_reported_lost(&self, process: &TaskProcess, at: UnixTime, view: ClusterView<'_>) -> bool {
        self.failovers_of(process).any(|record| {
            let clock = view.world.machines[&record.target_node_id].clock;
            record.lost.is_some_and(|lost| (clock.earliest(lost.from_ns)..clock.latest(lost.until_ns)).contains(&at))
        })
    }

    /// Whether only failovers have chosen among the copies of the volume that two processes have.
    fn are_rival_owners(&self, a: &TaskProcess, b: &TaskProcess) -> bool {
        let is_single = |name: &String| !self.per_node.contains(name) && !self.adoptions.contains_key(name);
        a.node() != b.node()
            && a.workload.volume == b.workload.volume
            && a.workload.volume.iter().any(is_single)
            && self.failovers_of(a).next().is_some()
    }

    pub(super) fn check_start(
        &mut self,
        new: &TaskProcess,
        earlier: &[TaskProcess],
        history: &Disturbances,
        view: ClusterView<'_>,
        findings: &mut CheckResults,
    ) {
        let service = view.service_of(new).filter(|service| service.spec().replicas() == Some(1));
        let is_single = service.is_some_and(|service| new.task().meta().created_ns > service.revision_ns);
        self.single.extend(is_single.then_some(earlier.len()));
        if !new.task().networks.is_empty() || !new.task().host_ports.is_empty() {
            self.check_rivals(Violation::SameAddress, new, earlier, findings, |other| have_same_address(new, other));
        }
        if new.workload.volume.is_some() {
            self.check_rivals(Violation::TwoOwners, new, earlier, findings, |other| self.are_rival_owners(new, other));
            self.check_rivals(Violation::TwoWriters, new, earlier, findings, |other| {
                other.node() == new.node() && self.are_rival_writers(new, other, is_single)
            });
        }
        self.check_memory(new, earlier, view, findings);
        self.check_data(new, earlier, history, view, findings);
    }

    /// Checks that no running process is a rival of the new one.
    fn check_rivals(
        &self,
        check: Violation,
        new: &TaskProcess,
        earlier: &[TaskProcess],
        findings: &mut CheckResults,
        is_rival: impl Fn(&TaskProcess) -> bool,
    ) {
        let rivals = earlier.iter().positions(|other| other.runs() && is_rival(other)).collect_vec();
        let are_forgotten = !rivals.is_empty() && rivals.iter().all(|pid| self.forgotten.contains(pid));
        let names = rivals.iter().map(|pid| &earlier[*pid]).format(", ");
        findings
            .check(check)
            .exempt_if(are_forgotten, Exemption::Restore)
            .require(rivals.is_empty(), format_args!("{new} and {names}"));
    }

    fn check_memory(
        &self,
        new: &TaskProcess,
        earlier: &[TaskProcess],
        view: ClusterView<'_>,
        findings: &mut CheckResults,
    ) {
        let known = earlier.iter().enumerate().filter(|(pid, _)| !self.forgotten.contains(pid)).map(|(_, other)| other);
        let on_node = known.filter(|other| other.runs() && other.node() == new.node()).chain([new]);
        let memory: i64 = on_node.map(|process| reserved_memory(&process.workload.spec)).sum();
        let node = view.state.node_of(new.task());
        let capacity = node.map_or(MEMORY_BYTES, |node| node.description().resources().memory_bytes);
        if memory > 0 {
            findings
                .check(Violation::Overbooked)
                .require(memory <= capacity, format_args!("{new} makes it {} %", memory * 100 / capacity.max(1)));
        }
    }

    fn are_rival_writers(&self, a: &TaskProcess, b: &TaskProcess, is_single: bool) -> bool {
        let services = (a.workload.owner().to_owned(), b.workload.owner().to_owned());
        let is_own = a.slot() == b.slot() || is_single && a.workload.service == b.workload.service;
        let may_share = !is_own && self.companions.contains(&services);
        a.workload.volume.is_some() && a.workload.volume == b.workload.volume && !may_share
    }

    /// A process has to find the writes of the last one that had its data, if the managers know of that one.
    fn check_data(
        &self,
        new: &TaskProcess,
        earlier: &[TaskProcess],
        history: &Disturbances,
        view: ClusterView<'_>,
        findings: &mut CheckResults,
    ) {
        let Some(volume) = &new.workload.volume else { return };
        // One replica gets the data that one replica has had before, whatever its slot has used in between.
        let service = view.service_of(new);
        let is_single = service.is_some_and(|service| service.spec().replicas() == Some(1));
        let had_same_data = |pid: &usize, other: &TaskProcess| {
            let is_own = if is_single { self.single.contains(pid) } else { other.slot() == new.slot() };
            other.workload.volume == new.workload.volume && (is_own || !self.per_node.contains(volume))
        };
        let adopted = self.adoptions.get(volume).copied().unwrap_or(0);
        // Only the managers know which slot has used the volume of which node.
        let forgotten = if self.per_node.contains(volume) { self.first_after_restore } else { 0 };
        let mut writers = earlier
            .iter()
            .enumerate()
            .skip(adopted.max(forgotten))
            .filter(|(_, other)| !self.given_up.contains(&other.task().id))
            .filter(|(_, other)| !self.is_reported_lost(other, other.started, view));
        let Some((pid, last)) = writers.rfind(|(pid, other)| other.is_reported && had_same_data(pid, other)) else {
            return;
        };
        let was_stopped = last
            .end
            .is_some_and(|(at, end)| end == End::Stopped && at < new.started && !self.is_reported_lost(last, at, view));
        // Managers learn of starts, and not of each write. So they can't notice a reset to a moment of the last run.
        let writes = if was_stopped && !history.was_reset(volume, last.started) { 2 } else { 1 };
        let machine = &view.world.machines[new.node()];
        let is_slow = machine.slow_until >= new.task().meta().created_at();
        // The managers have placed it as one of several replicas, and its node does not know yet that it has to stop.
        let is_overtaken = is_single
            && new.slot() != last.slot()
            && service.is_some_and(|service| {
                let changed = UnixTime::from_ns(service.revision_ns);
                let is_stop_delayed = !view.is_in_service(new) && (is_slow || !machine.is_connected());
                let is_stopped_soon = is_stop_delayed || view.now < changed + history.slack(changed);
                new.task().meta().created_at() < changed && is_stopped_soon
            });
        // The user's adoption needs no fence, so a node that has lost the managers may go on restarting its task.
        let is_given_up = adopted > 0 && last.node() != new.node();
        let is_uninformed = is_given_up && !view.is_in_service(new) && !machine.is_connected();
        let has_writes = new.initial_content.get(&pid).is_some_and(|found| *found >= writes);
        let is_empty = new.initial_content.is_empty();
        let previous = writers.rfind(|(pid, other)| other.is_reported && had_same_data(pid, other));
        let lacks_only_last = previous.is_none_or(|(pid, _)| new.initial_content.contains_key(&pid));
        let is_unrecorded = lacks_only_last && history.was_reset_at_once(volume, last.started);
        for (check, holds) in [(Violation::EmptyData, !is_empty), (Violation::OlderData, is_empty || has_writes)] {
            findings
                .check(check)
                .exempt_if(is_overtaken, Exemption::Request)
                .exempt_if(is_uninformed && check == Violation::OlderData, Exemption::MachineFault)
                .exempt_if(is_unrecorded && check == Violation::OlderData, Exemption::DataFault)
                .require(holds, format_args!("{new} lacks what {last} wrote to {volume}"));
        }
    }
}

fn have_same_address(a: &TaskProcess, b: &TaskProcess) -> bool {
    let mut addresses = a.task().networks.iter().cartesian_product(&b.task().networks);
    let mut ports = a.task().host_ports.iter().cartesian_product(&b.task().host_ports);
    addresses.any(|(a, b)| a.address == b.address)
        || a.node() == b.node() && ports.any(|(a, b)| a.published_port == b.published_port)
}
