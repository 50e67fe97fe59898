//! Recognises a data directory whose format this release cannot read, without changing anything in it.
//!
//! Opening a store already writes to its files, so the format is recorded outside the stores. Release 0.3.0
//! and earlier did not record it.

use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};

/// The name of the empty file which says that its directory has the format of this release.
pub const MARKER: &str = "format-2";

/// The error of [`check`].
#[derive(Debug, thiserror::Error)]
#[error(
    "{} has data without the file {MARKER}, as Holdfast 0.3.0 and earlier wrote it. This release cannot use \
     that data, and has not changed it: follow \"From 0.3.0 or earlier\" in docs/operating/upgrade.md",
    path.display()
)]
pub struct OtherFormat {
    path: PathBuf,
}

/// Checks the format of `dir`. `data` is the name of an entry that exists once the directory has been used.
///
/// # Errors
///
/// Fails if the directory has been used, and lacks the [`MARKER`].
pub fn check(dir: &Path, data: &str) -> Result<(), OtherFormat> {
    if dir.join(data).exists() && !dir.join(MARKER).exists() {
        return Err(OtherFormat { path: dir.to_owned() });
    }
    Ok(())
}

/// Creates the [`MARKER`], unless it exists. Call this after [`check`], and before writing any data.
///
/// # Errors
///
/// Fails if the file cannot be created or synced.
pub fn mark(dir: &Path) -> io::Result<()> {
    let marker = dir.join(MARKER);
    if marker.try_exists()? {
        return Ok(());
    }
    File::create(marker)?;
    File::open(dir)?.sync_all()
}
