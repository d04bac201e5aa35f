//! Measures the resources of a node: daemon, kernel and disk.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::process::Stdio;

use anyhow::{Context, Result, ensure};
use skep_lab::Lab;

/// A measured resource: a column of the table.
pub(crate) struct Kind {
    pub(crate) name: &'static str,
    /// An increase up to this value is not growth.
    pub(crate) slack: u64,
}

const fn kind(name: &'static str, slack: u64) -> Kind {
    Kind { name, slack }
}

/// The measured resources, in the order of [`Usage`]. `memory` is the daemon's anonymous memory.
pub(crate) const KINDS: [Kind; 10] = [
    kind("memory KB", 2048),
    kind("descriptors", 4),
    kind("threads", 4),
    kind("processes", 2),
    kind("mounts", 2),
    kind("links", 0),
    kind("firewall", 4),
    kind("cgroups", 2),
    kind("files", 50),
    kind("disk KB", 4096),
];

/// The limit for the Raft log, in KB: a reserve of up to 128 MiB, and twice its entries and its snapshot.
const MAX_RAFT_KB: u64 = 192 << 10;

/// A sample of all resources.
pub(crate) type Usage = [u64; KINDS.len()];

/// Measures an idle node.
pub(crate) fn measure(lab: &Lab, node: &str) -> Result<Usage> {
    let pid = lab.daemon_pid(node).context("the daemon has ended")?;
    let daemon = PathBuf::from(format!("/proc/{pid}"));
    let machine = PathBuf::from(format!("/proc/{}", lab.init(node)?.pid));
    let status = fs::read_to_string(daemon.join("status"))?;
    let memory =
        status.lines().find_map(|line| line.strip_prefix("RssAnon:")?.trim().strip_suffix(" kB")?.parse().ok());
    let (files, blocks) = disk_usage(&lab.data_dir(node))?;
    // The Raft log grows up to its limit, and then removes old entries.
    let (_, raft_blocks) = disk_usage(&lab.data_dir(node).join("raft"))?;
    ensure!(
        raft_blocks / 2 <= MAX_RAFT_KB,
        "the Raft log has {} KB, and at most {MAX_RAFT_KB} are allowed",
        raft_blocks / 2
    );
    Ok([
        memory.context("no RssAnon in the daemon's status")?,
        entries(&daemon.join("fd"))?,
        entries(&daemon.join("task"))?,
        processes(&machine)?,
        lines(&machine.join("mountinfo"))?,
        lines(&machine.join("net/dev"))?,
        firewall(lab, node)?,
        cgroups(&lab.cgroup(node)),
        files,
        blocks.saturating_sub(raft_blocks) / 2,
    ])
}

fn entries(dir: &Path) -> Result<u64> {
    Ok(fs::read_dir(dir).with_context(|| dir.display().to_string())?.count() as u64)
}

fn lines(file: &Path) -> Result<u64> {
    Ok(fs::read_to_string(file).with_context(|| file.display().to_string())?.lines().count() as u64)
}

/// The number of processes on the node, including those in containers.
fn processes(machine: &Path) -> Result<u64> {
    let listed = fs::read_dir(machine.join("root/proc"))?.flatten();
    Ok(listed.filter(|entry| entry.file_name().to_string_lossy().parse::<u32>().is_ok()).count() as u64)
}

/// The number of lines in the nftables ruleset.
fn firewall(lab: &Lab, node: &str) -> Result<u64> {
    let mut list = lab.exec(node, "nft")?;
    let listed = list.args(["list", "ruleset"]).stdin(Stdio::null()).output()?;
    ensure!(listed.status.success(), "nft: {}", String::from_utf8_lossy(&listed.stderr));
    Ok(String::from_utf8_lossy(&listed.stdout).lines().count() as u64)
}

/// The number of cgroups in and below a directory.
fn cgroups(dir: &Path) -> u64 {
    let below = fs::read_dir(dir).into_iter().flatten().flatten();
    let groups = below.filter(|entry| entry.file_type().is_ok_and(|kind| kind.is_dir()));
    1 + groups.map(|group| cgroups(&group.path())).sum::<u64>()
}

/// The number of files in and below a directory, and of their 512-byte blocks. Ignores files that are being removed.
fn disk_usage(dir: &Path) -> Result<(u64, u64)> {
    let (mut files, mut blocks) = (0, 0);
    for entry in fs::read_dir(dir)?.flatten() {
        let Ok(metadata) = entry.metadata() else { continue };
        files += 1;
        blocks += metadata.blocks();
        if metadata.is_dir()
            && let Ok((inner_files, inner_blocks)) = disk_usage(&entry.path())
        {
            files += inner_files;
            blocks += inner_blocks;
        }
    }
    Ok((files, blocks))
}
