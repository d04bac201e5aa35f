//! Where tasks are placed over time: through updates, lost nodes and failures.

use crate::fixtures::{SECOND, Stepper, container, published, spec};
use skep_proto::v1::*;

/// A published service.
fn web(replicas: u64) -> ServiceSpec {
    ServiceSpec { endpoint: published(8080, PublishMode::Ingress), ..spec("web", replicas) }
}

/// Tasks in service of a service by node, also those of nodes that have none.
fn spread(w: &Stepper, service: &str) -> Vec<usize> {
    let ready = w.ready(service);
    w.state.nodes().map(|node| ready.iter().filter(|task| task.node_id == node.id).count()).collect()
}

#[test]
fn a_start_first_update_keeps_a_service_spread() {
    for (nodes, replicas, parallelism) in [(3, 3, 1), (3, 4, 1), (3, 3, 2), (4, 6, 3), (3, 7, 0), (5, 3, 1)] {
        let mut w = Stepper::new(nodes);
        let mut wanted = web(replicas);
        let order = UpdateOrder::StartFirst.into();
        // The old task has ended before the next one is replaced.
        let delay_ns = 2 * SECOND;
        wanted.update = Some(UpdateConfig { parallelism, order, delay_ns, ..UpdateConfig::default() });
        w.start("web", wanted);
        for update in 1..=6 {
            w.update("web", |spec| {
                container(spec).image = format!("image:2.{update}");
            });
            w.turn(500, 5);
            let is_updating = |world: &Stepper| world.service("web").update_status().state() == UpdateState::Updating;
            assert!(is_updating(&w));
            for _ in 0..60 {
                if is_updating(&w) {
                    w.turn(500, 5);
                }
            }
            let spread = spread(&w, "web");
            assert_eq!(spread.iter().sum::<usize>() as u64, replicas);
            let (least, most) = (spread.iter().min().unwrap(), spread.iter().max().unwrap());
            assert!(most - least <= 1, "{replicas} on {nodes}, {parallelism} at once, update {update}: {spread:?}");
        }
    }
}

#[test]
fn a_lost_node_gets_tasks_again_and_one_on_which_a_service_fails_is_avoided_with_a_reason() {
    let mut w = Stepper::new(3);
    let scale = |world: &mut Stepper, replicas| {
        world.update("web", |spec| spec.mode = Some(service_spec::Mode::Replicated(Replicated { replicas })));
        world.settle();
    };
    let on_first =
        |world: &Stepper| world.ready("web").into_iter().filter(|task| task.node_id == "node0").collect::<Vec<_>>();
    w.start("web", web(15));
    // Its tasks are replaced, and reported as failed when it is back.
    let lost = on_first(&w);
    assert_eq!(lost.len(), 5);
    w.set_connected("node0", false);
    w.rest(10);
    w.set_connected("node0", true);
    w.heartbeat("node0");
    lost.iter().for_each(|task| w.fail(&task.id));
    w.rest(4);
    scale(&mut w, 24);
    w.rest(4);
    assert_eq!(on_first(&w).len(), 8);
    // Restarted so soon that the managers don't notice.
    on_first(&w).iter().for_each(|task| w.lose(&task.id));
    w.rest(14);
    assert_eq!(on_first(&w).len(), 8);
    // Now the tasks fail by themselves.
    on_first(&w).iter().for_each(|task| w.fail(&task.id));
    w.rest(14);
    assert_eq!(on_first(&w).len(), 0);
    scale(&mut w, 25);
    let new = w.tasks("web").into_iter().find(|task| task.observed() == TaskState::Assigned).unwrap();
    assert_eq!(
        new.status.unwrap().message,
        "scheduler assigned task to node; avoided host-node0: 5 or more tasks of the service failed there within 5 minutes"
    );
}
