//! Makes a returning client wait until its previous process has disconnected its opens.
//!
//! When a connection breaks, the client reconnects at once to the same node, where a new `smbd` process
//! serves it. The new process may look for the open before the old process has disconnected it. `smbd` would
//! then respond that there is no such open, and the client would give up its handle. So the new process asks
//! the sidecar before it reads the open's record ([`shim_protocol::Request::Look`]). This module delays the
//! reply until the old process has disconnected the open.
//!
//! Under CTDB the shim also asks about opens of other nodes (`ctdb::open_lookup`).
//!
//! # What must stay true
//!
//! - A reclaim never waits for the old process to give up an open while that process still has its client.
//!   The open is then in use, so `smbd` is right to refuse the claim.
//! - If the old process has disconnected the open because of a LOGOFF, the wait ends at that process's next
//!   request, which proves that it has stored the open's record.
//! - The waiting process holds no lock that the old process needs: the shim never asks while holding a lock.

use statedb::DurableFileId;
use tokio::time::sleep;

use super::Capture;
use crate::CLIENT_POLL_INTERVAL;
use crate::opens::orphans::progress::Reconciled;

impl Capture {
    /// Waits until the process that served an open has disconnected it. Returns at once if that process is
    /// `requester`, or still has a client. The caller needs a timeout.
    pub(crate) async fn wait_for_previous_process(
        &self,
        id: DurableFileId,
        requester: u32,
        reconciled: &Reconciled,
    ) {
        let mut leaving = None;
        while let Some(process) = self.served_by(id).filter(|process| *process != requester) {
            // Stop waiting if the process still has its client. Each process is checked only once, because a
            // process that has lost its client never gets a new connection.
            if leaving != Some(process) && !self.opens.smbd.host.has_lost_client(process).await {
                return;
            }
            leaving = Some(process);
            sleep(CLIENT_POLL_INTERVAL).await;
        }
        // Also wait until the previous process has stored the open's record as disconnected. If the process
        // is killed before that, `process_ended` tells the reconciler to rewrite the record.
        while self.last_disconnected.lock().values().any(|last| *last == Some(id)) {
            sleep(CLIENT_POLL_INTERVAL).await;
        }
        // Wait for the reconciler, in case it has to rewrite or remove the record.
        reconciled.placed(id, self.record_changed_at(id)).await;
    }

    fn served_by(&self, id: DurableFileId) -> Option<u32> {
        self.opens.index().get(id).and_then(|local| local.process)
    }

    /// Returns the log index that the reconciler must reach before `smbd` may read an open's record. For a
    /// closed open, whose record may have to be removed, this is the last applied index. For any other open,
    /// it is [`Self::dead_process_index`].
    fn record_changed_at(&self, id: DurableFileId) -> u64 {
        let applied = self.opens.replica.read(|state| match state.open(id) {
            Some(_) => None,
            None => state.applied().map(|log_id| log_id.index),
        });
        applied.unwrap_or_else(|| self.dead_process_index())
    }
}
