//! Samba's list of network interfaces (`source3/lib/interface.c`).

use std::ffi::c_int;

use libc::{sockaddr, sockaddr_storage, socklen_t};

use super::real;

real! {
    fn bind(socket: c_int, address: *const sockaddr, len: socklen_t) -> c_int;
    fn lp_bind_interfaces_only() -> bool;
    fn iface_count() -> c_int;
    fn iface_n_sockaddr_storage(index: c_int) -> *const sockaddr_storage;
    fn iface_local(address: *const sockaddr) -> bool;
    fn ismyaddr(address: *const sockaddr) -> bool;
}
