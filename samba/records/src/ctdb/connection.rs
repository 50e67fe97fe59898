//! One connection to the ctdbd of this node.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::io::{self, ErrorKind, Read, Write};
use std::net::Shutdown;
use std::os::fd::OwnedFd;
use std::os::unix::ffi::OsStringExt;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::thread;
use std::time::{Duration, Instant};

use socket2::{Domain, SockAddr, Socket, Type};
use thiserror::Error;

use super::node_map::NodeStatus;
use super::packet::{DatabaseId, Packet, Pnn, Reply, Request, length_of};
use super::record::RecordHeader;
use super::wire::{Call, Fields, Opcode, PacketError};
use crate::records::ServerId;

/// The interval between attempts to connect while ctdbd's listen backlog is full.
const CONNECT_POLL: Duration = Duration::from_millis(10);

/// The maximum number of requests that may await a reply at the same time. The replies to this many requests
/// fit into the socket's buffers, so ctdbd need not queue them. A higher limit would not make records migrate
/// faster, because this many requests already keep the other nodes' ctdbds busy.
const IN_FLIGHT_MAX: usize = 64;

/// How long to wait for a record to migrate to this node before sending the request again. Retries are needed
/// because ctdbd drops some requests during a recovery. A retry does no harm if the record has already
/// arrived, because ctdbd then replies at once.
const MIGRATION_RETRY_INTERVAL: Duration = Duration::from_millis(250);

/// How many bytes are read at once.
const READ_LEN: usize = 16 << 10;

/// A connection to the ctdbd of this node.
///
/// Each method blocks, but no longer than its documentation says. After [`CtdbError::Refused`] or
/// [`CtdbError::Timeout`], the connection is still usable and the request can be retried. After any other
/// error, the connection is closed and every later call fails.
#[derive(Debug)]
pub struct Connection {
    stream: UnixStream,
    /// The bytes that have been received from ctdbd but not yet parsed as a packet.
    received: Vec<u8>,
    last_request: u32,
    timeout: Duration,
    pnn: Pnn,
}

impl Connection {
    /// Connects to ctdbd's socket. `timeout` applies to requests that ctdbd serves locally.
    ///
    /// # Errors
    ///
    /// [`CtdbError::Connect`] if ctdbd does not accept the connection, or the error of the first request.
    pub fn open(socket: &Path, timeout: Duration) -> Result<Self, CtdbError> {
        let deadline = Instant::now() + timeout;
        let stream = connect(socket, deadline)
            .map_err(|source| CtdbError::Connect { socket: socket.to_owned(), source: Arc::new(source) })?;
        let mut connection =
            Self { stream, received: Vec::new(), last_request: 0, timeout, pnn: Pnn(u32::MAX) };
        let Reply { status, .. } = connection.control("get the node number", Opcode::GetPnn, None, &[])?;
        connection.pnn = Pnn(status.cast_unsigned());
        Ok(connection)
    }

    /// This node's number.
    #[must_use]
    pub fn pnn(&self) -> Pnn {
        self.pnn
    }

    /// The nodes of the cluster, as this node's ctdbd sees them.
    ///
    /// # Errors
    ///
    /// [`CtdbError`] if ctdbd is unreachable, times out, refuses the request or sends a malformed reply.
    pub fn node_map(&mut self) -> Result<Vec<NodeStatus>, CtdbError> {
        let reply = self.query("get the nodes", Opcode::GetNodeMap, &[])?;
        Ok(NodeStatus::decode_all(&reply.data)?)
    }

    /// Whether CTDB is recovering its databases now. No record can be migrated during a recovery.
    ///
    /// # Errors
    ///
    /// [`CtdbError`] if ctdbd is unreachable, times out, refuses the request or sends a malformed reply.
    pub fn is_recovering(&mut self) -> Result<bool, CtdbError> {
        const NORMAL: i32 = 0;
        let reply = self.control("get the recovery mode", Opcode::GetRecoveryMode, None, &[])?;
        Ok(reply.status != NORMAL)
    }

    /// Whether this node can be banned: the tunable `EnableBans` of ctdb-tunables(7).
    ///
    /// # Errors
    ///
    /// [`CtdbError`] if ctdbd is unreachable, times out, refuses the request or sends a malformed reply.
    pub fn bans_are_allowed(&mut self) -> Result<bool, CtdbError> {
        Ok(self.tunable("EnableBans")? != 0)
    }

