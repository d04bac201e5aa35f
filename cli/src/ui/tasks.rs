//! The list of tasks, for `task ls` and the `ps` of services, stacks and nodes.

use std::cmp::Reverse;

use anyhow::Result;
use serde::Serialize;
use skep_client::services::ContainerSpecExt;
use skep_client::tasks::TaskExt;
use skep_client::{Client, Filters};
use skep_model::task::Task;

use crate::ui::human;
use crate::ui::names::NameCache;
use crate::ui::output::ListArgs;
use crate::ui::style::Tone;
use crate::ui::table::{Column, Priority, Table};

/// Flags of `ps` and `task ls`.
#[derive(Debug, Clone, clap::Args)]
pub(crate) struct PsArgs {
    #[command(flatten)]
    pub(crate) list: ListArgs,
    /// Do not map IDs to Names
    #[arg(long)]
    pub(crate) no_resolve: bool,
}

#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
struct TaskRow {
    #[serde(rename = "ID")]
    id: String,
    name: String,
    image: String,
    node: String,
    desired_state: String,
    current_state: String,
    error: String,
    ports: String,
}

const COLUMNS: [Column; 8] = [
    Column::new("ID", "ID").priority(Priority::Low),
    Column::new("Name", "NAME").priority(Priority::Essential),
    Column::new("Image", "IMAGE").priority(Priority::Low),
    Column::new("Node", "NODE").priority(Priority::Essential).shortens_to(12),
    Column::new("DesiredState", "DESIRED STATE").priority(Priority::Low),
    Column::new("CurrentState", "CURRENT STATE").priority(Priority::Essential).tone(Tone::of_state),
    Column::new("Error", "ERROR").shortens_to(12).tone(|_| Tone::Bad),
    Column::new("Ports", "PORTS").priority(Priority::Low),
];

/// Lists the matching tasks, sorted by service and slot; the newest task of each slot comes first.
pub(crate) async fn print(client: &Client, args: &PsArgs, filters: &Filters) -> Result<()> {
    let tasks = client.tasks().list(filters).await?;
    let mut names = NameCache::new(client, !args.no_resolve);
    let mut named = Vec::new();
    for task in &tasks {
        named.push((names.service(&task.service_id).await, task));
    }
    named.sort_by_cached_key(|&(ref service, task)| (service.clone(), task.slot(), Reverse(&task.created_at)));
    let (mut rows, mut previous) = (Vec::new(), String::new());
    for (service, task) in named {
        let slot = task.slot_name(&service);
        let is_replaced = slot == previous && args.list.format.is_none();
        let name = if is_replaced { format!(" \\_ {slot}") } else { slot.clone() };
        rows.push(row(task, name, names.node(&task.node_id).await, &args.list));
        previous = slot;
    }
    Table::new(&COLUMNS, &rows).print(&args.list)
}

fn row(task: &Task, name: String, node: String, args: &ListArgs) -> TaskRow {
    let status = &task.status;
    let error = match status.err.as_str() {
        "" => String::new(),
        error if args.no_trunc => format!("\"{error}\""),
        error => format!("\"{}\"", human::ellipsis(error, 30)),
    };
    let ports: Vec<String> = status.port_status.ports.iter().flat_map(human::published_port).collect();
    let age = human::ago(&status.timestamp).to_lowercase();
    TaskRow {
        id: if args.no_trunc || args.quiet { &task.id } else { human::short_id(&task.id) }.to_owned(),
        name,
        image: if args.no_trunc { task.spec.image() } else { task.spec.image_name() }.to_owned(),
        node,
        desired_state: human::title(&task.desired_state.to_string()),
        current_state: format!("{} {age}", human::title(&status.state.to_string())),
        error,
        ports: ports.join(","),
    }
}
