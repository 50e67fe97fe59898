//! Collects what an operator needs to know about this node's `smbd`, for the status, the log and the metrics.

pub(crate) mod degraded;
pub(crate) mod problems;
pub mod timer_kills;
