//! Connections between machines: mutual TLS, or plain text within one machine.
//!
//! Everything that uses the port of a node passes through here: gRPC, the peer streams for entries and
//! proposals, and the heartbeats of the liveness thread. Each message costs one write, and is not delayed by
//! Nagle's algorithm.
//!
//! A connection is accepted on one thread, and then served on another thread that has a different tokio
//! runtime. While it moves between the two, it is held as a [`Parked`] value.

use std::fmt;
use std::io::{self, IoSlice};
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use hyper_util::rt::TokioIo;
use pki::tls::{Secured, Tls, node_name};
use socket2::{SockRef, TcpKeepalive};
use tokio::io::{AsyncBufReadExt, AsyncRead, AsyncWrite, AsyncWriteExt, ReadBuf};
use tokio_rustls::TlsStream;
use tokio_util::either::Either;
use tonic::codegen::Service;
use tonic::codegen::http::Uri;
use tonic::transport::{Channel, Endpoint};

use crate::net::access::{Caller, CertificateName};
use crate::net::connection_limits::Permit;
use crate::net::host_names;
use crate::os::{StdTcpStream, TcpStream};

/// How long a connection may be idle before TCP sends a keepalive probe, and the interval between probes. It
/// must be a whole number of seconds.
const KEEP_ALIVE: Duration = Duration::from_secs(1);

/// How the connections of this process are protected.
#[derive(Clone, Debug)]
pub enum Transport {
    /// No protection. Only for connections within one machine.
    PlainText,
    /// Connections use mutual TLS.
    Tls(Arc<Tls>),
}

impl Transport {
    /// Connects to a node. With TLS, its certificate must be that of the node with this id, or of any node if
    /// `id` is `None`.
    pub(crate) async fn connect(&self, address: &str, id: Option<u64>) -> io::Result<Stream> {
        self.connect_after(&[], address, id).await
    }

    /// Like `Self::connect`, but first sends `prefix` in plain text.
    ///
    /// # Errors
    ///
    /// Fails if the connection or the handshake fails.
    pub async fn connect_after(&self, prefix: &[u8], address: &str, id: Option<u64>) -> io::Result<Stream> {
        let addresses = host_names::addresses_of(address).await?;
        let mut stream = connect_tcp(&addresses).await?;
        stream.set_nodelay(true)?;
        stream.write_all(prefix).await?;
        Ok(match self {
            Self::PlainText => Stream::from(stream),
            Self::Tls(tls) => Stream::secured(tls.connect(Socket(Some(stream)), node_name(id)).await?).0,
        })
    }

    /// Returns a gRPC channel to a node. The channel connects lazily, when it is first needed. See
    /// `Self::connect`.
    pub fn channel(&self, endpoint: &Endpoint, address: &str, id: Option<u64>) -> Channel {
        endpoint.connect_with_connector_lazy(self.connector(address, id))
    }

    /// Opens the connections of a gRPC client. See `Self::connect`.
    pub fn connector(
        &self,
        address: &str,
        id: Option<u64>,
    ) -> impl Service<Uri, Response = TokioIo<Stream>, Error = io::Error, Future: Send> + Send + use<> {
        let transport = self.clone();
        let address = address.to_owned();
        tower::service_fn(move |_| {
            let transport = transport.clone();
            let address = address.clone();
            async move { transport.connect(&address, id).await.map(TokioIo::new) }
        })
    }

    /// Identifies the caller of a connection.
    ///
    /// # Errors
    ///
    /// Fails if the handshake fails, or the certificate is not accepted.
    #[cfg_attr(test, expect(private_interfaces, reason = "the simulator has its own stream"))]
    pub async fn accept(&self, stream: TcpStream) -> io::Result<(Stream, Caller)> {
        let remote = stream.peer_addr()?;
        let local = stream.local_addr()?;
        keep_alive(&stream)?;
        Ok(match self {
            Self::PlainText => (Stream::from(stream), Caller::in_plain_text(remote)),
            Self::Tls(tls) => {
                let (stream, name) = Stream::secured(tls.accept(Socket(Some(stream))).await?);
                (stream, Caller::with_certificate(name, remote, local))
            }
        })
    }
}

