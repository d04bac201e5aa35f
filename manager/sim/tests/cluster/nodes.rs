//! Nodes that join, leave, fail or are drained.

use skep_admission::membership;
use skep_proto::id::{NetworkId, NodeId, ServiceId};

use super::*;

#[test]
fn a_node_that_never_connects_is_down_after_its_timeout() {
    let mut w = world(1);
    w.add_node("node1");
    let status = NodeStatus { state: NodeState::Unknown.into(), ..NodeStatus::default() };
    let change = NodeChange { id: "node1".into(), status: Some(status), ..NodeChange::default() };
    w.must(vec![Action::new(change)]);
    w.set_connected("node1", false);
    let begun = w.now;
    let state = |world: &Stepper| world.status("node1").state();
    while w.now < begun + 14 * SECOND {
        w.turn(500, 5);
        assert_eq!(state(&w), NodeState::Unknown, "after {} ns", w.now - begun);
    }
    while w.now < begun + 17 * SECOND {
        w.turn(500, 5);
    }
    assert_eq!(state(&w), NodeState::Down);
}

/// Adds a node that has a certificate and never opened a session.
fn cut_off(w: &mut Stepper, id: &str, machine: &str) {
    let node = Node {
        id: id.into(),
        spec: Some(NodeSpec::default()),
        description: Some(NodeDescription { hostname: machine.into(), ..NodeDescription::default() }),
        status: Some(NodeStatus { address: "198.51.100.7".into(), ..NodeStatus::default() }),
        ..Node::default()
    };
    w.must(vec![Action::put(node)]);
    w.add_machine(id);
    w.cut_off(id, PortAnswer::default());
}

#[test]
fn a_node_whose_join_was_cut_off_is_removed_after_an_hour() {
    let mut w = world(1);
    cut_off(&mut w, "lost", "web1");
    let since = w.now;
    w.now += 16 * SECOND;
    w.settle();
    assert_eq!(w.status("lost").state(), NodeState::Down);
    w.now = since + 3600 * SECOND;
    w.heartbeat("node0");
    w.settle();
    assert!(w.state.node(NodeId::new("lost")).is_some());
    w.now += 20 * SECOND;
    w.settle();
    assert!(w.state.node(NodeId::new("lost")).is_none());
    assert!(w.state.node(NodeId::new("node0")).is_some(), "a node that was ready once stays");
}

#[test]
fn a_node_whose_join_was_cut_off_is_removed_when_its_machine_joins_again() {
    let mut w = world(1);
    cut_off(&mut w, "lost", "host-node1");
    cut_off(&mut w, "other", "web1");
    w.now += SECOND;
    w.add_node("node1");
    let status = NodeStatus { state: NodeState::Ready.into(), address: "198.51.100.7".into(), ..NodeStatus::default() };
    let change = NodeChange { id: "node1".into(), status: Some(status), ..NodeChange::default() };
    w.must(vec![Action::new(change)]);
    w.now += 16 * SECOND;
    w.settle();
    assert!(w.state.node(NodeId::new("lost")).is_none());
    assert!(w.state.node(NodeId::new("other")).is_some(), "another machine behind the same address");
}

#[test]
fn a_node_that_left_is_down_at_once_and_stays_down() {
    let mut w = world(3);
    w.start("web", web(3));
    assert_eq!(w.status("node0").state(), NodeState::Ready);
    w.leave("node0");
    w.settle();
    assert_eq!((w.status("node0").state(), w.status("node0").message.as_str()), (NodeState::Down, "left the swarm"));
    assert_eq!(w.status("node0").cause(), DownCause::Left);
    assert!(w.settle().actions.is_empty());
    w.rest(3);
    assert!(w.ready("web").iter().all(|task| task.node_id != "node0"));
}

