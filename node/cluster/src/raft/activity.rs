//! Tracks whether the cluster is idle. Health checks then put less load on the disk and the network.
//!
//! An idle node commits a canary (a test entry) and sends full-size packets only every
//! [`IDLE_CHECK_INTERVAL`]. It returns to the full checks as soon as another entry is appended, an open waits
//! for its client, a node is absent, or a check becomes overdue.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

use crate::net::peer_stream;

/// The cluster counts as idle after this long without activity. The time is long enough that a client's brief
/// pause does not slow down the health checks.
const IDLE_AFTER: Duration = Duration::from_secs(10);

/// How often an idle node commits a canary, and sends a full-size probe to each peer. Being idle therefore
/// delays the detection of a hung disk or a wrong MTU by at most this interval.
pub(super) const IDLE_CHECK_INTERVAL: Duration = Duration::from_secs(20);

/// The time at which this node last saw a request or a sign of a fault. Initially it is the time at which the
/// node started. Clones share the value.
#[derive(Clone, Debug)]
pub(super) struct Activity(Arc<Mutex<Instant>>);

impl Default for Activity {
    fn default() -> Self {
        Self(Arc::new(Mutex::new(Instant::now())))
    }
}

impl Activity {
    /// Notes work for the cluster, or a sign of a fault.
    pub(super) fn note(&self) {
        *self.0.lock() = Instant::now();
    }

    pub(super) fn is_idle(&self) -> bool {
        self.0.lock().elapsed() >= IDLE_AFTER
    }

    /// Returns the padding for a message that carries a test entry (canary). Padding checks that full-size
    /// packets get through, and is omitted while the cluster is idle.
    pub(super) fn padding(&self) -> Vec<u8> {
        if self.is_idle() { Vec::new() } else { peer_stream::padding() }
    }
}
