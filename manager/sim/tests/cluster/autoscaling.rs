//! The steps of autoscaling, and the requests for services that scale.

use skep_admission::validate;
use skep_domain::autoscaling::{self, PeriodMetrics, ServiceLoad};
use skep_proto::time::UnixTime;
use skep_proto::v1::*;

use crate::fixtures::{SECOND, Stepper, container, scale, spec, task};

fn label(spec: &mut ServiceSpec, name: &str, value: &str) {
    spec.annotations.as_mut().unwrap().labels.insert(name.into(), value.into());
}

fn scaling(range: &str, goals: &str) -> ServiceSpec {
    let mut spec = spec("web", 1);
    label(&mut spec, "skep.replicas", range);
    label(&mut spec, "skep.scale-on", goals);
    spec
}

fn limit_cpu(spec: &mut ServiceSpec, nano_cpus: i64) {
    let limits = Some(Resources { nano_cpus, memory_bytes: 0 });
    task(spec).resources = Some(ResourceRequirements { limits, ..ResourceRequirements::default() });
}

/// Lets the tasks settle, and ten minutes pass.
fn wait(w: &mut Stepper) {
    w.rest(4);
    w.skip(600 * SECOND);
}

/// Five nodes, and `web` with four tasks that have run for ten minutes.
fn world(goals: &str, change: impl FnOnce(&mut ServiceSpec)) -> Stepper {
    let mut w = Stepper::new(5);
    let mut fixed = spec("web", 4);
    label(&mut fixed, "skep.http", "web.test");
    label(&mut fixed, "skep.http.port", "80");
    change(&mut fixed);
    w.start("web", fixed);
    w.update("web", |spec| {
        label(spec, "skep.replicas", "2..10");
        label(spec, "skep.scale-on", goals);
    });
    wait(&mut w);
    w
}

/// A number of periods, with their sums of CPU and of requests.
type Phase = (usize, f64, f64);

/// The periods until now.
fn metrics(w: &Stepper, phases: &[Phase]) -> Vec<PeriodMetrics> {
    let tasks = w.ready("web").len() as f64;
    let loads: Vec<_> =
        phases.iter().flat_map(|&(count, cpu, requests)| vec![ServiceLoad { tasks, cpu, requests }; count]).collect();
    let period = |(at, load): (usize, &ServiceLoad)| PeriodMetrics {
        start: UnixTime::from_ns(w.now - (loads.len() - at) as i64 * 10 * SECOND),
        nodes: w.state.nodes().map(|node| node.id().to_owned()).collect(),
        services: [("web".to_owned(), *load)].into(),
    };
    loads.iter().enumerate().map(period).collect()
}

fn plan(w: &Stepper, periods: &[PeriodMetrics]) -> Option<Service> {
    autoscaling::plan(&w.state, periods, UnixTime::from_ns(w.now)).pop()
}

fn step(w: &Stepper, periods: &[PeriodMetrics]) -> Option<u64> {
    plan(w, periods)?.spec().replicas()
}

#[test]
fn a_service_grows_quickly_and_shrinks_slowly() {
    let w = world("cpu=50,requests=100", |_| {});
    let table: [(&str, &[Phase], Option<u64>); 14] = [
        ("at the goal", &[(33, 200.0, 400.0)], None),
        ("within the tolerance", &[(33, 219.0, 0.0)], None),
        ("above it", &[(2, 221.0, 0.0)], Some(5)),
        ("one peak", &[(32, 200.0, 0.0), (1, 900.0, 0.0)], None),
        ("the lower of two periods", &[(1, 300.0, 0.0), (1, 390.0, 0.0)], Some(6)),
        ("at most twice as many", &[(2, 5000.0, 0.0)], Some(8)),
        ("requests", &[(2, 0.0, 650.0)], Some(7)),
        ("the higher demand", &[(2, 300.0, 450.0)], Some(6)),
        ("fewer would be near the goal", &[(33, 140.0, 0.0)], None),
        ("fewer are enough", &[(33, 130.0, 0.0)], Some(3)),
        ("not for long enough", &[(29, 0.0, 0.0)], None),
        ("a peak four minutes ago", &[(8, 0.0, 0.0), (1, 200.0, 0.0), (24, 0.0, 0.0)], None),
        ("one goal still needs them", &[(33, 0.0, 300.0)], None),
        ("idle", &[(30, 0.0, 0.0)], Some(2)),
    ];
    for (what, phases, expected) in table {
        assert_eq!(step(&w, &metrics(&w, phases)), expected, "{what}");
    }
}

