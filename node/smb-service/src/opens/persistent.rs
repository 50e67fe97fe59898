//! Lists Samba's persistent handles in the replicated state, so that operators see them like durable ones.
//!
//! Samba itself keeps these handles across a failure, in its persistent databases. The list in the replicated
//! state is therefore only informative: no client waits for it, and no decision about a file depends on it
//! ([`OpenDescription::is_only_listed`]). The list lags behind Samba's records by about a second at most. A
//! handle that is closed before it is listed causes no log entry.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use samba::databases::LocalDatabases;
use samba::records::OpenGlobal;
use statedb::{
    AccessMask, CreateAction, CreateOptions, Durability, DurableFileId, FileKey, OpenDescription, Oplock,
    OplockState, Owner, Reclaim, Request, ShareAccess, ShareName, Sid, State,
};
use tokio::time::{Instant, sleep};

use super::local_opens::{LocalOpens, process_of};
use super::orphans::databases::with_databases;
use crate::process::admission::descends_from;

/// The pause between two updates of the replicated list of persistent handles. A change that `smbd` reports
/// appears in the list within two intervals.
const INTERVAL: Duration = Duration::from_millis(500);

/// How many listed handles are polled in each interval. Polling is needed because `smbd` does not report the
/// CLOSE of a persistent handle.
const POLLED_MAX: usize = 256;

/// How long this node keeps trying to record itself as the owner of a persistent handle that a client has
/// reclaimed here. That succeeds only after the previous owner has given the handle up, so the limit allows
/// enough time to fence the previous owner.
const GIVEN_UP_WITHIN: Duration = Duration::from_secs(60);

/// The persistent handles of one incarnation.
#[derive(Debug, Default)]
pub(crate) struct PersistentHandles(Mutex<Changes>);

#[derive(Debug, Default)]
struct Changes {
    /// The handles that were created or reclaimed on this node, but are not yet listed for this node.
    granted: BTreeMap<DurableFileId, Granted>,
    /// The handles whose records `smbd` has stored for a reason other than granting the handle, for example
    /// because of a disconnect.
    stored: BTreeSet<DurableFileId>,
}

#[derive(Debug)]
struct Granted {
    description: OpenDescription,
    at: Instant,
}

/// The state of a persistent handle according to Samba's record.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Found {
    ConnectedHere,
    /// The handle is disconnected, its process has died, or its client has moved to another node.
    Away,
    Closed,
}

/// Starts a task that keeps the replicated list of persistent handles up to date until the incarnation ends.
/// `listed` contains the handles that the list already shows as connected to this node.
pub(crate) fn start(
    opens: Arc<LocalOpens>,
    main_process: u32,
    listed: BTreeSet<DurableFileId>,
) -> Arc<PersistentHandles> {
    let handles = Arc::new(PersistentHandles::default());
    let followed = Arc::clone(&handles);
    support::tasks::spawn("persistent-handles", async move {
        opens.proposer.ended().run_until_cancelled(followed.follow(&opens, main_process, listed)).await;
    });
    handles
}

impl PersistentHandles {
    /// Notes that `smbd` gives a handle to a client.
    pub(crate) fn note_grant(&self, record: &OpenGlobal, share: ShareName, client_address: Arc<str>) {
        let granted = Granted { description: describe(record, share, client_address), at: Instant::now() };
        self.0.lock().granted.insert(record.open_persistent_id, granted);
    }

    /// Records that `smbd` is storing a handle's record for a reason other than a grant.
    pub(crate) fn note_store(&self, id: DurableFileId) {
        self.0.lock().stored.insert(id);
    }