    /// Returns the minimum time for which this node's ctdbd must be silent before the other nodes consider it
    /// dead and run a recovery without it. That time is `KeepaliveInterval` × (`KeepaliveLimit` − 1). One
    /// interval is subtracted because the silence may begin at any point within an interval.
    ///
    /// # Errors
    ///
    /// [`CtdbError`] if ctdbd is unreachable, times out, refuses the request or sends a malformed reply.
    pub fn keepalive_timeout(&mut self) -> Result<Duration, CtdbError> {
        let interval = Duration::from_secs(self.tunable("KeepaliveInterval")?.into());
        Ok(interval * self.tunable("KeepaliveLimit")?.saturating_sub(1))
    }

    /// This node's value of a tunable of ctdb-tunables(7).
    fn tunable(&mut self, name: &str) -> Result<u32, CtdbError> {
        let name = terminated(name);
        let data = [&length_of(&name)?.to_ne_bytes()[..], &name].concat();
        let reply = self.query("get a tunable", Opcode::GetTunable, &data)?;
        Fields { rest: &reply.data, packet: "the tunable" }.u32("value").map_err(Into::into)
    }

    /// Returns the generation of `node`, which is the id of the last CTDB recovery in which that node took
    /// part. All nodes that took part in the same recovery have the same generation. Returns `None` if `node`
    /// has not taken part in any recovery since it was started, banned or stopped.
    ///
    /// # Errors
    ///
    /// [`CtdbError`] if ctdbd is unreachable, times out, refuses the request or sends a malformed reply.
    pub fn generation(&mut self, node: Pnn) -> Result<Option<u32>, CtdbError> {
        const ASK: &str = "get the generation of a node";
        const INVALID: u32 = 1;
        let Reply { status, message, data, .. } = self.control(ASK, Opcode::GetVnnMap, Some(node), &[])?;
        if status != 0 {
            return Err(CtdbError::Refused { operation: ASK, status, message });
        }
        let generation = Fields { rest: &data, packet: "the map of virtual nodes" }.u32("generation")?;
        Ok((generation != INVALID).then_some(generation))
    }

    /// Bans this node for `time` (in whole seconds), as `ctdb ban` does. CTDB then ignores this node's copies
    /// of the volatile databases. The node gets all records anew in the next recovery in which it
    /// participates.
    ///
    /// If bans are not allowed, this has no effect and returns no error.
    ///
    /// # Errors
    ///
    /// [`CtdbError`] if ctdbd is unreachable, times out, refuses the request or sends a malformed reply.
    pub fn ban(&mut self, time: Duration) -> Result<(), CtdbError> {
        let seconds = u32::try_from(time.as_secs()).unwrap_or(u32::MAX);
        let data = [self.pnn.0.to_ne_bytes(), seconds.to_ne_bytes()].concat();
        self.query("ban this node", Opcode::SetBanState, &data).map(drop)
    }

    /// The `cluster lock` of ctdb.conf(5), formerly `recovery lock`, which prevents a split brain. Returns
    /// `None` if no lock is configured.
    ///
    /// # Errors
    ///
    /// [`CtdbError`] if ctdbd is unreachable, times out, refuses the request or sends a malformed reply.
    pub fn cluster_lock(&mut self) -> Result<Option<String>, CtdbError> {
        let reply = self.query("get the cluster lock", Opcode::GetClusterLock, &[])?;
        let lock = reply.data.split(|byte| *byte == 0).next().unwrap_or_default();
        Ok((!lock.is_empty()).then(|| String::from_utf8_lossy(lock).into_owned()))
    }

    /// Attaches the volatile database with this name, and creates it if necessary. Blocks while a recovery is
    /// in progress.
    ///
    /// # Errors
    ///
    /// [`CtdbError`] if ctdbd is unreachable, times out, refuses the request or sends a malformed reply.
    pub fn attach(&mut self, name: &str) -> Result<DatabaseId, CtdbError> {
        self.attach_as(Opcode::AttachDatabase, name)
    }

    /// Like [`Self::attach`], for a persistent database.
    ///
    /// # Errors
    ///
    /// As for [`Self::attach`].
    pub fn attach_persistent(&mut self, name: &str) -> Result<DatabaseId, CtdbError> {
        self.attach_as(Opcode::AttachPersistent, name)
    }

