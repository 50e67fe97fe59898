//! Detects a replica whose state has diverged from the others.
//!
//! Replicas with the same log have the same state. A bug, a memory error or a disk error may still make them
//! diverge, and Raft does not notice that. So from time to time the leader commits a
//! [`Command::ComputeDigest`](statedb::Command::ComputeDigest). Every node computes a digest of its state
//! after that entry. It works on a copy, so no request waits. The heartbeats carry the newest digest.
//!
//! - A node whose state differs from that of a majority exits, and refuses to start with this data again.
//! - If no majority agrees on one state, it is unknown which state is right. All nodes continue and report
//!   the difference. If they stopped, every client would lose its opens.
//!
//! The digest is computed from the stored form of the records. Nodes that run different releases must compute
//! the same digest. A field that an older release does not know is therefore omitted as long as it has its
//! default value. For the same reason, a stored field must not be removed if an older release sets it, even
//! if the state machine no longer reads it.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, Write};
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use prost::Message;
use proto::pb::raft::v1::StateDigest;
use proto::pb::storage::v1 as pb;
use statedb::store::StoreError;
use statedb::{NodeId, Snapshot, fnv_1a};
use support::tasks;

use crate::os;

/// How often the states are compared. A digest of a million opens takes a few seconds of one processor.
pub(crate) const COMPUTE_INTERVAL: Duration = Duration::from_secs(10 * 60);

/// The file that marks a data directory as diverged. It names the entry after which the state differs.
const DIFFERS_FILE: &str = "differs";

/// The digest of a node's state: the sum of the hashes of all records, so their order does not matter.
pub(crate) fn digest_of(index: u64, state: &Snapshot) -> StateDigest {
    let mut encoded = Vec::new();
    let hash = |record| {
        encoded.clear();
        pb::Record::from(&record).encode(&mut encoded).expect("a vector grows");
        fnv_1a(&encoded)
    };
    StateDigest { index, sum: state.unordered_records().map(hash).fold(0, u64::wrapping_add) }
}

/// Compares the state of this node with those of its peers. `nodes` is the number of all nodes.
pub(crate) fn compare(own: StateDigest, peers: &BTreeMap<NodeId, StateDigest>, nodes: usize) -> Comparison {
    let majority = nodes / 2 + 1;
    let comparable = || peers.iter().filter(|(_, digest)| digest.index == own.index);
    let number_of = |sum| comparable().filter(|(_, digest)| digest.sum == sum).count();
    let others: Vec<_> =
        comparable().filter(|(_, digest)| digest.sum != own.sum).map(|(node, _)| *node).collect();
    if others.iter().any(|node| number_of(peers[node].sum) >= majority) {
        Comparison::Outvoted
    } else if others.is_empty() || 1 + number_of(own.sum) >= majority {
        Comparison::Agrees
    } else {
        Comparison::Undecided(others)
    }
}

/// The result of comparing this node's digest with the digests of its peers.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Comparison {
    /// No peer has a different state, or a majority has the same state as this node.
    Agrees,
    /// A majority agrees on a state that differs from this node's.
    Outvoted,
    /// These peers have a different state, and no majority agrees on one state yet. More digests may follow.
    Undecided(Vec<NodeId>),
}

/// The digests that a node computes.
#[derive(Debug)]
pub(crate) struct Digests(Mutex<Newest>);

#[derive(Debug)]
struct Newest {
    digest: Option<StateDigest>,
    /// When a digest was last requested, or when this process was started.
    requested_at: Instant,
    /// The most recent request that is still waiting for its digest. It holds a copy of the state, and the
    /// index of the last entry that was applied to that state.
    next: Option<Requested>,
    /// Whether a thread computes digests.
    is_computing: bool,
}

#[derive(Debug)]
struct Requested {
    index: u64,
    state: Snapshot,
}

impl Default for Digests {
    fn default() -> Self {
        let requested_at = Instant::now();
        Self(Mutex::new(Newest { digest: None, requested_at, next: None, is_computing: false }))
    }
}

impl Digests {
    /// The newest digest. Only takes a lock that is held for a few instructions.
    pub(crate) fn digest(&self) -> Option<StateDigest> {
        self.0.lock().digest
    }

    /// The time until the next comparison is due.
    pub(crate) fn due_in(&self) -> Duration {
        COMPUTE_INTERVAL.saturating_sub(self.0.lock().requested_at.elapsed())
    }

