//! `skep service run`: runs one command in a new task of a service.

use std::io::IsTerminal as _;
use std::pin::pin;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use futures::StreamExt as _;
use skep_client::{Client, Messages};
use skep_common::text;
use skep_model::docker::ExecConfig;
use skep_model::service::OneOffStatus;

use crate::ui::output;
use crate::ui::process::{self, ProcessFlags};
use crate::ui::signals::Signals;

/// The most characters of a reason for waiting.
const MAX_REASON: usize = 300;
/// The exit code of a command whose task was stopped, or that was killed otherwise.
const EXIT_KILLED: u8 = 137;
/// How long the client then waits for the reason. The manager polls the task each second.
const REASON_TIMEOUT: Duration = Duration::from_secs(2);

/// Flags of `service run`.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    #[command(flatten)]
    process: ProcessFlags,
    /// Has no effect: the command always gets STDIN
    #[arg(short, long, hide = true)]
    interactive: bool,
    /// Allocate a pseudo-TTY (default: if STDIN and STDOUT are terminals)
    #[arg(short, long)]
    tty: bool,
    /// Do not allocate a pseudo-TTY
    #[arg(short = 'T', long, conflicts_with = "tty")]
    no_tty: bool,
    /// Name or ID of the service
    service: String,
    /// Command and its arguments. The ENTRYPOINT of the image is not used
    #[arg(required = true, trailing_var_arg = true, allow_hyphen_values = true)]
    command: Vec<String>,
}

/// Runs the command, and returns its exit code.
pub(super) async fn run(client: &Client, args: Args) -> Result<ExitCode> {
    let Args { process, interactive: _, tty, no_tty, service, command } = args;
    let mut task = client.services().run(&service).await?;
    let container = started(&mut task).await.with_context(|| format!("no task of service {service} could start"))?;
    let has_terminal = std::io::stdin().is_terminal() && std::io::stdout().is_terminal();
    let config =
        ExecConfig { tty: Some(tty || has_terminal && !no_tty), attach_stdin: Some(true), ..process.config(command) };
    let mut lost = pin!(async {
        loop {
            if let Err(error) = next(&mut task).await {
                break error;
            }
        }
    });
    let session = process::run(client, &container, config, Some(Signals::catch()?));
    let code = tokio::select! {
        biased;
        ended = session => ended?.context("the command is being stopped because you detached from it")?,
        error = &mut lost => return Err(error.context("the command was interrupted, but its container may keep running for up to a minute")),
    };
    if code == ExitCode::from(EXIT_KILLED)
        && let Ok(reason) = tokio::time::timeout(REASON_TIMEOUT, lost).await
    {
        output::note(output::error_text(&reason));
    }
    Ok(code)
}

/// Waits until the task runs, and returns its container.
async fn started(task: &mut Messages<OneOffStatus>) -> Result<String> {
    let mut shown = String::new();
    loop {
        let OneOffStatus { container, waiting, .. } = next(task).await?;
        if !container.is_empty() {
            return Ok(container);
        }
        if !waiting.is_empty() && waiting != shown {
            output::note(text::line(&waiting, MAX_REASON));
            shown = waiting;
        }
    }
}

/// The next status of a task that has not ended.
async fn next(task: &mut Messages<OneOffStatus>) -> Result<OneOffStatus> {
    let status = task.next().await.context("the manager stopped")??;
    if !status.error.is_empty() {
        bail!(status.error);
    }
    Ok(status)
}
