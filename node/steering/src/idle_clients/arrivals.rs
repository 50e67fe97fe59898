//! Tracks the server addresses that have moved to this machine, and finds the client connections that were
//! broken by such a move.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use super::Network;
use super::connection::Connection;

/// How long tickle ACKs are repeated after a server address has moved here. Repetition is needed because the
/// first packets may be lost until ARP caches are updated, and the peer's last client list may arrive late.
const TOLD_FOR: Duration = Duration::from_secs(10);

/// Tracks the server addresses that have moved to this machine. An address counts as moved if another
/// node has reported connections to the address, and a local SMB server now listens on the address.
#[derive(Debug, Default)]
pub(super) struct Arrivals(BTreeMap<SocketAddr, Arrival>);

#[derive(Debug)]
struct Arrival {
    since: Instant,
    told: BTreeSet<Connection>,
}

impl Arrivals {
    /// Returns the connections that need a tickle ACK now, and how many of them have not been sent one
    /// before. `listed` yields the client connections that the peers have reported.
    pub(super) fn lost<'a>(
        &mut self,
        now: Instant,
        network: &Network,
        listed: impl Iterator<Item = &'a Connection> + Clone,
    ) -> (BTreeSet<Connection>, u64) {
        let servers: BTreeSet<_> = listed.clone().map(|connection| connection.server).collect();
        // Send tickle ACKs only once the local SMB server is listening. If a client tried to reconnect before
        // then, its connection would be refused, and it might give up.
        let is_served = |server: &SocketAddr| {
            network.addresses.contains(&server.ip()) && network.sockets.has_listener(*server)
        };
        let served: BTreeSet<_> = servers.into_iter().filter(is_served).collect();
        self.0.retain(|server, _| served.contains(server));
        for server in served {
            self.0.entry(server).or_insert_with(|| Arrival { since: now, told: BTreeSet::new() });
        }
        if self.0.values().all(|arrival| now - arrival.since >= TOLD_FOR) {
            return Default::default();
        }
        // Skip connections that the local kernel knows, because they are still alive. A peer can report such
        // connections if its sidecar runs on this same machine.
        let known: BTreeSet<_> = network.sockets.iter().map(Connection::from).collect();
        let mut lost = BTreeSet::new();
        let mut new = 0;
        for connection in listed.filter(|connection| !known.contains(connection)) {
            let arrival = self.0.get_mut(&connection.server);
            if let Some(arrival) = arrival.filter(|arrival| now - arrival.since < TOLD_FOR) {
                new += u64::from(arrival.told.insert(*connection));
                lost.insert(*connection);
            }
        }
        (lost, new)
    }
}

#[cfg(test)]
mod tests {
    use super::super::tests::{client_of, machine_with};
    use super::*;

    const SERVER: &str = "192.0.2.10:445";

    #[test]
    fn clients_are_told_for_some_seconds_after_their_address_has_arrived() {
        let mut arrivals = Arrivals::default();
        let now = Instant::now();
        let listed = [client_of(SERVER, 1), client_of(SERVER, 2), client_of("192.0.2.11:445", 3)];
        let mut lost = |after: u64, addresses: &[&str], sockets: &[Connection]| {
            let network = machine_with(addresses, sockets);
            let (lost, new) = arrivals.lost(now + Duration::from_secs(after), &network, listed.iter());
            (lost.into_iter().collect::<Vec<_>>(), new)
        };
        assert_eq!(lost(0, &["192.0.2.2"], &[]), (vec![], 0), "the addresses are elsewhere");
        let here = ["192.0.2.2", "192.0.2.10"];
        assert_eq!(lost(100, &here, &[]), (listed[..2].to_vec(), 2));
        assert_eq!(lost(109, &here, &listed[..1]), (vec![listed[1]], 0), "the first client has reconnected");
        assert_eq!(lost(110, &here, &[]), (vec![], 0), "they were told often enough");
        assert_eq!(lost(200, &["192.0.2.2"], &[]), (vec![], 0));
        assert_eq!(lost(300, &here, &[]), (listed[..2].to_vec(), 2), "the address has moved twice");
    }

    #[test]
    fn living_connections_of_another_node_on_this_machine_are_left_alone() {
        let listed = [client_of(SERVER, 1)];
        let network = machine_with(&["192.0.2.10"], &listed);
        assert_eq!(Arrivals::default().lost(Instant::now(), &network, listed.iter()), (BTreeSet::new(), 0));
    }

    #[test]
    fn clients_are_told_only_when_an_smb_server_listens() {
        let mut arrivals = Arrivals::default();
        let now = Instant::now();
        let listed = [client_of(SERVER, 1)];
        let mut network = machine_with(&["192.0.2.10"], &[]);
        let sockets = std::mem::take(&mut network.sockets);
        assert_eq!(arrivals.lost(now, &network, listed.iter()), (BTreeSet::new(), 0));
        network.sockets = sockets;
        assert_eq!(arrivals.lost(now + 2 * TOLD_FOR, &network, listed.iter()), (listed.into(), 1));
    }
}
