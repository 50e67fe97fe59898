//! The replicated state, which comes from the sidecar. While the sidecar restarts, only transactions,
//! mirrored changes and changes of the view wait.

use std::collections::{BTreeMap, VecDeque};
use std::fs::File;
use std::sync::{Arc, mpsc};
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use prost::Message;
use prost::bytes::BytesMut;
use proto::pb::clusterd::v1 as pb;
use proto::pb::clusterd::v1::from_sidecar::Message as FromSidecar;
use proto::pb::clusterd::v1::to_sidecar::Message as ToSidecar;
use statedb::{DatabaseChange, DatabaseCluster, Instance};
use tokio::net::UnixStream;
use tracing::info;

use super::{Caller, Event, Job, Server, TICK};
use crate::connection::Connection;
use crate::packet::database_id;
use crate::persistent::{self, Contents, Write, Written};
use crate::protocol::View;

/// How long a transaction waits for a reader. The whole cluster waits too, and would soon expel this member.
const READER_TIMEOUT: Duration = Duration::from_secs(2);

/// The status warns unless there is space for a transaction of this many bytes.
const USUAL_TRANSACTION_LEN: u64 = 1 << 20;

pub(super) struct Sidecar {
    connection: Option<Connection>,
    /// Whether an update has been applied.
    has_updated: bool,
    /// The origin and the sequence numbers of the received updates, which may not be in the files yet.
    origin: Option<Instance>,
    sequences: BTreeMap<String, u64>,
    jobs: mpsc::Sender<Job>,
    /// How many updates are being written, and for how long none has ended.
    writing: (usize, Duration),
    /// The rest of the initial contents.
    initial: VecDeque<DatabaseChange>,
    /// A persistent database that another program has changed.
    modified_file: Option<String>,
}

impl Sidecar {
    pub(super) fn new(jobs: mpsc::Sender<Job>) -> Self {
        let (connection, has_updated, origin, sequences, writing, initial) = Default::default();
        Self { connection, has_updated, origin, sequences, jobs, writing, initial, modified_file: None }
    }

    pub(super) fn is_connected(&self) -> bool {
        self.connection.is_some()
    }

    pub(super) fn run(&self, job: impl FnOnce() -> anyhow::Result<Event> + Send + 'static) {
        self.jobs.send(Box::new(job)).expect("the thread runs as long as the server");
    }
}

impl Server {
    pub(super) fn accept_sidecar(&mut self, stream: UnixStream) {
        self.sidecar.connection = Some(self.connection(stream, Event::Sidecar));
        self.report();
        self.proposals.iter().for_each(|(id, (change, _))| self.send_proposal(*id, change));
    }

    pub(super) fn tell_sidecar(&self, message: ToSidecar) {
        let Some(connection) = &self.sidecar.connection else { return };
        connection.send(pb::ToSidecar { message: Some(message) }.encode_to_vec());
    }

    pub(super) fn tick_sidecar(&mut self) {
        self.has_proposed = false;
        if self.sidecar.connection.as_ref().is_some_and(|connection| connection.queued() == 0) {
            self.report();
        }
        if let (1.., waited) = &mut self.sidecar.writing {
            *waited += TICK;
            if *waited >= READER_TIMEOUT {
                *waited = Duration::ZERO;
                tokio::task::spawn_blocking(persistent::kill_blocking_reader);
            }
        }
        let (cluster, node) = (&self.cluster, self.identity.node);
        let has_room = cluster.members.iter().all(|member| member.node != node && cluster.origin.is_some());
        if has_room && self.sidecar.has_updated && self.proposals.is_empty() && self.reaches_all_members() {
            let (instance, key_id) = (self.identity.instance, self.identity.key.id());
            self.propose(DatabaseChange::Join { node, instance, view: cluster.view, key_id }, None);
        }
    }

