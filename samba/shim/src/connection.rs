//! The connection of this process to the sidecar. It sends requests, waits for the replies, and retries them
//! after a lost connection.
//!
//! # Connecting
//!
//! Only the [`self_fence`] thread connects to the sidecar, because only the user that started `smbd` can
//! access the socket's directory. The self-fence thread always runs as that user, whereas the thread that
//! sends requests mostly runs as the SMB client's user. As a result, the sidecar sees the same user on every
//! connection, and other users cannot connect.
//!
//! # Timeouts
//!
//! A process is *bound* once it has a service lease. A bound process waits for the sidecar without a timeout,
//! because the self-fence pauses or kills the process when the lease expires. For an unbound process:
//!
//! - A request times out after [`UNBOUND_WAIT_MAX_NS`].
//! - After one timeout, further requests fail at once until the sidecar is back. Otherwise `smbd` would wait
//!   again in each of the several database calls that it makes before it exits.
//! - The SMB client's connection is reset as soon as no lease can be expected any more
//!   ([`self_fence::is_without_service`]).
//! - If the sidecar refuses the process's hello, requests fail at once for the next [`REFUSAL_BACKOFF_NS`].
//!
//! # Robustness
//!
//! Received data is never trusted. A malformed reply counts as a broken connection, and a reply to an earlier
//! request is ignored. If `smbd` has closed the descriptor and reused its number, the shim detects that
//! before it sends any data.

#![expect(unsafe_code, reason = "sockets are C interfaces")]

pub(crate) mod chain_locks;
pub(crate) mod client;
pub(crate) mod outbox;

use std::ffi::c_int;
use std::mem;
use std::os::fd::{FromRawFd, OwnedFd};
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, Ordering};

use shim_protocol::frame::{HEADER_LEN, PROTOCOL};
use shim_protocol::page::now_ns;
use shim_protocol::{FrameBuffer, Record, RecordKey, Reply, Request, TdbError};

use self::outbox::Report;
use crate::abi::syslog::Problem;
use crate::abi::{databases, errno, keeping_errno, version};
use crate::self_fence;
use crate::self_fence::event::Event;
use crate::self_fence::exclusive::Exclusive;
use crate::self_fence::instance::{self, Process};

/// How long a process that has no service lease yet waits for the sidecar's reply. This is longer than the
/// cluster needs to elect a leader and to declare a node down, but short enough that the SMB client gets an
/// error before it times out. Samba's own clients give up a tree connect after 20 s, Windows after 60 s.
const UNBOUND_WAIT_MAX_NS: u64 = 15_000_000_000;

/// How long a request waits for the self-fence thread to connect to the sidecar before waking that thread
/// again.
const RECONNECT_INTERVAL_NS: u64 = 20_000_000;

/// How long a process waits before it retries a refused hello. The refusal may be temporary, but hundreds of
/// processes must not flood the sidecar with retries.
const REFUSAL_BACKOFF_NS: u64 = 1_000_000_000;

/// The longest time that a process sleeps on the sidecar's socket before it checks its service lease again.
const SLEEP_MAX_MS: c_int = 1000;

/// The length of the longest reply to a hello: a refusal with its error.
const HELLO_RESPONSE_LEN_MAX: usize = HEADER_LEN + 1;

/// The lowest descriptor number for the connection to the sidecar. The number is below every usual limit on a
/// process's open files.
///
/// When a process dies, the kernel closes its descriptors from the highest number to the lowest, and the
/// client's socket has a low number. So the sidecar notices the death before the client does, even if the
/// client reconnects within a millisecond.
const DESCRIPTOR_MIN: c_int = 500;

/// The request id of Hello. Other requests have higher ones.
const HELLO_ID: u32 = 0;

/// The layer that may have reports which it has not sent yet.
pub(crate) struct Reporter {
    /// Sends those that must precede a request.
    pub(crate) before_request: fn(&Request),
    /// Forgets them, because they are those of this process's parent.
    pub(crate) forked: fn(),
}

pub(crate) static REPORTER: OnceLock<Reporter> = OnceLock::new();

