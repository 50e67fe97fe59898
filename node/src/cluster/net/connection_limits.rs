//! How many connections a port accepts.
//!
//! A connection is *unauthenticated* until its certificate is checked. There are at most
//! `UNAUTHENTICATED_MAX` of these, and `UNAUTHENTICATED_OF_HOST_MAX` of them for one host. A new connection
//! is always admitted: at the limit, the oldest unauthenticated one is closed. So a flood of connections from
//! one host cannot keep a peer out, because a peer is authenticated after one round trip. A flood from many
//! hosts can: then a peer has to retry.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use tokio_util::sync::{CancellationToken, WaitForCancellationFutureOwned};

/// The most unauthenticated connections. Each takes a file descriptor and some kilobytes.
const UNAUTHENTICATED_MAX: usize = 256;

/// The most unauthenticated connections from one host. At the start, each of up to six peers behind one
/// address opens seven connections.
const UNAUTHENTICATED_OF_HOST_MAX: usize = 64;

/// The limit on authenticated connections, not counting those of nodes. An SMB server needs a few, and an
/// operator needs one for each command.
const KNOWN_MAX: usize = 1024;

/// The length in bits of the prefix that all addresses of one IPv6 host share (RFC 4291, 2.5.1).
const IPV6_HOST_PREFIX: u32 = 64;

/// Maps all addresses of a host to the first one, which identifies the host.
fn host(address: IpAddr) -> IpAddr {
    match address.to_canonical() {
        // A dual-stack socket reports IPv4 addresses as ::ffff:10.1.2.3.
        IpAddr::V4(address) => address.into(),
        IpAddr::V6(address) => IpAddr::V6((address.to_bits() & (u128::MAX << IPV6_HOST_PREFIX)).into()),
    }
}

/// All connections to the port. Cheap to clone.
#[derive(Clone, Debug, Default)]
pub struct ConnectionLimits(Arc<Mutex<Taken>>);

#[derive(Debug, Default)]
struct Taken {
    known: usize,
    /// By number, the oldest first.
    strangers: BTreeMap<u64, Unauthenticated>,
    came: u64,
}

#[derive(Debug)]
struct Unauthenticated {
    host: IpAddr,
    leaves: CancellationToken,
}

impl ConnectionLimits {
    /// Admits a new connection as unauthenticated.
    #[must_use]
    pub fn admit(&self, remote: IpAddr) -> Permit {
        let (host, leaves) = (host(remote), CancellationToken::new());
        let mut taken = self.lock();
        let of_host = taken.strangers.values().filter(|stranger| stranger.host == host).count();
        let leaving = if of_host >= UNAUTHENTICATED_OF_HOST_MAX {
            taken.strangers.iter().find(|(_, stranger)| stranger.host == host).map(|(number, _)| *number)
        } else if taken.strangers.len() >= UNAUTHENTICATED_MAX {
            taken.strangers.keys().next().copied()
        } else {
            None
        };
        if let Some(stranger) = leaving.and_then(|number| taken.strangers.remove(&number)) {
            stranger.leaves.cancel();
        }
        taken.came += 1;
        let number = taken.came;
        taken.strangers.insert(number, Unauthenticated { host, leaves: leaves.clone() });
        drop(taken);
        Permit { limits: self.clone(), kind: Kind::Unauthenticated { number, leaves } }
    }

    fn lock(&self) -> MutexGuard<'_, Taken> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Counts one connection against the limits, until it is dropped.
#[derive(Debug)]
pub struct Permit {
    limits: ConnectionLimits,
    kind: Kind,
}

#[derive(Debug)]
enum Kind {
    Unauthenticated { number: u64, leaves: CancellationToken },
    Known,
    Node,
}

/// There are too many connections of known callers.
#[derive(Debug, thiserror::Error)]
#[error("there are already {KNOWN_MAX} connections")]
pub struct TooMany;

impl Permit {
    /// Resolves when this connection must be closed to make room for another. Never resolves for a known
    /// caller.
    pub fn lost(&self) -> WaitForCancellationFutureOwned {
        match &self.kind {
            Kind::Unauthenticated { leaves, .. } => leaves.clone(),
            Kind::Known | Kind::Node => CancellationToken::new(),
        }
        .cancelled_owned()
    }

    /// Notes that the caller is known, and whether it is a node.
    ///
    /// # Errors
    ///
    /// If there are too many connections. The limit does not apply to nodes.
    pub fn keep(mut self, is_node: bool) -> Result<Self, TooMany> {
        let limits = self.limits.clone();
        let mut taken = limits.lock();
        if let Kind::Unauthenticated { number, .. } = self.kind {
            taken.strangers.remove(&number);
            self.kind = Kind::Node;
        }
        if !is_node {
            if taken.known >= KNOWN_MAX {
                // Dropping `self` takes the lock.
                drop(taken);
                return Err(TooMany);
            }
            taken.known += 1;
            self.kind = Kind::Known;
        }
        drop(taken);
        Ok(self)
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        let mut taken = self.limits.lock();
        match self.kind {
            // The entry may be gone: the connection was displaced.
            Kind::Unauthenticated { number, .. } => drop(taken.strangers.remove(&number)),
            Kind::Known => taken.known -= 1,
            Kind::Node => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;

    use super::*;

    fn admit(limits: &ConnectionLimits, remote: &str) -> Permit {
        limits.admit(remote.parse().expect("an address"))
    }

    fn is_lost(permit: &Permit) -> bool {
        permit.lost().now_or_never().is_some()
    }

    /// One host opens as many connections as it can, then others do. The newest connection is always
    /// admitted.
    #[test]
    fn a_new_stranger_displaces_the_oldest_one_but_never_a_known_caller() {
        let limits = ConnectionLimits::default();
        let known = [true, false].map(|is_node| admit(&limits, "10.1.0.2").keep(is_node).expect("room"));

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
    fn places_are_free_again_when_connections_end() {
        let limits = ConnectionLimits::default();
        let known = |is_node| admit(&limits, "127.0.0.1").keep(is_node);
        for _ in 0..3 {
            let all: Vec<_> = (0..KNOWN_MAX).map(|_| known(false).expect("room")).collect();
            known(false).expect_err("no room");
            drop(known(true).expect("a node always has room"));
            drop(all);
        }
        drop((0..UNAUTHENTICATED_MAX).map(|_| admit(&limits, "10.1.0.2")).collect::<Vec<_>>());
        let taken = limits.lock();
        assert!(taken.strangers.is_empty());
        assert_eq!(taken.known, 0);
    }
}
