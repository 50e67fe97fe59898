//! Tracks the reconciler's progress, and the shares and orphans that clients are waiting for.

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::Mutex;
use statedb::{DurableFileId, ShareName};
use tokio::sync::{Notify, watch};

use crate::drop_one;

/// The reconciler's progress in bringing Samba's databases in line with the replicated state.
#[derive(Debug, Default)]
pub(super) struct Progress {
    /// The reconciler has compared the databases with all changes up to this log index.
    pub(super) index: Option<u64>,
    /// Orphans that are not placed yet, and their shares.
    missing: BTreeMap<DurableFileId, ShareName>,
    /// The number of missing orphans in each share.
    missing_in_share: BTreeMap<ShareName, usize>,
}

impl Progress {
    /// Notes that an orphan must be placed.
    pub(super) fn add_missing(&mut self, orphan: DurableFileId, share: &ShareName) {
        if self.missing.insert(orphan, share.clone()).is_none() {
            *self.missing_in_share.entry(share.clone()).or_default() += 1;
        }
    }

    /// Notes that an open no longer has to be placed. Returns its share if it was a missing orphan.
    pub(super) fn settle(&mut self, open: DurableFileId) -> Option<ShareName> {
        let share = self.missing.remove(&open)?;
        drop_one(&mut self.missing_in_share, &share);
        Some(share)
    }

    fn is_through(&self, share: &ShareName, index: u64) -> bool {
        let is_clear = !self.missing_in_share.contains_key(share);
        is_clear && self.index.is_some_and(|done| done >= index)
    }
}

/// The shares and orphans that clients are waiting for, each with its number of waiting tasks. The reconciler
/// gives these shares and orphans priority.
#[derive(Debug, Default)]
pub(super) struct Awaited {
    counts: Mutex<BTreeMap<Wanted, usize>>,
    /// Notified when a new task starts to wait.
    more: Notify,
}

/// What a task waits for.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Wanted {
    Share(ShareName),
    Orphan(DurableFileId),
}

impl Awaited {
    pub(super) fn shares(&self) -> Vec<ShareName> {
        let share = |wanted: &Wanted| match wanted {
            Wanted::Share(share) => Some(share.clone()),
            Wanted::Orphan(_) => None,
        };
        self.counts.lock().keys().filter_map(share).collect()
    }

    pub(super) fn orphans(&self) -> Vec<DurableFileId> {
        let orphan = |wanted: &Wanted| match wanted {
            Wanted::Orphan(orphan) => Some(*orphan),
            Wanted::Share(_) => None,
        };
        self.counts.lock().keys().filter_map(orphan).collect()
    }

    /// Whether any client waits.
    pub(super) fn any_waits(&self) -> bool {
        !self.counts.lock().is_empty()
    }

    /// Resolves when a new client starts to wait.
    pub(super) async fn more(&self) {
        self.more.notified().await;
    }
}

/// A guard that counts one task as waiting for `wanted`, until the guard is dropped.
struct WaitGuard<'a> {
    awaited: &'a Awaited,
    wanted: Wanted,
}

impl Drop for WaitGuard<'_> {
    fn drop(&mut self) {
        drop_one(&mut *self.awaited.counts.lock(), &self.wanted);
    }
}

/// A handle through which other tasks wait for the reconciler. It is cheap to clone.
#[derive(Clone, Debug, Default)]
pub(crate) struct Reconciled {
    pub(super) progress: watch::Sender<Progress>,
    pub(super) awaited: Arc<Awaited>,
}

impl Reconciled {
    /// Resolves when all of a share's orphans, as of the log index `index`, have been placed. The caller
    /// needs a timeout, because placing may keep failing.
    pub(crate) async fn through(&self, share: &ShareName, index: u64) {
        self.reached(Wanted::Share(share.clone()), |progress| progress.is_through(share, index)).await;
    }

    /// Resolves when the reconciler has reached the log index `index`, and this orphan no longer has to be
    /// placed. The caller needs a timeout, because placing may keep failing.
    pub(crate) async fn placed(&self, orphan: DurableFileId, index: u64) {
        self.reached(Wanted::Orphan(orphan), |progress| {
            progress.index.is_some_and(|done| done >= index) && !progress.missing.contains_key(&orphan)
        })
        .await;
    }

    async fn reached(&self, wanted: Wanted, is_reached: impl Fn(&Progress) -> bool) {
        *self.awaited.counts.lock().entry(wanted.clone()).or_default() += 1;
        let _guard = WaitGuard { awaited: &self.awaited, wanted };
        self.awaited.more.notify_one();
        // The sender lives in `self`, so the wait cannot fail.
        let _ = self.progress.subscribe().wait_for(|progress| is_reached(progress)).await;
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;

    use super::*;

    #[tokio::test]
    async fn a_share_is_waited_for_until_its_last_orphan_is_in_place() {
        let data = ShareName::new("data");
        let home = ShareName::new("home");
        let reconciled = Reconciled::default();
        let Reconciled { progress, awaited } = &reconciled;
        progress.send_modify(|progress| {
            progress.index = Some(9);
            progress.add_missing(DurableFileId(1), &data);
            progress.add_missing(DurableFileId(2), &data);
            progress.add_missing(DurableFileId(2), &data);
        });
        let is_through = |share, index| reconciled.through(share, index).now_or_never().is_some();
        assert!(is_through(&home, 9) && !is_through(&home, 10));
        assert!(!is_through(&data, 9));
        assert!(reconciled.placed(DurableFileId(3), 9).now_or_never().is_some());
        assert!(reconciled.placed(DurableFileId(2), 9).now_or_never().is_none());

        progress.send_modify(|progress| {
            assert_eq!(progress.settle(DurableFileId(1)), Some(data.clone()));
            assert_eq!(progress.settle(DurableFileId(1)), None);
        });
        assert!(!is_through(&data, 9));
        progress.send_modify(|progress| drop(progress.settle(DurableFileId(2))));
        assert!(is_through(&data, 9));
        assert_eq!((awaited.shares(), awaited.orphans()), (vec![], vec![]), "no task waits any more");
    }

    #[tokio::test]
    async fn shares_and_orphans_are_listed_while_a_task_waits_for_them() {
        let reconciled = Reconciled::default();
        let awaited = &reconciled.awaited;
        let share = ShareName::new("data");
        let mut first = Box::pin(reconciled.through(&share, 1));
        let mut second = Box::pin(reconciled.through(&share, 1));
        let mut third = Box::pin(reconciled.placed(DurableFileId(7), 1));
        assert!(first.as_mut().now_or_never().is_none() && second.as_mut().now_or_never().is_none());
        assert!(third.as_mut().now_or_never().is_none());
        assert_eq!(awaited.orphans(), [DurableFileId(7)]);
        drop(first);
        assert_eq!(awaited.shares(), std::slice::from_ref(&share));
        drop(second);
        assert_eq!(awaited.shares(), []);
    }
}
