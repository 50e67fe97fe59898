//! Passes data between the task that rehearses takeovers, the `smbd` processes that run its jobs, and the
//! nodes' reports.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;

use shim_protocol::{Rehearsed, Reply};
use statedb::{DurableFileId, ShareName};
use tokio::sync::{mpsc, oneshot, watch};

/// A [`shim_protocol::Request::Rehearse`] from an `smbd` process. It consists of a job's result (`None` if
/// the process is asking for a job) and the channel for the reply. Dropping the channel replies with
/// `Proceed`.
pub(crate) type RehearsalRequest = (Option<Rehearsed>, oneshot::Sender<Reply>);

/// Routes `Rehearse` requests to the rehearsal task. They come from the `smbd` processes that serve the
/// sidecar's own SMB connections.
#[derive(Debug, Default)]
pub struct Rehearsals {
    /// The `smbd` processes that may send rehearsal requests, keyed by the source IP address and port of our
    /// connection to them. The port alone is not enough, because any local user can connect from the same
    /// port on another loopback address.
    processes: watch::Sender<BTreeMap<SocketAddr, ExpectedProcess>>,
    pub of_cluster: watch::Sender<ClusterResults>,
}

/// The `smbd` process that serves one of the rehearsal's connections.
#[derive(Clone, Debug)]
struct ExpectedProcess {
    sender: mpsc::Sender<RehearsalRequest>,
    /// Whether the connection has completed its SMB negotiation. Until then, the process is told to retry.
    has_negotiated: bool,
}

/// The information that the rehearsals need from the reports of all nodes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ClusterResults {
    /// Whether another node can connect to this node's `smbd`.
    pub is_reached: bool,
    /// The shares whose roots differ between the nodes.
    pub differing_shares: BTreeSet<ShareName>,
    /// The users who have different Unix ids on the nodes, as subjects of the facts about them.
    pub differing_users: BTreeSet<String>,
    /// The shares for which each node uses its own local disk.
    pub local_shares: BTreeSet<ShareName>,
    /// The handles whose rehearsal has failed on other nodes.
    pub failed_handles: BTreeSet<DurableFileId>,
    /// Maps the id of a handle to whether its rehearsal succeeded on the node that holds it.
    pub own_handles: BTreeMap<u64, bool>,
}

impl Rehearsals {
    pub(crate) fn expect(&self, source: SocketAddr) -> mpsc::Receiver<RehearsalRequest> {
        let (sender, requests) = mpsc::channel(1);
        self.processes.send_modify(|all| {
            all.retain(|_, process| !process.sender.is_closed());
            all.insert(canonical(source), ExpectedProcess { sender, has_negotiated: false });
        });
        requests
    }

    pub(crate) fn admit(&self, source: SocketAddr) {
        self.processes.send_modify(|all| {
            if let Some(process) = all.get_mut(&canonical(source)) {
                process.has_negotiated = true;
            }
        });
    }

    pub(crate) async fn reply(&self, source: SocketAddr, result: Option<Rehearsed>) -> Reply {
        let (reply, replied) = oneshot::channel();
        let known = self.processes.borrow().get(&canonical(source)).cloned();
        match known.filter(|process| !process.sender.is_closed()) {
            Some(process) if !process.has_negotiated => return Reply::Retry,
            Some(process) => drop(process.sender.try_send((result, reply))),
            None => drop(reply),
        }
        replied.await.unwrap_or(Reply::Proceed)
    }
}

/// Removes the scope and any IPv6 mapping from an address, so that both ends of a connection agree on it.
fn canonical(address: SocketAddr) -> SocketAddr {
    SocketAddr::new(address.ip().to_canonical(), address.port())
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;

    use super::*;

    #[test]
    fn a_connection_from_the_same_port_of_another_address_is_no_rehearsal() {
        let [own, other] = [1, 2].map(|host| SocketAddr::from(([127, 0, 0, host], 40_000)));
        let rehearsals = Rehearsals::default();
        let mut requests = rehearsals.expect(own);
        rehearsals.admit(own);

        assert_eq!(rehearsals.reply(other, None).now_or_never(), Some(Reply::Proceed));
        assert!(requests.try_recv().is_err());
        assert_eq!(rehearsals.reply(own, None).now_or_never(), None);
        assert!(requests.try_recv().is_ok());
    }
}
