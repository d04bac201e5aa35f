//! Finds the services that mount a volume or directory.

use std::cell::OnceCell;
use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use skep_proto::v1::{Mount, ServiceSpec, Volume};
use skep_state::State;

use super::binding::{Binding, Consumer, Reach};

/// A service whose specification mounts a volume or directory.
#[derive(Debug, Clone)]
pub(crate) struct Mounter<'a> {
    pub(crate) consumer: Consumer<'a>,
    /// The slot that has the name; 1 if all slots have the same.
    pub(crate) slot: u64,
    pub(crate) binding: Binding,
    pub(crate) mount: &'a Mount,
}

/// The mounts of all services. They are read on first use, so a round that asks nothing costs nothing.
#[derive(Debug)]
pub(crate) struct Mounters<'a> {
    state: &'a State,
    /// Specifications that count instead of those in the state.
    planned: &'a [&'a ServiceSpec],
    index: OnceCell<MountIndex<'a>>,
}

#[derive(Debug, Default)]
struct MountIndex<'a> {
    by_source: BTreeMap<String, Vec<Mounter<'a>>>,
    /// Mounts with another name for each slot.
    by_slot: Vec<Mounter<'a>>,
    /// Read-only mounts of directories that another service has to fill.
    readers: Vec<(Consumer<'a>, &'a Mount)>,
}

impl<'a> Mounters<'a> {
    pub(crate) fn new(state: &'a State) -> Self {
        Self::with(state, &[])
    }

    /// The mounts after these services were created or updated.
    pub(crate) fn with(state: &'a State, planned: &'a [&'a ServiceSpec]) -> Self {
        Self { state, planned, index: OnceCell::new() }
    }

    /// The services that mount a name or path, also those without tasks, and those that a deployment has yet to create.
    pub(crate) fn of(&self, source: &str) -> Vec<Mounter<'a>> {
        let index = self.index();
        let mut found = index.by_source.get(source).cloned().unwrap_or_default();
        for Mounter { consumer, mount, .. } in &index.by_slot {
            if !source.starts_with(fixed_start(&mount.source)) {
                continue;
            }
            // Each attempt expands the template, and the slot is usually the whole number.
            found.extend(numbers(source).into_iter().rev().find_map(|slot| {
                let binding = consumer.binding(mount, slot).filter(|binding| binding.source == source)?;
                Some(Mounter { consumer: *consumer, slot, binding, mount })
            }));
        }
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
        let related = self.index().by_source.iter().filter(|(source, _)| overlap(source, path));
        let all = related.flat_map(|(_, mounters)| mounters);
        all.filter(|other| are_neighbours(consumer, other.consumer)).cloned().collect()
    }

    /// The other services of a stack that read what a service writes to a path.
    pub(super) fn readers(&self, consumer: Consumer<'_>, path: &str) -> Vec<Consumer<'a>> {
        let related = self.index().readers.iter().filter(|(_, mount)| overlap(&mount.source, path));
        related.map(|(other, _)| *other).filter(|other| are_neighbours(consumer, *other)).collect()
    }

    /// The services with one replica whose data a slot is meant to see, although its own mounts would not take it there: it is one of
    /// several replicas with their volume, or it reads their directory. A slot that already has a volume of its own keeps that.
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
    pub(crate) fn of_volume(&self, volume: &Volume) -> Vec<Mounter<'a>> {
        let mut found = self.of(volume.name());
        let is_its_service = |consumer: Consumer<'_>| volume.service().is_none_or(|name| name == consumer.name());
        found.retain(|mounter| mounter.consumer.exists() && is_its_service(mounter.consumer));
        found
    }

    /// The names and paths that are the same for all slots of a service.
    pub(super) fn sources(&self) -> impl Iterator<Item = &str> {
        self.index().by_source.keys().map(String::as_str)
    }

    /// A planned specification, with the id of the service that it updates.
    pub(super) fn consumer(&self, spec: &'a ServiceSpec) -> Consumer<'a> {
        let existing = self.state.service_named(&spec.annotations().name);
        Consumer { id: existing.map_or("", |service| service.id.as_str()), spec }
    }

    fn index(&self) -> &MountIndex<'a> {
        self.index.get_or_init(|| {
            let replaced: BTreeSet<&str> = self.planned.iter().map(|spec| spec.annotations().name.as_str()).collect();
            let existing =
                self.state.services().filter(|service| !service.removing).map(|service| Consumer::of(service));
            let of_stacks = deployed_specs(self.state).map(|spec| Consumer { id: "", spec });
            let others = existing.chain(of_stacks).filter(|consumer| !replaced.contains(consumer.name()));
            let mut index = MountIndex::default();
            for consumer in self.planned.iter().map(|spec| self.consumer(spec)).chain(others) {
                let filled = consumer.read_paths().filter(|mount| mount.create_source);
                index.readers.extend(filled.map(|mount| (consumer, mount)));
                for mount in consumer.container().exclusive_mounts() {
                    let Some(binding) = consumer.binding(mount, 1) else { continue };
                    let list = match binding.by_slot {
                        true => &mut index.by_slot,
                        false => index.by_source.entry(binding.source.clone()).or_default(),
                    };
                    list.push(Mounter { consumer, slot: 1, binding, mount });
                }
            }
            index
        })
    }
}

/// The services of the deployments in progress. A deployment creates them one after the other, and the volume of the first one
/// must be on a node that suits the later ones.
fn deployed_specs(state: &State) -> impl Iterator<Item = &ServiceSpec> {
    let in_progress = state.stacks().filter_map(|stack| stack.deploying());
    let parts: BTreeSet<&String> = in_progress.flat_map(|deployment| &deployment.parts).collect();
    let revisions = state.stack_revisions().filter(move |revision| parts.contains(&revision.id));
    revisions.flat_map(|revision| &revision.services).filter_map(|service| service.spec.as_ref())
}

fn are_neighbours(one: Consumer<'_>, other: Consumer<'_>) -> bool {
    one.stack().is_some() && one.stack() == other.stack() && one.name() != other.name()
}

/// Whether one path contains the other.
fn overlap(one: &str, other: &str) -> bool {
    Path::new(one).starts_with(other) || Path::new(other).starts_with(one)
}

/// The text before the first placeholder.
pub(super) fn fixed_start(source: &str) -> &str {
    source.split_once("{{").map_or(source, |(start, _)| start.trim_end())
}

/// The slots that a name may contain. A slot may stand next to other digits, as in `pg16{{.Task.Slot}}`.
pub(super) fn numbers(name: &str) -> BTreeSet<u64> {
    /// Digits of the highest slot.
    const MAX_DIGITS: usize = 6;
    let parts = (0..name.len()).flat_map(|start| (1..=MAX_DIGITS).filter_map(move |len| name.get(start..start + len)));
    parts.filter_map(|part| part.parse::<u64>().ok()).filter(|slot| *slot != 0).collect()
}
