//! Moves of volumes and drains, with simulated nodes that follow their orders.

use skep_domain::volumes::catalogue::Place;
use skep_domain::volumes::move_error::MoveError;
use skep_plan::moves::recovery::{Choice, ListedRepository, ListedSnapshot, LostVolumes};
use skep_plan::moves::{self, MoveMode};
use skep_proto::id::{NodeFactsId, NodeId, VolumeId};
use skep_proto::time::UnixTime;
use skep_proto::v1::*;
use skep_sim::ImageFault;

use crate::fixtures::{SECOND, Stepper, attach, constrain, container, scale, spec, task, volume};

fn mounting(name: &str, volumes: &[&str]) -> ServiceSpec {
    let mut spec = spec(name, 1);
    let mount = |name: &&str| Mount { target: format!("/{name}"), ..volume(name) };
    container(&mut spec).mounts = volumes.iter().map(mount).collect();
    spec
}

/// `db` has the volumes `data` and `log` on node0, and `backup` shares the first.
fn world() -> Stepper {
    let mut w = Stepper::new(3);
    for node in w.state.clone().nodes() {
        change_facts(&mut w, &node.id, |facts| facts.volumes = Some(NodeVolumes::default()));
    }
    let mut db = mounting("db", &["data", "log"]);
    constrain(&mut db, "node.id==node0");
    w.start("db", db);
    obey(&mut w, "node0");
    w.update("db", |db| task(db).placement = None);
    w.start("backup", mounting("backup", &["data"]));
    w.rest(3);
    w
}

fn start(w: &mut Stepper, node: &str, mode: MoveMode) -> Result<(), MoveError> {
    let (target, id) = (w.state.node(NodeId::new(node)).unwrap(), format!("move{}", w.index));
    let (actions, _) = moves::start(&w.state, "data", &target, mode, &id, UnixTime::from_ns(w.now))?;
    w.must(actions);
    Ok(())
}

fn phase(w: &Stepper) -> MovePhase {
    moves::find(&w.state, "data").unwrap().phase()
}

fn orders(w: &Stepper, node: &str) -> MoveOrders {
    moves::orders(&w.state, NodeId::new(node)).unwrap_or_default()
}

fn with_files() -> VolumeFacts {
    VolumeFacts { size_bytes: Some(1), created_ns: 7, ..VolumeFacts::default() }
}

fn change_facts(w: &mut Stepper, node: &str, change: impl FnOnce(&mut NodeFacts)) {
    let mut facts = NodeFacts::clone(&w.state.node_facts(NodeFactsId::new(node)).unwrap());
    change(&mut facts);
    w.must(vec![Action::put(facts)]);
}

/// A node gets a volume of its own, as after a restore.
fn add_copy(w: &mut Stepper, node: &str, name: &str) {
    change_facts(w, node, |facts| _ = facts.volumes.get_or_insert_default().present.insert(name.into(), with_files()));
}

/// A connected node carries out its orders at once, and reports its volumes.
fn obey(w: &mut Stepper, node: &str) {
    let (orders, known) = (orders(w, node), w.state.node_facts(NodeFactsId::new(node)).unwrap());
    let mut facts = NodeFacts::clone(&known);
    let moves = facts.moves.get_or_insert_default();
    for order in orders.outgoing.iter().filter(|order| order.phase() == MovePhase::LastCopy) {
        moves.frozen_volumes = order.volumes.iter().map(|volume| volume.name.clone()).collect();
    }
    moves.frozen_volumes.retain(|name| !orders.thaw.contains(name) && !orders.retire.contains(name));
    moves.reports.clear();
    let mut installed = Vec::new();
    for order in orders.incoming {
        let is_switched = order.phase() == MovePhase::Switched;
        moves.reports.push(MoveReport {
            id: order.id,
            completed_pass: order.pass,
            installed: is_switched,
            ..MoveReport::default()
        });
        installed.extend(order.volumes.into_iter().filter(|_| is_switched).map(|volume| volume.name));
    }
    let specs = w.state.tasks_of_node(NodeId::new(node)).filter(|task| task.occupies_node());
    let specs = specs.filter_map(|task| w.state.spec_of(task));
    installed.extend(specs.flat_map(|spec| spec.container().mounts.clone()).map(|mount| mount.source));
    let NodeVolumes { present, retained, .. } = facts.volumes.get_or_insert_default();
    installed.into_iter().for_each(|name| _ = present.entry(name).or_insert_with(with_files));
    present.retain(|name, _| !orders.retire.contains(name));
    retained.extend(orders.retire.into_iter().map(|name| (name, 0)));
    retained.retain(|name, _| !present.contains_key(name));
    if w.is_connected(node) {
        w.must(vec![Action::put(facts)]);
    }
}

/// One step of the nodes and of a leader that remembers nothing.
fn step(w: &mut Stepper) {
    for node in ["node0", "node1", "node2"] {
        obey(w, node);
    }
    w.change_leader();
    w.turn(500, 1);
    let moving = w.state.volume(VolumeId::new("data")).unwrap().moving.clone();
    if moving.is_some_and(|record| record.phase() >= MovePhase::LastCopy && !record.adopt) {
        let others = w.state.tasks().filter(|task| w.state.spec_of(task).unwrap().container().mounts.is_empty());
        let running: usize = w.machines().iter().map(|node| w.running(node).len()).sum();
        assert_eq!(running, others.filter(|task| task.is_ready()).count(), "a task runs after the last copy began");
    }
}

