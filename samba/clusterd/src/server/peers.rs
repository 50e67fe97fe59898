//! The messages between members.

use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use prost::Message as _;
use prost::bytes::BytesMut;
use proto::pb::clusterd::v1::peer_message::Kind;
use proto::pb::clusterd::v1::to_sidecar::Message as ToSidecar;
use proto::pb::clusterd::v1::{self as pb, PeerMessage};
use samba::ctdb::wire::{CURRENT_NODE, NO_NODE};
use samba::ctdb::{Pnn, RecordHeader};
use samba::records::ServerId;
use samba::tdb::RawRecord;
use shim_protocol::CtdbFlags;
use statedb::{DatabaseCluster, DatabaseMember, Instance, Millis, NodeId};
use tokio_util::task::AbortOnDropHandle;
use tracing::debug;

use super::{Event, Events, PendingQuestion, Question, Server, TICK, sidecar};
use crate::connection::{Connection, Frames, Stream};
use crate::handshake::{Identity, Network};
use crate::link::Link;
use crate::numbering;
use crate::packet::{self, DatabaseId, Packet, database_id};
use crate::protocol::{Input, MemberId, Message, Record, Request};
use crate::records::{Output, Purpose, RecordKey, Value, Waiter};
use crate::{Key, Paths};

/// The databases whose records each contain a `g_lock`. Such a record begins with a list of the processes
/// that are waiting for its lock.
const WATCHED: [&str; 2] = ["locking.tdb", "g_lock.tdb"];

/// The size in bytes of one entry in a record's list of waiting processes. An entry consists of a server id
/// and an instance number.
pub(super) const WATCHER_LEN: usize = 32;

/// The message that makes a waiting process read its record again (Samba's `messaging.idl`).
const MSG_DBWRAP_MODIFIED: u32 = 4003;

/// Another member, or a `clusterd` that is about to join.
#[derive(Default)]
struct Peer {
    link: Link,
    connection: Option<Connection>,
    dialing: Option<AbortOnDropHandle<()>>,
    resources: Option<pb::Resources>,
    /// How long ago the last batch from the peer arrived.
    silent: Duration,
    /// The time for which the peer has lagged behind this member in writing the persistent databases, and has
    /// made no progress.
    behind: Duration,
}

/// The membership as this `clusterd` knows it: its own identity, the current list of members, and the
/// channels to the other members.
pub(super) struct Members {
    pub(super) identity: Identity,
    pub(super) key_file: PathBuf,
    /// Whether `key_file` lacks the version of the key that the cluster uses.
    pub(super) lacks_key: bool,
    /// The replicated state, as of the last update that has been written to this node's files.
    pub(super) cluster: DatabaseCluster,
    pub(super) addresses: BTreeMap<u64, String>,
    peers: BTreeMap<Instance, Peer>,
    /// The messages that this member has sent to itself.
    loopback: VecDeque<PeerMessage>,
}

impl Members {
    pub(super) fn new(identity: Identity, key_file: PathBuf) -> Self {
        Self {
            identity,
            key_file,
            lacks_key: false,
            cluster: DatabaseCluster::default(),
            addresses: BTreeMap::new(),
            peers: BTreeMap::new(),
            loopback: VecDeque::new(),
        }
    }

    /// Samba's number of this node.
    pub(super) fn pnn(&self) -> u32 {
        numbering::pnn(self.identity.node)
    }

    pub(super) fn resources(&self, paths: &Paths) -> pb::Resources {
        // A file system that reports a size of zero is treated as unlimited.
        let space = rustix::fs::statvfs(&paths.data_dir).ok().filter(|space| space.f_blocks != 0);
        let free_bytes = space.map_or(u64::MAX, |space| space.f_bavail.saturating_mul(space.f_frsize));
        pb::Resources { free_bytes, newest_key_id: self.identity.key.ids().pop().unwrap_or_default() }
    }

    /// Reloads the key file, and selects the version that the cluster uses. If the file lacks that version,
    /// the key in memory is kept.
    pub(super) fn reload_key(&mut self) {
        let id = &self.cluster.key_id;
        let current = |key: Key| if id.is_empty() { Some(key) } else { key.with_current(id) };
        let of_file = Key::load(&self.key_file).ok().and_then(current);
        self.lacks_key = of_file.is_none();
        if let Some(key) = of_file.or_else(|| current(Key::clone(&self.identity.key))) {
            self.identity.key = Arc::new(key);
        }
    }

