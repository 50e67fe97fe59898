//! The tree connects of this node. They are also stored in the run directory, for the next run of the
//! sidecar.
//!
//! Without them, a restarted sidecar would not know the share of a new open, and would release shares that
//! are in use. `smbXsrv_tcon_global.tdb` has the same data, but a process that waits for a response about a
//! tree connect has locked a record there. The sidecar would have to read that record before it could
//! respond.
//!
//! [`gate`] decides when a client may enter a share.

pub(crate) mod gate;
mod mounts;

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::{fmt, fs, io};

use samba::proc_stat::ProcStat;
use statedb::{Directory, Instance, ShareName};
use tracing::warn;

/// The file with the instance to which the tree connects belong. The instance is a secret by which a process
/// proves that it belongs to `smbd`. So it is in a file that no other user can read, and never in a file
/// name.
const INSTANCE_FILE: &str = "instance";

/// How many tree connects one process may have. Each takes 4 KiB of the file system with the run directory. A
/// terminal server has some for each of its users.
const OF_PROCESS_MAX: usize = 4096;

/// The tree connects of one instance of the SMB service.
#[derive(Debug)]
pub(crate) struct TreeConnects {
    /// Contains [`INSTANCE_FILE`] and a file for each tree connect. Such a file has the start time of the
    /// process, the share, and the share's directory if no node serves the share.
    dir: PathBuf,
    shares: BTreeMap<TreeConnect, Entered>,
    /// The number of tree connects to each share. There are no entries with zero.
    numbers: BTreeMap<ShareName, usize>,
}

/// The share of a tree connect.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Entered {
    share: ShareName,
    /// The share's directory if no node serves the share, because it allowed no durable handles when the
    /// client entered.
    unserved_at: Option<Directory>,
}

/// A tree connect, identified by its process and its TreeId. Only that process changes its record.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct TreeConnect {
    /// The process of `smbd`.
    pub process: u32,
    /// The key of its record.
    pub tree_id: u32,
}

impl fmt::Display for TreeConnect {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}-{:08x}", self.process, self.tree_id)
    }
}

impl TreeConnect {
    /// Reads what [`fmt::Display`] writes.
    fn parse(name: &str) -> Option<Self> {
        let (process, tree_id) = name.split_once('-')?;
        Some(Self { process: process.parse().ok()?, tree_id: u32::from_str_radix(tree_id, 16).ok()? })
    }
}

impl TreeConnects {
    /// Reads the tree connects that an earlier run of this sidecar has accepted and whose processes still
    /// live. Removes those of another instance. `dir` must be in a directory that no other user can enter.
    pub(crate) fn open(dir: &Path, instance: Instance) -> io::Result<Self> {
        let instance_file = dir.join(INSTANCE_FILE);
        if fs::read(&instance_file).ok().as_deref() != Some(&instance.0) {
            if dir.exists() {
                fs::remove_dir_all(dir)?;
            }
            fs::create_dir(dir)?;
            fs::write(&instance_file, instance.0)?;
        }
        let mut this = Self { dir: dir.to_owned(), shares: BTreeMap::new(), numbers: BTreeMap::new() };
        for entry in fs::read_dir(dir)? {
            let path = entry?.path();
            if path == instance_file {
                continue;
            }
            match read(&path) {
                Some((connect, entered)) => this.note(connect, entered),
                None => fs::remove_file(&path)?,
            }
        }
        Ok(this)
    }

    /// Adds or changes a tree connect. `unserved_at` is the directory of a share that no node serves.
    ///
    /// # Errors
    ///
    /// If its file cannot be written, the kernel does not report its process, or that process has too many.
    pub(crate) fn insert(
        &mut self,
        connect: TreeConnect,
        share: &ShareName,
        unserved_at: Option<&Directory>,
    ) -> io::Result<()> {
        let is_new = !self.shares.contains_key(&connect);
        if is_new && self.of_process(connect.process).count() >= OF_PROCESS_MAX {
            return Err(io::Error::other(format!("its client already has {OF_PROCESS_MAX} tree connects")));
        }
        let started_at = ProcStat::of(connect.process.into())?.map_or(0, |stat| stat.started_at);
        let directory = unserved_at.map(|directory| format!("\n{directory}")).unwrap_or_default();
        fs::write(self.dir.join(connect.to_string()), format!("{started_at} {share}{directory}"))?;
        self.note(connect, Entered { share: share.clone(), unserved_at: unserved_at.cloned() });
        Ok(())
    }

    fn note(&mut self, connect: TreeConnect, entered: Entered) {
        *self.numbers.entry(entered.share.clone()).or_default() += 1;
        if let Some(before) = self.shares.insert(connect, entered) {
            self.one_less(&before.share);
        }
    }

    fn one_less(&mut self, share: &ShareName) {
        if let Some(number) = self.numbers.get_mut(share) {
            *number -= 1;
            if *number == 0 {
                self.numbers.remove(share);
            }
        }
    }

    /// Removes a tree connect, and returns its share.
    pub(crate) fn remove(&mut self, connect: &TreeConnect) -> Option<ShareName> {
        let Entered { share, .. } = self.shares.remove(connect)?;
        self.one_less(&share);
        let path = self.dir.join(connect.to_string());
        if let Err(error) = fs::remove_file(&path) {
            warn!(path = %path.display(), %error, "cannot remove the file of a tree connect; it stays until its process exits");
        }
        Some(share)
    }

    /// Removes the tree connects of a process, and returns their shares.
    pub(crate) fn remove_all(&mut self, process: u32) -> BTreeSet<ShareName> {
        let connects: Vec<_> = self.of_process(process).map(|(connect, _)| *connect).collect();
        connects.iter().filter_map(|connect| self.remove(connect)).collect()
    }

