//! Which party decides whether two opens conflict.

use crate::state::display::display_names;

/// The party that resolves conflicts between opens: which of them may share a file, and cache it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Arbiter {
    /// The cluster. The service asks before it opens a file, and can serve a share at the same time as
    /// others.
    Cluster,
    /// The SMB server itself, for its own opens. It does not know other servers' opens, so a share has one
    /// serving node. An open that excludes one of another server is refused.
    SmbServer,
    /// SMB servers that agree among themselves, as Samba does under CTDB. Their reports are recorded.
    SmbCluster,
}

display_names! { Arbiter:
    Cluster => "cluster",
    SmbServer => "smb-server",
    SmbCluster => "smb-cluster",
}
