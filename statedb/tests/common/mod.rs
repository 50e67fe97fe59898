//! Shared by the tests of the replicated state.

use statedb::{LogId, State};

/// The log id of the next entry.
pub(crate) fn next_log_id(state: &State, term: u64) -> LogId {
    LogId { term, index: state.applied().map_or(0, |applied| applied.index + 1) }
}

/// A state restored from a snapshot of `state`.
pub(crate) fn restored(state: &State) -> State {
    State::from_records(state.limits(), state.records()).expect("all records of a state are a state")
}
