//! Finds and reads the files that an `include` with variables can name.

use std::fs::{self, File};
use std::io::{ErrorKind, Read};
use std::path::{Path, PathBuf};

use nix::sys::statfs::{self, FsType};
use rustix::fs::{AtFlags, CWD, StatxAttributes, StatxFlags, statx};
use shim_protocol::paths::{component_matches, fixed_part};

/// The limits of a search, which is repeated every few seconds.
const ENTRIES_MAX: usize = 20_000;
const FILE_LEN_MAX: u64 = 1 << 20;

/// The file systems in which a search of subdirectories cannot mount or wake anything. The last is ZFS.
const LOCAL: [FsType; 6] = [
    statfs::EXT4_SUPER_MAGIC,
    statfs::XFS_SUPER_MAGIC,
    statfs::BTRFS_SUPER_MAGIC,
    statfs::TMPFS_MAGIC,
    statfs::OVERLAYFS_SUPER_MAGIC,
    FsType(0x2fc1_2fc1),
];

/// The endings of the copies that editors and packages leave.
const COPIES: [&str; 12] = [
    "~",
    ".bak",
    ".old",
    ".orig",
    ".save",
    ".rpmnew",
    ".rpmsave",
    ".dpkg-dist",
    ".dpkg-old",
    ".ucf-dist",
    ".ucf-old",
    ".before-holdfast",
];

/// The files that `path` can name, or `None` if that is unknown.
pub(super) fn named_by(path: &Path) -> Option<Vec<PathBuf>> {
    let directory = fixed_part(path);
    let patterns = Vec::from_iter(path.strip_prefix(directory).ok()?.iter().map(|it| it.to_string_lossy()));
    // These variables stand for whole paths, or for a value that differs between the servers.
    if patterns.iter().any(|pattern| ["%H", "%P", "%p", "%$", "%v"].iter().any(|it| pattern.contains(it)))
        || (path.is_relative() && !patterns.is_empty())
    {
        return None;
    }
    let (mut found, mut entries_left) = (vec![directory.to_owned()], ENTRIES_MAX);
    for (depth, pattern) in patterns.iter().enumerate() {
        let mut below = Vec::new();
        for directory in found {
            let entries = match fs::read_dir(&directory) {
                Err(error) if [ErrorKind::NotFound, ErrorKind::NotADirectory].contains(&error.kind()) => {
                    continue;
                }
                entries => entries.ok()?,
            };
            if patterns.len() > 1 && !LOCAL.contains(&statfs::statfs(&directory).ok()?.filesystem_type()) {
                return None;
            }
            for entry in entries {
                entries_left = entries_left.checked_sub(1)?;
                let entry = entry.ok()?;
                if !fits(&entry.file_name().to_string_lossy(), pattern) {
                    continue;
                }
                if depth + 1 < patterns.len() && may_be_mounted(&entry.path()) {
                    return None;
                }
                below.push(entry.path());
            }
        }
        found = below;
    }
    found.retain(|file| file.is_file());
    Some(found)
}

fn fits(name: &str, pattern: &str) -> bool {
    let Some((_, variable)) = pattern.rsplit_once('%') else { return name == pattern };
    component_matches(name.as_ref(), pattern.as_ref())
        && name.ends_with(variable.get(1..).unwrap_or_default())
        && !COPIES.iter().any(|ending| name.ends_with(ending) && !pattern.ends_with(ending))
}

/// Whether entering `path` could mount a user's home, or wait for a file server.
fn may_be_mounted(path: &Path) -> bool {
    statx(CWD, path, AtFlags::NO_AUTOMOUNT | AtFlags::STATX_DONT_SYNC, StatxFlags::empty()).is_ok_and(|it| {
        it.stx_attributes.intersects(StatxAttributes::MOUNT_ROOT | StatxAttributes::AUTOMOUNT)
    })
}

/// The text of a file, unless it cannot be read or is too large.
pub(super) fn read(file: &Path) -> Option<String> {
    let mut bytes = Vec::new();
    let len = File::open(file).ok()?.take(FILE_LEN_MAX + 1).read_to_end(&mut bytes).ok()?;
    (len as u64 <= FILE_LEN_MAX).then(|| String::from_utf8_lossy(&bytes).into_owned())
}
