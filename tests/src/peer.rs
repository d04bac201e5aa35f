//! Docker's own engine on a node of the lab, for comparisons with Skep.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

use anyhow::{Result, bail};
use skep_lab::Lab;

use crate::{api, eventually};

/// Docker's engine on a node of the lab.
#[derive(Debug)]
pub struct Peer {
    process: Child,
    directory: PathBuf,
    cgroup: String,
}

impl Peer {
    /// Starts the engine on node n1, without a bridge and firewall rules. `name`: the lab's name.
    pub fn start(lab: &Lab, name: &str) -> Result<Self> {
        Self::start_with(lab, name, &["--bridge=none", "--iptables=false", "--ip6tables=false"])
    }

    /// The same with other flags. Its links and rules are those of the node's own network namespace.
    pub fn start_with(lab: &Lab, name: &str, flags: &[&str]) -> Result<Self> {
        let directory = PathBuf::from("/var/lib").join(format!("{name}-peer"));
        fs::create_dir_all(&directory)?;
        let log = fs::File::create(directory.join("log"))?;
        fs::write(directory.join("config.json"), "{}")?;
        let cgroup = format!("{name}-peer");
        let flag = |name: &str, value: &str| format!("--{name}={}", directory.join(value).display());
        let process = lab
            .exec("n1", "dockerd")?
            .args([
                flag("data-root", "data"),
                flag("exec-root", "exec"),
                flag("pidfile", "pid"),
                flag("config-file", "config.json"),
            ])
            .args(flags)
            .arg(format!("--cgroup-parent=/{cgroup}"))
            .arg(format!("--host=unix://{}", directory.join("socket").display()))
            .stdin(Stdio::null())
            .stdout(log.try_clone()?)
            .stderr(log)
            .spawn()?;
        let peer = Self { process, directory, cgroup };
        eventually("the peer answers", || match api(&peer.socket(), "/version")? {
            answer if answer["Version"].is_string() => Ok(()),
            answer => bail!("{answer}"),
        })?;
        Ok(peer)
    }

    /// Stops the engine, as a service manager does. Its data stays.
    pub fn stop(&mut self, lab: &Lab) -> Result<()> {
        // The process id in the node's own namespace.
        let pid = fs::read_to_string(self.directory.join("pid"))?;
        if !lab.exec("n1", "kill")?.arg(pid.trim()).status()?.success() {
            bail!("the peer could not be stopped");
        }
        self.process.wait()?;
        // Below a private mount, Docker mounts its data on itself. If the root is a bind mount, it leaves that behind.
        lab.exec("n1", "umount")?.args(["--lazy", "--quiet"]).arg(self.directory.join("data")).status()?;
        Ok(())
    }

    /// The socket of its Engine API.
    pub fn socket(&self) -> PathBuf {
        self.directory.join("socket")
    }

    /// The directory with all its files.
    pub fn directory(&self) -> &Path {
        &self.directory
    }
}

impl Drop for Peer {
    fn drop(&mut self) {
        // Its child processes end with it.
        let _ = Command::new("kill").arg(self.process.id().to_string()).status();
        let _ = self.process.wait();
        let mounts = fs::read_to_string("/proc/self/mounts").unwrap_or_default();
        let below = self.directory.to_string_lossy().into_owned();
        for mount in mounts.lines().filter_map(|line| line.split(' ').nth(1)).filter(|path| path.starts_with(&below)) {
            let _ = Command::new("umount").args(["-l", mount]).status();
        }
        let _ = fs::remove_dir_all(&self.directory);
        for hierarchy in fs::read_dir("/sys/fs/cgroup").into_iter().flatten().flatten() {
            let cgroup = hierarchy.path().join(&self.cgroup);
            // Containers that have outlived the engine leave their groups.
            for container in fs::read_dir(&cgroup).into_iter().flatten().flatten() {
                let _ = fs::remove_dir(container.path());
            }
            let _ = fs::remove_dir(cgroup);
        }
    }
}
