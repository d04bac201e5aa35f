//! Rolling updates and rollbacks.

use skep_sim::ImageFault;

use super::*;

fn updated(replicas: u64, config: UpdateConfig) -> Stepper {
    let mut w = world(3);
    let mut wanted = web(replicas);
    wanted.update = Some(config);
    w.start("web", wanted);
    w.update("web", |spec| container(spec).image = "image:2".into());
    w
}

fn state(w: &Stepper) -> UpdateState {
    w.service("web").update_status().state()
}

fn new_ones(w: &Stepper) -> usize {
    let version = w.service("web").spec_version;
    w.ready("web").iter().filter(|task| task.spec_version == version).count()
}

#[test]
fn a_rolling_update_stops_one_task_at_a_time() {
    let mut w = updated(4, UpdateConfig { parallelism: 1, ..UpdateConfig::default() });
    for _ in 0..100 {
        w.turn(100, 2);
        assert!(w.ready("web").len() >= 3);
        for slot in 1..=4 {
            let alive = w
                .tasks("web")
                .iter()
                .filter(|task| task.slot == slot && !task.is_prepared() && !task.observed().is_terminal())
                .count();
            assert!(alive <= 1, "the next task of slot {slot} waits for the end of the last one");
        }
    }
    assert_eq!(new_ones(&w), 4);
    assert_eq!(state(&w), UpdateState::Updating, "the last one is still monitored");
    w.rest(12);
    assert_eq!(state(&w), UpdateState::Completed);
}

#[test]
fn start_first_keeps_all_replicas_running() {
    let order = UpdateOrder::StartFirst.into();
    let mut w = updated(3, UpdateConfig { parallelism: 2, order, ..UpdateConfig::default() });
    for _ in 0..60 {
        w.turn(100, 2);
        assert!(w.ready("web").len() >= 3);
    }
    w.rest(12);
    assert_eq!((new_ones(&w), state(&w)), (3, UpdateState::Completed));
}

#[test]
fn the_delay_lies_between_two_steps() {
    let mut w = updated(3, UpdateConfig { parallelism: 1, delay_ns: 8 * SECOND, ..UpdateConfig::default() });
    w.rest(4);
    assert_eq!(new_ones(&w), 1);
    w.rest(14);
    assert_eq!(new_ones(&w), 1);
    w.rest(7);
    assert_eq!(new_ones(&w), 2);
}

#[test]
fn a_failing_update_pauses_and_leaves_the_rest_alone() {
    let mut w = world(3);
    w.start("web", web(3));
    w.image_faults.insert("image:2".into(), ImageFault::Failing);
    w.update("web", |spec| container(spec).image = "image:2".into());
    w.rest(40);
    assert_eq!(state(&w), UpdateState::Paused);
    assert_eq!(w.ready("web").len(), 2);
    let status = w.service("web").update_status.clone().unwrap();
    assert!(
        status.message.starts_with("update paused due to failure or early termination of task t"),
        "{}",
        status.message
    );
}

#[test]
fn a_change_during_an_update_does_not_make_its_rollback_spread_the_failed_version() {
    let changes: [fn(&mut ServiceSpec); 3] = [
        |spec| scale(spec, 5),
        |spec| spec.annotations.get_or_insert_default().labels = fixtures::map(&[("a", "b")]),
        |_| {},
    ];
    for change in changes {
        let failure_action = FailureAction::Rollback.into();
        let mut w = updated(4, UpdateConfig { parallelism: 1, failure_action, ..UpdateConfig::default() });
        w.image_faults.insert("image:2".into(), ImageFault::Failing);
        // The first task stops when the node of its successor has the image.
        w.turn(10, 5);
        let working = w.ready("web");
        w.update("web", change);
        w.rest(40);
        assert_eq!((state(&w), w.ready("web").len()), (UpdateState::RollbackCompleted, 4));
        assert!(working.iter().all(|task| w.ready("web").contains(task)));
    }
}

#[test]
fn an_update_that_cannot_come_up_ends_in_one_result() {
    use FailureAction::{Continue, Pause, Rollback};
    use UpdateOrder::{StartFirst, StopFirst};
    use UpdateState::{Completed, Paused, RollbackCompleted};
    // The failure action with its ratio, the number of ended tasks that are kept, and whether the health check fails.
    for (action, ratio, order, history, unhealthy, expected, ready) in [
        (Rollback, 0.25, StopFirst, 5, false, RollbackCompleted, 5),
        (Rollback, 0.25, StopFirst, 0, true, RollbackCompleted, 5),
        (Rollback, 0.25, StartFirst, 5, true, RollbackCompleted, 5),
        (Pause, 0.25, StopFirst, 5, true, Paused, 3),
        (Pause, 0.25, StartFirst, 0, false, Paused, 5),
        (Pause, 1.0, StopFirst, 5, false, Completed, 0),
        (Continue, 0.0, StopFirst, 5, true, Completed, 0),
        (Continue, 0.0, StartFirst, 0, false, Completed, 5),
    ] {
        let mut w = world(3);
        w.change_cluster(|cluster| cluster.spec.as_mut().unwrap().task_history_limit = Some(history));
        let mut wanted = web(5);
        wanted.update = Some(UpdateConfig {
            parallelism: 1,
            failure_action: action.into(),
            max_failure_ratio: ratio,
            order: order.into(),
            ..UpdateConfig::default()
        });
        w.start("web", wanted);
        w.image_faults.insert("image:2".into(), if unhealthy { ImageFault::Unhealthy } else { ImageFault::Failing });
        w.update("web", |spec| container(spec).image = "image:2".into());
        w.rest(50);
        let what = format!("{action:?} {ratio} {order:?} {history} {unhealthy}");
        assert_eq!((state(&w), w.ready("web").len()), (expected, ready), "{what}");
        if expected == Completed {
            // The restart policy goes on with the new tasks.
            w.image_faults.clear();
            w.rest(70);
            assert_eq!((state(&w), new_ones(&w), w.ready("web").len()), (expected, 5, 5), "{what}");
        }
    }
}

