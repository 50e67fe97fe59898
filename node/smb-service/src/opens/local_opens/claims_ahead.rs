//! Claims all of a client's orphans at its first reclaim, so that its later reclaims do not have to wait for
//! a commit.
//!
//! An open that is *claimed ahead* counts as connected in the cluster, but is still disconnected in Samba's
//! records. An ordinary reclaim passes through the same state for a moment after its claim. In this state the
//! open has one owner, and its timeout does not run.
//!
//! If the client does not ask for such an open, the sidecar *gives back* this *advance claim*: it disconnects
//! the open, as if the client had reclaimed it and had lost its connection again. That happens
//!
//! - before any other request about the open's file ([`LocalOpens::lock_file`]), so the rules for
//!   disconnected opens apply to that request;
//! - when the client has stopped reclaiming;
//! - before this node releases the share;
//! - after a restart of the sidecar ([`LocalOpens::return_earlier_claims`]).
//!
//! Only separate servers claim ahead. In a Samba cluster, another node could use the file without asking
//! this sidecar, and each reclaim has to commit its share modes anyway.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use cluster::proposer::RequestError;
use cluster::replica::Replica;
use futures::{StreamExt, stream};
use parking_lot::Mutex;
use samba::records::{Holder, OpenGlobal, SharedRecord};
use statedb::{
    ClientGuid, DurableFileId, FileKey, Millis, Open, OpenDescription, Outcome, Request, ShareName, State,
};
use support::{os, tasks};
use tokio::sync::{Mutex as AsyncMutex, OwnedMutexGuard};
use tokio::time::sleep;

use super::{LocalOpen, LocalOpens, UNKNOWN_PROCESS, opens_sharing, propose_and_apply};

/// A client's orphans in a share are claimed ahead only if there are at least this many. With fewer, claiming
/// ahead would save only a few milliseconds, which is not worth restarting the timeouts of opens that the
/// client may not want.
const ORPHANS_MIN: usize = 16;

/// How many opens one log entry claims. All other requests wait while the entry is applied.
const OPENS_PER_ENTRY: usize = 1024;

/// A client is assumed to have stopped reclaiming if this much time passes in which it uses none of its
/// advance claims. The timeout has to outlast a pause on a busy node. It also has to be short, because an
/// open cannot expire while it has an unused claim.
const IDLE_TIMEOUT: Duration = Duration::from_secs(5);

/// The maximum number of unused claims that are given back concurrently. Concurrent requests are cheaper,
/// because they share a sync of the log. Without a limit, however, thousands of these requests could queue
/// ahead of other clients' requests.
const RETURN_CONCURRENCY: usize = 64;

type OrphansByClient = BTreeMap<ClientGuid, Vec<DurableFileId>>;

/// Tracks the opens that this node has claimed in advance, and that their clients have not asked for yet.
#[derive(Debug, Default)]
pub(super) struct ClaimsAhead {
    /// The unused claim for each file. An entry is added or removed only while its file is locked.
    unused: Mutex<BTreeMap<FileKey, UnusedClaim>>,
    /// The orphans of clients that have not reconnected yet. Each share's list is built only once, because a
    /// share gains no new orphans while this node serves it.
    orphans: AsyncMutex<BTreeMap<ShareName, OrphansByClient>>,
}

#[derive(Debug)]
struct UnusedClaim {
    open: DurableFileId,
    share: ShareName,
    /// How much of the open's timeout was left when it was claimed.
    left: Millis,
    /// A flag that is set whenever the client uses one of its claims, to postpone the idle timeout.
    is_client_active: Arc<AtomicBool>,
}

impl LocalOpens {
    /// Claims all other orphans that have the same client and share as `first`.
    pub(crate) async fn claim_ahead(self: &Arc<Self>, first: &OpenDescription) -> Result<(), RequestError> {
        if !self.smbd.topology.may_claim_ahead() || !is_worthwhile(&self.replica) {
            return Ok(());
        }
        let mut files = Vec::new();
        let is_client_active = Arc::default();
        for orphans in self.take_orphans_of_client(first).await.chunks(OPENS_PER_ENTRY) {
            files.extend(self.claim_together(first, orphans, &is_client_active).await?);
        }
        if !files.is_empty() {
            let returning = Arc::clone(self).return_claims_when_idle(files, is_client_active);
            tasks::spawn("claims-ahead", self.proposer.ended().clone().run_until_cancelled_owned(returning));
        }
        Ok(())
    }

    async fn take_orphans_of_client(&self, first: &OpenDescription) -> Vec<DurableFileId> {
        let mut shares = self.claims_ahead.orphans.lock().await;
        if !shares.contains_key(&first.share) {
            let opens = self.replica.read(State::copy_opens);
            let share = first.share.clone();
            let orphans = os::run_blocking(move || orphans_by_client(opens.iter(), &share)).await;
            shares.insert(first.share.clone(), orphans);
        }
        shares
            .get_mut(&first.share)
            .and_then(|clients| clients.remove(&first.client_guid))
            .unwrap_or_default()
    }

