//! TCP relays between the nodes of a cluster, with which tests can partition the network. Clients and
//! operators bypass the relays.
//!
//! Cutting a link causes no errors. The connections stay open, and the relay holds back their data until the
//! link is restored. A real network behaves in the same way until one end times out. One difference is that a
//! relay still accepts new connections during a cut, although it holds back their data too.
//!
//! To apply a cut, a relay has to know which node opened a connection. It identifies the node by the process
//! that owns the socket, or by the source address. Connections that are not from a node are never cut.

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    net::{IpAddr, SocketAddr},
    os::fd::AsFd,
    sync::{Arc, Mutex},
    time::{Duration, Instant},
};

use ::support::os::SIDECAR_NICENESS;
use futures::{
    FutureExt,
    future::{self, BoxFuture, Shared},
};
use nix::sys::timerfd::{ClockId, Expiration, TimerFd, TimerFlags, TimerSetTimeFlags};
use tokio::{
    io::{AsyncRead, AsyncReadExt, AsyncWriteExt, DuplexStream},
    net::{
        TcpListener, TcpSocket, TcpStream,
        tcp::{OwnedReadHalf, OwnedWriteHalf},
        unix::pipe,
    },
    runtime::{Builder, Handle, Runtime},
    sync::{mpsc, watch},
    task::JoinSet,
};

use crate::{net, process};

/// Maximum number of bytes forwarded at once.
const BUFFER_LEN: usize = 64 << 10;

/// The maximum number of buffers that a relay queues for a connection while it simulates latency. Together
/// they hold 4 MiB, which is more than the loopback interface can transfer in one millisecond.
const IN_FLIGHT_MAX: usize = 64;

/// When a link is set to drop large packets, only chunks of at most this many bytes are forwarded.
const SMALL_LEN_MAX: usize = 1400;

/// How long a relay pauses after a failed accept, which means that the process has run out of file
/// descriptors.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

/// How long a relay waits before it looks up which process opened a new connection. The delay saves the
/// lookup for short-lived connections. While a link is cut, the relay does the lookup as soon as the
/// connection has data to forward.
const LOOK_UP_AFTER: Duration = Duration::from_millis(200);

/// All relays of a cluster. Dropping it closes all connections through them.
#[derive(Debug, Default)]
pub struct RelayNetwork {
    cuts: watch::Sender<Cuts>,
    /// Maps each process id to the node that the process belongs to. Relays with [`Callers::Processes`] use
    /// it to tell which node opened a connection.
    processes: Arc<Mutex<BTreeMap<i32, usize>>>,
    /// The runtime of the relays. It is started when the first relay is created.
    runtime: Option<Runtime>,
    delay: Delay,
}

/// The latency that relays simulate.
#[derive(Clone, Copy, Debug, Default)]
struct Delay {
    each_way: Duration,
    /// The node whose links have the latency. With `None`, all links have it.
    only: Option<usize>,
}

/// The network faults that are currently in effect.
#[derive(Debug, Default)]
struct Cuts {
    /// Nodes that are cut off from all others.
    nodes: BTreeSet<usize>,
    /// The cut links, as pairs of sender and receiver.
    links: BTreeSet<(usize, usize)>,
    /// The nodes whose links drop large packets but still carry small packets.
    small_only: BTreeSet<usize>,
}

impl Cuts {
    fn is_empty(&self) -> bool {
        self.nodes.is_empty() && self.links.is_empty()
    }

    /// Whether the links of a node drop a packet of `len` bytes because of its size.
    fn drops(&self, node: usize, len: usize) -> bool {
        len > SMALL_LEN_MAX && self.small_only.contains(&node)
    }

    /// Whether a packet of `len` bytes from `one` to `other` is blocked.
    fn separate(&self, one: usize, other: usize, len: usize) -> bool {
        let is_cut_off = [one, other].iter().any(|node| self.nodes.contains(node) || self.drops(*node, len));
        one != other && (is_cut_off || self.links.contains(&(one, other)))
    }
}

