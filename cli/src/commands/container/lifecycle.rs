//! `skep run`, `exec`, `stop` and similar commands: change containers and attach to them.

use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::{Context, Result, bail};
use clap::Subcommand;
use serde_json::{Value, json};

use crate::client::{Client, Query, Untyped, container_path, escape, is_not_found};
use crate::commands::container::copy;
use crate::commands::container::create::Flags;
use crate::commands::image::{self, registry};
use crate::commands::system::usage;
use crate::flags::parse;
use crate::ui::human;
use crate::ui::output::{self, error_text, line};
use crate::ui::terminal::{SessionEnd, attach_streams};
use crate::value::At;

/// Exit code if a container could not be started.
const EXIT_NOT_STARTED: u8 = 125;
/// Column headers of `stats`.
const STATS: [&str; 8] =
    ["CONTAINER ID", "NAME", "CPU %", "MEM USAGE / LIMIT", "MEM %", "NET I/O", "BLOCK I/O", "PIDS"];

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
    /// Copy files/folders between a container and the local filesystem: CONTAINER:PATH, a path, or - for a tar
    Cp {
        /// Archive mode: files belong to the container's user
        #[arg(short, long)]
        archive: bool,
        /// CONTAINER:PATH, a local path, or - for a tar archive from STDIN
        source: String,
        /// CONTAINER:PATH, a local path, or - for a tar archive to STDOUT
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
    /// Display the running processes of a container, or what all containers of the cluster use
    #[command(override_usage = "skep top [OPTIONS]\n       skep top CONTAINER [PS_OPTION]...")]
    Top {
        #[command(flatten)]
        view: usage::View,
        /// Show the processes of this container (default: what all containers of the cluster use)
        container: Option<String>,
        /// Options of ps, e.g. aux
        #[arg(trailing_var_arg = true, allow_hyphen_values = true, value_name = "PS_OPTION")]
        options: Vec<String>,
    },
    /// Display the resource usage of containers, by default of all in the cluster
    #[command(override_usage = "skep stats [OPTIONS]\n       skep stats CONTAINER...")]
    Stats {
        #[command(flatten)]
        view: usage::View,
        /// Show these containers only, once (default: all containers of the cluster)
        #[arg(value_name = "CONTAINER")]
        containers: Vec<String>,
    },
}

/// Flags of `run`.
#[derive(Debug, clap::Args)]
pub(crate) struct RunArgs {
    /// Run container in background and print container ID
    #[arg(short, long)]
    detach: bool,
    #[command(flatten)]
    flags: Box<Flags>,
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
    /// Container
    container: String,
    /// Command and its arguments
    #[arg(required = true, trailing_var_arg = true, allow_hyphen_values = true)]
    command: Vec<String>,
}

/// Sends the same request for several containers. Prints the name of each container that it succeeded for.
async fn for_each_container(client: &Client, containers: &[String], action: &str, query: Query<'_>) -> Result<()> {
    let mut failed = Vec::new();
    for container in containers {
        match client.post(&container_path(container, action), query, None).await {
            Ok(_) => line(container)?,
            Err(error) => failed.push(error_text(&error)),
        }
    }
    output::join_errors(failed)
}

