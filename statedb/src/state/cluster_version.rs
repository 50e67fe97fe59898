//! The cluster version, which lets nodes of different releases work in one cluster.

use derive_more::Display;

/// Determines which commands, rules and fields the cluster may use. Each version includes all earlier ones.
///
/// The cluster version is one of the replicated settings. A new cluster begins with version 0. The leader
/// raises the version when every node supports a newer one, and never lowers it. Because the change is a log
/// entry, all replicas start to apply a new rule at the same entry. Code that implements a rule must check
/// the cluster version, never the software release that the node runs.
///
/// Every release supports all earlier versions. Versions 0 to 3 are identical, and the first release uses
/// version 3.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Display)]
pub struct ClusterVersion(pub u32);

impl ClusterVersion {
    /// This version adds the storage fence and the automatic drain of unhealthy nodes. From this version on,
    /// timeouts are paused while clients are kept waiting, and the cluster treats fewer reports of SMB
    /// servers as conflicts.
    pub const STORAGE_FENCE: Self = Self(4);

    /// From this version on, the leader decides every automatic response to a faulty node, such as a drain or
    /// a fence, and commits the decision to the log as a `Remedy`.
    pub const REMEDIATION: Self = Self(5);

    /// The newest version that this release supports.
    pub const NEWEST: Self = Self::REMEDIATION;
}
