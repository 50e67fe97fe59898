//! The event loop of `clusterd`. It must never wait for a lock, a disk or a slow reader, because opening a
//! file on any node of the cluster depends on this loop.
//!
//! Three submodules each handle the events from one source: `clients` those from Samba's processes, `peers`
//! those from the other members, and `sidecar` those from the sidecar, which supplies the replicated state.
//! The submodules `queries` and `transactions` each handle one kind of request.

mod clients;
mod peers;
mod queries;
mod sidecar;
mod transactions;

use std::collections::{BTreeMap, VecDeque};
use std::convert::Infallible;
use std::fs::{self, DirBuilder, File, Permissions};
use std::os::unix::fs::{DirBuilderExt, MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::{Duration, SystemTime};
use std::{io, thread};

use anyhow::{Context, Result, ensure};
use prost::bytes::BytesMut;
use proto::pb::clusterd::v1 as pb;
use samba::tdb::{OpenFlags, RawRecord, Tdb, TdbFile};
use statedb::{DatabaseChange, DatabaseCluster, Instance, NodeId, Transaction};
use tokio::net::{UnixListener, UnixStream};
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep, sleep_until};
use tokio_util::task::AbortOnDropHandle;
use tracing::error;

use self::peers::Members;
use crate::Paths;
use crate::connection::{Connection, Frames, codec};
use crate::handshake::{Identity, Network};
use crate::key::Key;
use crate::numbering;
use crate::packet::{DatabaseId, check_name, database_id};
use crate::persistent::{self, LocalCopy, Written};
use crate::records::Records;

/// The interval between heartbeats, and between status reports. A peer's silence is measured by counting
/// these ticks rather than by the clock, so that peers do not appear silent when this process itself has been
/// paused.
const TICK: Duration = Duration::from_millis(100);

/// The pause before a locked record is tried again.
const RETRY_INTERVAL: Duration = Duration::from_micros(100);

/// The maximum number of queued events. While the queue is full, no connection is read.
const EVENTS_MAX: usize = 256;

/// The size in bytes of an ordinary transaction. If there is not enough free disk space for a transaction of
/// this size, the status shows a warning.
const USUAL_TRANSACTION_LEN: u64 = 1 << 20;

/// The state of the `clusterd` daemon. Its event loop dispatches each event to the responsible component.
pub struct Server {
    version: &'static str,
    started_at: SystemTime,
    view_began_at: SystemTime,
    events: Events,
    overview: queries::Overview,
    databases: Databases,
    records: Records,
    clients: clients::Clients,
    members: Members,
    questions: BTreeMap<u64, PendingQuestion>,
    sidecar: sidecar::Sidecar,
    /// The encrypted transactions that have not been proposed yet. Samba keeps the transaction lock of each
    /// database in a record in `g_lock.tdb`. A transaction waits here until `clusterd` gets the chain lock of
    /// that record.
    sealed: Vec<SealedTransaction>,
}

/// An encrypted transaction that has not been proposed yet.
struct SealedTransaction {
    caller: Caller,
    transaction: Transaction,
}

/// Sends events to the event loop, and assigns the ids that match an event to its connection or request.
struct Events {
    sender: mpsc::Sender<Event>,
    last_id: u64,
}

impl Events {
    fn next_id(&mut self) -> u64 {
        self.last_id += 1;
        self.last_id
    }

    fn connection(&mut self, stream: UnixStream, event: fn(u64, Option<BytesMut>) -> Event) -> Connection {
        Connection::new(self.next_id(), Frames::new(Box::new(stream), codec()), self.sender.clone(), event)
    }
}

/// This node's database files, and the worker thread that does the blocking I/O on them.
struct Databases {
    pnn: u32,
    paths: Paths,
    libtdb: Tdb,
    jobs: std::sync::mpsc::Sender<Job>,
    attached: BTreeMap<DatabaseId, Database>,
    /// The directory with this node's files of the persistent databases. `None` until the cluster's databases
    /// have been initialised.
    directory: Option<PathBuf>,
}

impl Databases {
    /// The id of a database. Fails if the name is unsafe, or conflicts with an attached database.
    fn checked_id(&self, name: &str, is_persistent: bool) -> Result<DatabaseId> {
        let id = database_id(check_name(name)?);
        if let Some(database) = self.attached.get(&id) {
            let is_same = database.name == name && database.persistent.is_some() == is_persistent;
            ensure!(is_same, "{name} conflicts with the attached database {}", database.path.display());
        }
        Ok(id)
    }

