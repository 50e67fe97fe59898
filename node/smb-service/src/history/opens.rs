//! Keeps two kinds of information that help to explain why a handle is gone. Neither appears in the cluster's
//! events:
//!
//! - The opens that were closed by their clients (possibly thousands a second), and the opens that were never
//!   replicated.
//! - Reclaim attempts at this node. `smbd` refuses most claims itself, before they reach the cluster.
//!
//! Both are kept in memory, so a restart discards them. The opens that clients have lost are recorded
//! elsewhere, in [`cluster::history`].

use std::collections::VecDeque;
use std::sync::Arc;

use cluster::raft::AppliedEntry;
use parking_lot::Mutex;
use proto::pb::ops::v1::{Found, ReclaimAttempt};
use statedb::{CloseReason, DurableFileId, Open, Subject, TransitionKind};
use support::os::unix_ms;

/// How many entries of each kind are retained. They take a few megabytes.
const KEPT_MAX: usize = 16_384;

/// The maximum total length of the paths in the retained closed opens, in bytes.
const PATH_BYTES_MAX: usize = 4 * 1024 * 1024;

/// Classifies the state in which a reclaim attempt found its open.
pub(crate) fn found(open: Option<&Open>) -> Found {
    match open {
        None => Found::Nothing,
        Some(open) if open.deadline().is_some() => Found::Reclaimable,
        Some(_) => Found::Connected,
    }
}

/// An open that was closed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Closed {
    /// The id of the open.
    pub open: DurableFileId,
    /// The reason why the open was closed. It is `None` in two cases: the client closed the open itself, or
    /// the open did not survive a disconnect.
    pub reason: Option<CloseReason>,
    /// The open's share, path, user and client.
    pub subject: Subject,
    /// When the open was closed, as Unix time in milliseconds.
    pub unix_ms: u64,
}

/// The recent history of individual opens.
#[derive(Debug, Default)]
pub struct OpenHistory(Mutex<Kept>);

#[derive(Debug, Default)]
struct Kept {
    closed: VecDeque<Closed>,
    /// The total length of the paths in `closed`, in bytes.
    path_bytes: usize,
    asked: VecDeque<Asked>,
}

/// An attempt to reclaim an open at this node.
#[derive(Debug)]
struct Asked {
    open: DurableFileId,
    attempt: ReclaimAttempt,
}

impl OpenHistory {
    /// Records each open that was closed normally in `entries`. An open that was closed with a
    /// [`CloseReason`] is skipped, because the replicated history records it.
    pub(crate) fn apply(&self, entries: &[AppliedEntry]) {
        let closed = entries.iter().flat_map(|entry| {
            entry.transitions.iter().filter_map(|transition| match transition.kind {
                TransitionKind::Closed { reason: None, .. } => Some(Closed {
                    open: transition.open,
                    reason: None,
                    subject: transition.subject.clone(),
                    unix_ms: entry.unix_ms,
                }),
                TransitionKind::Closed { .. }
                | TransitionKind::Orphaned { .. }
                | TransitionKind::Disconnected { .. }
                | TransitionKind::ClaimedAhead
                | TransitionKind::Claimed
                | TransitionKind::Reclaimed { .. } => None,
            })
        });
        self.closed(closed);
    }

    /// Adds entries to the list of closed opens. This list also holds the opens that this node granted
    /// without protection.
    pub(crate) fn closed(&self, closed: impl Iterator<Item = Closed>) {
        let mut closed = closed.peekable();
        if closed.peek().is_none() {
            return;
        }
        let mut kept = self.0.lock();
        for closed in closed {
            kept.path_bytes += closed.subject.path.len();
            kept.closed.push_back(closed);
        }
        while (kept.closed.len() > KEPT_MAX || kept.path_bytes > PATH_BYTES_MAX)
            && let Some(oldest) = kept.closed.pop_front()
        {
            kept.path_bytes -= oldest.subject.path.len();
        }
    }

    /// Records a reclaim attempt.
    pub(crate) fn asked(&self, open: DurableFileId, client_address: &Arc<str>, found: Found) {
        let client_address = client_address.to_string();
        let attempt = ReclaimAttempt { client_address, found: found.into(), unix_ms: unix_ms() };
        let mut kept = self.0.lock();
        if kept.asked.len() >= KEPT_MAX {
            kept.asked.pop_front();
        }
        kept.asked.push_back(Asked { open, attempt });
    }

    /// Returns the most recent close of an open, or `None` if the history no longer has it.
    #[must_use]
    pub fn close_of(&self, open: DurableFileId) -> Option<Closed> {
        self.0.lock().closed.iter().rev().find(|closed| closed.open == open).cloned()
    }

    /// The reclaim attempts for an open at this node, in order.
    #[must_use]
    pub fn asked_for(&self, open: DurableFileId) -> Vec<ReclaimAttempt> {
        let kept = self.0.lock();
        kept.asked.iter().filter(|asked| asked.open == open).map(|asked| asked.attempt.clone()).collect()
    }
}

#[cfg(test)]
mod tests {
    use statedb::fixtures;

    use super::*;

    fn closed(open: u64) -> Closed {
        let subject = Subject::from(&fixtures::description(open));
        Closed { open: DurableFileId(open), reason: None, subject, unix_ms: open }
    }

    #[test]
    fn only_the_newest_entries_are_kept() {
        let history = OpenHistory::default();
        let all = KEPT_MAX as u64 + 10;
        history.closed((0..all).map(closed));
        assert_eq!(history.close_of(DurableFileId(9)), None);
        assert_eq!(history.close_of(DurableFileId(10)), Some(closed(10)));
        history.closed([Closed { unix_ms: all, ..closed(10) }].into_iter());
        assert_eq!(history.close_of(DurableFileId(10)).map(|closed| closed.unix_ms), Some(all));

        let client = "192.0.2.7".into();
        (0..all).for_each(|open| history.asked(DurableFileId(open), &client, Found::Nothing));
        assert_eq!(history.asked_for(DurableFileId(9)), []);
        history.asked(DurableFileId(11), &client, Found::Reclaimable);
        let found: Vec<_> = history.asked_for(DurableFileId(11)).iter().map(|asked| asked.found()).collect();
        assert_eq!(found, [Found::Nothing, Found::Reclaimable]);
        let kept = history.0.lock();
        assert_eq!((kept.closed.len(), kept.asked.len()), (KEPT_MAX, KEPT_MAX));
    }
}
