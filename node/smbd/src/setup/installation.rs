//! Version and configuration of the `smbd` on this node.

use std::path::PathBuf;
use std::sync::Arc;

use parking_lot::Mutex;
use samba::Layout;
use samba::tdb::Tdb;
use tracing::info;

use super::context::Context;
use super::host::Host;
use super::saved_options::SavedOptions;
use super::shares::Shares;
use super::topology::Topology;
use crate::setup::config::SambaConfig;

/// Where the library that smbd preloads is installed.
pub const SHIM: &str = "/usr/lib/holdfast/libholdfast_tdb.so";

/// The remedy for a Samba whose records are unknown.
pub const VERSION_ADVICE: &str = "upgrade Holdfast, or install a Samba that it knows";

/// Why the sidecar cannot serve the `smbd` beside it.
#[derive(Debug, thiserror::Error)]
pub enum SmbServiceError {
    /// The run directory, the shared page or the list of mounts cannot be used.
    #[error(transparent)]
    Machine(#[from] anyhow::Error),
    /// libtdb is missing.
    #[error("cannot write to the databases of the smbd on this node")]
    Libtdb(#[from] samba::tdb::LibtdbError),
    /// smb.conf is missing, or its options do not allow durable handles to survive.
    #[error("cannot serve the smbd on this node as it is configured")]
    Configuration(#[from] samba::config::ConfigError),
    /// smb.conf and the sidecar's configuration contradict each other.
    #[error("{0}")]
    Clustering(String),
}

/// What this sidecar knows about the records of the running `smbd`. Only that `smbd` can tell: the installed
/// version may be a newer one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Records {
    /// No `smbd` has connected since this sidecar started.
    NotSeen,
    Known(Layout),
    /// The `smbd` is fenced and its clients pass the gate, but the sidecar never touches its databases.
    Unknown,
}

/// The layout of the records is not known.
#[derive(Clone, Copy, Debug, thiserror::Error)]
#[error("the records of this version of Samba are unknown")]
pub(crate) struct UnknownLayout;

/// Version and configuration of the `smbd` on this node.
#[derive(Debug)]
pub(crate) struct SmbdSetup {
    records: Mutex<Records>,
    /// The run directory of the sidecar.
    pub run_dir: PathBuf,
    /// Whether this `smbd` is separate from those of other nodes, or in a CTDB cluster with them.
    pub topology: Topology,
    /// The current share options of smb.conf.
    pub shares: Arc<Shares>,
    /// The machine on which it runs.
    pub host: &'static dyn Host,
    /// Held while the databases are open: libtdb refuses to open one twice in a process.
    pub databases: Mutex<()>,
}

impl SmbdSetup {
    /// Reads the configuration by running `testparm`, which may take seconds. If an `smbd` has outlived the
    /// previous sidecar, its clients are waiting, so the saved configuration is used instead.
    ///
    /// # Errors
    ///
    /// If this Samba cannot be served. The error says what to change.
    pub(crate) fn read(
        config: &SambaConfig,
        context: &Context,
        host: &'static dyn Host,
    ) -> Result<Self, SmbServiceError> {
        let is_smbd_running = context.lease.owner().borrow().is_some();
        let problems = Arc::clone(&context.problems);
        let shares = Arc::new(match SavedOptions::load(config) {
            Some(saved) if is_smbd_running => Shares::new(config, saved, problems),
            _ => Shares::read(config, problems)?,
        });
        if let Some(problem) = config.clustering_problem(&shares.config()) {
            return Err(SmbServiceError::Clustering(problem));
        }
        Tdb::load()?;
        Ok(Self::new(config, shares, host))
    }

    pub(crate) fn new(config: &SambaConfig, shares: Arc<Shares>, host: &'static dyn Host) -> Self {
        let topology = Topology::of(&shares.config());
        info!(databases = ?topology.0, "read the configuration of Samba");
        let (records, run_dir) = (Mutex::new(Records::NotSeen), config.run_dir.clone());
        Self { records, run_dir, topology, shares, host, databases: Mutex::default() }
    }

    pub(crate) fn records(&self) -> Records {
        *self.records.lock()
    }

    /// Returns whether this is a change.
    pub(crate) fn set_records(&self, records: Records) -> bool {
        std::mem::replace(&mut *self.records.lock(), records) != records
    }

    /// The layout of the records of the running `smbd`.
    pub(crate) fn layout(&self) -> Result<Layout, UnknownLayout> {
        match self.records() {
            Records::Known(layout) => Ok(layout),
            Records::NotSeen | Records::Unknown => Err(UnknownLayout),
        }
    }
}
