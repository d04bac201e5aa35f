//! Updates of services that have tasks without a node.

use UpdateOrder::{StartFirst, StopFirst};
use UpdateState::{Completed, Paused};
use skep_plan::progress;

use super::*;

type Change = fn(&mut ServiceSpec);

pub(super) fn reserve(spec: &mut ServiceSpec, gibibytes: i64) {
    let reservations = Some(Resources { memory_bytes: gibibytes << 30, ..Resources::default() });
    task(spec).resources = Some(ResourceRequirements { reservations, ..ResourceRequirements::default() });
}

fn with_policy(mut spec: ServiceSpec, order: UpdateOrder, parallelism: u64) -> ServiceSpec {
    spec.update = Some(UpdateConfig { parallelism, order: order.into(), ..UpdateConfig::default() });
    spec
}

fn new_image(spec: &mut ServiceSpec) {
    container(spec).image = "image:2".into();
}

/// The number of ready tasks of `web` with the new image.
fn updated(w: &Stepper) -> usize {
    w.ready("web").iter().filter(|task| w.state.spec_of(task).unwrap().container().image == "image:2").count()
}

fn state(w: &Stepper) -> UpdateState {
    w.service("web").update_status().state().for_clients()
}

/// The tasks of `web` that its progress names, each with its reason.
fn unplaced(w: &Stepper) -> Vec<String> {
    let progress = progress::of(&w.state, &w.service("web"));
    assert!(progress.unplaced.is_empty() || (!progress.converged && progress.stopped.is_empty()), "{progress:?}");
    progress.unplaced.iter().map(|task| format!("{}: {}", task.name, task.error)).collect()
}

/// Runs an update of `web` to its end. Returns the smallest number of ready tasks.
fn run_update(w: &mut Stepper) -> usize {
    let mut fewest = usize::MAX;
    for _ in 0..80 {
        w.turn(250, 2);
        fewest = fewest.min(w.ready("web").len());
        assert!(state(w) != UpdateState::Updating || unplaced(w).is_empty(), "a result before the end");
    }
    assert!(w.plan().actions.is_empty());
    fewest
}

#[test]
fn four_replicas_on_three_places_are_updated() {
    let limits: [(&str, Change); 3] = [
        ("max replicas", |spec| task(spec).placement = Some(Placement { max_replicas: 1, ..Placement::default() })),
        ("host-mode port", |spec| spec.endpoint = published(9000, PublishMode::Host)),
        ("insufficient resources", |spec| reserve(spec, 6)),
    ];
    for (reason, limit) in limits {
        for (replicas, order, parallelism) in [(4, StopFirst, 1), (4, StartFirst, 1), (9, StopFirst, 2)] {
            let what = format!("{reason}, {replicas} replicas, {order:?}");
            let mut w = world(3);
            let mut wanted = with_policy(spec("web", replicas), order, parallelism);
            limit(&mut wanted);
            w.start("web", wanted);
            assert_eq!(unplaced(&w).len() as u64, replicas - 3, "{what}");
            w.update("web", new_image);
            assert!(unplaced(&w).is_empty(), "{what}: the update has not started");
            assert_eq!(run_update(&mut w) as u64, 3 - parallelism, "{what}");
            assert_eq!((updated(&w), state(&w)), (3, Completed), "{what}");
            let named = unplaced(&w);
            assert!(named.len() as u64 == replicas - 3 && named[0].contains(reason), "{what}: {named:?}");
            w.add_node("node3");
            w.rest(3);
            assert_eq!((updated(&w), unplaced(&w).len() as u64), (4, replicas - 4), "{what}");
        }
    }
}

/// With a volume, a second task on the node would be a second writer.
#[test]
fn a_task_that_stops_counts_for_the_limit_of_its_node() {
    for (nodes, replicas, order, fewest_ready) in
        [(1, 2, StopFirst, 0), (3, 3, StopFirst, 2), (3, 5, StopFirst, 2), (3, 5, StartFirst, 2), (4, 3, StartFirst, 3)]
    {
        let what = format!("{replicas} replicas on {nodes} nodes, {order:?}");
        let mut w = world(nodes);
        let mut wanted = with_policy(spec("web", replicas), order, 1);
        task(&mut wanted).placement = Some(Placement { max_replicas: 1, ..Placement::default() });
        w.start("web", wanted);
        w.update("web", new_image);
        for _ in 0..120 {
            w.settle();
            assert!(
                w.state
                    .nodes()
                    .filter_map(|node| w.state.usage(node.id()))
                    .all(|usage| usage.tasks as usize - usage.prepared.len() <= 1),
                "{what}"
            );
            assert!(w.ready("web").len() >= fewest_ready, "{what}");
            w.turn(250, 1);
        }
        assert_eq!((updated(&w), state(&w)), (nodes.min(replicas as usize), Completed), "{what}");
    }
}

