//! Finds and ends containers that a stopped engine left running. Docker gives up on those that ignore the stop signal,
//! and with `live-restore` it leaves all of them.

use std::path::Path;
use std::thread::sleep;
use std::time::{Duration, Instant};

use procfs::process::{Process, all_processes};
use rustix::process::{Pid, Signal, kill_process};

use crate::engine::Engine;

/// How long a container may take to end after SIGTERM, as with Docker.
const GRACE: Duration = Duration::from_secs(10);
/// How long the kernel may take to end killed processes.
const KILL_TIMEOUT: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// A container of Docker that runs without the engine.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RunningContainer {
    /// The container id.
    pub id: String,
    /// The process id of the shim that supervises the container.
    supervisor: i32,
}

/// The containers of an engine that still run.
#[must_use]
pub fn running(engine: &Engine) -> Vec<RunningContainer> {
    let containers = engine.root().join("containers");
    let supervisors = all_processes().into_iter().flatten().flatten().filter_map(|process| {
        let id = supervised(&process.cmdline().ok()?)?;
        containers.join(&id).is_dir().then_some(RunningContainer { id, supervisor: process.pid })
    });
    supervisors.filter(|container| !children(container.supervisor).is_empty()).collect()
}

/// The id of the container that a process supervises, from its command line.
fn supervised(arguments: &[String]) -> Option<String> {
    if !Path::new(arguments.first()?).file_name()?.to_str()?.starts_with("containerd-shim") {
        return None;
    }
    let id = arguments.iter().skip_while(|argument| *argument != "-id").nth(1)?;
    id.bytes().all(|byte| byte.is_ascii_hexdigit()).then(|| id.to_owned())
}

fn children(process: i32) -> Vec<i32> {
    let listed = Process::new(process).and_then(|process| process.task_main_thread()?.children());
    listed.unwrap_or_default().into_iter().map(u32::cast_signed).collect()
}

fn send(process: i32, signal: Signal) {
    if let Some(pid) = Pid::from_raw(process) {
        // The process may have ended in the meantime.
        let _ = kill_process(pid, signal);
    }
}

/// Ends containers: asks their processes to stop, and kills them after ten seconds. Returns those that still run.
#[must_use]
pub fn end(containers: Vec<RunningContainer>) -> Vec<RunningContainer> {
    let signal_all = |containers: &[RunningContainer], signal| {
        containers
            .iter()
            .flat_map(|container| children(container.supervisor))
            .for_each(|process| send(process, signal));
    };
    signal_all(&containers, Signal::TERM);
    let mut left = wait(containers, GRACE);
    if !left.is_empty() {
        signal_all(&left, Signal::KILL);
        left = wait(left, KILL_TIMEOUT);
    }
    left
}

/// Waits until the containers have ended, and then ends their supervisors. Returns those that still run.
fn wait(mut containers: Vec<RunningContainer>, timeout: Duration) -> Vec<RunningContainer> {
    let until = Instant::now() + timeout;
    loop {
        containers.retain(|container| {
            let runs = !children(container.supervisor).is_empty();
            if !runs {
                send(container.supervisor, Signal::KILL);
            }
            runs
        });
        if containers.is_empty() || Instant::now() > until {
            return containers;
        }
        sleep(POLL_INTERVAL);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn containers_are_found_by_the_command_line_of_their_supervisor() {
        for (command, id) in [
            ("/usr/bin/containerd-shim-runc-v2\0-namespace\0moby\0-id\0abc123\0-address\0/run/x", Some("abc123")),
            ("containerd-shim-runc-v2\0-id\0../x", None),
            ("containerd-shim-runc-v2\0-namespace\0moby", None),
            ("/usr/bin/other\0-id\0abc123", None),
            ("", None),
        ] {
            let arguments: Vec<String> = command.split('\0').map(str::to_owned).collect();
            assert_eq!(supervised(&arguments).as_deref(), id, "{command}");
        }
    }
}
