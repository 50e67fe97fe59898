//! A copy-on-write table.

use std::collections::BTreeMap;
use std::sync::Arc;

/// Rows by key. Clones share each row until it changes.
#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct Rows<T>(Arc<BTreeMap<u64, Arc<T>>>);

impl<T: Clone + Default> Rows<T> {
    pub(super) fn get(&self, key: u64) -> Option<&T> {
        self.0.get(&key).map(Arc::as_ref)
    }

    pub(super) fn keys(&self) -> impl DoubleEndedIterator<Item = u64> + ExactSizeIterator {
        self.0.keys().copied()
    }

    pub(super) fn values(&self) -> impl DoubleEndedIterator<Item = &T> {
        self.0.values().map(Arc::as_ref)
    }

    pub(super) fn get_mut(&mut self, key: u64) -> Option<&mut T> {
        Arc::make_mut(&mut self.0).get_mut(&key).map(Arc::make_mut)
    }

    /// The row with this key. Adds it if it is missing.
    pub(super) fn entry(&mut self, key: u64) -> &mut T {
        Arc::make_mut(Arc::make_mut(&mut self.0).entry(key).or_default())
    }

    pub(super) fn remove(&mut self, key: u64) {
        Arc::make_mut(&mut self.0).remove(&key);
    }

    pub(super) fn copied<R>(&self, wrap: fn(T) -> R) -> Vec<(u64, R)> {
        self.0.iter().map(|(key, row)| (*key, wrap(T::clone(row)))).collect()
    }
}
