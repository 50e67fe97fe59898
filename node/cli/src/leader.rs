//! `holdfast leader`: leadership transfer.

use clap::Subcommand;
use proto::pb::ops::v1::{TransferLeadershipRequest, TransferLeadershipResponse};
use serde_json::json;

use super::names;
use super::query::Query;

#[derive(Debug, Subcommand)]
pub(super) enum Leader {
    /// Makes another node the leader, for example before maintenance. Client requests may be delayed by a few
    /// hundred milliseconds.
    Transfer {
        #[command(flatten)]
        query: Query,
        /// The name or the id of the next leader. Defaults to any other node.
        node: Option<String>,
    },
}

pub(super) fn run(Leader::Transfer { query, node }: &Leader) -> anyhow::Result<()> {
    let TransferLeadershipResponse { before, leader } = query.ask(async |connection| {
        let request = TransferLeadershipRequest { node_id: node.as_deref().map(names::id).transpose()? };
        connection.answer(connection.ops().transfer_leadership(request).await)
    })?;
    let text = format!("{} leads now, instead of {}", names::of(leader), names::of(before));
    query.print([json!({ "before": before, "leader": leader })], &text)
}
