//! Copies syslog messages to standard output, because the shim in `smbd` logs only to syslog.

use std::fs::{self, Permissions};
use std::io::{self, ErrorKind};
use std::os::unix::fs::PermissionsExt;

use tokio::net::UnixDatagram;
use tracing::warn;

use super::print_line;
use crate::output::printable;

const SOCKET: &str = "/dev/log";

/// The maximum length of a syslog message, in bytes. Longer messages are truncated.
const MESSAGE_LEN_MAX: usize = 8192;

/// Copies syslog messages to standard output. Returns at once if the container has its own syslog daemon.
pub(super) async fn forward() {
    if let Err(error) = try_forward().await {
        warn!(%error, "cannot read /dev/log; the messages of the library in smbd are lost");
    }
}

async fn try_forward() -> io::Result<()> {
    let connected = UnixDatagram::unbound()?.connect(SOCKET);
    if !connected
        .is_err_and(|error| matches!(error.kind(), ErrorKind::NotFound | ErrorKind::ConnectionRefused))
    {
        return Ok(());
    }
    // Remove any stale socket or link. If that fails, `bind` reports the error.
    let _ = fs::remove_file(SOCKET);
    let socket = UnixDatagram::bind(SOCKET)?;
    // Every user must be able to log, because an `smbd` process runs with its client's uid.
    fs::set_permissions(SOCKET, Permissions::from_mode(0o666))?;
    let mut buffer = vec![0; MESSAGE_LEN_MAX];
    loop {
        let len = socket.recv(&mut buffer).await?;
        let message = String::from_utf8_lossy(&buffer[..len]);
        let after_priority = message.strip_prefix('<').and_then(|rest| rest.split_once('>'));
        let text = after_priority.map_or(&*message, |(_, text)| text);
        print_line(&format!("syslog: {}", printable(text.trim_end_matches(['\n', '\0']))));
    }
}
