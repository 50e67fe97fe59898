//! Completes the deletions of delete-on-close opens that have ended without their clients.
//!
//! Such an open has expired, was purged, or could not survive the death of its process. Samba does not delete
//! the file then, so the cluster remembers it ([`statedb::DeletePending`]). When the
//! deletion is due at this node, the main process of `smbd` forks a *deleter* process. The deleter asks this
//! module which files to delete, one at a time.
//!
//! # What must stay true
//!
//! - The sidecar never touches the file. The deleter checks that the file is still the same, and has not
//!   changed since the client last knew its state.
//! - A deletion stays within its share, as this node's `smbd` has configured it.
//! - A pending deletion never removes data that a client saves later: the client's CREATE either fails or
//!   cancels the deletion.
//! - A deletion that hangs blocks neither other files nor clients.
//!
//! Limit: a file is not deleted if the user who requested the deletion is unknown on this node, if that user
//! lacks permission to delete it, or if the storage is not mounted. An attempt to open the file for writing
//! cancels the deletion, even if Samba then refuses the open.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use cluster::net::audit;
use cluster::proposer::RequestError;
use cluster::raft::StateChange;
use parking_lot::Mutex;
use samba::OpenImage;
use samba::records::file_key;
use shim_protocol::paths::OUTSIDE_SHARE;
use shim_protocol::{Deleted, Deletion, Reply};
use statedb::{DeletePending, DeleteState, FileKey, Outcome, Request, ShareName};
use support::error_chain::chain;
use support::tasks;
use tokio::sync::broadcast::error::RecvError;
use tokio::time::{Instant, sleep, timeout};
use tracing::{debug, error, info, warn};

use super::databases::with_databases;
use super::examinations::Examinations;
use crate::CLIENT_POLL_INTERVAL;
use crate::opens::local_opens::LocalOpens;
use crate::process::file_state;
use crate::process::processes::is_ending_or_killed;

/// A deleter (an `smbd` process forked to complete pending deletions) counts as hung if it takes longer than
/// this for one file. Clients then stop waiting for that file, and a new deleter is started for the remaining
/// files.
const DELETER_TIMEOUT: Duration = Duration::from_millis(500);

/// The maximum number of hung deleters. It is limited because each deleter is an `smbd` process.
const HANGING_MAX: usize = 32;

/// How long a client's first open waits for the pending deletions in its share. After the timeout, the client
/// proceeds, but cannot open the files that are still to be deleted.
const FIRST_OPEN_TIMEOUT: Duration = Duration::from_secs(3);

/// The pause before a deleter is requested again, and before a file that is in use is retried.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// How often deletions in progress are polled.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Completes the pending file deletions that are assigned to this node.
#[derive(Debug)]
pub(crate) struct Deletions {
    opens: Arc<LocalOpens>,
    pub(crate) examinations: Arc<Examinations>,
    work: Mutex<Work>,
}

#[derive(Debug, Default)]
struct Work {
    /// The deletions that this node has to complete.
    jobs: BTreeMap<FileKey, Job>,
    /// The time at which the sidecar asked `smbd` for a new deleter. It is reset to `None` when a deleter
    /// asks for a file.
    requested_at: Option<Instant>,
    /// The time at which a deleter was last given a file to delete.
    progress_at: Option<Instant>,
}

#[derive(Debug)]
struct Job {
    share: ShareName,
    step: Step,
    /// Whether the deletion is retried when a client enters the share, if the storage is not mounted.
    waits_for_mount: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Step {
    Queued,
    Running {
        deleter: u32,
        since: Instant,
    },
    InUse {
        since: Instant,
    },
    NotMounted,
    /// The attempt to delete the file is over, and its result is being committed.
    Ended,
}

impl Job {
    fn hangs(&self) -> bool {
        matches!(self.step, Step::Running { since, .. } if since.elapsed() >= DELETER_TIMEOUT)
    }
}

impl Deletions {
    /// Starts the task that follows the replicated state until the incarnation is over.
    pub(crate) fn start(opens: Arc<LocalOpens>) -> Arc<Self> {
        let examinations = Examinations::start(Arc::clone(&opens));
        let deletions = Arc::new(Self { opens, examinations, work: Mutex::default() });
        let this = Arc::clone(&deletions);
        let ended = deletions.opens.proposer.ended().clone();
        tasks::spawn("deletions", async move { ended.run_until_cancelled(this.run()).await });
        deletions
    }

