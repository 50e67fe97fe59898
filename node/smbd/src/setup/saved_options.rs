//! The last reading of `smb.conf`, saved in the run directory for the next sidecar.
//!
//! The clients of a running `smbd` wait while its sidecar restarts. Samba's programs may take many seconds on
//! a busy machine, or hang. So the next sidecar starts from this reading, and runs them in the background.

use std::fs::{self, File};
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::PathBuf;

use samba::config::{Clustering, SambaConfig};
use serde::{Deserialize, Serialize};
use tracing::debug;

use super::config;

/// Writes the file.
#[derive(Debug, Default)]
pub(super) struct SavedOptions {
    path: PathBuf,
    smb_conf: PathBuf,
    /// The clustering with which this sidecar has started.
    clustering: Option<Clustering>,
    /// The lock directory with which this sidecar has started.
    lock_directory: PathBuf,
}

/// The contents of the file, as JSON. A file that was written only in part cannot be parsed, and is ignored.
#[derive(Deserialize, Serialize)]
struct Reading {
    smb_conf: PathBuf,
    /// The output of `testparm`, which another release can parse too.
    printed: String,
    /// Its default comes from `smbd -b`.
    ctdbd_socket: Option<PathBuf>,
}

impl SavedOptions {
    /// For a sidecar that starts with the options `first`.
    pub(super) fn new(config: &config::SambaConfig, first: &SambaConfig) -> Self {
        Self {
            path: path_of(config),
            smb_conf: config.smb_conf.clone(),
            clustering: first.clustering.clone(),
            lock_directory: first.lock_directory.clone(),
        }
    }

    /// What the previous sidecar has saved. `None` if there is nothing that fits `config`.
    pub(super) fn load(config: &config::SambaConfig) -> Option<SambaConfig> {
        let reading: Reading = serde_json::from_slice(&fs::read(path_of(config)).ok()?).ok()?;
        let mut options = SambaConfig::parse(reading.printed, &reading.smb_conf).ok()?;
        if let Some(clustering) = &mut options.clustering {
            clustering.ctdbd_socket = reading.ctdbd_socket?;
        }
        let fits = reading.smb_conf == config.smb_conf && config.clustering_problem(&options).is_none();
        fits.then_some(options)
    }

    /// Saves a reading, unless it names other databases: a running `smbd` keeps those that it has opened.
    pub(super) fn save(&self, options: &SambaConfig) {
        if options.clustering != self.clustering || options.lock_directory != self.lock_directory {
            return;
        }
        if let Err(error) = self.write(options) {
            debug!(%error, path = %self.path.display(), "cannot save the options of Samba; the next sidecar will wait for testparm");
            let _ = fs::remove_file(&self.path);
        }
    }

    fn write(&self, options: &SambaConfig) -> io::Result<()> {
        let contents = serde_json::to_vec(&Reading {
            smb_conf: self.smb_conf.clone(),
            printed: options.printed.clone(),
            ctdbd_socket: options.clustering.as_ref().map(|clustering| clustering.ctdbd_socket.clone()),
        })?;
        if fs::read(&self.path).is_ok_and(|saved| saved == contents) {
            return Ok(());
        }
        let mut file =
            File::options().write(true).create(true).truncate(true).mode(0o600).open(&self.path)?;
        file.write_all(&contents)
    }
}

fn path_of(config: &config::SambaConfig) -> PathBuf {
    config.run_dir.join(frame::PRIVATE_DIR).join("options")
}
