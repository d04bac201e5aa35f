//! Networks of the swarm and of one node.

use serde::Serialize;
use serde_json::Value;
use skep_model::docker::{Network, NetworkCreateRequest, NetworkCreateResponse, NetworkInspect, NetworkPruneResponse};

use crate::{Client, Filters, Result, escape};

/// The calls for networks. A `network` is a name, an id or a prefix of an id.
#[derive(Debug, Clone, Copy)]
pub struct Networks<'a>(pub(crate) &'a Client);

impl Networks<'_> {
    /// Lists the networks of the node and, on a manager, those of the swarm.
    pub async fn list(self, filters: &Filters) -> Result<Vec<Network>> {
        self.0.get("/networks").filters(filters).json().await
    }

    /// Reads a network.
    pub async fn get(self, network: &str) -> Result<Network> {
        self.0.get(path(network)).json().await
    }

    /// Reads a network of the swarm, even if the node has one of its own with that name.
    pub async fn get_in_swarm(self, network: &str) -> Result<Network> {
        self.0.get(path(network)).query("scope", "swarm").json().await
    }

    /// Reads a network with its services and their tasks.
    pub async fn get_verbose(self, network: &str) -> Result<NetworkInspect> {
        self.0.get(path(network)).query("verbose", true).json().await
    }

    /// Reads a network as the node sends it. `verbose`: with its services and their tasks.
    pub async fn inspect(self, network: &str, verbose: bool) -> Result<Value> {
        self.0.get(path(network)).query("verbose", verbose).json().await
    }

    /// Creates a network.
    pub async fn create(self, request: &NetworkCreateRequest) -> Result<NetworkCreateResponse> {
        self.0.post("/networks/create").body(request).json().await
    }

    /// Connects a container to a network. `settings` has the format of [`skep_model::docker::EndpointSettings`].
    pub async fn connect(self, network: &str, container: &str, settings: &impl Serialize) -> Result<()> {
        #[derive(Serialize)]
        #[serde(rename_all = "PascalCase")]
        struct Body<'a, S> {
            container: &'a str,
            endpoint_config: S,
        }
        let body = Body { container, endpoint_config: settings };
        self.0.post(format!("{}/connect", path(network))).body(&body).done().await
    }

    /// Removes a network.
    pub async fn remove(self, network: &str) -> Result<()> {
        self.0.delete(path(network)).done().await
    }

    /// Removes the networks that nothing uses. Returns their names.
    pub async fn prune(self, filters: &Filters) -> Result<Vec<String>> {
        let pruned: NetworkPruneResponse = self.0.post("/networks/prune").filters(filters).json().await?;
        Ok(pruned.networks_deleted.unwrap_or_default())
    }
}

fn path(network: &str) -> String {
    format!("/networks/{}", escape(network))
}
