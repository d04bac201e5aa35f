//! The network configuration of this node. It is merged from two parts: the agent sets that of the swarm, the engine
//! that of local containers.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use skep_common::Subnet as _;
use skep_lifecycle::Owner;
use skep_net_plan::{
    Attachment, Bridge, ConfinedSandbox, Desired, Direct, Network, Overlay, Protocol, PublishedPort, Sandbox, Service,
    Underlay, Upstream,
};
use skep_netdrv::{Config, Driver, Namespace, NamespaceError, SandboxState};
use skep_proto::id::{NetworkId, OwnedNetworkId, OwnedServiceId, OwnedTaskId};
use skep_proto::v1::{LocalContainer, SwarmAttachment};
use tokio::sync::watch;

use crate::error::{Error, Result};
use crate::is_local;
use crate::network::local::{Local, Publisher, owner};
use crate::network::managers::SwarmNetworks;
use crate::network::{attach, proxy};

/// The underlay MTU that is assumed outside of a swarm.
const LOCAL_MTU: u32 = 1500;
/// How long a network stays in the kernel without containers: to make a bridge again takes longer than to start a
/// container.
const UNUSED_NETWORK_TTL: Duration = Duration::from_secs(10);
/// How long a change of a container's network may take: longer than any transient failure, also on a busy machine.
const ATTACH_TIMEOUT: Duration = Duration::from_secs(120);

/// The swarm's part of the desired state.
#[derive(Debug, Clone, Default, PartialEq)]
enum SwarmPart {
    /// The node is in no swarm, or has no assignments yet.
    #[default]
    Absent,
    /// The node was in a swarm when the last daemon ended. The kernel's state stays until the agent sets its part.
    Unknown,
    /// The configuration from the agent.
    Known(Arc<Desired>),
}

impl SwarmPart {
    /// The service or task that publishes a port of this node.
    fn publisher(&self, protocol: Protocol, port: u16) -> Option<String> {
        let Self::Known(desired) = self else { return None };
        let publishes = |service: &&Arc<Service>| {
            service.ports.iter().any(|other| (other.protocol, other.published) == (protocol, port))
        };
        let service = desired.services.values().find(publishes).map(|service| format!("service {}", service.name));
        let publishes = |(id, sandbox): &(&String, &Arc<Sandbox>)| {
            let bound = desired.bound_ports.get(*id).into_iter().flatten().map(|bound| &bound.port);
            sandbox.host_ports.iter().chain(bound).any(|other| (other.protocol, other.published) == (protocol, port))
        };
        let task = || desired.attachments.iter().find(publishes);
        service.or_else(|| task().map(|(_, sandbox)| format!("task {}", sandbox.hostname)))
    }
}

/// Addresses of users' containers on networks of the swarm, by the hidden service that holds them.
pub type SwarmAddresses = BTreeMap<OwnedServiceId, BTreeMap<OwnedNetworkId, Ipv4Addr>>;

/// The parts from which the desired configuration is merged.
#[derive(Debug, Default)]
struct Parts {
    swarm: SwarmPart,
    swarm_addresses: SwarmAddresses,
    /// `None` until the engine has found out which containers run.
    local: Option<Local>,
    /// The node's own DNS servers.
    resolvers: Vec<SocketAddr>,
}

/// Removes ingress ports that a user's container publishes. The container had the port first, or it would not have
/// started.
fn yield_ports(desired: &mut Desired, local: &Local) {
    let taken: BTreeSet<(Protocol, u16)> = local
        .sandboxes
        .values()
        .flat_map(|sandbox| &sandbox.host_ports)
        .map(|port| (port.protocol, port.published))
        .collect();
    let bound = local.bound_ports.values().flatten();
    let bound: BTreeSet<_> = bound.map(|at| (Some(at.address), at.port.protocol, at.port.published)).collect();
    for service in desired.services.values_mut() {
        let is_taken = |port: &PublishedPort| {
            taken.contains(&(port.protocol, port.published))
                || bound.contains(&(port.address, port.protocol, port.published))
        };
        if service.ports.iter().any(is_taken) {
            Arc::make_mut(service).ports.retain(|port| !is_taken(port));
        }
    }
    // The limits of a service don't apply to the container that has the port here.
    desired.sources.retain(|port, _| !taken.contains(port));
    let own = local.sources.values().flatten().map(|(port, ranges)| (*port, ranges.clone()));
    desired.sources.extend(own);
}

