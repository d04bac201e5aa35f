//! Tasks whose process runs and does not accept connections yet.

use crate::fixtures::{Stepper, container, published, report, spec, unready};
use skep_proto::id::TaskId;
use skep_proto::v1::*;
use skep_sim::ImageFault;

#[test]
fn an_update_goes_on_once_the_new_task_accepts_connections() {
    for (order, serving) in [(UpdateOrder::StopFirst, 2), (UpdateOrder::StartFirst, 3)] {
        let mut w = Stepper::new(2);
        let mut wanted = spec("web", 3);
        wanted.endpoint = published(8080, PublishMode::Ingress);
        wanted.update = Some(UpdateConfig { parallelism: 1, order: order.into(), ..UpdateConfig::default() });
        w.create("web", wanted).unwrap();
        w.rest(5);
        w.image_faults.insert("image:2".into(), ImageFault::Late);
        w.update("web", |spec| container(spec).image = "image:2".into());
        w.rest(20);
        assert_eq!(w.ready("web").len(), serving, "{order:?}: one task is replaced, the others serve");
        let new = w.tasks("web").into_iter().filter(|task| task.in_service() && !task.is_ready()).collect::<Vec<_>>();
        assert_eq!(new.len(), 1, "{order:?}");

        let (task, node) = (&new[0].id, &new[0].node_id);
        w.must(vec![report(task, node, TaskState::Running, w.now)]);
        // The same task's earlier report, by way of another manager.
        w.must(vec![unready(task, node, w.now)]);
        assert!(w.state.task(TaskId::new(task)).unwrap().is_ready());
        w.image_faults.clear();
        w.rest(40);
        let version = w.service("web").spec_version;
        let ready = w.ready("web");
        assert!(ready.len() == 3 && ready.iter().all(|task| task.spec_version == version), "{order:?}: {ready:?}");
    }
}

#[test]
fn a_rollback_keeps_the_task_that_a_start_first_update_has_not_replaced_yet() {
    let mut w = Stepper::new(2);
    let mut wanted = spec("web", 1);
    wanted.update =
        Some(UpdateConfig { parallelism: 1, order: UpdateOrder::StartFirst.into(), ..UpdateConfig::default() });
    w.start("web", wanted.clone());
    let serving = w.ready("web").remove(0).id;
    w.image_faults.insert("image:2".into(), ImageFault::Late);
    w.update("web", |spec| container(spec).image = "image:2".into());
    w.rest(20);
    w.update("web", |spec| *spec = ServiceSpec { update: None, ..wanted });
    w.rest(40);
    let left: Vec<String> = w.tasks("web").into_iter().filter(Task::in_service).map(|task| task.id).collect();
    assert_eq!(left, [serving]);
    assert!(skep_plan::progress::of(&w.state, &w.service("web")).converged);
}
