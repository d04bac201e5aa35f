//! `skep node update`, `promote` and `demote`.

use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail, ensure};
use skep_client::Client;
use skep_client::nodes::NodeExt as _;
use skep_common::Hinted;
use skep_model::docker::{NodeSpec, NodeSpecRoleEnum as Role, NodeState, Reachability};

use crate::flags::parse;
use crate::ui::moves::persistently;
use crate::ui::output::{line, note, warning};

/// How long a promoted node may take until it votes: enough for three attempts to join the managers.
const VOTE_TIMEOUT: Duration = Duration::from_secs(90);
/// After this time, the user learns what the command waits for.
const SLOW_VOTE: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Flags of `update`.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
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

/// Runs `update`.
pub(super) async fn run(client: &Client, args: &Args) -> Result<()> {
    change(client, &args.node, |spec| args.apply(spec)).await?;
    line(&args.node)
}

impl Args {
    fn apply(&self, spec: &mut NodeSpec) -> Result<()> {
        if let Some(word) = self.availability.as_deref().map(str::to_lowercase) {
            let invalid = || format!("invalid availability {word:?}: use active, pause or drain");
            spec.availability = Some(word.parse().ok().with_context(invalid)?);
        }
        if let Some(word) = self.role.as_deref().map(str::to_lowercase) {
            let invalid = || format!("invalid role {word:?}: use worker or manager");
            spec.role = Some(word.parse().ok().with_context(invalid)?);
        }
        let labels = spec.labels.get_or_insert_default();
        for name in &self.label_rm {
            ensure!(labels.contains_key(name), "key {name} doesn't exist in node's labels");
        }
        labels.retain(|name, _| !self.label_rm.contains(name));
        labels.extend(parse::pairs(&self.label_add));
        Ok(())
    }
}

/// Runs `promote` or `demote`.
pub(super) async fn set_role(client: &Client, nodes: &[String], role: Role) -> Result<()> {
    for node in nodes {
        let has_changed = change(client, node, |spec| {
            spec.role = Some(role);
            Ok(())
        })
        .await?;
        match (has_changed, role) {
            (false, _) => note(format!("Node {node} is already a {role}.")),
            (true, Role::MANAGER) => {
                wait_for_vote(client, node).await?;
                line(format!("Node {node} promoted to a manager in the swarm."))?;
            }
            (true, _) => line(format!("Manager {node} demoted in the swarm."))?,
        }
    }
    Ok(())
}

/// Waits until a promoted node votes, because the next command may stop another manager.
async fn wait_for_vote(client: &Client, name: &str) -> Result<()> {
    let (begun, mut is_announced) = (Instant::now(), false);
    while begun.elapsed() < VOTE_TIMEOUT {
        if !is_announced && begun.elapsed() > SLOW_VOTE {
            note(format!("Waiting for {name} to get its vote. If this lasts, check its paths: skep node paths {name}"));
            is_announced = true;
        }
        let node = persistently(|| client.nodes().get(name)).await?;
        if node.reachability() == Some(Reachability::REACHABLE) {
            return Ok(());
        }
        if matches!(node.state(), NodeState::DOWN | NodeState::DISCONNECTED) {
            warning(&format!("node {name} is {}, and has no vote until it returns", node.state()));
            return Ok(());
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    bail!(Hinted::new(
        format!("node {name} was promoted, but has not joined the Raft quorum after {} s", VOTE_TIMEOUT.as_secs()),
        "stop no other manager until it is reachable: skep node ls",
    ))
}

/// Updates the spec of a node. Returns whether anything has changed.
async fn change(client: &Client, node: &str, change: impl FnOnce(&mut NodeSpec) -> Result<()>) -> Result<bool> {
    let current = client.nodes().get(node).await?;
    let mut spec = current.spec.clone().unwrap_or_default();
    change(&mut spec)?;
    let has_changed = current.spec.as_ref() != Some(&spec);
    if has_changed {
        client.nodes().update(&current, &spec).await?;
    }
    Ok(has_changed)
}
