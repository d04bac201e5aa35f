//! `skep run`, `start --attach`, `attach` and `exec`: the commands that connect to a process, and end with its exit
//! code.

use std::process::ExitCode;

use anyhow::{Result, ensure};
use skep_client::containers::{ContainerExt as _, WaitFor};
use skep_client::{Client, Connection};
use skep_common::phrases::{NO_SUCH_FILE, NOT_IN_PATH, PERMISSION_DENIED};
use skep_model::docker::{ContainerInspectResponse, ExecConfig};

use super::create::{self, Flags};
use crate::ui::output::{self, error_text, line};
use crate::ui::process::{self, EXIT_NOT_STARTED, ProcessFlags, exit_code};
use crate::ui::signals::Signals;
use crate::ui::terminal::{SessionEnd, attach_streams};

/// Flags of `run`.
#[derive(Debug, clap::Args)]
pub(crate) struct RunArgs {
    /// Run container in background and print container ID
    #[arg(short, long)]
    detach: bool,
    #[command(flatten)]
    flags: Box<Flags>,
}

/// Flags of `exec`.
#[derive(Debug, clap::Args)]
pub(crate) struct ExecArgs {
    /// Run command in the background
    #[arg(short, long)]
    detach: bool,
    /// Keep STDIN open even if not attached
    #[arg(short, long)]
    interactive: bool,
    /// Give extended privileges to the command
    #[arg(long)]
    privileged: bool,
    /// Allocate a pseudo-TTY
    #[arg(short, long)]
    tty: bool,
    #[command(flatten)]
    process: ProcessFlags,
    /// Container, task (web.1) or service. For a service, its first running task is used
    container: String,
    /// Command and its arguments
    #[arg(required = true, trailing_var_arg = true, allow_hyphen_values = true)]
    command: Vec<String>,
}

/// Creates and starts a container.
pub(super) async fn run(client: &Client, RunArgs { detach, flags }: RunArgs) -> Result<ExitCode> {
    let not_run = |error: anyhow::Error| {
        output::note(format!("skep: {}", error_text(&error)));
        let text = error.to_string();
        let code = match () {
            () if NOT_IN_PATH.is_in(&text) || NO_SUCH_FILE.is_in(&text) => 127,
            () if PERMISSION_DENIED.is_in(&text) => 126,
            () => EXIT_NOT_STARTED,
        };
        Ok(ExitCode::from(code))
    };
    let (input, end) = (flags.interactive(), if flags.rm { WaitFor::Removed } else { WaitFor::NextExit });
    let id = match create::container(client, *flags, !detach).await {
        Ok(id) => id,
        Err(error) => return not_run(error),
    };
    if detach {
        return match client.containers().start(&id).await {
            Ok(()) => line(id).map(|()| ExitCode::SUCCESS),
            Err(error) => not_run(error.into()),
        };
    }
    start(client, &id, input, end).await.or_else(not_run)
}

/// Starts a container and attaches to it.
pub(super) async fn start(client: &Client, container: &str, input: bool, end: WaitFor) -> Result<ExitCode> {
    let api = client.containers();
    let container = api.get(container).await?;
    let connection = api.attach(container.id(), input).await?;
    // Wait before the start, because the container may be removed immediately after it exits.
    let exit = api.wait(container.id(), end).await?;
    let signals = Signals::catch()?;
    api.start(container.id()).await?;
    let session = follow(client, &container, connection, input, exit);
    signals.forward_during(session, async |signal| api.kill(container.id(), signal).await).await
}

/// Attaches to a container that runs.
pub(super) async fn running(client: &Client, container: &str, input: bool) -> Result<ExitCode> {
    let api = client.containers();
    let container = api.get(container).await?;
    ensure!(container.is_running(), "You cannot attach to a container that is not running, start it first");
    let input = input && container.has_stdin();
    let connection = api.attach(container.id(), input).await?;
    let exit = api.wait(container.id(), WaitFor::NotRunning).await?;
    follow(client, &container, connection, input, exit).await
}

/// Copies the streams of a container's main process until it exits or the user detaches.
async fn follow(
    client: &Client,
    container: &ContainerInspectResponse,
    connection: Connection,
    input: bool,
    exit: impl Future<Output = skep_client::Result<i64>>,
) -> Result<ExitCode> {
    let resize = async |size| client.containers().resize(container.id(), size).await;
    Ok(match attach_streams(connection, input, container.has_tty(), resize).await? {
        SessionEnd::Detached => ExitCode::SUCCESS,
        SessionEnd::Closed => exit_code(exit.await?),
    })
}

/// Runs another process in a container.
pub(super) async fn exec(client: &Client, args: ExecArgs) -> Result<ExitCode> {
    let config = ExecConfig {
        tty: Some(args.tty),
        privileged: Some(args.privileged),
        attach_stdin: Some(args.interactive && !args.detach),
        ..args.process.config(args.command)
    };
    if args.detach {
        let id = client.execs().create(&args.container, &config).await?;
        client.execs().start_detached(&id).await?;
        return Ok(ExitCode::SUCCESS);
    }
    Ok(process::run(client, &args.container, config, None).await?.unwrap_or(ExitCode::SUCCESS))
}
