//! The files that the harness makes for its servers.

use std::{fs::File, io, path::Path};

use anyhow::{Error, Result};

/// Adds the file or directory to an error.
pub(crate) fn prepare(path: &Path) -> impl FnOnce(io::Error) -> Error {
    move |source| Error::new(source).context(format!("cannot prepare {}", path.display()))
}

/// Opens a log for the output of a program. It is created if necessary.
pub(crate) fn append_to(log: &Path) -> Result<File> {
    File::options().create(true).append(true).open(log).map_err(prepare(log))
}
