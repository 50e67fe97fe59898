//! The gRPC listeners: the node's TCP port, and unix sockets for local callers. Peer streams use the same
//! port; the first byte distinguishes them from gRPC.
//!
//! All sockets have the same services. What a caller may do depends on its role: see
//! [`access`](crate::net::access).
//!
//! A new connection that sends nothing times out after a few seconds. Later, keepalive pings detect dead
//! connections.

use std::io;
use std::os::fd::AsFd;
use std::os::unix::fs::{FileTypeExt, PermissionsExt};
use std::path::Path;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use anyhow::{Context as _, bail, ensure};
use futures::{Stream, StreamExt};
use nix::sys::stat::{Mode, fchmod};
use nix::unistd::Group;
use pki::{Authority, join};
use support::error_chain::chain;
use support::tasks;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::{TcpListener, UnixListener, UnixStream};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};
use tokio::time::Sleep;
use tokio_stream::wrappers::{ReceiverStream, TcpListenerStream, UnixListenerStream};
use tonic::transport::Server;
use tonic::transport::server::Connected;
use tower::layer::util::{Identity, Stack};
use tracing::{debug, error, warn};

use super::authorize::Authorize;
use crate::net::access::{CALLS_MAX, Caller, Role};
use crate::net::connection_limits::{ConnectionLimits, Permit, check_reserve};
use crate::net::peer_stream::{HEARTBEATS_PREFACE, PREFACE};
use crate::net::transport::{self, Arrival, Transport, has_left};
use crate::net::{audit, hand_off};
use crate::os;

/// Backoff after a failed `accept`.
const ACCEPT_AGAIN_AFTER: Duration = Duration::from_millis(100);

/// Timeout for each step in setting up a connection: waiting for the first byte, the TLS handshake, and
/// waiting for the first byte after the handshake. It bounds how long an unauthenticated connection counts
/// against the connection limits.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);

/// The length in bytes of the preface of an HTTP/2 connection (RFC 9113, 3.4).
const PREFACE_LEN: usize = 24;

/// Timeout for receiving the preface.
const PREFACE_TIMEOUT: Duration = Duration::from_secs(10);

/// How often an idle connection is pinged.
const PING_INTERVAL: Duration = Duration::from_secs(5);

/// Timeout for a ping response. Long enough for a machine that is busy or swapping.
const PONG_TIMEOUT: Duration = Duration::from_secs(10);

/// The HTTP/2 flow-control window of a stream, in bytes. At this size, even the largest messages need only a
/// few round trips.
const STREAM_WINDOW: u32 = 128 * 1024;

/// The HTTP/2 flow-control window of a connection, in bytes. It is large so that the h2 crate does not
/// disconnect a fast sender of small messages. h2 counts `256 - len` bytes of overhead for each small unread
/// frame, and closes the connection if the total exceeds half of this window. In the worst case, a sender
/// fills `STREAM_WINDOW` with 5-byte messages, and is then blocked. The overhead is then 51 times
/// `STREAM_WINDOW`, and h2's limit is 64 times `STREAM_WINDOW`.
const CONNECTION_WINDOW: u32 = 128 * STREAM_WINDOW;

/// Capacity of each queue that passes accepted connections to their server. If a queue is full, the task that
/// handles a new connection waits for room.
const SORTED_MAX: usize = 128;

/// The `listen` backlog.
const BACKLOG: i32 = 128;

/// File mode of a unix socket: the user that runs this process and its group may use it.
const SOCKET_MODE: u32 = 0o660;

/// Maximum concurrent streams per connection: twice an SMB server's limit of outstanding requests.
const STREAMS_MAX: u32 = 8192;

/// A gRPC server builder with authorization, flow control and keepalive.
#[must_use]
pub fn server() -> Server<Stack<Authorize, Identity>> {
    Server::builder()
        .max_concurrent_streams(STREAMS_MAX)
        .initial_stream_window_size(STREAM_WINDOW)
        .initial_connection_window_size(CONNECTION_WINDOW)
        .http2_keepalive_interval(Some(PING_INTERVAL))
        .http2_keepalive_timeout(Some(PONG_TIMEOUT))
        .layer(Authorize)
}