/// Sends a request to the sidecar and waits for the reply. If this process has lost its service lease, it is
/// terminated instead. Returns `None` on a timeout, which is possible only before the process has obtained a
/// lease.
///
/// A [passive](self_fence::is_passive) process sends no request, and always gets `Proceed`.
pub(crate) fn ask(request: &Request) -> Option<Reply> {
    self_fence::child::adopt();
    REPORTER.get().into_iter().for_each(|reporter| (reporter.before_request)(request));
    ask_now(request, Vec::new())
}

/// Sends a request that may be lost. It is dropped if reports are waiting, because finishing them runs
/// callbacks, which the caller may not expect. Returns whether it was sent.
pub(crate) fn notify(request: &Request) -> bool {
    let is_free = outbox::is_empty();
    if is_free {
        ask_now(request, Vec::new());
    }
    is_free
}

/// Like `ask`, but does not first send the deferred reports. `expected` holds the
/// database records that the sidecar will probably need. They are sent along with the request to save a round
/// trip.
pub(crate) fn ask_now(request: &Request, expected: Vec<Record>) -> Option<Reply> {
    self_fence::child::adopt();
    outbox::finish();
    Encoded::new(request, expected).reply()
}

/// Like [`ask_now`], but the process does not wait. It calls `on_reply` with the reply. See [`outbox`].
pub(crate) fn tell(request: &Request, expected: Vec<Record>, on_reply: impl FnOnce(Option<Reply>) + 'static) {
    self_fence::child::adopt();
    outbox::push(Report { request: Encoded::new(request, expected), on_reply: Box::new(on_reply) });
}

/// A request's id and frame, or `None` if there was not enough memory for it.
struct Encoded(Option<(u32, Vec<u8>)>);

impl Encoded {
    fn new(request: &Request, expected: Vec<Record>) -> Self {
        Self(CONNECTION.with(|connection| connection.encode(request, expected)))
    }

    /// Sends the request. Returns a descriptor that becomes readable with the reply, or `None` if the request
    /// cannot be sent now.
    fn start(&self) -> Option<OwnedFd> {
        let (request_id, frame) = self.0.as_ref().filter(|_| self_fence::is_bound())?;
        CONNECTION.with(|connection| connection.start(*request_id, frame))
    }

    /// Sends the request unless [`Self::start`] has, and waits for the reply.
    fn reply(&self) -> Option<Reply> {
        if !self_fence::is_passive() {
            let reply = ask_sidecar(self);
            // Check again, because the sidecar's reply to the hello may have made the process passive.
            if !self_fence::is_passive() {
                return reply;
            }
        }
        Some(Reply::Proceed)
    }
}

/// Encodes `records`, followed by the request. Returns `None` if there is not enough memory.
fn frame_of(request: &Request, records: Vec<Record>, request_id: u32) -> Option<Vec<u8>> {
    let mut frame = Vec::new();
    if !records.is_empty() {
        // Ignore an encoding error: the records are optional, and the sidecar asks for any that it needs.
        let _ = Request::Records { records }.encode(request_id, &mut frame);
    }
    request.encode(request_id, &mut frame).ok()?;
    Some(frame)
}

fn ask_sidecar(request: &Encoded) -> Option<Reply> {
    // Give up if the shim could not be initialised. That happens if the run directory is unusable, in which
    // case the sidecar cannot be reached.
    instance::current()?;
    if !self_fence::is_armed() {
        Problem::NoSelfFence.log_once();
        return Some(Reply::Refuse { tdb_error: TdbError::Io });
    }
    self_fence::check();
    let answer = reply_to(request);
    // Check again: the reply is not valid if the lease has expired during the wait.
    self_fence::check();
    answer
}

