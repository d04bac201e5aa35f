//! The objects of a Docker Swarm.

use std::collections::BTreeMap;
use std::path::Path;

use prost::Message;

use super::key::Keys;
use super::log::{self, Log};
use crate::docker::store_action::Target;
use crate::docker::{Cluster, Config, Network, Node, Secret, Service, Snapshot, StoreAction, StoreChange, Task};
use crate::{Error, Result};

/// Label of networks that exist on each node, such as `host`.
const PREDEFINED_LABEL: &str = "com.docker.swarm.predefined";

/// The name of a network that exists on each node.
pub(super) fn predefined(network: &Network) -> Option<&str> {
    let annotations = network.spec.as_ref()?.annotations.as_ref()?;
    annotations.labels.contains_key(PREDEFINED_LABEL).then_some(annotations.name.as_str())
}

/// `StoreAction.kind` of a removal.
const REMOVE: i32 = 3;
/// The type of log entries that change objects.
const CHANGE: u64 = 0;

/// The objects of a Docker Swarm, by id. Contains secrets.
#[derive(Default)]
pub struct Store {
    pub(super) cluster: Cluster,
    pub(super) nodes: BTreeMap<String, Node>,
    pub(super) services: BTreeMap<String, Service>,
    pub(super) tasks: BTreeMap<String, Task>,
    pub(super) networks: BTreeMap<String, Network>,
    pub(super) secrets: BTreeMap<String, Secret>,
    pub(super) configs: BTreeMap<String, Config>,
    /// The id of the manager whose files these are.
    pub(super) manager: String,
}

impl std::fmt::Debug for Store {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Store").field("cluster", &self.cluster.id).finish_non_exhaustive()
    }
}

/// The manager's identity at the start of its log.
#[derive(Clone, PartialEq, prost::Message)]
struct ManagerIdentity {
    #[prost(string, tag = "2")]
    node_id: String,
}

/// The numbers of the objects of a swarm.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ObjectCounts {
    /// Services.
    pub services: usize,
    /// Networks, without those that exist on each node.
    pub networks: usize,
    /// Configs.
    pub configs: usize,
    /// Secrets.
    pub secrets: usize,
}

impl Store {
    /// Reads the directory `swarm` of a manager. The manager may be running. `unlock_key`: for a locked swarm,
    /// `SWMKEY-1-…`.
    ///
    /// # Errors
    /// A file that is missing or damaged, or an unlock key that is missing or wrong.
    pub fn read(directory: &Path, unlock_key: Option<&str>) -> Result<Self> {
        let keys = Keys::read(directory, unlock_key)?;
        let Log { snapshot, entries, metadata } = log::read(directory)?;
        let mut store = Self::default();
        let damaged = |what: String, why: &str| Error::damaged(directory, format!("{what}: {why}"));
        if let Some((index, data)) = snapshot {
            let what = || format!("the snapshot of entry {index}");
            let data = keys.open(&data)?.ok_or_else(|| damaged(what(), "it can't be decrypted"))?;
            let snapshot = Snapshot::decode(data.as_slice()).map_err(|error| damaged(what(), &error.to_string()))?;
            if snapshot.version != 0 {
                return Err(damaged(what(), "it has an unknown version"));
            }
            store.restore(snapshot);
        }
        for (index, entry) in entries {
            if entry.r#type != CHANGE || entry.data.is_empty() {
                continue;
            }
            let what = || format!("log entry {index}");
            let data = keys.open(&entry.data)?.ok_or_else(|| damaged(what(), "it can't be decrypted"))?;
            let change = StoreChange::decode(data.as_slice()).map_err(|error| damaged(what(), &error.to_string()))?;
            change.actions.into_iter().for_each(|action| store.apply(action));
        }
        if store.cluster.id.is_empty() {
            return Err(Error::damaged(directory, "it has no swarm"));
        }
        store.manager = ManagerIdentity::decode(metadata.as_slice()).map(|member| member.node_id).unwrap_or_default();
        Ok(store)
    }

    /// Counts the objects that are taken over.
    #[must_use]
    pub fn counts(&self) -> ObjectCounts {
        let networks = self.networks.values().filter(|network| predefined(network).is_none()).count();
        ObjectCounts {
            services: self.services.len(),
            networks,
            configs: self.configs.len(),
            secrets: self.secrets.len(),
        }
    }

    /// The join token for managers.
    #[must_use]
    pub fn manager_token(&self) -> String {
        let tokens = self.cluster.root_ca.as_ref().and_then(|root| root.join_tokens.as_ref());
        tokens.map(|tokens| tokens.manager.clone()).unwrap_or_default()
    }

    fn restore(&mut self, snapshot: Snapshot) {
        let store = snapshot.store.unwrap_or_default();
        let targets = (store.clusters.into_iter().map(Target::Cluster))
            .chain(store.nodes.into_iter().map(Target::Node))
            .chain(store.services.into_iter().map(Target::Service))
            .chain(store.tasks.into_iter().map(Target::Task))
            .chain(store.networks.into_iter().map(Target::Network))
            .chain(store.secrets.into_iter().map(Target::Secret))
            .chain(store.configs.into_iter().map(Target::Config));
        targets.for_each(|target| self.apply(StoreAction { kind: 0, target: Some(target) }));
    }

    fn apply(&mut self, action: StoreAction) {
        fn put<T>(objects: &mut BTreeMap<String, T>, id: String, object: T, remove: bool) {
            if remove {
                objects.remove(&id);
            } else {
                objects.insert(id, object);
            }
        }
        let remove = action.kind == REMOVE;
        match action.target {
            Some(Target::Cluster(cluster)) => self.cluster = cluster,
            Some(Target::Node(node)) => put(&mut self.nodes, node.id.clone(), node, remove),
            Some(Target::Service(service)) => put(&mut self.services, service.id.clone(), service, remove),
            Some(Target::Task(task)) => put(&mut self.tasks, task.id.clone(), task, remove),
            Some(Target::Network(network)) => put(&mut self.networks, network.id.clone(), network, remove),
            Some(Target::Secret(secret)) => put(&mut self.secrets, secret.id.clone(), secret, remove),
            Some(Target::Config(config)) => put(&mut self.configs, config.id.clone(), config, remove),
            // A kind of object that Skep does not have.
            None => {}
        }
    }
}
