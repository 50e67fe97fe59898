//! The archives of `backup`, `restore` and `report`: tar files with gzip, which are held in memory.

use std::collections::BTreeMap;
use std::fs::{File, Permissions};
use std::io::{Read, Write};
use std::os::unix::fs::PermissionsExt;
use std::path::{Component, Path, PathBuf};

use anyhow::{Context, bail, ensure};
use flate2::Compression;
use flate2::read::MultiGzDecoder;
use flate2::write::GzEncoder;
use tar::{EntryType, Header};

/// The maximum size of an unpacked archive, in bytes. This is a multiple of the size limit for database
/// records, because a database file is larger than the records in it.
pub(super) const LEN_MAX: u64 = 4 * statedb::DATABASE_BYTES_MAX;

/// The name prefix for temporary files and directories that are still being written.
pub(super) const TEMPORARY: &str = ".holdfast-partial-";

/// The permission bits that an archive entry may have. Applying this mask clears setuid and similar bits. It
/// also clears the write bits for the group and for others.
const MODE_MAX: u32 = 0o755;

/// Files and directories, by their relative paths. A directory comes before its content.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Archive(pub(super) BTreeMap<PathBuf, Entry>);

/// A file or a directory.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Entry {
    pub(super) mode: u32,
    /// The content of a file, or `None` for a directory.
    pub(super) content: Option<Vec<u8>>,
}

impl Entry {
    /// A file that only its owner may read.
    pub(super) fn private(content: impl Into<Vec<u8>>) -> Self {
        Self { mode: 0o600, content: Some(content.into()) }
    }
}

impl Archive {
    /// Writes the archive to a new file that only its owner may read.
    pub(super) fn save(&self, path: &Path) -> anyhow::Result<()> {
        create_file(path, &self.encode()?, 0o600)
    }

    fn encode(&self) -> anyhow::Result<Vec<u8>> {
        let mut tar = tar::Builder::new(Vec::new());
        for (path, Entry { mode, content }) in &self.0 {
            let bytes = content.as_deref().unwrap_or_default();
            let mut header = Header::new_gnu();
            header.set_entry_type(if content.is_some() { EntryType::Regular } else { EntryType::Directory });
            header.set_mode(mode & MODE_MAX);
            header.set_uid(0);
            header.set_gid(0);
            header.set_mtime(support::os::unix_ms() / 1000);
            header.set_size(bytes.len() as u64);
            tar.append_data(&mut header, path, bytes)
                .with_context(|| format!("cannot add {} to the archive", path.display()))?;
        }
        compress(&tar.into_inner()?)
    }

    /// Reads a whole archive, and verifies its checksum. Fails if an entry is a link or a device, or if its
    /// path points outside the archive's root.
    pub(super) fn decode(packed: impl Read, len_max: u64) -> anyhow::Result<Self> {
        let mut bytes = Vec::new();
        MultiGzDecoder::new(packed).take(len_max + 1).read_to_end(&mut bytes)?;
        ensure!(bytes.len() as u64 <= len_max, "it unpacks to more than {len_max} bytes");
        let mut archive = Self::default();
        for entry in tar::Archive::new(&bytes[..]).entries()? {
            let mut entry = entry?;
            let path = entry.path()?.into_owned();
            ensure!(is_plain(&path), "the path {path:?} leads out of the archive");
            let content = match entry.header().entry_type() {
                EntryType::Directory => None,
                EntryType::Regular => {
                    let mut content = Vec::new();
                    entry.read_to_end(&mut content)?;
                    Some(content)
                }
                _ => bail!("{path:?} is neither a file nor a directory"),
            };
            let mode = entry.header().mode()? & MODE_MAX;
            ensure!(!archive.0.contains_key(&path), "it has {path:?} twice");
            archive.0.insert(path, Entry { mode, content });
        }
        Ok(archive)
    }
}

fn compress(bytes: &[u8]) -> anyhow::Result<Vec<u8>> {
    ensure!(bytes.len() as u64 <= LEN_MAX, "the archive would have more than {} MiB", LEN_MAX >> 20);
    let mut packed = GzEncoder::new(Vec::new(), Compression::default());
    packed.write_all(bytes)?;
    Ok(packed.finish()?)
}

/// Whether a path is relative, and has no `..`.
pub(super) fn is_plain(path: &Path) -> bool {
    path.components().all(|part| matches!(part, Component::Normal(_)))
}

/// Creates a file atomically, and syncs it. An existing file is never replaced.
pub(super) fn create_file(path: &Path, content: &[u8], mode: u32) -> anyhow::Result<()> {
    let create = || {
        let path = std::path::absolute(path)?;
        let dir = path.parent().unwrap_or(&path);
        let mut file = tempfile::Builder::new().prefix(TEMPORARY).tempfile_in(dir)?;
        file.write_all(content)?;
        file.as_file().set_permissions(Permissions::from_mode(mode))?;
        file.as_file().sync_all()?;
        file.persist_noclobber(&path)?;
        File::open(dir)?.sync_all()
    };
    create().with_context(|| format!("cannot create the new file {}", path.display()))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Builds and decodes an archive of empty entries, bypassing the checks of [`tar::Builder::append_data`].
    fn forged(entries: &[(&str, EntryType)]) -> anyhow::Result<Archive> {
        let mut tar = tar::Builder::new(Vec::new());
        for (name, kind) in entries {
            let mut header = Header::new_gnu();
            header.as_old_mut().name[..name.len()].copy_from_slice(name.as_bytes());
            header.set_entry_type(*kind);
            header.set_mode(0o6777);
            header.set_size(0);
            header.set_cksum();
            tar.append(&header, std::io::empty()).unwrap();
        }
        Archive::decode(&compress(&tar.into_inner().unwrap()).unwrap()[..], LEN_MAX)
    }

    #[test]
    fn a_hostile_archive_is_refused() {
        let file = EntryType::Regular;
        assert_eq!(forged(&[("a/b", file)]).unwrap().0[Path::new("a/b")].mode, 0o755);
        for (entries, why) in [
            (&[("/etc/passwd", file)][..], "leads out"),
            (&[("a/../../b", file)], "leads out"),
            (&[("a", EntryType::Symlink)], "neither"),
            (&[("a", EntryType::Link)], "neither"),
            (&[("a", EntryType::Block)], "neither"),
            (&[("a", file), ("a", file)], "twice"),
        ] {
            let error = forged(entries).unwrap_err().to_string();
            assert!(error.contains(why), "{entries:?}: {error}");
        }
        let bomb = compress(&[0; 10_000]).unwrap();
        assert!(Archive::decode(&bomb[..], 9_999).unwrap_err().to_string().contains("more than"));
    }

    #[test]
    fn no_truncation_and_no_damaged_byte_yields_other_files() {
        let archive = Archive([("long".repeat(30).into(), Entry::private("content"))].into());
        let packed = archive.encode().unwrap();
        assert_eq!(Archive::decode(&packed[..], LEN_MAX).unwrap(), archive);
        for at in 1..packed.len() {
            assert!(Archive::decode(&packed[..at], LEN_MAX).is_err(), "{at}");
            let mut damaged = packed.clone();
            damaged[at] ^= 0x10;
            assert!(Archive::decode(&damaged[..], LEN_MAX).ok().is_none_or(|read| read == archive), "{at}");
        }
    }
}
