//! The expected contents of the shares.

use std::{
    collections::BTreeMap,
    fs::{self, OpenOptions},
    io::{self, Read},
    os::unix::fs::{MetadataExt, OpenOptionsExt},
    path::{Path, PathBuf},
};

use super::{
    oracle::{History, Oracle, ViolationKind},
    storage::Unsynced,
};

/// A file that a client has used, and its expected state.
#[derive(Clone, Debug)]
pub(super) struct KnownFile {
    /// The names that the file may have. The list has several entries while the result of a rename is
    /// unknown, but only one of them may exist on disk.
    pub(super) paths: Vec<String>,
    /// The contents that the file may have. There are several while the result of a write is unknown. If the
    /// list is empty, the contents are not checked.
    pub(super) contents: Vec<Vec<u8>>,
    /// Whether the file must, may or must not exist.
    pub(super) presence: Presence,
    /// The history of the file's last open.
    pub(super) history: History,
    /// The write time that a client has set, in seconds since 1970. `None` if the write time is not checked.
    pub(super) write_time: Option<u32>,
    /// The names that the file had before acknowledged renames.
    pub(super) former_paths: Vec<String>,
    /// The changes to the file that a power cut may undo.
    pub(super) unsynced: Unsynced,
}

impl KnownFile {
    /// A file with one name, whose contents do not matter.
    pub(super) fn new(path: String, presence: Presence, history: History) -> Self {
        Self {
            paths: vec![path],
            contents: Vec::new(),
            presence,
            history,
            write_time: None,
            former_paths: Vec::new(),
            unsynced: Unsynced::default(),
        }
    }

    /// An empty file with one name.
    pub(super) fn empty(path: String, presence: Presence, history: History) -> Self {
        Self { contents: vec![Vec::new()], ..Self::new(path, presence, history) }
    }

    /// Relaxes the checks for this file: it may now be missing, or have any contents and any of its former
    /// names.
    pub(super) fn doubt_all(&mut self) {
        self.paths.append(&mut self.former_paths);
        self.contents = Vec::new();
        self.presence = Presence::May;
        self.write_time = None;
    }

    /// Calls [`Self::doubt_all`] if a power cut may have undone a change to the file.
    pub(super) fn allow_for_power_cuts(&mut self) {
        if self.unsynced.may_be_undone() {
            self.doubt_all();
        }
    }
}

/// Whether a file exists.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Presence {
    Must,
    May,
    MustNot,
}

/// Reads a file without changing its access time: smbd refuses to reclaim an open if the access time differs
/// from the one at the disconnect.
fn contents_of(path: &Path) -> io::Result<Vec<u8>> {
    let mut contents = Vec::new();
    let mut file = OpenOptions::new().read(true).custom_flags(libc::O_NOATIME).open(path)?;
    file.read_to_end(&mut contents)?;
    Ok(contents)
}