    /// The members to which a packet with this destination is addressed.
    pub(super) fn at(&self, destination: u32) -> Vec<MemberId> {
        let is_meant = |node: u64| match destination {
            NO_NODE => false,
            CURRENT_NODE => node == self.identity.node.0,
            other => other > CURRENT_NODE || node == numbering::node(other).0,
        };
        self.cluster
            .members
            .iter()
            .filter(|member| is_meant(member.node.0))
            .map(|member| member.joined_at)
            .collect()
    }

    fn others(&self) -> impl Iterator<Item = (&DatabaseMember, &Peer)> {
        self.cluster.members.iter().filter_map(|member| Some((member, self.peers.get(&member.instance)?)))
    }

    /// Whether this `clusterd` has a working connection to every member. It must not join the cluster until
    /// it has. A request for a record needs an answer from every member, so a member that could not reach
    /// this `clusterd` would block on each such request.
    pub(super) fn reaches_all(&self) -> bool {
        self.others().all(|(_, peer)| peer.connection.is_some() && peer.silent <= 2 * TICK)
    }

    /// Whether a peer has sent this process a message in `view` or an earlier view. Peers send messages only
    /// to members, so such a message proves that this process had joined the cluster.
    pub(super) fn was_addressed_until(&self, view: u64) -> bool {
        self.peers.values().any(|peer| peer.link.inbox.front().is_some_and(|message| message.view <= view))
    }

    /// The newest revision of the persistent databases that every member has written to its files.
    pub(super) fn revision_of_all(&self) -> u64 {
        self.others().map(|(_, peer)| peer.link.revision).fold(self.cluster.revision, u64::min)
    }

    /// Returns each member's free disk space and newest key id, or `None` for a member that has not reported
    /// them.
    pub(super) fn resources_of_all(&self, paths: &Paths) -> Vec<(NodeId, Option<pb::Resources>)> {
        let others = self.others().map(|(member, peer)| (member.node, peer.resources.clone()));
        others.chain([(self.identity.node, Some(self.resources(paths)))]).collect()
    }

    pub(super) fn peer_statuses(&self) -> Vec<pb::PeerStatus> {
        let status = |(member, peer): (&DatabaseMember, &Peer)| pb::PeerStatus {
            node_id: member.node.0,
            silent_ms: Millis::from(peer.silent).0,
            behind_ms: Millis::from(peer.behind).0,
        };
        self.others().map(status).collect()
    }

    pub(super) fn tick(&mut self, network: &Network, events: &Events) {
        // Of any two members, the one that joined later opens the connection.
        let older =
            self.cluster.members.iter().take_while(|member| member.instance != self.identity.instance);
        for DatabaseMember { node, instance, .. } in older {
            let is_idle = |peer: &Peer| {
                peer.connection.is_none() && peer.dialing.as_ref().is_none_or(|task| task.is_finished())
            };
            let address = self.addresses.get(&node.0);
            if let Some(address) = address
                && self.peers.get(instance).is_some_and(is_idle)
            {
                let dial =
                    self.greet(events, (network.dial)(*node, address.clone()), Some(*node), Some(*instance));
                self.peers.entry(*instance).or_default().dialing =
                    Some(AbortOnDropHandle::new(tokio::spawn(dial)));
            }
        }
        self.peers.retain(|instance, peer| {
            peer.link.is_heartbeat_due = true;
            peer.silent += TICK;
            peer.behind =
                if peer.link.revision < self.cluster.revision { peer.behind + TICK } else { Duration::ZERO };
            let is_member = self.cluster.members.iter().any(|member| member.instance == *instance);
            is_member || peer.connection.is_some() || !peer.link.inbox.is_empty()
        });
    }

    /// Returns a future that performs the handshake on `stream`, and sends [`Event::NewPeer`] to the event
    /// loop if it succeeds.
    pub(super) fn greet<F: Future<Output = io::Result<Box<dyn Stream>>>>(
        &self,
        events: &Events,
        stream: F,
        node: Option<NodeId>,
        dialed: Option<Instance>,
    ) -> impl Future<Output = ()> + use<F> {
        let identity = self.identity.clone();
        let events = events.sender.clone();
        async move {
            match identity.greet(stream, node, dialed).await {
                Ok((instance, frames)) => drop(events.send(Event::NewPeer(instance, Box::new(frames))).await),
                Err(error) => debug!(?node, error = format!("{error:#}"), "cannot connect to a clusterd"),
            }
        }
    }

