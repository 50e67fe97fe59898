//! A client machine with an ordinary workload: it opens files with all kinds of durability, changes, flushes,
//! locks, renames, closes and deletes them. After a lost connection it reconnects and reclaims everything.
//!
//! Several applications share the machine's session. Each application has one request in flight during normal
//! work, and a few while it reclaims its opens. After a fault, only these few requests have an unknown
//! result, and the test knows exactly which they are.

use std::{
    collections::VecDeque,
    sync::Arc,
    time::{Duration, Instant},
};

use futures::{FutureExt, StreamExt, future::join_all, stream};
use rand::{RngExt, SeedableRng, rngs::StdRng};
use tokio::time;

use super::{
    files::{KnownFile, Presence},
    handle::{Claim, Handle, Kind},
    oracle::ViolationKind,
    shared_state::{
        APPLICATIONS, Connected, Interrupted, Known, Phase, ReconnectingClient, SharedState, answer,
    },
};
use harness::smb_client::{Break, CreateRequest, NtStatus, ShareAccess};

/// How many reclaims one application has in flight at a time.
const PIPELINED: usize = 4;

/// The longest pause between two actions once an application holds all its opens, in milliseconds.
const PAUSE_MAX_MS: u64 = 60;

/// How long after a reclaim its lease break may come.
const BREAKS_WITHIN: Duration = Duration::from_millis(500);

/// How many closed files an application keeps. Beyond this number, it deletes the oldest.
const CLOSED_MAX: usize = 40;

/// The number of files in each share that several clients have open at the same time.
const SHARED_FILES: u64 = 10;

/// The names of the files that several clients have open at the same time.
pub(super) fn shared_files(share: &str) -> impl Iterator<Item = String> {
    (0..SHARED_FILES).map(move |number| shared_file(share, number))
}

fn shared_file(share: &str, number: u64) -> String {
    format!("{share}-common-{number}")
}

/// A client machine with an ordinary workload.
#[derive(Debug)]
pub(super) struct Worker {
    machine: ReconnectingClient,
    applications: Vec<Application>,
}

impl Worker {
    /// Creates a machine that holds at least `opens` opens, divided equally among its applications.
    pub(super) fn new(mut machine: ReconnectingClient, opens: usize) -> Self {
        let group = machine.share.clone();
        let applications = (0..APPLICATIONS)
            .map(|number| Application {
                client: machine.number,
                index: number,
                name: format!("client{}-{number}", machine.number),
                group: group.clone(),
                rng: StdRng::seed_from_u64(machine.rng.random()),
                opens: opens.div_ceil(APPLICATIONS),
                names_used: 0,
                handles: Vec::new(),
                closed: VecDeque::new(),
                unanswered: Vec::new(),
            })
            .collect();
        Self { machine, applications }
    }

    /// Works until the end of the test.
    pub(super) async fn run(mut self, shared: Arc<SharedState>) {
        while let Some(connected) = self.machine.connect(&shared).await {
            let number = self.machine.number;
            let work = async {
                let mut breaks = connected.session.breaks();
                let claims = self.applications.iter_mut().map(|app| app.claim_all(&shared, &connected));
                if join_all(claims).await.iter().any(Result::is_err) {
                    return;
                }
                shared.is_back(number);
                let checks = self.applications.iter_mut().map(|app| app.check_all(&shared, &connected));
                if join_all(checks).await.iter().any(Result::is_err) {
                    return;
                }
                // After any other fault, a busy writer must keep its lease, so its next reclaim has to
                // succeed.
                while shared.oracle.may_have_ended_every_smbd()
                    && let Some(notification) = breaks.next(BREAKS_WITHIN).await
                {
                    for app in &mut self.applications {
                        if app.close_in_doubt(&shared, &notification).await.is_err() {
                            return;
                        }
                    }
                }
                shared.client_state(number, |state| state.settled = true);
                loop {
                    let work = self.applications.iter_mut().map(|app| app.work(&shared, &connected));
                    if join_all(work).await.iter().any(Result::is_err) || shared.phase() == Phase::End {
                        return;
                    }
                    let mut known = Known::default();
                    self.applications.iter().for_each(|app| app.tell(&mut known));
                    shared.report_stopped(number, || known);
                    shared.phase_after(Phase::Still).await;
                    self.applications.iter_mut().for_each(Application::forget_the_deleted);
                }
            };
            let mut work = std::pin::pin!(work);
            tokio::select! {
                () = &mut work => {}
                () = shared.suspected(connected.node) => {
                    connected.session.drop_connection().await;
                    // Let the work finish, because each application has to record which of its requests went
                    // unanswered.
                    work.await;
                }
            }
            shared.is_lost(number);
            if shared.phase() == Phase::End {
                return;
            }
            // Check whether the session has ended, but do not wait for that. If a request has timed out, the
            // connection may still be open.
            let why = connected.session.ended().now_or_never();
            let why = why.unwrap_or_else(|| "a request timed out".to_owned());
            shared.oracle.note(format!("client {number} leaves node {}: {why}", connected.node));
            connected.session.drop_connection().await;
        }
    }
}