/// Like [`server`], but with a low limit on concurrent streams. It serves the
/// [outsiders](Caller::is_outsider): operators, viewers, and SMB servers on other machines. The limit must be
/// enforced by HTTP/2, not by the gRPC service. If the service refused the excess calls, each error response
/// would stay in memory until the caller read it.
#[must_use]
pub fn server_for_outsiders() -> Server<Stack<Authorize, Identity>> {
    server().max_concurrent_streams(u32::from(CALLS_MAX))
}

/// The maximum number of connections to one unix socket. The limit keeps file descriptors free for
/// connections from peers. Connections beyond the limit have to wait.
const AT_SOCKET_MAX: usize = 256;

/// The endless stream of connections to a unix socket, for a gRPC server. All callers get `role`.
pub fn incoming(
    listener: UnixListener,
    role: Role,
) -> impl Stream<Item = io::Result<Connection<UnixStream>>> {
    let limits = Arc::new(Semaphore::new(AT_SOCKET_MAX));
    accepted(UnixListenerStream::new(listener), "an SMB server").then(move |stream| {
        let limits = Arc::clone(&limits);
        async move {
            let credentials = stream.peer_cred()?;
            let process = credentials.pid().and_then(|process| u32::try_from(process).ok());
            // Treat pid 0 as unknown. The kernel reports it if the caller is in a PID namespace that this
            // process cannot see.
            let process = process.filter(|process| *process != 0);
            let caller = Caller::at_unix_socket(role, credentials.uid(), process);
            let permit = match Arc::clone(&limits).try_acquire_owned() {
                Ok(permit) => permit,
                Err(_) => {
                    warn!(%caller, "unix socket is at its limit of {AT_SOCKET_MAX} connections; delaying a new one");
                    limits.acquire_owned().await.map_err(io::Error::other)?
                }
            };
            Ok(Connection { _permit: Some(permit), ..Connection::new(stream, caller) })
        }
    })
}

/// The connections to the node's port, demultiplexed by protocol.
#[derive(Debug)]
pub struct Sorted {
    /// gRPC connections. [`calls`] prepares them for a gRPC server.
    pub calls: mpsc::Receiver<Arrival>,
    /// The gRPC connections of operators, viewers and remote SMB servers, for [`server_for_outsiders`].
    pub outside_calls: mpsc::Receiver<Arrival>,
    /// Peer streams for log entries and proposals.
    pub peer_streams: mpsc::Receiver<Arrival>,
    /// Peer streams for heartbeats.
    pub beats: mpsc::Receiver<Arrival>,
    /// The requests of machines that want to join.
    pub joins: mpsc::Receiver<join::Call>,
}

/// Prepares connections for a gRPC server.
pub fn calls(
    sorted: mpsc::Receiver<Arrival>,
) -> impl Stream<Item = io::Result<Connection<transport::Stream>>> {
    ReceiverStream::new(sorted).map(|(stream, caller)| Ok(Connection::new(stream.resume()?, caller)))
}

/// Accepts connections to the node's port until [`Sorted::calls`] is dropped. The accept loop runs on its own
/// thread, so that a peer can open a heartbeat stream even while this node is busy. If this node runs a
/// `clusterd` process, the parameter `clusterd` is the path of the unix socket through which connections are
/// passed to that process.
///
/// # Errors
///
/// Fails if the thread cannot be started.
pub fn sorted(
    listener: std::net::TcpListener,
    transport: Transport,
    clusterd: Option<Arc<Path>>,
) -> io::Result<Sorted> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let listener = {
        let _runtime = runtime.enter();
        TcpListener::from_std(listener)?
    };
    let streams = TcpListenerStream::new(listener)
        .map(|stream| stream.and_then(|stream| check_reserve(&stream).map(|()| stream)));
    let (sorted, accept) = sort_all(streams, transport, clusterd);
    tasks::spawn_thread("listener", move || runtime.block_on(accept))?;
    Ok(sorted)
}

