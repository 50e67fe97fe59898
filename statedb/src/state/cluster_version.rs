//! The cluster version, which lets nodes of different releases work in one cluster.

use derive_more::Display;

use crate::state::State;

/// Determines which commands, rules and fields the cluster may use. Each version includes all earlier ones.
///
/// The cluster version is one of the replicated settings. A new cluster begins with [`Self::OLDEST`]. The
/// leader raises the version when every node supports a newer one, and never lowers it. Because the change is
/// a log entry, all replicas start to apply a new rule at the same entry. Code that implements a rule must
/// check the cluster version, never the software release that the node runs.
///
/// The default value, 0, means that the version is not known yet.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Display)]
pub struct ClusterVersion(pub u32);

impl ClusterVersion {
    /// The oldest version that this release supports. Release 0.3.0 and earlier have used the lower numbers.
    pub const OLDEST: Self = Self(6);

    /// The rules and commands of release 0.5.0.
    pub const V7: Self = Self(7);

    /// The newest version that this release supports.
    pub const NEWEST: Self = Self::V7;
}

impl State {
    /// Whether the rules of `version` apply.
    pub(super) fn has_version(&self, version: ClusterVersion) -> bool {
        self.settings().is_some_and(|settings| settings.version >= version)
    }
}
