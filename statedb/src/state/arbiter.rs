//! Which party decides whether two opens conflict.

use derive_more::Display;

/// The party that resolves conflicts between opens: which of them may share a file, and cache it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Display)]
#[display(rename_all = "kebab-case")]
pub enum Arbiter {
    /// The SMB server itself, for its own opens. It does not know other servers' opens, so a share has one
    /// serving node. The cluster refuses an open that conflicts with an open of another server.
    SmbServer,
    /// SMB servers that agree among themselves, as Samba does under CTDB. Their reports are recorded.
    SmbCluster,
}
