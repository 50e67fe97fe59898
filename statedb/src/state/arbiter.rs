//! Which party decides whether two opens conflict.

use derive_more::Display;

/// The party that resolves conflicts between opens. It decides which opens may use a file at the same time,
/// and which may cache it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Display)]
#[display(rename_all = "kebab-case")]
pub enum Arbiter {
    /// Each SMB server resolves conflicts among its own opens. It cannot see the opens of other servers, so
    /// only one node at a time may serve a share. The cluster refuses an open that conflicts with an open of
    /// another server.
    SmbServer,
    /// The SMB servers resolve conflicts together, as Samba does under CTDB. The cluster only records what
    /// they report.
    SmbCluster,
}
