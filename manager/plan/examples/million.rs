//! The pure work of a leader that places tasks and learns that they run: plans, the state, and the messages for a third
//! of the nodes. Without Raft and the network, a profile of it takes seconds. `make sim-scale` measures whole managers.
//!
//! `cargo run --release -p skep-plan --example million -- NODES TASKS`
#![allow(clippy::unwrap_used, clippy::print_stdout)]

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use rand::{RngExt as _, SeedableRng as _};
use skep_plan::assignment::{Delta, NodeAssignments};
use skep_plan::{Heartbeat, Inputs, Planner};
use skep_proto::id::OwnedNodeId;
use skep_proto::time::UnixTime;
use skep_proto::v1::*;
use skep_state::State;

/// The actions of one command of a plan, and of one batch of reports.
const PLANNED: usize = 4000;
const REPORTED: usize = 1000;
const REPLICAS: u64 = 1000;

#[derive(Default)]
struct Leader {
    state: State,
    index: u64,
    sessions: BTreeMap<OwnedNodeId, NodeAssignments>,
    times: BTreeMap<&'static str, Duration>,
}

impl Leader {
    fn commit(&mut self, actions: Vec<Action>) {
        let (before, begun) = (self.state.clone(), Instant::now());
        self.index += 1;
        self.state.apply(self.index, &Command { actions, best_effort: true, ..Command::default() });
        *self.times.entry("state").or_default() += begun.elapsed();
        let begun = Instant::now();
        let delta = Delta::between(&before, &self.state);
        for id in delta.audience().into_iter().flatten() {
            self.sessions.get_mut(id).and_then(|session| session.update(&self.state, &delta, |_, _| Vec::new()));
        }
        drop((before, delta));
        *self.times.entry("messages").or_default() += begun.elapsed();
    }
}

fn main() {
    let argument = |at| std::env::args().nth(at).map(|text| text.parse::<u64>().unwrap());
    let (nodes, tasks) = (argument(1).unwrap_or(10_000), argument(2).unwrap_or(1_000_000));
    // The same ids in each run, so that counts of instructions can be compared.
    let mut random = rand::rngs::StdRng::seed_from_u64(1);
    let mut id = move || format!("{:025x}", random.random::<u128>() >> 28);
    let (mut leader, mut planner) = (Leader::default(), Planner::default());
    let status = Some(NodeStatus { state: NodeState::Ready.into(), ..NodeStatus::default() });
    leader.commit(
        (0..nodes).map(|_| Action::put(Node { id: id(), status: status.clone(), ..Node::default() })).collect(),
    );
    let heartbeats = leader.state.nodes().map(|node| (node.id().to_owned(), Heartbeat::default())).collect();
    let inputs = Inputs { heartbeats, ..Inputs::default() };
    let connected = leader.state.nodes().step_by(3);
    leader.sessions = connected.map(|node| (node.id().to_owned(), NodeAssignments::new(node.id()))).collect();
    leader.commit((0..tasks / REPLICAS).map(|number| Action::put(service(id(), number))).collect());
    loop {
        let begun = Instant::now();
        let plan = planner.plan(&leader.state, UnixTime::EPOCH, &inputs, &mut || id().into());
        *leader.times.entry("plans").or_default() += begun.elapsed();
        if plan.actions.is_empty() {
            break;
        }
        let reports: Vec<Action> = plan.actions.iter().filter_map(report).collect();
        for (actions, size) in [(plan.actions, PLANNED), (reports, REPORTED)] {
            let mut actions = actions.into_iter().peekable();
            while actions.peek().is_some() {
                leader.commit(actions.by_ref().take(size).collect());
            }
        }
    }
    assert_eq!(leader.state.tasks().filter(|task| task.is_ready()).count() as u64, tasks);
    for (part, time) in &leader.times {
        println!("{part}: {:.1} µs a task", time.as_secs_f64() * 1e6 / tasks as f64);
    }
    // Freeing all tasks is no work of a leader.
    std::mem::forget((leader, planner));
}

fn service(id: String, number: u64) -> Service {
    let container = ContainerSpec { image: "application".into(), ..ContainerSpec::default() };
    let spec = ServiceSpec {
        annotations: Some(Annotations::named(format!("service{number}"))),
        task: Some(TaskSpec { container: Some(container), ..TaskSpec::default() }),
        mode: Some(service_spec::Mode::Replicated(Replicated { replicas: REPLICAS })),
        ..ServiceSpec::default()
    };
    Service { id, spec: Some(spec), ..Service::default() }
}

/// The report that a new task runs.
fn report(action: &Action) -> Option<Action> {
    let Some(action::Kind::Put(Object { kind: Some(object::Kind::Task(task)) })) = &action.kind else { return None };
    let container = Some(ContainerStatus { container_id: "0".repeat(64), ..ContainerStatus::default() });
    let status =
        TaskStatus { state: TaskState::Running.into(), message: "started".into(), container, ..Default::default() };
    let (id, reporter_node_id) = (task.id.clone(), task.node_id.clone());
    Some(Action::new(TaskChange { id, status: Some(status), reporter_node_id, ..TaskChange::default() }))
}
