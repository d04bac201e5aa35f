//! `skep node`.

mod add;
mod ssh;

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use anyhow::{Result, bail};
use clap::Subcommand;
use serde_json::{Value, json};
use skep_client::Filters;
use skep_client::tasks::TaskExt;
use skep_common::schedule_labels::{DRAIN, START_FIRST};
use skep_model::docker::TaskState;

use crate::client::{Client, Untyped, escape, filters, is_not_found};
use crate::flags::parse;
use crate::ui::human;
use crate::ui::names::Names;
use crate::ui::output::{self, List, ListArgs, error_text, line, note};
use crate::ui::tasks;
use crate::value::At;

pub(crate) use crate::ui::output::join_errors;

/// Manage swarm nodes
#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Install Skep on other machines over ssh, and let them join the swarm
    Add(add::Args),
    /// List nodes in the swarm
    #[command(visible_alias = "list")]
    Ls(ListArgs),
    /// Display detailed information on one or more nodes
    Inspect(Inspect),
    /// List tasks running on one or more nodes, defaults to current node
    Ps {
        #[command(flatten)]
        args: tasks::PsArgs,
        /// Nodes
        nodes: Vec<String>,
    },
    /// Update a node
    Update(Update),
    /// Move the tasks of one or more nodes to others
    Drain {
        /// Stop each task after its successor runs, and wait until no task runs there
        #[arg(long)]
        wait: bool,
        /// Nodes
        #[arg(required = true)]
        nodes: Vec<String>,
    },
    /// Promote one or more nodes to manager in the swarm
    Promote {
        /// Nodes
        #[arg(required = true)]
        nodes: Vec<String>,
    },
    /// Demote one or more nodes from manager in the swarm
    Demote {
        /// Nodes
        #[arg(required = true)]
        nodes: Vec<String>,
    },
    /// Remove one or more nodes from the swarm
    #[command(visible_alias = "remove")]
    Rm {
        /// Force remove a node from the swarm
        #[arg(short, long)]
        force: bool,
        /// Nodes
        #[arg(required = true)]
        nodes: Vec<String>,
    },
}

/// Interval between two requests for the tasks of a node that is drained.
const DRAIN_POLL_INTERVAL: Duration = Duration::from_millis(500);
/// How long no task may leave a node that is drained. A successor may have to fetch a large image.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(600);

/// Flags of `inspect`.
#[derive(Debug, clap::Args)]
pub(crate) struct Inspect {
    /// Format output: 'json' or a template
    #[arg(short, long)]
    format: Option<String>,
    /// Print the information in a human friendly format
    #[arg(long)]
    pretty: bool,
    /// Nodes; "self" is the node that executes the command
    #[arg(required = true)]
    nodes: Vec<String>,
}

/// Flags of `update`.
#[derive(Debug, clap::Args)]
pub(crate) struct Update {
    /// Availability of the node: active, pause, drain
    #[arg(long)]
    availability: Option<String>,
    /// Add or update a node label, key=value
    #[arg(long, value_name = "LABEL")]
    label_add: Vec<String>,
    /// Remove a node label if exists
    #[arg(long, value_name = "KEY")]
    label_rm: Vec<String>,
    /// Role of the node: worker, manager
    #[arg(long)]
    role: Option<String>,
    /// Node
    node: String,
}

/// Runs a command.
pub(crate) async fn run(client: &Client, command: Command) -> Result<()> {
    match command {
        Command::Add(args) => add::run(client, args).await,
        Command::Ls(args) => ls(client, args).await,
        Command::Inspect(args) => inspect(client, args).await,
        Command::Ps { args, nodes } => ps(client, args, nodes).await,
        Command::Update(args) => {
            change(client, &args.node, |spec| apply(&args, spec)).await?;
            line(&args.node)
        }
        Command::Drain { wait, nodes } => drain(client, &nodes, wait).await,
        Command::Promote { nodes } => set_role(client, &nodes, "manager").await,
        Command::Demote { nodes } => set_role(client, &nodes, "worker").await,
        Command::Rm { force, nodes } => {
            let query: &[(&str, &str)] = if force { &[("force", "1")] } else { &[] };
            let mut failed = Vec::new();
            for node in nodes {
                match client.delete(&format!("/nodes/{}", escape(&node)), query).await {
                    Ok(_) => line(&node)?,
                    Err(error) => failed.push(error_text(&error)),
                }
            }
            join_errors(failed)
        }
    }
}

