//! Runs the commands of a backup in a container that uses the volume.

use std::time::Duration;

use skep_common::labels::BackupPlan;
use skep_engine::{ContainerInfo, Engine, Error, ExecConfig, Result};
use skep_runtime::ExecSpec;
use tokio::io::AsyncReadExt as _;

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
}

/// The container for the commands of a backup. `None`: there are no commands.
pub(crate) fn container(engine: &Engine, volume: &str, plan: &BackupPlan) -> Result<Option<String>> {
    if plan.before.is_empty() && plan.after.is_empty() {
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
    let args = ["/bin/sh", "-c", command].map(str::to_owned).to_vec();
    let program = ExecSpec { args, ..ExecSpec::default() };
    let config = ExecConfig { program, stdout: true, stderr: true, ..ExecConfig::default() };
    let id = engine.containers().create_exec(container, config)?;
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
    let output = String::from_utf8_lossy(&output).trim().to_owned();
    match engine.containers().inspect_exec(&id).await?.exit_code {
        Some(0) => Ok(()),
        Some(code) => Err(CommandError::Exit { code, output }),
        None => Err(CommandError::Interrupted),
    }
}
