//! One machine of a lab: a process id namespace whose first process holds the machine's network, mounts and host name.
//!
//! When that process is killed, the kernel ends everything that ran on the machine, with its namespaces, links and
//! mounts. Entering a machine is joining those namespaces.
//!
//! [`init_main`] and [`enter_main`] are entry points of helper processes: the `skep` binary runs itself with them
//! before it starts any thread, because namespaces belong to threads.

use std::io::Write;
use std::os::fd::AsFd;
use std::os::unix::process::{CommandExt, ExitStatusExt};
use std::path::{Path, PathBuf};
use std::process::{Command, ExitStatus, Stdio};
use std::time::Duration;

use anyhow::{Context, Result, bail};
use nix::sched::CloneFlags;
use rustix::mount::{MountFlags, MountPropagationFlags};
use rustix::process::{Pid, PidfdFlags, Signal};
use rustix::thread::ThreadNameSpaceType;
use serde::{Deserialize, Serialize};
use skep_common::file::replace;

use crate::{dns_stub, layout, netlink};

/// First argument of the helper that becomes a machine.
pub const INIT: &str = "lab-init";
/// First argument of the helper that enters one.
pub const ENTER: &str = "lab-enter";

/// Argument of that helper before the others: the program gets a session of its own.
const OWN_SESSION: &str = "--own-session";

/// The exit code of shells for a missing program.
pub const NOT_FOUND: u8 = 127;

/// How long a machine may take to come up or to end. Long: its first process may be starved.
const DEADLINE: Duration = Duration::from_secs(120);

/// The first process of a machine. The start time detects a reused process id.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Init {
    /// Process id, as the host sees it.
    pub pid: i32,
    /// Start time in clock ticks since boot, from `/proc/PID/stat`.
    pub started: u64,
}

impl Init {
    /// Boots a machine and waits until it is up.
    pub fn boot(exe: &Path, file: &Path, hostname: &str) -> Result<Self> {
        let _ = std::fs::remove_file(file);
        let status = Command::new(exe)
            .args([INIT, hostname])
            .arg(file)
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .status()
            .with_context(|| format!("{} could not be run", exe.display()))?;
        if !status.success() {
            bail!("machine {hostname} did not boot: {status}; are you root?");
        }
        let up = || Self::read(file).filter(|_| ready_file(file).exists()).ok_or(());
        let init = crate::poll(DEADLINE, Duration::from_millis(2), up).ok();
        init.with_context(|| format!("machine {hostname} did not come up within {} s", DEADLINE.as_secs()))
    }

    /// The machine that a file names, if it still runs.
    pub fn read(file: &Path) -> Option<Self> {
        let init: Self = serde_json::from_slice(&std::fs::read(file).ok()?).ok()?;
        (started(init.pid) == Some(init.started)).then_some(init)
    }

    /// Finds a machine by its arguments, if the command that started it was killed before it recorded the process id.
    pub fn unrecorded(file: &Path) -> Option<Self> {
        let file = file.to_str()?;
        find(|args| matches!(args, [_, INIT, _, of, "first"] if *of == file)).into_iter().next()
    }

    /// Kills the machine and waits until everything on it has ended.
    pub fn kill(&self) -> Result<()> {
        self.end(Signal::KILL)
    }

    /// Sends a signal that ends the process, and waits until it has.
    pub(crate) fn end(&self, signal: Signal) -> Result<()> {
        let Some(pid) = Pid::from_raw(self.pid) else { return Ok(()) };
        let Ok(fd) = rustix::process::pidfd_open(pid, PidfdFlags::empty()) else { return Ok(()) };
        if started(self.pid) != Some(self.started) {
            return Ok(());
        }
        let _ = rustix::process::pidfd_send_signal(&fd, signal);
        wait_for_end(fd.as_fd(), DEADLINE)
    }

    /// A command that runs on the machine, with the caller's standard streams.
    pub fn command(&self, exe: &Path, program: &str) -> Command {
        let mut command = Command::new(exe);
        command.args([ENTER, &self.pid.to_string(), program]);
        command
    }

    /// Like `command`, for a daemon. It gets a session of its own: kernels divide CPU time between sessions, and
    /// a node has the share that a machine of its own would have.
    pub fn daemon_command(&self, exe: &Path, program: &str) -> Command {
        let mut command = Command::new(exe);
        command.args([ENTER, OWN_SESSION, &self.pid.to_string(), program]);
        command
    }
}

/// Finds all processes with matching arguments.
pub fn find(fits: impl Fn(&[&str]) -> bool) -> Vec<Init> {
    let found = command_lines().filter(|(_, args)| fits(&args.iter().map(String::as_str).collect::<Vec<_>>()));
    found.filter_map(|(pid, _)| Some(Init { pid, started: started(pid)? })).collect()
}

/// The id and the arguments of each process of the host.
pub(crate) fn command_lines() -> impl Iterator<Item = (i32, Vec<String>)> {
    let processes = procfs::process::all_processes().into_iter().flatten().flatten();
    processes.filter_map(|process| Some((process.pid, process.cmdline().ok()?)))
}

/// Waits until the process behind a pidfd has ended.
fn wait_for_end(fd: std::os::fd::BorrowedFd<'_>, deadline: Duration) -> Result<()> {
    let mut polled = [rustix::event::PollFd::new(&fd, rustix::event::PollFlags::IN)];
    let timeout = rustix::event::Timespec { tv_sec: i64::try_from(deadline.as_secs())?, tv_nsec: 0 };
    if rustix::event::poll(&mut polled, Some(&timeout))? == 0 {
        bail!("a lab process did not exit within {} s after it was signaled", deadline.as_secs());
    }
    Ok(())
}

