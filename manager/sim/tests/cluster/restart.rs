//! Tasks that fail or end.

use skep_sim::ImageFault;

use super::*;
use crate::fixtures::MS;

#[test]
fn a_failed_task_is_replaced_in_its_slot_after_the_delay() {
    let mut w = world(2);
    let mut wanted = web(2);
    task(&mut wanted).restart = Some(RestartPolicy { delay_ns: Some(2 * SECOND), ..RestartPolicy::default() });
    w.start("web", wanted);
    let victim = w.ready("web")[0].clone();
    w.fail(&victim.id);
    let plan = w.settle();
    let next = w.tasks("web").into_iter().find(|task| task.slot == victim.slot && task.id != victim.id).unwrap();
    assert_eq!((next.observed(), next.not_before_ns), (TaskState::Pending, w.now + 2 * SECOND));
    assert!(plan.next_wake.unwrap() <= next.not_before());
    assert_eq!(w.state.task(victim.id()).unwrap().desired_state(), TaskState::Shutdown);
    w.turn(1900, 5);
    assert_eq!(w.ready("web").len(), 1);
    w.turn(200, 5);
    assert_eq!(w.ready("web").len(), 2);
}

#[test]
fn a_waiting_task_does_not_take_the_capacity_of_one_that_restarts() {
    for delay in [0, 2 * SECOND] {
        let (mut w, mut wanted) = (world(1), web(0));
        wanted.endpoint = None;
        let whole_node = *w.state.nodes().next().unwrap().description().resources();
        task(&mut wanted).resources.get_or_insert_default().reservations = Some(whole_node);
        task(&mut wanted).restart.get_or_insert_default().delay_ns = Some(delay);
        for name in ["victim", "attacker"] {
            wanted.annotations.get_or_insert_default().name = name.to_owned();
            w.start(name, wanted.clone());
            w.update(name, |spec| scale(spec, 1));
            w.rest(3);
        }
        w.fail(&w.ready("victim")[0].id.clone());
        w.rest(10);
        assert_eq!([w.ready("victim").len(), w.ready("attacker").len()], [1, 0], "{delay}");
    }
}

#[test]
fn a_long_restart_delay_is_reported_and_ends_when_it_is_shortened() {
    let (mut w, mut wanted) = (world(1), web(1));
    task(&mut wanted).restart.get_or_insert_default().delay_ns = Some(3600 * SECOND);
    w.start("web", wanted);
    w.fail("t000001");
    w.settle();
    for (seconds, waits) in [(7200, true), (1, false)] {
        w.update("web", |spec| task(spec).restart.get_or_insert_default().delay_ns = Some(seconds * SECOND));
        w.rest(3);
        assert_eq!((w.ready("web").is_empty(), reports(&w, "next restart at")), (waits, waits));
    }
}

#[test]
fn restart_policies_end_where_they_say_and_history_is_bounded() {
    use RestartCondition::{Any, None as Never, OnFailure};
    // Tasks that were started, if the policy ends at all, and those that are kept.
    for (condition, max_attempts, history, started, kept) in [
        (Never, 0, 5, Some(1), 1),
        (OnFailure, 3, 5, Some(4), 4),
        (OnFailure, 5, 5, Some(6), 5),
        (Any, 7, 5, Some(8), 5),
        (Any, 7, 0, Some(8), 1),
        (Any, 0, 5, None, 6),
        (Any, 0, 0, None, 2),
    ] {
        let mut w = world(2);
        w.change_cluster(|cluster| cluster.spec.as_mut().unwrap().task_history_limit = Some(history));
        let mut wanted = spec("job", 1);
        let delay_ns = Some(100 * MS);
        task(&mut wanted).restart =
            Some(RestartPolicy { condition: condition.into(), delay_ns, max_attempts, window_ns: None });
        w.image_faults.insert("image:1".into(), ImageFault::Failing);
        w.create("job", wanted).unwrap();
        w.rest(200);
        let what = format!("{condition:?} {max_attempts} {history}");
        // Ids are numbers, and only tasks get new ones.
        let newest = w.tasks("job").iter().filter_map(|task| task.id[1..].parse::<usize>().ok()).max().unwrap();
        assert!(started.map_or(newest > 8, |started| newest == started), "{what}: {newest} tasks");
        let count = w.tasks("job").len();
        assert!(count <= kept && count + 1 >= kept, "{what}: {count} tasks, not {kept}");
    }
}

#[test]
fn a_task_that_ends_stays_or_is_replaced_as_the_restart_condition_says() {
    use RestartCondition::{Any, None as Never, OnFailure};
    use TaskState::{Complete, Failed};
    for (condition, end, replaced) in [
        (Never, Complete, false),
        (Never, Failed, false),
        (OnFailure, Complete, false),
        (OnFailure, Failed, true),
        (Any, Complete, true),
        (Any, Failed, true),
    ] {
        let mut w = world(2);
        let mut wanted = spec("job", 1);
        let policy = RestartPolicy { condition: condition.into(), delay_ns: Some(0), ..RestartPolicy::default() };
        task(&mut wanted).restart = Some(policy);
        w.create("job", wanted).unwrap();
        w.rest(2);
        let task = w.ready("job")[0].clone();
        w.end(&task.id, end);
        w.rest(4);
        let ended = w.state.task(task.id()).unwrap();
        assert_eq!((ended.observed(), ended.desired_state()), (end, TaskState::Shutdown), "{condition:?}");
        assert_eq!((w.tasks("job").len(), w.ready("job").len()), (1 + usize::from(replaced), usize::from(replaced)));
    }
}

#[test]
fn a_crash_loop_is_restarted_with_back_off() {
    let mut w = world(2);
    let mut wanted = spec("job", 1);
    task(&mut wanted).restart = Some(RestartPolicy { delay_ns: Some(0), ..RestartPolicy::default() });
    w.image_faults.insert("image:1".into(), ImageFault::Failing);
    w.create("job", wanted).unwrap();
    let mut seen = BTreeSet::new();
    for _ in 0..100 {
        w.turn(100, 5);
        seen.extend(w.tasks("job").into_iter().map(|task| task.id));
    }
    // Three at once, then after 0.5, 1, 2 and 4 s; the last one is waiting.
    assert!((6..=8).contains(&seen.len()), "{} tasks in ten seconds", seen.len());
    w.image_faults.clear();
    w.rest(12);
    assert_eq!(w.ready("job").len(), 1);
}