/// The method by which a relay finds out which node opened a connection.
#[derive(Clone, Debug)]
pub enum Callers {
    /// The relay looks up which process owns the connecting socket. [`RelayNetwork::note_process`] tells it
    /// to which node each process belongs.
    Processes,
    /// The calling node is recognised by its source address. The relay then connects to its target from the
    /// caller's `shown_as` address.
    Addresses(BTreeMap<IpAddr, Caller>),
}

/// A node that a relay recognises by the source address of its connections.
#[derive(Clone, Copy, Debug)]
pub struct Caller {
    /// The index of the node.
    pub node: usize,
    /// The source address from which the relay forwards this node's connections.
    pub shown_as: IpAddr,
}

impl RelayNetwork {
    /// Creates a network whose relays simulate latency by delaying all data by `delay` in each direction.
    /// With `only`, just the links of that node are delayed, which needs [`Callers::Addresses`].
    pub fn with_delay(delay: Duration, only: Option<usize>) -> Self {
        let delay = Delay { each_way: delay, only };
        Self { cuts: <_>::default(), processes: <_>::default(), runtime: None, delay }
    }

    /// Creates a relay in front of `node`. The relay listens at `address`, and forwards connections to
    /// `target`, which is the address at which `node` itself listens. Call this in a Tokio runtime.
    pub fn lead_to(
        &mut self,
        node: usize,
        address: SocketAddr,
        target: SocketAddr,
        callers: Callers,
    ) -> io::Result<()> {
        let listener = std::net::TcpListener::bind(address)?;
        listener.set_nonblocking(true)?;
        let relay = Relay {
            node,
            address,
            target,
            callers,
            processes: Arc::clone(&self.processes),
            cuts: self.cuts.subscribe(),
            delay: self.delay,
            lookups: Handle::current(),
        };
        // Run the relays at the same raised priority as the sidecars. Otherwise the busy sidecars of other
        // tests would delay the relays for seconds, and TLS handshakes would time out. Without privileges,
        // `setpriority_process` fails. That is harmless, because the sidecars then run at normal priority
        // too.
        let raise_priority = || _ = rustix::process::setpriority_process(None, SIDECAR_NICENESS);
        let start = || {
            Builder::new_multi_thread().worker_threads(1).on_thread_start(raise_priority).enable_all().build()
        };
        let runtime = self.runtime.take().map_or_else(start, Ok)?;
        let _entered = self.runtime.insert(runtime).enter();
        tokio::spawn(Arc::new(relay).run(TcpListener::from_std(listener)?));
        Ok(())
    }

    /// Records that process `pid` belongs to `node`, so that cuts apply to its connections.
    pub fn note_process(&self, node: usize, pid: i32) {
        let mut processes = self.processes.lock().expect("no thread panics while holding it");
        processes.retain(|pid, _| shim_protocol::proc_stat::lives(pid.cast_unsigned().into()));
        processes.insert(pid, node);
    }

    /// Isolates `node` from all other nodes if `is_cut` is true, and ends the isolation otherwise. Other
    /// network faults remain in effect.
    pub fn cut_off(&self, node: usize, is_cut: bool) {
        self.cuts.send_modify(|cuts| {
            _ = if is_cut { cuts.nodes.insert(node) } else { cuts.nodes.remove(&node) };
        });
    }

    /// Sets whether the links of `node` drop large packets. While they do, a connection stalls at its first
    /// large packet.
    pub fn drop_large_packets(&self, node: usize, drops: bool) {
        self.cuts.send_modify(|cuts| {
            _ = if drops { cuts.small_only.insert(node) } else { cuts.small_only.remove(&node) };
        });
    }

    /// Blocks or unblocks the traffic from node `from` to node `to`.
    pub fn drop_packets(&self, from: usize, to: usize, drops: bool) {
        self.cuts.send_modify(|cuts| {
            _ = if drops { cuts.links.insert((from, to)) } else { cuts.links.remove(&(from, to)) };
        });
    }
}

impl Drop for RelayNetwork {
    fn drop(&mut self) {
        self.runtime.take().into_iter().for_each(Runtime::shutdown_background);
    }
}

