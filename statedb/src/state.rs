//! The replicated state: what the cluster has agreed on, and the rules by which it changes.
//!
//! Every replica runs [`State::apply`] on the same commands in the same order and must reach the same state.
//! So nothing here reads a clock, draws a random number, reads a file or iterates a hash map. No type here
//! derives serialization. These types may change at any time, whereas the stored format may change only with
//! a release.
//!
//! This file defines the tables of the state, and dispatches each command to its rule. The rules are `impl
//! State` blocks. The modules with data types (`open`, `command`, `outcome`, …) import no rules. For the
//! rules that handle the reports of SMB servers, start reading in the module `reported`.

use std::collections::{BTreeMap, BTreeSet};

mod address_list;
mod arbiter;
mod byte_range_lock;
mod close;
mod close_reason;
mod cluster_version;
mod command;
mod creation;
mod databases;
mod delete_on_close;
mod drain;
mod event;
mod examination;
mod fence_target;
mod file_state;
mod hash;
mod hook;
mod idle_clients;
mod ids;
#[cfg(any(test, feature = "fixtures"))]
pub mod invariants;
mod job;
mod limits;
mod node;
mod open;
mod open_table;
mod oplock;
mod orphans;
mod outcome;
mod placement;
mod public_address;
mod rejection;
mod remediation;
mod remedy;
mod reported;
mod settings;
mod share;
pub mod share_mode;
mod snapshot;
mod staging;
mod storage;
mod storage_client;
mod time;
mod transition;
mod volume;

pub use address_list::AddressList;
pub use arbiter::Arbiter;
pub use byte_range_lock::ByteRangeLock;
pub use close_reason::CloseReason;
pub use cluster_version::ClusterVersion;
pub use command::{
    Command, LocksChange, Observation, ObservationKind, Origin, Reclaim, Request, Silence, Update,
};
pub use creation::{BeginCreate, Creation, NameHash};
pub use databases::{
    DATABASE_BYTES_MAX, DatabaseChange, DatabaseCluster, DatabaseMember, Databases, RowKey, SealedRow,
    Staged, Transaction,
};
pub use delete_on_close::{DeletePending, DeleteState};
pub use drain::DrainCause;
pub use event::{Event, EventKind, Subject};
pub use examination::Examination;
pub use fence_target::{FenceTarget, FenceTerms, FencedMachine, SESSIONS_MAX, StorageSession, TargetChange};
pub use file_state::{FileChanging, FileExamined, FileStamp, FileState, FileSynced};
pub use hash::fnv_1a;
pub use hook::HookReport;
pub use idle_clients::Contender;
pub use ids::{
    AppInstance, AppInstanceVersion, ClientGuid, CreateGuid, Directory, DurableFileId, FileKey, Incarnation,
    Instance, LeaseId, LeaseKey, LogId, NodeId, Owner, ShareName, Sid,
};
pub use job::{DelayedCopy, Job, JobKind, JobOrder, JobStep, Placement, PlacementChange, Site, Synced};
pub use limits::{BudgetTooSmall, Limits};
pub use node::{Node, NodeState};
pub use open::{
    AccessMask, CreateAction, CreateOptions, Durability, ImageDigest, Open, OpenDescription, OpenIdentity,
    OpenState, ShareAccess,
};
pub use open_table::{CopiedOpens, OpenCounts};
pub use oplock::{Lease, LeaseEpoch, LeaseState, LeaseVersion, Oplock, OplockState};
pub use outcome::Outcome;
pub use public_address::PublicAddress;
pub use rejection::Rejection;
pub use remedy::{InForce, Remediation, RemediationLimit, Remedy, Repeated, Step, Votes};
pub use settings::{ChangeSettings, Settings, SettingsChange, Timing};
pub use snapshot::{Record, Snapshot, SnapshotError};
pub use staging::first_part;
pub use storage_client::{StorageChange, StorageClient, StorageState};
pub use time::{Millis, Timestamp};
pub use transition::{Loss, Transition, TransitionKind};
pub use volume::{VolumeChange, VolumeRole};

