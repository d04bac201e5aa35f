//! Tests of the planner that scripts can't express. They drive the simulator step by step.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic)]

mod addresses;
mod autoscaling;
mod canonical;
mod conditions;
mod facts;
mod fixtures;
mod floating;
mod images;
mod jobs;
mod memory;
mod moves;
mod nodes;
mod notifications;
mod one_offs;
mod placement;
mod random;
mod readiness;
mod rebalance;
mod refusals;
mod restart;
mod rules;
mod scale;
mod silence;
mod spread;
mod stacks;
mod standby;
mod unplaced;
mod updates;
mod volumes;

use std::collections::BTreeSet;

use fixtures::{SECOND, Stepper, attach, constrain, container, labelled, published, scale, spec, task};
use skep_proto::id::ServiceId;
use skep_proto::time::UnixTime;
use skep_proto::v1::*;

/// A published service on a network of its own.
fn web(replicas: u64) -> ServiceSpec {
    let mut spec = spec("web", replicas);
    attach(&mut spec, "net");
    spec.endpoint = published(8080, PublishMode::Ingress);
    spec
}

/// Whether the message of some condition contains this text.
fn reports(w: &Stepper, text: &str) -> bool {
    let observed = skep_health::conditions::Observations { now: UnixTime::from_ns(w.now), ..Default::default() };
    skep_health::conditions::of_swarm(&w.state, &observed)
        .conditions
        .iter()
        .any(|condition| condition.message.contains(text))
}

fn world(nodes: usize) -> Stepper {
    let mut world = Stepper::new(nodes);
    world.create_network("net-id", "net", "");
    world
}

#[test]
fn a_new_service_is_running_after_one_round_and_one_report() {
    let mut w = world(3);
    w.create("web", web(6)).unwrap();
    let plan = w.plan();
    assert_eq!(w.apply(plan.actions, true).left_out, []);
    let tasks = w.tasks("web");
    assert_eq!(tasks.len(), 6);
    for task in &tasks {
        assert_eq!(task.observed(), TaskState::Assigned, "created, addressed and scheduled in one round");
        assert_eq!(task.networks.len(), 2);
        assert_eq!(task.name, format!("web.{}.{}", task.slot, task.id));
    }
    let nodes: BTreeSet<_> = tasks.iter().map(|task| (task.node_id.clone(), 2)).collect();
    assert_eq!(nodes.len(), 3, "spread evenly");
    let service = w.service("web");
    let endpoint = service.endpoint();
    assert_eq!(endpoint.virtual_ips.len(), 2);
    assert_eq!(endpoint.ports[0].published_port, 8080);
    for node in w.state.nodes() {
        assert_eq!(node.attachments.len(), 2, "a balancer on the mesh's and on the service's network");
    }
    w.turn(10, 5);
    assert_eq!(w.ready("web").len(), 6);
}

#[test]
fn scaling_down_takes_the_task_out_of_the_balancers_before_it_is_stopped() {
    let mut w = world(3);
    w.start("web", web(3));
    w.update("web", |spec| scale(spec, 2));
    w.settle();
    let draining: Vec<_> = w.tasks("web").into_iter().filter(|task| task.deregistered_version != 0).collect();
    assert_eq!(draining.len(), 1);
    assert_eq!(draining[0].desired_state(), TaskState::Running, "not stopped before all balancers said so");
    assert_eq!(w.ready("web").len(), 2);
    // Two of three nodes acknowledge.
    w.work("node0", 1);
    w.work("node1", 1);
    w.settle();
    assert_eq!(w.state.task(draining[0].id()).unwrap().desired_state(), TaskState::Running);
    w.work("node2", 1);
    w.settle();
    assert_eq!(w.state.task(draining[0].id()).unwrap().desired_state(), TaskState::Shutdown);
    w.rest(3);
    assert_eq!(w.tasks("web").len(), 2, "the slot is gone, and so is its history");
}

#[test]
fn a_plan_says_why_it_creates_and_stops_tasks() {
    type Event = fn(&mut Stepper);
    let table: [(Event, &[&str]); 4] = [
        (|world| world.update("web", |spec| *spec = web(2)), &["the replica has no active task"]),
        (|world| world.update("web", |spec| *spec = web(0)), &["the service was scaled down"]),
        (|world| world.fail("t000001"), &["the previous task exited"]),
        (|world| world.remove("web"), &["the service was removed"]),
    ];
    for (event, expected) in table {
        let mut w = world(1);
        w.start("web", web(1));
        event(&mut w);
        assert_eq!(w.plan().reasons.values().map(|reason| reason.text).collect::<Vec<_>>(), expected);
    }
}

#[test]
fn a_balancer_that_never_answers_delays_a_stop_by_five_seconds_only() {
    let mut w = world(2);
    w.start("web", web(2));
    w.update("web", |spec| scale(spec, 1));
    let plan = w.settle();
    let draining = w.tasks("web").into_iter().find(|task| task.deregistered_version != 0).unwrap();
    assert_eq!(
        plan.next_wake.map(UnixTime::as_ns),
        Some(w.now + 3 * SECOND + 1).min(Some(draining.deregistered_ns + 5 * SECOND))
    );
    // Heartbeats went on, acknowledgements did not.
    w.skip(5 * SECOND);
    w.settle();
    assert_eq!(w.state.task(draining.id()).unwrap().desired_state(), TaskState::Shutdown);
}

#[test]
fn removal_drains_then_removes_everything_and_frees_name_and_port_at_once() {
    let mut w = world(2);
    w.start("web", web(2));
    w.remove("web");
    w.create("web-2", web(1)).unwrap();
    w.rest(12);
    assert!(w.state.service(ServiceId::new("web")).is_none());
    assert_eq!(w.tasks("web").len(), 0);
    assert_eq!(w.ready("web-2").len(), 1);
    assert_eq!(w.state.find_service("web").unwrap().id, "web-2");
}
