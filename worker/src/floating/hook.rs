//! Runs the administrator's program that tells a provider where the floating IP is.

use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use rustix::process::{Pid, Signal, kill_process_group};
use tokio::process::{Child, Command};
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};
use tokio_util::task::AbortOnDropHandle;

/// The APIs of providers take some seconds, and limit the rate of calls.
const TIMEOUT: Duration = Duration::from_secs(60);
const RETRY_DELAY: Duration = Duration::from_secs(5);
/// The time between two successful runs. A late call of the former holder may have moved the address back.
const REPEAT_INTERVAL: Duration = Duration::from_secs(30);
/// How long a new holder may fail to move the address.
const TAKEOVER_TIMEOUT: Duration = Duration::from_secs(15);

/// Repeats the program. Dropping this value kills it, so that it can't undo the next holder's call.
pub(super) struct HookRun {
    results: watch::Receiver<HookResults>,
    started: Instant,
    _task: AbortOnDropHandle<()>,
}

#[derive(Default)]
struct HookResults {
    has_succeeded: bool,
    last_error: Option<String>,
}

impl HookResults {
    /// Errors after a success do not count: the address leads here, and while the provider's API is down, no other
    /// node could get it.
    fn takeover_has_failed(&self, elapsed: Duration) -> bool {
        !self.has_succeeded && self.last_error.is_some() && elapsed >= TAKEOVER_TIMEOUT
    }
}

impl HookRun {
    pub(super) fn start(program: PathBuf, address: Ipv4Addr) -> Self {
        let (sender, results) = watch::channel(HookResults::default());
        let task = tokio::spawn(async move {
            loop {
                let error = run(&program, address).await.err();
                if let Some(error) = &error {
                    tracing::warn!(program = %program.display(), %error, "the floating IP hook script failed");
                }
                sender.send_modify(|results| {
                    results.has_succeeded |= error.is_none();
                    results.last_error =
                        error.as_ref().map(|error| format!("the hook {} fails: {error}", program.display()));
                });
                sleep(if error.is_some() { RETRY_DELAY } else { REPEAT_INTERVAL }).await;
            }
        });
        Self { results, started: Instant::now(), _task: AbortOnDropHandle::new(task) }
    }

    pub(super) fn error(&self) -> Option<String> {
        self.results.borrow().last_error.clone()
    }

    /// Whether another node should try to move the address.
    pub(super) fn takeover_has_failed(&self) -> bool {
        self.results.borrow().takeover_has_failed(self.started.elapsed())
    }
}

/// A script with the programs that it has started.
struct ProcessGroup(Child);

impl Drop for ProcessGroup {
    fn drop(&mut self) {
        if let Some(group) = self.0.id().and_then(|id| Pid::from_raw(id.cast_signed())) {
            let _ = kill_process_group(group, Signal::KILL);
        }
    }
}

async fn run(program: &Path, address: Ipv4Addr) -> std::io::Result<()> {
    let child = Command::new(program).arg(address.to_string()).stdin(Stdio::null()).process_group(0).spawn()?;
    let status = timeout(TIMEOUT, ProcessGroup(child).0.wait()).await??;
    if status.success() { Ok(()) } else { Err(std::io::Error::other(status.to_string())) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_hook_that_has_never_succeeded_costs_the_address() {
        for (name, has_succeeded, fails, seconds, expected) in [
            ("the first failures", false, true, 14, false),
            ("only failures", false, true, 15, true),
            ("the first run is slow", false, false, 59, false),
            ("an outage of the provider's API", true, true, 600, false),
        ] {
            let results = HookResults { has_succeeded, last_error: fails.then(String::new) };
            assert_eq!(results.takeover_has_failed(Duration::from_secs(seconds)), expected, "{name}");
        }
    }
}
