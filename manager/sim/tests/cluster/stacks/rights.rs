//! Deployments with limited rights, tokens, and the audit log.

use skep_admission::access::tokens::{self, Credential};
use skep_admission::access::{ImageSource, Permit, Right, audit, grants};
use skep_plan::images::names;
use skep_proto::id::task_container_id;

use super::*;
use crate::fixtures::{map, published, volume};

pub(super) type Change = fn(&mut ServiceSpec);

pub(super) fn rights() -> Rights {
    Rights { role: AccessRole::Deploy.into(), stacks: vec!["shop".to_owned()], exec: true, ..Rights::default() }
}

pub(super) fn limited(document: StackDocument) -> DeployStackRequest {
    DeployStackRequest { rights: Some(rights()), ..request(document) }
}

pub(super) fn web(change: Change) -> StackDocument {
    document([with(service("shop_web", "web"), change)])
}

pub(super) fn label(spec: &mut ServiceSpec, name: &str, value: &str) {
    spec.annotations.as_mut().unwrap().labels.extend(map(&[(name, value)]));
}

fn mount(spec: &mut ServiceSpec, name: &str, options: VolumeOptions) {
    container(spec).mounts.push(Mount { volume: Some(options), ..volume(name) });
}

fn grant(shop: &mut Shop, stack: &str, kind: GrantKind, value: &str) {
    let request = ChangeGrantsRequest {
        stack: stack.to_owned(),
        add: vec![Grant { kind: kind.into(), value: value.to_owned() }],
        remove: Vec::new(),
    };
    shop.commit(grants::change(&shop.w.state, &request).unwrap());
}

/// A swarm with the stack `shop_db`, whose names all begin like those of `shop`.
fn with_neighbour() -> Shop {
    let mut shop = Shop::new();
    let main = with(service("shop_db_main", "registry.example/private"), |spec| {
        spec.endpoint = published(5432, PublishMode::Ingress);
        container(spec).mounts.push(volume("shop_db_data"));
        container(spec).registry_auth = "e30=".to_owned();
        label(spec, "skep.http", "db.test/admin");
        label(spec, "skep.allow-callers", "backend");
    });
    shop.send(&DeployStackRequest {
        name: "shop_db".to_owned(),
        ..request(with_objects(document([main]), "shop_db_x", "password"))
    })
    .unwrap();
    shop.until(100, |shop| shop.service("shop_db_main").is_some());
    let built = NamedImage { digest: "sha256:1".to_owned(), stack: "shop_db".to_owned(), ..NamedImage::default() };
    let copy = |stack: &str, is_plain| VolumeFacts { stack: stack.to_owned(), is_plain, ..VolumeFacts::default() };
    let present =
        [("shop_old_data".to_owned(), copy("shop_old", true)), ("shop_root".to_owned(), copy("shop", false))].into();
    let facts = shop.w.state.node_facts(skep_proto::id::Id::new("node1")).unwrap_or_default();
    shop.commit(vec![
        Action::put(ImageName { id: "ledger:latest".to_owned(), newest: Some(built), ..ImageName::default() }),
        Action::put(NodeFacts {
            id: "node1".to_owned(),
            meta: facts.meta,
            volumes: Some(NodeVolumes { present, ..NodeVolumes::default() }),
            ..NodeFacts::default()
        }),
    ]);
    grant(&mut shop, "shop_db", GrantKind::Host, "*.bank.test");
    shop
}

#[track_caller]
pub(super) fn assert_denied(shop: &mut Shop, request: &DeployStackRequest, reason: &str) {
    let result = shop.send(request);
    assert!(
        matches!(&result, Err(Error::Denied(denial)) if denial.to_string().contains(reason)),
        "{reason}: {result:?}"
    );
}

fn assert_all_denied(cases: &[(&str, Change)]) {
    let mut shop = with_neighbour();
    for (reason, change) in cases {
        assert_denied(&mut shop, &limited(web(*change)), reason);
        let mut spec = web(*change).services.remove(0).spec;
        spec.as_mut().unwrap().annotations.as_mut().unwrap().set_stack("shop");
        let put = Action::put(Service { id: "new".to_owned(), spec, ..Service::default() });
        assert!(Permit::new(&shop.w.state, &rights()).check_actions(&[put]).is_err(), "{reason}");
    }
    grant(&mut shop, "shop", GrantKind::Port, "8080");
    shop.send(&limited(with_objects(
        web(|spec| {
            spec.endpoint = published(8080, PublishMode::Ingress);
            container(spec).mounts.push(volume("shop_data-{{.Task.Slot}}"));
            label(spec, "skep.http", "shop.test");
            label(spec, "skep.socket", "view");
            label(spec, "skep.socket.stacks", "shop");
        }),
        "shop_x",
        "1",
    )))
    .unwrap();
}

