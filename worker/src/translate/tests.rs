//! Tests of the translation from assignments to containers.
#![allow(clippy::unwrap_used)]
use skep_proto::id::TaskId;
use skep_proto::v1::{AssignmentChange, ContainerSpec, ServiceAssignment, TaskNetwork, TaskSpec};

use super::*;

fn own(id: &str) -> Task {
    let network = TaskNetwork { network_id: "net".into(), address: "10.0.1.5".into(), ..TaskNetwork::default() };
    Task {
        id: id.into(),
        name: "web.2.task-id".into(),
        service_id: "service-id".into(),
        node_id: "node-id".into(),
        slot: 2,
        networks: vec![network],
        ..Task::default()
    }
}

fn put(kind: Kind) -> Assignment {
    Assignment { kind: Some(kind) }
}

fn assigned(id: &str, spec: ContainerSpec) -> Assignment {
    let spec = TaskSpec { container: Some(spec), ..TaskSpec::default() };
    let task =
        TaskAssignment { task: Some(own(id)), spec: Some(spec), service_name: "web".into(), ..Default::default() };
    put(Kind::Task(Box::new(task)))
}

fn change(generation: u64, put: Vec<Assignment>) -> AssignmentChange {
    AssignmentChange { generation, put, ..AssignmentChange::default() }
}

#[test]
fn containers_have_labels_and_are_shared_if_unchanged() {
    let spec = |hostname: &str| ContainerSpec {
        hostname: hostname.into(),
        labels: [("tier".to_owned(), "front".to_owned())].into(),
        mounts: vec![v1::Mount {
            r#type: v1::MountType::Volume.into(),
            source: "data".into(),
            target: "/data".into(),
            ..v1::Mount::default()
        }],
        ..ContainerSpec::default()
    };
    let service = |name: &str| {
        put(Kind::Service(ServiceAssignment { id: "service-id".into(), name: name.into(), ..Default::default() }))
    };
    let mut translator = Translator::new(NodeDescription::default(), Vec::new());
    let first = vec![service("web"), assigned("a", spec("{{.Task.Name}}")), assigned("b", spec("{{.Nonsense}}"))];
    let before = Assignments::default().take(change(1, first)).unwrap();
    let one = translator.containers(&before);
    let described = one[0].container.spec.clone().unwrap();
    assert_eq!(
        (one[0].container.id.clone(), described.hostname.as_str()),
        (task_container_id(TaskId::new("a")), "web.2.task-id")
    );
    let labels: Vec<_> = described.labels.iter().map(|(name, value)| format!("{name}={value}")).collect();
    assert_eq!(
        labels,
        [
            "com.docker.swarm.node.id=node-id",
            "com.docker.swarm.service.id=service-id",
            "com.docker.swarm.service.name=web",
            "com.docker.swarm.task=",
            "com.docker.swarm.task.id=a",
            "com.docker.swarm.task.name=web.2.task-id",
            "tier=front",
        ]
    );
    assert!(one[0].invalid.is_none() && one[1].invalid.is_some());
    let exclusive: Vec<&str> = one[0].exclusive.iter().map(String::as_str).collect();
    assert_eq!(exclusive, ["address 10.0.1.5 of network net", "volume data of web.2"]);
    let after = before.take(change(2, vec![assigned("b", spec("plain"))])).unwrap();
    let two = translator.containers(&after);
    assert!(Arc::ptr_eq(&one[0], &two[0]) && two[1].invalid.is_none());
    // The service's published ports determine when its tasks are ready.
    let three = translator.containers(&after.take(change(3, vec![service("other")])).unwrap());
    assert!(!Arc::ptr_eq(&two[0], &three[0]));
}

#[test]
fn only_its_service_decides_the_stack_of_a_container() {
    use skep_engine::spec::SERVICE_STACK_LABEL;
    let forged = [(SERVICE_STACK_LABEL.to_owned(), "bank".to_owned())].into();
    let spec = v1::ContainerSpec { labels: forged, ..v1::ContainerSpec::default() };
    for stack in [Some("shop"), None] {
        let service_labels = stack.iter().map(|name| (skep_proto::STACK_LABEL.to_owned(), (*name).to_owned()));
        let assignment = TaskAssignment { service_labels: service_labels.collect(), ..TaskAssignment::default() };
        let labels = super::container::labels(&Task::default(), &assignment, &spec);
        assert_eq!(labels.get(SERVICE_STACK_LABEL).map(String::as_str), stack);
    }
}

#[test]
fn placeholders_in_specifications() {
    let task = Task { id: "t1".into(), slot: 3, node_id: "n1".into(), ..Task::default() };
    let assignment = TaskAssignment {
        service_name: "web".into(),
        service_labels: [("tier".to_owned(), "front".to_owned())].into(),
        ..TaskAssignment::default()
    };
    let node = NodeDescription {
        hostname: "host-1".into(),
        platform: Some(v1::Platform { architecture: "x86_64".into(), os: "linux".into() }),
        ..NodeDescription::default()
    };
    let expand = |hostname: &str, env: &[&str], task: &Task| {
        let spec = v1::ContainerSpec {
            hostname: hostname.into(),
            env: env.iter().map(|variable| (*variable).to_owned()).collect(),
            ..Default::default()
        };
        template(&spec, task, &assignment, &node)
            .map(|spec| (spec.hostname, spec.env))
            .map_err(|error| error.to_string())
    };
    let env = ["A={{.Service.Name}}-{{.Task.Slot}}", "B=plain", "C={{.Node.Platform.Architecture}}"];
    let expanded = expand("{{.Service.Name}}-{{.Node.Hostname}}-{{.Service.Labels.tier}}", &env, &task);
    let env = ["A=web-3", "B=plain", "C=x86_64"].map(str::to_owned).to_vec();
    assert_eq!(expanded, Ok(("web-host-1-front".to_owned(), env)));
    let global = Task { slot: 0, ..task.clone() };
    assert_eq!(expand("s-{{.Task.Slot}}", &[], &global).map(|expanded| expanded.0), Ok("s-n1".to_owned()));
    assert!(expand("", &["A={{.Task.Nonsense}}"], &task).is_err());
    assert_eq!(
        expand("", &["A={{name}} {{.Task.Slot}}"], &task).map(|expanded| expanded.1),
        Ok(vec!["A={{name}} 3".to_owned()])
    );
}

#[test]
fn placeholders_in_file_templates() {
    let expand = |text: &str, template| {
        let file = InjectedFile { path: "/run/secrets/key".into(), bytes: text.into(), uid: 0, gid: 0, mode: 0o444 };
        let (file, node) = (container::File { file, template }, NodeDescription::default());
        let value = |call: &str, argument: &str| match call {
            "env" => Err(secret_templates::Error::Missing { call: call.to_owned(), argument: argument.to_owned() }),
            _ => Ok(format!("{call} {argument}")),
        };
        expand_file(file, &own("t"), &TaskAssignment::default(), &node, &value)
            .map(|file| String::from_utf8(file.bytes).unwrap())
            .map_err(|error| error.to_string())
    };
    assert_eq!(expand("slot={{.Task.Slot}}", true), Ok("slot=2".to_owned()));
    assert_eq!(expand("slot={{.Task.Slot}}", false), Ok("slot={{.Task.Slot}}".to_owned()));
    assert_eq!(expand("{{secret \"a\"}} {{.Task.Slot}}", true), Ok("secret a 2".to_owned()));
    assert!(expand("{{env \"HOME\"}}", true).is_err());
    assert!(expand("{{if .Task.Slot}}", true).is_err());
}
