//! A lock for each file, which makes the file's changes reach the log in order.
//!
//! No two files share a lock. One request can change thousands of opens of a file, which takes seconds, and
//! the users of other files must not wait for it.

use std::collections::HashMap;
use std::sync::{Arc, Weak};

use parking_lot::Mutex as SyncMutex;
use statedb::FileKey;
use tokio::sync::{Mutex, OwnedMutexGuard};

/// The locks of the files that are being changed.
#[derive(Debug, Default)]
pub(super) struct FileLocks(SyncMutex<HashMap<FileKey, Weak<Mutex<()>>>>);

impl FileLocks {
    pub(super) async fn lock(&self, file: FileKey) -> OwnedMutexGuard<()> {
        self.lock_of(file).lock_owned().await
    }

    pub(super) fn try_lock(&self, file: FileKey) -> Option<OwnedMutexGuard<()>> {
        self.lock_of(file).try_lock_owned().ok()
    }

    /// Waits until each lock that is held now has been released.
    pub(super) async fn released(&self) {
        let in_use: Vec<_> = self.0.lock().values().filter_map(Weak::upgrade).collect();
        for lock in in_use {
            drop(lock.lock().await);
        }
    }

    fn lock_of(&self, file: FileKey) -> Arc<Mutex<()>> {
        let mut locks = self.0.lock();
        if let Some(lock) = locks.get(&file).and_then(Weak::upgrade) {
            return lock;
        }
        // Remove the unused locks only when the table is full and would otherwise have to grow. This keeps
        // the amortised cost constant.
        if locks.len() == locks.capacity() {
            locks.retain(|_, lock| lock.strong_count() > 0);
            let in_use = locks.len();
            locks.reserve(in_use);
        }
        let lock = Arc::default();
        locks.insert(file, Arc::downgrade(&lock));
        lock
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;

    use super::*;

    #[test]
    fn a_locked_file_holds_up_no_other_file_and_unused_locks_are_removed() {
        let (locks, file) = (FileLocks::default(), |inode| FileKey { device: 1, inode, extid: 0 });
        let held = locks.lock(file(0)).now_or_never().expect("it is free");
        assert!((1..10_000).all(|inode| locks.lock(file(inode)).now_or_never().is_some()));
        assert!(locks.0.lock().len() < 100);
        assert!(locks.lock(file(0)).now_or_never().is_none() && locks.released().now_or_never().is_none());
        drop(held);
        assert!(locks.lock(file(0)).now_or_never().is_some() && locks.released().now_or_never().is_some());
    }
}
