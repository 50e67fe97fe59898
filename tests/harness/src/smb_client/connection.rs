//! One TCP connection to an SMB server. Requests are sent as fast as the server's credits allow, and
//! responses are matched by MessageId (MS-SMB2 3.2.4.1, 3.2.5.1).
//!
//! A separate task owns the socket; [`Connection`] is a handle to it. The TCP connection ends when the last
//! handle is dropped, at [`Connection::drop_now`], when the server closes it, or at the first malformed
//! message. In each case, all requests in flight fail with [`SmbError::Disconnected`].

use std::{
    collections::HashMap,
    io,
    net::SocketAddr,
    sync::{Arc, OnceLock},
    time::Duration,
};

use futures::StreamExt;
use tokio::{
    io::AsyncWriteExt,
    net::{
        TcpStream,
        tcp::{OwnedReadHalf, OwnedWriteHalf},
    },
    sync::{broadcast, mpsc, oneshot},
    time::{self, Instant},
};
use tokio_util::{
    bytes::{BufMut, Bytes, BytesMut},
    codec::{FramedRead, LengthDelimitedCodec},
    sync::CancellationToken,
};

use super::{
    error::{NtStatus, SmbError},
    types::Break,
    wire::{self, Request, Response},
};

/// Capacity of the queue of requests that are not yet encoded.
const QUEUED_REQUESTS_MAX: usize = 1024;

/// The connection stops encoding requests while this many bytes are waiting to be written to the socket.
const UNWRITTEN_BYTES_MAX: usize = 1 << 20;

/// The size of the largest message that the client accepts. It allows for 8 MiB of data, which is the largest
/// read that Samba offers, plus the headers.
const MESSAGE_LEN_MAX: usize = (8 << 20) + 1024;

/// How many unread break notifications are kept for a subscriber. Beyond this number, the oldest are dropped.
const UNREAD_BREAKS_MAX: usize = 1024;

/// A cloneable handle to the background task that owns a TCP connection to an SMB server.
#[derive(Clone, Debug)]
pub(super) struct Connection {
    pub(super) server: SocketAddr,
    /// The local address.
    pub(super) client: SocketAddr,
    request_timeout: Duration,
    requests: mpsc::Sender<Submitted>,
    breaks: broadcast::Sender<Break>,
    /// Cancelling this token stops the connection's background task, which closes the socket.
    dropped: CancellationToken,
    /// The reason why the connection ended. The connection's background task sets it before exiting.
    end_reason: Arc<OnceLock<String>>,
}

/// A request or a compound that is queued for the connection's background task, with a channel for each
/// response.
type Submitted = Vec<(Request, oneshot::Sender<Response>)>;

impl Connection {
    /// Connects to `server`. `request_timeout` is the time limit for connecting, and also for every later
    /// request.
    pub(super) async fn open(server: SocketAddr, request_timeout: Duration) -> Result<Self, SmbError> {
        let connect = async {
            let stream = TcpStream::connect(server).await?;
            stream.set_nodelay(true)?;
            io::Result::Ok((stream.local_addr()?, stream))
        };
        let (client, stream) = time::timeout(request_timeout, connect)
            .await
            .unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into()))
            .map_err(|source| SmbError::Connect { server, source })?;

        let (read_half, write_half) = stream.into_split();
        let (requests, submitted) = mpsc::channel(QUEUED_REQUESTS_MAX);
        let connection = Self {
            server,
            client,
            request_timeout,
            requests,
            breaks: broadcast::Sender::new(UNREAD_BREAKS_MAX),
            dropped: CancellationToken::new(),
            end_reason: Arc::default(),
        };
        let task = ConnectionTask {
            messages: FramedRead::new(read_half, transport_codec()),
            write_half,
            unwritten: BytesMut::new(),
            next_message_id: 0,
            // A new connection may send one request (MS-SMB2 3.2.4.1.2).
            credits: 1,
            short_of_credits: None,
            unanswered: HashMap::new(),
            breaks: connection.breaks.clone(),
            submitted,
        };
        tokio::spawn(task.run(connection.dropped.clone(), connection.end_reason.clone()));
        Ok(connection)
    }

    /// Sends a request and returns its final response, whatever its status.
    pub(super) async fn call(&self, request: Request) -> Result<Response, SmbError> {
        Ok(self.call_compound(vec![request]).await?.remove(0))
    }

    /// Sends related requests in one message, and returns the final response to each.
    pub(super) async fn call_compound(&self, requests: Vec<Request>) -> Result<Vec<Response>, SmbError> {
        let command = requests[0].command;
        let (replies, answers): (Vec<_>, Vec<_>) = requests.iter().map(|_| oneshot::channel()).unzip();
        let exchange = async {
            self.requests.send(requests.into_iter().zip(replies).collect()).await.ok()?;
            // A request that is sent just as the task ends stays in the channel, and is never answered.
            tokio::select! {
                biased;
                responses = futures::future::try_join_all(answers) => responses.ok(),
                () = self.requests.closed() => None,
            }
        };
        match time::timeout(self.request_timeout, exchange).await {
            Ok(Some(response)) => Ok(response),
            Ok(None) => {
                Err(SmbError::Disconnected { server: self.server, command, reason: self.end_reason() })
            }
            Err(_) => Err(SmbError::TimedOut { command, timeout: self.request_timeout }),
        }
    }

    /// Sends a request. Any status other than `STATUS_SUCCESS` is an error.
    pub(super) async fn call_ok(&self, request: Request) -> Result<Response, SmbError> {
        let command = request.command;
        let response = self.call(request).await?;
        match response.status {
            NtStatus::SUCCESS => Ok(response),
            status => Err(SmbError::Refused { command, status }),
        }
    }

    /// Subscribes to the oplock and lease breaks that arrive on this connection from now on.
    pub(super) fn breaks(&self) -> Breaks {
        Breaks { received: self.breaks.subscribe() }
    }

    /// Closes the socket at once without notice to the server, and returns when it is closed.
    pub(super) async fn drop_now(&self) {
        self.dropped.cancel();
        self.requests.closed().await;
    }

    /// Waits until the connection has ended, and returns the reason.
    pub(super) async fn ended(&self) -> String {
        self.requests.closed().await;
        self.end_reason()
    }

    fn end_reason(&self) -> String {
        self.end_reason.get().cloned().unwrap_or_else(|| "its task was stopped with the runtime".into())
    }
}

