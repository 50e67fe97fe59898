//! How many connections a port accepts.
//!
//! A connection is *unauthenticated* until its certificate has been checked. There can be at most
//! `UNAUTHENTICATED_MAX` unauthenticated connections in total, and at most `UNAUTHENTICATED_OF_HOST_MAX` from
//! one host. A new connection is always admitted. If a limit has been reached, the oldest unauthenticated
//! connection that counts against that limit is closed to make room. A peer is authenticated after one round
//! trip, so a flood of connections from one host cannot keep it out. During a flood from many hosts, a peer
//! may have to retry.
//!
//! After authentication, each certificate has its own connection limit, so that one caller cannot use up the
//! memory or the connections.

use std::collections::BTreeMap;
use std::io;
use std::net::IpAddr;
use std::os::fd::AsRawFd;
use std::sync::Arc;

use nix::errno::Errno;
use nix::sys::resource::{Resource, getrlimit};
use parking_lot::Mutex;
use tokio_util::sync::{CancellationToken, WaitForCancellationFutureOwned};

use super::access::{CertificateName, Role};

/// The limit on unauthenticated connections. Each takes a file descriptor and some kilobytes.
const UNAUTHENTICATED_MAX: usize = 256;

/// The limit on unauthenticated connections from one host. Up to six peers may share an IP address, and each
/// opens seven connections when it starts.
const UNAUTHENTICATED_OF_HOST_MAX: usize = 64;

/// The limit on authenticated connections, not counting those of nodes. An SMB server needs a few, and an
/// operator needs one for each command.
const KNOWN_MAX: usize = 1024;

/// The maximum number of connections per certificate, for callers other than nodes. Each running `holdfast`
/// command needs one connection.
const OF_CERTIFICATE_MAX: usize = 16;

/// The maximum number of connections that may use the same node certificate. A node needs only seven, but
/// after it restarts, its old connections stay open here until TCP times out.
const OF_NODE_MAX: usize = 128;

/// The length in bits of the prefix that all addresses of one IPv6 host share (RFC 4291, 2.5.1).
const IPV6_HOST_PREFIX: u32 = 64;

/// The key that identifies a host: its IPv4 address, or the prefix of its IPv6 address.
fn host(address: IpAddr) -> IpAddr {
    match address.to_canonical() {
        // This also covers addresses like ::ffff:10.1.2.3 from a dual-stack socket, which `to_canonical` has
        // converted to IPv4.
        IpAddr::V4(address) => address.into(),
        IpAddr::V6(address) => IpAddr::V6((address.to_bits() & (u128::MAX << IPV6_HOST_PREFIX)).into()),
    }
}

/// All connections to the port. Cheap to clone.
#[derive(Clone, Debug, Default)]
pub struct ConnectionLimits(Arc<Mutex<Taken>>);

#[derive(Debug, Default)]
struct Taken {
    /// The certificate name of each authenticated connection, or `None` if the connection does not use TLS.
    known: BTreeMap<u64, Option<CertificateName>>,
    /// The unauthenticated connections by their order of arrival, the oldest first.
    unauthenticated: BTreeMap<u64, Unauthenticated>,
    admitted: u64,
}

#[derive(Debug)]
struct Unauthenticated {
    host: IpAddr,
    displaced: CancellationToken,
}

impl ConnectionLimits {
    /// Admits a new connection as unauthenticated.
    #[must_use]
    pub fn admit(&self, remote: IpAddr) -> Permit {
        let host = host(remote);
        let displaced = CancellationToken::new();
        let mut taken = self.0.lock();
        let of_host = taken.unauthenticated.values().filter(|connection| connection.host == host).count();
        let leaving = if of_host >= UNAUTHENTICATED_OF_HOST_MAX {
            taken
                .unauthenticated
                .iter()
                .find(|(_, connection)| connection.host == host)
                .map(|(number, _)| *number)
        } else if taken.unauthenticated.len() >= UNAUTHENTICATED_MAX {
            taken.unauthenticated.keys().next().copied()
        } else {
            None
        };
        if let Some(connection) = leaving.and_then(|number| taken.unauthenticated.remove(&number)) {
            connection.displaced.cancel();
        }
        taken.admitted += 1;
        let number = taken.admitted;
        taken.unauthenticated.insert(number, Unauthenticated { host, displaced: displaced.clone() });
        drop(taken);
        Permit { limits: self.clone(), number, displaced }
    }
}

/// A permit for one connection. The connection counts against the limits until the permit is dropped.
#[derive(Debug)]
pub struct Permit {
    limits: ConnectionLimits,
    /// The key of this connection in [`Taken`].
    number: u64,
    displaced: CancellationToken,
}

impl Permit {
    /// Resolves when this connection must be closed to make room for another. Never resolves once the caller
    /// is authenticated.
    pub fn lost(&self) -> WaitForCancellationFutureOwned {
        self.displaced.clone().cancelled_owned()
    }

