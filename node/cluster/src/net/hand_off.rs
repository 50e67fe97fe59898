//! Hands incoming connections from other nodes' `clusterd` processes to this node's `clusterd`. These
//! connections use the node's port and the node's certificate.
//!
//! The connecting `clusterd` sends the byte [`MARK`] before the TLS handshake. When the sidecar sees that
//! byte, it passes the socket to the local `clusterd`. The connection therefore costs the sidecar nothing,
//! and survives a restart of the sidecar.

use std::io::{self, IoSlice};
use std::os::fd::{AsFd, AsRawFd};
use std::os::unix::net::UnixDatagram;
use std::path::Path;

use nix::sys::socket::{ControlMessage, MsgFlags, UnixAddr, sendmsg};

/// The first byte of a connection between `clusterd`s. It differs from the first byte of TLS, HTTP/2 and peer
/// streams.
pub const MARK: u8 = b'C';

/// Passes a connection to the `clusterd` that listens at `socket`.
pub(crate) fn pass(connection: &impl AsFd, socket: &Path) -> io::Result<()> {
    let sender = UnixDatagram::unbound()?;
    let descriptors = [connection.as_fd().as_raw_fd()];
    let rights = [ControlMessage::ScmRights(&descriptors)];
    let address = UnixAddr::new(socket)?;
    sendmsg(sender.as_raw_fd(), &[IoSlice::new(&[MARK])], &rights, MsgFlags::MSG_DONTWAIT, Some(&address))?;
    Ok(())
}
