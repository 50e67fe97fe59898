//! Records whether a node may have lost votes or entries, and what reveals such a loss.
//!
//! The log syncs each vote and entry before the node answers, so a crash loses none of them. But the data
//! directory can be emptied, or replaced by an old copy. Such a *stale* directory is recognised in two ways:
//!
//! - The record has the creation time of its own file. A copy of the file has another one.
//! - Each node numbers its starts, and remembers the newest [`Start`] of each peer. A directory is stale if a
//!   peer remembers a start of this node that the directory lacks. This also finds a snapshot of a whole
//!   disk. A restart increments the number only if a peer was told the previous number. Otherwise a node with
//!   a stale directory could restart until its number overtook the one that its peers remember.
//!
//! # What must stay true
//!
//! - The node syncs the record of its `Start` to disk before any peer learns of that start.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::UNIX_EPOCH;

use derive_more::{Display, From};

use super::error::StoreError;
use super::format::Kind;
use super::log::LogState;
use super::slot_file::SlotFile;

/// The name of the file with the [`Record`].
const ELECTION_FILE: &str = "election";

/// The maximum number of peers for which the latest `Start` is stored. A cluster has at most 8 nodes.
const PEERS_MAX: usize = 14;

/// The offsets in an encoded [`Record`], which begins with `start`. The bytes between the fields are those of
/// [`migration`](super::migration).
const LOST_STATE_AT: usize = 33;
pub(super) const PEERS_END: usize = LOST_STATE_AT + 1 + PEERS_MAX * 16;
const START_UNTOLD_AT: usize = PEERS_END + 18;

/// The length of an encoded [`Record`]. Its last five bytes are unused.
pub(super) const RECORD_LEN: usize = START_UNTOLD_AT + 1 + 8 + 5;

/// The stored value of `has_lost_state`, if that is true.
const LOST_EVERYTHING: u8 = 2;

/// Identifies one start of a node by a counter and a random nonce. A node that starts from a stale copy of
/// its data directory continues from an old counter value, and so reuses the number of an earlier start. The
/// nonce tells the two starts apart.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Display, From)]
#[display("{}", self.count())]
pub struct Start(u64);

impl Start {
    /// The placeholder for a node that is not known to have ever started.
    pub const NONE: Self = Self(0);

    const NONCE_BITS: u32 = 32;

    fn new(count: u64, nonce: u32) -> Self {
        Self(count << Self::NONCE_BITS | u64::from(nonce))
    }

    fn count(self) -> u64 {
        self.0 >> Self::NONCE_BITS
    }

    /// The random part of the start, which tells apart two starts with the same number.
    #[expect(clippy::cast_possible_truncation, reason = "it is the lower half")]
    pub(super) fn nonce(self) -> u32 {
        self.0 as u32
    }

    /// Whether `known` shows that the node is running on a stale copy of its data directory. `self` is the
    /// node's current start, and `known` is the start of that node that a peer remembers. The copy is stale
    /// if `known` is a different start with the same or a higher number.
    #[must_use]
    pub fn is_superseded_by(self, known: Self) -> bool {
        known != self && known.count() >= self.count()
    }
}

/// Encodes a start as an integer for protocol messages. `Start::NONE` becomes 0.
impl From<Start> for u64 {
    fn from(start: Start) -> Self {
        start.0
    }
}

/// The stored election state of a node. Methods that write may wait for the disk. Methods that read do not.
#[derive(Debug)]
pub struct ElectionStore {
    dir: PathBuf,
    is_copy: bool,
    /// The file that stores the record. Its lock is held during a sync, so readers use `record` instead.
    file: Mutex<RecordFile>,
    /// A copy of the synced record in the file. This lock is held only briefly.
    record: Mutex<Record>,
}