    /// Marks the connection as authenticated, so that it is no longer closed to make room for newer
    /// connections. `certificate` is `None` if the connection does not use TLS.
    ///
    /// # Errors
    ///
    /// Fails if a connection limit is reached. The overall limit, `KNOWN_MAX`, does not apply to connections
    /// from nodes.
    pub fn keep(mut self, certificate: Option<&CertificateName>) -> io::Result<Self> {
        let is_node = |name: Option<&CertificateName>| name.is_some_and(|name| name.role == Role::Node);
        let mut taken = self.limits.0.lock();
        let non_nodes = taken.known.values().filter(|known| !is_node(known.as_ref())).count();
        if !is_node(certificate) && non_nodes >= KNOWN_MAX {
            let why = format!("the port has reached its limit of {KNOWN_MAX} authenticated connections");
            return Err(io::Error::other(why));
        }
        if let Some(name) = certificate {
            let max = if is_node(certificate) { OF_NODE_MAX } else { OF_CERTIFICATE_MAX };
            if taken.known.values().flatten().filter(|known| *known == name).count() >= max {
                return Err(io::Error::other(format!(
                    "{name} already has {max} connections; close some, or issue a certificate for each caller"
                )));
            }
        }
        taken.unauthenticated.remove(&self.number);
        taken.known.insert(self.number, certificate.cloned());
        drop(taken);
        // Replace the `displaced` token with a fresh one, because an authenticated connection must not be
        // closed to make room for another. `admit` may have cancelled the old token between the end of the
        // handshake and this call.
        self.displaced = CancellationToken::new();
        Ok(self)
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        let mut taken = self.limits.0.lock();
        taken.unauthenticated.remove(&self.number);
        taken.known.remove(&self.number);
    }
}

/// Checks that this process still has some file descriptors left after accepting `socket`. The process needs
/// them for its own work, such as renewing its public addresses. The kernel always assigns the lowest free
/// descriptor, so if the descriptor of `socket` is a high number, few are left.
///
/// # Errors
///
/// `EMFILE` if the socket should be closed.
pub fn check_reserve(socket: &impl AsRawFd) -> io::Result<()> {
    const RESERVE: u64 = 32;

    let (limit, _) = getrlimit(Resource::RLIMIT_NOFILE)?;
    let number = u64::from(socket.as_raw_fd().unsigned_abs());
    if number + RESERVE < limit { Ok(()) } else { Err(Errno::EMFILE.into()) }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;

    use super::*;

    fn admit(limits: &ConnectionLimits, remote: &str) -> Permit {
        limits.admit(remote.parse().expect("an address"))
    }

    fn known(limits: &ConnectionLimits, name: &str) -> io::Result<Permit> {
        admit(limits, "10.1.0.2").keep(Some(&name.parse().expect("a name")))
    }

    #[test]
    fn each_certificate_has_a_limit_of_its_own() {
        let limits = ConnectionLimits::default();
        for (name, max) in [("viewer-x", OF_CERTIFICATE_MAX), ("node-2", OF_NODE_MAX)] {
            let mut all: Vec<_> = (0..max).map(|_| known(&limits, name).expect("room")).collect();
            known(&limits, name).expect_err("no room");
            known(&limits, "viewer-y").expect("another certificate");
            all.pop();
            known(&limits, name).expect("room again");
        }
        assert!(limits.0.lock().known.is_empty());
    }

    fn is_lost(permit: &Permit) -> bool {
        permit.lost().now_or_never().is_some()
    }

    /// First one host floods the port, and then many hosts do. The newest connection is always admitted.
    #[test]
    fn a_new_stranger_displaces_the_oldest_one_but_never_a_known_caller() {
        let limits = ConnectionLimits::default();
        let known = ["node-2", "viewer-x"].map(|name| known(&limits, name).expect("room"));

        let greedy: Vec<_> = (0..=UNAUTHENTICATED_OF_HOST_MAX).map(|_| admit(&limits, "10.9.0.1")).collect();
        assert!(is_lost(&greedy[0]));
        assert!(greedy[1..].iter().all(|permit| !is_lost(permit)));

        let others: Vec<_> = (0..UNAUTHENTICATED_MAX)
            .map(|number| admit(&limits, &format!("10.8.{}.{}", number / 250, number % 250)))
            .collect();
        assert!(greedy.iter().all(is_lost), "they came first");
        assert!(others.iter().all(|permit| !is_lost(permit)));
        let _newest = admit(&limits, "10.1.0.3");
        assert!(is_lost(&others[0]) && !is_lost(&others[1]));
        assert!(known.iter().all(|permit| !is_lost(permit)));
    }

    #[test]
    fn all_addresses_of_a_host_count_as_one_host() {
        for (first, others) in [("2001:db8:0:1::", "2001:db8:0:1::"), ("10.1.2.3", "::ffff:10.1.2.3")] {
            let limits = ConnectionLimits::default();
            let first = admit(&limits, first);
            let other =
                |number| if others.contains('.') { others.to_owned() } else { format!("{others}{number:x}") };
            let _others: Vec<_> =
                (0..UNAUTHENTICATED_OF_HOST_MAX).map(|number| admit(&limits, &other(number))).collect();
            assert!(is_lost(&first));
        }
    }

    #[test]
    fn a_closed_connection_no_longer_counts_against_the_limits() {
        let limits = ConnectionLimits::default();
        for _ in 0..3 {
            let all: Vec<_> = (0..KNOWN_MAX)
                .map(|number| known(&limits, &format!("viewer-{number}")).expect("room"))
                .collect();
            known(&limits, "viewer-x").expect_err("no room");
            drop(known(&limits, "node-2").expect("a node always has room"));
            drop(all);
        }
        drop((0..UNAUTHENTICATED_MAX).map(|_| admit(&limits, "10.1.0.2")).collect::<Vec<_>>());
        let taken = limits.0.lock();
        assert!(taken.unauthenticated.is_empty());
        assert!(taken.known.is_empty());
    }
}
