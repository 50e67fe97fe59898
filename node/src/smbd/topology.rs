//! How the `smbd`s of the nodes are related: separate, or one CTDB cluster.
//!
//! This is the only module that knows the difference. The others ask it what follows from the topology.
//! What only a CTDB cluster needs is in [`super::ctdb`].

use std::path::Path;

use samba::databases::Location;
use statedb::Arbiter;

/// How the `smbd` of this node is related to those of the other nodes.
#[derive(Clone, Debug)]
pub struct Topology(Location);

impl Topology {
    /// The topology that `smb.conf` describes.
    #[must_use]
    pub fn of(config: &samba::config::SambaConfig) -> Self {
        Self(match &config.clustering {
            Some(clustering) => Location::Clustered { socket: clustering.ctdbd_socket.clone() },
            None => Location::Plain { lock_directory: config.lock_directory.clone() },
        })
    }

    /// Where the databases of this `smbd` are.
    #[must_use]
    pub fn databases(&self) -> &Location {
        &self.0
    }

    /// The socket of the ctdbd on this node. `None` without CTDB.
    #[must_use]
    pub fn ctdbd_socket(&self) -> Option<&Path> {
        match &self.0 {
            Location::Clustered { socket } => Some(socket),
            Location::Plain { .. } => None,
        }
    }

    /// Whether all nodes use the same records. Then other nodes change the records of this node's opens, and
    /// the death of a node may remove records, or bring back older ones.
    #[must_use]
    pub fn shares_records(&self) -> bool {
        self.ctdbd_socket().is_some()
    }

    /// Whether each share has one serving node, because the `smbd`s do not know of each other's opens.
    #[must_use]
    pub fn has_serving_nodes(&self) -> bool {
        !self.shares_records()
    }

    /// What decides whether two opens exclude each other.
    #[must_use]
    pub fn arbiter(&self) -> Arbiter {
        if self.shares_records() { Arbiter::SmbCluster } else { Arbiter::SmbServer }
    }
}
