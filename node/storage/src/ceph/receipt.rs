//! The receipt that a CephFS fence returns. It lists blocklist entries, which the fenced node removes when it
//! comes back.
//!
//! A receipt consists of addresses separated by spaces, followed by an authentication tag.

use std::net::SocketAddr;

use anyhow::{Context, Result, ensure};
use cluster::authentication::{Authenticator, joined};
use derive_more::Display;
use statedb::NodeId;

const PURPOSE: &str = "the receipt of a fence";

/// The separator between the addresses and the hexadecimal tag.
const BEFORE_TAG: &str = " tag=";

/// The address of one client of Ceph.
#[derive(Debug, Display)]
#[display("{socket}/{nonce}")]
pub(super) struct ClientAddress {
    socket: SocketAddr,
    nonce: u32,
}

impl ClientAddress {
    fn parse(text: &str) -> Option<Self> {
        let (socket, nonce) = text.split_once('/')?;
        Some(Self { socket: socket.parse().ok()?, nonce: nonce.parse().ok()? })
    }

    /// Whether the client at `other` has the same IP address. Returns true if `other` cannot be parsed.
    pub(super) fn may_share_host_with(&self, other: &str) -> bool {
        Self::parse(other).is_none_or(|other| other.socket.ip() == self.socket.ip())
    }
}

/// Builds the receipt for a node by appending an authentication tag to its blocklisted addresses.
pub(super) fn with_tag(addresses: &str, node: NodeId, authenticator: &Authenticator) -> String {
    let tag = authenticator.tag(PURPOSE, &covered(addresses, node));
    let digits = Vec::from_iter(tag.iter().map(|byte| format!("{byte:02x}"))).concat();
    format!("{addresses}{BEFORE_TAG}{digits}")
}

/// Verifies that a receipt was made for this node, and returns the addresses in it.
pub(super) fn read(receipt: &str, node: NodeId, authenticator: &Authenticator) -> Result<Vec<ClientAddress>> {
    let (addresses, digits) = receipt.split_once(BEFORE_TAG).unwrap_or((receipt, ""));
    let byte = |pair| u8::from_str_radix(str::from_utf8(pair).ok()?, 16).ok();
    let tag = Vec::from_iter(digits.as_bytes().chunks(2).map_while(byte));
    ensure!(authenticator.accepts(PURPOSE, &covered(addresses, node), &tag), "it is not authenticated");
    let parse =
        |word| ClientAddress::parse(word).with_context(|| format!("{word:?} is no address of a client"));
    addresses.split_whitespace().map(parse).collect()
}

fn covered(addresses: &str, node: NodeId) -> Vec<u8> {
    joined(&[&node.0.to_le_bytes(), addresses.as_bytes()])
}

#[cfg(test)]
mod tests {
    use super::*;

    const NODE: NodeId = NodeId(1);
    const ADDRESSES: &str = "192.0.2.1:0/7 [2001:db8::1]:0/4000000000";

    #[test]
    fn only_the_genuine_receipt_of_this_node_lifts_a_fence() {
        let authenticator = Authenticator::of_file_server();
        authenticator.set_key(b"key");
        let receipt = with_tag(ADDRESSES, NODE, &authenticator);
        let addresses = read(&receipt, NODE, &authenticator).unwrap();
        assert_eq!(format!("{} {}", addresses[0], addresses[1]), ADDRESSES);
        assert!(read(&receipt, NodeId(2), &authenticator).is_err());
        assert!(read(&receipt.replace("/7", "/8"), NODE, &authenticator).is_err());
        assert!(read(ADDRESSES, NODE, &authenticator).is_err());
        assert_eq!(authenticator.skipped(), [PURPOSE]);
    }

    #[test]
    fn even_without_a_key_only_addresses_reach_ceph() {
        let authenticator = Authenticator::default();
        assert_eq!(read(ADDRESSES, NODE, &authenticator).unwrap().len(), 2);
        for forged in ["--out-file=/etc/shadow", "192.0.2.0/24", "192.0.2.1", "192.0.2.1:0/7 -o"] {
            assert!(read(forged, NODE, &authenticator).is_err(), "{forged}");
        }
    }
}
