//! Every decision that the cluster can agree on.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use derive_more::Display;

use crate::state::{
    AddressList, Arbiter, BeginCreate, ByteRangeLock, ChangeSettings, CloseReason, ClusterVersion,
    CreateGuid, DatabaseChange, Directory, DurableFileId, FileChanging, FileKey, FileSynced, HookReport,
    ImageDigest, Incarnation, Instance, Millis, NameHash, NodeId, OpenDescription, Owner, PlacementChange,
    PublicAddress, Remedy, SettingsChange, ShareName, StorageChange, TargetChange,
};

/// One entry of the log that changes the state.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Command {
    /// Registers the SMB service of `node` after the service or its sidecar has started. If `instance` is
    /// already registered, it keeps its incarnation. A new `instance` gets a new incarnation. If the previous
    /// incarnation is still up, this command declares it down, so the proposer must first make sure that the
    /// previous service has exited. An instance that was replaced or declared down cannot register again.
    RegisterNode {
        /// The node.
        node: NodeId,
        /// The random id that identifies this run of the node's SMB service.
        instance: Instance,
        /// Who resolves conflicts between opens: this node's SMB server alone, or all SMB servers together.
        arbiter: Arbiter,
    },
    /// Declares an incarnation down, because the failure detector has found that it is dead. Has no effect if
    /// the node already has a later incarnation, or is already down.
    NodeDown {
        /// The node.
        node: NodeId,
        /// The dead incarnation. Later ones are not affected.
        incarnation: Incarnation,
        /// `Some` if the leader declares the incarnation down because the node's heartbeats have stopped. In
        /// that case the node's `clusterd` is also expelled from the cluster databases. `None` if the node's
        /// own sidecar has reported that the SMB service has ended. The fields of `Silence` are used only for
        /// the failover history.
        silence: Option<Silence>,
    },
    /// Closes the disconnected opens whose deadline has passed. One entry handles at most
    /// [`Limits::opens_per_entry_max`](super::Limits::opens_per_entry_max) of them.
    /// Cluster time decides what has expired, not the proposer's clock.
    ExpireOpens,
    /// Turns opens of dead incarnations into orphans, or closes them if the protocol does not preserve them.
    /// If a dead incarnation has only a few opens, `NodeDown` does this itself. If it has more, the leader
    /// proposes this command repeatedly until none of them is left. Opens that do not belong to a dead
    /// incarnation are not affected.
    OrphanOpens {
        /// A batch of the opens of dead incarnations.
        opens: Vec<DurableFileId>,
    },
    /// Changes the cluster's timeouts and limits.
    ChangeSettings(Box<ChangeSettings>),
    /// An operator closes an open whose client is disconnected.
    CloseOpen {
        /// The open.
        open: DurableFileId,
    },
    /// Reports a node's progress in a failover. The entry is used only for the failover history, and does not
    /// change the state.
    Observe(Observation),
    /// Every replica computes a digest of its state after this entry, and they compare the digests. Changes
    /// nothing.
    ComputeDigest,
    /// A no-op entry. Once it is committed, the proposer knows that a quorum follows the leader and has
    /// synced all earlier entries to disk.
    Barrier,
    /// A no-op entry that each node proposes once a second, to check that it can still commit.
    Canary,
    /// An operator drains a node: the node accepts no new clients and disconnects its current clients. The
    /// drain lasts until [`Self::UndrainNode`], even across a restart of the node.
    DrainNode {
        /// The node.
        node: NodeId,
    },
    /// Ends the drain of a node, so that it accepts clients again.
    UndrainNode {
        /// The node.
        node: NodeId,
    },
    /// A node drains itself because it is being stopped. Unlike [`Self::DrainNode`], this is no maintenance.
    /// No effect if the node is drained already.
    StopNode {
        /// The node.
        node: NodeId,
    },
    /// Ends the drain that [`Self::StopNode`] has begun, and no other.
    StartNode {
        /// The node.
        node: NodeId,
    },
    /// Reports the result of a hook on a node. Changes nothing: the entry is only for operators.
    ReportHook(HookReport),
    /// Changes the owner of a public address. An SMB service uses this command to acquire a free address, or
    /// to release or transfer an address that it owns. Has no effect if the address no longer belongs to
    /// `from`.
    MoveAddress {
        /// The address.
        address: PublicAddress,
        /// The current owner of the address. `None` if the address is free.
        from: Option<Owner>,
        /// The new owner of the address. `None` to release the address.
        to: Option<Owner>,
    },
    /// Replaces the list of public addresses. Has no effect unless the new list's `revision` is the one that
    /// follows the current revision.
    SetAddressList(AddressList),
    /// Ends the [reservations](super::Open::is_reserving) of opens whose clients are back, and have had the
    /// time to reclaim them.
    EndReservations {
        /// The opens.
        opens: Vec<DurableFileId>,
    },
    /// Changes where a share may be served, or advances a job that does.
    ChangePlacement(Box<PlacementChange>),
    /// Changes the membership or the contents of Samba's cluster databases.
    ChangeDatabases(DatabaseChange),
    /// Records a step in fencing a node from the storage, or another change in the node's access to the
    /// storage.
    ChangeStorage {
        /// The node whose access to the storage changes.
        node: NodeId,
        /// For compare-and-swap: the expected [`changed_at`](super::StorageClient::changed_at) of the node's
        /// storage state, or 0 if the node has no such state. The command has no effect if the value differs.
        after: u64,
        /// The step.
        change: StorageChange,
    },
    /// Moves the volume, or records which of its replicas are current. Needs cluster version 7.
    ChangeVolume {
        /// The node that acts.
        node: NodeId,
        /// For compare-and-swap: the expected [`changed_at`](super::VolumeRole::changed_at) of that node.
        after: u64,
        /// What it does.
        change: super::VolumeChange,
    },
    /// Records the information that other nodes need in order to fence the proposing node.
    ChangeFenceTarget(TargetChange),
    /// Orders a corrective step for a faulty node.
    Remediate(Box<Remedy>),
    /// Sets [`Node::clients_wait`](super::Node::clients_wait).
    ClientsWait {
        /// The SMB service whose clients are affected. The command has no effect unless this service is up.
        owner: Owner,
        /// The new value.
        wait: bool,
    },
    /// Reports the state of files whose processes have ended while they were changing them. Needs cluster
    /// version 7.
    FilesExamined {
        /// The node that has examined them.
        node: NodeId,
        /// What it has found.
        files: Vec<super::FileExamined>,
    },
    /// Reports that no SMB service runs at the site of `node`, so that nobody has examined the files which
    /// were being changed. The last report of each then counts as its first examination. Needs cluster
    /// version 7.
    MissExaminations {
        /// The node whose service is about to register.
        node: NodeId,
        /// The shares whose files no other program could reach meanwhile.
        except: Vec<ShareName>,
    },
    /// Reports that a reclaim cannot tell whether another program has changed the file. Needs cluster
    /// version 7.
    DoubtOpen {
        /// The open that is being reclaimed.
        open: DurableFileId,
    },
    /// A request from an SMB server. It is applied exactly once, and only if the server's incarnation is up.
    FromSmbServer {
        /// The server that sent the request, and the request's sequence number.
        origin: Origin,
        /// The request.
        request: Request,
    },
}

