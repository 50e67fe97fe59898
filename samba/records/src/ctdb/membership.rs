//! Checks whether this node's copies of CTDB's records are current.
//!
//! CTDB considers an unresponsive node dead, and runs a recovery without it. If the node was only hung or
//! partitioned, its ctdbd later rejoins the cluster with outdated copies of the records. To choose between
//! two copies, CTDB compares how often the record had migrated between nodes. It does not consider which
//! recovery each copy comes from. So an outdated copy can replace a current one. Opens that were closed and
//! locks that were released then reappear, and newer opens and locks are lost.

use std::thread;
use std::time::Duration;

use super::connection::{Connection, CtdbError};

/// The time that it may take until all nodes know that a recovery has begun. It is short because CTDB
/// notifies all nodes at once.
const PROPAGATION_TIMEOUT: Duration = Duration::from_millis(20);

/// Whether this node took part in CTDB's latest recovery, and therefore has current copies of the records.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Membership {
    /// This node participated in the same recovery as the others.
    Member,
    /// The other nodes have run a recovery without this node, and this node has not noticed that yet. This
    /// node's records are outdated, and must not reach the other nodes.
    Stale,
    /// A recovery has just begun, and not all nodes know of it yet.
    Undecided,
    /// This node is inactive: it has just started, or is banned or stopped. CTDB ignores its records.
    Outside,
    /// No other active node is reachable.
    Alone,
}

impl Connection {
    /// Determines whether this node's records are current, by comparing its recovery generation with that of
    /// each active node that it can reach.
    ///
    /// # Errors
    ///
    /// [`CtdbError`] if ctdbd is unreachable, times out, refuses the request or sends a malformed reply.
    pub fn membership(&mut self) -> Result<Membership, CtdbError> {
        let own = self.pnn();
        let (mine, others): (Vec<_>, Vec<_>) = self.node_map()?.into_iter().partition(|node| node.pnn == own);
        let generation = if mine.iter().any(|node| node.is_active()) { self.generation(own)? } else { None };
        let Some(generation) = generation else { return Ok(Membership::Outside) };
        let mut membership = Membership::Alone;
        for other in others.into_iter().filter(|node| node.is_active()) {
            match self.generation(other.pnn) {
                Ok(Some(theirs)) if theirs != generation => {
                    thread::sleep(PROPAGATION_TIMEOUT);
                    let is_same = self.generation(own)? == Some(generation);
                    return Ok(if is_same { Membership::Stale } else { Membership::Undecided });
                }
                Ok(Some(_)) => membership = Membership::Member,
                // The other node is inactive, or has just become unreachable.
                Ok(None) | Err(CtdbError::Refused { .. } | CtdbError::Timeout { .. }) => {}
                Err(error) => return Err(error),
            }
        }
        Ok(membership)
    }
}
