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
        /// The incarnation number of the SMB service. Each new run of the service gets a new number, and a
        /// run that registers again keeps its number.
        incarnation: Incarnation,
        /// The sequence for the proposer's first request. It is higher than any sequence that an earlier run
        /// of the sidecar can still have in flight, so the requests of two runs cannot be confused.
        first_sequence: u64,
    },
    /// The incarnation has been declared down. If it was down already, the command had no effect. The command
    /// may leave some of the incarnation's opens for later. Those opens are listed in the outcomes of later
    /// commands, such as `OrphanOpens`.
    #[display("node-down disconnected={} closed={}", list(disconnected), list(closed))]
    NodeDown {
        /// The opens that are orphans now.
        disconnected: Vec<DurableFileId>,
        /// The opens that were closed because they cannot survive the loss of their connection.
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
    /// The command was applied, and has no result to return.
    Updated,
    /// The open is disconnected.
    #[display("disconnected until={until}")]
    Disconnected {
        /// The deadline for reclaiming the open (`Open.DurableOpenScavengerTimeout`).
        until: Timestamp,
    },
    /// The proposer has claimed the open, and owns it. After `BeginCreate`: the request is a replay.
    Reclaimed,
    /// The open is closed.
    Closed,
    /// The proposer is the serving node of the share. Before the proposer admits a client, it has to write
    /// the share's orphans into its SMB server's databases. If the request was `ReleaseShare`, this outcome
    /// means that the share was not released, because a client still has a connected open in it.
    ShareServed,
    /// The proposer does not serve the share, or no longer serves it.
    ShareReleased,
    /// The settings have changed.
    SettingsChanged,
    /// The request is refused.
    #[display("rejected: {_0}")]
    Rejected(Rejection),
}

/// Formats ids as a comma-separated list, or as `-` if there are none.
fn list(ids: &[DurableFileId]) -> String {
    let ids: Vec<_> = ids.iter().map(DurableFileId::to_string).collect();
    if ids.is_empty() { "-".to_owned() } else { ids.join(",") }
}
