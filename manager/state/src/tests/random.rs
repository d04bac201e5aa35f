//! Property tests with random commands: determinism, indexes, snapshots, and states that never go back.

use std::collections::{BTreeMap, BTreeSet};

use proptest::prelude::*;
use skep_proto::id::SecretId;

use super::*;
use crate::groups::Groups;
use crate::index::node_keys;
use crate::subnet::parse_address;
use crate::tables::Names;

/// A random command, which is often but not always valid.
#[derive(Debug, Clone)]
enum Op {
    PutNode(u8),
    PutService {
        id: u8,
        name: u8,
        image: u8,
        removing: bool,
        vip: u8,
        port: u8,
    },
    PutTask {
        id: u8,
        service: u8,
        slot: u8,
        node: u8,
        old_spec: bool,
    },
    PutNetwork {
        id: u8,
        name: u8,
    },
    PutSecret {
        id: u8,
        name: u8,
    },
    Remove {
        kind: u8,
        id: u8,
    },
    Task {
        id: u8,
        node: Option<u8>,
        state: Option<u8>,
        desired: Option<u8>,
        address: Option<u8>,
        deregister: bool,
        reporter: Option<u8>,
    },
    Node {
        id: u8,
        attach: Option<u8>,
        detach: bool,
    },
}

const STATES: [TaskState; 10] = [
    TaskState::New,
    TaskState::Pending,
    TaskState::Assigned,
    TaskState::Preparing,
    TaskState::Running,
    TaskState::Complete,
    TaskState::Shutdown,
    TaskState::Failed,
    TaskState::Rejected,
    TaskState::Orphaned,
];

fn op() -> impl Strategy<Value = Op> {
    let id = 0..4_u8;
    let some = |range| proptest::option::of(range);
    prop_oneof![
        2 => id.clone().prop_map(Op::PutNode),
        2 => (id.clone(), id.clone(), 0..3_u8, prop::bool::weighted(0.2), 0..6_u8, 0..4_u8)
            .prop_map(|(id, name, image, removing, vip, port)| Op::PutService { id, name, image, removing, vip, port }),
        3 => (0..6_u8, id.clone(), 0..3_u8, 0..5_u8, any::<bool>())
            .prop_map(|(id, service, slot, node, old_spec)| Op::PutTask { id, service, slot, node, old_spec }),
        1 => (id.clone(), id.clone()).prop_map(|(id, name)| Op::PutNetwork { id, name }),
        1 => (id.clone(), id.clone()).prop_map(|(id, name)| Op::PutSecret { id, name }),
        1 => (1..6_u8, 0..6_u8).prop_map(|(kind, id)| Op::Remove { kind, id }),
        4 => (0..6_u8, some(0..4_u8), some(0..10_u8), some(0..10_u8), some(0..6_u8), any::<bool>(), some(0..4_u8))
            .prop_map(|(id, node, state, desired, address, deregister, reporter)| {
                Op::Task { id, node, state, desired, address, deregister, reporter }
            }),
        1 => (id, some(0..6_u8), any::<bool>()).prop_map(|(id, attach, detach)| Op::Node { id, attach, detach }),
    ]
}

fn ip(n: u8) -> String {
    format!("10.0.0.{}", n + 2)
}

