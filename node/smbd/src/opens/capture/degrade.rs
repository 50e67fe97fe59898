//! Handles all steps that cannot be replicated: their opens lose their protection, and `smbd` proceeds.

use std::sync::Arc;
use std::time::Duration;

use frame::{Database, Reply, Request};
use samba::databases::LocalDatabases;
use samba::records::{SharedRecord, open_of_key};
use statedb::{DurableFileId, State};
use support::error_chain::chain;
use tokio::time::sleep;

use crate::opens::local_opens::{LocalOpens, process_of};
use crate::opens::orphans::databases::with_databases;
use crate::process::admission::descends_from;
use crate::process::processes::is_ending_or_killed;
use crate::process::refused::Refused;
use crate::setup::degraded::Unprotected;

/// How often the records of opens that have lost their protection are looked up.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// How many records are looked up in one batch. The reconciler is blocked during a batch.
const LOOKED_UP_MAX: usize = 256;

/// The opens whose images become outdated if a step is not replicated.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Scope {
    /// One open.
    Open(DurableFileId),
    /// The opens that share a record.
    Record(SharedRecord),
}

impl Scope {
    /// `None` if a request changes no open. Samba keeps its replay cache in the same databases.
    pub(crate) fn of(request: &Request) -> Option<Self> {
        let of_record = |database, key: &[u8]| match database {
            Database::OpenGlobal => open_of_key(key).map(Self::Open),
            database => SharedRecord::of_key(database, key).map(Self::Record),
        };
        match request {
            Request::StoreOpen { open, .. } | Request::Handle { open, .. } | Request::CatchUp { open } => {
                Some(Self::Open(DurableFileId((*open).into())))
            }
            Request::Store { database, key, .. }
            | Request::Delete { database, key }
            | Request::Unreported { database, key } => of_record(*database, key),
            Request::Locks { key, .. } => of_record(Database::Brlock, key),
            Request::Changing { file, .. } => of_record(Database::Locking, file),
            // The message begins with the key of its file.
            Request::Break { message, .. } => of_record(Database::Locking, message.first_chunk::<24>()?),
            _ => None,
        }
    }
}

/// Handles a step of `process` that has failed with `refused`: closes the opens in `scope` in the
/// cluster, then lets the step proceed. Returns the error if the step must be refused or retried.
pub(crate) async fn degrade(
    opens: &LocalOpens,
    scope: Scope,
    refused: Refused,
    process: u32,
) -> Result<Reply, Refused> {
    let Some(reason) = refused.cannot_protect() else { return Err(refused) };
    let cause = chain(&refused).to_string();
    match scope {
        Scope::Open(open) => {
            if opens.index().get(open).is_none() && opens.replica.read(|state| state.open(open).is_none()) {
                opens.degraded.not_durable(Unprotected { open, reason, subject: None }, &cause);
                return Ok(Reply::NotDurable);
            }
            opens.unprotect(vec![(open, reason, cause)]).await?;
        }
        Scope::Record(record) => {
            let _in_order = opens.lock_sharing(record, process).await;
            let others = opens.others_sharing(record, |_| true);
            let mut ids: Vec<_> = others.iter().map(|open| open.description.durable_file_id).collect();
            ids.extend(opens.index().sharing(record).map(|local| local.description.durable_file_id));
            opens.unprotect(ids.into_iter().map(|open| (open, reason, cause.clone())).collect()).await?;
        }
    }
    Ok(Reply::Proceed)
}

/// Finds the unprotected durable opens: those created in observe mode, and those that lost their
/// protection under an earlier sidecar.
async fn find_unprotected(opens: &LocalOpens, main_process: u32) {
    if !opens.replica.read(State::protects) {
        opens.replica.until(State::protects).await;
        note_unknown_opens(opens, main_process).await;
        // Give every process time to see the new mode before the second search.
        sleep(2 * POLL_INTERVAL).await;
    }
    note_unknown_opens(opens, main_process).await;
}

async fn note_unknown_opens(opens: &LocalOpens, main_process: u32) {
    let (smbd, replica) = (Arc::clone(&opens.smbd), opens.replica.clone());
    let find = move |databases: &mut LocalDatabases| {
        let mut unknown = Vec::new();
        for open in databases.connected_opens().unwrap_or_default() {
            let (id, cookie) = (open.open_persistent_id, open.backend_cookie.as_ref());
            // Under CTDB there are also copies of the records of other nodes.
            if !open.persistent
                && replica.read(|state| state.open(id).is_none())
                && cookie.is_some_and(|cookie| smbd.shares.protect_path(&cookie.service_path))
                && process_of(open.holder()).is_some_and(|process| descends_from(process, main_process))
                && !has_ended(databases, id)
            {
                unknown.push(id);
            }
        }
        unknown
    };
    let found = with_databases(&opens.smbd, &opens.replica, &opens.key_filter, find).await;
    let mut found = found.unwrap_or_default();
    found.retain(|open| opens.index().get(*open).is_none());
    opens.degraded.found(found);
}

/// Polls the opens that have lost their protection, and forgets those that are closed. `smbd` does not
/// report these closes, because the cluster does not know the opens. Runs until the incarnation ends.
pub(crate) async fn forget_unprotected(opens: Arc<LocalOpens>, main_process: u32) {
    let (ended, mut next) = (opens.proposer.ended().clone(), DurableFileId(0));
    ended.run_until_cancelled(find_unprotected(&opens, main_process)).await;
    while ended.run_until_cancelled(sleep(POLL_INTERVAL)).await.is_some() {
        let mut ids = opens.degraded.in_use_from(next, LOOKED_UP_MAX);
        let last = ids.last().filter(|_| ids.len() == LOOKED_UP_MAX);
        next = DurableFileId(last.map_or(0, |last| last.0));
        if ids.is_empty() {
            continue;
        }
        let gone = with_databases(&opens.smbd, &opens.replica, &opens.key_filter, move |databases| {
            ids.retain(|open| has_ended(databases, *open));
            ids
        });
        opens.degraded.ended(&gone.await.unwrap_or_default());
    }
    opens.degraded.ended(&opens.degraded.in_use_from(DurableFileId(0), usize::MAX));
}

/// Whether an open no longer has a live process. False if its record cannot be read.
fn has_ended(databases: &mut LocalDatabases, open: DurableFileId) -> bool {
    databases.open_global(open).is_ok_and(|record| {
        record.and_then(|record| process_of(record.holder())).is_none_or(is_ending_or_killed)
    })
}
