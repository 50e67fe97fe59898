//! Handles all steps that cannot be replicated: their opens lose their protection, and `smbd` proceeds.

use std::sync::Arc;
use std::time::Duration;

use frame::Reply;
use samba::databases::LocalDatabases;
use statedb::{DurableFileId, State};
use support::error_chain::chain;
use tokio::time::sleep;

use crate::opens::local_opens::{LocalOpens, process_of};
use crate::opens::orphans::databases::with_databases;
use crate::process::admission::descends_from;
use crate::process::connection::Scope;
use crate::process::processes::is_ending_or_killed;
use crate::process::refused::Refused;
use crate::setup::degraded::Unprotected;

/// How often the records of opens that have lost their protection are looked up.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// How many records are looked up in one batch. The reconciler is blocked during a batch.
const LOOKED_UP_MAX: usize = 256;

impl LocalOpens {
    /// Handles a step of `process` that has failed with `refused`: closes the opens in `scope` in the
    /// cluster, then lets the step proceed. Returns the error if the step must be refused or retried.
    pub(crate) async fn degrade(
        &self,
        scope: Scope,
        refused: Refused,
        process: u32,
    ) -> Result<Reply, Refused> {
        let Some(reason) = refused.cannot_protect() else { return Err(refused) };
        let cause = chain(&refused).to_string();
        match scope {
            Scope::Open(open) => {
                if self.index().get(open).is_none() && self.replica.read(|state| state.open(open).is_none()) {
                    self.degraded.not_durable(Unprotected { open, reason, subject: None }, &cause);
                    return Ok(Reply::NotDurable);
                }
                self.unprotect(vec![(open, reason, cause)]).await?;
            }
            Scope::Record(record) => {
                let _in_order = self.lock_sharing(record, process).await;
                let others = self.others_sharing(record, |_| true);
                let mut opens: Vec<_> = others.iter().map(|open| open.description.durable_file_id).collect();
                opens.extend(self.index().sharing(record).map(|local| local.description.durable_file_id));
                self.unprotect(opens.into_iter().map(|open| (open, reason, cause.clone())).collect()).await?;
            }
        }
        Ok(Reply::Proceed)
    }

    /// Finds the unprotected durable opens: those created in observe mode, and those that lost their
    /// protection under an earlier sidecar.
    async fn find_unprotected(&self, main_process: u32) {
        if !self.replica.read(State::protects) {
            self.replica.until(State::protects).await;
            self.note_unknown_opens(main_process).await;
            // Give every process time to see the new mode before the second search.
            sleep(2 * POLL_INTERVAL).await;
        }
        self.note_unknown_opens(main_process).await;
    }

    async fn note_unknown_opens(&self, main_process: u32) {
        let (smbd, replica) = (Arc::clone(&self.smbd), self.replica.clone());
        let find = move |databases: &mut LocalDatabases| {
            let mut unknown = Vec::new();
            for open in databases.connected_opens().unwrap_or_default() {
                let (id, cookie) = (open.open_persistent_id, open.backend_cookie.as_ref());
                // Under CTDB there are also copies of the records of other nodes.
                if replica.read(|state| state.open(id).is_none())
                    && cookie.is_some_and(|cookie| smbd.shares.protect_path(&cookie.service_path))
                    && process_of(open.holder()).is_some_and(|process| descends_from(process, main_process))
                    && !has_ended(databases, id)
                {
                    unknown.push(id);
                }
            }
            unknown
        };
        let found = with_databases(&self.smbd, &self.replica, &self.key_filter, find).await;
        let mut found = found.unwrap_or_default();
        found.retain(|open| self.index().get(*open).is_none());
        self.degraded.found(found);
    }

    /// Polls the opens that have lost their protection, and forgets those that are closed. `smbd` does not
    /// report these closes, because the cluster does not know the opens. Runs until the incarnation ends.
    pub(crate) async fn forget_unprotected(self: Arc<Self>, main_process: u32) {
        let (ended, mut next) = (self.proposer.ended().clone(), DurableFileId(0));
        ended.run_until_cancelled(self.find_unprotected(main_process)).await;
        while ended.run_until_cancelled(sleep(POLL_INTERVAL)).await.is_some() {
            let mut opens = self.degraded.in_use_from(next, LOOKED_UP_MAX);
            let last = opens.last().filter(|_| opens.len() == LOOKED_UP_MAX);
            next = DurableFileId(last.map_or(0, |last| last.0));
            if opens.is_empty() {
                continue;
            }
            let gone = with_databases(&self.smbd, &self.replica, &self.key_filter, move |databases| {
                opens.retain(|open| has_ended(databases, *open));
                opens
            });
            self.degraded.ended(&gone.await.unwrap_or_default());
        }
        self.degraded.ended(&self.degraded.in_use_from(DurableFileId(0), usize::MAX));
    }
}

/// Whether an open no longer has a live process. False if its record cannot be read.
fn has_ended(databases: &mut LocalDatabases, open: DurableFileId) -> bool {
    databases.open_global(open).is_ok_and(|record| {
        record.and_then(|record| process_of(record.holder())).is_none_or(is_ending_or_killed)
    })
}
