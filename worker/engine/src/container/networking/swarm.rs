//! Users' containers on attachable networks of the swarm. The managers give a container its address there; the agent
//! passes the requests on.

use skep_common::labels::Callers;
use skep_proto::id::ServiceId;
use skep_proto::v1::{LocalAttachment, LocalContainer, SwarmAttachment};
use tracing::Instrument as _;

use super::interfaces::DEFAULT_PREFIX;
use crate::container::Containers;
use crate::container::state::ContainerEntry;
use crate::error::{Error, Result};
use crate::network::attach;
use crate::network::naming::own_names;

/// The DNS names of a container on a network. Its own name comes first.
fn aliases(record: &LocalContainer, attachment: &SwarmAttachment) -> Vec<String> {
    own_names(record).into_iter().chain(attachment.aliases.iter().cloned()).collect()
}

impl Containers {
    /// Whether a container of this node has the attachment that this hidden service represents.
    pub fn uses_attachment(&self, service_id: &ServiceId) -> bool {
        let has_it = |attachment: &SwarmAttachment| attachment.service_id() == service_id;
        self.0.task_changes.uses_attachment(service_id)
            || self.all().iter().any(|entry| entry.record().swarm_networks.iter().any(has_it))
    }

    /// Resolves the networks of a new container. In a swarm, a name that is no local network is assumed to be a swarm
    /// network.
    pub(crate) fn find_networks(&self, record: &mut LocalContainer) -> Result<()> {
        self.sort_networks(record)?;
        let callers = record.spec.as_ref().and_then(|spec| Callers::read(&spec.labels));
        match callers.map(|callers| callers.label()) {
            Some(label) if record.swarm_networks.is_empty() => Err(Error::Invalid(format!(
                "the label {label} has no effect on networks of a single node: use an attachable overlay network, or leave \
                 it out"
            ))),
            _ => Ok(()),
        }
    }

    fn sort_networks(&self, record: &mut LocalContainer) -> Result<()> {
        for attachment in std::mem::take(&mut record.networks) {
            match self.0.networks.local.find(&attachment.network_id) {
                Ok(network) => {
                    let (network_id, network) = (network.id.clone(), network.name.clone());
                    record.networks.push(LocalAttachment { network_id, network, ..attachment });
                }
                Err(Error::NotFound { .. }) if self.0.networks.node.managers().is_some() => {
                    if !attachment.mac.is_empty() {
                        let why = "on networks of the swarm, the Ethernet address follows from the IP address: use --ip instead \
                                   of --mac-address";
                        return Err(Error::Invalid(format!("network {}: {why}", attachment.network_id)));
                    }
                    record.swarm_networks.push(on_swarm(attachment));
                }
                // Not `NotFound`: clients would assume that the image is missing, and pull it.
                Err(_) => {
                    return Err(Error::Invalid(format!(
                        "network {} not found: create it with \"docker network create\"",
                        attachment.network_id
                    )));
                }
            }
        }
        Ok(())
    }

    /// Attaches a container that is about to run to its networks of the swarm, and waits for the addresses.
    pub(crate) async fn join_swarm_networks(&self, entry: &ContainerEntry) -> Result<()> {
        let record = entry.record();
        let Some(first) = record.swarm_networks.first() else { return Ok(()) };
        let network = &self.0.networks.node;
        let managers = network.resumed_managers().await.ok_or_else(|| Error::network(&first.network))?;
        let runs = entry.phase().is_running();
        // A start renumbers all links. The links to the node's own networks come first.
        let first = u32::try_from(record.networks.len()).unwrap_or(u32::MAX);
        for (number, attachment) in (first..).zip(&record.swarm_networks).filter(|(_, at)| at.service_id.is_empty()) {
            let link = if runs {
                attach::free_link(&entry.record(), &self.taken_links(entry, DEFAULT_PREFIX))
            } else {
                number
            };
            let mut attachment = SwarmAttachment { link, service_id: skep_proto::id::new(), ..attachment.clone() };
            // Recorded before it exists, because attachments that no container uses are released.
            let noted = attachment.clone();
            self.change(entry, |record| replace_attachment(record, noted))?;
            let asked = SwarmAttachment { aliases: aliases(&record, &attachment), ..attachment.clone() };
            attachment.network_id = managers.join(&record, &asked).await?;
            // A task may be on this network through its service. Only the managers resolve the network's name.
            if record.networks.iter().any(|at| at.network_id == attachment.network_id) {
                let text =
                    format!("endpoint with name {} already exists in network {}", record.name, attachment.network);
                return Err(Error::Conflict(text));
            }
            self.change(entry, |record| replace_attachment(record, attachment))?;
        }
        network.await_addresses(&entry.record()).await
    }