use open_table::OpenTable;

/// The number of Raft terms that a node of release 0.4.0 skips if it may have lost entries that it had
/// acknowledged. The logs of that release must give the same state when they are replayed.
const TERMS_SKIPPED_AFTER_LOSS: u64 = 100_000;

/// The parts of the state that have changed since the last call of [`State::take_changes`]. Tasks use this to
/// keep up with the state.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Changes {
    /// Opens that were granted, changed or closed.
    pub opens: BTreeSet<DurableFileId>,
    /// Shares that got or lost a serving node.
    pub shares: BTreeSet<ShareName>,
    /// Files whose pending deletion was recorded, became due, or was completed.
    pub deletes: BTreeSet<FileKey>,
    /// Whether a [`Creation`] has begun or ended.
    pub creations: bool,
    /// Whether the settings were changed.
    pub settings: bool,
}

/// The number of the first event. It is 1, so that a listener can use 0 for "none seen yet".
const FIRST_EVENT: u64 = 1;

/// Everything that the cluster has agreed on. All tables are fields of this one struct, because any rule may
/// read and write any table.
#[derive(Clone, Debug)]
pub struct State {
    /// The limits in force: those of `settings`, or the initial limits until the cluster has settings.
    limits: Limits,
    settings: Option<Settings>,
    applied: Option<LogId>,
    now: Timestamp,
    nodes: BTreeMap<NodeId, Node>,
    shares: BTreeMap<ShareName, Owner>,
    /// The directories of the shares in use.
    directories: BTreeMap<ShareName, BTreeSet<Directory>>,
    remote_nodes: BTreeSet<NodeId>,
    placements: BTreeMap<ShareName, Placement>,
    opens: OpenTable,
    deletes: BTreeMap<FileKey, DeletePending>,
    /// The number of bytes that the pending deletions in `deletes` count against the state's memory budget.
    bytes_of_deletes: open_table::Usage,
    creations: BTreeMap<NameHash, Creation>,
    public_addresses: BTreeMap<PublicAddress, Owner>,
    address_list: Option<AddressList>,
    databases: Databases,
    next_event: u64,

    // The following fields are output for readers of the state. They are not replicated.
    changes: Changes,
    events: Vec<Event>,
    transitions: Vec<Transition>,
}

impl PartialEq for State {
    /// Compares only the replicated fields, not the output for readers (changes, events, transitions).
    fn eq(&self, other: &Self) -> bool {
        self.limits == other.limits
            && self.settings == other.settings
            && self.applied == other.applied
            && self.now == other.now
            && self.nodes == other.nodes
            && self.shares == other.shares
            && self.directories == other.directories
            && self.remote_nodes == other.remote_nodes
            && self.placements == other.placements
            && self.opens == other.opens
            && self.deletes == other.deletes
            && self.bytes_of_deletes == other.bytes_of_deletes
            && self.creations == other.creations
            && self.public_addresses == other.public_addresses
            && self.address_list == other.address_list
            && self.databases == other.databases
            && self.next_event == other.next_event
    }
}

impl Eq for State {}

impl State {
    /// Creates the state as it is before the first log entry. `limits` apply until the cluster has committed
    /// its settings. A new cluster commits settings before it does anything else.
    #[must_use]
    pub fn new(limits: Limits) -> Self {
        Self {
            limits,
            settings: None,
            applied: None,
            now: Timestamp::default(),
            nodes: BTreeMap::new(),
            shares: BTreeMap::new(),
            directories: BTreeMap::new(),
            remote_nodes: BTreeSet::new(),
            placements: BTreeMap::new(),
            opens: OpenTable::default(),
            deletes: BTreeMap::new(),
            bytes_of_deletes: open_table::Usage::default(),
            creations: BTreeMap::new(),
            public_addresses: BTreeMap::new(),
            address_list: None,
            databases: Databases::default(),
            next_event: FIRST_EVENT,
            changes: Changes::default(),
            events: Vec::new(),
            transitions: Vec::new(),
        }
    }