/// One application, with its opens and files.
#[derive(Debug)]
struct Application {
    /// The index of the client machine on which the application runs.
    client: usize,
    /// The application's index on its machine.
    index: usize,
    name: String,
    group: String,
    rng: StdRng,
    /// How many opens the application should hold.
    opens: usize,
    names_used: u64,
    handles: Vec<Handle>,
    /// The files that the application no longer has open.
    closed: VecDeque<KnownFile>,
    /// The files whose CREATE went unanswered. The server may have opened such a file without the client
    /// knowing.
    unanswered: Vec<Unanswered>,
}

/// A CREATE without an answer.
#[derive(Debug)]
struct Unanswered {
    /// The expected state of the file that the CREATE was to open.
    file: KnownFile,
    /// Whether the CREATE asked for the file to be deleted on close.
    deletes: bool,
}

impl Application {
    /// Returns a file name that has not been used before.
    fn new_name(&mut self) -> String {
        self.names_used += 1;
        format!("{}-{}", self.name, self.names_used)
    }

    /// Reclaims everything from the previous connection.
    async fn claim_all(&mut self, shared: &SharedState, connected: &Connected) -> Result<(), Interrupted> {
        let lost_at = shared.client_state(self.client, |state| state.lost_at).unwrap_or(connected.at);
        let claims = stream::iter(self.handles.drain(..))
            .map(async |mut handle| {
                let claim = handle.claim(shared, connected, lost_at).await;
                (handle, claim)
            })
            .buffer_unordered(PIPELINED)
            .collect::<Vec<_>>()
            .await;
        let mut interrupted = false;
        for (handle, claim) in claims {
            match claim {
                Ok(Claim::Held) => self.handles.push(handle),
                Ok(Claim::Excused(_)) => {
                    let mut file = handle.file_left(false);
                    if file.presence == Presence::MustNot && shared.oracle.may_have_ended_every_smbd() {
                        file.presence = Presence::May;
                    }
                    self.remember(&handle, file);
                }
                Ok(Claim::Lost(_)) => self.remember(&handle, handle.file_in_doubt()),
                Err(Interrupted) => {
                    interrupted = true;
                    self.handles.push(handle);
                }
            }
        }
        if interrupted { Err(Interrupted) } else { Ok(()) }
    }

    /// Verifies the reclaimed opens, and finds out what happened to unanswered requests.
    async fn check_all(&mut self, shared: &SharedState, connected: &Connected) -> Result<(), Interrupted> {
        let mut index = 0;
        while index < self.handles.len() {
            let spare_name = self.new_name();
            let thorough = self.rng.random_ratio(1, 4);
            match self.handles[index].verify(spare_name, thorough).await? {
                Ok(()) => index += 1,
                Err((breach, what)) => self.give_up(shared, index, breach, what),
            }
        }
        while let Some(unanswered) = self.unanswered.last() {
            self.closed.push_back(settle(shared, connected, unanswered).await?);
            self.unanswered.pop();
        }
        self.closed.iter_mut().for_each(KnownFile::allow_for_power_cuts);
        Ok(())
    }

    /// Closes the open whose lease `notification` breaks. No server could examine the files while all were
    /// down, so an open that was being written comes back in doubt. Its bytes and its lock have been
    /// verified, but it is no longer durable, and its file must not be deleted.
    async fn close_in_doubt(
        &mut self,
        shared: &SharedState,
        notification: &Break,
    ) -> Result<(), Interrupted> {
        let Some(index) = self.handles.iter().position(|it| it.loses_caching(notification)) else {
            return Ok(());
        };
        shared.oracle.count(|account| account.in_doubt += 1);
        match self.handles[index].close().await? {
            Ok(()) => {
                let handle = self.handles.swap_remove(index);
                self.remember(&handle, KnownFile { presence: Presence::Must, ..handle.file_left(true) });
            }
            Err(what) => self.give_up(shared, index, ViolationKind::Lost, what),
        }
        Ok(())
    }

