//! The Samba installation on this node: its version, its shares, its topology and the machine it runs on.

pub(crate) mod host;
mod saved_options;
pub(crate) mod shares;
pub(crate) mod topology;

use std::path::PathBuf;
use std::sync::Arc;

use parking_lot::Mutex;
use samba::Layout;
use samba::tdb::Tdb;
use tracing::info;

use self::host::Host;
use self::saved_options::SavedOptions;
use self::shares::Shares;
use self::topology::Topology;
use crate::config::SambaConfig;
use crate::context::Context;

/// The path of the installed shim, the library that `smbd` preloads.
pub const SHIM: &str = "/usr/lib/holdfast/libholdfast_tdb.so";

/// The advice to the operator if Holdfast does not know the record layout of the installed Samba.
pub const VERSION_ADVICE: &str = "upgrade Holdfast, or install a Samba that it knows";

/// Why the sidecar cannot serve this node's `smbd`.
#[derive(Debug, thiserror::Error)]
pub enum SmbServiceError {
    /// The run directory, the shared page or the list of mounts cannot be used.
    #[error(transparent)]
    Machine(#[from] anyhow::Error),
    /// libtdb is missing.
    #[error("cannot write to the databases of the smbd on this node")]
    Libtdb(#[from] samba::tdb::LibtdbError),
    /// smb.conf is missing, or durable handles cannot survive with the options that it sets.
    #[error("cannot serve the smbd on this node as it is configured")]
    Configuration(#[from] samba::config::ConfigError),
    /// smb.conf and the sidecar's configuration contradict each other.
    #[error("{0}")]
    Clustering(String),
}

/// Whether the sidecar knows the record layout of the running `smbd`. The running `smbd` has to report its
/// own version, because a newer version may have been installed since it started.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Records {
    /// No `smbd` has connected since this sidecar started.
    NotSeen,
    Known(Layout),
    /// The running Samba version has an unknown record layout, so the sidecar never touches its databases.
    /// Self-fencing and the admission of clients to shares still work.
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
    /// The rules that depend on whether this `smbd` shares its opens with other nodes.
    pub topology: Topology,
    /// The current share options of smb.conf.
    pub shares: Arc<Shares>,
    /// The machine on which `smbd` runs.
    pub host: &'static dyn Host,
    /// This lock is held while the databases are open, because libtdb cannot open a database twice in one
    /// process.
    pub databases: Mutex<()>,
}

impl SmbdSetup {
    /// Reads Samba's configuration by running `testparm`, which may take seconds. If an `smbd` is still
    /// running from before this sidecar restarted, the saved configuration is used instead, because the
    /// clients of that `smbd` are waiting.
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
        let observations = Arc::clone(&context.observations);
        let shares = Arc::new(match SavedOptions::load(config) {
            Some(saved) if is_smbd_running => Shares::new(config, saved, observations),
            _ => Shares::read(config, observations)?,
        });
        if let Some(problem) = config.clustering_problem(&shares.config()) {
            return Err(SmbServiceError::Clustering(problem));
        }
        Tdb::load()?;
        Ok(Self::new(config, shares, host))
    }

    pub(crate) fn new(config: &SambaConfig, shares: Arc<Shares>, host: &'static dyn Host) -> Self {
        let topology = Topology::of(&shares.config());
        info!(databases = ?topology.location(), "read the configuration of Samba");
        Self {
            records: Mutex::new(Records::NotSeen),
            run_dir: config.run_dir.clone(),
            topology,
            shares,
            host,
            databases: Mutex::default(),
        }
    }

    pub(crate) fn records(&self) -> Records {
        *self.records.lock()
    }

    /// Records what is known about the layout. Returns true if the value has changed.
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
