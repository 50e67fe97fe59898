//! Implements [`Coordination`] for a Samba cluster, which runs on either ctdbd or `clusterd`.
//!
//! | module | what |
//! |---|---|
//! | `open_lookup` | when `smbd` may read the record of an open that another node had |
//! | `remote_opens` | the effects of a changed record on opens of other nodes |
//! | `recoveries` | cleans up after a recovery, and ends `smbd` when its ctdbd hangs |
//! | `dead_peers` | disconnects nodes that died without closing their connections |
//! | `stale_records` | keeps stale records out after this node has hung |
//!
//! The last three modules are needed only with ctdbd, because `clusterd` takes its membership from the
//! replicated state.

mod dead_peers;
mod open_lookup;
mod recoveries;
mod remote_opens;
mod stale_records;

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use samba::CtdbError;
use samba::ctdb::Connection;
use samba::records::SharedRecord;
use shim_protocol::{RecordKey, Reply};
use statedb::{DurableFileId, FileKey, Owner};
use support::os;
use support::tasks::spawn_until;
use tokio_util::sync::CancellationToken;
use tracing::error;

use self::open_lookup::OpenLookup;
use super::coordination::Coordination;
use super::local_opens::LocalOpens;
use super::orphans::crashed_processes::CrashedProcesses;
use super::orphans::progress::Reconciled;
use super::tree_connects::gate::GatePolicy;
use super::tree_connects::gate::any_node::AnyNode;
use crate::clusterd_link::Clusterd;
use crate::context::Context;
use crate::hooks::Hooks;
use crate::key_filter::KeyFilter;
use crate::process::connection::SmbdConnection;
use crate::process::refused::Refused;

/// How long the local ctdbd may take to respond, even if it has to forward the request to another node.
const RESPONSE_TIMEOUT: Duration = Duration::from_millis(500);

/// How often ctdbd is polled. A CTDB recovery can go unnoticed for this long. A recovery may bring back stale
/// byte-range locks, and until it is noticed, those locks keep `smbd` from granting batch oplocks.
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// The `Coordination` implementation for a node in a Samba cluster.
#[derive(Debug)]
pub(crate) struct Ctdb {
    socket: Arc<Path>,
    open_lookup: Arc<OpenLookup>,
    /// The link to `clusterd`, or `None` if this node runs ctdbd.
    clusterd: Option<Arc<Clusterd>>,
}

impl Ctdb {
    /// Creates the coordination. Its tasks do not run until [`Coordination::start`] is called.
    pub(crate) fn new(
        socket: &Path,
        Context { replica, clusterd, .. }: &Context,
        key_filter: Arc<KeyFilter>,
        reconciled: Reconciled,
    ) -> Self {
        Self {
            socket: socket.into(),
            open_lookup: Arc::new(OpenLookup::new(replica.clone(), key_filter, reconciled)),
            clusterd: clusterd.clone(),
        }
    }

    fn has_ctdbd(&self) -> bool {
        self.clusterd.is_none()
    }
}

impl Coordination for Ctdb {
    fn start(
        &self,
        context: &Context,
        crashed_processes: &Arc<CrashedProcesses>,
        end_incarnation: Box<dyn Fn(Owner) + Send>,
        stop: &CancellationToken,
    ) {
        let Self { socket, open_lookup, .. } = self;
        let Context { replica, lease, .. } = context.clone();
        spawn_until(stop, "ctdb-open-lookup", Arc::clone(open_lookup).run(self.has_ctdbd()));
        if !self.has_ctdbd() {
            return;
        }
        let stale_records = stale_records::watch(socket.to_path_buf(), Arc::clone(&lease));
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

    fn begin(&self, main_process: u32, opens: Arc<LocalOpens>) {
        self.open_lookup.begin(main_process, opens);
    }

    fn gate_policy(&self) -> Box<dyn GatePolicy> {
        Box::new(AnyNode::default())
    }

    fn is_settled(&self, open: DurableFileId, applied: u64) -> BoxFuture<'_, bool> {
        Box::pin(self.open_lookup.is_settled(open, applied))
    }

    fn until_settled<'a>(&'a self, open: DurableFileId, _: BoxFuture<'a, ()>) -> BoxFuture<'a, ()> {
        Box::pin(self.open_lookup.wait_until_settled(open))
    }

    fn before_share_modes<'a>(
        &'a self,
        file: FileKey,
        connection: &'a mut SmbdConnection,
    ) -> BoxFuture<'a, Result<(), Refused>> {
        Box::pin(self.open_lookup.wait_for_orphans(file, connection))
    }

    fn record_changed<'a>(
        &'a self,
        opens: &'a LocalOpens,
        record: SharedRecord,
        value: Option<&'a [u8]>,
        connection: &'a mut SmbdConnection,
    ) -> BoxFuture<'a, Result<(), Refused>> {
        Box::pin(remote_opens::record_changed(&self.socket, opens, record, value, connection))
    }

    fn mirror(&self, record: RecordKey, stored: Vec<u8>) -> BoxFuture<'_, Reply> {
        Box::pin(async move {
            let Some(clusterd) = &self.clusterd else { return Reply::Proceed };
            let is_mirrored = clusterd.mirror(record.database, record.key, stored).await;
            if is_mirrored { Reply::Proceed } else { Reply::Exit }
        })
    }

    fn wait_for_declaration(&self) -> BoxFuture<'_, ()> {
        Box::pin(self.open_lookup.wait_for_declaration())
    }

    fn wait_for_deletions(&self) -> BoxFuture<'_, ()> {
        Box::pin(self.open_lookup.wait_for_deletions())
    }

    fn disable<'a>(&'a self, hooks: &'a Hooks) -> BoxFuture<'a, bool> {
        Box::pin(async move { !self.has_ctdbd() || hooks.run_like_hook("ctdb", "disable").await })
    }

    fn enable<'a>(&'a self, hooks: &'a Hooks) -> BoxFuture<'a, bool> {
        Box::pin(async move { !self.has_ctdbd() || hooks.run_like_hook("ctdb", "enable").await })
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
