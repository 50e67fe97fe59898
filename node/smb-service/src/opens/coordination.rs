//! Defines the steps at which this node's `smbd` must be coordinated with the `smbd`s of other nodes.
//!
//! [`Independent`] implements these steps for separate servers, and [`Ctdb`](super::ctdb::Ctdb) implements
//! them for a Samba cluster.

use std::fmt::Debug;
use std::sync::Arc;

use futures::future::{BoxFuture, ready};
use samba::records::SharedRecord;
use shim_protocol::{RecordKey, Reply};
use statedb::{DurableFileId, FileKey, Owner};
use tokio_util::sync::CancellationToken;

use super::local_opens::LocalOpens;
use super::orphans::crashed_processes::CrashedProcesses;
use super::tree_connects::gate::GatePolicy;
use super::tree_connects::gate::serving_node::ServingNode;
use crate::context::Context;
use crate::hooks::Hooks;
use crate::process::connection::SmbdConnection;
use crate::process::refused::Refused;

/// Coordinates this node's `smbd` with the other nodes, as the topology requires.
pub(crate) trait Coordination: Debug + Send + Sync {
    /// Starts the background tasks, which run until `stop` is cancelled. They call `end_incarnation` if this
    /// node loses access to Samba's databases.
    fn start(
        &self,
        context: &Context,
        crashed_processes: &Arc<CrashedProcesses>,
        end_incarnation: Box<dyn Fn(Owner) + Send>,
        stop: &CancellationToken,
    );

    /// Records that a new incarnation of the SMB service has registered.
    fn begin(&self, main_process: u32, opens: Arc<LocalOpens>);

    /// Creates the policy for the gate of a new incarnation.
    fn gate_policy(&self) -> Box<dyn GatePolicy>;

    /// Returns whether this node can confirm that an open's records are ready to be read for a reclaim. A
    /// peer asks this, and passes its last applied log index as `applied`.
    fn is_settled(&self, open: DurableFileId, applied: u64) -> BoxFuture<'_, bool>;

    /// Waits until the records of an open are final, so that Samba can read them for a reclaim.
    /// `locally_settled` resolves when the open's previous process on this node has given it up.
    fn until_settled<'a>(
        &'a self,
        open: DurableFileId,
        locally_settled: BoxFuture<'a, ()>,
    ) -> BoxFuture<'a, ()>;

    /// Holds `smbd` until the orphans of a file have been placed in the file's share modes.
    fn before_share_modes<'a>(
        &'a self,
        file: FileKey,
        connection: &'a mut SmbdConnection,
    ) -> BoxFuture<'a, Result<(), Refused>>;

    /// Reports how the new value of a shared record affects the opens of other nodes.
    fn record_changed<'a>(
        &'a self,
        opens: &'a LocalOpens,
        record: SharedRecord,
        value: Option<&'a [u8]>,
        connection: &'a mut SmbdConnection,
    ) -> BoxFuture<'a, Result<(), Refused>>;

    /// Holds `smbd` until the other nodes have a copy of a record's new value.
    fn mirror(&self, record: RecordKey, stored: Vec<u8>) -> BoxFuture<'_, Reply>;

    /// Delays a tree connect so that the client does not see files that a dead node should have deleted.
    /// Waits, with a timeout, until each node that holds a delete-on-close open has either responded or been
    /// declared down.
    fn wait_for_declaration(&self) -> BoxFuture<'_, ()>;

    /// Delays the first CREATE of a client until all pending deletions of dead nodes have been completed.
    fn wait_for_deletions(&self) -> BoxFuture<'_, ()>;

    /// For a drain, tells CTDB to move its public addresses away from this node. Does nothing if this node
    /// runs no ctdbd. Returns false on failure.
    fn disable<'a>(&'a self, hooks: &'a Hooks) -> BoxFuture<'a, bool>;

    /// Reverses [`Self::disable`] after a drain. Returns false on failure.
    fn enable<'a>(&'a self, hooks: &'a Hooks) -> BoxFuture<'a, bool>;
}

/// The `Coordination` implementation for separate servers. Most of its methods have almost nothing to do,
/// because the gate does the work: it admits the clients of a share on only one node, and only after the
/// share's orphans are placed.
#[derive(Debug)]
pub(crate) struct Independent;

impl Coordination for Independent {
    fn start(
        &self,
        _: &Context,
        _: &Arc<CrashedProcesses>,
        _: Box<dyn Fn(Owner) + Send>,
        _: &CancellationToken,
    ) {
    }

    fn begin(&self, _: u32, _: Arc<LocalOpens>) {}

    fn gate_policy(&self) -> Box<dyn GatePolicy> {
        Box::new(ServingNode::default())
    }

    fn is_settled(&self, _: DurableFileId, _: u64) -> BoxFuture<'_, bool> {
        Box::pin(ready(false))
    }

    fn until_settled<'a>(
        &'a self,
        _: DurableFileId,
        locally_settled: BoxFuture<'a, ()>,
    ) -> BoxFuture<'a, ()> {
        locally_settled
    }

    fn before_share_modes<'a>(
        &'a self,
        _: FileKey,
        _: &'a mut SmbdConnection,
    ) -> BoxFuture<'a, Result<(), Refused>> {
        Box::pin(ready(Ok(())))
    }

    fn record_changed<'a>(
        &'a self,
        _: &'a LocalOpens,
        _: SharedRecord,
        _: Option<&'a [u8]>,
        _: &'a mut SmbdConnection,
    ) -> BoxFuture<'a, Result<(), Refused>> {
        Box::pin(ready(Ok(())))
    }

    fn mirror(&self, _: RecordKey, _: Vec<u8>) -> BoxFuture<'_, Reply> {
        Box::pin(ready(Reply::Proceed))
    }

    fn wait_for_declaration(&self) -> BoxFuture<'_, ()> {
        Box::pin(ready(()))
    }

    fn wait_for_deletions(&self) -> BoxFuture<'_, ()> {
        Box::pin(ready(()))
    }

    fn disable<'a>(&'a self, _: &'a Hooks) -> BoxFuture<'a, bool> {
        Box::pin(ready(true))
    }

    fn enable<'a>(&'a self, _: &'a Hooks) -> BoxFuture<'a, bool> {
        Box::pin(ready(true))
    }
}
