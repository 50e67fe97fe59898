//! The one path for steps that cannot be replicated: their opens lose their protection, and `smbd` goes on.

use std::sync::Arc;
use std::time::Duration;

use frame::Reply;
use samba::databases::LocalDatabases;
use statedb::DurableFileId;
use tokio::time::sleep;

use super::super::connection::Scope;
use super::super::degraded::Unprotected;
use super::super::local_opens::{LocalOpens, process_of};
use super::super::orphans::databases::with_databases;
use super::super::processes::is_ending_or_killed;
use super::super::refused::Refused;
use crate::support::error_chain::chain;

/// How often the records of opens that have lost their protection are looked up.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// How many records are looked up at a time. The reconciler waits for that.
const LOOKED_UP_MAX: usize = 256;

impl LocalOpens {
    /// Lets a step of `process` proceed that has failed with `refused`, after the cluster has closed the
    /// opens in `scope`. Returns the error if the step has to be refused or retried.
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

    /// Notices the end of opens that have lost their protection, until the incarnation is over. `smbd` does
    /// not report it, because the cluster does not know these opens.
    pub(crate) async fn forget_unprotected(self: Arc<Self>) {
        let (ended, mut next) = (self.proposer.ended().clone(), DurableFileId(0));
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

/// Whether no process serves an open any more. False if that is not known.
fn has_ended(databases: &mut LocalDatabases, open: DurableFileId) -> bool {
    databases.open_global(open).is_ok_and(|record| {
        record.and_then(|record| process_of(record.holder())).is_none_or(is_ending_or_killed)
    })
}