/// Runs a command.
pub(crate) async fn run(client: &Client, command: Command) -> Result<ExitCode> {
    match command {
        Command::Run(args) => return run_container(client, args).await,
        Command::Create(flags) => line(create(client, &flags, true).await?)?,
        Command::Start { attach, interactive, containers } if attach || interactive => {
            let [container] = &containers[..] else { bail!("you cannot start and attach multiple containers at once") };
            return start_attached(client, container, interactive, false).await;
        }
        Command::Start { containers, .. } => for_each_container(client, &containers, "start", &[]).await?,
        Command::Stop(args) => stop(client, &args, "stop").await?,
        Command::Restart(args) => stop(client, &args, "restart").await?,
        Command::Kill { signal, containers } => {
            for_each_container(client, &containers, "kill", &[("signal", &signal)]).await?
        }
        Command::Rm { force, volumes, containers } => remove(client, &containers, force, volumes).await?,
        Command::Pause { containers } => for_each_container(client, &containers, "pause", &[]).await?,
        Command::Unpause { containers } => for_each_container(client, &containers, "unpause", &[]).await?,
        Command::Rename { container, name } => {
            client.post(&container_path(&container, "rename"), &[("name", &name)], None).await?;
        }
        Command::Update(args) => update(client, &args).await?,
        Command::Wait { containers } => {
            for container in containers {
                let ended = client.post(&container_path(&container, "wait"), &[], None).await?;
                line(ended.number("StatusCode").to_string())?;
            }
        }
        Command::Attach { no_stdin, container } => return attach(client, &container, !no_stdin).await,
        Command::Exec(args) => return exec(client, args).await,
        Command::Commit { author, changes, message, pause, container, reference } => {
            let (repository, tag) = image::split(&reference);
            let pause = if pause { "1" } else { "0" };
            let mut query = vec![("container", container.as_str()), ("repo", repository), ("tag", tag)];
            query.extend([("author", author.as_str()), ("comment", &message), ("pause", pause)]);
            query.extend(changes.iter().map(|change| ("changes", change.as_str())));
            line(client.post("/commit", &query, Some(&json!({}))).await?.text("Id"))?;
        }
        Command::Cp { archive, source, target } => copy::copy(client, &source, &target, archive).await?,
        Command::Diff { container } => diff(client, &container).await?,
        Command::Export { output, container } => export(client, output, &container).await?,
        Command::Port { container } => ports(client, &container).await?,
        Command::Top { view, container: None, .. } => usage::show(client, view).await?,
        Command::Top { view, container: Some(container), options } => {
            view.require_no_container()?;
            let top = client.get(&container_path(&container, "top"), &[("ps_args", &options.join(" "))]).await?;
            let words = |list: &Value| -> Vec<String> {
                list.as_array().into_iter().flatten().filter_map(|word| word.as_str().map(str::to_owned)).collect()
            };
            let rows = top.list("Processes").iter().map(words).collect();
            output::raw(output::table(words(top.at("Titles")), rows).as_bytes())?;
        }
        Command::Stats { view, containers } if containers.is_empty() => usage::show(client, view).await?,
        Command::Stats { view, containers } => {
            view.require_no_container()?;
            stats(client, &containers).await?;
        }
    }
    Ok(ExitCode::SUCCESS)
}

async fn diff(client: &Client, container: &str) -> Result<()> {
    let changes = client.get(&container_path(container, "changes"), &[]).await?;
    for change in changes.as_array().into_iter().flatten() {
        let kind = ["C", "A", "D"].get(usize::try_from(change.number("Kind"))?).unwrap_or(&"?");
        line(format!("{kind} {}", change.text("Path")))?;
    }
    Ok(())
}

async fn export(client: &Client, output: Option<PathBuf>, container: &str) -> Result<()> {
    crate::ui::download::write(client.stream(&container_path(container, "export"), &[]).await?, output.as_deref()).await
}

/// Creates a container and returns its id. Pulls the image if it is missing.
async fn create(client: &Client, flags: &Flags, attached: bool) -> Result<String> {
    let body = json!(flags.body(attached)?);
    if let Some(file) = &flags.identity.cidfile
        && file.exists()
    {
        bail!("container ID file found, make sure the other container isn't running or delete {}", file.display());
    }
    if flags.pull == "always" {
        registry::fetch(client, flags.image()).await?;
    }
    let query = [("name", flags.identity.name.as_str())];
    let created = match client.post("/containers/create", &query, Some(&body)).await {
        Err(error) if is_not_found(&error) && flags.pull == "missing" => {
            output::note(format!("Unable to find image '{}' locally", parse::image(flags.image())));
            registry::fetch(client, flags.image()).await?;
            client.post("/containers/create", &query, Some(&body)).await?
        }
        created => created?,
    };
    for warning in created.list("Warnings").iter().filter_map(Value::as_str) {
        output::note(format!("WARNING: {warning}"));
    }
    let id = created.text("Id").to_owned();
    if let Some(file) = &flags.identity.cidfile {
        std::fs::write(file, &id).with_context(|| file.display().to_string())?;
    }
    Ok(id)
}

