//! Each deployment ends with one true result, whatever fails and whatever users do in the meantime.

use skep_proto::id::StackId;
use skep_proto::time::UnixTime;
use skep_proto::v1::DependencyCondition::{Completed, Healthy};
use skep_proto::v1::DeploymentResult::{Deployed, Failed, Replaced, RolledBack};
use skep_proto::v1::*;
use skep_sim::ImageFault;
use skep_stacks::stack::{self, StackState};

use super::{BROKEN, Shop, after, document, job, request, rollback, service, with, with_objects};
use crate::fixtures::{SECOND, attach, constrain, container, published, scale, task, volume};

const CLOSED: &str = "not accepting connections";

/// The node says that a task may get traffic, and has this error. The leader stores that.
fn report_error(shop: &mut Shop, task: &Task, error: &str) {
    let mut status = TaskStatus { error: error.to_owned(), unready: false, ..task.status().clone() };
    status.unready = skep_domain::verification::stays_unready(&shop.w.state, task, &status);
    let (id, reporter_node_id, status) = (task.id.clone(), task.node_id.clone(), Some(status));
    shop.commit(vec![Action::new(TaskChange { id, status, reporter_node_id, ..TaskChange::default() })]);
}

fn on_failure(service: StackService, failure_action: FailureAction) -> StackService {
    let config = UpdateConfig { parallelism: 1, failure_action: failure_action.into(), ..UpdateConfig::default() };
    with(service, |spec| spec.update = Some(config))
}

fn reserving(service: StackService, replicas: u64, gibibytes: i64) -> StackService {
    let reservations = Some(Resources { memory_bytes: gibibytes << 30, ..Resources::default() });
    with(service, |spec| {
        scale(spec, replicas);
        task(spec).resources = Some(ResourceRequirements { reservations, ..ResourceRequirements::default() });
    })
}

#[test]
fn each_kind_of_failure_ends_with_its_cause_and_the_last_good_revision() {
    let waits = |condition| after(service("web", "2"), "new", condition);
    let once = |spec: &mut ServiceSpec| task(spec).restart.as_mut().unwrap().set_condition(RestartCondition::None);
    let table = [
        (vec![service("web", BROKEN)], "service web failed: task web.1 on host-node"),
        (vec![on_failure(service("web", BROKEN), FailureAction::Rollback)], "rolled back by its update policy: task"),
        (vec![on_failure(service("web", BROKEN), FailureAction::Continue)], "service web is in a crash loop"),
        (vec![service("new", BROKEN), service("web", "2")], "service new is in a crash loop: task new.1"),
        (vec![service("new", "unhealthy"), waits(Healthy)], "service new is in a crash loop"),
        (vec![service("new", "late"), waits(Healthy)], "service new made no progress for 900 s: task new.1"),
        (vec![job("new", BROKEN), waits(Completed)], "service new is in a crash loop"),
        (vec![with(job("new", BROKEN), once), waits(Completed)], "service new failed: task new.1"),
        (vec![job("new", "endless"), waits(Completed)], "service new made no progress for 21600 s"),
        (vec![job("new", "1"), waits(Healthy)], "service web depends on new: service new is not healthy"),
        (vec![reserving(service("web", "2"), 1, 5)], "service web can't be scheduled: web.1"),
    ];
    for (services, cause) in table {
        let mut shop = Shop::new();
        shop.w.image_faults.insert("late".to_owned(), ImageFault::Late);
        shop.w.image_faults.insert("unhealthy".to_owned(), ImageFault::Unhealthy);
        if cause.contains("can't be scheduled") {
            shop.w.start("large", reserving(service("large", "1"), 3, 5).spec.unwrap());
        }
        shop.deploy(with_objects(document([service("web", "1")]), "own", "old"));
        let revision = shop.send(&request(with_objects(document(services), "own", "new"))).unwrap().revision;
        if cause.contains("no progress") {
            (0..5).for_each(|_| shop.turn(500));
            while shop.stack().deploying().is_some_and(|deploying| deploying.number == revision) {
                shop.w.skip(600 * SECOND);
                shop.turn(1);
            }
        }
        let failed = shop.finish(revision);
        assert!(failed.result() == RolledBack && failed.cause.contains(cause), "{cause}: {:#?}", shop.stack());
        assert!(matches!(stack::state_of(&shop.stack()), StackState::RolledBack { failed: 2, .. }));
        assert_eq!((shop.image("web").as_str(), shop.secret("web").as_str()), ("1", "old"), "{cause}");
        assert!(shop.service("new").is_none() && shop.w.ready(&shop.id("web")).len() == 1, "{cause}");
    }
}

