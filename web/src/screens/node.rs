//! `/nodes/{name}`: what a node uses and runs, its version, certificate and labels.

use std::collections::BTreeMap;
use std::time::Duration;

use axum::extract::{Extension, Path};
use maud::{Markup, html};
use skep_client::nodes::NodeExt as _;
use skep_client::{Client, Filters};
use skep_model::docker::{Node, NodeSpecAvailabilityEnum as Availability, TlsInfo};
use skep_model::history::{History, HistoryQuery, Series};
use skep_model::swarm::NodeCertificate;

use super::{nodes, tasks};
use crate::actions::Action;
use crate::error::{Result, optional, within};
use crate::extract::{Query, Viewer};
use crate::metrics::MetricsSource;
use crate::need::Need;
use crate::view::chart::{Timeline, Unit};
use crate::view::health::Health;
use crate::view::layout::{Screen, Section};
use crate::view::link::{self, node_name};
use crate::view::parts::{ago, count, empty, nothing, part, section, section_with};
use crate::view::range::Window;

/// The screen of a node that hangs must not wait for it.
const CERTIFICATE_TIMEOUT: Duration = Duration::from_millis(400);

pub(crate) async fn show(
    Extension(client): Extension<Client>,
    Extension(source): Extension<MetricsSource>,
    Extension(viewer): Extension<Viewer>,
    Path(reference): Path<String>,
    Query(Window { range }): Query<Window>,
) -> Result<Screen> {
    let node = client.nodes().get(&reference).await?;
    let (id, name) = (node.id(), node_name(&node));
    let (query, on_node) = (HistoryQuery { node: id.to_owned(), ..range.query() }, Filters::by("node", id));
    let (report, swarm, certificate, placed, metrics) = tokio::join!(
        client.swarm().health_of(id),
        viewer.ask(Need::SwarmAdmin, optional(client.swarm().get())),
        viewer.ask(Need::AllStacks, within(CERTIFICATE_TIMEOUT, client.nodes().certificate(&node))),
        optional(async { tokio::try_join!(client.services().list_briefly(), client.tasks().list(&on_node)) }),
        source.get(query),
    );
    let report = report?;
    let health = Health::new(&report);
    let content = html! {
        (health.list(|_| true))
        (section("Tasks", part(&placed, |(services, tasks)| {
            let current: Vec<_> = tasks.iter().filter(|task| tasks::is_current(task)).collect();
            if current.is_empty() { empty("No task runs on this node.", "") } else { tasks::table(&current, services, std::slice::from_ref(&node), &health) }
        })))
        (section_with("Usage", range.chooser(), metrics.charts(charts)))
        div.columns {
            (section("Machine", facts(&node, swarm.ok().and_then(|swarm| swarm.tls_info).as_ref(), certificate.ok())))
            (section_with("Labels", Action::AddLabel { node: id.to_owned(), label: String::new() }.small_button("Add a label"), labels(&node)))
        }
    };
    let buttons = html! {
        (link::activity(name))
        @if node.availability() != Availability::ACTIVE { (Action::Activate { node: id.to_owned() }.button("Activate")) }
        @if node.availability() != Availability::DRAIN { (Action::Drain { node: id.to_owned(), move_volumes: None }.button("Drain")) }
    };
    let summary = html! { span { (nodes::role(&node)) } span { (node.address()) } };
    let screen = Screen::new(Section::Nodes, name, content).above(html! { "Node" });
    Ok(screen.state(health.of_node(&node)).summary(summary).buttons(buttons))
}

fn charts(history: &History) -> Markup {
    let timeline = Timeline { history, marks: Vec::new() };
    html! { div.charts { @if let Some(used) = history.nodes.first() {
        @let all = |total: f32| Series(vec![Some(total); used.cpu.0.len()]);
        @let share = Series(used.cpu.0.iter().map(|percent| Some((*percent)? / used.cpus.max(1.0))).collect());
        (timeline.chart("CPU", Unit::Percent, &share, Some(&all(100.0))))
        (timeline.chart("Memory", Unit::Memory, &used.memory, Some(&all(used.memory_total))))
        (timeline.chart("Disk", Unit::Disk, &used.disk, Some(&all(used.disk_total))))
        (timeline.chart("Containers receive", Unit::BytesPerSecond, &used.received, None))
        (timeline.chart("Containers send", Unit::BytesPerSecond, &used.sent, None))
    } } }
}

/// `ca`: that of the swarm. A certificate that is not renewed in time is a condition.
fn facts(node: &Node, ca: Option<&TlsInfo>, certificate: Option<NodeCertificate>) -> Markup {
    let description = node.description.clone().unwrap_or_default();
    let (platform, resources) = (description.platform.unwrap_or_default(), description.resources.unwrap_or_default());
    html! { dl.panel.facts {
        dt { "Version" } dd { (node.engine_version()) }
        dt { "Platform" } dd { (platform.os.unwrap_or_default()) "/" (platform.architecture.unwrap_or_default()) }
        dt { "Size" } dd {
            (count(resources.nano_cpus.unwrap_or_default() / 1_000_000_000, "CPU")) ", "
            (Unit::Memory.format(resources.memory_bytes.unwrap_or_default() as f32)) " for tasks"
        }
        dt { "Certificate" } dd {
            @if let Some(certificate) = certificate { "expires " (ago(&certificate.expires_at)) } @else { (nothing()) }
            @if node.tls().zip(ca).is_some_and(|(own, ca)| own.cert_issuer_public_key != ca.cert_issuer_public_key) {
                " " span.tag { "signed by another CA of a rotation" }
            }
        }
        dt { "Joined" } dd { (ago(&node.created_at.clone().unwrap_or_default())) }
        dt { "Id" } dd { code { (node.id()) } }
    } }
}

fn labels(node: &Node) -> Markup {
    let labels: BTreeMap<_, _> = node.spec.iter().flat_map(|spec| spec.labels.iter().flatten()).collect();
    if labels.is_empty() {
        return empty("No labels. Services use them to choose nodes.", "");
    }
    html! { ul.panel.timeline { @for (key, value) in labels { li { div.line {
        code { (key) "=" (value) }
        (Action::RemoveLabel { node: node.id().to_owned(), key: key.clone() }.small_button("Remove"))
    } } } } }
}