/// The missed heartbeats of a node, as the leader saw them. Used only for the failover history.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Silence {
    /// The time since its last heartbeat.
    pub lasted: Millis,
    /// The leader.
    pub leader: NodeId,
    /// How long `leader` has been the leader.
    pub led_for: Millis,
}

/// Reports that a surviving node has completed one step of taking over the opens of a dead SMB service.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Observation {
    /// The log index of the entry that declared the SMB service down.
    pub failover: u64,
    /// The surviving node.
    pub node: NodeId,
    /// The step that the node has completed.
    pub kind: ObservationKind,
}

/// A step that a surviving node has completed during a failover.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ObservationKind {
    /// The node has written the records of orphaned opens into its SMB server's databases.
    Placed {
        /// The number of orphans placed so far.
        orphans: u64,
    },
    /// The node has admitted its first client since writing the records of the orphans.
    Admitted,
    /// The node has seen the last report of the SMB service that has lost its clients.
    NeverDurable {
        /// The number of open files in that report that the cluster does not know, because they are not
        /// durable.
        opens: u64,
    },
    /// A drill has judged the failover. Needs [`V7`](crate::ClusterVersion::V7).
    Expendable {
        /// The number of opens that belong to a test script, and did not have to come back.
        opens: u64,
    },
}

/// Identifies the sender of a request, and carries the sequence number that makes retries idempotent.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Display)]
#[display("{owner}#{sequence}")]
pub struct Origin {
    /// The proposing node, and the incarnation that the node believes is its current one.
    pub owner: Owner,
    /// The sequence number of the request within this incarnation. A retry reuses the original's number.
    pub sequence: u64,
    /// All requests with a lower sequence number than this are complete, so the cluster can evict their
    /// cached responses. After a restart, a sidecar sets this higher than the sequence number of any request
    /// from its previous run that may still be in flight.
    pub first_outstanding: u64,
}

