//! Checks that reclaimed leases are valid. One client caches what it has read from a file. Another client
//! writes to the file, sometimes while the reader is disconnected.
//!
//! The reader relies on its cache for as long as its READ lease is not broken, even across node deaths and
//! reclaims. Suppose that the server acknowledges another client's write while the reader is disconnected,
//! and then lets the reader reclaim its lease without a break. The reader's cache is then stale, and the
//! reader has no way to notice.

use std::{
    sync::{
        Arc, Mutex, MutexGuard,
        atomic::{AtomicU64, Ordering},
    },
    time::{Duration, Instant},
};

use rand::RngExt;
use tokio::time;

use super::{
    conflicting_requests::{ContestedOpen, Visits},
    files::{KnownFile, Presence},
    oracle::ViolationKind,
    shared_state::{Connected, Interrupted, Known, Phase, ReconnectingClient, SharedState, answer},
    storage::{Changes, Unsynced},
};
use harness::smb_client::{Break, Breaks, CreateRequest, LeaseState};

/// How long the reader may delay its reclaim, in milliseconds. The delay lets the writer reach the file
/// first.
const DELAY_MS: std::ops::Range<u64> = 0..1500;

/// How often the connection is checked.
const PAUSE: Duration = Duration::from_millis(30);

/// Length of the file's contents.
const VERSION_LEN: u32 = 8;

/// A file that one client reads and another one writes.
#[derive(Debug)]
pub(super) struct Page {
    path: String,
    /// Counts the writer's accesses to the file, each of which conflicts with the reader's lease.
    visits: Visits,
    /// Number of writes that were started.
    begun: AtomicU64,
    /// The sequence number of the last acknowledged write. Each write stores its own number in the file.
    written: AtomicU64,
    /// The last write, which a power cut may undo. Nothing syncs it, because the writer's opens are not
    /// durable.
    unsynced: Mutex<Unsynced>,
}

impl Page {
    pub(super) fn new(path: String) -> Self {
        Self {
            path,
            visits: Visits::default(),
            begun: AtomicU64::new(0),
            written: AtomicU64::new(0),
            unsynced: Mutex::default(),
        }
    }

    pub(super) fn path(&self) -> &str {
        &self.path
    }

    fn unsynced(&self) -> MutexGuard<'_, Unsynced> {
        self.unsynced.lock().expect("no thread panics while holding it")
    }

    fn written(&self) -> u64 {
        self.written.load(Ordering::SeqCst)
    }
}

/// The client that caches the file.
#[derive(Debug)]
pub(super) struct Reader {
    machine: ReconnectingClient,
    page: Arc<Page>,
    own: Option<Cached>,
}

/// An open, with the cached contents.
#[derive(Debug)]
struct Cached {
    held: ContestedOpen,
    contents: Vec<u8>,
    /// The value of [`Page::written`] at the time when `contents` was read.
    written: u64,
}

impl Reader {
    pub(super) fn new(machine: ReconnectingClient, page: Arc<Page>) -> Self {
        Self { machine, page, own: None }
    }

    /// Reads until the end of the test.
    pub(super) async fn run(mut self, shared: Arc<SharedState>) {
        while let Some(connected) = self.machine.connect(&shared).await {
            let number = self.machine.number;
            let mut breaks = connected.session.breaks();
            let delay = Duration::from_millis(self.machine.rng.random_range(DELAY_MS));
            let patient = self.machine.rng.random();
            let read = async {
                if patient && self.own.is_some() {
                    time::sleep(delay).await;
                }
                self.claim(&shared, &connected).await?;
                shared.client_state(number, |state| state.settled = true);
                self.read(&shared, &connected, &mut breaks).await
            };
            if shared.stay(number, &connected, read).await {
                return;
            }
        }
    }

    async fn claim(&mut self, shared: &SharedState, connected: &Connected) -> Result<(), Interrupted> {
        let Some(own) = &mut self.own else { return Ok(()) };
        // Note the number of the last acknowledged write before sending the reclaim. Only writes up to that
        // number can prove that the cache is stale. A later write may arrive after the reclaim, and then
        // breaks the lease in the normal way.
        let written = self.page.written();
        if !own.held.claim(shared, connected, &self.page.visits).await? {
            self.own = None;
            return Ok(());
        }
        shared.oracle.count(|account| account.lease_checks += 1);
        let path = &self.page.path;
        let lease = own.held.open.lease_state();
        if lease.contains(LeaseState::READ) && written > own.written {
            let what = format!(
                "{path}: {lease} was reclaimed, but {written} was written since {} was cached",
                own.written
            );
            shared.oracle.violation(ViolationKind::StaleCache, what, Some(&own.held.history));
        }
        let contents = answer(own.held.open.read(0, VERSION_LEN).await)?.unwrap_or_default();
        if self.page.visits.none_since(own.held.visits_before) && contents != own.contents {
            let what = format!("{path} was {:?} and is {contents:?}", own.contents);
            shared.oracle.violation(ViolationKind::StaleCache, what, Some(&own.held.history));
        }
        Ok(())
    }

