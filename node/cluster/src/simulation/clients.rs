//! The clients of the simulated SMB servers. Each client records what the cluster has granted to it, so that
//! the simulator can check that nothing is lost.
//!
//! Each client has one file open. From time to time, a client loses its connection or disconnects on purpose,
//! and then reclaims its open through any node. Most clients have their own share and their own file, on
//! which they take byte-range locks and change their lease. The remaining clients all open the same file, and
//! hold read leases on it.

use std::collections::BTreeMap;

use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};
use statedb::fixtures::description;
use statedb::{
    ByteRangeLock, ClientGuid, Durability, DurableFileId, FileKey, FileState, Lease, LeaseEpoch, LeaseKey,
    LeaseState, LeaseVersion, LogId, Millis, OpenDescription, Oplock, Outcome, Owner, Rejection, ShareName,
    State,
};

use super::process::Process;
use super::smb_server::{Action, ClientRequest, ClientResponse};

/// The durable timeout of each open. It is longer than a simulation, so no open expires.
const TIMEOUT: Millis = Millis(300_000);

/// The average time, in milliseconds, that a client with an open file waits before its next action.
const IDLE_MS: u32 = 150;

/// The average time, in milliseconds, that a disconnected client waits before it tries to connect.
const CONNECT_AGAIN_MS: u32 = 20;

/// The number of bytes at the start of a file that a client may lock. Each lock covers one byte.
const LOCKABLE_BYTES: usize = 4;

/// Describes a guarantee that the cluster has broken.
pub(super) type Violation = String;

/// What a client opens.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Opens {
    /// A file of its own, with a durable handle.
    OwnDurable,
    /// A file of its own, with a persistent handle.
    OwnPersistent,
    /// The file that several clients share, with a durable handle. The cluster may close this open when
    /// another client writes to the file, so the open is not guaranteed to survive. The only guarantee is
    /// that a reclaim fails if the open has a stale cache or unsynced writes. This holds even if the cluster
    /// has lost log entries.
    CommonDurable,
}

/// All clients.
#[derive(Debug)]
pub(super) struct Clients {
    clients: Vec<Client>,
    random: StdRng,
    /// The SMB servers that wait for an expired lease. They keep their clients, but send them nothing.
    waiting: Vec<Owner>,
    /// The counter from which requests get their numbers.
    next: u64,
    /// How many reclaims have succeeded.
    pub(super) reclaimed: u64,
    /// How many times a write has made another client's cached data stale.
    pub(super) stale_caches: u64,
    /// Whether a write has made a cache stale in the last millisecond.
    pub(super) has_made_cache_stale: bool,
}

#[derive(Debug)]
struct Client {
    number: u8,
    opens: Opens,
    /// How many opens the client has asked for.
    created: u64,
    /// The SMB server to which the client is connected.
    server: Option<Owner>,
    open: Option<Promised>,
    asked: Option<Asked>,
}

/// The lease state and byte-range locks that a client holds on its open.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Held {
    caching: LeaseState,
    epoch: u16,
    /// The number of locks on each byte.
    locks: [u8; LOCKABLE_BYTES],
}

/// An open that was granted to the client.
#[derive(Clone, Copy, Debug)]
struct Promised {
    held: Held,
    /// The lease and locks that the client asked for in a request that has not been answered. The request may
    /// have been committed, so the cluster may have either this value or `held`.
    unanswered: Option<Held>,
    /// The log entry of the last request for this open that got a response.
    answered_by: LogId,
    /// Whether a quorum has synced `answered_by`.
    is_synced: bool,
    /// The value that the request counter [`Clients::next`] had when the open was granted. A write with a
    /// higher request number was sent after the grant.
    granted_after: u64,
    /// Whether another client has written since the open was granted.
    is_stale: bool,
    /// Whether the client has made a write that is not synced.
    is_dirty: bool,
}

/// A request that the client has sent, and whose response has not arrived yet.
#[derive(Clone, Copy, Debug)]
struct Asked {
    number: u64,
    action: Action,
    /// The lease state and the locks that the client will hold if the request succeeds.
    held: Held,
    /// Whether a reclaim must fail, because the open had a stale cache or unsynced writes when the request
    /// was sent.
    must_be_lost: bool,
}

impl Held {
    const NEW: Self = Self {
        caching: LeaseState(LeaseState::READ | LeaseState::HANDLE),
        epoch: 0,
        locks: [0; LOCKABLE_BYTES],
    };

