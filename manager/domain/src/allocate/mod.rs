//! Allocates virtual IP addresses and published ports for services, and IP addresses for tasks and for the balancers of
//! nodes.
//!
//! The state knows the owner of each address and refuses a second one. A task keeps its addresses until it has ended.
//! Addresses of services are allocated before those of their tasks. A task can be scheduled (`PENDING`) when it has all
//! its addresses.
//!
//! Cost: each change reads one task of each service that waits for addresses, and each node that waits for one.

mod growth;
pub mod host_ports;
mod network;
mod pools;
pub mod reserved;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use skep_proto::id::{NetworkId, NodeId, OwnedNetworkId, ServiceId};
use skep_proto::v1::{
    Endpoint, NetworkAttachmentConfig, NetworkConfig, Node, NodeAttachment, NodeChange, PortConfig, PublishMode,
    ResolutionMode, Service, ServiceSpec, Task, TaskChange, TaskNetwork, TaskSpec, TaskState, TaskStatus, VirtualIp,
    Wait,
};
use skep_proto::{HOST_NETWORK, PublishedPort};
use skep_state::subnet::{format_address, parse_address};
use skep_state::{Baseline, Difference, State};

use crate::allocate::pools::count;
use crate::allocate::reserved::Reserved;
use crate::round::dirty::{DirtyObjects, since};
use crate::round::draft::Draft;
use crate::round::slot_key::{SlotKey, tasks_in};
pub use network::{Error as NetworkError, FixedProperties as NetworkPlan, can_join, plan as plan_network};
pub use pools::{Pools, derived_from, reserved as reserved_addresses};

/// Range of published ports for services that do not choose one.
const DYNAMIC_PORTS: std::ops::RangeInclusive<u32> = 30_000..=32_767;

/// Message in the status of a task that has its addresses.
const PENDING: &str = "pending task scheduling";

/// Whether a port is published on all nodes, through the routing mesh.
pub fn is_mesh(port: &PortConfig) -> bool {
    port.mode() == PublishMode::Ingress
}

/// Whether the tasks of a service are on the ingress network: for the routing mesh, or for routers.
pub fn uses_ingress(spec: &ServiceSpec) -> bool {
    spec.endpoint().ports.iter().any(is_mesh) || spec.task_http_port().is_some()
}

/// The configuration of a network whose addresses are chosen by each node. `None`: managers allocate the addresses.
fn config_of(state: &State, network_id: &NetworkId) -> Option<NetworkConfig> {
    let network = state.network(network_id)?;
    let spec = network.spec();
    (!spec.config_from.is_empty()).then(|| NetworkConfig {
        name: spec.config_from.clone(),
        driver: spec.driver().name.clone(),
        network: network.name().to_owned(),
    })
}

fn ports(service: &Service) -> &[PortConfig] {
    &service.spec().endpoint().ports
}

/// The networks of a task with this specification. The ingress network is the last one.
pub fn networks_of(state: &State, service: &Service, spec: &TaskSpec) -> Vec<NetworkAttachmentConfig> {
    let mut networks: Vec<NetworkAttachmentConfig> = Vec::with_capacity(spec.networks.len() + 1);
    // Tasks on the host network use the addresses of their node.
    for network in spec.networks.iter().filter(|network| network.target != HOST_NETWORK) {
        if networks.iter().all(|other| other.target != network.target) {
            networks.push(network.clone());
        }
    }
    if uses_ingress(service.spec())
        && let Some(ingress) = state.ingress()
        && networks.iter().all(|network| network.target != ingress.id)
    {
        networks.push(NetworkAttachmentConfig { target: ingress.id.clone(), ..NetworkAttachmentConfig::default() });
    }
    networks
}

