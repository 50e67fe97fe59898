//! Upper bounds for the numbers that peers send.
//!
//! Terms, log indexes and cluster time only grow, and each node stores the greatest values that it has
//! received. So one absurd value would be permanent: after a vote in term `u64::MAX` there is no next term,
//! so no leader can be elected again. A number is therefore accepted only if it is plausibly close to the
//! value that this node knows.
//!
//! The bounds are generous, because a node may have been switched off for years. A new node has no value of
//! its own to compare with, so it accepts every number up to `u64::MAX / 2`.

use proto::WireError;
use statedb::{Millis, State, Timestamp};

use super::types::Vote;

/// How far a peer's term may be ahead of the newest term that this node knows. The limit allows for an
/// election every 10 ms for more than a year. To overflow the term despite this limit, a faulty peer would
/// have to make this node store 2³² successive votes.
const TERMS_AHEAD_MAX: u64 = 1 << 32;

/// How far a peer's log index may be ahead of the newest applied entry. This allows for 34 years at 1,000
/// entries a second, or four months at 100,000.
const ENTRIES_AHEAD_MAX: u64 = 1 << 40;

/// How far cluster time may be ahead of the newest applied time: a century. Cluster time does not run faster
/// than real time.
const TIME_AHEAD_MAX: Millis = Millis(100 * 365 * 24 * 60 * 60 * 1000);

/// The largest number accepted from a peer when this node has no value of its own to compare it with. The
/// limit also applies to the counters in a snapshot. It leaves half of the range as headroom against
/// overflow.
const UNCOMPARED_MAX: u64 = u64::MAX / 2;

/// The values known to this node, against which the numbers from a peer are checked.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Known {
    /// The newest known term; 0 for none.
    pub(super) term: u64,
    /// The newest applied entry; 0 for none.
    pub(super) index: u64,
    /// Cluster time; 0 before the cluster began.
    pub(super) now: Timestamp,
}

impl Known {
    /// Rejects a term that is implausibly far ahead. `message` and `field` name its source in the error.
    pub(super) fn check_term(
        &self,
        message: &'static str,
        field: &'static str,
        term: u64,
    ) -> Result<(), WireError> {
        check(message, field, "term", term, self.term, TERMS_AHEAD_MAX)
    }

    /// Rejects a log index that is implausibly far ahead. Use this for an index that may legitimately lie
    /// well beyond the end of this node's log, such as the index of a snapshot.
    pub(super) fn check_index(
        &self,
        message: &'static str,
        field: &'static str,
        index: u64,
    ) -> Result<(), WireError> {
        check(message, field, "index", index, self.index, ENTRIES_AHEAD_MAX)
    }

    /// Rejects a cluster time that is implausibly far ahead.
    pub(super) fn check_time(
        &self,
        message: &'static str,
        field: &'static str,
        time: Timestamp,
    ) -> Result<(), WireError> {
        check(message, field, "cluster time", time.0, self.now.0, TIME_AHEAD_MAX.0)
    }
}

/// Uses the term that this node sent in a request as the reference for checking the peer's response.
impl From<&Vote> for Known {
    fn from(sent: &Vote) -> Self {
        Self { term: sent.leader_id.term, ..Self::default() }
    }
}

fn check(
    message: &'static str,
    field: &'static str,
    what: &str,
    value: u64,
    known: u64,
    ahead_max: u64,
) -> Result<(), WireError> {
    let max = if known == 0 { UNCOMPARED_MAX } else { known.saturating_add(ahead_max) };
    if value > max {
        let what = format!("{what} {value} is too large: this node knows {known}, and accepts up to {max}");
        return Err(WireError::invalid(message, field, what));
    }
    Ok(())
}

/// Rejects a state from a peer if any of its counters is implausibly large. The log index and the cluster
/// time are not checked here.
pub(super) fn check_counters(state: &State) -> Result<(), WireError> {
    let check = |message, field, value| check(message, field, "number", value, 0, 0);
    check("StateMeta", "next_event", state.next_event())?;
    for (_, node) in state.nodes() {
        check("NodeRecord", "incarnation", node.incarnation.0)?;
        check("NodeRecord", "first_outstanding", node.first_outstanding)?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    const YEAR_MS: u64 = 365 * 24 * 60 * 60 * 1000;

    #[test]
    fn a_peer_may_be_years_ahead_but_not_at_the_end_of_the_range() {
        let known = Known { term: 7, index: 1000, now: Timestamp(5_000) };
        // The peer is one year ahead, with an election every 10 ms and 10,000 entries a second.
        assert_eq!(known.check_term("VoteRequest", "vote", 7 + YEAR_MS / 10), Ok(()));
        assert_eq!(known.check_index("SnapshotHead", "last_log_id", 1000 + 10 * YEAR_MS), Ok(()));
        assert_eq!(known.check_time("ProposedCommand", "proposed_at_ms", Timestamp(10 * YEAR_MS)), Ok(()));

        let error = known.check_term("VoteRequest", "vote", u64::MAX).expect_err("there is no next term");
        assert_eq!((error.message, error.field), ("VoteRequest", "vote"));
        assert!(error.what.contains("term 18446744073709551615 is too large"), "{error}");
        assert!(known.check_index("SnapshotHead", "last_log_id", u64::MAX / 2).is_err());
        assert!(known.check_time("ProposedCommand", "proposed_at_ms", Timestamp(u64::MAX)).is_err());
    }

    #[test]
    fn a_new_node_accepts_half_of_the_range() {
        let nothing = Known::default();
        assert_eq!(nothing.check_term("AppendRequest", "vote", 1 << 62), Ok(()));
        assert!(nothing.check_term("AppendRequest", "vote", u64::MAX - 1).is_err());
    }
}
