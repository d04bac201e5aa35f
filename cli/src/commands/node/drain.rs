//! `skep node drain`: says which tasks can't leave some nodes, moves the others and their volumes away, and waits for
//! that.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use anyhow::{Result, bail};
use skep_client::nodes::NodeExt as _;
use skep_client::{Client, Filters};
use skep_common::Hinted;
use skep_model::docker::{Node, NodeSpecAvailabilityEnum as Availability, NodeState, TaskState};
use skep_model::moves::DrainOutlook;
use skep_model::swarm::DrainQuery;
use skep_model::task::Task;

use crate::ui::moves::{named, persistently, wait_for_services, watch};
use crate::ui::output::{error_text, join_errors, line, note};
use crate::ui::prompt;

/// Interval between two requests for the tasks of a node.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// How long no task may leave a node. The managers give a successor 30 minutes for its image.
const TIMEOUT: Duration = Duration::from_mins(35);
/// How long a task without another node may go on before it is clear that the managers keep it.
const KEPT_TIMEOUT: Duration = Duration::from_secs(15);
/// While no task leaves a node, the reasons are read at this interval.
const REASONS_INTERVAL: Duration = Duration::from_secs(5);
/// The states of a task that has a container, or is about to get one.
const ACTIVE: [TaskState; 6] = [
    TaskState::ASSIGNED,
    TaskState::ACCEPTED,
    TaskState::PREPARING,
    TaskState::READY,
    TaskState::STARTING,
    TaskState::RUNNING,
];

/// Flags of `drain`.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Start each replacement task before stopping the old one, and wait until all tasks have moved
    #[arg(long)]
    wait: bool,
    /// Also move the volumes of the tasks, without prompting. Implies --wait
    #[arg(long)]
    move_volumes: bool,
    /// Also stop tasks that no other node can run. The command then exits with an error
    #[arg(short, long)]
    force: bool,
    /// Nodes to drain. To undo it, run "skep node update --availability active NODE"
    #[arg(required = true)]
    nodes: Vec<String>,
}

/// A node, by the name that the user gave.
struct DrainedNode<'a> {
    name: &'a str,
    node: Node,
    outlook: DrainOutlook,
}

/// Takes nodes out of service. Succeeds only if no service is left without its tasks.
pub(super) async fn run(client: &Client, args: &Args) -> Result<()> {
    let mut nodes = Vec::new();
    for name in &args.nodes {
        nodes.push(DrainedNode { name, node: client.nodes().get(name).await?, outlook: DrainOutlook::default() });
    }
    let with: Vec<String> = nodes.iter().map(|drained| drained.node.id().to_owned()).collect();
    for drained in &mut nodes {
        drained.outlook = client.nodes().forecast_drain(&drained.node, &with).await?;
        if let Some(volume) = drained.outlook.arriving.first().filter(|_| !args.force) {
            let message = format!("nothing was changed: volume {volume} is being moved to node {}", drained.name);
            bail!(Hinted::new(message, format!("wait for that, or end it: skep volume move --cancel {volume}")));
        }
    }
    let (move_volumes, left_down) = consent(args, &nodes)?;
    let query = DrainQuery { start_first: args.wait || args.move_volumes || move_volumes, move_volumes, with };
    let mut moves = Vec::new();
    for drained in &nodes {
        let started = client.nodes().drain(&drained.node, &query).await?;
        moves.extend(started.into_iter().map(|needed| (drained.name, needed)));
        line(drained.name)?;
    }
    if !query.start_first {
        return require_none(&left_down);
    }
    let mut failed = Vec::new();
    for (node, needed) in &moves {
        let Some(volume) = needed.volumes.first() else { continue };
        if let Err(error) = watch(client, volume, &needed.id).await {
            failed.push(format!("the drain of node {node} is not complete: {}", error_text(&error)));
        }
    }
    join_errors(failed)?;
    let mut services = BTreeSet::new();
    for drained in &nodes {
        wait_until_empty(client, drained.name, &left_down).await?;
        client.nodes().reset_drain_order(drained.name).await?;
        // The node was active during the moves, so it may have got the data of another service.
        let later = persistently(|| client.nodes().forecast_drain(&drained.node, &query.with)).await?;
        services.extend(drained.outlook.services.iter().cloned().chain(later.services));
    }
    let Some(first) = nodes.first().filter(|_| !services.is_empty()) else { return Ok(()) };
    let lacking = async || {
        let mut all = persistently(|| client.nodes().forecast_drain(&first.node, &query.with)).await?.shortfalls;
        all.retain(|one| services.contains(&one.service));
        Ok(all)
    };
    wait_for_services(lacking).await?;
    // Jobs have no replicas that could be missing.
    require_none(&left_down)
}

fn require_none(left_down: &[String]) -> Result<()> {
    if !left_down.is_empty() {
        let message = format!("these tasks stay down because no other node can run them: {}", left_down.join(", "));
        bail!(Hinted::new(message, "to end the drain: skep node update --availability active NODE"));
    }
    Ok(())
}

