//! `skep upgrade`: replaces the binary of all nodes, one after the other.
//!
//! The nodes check the new binary, replace their own file, and restart their daemons, while their containers run on.
//! After each node, the command waits until the node takes part in the swarm again.

mod file;
mod next;
mod replace;

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use futures::future::join_all;
use skep_client::nodes::NodeExt as _;
use skep_client::swarm::MembershipExt as _;
use skep_client::{Client, Filters};
use skep_common::Hinted;
use skep_model::docker::NodeSpecRoleEnum;
use tokio::time::Instant;

use crate::flags::parse;
use crate::ui::output::{error_text, line};
use crate::ui::style::Tone;
use crate::ui::table::Table;
use next::{BinaryReport, Next, Role, Targets, UpgradeNode, UpgradeState};
use replace::{POLL_INTERVAL, REPEAT};

/// How long managers may take to become ready for the next step.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(60);

/// Flags of `upgrade`.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// New binary, or the .tar.gz file of a release. Repeat it for each CPU architecture in the cluster [default: this
    /// binary]
    #[arg(long, value_name = "FILE")]
    to: Vec<PathBuf>,
    /// Only upgrade this node, by name or ID, repeatable
    #[arg(long = "node", value_name = "NODE")]
    nodes: Vec<String>,
    /// Only show which nodes would be upgraded
    #[arg(long)]
    plan: bool,
    /// Format of the plan: table, json, or a template: '{{.Node}}'
    #[arg(long, requires = "plan")]
    format: Option<String>,
    /// How long to wait for each node to come back
    #[arg(long, value_name = "DURATION", default_value = "5m")]
    timeout: String,
}

/// Upgrades the nodes of the swarm, or this node if it is in none.
pub(crate) async fn run(client: &Client, args: Args) -> Result<()> {
    let timeout = parse::duration(&args.timeout)?;
    let binaries = file::read(&args.to)?;
    let targets: Targets =
        binaries.iter().map(|binary| (binary.architecture.to_owned(), binary.digest.clone())).collect();
    let mut members = read(client).await?;
    let ids = args.nodes.iter().map(|name| Ok(find(&members, name)?.id.clone())).collect::<Result<Vec<_>>>()?;
    let chosen = |member: &UpgradeNode| ids.is_empty() || ids.contains(&member.id);
    if args.plan {
        return print_plan(&next::in_order(&members, chosen), &targets, args.format.as_deref());
    }
    let mut until = Instant::now() + SETTLE_TIMEOUT;
    let mut replaced = BTreeSet::new();
    loop {
        match next::next(&members, &targets, chosen) {
            Next::Done => break,
            Next::Replace(member) => {
                // Replace each node's binary only once. Two concurrent upgrades with different binaries would never
                // end otherwise.
                ensure!(
                    replaced.insert(member.id.clone()),
                    "the upgrade stopped: the binary of {} was replaced again; check whether a second upgrade is running",
                    member.name
                );
                replace::run(client, &member, &binaries, timeout).await?;
                until = Instant::now() + SETTLE_TIMEOUT;
            }
            Next::Wait(_) if Instant::now() < until => tokio::time::sleep(POLL_INTERVAL).await,
            Next::Wait(reason) | Next::Stop(reason) => {
                return Err(Hinted::new(format!("the upgrade stopped: {reason}"), REPEAT).into());
            }
        }
        members = read_again(client, until).await?;
    }
    let mut missing = Vec::new();
    for member in members.iter().filter(|member| chosen(member)) {
        match (member.state(&targets), &member.answer) {
            (UpgradeState::Skipped(reason), BinaryReport::None(_)) => {
                missing.push(format!("{}: {reason}", member.name))
            }
            (UpgradeState::Skipped(reason), _) => line(format!("{}: not upgraded: {reason}", member.name))?,
            _ => {}
        }
    }
    if !missing.is_empty() {
        let message = format!("all nodes were upgraded except {}", missing.join("; "));
        let hint = "run `skep upgrade` again when they are back, or remove them with `skep node rm` if they are gone";
        return Err(Hinted::new(message, hint).into());
    }
    let current = members.iter().filter(|member| member.state(&targets) == UpgradeState::Current).count();
    line(format!("{current} of {} nodes have the binary; {} got it now", members.len(), replaced.len()))
}

