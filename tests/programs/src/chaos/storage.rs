//! Tracks unsynced changes to files. The test uses this to tell which changes a power cut may undo, and which
//! reclaims the server may refuse.
//!
//! The harness syncs all shares after each round, while the clients are stopped, so a power cut can undo only
//! changes from the current round. Of these, it may undo only the changes that the server has not promised to
//! keep: changes in flight, changes through opens that are not durable, and unflushed changes in a relaxed
//! share.

use std::{
    mem,
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, Ordering},
    },
    time::{Duration, Instant},
};

use super::excuse::{Excuse, InjectedFault};
use harness::samba::DurabilityMode;

/// The longest time for which an open in a relaxed share may have unsynced changes, counted from its last
/// change. The background sync starts after about a second. The remaining time allows a busy machine to
/// finish the sync and commit the result.
const DIRTY_FOR: Duration = Duration::from_secs(3);

/// The storage of one share.
#[derive(Debug)]
pub(super) struct Storage {
    pub(super) mode: DurabilityMode,
    /// Whether the run has power cuts.
    pub(super) loses_power: bool,
    /// Whether the changes since the last sync or power cut may have been lost. Each such change holds a
    /// reference to this flag. A power cut sets the flag, and so does `may_lose_its_client`. After a sync or
    /// a power cut, later changes get a new flag.
    cached: Mutex<Arc<AtomicBool>>,
}

impl Storage {
    pub(super) fn new(mode: DurabilityMode, loses_power: bool) -> Self {
        Self { mode, loses_power, cached: Mutex::default() }
    }

    /// Starts tracking a change, so that we can tell later whether a power cut may have undone it. Call this
    /// before sending the request.
    pub(super) fn change(&self) -> Unsynced {
        Unsynced(vec![Arc::clone(&self.cached.lock().expect("no thread panics while holding it"))])
    }

    /// Notes that all changes so far are on stable storage.
    pub(super) fn synced(&self) {
        self.take_cached();
    }

    /// Notes that a power cut has dropped the page cache, and may have undone any change since the last sync.
    pub(super) fn lost_power(&self) {
        self.take_cached().store(true, Ordering::SeqCst);
    }

    /// Notes that a CephFS client may die and lose its buffered writes at any moment before the next sync.
    pub(super) fn may_lose_its_client(&self) {
        self.cached.lock().expect("no thread panics while holding it").store(true, Ordering::SeqCst);
    }

    fn take_cached(&self) -> Arc<AtomicBool> {
        mem::take(&mut self.cached.lock().expect("no thread panics while holding it"))
    }
}

/// A set of changes that may not have reached stable storage. The default value is empty.
#[derive(Clone, Debug, Default)]
pub(super) struct Unsynced(Vec<Arc<AtomicBool>>);

impl Unsynced {
    /// Whether one of these changes may have been lost before it was synced, through a power cut or the death
    /// of a CephFS client.
    pub(super) fn may_be_undone(&self) -> bool {
        self.0.iter().any(|undone| undone.load(Ordering::SeqCst))
    }

    /// Adds the changes in `others` to this set.
    pub(super) fn add(&mut self, others: &Self) {
        for other in &others.0 {
            if !self.0.iter().any(|known| Arc::ptr_eq(known, other)) {
                self.0.push(Arc::clone(other));
            }
        }
    }

    /// Removes the changes that a past power cut may have undone. Call this once it is known whether they
    /// survived.
    pub(super) fn forget_past_cuts(&mut self) {
        self.0.retain(|undone| !undone.load(Ordering::SeqCst));
    }
}

/// The unsynced changes of an open file.
#[derive(Debug)]
pub(super) struct Changes {
    storage: Arc<Storage>,
    durable: bool,
    /// Changes made by earlier opens of the file.
    inherited: Unsynced,
    /// Changes made by this open.
    own: Unsynced,
    /// The change made by the request in flight.
    in_flight: Unsynced,
    /// The time of the last change through this open, or the time of the grant if there has been no change.
    /// `None` if the client has flushed the file since then.
    last: Option<Instant>,
}

impl Changes {
    /// Starts tracking an open that was just granted. `inherited` holds the file's earlier unsynced changes.
    pub(super) fn new(storage: &Arc<Storage>, durable: bool, mut inherited: Unsynced) -> Self {
        inherited.forget_past_cuts();
        // Treat the new open as possibly dirty. `smbd` does not know that the harness has synced the file's
        // earlier changes.
        let last = Some(Instant::now());
        Self {
            storage: Arc::clone(storage),
            durable,
            inherited,
            own: Unsynced::default(),
            in_flight: Unsynced::default(),
            last,
        }
    }

    /// Notes a change before its request is sent.
    pub(super) fn begin(&mut self) {
        self.in_flight.add(&self.storage.change());
        self.last = Some(Instant::now());
    }

    /// Notes that the change in flight was acknowledged.
    pub(super) fn acknowledged(&mut self) {
        let change = mem::take(&mut self.in_flight);
        self.add_acknowledged(&change);
    }

