//! Completes the `smbd_server_connection` of a connection to a share that has no client.
//!
//! Samba leaves most of it empty, but VFS modules use it without a check: `io_uring` the event loop, which
//! Samba 4.25 no longer makes, and `media_harmony`, `unityed_media` and `virusfilter` the addresses.

use std::ffi::{CStr, c_char, c_int};

use super::smbd::{Conn, global_messaging_context};
use super::{Opaque, real};

/// Stands for the server's address, and for that of an unknown client.
const LOOPBACK: &CStr = c"127.0.0.1";

/// The first members of `struct smbd_server_connection`.
#[repr(C)]
struct Start {
    local_address: Opaque,
    remote_address: Opaque,
    remote_hostname: *const c_char,
    events: Opaque,
    messaging: Opaque,
}

real! {
    fn samba_tevent_context_init(parent: Opaque) -> Opaque;
    fn _tsocket_address_inet_from_strings(
        parent: Opaque, family: *const c_char, address: *const c_char, port: u16, result: &mut Opaque,
        location: *const c_char
    ) -> c_int;
}

/// Fills in the members that are empty. `client` is an IP address, or empty. Returns false if there is not
/// enough memory.
pub(crate) fn complete(conn: Conn, client: &CStr) -> bool {
    let server = conn.server();
    let parse = |address: &CStr, result: &mut Opaque| {
        let (family, location) = (c"ip".as_ptr(), c"holdfast".as_ptr());
        // SAFETY: `server` is a talloc allocation, and the strings are C strings.
        unsafe {
            _tsocket_address_inet_from_strings(server, family, address.as_ptr(), 0, result, location) == 0
        }
    };
    // SAFETY: the structure is longer than `Start`. It is written only if the one member that Samba sets in
    // every version is in its place. What is allocated here is freed with the connection.
    unsafe {
        let start = server.cast::<Start>().as_mut();
        let Some(start) = start.filter(|start| start.messaging == global_messaging_context()) else {
            return true;
        };
        if start.events.is_null() {
            start.events = samba_tevent_context_init(server);
        }
        if start.remote_hostname.is_null() {
            start.remote_hostname = c"".as_ptr();
        }
        let client = if client.is_empty() { LOOPBACK } else { client };
        !start.events.is_null()
            && (!start.local_address.is_null() || parse(LOOPBACK, &mut start.local_address))
            && (!start.remote_address.is_null() || parse(client, &mut start.remote_address))
    }
}
