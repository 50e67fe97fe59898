//! A TCP proxy that turns a test for one SMB server into a failover test. It distributes the connections of
//! the client over several nodes. In some modes it also kills or cuts off a node when the client closes a
//! connection.
//!
//! What must stay true:
//! - In the modes that kill a node, the node is dead *before* it can see that the client closed the
//!   connection. If the node saw the FIN, it would disconnect its durable opens in the normal way, and the
//!   test would prove nothing. For the same reason, the proxy never passes a close on to a node that was cut
//!   off.
//! - Before the proxy routes a new connection or forwards a client's data, it handles every connection that a
//!   client has already closed. Otherwise the client could reconnect to the old node, and its test would pass
//!   for the wrong reason. Or another client's request could reach a node that should already be dead. Even
//!   so, each test must check to which nodes its connections were routed ([`Proxy::log`]).

mod responses;

use std::{
    collections::{BTreeMap, BTreeSet},
    error::Error,
    fmt, io,
    net::SocketAddr,
    os::fd::{AsFd, OwnedFd},
    sync::{Arc, Mutex},
    time::Duration,
};

use clap::ValueEnum;
use futures::future::BoxFuture;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{
        TcpListener, TcpStream,
        tcp::{OwnedReadHalf, OwnedWriteHalf},
    },
    sync::Mutex as AsyncMutex,
    task::JoinSet,
    time,
};

use self::responses::Responses;
use harness::{net, smb_client::NtStatus};

/// How long the proxy waits for a node to accept a connection before it tries the next node.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);

/// Maximum number of bytes forwarded at once.
const BUFFER_LEN: usize = 64 << 10;

/// The mode of the proxy. It determines which node gets each connection, and which fault is injected when the
/// client closes a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Mode {
    /// Every connection goes to the first node. This mode causes no failover, and serves as a baseline for
    /// the others.
    Pin,
    /// Connections go to the nodes in rotation.
    #[value(name = "rr")]
    RoundRobin,
    /// Connections go to one node until the client closes one of them. From then on, new connections go to
    /// the next node. The old node keeps running.
    Switch,
    /// Like `Switch`, but the old node is killed.
    Kill,
    /// Every connection goes to the first node. When the client closes one, the process that served it is
    /// killed.
    KillChild,
    /// The first connection goes to the first node, all others to the second. The first node is killed when
    /// the client closes the first connection.
    #[value(name = "ksplit")]
    KillSplit,
    /// Like `switch`, but the old node is cut off from the other nodes. It keeps running.
    Partition,
}

/// The name of the mode on the command line.
impl fmt::Display for Mode {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let value = self.to_possible_value().expect("no mode is hidden");
        f.write_str(value.get_name())
    }
}

/// A fault that the proxy can inject into a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fault {
    /// SIGKILL of all processes of the node.
    Kill,
    /// SIGKILL of the process that serves one connection.
    KillChild {
        /// The source address of the connection, as the node sees it.
        peer: SocketAddr,
    },
    /// The node keeps running, but cannot reach the other nodes.
    CutOff,
}

/// Why a fault could not be injected.
pub type FaultError = Box<dyn Error + Send + Sync>;

/// A callback that injects a fault into the node with the given index. If the fault kills processes, the
/// callback completes only after all of them have ended.
pub type InjectFault = Box<dyn Fn(usize, Fault) -> BoxFuture<'static, Result<(), FaultError>> + Send + Sync>;

/// An event at the proxy. Connections are counted from 1, backends from 0.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Event {
    /// A connection was routed to a node.
    Routed {
        /// The connection.
        connection: usize,
        /// The node.
        backend: usize,
    },
    /// No node accepted the connection, and it was closed.
    Refused {
        /// The connection.
        connection: usize,
    },
    /// A node answered a tree connect.
    TreeConnect {
        /// The connection.
        connection: usize,
        /// The status of the node's response.
        status: NtStatus,
    },
    /// The client closed a connection.
    ClosedByClient {
        /// The connection.
        connection: usize,
    },
    /// The node closed or reset a connection that the client had not closed.
    ClosedByNode {
        /// The connection.
        connection: usize,
    },
    /// A fault was injected.
    Fault {
        /// The node.
        backend: usize,
        /// The fault.
        fault: Fault,
    },
    /// A fault could not be injected. No connection is routed after that.
    HarmFailed {
        /// The node.
        backend: usize,
        /// The error.
        problem: String,
    },
}