    /// The share of a tree connect; `None` if it was not accepted here.
    pub(crate) fn share_of(&self, connect: &TreeConnect) -> Option<&ShareName> {
        self.shares.get(connect).map(|entered| &entered.share)
    }

    /// The share of a tree connect and its directory, if no node serves the share.
    pub(crate) fn unserved_at(&self, connect: &TreeConnect) -> Option<(ShareName, Directory)> {
        let entered = self.shares.get(connect)?;
        Some((entered.share.clone(), entered.unserved_at.clone()?))
    }

    /// Whether a share has tree connects.
    pub(crate) fn has(&self, share: &ShareName) -> bool {
        self.numbers.contains_key(share)
    }

    /// The shares that a process has entered.
    pub(crate) fn of(&self, process: u32) -> BTreeSet<ShareName> {
        self.of_process(process).map(|(_, entered)| entered.share.clone()).collect()
    }

    fn of_process(&self, process: u32) -> impl Iterator<Item = (&TreeConnect, &Entered)> {
        let [first, last] = [u32::MIN, u32::MAX].map(|tree_id| TreeConnect { process, tree_id });
        self.shares.range(first..=last)
    }

    /// The processes that have tree connects.
    pub(crate) fn processes(&self) -> BTreeSet<u32> {
        self.shares.keys().map(|connect| connect.process).collect()
    }
}

/// Reads the file of a tree connect. `None` if its process has exited, even if another process has the same
/// id now, or if the file is incomplete.
fn read(path: &Path) -> Option<(TreeConnect, Entered)> {
    let connect = TreeConnect::parse(path.file_name()?.to_str()?)?;
    let text = fs::read_to_string(path).ok()?;
    let (process_started_at, entered) = text.split_once(' ')?;
    let (share, unserved_at) = match entered.split_once('\n') {
        Some((share, directory)) => (share, Some(Directory::new(directory))),
        None => (entered, None),
    };
    let lives = match ProcStat::of(connect.process.into()) {
        Ok(stat) => stat.is_some_and(|stat| process_started_at.parse() == Ok(stat.started_at)),
        // If the state of the process is unknown, the share counts as in use.
        Err(_) => true,
    };
    lives.then(|| (connect, Entered { share: ShareName::new(share), unserved_at }))
}

#[cfg(test)]
mod tests {
    use std::process;

    use super::*;

    fn connect(process: u32, tree_id: u32) -> TreeConnect {
        TreeConnect { process, tree_id }
    }

    #[test]
    fn the_next_sidecar_finds_those_whose_processes_live() {
        let dir = tempfile::tempdir().unwrap();
        let (instance, share) = (Instance([7; 16]), ShareName::new("Data $1"));
        let mut before = TreeConnects::open(dir.path(), instance).unwrap();
        let directory = Directory::new("/srv/a b");
        before.insert(connect(process::id(), 0xff10), &share, Some(&directory)).unwrap();
        before.insert(connect(process::id(), 1), &ShareName::new("other"), None).unwrap();
        // No process has this id.
        before.insert(connect(0, 2), &share, None).unwrap();
        // The same tree connect again.
        before.insert(connect(process::id(), 1), &ShareName::new("other"), None).unwrap();
        assert_eq!(before.remove(&connect(process::id(), 1)), Some(ShareName::new("other")));
        assert!(!before.has(&ShareName::new("other")));

        let after = TreeConnects::open(dir.path(), instance).unwrap();
        assert_eq!(after.processes(), [process::id()].into());
        assert_eq!(after.of(process::id()), [share.clone()].into());
        let unserved_at = after.unserved_at(&connect(process::id(), 0xff10));
        assert_eq!(unserved_at, Some((share.clone(), directory)));
        assert!(after.has(&share) && !after.has(&ShareName::new("other")));
    }

    #[test]
    fn a_share_is_in_use_until_the_last_process_has_left() {
        let dir = tempfile::tempdir().unwrap();
        let (data, home) = (ShareName::new("data"), ShareName::new("home"));
        let mut connects = TreeConnects::open(dir.path(), Instance([7; 16])).unwrap();
        for (process, tree_id, share) in [(7, 1, &data), (7, 2, &home), (8, 1, &data)] {
            connects.insert(connect(process, tree_id), share, None).unwrap();
        }
        assert_eq!(connects.remove_all(7), [data.clone(), home.clone()].into());
        assert!(connects.has(&data) && !connects.has(&home));
        assert_eq!(connects.remove_all(8), [data.clone()].into());
        assert!(!connects.has(&data));
    }

    #[test]
    fn a_process_that_was_started_later_is_another_one() {
        let dir = tempfile::tempdir().unwrap();
        let instance = Instance([7; 16]);
        let before = TreeConnects::open(dir.path(), instance).unwrap();
        let file = before.dir.join(connect(process::id(), 1).to_string());
        fs::write(&file, "1 share").unwrap();
        assert_eq!(TreeConnects::open(dir.path(), instance).unwrap().processes(), BTreeSet::new());
        assert!(!file.exists());
    }

    #[test]
    fn another_instance_has_none() {
        let dir = tempfile::tempdir().unwrap();
        let share = ShareName::new("share");
        let mut before = TreeConnects::open(dir.path(), Instance([7; 16])).unwrap();
        before.insert(connect(process::id(), 1), &share, None).unwrap();
        assert!(!TreeConnects::open(dir.path(), Instance([8; 16])).unwrap().has(&share));
        assert!(!TreeConnects::open(dir.path(), Instance([7; 16])).unwrap().has(&share));
    }
}
