//! Slow daemons, as on a machine that is busy with something else: a limit of CPU time, and pauses.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
use rustix::process::{Pid, PidfdFlags, Signal};

use crate::Lab;

/// Where control groups are mounted.
const CGROUPS: &str = "/sys/fs/cgroup";
/// The shortest quota that the kernel accepts, in microseconds.
const MIN_QUOTA: f64 = 1_000.0;
/// Length of a period, in microseconds, where its quota is not too short for that.
const PERIOD: f64 = 100_000.0;

impl Lab {
    /// Limits a node's daemon to this share of one CPU (0.01: one percent) until it is started again; `None`:
    /// ends the limit. Its containers are not limited.
    ///
    /// # Errors
    /// The daemon does not run, or the kernel has no such control group.
    pub fn throttle(&self, node: &str, share: Option<f64>) -> Result<()> {
        self.known_node(node)?;
        ensure!(!self.record.virtual_machines, "{node} is a virtual machine: its daemon can't be limited from here");
        if let Some(share) = share {
            ensure!((0.001..=64.0).contains(&share), "the CPU limit must be between 0.001 and 64 CPUs");
        }
        let pid = self.daemon_pid(node).with_context(|| format!("the daemon of {node} is down"))?;
        let (group, unified) = group(&self.layout.daemon_cgroup(node))?;
        for (file, value) in settings(share, unified) {
            write(&group.join(file), &value)?;
        }
        write(&group.join("cgroup.procs"), &pid.to_string())
    }

    /// Suspends (SIGSTOP) or resumes a node's daemon. Does nothing if the daemon does not run.
    pub fn pause_daemon(&self, node: &str, paused: bool) -> Result<()> {
        self.known_node(node)?;
        let Some(pid) = self.daemon_pid(node).and_then(Pid::from_raw) else { return Ok(()) };
        let Ok(daemon) = rustix::process::pidfd_open(pid, PidfdFlags::empty()) else { return Ok(()) };
        let signal = if paused { Signal::STOP } else { Signal::CONT };
        match rustix::process::pidfd_send_signal(&daemon, signal) {
            Err(error) if error != rustix::io::Errno::SRCH => {
                Err(error).with_context(|| format!("the daemon of {node}"))
            }
            _ => Ok(()),
        }
    }
}

/// Creates a cgroup with the CPU controller. Returns whether it is cgroup v2.
fn group(path: &str) -> Result<(PathBuf, bool)> {
    let root = Path::new(CGROUPS);
    let unified = root.join("cgroup.controllers").exists();
    let root = if unified { root.to_owned() } else { root.join("cpu") };
    let group = root.join(path);
    fs::create_dir_all(&group).with_context(|| format!("failed to create cgroup {}", group.display()))?;
    if unified {
        // Each ancestor must enable the controller for its children.
        let above: Vec<&Path> = group.ancestors().skip(1).take_while(|above| above.starts_with(&root)).collect();
        for above in above.into_iter().rev() {
            write(&above.join("cgroup.subtree_control"), "+cpu")?;
        }
    }
    Ok((group, unified))
}

/// Files of the group and what is written to them.
fn settings(share: Option<f64>, unified: bool) -> Vec<(&'static str, String)> {
    let limit = share.map(|share| {
        let quota = (share * PERIOD).max(MIN_QUOTA);
        (quota.round(), (quota / share).round())
    });
    match (limit, unified) {
        (Some((quota, period)), true) => vec![("cpu.max", format!("{quota} {period}"))],
        (None, true) => vec![("cpu.max", "max".to_owned())],
        (Some((quota, period)), false) => {
            vec![
                ("cpu.cfs_quota_us", "-1".to_owned()),
                ("cpu.cfs_period_us", period.to_string()),
                ("cpu.cfs_quota_us", quota.to_string()),
            ]
        }
        (None, false) => vec![("cpu.cfs_quota_us", "-1".to_owned())],
    }
}

fn write(file: &Path, value: &str) -> Result<()> {
    // Not `fs::write`, which would make a file that is missing.
    let open = fs::OpenOptions::new().write(true).open(file);
    open.and_then(|mut open| std::io::Write::write_all(&mut open, value.as_bytes()))
        .with_context(|| format!("failed to write {value:?} to {}", file.display()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn limits_are_written_as_the_kernel_accepts_them() {
        for (share, expected) in
            [(Some(0.005), "1000 200000"), (Some(0.1), "10000 100000"), (Some(1.5), "150000 100000"), (None, "max")]
        {
            assert_eq!(settings(share, true), [("cpu.max", expected.to_owned())]);
            let first = expected.split(' ').next().filter(|word| *word != "max").unwrap_or("-1");
            assert_eq!(settings(share, false).last(), Some(&("cpu.cfs_quota_us", first.to_owned())));
        }
    }
}