/// Opens a TCP connection. Starts a new connection attempt every 100 ms, in parallel with the earlier ones,
/// until an attempt completes or ten have been started. A single attempt is not enough, because the kernel
/// retransmits a lost SYN only after a second. After a network outage, that may be too late to renew a
/// service lease.
async fn connect_tcp(addresses: &[SocketAddr]) -> io::Result<TcpStream> {
    const ATTEMPTS: u32 = 10;
    const INTERVAL: Duration = Duration::from_millis(100);

    let attempt = |number| async move {
        if number > 0 {
            tokio::time::sleep(INTERVAL * number).await;
        }
        TcpStream::connect(addresses).await
    };
    futures::future::select_all((0..ATTEMPTS).map(|number| Box::pin(attempt(number)))).await.0
}

/// Lets TCP notice that the other end is gone, even on an idle connection.
fn keep_alive(stream: &TcpStream) -> io::Result<()> {
    let keep_alive = TcpKeepalive::new().with_time(KEEP_ALIVE).with_interval(KEEP_ALIVE);
    SockRef::from(stream).set_tcp_keepalive(&keep_alive)
}

/// Whether `error` only means that the remote end has closed the connection, as happens in a port scan.
pub(super) fn has_left(error: &io::Error) -> bool {
    use io::ErrorKind::{BrokenPipe, ConnectionReset, UnexpectedEof};
    matches!(error.kind(), BrokenPipe | ConnectionReset | UnexpectedEof)
}

/// One connection.
pub struct Stream {
    /// The socket, either in plain text or wrapped in TLS.
    io: Either<Socket, Box<TlsStream<Socket>>>,
    /// Futures that resolve when the peer's certificate is revoked: one for the reading task, and one for the
    /// writing task. Both are `None` without TLS.
    revoked: Box<[Option<Revoked>; 2]>,
    permit: Option<Permit>,
}

type Revoked = Pin<Box<dyn Future<Output = ()> + Send + Sync>>;

/// The indexes into `Stream::revoked` for the reading task and the writing task.
const READS: usize = 0;
const WRITES: usize = 1;

impl fmt::Debug for Stream {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Stream").field("permit", &self.permit).finish_non_exhaustive()
    }
}

impl From<TcpStream> for Stream {
    /// A connection in plain text.
    fn from(stream: TcpStream) -> Self {
        Self { io: Either::Left(Socket(Some(stream))), revoked: Box::default(), permit: None }
    }
}

impl Stream {
    fn secured(secured: Secured<Socket>) -> (Self, CertificateName) {
        let Secured { stream, peer, certificate } = secured;
        let revoked = [certificate.clone(), certificate].map(|certificate| {
            let revoked: Revoked = Box::pin(certificate.revoked());
            Some(revoked)
        });
        (Self { io: Either::Right(Box::new(stream)), revoked: Box::new(revoked), permit: None }, peer)
    }

    /// Stores `permit` in the stream, so that the connection counts against the connection limits until it is
    /// dropped.
    #[must_use]
    pub fn at(self, permit: Permit) -> Self {
        Self { permit: Some(permit), ..self }
    }

    fn socket(&mut self) -> &mut Socket {
        match &mut self.io {
            Either::Left(socket) => socket,
            Either::Right(stream) => stream.get_mut().0,
        }
    }

    /// Sets socket options so that the kernel closes this connection if the other end is gone, or does not
    /// acknowledge sent data within `timeout`.
    ///
    /// # Errors
    ///
    /// Fails if the socket refuses the options.
    pub fn expect_answers_within(&mut self, timeout: Duration) -> io::Result<()> {
        let stream = self.socket().0.as_ref().ok_or(io::ErrorKind::NotConnected)?;
        SockRef::from(stream).set_tcp_user_timeout(Some(timeout))?;
        keep_alive(stream)
    }