    /// Claims orphans in one log entry, and returns the files of those that this node now owns.
    async fn claim_together(
        &self,
        first: &OpenDescription,
        orphans: &[DurableFileId],
        is_client_active: &Arc<AtomicBool>,
    ) -> Result<Vec<FileKey>, RequestError> {
        let mut opens = Vec::new();
        let mut files = Vec::new();
        let mut locks = Vec::new();
        for id in orphans {
            let Some((open, left)) = self.replica.read(|state| claimable(state, *id, first)) else {
                continue;
            };
            let file = open.description.file;
            // Skip the file if it is locked. The caller already holds a file lock, so waiting could deadlock.
            let Some(lock) = self.file_locks.try_lock(file) else { continue };
            // Add the open to the index before the commit, so that any change to its records waits for the
            // file's lock.
            let description = self.replica.verified(open).description;
            self.index().insert(LocalOpen::committed(description, None));
            let claim = UnusedClaim {
                open: *id,
                share: first.share.clone(),
                left,
                is_client_active: Arc::clone(is_client_active),
            };
            self.claims_ahead.unused.lock().insert(file, claim);
            opens.push(*id);
            files.push(file);
            locks.push(lock);
        }
        if opens.is_empty() {
            return Ok(files);
        }
        let request = Request::ClaimAhead { opens: opens.clone() };
        let outcome = propose_and_apply(&self.proposer, &self.replica, request).await?;
        if outcome != Outcome::Reclaimed {
            // The whole batch was rejected because one of its opens has been closed. The client's reclaims
            // will claim the remaining opens one by one.
            for file in files.drain(..) {
                self.claims_ahead.unused.lock().remove(&file);
            }
            self.forget_moved(opens.into_iter());
        }
        Ok(files)
    }

    fn is_claimed_ahead(&self, open: &OpenDescription) -> bool {
        let unused = self.claims_ahead.unused.lock();
        unused.get(&open.file).is_some_and(|claim| claim.open == open.durable_file_id)
    }

    /// Locks a file for the reclaim of the open `id`. Unlike [`Self::lock_file`], this keeps an advance claim
    /// on that open, provided that the open can still be reclaimed.
    pub(crate) async fn lock_file_to_claim(&self, file: FileKey, id: DurableFileId) -> OwnedMutexGuard<()> {
        let in_order = self.wait_for_file(file).await;
        let is_usable = self.replica.read(|state| {
            state.open(id).is_some_and(|open| {
                open.connected_through() == Some(self.proposer.owner())
                    && is_intact(&open.description)
                    && self.is_claimed_ahead(&open.description)
            })
        });
        if is_usable { in_order } else { self.return_claim(file, in_order).await }
    }

    /// Consumes the advance claim on a file's open, after [`Self::lock_file_to_claim`] has locked the file.
    /// Returns how much of the open's timeout was left when it was claimed, or `None` if there is no such
    /// claim.
    pub(crate) fn use_claim(&self, file: FileKey) -> Option<Millis> {
        let claim = self.claims_ahead.unused.lock().remove(&file)?;
        claim.is_client_active.store(true, Ordering::Relaxed);
        Some(claim.left)
    }

    /// Gives back the unused advance claim on a file's open, if there is one, by disconnecting the open in
    /// the cluster. `in_order` is the file's lock, which is returned after the commit.
    pub(super) async fn return_claim(
        &self,
        file: FileKey,
        in_order: OwnedMutexGuard<()>,
    ) -> OwnedMutexGuard<()> {
        let Some(claim) = self.claims_ahead.unused.lock().remove(&file) else { return in_order };
        let proposer = Arc::clone(&self.proposer);
        let replica = self.replica.clone();
        // Use a separate task, so that the file stays locked until the commit even if the caller is
        // cancelled.
        let returning = tasks::spawn("return-claim", async move {
            // An error can be ignored. It means either that the incarnation has ended, or that the sidecar is
            // exiting. In the second case, the sidecar gives the claim back after its restart.
            let _ = propose_and_apply(&proposer, &replica, Request::Disconnect(claim.open)).await;
            in_order
        });
        // The task can fail only while the sidecar is shutting down. In that case, just wait for the exit.
        let Ok(in_order) = returning.await else { return std::future::pending().await };
        self.forget_moved([claim.open].into_iter());
        in_order
    }

    async fn return_claims(&self, files: Vec<FileKey>) {
        let return_one = |file| async move { drop(self.lock_file(file).await) };
        stream::iter(files).for_each_concurrent(RETURN_CONCURRENCY, return_one).await;
    }

