//! The requests of Samba's processes.

use std::collections::{BTreeMap, BTreeSet, HashMap, VecDeque};
use std::sync::PoisonError;
use std::time::Duration;

use proto::pb::clusterd::v1::peer_message::Kind;
use proto::pb::clusterd::v1::{self as pb, PeerMessage};
use rustix::process::{Pid, Signal, kill_process};
use samba::ctdb::wire::{CURRENT_NODE, Call};
use samba::tdb::RawRecord;
use shim_protocol::Database;
use tokio::net::UnixStream;
use tokio::time::Instant;
use tracing::error;

use super::{Caller, Databases, Event, Events, Question, Server, TICK, Traversal};
use crate::connection::Connection;
use crate::packet::{self, DatabaseId, FAILED, Packet, Query, Request, database_id};
use crate::protocol::Input;
use crate::records::{Hold, RecordKey, Records, Waiter};
use crate::{refusal, tool};

/// How long a new connection waits for this `clusterd` to join the cluster.
const JOIN_TIMEOUT: Duration = Duration::from_secs(20);

/// How long a Samba process may wait for a reply before `clusterd` disconnects it. Samba has no timeout of
/// its own, so it would hang for ever if the cluster had no quorum. The limit is longer than the time that
/// the cluster needs to expel a member and to fence that member's node.
const REPLY_TIMEOUT: Duration = Duration::from_secs(150);

/// How many bytes of messages a process may leave unread before it is killed.
const QUEUED_MAX: usize = 64 << 20;

/// One connection of a process.
pub(super) struct Client {
    connection: Connection,
    pid: u32,
    srvids: BTreeSet<u64>,
    /// Whether the process is the `ctdb` tool. The tool is limited to read-only requests, but is served even
    /// before this `clusterd` has joined the cluster.
    is_command: bool,
    /// The records that are kept on this node until the process has used them. They are released when the
    /// process sends its next packet.
    held: Vec<RecordKey>,
    /// The key of the `brlock.tdb` record that the process most recently requested for writing.
    locks: Option<RecordKey>,
    unanswered: usize,
    waited: Duration,
}

impl Client {
    fn call(
        &mut self,
        mut waiter: Waiter,
        key: RecordKey,
        records: &mut Records,
        databases: &Databases,
    ) -> anyhow::Result<()> {
        let [locking, brlock] =
            [Database::Locking, Database::Brlock].map(|database| database_id(database.file_name()));
        if waiter.call != Call::Migrate {
            // Samba reads a file's byte-range locks at each READ and WRITE, so ask for a read-only copy,
            // which several nodes can have at once. If persistent handles are in use, ask for ownership
            // instead, because only the owner can restore a record from its backup.
            let has_backups = databases.attached.contains_key(&database_id("brlock_persistent.tdb"));
            let input = if key.0 == brlock && !has_backups { Input::Read } else { Input::Want };
            return Ok(records.input(key, input, Some(waiter))?);
        }
        // A hold keeps the record on this node until the process has used it. Set no hold if this node has no
        // copy of the record yet, because other nodes rarely compete for such a record. If another node does
        // take the record away, Samba repeats the request. This node has a copy by then, so the repeated
        // request gets a hold.
        let is_new = !records.has(&key);
        let locks = (brlock, key.1.clone());
        waiter.hold = (!is_new).then_some(Hold::UntilChanged);
        self.held.extend(waiter.hold.map(|_| key.clone()));
        let needs_locks = is_new || self.locks.as_ref() == Some(&locks);
        if key == locks {
            self.locks = Some(locks);
        } else if key.0 == locking && records.is_attached(brlock) && needs_locks {
            // The process is probably opening the file for the first time, or handling a LOCK request. Hold
            // the share-mode record until the process releases it, instead of until its first change. A LOCK
            // changes that record twice, and no other node could use it in between.
            waiter.hold = waiter.hold.and(Some(Hold::UntilReleased));
            // Prefetch the file's `brlock.tdb` record, but without a hold. Otherwise one node could hold a
            // file's share modes while another holds its byte-range locks, and each would wait for the other.
            records.input(locks, Input::Want, Some(Waiter { request: None, hold: None, ..waiter }))?;
        }
        Ok(records.input(key, Input::Want, Some(waiter))?)
    }
}