#[derive(Debug)]
struct RecordFile {
    slots: SlotFile<RECORD_LEN>,
    /// The error of the first failed write. After a failure, the contents of the file are unknown, so all
    /// further writes are refused.
    failure: Option<StoreError>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Record {
    /// Identifies the node's most recent start with this data directory.
    pub(super) start: Start,
    /// True until a peer has been told about `start`. If the node restarts while this is true, the new start
    /// gets the same number as `start`.
    is_start_untold: bool,
    /// Whether the node may have lost votes or acknowledged entries, and has not been rebuilt since.
    pub(super) has_lost_state: bool,
    /// For each peer's node id, the most recent start of that peer that this node has heard of.
    peers: BTreeMap<u64, Start>,
    /// When the record's file was created, in ns since 1970. 0 if that is unknown.
    created_ns: u64,
}

/// Reads the identifier of the node's most recent start from `dir`. Returns [`Start::NONE`] if no start is
/// recorded there.
///
/// # Errors
///
/// If the file cannot be read, or is damaged.
pub fn newest_start(dir: &Path) -> Result<Start, StoreError> {
    let (_, stored) = Record::open_file(dir)?;
    Ok(stored.map_or(Start::NONE, |bytes| Record::decode(&bytes).start))
}

impl ElectionStore {
    /// Opens the election file in `dir`, and records that the node has started again. `nonce` is a random
    /// number that identifies this start. A node without peers cannot be rebuilt, so it accepts a copy.
    ///
    /// # Errors
    ///
    /// [`StoreError::Damaged`] if stored bytes are not what was written.
    pub fn open(dir: &Path, nonce: u32, log: &LogState, has_peers: bool) -> Result<Self, StoreError> {
        let (slots, stored) = Record::open_file(dir)?;
        let before = stored.as_ref().map(Record::decode).unwrap_or_default();
        let created = slots.created().and_then(|created| created.duration_since(UNIX_EPOCH).ok());
        let created_ns = created.and_then(|created| created.as_nanos().try_into().ok()).unwrap_or(0);
        let is_copy = has_peers && created_ns != 0 && ![0, created_ns].contains(&before.created_ns);
        let store = Self {
            dir: dir.to_owned(),
            is_copy,
            file: Mutex::new(RecordFile { slots, failure: None }),
            record: Mutex::new(before),
        };
        store.change(|record| {
            record.start = Start::new(record.start.count() + u64::from(!record.is_start_untold), nonce);
            record.is_start_untold = true;
            record.has_lost_state |= is_copy || (log.vote.is_none() && log.last.is_none());
            record.created_ns = created_ns;
        })?;
        Ok(store)
    }

    /// Whether this node may have lost votes or acknowledged entries.
    #[must_use]
    pub fn has_lost_state(&self) -> bool {
        self.record().has_lost_state
    }

    /// Whether this start has found the data directory to be a copy.
    #[must_use]
    pub fn is_copy(&self) -> bool {
        self.is_copy
    }

    /// The identifier of this node's current run.
    #[must_use]
    pub fn start(&self) -> Start {
        self.record().start
    }

    /// Whether the peers have yet to be told that this node has started. True until [`Self::tell_start`] is
    /// called.
    #[must_use]
    pub fn is_start_untold(&self) -> bool {
        self.record().is_start_untold
    }

    /// Records that a peer is about to learn this node's current start number, so that the next restart uses
    /// a higher number.
    ///
    /// # Errors
    ///
    /// If the file cannot be written or synced.
    pub fn tell_start(&self) -> Result<(), StoreError> {
        self.change(|record| record.is_start_untold = false)
    }

    /// The most recent start of `peer` that this node has heard of, or [`Start::NONE`].
    #[must_use]
    pub fn start_of(&self, peer: u64) -> Start {
        self.record().peers.get(&peer).copied().unwrap_or_default()
    }

    /// Records the newest start of a peer, as the peer reports it.
    ///
    /// # Errors
    ///
    /// If the file cannot be written or synced.
    pub fn peer_started(&self, peer: u64, start: Start) -> Result<(), StoreError> {
        let is_newer = |known: Start| start.count() > known.count();
        if !is_newer(self.start_of(peer)) {
            return Ok(());
        }
        self.change(|record| {
            if let Some(known) = record.start_of(peer).filter(|known| is_newer(**known)) {
                *known = start;
            }
        })
    }

    /// Forgets the recorded starts of peers that have been removed from the cluster. This makes room for new
    /// peers, since the file can hold only 14.
    ///
    /// # Errors
    ///
    /// If the file cannot be written or synced.
    pub fn forget_peers(&self, is_removed: impl Fn(u64) -> bool) -> Result<(), StoreError> {
        if !self.record().peers.keys().any(|peer| is_removed(*peer)) {
            return Ok(());
        }
        self.change(|record| record.peers.retain(|peer, _| !is_removed(*peer)))
    }

