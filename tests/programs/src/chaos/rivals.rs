//! Clients that compete for exclusive opens of a few files. Only one client at a time may have such a file
//! open.
//!
//! Each file has a `Register`, which counts how many opens of the file the server has granted. A disconnected
//! client may still believe that it owns a file, and that alone is not an error. But once the server has
//! granted the file to another client, the former owner must be unable to use or reclaim its open. Otherwise
//! the file would have two owners.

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
use harness::smb_client::{
    Break, Breaks, CreateRequest, Lease, LeaseState, NtStatus, OplockLevel, ShareAccess,
};

/// The number of files in each share for which the clients compete.
const FILES: usize = 3;

/// Pause between two actions of a rival.
const PAUSE_MS: std::ops::Range<u64> = 5..40;

/// Tracks the exclusive opens that the server has granted on one file. The `Rival` clients compete for that
/// file.
#[derive(Debug)]
pub(super) struct Register {
    path: String,
    /// How many opens of the file have been granted so far. This is also the serial number of the newest
    /// open.
    grants: AtomicU64,
    visits: Visits,
    /// The unsynced changes that former owners have made to the file.
    unsynced: Mutex<Unsynced>,
}

impl Register {
    /// Creates a `Register` for each of the share's contested files.
    pub(super) fn of_share(share: &str) -> Vec<Self> {
        (0..FILES)
            .map(|number| Self {
                path: format!("{share}-contested-{number}"),
                grants: AtomicU64::new(0),
                visits: Visits::default(),
                unsynced: Mutex::default(),
            })
            .collect()
    }

    pub(super) fn path(&self) -> &str {
        &self.path
    }

    fn unsynced(&self) -> MutexGuard<'_, Unsynced> {
        self.unsynced.lock().expect("no thread panics while holding it")
    }

    fn grants(&self) -> u64 {
        self.grants.load(Ordering::SeqCst)
    }
}

/// A client that competes with other clients for exclusive opens.
#[derive(Debug)]
pub(super) struct Rival {
    machine: ReconnectingClient,
    registers: Arc<Vec<Register>>,
    own: Option<Own>,
}

/// An open that a rival was granted.
#[derive(Debug)]
struct Own {
    held: ContestedOpen,
    register: usize,
    /// The value of `Register::grants` when this open was granted. If that counter has moved on, the file has
    /// since been granted to another client.
    grant: u64,
}

impl Rival {
    pub(super) fn new(machine: ReconnectingClient, registers: Arc<Vec<Register>>) -> Self {
        Self { machine, registers, own: None }
    }

    /// Competes until the end of the test.
    pub(super) async fn run(mut self, shared: Arc<SharedState>) {
        while let Some(connected) = self.machine.connect(&shared).await {
            let number = self.machine.number;
            let mut breaks = connected.session.breaks();
            let compete = async {
                self.claim(&shared, &connected).await?;
                shared.client_state(number, |state| state.settled = true);
                self.compete(&shared, &connected, &mut breaks).await
            };
            if shared.stay(number, &connected, compete).await {
                return;
            }
        }
    }

    /// Reclaims the rival's open on a new connection.
    async fn claim(&mut self, shared: &SharedState, connected: &Connected) -> Result<(), Interrupted> {
        let Some(own) = &mut self.own else { return Ok(()) };
        let register = &self.registers[own.register];
        if !own.held.claim(shared, connected, &register.visits).await? {
            self.own = None;
        } else if register.grants() != own.grant {
            let what = format!("{} is reclaimed although another client was granted it since", register.path);
            shared.oracle.violation(ViolationKind::OwnedTwice, what, Some(&own.held.history));
        }
        Ok(())
    }

    async fn compete(
        &mut self,
        shared: &SharedState,
        connected: &Connected,
        breaks: &mut Breaks,
    ) -> Result<(), Interrupted> {
        loop {
            match shared.phase() {
                Phase::End => return Ok(()),
                Phase::Still => shared.report_stopped(self.machine.number, || self.known(shared)),
                Phase::Work | Phase::Gather => match &self.own {
                    None => self.ask(shared, connected).await?,
                    Some(_) if self.machine.rng.random_ratio(1, 6) => self.close(shared).await?,
                    Some(_) => self.write(shared).await?,
                },
            }
            let pause = Duration::from_millis(self.machine.rng.random_range(PAUSE_MS));
            // Answer lease and oplock breaks in every phase of the test, because another client's request may
            // be waiting for our answer.
            if let Some(notification) = breaks.next(pause).await {
                self.obey(shared, connected, notification).await?;
            }
            connected.echo().await?;
        }
    }