    fn of(open: &OpenDescription) -> Self {
        let mut locks = [0; LOCKABLE_BYTES];
        open.byte_range_locks.iter().for_each(|lock| locks[lock.offset as usize] += 1);
        let epoch = open.oplock.lease().map_or(0, |lease| lease.epoch.0);
        Self { caching: open.oplock.caching(), epoch, locks }
    }

    fn after(mut self, action: Action) -> Self {
        match action {
            Action::Lock(lock) => self.locks[lock.offset as usize] += 1,
            Action::Unlock(lock) => self.locks[lock.offset as usize] -= 1,
            Action::ChangeLease => {
                self.caching = LeaseState(self.caching.0 ^ LeaseState::WRITE);
                self.epoch += 1;
            }
            _ => {}
        }
        self
    }
}

impl Promised {
    fn is_kept_by(&self, open: &OpenDescription) -> bool {
        let held = Held::of(open);
        held == self.held || Some(held) == self.unanswered
    }
}

fn lock_of(byte: usize) -> ByteRangeLock {
    ByteRangeLock { offset: byte as u64, length: 1, exclusive: true }
}

impl Client {
    /// The id of the newest open that the client has asked for.
    fn id(&self) -> DurableFileId {
        DurableFileId(u64::from(self.number) << 32 | self.created)
    }

    fn description(&self, held: Held) -> OpenDescription {
        let id = self.id().0;
        let (share, inode) = if self.opens == Opens::CommonDurable { (0, 0) } else { (self.number, id) };
        let is_persistent = self.opens == Opens::OwnPersistent;
        OpenDescription {
            client_guid: ClientGuid([self.number; 16]),
            share: ShareName::new(&format!("share-{share}")),
            file: FileKey { device: 1, inode, extid: 0 },
            oplock: Oplock::Lease(Lease {
                // Give each open its own lease key. Earlier opens that the client has abandoned may still
                // exist, and must not share a lease with this open.
                key: LeaseKey(u128::from(id).to_be_bytes()),
                state: held.caching,
                epoch: LeaseEpoch(held.epoch),
                version: LeaseVersion::V2,
            }),
            durability: if is_persistent { Durability::Persistent } else { Durability::DurableV2 },
            durable_open_timeout: TIMEOUT,
            byte_range_locks: (0..LOCKABLE_BYTES).filter(|byte| held.locks[*byte] > 0).map(lock_of).collect(),
            // Make half of the opens of the shared file `relaxed`.
            file_state: (self.opens == Opens::CommonDurable)
                .then(|| FileState { is_relaxed: self.created.is_multiple_of(2), ..FileState::default() }),
            ..description(id)
        }
    }

    /// Chooses the client's next action at random.
    fn choose(&self, held: Held, random: &mut StdRng) -> Action {
        let byte = random.random_range(0..LOCKABLE_BYTES);
        match random.random_range(0..16) {
            0..3 => Action::Close,
            3..8 => Action::Disconnect,
            8 if self.opens == Opens::CommonDurable => Action::DirtyWrite,
            _ if self.opens == Opens::CommonDurable => Action::Write,
            8..10 => Action::Write,
            10 => Action::ChangeLease,
            _ if held.locks[byte] == 0 => Action::Lock(lock_of(byte)),
            _ => Action::Unlock(lock_of(byte)),
        }
    }

    /// Drops the client's connection. A request in progress never gets its response.
    fn disconnect(&mut self) {
        self.server = None;
        if self.asked.take().is_some_and(|asked| asked.action == Action::Close) {
            // The client cannot tell whether its CLOSE succeeded, so it forgets the open.
            self.open = None;
        }
    }

    /// Whether this outcome may legitimately end the client's open.
    fn may_end_with(&self, action: Action, outcome: &Outcome) -> bool {
        use Rejection::{FileClosed, NotOwner, OpenConnected, OpenNotFound};
        match (action, outcome) {
            (Action::Close, Outcome::Closed) => true,
            (Action::Disconnect, Outcome::Closed)
            | (
                Action::Reclaim | Action::Disconnect | Action::Close,
                Outcome::Rejected(OpenNotFound(_) | OpenConnected { .. } | NotOwner { .. } | FileClosed(_)),
            ) => self.opens == Opens::CommonDurable,
            _ => false,
        }
    }

