//! The client connections that this node lists to its peers.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use proto::pb::raft::v1::ConnectedClients;
use support::tcp_table::TcpSocket;

use super::connection::{self, Connection};
use super::{Network, REMEMBERED_FOR};

/// How long a closed connection is remembered, in case its server address leaves this machine soon
/// afterwards. This happens with CTDB's `releaseip`, which first resets the connection and then removes the
/// address. It resets only the server's end, so the client may still consider the connection open. The value
/// equals CTDB's `EventScriptTimeout`.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(30);

/// The clients of this node's SMB service.
#[derive(Debug, Default)]
pub(super) struct OwnClients {
    established: BTreeSet<Connection>,
    /// The connections that have ended, each with the time at which this node noticed the end. If the server
    /// address of such a connection has left this machine, the connection is still reported to the peers,
    /// because its client may not have received a FIN or RST.
    ended: BTreeMap<Connection, Instant>,
    listed: BTreeSet<Connection>,
    list: Arc<Vec<ConnectedClients>>,
}

impl OwnClients {
    /// Returns the encoded client connections to send to the peers. The `Arc` is replaced only when they
    /// change, so callers can detect a change by comparing pointers.
    pub(super) fn list(&self) -> &Arc<Vec<ConnectedClients>> {
        &self.list
    }

    /// Whether a client on another machine is connected to this node's SMB server.
    pub(super) fn has_any(&self, network: &Network) -> bool {
        self.established.iter().any(|connection| !network.addresses.contains(&connection.client.ip()))
    }

    /// Updates the list from the local sockets. `is_own` selects the SMB server's listening sockets.
    pub(super) fn update(&mut self, now: Instant, network: &Network, is_own: impl Fn(&TcpSocket) -> bool) {
        let accepted = network.sockets.accepted_by(is_own).map(Connection::from);
        let established: BTreeSet<_> = accepted.filter(Connection::can_move).collect();
        let is_here = |connection: &Connection| network.addresses.contains(&connection.server.ip());
        self.ended.extend(self.established.difference(&established).map(|connection| (*connection, now)));
        self.ended.retain(|connection, since| {
            now - *since < if is_here(connection) { RELEASE_TIMEOUT } else { REMEMBERED_FOR }
        });
        self.established = established;

        let stranded = self.ended.keys().filter(|connection| !is_here(connection));
        let listed: BTreeSet<_> = self.established.iter().chain(stranded).copied().collect();
        if listed != self.listed {
            self.list = Arc::new(connection::encode(&listed));
            self.listed = listed;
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
        own.update(now, &machine_with(&["192.0.2.1", "192.0.2.10"], &clients), |_| true);
        let both = Arc::clone(own.list());
        assert_eq!(connection::decode(&both), Ok(vec![clients[1], clients[0]]));

        own.update(now, &machine_with(&["192.0.2.1"], &clients), |_| true);
        assert!(Arc::ptr_eq(own.list(), &both), "nothing has ended yet");
        own.update(now, &machine_with(&["192.0.2.1"], &[]), |_| true);
        assert_eq!(connection::decode(own.list()), Ok(vec![clients[0]]));
        own.update(now + REMEMBERED_FOR, &machine_with(&["192.0.2.1"], &[]), |_| true);
        assert!(own.list().is_empty(), "its handles have expired");
    }

    #[test]
    fn a_connection_that_ends_just_before_its_address_leaves_is_listed_again() {
        let clients = [client_of("192.0.2.10:445", 1)];
        for (leaves_after, is_listed) in [(Duration::from_secs(2), true), (RELEASE_TIMEOUT, false)] {
            let mut own = OwnClients::default();
            let now = Instant::now();
            own.update(now, &machine_with(&["192.0.2.10"], &clients), |_| true);
            for polled_at in [now, now + leaves_after] {
                own.update(polled_at, &machine_with(&["192.0.2.10"], &[]), |_| true);
                assert!(own.list().is_empty(), "it looks like an ordinary end");
            }
            own.update(now + leaves_after, &machine_with(&[], &[]), |_| true);
            assert_eq!(!own.list().is_empty(), is_listed, "after {leaves_after:?}");
        }
    }

    #[test]
    fn clients_of_other_servers_and_of_this_machine_alone_are_not_listed() {
        let mut own = OwnClients::default();
        let clients =
            [client_of("192.0.2.1:445", 1), client_of("127.0.0.1:445", 2), client_of("[fe80::1]:445", 3)];
        let network = machine_with(&["192.0.2.1", "127.0.0.1", "fe80::1"], &clients);
        own.update(Instant::now(), &network, |_| false);
        assert!(own.list().is_empty());
        own.update(Instant::now(), &network, |_| true);
        assert_eq!(connection::decode(own.list()), Ok(vec![clients[0]]));
    }
}