/// Allocates addresses and ports for services whose endpoint does not match their specification.
pub fn services(draft: &mut Draft<'_>, services: &mut DirtyObjects<Service>, pools: &mut Pools) {
    let view = draft.state.clone();
    let changed = |difference: &Difference| {
        difference.services.iter().filter_map(|(_, new)| new.as_ref().map(|service| service.id().to_owned())).collect()
    };
    let dirty = services.take(&view, changed, || view.services().map(|service| service.id().to_owned()).collect());
    for service in dirty.iter().filter_map(|id| view.service(id)).filter(|service| !service.removing) {
        let before = draft.activity();
        if let Some(endpoint) = endpoint(&draft.state, &service, pools) {
            draft.put_service(Service { endpoint: Some(endpoint), ..service.as_ref().clone() });
        }
        if draft.activity() != before || !is_allocated(&view, &service) {
            services.keep(service.id().to_owned());
        }
    }
}

/// The new endpoint of a service, if it has to change.
fn endpoint(state: &State, service: &Service, pools: &mut Pools) -> Option<Endpoint> {
    let spec = service.spec();
    let wanted = networks_of(state, service, spec.task());
    let has = service.endpoint.as_ref();
    if has.is_none() && wanted.is_empty() && ports(service).is_empty() {
        return None;
    }
    let dnsrr = spec.endpoint().mode() == ResolutionMode::Dnsrr;
    let owned = |network: &NetworkId| {
        let virtual_ip = service.endpoint().virtual_ips.iter().find(|virtual_ip| virtual_ip.network_id() == network)?;
        Some(virtual_ip.address.clone()).filter(|address| !address.is_empty())
    };
    let mut virtual_ips = Vec::with_capacity(wanted.len());
    for network in wanted {
        // Routers choose the task themselves, and the ingress network is small.
        let is_for_routers =
            state.ingress().is_some_and(|ingress| ingress.id == network.target) && !ports(service).iter().any(is_mesh);
        let address = if dnsrr || is_for_routers || config_of(state, network.target()).is_some() {
            String::new()
        } else {
            let mut take = || pools.take_with_reserve(state, network.target(), promised(state, network.target()));
            match owned(network.target()).or_else(|| take().map(format_address)) {
                Some(address) => address,
                // The network is full. The tasks of the service wait and show the reason.
                None => continue,
            }
        };
        virtual_ips.push(VirtualIp { network_id: network.target, address });
    }
    let ports = allocate_ports(state, service)?;
    let endpoint = Endpoint { spec: spec.endpoint.clone(), ports, virtual_ips };
    (has != Some(&endpoint)).then_some(endpoint)
}

/// The number of free addresses that are for tasks which replace others, and for the nodes of pending tasks.
fn promised(state: &State, network: &NetworkId) -> u32 {
    let new = state.address_queues().flat_map(|queue| queue.take_while(|task| !task.is_blocked()));
    let ended = new.filter(|task| !task.is_prepared()).filter_map(|task| state.task(task.replaces().task_id()));
    let tasks = ended.filter(|old| old.networks.iter().any(|attachment| attachment.network_id() == network)).count();
    let nodes = count(state.node_count()).saturating_sub(state.attached_nodes(network));
    count(tasks).saturating_add(nodes.min(state.unbound_tasks(network)))
}

/// The ports of a service. Published ports that the specification leaves open are allocated. `None`: no port is free.
fn allocate_ports(state: &State, service: &Service) -> Option<Vec<PortConfig>> {
    let has = &service.endpoint().ports;
    let mut taken: BTreeSet<PublishedPort> =
        ports(service).iter().filter(|port| is_mesh(port)).filter_map(PortConfig::published).collect();
    let mut published = Vec::with_capacity(ports(service).len());
    for port in ports(service) {
        let mut port = port.clone();
        if is_mesh(&port) && port.published_port == 0 {
            let same = |other: &&PortConfig| {
                (&other.name, other.protocol, other.target_port, other.mode)
                    == (&port.name, port.protocol, port.target_port, port.mode)
                    && other.published().is_some_and(|published| !taken.contains(&published))
            };
            let kept = has.iter().find(same).map(|port| port.published_port);
            let choose = || {
                let reserved = Reserved::of(state);
                DYNAMIC_PORTS.clone().find(|candidate| {
                    let key = PublishedPort { number: *candidate, protocol: port.protocol() };
                    let user = reserved.user_of(*candidate, port.protocol());
                    !taken.contains(&key) && state.port_owner(key).is_none() && user.is_none()
                })
            };
            port.published_port = kept.or_else(choose)?;
            taken.extend(port.published());
        }
        published.push(port);
    }
    Some(published)
}

