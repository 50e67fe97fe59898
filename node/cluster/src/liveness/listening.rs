//! After a time without a quorum, a node first *listens*: it tries to reach every peer before it acts.
//!
//! While there was no quorum, an administrator may have forced a peer to serve alone. The nodes that come
//! back may form a majority, and may reach each other a moment before they reach that peer. If they served
//! clients or ran hooks in that moment, they would cause split brain. So until a node has tried to reach
//! every peer, it does not campaign, propose entries, or request a service lease. It still votes, and follows
//! a leader. This module reads no clock: callers pass the time.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::service_lease::LeaseInstant;

/// How long a peer may take to open a peer stream, or to acknowledge data on it. With a shorter limit, a busy
/// machine would reconnect again and again without ever sending a heartbeat.
pub(super) const OPEN_TIMEOUT: Duration = Duration::from_secs(1);

/// The longest time that a node spends trying to reach its peers after an outage before it resumes work. It
/// allows for the connection attempt that is already in progress, plus one more.
pub(super) const LISTEN_MAX: Duration = OPEN_TIMEOUT.saturating_mul(2);

/// Tracks whether this node has tried to reach every peer since it was last without a quorum.
#[derive(Debug, Default)]
pub(super) struct Listening {
    /// Whether this node has tried to reach every peer, and so may resume work. The initial value is true if
    /// the SMB service still has a valid lease when the sidecar starts, because that shows that there was no
    /// outage.
    pub(super) has_tried_all_peers: bool,
    /// When a quorum became reachable.
    since: Option<LeaseInstant>,
    /// When a quorum was last reachable. Initially the time of the first update.
    reached_at: Option<LeaseInstant>,
    /// For each peer, the start time of the last connection attempt that failed.
    failed_attempts: BTreeMap<u64, LeaseInstant>,
}

impl Listening {
    /// Notes that a peer could not be reached by an attempt that began at `began_at`.
    pub(super) fn note_failed_attempt(&mut self, peer: u64, began_at: LeaseInstant) {
        self.failed_attempts.insert(peer, began_at);
    }

    /// Updates `has_tried_all_peers`. Call this once per heartbeat. `silent` lists the unreachable peers.
    ///
    /// The flag becomes false when no quorum has been reachable for longer than `outage`, by which time all
    /// leases have expired. Once a quorum is reachable again, the flag becomes true when a new connection
    /// attempt to each silent peer has failed, or after `LISTEN_MAX` at the latest. Attempts that began
    /// during the outage do not count, because they may have failed only because the network was down.
    pub(super) fn update(
        &mut self,
        reaches_quorum: bool,
        silent: &[u64],
        outage: Duration,
        now: LeaseInstant,
    ) {
        if now.since(*self.reached_at.get_or_insert(now)) > outage {
            self.has_tried_all_peers = false;
            self.since = None;
        }
        if reaches_quorum {
            self.reached_at = Some(now);
            let since = *self.since.get_or_insert(now);
            let is_tried = |peer| self.failed_attempts.get(peer).is_some_and(|began_at| *began_at >= since);
            self.has_tried_all_peers |= silent.iter().all(is_tried) || now.since(since) >= LISTEN_MAX;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn after_an_outage_every_silent_peer_is_tried_once_more() {
        let at = |ms: u64| LeaseInstant::from_ns(ms * 1_000_000);
        let mut listening = Listening::default();
        // Each row has the current time, the start of a failed attempt to reach node 3, whether a quorum is
        // reachable, and the expected value of `has_tried_all_peers`.
        for (ms, attempt, reaches_quorum, has_tried_all_peers) in [
            (0, Some(0), false, false),
            (100, None, true, false),
            (200, Some(50), true, false),
            (300, Some(150), true, true),
            // This gap is too short to count as an outage.
            (800, None, false, true),
            (850, None, true, true),
            // This long gap simulates a paused process. It counts as an outage, so all peers are tried again.
            (5000, None, true, false),
            (5500, None, true, false),
            (6000, None, true, false),
            (6500, None, true, false),
            (7000, None, true, true),
        ] {
            if let Some(began) = attempt {
                listening.note_failed_attempt(3, at(began));
            }
            listening.update(reaches_quorum, &[3], Duration::from_millis(600), at(ms));
            assert_eq!(listening.has_tried_all_peers, has_tried_all_peers, "at {ms} ms");
        }
    }
}