    async fn run(&self) {
        let mut changes = self.opens.replica.state_changes();
        loop {
            for file in self.refresh() {
                error!(%file, "smbd-deleter has died during a pending delete-on-close; if the file still exists, delete it by hand");
                let _ = self.opens.proposer.propose(Request::FileDeleted(file)).await;
            }
            sleep(POLL_INTERVAL).await;
            while self.work.lock().jobs.is_empty() {
                match changes.recv().await.as_deref() {
                    Ok(StateChange::Applied { changes, .. }) if changes.deletes.is_empty() => {}
                    Err(RecvError::Closed) => return,
                    _ => break,
                }
            }
        }
    }

    /// Compares the jobs with the replicated state, and requests a deleter if one is needed. Returns the
    /// files whose deleters have died.
    fn refresh(&self) -> Vec<FileKey> {
        self.follow_state();
        let mut work = self.work.lock();
        let mut abandoned = Vec::new();
        for (file, job) in &mut work.jobs {
            match job.step {
                Step::Running { deleter, .. } if is_ending_or_killed(deleter) => {
                    job.step = Step::Ended;
                    abandoned.push(*file);
                }
                Step::InUse { since } if since.elapsed() >= RETRY_INTERVAL => job.step = Step::Queued,
                _ => {}
            }
        }
        let is_within = |at: Option<Instant>, time| at.is_some_and(|at| at.elapsed() < time);
        if work.jobs.values().any(|job| job.step == Step::Queued)
            && work.jobs.values().filter(|job| job.hangs()).count() < HANGING_MAX
            && !is_within(work.progress_at, DELETER_TIMEOUT)
            && !is_within(work.requested_at, RETRY_INTERVAL)
        {
            work.requested_at = Some(Instant::now());
            self.opens.key_filter.page().want_deleter();
        }
        abandoned
    }

    fn follow_state(&self) {
        let due_here = DeleteState::Due(Some(self.opens.proposer.owner()));
        let mut work = self.work.lock();
        let pending: BTreeMap<_, _> = self.opens.replica.read(|state| {
            self.opens.key_filter.follow_deletions(state);
            state
                .deletes_pending()
                .map(|(file, pending)| (file, (pending.state == due_here).then(|| pending.share.clone())))
                .collect()
        });
        work.jobs.retain(|file, _| pending.get(file).is_some_and(Option::is_some));
        // If one node at a time serves a share, its storage may arrive only with the first client.
        let waits_for_mount = !self.opens.smbd.topology.shares_opens();
        for (file, share) in pending.into_iter().filter_map(|(file, share)| Some((file, share?))) {
            work.jobs.entry(file).or_insert(Job { share, step: Step::Queued, waits_for_mount });
        }
    }

    /// Records that a client has entered a share. The storage should now be mounted, so the share's deletions
    /// get a final attempt.
    pub(crate) fn note_entry(&self, share: &ShareName) {
        self.follow_state();
        for job in self.work.lock().jobs.values_mut().filter(|job| job.share == *share) {
            job.waits_for_mount = false;
            if job.step == Step::NotMounted {
                job.step = Step::Queued;
            }
        }
    }

    /// Waits until the pending deletions in `share` are done, but at most for `FIRST_OPEN_TIMEOUT`. A client
    /// has just entered that share. Does not wait for a deletion that hangs, whose file is in use, or whose
    /// file system is not mounted.
    pub(crate) async fn finish_in(&self, share: &ShareName) {
        self.note_entry(share);
        let is_in_progress =
            |job: &Job| !job.hangs() && !matches!(job.step, Step::InUse { .. } | Step::NotMounted);
        let is_busy = || self.work.lock().jobs.values().any(|job| job.share == *share && is_in_progress(job));
        let finished = async {
            while is_busy() {
                sleep(CLIENT_POLL_INTERVAL).await;
            }
        };
        if timeout(FIRST_OPEN_TIMEOUT, finished).await.is_err() {
            warn!(%share, "admitting an open with delete-on-close still pending in the share; those files give STATUS_DELETE_PENDING");
        }
    }

