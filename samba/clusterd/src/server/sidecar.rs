//! Receives the replicated state from the sidecar. `clusterd` keeps serving while the sidecar restarts. Only
//! three things have to wait for the sidecar: transactions, the mirroring of changed records to other nodes,
//! and changes of membership.

use std::collections::{BTreeMap, VecDeque};
use std::fs::File;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, bail, ensure};
use prost::Message;
use prost::bytes::BytesMut;
use proto::pb::clusterd::v1 as pb;
use proto::pb::clusterd::v1::from_sidecar::Message as FromSidecar;
use proto::pb::clusterd::v1::to_sidecar::Message as ToSidecar;
use samba::tdb::Tdb;
use statedb::{DatabaseChange, DatabaseCluster, Instance, Transaction};
use tokio::net::UnixStream;
use tracing::{error, info};

use super::{Caller, Databases, Event, Server, TICK};
use crate::Paths;
use crate::connection::Connection;
use crate::handshake::Identity;
use crate::packet::database_id;
use crate::persistent::{self, Contents, Write, Written};
use crate::protocol::View;

/// How long a process that is reading a database file may block the write of a transaction. After this time,
/// `clusterd` kills the process. The limit is short because the whole cluster waits for the write, and would
/// soon expel this member.
const READER_TIMEOUT: Duration = Duration::from_secs(2);

/// How long to wait before refusing a Samba process when CTDB's databases have not been imported yet. Without
/// this delay, systemd would restart the refused `smbd` in a tight loop.
const IMPORT_TIMEOUT: Duration = Duration::from_secs(2);

/// How long the status shows a warning after `clusterd` has skipped an invalid row or database in the
/// replicated state. The warning reappears each time `clusterd` restarts.
const SKIPPED_REPORTED_FOR: Duration = Duration::from_secs(15 * 60);

#[derive(Default)]
pub(super) struct Sidecar {
    connection: Option<Connection>,
    /// Whether at least one update from the sidecar has been applied.
    has_updated: bool,
    /// The member that initialised the cluster's databases, according to the latest update from the sidecar.
    /// Like `sequences`, it is set on receipt, before the update has been written to the files.
    origin: Option<Instance>,
    sequences: BTreeMap<String, u64>,
    /// How many updates are being written to the files.
    writes_in_progress: usize,
    /// How long the pending file writes have made no progress. A process that reads one of the files can
    /// block these writes.
    writes_stalled_for: Duration,
    /// Instructions that tell the administrator to import CTDB's databases. `Some` while that import is
    /// outstanding and this `clusterd` therefore refuses to initialise the cluster's databases.
    import_due: Option<String>,
    /// The changes that this member has yet to propose in order to initialise the cluster's databases from
    /// its local copy.
    initial: VecDeque<DatabaseChange>,
    /// A persistent database that another program has changed.
    modified_file: Option<String>,
    /// The warning about the last row or database that was skipped, and when that happened.
    skipped: Option<Skipped>,
    /// The proposals that the cluster has not decided yet, by their ids.
    pub(super) proposals: BTreeMap<u64, Proposal>,
    /// Whether this member has proposed a change since the last tick. If so, more changes are likely to
    /// follow, so it does not tell its peers that it is idle.
    pub(super) has_proposed: bool,
    /// The committed transactions whose callers are still waiting for a reply.
    pub(super) committed: VecDeque<Committed>,
}

struct Skipped {
    warning: String,
    skipped_at: Instant,
}

pub(super) struct Proposal {
    change: DatabaseChange,
    /// The process that waits for the result. `None` if `clusterd` itself has proposed the change.
    pub(super) caller: Option<Caller>,
}

pub(super) struct Committed {
    /// The revision that all members must have in their files before the caller gets its reply.
    pub(super) revision: u64,
    pub(super) caller: Caller,
}

impl Sidecar {
    pub(super) fn is_connected(&self) -> bool {
        self.connection.is_some()
    }

    pub(super) fn tell(&self, message: ToSidecar) {
        let Some(connection) = &self.connection else { return };
        connection.send(pb::ToSidecar { message: Some(message) }.encode_to_vec());
    }

