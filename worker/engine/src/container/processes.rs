//! The processes of a container, as the node's kernel shows them.

use std::fs;
use std::io::Read as _;
use std::time::Duration;

use procfs::FromRead as _;
use procfs::process::Stat;
use tokio::task::spawn_blocking;

use crate::container::Containers;
use crate::error::{Error, Result};
use crate::events::Action;

/// Maximum number of listed processes.
const MAX_PROCESSES: usize = 32_768;
/// The command line of Skep's process that waits for a program of `docker exec`.
const EXEC_HELPER: &str = "skep shim exec";
/// Clock ticks in a second, the same on every architecture that Linux runs containers on.
const TICKS: u64 = 100;

/// A process of a container, from proc_pid_stat(5) and proc_pid_status(5).
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Process {
    /// Process id on the node.
    pub pid: i32,
    /// Process id of the parent.
    pub parent: i32,
    /// Real user id on the node.
    pub uid: u32,
    /// Real group id on the node.
    pub gid: u32,
    /// Id of its process group on the node.
    pub process_group: i32,
    /// Id of its session on the node.
    pub session: i32,
    /// The foreground process group of its terminal; -1: none.
    pub foreground: i32,
    /// The kernel's flags.
    pub flags: i64,
    /// The kernel's priority: 20 for a niceness of 0.
    pub priority: i32,
    /// The CPU on which it ran last.
    pub last_cpu: i32,
    /// `R`, `S`, `D`, `Z`, `T`, …
    pub state: char,
    /// Device number of its terminal; 0: none.
    pub terminal: i32,
    /// From -20 (most CPU time) to 19.
    pub nice: i32,
    /// Number of its threads.
    pub threads: u32,
    /// CPU time in user mode and in the kernel.
    pub cpu: Duration,
    /// Start time, relative to the boot of the machine.
    pub started: Duration,
    /// Its memory.
    pub memory: ProcessMemory,
    /// Name of its program.
    pub name: String,
    /// The whole command line.
    pub command: String,
}

/// Memory of a process in KiB.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct ProcessMemory {
    /// Address space.
    pub virtual_kib: u64,
    /// Resident set size.
    pub resident_kib: u64,
}

/// The bytes of all command lines in a list. A process can have megabytes, and share them with its children.
const MAX_COMMANDS: usize = 1 << 20;

impl Containers {
    /// The processes of a container that runs.
    ///
    /// # Errors
    /// `Conflict` if it does not run.
    pub async fn processes(&self, reference: &str) -> Result<Vec<Process>> {
        let container = self.find_running(reference)?.record();
        let found = self.0.runtime.processes(&container.id).await;
        let mut found = found.map_err(|_| Error::Conflict(format!("Container {} is not running", container.id)))?;
        self.emit(&container, Action::Top);
        found.sort_unstable();
        found.truncate(MAX_PROCESSES);
        let is_own = |process: &Process| !process.command.ends_with(EXEC_HELPER);
        let share = (MAX_COMMANDS / found.len().max(1)) as u64;
        Ok(spawn_blocking(move || found.into_iter().filter_map(|pid| read(pid, share)).filter(is_own).collect())
            .await?)
    }
}

/// Reads a process from `/proc`. `None` if it has exited meanwhile.
fn read(pid: i32, command_bytes: u64) -> Option<Process> {
    let file = |name: &str| fs::read(format!("/proc/{pid}/{name}")).ok();
    let text = |name: &str| Some(String::from_utf8_lossy(&file(name)?).into_owned());
    let mut command = Vec::new();
    fs::File::open(format!("/proc/{pid}/cmdline")).ok()?.take(command_bytes).read_to_end(&mut command).ok()?;
    parse(&text("stat")?, &text("status")?, &command)
}

/// Parses proc_pid_stat(5), proc_pid_status(5) and proc_pid_cmdline(5).
fn parse(stat: &str, status: &str, command: &[u8]) -> Option<Process> {
    let stat = Stat::from_read(stat.as_bytes()).ok()?;
    let ticks = |ticks: u64| Duration::from_millis(ticks * 1000 / TICKS);
    // procfs refuses a status or a command line that is not UTF-8, so a process could hide itself.
    let line = |key: &str| status.lines().find_map(|line| line.strip_prefix(key)?.split_whitespace().next());
    let command = String::from_utf8_lossy(command).trim_end_matches('\0').replace('\0', " ");
    Some(Process {
        pid: stat.pid,
        parent: stat.ppid,
        uid: line("Uid:")?.parse().ok()?,
        gid: line("Gid:")?.parse().ok()?,
        process_group: stat.pgrp,
        session: stat.session,
        foreground: stat.tpgid,
        flags: stat.flags.into(),
        priority: i32::try_from(stat.priority).unwrap_or(0),
        last_cpu: stat.processor.unwrap_or(0),
        state: stat.state,
        terminal: stat.tty_nr,
        nice: i32::try_from(stat.nice).unwrap_or(0),
        threads: u32::try_from(stat.num_threads).unwrap_or(1),
        cpu: ticks(stat.utime + stat.stime),
        started: ticks(stat.starttime),
        memory: ProcessMemory {
            virtual_kib: stat.vsize / 1024,
            resident_kib: line("VmRSS:").and_then(|text| text.parse().ok()).unwrap_or(0),
        },
        command: if command.is_empty() { format!("[{}]", stat.comm) } else { command },
        name: stat.comm,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_process_is_read_whatever_its_name() {
        let stat = "7 (a) b (c) S 1 7 7 34816 7 4194304 1 0 0 0 150 50 0 0 20 5 3 0 12345 2097152 300 1 1 1 \
                    0 0 0 0 0 0 0 0 0 0";
        let process = parse(stat, "Name:\ta\nUid:\t33\t33\t33\t33\nGid:\t34\nVmRSS:\t  812 kB\n", b"sh\0-c\0x\0");
        let expected = Process {
            pid: 7,
            parent: 1,
            uid: 33,
            gid: 34,
            process_group: 7,
            session: 7,
            foreground: 7,
            flags: 4_194_304,
            priority: 20,
            last_cpu: 0,
            state: 'S',
            terminal: 34816,
            nice: 5,
            threads: 3,
            cpu: Duration::from_secs(2),
            started: Duration::from_millis(123_450),
            memory: ProcessMemory { virtual_kib: 2048, resident_kib: 812 },
            name: "a) b (c".into(),
            command: "sh -c x".into(),
        };
        assert_eq!(process, Some(expected));
        assert_eq!(parse("", "", b""), None);
    }
}
