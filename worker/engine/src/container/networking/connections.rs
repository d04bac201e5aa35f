//! Connects containers to networks and disconnects them.

use std::collections::BTreeSet;
use std::sync::Arc;

use skep_lifecycle::{Owner, Request};
use skep_net_plan::Network;
use skep_proto::v1::{LocalAttachment, LocalContainer, LocalNetwork, LocalNetworkMode, SwarmAttachment};
use tokio::task::spawn_blocking;

use super::interfaces::DEFAULT_PREFIX;
use crate::container::Containers;
use crate::container::state::ContainerEntry;
use crate::error::{Error, Result};
use crate::events::NetworkAction;
use crate::network::bridges::{check_own, shown};
use crate::network::{attach, listeners};

const HOST: &str = "host";
const NONE: &str = "none";
const PRIVATE: &str =
    "container cannot be connected to multiple networks with one of the networks in private (none) mode";

fn never_on_host() -> Error {
    let text = "container cannot be disconnected from host network or connected to host network";
    Error::Invalid(text.to_owned())
}

/// The error for a change of a task's networks that only its service can make.
fn needs_service_update(container: &LocalContainer, network: &str) -> Error {
    let text =
        format!("container {} belongs to a task, and its service decides about network {network}", container.name);
    Error::conflict(text, "use `skep service update` with --network-add or --network-rm")
}

impl Containers {
    /// Allocates the addresses and ports of a user's container for its next run, and adds it to the node's network
    /// configuration.
    pub(crate) async fn allocate(&self, entry: &ContainerEntry) -> Result<()> {
        let record = entry.record();
        let network = &self.0.networks.node;
        let wanted = attach::wanted_ports(&record).to_vec();
        check_own(wanted.iter().filter_map(|port| port.host_address.parse().ok()))?;
        let ports: Vec<_> =
            wanted.iter().filter(|port| !attach::is_dynamic(port)).filter_map(attach::host_port).collect();
        let mut listening = BTreeSet::new();
        if ports.len() < wanted.len() {
            listening = spawn_blocking(listeners::all).await?;
            // Fixed ports are checked below, with their addresses.
            for (_, port) in &ports {
                listening.remove(&(port.protocol, port.published));
            }
            self.change(entry, |record| record.wanted_ports = wanted)?;
        }
        let ports = ports.into_iter().map(|(address, port)| port.on(address));
        if let Some(taken) = spawn_blocking(move || listeners::taken(ports)).await?.first() {
            return Err(Error::Conflict(format!("address already in use: {taken}")));
        }
        if let Some(gone) = record.networks.iter().find(|at| self.0.networks.local.find(&at.network_id).is_err()) {
            let name = if gone.network.is_empty() { &gone.network_id } else { &gone.network };
            let text = format!("network {name} not found: use \"docker network disconnect\", and connect another one");
            return Err(Error::Conflict(text));
        }
        self.join_swarm_networks(entry).await?;
        let record = entry.record();
        let attached = network.set_local(|local, publisher| {
            let owner = |protocol, port| {
                let process = listening.contains(&(protocol, port)).then(|| "a process".to_owned());
                process.or_else(|| publisher(protocol, port))
            };
            attach::attach(local, &owner, &record, &self.0.networks.local)
        })?;
        self.change(entry, |record| (record.networks, record.ports) = attached)
    }

    /// Writes the networks of a running container to the node's network configuration.
    pub(crate) fn set_networks(&self, owner: &Owner, record: &LocalContainer) -> Result<()> {
        self.0.networks.node.set_local(|local, _| attach::restore(local, owner, record, &self.0.networks.local))
    }

