//! Reads requests from one `smbd` process, and sends the replies.
//!
//! A process sends one request at a time, so a connection is a plain loop. While a request is being decided,
//! the sidecar may ask for records ([`SmbdConnection::fetch`]). The process sends them before anything else.

use std::collections::BTreeSet;
use std::ffi::OsString;
use std::io::{self, Read, Write};
use std::net::{Ipv4Addr, Ipv6Addr};
use std::os::unix::ffi::OsStringExt;
use std::os::unix::net::UnixStream as StdUnixStream;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use anyhow::anyhow;
use shim_protocol::{Database, FrameBuffer, FrameError, Record, RecordKey, Reply, Request};
use statedb::{DurableFileId, FileKey, Instance, Millis};
use tokio::io::unix::AsyncFd;
use tokio::io::{AsyncWriteExt, Interest};
use tokio::net::UnixStream;

/// How long an `smbd` process may take to read one of its own records. Normally that takes microseconds. It
/// takes longer if the process is stopped, or if another process has locked the record and is waiting for the
/// cluster. After the timeout, the process reconnects and retries its request.
const PEER_TIMEOUT: Duration = Duration::from_secs(5);

/// How long a process may take to send its hello after it connects. The timeout is short, because the number
/// of concurrent handshakes is limited, so silent connections delay new ones.
const HELLO_TIMEOUT: Duration = Duration::from_secs(1);

/// How many bytes are read from the socket at a time. A typical request has about 1 KiB.
const READ_LEN: usize = 16 * 1024;

/// The maximum number of characters kept from each text in a hello, because these texts appear in the status.
const HELLO_TEXT_LEN_MAX: usize = 512;

/// The name of the process that closes disconnected opens when their time is up.
const SCAVENGER: &str = "smbd-scavenger";

/// Why a connection is closed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ConnectionError {
    /// The socket failed.
    #[error("the connection failed")]
    Io(#[from] io::Error),
    /// The process has sent an invalid frame or an unexpected message, or it has not sent anything before the
    /// timeout.
    #[error(transparent)]
    Protocol(anyhow::Error),
    /// The process cannot read its records. It has cancelled its request, and expects no reply.
    #[error("the smbd process cannot read its records and has cancelled its request")]
    Abandoned,
}

impl ConnectionError {
    /// Whether the process closed its connection before the sidecar could reply.
    pub(crate) fn is_broken_pipe(&self) -> bool {
        matches!(self, Self::Io(error) if error.kind() == io::ErrorKind::BrokenPipe)
    }
}

/// The first message of a process.
#[derive(Clone, Debug)]
pub(crate) struct Hello {
    /// The protocol version that the shim uses.
    pub protocol: u16,
    /// The instance of the SMB service to which the process belongs.
    pub instance: [u8; 16],
    /// The pid of the main process of `smbd`, according to the sender.
    pub main_process: u32,
    /// The sender's process id in its own PID namespace.
    pub pid: u32,
    /// The running version of Samba, or an empty string if it is unknown.
    pub samba_version: String,
    /// The absolute path of the process's `smb.conf`, or an empty path if it is unknown.
    pub smb_conf: PathBuf,
    /// The shim functions that Samba bypasses. This is normally empty.
    pub unbound_hooks: String,
    /// Describes how Samba's structures differ from what the shim expects for this version. This is normally
    /// empty.
    pub differences: String,
}

/// Formats a client's address. An IPv4-mapped address from a dual-stack socket, such as `::ffff:10.1.2.3`, is
/// shown as plain IPv4.
fn text_of_address(bytes: &[u8]) -> String {
    let v4 = <[u8; 4]>::try_from(bytes).map(|bytes| Ipv4Addr::from(bytes).to_string());
    let v6 = <[u8; 16]>::try_from(bytes).map(|bytes| Ipv6Addr::from(bytes).to_canonical().to_string());
    v4.or(v6).unwrap_or_default()
}