#[test]
fn a_deploy_token_gets_nothing_of_a_node() {
    assert_all_denied(&[
        ("bind mount", |spec| {
            container(spec).mounts.push(Mount { source: "/".into(), target: "/x".into(), ..Mount::default() })
        }),
        ("driver option", |spec| {
            mount(
                spec,
                "shop_x",
                VolumeOptions {
                    driver: Some(Driver { name: "local".into(), options: map(&[("device", "/")]) }),
                    ..Default::default()
                },
            )
        }),
        ("skep.backup.target", |spec| {
            mount(
                spec,
                "shop_x",
                VolumeOptions { labels: map(&[("skep.backup.target", "/etc")]), ..Default::default() },
            )
        }),
        ("skep.backup.after", |spec| {
            mount(spec, "shop_x", VolumeOptions { labels: map(&[("skep.backup.after", "id")]), ..Default::default() })
        }),
        ("8 placement preferences", |spec| {
            spec.task.get_or_insert_default().placement.get_or_insert_default().spread = vec!["node.id".into(); 9]
        }),
        ("volume shop_root", |spec| container(spec).mounts.push(volume("shop_root"))),
        ("capability", |spec| container(spec).capability_add.push("ALL".into())),
        ("sysctl", |spec| container(spec).sysctls = map(&[("net.core.somaxconn", "1")])),
        ("seccomp", |spec| container(spec).privileges.get_or_insert_default().seccomp_unconfined = true),
        ("seccomp", |spec| container(spec).privileges.get_or_insert_default().seccomp_profile = "{}".into()),
        ("AppArmor", |spec| container(spec).privileges.get_or_insert_default().apparmor = "unconfined".into()),
        ("OOM", |spec| container(spec).oom_score_adj = -1000),
        ("rtprio", |spec| container(spec).ulimits.push(Ulimit { name: "rtprio".into(), soft: 99, hard: 99 })),
        ("skep.privileged", |spec| container(spec).labels = map(&[("skep.privileged", "true")])),
        ("skep.devices", |spec| container(spec).labels = map(&[("skep.devices", "/dev/sda")])),
        ("skep.pid", |spec| container(spec).labels = map(&[("skep.pid", "host")])),
        ("network host", |spec| attach(spec, "host")),
        ("network bridge", |spec| task(spec).on_bridge = true),
        ("syslog", |spec| task(spec).log_driver = Some(Driver { name: "syslog".into(), ..Driver::default() })),
        ("port 22", |spec| spec.endpoint = published(22, PublishMode::Ingress)),
        ("port 2377", |spec| spec.endpoint = published(2377, PublishMode::Ingress)),
        ("port 4790", |spec| spec.endpoint = published(4790, PublishMode::Ingress)),
        ("port 6379", |spec| spec.endpoint = published(6379, PublishMode::Ingress)),
        ("without a number", |spec| spec.endpoint = published(0, PublishMode::Ingress)),
        ("without a number", |spec| spec.endpoint = published(0, PublishMode::Host)),
        ("port 9100", |spec| spec.endpoint = published(9100, PublishMode::Host)),
        ("image", |spec| container(spec).image = "169.254.169.254/x".into()),
        ("image", |spec| container(spec).image = "[::ffff:7f00:1]:5000/x".into()),
    ]);
}