    pub(super) fn accept(&mut self, instance: Instance, frames: Frames, events: &mut Events) {
        let connection = Connection::new(events.next_id(), frames, events.sender.clone(), Event::Peer);
        let peer = self.peers.entry(instance).or_default();
        peer.connection = Some(connection);
        peer.link.reconnected();
    }

    pub(super) fn on_frame(&mut self, connection: u64, frame: Option<BytesMut>) {
        let is_sender =
            |peer: &&mut Peer| peer.connection.as_ref().is_some_and(|current| current.id == connection);
        let Some(peer) = self.peers.values_mut().find(is_sender) else { return };
        let revision = peer.link.revision;
        let mut batch = frame.and_then(|frame| pb::Batch::decode(frame).ok());
        peer.resources = batch.as_mut().and_then(|batch| batch.resources.take()).or(peer.resources.take());
        match batch.and_then(|batch| peer.link.receive(batch)) {
            Some(()) => peer.silent = Duration::ZERO,
            None => peer.connection = None,
        }
        if peer.link.revision > revision {
            peer.behind = Duration::ZERO;
        }
    }

    fn next_message(&mut self) -> Option<(Instance, PeerMessage)> {
        let own = self.loopback.pop_front().map(|message| (self.identity.instance, message));
        own.or_else(|| {
            self.peers.iter_mut().find_map(|(instance, peer)| {
                Some((*instance, peer.link.inbox.pop_front_if(|message| message.view <= self.cluster.view)?))
            })
        })
    }

    /// Sends `message` to the member `to`. Does nothing if that member has been removed from the cluster.
    pub(super) fn send(&mut self, to: MemberId, message: PeerMessage) {
        let Some(member) = self.cluster.members.iter().find(|member| member.joined_at == to) else { return };
        let message = PeerMessage { view: self.cluster.view, ..message };
        match self.peers.get_mut(&member.instance) {
            Some(peer) => peer.link.send(message),
            None => self.loopback.push_back(message),
        }
    }

    fn answer(&mut self, to: MemberId, id: u64, kind: Kind) {
        self.send(to, PeerMessage { id, kind: Some(kind), ..PeerMessage::default() });
    }

    /// Sends the batches that are due.
    fn flush(&mut self, is_idle: bool, paths: &Paths) {
        let is_due = self.peers.values().any(|peer| peer.link.is_heartbeat_due && peer.connection.is_some());
        let resources = is_due.then(|| self.resources(paths));
        for Peer { link, connection, .. } in self.peers.values_mut() {
            while let Some(connection) = connection
                && let Some(batch) = link.next_batch(self.cluster.revision, is_idle)
            {
                connection.send(pb::Batch { resources: resources.clone(), ..batch }.encode_to_vec());
            }
        }
    }
}

impl Server {
    /// Adds and removes peers after an update of the replicated state. `before` lists the previous members.
    pub(super) fn update_peers(&mut self, before: &[DatabaseMember]) {
        let Members { cluster, identity, peers, .. } = &mut self.members;
        for member in cluster.members.iter().filter(|member| member.instance != identity.instance) {
            peers.entry(member.instance).or_default();
        }
        for member in before {
            if self.members.cluster.members.iter().all(|other| other.instance != member.instance) {
                self.members.peers.remove(&member.instance);
                for id in self.questions.keys().copied().collect::<Vec<_>>() {
                    self.on_answer(Some(member.joined_at), id, false);
                }
            }
        }
    }

    /// Handles all messages that can be handled, and then sends one batch to each peer.
    pub(super) fn exchange_messages(&mut self) -> anyhow::Result<()> {
        loop {
            while let Some(output) = self.records.outputs.pop_front() {
                self.on_output(output);
            }
            let Some((sender, message)) = self.members.next_message() else { break };
            if let Some(sender) = self.members.cluster.members.iter().find(|member| member.instance == sender)
            {
                self.on_message(*sender, message)?;
            }
        }
        let sidecar::Sidecar { has_proposed, proposals, committed, .. } = &self.sidecar;
        self.members
            .flush(!has_proposed && proposals.is_empty() && committed.is_empty(), &self.databases.paths);
        Ok(())
    }

    pub(super) fn ask(&mut self, members: Vec<MemberId>, request: PeerMessage, question: Question) {
        let id = self.events.next_id();
        members.iter().for_each(|member| self.members.send(*member, PeerMessage { id, ..request.clone() }));
        self.questions.insert(id, PendingQuestion { waiting: members, question });
        self.on_answer(None, id, false);
    }