/// Shows what keeps tasks on the nodes, and asks if the flags do not decide. Returns whether volumes move, and the
/// tasks that stay down.
fn consent(args: &Args, nodes: &[DrainedNode<'_>]) -> Result<(bool, Vec<String>)> {
    let (mut with_volumes, mut left_down) = (Vec::new(), Vec::new());
    for DrainedNode { name, outlook, .. } in nodes {
        for needed in &outlook.moves {
            let (tasks, volumes, target) = (needed.tasks.join(", "), named(&needed.volumes), &needed.target);
            note(format!("{name}: {tasks} can leave only with {volumes}, which node {target} can take"));
            with_volumes.extend(needed.tasks.iter().cloned());
        }
        for stranded in &outlook.stranded {
            note(format!("{name}: {} can't leave: {}", stranded.task, stranded.reason));
            left_down.push(stranded.task.clone());
        }
        outlook.jobs.iter().for_each(|task| note(format!("{name}: {}", awaited_job(task))));
    }
    let may_ask = !args.force && prompt::is_interactive();
    let question = "WARNING! The tasks that can't leave stay down until their node is active again.";
    if !(left_down.is_empty() || args.force || (may_ask && prompt::confirmed(question)?)) {
        let hint = "change what keeps them there; with --force, they stay down until the node is active again";
        bail!(Hinted::new("nothing was changed: some tasks can run on no other node", hint));
    }
    let question = "The volumes are copied while the tasks run, and the tasks stop for the last changes.";
    let move_volumes = !with_volumes.is_empty() && (args.move_volumes || (may_ask && prompt::confirmed(question)?));
    if !move_volumes && !with_volumes.is_empty() && !args.force {
        let hint = "--move-volumes moves them; with --force, their tasks stay down until the node is active again";
        bail!(Hinted::new(
            "nothing was changed: some tasks can't leave the node because their volumes are on it",
            hint
        ));
    }
    if !move_volumes {
        left_down.append(&mut with_volumes);
    }
    Ok((move_volumes, left_down))
}

fn awaited_job(task: &str) -> String {
    format!("the drain waits for the end of a job; to interrupt it: skep kill {task}")
}

/// Why a task is still on its drained node. `all` includes the tasks of its service.
fn reason_to_stay(task: &Task, all: &[Task]) -> String {
    let name = task.name.rsplit_once('.').map_or(task.name.as_str(), |(slot, _)| slot);
    let is_wanted = |task: &Task| matches!(task.desired_state, TaskState::READY | TaskState::RUNNING);
    let in_slot = all
        .iter()
        .filter(|other| other.service_id == task.service_id && other.slot == task.slot && other.id != task.id);
    let failed = in_slot.clone().filter(|other| other.created_at > task.created_at && !other.status.err.is_empty());
    match (in_slot.clone().find(|other| is_wanted(other)), failed.max_by_key(|other| other.created_at.clone())) {
        _ if !is_wanted(task) || task.slot == 0 => format!("{name} is stopping"),
        (Some(_), Some(failed)) => format!("{name} waits for its successor: {}", failed.status.err),
        (Some(next), None) if next.status.state != TaskState::READY => {
            format!("{name} waits for its successor, which is {}", next.status.state)
        }
        _ => format!("{name} waits until other tasks of its service are replaced and ready"),
    }
}

async fn wait_until_empty(client: &Client, node: &str, left_down: &[String]) -> Result<()> {
    let (mut shown, mut since, of_node) = (None, Instant::now(), Filters::by("node", node));
    let (mut reasons, mut explained_at) = (BTreeSet::new(), since);
    loop {
        let current = persistently(|| client.nodes().get(node)).await?;
        let availability = current.availability();
        if availability != Availability::DRAIN {
            let message = format!("the drain of node {node} was cancelled: its availability is {availability} now");
            bail!(Hinted::new(
                message,
                "a user changed the availability, or the node received new volume data; run this command again"
            ));
        }
        let mut tasks = persistently(|| client.tasks().list(&of_node)).await?;
        tasks.retain(|task| ACTIVE.contains(&task.status.state));
        let active = tasks.len();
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
            bail!(Hinted::new(message, "its tasks stop when the node reconnects"));
        }
        if since.max(explained_at).elapsed() > REASONS_INTERVAL {
            let jobs = persistently(|| client.nodes().forecast_drain(&current, &[])).await?.jobs;
            if !jobs.is_empty() {
                // The managers limit this wait.
                since = Instant::now();
            }
            let services: BTreeSet<&str> = tasks.iter().map(|task| task.service_id.as_str()).collect();
            let of_services = services.into_iter().fold(Filters::default(), |all, id| all.with("service", id));
            // A service may have been removed meanwhile.
            if let Ok(all) = client.tasks().list(&of_services).await {
                let reason = |task: &Task| match jobs.contains(&task.name) {
                    true => awaited_job(&task.name),
                    false => reason_to_stay(task, &all),
                };
                let latest: BTreeSet<String> = tasks.iter().map(reason).collect();
                latest.difference(&reasons).for_each(|reason| note(format!("{node}: {reason}")));
                reasons = latest;
            }
            explained_at = Instant::now();
        }
        let is_stranded =
            |name: &str| name.rsplit_once('.').is_some_and(|(slot, _)| left_down.iter().any(|one| one == slot));
        if since.elapsed() > KEPT_TIMEOUT
            && tasks.iter().all(|task| task.desired_state == TaskState::RUNNING && is_stranded(&task.name))
        {
            let message = format!(
                "tasks with the update order start-first go on running on node {node}: no other node can run them"
            );
            bail!(Hinted::new(message, "make room for them, or scale their services down; the drain continues"));
        }
        if since.elapsed() > TIMEOUT {
            let message =
                format!("no task has left node {node} for {} minutes; the drain continues", TIMEOUT.as_secs() / 60);
            bail!(Hinted::new(message, "\"skep task ls\" shows why their successors do not run"));
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}
