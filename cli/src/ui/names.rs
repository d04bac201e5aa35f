//! Resolves ids of nodes and services to names.

use std::collections::BTreeMap;

use skep_client::Client;
use skep_client::nodes::NodeExt;
use skep_client::services::ServiceSpecExt;

/// Resolves ids to names, and caches them. The name of an object that was removed is its id.
pub(crate) struct NameCache<'a> {
    client: &'a Client,
    known: BTreeMap<String, String>,
    resolve: bool,
}

impl<'a> NameCache<'a> {
    /// Creates a resolver. If `resolve` is false, it returns the ids unchanged.
    pub(crate) fn new(client: &'a Client, resolve: bool) -> Self {
        Self { client, known: BTreeMap::new(), resolve }
    }

    /// The host name of a node.
    pub(crate) async fn node(&mut self, id: &str) -> String {
        let nodes = self.client.nodes();
        self.name(id, async { Some(nodes.get(id).await.ok()?.hostname().to_owned()) }).await
    }

    /// The name of a service.
    pub(crate) async fn service(&mut self, id: &str) -> String {
        let services = self.client.services();
        self.name(id, async { Some(services.get(id).await.ok()?.spec.name().to_owned()) }).await
    }

    async fn name(&mut self, id: &str, look_up: impl Future<Output = Option<String>>) -> String {
        if id.is_empty() || !self.resolve {
            return id.to_owned();
        }
        if let Some(name) = self.known.get(id) {
            return name.clone();
        }
        let name = look_up.await.filter(|name| !name.is_empty()).unwrap_or_else(|| id.to_owned());
        self.known.insert(id.to_owned(), name.clone());
        name
    }
}
