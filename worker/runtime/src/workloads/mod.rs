//! The cgroups above containers. They keep a reserve for the node's programs, and room for each service.
//!
//! ```text
//! PARENT/shims
//! PARENT/workloads                            the machine without the reserve
//!                 [/_stack.NAME]              a stack with a quota
//!                 /_group.ID/CONTAINER        a service, or a single container
//! ```
//!
//! The kernel enforces all limits, also without a daemon. The client adjusts them (see `cgroup_limit`). All calls
//! block.

mod cgroup_limit;
mod readings;

use std::collections::{BTreeMap, HashMap};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};

use parking_lot::Mutex;

use crate::cgroup::{Cgroups, Error, WORKLOADS, name};
use crate::limits::{self, Setting};
use crate::spec::{ContainerSpec, Resources};
pub use cgroup_limit::Resource;
use cgroup_limit::{Consumer, SharedCapacity};

// No id of a container begins with an underscore.
const STACK: &str = "_stack.";
const GROUP: &str = "_group.";
/// 1865e963 put restricted stacks below this cgroup. It exists until their containers have ended.
const EARLIER_RESTRICTED: &str = "_tokens";

/// What containers don't get of the machine. `None`: a default that depends on the machine's size.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Reserve {
    /// Memory in bytes.
    pub memory_bytes: Option<u64>,
    /// Processes and threads.
    pub pids: Option<u64>,
}

/// The limits that the containers of a stack share on this node.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct StackLimits {
    /// The name of the stack.
    pub name: String,
    /// Whether it is a restricted stack.
    pub restricted: bool,
    /// Memory in bytes.
    pub memory_bytes: Option<u64>,
    /// CPU time, in billionths of one CPU.
    pub nano_cpus: Option<u64>,
}

/// What containers get of one resource.
#[derive(Clone, Copy)]
struct MachineShare {
    /// The machine's total without the reserve.
    size: u64,
    /// What must stay available on the machine.
    spare: u64,
}

/// The memory that a running container has reserved.
#[derive(Clone)]
struct Claim {
    path: PathBuf,
    reserved: u64,
    unused: u64,
}

/// The cgroups of one runtime.
pub(crate) struct Workloads {
    cgroups: Cgroups,
    parent: PathBuf,
    /// `PARENT/workloads`
    root: PathBuf,
    /// For each resource.
    sizes: [MachineShare; 2],
    /// By the id of a service.
    stacks: Mutex<BTreeMap<String, StackLimits>>,
    /// The cgroup limits do not reflect `stacks` yet.
    has_new_stacks: AtomicBool,
    /// Bytes of memory by the id of a container.
    reservations: Mutex<BTreeMap<String, u64>>,
    /// The cgroups of containers by their ids. Saves reading their records.
    paths: Mutex<HashMap<String, PathBuf>>,
    /// What was free when all cgroup limits were last set. Locked while cgroups are created, limited or removed.
    last_free: Mutex<[Option<u64>; 2]>,
    /// The counters of the last [`Workloads::new_hits`].
    counters: Mutex<BTreeMap<(Resource, PathBuf), u64>>,
}

impl Workloads {
    pub(crate) fn new(cgroups: Cgroups, parent: PathBuf, reserve: Reserve) -> Self {
        let size = |resource: Resource, wanted: Option<u64>| {
            // The node may itself be a container.
            let limits = parent.ancestors().map(|above| cgroups.limit_of(resource, above));
            let total = limits.fold(resource.total().unwrap_or(i64::MAX.cast_unsigned()), u64::min);
            let reserve = wanted.unwrap_or_else(|| resource.default_reserve(total)).min(total - total / 100);
            MachineShare { size: total - reserve, spare: reserve.min(resource.default_reserve(total)) / 4 }
        };
        let workloads = Self {
            sizes: [size(Resource::Memory, reserve.memory_bytes), size(Resource::Processes, reserve.pids)],
            root: parent.join(WORKLOADS),
            cgroups,
            parent,
            stacks: Mutex::default(),
            has_new_stacks: AtomicBool::default(),
            reservations: Mutex::default(),
            paths: Mutex::default(),
            last_free: Mutex::default(),
            counters: Mutex::default(),
        };
        workloads.paths.lock().extend(workloads.containers().into_iter().map(|path| (name(&path).to_owned(), path)));
        // What happened before this daemon started is not reported.
        workloads.new_hits();
        Self::thaw_all(&workloads.cgroups, &workloads.parent);
        workloads
    }