    /// Commits a transaction of a persistent database. `transaction` is the data of TRANS3_COMMIT.
    ///
    /// # Errors
    ///
    /// As for [`Self::attach`]. Even if this returns an error, the transaction may have been committed.
    pub fn commit(&mut self, transaction: &[u8]) -> Result<(), CtdbError> {
        self.query("commit a transaction", Opcode::Commit, transaction).map(drop)
    }

    /// Tells the local `clusterd` and its peers to switch to the cryptographic key with this id.
    ///
    /// # Errors
    ///
    /// As for [`Self::attach`].
    pub fn change_key(&mut self, id: &[u8]) -> Result<(), CtdbError> {
        self.query("change the key", Opcode::ChangeKey, id).map(drop)
    }

    fn attach_as(&mut self, opcode: Opcode, name: &str) -> Result<DatabaseId, CtdbError> {
        let reply = self.query("attach a database", opcode, &terminated(name))?;
        let mut fields = Fields { rest: &reply.data, packet: "the attached database" };
        Ok(DatabaseId(fields.u32("id")?))
    }

    /// Looks up the ids of the named databases, and omits names that do not exist. Works during a recovery,
    /// too.
    ///
    /// # Errors
    ///
    /// [`CtdbError`] if ctdbd is unreachable, times out, refuses the request or sends a malformed reply.
    pub fn find_databases(&mut self, names: &[&str]) -> Result<BTreeMap<String, DatabaseId>, CtdbError> {
        const NAMES: &str = "get the databases";
        let reply = self.query(NAMES, Opcode::GetDatabaseMap, &[])?;
        let mut fields = Fields { rest: &reply.data, packet: "the map of databases" };
        let mut ids: Vec<[u8; 4]> = Vec::new();
        for _ in 0..fields.u32("count")? {
            ids.push(fields.take("id")?);
            // Skip the database's flags, which take one byte followed by three bytes of padding.
            fields.u32("flags")?;
        }
        let name_of = |id| Request::Control { opcode: Opcode::GetDatabaseName, node: None, data: id };
        let requests: Vec<_> = ids.iter().map(|id| name_of(id)).collect();
        let deadline = Instant::now() + self.timeout;
        let mut found = BTreeMap::new();
        for (id, reply) in ids.iter().zip(self.exchange(NAMES, &requests, deadline)?) {
            if let Some(name) = names.iter().find(|name| reply.data == terminated(name)) {
                found.insert((*name).to_owned(), DatabaseId(u32::from_ne_bytes(*id)));
            }
        }
        Ok(found)
    }

    /// The path of this node's copy of a database.
    ///
    /// # Errors
    ///
    /// [`CtdbError`] if ctdbd is unreachable, times out, refuses the request or sends a malformed reply.
    pub fn database_path(&mut self, database: DatabaseId) -> Result<PathBuf, CtdbError> {
        let data = database.0.to_ne_bytes();
        let mut reply = self.query("get a database's path", Opcode::GetDatabasePath, &data)?;
        reply.data.truncate(reply.data.iter().position(|byte| *byte == 0).unwrap_or(reply.data.len()));
        Ok(PathBuf::from(OsString::from_vec(reply.data)))
    }

    /// The flags with which ctdbd has opened its copy of a database. All other processes must open the file
    /// with the same flags.
    ///
    /// # Errors
    ///
    /// [`CtdbError`] if ctdbd is unreachable, times out, refuses the request or sends a malformed reply.
    pub fn open_flags(&mut self, database: DatabaseId) -> Result<i32, CtdbError> {
        let data = database.0.to_ne_bytes();
        let reply = self.query("get a database's flags", Opcode::GetOpenFlags, &data)?;
        let mut fields = Fields { rest: &reply.data, packet: "the open flags" };
        Ok(i32::from_ne_bytes(fields.take("flags")?))
    }

