//! `skep migrate`: takes over what Docker's engine has on this machine: a swarm, images, volumes, networks and
//! containers.
//!
//! `skep-migrate` reads Docker's files and changes the machine. This module decides the order of the steps, asks the
//! user, and creates the objects through the node's API.

mod engine;
mod report;
mod start;
mod swarm;
mod undo;

use std::path::PathBuf;

use anyhow::{Context, Result, bail};
use skep_client::Client;
use skep_client::swarm::MembershipExt as _;
use skep_common::Hinted;
use skep_migrate::engine::Engine;
use skep_migrate::swarm::{Hold, Store, request};
use skep_migrate::takeover::Journal;
use skep_model::swarm::JoinRequest;

use crate::binary::Binary;
use crate::ui::output::line;
use crate::ui::prompt;
use swarm::DockerSwarm;

/// The port of managers.
const PORT: u16 = 2377;

/// Flags of `skep migrate`.
#[derive(Debug, clap::Args)]
#[expect(clippy::struct_excessive_bools, reason = "each is a flag of the command line")]
pub(crate) struct Args {
    /// Show what would be migrated and what would behave differently, without changing anything
    #[arg(long, conflicts_with_all = ["undo", "start", "images"])]
    check: bool,
    /// Only import the images. Run this first, while Docker is still running, to shorten the downtime
    #[arg(long)]
    images: bool,
    /// Join the already migrated swarm at this manager address, instead of creating a swarm
    #[arg(long, value_name = "HOST[:PORT]")]
    join: Option<String>,
    /// Join token for --join. Not needed on a machine that was a Docker Swarm manager
    #[arg(long, requires = "join")]
    token: Option<String>,
    /// Start the services that were migrated with --replicas 0. Name stacks or services to start only those
    #[arg(long, value_name = "NAME", num_args = 0.., conflicts_with = "undo")]
    start: Option<Vec<String>>,
    /// Undo the migration. Volumes return to Docker with their current data
    #[arg(long)]
    undo: bool,
    /// Create the services without starting any tasks. Start them later with --start
    #[arg(long, value_name = "0", value_parser = clap::value_parser!(u64).range(0..=0))]
    replicas: Option<u64>,
    /// Read the swarm from this copy of a Docker manager's `swarm` directory, instead of from this machine
    #[arg(long, value_name = "DIRECTORY")]
    store: Option<PathBuf>,
    /// Unlock key of a swarm with autolock (SWMKEY-1-…), or "-" to read it from STDIN
    #[arg(long, value_name = "KEY")]
    unlock_key: Option<String>,
    /// Skip objects that Skep does not support
    #[arg(long)]
    skip_refused: bool,
    /// Copy volumes if Docker's data is on another file system
    #[arg(long)]
    copy: bool,
    /// Do not ask for confirmation
    #[arg(short, long)]
    yes: bool,
    /// Data directory of Docker Engine
    #[arg(long, value_name = "DIRECTORY", default_value = "/var/lib/docker")]
    docker_root: PathBuf,
    /// Runtime state directory of Docker Engine
    #[arg(long, value_name = "DIRECTORY", default_value = "/run/docker")]
    docker_exec_root: PathBuf,
    /// Advertised address of the new manager (format: <ip|interface>[:port])
    #[arg(long, default_value = "")]
    advertise_addr: String,
}