/// A report or request that an SMB server sends to the cluster. The server itself decides who may open, cache
/// and lock a file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Request {
    /// The SMB server has deleted a file as instructed, or has failed to delete it.
    FileDeleted(FileKey),
    /// Records a CREATE before it makes a new file. The outcome is [`Reclaimed`](super::Outcome::Reclaimed)
    /// if the same CREATE is recorded already, so that a file of that name may be from its earlier attempt.
    BeginCreate(BeginCreate),
    /// Forgets the CREATE that is recorded for this name. Either that CREATE has ended without a
    /// [`Self::Grant`], or another request is about to use the name.
    EndCreate(NameHash),
    /// Adds a new open to the state. The SMB server sends this when it is about to grant the open to a
    /// client.
    Grant(Box<OpenDescription>),
    /// Reports changes to existing opens. The proposer must hold these opens, or share Samba's records with
    /// their holder through CTDB. The update is atomic: if one change is refused, none is made. An update
    /// cannot change an open's id, CreateGuid, owner's SID, share, file or state. A description from a server
    /// that does not hold the open leaves its locks and lock sequences unchanged.
    Update(Update),
    /// The open has lost its connection, and the proposer's SMB server keeps it for a reclaim. If the
    /// protocol does not preserve the open, the cluster closes it.
    Disconnect(DurableFileId),
    /// Reports that the open was closed, or that the SMB server has purged it because another client wants
    /// the file. The serving node of a share can also purge the orphans in that share.
    Close(DurableFileId),
    /// Makes the proposer the serving node of the share, because a client wants to connect to the share
    /// through the proposer. If other nodes still hold disconnected opens in the share, those opens become
    /// orphans. Refused while another node has a connected open in the share.
    ServeShare(ShareName),
    /// The proposing node gives up serving the share, because none of its clients is connected to the share
    /// any more.
    ReleaseShare(ShareName),
    /// Like [`Self::ServeShare`], but also names the directories that hold the share's files. Refused while
    /// another node uses a share with the same files.
    ServeShareAt {
        /// The share.
        share: ShareName,
        /// Directories of the share. The set may be incomplete, because the path can depend on the client.
        directories: BTreeSet<Directory>,
    },
    /// Begins a reclaim: the proposing node becomes the owner of the open that a client wants back. The node
    /// then checks the client's request and the file, and completes the reclaim with [`Self::GrantClaim`]. If
    /// it sends [`Self::Disconnect`] instead, the client can retry.
    Claim(Reclaim),
    /// Claims several opens of a reconnecting client before the client asks for them. Either all claims
    /// succeed or none does. The proposer later sends [`Self::GrantClaim`] or [`Self::Disconnect`] for each
    /// open.
    ClaimAhead {
        /// The opens to claim. Each must be an orphan in a share that the proposing node serves.
        opens: Vec<DurableFileId>,
    },
    /// The SMB server has checked an open that it claimed, and is about to give it back to the client.
    GrantClaim {
        /// The open.
        open: DurableFileId,
        /// The time that remained until the open's deadline at the moment of the claim.
        left: Millis,
    },
    /// Closes a claimed open, because the SMB server has found that no client can reclaim it.
    RefuseClaim {
        /// The open.
        open: DurableFileId,
        /// Why the reclaim was refused.
        reason: CloseReason,
    },
    /// Reports that the SMB server has refused a reclaim without a [`Self::Claim`], for example because the
    /// open was already closed. The attempt appears in the events and in the failover history.
    NoteLateReclaim(DurableFileId),
    /// A file is about to be changed.
    FileChanging(FileChanging),
    /// Changes of a file are on stable storage.
    FileSynced(FileSynced),
    /// Cancels a deletion that a dead SMB server left unfinished, because a client now wants to write to the
    /// file. Refused if a client has the file open, or if the deletion is in progress.
    KeepFile(FileKey),
    /// Reports that a change to an open cannot be replicated. The cluster drops the open, so that its
    /// outdated state cannot be reclaimed. A connected client can keep using its handle on the SMB server.
    Unprotect {
        /// The open.
        open: DurableFileId,
        /// Why the change cannot be replicated.
        reason: CloseReason,
    },
}