#[test]
fn a_failure_stays_on_request_and_the_same_document_is_not_called_unchanged() {
    let mut shop = Shop::new();
    shop.deploy(document([service("web", "1")]));
    let broken = document([job("migrate", BROKEN), after(service("web", "2"), "migrate", Completed)]);
    let keep = DeployStackRequest { keeps_failure: true, ..request(broken) };
    for _ in 0..12 {
        assert_eq!((shop.run(&keep).result(), shop.image("web").as_str()), (Failed, "1"));
        assert!(matches!(stack::state_of(&shop.stack()), StackState::HalfDeployed { .. }));
        // Ends the delay before the next attempt of the job.
        shop.w.update(&shop.id("migrate"), |spec| task(spec).force_update += 1);
    }
    assert!(shop.stack().deployments.len() == 10 && shop.stack().deployment(1).is_some(), "the last good one stays");
    shop.w.image_faults.clear();
    assert_eq!((shop.run(&keep).result(), shop.image("web").as_str()), (Deployed, "2"));
}

#[test]
fn tasks_without_a_node_and_failures_of_other_services_are_named_without_a_rollback() {
    let mut shop = Shop::new();
    shop.deploy(document([service("cron", "fragile"), service("web", "1")]));
    shop.w.image_faults.insert("fragile".to_owned(), ImageFault::Failing);
    shop.w.fail(shop.tasks("cron").first().unwrap());
    let crowded = request(document([service("cron", "fragile"), reserving(service("web", "2"), 4, 5)]));
    let deployed = shop.run(&crowded);
    let [cron, web] = deployed.problems.as_slice() else { panic!("{deployed:#?}") };
    assert!(
        deployed.is_good() && cron.contains("cron is in a crash loop") && web.contains("unscheduled tasks: web."),
        "{web}"
    );
    assert_eq!(skep_plan::progress::of(&shop.w.state, &shop.service("web").unwrap()).running, 3);
    let again = shop.send(&crowded).unwrap();
    assert_eq!((again.decision(), again.problems.len()), (DeployDecision::Unchanged, 2), "{again:#?}");
}

#[test]
fn what_users_change_during_a_deployment_is_never_undone_in_silence() {
    type Change = fn(&mut Shop);
    let table: [(Change, DeploymentResult, &str); 4] = [
        (|shop| shop.w.update(&shop.id("db"), |spec| scale(spec, 2)), Deployed, "the change was kept"),
        (|shop| shop.w.update(&shop.id("web"), |spec| scale(spec, 2)), Deployed, "overwrote that change"),
        (|shop| shop.w.update(&shop.id("db"), |spec| container(spec).image = "3".into()), Replaced, "db was changed"),
        (|shop| shop.w.remove(&shop.id("web")), Replaced, "service web was removed during the deployment"),
    ];
    for (change, result, text) in table {
        let mut shop = Shop::new();
        let version = |image| document([service("db", image), after(service("web", image), "db", Healthy)]);
        shop.deploy(version("1"));
        shop.send(&request(version("2"))).unwrap();
        shop.until(500, |shop| shop.image("db") == "2");
        change(&mut shop);
        let db = shop.service("db").unwrap().spec.clone();
        let ended = shop.finish(2);
        let told = format!("{} {:?}", ended.cause, ended.notes);
        assert!(ended.result() == result && told.contains(text), "{ended:#?}");
        assert_eq!(shop.service("db").unwrap().spec, db);
    }
}