#[test]
fn a_specification_without_any_node_stops_no_task() {
    let mistakes: [(&str, Change); 3] = [
        ("insufficient resources", |spec| reserve(spec, 9)),
        ("constraints", |spec| constrain(spec, "node.labels.zone==typo")),
        ("unsupported platform", |spec| {
            let platforms = vec![Platform { architecture: "s390x".into(), os: "linux".into() }];
            task(spec).placement = Some(Placement { platforms, ..Placement::default() });
        }),
    ];
    for (reason, mistake) in mistakes {
        for (replicas, order, parallelism) in [(1, StopFirst, 1), (3, StopFirst, 0), (3, StartFirst, 1)] {
            let what = format!("{reason}, {replicas} replicas, {order:?}");
            let mut w = world(3);
            let wanted = with_policy(web(replicas), order, parallelism);
            w.start("web", wanted.clone());
            let before = w.ready("web");
            w.update("web", mistake);
            run_update(&mut w);
            assert_eq!((w.ready("web"), state(&w)), (before.clone(), Paused), "{what}");
            let named = unplaced(&w);
            assert_eq!(named.len() as u64, replicas, "{what}");
            assert!(named[0].starts_with("web.1: not updated") && named[0].contains(reason), "{what}: {named:?}");
            w.update("web", |spec| *spec = wanted);
            w.rest(3);
            assert_eq!(w.ready("web"), before, "{what}");
            assert!(progress::of(&w.state, &w.service("web")).converged, "{what}");
        }
    }
}

#[test]
fn only_as_many_tasks_stop_as_have_room_for_a_successor() {
    for parallelism in [0, 1, 2] {
        let mut w = world(3);
        let mut wanted = with_policy(web(3), StopFirst, parallelism);
        reserve(&mut wanted, 1);
        w.start("web", wanted);
        let mut other = spec("other", 3);
        reserve(&mut other, 5);
        w.start("other", other);
        w.add_node("node3");
        w.update("web", |spec| {
            new_image(spec);
            reserve(spec, 6);
        });
        assert_eq!(run_update(&mut w), 2, "parallelism {parallelism}");
        assert_eq!((w.ready("web").len(), updated(&w), unplaced(&w).len(), state(&w)), (3, 1, 2, Paused));
        // The update continues without a request.
        w.remove("other");
        run_update(&mut w);
        assert_eq!((updated(&w), unplaced(&w).len(), state(&w)), (3, 0, Completed), "parallelism {parallelism}");
    }
}

#[test]
fn waiting_tasks_of_another_service_do_not_get_the_room_of_an_update() {
    let mut w = world(3);
    for name in ["web", "other"] {
        let mut wanted = spec(name, 3);
        reserve(&mut wanted, 6);
        w.start(name, wanted);
    }
    w.update("web", new_image);
    assert_eq!((run_update(&mut w), updated(&w), state(&w)), (2, 3, Completed));
}

#[test]
fn one_node_does_not_block_the_update_of_a_global_service() {
    type Event = fn(&mut Stepper);
    let fill: Event = |world| {
        let mut other = spec("other", 1);
        reserve(&mut other, 5);
        constrain(&mut other, "node.id==node0");
        world.start("other", other);
    };
    let pause: Event = |world| world.node("node0", |node| node.availability = Availability::Pause.into());
    let resume: Event = |world| world.node("node0", |node| node.availability = Availability::Active.into());
    let (fail, repair): (Event, Event) =
        (|world| world.set_connected("node0", false), |world| world.set_connected("node0", true));
    // What the service reserves at first, the fault and its repair; the number of ready tasks, and the reason.
    let table: [(i64, Event, Event, usize, &str); 4] = [
        (4, fill, |world| world.remove("other"), 2, "insufficient resources"),
        (1, fill, |world| world.remove("other"), 3, "not updated:"),
        (1, pause, resume, 3, "not available for new tasks"),
        (1, fail, repair, 2, "down"),
    ];
    for (reserved, fault, repair, ready, reason) in table {
        let mut w = world(3);
        let mut wanted = ServiceSpec { mode: Some(service_spec::Mode::Global(Global {})), ..web(1) };
        reserve(&mut wanted, reserved);
        if reserved > 3 {
            fault(&mut w);
        }
        w.start("web", wanted);
        if reserved <= 3 {
            fault(&mut w);
        }
        // The update reaches a node that has just failed before the managers know that.
        w.update("web", |spec| {
            new_image(spec);
            reserve(spec, 4);
        });
        run_update(&mut w);
        assert_eq!((updated(&w), w.ready("web").len()), (2, ready), "{reason}");
        let named = unplaced(&w);
        assert!(
            matches!(&named[..], [one] if one.starts_with("web.host-node0: ") && one.contains(reason)),
            "{named:?}"
        );
        repair(&mut w);
        run_update(&mut w);
        assert_eq!((updated(&w), state(&w)), (3, Completed), "{reason}");
        assert!(progress::of(&w.state, &w.service("web")).converged, "{reason}");
    }
}