#[test]
fn nothing_changes_without_complete_and_recent_metrics() {
    type Damage = fn(&mut Vec<PeriodMetrics>);
    let w = world("requests=100", |_| {});
    let table: [(&str, Damage, bool); 7] = [
        ("no metrics", Vec::clear, false),
        ("the newest period is not stored yet", |all| all[32].nodes.clear(), true),
        ("they are old", |all| all.truncate(29), false),
        ("a gap", |all| all[31].nodes.clear(), false),
        ("a router is missing", |all| all.iter_mut().for_each(|sample| drop(sample.nodes.pop_last())), false),
        ("the service is missing", |all| all.iter_mut().for_each(|sample| sample.services.clear()), false),
        (
            "a task is missing",
            |all| all.iter_mut().flat_map(|sample| sample.services.values_mut()).for_each(|load| load.tasks = 3.0),
            false,
        ),
    ];
    for (what, damage, expected) in table {
        for requests in [0.0, 900.0] {
            let mut periods = metrics(&w, &[(33, 0.0, requests)]);
            damage(&mut periods);
            assert_eq!(step(&w, &periods).is_some(), expected, "{what}, {requests}");
        }
    }
}

#[test]
fn nothing_changes_while_tasks_change() {
    type Event = fn(&mut Stepper);
    let table: [(&str, Event); 2] = [
        ("an update", |world| world.update("web", |spec| container(spec).image = "other".into())),
        ("a failure", |world| world.fail(&world.ready("web")[0].id)),
    ];
    for (what, event) in table {
        let mut w = world("cpu=50", |_| {});
        event(&mut w);
        for turns in [1, 20] {
            w.rest(turns);
            assert_eq!(step(&w, &metrics(&w, &[(33, 900.0, 0.0)])), None, "{what}");
        }
    }
}

#[test]
fn a_step_has_a_reason_and_a_pause_and_is_no_revision() {
    let mut w = world("cpu=50", |spec| limit_cpu(spec, 500_000_000));
    let before = w.service("web");
    let busy = |world: &Stepper| metrics(world, &[(33, 50.0 * world.ready("web").len() as f64, 0.0)]);
    w.must(vec![Action::put(plan(&w, &busy(&w)).unwrap())]);
    let after = w.service("web");
    let ScalingStep { from, to, reason, .. } = &after.scaling_steps[0];
    assert_eq!((*from, *to), (4, 8));
    assert_eq!(reason, "for 20 s, each task had at least 100 % of its CPU limit; the goal is 50 %");
    let revision = |service: &Service| {
        (service.revision, service.revision_ns, service.spec_version, service.previous_spec.clone())
    };
    assert_eq!(revision(&after), revision(&before));

    w.rest(30);
    assert_eq!((w.ready("web").len(), step(&w, &busy(&w))), (8, None));
    w.rest(30);
    assert_eq!(step(&w, &busy(&w)), Some(10), "the end of the range");

    let mut requested = after.spec().clone();
    scale(&mut requested, 3);
    assert!(validate::scaling_warning(&requested, after.spec()).is_some());
    w.update("web", |spec| *spec = requested);
    assert_eq!((w.service("web").spec().replicas(), w.service("web").revision), (Some(8), before.revision));
    w.update("web", |spec| label(spec, "skep.replicas", "1..6"));
    assert_eq!(w.service("web").spec().replicas(), Some(6));
}

#[test]
fn a_service_without_room_shrinks_but_does_not_grow() {
    let mut w = world("cpu=50", |spec| task(spec).placement.get_or_insert_default().max_replicas = 1);
    w.must(vec![Action::put(plan(&w, &metrics(&w, &[(2, 900.0, 0.0)])).unwrap())]);
    wait(&mut w);
    assert_eq!(w.ready("web").len(), 5);
    assert_eq!(step(&w, &metrics(&w, &[(33, 900.0, 0.0)])), None);
    assert_eq!(step(&w, &metrics(&w, &[(33, 0.0, 0.0)])), Some(4));
}

#[test]
fn settings_that_would_not_work_are_refused() {
    type Change = fn(&mut ServiceSpec);
    let mut w = Stepper::new(1);
    let refusal = |world: &Stepper, spec| validate::service(&world.state, spec, None).unwrap_err().to_string();
    let table: [(&str, &str, Change, &str); 8] = [
        ("0..4", "cpu=70", |_| {}, "starts at 1"),
        ("4..2", "cpu=70", |_| {}, "such as 2..10"),
        ("2..4", "memory=70", |_| {}, "cpu=PERCENT"),
        ("2..4", "cpu=0", |_| {}, "cpu=PERCENT"),
        ("2..99999", "cpu=70", |_| {}, "add nodes first"),
        ("2..4", "requests=10", |_| {}, "skep.http"),
        ("2..4", "cpu=95", |spec| limit_cpu(spec, 1_000_000_000), "at most cpu=90"),
        ("2..4", "cpu=70", |spec| spec.mode = Some(service_spec::Mode::Global(Global {})), "only replicated"),
    ];
    for (range, goals, change, expected) in table {
        let mut spec = scaling(range, goals);
        change(&mut spec);
        let error = refusal(&w, spec);
        assert!(error.contains(expected), "{range} {goals}: {error}");
    }
    w.create("web", scaling("2..4", "cpu=150")).unwrap();
    assert_eq!(w.service("web").spec().replicas(), Some(2));
}