#[test]
fn a_removal_leaves_nothing_also_during_a_deployment_and_by_the_docker_command() {
    let by_request: fn(&mut Shop) = |shop| {
        let (actions, answer) = stack::remove(&shop.w.state, "shop", UnixTime::from_ns(shop.w.now)).unwrap();
        assert_eq!((answer.changes.len(), answer.problems.len()), (3, 0));
        shop.commit(actions);
    };
    let one_by_one: fn(&mut Shop) = |shop| {
        shop.w.remove(&shop.id("web"));
        (0..3).for_each(|_| shop.turn(500));
        let (secret, network) = (shop.w.state.find_secret("own").unwrap(), shop.w.state.find_network("own").unwrap());
        shop.commit(vec![Action::remove(secret.id(), 0), Action::remove(network.id(), 0)]);
    };
    for remove in [by_request, one_by_one] {
        let mut shop = Shop::new();
        let version = |data| with_objects(document([service("web", "1")]), "own", data);
        shop.deploy(version("old"));
        shop.send(&request(version("new"))).unwrap();
        shop.turn(500);
        remove(&mut shop);
        shop.until(500, |shop| shop.w.state.stack(StackId::new("shop")).is_none());
        shop.turn(500);
        let state = &shop.w.state;
        assert_eq!((state.services().count(), state.secrets().count(), state.networks().count()), (0, 0, 1));
        assert_eq!(state.stack_revisions().count(), 0);
    }
}

#[test]
fn a_service_of_no_stack_that_fails_with_a_new_secret_fails_the_deployment() {
    let mut shop = Shop::new();
    let version = |data| with_objects(document([service("web", "1")]), "own", data);
    shop.deploy(version("old"));
    let mut other = service("other", "fragile").spec.unwrap();
    container(&mut other).secrets.clone_from(&shop.service("web").unwrap().spec().task().container().secrets);
    shop.w.start("other", other);
    shop.deploy(version("new"));
    assert!(skep_plan::progress::of(&shop.w.state, &shop.w.service("other")).converged);

    shop.w.image_faults.insert("fragile".to_owned(), ImageFault::Failing);
    shop.send(&request(version("wrong"))).unwrap();
    shop.until(500, |shop| shop.stack().deployments.len() == 4);
    shop.w.image_faults.clear();
    let failed = shop.finish(3);
    assert!(failed.result() == RolledBack && failed.cause.contains("service other failed"), "{:#?}", shop.stack());
    assert_eq!([shop.secret("web"), shop.secret("other")], ["new"; 2]);
}

#[test]
fn an_unchanged_stack_names_a_service_whose_task_is_not_ready() {
    let mut shop = Shop::new();
    let same = request(document([service("web", "slow")]));
    shop.run(&same);
    shop.w.image_faults.insert("slow".to_owned(), ImageFault::Late);
    shop.w.fail(shop.tasks("web").first().unwrap());
    (0..4).for_each(|_| shop.turn(500));
    assert_eq!(shop.send(&same).unwrap().problems, ["service web is still starting (0/1 running)"]);
}

#[test]
fn a_deployment_waits_for_a_task_with_closed_ports_and_then_fails_without_a_rollback() {
    for opens in [true, false] {
        let mut shop = Shop::new();
        shop.deploy(document([service("cache", "1")]));
        shop.send(&request(document([service("cache", "1"), service("web", "1")]))).unwrap();
        shop.until(500, |shop| shop.service("web").is_some() && !shop.w.ready(&shop.id("web")).is_empty());
        let task = shop.w.ready(&shop.id("web")).remove(0);
        report_error(&mut shop, &task, CLOSED);
        (0..60).for_each(|_| shop.turn(500));
        assert!(shop.stack().deploying().is_some());
        if opens {
            report_error(&mut shop, &task, "");
        }
        let ended = shop.finish(2);
        assert!(ended.is_good() == opens && ended.cause.contains(CLOSED) != opens, "{ended:#?}");
        assert_eq!((shop.stack().deployments.len(), shop.tasks("web").len()), (2, 1));
        // The next failure returns to the last revision that has answered.
        shop.run(&request(document([service("cache", BROKEN)])));
        assert_eq!(shop.stack().newest().unwrap().restores, if opens { 2 } else { 1 });
    }
}

