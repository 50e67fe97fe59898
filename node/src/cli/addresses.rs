//! `holdfast addresses`: the public addresses of a cluster whose nodes are all active.

use clap::Subcommand;
use proto::pb::ops::v1::RebalanceAddressesRequest;
use serde_json::json;

use super::names;
use super::query::Query;

#[derive(Debug, Subcommand)]
pub(super) enum Addresses {
    /// Moves addresses back to their preferred nodes, and spreads the others evenly. Their clients reconnect,
    /// and lose the opens that are not durable.
    Rebalance(Query),
}

pub(super) fn run(Addresses::Rebalance(query): &Addresses) -> anyhow::Result<()> {
    let moved = query.ask(async |connection| {
        let answer = connection.ops().rebalance_addresses(RebalanceAddressesRequest {}).await;
        Ok(answer.map_err(|status| connection.refusal(&status))?.into_inner().moved)
    })?;
    let text: String = moved
        .iter()
        .map(|(address, node)| format!("{address} has moved to {}\n", names::of(*node)))
        .collect();
    let documents = moved.iter().map(|(address, node)| json!({ "address": address, "node_id": node }));
    query.print(documents, if moved.is_empty() { "The addresses are balanced." } else { &text })
}
