//! The list of tasks, for `task ls` and the `ps` of services, stacks and nodes.

use std::cmp::Reverse;

use anyhow::Result;
use itertools::Itertools as _;
use skep_client::services::ContainerSpecExt;
use skep_client::tasks::TaskExt;
use skep_client::{Client, Filters};
use skep_model::docker::TaskState;
use skep_model::task::Task;

use crate::ui::human;
use crate::ui::names::NameCache;
use crate::ui::output::ListArgs;
use crate::ui::style::Tone;
use crate::ui::table::Table;

/// The characters of an error that Docker shows without `--no-trunc`.
const MAX_ERROR: usize = 30;

/// Flags of `ps` and `task ls`.
#[derive(Debug, Clone, clap::Args)]
pub(crate) struct PsArgs {
    #[command(flatten)]
    pub(crate) list: ListArgs,
    /// Do not map IDs to Names
    #[arg(long)]
    pub(crate) no_resolve: bool,
}

/// Lists the matching tasks, sorted by service, slot and [`rank`].
pub(crate) async fn print(client: &Client, args: &PsArgs, filters: &Filters) -> Result<()> {
    let tasks = client.tasks().list(filters).await?;
    let mut names = NameCache::new(client, !args.no_resolve);
    let mut named = Vec::new();
    for task in &tasks {
        named.push((names.service(&task.service_id).await, task));
    }
    named.sort_by_cached_key(|&(ref service, task)| (service.clone(), task.slot(), rank(task)));
    let (mut rows, mut previous) = (Vec::new(), String::new());
    for (service, task) in named {
        let slot = task.slot_name(&service);
        let is_replaced = slot == previous && args.list.format.is_none();
        let name = if is_replaced { format!(" \\_ {slot}") } else { slot.clone() };
        rows.push((task, name, names.node(&task.node_id).await));
        previous = slot;
    }
    let (args, length) = (&args.list, args.list.max_chars(MAX_ERROR));
    let mut table = Table::new(&rows);
    table.column("ID", "ID", |(task, ..)| if args.quiet { &task.id } else { args.id(&task.id) }).low_priority();
    table.column("Name", "NAME", |(_, name, _)| name).essential().shortens_to(20).keeps_end();
    table.column("Image", "IMAGE", |(task, ..)| image(task, args)).low_priority();
    table.column("Node", "NODE", |(.., node)| node).essential().shortens_to(12);
    table.column("DesiredState", "DESIRED STATE", |(task, ..)| human::title(task.desired_state)).low_priority();
    table.column("CurrentState", "CURRENT STATE", |(task, ..)| state(task)).essential().tone(Tone::of_state);
    let errors = table.column("Error", "ERROR", |(task, ..)| error(task, length));
    errors.essential().shortens_to(20).grows_from(MAX_ERROR).tone(|_| Tone::Bad);
    table.column("Ports", "PORTS", |(task, ..)| ports(task)).low_priority();
    table.print(args)
}

/// The order within a slot: the task that should run, then the newest. After a rollback, they are not the same.
fn rank(task: &Task) -> (bool, Reverse<&str>) {
    (task.desired_state != TaskState::RUNNING, Reverse(task.created_at.as_str()))
}

fn image<'a>(task: &'a Task, args: &ListArgs) -> &'a str {
    if args.no_trunc { task.spec.image() } else { task.spec.image_name() }
}

fn state(Task { status, .. }: &Task) -> String {
    format!("{} {}", human::title(status.state), human::ago(&status.timestamp).to_lowercase())
}

fn error(task: &Task, length: usize) -> String {
    match task.status.err.as_str() {
        "" => String::new(),
        error => format!("\"{}\"", human::ellipsis(error, length)),
    }
}

fn ports(task: &Task) -> String {
    task.status.port_status.ports.iter().flat_map(human::published_port).join(",")
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    fn task(at: &str, desired: &str) -> Task {
        let task = serde_json::json!({
            "ID": at, "Version": {}, "Slot": 1, "CreatedAt": at, "UpdatedAt": at, "DesiredState": desired,
            "Status": { "State": desired, "Timestamp": at },
        });
        serde_json::from_value(task).unwrap()
    }

    #[test]
    fn the_task_that_should_run_leads_its_slot() {
        let tasks = [task("2", "running"), task("3", "shutdown"), task("1", "shutdown")];
        assert!(tasks.iter().map(rank).is_sorted());
    }
}