    async fn read(
        &mut self,
        shared: &SharedState,
        connected: &Connected,
        breaks: &mut Breaks,
    ) -> Result<(), Interrupted> {
        loop {
            match shared.phase() {
                Phase::End => return Ok(()),
                Phase::Still => shared.report_stopped(self.machine.number, || self.known(shared)),
                Phase::Work | Phase::Gather if self.own.is_none() => self.open(shared, connected).await?,
                Phase::Work | Phase::Gather => {}
            }
            // Answer lease breaks in every phase of the test, because the writer's request may be waiting for
            // our answer.
            if let Some(Break::Lease { key, new, ack_required, .. }) = breaks.next(PAUSE).await {
                let Some(own) = &mut self.own else { continue };
                own.held.history.note(format!("break to {new}"));
                if ack_required {
                    answer(connected.tree.acknowledge_lease_break(key, new).await)?.ok();
                }
                if !new.contains(LeaseState::READ_HANDLE) {
                    answer(own.held.open.close().await)?.ok();
                    self.own = None;
                }
            }
            connected.echo().await?;
            if let Some(own) = &mut self.own {
                own.held.confirmed = Instant::now();
            }
        }
    }

    async fn open(&mut self, shared: &SharedState, connected: &Connected) -> Result<(), Interrupted> {
        let request = CreateRequest::durable_v2_with_lease(&self.page.path);
        // Count the writer's completed accesses now, before sending the CREATE. A count taken after the
        // response could include accesses that came after our open, because the server may grant the open
        // long before the response arrives.
        let visits_before = self.page.visits.ended();
        let open = match answer(connected.tree.create(request).await)? {
            Ok(open) => open,
            Err(err) => {
                let what = format!("node {}: {}: {err}", connected.node, self.page.path);
                shared.oracle.violation(ViolationKind::Unavailable, what, None);
                return Ok(());
            }
        };
        if open.lease_state() != LeaseState::READ_WRITE_HANDLE {
            // The writer has the file open. Try again later.
            answer(open.close().await)?.ok();
            return Ok(());
        }
        // We hold a WRITE lease, so nobody can change the file until we acknowledge a break. The write
        // counter therefore matches the contents that we read below.
        let written = self.page.written();
        let changes = Changes::new(&connected.storage, open.is_durable(), self.page.unsynced().clone());
        let contents = answer(open.read(0, VERSION_LEN).await)?.unwrap_or_default();
        let (id, mut history) = shared.oracle.register();
        history.note(format!("{} granted by node {}, {written} cached", self.page.path, connected.node));
        let node = connected.node;
        let confirmed = Instant::now();
        let held = ContestedOpen { open, id, history, visits_before, changes, node, confirmed };
        self.own = Some(Cached { held, contents, written });
        Ok(())
    }

    fn known(&self, shared: &SharedState) -> Known {
        let (_, history) = shared.oracle.register();
        let file = KnownFile::new(self.page.path.clone(), Presence::Must, history);
        Known {
            files: vec![file],
            held: self.own.iter().map(|own| (own.held.id, own.held.open.reconnect_request())).collect(),
        }
    }
}

/// The client that writes the file.
#[derive(Debug)]
pub(super) struct Writer {
    machine: ReconnectingClient,
    page: Arc<Page>,
}

impl Writer {
    pub(super) fn new(machine: ReconnectingClient, page: Arc<Page>) -> Self {
        Self { machine, page }
    }

    /// Writes until the end of the test.
    pub(super) async fn run(mut self, shared: Arc<SharedState>) {
        while let Some(connected) = self.machine.connect(&shared).await {
            let number = self.machine.number;
            // Sometimes write right after a failover, to reach the file before the reader reclaims its open.
            let at_once = self.machine.rng.random();
            let write = async {
                if at_once {
                    self.intrude(&shared, &connected).await?;
                }
                shared.client_state(number, |state| state.settled = true);
                loop {
                    match shared.phase() {
                        Phase::End => return Ok(()),
                        Phase::Still => shared.report_stopped(number, Known::default),
                        Phase::Work if self.machine.rng.random_ratio(1, 250) => {
                            self.intrude(&shared, &connected).await?;
                        }
                        Phase::Work | Phase::Gather => {}
                    }
                    time::sleep(PAUSE).await;
                    connected.echo().await?;
                }
            };
            if shared.stay(number, &connected, write).await {
                return;
            }
        }
    }

    /// Opens the file, and writes the number of this write into it.
    async fn intrude(&self, shared: &SharedState, connected: &Connected) -> Result<(), Interrupted> {
        let number = self.page.begun.fetch_add(1, Ordering::SeqCst) + 1;
        let _visit = self.page.visits.begin();
        let intrude = async {
            let open = connected.tree.create(CreateRequest::new(&self.page.path)).await?;
            *self.page.unsynced() = connected.storage.change();
            open.write(0, &number.to_le_bytes()).await?;
            self.page.written.store(number, Ordering::SeqCst);
            open.close().await
        };
        if let Err(err) = answer(intrude.await)? {
            let what = format!("node {}: {}: {err}", connected.node, self.page.path);
            shared.oracle.violation(ViolationKind::Unavailable, what, None);
        }
        Ok(())
    }
}
