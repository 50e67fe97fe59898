//! A hash map that cannot be iterated.
//!
//! With a million opens, a look-up takes one or two memory accesses in a hash map, and six in a tree. But
//! the order of a hash map differs between replicas, and the replicated state must not depend on that order.
//! So this wrapper offers no iteration. The hashes have a random seed, because clients choose the keys and
//! could otherwise force collisions.

#![expect(clippy::disallowed_types, reason = "wrapped, so that it cannot be iterated")]

use std::collections::{BTreeSet, HashMap};
use std::hash::Hash;

/// A hash map without iteration. Two maps are equal if they have the same entries.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct UnorderedMap<K: Eq + Hash, V>(HashMap<K, V>);

impl<K: Eq + Hash, V> Default for UnorderedMap<K, V> {
    fn default() -> Self {
        Self(HashMap::new())
    }
}

impl<K: Eq + Hash, V> UnorderedMap<K, V> {
    pub(super) fn len(&self) -> usize {
        self.0.len()
    }

    pub(super) fn get(&self, key: &K) -> Option<&V> {
        self.0.get(key)
    }

    pub(super) fn get_mut(&mut self, key: &K) -> Option<&mut V> {
        self.0.get_mut(key)
    }

    pub(super) fn insert(&mut self, key: K, value: V) -> Option<V> {
        self.0.insert(key, value)
    }

    pub(super) fn remove(&mut self, key: &K) -> Option<V> {
        self.0.remove(key)
    }

    /// Returns the keys in an order that is the same on all replicas. Each call sorts them anew.
    pub(super) fn sorted_keys(&self) -> BTreeSet<&K>
    where
        K: Ord,
    {
        self.0.keys().collect()
    }
}