    /// Tries to open a contested file.
    async fn ask(&mut self, shared: &SharedState, connected: &Connected) -> Result<(), Interrupted> {
        let rng = &mut self.machine.rng;
        let index = rng.random_range(0..self.registers.len());
        let register = &self.registers[index];
        let request = CreateRequest { share_access: ShareAccess::NONE, ..CreateRequest::new(&register.path) };
        let request = match rng.random_range(0..3) {
            0 => request.with_oplock(OplockLevel::Batch),
            1 => request.with_lease(Lease::request(LeaseState::READ_HANDLE)),
            _ => request.with_lease(Lease::request(LeaseState::READ_WRITE_HANDLE)),
        };
        let visit = register.visits.begin();
        // Count the completed requests for the file now, before we send ours. A count taken after the
        // response could include requests that came after our open, because the server may grant the open
        // long before the response arrives. Add one for our own request, which does not conflict with our
        // open.
        let visits_before = register.visits.ended() + 1;
        let granted = answer(connected.tree.create(request.durable_v2()).await)?;
        drop(visit);
        match granted {
            Ok(open) => {
                let (id, mut history) = shared.oracle.register();
                let grant = register.grants.fetch_add(1, Ordering::SeqCst) + 1;
                let path = &register.path;
                let id_on_server = open.file_id().persistent;
                history.note(format!("{path}: grant {grant} by node {}, {id_on_server:x}", connected.node));
                shared.oracle.count(|account| account.exclusive_grants += 1);
                let node = connected.node;
                let confirmed = Instant::now();
                let changes =
                    Changes::new(&connected.storage, open.is_durable(), register.unsynced().clone());
                let held = ContestedOpen { open, id, history, visits_before, changes, node, confirmed };
                self.own = Some(Own { held, register: index, grant });
            }
            Err(err) if err.status() == Some(NtStatus::SHARING_VIOLATION) => {
                // Another client has the file open.
                time::sleep(Duration::from_millis(self.machine.rng.random_range(PAUSE_MS))).await;
            }
            Err(err) => {
                let what = format!("node {}: {}: {err}", connected.node, register.path);
                shared.oracle.violation(ViolationKind::Unavailable, what, None);
            }
        }
        Ok(())
    }

    /// Writes to the file, which only its owner may do.
    async fn write(&mut self, shared: &SharedState) -> Result<(), Interrupted> {
        let Some(own) = &mut self.own else { return Ok(()) };
        let register = &self.registers[own.register];
        // Check that we own the file before sending the WRITE. Checking afterwards could raise a false alarm,
        // because the response to another client's later CREATE may overtake the response to our WRITE.
        let was_owner = register.grants() == own.grant;
        own.held.changes.begin();
        match answer(own.held.open.write(0, &own.grant.to_le_bytes()).await)? {
            Ok(_) if was_owner => {
                own.held.changes.acknowledged();
                *register.unsynced() = own.held.changes.left();
                own.held.confirmed = Instant::now();
            }
            Ok(_) => {
                let what = format!("{} is written by a former owner", register.path);
                shared.oracle.violation(ViolationKind::OwnedTwice, what, Some(&own.held.history));
            }
            Err(err) => {
                let what = format!("{}: write: {err}", register.path);
                shared.oracle.violation(ViolationKind::Lost, what, Some(&own.held.history));
                self.own = None;
            }
        }
        Ok(())
    }

    async fn close(&mut self, shared: &SharedState) -> Result<(), Interrupted> {
        // Forget the open, whether or not the CLOSE succeeds.
        let Some(own) = self.own.take() else { return Ok(()) };
        if let Err(err) = answer(own.held.open.close().await)? {
            let what = format!("{}: close: {err}", self.registers[own.register].path);
            shared.oracle.violation(ViolationKind::Lost, what, Some(&own.held.history));
        }
        Ok(())
    }

    /// Responds to a lease or oplock break, either by acknowledging it or by closing the open.
    async fn obey(
        &mut self,
        shared: &SharedState,
        connected: &Connected,
        notification: Break,
    ) -> Result<(), Interrupted> {
        let Some(own) = &mut self.own else { return Ok(()) };
        own.held.history.note(format!("{notification:?}"));
        let acknowledged = match notification {
            Break::Lease { ack_required: false, .. } => return Ok(()),
            _ if self.machine.rng.random() => return self.close(shared).await,
            Break::Lease { key, new, .. } => connected.tree.acknowledge_lease_break(key, new).await,
            Break::Oplock { level, .. } => own.held.open.acknowledge_oplock_break(level).await,
        };
        // Ignore a refusal of the acknowledgement. It only means that the open has already been closed.
        answer(acknowledged).map(drop)
    }

    fn known(&self, shared: &SharedState) -> Known {
        let (_, history) = shared.oracle.register();
        let file =
            |register: &Register| KnownFile::new(register.path.clone(), Presence::Must, history.clone());
        Known {
            files: self.registers.iter().map(file).collect(),
            held: self.own.iter().map(|own| (own.held.id, own.held.open.reconnect_request())).collect(),
        }
    }
}
