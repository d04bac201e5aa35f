//! The commands for containers that also exist without `container`: `skep run`, `exec`, `stop` and others.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::{Result, bail, ensure};
use clap::Subcommand;
use skep_client::Client;
use skep_client::containers::{CommitOptions, RemoveOptions, WaitFor};
use skep_common::image_name::Parts;
use skep_model::docker::{ChangeType, ContainerUpdateBody};

use super::attach::{self, ExecArgs, RunArgs};
use super::create::{self, Flags};
use super::{copy, stats, top, usage};
use crate::flags::parse;
use crate::ui::batch::{self, change, excuse_missing};
use crate::ui::download;
use crate::ui::output::line;
use crate::ui::style::Tone;
use crate::ui::table::one_line;

/// Commands that exist with and without `container`.
#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Create and run a new container from an image
    #[command(disable_help_flag = true)]
    Run(RunArgs),
    /// Create a new image from a container's changes
    Commit {
        /// Author
        #[arg(short, long, default_value = "")]
        author: String,
        /// Apply Dockerfile instruction to the created image
        #[arg(short, long = "change")]
        changes: Vec<String>,
        /// Commit message
        #[arg(short, long, default_value = "")]
        message: String,
        /// Pause container during commit
        #[arg(short, long, num_args = 0..=1, default_missing_value = "true", default_value_t = true,
            require_equals = true, action = clap::ArgAction::Set)]
        pause: bool,
        /// Container
        container: String,
        /// Name of the image
        #[arg(default_value = "")]
        reference: String,
    },
    /// Create a new container
    #[command(disable_help_flag = true)]
    Create(Box<Flags>),
    /// Start one or more stopped containers
    Start {
        /// Attach STDOUT/STDERR and wait until the container exits
        #[arg(short, long)]
        attach: bool,
        /// Attach container's STDIN
        #[arg(short, long)]
        interactive: bool,
        /// Containers
        #[arg(required = true)]
        containers: Vec<String>,
    },
    /// Stop one or more running containers
    Stop(StopArgs),
    /// Restart one or more containers
    Restart(StopArgs),
    /// Kill one or more running containers
    Kill {
        /// Signal to send to the container
        #[arg(short, long, default_value = "KILL")]
        signal: String,
        /// Containers
        #[arg(required = true)]
        containers: Vec<String>,
    },
    /// Remove one or more containers
    Rm {
        /// Also remove running containers
        #[arg(short, long)]
        force: bool,
        /// Remove anonymous volumes associated with the container
        #[arg(short, long)]
        volumes: bool,
        /// Containers
        #[arg(required = true)]
        containers: Vec<String>,
    },
    /// Pause all processes within one or more containers
    Pause {
        /// Containers
        #[arg(required = true)]
        containers: Vec<String>,
    },
    /// Unpause all processes within one or more containers
    Unpause {
        /// Containers
        #[arg(required = true)]
        containers: Vec<String>,
    },
    /// Rename a container
    Rename {
        /// Container
        container: String,
        /// New name
        name: String,
    },
    /// Update configuration of one or more containers
    Update(UpdateArgs),
    /// Block until one or more containers stop, then print their exit codes
    Wait {
        /// Containers
        #[arg(required = true)]
        containers: Vec<String>,
    },
    /// Attach local standard input, output, and error streams to a running container
    Attach {
        /// Do not attach STDIN
        #[arg(long)]
        no_stdin: bool,
        /// Container
        container: String,
    },
    /// Execute a command in a running container
    Exec(ExecArgs),
    /// Copy files/folders between a container and the local filesystem
    Cp {
        /// Archive mode: files belong to the container's user
        #[arg(short, long)]
        archive: bool,
        /// CONTAINER:PATH, a local path, or - for a tar archive from STDIN
        #[arg(value_hint = clap::ValueHint::AnyPath)]
        source: String,
        /// CONTAINER:PATH, a local path, or - for a tar archive to STDOUT
        #[arg(value_hint = clap::ValueHint::AnyPath)]
        target: String,
    },
    /// Inspect changes to files or directories on a container's filesystem
    Diff {
        /// Container
        container: String,
    },
    /// Export a container's filesystem as a tar archive
    Export {
        /// Write to a file, instead of STDOUT
        #[arg(short, long)]
        output: Option<PathBuf>,
        /// Container
        container: String,
    },
    /// List port mappings of a container
    Port {
        /// Container
        container: String,
    },
    /// Show live resource usage of the cluster, or the processes of a container
    #[command(override_usage = "skep top [OPTIONS]\n       skep top CONTAINER [PS_OPTION]...")]
    Top {
        #[command(flatten)]
        view: usage::View,
        /// Show the processes of this container (default: the resource usage of the whole cluster)
        container: Option<String>,
        /// Options of ps, e.g. aux
        #[arg(trailing_var_arg = true, allow_hyphen_values = true, value_name = "PS_OPTION")]
        options: Vec<String>,
    },
    /// Display the resource usage of containers across the cluster
    #[command(override_usage = "skep stats [OPTIONS]\n       skep stats CONTAINER...")]
    Stats {
        #[command(flatten)]
        view: usage::View,
        /// Print the usage of these containers once (default: all containers in the cluster)
        #[arg(value_name = "CONTAINER")]
        containers: Vec<String>,
    },
}

/// Flags of `stop` and `restart`.
#[derive(Debug, clap::Args)]
pub(crate) struct StopArgs {
    /// Seconds to wait before killing the container
    #[arg(short, long, visible_alias = "timeout")]
    time: Option<i64>,
    /// Containers
    #[arg(required = true)]
    containers: Vec<String>,
}

