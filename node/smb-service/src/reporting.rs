//! Counts what has happened to this node's opens and processes, for the metrics, the log and the status.

pub mod timer_kills;
pub(crate) mod unprotected_opens;
