//! Property test: after any sequence of changes, a node that applied each incremental assignment has the same state as
//! after a complete assignment. Connects the managers' part (`skep_plan::assignment`) with the worker's, without a
//! network.

#[path = "../../../../manager/sim/tests/cluster/fixtures/mod.rs"]
mod fixtures;

use std::collections::BTreeMap;
use std::net::Ipv4Addr;
use std::sync::Arc;

use fixtures::Stepper;
use fixtures::random::{NODES, op, run};
use proptest::prelude::*;
use skep_net_plan::{Ipv4Net, Underlay};
use skep_plan::assignment::{Delta, NodeAssignments, encoded_network};
use skep_proto::formats;
use skep_proto::id::{Id, NetworkId, NodeId};
use skep_proto::v1::assignment::Kind;
use skep_proto::v1::{
    Action, AssignmentChange, DataPath, NodeChange, PublishMode, Reachability, StackGrants, Task, TaskAssignment,
};
use skep_sim::ImageFault;
use skep_state::State;
use skep_worker::assignments::Assignments;
use skep_worker::network_config::{ConfigBuilder, LocalNode};

/// The session of one node, and the assignments that its worker has.
struct WorkerState {
    part: NodeAssignments,
    held: Assignments,
    builder: ConfigBuilder,
}

/// All sessions, and the state up to which they received changes.
#[derive(Default)]
struct Sessions {
    state: State,
    of: BTreeMap<String, WorkerState>,
}

impl Sessions {
    fn follow(&mut self, world: &Stepper) {
        let state = &world.state;
        let encoded = |id: &NetworkId, scope| encoded_network(state, id, scope);
        let step = Delta::between(&self.state, state);
        for node in state.nodes() {
            let whole = NodeAssignments::new(node.id()).complete(state, encoded);
            let complete = Assignments::default().take(with_generation(whole, world)).unwrap();
            let session = self.of.entry(node.id.clone()).or_insert_with(|| {
                let mut part = NodeAssignments::new(node.id());
                let held =
                    Assignments::default().take(with_generation(part.complete(&self.state, encoded), world)).unwrap();
                WorkerState { part, held, builder: builder(node.id()) }
            });
            let is_woken = step.audience().is_none_or(|nodes| nodes.contains(node.id()));
            if let Some(change) = is_woken.then(|| session.part.update(state, &step, encoded)).flatten() {
                session.held = session.held.take(with_generation(change, world)).unwrap();
            }
            assert_eq!(without_reports(&session.held), without_reports(&complete), "{}", node.id);
            let open: Vec<_> = state.tasks_of_node(node.id()).map(|task| task.id().to_owned()).collect();
            let (mut desired, problems) = session.builder.desired(&session.held, &open);
            desired.generation = complete.generation;
            assert_eq!((desired, problems), builder(node.id()).desired(&complete, &open), "{}", node.id);
        }
        self.state = state.clone();
    }
}

fn with_generation(change: AssignmentChange, world: &Stepper) -> AssignmentChange {
    AssignmentChange { generation: world.index, ..change }
}

/// The assignments without what workers report themselves, because the managers don't send it back.
fn without_reports(held: &Assignments) -> Vec<Kind> {
    let kinds = held.kinds().cloned().map(|kind| match kind {
        Kind::Task(assigned) => {
            let task = assigned.task.map(|task| Task { meta: None, status: None, ..task });
            Kind::Task(Box::new(TaskAssignment { task, ..*assigned }))
        }
        other => other,
    });
    kinds.collect()
}

fn builder(node_id: &NodeId) -> ConfigBuilder {
    ConfigBuilder::new(LocalNode {
        node_id: node_id.to_owned(),
        underlay: Underlay { address: Ipv4Addr::LOCALHOST.into(), port: 4789, mtu: 0 },
        gateway: Ipv4Net::new_assert(Ipv4Addr::new(172, 19, 0, 0), 16),
    })
}

/// Makes `shop` a restricted stack, or an ordinary one.
fn confine(world: &mut Stepper, restricted: bool) {
    let meta = world.state.stack_grants(Id::new("shop")).and_then(|old| old.meta);
    world.must(vec![Action::put(StackGrants { id: "shop".into(), meta, restricted, ..StackGrants::default() })]);
}

/// Switches to the encrypted data path, and then changes who is behind NAT and which paths are blocked.
fn change_paths(world: &mut Stepper, step: usize) {
    let ids: Vec<String> = world.state.nodes().map(|node| node.id.clone()).collect();
    let [one, other] = [step, step / 3].map(|index| ids[index % ids.len()].clone());
    if step == 5 {
        world.change_cluster(|cluster| {
            cluster.wire_version = formats::WIRE;
            cluster.spec.get_or_insert_default().set_data_path(DataPath::Encrypted);
        });
    } else if step.is_multiple_of(4) {
        let reachability = if step.is_multiple_of(12) { Reachability::BehindNat } else { Reachability::Direct };
        let change = NodeChange { id: other, reachability: Some(reachability.into()), ..NodeChange::default() };
        world.must(vec![Action::new(change)]);
    } else if one != other {
        let mut facts = world.state.node_facts(Id::new(&one)).map(Arc::unwrap_or_clone).unwrap_or_default();
        (facts.id, facts.blocked_node_ids) = (one, vec![other]);
        world.must(vec![Action::put(facts)]);
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 40, max_shrink_iters: 400, ..ProptestConfig::default() })]

    #[test]
    fn incremental_assignments_equal_a_complete_one(ops in proptest::collection::vec(op(), 1..60), is_large in proptest::bool::weighted(0.25)) {
        let mut world = Stepper::new(NODES);
        // In a large cluster, nodes without tasks on the ingress network get only a part of it.
        for number in (0..30).filter(|_| is_large) {
            let id = format!("spare{number}");
            world.add_node(&id);
            world.node(&id, |node| node.set_availability(skep_proto::v1::Availability::Pause));
        }
        world.create_network("net-id", "net", "");
        world.image_faults.insert("image:3".into(), ImageFault::Failing);
        let mut sessions = Sessions::default();
        let mut confined = fixtures::spec("shop_web", 2);
        confined.annotations.get_or_insert_default().set_stack("shop");
        confined.endpoint = fixtures::published(9000, PublishMode::Host);
        world.create("shop-id", confined).unwrap();
        for (step, op) in ops.into_iter().enumerate() {
            if step % 10 == 3 {
                confine(&mut world, step != 23);
            }
            change_paths(&mut world, step);
            run(&mut world, op);
            sessions.follow(&world);
        }
        for _ in 0..20 {
            world.turn(1000, 5);
            sessions.follow(&world);
        }
    }
}
