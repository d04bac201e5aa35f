//! Reads what the machine has, and what cgroups use of it. All calls block.

use std::fs;
use std::path::Path;

use procfs::{Current as _, Meminfo};

use super::Resource;
use crate::cgroup::{Cgroups, keyed, within};
use crate::limits::Setting;

/// Version 1 reports a larger number if there is no limit.
const LARGEST_LIMIT: u64 = 1 << 60;

impl Resource {
    pub(super) fn controller(self) -> &'static str {
        match self {
            Self::Memory => "memory",
            Self::Processes => "pids",
        }
    }

    /// What the machine has.
    pub(super) fn total(self) -> Option<u64> {
        match self {
            Self::Memory => Some(Meminfo::current().ok()?.mem_total),
            Self::Processes => {
                let setting = |name| number(&fs::read_to_string(Path::new("/proc/sys/kernel").join(name)).ok()?);
                // By default, a user gets half of the threads, and the containers of many services have the same user.
                Some(setting("pid_max")?.min(setting("threads-max")? / 2))
            }
        }
    }

    /// What no program of the machine uses.
    pub(super) fn available(self) -> Option<u64> {
        match self {
            // The kernel's estimate lacks the cache of ZFS, which shrinks on demand.
            Self::Memory => Some(Meminfo::current().ok()?.mem_available? + zfs_cache_bytes().unwrap_or(0)),
            Self::Processes => {
                let load = fs::read_to_string("/proc/loadavg").ok()?;
                Some(self.total()?.saturating_sub(number(load.split(['/', ' ']).nth(4)?)?))
            }
        }
    }
}

impl Cgroups {
    fn read(&self, resource: Resource, path: &Path, file: &str) -> String {
        let file = self.controller(resource.controller()).map(|hierarchy| within(&hierarchy.mount, path).join(file));
        file.and_then(|file| fs::read_to_string(file).ok()).unwrap_or_default()
    }

    /// What a cgroup and its children use. Caches don't count, and files in a tmpfs do.
    ///
    /// The totals are exact, but `memory.stat` can be 2 s old. So it only provides what is subtracted.
    pub(super) fn used(&self, resource: Resource, path: &Path) -> u64 {
        let current = |file| number(&self.read(resource, path, file)).unwrap_or(0);
        let sum = |keys: &[&str]| {
            let stat = self.read(resource, path, "memory.stat");
            keys.iter().filter_map(|key| keyed(&stat, key)).sum()
        };
        match resource {
            Resource::Processes => current("pids.current"),
            Resource::Memory if self.is_unified() => {
                current("memory.current").saturating_sub(sum(&["active_file", "inactive_file", "slab_reclaimable"]))
            }
            // Version 1 does not tell which part of the kernel's memory is a cache.
            Resource::Memory => current("memory.usage_in_bytes")
                .saturating_sub(current("memory.kmem.usage_in_bytes"))
                .saturating_sub(sum(&["total_active_file", "total_inactive_file"])),
        }
    }

    /// How often the kernel has killed or refused a process.
    pub(super) fn hits(&self, resource: Resource, path: &Path) -> u64 {
        match resource {
            Resource::Memory => self.oom_kills(path),
            Resource::Processes => keyed(&self.read(resource, path, "pids.events"), "max").unwrap_or(0),
        }
    }

    fn limit_file(&self, resource: Resource) -> &'static str {
        match resource {
            Resource::Processes => "pids.max",
            Resource::Memory if self.is_unified() => "memory.max",
            Resource::Memory => "memory.limit_in_bytes",
        }
    }

    /// `u64::MAX`: the cgroup has no limit.
    pub(super) fn limit_of(&self, resource: Resource, path: &Path) -> u64 {
        let limit = number(&self.read(resource, path, self.limit_file(resource)));
        limit.filter(|limit| *limit < LARGEST_LIMIT).unwrap_or(u64::MAX)
    }

    pub(super) fn limit_setting(&self, resource: Resource, limit: u64) -> Setting {
        Setting { controller: resource.controller(), file: self.limit_file(resource), value: limit.to_string() }
    }
}

fn number(text: &str) -> Option<u64> {
    text.trim().parse().ok()
}

fn zfs_cache_bytes() -> Option<u64> {
    let stats = fs::read_to_string("/proc/spl/kstat/zfs/arcstats").ok()?;
    number(stats.lines().find(|line| line.starts_with("size "))?.split_whitespace().nth(2)?)
}
