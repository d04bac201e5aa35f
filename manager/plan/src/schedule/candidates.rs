//! Keeps the table of nodes and its indexes from round to round, so that placing a task reads only the nodes that have
//! changed.
//!
//! This only saves time: indexes that are computed from the state lead to the same choice.
//!
//! Cost: the last 32 sets of constraints, preferences and reservations have indexes; a further one reads all nodes.

use std::collections::BTreeMap;

use skep_domain::constraint::Class;
use skep_proto::id::{NetworkId, OwnedServiceId};

use super::explain::Refusals;
use super::group::{Group, Needs};
use super::place::{ClassNodes, Search};
use super::spread::Ranking;
use super::table::NodeTable;

/// The number of indexes of each kind that are kept. Each needs up to 200 bytes for a node.
pub(super) const MAX_INDEXES: usize = 32;
/// A service on more nodes, and on a quarter of all, has a ranking of its own: a change to another service would read
/// them all.
const MAX_NODES_OF_SHARED_RANKING: usize = 256;

/// The nodes and their load.
#[derive(Debug, Default)]
pub(super) struct Candidates {
    pub(super) table: NodeTable,
    pub(super) classes: Recent<Class, ClassNodes>,
    searches: Recent<Needs, Search>,
    /// By class, preferences, and the service if it does not share the ranking.
    rankings: Recent<(Class, Vec<String>, Option<OwnedServiceId>), Ranking>,
    /// For the needs that no node has met.
    pub(super) refusals: BTreeMap<Needs, Refusals>,
}

/// The indexes that were used last, the latest first.
#[derive(Debug)]
pub(super) struct Recent<K, V>(Vec<(K, V)>);

impl Candidates {
    /// Chooses a node for each unbound task of the table's current service, as long as suitable nodes are left, and
    /// updates their load.
    pub(super) fn choose_nodes(&mut self, group: &Group<'_>, full: &[&NetworkId], failing: &[usize]) -> Vec<usize> {
        let (table, mut chosen) = (&mut self.table, Vec::new());
        let (used_nodes, needs) = (table.counts().nodes(), group.needs(full));
        // This search reads the nodes that have a task of the service. If there are many, a ranking is quicker.
        if group.spread.is_empty() && !self.refusals.contains_key(&needs) {
            let nodes = self.classes.get(group.class.clone()).refresh(table, &group.class);
            if used_nodes <= nodes.len() / 2 {
                let is_unused = |at| table.of_service(at) == 0 && failing.binary_search(&at).is_err();
                let refusal = |at| table.refusal(at, group, full);
                chosen = self.searches.get(needs).find(table, nodes, group.unbound.len(), is_unused, refusal);
                chosen.iter().for_each(|at| table.occupy(*at, group));
            }
        }
        let left = group.unbound.len() - chosen.len();
        if left > 0 {
            let is_large = used_nodes + left > MAX_NODES_OF_SHARED_RANKING.max(table.len() / 4);
            let owner = (is_large && table.len() > MAX_NODES_OF_SHARED_RANKING).then(|| group.service_id.to_owned());
            let ranking = self.rankings.get((group.class.clone(), group.spread.clone(), owner));
            chosen.extend(ranking.place(table, group, full, failing, left));
        }
        chosen
    }

    /// Why each node does not suit a group of the table's current service.
    pub(super) fn refusals(&mut self, group: &Group<'_>, full: &[&NetworkId]) -> &Refusals {
        self.refusals.entry(group.needs(full)).or_default().refresh(&self.table, group, full)
    }
}

impl<K, V> Default for Recent<K, V> {
    fn default() -> Self {
        Self(Vec::new())
    }
}

impl<K: PartialEq, V: Default> Recent<K, V> {
    /// The index with this key, or an empty one.
    pub(super) fn get(&mut self, key: K) -> &mut V {
        let known = self.0.iter().position(|(other, _)| *other == key).map(|at| self.0.remove(at).1);
        self.0.insert(0, (key, known.unwrap_or_default()));
        self.0.truncate(MAX_INDEXES);
        &mut self.0[0].1
    }
}
