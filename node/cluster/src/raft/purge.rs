//! Decides when the log is purged. openraft's own policy ignores the size in bytes, and is disabled.
//!
//! Entries are purged only after a checkpoint includes their effects. Purging keeps the log short, which
//! makes a restart fast. But a purge is postponed in two cases:
//!
//! - The log is smaller than the state. Writing a checkpoint would then cost more than writing the entries
//!   did.
//! - A reachable peer needs the entries, because it lags or is receiving a snapshot. After a purge it would
//!   need another snapshot, and under load it might never catch up.
//!
//! openraft does not purge entries that it is sending to a follower. So if a follower falls behind by more
//! than `LogLimits::len_for_peers`, the leader closes that follower's replication stream, and sends it a
//! snapshot.

use std::sync::Arc;
use std::time::Duration;

use anyhow::Context;
use openraft::async_runtime::watch::WatchReceiver;
use tracing::{debug, warn};

use super::base::Base;
use super::checkpoint;
use super::network::Peers;
use super::state_machine::{AppliedState, Raft, StateMachine};
use super::store::Store;
use super::types::LogId;
use super::watched::Watched;
use crate::liveness::Liveness;

/// How often the size of the log is checked. A fast disk can write about 50 MiB in this time.
pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// How long openraft may take for a step of a purge before the size is checked again.
const COMPLETION_TIMEOUT: Duration = Duration::from_secs(2);

/// A purge needs a checkpoint of the state, so it is normally postponed while the state is larger than the
/// log. A state of up to this many bytes is exempt from that rule, because its checkpoint is cheap to write.
const SMALL_STATE_LEN: u64 = 4 * 1024 * 1024;

/// Once the log has this many entries, it is purged regardless of the size of the state, because a restart
/// has to replay them all.
const REPLAYED_MAX: u64 = 100_000;

/// The size limits of the log. They apply while the replicated state is small. The log can exceed a limit by
/// the entries that are appended while a checkpoint is being written, plus one log file of 16 MiB.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LogLimits {
    /// How many entries a purge leaves in the log, so that a follower needs no snapshot after a short outage.
    /// A node purges its log when the log has twice this many entries.
    pub kept_entries: u64,
    /// When the log exceeds this size in bytes, it is purged down to a quarter of this size, unless a peer
    /// still needs the entries.
    pub len: u64,
    /// Above this size in bytes, the log is purged even if a peer still needs its entries.
    pub len_for_peers: u64,
}

impl LogLimits {
    /// The default limits. The entry for a Samba open takes about 1 KiB, so with a small state the log grows
    /// to about 20 MiB. At a thousand changes a second, a peer can fall four minutes behind without needing a
    /// snapshot.
    pub const DEFAULT: Self =
        Self { kept_entries: 10_000, len: 64 * 1024 * 1024, len_for_peers: 256 * 1024 * 1024 };

    /// How many entries to keep in a purge, or `None` if no purge is due. `needed` is the number of newest
    /// entries that a peer still needs, and `state_len` the size of the state in bytes.
    fn entries_to_keep(&self, log: Size, state_len: u64, needed: u64) -> Option<u64> {
        if state_len > SMALL_STATE_LEN.max(log.len) && log.entries < REPLAYED_MAX {
            return None;
        }
        // Estimates how many entries fit into `len` bytes, assuming that all entries have the same length.
        let entries_in = |len: u64| log.entries.saturating_mul(len) / log.len.max(1);
        let mut kept = match log.len > self.len {
            true => entries_in(self.len / 4),
            false => self.kept_entries,
        };
        if needed <= entries_in(self.len_for_peers) {
            kept = kept.max(needed);
        }
        // Each purge costs a checkpoint, so purge only if more entries would be removed than kept. That rule
        // is waived once the log exceeds `len_for_peers`.
        let purged_min = if log.len > self.len_for_peers { 0 } else { kept };
        (log.entries > kept + purged_min).then_some(kept)
    }
}

/// The size of a log.
#[derive(Clone, Copy, Debug)]
struct Size {
    entries: u64,
    /// The size on disk, in bytes.
    len: u64,
}

/// The task that writes checkpoints and purges the log.
pub(super) struct Purger {
    openraft: Raft,
    watched: Watched,
    applied: Arc<AppliedState>,
    store: Arc<Store>,
    peers: Peers,
    liveness: Arc<Liveness>,
    limits: LogLimits,
    state_machine: StateMachine,
}

impl Purger {
    pub(super) fn new(base: &Base, limits: LogLimits, state_machine: StateMachine) -> Self {
        Self {
            openraft: base.openraft.clone(),
            watched: base.watched.clone(),
            applied: Arc::clone(&base.applied),
            store: Arc::clone(&base.store),
            peers: base.peers.clone(),
            liveness: Arc::clone(&base.liveness),
            limits,
            state_machine,
        }
    }

