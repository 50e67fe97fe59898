//! The clients of the simulated SMB servers, and what they were promised.
//!
//! Each client has one file open. It loses its connection or gives it up, and reclaims its open through any
//! node. Most clients have a durable handle and a file of their own. The others work with one file, with
//! leases to cache what they read.

use std::collections::BTreeMap;

use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};
use statedb::fixtures::{create, dh2c, dh2q, lease};
use statedb::{
    BreakTarget, ClientGuid, Create, CreateGuid, DurableFileId, FileKey, LeaseEpoch, LeaseState, LogId, Open,
    OpenedHow, Operation, Oplock, Outcome, Owner, Rejection, Request, SessionId, State,
};

use super::process::Process;
use super::smb_server::{ClientRequest, ClientResponse};

/// How long an open outlives its connection: longer than a simulation.
const TIMEOUT_MS: u64 = 300_000;

/// How many milliseconds pass on average until a client with an open does something.
const IDLE_MS: u32 = 150;

/// How many milliseconds pass on average until a client without a connection tries to connect.
const CONNECT_AGAIN_MS: u32 = 20;

/// A client that may lose its open gives it up after one of so many refused reclaims.
const GIVE_UP_INTERVAL: u64 = 64;

/// What was promised and is not true.
pub(super) type Violation = String;

/// What a client opens.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Opens {
    /// A file of its own, with a durable handle.
    OwnFile,
    /// The common file, with a persistent handle.
    CommonPersistent,
    /// The common file, with a durable handle. Any write of another client may end it. So the only promise is
    /// that a stale cache is not returned, which also holds when the cluster has lost entries.
    CommonDurable,
}

/// All clients.
#[derive(Debug)]
pub(super) struct Clients {
    clients: Vec<Client>,
    random: StdRng,
    /// Numbers requests and sessions.
    next: u64,
    /// The newest log entry that any client knows.
    newest: u64,
    writes: Vec<Write>,
    /// How many reclaims have succeeded.
    pub(super) reclaimed: u64,
    /// Whether a write has made a cache stale in the last millisecond.
    pub(super) has_made_cache_stale: bool,
}

#[derive(Debug)]
struct Client {
    number: u8,
    opens: Opens,
    /// How many opens it has asked for.
    created: u64,
    connection: Option<Connection>,
    open: Option<Promised>,
    asked: Option<Asked>,
}

#[derive(Clone, Copy, Debug)]
struct Connection {
    server: Owner,
    session: SessionId,
}

/// An open that the client was told to have.
#[derive(Clone, Copy, Debug)]
struct Promised {
    id: DurableFileId,
    /// The epoch of its lease, as far as the client knows. A break begins a new one.
    epoch: Option<LeaseEpoch>,
    /// The log entry from which on the client has cached in this epoch.
    cached_since: u64,
    /// The log entry that has connected it last.
    connected: u64,
    /// The newest entry that has answered a request for it, until a quorum has synced that entry.
    unsynced: Option<LogId>,
    /// [`Clients::next`] when it was granted.
    granted_after: u64,
    /// Whether another client has written since then.
    is_stale: bool,
}

/// A request without a response.
#[derive(Clone, Copy, Debug)]
struct Asked {
    number: u64,
    what: What,
    /// [`Clients::newest`] when it was made. Its log entry is a later one.
    after: u64,
    /// [`Promised::is_stale`] when it was made.
    is_stale: bool,
}

/// The common file was changed by a log entry after `after`, up to `upto`.
#[derive(Clone, Copy, Debug)]
struct Write {
    by: u8,
    after: u64,
    upto: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum What {
    Create,
    Reclaim,
    Write,
    Close,
    /// The client logs off, or its connection is lost and the server knows that.
    EndSession,
}

impl Client {
    fn create(&self, session: SessionId) -> Create {
        let reads = lease(self.number, LeaseState::READ | LeaseState::HANDLE);
        let mut create = create(self.number, reads);
        create.client.session = session;
        let unique = u64::from(self.number) << 32 | self.created;
        match self.opens {
            Opens::OwnFile => {
                create.requested = Oplock::Batch;
                create.file = FileKey { device: 1, inode: unique, extid: 0 };
            }
            Opens::CommonPersistent => {}
            // Opens that it has given up may still exist, and must not share their lease with this one.
            Opens::CommonDurable => create.client.client_guid = ClientGuid(u128::from(unique).to_be_bytes()),
        }
        create
    }

