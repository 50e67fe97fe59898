//! An open from its CREATE to its close, its reclaim or its deletion.
//!
//! | module | contents |
//! |---|---|
//! | `create_file`, `contention` | an open from its CREATE to its close, and how it becomes durable |
//! | `own_opens` | what the next store of an open's record means |
//! | `reclaim`, `moved_file`, `create_contexts` | a reclaim, and the comparison of its file |
//! | `relock` | the kernel locks of a reclaimed handle |
//! | `examination`, `doubt` | files that a dead process was changing, and handles whose file is in doubt |
//! | `replay`, `verifier` | a CREATE that a client sends again, because its server died |
//! | `deletion` | files whose delete-on-close open has ended without its client |
//! | `rehearsal` | dry runs of a tree connect and of a reclaim |

pub(crate) mod contention;
pub(crate) mod create_contexts;
pub(crate) mod create_file;
pub(crate) mod deletion;
pub(crate) mod doubt;
pub(crate) mod examination;
pub(crate) mod moved_file;
pub(crate) mod own_opens;
pub(crate) mod reclaim;
pub(crate) mod rehearsal;
pub(crate) mod relock;
pub(crate) mod replay;
pub(crate) mod verifier;