    /// Notes that `change` was acknowledged. The change may predate this open, as the creation of the file
    /// does.
    pub(super) fn add_acknowledged(&mut self, change: &Unsynced) {
        if !self.durable || self.storage.mode == DurabilityMode::Relaxed {
            self.own.add(change);
        }
        self.last = Some(Instant::now());
    }

    /// Notes that the server has acknowledged a FLUSH. This has an effect only for a durable open. For other
    /// opens, a FLUSH does not promise that the file's name has been synced.
    pub(super) fn flushed(&mut self) {
        if self.durable {
            (self.own, self.last) = Default::default();
        }
    }

    /// Notes that the server has acknowledged a CLOSE. Provided that all nodes have been upgraded, the open's
    /// changes must now survive in two cases:
    /// - The share is strict, so the CLOSE has synced them.
    /// - The run has no power cuts. Unsynced changes can then be lost only if a node is fenced or a VFS
    ///   module is killed. On storage with that risk, a CLOSE syncs even in a relaxed share.
    pub(super) fn closed(&mut self) {
        if !self.storage.loses_power || !self.is_relaxed() {
            self.own = Unsynced::default();
        }
    }

    /// Notes a successful reclaim. By granting it, the server promises that no power cut has undone a change.
    pub(super) fn reclaimed(&mut self) {
        for changes in [&mut self.inherited, &mut self.own, &mut self.in_flight] {
            changes.forget_past_cuts();
        }
    }

    /// Returns a valid reason why the server may refuse the reclaim of this open, if there is one. The client
    /// lost its connection at `lost_at`, because of `fault`. If `fault` is `None`, we assume that `smbd` may
    /// still have been killed, because a node can self-fence on a busy machine.
    pub(super) fn excuse(&self, lost_at: Instant, fault: Option<InjectedFault>) -> Option<Excuse> {
        let died_at = fault.as_ref().map_or(lost_at, |injected| injected.at.min(lost_at));
        let is_dirty = self.storage.mode == DurabilityMode::Relaxed
            && self.last.is_some_and(|last| died_at < last + DIRTY_FOR);
        if is_dirty && fault.is_none_or(|injected| injected.fault.may_kill_smbd()) {
            Some(Excuse::Dirty)
        } else {
            self.inherited.may_be_undone().then_some(Excuse::EarlierChangeUndone)
        }
    }

    /// Whether the share acknowledges changes before they are synced.
    pub(super) fn is_relaxed(&self) -> bool {
        self.storage.mode == DurabilityMode::Relaxed
    }

    /// The changes that remain unsynced after the open has ended.
    pub(super) fn left(&self) -> Unsynced {
        let mut left = self.inherited.clone();
        left.add(&self.own);
        left.add(&self.in_flight);
        left
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::chaos::Fault;

    /// An open that has made one acknowledged change.
    fn changed(mode: DurabilityMode, durable: bool) -> (Arc<Storage>, Changes) {
        let storage = Arc::new(Storage::new(mode, true));
        let mut changes = Changes::new(&storage, durable, Unsynced::default());
        changes.begin();
        changes.acknowledged();
        (storage, changes)
    }

    fn excuse(changes: &Changes, fault: Fault, after: Duration) -> Option<Excuse> {
        let at = Instant::now() + after;
        changes.excuse(at, Some(InjectedFault { fault, at, victims: vec![0] }))
    }

    #[test]
    fn only_a_recent_unflushed_change_in_a_relaxed_share_excuses_a_refusal_after_a_death() {
        let (_, mut relaxed) = changed(DurabilityMode::Relaxed, true);
        assert_eq!(excuse(&relaxed, Fault::Smbd, Duration::ZERO), Some(Excuse::Dirty));
        assert_eq!(excuse(&relaxed, Fault::PowerCut, DIRTY_FOR), None);
        assert_eq!(excuse(&relaxed, Fault::Drain, Duration::ZERO), None);
        relaxed.flushed();
        assert_eq!(excuse(&relaxed, Fault::PowerCut, Duration::ZERO), None);
        assert_eq!(excuse(&changed(DurabilityMode::Strict, true).1, Fault::PowerCut, Duration::ZERO), None);
    }

    #[test]
    fn a_power_cut_may_undo_only_what_was_neither_promised_nor_synced() {
        for (mode, durable, synced, undone) in [
            (DurabilityMode::Strict, true, false, false),
            (DurabilityMode::Strict, false, false, true),
            (DurabilityMode::Relaxed, true, false, true),
            (DurabilityMode::Relaxed, true, true, false),
        ] {
            let (storage, mut changes) = changed(mode, durable);
            if synced {
                storage.synced();
            }
            storage.lost_power();
            assert_eq!(changes.left().may_be_undone(), undone, "{mode:?} {durable} {synced}");
            changes.reclaimed();
            assert!(!changes.left().may_be_undone());
        }
    }
}