    /// Attaches a container to one more network, also while it runs. A stopped container gets the new settings if it is
    /// on the network already. `settings`: the id of the network in it is not used.
    ///
    /// # Errors
    /// `Conflict` if it is attached already, `Invalid` if it can't have more networks.
    pub async fn connect(&self, reference: &str, network: &str, settings: LocalAttachment) -> Result<()> {
        let entry = self.find(reference)?;
        let found = self.0.networks.local.find(network);
        let _lock = entry.lock().await;
        self.answer(&entry, Request::Reconfigure)?;
        let record = entry.record();
        match network {
            HOST => return Err(never_on_host()),
            NONE if entry.owner.is_task() => return Err(needs_service_update(&record, network)),
            NONE => return self.isolate(&entry),
            _ => {}
        }
        if record.network_mode() != LocalNetworkMode::Bridge {
            if self.0.networks.node.managers().is_none() {
                found?;
            }
            let text = match record.network_mode() {
                LocalNetworkMode::None => PRIVATE,
                _ => {
                    "container sharing network namespace with another container or host cannot be connected to any other \
                     network"
                }
            };
            return Err(Error::Invalid(text.to_owned()));
        }
        if entry.phase().is_running() {
            self.check_gateway_interface(&entry).await?;
            self.use_node_resolver(&record).await?;
        }
        let network = match found {
            Err(Error::NotFound { .. }) if self.0.networks.node.managers().is_some() => {
                let network_id = network.to_owned();
                let new = LocalAttachment { network_id, ..settings };
                return self.connect_to_swarm(&entry, new).await;
            }
            found => found?,
        };
        let running = entry.phase().is_running();
        if running && record.networks.iter().any(|attachment| attachment.network_id == network.id) {
            let text = format!("endpoint with name {} already exists in network {}", record.name, network.name);
            return Err(Error::Conflict(text));
        }
        let new = LocalAttachment { network_id: network.id.clone(), network: network.name.clone(), ..settings };
        if !running {
            // A network that no longer exists would prevent the start.
            let exists = |attachment: &LocalAttachment| self.0.networks.local.find(&attachment.network_id).is_ok();
            return self.change(&entry, |record| {
                record.networks.retain(exists);
                match record.networks.iter_mut().find(|attachment| attachment.network_id == new.network_id) {
                    Some(before) => *before = new,
                    None => record.networks.push(new),
                }
            });
        }
        let taken = match shown(&network) {
            Ok(Network::Bridge(bridge)) => self.taken_links(&entry, &bridge.container_links),
            _ => self.taken_links(&entry, DEFAULT_PREFIX),
        };
        let new = LocalAttachment { link: attach::free_link(&record, &taken), ..new };
        let node = &self.0.networks.node;
        let attached =
            node.set_local(|local, _| attach::connect(local, &entry.owner, &record, new, &self.0.networks.local))?;
        self.change(&entry, |record| record.networks = attached)?;
        node.attached(&entry.sandbox_id()).await?;
        self.0.observer.network(&network, &record.id, NetworkAction::Connect);
        Ok(())
    }

    /// Detaches a container from a network, also while it runs.
    ///
    /// # Errors
    /// `Conflict` if it is not attached.
    pub async fn disconnect(&self, reference: &str, network: &str) -> Result<()> {
        let entry = self.find(reference)?;
        let _lock = entry.lock().await;
        self.answer(&entry, Request::Reconfigure)?;
        if [HOST, NONE].contains(&network) {
            return self.leave_predefined(&entry, network);
        }
        let mut record = LocalContainer::clone(&entry.record());
        let is_named = |at: &SwarmAttachment| network == at.network || network == at.network_id;
        if let Some(at) = record.swarm_networks.iter().position(is_named) {
            return self.disconnect_from_swarm(&entry, at).await;
        }
        let network = match self.0.networks.local.find(network) {
            Ok(network) => network,
            Err(_) if entry.owner.is_task() => return Err(needs_service_update(&record, network)),
            Err(error) => return self.forget_network(&entry, network).unwrap_or(Err(error)),
        };
        let before = record.networks.len();
        record.networks.retain(|attachment| attachment.network_id != network.id);
        if record.networks.len() == before {
            let text = format!("container {} is not connected to network {}", record.name, network.name);
            return Err(Error::Conflict(text));
        }
        if entry.phase().is_running() {
            self.set_networks(&entry.owner, &record)?;
            self.0.observer.network(&network, &record.id, NetworkAction::Disconnect);
        }
        self.change(&entry, |changed| changed.networks = record.networks)
    }