/// Compares the share directories with the files that the clients expect, and records every difference as a
/// violation.
///
/// Returns true if the caller should try again, because a file that should have been deleted still exists.
/// Nothing is recorded in that case. On the final attempt, such a file is a violation too.
pub(super) fn check(
    folders: &[PathBuf],
    known: &[KnownFile],
    oracle: &Oracle,
    is_final_attempt: bool,
) -> io::Result<bool> {
    let mut found: BTreeMap<String, (PathBuf, Vec<u8>)> = BTreeMap::new();
    let folders = folders.iter().map(fs::read_dir).collect::<io::Result<Vec<_>>>()?;
    for entry in folders.into_iter().flatten() {
        let entry = entry?;
        if entry.file_name() == "lost+found" {
            continue;
        }
        match contents_of(&entry.path()) {
            Ok(contents) => {
                let name = entry.file_name().to_string_lossy().into_owned();
                found.insert(name, (entry.path(), contents));
            }
            // The file was deleted after the directory was read.
            Err(err) if err.kind() == io::ErrorKind::NotFound => {}
            Err(err) => return Err(err),
        }
    }
    let left_behind =
        |file: &KnownFile| file.presence == Presence::MustNot && found.contains_key(&file.paths[0]);
    if !is_final_attempt && known.iter().any(left_behind) {
        return Ok(true);
    }

    for file in known {
        let there: Vec<&String> = file.paths.iter().filter(|path| found.contains_key(*path)).collect();
        let broken = |breach, what: &str| {
            oracle.violation(breach, format!("{} {what}", file.paths.join(" or ")), Some(&file.history));
        };
        match (file.presence, &there[..]) {
            (Presence::MustNot, []) | (Presence::May, []) => {}
            (Presence::MustNot, _) => {
                broken(ViolationKind::LeftBehind, "should have been deleted");
                // Remove the file, so that it is reported only once.
                fs::remove_file(&found[&file.paths[0]].0)?;
            }
            (Presence::Must, []) => broken(ViolationKind::WronglyDeleted, "is gone"),
            (Presence::May, _) if file.contents.is_empty() => {}
            (_, [path]) if file.contents.is_empty() || file.contents.contains(&found[*path].1) => {
                if let Some(expected) = file.write_time
                    && let time = found[*path].0.metadata()?.mtime()
                    && time != i64::from(expected)
                {
                    broken(
                        ViolationKind::SilentLoss,
                        &format!("has write time {time} instead of {expected}"),
                    );
                }
            }
            (_, [path]) => {
                let contents = String::from_utf8_lossy(&found[*path].1).into_owned();
                let expected: Vec<_> =
                    file.contents.iter().map(|contents| String::from_utf8_lossy(contents)).collect();
                broken(ViolationKind::WronglyDeleted, &format!("holds {contents:?} instead of {expected:?}"));
            }
            (_, [..]) => broken(ViolationKind::LeftBehind, "has several names"),
        }
    }
    let names: std::collections::BTreeSet<&String> = known.iter().flat_map(|file| &file.paths).collect();
    for (name, (path, _)) in found.iter().filter(|(name, _)| !names.contains(name)) {
        oracle.violation(ViolationKind::LeftBehind, format!("{name} is unknown to all clients"), None);
        fs::remove_file(path)?;
    }
    oracle.count(|account| account.files_checked += known.len() as u64);
    Ok(false)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn known(path: &str, contents: &[u8], presence: Presence, oracle: &Oracle) -> KnownFile {
        let (_, history) = oracle.register();
        KnownFile { contents: vec![contents.to_vec()], ..KnownFile::new(path.to_owned(), presence, history) }
    }

    #[test]
    fn every_difference_from_what_the_clients_know_is_noticed() {
        let dir = tempfile::tempdir().unwrap();
        for (name, contents) in [("kept", "1"), ("changed", "2"), ("undeleted", "3"), ("unknown", "4")] {
            fs::write(dir.path().join(name), contents).unwrap();
        }
        fs::write(dir.path().join("touched"), "5").unwrap();
        fs::File::open(dir.path().join("touched")).unwrap().set_modified(std::time::UNIX_EPOCH).unwrap();
        let oracle = Oracle::new();
        let folders = [dir.path().to_owned()];
        let files = [
            known("kept", b"1", Presence::Must, &oracle),
            KnownFile { write_time: Some(7), ..known("touched", b"5", Presence::Must, &oracle) },
            known("changed", b"1", Presence::Must, &oracle),
            known("gone", b"1", Presence::Must, &oracle),
            known("perhaps", b"1", Presence::May, &oracle),
            known("deleted", b"1", Presence::MustNot, &oracle),
            known("undeleted", b"3", Presence::MustNot, &oracle),
        ];
        assert!(check(&folders, &files, &oracle, false).unwrap(), "undeleted may still be deleted");
        assert!(!check(&folders, &files, &oracle, true).unwrap());
        let account = oracle.account();
        let violations: Vec<_> = account.violations.iter().map(|violation| &*violation.what).collect();
        assert_eq!(
            violations,
            [
                "touched has write time 0 instead of 7",
                r#"changed holds "2" instead of ["1"]"#,
                "gone is gone",
                "undeleted should have been deleted",
                "unknown is unknown to all clients"
            ]
        );
        assert_eq!(account.breached(ViolationKind::WronglyDeleted), 2);
        assert_eq!(account.breached(ViolationKind::LeftBehind), 2);
    }
}