    fn request(&self, what: What, session: SessionId) -> Option<Request> {
        let create_guid =
            CreateGuid((u128::from(self.number) << 64 | u128::from(self.created)).to_be_bytes());
        let mut create = self.create(session);
        let is_persistent = self.opens == Opens::CommonPersistent;
        Some(match (what, self.open) {
            (What::Create, None) => {
                create.contexts = dh2q(TIMEOUT_MS, is_persistent);
                if let Some(context) = &mut create.contexts.durable_request_v2 {
                    context.create_guid = create_guid;
                }
                Request::Create(Box::new(create))
            }
            (What::Reclaim, Some(open)) => {
                create.contexts = dh2c(open.id, is_persistent);
                if let Some(context) = &mut create.contexts.durable_reconnect_v2 {
                    context.create_guid = create_guid;
                }
                Request::Create(Box::new(create))
            }
            (What::Write, Some(open)) => Request::Operate { open: open.id, operation: Operation::Write },
            (What::Close, Some(open)) => Request::Close(open.id),
            (What::EndSession, Some(_)) => Request::EndSession(session),
            _ => return None,
        })
    }

    /// The connection is lost, and with it the response to any request.
    fn disconnect(&mut self) {
        self.connection = None;
        if self.asked.take().is_some_and(|asked| asked.what == What::Close) {
            // It does not know whether there is an open, and does not ask.
            self.open = None;
        }
    }

    /// Reads the response to its request. `next` is [`Clients::next`].
    fn answered(&mut self, asked: Asked, answer: &ClientResponse, next: u64) -> Result<(), Violation> {
        let index = answer.log_id.index;
        let may_lose_open = self.opens == Opens::CommonDurable;
        let epoch = |oplock: Oplock| oplock.lease().map(|lease| lease.epoch);
        match (asked.what, &answer.outcome, self.open) {
            (What::Create, Outcome::Opened(opened), _)
                if opened.how == OpenedHow::Created && (opened.durable.is_some() || may_lose_open) =>
            {
                self.open = Some(Promised {
                    id: opened.durable_file_id,
                    epoch: epoch(opened.oplock),
                    cached_since: index,
                    connected: index,
                    unsynced: None,
                    granted_after: next,
                    is_stale: false,
                });
            }
            (What::Reclaim, Outcome::Opened(opened), _)
                if may_lose_open && asked.is_stale && opened.oplock.caching().has_read_caching() =>
            {
                return Err(format!("{self:?} has reclaimed a stale cache: {opened:?}"));
            }
            (What::Reclaim, Outcome::Opened(opened), Some(open))
                if opened.how == OpenedHow::Reconnected && opened.durable_file_id == open.id =>
            {
                let epoch = epoch(opened.oplock);
                let cached_since = if epoch == open.epoch { open.cached_since } else { index };
                self.open = Some(Promised { epoch, cached_since, connected: index, ..open });
            }
            // If the cluster has lost the end of its session, the open stays connected.
            (What::Reclaim, Outcome::Rejected(Rejection::OpenConnected { .. }), _)
                if may_lose_open && asked.number.is_multiple_of(GIVE_UP_INTERVAL) =>
            {
                (self.connection, self.open) = (None, None);
            }
            // Its earlier server was not declared down yet, or an earlier attempt has succeeded.
            (What::Reclaim, Outcome::Rejected(Rejection::OpenConnected { .. }), _) => self.connection = None,
            // An earlier attempt to reclaim the open, through another node, has come after the last one.
            (_, Outcome::Rejected(Rejection::NotOwner { .. } | Rejection::FileClosed(_)), _)
                if self.opens == Opens::CommonPersistent =>
            {
                self.connection = None
            }
            // Another client is disconnected, and could not give up its lease.
            (What::Create | What::Write, Outcome::Rejected(Rejection::HeldByPersistentOpen(_)), _) => {}
            (What::Write, Outcome::Proceed, _) => {}
            (What::Close, Outcome::Closed, _) => self.open = None,
            (What::EndSession, Outcome::SessionEnded { .. }, _) => self.connection = None,
            (_, Outcome::Rejected(_), _) if may_lose_open => (self.connection, self.open) = (None, None),
            (_, outcome, _) => {
                return Err(format!("{self:?} has asked {asked:?}, and was answered: {outcome:?}"));
            }
        }
        self.open.iter_mut().for_each(|open| open.unsynced = Some(answer.log_id));
        Ok(())
    }

