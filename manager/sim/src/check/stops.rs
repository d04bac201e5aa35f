//! A voluntary stop loses no request: a process gets its stop signal after all balancers have dropped it, and after
//! routers have completed its open requests.

use std::collections::BTreeMap;

use skep_proto::id::{NetworkId, NodeId};
use skep_proto::time::UnixTime;
use skep_proto::v1::NodeState;

use super::history::BALANCER_TIMEOUT;
use super::view::is_withdrawn;
use super::{CheckResults, ClusterView, Exemption, Mark, Violation};
use crate::managers::{Commit, INGRESS};
use crate::script::ScriptStep;
use crate::world::{DRAIN_TIMEOUT, NodeMachine, TaskProcess};

#[derive(Default)]
pub(super) struct Stops {
    /// By process id, until the stop signal.
    withdrawals: BTreeMap<usize, Withdrawal>,
    last_restore: UnixTime,
}

/// The managers have taken a task out of service.
struct Withdrawal {
    at: UnixTime,
    /// The nodes that they knew as ready then.
    ready_nodes: Vec<String>,
    /// They may not have known that it runs.
    follows_restore: bool,
}

impl Stops {
    pub(super) fn note_step(&mut self, step: &ScriptStep, now: UnixTime) {
        if matches!(step, ScriptStep::Restore) {
            self.withdrawals.clear();
            self.last_restore = now;
        }
    }

    pub(super) fn note_withdrawals(&mut self, commit: &Commit, view: ClusterView<'_>) {
        for (pid, process) in view.world.processes.iter().enumerate() {
            let may_get_requests = process.runs() && process.signalled.is_none() && !process.task().networks.is_empty();
            if may_get_requests && view.state.task(process.task().id()).is_some_and(|task| is_withdrawn(&task)) {
                self.withdrawals.entry(pid).or_insert_with(|| Withdrawal {
                    at: commit.proposed_at,
                    ready_nodes: ready_nodes(view),
                    follows_restore: commit.proposed_at < self.last_restore + BALANCER_TIMEOUT,
                });
            }
        }
    }

    pub(super) fn check(&mut self, view: ClusterView<'_>, findings: &mut CheckResults) {
        let processes = &view.world.processes;
        for (pid, withdrawal) in self.withdrawals.extract_if(.., |pid, _| processes[*pid].signalled.is_some()) {
            for machine in view.world.machines.values() {
                withdrawal.check_machine(&processes[pid], machine, view, findings);
            }
        }
    }
}

impl Withdrawal {
    fn check_machine(
        &self,
        process: &TaskProcess,
        machine: &NodeMachine,
        view: ClusterView<'_>,
        findings: &mut CheckResults,
    ) {
        let was_away = !self.was_present(machine) || !self.was_present(&view.world.machines[process.node()]);
        let waited = view.now.since(self.at);
        let mut networks = process.task().networks.iter().map(|attachment| attachment.network_id());
        let is_target = networks.any(|network| sends_to(machine, process, network, view));
        findings.mark_if(is_target && !was_away, Mark::BalancerTimeout);
        findings
            .check(Violation::StoppedInService)
            .exempt_if(self.follows_restore, Exemption::Restore)
            .exempt_if(was_away, Exemption::MachineFault)
            .require(
                !is_target || waited >= BALANCER_TIMEOUT,
                format_args!("{} still sends requests to {process}", machine.name),
            );
        if process.workload.is_routed() {
            let is_open = machine.balancer.has_open_request(&process.task().id, view.now);
            let has_timed_out = waited >= DRAIN_TIMEOUT;
            let was_given_up = waited >= BALANCER_TIMEOUT && machine.slow_until >= self.at;
            findings.mark_if(is_open && has_timed_out, Mark::DrainTimeout);
            findings
                .check(Violation::CutRequest)
                .exempt_if(self.follows_restore, Exemption::Restore)
                .exempt_if(was_away || was_given_up, Exemption::MachineFault)
                .require(
                    !is_open || has_timed_out,
                    format_args!("{process} still answers a request of {}", machine.name),
                );
        }
    }

    /// Whether the managers could wait for a machine all the time.
    fn was_present(&self, machine: &NodeMachine) -> bool {
        self.ready_nodes.contains(&machine.name) && machine.connected_since.is_some_and(|since| since < self.at)
    }
}

/// Clients arrive at the ingress network of each machine. On other networks, only its processes send requests.
fn sends_to(machine: &NodeMachine, target: &TaskProcess, network: &NetworkId, view: ClusterView<'_>) -> bool {
    let is_client = |process: &TaskProcess| {
        let is_attached = process.task().networks.iter().any(|own| own.network_id() == network);
        process.node() == machine.name && process.signalled.is_none() && is_attached
    };
    let has_clients = network.as_str() == INGRESS || view.world.running().any(is_client);
    has_clients && machine.balancer.sends_to(&target.task().id, network, &machine.name)
}

fn ready_nodes(view: ClusterView<'_>) -> Vec<String> {
    let is_ready = |name: &&String| {
        view.state.node(NodeId::new(name)).is_some_and(|node| node.status().state() == NodeState::Ready)
    };
    view.world.machines.keys().filter(is_ready).cloned().collect()
}