async fn ls(client: &Client, args: ListArgs) -> Result<()> {
    let filter_args = filters(&args.filters)?;
    let mut nodes = client.get("/nodes", &[("filters", &filter_args)]).await?;
    let info = client.get("/info", &[]).await?;
    let nodes = nodes.as_array_mut().map(std::mem::take).unwrap_or_default();
    let mut rows: Vec<Value> = nodes.iter().map(|node| row(node, &info, args.format.is_some() || args.quiet)).collect();
    rows.sort_by(|a, b| a.text("Hostname").cmp(b.text("Hostname")).then_with(|| a.text("ID").cmp(b.text("ID"))));
    let list = List {
        headers: &[
            ("ID", "ID"),
            ("Hostname", "HOSTNAME"),
            ("Status", "STATUS"),
            ("Availability", "AVAILABILITY"),
            ("ManagerStatus", "MANAGER STATUS"),
            ("EngineVersion", "ENGINE VERSION"),
            ("TLSStatus", "TLS STATUS"),
        ],
        table: &["ID", "Hostname", "Status", "Availability", "ManagerStatus", "EngineVersion"],
        rows,
    };
    list.print(&args, "ID")?;
    if args.format.is_none() && !args.quiet {
        for node in nodes.iter().filter(|node| cause(node).is_some_and(|cause| cause != "slow")) {
            note(format!("Node {}: {}", node.text("Description.Hostname"), node.text("Status.Message")));
        }
    }
    Ok(())
}

fn row(node: &Value, info: &Value, bare: bool) -> Value {
    let own = node.text("ID") == info.text("Swarm.NodeID");
    let mark = match (bare, own) {
        (true, _) => "",
        (false, true) => " *",
        (false, false) => "  ",
    };
    let tls = match (node.at("Description.TLSInfo"), info.at("Swarm.Cluster.TLSInfo")) {
        (own, _) if own.text("TrustRoot").is_empty() => "Unknown",
        (own, swarm) if own == swarm => "Ready",
        _ => "Needs Rotation",
    };
    json!({
        "ID": format!("{}{mark}", node.text("ID")), "Self": own, "Hostname": node.text("Description.Hostname"),
        "Status": status_word(node), "Availability": human::title(node.text("Spec.Availability")),
        "ManagerStatus": manager_word(node), "EngineVersion": node.text("Description.Engine.EngineVersion"),
        "TLSStatus": tls,
    })
}

/// The state of a node, with its [`cause`].
fn status_word(node: &Value) -> String {
    let state = human::title(node.text("Status.State"));
    cause(node).map(|cause| format!("{state} ({cause})")).unwrap_or(state)
}

/// The short form of a node's message, if the list of nodes shows it.
fn cause(node: &Value) -> Option<&'static str> {
    let causes = [("slow", "slow"), ("its certificate expired", "certificate expired"), ("its clock", "clock differs")];
    let message = node.text("Status.Message");
    causes.into_iter().find(|(start, _)| message.starts_with(start)).map(|(_, cause)| cause)
}

fn manager_word(node: &Value) -> String {
    if node.at("ManagerStatus.Leader") == &json!(true) {
        return "Leader".to_owned();
    }
    human::title(node.text("ManagerStatus.Reachability"))
}

async fn inspect(client: &Client, args: Inspect) -> Result<()> {
    let (mut found, mut failed) = (Vec::new(), Vec::new());
    for node in &args.nodes {
        match client.get(&format!("/nodes/{}", escape(node)), &[]).await {
            Ok(value) => found.push(value),
            Err(error) if is_not_found(&error) => failed.push(format!("No such node: {node}")),
            Err(error) => failed.push(error_text(&error)),
        }
    }
    if args.pretty {
        found.iter().try_for_each(pretty)?;
    } else {
        output::inspect(&found, args.format.as_deref())?;
    }
    join_errors(failed)
}