fn run_until(w: &mut Stepper, wanted: MovePhase) {
    for _ in 0..20 {
        if phase(w) == wanted {
            return;
        }
        // The machines would end their tasks before the test sees this phase.
        if wanted == MovePhase::Stopping {
            obey(w, "node1");
            w.settle();
        } else {
            step(w);
        }
    }
    panic!("no {wanted:?}: {:?}", moves::find(&w.state, "data"));
}

/// Checks that both volumes and both services end up on this node.
fn assert_on(w: &mut Stepper, node: &str, what: &str) {
    (0..10).for_each(|_| step(w));
    for name in ["data", "log"] {
        let volume = w.state.volume(VolumeId::new(name)).unwrap();
        assert_eq!((volume.node_id.as_str(), &volume.moving), (node, &None), "{what}: {name}");
    }
    for service in ["db", "backup"] {
        assert_eq!(w.ready(service).iter().map(|task| &task.node_id).collect::<Vec<_>>(), [node], "{what}: {service}");
    }
}

#[test]
fn volumes_that_services_tie_together_move_as_one_and_only_two_nodes_know() {
    let mut w = world();
    let own_backup = Some(OwnBackup { target: "/backup".into(), started_ns: 9, version: None });
    let backed_up = VolumeFacts { backup_ns: 9, own_backup, ..with_files() };
    change_facts(&mut w, "node0", |facts| {
        _ = facts.volumes.get_or_insert_default().present.insert("data".into(), backed_up)
    });
    start(&mut w, "node1", MoveMode::Copy).unwrap();
    assert_eq!((orders(&w, "node0").outgoing.len(), orders(&w, "node1").incoming[0].volumes.len()), (1, 2));
    assert_eq!(moves::orders(&w.state, NodeId::new("node2")), None);
    run_until(&mut w, MovePhase::Switched);
    assert_eq!(orders(&w, "node1").incoming[0].volumes[0].created_ns, with_files().created_ns);
    assert_eq!(orders(&w, "node0").retire, [""; 0], "the target has not confirmed");
    run_until(&mut w, MovePhase::Done);
    assert_eq!(orders(&w, "node0").retire, ["data", "log"]);
    assert_on(&mut w, "node1", "moved");
    let listed =
        skep_domain::volumes::list(&w.state).into_iter().find(|view| view.name == "data" && view.node_id == "node1");
    assert_eq!(listed.and_then(|view| view.facts).unwrap().backup_ns, 9, "the last backup is still known");
    assert_eq!(w.plan().actions, []);
}

#[test]
fn a_lost_node_or_a_cancellation_at_each_step_leaves_the_services_with_their_data() {
    for at in [MovePhase::Copying, MovePhase::Stopping, MovePhase::LastCopy, MovePhase::Switched] {
        for lost in [Some("node0"), Some("node1"), None] {
            let (mut w, what) = (world(), format!("{lost:?} in {at:?}"));
            start(&mut w, "node1", MoveMode::Copy).unwrap();
            run_until(&mut w, at);
            match lost {
                Some(node) => {
                    w.set_connected(node, false);
                    w.rest(10);
                    w.set_connected(node, true);
                }
                None => match moves::cancel(&w.state, "data") {
                    Ok((actions, _)) => w.must(actions),
                    Err(error) => assert_eq!(at, MovePhase::Switched, "{error}"),
                },
            }
            assert_on(&mut w, if at == MovePhase::Switched { "node1" } else { "node0" }, &what);
        }
    }
}

#[test]
fn a_switch_that_the_log_has_accepted_for_one_volume_holds_for_all() {
    let mut w = world();
    start(&mut w, "node1", MoveMode::Copy).unwrap();
    run_until(&mut w, MovePhase::LastCopy);
    obey(&mut w, "node1");
    let is_about_log = |action: &Action| matches!(&action.kind, Some(action::Kind::Put(Object { kind: Some(object::Kind::Volume(volume)) })) if volume.id == "log");
    let accepted = w.plan().actions.into_iter().filter(is_about_log).collect();
    w.must(accepted);
    assert!(matches!(moves::cancel(&w.state, "data"), Err(MoveError::TooLate { .. })));
    assert_eq!(orders(&w, "node1").incoming[0].phase(), MovePhase::LastCopy);
    assert_on(&mut w, "node1", "partly switched");
}

#[test]
fn adoption_returns_to_the_source_while_the_target_is_lost_after_the_switch() {
    let mut w = world();
    start(&mut w, "node1", MoveMode::Copy).unwrap();
    run_until(&mut w, MovePhase::Switched);
    w.set_connected("node1", false);
    w.rest(10);
    assert_eq!(moves::view(&w.state, moves::find(&w.state, "log").unwrap()).waits_for, "node host-node1 is down");
    assert!(matches!(start(&mut w, "node2", MoveMode::Adopt), Err(MoveError::Moving { .. })));
    start(&mut w, "node0", MoveMode::Adopt).unwrap();
    assert_on(&mut w, "node0", "returned");
}

