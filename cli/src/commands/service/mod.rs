//! `skep service`.

mod change;
mod create;
mod failures;
mod flags;
mod history;
mod one_off;
mod port_forward;
mod pretty;
mod rebalance;
mod runs;
mod spec;
mod update;

use std::process::ExitCode;

use anyhow::{Context, Result, bail};
use clap::Subcommand;
use skep_client::services::ServiceSpecExt as _;
use skep_client::system::ObjectKind;
use skep_client::{Client, Filters, OrNone};
use skep_common::Hinted;
use skep_model::service::{Service, Updated};

use crate::ui::batch::{self, Outcomes};
use crate::ui::logs::{self, LogSource};
use crate::ui::output::{self, ListArgs, line};
use crate::ui::progress::{self, Changed, Operation, ProgressOutput};
use crate::ui::tasks::{self, PsArgs};
use pretty::Pretty;

/// Maximum attempts of an update that conflicts with concurrent changes of the service.
const MAX_ATTEMPTS: u32 = 10;

/// Manage swarm services
#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Create a new service
    Create(Box<create::Args>),
    /// List services
    #[command(visible_alias = "list")]
    Ls(ListArgs),
    /// List the tasks of one or more services
    Ps {
        #[command(flatten)]
        args: PsArgs,
        /// Names or IDs of the services
        #[arg(required = true)]
        services: Vec<String>,
    },
    /// Display detailed information on one or more services
    Inspect(Inspect),
    /// Fetch the logs of a service or task
    Logs {
        #[command(flatten)]
        flags: logs::Flags,
        /// Service or task
        target: String,
    },
    /// Forward local ports to a task of a service
    PortForward(port_forward::Args),
    /// Run a one-off command in a temporary task with the image and settings of a service
    Run(one_off::Args),
    /// Restart one or more services with a rolling update, keeping their image and settings
    Restart {
        #[command(flatten)]
        waiting: WaitFlags,
        /// Names or IDs of the services
        #[arg(required = true)]
        services: Vec<String>,
    },
    /// Scale one or multiple replicated services
    Scale(Scale),
    /// Update a service
    Update(Box<update::Args>),
    /// Show the revisions of a service, and what changed in each
    History {
        /// Print a line for each revision: json, or a template: '{{.Name}} {{.ChangedBy}}'
        #[arg(long)]
        format: Option<String>,
        /// Name or ID of the service
        service: String,
    },
    /// Show the recent task failures of a service, with their last log lines
    Failures(failures::Args),
    /// Show the schedule and the recent runs of a job
    Runs(runs::Args),
    /// Spread the tasks of services evenly over the nodes, for example after you add a node
    Rebalance(rebalance::Args),
    /// Revert changes to a service's configuration
    Rollback {
        #[command(flatten)]
        waiting: WaitFlags,
        /// Revision to roll back to, from `service history`, such as 7 or 7.1 (default: the previous one)
        #[arg(long, value_name = "REVISION")]
        to: Option<String>,
        /// Name or ID of the service
        service: String,
    },
    /// Remove one or more services
    #[command(visible_alias = "remove")]
    Rm {
        /// Names or IDs of the services
        #[arg(required = true)]
        services: Vec<String>,
    },
}

/// Flags for waiting until the service has converged.
#[derive(Debug, Clone, Copy, Default, clap::Args)]
pub(crate) struct WaitFlags {
    /// Exit immediately instead of waiting for the service to converge
    #[arg(short, long, num_args = 0..=1, default_missing_value = "true", default_value_t = false,
          require_equals = true, action = clap::ArgAction::Set)]
    detach: bool,
    /// Suppress progress output
    #[arg(short, long)]
    quiet: bool,
}

/// Flags of `inspect`.
#[derive(Debug, clap::Args)]
pub(crate) struct Inspect {
    /// Format output: 'json' or a template
    #[arg(short, long)]
    format: Option<String>,
    /// Print the information in a human friendly format
    #[arg(long)]
    pretty: bool,
    /// Names or IDs of the services
    #[arg(required = true)]
    services: Vec<String>,
}