    pub(super) fn propose(&mut self, id: u64, change: DatabaseChange, caller: Option<Caller>) {
        self.send_proposal(id, &change);
        self.proposals.insert(id, Proposal { change, caller });
        self.has_proposed = true;
    }

    fn note_skipped(&mut self, what: &str) {
        let warning = format!(
            "its clusterd has skipped {what:.300}: a node without the key may have forged that; check the users with `pdbedit -L`, and see docs/operating/security.md"
        );
        error!("{warning}");
        self.skipped = Some(Skipped { warning, skipped_at: Instant::now() });
    }

    fn warning(&self) -> Option<String> {
        let Skipped { warning, skipped_at } = self.skipped.as_ref()?;
        (skipped_at.elapsed() < SKIPPED_REPORTED_FOR).then(|| warning.clone())
    }

    fn send_proposal(&self, id: u64, change: &DatabaseChange) {
        self.tell(ToSidecar::Proposal(pb::Proposal { id, change: Some(change.into()) }));
    }

    /// Whether a transaction of the process `pid` is still being committed. `clusterd` reports such a process
    /// as alive until the commit ends, even if it has died. Otherwise the next writer could take over the
    /// transaction lock before the changes are readable.
    pub(super) fn is_committing(&self, pid: u32) -> bool {
        let proposers = self.proposals.values().filter_map(|proposal| proposal.caller.as_ref());
        proposers
            .chain(self.committed.iter().map(|committed| &committed.caller))
            .any(|writer| writer.pid == pid)
    }
}

impl Server {
    pub(super) fn accept_sidecar(&mut self, stream: UnixStream) {
        self.sidecar.connection = Some(self.events.connection(stream, Event::Sidecar));
        self.report();
        for (id, proposal) in &self.sidecar.proposals {
            self.sidecar.send_proposal(*id, &proposal.change);
        }
    }

    pub(super) fn tick_sidecar(&mut self) {
        self.sidecar.has_proposed = false;
        if self.sidecar.connection.as_ref().is_some_and(|connection| connection.queued() == 0) {
            self.report();
        }
        if self.sidecar.writes_in_progress > 0 {
            let waited = &mut self.sidecar.writes_stalled_for;
            *waited += TICK;
            if *waited >= READER_TIMEOUT {
                *waited = Duration::ZERO;
                tokio::task::spawn_blocking(persistent::kill_blocking_reader);
            }
        }
        let cluster = &self.members.cluster;
        let node = self.members.identity.node;
        let has_room = cluster.members.iter().all(|member| member.node != node && cluster.origin.is_some());
        let is_ready = self.sidecar.has_updated && self.sidecar.proposals.is_empty();
        let would_be_first = has_room && is_ready && self.sidecar.origin.is_none();
        self.sidecar.import_due =
            if would_be_first { crate::transfer::due_import::reason(&self.databases.paths) } else { None };
        if let Some(reason) = &self.sidecar.import_due {
            return self.clients.refuse_early(IMPORT_TIMEOUT, reason);
        }
        if has_room && is_ready && self.members.reaches_all() {
            let instance = self.members.identity.instance;
            let key_id = self.members.identity.key.id();
            let join = DatabaseChange::Join { node, instance, view: cluster.view, key_id };
            self.sidecar.propose(self.events.next_id(), join, None);
        }
    }

    fn report(&mut self) {
        if let Some(database) = self.databases.attached.values().find(|database| database.is_modified()) {
            self.sidecar.modified_file = Some(database.path.display().to_string());
        }
        self.sidecar.tell(ToSidecar::Status(pb::Status {
            instance: self.members.identity.instance.0.into(),
            key_id: self.members.identity.key.id(),
            version: self.version.to_owned(),
            sequences: self.sidecar.sequences.clone(),
            view: self.members.cluster.view,
            is_serving: self.is_serving(),
            peers: self.members.peer_statuses(),
            records: self.records.len() as u64,
            pulls: self.records.pulls,
            modified_file: self.sidecar.modified_file.clone(),
            resources: Some(self.members.resources(&self.databases.paths)),
            key_ids: self.members.identity.key.ids(),
            import_due: self.sidecar.import_due.clone(),
            warning: self.databases.warning(&self.members).or_else(|| self.sidecar.warning()),
            newer_copy: persistent::newer_copy(&self.databases.paths),
        }));
    }