    /// Attaches a container to one more network of the swarm, also while it runs. The caller holds the container's
    /// lock.
    pub(crate) async fn connect_to_swarm(&self, entry: &ContainerEntry, new: LocalAttachment) -> Result<()> {
        let network = &new.network_id;
        let is_named = |at: &SwarmAttachment| at.network == *network || at.network_id == *network;
        if entry.record().swarm_networks.iter().any(is_named) {
            let name = &entry.record().name;
            return Err(Error::Conflict(format!("endpoint with name {name} already exists in network {network}")));
        }
        self.change(entry, |record| record.swarm_networks.push(on_swarm(new)))?;
        if !entry.phase().is_running() {
            return Ok(());
        }
        let joined = match self.join_swarm_networks(entry).await {
            Ok(()) => self.apply_networks(entry).await,
            failed => failed,
        };
        if joined.is_err() {
            let added = entry.record().swarm_networks.len().saturating_sub(1);
            self.disconnect_from_swarm(entry, added).await?;
        }
        joined
    }

    /// Detaches a container from one of its swarm networks, also while it runs. The caller holds the container's lock.
    pub(crate) async fn disconnect_from_swarm(&self, entry: &ContainerEntry, at: usize) -> Result<()> {
        let attachment = entry.record().swarm_networks.get(at).cloned().unwrap_or_default();
        self.change(entry, |record| record.swarm_networks.retain(|other| *other != attachment))?;
        if entry.phase().is_running() {
            self.apply_networks(entry).await?;
        }
        if !attachment.service_id.is_empty() {
            self.release_attachment(attachment.service_id());
        }
        Ok(())
    }

    /// Applies the networks in the record of a running container.
    async fn apply_networks(&self, entry: &ContainerEntry) -> Result<()> {
        self.set_networks(&entry.owner, &entry.record())?;
        self.0.networks.node.attached(&entry.sandbox_id()).await
    }

    /// Releases the attachments of a container that has ended.
    pub(crate) fn leave_swarm_networks(&self, entry: &ContainerEntry) {
        let before = entry.record();
        let joined: Vec<_> = before.swarm_networks.iter().filter(|at| !at.service_id.is_empty()).collect();
        if joined.is_empty() {
            return;
        }
        let forgotten = self.change(entry, |record| {
            record.swarm_networks.iter_mut().for_each(|attachment| {
                attachment.service_id.clear();
                attachment.network_id.clear();
            });
        });
        if let Err(error) = forgotten {
            tracing::warn!(
                container.id = entry.record().id, %error,
                "failed to record that the container was disconnected from its networks"
            );
        }
        for attachment in joined {
            self.release_attachment(attachment.service_id());
        }
    }

    /// Releases an attachment that no container uses. `service_id`: the hidden service that represents it.
    pub fn release_attachment(&self, service_id: &ServiceId) {
        if let Some(managers) = self.0.networks.node.managers() {
            self.0.jobs.tasks.spawn(managers.leave(service_id).in_current_span());
        }
    }
}

/// An attachment that no manager has been asked for yet.
fn on_swarm(attachment: LocalAttachment) -> SwarmAttachment {
    let LocalAttachment { network_id: network, aliases, wanted_address, wanted_ipv6_address, links, .. } = attachment;
    SwarmAttachment { network, aliases, wanted_address, wanted_ipv6_address, links, ..SwarmAttachment::default() }
}

fn replace_attachment(record: &mut LocalContainer, changed: SwarmAttachment) {
    if let Some(attachment) = record.swarm_networks.iter_mut().find(|at| at.network == changed.network) {
        *attachment = changed;
    }
}