/// Runs the command.
pub(crate) async fn run(binary: &dyn Binary, client: &Client, args: Args) -> Result<()> {
    if let Some(names) = &args.start {
        return start::run(client, names).await;
    }
    if args.undo {
        return undo::run(client, args.yes).await;
    }
    let engine = match Engine::open(&args.docker_root) {
        Ok(engine) => Some(engine),
        // A machine without Docker can take over the swarm of another one.
        Err(_) if args.store.is_some() => None,
        Err(error) => return Err(error.into()),
    };
    // Images need no unlock key.
    let swarm = if args.images { None } else { read_swarm(&args, engine.as_ref())? };
    if args.check {
        return report::print(binary, engine.as_ref(), swarm.as_ref());
    }
    let info = client.system().info().await.context("the daemon of Skep must run: systemctl start skep")?;
    let data_dir = PathBuf::from(info.docker_root_dir.unwrap_or_default());
    if !data_dir.is_dir() {
        bail!("{} is not on this machine: run this command on the node itself, as root", data_dir.display());
    }
    if args.images {
        let Some(engine) = &engine else { bail!("{} does not exist", args.docker_root.display()) };
        return engine::images(engine, &data_dir);
    }
    if let Some(engine) = &engine
        && engine.is_running()?
    {
        let message = format!("Docker is running with data directory {}", engine.root().display());
        bail!(Hinted::new(message, "stop it first: systemctl stop docker.socket docker"));
    }
    let in_swarm = info.swarm.is_some_and(|swarm| swarm.is_member());
    let manager = args.join.as_deref().filter(|_| !in_swarm);
    let join = manager.map(|manager| join_request(&args, swarm.as_ref(), manager)).transpose()?;
    let swarm = swarm.filter(|_| args.join.is_none() && !in_swarm);
    if let Some(swarm) = &swarm {
        let refused: Vec<String> = swarm.refused(binary)?.iter().map(ToString::to_string).collect();
        if !refused.is_empty() && !args.skip_refused {
            let message = format!("Skep does not support these objects of the swarm:\n{}", refused.join("\n"));
            let hint = "change them in Docker first, or leave them out with --skip-refused; nothing was changed";
            bail!(Hinted::new(message, hint));
        }
    }
    if !args.yes {
        prompt::require_consent(&plan(&args, engine.as_ref(), swarm.as_ref()))?;
    }
    let mut journal = Journal::read(&data_dir)?.unwrap_or_default();
    if let Some(engine) = &engine {
        engine::end_containers(engine)?;
        engine::images(engine, &data_dir)?;
        engine.root().clone_into(&mut journal.engine);
        engine::volumes(client, engine, &mut journal, &data_dir, args.copy).await?;
        engine::clean_up(engine, &args.docker_exec_root).await?;
    }
    let mut failed = Vec::new();
    if let Some(swarm) = swarm {
        journal.swarm = true;
        journal.write(&data_dir)?;
        swarm.create(client, &args.advertise_addr, args.skip_refused).await?;
        if args.replicas.is_some() {
            line("No task runs yet. Once the other nodes have joined: skep migrate --start")?;
        }
    } else if let Some(request) = &join {
        journal.swarm = true;
        journal.write(&data_dir)?;
        client.swarm().join(request).await?;
        line("Joined the swarm.")?;
    }
    if let Some(engine) = &engine {
        failed = engine::networks_and_containers(client, engine, &mut journal, &data_dir).await?;
    }
    if !journal.swarm
        && engine.as_ref().is_some_and(|engine| engine.is_in_swarm() && engine.manager().is_none())
        && !in_swarm
    {
        line("This machine was a worker. Join the new swarm: skep migrate --join MANAGER --token SWMTKN-1-…")?;
    }
    if !failed.is_empty() {
        bail!("these objects were not created; create them by hand:\n{}", failed.join("\n"));
    }
    line(
        "Docker's files stay where they are, except for volumes. `skep migrate --undo` gives everything back to Docker.",
    )?;
    line(
        "Remove the package of Docker's engine, but not its data: then Skep offers its socket at /var/run/docker.sock.",
    )
}

fn read_swarm(args: &Args, engine: Option<&Engine>) -> Result<Option<DockerSwarm>> {
    let own = engine.and_then(Engine::manager);
    let Some(directory) = args.store.clone().or(own) else { return Ok(None) };
    let key = match args.unlock_key.as_deref() {
        Some("-") => Some(prompt::ask("")?),
        key => key.map(str::to_owned),
    };
    let store = Store::read(&directory, key.as_deref())?;
    let hold = if args.replicas.is_some() { Hold::All } else { Hold::CompletedJobs };
    // A copy can be from another machine.
    let hostname = rustix::system::uname().nodename().to_string_lossy().into_owned();
    let hostname = args.store.as_ref().map(|_| hostname.as_str());
    let import = request(&store, hostname, hold);
    Ok(Some(DockerSwarm { store, import }))
}

/// Says what the command is about to do.
fn plan(args: &Args, engine: Option<&Engine>, swarm: Option<&DockerSwarm>) -> String {
    let mut lines = Vec::new();
    if let Some(engine) = engine {
        let running = skep_migrate::takeover::running(engine).len();
        if running > 0 {
            lines.push(format!("- end {running} containers that Docker left running"));
        }
        lines.push(format!("- take over the images, volumes, networks and containers in {}", engine.root().display()));
        lines.push("- remove Docker's firewall rules and network interfaces".to_owned());
    }
    if let Some(swarm) = swarm {
        lines.push(format!("- create a swarm with {} services", swarm.store.counts().services));
    }
    if let Some(manager) = &args.join {
        lines.push(format!("- join the swarm at {manager}"));
    }
    format!("This will:\n{}", lines.join("\n"))
}

/// The body of the request that joins the swarm. A former manager has the token in its own store.
fn join_request(args: &Args, swarm: Option<&DockerSwarm>, manager: &str) -> Result<JoinRequest> {
    let own = swarm.filter(|_| args.store.is_none()).map(|swarm| swarm.store.manager_token());
    let Some(token) = args.token.clone().or(own) else {
        bail!("a worker needs a join token: `skep swarm join-token worker` on a manager shows it; use --token")
    };
    let address = match manager.parse() {
        Ok(address) => std::net::SocketAddr::new(address, PORT).to_string(),
        Err(_) if manager.contains(':') => manager.to_owned(),
        Err(_) => format!("{manager}:{PORT}"),
    };
    Ok(JoinRequest {
        remote_addrs: Some(vec![address]),
        join_token: Some(token),
        advertise_addr: Some(args.advertise_addr.clone()),
        ..JoinRequest::default()
    })
}
