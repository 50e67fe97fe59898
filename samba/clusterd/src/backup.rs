//! This node's copy of the persistent databases in a backup.
//!
//! Unlike an export, it keeps its origin and its sequence numbers. A restored node is then like one that was
//! off for a while: it takes the cluster's databases, and reports its own only if they have later changes.

use std::io;
use std::path::{Path, PathBuf};

use anyhow::Context;
use samba::tdb::Tdb;

use crate::{Paths, persistent, transfer};

/// The directory with the current copy. `None` before the first import or start.
///
/// # Errors
///
/// If the data directory cannot be read.
pub fn current(paths: &Paths) -> anyhow::Result<Option<PathBuf>> {
    match paths.current().read_link() {
        Ok(name) => Ok(Some(paths.data_dir.join(name))),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(error).with_context(|| format!("cannot read {}", paths.current().display())),
    }
}

/// Writes the current copy into a new directory. Each database is consistent, also while Samba changes it.
///
/// # Errors
///
/// If a file is damaged, or cannot be read or written.
pub fn copy(paths: &Paths, to: &Path) -> anyhow::Result<()> {
    let libtdb = Tdb::load()?;
    transfer::write(&libtdb, persistent::read_current(&libtdb, paths)?, to, Some(0)).map(drop)
}

/// The symbolic link that makes a restored `directory` the [`current`] one. Its target is the bare name.
#[must_use]
pub fn link_to(directory: &Path) -> PathBuf {
    Paths { run_dir: PathBuf::new(), data_dir: directory.with_file_name("") }.current()
}