fn reply_to(request: &Encoded) -> Option<Reply> {
    let Some((request_id, frame)) = &request.0 else {
        return Some(Reply::Refuse { tdb_error: TdbError::Oom });
    };
    let wait = Wait::begin();
    loop {
        let connections = CONNECTED.times();
        // Lock `CONNECTION` for only one attempt at a time, so that the self-fence thread can reconnect to
        // the sidecar between attempts.
        let conversed = CONNECTION.with(|connection| connection.converse(*request_id, frame, &wait));
        let waits_on = match conversed {
            Ok(answer) => return Some(answer),
            Err(Failure::Lost) if TIMED_OUT.load(Ordering::Relaxed) && !self_fence::is_bound() => false,
            Err(Failure::Lost) => wait.for_connection(connections).is_ok(),
            Err(Failure::TimedOut) => false,
        };
        if self_fence::is_passive() {
            return None;
        }
        if !waits_on {
            TIMED_OUT.store(true, Ordering::Relaxed);
            Problem::NoReply.log_once();
            return None;
        }
    }
}

/// Closes a broken connection and connects if there is none, so that even idle processes reconnect to a
/// restarted sidecar. Only the [`self_fence`] thread calls this function, which neither blocks nor allocates
/// memory.
///
/// This function also resets the SMB client's connection if this process cannot expect to get a service
/// lease. That works even while the main thread is blocked. In the main `smbd` process, the function also
/// tells the sidecar which child processes were killed by their self-fence timers.
pub(crate) fn keep_connected() {
    let Some(process) = instance::current() else { return };
    if self_fence::is_without_service() {
        client::reset();
    }
    // Use `try_with` to avoid blocking. If another thread is using the connection to the sidecar, that thread
    // will notice by itself if the connection is broken.
    let is_new = CONNECTION.try_with(|connection| {
        if connection.is_broken() {
            connection.disconnect();
        }
        if connection.welcomed && process.main_pid == instance::pid() {
            self_fence::kills::report(|report| connection.send_report(&report));
        }
        let may_connect = self_fence::is_bound() || connection.refusal().is_none();
        connection.fd < 0 && may_connect && connection.connect(process).is_ok()
    });
    if is_new == Some(true) {
        CONNECTED.signal();
    }
}

/// Runs in a forked child, and closes the inherited copy of the parent's connection to the sidecar. If the
/// copy stayed open, the sidecar would not notice when the parent exits.
pub(crate) extern "C" fn disinherit() {
    // SAFETY: called directly after the fork, by the only thread.
    keeping_errno(|| unsafe { CONNECTION.take_over() }.disconnect());
    keeping_errno(outbox::disinherit);
}

/// Initialises the connection state of this process.
pub(crate) fn begin() {
    let Some(process) = instance::current() else { return };
    REPORTER.get().into_iter().for_each(|reporter| (reporter.forked)());
    // SAFETY: called at the start of this process, by its only thread.
    let connection = unsafe { CONNECTION.take_over() };
    connection.hello.clear();
    connection.report_frame.clear();
    let _ = Request::TimerKill { pid: 0 }.encode(HELLO_ID, &mut connection.report_frame);
    let hello = Request::Hello {
        protocol: PROTOCOL,
        instance: process.instance,
        main_pid: process.main_pid,
        pid: instance::pid(),
        samba_version: version::running().name.clone().into(),
        client: client::begin(),
        smb_conf: process.smb_conf.clone(),
        unbound_hooks: process.unbound_hooks.clone(),
        differences: version::running().differences.clone().into(),
    };
    // If there is not enough memory to encode the hello, `connection.hello` stays empty, and the sidecar will
    // not accept this process.
    let _ = hello.encode(HELLO_ID, &mut connection.hello);
}

/// Signalled whenever the self-fence thread has established a new connection to the sidecar.
static CONNECTED: Event = Event::new();

/// Whether a request has timed out since the sidecar last accepted this process's hello.
static TIMED_OUT: AtomicBool = AtomicBool::new(false);

static CONNECTION: Exclusive<Connection> = Exclusive::new(Connection {
    fd: -1,
    file: Inode { device: 0, number: 0 },
    welcomed: false,
    hello: Vec::new(),
    report_frame: Vec::new(),
    request_id: HELLO_ID,
    started: None,
    received: FrameBuffer::new(),
    refused: None,
});

