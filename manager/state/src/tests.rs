//! Tests of single rules. `random` tests properties with random commands.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic)]

mod random;

use skep_proto::id::{NetworkId, NodeId, ServiceId, TaskId};
use skep_proto::v1::*;

use crate::{Change, FindError, State, Value};

pub(crate) fn remove(kind: ObjectKind, id: &str) -> Action {
    Action::new(ObjectRef { kind: kind.into(), id: id.into(), version: 0 })
}

pub(crate) fn named(name: &str) -> Option<Annotations> {
    Some(Annotations::named(name))
}

pub(crate) fn node(id: &str) -> Node {
    let description = NodeDescription { hostname: format!("host-{id}"), ..NodeDescription::default() };
    Node { id: id.into(), description: Some(description), ..Node::default() }
}

pub(crate) fn service(id: &str, name: &str, image: &str) -> Service {
    let container = ContainerSpec { image: image.into(), ..ContainerSpec::default() };
    let task = TaskSpec { container: Some(container), ..TaskSpec::default() };
    let spec = ServiceSpec { annotations: named(name), task: Some(task), ..ServiceSpec::default() };
    Service { id: id.into(), spec: Some(spec), ..Service::default() }
}

pub(crate) fn task(id: &str, service_id: &str, spec_version: u64, slot: u64) -> Task {
    Task {
        id: id.into(),
        service_id: service_id.into(),
        spec_version,
        slot,
        status: Some(TaskStatus::default()),
        desired_state: TaskState::Running.into(),
        name: format!("web.{slot}.{id}"),
        ..Task::default()
    }
}

pub(crate) fn network(id: &str, name: &str, subnet: &str, vni: u32) -> Network {
    let spec = NetworkSpec { annotations: named(name), ..NetworkSpec::default() };
    Network { id: id.into(), spec: Some(spec), subnet: subnet.into(), vni, ..Network::default() }
}

fn address(network_id: &str, address: &str) -> TaskNetwork {
    TaskNetwork { network_id: network_id.into(), address: address.into(), ..TaskNetwork::default() }
}

/// A change of a task that changes nothing.
fn of_task(id: &str) -> TaskChange {
    TaskChange { id: id.into(), ..TaskChange::default() }
}

fn status(state: TaskState) -> Option<TaskStatus> {
    Some(TaskStatus { state: state.into(), ..TaskStatus::default() })
}

/// A state at index 1 with two nodes, a network, a service `s` called web, and task `t` of it.
fn base() -> State {
    let mut state = State::default();
    let actions = vec![
        Action::put(node("n1")),
        Action::put(node("n2")),
        Action::put(network("net", "front", "10.0.1.0/24", 4096)),
        Action::put(service("s", "web", "image:1")),
        Action::put(task("t", "s", 1, 1)),
    ];
    assert_eq!(apply(&mut state, 1, actions).refusal, None);
    state
}

fn apply(state: &mut State, index: u64, actions: Vec<Action>) -> CommandReply {
    state.apply(index, &Command { at_ns: index as i64 * 10, actions, ..Command::default() }).0
}

/// The reason for which a single action is refused at index 9.
fn refused(state: &State, action: Action) -> Option<RefusalReason> {
    let mut state = state.clone();
    apply(&mut state, 9, vec![action]).refusal.map(|refusal| refusal.reason())
}

fn encoded(state: &State) -> Vec<u8> {
    let mut bytes = Vec::new();
    state.encode_snapshot(7, &mut bytes).unwrap();
    bytes
}

#[test]
fn versions_and_times_come_from_the_log() {
    let mut state = base();
    let stored = state.node(NodeId::new("n1")).unwrap();
    assert_eq!(stored.meta, Some(Meta { version: 1, created_ns: 10, updated_ns: 10, spec_index: 1 }));
    assert_eq!(apply(&mut state, 5, vec![Action::put(stored.as_ref().clone())]).refusal, None);
    assert_eq!(
        state.node(NodeId::new("n1")).unwrap().meta,
        Some(Meta { version: 5, created_ns: 10, updated_ns: 50, spec_index: 1 })
    );
    assert_eq!(refused(&state, Action::put(stored.as_ref().clone())), Some(RefusalReason::StaleVersion));
    assert_eq!(refused(&state, Action::put(node("n1"))), Some(RefusalReason::Exists));
    let unknown = Node { meta: Some(Meta { version: 3, ..Meta::default() }), ..node("n9") };
    assert_eq!(refused(&state, Action::put(unknown)), Some(RefusalReason::NotFound));
}

