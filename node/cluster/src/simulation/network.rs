//! The simulated network, which models the TCP connections in each machine's kernel.
//!
//! Bytes are delayed, but arrive in order. If a link is cut or loses a packet, the packet is retransmitted
//! after a pause that doubles each time. If the peer stays unreachable, the connection fails after the
//! timeout that the node has set (TCP_USER_TIMEOUT). Each end detects this timeout independently. If the
//! peer's socket no longer exists, the peer's machine resets the connection as soon as that machine is
//! reachable.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::future::poll_fn;
use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::os::fd::{AsFd, BorrowedFd};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use parking_lot::Mutex;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use socket2::{Domain, Socket, Type};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::sync::mpsc;
use tokio_stream::wrappers::UnboundedReceiverStream;

use super::os::Machine;
use crate::net::transport::Stream;
use crate::os::real;

/// The TCP port on which every simulated node listens.
const PORT: u16 = 4400;

/// The simulated TCP window: the maximum number of bytes that may be in transit, or received but not yet
/// read.
const WINDOW: usize = 256 * 1024;

/// The size of the largest packet that can pass a link with a misconfigured MTU. The simulator treats each
/// write as one packet.
const SMALL_LEN_MAX: usize = 1450;

/// The initial retransmission timeouts of TCP, for a data packet and for a connection request.
const SEND_AGAIN_AFTER_MS: u64 = 200;
const CONNECT_AGAIN_AFTER: Duration = Duration::from_secs(1);

/// How long a connection without its own timeout survives while the peer is unreachable. This models ten
/// keepalive probes, one per second.
const SILENCE_MAX: Duration = Duration::from_secs(11);

/// How often the timeout of a connection is checked. Reading the timeout takes a system call.
const SILENCE_CHECK_INTERVAL_MS: u64 = 50;

/// The address of a node.
pub(super) fn address(node: u64) -> SocketAddr {
    let last = u8::try_from(node).expect("a few nodes");
    SocketAddr::new(Ipv4Addr::new(127, 0, 0, last).into(), PORT)
}

/// The node at an address.
fn node_at(address: SocketAddr) -> u64 {
    match address.ip() {
        IpAddr::V4(ip) => ip.octets()[3].into(),
        IpAddr::V6(_) => panic!("simulated nodes have only IPv4 addresses"),
    }
}

/// The network path from one node to another, in one direction.
#[derive(Clone, Copy, Debug)]
pub(super) struct Link {
    /// Whether the link drops all packets.
    pub(super) is_cut: bool,
    /// How long a packet takes at most, in milliseconds.
    pub(super) delay_max_ms: u64,
    /// How many of a hundred packets are lost.
    pub(super) lost_percent: u32,
    /// Whether the link drops every packet that is larger than [`SMALL_LEN_MAX`] bytes.
    pub(super) drops_large: bool,
}

impl Link {
    /// A link without faults.
    pub(super) const SOUND: Self =
        Self { is_cut: false, delay_max_ms: 2, lost_percent: 0, drops_large: false };

    /// A link on which nothing arrives.
    pub(super) const CUT: Self = Self { is_cut: true, ..Self::SOUND };
}

/// The network. Cheap to clone.
#[derive(Clone, Debug)]
pub(super) struct Network(Arc<Mutex<State>>);

#[derive(Debug)]
struct State {
    now_ms: u64,
    random: StdRng,
    /// The links whose quality has been set, by sender and receiver. All other links have no faults.
    links: BTreeMap<(u64, u64), Link>,
    /// The machines without power.
    off: BTreeSet<u64>,
    listeners: BTreeMap<SocketAddr, mpsc::UnboundedSender<io::Result<TcpStream>>>,
    connections: BTreeMap<u64, [End; 2]>,
    opened: u64,
}

/// One end of a connection, with the state that the kernel of that machine keeps for it.
#[derive(Debug)]
struct End {
    node: u64,
    /// Whether a process still has this end open, and the kernel has not aborted the connection.
    is_open: bool,
    /// Bytes that were not read yet.
    received: VecDeque<u8>,
    /// Set once the connection has ended. The inner value is the error, or `None` after an orderly close.
    ended: Option<Option<io::ErrorKind>>,
    /// The packets that are in transit to this end, in order.
    coming: VecDeque<Packet>,
    /// The time at which the first packet in `coming` will be retransmitted. `pause_ms` is the current
    /// backoff between retransmissions.
    again_at_ms: u64,
    pause_ms: u64,
    /// The last time at which the other end was reachable.
    reached_at_ms: u64,
    /// A real socket that only stores the options which the node sets. It is never connected.
    options: Arc<Socket>,
    reader: Option<Waker>,
    writer: Option<Waker>,
}