    fn report(&mut self) {
        if let Some(database) = self.databases.values().find(|it| it.is_modified()) {
            self.sidecar.modified_file = Some(database.path.display().to_string());
        }
        self.tell_sidecar(ToSidecar::Status(pb::Status {
            instance: self.identity.instance.0.into(),
            key_id: self.identity.key.id(),
            version: self.version.to_owned(),
            sequences: self.sidecar.sequences.clone(),
            view: self.cluster.view,
            is_serving: self.is_serving(),
            peers: self.peer_statuses(),
            records: self.records.len() as u64,
            pulls: self.records.pulls,
            modified_file: self.sidecar.modified_file.clone(),
            resources: Some(self.resources()),
            key_ids: self.identity.key.ids(),
            warning: self.warning(),
            newer_copy: persistent::newer_copy(&self.paths),
        }));
    }

    fn warning(&self) -> Option<String> {
        let files = self.databases.values().filter(|it| it.path.starts_with(&self.paths.data_dir));
        let largest = files.filter_map(|it| Some(it.path.metadata().ok()?.len())).max();
        let needed = crate::space_for(largest.unwrap_or(0) + USUAL_TRANSACTION_LEN);
        if self.resources().free_bytes < needed {
            let mebibytes = needed.div_ceil(1 << 20);
            return Some(format!(
                "changes of users and shares need {mebibytes} MiB: make space in its [samba.clusterd] data_dir"
            ));
        }
        self.lacks_key.then(|| {
            format!(
                "its clusterd could not restart: {} lacks the key; copy that file from another file server",
                self.key_file.display()
            )
        })
    }

    pub(super) fn propose(&mut self, change: DatabaseChange, caller: Option<Caller>) {
        let id = self.next_id();
        self.send_proposal(id, &change);
        self.proposals.insert(id, (change, caller));
        self.has_proposed = true;
    }

    fn send_proposal(&self, id: u64, change: &DatabaseChange) {
        self.tell_sidecar(ToSidecar::Proposal(pb::Proposal { id, change: Some(change.into()) }));
    }

    pub(super) fn on_sidecar_frame(
        &mut self,
        connection: u64,
        frame: Option<BytesMut>,
    ) -> anyhow::Result<()> {
        if self.sidecar.connection.as_ref().is_none_or(|current| current.id != connection) {
            return Ok(());
        }
        match frame.map(pb::FromSidecar::decode).transpose()?.map(|frame| frame.message) {
            None => self.sidecar.connection = None,
            Some(Some(FromSidecar::Update(update))) => self.write_update(update)?,
            // It must not overtake the update with its effect.
            Some(Some(FromSidecar::Decision(decision))) => self.sidecar.run(|| Ok(Event::Decided(decision))),
            Some(Some(FromSidecar::Mirror(request))) => self.mirror(request),
            Some(Some(FromSidecar::Overview(overview))) => self.on_overview(overview),
            Some(None) => bail!("the sidecar is too new for this clusterd"),
        }
        Ok(())
    }