/// Whether the service has all addresses and ports.
fn is_allocated(state: &State, service: &Service) -> bool {
    let spec = service.spec();
    let wanted = networks_of(state, service, spec.task());
    match &service.endpoint {
        None => wanted.is_empty() && ports(service).is_empty(),
        Some(endpoint) => {
            endpoint.spec == spec.endpoint
                && wanted.iter().all(|network| {
                    endpoint.virtual_ips.iter().any(|virtual_ip| virtual_ip.network_id == network.target)
                })
        }
    }
}

/// The status of a new task. One without addresses can get a node at once.
pub fn first_status(draft: &Draft<'_>, service: &Service, spec: &TaskSpec) -> TaskStatus {
    let state = &draft.state;
    match networks_of(state, service, spec).is_empty() && is_allocated(state, service) {
        true => draft.status(TaskState::Pending, PENDING),
        false => draft.status(TaskState::New, "created"),
    }
}

/// Tracks whether the tasks that wait for addresses need another attempt.
#[derive(Debug, Default)]
pub struct DirtyTasks {
    /// The state of the last attempt, unless that has decided something.
    pub last: Option<Baseline>,
}

/// Like `tasks`, unless nothing has changed since an attempt without a result.
pub fn changed_tasks(draft: &mut Draft<'_>, dirty: &mut DirtyTasks, pools: &mut Pools) {
    if draft.state.address_queues().next().is_none() {
        dirty.last = None;
        return;
    }
    let before = draft.activity();
    if since(&mut dirty.last, &draft.state).is_none_or(|difference| difference.affects_placement()) {
        tasks(draft, pools);
    }
    if draft.activity() != before {
        dirty.last = None;
    }
}

/// Allocates the addresses of new tasks in the order of their ids. Tasks that have all of them become `PENDING`.
///
/// Tasks that already wait come last, so that they do not take the addresses of a task that is being replaced. If one
/// keeps waiting for the same reason, the tasks behind it in its queue are not read.
fn tasks(draft: &mut Draft<'_>, pools: &mut Pools) {
    let view = draft.state.clone();
    let mut obstacles: BTreeMap<&ServiceId, Option<Arc<str>>> = BTreeMap::new();
    let mut nodes = NodeReserve::default();
    let mut queues: Vec<_> = view.address_queues().collect();
    let count = queues.len();
    let mut next_in = |queue: usize| queues[queue].next().map(|task| ((task.is_blocked(), task.id()), (task, queue)));
    let mut heads: BTreeMap<_, _> = (0..count).filter_map(&mut next_in).collect();
    while let Some((_, (task, queue))) = heads.pop_first() {
        let Some(service) = view.service(task.service_id()).filter(|service| !service.removing) else { continue };
        let Some(spec) = view.spec_of(task) else { continue };
        let obstacle = obstacles.entry(task.service_id()).or_insert_with(|| lack_of_endpoint(&view, &service, pools));
        let mut allocate = |pools: &mut Pools, claim, predecessor: Option<&Task>| match obstacle {
            // A slot that keeps its former specification does not need what only the new one lacks.
            Some(why) if task.spec_version == service.spec_version => Err(Arc::clone(why)),
            _ => addresses(&view, &service, &spec, pools, &mut nodes, claim, predecessor),
        };
        match allocate(pools, Claim::Additional, None) {
            Ok(networks) => {
                store(draft, task, Ok(networks));
                heads.extend(next_in(queue));
            }
            Err(_) if networks_of(&view, &service, &spec).iter().any(|config| pools.grows(&view, config.target())) => {
                draft.revisit();
            }
            Err(why) if task.is_blocked() && task.status().error == *why => {}
            Err(why) => {
                for task in std::iter::successors(Some(task), |_| next_in(queue).map(|(_, (task, _))| task)) {
                    let ended = (!task.is_blocked()).then(|| ended_predecessor(&view, &service, task)).flatten();
                    let networks = match view.yielding_predecessor(task) {
                        Some(old) => allocate(pools, Claim::Additional, Some(&old)).ok(),
                        None => ended.and_then(|ended| allocate(pools, Claim::Replacement(ended), None).ok()),
                    };
                    store(draft, task, networks.ok_or(&*why));
                }
            }
        }
    }
}