impl fmt::Display for Event {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Routed { connection, backend } => write!(f, "c{connection} -> backend {backend}"),
            Self::Refused { connection } => write!(f, "c{connection} -> nowhere: no backend accepts it"),
            Self::TreeConnect { connection, status } => write!(f, "c{connection} tree connect: {status}"),
            Self::ClosedByClient { connection } => write!(f, "c{connection} closed by the client"),
            Self::ClosedByNode { connection } => write!(f, "c{connection} closed by the node"),
            Self::Fault { backend, fault: Fault::Kill } => write!(f, "backend {backend} killed"),
            Self::Fault { backend, fault: Fault::KillChild { .. } } => {
                write!(f, "backend {backend}: the process of that connection killed")
            }
            Self::Fault { backend, fault: Fault::CutOff } => write!(f, "backend {backend} cut off"),
            Self::HarmFailed { backend, problem } => write!(f, "backend {backend} not failed: {problem}"),
        }
    }
}

/// All events at a proxy so far.
#[derive(Clone, Debug, Default)]
struct Log(Arc<Mutex<Vec<Event>>>);

impl Log {
    fn note(&self, event: Event) {
        self.0.lock().expect("no thread panics while holding it").push(event);
    }

    fn events(&self) -> Vec<Event> {
        self.0.lock().expect("no thread panics while holding it").clone()
    }
}

/// A running proxy. Dropping it closes all connections.
#[derive(Debug)]
pub struct Proxy {
    address: SocketAddr,
    log: Log,
    _task: JoinSet<()>,
}

impl Proxy {
    /// Starts a proxy in front of the nodes in `backends`. To inject a fault, the proxy calls `inject_fault`,
    /// for one node at a time. After `faults_max` faults, closing a connection no longer triggers a fault.
    ///
    /// # Panics
    /// If there are no backends.
    pub async fn start(
        mode: Mode,
        faults_max: usize,
        backends: Vec<SocketAddr>,
        inject_fault: InjectFault,
    ) -> io::Result<Self> {
        assert!(!backends.is_empty(), "a proxy needs a backend");
        let address = net::free_endpoint();
        let listener = TcpListener::bind(address).await?;
        let log = Log::default();
        let router = Router {
            mode,
            backends,
            inject_fault,
            faults_left: faults_max,
            broken: false,
            cut_off: BTreeSet::new(),
            current: 0,
            connections: 0,
            open: BTreeMap::new(),
            log: log.clone(),
        };
        let mut task = JoinSet::new();
        task.spawn(router.run(listener));
        Ok(Self { address, log, _task: task })
    }

    /// The address at which the proxy listens.
    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// All events so far.
    pub fn log(&self) -> Vec<Event> {
        self.log.events()
    }
}

/// A client connection that the proxy has routed to a node. It counts as open until the client closes it.
struct OpenConnection {
    backend: usize,
    /// The source address of the proxy's connection to the node.
    peer: SocketAddr,
    /// A duplicate of the socket to the client. The router uses it to detect the client's FIN before the
    /// connection's forwarding task (`Pump`) has read that far.
    client: OwnedFd,
    /// A copy of the socket to the node, used to detect that the serving process has exited.
    server: OwnedFd,
}

/// Decides to which node each connection goes, and when to inject a fault. A mutex serialises these
/// decisions, and stays locked while a fault is injected. The data itself is forwarded by one `Pump` per
/// connection.
struct Router {
    mode: Mode,
    backends: Vec<SocketAddr>,
    inject_fault: InjectFault,
    /// How many more faults the router may inject.
    faults_left: usize,
    /// Whether injecting a fault has failed. The test could then prove nothing, so all new connections are
    /// refused.
    broken: bool,
    /// The nodes that have been cut off. When a client closes its connection to one of these nodes, the proxy
    /// does not pass the close on.
    cut_off: BTreeSet<usize>,
    /// The node to try first for the next connection.
    current: usize,
    /// Number of accepted connections.
    connections: usize,
    open: BTreeMap<usize, OpenConnection>,
    log: Log,
}

