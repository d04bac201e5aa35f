//! Revisions: what a request stores or refuses, and where a rollback leads.

use std::collections::BTreeSet;
use std::sync::Arc;

use skep_admission::validate;
use skep_proto::id::{NodeFactsId, ServiceId, VolumeId};
use skep_proto::time::UnixTime;
use skep_proto::v1::DependencyCondition::{Completed, Healthy};
use skep_proto::v1::service_spec::Mode;
use skep_proto::v1::*;
use skep_sim::ImageFault;
use skep_stacks::stack;

use super::{BROKEN, Shop, after, document, job, request, rollback, service, with, with_objects};
use crate::fixtures::{annotations, attach, constrain, container, published, scale, spec, volume};

#[test]
fn a_request_with_any_error_changes_nothing() {
    let mut shop = Shop::new();
    shop.w.create("other", ServiceSpec { endpoint: published(80, PublishMode::Ingress), ..spec("other", 1) }).unwrap();
    shop.deploy(with_objects(document([service("web", "1")]), "own", "old"));
    let last = |change: fn(&mut ServiceSpec)| document([service("web", "2"), with(service("z", "1"), change)]);
    let mut internal = with_objects(document([service("web", "2")]), "own", "old");
    internal.networks[0].internal = true;
    let external = StackDocument { external_volumes: vec!["data".to_owned()], ..document([service("web", "2")]) };
    let circle = [after(service("a", "1"), "b", Healthy), after(service("b", "1"), "a", Healthy)];
    let table = [
        (
            request(last(|spec| spec.endpoint = published(80, PublishMode::Ingress))),
            "service z: port '80' is already in use",
        ),
        (request(last(|spec| attach(spec, "nosuch"))), "service z: TaskTemplate.Networks: network nosuch not found"),
        (request(last(|spec| attach(spec, "id0"))), "network id0 not found"),
        (request(last(|spec| constrain(spec, "node.labels.a==b"))), "service z: no node satisfies its placement"),
        (request(last(|spec| spec.annotations = annotations("other"))), "service other already exists"),
        (request(last(|spec| spec.annotations = annotations("web"))), "service web is defined twice in the stack"),
        (
            request(with_objects(document([service("web", "2")]), "own", "")),
            "secret own: Data: a secret can't be empty",
        ),
        (request(document([job("web", "1")])), "skep service rm web"),
        (request(internal), "network own exists and is not internal"),
        (request(external), "volume data is external, and no node has it"),
        (request(document(circle)), "dependency cycle between services: a, b"),
        (
            request(document([service("a", "1"), after(service("b", "1"), "a", Completed)])),
            "service a is not a one-time job",
        ),
        (DeployStackRequest { expected_revision: Some(0), ..request(last(|_| {})) }, "is at revision 1, not 0"),
        (rollback(0), "has no earlier successful revision"),
        (rollback(7), "does not have revision 7"),
    ];
    let index = shop.w.index;
    for (request, expected) in table {
        let error = shop.send(&request).unwrap_err().to_string();
        assert!(error.contains(expected), "{error}");
    }
    assert_eq!(shop.w.index, index);
    let global = |constraint| {
        request(document([with(service("agent", "1"), |spec| {
            spec.mode = Some(service_spec::Mode::Global(Global {}));
            constrain(spec, constraint);
        })]))
    };
    assert!(shop.run(&global("node.id!=node0")).is_good());
    let index = shop.w.index;
    assert!(shop.send(&global("node.labels.a==b")).unwrap_err().to_string().contains("no node satisfies"));
    let pruning = DeployStackRequest { prune: true, confirmed: false, ..request(document([service("z", "1")])) };
    assert_eq!((shop.send(&pruning).unwrap().decision(), shop.w.index), (DeployDecision::Unconfirmed, index));
}