/// Creates the queues that [`sorted`] returns, and a task that accepts connections from `listener` and routes
/// each to the queue for its protocol.
pub(crate) fn sort_all<S: Into<os::TcpStream> + Send>(
    listener: impl Stream<Item = io::Result<S>> + Send,
    transport: Transport,
    clusterd: Option<Arc<Path>>,
) -> (Sorted, impl Future<Output = ()> + Send) {
    let (to_calls, calls) = mpsc::channel(SORTED_MAX);
    let (to_outside_calls, outside_calls) = mpsc::channel(SORTED_MAX);
    let (to_peer_streams, peer_streams) = mpsc::channel(SORTED_MAX);
    let (to_beats, beats) = mpsc::channel(SORTED_MAX);
    let (to_joins, joins) = mpsc::channel(SORTED_MAX);
    let queues = Queues {
        calls: to_calls,
        outside_calls: to_outside_calls,
        peer_streams: to_peer_streams,
        beats: to_beats,
        joins: to_joins,
        clusterd,
    };
    let accept = async move {
        let limits = ConnectionLimits::default();
        let mut accepted = std::pin::pin!(accepted(listener, "a peer or an operator"));
        loop {
            let stream = tokio::select! {
                Some(stream) = accepted.next() => stream,
                () = queues.calls.closed() => return,
            };
            let stream: os::TcpStream = stream.into();
            // Disable Nagle's algorithm, which would delay a small message by up to 40 ms. Skip a connection
            // that is already broken.
            let Ok(remote) = stream.set_nodelay(true).and_then(|()| stream.peer_addr()) else { continue };
            let permit = limits.admit(remote.ip());
            let transport = transport.clone();
            let queues = queues.clone();
            tasks::spawn_reader(async move {
                if let Err(error) = sort(stream, permit, &transport, queues).await
                    && !has_left(&error)
                {
                    audit::refused_connection(remote.ip().to_canonical(), &chain(&error));
                }
            });
        }
    };
    (Sorted { calls, outside_calls, peer_streams, beats, joins }, accept)
}

/// The queue for each kind of connection.
#[derive(Clone)]
struct Queues {
    calls: mpsc::Sender<Arrival>,
    outside_calls: mpsc::Sender<Arrival>,
    peer_streams: mpsc::Sender<Arrival>,
    beats: mpsc::Sender<Arrival>,
    joins: mpsc::Sender<join::Call>,
    clusterd: Option<Arc<Path>>,
}

/// Authenticates a connection, waits for its first byte, and routes it to its queue.
async fn sort(
    stream: os::TcpStream,
    permit: Permit,
    transport: &Transport,
    queues: Queues,
) -> io::Result<()> {
    let accepted = tokio::select! {
        accepted = authenticate(stream, transport, &queues) => accepted?,
        () = permit.lost() => {
            return Err(io::Error::other("too many unauthenticated connections; closed the oldest"));
        }
    };
    let Some((stream, caller)) = accepted else { return Ok(()) };
    let permit = permit.keep(caller.certificate())?;
    let mut stream = stream.at(permit);
    let Some(first) = within_handshake(stream.first_byte()).await? else { return Ok(()) };
    let queue = match first {
        byte if byte == PREFACE[0] || byte == HEARTBEATS_PREFACE[0] => {
            if !caller.may_open_peer_streams() {
                return Err(io::Error::other(format!(
                    "{caller} has opened a peer stream, which is only for nodes"
                )));
            }
            if byte == PREFACE[0] { queues.peer_streams } else { queues.beats }
        }
        _ if caller.is_outsider() => queues.outside_calls,
        _ => queues.calls,
    };
    // The send fails only if this node is shutting down.
    let _ = queue.send((stream.park()?, caller)).await;
    Ok(())
}

