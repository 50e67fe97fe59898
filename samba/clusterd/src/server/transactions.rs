//! Handles a transaction on a persistent database, from Samba's request to the reply.
//!
//! A Samba process that writes to a database holds a g_lock during its transaction. If that process is killed
//! during the commit, the next writer must not get the g_lock until the committed changes are readable.
//! `clusterd` ensures this in two ways. Processes on other nodes ask `clusterd` whether the lock's holder is
//! alive, and it answers yes until the commit ends. Local processes check the holder's pid themselves, so
//! `clusterd` blocks them by holding the chain lock of the g_lock's record during the commit.

use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, bail};
use proto::pb::clusterd::v1 as pb;
use rustix::process::{Pid, test_kill_process};
use samba::records::ServerId;
use statedb::DatabaseChange;

use super::peers::WATCHER_LEN;
use super::sidecar::{Committed, Proposal};
use super::{Caller, Event, SealedTransaction, Server};
use crate::packet::{self, DatabaseId, database_id};
use crate::persistent::Contents;
use crate::records::{RecordKey, Records};

/// How long a process may keep a transaction open before the status warns about that process.
const WRITER_REPORTED_AFTER: Duration = Duration::from_secs(10);

/// A process of this node that has the transaction lock of a database, and has not committed yet.
pub(super) struct Writer {
    pid: u32,
    since: Instant,
}

impl Writer {
    pub(super) fn warning(&self, database: &str) -> Option<String> {
        let Self { pid, since } = self;
        (since.elapsed() >= WRITER_REPORTED_AFTER).then(|| {
            format!("all changes of {database} wait for its process {pid}: resume or end it, unless it works")
        })
    }
}

/// Reads the exclusive holder from the record of a g_lock. The holder is stored after the list of waiting
/// processes.
fn holder(record: &[u8]) -> Option<ServerId> {
    let (count, rest) = record.split_first_chunk()?;
    let lock = rest.get(WATCHER_LEN * u32::from_le_bytes(*count) as usize..)?;
    Some(ServerId::from_bytes(*lock.first_chunk()?))
}

/// Returns the key of the `g_lock.tdb` record that Samba locks during a transaction on `database` (see
/// `db_ctdb_transaction_start`).
fn lock_of(database: DatabaseId) -> RecordKey {
    (database_id("g_lock.tdb"), format!("transaction_db_0x{database:08x}\0").as_bytes().into())
}

impl Caller {
    fn unlock(self, records: &mut Records) {
        if let Some(database) = self.locked {
            records.unlock(&lock_of(database));
        }
    }
}

impl Server {
    /// Updates the `writer` of each database: the local process, if any, that has a transaction in progress
    /// on it. It is enough to read this node's copy of the transaction lock's record, because local processes
    /// take and release the lock in that copy.
    pub(super) fn watch_writers(&mut self) -> anyhow::Result<()> {
        for (id, database) in &mut self.databases.attached {
            let holder = self.records.peek(&lock_of(*id))?.and_then(|lock| holder(&lock.bytes));
            let pid =
                holder.filter(|holder| holder.vnn == self.members.pnn()).map(|holder| holder.pid as u32);
            let pid = pid.filter(|&pid| {
                self.clients.process_exists(pb::Process { pid, srvid: None })
                    && !self.sidecar.is_committing(pid)
            });
            let known = database.writer.take().filter(|writer| Some(writer.pid) == pid);
            database.writer = known.or(pid.map(|pid| Writer { pid, since: Instant::now() }));
        }
        Ok(())
    }

    /// Encrypts a transaction in the background. `records` is the encoded list from Samba's packet.
    pub(super) fn seal(&mut self, caller: Caller, database: DatabaseId, records: &[u8]) {
        self.databases.attached.entry(database).and_modify(|attached| attached.writer = None);
        let file = self.databases.attached.get(&database).filter(|attached| attached.persistent.is_some());
        let name = file.map(|attached| attached.name.clone());
        let key = Arc::clone(&self.members.identity.key);
        let records = records.to_vec();
        let seal = move || {
            let name = name.context("it commits to a database that is not persistent")?;
            Ok(Contents::of_stored(packet::last_values(&records)?)?.seal(&name, &key))
        };
        self.databases.run(move || Ok(Event::Sealed(caller, seal())));
    }

    /// Proposes the encrypted transactions in `sealed` to the cluster. To block the next local writer during
    /// the commit, it first takes the chain lock of the database's record in `g_lock.tdb`. If that chain lock
    /// is busy, the transaction stays in `sealed` until the next call.
    pub(super) fn propose_sealed(&mut self) -> anyhow::Result<()> {
        for SealedTransaction { mut caller, transaction } in std::mem::take(&mut self.sealed) {
            let database = database_id(&transaction.database);
            // Lock the record of the transaction lock only if it exists. It may be missing, because a
            // database import commits without taking the transaction lock.
            caller.locked = self.records.has(&lock_of(database)).then_some(database);
            if caller.locked.is_some() && !self.records.lock(&lock_of(database))? {
                self.sealed.push(SealedTransaction { caller, transaction });
                continue;
            }
            let lives =
                Pid::from_raw(caller.pid.cast_signed()).is_some_and(|pid| test_kill_process(pid).is_ok());
            let change = DatabaseChange::Commit { member: self.members.identity.instance, transaction };
            match lives && self.clients.connected.contains_key(&caller.client) {
                true => self.sidecar.propose(self.events.next_id(), change, Some(caller)),
                false => caller.unlock(&mut self.records),
            }
        }
        Ok(())
    }

    /// Proposes a switch to the key with this id, provided that it is the newest key on every member.
    pub(super) fn change_key(&mut self, caller: Caller, key_id: Vec<u8>) {
        let change = |key_id| DatabaseChange::ChangeKey { key_id, view: self.members.cluster.view };
        let resources = self.members.resources_of_all(&self.databases.paths);
        let has_key = |member: &pb::Resources| member.newest_key_id == key_id;
        match resources.iter().all(|(_, reported)| reported.as_ref().is_some_and(has_key)) {
            true => self.sidecar.propose(self.events.next_id(), change(key_id), Some(caller)),
            false => self.clients.reply(caller, None),
        }
    }

    pub(super) fn on_decided(&mut self, pb::Decision { id, refusal }: pb::Decision) -> anyhow::Result<()> {
        let Some(Proposal { caller, .. }) = self.sidecar.proposals.remove(&id) else { return Ok(()) };
        match (caller, refusal) {
            (Some(caller), None) => self
                .sidecar
                .committed
                .push_back(Committed { revision: self.members.cluster.revision, caller }),
            (Some(caller), Some(refusal)) => {
                caller.unlock(&mut self.records);
                // Disconnect instead of replying with an error. After an error, Samba would retry for ever,
                // or mistake another process's transaction for its own.
                self.clients.disconnect(&mut self.records, caller.client, &refusal);
            }
            (None, None) => self.initialize(<_>::default()),
            (None, Some(refusal)) => bail!("cannot restore the databases from this node's copy: {refusal}"),
        }
        Ok(())
    }

    /// Replies to each caller whose transaction has been written to the files of all members. Waiting for
    /// only a quorum would not be enough. The next transaction or user logon may happen on any node, and
    /// Samba reads that node's local file.
    pub(super) fn reply_to_committed(&mut self) {
        let everywhere = self.members.revision_of_all();
        while let Some(Committed { caller, .. }) =
            self.sidecar.committed.pop_front_if(|committed| committed.revision <= everywhere)
        {
            caller.unlock(&mut self.records);
            self.clients.reply(caller, Some(&[]));
        }
    }
}