    /// Creates this node's file of a database, unless it exists.
    fn attach(&mut self, records: &mut Records, name: &str, is_persistent: bool) -> Result<&Database> {
        let id = self.checked_id(name, is_persistent)?;
        if !self.attached.contains_key(&id) {
            let (directory, flags) = match (is_persistent, persistent::backed_up(name)) {
                (false, _) => (self.paths.volatile(), OpenFlags::volatile(&self.libtdb)),
                // This database holds Samba's backups of persistent handles. Put it into the volatile
                // directory instead of on disk, because a handle must not outlive the replicated state.
                (true, Some(_)) => (self.paths.volatile(), OpenFlags::UNSYNCED),
                (true, None) => {
                    (self.directory.clone().context("there are no contents yet")?, OpenFlags::PERSISTENT)
                }
            };
            let path = directory.join(format!("{name}.{}", self.pnn));
            let own_flags = if is_persistent { flags.unmapped() } else { flags };
            let file = TdbFile::create(&self.libtdb, &path, own_flags)?;
            let mut persistent = None;
            match is_persistent {
                true => persistent = Some(Arc::new(Mutex::new(LocalCopy::new(file, path.clone())))),
                false => records.attach(id, file),
            }
            self.attached
                .insert(id, Database { name: name.to_owned(), path, flags, persistent, writer: None });
        }
        Ok(&self.attached[&id])
    }

    /// Returns an error unless every member has enough disk space for the transaction. The check is needed
    /// because a member has to exit if it cannot write a committed transaction to its file.
    fn check_space(&self, Transaction { database, rows, .. }: &Transaction, members: &Members) -> Result<()> {
        if persistent::backed_up(database).is_some() {
            return Ok(());
        }
        let file_len = self.attached[&database_id(database)].path.metadata().map_or(0, |file| file.len());
        let needed = crate::space_for(file_len + rows.iter().map(|row| row.sealed.len() as u64).sum::<u64>());
        for (node, resources) in members.resources_of_all(&self.paths) {
            ensure!(
                resources.is_none_or(|resources| resources.free_bytes >= needed),
                "its transaction in {database} needs {} MiB of free space in [samba.clusterd] data_dir \
                 of node {node}",
                needed >> 20
            );
        }
        Ok(())
    }

    fn warning(&self, members: &Members) -> Option<String> {
        let files = self.attached.values().filter(|database| database.path.starts_with(&self.paths.data_dir));
        let largest = files.filter_map(|database| Some(database.path.metadata().ok()?.len())).max();
        let needed = crate::space_for(largest.unwrap_or(0) + USUAL_TRANSACTION_LEN);
        if members.resources(&self.paths).free_bytes < needed {
            let mib = needed.div_ceil(1 << 20);
            return Some(format!(
                "changes of users and shares need {mib} MiB: make space in its [samba.clusterd] data_dir"
            ));
        }
        let blocked = |database: &Database| database.writer.as_ref()?.warning(&database.name);
        if let Some(warning) = self.attached.values().find_map(blocked) {
            return Some(warning);
        }
        let file = members.lacks_key.then(|| members.key_file.display())?;
        Some(format!(
            "its clusterd could not restart: {file} lacks the key; copy that file from another file server"
        ))
    }

    fn run(&self, job: impl FnOnce() -> Result<Event> + Send + 'static) {
        self.jobs.send(Box::new(job)).expect("the thread runs as long as the server");
    }
}

struct Database {
    name: String,
    path: PathBuf,
    flags: OpenFlags,
    /// The file of a persistent database. It is `None` for a volatile database, whose file is in [`Records`].
    persistent: Option<Arc<Mutex<LocalCopy>>>,
    writer: Option<transactions::Writer>,
}

impl Database {
    /// Whether another program has changed the file. Returns false while the worker thread is using the file;
    /// a later call checks it.
    fn is_modified(&self) -> bool {
        self.persistent.as_ref().is_some_and(|copy| copy.try_lock().is_ok_and(|copy| copy.is_modified()))
    }
}

