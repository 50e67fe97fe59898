//! The requests of Samba's processes.

use std::collections::BTreeSet;
use std::net::Ipv4Addr;
use std::os::unix::ffi::OsStrExt;
use std::time::{Duration, SystemTime};

use anyhow::Context;
use frame::Database;
use proto::pb::clusterd::v1::peer_message::Kind;
use proto::pb::clusterd::v1::{self as pb, PeerMessage};
use samba::tdb::RawRecord;
use statedb::DatabaseChange;
use tokio::net::UnixStream;
use tracing::{error, warn};

use super::{Caller, Event, Question, Server, TICK};
use crate::connection::Connection;
use crate::packet::{
    self, CURRENT_NODE, Call, DatabaseId, NO_NODE, Packet, Query, Request, database_id, joined, list,
};
use crate::persistent::Contents;
use crate::protocol::{Input, MemberId};
use crate::records::{RecordKey, Waiter};

/// How long a connection waits for this process to join.
const JOIN_TIMEOUT: Duration = Duration::from_secs(20);

/// How long a process waits without any reply. Samba has no timeout, and would hang for ever without a
/// quorum. This is longer than an eviction takes with its storage fence.
const REPLY_TIMEOUT: Duration = Duration::from_secs(150);

/// The bytes of messages that a process may leave unread.
const QUEUED_MAX: usize = 64 << 20;

/// How long a record waits for its caller. The time doubles whenever the caller asks for it again.
const HOLD_MIN: Duration = Duration::from_millis(2);
const HOLD_MAX: Duration = Duration::from_millis(64);

/// The status of a control that has failed, or that says "no".
const FAILED: i32 = -1;

/// One connection of a process.
pub(super) struct Client {
    connection: Connection,
    pid: u32,
    srvids: BTreeSet<u64>,
    /// The record and the hold of its last request, if that was a call.
    last_call: Option<(RecordKey, Duration)>,
    unanswered: usize,
    waited: Duration,
}

impl Server {
    pub(super) fn accept_client(&mut self, stream: UnixStream) {
        // Without its pid, the process would count as dead, and other nodes would remove its locks.
        let Some(pid @ 1..) = stream.peer_cred().ok().and_then(|process| process.pid()) else {
            return error!("refusing a process of another PID namespace: run clusterd in that of Samba");
        };
        let (connection, pid) = (self.connection(stream, Event::Client), pid.cast_unsigned());
        let (srvids, last_call, unanswered, waited) = Default::default();
        self.clients.insert(connection.id, Client { connection, pid, srvids, last_call, unanswered, waited });
    }

    pub(super) fn remove_client(&mut self, id: u64) {
        let Some(client) = self.clients.remove(&id) else { return };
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
        let (caller, last_call) = (Caller { client, pid: known.pid, request: id }, known.last_call.take());
        last_call.iter().for_each(|(key, _)| self.records.release(key));
        match request {
            Request::Call { database, .. } if !self.records.is_attached(database) => {
                self.disconnect(client, "it uses a database that is not attached");
            }
            Request::Call { call, database, key } => {
                let key = (database, key.into());
                let repeated = last_call.filter(|(last, _)| *last == key);
                let hold = repeated.map_or(HOLD_MIN, |(_, hold)| HOLD_MAX.min(2 * hold));
                known.last_call = Some((key.clone(), hold));
                // `smbd` caches the locks that it has read, so they must stay until the cache is filled.
                let is_held = call == Call::Migrate || database == database_id(Database::Brlock.file_name());
                let hold = is_held.then_some(hold);
                self.call(key, Waiter { client, request: id.unwrap_or_default(), call, hold })?;
            }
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
            Request::Commit { database, records } => match self.transaction(database, records) {
                Ok(change) => self.propose(change, Some(caller)),
                Err(error) => self.disconnect(client, &error.to_string()),
            },
            Request::Query(query) => {
                let (status, data) = self.query(query).unwrap_or((FAILED, Vec::new()));
                id.into_iter().for_each(|id| self.respond(client, packet::control_reply(id, status, &data)));
            }
        }
        Ok(())
    }

