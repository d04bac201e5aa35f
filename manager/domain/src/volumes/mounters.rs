//! Finds the services that mount a volume or directory.

use std::cell::OnceCell;
use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;

use skep_proto::v1::{Mount, Service, ServiceSpec, Volume};
use skep_state::{State, source_prefix};

use super::binding::{Binding, Consumer, Reach};

/// A service whose specification mounts a volume or directory.
#[derive(Debug, Clone)]
pub struct Mounter<'a> {
    pub(crate) consumer: Consumer<'a>,
    /// The slot that has the name; 1 if all slots have the same.
    pub(crate) slot: u64,
    pub(crate) binding: Binding,
    pub mount: &'a Mount,
}

/// The mounts of all services. A lookup uses the indexes of the state, and also reads the deployments in progress.
#[derive(Debug)]
pub struct Mounters<'a> {
    state: &'a State,
    /// Specifications that count instead of those in the state.
    planned: &'a [&'a ServiceSpec],
    /// The names of the services in `planned`.
    replaced: BTreeSet<&'a str>,
    deployed: OnceCell<Vec<Consumer<'a>>>,
}

impl<'a> Mounters<'a> {
    /// Reads the mounts of the stored services.
    pub fn new(state: &'a State) -> Self {
        Self::with(state, &[])
    }

    /// The mounts after these services were created or updated.
    pub(crate) fn with(state: &'a State, planned: &'a [&'a ServiceSpec]) -> Self {
        let replaced = planned.iter().map(|spec| spec.annotations().name.as_str()).collect();
        Self { state, planned, replaced, deployed: OnceCell::new() }
    }

    /// The services that mount a name or path, also those without tasks, and those that a deployment has yet to create.
    pub fn of(&self, source: &str) -> Vec<Mounter<'a>> {
        let mut found = Vec::new();
        for consumer in self.consumers(self.state.services_with_source(source).into_iter()) {
            found.extend(
                consumer.container().exclusive_mounts().filter_map(|mount| mounter_of(consumer, mount, source)),
            );
        }
        found.sort_by_key(|mounter| mounter.binding.by_slot);
        // The specification of a service that exists comes before that of its stack.
        let mut names = BTreeSet::new();
        found.retain(|mounter| names.insert(mounter.consumer.name()));
        found
    }

