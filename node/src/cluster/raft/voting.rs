//! Whether this node may vote, acknowledge entries, and stand for election.
//!
//! Raft assumes that a node never forgets its promises. Two kinds of them may be lost:
//!
//! - **The leader lease.** After a heartbeat of its leader, a follower votes for no other node until the
//!   leader lease is over. Fencing relies on this. A restarted node does not know whether such a lease runs,
//!   so it waits one `leader_lease` before it votes.
//! - **Votes and entries**, if the data directory is empty or an old copy. Such a node does not take part
//!   until it is rebuilt from the others ([`recovery`](super::recovery)).
//!
//! In a *new cluster* all nodes have empty directories. The node with the lowest id asks all others whether
//! they are new, too. Only if all of them are, it tells them so and forms the cluster. If a node is not new,
//! the asking node has lost its disk and must be rebuilt. If a node does not answer, the cluster is not
//! complete yet.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use statedb::store::StoreError;
use statedb::store::election::{ElectionStore, Forgotten, Start};
use statedb::store::log::{LogState, Position};
use tokio::sync::watch;

use crate::support::os;

/// What this node may do in elections.
#[derive(Debug)]
pub(super) struct Voting {
    store: Arc<ElectionStore>,
    /// Whether this node remembers all its votes and acknowledged entries.
    remembers: watch::Sender<bool>,
    /// Whether every leader lease that it may have promised before its restart is over.
    lease_is_over: AtomicBool,
}

/// Whether the log belongs to a node that never took part: it has no entry except the first membership.
pub(super) fn is_new(last_log_index: Option<u64>) -> bool {
    last_log_index.is_none_or(|index| index == 0)
}

impl Voting {
    /// Loads the election store when this node starts. The arguments are those of [`ElectionStore::open`].
    pub(super) fn at_start(
        data_dir: &Path,
        boot: u128,
        log: &LogState,
        log_is_restored: bool,
        peers: impl IntoIterator<Item = u64>,
    ) -> Result<Self, StoreError> {
        let store = ElectionStore::open(data_dir, boot, rand::random(), log, log_is_restored, peers)?;
        let remembers = matches!(store.forgotten(), Forgotten::Nothing | Forgotten::Votes);
        let remembers = watch::Sender::new(remembers);
        Ok(Self { store: Arc::new(store), remembers, lease_is_over: AtomicBool::new(false) })
    }

    /// The stored votes and starts.
    pub(super) fn store(&self) -> &Arc<ElectionStore> {
        &self.store
    }

    /// Whether this node may vote and stand for election.
    pub(super) fn is_allowed(&self) -> bool {
        self.state_is_intact() && self.lease_is_over.load(Ordering::Acquire)
    }

    /// Whether this node may acknowledge entries.
    pub(super) fn state_is_intact(&self) -> bool {
        *self.remembers.borrow()
    }

    /// Waits until [`Self::remembers`] is `wanted`.
    pub(super) async fn until_state_is_intact(&self, wanted: bool) {
        // The sender lives as long as `self`.
        let _ = self.remembers.subscribe().wait_for(|remembers| *remembers == wanted).await;
    }

    /// Lets this node take part, because the cluster was formed with it or the leader has rebuilt it.
    pub(super) async fn remember(&self) -> Result<(), StoreError> {
        self.write(ElectionStore::remember).await?;
        self.remembers.send_replace(true);
        Ok(())
    }

    /// Lets this node take part after it has learnt what the others have. It votes for no candidate with an
    /// older log than `newest_log`.
    pub(super) async fn elect_from(&self, newest_log: Option<Position>) -> Result<(), StoreError> {
        self.write(move |store| store.elect_from(newest_log)).await?;
        // A peer may just have remembered more of this node.
        self.remembers.send_replace(self.store.forgotten() == Forgotten::Nothing);
        Ok(())
    }

    /// Excludes this node until it is rebuilt, because a peer remembers data that it has forgotten. `known`
    /// is the newest start of this node that the peer knows.
    pub(super) async fn forget(&self, known: Start) -> Result<(), StoreError> {
        self.remembers.send_replace(false);
        self.write(move |store| store.forget(known)).await
    }

    /// Writes to the election store, on a thread that may block.
    pub(super) async fn write(
        &self,
        write: impl FnOnce(&ElectionStore) -> Result<(), StoreError> + Send + 'static,
    ) -> Result<(), StoreError> {
        let store = Arc::clone(&self.store);
        os::run_blocking(move || write(&store)).await
    }

    /// Waits until every leader lease from before the restart is over.
    pub(super) async fn wait_for_lease(&self, leader_lease: Duration) {
        tokio::time::sleep(leader_lease).await;
        self.lease_is_over.store(true, Ordering::Release);
    }
}

#[cfg(test)]
mod tests {
    use statedb::store::log::Vote;

    use super::*;

    #[tokio::test]
    async fn a_restarted_node_votes_after_a_lease_and_an_empty_node_after_it_is_rebuilt() {
        let dir = tempfile::tempdir().expect("a directory");
        let start = |log: &LogState| {
            Voting::at_start(dir.path(), os::boot_id().expect("Linux"), log, true, [2, 3]).expect("starts")
        };
        let voting = start(&LogState::default());
        voting.wait_for_lease(Duration::from_millis(5)).await;
        assert!(!voting.is_allowed(), "its disk may have been lost");
        voting.remember().await.expect("written");
        assert!(voting.is_allowed());

        let vote = Vote { term: 7, committed: true, voted_for: 2 };
        voting.store().save_vote(vote).expect("written");
        let log = LogState { vote: Some(vote), ..LogState::default() };
        let voting = start(&log);
        assert!(
            voting.state_is_intact() && !voting.is_allowed(),
            "a leader lease from before the restart may still run"
        );
        voting.wait_for_lease(Duration::from_millis(5)).await;
        assert!(voting.is_allowed());

        voting.forget(Start::default()).await.expect("written");
        assert!(!start(&log).state_is_intact(), "it was restarted before it was rebuilt");
    }
}