/// The state of this process's connection to the sidecar.
struct Connection {
    /// The socket, or -1 while there is no connection.
    fd: c_int,
    /// Device and inode of the socket, to detect that `smbd` has reused the descriptor's number.
    file: Inode,
    /// Whether the reply to Hello has been read.
    welcomed: bool,
    /// The Hello of this process, encoded in advance because the self-fence thread must not allocate memory.
    hello: Vec<u8>,
    /// A buffer for [`Self::send_report`], allocated in advance because the self-fence thread must not
    /// allocate memory.
    report_frame: Vec<u8>,
    /// The id of the last request.
    request_id: u32,
    received: FrameBuffer,
    /// The id of the request that [`Self::start`] has sent on this socket.
    started: Option<u32>,
    /// The error of the last refused hello, and its time.
    refused: Option<RefusedHello>,
}

/// Identifies an open file independently of its descriptor.
#[derive(Clone, Copy, PartialEq, Eq)]
struct Inode {
    device: libc::dev_t,
    number: libc::ino_t,
}

#[derive(Clone, Copy)]
struct RefusedHello {
    tdb_error: TdbError,
    refused_at_ns: u64,
}

/// Why an exchange ended without a reply.
enum Failure {
    /// There is no connection, or it broke: retry.
    Lost,
    /// The timeout has passed.
    TimedOut,
}

impl Connection {
    /// Assigns the next request id to `request`, and encodes the request. Returns the id and the encoded
    /// frame, or `None` if there is not enough memory.
    fn encode(&mut self, request: &Request, expected: Vec<Record>) -> Option<(u32, Vec<u8>)> {
        self.request_id = self.request_id.checked_add(1).unwrap_or(HELLO_ID + 1);
        Some((self.request_id, frame_of(request, expected, self.request_id)?))
    }

    /// See [`Encoded::start`]. The descriptor is a duplicate, because the self-fence thread closes a broken
    /// socket at any time.
    fn start(&mut self, request_id: u32, frame: &[u8]) -> Option<OwnedFd> {
        if !self.welcomed || !self.is_own() {
            return None;
        }
        // SAFETY: the call takes no pointers, and nothing else owns the descriptor that it returns.
        let socket = unsafe {
            let fd = libc::fcntl(self.fd, libc::F_DUPFD_CLOEXEC, DESCRIPTOR_MIN);
            (fd >= 0).then(|| OwnedFd::from_raw_fd(fd))?
        };
        self.send(frame, &Wait::begin()).inspect_err(|_| self.disconnect()).ok()?;
        self.started = Some(request_id);
        Some(socket)
    }

    /// Sends a request and waits for the reply. Disconnects if the connection or the hello fails.
    fn converse(&mut self, request_id: u32, frame: &[u8], wait: &Wait) -> Result<Reply, Failure> {
        if let Some(tdb_error) = self.refusal()
            && !self_fence::is_bound()
        {
            return Ok(Reply::Refuse { tdb_error });
        }
        let conversed = self.exchange(request_id, frame, wait);
        // Disconnect if the connection is lost. Also disconnect if we timed out while waiting for the reply
        // to the hello, because part of that reply may be left in the socket.
        if conversed.as_ref().is_err_and(|failure| matches!(failure, Failure::Lost) || !self.welcomed) {
            self.disconnect();
        }
        conversed
    }

    fn exchange(&mut self, request_id: u32, frame: &[u8], wait: &Wait) -> Result<Reply, Failure> {
        if self.fd < 0 || !self.is_own() {
            return Err(Failure::Lost);
        }
        if !self.welcomed {
            let reply = self.receive(HELLO_ID, wait)?;
            self.end_hello(&reply)?;
        }
        wait.check()?;
        if self.started.take() != Some(request_id) {
            self.send(frame, wait)?;
        }
        loop {
            match self.receive(request_id, wait)? {
                Reply::Need { keys } => {
                    if let Some(tdb_error) = self.send_records(request_id, keys, wait)? {
                        return Ok(Reply::Refuse { tdb_error });
                    }
                }
                Reply::Welcome | Reply::Exit => return Err(Failure::Lost),
                reply => return Ok(reply),
            }
        }
    }

