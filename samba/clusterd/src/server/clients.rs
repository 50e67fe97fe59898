//! The requests of Samba's processes.

use std::collections::BTreeSet;
use std::sync::PoisonError;
use std::time::Duration;

use frame::Database;
use proto::pb::clusterd::v1::peer_message::Kind;
use proto::pb::clusterd::v1::{self as pb, PeerMessage};
use rustix::process::{Pid, Signal, kill_process};
use samba::tdb::RawRecord;
use tokio::net::UnixStream;
use tokio::time::Instant;
use tracing::{error, warn};

use super::{Caller, Event, Question, Server, TICK};
use crate::connection::Connection;
use crate::packet::{
    self, CURRENT_NODE, Call, DatabaseId, FAILED, NO_NODE, Packet, Query, Request, database_id,
};
use crate::protocol::{Input, MemberId};
use crate::records::{Hold, RecordKey, Waiter};

/// How long a connection waits for this process to join.
const JOIN_TIMEOUT: Duration = Duration::from_secs(20);

/// How long a process waits without any reply. Samba has no timeout, and would hang for ever without a
/// quorum. This is longer than an expulsion takes with its storage fence.
const REPLY_TIMEOUT: Duration = Duration::from_secs(150);

/// The bytes of messages that a process may leave unread.
const QUEUED_MAX: usize = 64 << 20;

/// One connection of a process.
pub(super) struct Client {
    connection: Connection,
    pid: u32,
    srvids: BTreeSet<u64>,
    /// Whether it is `ctdb`, which may only read, but may do so before this process has joined.
    is_command: bool,
    /// The records that stay here for it, until its next packet.
    held: Vec<RecordKey>,
    /// The byte-range locks that it has last asked for, to change them.
    locks: Option<RecordKey>,
    unanswered: usize,
    waited: Duration,
}

impl Server {
    pub(super) fn accept_client(&mut self, stream: UnixStream) {
        // Without its pid, the process would count as dead, and other nodes would remove its locks.
        let Some(pid @ 1..) = stream.peer_cred().ok().and_then(|process| process.pid()) else {
            return error!("refusing a process of another PID namespace: run clusterd in that of Samba");
        };
        let is_command = std::fs::read(format!("/proc/{pid}/comm")).is_ok_and(|name| name == b"ctdb\n");
        if !self.is_serving() && !is_command {
            return self.early.push_back((Instant::now(), stream));
        }
        let (connection, pid) = (self.connection(stream, Event::Client), pid.cast_unsigned());
        let (srvids, held, unanswered, waited) = Default::default();
        self.clients.insert(
            connection.id,
            Client { connection, pid, srvids, is_command, held, locks: None, unanswered, waited },
        );
    }

    pub(super) fn remove_client(&mut self, id: u64) {
        let Some(client) = self.clients.remove(&id) else { return };
        client.held.iter().for_each(|key| self.records.release(key, id));
        client.srvids.into_iter().for_each(|srvid| _ = self.registered.remove(&(srvid, id)));
    }

    /// Closes a connection, which ends a process of Samba.
    pub(super) fn disconnect(&mut self, id: u64, reason: &str) {
        if let Some(client) = self.clients.get(&id) {
            error!(pid = client.pid, "disconnecting a process of Samba: {reason}");
        }
        self.remove_client(id);
    }

    pub(super) fn tick_clients(&mut self) {
        self.announce_leader();
        while self.early.pop_front_if(|(since, _)| since.elapsed() >= JOIN_TIMEOUT).is_some() {
            warn!("disconnecting a process of Samba: this node has not joined; see `holdfast status`");
        }
        let waiting = self.clients.iter_mut().filter(|(_, client)| client.unanswered > 0);
        let overdue = waiting.filter_map(|(id, client)| {
            client.waited += TICK;
            (client.waited >= REPLY_TIMEOUT).then_some(*id)
        });
        for id in overdue.collect::<Vec<_>>() {
            self.disconnect(id, "its request has timed out; see `holdfast status`");
        }
    }

