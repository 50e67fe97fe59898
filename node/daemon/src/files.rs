//! Reads and writes the files of a node's configuration.

use std::fs::{self, DirBuilder, File, OpenOptions};
use std::io::Write;
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::Path;

use anyhow::Context;

/// Who may read a file.
#[derive(Clone, Copy)]
pub(crate) enum Readers {
    /// The group `holdfast` reads the configuration to find the operator socket.
    All,
    Owner,
}

/// Replaces a file atomically, and syncs it. Creates its directory if necessary.
pub(crate) fn write(path: &Path, content: impl AsRef<[u8]>, readers: Readers) -> anyhow::Result<()> {
    let mode = match readers {
        Readers::All => 0o644,
        Readers::Owner => 0o600,
    };
    let dir = path.parent().filter(|dir| *dir != Path::new("")).unwrap_or(Path::new("."));
    let new = path.with_extension(format!("new-{:08x}", rand::random::<u32>()));
    let written = || {
        DirBuilder::new().recursive(true).mode(0o755).create(dir)?;
        let mut file = OpenOptions::new().write(true).create_new(true).mode(mode).open(&new)?;
        file.write_all(content.as_ref())?;
        file.sync_all()?;
        fs::rename(&new, path)?;
        File::open(dir)?.sync_all()
    };
    let written = written().inspect_err(|_| drop(fs::remove_file(&new)));
    written.with_context(|| format!("cannot write {}", path.display()))
}

pub(crate) fn read(path: &Path) -> anyhow::Result<String> {
    fs::read_to_string(path).with_context(|| format!("cannot read {}", path.display()))
}

/// `None` if the file does not exist.
pub(crate) fn read_if_there(path: &Path) -> anyhow::Result<Option<String>> {
    let exists = path.try_exists().with_context(|| format!("cannot read {}", path.display()))?;
    exists.then(|| read(path)).transpose()
}

/// Writes a new key of the file servers.
pub(crate) fn make_key(path: &Path) -> anyhow::Result<()> {
    write(path, rand::random::<[u8; clusterd::Key::LEN]>(), Readers::Owner)
}