#[derive(Debug)]
struct Packet {
    due_ms: u64,
    /// The payload, or `None` for the FIN that ends the stream.
    bytes: Option<Vec<u8>>,
}

impl End {
    fn new(node: u64, now_ms: u64) -> Self {
        Self {
            node,
            is_open: true,
            received: VecDeque::new(),
            ended: None,
            coming: VecDeque::new(),
            again_at_ms: 0,
            pause_ms: 0,
            reached_at_ms: now_ms,
            options: Arc::new(Socket::new(Domain::IPV4, Type::STREAM, None).expect("a socket")),
            reader: None,
            writer: None,
        }
    }

    fn silence_max_ms(&self) -> u64 {
        let set = self.options.tcp_user_timeout().expect("it is a socket of TCP");
        u64::try_from(set.unwrap_or(SILENCE_MAX).as_millis()).expect("a short time")
    }

    fn end(&mut self, how: Option<io::ErrorKind>, woken: &mut Vec<Waker>) {
        self.ended.get_or_insert(how);
        if how.is_some() {
            self.is_open = false;
            self.coming.clear();
        }
        self.wake(woken);
    }

    fn wake(&mut self, woken: &mut Vec<Waker>) {
        woken.extend(self.reader.take());
        woken.extend(self.writer.take());
    }

    /// How many bytes the other end may still send.
    fn window(&self) -> usize {
        let coming: usize = self.coming.iter().filter_map(|packet| packet.bytes.as_ref()).map(Vec::len).sum();
        WINDOW.saturating_sub(coming + self.received.len())
    }
}

impl State {
    fn link(&self, from: u64, to: u64) -> Link {
        let link = self.links.get(&(from, to)).copied().unwrap_or(Link::SOUND);
        Link { is_cut: link.is_cut || self.off.contains(&from) || self.off.contains(&to), ..link }
    }

    /// Whether a packet gets through now.
    fn gets_through(&mut self, from: u64, to: u64) -> bool {
        let link = self.link(from, to);
        !link.is_cut && self.random.random_range(0..100) >= link.lost_percent
    }

    fn delay_ms(&mut self, from: u64, to: u64) -> u64 {
        let longest = self.link(from, to).delay_max_ms;
        self.random.random_range(longest.div_ceil(2)..=longest)
    }

    /// Delivers the packets that are due at one end of a connection, and handles losses and timeouts.
    fn deliver(&mut self, [end, other]: [&mut End; 2], woken: &mut Vec<Waker>) {
        while let Some(Packet { due_ms, bytes }) = end.coming.front()
            && (*due_ms).max(end.again_at_ms) <= self.now_ms
        {
            let is_large = bytes.as_ref().is_some_and(|bytes| bytes.len() > SMALL_LEN_MAX);
            if is_large && self.link(other.node, end.node).drops_large {
                end.again_at_ms = self.now_ms + SEND_AGAIN_AFTER_MS;
                if self.now_ms - due_ms >= other.silence_max_ms() {
                    end.coming.clear();
                    other.end(Some(io::ErrorKind::TimedOut), woken);
                }
                break;
            }
            if !self.gets_through(other.node, end.node) {
                end.pause_ms = (2 * end.pause_ms).max(SEND_AGAIN_AFTER_MS);
                end.again_at_ms = self.now_ms + end.pause_ms;
                break;
            }
            end.pause_ms = 0;
            let packet = end.coming.pop_front().and_then(|packet| packet.bytes);
            match packet {
                _ if !end.is_open => end.coming.clear(),
                Some(bytes) => {
                    end.received.extend(bytes);
                    end.wake(woken);
                }
                None => end.end(None, woken),
            }
        }
        if !end.is_open || end.ended.is_some() {
            return;
        }
        let is_cut = self.link(end.node, other.node).is_cut || self.link(other.node, end.node).is_cut;
        if is_cut {
            let silent_ms = self.now_ms - end.reached_at_ms;
            if silent_ms.is_multiple_of(SILENCE_CHECK_INTERVAL_MS) && silent_ms >= end.silence_max_ms() {
                end.end(Some(io::ErrorKind::TimedOut), woken);
            }
        } else if !other.is_open && end.coming.is_empty() {
            end.end(Some(io::ErrorKind::ConnectionReset), woken);
        } else {
            end.reached_at_ms = self.now_ms;
        }
    }
}

