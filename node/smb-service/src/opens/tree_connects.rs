//! The tree connects of this node to protected shares.
//!
//! A restarted sidecar reads them from `smbXsrv_tcon_global.tdb`, or else from its [`Journal`]. It needs them
//! to find the share of a new open, and to avoid releasing shares that are in use.
//!
//! [`gate`] decides when a client may enter a share.

pub(crate) mod gate;
pub(crate) mod marks;

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::{fs, io};

use shim_protocol::Reply;
use statedb::ShareName;
use tracing::warn;

use crate::drop_one;
use crate::installation::SmbdSetup;
use crate::installation::host::TreeConnectRecord;
use crate::process::admission::descends_from;

/// The tree connects of one instance of the SMB service. Each takes about 50 bytes.
#[derive(Debug, Default)]
pub(crate) struct TreeConnects {
    shares: BTreeMap<TreeConnect, ShareName>,
    /// The number of tree connects to each share. Shares without tree connects have no entry.
    numbers: BTreeMap<ShareName, usize>,
    /// The processes that use a share with `relaxed` durability. An entry stays until the process has left
    /// the share. The value is the process's first `relaxed` tree connect to the share. Only that one gets a
    /// file in the `Journal`, so that a client cannot fill the run directory by repeating tree connects.
    relaxed: BTreeMap<(u32, ShareName), TreeConnect>,
    /// The tree connects to unprotected shares that reach the files of a protected share. In `shares`, each
    /// of them counts as a tree connect to that protected share.
    unprotected: BTreeSet<TreeConnect>,
}

/// A tree connect, identified by its process and its TreeId.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct TreeConnect {
    /// The process of `smbd`.
    pub process: u32,
    /// The TreeId, which is the key of the tree connect's record in Samba.
    pub tree_id: u32,
}

impl TreeConnects {
    /// Reads the current tree connects from Samba's database. `main_process` identifies the `smbd` whose tree
    /// connects are read. `served` holds the shares that this `smbd` serves according to the cluster. This
    /// call blocks.
    ///
    /// # Errors
    ///
    /// If the database cannot be read.
    pub(crate) fn read(
        smbd: &SmbdSetup,
        main_process: u32,
        served: &BTreeSet<ShareName>,
    ) -> anyhow::Result<Self> {
        let mut this = match Journal::of(smbd) {
            Some(journal) => journal.read(main_process, served)?,
            None => Self::from_records(smbd, main_process, served)?,
        };
        for (connect, share) in Journal::of_unprotected(smbd).read(main_process, &BTreeSet::new())?.shares {
            this.insert(connect, &share);
            this.unprotected.insert(connect);
        }
        let relaxed = Journal::of_relaxed(smbd);
        let entries = relaxed.entries().unwrap_or_else(|error| {
            warn!(%error, path = %relaxed.0.display(), "cannot read which tree connects are relaxed; all count as relaxed until their clients have left");
            this.shares.clone()
        });
        for (connect, share) in entries {
            let share = this.share_of(&connect).cloned().unwrap_or(share);
            if this.has_entered(connect.process, &share) {
                this.relaxed.insert((connect.process, share), connect);
            } else {
                relaxed.remove(connect);
            }
        }
        Ok(this)
    }

    fn from_records(
        smbd: &SmbdSetup,
        main_process: u32,
        served: &BTreeSet<ShareName>,
    ) -> anyhow::Result<Self> {
        let mut this = Self::default();
        let mut lives = BTreeMap::new();
        let mut is_protected = BTreeMap::new();
        let records = smbd.host.tree_connects(&smbd.topology.location(), smbd.layout()?)?;
        for TreeConnectRecord { process, tree_id, share } in records {
            let share = ShareName::new(&share);
            let protects =
                |share: &ShareName| served.contains(share) || !smbd.shares.may_be_unprotected(share);
            if *lives.entry(process).or_insert_with(|| smbd.host.descends_from(process, main_process))
                && *is_protected.entry(share.clone()).or_insert_with_key(protects)
            {
                this.insert(TreeConnect { process, tree_id }, &share);
            }
        }
        Ok(this)
    }

    /// Adds or changes a tree connect.
    pub(crate) fn insert(&mut self, connect: TreeConnect, share: &ShareName) {
        self.remove(&connect);
        // Reuse the stored share name if there is one, so that all tree connects to a share use the same
        // allocation.
        let share = self.numbers.get_key_value(share).map_or(share, |(known, _)| known).clone();
        *self.numbers.entry(share.clone()).or_default() += 1;
        self.shares.insert(connect, share);
    }

    /// Removes a tree connect, and returns its share.
    pub(crate) fn remove(&mut self, connect: &TreeConnect) -> Option<ShareName> {
        let share = self.shares.remove(connect)?;
        drop_one(&mut self.numbers, &share);
        Some(share)
    }

