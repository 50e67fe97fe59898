//! The client connections that this node lists to its peers.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Instant;

use proto::pb::raft::v1::ConnectedClients;
use support::tcp_table::TcpSocket;

use super::channels::Channel;
use super::connection::{self, Connection, LISTED_MAX};
use super::{Network, REMEMBERED_FOR};

/// The clients of this node's SMB service.
#[derive(Debug, Default)]
pub(super) struct OwnClients {
    connections: BTreeSet<Connection>,
    /// Connections that ended after their address left this machine, and when that was noticed. Their clients
    /// saw no FIN or RST, so they still need a tickle ACK.
    left: BTreeMap<Connection, Instant>,
    channels: Vec<Channel>,
    list: Arc<Vec<ConnectedClients>>,
}

impl OwnClients {
    /// The list for peers. The `Arc` is only replaced when the list changes, so callers can compare pointers.
    pub(super) fn list(&self) -> &Arc<Vec<ConnectedClients>> {
        &self.list
    }

    /// Whether another machine is connected.
    pub(super) fn has_any(&self, network: &Network) -> bool {
        let is_remote = |connection: &Connection| !network.addresses.contains(&connection.client.ip());
        self.connections.iter().any(|connection| is_remote(connection) && !self.left.contains_key(connection))
    }

    /// Updates the list from the local sockets. `is_own` selects the SMB server's listening sockets.
    pub(super) fn update(
        &mut self,
        now: Instant,
        network: &Network,
        is_own: impl Fn(&TcpSocket) -> bool,
        channels: Vec<Channel>,
    ) {
        let accepted = network.sockets.accepted_by(is_own).map(Connection::from);
        let mut connections: BTreeSet<_> = accepted.filter(Connection::can_move).collect();
        let is_here = |connection: &Connection| network.addresses.contains(&connection.server.ip());
        let left = self.connections.difference(&connections).filter(|connection| !is_here(connection));
        for connection in left {
            self.left.entry(*connection).or_insert(now);
        }
        self.left.retain(|connection, since| now - *since < REMEMBERED_FOR && !is_here(connection));
        connections.extend(self.left.keys());
        if connections != self.connections || channels != self.channels {
            let mut list = connection::encode(&connections);
            let room = LISTED_MAX.saturating_sub(connections.len());
            list.extend(channels.iter().take(room).map(Channel::encode));
            (self.list, self.connections, self.channels) = (Arc::new(list), connections, channels);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::tests::{client_of, machine_with};
    use super::*;

    #[test]
    fn a_connection_that_ends_is_listed_on_only_if_its_address_has_left() {
        let mut own = OwnClients::default();
        let now = Instant::now();
        let clients = [client_of("192.0.2.10:445", 1), client_of("192.0.2.1:445", 2)];
        own.update(now, &machine_with(&["192.0.2.1", "192.0.2.10"], &clients), |_| true, Vec::new());
        let both = Arc::clone(own.list());
        assert_eq!(connection::decode(&both), Ok(vec![clients[1], clients[0]]));

        own.update(now, &machine_with(&["192.0.2.1"], &clients), |_| true, Vec::new());
        assert!(Arc::ptr_eq(own.list(), &both), "nothing has ended yet");
        own.update(now, &machine_with(&["192.0.2.1"], &[]), |_| true, Vec::new());
        assert_eq!(connection::decode(own.list()), Ok(vec![clients[0]]));
        own.update(now + REMEMBERED_FOR, &machine_with(&["192.0.2.1"], &[]), |_| true, Vec::new());
        assert!(own.list().is_empty(), "its handles have expired");
    }

    #[test]
    fn clients_of_other_servers_and_of_this_machine_alone_are_not_listed() {
        let mut own = OwnClients::default();
        let clients =
            [client_of("192.0.2.1:445", 1), client_of("127.0.0.1:445", 2), client_of("[fe80::1]:445", 3)];
        let network = machine_with(&["192.0.2.1", "127.0.0.1", "fe80::1"], &clients);
        own.update(Instant::now(), &network, |_| false, Vec::new());
        assert!(own.list().is_empty());
        own.update(Instant::now(), &network, |_| true, Vec::new());
        assert_eq!(connection::decode(own.list()), Ok(vec![clients[0]]));
    }
}
