//! `skep swarm`: creates, joins and leaves a swarm; its tokens and settings.

pub(crate) mod backup;
mod ca;

use anyhow::{Result, bail};
use clap::{Subcommand, ValueEnum};
use serde_json::{Value, json};

use crate::client::{Client, Untyped, escape};
use crate::commands::swarm::backup as swarm_backup;
use crate::flags::parse;
use crate::ui::output::line;
use crate::value::At;

/// Manage the swarm
#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Initialize a swarm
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
    /// Save the whole state of the swarm to an encrypted file
    Backup(swarm_backup::Backup),
    /// Make a swarm again from a backup, with this node as its first manager
    Restore(swarm_backup::Restore),
    /// Give up this manager's state, and become a worker of the swarm that has replaced it
    Follow,
}

/// Flags for addresses, shared by `init` and `join`.
#[derive(Debug, clap::Args)]
pub(crate) struct AddressFlags {
    /// Advertised address (format: <ip|interface>[:port])
    #[arg(long, default_value = "")]
    advertise_addr: String,
    /// Availability of the node: active, pause, drain
    #[arg(long, default_value = "active")]
    availability: String,
    /// Address or interface to use for data path traffic
    #[arg(long, default_value = "")]
    data_path_addr: String,
    /// Listen address (format: <ip|interface>[:port])
    #[arg(long)]
    listen_addr: Option<String>,
}

impl AddressFlags {
    /// The parameters of a request whose body has another purpose.
    pub(crate) fn query(&self) -> [(&'static str, &str); 4] {
        [
            ("listenAddr", self.listen_addr.as_deref().unwrap_or_default()),
            ("advertiseAddr", &self.advertise_addr),
            ("dataPathAddr", &self.data_path_addr),
            ("availability", &self.availability),
        ]
    }
}

/// Flags of `init`.
#[derive(Debug, clap::Args)]
pub(crate) struct Init {
    #[command(flatten)]
    addresses: AddressFlags,
    /// Port number to use for data path traffic (1024 - 49151)
    #[arg(long, default_value_t = 0, hide_default_value = true)]
    data_path_port: u32,
    /// Default address pool in CIDR format, repeatable
    #[arg(long, value_name = "CIDR")]
    default_addr_pool: Vec<String>,
    /// Default address pool subnet mask length
    #[arg(long, default_value_t = 24)]
    default_addr_pool_mask_length: u32,
    /// Force create a new cluster from current state
    #[arg(long)]
    force_new_cluster: bool,
    #[command(flatten)]
    settings: SettingFlags,
}

/// Flags for settings of the swarm.
#[derive(Debug, clap::Args)]
pub(crate) struct SettingFlags {
    /// Encrypt the managers' data with an unlock key that is needed after a restart
    #[arg(long, num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    autolock: Option<bool>,
    /// Validity period for node certificates, e.g. 2160h
    #[arg(long, value_name = "DURATION")]
    cert_expiry: Option<String>,
    /// Dispatcher heartbeat period, e.g. 5s
    #[arg(long, value_name = "DURATION")]
    dispatcher_heartbeat: Option<String>,
    /// How long tasks stay on a node whose daemon is gone while its machine is there, e.g. 5m (default 60s)
    #[arg(long, value_name = "DURATION")]
    disconnected_timeout: Option<String>,
    /// Number of additional Raft snapshots to retain
    #[arg(long)]
    max_snapshots: Option<u64>,
    /// Number of log entries between Raft snapshots
    #[arg(long)]
    snapshot_interval: Option<u64>,
    /// Number of ended tasks to keep per slot, 1000 at most; -1 keeps 1000
    #[arg(long, allow_negative_numbers = true)]
    task_history_limit: Option<i64>,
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
    role: Role,
}

/// The role of a joining node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum Role {
    /// Runs tasks
    Worker,
    /// Manages the swarm, and runs tasks
    Manager,
}

impl Role {
    fn word(self) -> &'static str {
        match self {
            Self::Worker => "worker",
            Self::Manager => "manager",
        }
    }
}

/// Runs a command.
pub(crate) async fn run(client: &Client, command: Command) -> Result<()> {
    match command {
        Command::Init(args) => init(client, args).await,
        Command::Join(args) => join(client, args).await,
        Command::JoinToken(args) => join_token(client, args).await,
        Command::Leave { force } => {
            client.post("/swarm/leave", if force { &[("force", "1")] } else { &[] }, None).await?;
            line("Node left the swarm.")
        }
        Command::Unlock => {
            let mut key = String::new();
            std::io::stdin().read_line(&mut key)?;
            client.post("/swarm/unlock", &[], Some(&json!({ "UnlockKey": key.trim() }))).await.map(drop)
        }
        Command::UnlockKey { quiet, rotate } => {
            if rotate {
                rotate_key(client, "rotateManagerUnlockKey").await?;
            }
            show_unlock_key(client, quiet).await
        }
        Command::Update(settings) => update(client, settings).await,
        Command::Ca(args) => ca::run(client, args).await,
        Command::Backup(args) => swarm_backup::backup(client, args).await,
        Command::Restore(args) => swarm_backup::restore(client, args).await,
        Command::Follow => swarm_backup::follow(client).await,
    }
}

