//! `holdfast leader`: leadership transfer.

use clap::{Args, Subcommand};
use proto::pb::ops::v1::{TransferLeadershipRequest, TransferLeadershipResponse};
use serde_json::json;
use tonic::Code;

use super::query::Query;

#[derive(Debug, Subcommand)]
pub(super) enum Leader {
    /// Transfers the leadership, for example before maintenance. Clients wait a few hundred milliseconds, as
    /// after the death of a leader.
    Transfer(Transfer),
}

#[derive(Debug, Args)]
pub(super) struct Transfer {
    #[command(flatten)]
    query: Query,
    /// The id of the next leader. Defaults to any other node.
    node: Option<u64>,
}

pub(super) fn run(leader: &Leader) -> anyhow::Result<()> {
    let Leader::Transfer(Transfer { query, node }) = leader;
    let TransferLeadershipResponse { before, leader } = query.ask(async |connection| {
        let request = TransferLeadershipRequest { node_id: *node };
        let answer = connection.ops().transfer_leadership(request).await;
        let answer = answer.map_err(|status| match status.code() {
            Code::FailedPrecondition => anyhow::anyhow!("{}", status.message()),
            _ => connection.failure(&status),
        });
        Ok(answer?.into_inner())
    })?;
    let text = format!("node {leader} leads now, instead of node {before}");
    query.print([json!({ "before": before, "leader": leader })], &text)
}