    async fn follow(&self, opens: &LocalOpens, main_process: u32, mut listed: BTreeSet<DurableFileId>) {
        let here = opens.proposer.owner();
        let mut unpolled = Vec::new();
        let mut waiting = BTreeMap::new();
        loop {
            // `smbd` reports a change before it stores the record. Take the reported changes first and then
            // sleep, so that the records have been stored by the time we read them.
            let Changes { mut granted, stored } = std::mem::take(&mut *self.0.lock());
            sleep(INTERVAL).await;
            waiting.append(&mut granted);
            waiting.retain(|_, granted| granted.at.elapsed() < GIVEN_UP_WITHIN);
            if unpolled.is_empty() {
                unpolled.extend(listed.iter().copied());
            }
            let polled = unpolled.split_off(unpolled.len().saturating_sub(POLLED_MAX));
            let changed = stored.intersection(&listed).chain(waiting.keys()).copied();
            let found = look_up(opens, main_process, changed.chain(polled).collect()).await;
            let mut updates = Vec::new();
            for &(id, found) in &found {
                updates.push(commit(
                    opens,
                    opens.replica.read(|state| requests(state, here, id, found, waiting.get(&id))),
                ));
            }
            futures::future::join_all(updates).await;
            for (id, _) in found {
                let owner = opens.replica.read(|state| state.open(id).map(|open| open.connected_through()));
                if owner == Some(Some(here)) {
                    listed.insert(id);
                } else {
                    listed.remove(&id);
                }
                // Keep a reclaimed handle in `waiting` until the previous node has given it up.
                if owner.is_none() || owner == Some(Some(here)) {
                    waiting.remove(&id);
                }
            }
        }
    }
}

/// Commits the requests in order. Failures are ignored, because each round derives its requests from the
/// replicated state again.
async fn commit(opens: &LocalOpens, requests: Vec<Request>) {
    for request in requests {
        if let Ok((log_id, _)) = opens.propose(request).await {
            opens.replica.applied_through(log_id.index).await;
        }
    }
}

/// Reads the records of these handles. Stops at the first record that cannot be read, so the result may be
/// incomplete.
async fn look_up(
    opens: &LocalOpens,
    main_process: u32,
    ids: BTreeSet<DurableFileId>,
) -> Vec<(DurableFileId, Found)> {
    if ids.is_empty() {
        return Vec::new();
    }
    let read = move |databases: &mut LocalDatabases| {
        let found = ids.into_iter().map_while(|id| {
            let found = match databases.open_global(id).ok()?.map(|record| process_of(record.holder())) {
                None => Found::Closed,
                Some(Some(process)) if descends_from(process, main_process) => Found::ConnectedHere,
                Some(_) => Found::Away,
            };
            Some((id, found))
        });
        found.collect()
    };
    with_databases(&opens.smbd, &opens.replica, &opens.key_filter, read).await.unwrap_or_default()
}

/// Returns the requests that make the replicated state of a persistent handle match what was `found` in
/// Samba's record. They must be committed in order.
fn requests(
    state: &State,
    here: Owner,
    id: DurableFileId,
    found: Found,
    granted: Option<&Granted>,
) -> Vec<Request> {
    let Some(open) = state.open(id) else {
        let new = granted.filter(|_| found == Found::ConnectedHere);
        return Vec::from_iter(new.map(|granted| Request::Grant(Box::new(granted.description.clone()))));
    };
    match (open.deadline(), found) {
        (Some(deadline), Found::ConnectedHere | Found::Closed) if granted.is_some() => vec![
            Request::Claim(Reclaim { durable_file_id: id, create_guid: open.description.create_guid }),
            Request::GrantClaim { open: id, left: deadline.since(state.now()) },
        ],
        _ if open.connected_through() != Some(here) => Vec::new(),
        (_, Found::ConnectedHere) => Vec::new(),
        (_, Found::Away) => vec![Request::Disconnect(id)],
        (_, Found::Closed) => vec![Request::Close(id)],
    }
}

fn describe(record: &OpenGlobal, share: ShareName, client_address: Arc<str>) -> OpenDescription {
    OpenDescription {
        durable_file_id: record.open_persistent_id,
        create_guid: record.create_guid,
        client_guid: record.client_guid,
        app_instance: None,
        durable_owner: Sid(record.open_owner.to_string().into()),
        share,
        path: record.backend_cookie.as_ref().map_or("", |cookie| &cookie.base_name).into(),
        // Use a key that no real file has, so that the rules about conflicting opens ignore this handle.
        file: FileKey { extid: u64::MAX, ..record.file },
        granted_access: AccessMask(0),
        share_access: ShareAccess(ShareAccess::READ | ShareAccess::WRITE | ShareAccess::DELETE),
        create_options: CreateOptions(0),
        create_action: CreateAction::Opened,
        oplock: Oplock::None,
        oplock_state: OplockState::Held,
        durability: Durability::Persistent,
        durable_open_timeout: record.durable_timeout,
        byte_range_locks: Vec::new(),
        lock_sequence_array: Vec::new(),
        delete_on_close: false,
        position: 0,
        allocation_size: 0,
        client_address,
        reopens_silently: false,
        file_state: None,
        image: Arc::default(),
        tag: Vec::new(),
    }
}
