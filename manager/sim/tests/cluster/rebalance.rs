//! Spreading the tasks of a service again.

use std::collections::BTreeMap;

use crate::fixtures::{Stepper, constrain, container, labelled, published, scale, spec, task, volume};
use skep_plan::rebalance;
use skep_proto::time::UnixTime;
use skep_proto::v1::*;

/// The number of ready tasks of the service `web` on each node.
fn on_nodes(w: &Stepper) -> BTreeMap<String, usize> {
    let mut count: BTreeMap<String, usize> = w.state.nodes().map(|node| (node.id.clone(), 0)).collect();
    for task in w.ready("web") {
        *count.entry(task.node_id).or_default() += 1;
    }
    count
}

/// Six tasks on two nodes; then two more nodes join.
fn uneven(change: impl FnOnce(&mut ServiceSpec)) -> Stepper {
    let mut w = Stepper::new(2);
    let mut wanted = spec("web", 6);
    change(&mut wanted);
    w.create("web", wanted).unwrap();
    w.rest(20);
    w.add_node("node2");
    w.add_node("node3");
    w.rest(2);
    w
}

#[test]
fn only_tasks_that_can_move_and_even_out_a_difference_are_chosen() {
    type Change = fn(&mut ServiceSpec);
    let table: [(&str, Change, Result<usize, &str>); 7] = [
        ("two nodes are new", |_| {}, Ok(2)),
        ("the difference is one", |spec| scale(spec, 2), Ok(0)),
        ("volumes", |spec| container(spec).mounts = vec![volume("data")], Err("volumes")),
        ("ports of nodes", |spec| spec.endpoint = published(0, PublishMode::Host), Err("ports")),
        ("constraints", |spec| constrain(spec, "node.id!=node3"), Ok(2)),
        ("global", |spec| spec.mode = Some(service_spec::Mode::Global(Global {})), Err("replicated")),
        (
            "too large for the new nodes",
            |spec| {
                let reservations = Some(Resources { memory_bytes: 2 << 30, ..Resources::default() });
                task(spec).resources = Some(ResourceRequirements { reservations, ..Default::default() });
            },
            Ok(2),
        ),
    ];
    for (what, change, expected) in table {
        let w = uneven(change);
        let found = rebalance::relocations(&w.state, &w.service("web"), UnixTime::from_ns(w.now));
        match (&found, expected) {
            (Ok(moves), Ok(count)) => assert_eq!(moves.len(), count, "{what}: {moves:?}"),
            (Err(why), Err(part)) => assert!(why.to_string().contains(part), "{what}: {why}"),
            _ => panic!("{what}: {found:?}"),
        }
    }
}

#[test]
fn preferences_count_before_nodes() {
    let mut w = uneven(|spec| {
        task(spec).placement = Some(Placement { spread: vec!["node.labels.zone".into()], ..Placement::default() });
    });
    // Three zones: both old nodes are in one.
    for (node, zone) in [("node0", "a"), ("node1", "a"), ("node2", "b"), ("node3", "c")] {
        w.node(node, |spec| spec.annotations = labelled(&[("zone", zone)]));
    }
    w.rest(2);
    let moves = rebalance::relocations(&w.state, &w.service("web"), UnixTime::from_ns(w.now)).unwrap();
    let to: Vec<&str> = moves.iter().map(|task| task.to_node_id.as_str()).collect();
    assert_eq!(to, ["node2", "node3", "node2", "node3"]);
}

#[test]
fn tasks_move_one_after_another_and_all_stay_in_service() {
    let mut w = uneven(|_| {});
    let service = w.service("web");
    w.must(vec![Action::put(Service { rebalancing: true, ..service.as_ref().clone() })]);
    for _ in 0..60 {
        w.turn(500, 1);
        w.change_leader();
        let service = w.service("web");
        assert!(service.relocating.len() <= 1, "the parallelism of updates is one");
        assert!(w.ready("web").len() >= 6);
    }
    let mut counts: Vec<usize> = on_nodes(&w).into_values().collect();
    counts.sort_unstable();
    assert_eq!(counts, [1, 1, 2, 2]);
    assert!(!w.service("web").rebalancing);
    assert!(w.plan().actions.is_empty());
}