    /// Computes the digest of the state after the entry at `index`, on another thread.
    ///
    /// A node that was down for days applies hundreds of digest requests within seconds. So only one digest
    /// is computed at a time, and of the waiting requests only the newest is kept.
    pub(crate) fn compute(self: &Arc<Self>, index: u64, state: Snapshot) {
        let mut newest = self.0.lock();
        newest.requested_at = Instant::now();
        let skipped = newest.next.replace(Requested { index, state });
        let is_computing = std::mem::replace(&mut newest.is_computing, true);
        drop(newest);
        // Free the superseded copy of the state only after releasing the lock. Freeing can be slow, and the
        // heartbeat thread needs the same lock.
        drop(skipped);
        if !is_computing {
            let digests = Arc::clone(self);
            tasks::spawn("state-digest", os::run_blocking(move || digests.compute_requested()));
        }
    }

    fn compute_requested(&self) {
        while let Some(Requested { index, state }) = self.take_next() {
            let digest = digest_of(index, &state);
            self.0.lock().digest = Some(digest);
        }
    }

    /// Takes the state whose digest is to be computed next. If this returns `None`, the calling thread must
    /// end, and the next request starts a new thread.
    fn take_next(&self) -> Option<Requested> {
        let mut newest = self.0.lock();
        let next = newest.next.take();
        newest.is_computing = next.is_some();
        next
    }
}

/// Marks the data directory as diverged after the entry at `index`, so that the node does not start with it
/// again. Returns the error with which the node exits.
pub(crate) fn reject(data_dir: &Path, index: u64) -> StoreError {
    let write = || -> io::Result<()> {
        let mut file = File::create(data_dir.join(DIFFERS_FILE))?;
        write!(file, "entry {index}")?;
        file.sync_all()?;
        File::open(data_dir)?.sync_all()
    };
    if let Err(error) = write() {
        tracing::error!(%error, "failed to mark the data directory as diverged");
    }
    differs(data_dir, format!("entry {index}"))
}

/// Fails if `reject` has marked the state in this data directory as diverged.
pub(crate) fn check(data_dir: &Path) -> Result<(), StoreError> {
    let path = data_dir.join(DIFFERS_FILE);
    match fs::read_to_string(&path) {
        Ok(place) => Err(differs(data_dir, place)),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        Err(error) => Err(StoreError::Io { operation: "read", path, source: Arc::new(error) }),
    }
}

fn differs(data_dir: &Path, place: String) -> StoreError {
    let found = "the state differs from that of a majority of the nodes".to_owned();
    StoreError::Damaged { path: data_dir.to_owned(), place, found }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Compares the digest of node 1 with those of its peers. `None` stands for a peer that has only the
    /// digest of an earlier entry.
    fn compare<const PEERS: usize>(own: u64, peers: [Option<u64>; PEERS]) -> Comparison {
        let digest = |sum: Option<u64>| {
            sum.map_or(StateDigest { index: 8, sum: 0 }, |sum| StateDigest { index: 9, sum })
        };
        let peers = (2..).map(NodeId).zip(peers.map(digest)).collect();
        super::compare(StateDigest { index: 9, sum: own }, &peers, PEERS + 1)
    }

    #[test]
    fn only_a_majority_with_the_same_state_outvotes_a_node() {
        let undecided = |nodes: &[u64]| Comparison::Undecided(nodes.iter().copied().map(NodeId).collect());
        assert_eq!(compare(7, [Some(7), Some(7)]), Comparison::Agrees);
        assert_eq!(compare(7, [None, None]), Comparison::Agrees, "nothing to compare with");
        assert_eq!(compare(7, [Some(7), Some(1)]), Comparison::Agrees, "node 3 is outvoted");
        assert_eq!(compare(7, [Some(1), Some(1)]), Comparison::Outvoted);
        assert_eq!(compare(7, [Some(1), None]), undecided(&[2]), "node 3 will decide");
        assert_eq!(compare(7, [Some(1), Some(2)]), undecided(&[2, 3]), "all differ");
        assert_eq!(compare(7, [Some(1)]), undecided(&[2]), "one of two nodes is no majority");
        assert_eq!(compare(7, [Some(1), Some(1), Some(7), Some(2)]), undecided(&[2, 3, 5]));
        assert_eq!(compare(7, [Some(1), Some(1), Some(1), Some(7)]), Comparison::Outvoted);
    }
}
