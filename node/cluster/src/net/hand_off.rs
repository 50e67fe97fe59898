//! The connections between `clusterd`s. They use the port and the certificate of their node.
//!
//! A caller sends [`MARK`] before the TLS handshake. The sidecar then passes the socket to its `clusterd`, so
//! the connection costs the sidecar nothing, and survives its restart.

use std::io::{self, IoSlice};
use std::os::fd::{AsFd, AsRawFd};
use std::os::unix::net::UnixDatagram;
use std::path::Path;

use nix::sys::socket::{ControlMessage, MsgFlags, UnixAddr, sendmsg};

/// Differs from the first byte of TLS, of HTTP/2 and of peer streams.
pub const MARK: u8 = b'C';

/// Passes a connection to the `clusterd` that listens at `socket`.
pub(crate) fn pass(connection: &impl AsFd, socket: &Path) -> io::Result<()> {
    let (sender, descriptors) = (UnixDatagram::unbound()?, [connection.as_fd().as_raw_fd()]);
    let (rights, address) = ([ControlMessage::ScmRights(&descriptors)], UnixAddr::new(socket)?);
    sendmsg(sender.as_raw_fd(), &[IoSlice::new(&[MARK])], &rights, MsgFlags::MSG_DONTWAIT, Some(&address))?;
    Ok(())
}
