//! Finds the socket of this process's SMB client, and resets that connection when needed.
//!
//! The records that the shim sees do not contain the client's address. However, `smbd` forks a process for
//! each connection, so the client's socket is among the descriptors that the process inherits.

use std::ffi::c_int;
use std::mem;
use std::net::IpAddr;
use std::sync::atomic::{AtomicU16, Ordering};

use crate::abi::{keeping_errno, smbd};
use crate::self_fence::exclusive::Exclusive;
use crate::self_fence::listener;

/// Only descriptors below this number are searched for sockets. `smbd` opens some dozens of files before it
/// accepts a client.
const DESCRIPTORS_MAX: c_int = 500;

/// The local port of the client's connection, in network order. 0 if this process has no client.
static PORT: AtomicU16 = AtomicU16::new(0);

/// The client's port if the client is on this machine. Otherwise 0.
static LOCAL_CLIENT: AtomicU16 = AtomicU16::new(0);

/// Returns the client's port if the client runs on this machine. Such a client may be the sidecar, which
/// connects for a rehearsal.
pub(crate) fn local_port() -> Option<u16> {
    Some(LOCAL_CLIENT.load(Ordering::Relaxed)).filter(|port| *port != 0)
}

/// The ports on which the main `smbd` process listens, in network byte order. A forked child uses these ports
/// to recognise its client's socket. They are saved here because the child has closed the listening sockets
/// by then.
static LISTENING: Exclusive<Vec<u16>> = Exclusive::new(Vec::new());

/// The ports of [`LISTENING`] in the process of a client. Any of them can carry a channel of that client.
static CHANNEL_PORTS: Exclusive<Vec<u16>> = Exclusive::new(Vec::new());

/// Interposes the C library's `listen`, and raises the backlog of `smbd` to the maximum that
/// `net.core.somaxconn` allows.
#[unsafe(no_mangle)]
extern "C" fn listen(socket: c_int, mut backlog: c_int) -> c_int {
    if listener::listens() {
        backlog = c_int::MAX;
        keeping_errno(|| note_listener(socket));
    }
    // SAFETY: the call takes no pointers.
    unsafe { smbd::listen(socket, backlog) }
}

fn note_listener(socket: c_int) {
    LISTENING.with(|ports| ports.extend(port_of(socket).filter(|port| !ports.contains(port))));
}

/// Finds the SMB client's socket and sets its options. Returns the client's IP address as 4 or 16 bytes, or
/// an empty vector if this process has no client.
///
/// The client's socket is recognised by its local port, which must be one of the ports that `smbd` listens
/// on. This rules out outgoing connections, such as one to an LDAP server. A child of this process inherits
/// the socket too, but this function treats such a child as having no client.
pub(crate) fn begin() -> Vec<u8> {
    let accepting = LISTENING.with(mem::take);
    let is_accepted = |fd: &c_int| port_of(*fd).is_some_and(|port| accepting.contains(&port));
    let with_peer = |fd| Some((fd, end_of(fd, libc::getpeername)?));
    let client = (0..DESCRIPTORS_MAX).filter(is_accepted).find_map(with_peer);
    PORT.store(client.as_ref().and_then(|(fd, _)| port_of(*fd)).unwrap_or_default(), Ordering::Relaxed);
    CHANNEL_PORTS.with(|ports| *ports = if client.is_some() { accepting.clone() } else { Vec::new() });
    let local = client.as_ref().filter(|(fd, peer)| {
        peer.address.is_loopback()
            || end_of(*fd, libc::getsockname).is_some_and(|own| own.address == peer.address)
    });
    LOCAL_CLIENT.store(local.map_or(0, |(_, peer)| u16::from_be(peer.port)), Ordering::Relaxed);
    let Some((fd, peer)) = client else { return Vec::new() };
    // `IP_TRANSPARENT` lets the kernel send a FIN or RST even after the server's address has been removed
    // from this machine. Without it, a client that expects a response would wait until its own timeout.
    // Setting the option requires root.
    set_option(fd, libc::SOL_IP, libc::IP_TRANSPARENT, 1);
    match peer.address {
        IpAddr::V4(address) => address.octets().into(),
        IpAddr::V6(address) => address.octets().into(),
    }
}

/// Whether this process has a client whose sockets [`is_channel`] recognises.
pub(crate) fn has_channels() -> bool {
    CHANNEL_PORTS.with(|ports| !ports.is_empty())
}

/// Whether a descriptor is a connection of this process's client.
pub(crate) fn is_channel(fd: c_int) -> bool {
    port_of(fd).is_some_and(|port| CHANNEL_PORTS.with(|ports| ports.contains(&port)))
}

/// The address of this server to which the client is connected. Returns `None` if its connections use
/// several.
pub(crate) fn server_address() -> Option<IpAddr> {
    let port = PORT.load(Ordering::Relaxed);
    // A further channel may have any descriptor, because it can arrive after thousands of files were opened.
    let descriptors = std::fs::read_dir("/proc/self/fd").ok()?.flatten();
    let descriptors = descriptors.filter_map(|entry| entry.file_name().to_str()?.parse().ok());
    let ends = descriptors.filter(|fd| !accepts(*fd)).filter_map(|fd| end_of(fd, libc::getsockname));
    let mut addresses = ends.filter(|end| end.port == port).map(|end| end.address.to_canonical());
    addresses.next().filter(|first| addresses.all(|other| other == *first))
}

