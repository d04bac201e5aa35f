//! Runs the administrator's program that tells a provider where the floating address is.

use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use rustix::process::{Pid, Signal, kill_process_group};
use tokio::process::{Child, Command};
use tokio::sync::watch;
use tokio::time::{sleep, timeout};
use tokio_util::task::AbortOnDropHandle;

/// The APIs of providers take some seconds, and limit the rate of calls.
const TIMEOUT: Duration = Duration::from_secs(60);
const RETRY_DELAY: Duration = Duration::from_secs(5);

/// Repeats the program until it succeeds. Dropping this value kills it, so that it can't undo the next holder's call.
pub(super) struct HookRun {
    error: watch::Receiver<Option<String>>,
    _task: AbortOnDropHandle<()>,
}

impl HookRun {
    pub(super) fn start(program: PathBuf, address: Ipv4Addr) -> Self {
        let (sender, error) = watch::channel(None);
        let task = tokio::spawn(async move {
            while let Err(error) = run(&program, address).await {
                tracing::warn!(program = %program.display(), %error, "the hook of the floating address failed");
                sender.send_replace(Some(format!("the hook {} fails: {error}", program.display())));
                sleep(RETRY_DELAY).await;
            }
            sender.send_replace(None);
        });
        Self { error, _task: AbortOnDropHandle::new(task) }
    }

    pub(super) fn error(&self) -> Option<String> {
        self.error.borrow().clone()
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