    /// Applies one committed command and returns what its proposer should be told.
    ///
    /// Every replica runs this function, so the result must depend only on `self` and the arguments. The
    /// function cannot fail. If it refuses a command, it returns the refusal as an [`Outcome`], and the entry
    /// still counts as applied.
    ///
    /// # Panics
    ///
    /// If `log_id` does not directly follow the entry that was applied last. The replica then disagrees with
    /// its own log, and must not acknowledge the next entry.
    pub fn apply(&mut self, log_id: LogId, proposed_at: Timestamp, command: &Command) -> Outcome {
        let next = self.applied.map_or(0, |applied| applied.index + 1);
        assert_eq!(log_id.index, next, "entry applied out of order");
        self.applied = Some(log_id);

        // Never let cluster time go back, so that an expired deadline stays expired on every replica.
        // `proposed_at` comes from the leader's monotonic clock; a new leader continues counting from the
        // latest applied time.
        self.now = self.now.max(proposed_at);

        let decided = match command {
            Command::RegisterNode { node, instance, arbiter } => {
                self.register_node(*node, *instance, *arbiter)
            }
            Command::NodeDown { node, incarnation, silence } => {
                // If the node's heartbeats have stopped, assume that its `clusterd` is dead too. Expel that
                // `clusterd` from the cluster databases now, so that the failover does not need a second log
                // entry to do so.
                if silence.is_some() && self.is_up(Owner { node: *node, incarnation: *incarnation }) {
                    self.expel_from_databases(*node);
                }
                let outcome = self.node_down(*node, *incarnation);
                self.remove_expelled();
                Ok(outcome)
            }
            Command::ChangeDatabases(change) => Ok(self.change_databases(change)),
            Command::ChangeStorage { node, after, change } => Ok(self.change_storage(*node, *after, change)),
            Command::ChangeVolume { node, after, change } => Ok(self.change_volume(*node, *after, *change)),
            Command::ChangeFenceTarget(change) => Ok(self.change_fence_target(change)),
            Command::ClientsWait { owner, wait } => Ok(self.set_clients_wait(*owner, *wait)),
            Command::FilesExamined { node, files } => Ok(self.files_examined(*node, files)),
            Command::MissExaminations { node, except } => Ok(self.miss_examinations(*node, except)),
            Command::DoubtOpen { open } => Ok(self.doubt_open(*open)),
            Command::ExpireOpens => Ok(self.expire_opens()),
            Command::EndReservations { opens } => Ok(self.end_reservations(opens)),
            Command::OrphanOpens { opens } => Ok(self.orphan_opens(opens)),
            Command::ChangeSettings(change) => self.change_settings(change),
            Command::CloseOpen { open } => self.close_by_operator(*open),
            Command::Observe(_) | Command::ComputeDigest | Command::Barrier | Command::Canary => {
                Ok(Outcome::Updated)
            }
            Command::DrainNode { node } => self.drain_node(*node, DrainCause::Operator),
            Command::StopNode { node } if self.is_drained(*node) => Ok(Outcome::Updated),
            Command::StopNode { node } => self.drain_node(*node, DrainCause::Stop),
            Command::StartNode { node } => self.end_drain(*node, DrainCause::Stop),
            Command::Remediate(remedy) => self.remediate(remedy),
            Command::UndrainNode { node } => self.undrain_node(*node),
            Command::ReportHook(report) => {
                self.emit(None, EventKind::HookEnded(report.clone()));
                Ok(Outcome::Updated)
            }
            Command::SetAddressList(list) => Ok(self.set_address_list(list)),
            Command::MoveAddress { address, from, to } => Ok(self.move_address(address, *from, *to)),
            Command::ChangePlacement(change) => self.change_placement(change),
            Command::FromSmbServer { origin, request } => self.respond(origin, request),
        };
        // The requests of SMB servers are frequent, and change no node.
        if !matches!(command, Command::FromSmbServer { .. }) {
            self.settle_placements();
        }
        self.forget_dead_incarnations();
        self.clear_staged_rows();
        decided.unwrap_or_else(Outcome::Rejected)
    }