/// Performs the handshake. Returns `None` if the connection needs no further handling, because it was passed
/// to `clusterd` or was a join request.
async fn authenticate(
    stream: os::TcpStream,
    transport: &Transport,
    queues: &Queues,
) -> io::Result<Option<(transport::Stream, Caller)>> {
    let mut first = [0];
    if queues.clusterd.is_some() || matches!(transport, Transport::Tls(_)) {
        within_handshake(stream.peek(&mut first)).await?;
    }
    match (first, &queues.clusterd, transport) {
        // Ignore an error: if `clusterd` is not running, the connection is closed and the caller retries.
        ([hand_off::MARK], Some(clusterd), _) => _ = hand_off::pass(&stream, clusterd),
        ([join::MARK], _, Transport::Tls(tls)) => {
            let remote = stream.peer_addr()?.ip().to_canonical();
            let refused = |why: &str| audit::refused_connection(remote, &why);
            let served = join::serve(stream, Authority::beside(tls.dir()), &queues.joins, refused);
            tokio::time::timeout(join::TIMEOUT, served).await??;
        }
        _ => return within_handshake(transport.accept(stream)).await.map(Some),
    }
    Ok(None)
}

async fn within_handshake<T>(step: impl Future<Output = io::Result<T>>) -> io::Result<T> {
    tokio::time::timeout(HANDSHAKE_TIMEOUT, step).await.unwrap_or(Err(io::ErrorKind::TimedOut.into()))
}

/// Returns the stream of connections that `listener` accepts. `of_whom` is the description of the callers to
/// use in log messages.
///
/// If `accept` fails, logs the error and pauses before the next attempt. Otherwise tonic would retry in a
/// busy loop, without any message, when file descriptors run out.
fn accepted<S: Send>(
    listener: impl Stream<Item = io::Result<S>> + Send,
    of_whom: &'static str,
) -> impl Stream<Item = S> + Send {
    listener.filter_map(move |accepted| async move {
        match accepted {
            Ok(stream) => return Some(stream),
            Err(error) => error!(%error, "cannot accept a connection from {of_whom}"),
        }
        tokio::time::sleep(ACCEPT_AGAIN_AFTER).await;
        None
    })
}

/// A gRPC connection with a timeout for the HTTP/2 preface.
#[derive(Debug)]
pub struct Connection<S> {
    stream: S,
    /// The deadline for the HTTP/2 preface, or `None` once the preface has been received.
    silence: Option<Silence>,
    caller: Caller,
    /// Counts this connection against the limit of its unix socket. This is `None` for TCP, where the stream
    /// carries its own [`Permit`].
    _permit: Option<OwnedSemaphorePermit>,
}

#[derive(Debug)]
struct Silence {
    ends: Pin<Box<Sleep>>,
    bytes_missing: usize,
}

impl<S> Connection<S> {
    fn new(stream: S, caller: Caller) -> Self {
        let ends = Box::pin(tokio::time::sleep(PREFACE_TIMEOUT));
        let silence = Some(Silence { ends, bytes_missing: PREFACE_LEN });
        Self { stream, silence, caller, _permit: None }
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for Connection<S> {
    fn poll_read(self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        if let Some(silence) = &mut this.silence
            && silence.ends.as_mut().poll(cx).is_ready()
        {
            return Poll::Ready(Err(io::ErrorKind::TimedOut.into()));
        }
        let before = buf.filled().len();
        ready!(Pin::new(&mut this.stream).poll_read(cx, buf))?;
        let read = buf.filled().len() - before;
        this.silence.take_if(|silence| {
            silence.bytes_missing = silence.bytes_missing.saturating_sub(read);
            silence.bytes_missing == 0
        });
        Poll::Ready(Ok(()))
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for Connection<S> {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.get_mut().stream).poll_write(cx, buf)
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.get_mut().stream).poll_flush(cx)
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.get_mut().stream).poll_shutdown(cx)
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.get_mut().stream).poll_write_vectored(cx, bufs)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }
}