#[test]
fn a_job_runs_again_only_when_its_last_run_has_ended() {
    let mut shop = Shop::new();
    let with_data =
        |name, image| document([with(job(name, image), |spec| container(spec).mounts = vec![volume("data")])]);
    shop.send(&request(with_data("migrate", "endless"))).unwrap();
    (0..3).for_each(|_| shop.turn(500));
    let running = shop.tasks("migrate").pop_first().unwrap();
    shop.send(&DeployStackRequest { prune: true, ..request(with_data("renamed", "2")) }).unwrap();
    (0..10).for_each(|_| shop.turn(500));
    assert!(shop.service("renamed").is_none() && shop.tasks("migrate").contains(&running));
    shop.w.end(&running, TaskState::Complete);
    assert!(shop.finish(2).is_good() && shop.service("renamed").is_some());

    let version = |image| {
        document([
            after(job("migrate", image), "proxy", Healthy),
            after(service("proxy", "1"), "web", Healthy),
            service("web", image),
        ])
    };
    let without = DeployStackRequest { prune: true, ..request(document([service("web", "2")])) };
    for next in [request(version("2")), rollback(0), without] {
        let mut shop = Shop::new();
        shop.deploy(version("1"));
        shop.send(&request(version("endless"))).unwrap();
        shop.until(500, |shop| !shop.w.ready(&shop.id("migrate")).is_empty());
        let running = shop.w.ready(&shop.id("migrate"));
        assert!(shop.send(&next).unwrap().notes.concat().contains("job migrate is still running"));
        (0..20).for_each(|_| shop.turn(500));
        assert_eq!(shop.w.ready(&shop.id("migrate")), running);
        assert_eq!(shop.image("web"), "endless", "the job has lost what it depends on");
        shop.w.fail(&running[0].id);
        shop.take_steps();
        assert!(shop.stack().deployments[0].notes.concat().contains("the previous run of job migrate failed"));
        (0..5).for_each(|_| shop.turn(500));
        shop.w.ready(&running[0].service_id).iter().for_each(|retry| shop.w.end(&retry.id, TaskState::Complete));
        assert!(shop.finish(3).is_good());
    }

    // A user's update of the service stops the run, and the next one waits for its end.
    let mut shop = Shop::new();
    shop.send(&request(document([job("migrate", "endless")]))).unwrap();
    (0..3).for_each(|_| shop.turn(500));
    shop.w.update(&shop.id("migrate"), |spec| container(spec).image = "2".into());
    shop.w.settle();
    let tasks = shop.w.tasks(&shop.id("migrate"));
    assert!(tasks.len() == 1 && tasks[0].observed() == TaskState::Running, "{tasks:#?}");
}

#[test]
fn a_rollback_does_not_count_what_has_ended_in_its_former_revision() {
    for end in [TaskState::Failed, TaskState::Complete] {
        let once = |spec: &mut ServiceSpec| task(spec).restart.as_mut().unwrap().set_condition(RestartCondition::None);
        let mut shop = Shop::new();
        shop.deploy(document([with(service("web", "1"), once)]));
        shop.w.end(shop.tasks("web").first().unwrap(), end);
        shop.deploy(document([with(service("web", "2"), once)]));
        assert!(shop.run(&rollback(0)).is_good(), "{:#?}", shop.stack());
        assert_eq!((shop.image("web").as_str(), shop.w.ready(&shop.id("web")).len()), ("1", 1));
    }
}

#[test]
fn a_new_task_is_not_verified_while_its_node_cannot_report() {
    for (name, loses_leader) in [("web", true), ("new", true), ("web", false), ("new", false)] {
        let mut shop = Shop::new();
        shop.deploy(document([service("web", "1")]));
        shop.send(&request(document([service(name, "2")]))).unwrap();
        let runs = |shop: &Shop| {
            shop.service(name).is_some_and(|service| skep_plan::progress::of(&shop.w.state, &service).running == 1)
        };
        shop.until(100, |shop| runs(shop) && shop.image(name) == "2");
        let task = shop.w.ready(&shop.id(name)).remove(0);
        if loses_leader {
            shop.w.now += 60 * SECOND;
            shop.w.elect();
        } else {
            // So late that the node still counts as ready at the end of the monitoring period.
            (0..8).for_each(|_| shop.turn(500));
            shop.w.cut_off(&task.node_id, PortAnswer::Refused);
        }
        (0..16).for_each(|_| shop.turn(500));
        let converged = skep_plan::progress::of(&shop.w.state, &shop.service(name).unwrap()).converged;
        assert!(loses_leader || !converged, "{name}");
        shop.w.set_connected(&task.node_id, true);
        shop.turn(500);
        assert_ne!(shop.service(name).unwrap().update_status().state(), UpdateState::Completed);
        shop.w.image_faults.insert("2".to_owned(), ImageFault::Failing);
        shop.w.fail(&task.id);
        assert_eq!(shop.finish(2).result(), RolledBack, "{name} {loses_leader}");
    }
}

