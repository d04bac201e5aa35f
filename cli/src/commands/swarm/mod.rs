//! `skep swarm`: creates, joins and leaves a swarm; its tokens and settings.

mod backup;
mod ca;
mod flags;
mod server;

use std::net::Ipv4Addr;

use anyhow::{Context as _, Result, ensure};
use clap::{Args as _, FromArgMatches as _, Subcommand, ValueEnum};
use skep_client::Client;
use skep_client::swarm::{Credential, MembershipExt as _, SwarmExt as _};
use skep_common::Hinted;
use skep_model::docker::{NodeSpecRoleEnum as Role, SwarmSpec};
use skep_model::swarm::{InitRequest, JoinRequest, SwarmSettings};

use crate::installer::{self, BinaryFlags};
use crate::ui::output::line;
use crate::ui::prompt;
use flags::{AddressFlags, SettingFlags};
use server::ServerAddress;

/// Manage the swarm
#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Initialize a swarm, on this node or on a new server
    Init(Init),
    /// Join a swarm as a node and/or manager
    Join(Join),
    /// Manage join tokens
    JoinToken(JoinToken),
    /// Leave the swarm
    Leave {
        /// Force this node to leave the swarm, ignoring warnings
        #[arg(short, long)]
        force: bool,
    },
    /// Unlock this manager
    Unlock,
    /// Manage the unlock key
    UnlockKey {
        /// Only display the key
        #[arg(short, long)]
        quiet: bool,
        /// Rotate the unlock key
        #[arg(long)]
        rotate: bool,
    },
    /// Update the swarm
    Update(SettingFlags),
    /// Display and rotate the root CA
    Ca(ca::Ca),
    /// Restore a swarm from a backup, with this node as its first manager
    Restore(backup::Restore),
    /// Discard the state of this old manager, and join the restored swarm as a worker
    Follow,
}

/// Flags of `init`.
#[derive(Debug, clap::Args)]
pub(crate) struct Init {
    #[command(flatten)]
    addresses: AddressFlags,
    /// Port number to use for data path traffic (1024 - 49151). Encrypted traffic uses this port plus one
    #[arg(long, default_value_t = 0, hide_default_value = true)]
    data_path_port: u32,
    /// Default address pool in CIDR format, repeatable
    #[arg(long, value_name = "CIDR")]
    default_addr_pool: Vec<String>,
    /// Default address pool subnet mask length
    #[arg(long, default_value_t = 24)]
    default_addr_pool_mask_length: u32,
    /// Force create a new cluster from current state
    #[arg(long, conflicts_with = "server")]
    force_new_cluster: bool,
    #[command(flatten)]
    settings: SettingFlags,
    #[command(flatten)]
    binary: BinaryFlags,
    /// Create the swarm on this server over SSH. Installs Skep there if needed, and switches to a context for the
    /// server
    #[arg(value_name = "ssh://root@SERVER", value_parser = ServerAddress::parse)]
    pub(crate) server: Option<ServerAddress>,
}

impl Init {
    fn request(&self) -> Result<InitRequest> {
        let AddressFlags { advertise_addr, availability, data_path_addr, listen_addr } = &self.addresses;
        let mut spec = SwarmSpec::default();
        self.settings.apply(&mut spec)?;
        Ok(InitRequest {
            listen_addr: listen_addr.clone(),
            advertise_addr: Some(advertise_addr.clone()),
            data_path_addr: Some(data_path_addr.clone()),
            data_path: self.settings.data_path(),
            data_path_port: Some(self.data_path_port),
            default_addr_pool: Some(self.default_addr_pool.clone()),
            subnet_size: Some(self.default_addr_pool_mask_length),
            force_new_cluster: Some(self.force_new_cluster),
            auto_lock_managers: None,
            availability: Some(availability.to_lowercase()),
            spec: Some(spec),
        })
    }