/// Returns the sandbox with its overlay addresses. Networks without an address yet are left out.
fn with_addresses(sandbox: &Arc<Sandbox>, address: impl Fn(&String) -> Option<Ipv4Addr>) -> Arc<Sandbox> {
    if sandbox.networks.values().all(|attachment| !attachment.address.is_unspecified()) {
        return Arc::clone(sandbox);
    }
    let mut sandbox = Sandbox::clone(sandbox);
    sandbox.networks.retain(|network, attachment| {
        if attachment.address.is_unspecified()
            && let Some(address) = address(network)
        {
            attachment.address = address;
        }
        !attachment.address.is_unspecified()
    });
    Arc::new(sandbox)
}

/// Attaches a task to networks whose addresses this node chooses.
fn join(sandbox: &mut Sandbox, attachments: &BTreeMap<String, Attachment>, has_bound_ports: bool) {
    // A task without other networks uses these for its default route, so it needs no gateway bridge.
    sandbox.gateway &= !(sandbox.networks.is_empty() && sandbox.host_ports.is_empty() && !has_bound_ports);
    let first = sandbox.networks.values().map(|attachment| attachment.link + 1).max().unwrap_or_default();
    for ((network, attachment), link) in attachments.iter().zip(first..) {
        sandbox.networks.insert(network.clone(), Attachment { link, ..attachment.clone() });
    }
}

/// Adds the networks that a user has connected to the sandbox of a task. The task's own links keep their names.
fn extend(sandbox: &mut Sandbox, added: &Sandbox) {
    sandbox.naming.links.clone_from(&added.naming.links);
    let first = first_added_link(sandbox.networks.values());
    for (network, attachment) in &added.networks {
        sandbox.networks.insert(network.clone(), Attachment { link: first + attachment.link, ..attachment.clone() });
    }
}

/// The networks that a user adds to a task come after its own ones, and after the link to the gateway.
fn first_added_link<'a>(own: impl Iterator<Item = &'a Attachment>) -> u32 {
    let gateway_link = own.map(|attachment| attachment.link + 1).max().unwrap_or_default();
    gateway_link + 1
}

/// The number of the link to the gateway that a sandbox lacks, and that a further network may give it.
fn reserved_gateway_link(desired: &Desired, sandbox: &Sandbox) -> Option<u32> {
    let is_overlay = |id: &String| matches!(desired.networks.get(id).map(Arc::as_ref), Some(Network::Overlay(_)));
    if sandbox.gateway || !sandbox.networks.keys().all(is_overlay) {
        return None;
    }
    (0..u32::MAX).find(|link| sandbox.networks.values().all(|attachment| attachment.link != *link))
}

/// The configuration that the driver must apply. `None`: nothing may change yet.
fn merge(parts: &Parts) -> Option<Desired> {
    let local = parts.local.as_ref()?;
    let mut desired = match &parts.swarm {
        SwarmPart::Unknown => return None,
        SwarmPart::Known(desired) => Desired::clone(desired),
        SwarmPart::Absent => {
            let underlay = Underlay { mtu: LOCAL_MTU, ..Desired::default().underlay };
            Desired { generation: 1, underlay, ..Desired::default() }
        }
    };
    desired.resolvers.clone_from(&parts.resolvers);
    desired.confined.extend(local.confined.clone());
    yield_ports(&mut desired, local);
    desired.networks.extend(local.networks.clone());
    local.ipv6_addresses.values().flatten().for_each(|at| desired.choose_ipv6(&at.network_id, at.ipv4, at.ipv6));
    let sandboxes = local.sandboxes.iter().map(|(id, sandbox)| {
        let address = |network: &String| {
            let network = NetworkId::new(network);
            let service = local.swarm_attachments.get(id)?.get(network)?;
            parts.swarm_addresses.get(service)?.get(network).copied()
        };
        (id.clone(), with_addresses(sandbox, address))
    });
    let mut added_to_tasks = BTreeMap::new();
    for (id, sandbox) in sandboxes {
        match local.task_ids.get(&id) {
            Some(task_id) => added_to_tasks.insert(task_id.to_string(), sandbox),
            None => desired.attachments.insert(id, sandbox),
        };
    }
    for (task_id, attachments) in &local.tasks {
        let id = task_id.as_str();
        if let Some(sandbox) = desired.attachments.get_mut(id) {
            join(Arc::make_mut(sandbox), attachments, desired.bound_ports.contains_key(id));
        }
    }
    proxy::add_relay_ports(&mut desired);
    for (id, ports) in &local.bound_ports {
        let forwarded: Vec<_> = ports.iter().filter(|port| !attach::needs_proxy(port.address)).copied().collect();
        if !forwarded.is_empty() {
            desired.bound_ports.insert(id.clone(), forwarded);
        }
    }
    confine(&mut desired, &added_to_tasks);
    for (id, added) in &added_to_tasks {
        desired.attachments.get_mut(id).into_iter().for_each(|sandbox| extend(Arc::make_mut(sandbox), added));
    }
    desired.proxies = proxy::wanted(local, &desired);
    Some(desired)
}

