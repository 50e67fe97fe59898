//! Saves the options from `smb.conf` in the run directory, for the next start of the sidecar.
//!
//! The clients of a running `smbd` have to wait while its sidecar restarts, and `testparm` can take many
//! seconds on a busy machine, or even hang. A restarted sidecar therefore begins with the saved options, and
//! runs `testparm` in the background.

use std::fs::{self, File};
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::PathBuf;

use samba::config::{Clustering, SambaConfig};
use serde::{Deserialize, Serialize};
use tracing::debug;

use crate::config;

/// Writes the file with the saved options.
#[derive(Debug, Default)]
pub(super) struct SavedOptions {
    path: PathBuf,
    smb_conf: PathBuf,
    /// The clustering options that were in effect when this sidecar started.
    clustering: Option<Clustering>,
    /// The lock directory that was in effect when this sidecar started.
    lock_directory: PathBuf,
}

/// The contents of the file, as JSON. A file that was written only in part cannot be parsed, and is ignored.
#[derive(Deserialize, Serialize)]
struct Reading {
    smb_conf: PathBuf,
    /// The raw output of `testparm`. It is saved unparsed so that other releases of Holdfast can read it.
    printed: String,
    /// The path of the clustering socket. It is saved separately because its default comes from `smbd -b`.
    ctdbd_socket: Option<PathBuf>,
}

impl SavedOptions {
    /// Creates the writer. `first` contains the options with which this sidecar starts.
    pub(super) fn new(config: &config::SambaConfig, first: &SambaConfig) -> Self {
        Self {
            path: path_of(config),
            smb_conf: config.smb_conf.clone(),
            clustering: first.clustering.clone(),
            lock_directory: first.lock_directory.clone(),
        }
    }

    /// Loads the options that the previous sidecar saved. Returns `None` if they are missing or do not match
    /// `config`.
    pub(super) fn load(config: &config::SambaConfig) -> Option<SambaConfig> {
        let reading: Reading = serde_json::from_slice(&fs::read(path_of(config)).ok()?).ok()?;
        let mut options = SambaConfig::parse(reading.printed, &reading.smb_conf).ok()?;
        if let Some(clustering) = &mut options.clustering {
            clustering.ctdbd_socket = reading.ctdbd_socket?;
        }
        let fits = reading.smb_conf == config.smb_conf && config.clustering_problem(&options).is_none();
        fits.then_some(options)
    }

    /// Saves `options`, unless they put Samba's databases in a different location than when this sidecar
    /// started. The running `smbd` keeps using the databases that it has already opened, so such options
    /// would not describe it correctly.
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
    config.run_dir.join(shim_protocol::PRIVATE_DIR).join("options")
}
