//! The results of commands.

use derive_more::Display;

use crate::state::{DurableFileId, Incarnation, Rejection, Timestamp};

/// The result of an applied command. The same on every replica.
#[derive(Clone, Debug, PartialEq, Eq, Display)]
#[display(rename_all = "kebab-case")]
pub enum Outcome {
    /// The SMB service is registered, and may send requests under the given incarnation.
    #[display("registered incarnation={incarnation} first_sequence={first_sequence}")]
    Registered {
        /// A new incarnation for a new instance. An instance that registers again keeps its incarnation.
        incarnation: Incarnation,
        /// The sequence for the proposer's first request. It is higher than any sequence that an earlier run
        /// of the sidecar can still have in flight, so the requests of two runs cannot be confused.
        first_sequence: u64,
    },
    /// The incarnation is down. If it was down already, nothing has changed. Opens that are not listed here
    /// are listed in the responses to later `OrphanOpens` commands.
    #[display("node-down disconnected={} closed={}", list(disconnected), list(closed))]
    NodeDown {
        /// The opens that are orphans now.
        disconnected: Vec<DurableFileId>,
        /// The opens that are closed, because they do not outlive a connection.
        closed: Vec<DurableFileId>,
    },
    /// Disconnected opens have expired.
    #[display("expired closed={}", list(closed))]
    Expired {
        /// The closed opens, ordered by deadline.
        closed: Vec<DurableFileId>,
    },
    /// The open is recorded, so the SMB server may respond to its client.
    Granted,
    /// The changes, or the observation, are recorded.
    Updated,
    /// The open is disconnected.
    #[display("disconnected until={until}")]
    Disconnected {
        /// Until when it can be reclaimed (`Open.DurableOpenScavengerTimeout`).
        until: Timestamp,
    },
    /// The proposer has claimed the open, and owns it.
    Reclaimed,
    /// The open is closed.
    Closed,
    /// The proposer serves the share, and has to place its orphans before it admits a client. As the response
    /// to `ReleaseShare`, it means that the release failed because a client still has an open in the share.
    ShareServed,
    /// The proposer does not serve the share, or no longer serves it.
    ShareReleased,
    /// The settings have changed.
    SettingsChanged,
    /// The request is refused.
    #[display("rejected: {_0}")]
    Rejected(Rejection),
}

/// Ids with commas between them, `-` for none.
fn list(ids: &[DurableFileId]) -> String {
    let ids: Vec<_> = ids.iter().map(DurableFileId::to_string).collect();
    if ids.is_empty() { "-".to_owned() } else { ids.join(",") }
}
