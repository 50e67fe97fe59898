//! Version and configuration of the `smbd` on this node.

use std::io;
use std::path::PathBuf;
use std::sync::{Arc, Mutex};

use samba::tdb::Tdb;
use samba::{Layout, SambaVersion, VersionError};
use tracing::info;

use super::admission::Refusal;
use super::problems::Problems;
use super::shares::Shares;
use super::topology::Topology;

use crate::smbd::config::SambaConfig;

/// Why the sidecar cannot serve the `smbd` beside it.
#[derive(Debug, thiserror::Error)]
pub(crate) enum SmbServiceError {
    /// The run directory cannot be used.
    #[error(
        "cannot {operation} {path}; the sidecar needs exclusive use of its run directory ([samba] run_dir)"
    )]
    RunDir {
        /// The step that failed.
        operation: &'static str,
        /// The path it was applied to.
        path: PathBuf,
        /// The error of the operating system.
        source: io::Error,
    },
    /// The kernel's list of mounts cannot be read.
    #[error("cannot read the list of mounts; is /proc mounted?")]
    Mounts(#[source] io::Error),
    /// The shared page cannot be used.
    #[error("cannot use the memory page shared with smbd")]
    Page(#[from] frame::PageError),
    /// smbd is missing, or its version is not supported.
    #[error("cannot serve the smbd on this node")]
    Version(#[from] samba::version::VersionError),
    /// libtdb is missing.
    #[error("cannot write to the databases of the smbd on this node")]
    Libtdb(#[from] samba::tdb::LibtdbError),
    /// smb.conf is missing, or its options do not allow durable handles to survive.
    #[error("cannot serve the smbd on this node as it is configured")]
    Configuration(#[from] samba::config::ConfigError),
}

/// Version and configuration of the `smbd` on this node.
#[derive(Debug)]
pub(crate) struct SmbdSetup {
    /// The installed version when this sidecar started.
    pub version: SambaVersion,
    /// The layout of its records.
    pub layout: Layout,
    /// Whether this `smbd` is separate from those of other nodes, or in a CTDB cluster with them.
    pub topology: Topology,
    /// The current share options of smb.conf.
    pub shares: Arc<Shares>,
    /// libtdb, through which its databases are read and written.
    pub libtdb: Tdb,
    /// Held while the databases are open: libtdb refuses to open one twice in a process.
    pub databases: Mutex<()>,
}

impl SmbdSetup {
    /// Reads the version and the configuration by running `smbd` and `testparm`, which may take seconds.
    ///
    /// # Errors
    ///
    /// If this Samba cannot be served. The error says what to change.
    pub(crate) fn read(config: &SambaConfig, problems: Arc<Problems>) -> Result<Self, SmbServiceError> {
        let version = SambaVersion::of_smbd(&config.smbd)?;
        let layout = Layout::for_version(&version)?;
        let shares = Arc::new(Shares::read(config, problems)?);
        let topology = Topology::of(&shares.config());
        info!(%version, ?layout, databases = ?topology.0, "this version of smbd is supported");
        Ok(Self { version, layout, topology, shares, libtdb: Tdb::load()?, databases: Mutex::default() })
    }

    /// Checks that the records of an `smbd` have the layout that this sidecar uses. `running` is the version
    /// that the process reports, or empty.
    pub(crate) fn check_layout_of(&self, running: &str) -> Result<(), Refusal> {
        let version = SambaVersion::parse(&format!("Version {running}"));
        match version.and_then(|version| Layout::for_version(&version)) {
            _ if running.is_empty() => Ok(()),
            Ok(layout) if layout == self.layout => Ok(()),
            Err(error @ VersionError::Unknown { .. }) => Err(Refusal::UnknownSamba(error)),
            _ => Err(Refusal::Samba { running: running.to_owned(), known: self.version.clone() }),
        }
    }
}