    /// Acts on the reply to the hello. Fails unless it is a welcome. Does not allocate memory.
    fn end_hello(&mut self, reply: &Reply) -> Result<(), Failure> {
        match *reply {
            Reply::Welcome => {
                self.welcomed = true;
                self.refused = None;
                TIMED_OUT.store(false, Ordering::Relaxed);
                return Ok(());
            }
            Reply::Stranger => self_fence::become_stranger(),
            Reply::Refuse { tdb_error } => {
                self.refused = Some(RefusedHello { tdb_error, refused_at_ns: now_ns() })
            }
            _ => {}
        }
        Err(Failure::Lost)
    }

    /// The error of the last hello, if it was refused recently.
    fn refusal(&self) -> Option<TdbError> {
        let RefusedHello { tdb_error, refused_at_ns } = self.refused?;
        (now_ns().saturating_sub(refused_at_ns) < REFUSAL_BACKOFF_NS).then_some(tdb_error)
    }

    /// Sends the records that the sidecar needs. If they cannot be sent, cancels the request and returns the
    /// error.
    fn send_records(
        &self,
        request_id: u32,
        keys: Vec<RecordKey>,
        wait: &Wait,
    ) -> Result<Option<TdbError>, Failure> {
        let mut frame = Vec::new();
        let records = records_of(keys).and_then(|records| {
            let encoded = Request::Records { records }.encode(request_id, &mut frame);
            encoded.map_err(|_| TdbError::Oom)
        });
        if let Err(tdb_error) = records {
            // Tell the sidecar to abandon the request. If there is no memory even for this message, we send
            // nothing, and the sidecar abandons the request when our next request arrives.
            let _ = Request::Abandon { tdb_error }.encode(request_id, &mut frame);
        }
        self.send(&frame, wait)?;
        Ok(records.err())
    }

    /// Sends a [`Request::TimerKill`] or a [`Request::Crash`], and returns whether the report was
    /// sent. This neither waits nor allocates memory.
    fn send_report(&mut self, report: &Request) -> bool {
        self.report_frame.clear();
        // There is no need to handle a partial write: the frame is so short that a Unix socket accepts either
        // all of it or nothing.
        self.report_frame.capacity() > 0
            && report.encode(HELLO_ID, &mut self.report_frame).is_ok()
            && self.send_some(&self.report_frame).is_some()
    }

    /// Connects and sends the hello, without waiting.
    fn connect(&mut self, process: &Process) -> Result<(), Failure> {
        process.regain_user();
        // Do not try to connect if the shared page is not available. The sidecar creates the page before it
        // listens on its socket, so the attempt would be pointless.
        if !self_fence::follow_page(&process.page_path) {
            return Err(Failure::Lost);
        }
        // SAFETY: the call takes no pointers.
        let fd = unsafe {
            libc::socket(libc::AF_UNIX, libc::SOCK_STREAM | libc::SOCK_CLOEXEC | libc::SOCK_NONBLOCK, 0)
        };
        if fd < 0 {
            return Err(Failure::Lost);
        }
        let fd = with_high_number(fd);
        self.fd = fd;
        let address = (&raw const process.socket).cast::<libc::sockaddr>();
        let address_len = mem::size_of::<libc::sockaddr_un>() as libc::socklen_t;
        // SAFETY: the address is valid for its length.
        let connected = unsafe { libc::connect(fd, address, address_len) } == 0;
        match file_of(fd) {
            // The hello always fits into the empty buffer of a new socket, so we treat a partial write as an
            // error.
            Some(file) if connected && self.send_some(&self.hello) == Some(self.hello.len()) => {
                self.file = file;
                Ok(())
            }
            _ => {
                // SAFETY: `fd` was opened above.
                unsafe { libc::close(fd) };
                self.fd = -1;
                Err(Failure::Lost)
            }
        }
    }

    /// Drops the connection. Closes the descriptor unless `smbd` has reused its number.
    fn disconnect(&mut self) {
        if self.fd >= 0 && self.is_own() {
            // SAFETY: the descriptor is ours.
            unsafe { libc::close(self.fd) };
        }
        self.fd = -1;
        self.welcomed = false;
        self.started = None;
        self.received.clear();
    }