fn pretty(node: &Value) -> Result<()> {
    line(format!("ID:\t\t\t{}", node.text("ID")))?;
    let labels = node.at("Spec.Labels").as_object().filter(|l| !l.is_empty());
    if let Some(labels) = labels {
        line("Labels:")?;
        for (name, value) in labels {
            line(format!(" - {name}={}", value.as_str().unwrap_or_default()))?;
        }
    }
    line(format!("Hostname:              \t{}", node.text("Description.Hostname")))?;
    line(format!("Joined at:             \t{}", node.text("CreatedAt")))?;
    line("Status:")?;
    line(format!(" State:\t\t\t{}", human::title(node.text("Status.State"))))?;
    if !node.text("Status.Message").is_empty() {
        line(format!(" Message:              \t{}", node.text("Status.Message")))?;
    }
    line(format!(" Availability:         \t{}", human::title(node.text("Spec.Availability"))))?;
    line(format!(" Address:\t\t{}", node.text("Status.Addr")))?;
    if node["ManagerStatus"].is_object() {
        let leader = if node.at("ManagerStatus.Leader") == &json!(true) { "Yes" } else { "No" };
        line("Manager Status:")?;
        line(format!(" Address:\t\t{}", node.text("ManagerStatus.Addr")))?;
        line(format!(" Raft Status:\t\t{}", human::title(node.text("ManagerStatus.Reachability"))))?;
        line(format!(" Leader:\t\t{leader}"))?;
    }
    line("Platform:")?;
    line(format!(" Operating System:\t{}", node.text("Description.Platform.OS")))?;
    line(format!(" Architecture:\t\t{}", node.text("Description.Platform.Architecture")))?;
    line("Resources:")?;
    line(format!(" CPUs:\t\t\t{}", node.number("Description.Resources.NanoCPUs") / 1_000_000_000))?;
    let memory = node.number("Description.Resources.MemoryBytes") as f64;
    line(format!(" Memory:\t\t{}", human::binary_size(memory)))?;
    plugins(node.list("Description.Engine.Plugins"))?;
    line(format!("Engine Version:\t\t{}", node.text("Description.Engine.EngineVersion")))?;
    let tls = node.at("Description.TLSInfo");
    if tls.text("TrustRoot").is_empty() {
        return Ok(());
    }
    line(format!("TLS Info:\n TrustRoot:\n{}\n", tls.text("TrustRoot").trim_end()))?;
    line(format!(" Issuer Subject:\t{}", tls.text("CertIssuerSubject")))?;
    line(format!(" Issuer Public Key:\t{}", tls.text("CertIssuerPublicKey")))
}

/// Prints the names of plugins, one line for each type.
fn plugins(plugins: &[Value]) -> Result<()> {
    let mut kinds: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
    for plugin in plugins {
        kinds.entry(plugin.text("Type")).or_default().push(plugin.text("Name"));
    }
    if !kinds.is_empty() {
        line("Plugins:")?;
    }
    kinds.iter().try_for_each(|(kind, names)| line(format!(" {kind}:\t\t{}", names.join(", "))))
}

async fn ps(client: &Client, args: tasks::PsArgs, mut nodes: Vec<String>) -> Result<()> {
    if nodes.is_empty() {
        nodes.push("self".to_owned());
    }
    let (mut filter_args, mut failed) = (args.list.filters.clone(), Vec::new());
    for node in &nodes {
        match client.get(&format!("/nodes/{}", escape(node)), &[]).await {
            Ok(value) => filter_args.push(format!("node={}", value.text("ID"))),
            Err(error) => failed.push(error_text(&error)),
        }
    }
    if failed.len() < nodes.len() {
        tasks::print(client, &args, &Filters::parse(&filter_args)?).await?;
    }
    join_errors(failed)
}

/// Tasks that wait for a suitable node: `SERVICE.SLOT`, and the reason.
async fn unplaced_tasks(client: &Client) -> Result<BTreeMap<String, String>> {
    let mut names = Names::new(client, true);
    let mut found = BTreeMap::new();
    for task in client.tasks().list(&Filters::by("desired-state", "running")).await? {
        if task.status.state == TaskState::PENDING && !task.status.err.is_empty() {
            let service = names.service(&task.service_id).await;
            found.insert(task.slot_name(&service), task.status.err);
        }
    }
    Ok(found)
}

/// Sets or removes the label with which the managers drain a node start-first.
fn set_start_first(spec: &mut Value, is_set: bool) {
    spec.with_map("Labels", |labels| {
        labels.remove(DRAIN);
        labels.extend(is_set.then(|| (DRAIN.to_owned(), json!(START_FIRST))));
    });
}