/// The sidecar's end of the connection to one `smbd` process.
#[derive(Debug)]
pub(crate) struct SmbdConnection {
    socket: Socket,
    received: FrameBuffer,
    pid: u32,
    /// The id of the request that is currently being handled.
    request_id: u32,
    /// How many requests the process has sent.
    requests: u64,
    /// The records that the process sent together with the current request, because it expects that the
    /// sidecar will need them.
    expected: Vec<Record>,
    client_address: Arc<str>,
    /// Whether the process is Samba's scavenger. `None` until first needed.
    is_scavenger: Option<bool>,
    /// The file of the last open that the process has closed.
    pub(crate) last_closed: Option<FileKey>,
    /// The reclaim in progress. A process reclaims only one open at a time.
    pub(crate) claim: Option<Claim>,
}

/// A reclaim in progress: this node has claimed the open, but Samba has not yet granted or refused the
/// reclaim.
#[derive(Debug)]
pub(crate) struct Claim {
    pub open: DurableFileId,
    /// The `smbd` instances whose nodes may have had the open's records when the open was claimed. If one of
    /// these instances goes down during the reclaim, the records may be lost.
    pub record_holders: BTreeSet<Instance>,
    /// How much of the open's timeout was left at the claim.
    pub left: Millis,
    /// Whether the open was claimed ahead, so that this reclaim waits for no commit.
    pub is_ahead: bool,
}

impl SmbdConnection {
    /// Wraps an accepted socket. `pid` is the process at the other end, as the kernel reports it.
    pub(crate) fn new(stream: UnixStream, pid: u32) -> io::Result<Self> {
        Ok(Self {
            socket: Socket::new(stream)?,
            received: FrameBuffer::new(),
            pid,
            claim: None,
            request_id: 0,
            requests: 0,
            expected: Vec::new(),
            client_address: "".into(),
            is_scavenger: None,
            last_closed: None,
        })
    }

    /// The process at the other end.
    pub(crate) fn pid(&self) -> u32 {
        self.pid
    }

    /// Whether the current request is the first on this connection. If so, it may be a retry: a previous
    /// sidecar may have decided the request and exited before it could respond.
    pub(crate) fn is_first_request(&self) -> bool {
        self.requests == 1
    }

    /// The address of the client that the process serves. Empty if it serves none.
    pub(crate) fn client_address(&self) -> &Arc<str> {
        &self.client_address
    }

    /// Whether the process is Samba's scavenger. The result can be cached, because the scavenger sets its
    /// process name before it sends its first request.
    pub(crate) fn is_scavenger(&mut self) -> bool {
        let pid = self.pid();
        *self.is_scavenger.get_or_insert_with(|| {
            let name = std::fs::read_to_string(format!("/proc/{pid}/comm"));
            name.is_ok_and(|name| name.trim_end() == SCAVENGER)
        })
    }