#[test]
fn a_renamed_service_with_a_volume_runs_until_its_node_has_the_next_image() {
    let db = |name, image| document([with(service(name, image), |spec| container(spec).mounts = vec![volume("data")])]);
    for arrives in [true, false] {
        let mut shop = Shop::new();
        shop.deploy(db("old", "1"));
        let old = shop.tasks("old");
        shop.w.image_faults.insert("2".to_owned(), ImageFault::Endless);
        shop.send(&DeployStackRequest { prune: true, ..request(db("new", "2")) }).unwrap();
        (0..20).for_each(|_| shop.turn(500));
        assert_eq!(shop.tasks("old"), old);
        shop.w.image_faults.remove("2");
        shop.w.image_faults.extend((!arrives).then(|| ("2".into(), ImageFault::Missing)));
        let ended = shop.finish(2);
        assert!(ended.is_good() == arrives && (arrives || shop.tasks("old") == old), "{ended:#?}");
    }
}

#[test]
fn the_timeout_ends_a_crash_loop_that_the_restart_policy_allows() {
    let patient = with(service("web", BROKEN), |spec| task(spec).restart.as_mut().unwrap().max_attempts = 1000);
    let mut shop = Shop::new();
    let ended = shop.run(&DeployStackRequest { timeout_ns: 60 * SECOND, ..request(document([patient])) });
    assert!(ended.result() == Failed && ended.cause.contains("no progress for 60 s"), "{ended:#?}");
}

#[test]
fn a_deployment_starts_a_server_that_has_exited_with_0() {
    let mut shop = Shop::new();
    let server = with(service("web", "1"), |spec| {
        task(spec).restart.as_mut().unwrap().set_condition(RestartCondition::OnFailure);
        spec.endpoint = published(80, PublishMode::Ingress);
    });
    shop.deploy(document([server.clone()]));
    shop.w.end(shop.tasks("web").first().unwrap(), TaskState::Complete);
    shop.turn(500);
    shop.deploy(document([server]));
    assert_eq!(shop.w.ready(&shop.id("web")).len(), 1);
}

#[test]
fn a_new_task_with_closed_ports_gets_no_traffic_and_replaces_no_further_task() {
    let running = |shop: &Shop, image: &str| -> Vec<Task> {
        let has_image = |task: &Task| shop.w.state.spec_of(task).unwrap().container().image == image;
        shop.w.ready(&shop.id("web")).into_iter().filter(has_image).collect()
    };
    let cases = [(UpdateOrder::StopFirst, 3, 2), (UpdateOrder::StartFirst, 1, 1)];
    for ((order, replicas, serving), opens) in cases.into_iter().flat_map(|case| [(case, true), (case, false)]) {
        let update = UpdateConfig { parallelism: 1, order: order.into(), ..UpdateConfig::default() };
        let web = |image| {
            document([with(service("web", image), |spec| {
                scale(spec, replicas as u64);
                spec.update = Some(update);
            })])
        };
        let mut shop = Shop::new();
        shop.deploy(web("1"));
        shop.w.image_faults.insert("2".to_owned(), ImageFault::Late);
        shop.send(&request(web("2"))).unwrap();
        (0..10).for_each(|_| shop.turn(500));
        let task =
            shop.w.tasks(&shop.id("web")).into_iter().find(|task| task.in_service() && !task.is_ready()).unwrap();
        report_error(&mut shop, &task, CLOSED);
        (0..60).for_each(|_| shop.turn(500));
        assert_eq!((running(&shop, "1").len(), running(&shop, "2").len()), (serving, 0), "{order:?}");
        if opens {
            shop.w.image_faults.remove("2");
            report_error(&mut shop, &task, "");
            (0..24).for_each(|_| shop.turn(500));
        }
        assert_eq!(running(&shop, "2").len(), if opens { replicas } else { 0 });
        let ended = shop.finish(2);
        assert!(ended.is_good() == opens && ended.cause.contains(CLOSED) != opens, "{ended:#?}");
        assert_eq!(running(&shop, if opens { "2" } else { "1" }).len(), replicas);
    }
}

