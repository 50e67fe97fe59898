//! Replicates the durable opens of `smbd` in observe mode, where `smbd` does not wait for the sidecar.
//!
//! The observer registers an incarnation of its own, with the trial lease. The cluster declares this
//! incarnation down by the normal rules, and the observer then registers a new one. Nothing here can signal a
//! process, reply to a request, or open a database.
//!
//! Notices are lost while there is no sidecar. So the cluster knows only the opens made since this sidecar
//! started, each as it was granted.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use frame::{Record, RecordKey, Reply};
use samba::records::{Holder, OpenGlobal};
use samba::{CaptureResult, OpenImage};
use statedb::{Arbiter, DurableFileId, Instance, OpenDescription, Outcome, Request};
use tokio::sync::{Notify, watch};

use super::connection::{ConnectionError, Hello, Notice, SmbdConnection};
use super::context::Context;
use super::installation::SmbdSetup;
use super::processes::is_ending_or_killed;
use crate::cluster::proposer::Proposer;
use crate::cluster::registration::Registered;

/// An open counts as held if it would have waited longer than this for its commit.
const HELD_AFTER: Duration = Duration::from_millis(100);

/// How many requests are proposed together.
const BATCH_MAX: usize = 256;

/// Limit on the total size of the opens that wait for their commit. Further opens are not replicated.
const WAITING_BYTES_MAX: usize = 32 << 20;

/// The pause after a registration was refused.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// The observer of this node.
#[derive(Debug)]
pub(super) struct Observer {
    context: Context,
    smbd: Arc<SmbdSetup>,
    /// The instance and the main process of the running `smbd`.
    running: watch::Sender<Option<(Instance, u32)>>,
    opens: Mutex<Opens>,
    changed: Notify,
}

/// The opens of `smbd`, and the grants and closes that are not proposed yet.
#[derive(Debug, Default)]
struct Opens {
    all: BTreeMap<DurableFileId, Arc<OpenDescription>>,
    /// The opens to grant, each with the time of its CREATE. `None` if the grant is repeated for a new
    /// incarnation.
    to_grant: BTreeMap<DurableFileId, Option<Instant>>,
    to_close: BTreeSet<DurableFileId>,
    /// The length of the images in `to_grant`.
    waiting_bytes: usize,
}

impl Opens {
    fn add(&mut self, open: Arc<OpenDescription>, made_at: Option<Instant>) {
        self.waiting_bytes += open.image.len();
        self.to_grant.insert(open.durable_file_id, made_at);
        self.all.insert(open.durable_file_id, open);
    }

    /// Removes an open. Returns the time of its CREATE if it was still waiting for its commit.
    fn remove(&mut self, id: DurableFileId) -> Option<Instant> {
        let open = self.all.remove(&id)?;
        let waiting = self.to_grant.remove(&id);
        match waiting {
            Some(_) => self.waiting_bytes -= open.image.len(),
            None => _ = self.to_close.insert(id),
        }
        waiting.flatten()
    }

    /// Queues all opens for a grant, because the next incarnation starts without opens.
    fn grant_all_again(&mut self) {
        let before = std::mem::take(self);
        for (id, open) in before.all {
            self.add(open, before.to_grant.get(&id).copied().flatten());
        }
    }

    fn next_request(&mut self) -> Option<(Request, Option<Instant>)> {
        if let Some(id) = self.to_close.pop_first() {
            return Some((Request::Close(id), None));
        }
        let (id, made_at) = self.to_grant.pop_first()?;
        let open = OpenDescription::clone(self.all.get(&id)?);
        self.waiting_bytes -= open.image.len();
        Some((Request::Grant(Box::new(open)), made_at))
    }
}

impl Observer {
    pub(super) fn new(context: Context, smbd: Arc<SmbdSetup>) -> Self {
        Self {
            context,
            smbd,
            running: watch::Sender::default(),
            opens: Mutex::default(),
            changed: Notify::new(),
        }
    }

    /// Reads the notices of a process until it closes its connection. Its opens are forgotten then.
    pub(super) async fn serve(
        &self,
        connection: &mut SmbdConnection,
        hello: &Hello,
    ) -> Result<(), ConnectionError> {
        let smbd = (Instance(hello.instance), hello.main_process);
        let is_main = hello.pid == hello.main_process;
        if is_main {
            self.context.problems.clear();
            self.running.send_replace(Some(smbd));
        }
        let mut own = BTreeSet::new();
        let read = self.read_notices(connection, &mut own).await;
        if is_main {
            self.running.send_if_modified(|running| running.take_if(|running| *running == smbd).is_some());
        }
        // If all of smbd has died, keep the opens, so that the verdict counts them as handles that would have
        // survived.
        if !is_ending_or_killed(hello.main_process) {
            own.into_iter().for_each(|id| self.remove(id));
        }
        read
    }

