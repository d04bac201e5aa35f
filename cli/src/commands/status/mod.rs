//! `skep status`: what is not healthy in the cluster, why, and which command helps. The managers decide that; this
//! shows it.

mod text;

use std::process::ExitCode;

use anyhow::{Result, bail};
use skep_client::nodes::NodeExt as _;
use skep_client::{Client, OrNone as _};
use skep_model::conditions::ConditionKind::{NetworkError, OverlayDown};
use skep_model::conditions::HealthReport;
use skep_model::docker::TaskState;
use skep_model::task::Task;

use crate::ui::{changes, human, output, table};

/// The length of ids in lists. A shorter start of an id could be, by chance, the name of a service that no longer
/// exists.
const MIN_PREFIX: usize = 12;

/// Flags of `status`.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// List all problems, even if they don't fit on the screen
    #[arg(short, long)]
    all: bool,
    /// Format output: json, or a template: '{{.Healthy}}'
    #[arg(long)]
    format: Option<String>,
    /// Name of a node, service, stack, volume, task or network (default: the whole cluster)
    name: Option<String>,
}

/// Prints the state of the cluster, or of one object. Succeeds only if nothing is wrong.
pub(crate) async fn run(client: &Client, args: Args) -> Result<ExitCode> {
    let is_healthy = match &args.name {
        None => print(client, client.swarm().health().await?, &args).await?,
        Some(name) => match client.swarm().health_of(name).await.or_none()? {
            Some(report) => print(client, report, &args).await?,
            None => print_other(client, name, &args).await?,
        },
    };
    Ok(if is_healthy { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

async fn print(client: &Client, mut report: HealthReport, args: &Args) -> Result<bool> {
    if let Some(format) = &args.format {
        table::items(std::slice::from_ref(&report), format)?;
        return Ok(report.healthy);
    }
    if let Some(failure) = report.last_failure.as_mut().filter(|_| args.name.is_some() && report.current) {
        // Only the list of failures has their output. The report is complete without it.
        let failures = client.services().failures(&failure.service).await.unwrap_or_default();
        if let Some(same) = failures.into_iter().find(|other| other.task_id == failure.task_id) {
            *failure = same;
        }
    }
    output::text(&text::report(&report, changes::width(), args.all))?;
    Ok(report.healthy)
}

/// Describes a task or a network. They have no conditions of their own, and suffer from those of other objects.
async fn print_other(client: &Client, name: &str, args: &Args) -> Result<bool> {
    // Also says whether the daemon has conditions at all.
    let mut swarm = client.swarm().health().await?;
    if !swarm.current || args.format.is_some() {
        bail!("no such node, service, stack or volume: {name}");
    }
    let may_be_id = name.len() >= MIN_PREFIX;
    if (may_be_id || name.contains('.'))
        && let Some(task) = client.tasks().get(name).await.or_none()?
    {
        return print_task(client, name, &task, args).await;
    }
    let network = client.networks().get_verbose(name).await.or_none()?;
    let Some(network) = network.filter(|found| may_be_id || found.name.as_deref() == Some(name)) else {
        bail!("no such node, service, stack, volume, task or network: {name}");
    };
    let services = network.services.map_or(0, |services| services.len());
    output::line(format!("network {name} is used by {}", human::count(services as u64, "service")))?;
    let is_overlay = network.driver.as_deref() == Some("overlay");
    swarm.conditions.retain(|found| is_overlay && matches!(found.kind, OverlayDown | NetworkError));
    swarm.omitted = 0;
    output::text(&text::conditions(&swarm, changes::width(), args.all))?;
    Ok(swarm.conditions.is_empty())
}

async fn print_task(client: &Client, name: &str, task: &Task, args: &Args) -> Result<bool> {
    let node = if task.node_id.is_empty() { None } else { client.nodes().get(&task.node_id).await.or_none()? };
    let place = node.map(|node| format!(" on node {}", node.hostname())).unwrap_or_default();
    let (state, error) = (task.status.state, &task.status.err);
    let separator = if error.is_empty() { "" } else { ": " };
    output::line(format!("task {name} is {state}{place}{separator}{error}"))?;
    let service = client.swarm().health_of(&task.service_id).await.or_none()?;
    if let Some(service) = service.filter(|service| !service.healthy) {
        output::text(&text::conditions(&service, changes::width(), args.all))?;
        return Ok(false);
    }
    Ok(error.is_empty() && matches!(state, TaskState::RUNNING | TaskState::COMPLETE | TaskState::SHUTDOWN))
}
