//! Writes the records of orphans into this node's databases, so that their clients can reclaim them here.
//! Also examines the files that dead processes were changing, and completes their deletions.

pub(crate) mod crashed_processes;
pub(crate) mod databases;
pub(crate) mod deletions;
pub(crate) mod examinations;
mod plan;
pub(crate) mod progress;
pub(crate) mod reconciler;
