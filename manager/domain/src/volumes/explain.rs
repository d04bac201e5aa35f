//! Says why a task can't start because of its data, and what the user can choose.

use std::collections::BTreeMap;

use skep_common::Hinted;
use skep_proto::id::OwnedNodeId;
use skep_proto::v1::{NodeVolumes, Volume, VolumeFacts, VolumeKind};
use skep_state::State;

use super::data_versions::{Mismatch, mismatch};
use super::reports;
use crate::nodes::node_name;

/// The most nodes or services that a message names.
pub(super) const MAX_NAMES: usize = 8;

/// The nodes that have a volume. `None`: the node does not report its volumes.
pub(super) type Holders = BTreeMap<OwnedNodeId, Option<VolumeFacts>>;

/// The data of a volume is not where it was. `others`: the nodes that have a volume with its name.
pub(super) fn missing(state: &State, volume: &Volume, others: &Holders) -> Hinted {
    let (id, name, node) = (&volume.id, volume.name(), &volume.hostname);
    let mismatch = mismatch(state, volume);
    let why = match (state.node(volume.node_id()), &mismatch) {
        (None, _) => format!("its node {node} was removed"),
        (_, None) => format!("node {node} does not have it"),
        (_, Some(Mismatch::Replaced)) => format!("node {node} has another volume with this name"),
        (_, Some(Mismatch::Older)) => format!("node {node} has older data than its tasks last used"),
        (_, Some(Mismatch::Superseded(other))) => {
            format!("the copy on node {node} was superseded by the copy on node {}", node_name(state, other.as_str()))
        }
    };
    if volume.kind() == VolumeKind::Slot {
        let hint =
            format!("run `skep volume recover {id}`, or let the replica start without this data: skep volume rm {id}");
        return Hinted::new(format!("volume {id} is missing: {why}"), hint);
    }
    if volume.kind() == VolumeKind::Directory {
        let hint = format!("to start on another node without this data: skep volume rm {id}");
        return Hinted::new(format!("directory {name} is missing: {why}"), hint);
    }
    let adopt = format!("skep volume move --adopt {name} NODE");
    let retained = reports::retaining_nodes(state, name).map(|(node, at_ns)| (at_ns, node.name().to_owned()));
    let why = match retained.max() {
        Some((at_ns, node)) => {
            format!("{why}; node {node} has a retained copy from {}, before a move", utc(at_ns))
        }
        None => why,
    };
    let has_part = |report: &NodeVolumes| report.incomplete.contains(id);
    let why = match state.facts_with_retained_copies().find(|facts| facts.volumes.as_ref().is_some_and(has_part)) {
        Some(facts) => format!(
            "{why}; until you choose, node {} keeps an incomplete copy in engine/volumes/.incomplete",
            node_name(state, &facts.id)
        ),
        None => why,
    };
    if let Some(mismatch) = mismatch {
        let choice = format!("choose among the data on {}: {adopt}", holders(state, others));
        let hint = match mismatch {
            // The managers have no record of the newer copy, so a recovery would not take it.
            Mismatch::Superseded(_) => choice,
            Mismatch::Replaced | Mismatch::Older => format!("run `skep volume recover {id}`, or {choice}"),
        };
        return Hinted::new(format!("volume {name} is missing: {why}"), hint);
    }
    match others.is_empty() {
        true => Hinted::new(
            format!("volume {name} is missing: {why}"),
            format!("run `skep volume recover {id}`, or start with an empty one: skep volume rm {id}"),
        ),
        false => Hinted::new(
            format!(
                "volume {name} is missing: {why}; a volume with the same name exists on {}",
                holders(state, others)
            ),
            format!("choose the data to use: {adopt}"),
        ),
    }
}

/// No node has reported the name, but one that is away has not reported its volumes.
pub(super) fn unreported(name: &str, node: &str) -> Hinted {
    Hinted::new(
        format!("volume {name} may be on node {node}, which is unreachable and did not report its volumes"),
        format!("start or remove that node, or begin with an empty volume on another one: skep volume create {name}"),
    )
}

/// Several nodes have a volume with this name.
pub(super) fn ambiguous(state: &State, name: &str, nodes: &Holders) -> Hinted {
    Hinted::new(
        format!("volume {name} exists on several nodes: {}", holders(state, nodes)),
        format!("choose the data to use: skep volume move --adopt {name} NODE"),
    )
}

/// A task needs data of several nodes. `sources`: one name or path for each node.
pub(super) fn apart(state: &State, sources: &BTreeMap<OwnedNodeId, String>) -> Hinted {
    let places = sources.iter().map(|(node, source)| format!("{source} on {}", node_name(state, node.as_str())));
    Hinted::new(
        format!("its volumes are on different nodes: {}", names(places)),
        "bring the volumes together: skep volume move VOLUME NODE",
    )
}

/// The services that share a volume or directory can't run on one node.
pub(super) fn no_common_node<'a>(source: &str, services: impl Iterator<Item = &'a str>) -> Hinted {
    let services = names(services.map(str::to_owned));
    Hinted::new(
        format!(
            "{} can't be used, because no node that could hold it meets the constraints of {services}",
            described(source)
        ),
        "services that share data run on one node: change their constraints, or give each its own volume",
    )
}

/// How a task gets free of the node of some data. Only the one volume of a name can move.
pub fn way_out(name: &str) -> String {
    match name.contains(':') {
        true => format!("start without that data: skep volume rm {name}"),
        false => format!("move the data: skep volume move {name} NODE"),
    }
}

/// `volume NAME` or `directory PATH`.
pub(super) fn described(name: &str) -> String {
    let source = name.split_once(':').map_or(name, |(_, source)| source);
    format!("{} {source}", if source.starts_with('/') { "directory" } else { "volume" })
}

fn holders(state: &State, nodes: &Holders) -> String {
    names(nodes.iter().map(|(id, facts)| {
        let name = node_name(state, id.as_str());
        let Some(VolumeFacts { size_bytes: Some(bytes), changed_ns, .. }) = facts else { return name };
        format!("{name} ({}, changed {})", size(*bytes), utc(*changed_ns))
    }))
}

/// A time that a node has reported, for messages.
pub fn utc(unix_ns: i64) -> String {
    jiff::Timestamp::from_nanosecond(unix_ns.into()).unwrap_or_default().strftime("%Y-%m-%d %H:%M UTC").to_string()
}

pub(super) fn names(all: impl Iterator<Item = String>) -> String {
    let mut all: Vec<String> = all.collect();
    if all.len() > MAX_NAMES {
        let more = format!("and {} more", all.len() - MAX_NAMES);
        all.truncate(MAX_NAMES);
        all.push(more);
    }
    all.join(", ")
}

/// A number of bytes for messages, such as "1.5GB".
pub fn size(bytes: u64) -> String {
    let units = [("TB", 1e12), ("GB", 1e9), ("MB", 1e6), ("kB", 1e3)];
    let unit = units.into_iter().find(|(_, factor)| bytes as f64 >= *factor);
    unit.map_or_else(|| format!("{bytes}B"), |(unit, factor)| format!("{:.1}{unit}", bytes as f64 / factor))
}
