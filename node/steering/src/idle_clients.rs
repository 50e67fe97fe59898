//! Sends tickle ACKs to idle clients when the address of their dead server moves to this machine.
//!
//! A client with an open document may be idle for minutes. It does not notice that its server has died, and
//! its handles expire before it reconnects.
//!
//! To prevent this, the sidecars exchange lists of their client connections. When a server address moves to
//! this machine, the sidecar looks for listed connections to that address that are unknown to the local
//! kernel. It sends a *tickle ACK* for each of them. The client responds with an ACK, the kernel responds
//! with a RST, and the client reconnects.
//!
//! The sidecar sends tickle ACKs without waiting for the dead node to be declared down. It does not matter
//! what moved the address: Pacemaker, keepalived, CTDB or an administrator. The connection lists bypass the
//! Raft log, because they change with every connection and are useless after a cluster restart.
//!
//! | module | what |
//! |---|---|
//! | `connection` | a client connection and its wire format |
//! | `own_clients` | the connections that this node lists to its peers |
//! | `arrivals` | addresses that have moved here, and their lost connections |
//! | `tickle` | the packets |

mod arrivals;
mod connection;
mod own_clients;
mod tickle;

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use cluster::replica::Replica;
use cluster::service_lease::ServiceLease;
use health::{Check, Found, Observations, Topic};
use nix::ifaddrs::getifaddrs;
use nix::sys::socket::SockaddrStorage;
use parking_lot::Mutex;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::registry::Registry;
use proto::WireError;
use proto::pb::raft::v1::ConnectedClients;
use statedb::NodeId;
use support::os;
use support::tcp_table::{TcpCounters, TcpSocket, TcpTable, sockets_of};
use tracing::{debug, info, trace};

use self::arrivals::Arrivals;
use self::connection::Connection;
use self::own_clients::OwnClients;

/// How often the local addresses and connections are polled.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// The maximum age of the cached TCP socket table. Reading 10,000 connections takes tens of milliseconds, so
/// the table is normally reread only when the kernel's TCP counters change. However, changes to the sockets
/// can cancel each other out and leave the counters unchanged. This limit ensures that such changes are still
/// noticed.
const READ_AGAIN_AFTER: Duration = Duration::from_secs(10);

/// How often this node resends its client list to a peer even though the list is unchanged. The peer may have
/// lost the list in a restart.
const LIST_AGAIN_AFTER: Duration = Duration::from_secs(10);

/// How long a client connection is remembered, counted from when its node last reported it, or from when its
/// server address left that node. This period covers the longest durable timeout that a client can request
/// (MS-SMB2 3.3.5.9.10).
const REMEMBERED_FOR: Duration = Duration::from_secs(5 * 60);

/// The client connections of this node's peers.
#[derive(Debug, Default)]
pub struct IdleClients {
    /// The latest list of client connections received from each peer.
    lists: Mutex<BTreeMap<NodeId, List>>,
    told: Counter,
    has_own_clients: AtomicBool,
    observations: Arc<Observations>,
}

/// The clients of a peer.
#[derive(Debug)]
struct List {
    arrived_at: Instant,
    connections: Vec<Connection>,
}

impl IdleClients {
    /// A failure to send tickle ACKs goes to `observations`. It shows only once a peer has reported a client.
    pub fn new(observations: Arc<Observations>) -> Self {
        Self { observations, ..Self::default() }
    }

    /// Stores the client connections that the peer `of` has reported, replacing its previous list. May block
    /// for milliseconds.
    ///
    /// # Errors
    ///
    /// If the list is invalid. The previous list is kept.
    pub fn remember(&self, of: NodeId, clients: &[ConnectedClients]) -> Result<(), WireError> {
        let connections = connection::decode(clients)?;
        debug!(node_id = %of, clients = connections.len(), "received client list from peer");
        trace!(node_id = %of, ?connections, "the clients of a peer");
        self.lists.lock().insert(of, List { arrived_at: Instant::now(), connections });
        Ok(())
    }