    pub(super) fn on_packet(&mut self, client: u64, bytes: &[u8]) -> anyhow::Result<()> {
        let Some(known) = self.clients.get_mut(&client) else { return Ok(()) };
        let Packet { destination, id, request } = match Packet::parse(bytes) {
            Ok(packet) => packet,
            Err(error) => {
                self.disconnect(client, &error.to_string());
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
            Request::Attach { name, .. } => self.databases.contains_key(&database_id(name)),
            _ => false,
        };
        match request {
            // It ignores some errors, and waits for ever for the replies to some messages.
            _ if known.is_command && !only_reads => {
                // `ctdb shutdown` would take the end of the connection for its success.
                if id.is_none() {
                    _ = Pid::from_raw(known.pid.cast_signed()).map(|pid| kill_process(pid, Signal::TERM));
                }
                self.disconnect(
                    client,
                    "this command of `ctdb` is not supported: see docs/operating/from-ctdb.md",
                );
            }
            Request::Call { database, .. } if !self.records.is_attached(database) => {
                self.disconnect(client, "it uses a database that is not attached");
            }
            Request::Call { call, database, key } => self.call(caller, call, (database, key.into()))?,
            Request::Message { srvid, data } => {
                let kind = Some(Kind::Deliver(pb::Delivery { srvid, data: data.to_vec() }));
                for member in self.members_at(destination) {
                    self.send(member, PeerMessage { kind: kind.clone(), ..PeerMessage::default() });
                }
            }
            Request::Register(srvid) => {
                known.srvids.insert(srvid);
                self.registered.insert((srvid, client));
                self.reply(caller, Some(&[]));
            }
            Request::Deregister(srvid) => {
                known.srvids.remove(&srvid);
                self.registered.remove(&(srvid, client));
                self.reply(caller, Some(&[]));
            }
            Request::Attach { name, is_persistent } => {
                let attached = self
                    .attach(name, is_persistent)
                    .inspect_err(|error| error!(database = name, "cannot attach a database: {error:#}"))
                    .is_ok();
                self.reply(caller, attached.then_some(&database_id(name).to_ne_bytes()));
            }
            // Samba removes the opens and locks of a dead process. So a silent member gets the benefit of the
            // doubt: there is no reply until it is removed.
            Request::ProcessExists { pid, srvid } => {
                let request =
                    PeerMessage { kind: Some(Kind::Exists(pb::Process { pid, srvid })), ..<_>::default() };
                self.ask(self.members_at(destination), request, Question::Exists(caller, false));
            }
            Request::ScheduleForDeletion { database, key } => {
                self.records.input_later((database, key.into()), Input::Vacuum);
                self.reply(caller, Some(&[]));
            }
            Request::Traverse { database, id, srvid } => self.traverse(caller, database, id, srvid),
            Request::Commit { database, records } => self.seal(caller, database, records),
            Request::ChangeKey(key_id) => self.change_key(caller, key_id.to_vec()),
            Request::Ignored => self.reply(caller, Some(&[])),
            Request::Query(query) => self.on_query(caller, destination, query, bytes),
        }
        Ok(())
    }

    fn on_query(&mut self, caller: Caller, destination: u32, query: Query<'_>, packet: &[u8]) {
        let Some(id) = caller.request else { return };
        if !query.is_about_node() || [CURRENT_NODE, self.pnn()].contains(&destination) {
            let reply = self.reply_to(query, id, self.clients[&caller.client].is_command);
            return self.respond(caller.client, reply);
        }
        // Release 0.1.0 exits at a message that it does not know.
        let is_known = self.resources_of_all().iter().all(|(_, it)| it.is_some());
        let members = if is_known { self.members_at(destination) } else { Vec::new() };
        let request = PeerMessage { kind: Some(Kind::Query(packet.to_vec())), ..<_>::default() };
        self.ask(members, request, Question::Query(caller));
    }

    fn call(
        &mut self,
        Caller { client, request, .. }: Caller,
        call: Call,
        key: RecordKey,
    ) -> anyhow::Result<()> {
        let Some(known) = self.clients.get_mut(&client) else { return Ok(()) };
        let [locking, brlock] = [Database::Locking, Database::Brlock].map(|it| database_id(it.file_name()));
        let mut waiter = Waiter { client, request, call, hold: None };
        if call != Call::Migrate {
            // Each READ and WRITE reads the locks. Those of persistent handles need an owner to restore them.
            let is_shared =
                key.0 == brlock && !self.databases.contains_key(&database_id("brlock_persistent.tdb"));
            return Ok(self.records.input(
                key,
                if is_shared { Input::Read } else { Input::Want },
                Some(waiter),
            )?);
        }
        // A record that is new here is rarely wanted elsewhere. If it is, the next call holds it.
        let (is_new, locks) = (!self.records.has(&key), (brlock, key.1.clone()));
        waiter.hold = (!is_new).then_some(Hold::UntilChanged);
        known.held.extend(waiter.hold.map(|_| key.clone()));
        if key == locks {
            known.locks = Some(locks);
        } else if key.0 == locking
            && self.records.is_attached(brlock)
            && (is_new || known.locks.as_ref() == Some(&locks))
        {
            // A first open and a LOCK need the locks next, so both pulls share one round trip. A LOCK
            // changes the share modes twice, and another node could only wait in between.
            waiter.hold = waiter.hold.and(Some(Hold::UntilReleased));
            // No hold on the locks: two nodes could each hold one of the records, and wait for the other.
            self.records.input(locks, Input::Want, Some(Waiter { request: None, hold: None, ..waiter }))?;
        }
        Ok(self.records.input(key, Input::Want, Some(waiter))?)
    }

    fn traverse(&mut self, caller: Caller, database: DatabaseId, id: u32, srvid: u64) {
        // Samba expects the reply before the records.
        self.reply(caller, Some(&[]));
        self.clients.entry(caller.client).and_modify(|client| client.unanswered += 1);
        if let Some(copy) = self.databases.get(&database).and_then(|it| it.persistent.clone()) {
            return self.sidecar.run(move || {
                let records = copy.lock().unwrap_or_else(PoisonError::into_inner).file.records();
                Ok(Event::Traversed { client: caller.client, id, srvid, records })
            });
        }
        let question =
            Question::Traverse { client: caller.client, database, id, srvid, newest: <_>::default() };
        let members = self.cluster.members.iter().map(|member| member.joined_at).collect();
        self.ask(
            members,
            PeerMessage { database, kind: Some(Kind::Traverse(true)), ..<_>::default() },
            question,
        );
    }

    fn members_at(&self, destination: u32) -> Vec<MemberId> {
        let is_meant = |node: u64| match destination {
            NO_NODE => false,
            CURRENT_NODE => node == self.identity.node.0,
            other => other > CURRENT_NODE || node == u64::from(other),
        };
        self.cluster.members.iter().filter(|it| is_meant(it.node.0)).map(|it| it.joined_at).collect()
    }

    /// Replies to a control. `None` means that it has failed.
    pub(super) fn reply(&mut self, Caller { client, request, .. }: Caller, data: Option<&[u8]>) {
        let Some(id) = request else { return };
        self.respond(client, packet::control_reply(id, data.map_or(FAILED, |_| 0), data.unwrap_or_default()));
    }

    /// Sends the packet that completes a request.
    pub(super) fn respond(&mut self, client: u64, packet: Vec<u8>) {
        let Some(client) = self.clients.get_mut(&client) else { return };
        (client.unanswered, client.waited) = (client.unanswered.saturating_sub(1), Duration::ZERO);
        client.connection.send(packet);
    }

    /// Sends the records of a traverse, each a key and a stored value, and then the empty one that ends it.
    pub(super) fn send_traverse(
        &mut self,
        client: u64,
        id: u32,
        srvid: u64,
        records: impl Iterator<Item = RawRecord>,
    ) {
        let Some(Client { connection, .. }) = self.clients.get(&client) else { return };
        let message = |key: &[u8], stored: &[u8]| {
            packet::message(CURRENT_NODE, srvid, &packet::record(id, key, stored))
        };
        records.for_each(|record| connection.send(message(&record.key, &record.value)));
        self.respond(client, message(&[], &[]));
    }

    fn receivers(&self, srvid: u64) -> impl Iterator<Item = &Client> {
        self.registered
            .range((srvid, 0)..=(srvid, u64::MAX))
            .filter_map(|(_, client)| self.clients.get(client))
    }

    /// Delivers a message from the node `source` to the processes of this node.
    pub(super) fn deliver(&self, source: u32, srvid: u64, data: &[u8]) {
        for Client { connection, pid, .. } in self.receivers(srvid) {
            if connection.queued() < QUEUED_MAX {
                connection.send(packet::message(source, srvid, data));
            } else {
                // It must not go on without a lease break, nor count as dead while it lives.
                let result = Pid::from_raw(pid.cast_signed()).map(|pid| kill_process(pid, Signal::KILL));
                error!(pid, ?result, "killing a process of Samba that does not read its messages");
            }
        }
    }

    pub(super) fn process_exists(&self, pb::Process { pid, srvid }: pb::Process) -> bool {
        // The next writer must not get the lock of a dead one before it can read that one's transaction.
        let proposers = self.proposals.values().filter_map(|(_, caller)| caller.as_ref());
        let mut writers = proposers.chain(self.committed.iter().map(|(_, caller)| caller));
        match srvid {
            _ if writers.any(|writer| writer.pid == pid) => true,
            Some(srvid) => self.receivers(srvid).any(|client| client.pid == pid),
            None => self.clients.values().any(|client| client.pid == pid),
        }
    }
}
