//! The rule for "this change replaces tasks", compared with what the planner does.

use skep_domain::services::canonical::{replaces_tasks, same_meaning};
use skep_domain::services::target::tasks_to_replace;

use super::*;

type Change = fn(&mut ServiceSpec);

fn texts(list: &[&str]) -> Vec<String> {
    list.iter().map(|text| (*text).to_owned()).collect()
}

fn ports(spec: &mut ServiceSpec) -> &mut Vec<PortConfig> {
    &mut spec.endpoint.as_mut().unwrap().ports
}

fn placement(spec: &mut ServiceSpec) -> &mut Placement {
    task(spec).placement.get_or_insert_default()
}

/// A service with two entries in each list, and a cluster that has its networks, secrets and configs.
fn example() -> (Stepper, ServiceSpec) {
    let (mut w, mut spec) = (world(1), web(1));
    w.create_network("back-id", "back", "");
    attach(&mut spec, "back");
    task(&mut spec).networks[0].aliases = texts(&["a", "b"]);
    placement(&mut spec).constraints = texts(&["node.role==worker", "node.labels.zone!=a"]);
    for (target_port, published_port) in [(81, 0), (81, 9000)] {
        let mode = PublishMode::Host.into();
        ports(&mut spec).push(PortConfig { target_port, published_port, mode, ..PortConfig::default() });
    }
    let c = container(&mut spec);
    for name in ["one", "two"] {
        let annotations = fixtures::annotations(name);
        let secret = SecretSpec { annotations: annotations.clone(), data: vec![1].into(), ..SecretSpec::default() };
        w.must(vec![Action::put(Secret { id: format!("s-{name}"), meta: None, spec: Some(secret) })]);
        let config = ConfigSpec { annotations, ..ConfigSpec::default() };
        w.must(vec![Action::put(Config { id: format!("c-{name}"), meta: None, spec: Some(config) })]);
        c.secrets.push(SecretReference { secret_name: name.into(), ..SecretReference::default() });
        c.configs.push(ConfigReference { config_name: name.into(), ..ConfigReference::default() });
        c.mounts.push(Mount { target: format!("/data/{name}"), ..fixtures::volume(name) });
    }
    c.args = texts(&["a", "b"]);
    c.env = texts(&["A=1", "B=2"]);
    c.groups = texts(&["1", "2"]);
    c.hosts = texts(&["10.9.0.1 a", "10.9.0.2 b"]);
    c.capability_add = texts(&["CAP_NET_ADMIN", "CAP_SYS_TIME"]);
    c.ulimits = ["nofile", "nproc"].map(|name| Ulimit { name: name.into(), soft: 9, hard: 9 }).into();
    c.dns = Some(DnsConfig { nameservers: texts(&["10.9.0.1", "10.9.0.2"]), ..DnsConfig::default() });
    c.stop_signal = "SIGINT".into();
    (w, spec)
}

#[derive(Debug, Clone, Copy, PartialEq)]
enum Effect {
    Nothing,
    KeepsTasks,
    ReplacesTasks,
}

