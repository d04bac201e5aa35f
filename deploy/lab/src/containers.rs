//! Finds the containers of a node through the host's kernel, independently of the daemon.

use std::fs;
use std::path::{Path, PathBuf};

use crate::Lab;

/// The cgroup of the shims.
const SHIMS: &str = "shims";

/// A process of a container.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ContainerProcess {
    /// Id of the container.
    pub container: String,
    /// Process id, as the host sees it.
    pub pid: i32,
}

impl Lab {
    /// The control group above a node's containers, in one hierarchy that counts processes.
    pub fn cgroup(&self, node: &str) -> PathBuf {
        let root = Path::new("/sys/fs/cgroup");
        let root = if root.join("cgroup.controllers").exists() { root.to_owned() } else { root.join("pids") };
        root.join(self.layout.node_cgroup(node))
    }

    /// One process of each container that runs on a node, also where the daemon is down.
    pub fn container_processes(&self, node: &str) -> Vec<ContainerProcess> {
        let groups = fs::read_dir(self.cgroup(node)).into_iter().flatten().flatten();
        let process = |group: fs::DirEntry| {
            let container = group.file_name().into_string().ok().filter(|name| name != SHIMS)?;
            let processes = fs::read_to_string(group.path().join("cgroup.procs")).ok()?;
            Some(ContainerProcess { container, pid: processes.lines().next()?.parse().ok()? })
        };
        groups.filter_map(process).collect()
    }
}