#[test]
fn a_dead_nodes_tasks_run_elsewhere_and_keep_their_addresses_until_it_is_known() {
    let mut w = world(3);
    w.start("web", web(3));
    let on_dead: Vec<_> = w.tasks("web").into_iter().filter(|task| task.node_id == "node0").collect();
    w.set_connected("node0", false);
    w.rest(8);
    assert_eq!(w.status("node0").state(), NodeState::Down);
    let ready = w.ready("web");
    assert_eq!(ready.len(), 3);
    assert!(ready.iter().all(|task| task.node_id != "node0"));
    for task in on_dead {
        let old = w.state.task(task.id()).unwrap();
        assert_eq!((old.observed(), old.desired_state()), (TaskState::Running, TaskState::Shutdown));
        assert!(ready.iter().all(|task| {
            task.networks.iter().all(|network| old.networks.iter().all(|previous| previous.address != network.address))
        }));
    }
    w.set_connected("node0", true);
    w.rest(20);
    assert!(w.running("node0").is_empty(), "told to stop what was replaced");
    assert_eq!(w.ready("web").len(), 3);
}

#[test]
fn a_dead_node_is_found_by_a_leader_whose_clock_is_behind() {
    let mut w = world(2);
    w.rest(2);
    // The next leader's clock is a minute behind, and the heartbeat timeout of one node has expired.
    w.skip(-64 * SECOND);
    w.now += 4 * SECOND;
    w.heartbeat("node0");
    w.change_leader();
    w.settle();
    let state = |id: &str| w.status(id).state();
    assert_eq!((state("node0"), state("node1")), (NodeState::Ready, NodeState::Down));
}

#[test]
fn a_drained_node_is_left_and_a_paused_one_is_not() {
    let mut w = world(3);
    w.start("web", web(3));
    w.node("node1", |spec| spec.availability = Availability::Pause.into());
    w.node("node0", |spec| spec.availability = Availability::Drain.into());
    w.rest(12);
    let ready = w.ready("web");
    assert_eq!(ready.len(), 3);
    assert!(ready.iter().all(|task| task.node_id != "node0"));
    assert_eq!(ready.iter().filter(|task| task.node_id == "node1").count(), 1);
}

#[test]
fn start_first_leaves_a_drained_node_without_a_gap() {
    let mut w = world(2);
    let mut wanted = web(1);
    wanted.update = Some(UpdateConfig { order: UpdateOrder::StartFirst.into(), ..UpdateConfig::default() });
    w.start("web", wanted);
    let node = w.ready("web")[0].node_id.clone();
    w.node(&node, |spec| spec.availability = Availability::Drain.into());
    for _ in 0..30 {
        w.turn(100, 1);
        assert!(!w.ready("web").is_empty(), "no task of web is ready");
    }
    assert!(w.ready("web").iter().all(|task| task.node_id != node));
    assert_eq!(w.ready("web").len(), 1);
}

#[test]
fn a_node_is_drained_start_first_within_the_parallelism_of_updates() {
    // Nodes, parallelism; the fewest ready tasks, and the most tasks in service on nodes.
    for (nodes, parallelism, expected) in [(2, 1, (6, 7)), (2, 2, (6, 8)), (2, 0, (6, 9)), (1, 1, (0, 6))] {
        let mut w = world(nodes);
        let mut wanted = web(6);
        wanted.update = Some(UpdateConfig { parallelism, ..UpdateConfig::default() });
        w.start("web", wanted);
        w.node("node0", |spec| {
            spec.availability = Availability::Drain.into();
            spec.annotations.get_or_insert_default().labels.insert("skep.drain".into(), "start-first".into());
        });
        let (mut fewest, mut most) = (6, 6);
        for _ in 0..60 {
            w.turn(100, 1);
            fewest = fewest.min(w.ready("web").len());
            most = most.max(w.tasks("web").iter().filter(|task| task.in_service() && task.occupies_node()).count());
        }
        assert_eq!((fewest, most), expected, "{nodes} nodes, parallelism {parallelism}");
        assert!(w.ready("web").iter().all(|task| task.node_id != "node0"));
    }
}

