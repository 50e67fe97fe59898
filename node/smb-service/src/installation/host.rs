//! The interface through which the SMB service accesses the machine's processes and Samba's databases.
//! [`Linux`](crate::process::processes::Linux) implements it for a real machine, and the simulator implements
//! it with a model.

use std::fmt::Debug;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use rustix::process::Signal;
use samba::{Layout, LocalDatabases, Location, StoreError};

/// The machine of this node.
pub(crate) trait Host: Debug + Send + Sync {
    /// Returns a handle that keeps referring to this process even if its id is reused later.
    fn process(&self, pid: u32) -> io::Result<Arc<dyn Process>>;
    /// Whether a process is `ancestor` or descends from it. A process that has exited has no ancestors.
    fn descends_from(&self, pid: u32, ancestor: u32) -> bool;
    /// Whether a process is exiting or has exited. This becomes true before the process's connections close.
    fn is_ending(&self, pid: u32) -> bool;
    /// Whether a process is exiting, has exited, or has a SIGKILL pending.
    fn is_ending_or_killed(&self, pid: u32) -> bool;
    /// Whether a process has no client any more, or is exiting.
    fn has_lost_client(&self, pid: u32) -> BoxFuture<'static, bool>;
    /// Opens Samba's databases. This call blocks.
    fn databases(
        &self,
        location: &Location,
        layout: Layout,
        lock_timeout: Duration,
    ) -> Result<LocalDatabases, StoreError>;
    /// Reads all tree connects from Samba's records. This call blocks.
    fn tree_connects(
        &self,
        location: &Location,
        layout: Layout,
    ) -> Result<Vec<TreeConnectRecord>, StoreError>;
    /// Samba's hash of a file's name.
    fn name_hash(&self, service_path: &str, path: &str) -> u32;
}

/// A tree connect, as Samba has recorded it.
#[derive(Debug)]
pub(crate) struct TreeConnectRecord {
    pub process: u32,
    pub tree_id: u32,
    pub share: String,
}

/// One process of the machine.
pub(crate) trait Process: Debug + Send + Sync {
    /// Sends a signal to the process. Fails if the process has exited.
    fn signal(&self, signal: Signal) -> io::Result<()>;
    /// Resolves when the process has exited.
    fn exit(self: Arc<Self>) -> BoxFuture<'static, io::Result<()>>;
}