/// A set of changes to existing opens, which is applied atomically.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Update {
    /// The new description of each changed open.
    pub opens: Vec<OpenDescription>,
    /// For compare-and-swap: for each element of `opens`, the digest of the image that it replaces. If a
    /// digest does not match the open's current image, another SMB server has changed that open first, and
    /// the update is refused. Empty if no other server can have changed these opens.
    pub replaces: Vec<ImageDigest>,
    /// Changes of byte-range locks, for opens in which nothing else has changed.
    pub locks: Vec<LocksChange>,
}

impl From<Vec<OpenDescription>> for Update {
    /// An update of opens that no other SMB server can have changed.
    fn from(opens: Vec<OpenDescription>) -> Self {
        Self { opens, ..Self::default() }
    }
}

impl From<LocksChange> for Update {
    fn from(locks: LocksChange) -> Self {
        Self { locks: vec![locks], ..Self::default() }
    }
}

/// How the byte-range locks of one open have changed. Only the difference is sent, because an open of a
/// database file may have thousands of locks.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LocksChange {
    /// The open.
    pub open: DurableFileId,
    /// Locks that were released. A lock that the open does not have is ignored.
    pub released: Vec<ByteRangeLock>,
    /// Locks that were acquired. The same lock may occur several times.
    pub taken: Vec<ByteRangeLock>,
    /// The new [`OpenDescription::lock_sequence_array`], or `None` if it is unchanged. It must be in the same
    /// change as the locks: a replayed LOCK is carried out only if its sequence is missing (MS-SMB2
    /// 3.3.5.14).
    pub lock_sequence_array: Option<[u8; 64]>,
}

impl LocksChange {
    /// The change from `before` to `after`. The order of the locks does not matter.
    #[must_use]
    pub fn between(
        open: DurableFileId,
        before: impl IntoIterator<Item = ByteRangeLock>,
        after: impl IntoIterator<Item = ByteRangeLock>,
    ) -> Self {
        let mut counts: BTreeMap<ByteRangeLock, i64> = BTreeMap::new();
        before.into_iter().for_each(|lock| *counts.entry(lock).or_default() -= 1);
        after.into_iter().for_each(|lock| *counts.entry(lock).or_default() += 1);
        let mut change = Self { open, released: Vec::new(), taken: Vec::new(), lock_sequence_array: None };
        for (lock, count) in counts {
            let list = if count < 0 { &mut change.released } else { &mut change.taken };
            list.extend((0..count.unsigned_abs()).map(|_| lock));
        }
        change
    }

    /// Removes from `taken` the locks that the open already has (`known`), so that a retried change does not
    /// add a lock twice.
    #[must_use]
    pub fn without_known(mut self, known: &[ByteRangeLock]) -> Self {
        self.taken.retain(|lock| !known.contains(lock));
        self
    }

    /// Whether nothing has changed.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.released.is_empty() && self.taken.is_empty() && self.lock_sequence_array.is_none()
    }

    /// Applies the change to the open.
    pub fn apply_to(&self, open: &mut OpenDescription) {
        self.apply_to_locks(&mut open.byte_range_locks);
        if let Some(sequences) = self.lock_sequence_array {
            open.lock_sequence_array = sequences.into();
        }
    }

    pub(super) fn apply_to_locks(&self, locks: &mut Vec<ByteRangeLock>) {
        let mut released: BTreeMap<ByteRangeLock, usize> = BTreeMap::new();
        self.released.iter().for_each(|lock| *released.entry(*lock).or_default() += 1);
        if !released.is_empty() {
            locks.retain(|lock| match released.get_mut(lock) {
                Some(left) if *left > 0 => {
                    *left -= 1;
                    false
                }
                _ => true,
            });
        }
        locks.extend(&self.taken);
    }
}