    /// Only for the upgrade from 1865e963, which froze stacks: thaws those that its killed daemon has left frozen.
    /// Paused containers stay paused.
    pub(crate) fn thaw_all(cgroups: &Cgroups, parent: &Path) {
        let mut unread = vec![parent.join(WORKLOADS)];
        while let Some(group) = unread.pop() {
            if cgroups.frozen(&group)
                && let Err(error) = cgroups.freeze(&group, false)
            {
                tracing::warn!(%error, "failed to unpause a stack's containers");
            }
            unread.extend(cgroups.below(&group).into_iter().filter(|path| name(path).starts_with('_')));
        }
    }

    pub(crate) fn allocatable_memory(&self) -> u64 {
        self.sizes[Resource::Memory as usize].size
    }

    pub(crate) fn set_stacks(&self, stacks: BTreeMap<String, StackLimits>) {
        let mut known = self.stacks.lock();
        self.has_new_stacks.fetch_or(*known != stacks, Ordering::Relaxed);
        *known = stacks;
    }

    pub(crate) fn set_reservations(&self, reservations: BTreeMap<String, u64>) {
        *self.reservations.lock() = reservations;
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.paths.lock().is_empty()
    }

    pub(crate) fn path_of(&self, id: &str) -> Option<PathBuf> {
        self.paths.lock().get(id).cloned()
    }

    /// The cgroups of all containers, also of those that no longer exist.
    pub(crate) fn containers(&self) -> Vec<PathBuf> {
        let (mut found, mut unread) = (Vec::new(), vec![self.root.clone()]);
        while let Some(above) = unread.pop() {
            for path in self.cgroups.below(&above) {
                if name(&path).starts_with('_') { unread.push(path) } else { found.push(path) }
            }
        }
        found
    }

    /// Chooses the parent cgroup of a container that names none, and applies the rules of its stack.
    pub(crate) fn place(&self, spec: &mut ContainerSpec) {
        let resources = &mut spec.resources;
        if !resources.cgroup_parent.trim_matches('/').is_empty() {
            return;
        }
        let stack = match resources.restricted_stack.clone() {
            Some(name) => StackLimits {
                restricted: true,
                ..self.stack(&component(STACK, &name)).unwrap_or(StackLimits { name, ..StackLimits::default() })
            },
            None => self.stacks.lock().get(&resources.service).cloned().unwrap_or_default(),
        };
        if stack.restricted {
            resources.restricted_stack = Some(stack.name.clone());
        }
        let (score, reserved) = (&mut spec.process.oom_score_adj, self.reservations.lock().get(&spec.id).copied());
        *score = cgroup_limit::oom_score(*score, reserved.unwrap_or(0), self.allocatable_memory());
        let mut path = self.root.clone();
        if stack.memory_bytes.is_some() || stack.nano_cpus.is_some() {
            path.push(component(STACK, &stack.name));
        }
        // Version 1 refuses a limit above that of a parent.
        resources.nano_cpus = resources.nano_cpus.map(|own| own.min(stack.nano_cpus.unwrap_or(own)));
        path.push(component(GROUP, if resources.service.is_empty() { &spec.id } else { &resources.service }));
        resources.cgroup_parent = path.to_string_lossy().into_owned();
    }

    /// Creates the cgroup of a container, and limits those above it.
    pub(crate) fn add(&self, path: &Path, resources: &Resources) -> Result<(), Error> {
        let mut last_free = self.last_free.lock();
        self.paths.lock().insert(name(path).to_owned(), path.to_owned());
        if let Some(group) = self.group_of(path) {
            self.cgroups.create(path, &[], None)?;
            self.write(group, &[limits::default_cpu_weight(self.cgroups.is_unified())]);
            self.set_weights(group, resources);
            if self.reservations.lock().contains_key(name(path)) {
                // It lowers the cgroup limits of the others.
                last_free[Resource::Memory as usize] = None;
            }
            self.set_cgroup_limits(&mut last_free, Some(path));
        }
        Ok(())
    }

