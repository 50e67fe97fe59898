//! Explanations of why a handle was closed, for `holdfast handles explain`, `events` and `failovers`.

use statedb::CloseReason;

/// Explains why a handle was closed. The text is a clause, to be embedded in a sentence.
pub(super) fn explained(reason: CloseReason) -> &'static str {
    match reason {
        CloseReason::Expired => "its client did not reclaim it in time",
        CloseReason::Purged => {
            "its client was disconnected, and another client wanted the file, or no node could place it"
        }
        CloseReason::Operator => "an operator has closed it",
        CloseReason::Dirty => {
            "it was dirty: acknowledged changes were not on stable storage, or a lost quorum has left that unknown"
        }
        CloseReason::FileChanged => "somebody else has changed its file, so the cache of its client is stale",
        CloseReason::FileRolledBack => {
            "its file has gone back to an older state; does the storage ignore syncs?"
        }
        CloseReason::FileMissing => "smbd did not find its file at the reclaim",
        CloseReason::OtherDevice => {
            "its file has another device number on the node of the reclaim; give the storage the same number on all nodes, or use Samba's module fileid"
        }
        CloseReason::OtherSharePath => "its share has another path on the node of the reclaim",
        CloseReason::SeveralOpens => {
            "its file has other opens, and Samba before 4.20.6 refuses a reclaim then"
        }
        CloseReason::FenceFailed => "its node could not be fenced at the storage, and might still write",
        CloseReason::OtherSite => "its share has moved to another site",
        CloseReason::UserBudget => "the opens of its user had used up user_bytes_max",
        CloseReason::ClusterBudget => "the opens of the cluster had used up state_bytes_max",
        CloseReason::TooLarge => "it had more than locks_max locks, or its records were too large",
        CloseReason::DiskFull => "the disks of the sidecars had no space",
        CloseReason::NotReplicated => "its records could not be replicated; the log of its sidecar says why",
        CloseReason::SambaRefused => {
            "Samba has refused the reclaim; its client may no longer open the file, and the log of smbd says more"
        }
    }
}
