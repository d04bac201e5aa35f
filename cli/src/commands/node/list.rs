//! `skep node ls`.

use anyhow::Result;
use skep_client::nodes::NodeExt as _;
use skep_client::swarm::MembershipExt as _;
use skep_client::{Client, Filters};
use skep_common::phrases::NodeProblem;
use skep_model::conditions::{ConditionKind, SubjectKind};
use skep_model::docker::{Node, SwarmInfo};

use crate::ui::human::title;
use crate::ui::output::{ListArgs, note};
use crate::ui::style::Tone;
use crate::ui::table::{HealthColumn, Table};

/// Lists the nodes, and explains below the table why some can't connect.
pub(super) async fn run(client: &Client, args: &ListArgs) -> Result<()> {
    let mut details = client.nodes().list_details(&Filters::parse(&args.filters)?).await?;
    details.sort_by(|a, b| (a.node.hostname(), a.node.id()).cmp(&(b.node.hostname(), b.node.id())));
    let behind_nat: Vec<&str> =
        details.iter().filter(|details| details.behind_nat).map(|details| details.node.hostname()).collect();
    let nodes: Vec<Node> = details.iter().map(|details| details.node.clone()).collect();
    let membership = client.swarm().membership().await?;
    let is_for_people = args.format.is_none() && !args.quiet;
    let is_self = |node: &Node| membership.node_id() == Some(node.id());
    let id = |node: &Node| match (is_for_people, is_self(node)) {
        (false, _) => node.id().to_owned(),
        (true, true) => format!("{} *", node.id()),
        (true, false) => format!("{}  ", node.id()),
    };
    let health = HealthColumn::read(client, args).await;
    let status = |node: &Node| health.as_ref().map_or_else(|| status(node), |health| status_with(node, health));
    let mut table = Table::new(&nodes);
    table.column("ID", "ID", id);
    table.column("Hostname", "HOSTNAME", Node::hostname).essential().shortens_to(16);
    table.column("Status", "STATUS", status).essential().tone(Tone::of_state);
    table.column("Availability", "AVAILABILITY", |node| title(node.availability())).essential().tone(Tone::of_state);
    table.column("ManagerStatus", "MANAGER STATUS", manager_status).essential().tone(Tone::of_state);
    table.column("EngineVersion", "ENGINE VERSION", Node::engine_version).low_priority();
    table.column("TLSStatus", "TLS STATUS", |node| tls_status(node, &membership)).hidden();
    table.column("Self", "SELF", is_self).hidden();
    table.print(args)?;
    if is_for_people {
        for node in nodes.iter().filter(|node| node.problem().is_some_and(|problem| problem != NodeProblem::Slow)) {
            note(format!("Node {}: {}", node.hostname(), node.message()));
        }
        if !behind_nat.is_empty() {
            note(format!("Behind NAT or a firewall: {}", behind_nat.join(", ")));
        }
    }
    Ok(())
}

fn status(node: &Node) -> String {
    let state = title(node.state());
    match node.problem() {
        None => state,
        Some(NodeProblem::Slow) => format!("{state} (slow)"),
        Some(NodeProblem::CertificateExpired) => format!("{state} (certificate expired)"),
        Some(NodeProblem::ClockDiffers) => format!("{state} (clock differs)"),
    }
}

/// The state of a node, and its worst condition that no other cell shows.
fn status_with(node: &Node, health: &HealthColumn) -> String {
    use ConditionKind::{Disconnected, Down, Drained, Paused, Unreachable};
    let state = node.state();
    let conditions = health.conditions(SubjectKind::Node, node.id());
    match HealthColumn::worst(
        conditions.filter(|found| !matches!(found.kind, Down | Disconnected | Drained | Paused | Unreachable)),
    ) {
        Some(worst) => format!("{} ({worst})", title(state)),
        None => title(state),
    }
}

fn manager_status(node: &Node) -> Option<String> {
    if node.is_leader() { Some("Leader".to_owned()) } else { node.reachability().map(title) }
}

/// Whether a node has a certificate of the swarm's current CA.
fn tls_status(node: &Node, membership: &SwarmInfo) -> &'static str {
    match node.tls() {
        None => "Unknown",
        tls if tls == membership.cluster.as_ref().and_then(|cluster| cluster.tls_info.as_ref()) => "Ready",
        Some(_) => "Needs Rotation",
    }
}