async fn run_container(client: &Client, RunArgs { detach, flags }: RunArgs) -> Result<ExitCode> {
    let not_run = |error: anyhow::Error| {
        output::note(format!("skep: {}", error_text(&error)));
        let text = error.to_string();
        let code = match () {
            () if text.contains("not found in $PATH") || text.contains("no such file or directory") => 127,
            () if text.contains("permission denied") => 126,
            () => EXIT_NOT_STARTED,
        };
        Ok(ExitCode::from(code))
    };
    let id = match create(client, &flags, !detach).await {
        Ok(id) => id,
        Err(error) => return not_run(error),
    };
    if detach {
        return match client.post(&container_path(&id, "start"), &[], None).await {
            Ok(_) => line(id).map(|()| ExitCode::SUCCESS),
            Err(error) => not_run(error),
        };
    }
    start_attached(client, &id, flags.interactive(), flags.rm).await.or_else(not_run)
}

/// Starts a container and attaches to it until it exits. Returns its exit code.
async fn start_attached(client: &Client, container: &str, input: bool, removed: bool) -> Result<ExitCode> {
    let described = client.get(&container_path(container, "json"), &[]).await?;
    let (id, tty) = (described.text("Id").to_owned(), described.at("Config.Tty") == &json!(true));
    let connection = client.open_streams(&container_path(&id, "attach"), &streams(input), None).await?;
    // Wait before the start, because the container may be removed immediately after it exits.
    let condition = if removed { "removed" } else { "next-exit" };
    let ended = client.post_deferred(&container_path(&id, "wait"), &[("condition", condition)]).await?;
    client.post(&container_path(&id, "start"), &[], None).await?;
    if attach_streams(client, connection, input, tty, &container_path(&id, "resize")).await? == SessionEnd::Detached {
        return Ok(ExitCode::SUCCESS);
    }
    Ok(code(ended.await?.number("StatusCode")))
}

fn streams(input: bool) -> [(&'static str, &'static str); 4] {
    [("stream", "1"), ("stdout", "1"), ("stderr", "1"), ("stdin", if input { "1" } else { "" })]
}

fn code(code: i64) -> ExitCode {
    ExitCode::from(u8::try_from(code).unwrap_or(EXIT_NOT_STARTED))
}

async fn attach(client: &Client, container: &str, input: bool) -> Result<ExitCode> {
    let described = client.get(&container_path(container, "json"), &[]).await?;
    if described.text("State.Status") != "running" {
        bail!("You cannot attach to a container that is not running, start it first");
    }
    let (id, config) = (described.text("Id"), described.at("Config"));
    let (tty, open) = (config["Tty"] == json!(true), config["OpenStdin"] == json!(true));
    let input = input && open;
    let connection = client.open_streams(&container_path(id, "attach"), &streams(input), None).await?;
    let ended = client.post_deferred(&container_path(id, "wait"), &[]).await?;
    if attach_streams(client, connection, input, tty, &container_path(id, "resize")).await? == SessionEnd::Detached {
        return Ok(ExitCode::SUCCESS);
    }
    Ok(code(ended.await?.number("StatusCode")))
}

async fn exec(client: &Client, args: ExecArgs) -> Result<ExitCode> {
    let attached = !args.detach;
    let body = json!({
        "Cmd": args.command, "Env": args.env, "User": args.user, "WorkingDir": args.workdir, "Tty": args.tty,
        "Privileged": args.privileged, "AttachStdin": args.interactive && attached, "AttachStdout": attached,
        "AttachStderr": attached,
    });
    let created = client.post(&container_path(&args.container, "exec"), &[], Some(&body)).await?;
    let id = created.text("Id");
    let start = json!({ "Detach": args.detach, "Tty": args.tty });
    if args.detach {
        client.post(&format!("/exec/{id}/start"), &[], Some(&start)).await?;
        return Ok(ExitCode::SUCCESS);
    }
    let connection = client.open_streams(&format!("/exec/{id}/start"), &[], Some(&start)).await?;
    if attach_streams(client, connection, args.interactive, args.tty, &format!("/exec/{id}/resize")).await?
        == SessionEnd::Detached
    {
        return Ok(ExitCode::SUCCESS);
    }
    let ended = client.get(&format!("/exec/{id}/json"), &[]).await?;
    Ok(code(ended.number("ExitCode")))
}