#[test]
fn invalid_actions_are_refused() {
    let state = base();
    let with_network = |target: &str| {
        let mut service = service("s2", "other", "image:1");
        let attachment = NetworkAttachmentConfig { target: target.into(), ..NetworkAttachmentConfig::default() };
        service.spec.as_mut().unwrap().task.as_mut().unwrap().networks.push(attachment);
        Action::put(service)
    };
    let with_status = |reporter: &str| {
        Action::new(TaskChange {
            status: status(TaskState::Running),
            reporter_node_id: reporter.into(),
            ..of_task("t")
        })
    };
    for (why, action, expected) in [
        ("name", Action::put(service("s2", "web", "x")), RefusalReason::NameInUse),
        ("no name", Action::put(service("s2", "", "x")), RefusalReason::Invalid),
        ("no id", Action::put(node("")), RefusalReason::Invalid),
        ("overlap", Action::put(network("m", "m", "10.0.0.0/16", 4097)), RefusalReason::InUse),
        ("vni", Action::put(network("m", "m", "10.2.0.0/16", 4096)), RefusalReason::InUse),
        ("missing network", with_network("nowhere"), RefusalReason::NotFound),
        ("unknown spec", Action::put(task("t2", "s", 7, 1)), RefusalReason::NotFound),
        (
            "unknown node",
            Action::new(TaskChange { node_id: Some("n9".into()), ..of_task("t") }),
            RefusalReason::NotFound,
        ),
        ("unknown task", Action::new(of_task("t9")), RefusalReason::NotFound),
        ("report of another node", with_status("n2"), RefusalReason::Invalid),
        ("service with a wanted task", remove(ObjectKind::Service, "s"), RefusalReason::InUse),
        ("unknown object", remove(ObjectKind::Secret, "x"), RefusalReason::NotFound),
        ("the cluster", remove(ObjectKind::Cluster, "c"), RefusalReason::Invalid),
        ("nothing", Action { kind: None }, RefusalReason::Invalid),
    ] {
        assert_eq!(refused(&state, action), Some(expected), "{why}");
    }
    assert_eq!(refused(&state, with_network("net")), None);
}

#[test]
fn all_or_nothing_and_best_effort() {
    let mut state = base();
    let before = encoded(&state);
    let actions = vec![Action::put(node("n3")), remove(ObjectKind::Secret, "none"), Action::put(node("n4"))];
    let (reply, changes) = state.apply(2, &Command { at_ns: 1, actions: actions.clone(), ..Command::default() });
    assert_eq!(reply.refusal.unwrap().reason(), RefusalReason::NotFound);
    assert_eq!((changes.len(), encoded(&state) == before), (0, true));
    let (reply, changes) = state.apply(3, &Command { at_ns: 1, actions, best_effort: true, ..Command::default() });
    assert_eq!((reply.refusal, reply.left_out.len(), changes.len()), (None, 1, 2));
    assert!(state.node(NodeId::new("n3")).is_some() && state.node(NodeId::new("n4")).is_some());
}

