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
        let (mut found, mut unread) = (Vec::new(), vec![self.cgroup(node)]);
        while let Some(above) = unread.pop() {
            for group in fs::read_dir(above).into_iter().flatten().flatten() {
                let container = group.file_name().to_string_lossy().into_owned();
                let Ok(processes) = fs::read_to_string(group.path().join("cgroup.procs")) else { continue };
                match processes.lines().next().and_then(|pid| pid.parse().ok()) {
                    Some(_) if container == SHIMS => {}
                    Some(pid) => found.push(ContainerProcess { container, pid }),
                    None => unread.push(group.path()),
                }
            }
        }
        found
    }
}
