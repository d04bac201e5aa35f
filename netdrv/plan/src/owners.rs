//! A map in which several objects can own one key, each with its own value.
//!
//! For example, the address of a local container belongs to its sandbox and to its service, and two services can
//! publish the same port for a short time. A plan must depend on all owners of a key, not on the order in which they
//! were inserted.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

/// The object that owns an entry.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) enum OwnerId {
    /// Another node, by node id. For the data-path address of a node: a network that the node is on, by network id.
    Peer(String),
    /// A container of this node, by sandbox id.
    Sandbox(String),
    /// A service, by id.
    Service(String),
    /// The tunnel of the encrypted data path.
    Tunnel,
}

/// Values by key and owner, and the keys that changed since [`OwnerMap::take_changed`].
#[derive(Debug, Clone)]
pub(crate) struct OwnerMap<K, V> {
    entries: BTreeMap<K, BTreeMap<OwnerId, V>>,
    changed: BTreeSet<K>,
}

impl<K, V> Default for OwnerMap<K, V> {
    fn default() -> Self {
        Self { entries: BTreeMap::new(), changed: BTreeSet::new() }
    }
}

impl<K: Ord + Clone, V> OwnerMap<K, V> {
    /// Sets the value of `owner` for `key`.
    pub(crate) fn insert(&mut self, key: K, owner: &OwnerId, value: V) {
        self.changed.insert(key.clone());
        self.entries.entry(key).or_default().insert(owner.clone(), value);
    }

    /// Removes the value of `owner` for `key`.
    pub(crate) fn remove(&mut self, key: &K, owner: &OwnerId) {
        self.changed.insert(key.clone());
        if let Some(values) = self.entries.get_mut(key) {
            values.remove(owner);
            if values.is_empty() {
                self.entries.remove(key);
            }
        }
    }

    /// Adds a key to those that changed.
    pub(crate) fn mark_changed(&mut self, key: &K) {
        self.changed.insert(key.clone());
    }

    /// All values of a key, ordered by owner.
    pub(crate) fn values(&self, key: &K) -> impl DoubleEndedIterator<Item = (&OwnerId, &V)> {
        self.entries.get(key).into_iter().flatten()
    }

    /// Whether a key has an owner.
    pub(crate) fn has(&self, key: &K) -> bool {
        self.entries.contains_key(key)
    }

    /// The keys that changed since the last call.
    pub(crate) fn take_changed(&mut self) -> BTreeSet<K> {
        std::mem::take(&mut self.changed)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_are_ordered_by_owner_not_by_time() {
        let (peer, service) = (OwnerId::Peer("p".into()), OwnerId::Service("s".into()));
        let last = |map: &OwnerMap<u8, u8>| map.values(&1).next_back().map(|(_, value)| *value);
        let mut map = OwnerMap::default();
        map.insert(1, &service, 7);
        map.insert(1, &peer, 8);
        assert_eq!((last(&map), map.take_changed(), map.take_changed()), (Some(7), [1].into(), [].into()));
        map.remove(&1, &service);
        assert_eq!((last(&map), map.take_changed()), (Some(8), [1].into()));
        map.remove(&1, &peer);
        assert_eq!((last(&map), map.has(&1)), (None, false));
    }
}
