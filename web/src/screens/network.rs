//! `/network`: whether and how packets arrive between the nodes. The nodes measure that for each request.

use axum::Extension;
use maud::{Markup, html};
use serde::Deserialize;
use skep_client::Client;
use skep_client::nodes::NodeExt as _;
use skep_model::conditions::ConditionKind;
use skep_model::docker::Node;
use skep_model::paths::{NodePath, PathKind};

use super::nodes::TABS;
use crate::error::Result;
use crate::extract::{Query, Viewer};
use crate::need::Need;
use crate::queries::ALL;
use crate::view::chart::Unit;
use crate::view::health::Health;
use crate::view::layout::{Refresh, Screen, Section};
use crate::view::link::{Place, node_name};
use crate::view::map::{self, MapNode};
use crate::view::parts::{count, empty, nothing, section, sentence, table};

/// The names of more nodes do not fit around the map, and the number of their paths grows with its square.
const MAX_MAP_NODES: usize = 24;
const MAX_ROWS: usize = 200;

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(crate) struct PathOrigin {
    /// The id of the only node that measures. Empty: all of a small swarm, and the first of a large one.
    from: String,
}

pub(crate) async fn show(
    Extension(client): Extension<Client>,
    Extension(viewer): Extension<Viewer>,
    Query(PathOrigin { from }): Query<PathOrigin>,
) -> Result<Screen> {
    viewer.require(Need::AllStacks)?;
    let (report, mut nodes) = tokio::try_join!(client.swarm().health(), client.nodes().list(&ALL))?;
    nodes.sort_by(|a, b| node_name(a).cmp(node_name(b)));
    let (health, is_large) = (Health::new(&report), nodes.len() > MAX_MAP_NODES);
    let first = nodes.iter().find(|node| is_large && !health.is_node_away(node.id()));
    let origin = nodes.iter().find(|node| node.id() == from).or(first);
    let mut paths = client.nodes().paths(origin).await?;
    paths.sort_by_key(|path| map::tone(path.path));
    let drawn = if is_large { of_worst_paths(&nodes, &paths) } else { nodes.iter().collect() };
    let place = |node: &&'_ Node| Place::Node(node.id()).url();
    let drawn: Vec<_> = drawn
        .iter()
        .map(|node| MapNode { name: node_name(node), url: place(node), tone: health.of_node(node).0 })
        .collect();
    let content = html! {
        (health.list(|condition| matches!(condition.kind, ConditionKind::OverlayDown | ConditionKind::NetworkError)))
        @if is_large { (chooser(&nodes, origin)) }
        @if nodes.len() == 1 { (empty("This node is alone, so there are no paths.", "skep node add user@host")) } @else {
            (map::draw(&drawn, &paths))
            (section("Paths", path_table(&paths)))
        }
    };
    let with = |kind| paths.iter().filter(|path| path.path == kind).count();
    let summary = html! {
        span { (count(paths.len(), "path")) }
        span { (with(PathKind::Direct)) " direct" } span { (with(PathKind::Relayed)) " relayed" } span { (with(PathKind::Broken)) " broken" }
    };
    Ok(Screen::new(Section::Nodes, "Network", content).summary(summary).tabs(&TABS, 1).refresh(Refresh::Periodic))
}

/// As many nodes as the map has room for. `paths`: from one node, the worst first.
fn of_worst_paths<'a>(nodes: &'a [Node], paths: &[NodePath]) -> Vec<&'a Node> {
    let names = paths.iter().take(1).map(|path| &path.from).chain(paths.iter().map(|path| &path.to));
    names.filter_map(|name| nodes.iter().find(|node| node_name(node) == name)).take(MAX_MAP_NODES).collect()
}

fn chooser(nodes: &[Node], origin: Option<&Node>) -> Markup {
    html! { form.toolbar {
        label { "Paths from" select name="from" { @for node in nodes {
            option value=(node.id()) selected[origin.is_some_and(|origin| origin.id() == node.id())] { (node_name(node)) }
        } } }
        button { "Measure" }
    } }
}

fn path_table(paths: &[NodePath]) -> Markup {
    let rows = html! { @for path in paths.iter().take(MAX_ROWS) { tr {
        th scope="row" { (path.from) " → " (path.to) }
        td { (map::tone(path.path).badge(map::describe(path))) @if !path.problem.is_empty() { small { (sentence(&path.problem)) } } }
        td.number { @if path.path == PathKind::Broken { (nothing()) } @else { (Unit::Seconds.format(path.round_trip_ns as f32 / 1e9)) } }
        td.number.wide { @if path.mtu == 0 { (nothing()) } @else { (path.mtu) } }
    } } };
    html! {
        (table(&["Nodes", "Path", "Round trip#", "~MTU#"], rows))
        @if paths.len() > MAX_ROWS { p.faint.more { "These are the worst " (MAX_ROWS) ". " code { "skep node paths" } " lists all." } }
    }
}