    /// Writes the transactions of an update. Its view applies only afterwards: a process that takes the lock
    /// of a dead writer must read what that writer has committed.
    fn write_update(&mut self, mut update: pb::Update) -> anyhow::Result<()> {
        let cluster = DatabaseCluster::try_from(update.cluster.take().unwrap_or_default())?;
        let origin = std::mem::replace(&mut self.sidecar.origin, cluster.origin);
        ensure!(origin.is_none() || origin == cluster.origin, "the cluster has discarded its state");
        let is_first = origin != cluster.origin;
        if let Some(origin) = cluster.origin.filter(|_| is_first) {
            let path =
                self.directory.insert(persistent::directory(&self.paths, origin, self.identity.instance));
            persistent::create(&self.paths, path)
                .with_context(|| format!("cannot create {}", path.display()))?;
        }
        let (mut writes, mut has_new_files) = (Vec::new(), false);
        let transactions = update.transactions.drain(..).map(|transaction| (transaction, false));
        for (transaction, replaces_all) in
            transactions.chain(update.snapshots.drain(..).map(|all| (all, true)))
        {
            has_new_files |=
                self.sidecar.sequences.insert(transaction.database.clone(), transaction.sequence).is_none();
            let file = self.attach(&transaction.database, true)?.persistent.clone();
            writes.extend(file.map(|file| Write { file, transaction, replaces_all }));
        }
        let directory = self.directory.clone().filter(|_| is_first || has_new_files);
        let (key, paths, libtdb) = (Arc::clone(&self.identity.key), self.paths.clone(), self.libtdb);
        self.sidecar.writing.0 += 1;
        self.sidecar.run(move || {
            let written = writes.into_iter().map(|write| write.run(&key)).collect::<Result<Vec<_>, _>>()?;
            if let Some(directory) = directory {
                let save = || {
                    File::open(&directory)?.sync_all()?;
                    if is_first {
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
        let own = cluster.members.iter().find(|member| member.instance == self.identity.instance).copied();
        // An update may skip both the join and the removal.
        let was_member = self.has_joined() || self.was_addressed_until(cluster.view);
        // An expelled member goes on until its `smbd` is fenced, so that the others need not wait for that.
        ensure!(
            own.is_some() || !was_member,
            "this clusterd was expelled or drained, and must be started again; the sidecars' logs say why"
        );
        for Written { database, contents: Contents { records, .. }, replaces_all } in written {
            if let Some(volatile) = persistent::backed_up(&database) {
                self.records.back_up(database_id(&volatile), records, replaces_all);
            }
        }
        self.sidecar.has_updated = true;
        self.sidecar.writing = (self.sidecar.writing.0 - 1, Duration::ZERO);
        self.addresses = update.addresses;
        self.public_addresses = update.public_addresses.iter().filter_map(|it| it.parse().ok()).collect();
        let before = std::mem::replace(&mut self.cluster, cluster);
        if before.key_id != self.cluster.key_id {
            self.reload_key();
        }
        self.update_peers(&before.members);
        let DatabaseCluster { view, members, origin, .. } = &self.cluster;
        if let Some(own) = own.filter(|_| *view != before.view) {
            info!(view, nodes = ?members.iter().map(|it| it.node.0).collect::<Vec<_>>(), "clusterd membership changed");
            self.view_began_at = std::time::SystemTime::now();
            let peers = members.iter().map(|it| it.joined_at).filter(|it| *it != own.joined_at).collect();
            self.records.set_view(View { number: *view, own: own.joined_at, peers }, members.clone())?;
            if origin.is_none() {
                self.read_initial_contents();
            }
        }
        while self.is_serving()
            && let Some((_, stream)) = self.early.pop_front()
        {
            self.accept_client(stream);
        }
        Ok(())
    }

    fn read_initial_contents(&self) {
        let (libtdb, paths, identity) = (self.libtdb, self.paths.clone(), self.identity.clone());
        self.sidecar.run(move || {
            let (member, mut changes) = (identity.instance, VecDeque::new());
            let databases = persistent::initial_contents(&libtdb, &paths).context(
                "cannot restore the databases from this node's copy: start clusterd on another node first, or move the damaged file away",
            )?;
            for (name, contents) in databases {
                info!(database = name, records = contents.records.len(), "restoring a database from this node's copy");
                // In small transactions, because a forced node may have a cluster version without large ones.
                let (mut whole, mut sequence) = (contents.seal(&name, &identity.key), 0);
                let mut rest = &std::mem::take(&mut whole.rows)[..];
                while let rows @ [_, ..] = statedb::first_part(rest) {
                    (rest, sequence) = (&rest[rows.len()..], sequence + 1);
                    let transaction = statedb::Transaction { sequence, id: rand::random(), rows: rows.into(), ..whole.clone() };
                    changes.push_back(DatabaseChange::Commit { member, transaction });
                }
            }
            changes.push_back(DatabaseChange::Initialize { member });
            Ok(Event::InitialContents(changes))
        });
    }

    /// Adds changes to the initial contents, and proposes them one at a time.
    pub(super) fn initialize(&mut self, changes: VecDeque<DatabaseChange>) {
        self.sidecar.initial.extend(changes);
        if let Some(next) = self.sidecar.initial.pop_front_if(|_| self.proposals.is_empty()) {
            self.propose(next, None);
        }
    }
}