#[test]
fn services_that_join_a_small_network_are_counted_together() {
    let mut shop = Shop::new();
    shop.w.create_network("net-id", "net", "10.9.0.0/29");
    shop.send(&request(document([service("a", "v1"), service("b", "v1")]))).unwrap();
    (0..20).for_each(|_| shop.turn(1000));
    let joining = |name| with(service(name, "v1"), |spec| attach(spec, "net"));
    for other in ["b", "new"] {
        let refused = shop.send(&request(document([joining("a"), joining(other)]))).unwrap_err().to_string();
        assert!(refused.contains("has 5 free addresses, and the services that join it need 6"), "{other}: {refused}");
    }
    let scaled = with(joining("a"), |spec| {
        scale(spec, 3);
        spec.endpoint.get_or_insert_default().set_mode(ResolutionMode::Dnsrr);
    });
    assert!(shop.send(&request(document([scaled.clone()]))).unwrap_err().to_string().contains("need 6"));
    shop.send(&request(document([with(scaled, |spec| constrain(spec, "node.id==node0"))]))).unwrap();
    (0..20).for_each(|_| shop.turn(1000));
    assert_eq!(shop.w.state.tasks().filter(|task| task.is_ready() && !task.networks.is_empty()).count(), 3);
}

#[test]
fn the_rollback_after_a_failure_keeps_an_updated_secret() {
    let mut shop = Shop::new();
    let files = |image: &str, data: &str| with_objects(document([service("web", image)]), "key", data);
    shop.deploy(files("a", "first"));
    let old = shop.w.state.find_secret("key").unwrap();
    let spec = SecretSpec { data: "updated".into(), ..old.spec().clone() };
    let actions = skep_plan::secret_versions::replace_secret(&shop.w.state, &old, spec, "updated-id", "").unwrap();
    shop.commit(actions);
    (0..10).for_each(|_| shop.turn(2000));
    for (data, keeps_failure) in [("first", false), ("updated", false), ("second", true), ("third", false)] {
        let failed = shop.run(&DeployStackRequest { keeps_failure, ..request(files(BROKEN, data)) });
        if !keeps_failure {
            assert_eq!((failed.result(), shop.secret("web").as_str()), (RolledBack, "updated"), "{data}");
        }
    }
    shop.run(&rollback(1));
    assert_eq!(shop.secret("web"), "first", "a requested rollback is exact");
}

#[test]
fn a_job_gets_an_updated_secret_with_the_next_deployment() {
    let mut shop = Shop::new();
    let files = |image: &str, data: &str| with_objects(document([job("migrate", image)]), "key", data);
    shop.deploy(files("a", "first"));
    shop.deploy(files("b", "first"));
    shop.run(&rollback(1));
    let (old, tasks) = (shop.w.state.find_secret("key").unwrap(), shop.tasks("migrate"));
    let spec = SecretSpec { data: "updated".into(), ..old.spec().clone() };
    let actions = skep_plan::secret_versions::replace_secret(&shop.w.state, &old, spec, "updated-id", "").unwrap();
    shop.commit(actions);
    (0..10).for_each(|_| shop.turn(2000));
    assert!(shop.tasks("migrate").is_subset(&tasks), "the old migration has run");
    assert_eq!(shop.w.state.find_secret("key").unwrap().id, "updated-id");
    shop.deploy(files("b", "updated"));
    assert_eq!(shop.secret("migrate"), "updated");
    assert!(!shop.tasks("migrate").is_subset(&tasks));
}

#[test]
fn a_migration_without_restarts_runs_once_in_each_deployment() {
    let mut shop = Shop::new();
    let migration = with(job("migrate", BROKEN), |spec| {
        task(spec).restart.as_mut().unwrap().set_condition(RestartCondition::None);
    });
    for runs in 1..=2 {
        let failed = shop.run(&DeployStackRequest { keeps_failure: true, ..request(document([migration.clone()])) });
        assert!(failed.result() == Failed && failed.cause.contains("failed: task migrate.1"), "{failed:#?}");
        (0..10).for_each(|_| shop.turn(2000));
        assert_eq!(shop.w.tasks(&shop.id("migrate")).len(), runs);
    }
}