/// The sender of a CTDB control. It identifies the Samba process and its request, so that the reply can be
/// sent later.
#[derive(Clone, Copy, Debug)]
struct Caller {
    client: u64,
    pid: u32,
    request: Option<u32>,
    /// The database to which this caller is committing, if `clusterd` holds the chain lock of that database's
    /// record in `g_lock.tdb`. The chain lock is held until the commit ends, so that no other process can
    /// begin a transaction on the database.
    locked: Option<DatabaseId>,
}

/// The recipient of a database traverse. It identifies the Samba process and its request, so that the records
/// can be sent to it.
struct Traversal {
    client: u64,
    id: u32,
    srvid: u64,
}

/// A request to several members. It is complete when each of them has answered or has been removed, and has
/// no timeout.
enum Question {
    Exists(Caller, bool),
    Query(Caller),
    Mirror(u64),
    Traverse(Traversal, DatabaseId, BTreeMap<Vec<u8>, pb::RecordCopy>),
}

struct PendingQuestion {
    /// The members that have not answered yet.
    waiting: Vec<u64>,
    question: Question,
}

enum Event {
    NewClient(UnixStream),
    NewEventClient(UnixStream),
    NewSidecar(UnixStream),
    NewPeer(Instance, Box<Frames>),
    /// A frame has arrived on the connection with this id. `None` means that the connection has closed.
    Client(u64, Option<BytesMut>),
    Sidecar(u64, Option<BytesMut>),
    Peer(u64, Option<BytesMut>),
    /// The worker thread has finished writing an update from the sidecar: the update's transactions are now
    /// in the database files.
    Updated(Box<pb::Update>, DatabaseCluster, Vec<Written>),
    Decided(pb::Decision),
    Sealed(Caller, Result<Transaction>),
    /// The records of a persistent database, for a traverse.
    Traversed(Traversal, Result<Vec<RawRecord>>),
    /// The worker thread has read this node's previous copy of the persistent databases. The cluster's
    /// databases have not been initialised yet, and these changes will initialise them from that copy.
    InitialContents(VecDeque<DatabaseChange>),
    Failed(anyhow::Error),
}

/// Work that may block. Jobs run in order, on a thread of their own.
type Job = Box<dyn FnOnce() -> Result<Event> + Send>;

impl Server {
    /// Serves Samba until this `clusterd` is removed from the cluster. The callback `network` is called once
    /// Samba's socket accepts connections. The caller must end the process if a task or a thread panics.
    ///
    /// # Errors
    ///
    /// Fails if this `clusterd` has been expelled from the cluster, or if a file or a socket cannot be used.
    /// The caller must then exit, which also ends all Samba processes on this node.
    pub async fn run(
        node: NodeId,
        key_file: PathBuf,
        paths: Paths,
        version: &'static str,
        network: impl FnOnce() -> io::Result<Network>,
    ) -> Result<Infallible> {
        paths.check_format()?;
        let key = Key::load(&key_file)?;
        let _lock = prepare_directories(&paths)?;
        let (sender, inbox) = mpsc::channel(EVENTS_MAX);
        let events = Events { sender, last_id: 0 };
        let _listeners = [
            listen(&paths, &paths.control_socket(), &events, Event::NewSidecar)?,
            listen(&paths, &paths.run_dir.join("eventd.socket"), &events, Event::NewEventClient)?,
            listen(&paths, &paths.samba_socket(), &events, Event::NewClient)?,
        ];
        let network = network().context("cannot listen for other members")?;
        let (jobs, queued) = std::sync::mpsc::channel::<Job>();
        let results = events.sender.clone();
        let work = move || {
            queued.iter().all(|job| results.blocking_send(job().unwrap_or_else(Event::Failed)).is_ok())
        };
        thread::Builder::new().name("databases".to_owned()).spawn(work)?;
        let libtdb = Tdb::load()?;
        let identity = Identity { node, instance: Instance(rand::random()), key: Arc::new(key) };
        let started_at = SystemTime::now();
        let pnn = numbering::pnn(node);
        let server = Self {
            version,
            started_at,
            view_began_at: started_at,
            events,
            overview: queries::Overview::default(),
            databases: Databases { pnn, paths, libtdb, jobs, attached: BTreeMap::new(), directory: None },
            records: Records::new(pnn),
            clients: clients::Clients::default(),
            members: Members::new(identity, key_file),
            questions: BTreeMap::new(),
            sidecar: sidecar::Sidecar::default(),
            sealed: Vec::new(),
        };
        server.serve(inbox, network).await
    }

