//! The event loop. It never waits for a lock, a disk or a reader: every new open in the cluster waits for it.
//!
//! Each submodule handles the events of one party: `clients` are the processes of Samba, `peers` the other
//! members, and `sidecar` the source of the replicated state. `queries` and `transactions` are two kinds of
//! requests.

mod clients;
mod peers;
mod queries;
mod sidecar;
mod transactions;

use std::collections::{BTreeMap, BTreeSet, HashMap, VecDeque};
use std::convert::Infallible;
use std::fs::{self, DirBuilder, File, Permissions};
use std::net::IpAddr;
use std::os::unix::fs::{DirBuilderExt, MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::{Duration, SystemTime};
use std::{io, thread};

use anyhow::{Context, ensure};
use prost::bytes::BytesMut;
use proto::pb::clusterd::v1 as pb;
use samba::tdb::{OpenFlags, RawRecord, Tdb, TdbFile};
use statedb::{DatabaseChange, DatabaseCluster, Instance, NodeId, Transaction};
use tokio::net::{UnixListener, UnixStream};
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep, sleep_until};
use tracing::error;

use crate::Paths;
use crate::connection::{Connection, Frames, Task, codec};
use crate::handshake::{Identity, Network};
use crate::key::Key;
use crate::packet::{DatabaseId, check_name, database_id};
use crate::persistent::{self, LocalCopy, Written};
use crate::records::Records;

/// The interval of heartbeats and of status reports. Silence is counted in ticks, so a pause of this process
/// is not taken for the silence of its peers.
const TICK: Duration = Duration::from_millis(100);

/// The pause before a locked record is tried again.
const RETRY_INTERVAL: Duration = Duration::from_micros(100);

/// How many events may wait. Beyond that, no connection is read.
const EVENTS_MAX: usize = 256;

/// A `clusterd`.
pub struct Server {
    identity: Identity,
    paths: Paths,
    version: &'static str,
    started_at: SystemTime,
    view_began_at: SystemTime,
    key_file: PathBuf,
    /// Whether that file has lost the version that the cluster uses.
    lacks_key: bool,
    libtdb: Tdb,
    events: mpsc::Sender<Event>,
    last_id: u64,

    /// The replicated state whose transactions are in the files.
    cluster: DatabaseCluster,
    addresses: BTreeMap<u64, String>,
    public_addresses: Vec<IpAddr>,
    overview: pb::Overview,
    databases: BTreeMap<DatabaseId, Database>,
    /// Where the persistent databases are. `None` until the cluster has its initial contents.
    directory: Option<PathBuf>,
    records: Records,

    clients: HashMap<u64, clients::Client>,
    /// Pairs of a srvid and a client that has registered it.
    registered: BTreeSet<(u64, u64)>,
    /// The connections that wait for this process to join, and since when.
    early: VecDeque<(Instant, UnixStream)>,

    peers: BTreeMap<Instance, peers::Peer>,
    /// The messages that this member has sent to itself.
    loopback: VecDeque<pb::PeerMessage>,
    questions: BTreeMap<u64, (Vec<u64>, Question)>,

    sidecar: sidecar::Sidecar,
    /// The transactions that wait for a chain lock before they are proposed.
    sealed: Vec<(Caller, Transaction)>,
    /// The proposals without a decision. Those without a caller are this process's own.
    proposals: BTreeMap<u64, (DatabaseChange, Option<Caller>)>,
    /// Whether there was a proposal since the last tick. More are likely to follow.
    has_proposed: bool,
    /// The committed transactions, each with the revision that all members must reach before the reply.
    committed: VecDeque<(u64, Caller)>,
}

struct Database {
    name: String,
    path: PathBuf,
    flags: OpenFlags,
    /// `None` for a volatile database, whose file is in [`Records`].
    persistent: Option<Arc<Mutex<LocalCopy>>>,
}

impl Database {
    /// Whether another program has changed the file. One that is being written is checked next time.
    fn is_modified(&self) -> bool {
        self.persistent.as_ref().is_some_and(|copy| copy.try_lock().is_ok_and(|it| it.is_modified()))
    }
}