/// The node with this id or host name.
fn find<'a>(members: &'a [UpgradeNode], name: &str) -> Result<&'a UpgradeNode> {
    if let Some(member) = members.iter().find(|member| member.id.as_deref() == Some(name)) {
        return Ok(member);
    }
    let named: Vec<&UpgradeNode> = members.iter().filter(|member| member.name == name).collect();
    if named.len() > 1 {
        let ids: Vec<&str> = named.iter().filter_map(|member| member.id.as_deref()).collect();
        bail!(Hinted::new(format!("node {name} is ambiguous: it matches {}", ids.join(", ")), "use the node's id"));
    }
    named.first().copied().with_context(|| format!("No such node: {name}"))
}

/// Reads the nodes of the swarm and their binaries.
async fn read(client: &Client) -> Result<Vec<UpgradeNode>> {
    let info = client.system().info().await?;
    if !info.swarm.is_some_and(|swarm| swarm.is_member()) {
        let (name, answer) = (info.name.unwrap_or_default(), report(client, None).await);
        return Ok(vec![UpgradeNode { id: None, name, role: Role::Worker, answer }]);
    }
    let nodes = client.nodes().list(&Filters::default()).await?;
    let members = nodes.iter().map(async |node| {
        let role = match node.role() {
            _ if node.is_leader() => Role::Leader,
            NodeSpecRoleEnum::MANAGER => Role::Manager,
            _ => Role::Worker,
        };
        let answer = report(client, Some(node.id())).await;
        UpgradeNode { id: node.id.clone(), name: node.hostname().to_owned(), role, answer }
    });
    Ok(join_all(members).await)
}

/// Reads the nodes during the upgrade. A change of leader may interrupt a request.
async fn read_again(client: &Client, until: Instant) -> Result<Vec<UpgradeNode>> {
    loop {
        match read(client).await {
            Err(_) if Instant::now() < until => tokio::time::sleep(POLL_INTERVAL).await,
            members => return members,
        }
    }
}

async fn report(client: &Client, node: Option<&str>) -> BinaryReport {
    match client.binary(node).get().await {
        Ok(facts) => BinaryReport::Facts(facts),
        Err(error) if error.is_not_found() => BinaryReport::Unsupported,
        Err(error) => BinaryReport::None(error_text(&error.into())),
    }
}

const CURRENT: &str = "has the binary";
const OUTDATED: &str = "to be replaced";
const BLOCKED: &str = "stops the upgrade";

fn print_plan(members: &[&UpgradeNode], targets: &Targets, format: Option<&str>) -> Result<()> {
    let version =
        |member: &&UpgradeNode| member.facts().map_or("unknown".to_owned(), |facts| facts.version.to_string());
    let mut table = Table::new(members);
    table.column("Node", "NODE", |member| &member.name).essential();
    table.column("Role", "ROLE", |member| member.role);
    table.column("Version", "VERSION", version).shortens_to(12);
    table.column("Binary", "BINARY", |member| step(member, targets)).essential().shortens_to(48).tone(step_tone);
    table.print_as(format)
}

fn step(member: &UpgradeNode, targets: &Targets) -> String {
    match member.state(targets) {
        UpgradeState::Current => CURRENT.to_owned(),
        UpgradeState::Outdated if member.facts().is_some_and(|facts| facts.packaged) => {
            format!("{OUTDATED} (it is from a package, which will list the old version)")
        }
        UpgradeState::Outdated => OUTDATED.to_owned(),
        UpgradeState::Skipped(reason) => format!("skipped: {reason}"),
        UpgradeState::Blocked(reason) => format!("{BLOCKED}: {reason}"),
    }
}

fn step_tone(step: &str) -> Tone {
    let tones = [(CURRENT, Tone::Good), (OUTDATED, Tone::Warning), (BLOCKED, Tone::Bad)];
    tones.into_iter().find(|(start, _)| step.starts_with(start)).map_or(Tone::Faint, |(_, tone)| tone)
}
