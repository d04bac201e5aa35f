//! Nodes that send no heartbeats, and the volumes that are there.

use skep_proto::id::NetworkId;

use super::*;

/// A database: one task whose volume is on one node.
fn database() -> ServiceSpec {
    let mut spec = spec("db", 1);
    attach(&mut spec, "net");
    container(&mut spec).mounts.push(fixtures::volume("data"));
    spec
}

/// Whether the nodes of a network are told to send requests to a task.
fn gets_requests(w: &Stepper, task: &str) -> bool {
    skep_plan::assignment::network_items(&w.state, NetworkId::new("net-id")).into_iter().any(|item| match item.kind {
        Some(assignment::Kind::Endpoint(endpoint)) => endpoint.task_id == task && endpoint.ready,
        _ => false,
    })
}

#[test]
fn the_probe_of_a_silent_node_decides_about_its_tasks() {
    use NodeState::{Disconnected, Down, Ready};
    // Seconds of silence, what the machine answers, the node's state; whether tasks that can run elsewhere do, whether
    // the database gets requests.
    for (seconds, answer, state, replaced, served) in [
        (2, PortAnswer::None, Ready, false, true),
        (4, PortAnswer::None, Down, true, false),
        (20, PortAnswer::Unknown, Ready, false, true),
        (4, PortAnswer::Refused, Disconnected, false, true),
        (59, PortAnswer::Refused, Disconnected, false, true),
        (62, PortAnswer::Refused, Down, true, true),
        (4, PortAnswer::Accepted, Ready, false, true),
        (300, PortAnswer::Accepted, Ready, false, true),
    ] {
        let what = format!("{seconds} s, {answer:?}");
        let mut w = world(2);
        w.create("db", database()).unwrap();
        w.start("web", web(2));
        let database = w.ready("db")[0].clone();
        let home = database.node_id.clone();
        let before = w.ready("web");
        w.cut_off(&home, answer);
        w.rest(seconds * 2);
        let told = w.status(&home);
        assert_eq!(told.state(), state, "{what}");
        assert_eq!(told.message.starts_with("slow"), seconds == 300, "{what}: {}", told.message);
        assert_eq!(w.ready("web") != before, replaced, "{what}");
        assert_eq!(gets_requests(&w, &database.id), served, "{what}");
        assert_eq!(w.tasks("db").len(), 1, "{what}: a successor could run on the same node only");
        w.set_connected(&home, true);
        w.rest(30);
        assert_eq!(w.status(&home).state(), Ready, "{what}");
        assert!(gets_requests(&w, &database.id), "{what}");
        assert_eq!(w.ready("db")[0].id, database.id, "{what}: it was never stopped");
    }
}

#[test]
fn a_new_leader_goes_on_with_the_timeout_of_a_disconnected_node() {
    for (answer, seconds, state) in [
        (PortAnswer::Refused, 15, NodeState::Disconnected),
        (PortAnswer::Refused, 26, NodeState::Down),
        (PortAnswer::Accepted, 15, NodeState::Ready),
    ] {
        let mut w = world(2);
        w.cut_off("node0", PortAnswer::Refused);
        let pass = |world: &mut Stepper, seconds| (0..seconds).for_each(|_| world.turn(1000, 5));
        pass(&mut w, 40);
        w.elect();
        w.cut_off("node0", answer);
        pass(&mut w, seconds);
        assert_eq!(w.status("node0").state(), state, "{answer:?}, {seconds} s after the change");
    }
}