impl Network {
    pub(super) fn new(seed: u64) -> Self {
        Self(Arc::new(Mutex::new(State {
            now_ms: 0,
            random: StdRng::seed_from_u64(seed),
            links: BTreeMap::new(),
            off: BTreeSet::new(),
            listeners: BTreeMap::new(),
            connections: BTreeMap::new(),
            opened: 0,
        })))
    }

    /// Sets the quality of the link for each pair of sender and receiver.
    pub(super) fn set_links(&self, links: &[(u64, u64)], link: Link) {
        self.0.lock().links.extend(links.iter().map(|ends| (*ends, link)));
    }

    /// Switches a machine on or off. A machine that loses power drops its connections without notifying its
    /// peers.
    pub(super) fn set_power(&self, node: u64, is_on: bool) {
        let mut state = self.0.lock();
        if is_on {
            state.off.remove(&node);
            return;
        }
        state.off.insert(node);
        for end in state.connections.values_mut().flatten().filter(|end| end.node == node) {
            end.is_open = false;
            end.coming.clear();
        }
    }

    /// Ends all faults of links.
    pub(super) fn repair(&self) {
        self.0.lock().links.clear();
    }

    /// Delivers everything that has arrived by now.
    pub(super) fn advance(&self, now_ms: u64) {
        let mut woken = Vec::new();
        {
            let mut state = self.0.lock();
            state.now_ms = now_ms;
            let mut connections = std::mem::take(&mut state.connections);
            for [one, other] in connections.values_mut() {
                state.deliver([one, other], &mut woken);
                state.deliver([other, one], &mut woken);
            }
            connections.retain(|_, ends| ends.iter().any(|end| end.is_open || !end.coming.is_empty()));
            state.connections = connections;
        }
        // Wake the tasks after releasing the lock, because a task may end here and drop its connections.
        woken.into_iter().for_each(Waker::wake);
    }

    /// Listens at the address of a node, until the listener is dropped.
    pub(super) fn listen(&self, node: u64) -> UnboundedReceiverStream<io::Result<TcpStream>> {
        let (accepted, connections) = mpsc::unbounded_channel();
        self.0.lock().listeners.insert(address(node), accepted);
        UnboundedReceiverStream::new(connections)
    }

    /// Opens a connection. Returns `None` if a packet of the handshake is lost.
    fn try_connect(&self, from: u64, to: SocketAddr) -> Option<io::Result<TcpStream>> {
        let mut state = self.0.lock();
        let node = node_at(to);
        if !state.gets_through(from, node) || !state.gets_through(node, from) {
            return None;
        }
        let Some(listener) = state.listeners.get(&to).filter(|listener| !listener.is_closed()).cloned()
        else {
            return Some(Err(io::ErrorKind::ConnectionRefused.into()));
        };
        state.opened += 1;
        let connection = state.opened;
        let ends = [from, node].map(|node| End::new(node, state.now_ms));
        let stream = |end: usize| {
            let options = Arc::clone(&ends[end].options);
            let addresses = [address(ends[end].node), address(ends[1 - end].node)];
            TcpStream::Simulated(Box::new(SimulatedStream {
                network: self.clone(),
                connection,
                end,
                options,
                addresses,
            }))
        };
        let caller = stream(0);
        let called = stream(1);
        state.connections.insert(connection, ends);
        drop(state);
        // The send fails if the listening process has just ended. Dropping the stream then closes the
        // connection.
        let _ = listener.send(Ok(called));
        Some(Ok(caller))
    }

    async fn connect(&self, from: u64, to: SocketAddr) -> io::Result<TcpStream> {
        let mut pause = CONNECT_AGAIN_AFTER;
        loop {
            let round_trip = {
                let mut state = self.0.lock();
                state.delay_ms(from, node_at(to)) + state.delay_ms(node_at(to), from)
            };
            tokio::time::sleep(Duration::from_millis(round_trip)).await;
            if let Some(result) = self.try_connect(from, to) {
                return result;
            }
            tokio::time::sleep(pause).await;
            pause *= 2;
        }
    }
}