/// A container that has internal networks only gets no gateway, and its DNS queries are not forwarded. The ingress
/// network counts as internal here. A network in `added_to_tasks` can give a task external connectivity, but never
/// removes it.
fn confine(desired: &mut Desired, added_to_tasks: &BTreeMap<String, Arc<Sandbox>>) {
    let (mut internal, mut closed) = (BTreeSet::new(), BTreeSet::new());
    for (id, network) in &desired.networks {
        match network.as_ref() {
            Network::Bridge(Bridge { internal: true, .. })
            | Network::Overlay(Overlay { internal: true, .. })
            | Network::Direct(Direct { internal: true, .. }) => {
                internal.insert(id.clone());
                closed.insert(id.clone());
            }
            Network::Overlay(Overlay { ingress: true, .. }) => drop(closed.insert(id.clone())),
            _ => {}
        }
    }
    if internal.is_empty() {
        return;
    }
    for (id, sandbox) in &mut desired.attachments {
        let added = added_to_tasks.get(id).into_iter().flat_map(|added| added.networks.keys());
        let confined = sandbox.networks.keys().chain(added).all(|id| closed.contains(id));
        if confined && sandbox.networks.keys().any(|id| internal.contains(id)) {
            let sandbox = Arc::make_mut(sandbox);
            sandbox.gateway = false;
            sandbox.upstream = Upstream::NoServer;
        }
    }
}

/// The names of the network namespaces that are pinned in a directory.
fn open_in(directory: &Path) -> Vec<String> {
    let Ok(entries) = std::fs::read_dir(directory) else { return Vec::new() };
    // A crash or reboot leaves files without a namespace. An unreadable file counts as an open namespace.
    let stale = |error| matches!(error, NamespaceError::NotFound(_) | NamespaceError::NotANamespace(_));
    let open = entries.flatten().filter(|entry| !Namespace::open(&entry.path()).is_err_and(stale));
    open.filter_map(|entry| entry.file_name().into_string().ok()).collect()
}

/// The network of this node. A handle: clones are the same network.
#[derive(Debug, Clone)]
pub struct NodeNetwork(Arc<Inner>);

#[derive(Debug)]
struct Inner {
    driver: Driver,
    sandboxes: PathBuf,
    parts: Mutex<Parts>,
    desired: watch::Sender<Arc<Desired>>,
    /// Notifies that addresses on the swarm's networks have changed.
    addresses: watch::Sender<()>,
    managers: watch::Sender<Option<Arc<dyn SwarmNetworks>>>,
    /// The node was in a swarm when the last daemon ended, and has not left it since.
    resumes: AtomicBool,
    /// Networks without containers are about to be removed from the kernel.
    forgets: AtomicBool,
}

impl NodeNetwork {
    /// Starts the driver. `in_swarm`: the node was in a swarm when the last daemon ended. Nothing changes before the
    /// engine has found out which containers run.
    ///
    /// Call inside a Tokio runtime.
    ///
    /// # Errors
    /// A network namespace or directory that can't be opened.
    pub fn start(config: Config, in_swarm: bool) -> Result<Self> {
        let desired = watch::Sender::new(Arc::new(Desired::default()));
        let sandboxes = config.run_dir.join("netns");
        // After a reboot, the kernel has nothing of the swarm that could be cut off, so containers need not wait for
        // it.
        let has_balancers = !open_in(&config.run_dir.join("balancers")).is_empty();
        let remains = has_balancers || open_in(&sandboxes).iter().any(|id| !is_local(id));
        let driver = Driver::start(config, desired.subscribe())
            .map_err(|error| Error::failed("failed to start this node's network driver", &error))?;
        let swarm = if in_swarm && remains { SwarmPart::Unknown } else { SwarmPart::Absent };
        let parts = Mutex::new(Parts { swarm, ..Parts::default() });
        let (addresses, managers, resumes) = (watch::Sender::new(()), watch::Sender::new(None), in_swarm.into());
        let forgets = AtomicBool::new(false);
        Ok(Self(Arc::new(Inner { driver, sandboxes, parts, desired, addresses, managers, resumes, forgets })))
    }