/// The relay in front of one node.
struct Relay {
    node: usize,
    address: SocketAddr,
    target: SocketAddr,
    callers: Callers,
    processes: Arc<Mutex<BTreeMap<i32, usize>>>,
    cuts: watch::Receiver<Cuts>,
    delay: Delay,
    /// The runtime on which the relay looks up which process opened a connection. Unlike the runtime that
    /// forwards the data, it has normal priority.
    lookups: Handle,
}

impl Relay {
    async fn run(self: Arc<Self>, listener: TcpListener) {
        let mut connections = JoinSet::new();
        loop {
            tokio::select! {
                accepted = listener.accept() => match accepted {
                    Ok((caller, address)) => drop(connections.spawn(Arc::clone(&self).connect(caller, address))),
                    Err(_) => tokio::time::sleep(ACCEPT_PAUSE).await,
                },
                Some(_) = connections.join_next() => {}
            }
        }
    }

    async fn connect(self: Arc<Self>, caller: TcpStream, address: SocketAddr) {
        let mut is_delayed = self.delay.only.is_none_or(|only| only == self.node);
        let (from, shown_as) = match &self.callers {
            Callers::Processes => {
                let relay = Arc::clone(&self);
                let from = async move {
                    let found = relay.lookups.clone().spawn_blocking(move || relay.process_with_end(address));
                    found.await.unwrap_or(Origin::Gone)
                };
                (from.boxed(), None)
            }
            Callers::Addresses(callers) => {
                // Reject unknown source addresses, as the node itself would.
                let Some(caller) = callers.get(&address.ip()) else { return };
                is_delayed |= self.delay.only == Some(caller.node);
                (future::ready(Origin::Node(caller.node)).boxed(), Some(caller.shown_as))
            }
        };
        let mut wire = Wire {
            from: from.shared(),
            to: self.node,
            cuts: self.cuts.clone(),
            delay: if is_delayed { self.delay.each_way } else { Duration::ZERO },
            is_back: false,
        };
        wire.mended(0).await;
        let Ok(target) = self.call(shown_as).await else {
            // The target node is unreachable, so reset the caller's connection to make the port appear
            // closed.
            let _ = caller.set_zero_linger();
            return;
        };
        // Disable Nagle's algorithm, which would delay each of the nodes' small messages.
        let _ = caller.set_nodelay(true);
        let _ = target.set_nodelay(true);
        let (from_caller, to_caller) = caller.into_split();
        let (from_target, to_target) = target.into_split();
        // Find out in advance which node opened this connection. Otherwise cutting a link would trigger the
        // lookups for all connections at once. On a busy machine that takes a second or more, and it also
        // stalls the healthy links. Sleep first, so that short-lived connections end before their lookup
        // starts. While a node is down, there are hundreds of such connections per second.
        let from = wire.from.clone();
        let look_up = async {
            tokio::time::sleep(LOOK_UP_AFTER).await;
            from.await;
            std::future::pending().await
        };
        let carry = future::join(
            wire.clone().carry(from_caller, to_target),
            Wire { is_back: true, ..wire }.carry(from_target, to_caller),
        );
        tokio::select! {
            _ = carry => {}
            () = look_up => {}
        }
    }

    async fn call(&self, shown_as: Option<IpAddr>) -> io::Result<TcpStream> {
        let socket = TcpSocket::new_v4()?;
        if let Some(address) = shown_as {
            socket.bind((address, 0).into())?;
        }
        socket.connect(self.target).await
    }

    /// Finds out which node, if any, has connected to this relay from the source address `end`.
    fn process_with_end(&self, end: SocketAddr) -> Origin {
        /// The inode number that the kernel reports for a socket that no process owns any more.
        const NO_INODE: u64 = 0;
        let socket = net::socket_of_connection(std::process::id(), end, self.address).ok().flatten();
        let Some(socket) = socket.filter(|&socket| socket != NO_INODE) else { return Origin::Gone };
        let processes = self.processes.lock().expect("no thread panics while holding it").clone();
        let node = processes.into_iter().find(|&(pid, _)| process::has_socket(pid, socket));
        node.map_or(Origin::Stranger, |(_, node)| Origin::Node(node))
    }
}

