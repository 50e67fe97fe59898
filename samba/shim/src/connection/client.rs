//! The client of this process.
//!
//! No record that the shim sees has the address of a client. But `smbd` forks a process for each connection,
//! and the process begins with the client's socket.

use std::ffi::c_int;
use std::mem;

/// Descriptors from this number on are not searched. `smbd` opens some dozens of files before it accepts a
/// client.
const DESCRIPTORS_MAX: c_int = 500;

/// The address of the client: 4 or 16 bytes, or none if this process has no client.
///
/// Call this directly after the fork, while the process still has its parent's listening sockets. The
/// client's socket is recognised by having the local port of a listener, unlike a connection to LDAP.
pub(crate) fn address() -> Vec<u8> {
    let port = |fd| Some(end_of(fd, libc::getsockname)?.port);
    let accepting: Vec<_> = (0..DESCRIPTORS_MAX).filter(|fd| accepts(*fd)).filter_map(port).collect();
    let is_accepted = |fd: &c_int| port(*fd).is_some_and(|port| accepting.contains(&port));
    let client = (0..DESCRIPTORS_MAX).filter(is_accepted).find_map(|fd| end_of(fd, libc::getpeername));
    client.map(|client| client.address).unwrap_or_default()
}

/// Closes the listening sockets of the parent, in a process that does not do so itself.
pub(crate) fn close_listeners() {
    for fd in (0..DESCRIPTORS_MAX).filter(|fd| accepts(*fd) && end_of(*fd, libc::getsockname).is_some()) {
        // SAFETY: this process never accepts a client.
        unsafe { libc::close(fd) };
    }
}

/// One end of an internet socket.
#[derive(Debug, PartialEq, Eq)]
struct End {
    /// 4 or 16 bytes.
    address: Vec<u8>,
    /// In network order.
    port: u16,
}

/// The local or remote end of a socket, depending on `name`: `getsockname` or `getpeername`. `None` if `fd`
/// is not an internet socket, or has no such end.
fn end_of(
    fd: c_int,
    name: unsafe extern "C" fn(c_int, *mut libc::sockaddr, *mut libc::socklen_t) -> c_int,
) -> Option<End> {
    // SAFETY: all-zero bytes are a valid address without a family.
    let mut end: libc::sockaddr_storage = unsafe { mem::zeroed() };
    let mut len = mem::size_of::<libc::sockaddr_storage>() as libc::socklen_t;
    // SAFETY: `end` is writable for `len` bytes; any other descriptor is an error.
    if unsafe { name(fd, (&raw mut end).cast(), &mut len) } != 0 {
        return None;
    }
    match c_int::from(end.ss_family) {
        libc::AF_INET => {
            // SAFETY: the family says which type the storage has, and it is large and aligned enough.
            let end = unsafe { &*(&raw const end).cast::<libc::sockaddr_in>() };
            // The number is in network order in memory.
            Some(End { address: end.sin_addr.s_addr.to_ne_bytes().to_vec(), port: end.sin_port })
        }
        libc::AF_INET6 => {
            // SAFETY: as above.
            let end = unsafe { &*(&raw const end).cast::<libc::sockaddr_in6>() };
            Some(End { address: end.sin6_addr.s6_addr.to_vec(), port: end.sin6_port })
        }
        _ => None,
    }
}

/// Whether a descriptor is a listening socket.
fn accepts(fd: c_int) -> bool {
    let mut accepts: c_int = 0;
    let mut len = mem::size_of::<c_int>() as libc::socklen_t;
    // SAFETY: `accepts` is writable for `len` bytes; any other descriptor is an error.
    let result = unsafe {
        libc::getsockopt(fd, libc::SOL_SOCKET, libc::SO_ACCEPTCONN, (&raw mut accepts).cast(), &mut len)
    };
    result == 0 && accepts != 0
}

#[cfg(test)]
mod tests {
    use std::net::{TcpListener, TcpStream};
    use std::os::unix::net::UnixStream;

    use super::*;

    /// A connection within this process: the connecting end, and the accepted one.
    fn connect(listener: &TcpListener) -> [TcpStream; 2] {
        let connecting = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
        [connecting, listener.accept().unwrap().0]
    }

    #[test]
    fn only_a_connection_that_a_listening_socket_has_accepted_is_that_of_a_client() {
        let _local = UnixStream::pair().unwrap();
        // Another process listens at the address of the LDAP server.
        let _to_ldap_server = connect(&TcpListener::bind("127.0.0.5:0").unwrap());
        assert_eq!(address(), Vec::<u8>::new());
        for (listening, bytes) in
            [("127.0.0.1:0", vec![127, 0, 0, 1]), ("[::1]:0", [vec![0; 15], vec![1]].concat())]
        {
            // A machine may have no IPv6.
            let Ok(listener) = TcpListener::bind(listening) else { continue };
            let _client = connect(&listener);
            assert_eq!(address(), bytes);
        }
    }
}