    /// The driver, for sandboxes and their state.
    pub fn driver(&self) -> &Driver {
        &self.0.driver
    }

    /// The directory in which the network namespaces of containers are pinned, by sandbox id.
    pub fn sandboxes(&self) -> &PathBuf {
        &self.0.sandboxes
    }

    /// Tasks whose network namespace is pinned.
    pub fn task_sandboxes(&self) -> Vec<OwnedTaskId> {
        open_in(&self.0.sandboxes).into_iter().filter(|id| !is_local(id)).map(OwnedTaskId::from).collect()
    }

    /// Sets the swarm's part, and the addresses that users' containers have on its networks. The `swarm` field has to
    /// be set.
    pub fn set_swarm(&self, desired: Arc<Desired>, addresses: SwarmAddresses) {
        self.change(|parts| {
            parts.swarm = SwarmPart::Known(desired);
            parts.swarm_addresses = addresses;
        });
        self.0.addresses.send_replace(());
    }

    /// Sets the upstream DNS servers, which resolve all names outside of the containers' networks.
    pub(crate) fn set_resolvers(&self, resolvers: Vec<SocketAddr>) {
        self.change(|parts| parts.resolvers = resolvers);
    }

    /// Sets the managers, which attach containers to the swarm's networks; `None`: the node is in no swarm.
    pub fn set_managers(&self, managers: Option<Arc<dyn SwarmNetworks>>) {
        self.0.managers.send_replace(managers);
    }

    pub(crate) fn managers(&self) -> Option<Arc<dyn SwarmNetworks>> {
        self.0.managers.borrow().clone()
    }

    /// Like `managers`, but after a restart of the daemon it waits until the node has rejoined its swarm.
    pub(crate) async fn resumed_managers(&self) -> Option<Arc<dyn SwarmNetworks>> {
        if self.0.resumes.load(Ordering::Acquire) {
            let mut managers = self.0.managers.subscribe();
            // After the timeout, the caller reports the error.
            drop(tokio::time::timeout(ATTACH_TIMEOUT, managers.wait_for(Option::is_some)).await);
        }
        self.managers()
    }

    /// Waits until the node has a session with a manager, or is in no swarm.
    pub(crate) async fn await_session(&self) {
        let mut changes = self.0.managers.subscribe();
        loop {
            let managers = changes.borrow_and_update().clone();
            let opened = async {
                match managers {
                    Some(managers) => managers.session().await,
                    // The node has not rejoined its swarm yet, for example because its manager is locked.
                    None if self.0.resumes.load(Ordering::Acquire) => std::future::pending().await,
                    None => {}
                }
            };
            tokio::select! {
                () = opened => return,
                Ok(()) = changes.changed() => {}
            }
        }
    }

    /// The node's address on the gateway bridge, in a swarm.
    pub(crate) fn gateway(&self) -> Option<Ipv4Addr> {
        match &self.0.parts.lock().swarm {
            SwarmPart::Known(desired) => Some(desired.gateway.host()),
            _ => None,
        }
    }

    /// The address of a user's container on a network of the swarm.
    pub fn address_of(&self, attachment: &SwarmAttachment) -> Option<Ipv4Addr> {
        self.0.parts.lock().swarm_addresses.get(attachment.service_id())?.get(attachment.network_id()).copied()
    }

