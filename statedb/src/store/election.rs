//! Stores the data that a node needs for Raft elections, so that the data survives a crash of the process or
//! of the machine.
//!
//! If every vote had to wait for a sync on a slow disk, no leader would be elected. So the node *writes* a
//! vote before sending it, but does not sync it. That is enough for a crash of the process, which the page
//! cache survives. A crash of the machine, however, may lose the newest votes. The node therefore reserves a
//! block of Raft terms in advance, and *syncs* that reservation before it votes in any of those terms. After
//! a crash of the machine, it must assume that it may have voted in any term below the end of its reservation
//! ([`LostState::Votes`]).
//!
//! A node may also acknowledge log entries before it has synced them, but it must first record in this store
//! that it does so. If such a node cannot fully restore its log after a restart, it may have lost
//! acknowledged entries as well as votes ([`LostState::NewestEntries`]).
//!
//! The store also helps to detect a *stale* data directory, that is, an old copy. Each node numbers its
//! starts, and remembers the newest [`Start`] of each peer. A directory is stale if a peer remembers a start
//! of this node that the directory lacks ([`LostState::Everything`]). A restart increments the number only if
//! a peer was told the previous number. Otherwise a node with a stale directory could restart until its
//! number overtook the one that its peers remember, and the directory would look current.
//!
//! # What must stay true
//!
//! - Every vote that the node has sent is for a term below `terms_end`, the end of the terms that it has
//!   reserved and synced.
//! - The node syncs the record of its `Start` to disk before any peer learns of that start.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::{Mutex, MutexGuard, PoisonError};

use derive_more::{Display, From};

use super::error::StoreError;
use super::format::Kind;
use super::log::{LogState, Vote};
use super::slot_file::SlotFile;
use crate::LogId;

/// The name of the file with the [`Record`].
const ELECTION_FILE: &str = "election";

/// How many Raft terms are reserved on disk at a time, so that votes in those terms need no sync. An election
/// uses one term, so the next reservation is synced long before the reserved terms run out.
const TERMS_AHEAD: u64 = 1000;

/// To force a peer to be rebuilt, [`ElectionStore::exclude`] adds this much to the start number that this
/// node remembers for it. The peer's own number is then lower, so its data directory looks stale. Catching up
/// would take half a year at one restart per second.
const STARTS_AWAY: u64 = 1 << 24;

/// The maximum number of peers for which the latest `Start` is stored. A cluster has at most 8 nodes.
const PEERS_MAX: usize = 14;

/// The length of a vote in its file: the term, the node voted for, and the `committed` flag.
const VOTE_LEN: usize = 8 + 8 + 1;

/// The offset at which the table of peers ends in an encoded [`Record`]. The table comes after the fields
/// `start`, `terms_end`, `boot`, `is_stopped` and `forgotten`.
const PEERS_END: usize = 8 + 8 + 16 + 1 + 1 + PEERS_MAX * 16;

/// The length of an encoded [`Record`]. The table of peers is followed by `acknowledges_early`, a presence
/// flag for `oldest_log`, `oldest_log` itself, `is_start_untold`, and 13 unused bytes.
const RECORD_LEN: usize = PEERS_END + 1 + 1 + 16 + 1 + 13;

/// Which votes and acknowledged entries a node may have lost.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum LostState {
    /// Nothing.
    #[default]
    Nothing,
    /// The node may have lost votes that it sent but had not yet synced. Its log is complete.
    Votes,
    /// The node may have lost votes as in [`Self::Votes`], and entries that it acknowledged before syncing
    /// them.
    NewestEntries,
    /// The node may have lost any of its votes and acknowledged entries, even synced ones.
    Everything,
}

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
    #[must_use]
    #[expect(clippy::cast_possible_truncation, reason = "it is the lower half")]
    pub fn nonce(self) -> u32 {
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
    vote: Mutex<VoteFile>,
    /// The file that stores the record. Its lock is held during a sync, so readers use `record` instead.
    file: Mutex<RecordFile>,
    /// A copy of the synced record in the file. This lock is held only briefly.
    record: Mutex<Record>,
}

#[derive(Debug)]
struct VoteFile {
    slots: SlotFile<VOTE_LEN>,
    newest: Option<Vote>,
}