/// Flags of `scale`.
#[derive(Debug, clap::Args)]
pub(crate) struct Scale {
    /// Exit immediately instead of waiting for the service to converge
    #[arg(short, long, num_args = 0..=1, default_missing_value = "true", default_value_t = false,
          require_equals = true, action = clap::ArgAction::Set)]
    detach: bool,
    /// Service and its new number of replicas (e.g. web=5)
    #[arg(required = true, value_name = "SERVICE=REPLICAS")]
    scales: Vec<String>,
}

/// Runs a command.
pub(crate) async fn run(client: &Client, command: Command) -> Result<ExitCode> {
    let done = match command {
        Command::Run(args) => return Box::pin(one_off::run(client, args)).await,
        Command::Restart { waiting, services } => restart(client, waiting, &services).await,
        Command::Create(args) => create::run(client, *args).await,
        Command::Ls(args) => crate::ui::services::print(client, args).await,
        Command::Ps { args, services } => ps(client, args, services).await,
        Command::Inspect(args) => inspect(client, args).await,
        Command::Logs { flags, target } => Box::pin(print_logs(client, &flags, &target)).await,
        Command::PortForward(args) => port_forward::run(client, &args).await,
        Command::Scale(args) => scale(client, args).await,
        Command::Update(args) => update::run(client, *args).await,
        Command::Failures(args) => failures::print(client, &args).await,
        Command::Runs(args) => runs::print(client, &args).await,
        Command::Rebalance(args) => rebalance::run(client, &args).await,
        Command::History { format, service } => history::print(client, &service, format.as_deref()).await,
        Command::Rollback { waiting, to, service } => rollback(client, waiting, to.as_deref(), &service).await,
        Command::Rm { services } => batch::change(&services, |name| client.services().remove(name)).await,
    };
    done.map(|()| ExitCode::SUCCESS)
}

/// Applies a change to a service, and prints the node's warnings. If the managers have modified the service in the
/// meantime, reads it again and retries.
async fn update_with_retry(
    client: &Client,
    reference: &str,
    change: impl AsyncFn(&Service) -> Result<Updated>,
) -> Result<Changed> {
    let is_conflict = |error: &anyhow::Error| error.downcast_ref().is_some_and(skep_client::Error::is_version_conflict);
    let mut attempts = 0;
    loop {
        let service = client.services().get(reference).await?;
        attempts += 1;
        match change(&service).await {
            Err(error) if is_conflict(&error) && attempts < MAX_ATTEMPTS => {}
            Err(error) => return Err(error),
            Ok(Updated { warnings, revision }) => {
                warn(warnings);
                // Revisions start at 1, and Docker's daemon reports none.
                return Ok(Changed { id: service.id, revision: (revision > 0).then_some(revision) });
            }
        }
    }
}

/// Prints the warnings of a response.
fn warn(warnings: Option<Vec<String>>) {
    for warning in warnings.unwrap_or_default() {
        output::warning(&warning);
    }
}

async fn wait(client: &Client, waiting: WaitFlags, service: &Changed, operation: Operation) -> Result<()> {
    if waiting.detach {
        return Ok(());
    }
    let output = if waiting.quiet { ProgressOutput::Nothing } else { ProgressOutput::Progress };
    progress::wait(client, service, output, operation).await
}

/// Reads several services, with Docker's error for a missing one.
async fn read_each<T>(services: &[String], read: impl AsyncFn(&str) -> skep_client::Result<T>) -> Outcomes<T> {
    Outcomes::read(services, async |name| batch::require(ObjectKind::Service, name, read(name).await)).await
}

async fn ps(client: &Client, args: PsArgs, services: Vec<String>) -> Result<()> {
    let batch = read_each(&services, async |name| client.services().get(name).await).await;
    if !batch.found.is_empty() {
        let filters = Filters::parse(&args.list.filters)?;
        let filters = batch.found.iter().fold(filters, |filters, service| filters.with("service", &service.id));
        tasks::print(client, &args, &filters).await?;
    }
    batch.finish()
}

async fn inspect(client: &Client, args: Inspect) -> Result<()> {
    if !args.pretty {
        return batch::inspect(client, ObjectKind::Service, &args.services, args.format.as_deref()).await;
    }
    let batch = read_each(&args.services, async |name| client.services().get_with_defaults(name).await).await;
    for service in &batch.found {
        line(Pretty { service, networks: &networks_of(client, service).await }.to_string())?;
    }
    batch.finish()
}