#[test]
fn a_repeated_call_changes_nothing_and_gets_the_same_response() {
    let mut state = base();
    let call = |id: &str| Some(ApiCall { id: id.into(), answer: b"done".as_slice().into() });
    let secret = |labels: &[&str], version| {
        let labels = labels.iter().map(|name| ((*name).to_owned(), String::new())).collect();
        let spec =
            SecretSpec { annotations: Some(Annotations { name: "key".into(), labels }), ..SecretSpec::default() };
        let meta = Some(Meta { version, ..Meta::default() });
        Action::put(Secret { id: "x".into(), spec: Some(spec), meta })
    };
    let calls =
        [("create", secret(&[], 0)), ("update", secret(&["a"], 2)), ("remove", remove(ObjectKind::Secret, "x"))];
    for (index, (id, action)) in (2_u64..).zip(calls) {
        let command = Command { at_ns: 1, actions: vec![action.clone()], call: call(id), ..Command::default() };
        let (reply, changes) = state.apply(index, &command);
        assert_eq!((reply.refusal, changes.len()), (None, 1), "{id}");
        let before = encoded(&state);
        let (reply, changes) = state.apply(20, &command);
        assert_eq!((reply.refusal, reply.index, changes.len()), (None, index, 0), "{id}");
        assert_eq!(state.answer_of(id), Some(b"done".as_slice()));
        // Another call that wants the same is refused.
        let (reply, _) = state.apply(21, &Command { call: call("other"), ..command });
        assert!(reply.refusal.is_some() && encoded(&state) == before, "{id}");
        assert_eq!(state.answer_of("other"), None);
    }
    let (_, restored) = State::decode_snapshot(&mut encoded(&state).as_slice()).unwrap();
    assert_eq!(restored.answer_of("remove"), Some(b"done".as_slice()));
}

#[test]
fn a_task_is_assigned_once_and_goes_forward_only() {
    let mut state = base();
    let assign = |node: &str| {
        Action::new(TaskChange { node_id: Some(node.into()), status: status(TaskState::Assigned), ..of_task("t") })
    };
    let report =
        |state| Action::new(TaskChange { status: status(state), reporter_node_id: "n1".into(), ..of_task("t") });
    apply(&mut state, 2, vec![assign("n1")]);
    assert_eq!(refused(&state, assign("n2")), Some(RefusalReason::Invalid));
    assert_eq!(state.tasks_of_node(NodeId::new("n1")).count(), 1);
    assert_eq!(refused(&state, remove(ObjectKind::Node, "n1")), Some(RefusalReason::InUse));
    apply(&mut state, 3, vec![report(TaskState::Running)]);
    let (reply, changes) =
        state.apply(4, &Command { actions: vec![report(TaskState::Preparing)], ..Command::default() });
    assert_eq!((reply.refusal, changes), (None, Vec::new()), "a late report is ignored");
    assert_eq!(state.task(TaskId::new("t")).unwrap().meta.unwrap().version, 3);
    apply(&mut state, 5, vec![report(TaskState::Failed)]);
    apply(&mut state, 6, vec![report(TaskState::Rejected)]);
    assert_eq!(
        state.task(TaskId::new("t")).unwrap().observed(),
        TaskState::Failed,
        "the state of an ended task does not change"
    );
    let bold = TaskChange { deregister: true, reporter_node_id: "n1".into(), ..of_task("t") };
    assert_eq!(refused(&state, Action::new(bold)), Some(RefusalReason::Invalid), "a worker reports only a status");
}

#[test]
fn desired_state_and_deregistration_are_set_once() {
    let mut state = base();
    let stop = |desired: TaskState| {
        Action::new(TaskChange { desired_state: Some(desired.into()), deregister: true, ..of_task("t") })
    };
    apply(&mut state, 4, vec![stop(TaskState::Shutdown)]);
    apply(&mut state, 5, vec![stop(TaskState::Running)]);
    let task = state.task(TaskId::new("t")).unwrap();
    assert_eq!((task.desired_state(), task.deregistered_version, task.deregistered_ns), (TaskState::Shutdown, 4, 40));
    assert_eq!(task.meta.unwrap().version, 4, "the second one had nothing new");
}

