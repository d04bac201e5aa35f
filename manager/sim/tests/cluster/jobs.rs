//! Jobs: tasks that have to succeed once.

use crate::fixtures::{Stepper, container, map, spec, task};
use skep_proto::v1::service_spec::Mode;
use skep_proto::v1::*;

fn job(mode: Mode) -> ServiceSpec {
    ServiceSpec { mode: Some(mode), ..spec("job", 1) }
}

fn progress(w: &Stepper) -> ServiceProgress {
    skep_plan::progress::of(&w.state, &w.service("job"))
}

fn completed(w: &Stepper) -> usize {
    let run = w.service("job").spec_version;
    w.tasks("job").iter().filter(|task| task.observed() == TaskState::Complete && task.spec_version == run).count()
}

/// Ends running tasks until the job creates no more; each slot fails once. Returns the maximum number of concurrent
/// tasks.
fn run(w: &mut Stepper) -> usize {
    let (mut most, mut failed) = (0, std::collections::BTreeSet::new());
    for _ in 0..60 {
        w.rest(12);
        let ready = w.ready("job");
        if ready.is_empty() {
            break;
        }
        most = most.max(ready.len());
        for task in ready {
            let place = (task.slot, if task.slot == 0 { task.node_id.clone() } else { String::new() });
            w.end(&task.id, if failed.insert(place) { TaskState::Failed } else { TaskState::Complete });
        }
    }
    assert!(w.ready("job").is_empty());
    most
}

#[test]
fn a_job_runs_until_so_many_tasks_have_succeeded_and_again_when_it_is_forced() {
    for (max_concurrent, total_completions) in [(1, 1), (2, 5), (5, 5), (3, 2)] {
        let mut w = Stepper::new(2);
        w.create("job", job(Mode::ReplicatedJob(ReplicatedJob { max_concurrent, total_completions }))).unwrap();
        for again in 0..3 {
            let most = run(&mut w);
            assert_eq!(most as u64, max_concurrent.min(total_completions), "run {again}");
            assert_eq!(completed(&w) as u64, total_completions, "run {again}");
            let progress = progress(&w);
            assert!(progress.converged, "{progress:?}");
            w.change_leader();
            assert!(w.plan().actions.is_empty());
            w.update("job", |spec| task(spec).force_update += 1);
        }
        // Scaling up continues the run: completed tasks count.
        run(&mut w);
        let total_completions = total_completions + 2;
        w.update("job", |spec| {
            spec.mode = Some(Mode::ReplicatedJob(ReplicatedJob { max_concurrent, total_completions }))
        });
        w.rest(12);
        assert_eq!(w.ready("job").len() as u64, max_concurrent.min(2));
        run(&mut w);
        assert_eq!(completed(&w) as u64, total_completions);
        // After scaling down, no task runs and the job is complete.
        w.update("job", |spec| {
            spec.mode = Some(Mode::ReplicatedJob(ReplicatedJob { max_concurrent, total_completions: 1 }));
        });
        assert_eq!(run(&mut w), 0);
        assert!(progress(&w).converged);
    }
}

#[test]
fn a_new_run_ends_the_tasks_of_the_last_one() {
    let mut w = Stepper::new(1);
    let wanted = ReplicatedJob { max_concurrent: 2, total_completions: 2 };
    w.create("job", job(Mode::ReplicatedJob(wanted))).unwrap();
    w.rest(4);
    let first: Vec<String> = w.ready("job").into_iter().map(|task| task.id).collect();
    assert_eq!(first.len(), 2);
    w.update("job", |spec| container(spec).image = "image:2".into());
    w.rest(12);
    let second = w.ready("job");
    assert_eq!(second.len(), 2);
    assert!(second.iter().all(|task| !first.contains(&task.id)));
    assert!(w.tasks("job").iter().filter(|task| first.contains(&task.id)).all(|task| task.observed().is_terminal()));
}