/// The process that opened a connection.
#[derive(Clone, Copy, Debug)]
enum Origin {
    Node(usize),
    /// A client or an operator.
    Stranger,
    /// The connection was closed before the relay could look up which process had opened it. Any node may
    /// have opened it.
    Gone,
}

/// One connection through a relay.
#[derive(Clone)]
struct Wire {
    from: Shared<BoxFuture<'static, Origin>>,
    to: usize,
    cuts: watch::Receiver<Cuts>,
    /// Whether this is the return direction, which carries the data that `to` sends.
    is_back: bool,
    delay: Duration,
}

impl Wire {
    /// Waits until this connection may carry a packet of `len` bytes, which is when none of the current
    /// network faults blocks it.
    async fn mended(&mut self, len: usize) {
        let is_unaffected =
            |cuts: &Cuts| cuts.is_empty() && (len <= SMALL_LEN_MAX || cuts.small_only.is_empty());
        if is_unaffected(&self.cuts.borrow()) {
            return;
        }
        let from = self.from.clone().await;
        let to = self.to;
        let is_back = self.is_back;
        let is_whole = |cuts: &Cuts| match from {
            Origin::Node(from) if is_back => !cuts.separate(to, from, len),
            Origin::Node(from) => !cuts.separate(from, to, len),
            Origin::Stranger => true,
            Origin::Gone => cuts.is_empty() && !cuts.drops(to, len),
        };
        if self.cuts.wait_for(is_whole).await.is_err() {
            // The cluster was dropped, and this task is about to be aborted.
            std::future::pending().await
        }
    }

    /// Forwards data in one direction until the sender closes or the receiver fails.
    async fn carry(self, from: OwnedReadHalf, to: OwnedWriteHalf) {
        if self.delay.is_zero() {
            return self.forward(from, to).await;
        }
        let (near, far) = tokio::io::duplex(BUFFER_LEN);
        let _ = tokio::join!(delayed(from, near, self.delay), self.forward(far, to));
    }

    async fn forward(mut self, mut from: impl AsyncRead + Unpin, mut to: OwnedWriteHalf) {
        let mut buffer = vec![0; BUFFER_LEN];
        loop {
            let read = from.read(&mut buffer).await;
            // Wait while the link is cut. Do so even at the end of the stream, because the receiver must not
            // see the connection close during a cut.
            self.mended(*read.as_ref().unwrap_or(&0)).await;
            match read {
                Ok(len) if len > 0 && to.write_all(&buffer[..len]).await.is_ok() => {}
                _ => break,
            }
        }
        let _ = to.shutdown().await;
    }
}

/// Forwards each piece of data once `delay` has passed since it arrived. The function keeps reading while
/// earlier pieces wait, so their delays do not add up.
async fn delayed(mut from: OwnedReadHalf, mut to: DuplexStream, delay: Duration) -> io::Result<()> {
    // Use a timerfd, because tokio's timers have a resolution of only a millisecond.
    let timer = TimerFd::new(ClockId::CLOCK_MONOTONIC, TimerFlags::TFD_NONBLOCK | TimerFlags::TFD_CLOEXEC)?;
    let mut expirations = pipe::Receiver::from_owned_fd_unchecked(timer.as_fd().try_clone_to_owned()?)?;
    let (arrivals, mut in_flight) = mpsc::channel(IN_FLIGHT_MAX);
    let receive = async move {
        let mut buffer = vec![0; BUFFER_LEN];
        while let Ok(len @ 1..) = from.read(&mut buffer).await
            && arrivals.send((Instant::now() + delay, buffer[..len].to_vec())).await.is_ok()
        {}
        Ok(())
    };
    let send = async move {
        while let Some((due_at, data)) = in_flight.recv().await {
            let left: Duration = due_at - Instant::now();
            if !left.is_zero() {
                timer.set(Expiration::OneShot(left.into()), TimerSetTimeFlags::empty())?;
                expirations.read_u64().await?;
            }
            to.write_all(&data).await?;
        }
        Ok(())
    };
    future::try_join(receive, send).await.map(drop)
}

#[cfg(test)]
mod tests {
    use std::process as this;

    use tokio::time;

    use super::*;

