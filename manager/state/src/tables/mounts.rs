//! Indexes of the services that have mounts, and of the deployments that may create more of them.

use std::collections::BTreeSet;
use std::sync::Arc;

use imbl::OrdMap;
use skep_proto::id::{Id, OwnedServiceId};
use skep_proto::v1::{Service, Stack, StackRevision};

use crate::groups::Groups;
use crate::tables::{State, Table};

type ServicesByText = Groups<String, OwnedServiceId, Arc<Service>>;

/// The indexes of this module. They have no service that is being removed.
#[derive(Debug, Clone, Default)]
pub(crate) struct MountIndex {
    by_source: ServicesByText,
    /// Only sources with placeholders, by their [`source_prefix`].
    by_prefix: ServicesByText,
    by_stack: ServicesByText,
    deploying: Table<Stack>,
}

/// The text with which each expansion of a mount's source begins, in the service with this name.
///
/// ```
/// assert_eq!(skep_state::source_prefix("{{.Service.Name}}-data-{{.Task.Slot}}", "db"), "db-data-");
/// ```
pub fn source_prefix(source: &str, service_name: &str) -> String {
    let source = source.replace("{{.Service.Name}}", service_name);
    source.split_once("{{").map_or(source.as_str(), |(start, _)| start.trim_end()).to_owned()
}

impl State {
    /// Calls `change` for each group of the indexes to which a service belongs.
    pub(crate) fn index_mounts(&mut self, service: &Service, change: impl Fn(&mut Table<Service>)) {
        let container = service.spec().task().container();
        if service.removing || container.mounts.is_empty() {
            return;
        }
        let index = Arc::make_mut(&mut self.index.mounts);
        for mount in container.exclusive_mounts() {
            index.by_source.change(mount.source.clone(), &change);
            if mount.source.contains("{{") {
                index.by_prefix.change(source_prefix(&mount.source, service.name()), &change);
            }
        }
        if let Some(stack) = service.spec().annotations().stack() {
            index.by_stack.change(stack.to_owned(), &change);
        }
    }

    /// Call after a stack has changed in its table.
    pub(crate) fn index_stack(&mut self, id: &Id<Stack>) {
        let stack = self.stack(id).filter(|stack| stack.deploying().is_some());
        let deploying = &mut Arc::make_mut(&mut self.index.mounts).deploying;
        match stack {
            Some(stack) => deploying.insert(id.to_owned(), stack),
            None => deploying.remove(id),
        };
    }

    /// The services with an exclusive mount whose source is this name or path, or may expand to it, by id. None is
    /// being removed.
    pub fn services_with_source(&self, source: &str) -> Vec<&Arc<Service>> {
        let index = &self.index.mounts;
        let prefixes = (0..=source.len()).filter_map(|end| source.get(..end));
        let groups = prefixes.map(|prefix| index.by_prefix.of(prefix)).chain([index.by_source.of(source)]);
        let mut services: Vec<_> = groups.filter(|group| !group.is_empty()).flat_map(OrdMap::values).collect();
        services.sort_by_key(|service| service.id());
        services.dedup_by_key(|service| service.id());
        services
    }

    /// The services of a stack that have any mount, by id. None is being removed.
    pub fn mounting_services_of<'a>(&'a self, stack: &str) -> impl Iterator<Item = &'a Arc<Service>> + use<'a> {
        self.index.mounts.by_stack.of(stack).values()
    }

    /// The stacks with a deployment in progress, by name.
    pub fn deploying_stacks(&self) -> impl Iterator<Item = &Arc<Stack>> {
        self.index.mounts.deploying.values()
    }

    /// The revisions of the deployments in progress, by key.
    pub fn deploying_revisions(&self) -> impl Iterator<Item = &Arc<StackRevision>> {
        let deployments = self.deploying_stacks().filter_map(|stack| stack.deploying());
        let keys: BTreeSet<&String> = deployments.flat_map(|deployment| &deployment.parts).collect();
        keys.into_iter().filter_map(|key| self.records.stack_revisions.get(Id::<StackRevision>::new(key)))
    }
}