#[test]
fn a_new_task_that_ends_within_the_monitoring_period_has_failed() {
    for (turns, expected) in [(4, UpdateState::Paused), (15, UpdateState::Completed)] {
        let mut w = world(2);
        let mut wanted = web(1);
        let condition = RestartCondition::None.into();
        task(&mut wanted).restart = Some(RestartPolicy { condition, ..RestartPolicy::default() });
        w.start("web", wanted);
        w.update("web", |spec| container(spec).image = "image:2".into());
        w.rest(turns);
        assert_eq!(new_ones(&w), 1);
        let task = w.ready("web")[0].id.clone();
        w.end(&task, TaskState::Complete);
        w.rest(20);
        assert_eq!(state(&w), expected, "{turns}");
    }
}

#[test]
fn start_first_with_room_for_one_task_only_stops_the_old_one() {
    for (nodes, replicas, limit) in [(1, 1, 0), (2, 2, 0), (2, 1, 0), (1, 1, 1)] {
        let mut w = Stepper::new(nodes);
        let mut wanted = spec("web", replicas);
        if limit == 0 {
            wanted.endpoint = published(8080, PublishMode::Host);
        }
        task(&mut wanted).placement = Some(Placement { max_replicas: limit, ..Placement::default() });
        let order = UpdateOrder::StartFirst.into();
        wanted.update = Some(UpdateConfig { parallelism: 1, order, ..UpdateConfig::default() });
        w.start("web", wanted);
        w.update("web", |spec| container(spec).image = "image:2".into());
        for _ in 0..60 {
            w.turn(500, 5);
            assert!(nodes == replicas as usize || w.ready("web").len() >= replicas as usize, "there is a free node");
        }
        assert_eq!(
            (new_ones(&w), state(&w)),
            (replicas as usize, UpdateState::Completed),
            "{nodes} {replicas} {limit}"
        );
    }
}

#[test]
fn a_failing_update_is_rolled_back() {
    let failure_action = FailureAction::Rollback.into();
    let mut w = world(3);
    let mut wanted = web(3);
    wanted.update = Some(UpdateConfig { parallelism: 1, failure_action, ..UpdateConfig::default() });
    w.start("web", wanted);
    let before: BTreeSet<_> = w.ready("web").into_iter().map(|task| task.id).collect();
    w.image_faults.insert("image:2".into(), ImageFault::Failing);
    w.update("web", |spec| container(spec).image = "image:2".into());
    w.rest(60);
    assert_eq!(state(&w), UpdateState::RollbackCompleted);
    assert_eq!(w.ready("web").len(), 3);
    let after: BTreeSet<_> = w.ready("web").into_iter().map(|task| task.id).collect();
    assert_eq!(before.intersection(&after).count(), 2, "what was never updated is not touched by the way back");
}

#[test]
fn only_what_a_container_sees_makes_new_tasks() {
    let mut w = world(3);
    w.start("web", web(2));
    let before: BTreeSet<_> = w.ready("web").into_iter().map(|task| task.id).collect();
    w.update("web", |spec| {
        let task = spec.task.as_mut().unwrap();
        task.restart = Some(RestartPolicy { max_attempts: 3, ..RestartPolicy::default() });
        task.placement = Some(Placement { constraints: vec!["node.role == worker".into()], ..Placement::default() });
    });
    w.rest(5);
    let after: BTreeSet<_> = w.ready("web").into_iter().map(|task| task.id).collect();
    assert_eq!(before, after);
    w.update("web", |spec| task(spec).force_update += 1);
    w.rest(30);
    let after: BTreeSet<_> = w.ready("web").into_iter().map(|task| task.id).collect();
    assert!(before.is_disjoint(&after));
}

#[test]
fn a_global_service_is_updated_too() {
    let mut w = world(3);
    let mut wanted = spec("web", 1);
    wanted.mode = Some(service_spec::Mode::Global(Global {}));
    w.start("web", wanted);
    w.update("web", |spec| container(spec).image = "image:2".into());
    assert_eq!(skep_plan::progress::of(&w.state, &w.service("web")).wanted, 3, "also the nodes that are to come");
    w.rest(30);
    assert_eq!((new_ones(&w), state(&w)), (3, UpdateState::Completed));
}