impl<S> Connected for Connection<S> {
    type ConnectInfo = Caller;

    fn connect_info(&self) -> Caller {
        self.caller.clone()
    }
}

/// The group that may use the operator socket, in addition to root.
const OPERATORS: &str = "holdfast";

/// The error message for a failed system call on `path`.
fn cannot(operation: &str, path: &Path) -> String {
    format!("cannot {operation} {}", path.display())
}

/// Listens on the operator socket, which root and the group `holdfast` may use. Creates its directory if
/// necessary.
///
/// # Errors
///
/// See [`at_socket`].
pub fn for_operators(path: &Path) -> anyhow::Result<UnixListener> {
    if let Some(dir) = path.parent() {
        std::fs::create_dir_all(dir).context(cannot("create the directory of", path))?;
    }
    let listener = at_socket("operator_socket", path)?;
    match Group::from_name(OPERATORS) {
        Ok(Some(group)) => {
            // A failure of `chown` is only a warning, because an unprivileged user can assign a file only to
            // one of that user's own groups.
            if let Err(error) = std::os::unix::fs::chown(path, None, Some(group.gid.as_raw())) {
                warn!(%error, path = %path.display(), "failed to give group {OPERATORS} access to the operator socket");
            }
        }
        Ok(None) | Err(_) => {
            debug!("group {OPERATORS} does not exist; only root can use the operator socket")
        }
    }
    Ok(listener)
}

/// Listens on a unix socket that this process's user and group may use. Replaces a stale socket. `setting`
/// names the configuration key in errors.
///
/// # Errors
///
/// Fails if another process listens on it, or if the socket cannot be created.
pub fn at_socket(setting: &str, path: &Path) -> anyhow::Result<UnixListener> {
    let creating = || cannot("create a socket at", path);
    let listening = || cannot("listen on", path);
    remove_stale(setting, path)?;
    let socket =
        socket2::Socket::new(socket2::Domain::UNIX, socket2::Type::STREAM, None).with_context(creating)?;
    // Set the mode before `bind` creates the socket file. Otherwise another user could connect before the
    // mode is set.
    let mode = Mode::from_bits_truncate(SOCKET_MODE);
    fchmod(socket.as_fd(), mode).with_context(creating)?;
    let address = socket2::SockAddr::unix(path).with_context(creating)?;
    socket.bind(&address).with_context(creating)?;
    // Set the mode again, because `bind` applies the umask, which may have removed permissions.
    std::fs::set_permissions(path, PermissionsExt::from_mode(SOCKET_MODE))
        .context(cannot("set the permissions of", path))?;
    socket.listen(BACKLOG).with_context(listening)?;
    socket.set_nonblocking(true).with_context(listening)?;
    UnixListener::from_std(socket.into()).with_context(listening)
}