    /// Advances `applied` past a log entry that has no command, that is, a blank or a membership entry. Each
    /// Raft term begins with a blank entry, so this is also where we detect the jump in the term by which
    /// a node of release 0.4.0 says that committed entries may have been lost.
    ///
    /// # Panics
    ///
    /// If the entry is not newer than the one applied before it.
    pub fn skip(&mut self, log_id: LogId) {
        let applied = self.applied.replace(log_id);
        assert!(applied.is_none_or(|applied| applied.index < log_id.index), "entry skipped out of order");
        if applied.is_some_and(|applied| log_id.term.saturating_sub(applied.term) >= TERMS_SKIPPED_AFTER_LOSS)
        {
            self.assume_lost_dirty_marks();
        }
    }

    /// Applies a request, unless its proposer is no longer up. A retry gets the cached response, so every
    /// request is idempotent.
    fn respond(&mut self, origin: &Origin, request: &Request) -> Result<Outcome, Rejection> {
        let owner = origin.owner;
        let outstanding_max = self.limits.outstanding_max;
        let node = self.live_node(owner)?;
        if let Some(first_outcome) = node.responses.get(&origin.sequence) {
            return Ok(first_outcome.clone());
        }
        node.advance_window(origin, outstanding_max)?;

        let outcome = self.decide(owner, request).unwrap_or_else(Outcome::Rejected);
        self.report_refused_claim(owner, request, &outcome);

        let node = self.live_node(owner).expect("a request does not fence its proposer");
        node.responses.insert(origin.sequence, outcome.clone());
        Ok(outcome)
    }

    fn decide(&mut self, owner: Owner, request: &Request) -> Result<Outcome, Rejection> {
        self.orphan_affected_opens(request);
        match request {
            Request::FileDeleted(file) => self.file_deleted(owner, *file),
            Request::BeginCreate(create) => Ok(self.begin_create(*create)),
            Request::EndCreate(name) => Ok(self.end_create(*name)),
            Request::Grant(description) => self.grant(owner, description),
            Request::Update(update) => self.update(owner, update),
            Request::Disconnect(open) => self.disconnect(owner, *open),
            Request::Claim(claim) => self.claim(owner, claim),
            Request::ClaimAhead { opens } => self.claim_ahead(owner, opens),
            Request::GrantClaim { open, left } => self.grant_claim(owner, *open, *left),
            Request::RefuseClaim { open, reason } => self.refuse_claim(owner, *open, *reason),
            Request::NoteLateReclaim(open) => Ok(self.note_late_reclaim(owner, *open)),
            Request::Unprotect { open, reason } => self.unprotect(owner, *open, *reason),
            Request::FileChanging(report) => Ok(self.file_changing(owner, report)),
            Request::FileSynced(report) => Ok(self.file_synced(owner, report)),
            Request::KeepFile(file) => self.keep_file(*file),
            Request::Close(open) => self.close(owner, *open),
            Request::ServeShare(share) => self.serve_share(owner, share, &BTreeSet::new()),
            Request::ServeShareAt { share, directories } => self.serve_share(owner, share, directories),
            Request::ReleaseShare(share) => Ok(self.release_share(owner, share)),
        }
    }

    /// Emits an event that tells operators why a claim was refused.
    fn report_refused_claim(&mut self, owner: Owner, request: &Request, outcome: &Outcome) {
        let (Request::Claim(claim), Outcome::Rejected(rejection)) = (request, outcome) else { return };
        // Emit no event if `owner` already owns the open. This happens when an earlier claim succeeded, but
        // the sidecar restarted, lost the response and sent the claim again.
        if matches!(rejection, Rejection::OpenConnected { owner: current, .. } if *current == owner) {
            return;
        }
        let open = claim.durable_file_id;
        let rejection = rejection.clone();
        self.emit(None, EventKind::ReclaimRefused { open, owner, rejection });
    }