    /// What it has read before others have written must not count any more, or it is being told so.
    fn check_cache(
        &self,
        promised: Promised,
        open: &Open,
        state: &State,
        writes: &[Write],
    ) -> Result<(), Violation> {
        let applied = state.applied().map(|applied| applied.index);
        let is_missed = |write: &&Write| {
            write.by != self.number && write.after >= promised.cached_since && Some(write.upto) <= applied
        };
        let (lease, held) = (open.description.lease_id(), open.description.oplock.lease());
        // In a later epoch, the client has dropped its cache.
        let held = held.filter(|held| Some(held.epoch) == promised.epoch);
        let caches = held.is_some_and(|held| held.state.0 & LeaseState::READ != 0);
        let is_told = lease.is_some_and(|lease| state.break_in_progress(BreakTarget::Lease(lease)).is_some());
        match writes.iter().find(is_missed) {
            Some(write) if caches && !is_told => {
                Err(format!("{self:?} may use what it has cached before {write:?}: {open:?}"))
            }
            _ => Ok(()),
        }
    }
}

impl Clients {
    /// Clients that open these files.
    pub(super) fn new(seed: u64, opens: impl Iterator<Item = Opens>) -> Self {
        let client =
            |(number, opens)| Client { number, opens, created: 0, connection: None, open: None, asked: None };
        Self {
            clients: (1..).zip(opens).map(client).collect(),
            random: StdRng::seed_from_u64(seed),
            next: 0,
            newest: 0,
            writes: Vec::new(),
            reclaimed: 0,
            has_made_cache_stale: false,
        }
    }

    /// Lets the clients read their responses and make new requests. If `is_over`, they only reclaim what they
    /// have lost.
    pub(super) fn run(
        &mut self,
        processes: &BTreeMap<u64, &Process>,
        now_ms: u64,
        is_over: bool,
    ) -> Result<(), Violation> {
        let serving =
            processes.iter().filter_map(|(node, process)| Some((*node, process.serving(now_ms)?.owner)));
        let serving: BTreeMap<u64, Owner> = serving.collect();
        for client in &mut self.clients {
            let is_served = |to: Connection| serving.get(&to.server.node.0) == Some(&to.server);
            if client.connection.is_some_and(|connection| !is_served(connection)) {
                client.disconnect();
            }
        }
        self.has_made_cache_stale = false;
        for answer in processes.values().flat_map(|process| process.answers()) {
            let is_asked =
                |client: &&mut Client| client.asked.is_some_and(|asked| asked.number == answer.number);
            // Otherwise its connection was lost.
            let Some(client) = self.clients.iter_mut().find(is_asked) else { continue };
            let Some(asked) = client.asked.take() else { continue };
            client.answered(asked, &answer, self.next)?;
            self.newest = self.newest.max(answer.log_id.index);
            self.reclaimed += u64::from(asked.what == What::Reclaim && client.connection.is_some());
            if answer.outcome == Outcome::Proceed {
                let by = client.number;
                self.writes.push(Write { by, after: asked.after, upto: answer.log_id.index });
                let others = self.clients.iter_mut().filter(|other| other.number != by);
                let opens = others.filter_map(|other| other.open.as_mut());
                for open in opens.filter(|open| !open.is_stale && open.granted_after < asked.number) {
                    (open.is_stale, self.has_made_cache_stale) = (true, true);
                }
            }
        }
        self.ask(processes, &serving, is_over);
        Ok(())
    }