/// The slot's other task with the latest change, if it has ended and had a node.
fn ended_predecessor<'a>(state: &'a State, service: &Service, task: &Task) -> Option<&'a Task> {
    let earlier = tasks_in(state, service, &SlotKey::of(task).into())
        .into_iter()
        .filter(|other| other.id != task.id && !other.withdrawn);
    let previous = earlier.max_by_key(|other| (other.meta().updated_ns, other.node_id().is_some()))?;
    (previous.observed().is_terminal() && previous.node_id().is_some()).then_some(previous)
}

/// Stores the addresses of a task, or the reason why it has none.
fn store(draft: &mut Draft<'_>, task: &Task, result: Result<Vec<TaskNetwork>, &str>) {
    let (networks, status) = match result {
        Ok(networks) => (networks, draft.status(TaskState::Pending, PENDING)),
        Err(why) => return draft.block(task, Wait::Address, why),
    };
    draft.change_task(TaskChange { id: task.id.clone(), networks, status: Some(status), ..TaskChange::default() });
}

/// The message for users if a service lacks a virtual IP address or a port.
fn lack_of_endpoint(state: &State, service: &Service, pools: &mut Pools) -> Option<Arc<str>> {
    if is_allocated(state, service) {
        return None;
    }
    let is_full = |network: &NetworkAttachmentConfig| {
        service.endpoint().virtual_ips.iter().all(|virtual_ip| virtual_ip.network_id != network.target)
            && config_of(state, network.target()).is_none()
            && pools.left(state, network.target()) <= promised(state, network.target())
    };
    Some(match networks_of(state, service, service.spec().task()).into_iter().find(is_full) {
        Some(network) => pools.exhausted(state, network.target()),
        None => "waiting for the service's IP addresses and ports: a network or the port range is exhausted".into(),
    })
}

/// The message for users if a new task would get no address on a network, and the network can't grow.
pub fn lack_of_addresses(state: &State, network: &NetworkId) -> Option<Arc<str>> {
    let mut pools = Pools::default();
    let is_full = config_of(state, network).is_none()
        && NodeReserve::default().take(state, &mut pools, network, None, Claim::Additional).is_none()
        && !pools.grows(state, network);
    is_full.then(|| pools.exhausted(state, network))
}

/// The number of free addresses of a network, if it has fewer than `needed` and can't grow.
pub fn shortage(state: &State, network_id: &NetworkId, needed: u64) -> Option<u32> {
    let network = state.network(network_id).filter(|_| config_of(state, network_id).is_none())?;
    let free = Pools::default().left(state, network_id);
    (u64::from(free) < needed && growth::next_subnet(state, &network).is_none()).then_some(free)
}

/// Reserves addresses for balancers. Each node needs one on the networks of its tasks: if tasks used all addresses of a
/// network, none of them could run.
#[derive(Debug, Default)]
struct NodeReserve {
    /// Number of tasks that got an address in this round, by network.
    given: BTreeMap<OwnedNetworkId, u32>,
}