#[test]
fn a_node_that_has_left_does_not_make_a_global_update_incomplete() {
    let mut w = world(3);
    w.start("web", ServiceSpec { mode: Some(service_spec::Mode::Global(Global {})), ..web(1) });
    w.leave("node0");
    w.rest(3);
    w.update("web", new_image);
    run_update(&mut w);
    assert_eq!((updated(&w), unplaced(&w).len(), state(&w)), (2, 0, Completed));
}

#[test]
fn an_update_waits_for_a_daemon_that_restarts() {
    let mut w = world(1);
    w.start("web", web(1));
    w.cut_off("node0", PortAnswer::Refused);
    w.rest(10);
    w.update("web", new_image);
    assert_eq!((run_update(&mut w), state(&w)), (1, UpdateState::Updating));
    w.set_connected("node0", true);
    run_update(&mut w);
    assert_eq!((updated(&w), state(&w)), (1, Completed));
}

#[test]
fn a_new_constraint_moves_tasks_one_at_a_time_and_a_lost_label_stops_them() {
    let mut w = world(3);
    w.node("node0", |node| node.annotations = labelled(&[("zone", "a")]));
    w.start("web", web(3));
    let mut changed = w.service("web").spec().clone();
    constrain(&mut changed, "node.labels.zone==a");
    assert_eq!(skep_domain::services::target::tasks_to_replace(&w.state, &w.service("web"), &changed), 2);
    w.update("web", |spec| *spec = changed);
    assert!(!progress::of(&w.state, &w.service("web")).converged);
    assert_eq!((run_update(&mut w), state(&w)), (2, Completed));
    assert!(w.ready("web").iter().all(|task| task.node_id == "node0"));
    w.node("node0", |node| node.annotations = None);
    w.rest(8);
    assert_eq!((w.ready("web").len(), unplaced(&w).len()), (0, 3));
}

#[test]
fn a_global_service_without_any_node_has_a_result() {
    let mut w = world(2);
    let mut wanted = ServiceSpec { mode: Some(service_spec::Mode::Global(Global {})), ..web(1) };
    constrain(&mut wanted, "node.labels.zone==typo");
    w.start("web", wanted);
    assert_eq!(unplaced(&w), ["web: no suitable node (scheduling constraints not satisfied on 2 nodes)"]);
}

#[test]
fn waiting_tasks_of_several_services_fill_a_new_node_in_one_round() {
    type Limit = fn(&mut ServiceSpec);
    let table: [(&str, Limit, [usize; 2]); 4] = [
        ("none", |_| {}, [3, 20]),
        ("memory", |spec| reserve(spec, 1), [3, 5]),
        ("replicas", |spec| task(spec).placement.get_or_insert_default().max_replicas = 2, [2, 2]),
        ("port", |spec| spec.endpoint = published(8000, PublishMode::Host), [1, 0]),
    ];
    for (what, limit, expected) in table {
        let mut w = Stepper::new(0);
        for (name, replicas) in [("a", 3), ("b", 20)] {
            let mut wanted = spec(name, replicas);
            limit(&mut wanted);
            w.create(name, wanted).unwrap();
        }
        w.settle();
        w.add_node("node0");
        let plan = w.plan();
        w.must(plan.actions);
        let placed = ["a", "b"].map(|name| w.tasks(name).iter().filter(|task| task.occupies_node()).count());
        assert_eq!(placed, expected, "{what}");
    }
}

#[test]
fn an_unrelated_label_does_not_stop_the_task_that_an_update_keeps() {
    let mut w = Stepper::new(1);
    w.start("web", spec("web", 1));
    w.update("web", |spec| constrain(spec, "node.labels.typo==1"));
    w.rest(10);
    w.node("node0", |node| node.annotations = labelled(&[("unrelated", "1")]));
    w.rest(10);
    assert_eq!(w.ready("web").len(), 1);
}

#[test]
fn a_run_without_a_node_takes_the_corrected_reservation_of_its_job() {
    let (mut w, mut job) = (Stepper::new(1), spec("job", 1));
    job.mode = Some(service_spec::Mode::ReplicatedJob(ReplicatedJob { max_concurrent: 1, total_completions: 1 }));
    job.annotations.get_or_insert_default().labels = fixtures::map(&[("skep.schedule", "* * * * *")]);
    reserve(&mut job, 50);
    w.create("job", job).unwrap();
    (0..65).for_each(|_| w.turn(1000, 5));
    assert_eq!(w.state.pending_tasks().count(), 1);
    w.update("job", |job| reserve(job, 1));
    w.rest(3);
    assert_eq!(w.ready("job").len(), 1);
}
