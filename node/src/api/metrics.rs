//! What this process counts and measures, for operators.
//!
//! Each part has its own counters. Recording takes a few atomic additions, because requests wait for it.
//! [`exposition`] collects the values.

pub mod exposition;

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use statedb::{CloseReason, Command, Loss, Millis, NodeId, Outcome, Request, Transition, TransitionKind};

/// A distribution of durations.
#[derive(Debug)]
pub struct Histogram {
    /// The upper bounds of the buckets, in seconds and ascending.
    bounds: &'static [f64],
    /// One count for each bucket, and one for everything above.
    counts: Box<[AtomicU64]>,
    sum_ns: AtomicU64,
}

impl Histogram {
    /// A distribution of latencies: the buckets cover a tenth of a millisecond to five seconds.
    #[must_use]
    pub fn of_latencies() -> Self {
        Self::new(LATENCIES)
    }

    fn new(bounds: &'static [f64]) -> Self {
        let counts = (0..=bounds.len()).map(|_| AtomicU64::new(0)).collect();
        Self { bounds, counts, sum_ns: AtomicU64::new(0) }
    }

    /// Adds a duration.
    pub fn add(&self, length: Duration) {
        let seconds = length.as_secs_f64();
        let bucket = self.bounds.partition_point(|bound| *bound < seconds);
        self.counts[bucket].fetch_add(1, Ordering::Relaxed);
        self.sum_ns.fetch_add(u64::try_from(length.as_nanos()).unwrap_or(u64::MAX), Ordering::Relaxed);
    }

    /// The buckets: their upper bounds, and how many durations are in each of them alone. The last one is
    /// unbounded.
    #[must_use]
    pub fn buckets(&self) -> Vec<(f64, u64)> {
        let bounds = self.bounds.iter().copied().chain([f64::INFINITY]);
        bounds.zip(self.counts.iter().map(|count| count.load(Ordering::Relaxed))).collect()
    }

    /// The sum of all durations in seconds.
    #[must_use]
    pub fn sum(&self) -> f64 {
        Duration::from_nanos(self.sum_ns.load(Ordering::Relaxed)).as_secs_f64()
    }
}

/// The bounds of [`Histogram::of_latencies`], in seconds.
const LATENCIES: &[f64] = &[
    0.000_1, 0.000_25, 0.000_5, 0.001, 0.002, 0.003, 0.005, 0.01, 0.02, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0,
];

/// Buckets for the time that clients have left to reclaim an open. Most were promised one minute.
const MARGINS: &[f64] = &[0.5, 1.0, 2.0, 5.0, 10.0, 20.0, 30.0, 45.0, 55.0, 60.0, 120.0, 300.0, 900.0];

/// What has become of disconnected opens, of the whole cluster.
#[derive(Debug)]
pub struct Reclaims {
    /// Reclaimed by their clients, by the node through which they are connected now.
    reclaimed: Mutex<BTreeMap<NodeId, u64>>,
    /// Closed because their clients did not reclaim them in time.
    pub expired: AtomicU64,
    /// Closed because another client wanted the file.
    pub purged: AtomicU64,
    /// Attempts to reclaim an open that the cluster has refused.
    pub refused: AtomicU64,
    /// The time that the clients had left when they reclaimed their opens.
    pub margin: Histogram,
}

impl Default for Reclaims {
    fn default() -> Self {
        Self {
            reclaimed: Mutex::default(),
            expired: AtomicU64::default(),
            purged: AtomicU64::default(),
            refused: AtomicU64::default(),
            margin: Histogram::new(MARGINS),
        }
    }
}

impl Reclaims {
    /// How many opens were reclaimed by their clients.
    #[must_use]
    pub fn reclaimed(&self) -> u64 {
        self.by_node().values().sum()
    }

    /// How many of them were reclaimed through one node.
    #[must_use]
    pub fn reclaimed_through(&self, node: NodeId) -> u64 {
        self.by_node().get(&node).copied().unwrap_or(0)
    }

