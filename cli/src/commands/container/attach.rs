//! `skep run`, `start --attach`, `attach` and `exec`: the commands that connect to a process, and end with its exit
//! code.

use std::process::ExitCode;

use anyhow::{Result, anyhow, ensure};
use skep_client::containers::{ContainerExt as _, WaitFor};
use skep_client::{Client, Connection};
use skep_common::Hinted;
use skep_common::phrases::{NO_SUCH_FILE, NOT_IN_PATH, PERMISSION_DENIED};
use skep_model::docker::{ContainerInspectResponse, ExecConfig};

use super::create::{self, Flags};
use crate::ui::output::{self, error_text, line};
use crate::ui::terminal::{SessionEnd, attach_streams};

/// Exit code if a container could not be started.
const EXIT_NOT_STARTED: u8 = 125;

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
    /// Set environment variables
    #[arg(short, long)]
    env: Vec<String>,
    /// Keep STDIN open even if not attached
    #[arg(short, long)]
    interactive: bool,
    /// Give extended privileges to the command
    #[arg(long)]
    privileged: bool,
    /// Allocate a pseudo-TTY
    #[arg(short, long)]
    tty: bool,
    /// Username or UID (format: <name|uid>[:<group|gid>])
    #[arg(short, long, default_value = "")]
    user: String,
    /// Working directory inside the container
    #[arg(short, long, default_value = "")]
    workdir: String,
    /// Container, task (web.1), or a service with one running task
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
    api.start(container.id()).await?;
    follow(client, &container, connection, input, exit).await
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
    let (api, attached) = (client.execs(), !args.detach);
    // A short program would end before the first resize.
    let size = rustix::termios::tcgetwinsize(std::io::stdout()).ok().filter(|_| args.tty);
    let config = ExecConfig {
        cmd: Some(args.command),
        env: Some(args.env),
        user: Some(args.user),
        working_dir: Some(args.workdir),
        tty: Some(args.tty),
        console_size: size.map(|size| vec![size.ws_row.into(), size.ws_col.into()]),
        privileged: Some(args.privileged),
        attach_stdin: Some(args.interactive && attached),
        attach_stdout: Some(attached),
        attach_stderr: Some(attached),
        ..ExecConfig::default()
    };
    let id = api.create(&args.container, &config).await?;
    if args.detach {
        api.start_detached(&id).await?;
        return Ok(ExitCode::SUCCESS);
    }
    let connection = api.start(&id, args.tty).await?;
    Ok(match attach_streams(connection, args.interactive, args.tty, async |size| api.resize(&id, size).await).await? {
        SessionEnd::Detached => ExitCode::SUCCESS,
        SessionEnd::Closed => exit_code(api.get(&id).await?.exit_code.ok_or_else(|| {
            anyhow!(Hinted::new(
                format!("the connection to {} was lost before the end of the process", args.container),
                "the process may still run; check that before you start it again"
            ))
        })?),
    })
}

fn exit_code(code: i64) -> ExitCode {
    ExitCode::from(u8::try_from(code).unwrap_or(EXIT_NOT_STARTED))
}
