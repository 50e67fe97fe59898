//! All that capture, gate, orphans, registration and drain use of their machine: its processes, and Samba's
//! databases. [`Linux`](crate::process::processes::Linux) is the real one, and the simulator has a model.

use std::fmt::Debug;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use rustix::process::Signal;
use samba::{Layout, LocalDatabases, Location, StoreError};

/// The machine of this node.
pub(crate) trait Host: Debug + Send + Sync {
    /// A reference to a process that a later reuse of its id does not affect.
    fn process(&self, pid: u32) -> io::Result<Arc<dyn Process>>;
    /// Whether a process is `ancestor` or descends from it. A process that has exited has no ancestors.
    fn descends_from(&self, pid: u32, ancestor: u32) -> bool;
    /// Whether a process is exiting or has exited. That is true before its connections close.
    fn is_ending(&self, pid: u32) -> bool;
    /// The same, or it has a SIGKILL pending.
    fn is_ending_or_killed(&self, pid: u32) -> bool;
    /// Whether a process has no client any more, or is exiting.
    fn has_lost_client(&self, pid: u32) -> BoxFuture<'static, bool>;
    /// Opens Samba's databases. Blocks.
    fn databases(
        &self,
        location: &Location,
        layout: Layout,
        lock_timeout: Duration,
    ) -> Result<LocalDatabases, StoreError>;
    /// The process, TreeId and share of each tree connect in Samba's records. Blocks.
    fn tree_connects(
        &self,
        location: &Location,
        layout: Layout,
    ) -> Result<Vec<(u32, u32, String)>, StoreError>;
    /// Samba's hash of a file's name.
    fn name_hash(&self, service_path: &str, path: &str) -> u32;
}

/// One process of the machine.
pub(crate) trait Process: Debug + Send + Sync {
    /// Fails if the process has exited.
    fn signal(&self, signal: Signal) -> io::Result<()>;
    /// Resolves when the process has exited.
    fn exit(self: Arc<Self>) -> BoxFuture<'static, io::Result<()>>;
}