    /// Removes the tree connects of a process, and returns their shares.
    pub(crate) fn remove_all(&mut self, process: u32) -> BTreeSet<ShareName> {
        let connects: Vec<_> = self.of_process(process).map(|(connect, _)| *connect).collect();
        connects.iter().filter_map(|connect| self.remove(connect)).collect()
    }

    /// The share of a tree connect; `None` if it was not accepted here.
    pub(crate) fn share_of(&self, connect: &TreeConnect) -> Option<&ShareName> {
        self.shares.get(connect)
    }

    /// Records that a tree connect uses `relaxed` durability. If this cannot be recorded, the tree connect
    /// has to stay `strict`, because `holdfast status` assumes that every unrecorded tree connect is
    /// `strict`.
    pub(crate) fn note_relaxed(&mut self, connect: TreeConnect, smbd: &SmbdSetup) -> Reply {
        let Some(share) = self.share_of(&connect) else { return Reply::SyncEachChange };
        let key = (connect.process, share.clone());
        if self.relaxed.contains_key(&key) {
            return Reply::Proceed;
        }
        let journal = Journal::of_relaxed(smbd);
        if let Err(error) = journal.add(connect, share) {
            journal.remove(connect);
            warn!(%share, %error, run_dir = %smbd.run_dir.display(), "a tree connect is strict instead of relaxed: cannot record it in the run directory");
            return Reply::SyncEachChange;
        }
        self.relaxed.insert(key, connect);
        Reply::Proceed
    }

    /// Records that a tree connect to an unprotected share is about to count as one to `protected`. Returns
    /// false if a restarted sidecar would not know that.
    pub(crate) fn note_unprotected(
        &mut self,
        connect: TreeConnect,
        protected: &ShareName,
        smbd: &SmbdSetup,
    ) -> bool {
        self.unprotected.insert(connect);
        let added = Journal::of_unprotected(smbd).add(connect, protected);
        added.inspect_err(|error| warn!(%error, run_dir = %smbd.run_dir.display(), "refusing a tree connect: cannot record it in the run directory")).is_ok()
    }

    /// Undoes [`Self::note_unprotected`] for the tree connects that have ended.
    fn forget_unprotected(&mut self, has_ended: impl Fn(&TreeConnect) -> bool, smbd: &SmbdSetup) {
        for connect in self.unprotected.extract_if(.., has_ended) {
            Journal::of_unprotected(smbd).remove(connect);
        }
    }

    /// Whether a process uses a share in `relaxed` mode.
    pub(crate) fn is_relaxed(&self, process: u32, share: &ShareName) -> bool {
        self.relaxed.contains_key(&(process, share.clone()))
    }

    /// Undoes [`Self::note_relaxed`] for `process` and `share`, once that process has no tree connect to that
    /// share left.
    fn forget_relaxed(&mut self, process: u32, share: &ShareName, smbd: &SmbdSetup) {
        let key = (process, share.clone());
        if let Some(&first) = self.relaxed.get(&key)
            && !self.has_entered(process, share)
        {
            self.relaxed.remove(&key);
            Journal::of_relaxed(smbd).remove(first);
        }
    }

    /// The shares that have `relaxed` tree connects.
    pub(crate) fn relaxed_shares(&self) -> BTreeSet<ShareName> {
        self.relaxed.keys().map(|(_, share)| share.clone()).collect()
    }

    /// The processes that have `relaxed` tree connects.
    pub(crate) fn relaxed_processes(&self) -> BTreeSet<u32> {
        self.relaxed.keys().map(|(process, _)| *process).collect()
    }

    fn has_entered(&self, process: u32, share: &ShareName) -> bool {
        self.of_process(process).any(|(_, entered)| entered == share)
    }

    /// The shares that have tree connects.
    pub(crate) fn entered(&self) -> impl Iterator<Item = &ShareName> {
        self.numbers.keys()
    }

    /// Whether a share has tree connects.
    pub(crate) fn has(&self, share: &ShareName) -> bool {
        self.numbers.contains_key(share)
    }

    /// The shares that a process has entered.
    pub(crate) fn of(&self, process: u32) -> BTreeSet<ShareName> {
        self.of_process(process).map(|(_, share)| share.clone()).collect()
    }

    fn of_process(&self, process: u32) -> impl Iterator<Item = (&TreeConnect, &ShareName)> {
        let [first, last] = [u32::MIN, u32::MAX].map(|tree_id| TreeConnect { process, tree_id });
        self.shares.range(first..=last)
    }

    /// The ids of the tree connects of each process.
    pub(crate) fn ids(&self) -> BTreeMap<u32, Vec<u32>> {
        let mut ids = BTreeMap::<_, Vec<_>>::new();
        self.shares.keys().for_each(|connect| ids.entry(connect.process).or_default().push(connect.tree_id));
        ids
    }

