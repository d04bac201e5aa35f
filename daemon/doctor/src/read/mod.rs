//! Collects the record, mostly from `/proc` and over netlink. Starts no program, and removes what it creates.

mod disk;
mod kernel;
mod network;
mod ports;

use std::collections::BTreeSet;
use std::path::Path;
use std::time::SystemTime;

use procfs::{Current as _, Meminfo};

use crate::Settings;
use crate::machine::{CgroupVersion, Clock, Machine, Memory};

impl Machine {
    /// Reads the state of this machine. Blocks for some milliseconds; longer if the kernel has to load modules.
    #[must_use]
    pub fn read(settings: &Settings) -> Self {
        let is_root = rustix::process::geteuid().is_root();
        let network = network::read(settings, is_root);
        Self {
            is_root,
            kernel: kernel::read(is_root),
            cgroups: cgroups(Path::new("/sys/fs/cgroup")),
            used_ports: ports::used(&settings.ports),
            firewall: network.firewall,
            uplink: network.uplink,
            clock: clock(&settings.data_dir),
            routes: network.routes,
            disk: disk::read(&settings.data_dir, is_root),
            memory: memory(),
        }
    }
}

/// The content of a file; empty if it can't be read.
fn text(path: impl AsRef<Path>) -> String {
    std::fs::read_to_string(path).unwrap_or_default()
}

/// The controllers of the hierarchy below a directory. With version 1, each controller has a directory.
fn cgroups(root: &Path) -> Option<(CgroupVersion, BTreeSet<String>)> {
    let words = |text: String| text.split_whitespace().map(str::to_owned).collect::<BTreeSet<_>>();
    let unified = words(text(root.join("cgroup.controllers")));
    if !unified.is_empty() {
        return Some((CgroupVersion::V2, unified));
    }
    let names = ["cpu", "memory", "pids"].into_iter().filter(|name| root.join(name).join("cgroup.procs").exists());
    let found: BTreeSet<String> = names.map(str::to_owned).collect();
    (!found.is_empty()).then_some((CgroupVersion::V1, found))
}

fn clock(data_dir: &Path) -> Clock {
    let modified = |path: &Path| std::fs::metadata(path).and_then(|data| data.modified()).ok();
    let entries =
        std::fs::read_dir(data_dir).into_iter().flatten().flatten().filter_map(|entry| modified(&entry.path()));
    let binary = std::env::current_exe().ok().and_then(|exe| modified(&exe));
    Clock {
        newest_file: entries.chain(binary).max(),
        is_synchronized: skep_net_kernel::clock::synchronization().map(|clock| clock.is_active),
        now: SystemTime::now(),
    }
}

fn memory() -> Memory {
    let Ok(memory) = Meminfo::current() else { return Memory::default() };
    Memory { total: memory.mem_total, available: memory.mem_available.unwrap_or_default() }
}
