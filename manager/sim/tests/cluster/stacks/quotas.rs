//! Quotas of stacks, and the marks of restricted stacks.

use skep_admission::access::{admit, quotas, tokens};
use skep_health::conditions::{Observations, of_swarm};
use skep_proto::id::Id;

use super::rights::{Change, assert_denied, label, limited, rights, web};
use super::*;

fn reserve(spec: &mut ServiceSpec, memory_bytes: i64, nano_cpus: i64) {
    task(spec).resources.get_or_insert_default().reservations = Some(Resources { nano_cpus, memory_bytes });
}

impl Shop {
    fn set_quota(&mut self, kind: QuotaKind, limit: u64) {
        let set = vec![Quota { kind: kind.into(), limit }];
        let request = ChangeQuotasRequest { stack: "shop".to_owned(), set, reset: Vec::new() };
        self.commit(quotas::change(&self.w.state, &request).unwrap());
    }

    /// Handles the command of a token for all stacks.
    fn command(&mut self, action: Action) -> Result<(), String> {
        let (rights, mut actions) = (Rights { all_stacks: true, ..rights() }, vec![action]);
        admit(&self.w.state, Some(&rights), &mut actions).map_err(|denial| denial.to_string())?;
        self.commit(actions);
        Ok(())
    }

    fn change_web(&mut self, change: Change) -> Result<(), String> {
        let old = self.service("shop_web").unwrap();
        let mut spec = old.spec().clone();
        change(&mut spec);
        self.command(Action::put(
            skep_admission::validate::service(&self.w.state, spec, Some(&old)).unwrap().update(&old, "ci"),
        ))
    }

    fn add_config(&mut self, stack: &str, number: usize) -> Result<(), String> {
        static DATA: [u8; 1_000_000] = [0; 1_000_000];
        let id = format!("{stack}_{number}");
        let mut spec = ConfigSpec { annotations: annotations(&id), data: DATA[..].into(), ..ConfigSpec::default() };
        spec.annotations.as_mut().unwrap().set_stack(stack);
        self.command(Action::put(Config { id, spec: Some(spec), ..Config::default() }))
    }

    fn is_restricted(&self, stack: &str) -> bool {
        self.w.state.stack_grants(Id::new(stack)).is_some_and(|grants| grants.restricted)
    }
}

#[test]
fn the_plan_and_each_command_refuse_what_exceeds_a_default_quota() {
    let cases: [(&str, Change); 9] = [
        ("--bytes", |spec| {
            let mount = |number| Mount {
                target: format!("/{number}"),
                ..crate::fixtures::volume(&format!("shop_{number}-{{{{.Task.Slot}}}}"))
            };
            spec.set_replicas(100);
            container(spec).mounts.extend((0..6).map(mount));
        }),
        ("--memory", |spec| reserve(spec, 1 << 40, 0)),
        ("--cpus", |spec| reserve(spec, 0, 1000 * skep_proto::ONE_CPU)),
        ("--tasks", |spec| spec.set_replicas(201)),
        ("--tasks", |spec| {
            label(spec, "skep.replicas", "1..201");
            label(spec, "skep.scale-on", "cpu=50");
        }),
        ("--bytes", |spec| {
            spec.set_replicas(100);
            container(spec).env.push(format!("A={}", "a".repeat(100_000)));
        }),
        ("--hosts", |spec| {
            label(spec, "skep.http", &(0..51).map(|number| format!("{number}.test")).collect::<Vec<_>>().join(","))
        }),
        ("--grace", |spec| container(spec).stop_grace_period_ns = Some(1_000_000_000_000_000)),
        ("--tasks", |spec| {
            spec.mode =
                Some(service_spec::Mode::ReplicatedJob(ReplicatedJob { max_concurrent: 21, total_completions: 21 }));
            label(spec, "skep.schedule", "* * * * *");
            label(spec, "skep.schedule.overlap", "allow");
        }),
    ];
    let mut shop = Shop::new();
    for (flag, change) in cases {
        assert_denied(&mut shop, &DeployStackRequest { dry_run: true, ..limited(web(change)) }, flag);
        let mut spec = web(change).services.remove(0).spec;
        spec.as_mut().unwrap().annotations.as_mut().unwrap().set_stack("shop");
        let refusal = shop.command(Action::put(Service { id: "new".to_owned(), spec, ..Service::default() }));
        assert!(refusal.unwrap_err().contains(flag), "{flag}");
    }
    shop.send(&request(web(|spec| spec.set_replicas(201)))).expect("no token has changed the stack");
}

#[test]
fn more_stacks_do_not_give_a_token_unlimited_bytes() {
    let mut shop = Shop::new();
    let mut fill =
        |stack: usize| (0..100).take_while(|number| shop.add_config(&format!("s{stack}"), *number).is_ok()).count();
    assert_eq!((0..10).map(&mut fill).collect::<Vec<_>>(), [33, 33, 33, 33, 33, 33, 33, 33, 3, 0]);
}