    /// Call before the limits of a running container change.
    pub(crate) fn update(&self, path: &Path, resources: &Resources) {
        let _exclusive = self.last_free.lock();
        if let Some(group) = self.group_of(path) {
            self.set_weights(group, resources);
        }
    }

    /// Removes the cgroups above that of a removed container, if they have no other children.
    pub(crate) fn release(&self, path: &Path) {
        let _exclusive = self.last_free.lock();
        self.paths.lock().remove(name(path));
        self.cgroups.remove_empty_ancestors(path);
    }

    /// Releases the containers that have ended. Their shims remove only their own cgroups.
    pub(crate) fn release_ended(&self) {
        let _exclusive = self.last_free.lock();
        let paths: Vec<PathBuf> = self.paths.lock().values().cloned().collect();
        for path in paths.iter().filter(|path| !self.cgroups.exists(path)) {
            self.paths.lock().remove(name(path));
            self.cgroups.remove_empty_ancestors(path);
        }
    }

    /// Adjusts the cgroup limits if the free amounts or the quotas have changed, or if `is_forced`.
    pub(crate) fn balance(&self, is_forced: bool) {
        let mut last_free = self.last_free.lock();
        if self.has_new_stacks.swap(false, Ordering::Relaxed) || is_forced {
            *last_free = [None; 2];
        }
        self.set_cgroup_limits(&mut last_free, None);
    }

    /// The ids of the containers in which the kernel has killed or refused a process since the last call.
    pub(crate) fn new_hits(&self) -> Vec<(String, Resource)> {
        let mut counters = self.counters.lock();
        let before = std::mem::take(&mut *counters);
        let mut has_risen = |resource, path: &Path| {
            let key = (resource, path.to_owned());
            let (count, last) = (self.cgroups.hits(resource, path), before.get(&key).copied());
            // A container that starts again counts from zero.
            count > 0 && counters.insert(key, count).is_none() && last != Some(count)
        };
        let paths: Vec<PathBuf> = self.paths.lock().values().cloned().collect();
        let mut hits = Vec::new();
        for path in &paths {
            if has_risen(Resource::Memory, path) {
                hits.push((name(path).to_owned(), Resource::Memory));
            }
            // Some kernels count a refusal where the process is, and others where the limit is.
            let group = self.group_of(path).unwrap_or(path);
            if [path, group].map(|path| has_risen(Resource::Processes, path)).contains(&true) {
                let members = paths.iter().filter(|path| path.starts_with(group));
                let largest = members.max_by_key(|path| self.cgroups.used(Resource::Processes, path));
                hits.extend(largest.map(|path| (name(path).to_owned(), Resource::Processes)));
            }
        }
        hits
    }

