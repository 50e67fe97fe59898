//! Builds a replicated state with a given number of opens for benchmarks, and generates requests for further
//! opens.
//!
//! Ids, GUIDs, files and names are random, so that consecutive opens do not end up close together in any
//! table. The same seed always produces the same state.

use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use statedb::{
    Arbiter, ClientGuid, Command, CreateGuid, DurableFileId, FileKey, Incarnation, Instance, Lease, LeaseKey,
    Limits, NodeId, OpenDescription, Oplock, Origin, Outcome, Owner, Request, ShareName, Sid, State,
    Timestamp, fixtures,
};

/// The number of clients over which the opens are spread.
const CLIENTS: u64 = 10_000;

/// The number of shares over which the files are spread.
const SHARES: u64 = 16;

/// How many requests the simulated SMB server has in flight at a time.
const OUTSTANDING: u64 = 64;

/// Spare capacity in the list of ids, for opens that are added later.
const ROOM: u64 = 4096;

/// A replicated state, and a simulated SMB server that adds opens to it. Each open is a durable v2 handle
/// whose lease allows read, write and handle caching.
pub(crate) struct Population {
    pub(crate) state: State,
    owner: Owner,
    image_len: usize,
    rng: SmallRng,
    sequence: u64,
    open: Vec<DurableFileId>,
}

impl Population {
    /// A cluster with this many opens.
    pub(crate) fn new(opens: usize, image_len: usize) -> Self {
        let mut population = Self::empty(opens, image_len);
        while population.open.len() < opens {
            let command = population.request_open();
            population.apply(&command);
            population.forget_changes();
        }
        population
    }

    /// An empty cluster with room for `opens` opens.
    pub(crate) fn empty(opens: usize, image_len: usize) -> Self {
        let limits = Limits { state_bytes_max: u64::MAX, user_bytes_max: u64::MAX, ..Limits::DEFAULT };
        let mut population = Self {
            state: State::new(limits),
            owner: Owner { node: NodeId(1), incarnation: Incarnation(1) },
            image_len,
            rng: SmallRng::seed_from_u64(1),
            sequence: 0,
            open: Vec::with_capacity(opens + ROOM as usize),
        };
        population.use_node(NodeId(1));
        population
    }

    /// Registers `node`, and makes it the sender of all following requests.
    pub(crate) fn use_node(&mut self, node: NodeId) {
        self.owner = Owner { node, incarnation: Incarnation(1) };
        let instance = Instance([1; 16]);
        self.apply(&Command::RegisterNode { node, instance, arbiter: Arbiter::SmbServer });
    }

    /// Builds a request for one more open. Like a request that was read from the log, it shares no memory
    /// with other requests.
    pub(crate) fn request_open(&mut self) -> Command {
        let id = DurableFileId(self.rng.random::<u64>() >> 1);
        self.open.push(id);
        let request = Request::Grant(Box::new(self.description(id)));
        self.propose(request)
    }

    /// A request to close a random open.
    pub(crate) fn request_close(&mut self) -> Command {
        let position = self.rng.random_range(0..self.open.len());
        let id = self.open.swap_remove(position);
        self.propose(Request::Close(id))
    }

    /// Applies a command.
    ///
    /// # Panics
    ///
    /// If it is refused.
    pub(crate) fn apply(&mut self, command: &Command) {
        let log_id = self.state.next_log_id(1);
        let outcome = self.state.apply(log_id, Timestamp(log_id.index), command);
        assert!(!matches!(outcome, Outcome::Rejected(_)), "{command}: {outcome}");
    }

    /// Discards the accumulated changes, events and transitions, which a real node would consume.
    pub(crate) fn forget_changes(&mut self) {
        self.state.take_changes();
        self.state.take_events();
        self.state.take_transitions();
    }

    fn propose(&mut self, request: Request) -> Command {
        self.sequence += 1;
        let first_outstanding = self.sequence.saturating_sub(OUTSTANDING);
        Command::FromSmbServer {
            origin: Origin { owner: self.owner, sequence: self.sequence, first_outstanding },
            request,
        }
    }

    fn description(&mut self, id: DurableFileId) -> OpenDescription {
        let client = self.rng.random_range(0..CLIENTS);
        OpenDescription {
            create_guid: CreateGuid(self.rng.random()),
            client_guid: ClientGuid(SmallRng::seed_from_u64(client).random()),
            durable_owner: Sid(format!("S-1-5-21-1004336348-1177238915-682003330-{client}").into()),
            share: ShareName::new(&format!("projects-{}", self.rng.random_range(0..SHARES))),
            // Give the path a typical length of about 40 bytes.
            path: format!("customers/{:016x}/report.docx", self.rng.random::<u64>()).into(),
            file: FileKey { device: 0xFD01, inode: self.rng.random::<u64>(), extid: 0 },
            oplock: self.lease(),
            // Use all 64 entries for a realistic size, because Samba always stores the whole array.
            lock_sequence_array: vec![0xFF; 64],
            image: vec![0x1F; self.image_len].into(),
            ..fixtures::description(id.0)
        }
    }

    fn lease(&mut self) -> Oplock {
        let Oplock::Lease(lease) = fixtures::lease(0, fixtures::RWH) else { unreachable!("it is a lease") };
        Oplock::Lease(Lease { key: LeaseKey(self.rng.random()), ..lease })
    }
}
