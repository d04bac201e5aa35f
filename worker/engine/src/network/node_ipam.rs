//! Networks of the swarm whose addresses each node chooses itself, such as macvlan. A network of the node that was
//! created with `--config-only` has their subnet and options.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;
use std::sync::Arc;

use skep_net_plan::Attachment;
use skep_proto::id::{OwnedTaskId, TaskId};
use skep_proto::v1::{LocalAttachment, LocalContainer, LocalNetwork};

use crate::error::{Error, Result};
use crate::network::bridges::{LocalNetworks, check_parent, shown};
use crate::network::ipv6;
use crate::network::local::Local;
use crate::network::networks::Networks;

impl Networks {
    /// Gives a task its addresses on these networks.
    pub(crate) fn join_node_networks(&self, task_id: &TaskId, wanted: &[LocalAttachment]) -> Result<()> {
        let mut networks: Vec<LocalAttachment> = wanted.iter().filter(|at| at.config.is_some()).cloned().collect();
        if networks.is_empty() {
            return Ok(());
        }
        let tasks = &self.tasks;
        let mut by_task = tasks.by_task.lock();
        if by_task.contains_key(task_id) {
            return Ok(());
        }
        for at in &mut networks {
            allocate(&self.local, &by_task, at)?;
        }
        let record = LocalContainer { id: task_id.to_string(), networks, ..LocalContainer::default() };
        tasks.records.save(&record.id, &record)?;
        self.node.set_local(|local, _| add_to_desired(local, &record, &self.local))?;
        by_task.insert(task_id.to_owned(), record);
        Ok(())
    }

    /// The addresses that this node has given to a task on the network of an attachment, and the node's configuration
    /// of that network.
    pub fn node_address_of_task(
        &self,
        task_id: &TaskId,
        wanted: &LocalAttachment,
    ) -> Option<(LocalAttachment, LocalNetwork)> {
        let networks = self.tasks.by_task.lock().get(task_id)?.networks.clone();
        let at = networks.into_iter().find(|at| at.network_id == wanted.network_id)?;
        let (_, network) = of_node(&self.local, &at).ok()?;
        Some((at, network))
    }

    /// The task's network namespace is gone.
    pub(crate) fn leave_node_networks(&self, task_id: &TaskId) {
        let tasks = &self.tasks;
        if tasks.by_task.lock().remove(task_id).is_none() {
            return;
        }
        self.node.set_local(|local, _| {
            local.tasks.remove(task_id);
            local.ipv6_addresses.remove(task_id.as_str());
            crate::network::attach::forget_unused(local);
        });
        if let Err(error) = tasks.records.remove(task_id.as_str()) {
            tracing::warn!(
                task.id = %task_id, %error,
                "failed to remove the task's address file; the next daemon start removes it"
            );
        }
    }

    /// Recovers the attachments of an earlier daemon's tasks whose network namespaces still exist.
    pub(crate) fn recover_node_networks(&self, local: &mut Local) {
        let open: BTreeSet<_> = self.node.task_sandboxes().into_iter().collect();
        let tasks = &self.tasks;
        tasks.by_task.lock().retain(|task_id, record| {
            let shown = open.contains(task_id).then(|| add_to_desired(local, record, &self.local));
            if let Some(Err(error)) = &shown {
                tracing::error!(
                    task.id = %task_id, %error,
                    "failed to restore the task's network after the daemon restart"
                );
            }
            if !matches!(shown, Some(Ok(()))) {
                drop(tasks.records.remove(task_id.as_str()));
            }
            matches!(shown, Some(Ok(())))
        });
    }
}

/// Returns the node's `--config-only` network, and the swarm network with that configuration.
fn of_node(networks: &LocalNetworks, at: &LocalAttachment) -> Result<(Arc<LocalNetwork>, LocalNetwork)> {
    let config = at.config.clone().unwrap_or_default();
    let found = networks.find(&config.name).ok().filter(|found| found.config_only);
    let found = found.ok_or_else(|| {
        Error::Invalid(format!(
            "network {} needs the configuration {} on this node: create it here with \"docker network create \
             --config-only\"",
            config.network, config.name
        ))
    })?;
    let network = LocalNetwork {
        id: at.network_id.clone(),
        name: config.network,
        driver: config.driver,
        ..LocalNetwork::clone(&found)
    };
    Ok((found, network))
}

fn allocate(
    networks: &LocalNetworks,
    by_task: &BTreeMap<OwnedTaskId, LocalContainer>,
    at: &mut LocalAttachment,
) -> Result<()> {
    let (config, _) = of_node(networks, at)?;
    let name = |at: &LocalAttachment| at.config.as_ref().map(|config| config.name.clone());
    let others = by_task.values().flat_map(|record| &record.networks).filter(|other| name(other) == name(at));
    let others: Vec<_> = others.collect();
    let taken: BTreeSet<Ipv4Addr> = others.iter().filter_map(|other| other.address.parse().ok()).collect();
    at.address = networks.address(&config, &taken, ["", ""])?.to_string();
    let taken = others.iter().filter_map(|other| ipv6::Allocated::of(&config, other)).map(|other| other.ipv6);
    at.ipv6_address = ipv6::allocate(&config, at, taken.collect())?;
    Ok(())
}

fn add_to_desired(local: &mut Local, record: &LocalContainer, networks: &LocalNetworks) -> Result<()> {
    let (mut attachments, mut ipv6_addresses) = (BTreeMap::new(), Vec::new());
    for at in &record.networks {
        let (_, network) = of_node(networks, at)?;
        let shown = shown(&network)?;
        ipv6_addresses.extend(ipv6::Allocated::of(&network, at));
        if let Some(direct) = shown.direct() {
            check_parent(&direct.parent)?;
        }
        let address = at.address.parse().map_err(|error| Error::failed("invalid IP address for the task", &error))?;
        attachments.insert(network.id.clone(), Attachment { address, mac: None, link: 0, aliases: Vec::new() });
        local.networks.insert(network.id, Arc::new(shown));
    }
    local.tasks.insert(record.id.as_str().into(), attachments);
    local.ipv6_addresses.insert(record.id.clone(), ipv6_addresses);
    Ok(())
}