#[test]
fn an_automatic_move_waits_until_nodes_have_stayed_for_a_minute() {
    let mut w =
        uneven(|spec| drop(spec.annotations.as_mut().unwrap().labels.insert("skep.rebalance".into(), "auto".into())));
    w.rest(100);
    assert_eq!(on_nodes(&w)["node2"], 0);
    // A returning node restarts the one-minute delay.
    w.set_connected("node3", false);
    w.rest(30);
    w.set_connected("node3", true);
    w.rest(100);
    assert_eq!(on_nodes(&w)["node2"], 0);
    w.rest(400);
    let counts = on_nodes(&w);
    assert!(counts.values().all(|count| (1..=2).contains(count)), "{counts:?}");
}

#[test]
fn all_services_together_even_out_the_load_of_nodes() {
    // The replicas of the services, which start on three of four nodes; the number of moves.
    for (replicas, expected) in
        [(&[2, 2, 1, 1, 1][..], 1), (&[1; 12], 3), (&[3, 3, 3, 3], 3), (&[9, 1, 1, 1], 3), (&[1, 1, 1], 0)]
    {
        let mut w = Stepper::new(4);
        w.node("node1", |node| node.availability = Availability::Drain.into());
        let names: Vec<String> = (0..replicas.len()).map(|number| format!("s{number}")).collect();
        names.iter().zip(replicas).for_each(|(name, replicas)| w.start(name, spec(name, *replicas)));
        w.node("node1", |node| node.availability = Availability::Active.into());
        let ready = |world: &Stepper| names.iter().flat_map(|name| world.ready(name)).collect::<Vec<Task>>();
        let before = ready(&w);
        let (actions, services) = rebalance::all(&w.state, UnixTime::from_ns(w.now));
        let moves: Vec<&Relocation> = services.iter().flat_map(|service| &service.moves).collect();
        assert_eq!(moves.len(), expected, "{replicas:?}: {moves:?}");
        w.must(actions);
        for _ in 0..40 {
            w.turn(500, 1);
            w.change_leader();
            assert!(ready(&w).len() >= before.len(), "{replicas:?}");
        }
        let after = ready(&w);
        let loads: Vec<usize> =
            w.state.nodes().map(|node| after.iter().filter(|task| task.node_id == node.id).count()).collect();
        assert!(loads.iter().max().unwrap() - loads.iter().min().unwrap() <= 1, "{replicas:?}: {loads:?}");
        let new: Vec<&str> =
            after.iter().filter(|task| !before.contains(task)).map(|task| task.node_id.as_str()).collect();
        assert_eq!(new, moves.iter().map(|task| task.to_node_id.as_str()).collect::<Vec<_>>(), "{replicas:?}");
        assert!(w.state.services().all(|service| !service.rebalancing));
        assert_eq!(rebalance::all(&w.state, UnixTime::from_ns(w.now)).0, [], "{replicas:?}: a second request");
    }
}

#[test]
fn tasks_that_cannot_move_count_as_load() {
    let mut w = Stepper::new(1);
    let mut database = spec("db", 1);
    container(&mut database).mounts = vec![volume("data")];
    w.start("db", database);
    w.start("web", spec("web", 1));
    w.add_node("node1");
    let (_, services) = rebalance::all(&w.state, UnixTime::from_ns(w.now));
    let found: Vec<_> = services
        .iter()
        .map(|service| (service.name.as_str(), service.moves.len(), service.reason.is_empty()))
        .collect();
    assert_eq!(found, [("db", 0, false), ("web", 1, true)]);
}