    /// Waits until a container has addresses on all of its swarm networks.
    pub(crate) async fn await_addresses(&self, record: &LocalContainer) -> Result<()> {
        let missing = || record.swarm_networks.iter().find(|attachment| self.address_of(attachment).is_none());
        let mut changed = self.0.addresses.subscribe();
        let all = changed.wait_for(|()| missing().is_none());
        let done = tokio::time::timeout(ATTACH_TIMEOUT, all).await.is_ok();
        match missing().filter(|_| !done) {
            None => Ok(()),
            Some(attachment) => Err(Error::Unavailable(format!(
                "the managers gave the container no address on network {} within {ATTACH_TIMEOUT:?}: it may be full, or \
                 this node may not take tasks (see \"docker node ls\")",
                attachment.network
            ))),
        }
    }

    /// Removes the swarm's part.
    pub fn forget_swarm(&self) {
        self.change(|parts| {
            parts.swarm = SwarmPart::Absent;
            parts.swarm_addresses.clear();
        });
        self.0.resumes.store(false, Ordering::Release);
        self.set_managers(None);
    }

    /// Removes the swarm's part, and waits until its kernel objects are removed or `within` has passed.
    pub async fn leave_swarm(&self, within: Duration) {
        self.forget_swarm();
        let mut status = self.0.driver.status();
        let left = status.wait_for(|status| status.applied > 0 && status.swarm.is_none());
        if !matches!(tokio::time::timeout(within, left).await, Ok(Ok(_))) {
            let error = status.borrow().last_error.clone();
            tracing::warn!(
                error,
                "timed out while removing the swarm's networks from this node; retrying in the background"
            );
        }
    }

