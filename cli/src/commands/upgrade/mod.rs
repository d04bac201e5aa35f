//! `skep upgrade`: replaces the program of all nodes, one after the other.
//!
//! The nodes check the new program, replace their own file, and restart their daemons, while their containers run on. After each
//! node, the command waits until the node takes part in the swarm again.

mod file;
mod next;

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use futures::future::join_all;
use futures::stream;
use serde_json::{Value, json};
use skep_api::ProgramFacts;
use skep_common::Hinted;
use tokio::time::Instant;

use crate::client::{Client, Untyped, escape, is_not_found};
use crate::flags::parse;
use crate::ui::output::{error_text, line, raw, table};
use crate::value::At;
use file::NewProgram;
use next::{Next, ProgramReport, Role, Targets, UpgradeNode, UpgradeState};

/// The size of the parts in which the program is sent, in bytes.
const PART: usize = 1 << 20;
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// How long managers may take to become ready for the next step.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(60);
/// Time limit for uploading the program to one node, long enough for a slow connection.
const UPLOAD_TIMEOUT: Duration = Duration::from_secs(900);
/// A daemon that got a new program stops within this time. If it answers later, a broken upload has not reached it.
const RESTART_TIME: Duration = Duration::from_secs(30);
const REPEAT: &str = "run `skep upgrade` again afterwards: it continues with the nodes that are left";
/// States of a task that has ended.
const ENDED: [&str; 6] = ["complete", "shutdown", "failed", "rejected", "remove", "orphaned"];

/// Flags of `upgrade`.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// The new program, or the .tar.gz of a release; repeat it for machines of another architecture [default: this program]
    #[arg(long, value_name = "FILE")]
    to: Vec<PathBuf>,
    /// Only this node, by name or ID, repeatable
    #[arg(long = "node", value_name = "NODE")]
    nodes: Vec<String>,
    /// Only show which nodes have another program
    #[arg(long)]
    plan: bool,
    /// How long a node may take to come back
    #[arg(long, value_name = "DURATION", default_value = "5m")]
    timeout: String,
}

/// Upgrades the nodes of the swarm, or this node if it is in none.
pub(crate) async fn run(client: &Client, args: Args) -> Result<()> {
    let timeout = parse::duration(&args.timeout)?;
    let programs = file::read(&args.to)?;
    let targets: Targets =
        programs.iter().map(|program| (program.architecture.to_owned(), program.digest.clone())).collect();
    let mut members = read(client).await?;
    let ids = args.nodes.iter().map(|name| id_of(&members, name)).collect::<Result<Vec<_>>>()?;
    let chosen = |member: &UpgradeNode| ids.is_empty() || ids.contains(&member.id);
    if args.plan {
        return show(&members, &targets, chosen);
    }
    let mut until = Instant::now() + SETTLE_TIMEOUT;
    let mut replaced = BTreeSet::new();
    loop {
        match next::next(&members, &targets, chosen) {
            Next::Done => break,
            Next::Replace(member) => {
                // Replace each node's program only once. Two concurrent upgrades with different programs would never
                // end otherwise.
                ensure!(
                    replaced.insert(member.id.clone()),
                    "the upgrade has stopped: {} got the program, and has another one again: is there a second upgrade?",
                    member.name
                );
                replace(client, &member, &programs, timeout).await?;
                until = Instant::now() + SETTLE_TIMEOUT;
            }
            Next::Wait(_) if Instant::now() < until => tokio::time::sleep(POLL_INTERVAL).await,
            Next::Wait(reason) | Next::Stop(reason) => {
                return Err(Hinted::new(format!("the upgrade has stopped: {reason}"), REPEAT).into());
            }
        }
        members = read_again(client, until).await?;
    }
    let mut missing = Vec::new();
    for member in members.iter().filter(|member| chosen(member)) {
        match (member.state(&targets), &member.answer) {
            (UpgradeState::Skipped(reason), ProgramReport::None(_)) => {
                missing.push(format!("{}: {reason}", member.name))
            }
            (UpgradeState::Skipped(reason), _) => line(format!("{}: not upgraded: {reason}", member.name))?,
            _ => {}
        }
    }
    if !missing.is_empty() {
        let message = format!("all other nodes have the program, but not {}", missing.join("; "));
        let hint = "run `skep upgrade` again when they are back, or remove them with `skep node rm` if they are gone";
        return Err(Hinted::new(message, hint).into());
    }
    let current = members.iter().filter(|member| member.state(&targets) == UpgradeState::Current).count();
    line(format!("{current} of {} nodes have the program; {} got it now", members.len(), replaced.len()))
}

