//! `skep node drain`: moves the tasks of nodes to others, and waits for that.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use anyhow::{Result, bail};
use skep_client::nodes::NodeExt as _;
use skep_client::tasks::TaskExt as _;
use skep_client::{Client, Filters};
use skep_common::Hinted;
use skep_model::docker::{NodeSpecAvailabilityEnum as Availability, NodeState, TaskState};

use crate::ui::names::NameCache;
use crate::ui::output::{line, warning};

/// Interval between two requests for the tasks of a node.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// How long no task may leave a node. A successor may have to fetch a large image.
const TIMEOUT: Duration = Duration::from_secs(600);
/// The states of a task that has a container, or is about to get one.
const ACTIVE: [TaskState; 4] = [TaskState::PREPARING, TaskState::READY, TaskState::STARTING, TaskState::RUNNING];

/// Takes nodes out of service. With `wait`, returns when their last task has ended.
pub(super) async fn run(client: &Client, nodes: &[String], wait: bool) -> Result<()> {
    let unplaced_before = if wait { unplaced_tasks(client).await? } else { BTreeMap::new() };
    for node in nodes {
        client.nodes().drain(&client.nodes().get(node).await?, wait).await?;
        line(node)?;
    }
    if !wait {
        return Ok(());
    }
    for node in nodes {
        wait_until_empty(client, node).await?;
        client.nodes().reset_drain_order(node).await?;
    }
    for (task, reason) in unplaced_tasks(client).await? {
        if !unplaced_before.contains_key(&task) {
            warning(&format!("task {task} does not run any more: {reason}"));
        }
    }
    Ok(())
}

async fn wait_until_empty(client: &Client, node: &str) -> Result<()> {
    let (mut shown, mut since) = (None, Instant::now());
    loop {
        let current = client.nodes().get(node).await?;
        let availability = current.availability();
        if availability != Availability::DRAIN {
            bail!("the drain of node {node} was cancelled: its availability is {availability} now");
        }
        let tasks = client.tasks().list(&Filters::by("node", node)).await?;
        let active = tasks.iter().filter(|task| ACTIVE.contains(&task.status.state)).count();
        if shown != Some(active) {
            line(match active {
                0 => format!("{node}: no tasks left"),
                1 => format!("{node}: 1 task left"),
                more => format!("{node}: {more} tasks left"),
            })?;
            (shown, since) = (Some(active), Instant::now());
        }
        if active == 0 {
            return Ok(());
        }
        if current.state() == NodeState::DOWN {
            let message = format!("node {node} is down, so it is not known whether its tasks have ended");
            bail!(Hinted::new(message, "they end when it is back"));
        }
        if since.elapsed() > TIMEOUT {
            let message = format!("no task has left node {node} for {TIMEOUT:?}; the drain continues");
            bail!(Hinted::new(message, "\"skep task ls\" shows why their successors do not run"));
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Why tasks wait for a suitable node, by their names.
async fn unplaced_tasks(client: &Client) -> Result<BTreeMap<String, String>> {
    let mut names = NameCache::new(client, true);
    let mut found = BTreeMap::new();
    for task in client.tasks().list(&Filters::by("desired-state", "running")).await? {
        if task.status.state == TaskState::PENDING && !task.status.err.is_empty() {
            let service = names.service(&task.service_id).await;
            found.insert(task.slot_name(&service), task.status.err);
        }
    }
    Ok(found)
}
