//! Opens a shell in a container. It runs `skep exec` as a child, because that command reads its input on a thread that
//! only ends with its process.

use std::io::{self, Write};
use std::process::Stdio;
use std::time::Duration;

use skep_terminal::SavedModes;
use tokio::io::AsyncReadExt;
use tokio::process::Command;

use crate::Config;

/// It hides the status of the user's last command, so a failure means that there was no shell.
const SCRIPT: &str = "if command -v bash >/dev/null; then bash; else sh; fi; exit 0";
/// The statuses of `exec` for a program that can't be run or found.
const NO_PROGRAM: [i32; 2] = [126, 127];
/// Enough for an error with its hint.
const MAX_MESSAGE: u64 = 4096;
/// The message is complete when the child ends, but a background process of `ssh` may keep the pipe open.
const MESSAGE_TIMEOUT: Duration = Duration::from_millis(200);

/// A running container.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct ShellTarget {
    /// The name for people, without control characters.
    pub(crate) name: String,
    /// What the API accepts.
    pub(crate) container: String,
}

/// Why there was no shell.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Error {
    #[error("no shell: `skep exec` can't be run: {0}")]
    Child(#[from] io::Error),
    #[error("no shell: {0}")]
    Exec(String),
    #[error("no shell: the image of {0} has no `sh`")]
    Missing(String),
}

/// Returns when the shell ends. A cancelled call kills the child and restores the terminal.
pub(crate) async fn run(config: &Config, target: &ShellTarget) -> Result<(), Error> {
    let _modes = SavedModes::new()?;
    writeln!(io::stdout(), "Shell in {}. `exit` returns to skep top.", target.name)?;
    let mut child = Command::new(&config.binary)
        .args(&config.node_flags)
        .args(["--color=never", "exec", "--interactive", "--tty", "--", &target.container, "sh", "-c", SCRIPT])
        .stderr(Stdio::piped())
        .kill_on_drop(true)
        .spawn()?;
    let status = child.wait().await?;
    let mut message = Vec::new();
    if let Some(errors) = child.stderr.take() {
        // Ignored: what was read until then is the message.
        let _ = tokio::time::timeout(MESSAGE_TIMEOUT, errors.take(MAX_MESSAGE).read_to_end(&mut message)).await;
    }
    match String::from_utf8_lossy(&message).trim().trim_start_matches("Error: ") {
        "" if status.code().is_some_and(|code| NO_PROGRAM.contains(&code)) => Err(Error::Missing(target.name.clone())),
        message if status.success() || message.is_empty() => Ok(()),
        message => Err(Error::Exec(skep_common::inline_hints(message))),
    }
}