impl Router {
    async fn run(self, listener: TcpListener) {
        let shared = Arc::new(AsyncMutex::new(self));
        let mut pumps = JoinSet::new();
        loop {
            // An error from accept(2) affects only one connection, so keep listening.
            let Ok((client, _)) = listener.accept().await else { continue };
            let mut router = shared.lock().await;
            router.act_on_unread_closes().await;
            if let Some((connection, backend, server)) = router.route(&client).await {
                let pump = Pump { connection, backend, router: Arc::clone(&shared), log: router.log.clone() };
                pumps.spawn(pump.run(client, server));
            }
        }
    }

    /// Handles every connection that the client has already closed, without waiting for the connection's
    /// forwarding task (`Pump`) to notice the close.
    async fn act_on_unread_closes(&mut self) {
        let closed: Vec<usize> = self
            .open
            .iter()
            .filter(|(_, open)| has_hung_up(&open.client))
            .map(|(&connection, _)| connection)
            .collect();
        for connection in closed {
            self.client_closed(connection).await;
        }
    }

    async fn client_closed(&mut self, connection: usize) {
        // The connection is no longer in `self.open` if its close was already handled, or if the server
        // process behind it was killed. There is then nothing to do.
        let Some(OpenConnection { backend, peer, .. }) = self.open.remove(&connection) else {
            return;
        };
        self.log.note(Event::ClosedByClient { connection });
        let fault = match self.mode {
            Mode::Pin | Mode::RoundRobin => None,
            Mode::Switch => {
                self.current = self.after(backend);
                None
            }
            Mode::KillSplit if connection > 1 => None,
            Mode::Kill | Mode::KillSplit => Some(Fault::Kill),
            Mode::KillChild => Some(Fault::KillChild { peer }),
            Mode::Partition => Some(Fault::CutOff),
        };
        // Connections to an isolated node stay open, and the client may close them later. That must not cause
        // another fault.
        if self.cut_off.contains(&backend) {
            return;
        }
        let Some(fault) = fault.filter(|_| self.faults_left > 0) else {
            return;
        };
        self.inject(backend, fault).await;
        if fault != (Fault::KillChild { peer }) {
            self.current = self.after(backend);
        }
    }

    async fn inject(&mut self, backend: usize, fault: Fault) {
        if let Err(err) = (self.inject_fault)(backend, fault).await {
            let problem = daemon::telemetry::chain(err.as_ref()).to_string();
            self.broken = true;
            self.log.note(Event::HarmFailed { backend, problem });
            return;
        }
        self.faults_left -= 1;
        self.log.note(Event::Fault { backend, fault });
        match fault {
            Fault::Kill => self.open.retain(|_, open| open.backend != backend),
            // The killed process may have served several connections, so forget every connection whose server
            // side is now closed.
            Fault::KillChild { .. } => self.open.retain(|_, open| !has_hung_up(&open.server)),
            Fault::CutOff => drop(self.cut_off.insert(backend)),
        }
    }

    /// Chooses a node for a new connection, and connects to it. Returns the connection's number, the node,
    /// and the socket to that node.
    async fn route(&mut self, client: &TcpStream) -> Option<(usize, usize, TcpStream)> {
        self.connections += 1;
        let connection = self.connections;
        let first = match self.mode {
            Mode::Pin | Mode::KillChild => 0,
            Mode::RoundRobin | Mode::Switch | Mode::Kill | Mode::Partition => self.current,
            Mode::KillSplit => usize::from(connection > 1) % self.backends.len(),
        };
        let Some((backend, upstream)) = self.connect(first).await else {
            self.log.note(Event::Refused { connection });
            return None;
        };
        let open = OpenConnection::new(backend, client, &upstream).ok()?;
        self.current = if self.mode == Mode::RoundRobin { self.after(backend) } else { backend };
        self.open.insert(connection, open);
        self.log.note(Event::Routed { connection, backend });
        Some((connection, backend, upstream))
    }

    /// Tries the nodes in order, starting with `first`, until one accepts the connection. `Pin` and
    /// `KillChild` try only `first`.
    async fn connect(&self, first: usize) -> Option<(usize, TcpStream)> {
        let candidates = match self.mode {
            _ if self.broken => 0,
            Mode::Pin | Mode::KillChild => 1,
            _ => self.backends.len(),
        };
        for backend in (first..first + candidates).map(|index| index % self.backends.len()) {
            let connect = TcpStream::connect(self.backends[backend]);
            if let Ok(Ok(upstream)) = time::timeout(CONNECT_TIMEOUT, connect).await {
                return Some((backend, upstream));
            }
        }
        None
    }

