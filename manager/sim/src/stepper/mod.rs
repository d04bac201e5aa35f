//! Lets a test in Rust take the place of the simulation's loop.
#![allow(clippy::unwrap_used, clippy::missing_panics_doc, reason = "a panic fails the test")]

mod faults;
mod objects;

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Deref;

use itertools::Itertools as _;
use skep_domain::round::draft::Plan;
use skep_domain::round::inputs::Inputs;
use skep_proto::id::NodeId;
use skep_proto::time::{NS_PER_SECOND, UnixTime};
use skep_proto::v1::{Action, Command, CommandReply, Node, NodeState, PortAnswer, TaskState};
use skep_stacks::stack::RoundTimes;
use skep_state::State;

use crate::check::{Checkers, ClusterView, Violation};
use crate::managers::{Log, Managers};
use crate::world::{ImageFault, NodeMachine, World};

/// A simulated cluster in which the test decides when time passes, the leader plans, and a machine works. Commits and
/// commands take no time. Each plan is compared with that of a new planner, and each start and stop is checked.
///
/// The test writes what nodes report about their volumes and faults, so that it can also give them false reports.
/// Whether tasks find their data is therefore checked only in scripts.
#[derive(Default)]
pub struct Stepper {
    /// In nanoseconds since 1970.
    pub now: i64,
    /// By the name of the image, with or without its digest.
    pub image_faults: BTreeMap<String, ImageFault>,
    /// The nodes that acknowledge no assignments.
    pub slow_balancers: BTreeSet<String>,
    /// The result of a probe of each machine while it is silent.
    answers: BTreeMap<String, PortAnswer>,
    managers: Managers,
    world: World,
    checkers: Checkers,
}

/// Tests read the state and its index.
impl Deref for Stepper {
    type Target = Log;

    fn deref(&self) -> &Log {
        &self.managers.log
    }
}

impl Stepper {
    /// Commits a command.
    pub fn apply(&mut self, actions: Vec<Action>, best_effort: bool) -> CommandReply {
        self.managers.log.apply(&Command { at_ns: self.now, actions, best_effort, ..Command::default() })
    }

    /// Commits a command that the state must accept.
    pub fn must(&mut self, actions: Vec<Action>) {
        assert_eq!(self.apply(actions, false).refusal, None);
    }

    /// What the leader knows besides the state.
    pub fn inputs(&self) -> &Inputs {
        &self.managers.leader.inputs
    }

    /// The times with which the leader would plan stacks after its last round.
    pub fn round_times(&self) -> RoundTimes {
        self.managers.leader.round_times(self, self.time())
    }

    /// Plans a round, and does not commit it.
    pub fn plan(&mut self) -> Plan {
        let (now, Managers { leader, log, ids, .. }) = (self.time(), &mut self.managers);
        for (node, answer) in &self.answers {
            leader.record_silence(NodeId::new(node), *answer, now);
        }
        let plan = leader.plan(log, ids, true, now);
        assert!(!leader.has_diverged, "a new planner makes another plan than {plan:#?}");
        plan
    }

    /// Plans and applies until nothing is left to do at this moment. Everything planned has to be accepted.
    pub fn settle(&mut self) -> Plan {
        // An update or its rollback replaces tasks without a node in turns, too. Each takes two rounds, and needs no
        // report. The first round may create such tasks.
        let mut replaceable = 0;
        for round in 0.. {
            if round <= 1 {
                let services = self.state.pending_tasks().filter_map(|task| self.state.service(task.service_id()));
                let updated =
                    services.filter(|service| service.previous_spec.is_some() || service.update_status.is_some());
                replaceable = updated.count().max(replaceable);
            }
            if round == 8 + 2 * replaceable {
                break;
            }
            let plan = self.plan();
            if plan.actions.is_empty() {
                return plan;
            }
            let before = self.state.clone();
            let reply = self.apply(plan.actions.clone(), true);
            assert_eq!(reply.left_out, [], "the plan does not fit the state that it was made from");
            self.check_stops(&before);
        }
        let plan = self.plan();
        assert!(plan.actions.is_empty(), "no fixpoint: {:#?}", plan.actions);
        plan
    }