/// A TCP connection that a node uses. It is simulated if the calling code runs on a simulated node, and real
/// otherwise.
#[derive(Debug, derive_more::From)]
pub(crate) enum TcpStream {
    #[from]
    Real(real::TcpStream),
    Simulated(Box<SimulatedStream>),
}

/// A connection that is not registered with any tokio runtime.
#[derive(Debug)]
pub(crate) enum StdTcpStream {
    Real(real::StdTcpStream),
    Simulated(Box<SimulatedStream>),
}

/// A process's handle to one end of a simulated connection.
#[derive(Debug)]
pub(crate) struct SimulatedStream {
    network: Network,
    connection: u64,
    /// Which end this is: 0 for the side that connected, and 1 for the side that accepted.
    end: usize,
    options: Arc<Socket>,
    /// The local address, followed by the remote address.
    addresses: [SocketAddr; 2],
}

/// Lets tests that run outside the simulator use a real TCP connection as a `Stream`.
impl From<real::TcpStream> for Stream {
    fn from(stream: real::TcpStream) -> Self {
        TcpStream::from(stream).into()
    }
}

/// The subset of the methods of tokio's `TcpStream` that nodes use.
impl TcpStream {
    pub(crate) async fn connect(addresses: &[SocketAddr]) -> io::Result<Self> {
        match Machine::current() {
            Some(Machine { network, id, .. }) => network.connect(id, addresses[0]).await,
            None => real::TcpStream::connect(addresses).await.map(Self::Real),
        }
    }

    pub(crate) fn from_std(stream: StdTcpStream) -> io::Result<Self> {
        Ok(match stream {
            StdTcpStream::Real(stream) => Self::Real(real::TcpStream::from_std(stream)?),
            StdTcpStream::Simulated(stream) => Self::Simulated(stream),
        })
    }

    pub(crate) fn into_std(self) -> io::Result<StdTcpStream> {
        Ok(match self {
            Self::Real(stream) => StdTcpStream::Real(stream.into_std()?),
            Self::Simulated(stream) => StdTcpStream::Simulated(stream),
        })
    }

    pub(crate) fn set_nodelay(&self, nodelay: bool) -> io::Result<()> {
        match self {
            Self::Real(stream) => stream.set_nodelay(nodelay),
            Self::Simulated(stream) => stream.options.set_tcp_nodelay(nodelay),
        }
    }

    pub(crate) fn local_addr(&self) -> io::Result<SocketAddr> {
        match self {
            Self::Real(stream) => stream.local_addr(),
            Self::Simulated(stream) => Ok(stream.addresses[0]),
        }
    }

    pub(crate) fn peer_addr(&self) -> io::Result<SocketAddr> {
        match self {
            Self::Real(stream) => stream.peer_addr(),
            Self::Simulated(stream) => Ok(stream.addresses[1]),
        }
    }

    pub(crate) async fn peek(&self, buffer: &mut [u8]) -> io::Result<usize> {
        match self {
            Self::Real(stream) => stream.peek(buffer).await,
            Self::Simulated(stream) => {
                poll_fn(|cx| stream.poll_received(cx, |received| copy(received, buffer))).await
            }
        }
    }
}

/// Copies received bytes without consuming them, and returns their number.
fn copy(received: &VecDeque<u8>, buffer: &mut [u8]) -> usize {
    for (place, byte) in buffer.iter_mut().zip(received) {
        *place = *byte;
    }
    buffer.len().min(received.len())
}

impl AsFd for TcpStream {
    /// The descriptor of a simulated stream carries no data, and is only good for setting socket options.
    fn as_fd(&self) -> BorrowedFd<'_> {
        match self {
            Self::Real(stream) => stream.as_fd(),
            Self::Simulated(stream) => stream.options.as_fd(),
        }
    }
}