    async fn serve(mut self, mut inbox: mpsc::Receiver<Event>, mut network: Network) -> Result<Infallible> {
        let mut events = Vec::new();
        let mut tick_at = Instant::now();
        let socket = self.databases.paths.samba_socket();
        let inode = || socket.metadata().ok().map(|file| file.ino());
        let own = inode().unwrap_or_default();
        let mut timer = std::pin::pin!(sleep_until(tick_at));
        loop {
            tokio::select! {
                _ = inbox.recv_many(&mut events, EVENTS_MAX) => {
                    events.drain(..).try_for_each(|event| self.handle(event))?;
                }
                Some((stream, node)) = network.incoming.recv() => {
                    tokio::spawn(self.members.greet(&self.events, async { Ok(stream) }, node, None));
                }
                () = &mut timer => {
                    if Instant::now() >= tick_at {
                        tick_at = Instant::now() + TICK;
                        // Exit if the socket is gone, because no new client could connect. The next start
                        // creates the socket again.
                        let is_own = inode() == Some(own);
                        ensure!(is_own, "another program has removed or replaced {}", socket.display());
                        self.records.tick()?;
                        self.watch_writers()?;
                        self.members.reload_key();
                        self.announce_leader();
                        self.clients.tick(&mut self.records);
                        self.members.tick(&network, &self.events);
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

    fn handle(&mut self, event: Event) -> Result<()> {
        match event {
            Event::NewClient(stream) => self.clients.accept(stream, self.is_serving(), &mut self.events),
            Event::NewEventClient(stream) => drop(tokio::spawn(crate::tool::refuse_event_client(stream))),
            Event::NewSidecar(stream) => self.accept_sidecar(stream),
            Event::NewPeer(instance, frames) => self.members.accept(instance, *frames, &mut self.events),
            Event::Client(client, Some(packet)) => self.on_packet(client, &packet)?,
            Event::Client(client, None) => self.clients.remove(&mut self.records, client),
            Event::Sidecar(connection, frame) => self.on_sidecar_frame(connection, frame)?,
            Event::Peer(connection, frame) => self.members.on_frame(connection, frame),
            Event::Updated(update, cluster, written) => self.on_updated(*update, cluster, written)?,
            Event::Decided(decision) => self.on_decided(decision)?,
            Event::Sealed(caller, Ok(sealed)) => match self.databases.check_space(&sealed, &self.members) {
                Ok(()) => self.sealed.push(SealedTransaction { caller, transaction: sealed }),
                Err(error) => self.clients.disconnect(&mut self.records, caller.client, &error.to_string()),
            },
            Event::Sealed(Caller { client, .. }, Err(error))
            | Event::Traversed(Traversal { client, .. }, Err(error)) => {
                self.clients.disconnect(&mut self.records, client, &error.to_string())
            }
            Event::Traversed(to, Ok(records)) => self.clients.send_traverse(to, records.into_iter()),
            Event::InitialContents(changes) => self.initialize(changes),
            Event::Failed(error) => return Err(error),
        }
        Ok(())
    }

    fn is_serving(&self) -> bool {
        let Members { cluster, identity, .. } = &self.members;
        self.records.view().own != 0 && cluster.origin.is_some() && cluster.member(identity.node).is_some()
    }
}

/// Empties the directory of the volatile databases. Returns the lock that keeps a second `clusterd` out.
fn prepare_directories(paths: &Paths) -> Result<File> {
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

/// Listens on a socket at `path`. The socket is created in a private directory and then moved, so that other
/// users never have access to it.
fn listen(
    paths: &Paths,
    path: &Path,
    events: &Events,
    event: fn(UnixStream) -> Event,
) -> Result<AbortOnDropHandle<()>> {
    let private = paths.volatile().join("new");
    let events = events.sender.clone();
    let listener = UnixListener::bind(&private).and_then(|listener| {
        fs::set_permissions(&private, Permissions::from_mode(0o600))?;
        fs::rename(&private, path).map(|()| listener)
    });
    let listener = listener.with_context(|| format!("cannot listen at {}", path.display()))?;
    Ok(AbortOnDropHandle::new(tokio::spawn(async move {
        while !events.is_closed() {
            match listener.accept().await {
                Ok((stream, _)) => drop(events.send(event(stream)).await),
                Err(error) => {
                    error!(%error, "cannot accept a connection of Samba");
                    sleep(TICK).await;
                }
            }
        }
    })))
}
