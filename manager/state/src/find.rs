//! Finds objects by id, name or prefix of the id.

use std::sync::Arc;

use skep_proto::id::{Id, OwnedId, TaskId};
use skep_proto::v1::{Config, Network, Node, Secret, Service, Task};

use crate::tables::{Names, State, Table};

/// Maximum number of ids in the error for an ambiguous reference.
const MAX_CANDIDATES: usize = 10;

/// A host name of this length is ambiguous if it is also the start of another node's id. Shorter ones, such as `n1`,
/// would often be so by chance.
const MIN_CONFLICTING_NAME: usize = 4;

/// Why a reference does not identify one object.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum FindError {
    /// No object has this id, name or prefix.
    #[error("not found")]
    NotFound,
    /// Several objects match.
    #[error("ambiguous: it matches {}", candidates.join(", "))]
    Ambiguous {
        /// The ids of matching objects, at most ten.
        candidates: Vec<String>,
    },
}

impl State {
    /// A node by id, host name or prefix of the id. Nodes choose their host names, so a name has no precedence over a
    /// prefix.
    pub fn find_node(&self, reference: &str) -> Result<Arc<Node>, FindError> {
        if let Some(node) = self.nodes.get(Id::new(reference)) {
            return Ok(Arc::clone(node));
        }
        let with_name = self
            .nodes_named(reference)
            .filter(|node| !reference.is_empty() && node.description().hostname == reference);
        let with_prefix = self.nodes_with_prefix(reference).take_while(|_| reference.len() >= MIN_CONFLICTING_NAME);
        let mut named: Vec<_> = with_name.chain(with_prefix).take(MAX_CANDIDATES).collect();
        named.sort_by_key(|node| node.id());
        named.dedup_by_key(|node| node.id());
        match named.as_slice() {
            [] => by_prefix(&self.nodes, reference),
            [node] => Ok(Arc::clone(node)),
            several => Err(FindError::Ambiguous { candidates: several.iter().map(|node| node.id.clone()).collect() }),
        }
    }

    /// A service by id, name or unambiguous prefix of the id.
    pub fn find_service(&self, reference: &str) -> Result<Arc<Service>, FindError> {
        find(&self.services, &self.index.service_names, reference)
    }

    /// A task by id, name or unambiguous prefix of the id; or by service and slot, as in `web.1`. In a slot with
    /// several tasks, the one in service, or else the newest.
    pub fn find_task(&self, reference: &str) -> Result<Arc<Task>, FindError> {
        if let Some(task) = self.tasks.get(Id::new(reference)) {
            return Ok(Arc::clone(task));
        }
        // A task's name ends in its id.
        let named = reference
            .rsplit_once('.')
            .and_then(|(_, id)| self.tasks.get(TaskId::new(id)))
            .filter(|task| task.name == reference);
        if let Some(task) = named {
            return Ok(Arc::clone(task));
        }
        by_prefix(&self.tasks, reference).or_else(|error| self.task_of_slot(reference).ok_or(error))
    }

    fn task_of_slot(&self, reference: &str) -> Option<Arc<Task>> {
        let (service, _) = reference.rsplit_once('.')?;
        let service = self.index.service_names.get(service)?;
        let of_slot = |task: &&Arc<Task>| {
            task.name.strip_prefix(reference).is_some_and(|id| id.strip_prefix('.') == Some(task.id.as_str()))
        };
        let newest = |task: &&Arc<Task>| (task.in_service(), task.meta().created_ns);
        self.tasks_of_service(service).filter(of_slot).max_by_key(newest).cloned()
    }

    /// A network by id, name or unambiguous prefix of the id. Networks that are being removed are not found.
    pub fn find_network(&self, reference: &str) -> Result<Arc<Network>, FindError> {
        let found = find(&self.networks, &self.index.network_names, reference)?;
        if found.removing { Err(FindError::NotFound) } else { Ok(found) }
    }

    /// A secret by id, name or unambiguous prefix of the id.
    pub fn find_secret(&self, reference: &str) -> Result<Arc<Secret>, FindError> {
        find(&self.secrets, &self.index.secret_names, reference)
    }

    /// A config by id, name or unambiguous prefix of the id.
    pub fn find_config(&self, reference: &str) -> Result<Arc<Config>, FindError> {
        find(&self.configs, &self.index.config_names, reference)
    }
}

fn find<T>(table: &Table<T>, names: &Names<T>, reference: &str) -> Result<Arc<T>, FindError> {
    let exact = table.get(Id::new(reference)).or_else(|| table.get(names.get(reference)?));
    exact.map_or_else(|| by_prefix(table, reference), |object| Ok(Arc::clone(object)))
}

fn by_prefix<T>(table: &Table<T>, prefix: &str) -> Result<Arc<T>, FindError> {
    if prefix.is_empty() {
        return Err(FindError::NotFound);
    }
    let mut fits = table.range(OwnedId::<T>::from(prefix)..).take_while(|(id, _)| id.as_str().starts_with(prefix));
    let Some((first, object)) = fits.next() else { return Err(FindError::NotFound) };
    let mut candidates: Vec<String> = fits.take(MAX_CANDIDATES - 1).map(|(id, _)| id.to_string()).collect();
    if candidates.is_empty() {
        return Ok(Arc::clone(object));
    }
    candidates.insert(0, first.to_string());
    Err(FindError::Ambiguous { candidates })
}