/// Identifies the open that a client asks for in a durable reconnect request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Reclaim {
    /// The open.
    pub durable_file_id: DurableFileId,
    /// The CreateGuid of the open; zero for v1. A v1 reconnect request has no CreateGuid, so the SMB server
    /// takes the value from its own record of the open.
    pub create_guid: CreateGuid,
}

impl fmt::Display for Command {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::RegisterNode { node, instance, arbiter } => {
                write!(f, "register-node {node} instance={instance} arbiter={arbiter}")
            }
            Self::NodeDown { node, incarnation, silence: None } => {
                write!(f, "node-down {node}.{incarnation}")
            }
            Self::NodeDown { node, incarnation, silence: Some(Silence { lasted, leader, led_for }) } => {
                write!(f, "node-down {node}.{incarnation} silent={lasted} leader={leader} since={led_for}")
            }
            Self::ExpireOpens => f.write_str("expire-opens"),
            Self::OrphanOpens { opens } => {
                f.write_str("orphan-opens")?;
                opens.iter().try_for_each(|open| write!(f, " {open}"))
            }
            Self::ChangeSettings(change) => change.fmt(f),
            Self::CloseOpen { open } => write!(f, "close-open {open}"),
            Self::Observe(Observation { failover, node, kind }) => match kind {
                ObservationKind::Placed { orphans } => {
                    write!(f, "observe failover={failover} node={node} placed={orphans}")
                }
                ObservationKind::Admitted => write!(f, "observe failover={failover} node={node} admitted"),
                ObservationKind::NeverDurable { opens } => {
                    write!(f, "observe failover={failover} node={node} never-durable={opens}")
                }
                ObservationKind::Expendable { opens } => {
                    write!(f, "observe failover={failover} node={node} expendable={opens}")
                }
            },
            Self::ComputeDigest => f.write_str("compute-digest"),
            Self::ChangeDatabases(change) => write!(f, "{change}"),
            Self::ChangePlacement(change) => change.fmt(f),
            Self::ChangeVolume { node, after, change } => write!(f, "volume {node} {change} after={after}"),
            Self::ChangeStorage { node, after, change } => write!(f, "storage {node} {change} after={after}"),
            Self::ChangeFenceTarget(change) => write!(f, "fence-target {change}"),
            Self::ClientsWait { owner, wait } => write!(f, "clients-wait {owner} wait={wait}"),
            Self::FilesExamined { node, files } => write!(f, "files-examined {node} files={}", files.len()),
            Self::MissExaminations { node, except } => {
                write!(f, "miss-examinations {node} except={}", except.len())
            }
            Self::DoubtOpen { open } => write!(f, "doubt-open open={open}"),
            Self::Remediate(remedy) => write!(f, "remediate {remedy}"),
            Self::Barrier => f.write_str("barrier"),
            Self::Canary => f.write_str("canary"),
            Self::DrainNode { node } => write!(f, "drain-node {node}"),
            Self::UndrainNode { node } => write!(f, "undrain-node {node}"),
            Self::StopNode { node } => write!(f, "stop-node {node}"),
            Self::StartNode { node } => write!(f, "start-node {node}"),
            Self::ReportHook(report) => write!(f, "report-hook {report}"),
            Self::EndReservations { opens } => write!(f, "end-reservations opens={}", opens.len()),
            Self::SetAddressList(list) => write!(f, "set-address-list revision={}", list.revision),
            Self::MoveAddress { address, from, to } => {
                let name = |owner: &Option<Owner>| owner.map_or("-".to_owned(), |owner| owner.to_string());
                write!(f, "move-address {address} from={} to={}", name(from), name(to))
            }
            Self::FromSmbServer { origin, request } => {
                write!(f, "{} {origin}{request:#}", request.verb())
            }
        }
    }
}

