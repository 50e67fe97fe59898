//! Handles changes that cannot be replicated. The affected opens lose their protection, and `smbd` proceeds.

use std::sync::Arc;
use std::time::Duration;

use samba::databases::{LocalDatabases, PlaceError};
use samba::records::{SharedRecord, open_of_key};
use shim_protocol::{Database, Reply, Request};
use statedb::DurableFileId;
use support::error_chain::chain;
use tokio::time::{Instant, sleep};
use tracing::warn;

use crate::opens::local_opens::{LocalOpens, process_of};
use crate::opens::orphans::databases::with_databases;
use crate::process::admission::descends_from;
use crate::process::processes::is_ending_or_killed;
use crate::process::refused::Refused;
use crate::reporting::unprotected_opens::Unprotected;

/// How often to check whether unprotected opens have been closed.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// The pause before a failed search for unprotected opens is repeated. Each search reads every open's record.
const SEARCH_RETRY_INTERVAL: Duration = Duration::from_secs(60);

/// How many records are looked up in one batch. The reconciler is blocked during a batch.
const LOOKED_UP_MAX: usize = 256;

/// The opens that a request affects. Their images become outdated if the request cannot be replicated.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Scope {
    /// One open.
    Open(DurableFileId),
    /// The opens that share a record.
    Record(SharedRecord),
}

impl Scope {
    /// Returns the opens that a request changes, or `None` if it changes no open. For example, a store may
    /// concern Samba's replay cache, which is kept in the same databases.
    pub(crate) fn of(request: &Request) -> Option<Self> {
        let of_record = |database, key: &[u8]| match database {
            Database::OpenGlobal => open_of_key(key).map(Self::Open),
            database => SharedRecord::of_key(database, key).map(Self::Record),
        };
        match request {
            Request::StoreOpen { open, .. }
            | Request::Handle { open, .. }
            | Request::Locked { open, .. }
            | Request::CatchUp { open, .. } => Some(Self::Open(DurableFileId((*open).into()))),
            Request::Store { database, key, .. }
            | Request::Delete { database, key }
            | Request::Unreported { database, key } => of_record(*database, key),
            Request::Locks { key, .. } => of_record(Database::Brlock, key),
            Request::Changing { file, .. } => of_record(Database::Locking, file),
            // A break message begins with the file's 24-byte key in `locking.tdb`.
            Request::Break { message, .. } => of_record(Database::Locking, message.first_chunk::<24>()?),
            _ => None,
        }
    }
}

/// Handles a request from `process` that could not be replicated because of the error `refused`. The opens in
/// `scope` are removed from the replicated state, and `smbd` is allowed to proceed. Some errors instead
/// require that the request is refused or retried. Such an error is returned as `Err(refused)`.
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
                opens.unprotected_opens.not_durable(Unprotected { open, reason, subject: None }, &cause);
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

/// An error that kept the sidecar from searching the records of `smbd` for unprotected opens.
#[derive(Debug, thiserror::Error)]
enum SearchError {
    #[error("cannot open the databases of smbd")]
    NoDatabases,
    #[error(transparent)]
    Unreadable(#[from] PlaceError),
}

/// Searches the records of `smbd` for durable opens that are in a protected share but unknown to the cluster.
/// They lost their protection before this sidecar restarted. Notes each of them as an unprotected open.
async fn find_unprotected(opens: &LocalOpens, main_process: u32) -> Result<(), SearchError> {
    // Skip the search if the Samba version is unknown, because its records can never be read. The status
    // reports that problem separately.
    if opens.smbd.layout().is_err() {
        return Ok(());
    }
    let smbd = Arc::clone(&opens.smbd);
    let replica = opens.replica.clone();
    let find = move |databases: &mut LocalDatabases| {
        let mut unknown = Vec::new();
        for open in databases.connected_opens()? {
            let id = open.open_persistent_id;
            let cookie = open.backend_cookie.as_ref();
            // Under CTDB, the database also contains records from other nodes, so check that the process is
            // local.
            if !open.persistent
                && replica.read(|state| state.open(id).is_none())
                && cookie.is_some_and(|cookie| smbd.shares.protect_path(&cookie.service_path))
                && process_of(open.holder()).is_some_and(|process| descends_from(process, main_process))
                && !has_ended(databases, id)
            {
                unknown.push(id);
            }
        }
        Ok::<_, PlaceError>(unknown)
    };
    let found = with_databases(&opens.smbd, &opens.replica, &opens.key_filter, find).await;
    let mut found = found.ok_or(SearchError::NoDatabases)??;
    found.retain(|open| opens.index().get(*open).is_none());
    opens.unprotected_opens.found(found);
    Ok(())
}

/// Polls the opens that have lost their protection, and forgets those that are closed. `smbd` does not
/// report these closes, because the cluster does not know the opens. Runs until the incarnation ends.
///
/// `has_clients` says whether `smbd` already had clients in protected shares when it registered.
pub(crate) async fn forget_unprotected(opens: Arc<LocalOpens>, main_process: u32, has_clients: bool) {
    let ended = opens.proposer.ended().clone();
    let mut search_failed_at = match ended.run_until_cancelled(find_unprotected(&opens, main_process)).await {
        None | Some(Ok(())) => None,
        // An smbd without clients may not have created its databases yet, and has no opens to find.
        Some(Err(SearchError::NoDatabases)) if !has_clients => None,
        Some(Err(error)) => {
            warn!(error = %chain(&error), "cannot search smbd's records for unprotected opens; retrying");
            Some(Instant::now())
        }
    };
    let mut next = DurableFileId(0);
    while ended.run_until_cancelled(sleep(POLL_INTERVAL)).await.is_some() {
        if search_failed_at.is_some_and(|failed_at| failed_at.elapsed() >= SEARCH_RETRY_INTERVAL) {
            search_failed_at = find_unprotected(&opens, main_process).await.is_err().then(Instant::now);
        }
        let mut ids = opens.unprotected_opens.in_use_from(next, LOOKED_UP_MAX);
        let last = ids.last().filter(|_| ids.len() == LOOKED_UP_MAX);
        next = DurableFileId(last.map_or(0, |last| last.0));
        if ids.is_empty() {
            continue;
        }
        let gone = with_databases(&opens.smbd, &opens.replica, &opens.key_filter, move |databases| {
            ids.retain(|open| has_ended(databases, *open));
            ids
        });
        // `gone` yields `None` if Samba's databases cannot be opened. The unprotected opens then continue to
        // count as in use.
        if let Some(gone) = gone.await {
            opens.unprotected_opens.ended(&gone);
        }
    }
    opens.unprotected_opens.ended(&opens.unprotected_opens.in_use_from(DurableFileId(0), usize::MAX));
}

/// Whether an open no longer has a live process. Returns false if its record cannot be read.
fn has_ended(databases: &mut LocalDatabases, open: DurableFileId) -> bool {
    databases.open_global(open).is_ok_and(|record| {
        record.and_then(|record| process_of(record.holder())).is_none_or(is_ending_or_killed)
    })
}
