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
        ("mounts", |spec| container(spec).mounts.reverse(), Nothing),
        ("secrets", |spec| container(spec).secrets.reverse(), Nothing),
        ("configs", |spec| container(spec).configs.reverse(), Nothing),
        ("variables", |spec| container(spec).env.reverse(), Nothing),
        ("an overridden variable", |spec| container(spec).env.insert(0, "B=0".into()), Nothing),
        ("groups", |spec| container(spec).groups.reverse(), Nothing),
        ("hosts", |spec| container(spec).hosts.reverse(), Nothing),
        ("ulimits", |spec| container(spec).ulimits.reverse(), Nothing),
        ("capabilities", |spec| container(spec).capability_add = texts(&["sys_time", "NET_ADMIN"]), Nothing),
        ("networks", |spec| task(spec).networks.reverse(), Nothing),
        ("aliases", |spec| task(spec).networks[0].aliases.reverse(), Nothing),
        ("ports", |spec| ports(spec).reverse(), Nothing),
        (
            "constraints",
            |spec| placement(spec).constraints = texts(&["node.labels.zone != a", "node.role == worker"]),
            Nothing,
        ),
        ("a signal", |spec| container(spec).stop_signal = "2".into(), Nothing),
        ("a path", |spec| container(spec).mounts[0].target.push('/'), Nothing),
        ("an owner", |spec| container(spec).secrets[0].file.as_mut().unwrap().uid = "0".into(), Nothing),
        ("an empty group", |spec| container(spec).privileges = Some(Privileges::default()), Nothing),
        ("a default", |spec| container(spec).stop_grace_period_ns = Some(10 * SECOND), Nothing),
        ("a port of the mesh", |spec| ports(spec)[0].published_port = 8081, KeepsTasks),
        ("a constraint that holds", |spec| constrain(spec, "node.role==worker"), KeepsTasks),
        ("credentials", |spec| container(spec).registry_auth = "e30=".into(), KeepsTasks),
        ("the policy", |spec| spec.update = Some(UpdateConfig::default()), KeepsTasks),
        ("arguments", |spec| container(spec).args.reverse(), ReplacesTasks),
        ("name servers", |spec| container(spec).dns.as_mut().unwrap().nameservers.reverse(), ReplacesTasks),
        ("an overriding variable", |spec| container(spec).env.push("B=0".into()), ReplacesTasks),
        ("an alias", |spec| task(spec).networks[0].aliases[1] = "c".into(), ReplacesTasks),
        ("a mount", |spec| container(spec).mounts[0].read_only = true, ReplacesTasks),
        ("no port of the mesh", |spec| ports(spec).retain(|port| port.target_port != 80), ReplacesTasks),
        ("a port of the node", |spec| ports(spec)[2].published_port = 9001, ReplacesTasks),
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
        [(|spec| container(spec).mounts.reverse(), false), (|spec| constrain(spec, "node.role==worker"), true)];
    for (change, runs) in changes {
        let old = w.service("web");
        let mut new = old.spec().clone();
        change(&mut new);
        w.update("web", change);
        w.rest(3);
        assert_eq!((replaces_tasks(old.spec(), &new), !w.ready("web").is_empty()), (runs, runs));
    }
}