    /// Records that a peer has shown this data directory to be stale, so that any vote or entry may be lost.
    /// `known` is the newest start of this node that the peer remembers. If it supersedes the current start
    /// (see `Start::is_superseded_by`), the current start gets the next number after `known`.
    ///
    /// # Errors
    ///
    /// If the file cannot be written or synced.
    pub fn forget(&self, known: Start) -> Result<(), StoreError> {
        self.change(|record| {
            if record.start.is_superseded_by(known) {
                record.start = Start::new(known.count() + 1, record.start.nonce());
            }
            record.has_lost_state = true;
        })
    }

    /// Records that recovery is complete: the lost votes and entries are restored, or no longer matter.
    ///
    /// # Errors
    ///
    /// If the file cannot be written or synced.
    pub fn remember(&self) -> Result<(), StoreError> {
        if !self.has_lost_state() {
            return Ok(());
        }
        self.change(|record| record.has_lost_state = false)
    }

    /// Changes the record on disk, and then in memory.
    fn change(&self, change: impl FnOnce(&mut Record)) -> Result<(), StoreError> {
        let mut file = self.file.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(failure) = &file.failure {
            return Err(StoreError::stopped(&self.dir, failure));
        }
        let mut record = self.record().clone();
        change(&mut record);
        if let Err(error) = file.slots.write_synced(&record.encode()) {
            file.failure = Some(error.clone());
            return Err(error);
        }
        *self.record() = record;
        Ok(())
    }

    fn record(&self) -> MutexGuard<'_, Record> {
        self.record.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Record {
    /// Opens the file in `dir`, and returns it with its newest encoded record.
    pub(super) fn open_file(
        dir: &Path,
    ) -> Result<(SlotFile<RECORD_LEN>, Option<[u8; RECORD_LEN]>), StoreError> {
        SlotFile::open(&dir.join(ELECTION_FILE), Kind::Election)
    }

    /// Returns the entry for a peer's start, and creates it if necessary. `None` if there is no room for
    /// another peer.
    fn start_of(&mut self, peer: u64) -> Option<&mut Start> {
        let has_room = self.peers.len() < PEERS_MAX || self.peers.contains_key(&peer);
        has_room.then(|| self.peers.entry(peer).or_default())
    }

    pub(super) fn encode(&self) -> [u8; RECORD_LEN] {
        let mut bytes = Vec::with_capacity(RECORD_LEN);
        bytes.extend(self.start.0.to_le_bytes());
        bytes.resize(LOST_STATE_AT - 1, 0);
        // After a downgrade, the first of these bytes tells release 0.4.0 that all votes are synced.
        bytes.extend([1, if self.has_lost_state { LOST_EVERYTHING } else { 0 }]);
        for (peer, start) in &self.peers {
            bytes.extend(peer.to_le_bytes());
            bytes.extend(start.0.to_le_bytes());
        }
        bytes.resize(START_UNTOLD_AT, 0);
        bytes.push(u8::from(self.is_start_untold));
        bytes.extend(self.created_ns.to_le_bytes());
        bytes.resize(RECORD_LEN, 0);
        bytes.try_into().expect("it has this length")
    }

    pub(super) fn decode(bytes: &[u8; RECORD_LEN]) -> Self {
        let start = Start(Fields(bytes).u64());
        let mut fields = Fields(&bytes[LOST_STATE_AT..]);
        let has_lost_state = fields.flag();
        let peers = (0..PEERS_MAX).map(|_| (fields.u64(), Start(fields.u64())));
        // Node ids begin at 1, so 0 marks an unused entry.
        let peers = peers.filter(|(peer, _)| *peer != 0).collect();
        let mut fields = Fields(&bytes[START_UNTOLD_AT..]);
        Self { start, has_lost_state, peers, is_start_untold: fields.flag(), created_ns: fields.u64() }
    }
}

/// A cursor that reads consecutive fields from an encoded value.
pub(super) struct Fields<'a>(pub(super) &'a [u8]);

impl Fields<'_> {
    pub(super) fn take<const N: usize>(&mut self) -> [u8; N] {
        let (field, rest) = self.0.split_first_chunk().expect("the value has room for every field");
        self.0 = rest;
        *field
    }

    pub(super) fn u64(&mut self) -> u64 {
        u64::from_le_bytes(self.take())
    }

    pub(super) fn u8(&mut self) -> u8 {
        let [field] = self.take();
        field
    }

    pub(super) fn flag(&mut self) -> bool {
        self.u8() != 0
    }
}

#[cfg(test)]
mod tests;
