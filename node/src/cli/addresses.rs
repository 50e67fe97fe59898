//! `holdfast addresses`: the public addresses of a cluster whose nodes are all active.

use clap::Subcommand;
use proto::pb::ops::v1::{MoveAddressRequest, RebalanceAddressesRequest};
use serde_json::json;

use super::names;
use super::nodes::OneNode;
use super::query::Query;

#[derive(Debug, Subcommand)]
pub(super) enum Addresses {
    /// Moves addresses back to their preferred nodes, and spreads the others evenly. Their clients reconnect,
    /// and lose the opens that are not durable.
    Rebalance(Query),
    /// Moves one address to a node. Its clients reconnect, and lose the opens that are not durable.
    Move {
        /// A public address.
        #[arg(id = "public_address", value_name = "ADDRESS")]
        address: std::net::IpAddr,
        #[command(flatten)]
        to: OneNode,
    },
}

pub(super) fn run(command: &Addresses) -> anyhow::Result<()> {
    let (Addresses::Rebalance(query) | Addresses::Move { to: OneNode { query, .. }, .. }) = command;
    let moved = query.ask(async |connection| {
        let answer = match command {
            Addresses::Rebalance(_) => {
                connection.ops().rebalance_addresses(RebalanceAddressesRequest {}).await
            }
            Addresses::Move { address, to } => {
                let request =
                    MoveAddressRequest { address: address.to_string(), node_id: names::id(&to.node)? };
                connection.ops().move_address(request).await
            }
        };
        Ok(connection.answer(answer)?.moved)
    })?;
    let text: String = moved
        .iter()
        .map(|(address, node)| format!("{address} has moved to {}\n", names::of(*node)))
        .collect();
    let documents = moved.iter().map(|(address, node)| json!({ "address": address, "node_id": node }));
    query.print(documents, if moved.is_empty() { "The addresses are balanced." } else { &text })
}
