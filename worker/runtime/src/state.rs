//! Files that describe a container, and [`ProcessId`], which identifies a process although numbers are reused.
//!
//! Shims write these files atomically, and the client reads them, also after a crash. A container has two directories:
//! the *run* directory (in memory: socket, process ids, copy of the record) and the *state* directory (on disk: record,
//! writable layer, logs, exit status).

use std::fs;
use std::io;
use std::os::fd::{AsRawFd as _, OwnedFd};
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};

use jiff::Timestamp;
use procfs::FromRead as _;
use procfs::process::Stat;
use rustix::process::{Pid, PidfdFlags, pidfd_open};
use serde::{Deserialize, Serialize, de::DeserializeOwned};
use skep_common::record;

use crate::spec::ContainerSpec;

/// How a container ended.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Exit {
    /// Exit code; 128 + signal when a signal ended it; 255 when it is not known (see `error`).
    pub code: i32,
    /// The signal that ended it, if one did.
    pub signal: Option<i32>,
    /// The kernel killed at least one process of the container because memory ran out (not necessarily process 1).
    pub oom_killed: bool,
    /// When its process was started; `None`: it never was.
    #[serde(with = "time_option")]
    pub started_at: Option<Timestamp>,
    /// When it ended, or when its end was detected.
    #[serde(with = "time")]
    pub finished_at: Timestamp,
    /// What went wrong; `None` if the process ended by itself or by a signal.
    pub error: Option<String>,
}

impl Exit {
    /// The end of a container whose process left no exit status, detected now.
    pub(crate) fn unknown(why: impl Into<String>) -> Self {
        let (finished_at, error) = (Timestamp::now(), Some(why.into()));
        Exit { code: 255, signal: None, oom_killed: false, started_at: None, finished_at, error }
    }
}

/// The stored record of a container. It exists until the container is removed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Record {
    /// As in [`ContainerSpec::id`].
    pub id: String,
    /// When it was created.
    #[serde(with = "time")]
    pub created_at: Timestamp,
    /// How often it was created again after it had ended.
    #[serde(default)]
    pub restarts: u64,
    /// The caller's labels.
    pub labels: Vec<(String, String)>,
    /// The signal that asks its process to end.
    pub stop_signal: i32,
    /// Its path in the cgroup hierarchies.
    pub cgroup: PathBuf,
    /// Its specification, without the content of injected files.
    pub spec: ContainerSpec,
}

/// Identifies a process by its number and start time. Within one boot, this pair is never reused.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ProcessId {
    /// Process id on the host.
    pub(crate) pid: i32,
    /// Start time in clock ticks since boot: field 22 of `/proc/PID/stat`.
    pub(crate) start_time: u64,
    /// The boot id, as the kernel reports it.
    pub(crate) boot: String,
}

impl ProcessId {
    /// Reads the identity of a running process.
    pub(crate) fn of(pid: i32) -> io::Result<Self> {
        Ok(ProcessId { pid, start_time: start_time(pid)?, boot: boot_id() })
    }

    /// Whether this process still exists and is not a zombie.
    pub(crate) fn alive(&self) -> bool {
        self.boot == boot_id() && start_time(self.pid).is_ok_and(|time| time == self.start_time)
    }

    /// Sends a signal. Returns `None` if the process is gone, or the kernel refuses.
    pub(crate) fn signal(&self, signal: i32) -> Option<()> {
        send_signal(&self.open()?, signal).ok()
    }

    /// A pidfd of the process, unless its parent has reaped it.
    pub(crate) fn open(&self) -> Option<OwnedFd> {
        let handle = pidfd_open(Pid::from_raw(self.pid)?, PidfdFlags::empty()).ok()?;
        // Checked with the pidfd open, so that the signal can't reach a process that reuses the number. A zombie
        // counts: its other threads may run.
        let stat = Stat::from_file(format!("/proc/{}/stat", self.pid)).ok()?;
        let is_same = self.boot == boot_id() && stat.starttime == self.start_time;
        is_same.then_some(handle)
    }
}

/// Uses the raw system call because rustix doesn't accept real-time signals.
pub(crate) fn send_signal(pidfd: &OwnedFd, signal: i32) -> io::Result<()> {
    let none = std::ptr::null::<libc::siginfo_t>();
    // SAFETY: a signal to a process that the descriptor names; no pointer is read.
    let done = unsafe { libc::syscall(libc::SYS_pidfd_send_signal, pidfd.as_raw_fd(), signal, none, 0) };
    if done == 0 { Ok(()) } else { Err(io::Error::last_os_error()) }
}

/// The start time of a process that isn't a zombie.
fn start_time(pid: i32) -> io::Result<u64> {
    let stat = fs::read(format!("/proc/{pid}/stat"))?;
    parse_stat(&stat).ok_or_else(|| io::Error::new(io::ErrorKind::NotFound, "no such process, or a zombie"))
}

/// Takes bytes, because a container chooses the name of its process, which need not be UTF-8.
fn parse_stat(stat: &[u8]) -> Option<u64> {
    Stat::from_read(stat).ok().filter(|stat| !matches!(stat.state, 'Z' | 'X')).map(|stat| stat.starttime)
}

fn boot_id() -> String {
    procfs::sys::kernel::random::boot_id().unwrap_or_default()
}

/// Written when the stop signal is sent.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct AskedToStop {
    /// When the container is killed if it still runs.
    #[serde(with = "time")]
    pub(crate) kill_at: Timestamp,
}

/// The two directories of a container, and the names of the files in them.
#[derive(Debug, Clone)]
pub(crate) struct Dirs {
    /// In memory.
    pub(crate) run: PathBuf,
    /// On disk.
    pub(crate) state: PathBuf,
}