#[test]
fn a_stack_above_its_quota_is_updated_and_shrinks_but_does_not_grow() {
    let mut shop = Shop::new();
    shop.deploy(web(|spec| spec.set_replicas(4)));
    shop.set_quota(QuotaKind::Tasks, 2);
    assert_denied(&mut shop, &request(web(|spec| spec.set_replicas(5))), "would need 5 tasks");
    shop.set_quota(QuotaKind::Bytes, 1);
    shop.change_web(|spec| container(spec).image = "new".into()).unwrap();
    shop.change_web(|spec| spec.set_replicas(3)).unwrap();
    shop.change_web(|spec| spec.set_replicas(4)).unwrap_err();
    shop.set_quota(QuotaKind::Tasks, quotas::UNLIMITED);
    shop.set_quota(QuotaKind::Bytes, quotas::UNLIMITED);
    shop.change_web(|spec| spec.set_replicas(300)).unwrap();
}

#[test]
fn old_tasks_and_deployments_in_progress_count() {
    let mut shop = Shop::new();
    shop.set_quota(QuotaKind::Memory, 100 << 20);
    let add_other = |shop: &mut Shop| {
        let mut spec = spec("shop_other", 1);
        reserve(&mut spec, 60 << 20, 0);
        spec.annotations.as_mut().unwrap().set_stack("shop");
        shop.command(Action::put(Service { id: "other".to_owned(), spec: Some(spec), ..Service::default() }))
    };
    shop.send(&limited(web(|spec| reserve(spec, 60 << 20, 0)))).unwrap();
    add_other(&mut shop).expect_err("the deployment will create its service");
    shop.finish(1);
    shop.change_web(|spec| reserve(spec, 0, 0)).unwrap();
    add_other(&mut shop).expect_err("the old task runs");
    shop.w.settle();
    add_other(&mut shop).expect_err("the old task stops");
    shop.until(500, |shop| shop.service("shop_web").unwrap().update_status().state() == UpdateState::Completed);
    add_other(&mut shop).unwrap();
    assert_denied(&mut shop, &rollback(1), "--memory");
}

#[test]
fn a_stack_stays_marked_while_it_has_objects() {
    let mut shop = Shop::new();
    let token = AccessToken { id: "ci".into(), name: "ci".into(), rights: Some(rights()), ..AccessToken::default() };
    shop.commit(vec![tokens::create(&shop.w.state, token).unwrap()]);
    shop.run(&limited(web(|_| {})));
    assert!(shop.service("shop_web").unwrap().of_token);
    shop.commit(tokens::revoke(&shop.w.state, "ci", None).unwrap());
    shop.add_config("gone", 0).unwrap();
    shop.command(Action::remove(Id::<Config>::new("gone_0"), 0)).unwrap();
    shop.add_config("blog", 0).unwrap();
    assert_eq!(["shop", "gone", "blog"].map(|stack| shop.is_restricted(stack)), [true, false, true]);
}

#[test]
fn the_status_names_a_task_that_outlives_its_service() {
    let mut shop = Shop::new();
    shop.deploy(web(|_| {}));
    shop.commit(vec![Action::put(Service { removing: true, ..shop.service("shop_web").unwrap().as_ref().clone() })]);
    shop.w.settle();
    let is_named = |seconds: i64| {
        let observed =
            Observations { now: UnixTime::from_ns(shop.w.now + seconds * 1_000_000_000), ..Observations::default() };
        of_swarm(&shop.w.state, &observed)
            .conditions
            .iter()
            .any(|condition| condition.hint.contains("skep kill shop_web.1."))
    };
    assert_eq!([10, 30].map(is_named), [false, true]);
}

#[test]
fn a_failed_deployment_returns_to_what_exceeded_the_quota() {
    let mut shop = Shop::new();
    shop.deploy(web(|spec| spec.set_replicas(4)));
    shop.set_quota(QuotaKind::Tasks, 2);
    let ended = shop.run(&limited(document([service("shop_web", BROKEN)])));
    assert_eq!(ended.result(), DeploymentResult::RolledBack, "{ended:?}");
}

#[test]
fn revisions_do_not_pile_up() {
    let mut shop = Shop::new();
    shop.deploy(document([with(service("shop_large", "web"), |spec| label(spec, "text", &"a".repeat(50_000)))]));
    shop.set_quota(QuotaKind::Bytes, 1 << 20);
    let refusal =
        (0..30).find_map(|number| shop.send(&limited(document([service("shop_web", &format!("web:{number}"))]))).err());
    assert!(refusal.unwrap().to_string().contains("old tasks and revisions"));
}