    /// Assigns the next queued deletion to the process `deleter`, and returns its instructions. Returns
    /// [`Reply::Proceed`] if no deletion is queued. Examinations come first.
    pub(crate) async fn next(&self, deleter: u32) -> Reply {
        if let Some(examination) = self.examinations.next(deleter) {
            return examination;
        }
        loop {
            let next = {
                let mut work = self.work.lock();
                let next =
                    work.jobs.iter_mut().find(|(_, job)| job.step == Step::Queued).map(|(file, job)| {
                        job.step = Step::Running { deleter, since: Instant::now() };
                        *file
                    });
                work.requested_at = None;
                work.progress_at = next.map(|_| Instant::now());
                next
            };
            let Some(file) = next else { return Reply::Proceed };
            let opens = &self.opens;
            self.examinations.finish_of(file).await;
            let pending = opens.replica.read(|state| {
                let mut pending = state.delete_pending(file)?.clone();
                let to_compare = |known| state.to_compare(opens.replica.id(), file, None, known);
                pending.file_state = pending.file_state.map(to_compare);
                Some(pending)
            });
            let Some(pending) = pending else { continue };
            if !opens.replica.authenticator().accepts_deletion(file, &pending) {
                self.discard(file).await;
                continue;
            }
            let deletion = match describe(file, &pending) {
                Ok(deletion) => Deletion { share: opens.smbd.shares.spelling(&deletion.share), ..deletion },
                Err(result) => {
                    let _ = self.ended(file, result, 0).await;
                    continue;
                }
            };
            // Before the file is deleted, remove the records that the dead process left for it. Otherwise a
            // new file with the same inode would inherit them, and even a stale lock keeps smbd from granting
            // oplocks. Catch up with the log before the removal, so that the entry of a newly granted open is
            // not mistaken for a stale entry.
            opens.replica.caught_up().await;
            let cleaned = with_databases(&opens.smbd, &opens.replica, &opens.key_filter, move |databases| {
                databases.remove_stale_entries(file)
            });
            if let Some(Err(error)) = cleaned.await {
                debug!(%file, error = %chain(&error), "cannot clean up the records of a file to be deleted");
            }
            if let Some(job) = self.work.lock().jobs.get_mut(&file) {
                job.step = Step::Running { deleter, since: Instant::now() };
            }
            return Reply::Delete(Box::new(deletion));
        }
    }

    /// Handles [`shim_protocol::Request::Deleting`].
    pub(crate) async fn confirm(&self, file: FileKey) -> Reply {
        // The writer may have been a client of another node.
        self.opens.replica.caught_up().await;
        let holds = |pending: &DeletePending| {
            pending.state == DeleteState::Due(Some(self.opens.proposer.owner())) && !pending.is_outdated()
        };
        match self.opens.replica.read(|state| state.delete_pending(file).is_some_and(holds)) {
            true => Reply::Proceed,
            false => Reply::Skip,
        }
    }

    /// Drops a pending deletion that has failed authentication. Unlike the other failures, this is logged
    /// without the advice to delete the file by hand, because the deletion may be forged.
    async fn discard(&self, file: FileKey) {
        warn!(%file, "skipping a pending deletion that is not authenticated");
        self.work.lock().jobs.entry(file).and_modify(|job| job.step = Step::Ended);
        // Errors are ignored, because they mean that the incarnation has ended.
        let _ = self.opens.proposer.propose(Request::FileDeleted(file)).await;
    }