    fn after(&self, backend: usize) -> usize {
        (backend + 1) % self.backends.len()
    }
}

impl OpenConnection {
    fn new(backend: usize, client: &TcpStream, server: &TcpStream) -> io::Result<Self> {
        let peer = server.local_addr()?;
        let client = client.as_fd().try_clone_to_owned()?;
        let server = server.as_fd().try_clone_to_owned()?;
        Ok(Self { backend, peer, client, server })
    }
}

/// Forwards the data of one connection.
struct Pump {
    connection: usize,
    backend: usize,
    router: Arc<AsyncMutex<Router>>,
    log: Log,
}

impl Pump {
    /// Forwards data in both directions until both sides have closed.
    async fn run(self, client: TcpStream, server: TcpStream) {
        // Disable Nagle's algorithm, which would delay each of SMB's small requests and responses.
        let _ = client.set_nodelay(true);
        let _ = server.set_nodelay(true);
        let (from_client, to_client) = client.into_split();
        let (from_server, to_server) = server.into_split();
        tokio::join!(
            self.client_to_server(from_client, to_server),
            self.server_to_client(from_server, to_client)
        );
    }

    async fn client_to_server(&self, mut from_client: OwnedReadHalf, mut to_server: OwnedWriteHalf) {
        let mut buffer = vec![0; BUFFER_LEN];
        while let Ok(len @ 1..) = from_client.read(&mut buffer).await {
            self.router.lock().await.act_on_unread_closes().await;
            // A write error means that the server has closed the connection. Just stop forwarding, because
            // `server_to_client` passes the close on to the client.
            if to_server.write_all(&buffer[..len]).await.is_err() {
                break;
            }
        }
        let mut router = self.router.lock().await;
        router.client_closed(self.connection).await;
        if router.cut_off.contains(&self.backend) {
            // Forget the socket's write half, because dropping it would send a FIN to the isolated node.
            to_server.forget();
            return;
        }
        // Only now tell the node that the client has closed the connection. If the close triggers a kill, the
        // node must be dead before it can see the FIN.
        let _ = to_server.shutdown().await;
    }

    async fn server_to_client(&self, mut from_server: OwnedReadHalf, mut to_client: OwnedWriteHalf) {
        let mut buffer = vec![0; BUFFER_LEN];
        let mut responses = Responses::new();
        while let Ok(len @ 1..) = from_server.read(&mut buffer).await {
            for status in responses.read(&buffer[..len]) {
                self.log.note(Event::TreeConnect { connection: self.connection, status });
            }
            // Keep reading even if the client is gone. Closing this socket would reveal the disconnect to the
            // node.
            let _ = to_client.write_all(&buffer[..len]).await;
        }
        // The connection no longer counts as open if the client has closed it, or a fault has ended it.
        if self.router.lock().await.open.contains_key(&self.connection) {
            self.log.note(Event::ClosedByNode { connection: self.connection });
        }
        let _ = to_client.shutdown().await;
    }
}

