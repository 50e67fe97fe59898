//! `holdfast addresses`: the public addresses of the cluster.

use clap::{Args, Subcommand};
use daemon::config::{ClusterConfig, Config};
use proto::pb::ops::v1::change_addresses_request::Change;
use proto::pb::ops::v1::{
    AddressesRequest, AddressesResponse, ChangeAddressesRequest, MoveAddressRequest,
    RebalanceAddressesRequest, RebalanceAddressesResponse,
};
use serde_json::{Value, json};
use steering::public_addresses::interface_name::InterfaceName;
use steering::public_addresses::{KnownAddresses, PublicAddressConfig};

use super::connect::Connection;
use super::names;
use super::nodes::OneNode;
use super::output::{Rows, printable};
use super::query::Query;

#[derive(Debug, Subcommand)]
pub(super) enum Addresses {
    /// Lists the public addresses, with their nodes and options.
    List(Query),
    /// Adds a public address, or replaces the options of an existing one. Run this command on a file server.
    Add(Add),
    /// Removes a public address and disconnects its clients. Run this command on a file server.
    Remove {
        /// The public address to remove.
        #[arg(id = "public_address", value_name = "ADDRESS")]
        entry: PublicAddressConfig,
        #[command(flatten)]
        query: Query,
    },
    /// Moves addresses back to their preferred nodes, and spreads the remaining addresses evenly. Affected
    /// clients reconnect and lose any handles that are not durable. Requires the all-active topology.
    Rebalance(Query),
    /// Moves a public address to another node. Clients of that address reconnect and lose any handles that
    /// are not durable. Requires the all-active topology.
    Move {
        /// The public address to move.
        #[arg(id = "public_address", value_name = "ADDRESS")]
        address: std::net::IpAddr,
        #[command(flatten)]
        to: OneNode,
    },
}

#[derive(Debug, Args)]
pub(super) struct Add {
    /// An unused IP address. Specify PREFIX and --interface if a file server has no fixed address in the same
    /// subnet.
    #[arg(id = "public_address", value_name = "ADDRESS[/PREFIX]")]
    entry: PublicAddressConfig,
    /// The network interface for the address. Defaults to the interface that has a fixed address in the same
    /// subnet.
    #[arg(long, value_name = "NAME")]
    interface: Option<InterfaceName>,
    /// The name or id of the node that should take the address when no node holds it.
    #[arg(long, value_name = "NODE")]
    prefer: Option<String>,
    /// A share that clients use through this address. Repeat the option for several shares. By default, the
    /// address serves all shares that are not assigned to another address. The all-active topology ignores
    /// this option.
    #[arg(long = "share", value_name = "NAME")]
    shares: Vec<String>,
    #[command(flatten)]
    query: Query,
}

pub(super) fn run(command: &Addresses) -> anyhow::Result<()> {
    match command {
        Addresses::List(query) => list(query),
        Addresses::Add(arguments) => add(arguments),
        Addresses::Remove { entry, query } => remove(entry, query),
        Addresses::Rebalance(query) => move_by(query, async |node| {
            node.answer(node.ops().rebalance_addresses(RebalanceAddressesRequest {}).await)
        }),
        Addresses::Move { address, to } => move_by(&to.query, async |node| {
            let request = MoveAddressRequest { address: address.to_string(), node_id: names::id(&to.node)? };
            node.answer(node.ops().move_address(request).await)
        }),
    }
}

/// Returns the `[cluster]` configuration, with its public addresses replaced by the list that this node last
/// saved. This lets checks use the current addresses even if no sidecar is running.
pub(super) fn with_saved_list(config: &Config) -> ClusterConfig {
    let known = KnownAddresses::load(&config.node.data_dir, &config.cluster.public_addresses);
    ClusterConfig { public_addresses: known.entries.to_vec(), ..config.cluster.clone() }
}

fn list(query: &Query) -> anyhow::Result<()> {
    let response = query.ask(async |node| node.answer(node.ops().addresses(AddressesRequest {}).await))?;
    let listed = Listed::all(&response)?;
    let text = if listed.is_empty() {
        "The cluster has no public address. `holdfast addresses add` adds one.".to_owned()
    } else {
        Rows::whole(["ADDRESS", "NODE", "INTERFACE", "PREFERS", "SHARES"])
            .page(listed.iter().map(Listed::row))
    };
    query.print(listed.iter().map(Listed::document), &text)
}

fn add(arguments: &Add) -> anyhow::Result<()> {
    let response = arguments.query.ask(async |node| {
        let entry = PublicAddressConfig {
            interface: arguments.interface.clone(),
            preferred_node: arguments.prefer.as_deref().map(names::id).transpose()?,
            shares: arguments.shares.iter().cloned().collect(),
            ..arguments.entry.clone()
        };
        change(node, Change::Add((&entry).into())).await
    })?;
    let text =
        format!("{} is a public address. `holdfast addresses list` shows its node.", arguments.entry.address);
    arguments.query.print(Listed::all(&response)?.iter().map(Listed::document), &text)
}

fn remove(entry: &PublicAddressConfig, query: &Query) -> anyhow::Result<()> {
    let response = query.ask(async |node| change(node, Change::Remove(entry.address.to_string())).await)?;
    let text = format!("{} is no longer a public address.", entry.address);
    query.print(Listed::all(&response)?.iter().map(Listed::document), &text)
}

async fn change(node: &Connection, change: Change) -> anyhow::Result<AddressesResponse> {
    node.answer(node.ops().change_addresses(ChangeAddressesRequest { change: Some(change) }).await)
}

/// A public address, and the node that has it.
struct Listed {
    entry: PublicAddressConfig,
    holder: Option<u64>,
}

impl Listed {
    fn all(response: &AddressesResponse) -> anyhow::Result<Vec<Self>> {
        let all = response.addresses.iter().map(|message| {
            let entry = PublicAddressConfig::try_from(message.clone()).map_err(anyhow::Error::msg)?;
            Ok(Self { holder: response.holders.get(&entry.address.to_string()).copied(), entry })
        });
        all.collect()
    }

    fn document(&self) -> Value {
        json!({
            "address": self.entry.address,
            "prefix": self.entry.prefix,
            "interface": self.entry.interface,
            "shares": self.entry.shares,
            "preferred_node": self.entry.preferred_node,
            "node_id": self.holder,
        })
    }

    fn row(&self) -> [String; 5] {
        let entry = &self.entry;
        let shares = Vec::from_iter(entry.shares.iter().map(|share| printable(share)));
        let cells = [
            Some(entry.subnet().map_or_else(|| entry.address.to_string(), |subnet| subnet.to_string())),
            self.holder.map(names::of),
            entry.interface.as_ref().map(ToString::to_string),
            entry.preferred_node.map(names::of),
            (!shares.is_empty()).then(|| shares.join(", ")),
        ];
        cells.map(|cell| cell.unwrap_or_else(|| "-".to_owned()))
    }
}

/// Sends a request that moves addresses, and prints those that have moved.
fn move_by(
    query: &Query,
    request: impl AsyncFnOnce(&Connection) -> anyhow::Result<RebalanceAddressesResponse>,
) -> anyhow::Result<()> {
    let moved = query.ask(request)?.moved;
    let text: String = moved
        .iter()
        .map(|(address, node)| format!("{address} has moved to {}\n", names::of(*node)))
        .collect();
    let documents = moved.iter().map(|(address, node)| json!({ "address": address, "node_id": node }));
    query.print(documents, if moved.is_empty() { "The addresses are balanced." } else { &text })
}