    fn on_message(&mut self, sender: DatabaseMember, message: PeerMessage) -> anyhow::Result<()> {
        let DatabaseMember { joined_at: from, node, .. } = sender;
        let PeerMessage { id, database, key, kind, .. } = message;
        let mut receive =
            |message| self.records.input((database, key[..].into()), Input::Receive(from, message), None);
        let request = |request| Message::Request { round: id, request };
        let numbered = |copy: pb::RecordCopy| (copy.rsn, Value { flags: copy.flags, bytes: copy.value });
        match kind {
            Some(Kind::Pull(pb::Stamp { view, clock, is_shared })) => {
                receive(request(Request::Pull { view, clock, is_shared }))?
            }
            Some(Kind::Clear(rsn)) => receive(request(Request::Clear(rsn)))?,
            Some(Kind::Delete(rsn)) => receive(request(Request::Delete(rsn)))?,
            Some(Kind::Done(mut done)) => {
                receive(Message::Done { round: id, copy: done.copies.pop().map(numbered) })?
            }
            Some(Kind::Overwrite(copy)) => {
                let (rsn, value) = numbered(copy);
                receive(Message::Overwrite { rsn, value })?;
                // Acknowledge the overwrite at once, even if it has only been queued because a local process
                // has locked our copy of the record. Waiting for that lock could deadlock, because the
                // process that made the change holds a chain lock on its own node until we answer. The early
                // answer is safe because the inputs for a record are handled in order.
                self.members.answer(from, id, Kind::Answer(true));
            }
            Some(Kind::Deliver(pb::Delivery { srvid, data })) => {
                self.clients.deliver(numbering::pnn(node), srvid, &data)
            }
            Some(Kind::Exists(process)) => {
                let exists = self.sidecar.is_committing(process.pid) || self.clients.process_exists(process);
                self.members.answer(from, id, Kind::Answer(exists));
            }
            Some(Kind::Traverse(_)) => self.records.scan(database, Purpose::Traverse(from, id)),
            Some(Kind::Copies(pb::Copies { copies })) => {
                let Some(PendingQuestion { question: Question::Traverse(.., newest), .. }) =
                    self.questions.get_mut(&id)
                else {
                    return Ok(());
                };
                for mut copy in copies {
                    let known = newest.entry(std::mem::take(&mut copy.key)).or_default();
                    if copy.rsn > known.rsn {
                        *known = copy;
                    }
                }
            }
            Some(Kind::Query(bytes)) => {
                let reply = match Packet::parse(&bytes) {
                    Ok(Packet { id: Some(id), request: packet::Request::Query(query), .. }) => {
                        Kind::Reply(self.reply_to(query, id, true))
                    }
                    _ => Kind::Answer(false),
                };
                self.members.answer(from, id, reply);
            }
            Some(Kind::Reply(packet)) => {
                if let Some(PendingQuestion { question: Question::Query(caller), .. }) =
                    self.questions.remove(&id)
                {
                    self.clients.respond(caller.client, packet);
                }
            }
            Some(Kind::Answer(answer)) => self.on_answer(Some(from), id, answer),
            None => anyhow::bail!("the clusterd of node {node} is too new for this one: upgrade Holdfast"),
        }
        Ok(())
    }

    fn on_answer(&mut self, from: Option<MemberId>, id: u64, answer: bool) {
        let Some(PendingQuestion { mut waiting, mut question }) = self.questions.remove(&id) else { return };
        waiting.retain(|member| Some(*member) != from);
        if let Question::Exists(_, exists) = &mut question {
            *exists |= answer;
        }
        match question {
            _ if !waiting.is_empty() => {
                drop(self.questions.insert(id, PendingQuestion { waiting, question }))
            }
            Question::Exists(caller, exists) => self.clients.reply(caller, exists.then_some(&[])),
            Question::Query(caller) => self.clients.reply(caller, None),
            Question::Mirror(id) => self.sidecar.tell(ToSidecar::Mirrored(id)),
            Question::Traverse(to, database, mut newest) => {
                for (key, backup) in self.records.backups(database) {
                    let copy = newest.entry(key.to_vec()).or_default();
                    if copy.value.is_empty() {
                        copy.flags = CtdbFlags::PERSISTENT;
                        copy.value = backup.to_vec();
                    }
                }
                let pnn = Pnn(self.members.pnn());
                let records =
                    newest.into_iter().filter(|(_, copy)| !copy.value.is_empty()).map(|(key, copy)| {
                        let header = RecordHeader::new(copy.rsn, pnn, CtdbFlags(copy.flags));
                        RawRecord { key, value: [header.as_bytes(), &copy.value].concat() }
                    });
                self.clients.send_traverse(to, records);
            }
        }
    }