#[test]
fn an_adoption_that_may_leave_written_data_behind_has_to_be_forced() {
    let mut w = world();
    start(&mut w, "node1", MoveMode::Copy).unwrap();
    assert_on(&mut w, "node1", "moved");
    let is_retained = |view: &VolumeView| view.state() == VolumeState::Retained && view.node_id == "node0";
    assert_eq!(skep_domain::volumes::list(&w.state).into_iter().filter(is_retained).count(), 2);
    assert!(matches!(start(&mut w, "node2", MoveMode::Adopt), Err(MoveError::NoCopy { .. })));
    add_copy(&mut w, "node2", "data");
    start(&mut w, "node2", MoveMode::ForcedAdopt).unwrap();
    assert!(!orders(&w, "node2").incoming[0].images.is_empty(), "tasks would stop before their image has arrived");
    w.must(moves::cancel(&w.state, "data").unwrap().0);
    for is_connected in [true, false] {
        w.set_connected("node1", is_connected);
        w.rest(10);
        assert!(matches!(start(&mut w, "node2", MoveMode::Adopt), Err(MoveError::HasPrimary { .. })));
    }
    change_facts(&mut w, "node1", |facts| facts.volumes = Some(NodeVolumes::default()));
    let problem = &skep_domain::volumes::problems(&w.state)[0];
    assert!(problem.text.message.contains("node host-node0 has a retained copy from 1970"), "{problem:?}");
    assert!(matches!(start(&mut w, "node0", MoveMode::Adopt), Err(MoveError::Outdated { .. })));
    for (node, mode) in [("node0", MoveMode::ForcedAdopt), ("node2", MoveMode::Adopt)] {
        let target = w.state.node(NodeId::new(node)).unwrap();
        moves::start(&w.state, "data", &target, mode, "id", UnixTime::from_ns(w.now)).unwrap();
    }
    let empty = VolumeFacts { size_bytes: Some(0), ..with_files() };
    change_facts(&mut w, "node2", |facts| {
        _ = facts.volumes.get_or_insert_default().present.insert("data".into(), empty)
    });
    assert!(matches!(start(&mut w, "node2", MoveMode::Adopt), Err(MoveError::Empty { .. })));
    add_copy(&mut w, "node0", "data");
    assert!(matches!(start(&mut w, "node0", MoveMode::Adopt), Err(MoveError::TwoCopies { .. })));
}

#[test]
fn a_waiting_task_does_not_take_the_memory_of_a_task_that_moves_or_restarts() {
    for (cancelled_in, node) in
        [(Some(MovePhase::Stopping), "node0"), (Some(MovePhase::LastCopy), "node0"), (None, "node1")]
    {
        let mut w = world();
        let all = Some(*w.state.node(NodeId::new(node)).unwrap().description().resources());
        let reserve_all = |spec: &mut ServiceSpec| task(spec).resources.get_or_insert_default().reservations = all;
        w.update("db", reserve_all);
        assert_on(&mut w, "node0", "updated");
        start(&mut w, "node1", MoveMode::Copy).unwrap();
        run_until(&mut w, cancelled_in.unwrap_or(MovePhase::Switched));
        let mut rival = spec("another", 1);
        reserve_all(&mut rival);
        constrain(&mut rival, &format!("node.id=={node}"));
        w.create("another", rival).unwrap();
        w.settle();
        w.update("db", |db| task(db).force_update += 1);
        w.settle();
        if cancelled_in.is_some() {
            w.must(moves::cancel(&w.state, "data").unwrap().0);
        }
        assert_on(&mut w, node, &format!("cancelled in {cancelled_in:?}"));
        for updates in [0, 1] {
            w.fail(&w.ready("db")[0].id);
            w.settle();
            w.update("db", |db| task(db).force_update += updates);
            (0..10).for_each(|_| w.turn(1000, 5));
            assert_on(&mut w, node, &format!("restarted, with {updates} updates"));
        }
    }
}

#[test]
fn a_move_holds_room_on_its_target_while_it_copies() {
    for is_cancelled in [false, true] {
        let mut w = world();
        let all = Some(*w.state.node(NodeId::new("node1")).unwrap().description().resources());
        let reserve_all = |spec: &mut ServiceSpec| task(spec).resources.get_or_insert_default().reservations = all;
        w.update("db", reserve_all);
        assert_on(&mut w, "node0", "updated");
        start(&mut w, "node1", MoveMode::Copy).unwrap();
        let mut rival = spec("another", 1);
        reserve_all(&mut rival);
        constrain(&mut rival, "node.id==node1");
        w.create("another", rival).unwrap();
        w.settle();
        assert!(w.tasks("another")[0].is_blocked());
        if is_cancelled {
            w.must(moves::cancel(&w.state, "data").unwrap().0);
            w.settle();
        }
        assert_on(&mut w, if is_cancelled { "node0" } else { "node1" }, "with a rival");
        assert_eq!(w.ready("another").len(), usize::from(is_cancelled));
    }
}

