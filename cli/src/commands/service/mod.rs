//! `skep service`.

mod change;
mod create;
mod flags;
mod history;
pub(crate) mod port_forward;
mod pretty;
mod rebalance;
pub(crate) mod runs;
mod update;

use std::process::ExitCode;

use anyhow::{Context, Result, bail};
use clap::Subcommand;
use serde_json::{Value, json};

use crate::client::{Client, Untyped, escape, filters, is_not_found, is_version_conflict};
use crate::commands::task;
use crate::ui::output::{self, List, ListArgs, error_text, line, note};
use crate::ui::progress::{Operation, ProgressOutput};
use crate::ui::{human, logs, progress};
use crate::value::At;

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
        args: task::PsArgs,
        /// Services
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
    /// Forward ports of this machine to one task of a service
    PortForward(port_forward::Args),
    /// Scale one or multiple replicated services
    Scale(Scale),
    /// Update a service
    Update(Box<update::Args>),
    /// Show the last specifications of a service, and what changed
    History {
        /// Service
        service: String,
    },
    /// Show the schedule of a job and its last runs
    Runs(runs::Args),
    /// Spread the tasks of services over the nodes again, for example after nodes joined
    Rebalance(rebalance::Args),
    /// Revert changes to a service's configuration
    Rollback {
        #[command(flatten)]
        waiting: WaitFlags,
        /// Revision from `service history` (default: the previous one)
        #[arg(long, value_name = "REVISION")]
        to: Option<u64>,
        /// Service
        service: String,
    },
    /// Remove one or more services
    #[command(visible_alias = "remove")]
    Rm {
        /// Services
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
    /// Services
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
    /// SERVICE=REPLICAS
    #[arg(required = true, value_name = "SERVICE=REPLICAS")]
    scales: Vec<String>,
}

/// Runs a command.
pub(crate) async fn run(client: &Client, command: Command) -> Result<ExitCode> {
    match command {
        Command::Create(args) => create::run(client, *args).await?,
        Command::Ls(args) => ls(client, args).await?,
        Command::Ps { args, services } => ps(client, args, services).await?,
        Command::Inspect(args) => inspect(client, args).await?,
        Command::Logs { flags, target } => print_logs(client, &flags, &target).await?,
        Command::PortForward(args) => port_forward::run(client, &args).await?,
        Command::Scale(args) => scale(client, args).await?,
        Command::Update(args) => update::run(client, *args).await?,
        Command::Runs(args) => runs::print(client, &args).await?,
        Command::Rebalance(args) => rebalance::run(client, &args).await?,
        Command::History { service } => history::print(client, &service).await?,
        Command::Rollback { waiting, to, service } => rollback(client, waiting, to, &service).await?,
        Command::Rm { services } => {
            let mut failed = Vec::new();
            for service in services {
                match client.delete(&format!("/services/{}", escape(&service)), &[]).await {
                    Ok(_) => line(&service)?,
                    Err(error) => failed.push(error_text(&error)),
                }
            }
            output::join_errors(failed)?;
        }
    }
    Ok(ExitCode::SUCCESS)
}

/// Finds a service by id, prefix or name.
async fn find(client: &Client, reference: &str) -> Result<Value> {
    client.get(&format!("/services/{}", escape(reference)), &[]).await
}

/// A service after a change.
#[derive(Debug, Clone)]
pub(crate) struct Changed {
    pub(crate) id: String,
    /// The revision that the change made; 0: not known.
    pub(crate) revision: i64,
}

/// Applies a change to a service, which returns the new revision. If the managers have modified the service in the meantime, reads it
/// again and retries.
pub(crate) async fn update_with_retry(
    client: &Client,
    reference: &str,
    change: impl AsyncFn(&Value) -> Result<i64>,
) -> Result<Changed> {
    let mut attempts = 0;
    loop {
        let service = find(client, reference).await?;
        attempts += 1;
        match change(&service).await {
            Err(error) if is_version_conflict(&error) && attempts < MAX_ATTEMPTS => {}
            done => return done.map(|revision| Changed { id: service.text("ID").to_owned(), revision }),
        }
    }
}

/// Updates a service's spec, based on the version that was read. Prints the node's warnings, and returns the new
/// revision. `resolve`: resolve the image name to a digest again, even if the name is unchanged.
pub(crate) async fn replace(client: &Client, service: &Value, spec: &Value, resolve: bool) -> Result<i64> {
    let version = service.number("Version.Index").to_string();
    let path = format!("/services/{}/update", escape(service.text("ID")));
    let answer =
        client.post(&path, &[("version", &version), ("resolveImage", &resolve.to_string())], Some(spec)).await?;
    warn(&answer);
    Ok(answer.number("Revision"))
}

/// Prints the warnings of a response.
pub(crate) fn warn(answer: &Value) {
    for warning in answer.list("Warnings") {
        note(format!("WARNING: {}", warning.as_str().unwrap_or_default()));
    }
}

async fn wait(client: &Client, waiting: WaitFlags, service: &Changed, operation: Operation) -> Result<()> {
    if waiting.detach {
        return Ok(());
    }
    let output = if waiting.quiet { ProgressOutput::Nothing } else { ProgressOutput::Progress };
    progress::wait(client, service, output, operation).await
}

pub(crate) async fn ls(client: &Client, args: ListArgs) -> Result<()> {
    let filter_args = filters(&args.filters)?;
    let services = client.get("/services", &[("filters", &filter_args), ("status", "true")]).await?;
    let mut services: Vec<Value> = services.as_array().cloned().unwrap_or_default();
    services.sort_by(|a, b| a.text("Spec.Name").cmp(b.text("Spec.Name")));
    let list = List {
        headers: &[
            ("ID", "ID"),
            ("Name", "NAME"),
            ("Mode", "MODE"),
            ("Replicas", "REPLICAS"),
            ("Image", "IMAGE"),
            ("Ports", "PORTS"),
        ],
        table: &["ID", "Name", "Mode", "Replicas", "Image", "Ports"],
        rows: services.iter().map(|service| row(service, args.no_trunc || args.quiet)).collect(),
    };
    list.print(&args, "ID")
}