    fn group_of<'a>(&self, container: &'a Path) -> Option<&'a Path> {
        container.parent().filter(|group| group.starts_with(&self.root) && name(group).starts_with(GROUP))
    }

    /// Weights only count between neighbours, so a group has those of its containers.
    fn set_weights(&self, group: &Path, resources: &Resources) {
        let &Resources { cpu_shares, block_weight, memory_reservation, .. } = resources;
        let weights = Resources { cpu_shares, block_weight, memory_reservation, ..Resources::default() };
        self.write(group, &limits::settings(&weights, self.cgroups.is_unified(), false));
    }

    /// `added`: a container whose cgroup limits are set also if nothing else has changed.
    fn set_cgroup_limits(&self, last_free: &mut [Option<u64>; 2], added: Option<&Path>) {
        for resource in Resource::ALL {
            let MachineShare { size, spare } = self.sizes[resource as usize];
            let used = self.cgroups.used(resource, &self.root);
            // Shims, other programs and the other nodes of a lab may use more than the reserve.
            let available = resource.available().filter(|_| spare > 0);
            let capacity = available.map_or(size, |available| (used + available).saturating_sub(spare));
            let pool = SharedCapacity { resource, capacity: capacity.clamp(size / 8, size), used };

            let last = &mut last_free[resource as usize];
            let is_current = last.is_some_and(|last| last.abs_diff(pool.free()) <= pool.margin(pool.free()) / 4);
            if !is_current {
                *last = Some(pool.free());
            } else if added.is_none() {
                continue;
            }
            let limit = pool.capacity.max(used + pool.least_headroom()).min(size);
            self.write(&self.root, &[self.cgroups.limit_setting(resource, limit)]);
            let only = added.filter(|_| is_current);
            let members = self.members(&self.root, only);
            self.divide(pool, &members, &self.claims(resource), only);
        }
    }

    /// The children of a cgroup, or only the one that leads to a container.
    fn members(&self, above: &Path, only: Option<&Path>) -> Vec<PathBuf> {
        match only {
            Some(path) => path.ancestors().filter(|path| path.parent() == Some(above)).map(Path::to_owned).collect(),
            None => self.cgroups.below(above).into_iter().filter(|path| name(path).starts_with('_')).collect(),
        }
    }

    fn claims(&self, resource: Resource) -> Vec<Claim> {
        let reservations =
            if resource == Resource::Memory { self.reservations.lock().clone() } else { BTreeMap::new() };
        let claim = |(id, reserved): (String, u64)| {
            let (path, reserved) = (self.path_of(&id)?, reserved.min(self.allocatable_memory()));
            let unused = reserved.saturating_sub(self.cgroups.used(resource, &path));
            Some(Claim { path, reserved, unused })
        };
        reservations.into_iter().filter_map(claim).collect()
    }

    /// Sets the cgroup limits of the members of a pool, and of the groups below them. `claims`: those within the pool.
    fn divide(&self, mut pool: SharedCapacity, members: &[PathBuf], claims: &[Claim], only: Option<&Path>) {
        let resource = pool.resource;
        let usage: Vec<u64> = members.iter().map(|path| self.cgroups.used(resource, path)).collect();
        // A member may have grown since the pool was read.
        pool.used = pool.used.max(usage.iter().sum());
        let below =
            |path: &Path| claims.iter().filter(|claim| claim.path.starts_with(path)).cloned().collect::<Vec<_>>();
        let reserved = |claims: &[Claim]| claims.iter().map(|claim| claim.reserved).sum::<u64>();
        let unused = |claims: &[Claim]| claims.iter().map(|claim| claim.unused).sum::<u64>();
        for (path, used) in members.iter().zip(usage) {
            let (own, current) = (below(path), self.cgroups.limit_of(resource, path));
            let withheld = unused(claims) - unused(&own);
            let member = Consumer { used, current, reserved: reserved(&own), withheld };
            let is_stack = name(path).starts_with(STACK);
            let mut most = u64::MAX;
            if is_stack && resource == Resource::Memory {
                let stack = self.stack(name(path));
                if let Some(stack) = &stack {
                    self.write(path, &limits::cpu_limit(stack.nano_cpus, self.cgroups.is_unified()));
                }
                let quota = stack.as_ref().and_then(|stack| stack.memory_bytes);
                // A new daemon does not know the quota yet. A lower quota only ends growth.
                most = if stack.is_none() { current } else { quota.unwrap_or(u64::MAX).max(used.min(current)) };
            }
            let cgroup_limit = pool.cgroup_limit(member).min(most);
            if cgroup_limit != current {
                self.write(path, &[self.cgroups.limit_setting(resource, cgroup_limit)]);
            }
            if is_stack || name(path) == EARLIER_RESTRICTED {
                self.divide(
                    SharedCapacity { resource, capacity: cgroup_limit, used },
                    &self.members(path, only),
                    &own,
                    only,
                );
            }
        }
    }

    fn stack(&self, cgroup_name: &str) -> Option<StackLimits> {
        self.stacks.lock().values().find(|stack| component(STACK, &stack.name) == cgroup_name).cloned()
    }

    /// The next round repeats a failed write, and `skep doctor` reports a missing controller.
    fn write(&self, path: &Path, settings: &[Setting]) {
        match self.cgroups.limit(path, settings) {
            Ok(()) | Err(Error::Missing(_)) => {}
            Err(error) => tracing::warn!(%error, "a shared cgroup limit of containers can't be set"),
        }
    }
}

/// The name of a cgroup. `text` may come from a label.
fn component(prefix: &str, text: &str) -> String {
    let plain = text
        .chars()
        .map(|character| if character.is_ascii_alphanumeric() || "-.".contains(character) { character } else { '_' });
    prefix.chars().chain(plain.take(200)).collect()
}