/// Whether the peer of a socket has closed it, even if there is unread data before the close.
fn has_hung_up(socket: &OwnedFd) -> bool {
    // Ask for POLLRDHUP, with which Linux reports a half-closed connection. `nix` has no constant for this
    // flag. `poll` reports errors and full hang-ups without being asked.
    let hung_up = PollFlags::from_bits_retain(libc::POLLRDHUP);
    let mut fds = [PollFd::new(socket.as_fd(), hung_up)];
    poll(&mut fds, PollTimeout::ZERO) == Ok(1)
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicBool, Ordering};

    use super::*;

    /// A fake server that sends its node number to every client, so that a test can see where a connection
    /// was routed.
    struct Node {
        address: SocketAddr,
        task: tokio::task::JoinHandle<()>,
    }

    async fn node(number: u8) -> Node {
        let listener = TcpListener::bind(net::free_endpoint()).await.unwrap();
        let address = listener.local_addr().unwrap();
        let task = tokio::spawn(async move {
            let mut connections = JoinSet::new();
            loop {
                let (mut stream, _) = listener.accept().await.unwrap();
                connections.spawn(async move {
                    stream.write_all(&[number]).await.unwrap();
                    let mut rest = Vec::new();
                    let _ = stream.read_to_end(&mut rest).await;
                });
            }
        });
        Node { address, task }
    }

    async fn start(mode: Mode, faults_max: usize) -> (Proxy, Vec<SocketAddr>) {
        let nodes = [node(0).await, node(1).await, node(2).await];
        let addresses: Vec<SocketAddr> = nodes.iter().map(|node| node.address).collect();
        let inject_fault: InjectFault = Box::new(move |backend, fault| {
            let task = nodes[backend].task.abort_handle();
            let address = nodes[backend].address;
            Box::pin(async move {
                if fault == Fault::Kill {
                    task.abort();
                    // Wait until connections are really refused. The listening socket can outlive the aborted
                    // task for a moment, if another test has just forked a process that inherited it.
                    runner::wait::until!(TcpStream::connect(address).await.is_err(), "a refused connection");
                }
                Ok(())
            })
        });
        (Proxy::start(mode, faults_max, addresses.clone(), inject_fault).await.unwrap(), addresses)
    }

    fn said(proxy: &Proxy) -> Vec<String> {
        proxy.log().iter().map(Event::to_string).collect()
    }

    async fn connect(proxy: &Proxy) -> (TcpStream, u8) {
        let mut stream = TcpStream::connect(proxy.address()).await.unwrap();
        let number = stream.read_u8().await.unwrap();
        (stream, number)
    }

    // Close the connection with `shutdown`. Dropping the socket might not close it: if another test has just
    // forked a process, that process holds a copy of every socket for a moment.

    /// Sends some data and then closes the connection. This checks that the proxy notices a close even behind
    /// unread data. If the proxy had to read the data first, it could route the next connection before
    /// handling the close.
    async fn close_with_data(stream: &mut TcpStream) {
        stream.write_all(b"last words").await.unwrap();
        stream.shutdown().await.unwrap();
    }

    /// In `steps`, `+` opens a connection, and a digit closes the connection with that number. `path` lists
    /// the node to which each connection is routed, with `-` for a refused connection and `†` for a fault.
    #[tokio::test]
    async fn each_mode_routes_and_kills_as_it_says() {
        for (mode, faults_max, steps, path, dead) in [
            (Mode::Pin, usize::MAX, "+1+", "0×2", &[][..]),
            (Mode::RoundRobin, usize::MAX, "++++", "0 1 2 0", &[]),
            (Mode::Switch, usize::MAX, "++1+", "0×2 1", &[]),
            (Mode::Kill, usize::MAX, "+1+2+3+", "0 † 1 † 2 † -", &[0, 1, 2]),
            (Mode::Kill, 1, "+1+2+3+", "0 † 1×3", &[0]),
            (Mode::KillSplit, usize::MAX, "++2+1+", "0 1×2 † 1", &[0]),
            (Mode::KillChild, usize::MAX, "+1+", "0 † 0", &[]),
        ] {
            let (proxy, nodes) = start(mode, faults_max).await;
            let mut streams = Vec::new();
            for step in steps.chars() {
                if let Some(number) = step.to_digit(10) {
                    close_with_data(&mut streams[number as usize - 1]).await;
                    continue;
                }
                let mut stream = TcpStream::connect(proxy.address()).await.unwrap();
                let connection = streams.len() + 1;
                let event = match stream.read_u8().await {
                    Ok(node) => Event::Routed { connection, backend: node.into() },
                    Err(_) => Event::Refused { connection },
                };
                assert_eq!(proxy.log().last(), Some(&event), "{mode}");
                streams.push(stream);
            }
            assert_eq!(crate::conformance::Path(proxy.log()).to_string(), path, "{mode}");
            for (node, address) in nodes.into_iter().enumerate() {
                assert_eq!(TcpStream::connect(address).await.is_err(), dead.contains(&node), "{mode}");
            }
        }
    }

    #[tokio::test]
    async fn a_node_that_was_cut_off_lives_and_hears_of_no_close() {
        // Open two connections to the node that will be cut off, and keep both ends of each.
        let listener = TcpListener::bind(net::free_endpoint()).await.unwrap();
        let lost = listener.local_addr().unwrap();
        let other = node(1).await;
        let inject_fault: InjectFault = Box::new(|_, _| Box::pin(async { Ok(()) }));
        let proxy =
            Proxy::start(Mode::Partition, usize::MAX, vec![lost, other.address], inject_fault).await.unwrap();
        let mut clients = Vec::new();
        let mut at_the_node = Vec::new();
        for _ in 0..2 {
            clients.push(TcpStream::connect(proxy.address()).await.unwrap());
            at_the_node.push(listener.accept().await.unwrap().0);
        }
        // Keep the new connections open. Closing one would make the proxy cut off the second node too.
        let mut moved = Vec::new();
        for mut client in clients {
            close_with_data(&mut client).await;
            let (stream, number) = connect(&proxy).await;
            assert_eq!(number, 1);
            moved.push(stream);
        }
        for mut stream in at_the_node {
            let mut heard = [0; 10];
            stream.read_exact(&mut heard).await.unwrap();
            assert_eq!(&heard, b"last words");
            let end = time::timeout(Duration::from_millis(50), stream.read_u8()).await;
            assert!(end.is_err(), "the node has seen the close: {end:?}");
        }
        assert_eq!(said(&proxy).iter().filter(|event| event.ends_with("cut off")).count(), 1);
    }

    /// A client closes its connection to the first node, which makes the proxy kill that node. The client
    /// then sends data to a second node. The first node must be dead before the data arrives at the second.
    #[tokio::test]
    async fn no_data_is_forwarded_until_an_earlier_close_has_been_handled() {
        let first_node = node(0).await;
        let survivor = TcpListener::bind(net::free_endpoint()).await.unwrap();
        let is_dead = Arc::new(AtomicBool::new(false));
        let dies = Arc::clone(&is_dead);
        let inject_fault: InjectFault = Box::new(move |_, _| {
            let dies = Arc::clone(&dies);
            Box::pin(async move {
                runner::wait::let_pass("a slow kill", Duration::from_millis(50)).await;
                dies.store(true, Ordering::Relaxed);
                Ok(())
            })
        });
        let backends = vec![first_node.address, survivor.local_addr().unwrap()];
        let proxy = Proxy::start(Mode::KillSplit, usize::MAX, backends, inject_fault).await.unwrap();
        let (mut first, _) = connect(&proxy).await;
        let mut second = TcpStream::connect(proxy.address()).await.unwrap();
        let mut at_the_survivor = survivor.accept().await.unwrap().0;

        first.shutdown().await.unwrap();
        second.write_all(b"x").await.unwrap();

        assert_eq!(at_the_survivor.read_u8().await.unwrap(), b'x');
        assert!(is_dead.load(Ordering::Relaxed), "the first node is not dead yet");
    }

    #[tokio::test]
    async fn a_reset_by_the_node_is_logged_before_the_client_sees_it() {
        let listener = TcpListener::bind(net::free_endpoint()).await.unwrap();
        let inject_fault: InjectFault = Box::new(|_, _| Box::pin(async { Ok(()) }));
        let backends = vec![listener.local_addr().unwrap()];
        let proxy = Proxy::start(Mode::Pin, usize::MAX, backends, inject_fault).await.unwrap();
        let mut client = TcpStream::connect(proxy.address()).await.unwrap();
        let mut at_the_node = listener.accept().await.unwrap().0;
        client.write_all(b"x").await.unwrap();
        at_the_node.read_u8().await.unwrap();

        at_the_node.set_zero_linger().unwrap();
        drop(at_the_node);

        assert!(client.read_u8().await.is_err());
        assert_eq!(said(&proxy), ["c1 -> backend 0", "c1 closed by the node"]);
    }

    #[tokio::test]
    async fn nothing_is_routed_after_a_fault_that_could_not_be_injected() {
        let node = node(0).await;
        let inject_fault: InjectFault = Box::new(|_, _| Box::pin(async { Err("it is not there".into()) }));
        let proxy = Proxy::start(Mode::Kill, usize::MAX, vec![node.address], inject_fault).await.unwrap();
        let (stream, _) = connect(&proxy).await;
        stream.set_zero_linger().unwrap();
        drop(stream);
        let mut nobody = TcpStream::connect(proxy.address()).await.unwrap();
        assert!(nobody.read_u8().await.is_err());
        assert_eq!(
            said(&proxy)[2..],
            ["backend 0 not failed: it is not there", "c2 -> nowhere: no backend accepts it"]
        );
    }
}
