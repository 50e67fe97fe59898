//! Opens whose clients may reclaim them here: their records in this node's databases, and the files that
//! should have been deleted with them.

pub mod crashed_processes;
pub(super) mod databases;
pub mod deletions;
mod plan;
pub mod progress;
pub mod reconciler;