#[derive(Debug)]
struct RecordFile {
    slots: SlotFile<RECORD_LEN>,
    /// The error of the first failed write. After a failure, the contents of the file are unknown, so all
    /// further writes are refused.
    failure: Option<StoreError>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct Record {
    /// Identifies the node's most recent start with this data directory.
    start: Start,
    /// True until a peer has been told about `start`. If the node restarts while this is true, the new start
    /// gets the same number as `start`.
    is_start_untold: bool,
    /// The end of the reserved terms. The node may vote only in lower terms.
    terms_end: u64,
    /// The boot id of the machine when the node was last started.
    boot: u128,
    /// Whether the node has stopped cleanly since its last start, with all its votes synced.
    is_stopped: bool,
    forgotten: LostState,
    /// For each peer's node id, the most recent start of that peer that this node has heard of.
    peers: BTreeMap<u64, Start>,
    /// Whether the node may have acknowledged entries that are not synced.
    acknowledges_early: bool,
    /// The node refuses to vote for a candidate whose log ends before this position.
    oldest_log: Option<LogId>,
}

/// Reads the identifier of the node's most recent start from `dir`. Returns [`Start::NONE`] if no start is
/// recorded there.
///
/// # Errors
///
/// If the file cannot be read, or is damaged.
pub fn newest_start(dir: &Path) -> Result<Start, StoreError> {
    let (_, record) = Record::open(dir)?;
    Ok(record.map_or(Start::NONE, |record| record.start))
}

impl ElectionStore {
    /// Opens the election files in `dir`, and records that the node has started again. `nonce` is a random
    /// number that identifies this start. `boot` is the machine's boot id. `log` is the state of the node's
    /// log, which must already be synced. `log_is_restored` says whether the log contains everything that the
    /// previous process wrote to it (see [`tail`](super::tail)).
    ///
    /// # Errors
    ///
    /// [`StoreError::Damaged`] if stored bytes are not what was written.
    pub fn open(
        dir: &Path,
        boot: u128,
        nonce: u32,
        log: &LogState,
        log_is_restored: bool,
    ) -> Result<Self, StoreError> {
        let vote_path = dir.join("vote");
        let (mut slots, voted) = SlotFile::open(&vote_path, Kind::Vote)?;
        let (record_slots, stored) = Record::open(dir)?;
        let voted = voted.map(|bytes| decode_vote(&bytes));
        let newest = voted.max(log.vote);
        // The node writes each vote to the vote file first, and to the log afterwards. Only a reboot can lose
        // the write to the file. So if the machine has not rebooted and the file's vote is older than the
        // log's, the file is damaged.
        if stored.as_ref().is_some_and(|before| before.boot == boot) && voted < log.vote {
            return Err(StoreError::damaged(
                &vote_path,
                "the newest vote",
                "it is older than the vote in the log",
            ));
        }
        if voted != newest
            && let Some(newest) = newest
        {
            slots.write(&encode_vote(newest))?;
        }
        // If no `Record` is stored, the directory is new. Proceed as if the node had stopped cleanly.
        let before = stored.unwrap_or_else(|| Record { boot, is_stopped: true, ..Record::default() });
        let forgotten = match before.forgotten {
            _ if newest.is_none() && log.last.is_none() => LostState::Everything,
            LostState::Nothing if before.acknowledges_early && !log_is_restored => LostState::NewestEntries,
            LostState::Nothing if !before.is_stopped && before.boot != boot => LostState::Votes,
            forgotten => forgotten,
        };
        let record = Record {
            start: Start::new(before.start.count() + u64::from(!before.is_start_untold), nonce),
            is_start_untold: true,
            terms_end: before.terms_end.max(newest.map_or(0, |vote| vote.term).saturating_add(TERMS_AHEAD)),
            boot,
            is_stopped: false,
            forgotten,
            peers: before.peers.clone(),
            acknowledges_early: false,
            oldest_log: before.oldest_log,
        };
        let store = Self {
            dir: dir.to_owned(),
            vote: Mutex::new(VoteFile { slots, newest }),
            file: Mutex::new(RecordFile { slots: record_slots, failure: None }),
            record: Mutex::new(before),
        };
        store.change(|before| *before = record)?;
        Ok(store)
    }

