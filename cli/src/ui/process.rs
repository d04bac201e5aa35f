//! Runs another process in a container with the CLI's streams, for `exec` and `service run`.

use std::process::ExitCode;

use anyhow::Result;
use skep_client::Client;
use skep_common::Hinted;
use skep_model::docker::ExecConfig;

use crate::flags::parse;
use crate::ui::signals::Signals;
use crate::ui::terminal::{SessionEnd, attach_streams};

/// Exit code if a container could not be started.
pub(crate) const EXIT_NOT_STARTED: u8 = 125;

/// Flags for the environment of a process.
#[derive(Debug, clap::Args)]
pub(crate) struct ProcessFlags {
    /// Set environment variables
    #[arg(short, long)]
    env: Vec<String>,
    /// Username or UID (format: <name|uid>[:<group|gid>])
    #[arg(short, long, default_value = "")]
    user: String,
    /// Working directory inside the container
    #[arg(short, long, default_value = "")]
    workdir: String,
}

impl ProcessFlags {
    /// A process with these flags, and without streams.
    pub(crate) fn config(self, command: Vec<String>) -> ExecConfig {
        let Self { env, user, workdir } = self;
        ExecConfig {
            cmd: Some(command),
            env: Some(env.into_iter().map(parse::with_value).collect()),
            user: Some(user),
            working_dir: Some(workdir),
            ..ExecConfig::default()
        }
    }
}

/// Runs a process until it ends, and returns its exit code. `None`: the user has detached. The process gets the
/// `signals`.
pub(crate) async fn run(
    client: &Client,
    container: &str,
    config: ExecConfig,
    signals: Option<Signals>,
) -> Result<Option<ExitCode>> {
    let (api, tty, input) = (client.execs(), config.tty == Some(true), config.attach_stdin == Some(true));
    // A short program would end before the first resize.
    let size = skep_terminal::size().filter(|_| tty);
    let config = ExecConfig {
        console_size: size.map(|size| vec![size.rows.into(), size.columns.into()]),
        attach_stdout: Some(true),
        attach_stderr: Some(true),
        ..config
    };
    let id = api.create(container, &config).await?;
    let connection = api.start(&id, tty).await?;
    let session = attach_streams(connection, input, tty, async |size| api.resize(&id, size).await);
    let end = match signals {
        Some(signals) => signals.forward_during(session, async |signal| api.kill(&id, signal).await).await?,
        None => session.await?,
    };
    if end == SessionEnd::Detached {
        return Ok(None);
    }
    // An error of the connection would read as if the process had not started.
    let code = api.get(&id).await.ok().and_then(|exec| exec.exit_code).ok_or_else(|| {
        Hinted::new(
            format!("the connection to {container} was lost before the end of the process"),
            "the process may still run; check that before you start it again",
        )
    })?;
    Ok(Some(exit_code(code)))
}

/// The exit code of the CLI for that of a process.
pub(crate) fn exit_code(code: i64) -> ExitCode {
    ExitCode::from(u8::try_from(code).unwrap_or(EXIT_NOT_STARTED))
}