    /// Works until the clients are told to stop.
    async fn work(&mut self, shared: &SharedState, connected: &Connected) -> Result<(), Interrupted> {
        loop {
            match shared.phase() {
                Phase::Work => {}
                // Pause, to leave processor time to the clients that are reconnecting.
                Phase::Gather => {
                    shared.phase_after(Phase::Gather).await;
                    continue;
                }
                Phase::Still | Phase::End => return Ok(()),
            }
            shared.client_state(self.client, |state| state.held[self.index] = self.handles.len());
            if self.handles.len() < self.opens {
                self.open(shared, connected).await?;
                continue;
            }
            match self.rng.random_range(0..10) {
                0..2 => self.close(shared).await?,
                2 => self.delete(shared, connected).await?,
                _ => self.act(shared).await?,
            }
            time::sleep(Duration::from_millis(self.rng.random_range(0..PAUSE_MAX_MS))).await;
        }
    }

    /// Opens a new file, a closed one, or one that other clients have open too.
    async fn open(&mut self, shared: &SharedState, connected: &Connected) -> Result<(), Interrupted> {
        let is_certain = |file: &KnownFile| {
            file.presence == Presence::Must && file.paths.len() == 1 && file.contents.len() == 1
        };
        let may_reopen = self.closed.front().is_some_and(is_certain);
        let (kind, mut file) = if self.rng.random_ratio(1, 20) {
            let path = shared_file(&self.group, self.rng.random_range(0..SHARED_FILES));
            (Kind::shared(), self.new_file(shared, path))
        } else if may_reopen && self.rng.random_ratio(1, 4) {
            let mut file = self.closed.pop_front().expect("there is one");
            file.history.note("to be opened again");
            file.write_time = None;
            (Kind::random(&mut self.rng), file)
        } else {
            let path = self.new_name();
            (Kind::random(&mut self.rng), self.new_file(shared, path))
        };
        let path = file.paths[0].clone();
        let creation = connected.storage.change();
        let note_create = || {
            if kind.shared {
                shared
                    .shared_files_opened
                    .lock()
                    .expect("no holder panics")
                    .insert(path.clone(), Instant::now());
            }
        };
        note_create();
        let created = connected.tree.create(kind.request(&path)).await;
        note_create();
        match answer(created) {
            // If other clients have this file open too, do not record the CREATE as unanswered. Recording it
            // would make `settle` purge any open that the CREATE left behind, and that would purge the other
            // clients' opens as well. A leftover open of such a file does no harm.
            Err(interrupted) if kind.shared => Err(interrupted),
            Err(interrupted) => {
                file.presence = if kind.delete_on_close { Presence::May } else { file.presence };
                self.unanswered.push(Unanswered { file, deletes: kind.delete_on_close });
                Err(interrupted)
            }
            Ok(Err(err)) => {
                let what = format!("node {}: {path} ({kind}): {err}", connected.node);
                shared.oracle.violation(ViolationKind::Unavailable, what, Some(&file.history));
                Ok(())
            }
            Ok(Ok(open)) => {
                if open.is_durable() != kind.is_durable() {
                    let what = format!(
                        "node {}: {path} ({kind}): wrong durability: {:?}",
                        connected.node,
                        open.response()
                    );
                    shared.oracle.violation(ViolationKind::Unavailable, what, Some(&file.history));
                }
                shared.oracle.count(|account| account.acknowledged += u64::from(open.is_durable()));
                self.handles.push(Handle::granted(shared, connected, kind, file, open, &creation));
                Ok(())
            }
        }
    }

    fn new_file(&self, shared: &SharedState, path: String) -> KnownFile {
        let (_, history) = shared.oracle.register();
        KnownFile::empty(path, Presence::May, history)
    }

    fn random_handle(&mut self) -> usize {
        self.rng.random_range(0..self.handles.len())
    }

    async fn act(&mut self, shared: &SharedState) -> Result<(), Interrupted> {
        let index = self.random_handle();
        let spare_name = self.new_name();
        if let Err(what) = self.handles[index].act(shared, &mut self.rng, spare_name).await? {
            self.give_up(shared, index, ViolationKind::Lost, what);
        }
        Ok(())
    }