#[test]
fn the_order_of_a_drain_ends_with_the_drain() {
    let mut w = world(2);
    w.node("node0", |spec| {
        spec.availability = Availability::Drain.into();
        spec.drain_start_first = true;
    });
    let node = w.state.node(NodeId::new("node0")).unwrap();
    for (availability, is_kept) in [(Availability::Drain, true), (Availability::Active, false)] {
        let mut spec = node.spec().clone();
        spec.set_availability(availability);
        assert_eq!(skep_admission::validate::node(&w.state, &node, spec).unwrap().drains_start_first(), is_kept);
    }
}

#[test]
fn a_container_gives_up_its_place_on_a_network_when_its_node_stays_down() {
    let mut w = world(2);
    let mut place = spec("container-place", 1);
    let task = place.task.as_mut().unwrap();
    task.attached_container_id = "c".repeat(64);
    task.placement = Some(Placement::of_attachment(NodeId::new("node0")));
    task.networks = vec![NetworkAttachmentConfig { target: "net-id".into(), ..NetworkAttachmentConfig::default() }];
    w.start("place", place.clone());
    assert_eq!(w.ready("place").len(), 1);
    w.set_connected("node0", false);
    let since = w.now;
    let at = |world: &mut Stepper, hours: i64| {
        world.now = since + hours * 3600 * SECOND;
        world.heartbeat("node1");
        world.settle();
        world.state.service(ServiceId::new("place")).is_some()
    };
    assert!(at(&mut w, 1) && at(&mut w, 23), "its node may come back");
    assert!(!at(&mut w, 25), "a day has passed since its last heartbeat");
    assert_eq!(
        w.state
            .addresses_of(NetworkId::new("net-id"))
            .filter(|(_, owner)| matches!(owner, skep_state::Owner::Task(_)))
            .count(),
        0
    );
    // An absent node must not get a task either.
    let spec = place.task.as_mut().unwrap();
    spec.placement = Some(Placement::of_attachment(NodeId::new("gone")));
    let service = Service { id: "other".into(), spec: Some(place), ..Service::default() };
    let reply = w.apply(vec![Action::put(service)], false);
    assert_eq!(reply.refusal.map(|refusal| refusal.reason()), Some(RefusalReason::NotFound));
}

#[test]
fn a_new_node_needs_a_usable_address_and_a_machine_may_join_again() {
    let mut w = Stepper::new(1);
    for (state, address, source, is_refused) in [
        (NodeState::Ready, "192.0.2.2", "198.51.100.2", false),
        (NodeState::Ready, "192.0.2.1", "198.51.100.2", true),
        (NodeState::Ready, "2001:db8::2", "2001:db8::2", true),
        (NodeState::Ready, "192.0.2.1", "192.0.2.1", false),
        (NodeState::Ready, "192.0.2.1", "::ffff:198.51.100.1", false),
        (NodeState::Down, "192.0.2.1", "198.51.100.2", false),
    ] {
        w.must(vec![Action::new(NodeChange {
            id: "node0".into(),
            status: Some(NodeStatus { state: state.into(), address: "198.51.100.1".into(), ..NodeStatus::default() }),
            description: Some(NodeDescription { data_path_address: "192.0.2.1".into(), ..NodeDescription::default() }),
            manager: Some(ManagerInfo { raft_id: 1, ..ManagerInfo::default() }),
            ..NodeChange::default()
        })]);
        let refusal = membership::address_refusal(&w.state, address.parse().unwrap(), source.parse().ok());
        assert_eq!(refusal.is_some(), is_refused, "{address} from {source}, {state:?}");
    }
}

#[test]
fn the_tasks_of_a_departing_node_leave_the_balancers_before_they_stop() {
    let mut w = world(3);
    w.start("web", web(3));
    let departure = |world: &Stepper| membership::departure(&world.state, NodeId::new("node0"));
    w.must(departure(&w));
    w.settle();
    let old = w.tasks("web").into_iter().find(|task| task.node_id == "node0").unwrap();
    assert_eq!((old.in_service(), old.desired_state()), (false, TaskState::Running));
    assert!(!departure(&w).is_empty());
    w.rest(10);
    assert!(departure(&w).is_empty());
    assert_eq!(w.ready("web").iter().filter(|task| task.node_id != "node0").count(), 3);
}