impl Op {
    /// The action, made against the present state as a caller would.
    fn action(&self, state: &State) -> Action {
        match self.clone() {
            Self::PutNode(id) => {
                let id = format!("n{id}");
                let meta = state.node(NodeId::new(&id)).and_then(|node| node.meta);
                Action::put(Node { meta, ..node(&id) })
            }
            Self::PutService { id, name, image, removing, vip, port } => {
                let id = format!("s{id}");
                let mut next = service(&id, &format!("name{name}"), &format!("image:{image}"));
                if let Some(old) = state.service(ServiceId::new(&id)) {
                    next.meta = old.meta;
                    next.previous_spec = old.spec.clone();
                    next.previous_spec_version = old.spec_version;
                }
                next.removing = removing;
                let ports = vec![PortConfig { published_port: port.into(), target_port: 80, ..PortConfig::default() }];
                let virtual_ips = vec![VirtualIp { network_id: "w0".into(), address: ip(vip) }];
                next.endpoint = Some(Endpoint { spec: None, ports, virtual_ips });
                Action::put(next)
            }
            Self::PutTask { id, service, slot, node, old_spec } => {
                let (id, service_id) = (format!("t{id}"), format!("s{service}"));
                let versions = state
                    .service(ServiceId::new(&service_id))
                    .map(|service| (service.spec_version, service.previous_spec_version));
                let (current, previous) = versions.unwrap_or_default();
                let mut next = task(&id, &service_id, if old_spec { previous } else { current }, slot.into());
                if let Some(old) = state.task(TaskId::new(&id)) {
                    next = old.as_ref().clone();
                }
                if node < 4 && next.node_id.is_empty() {
                    next.node_id = format!("n{node}");
                }
                Action::put(next)
            }
            Self::PutNetwork { id, name } => {
                let key = format!("w{id}");
                let meta = state.network(NetworkId::new(&key)).and_then(|network| network.meta);
                let next = network(&key, &format!("name{name}"), &format!("10.0.{id}.0/24"), 4096 + u32::from(id));
                Action::put(Network { meta, ..next })
            }
            Self::PutSecret { id, name } => {
                let id = format!("x{id}");
                let meta = state.secret(SecretId::new(&id)).and_then(|secret| secret.meta);
                let spec = SecretSpec { annotations: named(&format!("name{name}")), ..SecretSpec::default() };
                Action::put(Secret { id, meta, spec: Some(spec) })
            }
            Self::Remove { kind, id } => {
                let (kind, letter) = match kind {
                    1 => (ObjectKind::Node, 'n'),
                    2 => (ObjectKind::Service, 's'),
                    3 => (ObjectKind::Task, 't'),
                    4 => (ObjectKind::Network, 'w'),
                    _ => (ObjectKind::Secret, 'x'),
                };
                remove(kind, &format!("{letter}{id}"))
            }
            Self::Task { id, node, state: to, desired, address: at, deregister, reporter } => {
                let quiet = reporter.is_some();
                Action::new(TaskChange {
                    id: format!("t{id}"),
                    node_id: node.filter(|_| !quiet).map(|number| format!("n{number}")),
                    desired_state: desired.filter(|_| !quiet).map(|index| STATES[usize::from(index)].into()),
                    status: to.and_then(|index| status(STATES[usize::from(index)])),
                    networks: at.filter(|_| !quiet).map(|number| address("w0", &ip(number))).into_iter().collect(),
                    deregister: deregister && !quiet,
                    reporter_node_id: reporter.map(|number| format!("n{number}")).unwrap_or_default(),
                    ..TaskChange::default()
                })
            }
            Self::Node { id, attach, detach } => {
                let attachments: Vec<_> = attach
                    .map(|number| NodeAttachment { network_id: "w0".into(), address: ip(number) })
                    .into_iter()
                    .collect();
                let detach_network_ids = if detach { vec!["w0".into()] } else { Vec::new() };
                let change =
                    NodeChange { id: format!("n{id}"), attachments, detach_network_ids, ..NodeChange::default() };
                Action::new(change)
            }
        }
    }
}

fn entries<T>(kind: ObjectKind, names: &Names<T>) -> impl Iterator<Item = ((ObjectKind, String), String)> {
    names.iter().map(move |(name, id)| ((kind, name.to_string()), id.to_string()))
}

