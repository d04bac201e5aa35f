//! Validates the elements of other nodes' lists and streams of events, before they are merged with those of the swarm.
//!
//! Each element passes through a type, so that one node can't make the merged list unreadable for a client. Scripts
//! pass the ids and names in lists to further commands, so these must not identify an object of another node.

use std::collections::{BTreeMap, HashSet};

use bollard_stubs::models::ContainerSummary;
use serde::Deserialize;
use serde_json::Value;
use skep_model::usage::ContainerUsage;
use skep_model::volume::Volume;
use skep_proto::id::is_container_id;

use super::forwarder::Forwarder;
use crate::backends::EngineNode;
use crate::protocol::clock;
use crate::{Event, EventKind, Scope};

/// The most elements of one node's list.
pub(super) const MAX_ENTRIES: usize = 10_000;
/// The shortest prefix of an id that identifies a container of another node: lists show that many characters.
const SHORT_ID: usize = 12;
/// The longest name of a container or volume, in bytes.
const MAX_NAME: usize = 255;
/// The largest number of bytes or processes. Clients add up those of many containers.
pub(super) const MAX_AMOUNT: u64 = 1 << 48;
/// Label of a task's container: the id of its node.
const NODE_ID_LABEL: &str = "com.docker.swarm.node.id";

/// Checks the ids that other nodes claim against the containers that this manager knows without asking.
pub(super) struct Owners<'a> {
    forwarder: &'a Forwarder,
    /// The short ids of this node's containers.
    own: HashSet<String>,
}

impl<'a> Owners<'a> {
    pub(super) fn of(forwarder: &'a Forwarder) -> Self {
        let own = forwarder.engine.containers().list().into_iter();
        Self { forwarder, own: own.map(|container| short(&container.record.id).to_owned()).collect() }
    }

    /// Whether another node can have a container with this id.
    pub(super) fn allows(&self, node: &EngineNode, id: &str) -> bool {
        is_container_id(id)
            && !self.own.contains(short(id))
            && self.forwarder.others.task_containers(short(id)).iter().all(|task| task.node_id == node.id)
    }
}

fn short(id: &str) -> &str {
    id.get(..SHORT_ID).unwrap_or(id)
}

/// Whether a text can be a container's id, or the start of one as lists show it.
pub(super) fn is_id(text: &str) -> bool {
    text.len() >= SHORT_ID && text.bytes().all(|byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f'))
}

pub(super) fn is_name(name: &str) -> bool {
    (1..=MAX_NAME).contains(&name.len())
        && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"_.-".contains(&byte))
}

/// An element of `GET /containers/json`.
pub(super) fn container(owners: &Owners<'_>, node: &EngineNode, entry: Value) -> Option<Value> {
    let mut container: ContainerSummary = serde_json::from_value(entry).ok()?;
    let [name] = container.names.as_deref()? else { return None };
    if !is_name(name.strip_prefix('/')?) || !owners.allows(node, container.id.as_ref()?) {
        return None;
    }
    if let Some(node_id) = container.labels.as_mut().and_then(|labels| labels.get_mut(NODE_ID_LABEL)) {
        *node_id = node.id.to_string();
    }
    serde_json::to_value(container).ok()
}

/// An element of `GET /volumes`.
pub(super) fn volume(entry: Value) -> Option<Volume> {
    let volume: Volume = serde_json::from_value(entry).ok()?;
    is_name(&volume.name).then_some(Volume { usage_data: None, ..volume })
}

/// An element of `GET /usage`.
pub(super) fn usage(owners: &Owners<'_>, node: &EngineNode, entry: Value) -> Option<ContainerUsage> {
    let mut usage: ContainerUsage = serde_json::from_value(entry).ok()?;
    for amount in [&mut usage.memory, &mut usage.memory_limit, &mut usage.pids, &mut usage.received, &mut usage.sent] {
        *amount = MAX_AMOUNT.min(*amount);
    }
    usage.cpu_percent = usage.cpu_percent.clamp(0.0, f64::from(u32::MAX));
    usage.service = usage.service.map(|name| skep_common::text::line(&name, MAX_NAME));
    (is_name(&usage.name) && owners.allows(node, &usage.id)).then_some(usage)
}

/// An event of one of the node's containers, and its time by the node's clock in Unix nanoseconds.
pub(super) fn event(forwarder: &Forwarder, node: &EngineNode, line: &str) -> Option<(Event, i64)> {
    #[derive(Deserialize)]
    #[serde(rename_all = "PascalCase")]
    struct SentEvent {
        r#type: EventKind,
        action: String,
        actor: Actor,
        #[serde(rename = "timeNano")]
        at_ns: i64,
    }
    #[derive(Deserialize)]
    struct Actor {
        #[serde(rename = "ID")]
        id: String,
        #[serde(rename = "Attributes")]
        attributes: BTreeMap<String, String>,
    }
    let SentEvent { r#type: kind, action, actor: Actor { id, mut attributes }, at_ns } =
        serde_json::from_str(line).ok()?;
    // The event `prune` has no id.
    if kind != EventKind::Container || !(node.is_self || id.is_empty() || Owners::of(forwarder).allows(node, &id)) {
        return None;
    }
    if let Some(node_id) = attributes.get_mut(NODE_ID_LABEL) {
        *node_id = node.id.to_string();
    }
    // A client that connects again continues after the newest time that it has seen.
    let shown_ns = at_ns.min(clock::now_ns()).max(0);
    Some((Event { at_ns: shown_ns, kind, action, id, attributes, scope: Scope::Local }, at_ns))
}