    /// Time limit for data that should arrive.
    const TIMEOUT: Duration = Duration::from_secs(10);

    /// How long a test waits before it concludes that no data will arrive.
    const SILENCE: Duration = Duration::from_millis(200);

    /// Opens a connection through a relay, and returns both ends. This process acts as both the caller (node
    /// 0) and the target (node 1).
    async fn connection(
        wires: &mut RelayNetwork,
        callers: Callers,
        from: Option<IpAddr>,
    ) -> (TcpStream, TcpStream) {
        let address = net::free_endpoint();
        let target = net::free_endpoint();
        let listener = TcpListener::bind(target).await.unwrap();
        wires.lead_to(1, address, target, callers).unwrap();
        let socket = TcpSocket::new_v4().unwrap();
        if let Some(from) = from {
            socket.bind((from, 0).into()).unwrap();
        }
        let near = socket.connect(address).await.unwrap();
        let (far, _) = time::timeout(TIMEOUT, listener.accept()).await.unwrap().unwrap();
        (near, far)
    }

    async fn receive(stream: &mut TcpStream) -> u8 {
        time::timeout(TIMEOUT, stream.read_u8()).await.expect("it arrives").unwrap()
    }

    async fn assert_silent_until_mended(cut: impl Fn(bool), near: &mut TcpStream, far: &mut TcpStream) {
        cut(true);
        near.write_u8(1).await.unwrap();
        far.write_u8(2).await.unwrap();
        time::timeout(SILENCE, far.read_u8()).await.expect_err("a byte came over a cut wire");
        time::timeout(SILENCE, near.read_u8()).await.expect_err("a byte came over a cut wire");
        cut(false);
        assert_eq!(
            (receive(far).await, receive(near).await),
            (1, 2),
            "data sent during the cut arrives late"
        );
    }

    #[tokio::test]
    async fn a_caller_known_by_its_process_is_cut_off_whichever_end_it_is() {
        let mut wires = RelayNetwork::default();
        wires.note_process(0, i32::try_from(this::id()).unwrap());
        let (mut near, mut far) = connection(&mut wires, Callers::Processes, None).await;
        for node in [0, 1] {
            assert_silent_until_mended(|is_cut| wires.cut_off(node, is_cut), &mut near, &mut far).await;
        }
        let both_ways = |drops| (0..2).for_each(|from| wires.drop_packets(from, 1 - from, drops));
        assert_silent_until_mended(both_ways, &mut near, &mut far).await;
        wires.drop_packets(1, 0, true);
        // Data from node 0 must still reach node 1, although the opposite direction and the links to nodes 2
        // and 3 are cut.
        wires.cut_off(2, true);
        wires.drop_packets(0, 3, true);
        near.write_u8(3).await.unwrap();
        assert_eq!(receive(&mut far).await, 3);
    }

    #[tokio::test]
    async fn a_relay_replaces_the_source_address_of_a_caller_known_by_its_address() {
        let port = net::free_endpoint().port();
        let own = net::free_address(port);
        let shown_as = net::free_address(port);
        let callers =
            Callers::Addresses([(own.into(), Caller { node: 0, shown_as: shown_as.into() })].into());
        let mut wires = RelayNetwork::default();
        let (mut near, mut far) = connection(&mut wires, callers, Some(own.into())).await;
        assert_eq!(far.peer_addr().unwrap().ip(), shown_as);
        assert_silent_until_mended(|is_cut| wires.cut_off(0, is_cut), &mut near, &mut far).await;
    }

    #[tokio::test]
    async fn a_client_is_not_cut_off_and_a_close_comes_through() {
        let mut wires = RelayNetwork::default();
        let (mut near, mut far) = connection(&mut wires, Callers::Processes, None).await;
        wires.cut_off(1, true);
        near.write_u8(1).await.unwrap();
        assert_eq!(receive(&mut far).await, 1);
        near.shutdown().await.unwrap();
        let end = time::timeout(TIMEOUT, far.read_u8()).await.expect("the close arrives");
        assert_eq!(end.unwrap_err().kind(), io::ErrorKind::UnexpectedEof);
    }
}