#[test]
fn a_service_starts_after_its_dependencies_and_an_idle_stack_needs_no_command() {
    let mut shop = Shop::new();
    shop.w.image_faults.insert("db".to_owned(), ImageFault::Late);
    let migrate = after(job("migrate", "1"), "db", Healthy);
    shop.send(&request(document([after(service("app", "1"), "migrate", Completed), migrate, service("db", "db")])))
        .unwrap();
    (0..20).for_each(|_| shop.turn(500));
    assert!(shop.service("db").is_some() && shop.service("migrate").is_none());
    shop.w.image_faults.remove("db");
    shop.until(500, |shop| shop.service("app").is_some());
    assert_eq!(shop.w.tasks(&shop.id("migrate"))[0].observed(), TaskState::Complete);
    assert!(shop.finish(1).is_good());
    assert!(shop.plan().commands.is_empty());
    // The monitoring period of the revision lasts for five minutes.
    (0..61).for_each(|_| shop.turn(5000));
    assert_eq!(shop.plan(), Default::default());
}

#[test]
fn a_newer_request_replaces_the_deployment_in_progress_and_an_equal_one_joins_it() {
    let mut shop = Shop::new();
    let version = |image| request(document([service("db", image), after(service("web", image), "db", Healthy)]));
    shop.run(&version("1"));
    shop.send(&version("2")).unwrap();
    shop.turn(500);
    let joined = shop.send(&version("2")).unwrap();
    assert_eq!((joined.decision(), joined.revision), (DeployDecision::InProgress, 2));
    assert_eq!(shop.run(&version(BROKEN)).result(), DeploymentResult::RolledBack);
    assert_eq!(shop.stack().deployment(2).unwrap().cause, "superseded by revision 3 by ann@n1");
    assert_eq!([shop.image("db"), shop.image("web")], ["1", "1"], "a replaced revision is not a good one");
}

#[test]
fn rollbacks_go_back_through_the_good_revisions_whatever_was_done_to_the_services() {
    let mut shop = Shop::new();
    let version = |image: &str| with_objects(document([service("web", image)]), "own", image);
    for image in ["1", "2", "3"] {
        shop.deploy(version(image));
    }
    shop.run(&request(version(BROKEN)));
    // A further revision with the same content is no step on the way back.
    shop.deploy(version("3"));
    let to_broken = shop.send(&DeployStackRequest { dry_run: true, ..rollback(4) }).unwrap();
    assert!(to_broken.notes.concat().contains("revision 4 was never deployed completely: service web failed"));
    for expected in ["2", "1"] {
        shop.w.update(&shop.id("web"), |spec| scale(spec, 2));
        assert!(shop.run(&rollback(0)).is_good());
        assert_eq!([shop.image("web"), shop.secret("web")], [expected; 2]);
    }
    assert!(shop.send(&rollback(0)).is_err());
    shop.run(&rollback(3));
    assert_eq!([shop.image("web"), shop.secret("web")], ["3"; 2]);
    for image in 10..22 {
        shop.deploy(version(&image.to_string()));
    }
    shop.until(500, |shop| shop.w.state.secrets().count() == 10 && shop.w.state.stack_revisions().count() == 10);
}

#[test]
fn a_rollback_restores_what_was_pruned_removes_what_was_added_and_runs_no_job() {
    let mut shop = Shop::new();
    shop.deploy(with_objects(document([job("migrate", "1"), service("old", "1")]), "first", "one"));
    shop.deploy(document([job("migrate", "1"), service("web", "1")]));
    let third = with_objects(document([job("migrate", "3"), service("new", "1")]), "third", "three");
    assert!(shop.run(&DeployStackRequest { prune: true, ..request(third) }).is_good());
    assert!(shop.w.state.find_service("old").is_err() && shop.w.state.find_secret("first").is_err());
    (0..5).for_each(|_| shop.turn(500));
    let runs = shop.tasks("migrate");
    let returned = shop.run(&rollback(0));
    assert!(returned.is_good(), "{returned:#?}");
    assert_eq!(returned.notes, ["job migrate already ran, and the rollback does not undo its work"]);
    assert_eq!((shop.image("migrate").as_str(), shop.tasks("migrate")), ("1", runs));
    assert!(shop.secret("old") == "one" && shop.service("web").is_some() && shop.service("new").is_none());
    assert!(shop.w.state.find_secret("third").is_err() && shop.w.state.find_network("third").is_err());
}

