//! A hash map that cannot be iterated.
//!
//! A hash map finds an open with one or two memory accesses, a tree of a million opens with six. But the
//! order of a hash map differs between replicas, so the replicated state must not depend on it: nothing here
//! iterates. The hashes have a random seed, because clients choose the keys and must not be able to choose
//! keys that collide.

#![expect(clippy::disallowed_types, reason = "wrapped, so that it cannot be iterated")]

use std::borrow::Borrow;
use std::collections::HashMap;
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

    pub(super) fn get<Q: Eq + Hash + ?Sized>(&self, key: &Q) -> Option<&V>
    where
        K: Borrow<Q>,
    {
        self.0.get(key)
    }

    pub(super) fn get_mut<Q: Eq + Hash + ?Sized>(&mut self, key: &Q) -> Option<&mut V>
    where
        K: Borrow<Q>,
    {
        self.0.get_mut(key)
    }

    pub(super) fn insert(&mut self, key: K, value: V) -> Option<V> {
        self.0.insert(key, value)
    }

    pub(super) fn remove<Q: Eq + Hash + ?Sized>(&mut self, key: &Q) -> Option<V>
    where
        K: Borrow<Q>,
    {
        self.0.remove(key)
    }
}
