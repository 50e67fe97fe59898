//! What only a CTDB cluster needs. The rest of the sidecar calls [`Ctdb`] and [`record_changed`] in every
//! topology; without CTDB they do nothing.
//!
//! | module | what |
//! |---|---|
//! | `open_lookup` | when `smbd` may read the record of an open that another node had |
//! | `remote_opens` | the effects of a changed record on opens of other nodes |
//! | `recoveries` | cleans up after a recovery, and ends `smbd` when its ctdbd hangs |
//! | `dead_peers` | disconnects nodes that died without closing their connections |
//! | `stale_records` | keeps stale records out after this node has hung |
//!
//! The last three are only for a real ctdbd. `clusterd` has the membership of the replicated state.

mod dead_peers;
mod open_lookup;
mod recoveries;
mod remote_opens;
mod stale_records;

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use frame::Reply;
use samba::CtdbError;
use samba::ctdb::Connection;
use statedb::{DurableFileId, FileKey, Owner};
use support::os;
use support::tasks::spawn_until;
use tokio_util::sync::CancellationToken;
use tracing::error;

use self::open_lookup::OpenLookup;
pub(crate) use self::remote_opens::record_changed;
use super::local_opens::LocalOpens;
use super::orphans::crashed_processes::CrashedProcesses;
use super::orphans::progress::Reconciled;
use crate::process::connection::SmbdConnection;
use crate::process::refused::Refused;
use crate::setup::clusterd::Clusterd;
use crate::setup::context::Context;
use crate::setup::hooks::Hooks;
use crate::setup::key_filter::KeyFilter;
use crate::setup::topology::Topology;

/// How long the local ctdbd may take to respond, including a request that it forwards.
const RESPONSE_TIMEOUT: Duration = Duration::from_millis(500);

/// How often ctdbd is polled. After a recovery, a stale lock may prevent batch oplocks for up to this long.
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// This node's part in a CTDB cluster, if it has one. Cheap to clone.
#[derive(Clone, Debug)]
pub(crate) struct Ctdb(Option<Member>);

#[derive(Clone, Debug)]
struct Member {
    socket: Arc<Path>,
    open_lookup: Arc<OpenLookup>,
    /// `None` with a real ctdbd.
    clusterd: Option<Arc<Clusterd>>,
}

impl Ctdb {
    /// Creates the CTDB support. Its tasks do not run until [`Self::start`] is called.
    pub(crate) fn new(
        topology: &Topology,
        Context { replica, clusterd, .. }: &Context,
        key_filter: Arc<KeyFilter>,
        reconciled: Reconciled,
    ) -> Self {
        clusterd.iter().for_each(|clusterd| clusterd.show_deaths_in(Arc::clone(&key_filter)));
        Self(topology.ctdbd_socket().map(|socket| Member {
            socket: socket.into(),
            open_lookup: Arc::new(OpenLookup::new(replica.clone(), key_filter, reconciled)),
            clusterd: clusterd.clone(),
        }))
    }

    /// Starts the tasks that watch ctdbd until `stop` is cancelled. They call `end_incarnation` when the
    /// databases of this node are lost: see [`recoveries`].
    pub(crate) fn start(
        &self,
        context: &Context,
        crashed_processes: &Arc<CrashedProcesses>,
        end_incarnation: impl Fn(Owner) + Send + 'static,
        stop: &CancellationToken,
    ) {
        let Some(Member { socket, open_lookup, .. }) = &self.0 else { return };
        let Context { replica, lease, .. } = context.clone();
        spawn_until(stop, "ctdb-open-lookup", Arc::clone(open_lookup).run(self.has_ctdbd()));
        if !self.has_ctdbd() {
            return;
        }
        let stale_records = stale_records::watch(socket.to_path_buf(), replica.clone(), Arc::clone(&lease));
        spawn_until(stop, "ctdb-stale-records", stale_records);
        spawn_until(stop, "ctdb-dead-peers", dead_peers::watch(replica, socket.to_path_buf()));
        let on_loss = move |why: &str, advice: &str| {
            let Some(owner) = *lease.owner().borrow() else { return };
            error!(incarnation = %owner.incarnation, advice, "{why}; ending the smbd processes of this node, so that clients can reclaim their handles on another node");
            end_incarnation(owner);
        };
        let crashed_processes = Arc::clone(crashed_processes);
        let recoveries = recoveries::watch(socket.to_path_buf(), crashed_processes, on_loss);
        spawn_until(stop, "ctdb-recoveries", recoveries);
    }

    /// Notes a new incarnation of the SMB service.
    pub(crate) fn begin(&self, main_process: u32, opens: Arc<LocalOpens>) {
        if let Some(member) = &self.0 {
            member.open_lookup.begin(main_process, opens);
        }
    }

    /// Whether this node confirms to a peer that the records of an open are final.
    pub(crate) async fn is_settled(&self, open: DurableFileId, applied: u64) -> bool {
        let Some(member) = &self.0 else { return false };
        member.open_lookup.is_settled(open, applied).await
    }

    /// Resolves when the record of an open is final. Without CTDB, that is `locally_settled`.
    pub(crate) async fn until_settled(&self, open: DurableFileId, locally_settled: impl Future<Output = ()>) {
        match &self.0 {
            Some(member) => member.open_lookup.wait_until_settled(open).await,
            None => locally_settled.await,
        }
    }

    /// Holds `smbd` until the orphans of a file are in its share modes.
    pub(crate) async fn before_share_modes(
        &self,
        file: FileKey,
        connection: &mut SmbdConnection,
    ) -> Result<(), Refused> {
        let Some(member) = &self.0 else { return Ok(()) };
        member.open_lookup.wait_for_orphans(file, connection).await
    }

    /// Holds `smbd` until the other nodes have a new value of a record.
    pub(crate) async fn mirror(&self, record: frame::RecordKey, stored: Vec<u8>) -> Reply {
        match self.0.as_ref().and_then(|member| member.clusterd.as_ref()) {
            Some(clusterd) if !clusterd.mirror(record.database, record.key, stored).await => Reply::Fence,
            _ => Reply::Proceed,
        }
    }

    fn has_ctdbd(&self) -> bool {
        self.0.as_ref().is_some_and(|member| member.clusterd.is_none())
    }

    /// Holds a tree connect while it is unknown whether a node with a delete-on-close open is alive.
    pub(crate) async fn wait_for_declaration(&self) {
        if let Some(member) = &self.0 {
            member.open_lookup.wait_for_declaration().await;
        }
    }

    /// Holds a client's first open until the pending deletions of dead nodes are done.
    pub(crate) async fn wait_for_deletions(&self) {
        if let Some(member) = &self.0 {
            member.open_lookup.wait_for_deletions().await;
        }
    }

    /// Has ctdbd move its public addresses to other nodes. False if that has failed.
    pub(crate) async fn disable(&self, hooks: &Hooks) -> bool {
        !self.has_ctdbd() || hooks.run_like_hook("ctdb", "disable").await
    }

    /// Has ctdbd take public addresses again. False if that has failed.
    pub(crate) async fn enable(&self, hooks: &Hooks) -> bool {
        !self.has_ctdbd() || hooks.run_like_hook("ctdb", "enable").await
    }
}

/// Sends requests to the ctdbd with this socket, on a blocking thread.
async fn call<R: Send + 'static>(
    socket: &Path,
    timeout: Duration,
    requests: impl FnOnce(&mut Connection) -> Result<R, CtdbError> + Send + 'static,
) -> Result<R, CtdbError> {
    let socket = socket.to_owned();
    os::run_blocking(move || requests(&mut Connection::open(&socket, timeout)?)).await
}