impl SimulatedStream {
    /// Calls `look` once at least one byte has been received. Returns 0 at the end of the stream.
    fn poll_received(
        &self,
        cx: &mut Context<'_>,
        look: impl FnOnce(&mut VecDeque<u8>) -> usize,
    ) -> Poll<io::Result<usize>> {
        let mut state = self.network.0.lock();
        let Some(ends) = state.connections.get_mut(&self.connection) else { return Poll::Ready(Ok(0)) };
        let [end, other] = ends.get_disjoint_mut([self.end, 1 - self.end]).expect("there are two");
        if !end.received.is_empty() {
            let looked = look(&mut end.received);
            let writer = other.writer.take();
            drop(state);
            writer.into_iter().for_each(Waker::wake);
            return Poll::Ready(Ok(looked));
        }
        match end.ended {
            Some(None) => Poll::Ready(Ok(0)),
            Some(Some(error)) => Poll::Ready(Err(error.into())),
            None => {
                end.reader = Some(cx.waker().clone());
                Poll::Pending
            }
        }
    }

    fn poll_send(&self, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        let mut state = self.network.0.lock();
        let now_ms = state.now_ms;
        let Some(ends) = state.connections.get(&self.connection) else {
            return Poll::Ready(Err(io::ErrorKind::BrokenPipe.into()));
        };
        let from = ends[self.end].node;
        let to = ends[1 - self.end].node;
        let due_ms = now_ms + state.delay_ms(from, to);
        let ends = state.connections.get_mut(&self.connection).expect("it was just there");
        let [end, other] = ends.get_disjoint_mut([self.end, 1 - self.end]).expect("there are two");
        if let Some(Some(error)) = end.ended {
            return Poll::Ready(Err(error.into()));
        }
        let len = bytes.len().min(other.window());
        if len == 0 && !bytes.is_empty() {
            end.writer = Some(cx.waker().clone());
            return Poll::Pending;
        }
        other.coming.push_back(Packet { due_ms, bytes: Some(bytes[..len].to_vec()) });
        Poll::Ready(Ok(len))
    }

    /// Queues a FIN behind the data that was already written.
    fn send_end(&self, ends: &mut [End; 2], now_ms: u64) {
        let coming = &mut ends[1 - self.end].coming;
        let last_ms = coming.back().map_or(now_ms, |packet| packet.due_ms);
        coming.push_back(Packet { due_ms: last_ms.max(now_ms) + 1, bytes: None });
    }
}

impl Drop for SimulatedStream {
    /// Closes this end. Data that was already written is still delivered, as on a real socket.
    fn drop(&mut self) {
        let mut state = self.network.0.lock();
        let now_ms = state.now_ms;
        let Some(ends) = state.connections.get_mut(&self.connection) else { return };
        let was_open = std::mem::replace(&mut ends[self.end].is_open, false);
        if was_open {
            self.send_end(ends, now_ms);
        }
        let wakers = (ends[self.end].reader.take(), ends[self.end].writer.take());
        drop(state);
        drop(wakers);
    }
}

impl AsyncRead for TcpStream {
    fn poll_read(self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        match self.get_mut() {
            Self::Real(stream) => Pin::new(stream).poll_read(cx, buf),
            Self::Simulated(stream) => {
                let read = |received: &mut VecDeque<u8>| {
                    let (first, _) = received.as_slices();
                    let len = buf.remaining().min(first.len());
                    buf.put_slice(&first[..len]);
                    received.drain(..len);
                    len
                };
                stream.poll_received(cx, read).map_ok(drop)
            }
        }
    }
}

impl AsyncWrite for TcpStream {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        match self.get_mut() {
            Self::Real(stream) => Pin::new(stream).poll_write(cx, buf),
            Self::Simulated(stream) => stream.poll_send(cx, buf),
        }
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        match self.get_mut() {
            Self::Real(stream) => Pin::new(stream).poll_flush(cx),
            Self::Simulated(_) => Poll::Ready(Ok(())),
        }
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        match self.get_mut() {
            Self::Real(stream) => Pin::new(stream).poll_shutdown(cx),
            Self::Simulated(stream) => {
                let mut state = stream.network.0.lock();
                let now_ms = state.now_ms;
                if let Some(ends) = state.connections.get_mut(&stream.connection) {
                    stream.send_end(ends, now_ms);
                }
                Poll::Ready(Ok(()))
            }
        }
    }

    fn is_write_vectored(&self) -> bool {
        matches!(self, Self::Real(_))
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        match self.get_mut() {
            Self::Real(stream) => Pin::new(stream).poll_write_vectored(cx, bufs),
            Self::Simulated(stream) => {
                let bytes: Vec<u8> = bufs.iter().flat_map(|buf| buf.iter().copied()).collect();
                stream.poll_send(cx, &bytes)
            }
        }
    }
}
