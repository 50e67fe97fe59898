//! Resolves the host names in the addresses of the nodes.
//!
//! If the first DNS server does not respond, the system's resolver waits 5 s before it asks the second one. A
//! node that cannot connect to the other nodes for that long is declared down. So while a name is being
//! resolved, connections use the last known addresses for that name.

use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use futures::future::{BoxFuture, FutureExt, Shared, TryFutureExt};
use parking_lot::Mutex;
use tokio::net::lookup_host;
use tokio::time::Instant;

/// How long a connection waits for a DNS lookup before it uses the last known addresses.
const RESOLVE_TIMEOUT: Duration = Duration::from_millis(200);

/// How long the result of a DNS lookup may be picked up, counted from the start of the lookup. When a
/// connection gives up waiting for a lookup, the next connection gets the result. That could be months later,
/// so a lookup older than this limit is discarded and repeated.
const ANSWER_COUNTS_FOR: Duration = Duration::from_secs(30);

/// The cache of resolved host names, which all connections of this process share.
static NAMES: HostNames = HostNames(Mutex::new(BTreeMap::new()));

type Addresses = Vec<SocketAddr>;

/// A DNS lookup in progress. Several connections can wait for its result.
type Resolving = Shared<BoxFuture<'static, Result<Addresses, Arc<io::Error>>>>;

#[derive(Debug)]
struct HostNames(Mutex<BTreeMap<String, HostName>>);

#[derive(Debug, Default)]
struct HostName {
    /// The last known addresses. It is empty if there are none.
    addresses: Addresses,
    /// The pending lookup and its start time. It is kept when no connection waits for it any more, so that
    /// the next connection gets the result.
    resolving: Option<Lookup>,
}

#[derive(Debug)]
struct Lookup {
    started_at: Instant,
    result: Resolving,
}

/// The addresses of `host:port`.
pub(crate) async fn addresses_of(host_and_port: &str) -> io::Result<Addresses> {
    if let Ok(address) = host_and_port.parse() {
        return Ok(vec![address]);
    }
    let name = host_and_port.to_owned();
    NAMES.addresses_of(host_and_port, async { Ok(lookup_host(name).await?.collect()) }).await
}

impl HostNames {
    /// Returns the addresses of `name`. The future `resolve` performs the DNS lookup, and is used only if no
    /// lookup of `name` is already in progress.
    async fn addresses_of(
        &self,
        name: &str,
        resolve: impl Future<Output = io::Result<Addresses>> + Send + 'static,
    ) -> io::Result<Addresses> {
        let (known, resolving) = {
            let mut names = self.0.lock();
            let name = names.entry(name.to_owned()).or_default();
            name.resolving.take_if(|lookup| lookup.started_at.elapsed() > ANSWER_COUNTS_FOR);
            let lookup = name.resolving.get_or_insert_with(|| Lookup {
                started_at: Instant::now(),
                result: resolve.map_err(Arc::new).boxed().shared(),
            });
            (name.addresses.clone(), lookup.result.clone())
        };
        let timeout = if known.is_empty() { Duration::MAX } else { RESOLVE_TIMEOUT };
        let Ok(resolved) = tokio::time::timeout(timeout, resolving.clone()).await else { return Ok(known) };
        let mut names = self.0.lock();
        let name = names.entry(name.to_owned()).or_default();
        name.resolving.take_if(|newest| newest.result.ptr_eq(&resolving));
        match resolved {
            Ok(addresses) => {
                name.addresses.clone_from(&addresses);
                Ok(addresses)
            }
            Err(_) if !known.is_empty() => Ok(known),
            Err(error) => Err(io::Error::new(error.kind(), error)),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::future::{pending, ready};

    use tokio::time::sleep;

    use super::*;

    /// How long a request takes if the first DNS server is dead.
    const SLOW: Duration = Duration::from_secs(5);

    #[tokio::test(start_paused = true)]
    async fn the_last_known_addresses_are_used_until_slow_servers_have_answered() {
        let names = HostNames(Mutex::default());
        let [old, new] = [1, 2].map(|host| vec![SocketAddr::from(([192, 0, 2, host], 7400))]);
        let slowly = |addresses: &Addresses| {
            let addresses = addresses.clone();
            async {
                sleep(SLOW).await;
                Ok(addresses)
            }
        };
        // The first connection attempt gives up before the lookup completes. The next attempt gets that
        // lookup's result.
        let first = tokio::time::timeout(SLOW / 5, names.addresses_of("files1:7400", slowly(&old))).await;
        assert!(first.is_err(), "{first:?}");
        assert_eq!(names.addresses_of("files1:7400", pending()).await.unwrap(), old);

        let asked_at = Instant::now();
        assert_eq!(names.addresses_of("files1:7400", slowly(&new)).await.unwrap(), old);
        assert!(asked_at.elapsed() < SLOW / 5, "{:?}", asked_at.elapsed());
        sleep(SLOW).await;
        assert_eq!(names.addresses_of("files1:7400", pending()).await.unwrap(), new);

        let failure = || ready(Err(io::ErrorKind::NotFound.into()));
        assert_eq!(names.addresses_of("files1:7400", failure()).await.unwrap(), new);
        assert!(names.addresses_of("files2:7400", failure()).await.is_err());
    }
}
