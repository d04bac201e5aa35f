//! The one-off tasks of `skep service run`.

use skep_domain::one_off;
use skep_plan::assignment::network_items;
use skep_plan::progress;
use skep_proto::id::{NetworkId, ServiceId};
use skep_proto::v1::*;

use crate::fixtures::{SECOND, Stepper, attach, container, published, spec, task, volume};

/// Starts a one-off task of a service, whose job gets the id `id`.
fn start(w: &mut Stepper, service: &str, id: &str) -> Task {
    let job = one_off::create(&w.state, &w.service(service), ServiceId::new(id), "").unwrap();
    w.must(vec![Action::put(job)]);
    w.rest(3);
    let [task] = w.ready(id).try_into().unwrap();
    task
}

fn exists(w: &Stepper, id: &str) -> bool {
    w.state.service(ServiceId::new(id)).is_some() || !w.tasks(id).is_empty()
}

#[test]
fn a_one_off_task_runs_beside_the_data_of_its_service_and_leaves_no_record() {
    let directory = Mount { r#type: MountType::Bind.into(), source: "/srv/db".into(), ..volume("") };
    for (mount, replicas, source) in [
        (volume("data"), 1, "data"),
        (volume("data"), 3, "data"),
        (volume("{{.Service.Name}}-{{.Task.Slot}}"), 3, "db-1"),
        (directory, 1, "/srv/db"),
    ] {
        let (mut w, mut db) = (Stepper::new(4), spec("db", replicas));
        container(&mut db).mounts.push(mount);
        // No node has room for a second reservation.
        let reservations = Some(Resources { memory_bytes: 5 << 30, ..Resources::default() });
        task(&mut db).resources = Some(ResourceRequirements { reservations, ..ResourceRequirements::default() });
        w.start("db", db);
        let (before, volumes) = (w.ready("db"), w.state.volumes().count());
        let own = start(&mut w, "db", "run");
        assert_eq!(Some(&own.node_id), before.iter().find(|task| task.slot == 1).map(|task| &task.node_id), "{source}");
        assert_eq!(w.state.spec_of(&own).unwrap().container().mounts[0].source, source);
        assert_eq!((w.ready("db"), w.state.volumes().count()), (before, volumes), "{source}");
    }
}

#[test]
fn a_one_off_task_gets_no_traffic_and_is_no_part_of_an_update() {
    let (mut w, mut web) = (Stepper::new(2), spec("web", 1));
    w.create_network("net-id", "net", "");
    attach(&mut web, "net");
    web.endpoint = published(8080, PublishMode::Ingress);
    container(&mut web).hostname = "web-host".into();
    w.start("web", web);
    let own = start(&mut w, "web", "run");
    assert_eq!(own.networks.len(), 1, "it is not on the ingress network");
    let items: Vec<_> =
        network_items(&w.state, NetworkId::new("net-id")).into_iter().flat_map(|assignment| assignment.kind).collect();
    assert_eq!(items.iter().filter(|kind| matches!(kind, assignment::Kind::Service(_))).count(), 1);
    let endpoint = items.iter().find_map(|item| match item {
        assignment::Kind::Endpoint(endpoint) if endpoint.task_id == own.id => Some(endpoint),
        _ => None,
    });
    let ServiceEndpoint { service_id, name, hostname, ready, .. } = endpoint.unwrap();
    assert_eq!((&**service_id, &**name, &**hostname, *ready), ("web", "", "", false));

    w.update("web", |spec| container(spec).image = "image:2".into());
    w.rest(40);
    assert!(progress::of(&w.state, &w.service("web")).converged);
    assert_eq!(w.ready("run"), [own]);
}

#[test]
fn a_one_off_task_is_never_replaced_and_ends_with_its_lease_or_its_service() {
    let mut w = Stepper::new(2);
    w.start("web", spec("web", 0));
    let wait = |world: &mut Stepper, seconds: i64| {
        world.skip(seconds * SECOND);
        world.rest(4);
    };
    let first = start(&mut w, "web", "run");
    w.fail(&first.id);
    wait(&mut w, 30);
    assert_eq!((w.tasks("run").len(), w.ready("run").len()), (1, 0));

    start(&mut w, "web", "renewed");
    wait(&mut w, 40);
    assert!(!exists(&w, "run"));
    w.must(vec![Action::put(w.service("renewed").as_ref().clone())]);
    wait(&mut w, 40);
    w.elect();
    wait(&mut w, 40);
    assert_eq!(w.ready("renewed").len(), 1, "a new leader waits for a renewal");
    wait(&mut w, 20);
    assert!(!exists(&w, "renewed"));

    start(&mut w, "web", "orphan");
    w.remove("web");
    w.rest(4);
    assert!(!exists(&w, "orphan"));
}

#[test]
fn a_one_off_task_is_refused_with_the_name_of_the_node_that_has_its_data() {
    let (mut w, mut db) = (Stepper::new(2), spec("db", 1));
    container(&mut db).mounts.push(volume("data"));
    w.start("db", db);
    let node = w.ready("db").remove(0).node_id;
    w.node(&node, |spec| spec.set_availability(Availability::Pause));
    let refusal = one_off::create(&w.state, &w.service("db"), ServiceId::new("run"), "").unwrap_err().to_string();
    assert!(refusal.starts_with("data is on node "), "{refusal}");
}