    fn by_node(&self) -> MutexGuard<'_, BTreeMap<NodeId, u64>> {
        self.reclaimed.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Counts what has become of an open.
    pub fn add(&self, transition: &Transition) {
        match transition.kind {
            TransitionKind::Reclaimed { by, left: Millis(left) } => {
                *self.by_node().entry(by.node).or_default() += 1;
                self.margin.add(Duration::from_millis(left));
            }
            TransitionKind::Closed { reason: Some(reason), loss: Loss::Client } => match reason {
                CloseReason::Expired => add_one(&self.expired),
                CloseReason::Purged | CloseReason::AppInstanceReplaced => add_one(&self.purged),
                // Refusals are counted with their failovers.
                _ => {}
            },
            TransitionKind::Closed { .. }
            | TransitionKind::Claimed
            | TransitionKind::Orphaned { .. }
            | TransitionKind::Disconnected { .. } => {}
        }
    }

    /// Counts a refused attempt to reclaim an open. Does nothing for any other command or outcome.
    pub fn add_refused(&self, command: &Command, outcome: &Outcome) {
        let Command::FromSmbServer { request, .. } = command else { return };
        let is_reclaim = match request {
            Request::Reclaim(_) => true,
            Request::Create(create) => {
                let contexts = &create.contexts;
                contexts.durable_reconnect.is_some() || contexts.durable_reconnect_v2.is_some()
            }
            _ => false,
        };
        if is_reclaim && matches!(outcome, Outcome::Rejected(_)) {
            add_one(&self.refused);
        }
    }
}

/// What the parts of a [`RaftNode`](crate::cluster::raft::RaftNode) have counted and measured.
#[derive(Clone, Copy, Debug)]
pub struct Measured<'a> {
    /// How long the requests of this node's SMB service take until they are decided.
    pub commit: &'a Histogram,
    /// How long the processes of this node's `smbd` wait for an answer of the sidecar. Each CREATE, LOCK and
    /// CLOSE of a durable open waits once. Tree connects and reclaims may be held for seconds.
    pub smbd_wait: &'a Histogram,
    /// How long syncs of the log take on this node's disk.
    pub log_sync: &'a Histogram,
    /// How long each peer takes to answer a heartbeat, by its id.
    pub peer_round_trip: &'a BTreeMap<u64, Histogram>,
    /// What has become of disconnected opens.
    pub reclaims: &'a Reclaims,
    /// How often this node has learnt of a new leader.
    pub leader_changes: &'a AtomicU64,
}

/// Adds one to a counter.
pub(crate) fn add_one(counter: &AtomicU64) {
    counter.fetch_add(1, Ordering::Relaxed);
}

#[cfg(test)]
mod tests {
    use statedb::{DurableFileId, Incarnation, Owner, Subject, fixtures};

    use super::*;

    #[test]
    fn a_duration_is_counted_in_the_first_bucket_that_contains_it() {
        let histogram = Histogram::new(&[0.001, 0.01]);
        for micros in [1, 1_000, 1_001, 10_000, 10_001, 5_000_000] {
            histogram.add(Duration::from_micros(micros));
        }
        assert_eq!(histogram.buckets(), [(0.001, 2), (0.01, 2), (f64::INFINITY, 2)]);
        assert!((histogram.sum() - 5.022_003).abs() < 1e-9, "{}", histogram.sum());
    }

    #[test]
    fn reclaims_are_counted_by_their_result() {
        let reclaims = Reclaims::default();
        let by = Owner { node: NodeId(2), incarnation: Incarnation(1) };
        for kind in [
            TransitionKind::Orphaned { from: by },
            TransitionKind::Reclaimed { by, left: Millis(59_000) },
            TransitionKind::Closed { reason: Some(CloseReason::Expired), loss: Loss::Client },
            TransitionKind::Closed { reason: Some(CloseReason::Purged), loss: Loss::Client },
            TransitionKind::Closed { reason: Some(CloseReason::AppInstanceReplaced), loss: Loss::Nothing },
            TransitionKind::Closed { reason: None, loss: Loss::Client },
        ] {
            let subject = Subject::from(&fixtures::description(1));
            reclaims.add(&Transition { open: DurableFileId(1), kind, subject });
        }
        let counts = [&reclaims.expired, &reclaims.purged, &reclaims.refused];
        assert_eq!(counts.map(|count| count.load(Ordering::Relaxed)), [1, 1, 0]);
        assert_eq!(reclaims.reclaimed_through(by.node), 1);
        assert!(reclaims.margin.buckets().contains(&(60.0, 1)));
    }
}