    /// Emits the event for a reclaim that the SMB server has refused by itself. If the open exists, the
    /// client's request did not match it.
    fn note_late_reclaim(&mut self, owner: Owner, open: DurableFileId) -> Outcome {
        let rejection = match self.open(open) {
            Some(_) => Rejection::CreateGuidMismatch(open),
            None => Rejection::OpenNotFound(open),
        };
        self.emit(None, EventKind::ReclaimRefused { open, owner, rejection });
        Outcome::Updated
    }

    /// The newest applied entry.
    #[must_use]
    pub fn applied(&self) -> Option<LogId> {
        self.applied
    }

    /// The current cluster time, which is the latest `proposed_at` of all applied commands.
    #[must_use]
    pub fn now(&self) -> Timestamp {
        self.now
    }

    /// The limits that apply now.
    #[must_use]
    pub fn limits(&self) -> Limits {
        self.limits
    }

    /// Returns the state of `node`, or `None` if it has never registered.
    #[must_use]
    pub fn node(&self, node: NodeId) -> Option<&Node> {
        self.nodes.get(&node)
    }

    /// All nodes that ever registered, by id.
    pub fn nodes(&self) -> impl Iterator<Item = (NodeId, &Node)> {
        self.nodes.iter().map(|(id, node)| (*id, node))
    }

    /// The serving node of a share.
    #[must_use]
    pub fn serving_node(&self, share: &ShareName) -> Option<Owner> {
        self.shares.get(share).copied()
    }

    /// All shares that have a serving node, by name.
    pub fn shares(&self) -> impl Iterator<Item = (&ShareName, Owner)> {
        self.shares.iter().map(|(name, serving)| (name, *serving))
    }

    /// Looks up an open by its id.
    #[must_use]
    pub fn open(&self, id: DurableFileId) -> Option<&Open> {
        self.opens.get(id)
    }

    /// All opens, by id.
    pub fn opens(&self) -> impl Iterator<Item = &Open> {
        self.opens.iter()
    }

    /// Whether any open is an orphan, or is about to become one.
    #[must_use]
    pub fn has_opens_of_dead(&self) -> bool {
        let owners = self.nodes().map(|(id, node)| Owner { node: id, incarnation: node.incarnation });
        let held: usize =
            owners.filter(|owner| self.is_up(*owner)).map(|owner| self.open_counts(owner).len()).sum();
        held < self.opens_len()
    }

    /// Returns the outstanding deletion of `file`, if there is one.
    #[must_use]
    pub fn delete_pending(&self, file: FileKey) -> Option<&DeletePending> {
        self.deletes.get(&file)
    }

    /// All files that are to be deleted.
    pub fn deletes_pending(&self) -> impl ExactSizeIterator<Item = (FileKey, &DeletePending)> {
        self.deletes.iter().map(|(file, pending)| (*file, pending))
    }

    /// The number that the next event will have.
    #[must_use]
    pub fn next_event(&self) -> u64 {
        self.next_event
    }

    /// The events since the last call.
    pub fn take_events(&mut self) -> Vec<Event> {
        std::mem::take(&mut self.events)
    }

    /// The changes since the last call.
    pub fn take_changes(&mut self) -> Changes {
        std::mem::take(&mut self.changes)
    }

    fn put_open(&mut self, open: Open) {
        self.changes.opens.insert(open.description.durable_file_id);
        self.opens.insert(open);
    }

    fn set_open_state(&mut self, id: DurableFileId, state: OpenState) {
        self.changes.opens.insert(id);
        self.opens.set_state(id, state);
    }

    /// Removes an open from the table. To close it, use [`State::close_open`].
    fn remove_open(&mut self, id: DurableFileId) -> Option<Open> {
        self.changes.opens.insert(id);
        self.opens.remove(id)
    }
}
