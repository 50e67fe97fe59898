//! Counts the conflicting requests for files that several clients use. If a reclaim is refused, the counts
//! show whether another client may have opened the file in the meantime, which would justify the refusal.

use std::{
    sync::atomic::{AtomicU64, Ordering},
    time::Instant,
};

use super::{
    excuse::Excuse,
    oracle::{History, is_gone},
    shared_state::{Connected, Interrupted, SharedState, answer},
    storage::Changes,
};
use harness::smb_client::Opened;

/// Counts the *visits* to a file. A visit is a request that conflicts with an open that another client holds
/// on that file.
#[derive(Debug, Default)]
pub(super) struct Visits {
    begun: AtomicU64,
    ended: AtomicU64,
}

impl Visits {
    /// Counts a request. Call this before sending the request, and drop the result once the response has
    /// arrived or can no longer arrive.
    pub(super) fn begin(&self) -> Visit<'_> {
        self.begun.fetch_add(1, Ordering::SeqCst);
        Visit(self)
    }

    /// How many requests have ended.
    pub(super) fn ended(&self) -> u64 {
        self.ended.load(Ordering::SeqCst)
    }

    /// Whether the file has been free of conflicting requests since an earlier call to [`Self::ended`]: none
    /// was in flight then, and none has begun since. `ended` is the result of that call.
    pub(super) fn none_since(&self, ended: u64) -> bool {
        self.begun.load(Ordering::SeqCst) == ended
    }
}

/// A request in flight. It ends when this is dropped.
pub(super) struct Visit<'a>(&'a Visits);

impl Drop for Visit<'_> {
    fn drop(&mut self) {
        self.0.ended.fetch_add(1, Ordering::SeqCst);
    }
}

/// An open of a file that other clients also try to open.
#[derive(Debug)]
pub(super) struct ContestedOpen {
    pub(super) open: Opened,
    pub(super) id: u64,
    pub(super) history: History,
    /// The number of conflicting requests ([`Visits`]) that are known to have ended before this open was
    /// granted. If more requests than this have begun, one of them may have made the server discard this
    /// open.
    pub(super) visits_before: u64,
    pub(super) changes: Changes,
    pub(super) node: usize,
    pub(super) confirmed: Instant,
}

impl ContestedOpen {
    /// Reclaims the open on a new connection, records the result, and returns whether the reclaim succeeded.
    /// The server may legitimately refuse if another client may have opened the file in the meantime, or if
    /// unsynced changes to the file may have been lost.
    pub(super) async fn claim(
        &mut self,
        shared: &SharedState,
        connected: &Connected,
        visits: &Visits,
    ) -> Result<bool, Interrupted> {
        let oracle = &shared.oracle;
        let node = self.node;
        let confirmed = self.confirmed;
        match answer(connected.tree.create(self.open.reconnect_request()).await)? {
            Ok(open) => {
                self.history.note(format!("reclaimed at node {}: {}", connected.node, open.lease_state()));
                oracle.reclaimed(node, confirmed);
                self.open = open;
                self.changes.reclaimed();
                self.node = connected.node;
                self.confirmed = Instant::now();
                Ok(true)
            }
            Err(err) => {
                self.history.note(format!("node {}: {err}", connected.node));
                let intruder = (!visits.none_since(self.visits_before)).then_some(Excuse::Intruder);
                let excuse = intruder.or(oracle.excuse_for(&self.changes, (node, confirmed), confirmed));
                match excuse.filter(|_| is_gone(&err)) {
                    Some(excuse) => oracle.excused(node, confirmed, excuse),
                    None => {
                        oracle.lost(node, confirmed, format!("{}: {err}", self.open.path()), &self.history)
                    }
                }
                Ok(false)
            }
        }
    }
}