    /// Waits for the hello.
    pub(crate) async fn hello(&mut self) -> Result<Hello, ConnectionError> {
        let (request_id, request) = self.receive_within(HELLO_TIMEOUT).await?;
        let Request::Hello {
            protocol,
            instance,
            main_pid,
            pid,
            samba_version,
            client,
            smb_conf,
            unbound_hooks,
            differences,
        } = request
        else {
            return Err(self.unexpected(request.name(), "a hello"));
        };
        self.request_id = request_id;
        self.client_address = text_of_address(&client).into();
        let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).chars().take(HELLO_TEXT_LEN_MAX).collect();
        Ok(Hello {
            protocol,
            instance,
            main_process: main_pid,
            pid,
            samba_version: text(&samba_version),
            smb_conf: OsString::from_vec(smb_conf).into(),
            unbound_hooks: text(&unbound_hooks),
            differences: text(&differences),
        })
    }

    /// Waits for the next request of the process; `None` when it has closed the connection.
    pub(crate) async fn next_request(&mut self) -> Result<Option<Request>, ConnectionError> {
        let mut ahead = None;
        while let Some((request_id, request)) = self.receive().await? {
            let request = match request {
                Request::Records { records } if ahead.is_none() => {
                    ahead = Some((request_id, records));
                    continue;
                }
                // Ignore a late `Abandon`: the request that it cancels is no longer being handled.
                Request::Abandon { .. } => continue,
                // These are only notifications, and need no reply. Leave them out of `requests`, so that
                // `is_first_request` still recognises the first real request.
                report @ (Request::TimerKill { .. } | Request::Crash { .. }) => return Ok(Some(report)),
                other => other,
            };
            self.request_id = request_id;
            let expected = ahead.take().filter(|(of_request, _)| *of_request == request_id);
            self.expected = expected.map_or_else(Vec::new, |(_, records)| records);
            self.requests += 1;
            return Ok(Some(request));
        }
        Ok(None)
    }

    /// Like [`Self::fetch`], for the value of one record.
    pub(crate) async fn fetch_one(
        &mut self,
        database: Database,
        key: &[u8],
    ) -> Result<Option<Vec<u8>>, ConnectionError> {
        let fetched = self.fetch(vec![RecordKey { database, key: key.to_vec() }]).await?;
        Ok(fetched.into_iter().find_map(|record| record.value))
    }

    /// Returns the records with these `keys` from the databases of the process. If the process has already
    /// sent them all with its request, they are returned at once. Otherwise the process is asked for them.
    ///
    /// # Errors
    ///
    /// Fails if the process sends something other than the requested records, or does not respond in time.
    /// Fails with [`ConnectionError::Abandoned`] if the process cannot read the records.
    pub(crate) async fn fetch(&mut self, keys: Vec<RecordKey>) -> Result<Vec<Record>, ConnectionError> {
        let has = |record: &Record, key: &RecordKey| record.database == key.database && record.key == key.key;
        let expected = keys.iter().map(|key| self.expected.iter().find(|record| has(record, key)).cloned());
        if let Some(records) = expected.collect() {
            return Ok(records);
        }
        self.reply(&Reply::Need { keys }).await?;
        match self.receive_within(PEER_TIMEOUT).await? {
            (request_id, Request::Records { records }) if request_id == self.request_id => Ok(records),
            (_, Request::Abandon { .. }) => Err(ConnectionError::Abandoned),
            (_, other) => Err(self.unexpected(other.name(), "records")),
        }
    }

    /// The records that the process has sent ahead of its request.
    pub(crate) fn sent_ahead(&self) -> &[Record] {
        &self.expected
    }

    /// Replies to the request that is being decided.
    pub(crate) async fn reply(&mut self, reply: &Reply) -> Result<(), ConnectionError> {
        let mut bytes = Vec::new();
        reply.encode(self.request_id, &mut bytes).map_err(|source| self.frame_error(source))?;
        Ok(self.socket.write_all(&bytes).await?)
    }

    async fn receive_within(&mut self, timeout: Duration) -> Result<(u32, Request), ConnectionError> {
        match tokio::time::timeout(timeout, self.receive()).await {
            Ok(received) => received?.ok_or_else(|| io::Error::from(io::ErrorKind::UnexpectedEof).into()),
            Err(_) => Err(ConnectionError::Protocol(anyhow!(
                "process {} did not respond within {timeout:?}",
                self.pid
            ))),
        }
    }

    async fn receive(&mut self) -> Result<Option<(u32, Request)>, ConnectionError> {
        loop {
            let frame = self.received.take_frame().map_err(|source| self.frame_error(source))?;
            if let Some(frame) = frame {
                return Request::decode(&frame).map(Some).map_err(|source| self.frame_error(source));
            }
            match self.socket.read().await {
                Ok([]) => return Ok(None),
                Ok(bytes) => self.received.push(bytes).map_err(|source| self.frame_error(source))?,
                // Treat a reset as a normal close. It occurs if a process is killed with unread data in its
                // socket.
                Err(error) if error.kind() == io::ErrorKind::ConnectionReset => return Ok(None),
                Err(error) => return Err(error.into()),
            }
        }
    }

    fn frame_error(&self, source: FrameError) -> ConnectionError {
        ConnectionError::Protocol(anyhow::Error::new(source).context(format!(
            "cannot decode a frame from process {}; is its libholdfast_tdb.so from another release?",
            self.pid
        )))
    }

    pub(crate) fn unexpected(&self, what: &'static str, expected: &'static str) -> ConnectionError {
        ConnectionError::Protocol(anyhow!("process {} sent {what} where {expected} was expected", self.pid))
    }
}