#[test]
fn the_rule_tells_what_an_update_does() {
    use Effect::{KeepsTasks, Nothing, ReplacesTasks};
    let table: [(&str, Change, Effect); 29] = [
        ("mounts", |s| container(s).mounts.reverse(), Nothing),
        ("secrets", |s| container(s).secrets.reverse(), Nothing),
        ("configs", |s| container(s).configs.reverse(), Nothing),
        ("variables", |s| container(s).env.reverse(), Nothing),
        ("an overridden variable", |s| container(s).env.insert(0, "B=0".into()), Nothing),
        ("groups", |s| container(s).groups.reverse(), Nothing),
        ("hosts", |s| container(s).hosts.reverse(), Nothing),
        ("ulimits", |s| container(s).ulimits.reverse(), Nothing),
        ("capabilities", |s| container(s).capability_add = texts(&["sys_time", "NET_ADMIN"]), Nothing),
        ("networks", |s| task(s).networks.reverse(), Nothing),
        ("aliases", |s| task(s).networks[0].aliases.reverse(), Nothing),
        ("ports", |s| ports(s).reverse(), Nothing),
        (
            "constraints",
            |s| placement(s).constraints = texts(&["node.labels.zone != a", "node.role == worker"]),
            Nothing,
        ),
        ("a signal", |s| container(s).stop_signal = "2".into(), Nothing),
        ("a path", |s| container(s).mounts[0].target.push('/'), Nothing),
        ("an owner", |s| container(s).secrets[0].file.as_mut().unwrap().uid = "0".into(), Nothing),
        ("an empty group", |s| container(s).privileges = Some(Privileges::default()), Nothing),
        ("a default", |s| container(s).stop_grace_period_ns = Some(10 * SECOND), Nothing),
        ("a port of the mesh", |s| ports(s)[0].published_port = 8081, KeepsTasks),
        ("a constraint that holds", |s| constrain(s, "node.role==worker"), KeepsTasks),
        ("credentials", |s| container(s).registry_auth = "e30=".into(), KeepsTasks),
        ("the policy", |s| s.update = Some(UpdateConfig::default()), KeepsTasks),
        ("arguments", |s| container(s).args.reverse(), ReplacesTasks),
        ("name servers", |s| container(s).dns.as_mut().unwrap().nameservers.reverse(), ReplacesTasks),
        ("an overriding variable", |s| container(s).env.push("B=0".into()), ReplacesTasks),
        ("an alias", |s| task(s).networks[0].aliases[1] = "c".into(), ReplacesTasks),
        ("a mount", |s| container(s).mounts[0].read_only = true, ReplacesTasks),
        ("no port of the mesh", |s| ports(s).retain(|port| port.target_port != 80), ReplacesTasks),
        ("a port of the node", |s| ports(s)[2].published_port = 9001, ReplacesTasks),
    ];
    for (what, change, effect) in table {
        let (mut w, spec) = example();
        w.start("web", spec);
        let (old, tasks) = (w.service("web"), w.ready("web"));
        let mut new = old.spec().clone();
        change(&mut new);
        assert_ne!(&new, old.spec(), "{what}");
        let told = (same_meaning(old.spec(), &new), replaces_tasks(old.spec(), &new));
        assert_eq!(told, (effect == Nothing, effect == ReplacesTasks), "{what}");
        assert_eq!(tasks_to_replace(&w.state, &old, &new), usize::from(effect == ReplacesTasks), "{what}");
        w.update("web", change);
        w.rest(8);
        assert_eq!(w.ready("web")[0].id != tasks[0].id, effect == ReplacesTasks, "{what}");
        assert_eq!(w.service("web").spec(), &new, "{what}: clients read what they wrote");
    }
}

#[test]
fn the_order_of_hosts_counts_if_they_have_a_name_in_common() {
    let with = |hosts: &[&str]| {
        let mut spec = web(1);
        container(&mut spec).hosts = texts(hosts);
        spec
    };
    assert!(replaces_tasks(&with(&["10.9.0.1 a", "10.9.0.2 b a"]), &with(&["10.9.0.2 b a", "10.9.0.1 a"])));
}

#[test]
fn a_job_does_not_run_again_for_a_specification_that_means_the_same() {
    let (mut w, mut spec) = example();
    spec.mode = Some(service_spec::Mode::ReplicatedJob(ReplicatedJob { max_concurrent: 1, total_completions: 1 }));
    w.start("web", spec);
    let first = w.ready("web")[0].id.clone();
    w.end(&first, TaskState::Complete);
    let changes: [(Change, bool); 2] =
        [(|s| container(s).mounts.reverse(), false), (|s| constrain(s, "node.role==worker"), true)];
    for (change, runs) in changes {
        let old = w.service("web");
        let mut new = old.spec().clone();
        change(&mut new);
        w.update("web", change);
        w.rest(3);
        assert_eq!((replaces_tasks(old.spec(), &new), !w.ready("web").is_empty()), (runs, runs));
    }
}
