//! Deployments with limited rights, tokens, and the audit log.

use skep_plan::access::tokens::{self, Credential};
use skep_plan::access::{ImageSource, Permit, Right, audit, grants};

use super::*;
use crate::world::{map, published, volume};

type Change = fn(&mut ServiceSpec);

fn rights() -> Rights {
    Rights { role: AccessRole::Deploy.into(), stacks: vec!["shop".to_owned()], exec: true, ..Rights::default() }
}

fn limited(document: StackDocument) -> DeployStackRequest {
    DeployStackRequest { rights: Some(rights()), ..request(document) }
}

fn web(change: Change) -> StackDocument {
    document([with(service("shop_web", "web"), change)])
}

fn label(spec: &mut ServiceSpec, name: &str, value: &str) {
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
    shop.w.set_wire_versions(skep_proto::formats::WIRE, skep_proto::formats::WIRE);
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
fn assert_denied(shop: &mut Shop, request: &DeployStackRequest, reason: &str) {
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
        ("bind mount", |it| {
            container(it).mounts.push(Mount { source: "/".into(), target: "/x".into(), ..Mount::default() })
        }),
        ("driver option", |it| {
            mount(
                it,
                "shop_x",
                VolumeOptions {
                    driver: Some(Driver { name: "local".into(), options: map(&[("device", "/")]) }),
                    ..Default::default()
                },
            )
        }),
        ("skep.backup.target", |it| {
            mount(it, "shop_x", VolumeOptions { labels: map(&[("skep.backup.target", "/etc")]), ..Default::default() })
        }),
        ("volume shop_root", |it| container(it).mounts.push(volume("shop_root"))),
        ("capability", |it| container(it).capability_add.push("ALL".into())),
        ("sysctl", |it| container(it).sysctls = map(&[("net.core.somaxconn", "1")])),
        ("seccomp", |it| container(it).privileges.get_or_insert_default().seccomp_unconfined = true),
        ("seccomp", |it| container(it).privileges.get_or_insert_default().seccomp_profile = "{}".into()),
        ("AppArmor", |it| container(it).privileges.get_or_insert_default().apparmor = "unconfined".into()),
        ("OOM", |it| container(it).oom_score_adj = -1000),
        ("rtprio", |it| container(it).ulimits.push(Ulimit { name: "rtprio".into(), soft: 99, hard: 99 })),
        ("skep.privileged", |it| container(it).labels = map(&[("skep.privileged", "true")])),
        ("skep.devices", |it| container(it).labels = map(&[("skep.devices", "/dev/sda")])),
        ("skep.pid", |it| container(it).labels = map(&[("skep.pid", "host")])),
        ("network host", |it| attach(it, "host")),
        ("syslog", |it| task(it).log_driver = Some(Driver { name: "syslog".into(), ..Driver::default() })),
        ("port 22", |it| it.endpoint = published(22, PublishMode::Ingress)),
        ("port 2377", |it| it.endpoint = published(2377, PublishMode::Ingress)),
        ("port 4790", |it| it.endpoint = published(4790, PublishMode::Ingress)),
        ("port 9100", |it| it.endpoint = published(9100, PublishMode::Host)),
        ("image", |it| container(it).image = "169.254.169.254/x".into()),
        ("image", |it| container(it).image = "[::ffff:7f00:1]:5000/x".into()),
    ]);
}

#[test]
fn a_deploy_token_gets_nothing_of_another_stack() {
    assert_all_denied(&[
        ("service shop_db_new", |it| it.annotations = annotations("shop_db_new")),
        ("service shop_db_main", |it| it.annotations = annotations("shop_db_main")),
        ("secret shop_db_x", |it| {
            container(it).secrets.push(SecretReference { secret_name: "shop_db_x".into(), ..Default::default() })
        }),
        ("network shop_db_x", |it| attach(it, "shop_db_x")),
        ("volume", |it| container(it).mounts.push(volume("shop_db_data"))),
        ("volume", |it| container(it).mounts.push(volume("shop_old_data"))),
        ("volume", |it| container(it).mounts.push(volume("shop_x{{.Service.Labels.rest}}"))),
        ("admits as a caller", |it| {
            it.endpoint = published(8080, PublishMode::Ingress);
            label(it, "skep.groups", "backend");
        }),
        ("port 5432", |it| it.endpoint = published(5432, PublishMode::Ingress)),
        ("host db.test", |it| label(it, "skep.http", "DB.test/other")),
        ("host www.bank.test", |it| label(it, "skep.http", "www.bank.test")),
        ("secret shop_db_x", |it| {
            label(it, "skep.http", "shop.test");
            label(it, "skep.http.basic-auth", "shop_db_x");
        }),
        ("service shop_db_main", |it| {
            label(it, "skep.http", "shop.test");
            label(it, "skep.http.forward-auth", "shop_db_main/check");
        }),
        ("socket", |it| label(it, "skep.socket", "view")),
        ("socket", |it| container(it).labels = map(&[("skep.socket", "view,logs"), ("skep.socket.stacks", "shop")])),
        ("label", |it| container(it).labels = map(&[(skep_proto::STACK_LABEL, "shop_db")])),
        ("image", |it| container(it).image = "docker.io/library/ledger".into()),
        ("image", |it| container(it).image = "shop_db-main".into()),
        ("image", |it| container(it).image = "shop-web@sha256:1".into()),
        ("image id", |it| container(it).image = "3f".into()),
        ("image", |it| container(it).mounts.push(Mount { r#type: MountType::Image.into(), ..volume("ledger") })),
    ]);
}

#[test]
fn grants_open_one_thing_and_names_stay_protected() {
    let mut shop = with_neighbour();
    grant(&mut shop, "shop", GrantKind::Network, "shop_db_x");
    grant(&mut shop, "shop", GrantKind::Port, "25");
    assert_denied(
        &mut shop,
        &limited(web(|it| {
            attach(it, "shop_db_x");
            task(it).networks[0].aliases.push("main".into());
        })),
        "alias",
    );
    assert_denied(&mut shop, &limited(with_objects(web(|_| {}), "shop_db_x", "password")), "secret shop_db_x");
    shop.send(&limited(web(|it| {
        attach(it, "shop_db_x");
        it.endpoint = published(25, PublishMode::Host);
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
fn what_an_administrator_has_deployed_is_not_entered_fed_or_restored() {
    let mut shop = Shop::new();
    shop.deploy(with_objects(web(|it| container(it).capability_add.push("ALL".into())), "shop_x", "script"));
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
        let mut stack = web(|it| container(it).image = "shop-own".into());
        container(stack.services[0].spec.as_mut().unwrap()).capability_add = capabilities;
        shop.deploy(stack);
        let built = Permit::new(&shop.w.state, &rights()).check_build("", &["shop-own".to_owned()]);
        assert_eq!(built.is_ok(), is_allowed, "{built:?}");
    }
}

#[test]
fn a_name_that_changes_its_owner_during_a_deployment_is_refused() {
    let mut shop = Shop::new();
    shop.send(&limited(web(|it| container(it).mounts.push(volume("shop_db_data"))))).unwrap();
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
        tokens::authenticate(&shop.w.state, &Credential::Token("ci".into()), UnixTime::from_ns(now)).is_some()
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
        wanted.map(|it| Permit::new(&shop.w.state, &lead).check_delegation(&it).is_ok()),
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
    assert_eq!(shop.w.state.audit_entries().filter(|entry| entry.status == 200).count(), 10);
}