/// Where the reply to a control goes.
#[derive(Clone, Copy, Debug)]
struct Caller {
    client: u64,
    pid: u32,
    request: Option<u32>,
    /// The database whose transaction lock is kept for it.
    locked: Option<DatabaseId>,
}

/// A request that is complete when each asked member has answered, or is removed. There is no timeout.
enum Question {
    Exists(Caller, bool),
    Query(Caller),
    Mirror(u64),
    Traverse {
        client: u64,
        database: DatabaseId,
        id: u32,
        srvid: u64,
        newest: BTreeMap<Vec<u8>, pb::RecordCopy>,
    },
}

enum Event {
    NewClient(UnixStream),
    NewSidecar(UnixStream),
    NewPeer(Instance, Box<Frames>),
    /// A frame of the connection with this id, or its end.
    Client(u64, Option<BytesMut>),
    Sidecar(u64, Option<BytesMut>),
    Peer(u64, Option<BytesMut>),
    /// The transactions of an update are in the files.
    Updated(Box<pb::Update>, DatabaseCluster, Vec<Written>),
    Decided(pb::Decision),
    Sealed(Caller, anyhow::Result<Transaction>),
    /// The records of a persistent database, for a traverse.
    Traversed {
        client: u64,
        id: u32,
        srvid: u64,
        records: Result<Vec<RawRecord>, samba::LibtdbError>,
    },
    /// The files that this node had before, for a cluster without contents.
    InitialContents(VecDeque<DatabaseChange>),
    Failed(anyhow::Error),
}

/// Work that may block. Jobs run in order, on a thread of their own.
type Job = Box<dyn FnOnce() -> anyhow::Result<Event> + Send>;

impl Server {
    /// Serves Samba until this member is removed. `network` is called when Samba can connect. The caller
    /// must end the process if a task or a thread panics.
    ///
    /// # Errors
    ///
    /// After an expulsion, or if a file or a socket cannot be used. The process must then exit, which ends
    /// all processes of Samba on this node.
    pub async fn run(
        node: NodeId,
        key_file: PathBuf,
        paths: Paths,
        version: &'static str,
        network: impl FnOnce() -> io::Result<Network>,
    ) -> anyhow::Result<Infallible> {
        let key = Key::load(&key_file)?;
        let _lock = prepare_directories(&paths)?;
        let (events, inbox) = mpsc::channel(EVENTS_MAX);
        let _listeners = [
            listen(&paths, &paths.control_socket(), &events, Event::NewSidecar)?,
            listen(&paths, &paths.samba_socket(), &events, Event::NewClient)?,
        ];
        let network = network().context("cannot listen for other members")?;
        let ((jobs, queued), results) = (std::sync::mpsc::channel::<Job>(), events.clone());
        let work = move || {
            queued.iter().all(|job| results.blocking_send(job().unwrap_or_else(Event::Failed)).is_ok())
        };
        thread::Builder::new().name("databases".to_owned()).spawn(work)?;
        let server = Self {
            identity: Identity { node, instance: Instance(rand::random()), key: Arc::new(key) },
            paths,
            version,
            started_at: SystemTime::now(),
            view_began_at: SystemTime::now(),
            key_file,
            lacks_key: false,
            libtdb: Tdb::load()?,
            events,
            last_id: 0,
            cluster: DatabaseCluster::default(),
            addresses: BTreeMap::new(),
            public_addresses: Vec::new(),
            overview: pb::Overview::default(),
            databases: BTreeMap::new(),
            directory: None,
            records: Records::new(node.0.try_into()?),
            clients: HashMap::new(),
            registered: BTreeSet::new(),
            early: VecDeque::new(),
            peers: BTreeMap::new(),
            loopback: VecDeque::new(),
            questions: BTreeMap::new(),
            sidecar: sidecar::Sidecar::new(jobs),
            sealed: Vec::new(),
            proposals: BTreeMap::new(),
            has_proposed: false,
            committed: VecDeque::new(),
        };
        server.serve(inbox, network).await
    }

