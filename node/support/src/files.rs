//! Replaces files atomically: after a crash, a file has either its old content or its new content.
//!
//! All functions block until the file and its directory are synced.

use std::fs::{self, File};
use std::io::{self, Write};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt, fchown};
use std::path::{Path, PathBuf};

/// Creates or replaces a file. The new file gets `mode`, restricted by the umask.
///
/// # Errors
///
/// Fails if the file cannot be written or synced.
pub fn replace(path: &Path, content: &[u8], mode: u32) -> io::Result<()> {
    Temporary::beside(path, mode)?.replace(path, content)
}

/// Changes the content of an existing file, and preserves its owner, its mode and symbolic links to it.
///
/// # Errors
///
/// Fails if the file does not exist, or cannot be written or synced.
pub fn rewrite(path: &Path, content: &[u8]) -> io::Result<()> {
    let path = path.canonicalize()?;
    let old = path.metadata()?;
    let temporary = Temporary::beside(&path, 0o600)?;
    fchown(&temporary.file, Some(old.uid()), Some(old.gid()))
        .and_then(|()| temporary.file.set_permissions(old.permissions()))
        .inspect_err(|_| temporary.remove())?;
    temporary.replace(&path, content)
}

/// Creates or replaces a file that nobody else writes. The temporary file has a fixed name, so repeated
/// crashes leave at most one behind.
///
/// # Errors
///
/// Fails if the file cannot be written or synced.
pub fn replace_as_only_writer(path: &Path, content: &[u8]) -> io::Result<()> {
    let new = path.with_extension("new");
    Temporary { file: File::create(&new)?, path: new }.replace(path, content)
}

/// An empty file that will be renamed to another name in the same directory.
struct Temporary {
    file: File,
    path: PathBuf,
}

impl Temporary {
    fn beside(target: &Path, mode: u32) -> io::Result<Self> {
        let path = target.with_extension(format!("new-{:08x}", rand::random::<u32>()));
        let file = File::options().write(true).create_new(true).mode(mode).open(&path)?;
        Ok(Self { file, path })
    }

    fn replace(mut self, target: &Path, content: &[u8]) -> io::Result<()> {
        self.file
            .write_all(content)
            .and_then(|()| self.file.sync_all())
            .and_then(|()| fs::rename(&self.path, target))
            .inspect_err(|_| self.remove())?;
        let directory = target.parent().filter(|parent| *parent != Path::new("")).unwrap_or(Path::new("."));
        File::open(directory)?.sync_all()
    }

    fn remove(&self) {
        // Ignore a failure to remove the temporary file. The caller is already returning a more important
        // error.
        let _ = fs::remove_file(&self.path);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_that_is_rewritten_through_a_link_keeps_the_link_and_its_mode() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("file");
        let link = dir.path().join("link");
        replace(&file, b"old", 0o400).unwrap();
        std::os::unix::fs::symlink(&file, &link).unwrap();
        rewrite(&link, b"new").unwrap();
        assert!(link.is_symlink());
        assert_eq!(fs::read(&file).unwrap(), b"new");
        assert_eq!(file.metadata().unwrap().mode() & 0o777, 0o400);
    }

    #[test]
    fn a_failed_replacement_leaves_no_temporary_file() {
        let dir = tempfile::tempdir().unwrap();
        let target = dir.path().join("directory");
        fs::create_dir(&target).unwrap();
        replace(&target, b"new", 0o600).unwrap_err();
        assert_eq!(dir.path().read_dir().unwrap().count(), 1);
    }
}
