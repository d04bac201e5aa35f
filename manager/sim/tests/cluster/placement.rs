//! Tests of task placement and of the reasons for pending tasks.

use super::*;

#[test]
fn an_unschedulable_task_reports_its_reason_once() {
    let mut w = world(3);
    w.node("node0", |spec| spec.availability = Availability::Pause.into());
    let mut wanted = spec("big", 2);
    let task = wanted.task.as_mut().unwrap();
    task.placement = Some(Placement { constraints: vec!["node.id != node1".into()], ..Placement::default() });
    let reservations = Some(Resources { nano_cpus: 0, memory_bytes: 6 << 30 });
    task.resources = Some(ResourceRequirements { reservations, ..ResourceRequirements::default() });
    w.create("big", wanted).unwrap();
    w.settle();
    let waiting = w.tasks("big").into_iter().find(|task| task.observed() == TaskState::Pending).unwrap();
    assert_eq!(
        waiting.status.unwrap().message,
        "no suitable node (1 node not available for new tasks; insufficient resources on 1 node; \
         scheduling constraints not satisfied on 1 node)"
    );
    let before = w.index;
    w.settle();
    assert_eq!(w.index, before, "said once");
    w.node("node0", |spec| spec.availability = Availability::Active.into());
    w.rest(2);
    assert_eq!(w.ready("big").len(), 2);
    let mut wanted = spec("plugin", 1);
    let driver = Some(Driver { name: "nosuch".into(), ..Driver::default() });
    let options = Some(VolumeOptions { driver, ..VolumeOptions::default() });
    container(&mut wanted).mounts = vec![Mount { volume: options, ..fixtures::volume("data") }];
    w.create("plugin", wanted).unwrap();
    w.rest(2);
    assert_eq!(w.tasks("plugin")[0].status().message, "no suitable node (missing plugin on 3 nodes)");
}

#[test]
fn a_node_takes_as_many_tasks_as_its_bridge_has_ports() {
    let mut w = world(1);
    w.create("one", spec("one", 600)).unwrap();
    w.create("two", spec("two", 600)).unwrap();
    w.rest(2);
    assert_eq!(w.ready("one").len() + w.ready("two").len(), 1000);
    let waiting = w.tasks("two").into_iter().find(|task| task.observed() == TaskState::Pending).unwrap();
    assert_eq!(waiting.status.unwrap().error, "no suitable node (node limit of 1000 tasks reached)");
}

#[test]
fn a_lost_node_rewrites_the_messages_of_few_waiting_tasks_only() {
    let mut w = world(3);
    for (name, replicas, constraint) in [("few", 10, "none"), ("many", 11, "none"), ("pinned", 11, "node1")] {
        let mut wanted = spec(name, replicas);
        let constraints = vec![format!("node.id == {constraint}")];
        task(&mut wanted).placement = Some(Placement { constraints, ..Placement::default() });
        if name == "pinned" {
            w.node("node1", |spec| spec.availability = Availability::Pause.into());
        }
        w.create(name, wanted).unwrap();
    }
    w.rest(2);
    let before = ["many", "pinned"].map(|name| w.tasks(name));
    w.node("node0", |spec| spec.availability = Availability::Pause.into());
    w.rest(2);
    assert_eq!(["many", "pinned"].map(|name| w.tasks(name)), before);
    for (name, why) in [
        ("few", "2 nodes not available for new tasks; scheduling constraints not satisfied on 1 node"),
        ("many", "scheduling constraints not satisfied"),
        ("pinned", "the nodes that match the service are not available for new tasks"),
    ] {
        assert!(w.tasks(name).iter().all(|task| task.status().error == format!("no suitable node ({why})")), "{name}");
    }
}

