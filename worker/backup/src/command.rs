//! Runs the commands of a backup in a container that uses the volume.

use std::io::{self, Read};
use std::time::Duration;

use bytes::{Buf as _, BytesMut};
use skep_common::frames::{self, Output};
use skep_common::labels::BackupPlan;
use skep_engine::{ContainerInfo, Engine, Error, ExecConfig, ExecStreams, Result};
use skep_proto::v1::{LocalContainer, VolumeOptions};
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
/// Bytes that are read from a process at once.
const READ_BYTES: usize = 64 << 10;
/// Labels with the name of a container's service.
const SERVICE_LABELS: [&str; 2] = ["com.docker.swarm.service.name", "com.docker.compose.service"];

/// Why a command has failed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum CommandError {
    #[error(transparent)]
    Engine(#[from] skep_engine::Error),
    #[error("timed out after {} hours", TIMEOUT.as_secs() / 3600)]
    Timeout,
    #[error("exit code {code}{}{output}", if output.is_empty() { "" } else { ": " })]
    Exit { code: i32, output: String },
    #[error("it was interrupted")]
    Interrupted,
    #[error(transparent)]
    Output(#[from] io::Error),
}

/// A plan without commands gets those in the mount labels of a running container. They say how to read that
/// application's data consistently, whichever repository or schedule the backup has.
pub(crate) fn with_defaults_of_mounts(engine: &Engine, volume: &str, plan: BackupPlan) -> BackupPlan {
    if plan.has_commands() {
        return plan;
    }
    let users = active_users(engine, volume);
    let mounts = users.iter().flat_map(|container| mount_options(&container.record, volume));
    let mut stated = mounts.filter_map(|options| BackupPlan::parse_any(&options.labels).ok());
    match stated.find(BackupPlan::has_commands) {
        Some(BackupPlan { before, after, archive, dump, container, .. }) => {
            let container = if plan.container.is_empty() { container } else { plan.container.clone() };
            BackupPlan { before, after, archive, dump, container, is_confined: true, ..plan }
        }
        None => plan,
    }
}

/// The running containers that mount a volume. A shell in a one-off task must not make the choice ambiguous.
fn active_users(engine: &Engine, volume: &str) -> Vec<ContainerInfo> {
    let mut users = engine.containers().running_users(volume);
    users.retain(|container| !container.record.spec.as_ref().is_some_and(|spec| spec.is_idle()));
    users
}

/// The container for the commands of a backup. `None`: there are no commands.
pub(crate) fn container(engine: &Engine, volume: &str, plan: &BackupPlan) -> Result<Option<String>> {
    if !plan.has_commands() {
        return Ok(None);
    }
    let mut users = active_users(engine, volume);
    users.retain(|container| may_run(&container.record, volume, plan));
    if !plan.container.is_empty() {
        users.retain(|container| is_named(container, &plan.container));
    }
    match users.as_slice() {
        [container] => Ok(Some(container.record.id.clone())),
        [] => {
            let named = if plan.container.is_empty() { String::new() } else { format!(" {}", plan.container) };
            let how = if plan.is_confined { " with these labels in its mount" } else { "" };
            Err(Error::Conflict(format!(
                "can't run the backup commands: no running container{named} uses volume {volume}{how}"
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

/// The options with which a container mounts a volume.
fn mount_options<'a>(container: &'a LocalContainer, volume: &'a str) -> impl Iterator<Item = &'a VolumeOptions> {
    let mounts = container.spec.iter().flat_map(|spec| &spec.mounts);
    mounts.filter(move |mount| mount.source == volume).filter_map(|mount| mount.volume.as_ref())
}

/// See [`BackupPlan::is_confined`].
fn may_run(container: &LocalContainer, volume: &str, plan: &BackupPlan) -> bool {
    !plan.is_confined || mount_options(container, volume).any(|options| plan.is_stated_by(&options.labels))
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

/// Runs a command with the container's shell. A timeout, `stop` or dropping the future kills the command and its child
/// processes.
///
/// # Errors
/// It can't be started, or ends with another exit code than 0. The text has the end of its output.
pub(crate) async fn run(
    engine: &Engine,
    container: &str,
    command: &str,
    stop: &CancellationToken,
) -> Result<(), CommandError> {
    let id = create(engine, container, command)?;
    let guard = engine.containers().guard_exec(&id)?;
    let streams = engine.containers().start_exec(&id, false, true, None, None).await?;
    let streams = streams.ok_or(CommandError::Interrupted)?;
    let output = stop.run_until_cancelled(tokio::time::timeout(TIMEOUT, end_of_output(streams))).await;
    guard.kill().await;
    let output = output.ok_or(CommandError::Interrupted)?.map_err(|_| CommandError::Timeout)?;
    check_exit(engine, &id, &output).await
}

/// Reads all output, and returns its last bytes.
async fn end_of_output(mut streams: ExecStreams) -> Vec<u8> {
    let (mut output, mut buffer) = (Vec::new(), vec![0; MAX_OUTPUT]);
    while let Ok(count @ 1..) = streams.read(&mut buffer).await {
        output.extend_from_slice(&buffer[..count]);
        output.drain(..output.len().saturating_sub(MAX_OUTPUT));
    }
    output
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
    let guard = engine.containers().guard_exec(&id)?;
    let streams = runtime.block_on(engine.containers().start_exec(&id, false, false, None, None))?;
    let streams = streams.ok_or(CommandError::Interrupted)?;
    let (deadline, stop) = (Instant::now() + TIMEOUT, stop.clone());
    let (received, content) = (BytesMut::new(), BytesMut::new());
    let mut output = Frames { streams, received, content, errors: Vec::new(), deadline, stop };
    // An archive may have padding after its end.
    let stored = store(&mut output).and_then(|()| io::copy(&mut output, &mut io::sink()));
    // Checked first, so that the exit code of the kill does not hide why the output was not stored.
    let exit = runtime.block_on(check_exit(engine, &id, &output.errors));
    runtime.block_on(guard.kill());
    match (exit, stored) {
        (Ok(()) | Err(CommandError::Interrupted), Err(error)) => Err(error.into()),
        (exit, _) => exit,
    }
}

/// Reads the standard output from the frames of a process.
struct Frames {
    streams: ExecStreams,
    /// The bytes that follow the current frame.
    received: BytesMut,
    /// What remains of that frame.
    content: BytesMut,
    /// The end of the standard error.
    errors: Vec<u8>,
    deadline: Instant,
    stop: CancellationToken,
}

impl Frames {
    async fn next(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        while self.content.is_empty() {
            let Some((stream, length)) = frames::first(&self.received).map_err(io::Error::other)? else {
                self.received.reserve(READ_BYTES);
                match self.streams.read_buf(&mut self.received).await? {
                    0 if self.received.is_empty() => return Ok(0),
                    0 => return Err(io::ErrorKind::UnexpectedEof.into()),
                    _ => continue,
                }
            };
            self.received.advance(frames::HEADER);
            let content = self.received.split_to(length);
            if stream == Output::Stdout {
                self.content = content;
            } else {
                self.errors.extend_from_slice(&content);
                self.errors.drain(..self.errors.len().saturating_sub(MAX_OUTPUT));
            }
        }
        let count = self.content.len().min(buffer.len());
        self.content.copy_to_slice(&mut buffer[..count]);
        Ok(count)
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

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use skep_common::labels::{BACKUP_DUMP, BACKUP_TARGET, Labels};
    use skep_proto::v1::{ContainerSpec, Mount};

    use super::*;

    #[test]
    fn commands_that_a_token_can_set_run_only_where_the_mount_has_them() {
        let dump = |command: &str| Labels::from([(BACKUP_DUMP.name.to_owned(), command.to_owned())]);
        let mut with_target = dump("id");
        with_target.insert(BACKUP_TARGET.name.to_owned(), "/backup".to_owned());
        for (of_volume, source, labels, expected) in [
            (dump("id"), "data", dump("id"), true),
            (dump("id"), "data", Labels::new(), false),
            (dump("id"), "data", dump("pg_dumpall"), false),
            (dump("id"), "other", dump("id"), false),
            (with_target, "data", Labels::new(), true),
        ] {
            let volume = Some(VolumeOptions { labels, ..VolumeOptions::default() });
            let mounts = vec![Mount { source: source.to_owned(), volume, ..Mount::default() }];
            let spec = Some(ContainerSpec { mounts, ..ContainerSpec::default() });
            let container = LocalContainer { spec, ..LocalContainer::default() };
            let plan = BackupPlan::parse_any(&of_volume).unwrap();
            assert_eq!(may_run(&container, "data", &plan), expected, "{container:?}");
        }
    }
}