    /// Purges the log whenever it is too long. Never returns.
    pub(super) async fn keep_log_short(self) {
        let error = loop {
            tokio::time::sleep(POLL_INTERVAL).await;
            if let Err(error) = self.purge_if_due().await {
                break error;
            }
        };
        debug!(%error, "stopped purging the log");
        // Keep this task alive, so that `Health::failed` can report the real cause before the sidecar exits.
        std::future::pending().await
    }

    /// Purges the log if it is too long. Any error returned here has also stopped Raft.
    async fn purge_if_due(&self) -> anyhow::Result<()> {
        self.state_machine.store_settings().await?;
        let (state, len) = {
            let log = self.store.log.upgrade().context("the log is closed")?;
            (log.state()?, log.size_on_disk()?)
        };
        let [purged, last] = [state.purged, state.last].map(|position| position.map_or(0, |at| at.index));
        let needed = self.needed_after(purged).map_or(0, |index| last.saturating_sub(index));
        let size = Size { entries: last - purged, len };
        // A large state normally postpones the purge. If disk space is short, pass a state size of 0 instead,
        // so that the log is purged early and leaves room for the next checkpoint.
        let state_len = if self.store.lacks_space() { 0 } else { self.applied.read(checkpoint::len_of) };
        let Some(kept) = self.limits.entries_to_keep(size, state_len, needed) else {
            return Ok(());
        };
        // Entries that are not applied yet cannot be purged.
        let applied = index(&self.watched.metrics.borrow_watched().last_applied).unwrap_or_default();
        let upto = applied.min(last - kept);
        if upto <= purged {
            return Ok(());
        }

        // Write the checkpoint first. Otherwise the purge itself would have to write it, and would block Raft
        // meanwhile.
        self.state_machine.store_through(upto).await?;
        // Timeouts of the waits below are ignored, because the next call of this function retries the purge.
        let wait = || self.openraft.wait(Some(COMPLETION_TIMEOUT));
        self.openraft.trigger().snapshot().await?;
        if wait().metrics(|now| index(&now.snapshot) >= Some(upto), "snapshot").await.is_ok() {
            self.openraft.trigger().purge_log(upto).await?;
            if kept < needed {
                let behind = self.matching().filter(|(_, index)| *index < upto);
                warn!(
                    node_ids = ?behind.map(|(id, _)| id).collect::<Vec<_>>(),
                    behind = needed,
                    "a follower lags behind the purged log, and gets a snapshot; if this happens again, \
                     check its disk and its network"
                );
                self.peers.retention().give_up(upto);
            }
            let _ = wait().metrics(|now| index(&now.purged) >= Some(upto), "purged").await;
        }
        Ok(())
    }

    /// Returns the index after which followers still need the log entries. While a snapshot is being sent,
    /// that is `purged`, so the whole remaining log is needed. Otherwise it is the lowest match index among
    /// the reachable followers that can still catch up from the log, or `None` if there is no such follower.
    fn needed_after(&self, purged: u64) -> Option<u64> {
        if self.peers.retention().is_sending_snapshot() {
            return Some(purged);
        }
        self.matching().map(|(_, index)| index).filter(|index| *index >= purged).min()
    }

    /// The reachable followers of this leader, each with its match index.
    fn matching(&self) -> impl Iterator<Item = (u64, u64)> {
        let heard = self.liveness.peers().into_iter().filter(|peer| peer.is_reachable);
        heard.filter_map(|peer| {
            let metrics = self.watched.metrics.borrow_watched();
            Some((peer.node.0, index(metrics.replication.as_ref()?.get(&peer.node.0)?)?))
        })
    }
}

fn index(log_id: &Option<LogId>) -> Option<u64> {
    log_id.as_ref().map(|log_id| log_id.index)
}

#[cfg(test)]
mod tests {
    use super::*;

    const LIMITS: LogLimits = LogLimits { kept_entries: 10, len: 1000, len_for_peers: 4000 };

    #[test]
    fn a_long_log_is_purged_unless_the_state_is_larger() {
        let kept =
            |entries, len| [0, 1 << 30].map(|state| LIMITS.entries_to_keep(Size { entries, len }, state, 0));
        assert_eq!(kept(0, 0), [None, None]);
        assert_eq!(kept(20, 200), [None, None]);
        assert_eq!(kept(21, 210), [Some(10), None]);
        assert_eq!(kept(200, 2000), [Some(25), None]);
        assert_eq!(kept(4, 1 << 30), [Some(0), Some(0)], "long entries");
        assert_eq!(kept(REPLAYED_MAX, 500), [Some(10), Some(10)], "many entries");
    }

    #[test]
    fn entries_that_a_peer_needs_stay_up_to_a_limit() {
        let kept = |entries, needed| LIMITS.entries_to_keep(Size { entries, len: 10 * entries }, 0, needed);
        assert_eq!(kept(50, 20), Some(20));
        assert_eq!(kept(50, 40), None, "it is not worth a sync");
        assert_eq!(kept(400, 400), None);
        assert_eq!(kept(500, 400), Some(400));
        assert_eq!(kept(500, 401), Some(25));
    }
}