    async fn serve(
        mut self,
        mut inbox: mpsc::Receiver<Event>,
        mut network: Network,
    ) -> anyhow::Result<Infallible> {
        let (mut events, mut tick_at) = (Vec::new(), Instant::now());
        let socket = self.paths.samba_socket();
        let inode = || socket.metadata().ok().map(|file| file.ino());
        let own = inode().unwrap_or_default();
        let mut timer = std::pin::pin!(sleep_until(tick_at));
        loop {
            tokio::select! {
                _ = inbox.recv_many(&mut events, EVENTS_MAX) => events.drain(..).try_for_each(|event| self.handle(event))?,
                Some((stream, node)) = network.incoming.recv() => {
                    tokio::spawn(self.greet(async { Ok(stream) }, node, None));
                }
                () = &mut timer => {
                    if Instant::now() >= tick_at {
                        tick_at = Instant::now() + TICK;
                        // No new client could connect. The next start creates the socket again.
                        ensure!(inode() == Some(own), "another program has removed or replaced {}", socket.display());
                        self.records.tick()?;
                        self.reload_key();
                        self.tick_clients();
                        self.tick_peers(&network);
                        self.tick_sidecar();
                    } else {
                        self.records.background_step()?;
                    }
                    timer.as_mut().reset(tick_at);
                }
            }
            self.records.retry()?;
            self.propose_sealed()?;
            self.exchange_messages()?;
            self.reply_to_committed();
            if self.records.has_work() || !self.sealed.is_empty() {
                let retry_at = timer.deadline().min(Instant::now() + RETRY_INTERVAL);
                timer.as_mut().reset(retry_at);
            }
        }
    }

    fn handle(&mut self, event: Event) -> anyhow::Result<()> {
        match event {
            Event::NewClient(stream) => self.accept_client(stream),
            Event::NewSidecar(stream) => self.accept_sidecar(stream),
            Event::NewPeer(instance, frames) => self.accept_peer(instance, *frames),
            Event::Client(client, Some(packet)) => self.on_packet(client, &packet)?,
            Event::Client(client, None) => self.remove_client(client),
            Event::Sidecar(connection, frame) => self.on_sidecar_frame(connection, frame)?,
            Event::Peer(connection, frame) => self.on_peer_frame(connection, frame),
            Event::Updated(update, cluster, written) => self.on_updated(*update, cluster, written)?,
            Event::Decided(decision) => self.on_decided(decision)?,
            Event::Sealed(caller, transaction) => self.on_sealed(caller, transaction),
            Event::Traversed { client, records: Err(error), .. } => {
                self.disconnect(client, &error.to_string())
            }
            Event::Traversed { client, id, srvid, records: Ok(records) } => {
                self.send_traverse(client, id, srvid, records.into_iter())
            }
            Event::InitialContents(changes) => self.initialize(changes),
            Event::Failed(error) => return Err(error),
        }
        Ok(())
    }

    /// Samba's number of this node.
    fn pnn(&self) -> u32 {
        self.identity.node.0 as u32
    }

    fn has_joined(&self) -> bool {
        self.records.view().own != 0
    }

    fn is_serving(&self) -> bool {
        self.has_joined()
            && self.cluster.origin.is_some()
            && self.cluster.member(self.identity.node).is_some()
    }

    fn resources(&self) -> pb::Resources {
        // A file system without a size has no limit.
        let space = rustix::fs::statvfs(&self.paths.data_dir).ok().filter(|it| it.f_blocks != 0);
        let free_bytes = space.map_or(u64::MAX, |it| it.f_bavail.saturating_mul(it.f_frsize));
        pb::Resources { free_bytes, newest_key_id: self.identity.key.ids().pop().unwrap_or_default() }
    }

    /// Follows the key file, and the version that the cluster uses. A file without that version is ignored.
    fn reload_key(&mut self) {
        let id = &self.cluster.key_id;
        let current = |key: Key| if id.is_empty() { Some(key) } else { key.with_current(id) };
        let of_file = Key::load(&self.key_file).ok().and_then(current);
        self.lacks_key = of_file.is_none();
        if let Some(key) = of_file.or_else(|| current(Key::clone(&self.identity.key))) {
            self.identity.key = Arc::new(key);
        }
    }

