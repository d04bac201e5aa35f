//! Tables for what a node stores, starts, confirms and stops.
#![allow(clippy::unwrap_used)]

use prost::Message as _;
use skep_proto::v1::{
    Assignment, ContainerSpec, FloatingIp, Mount, NetworkChange, NetworkPeer, NodeAssignment, RestartPolicy,
    RouterSettings, Secret, SecretReference, ServiceEndpoint, TaskNetwork, TaskSpec,
};

use super::*;

fn status(state: TaskState) -> TaskStatus {
    TaskStatus { state: state.into(), ..Default::default() }
}

/// A running replica on the network `net`.
fn task(id: &str, change: impl FnOnce(&mut Task, &mut TaskSpec)) -> Kind {
    let mut task = Task {
        id: id.into(),
        slot: 1,
        desired_state: TaskState::Running.into(),
        status: Some(status(TaskState::Running)),
        networks: vec![TaskNetwork { network_id: "net".into(), ..Default::default() }],
        ..Default::default()
    };
    let mut spec = TaskSpec { container: Some(ContainerSpec::default()), ..Default::default() };
    change(&mut task, &mut spec);
    Kind::Task(Box::new(TaskAssignment { task: Some(task), spec: Some(spec), ..Default::default() }))
}

fn endpoint(node_id: &str, task_id: &str, ready: bool) -> Kind {
    Kind::Endpoint(ServiceEndpoint { node_id: node_id.into(), task_id: task_id.into(), ready, ..Default::default() })
}

/// `own`: the items of this node. `shared`: those of the network `net`.
fn assignments(own: Vec<Kind>, shared: Vec<Kind>) -> Assignments {
    let items = |kinds: Vec<Kind>| kinds.into_iter().map(|kind| Assignment { kind: Some(kind) }).collect::<Vec<_>>();
    let network = NetworkChange { network_id: "net".into(), put: items(shared), ..Default::default() };
    let networks = vec![network.encode_to_vec().into()];
    let change = AssignmentChange { generation: RESTORED, put: items(own), networks, ..Default::default() };
    Assignments::default().take(change).unwrap().unconfirmed()
}

fn endpoints(assignments: &Assignments) -> Vec<(&str, bool)> {
    let found = assignments.kinds().filter_map(|kind| match kind {
        Kind::Endpoint(endpoint) => Some((endpoint.task_id.as_str(), endpoint.ready)),
        _ => None,
    });
    found.collect()
}

#[test]
fn only_running_tasks_and_allowed_secrets_are_stored() {
    let own = vec![
        task("running", |_, _| ()),
        task("failed", |_, _| ()),
        task("stopping", |task, _| task.set_desired_state(TaskState::Shutdown)),
        Kind::Secret(Secret { id: "secret".into(), ..Default::default() }),
    ];
    let current = assignments(own, Vec::new());
    for keeps_secrets in [false, true] {
        let change =
            to_store(&current, keeps_secrets, |id| (id.as_str() == "failed").then(|| status(TaskState::Failed)));
        let stored = Assignments::default().take(change).unwrap();
        assert_eq!(
            stored.tasks().map(|assigned| assigned.task.as_ref().unwrap().id.as_str()).collect::<Vec<_>>(),
            ["running"]
        );
        assert_eq!(stored.kinds().any(|kind| matches!(kind, Kind::Secret(_))), keeps_secrets);
    }
}

