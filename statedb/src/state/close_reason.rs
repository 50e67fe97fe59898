//! Why the cluster closes an open.

use derive_more::Display;

/// Why an open was closed although its client did not request it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Display)]
#[display(rename_all = "kebab-case")]
pub enum CloseReason {
    /// Its client did not reclaim it in time.
    Expired,
    /// The open was disconnected, and either another client wants the file or no node could place the open.
    Purged,
    /// An operator has closed the open.
    Operator,
    /// The process or node that held the open has died. Changes to the file had been acknowledged to the
    /// client, but were not yet on stable storage.
    Dirty,
    /// Another client or a local program has changed its file.
    FileChanged,
    /// Its file was rolled back to an older state.
    FileRolledBack,
    /// Its file was not found.
    FileMissing,
    /// The open's file has a different device number on the node where the client tried to reclaim it.
    OtherDevice,
    /// The open's share has a different path on the node where the client tried to reclaim it.
    OtherSharePath,
    /// The file has other opens, and this version of Samba refuses a reclaim in that case.
    SeveralOpens,
    /// Samba has refused the reclaim for another reason. See Samba's log.
    SambaRefused,
    /// The open's node could not be fenced from the storage, so a delayed write from that node may still
    /// change the file.
    FenceFailed,
    /// The open's share has moved to another site, which has other files.
    OtherSite,
    /// The open is not protected, because the opens of its user have used up that user's budget.
    UserBudget,
    /// The open is not protected, because the cluster's budget for opens is used up.
    ClusterBudget,
    /// The open is not protected, because it has too many locks or its records are too large.
    TooLarge,
    /// The open is not protected, because the disks for the Raft log are full.
    DiskFull,
    /// The open is not protected, because its records cannot be decoded or contradict each other.
    NotReplicated,
}

impl CloseReason {
    /// The reasons why the cluster may leave an open unprotected. The client can still use such an open.
    pub const UNPROTECTED: [Self; 5] =
        [Self::UserBudget, Self::ClusterBudget, Self::TooLarge, Self::DiskFull, Self::NotReplicated];

    /// Whether a close for this reason counts as a refused reclaim: the open was protected and had not
    /// expired, but could not be given back, for example because it was dirty or its file had changed.
    #[must_use]
    pub fn is_refusal(self) -> bool {
        !matches!(self, Self::Expired | Self::Purged | Self::Operator) && !Self::UNPROTECTED.contains(&self)
    }
}