/// The local processes that are connected to this `clusterd`.
#[derive(Default)]
pub(super) struct Clients {
    pub(super) connected: HashMap<u64, Client>,
    /// The message subscriptions, as pairs of a srvid (CTDB's message address) and the id of a client that
    /// has registered it.
    registered: BTreeSet<(u64, u64)>,
    /// The connections that wait for this `clusterd` to join the cluster.
    pub(super) early: VecDeque<EarlyClient>,
}

pub(super) struct EarlyClient {
    connected_at: Instant,
    pub(super) stream: UnixStream,
}

impl Clients {
    pub(super) fn accept(&mut self, stream: UnixStream, is_serving: bool, events: &mut Events) {
        // Refuse a process whose pid is unknown. `clusterd` would report such a process as dead, and other
        // nodes would then remove its locks.
        let Some(pid @ 1..) = stream.peer_cred().ok().and_then(|process| process.pid()) else {
            return error!("refusing a process of another PID namespace: run clusterd in that of Samba");
        };
        let command = Pid::from_raw(pid).filter(|pid| tool::is_ctdb(*pid));
        if let Some(reason) = command.and_then(tool::why_refused) {
            tokio::spawn(refusal::close(stream, reason));
            return;
        }
        let is_command = command.is_some();
        if !is_serving && !is_command {
            return self.early.push_back(EarlyClient { connected_at: Instant::now(), stream });
        }
        let connection = events.connection(stream, Event::Client);
        let pid = pid.cast_unsigned();
        let client = Client {
            connection,
            pid,
            srvids: BTreeSet::new(),
            is_command,
            held: Vec::new(),
            locks: None,
            unanswered: 0,
            waited: Duration::ZERO,
        };
        self.connected.insert(client.connection.id, client);
    }

    pub(super) fn remove(&mut self, records: &mut Records, id: u64) {
        let Some(client) = self.connected.remove(&id) else { return };
        client.held.iter().for_each(|key| records.release(key, id));
        client.srvids.into_iter().for_each(|srvid| _ = self.registered.remove(&(srvid, id)));
    }

    /// Closes a connection. A Samba process exits when its connection closes.
    pub(super) fn disconnect(&mut self, records: &mut Records, id: u64, reason: &str) {
        if let Some(client) = self.connected.get(&id) {
            error!(pid = client.pid, "disconnecting a process of Samba: {reason}");
        }
        self.remove(records, id);
    }

    /// Refuses each queued connection that is at least `waited` old. The connections are queued because this
    /// `clusterd` has not joined the cluster yet.
    pub(super) fn refuse_early(&mut self, waited: Duration, reason: &str) {
        while let Some(EarlyClient { stream, .. }) =
            self.early.pop_front_if(|early| early.connected_at.elapsed() >= waited)
        {
            tokio::spawn(refusal::close(stream, format!("Samba cannot start: {reason}")));
        }
    }

    pub(super) fn tick(&mut self, records: &mut Records) {
        self.refuse_early(JOIN_TIMEOUT, "this node has not joined, or is drained; see `holdfast status`");
        let waiting = self.connected.iter_mut().filter(|(_, client)| client.unanswered > 0);
        let overdue = waiting.filter_map(|(id, client)| {
            client.waited += TICK;
            (client.waited >= REPLY_TIMEOUT).then_some(*id)
        });
        for id in overdue.collect::<Vec<_>>() {
            self.disconnect(records, id, "its request has timed out; see `holdfast status`");
        }
    }

