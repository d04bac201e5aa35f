//! Indexes of volumes, and of what nodes report about theirs.

use std::sync::Arc;

use imbl::{OrdMap, OrdSet};
use skep_proto::id::{NodeFactsId, NodeId, OwnedId, OwnedNodeId, OwnedVolumeId};
use skep_proto::v1::{Node, NodeFacts, Volume};

use crate::change::Value;
use crate::tables::{State, Table};

/// The indexes of this module.
#[derive(Debug, Clone, Default, PartialEq)]
pub(crate) struct VolumeIndex {
    by_node: OrdMap<(OwnedNodeId, OwnedVolumeId), Arc<Volume>>,
    by_name: OrdMap<(Arc<str>, OwnedVolumeId), Arc<Volume>>,
    moving: Table<Volume>,
    with_standby: Table<Volume>,
    /// The number of volumes that have no data yet.
    without_data: usize,
    /// The names that each node reports.
    reported: OrdSet<(Arc<str>, OwnedNodeId)>,
    facts_with_retained_copies: Table<NodeFacts>,
    nodes_without_report: Table<Node>,
}

impl VolumeIndex {
    fn insert(&mut self, volume: &Arc<Volume>) {
        let id = volume.id().to_owned();
        self.by_node.insert((volume.node_id().to_owned(), id.clone()), Arc::clone(volume));
        self.by_name.insert((volume.name().into(), id.clone()), Arc::clone(volume));
        if volume.standby.is_some() || volume.wanted_failover().is_some() {
            self.with_standby.insert(id.clone(), Arc::clone(volume));
        }
        if volume.moving.is_some() {
            self.moving.insert(id, Arc::clone(volume));
        }
        self.without_data += usize::from(!volume.has_data);
    }

    fn remove(&mut self, volume: &Volume) {
        self.by_node.remove(&(volume.node_id().to_owned(), volume.id().to_owned()));
        self.by_name.remove(&(volume.name().into(), volume.id().to_owned()));
        self.moving.remove(volume.id());
        self.with_standby.remove(volume.id());
        self.without_data -= usize::from(!volume.has_data);
    }

    fn replace_facts(&mut self, id: &NodeFactsId, old: Option<&Arc<NodeFacts>>, new: Option<&Arc<NodeFacts>>) {
        let key = |name: &String| (Arc::from(name.as_str()), OwnedNodeId::from(id.as_str()));
        for name in names_only_in(old, new) {
            self.reported.remove(&key(name));
        }
        self.reported.extend(names_only_in(new, old).map(key));
        match new.filter(|facts| facts.volumes.as_ref().is_some_and(|report| report.leftovers().next().is_some())) {
            Some(facts) => self.facts_with_retained_copies.insert(id.to_owned(), Arc::clone(facts)),
            None => self.facts_with_retained_copies.remove(id),
        };
    }
}

/// Most reports have the names of the one before.
fn names_only_in<'a>(
    facts: Option<&'a Arc<NodeFacts>>,
    other: Option<&'a Arc<NodeFacts>>,
) -> impl Iterator<Item = &'a String> {
    let [own, other] = [facts, other].map(|facts| Some(&facts?.volumes.as_ref()?.present));
    own.into_iter().flat_map(|own| own.keys()).filter(move |name| other.is_none_or(|other| !other.contains_key(*name)))
}

fn as_facts(record: Option<Value>) -> Option<Arc<NodeFacts>> {
    if let Value::NodeFacts(facts) = record? { Some(facts) } else { None }
}

impl State {
    /// Call after a record of any kind has changed in its table.
    pub(crate) fn index_record(&mut self, old: Option<Value>, new: Option<Value>) {
        if let Some(Value::Volume(old)) = &old {
            self.index.volumes.remove(old);
        }
        if let Some(Value::Volume(new)) = &new {
            self.index.volumes.insert(new);
        }
        if let Some(Value::Stack(stack)) = new.as_ref().or(old.as_ref()) {
            self.index_stack(stack.id());
        }
        let (old, new) = (as_facts(old), as_facts(new));
        if let Some(facts) = new.as_ref().or(old.as_ref()) {
            self.index.volumes.replace_facts(facts.id(), old.as_ref(), new.as_ref());
            self.index_volume_report(NodeId::new(&facts.id));
        }
    }

    /// Call after a node or its facts have changed in their table.
    pub(crate) fn index_volume_report(&mut self, id: &NodeId) {
        let has_report = self.node_facts(NodeFactsId::new(id.as_str())).is_some_and(|facts| facts.has_volume_report());
        match self.node(id).filter(|_| !has_report) {
            Some(node) => self.index.volumes.nodes_without_report.insert(id.to_owned(), node),
            None => self.index.volumes.nodes_without_report.remove(id),
        };
    }