fn row(service: &Value, full: bool) -> Value {
    let id = service.text("ID");
    let modes = [
        ("Global", "global"),
        ("ReplicatedJob", "replicated job"),
        ("GlobalJob", "global job"),
        ("Replicated", "replicated"),
    ];
    let mode = modes.iter().find(|(name, _)| service["Spec"]["Mode"][name].is_object()).map_or("", |(_, word)| word);
    let mut replicas =
        format!("{}/{}", service.number("ServiceStatus.RunningTasks"), service.number("ServiceStatus.DesiredTasks"));
    if mode.ends_with("job") {
        let job = service.pointer("/Spec/Mode/ReplicatedJob/TotalCompletions").and_then(Value::as_i64);
        let total = job.unwrap_or_else(|| service.number("ServiceStatus.DesiredTasks"));
        replicas.push_str(&format!(" ({}/{total} completed)", service.number("ServiceStatus.CompletedTasks")));
    }
    match service.number("Spec.TaskTemplate.Placement.MaxReplicas") {
        0 => {}
        max => replicas.push_str(&format!(" (max {max} per node)")),
    }
    let image = service.text("Spec.TaskTemplate.ContainerSpec.Image");
    let ports: Vec<String> = service
        .list("Endpoint.Ports")
        .iter()
        .filter(|port| port.text("PublishMode") != "host")
        .flat_map(human::published_port)
        .collect();
    json!({
        "ID": if full { id } else { human::short_id(id) }, "Name": service.text("Spec.Name"), "Mode": mode,
        "Replicas": replicas, "Image": image.split_once('@').map_or(image, |(name, _)| name),
        "Ports": ports.join(", "),
    })
}

async fn ps(client: &Client, args: task::PsArgs, services: Vec<String>) -> Result<()> {
    let (mut filter_args, mut failed) = (args.list.filters.clone(), Vec::new());
    for service in &services {
        match find(client, service).await {
            Ok(found) => filter_args.push(format!("service={}", found.text("ID"))),
            Err(error) if is_not_found(&error) => failed.push(format!("no such service: {service}")),
            Err(error) => failed.push(error_text(&error)),
        }
    }
    if failed.len() < services.len() {
        task::print(client, &args, &filter_args).await?;
    }
    output::join_errors(failed)
}

async fn inspect(client: &Client, args: Inspect) -> Result<()> {
    let (mut found, mut failed) = (Vec::new(), Vec::new());
    // The pretty format includes default values.
    let query: &[(&str, &str)] = if args.pretty { &[("insertDefaults", "true")] } else { &[] };
    for service in &args.services {
        match client.get(&format!("/services/{}", escape(service)), query).await {
            Ok(value) => found.push(value),
            Err(error) if is_not_found(&error) => failed.push(format!("no such service: {service}")),
            Err(error) => failed.push(error_text(&error)),
        }
    }
    if args.pretty {
        for service in &found {
            pretty::print(service, &networks_of(client, service).await)?;
        }
    } else {
        output::inspect(&found, args.format.as_deref())?;
    }
    output::join_errors(failed)
}

/// Names of a service's networks. If a network was removed, its id is shown.
async fn networks_of(client: &Client, service: &Value) -> Vec<String> {
    let mut names = Vec::new();
    for id in service.list("Spec.TaskTemplate.Networks").iter().map(|network| network.text("Target")) {
        let network = client.get(&format!("/networks/{}", escape(id)), &[]).await.unwrap_or_default();
        names.push(if network.text("Name").is_empty() { id } else { network.text("Name") }.to_owned());
    }
    names
}

/// Prints the logs of a service; if there is no service with that name, of a task.
async fn print_logs(client: &Client, flags: &logs::Flags, target: &str) -> Result<()> {
    let source = match logs::LogSource::service(client, target).await {
        Err(error) if is_not_found(&error) => match logs::LogSource::task(client, target).await {
            Err(error) if is_not_found(&error) => bail!("no such task or service: {target}"),
            found => found?,
        },
        found => found?,
    };
    logs::print(client, source, flags).await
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
    let scaled = async |service: &Value| {
        let mut spec = service["Spec"].clone();
        flags::set_replicas(&mut spec, replicas)?;
        replace(client, service, &spec, false).await
    };
    update_with_retry(client, reference, scaled).await
}

async fn rollback(client: &Client, waiting: WaitFlags, to: Option<u64>, reference: &str) -> Result<()> {
    let changed = start_rollback(client, to, reference).await?;
    line(reference)?;
    wait(client, waiting, &changed, Operation::Rollback).await
}

/// Whether a service has got another specification since it was read.
pub(crate) async fn has_changed(client: &Client, read: &Value) -> Result<bool> {
    Ok(find(client, read.text("ID")).await?.number("Version.Index") != read.number("Version.Index"))
}

/// Returns a service to a revision, or to its previous specification.
pub(crate) async fn start_rollback(client: &Client, to: Option<u64>, reference: &str) -> Result<Changed> {
    let to = to.map_or_else(|| "previous".to_owned(), |revision| revision.to_string());
    let back = async |service: &Value| {
        let version = service.number("Version.Index").to_string();
        let path = format!("/services/{}/update", escape(service.text("ID")));
        let answer = client.post(&path, &[("version", &version), ("rollback", &to)], None).await?;
        warn(&answer);
        Ok(answer.number("Revision"))
    };
    update_with_retry(client, reference, back).await
}