    pub(super) fn on_sidecar_frame(&mut self, id: u64, frame: Option<BytesMut>) -> anyhow::Result<()> {
        if self.sidecar.connection.as_ref().is_none_or(|current| current.id != id) {
            return Ok(());
        }
        match frame.map(pb::FromSidecar::decode).transpose()?.map(|frame| frame.message) {
            None => self.sidecar.connection = None,
            Some(Some(FromSidecar::Update(update))) => self.write_update(update)?,
            // This decision is about a proposed transaction, which the worker thread may still be writing to
            // the files. Pass the decision through that thread's queue, so that it is handled only after the
            // write.
            Some(Some(FromSidecar::Decision(decision))) => {
                self.databases.run(|| Ok(Event::Decided(decision)))
            }
            Some(Some(FromSidecar::Mirror(request))) => self.mirror(request),
            Some(Some(FromSidecar::Overview(overview))) => self.on_overview(overview),
            Some(None) => bail!("the sidecar is too new for this clusterd"),
        }
        Ok(())
    }

    /// Takes the transactions from `update`, and writes them to the database files. If `update` also changes
    /// the membership, that change takes effect only after the write. So when a process takes over the
    /// transaction lock from a process on a removed node, it sees every transaction that the removed node
    /// committed.
    fn write_update(&mut self, mut update: pb::Update) -> anyhow::Result<()> {
        let cluster = DatabaseCluster::try_from(update.cluster.take().unwrap_or_default())?;
        let origin = std::mem::replace(&mut self.sidecar.origin, cluster.origin);
        ensure!(origin.is_none() || origin == cluster.origin, "the cluster has discarded its state");
        let is_first = origin != cluster.origin;
        if let Some(origin) = cluster.origin
            && is_first
        {
            self.write_nodes_file();
            let Databases { paths, directory, .. } = &mut self.databases;
            let path = directory.insert(persistent::directory(paths, origin, self.members.identity.instance));
            persistent::create(paths, path).with_context(|| format!("cannot create {}", path.display()))?;
        }
        let mut writes = Vec::new();
        let mut has_new_files = false;
        let transactions = update.transactions.drain(..).map(|transaction| (transaction, false));
        for (transaction, replaces_all) in
            transactions.chain(update.snapshots.drain(..).map(|all| (all, true)))
        {
            if let Err(error) = self.databases.checked_id(&transaction.database, true) {
                self.sidecar.note_skipped(&format!("a database, because {error}"));
                continue;
            }
            has_new_files |=
                self.sidecar.sequences.insert(transaction.database.clone(), transaction.sequence).is_none();
            let file =
                self.databases.attach(&mut self.records, &transaction.database, true)?.persistent.clone();
            writes.extend(file.map(|file| Write { file, transaction, replaces_all }));
        }
        let directory = self.databases.directory.clone().filter(|_| is_first || has_new_files);
        let key = Arc::clone(&self.members.identity.key);
        let paths = self.databases.paths.clone();
        let libtdb = self.databases.libtdb;
        self.sidecar.writes_in_progress += 1;
        self.databases.run(move || {
            let written = writes.into_iter().map(|write| write.run(&key)).collect::<Result<Vec<_>, _>>()?;
            if let Some(directory) = directory {
                let save = || {
                    File::open(&directory)?.sync_all()?;
                    if is_first {
                        let _lock = persistent::lock_current(&paths)?;
                        persistent::keep_if_newer(&libtdb, &paths, &directory, &written)?;
                        persistent::make_current(&paths, &directory)?;
                    }
                    std::io::Result::Ok(())
                };
                save().with_context(|| format!("cannot save {}", directory.display()))?;
            }
            Ok(Event::Updated(Box::new(update), cluster, written))
        });
        Ok(())
    }