#[test]
fn an_object_of_the_stack_that_the_file_names_as_external_is_no_leftover() {
    let mut shop = Shop::new();
    let defining = with_objects(document([service("web", "1")]), "own", "one");
    shop.deploy(defining.clone());
    for prune in [false, true] {
        let answer = shop.send(&DeployStackRequest { prune, ..request(document(defining.services.clone())) }).unwrap();
        assert!(answer.changes.is_empty() && answer.notes.is_empty(), "{answer:#?}");
    }
    let answer = shop.send(&request(document([service("web", "1")]))).unwrap();
    assert_eq!(answer.notes.iter().filter(|note| note.contains("is not in the file")).count(), 2, "{answer:#?}");
}

#[test]
fn a_stack_of_labels_is_adopted_with_its_tasks_and_is_the_first_good_revision() {
    for (image, expected) in [("1", DeploymentResult::Deployed), (BROKEN, DeploymentResult::RolledBack)] {
        let mut shop = Shop::new();
        let with_env =
            |env: [&str; 2]| with(service("db", "1"), |spec| container(spec).env = env.map(String::from).into());
        for existing in [with_env(["A=1", "B=2"]), service("web", "1")] {
            let (id, mut spec) = (existing.name().to_owned(), existing.spec.unwrap());
            spec.annotations.as_mut().unwrap().set_stack("shop");
            let spec = validate::service(&shop.w.state, spec, None).unwrap();
            shop.commit(vec![Action::put(spec.into_service(ServiceId::new(&id), ""))]);
        }
        shop.w.rest(3);
        let tasks = shop.tasks("db");
        assert_eq!(shop.run(&request(document([with_env(["B=2", "A=1"]), service("web", image)]))).result(), expected);
        assert_eq!((shop.tasks("db"), shop.image("web").as_str()), (tasks, "1"));
    }
}

#[test]
fn a_document_may_be_larger_than_a_log_entry() {
    let mut shop = Shop::new();
    let version = |letter: char| {
        let env: Vec<String> =
            (0..2).map(|number| format!("V{number}={}", letter.to_string().repeat(120_000))).collect();
        let large = |number| with(service(&format!("s{number}"), "1"), |spec| container(spec).env.clone_from(&env));
        let data = prost::bytes::Bytes::from(letter.to_string().repeat(1_000_000));
        let config = |number| ConfigSpec {
            annotations: annotations(&format!("c{number}")),
            data: data.clone(),
            templating: None,
        };
        StackDocument { configs: (0..3).map(config).collect(), ..document((0..7).map(large)) }
    };
    shop.deploy(version('a'));
    shop.deploy(version('b'));
    assert!(shop.stack().newest().unwrap().parts.len() > 1 && shop.run(&rollback(0)).is_good());
    assert_eq!(shop.w.state.find_config("c2").unwrap().spec().data[0], b'a');
    assert!(shop.service("s6").unwrap().spec().task().container().env[1].ends_with('a'));
}

#[test]
fn a_service_gets_the_data_of_a_removed_one_only_when_that_has_stopped() {
    let database = |name, image| {
        request(document([with(service(name, image), |spec| container(spec).mounts = vec![volume("data")])]))
    };
    let pruning = |name, image| DeployStackRequest { prune: true, ..database(name, image) };
    let table = [
        ("renamed", false, pruning("postgres", "1"), "postgres"),
        ("renamed, and rolled back", false, pruning("postgres", BROKEN), "db"),
        ("removed, and deployed at once", true, database("db", "1"), "db"),
    ];
    for (what, is_removed, next, expected) in table {
        let mut shop = Shop::new();
        shop.run(&database("db", "1"));
        let refusal = shop.send(&database("postgres", "1")).unwrap_err().to_string();
        assert!(refusal.contains("and db would both write to data"), "{refusal}");
        if is_removed {
            let (actions, _) = stack::remove(&shop.w.state, "shop", UnixTime::from_ns(shop.w.now)).unwrap();
            shop.commit(actions);
            shop.take_steps();
        }
        shop.send(&next).unwrap();
        shop.take_steps();
        shop.until(500, |shop| {
            let state = &shop.w.state;
            let has_task = |id: &ServiceId| state.tasks_of_service(id).any(|task| !task.observed().is_terminal());
            let writers = state.services().filter(|service| !service.removing || has_task(service.id()));
            assert!(writers.count() <= 1, "{what}: two services have the volume");
            shop.stack().deploying().is_none()
        });
        assert!(shop.stack().newest().unwrap().is_good(), "{what}: {:#?}", shop.stack());
        assert_eq!(shop.w.ready(&shop.id(expected)).len(), 1, "{what}");
    }
}