    /// Changes the local part. The function can look up the ports that the swarm publishes.
    pub(crate) fn set_local<T>(&self, change: impl FnOnce(&mut Local, Publisher<'_>) -> T) -> T {
        self.change(|parts| {
            let Parts { swarm, local, .. } = parts;
            let local = local.get_or_insert_default();
            change(local, &|protocol, port| swarm.publisher(protocol, port))
        })
    }

    /// Attaches a confined container to the gateway bridge, whose containers do not reach each other.
    pub(crate) fn attach_confined(&self, id: &str, sandbox: ConfinedSandbox) -> Result<()> {
        self.change(|parts| {
            if !matches!(&parts.swarm, SwarmPart::Known(desired) if !desired.nodes.addresses.is_empty()) {
                let text = "a build started with a token can't run until this node has the addresses of all nodes";
                return Err(Error::Unavailable(format!("{text}; try again, or complete the upgrade of the managers")));
            }
            let local = parts.local.get_or_insert_default();
            local.sandboxes.insert(id.to_owned(), Arc::new(Sandbox { gateway: true, ..Sandbox::default() }));
            local.confined.insert(id.to_owned(), sandbox);
            Ok(())
        })
    }

    /// Whether the local part has a sandbox for this container.
    pub(crate) fn has_local_sandbox(&self, id: &str) -> bool {
        self.0.parts.lock().local.as_ref().is_some_and(|local| local.sandboxes.contains_key(id))
    }

    /// The number in the name of the interface that link 0 in the record of a container stands for.
    pub(crate) fn first_interface(&self, sandbox_id: &str, owner: &Owner, container_id: &str) -> u32 {
        if !owner.is_task() {
            return 0;
        }
        let added = self.0.parts.lock().local.as_ref().and_then(|local| local.sandboxes.get(container_id).cloned());
        let is_own = |network: &String| added.as_ref().is_none_or(|added| !added.networks.contains_key(network));
        let desired = Arc::clone(&self.0.desired.borrow());
        let all = desired.attachments.get(sandbox_id).into_iter().flat_map(|sandbox| &sandbox.networks);
        first_added_link(all.filter(|(network, _)| is_own(network)).map(|(_, attachment)| attachment))
    }

    /// The number of the interface to the gateway bridge, if a sandbox has none and a further network may need it.
    pub(crate) fn reserved_gateway_interface(&self, sandbox_id: &str) -> Option<u32> {
        let desired = Arc::clone(&self.0.desired.borrow());
        reserved_gateway_link(&desired, desired.attachments.get(sandbox_id)?)
    }

    /// Removes networks without containers from the kernel after some time.
    pub(crate) fn forget_unused_later(&self) {
        if self.0.forgets.swap(true, Ordering::AcqRel) {
            return;
        }
        // A weak reference, so that this task does not keep the driver alive during shutdown.
        let network = Arc::downgrade(&self.0);
        tokio::spawn(async move {
            tokio::time::sleep(UNUSED_NETWORK_TTL).await;
            if let Some(network) = network.upgrade().map(Self) {
                network.0.forgets.store(false, Ordering::Release);
                network.set_local(|local, _| attach::forget_unused(local));
            }
        });
    }

    /// The TCP ports at which the node also answers IPv6 clients.
    pub fn ipv6_ports(&self) -> BTreeSet<u16> {
        let status = self.0.driver.status().borrow().clone();
        status.proxies.iter().filter(|from| from.ip().is_unspecified()).map(SocketAddr::port).collect()
    }

    /// Whether an address is on one of this node's bridges. The node reaches the containers there, whatever their
    /// networks allow.
    pub fn is_on_bridge(&self, address: IpAddr) -> bool {
        let desired = self.0.desired.borrow();
        let mut bridges = desired.networks.values().filter_map(|network| match &**network {
            skep_net_plan::Network::Bridge(bridge) => Some(bridge),
            skep_net_plan::Network::Overlay(_) | skep_net_plan::Network::Direct(_) => None,
        });
        match address.to_canonical() {
            IpAddr::V4(address) => {
                desired.swarm.is_some() && desired.gateway.contains(&address)
                    || bridges.any(|bridge| bridge.gateway.contains(&address))
            }
            IpAddr::V6(address) => {
                bridges.flat_map(|bridge| &bridge.ipv6).any(|ipv6| ipv6.range.prefix().contains(&address))
            }
        }
    }

    /// The user's container that publishes a port of this node, on all of its addresses or on one.
    pub fn local_publisher(&self, protocol: Protocol, port: u16) -> Option<String> {
        let parts = self.0.parts.lock();
        let mut ports = parts.local.iter().flat_map(Local::ports);
        let found = ports.find(|(_, _, taken)| (taken.protocol, taken.published) == (protocol, port));
        found.map(|(sandbox, _, _)| owner(sandbox))
    }

    fn change<T>(&self, change: impl FnOnce(&mut Parts) -> T) -> T {
        let mut parts = self.0.parts.lock();
        let done = change(&mut parts);
        // Sent under the lock, so that an earlier change can't overwrite a later change.
        if let Some(desired) = merge(&parts) {
            self.0.desired.send_if_modified(|current| {
                let changed = **current != desired;
                if changed {
                    *current = Arc::new(desired);
                }
                changed
            });
        }
        done
    }

    /// Waits until a sandbox is on all of its networks.
    pub(crate) async fn attached(&self, sandbox: &str) -> Result<()> {
        let mut status = self.0.driver.status();
        // The status may still be about the previous networks of the sandbox.
        let ready = status.wait_for(|status| match status.sandboxes.get(sandbox) {
            Some(SandboxState::Ready { shown, .. }) => self.0.desired.borrow().attachments.get(sandbox) == Some(shown),
            _ => false,
        });
        match tokio::time::timeout(ATTACH_TIMEOUT, ready).await {
            Ok(Ok(_)) => return Ok(()),
            Ok(Err(_)) => return Err(Error::Failed("the network driver has stopped".into())),
            Err(_) => {}
        }
        let last = Arc::clone(&status.borrow());
        let why = match last.sandboxes.get(sandbox) {
            Some(SandboxState::Failed { why }) => why,
            _ if self.0.parts.lock().swarm == SwarmPart::Unknown => {
                "this node has not reached its swarm since the daemon started; start a manager, or leave the swarm"
            }
            _ => last.last_error.as_deref().unwrap_or("the network driver gave no reason"),
        };
        Err(Error::Failed(format!("the container's network was not set up within {ATTACH_TIMEOUT:?}: {why}")))
    }

    /// Ends the driver. The kernel stays as it is.
    pub async fn stop(&self) {
        self.0.driver.clone().stop().await;
    }
}

#[cfg(test)]
mod tests {
    use skep_net_plan::{Attachment, Ipv4Net};

    use super::*;