/// Compares every index with what a full rescan of the tables says.
fn check_indexes(state: &State) -> Result<(), TestCaseError> {
    let (mut by_service, mut by_node) = (Groups::default(), Groups::default());
    for (id, task) in &state.tasks {
        by_service.insert(task.service_id().to_owned(), (task.slot, id.clone()), task.clone());
        task.node_id().into_iter().for_each(|node| by_node.insert(node.to_owned(), id.clone(), task.clone()));
    }
    prop_assert_eq!((&by_service, &by_node), (&state.index.by_service, &state.index.by_node));
    let keys = state.nodes.iter().flat_map(|(id, node)| node_keys(node).map(|key| (key, id.clone())));
    prop_assert!(keys.collect::<BTreeSet<_>>().iter().eq(&state.index.node_keys));
    prop_assert!(state.services().filter(|service| service.is_global()).eq(state.global_services()));
    prop_assert!(state.services().filter(|service| state.settings(service).http.is_some()).eq(state.routed_services()));

    let mut names = BTreeMap::new();
    for s in state.services.values().filter(|service| !service.removing) {
        names.insert((ObjectKind::Service, s.name().to_owned()), s.id.clone());
    }
    for n in state.networks.values().filter(|network| !network.removing) {
        names.insert((ObjectKind::Network, n.name().to_owned()), n.id.clone());
    }
    for s in state.secrets.values() {
        names.insert((ObjectKind::Secret, s.name().to_owned()), s.id.clone());
    }
    let existing: BTreeMap<_, _> = entries(ObjectKind::Service, &state.index.service_names)
        .chain(entries(ObjectKind::Network, &state.index.network_names))
        .chain(entries(ObjectKind::Secret, &state.index.secret_names))
        .chain(entries(ObjectKind::Config, &state.index.config_names))
        .collect();
    prop_assert_eq!(names, existing);

    let mut addresses: BTreeMap<(String, u32), String> = BTreeMap::new();
    let mut hold = |network: &str, address: &str, owner: String| {
        let other = parse_address(address).and_then(|address| addresses.insert((network.to_owned(), address), owner));
        prop_assert_eq!(other, None, "two owners of {} on {}", address, network);
        Ok(())
    };
    for t in state.tasks.values().filter(|task| !task.observed().is_terminal()) {
        t.networks
            .iter()
            .try_for_each(|network| hold(&network.network_id, &network.address, format!("task {}", t.id)))?;
    }
    for n in state.nodes.values() {
        n.attachments
            .iter()
            .try_for_each(|attachment| hold(&attachment.network_id, &attachment.address, format!("node {}", n.id)))?;
    }
    for s in state.services.values() {
        let ips = s.endpoint.iter().flat_map(|endpoint| &endpoint.virtual_ips);
        ips.into_iter().try_for_each(|virtual_ip| {
            hold(&virtual_ip.network_id, &virtual_ip.address, format!("service {}", s.id))
        })?;
    }
    let existing: BTreeMap<_, _> = state
        .index
        .addresses
        .iter()
        .map(|(key, owner)| ((key.network.to_string(), key.address), owner.to_string()))
        .collect();
    prop_assert_eq!(&addresses, &existing);
    let mut counts: BTreeMap<String, u32> = BTreeMap::new();
    addresses.keys().for_each(|(network, _)| *counts.entry(network.clone()).or_default() += 1);
    prop_assert_eq!(
        counts,
        state.index.used_addresses.iter().map(|(network, count)| (network.to_string(), *count)).collect()
    );
    for id in state.networks().map(|network| network.id()) {
        let nodes = state.addresses_of(id).filter(|(_, owner)| matches!(owner, crate::tables::Owner::Node(_)));
        prop_assert_eq!(nodes.count(), state.attached_nodes(id) as usize);
    }
    prop_assert_eq!(&state.computed_workload(), &state.index.workload);
    let managers: Vec<_> = state.nodes().filter(|node| node.manager.is_some()).collect();
    prop_assert_eq!(managers, state.managers().collect::<Vec<_>>());

    let mut ports = BTreeMap::new();
    for s in state.services.values().filter(|service| !service.removing) {
        for port in s.endpoint.iter().flat_map(|endpoint| &endpoint.ports).filter(|port| port.published_port != 0) {
            ports.insert((port.published_port, port.protocol), s.id.clone());
        }
    }
    let existing: BTreeMap<_, _> =
        state.index.ports.iter().map(|(key, id)| ((key.number, key.protocol.into()), id.to_string())).collect();
    prop_assert_eq!(ports, existing);

    let mut specs: BTreeSet<(String, u64)> =
        state.tasks.values().map(|task| (task.service_id.clone(), task.spec_version)).collect();
    for s in state.services.values() {
        specs.insert((s.id.clone(), s.spec_version));
        if s.previous_spec_version != 0 {
            specs.insert((s.id.clone(), s.previous_spec_version));
        }
    }
    let existing: BTreeSet<_> = state.specs.keys().map(|key| (key.0.to_string(), key.1)).collect();
    prop_assert_eq!(specs, existing);
    for ((service, version), shared) in &state.specs {
        let count =
            state.tasks.values().filter(|task| *service == task.service_id() && task.spec_version == *version).count();
        prop_assert_eq!(count as u64, shared.tasks);
    }
    Ok(())
}

fn check_forward(before: &State, after: &State) -> Result<(), TestCaseError> {
    for (id, new) in &after.tasks {
        let Some(old) = before.tasks.get(id) else { continue };
        // A task that was recreated with the same id counts as a new task.
        if old.meta.map(|meta| meta.created_ns) != new.meta.map(|meta| meta.created_ns) {
            continue;
        }
        prop_assert!(new.observed() >= old.observed() && new.desired_state >= old.desired_state);
        prop_assert!(!old.observed().is_terminal() || new.status == old.status);
        prop_assert!(old.node_id.is_empty() || old.node_id == new.node_id);
        prop_assert!(old.deregistered_version == 0 || old.deregistered_version == new.deregistered_version);
    }
    Ok(())
}

proptest! {
    #[test]
    fn any_commands(ops in prop::collection::vec((prop::collection::vec(op(), 1..4), any::<bool>()), 1..50)) {
        let (mut state, mut twin) = (State::default(), State::default());
        for (index, (ops, best_effort)) in (1_u64..).zip(ops) {
            let actions = ops.iter().map(|op| op.action(&state)).collect();
            let command = Command { at_ns: index as i64, actions, best_effort, ..Command::default() };
            let before = state.clone();
            let (reply, changes) = state.apply(index, &command);
            let (same_reply, same_changes) = twin.apply(index, &command);
            prop_assert_eq!(&reply, &same_reply);
            prop_assert_eq!(&changes, &same_changes);
            check_indexes(&state)?;
            check_forward(&before, &state)?;
            if reply.refusal.is_some() {
                prop_assert!(changes.is_empty());
                prop_assert_eq!(encoded(&before), encoded(&state));
            }
            for change in &changes {
                prop_assert!(change.old != change.new);
            }
        }
        let bytes = encoded(&state);
        prop_assert_eq!(&bytes, &encoded(&twin));
        let (index, restored) = State::decode_snapshot(&mut bytes.as_slice()).unwrap();
        prop_assert_eq!(index, 7);
        prop_assert_eq!(&encoded(&restored), &bytes);
        check_indexes(&restored)?;
        prop_assert_eq!(&restored.specs, &state.specs);
    }
}
