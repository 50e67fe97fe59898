//! The files that the harness makes for its servers.

use std::{
    fs::{self, File},
    io,
    os::unix::fs::PermissionsExt,
    path::Path,
};

use anyhow::{Error, Result};

/// Returns a function that adds `path` to an I/O error as context.
pub fn prepare(path: &Path) -> impl FnOnce(io::Error) -> Error {
    move |source| Error::new(source).context(format!("cannot prepare {}", path.display()))
}

/// Opens a file for appending, such as the log of a program. It is created if necessary.
pub fn append_to(log: &Path) -> Result<File> {
    File::options().create(true).append(true).open(log).map_err(prepare(log))
}

/// Sets the permission bits of a file.
pub fn set_mode(path: &Path, mode: u32) -> Result<()> {
    fs::set_permissions(path, fs::Permissions::from_mode(mode)).map_err(prepare(path))
}
