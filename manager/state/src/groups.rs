//! An index with two levels, such as the tasks of each node.
//!
//! Unlike a map with pairs as keys, it stores the key of a group once, and finds the groups that differ between two
//! versions without reading their entries.

use std::borrow::Borrow;

use imbl::OrdMap;
use imbl::ordmap::DiffItem;

/// A map from `K` to `V` for each `G` that has entries. Clones share their memory.
#[derive(Debug, Clone)]
pub(crate) struct Groups<G: Ord, K: Ord, V> {
    groups: OrdMap<G, Entries<K, V>>,
    /// Stands for the groups without entries.
    empty: OrdMap<K, V>,
}

/// Equal only to its clones.
#[derive(Debug, Clone)]
struct Entries<K: Ord, V>(OrdMap<K, V>);

impl<G: Ord + Clone, K: Ord + Clone, V: Clone> Groups<G, K, V> {
    /// The entries of a group.
    pub(crate) fn of<Q: Ord + ?Sized>(&self, group: &Q) -> &OrdMap<K, V>
    where
        G: Borrow<Q>,
    {
        self.groups.get(group).map_or(&self.empty, |entries| &entries.0)
    }

    /// The groups in ascending order.
    pub(crate) fn iter(&self) -> impl Iterator<Item = (&G, &OrdMap<K, V>)> {
        self.groups.iter().map(|(group, entries)| (group, &entries.0))
    }

    pub(crate) fn insert(&mut self, group: G, key: K, value: V) {
        self.change(group, |entries| drop(entries.insert(key, value)));
    }

    pub(crate) fn remove(&mut self, group: G, key: &K) {
        self.change(group, |entries| drop(entries.remove(key)));
    }

    /// Changes the entries of a group, which may have none before or afterwards.
    pub(crate) fn change(&mut self, group: G, change: impl FnOnce(&mut OrdMap<K, V>)) {
        let Entries(entries) = match self.groups.get_mut(&group) {
            Some(entries) => entries,
            None => self.groups.entry(group.clone()).or_insert(Entries(OrdMap::new())),
        };
        change(entries);
        if entries.is_empty() {
            self.groups.remove(&group);
        }
    }

    /// Frees the entries of a group. It then counts as changed in each later version, also in one that lacks it.
    pub(crate) fn forget(&mut self, group: G) {
        self.groups.insert(group, Entries(OrdMap::new()));
    }

    /// The groups that were written to since an older version, in ascending order.
    pub(crate) fn changed_since<'a>(&'a self, old: &'a Self) -> impl Iterator<Item = &'a G> {
        changed_keys(&old.groups, &self.groups)
    }
}

impl<G: Ord, K: Ord, V> Default for Groups<G, K, V> {
    fn default() -> Self {
        Self { groups: OrdMap::new(), empty: OrdMap::new() }
    }
}

impl<G: Ord + Clone, K: Ord + Clone, V: Clone + PartialEq> PartialEq for Groups<G, K, V> {
    fn eq(&self, other: &Self) -> bool {
        self.iter().eq(other.iter())
    }
}

impl<K: Ord, V> PartialEq for Entries<K, V> {
    fn eq(&self, other: &Self) -> bool {
        self.0.ptr_eq(&other.0)
    }
}

/// The keys that only one of two maps has, or whose values differ.
pub fn changed_keys<'a, K: Ord, V: PartialEq>(
    old: &'a OrdMap<K, V>,
    new: &'a OrdMap<K, V>,
) -> impl Iterator<Item = &'a K> {
    old.diff(new).map(|item| match item {
        DiffItem::Add(key, _) | DiffItem::Update { new: (key, _), .. } | DiffItem::Remove(key, _) => key,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_groups_that_were_written_to_or_forgotten_have_changed() {
        let mut old = Groups::default();
        (0..1000).for_each(|number| old.insert(number % 100, number, "old"));
        let mut new = old.clone();
        new.insert(7, 107, "new");
        new.insert(200, 1, "new");
        (0..10).for_each(|number| new.remove(50, &(number * 100 + 50)));
        old.forget(60);
        old.forget(300);
        assert_eq!(new.changed_since(&old).copied().collect::<Vec<_>>(), [7, 50, 60, 200, 300]);
        assert_eq!((old.of(&7)[&107], new.of(&7)[&107]), ("old", "new"));
        assert!(new.iter().all(|(_, entries)| !entries.is_empty()));
    }
}