impl Command {
    /// The new cluster version, if this command raises it.
    #[must_use]
    pub fn upgrades_to(&self) -> Option<ClusterVersion> {
        match self {
            Self::ChangeSettings(change) => match change.change {
                SettingsChange::Upgrade(version) => Some(version),
                SettingsChange::Set { .. } | SettingsChange::Settle => None,
            },
            _ => None,
        }
    }
}

impl Request {
    /// The name of this kind of request in logs and test scripts.
    #[must_use]
    pub fn verb(&self) -> &'static str {
        match self {
            Self::FileDeleted(_) => "file-deleted",
            Self::BeginCreate(_) => "begin-create",
            Self::EndCreate(_) => "end-create",
            Self::Grant(_) => "grant",
            Self::Update(_) => "update",
            Self::Disconnect(_) => "disconnect",
            Self::Close(_) => "close",
            Self::ServeShare(_) => "serve-share",
            Self::ReleaseShare(_) => "release-share",
            Self::ServeShareAt { .. } => "serve-share-at",
            Self::Claim(_) => "claim",
            Self::ClaimAhead { .. } => "claim-ahead",
            Self::GrantClaim { .. } => "grant-claim",
            Self::RefuseClaim { .. } => "refuse-claim",
            Self::NoteLateReclaim(_) => "note-late-reclaim",
            Self::Unprotect { .. } => "unprotect",
            Self::FileChanging(_) => "file-changing",
            Self::FileSynced(_) => "file-synced",
            Self::KeepFile(_) => "keep-file",
        }
    }
}

