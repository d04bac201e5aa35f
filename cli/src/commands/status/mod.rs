//! `skep status`: what is not healthy in the cluster, why, and which command helps. The managers decide that; this shows it.

mod text;

use std::process::ExitCode;

use anyhow::{Result, bail};
use skep_client::nodes::NodeExt as _;
use skep_client::{Client, OrNone as _};
use skep_model::conditions::HealthReport;
use skep_model::docker::TaskState;
use skep_model::task::Task;

use crate::ui::{changes, human, output};

/// Flags of `status`.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// List all problems, instead of those that fit on a screen
    #[arg(short, long)]
    all: bool,
    /// Format output: json, or a template: '{{.Healthy}}'
    #[arg(long)]
    format: Option<String>,
    /// Node, service, stack, volume, task or network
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
        output::items(std::slice::from_ref(&report), format)?;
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

/// Describes a task or a network. They have no conditions.
async fn print_other(client: &Client, name: &str, args: &Args) -> Result<bool> {
    // Also says whether the daemon has conditions at all.
    if !client.swarm().health().await?.current || args.format.is_some() {
        bail!("no node, service, stack or volume is called {name}");
    }
    if let Some(task) = client.tasks().get(name).await.or_none()? {
        return print_task(client, name, &task).await;
    }
    let Some(network) = client.networks().get_verbose(name).await.or_none()? else {
        bail!("no node, service, stack, volume, task or network is called {name}");
    };
    let services = network.services.map_or(0, |services| services.len());
    output::line(format!("network {name} is used by {}", human::count(services as u64, "service")))?;
    Ok(true)
}

async fn print_task(client: &Client, name: &str, task: &Task) -> Result<bool> {
    let node = if task.node_id.is_empty() { None } else { client.nodes().get(&task.node_id).await.or_none()? };
    let place = node.map(|node| format!(" on node {}", node.hostname())).unwrap_or_default();
    let (state, error) = (task.status.state, &task.status.err);
    let separator = if error.is_empty() { "" } else { ": " };
    output::line(format!("task {name} is {state}{place}{separator}{error}"))?;
    Ok(error.is_empty() && matches!(state, TaskState::RUNNING | TaskState::COMPLETE | TaskState::SHUTDOWN))
}
