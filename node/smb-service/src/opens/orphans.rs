//! Writes the records of orphans into this node's databases, so that their clients can reclaim them here.
//! Also completes the deletions that dead processes have left pending.

pub(crate) mod crashed_processes;
pub(crate) mod databases;
pub(crate) mod deletions;
mod plan;
pub(crate) mod progress;
pub(crate) mod reconciler;