    #[test]
    fn a_port_stays_with_the_container_that_had_it_first() {
        let sandbox = |published| {
            let host_ports = vec![skep_net_plan::HostPort { protocol: Protocol::Tcp, published, target: 80 }];
            Arc::new(Sandbox { host_ports, ..Sandbox::default() })
        };
        let local = Local { sandboxes: BTreeMap::from([("c".to_owned(), sandbox(9000))]), ..Local::default() };
        let port = |published| PublishedPort { address: None, protocol: Protocol::Tcp, published, target: 80 };
        let service = Service {
            id: "s".into(),
            name: "web".into(),
            networks: BTreeMap::new(),
            ports: vec![port(9000), port(9001)],
            endpoints: Vec::new(),
        };
        let swarm = Desired {
            services: BTreeMap::from([("s".to_owned(), Arc::new(service))]),
            sources: BTreeMap::from([9000, 9001].map(|port| ((Protocol::Tcp, port), Vec::new()))),
            ..Desired::default()
        };
        let merged = merge(&Parts { swarm: SwarmPart::Known(Arc::new(swarm)), local: Some(local), ..Parts::default() })
            .unwrap_or_default();
        assert_eq!(merged.services["s"].ports, [port(9001)]);
        assert_eq!(merged.sources.into_keys().collect::<Vec<_>>(), [(Protocol::Tcp, 9001)]);
    }

    #[test]
    fn both_parts_are_applied_and_an_unknown_swarm_changes_nothing() {
        let local = Local {
            networks: BTreeMap::new(),
            sandboxes: BTreeMap::from([("c".to_owned(), Arc::new(Sandbox::default()))]),
            ..Local::default()
        };
        let swarm = Desired {
            generation: 7,
            swarm: Some("s".into()),
            attachments: BTreeMap::from([("t".to_owned(), Arc::new(Sandbox::default()))]),
            ..Desired::default()
        };
        let merged = |swarm| merge(&Parts { swarm, local: Some(local.clone()), ..Parts::default() });
        assert!(merge(&Parts::default()).is_none(), "containers that run would be cut off");
        assert!(merged(SwarmPart::Unknown).is_none());
        let alone = merged(SwarmPart::Absent).unwrap_or_default();
        assert_eq!((alone.generation, alone.swarm, alone.underlay.mtu), (1, None, LOCAL_MTU));
        assert_eq!(alone.attachments.keys().collect::<Vec<_>>(), ["c"]);
        let both = merged(SwarmPart::Known(Arc::new(swarm))).unwrap_or_default();
        assert_eq!((both.generation, both.swarm.as_deref()), (7, Some("s")));
        assert_eq!(both.attachments.keys().collect::<Vec<_>>(), ["c", "t"]);
    }

    #[test]
    fn containers_are_on_the_swarms_networks_where_it_gives_them_an_address() {
        let attachment = Attachment { address: Ipv4Addr::UNSPECIFIED, mac: None, link: 0, aliases: Vec::new() };
        let sandbox = Sandbox {
            networks: ["near", "late"].map(|id| (id.to_owned(), attachment.clone())).into(),
            gateway: true,
            ..Sandbox::default()
        };
        let overlay = |internal| {
            let subnet = Ipv4Net::new_assert(Ipv4Addr::new(10, 0, 1, 0), 24);
            let plain = Overlay::new("near", "near", 1, subnet, Ipv4Addr::new(10, 0, 1, 2));
            Arc::new(Network::Overlay(Overlay { internal, ..plain }))
        };
        let services = ["near", "late"].map(|network| (network.into(), format!("service-{network}").into()));
        let local = Local {
            sandboxes: BTreeMap::from([("c".to_owned(), Arc::new(sandbox))]),
            swarm_attachments: BTreeMap::from([("c".to_owned(), services.into())]),
            ..Local::default()
        };
        let address = Ipv4Addr::new(10, 0, 1, 9);
        let given = SwarmAddresses::from([("service-near".into(), BTreeMap::from([("near".into(), address)]))]);
        for internal in [false, true] {
            let networks = BTreeMap::from([("near".to_owned(), overlay(internal))]);
            let swarm = SwarmPart::Known(Arc::new(Desired { networks, ..Desired::default() }));
            let (swarm_addresses, local) = (given.clone(), Some(local.clone()));
            let merged = merge(&Parts { swarm, swarm_addresses, local, resolvers: Vec::new() }).unwrap_or_default();
            let shown = &merged.attachments["c"];
            assert_eq!(shown.networks.keys().collect::<Vec<_>>(), ["near"]);
            assert_eq!((shown.networks["near"].address, shown.gateway), (address, !internal));
            assert_eq!(reserved_gateway_link(&merged, shown), internal.then_some(1));
        }
    }
}
