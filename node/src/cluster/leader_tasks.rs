//! Periodic work of the leader on the replicated state: it makes the opens of dead nodes orphans, ends opens
//! and breaks whose time is up, and has the replicas compare their states. A drained leader hands over.
//!
//! One log entry handles a bounded number of opens, because all requests wait while it is applied. Other
//! requests are applied between these entries. If the leader dies, the next one continues: the state shows
//! what is left to do.

use std::sync::Arc;
use std::time::Duration;

use statedb::{Command, Outcome};
use tokio_util::sync::CancellationToken;
use tracing::{debug, info};

use crate::cluster::raft::RaftNode;

/// How often the leader checks for work. After the death of a node with more opens than one entry can handle,
/// they wait this long at first.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// How often a drained node looks whether it leads, and whether another node can lead instead.
const HAND_OVER_INTERVAL: Duration = Duration::from_millis(200);

/// Does this work while this node leads, until `stop` is cancelled.
pub async fn run(raft: Arc<RaftNode>, stop: CancellationToken) {
    while stop.run_until_cancelled(tokio::time::sleep(POLL_INTERVAL)).await.is_some() {
        let (mut disconnected, mut closed) = (0, 0);
        while let Some(outcome) = do_some(&raft).await {
            if let Outcome::NodeDown { disconnected: more, closed: gone } = outcome {
                disconnected += more.len();
                closed += gone.len();
            }
        }
        if disconnected + closed > 0 {
            info!(disconnected, closed, "the remaining opens of a dead node can be reclaimed, too");
        }
    }
}

/// Hands over the leadership whenever this node leads while it is drained, until `stop` is cancelled.
pub async fn hand_over_while_drained(raft: Arc<RaftNode>, stop: CancellationToken) {
    while stop.run_until_cancelled(tokio::time::sleep(HAND_OVER_INTERVAL)).await.is_some() {
        if raft.leading().is_none() || !raft.read(|state| state.is_drained(raft.id())) {
            continue;
        }
        // Without a named successor, another drained node could be elected, which would hand over again. Or
        // two nodes stand at the same time, and neither is elected. Without a leader, all SMB services of the
        // cluster end soon.
        let Some(successor) = raft.successor() else { continue };
        if let Err(error) = raft.transfer_leadership(Some(successor)).await {
            debug!(%error, "this node is drained, and still leads");
        }
    }
}

/// Commits the next entry. `None` if there is nothing to do, or if this node cannot do it.
async fn do_some(raft: &RaftNode) -> Option<Outcome> {
    raft.leading().filter(|leading| leading.caught_up)?;
    let (opens, deadline) = raft.read(|state| {
        let max = usize::try_from(state.limits().opens_per_entry_max).unwrap_or(usize::MAX);
        (state.opens_to_orphan(max), state.next_deadline())
    });
    let command = if deadline.is_some_and(|deadline| deadline <= raft.cluster_now()) {
        Command::ExpireOpens
    } else if !opens.is_empty() {
        Command::OrphanOpens { opens }
    } else if raft.states_should_be_compared() {
        Command::ComputeDigest
    } else {
        return None;
    };
    match raft.propose_local(command).await {
        Ok((_, outcome)) => {
            if let Outcome::Expired { closed, breaks_ended } = &outcome {
                info!(closed = closed.len(), breaks_ended, "ended opens and breaks whose time was up");
            }
            Some(outcome)
        }
        Err(error) => {
            debug!(%error, "the periodic work could not be committed");
            None
        }
    }
}