#[test]
fn failures_do_not_displace_the_good_revisions() {
    let mut shop = Shop::new();
    for image in ["1", "2", "3"] {
        shop.deploy(document([service("web", image)]));
    }
    for _ in 0..6 {
        shop.run(&request(document([service("web", BROKEN)])));
        assert_eq!(shop.stack().newest().unwrap().restores, 3);
    }
    assert_eq!(shop.stack().deployments.len(), 10);
    for expected in ["2", "1"] {
        assert!(shop.run(&rollback(0)).is_good());
        assert_eq!(shop.image("web"), expected);
    }
}

#[test]
fn no_rollback_skips_a_job_that_has_never_succeeded() {
    let mut shop = Shop::new();
    let version = |image| document([job("migrate", image), after(service("web", "1"), "migrate", Completed)]);
    shop.deploy(version("1"));
    assert_eq!(shop.run(&request(version(BROKEN))).result(), DeploymentResult::RolledBack);
    let refusal = shop.send(&rollback(2)).unwrap_err().to_string();
    assert!(refusal.contains("would skip its job migrate"), "{refusal}");
}

fn mounting(service: StackService, name: &str) -> StackService {
    with(service, |spec| container(spec).mounts = vec![volume(name)])
}

#[test]
fn a_service_gets_the_data_that_another_one_gives_up_only_when_that_has_stopped() {
    let postgres = |image| mounting(service("postgres", image), "data");
    let pooler = || after(service("db", "pooler"), "postgres", Healthy);
    let table = [
        ("both are due", vec![service("db", "pooler"), postgres("1")], true),
        ("the former writer waits for the next", vec![postgres("1"), pooler()], true),
        ("rolled back", vec![postgres(BROKEN), pooler()], false),
        ("exchanged", vec![mounting(service("db", "1"), "other"), mounting(service("cache", "1"), "data")], true),
    ];
    for (what, services, is_good) in table {
        let mut shop = Shop::new();
        shop.deploy(document([mounting(service("db", "1"), "data"), mounting(service("cache", "1"), "other")]));
        shop.send(&request(document(services))).unwrap();
        for _ in 0..200 {
            shop.take_steps();
            shop.w.settle();
            let state = &shop.w.state;
            let specs =
                state.tasks().filter(|task| !task.observed().is_terminal()).filter_map(|task| state.spec_of(task));
            let writers = specs.filter(|spec| spec.container().mounts.iter().any(|mount| mount.source == "data"));
            assert!(writers.count() <= 1, "{what}: two tasks have the volume");
            shop.turn(500);
        }
        let stack = shop.stack();
        assert!(
            stack.newest().unwrap().is_good() && stack.deployment(2).unwrap().is_good() == is_good,
            "{what}: {stack:#?}"
        );
        assert_eq!(shop.w.ready(&shop.id("db")).len(), 1, "{what}");
    }
}

#[test]
fn several_tasks_give_up_their_data_in_their_update_unless_that_waits_for_the_next_writer() {
    let modes = [Mode::Replicated(Replicated { replicas: 2 }), Mode::Global(Global {})];
    for (mode, waits) in modes.into_iter().flat_map(|mode| [(mode, false), (mode, true)]) {
        let logs = |image| with(service("logs", image), |spec| spec.mode = Some(mode));
        let mut shop = Shop::new();
        shop.deploy(document([mounting(logs("1"), "data")]));
        let former = if waits { after(logs("2"), "store", Healthy) } else { logs("2") };
        shop.send(&request(document([mounting(service("store", "1"), "data"), former]))).unwrap();
        shop.until(500, |shop| {
            let state = &shop.w.state;
            let has_data = |task: &&Arc<Task>| !state.spec_of(task).unwrap().container().mounts.is_empty();
            let writers = state.tasks().filter(|task| !task.observed().is_terminal()).filter(has_data);
            assert!(writers.map(|task| &task.service_id).collect::<BTreeSet<_>>().len() <= 1, "{mode:?} {waits}");
            assert!(waits || !shop.w.ready(&shop.id("logs")).is_empty(), "{mode:?}: an outage");
            shop.stack().deploying().is_none()
        });
        let deployed = shop.finish(2);
        assert!(deployed.is_good() && deployed.problems.is_empty(), "{mode:?} {waits}: {deployed:#?}");
        assert!(shop.w.ready(&shop.id("logs")).len() >= 2);
    }
}