    /// Adds the metrics of the known clients and of the tickle ACKs.
    pub fn register_metrics(&self, registry: &mut Registry) {
        let help = "Clients prompted to reconnect (by a tickle ACK) after an address moved to this node";
        registry.register("clients_told_to_reconnect", help, self.told.clone());
    }

    /// Whether another machine is connected to this node's SMB server, whatever share it uses.
    pub fn has_own_clients(&self) -> bool {
        self.has_own_clients.load(Ordering::Relaxed)
    }

    /// Sends this node's client list to its peers, and tickles clients whose address has moved here. Never
    /// returns.
    pub async fn run(self: Arc<Self>, replica: Replica, lease: Arc<ServiceLease>) {
        let mut machine = Machine::default();
        let mut listed = BTreeMap::new();
        loop {
            tokio::time::sleep(POLL_INTERVAL).await;
            let clients = Arc::clone(&self);
            let smb_server = lease.main_process();
            let looked = os::run_blocking(move || {
                if let Err(error) = machine.look(&clients, smb_server) {
                    debug!(%error, "failed to read the local TCP connections");
                }
                machine
            });
            machine = looked.await;
            self.has_own_clients.store(machine.own.has_any(&machine.network), Ordering::Relaxed);
            list_to_others(&replica, machine.own.list(), &mut listed).await;
        }
    }

    /// Sends tickle ACKs for these connections.
    fn tell(&self, lost: &BTreeSet<Connection>) {
        let failure = tickle::send(lost).err().map(|error| {
            format!(
                "this sidecar cannot send tickle ACKs ({error}), so idle clients may lose their handles in a failover; give it the capability CAP_NET_RAW"
            )
        });
        self.observations.set(Check::Tickles, Found::texts(Topic::Addresses, failure));
    }
}

/// The client list that was last sent to each peer, with the time at which it was sent.
type Listed = BTreeMap<NodeId, SentList>;

/// A client list that a peer has acknowledged.
struct SentList {
    list: Arc<Vec<ConnectedClients>>,
    sent_at: Instant,
}

/// Sends the list of this node's clients to each peer that does not have it.
async fn list_to_others(replica: &Replica, list: &Arc<Vec<ConnectedClients>>, listed: &mut Listed) {
    let needs_list = |peer: &NodeId| match listed.get(peer) {
        None => !list.is_empty(),
        Some(sent) if !Arc::ptr_eq(&sent.list, list) => true,
        Some(sent) => !list.is_empty() && sent.sent_at.elapsed() >= LIST_AGAIN_AFTER,
    };
    let told: Vec<_> = replica.peers().reachable().filter(needs_list).collect();
    let telling = told.iter().map(|peer| replica.peers().list_clients_to(*peer, list.to_vec()));
    for (peer, was_received) in told.iter().zip(futures::future::join_all(telling).await) {
        if was_received {
            listed.insert(*peer, SentList { list: Arc::clone(list), sent_at: Instant::now() });
        } else {
            debug!(node_id = %peer, "failed to send client list to peer; retrying");
        }
    }
}

/// The addresses and TCP sockets of this machine at one moment.
#[derive(Debug, Default)]
struct Network {
    addresses: BTreeSet<IpAddr>,
    sockets: TcpTable,
    /// The kernel's counters just before the sockets were read, and the time of that read.
    last_read: Option<LastRead>,
}

/// The kernel's TCP counters and the time at the last read of the socket table. They are used to decide
/// whether the table must be read again.
#[derive(Debug)]
struct LastRead {
    counters: TcpCounters,
    at: Instant,
}

impl Network {
    /// Rereads the addresses, and also the sockets if they may have changed since the last call.
    fn update(&mut self, now: Instant) -> io::Result<()> {
        self.addresses = own_addresses()?;
        let counters = TcpCounters::read().ok();
        let is_current =
            |read: &LastRead| Some(&read.counters) == counters.as_ref() && now - read.at < READ_AGAIN_AFTER;
        if !self.last_read.as_ref().is_some_and(is_current) {
            // The counters were read before the sockets, so any change during this read triggers another read
            // at the next poll.
            self.sockets = TcpTable::of(std::process::id())?;
            self.last_read = counters.map(|counters| LastRead { counters, at: now });
        }
        Ok(())
    }
}