    /// Handles the result of a deletion. `status` is the NTSTATUS with which Samba has refused it.
    pub(crate) async fn ended(
        &self,
        file: FileKey,
        result: Deleted,
        status: u32,
    ) -> Result<(), RequestError> {
        let pending = self.opens.replica.read(|state| state.delete_pending(file).cloned());
        let step = self.work.lock().jobs.get_mut(&file).map(|job| {
            job.step = match result {
                Deleted::InUse => Step::InUse { since: Instant::now() },
                Deleted::NotMounted if job.waits_for_mount => Step::NotMounted,
                _ => Step::Ended,
            };
            job.step
        });
        let (Some(DeletePending { share, path, .. }), Some(Step::Ended)) = (pending, step) else {
            return Ok(());
        };
        match result {
            Deleted::Done if status != 0 => {
                info!(%file, %share, %path, "left the delete-on-close of a lost handle to Samba: the file is marked for deletion at its last CLOSE")
            }
            Deleted::Done => {
                info!(%file, %share, %path, "completed the delete-on-close of a lost handle")
            }
            Deleted::Missing => debug!(%file, %share, %path, "a file to be deleted no longer exists"),
            Deleted::Changed => {
                info!(%file, %share, %path, "cancelled the delete-on-close of a lost handle: the file may have been changed afterwards")
            }
            Deleted::NotMounted => {
                error!(%file, %share, %path, "cannot complete the delete-on-close of a lost handle: the share's storage is not mounted here, or has another device number; delete the file by hand");
            }
            Deleted::Failed if status == OUTSIDE_SHARE => {
                error!(target: audit::TARGET, %file, %share, %path, "refused a pending deletion outside its share: the share has another path here, or the record is forged");
            }
            Deleted::InUse | Deleted::Failed => {
                error!(%file, %share, %path, status = format!("{status:#010x}"), "cannot complete the delete-on-close of a lost handle: Samba has refused with this NTSTATUS; delete the file by hand");
            }
        }
        let (log_id, _) = self.opens.proposer.propose(Request::FileDeleted(file)).await?;
        self.opens.replica.applied_through(log_id.index).await;
        Ok(())
    }

    /// Decides whether a client may use this path to open a file that has a pending deletion. If the client
    /// is admitted with write access, the deletion is cancelled.
    pub(crate) async fn may_open(
        &self,
        file: FileKey,
        path: &[u8],
        may_write: bool,
    ) -> Result<bool, RequestError> {
        let name_of = |path: &[u8]| path.rsplit(|byte| *byte == b'/').next().map(<[u8]>::to_vec);
        let is_refused = self.opens.replica.read(|state| {
            // A pending deletion affects only one name of the file, so ignore it if the client uses another
            // hard link. Compare only the last path component, because the client may reach the same name
            // through another share.
            let pending = state
                .delete_pending(file)
                .filter(|pending| state.has_current_copy(self.opens.replica.id(), &pending.share))
                .filter(|pending| name_of(pending.path.as_bytes()) == name_of(path));
            pending.map(|_| state.is_delete_pending(file))
        });
        match is_refused {
            None => Ok(true),
            Some(false) if may_write => {
                let (_, outcome) = self.opens.proposer.propose(Request::KeepFile(file)).await?;
                Ok(outcome == Outcome::Updated)
            }
            Some(is_refused) => Ok(!is_refused && !may_write),
        }
    }
}

/// Builds the instructions for the deleter. If the deletion cannot be attempted, returns its final result as
/// the error.
fn describe(file: FileKey, pending: &DeletePending) -> Result<Deletion, Deleted> {
    if pending.is_outdated() {
        return Err(Deleted::Changed);
    }
    let image = OpenImage::decode(&pending.image).map_err(|_| Deleted::Failed)?;
    Ok(Deletion {
        share: pending.share.as_str().into(),
        directory: image.cookie().service_path.clone().into(),
        path: pending.path.as_bytes().into(),
        file: file_key(file),
        state: file_state::for_smbd(pending.file_state),
        owner: image.open_global().open_owner.to_string().into(),
        uid: image.entry().uid,
        groups: image.groups().map(Vec::from),
    })
}
