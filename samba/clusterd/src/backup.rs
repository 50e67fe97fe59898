//! Backs up this node's copy of the persistent databases.
//!
//! Unlike an export, a backup keeps the databases' sequence numbers and their origin (the id of the
//! `clusterd` instance that initialised them). A node that is restored from a backup therefore behaves like a
//! node that was switched off for a while. It adopts the cluster's databases, and warns only if its own copy
//! has changes that the cluster lacks.

use std::io;
use std::path::{Path, PathBuf};

use anyhow::Context;
use samba::tdb::Tdb;

use crate::{Paths, persistent, transfer};

/// Returns the directory that holds this node's current copy of the persistent databases, or `None` before
/// the first import or start.
///
/// # Errors
///
/// Fails if the data directory cannot be read.
pub fn current(paths: &Paths) -> anyhow::Result<Option<PathBuf>> {
    match paths.current().read_link() {
        Ok(name) => Ok(Some(paths.data_dir.join(name))),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(error).with_context(|| format!("cannot read {}", paths.current().display())),
    }
}

/// Copies this node's persistent databases into the new directory `to`. The copy of each database is
/// consistent, even if Samba is changing that database.
///
/// # Errors
///
/// Fails if a file is damaged, or cannot be read or written.
pub fn copy(paths: &Paths, to: &Path) -> anyhow::Result<()> {
    let libtdb = Tdb::load()?;
    transfer::write(&libtdb, persistent::read_current(&libtdb, paths)?, to, Some(0)).map(drop)
}

/// Returns the path of the [`current`] symbolic link in the parent of `directory`. To make a restored
/// `directory` the current copy of the databases, create the link at this path. The link's target must be
/// only the name of `directory`, not its full path.
#[must_use]
pub fn link_to(directory: &Path) -> PathBuf {
    Paths { run_dir: PathBuf::new(), data_dir: directory.with_file_name("") }.current()
}