/// The IP addresses of this machine's network interfaces.
///
/// # Errors
///
/// If the interfaces cannot be listed.
pub fn own_addresses() -> io::Result<BTreeSet<IpAddr>> {
    Ok(getifaddrs()?.filter_map(|entry| ip_of(&entry.address?)).collect())
}

/// The IP address in a socket address. `None` for a hardware address.
pub(crate) fn ip_of(address: &SockaddrStorage) -> Option<IpAddr> {
    let ipv4 = address.as_sockaddr_in().map(|address| IpAddr::from(address.ip()));
    ipv4.or_else(|| address.as_sockaddr_in6().map(|address| address.ip().into()))
}

/// The local state that is kept between polls.
#[derive(Debug, Default)]
struct Machine {
    network: Network,
    own: OwnClients,
    arrivals: Arrivals,
}

impl Machine {
    /// Polls the local sockets, updates this node's client list, and sends the tickle ACKs that are due.
    /// `smb_server` is the main process of this machine's SMB service.
    fn look(&mut self, clients: &IdleClients, smb_server: Option<u32>) -> io::Result<()> {
        let mut lists = clients.lists.lock();
        lists.retain(|_, list| list.arrived_at.elapsed() < REMEMBERED_FOR && !list.connections.is_empty());
        if smb_server.is_none() && lists.is_empty() && self.own.list().is_empty() {
            return Ok(());
        }
        let now = Instant::now();
        self.network.update(now)?;
        // Ignore errors, because the process may just have exited.
        let sockets = smb_server.and_then(|pid| sockets_of(pid).ok()).unwrap_or_default();
        let is_own = |listener: &TcpSocket| sockets.contains(&listener.inode);
        self.own.update(now, &self.network, is_own);
        if lists.is_empty() {
            return Ok(());
        }
        let listed = lists.values().flat_map(|list| &list.connections);
        let (lost, new) = self.arrivals.lost(now, &self.network, listed);
        drop(lists);
        clients.tell(&lost);
        if new > 0 {
            info!(clients = new, "address moved here from another node; sending tickle ACKs to its clients");
            clients.told.inc_by(new);
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::net::SocketAddr;

    use support::tcp_table::TcpState;

    use super::*;

    /// Builds a test connection to `server` from a client with the source port `port`.
    pub(crate) fn client_of(server: &str, port: u16) -> Connection {
        let server: SocketAddr = server.parse().expect("an address");
        let client = if server.is_ipv4() { "198.51.100.7" } else { "2001:db8::7" };
        Connection { server, client: SocketAddr::new(client.parse().expect("an address"), port) }
    }

    /// A machine with these addresses and connections, and a server that listens at port 445.
    pub(crate) fn machine_with(addresses: &[&str], connections: &[Connection]) -> Network {
        let addresses = addresses.iter().map(|address| address.parse().expect("an address")).collect();
        let listener = TcpSocket {
            local: "0.0.0.0:445".parse().expect("an address"),
            remote: "0.0.0.0:0".parse().expect("an address"),
            state: TcpState::Listening,
            inode: 1,
        };
        let connected = connections.iter().map(|connection| TcpSocket {
            local: connection.server,
            remote: connection.client,
            state: TcpState::Established,
            inode: 2,
        });
        Network { addresses, sockets: [listener].into_iter().chain(connected).collect(), last_read: None }
    }

    #[test]
    fn a_node_knows_its_own_addresses() {
        let mut network = Network::default();
        network.update(Instant::now()).expect("the kernel lists them");
        assert!(network.addresses.contains(&"127.0.0.1".parse().expect("an address")));
    }
}