    /// The processes that have tree connects to a share.
    pub(crate) fn processes_in(&self, share: &ShareName) -> BTreeSet<u32> {
        self.shares.iter().filter(|(_, it)| *it == share).map(|(connect, _)| connect.process).collect()
    }

    /// The processes that have tree connects.
    pub(crate) fn processes(&self) -> BTreeSet<u32> {
        self.shares.keys().map(|connect| connect.process).collect()
    }
}

/// Saves information about tree connects that a restarted sidecar could not read from Samba's records. A
/// journal is a subdirectory of the run directory. Each tree connect has a file named `PROCESS.TREE_ID`,
/// which contains the name of its share.
#[derive(Debug)]
pub(crate) struct Journal(PathBuf);

impl Journal {
    /// Returns the journal of all tree connects, or `None` if the sidecar can read the tree connects from
    /// Samba's records. The journal is needed only if the record layout of this Samba version is unknown.
    pub(crate) fn of(smbd: &SmbdSetup) -> Option<Self> {
        smbd.layout()
            .is_err()
            .then(|| Self(smbd.run_dir.join(shim_protocol::PRIVATE_DIR).join("tree_connects")))
    }

    /// Returns the journal of `relaxed` tree connects, which has one entry per process and share.
    pub(crate) fn of_relaxed(smbd: &SmbdSetup) -> Self {
        Self(smbd.run_dir.join(shim_protocol::PRIVATE_DIR).join("relaxed"))
    }

    /// Returns the journal of the unprotected tree connects that count as those of a protected share.
    pub(crate) fn of_unprotected(smbd: &SmbdSetup) -> Self {
        Self(smbd.run_dir.join(shim_protocol::PRIVATE_DIR).join("unprotected"))
    }

    /// Empties the journal, to discard the tree connects of an earlier `smbd`.
    pub(crate) fn clear(&self) {
        let _ = fs::remove_dir_all(&self.0);
    }

    fn add(&self, connect: TreeConnect, share: &ShareName) -> io::Result<()> {
        fs::create_dir_all(&self.0)?;
        fs::write(self.path_of(connect), share.as_str())
    }

    /// Removes the file of a tree connect. A failure is harmless, because a leftover file is ignored once its
    /// process has exited.
    fn remove(&self, connect: TreeConnect) {
        let _ = fs::remove_file(self.path_of(connect));
    }

    fn path_of(&self, connect: TreeConnect) -> PathBuf {
        self.0.join(format!("{}.{}", connect.process, connect.tree_id))
    }

    /// Reads the tree connects of live processes from the journal. If the journal's directory is missing and
    /// `served` is not empty, this fails. A served share may have clients, and without the journal the
    /// sidecar would not know about them.
    fn read(&self, main_process: u32, served: &BTreeSet<ShareName>) -> io::Result<TreeConnects> {
        if !served.is_empty() {
            fs::read_dir(&self.0)?;
        }
        let mut connects = TreeConnects::default();
        for (connect, share) in self.entries()? {
            match descends_from(connect.process, main_process) {
                true => connects.insert(connect, &share),
                false => self.remove(connect),
            }
        }
        Ok(connects)
    }

    /// The tree connects with their shares, including those that ended while no sidecar was running. This
    /// call blocks.
    ///
    /// # Errors
    ///
    /// If the directory exists, but cannot be read.
    pub(crate) fn entries(&self) -> io::Result<BTreeMap<TreeConnect, ShareName>> {
        let named = |name: &str| {
            let (process, tree_id) = name.split_once('.')?;
            Some(TreeConnect { process: process.parse().ok()?, tree_id: tree_id.parse().ok()? })
        };
        let mut entries = BTreeMap::new();
        if self.0.is_dir() {
            for file in fs::read_dir(&self.0)? {
                let Some(connect) = file?.file_name().to_str().and_then(named) else { continue };
                entries.insert(connect, ShareName::new(&fs::read_to_string(self.path_of(connect))?));
            }
        }
        Ok(entries)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_share_is_in_use_until_the_last_process_has_left() {
        let data = ShareName::new("data");
        let home = ShareName::new("home");
        let mut connects = TreeConnects::default();
        // The last tree connect is a retry of the one before it.
        for (process, tree_id, share) in [(7, 1, &data), (7, 2, &home), (8, 1, &data), (8, 1, &data)] {
            connects.insert(TreeConnect { process, tree_id }, share);
        }
        assert_eq!(connects.remove_all(7), [data.clone(), home.clone()].into());
        assert!(connects.has(&data) && !connects.has(&home));
        assert_eq!(connects.remove_all(8), [data.clone()].into());
        assert!(!connects.has(&data));
    }
}