impl Dirs {
    pub(crate) fn socket(&self) -> PathBuf {
        self.run.join(SOCKET)
    }
    /// The shim's [`ProcessId`].
    pub(crate) fn shim_pid(&self) -> PathBuf {
        self.run.join("shim.json")
    }
    /// The [`ProcessId`] of the container's process 1.
    pub(crate) fn init_pid(&self) -> PathBuf {
        self.run.join("init.json")
    }
    /// The shim's answer about a program that was executed, for the time in which the container blocks the shim.
    pub(crate) fn running(&self) -> PathBuf {
        self.run.join("running.json")
    }
    pub(crate) fn record(&self) -> PathBuf {
        self.state.join(RECORD)
    }
    /// Reads the [`Record`], or its copy in memory if the file on disk is damaged.
    pub(crate) fn read_record(&self) -> io::Result<Option<Record>> {
        let path = self.record();
        let found = record::read_either(&path, &self.run.join(RECORD), record::json::<Record>)?;
        Ok(found.map(|found| {
            if let Some(error) = found.damage {
                tracing::warn!(
                    file = %path.display(), %error,
                    "the container's metadata file was damaged; using its backup copy"
                );
            }
            found.value
        }))
    }
    /// Writes the [`Record`] and its copy.
    pub(crate) fn write_record(&self, record: &Record) -> io::Result<()> {
        write_atomic(&self.record(), record)?;
        write_atomic(&self.run.join(RECORD), record)
    }
    pub(crate) fn exit(&self) -> PathBuf {
        self.state.join(EXIT)
    }
    /// Writes the [`Exit`]. If the disk is full, the run directory still has space, because it is in memory.
    pub(crate) fn write_exit(&self, exit: &Exit) -> io::Result<()> {
        write_atomic(&self.exit(), exit).or_else(|error| {
            // A restart of the host has removed the run directory. That of a removed container must not return.
            if error.kind() != io::ErrorKind::NotFound {
                std::fs::DirBuilder::new().recursive(true).mode(0o700).create(&self.run)?;
            }
            write_atomic(&self.run.join(EXIT), exit)
        })
    }
    /// Exists once the container was asked to stop; then contains an [`AskedToStop`].
    pub(crate) fn stopped(&self) -> PathBuf {
        self.state.join("stopped")
    }
    pub(crate) fn logs(&self) -> PathBuf {
        self.state.join("log")
    }
}

/// Name of the container's record.
const RECORD: &str = "container.json";
/// Name of the shim's socket.
pub(crate) const SOCKET: &str = "shim.sock";
/// Name of the file that says how a container ended.
pub(crate) const EXIT: &str = "exit.json";

/// Replaces a file atomically. The last writer wins.
pub(crate) fn write_atomic<T: Serialize>(path: &Path, value: &T) -> io::Result<()> {
    record::write(path, &serde_json::to_vec(value)?)
}

/// Reads what [`write_atomic`] wrote. `None`: the file doesn't exist; error `InvalidData`: it is damaged.
pub(crate) fn read<T: DeserializeOwned>(path: &Path) -> io::Result<Option<T>> {
    record::read(path, record::json)
}

/// A time as RFC 3339 text.
pub(crate) mod time {
    use jiff::Timestamp;
    use serde::{Deserialize, Deserializer, Serializer, de::Error};

    pub(crate) fn serialize<S: Serializer>(time: &Timestamp, out: S) -> Result<S::Ok, S::Error> {
        out.collect_str(time)
    }
    pub(crate) fn deserialize<'de, D: Deserializer<'de>>(input: D) -> Result<Timestamp, D::Error> {
        String::deserialize(input)?.parse().map_err(D::Error::custom)
    }
}

/// A time as RFC 3339 text, or null.
pub(crate) mod time_option {
    use jiff::Timestamp;
    use serde::{Deserialize, Deserializer, Serializer, de::Error};

    pub(crate) fn serialize<S: Serializer>(time: &Option<Timestamp>, out: S) -> Result<S::Ok, S::Error> {
        match time {
            Some(time) => out.collect_str(time),
            None => out.serialize_none(),
        }
    }
    pub(crate) fn deserialize<'de, D: Deserializer<'de>>(input: D) -> Result<Option<Timestamp>, D::Error> {
        Option::<String>::deserialize(input)?.map(|text| text.parse().map_err(D::Error::custom)).transpose()
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic)]
    use super::*;

    #[test]
    fn process_names_may_contain_any_byte() {
        let fields = " 1 7 7 0 -1 4194560 1 0 0 0 0 0 0 0 20 0 1 0 4242 1 1 0 0 0 0 0 0 0 0 0 0 0 0 0";
        for (head, expected) in
            [(&b"7 (a) Z 1 2) S"[..], Some(4242)), (b"7 (a) Z 1 2) Z", None), (b"7 (\xff) S", Some(4242))]
        {
            assert_eq!(parse_stat(&[head, fields.as_bytes()].concat()), expected, "{head:?}");
        }
        assert_eq!(parse_stat(b"nonsense"), None);
    }

    #[test]
    fn process_ids_identify_one_process() {
        let me = ProcessId::of(std::process::id().cast_signed()).unwrap();
        assert!(me.alive());
        assert!(!ProcessId { start_time: me.start_time + 1, ..me.clone() }.alive());
        assert!(!ProcessId { boot: "other".into(), ..me }.alive());
    }

    #[test]
    fn written_files_are_read() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("x.json");
        assert_eq!(read::<Exit>(&path).unwrap(), None);
        let exit = Exit {
            code: 137,
            signal: Some(9),
            oom_killed: true,
            started_at: None,
            finished_at: Timestamp::now(),
            error: None,
        };
        write_atomic(&path, &exit).unwrap();
        assert_eq!(read::<Exit>(&path).unwrap(), Some(exit));
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 1);
    }
}