    /// Whether a flag asks for another swarm than the default one.
    fn has_swarm_flags(&self) -> Result<bool> {
        let plain = Self::augment_args(clap::Command::new("init")).try_get_matches_from(["init"])?;
        Ok(self.request()? != Self::from_arg_matches(&plain)?.request()? || self.settings.own()?.is_some())
    }
}

/// Flags of `join`.
#[derive(Debug, clap::Args)]
pub(crate) struct Join {
    #[command(flatten)]
    addresses: AddressFlags,
    /// Token for entry into the swarm
    #[arg(long)]
    token: String,
    /// Address of a manager, host:port
    remote: String,
}

/// Flags of `join-token`.
#[derive(Debug, clap::Args)]
pub(crate) struct JoinToken {
    /// Only display token
    #[arg(short, long)]
    quiet: bool,
    /// Rotate join token
    #[arg(long)]
    rotate: bool,
    /// Role of the nodes that use the token
    role: TokenRole,
}

/// The role of a joining node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum TokenRole {
    /// Runs tasks
    Worker,
    /// Manages the swarm, and runs tasks
    Manager,
}

/// Runs a command.
pub(crate) async fn run(client: &Client, command: Command) -> Result<()> {
    match command {
        Command::Init(args) => init(client, args).await,
        Command::Join(args) => join(client, args).await,
        Command::JoinToken(args) => join_token(client, args).await,
        Command::Leave { force } => {
            client.swarm().leave(force).await?;
            line("Node left the swarm.")
        }
        Command::Unlock => Ok(client.swarm().unlock(&prompt::ask("")?).await?),
        Command::UnlockKey { quiet, rotate } => {
            if rotate {
                client.swarm().rotate(Credential::UnlockKey).await?;
            }
            show_unlock_key(client, quiet).await
        }
        Command::Update(settings) => update(client, &settings).await,
        Command::Ca(args) => ca::run(client, args).await,
        Command::Restore(args) => backup::restore(client, args).await,
        Command::Follow => backup::follow(client).await,
    }
}

async fn init(client: &Client, args: Init) -> Result<()> {
    ensure!(!args.binary.is_given(), "--binary and --release are for a server: add ssh://root@SERVER");
    let (request, own) = (args.request()?, args.settings.own()?);
    let id = client.swarm().init(&request).await?;
    line(format!("Swarm initialized: current node ({id}) is now a manager.\n"))?;
    show_join_command(client, Role::WORKER).await?;
    line("To add a manager to this swarm, run 'skep swarm join-token manager' and follow the instructions.\n")?;
    if args.settings.locks_managers() {
        show_unlock_key(client, false).await?;
    }
    store(client, own).await
}

/// Runs `init` for a server. A second run does only what the first one has not completed.
pub(crate) async fn init_server(server: &ServerAddress, args: &Init) -> Result<()> {
    let (mut request, own) = (args.request()?, args.settings.own()?);
    args.binary.check()?;
    let context = server.context()?;
    let work = async {
        let machine = server.prepare(&args.binary).await?;
        let client = &machine.client();
        let membership = client.swarm().membership().await?;
        if membership.is_member() {
            let hint = "unlock it if it is locked, or run `skep swarm leave` on the server";
            let other = Hinted::new("the server is in a swarm already, and is not an active manager of it", hint);
            ensure!(membership.control_available == Some(true), other);
            let hint = "repeat the command without the swarm flags, then change settings with `skep swarm update`";
            let unused = Hinted::new("can't apply flags for a new swarm: the server is already a manager", hint);
            ensure!(!args.has_swarm_flags()?, unused);
            machine.say("is a manager already, so its swarm is kept")?;
        } else {
            machine.check_once().await?;
            // The daemon would refuse to choose among the public and the private address of a server.
            let is_usable = machine.address().parse::<Ipv4Addr>().is_ok_and(|address| !address.is_loopback());
            if is_usable && args.addresses.advertise_addr.is_empty() && args.addresses.listen_addr.is_none() {
                request.advertise_addr = Some(machine.address().to_owned());
            }
            let id = client.swarm().init(&request).await?;
            machine.say(&format!("the swarm is initialized, and this node ({id}) is its manager"))?;
            if args.settings.locks_managers() {
                show_unlock_key(client, false).await?;
            }
            store(client, own).await?;
            let address = client.swarm().membership().await?.node_addr.unwrap_or_default();
            machine.say(&format!("other nodes have to reach it at {address}"))?;
        }
        server.select(&context)
    };
    installer::interruptible(Box::pin(work)).await.with_context(|| server.target.clone())
}