#[test]
fn a_daemon_that_is_gone_has_as_much_time_as_the_cluster_gives_it() {
    for (label, seconds, state) in [("5m", 200, NodeState::Disconnected), ("0", 6, NodeState::Down)] {
        let mut w = world(2);
        let mut cluster = w.state.cluster().unwrap().as_ref().clone();
        let annotations = labelled(&[("skep.node.disconnected", label)]);
        let spec = ClusterSpec { annotations, ..cluster.spec().clone() };
        cluster.spec = Some(skep_admission::validate::cluster(&cluster, spec.clone()).unwrap());
        w.must(vec![Action::put(cluster)]);
        w.cut_off("node0", PortAnswer::Refused);
        for _ in 0..seconds {
            w.turn(1000, 5);
        }
        assert_eq!(w.status("node0").state(), state, "{label}");
        let mut wrong = spec;
        wrong.annotations.as_mut().unwrap().labels.insert("skep.node.disconnected".into(), "soon".into());
        let refused = skep_admission::validate::cluster(&w.state.cluster().unwrap(), wrong);
        assert!(refused.unwrap_err().to_string().contains("\"soon\" is not a duration"));
    }
}

/// The one task of `db` that waits, and why.
fn waiting(w: &Stepper) -> (Task, String) {
    let task = w.tasks("db").into_iter().find(|task| task.observed() == TaskState::Pending).unwrap();
    let why = task.status.as_ref().unwrap().error.clone();
    (task, why)
}

#[test]
fn a_successor_waits_until_the_task_that_has_its_volume_has_ended() {
    let mut w = world(2);
    let mut spec = database();
    spec.update = Some(UpdateConfig { order: UpdateOrder::StartFirst.into(), ..UpdateConfig::default() });
    w.start("db", spec);
    let old = w.ready("db")[0].clone();
    w.cut_off(&old.node_id, PortAnswer::None);
    w.rest(10);
    w.update("db", |spec| container(spec).image = "image:2".into());
    // Longer than a task may take to stop.
    for _ in 0..100 {
        w.turn(1000, 5);
    }
    let (_, why) = waiting(&w);
    assert!(why.contains(&format!("its volumes are on node host-{}", old.node_id)), "{why}");
    assert!(why.contains("bring the node back"), "{why}");
    // The node is back.
    w.set_connected(&old.node_id, true);
    w.heartbeat(&old.node_id);
    w.settle();
    let next = w.tasks("db").into_iter().find(|task| task.is_prepared() && task.occupies_node()).unwrap();
    assert_eq!(w.ready("db")[0].id, old.id, "it serves until its node has the new image");
    w.rest(5);
    assert_eq!(w.ready("db").iter().map(|task| &task.id).collect::<Vec<_>>(), [&next.id]);
    assert_eq!(w.ready("db")[0].node_id, old.node_id);
}

#[test]
fn a_task_stays_when_constraints_exclude_the_node_of_its_volume() {
    let mut w = world(3);
    w.start("db", database());
    let home = w.ready("db")[0].node_id.clone();
    w.update("db", |spec| constrain(spec, &format!("node.id != {home}")));
    w.rest(20);
    let why = skep_plan::progress::of(&w.state, &w.service("db")).unplaced[0].error.clone();
    assert_eq!(w.ready("db")[0].node_id, home);
    assert!(why.contains(&format!("its volumes are on node host-{home}")) && why.contains("another volume"), "{why}");
    // Follows the advice in the message.
    w.update("db", |spec| container(spec).mounts[0].source = "new".into());
    w.rest(20);
    let elsewhere = w.ready("db")[0].node_id.clone();
    assert_ne!(elsewhere, home);
    // The old volume is where it was.
    w.update("db", |spec| {
        let task = spec.task.as_mut().unwrap();
        task.placement = None;
        task.container.as_mut().unwrap().mounts[0].source = "data".into();
    });
    w.rest(20);
    assert_eq!(w.ready("db")[0].node_id, home);
    // The volumes of a removed node are lost, and the task waits until the user accepts that.
    w.set_connected(&home, false);
    w.rest(10);
    w.remove_node(&home);
    w.rest(5);
    assert!(waiting(&w).1.contains("was removed"), "{}", waiting(&w).1);
    w.must(vec![skep_domain::volumes::removal(&w.state, "data").unwrap()]);
    w.rest(3);
    assert_eq!(w.ready("db").len(), 1);
}