    /// Replies to a CTDB control. If `data` is `None`, the reply reports a failure.
    pub(super) fn reply(&mut self, Caller { client, request, .. }: Caller, data: Option<&[u8]>) {
        let Some(id) = request else { return };
        self.respond(client, packet::control_reply(id, data.map_or(FAILED, |_| 0), data.unwrap_or_default()));
    }

    /// Sends the packet that completes a request.
    pub(super) fn respond(&mut self, client: u64, packet: Vec<u8>) {
        let Some(client) = self.connected.get_mut(&client) else { return };
        client.unanswered = client.unanswered.saturating_sub(1);
        client.waited = Duration::ZERO;
        client.connection.send(packet);
    }

    /// Sends the records of a traverse, followed by the empty record that marks the end.
    pub(super) fn send_traverse(&mut self, to: Traversal, records: impl Iterator<Item = RawRecord>) {
        let Some(Client { connection, .. }) = self.connected.get(&to.client) else { return };
        let message = |key: &[u8], stored: &[u8]| {
            packet::message(CURRENT_NODE, to.srvid, &packet::record(to.id, key, stored))
        };
        records.for_each(|record| connection.send(message(&record.key, &record.value)));
        self.respond(to.client, message(&[], &[]));
    }

    fn receivers(&self, srvid: u64) -> impl Iterator<Item = &Client> {
        let registered = self.registered.range((srvid, 0)..=(srvid, u64::MAX));
        registered.filter_map(|(_, client)| self.connected.get(client))
    }

    /// Delivers a message from the node `source` to the processes of this node.
    pub(super) fn deliver(&self, source: u32, srvid: u64, data: &[u8]) {
        for Client { connection, pid, .. } in self.receivers(srvid) {
            if connection.queued() < QUEUED_MAX {
                connection.send(packet::message(source, srvid, data));
            } else {
                // The process has stopped reading, so kill it. Dropping the message would be unsafe, because
                // the message may be a lease break. Merely disconnecting the process would be unsafe too,
                // because it would then be reported as dead while it is still running.
                let result = Pid::from_raw(pid.cast_signed()).map(|pid| kill_process(pid, Signal::KILL));
                error!(pid, ?result, "killing a process of Samba that does not read its messages");
            }
        }
    }

    pub(super) fn process_exists(&self, pb::Process { pid, srvid }: pb::Process) -> bool {
        match srvid {
            Some(srvid) => self.receivers(srvid).any(|client| client.pid == pid),
            None => self.connected.values().any(|client| client.pid == pid),
        }
    }
}

