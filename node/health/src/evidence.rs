//! The input of the verdict.

use std::collections::BTreeMap;
use std::time::Duration;

use proto::pb::ops::v1::Wait;
use proto::pb::smb::v1::Owner;
use statedb::{Placement, Site};

use crate::facts::Difference;
use crate::node::Node;
use crate::prediction::Census;

/// A public address.
#[derive(Clone, Debug, Default)]
pub struct Address {
    /// The IP address.
    pub address: String,
    /// The node to which it is assigned.
    pub holder: Option<u64>,
    /// The shares that clients reach through it. Empty means all shares that no other address lists.
    pub shares: Vec<String>,
}

/// The information about the cluster that one node has collected. It is the input of `Verdict::of`.
#[derive(Clone, Debug, Default)]
pub struct Evidence<'a> {
    /// All nodes, each with its report unless the report has expired.
    pub nodes: Vec<Node>,
    /// Whether this node reaches a leader with a quorum.
    pub has_quorum: bool,
    /// Whether all nodes are active at once, and share their state about open files with each other. Such a
    /// cluster has no standby node.
    pub are_all_active: bool,
    /// The longest time that a disk sync may take under the cluster's configured timeouts.
    pub disk_sync_max: Duration,
    /// The protected shares that any file server of the main site has in its `smb.conf`, in order. While
    /// none of them reports, these are the last known ones, and those of the remote nodes.
    pub offered: &'a [String],
    /// The serving node of each share that has one.
    pub serving: BTreeMap<String, Owner>,
    /// The placement of each share that has one.
    pub placements: BTreeMap<String, Placement>,
    /// The replicated opens.
    pub census: Option<&'a Census>,
    /// The public addresses that Holdfast moves.
    pub addresses: Vec<Address>,
    /// The steps of failovers and drains that have begun, and are not complete.
    pub waits: Vec<Wait>,
    /// The result of [`crate::facts::compare`] for these reports.
    pub differences: &'a [Difference],
    /// Whether some nodes have yet to reread `smb.conf`, so that differences between the nodes' shares may be
    /// temporary.
    pub awaits_readings: bool,
    /// The time of day, in ms since 1970.
    pub unix_ms: u64,
}

impl Evidence<'_> {
    pub(crate) fn moves_addresses(&self) -> bool {
        !self.addresses.is_empty()
    }

    /// Whether the public addresses keep all clients away from a faulty node. They do not if a node has opens
    /// without having an address, because its clients then connect to the nodes' own addresses.
    pub(crate) fn steers_clients(&self) -> bool {
        let has_address = |node: &Node| self.addresses.iter().any(|it| it.holder == Some(node.node_id));
        let is_used_directly = |node| !has_address(node) && node.up && !node.is_remote && node.opens > 0;
        self.moves_addresses() && !self.nodes.iter().any(is_used_directly)
    }

    /// Whether a node needs a running `smbd` to take over. It does not if a cluster manager such as Pacemaker
    /// may start `smbd` during the failover. We assume that there is none if Holdfast moves the public
    /// addresses itself, if all nodes are active, or if no `smbd` runs anywhere.
    pub(crate) fn needs_smbd(&self) -> bool {
        self.moves_addresses() || self.are_all_active || !self.nodes.iter().any(|it| it.up && !it.is_remote)
    }

    /// Whether a share has clients or open files.
    pub(crate) fn is_used(&self, share: &str) -> bool {
        self.serving.contains_key(share)
            || self.census.is_some_and(|census| census.shares.contains_key(share))
    }

    /// How many votes a quorum needs.
    pub(crate) fn majority(&self) -> usize {
        self.nodes.iter().filter(|node| !node.is_joining).count() / 2 + 1
    }

    /// The site that has the current copy of a share.
    pub(crate) fn current_site(&self, share: &str) -> Site {
        self.placements.get(share).map_or(Site::MAIN, |placement| placement.site)
    }
}