    /// A connected machine sends a heartbeat, applies its assignments, and reports. A container needs four steps to
    /// start (image, sandbox, creation, process), and one to stop.
    pub fn work(&mut self, node: &str, steps: usize) {
        if !self.is_connected(node) {
            return;
        }
        let (now, index) = (self.time(), self.index);
        self.heartbeat(node);
        if !self.slow_balancers.contains(node) {
            self.managers.leader.record_acknowledgement(NodeId::new(node), index, now);
        }
        let machine = self.world.machines.get_mut(node).unwrap();
        machine.take_steps(steps, &self.image_faults, &mut self.world.processes, &mut self.managers, now);
        self.commit_reports();
        if self.index != index {
            self.check_starts();
        }
    }

    /// Lets milliseconds pass. Then the leader plans, all machines work, and the leader plans again.
    pub fn turn(&mut self, ms: i64, steps: usize) {
        self.now += ms * (NS_PER_SECOND / 1000);
        self.settle();
        for node in self.machines() {
            self.work(&node, steps);
        }
        self.settle();
    }

    /// Takes turns of half a second, in which containers start at once.
    pub fn rest(&mut self, turns: usize) {
        for _ in 0..turns {
            self.turn(500, 5);
        }
    }

    /// The ids of the nodes that have a machine.
    pub fn machines(&self) -> Vec<String> {
        self.world.machines.keys().cloned().collect()
    }

    /// The ids of the tasks that really run or start on a machine.
    pub fn running(&self, node: &str) -> Vec<String> {
        self.world.machines[node].active_tasks().map(|task| task.id.clone()).collect()
    }

    fn time(&self) -> UnixTime {
        UnixTime::from_ns(self.now)
    }

    fn commit_reports(&mut self) {
        let log = &mut self.managers.log;
        while let Some(commit) = log.next_commit().and_then(|due| log.commit(due)) {
            assert_eq!(commit.reply.left_out, []);
        }
    }

    fn check_starts(&mut self) {
        self.checkers.check_safety(ClusterView::new(&self.world, &self.managers, self.time()));
        let found = &self.checkers.findings;
        let is_about_data = |kind: &Violation| matches!(kind, Violation::EmptyData | Violation::OlderData);
        assert!(found.violations.iter().all(is_about_data), "{:#?}", found.messages);
        // Here, time can pass between the creation of a sandbox and the start of its process.
        let attachments =
            self.world.machines.values().flat_map(NodeMachine::active_tasks).flat_map(|task| &task.networks);
        assert_eq!(
            attachments.map(|attachment| &attachment.address).duplicates().next(),
            None,
            "two sandboxes have this address"
        );
    }

    /// Checks that no task was stopped while it could receive traffic: all live balancers had removed it, five seconds
    /// had passed, or its node is down.
    fn check_stops(&self, before: &State) {
        let up = |node: &Node| node.status.as_ref().is_some_and(|status| status.state() == NodeState::Ready);
        for task in
            self.state.tasks().filter(|task| task.desired_state() > TaskState::Running && !task.networks.is_empty())
        {
            let Some(old) = before.task(task.id()).filter(|task| task.desired_state() <= TaskState::Running) else {
                continue;
            };
            let node = self.state.node_of(task);
            if task.observed() != TaskState::Running || !node.is_some_and(|node| up(&node)) {
                continue;
            }
            assert_ne!(old.deregistered_version, 0, "{} was stopped in the middle of service", task.id);
            let forgotten = self.state.nodes().filter(|node| up(node)).all(|node| {
                // A node without a task on a network sends nothing there. It gets its next task after the removal of
                // this one.
                let sends =
                    |id| before.is_host(id, node.id()) || before.ingress().is_some_and(|ingress| ingress.id() == id);
                let mut common = node
                    .attachments
                    .iter()
                    .filter(|attachment| task.networks.iter().any(|wanted| wanted.network_id == attachment.network_id));
                let shares = common.any(|attachment| sends(attachment.network_id()));
                !shares
                    || self
                        .inputs()
                        .heartbeats
                        .get(node.id())
                        .is_some_and(|heartbeat| heartbeat.acknowledged >= old.deregistered_version)
            });
            assert!(
                forgotten || self.now - old.deregistered_ns >= 5 * NS_PER_SECOND,
                "{} was stopped too early",
                task.id
            );
        }
    }
}