impl Server {
    pub(super) fn on_packet(&mut self, client: u64, bytes: &[u8]) -> anyhow::Result<()> {
        let Some(known) = self.clients.connected.get_mut(&client) else { return Ok(()) };
        let Packet { destination, id, request } = match Packet::parse(bytes) {
            Ok(packet) => packet,
            Err(error) => {
                self.clients.disconnect(&mut self.records, client, &error.to_string());
                return Ok(());
            }
        };
        known.unanswered += usize::from(id.is_some());
        let caller = Caller { client, pid: known.pid, request: id, locked: None };
        known.held.drain(..).for_each(|key| self.records.release(&key, client));
        let only_reads = match &request {
            Request::Query(query) => !matches!(query, Query::Unsupported(_)),
            Request::Register(_) | Request::Deregister(_) => true,
            Request::Traverse { .. } | Request::ProcessExists { .. } => self.records.view().own != 0,
            Request::Attach { name, .. } => self.databases.attached.contains_key(&database_id(name)),
            _ => false,
        };
        match request {
            // The `ctdb` tool is only allowed to read, so terminate it if it sends any other request. An
            // error reply would not be enough. The tool ignores some errors, and after sending certain
            // messages it waits for ever for their replies.
            _ if known.is_command && !only_reads => {
                if let Some(pid) = Pid::from_raw(known.pid.cast_signed()) {
                    tokio::spawn(refusal::terminate(pid, tool::failure(tool::SEE_GUIDE)));
                }
            }
            Request::Call { database, .. } if !self.records.is_attached(database) => {
                self.clients.disconnect(&mut self.records, client, "it uses a database that is not attached");
            }
            Request::Call { call, database, key } => {
                let waiter = Waiter { client, request: id, call, hold: None };
                known.call(waiter, (database, key.into()), &mut self.records, &self.databases)?;
            }
            Request::Message { srvid, data } => {
                let sent = message(Kind::Deliver(pb::Delivery { srvid, data: data.to_vec() }));
                self.members.at(destination).into_iter().for_each(|to| self.members.send(to, sent.clone()));
            }
            Request::Register(srvid) => {
                known.srvids.insert(srvid);
                self.clients.registered.insert((srvid, client));
                self.clients.reply(caller, Some(&[]));
            }
            Request::Deregister(srvid) => {
                known.srvids.remove(&srvid);
                self.clients.registered.remove(&(srvid, client));
                self.clients.reply(caller, Some(&[]));
            }
            Request::Attach { name, is_persistent } => {
                let attached = self.databases.attach(&mut self.records, name, is_persistent);
                let id = database_id(name).to_ne_bytes();
                let log = |error: &_| error!(database = name, "cannot attach a database: {error:#}");
                self.clients.reply(caller, attached.inspect_err(log).is_ok().then_some(&id));
            }
            // Ask the node on which the process runs, and wait until that node answers or is removed from the
            // cluster. We must not guess, because Samba removes the opens and locks of a process that is
            // reported as dead.
            Request::ProcessExists { pid, srvid } => {
                let request = message(Kind::Exists(pb::Process { pid, srvid }));
                self.ask(self.members.at(destination), request, Question::Exists(caller, false));
            }
            Request::ScheduleForDeletion { database, key } => {
                self.records.input_later((database, key.into()), Input::Vacuum);
                self.clients.reply(caller, Some(&[]));
            }
            Request::Traverse { database, id, srvid } => self.traverse(caller, database, id, srvid),
            Request::Commit { database, records } => self.seal(caller, database, records),
            Request::ChangeKey(key_id) => self.change_key(caller, key_id.to_vec()),
            Request::Ignored => self.clients.reply(caller, Some(&[])),
            Request::Query(query) => self.on_query(caller, destination, query, bytes),
        }
        Ok(())
    }

    fn on_query(&mut self, caller: Caller, destination: u32, query: Query<'_>, packet: &[u8]) {
        let Some(id) = caller.request else { return };
        if !query.is_about_node() || [CURRENT_NODE, self.members.pnn()].contains(&destination) {
            let reply = self.reply_to(query, id, self.clients.connected[&caller.client].is_command);
            return self.clients.respond(caller.client, reply);
        }
        let members = self.members.at(destination);
        self.ask(members, message(Kind::Query(packet.to_vec())), Question::Query(caller));
    }

    fn traverse(&mut self, caller: Caller, database: DatabaseId, id: u32, srvid: u64) {
        let to = Traversal { client: caller.client, id, srvid };
        // Acknowledge the traverse request first, because Samba expects this reply before any record.
        self.clients.reply(caller, Some(&[]));
        self.clients.connected.entry(caller.client).and_modify(|client| client.unanswered += 1);
        if let Some(copy) =
            self.databases.attached.get(&database).and_then(|attached| attached.persistent.clone())
        {
            return self.databases.run(move || {
                let records = copy.lock().unwrap_or_else(PoisonError::into_inner).file.records();
                Ok(Event::Traversed(to, records.map_err(Into::into)))
            });
        }
        let members = self.members.cluster.members.iter().map(|member| member.joined_at).collect();
        let request = PeerMessage { database, ..message(Kind::Traverse(true)) };
        self.ask(members, request, Question::Traverse(to, database, BTreeMap::new()));
    }
}

fn message(kind: Kind) -> PeerMessage {
    PeerMessage { kind: Some(kind), ..PeerMessage::default() }
}
