//! Reads and writes the files of a node's configuration.

use std::fs::{self, DirBuilder};
use std::os::unix::fs::DirBuilderExt;
use std::path::Path;

use anyhow::Context;

/// Who may read a file.
#[derive(Clone, Copy)]
pub(crate) enum Readers {
    /// Everybody may read the file. For example, members of the group `holdfast` read the configuration to
    /// find the operator socket.
    All,
    Owner,
}

/// Replaces a file atomically, and syncs it. Creates its directory if necessary.
pub(crate) fn write(path: &Path, content: impl AsRef<[u8]>, readers: Readers) -> anyhow::Result<()> {
    let mode = match readers {
        Readers::All => 0o644,
        Readers::Owner => 0o600,
    };
    let dir = path.parent().unwrap_or(path);
    let created = DirBuilder::new().recursive(true).mode(0o755).create(dir);
    let written = created.and_then(|()| support::files::replace(path, content.as_ref(), mode));
    written.with_context(|| format!("cannot write {}", path.display()))
}

pub(crate) fn read(path: &Path) -> anyhow::Result<String> {
    fs::read_to_string(path).with_context(|| format!("cannot read {}", path.display()))
}

/// Reads a file, or returns `None` if it does not exist.
pub(crate) fn read_if_there(path: &Path) -> anyhow::Result<Option<String>> {
    let exists = path.try_exists().with_context(|| format!("cannot read {}", path.display()))?;
    exists.then(|| read(path)).transpose()
}

/// Generates a new key for the file servers, and writes it to `path`.
pub(crate) fn make_key(path: &Path) -> anyhow::Result<()> {
    write(path, rand::random::<[u8; clusterd::Key::LEN]>(), Readers::Owner)
}