#[test]
fn an_address_has_one_owner() {
    let mut state = base();
    let give = |id: &str| Action::new(TaskChange { networks: vec![address("net", "10.0.1.5")], ..of_task(id) });
    apply(&mut state, 2, vec![Action::put(task("u", "s", 1, 2))]);
    apply(&mut state, 3, vec![give("t")]);
    assert_eq!(refused(&state, give("u")), Some(RefusalReason::InUse));
    let attach = |address: &str| {
        let attachments = vec![NodeAttachment { network_id: "net".into(), address: address.into() }];
        Action::new(NodeChange { id: "n1".into(), attachments, ..NodeChange::default() })
    };
    assert_eq!(refused(&state, attach("10.0.1.5")), Some(RefusalReason::InUse));
    assert_eq!(refused(&state, attach("10.0.1.6")), None);
    assert_eq!(refused(&state, remove(ObjectKind::Network, "net")), Some(RefusalReason::InUse));
    // The address is released when the task has ended, not when it is told to stop.
    apply(
        &mut state,
        4,
        vec![Action::new(TaskChange { desired_state: Some(TaskState::Shutdown.into()), ..of_task("t") })],
    );
    assert_eq!(refused(&state, give("u")), Some(RefusalReason::InUse));
    apply(&mut state, 5, vec![Action::new(TaskChange { status: status(TaskState::Shutdown), ..of_task("t") })]);
    assert_eq!(refused(&state, give("u")), None);
    assert_eq!(refused(&state, remove(ObjectKind::Network, "net")), None);
}

#[test]
fn specs_are_kept_while_a_task_refers_to_them() {
    let mut state = base();
    let update = |state: &State, image: &str| {
        let old = state.service(ServiceId::new("s")).unwrap();
        let mut next = old.as_ref().clone();
        next.previous_spec = next.spec.clone();
        next.previous_spec_version = next.spec_version;
        next.spec.as_mut().unwrap().task.as_mut().unwrap().container.as_mut().unwrap().image = image.into();
        Action::put(next)
    };
    for (index, image) in [(2, "image:2"), (3, "image:3"), (4, "image:3")] {
        let action = update(&state, image);
        assert_eq!(apply(&mut state, index, vec![action]).refusal, None);
    }
    let service = state.service(ServiceId::new("s")).unwrap();
    assert_eq!((service.spec_version, service.previous_spec_version), (3, 3), "the last change did not touch the task");
    assert!(state.task_spec(ServiceId::new("s"), 1).is_some(), "task t runs it");
    assert!(state.task_spec(ServiceId::new("s"), 2).is_none(), "no task runs it");
    apply(&mut state, 5, vec![remove(ObjectKind::Task, "t")]);
    assert!(state.task_spec(ServiceId::new("s"), 1).is_none());
    apply(&mut state, 6, vec![remove(ObjectKind::Service, "s")]);
    assert!(state.task_spec(ServiceId::new("s"), 3).is_none());
    assert!(state.specs.is_empty());
}

#[test]
fn a_service_that_is_being_removed_releases_its_name_and_ports() {
    let publish = |id: &str, name: &str| {
        let mut service = service(id, name, "x");
        let ports = vec![PortConfig { published_port: 80, target_port: 80, ..PortConfig::default() }];
        service.spec.as_mut().unwrap().endpoint = Some(EndpointSpec { ports, ..EndpointSpec::default() });
        service
    };
    let mut state = State::default();
    apply(&mut state, 1, vec![Action::put(publish("a", "web"))]);
    assert_eq!(refused(&state, Action::put(publish("b", "other"))), Some(RefusalReason::InUse));
    let going = Service { removing: true, ..state.service(ServiceId::new("a")).unwrap().as_ref().clone() };
    apply(&mut state, 2, vec![Action::put(going)]);
    assert_eq!(state.find_service("web"), Err(FindError::NotFound));
    assert_eq!(refused(&state, Action::put(publish("b", "web"))), None);
}