    /// The volumes of a node by id, also if the node was removed.
    pub fn volumes_of_node(&self, node_id: &NodeId) -> impl Iterator<Item = &Arc<Volume>> {
        let volumes = self.index.volumes.by_node.range((node_id.to_owned(), OwnedId::default())..);
        volumes.take_while(move |(key, _)| key.0 == node_id).map(|(_, volume)| volume)
    }

    /// The volumes whose names begin with a text, by name and id.
    pub fn volumes_with_prefix<'a>(&'a self, prefix: &str) -> impl Iterator<Item = &'a Arc<Volume>> {
        let volumes = self.index.volumes.by_name.range((Arc::from(prefix), OwnedId::default())..);
        volumes.take_while(move |(key, _)| key.0.starts_with(prefix)).map(|(_, volume)| volume)
    }

    /// The volumes with a move that has not ended, by id.
    pub fn moving_volumes(&self) -> impl Iterator<Item = &Arc<Volume>> {
        self.index.volumes.moving.values()
    }

    /// The volumes that have a standby copy or ask for one, by id.
    pub fn volumes_with_standby(&self) -> impl Iterator<Item = &Arc<Volume>> {
        self.index.volumes.with_standby.values()
    }

    /// Whether any volume has no data yet.
    pub fn has_volume_without_data(&self) -> bool {
        self.index.volumes.without_data > 0
    }

    /// The reported names of volumes that begin with a text, each with its node, in ascending order. The node may have
    /// been removed.
    pub fn reported_volumes<'a>(&'a self, prefix: &str) -> impl Iterator<Item = (&'a str, &'a NodeId)> {
        let reported = self.index.volumes.reported.range((Arc::from(prefix), OwnedId::default())..);
        reported.map(|(name, node_id)| (&**name, &**node_id)).take_while(move |(name, _)| name.starts_with(prefix))
    }

    /// The nodes that report a volume with this name, by id.
    pub fn nodes_with_volume<'a>(&'a self, name: &str) -> impl Iterator<Item = &'a Arc<Node>> {
        let reported = self.reported_volumes(name).take_while(move |(found, _)| *found == name);
        reported.filter_map(|(_, node_id)| self.nodes.get(node_id))
    }

    /// The nodes that have not reported their volumes, by id.
    pub fn nodes_without_volume_report(&self) -> impl Iterator<Item = &Arc<Node>> {
        self.index.volumes.nodes_without_report.values()
    }

    /// The facts of the nodes that keep a copy of a volume which has moved away, by id.
    pub fn facts_with_retained_copies(&self) -> impl Iterator<Item = &Arc<NodeFacts>> {
        self.index.volumes.facts_with_retained_copies.values()
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use proptest::prelude::*;
    use proptest::sample::{select, subsequence};
    use skep_proto::v1::{NodeVolumes, ObjectKind};

    use super::*;

    const NAMES: &[&str] = &["d", "data", "data1", "logs"];

    proptest! {
        #[test]
        fn the_indexes_answer_as_the_tables_do(steps in prop::collection::vec(
            (0..6, select(&["a", "b"][..]), select(NAMES), subsequence(NAMES, 0..4), any::<bool>()), 0..30,
        )) {
            let mut state = State::default();
            for (step, node, name, reported, flag) in steps {
                let id = if reported.len() > 1 { format!("web:{name}") } else { name.into() };
                let present = reported.into_iter().map(|name| (name.into(), Default::default())).collect();
                let volumes = flag.then(|| NodeVolumes { present, ..Default::default() });
                let volume = Volume { id, node_id: node.into(), has_data: flag, ..Default::default() };
                match step {
                    0 => state.insert_node(crate::tests::node(node).into()),
                    1 => state.remove_node(NodeId::new(node)),
                    2 => drop(state.insert_record(Arc::new(NodeFacts { id: node.into(), volumes, ..Default::default() }))),
                    3 => state.remove_record(ObjectKind::NodeFacts, node),
                    4 => drop(state.insert_record(Arc::new(volume))),
                    _ => state.remove_record(ObjectKind::Volume, &volume.id),
                }
                let report = |node: &Node| state.node_facts(NodeFactsId::new(&node.id))?.volumes.clone();
                prop_assert!(state.nodes_without_volume_report().eq(state.nodes().filter(|node| report(node).is_none())));
                prop_assert_eq!(state.has_volume_without_data(), state.volumes().any(|volume| !volume.has_data));
                for name in NAMES {
                    let has_it = |node: &&Arc<Node>| report(node).is_some_and(|report| report.present.contains_key(*name));
                    prop_assert!(state.nodes_with_volume(name).eq(state.nodes().filter(has_it)));
                    let found: BTreeSet<_> = state.volumes_with_prefix(name).map(|volume| &volume.id).collect();
                    prop_assert_eq!(found, state.volumes().filter(|volume| volume.name().starts_with(name)).map(|volume| &volume.id).collect());
                }
            }
        }
    }
}