    async fn read_notices(
        &self,
        connection: &mut SmbdConnection,
        own: &mut BTreeSet<DurableFileId>,
    ) -> Result<(), ConnectionError> {
        connection.reply(&Reply::Welcome).await?;
        while let Some(notice) = connection.next_notice().await? {
            let closed = match notice {
                Notice::Deleted(id) => id,
                Notice::Stored { value, records } => {
                    let Ok(Ok(record)) = self.smbd.layout().map(|it| OpenGlobal::decode(it, &value)) else {
                        continue;
                    };
                    let id = record.open_persistent_id;
                    if record.durable && record.holder() != Holder::Disconnected {
                        if !own.contains(&id)
                            && let Some(open) = self.describe(&value, records, connection)
                        {
                            own.insert(id);
                            self.add(open);
                        }
                        continue;
                    }
                    id
                }
            };
            if own.remove(&closed) {
                self.remove(closed);
            }
        }
        Ok(())
    }

    /// Describes an open from its records. `None` if the share is not protected, or a record is missing.
    fn describe(
        &self,
        value: &[u8],
        records: Vec<Record>,
        connection: &SmbdConnection,
    ) -> Option<OpenDescription> {
        let records =
            records.into_iter().map(|Record { database, key, value }| (RecordKey { database, key }, value));
        let CaptureResult::Complete(image) =
            OpenImage::capture(self.smbd.layout().ok()?, value, &records.collect()).ok()?
        else {
            return None;
        };
        let (config, path) = (self.smbd.shares.config(), &image.cookie().service_path);
        let sections = config.shares.iter().filter(|section| section.may_be_at(path));
        let share = sections.min_by_key(|section| !section.has_fixed_path())?;
        let client_address = Arc::clone(connection.client_address());
        let open = OpenDescription { client_address, ..image.describe(share.name.clone()) };
        self.smbd.shares.protect_path(path).then_some(open)
    }

    fn add(&self, open: OpenDescription) {
        let Context { replica, observed, .. } = &self.context;
        let is_elsewhere =
            replica.read(|state| state.holders_of_share(&open.share).any(|it| it.node != replica.id()));
        observed.counts().refused +=
            u64::from(is_elsewhere && self.smbd.topology.arbiter() == Arbiter::SmbServer);
        // The client may have reconnected before its old process has reported.
        self.remove(open.durable_file_id);
        let mut opens = self.opens();
        if opens.waiting_bytes < WAITING_BYTES_MAX {
            opens.add(Arc::new(open), Some(Instant::now()));
            self.changed.notify_one();
        } else {
            observed.counts().held += 1;
        }
    }

    fn remove(&self, id: DurableFileId) {
        let made_at = self.opens().remove(id);
        self.note_wait(made_at);
        self.changed.notify_one();
    }

    fn note_wait(&self, made_at: Option<Instant>) {
        self.context.observed.counts().held += u64::from(made_at.is_some_and(|at| at.elapsed() > HELD_AFTER));
    }

    /// Keeps an incarnation registered while `smbd` runs. Never returns.
    pub(super) async fn run(&self) {
        let Context { replica, lease, .. } = &self.context;
        let (trial, mut running) = (lease.trial(), self.running.subscribe());
        loop {
            let Ok(Some(smbd)) = running.wait_for(Option::is_some).await.map(|smbd| *smbd) else { continue };
            let registered = replica.register(Instance(rand::random()), self.smbd.topology.arbiter()).await;
            let Some(Registered { owner, proposer, ended }) = registered else {
                tokio::time::sleep(RETRY_INTERVAL).await;
                continue;
            };
            let _ends_proposer = ended.drop_guard();
            self.opens().grant_all_again();
            trial.begin(owner);
            let replicate = async {
                let _ = trial.until().wait_for(Option::is_some).await.map(drop);
                // Write the lease to the page, so that a restarted sidecar can measure the pause.
                trial.bind(owner, smbd.0, smbd.1);
                self.replicate(&proposer).await;
            };
            tokio::select! {
                () = replicate => {}
                () = replica.changed(&true, |state| state.is_up(owner)) => {}
                _ = async { running.wait_for(|now| *now != Some(smbd)).await.map(drop) } => {}
            }
            trial.end(owner);
            if *running.borrow() != Some(smbd) {
                trial.pauses().stop();
                *self.opens() = Opens::default();
                replica.declare_down(owner).await;
            }
        }
    }

    /// Proposes the queued grants and closes until the incarnation is over.
    async fn replicate(&self, proposer: &Proposer) {
        loop {
            let (requests, made_at): (Vec<_>, Vec<_>) = {
                let mut opens = self.opens();
                std::iter::from_fn(|| opens.next_request()).take(BATCH_MAX).unzip()
            };
            if requests.is_empty() {
                self.changed.notified().await;
                continue;
            }
            let granted = |request: &Request| match request {
                Request::Grant(open) => Some(open.durable_file_id),
                _ => None,
            };
            let granted: Vec<_> = requests.iter().map(granted).collect();
            let decided = proposer.propose_all(requests).await;
            made_at.into_iter().for_each(|made_at| self.note_wait(made_at));
            let Ok(decided) = decided else { return };
            for (id, (_, outcome)) in granted.into_iter().zip(decided) {
                if let Some(id) = id.filter(|_| outcome != Outcome::Granted) {
                    self.context.observed.counts().not_durable += 1;
                    self.opens().remove(id);
                }
            }
        }
    }

    fn opens(&self) -> MutexGuard<'_, Opens> {
        self.opens.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