    /// Which of its votes and acknowledged log entries this node may have lost.
    #[must_use]
    pub fn forgotten(&self) -> LostState {
        self.record().forgotten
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

    /// The newest vote.
    #[must_use]
    pub fn vote(&self) -> Option<Vote> {
        self.vote_file().newest
    }

    /// Writes a vote, which the caller may send as soon as this returns. This waits for a sync only if the
    /// vote's term has not been reserved in advance by [`Self::reserve_terms`].
    ///
    /// # Errors
    ///
    /// If the file cannot be written or synced.
    pub fn save_vote(&self, vote: Vote) -> Result<(), StoreError> {
        if vote.term >= self.record().terms_end {
            self.reserve_terms_after(vote.term)?;
        }
        let mut file = self.vote_file();
        file.slots.write(&encode_vote(vote))?;
        file.newest = Some(vote);
        Ok(())
    }

    /// Reserves another block of Raft terms on disk if few are left, so that later votes need not wait for a
    /// sync. Call this after each vote, and do so in the background, because the reservation itself is
    /// synced.
    ///
    /// # Errors
    ///
    /// If the file cannot be written or synced.
    pub fn reserve_terms(&self) -> Result<(), StoreError> {
        let Some(vote) = self.vote() else { return Ok(()) };
        let left = self.record().terms_end.saturating_sub(vote.term);
        if left > TERMS_AHEAD / 2 { Ok(()) } else { self.reserve_terms_after(vote.term) }
    }

    fn reserve_terms_after(&self, term: u64) -> Result<(), StoreError> {
        self.change(|record| record.terms_end = record.terms_end.max(term.saturating_add(TERMS_AHEAD)))
    }

    /// Returns a vote for `node` that cannot conflict with any vote that this node has lost in a crash. Lost
    /// votes were all in reserved terms, so this vote is in the first term after those.
    #[must_use]
    pub fn vote_beyond_forgotten(&self, node: u64) -> Vote {
        Vote { term: self.record().terms_end, committed: false, voted_for: node }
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
            record.forgotten = LostState::Everything;
        })
    }

    /// Records whether this node may acknowledge entries that are not synced. Sync all acknowledged entries
    /// before turning this off.
    ///
    /// # Errors
    ///
    /// If the file cannot be written or synced.
    pub fn acknowledge_early(&self, may_do_so: bool) -> Result<(), StoreError> {
        self.change(|record| record.acknowledges_early = may_do_so)
    }

    /// Whether this node may acknowledge entries before syncing them, as set by [`Self::acknowledge_early`].
    #[must_use]
    pub fn acknowledges_early(&self) -> bool {
        self.record().acknowledges_early
    }

    /// Returns the log position that a candidate's log must reach for this node to vote for it. See
    /// [`Self::elect_from`].
    #[must_use]
    pub fn oldest_log(&self) -> Option<LogId> {
        self.record().oldest_log
    }

    /// Records that this node votes only for candidates whose log is at least as new as `newest_log`. If the
    /// node's state was `LostState::NewestEntries`, this restriction makes it safe to vote again, so the node
    /// counts as recovered.
    ///
    /// # Errors
    ///
    /// If the file cannot be written or synced.
    pub fn elect_from(&self, newest_log: Option<LogId>) -> Result<(), StoreError> {
        self.change(|record| {
            record.oldest_log = record.oldest_log.max(newest_log);
            if record.forgotten == LostState::NewestEntries {
                record.forgotten = LostState::Nothing;
            }
        })
    }

    /// Lifts the restriction that `elect_from` has set, so that a candidate no longer needs a minimum log
    /// position to get this node's vote.
    ///
    /// # Errors
    ///
    /// If the file cannot be written or synced.
    pub fn elect_any(&self) -> Result<(), StoreError> {
        self.change(|record| record.oldest_log = None)
    }

    /// Marks a peer's data as stale, by raising the start number that this node remembers for it. When the
    /// peer returns, it learns that it has to be rebuilt.
    ///
    /// # Errors
    ///
    /// If the file cannot be written or synced.
    pub fn exclude(&self, peer: u64) -> Result<(), StoreError> {
        self.change(|record| {
            let nonce = record.start.nonce();
            if let Some(known) = record.start_of(peer) {
                *known = Start::new(known.count() + STARTS_AWAY, nonce);
            }
        })
    }

    /// Records that recovery is complete: the lost votes and entries are restored, or no longer matter.
    ///
    /// # Errors
    ///
    /// If the file cannot be written or synced.
    pub fn remember(&self) -> Result<(), StoreError> {
        if self.forgotten() == LostState::Nothing {
            return Ok(());
        }
        self.change(|record| record.forgotten = LostState::Nothing)
    }

    /// Records a clean shutdown. The node must have synced its log, and must not vote after this call.
    ///
    /// # Errors
    ///
    /// If the file cannot be written or synced.
    pub fn stop(&self) -> Result<(), StoreError> {
        self.vote_file().slots.sync()?;
        self.change(|record| {
            record.is_stopped = true;
            record.acknowledges_early = false;
        })
    }

    /// Changes the record on disk, and then in memory.
    fn change(&self, change: impl FnOnce(&mut Record)) -> Result<(), StoreError> {
        let mut file = self.file.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(failure) = &file.failure {
            return Err(StoreError::stopped(&self.dir, failure));
        }
        let mut record = self.record().clone();
        change(&mut record);
        let written = file.slots.write(&record.encode()).and_then(|()| file.slots.sync());
        if let Err(error) = written {
            file.failure = Some(error.clone());
            return Err(error);
        }
        *self.record() = record;
        Ok(())
    }