    /// Whether a process is still running, on any node of the cluster.
    ///
    /// The processes of a node that is disconnected from this ctdbd count as dead. If a node is hung but CTDB
    /// still considers it connected, this call times out.
    ///
    /// # Errors
    ///
    /// [`CtdbError`] if ctdbd is unreachable, times out, refuses the request or sends a malformed reply.
    pub fn process_exists(&mut self, process: ServerId) -> Result<bool, CtdbError> {
        const ASK: &str = "get a process";
        /// The status that means "no such process". Any other nonzero status means "unknown".
        const NO: i32 = -1;
        const NODES_MAX: u32 = 0xF000_0000;
        /// The `unique_id` of a process that has not registered one.
        const UNVERIFIED: u64 = u64::MAX;

        // Do not ask ctdbd about a `ServerId` that cannot exist, and treat its process as dead. No real
        // process id exceeds `i32::MAX`. Node numbers of `NODES_MAX` and above do not name a single node,
        // because CTDB uses them to address groups of nodes.
        let pid = i32::try_from(process.pid).ok().filter(|_| process.vnn < NODES_MAX);
        let Some(pid) = pid else { return Ok(false) };
        let node = Some(Pnn(process.vnn));
        let mut data = pid.to_ne_bytes().to_vec();
        let reply = if process.unique_id == UNVERIFIED {
            self.control(ASK, Opcode::ProcessExists, node, &data)?
        } else {
            data.extend(process.unique_id.to_ne_bytes());
            self.control(ASK, Opcode::CheckPidAndServiceId, node, &data)?
        };
        match reply.status {
            0 => Ok(true),
            NO => Ok(false),
            status => Err(CtdbError::Refused { operation: ASK, status, message: reply.message }),
        }
    }

    /// Fetches the value of a record from whichever node has it. Blocks while a recovery is in progress.
    ///
    /// CTDB does not distinguish an empty record from a missing one. As a side effect, the record migrates to
    /// this node, because these databases do not support remote reads.
    ///
    /// # Errors
    ///
    /// [`CtdbError`] if ctdbd is unreachable, times out, refuses the request or sends a malformed reply.
    pub fn fetch(
        &mut self,
        database: DatabaseId,
        key: &[u8],
        deadline: Instant,
    ) -> Result<Option<Vec<u8>>, CtdbError> {
        let request = Request::Call { call: Call::Fetch, database, key };
        let replies = self.exchange("fetch a record", &[request], deadline)?;
        Ok(replies.into_iter().next().map(|reply| reply.data).filter(|value| !value.is_empty()))
    }

    /// Migrates records to this node, in batches. Blocks while a recovery is in progress.
    ///
    /// The records may migrate away again at once. Before it relies on a record, a process must lock the
    /// record's chain and then check that this node is the master.
    ///
    /// # Errors
    ///
    /// [`CtdbError`] if ctdbd is unreachable, times out, refuses the request or sends a malformed reply.
    pub fn migrate<'a>(
        &mut self,
        records: impl IntoIterator<Item = (DatabaseId, &'a [u8])>,
        deadline: Instant,
    ) -> Result<(), CtdbError> {
        let call = |(database, key)| Request::Call { call: Call::Migrate, database, key };
        let requests: Vec<_> = records.into_iter().map(call).collect();
        for requests in requests.chunks(IN_FLIGHT_MAX) {
            loop {
                let again_at = Instant::now() + MIGRATION_RETRY_INTERVAL;
                match self.exchange("migrate a record", requests, deadline.min(again_at)) {
                    Err(CtdbError::Timeout { .. }) if again_at < deadline => {}
                    Err(error) => return Err(error),
                    Ok(_) => break,
                }
            }
        }
        Ok(())
    }

    /// Tells ctdbd that a record on this node is now empty and can be deleted. Without this hint, ctdbd would
    /// take longer to find and remove the record.
    pub(crate) fn schedule_for_deletion(
        &mut self,
        database: DatabaseId,
        key: &[u8],
        header: &RecordHeader,
    ) -> Result<(), CtdbError> {
        let deadline = Instant::now() + self.timeout;
        let key_length = length_of(key)?;
        // ctdbd expects the record header at an 8-byte boundary, so pad the 4-byte database id that precedes
        // it.
        let padding = [0; 4];
        let id = database.0.to_ne_bytes();
        let data = [&id[..], &padding, header.as_bytes(), &key_length.to_ne_bytes(), key].concat();
        let order = Request::Control { opcode: Opcode::ScheduleForDeletion, node: None, data: &data };
        self.send("schedule a record for deletion", &[(0, order)], deadline)
    }