    pub(super) fn on_updated(
        &mut self,
        update: pb::Update,
        cluster: DatabaseCluster,
        written: Vec<Written>,
    ) -> anyhow::Result<()> {
        let own =
            cluster.members.iter().find(|member| member.instance == self.members.identity.instance).copied();
        // This process may have joined and been removed between two updates, so that no update listed it as a
        // member. A message from a peer is then the only evidence of its membership.
        let was_member = self.records.view().own != 0 || self.members.was_addressed_until(cluster.view);
        // Exit if this `clusterd` has been removed from the list of members. Do not exit if it is still
        // listed and only marked as expelled. An expelled member keeps answering its peers until its `smbd`
        // has ended, so that they are not blocked in the meantime.
        ensure!(
            own.is_some() || !was_member,
            "this clusterd was expelled or drained, and must be started again; the sidecars' logs say why"
        );
        for Written { database, contents: Contents { records, .. }, skipped, replaces_all } in written {
            if skipped > 0 {
                self.sidecar.note_skipped(&format!("rows of {database} that it cannot decrypt ({skipped})"));
            }
            if let Some(volatile) = persistent::backed_up(&database) {
                self.records.back_up(database_id(&volatile), records, replaces_all);
            }
        }
        self.sidecar.has_updated = true;
        self.sidecar.writes_in_progress -= 1;
        self.sidecar.writes_stalled_for = Duration::ZERO;
        self.members.addresses = update.addresses;
        self.overview.public_addresses =
            update.public_addresses.iter().filter_map(|address| address.parse().ok()).collect();
        let before = std::mem::replace(&mut self.members.cluster, cluster);
        if before.key_id != self.members.cluster.key_id {
            self.members.reload_key();
        }
        self.update_peers(&before.members);
        let DatabaseCluster { view, members, origin, .. } = &self.members.cluster;
        if let Some(own) = own
            && *view != before.view
        {
            let nodes: Vec<_> = members.iter().map(|member| member.node.0).collect();
            info!(view, ?nodes, "clusterd membership changed");
            self.view_began_at = std::time::SystemTime::now();
            let peers = members
                .iter()
                .map(|member| member.joined_at)
                .filter(|member| *member != own.joined_at)
                .collect();
            self.records.set_view(View { number: *view, own: own.joined_at, peers }, members.clone())?;
            if origin.is_none() {
                let libtdb = self.databases.libtdb;
                let paths = self.databases.paths.clone();
                let identity = self.members.identity.clone();
                self.databases.run(move || read_initial_contents(&libtdb, &paths, &identity));
            }
        }
        while self.is_serving()
            && let Some(early) = self.clients.early.pop_front()
        {
            self.clients.accept(early.stream, self.is_serving(), &mut self.events);
        }
        Ok(())
    }

    /// Queues changes that initialise the cluster's databases, and proposes the next change unless another
    /// proposal is still pending.
    pub(super) fn initialize(&mut self, changes: VecDeque<DatabaseChange>) {
        self.sidecar.initial.extend(changes);
        if let Some(next) = self.sidecar.initial.pop_front_if(|_| self.sidecar.proposals.is_empty()) {
            self.sidecar.propose(self.events.next_id(), next, None);
        }
    }
}

fn read_initial_contents(libtdb: &Tdb, paths: &Paths, identity: &Identity) -> anyhow::Result<Event> {
    let member = identity.instance;
    let mut changes = VecDeque::new();
    let databases = persistent::initial_contents(libtdb, paths).context(
        "cannot restore the databases from this node's copy: start clusterd on another node first, \
         or move the damaged file away",
    )?;
    for (name, contents) in databases {
        let records = contents.records.len();
        info!(database = name, records, "restoring a database from this node's copy");
        // Split the database into small transactions. Each of them fits into one log entry.
        let mut whole = contents.seal(&name, &identity.key);
        let mut sequence = 0;
        let mut rest = &std::mem::take(&mut whole.rows)[..];
        while let rows @ [_, ..] = statedb::first_part(rest) {
            rest = &rest[rows.len()..];
            sequence += 1;
            let transaction =
                Transaction { sequence, id: rand::random(), rows: rows.into(), ..whole.clone() };
            changes.push_back(DatabaseChange::Commit { member, transaction });
        }
    }
    changes.push_back(DatabaseChange::Initialize { member });
    Ok(Event::InitialContents(changes))
}