    /// Whether the descriptor is still the connection's socket. `smbd` may have closed it and reused its
    /// number.
    fn is_own(&self) -> bool {
        file_of(self.fd) == Some(self.file)
    }

    /// Returns whether the connection is broken. It is broken if there is no socket, if `smbd` has closed or
    /// reused the socket's descriptor, or if the sidecar has closed the connection or refused the hello. To
    /// detect a refusal, this reads the reply to the hello if that has arrived. Does not allocate memory.
    fn is_broken(&mut self) -> bool {
        if self.fd < 0 || !self.is_own() {
            return true;
        }
        if !self.welcomed {
            match self.hello_response() {
                Some(Reply::Exit) => self_fence::end_process(),
                Some(reply) if self.end_hello(&reply).is_err() => return true,
                _ => {}
            }
        }
        // Use `poll` to find out whether the sidecar has hung up. A read would not show the hangup while
        // there is unread data in the socket.
        let mut entry = libc::pollfd { fd: self.fd, events: libc::POLLRDHUP, revents: 0 };
        // SAFETY: the call gets exactly one `pollfd`, which is writable.
        let ready = unsafe { libc::poll(&mut entry, 1, 0) };
        ready > 0 && entry.revents & (libc::POLLRDHUP | libc::POLLHUP | libc::POLLERR) != 0
    }

    /// Reads the reply to the hello, if it is complete. A malformed reply counts as a refusal.
    fn hello_response(&self) -> Option<Reply> {
        const NONSENSE: Reply = Reply::Refuse { tdb_error: TdbError::Io };

        let mut answer = [0_u8; HELLO_RESPONSE_LEN_MAX];
        self.receive_whole(answer.get_mut(..HEADER_LEN)?, libc::MSG_PEEK)?;
        let len = answer.first_chunk().map_or(0, |len| u32::from_le_bytes(*len) as usize);
        if !(HEADER_LEN..=HELLO_RESPONSE_LEN_MAX).contains(&len) {
            return Some(NONSENSE);
        }
        // So far we have only peeked at the reply. Now remove it from the socket, because the sidecar would
        // see a connection reset if this process exited with unread data.
        let answer = answer.get_mut(..len)?;
        self.receive_whole(answer, 0)?;
        // The self-fence thread, which runs this code, must not allocate memory. Decoding is safe here,
        // because such a short reply needs no allocation.
        Some(Reply::decode(answer).map_or(NONSENSE, |(_, reply)| reply))
    }

    /// Fills the buffer, if there is enough data.
    fn receive_whole(&self, buffer: &mut [u8], flags: c_int) -> Option<()> {
        let flags = flags | libc::MSG_DONTWAIT;
        // SAFETY: the buffer is writable for its length.
        let got = unsafe { libc::recv(self.fd, buffer.as_mut_ptr().cast(), buffer.len(), flags) };
        (usize::try_from(got) == Ok(buffer.len())).then_some(())
    }

    fn send(&self, mut frame: &[u8], wait: &Wait) -> Result<(), Failure> {
        while !frame.is_empty() {
            match self.send_some(frame) {
                Some(sent) => frame = frame.get(sent..).unwrap_or_default(),
                None if would_block_or_interrupted() => wait.until_ready(self.fd, libc::POLLOUT)?,
                None => return Err(Failure::Lost),
            }
        }
        Ok(())
    }

    /// Sends as much as possible without waiting. On an error, returns `None` and leaves errno set.
    fn send_some(&self, bytes: &[u8]) -> Option<usize> {
        // SAFETY: the bytes are readable for their length.
        let sent = unsafe {
            libc::send(self.fd, bytes.as_ptr().cast(), bytes.len(), libc::MSG_NOSIGNAL | libc::MSG_DONTWAIT)
        };
        usize::try_from(sent).ok()
    }