    fn record(&self) -> MutexGuard<'_, Record> {
        self.record.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn vote_file(&self) -> MutexGuard<'_, VoteFile> {
        self.vote.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

fn encode_vote(vote: Vote) -> [u8; VOTE_LEN] {
    let mut bytes = [0; VOTE_LEN];
    bytes[..8].copy_from_slice(&vote.term.to_le_bytes());
    bytes[8..16].copy_from_slice(&vote.voted_for.to_le_bytes());
    bytes[16] = u8::from(vote.committed);
    bytes
}

fn decode_vote(bytes: &[u8; VOTE_LEN]) -> Vote {
    let mut fields = Fields(bytes);
    Vote { term: fields.u64(), voted_for: fields.u64(), committed: fields.u8() != 0 }
}

impl Record {
    /// Opens the file in `dir`, and returns it with its newest record.
    fn open(dir: &Path) -> Result<(SlotFile<RECORD_LEN>, Option<Self>), StoreError> {
        let (slots, stored) = SlotFile::<RECORD_LEN>::open(&dir.join(ELECTION_FILE), Kind::Election)?;
        let record = stored.map(|bytes| Self::decode(&bytes)).transpose();
        Ok((slots, record.map_err(|what| StoreError::damaged(dir, ELECTION_FILE, what))?))
    }

    /// Returns the entry for a peer's start, and creates it if necessary. `None` if there is no room for
    /// another peer.
    fn start_of(&mut self, peer: u64) -> Option<&mut Start> {
        let has_room = self.peers.len() < PEERS_MAX || self.peers.contains_key(&peer);
        has_room.then(|| self.peers.entry(peer).or_default())
    }

    fn encode(&self) -> [u8; RECORD_LEN] {
        let forgotten = match self.forgotten {
            LostState::Nothing => 0,
            LostState::Votes => 1,
            LostState::Everything => 2,
            LostState::NewestEntries => 3,
        };
        let mut bytes = Vec::with_capacity(RECORD_LEN);
        bytes.extend(self.start.0.to_le_bytes());
        bytes.extend(self.terms_end.to_le_bytes());
        bytes.extend(self.boot.to_le_bytes());
        bytes.extend([u8::from(self.is_stopped), forgotten]);
        for (peer, start) in &self.peers {
            bytes.extend(peer.to_le_bytes());
            bytes.extend(start.0.to_le_bytes());
        }
        bytes.resize(PEERS_END, 0);
        let LogId { term, index } = self.oldest_log.unwrap_or(LogId { term: 0, index: 0 });
        bytes.extend([u8::from(self.acknowledges_early), u8::from(self.oldest_log.is_some())]);
        bytes.extend([term, index].map(u64::to_le_bytes).concat());
        bytes.push(u8::from(self.is_start_untold));
        bytes.resize(RECORD_LEN, 0);
        bytes.try_into().expect("it has this length")
    }

    fn decode(bytes: &[u8; RECORD_LEN]) -> Result<Self, String> {
        let mut fields = Fields(bytes);
        let start = Start(fields.u64());
        let terms_end = fields.u64();
        let boot = u128::from_le_bytes(fields.take());
        let is_stopped = fields.u8() != 0;
        let forgotten = match fields.u8() {
            0 => LostState::Nothing,
            1 => LostState::Votes,
            2 => LostState::Everything,
            3 => LostState::NewestEntries,
            other => return Err(format!("invalid lost-state value {other}")),
        };
        let peers = (0..PEERS_MAX).map(|_| (fields.u64(), Start(fields.u64())));
        // Node ids begin at 1, so 0 marks an unused entry.
        let peers = peers.filter(|(peer, _)| *peer != 0).collect();
        let acknowledges_early = fields.u8() != 0;
        let has_oldest_log = fields.u8() != 0;
        let oldest_log = LogId { term: fields.u64(), index: fields.u64() };
        let oldest_log = has_oldest_log.then_some(oldest_log);
        let is_start_untold = fields.u8() != 0;
        Ok(Self {
            start,
            is_start_untold,
            terms_end,
            boot,
            is_stopped,
            forgotten,
            peers,
            acknowledges_early,
            oldest_log,
        })
    }
}

/// A cursor that reads consecutive fields from an encoded record or vote.
struct Fields<'a>(&'a [u8]);

impl Fields<'_> {
    fn take<const N: usize>(&mut self) -> [u8; N] {
        let (field, rest) = self.0.split_first_chunk().expect("the lengths above have room for every field");
        self.0 = rest;
        *field
    }

    fn u64(&mut self) -> u64 {
        u64::from_le_bytes(self.take())
    }

    fn u8(&mut self) -> u8 {
        let [field] = self.take();
        field
    }
}

#[cfg(test)]
mod tests;
