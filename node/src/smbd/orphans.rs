//! Opens whose clients may reclaim them here: their records in this node's databases, and the files that
//! should have been deleted with them.

pub(crate) mod crashed_processes;
pub(super) mod databases;
pub(crate) mod deletions;
mod plan;
pub(crate) mod progress;
pub(crate) mod reconciler;