impl fmt::Display for Request {
    /// Writes the verb and the arguments. The alternate form omits the verb.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if !f.alternate() {
            f.write_str(self.verb())?;
        }
        match self {
            Self::FileDeleted(file) => write!(f, " file={file}"),
            Self::BeginCreate(BeginCreate { name, .. }) | Self::EndCreate(name) => {
                write!(f, " name={:x}", name.0)
            }
            Self::Grant(open) => write!(f, " open={} oplock={}", open.durable_file_id, open.oplock),
            Self::Update(update) => {
                let locks = update.locks.iter().map(|change| change.open);
                let mut opens = update.opens.iter().map(|open| open.durable_file_id).chain(locks);
                opens.try_for_each(|open| write!(f, " open={open}"))
            }
            Self::Disconnect(id) | Self::Close(id) | Self::NoteLateReclaim(id) => write!(f, " open={id}"),
            Self::ServeShare(share) | Self::ReleaseShare(share) => write!(f, " share={share}"),
            Self::ServeShareAt { share, directories } => {
                write!(f, " share={share}")?;
                directories.iter().try_for_each(|directory| write!(f, " directory={directory}"))
            }
            Self::Claim(claim) => write!(f, " open={}", claim.durable_file_id),
            Self::ClaimAhead { opens } => write!(f, " opens={}", opens.len()),
            Self::GrantClaim { open, .. } => write!(f, " open={open}"),
            Self::RefuseClaim { open, reason } | Self::Unprotect { open, reason } => {
                write!(f, " open={open} reason={reason}")
            }
            Self::FileChanging(FileChanging { file, .. })
            | Self::FileSynced(FileSynced { file, .. })
            | Self::KeepFile(file) => write!(f, " file={file}"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixtures;
    use crate::state::Limits;

    #[test]
    fn a_repeated_change_takes_no_lock_twice() {
        let lock = |offset| ByteRangeLock { offset, length: 1, exclusive: true };
        let mut locks = vec![lock(1), lock(2)];
        let change = LocksChange::between(DurableFileId(7), [lock(1)], [lock(3)]);
        for _ in 0..2 {
            change.clone().without_known(&locks).apply_to_locks(&mut locks);
            assert_eq!(locks, [lock(2), lock(3)]);
        }
    }

    #[test]
    fn every_command_is_one_line() {
        let owner = Owner { node: NodeId(1), incarnation: Incarnation(2) };
        let open = DurableFileId(7);
        let reclaim = Reclaim { durable_file_id: open, create_guid: CreateGuid::default() };
        let share = ShareName::new("Data");
        let file = FileKey { device: 0xFD01, inode: 42, extid: 0 };
        let granted = fixtures::description(open.0);
        let node_down =
            |silence| Command::NodeDown { node: owner.node, incarnation: owner.incarnation, silence };
        let silence = Silence { lasted: Millis(600), leader: NodeId(3), led_for: Millis(90) };
        let observe = |kind| Command::Observe(Observation { failover: 9, node: NodeId(2), kind });
        let ask = |request| {
            let origin = Origin { owner, sequence: 5, first_outstanding: 4 };
            Command::FromSmbServer { origin, request }
        };
        let settings = |after, change| Command::ChangeSettings(Box::new(ChangeSettings { after, change }));
        let set = SettingsChange::Set {
            timing: fixtures::TIMING,
            limits: Limits::DEFAULT,
            remediation: Default::default(),
        };
        let address = PublicAddress::new("192.0.2.10");
        let hook = HookReport {
            node: NodeId(1),
            program: "drbd".into(),
            event: "takeover data".into(),
            failure: Some("exit status 1".into()),
            output: "".into(),
        };
        for (command, line) in [
            (
                Command::RegisterNode {
                    node: NodeId(1),
                    instance: Instance([0xA1; 16]),
                    arbiter: Arbiter::SmbServer,
                },
                "register-node 1 instance=a1a1a1a1a1a1a1a1a1a1a1a1a1a1a1a1 arbiter=smb-server",
            ),
            (node_down(None), "node-down 1.2"),
            (node_down(Some(silence)), "node-down 1.2 silent=600ms leader=3 since=90ms"),
            (observe(ObservationKind::Placed { orphans: 3 }), "observe failover=9 node=2 placed=3"),
            (observe(ObservationKind::Admitted), "observe failover=9 node=2 admitted"),
            (Command::ExpireOpens, "expire-opens"),
            (Command::OrphanOpens { opens: vec![open, DurableFileId(8)] }, "orphan-opens 7 8"),
            (Command::CloseOpen { open }, "close-open 7"),
            (Command::ComputeDigest, "compute-digest"),
            (Command::Barrier, "barrier"),
            (Command::Canary, "canary"),
            (Command::DrainNode { node: NodeId(1) }, "drain-node 1"),
            (Command::UndrainNode { node: NodeId(1) }, "undrain-node 1"),
            (
                Command::ReportHook(hook.clone()),
                "report-hook node=1 program=drbd event=takeover data failure=exit status 1",
            ),
            (
                Command::ReportHook(HookReport { failure: None, ..hook }),
                "report-hook node=1 program=drbd event=takeover data",
            ),
            (
                Command::MoveAddress { address, from: None, to: Some(owner) },
                "move-address 192.0.2.10 from=- to=1.2",
            ),
            (
                settings(Some(3), set),
                "change-settings after=3 heartbeat=40ms leader-lease=120ms disk=100ms fence=530ms skew=50ms \
                 down=600ms",
            ),
            (settings(None, SettingsChange::Settle), "settle-settings"),
            (
                settings(Some(3), SettingsChange::Upgrade(ClusterVersion(2))),
                "upgrade-cluster after=3 version=2",
            ),
            (ask(Request::FileDeleted(file)), "file-deleted 1.2#5 file=fd01:42:0"),
            (ask(Request::Grant(Box::new(granted))), "grant 1.2#5 open=7 oplock=batch"),
            (ask(Request::Update(Vec::new().into())), "update 1.2#5"),
            (ask(Request::Disconnect(open)), "disconnect 1.2#5 open=7"),
            (ask(Request::Claim(reclaim)), "claim 1.2#5 open=7"),
            (ask(Request::Close(open)), "close 1.2#5 open=7"),
            (ask(Request::ServeShare(share.clone())), "serve-share 1.2#5 share=data"),
            (ask(Request::ReleaseShare(share.clone())), "release-share 1.2#5 share=data"),
            (
                ask(Request::ServeShareAt { share, directories: [Directory::new("/srv")].into() }),
                "serve-share-at 1.2#5 share=data directory=/srv",
            ),
        ] {
            assert_eq!(command.to_string(), line);
        }
        assert_eq!(Request::Close(open).to_string(), "close open=7");
    }
}
