//! Property tests with random events: addresses are unique, no slot runs twice, and the cluster converges.

use std::collections::BTreeMap;

use crate::fixtures::random::{NODES, check, op, run};
use crate::fixtures::{MS, Stepper};
use proptest::prelude::*;
use skep_proto::v1::*;
use skep_sim::ImageFault;

proptest! {
    #![proptest_config(ProptestConfig { cases: 40, max_shrink_iters: 400, ..ProptestConfig::default() })]

    #[test]
    fn converges(ops in proptest::collection::vec(op(), 1..60)) {
        let mut world = Stepper::new(NODES);
        world.create_network("net-id", "net", "");
        world.image_faults.insert("image:3".into(), ImageFault::Failing);
        for op in ops {
            run(&mut world, op);
        }
        // All faults end.
        world.image_faults.clear();
        for node in 0..NODES {
            world.set_connected(&format!("node{node}"), true);
world.slow_balancers.remove(&format!("node{node}"));
            world.node(&format!("node{node}"), |s| s.availability = Availability::Active.into());
        }
        for _ in 0..120 {
            world.turn(1000, 5);
            check(&world);
        }
        for service in world.state.services() {
            prop_assert!(!service.removing, "{} is still there", service.id);
            let spec = service.spec();
            let expected = match spec.mode.as_ref().unwrap() {
                service_spec::Mode::Replicated(r) => r.replicas,
                service_spec::Mode::Global(_) => NODES as u64,
                job => panic!("{job:?}"),
            };
            let ready = world.ready(&service.id);
            prop_assert_eq!(ready.len() as u64, expected, "{}: {:#?}", &service.id, world.tasks(&service.id));
            let status = service.update_status.clone().unwrap_or_default();
            prop_assert!(!matches!(status.state(), UpdateState::Updating | UpdateState::RollbackStarted), "{:?}", status);
            if !matches!(status.state().for_clients(), UpdateState::Paused | UpdateState::RollbackPaused) {
                for task in &ready {
                    let run = world.state.spec_of(task).unwrap();
                    prop_assert_eq!(&run.container, &spec.task().container);
                }
            }
        }
        let really: usize = world.machines().iter().map(|node| world.running(node).len()).sum();
        let wanted: usize = world.state.services().map(|s| world.ready(&s.id).len()).sum();
        prop_assert_eq!(really, wanted, "nothing runs that is not wanted");
        let history = 5;
        for service in world.state.services() {
            let mut slots: BTreeMap<(u64, String), usize> = BTreeMap::new();
            for task in world.tasks(&service.id) {
                *slots.entry((task.slot, if task.slot == 0 { task.node_id.clone() } else { String::new() })).or_default() += 1;
            }
            prop_assert!(slots.values().all(|n| *n <= history + 1));
        }
        // A round later there is still nothing to do.
        world.now += MS;
        prop_assert!(world.plan().actions.is_empty());
    }
}
