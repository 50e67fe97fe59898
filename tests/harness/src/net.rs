//! Hands out loopback addresses that no two tests share, and finds the socket of a TCP connection.
//!
//! Every harness process has its own address in 127.0.0.0/8, derived from its process id. So after a process
//! has chosen a port, no other test process can take that port before the server binds it. Within a process,
//! no port is used twice. If a server must use a fixed port, it gets an address of its own, from a different
//! part of 127.0.0.0/8.

use std::{
    io,
    net::{IpAddr, Ipv4Addr, SocketAddr, TcpListener},
    process,
    sync::atomic::{AtomicU16, Ordering},
};

use ::support::tcp_table::TcpTable;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpStream,
};

/// The lowest port that the harness uses. The range ends at [`PORT_MAX`]. It avoids the privileged ports. It
/// also avoids Linux's ephemeral ports (32768 and above), because outgoing connections may take those on any
/// address.
const PORT_MIN: u16 = 10_000;
const PORT_MAX: u16 = 32_000;

static NEXT_PORT: AtomicU16 = AtomicU16::new(PORT_MIN);

/// Returns the loopback address reserved for this process: 127.64.0.0 plus the process id, which has at most
/// 22 bits.
pub fn loopback_address() -> Ipv4Addr {
    const NETWORK: u32 = u32::from_be_bytes([127, 64, 0, 0]);
    const PID_BITS: u32 = (1 << 22) - 1;
    Ipv4Addr::from(NETWORK | (process::id() & PID_BITS))
}

/// Returns an unused address and port. No two calls return the same port.
///
/// # Panics
/// If the process has used up all its ports.
pub fn free_endpoint() -> SocketAddr {
    loop {
        let port = NEXT_PORT.fetch_add(1, Ordering::Relaxed);
        assert!(port < PORT_MAX, "one process has asked for all ports from {PORT_MIN} to {PORT_MAX}");
        let endpoint = SocketAddr::new(IpAddr::V4(loopback_address()), port);
        // Check that the port is free. An earlier process with the same id may have left a server running.
        if TcpListener::bind(endpoint).is_ok() {
            return endpoint;
        }
    }
}

/// Returns an unused IP address for a server that must listen on the fixed `port`. The address is chosen at
/// random from eight million addresses, so collisions do not happen in practice.
pub fn free_address(port: u16) -> Ipv4Addr {
    const NETWORK: u32 = u32::from_be_bytes([127, 128, 0, 0]);
    const HOST_BITS: u32 = (1 << 23) - 1;
    loop {
        let address = Ipv4Addr::from(NETWORK | (rand::random::<u32>() & HOST_BITS));
        if TcpListener::bind((address, port)).is_ok() {
            return address;
        }
    }
}

/// Sends a request without a body over HTTP, and returns the status and the body of the answer.
pub async fn http(address: SocketAddr, method: &str, path: &str, host: &str) -> io::Result<(u16, String)> {
    let mut stream = TcpStream::connect(address).await?;
    let request = format!("{method} {path} HTTP/1.1\r\nHost: {host}\r\nConnection: close\r\n\r\n");
    stream.write_all(request.as_bytes()).await?;
    let mut answer = String::new();
    stream.read_to_string(&mut answer).await?;
    let (head, body) = answer.split_once("\r\n\r\n").ok_or(io::ErrorKind::UnexpectedEof)?;
    let status = head.split(' ').nth(1).and_then(|status| status.parse().ok());
    Ok((status.ok_or(io::ErrorKind::InvalidData)?, body.to_owned()))
}

/// Returns the inode of the TCP socket that connects `local` to `remote` in the network namespace of process
/// `pid`. Returns `None` if there is no such connection. The caller can use the inode to find the process
/// that owns the socket, because that process has a file descriptor that links to `socket:[INODE]`.
pub fn socket_of_connection(pid: u32, local: SocketAddr, remote: SocketAddr) -> io::Result<Option<u64>> {
    let sockets = TcpTable::of(pid)?;
    let connection = sockets.iter().find(|socket| (socket.local, socket.remote) == (local, remote));
    Ok(connection.map(|socket| socket.inode))
}

#[cfg(test)]
mod tests {
    use std::{fs, net::TcpStream, os::fd::AsRawFd};

    use super::*;

    #[test]
    fn both_ends_of_a_connection_are_told_apart() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let client = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
        let (server, client_address) = listener.accept().unwrap();
        let server_address = server.local_addr().unwrap();
        for (socket, local, remote) in [
            (client.as_raw_fd(), client_address, server_address),
            (server.as_raw_fd(), server_address, client_address),
        ] {
            let inode = socket_of_connection(std::process::id(), local, remote)
                .unwrap()
                .expect("the connection is there");
            let link = fs::read_link(format!("/proc/self/fd/{socket}")).unwrap();
            assert_eq!(link.to_str().unwrap(), format!("socket:[{inode}]"));
        }
        let nobody = free_endpoint();
        assert_eq!(socket_of_connection(std::process::id(), nobody, server_address).unwrap(), None);
    }
}