async fn init(client: &Client, args: Init) -> Result<()> {
    let mut body = addressed(&args.addresses);
    let mut spec = json!({});
    apply(&args.settings, &mut spec)?;
    body.set("Spec", spec);
    body.set("DataPathPort", json!(args.data_path_port));
    body.set("DefaultAddrPool", json!(args.default_addr_pool));
    body.set("SubnetSize", json!(args.default_addr_pool_mask_length));
    body.set("ForceNewCluster", json!(args.force_new_cluster));
    let id = client.post("/swarm/init", &[], Some(&body)).await?;
    line(format!("Swarm initialized: current node ({}) is now a manager.\n", id.as_str().unwrap_or_default()))?;
    explain(client, Role::Worker).await?;
    line("To add a manager to this swarm, run 'skep swarm join-token manager' and follow the instructions.\n")?;
    if args.settings.autolock == Some(true) { show_unlock_key(client, false).await } else { Ok(()) }
}

fn addressed(addresses: &AddressFlags) -> Value {
    json!({
        "ListenAddr": addresses.listen_addr, "AdvertiseAddr": addresses.advertise_addr,
        "DataPathAddr": addresses.data_path_addr, "Availability": addresses.availability.to_lowercase(),
    })
}

/// Prints the unlock key with instructions.
async fn show_unlock_key(client: &Client, quiet: bool) -> Result<()> {
    let answer = client.get("/swarm/unlockkey", &[]).await?;
    let key = answer.text("UnlockKey");
    if key.is_empty() {
        bail!("no unlock key is set: managers are not locked");
    }
    if quiet {
        return line(key);
    }
    line(format!(
        "To unlock a swarm manager after it restarts, run `skep swarm unlock` and enter the following key:\n\n    {key}\n\n\
         Keep a copy of it in a safe place: without it, a manager can't rejoin the swarm after a restart.\n"
    ))
}

async fn rotate_key(client: &Client, which: &str) -> Result<()> {
    let swarm = client.get("/swarm", &[]).await?;
    let version = swarm.number("Version.Index").to_string();
    client
        .post("/swarm/update", &[("version", version.as_str()), (which, "true")], Some(&swarm["Spec"]))
        .await
        .map(drop)
}

fn apply(settings: &SettingFlags, spec: &mut Value) -> Result<()> {
    if let Some(lock) = settings.autolock {
        spec.set("EncryptionConfig.AutoLockManagers", json!(lock));
    }
    if let Some(expiry) = &settings.cert_expiry {
        spec.set("CAConfig.NodeCertExpiry", json!(parse::nanoseconds(expiry)?));
    }
    if let Some(period) = &settings.dispatcher_heartbeat {
        spec.set("Dispatcher.HeartbeatPeriod", json!(parse::nanoseconds(period)?));
    }
    if let Some(time) = &settings.disconnected_timeout {
        parse::duration(time)?;
        let mut labels = spec.at("Labels").as_object().cloned().unwrap_or_default();
        labels.insert("skep.node.disconnected".to_owned(), json!(time));
        spec.set("Labels", Value::Object(labels));
    }
    if let Some(count) = settings.max_snapshots {
        spec.set("Raft.KeepOldSnapshots", json!(count));
    }
    if let Some(count) = settings.snapshot_interval {
        spec.set("Raft.SnapshotInterval", json!(count));
    }
    if let Some(limit) = settings.task_history_limit {
        spec.set("Orchestration.TaskHistoryRetentionLimit", json!(limit));
    }
    Ok(())
}

/// Prints the command that joins another node.
async fn explain(client: &Client, role: Role) -> Result<()> {
    let token = token(&client.get("/swarm", &[]).await?, role);
    let info = client.get("/info", &[]).await?;
    let own = client.get(&format!("/nodes/{}", escape(info.text("Swarm.NodeID"))), &[]).await?;
    let address = own.text("ManagerStatus.Addr");
    let article = if role == Role::Worker { "worker" } else { "manager" };
    line(format!(
        "To add a {article} to this swarm, run the following command:\n\n    skep swarm join --token {token} {address}\n"
    ))
}

fn token(swarm: &Value, role: Role) -> String {
    let path = match role {
        Role::Worker => "JoinTokens.Worker",
        Role::Manager => "JoinTokens.Manager",
    };
    swarm.text(path).to_owned()
}

async fn join(client: &Client, args: Join) -> Result<()> {
    let mut body = addressed(&args.addresses);
    body.set("RemoteAddrs", json!([args.remote]));
    body.set("JoinToken", json!(args.token));
    client.post("/swarm/join", &[], Some(&body)).await?;
    let info = client.get("/info", &[]).await?;
    let role = if info["Swarm"]["ControlAvailable"] == json!(true) { "manager" } else { "worker" };
    line(format!("This node joined a swarm as a {role}."))
}

async fn join_token(client: &Client, args: JoinToken) -> Result<()> {
    if args.rotate {
        let which = match args.role {
            Role::Worker => "rotateWorkerToken",
            Role::Manager => "rotateManagerToken",
        };
        rotate_key(client, which).await?;
        if !args.quiet {
            line(format!("Successfully rotated {} join token.\n", args.role.word()))?;
        }
    }
    if args.quiet {
        return line(token(&client.get("/swarm", &[]).await?, args.role));
    }
    explain(client, args.role).await
}

async fn update(client: &Client, settings: SettingFlags) -> Result<()> {
    let swarm = client.get("/swarm", &[]).await?;
    let mut spec = swarm["Spec"].clone();
    apply(&settings, &mut spec)?;
    if spec == swarm["Spec"] {
        bail!("nothing to update: give at least one flag");
    }
    let version = swarm.number("Version.Index").to_string();
    client.post("/swarm/update", &[("version", version.as_str())], Some(&spec)).await?;
    line("Swarm updated.")?;
    if settings.autolock == Some(true) { show_unlock_key(client, false).await } else { Ok(()) }
}