async fn stop(client: &Client, args: &StopArgs, action: &str) -> Result<()> {
    let time = args.time.map(|seconds| seconds.to_string()).unwrap_or_default();
    for_each_container(client, &args.containers, action, &[("t", &time)]).await
}

async fn remove(client: &Client, containers: &[String], force: bool, volumes: bool) -> Result<()> {
    let flag = |on: bool| if on { "1" } else { "" };
    let mut failed = Vec::new();
    for container in containers {
        let query = [("force", flag(force)), ("v", flag(volumes))];
        match client.delete(&format!("/containers/{}", escape(container)), &query).await {
            Ok(_) => line(container)?,
            Err(error) if force && is_not_found(&error) => output::note(error_text(&error)),
            Err(error) => failed.push(error_text(&error)),
        }
    }
    output::join_errors(failed)
}

async fn update(client: &Client, args: &UpdateArgs) -> Result<()> {
    let bytes = |text: &Option<String>| text.as_deref().map(parse::bytes).transpose();
    let mut body = json!({
        "Memory": bytes(&args.memory)?, "MemorySwap": bytes(&args.memory_swap)?, "CpuShares": args.cpu_shares,
        "NanoCpus": args.cpus.as_deref().map(parse::cpus).transpose()?, "CpusetCpus": args.cpuset_cpus,
        "PidsLimit": args.pids_limit,
    });
    if let Some(restart) = &args.restart {
        body["RestartPolicy"] = json!(parse::restart_policy(restart)?);
    }
    for container in &args.containers {
        client.post(&container_path(container, "update"), &[], Some(&body)).await?;
        line(container)?;
    }
    Ok(())
}

async fn ports(client: &Client, container: &str) -> Result<()> {
    let described = client.get(&container_path(container, "json"), &[]).await?;
    for (port, bindings) in described.at("NetworkSettings.Ports").as_object().into_iter().flatten() {
        for binding in bindings.as_array().into_iter().flatten() {
            line(format!("{port} -> {}:{}", binding.text("HostIp"), binding.text("HostPort")))?;
        }
    }
    Ok(())
}

async fn stats(client: &Client, containers: &[String]) -> Result<()> {
    let paths: Vec<String> = containers.iter().map(|container| container_path(container, "stats")).collect();
    let readings = paths.iter().map(|path| client.get(path, &[("stream", "0")]));
    let mut rows = Vec::new();
    for reading in futures::future::join_all(readings).await {
        rows.push(container_usage(&reading?));
    }
    output::raw(output::table(STATS.map(str::to_owned).to_vec(), rows).as_bytes())
}

#[expect(clippy::cast_precision_loss, reason = "a few digits are shown")]
fn container_usage(reading: &Value) -> Vec<String> {
    let number = |path: &str| reading.number(path) as f64;
    let used = number("cpu_stats.cpu_usage.total_usage") - number("precpu_stats.cpu_usage.total_usage");
    let all = number("cpu_stats.system_cpu_usage") - number("precpu_stats.system_cpu_usage");
    let cpu = if all > 0.0 { used / all * number("cpu_stats.online_cpus") * 100.0 } else { 0.0 };
    let (memory, limit) = (number("memory_stats.usage"), number("memory_stats.limit"));
    let links = || reading.at("networks").as_object().into_iter().flat_map(|links| links.values());
    let network = |field: &str| human::decimal_size(links().map(|link| link.number(field)).sum::<i64>() as f64);
    let blocks = |operation: &str| {
        let entries = reading.list("blkio_stats.io_service_bytes_recursive").iter();
        let bytes = entries.filter(|entry| entry.text("op") == operation).map(|entry| entry.number("value"));
        human::decimal_size(bytes.sum::<i64>() as f64)
    };
    vec![
        human::short_id(reading.text("id")).to_owned(),
        reading.text("name").trim_start_matches('/').to_owned(),
        format!("{cpu:.2}%"),
        format!("{} / {}", human::binary_size(memory), human::binary_size(limit)),
        format!("{:.2}%", if limit > 0.0 { memory / limit * 100.0 } else { 0.0 }),
        format!("{} / {}", network("rx_bytes"), network("tx_bytes")),
        format!("{} / {}", blocks("read"), blocks("write")),
        reading.number("pids_stats.current").to_string(),
    ]
}
