//! The interface of the block device below a volume, which lets only one machine write.

use std::fmt::Debug;
use std::time::Duration;

use anyhow::Result;
use async_trait::async_trait;
use support::program::stdout_of;

/// How long a step may take. A mount after a crash replays the journal.
pub(super) const STEP_TIMEOUT: Duration = Duration::from_mins(2);

/// Which replicas have all writes, as far as this machine sees now.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Replication {
    pub(super) here: bool,
    pub(super) elsewhere: bool,
}

/// Identifies one node's time as the holder.
#[derive(Clone, Copy, Debug)]
pub(super) struct Tenure {
    pub(super) cluster: u64,
    /// See [`statedb::VolumeRole::held_since`].
    pub(super) since: u64,
}

/// Every method is idempotent.
#[async_trait]
pub(super) trait Device: Debug + Send + Sync {
    /// Brings the device up, and reconnects it.
    async fn bring_up(&self) -> Result<()>;

    /// Fails if a takeover would not work or not be safe. `holder` is another node that has the volume now.
    /// Returns warnings.
    async fn check(&self, holder: Option<Tenure>) -> Result<Vec<String>>;

    async fn replication(&self) -> Result<Replication>;

    /// Runs before this node asks the cluster for the volume, and fails if it could not use it. `is_held`
    /// says that another node has not given it up, and `is_current` that the cluster vouches for this
    /// node's replica.
    async fn prepare(&self, is_held: bool, is_current: bool) -> Result<()>;

    /// Shuts all other machines out, and lets this one write. `is_mounted` says that it writes already.
    async fn acquire(&self, tenure: Tenure, is_mounted: bool) -> Result<()>;

    /// Whether this machine keeps another from acquiring the device, even without a mount.
    async fn is_acquired(&self) -> Result<bool>;

    /// Makes the I/O fail that waits on a machine which has been shut out.
    async fn fail_io(&self) -> Result<()>;

    /// Gives the device up. It is not mounted.
    async fn release(&self) -> Result<()>;

    /// Fails if not even [`Self::force`] would give this machine a usable file system.
    async fn require_data(&self) -> Result<()>;

    /// Removes whatever keeps this machine from acquiring the device.
    async fn force(&self) -> Result<()>;
}

/// Runs a program, and returns its output.
pub(super) async fn run(words: &[&str]) -> Result<String> {
    stdout_of(words, "", STEP_TIMEOUT).await
}
