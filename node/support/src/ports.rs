//! The listening TCP sockets, which outlive a restart of the sidecar.
//!
//! If a listening port were free during a restart, any local user could bind it and keep the sidecar from
//! starting. The sidecar therefore puts each socket into systemd's file descriptor store, and systemd passes
//! it to the next sidecar (`FileDescriptorStoreMax=` in systemd.service(5)). During the restart, new
//! connections wait in the socket's backlog. `systemctl stop` closes the socket. If a socket unit is used,
//! systemd passes that unit's sockets to the sidecar in the same way. Without a service manager, the sidecar
//! binds the port at each start.

use std::io;
use std::net::{SocketAddr, TcpListener};
use std::os::fd::{AsFd, FromRawFd};

use sd_notify::NotifyState;
use tracing::warn;

/// The prefix of the names under which the sidecar keeps its sockets in systemd's file descriptor store.
const STORED: &str = "stored-";

/// The sockets that the service manager has passed to this process, with their names.
#[derive(Debug)]
pub struct Ports(Vec<(TcpListener, String)>);

impl Ports {
    /// Takes ownership of the sockets that the service manager has passed. Call this once, before the process
    /// opens any file.
    pub fn inherit() -> Self {
        // SAFETY: the service manager has passed these descriptors to this process, and nothing else owns
        // them.
        #[expect(unsafe_code, reason = "the descriptors are known only by their numbers")]
        let own = |(fd, name)| (unsafe { TcpListener::from_raw_fd(fd) }, name);
        Self(sd_notify::listen_fds_with_names().into_iter().flatten().map(own).collect())
    }

    /// Returns a non-blocking socket that listens at `address`. `purpose` is its name in systemd's store.
    ///
    /// # Errors
    ///
    /// Fails if the address cannot be bound.
    pub fn listen(&mut self, purpose: &str, address: SocketAddr) -> io::Result<TcpListener> {
        let fits = |(socket, name): &(TcpListener, String)| {
            // Accept a wildcard address if the socket comes from a systemd socket unit, because such units
            // often specify only the port.
            let may_be_any = !name.starts_with(STORED);
            let covers = |at: SocketAddr| at.ip() == address.ip() || (may_be_any && at.ip().is_unspecified());
            socket.local_addr().is_ok_and(|at| at.port() == address.port() && covers(at))
        };
        let listener = match self.0.iter().position(fits) {
            Some(position) => self.0.swap_remove(position).0,
            None => {
                // If the configured address has changed, close the old socket first: it may have the same
                // port.
                let name = format!("{STORED}{purpose}");
                self.0.extract_if(.., |(_, old)| *old == name).for_each(close);
                let listener = TcpListener::bind(address)?;
                let store = [NotifyState::FdStore, NotifyState::FdName(&name)];
                if let Err(error) = sd_notify::notify_with_fds(&store, &[listener.as_fd()]) {
                    warn!(%address, %error, "cannot store a socket with systemd; another process could bind its port during a restart");
                }
                listener
            }
        };
        listener.set_nonblocking(true)?;
        Ok(listener)
    }

    /// Closes the sockets that the configuration does not need.
    pub fn close_unused(self) {
        self.0.into_iter().for_each(close);
    }
}

/// Closes a socket, and removes it from systemd's store. If the notification is lost, systemd keeps the
/// socket until the service stops.
fn close((_socket, name): (TcpListener, String)) {
    let _ = sd_notify::notify(&[NotifyState::FdStoreRemove, NotifyState::FdName(&name)]);
}
