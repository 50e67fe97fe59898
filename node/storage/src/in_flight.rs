//! Waits for writes that are still on their way to the storage after their process was killed.

use std::time::Duration;

use support::tcp_table::{TcpSocket, TcpState, TcpTable};
use support::{os, processes};
use tokio::time::{sleep, timeout};

use crate::POLL_INTERVAL;

/// How long a killed `smbd` may take to exit before it counts as stuck. This must stay below one second,
/// which is the time that the GlusterFS fence allows for this wait.
const LAST_WRITE_TIMEOUT: Duration = Duration::from_millis(800);

const SMB_PORTS: [u16; 2] = [139, 445];

/// Whether a killed `smbd` process fails to exit, which suggests that it is waiting for the storage.
pub(crate) async fn has_stuck_smbd() -> bool {
    timeout(LAST_WRITE_TIMEOUT, until_no_smbd_is_dying()).await.is_err()
}

/// Waits until all killed `smbd` processes have exited. A process exits only when its requests to the storage
/// have ended.
///
/// The sidecar may have been restarted after the kill, so it finds the processes by their name.
pub(crate) async fn until_no_smbd_is_dying() {
    let is_any = || processes::named(|name| name.starts_with("smbd")).any(processes::is_ending_or_killed);
    while os::run_blocking(is_any).await {
        sleep(POLL_INTERVAL).await;
    }
}

/// Waits until the kernel has delivered or dropped the data that is left in this machine's closed sockets.
/// Connections to SMB clients are ignored.
pub(crate) async fn until_closed() -> std::io::Result<()> {
    let is_sending =
        |socket: &TcpSocket| socket.state == TcpState::Closing && !SMB_PORTS.contains(&socket.local.port());
    let read = async || os::run_blocking(|| TcpTable::of(std::process::id())).await;
    let mut left = Vec::from_iter(read().await?.iter().copied().filter(is_sending));
    while !left.is_empty() {
        sleep(POLL_INTERVAL).await;
        let now = read().await?;
        left.retain(|socket| now.iter().any(|current| current == socket));
    }
    Ok(())
}