    fn next_id(&mut self) -> u64 {
        self.last_id += 1;
        self.last_id
    }

    fn connection(&mut self, stream: UnixStream, event: fn(u64, Option<BytesMut>) -> Event) -> Connection {
        Connection::new(self.next_id(), Frames::new(Box::new(stream), codec()), self.events.clone(), event)
    }

    /// Creates this node's file of a database, unless it exists.
    fn attach(&mut self, name: &str, is_persistent: bool) -> anyhow::Result<&Database> {
        let id = database_id(check_name(name)?);
        if !self.databases.contains_key(&id) {
            let (directory, flags) = match (is_persistent, persistent::backed_up(name)) {
                (false, _) => (self.paths.volatile(), OpenFlags::volatile(&self.libtdb)),
                // Handles must not outlive the replicated state, so their backups need no disk here.
                (true, Some(_)) => (self.paths.volatile(), OpenFlags::UNSYNCED),
                (true, None) => {
                    (self.directory.clone().context("there are no contents yet")?, OpenFlags::PERSISTENT)
                }
            };
            let path = directory.join(format!("{name}.{}", self.pnn()));
            let own_flags = if is_persistent { flags.unmapped() } else { flags };
            let (file, mut persistent) = (TdbFile::create(&self.libtdb, &path, own_flags)?, None);
            match is_persistent {
                true => persistent = Some(Arc::new(Mutex::new(LocalCopy::new(file, path.clone())))),
                false => self.records.attach(id, file),
            }
            self.databases.insert(id, Database { name: name.to_owned(), path, flags, persistent });
        }
        let database = &self.databases[&id];
        let is_same = database.name == name && database.persistent.is_some() == is_persistent;
        ensure!(is_same, "{name} conflicts with the attached database {}", database.path.display());
        Ok(database)
    }
}

/// Empties the directory of the volatile databases. Returns the lock that keeps a second `clusterd` out.
fn prepare_directories(paths: &Paths) -> anyhow::Result<File> {
    let create = |path: &Path, mode| {
        let created = DirBuilder::new().recursive(true).mode(mode).create(path);
        created.with_context(|| format!("cannot create {}", path.display()))
    };
    let volatile = paths.volatile();
    create(&paths.run_dir, 0o755)?;
    create(&paths.data_dir, 0o700)?;
    create(&volatile, 0o700)?;
    let lock = File::open(&volatile).with_context(|| format!("cannot open {}", volatile.display()))?;
    lock.try_lock()
        .with_context(|| format!("cannot lock {}; is another clusterd running?", volatile.display()))?;
    lock.set_permissions(Permissions::from_mode(0o700))?;
    let emptied = fs::read_dir(&volatile)?.try_for_each(|file| fs::remove_file(file?.path()));
    emptied.with_context(|| format!("cannot empty {}", volatile.display()))?;
    Ok(lock)
}

/// Accepts connections at a socket that no other user could ever reach.
fn listen(
    paths: &Paths,
    path: &Path,
    events: &mpsc::Sender<Event>,
    event: fn(UnixStream) -> Event,
) -> anyhow::Result<Task> {
    let (private, events) = (paths.volatile().join("new"), events.clone());
    let listener = UnixListener::bind(&private).and_then(|listener| {
        fs::set_permissions(&private, Permissions::from_mode(0o600))?;
        fs::rename(&private, path).map(|()| listener)
    });
    let listener = listener.with_context(|| format!("cannot listen at {}", path.display()))?;
    Ok(Task::spawn(async move {
        while !events.is_closed() {
            match listener.accept().await {
                Ok((stream, _)) => drop(events.send(event(stream)).await),
                Err(error) => {
                    error!(%error, "cannot accept a connection of Samba");
                    sleep(TICK).await;
                }
            }
        }
    }))
}