    /// The services whose tasks run on the node of the volume with this name.
    pub(crate) fn followers(&self, name: &str) -> Vec<Mounter<'a>> {
        let mut found = self.of(name);
        found.retain(|mounter| mounter.binding.reach == Reach::Cluster);
        found
    }

    /// The other services of a stack that write to a path, to a directory above it, or to one below it.
    pub(super) fn writers(&self, consumer: Consumer<'_>, path: &str) -> Vec<Mounter<'a>> {
        let mut found: Vec<_> = self.neighbours(consumer).into_iter().flat_map(common_mounts).collect();
        found.retain(|other| overlap(&other.binding.source, path));
        found.sort_by(|a, b| a.binding.source.cmp(&b.binding.source));
        found
    }

    /// The other services of a stack that read what a service writes to a path.
    pub(super) fn readers(&self, consumer: Consumer<'_>, path: &str) -> Vec<Consumer<'a>> {
        let mut found = self.neighbours(consumer);
        found.retain(|other| other.read_paths().any(|mount| mount.create_source && overlap(&mount.source, path)));
        found
    }

    /// The services with one replica whose data a slot is meant to see, although its own mounts would not take it
    /// there: it is one of several replicas with their volume, or it reads their directory. A slot that already has a
    /// volume of its own keeps that.
    pub(super) fn companions(&self, state: &State, consumer: Consumer<'_>, slot: u64) -> Vec<Mounter<'a>> {
        let mut bindings = consumer.bindings(consumer.container(), slot);
        bindings.retain(|binding| binding.reach == Reach::Slot);
        if bindings.iter().any(|binding| consumer.volume(state, binding, slot).is_some()) {
            return Vec::new();
        }
        let of_volumes = bindings.iter().map(|binding| self.followers(&binding.source));
        let filled = consumer.read_paths().filter(|mount| mount.create_source);
        let of_paths = filled.map(|mount| self.writers(consumer, &mount.source));
        let is_active = |other: &Mounter<'_>| other.consumer.name() != consumer.name() && !other.consumer.is_idle();
        of_volumes.chain(of_paths).filter_map(|others| others.into_iter().find(is_active)).collect()
    }

    /// The existing services that mount a volume.
    pub fn of_volume(&self, volume: &Volume) -> Vec<Mounter<'a>> {
        let mut found = self.of(volume.name());
        let is_its_service = |consumer: Consumer<'_>| volume.service().is_none_or(|name| name == consumer.name());
        found.retain(|mounter| mounter.consumer.exists() && is_its_service(mounter.consumer));
        found
    }

    /// The names and paths that are the same for all slots of a service. Reads all services.
    pub(super) fn sources(&self) -> BTreeSet<String> {
        let consumers = self.consumers(self.state.services().filter(|service| !service.removing));
        consumers.flat_map(common_mounts).map(|mounter| mounter.binding.source).collect()
    }

    /// A planned specification, with the id of the service that it updates.
    pub(super) fn consumer(&self, spec: &'a ServiceSpec) -> Consumer<'a> {
        let existing = self.state.service_named(&spec.annotations().name);
        Consumer { id: existing.map_or("", |service| service.id.as_str()), spec }
    }

    /// The other services of a service's stack. Those without mounts may be left out.
    fn neighbours(&self, consumer: Consumer<'_>) -> Vec<Consumer<'a>> {
        let Some(stack) = consumer.stack() else { return Vec::new() };
        let all = self.consumers(self.state.mounting_services_of(stack));
        all.filter(|other| other.stack() == Some(stack) && other.name() != consumer.name()).collect()
    }

    /// The planned specifications, then these services, then those of deployments.
    fn consumers(&self, existing: impl Iterator<Item = &'a Arc<Service>>) -> impl Iterator<Item = Consumer<'a>> {
        let deployed = self.deployed.get_or_init(|| deployed_services(self.state));
        let others = existing.map(|service| Consumer::of(service)).chain(deployed.iter().copied());
        let planned = self.planned.iter().map(|spec| self.consumer(spec));
        planned.chain(others.filter(|other| !self.replaced.contains(other.name())))
    }
}

/// Finds the slot in which a mount has this name or path.
fn mounter_of<'a>(consumer: Consumer<'a>, mount: &'a Mount, source: &str) -> Option<Mounter<'a>> {
    let may_expand =
        || mount.source.contains("{{") && source.starts_with(&source_prefix(&mount.source, consumer.name()));
    if mount.source != source && !may_expand() {
        return None;
    }
    let slots = if consumer.binding(mount, 1)?.by_slot { numbers(source) } else { [1].into() };
    // Each attempt expands the template, and the slot is usually the whole number.
    slots.into_iter().rev().find_map(|slot| {
        let binding = consumer.binding(mount, slot).filter(|binding| binding.source == source)?;
        Some(Mounter { consumer, slot, binding, mount })
    })
}

/// The mounts that have the same name or path in all slots.
fn common_mounts(consumer: Consumer<'_>) -> impl Iterator<Item = Mounter<'_>> {
    consumer.container().exclusive_mounts().filter_map(move |mount| {
        let binding = consumer.binding(mount, 1).filter(|binding| !binding.by_slot)?;
        Some(Mounter { consumer, slot: 1, binding, mount })
    })
}

/// The services of the deployments in progress. A deployment creates them one after the other, and the volume of the
/// first one must be on a node that suits the later ones.
fn deployed_services(state: &State) -> Vec<Consumer<'_>> {
    let services = state.deploying_revisions().flat_map(|revision| &revision.services);
    services.filter_map(|service| Some(Consumer { id: "", spec: service.spec.as_ref()? })).collect()
}

/// Whether one path contains the other.
fn overlap(one: &str, other: &str) -> bool {
    Path::new(one).starts_with(other) || Path::new(other).starts_with(one)
}

/// Each name and path that a service mounts begins with one of these texts. A name that depends on the node keeps its
/// placeholders.
pub(super) fn name_prefixes(service: &Service) -> impl Iterator<Item = String> {
    let mounts = service.spec().task().container().exclusive_mounts();
    mounts.flat_map(|mount| [mount.source.clone(), source_prefix(&mount.source, service.name())])
}

/// The slots that a name may contain. A slot may stand next to other digits, as in `pg16{{.Task.Slot}}`.
pub(super) fn numbers(name: &str) -> BTreeSet<u64> {
    /// Digits of the highest slot.
    const MAX_DIGITS: usize = 6;
    let parts = (0..name.len()).flat_map(|start| (1..=MAX_DIGITS).filter_map(move |len| name.get(start..start + len)));
    parts.filter_map(|part| part.parse::<u64>().ok()).filter(|slot| *slot != 0).collect()
}
