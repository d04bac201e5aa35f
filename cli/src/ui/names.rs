//! Resolves ids of nodes, services and tasks to names.

use std::collections::BTreeMap;

use serde_json::Value;

use crate::client::{Client, Untyped, escape};
use crate::value::At;

/// Resolves ids to names, and caches them.
pub(crate) struct Names<'a> {
    client: &'a Client,
    known: BTreeMap<String, String>,
    resolve: bool,
}

impl<'a> Names<'a> {
    /// Creates a resolver. If `resolve` is false, it returns the ids unchanged.
    pub(crate) fn new(client: &'a Client, resolve: bool) -> Self {
        Self { client, known: BTreeMap::new(), resolve }
    }

    /// The host name of a node.
    pub(crate) async fn node(&mut self, id: &str) -> String {
        self.name("/nodes", id, "Description.Hostname").await
    }

    /// The name of a service.
    pub(crate) async fn service(&mut self, id: &str) -> String {
        self.name("/services", id, "Spec.Name").await
    }

    async fn name(&mut self, kind: &str, id: &str, path: &str) -> String {
        if id.is_empty() || !self.resolve {
            return id.to_owned();
        }
        if let Some(name) = self.known.get(id) {
            return name.clone();
        }
        // If the object was removed, its id is shown.
        let found = self.client.get(&format!("{kind}/{}", escape(id)), &[]).await;
        let name = found.ok().map(|v| v.text(path).to_owned()).filter(|n| !n.is_empty());
        let name = name.unwrap_or_else(|| id.to_owned());
        self.known.insert(id.to_owned(), name.clone());
        name
    }
}

/// The name of a task, `web.1`; for a global service `web.<node>`.
pub(crate) fn task_name(task: &Value, service: &str) -> String {
    match task.number("Slot") {
        0 => format!("{service}.{}", task.text("NodeID")),
        slot => format!("{service}.{slot}"),
    }
}