/// The break notifications of one connection.
#[derive(Debug)]
pub struct Breaks {
    received: broadcast::Receiver<Break>,
}

impl Breaks {
    /// The next notification, or `None` if none came within `timeout`.
    pub async fn next(&mut self, timeout: Duration) -> Option<Break> {
        let deadline = Instant::now() + timeout;
        loop {
            match time::timeout_at(deadline, self.received.recv()).await.ok()? {
                Ok(notification) => return Some(notification),
                Err(broadcast::error::RecvError::Lagged(_)) => {}
                Err(broadcast::error::RecvError::Closed) => return None,
            }
        }
    }
}

/// The state of one connection's background task. `submitted` must be the last field, so that it is dropped
/// after the socket. [`Connection::drop_now`] relies on this order: it waits for the `submitted` channel to
/// close, and then assumes that the socket is closed too.
struct ConnectionTask {
    messages: FramedRead<OwnedReadHalf, LengthDelimitedCodec>,
    write_half: OwnedWriteHalf,
    /// Encoded requests that were not yet written to the socket.
    unwritten: BytesMut,
    next_message_id: u64,
    /// Credits that the server has granted and that were not yet used.
    credits: u64,
    /// A request that is waiting for credits. Later requests queue behind it, so that their order is
    /// preserved.
    short_of_credits: Option<Submitted>,
    /// The reply channel of each request that still awaits its final response, keyed by `MessageId`. The map
    /// is bounded by the credits that the server grants.
    unanswered: HashMap<u64, oneshot::Sender<Response>>,
    breaks: broadcast::Sender<Break>,
    submitted: mpsc::Receiver<Submitted>,
}

impl ConnectionTask {
    async fn run(mut self, dropped: CancellationToken, end_reason: Arc<OnceLock<String>>) {
        let reason = loop {
            let may_take = self.short_of_credits.is_none() && self.unwritten.len() < UNWRITTEN_BYTES_MAX;
            tokio::select! {
                () = dropped.cancelled() => break "dropped by this client".to_owned(),
                message = self.messages.next() => match message {
                    Some(Ok(message)) => if let Err(problem) = self.receive(message.freeze()) {
                        break problem;
                    },
                    Some(Err(err)) => break format!("reading failed: {err}"),
                    None => break "closed by the server".to_owned(),
                },
                written = self.write_half.write_buf(&mut self.unwritten), if !self.unwritten.is_empty() => {
                    if let Err(err) = written {
                        break format!("writing failed: {err}");
                    }
                }
                submitted = self.submitted.recv(), if may_take => match submitted {
                    Some(submitted) => self.send(submitted),
                    None => break "no longer used by this client".to_owned(),
                },
            }
        };
        // Record why the connection ended. This must happen before `self` is dropped, because dropping `self`
        // wakes the callers of all pending requests, and they then read the reason.
        end_reason.set(reason).expect("a connection ends once");
    }

