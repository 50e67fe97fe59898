//! Builds and sends the packets that make clients drop their connections to a dead server.
//!
//! The tickle ACK is a TCP ACK with a wrong sequence number, sent from the address of the dead server. The
//! client responds with an ACK of its own (RFC 9293, 3.10.7.4). The local kernel does not know the
//! connection, and responds with a RST. The client's ACK goes to whichever machine now has the server's
//! address, so only that machine can reset the connection. A connection that is still alive is therefore
//! unharmed. CTDB uses the same technique.

use std::collections::BTreeSet;
use std::io;
use std::net::{IpAddr, SocketAddr};

use etherparse::PacketBuilder;
use socket2::{Domain, Protocol, SockAddr, Socket, Type};
use tracing::debug;

use super::connection::Connection;

/// The number of packets that are sent through one raw socket before a new socket is opened. A packet stays
/// in the socket's send buffer until ARP resolves its destination, so packets for clients that are switched
/// off could fill the buffer. The smallest buffer size in common use holds about 270 packets.
const PACKETS_OF_SOCKET: usize = 128;

/// The usual IP TTL (hop limit).
const HOPS: u8 = 64;

/// Sends a tickle ACK for each connection. Packets may be lost, so the caller retries.
///
/// # Errors
///
/// If this process cannot open raw sockets. This is checked even if there is nothing to send.
pub(super) fn send(connections: &BTreeSet<Connection>) -> io::Result<()> {
    let mut sockets = Sockets::open()?;
    for (number, connection) in (1..).zip(connections) {
        if let Err(error) = sockets.send(connection) {
            debug!(client = %connection.client, %error, "failed to send tickle ACK");
        }
        if number % PACKETS_OF_SOCKET == 0 {
            sockets = Sockets::open()?;
        }
    }
    Ok(())
}

struct Sockets {
    ipv4: Socket,
    /// `None` if IPv6 is disabled on this machine.
    ipv6: Option<Socket>,
}

impl Sockets {
    fn open() -> io::Result<Self> {
        // With IPPROTO_RAW, packets include their IP header, and the socket receives nothing (raw(7)).
        let raw = |domain| {
            let socket = Socket::new(domain, Type::RAW, Some(Protocol::from(libc::IPPROTO_RAW)))?;
            socket.set_nonblocking(true)?;
            Ok::<_, io::Error>(socket)
        };
        Ok(Self { ipv4: raw(Domain::IPV4)?, ipv6: raw(Domain::IPV6).ok() })
    }

    fn send(&self, connection: &Connection) -> io::Result<()> {
        let Connection { server, client } = connection;
        let (socket, packet) = match (server.ip(), client.ip()) {
            (IpAddr::V4(from), IpAddr::V4(to)) => {
                (Some(&self.ipv4), PacketBuilder::ipv4(from.octets(), to.octets(), HOPS))
            }
            (IpAddr::V6(from), IpAddr::V6(to)) => {
                (self.ipv6.as_ref(), PacketBuilder::ipv6(from.octets(), to.octets(), HOPS))
            }
            _ => (None, PacketBuilder::ipv4([0; 4], [0; 4], HOPS)),
        };
        let socket = socket.ok_or(io::ErrorKind::Unsupported)?;
        // Choose a new random sequence number for each retry, because the client does not respond if the
        // number happens to be inside its receive window.
        let packet = packet.tcp(server.port(), client.port(), rand::random(), 0).ack(0);
        let mut bytes = Vec::with_capacity(packet.size(0));
        packet.write(&mut bytes, &[]).map_err(io::Error::other)?;
        // The destination port must be 0 here: a raw socket would read it as a protocol number.
        socket.send_to(&bytes, &SockAddr::from(SocketAddr::new(client.ip(), 0)))?;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::io::Read;
    use std::net::{TcpListener, TcpStream};
    use std::time::Duration;

    use nix::sys::socket::{setsockopt, sockopt};

    use super::*;

    #[test]
    #[ignore = "privileged: `make release-check` runs it, as root"]
    fn as_root_an_idle_client_notices_the_loss_of_its_server_only_by_a_tickle_ack() {
        for address in ["127.0.0.1:0", "[::1]:0"] {
            let listener = TcpListener::bind(address).expect("a free port");
            let mut client =
                TcpStream::connect(listener.local_addr().expect("it is bound")).expect("it listens");
            let (accepted, remote) = listener.accept().expect("a client has connected");
            let connection =
                Connection { server: accepted.local_addr().expect("it is connected"), client: remote };
            // In TCP repair mode, the kernel sends nothing when the socket is closed. This simulates a server
            // that has lost power.
            setsockopt(&accepted, sockopt::TcpRepair, &1).expect("root may do this");
            drop((accepted, listener));

            client.set_read_timeout(Some(Duration::from_millis(100))).expect("a valid time");
            let error = client.read(&mut [0]).expect_err("nothing was sent");
            assert_eq!(error.kind(), io::ErrorKind::WouldBlock, "{address}");
            send(&[connection].into()).expect("root may do this");
            client.set_read_timeout(Some(Duration::from_secs(30))).expect("a valid time");
            let error = client.read(&mut [0]).expect_err("the server is gone");
            assert_eq!(error.kind(), io::ErrorKind::ConnectionReset, "{address}");
        }
    }
}