#[test]
fn a_service_that_yields_its_data_keeps_its_specification_and_runs_again_unless_the_other_has_the_data() {
    for is_taken in [false, true] {
        let mut shop = Shop::new();
        shop.deploy(document([mounting(service("db", "1"), "data")]));
        let (id, before) = (shop.id("db"), shop.service("db").unwrap());
        shop.w.image_faults.insert("slow".to_owned(), ImageFault::Late);
        let pooler = after(service("db", "pooler"), "postgres", Healthy);
        shop.send(&request(document([mounting(service("postgres", "slow"), "data"), pooler]))).unwrap();
        shop.take_steps();
        // The node gets the image first.
        shop.turn(500);
        assert_eq!(
            (shop.service("db").unwrap().revision, shop.service("db").unwrap().spec()),
            (before.revision, before.spec())
        );
        if is_taken {
            shop.until(500, |shop| shop.service("postgres").is_some());
            shop.w.update(&id, |spec| scale(spec, 2));
        }
        shop.deploy(document([service("other", "1")]));
        (0..10).for_each(|_| shop.turn(500));
        let stopped = skep_plan::progress::of(&shop.w.state, &shop.service("db").unwrap()).stopped;
        assert_eq!(
            (shop.w.ready(&id).len(), stopped.contains("service postgres takes over")),
            (usize::from(!is_taken), is_taken)
        );
        // The former writer gets its data back only when the other has stopped.
        shop.deploy(document([mounting(service("db", "1"), "data"), service("postgres", "1")]));
        assert_eq!(shop.w.ready(&id).len(), 1);
    }
}

#[test]
fn a_rollback_keeps_the_constraints_with_which_a_service_reaches_its_moved_volume() {
    let on = |node: &str, image| {
        let constraint = format!("node.id=={node}");
        document([with(mounting(service("db", image), "data"), |spec| constrain(spec, &constraint))])
    };
    let mut shop = Shop::new();
    shop.deploy(on("node0", "1"));
    let moved =
        Volume { node_id: "node1".into(), ..Volume::clone(&shop.w.state.volume(VolumeId::new("data")).unwrap()) };
    let id = shop.id("db");
    shop.w.update(&id, |spec| scale(spec, 0));
    shop.w.rest(10);
    shop.commit(vec![Action::put(moved)]);
    assert_eq!(shop.run(&request(on("node1", BROKEN))).result(), DeploymentResult::RolledBack);
    assert!(shop.stack().newest().unwrap().notes.concat().contains("db keeps its constraints"));
    assert_eq!((shop.image("db").as_str(), shop.w.ready(&id)[0].node_id.as_str()), ("1", "node1"));
}

#[test]
fn a_rollback_asks_before_a_service_leaves_its_data() {
    for first in [service("db", "1"), mounting(service("db", "1"), "older")] {
        let mut shop = Shop::new();
        shop.deploy(document([first]));
        shop.deploy(document([mounting(service("db", "1"), "data")]));
        let id = shop.w.ready(&shop.id("db")).remove(0).node_id;
        let meta = shop.w.state.node_facts(NodeFactsId::new(&id)).and_then(|facts| facts.meta);
        let present = ["data", "older"].map(|name| (name.to_owned(), VolumeFacts::default()));
        let volumes = NodeVolumes { present: present.into(), ..NodeVolumes::default() };
        shop.commit(vec![Action::put(NodeFacts { id, meta, volumes: Some(volumes), ..NodeFacts::default() })]);
        shop.turn(500);
        let index = shop.w.index;
        let answer = shop.send(&DeployStackRequest { confirmed: false, ..rollback(0) }).unwrap();
        assert_eq!(
            (answer.decision(), answer.revision, shop.w.index),
            (DeployDecision::Unconfirmed, 2, index),
            "{answer:#?}"
        );
        assert!(answer.notes.concat().contains("will no longer see its data"), "{answer:#?}");
        assert!(shop.run(&DeployStackRequest { confirmed: true, ..rollback(0) }).is_good());
    }
}