    /// Lets clients without a request in progress make new ones.
    fn ask(&mut self, processes: &BTreeMap<u64, &Process>, serving: &BTreeMap<u64, Owner>, is_over: bool) {
        let servers: Vec<_> = serving.values().copied().collect();
        for client in self.clients.iter_mut().filter(|client| client.asked.is_none()) {
            let what = match (client.open, client.connection) {
                (Some(_), None) => What::Reclaim,
                _ if is_over => continue,
                (None, _) => What::Create,
                (Some(_), Some(_)) if !self.random.random_ratio(1, IDLE_MS) => continue,
                (Some(_), Some(_)) => match self.random.random_range(0..4) {
                    0 => What::Close,
                    1 | 2 if client.opens != Opens::OwnFile => What::Write,
                    _ => What::EndSession,
                },
            };
            self.next += 1;
            let number = self.next;
            if client.connection.is_none() && self.random.random_ratio(1, CONNECT_AGAIN_MS) {
                let server = servers.choose(&mut self.random).copied();
                client.connection = server.map(|server| Connection { server, session: SessionId(number) });
            }
            let Some(connection) = client.connection else { continue };
            client.created += u64::from(what == What::Create);
            let Some(request) = client.request(what, connection.session) else { continue };
            let is_stale = client.open.is_some_and(|open| open.is_stale);
            client.asked = Some(Asked { number, what, after: self.newest, is_stale });
            if let Some(process) = processes.get(&connection.server.node.0) {
                process.ask(ClientRequest { number, request });
            }
        }
    }

    /// Notes the opens whose entries a quorum has synced by now.
    pub(super) fn note_synced(&mut self, is_synced: impl Fn(LogId) -> bool) {
        for open in self.clients.iter_mut().filter_map(|client| client.open.as_mut()) {
            open.unsynced.take_if(|entry| is_synced(*entry));
        }
    }

    /// Gives up the durable opens that the cluster may have lost. Synced and persistent ones stay
    /// promised.
    pub(super) fn lose_unsynced_opens(&mut self) {
        self.newest = 0;
        for client in &mut self.clients {
            let is_synced = client.asked.is_none() && client.open.is_some_and(|open| open.unsynced.is_none());
            if client.opens == Opens::OwnFile && !is_synced {
                (client.connection, client.open, client.asked) = (None, None, None);
            }
            client.asked.iter_mut().for_each(|asked| asked.after = 0);
        }
    }

    /// Compares a replica with the promises. To be called after [`Self::run`], which notices every lease that
    /// is over.
    pub(super) fn check(&self, state: &State) -> Result<(), Violation> {
        let applied = state.applied().map(|applied| applied.index);
        for client in self.clients.iter().filter(|client| client.opens != Opens::CommonDurable) {
            let asked = client.asked.map(|asked| asked.what);
            let promised =
                client.open.filter(|open| applied >= Some(open.connected) && asked != Some(What::Close));
            let Some(promised) = promised else { continue };
            let Some(open) = state.open(promised.id) else {
                return Err(format!("{client:?} has lost its open"));
            };
            // A persistent open can be reclaimed while it is connected, also by a request that comes late.
            let owner = client.connection.filter(|_| asked.is_none() && client.opens == Opens::OwnFile);
            if owner.is_some_and(|owner| open.connected_through() != Some(owner.server)) {
                return Err(format!(
                    "the lease of its server lasts, but {client:?} has lost {:?}",
                    open.state
                ));
            }
            client.check_cache(promised, open, state, &self.writes)?;
        }
        Ok(())
    }

    /// Whether every client has its open, or none, and waits for nothing.
    pub(super) fn are_settled(&self) -> bool {
        let is_settled = |client: &Client| {
            client.asked.is_none() && (client.open.is_none() || client.connection.is_some())
        };
        self.clients.iter().all(is_settled)
    }
}