    /// Sends a control request to the local ctdbd and returns its reply. A nonzero status becomes an error.
    fn query(&mut self, operation: &'static str, opcode: Opcode, data: &[u8]) -> Result<Reply, CtdbError> {
        let reply = self.control(operation, opcode, None, data)?;
        if reply.status == 0 {
            Ok(reply)
        } else {
            Err(CtdbError::Refused { operation, status: reply.status, message: reply.message })
        }
    }

    fn control(
        &mut self,
        operation: &'static str,
        opcode: Opcode,
        node: Option<Pnn>,
        data: &[u8],
    ) -> Result<Reply, CtdbError> {
        let deadline = Instant::now() + self.timeout;
        let mut replies = self.exchange(operation, &[Request::Control { opcode, node, data }], deadline)?;
        Ok(replies.pop().unwrap_or_default())
    }

    /// Sends requests and waits for all their replies, which are returned in the order of the requests.
    fn exchange(
        &mut self,
        operation: &'static str,
        requests: &[Request<'_>],
        deadline: Instant,
    ) -> Result<Vec<Reply>, CtdbError> {
        let mut replies = Vec::with_capacity(requests.len());
        for requests in requests.chunks(IN_FLIGHT_MAX) {
            let numbered: Vec<_> = requests.iter().map(|request| (self.next_request(), *request)).collect();
            self.send(operation, &numbered, deadline)?;
            match self.receive_all(operation, &numbered, deadline) {
                Ok(some) => replies.extend(some),
                Err(error) => {
                    if !matches!(error, CtdbError::Timeout { .. } | CtdbError::Refused { .. }) {
                        self.close();
                    }
                    return Err(error);
                }
            }
        }
        Ok(replies)
    }

    /// The next request id. Ids increase, so that a late reply is not mistaken for the reply to a newer
    /// request. Id 0 is reserved for messages.
    fn next_request(&mut self) -> u32 {
        self.last_request = self.last_request.wrapping_add(1).max(1);
        self.last_request
    }

    fn send(
        &mut self,
        operation: &'static str,
        requests: &[(u32, Request<'_>)],
        deadline: Instant,
    ) -> Result<(), CtdbError> {
        let mut bytes = Vec::new();
        for (number, request) in requests {
            request.encode(*number, &mut bytes)?;
        }
        let mut rest = &bytes[..];
        while !rest.is_empty() {
            let written = bounded(operation, deadline, |remaining| {
                self.stream.set_write_timeout(Some(remaining))?;
                self.stream.write(rest)
            });
            // Close the connection if the write fails, because a partly sent packet cannot be completed
            // later.
            let length = written.inspect_err(|_| self.close())?;
            rest = &rest[length..];
        }
        Ok(())
    }

    /// Waits for the replies to all `requests`. They may arrive in any order, and are returned in request
    /// order.
    fn receive_all(
        &mut self,
        operation: &'static str,
        requests: &[(u32, Request<'_>)],
        deadline: Instant,
    ) -> Result<Vec<Reply>, CtdbError> {
        let places = requests.iter().enumerate().map(|(place, (number, _))| (*number, place));
        let mut waiting: BTreeMap<u32, usize> = places.collect();
        let mut replies = vec![Reply::default(); requests.len()];
        while !waiting.is_empty() {
            let Some((packet, length)) = Packet::parse(&self.received)? else {
                self.receive_some(operation, deadline)?;
                continue;
            };
            // Skip any packet that no request is waiting for. It is an unsolicited message or a late reply.
            let reply = match waiting.remove(&packet.request) {
                Some(place) => Some((place, packet.reply_to(&requests[place].1)?)),
                None => None,
            };
            self.received.drain(..length);
            match reply {
                Some((_, Reply { status, message, is_failed_call: true, .. })) => {
                    return Err(CtdbError::Refused { operation, status, message });
                }
                Some((place, reply)) => replies[place] = reply,
                None => {}
            }
        }
        Ok(replies)
    }

    fn receive_some(&mut self, operation: &'static str, deadline: Instant) -> Result<(), CtdbError> {
        let mut bytes = [0; READ_LEN];
        let length = bounded(operation, deadline, |remaining| {
            self.stream.set_read_timeout(Some(remaining))?;
            self.stream.read(&mut bytes)
        })?;
        if length == 0 {
            return Err(CtdbError::Closed { operation });
        }
        self.received.extend(&bytes[..length]);
        Ok(())
    }

    fn close(&self) {
        // Ignore the error: the socket may be closed already.
        let _ = self.stream.shutdown(Shutdown::Both);
    }
}

/// Connects to ctdbd. Retries until the deadline while its listen backlog is full.
fn connect(socket: &Path, deadline: Instant) -> io::Result<UnixStream> {
    let address = SockAddr::unix(socket)?;
    loop {
        let connecting = Socket::new(Domain::UNIX, Type::STREAM, None)?;
        match connecting.connect_timeout(&address, deadline.saturating_duration_since(Instant::now())) {
            Ok(()) => return Ok(UnixStream::from(OwnedFd::from(connecting))),
            Err(error) if error.kind() == ErrorKind::WouldBlock && Instant::now() < deadline => {
                thread::sleep(CONNECT_POLL);
            }
            Err(error) => return Err(error),
        }
    }
}

/// Runs one read or write, which must finish before the deadline. Retries on EINTR.
fn bounded(
    operation: &'static str,
    deadline: Instant,
    mut transfer: impl FnMut(Duration) -> io::Result<usize>,
) -> Result<usize, CtdbError> {
    loop {
        let remaining = deadline.saturating_duration_since(Instant::now());
        if remaining.is_zero() {
            return Err(CtdbError::Timeout { operation });
        }
        match transfer(remaining) {
            Ok(length) => return Ok(length),
            Err(error) if error.kind() == ErrorKind::Interrupted => {}
            Err(error) if error.kind() == ErrorKind::WouldBlock => {
                return Err(CtdbError::Timeout { operation });
            }
            Err(source) => return Err(CtdbError::Io { operation, source: Arc::new(source) }),
        }
    }
}

/// Appends a NUL terminator to a name, as C expects.
fn terminated(name: &str) -> Vec<u8> {
    [name.as_bytes(), &[0]].concat()
}

/// ctdbd cannot be reached, or refuses a request.
#[derive(Clone, Debug, Error)]
pub enum CtdbError {
    /// Connecting to ctdbd failed.
    #[error("cannot connect to ctdbd at {}; is ctdbd running, and is this its socket?", socket.display())]
    Connect {
        /// The path of ctdbd's socket.
        socket: PathBuf,
        /// The cause.
        source: Arc<io::Error>,
    },
    /// The connection is broken.
    #[error("cannot {operation}: the connection to ctdbd is broken")]
    Io {
        /// What was tried.
        operation: &'static str,
        /// The cause.
        source: Arc<io::Error>,
    },
    /// ctdbd has exited, or has closed the connection.
    #[error("cannot {operation}: ctdbd has closed the connection")]
    Closed {
        /// What was tried.
        operation: &'static str,
    },
    /// There was no reply in time. The cluster may be recovering, or a node may be hung.
    #[error(
        "cannot {operation}: request to ctdbd timed out; see `holdfast status`, or `ctdb status` under CTDB"
    )]
    Timeout {
        /// What was tried.
        operation: &'static str,
    },
    /// ctdbd has refused the request.
    #[error("cannot {operation}: ctdbd returned {status} {message}")]
    Refused {
        /// What was tried.
        operation: &'static str,
        /// The status of the reply.
        status: i32,
        /// ctdbd's error message, perhaps empty.
        message: String,
    },
    /// A packet is malformed.
    #[error("a packet to or from ctdbd is malformed")]
    Packet(#[from] PacketError),
    /// The cluster has no such database.
    #[error("the cluster has no database {name}; was smbd ever started there?")]
    NoSuchDatabase {
        /// The name of the database.
        name: String,
    },
    /// The flags with which ctdbd has opened a database show that it is not volatile.
    #[error("CTDB database {name} is not volatile (flags {flags:#x})")]
    NotVolatile {
        /// The name of the database.
        name: String,
        /// The flags with which ctdbd has opened the database.
        flags: i32,
    },
    /// The cluster is recovering its databases. They cannot be used until it has finished.
    #[error("the cluster is recovering its databases; check `ctdb status` if this persists")]
    Recovering,
    /// The record cannot be changed, because Samba also keeps it on disk for a persistent handle.
    #[error("cannot change a record in {name}: the file also has a persistent handle")]
    OnDisk {
        /// The database.
        name: String,
    },
    /// A record was migrated to this node several times, but migrated away each time before it could be
    /// locked.
    #[error("cannot change a record in {name}: CTDB migrated it to another node on every attempt")]
    Elsewhere {
        /// The database.
        name: String,
    },
}