/// Why a task needs an address.
#[derive(Debug, Clone, Copy)]
enum Claim<'a> {
    /// The network gets one more task, whose node may need an address too.
    Additional,
    /// The task replaces this one, which has ended.
    Replacement(&'a Task),
}

impl Claim<'_> {
    /// Whether the task may use the reserve, because the network had addresses for its predecessor and that one's node.
    fn covers(self, network: &NetworkId) -> bool {
        match self {
            Self::Additional => false,
            Self::Replacement(ended) => ended.networks.iter().any(|attachment| attachment.network_id() == network),
        }
    }
}

impl NodeReserve {
    /// Allocates an address for a task, if an address for its node remains. `wanted`: the address that the user chose.
    fn take(
        &mut self,
        state: &State,
        pools: &mut Pools,
        network: &NetworkId,
        wanted: Option<u32>,
        claim: Claim<'_>,
    ) -> Option<u32> {
        let address = match wanted {
            Some(address) => pools.take_address(state, network, address).then_some(address)?,
            None if claim.covers(network) => pools.take(state, network)?,
            None => pools.take_with_reserve(state, network, self.reserve(state, network))?,
        };
        match self.given.get_mut(network) {
            Some(given) => *given += 1,
            None => drop(self.given.insert(network.to_owned(), 1)),
        }
        Some(address)
    }

    fn release(&mut self, pools: &mut Pools, network: &NetworkId, address: u32) {
        pools.release(network, address);
        if let Some(given) = self.given.get_mut(network) {
            *given -= 1;
        }
    }

    /// The number of addresses to reserve for nodes when one more task gets an address.
    fn reserve(&self, state: &State, network: &NetworkId) -> u32 {
        let given = self.given.get(network).copied().unwrap_or_default();
        let nodes = count(state.node_count()).saturating_sub(state.attached_nodes(network));
        nodes.min(state.unbound_tasks(network).saturating_add(given).saturating_add(1))
    }
}

/// Allocates an address on each network of a task. On a full one, the task inherits that of `predecessor`. Fails with
/// a message for users.
fn addresses(
    state: &State,
    service: &Service,
    spec: &TaskSpec,
    pools: &mut Pools,
    nodes: &mut NodeReserve,
    claim: Claim<'_>,
    predecessor: Option<&Task>,
) -> Result<Vec<TaskNetwork>, Arc<str>> {
    let mut given: Vec<(TaskNetwork, u32)> = Vec::new();
    let mut not_allocated = Vec::new();
    for network in networks_of(state, service, spec) {
        if let Some(config) = config_of(state, network.target()) {
            let (network_id, aliases) = (network.target, network.aliases);
            not_allocated.push(TaskNetwork { network_id, aliases, config: Some(config), ..TaskNetwork::default() });
            continue;
        }
        let wanted = parse_address(&network.address);
        let paired = paired_address(state, &network).filter(|paired| Some(*paired) != wanted);
        let is_free = paired.is_none_or(|paired| pools.take_address(state, network.target(), paired));
        let Some(address) = is_free.then(|| nodes.take(state, pools, network.target(), wanted, claim)).flatten() else {
            paired.filter(|_| is_free).into_iter().for_each(|paired| pools.release(network.target(), paired));
            if let Some(old) = predecessor
                .iter()
                .flat_map(|old| &old.networks)
                .find(|attachment| attachment.network_id == network.target)
            {
                not_allocated.push(TaskNetwork { inherited: true, aliases: network.aliases, ..old.clone() });
                continue;
            }
            for (network, address) in given {
                nodes.release(pools, network.network_id(), address);
                parse_address(&network.paired_address)
                    .into_iter()
                    .for_each(|paired| pools.release(network.network_id(), paired));
            }
            return Err(match wanted {
                _ if !is_free => format!("waiting for IP address {} to be released", network.ipv6_address).into(),
                Some(_) => format!("waiting for IP address {} to be released", network.address).into(),
                None => pools.exhausted(state, network.target()),
            });
        };
        let attached = TaskNetwork {
            network_id: network.target,
            address: format_address(address),
            aliases: network.aliases,
            config: None,
            inherited: false,
            ipv6_address: network.ipv6_address,
            paired_address: paired.map(format_address).unwrap_or_default(),
        };
        given.push((attached, address));
    }
    Ok(given.into_iter().map(|(network, _)| network).chain(not_allocated).collect())
}