#[test]
fn a_global_job_succeeds_once_on_each_node() {
    let mut w = Stepper::new(3);
    w.create("job", job(Mode::GlobalJob(GlobalJob {}))).unwrap();
    assert_eq!((run(&mut w), completed(&w)), (3, 3));
    w.add_node("late");
    assert_eq!((run(&mut w), completed(&w)), (1, 4));
    // A node that stops and returns runs nothing again.
    w.node("node0", |node| node.availability = Availability::Drain.into());
    w.rest(4);
    w.node("node0", |node| node.availability = Availability::Active.into());
    assert_eq!((run(&mut w), completed(&w)), (0, 4));
}

#[test]
fn a_job_is_not_updated_step_by_step_and_stays_a_job() {
    let mut w = Stepper::new(1);
    let wanted = job(Mode::GlobalJob(GlobalJob {}));
    let refused = w.create("job", ServiceSpec { update: Some(UpdateConfig::default()), ..wanted.clone() });
    assert!(refused.unwrap_err().to_string().contains("support rolling updates"));
    w.create("job", wanted.clone()).unwrap();
    let service = w.service("job");
    let restart = service.spec().task().restart.unwrap();
    assert_eq!(restart.condition(), RestartCondition::OnFailure, "what succeeds is not started again");
    let other = ServiceSpec { mode: Some(Mode::Global(Global {})), ..wanted };
    assert!(skep_admission::validate::service(&w.state, other, Some(&service)).is_err());
}

fn scheduled(labels: &[(&str, &str)]) -> ServiceSpec {
    let mut spec = job(Mode::ReplicatedJob(ReplicatedJob { max_concurrent: 1, total_completions: 1 }));
    spec.annotations.as_mut().unwrap().labels = map(labels);
    spec
}

/// Runs rounds until a task of the job runs, with another leader each time.
fn next_run(w: &mut Stepper) -> Task {
    for _ in 0..300 {
        w.turn(500, 5);
        w.change_leader();
        if let [task] = w.ready("job").as_slice() {
            return task.clone();
        }
    }
    panic!("no run starts: {:?}", w.service("job").runs);
}

#[test]
fn a_scheduled_run_starts_once_with_any_leader() {
    let mut w = Stepper::new(2);
    w.create("job", scheduled(&[("skep.schedule", "* * * * *")])).unwrap();
    w.rest(4);
    assert_eq!(w.tasks("job").len(), 0, "the first run is not due yet");
    assert!(progress(&w).converged);
    for number in 1..=8 {
        let task = next_run(&mut w);
        assert_eq!(task.run, number);
        assert_eq!(w.now / 1_000_000_000 % 60, 0, "it starts within the second");
        w.turn(500, 5);
        w.end(&task.id, if number % 2 == 0 { TaskState::Complete } else { TaskState::Failed });
        if number % 2 == 1 {
            let again = next_run(&mut w);
            assert_eq!(again.run, number, "a failed task is restarted in the same run");
            w.end(&again.id, TaskState::Complete);
        }
        w.rest(2);
        let runs = w.service("job").runs.clone().unwrap();
        assert_eq!((runs.runs[0].number, runs.runs[0].state()), (number, JobRunState::Succeeded));
    }
    assert!(w.tasks("job").len() <= 6, "the history of tasks has a limit");
}

#[test]
fn a_run_is_not_lost_if_the_service_is_changed_at_the_same_time() {
    let mut w = Stepper::new(1);
    w.create("job", scheduled(&[("skep.schedule", "* * * * *")])).unwrap();
    w.rest(2);
    w.now = w.service("job").runs.as_ref().unwrap().next_ns;
    let plan = w.plan();
    assert!(!plan.actions.is_empty());
    w.update("job", |spec| container(spec).image = "image:2".into());
    let reply = w.apply(plan.actions, true);
    assert_eq!(reply.left_out.len(), 1, "the leader's version of the service is old");
    w.rest(2);
    assert_eq!(w.ready("job").iter().map(|task| task.run).collect::<Vec<_>>(), [1]);
    // The update itself starts no run, and does not stop this one.
    w.update("job", |spec| container(spec).image = "image:3".into());
    w.rest(12);
    assert_eq!(w.tasks("job").len(), 1);
}