/// A unix socket that wakes this process only if there is something to read.
///
/// This type is used instead of a tokio socket, because tokio also polls its sockets for writability. Linux
/// signals writability each time the other end reads. With a tokio socket, the sidecar would therefore wake
/// up and preempt `smbd` one extra time for each reply.
#[derive(Debug)]
struct Socket {
    stream: AsyncFd<StdUnixStream>,
    /// The read buffer, reused so that no request has to allocate one.
    buffer: Vec<u8>,
}

impl Socket {
    fn new(stream: UnixStream) -> io::Result<Self> {
        let stream = stream.into_std()?;
        // SAFETY: the stream owns its descriptor, and nothing here closes or replaces it.
        #[expect(unsafe_code, reason = "tokio cannot see that the descriptor of a stream never changes")]
        let stream = unsafe { AsyncFd::register_with_interest(stream, Interest::READABLE) }?;
        Ok(Self { stream, buffer: vec![0; READ_LEN] })
    }

    /// Waits for the next bytes. Returns an empty slice at the end of the stream.
    async fn read(&mut self) -> io::Result<&[u8]> {
        loop {
            let mut readable = self.stream.readable().await?;
            let Ok(read) = readable.try_io(|stream| stream.get_ref().read(&mut self.buffer)) else {
                continue;
            };
            let len = read?;
            // A short read means that the socket is empty. Clearing the readiness saves one more read call.
            if len < self.buffer.len() {
                readable.clear_ready();
            }
            return Ok(&self.buffer[..len]);
        }
    }

    async fn write_all(&mut self, bytes: &[u8]) -> io::Result<()> {
        let written = match self.stream.get_ref().write(bytes) {
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => 0,
            written => written?,
        };
        if written < bytes.len() {
            // The socket buffer is full. `self.stream` is registered only for reading, so write the rest
            // through a duplicate descriptor.
            let mut watched = UnixStream::from_std(self.stream.get_ref().try_clone()?)?;
            watched.write_all(&bytes[written..]).await?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn more_than_a_socket_holds_is_sent_and_its_end_is_noticed() {
        let (near, far) = UnixStream::pair().expect("a pair of sockets");
        let [mut near, mut far] = [near, far].map(|stream| Socket::new(stream).expect("it is open"));
        let sent: Vec<u8> = (0..=250).cycle().take(4_000_000).collect();
        let send = async {
            near.write_all(&sent).await.expect("the other end reads");
            drop(near);
        };
        let mut received = Vec::new();
        let receive = async {
            while let bytes @ [_, ..] = far.read().await.expect("it is open") {
                received.extend_from_slice(bytes);
            }
        };
        let both = tokio::time::timeout(Duration::from_secs(60), async { tokio::join!(send, receive) });
        both.await.expect("no wake-up is lost");
        assert!(received == sent, "{} of {} bytes", received.len(), sent.len());
    }

    #[test]
    fn the_address_of_a_client_is_readable() {
        let mapped = [&[0; 10][..], &[0xFF, 0xFF, 192, 0, 2, 7]].concat();
        assert_eq!(text_of_address(&mapped), "192.0.2.7");
        assert_eq!(text_of_address(&[192, 0, 2, 7]), "192.0.2.7");
        assert_eq!(text_of_address(&Ipv6Addr::LOCALHOST.octets()), "::1");
        assert_eq!(text_of_address(&[]), "");
        assert_eq!(text_of_address(&[1; 5]), "");
    }
}