    /// Waits for the first byte, and leaves it in the stream. Returns `None` if the other end sends nothing.
    pub(crate) async fn first_byte(&mut self) -> io::Result<Option<u8>> {
        match &mut self.io {
            Either::Left(Socket(stream)) => {
                let mut first = [0];
                let stream = stream.as_ref().ok_or(io::ErrorKind::NotConnected)?;
                Ok((stream.peek(&mut first).await? == 1).then_some(first[0]))
            }
            Either::Right(stream) => Ok(stream.fill_buf().await?.first().copied()),
        }
    }

    /// Closes this connection if the certificate of the other end was revoked. `task` is [`READS`] or
    /// [`WRITES`].
    fn check_revoked(&mut self, task: usize, cx: &mut Context<'_>) -> io::Result<()> {
        let revoked = &mut self.revoked[task];
        if revoked.as_mut().is_none_or(|revoked| revoked.as_mut().poll(cx).is_pending()) {
            return Ok(());
        }
        *revoked = None;
        self.socket().0 = None;
        let why = "the certificate of the other end was revoked";
        Err(io::Error::new(io::ErrorKind::PermissionDenied, why))
    }

    /// Deregisters this connection from the current tokio runtime.
    pub(crate) fn park(mut self) -> io::Result<Parked> {
        let socket = self.socket().0.take().ok_or(io::ErrorKind::NotConnected)?.into_std()?;
        Ok(Parked { stream: self, socket })
    }
}

/// A connection that is not registered with any tokio runtime.
#[derive(Debug)]
pub struct Parked {
    stream: Stream,
    socket: StdTcpStream,
}

impl Parked {
    /// Continues the connection on the current runtime.
    ///
    /// # Errors
    ///
    /// Fails if the socket cannot be registered with the runtime.
    pub fn resume(self) -> io::Result<Stream> {
        let Self { mut stream, socket } = self;
        stream.socket().0 = Some(TcpStream::from_std(socket)?);
        Ok(stream)
    }
}

/// An accepted connection, and its caller.
pub type Arrival = (Parked, Caller);

/// A TCP stream that can move to another tokio runtime. The inner value is `None` during such a move, and
/// after the connection was closed because the peer's certificate was revoked.
#[derive(Debug)]
struct Socket(Option<TcpStream>);

impl Socket {
    fn poll<T>(
        &mut self,
        poll: impl FnOnce(Pin<&mut TcpStream>) -> Poll<io::Result<T>>,
    ) -> Poll<io::Result<T>> {
        match &mut self.0 {
            Some(stream) => poll(Pin::new(stream)),
            None => Poll::Ready(Err(io::ErrorKind::NotConnected.into())),
        }
    }
}

impl AsyncRead for Socket {
    fn poll_read(self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        self.get_mut().poll(|stream| stream.poll_read(cx, buf))
    }
}

impl AsyncWrite for Socket {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        self.get_mut().poll(|stream| stream.poll_write(cx, buf))
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.get_mut().poll(|stream| stream.poll_flush(cx))
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.get_mut().poll(|stream| stream.poll_shutdown(cx))
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.get_mut().poll(|stream| stream.poll_write_vectored(cx, bufs))
    }

    fn is_write_vectored(&self) -> bool {
        true
    }
}

impl AsyncRead for Stream {
    fn poll_read(self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        this.check_revoked(READS, cx)?;
        Pin::new(&mut this.io).poll_read(cx, buf)
    }
}

impl AsyncWrite for Stream {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        let this = self.get_mut();
        this.check_revoked(WRITES, cx)?;
        Pin::new(&mut this.io).poll_write(cx, buf)
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        this.check_revoked(WRITES, cx)?;
        Pin::new(&mut this.io).poll_flush(cx)
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.get_mut().io).poll_shutdown(cx)
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let this = self.get_mut();
        this.check_revoked(WRITES, cx)?;
        Pin::new(&mut this.io).poll_write_vectored(cx, bufs)
    }

    fn is_write_vectored(&self) -> bool {
        true
    }
}