    /// Checks and applies the response to this client's request. `next` is the current value of
    /// [`Clients::next`].
    fn answered(&mut self, asked: Asked, answer: &ClientResponse, next: u64) -> Result<(), Violation> {
        let mut held = asked.held;
        match (asked.action, &answer.outcome, &answer.open) {
            // The share is still assigned to another SMB server. That server may have died without having
            // been declared down yet. The client disconnects and tries again.
            (
                Action::Open | Action::Reclaim,
                Outcome::Rejected(Rejection::ShareServedElsewhere { .. }),
                _,
            ) => {
                self.server = None;
                return Ok(());
            }
            (Action::Reclaim, Outcome::Updated, _) if asked.must_be_lost => {
                return Err(format!("{self:?} has reclaimed a stale or dirty open: {answer:?}"));
            }
            (Action::Reclaim, Outcome::Updated, Some(open))
                if self.open.is_some_and(|promised| promised.is_kept_by(open)) =>
            {
                held = Held::of(open);
            }
            (Action::Open, Outcome::Granted, _)
            | (
                Action::Lock(_)
                | Action::Unlock(_)
                | Action::ChangeLease
                | Action::Write
                | Action::DirtyWrite,
                Outcome::Updated,
                _,
            ) => {}
            (Action::Disconnect, Outcome::Disconnected { .. }, _) => self.server = None,
            (action, outcome, _) if self.may_end_with(action, outcome) => {
                self.server = None;
                self.open = None;
                return Ok(());
            }
            _ => return Err(format!("{self:?} has asked {asked:?}, and was answered: {answer:?}")),
        }
        let (granted_after, is_stale) =
            self.open.map_or((next, false), |open| (open.granted_after, open.is_stale));
        let answered_by = answer.log_id;
        let is_dirty = asked.action == Action::DirtyWrite;
        let is_dirty = is_dirty || self.open.is_some_and(|open| open.is_dirty);
        self.open = Some(Promised {
            held,
            unanswered: None,
            answered_by,
            is_synced: false,
            granted_after,
            is_stale,
            is_dirty,
        });
        Ok(())
    }
}

impl Clients {
    /// Creates one client for each item of `opens`.
    pub(super) fn new(seed: u64, opens: impl Iterator<Item = Opens>) -> Self {
        let client =
            |(number, opens)| Client { number, opens, created: 0, server: None, open: None, asked: None };
        Self {
            clients: (1..).zip(opens).map(client).collect(),
            random: StdRng::seed_from_u64(seed),
            waiting: Vec::new(),
            next: 0,
            reclaimed: 0,
            stale_caches: 0,
            has_made_cache_stale: false,
        }
    }

    /// Lets the clients read their responses and make new requests. If `is_over` is true, their only new
    /// requests are reclaims of disconnected opens.
    pub(super) fn run(
        &mut self,
        processes: &BTreeMap<u64, &Process>,
        now_ms: u64,
        is_over: bool,
    ) -> Result<(), Violation> {
        let serving = processes.values().filter_map(|process| Some(process.serving(now_ms)?.owner));
        let serving: Vec<Owner> = serving.collect();
        let attached =
            Vec::from_iter(processes.values().filter_map(|process| Some(process.attached()?.owner)));
        for client in &mut self.clients {
            if client.server.is_some_and(|server| !attached.contains(&server)) {
                client.disconnect();
            }
        }
        self.waiting = attached.into_iter().filter(|server| !serving.contains(server)).collect();
        self.has_made_cache_stale = false;
        let is_waiting =
            |process: &Process| process.attached().is_some() && process.serving(now_ms).is_none();
        for answer in processes.values().filter(|it| !is_waiting(it)).flat_map(|process| process.answers()) {
            let is_asked =
                |client: &&mut Client| client.asked.is_some_and(|asked| asked.number == answer.number);
            // Drop the response if no client is waiting for it, which happens after a lost connection.
            let Some(client) = self.clients.iter_mut().find(is_asked) else { continue };
            let Some(asked) = client.asked.take() else { continue };
            client.answered(asked, &answer, self.next)?;
            self.reclaimed += u64::from(asked.action == Action::Reclaim && client.server.is_some());
            if client.opens == Opens::CommonDurable
                && matches!(asked.action, Action::Write | Action::DirtyWrite)
            {
                let by = client.number;
                let is_other =
                    |other: &&mut Client| other.opens == Opens::CommonDurable && other.number != by;
                let opens = self.clients.iter_mut().filter(is_other).filter_map(|other| other.open.as_mut());
                for open in opens.filter(|open| !open.is_stale && open.granted_after < asked.number) {
                    open.is_stale = true;
                    self.has_made_cache_stale = true;
                    self.stale_caches += 1;
                }
            }
        }
        self.ask(processes, &serving, is_over);
        Ok(())
    }

