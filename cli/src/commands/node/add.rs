//! `skep node add`: installs Skep on other machines over ssh, and lets them join this node's swarm.
//!
//! Only what is missing is done, so a second run changes nothing.

use std::time::Duration;

use anyhow::{Context, Result, bail};
use skep_client::Client;
use skep_client::nodes::NodeExt as _;
use skep_client::swarm::{MembershipExt as _, SwarmExt as _};
use skep_common::Hinted;
use skep_model::docker::{Node, NodeSpecRoleEnum as Role, NodeState};
use skep_model::swarm::JoinRequest;

use crate::installer::{self, BinaryFlags, PreparedMachine, SshLogin};
use crate::ui::output::{error_text, join_errors};

/// How long a node may take until it is ready.
const READY_TIMEOUT: Duration = Duration::from_secs(90);
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// Flags of `add`.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Add the machines as managers
    #[arg(long)]
    manager: bool,
    /// Pass an option to ssh, repeatable (e.g. Port=2222 or IdentityFile=~/.ssh/other)
    #[arg(long, value_name = "OPTION")]
    ssh_option: Vec<String>,
    /// Address or interface that the new nodes advertise [default: the address that they use to reach this node]
    #[arg(long, value_name = "ADDRESS")]
    advertise_addr: Option<String>,
    #[command(flatten)]
    binary: BinaryFlags,
    /// SSH destinations (e.g. root@203.0.113.5)
    #[arg(required = true, value_name = "USER@HOST")]
    machines: Vec<String>,
}

impl Args {
    fn role(&self) -> Role {
        if self.manager { Role::MANAGER } else { Role::WORKER }
    }
}

/// This node's swarm, as the new nodes need it.
struct JoinDetails {
    token: String,
    /// `host:port` of the managers that are not behind NAT, this node first.
    managers: Vec<String>,
}

/// Adds machines one after the other.
pub(super) async fn run(client: &Client, args: Args) -> Result<()> {
    args.binary.check()?;
    installer::interruptible(Box::pin(add_all(client, &args))).await
}

/// Adds all machines. A failure on one machine does not affect the others.
async fn add_all(client: &Client, args: &Args) -> Result<()> {
    let swarm = JoinDetails::read(client, args.role()).await?;
    let mut failed = Vec::new();
    for machine in &args.machines {
        if let Err(error) = add(client, &swarm, args, machine).await {
            failed.push(format!("{machine}: {}", error_text(&error)));
        }
    }
    join_errors(failed)
}

impl JoinDetails {
    async fn read(client: &Client, role: Role) -> Result<Self> {
        let token = client.swarm().get().await?.join_token(role).to_owned();
        Ok(Self { token, managers: client.swarm().join_addresses().await? })
    }
}

async fn add(client: &Client, swarm: &JoinDetails, args: &Args, machine: &str) -> Result<()> {
    let manager = swarm.managers.first().ok_or_else(installer::no_join_address)?;
    let host = manager.rsplit_once(':').map_or(manager.as_str(), |(host, _)| host).trim_matches(['[', ']']);
    let login = SshLogin::open(machine, &args.ssh_option).await?;
    let machine = PreparedMachine::new(login, &args.binary, host).await?;
    let (there, say) = (machine.client(), |text: String| machine.say(&text));
    let before = there.swarm().membership().await?;
    if !before.is_member() {
        let advertised = args.advertise_addr.as_deref().unwrap_or(machine.address());
        machine.check_once().await?;
        say(format!("joining the swarm as a {} with the address {advertised}", args.role()))?;
        let request = JoinRequest {
            remote_addrs: Some(swarm.managers.clone()),
            join_token: Some(swarm.token.clone()),
            advertise_addr: Some(advertised.to_owned()),
            ..JoinRequest::default()
        };
        there.swarm().join(&request).await?;
    } else if machine.is_changed() {
        say("is in a swarm already".to_owned())?;
    }
    let now = there.swarm().membership().await?;
    // For example, a node that was removed from the swarm has to leave it first.
    let problem = now.error.as_deref().unwrap_or_default();
    let id = now.node_id().with_context(|| format!("the machine is not part of the swarm: {problem}"))?;
    let was_member = before.node_id().is_some();
    let node = ready(client, id, was_member).await?;
    let is_unchanged = !machine.is_changed() && was_member;
    let what = if is_unchanged { "is a node already, nothing was changed" } else { "is ready" };
    say(format!("{} ({}, Skep {}) {what}", node.hostname(), node.role(), node.engine_version()))?;
    if is_unchanged && node.role() != args.role() {
        let verb = if args.manager { "promote" } else { "demote" };
        say(format!("to make it a {}: skep node {verb} {}", args.role(), node.hostname()))?;
    }
    Ok(())
}

/// Waits until the managers list the node as ready. `was_member`: it was in a swarm before, which may be another one.
async fn ready(client: &Client, id: &str, was_member: bool) -> Result<Node> {
    let until = tokio::time::Instant::now() + READY_TIMEOUT;
    loop {
        let state = match client.nodes().get(id).await {
            Ok(node) if node.state() == NodeState::READY => return Ok(node),
            Ok(node) => node.state().to_string(),
            Err(error) if was_member && error.is_not_found() => {
                let hint = "let it leave that swarm first, there: skep swarm leave --force";
                return Err(Hinted::new("the machine is a node of another swarm", hint).into());
            }
            Err(error) => error_text(&error.into()),
        };
        if tokio::time::Instant::now() > until {
            bail!("the node is not ready after {} s: {state}", READY_TIMEOUT.as_secs());
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}
