//! A long accept queue for `smbd`.
//!
//! After a failover, all clients of the dead node connect at once. Samba listens with a backlog of 50, and
//! the kernel drops the packets of further clients. These retransmit with exponential backoff, and can wait
//! longer than their handles do, although `smbd` has long been idle.

use std::ffi::c_int;

use super::instance;
use crate::abi::smbd;

/// The `listen` of the C library. In `smbd`, the backlog is as long as `net.core.somaxconn` allows.
#[unsafe(no_mangle)]
extern "C" fn listen(socket: c_int, backlog: c_int) -> c_int {
    let backlog = if instance::current().is_some() { c_int::MAX } else { backlog };
    // SAFETY: takes no memory.
    unsafe { smbd::listen(socket, backlog) }
}