/// The IPv4 address that no other task may get while one has this chosen IPv6 address.
fn paired_address(state: &State, attachment: &NetworkAttachmentConfig) -> Option<u32> {
    if attachment.ipv6_address.is_empty() {
        return None;
    }
    let network = state.network(attachment.target())?;
    let address = derived_from(&network, &attachment.ipv6_address)?;
    reserved_addresses(&network).all(|reserved| reserved != address).then_some(address)
}

/// Allocates an address for each node on the ingress network and on the networks of its tasks. Releases the other ones.
pub fn nodes(draft: &mut Draft<'_>, nodes: &mut DirtyObjects<Node>, pools: &mut Pools) {
    let view = draft.state.clone();
    let changed = |difference: &Difference| {
        let nodes = difference.nodes.iter().filter_map(|(_, new)| Some(new.as_ref()?.id()));
        difference.hosts().chain(nodes).map(NodeId::to_owned).collect()
    };
    let dirty = nodes.take(&view, changed, || view.nodes().map(|node| node.id().to_owned()).collect());
    let ingress = view.ingress().map(|network| network.id());
    for node in dirty.iter().filter_map(|id| view.node(id)) {
        let needed = view.tasks_of_node(node.id()).filter(|task| task.occupies_node()).flat_map(|task| &task.networks);
        let needed = needed.filter(|network| network.config.is_none());
        let mut wanted: BTreeSet<&NetworkId> = needed.map(|attachment| attachment.network_id()).collect();
        wanted.extend(ingress);
        let has: BTreeSet<&NetworkId> = node.attachments.iter().map(|attachment| attachment.network_id()).collect();
        let attachments: Vec<NodeAttachment> = wanted
            .difference(&has)
            .filter_map(|network| {
                let address = pools.take(&view, network).map(format_address)?;
                Some(NodeAttachment { network_id: network.to_string(), address })
            })
            .collect();
        let unused = has.difference(&wanted).filter(|network| !awaits_successor(&view, &node, network));
        let detach_network_ids: Vec<String> = unused.map(ToString::to_string).collect();
        if wanted != has {
            // Try again: the managers' log may refuse the change, an address may become free, or a wait may end.
            nodes.keep(node.id().to_owned());
        }
        if !attachments.is_empty() || !detach_network_ids.is_empty() {
            draft.change_node(NodeChange {
                id: node.id.clone(),
                attachments,
                detach_network_ids,
                ..NodeChange::default()
            });
        }
    }
}

/// Whether the successor of a task that has ended on a node waits for its restart delay or for a move. It may have to
/// return there, so no other node must get that node's address.
fn awaits_successor(state: &State, node: &Node, network: &NetworkId) -> bool {
    let is_on_network = |task: &Task| task.networks.iter().any(|attachment| attachment.network_id() == network);
    let starts_soon = |task: &Task| {
        let is_pending = task.observed() == TaskState::Pending && !task.is_prepared();
        is_pending && is_on_network(task) && (!task.is_blocked() || task.wait() == Wait::Move)
    };
    state.tasks_of_node(node.id()).filter(|ended| is_on_network(ended)).any(|ended| {
        let mut slot = state.tasks_of_slot(ended.service_id(), ended.slot);
        slot.any(|next| next.replaces().task_id == ended.id && starts_soon(next))
    })
}