    /// Sends the new value of a record to the other members, which update their copies. The local process
    /// that is writing the record holds its chain lock meanwhile.
    pub(super) fn mirror(&mut self, pb::Mirror { id, database, key, stored }: pb::Mirror) {
        let (rsn, bytes) =
            RecordHeader::split(&stored).map_or((0, None), |(header, value)| (header.rsn(), value));
        let value = Value { flags: 0, bytes: bytes.unwrap_or_default().to_vec() };
        let request = encode(&(database_id(&database), key.into()), Message::Overwrite { rsn, value });
        self.ask(self.records.view().peers.clone(), request, Question::Mirror(id));
    }

    fn on_output(&mut self, output: Output) {
        match output {
            Output::Send(peer, key, message) => self.members.send(peer, encode(&key, message)),
            Output::NoSpace(waiter) => {
                self.clients.disconnect(&mut self.records, waiter.client, "there is no space for its record")
            }
            Output::Reply(Waiter { client, request, .. }, data) => {
                self.clients.respond(client, packet::call_reply(request.unwrap_or(0), data.as_deref()))
            }
            Output::Scanned { purpose: Purpose::Traverse(member, id), records, is_last, .. } => {
                let copies = records.into_iter().map(|(key, Record { rsn, value, .. })| pb::RecordCopy {
                    key: key.to_vec(),
                    rsn,
                    flags: value.flags & CtdbFlags::PERSISTENT,
                    value: value.without_writer().to_vec(),
                });
                let copies: Vec<_> = copies.collect();
                if !copies.is_empty() {
                    self.members.answer(member, id, Kind::Copies(pb::Copies { copies }));
                }
                if is_last {
                    self.members.answer(member, id, Kind::Answer(true));
                }
            }
            Output::Scanned { purpose: Purpose::Departure, database, records, .. } => {
                records.into_iter().for_each(|(key, record)| self.after_departure(database, key, &record));
            }
        }
    }

    /// Cleans up one record after a member has been removed.
    fn after_departure(&mut self, database: DatabaseId, key: Arc<[u8]>, record: &Record<Value>) {
        // The removed member may have been the owner of this record, and a record without an owner is never
        // vacuumed (deleted once it is empty). So schedule a request for ownership of the record.
        if !record.is_owned() {
            self.records.input_later((database, key), Input::Want);
        }
        // Wake the local processes that wait for this record's lock. If the holder has died, they would
        // otherwise notice only after 5 to 9 s.
        let is_watched = WATCHED.map(database_id).contains(&database);
        let Some((count, rest)) = record.value.without_writer().split_first_chunk().filter(|_| is_watched)
        else {
            return;
        };
        for watcher in rest.as_chunks::<WATCHER_LEN>().0.iter().take(u32::from_le_bytes(*count) as usize) {
            let Some((id, instance)) = watcher.split_first_chunk() else { continue };
            let ServerId { pid, vnn, .. } = ServerId::from_bytes(*id);
            if vnn == self.members.pnn() {
                let data = [&id[..], id, &MSG_DBWRAP_MODIFIED.to_le_bytes(), instance].concat();
                self.clients.deliver(vnn, pid, &data);
            }
        }
    }
}

fn encode((database, key): &RecordKey, message: Message<Value>) -> PeerMessage {
    let copy = |(rsn, Value { flags, bytes })| pb::RecordCopy { key: Vec::new(), rsn, flags, value: bytes };
    let (id, kind) = match message {
        Message::Request { round, request: Request::Pull { view, clock, is_shared } } => {
            (round, Kind::Pull(pb::Stamp { view, clock, is_shared }))
        }
        Message::Request { round, request: Request::Clear(rsn) } => (round, Kind::Clear(rsn)),
        Message::Request { round, request: Request::Delete(rsn) } => (round, Kind::Delete(rsn)),
        Message::Done { round, copy: own } => {
            (round, Kind::Done(pb::Copies { copies: Vec::from_iter(own.map(copy)) }))
        }
        Message::Overwrite { rsn, value } => (0, Kind::Overwrite(copy((rsn, value)))),
    };
    PeerMessage { view: 0, id, database: *database, key: key.to_vec(), kind: Some(kind) }
}
