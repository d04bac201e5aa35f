//! Runs the commands of a backup in a container that uses the volume.

use std::io::{self, Read};
use std::time::Duration;

use skep_common::labels::BackupPlan;
use skep_engine::{ContainerInfo, Engine, Error, ExecConfig, ExecStreams, Result};
use skep_runtime::ExecSpec;
use tokio::io::AsyncReadExt as _;
use tokio::runtime::Handle;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use crate::history::PendingCommand;

/// Maximum time of a command: the dump of a large database takes hours.
const TIMEOUT: Duration = Duration::from_secs(12 * 3600);
/// Bytes at the end of the output that an error contains.
const MAX_OUTPUT: usize = 2000;
/// Labels with the name of a container's service.
const SERVICE_LABELS: [&str; 2] = ["com.docker.swarm.service.name", "com.docker.compose.service"];

/// Why a command has failed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum CommandError {
    #[error(transparent)]
    Engine(#[from] skep_engine::Error),
    #[error("it did not end within {} hours", TIMEOUT.as_secs() / 3600)]
    Timeout,
    #[error("exit code {code}: {output}")]
    Exit { code: i32, output: String },
    #[error("it was interrupted")]
    Interrupted,
    #[error(transparent)]
    Output(#[from] io::Error),
}

/// The container for the commands of a backup. `None`: there are no commands.
pub(crate) fn container(engine: &Engine, volume: &str, plan: &BackupPlan) -> Result<Option<String>> {
    if !plan.has_commands() {
        return Ok(None);
    }
    let mut users = engine.containers().running_users(volume);
    // Someone's shell in a one-off task must not make the choice ambiguous.
    users.retain(|container| !container.record.spec.as_ref().is_some_and(|spec| spec.is_idle()));
    if !plan.container.is_empty() {
        users.retain(|container| is_named(container, &plan.container));
    }
    match users.as_slice() {
        [container] => Ok(Some(container.record.id.clone())),
        [] => {
            let named = if plan.container.is_empty() { String::new() } else { format!(" {}", plan.container) };
            Err(Error::Conflict(format!(
                "no running container{named} uses volume {volume}, so the commands of its backup can't run"
            )))
        }
        several => {
            let names: Vec<&str> = several.iter().map(|container| container.record.name.as_str()).collect();
            let names = names.join(", ");
            Err(Error::conflict(
                format!("several containers use volume {volume} ({names})"),
                "choose one with --container",
            ))
        }
    }
}

/// The container for a command that an earlier daemon did not run: the same one, or its successor. `None`: none runs.
pub(crate) fn container_of_pending(engine: &Engine, volume: &str, pending: &PendingCommand) -> Option<String> {
    let mut ids = engine.containers().running_users(volume).into_iter().map(|user| user.record.id.clone());
    ids.find(|id| *id == pending.container_id).or_else(|| {
        let (after, wanted) = (pending.command.clone(), pending.container.clone());
        container(engine, volume, &BackupPlan { after, container: wanted, ..BackupPlan::default() }).ok()?
    })
}

/// Whether a user means this container: by its name, its id or its service.
fn is_named(container: &ContainerInfo, wanted: &str) -> bool {
    let labels = container.record.spec.as_ref().map(|spec| &spec.labels);
    let service = |label: &str| labels.and_then(|labels| labels.get(label)).is_some_and(|name| name == wanted);
    container.record.name == wanted
        || container.record.id.starts_with(wanted)
        || SERVICE_LABELS.into_iter().any(service)
}

/// Runs a command with the container's shell.
///
/// # Errors
/// It can't be started, or ends with another exit code than 0. The text has the end of its output.
pub(crate) async fn run(engine: &Engine, container: &str, command: &str) -> Result<(), CommandError> {
    let id = create(engine, container, command)?;
    let streams = engine.containers().start_exec(&id, false, true, None, None).await?;
    let (mut output, mut buffer) = (Vec::new(), vec![0; MAX_OUTPUT]);
    if let Some(mut streams) = streams {
        let read = async {
            while let Ok(count @ 1..) = streams.read(&mut buffer).await {
                output.extend_from_slice(&buffer[..count]);
                output.drain(..output.len().saturating_sub(MAX_OUTPUT));
            }
        };

        tokio::time::timeout(TIMEOUT, read).await.map_err(|_| CommandError::Timeout)?;
    }
    check_exit(engine, &id, &output).await
}

fn create(engine: &Engine, container: &str, command: &str) -> Result<String> {
    let args = ["/bin/sh", "-c", command].map(str::to_owned).to_vec();
    let program = ExecSpec { args, ..ExecSpec::default() };
    let config = ExecConfig { program, stdout: true, stderr: true, ..ExecConfig::default() };
    engine.containers().create_exec(container, config)
}

async fn check_exit(engine: &Engine, id: &str, output: &[u8]) -> Result<(), CommandError> {
    let output = String::from_utf8_lossy(output).trim().to_owned();
    match engine.containers().inspect_exec(id).await?.exit_code {
        Some(0) => Ok(()),
        Some(code) => Err(CommandError::Exit { code, output }),
        None => Err(CommandError::Interrupted),
    }
}

/// Like [`run`], but passes the standard output to `store`. Blocks.
pub(crate) fn capture(
    engine: &Engine,
    container: &str,
    command: &str,
    stop: &CancellationToken,
    store: impl FnOnce(&mut dyn Read) -> io::Result<()>,
) -> Result<(), CommandError> {
    let (id, runtime) = (create(engine, container, command)?, Handle::current());
    let streams = runtime.block_on(engine.containers().start_exec(&id, false, false, None, None))?;
    let streams = streams.ok_or(CommandError::Interrupted)?;
    let (deadline, stop) = (Instant::now() + TIMEOUT, stop.clone());
    let mut output = Frames { streams, left: 0, is_error: false, errors: Vec::new(), deadline, stop };
    // An archive may have padding after its end.
    let stored = store(&mut output).and_then(|()| io::copy(&mut output, &mut io::sink()));
    match (runtime.block_on(check_exit(engine, &id, &output.errors)), stored) {
        (Ok(()) | Err(CommandError::Interrupted), Err(error)) => Err(error.into()),
        (exit, _) => exit,
    }
}

/// Reads the standard output from the frames of a process. Each has a header with its stream and its length.
struct Frames {
    streams: ExecStreams,
    /// The bytes that remain of the current frame.
    left: usize,
    /// That frame is of the standard error.
    is_error: bool,
    /// The end of the standard error.
    errors: Vec<u8>,
    deadline: Instant,
    stop: CancellationToken,
}

impl Frames {
    async fn next(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        while !buffer.is_empty() {
            if self.left == 0 {
                let mut start = [0; 4];
                if self.streams.read(&mut start[..1]).await? == 0 {
                    break;
                }
                self.streams.read_exact(&mut start[1..]).await?;
                (self.is_error, self.left) = (start[0] != 1, self.streams.read_u32().await? as usize);
                continue;
            }
            let count = self.left.min(buffer.len());
            self.left -= self.streams.read_exact(&mut buffer[..count]).await?;
            if !self.is_error {
                return Ok(count);
            }
            self.errors.extend_from_slice(&buffer[..count]);
            self.errors.drain(..self.errors.len().saturating_sub(MAX_OUTPUT));
        }
        Ok(0)
    }
}

impl Read for Frames {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let (stop, deadline) = (self.stop.clone(), self.deadline);
        match Handle::current().block_on(stop.run_until_cancelled(tokio::time::timeout_at(deadline, self.next(buffer))))
        {
            Some(Ok(read)) if Instant::now() < deadline => read,
            Some(_) => Err(io::Error::other(CommandError::Timeout)),
            None => Err(io::Error::other(CommandError::Interrupted)),
        }
    }
}
