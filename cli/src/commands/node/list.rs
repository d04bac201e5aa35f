//! `skep node ls`.

use anyhow::Result;
use serde::Serialize;
use skep_client::nodes::{NodeExt as _, NodeProblem};
use skep_client::swarm::MembershipExt as _;
use skep_client::{Client, Filters};
use skep_model::docker::{Node, SwarmInfo};

use crate::ui::human::title;
use crate::ui::output::{ListArgs, note};
use crate::ui::style::Tone;
use crate::ui::table::{Column, Priority, Table};

const COLUMNS: [Column; 7] = [
    Column::new("ID", "ID"),
    Column::new("Hostname", "HOSTNAME").priority(Priority::Essential).shortens_to(16),
    Column::new("Status", "STATUS").priority(Priority::Essential).tone(Tone::of_state),
    Column::new("Availability", "AVAILABILITY").priority(Priority::Essential).tone(Tone::of_state),
    Column::new("ManagerStatus", "MANAGER STATUS").priority(Priority::Essential).tone(Tone::of_state),
    Column::new("EngineVersion", "ENGINE VERSION").priority(Priority::Low),
    Column::new("TLSStatus", "TLS STATUS").hidden(),
];

#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
struct NodeRow<'a> {
    #[serde(rename = "ID")]
    id: String,
    #[serde(rename = "Self")]
    is_self: bool,
    hostname: &'a str,
    status: String,
    availability: String,
    manager_status: String,
    engine_version: &'a str,
    #[serde(rename = "TLSStatus")]
    tls_status: TlsStatus,
}

/// Whether a node has a certificate of the swarm's current CA.
#[derive(Serialize)]
enum TlsStatus {
    Unknown,
    Ready,
    #[serde(rename = "Needs Rotation")]
    NeedsRotation,
}

/// Lists the nodes, and explains below the table why some can't connect.
pub(super) async fn run(client: &Client, args: &ListArgs) -> Result<()> {
    let mut nodes = client.nodes().list(&Filters::parse(&args.filters)?).await?;
    nodes.sort_by(|a, b| a.hostname().cmp(b.hostname()).then_with(|| a.id().cmp(b.id())));
    let membership = client.swarm().membership().await?;
    let is_for_people = args.format.is_none() && !args.quiet;
    let rows: Vec<NodeRow<'_>> = nodes.iter().map(|node| NodeRow::new(node, &membership, is_for_people)).collect();
    Table::new(&COLUMNS, &rows).print(args)?;
    if is_for_people {
        for node in nodes.iter().filter(|node| node.problem().is_some_and(|problem| problem != NodeProblem::Slow)) {
            note(format!("Node {}: {}", node.hostname(), node.message()));
        }
    }
    Ok(())
}

impl<'a> NodeRow<'a> {
    /// `marks_self`: the id of the node that answers gets a star.
    fn new(node: &'a Node, membership: &SwarmInfo, marks_self: bool) -> Self {
        let is_self = membership.node_id() == Some(node.id());
        let mark = match (marks_self, is_self) {
            (false, _) => "",
            (true, true) => " *",
            (true, false) => "  ",
        };
        let state = title(&node.state().to_string());
        let swarm_tls = membership.cluster.as_ref().and_then(|cluster| cluster.tls_info.as_ref());
        Self {
            id: format!("{}{mark}", node.id()),
            is_self,
            hostname: node.hostname(),
            status: match node.problem() {
                None => state,
                Some(NodeProblem::Slow) => format!("{state} (slow)"),
                Some(NodeProblem::CertificateExpired) => format!("{state} (certificate expired)"),
                Some(NodeProblem::ClockDiffers) => format!("{state} (clock differs)"),
            },
            availability: title(node.availability().as_ref()),
            manager_status: match node.reachability() {
                _ if node.is_leader() => "Leader".to_owned(),
                Some(reachability) => title(&reachability.to_string()),
                None => String::new(),
            },
            engine_version: node.engine_version(),
            tls_status: match node.tls() {
                None => TlsStatus::Unknown,
                tls if tls == swarm_tls => TlsStatus::Ready,
                Some(_) => TlsStatus::NeedsRotation,
            },
        }
    }
}