    fn call(&mut self, key: RecordKey, waiter: Waiter) -> anyhow::Result<()> {
        // The first open of a file needs its locks next. Both claims share one round trip.
        let [locking, brlock] = [Database::Locking, Database::Brlock].map(|it| database_id(it.file_name()));
        let is_first_open = key.0 == locking && waiter.call == Call::Migrate && !self.records.has(&key);
        if is_first_open && self.records.is_attached(brlock) {
            self.records.input((brlock, key.1.clone()), Input::Want, None)?;
        }
        Ok(self.records.input(key, Input::Want, Some(waiter))?)
    }

    fn traverse(&mut self, caller: Caller, database: DatabaseId, id: u32, srvid: u64) {
        // Samba expects the reply before the records.
        self.reply(caller, Some(&[]));
        self.clients.entry(caller.client).and_modify(|client| client.unanswered += 1);
        let question =
            Question::Traverse { client: caller.client, database, id, srvid, newest: <_>::default() };
        let members = self.cluster.members.iter().map(|member| member.joined_at).collect();
        self.ask(
            members,
            PeerMessage { database, kind: Some(Kind::Traverse(true)), ..<_>::default() },
            question,
        );
    }

    fn transaction(&self, database: DatabaseId, records: Vec<RawRecord>) -> anyhow::Result<DatabaseChange> {
        let database = self.databases.get(&database).filter(|database| database.persistent.is_some());
        let name = &database.context("it commits to a database that is not persistent")?.name;
        let transaction = Contents::of_stored(records)?.seal(name, &self.identity.key);
        Ok(DatabaseChange::Commit { member: self.identity.instance, transaction })
    }

    /// The status and the data of the reply. `None` for an unknown database or control.
    fn query(&self, query: Query) -> Option<(i32, Vec<u8>)> {
        let nodes: BTreeSet<_> = self.cluster.members.iter().map(|member| member.node.0 as u32).collect();
        let data = match query {
            Query::Pnn => return Some((self.pnn().cast_signed(), Vec::new())),
            Query::Pid => return Some((std::process::id().cast_signed(), Vec::new())),
            Query::Path(id) => [self.databases.get(&id)?.path.as_os_str().as_bytes(), &[0]].concat(),
            Query::Name(id) => [self.databases.get(&id)?.name.as_bytes(), &[0]].concat(),
            Query::OpenFlags(id) => self.databases.get(&id)?.flags.0.to_ne_bytes().into(),
            Query::Databases => list(
                self.databases.iter().map(|(id, it)| joined(&[*id, it.persistent.is_some().into()], &[])),
            ),
            // Now, the start, and the start and the end of the last recovery.
            Query::Uptime => {
                [SystemTime::now(), self.started_at, self.started_at, self.started_at].map(timeval).concat()
            }
            Query::NodeMap => {
                let nowhere = packet::socket_address(Ipv4Addr::UNSPECIFIED.into());
                list(nodes.into_iter().map(|node| joined(&[node, 0], &[&nowhere])))
            }
            // The generations 0 and 1 are invalid.
            Query::VnnMap => joined(
                &[self.cluster.view as u32 + 1],
                &[&list(nodes.into_iter().map(|it| joined(&[it], &[])))],
            ),
            // `smbd` offers no further channel to an address that can move.
            Query::PublicAddresses => list(
                self.public_addresses.iter().map(|it| joined(&[NO_NODE], &[&packet::socket_address(*it)])),
            ),
            Query::Nothing => Vec::new(),
            Query::Unsupported(opcode) => {
                warn!(opcode, "refusing a control of CTDB that is not supported");
                return None;
            }
        };
        Some((0, data))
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
        // A process that hangs loses messages. If it were disconnected, it would count as dead.
        let reading = self.receivers(srvid).filter(|client| client.connection.queued() < QUEUED_MAX);
        reading.for_each(|client| client.connection.send(packet::message(source, srvid, data)));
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

fn timeval(time: SystemTime) -> Vec<u8> {
    let since = time.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
    [since.as_secs(), since.subsec_micros().into()].map(u64::to_ne_bytes).concat()
}