/// Resets the client's connections. The process then exits, as after any lost
/// connection. Does not allocate memory.
pub(crate) fn reset() {
    let port = PORT.swap(0, Ordering::Relaxed);
    if port == 0 {
        return;
    }
    let is_connected = |fd: &c_int| port_of(*fd) == Some(port) && end_of(*fd, libc::getpeername).is_some();
    for fd in (0..DESCRIPTORS_MAX).filter(is_connected) {
        // SAFETY: all-zero bytes are a valid `sockaddr` with the family AF_UNSPEC. Given such an address,
        // connect(2) aborts the connection. The descriptor stays open.
        unsafe {
            let nowhere: libc::sockaddr = mem::zeroed();
            if libc::connect(fd, &nowhere, mem::size_of_val(&nowhere) as libc::socklen_t) != 0 {
                libc::shutdown(fd, libc::SHUT_RDWR);
            }
        }
    }
}

/// Sets an option of a socket. Returns false if the kernel refuses.
fn set_option(fd: c_int, level: c_int, name: c_int, value: c_int) -> bool {
    let len = mem::size_of::<c_int>() as libc::socklen_t;
    // SAFETY: `value` is readable for `len` bytes.
    unsafe { libc::setsockopt(fd, level, name, (&raw const value).cast(), len) == 0 }
}

/// The local port of an internet socket, in network order.
fn port_of(fd: c_int) -> Option<u16> {
    Some(end_of(fd, libc::getsockname)?.port)
}

/// Closes the listening sockets that this process has inherited from its parent. This is for child processes
/// in which Samba does not close those sockets itself.
pub(crate) fn close_listeners() {
    for fd in (0..DESCRIPTORS_MAX).filter(|fd| accepts(*fd) && end_of(*fd, libc::getsockname).is_some()) {
        // SAFETY: this process never accepts a client, so it does not use the listening socket `fd` again.
        unsafe { libc::close(fd) };
    }
}

/// One end of an internet socket.
#[derive(Debug, PartialEq, Eq)]
struct End {
    address: IpAddr,
    /// The port, in network byte order.
    port: u16,
}

/// The local or remote end of a socket, depending on `name`: `getsockname` or `getpeername`. Returns `None`
/// if `fd` is not an internet socket, or has no such end.
fn end_of(
    fd: c_int,
    name: unsafe extern "C" fn(c_int, *mut libc::sockaddr, *mut libc::socklen_t) -> c_int,
) -> Option<End> {
    // SAFETY: all-zero bytes are a valid address without a family.
    let mut end: libc::sockaddr_storage = unsafe { mem::zeroed() };
    let mut len = mem::size_of::<libc::sockaddr_storage>() as libc::socklen_t;
    // SAFETY: `end` is writable for `len` bytes; a descriptor that is not a socket yields an error.
    if unsafe { name(fd, (&raw mut end).cast(), &mut len) } != 0 {
        return None;
    }
    match c_int::from(end.ss_family) {
        libc::AF_INET => {
            // SAFETY: the family is AF_INET, so `end` contains a `sockaddr_in`. A `sockaddr_storage` is large
            // enough and sufficiently aligned for that type.
            let end = unsafe { &*(&raw const end).cast::<libc::sockaddr_in>() };
            // `s_addr` is already in network byte order, so its bytes are taken as they are.
            Some(End { address: end.sin_addr.s_addr.to_ne_bytes().into(), port: end.sin_port })
        }
        libc::AF_INET6 => {
            // SAFETY: as above.
            let end = unsafe { &*(&raw const end).cast::<libc::sockaddr_in6>() };
            Some(End { address: end.sin6_addr.s6_addr.into(), port: end.sin6_port })
        }
        _ => None,
    }
}

/// Whether a descriptor is a listening socket.
fn accepts(fd: c_int) -> bool {
    let mut accepts: c_int = 0;
    let mut len = mem::size_of::<c_int>() as libc::socklen_t;
    // SAFETY: `accepts` is writable for `len` bytes; a descriptor that is not a socket yields an error.
    let result = unsafe {
        libc::getsockopt(fd, libc::SOL_SOCKET, libc::SO_ACCEPTCONN, (&raw mut accepts).cast(), &mut len)
    };
    result == 0 && accepts != 0
}

#[cfg(test)]
mod tests {
    use std::net::{TcpListener, TcpStream};
    use std::os::fd::AsRawFd;
    use std::os::unix::net::UnixStream;

    use super::*;

    /// Connects to `listener` from within this process. Returns both ends of the connection: first the
    /// connecting socket, then the accepted socket.
    fn connect(listener: &TcpListener) -> [TcpStream; 2] {
        let connecting = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
        [connecting, listener.accept().unwrap().0]
    }

    #[test]
    fn only_a_connection_that_a_listening_socket_has_accepted_is_that_of_a_client() {
        let _local = UnixStream::pair().unwrap();
        // Simulate an outgoing connection to an LDAP server. We do not call `note_listener` for its listener,
        // so `begin` must not mistake this connection for a client's.
        let _to_ldap_server = connect(&TcpListener::bind("127.0.0.5:0").unwrap());
        assert_eq!(begin(), Vec::<u8>::new());
        for (listening, bytes) in
            [("127.0.0.1:0", vec![127, 0, 0, 1]), ("[::1]:0", [vec![0; 15], vec![1]].concat())]
        {
            // A machine may have no IPv6.
            let Ok(listener) = TcpListener::bind(listening) else { continue };
            let _client = connect(&listener);
            note_listener(listener.as_raw_fd());
            assert_eq!(begin(), bytes);
            assert_eq!(begin(), Vec::<u8>::new(), "a child of that process");
        }
    }
}