async fn join(client: &Client, args: Join) -> Result<()> {
    let AddressFlags { advertise_addr, availability, data_path_addr, listen_addr } = args.addresses;
    let request = JoinRequest {
        listen_addr,
        advertise_addr: Some(advertise_addr),
        data_path_addr: Some(data_path_addr),
        remote_addrs: Some(vec![args.remote]),
        join_token: Some(args.token),
        availability: Some(availability.to_lowercase()),
    };
    client.swarm().join(&request).await?;
    let is_manager = client.swarm().membership().await?.control_available == Some(true);
    line(format!("This node joined a swarm as a {}.", if is_manager { Role::MANAGER } else { Role::WORKER }))
}

async fn join_token(client: &Client, args: JoinToken) -> Result<()> {
    let (role, token) = match args.role {
        TokenRole::Worker => (Role::WORKER, Credential::WorkerToken),
        TokenRole::Manager => (Role::MANAGER, Credential::ManagerToken),
    };
    if args.rotate {
        client.swarm().rotate(token).await?;
        if !args.quiet {
            line(format!("Successfully rotated {role} join token.\n"))?;
        }
    }
    if args.quiet { line(client.swarm().get().await?.join_token(role)) } else { show_join_command(client, role).await }
}

async fn update(client: &Client, settings: &SettingFlags) -> Result<()> {
    let swarm = client.swarm().get().await?;
    let mut spec = swarm.spec.clone().unwrap_or_default();
    settings.apply(&mut spec)?;
    let (has_changed, own) = (swarm.spec.as_ref() != Some(&spec), settings.own()?);
    ensure!(has_changed || own.is_some(), "nothing to update: give at least one flag");
    if has_changed {
        client.swarm().update(&swarm, &spec).await?;
    }
    let stored = store(client, own).await;
    if stored.is_ok() {
        line("Swarm updated.")?;
    }
    // The managers are locked even if the second request has failed.
    if settings.locks_managers() {
        show_unlock_key(client, false).await?;
    }
    stored
}

/// Stores the settings that Docker's spec lacks.
async fn store(client: &Client, settings: Option<SwarmSettings>) -> Result<()> {
    let Some(settings) = settings else { return Ok(()) };
    Ok(client.swarm().change_settings(&settings).await?)
}

/// Prints the command that joins another node.
async fn show_join_command(client: &Client, role: Role) -> Result<()> {
    let swarm = client.swarm().get().await?;
    let (token, addresses) = (swarm.join_token(role), client.swarm().join_addresses().await?);
    let address = addresses.first().ok_or_else(installer::no_join_address)?;
    line(format!(
        "To add a {role} to this swarm, run the following command:\n\n    skep swarm join --token {token} {address}\n"
    ))
}

/// Prints the unlock key with instructions.
async fn show_unlock_key(client: &Client, quiet: bool) -> Result<()> {
    let key = client.swarm().unlock_key().await?.context("no unlock key is set: managers are not locked")?;
    if quiet {
        return line(key);
    }
    line(format!(
        "To unlock a swarm manager after it restarts, run `skep swarm unlock` and enter the following key:\n\n    {key}\n\n\
         Keep a copy of it in a safe place: without it, a manager can't rejoin the swarm after a restart.\n"
    ))
}