#[test]
fn a_move_leaves_the_room_of_a_task_in_its_restart_delay() {
    let mut w = world();
    let all = Some(*w.state.node(NodeId::new("node1")).unwrap().description().resources());
    let reserve_all = |spec: &mut ServiceSpec| task(spec).resources.get_or_insert_default().reservations = all;
    w.update("db", reserve_all);
    assert_on(&mut w, "node0", "updated");
    let mut rival = spec("another", 1);
    reserve_all(&mut rival);
    constrain(&mut rival, "node.id==node1");
    task(&mut rival).restart.get_or_insert_default().delay_ns = Some(3600 * SECOND);
    w.start("another", rival);
    let id = w.tasks("another")[0].id.clone();
    w.fail(&id);
    w.settle();
    assert!(matches!(start(&mut w, "node1", MoveMode::Copy), Err(MoveError::NoPlace { .. })));
}

#[test]
fn on_a_full_network_a_volume_moves_only_to_a_node_with_an_address() {
    let mut w = world();
    w.create_network("net-id", "net", "10.9.0.0/28");
    w.update("db", |db| attach(db, "net-id"));
    assert_on(&mut w, "node0", "updated");
    // Three services, eight tasks and two nodes use all 13 addresses.
    for (name, replicas, node) in [("a", 6, "node0"), ("b", 1, "node1")] {
        let mut other = spec(name, replicas);
        attach(&mut other, "net-id");
        constrain(&mut other, &format!("node.id=={node}"));
        w.start(name, other);
    }
    w.update("a", |spec| scale(spec, 20));
    let refused = start(&mut w, "node2", MoveMode::Copy).unwrap_err().to_string();
    assert!(refused.contains("no free network address"), "{refused}");
    start(&mut w, "node1", MoveMode::Copy).unwrap();
    assert_on(&mut w, "node1", "moved");
}

#[test]
fn the_copy_from_before_a_move_is_needed_while_it_may_be_the_last_one() {
    type Change = fn(&mut Stepper);
    let table: [(&str, Change); 2] = [
        ("away", |world| world.set_connected("node1", false)),
        ("missing", |world| change_facts(world, "node1", |facts| facts.volumes = Some(NodeVolumes::default()))),
    ];
    let needed = |world: &Stepper| {
        let set = skep_plan::assignment::for_node(&world.state, NodeId::new("node0"));
        let Some(assignment::Kind::Node(own)) = &set[&(AssignmentKind::Node, "node0".to_owned())].kind else {
            panic!()
        };
        own.volumes.iter().filter(|claim| claim.needed && claim.may_be_lost && !claim.has_data).count()
    };
    for (what, change) in table {
        let mut w = world();
        start(&mut w, "node1", MoveMode::Copy).unwrap();
        assert_on(&mut w, "node1", what);
        assert_eq!(needed(&w), 0, "{what}");
        let before = w.state.clone();
        change(&mut w);
        w.rest(10);
        assert_eq!(needed(&w), 2, "{what}");
        assert!(skep_plan::assignment::Delta::between(&before, &w.state).affects(NodeId::new("node0")), "{what}");
        add_copy(&mut w, "node0", "data");
        assert_eq!(needed(&w), 2, "{what}, beside a new volume");
    }
}