    /// Lets clients without a request in progress make new ones.
    fn ask(&mut self, processes: &BTreeMap<u64, &Process>, serving: &[Owner], is_over: bool) {
        for client in self.clients.iter_mut().filter(|client| client.asked.is_none()) {
            let action = match (client.open, client.server) {
                (Some(_), None) => Action::Reclaim,
                _ if is_over => continue,
                (None, _) => Action::Open,
                (Some(_), Some(_)) if !self.random.random_ratio(1, IDLE_MS) => continue,
                (Some(open), Some(_)) if open.is_dirty => Action::Disconnect,
                (Some(open), Some(_)) => client.choose(open.held, &mut self.random),
            };
            if client.server.is_none() && self.random.random_ratio(1, CONNECT_AGAIN_MS) {
                client.server = serving.choose(&mut self.random).copied();
            }
            let Some(server) = client.server else { continue };
            self.next += 1;
            client.created += u64::from(action == Action::Open);
            let held = client.open.map_or(Held::NEW, |open| open.held).after(action);
            if let Some(open) = client.open.as_mut().filter(|open| open.held != held) {
                open.unanswered = Some(held);
            }
            let must_be_lost = client.open.is_some_and(|open| open.is_stale || open.is_dirty);
            client.asked = Some(Asked { number: self.next, action, held, must_be_lost });
            let open = client.description(held);
            processes[&server.node.0].ask(ClientRequest { number: self.next, server, action, open });
        }
    }

    /// Notes the opens whose entries a quorum has synced by now.
    pub(super) fn note_synced(&mut self, is_synced: impl Fn(LogId) -> bool) {
        for open in self.clients.iter_mut().filter_map(|client| client.open.as_mut()) {
            open.is_synced = open.is_synced || is_synced(open.answered_by);
        }
    }

    /// Makes the clients forget their unsynced durable opens, because the cluster may legitimately have lost
    /// them. The clients keep their synced opens and their persistent opens, which must still survive.
    pub(super) fn lose_unsynced_opens(&mut self) {
        for client in &mut self.clients {
            let is_synced = client.asked.is_none() && client.open.is_some_and(|open| open.is_synced);
            if client.opens == Opens::OwnDurable && !is_synced {
                client.server = None;
                client.open = None;
                client.asked = None;
            }
        }
    }

    /// Checks that a replica's state has everything that was granted to the clients. Call this after
    /// [`Self::run`], which disconnects the clients of servers whose leases have expired.
    pub(super) fn check(&self, state: &State) -> Result<(), Violation> {
        let applied = state.applied().map(|applied| applied.index);
        for client in self.clients.iter().filter(|client| client.opens != Opens::CommonDurable) {
            let asked = client.asked.map(|asked| asked.action);
            let promised = client.open.filter(|open| applied >= Some(open.answered_by.index));
            let Some(promised) = promised.filter(|_| asked != Some(Action::Close)) else { continue };
            let Some(open) = state.open(client.id()) else {
                return Err(format!("{client:?} has lost its open"));
            };
            if !promised.is_kept_by(&open.description) {
                return Err(format!("{client:?} has lost a change of its lease or its locks: {open:?}"));
            }
            let is_moving = matches!(asked, Some(Action::Reclaim | Action::Disconnect));
            let is_served = client.server.is_some_and(|server| !self.waiting.contains(&server));
            if is_served && !is_moving && open.connected_through() != client.server {
                return Err(format!(
                    "the lease of its server lasts, but {client:?} has lost {:?}",
                    open.state
                ));
            }
        }
        Ok(())
    }

    /// Whether no client is waiting for a response or has an open left to reclaim.
    pub(super) fn are_settled(&self) -> bool {
        let is_settled =
            |client: &Client| client.asked.is_none() && (client.open.is_none() || client.server.is_some());
        self.waiting.is_empty() && self.clients.iter().all(is_settled)
    }
}
