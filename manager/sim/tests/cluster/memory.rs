//! The planner's memory never changes a decision. [`Stepper::plan`] compares each round with that of a new planner;
//! these random histories have the features for which the planner keeps indexes, and plans of which the log takes only
//! a part.

use proptest::prelude::*;
use skep_proto::v1::service_spec::Mode;
use skep_sim::ImageFault;

use super::unplaced::reserve;
use super::*;
use crate::fixtures::map;
use crate::fixtures::random::{NODES, Op, op, run};

#[derive(Debug, Clone)]
enum Step {
    Common(Op),
    Join,
    RemoveNode(u8),
    Label {
        node: u8,
        zone: u8,
    },
    Complete(usize),
    /// Changes the memory reservation of a service. That may pause its update, or let another one continue.
    Reserve {
        service: u8,
        gib: i64,
    },
    /// The log loses the actions after so many.
    PartialPlan(usize),
    /// Only this node reports.
    Work(u8),
}

fn step() -> impl Strategy<Value = Step> {
    prop_oneof![
        16 => op().prop_filter("the services exist", |op| !matches!(op, Op::Create { .. } | Op::Remove { .. })).prop_map(Step::Common),
        1 => Just(Step::Join),
        1 => (4..6_u8).prop_map(Step::RemoveNode),
        1 => (0..6_u8, 0..3_u8).prop_map(|(node, zone)| Step::Label { node, zone }),
        3 => any::<usize>().prop_map(Step::Complete),
        3 => (0..3_usize).prop_map(Step::PartialPlan),
        6 => (0..4_u8).prop_map(Step::Work),
    ]
}

fn reservation() -> impl Strategy<Value = Step> {
    (0..4_u8, 0..8_i64).prop_map(|(service, gib)| Step::Reserve { service, gib })
}

/// The random choices for [`service`].
type Shape = (u64, u8, u8, bool);

fn service(number: usize, (replicas, mode, needs, start_first): Shape) -> ServiceSpec {
    let mut wanted = spec(&format!("s{number}"), replicas);
    let job = Mode::ReplicatedJob(ReplicatedJob { max_concurrent: replicas.div_ceil(3), total_completions: replicas });
    match mode {
        0 => wanted.mode = Some(Mode::Global(Global {})),
        1 | 2 => wanted.mode = Some(if start_first { Mode::GlobalJob(GlobalJob {}) } else { job }),
        _ => {
            let placement = task(&mut wanted).placement.get_or_insert_default();
            placement.spread.extend((mode % 2 == 0).then(|| "node.labels.zone".to_owned()));
            placement.max_replicas = if needs == 0 { 2 } else { 0 };
        }
    }
    match needs {
        1 => constrain(&mut wanted, "node.labels.zone!=0"),
        2 => reserve(&mut wanted, 3),
        3 if !matches!(mode, 1 | 2) => wanted.endpoint = published(8000, PublishMode::Host),
        6 => ["net-id", "small-id"].into_iter().for_each(|network| attach(&mut wanted, network)),
        7 | 8 => {
            let per_slot = if needs == 7 { "-{{.Task.Slot}}" } else { "" };
            container(&mut wanted).mounts.push(fixtures::volume(&format!("data{number}{per_slot}")));
            reserve(&mut wanted, 2);
        }
        _ => {}
    }
    wanted.annotations.get_or_insert_default().labels = match mode {
        2 => map(&[("skep.schedule", "* * * * *")]),
        _ => map(&[]),
    };
    let order = if start_first { UpdateOrder::StartFirst } else { UpdateOrder::StopFirst };
    let update = UpdateConfig {
        parallelism: 1,
        order: order.into(),
        delay_ns: i64::from(mode % 2) * SECOND,
        ..Default::default()
    };
    ServiceSpec { update: (!matches!(mode, 1 | 2)).then_some(update), ..wanted }
}

