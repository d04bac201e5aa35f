//! `skep task`, and the list of tasks for `service ps` and `node ps`.

use std::collections::BTreeMap;

use anyhow::{Result, bail};
use clap::Subcommand;
use serde_json::{Value, json};

use crate::client::{Client, Untyped, escape, filters, is_not_found};
use crate::ui::names::{Names, task_name};
use crate::ui::output::{self, List, ListArgs, error_text};
use crate::ui::{human, logs};
use crate::value::At;

/// Show the tasks of the swarm
#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// List the tasks of all services
    #[command(visible_alias = "list")]
    Ls(PsArgs),
    /// Display detailed information on one or more tasks
    Inspect {
        /// Format output: 'json' or a template
        #[arg(short, long)]
        format: Option<String>,
        /// Tasks
        #[arg(required = true)]
        tasks: Vec<String>,
    },
    /// Fetch the logs of a task
    Logs {
        #[command(flatten)]
        flags: logs::Flags,
        /// Task
        task: String,
    },
}

/// Flags of `ps` and `task ls`.
#[derive(Debug, Clone, clap::Args)]
pub(crate) struct PsArgs {
    #[command(flatten)]
    pub(crate) list: ListArgs,
    /// Do not map IDs to Names
    #[arg(long)]
    pub(crate) no_resolve: bool,
}

/// Runs a command.
pub(crate) async fn run(client: &Client, command: Command) -> Result<()> {
    match command {
        Command::Ls(args) => print(client, &args, &args.list.filters).await,
        Command::Inspect { format, tasks } => inspect(client, format.as_deref(), &tasks).await,
        Command::Logs { flags, task } => match logs::LogSource::task(client, &task).await {
            Err(error) if is_not_found(&error) => bail!("no such task: {task}"),
            found => logs::print(client, found?, &flags).await,
        },
    }
}

async fn inspect(client: &Client, format: Option<&str>, tasks: &[String]) -> Result<()> {
    let (mut found, mut failed) = (Vec::new(), Vec::new());
    for task in tasks {
        match client.get(&format!("/tasks/{}", escape(task)), &[]).await {
            Ok(value) => found.push(value),
            Err(error) if is_not_found(&error) => failed.push(format!("no such task: {task}")),
            Err(error) => failed.push(error_text(&error)),
        }
    }
    output::inspect(&found, format)?;
    output::join_errors(failed)
}

/// Lists the matching tasks, sorted by service and slot; the newest task of each slot comes first.
pub(crate) async fn print(client: &Client, args: &PsArgs, filter_args: &[String]) -> Result<()> {
    let filter_args = filters(filter_args)?;
    let tasks = client.get("/tasks", &[("filters", &filter_args)]).await?;
    let mut tasks: Vec<Value> = tasks.as_array().cloned().unwrap_or_default();
    let mut names = Names::new(client, !args.no_resolve);
    let mut services = BTreeMap::new();
    for id in tasks.iter().map(|task| task.text("ServiceID")) {
        services.insert(id.to_owned(), names.service(id).await);
    }
    tasks.sort_by_key(|task| {
        let service = services.get(task.text("ServiceID")).cloned();
        (service, slot(task), std::cmp::Reverse(task.text("CreatedAt").to_owned()))
    });
    let (mut rows, mut last) = (Vec::new(), None);
    for task in &tasks {
        let again = last.as_ref() == Some(&slot(task));
        last = Some(slot(task));
        let service = names.service(task.text("ServiceID")).await;
        let node = names.node(task.text("NodeID")).await;
        rows.push(row(task, &service, &node, again, args));
    }
    let list = List {
        headers: &[
            ("ID", "ID"),
            ("Name", "NAME"),
            ("Image", "IMAGE"),
            ("Node", "NODE"),
            ("DesiredState", "DESIRED STATE"),
            ("CurrentState", "CURRENT STATE"),
            ("Error", "ERROR"),
            ("Ports", "PORTS"),
        ],
        table: &["ID", "Name", "Image", "Node", "DesiredState", "CurrentState", "Error", "Ports"],
        rows,
    };
    list.print(&args.list, "ID")
}

/// Identifies the slot of a task. A global service has one slot on each node.
fn slot(task: &Value) -> (String, i64, String) {
    let slot = task.number("Slot");
    let node = if slot == 0 { task.text("NodeID").to_owned() } else { String::new() };
    (task.text("ServiceID").to_owned(), slot, node)
}

fn row(task: &Value, service: &str, node: &str, again: bool, args: &PsArgs) -> Value {
    let full = args.list.no_trunc;
    let id = task.text("ID");
    let mut name = task_name(task, service);
    if again && args.list.format.is_none() {
        name = format!(" \\_ {name}");
    }
    let state = task.text("Status.State");
    let error = task.text("Status.Err");
    let error = match (error.is_empty(), full) {
        (true, _) => String::new(),
        (false, true) => format!("\"{error}\""),
        (false, false) => format!("\"{}\"", human::ellipsis(error, 30)),
    };
    let ports: Vec<String> = task.list("Status.PortStatus.Ports").iter().flat_map(human::published_port).collect();
    let image = task.text("Spec.ContainerSpec.Image");
    let image = if full { image } else { image.split_once('@').map_or(image, |(name, _)| name) };
    json!({
        "ID": if full || args.list.quiet { id } else { human::short_id(id) }, "Name": name, "Image": image,
        "Node": node, "DesiredState": human::title(task.text("DesiredState")),
        "CurrentState": format!("{} {}", human::title(state), human::ago(task.at("Status.Timestamp")).to_lowercase()),
        "Error": error, "Ports": ports.join(","),
    })
}