    /// Encodes a request, or keeps it until there are enough credits.
    fn send(&mut self, submitted: Submitted) {
        let charge: u64 = submitted.iter().map(|(request, _)| u64::from(request.credit_charge)).sum();
        if charge > self.credits {
            self.short_of_credits = Some(submitted);
            return;
        }
        self.credits -= charge;
        let (mut message, last) = (Vec::new(), submitted.len() - 1);
        for (at, (request, reply)) in submitted.into_iter().enumerate() {
            message.extend(request.encode(self.next_message_id, at > 0, at < last));
            self.unanswered.insert(self.next_message_id, reply);
            self.next_message_id += u64::from(request.credit_charge);
        }
        // The transport header is a zero byte followed by a 24-bit length (MS-SMB2 2.1).
        self.unwritten.put_u32(u32::try_from(message.len()).expect("no request has 4 GiB"));
        self.unwritten.put_slice(&message);
    }

    /// Handles a message from the server. An error ends the connection. An empty message is a keep-alive.
    fn receive(&mut self, mut message: Bytes) -> Result<(), String> {
        while !message.is_empty() {
            self.deliver(Response::parse(&mut message).map_err(|err| err.to_string())?)?;
        }
        Ok(())
    }

    fn deliver(&mut self, response: Response) -> Result<(), String> {
        if response.message_id == wire::UNSOLICITED_MESSAGE_ID {
            let notification = Break::decode(&response).map_err(|err| err.to_string())?;
            // Sending fails if nobody has subscribed to breaks, which is harmless.
            let _ = self.breaks.send(notification);
            return Ok(());
        }

        self.credits += u64::from(response.credits);
        if !response.is_interim {
            let id = response.message_id;
            let reply =
                self.unanswered.remove(&id).ok_or_else(|| format!("a response to unknown MessageId {id}"))?;
            // Ignore a send error, which only means that the caller has stopped waiting.
            let _ = reply.send(response);
        }
        if let Some(submitted) = self.short_of_credits.take() {
            self.send(submitted);
        }
        Ok(())
    }
}

/// Returns a codec that splits a TCP stream into SMB messages. Each message is preceded by a zero byte and a
/// three-byte length (MS-SMB2 2.1).
pub fn transport_codec() -> LengthDelimitedCodec {
    LengthDelimitedCodec::builder()
        .length_field_offset(1)
        .length_field_length(3)
        .num_skip(4)
        .max_frame_length(MESSAGE_LEN_MAX)
        .new_codec()
}

#[cfg(test)]
mod tests {
    use tokio::net::TcpListener;

    use super::*;
    use crate::{net, smb_client::Command};

    const TIMEOUT: Duration = Duration::from_millis(300);

    /// Connects to a fake server that waits for the first request and then sends `answer`. If `answer` is
    /// empty, the server stays silent.
    async fn connection_to_server_saying(answer: &'static [u8], timeout: Duration) -> Connection {
        let listener = TcpListener::bind(net::free_endpoint()).await.unwrap();
        let server = listener.local_addr().unwrap();
        tokio::spawn(async move {
            let (mut stream, _) = listener.accept().await.unwrap();
            stream.readable().await.unwrap();
            stream.write_all(answer).await.unwrap();
            runner::wait::until!(
                stream.try_read(&mut [0; 1024]).is_ok_and(|len| len == 0),
                "the close by the client"
            );
        });
        Connection {
            request_timeout: timeout,
            ..Connection::open(server, runner::wait::LIMIT).await.unwrap()
        }
    }

    #[tokio::test]
    async fn a_silent_server_times_out() {
        let connection = connection_to_server_saying(b"", TIMEOUT).await;
        let error = connection.call(wire::echo()).await.unwrap_err();
        assert!(matches!(error, SmbError::TimedOut { command: Command::Echo, timeout: TIMEOUT }), "{error}");
        // The first request has used up the connection's only credit, so the second request times out without
        // being sent.
        let error = connection.call(wire::echo()).await.unwrap_err();
        assert!(matches!(error, SmbError::TimedOut { .. }), "{error}");
        connection.drop_now().await;
        let error = connection.call(wire::echo()).await.unwrap_err();
        assert!(error.to_string().ends_with("dropped by this client"), "{error}");
    }

    #[tokio::test]
    async fn absurd_answers_end_the_connection_and_say_why() {
        let cases: [(&[u8], &str); 4] = [
            (b"\0\0\0\x04\xFFSMB", "packet header: ProtocolId"),
            (b"\0\0\0\x08\xFESMB\x40\0\0\0", "packet header: 8 bytes are too few"),
            (b"\0\xFF\xFF\xFF", "reading failed: frame size too big"),
            (b"\0\0\0\x02hi", "packet header: 2 bytes are too few"),
        ];
        for (answer, expected) in cases {
            let connection = connection_to_server_saying(answer, runner::wait::LIMIT).await;
            let error = connection.call(wire::echo()).await.unwrap_err();
            assert!(matches!(error, SmbError::Disconnected { .. }), "{error}");
            assert!(error.to_string().contains(expected), "{error}");
        }
    }
}