#[test]
fn a_deploy_token_gets_nothing_of_another_stack() {
    assert_all_denied(&[
        ("service shop_db_new", |spec| spec.annotations = annotations("shop_db_new")),
        ("service shop_db_main", |spec| spec.annotations = annotations("shop_db_main")),
        ("secret shop_db_x", |spec| {
            container(spec).secrets.push(SecretReference { secret_name: "shop_db_x".into(), ..Default::default() })
        }),
        ("network shop_db_x", |spec| attach(spec, "shop_db_x")),
        ("volume", |spec| container(spec).mounts.push(volume("shop_db_data"))),
        ("volume", |spec| container(spec).mounts.push(volume("shop_old_data"))),
        ("volume", |spec| container(spec).mounts.push(volume("shop_x{{.Service.Labels.rest}}"))),
        ("admits as a caller", |spec| {
            spec.endpoint = published(8080, PublishMode::Ingress);
            label(spec, "skep.groups", "backend");
        }),
        ("port 5432", |spec| spec.endpoint = published(5432, PublishMode::Ingress)),
        ("host db.test", |spec| label(spec, "skep.http", "DB.test/other")),
        ("host www.bank.test", |spec| label(spec, "skep.http", "www.bank.test")),
        ("secret shop_db_x", |spec| {
            label(spec, "skep.http", "shop.test");
            label(spec, "skep.http.basic-auth", "shop_db_x");
        }),
        ("service shop_db_main", |spec| {
            label(spec, "skep.http", "shop.test");
            label(spec, "skep.http.forward-auth", "shop_db_main/check");
        }),
        ("socket", |spec| label(spec, "skep.socket", "view")),
        ("socket", |spec| {
            container(spec).labels = map(&[("skep.socket", "view,logs"), ("skep.socket.stacks", "shop")])
        }),
        ("label", |spec| container(spec).labels = map(&[(skep_proto::STACK_LABEL, "shop_db")])),
        ("image", |spec| container(spec).image = "docker.io/library/ledger".into()),
        ("image", |spec| container(spec).image = "shop_db-main".into()),
        ("image", |spec| container(spec).image = "shop-web@sha256:1".into()),
        ("without a digest", |spec| {
            container(spec).mounts.push(Mount { r#type: MountType::Image.into(), ..volume("later") })
        }),
        ("without a digest", |spec| {
            container(spec).mounts.push(Mount { r#type: MountType::Image.into(), ..volume("shop_pay-app") })
        }),
        ("looks like an image ID", |spec| container(spec).image = "3f".into()),
        ("image", |spec| container(spec).mounts.push(Mount { r#type: MountType::Image.into(), ..volume("ledger") })),
    ]);
}

#[test]
fn grants_open_one_thing_and_names_stay_protected() {
    let mut shop = with_neighbour();
    grant(&mut shop, "shop", GrantKind::Network, "shop_db_x");
    grant(&mut shop, "shop", GrantKind::Port, "25");
    assert_denied(
        &mut shop,
        &limited(web(|spec| {
            attach(spec, "shop_db_x");
            task(spec).networks[0].aliases.push("main".into());
        })),
        "alias",
    );
    assert_denied(&mut shop, &limited(with_objects(web(|_| {}), "shop_db_x", "password")), "secret shop_db_x");
    shop.send(&limited(web(|spec| {
        attach(spec, "shop_db_x");
        spec.endpoint = published(25, PublishMode::Host);
    })))
    .unwrap();
    let permit = Permit::new(&shop.w.state, &rights());
    assert_eq!(permit.check_image("shop", "registry.example/private"), Ok(ImageSource::Unconfirmed));
    for (name, is_allowed) in
        [("shop-web:2", true), ("shop", false), ("shop_db-main", false), ("shop-org/tool", false), ("nginx", false)]
    {
        assert_eq!(permit.check_build("", &[name.to_owned()]).is_ok(), is_allowed, "{name}");
    }
}

#[test]
fn nothing_restores_what_a_grant_allowed() {
    let cases: [(GrantKind, &str, Change); 5] = [
        (GrantKind::Network, "shop_db_x", |spec| attach(spec, "shop_db_x")),
        (GrantKind::Volume, "media", |spec| container(spec).mounts.push(volume("media"))),
        (GrantKind::Port, "25", |spec| spec.endpoint = published(25, PublishMode::Ingress)),
        (GrantKind::Host, "db.test", |spec| label(spec, "skep.http", "db.test/shop")),
        (GrantKind::Image, "ledger", |spec| container(spec).image = "ledger".into()),
    ];
    for (kind, value, change) in cases {
        let mut shop = with_neighbour();
        grant(&mut shop, "shop", kind, value);
        shop.run(&limited(web(change)));
        let remove = vec![Grant { kind: kind.into(), value: value.to_owned() }];
        let request = ChangeGrantsRequest { stack: "shop".to_owned(), add: Vec::new(), remove };
        assert!(grants::change(&shop.w.state, &request).unwrap_err().to_string().contains("shop_web still uses"));
        shop.run(&limited(web(|spec| spec.update.get_or_insert_default().set_failure_action(FailureAction::Rollback))));
        shop.commit(grants::change(&shop.w.state, &request).unwrap());
        assert!(shop.send(&rollback(1)).unwrap_err().to_string().contains("was revoked from"), "{value}");

        // An update fails whose previous specification needs the grant.
        let mut failing = Service { update_status: None, ..shop.service("shop_web").unwrap().as_ref().clone() };
        container(failing.spec.as_mut().unwrap()).image = BROKEN.into();
        shop.commit(vec![Action::put(failing)]);
        shop.until(500, |shop| shop.service("shop_web").unwrap().update_status().state() == UpdateState::Paused);
        grant(&mut shop, "shop", kind, value);
        shop.send(&rollback(1)).unwrap();
    }
}

#[test]
fn a_token_sets_the_backup_commands_of_its_own_volumes_only() {
    fn dump(spec: &mut ServiceSpec, name: &str) {
        mount(spec, name, VolumeOptions { labels: map(&[("skep.backup.dump", "pg_dumpall")]), ..Default::default() });
    }
    let mut shop = Shop::new();
    grant(&mut shop, "shop", GrantKind::Volume, "media");
    assert_denied(&mut shop, &limited(web(|spec| dump(spec, "media"))), "granted volume media");
    shop.send(&limited(web(|spec| dump(spec, "shop_data")))).unwrap();
}

#[test]
fn nodes_are_told_which_volumes_of_a_token_have_no_grant() {
    let mut shop = Shop::new();
    grant(&mut shop, "shop", GrantKind::Volume, "media");
    shop.run(&limited(web(|spec| {
        container(spec).mounts = vec![volume("shop_data"), Mount { target: "/m".into(), ..volume("media") }]
    })));
    let task = shop.w.ready(&shop.id("shop_web")).remove(0);
    let all = skep_plan::assignment::for_node(&shop.w.state, task.node_id().unwrap());
    let Some(assignment::Kind::Task(assigned)) = &all[&(AssignmentKind::Task, task.id.clone())].kind else { panic!() };
    for mount in &assigned.spec.as_ref().unwrap().container().mounts {
        assert_eq!(mount.volume.as_ref().unwrap().only_of_stack, if mount.source == "media" { "" } else { "shop" });
    }
}

#[test]
fn a_container_is_found_by_each_of_its_names_and_only_in_its_stack() {
    let mut shop = Shop::new();
    shop.deploy(web(|_| {}));
    let task = shop.w.ready(&shop.service("shop_web").unwrap().id).remove(0);
    let (container_id, claimed) = (task_container_id(task.id()), "c".repeat(64));
    let (slot, _) = task.name.rsplit_once('.').unwrap();
    let other = Rights { stacks: vec!["other".to_owned()], ..rights() };
    for (reported, unready, reference, is_found) in [
        ("", true, &container_id[..], true),
        (&container_id, false, &container_id, true),
        (&container_id, false, &container_id[..12], true),
        (&container_id, false, &container_id[..11], false),
        (&container_id, false, &task.name, true),
        (&container_id, false, slot, true),
        (&container_id, false, "shop_web", false),
        (&container_id, false, "", false),
        (&claimed, false, &claimed, false),
    ] {
        let container = Some(ContainerStatus { container_id: reported.to_owned(), ..ContainerStatus::default() });
        let status = Some(TaskStatus { container, unready, unhealthy: unready, ..task.status().clone() });
        let (id, reporter_node_id) = (task.id.clone(), task.node_id.clone());
        shop.w.must(vec![Action::new(TaskChange { id, status, reporter_node_id, ..TaskChange::default() })]);
        let find = |rights| Permit::new(&shop.w.state, &rights).resolve_container(reference, Right::View).ok();
        assert_eq!(find(rights()).map(|found| found.name), is_found.then(|| task.name.clone()), "{reference:?}");
        assert_eq!(find(other.clone()), None, "{reference:?}");
    }
}

#[test]
fn what_an_administrator_has_deployed_is_not_entered_fed_or_restored() {
    let mut shop = Shop::new();
    let privileged = web(|spec| {
        container(spec).capability_add.push("ALL".into());
        container(spec).mounts.push(volume("shop_scripts"));
    });
    shop.deploy(with_objects(privileged, "shop_x", "script"));
    let writer = with(service("shop_other", "web"), |spec| container(spec).mounts.push(volume("shop_scripts")));
    assert_denied(&mut shop, &limited(document([writer])), "volume shop_scripts");
    assert_denied(
        &mut shop,
        &limited(web(|spec| container(spec).mounts.push(volume("shop_scripts")))),
        "volume shop_scripts",
    );
    let returning = web(|spec| spec.update.get_or_insert_default().set_failure_action(FailureAction::Rollback));
    assert_denied(&mut shop, &limited(returning), "automatic rollback");
    let entered = Permit::new(&shop.w.state, &rights()).resolve_container("shop_web", Right::Exec);
    assert!(entered.unwrap_err().to_string().contains("capability"));
    assert_denied(
        &mut shop,
        &limited(with_objects(document([service("shop_other", "web")]), "shop_x", "attack")),
        "capability",
    );
    let failed = shop.run(&limited(document([service("shop_web", BROKEN)])));
    assert!(failed.problems.concat().contains("capability"), "{failed:?}");
    assert_denied(&mut shop, &DeployStackRequest { rights: Some(rights()), ..rollback(1) }, "capability");
}

#[test]
fn a_token_does_not_replace_an_image_that_runs_with_more_rights() {
    for (capabilities, is_allowed) in [(vec![], true), (vec!["ALL".to_owned()], false)] {
        let mut shop = Shop::new();
        let mut stack = web(|spec| container(spec).image = "shop-own".into());
        container(stack.services[0].spec.as_mut().unwrap()).capability_add = capabilities;
        shop.deploy(stack);
        let built = Permit::new(&shop.w.state, &rights()).check_build("", &["shop-own".to_owned()]);
        assert_eq!(built.is_ok(), is_allowed, "{built:?}");
    }
}

/// Stores a build of the stack `shop`. `restricted_stack` is empty for that of an administrator.
fn build(shop: &mut Shop, names: impl IntoIterator<Item = String>, digest: &str, restricted_stack: &str) {
    let (digest, restricted_stack) = (digest.to_owned(), restricted_stack.to_owned());
    let image = Some(NamedImage { digest, restricted_stack, stack: "shop".to_owned(), ..NamedImage::default() });
    let changes: Vec<_> =
        names.into_iter().map(|name| ImageNameChange { name, image: image.clone(), naming: 0 }).collect();
    shop.commit(names::change(&shop.w.state, &changes));
}

#[test]
fn what_a_build_has_pulled_with_a_login_needs_one_in_other_stacks() {
    let (mut shop, name) = (with_neighbour(), "registry.example/base");
    let image = Some(NamedImage { digest: "sha256:7".into(), stack: "bank".into(), ..NamedImage::default() });
    let naming = skep_proto::v1::ImageNaming::Registry.into();
    shop.commit(names::change(&shop.w.state, &[ImageNameChange { name: name.into(), image, naming }]));
    assert_eq!(Permit::new(&shop.w.state, &rights()).check_image("shop", name), Ok(ImageSource::Unconfirmed));
}

#[test]
fn the_build_of_a_token_gets_no_more_rights_from_an_administrator() {
    let mut shop = with_neighbour();
    let deploy = |shop: &mut Shop, change: Change| {
        let mut stack = web(change);
        let container = container(stack.services[0].spec.as_mut().unwrap());
        (container.image, container.image_digest) = ("shop-tool".into(), "sha256:7".into());
        shop.send(&DeployStackRequest { dry_run: true, ..request(stack) }).map(drop).map_err(|error| error.to_string())
    };
    let root: Change = |spec| container(spec).capability_add.push("ALL".into());
    build(&mut shop, ["shop-tool".to_owned()], "sha256:7", "shop");
    assert_eq!(deploy(&mut shop, |_| {}), Ok(()));
    // The swarm forgets the name, and keeps the newer tag.
    build(&mut shop, ["shop-tool:2".to_owned()], "sha256:8", "shop");
    for part in 0..4 {
        build(
            &mut shop,
            (0..names::MAX_NAMES / 3).map(|number| format!("shop-flood:{part}-{number}")),
            "sha256:9",
            "shop",
        );
    }
    assert_eq!(shop.w.state.image_names().filter(|name| !name.id.starts_with("shop-flood")).count(), 2);
    for change in [root, |spec| label(spec, "skep.socket", "view"), |spec| attach(spec, "shop_db_x")] {
        assert!(deploy(&mut shop, change).unwrap_err().contains("skep grant add shop --image shop-tool"));
    }
    let renamed = web(|spec| {
        container(spec).image = "other@sha256:8".into();
        container(spec).capability_add.push("ALL".into());
    });
    let refusal = shop.send(&DeployStackRequest { dry_run: true, ..request(renamed) }).map(drop).unwrap_err();
    assert!(refusal.to_string().contains("was built with a token"), "{refusal}");
    build(&mut shop, ["shop-tool".to_owned()], "sha256:7", "");
    assert_eq!(deploy(&mut shop, root), Ok(()), "an administrator has built the same image");
    build(&mut shop, (0..100).map(|number| format!("shop-{number}")), "sha256:9", "shop");
    let may_build = |name: &str| Permit::new(&shop.w.state, &rights()).check_build("", &[name.to_owned()]).is_ok();
    assert!(may_build("shop-1:new") && !may_build("shop-new"));
}

#[test]
fn a_token_does_not_become_the_registry_or_a_server_of_others() {
    let mut shop = Shop::new();
    let token = AccessToken { id: "ci".into(), name: "ci".into(), rights: Some(rights()), ..AccessToken::default() };
    shop.commit(vec![tokens::create(&shop.w.state, token).unwrap()]);
    let mut waiting = with_objects(web(|spec| spec.endpoint = published(5000, PublishMode::Ingress)), "shop_x", "1");
    task(waiting.services[0].spec.as_mut().unwrap()).networks[0].aliases.push("api.bank.test".into());
    label(waiting.services[0].spec.as_mut().unwrap(), "skep.http", "bank.test/pay");
    shop.send(&request(waiting)).unwrap();
    shop.until(100, |shop| shop.service("shop_web").is_some_and(|service| !service.endpoint().ports.is_empty()));
    let bank = document([with(service("bank_web", "web"), |spec| label(spec, "skep.http", "bank.test"))]);
    let named = shop.send(&DeployStackRequest { name: "bank".to_owned(), ..request(bank) });
    assert!(named.unwrap_err().to_string().contains("stack shop serves a path on bank.test"));
    let proxy = document([with(service("edge_proxy", "proxy"), |spec| attach(spec, "shop_x"))]);
    let attached = shop.send(&DeployStackRequest { name: "edge".to_owned(), ..request(proxy) });
    assert!(attached.unwrap_err().to_string().contains("uses the name api.bank.test"));

    let infra =
        |image| DeployStackRequest { name: "infra".to_owned(), ..request(document([service("infra_agent", image)])) };
    assert!(
        shop.send(&infra("localhost:5000/agent")).unwrap_err().to_string().contains("tokens of stack shop control")
    );
    shop.send(&infra("localhost:5001/agent")).unwrap();
    assert_denied(&mut shop, &limited(web(|spec| spec.endpoint = published(5001, PublishMode::Ingress))), "port 5001");

    let add = vec![Grant { kind: GrantKind::Port.into(), value: "5000".to_owned() }];
    let reserved =
        grants::change(&shop.w.state, &ChangeGrantsRequest { stack: "infra".to_owned(), add, remove: Vec::new() });
    assert!(reserved.unwrap_err().to_string().contains("stack shop uses port 5000"));
}

#[test]
fn a_later_stack_does_not_use_what_a_token_has_taken_in_its_name() {
    let mut shop = Shop::new();
    shop.run(&limited(with_objects(
        web(|spec| container(spec).mounts.push(volume("shop_pay_data"))),
        "shop_pay_key",
        "1",
    )));
    let db = with(service("shop_pay_db", "db"), |spec| container(spec).mounts.push(volume("shop_pay_data")));
    let pay = DeployStackRequest { name: "shop_pay".to_owned(), dry_run: true, ..request(document([db])) };
    assert!(shop.send(&pay).unwrap_err().to_string().contains("belongs to stack shop"));
    let mut hidden = web(|spec| container(spec).image = BROKEN.into()).services.remove(0).spec.unwrap();
    hidden.annotations.as_mut().unwrap().set_stack("shop");
    let old = shop.service("shop_web").unwrap();
    let hidden = skep_admission::validate::service(&shop.w.state, hidden, Some(&old)).unwrap();
    shop.commit(vec![Action::put(hidden.update(&old, "ci"))]);
    assert!(shop.send(&pay).is_err(), "the old task still has the volume");
    grant(&mut shop, "shop_pay", GrantKind::Volume, "shop_pay_data");
    shop.send(&pay).unwrap();

    let key = SecretReference { secret_name: "shop_pay_key".into(), ..SecretReference::default() };
    let user = document([with(service("shop_pay_app", "app"), |spec| container(spec).secrets.push(key))]);
    let used = shop.send(&DeployStackRequest { document: Some(user), ..pay });
    assert!(used.unwrap_err().to_string().contains("tokens may know its content"));

    // As `docker stack deploy` does.
    let old = shop.w.state.find_secret("shop_pay_key").unwrap();
    let mut spec = old.spec().clone();
    spec.annotations.as_mut().unwrap().set_stack("shop_pay");
    let updated = skep_admission::validate::secret_update(&shop.w.state, &old, spec);
    assert!(updated.unwrap_err().to_string().contains("belongs to stack shop"));
}

#[test]
fn a_name_that_changes_its_owner_during_a_deployment_is_refused() {
    let mut shop = Shop::new();
    shop.send(&limited(web(|spec| container(spec).mounts.push(volume("shop_db_data"))))).unwrap();
    grant(&mut shop, "shop_db", GrantKind::Port, "25");
    assert!(shop.finish(1).cause.contains("volume shop_db_data"));
}

#[test]
fn tokens_expire_and_end_with_the_token_that_made_them() {
    let mut shop = Shop::new();
    for (id, parent) in [("lead", ""), ("ci", "lead")] {
        let token = AccessToken {
            id: id.into(),
            name: id.into(),
            parent_id: parent.into(),
            expires_ns: 10,
            ..AccessToken::default()
        };
        shop.commit(vec![tokens::create(&shop.w.state, token).unwrap()]);
    }
    let is_valid = |shop: &Shop, now| {
        let found = tokens::authenticate(&shop.w.state, &Credential::Token("ci".into()), UnixTime::from_ns(now));
        if let Some(caller) = &found {
            let author = format!("{}@node", caller.name);
            let other = Rights { all_stacks: true, ..Rights::default() };
            assert_eq!(tokens::account_of(&shop.w.state, &other, &author), caller.account);
        }
        found.is_some()
    };
    assert!(is_valid(&shop, 9) && !is_valid(&shop, 10));
    shop.commit(tokens::revoke(&shop.w.state, "lead", None).unwrap());
    assert!(!is_valid(&shop, 9));
    let lead = Rights { role: AccessRole::Admin.into(), ..rights() };
    let wanted = [
        rights(),
        lead.clone(),
        Rights { all_stacks: true, ..rights() },
        Rights { stacks: vec!["bank".into()], ..rights() },
    ];
    assert_eq!(
        wanted.map(|delegated| Permit::new(&shop.w.state, &lead).check_delegation(&delegated).is_ok()),
        [true, false, false, false]
    );
}

#[test]
fn a_flood_displaces_only_its_own_entries_of_the_audit_log() {
    let mut shop = Shop::new();
    let entry = |number: i64| AuditEntry {
        id: format!("{number:08}"),
        at_ns: number,
        status: if number < 10 { 200 } else { 403 },
        ..AuditEntry::default()
    };
    for batch in 0..7 {
        shop.commit(audit::append(&shop.w.state, (batch * 1000..(batch + 1) * 1000).map(entry).collect()));
    }
    assert!(shop.w.state.audit_entries().count() <= audit::MAX_ENTRIES);
    // Entries that were stored with their changes.
    shop.commit((7000..8000).filter_map(|number| audit::put(&shop.w.state, entry(number))).collect());
    shop.w.settle();
    assert!(shop.w.state.audit_entries().count() <= audit::MAX_ENTRIES);
    let of_bank = |number| AuditEntry { actor: "token:bank".into(), account: "bank".into(), ..entry(number) };
    shop.commit(audit::append(&shop.w.state, (8000..8100).map(of_bank).collect()));
    // Each entry of this flood is a group of its own.
    let varied = |number: i64| {
        let actor = format!("{}:shop_{number}", if number % 2 == 0 { "service" } else { "token" });
        AuditEntry { actor, account: "shop".into(), request: number.to_string(), ..entry(number) }
    };
    for batch in 9..16 {
        shop.commit(audit::append(&shop.w.state, (batch * 1000..(batch + 1) * 1000).map(varied).collect()));
    }
    assert_eq!(shop.w.state.audit_entries().filter(|entry| entry.status == 200).count(), 10);
    assert_eq!(shop.w.state.audit_entries().filter(|entry| entry.account == "bank").count(), 100);
}