/// Takes nodes out of service. With `wait`, returns when their last task has ended.
async fn drain(client: &Client, nodes: &[String], wait: bool) -> Result<()> {
    let unplaced_before = if wait { unplaced_tasks(client).await? } else { BTreeMap::new() };
    for node in nodes {
        change(client, node, |spec| {
            spec.set("Availability", json!("drain"));
            set_start_first(spec, wait);
            Ok(())
        })
        .await?;
        line(node)?;
    }
    for node in nodes.iter().filter(|_| wait) {
        let (mut shown, mut since) = (0, Instant::now());
        loop {
            let chosen = filters(&[format!("node={node}")])?;
            let tasks = client.get("/tasks", &[("filters", &chosen)]).await?;
            let is_active =
                |task: &&Value| matches!(task.text("Status.State"), "running" | "starting" | "preparing" | "ready");
            let active = tasks.as_array().into_iter().flatten().filter(is_active).count();
            if active != shown {
                line(match active {
                    0 => format!("{node}: no tasks left"),
                    1 => format!("{node}: 1 task left"),
                    more => format!("{node}: {more} tasks left"),
                })?;
                (shown, since) = (active, Instant::now());
            }
            if active == 0 {
                break;
            }
            if client.get(&format!("/nodes/{}", escape(node)), &[]).await?.text("Status.State") == "down" {
                bail!(
                    "node {node} is down, so it is not known whether its tasks have ended\nHint: they end when it is back"
                );
            }
            if since.elapsed() > DRAIN_TIMEOUT {
                bail!(
                    "no task has left node {node} for {DRAIN_TIMEOUT:?}; the drain continues\nHint: \"skep task ls\" shows why \
                     their successors do not run"
                );
            }
            tokio::time::sleep(DRAIN_POLL_INTERVAL).await;
        }
        change(client, node, |spec| {
            set_start_first(spec, false);
            Ok(())
        })
        .await?;
    }
    if wait {
        let unplaced = unplaced_tasks(client).await?;
        for (task, reason) in unplaced.iter().filter(|(task, _)| !unplaced_before.contains_key(*task)) {
            note(format!("WARNING: task {task} does not run any more: {reason}"));
        }
    }
    Ok(())
}

fn apply(args: &Update, spec: &mut Value) -> Result<()> {
    if let Some(availability) = &args.availability {
        spec.set("Availability", json!(availability.to_lowercase()));
    }
    if let Some(role) = &args.role {
        spec.set("Role", json!(role.to_lowercase()));
    }
    let unknown = args.label_rm.iter().find(|name| spec["Labels"].get(name.as_str()).is_none());
    if let Some(name) = unknown {
        bail!("key {name} doesn't exist in node's labels");
    }
    spec.with_map("Labels", |labels| {
        labels.retain(|name, _| !args.label_rm.contains(name));
        labels.extend(parse::pairs(&args.label_add).into_iter().map(|(name, value)| (name, value.into())));
    });
    Ok(())
}

async fn set_role(client: &Client, nodes: &[String], role: &str) -> Result<()> {
    for node in nodes {
        let changed = change(client, node, |spec| {
            spec.set("Role", json!(role));
            Ok(())
        })
        .await?;
        match (changed, role) {
            (false, "manager") => note(format!("Node {node} is already a manager.")),
            (false, _) => note(format!("Node {node} is already a worker.")),
            (true, "manager") => line(format!("Node {node} promoted to a manager in the swarm."))?,
            (true, _) => line(format!("Manager {node} demoted in the swarm."))?,
        }
    }
    Ok(())
}

/// Updates a node's spec. Returns whether anything has changed.
async fn change(client: &Client, node: &str, change: impl FnOnce(&mut Value) -> Result<()>) -> Result<bool> {
    let found = client.get(&format!("/nodes/{}", escape(node)), &[]).await?;
    let mut spec = found["Spec"].clone();
    change(&mut spec)?;
    if spec == found["Spec"] {
        return Ok(false);
    }
    let version = found.number("Version.Index").to_string();
    let path = format!("/nodes/{}/update", escape(found.text("ID")));
    client.post(&path, &[("version", &version)], Some(&spec)).await?;
    Ok(true)
}