#[test]
fn a_run_that_fails_ends_and_one_on_request_starts_at_once() {
    let mut w = Stepper::new(1);
    w.create("job", scheduled(&[("skep.schedule", "0 0 1 1 *")])).unwrap();
    w.rest(2);
    w.update("job", |spec| task(spec).force_update += 1);
    let mut failures = 0;
    while w.service("job").runs.as_ref().is_none_or(|runs| runs.runs.is_empty() || runs.running().count() == 1) {
        w.turn(500, 5);
        for task in w.ready("job") {
            assert!(!progress(&w).converged);
            w.end(&task.id, TaskState::Failed);
            failures += 1;
        }
    }
    assert_eq!(failures, 6);
    assert!(progress(&w).stopped.starts_with("run 1 failed"));
    // Without its schedule, it is a job like any other.
    w.update("job", |spec| spec.annotations.as_mut().unwrap().labels.clear());
    w.rest(4);
    assert_eq!(w.service("job").runs, None);
    w.update("job", |spec| spec.annotations = scheduled(&[("skep.schedule", "* * * * *")]).annotations);
    let present = next_run(&mut w);
    w.end(&present.id, TaskState::Complete);
    assert!(next_run(&mut w).run > 1, "numbers are not used again");
}

#[test]
fn a_run_replaces_the_one_before_it_and_waits_for_its_end() {
    let mut w = Stepper::new(1);
    let labels = [("skep.schedule", "* * * * *"), ("skep.schedule.overlap", "replace")];
    w.create("job", scheduled(&labels)).unwrap();
    let first = next_run(&mut w);
    for _ in 0..130 {
        w.turn(500, 1);
        let live = w.tasks("job").iter().filter(|task| !task.observed().is_terminal()).count();
        assert!(live <= 1, "two runs at the same time");
    }
    assert_eq!(next_run(&mut w).run, first.run + 1);
}

#[test]
fn an_early_exit_with_0_fails_an_update_only_in_the_place_of_a_running_task() {
    for (has_completed, expected) in [(true, UpdateState::Completed), (false, UpdateState::Paused)] {
        let (mut w, mut once) = (Stepper::new(1), spec("once", 1));
        task(&mut once).restart.get_or_insert_default().set_condition(RestartCondition::OnFailure);
        w.create("once", once).unwrap();
        w.rest(4);
        let first = w.ready("once").remove(0).id;
        if has_completed {
            w.end(&first, TaskState::Complete);
        }
        w.rest(20);
        w.update("once", |spec| container(spec).image = "image:2".into());
        for _ in 0..40 {
            w.rest(1);
            for new in w.ready("once").into_iter().filter(|task| task.id != first) {
                w.end(&new.id, TaskState::Complete);
            }
        }
        assert_eq!(w.service("once").update_status().state(), expected);
    }
}

#[test]
fn a_drain_waits_for_a_job_for_six_hours() {
    let mut w = Stepper::new(1);
    w.create("job", job(Mode::ReplicatedJob(ReplicatedJob { max_concurrent: 1, total_completions: 1 }))).unwrap();
    let running = next_run(&mut w);
    let node = w.state.node_of(&running).unwrap();
    let forecast = skep_plan::moves::forecast(&w.state, &node, &[], skep_proto::time::UnixTime::from_ns(w.now));
    assert_eq!((forecast.jobs, forecast.stranded), (vec![running.name.clone()], Vec::new()));
    w.node("node0", |node| node.set_availability(Availability::Drain));
    w.rest(20);
    assert_eq!(w.ready("job")[0].id, running.id);
    w.skip(6 * 3600 * 1_000_000_000);
    w.rest(20);
    assert!(w.ready("job").is_empty());
}
