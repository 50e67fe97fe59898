//! Closes the connections between two ctdbds.
//!
//! CTDB considers a node dead when the connection to that node closes, or (by default) after 25 s of silence.
//! If a machine hangs, or loses power or its network, its connections are not closed. This module closes them
//! on the surviving node, so that CTDB need not wait for the 25 s.

use std::net::SocketAddr;
use std::process::Command;
use std::time::Duration;

use crate::process::{self, CommandError};

/// The tool that can close connections of other processes, through the kernel's SOCK_DESTROY: see ss(8). It
/// is part of iproute2, which CTDB itself needs.
const SS: &str = "ss";

/// The timeout for `ss`.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(5);

/// Closes the TCP connections between the local ctdbd, which listens at `own`, and the ctdbd at `other`. Each
/// ctdbd then considers the other dead. They reconnect as soon as both respond.
///
/// Without CAP_NET_ADMIN nothing is closed, but no error is returned. Check the node map to see whether the
/// nodes are disconnected.
///
/// # Errors
///
/// [`CommandError`] if `ss` cannot be run, fails or times out.
pub fn close_connections(own: SocketAddr, other: SocketAddr) -> Result<(), CommandError> {
    let filter = format!(
        "src {} and dst {} and ( sport = :{} or dport = :{} )",
        own.ip(),
        other.ip(),
        own.port(),
        other.port(),
    );
    let arguments = ["--kill", "--tcp", "--numeric"].into_iter().chain(filter.split(' '));
    process::output(Command::new(SS).args(arguments), CLOSE_TIMEOUT).map(drop)
}