/// Removes a socket on which no process listens.
fn remove_stale(setting: &str, path: &Path) -> anyhow::Result<()> {
    let found = match std::fs::symlink_metadata(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        found => found.context(cannot("inspect", path))?,
    };
    let file = path.display();
    ensure!(
        found.file_type().is_socket(),
        "{file} exists and is not a socket: move it away, or choose another [node] {setting}"
    );
    match std::os::unix::net::UnixStream::connect(path) {
        Err(error) if error.kind() == io::ErrorKind::ConnectionRefused => {
            std::fs::remove_file(path).context(cannot("remove", path))
        }
        Err(error) => Err(error).context(cannot("connect to", path)),
        Ok(_) => bail!(
            "another process listens on {file}: is another holdfast running? Set a different [node] {setting}"
        ),
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt, duplex};
    use tokio::net::TcpStream;

    use super::*;

    #[tokio::test]
    async fn a_stale_socket_is_replaced_and_a_socket_in_use_is_not() {
        let dir = tempfile::tempdir().expect("a directory");
        let path = dir.path().join("handles.sock");
        drop(at_socket("handle_socket", &path).expect("it is free"));
        assert!(path.exists(), "it is left behind");
        let living = at_socket("handle_socket", &path).expect("the socket is stale");
        let error = at_socket("handle_socket", &path).expect_err("the socket is in use");
        assert!(error.to_string().starts_with("another process listens"), "{error}");
        assert!(UnixStream::connect(&path).await.is_ok(), "the first is still there");
        drop(living);
    }

    #[tokio::test]
    async fn a_regular_file_at_the_path_of_a_socket_is_not_removed() {
        let dir = tempfile::tempdir().expect("a directory");
        let path = dir.path().join("precious");
        std::fs::write(&path, "data").expect("a file");
        let error = at_socket("handle_socket", &path).expect_err("it is in the way");
        assert!(error.to_string().contains("is not a socket"), "{error}");
        assert_eq!(std::fs::read(&path).expect("it is there"), b"data");
        let error = at_socket("handle_socket", &path.join("below")).expect_err("no directory");
        assert!(error.is::<io::Error>(), "{error}");
    }

    #[tokio::test]
    async fn peer_streams_and_grpc_are_distinguished_without_losing_a_byte() {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").expect("a free port");
        listener.set_nonblocking(true).expect("a socket");
        let address = listener.local_addr().expect("an address");
        let Sorted { calls, mut peer_streams, mut beats, .. } =
            sorted(listener, Transport::PlainText, None).expect("a thread");
        let mut calls = std::pin::pin!(super::calls(calls));
        let mut silent = TcpStream::connect(address).await.expect("it listens");
        let mut caller = TcpStream::connect(address).await.expect("it listens");
        for (preface, peer_streams) in [(PREFACE, &mut peer_streams), (HEARTBEATS_PREFACE, &mut beats)] {
            let mut peer = TcpStream::connect(address).await.expect("it listens");
            peer.write_all(&preface).await.expect("sent");
            let (peer_stream, _) = peer_streams.recv().await.expect("a peer stream");
            let mut begins = [0; PREFACE.len()];
            peer_stream.resume().expect("open").read_exact(&mut begins).await.expect("bytes");
            assert_eq!(begins, preface);
        }

        caller.write_all(b"PRI").await.expect("sent");
        let mut call = calls.next().await.expect("a call").expect("it is open");
        let mut beginning = [0; 3];
        call.read_exact(&mut beginning).await.expect("bytes");
        assert_eq!(&beginning, b"PRI");

        // The connection `silent` has sent nothing so far, and did not hold up the other connections. Check
        // that it still reaches the right queue once it sends its first byte.
        silent.write_all(b"H").await.expect("sent");
        peer_streams.recv().await.expect("a peer stream");
    }

    #[tokio::test(start_paused = true)]
    async fn a_connection_without_a_preface_is_closed() {
        let (mut client, server) = duplex(1024);
        let mut connection = Connection::new(server, Caller::at_unix_socket(Role::SmbServer, 0, None));
        client.write_all(&[0; PREFACE_LEN - 1]).await.expect("the connection is open");
        let mut read = [0; 1024];
        assert_eq!(connection.read(&mut read).await.expect("bytes"), PREFACE_LEN - 1);
        let error = connection.read(&mut read).await.expect_err("nothing more comes");
        assert_eq!(error.kind(), io::ErrorKind::TimedOut);
    }

    #[tokio::test(start_paused = true)]
    async fn a_connection_may_be_idle_after_its_preface() {
        let (mut client, server) = duplex(1024);
        let mut connection = Connection::new(server, Caller::at_unix_socket(Role::SmbServer, 0, None));
        client.write_all(&[0; PREFACE_LEN]).await.expect("the connection is open");
        let mut read = [0; 1024];
        assert_eq!(connection.read(&mut read).await.expect("bytes"), PREFACE_LEN);
        tokio::time::sleep(10 * PREFACE_TIMEOUT).await;
        client.write_all(b"more").await.expect("the connection is open");
        assert_eq!(connection.read(&mut read).await.expect("bytes"), 4);
    }
}
