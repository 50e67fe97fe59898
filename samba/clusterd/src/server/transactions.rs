//! The way of a transaction, from Samba's request to the reply.
//!
//! A writer holds a g_lock. If it is killed during its commit, the next writer must not get that lock before
//! it can read the transaction. Processes of other nodes ask whether the writer exists, but those of this
//! node do not. So this process holds the chain lock of the g_lock's record meanwhile.

use std::sync::Arc;

use anyhow::{Context, bail, ensure};
use proto::pb::clusterd::v1 as pb;
use rustix::process::{Pid, test_kill_process};
use statedb::{DatabaseChange, Transaction};

use super::{Caller, Event, Server};
use crate::packet::{self, DatabaseId, database_id};
use crate::persistent::{self, Contents};
use crate::records::RecordKey;

/// The record of the lock that Samba takes for a transaction (`db_ctdb_transaction_start`).
fn lock_of(database: DatabaseId) -> RecordKey {
    (database_id("g_lock.tdb"), format!("transaction_db_0x{database:08x}\0").as_bytes().into())
}

impl Server {
    /// Encrypts a transaction in the background. `records` are as in the packet.
    pub(super) fn seal(&mut self, caller: Caller, database: DatabaseId, records: &[u8]) {
        let name =
            self.databases.get(&database).filter(|it| it.persistent.is_some()).map(|it| it.name.clone());
        let (key, records) = (Arc::clone(&self.identity.key), records.to_vec());
        let seal = move || {
            let name = name.context("it commits to a database that is not persistent")?;
            Ok(Contents::of_stored(packet::last_values(&records)?)?.seal(&name, &key))
        };
        self.sidecar.run(move || Ok(Event::Sealed(caller, seal())));
    }

    pub(super) fn on_sealed(&mut self, caller: Caller, transaction: anyhow::Result<Transaction>) {
        match transaction.and_then(|it| self.check_space(&it).map(|()| it)) {
            Ok(transaction) => self.sealed.push((caller, transaction)),
            Err(error) => self.disconnect(caller.client, &error.to_string()),
        }
    }

    /// A member that cannot write a committed transaction must end, so it is refused beforehand.
    fn check_space(&self, Transaction { database, rows, .. }: &Transaction) -> anyhow::Result<()> {
        if persistent::backed_up(database).is_some() {
            return Ok(());
        }
        let file_len = self.databases[&database_id(database)].path.metadata().map_or(0, |it| it.len());
        let needed = crate::space_for(file_len + rows.iter().map(|it| it.sealed.len() as u64).sum::<u64>());
        for (node, resources) in self.resources_of_all() {
            ensure!(
                resources.is_none_or(|it| it.free_bytes >= needed),
                "its transaction in {database} needs {} MiB of free space in [samba.clusterd] data_dir of node {node}",
                needed >> 20
            );
        }
        Ok(())
    }

    /// Proposes the sealed transactions whose locks cannot change hands any more.
    pub(super) fn propose_sealed(&mut self) -> anyhow::Result<()> {
        for (mut caller, transaction) in std::mem::take(&mut self.sealed) {
            let database = database_id(&transaction.database);
            // An import takes no lock.
            caller.locked = Some(database).filter(|_| self.records.has(&lock_of(database)));
            if caller.locked.is_some() && !self.records.lock(&lock_of(database))? {
                self.sealed.push((caller, transaction));
                continue;
            }
            let lives =
                Pid::from_raw(caller.pid.cast_signed()).is_some_and(|it| test_kill_process(it).is_ok());
            let member = self.identity.instance;
            match lives && self.clients.contains_key(&caller.client) {
                true => self.propose(DatabaseChange::Commit { member, transaction }, Some(caller)),
                false => self.unlock(caller),
            }
        }
        Ok(())
    }

    fn unlock(&mut self, caller: Caller) {
        caller.locked.into_iter().for_each(|database| self.records.unlock(&lock_of(database)));
    }

    /// Proposes a key, if it is the newest one of all members.
    pub(super) fn change_key(&mut self, caller: Caller, key_id: Vec<u8>) {
        let view = self.cluster.view;
        match self
            .resources_of_all()
            .iter()
            .all(|(_, it)| it.as_ref().is_some_and(|it| it.newest_key_id == key_id))
        {
            true => self.propose(DatabaseChange::ChangeKey { key_id, view }, Some(caller)),
            false => self.reply(caller, None),
        }
    }

    pub(super) fn on_decided(&mut self, pb::Decision { id, refusal }: pb::Decision) -> anyhow::Result<()> {
        let Some((_, caller)) = self.proposals.remove(&id) else { return Ok(()) };
        match (caller, refusal) {
            (Some(caller), None) => self.committed.push_back((self.cluster.revision, caller)),
            (Some(caller), Some(refusal)) => {
                self.unlock(caller);
                // After an error, Samba would retry for ever, or take another's transaction for its own.
                self.disconnect(caller.client, &refusal);
            }
            (None, None) => self.initialize(<_>::default()),
            (None, Some(refusal)) => bail!("cannot restore the databases from this node's copy: {refusal}"),
        }
        Ok(())
    }

    /// A quorum is not enough for a reply: the next writer, and the next logon, read the file of their node.
    pub(super) fn reply_to_committed(&mut self) {
        let everywhere = self.revision_of_all();
        while let Some((_, caller)) = self.committed.pop_front_if(|(revision, _)| *revision <= everywhere) {
            self.unlock(caller);
            self.reply(caller, Some(&[]));
        }
    }
}
