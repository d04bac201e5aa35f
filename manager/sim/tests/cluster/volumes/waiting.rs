//! Property test: tasks and updates that wait for data miss no change. [`Stepper::plan`] compares each round with that
//! of a new planner.

use proptest::prelude::*;
use proptest::sample::select;
use skep_plan::moves::{self, MoveMode};

use super::*;
use crate::fixtures::random::{NODES, Op, op, run};
use crate::unplaced::reserve;

const NAMES: &[&str] = &["one", "s0-1", "s0-2"];
const SOURCES: &[&str] = &["one", "s0-1", "{{.Service.Name}}-{{.Task.Slot}}", "/srv/shop", "/srv/shop/files"];

#[derive(Debug, Clone)]
enum WaitOp {
    Common(Op),
    /// Creates or updates a service. `reads`: see [`reading`].
    Deploy {
        service: u8,
        replicas: u64,
        source: &'static str,
        reads: Option<bool>,
        gib: i64,
        excluded: u8,
    },
    /// Without a size, the node lacks the volume.
    Report {
        node: String,
        name: &'static str,
        size_bytes: Option<u64>,
    },
    Move {
        node: String,
        name: &'static str,
    },
    Forget(usize),
    /// Adds or removes a further node.
    ToggleNode,
    /// The log loses the actions after so many.
    PartialPlan(usize),
}

fn deployment() -> impl Strategy<Value = WaitOp> {
    let reads = select(&[None, None, Some(true), Some(false)][..]);
    (0..4_u8, select(&[1, 1, 3_u64][..]), select(SOURCES), reads, select(&[0, 5, 5, 9_i64][..]), 0..8_u8).prop_map(
        |(service, replicas, source, reads, gib, excluded)| WaitOp::Deploy {
            service,
            replicas,
            source,
            reads,
            gib,
            excluded,
        },
    )
}

fn wait_op() -> impl Strategy<Value = WaitOp> {
    let place = || ((0..=NODES).prop_map(|number| format!("node{number}")), select(NAMES));
    prop_oneof![
        20 => op().prop_filter("services need mounts", |op| !matches!(op, Op::Create { .. })).prop_map(WaitOp::Common),
        4 => deployment(),
        5 => (place(), prop::option::of(1..3_u64)).prop_map(|((node, name), size_bytes)| WaitOp::Report { node, name, size_bytes }),
        2 => place().prop_map(|(node, name)| WaitOp::Move { node, name }),
        1 => (0..4_usize).prop_map(WaitOp::Forget),
        1 => Just(WaitOp::ToggleNode),
        4 => (0..3_usize).prop_map(WaitOp::PartialPlan),
    ]
}

fn take(w: &mut Stepper, op: WaitOp) {
    match op {
        WaitOp::Common(op) => run(w, op),
        WaitOp::Deploy { service, replicas, source, reads, gib, excluded } => {
            let name = format!("s{service}");
            let wanted = constrained(mounting(&name, replicas, &[source]), &format!("node.id!=node{excluded}"));
            let mut wanted = of_shop(w, reads.into_iter().fold(wanted, reading));
            reserve(&mut wanted, gib);
            wanted.update = Some(UpdateConfig { parallelism: 1, ..UpdateConfig::default() });
            match w.state.find_service(&name) {
                Ok(old) => w.update_unless_moving(&old.id, |spec| *spec = wanted),
                Err(_) => w.create(&format!("service{}", w.index), wanted).unwrap(),
            }
            w.turn(10, 5);
        }
        WaitOp::Report { node, .. } | WaitOp::Move { node, .. } if !w.machines().contains(&node) => {}
        WaitOp::Report { node, name, size_bytes: None } => report(w, &node, |report| drop(report.present.remove(name))),
        WaitOp::Report { node, name, size_bytes } => {
            report_volume(w, &node, name, VolumeFacts { size_bytes, ..VolumeFacts::default() });
        }
        WaitOp::Move { node, name } => {
            let (target, id) = (w.state.node(NodeId::new(&node)).unwrap(), format!("move{}", w.index));
            if let Ok((actions, _)) =
                moves::start(&w.state, name, &target, MoveMode::ForcedAdopt, &id, UnixTime::from_ns(w.now))
            {
                w.must(actions);
            }
        }
        WaitOp::Forget(at) => {
            let removal = w.state.volumes().nth(at).and_then(|volume| volumes::removal(&w.state, &volume.id).ok());
            removal.into_iter().for_each(|action| w.must(vec![action]));
        }
        WaitOp::ToggleNode => match w.machines().get(NODES).cloned() {
            Some(node) => w.remove_node(&node),
            None => w.add_node(&format!("other{}", w.index)),
        },
        WaitOp::PartialPlan(actions) => {
            let plan = w.plan();
            w.apply(plan.actions.into_iter().take(actions).collect(), true);
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 40, max_shrink_iters: 400, ..ProptestConfig::default() })]

    #[test]
    fn what_waits_for_data_misses_no_change(
        services in proptest::collection::vec(deployment(), 2..5),
        ops in proptest::collection::vec(wait_op(), 1..60),
    ) {
        let mut w = Stepper::new(0);
        for number in 0..=NODES {
            crate::memory::join(&mut w, number);
            report(&mut w, &format!("node{number}"), |_| {});
        }
        services.into_iter().chain(ops).for_each(|op| take(&mut w, op));
    }
}
