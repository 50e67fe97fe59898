//! A client connection and its wire format.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};

use proto::WireError;
use proto::pb::raft::v1::ConnectedClients;
use support::tcp_table::TcpSocket;

/// The maximum number of client connections that a node reports to its peers. A node cannot have more
/// clients, because each `smbd` process takes two of the sidecar's 65,536 file descriptors (`LimitNOFILE` in
/// its unit).
pub(super) const LISTED_MAX: usize = 32 * 1024;

/// The TCP connection of a client to an SMB server.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Connection {
    pub(super) server: SocketAddr,
    pub(super) client: SocketAddr,
}

impl Connection {
    /// Whether the address of the server can move to another machine. Loopback and link-local addresses never
    /// move.
    pub(super) fn can_move(&self) -> bool {
        match self.server.ip() {
            _ if self.client.ip().is_loopback() => false,
            IpAddr::V4(ip) => !ip.is_loopback() && !ip.is_link_local(),
            IpAddr::V6(ip) => !ip.is_loopback() && !ip.is_unicast_link_local(),
        }
    }
}

impl From<&TcpSocket> for Connection {
    /// Converts the socket at the server's end of a connection.
    fn from(socket: &TcpSocket) -> Self {
        Self { server: socket.local, client: socket.remote }
    }
}

/// Encodes client connections for sending to peers. Connections beyond [`LISTED_MAX`] are dropped.
pub(super) fn encode(connections: &BTreeSet<Connection>) -> Vec<ConnectedClients> {
    let mut groups: Vec<ConnectedClients> = Vec::new();
    for Connection { server, client } in connections.iter().take(LISTED_MAX) {
        let server = bytes(server);
        let client = bytes(client);
        match groups.last_mut().filter(|group| group.server == server) {
            Some(group) => group.clients.extend(client),
            None => groups.push(ConnectedClients { server, clients: client }),
        }
    }
    groups
}

/// Decodes the client connections that a peer has sent.
pub(super) fn decode(groups: &[ConnectedClients]) -> Result<Vec<Connection>, WireError> {
    let invalid = |field, what: &str| WireError::invalid("ConnectedClients", field, what);
    let mut connections = Vec::new();
    for ConnectedClients { server, clients, .. } in groups {
        let address_len = server.len();
        let server = address(server).ok_or_else(|| invalid("server", "is not an address"))?;
        if !clients.len().is_multiple_of(address_len) {
            return Err(invalid("clients", "are not as long as the address of the server"));
        }
        if connections.len() + clients.len() / address_len > LISTED_MAX {
            return Err(invalid("clients", "are too many"));
        }
        let clients = clients.chunks_exact(address_len).filter_map(address);
        connections.extend(clients.map(|client| Connection { server, client }));
    }
    Ok(connections)
}

/// An address followed by its port, in network byte order.
pub(super) fn bytes(address: &SocketAddr) -> Vec<u8> {
    let port = address.port().to_be_bytes();
    match address.ip() {
        IpAddr::V4(ip) => [&ip.octets()[..], &port].concat(),
        IpAddr::V6(ip) => [&ip.octets()[..], &port].concat(),
    }
}

pub(super) fn address(bytes: &[u8]) -> Option<SocketAddr> {
    let (ip, port) = bytes.split_last_chunk()?;
    let ipv4 = <[u8; 4]>::try_from(ip).map(IpAddr::from);
    let ip = ipv4.or_else(|_| <[u8; 16]>::try_from(ip).map(IpAddr::from)).ok()?;
    Some(SocketAddr::new(ip, u16::from_be_bytes(*port)))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Connections from clients with consecutive ports.
    fn connections(server: &str, client: &str, count: usize) -> impl Iterator<Item = Connection> {
        let server = server.parse().expect("an address");
        let client: IpAddr = client.parse().expect("an address");
        let ports = (1..=u16::MAX).take(count);
        ports.map(move |port| Connection { server, client: SocketAddr::new(client, port) })
    }

    #[test]
    fn a_list_is_the_same_after_it_was_sent() {
        let list: BTreeSet<_> = connections("192.0.2.10:445", "198.51.100.7", 3)
            .chain(connections("192.0.2.11:445", "198.51.100.7", 1))
            .chain(connections("[2001:db8::10]:445", "2001:db8::7", 2))
            .collect();
        let message = encode(&list);
        assert_eq!(message.iter().map(|group| group.clients.len()).collect::<Vec<_>>(), [18, 6, 36]);
        assert_eq!(decode(&message), Ok(list.into_iter().collect()));
    }

    #[test]
    fn a_long_list_is_cut_off_and_a_longer_one_is_refused() {
        let list: BTreeSet<_> = connections("192.0.2.10:445", "198.51.100.7", LISTED_MAX + 1).collect();
        let mut message = encode(&list);
        assert_eq!(decode(&message).map(|list| list.len()), Ok(LISTED_MAX));
        message.extend(message.clone());
        assert_eq!(decode(&message).expect_err("it is too long").field, "clients");
    }

    #[test]
    fn damaged_addresses_are_refused() {
        for (server, clients, field) in
            [(0, 0, "server"), (5, 0, "server"), (17, 17, "server"), (6, 7, "clients")]
        {
            let group = ConnectedClients { server: vec![1; server], clients: vec![1; clients] };
            assert_eq!(decode(&[group]).expect_err("it is damaged").field, field, "{server} {clients}");
        }
    }
}