/// When a process was started, in clock ticks since boot; `None` if there is no such process, or it is a zombie.
pub fn started(pid: i32) -> Option<u64> {
    let stat = procfs::process::Process::new(pid).ok()?.stat().ok()?;
    (!matches!(stat.state, 'Z' | 'X')).then_some(stat.starttime)
}

fn ready_file(file: &Path) -> PathBuf {
    file.with_extension("ready")
}

/// `lab-init HOSTNAME FILE`: makes the namespaces, leaves a first process in them, writes its id to FILE, and ends.
pub fn init_main(args: &[String]) -> Result<()> {
    match args {
        [hostname, file] => make_namespaces(hostname, Path::new(file)),
        [hostname, file, stage] if stage == "first" => first_process(hostname, Path::new(file)),
        _ => bail!("usage: skep {INIT} HOSTNAME FILE"),
    }
}

fn make_namespaces(hostname: &str, file: &Path) -> Result<()> {
    let _ = std::fs::remove_file(ready_file(file));
    nix::sched::unshare(
        CloneFlags::CLONE_NEWNET | CloneFlags::CLONE_NEWUTS | CloneFlags::CLONE_NEWIPC | CloneFlags::CLONE_NEWPID,
    )
    .context("failed to create namespaces; are you root?")?;
    let mut child = Command::new(std::env::current_exe()?)
        .args([INIT, hostname])
        .arg(file)
        .arg("first")
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        .process_group(0)
        .spawn()?;
    let recorded = record(child.id(), file);
    if recorded.is_err() {
        // An unrecorded machine could not be removed later.
        let _ = child.kill();
        let _ = child.wait();
    }
    recorded
}

/// Records the first process of a machine.
fn record(pid: u32, file: &Path) -> Result<()> {
    let pid = i32::try_from(pid)?;
    let started = started(pid).context("the lab machine's init process exited immediately")?;
    Ok(replace(file, &serde_json::to_vec(&Init { pid, started })?)?)
}

/// Process 1 of the machine: sets it up like a new server, then reaps child processes until it is killed.
fn first_process(hostname: &str, file: &Path) -> Result<()> {
    use rustix::mount::{mount, mount_change};
    let mut signals = signal_hook::iterator::Signals::new([signal_hook::consts::SIGCHLD])?;
    // Only now: the process that started this one still has to read the host's `/proc`.
    nix::sched::unshare(CloneFlags::CLONE_NEWNS)?;
    mount_change("/", MountPropagationFlags::PRIVATE | MountPropagationFlags::REC)?;
    mount("proc", "/proc", "proc", MountFlags::NOSUID | MountFlags::NODEV | MountFlags::NOEXEC, None)?;
    rustix::system::sethostname(hostname.as_bytes())?;
    // A new namespace inherits this setting from the host.
    std::fs::write("/proc/sys/net/ipv4/ip_forward", "0")?;
    netlink::run(None, async |handle| netlink::set_up(handle, "lo").await)?;
    if layout::is_node(hostname) {
        let resolv_conf = file.with_file_name("resolv.conf");
        std::fs::write(&resolv_conf, dns_stub::RESOLV_CONF)?;
        // The host may lack the file. The stub then still has its port.
        let _ = rustix::mount::mount_bind(&resolv_conf, "/etc/resolv.conf");
        dns_stub::start()?;
    }
    replace(&ready_file(file), b"ready\n")?;
    loop {
        while let Ok(Some(_)) = rustix::process::wait(rustix::process::WaitOptions::NOHANG) {}
        signals.wait().for_each(drop);
    }
}

/// `lab-enter [--own-session] PID PROGRAM [ARGS]`: runs a program on the machine whose first process is PID; its exit
/// code is ours.
pub fn enter_main(args: &[String]) -> Result<u8> {
    let args = match args {
        [first, rest @ ..] if first == OWN_SESSION => {
            rustix::process::setsid().context("failed to detach the program with setsid")?;
            rest
        }
        args => args,
    };
    let [pid, program, rest @ ..] = args else { bail!("usage: skep {ENTER} [{OWN_SESSION}] PID PROGRAM [ARGS]") };
    let pid = pid.parse().ok().and_then(Pid::from_raw).context("the PID argument is not a process id")?;
    let directory = std::env::current_dir().ok();
    let machine = rustix::process::pidfd_open(pid, PidfdFlags::empty()).context("the lab machine is not running")?;
    rustix::thread::move_into_thread_name_spaces(
        machine.as_fd(),
        ThreadNameSpaceType::NETWORK
            | ThreadNameSpaceType::MOUNT
            | ThreadNameSpaceType::HOST_NAME_AND_NIS_DOMAIN_NAME
            | ThreadNameSpaceType::INTER_PROCESS_COMMUNICATION
            | ThreadNameSpaceType::PROCESS_ID,
    )
    .context("failed to enter the lab machine's namespaces")?;
    // Entering a mount namespace resets the working directory, but the caller's paths are relative to it.
    if let Some(directory) = directory {
        let _ = std::env::set_current_dir(directory);
    }
    let status = match Command::new(program).args(rest).status() {
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => {
            let _ = writeln!(std::io::stderr(), "{program}: there is no such program");
            return Ok(NOT_FOUND);
        }
        status => status.with_context(|| format!("{program} could not be run on the machine"))?,
    };
    Ok(exit_code(status))
}

/// The exit code that a shell reports: 128 + signal if a signal ended the program.
pub(crate) fn exit_code(status: ExitStatus) -> u8 {
    u8::try_from(status.code().unwrap_or_else(|| 128 + status.signal().unwrap_or(0))).unwrap_or(1)
}