/// The id of the node with this id or host name.
fn id_of(members: &[UpgradeNode], name: &str) -> Result<String> {
    if members.iter().any(|member| member.id == name) {
        return Ok(name.to_owned());
    }
    let named: Vec<&str> =
        members.iter().filter(|member| member.name == name).map(|member| member.id.as_str()).collect();
    ensure!(
        named.len() <= 1,
        Hinted::new(format!("node {name} is ambiguous: it matches {}", named.join(", ")), "use the node's id")
    );
    named.first().map(|id| (*id).to_owned()).with_context(|| format!("No such node: {name}"))
}

/// Reads the nodes of the swarm and their programs.
async fn read(client: &Client) -> Result<Vec<UpgradeNode>> {
    let info = client.get("/info", &[]).await?;
    if matches!(info.text("Swarm.LocalNodeState"), "" | "inactive") {
        let answer = answer(client, "").await;
        return Ok(vec![UpgradeNode {
            id: String::new(),
            name: info.text("Name").to_owned(),
            role: Role::Worker,
            answer,
        }]);
    }
    let nodes = client.get("/nodes", &[]).await?;
    let members = nodes.as_array().into_iter().flatten().map(async |node| {
        let role = match (node.text("Spec.Role"), node.at("ManagerStatus.Leader") == &Value::Bool(true)) {
            (_, true) => Role::Leader,
            ("manager", _) => Role::Manager,
            _ => Role::Worker,
        };
        let id = node.text("ID").to_owned();
        UpgradeNode { name: node.text("Description.Hostname").to_owned(), role, answer: answer(client, &id).await, id }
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

/// The filter that names a node. Outside of a swarm, the id is empty and nothing is filtered.
fn of_node(id: &str) -> String {
    if id.is_empty() { "{}".to_owned() } else { json!({ "node": [id] }).to_string() }
}

async fn answer(client: &Client, id: &str) -> ProgramReport {
    match facts(client, id).await {
        Ok(facts) => ProgramReport::Facts(facts),
        Err(error) if is_not_found(&error) => ProgramReport::Unsupported,
        Err(error) => ProgramReport::None(error_text(&error)),
    }
}

async fn facts(client: &Client, id: &str) -> Result<ProgramFacts> {
    let found = client.get("/program", &[("filters", &of_node(id))]).await?;
    serde_json::from_value(found).context("the node describes its program in another format")
}

/// Prints the nodes in the order of the upgrade.
fn show(members: &[UpgradeNode], targets: &Targets, chosen: impl Fn(&UpgradeNode) -> bool) -> Result<()> {
    let mut members: Vec<&UpgradeNode> = members.iter().filter(|member| chosen(member)).collect();
    members.sort_by_key(|member| (member.role, &member.name));
    let rows = members.into_iter().map(|member| {
        let (version, packaged) = match &member.answer {
            ProgramReport::Facts(facts) => (facts.version.to_string(), facts.packaged),
            _ => ("unknown".to_owned(), false),
        };
        let role = match member.role {
            Role::Worker => "worker",
            Role::Manager => "manager",
            Role::Leader => "leader",
        };
        let step = match member.state(targets) {
            UpgradeState::Current => "has the program".to_owned(),
            UpgradeState::Outdated if packaged => {
                "to be replaced (it is from a package, which will list the old version)".to_owned()
            }
            UpgradeState::Outdated => "to be replaced".to_owned(),
            UpgradeState::Skipped(reason) => format!("skipped: {reason}"),
            UpgradeState::Blocked(reason) => format!("stops the upgrade: {reason}"),
        };
        vec![member.name.clone(), role.to_owned(), version, step]
    });
    raw(table(["NODE", "ROLE", "VERSION", "PROGRAM"].map(str::to_owned).to_vec(), rows.collect()).as_bytes())
}

/// Replaces the program of a node, and waits until the node is back.
async fn replace(client: &Client, member: &UpgradeNode, programs: &[NewProgram], timeout: Duration) -> Result<()> {
    let ProgramReport::Facts(before) = &member.answer else { return Ok(()) };
    let program = programs.iter().find(|program| program.architecture == before.architecture);
    let program = program.context("there is no program for the architecture of the node")?;
    let tasks = running_tasks(client, &member.id).await?;
    line(format!("{}: replacing Skep {}", member.name, before.version))?;
    let begun = Instant::now();
    let parts = (0..program.bytes.len()).step_by(PART);
    let bytes = program.bytes.clone();
    let parts = parts.map(move |at| Ok(bytes.slice(at..bytes.len().min(at + PART))));
    let query = [("digest", program.digest.as_str()), ("filters", &of_node(&member.id))];
    let upload = tokio::time::timeout(UPLOAD_TIMEOUT, client.upload("/program", &query, stream::iter(parts))).await;
    let broken = match upload.context("the upload took too long").flatten() {
        Err(error) if error.downcast_ref().and_then(skep_client::Error::status).is_some() => {
            let message = format!("the upgrade has stopped at {}: {}", member.name, error_text(&error));
            return Err(Hinted::new(message, REPEAT).into());
        }
        // The node may have restarted before the response arrived.
        upload => upload.err(),
    };
    let sent = Instant::now();
    let mut missing;
    loop {
        match returned(client, member, &program.digest, &tasks).await {
            Ok(now) => {
                let seconds = begun.elapsed().as_secs_f64();
                return line(format!("{}: back after {seconds:.1} s with Skep {}", member.name, now.version));
            }
            Err(error) => missing = error_text(&error),
        }
        // The advice below would be wrong: `.previous` is still the program from before the last upgrade.
        if let Some(error) = &broken
            && sent.elapsed() > RESTART_TIME.min(timeout)
            && facts(client, &member.id).await.is_ok_and(|now| now.digest == before.digest)
        {
            let message =
                format!("the upgrade has stopped: {} did not get the program: {}", member.name, error_text(error));
            return Err(Hinted::new(message, REPEAT).into());
        }
        if sent.elapsed() > timeout {
            break;
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    let (name, path) = (&member.name, &before.path);
    let message =
        format!("the upgrade has stopped: {name} did not come back within {} s: {missing}", timeout.as_secs_f64());
    let hint = format!(
        "the log of its daemon shows why. To go back to the old program, run on {name}: mv {path}.previous {path} && \
         systemctl reset-failed skep && systemctl restart skep"
    );
    Err(Hinted::new(message, hint).into())
}

/// Checks whether a node runs the new program and takes part in the swarm again.
async fn returned(
    client: &Client,
    member: &UpgradeNode,
    digest: &str,
    tasks: &BTreeSet<String>,
) -> Result<ProgramFacts> {
    let now = facts(client, &member.id).await?;
    ensure!(now.digest == digest, "its daemon still runs the old program");
    if member.id.is_empty() {
        return Ok(now);
    }
    ensure!(now.connected, "it has no session with a manager");
    ensure!(now.manager.as_ref().is_none_or(|manager| manager.in_step), "its manager is not in step with the others");
    ensure!(now.manager.is_some() || member.role == Role::Worker, "its manager has not started");
    let node = client.get(&format!("/nodes/{}", escape(&member.id)), &[]).await?;
    ensure!(node.text("Status.State") == "ready", "the managers list it as {}", node.text("Status.State"));
    for task in tasks_of(client, &member.id).await? {
        let state = task.text("Status.State");
        let was_running = tasks.contains(task.text("ID"));
        ensure!(
            !was_running || state == "running" || ENDED.contains(&state),
            "its task {} is {state}",
            task.text("ID")
        );
    }
    Ok(now)
}

/// The ids of the node's tasks that run.
async fn running_tasks(client: &Client, id: &str) -> Result<BTreeSet<String>> {
    if id.is_empty() {
        return Ok(BTreeSet::new());
    }
    let tasks = tasks_of(client, id).await?;
    Ok(tasks
        .iter()
        .filter(|task| task.text("Status.State") == "running")
        .map(|task| task.text("ID").to_owned())
        .collect())
}

async fn tasks_of(client: &Client, id: &str) -> Result<Vec<Value>> {
    let filters = json!({ "node": [id], "desired-state": ["running"] }).to_string();
    let tasks = client.get("/tasks", &[("filters", &filters)]).await?;
    Ok(tasks.as_array().cloned().unwrap_or_default())
}