#[test]
fn only_tasks_that_may_run_twice_start() {
    let mount = |kind: MountType, source: &str, slot| {
        task("t", |task, spec| {
            let mount =
                Mount { r#type: kind.into(), source: source.into(), target: "/data".into(), ..Default::default() };
            spec.container.as_mut().unwrap().mounts.push(mount);
            task.slot = slot;
        })
    };
    let never = RestartPolicy { condition: RestartCondition::None.into(), ..Default::default() };
    let secret = SecretReference { secret_id: "secret".into(), ..Default::default() };
    for (name, assigned, starts) in [
        ("a replica", task("t", |_, _| ()), true),
        ("a job", task("t", |task, _| task.job = true), false),
        ("no restart", task("t", |_, spec| spec.restart = Some(never)), false),
        ("a missing secret", task("t", |_, spec| spec.container.as_mut().unwrap().secrets.push(secret)), false),
        ("an anonymous volume", mount(MountType::Volume, "", 1), true),
        ("a named volume", mount(MountType::Volume, "rows", 0), false),
        ("the directory of a replica", mount(MountType::Bind, "/srv/rows", 1), false),
        ("the directory of a global service", mount(MountType::Bind, "/srv/rows", 0), true),
    ] {
        let (started, waiting) = to_start(&assignments(vec![assigned], vec![endpoint("own", "t", true)]), "own");
        let found = [started.tasks().count() == 1, endpoints(&started).len() == 1, waiting.is_empty()];
        assert_eq!(found, [starts; 3], "{name}");
    }
}

#[test]
fn an_endpoint_of_another_node_counts_only_if_that_node_confirms_it() {
    let shared = vec![
        endpoint("own", "local", true),
        endpoint("far", "ended", true),
        endpoint("far", "one-off", false),
        endpoint("far", "serving", true),
        endpoint("far", "starting", true),
        endpoint("silent", "foreign", true),
    ];
    let (restored, mut remote) = (assignments(Vec::new(), shared), RemoteTasks::default());
    assert_eq!(endpoints(&with_remote_tasks(&restored, "own", &remote)), [("local", true)]);
    let answer = [("one-off", true), ("serving", true), ("starting", false), ("foreign", true), ("new", true)];
    remote.record("far".into(), Some(answer.map(|(id, is_ready)| (id.to_owned(), is_ready)).into()));
    let expected = [("local", true), ("one-off", false), ("serving", true), ("starting", false)];
    assert_eq!(endpoints(&with_remote_tasks(&restored, "own", &remote)), expected);
}

#[test]
fn a_node_confirms_only_tasks_that_the_caller_can_reach() {
    let peer = |id: &str, lost| Kind::Peer(NetworkPeer { node_id: id.into(), lost, ..Default::default() });
    let own = vec![
        task("elsewhere", |task, _| task.networks.clear()),
        task("failed", |_, _| ()),
        task("serving", |_, _| ()),
        task("starting", |_, _| ()),
        task("stopping", |task, _| task.set_desired_state(TaskState::Shutdown)),
    ];
    let current = assignments(own, vec![peer("lost", true), peer("peer", false)]);
    let confirmed = |caller: &str| {
        to_confirm(&current, NodeId::new(caller), |id| match id.as_str() {
            "failed" => Some(status(TaskState::Failed)),
            "starting" => None,
            _ => Some(status(TaskState::Running)),
        })
    };
    let expected = [("serving", true), ("starting", false), ("stopping", false)];
    assert_eq!(confirmed("peer"), TaskReadiness::from(expected.map(|(id, is_ready)| (id.to_owned(), is_ready))));
    assert!(confirmed("lost").is_empty() && confirmed("other").is_empty());
}

#[test]
fn a_node_that_is_shut_out_stops_its_tasks_and_serves_nobody() {
    let (router, floating) = (Some(RouterSettings::default()), Some(FloatingIp::default()));
    let node = Kind::Node(NodeAssignment { router, floating, ..Default::default() });
    let stopped = to_stop(&assignments(vec![node, task("t", |_, _| ())], vec![endpoint("own", "t", true)]));
    let states: Vec<_> = stopped.tasks().map(|assigned| assigned.task.as_ref().unwrap().desired_state()).collect();
    assert_eq!(states, [TaskState::Shutdown]);
    assert!(stopped.router().is_none() && stopped.floating().is_none() && endpoints(&stopped).is_empty());
}