/// Names of a service's networks. If a network was removed, its id is shown.
async fn networks_of(client: &Client, service: &Service) -> Vec<String> {
    let attachments = service.spec.task_template.as_ref().and_then(|task| task.networks.as_deref()).unwrap_or_default();
    let mut names = Vec::new();
    for id in attachments.iter().map(|attachment| spec::text(&attachment.target)) {
        let name = client.networks().get(id).await.ok().and_then(|network| network.name);
        names.push(name.unwrap_or_else(|| id.to_owned()));
    }
    names
}

/// Prints the logs of a service; if there is no service with that name, of a task.
async fn print_logs(client: &Client, flags: &logs::Flags, target: &str) -> Result<()> {
    if let Some(service) = client.services().get(target).await.or_none()? {
        logs::print(client, &[LogSource::Service(&service)], flags).await
    } else if let Some(task) = client.tasks().get(target).await.or_none()? {
        logs::print(client, &[LogSource::Task(&task)], flags).await
    } else {
        bail!("no such task or service: {target}")
    }
}

async fn scale(client: &Client, args: Scale) -> Result<()> {
    let mut requested = Vec::new();
    for scale in &args.scales {
        let (service, replicas) =
            scale.split_once('=').with_context(|| format!("invalid scale specifier {scale:?}: write it like web=3"))?;
        let Ok(replicas) = replicas.parse::<u64>() else {
            bail!("{service}: invalid replicas value {replicas:?}: give a whole number, 0 or more");
        };
        requested.push((service, replicas));
    }
    let (mut scaled, mut failed) = (Vec::new(), Vec::new());
    for (service, replicas) in requested {
        match scale_one(client, service, replicas).await {
            Ok(id) => {
                line(format!("{service} scaled to {replicas}"))?;
                scaled.push((service, id));
            }
            Err(error) => failed.push((service, error)),
        }
    }
    for (name, service) in scaled.iter().filter(|_| !args.detach) {
        match progress::wait(client, service, ProgressOutput::Progress, Operation::Change).await {
            Err(error) if error.is::<progress::Interrupted>() => return Err(error),
            result => failed.extend(result.err().map(|error| (*name, error))),
        }
    }
    progress::join_errors(&failed)
}

async fn scale_one(client: &Client, reference: &str, replicas: u64) -> Result<Changed> {
    let scaled = async |service: &Service| {
        let mut spec = service.spec.clone();
        spec::set_replicas(&mut spec, replicas)?;
        Ok(client.services().update(service, &spec, false).await?)
    };
    update_with_retry(client, reference, scaled).await
}

/// Stops at the first failure, which the next service may share.
async fn restart(client: &Client, waiting: WaitFlags, services: &[String]) -> Result<()> {
    for name in services {
        let request = async |service: &Service| Ok(client.services().restart(service).await?);
        let changed = update_with_retry(client, name, request).await?;
        line(name)?;
        wait(client, waiting, &changed, Operation::Change).await?;
    }
    Ok(())
}

async fn rollback(client: &Client, waiting: WaitFlags, to: Option<&str>, reference: &str) -> Result<()> {
    let changed = start_rollback(client, to, reference).await?;
    line(reference)?;
    wait(client, waiting, &changed, Operation::Rollback).await
}

/// Returns a service to a revision, or to its previous specification.
async fn start_rollback(client: &Client, to: Option<&str>, reference: &str) -> Result<Changed> {
    let request = async |service: &Service| {
        let number = match to {
            Some(name) => Some(revision_number(client, service, name).await?),
            None => None,
        };
        Ok(client.services().rollback(service, number).await?)
    };
    update_with_retry(client, reference, request).await
}

/// The number that the API has for the revision which the history shows with this name.
async fn revision_number(client: &Client, service: &Service, name: &str) -> Result<u64> {
    let history = client.services().history(&service.id).await?;
    history.iter().find(|revision| revision.name == name).map(|revision| revision.revision).ok_or_else(|| {
        let service = service.spec.name();
        let hint = format!("\"skep service history {service}\" lists its revisions");
        Hinted::new(format!("service {service} does not have revision {name}"), hint).into()
    })
}