    async fn return_claims_when_idle(
        self: Arc<Self>,
        mut files: Vec<FileKey>,
        is_client_active: Arc<AtomicBool>,
    ) {
        sleep(IDLE_TIMEOUT).await;
        while is_client_active.swap(false, Ordering::Relaxed) {
            sleep(IDLE_TIMEOUT).await;
        }
        // Give back only the claims that this timer was started for. After another failover, a file may have
        // a newer claim with its own timer.
        let is_own = |claim: &UnusedClaim| Arc::ptr_eq(&claim.is_client_active, &is_client_active);
        files.retain(|file| self.claims_ahead.unused.lock().get(file).is_some_and(is_own));
        self.return_claims(files).await;
    }

    /// Returns the files of the orphans that share `record`. These files are locked while the record changes,
    /// so that an orphan cannot be claimed ahead while it is being purged.
    pub(super) fn files_of_orphans(&self, record: SharedRecord) -> BTreeSet<FileKey> {
        if !self.smbd.topology.may_claim_ahead() {
            return BTreeSet::new();
        }
        self.replica.read(|state| {
            let orphans =
                opens_sharing(state, self.replica.id(), record).filter(|open| open.holder().is_none());
            orphans.map(|open| open.description.file).collect()
        })
    }

    /// Gives back all unused claims in a share. The cluster counts claimed opens as connected, and does not
    /// release a share that has connected opens.
    pub(crate) async fn return_claims_in(&self, share: &ShareName) {
        self.claims_ahead.orphans.lock().await.remove(share);
        // Repeat until no claim is left, because the sidecar may still be claiming further batches for a
        // process that has just died.
        loop {
            let files: Vec<_> = {
                let unused = self.claims_ahead.unused.lock();
                unused.iter().filter(|(_, claim)| claim.share == *share).map(|(file, _)| *file).collect()
            };
            if files.is_empty() {
                return;
            }
            self.return_claims(files).await;
        }
    }

    /// Gives back the advance claims that were still unused when this sidecar restarted. `records` holds
    /// Samba's record of each open that, according to the cluster, is connected through this node.
    pub(crate) async fn return_earlier_claims(&self, records: &[OpenGlobal]) {
        if !self.smbd.topology.may_claim_ahead() {
            return;
        }
        let unused = records.iter().filter(|record| record.holder() == Holder::Disconnected);
        let unused: Vec<_> = unused.map(|record| record.open_persistent_id).collect();
        let return_one = |id| async move {
            let Some((local, _in_order)) = self.lock_open(id).await else { return };
            // Give the claim back only if the open's process is still unknown. A known process means that the
            // client has claimed the open since `records` was read.
            if local.process == Some(UNKNOWN_PROCESS)
                && let Ok((log_id, _)) = self.proposer.propose(Request::Disconnect(id)).await
            {
                self.index().set_disconnected(id);
                self.replica.applied_through(log_id.index).await;
                self.forget_moved([id].into_iter());
            }
        };
        stream::iter(unused).for_each_concurrent(RETURN_CONCURRENCY, return_one).await;
    }
}

fn is_worthwhile(replica: &Replica) -> bool {
    replica.read(State::disconnected_len) >= ORPHANS_MIN
}

fn orphans_by_client<'a>(opens: impl Iterator<Item = &'a Open>, share: &ShareName) -> OrphansByClient {
    let mut clients = OrphansByClient::new();
    for open in opens.filter(|open| open.holder().is_none() && open.description.share == *share) {
        clients.entry(open.description.client_guid).or_default().push(open.description.durable_file_id);
    }
    clients.retain(|_, orphans| orphans.len() >= ORPHANS_MIN);
    clients
}

/// Returns the orphan `id` and its remaining timeout, if it may be claimed together with `first`. Files with
/// several opens are excluded, because reclaiming one open would give back the claims on the others.
fn claimable(state: &State, id: DurableFileId, first: &OpenDescription) -> Option<(Open, Millis)> {
    let open = state.open(id).filter(|open| open.holder().is_none())?;
    let deadline = open.deadline().filter(|deadline| *deadline > state.now())?;
    let description = &open.description;
    let is_claimable = description.durable_owner == first.durable_owner
        && is_intact(description)
        // Exclude an open that has no `file_state`. Without a `file_state`, the reclaim needs the open's
        // original deadline to check whether the file has changed. Claiming the open ahead would discard that
        // deadline.
        && description.file_state.is_some()
        && state.delete_pending(description.file).is_none()
        && !description.is_only_listed()
        && state.opens_of_same_file(description).nth(1).is_none();
    is_claimable.then(|| (open.clone(), deadline.since(state.now())))
}

/// Whether the cluster would accept an ordinary claim of this open.
fn is_intact(open: &OpenDescription) -> bool {
    open.outlives_its_connection() && open.file_state.is_none_or(|known| known.loss().is_none())
}
