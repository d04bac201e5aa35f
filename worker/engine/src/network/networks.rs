//! [`Networks`]: creates and removes the node's own networks, and keeps the kernel in step with them.

use std::sync::Arc;

use skep_proto::v1::LocalNetwork;

use crate::error::{Error, Result};
use crate::events::{NetworkAction, Observer};
use crate::network::bridges::LocalNetworks;
use crate::network::local::owner;
use crate::network::node::NodeNetwork;
use crate::network::record::{DEFAULT_NETWORK, NewNetwork};
use crate::network::task_attachments::TaskAttachments;

/// The networks of this node. Containers are known by their records and sandboxes only.
pub struct Networks {
    /// The networks that exist on this node alone.
    pub(crate) local: LocalNetworks,
    /// The desired configuration of the kernel, and its driver.
    pub(crate) node: NodeNetwork,
    pub(crate) tasks: TaskAttachments,
    pub(crate) observer: Arc<dyn Observer>,
}

impl Networks {
    /// The networks that exist on this node alone.
    pub fn list(&self) -> Vec<Arc<LocalNetwork>> {
        self.local.list()
    }

    /// Creates a network of this node.
    ///
    /// # Errors
    /// A name, subnet or option that is not valid or in use.
    pub async fn create(&self, new: NewNetwork) -> Result<Arc<LocalNetwork>> {
        let links = skep_netdrv::links_of_others().await;
        let links =
            links.map_err(|error| Error::failed("the network interfaces of this node can't be listed", &error))?;
        let network = self.local.create(new, &links)?;
        self.node.set_local(|local, _| self.local.add_named_bridges(local));
        self.observer.network(&network, "", NetworkAction::Create);
        Ok(network)
    }

    /// Removes a network. `user` returns the name of an active container on the network with that id.
    pub(crate) fn remove(&self, reference: &str, user: impl Fn(&str) -> Option<String>) -> Result<Arc<LocalNetwork>> {
        let network = self.local.find(reference)?;
        if network.name == DEFAULT_NETWORK {
            let text = format!("{} is a pre-defined network and cannot be removed", network.name);
            return Err(Error::Conflict(text));
        }
        let in_use = |by: &str| {
            let name = &network.name;
            Error::Conflict(format!("error while removing network: network {name} has active endpoints ({by})"))
        };
        if let Some(container) = user(&network.id) {
            return Err(in_use(&container));
        }
        // Also checks containers that are about to start. They allocate their addresses under the same lock.
        self.node.set_local(|local, _| {
            match local.sandboxes.values().find(|sandbox| sandbox.networks.contains_key(&network.id)) {
                Some(sandbox) => Err(in_use(&owner(sandbox))),
                None => self.local.remove(&network.id).inspect(|()| {
                    local.networks.remove(&network.id);
                }),
            }
        })?;
        self.observer.network(&network, "", NetworkAction::Destroy);
        Ok(network)
    }
}
