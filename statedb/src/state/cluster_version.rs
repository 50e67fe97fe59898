//! The cluster version, by which nodes of different releases work in one cluster.

use std::fmt;

/// The commands, rules and fields that the cluster uses: those of this version and of all earlier ones.
///
/// It is one of the settings. A new cluster begins with 0. The leader raises the version when every node
/// supports a newer one, and never lowers it. So a rule that is new in a release applies on every replica
/// from the same log entry on. A rule checks the cluster version, never the release.
///
/// Every release supports all earlier versions.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ClusterVersion(pub u32);

impl ClusterVersion {
    /// Adds [`Command::ComputeDigest`](super::Command::ComputeDigest).
    pub const COMPARES_STATES: Self = Self(1);

    /// Adds [`Command::DrainNode`](super::Command::DrainNode),
    /// [`Command::UndrainNode`](super::Command::UndrainNode),
    /// [`Command::ReportHook`](super::Command::ReportHook) and
    /// [`Command::MoveAddress`](super::Command::MoveAddress).
    pub const DRAINS_NODES: Self = Self(2);

    /// Adds [`FileState`](super::FileState) and the requests about it, claims that an SMB server grants or
    /// refuses later, and [`Request::KeepFile`](super::Request::KeepFile).
    pub const KNOWS_FILE_STATES: Self = Self(3);

    /// The newest version that this release supports.
    pub const NEWEST: Self = Self::KNOWS_FILE_STATES;
}

impl fmt::Display for ClusterVersion {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}