/// Flags of `update`.
#[derive(Debug, clap::Args)]
pub(crate) struct UpdateArgs {
    /// Memory limit
    #[arg(short, long)]
    memory: Option<String>,
    /// Swap limit equal to memory plus swap
    #[arg(long)]
    memory_swap: Option<String>,
    /// Number of CPUs
    #[arg(long)]
    cpus: Option<String>,
    /// CPU shares (relative weight)
    #[arg(short, long)]
    cpu_shares: Option<i64>,
    /// CPUs in which to allow execution (0-3, 0,1)
    #[arg(long)]
    cpuset_cpus: Option<String>,
    /// Tune container pids limit
    #[arg(long)]
    pids_limit: Option<i64>,
    /// Restart policy to apply when a container exits
    #[arg(long)]
    restart: Option<String>,
    /// Containers
    #[arg(required = true)]
    containers: Vec<String>,
}

/// Runs a command.
pub(crate) async fn run(client: &Client, command: Command, node_flags: &[OsString]) -> Result<ExitCode> {
    let api = client.containers();
    match command {
        Command::Run(args) => return attach::run(client, args).await,
        Command::Create(flags) => line(create::container(client, *flags, true).await?)?,
        Command::Start { attach, interactive, containers } if attach || interactive => {
            let [container] = &containers[..] else { bail!("you cannot start and attach multiple containers at once") };
            return attach::start(client, container, interactive, WaitFor::NextExit).await;
        }
        Command::Start { containers, .. } => change(&containers, |name| api.start(name)).await?,
        Command::Stop(StopArgs { time, containers }) => change(&containers, |name| api.stop(name, time)).await?,
        Command::Restart(StopArgs { time, containers }) => change(&containers, |name| api.restart(name, time)).await?,
        Command::Kill { signal, containers } => change(&containers, |name| api.kill(name, &signal)).await?,
        Command::Rm { force, volumes, containers } => {
            let remove = |name| api.remove(name, RemoveOptions { force, volumes });
            batch::report(&containers, async |name| Ok(excuse_missing(force, remove(name).await)?.map(|()| name)))
                .await?;
        }
        Command::Pause { containers } => change(&containers, |name| api.pause(name)).await?,
        Command::Unpause { containers } => change(&containers, |name| api.unpause(name)).await?,
        Command::Rename { container, name } => api.rename(&container, &name).await?,
        Command::Update(args) => update(client, args).await?,
        Command::Wait { containers } => {
            for container in containers {
                line(api.wait(&container, WaitFor::NotRunning).await?.await?.to_string())?;
            }
        }
        Command::Attach { no_stdin, container } => return attach::running(client, &container, !no_stdin).await,
        Command::Exec(args) => return attach::exec(client, args).await,
        Command::Commit { author, changes, message, pause, container, reference } => {
            let Parts { repository, tag, digest, .. } = Parts::of(&reference);
            ensure!(digest.is_none(), "invalid tag {reference:?}: a tag can't include a digest");
            let options =
                CommitOptions { repository, tag, author: &author, comment: &message, changes: &changes, pause };
            line(api.commit(&container, &options).await?)?;
        }
        Command::Cp { archive, source, target } => copy::copy(client, &source, &target, archive).await?,
        Command::Diff { container } => diff(client, &container).await?,
        Command::Export { output, container } => {
            download::write(api.export(&container).await?, output.as_deref()).await?
        }
        Command::Port { container } => ports(client, &container).await?,
        Command::Top { view, container: None, .. } => top::run(client, &view, node_flags).await?,
        Command::Top { view, container: Some(container), options } => {
            stats::processes(client, &container, &options, view.only_format()?).await?;
        }
        Command::Stats { view, containers } if containers.is_empty() => usage::show(client, &view).await?,
        Command::Stats { view, containers } => stats::resources(client, &containers, view.only_format()?).await?,
    }
    Ok(ExitCode::SUCCESS)
}

async fn update(client: &Client, args: UpdateArgs) -> Result<()> {
    let body = ContainerUpdateBody {
        memory: parse::given(&args.memory, parse::bytes)?,
        memory_swap: parse::given(&args.memory_swap, parse::bytes)?,
        nano_cpus: parse::given(&args.cpus, parse::cpus)?,
        cpu_shares: args.cpu_shares,
        cpuset_cpus: args.cpuset_cpus,
        pids_limit: args.pids_limit,
        restart_policy: parse::given(&args.restart, parse::restart_policy)?,
        ..ContainerUpdateBody::default()
    };
    for container in &args.containers {
        client.containers().update(container, &body).await?;
        line(container)?;
    }
    Ok(())
}

async fn diff(client: &Client, container: &str) -> Result<()> {
    client.containers().changes(container).await?.iter().try_for_each(|change| {
        let kind = match change.kind {
            ChangeType::_0 => Tone::Warning.paint("C"),
            ChangeType::_1 => Tone::Good.paint("A"),
            ChangeType::_2 => Tone::Bad.paint("D"),
        };
        line(format!("{kind} {}", one_line(&change.path)))
    })
}

async fn ports(client: &Client, container: &str) -> Result<()> {
    let ports = client.containers().get(container).await?.network_settings.and_then(|settings| settings.ports);
    for (port, bindings) in ports.into_iter().flatten().collect::<BTreeMap<_, _>>() {
        for binding in bindings.into_iter().flatten() {
            let [address, published] = [binding.host_ip, binding.host_port].map(Option::unwrap_or_default);
            line(format!("{port} -> {address}:{published}"))?;
        }
    }
    Ok(())
}