    /// Puts a container without networks on the network `none`. Nothing changes for its process.
    fn isolate(&self, entry: &ContainerEntry) -> Result<()> {
        let record = entry.record();
        match record.network_mode() {
            LocalNetworkMode::None if !entry.phase().is_running() => return Ok(()),
            LocalNetworkMode::None => {
                let text = format!("endpoint with name {} already exists in network {NONE}", record.name);
                return Err(Error::Conflict(text));
            }
            LocalNetworkMode::Bridge if record.networks.is_empty() && record.swarm_networks.is_empty() => {}
            _ => return Err(Error::Invalid(PRIVATE.to_owned())),
        }
        self.change(entry, |record| record.set_network_mode(LocalNetworkMode::None))
    }

    /// Takes a container off the network `none` or `host`, so that it can be connected to others.
    fn leave_predefined(&self, entry: &ContainerEntry, network: &str) -> Result<()> {
        let record = entry.record();
        let mode = if network == HOST { LocalNetworkMode::Host } else { LocalNetworkMode::None };
        if record.network_mode() != mode {
            let text = format!("container {} is not connected to network {network}", record.name);
            return Err(Error::Conflict(text));
        }
        if entry.phase().is_running() {
            if mode == LocalNetworkMode::Host {
                return Err(never_on_host());
            }
            // The network driver configures only the namespaces that it has created.
            if !self.0.networks.node.has_local_sandbox(&record.id) {
                let text = format!(
                    "container {} was started without networks and can't get one while it runs: stop it, disconnect it \
                     from network {network}, connect it to another one, and start it again",
                    record.name
                );
                return Err(Error::Conflict(text));
            }
        }
        self.change(entry, |record| record.set_network_mode(LocalNetworkMode::Bridge))
    }

    /// Takes a container off a network that was removed while it did not run. `None`: it was on none with that name or
    /// id.
    fn forget_network(&self, entry: &ContainerEntry, name: &str) -> Option<Result<()>> {
        let is_named = |at: &LocalAttachment| [&at.network, &at.network_id].into_iter().any(|known| known == name);
        let at = entry.record().networks.iter().position(is_named)?;
        Some(self.change(entry, |record| drop(record.networks.remove(at))))
    }

    /// Takes a user's container off its networks; its addresses and ports are free then.
    pub(crate) async fn detach(&self, entry: &ContainerEntry) {
        self.close_local_sandbox(&entry.record().id).await;
        self.leave_swarm_networks(entry);
    }

    /// Removes the network namespace of a user's container or a build step, and releases its addresses and ports on
    /// this node.
    pub(crate) async fn close_local_sandbox(&self, id: &str) {
        if let Err(error) = self.0.networks.node.driver().close_sandbox(id).await {
            tracing::error!(container.id = id, %error, "failed to remove the container's network namespace");
        }
        self.release_local_addresses(id);
    }

    /// Releases the addresses and ports that this node has allocated for a container.
    pub(crate) fn release_local_addresses(&self, id: &str) {
        let network = &self.0.networks.node;
        if network.has_local_sandbox(id) {
            network.set_local(|local, _| attach::detach(local, id));
            network.forget_unused_later();
        }
    }

    /// Emits an event for each local network of a container.
    pub(crate) fn emit_network_events(&self, container: &LocalContainer, action: NetworkAction) {
        let predefined = match container.network_mode() {
            LocalNetworkMode::Host => Some(("host", "host")),
            LocalNetworkMode::None => Some(("none", "null")),
            LocalNetworkMode::Bridge | LocalNetworkMode::Container => None,
        };
        if let Some((name, driver)) = predefined {
            let [name, driver] = [name, driver].map(str::to_owned);
            let network = LocalNetwork { name, driver, ..LocalNetwork::default() };
            self.0.observer.network(&network, &container.id, action);
        }
        for network in container.networks.iter().filter_map(|at| self.0.networks.local.find(&at.network_id).ok()) {
            self.0.observer.network(&network, &container.id, action);
        }
    }

    /// Removes a bridge network.
    ///
    /// # Errors
    /// `Conflict` for the default one, and for one that a container uses.
    pub fn remove_network(&self, reference: &str) -> Result<Arc<LocalNetwork>> {
        self.0.networks.remove(reference, |id| {
            let is_on_it = |entry: &&Arc<ContainerEntry>| entry.record().networks.iter().any(|at| at.network_id == id);
            self.all()
                .iter()
                .filter(|entry| entry.phase().is_active())
                .find(is_on_it)
                .map(|entry| entry.record().name.clone())
        })
    }
}