#[test]
fn deployments_and_rollbacks_keep_the_replicas_of_autoscaling() {
    let labels = crate::fixtures::map(&[("skep.replicas", "2..5"), ("skep.scale-on", "cpu=70")]);
    let file = |image| {
        document([with(service("web", image), |spec| spec.annotations.as_mut().unwrap().labels = labels.clone())])
    };
    let mut shop = Shop::new();
    shop.deploy(file("1"));
    let mut scaled = Arc::unwrap_or_clone(shop.service("web").unwrap());
    scaled.spec.as_mut().unwrap().set_replicas(4);
    scaled.scaling_steps.push(ScalingStep::default());
    shop.commit(vec![Action::put(scaled)]);
    shop.w.rest(4);
    assert_eq!(shop.send(&request(file("1"))).unwrap().decision(), DeployDecision::Unchanged);
    for next in [request(file("2")), request(file(BROKEN)), rollback(1)] {
        shop.run(&next);
        assert_eq!(shop.service("web").unwrap().spec().replicas(), Some(4));
    }
    assert_eq!(shop.image("web"), "1");
}

#[test]
fn a_rollback_keeps_the_note_and_the_commit_of_its_target() {
    let mut shop = Shop::new();
    let release = |image: &str, commit: &str| DeployStackRequest {
        note: format!("release {image}"),
        commit: commit.to_owned(),
        ..request(document([service("web", image)]))
    };
    let newest = |shop: &Shop| {
        let newest = shop.stack().newest().unwrap().clone();
        let provenance = newest.provenance.unwrap();
        [newest.note, provenance.commit, provenance.rollback_note]
    };
    for hostile in ["main", "\x1b[2J1111111", "-dirty", &"1".repeat(65)] {
        assert!(shop.send(&release("1", hostile)).unwrap_err().to_string().contains("invalid Git commit"));
    }
    shop.run(&release("1", "1111111"));
    shop.run(&release("2", "2222222-dirty"));
    assert_eq!(shop.run(&release(BROKEN, "3333333")).result(), DeploymentResult::RolledBack);
    assert_eq!(newest(&shop), ["release 2", "2222222-dirty", ""]);

    let answer = shop.send(&DeployStackRequest { note: "too slow".to_owned(), ..rollback(0) }).unwrap();
    assert_eq!(answer.restores.map(|target| target.number), Some(1));
    assert_eq!(newest(&shop), ["release 1", "1111111", "too slow"]);
}

#[test]
fn the_revisions_of_a_service_have_the_numbers_of_its_stack() {
    let mut shop = Shop::new();
    let names = |shop: &Shop, name: &str| {
        let service = shop.service(name).unwrap();
        let all = std::iter::once(service.present_revision()).chain(service.history.clone());
        all.map(|revision| service.revision_name(&revision)).collect::<Vec<_>>()
    };
    let files = |web, db| document([service("web", web), service("db", db)]);
    let mut adopted = service("db", "1").spec.unwrap();
    adopted.annotations.get_or_insert_default().set_stack("shop");
    shop.w.start("db", adopted);
    assert_eq!(names(&shop, "db"), ["1"]);

    // Revision 1 is the stack as it ran before.
    shop.deploy(files("1", "2"));
    shop.deploy(files("1", "3"));
    shop.deploy(files("2", "3"));
    let web = shop.id("web");
    for replicas in [2, 3] {
        shop.w.update(&web, |spec| spec.set_replicas(replicas));
    }
    assert!(shop.run(&rollback(0)).is_good());
    assert_eq!(names(&shop, "web"), ["5", "4.2", "4.1", "4", "2"]);
    assert_eq!(names(&shop, "db"), ["3", "2", "0.1"]);
}