pub(super) fn join(w: &mut Stepper, number: usize) {
    let id = format!("node{number}");
    w.add_node(&id);
    w.remove_facts(&id);
}

fn take(w: &mut Stepper, step: Step) {
    let job = |world: &Stepper, number| {
        world.state.find_service(&format!("s{number}")).ok().filter(|service| service.is_job())
    };
    match step {
        Step::Common(Op::Update { service, .. }) if job(w, service).is_some() => {
            w.update(&format!("s{service}"), |spec| task(spec).force_update += 1);
        }
        Step::Common(op) => run(w, op),
        Step::Join => join(w, w.index as usize),
        Step::RemoveNode(number) => {
            let id = format!("node{number}");
            if w.machines().contains(&id) {
                w.remove_node(&id);
            }
        }
        Step::Label { node, zone } => {
            w.node(&format!("node{node}"), |spec| spec.annotations = labelled(&[("zone", &zone.to_string())]));
        }
        Step::Complete(pick) => {
            let running: Vec<_> = w.state.tasks().filter(|task| task.job && task.is_ready()).cloned().collect();
            pick.checked_rem(running.len()).into_iter().for_each(|at| w.end(&running[at].id, TaskState::Complete));
        }
        Step::Reserve { service, gib } => {
            if let Ok(service) = w.state.find_service(&format!("s{service}")) {
                w.update(&service.id, |spec| reserve(spec, gib));
                (0..10).for_each(|_| w.turn(1000, 5));
            }
        }
        Step::PartialPlan(actions) => {
            let plan = w.plan();
            w.apply(plan.actions.into_iter().take(actions).collect(), true);
        }
        Step::Work(node) => {
            w.now += SECOND / 100;
            w.work(&format!("node{node}"), 5);
            w.settle();
        }
    }
}

fn replay(services: Vec<Shape>, steps: Vec<Step>) {
    let mut w = Stepper::new(0);
    (0..NODES + 2).rev().for_each(|number| join(&mut w, number));
    w.create_network("net-id", "net", "");
    w.create_network("small-id", "small", "10.9.0.0/28");
    w.image_faults.insert("image:3".into(), ImageFault::Failing);
    for (number, shape) in services.into_iter().enumerate() {
        w.create(&format!("s{number}"), service(number, shape)).unwrap();
    }
    w.rest(2);
    steps.into_iter().for_each(|step| take(&mut w, step));
}

/// Three tasks fit on no node, so the first plan of the update replaces them. The log stores only a part of that plan.
/// When two more nodes join, no slot may run both its old and its new task.
#[test]
fn a_plan_may_end_after_any_action() {
    for actions in 0..24 {
        let update = Step::Common(Op::Update { service: 0, image: 2, parallelism: 0, action: 0 });
        let turn = Step::Common(Op::Turn { ms: 1, steps: 4 });
        replay(vec![(15, 3, 2, false)], vec![update, Step::PartialPlan(actions), Step::Join, Step::Join, turn]);
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 30, max_shrink_iters: 400, ..ProptestConfig::default() })]

    #[test]
    fn a_planner_with_memory_decides_like_a_new_one(
        services in proptest::collection::vec((1..16_u64, 0..9_u8, 0..6_u8, any::<bool>()), 2..5),
        steps in proptest::collection::vec(step(), 1..100),
    ) {
        replay(services, steps);
    }

    #[test]
    fn also_while_tasks_wait_for_addresses_or_data(
        services in proptest::collection::vec((1..12_u64, 0..9_u8, 6..9_u8, any::<bool>()), 2..5),
        steps in proptest::collection::vec(step(), 1..60),
    ) {
        replay(services, steps);
    }

    #[test]
    fn also_while_updates_wait_for_room(
        services in proptest::collection::vec((1..8_u64, 0..9_u8, 0..9_u8, any::<bool>()), 2..5),
        steps in proptest::collection::vec(prop_oneof![6 => step(), 1 => reservation()], 1..50),
    ) {
        replay(services, steps);
    }
}