#[test]
fn what_would_fail_is_refused_before_anything_changes() {
    type Change = fn(&mut Stepper);
    let table: [(Change, &str, &str); 8] = [
        (|world| add_copy(world, "node1", "log"), "node1", "skep volume rm host-node1/log"),
        (|_| {}, "node0", "is on node host-node0 already"),
        (
            |world| world.update("backup", |spec| constrain(spec, "node.id!=node1")),
            "node1",
            "service backup can't run on node",
        ),
        (
            |world| world.node("node1", |spec| spec.set_availability(Availability::Drain)),
            "node1",
            "not available for new tasks",
        ),
        (
            |world| {
                let mode = Some(service_spec::Mode::Global(Global {}));
                world.create("agent", ServiceSpec { mode, ..mounting("agent", &["data"]) }).unwrap();
            },
            "node1",
            "one volume data on each node",
        ),
        (|world| world.set_connected("node0", false), "node1", "node host-node0 of volume data is down"),
        (|world| world.set_connected("node1", false), "node1", "node host-node1 is down"),
        (
            |world| {
                let bind = Mount { r#type: MountType::Bind.into(), source: "/srv".into(), ..volume("") };
                world.update("db", |spec| container(spec).mounts.push(Mount { target: "/srv".into(), ..bind }));
            },
            "node1",
            "service db also uses /srv on node host-node0",
        ),
    ];
    for (change, node, expected) in table {
        let mut w = world();
        change(&mut w);
        w.rest(10);
        let error = start(&mut w, node, MoveMode::Copy).unwrap_err().to_string();
        assert!(error.contains(expected), "{error}");
    }
}

#[test]
fn a_volume_that_a_service_adds_during_a_move_is_not_left_behind() {
    let mut w = world();
    start(&mut w, "node1", MoveMode::Copy).unwrap();
    w.update("backup", |spec| *spec = mounting("backup", &["data", "dumps"]));
    w.rest(6);
    assert_on(&mut w, "node0", "grown");
    assert!(moves::find(&w.state, "data").unwrap().error.contains("another volume, dumps"));
}

#[test]
fn a_drain_stops_a_task_when_the_next_node_has_its_image_and_before_its_successor_starts() {
    type Change = fn(&mut Stepper);
    let table: [(&str, Change, bool); 4] = [
        ("the image arrives", |world| world.image_faults.clear(), true),
        ("the node is lost", |world| world.set_connected("node2", false), true),
        ("the image is missing", |world| _ = world.image_faults.insert("image:1".into(), ImageFault::Missing), false),
        ("nothing happens", |_| {}, false),
    ];
    for (what, change, is_stopped) in table {
        let mut w = world();
        w.node("node1", |spec| spec.set_availability(Availability::Pause));
        w.start("web", spec("web", 1));
        let old = w.ready("web").remove(0);
        assert_eq!(old.node_id, "node2");
        w.image_faults.insert("image:1".into(), ImageFault::Endless);
        w.node("node2", |spec| spec.set_availability(Availability::Drain));
        w.rest(6);
        assert!(w.state.task(old.id()).unwrap().is_ready(), "{what}: stopped without the image");
        change(&mut w);
        for round in 0..60 {
            if round == 30 {
                assert_eq!(w.state.task(old.id()).unwrap().in_service(), !is_stopped, "{what}");
                w.image_faults.clear();
            }
            w.change_leader();
            w.turn(2000, 1);
            let may_run = |task: &&Task| task.occupies_node() && task.desired_state() != TaskState::Ready;
            let reachable = w.tasks("web").iter().filter(may_run).filter(|task| w.is_connected(&task.node_id)).count();
            assert!(reachable <= 1, "{what}: {:#?}", w.tasks("web"));
        }
        assert_eq!(w.ready("web").iter().map(|task| &task.node_id).collect::<Vec<_>>(), ["node0"], "{what}");
    }
}

#[test]
fn a_drain_moves_volumes_to_a_node_that_can_take_them() {
    let fill = |world: &mut Stepper, node: &str| {
        let kind = Some(node_fault::Kind::Disk(DiskFault { state: DiskState::Full.into(), ..DiskFault::default() }));
        change_facts(world, node, |facts| facts.faults.push(NodeFault { since_ns: 0, kind }));
    };
    for (bad, good) in [("node1", "host-node2"), ("node2", "host-node1")] {
        for is_full in [true, false] {
            let mut w = world();
            if is_full {
                fill(&mut w, bad)
            } else {
                add_copy(&mut w, bad, "log")
            }
            let node = w.state.node(NodeId::new("node0")).unwrap();
            assert_eq!(moves::forecast(&w.state, &node, &[], UnixTime::from_ns(w.now)).moves[0].target, good);
        }
    }
}

#[test]
fn a_drain_names_what_cannot_leave_and_begins_only_after_its_moves() {
    for is_target_lost in [false, true] {
        let mut w = world();
        let (node, now) = (w.state.node(NodeId::new("node0")).unwrap(), UnixTime::from_ns(w.now));
        let others = [NodeId::new("node2").to_owned()];
        let (actions, forecast) = moves::start_drain(&w.state, &node, &others, true, "drain", now);
        let [planned] = &forecast.moves[..] else { panic!("{forecast:?}") };
        assert_eq!((planned.target.as_str(), planned.tasks.join(" ")), ("host-node1", "backup.1 db.1".to_owned()));
        w.must(actions);
        run_until(&mut w, MovePhase::LastCopy);
        w.set_connected("node1", !is_target_lost);
        assert_on(&mut w, if is_target_lost { "node0" } else { "node1" }, "drained");
        let availability = w.state.node(node.id()).unwrap().spec().availability();
        assert_eq!(availability == Availability::Active, is_target_lost);
    }
    let mut w = world();
    let mut pinned = spec("pinned", 1);
    constrain(&mut pinned, "node.id==node0");
    w.start("pinned", pinned);
    w.start("web", spec("web", 6));
    w.update("db", |spec| constrain(spec, "node.id==node0"));
    let node = w.state.node(NodeId::new("node0")).unwrap();
    let forecast = |world: &Stepper| moves::forecast(&world.state, &node, &[], UnixTime::from_ns(world.now));
    let stranded = |world: &Stepper| forecast(world).stranded.into_iter().map(|one| one.task).collect::<Vec<_>>();
    assert_eq!(stranded(&w), ["backup.1", "db.1", "pinned.1"]);
    w.node("node0", |spec| spec.set_availability(Availability::Drain));
    w.rest(6);
    assert_eq!(stranded(&w), ["backup.1", "db.1"], "a second drain still sees the tasks that wait for the node");
    // The tasks of web have to be verified, and the others get time to find a node.
    w.rest(24);
    let lacking: Vec<_> = forecast(&w).shortfalls.into_iter().map(|one| (one.service, one.is_stuck)).collect();
    assert_eq!(lacking, ["backup", "db", "pinned"].map(|name| (name.to_owned(), true)));
}

#[test]
fn a_drain_with_moves_stops_no_task_whose_data_has_arrived_since() {
    let mut w = world();
    let start_on = |world: &mut Stepper, name: &str, node: &str| {
        let mut spec = mounting(name, &[name]);
        constrain(&mut spec, &format!("node.id=={node}"));
        world.start(name, spec);
        obey(world, node);
        world.update(name, |spec| task(spec).placement = None);
    };
    start_on(&mut w, "other", "node2");
    let (node, now) = (w.state.node(NodeId::new("node0")).unwrap(), UnixTime::from_ns(w.now));
    w.must(moves::start_drain(&w.state, &node, &[], true, "drain", now).0);
    let refused = moves::start(&w.state, "other", &node, MoveMode::Copy, "move", now).unwrap_err();
    assert_eq!(refused.to_string(), "node host-node0 is being drained");
    w.turn(500, 1);
    start_on(&mut w, "late", "node0");
    for _ in 0..20 {
        ["node0", "node1", "node2"].into_iter().for_each(|node| obey(&mut w, node));
        w.turn(500, 1);
    }
    assert_eq!((phase(&w), w.ready("late").len()), (MovePhase::Done, 1));
}

#[test]
fn a_move_interrupts_no_job() {
    let mut w = world();
    start(&mut w, "node1", MoveMode::Copy).unwrap();
    let mode = Some(service_spec::Mode::ReplicatedJob(ReplicatedJob { max_concurrent: 1, total_completions: 1 }));
    w.start("migrate", ServiceSpec { mode, ..mounting("migrate", &["data"]) });
    let running = w.ready("migrate");
    run_until(&mut w, MovePhase::Failed);
    assert_eq!(start(&mut w, "node1", MoveMode::Copy), Err(MoveError::JobRuns("migrate".into())));
    assert_eq!(w.ready("migrate"), running);
}

fn stored(w: &Stepper, name: &str) -> Volume {
    Volume::clone(&w.state.volume(VolumeId::new(name)).unwrap())
}

fn snapshot_id(choice: &Choice) -> Option<&str> {
    match &choice.copy.as_ref()?.place {
        Place::Repository { snapshot, .. } => Some(snapshot),
        Place::Node(..) => None,
    }
}

#[test]
fn a_recovery_takes_the_newest_copy_whose_origin_is_known() {
    let (mut w, version) =
        (world(), |identity: u32, epoch, generation| DataVersion::of_lineage(identity, epoch, generation));
    assert!(LostVolumes::of(&w.state, "data").unwrap_err().message.contains("needs no recovery"));
    // The volumes were on node1 before. Both nodes lie about the version, and node2 has never had the volumes.
    for name in ["data", "log"] {
        let copies = vec![CopyRecord { node_id: "node1".into(), version: Some(version(1, 1, 5)) }];
        w.must(vec![Action::put(Volume { copies, data_version: Some(version(1, 2, 3)), ..stored(&w, name) })]);
        for (node, claimed) in [("node1", version(1, 1, 99)), ("node2", version(1, 9, 1))] {
            change_facts(&mut w, node, |facts| {
                let report = facts.volumes.get_or_insert_default();
                report.retained.insert(name.to_owned(), 1);
                report.retained_versions.insert(name.to_owned(), claimed);
            });
        }
    }
    w.remove_node("node0");
    let plan = |world: &Stepper, snapshots: Result<Option<DataVersion>, &str>| {
        let snapshot = |version| vec![ListedSnapshot { id: "1".into(), started_ns: world.now, version }];
        let snapshots = snapshots.map(snapshot).map_err(str::to_owned);
        let listed =
            ListedRepository { volume: "data".into(), target: "/backup".into(), is_of_swarm: false, snapshots };
        LostVolumes::of(&world.state, "data")?.plan(&[listed], None, &[])
    };
    for (what, of_snapshot, is_chosen) in [
        ("made before the move", Some(version(1, 1, 5)), false),
        ("beyond what node1 can have", Some(version(1, 1, 6)), true),
        ("made after the move", Some(version(1, 2, 1)), true),
        ("of another volume", Some(version(2, 7, 1)), false),
        ("without a version", None, false),
    ] {
        let planned = plan(&w, Ok(of_snapshot)).unwrap();
        assert_eq!((planned.node.id.as_str(), planned.choices.len()), ("node1", 2), "{what}");
        assert_eq!(snapshot_id(&planned.choices["data"]).is_some(), is_chosen, "{what}");
        assert_eq!(planned.displaced.contains("data"), is_chosen, "{what}");
        assert!(planned.warnings.iter().any(|warning| warning.contains("origin is unknown")), "{:?}", planned.warnings);
    }
    // A snapshot that claims more than the primary has reported does not beat a copy that is as new as that.
    let own_backup = Some(OwnBackup { target: "/backup".into(), started_ns: 1, version: Some(version(1, 1, 4)) });
    w.must(vec![Action::put(Volume { own_backup, ..stored(&w, "data") })]);
    assert_eq!(snapshot_id(&plan(&w, Ok(Some(version(1, u64::MAX, 1)))).unwrap().choices["data"]), None);
    // A repository that can't be read counts only if it has something newer.
    plan(&w, Err("no answer")).unwrap();
    let own_backup = Some(OwnBackup { target: "/backup".into(), started_ns: 1, version: Some(version(1, 2, 1)) });
    w.must(vec![Action::put(Volume { own_backup, ..stored(&w, "data") })]);
    assert!(plan(&w, Err("no answer")).unwrap_err().message.contains("can't be read"));
}

#[test]
fn a_recovery_takes_only_the_recorded_snapshot_of_the_swarm() {
    let mut w = world();
    w.remove_node("node0");
    let backups = Some(SwarmBackups { settings: Some(BackupSettings::default()), ..SwarmBackups::default() });
    w.must(vec![Action::put(Cluster { backups, ..Cluster::clone(&w.state.cluster().unwrap()) })]);
    for name in ["data", "log"] {
        let swarm_backup = Some(BackupResult { good_ns: 7, snapshot: format!("{name}1"), ..BackupResult::default() });
        w.must(vec![Action::put(Volume { swarm_backup, ..stored(&w, name) })]);
    }
    // All snapshots claim a time in the future.
    let listed = |volume: &str, ids: &[&str]| {
        let snapshot = |id: &&str| ListedSnapshot { id: (*id).into(), started_ns: w.now + SECOND, version: None };
        let snapshots = Ok(ids.iter().map(snapshot).collect());
        ListedRepository { volume: volume.into(), target: "/backup".into(), is_of_swarm: true, snapshots }
    };
    let plan = |ids: &[&str], named: &[String]| {
        LostVolumes::of(&w.state, "data")?.plan(&[listed("data", ids), listed("log", &["log1"])], None, named)
    };
    let planned = plan(&["data1", "forged"], &[]).unwrap();
    assert_eq!(snapshot_id(&planned.choices["data"]), Some("data1"));
    assert_eq!(planned.choices["data"].copy.as_ref().unwrap().content_ns, 7);
    assert!(planned.warnings[0].contains("--snapshot forged data"), "{:?}", planned.warnings);
    for ids in [&["data0"][..], &[]] {
        assert!(plan(ids, &[]).unwrap_err().message.contains("is not in its repository"), "{ids:?}");
    }
    let named = ["data".to_owned()];
    assert_eq!(snapshot_id(&plan(&["data0"], &named).unwrap().choices["data"]), Some("data0"));
    assert!(plan(&["data0", "data1"], &named).is_err() && plan(&["forged"], &named).is_err());
}

#[test]
fn a_recovery_adopts_all_its_volumes_or_none() {
    let mut w = world();
    let names = ["data", "log"].map(str::to_owned);
    let sources =
        names.clone().map(|name| (name, RecoverySource { copy: Some(recovery_source::Copy::Empty(true)) })).into();
    let adopt = |world: &Stepper| {
        let target = world.state.node(NodeId::new("node1")).unwrap();
        moves::recovery::start(&world.state, &sources, &target, "recovery", UnixTime::from_ns(world.now))
    };
    change_facts(&mut w, "node0", |facts| _ = facts.volumes.get_or_insert_default().present.remove("data"));
    assert!(matches!(adopt(&w), Err(MoveError::NotLost { volume, .. }) if volume == "log"));
    w.remove_node("node0");
    let (actions, record) = adopt(&w).unwrap();
    assert_eq!(record.volumes, names);
    w.must(actions);
    assert!(names.iter().all(|name| moves::find(&w.state, name).as_ref() == Some(&record)));
}

#[test]
fn a_restore_stops_all_users_before_the_switch_and_survives_changes_of_the_leader() {
    let mut w = world();
    let plain = VolumeFacts { is_plain: true, ..with_files() };
    change_facts(&mut w, "node0", |facts| {
        _ = facts.volumes.get_or_insert_default().present.insert("data".into(), plain)
    });
    let source = RecoverySource { copy: Some(recovery_source::Copy::Snapshot(SnapshotSource::default())) };
    let restore = |world: &Stepper| {
        moves::recovery::start_restore(&world.state, ("data", &source), "restore", UnixTime::from_ns(world.now))
    };
    let earlier = w.running("node0");
    w.must(restore(&w).unwrap().0);
    assert!(restore(&w).is_err(), "a second restore waits for the first");
    w.turn(500, 3);
    assert_eq!(w.running("node0"), earlier, "the services run while the snapshot is read");
    for _ in 0..20 {
        step(&mut w);
        let is_switched = matches!(phase(&w), MovePhase::Switched | MovePhase::Done);
        assert!(!is_switched || w.running("node0").iter().all(|task| !earlier.contains(task)));
    }
    assert_eq!(phase(&w), MovePhase::Done);
    assert_on(&mut w, "node0", "after the restore");
}

#[test]
fn a_stack_leaves_room_for_other_backups_and_those_that_wait_are_a_condition() {
    use skep_domain::volumes::swarm_backups;
    use skep_health::conditions;

    let mut w = world();
    let of_node = Volume { node_id: "node0".into(), has_data: true, ..Volume::default() };
    for id in ["a_1", "a_2", "a_3"] {
        w.must(vec![Action::put(Volume { id: id.into(), stack: id[..1].into(), ..of_node.clone() })]);
    }
    // The others have had a backup since.
    let result = Some(BackupResult { ended_ns: w.now + 1, ..BackupResult::default() });
    for name in ["data", "log"] {
        let volume = Volume::clone(&w.state.volume(VolumeId::new(name)).unwrap());
        w.must(vec![Action::put(Volume { swarm_backup: result.clone(), ..volume })]);
    }
    let (now, later) = (w.now, UnixTime::from_ns(w.now + 3600 * SECOND));
    w.change_cluster(|cluster| {
        cluster.backups = Some(SwarmBackups { round: 1, round_ns: now, ..SwarmBackups::default() })
    });
    let ids = |parts: &[swarm_backups::BackupPart]| parts.iter().map(|part| part.id().to_owned()).collect::<Vec<_>>();
    let running = swarm_backups::due(&w.state, UnixTime::from_ns(now), &[]);
    assert_eq!(ids(&running), ["a_1", "a_2", "data"]);
    assert_eq!(ids(&swarm_backups::due(&w.state, later, &running)), [""], "the state needs no place");

    let is_reported = |world: &Stepper| {
        let report = conditions::of_swarm(&world.state, &conditions::Observations::default());
        report.conditions.iter().any(|condition| condition.message.contains("backup of volume log did not finish"))
    };
    assert!(!is_reported(&w));
    let change = BackupChange { kind: Some(backup_change::Kind::BeginRound(2)), volume: String::new() };
    w.must(Vec::from_iter(swarm_backups::change(&w.state, &change, later).unwrap()));
    assert!(is_reported(&w));

    let of_global = Volume { id: "agent.node0:x".into(), kind: VolumeKind::Slot.into(), ..of_node };
    assert!(swarm_backups::is_needed_after_restore(&w.state, &of_global));
}

#[test]
fn the_backups_of_a_swarm_follow_a_volume_and_are_repeated_after_a_failure() {
    use backup_change::Kind;
    use skep_domain::volumes::swarm_backups;

    let mut w = world();
    let change = |world: &mut Stepper, volume: &str, kind| {
        let change = BackupChange { kind: Some(kind), volume: volume.into() };
        swarm_backups::change(&world.state, &change, UnixTime::from_ns(world.now))
            .map(|action| world.must(Vec::from_iter(action)))
    };
    let due = |world: &Stepper, minutes: i64| {
        let due = swarm_backups::due(&world.state, UnixTime::from_ns(world.now + minutes * 60 * SECOND), &[]);
        due.iter().map(|part| part.id().to_owned()).collect::<Vec<_>>()
    };
    for (name, labels) in [("own", [].into()), ("shop_key", [(skep_proto::STACK_LABEL.into(), "shop".into())].into())] {
        let spec = SecretSpec { annotations: Some(Annotations { name: name.into(), labels }), ..SecretSpec::default() };
        w.must(vec![Action::put(Secret { id: name.into(), meta: None, spec: Some(spec) })]);
    }
    let enable = |target: &str, secret: &str| {
        let (target, secret, schedule) = (target.into(), secret.into(), "0 3 * * *".into());
        Kind::Enable(BackupSettings { target, secret, schedule, ..BackupSettings::default() })
    };
    assert!(matches!(change(&mut w, "", enable("/a", "shop_key")), Err(swarm_backups::Error::SecretOfStack(_))));
    change(&mut w, "", enable("/a", "own")).unwrap();
    assert_eq!(due(&w, 0), ["data", "log"]);
    let good = BackupResult { round: 1, ended_ns: w.now, good_ns: 7, snapshot: "a".repeat(64), ..Default::default() };
    change(&mut w, "", Kind::Result(BackupResult { is_interim: true, ..good.clone() })).unwrap();
    assert_eq!(due(&w, 60), ["data", "log"]);
    change(&mut w, "data", Kind::Result(good.clone())).unwrap();
    change(&mut w, "log", Kind::Result(BackupResult { snapshot: "a".into(), ..good.clone() })).unwrap();
    assert_eq!(swarm_backups::parts(&w.state)[2].result.good_ns, 0, "a prefix could name another snapshot");
    change(&mut w, "log", Kind::Result(BackupResult { error: "\x1b[2J".into(), good_ns: 0, ..good.clone() })).unwrap();
    assert_eq!(due(&w, 0), [""], "the state has to name the snapshots of the volumes");
    change(&mut w, "", Kind::Result(good)).unwrap();
    start(&mut w, "node1", MoveMode::Copy).unwrap();
    (0..30).for_each(|_| step(&mut w));
    assert_eq!((due(&w, 0).len(), due(&w, 30)), (0, vec!["log".to_owned()]));
    let parts = swarm_backups::parts(&w.state);
    assert!(parts[1].result.good_ns == 7 && !parts[2].result.error.contains('\x1b'));
    change(&mut w, "", enable("/b", "own")).unwrap();
    assert!(swarm_backups::parts(&w.state).iter().all(|part| part.is_pending && part.result.good_ns == 0));
    w.change_cluster(|cluster| swarm_backups::after_restore(cluster, None));
    assert!(due(&w, 30).is_empty());
}