#[test]
fn more_replicas_than_the_nodes_can_run_are_refused() {
    let mut w = world(2);
    let refused = w.create("slip", spec("slip", 2001)).unwrap_err().to_string();
    assert!(refused.contains("2001 replicas are more than the nodes of this cluster can run"), "{refused}");
    assert!(refused.contains("there are 2 nodes"), "{refused}");
    w.create("all", spec("all", 2000)).unwrap();
    // After nodes are removed, scaling down is still accepted.
    let old = Service { spec: Some(spec("was", 2500)), previous_spec: Some(spec("was", 4500)), ..Service::default() };
    for (replicas, accepted) in [(1, true), (2000, true), (2500, true), (4500, true), (4501, false)] {
        let answer = skep_admission::validate::service(&w.state, spec("was", replicas), Some(&old));
        assert_eq!(answer.is_ok(), accepted, "{replicas}: {answer:?}");
    }
}

#[test]
fn spread_preferences_come_before_load() {
    let mut w = world(5);
    for n in 0..5 {
        let zone = if n == 0 { "a" } else { "b" };
        w.node(&format!("node{n}"), |spec| spec.annotations = labelled(&[("zone", zone)]));
    }
    let mut wanted = spec("web", 8);
    task(&mut wanted).placement = Some(Placement { spread: vec!["node.labels.zone".into()], ..Placement::default() });
    w.create("web", wanted).unwrap();
    w.rest(2);
    let on = |node: &str| w.ready("web").iter().filter(|task| task.node_id == node).count();
    assert_eq!((on("node0"), on("node1"), on("node4")), (4, 1, 1));
    for (limit, is_exceeded) in [(0, false), (3, true), (4, false)] {
        let mut limited = w.service("web").spec().clone();
        task(&mut limited).placement.as_mut().unwrap().max_replicas = limit;
        assert_eq!(
            skep_admission::validate::replica_limit_warning(&w.state, &limited).is_some(),
            is_exceeded,
            "{limit}"
        );
    }
    for replicas in [6, 2] {
        w.update("web", |spec| scale(spec, replicas));
        w.rest(3);
        assert_eq!(w.ready("web").iter().filter(|task| task.node_id == "node0").count() as u64, replicas / 2);
    }
}

#[test]
fn a_full_network_keeps_tasks_waiting_with_the_reason() {
    let mut w = Stepper::new(1);
    // Six usable addresses: gateway, virtual address, four for tasks and the balancer.
    w.create_network("tiny-id", "tiny", "10.99.0.0/29");
    let for_container = |world: &Stepper| {
        skep_admission::validate::free_address(
            &world.state,
            &world.state.network(skep_proto::id::NetworkId::new("tiny-id")).unwrap(),
        )
    };
    assert_eq!(for_container(&w), Ok(()));
    let mut wanted = spec("web", 9);
    attach(&mut wanted, "tiny");
    w.start("web", wanted);
    assert!(for_container(&w).unwrap_err().to_string().starts_with("network tiny has no free address"));
    let waiting: Vec<_> = w.tasks("web").into_iter().filter(|task| task.observed() == TaskState::New).collect();
    assert!(!waiting.is_empty());
    let status = waiting[0].status.as_ref().unwrap();
    assert!(status.message.starts_with("network tiny has no free address left in 10.99.0.0/29"), "{status:?}");
    // Clients display only the error field.
    assert_eq!(status.error, status.message);
    assert!(w.ready("web").iter().all(|task| task.status.as_ref().unwrap().error.is_empty()));
}

/// A node has an address of its own on the network of its tasks: tasks must not take the last ones before it does.
#[test]
fn a_full_network_runs_as_many_tasks_as_it_has_addresses() {
    // Tasks get all usable addresses except those of the gateway, of the service, and of each node with tasks.
    for (nodes, subnet, running) in [(1, "10.99.0.0/29", 3), (2, "10.99.0.0/28", 10), (9, "10.99.0.0/29", 2)] {
        let mut w = Stepper::new(nodes);
        w.create_network("tiny-id", "tiny", subnet);
        let mut wanted = spec("web", 20);
        attach(&mut wanted, "tiny");
        w.create("web", wanted).unwrap();
        w.rest(6);
        assert_eq!(w.ready("web").len(), running, "{nodes} nodes on {subnet}");
    }
}
