//! The cluster version, by which nodes of different releases work in one cluster.

use crate::state::display::display_inner;

/// The commands, rules and fields that the cluster uses: those of this version and of all earlier ones.
///
/// It is one of the settings. A new cluster begins with 0. The leader raises the version when every node
/// supports a newer one, and never lowers it. So a rule that is new in a release applies on every replica
/// from the same log entry on. A rule checks the cluster version, never the release.
///
/// Every release supports all earlier versions. Versions 0 to 3 do not differ: the first release has 3.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ClusterVersion(pub u32);

impl ClusterVersion {
    /// The newest version that this release supports.
    pub const NEWEST: Self = Self(3);
}

display_inner!(ClusterVersion);