    /// Records a violation for the open at `index`, and stops using that open.
    fn give_up(&mut self, shared: &SharedState, index: usize, breach: ViolationKind, what: String) {
        let handle = self.handles.swap_remove(index);
        shared.oracle.violation(breach, what, Some(&handle.history));
        self.remember(&handle, handle.file_in_doubt());
    }

    async fn close(&mut self, shared: &SharedState) -> Result<(), Interrupted> {
        let index = self.random_handle();
        match self.handles[index].close().await? {
            Ok(()) => {
                shared.oracle.count(|account| account.closed += 1);
                let handle = self.handles.swap_remove(index);
                self.remember(&handle, handle.file_left(true));
            }
            Err(what) => self.give_up(shared, index, ViolationKind::Lost, what),
        }
        Ok(())
    }

    /// Keeps the expected state of a file whose open has ended.
    fn remember(&mut self, handle: &Handle, file: KnownFile) {
        // Do not track the shared files here, because they belong to no single client.
        if !handle.is_shared() {
            self.closed.push_back(file);
        }
    }

    /// Deletes the oldest closed file if there are too many.
    async fn delete(&mut self, shared: &SharedState, connected: &Connected) -> Result<(), Interrupted> {
        let Some(file) = self.closed.front() else { return Ok(()) };
        if self.closed.len() <= CLOSED_MAX || file.presence != Presence::Must || file.paths.len() > 1 {
            // Delete a file only if there are too many, and if its existence and its name are certain. The
            // test still compares the skipped files with the disk.
            self.closed.rotate_left(1);
            return Ok(());
        }
        let request = CreateRequest::new(&file.paths[0]);
        let deleted = async {
            let open = connected.tree.create(request).await?;
            open.set_delete_pending(true).await?;
            open.close().await
        };
        let file = self.closed.front_mut().expect("there was one");
        file.unsynced.add(&connected.storage.change());
        let result = answer(deleted.await);
        match result {
            Err(interrupted) => {
                file.presence = Presence::May;
                file.history.note("delete: no answer");
                Err(interrupted)
            }
            Ok(Err(err)) => {
                let what = format!("delete {}: {err}", file.paths[0]);
                shared.oracle.violation(ViolationKind::Unavailable, what, Some(&file.history));
                file.presence = Presence::May;
                Ok(())
            }
            Ok(Ok(())) => {
                file.presence = Presence::MustNot;
                file.history.note("deleted");
                Ok(())
            }
        }
    }

    /// Forgets the files whose deletion has been verified.
    fn forget_the_deleted(&mut self) {
        self.closed.retain(|file| file.presence != Presence::MustNot);
    }

    /// Adds all files and opens of this application to `known`.
    fn tell(&self, known: &mut Known) {
        known.files.extend(self.handles.iter().map(Handle::file));
        known.files.extend(self.closed.iter().cloned());
        known.held.extend(self.handles.iter().map(|handle| (handle.id, handle.claim_request())));
    }
}

/// Cleans up after an unanswered CREATE by purging any open that it left behind. Returns the expected state
/// of the file.
async fn settle(
    shared: &SharedState,
    connected: &Connected,
    unanswered: &Unanswered,
) -> Result<KnownFile, Interrupted> {
    let mut file = unanswered.file.clone();
    // The unanswered CREATE may have left a disconnected open on the server. This request conflicts with any
    // such open, and so makes the server discard it.
    let request = CreateRequest { share_access: ShareAccess::NONE, ..CreateRequest::new(&file.paths[0]) };
    file.unsynced.add(&connected.storage.change());
    let opened = async { connected.tree.create(request).await?.close().await };
    match answer(opened.await)? {
        Ok(()) => {
            file.presence = Presence::Must;
            if unanswered.deletes {
                // Purging the old open may have deleted the file, in which case this CREATE has made a new,
                // empty file.
                file.contents.push(Vec::new());
            }
        }
        Err(err) if err.status() == Some(NtStatus::DELETE_PENDING) => {}
        Err(err) => {
            let what = format!("{}: an unknown open conflicts: {err}", file.paths[0]);
            shared.oracle.violation(ViolationKind::Unavailable, what, Some(&file.history));
        }
    }
    Ok(file)
}