    /// Waits for the sidecar's next reply to `request_id`. Replies to earlier requests are skipped. A
    /// `Exit` reply terminates the process regardless of its request id.
    fn receive(&mut self, request_id: u32, wait: &Wait) -> Result<Reply, Failure> {
        let mut chunk = [0_u8; 4096];
        loop {
            wait.check()?;
            if let Some(frame) = self.received.take_frame().map_err(|_| Failure::Lost)? {
                match Reply::decode(&frame).map_err(|_| Failure::Lost)? {
                    (_, Reply::Exit) => self_fence::end_process(),
                    (answered, reply) if answered == request_id => return Ok(reply),
                    _ => continue,
                }
            }
            // SAFETY: the buffer is writable for its length.
            let got =
                unsafe { libc::recv(self.fd, chunk.as_mut_ptr().cast(), chunk.len(), libc::MSG_DONTWAIT) };
            match usize::try_from(got) {
                Ok(0) => return Err(Failure::Lost),
                Ok(got) => {
                    let received = chunk.get(..got).unwrap_or_default();
                    self.received.push(received).map_err(|_| Failure::Lost)?;
                }
                Err(_) if would_block_or_interrupted() => wait.until_ready(self.fd, libc::POLLIN)?,
                Err(_) => return Err(Failure::Lost),
            }
        }
    }
}

/// Reads the current values of the records with these keys from Samba's databases, to send them to the
/// sidecar.
pub(crate) fn records_of(keys: Vec<RecordKey>) -> Result<Vec<Record>, TdbError> {
    let mut records = Vec::new();
    for RecordKey { database, key } in keys {
        let value = databases::stored(database, &key)?;
        records.push(Record { database, key, value });
    }
    Ok(records)
}

/// Moves a descriptor to a number of at least [`DESCRIPTOR_MIN`], if one is free.
fn with_high_number(fd: c_int) -> c_int {
    // SAFETY: the call takes no pointers.
    let moved = unsafe { libc::fcntl(fd, libc::F_DUPFD_CLOEXEC, DESCRIPTOR_MIN) };
    if moved < 0 {
        return fd;
    }
    // SAFETY: the caller has just opened `fd`, and no other code uses it.
    unsafe { libc::close(fd) };
    moved
}

/// Device and inode of an open file.
fn file_of(fd: c_int) -> Option<Inode> {
    // SAFETY: all-zero bytes are a valid `stat`.
    let mut stat: libc::stat = unsafe { mem::zeroed() };
    // SAFETY: `stat` is writable; a descriptor that is not open is an error.
    (unsafe { libc::fstat(fd, &mut stat) } == 0).then_some(Inode { device: stat.st_dev, number: stat.st_ino })
}

fn would_block_or_interrupted() -> bool {
    matches!(errno(), libc::EAGAIN | libc::EINTR)
}

/// Tracks the timeout of one request. All attempts to send the request share this timeout.
struct Wait {
    began_ns: u64,
}

impl Wait {
    fn begin() -> Self {
        Self { began_ns: now_ns() }
    }

    /// Fails if the timeout has passed, or the process has become passive. Kills the process if the lease has
    /// expired.
    fn check(&self) -> Result<(), Failure> {
        self_fence::check();
        if self_fence::is_passive()
            || (!self_fence::is_bound() && now_ns() - self.began_ns >= UNBOUND_WAIT_MAX_NS)
        {
            return Err(Failure::TimedOut);
        }
        Ok(())
    }

    /// Sleeps until the descriptor is ready, a signal arrives, or the self-fence has to be checked.
    fn until_ready(&self, fd: c_int, events: libc::c_short) -> Result<(), Failure> {
        let mut entry = libc::pollfd { fd, events, revents: 0 };
        // SAFETY: the call gets exactly one `pollfd`, which is writable.
        unsafe { libc::poll(&mut entry, 1, SLEEP_MAX_MS) };
        self.check()
    }

    /// Wakes the self-fence thread, and waits up to [`RECONNECT_INTERVAL_NS`] for it to reconnect to the
    /// sidecar. `connections` is the value of `CONNECTED.times()` before the failed attempt, so that a
    /// reconnect since then is not missed.
    fn for_connection(&self, connections: u32) -> Result<(), Failure> {
        self_fence::wake_thread();
        CONNECTED.wait(connections, RECONNECT_INTERVAL_NS);
        self.check()
    }
}