#[test]
fn references() {
    let mut state = base();
    apply(
        &mut state,
        2,
        vec![
            Action::put(Node { description: node("n1").description, ..node("m1") }),
            Action::put(service("web", "s", "x")),
            Action::put(service("abc1", "one", "x")),
            Action::put(service("abc2", "two", "x")),
        ],
    );
    let service = |reference: &str| state.find_service(reference).map(|service| service.id.clone());
    assert_eq!(service("s"), Ok("s".into()), "an id before a name");
    assert_eq!(service("web"), Ok("web".into()));
    assert_eq!(service("two"), Ok("abc2".into()));
    assert_eq!(service("abc1"), Ok("abc1".into()));
    assert_eq!(service("abc"), Err(FindError::Ambiguous { candidates: vec!["abc1".into(), "abc2".into()] }));
    assert_eq!(service("nothing"), Err(FindError::NotFound));
    assert_eq!(service(""), Err(FindError::NotFound));
    assert_eq!(state.find_node("host-n2").unwrap().id, "n2");
    assert_eq!(
        state.find_node("host-n1").unwrap_err(),
        FindError::Ambiguous { candidates: vec!["m1".into(), "n1".into()] }
    );
    assert_eq!(state.find_task("web.1.t").unwrap().id, "t");
    assert_eq!(state.find_task("web.1").unwrap().id, "t");
    for reference in ["web.2", "web.", "web", "two.1", ".1", "."] {
        assert_eq!(state.find_task(reference).unwrap_err(), FindError::NotFound, "{reference}");
    }
    assert_eq!(state.find_network("front").unwrap().id, "net");
}

#[test]
fn changes_become_events() {
    let mut state = base();
    let network = state.network(NetworkId::new("net")).unwrap();
    let allocated = Network { last_address: "10.0.9.77".into(), ..network.as_ref().clone() };
    let actions = vec![Action::put(allocated)];
    let (_, changes) = state.apply(1, &Command { at_ns: 4, actions, ..Command::default() });
    assert_eq!(changes[0].event(), None, "a new address of a task is no change of its network");
    let old = state.node(NodeId::new("n1")).unwrap();
    let drained = NodeSpec { availability: Availability::Drain.into(), ..NodeSpec::default() };
    let actions = vec![
        Action::put(Node { spec: Some(drained), ..old.as_ref().clone() }),
        remove(ObjectKind::Network, "net"),
        remove(ObjectKind::Task, "t"),
    ];
    let (_, changes) = state.apply(2, &Command { at_ns: 5, actions, ..Command::default() });
    assert_eq!(changes[0].old, Some(Value::Node(old)));
    let events: Vec<_> = changes.iter().filter_map(Change::event).collect();
    assert_eq!(events.len(), 2, "tasks have none");
    assert_eq!((events[0].action(), events[0].name.as_str()), (EventAction::Update, "host-n1"));
    assert_eq!(events[0].attributes["availability.new"], "drain");
    assert_eq!((events[1].action(), events[1].name.as_str()), (EventAction::Remove, "front"));
}

#[test]
fn a_node_has_a_limited_number_of_attachments() {
    let attach = |number: usize, node_id: &str| {
        let mut service = service(&format!("a{number}"), &format!("container-{number}"), "");
        let task = service.spec.as_mut().unwrap().task.as_mut().unwrap();
        (task.attached_container_id, task.placement) =
            ("c".repeat(64), Some(Placement::of_attachment(NodeId::new(node_id))));
        Action::put(service)
    };
    let mut state = base();
    assert_eq!(apply(&mut state, 2, (0..1000).map(|number| attach(number, "n1")).collect()).refusal, None);
    for (node_id, reason) in
        [("n1", Some(RefusalReason::Invalid)), ("n2", None), ("gone", Some(RefusalReason::NotFound))]
    {
        assert_eq!(refused(&state, attach(1000, node_id)), reason, "{node_id}");
    }
}

#[test]
fn damaged_snapshots_are_refused() {
    let bytes = encoded(&base());
    let decode = |mut bytes: &[u8]| {
        State::decode_snapshot(&mut bytes).map(|(index, _)| index).map_err(|error| error.to_string())
    };
    assert_eq!(decode(&bytes), Ok(7));
    assert!(decode(&[]).is_err());
    assert!(decode(&bytes[1..]).is_err());
    for cut in [1, 2, bytes.len() - 1] {
        assert!(decode(&bytes[..cut]).is_err(), "cut at {cut}");
    }
    assert!(decode(&[0xff; 16]).unwrap_err().contains("the maximum is"));
    let twice: Vec<u8> = bytes.iter().chain(&bytes).copied().collect();
    assert!(decode(&twice).unwrap_err().contains("duplicate header"));
}
