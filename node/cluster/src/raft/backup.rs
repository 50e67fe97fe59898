//! The part of the data directory that belongs in a backup: the membership and the settings.
//!
//! A node that is restored from these files has no log, but it knows the id of its cluster, so it never forms
//! a new cluster. It does not vote until a leader has rebuilt it. If all nodes are lost, an administrator
//! forces one restored node to serve alone. That starts a new generation of the cluster (a new history of the
//! log), which inherits the settings from the backup.
//!
//! The files contain neither a log position nor a generation. So they cannot override the state of a running
//! cluster.

use std::collections::BTreeMap;
use std::path::Path;

use anyhow::{Context, ensure};

use super::forced_quorum::inherited_settings;
use super::state_machine::AppliedState;
use crate::generation::{self, Generation, StoredGeneration};
use crate::known_members;
use crate::members::Members;

/// The contents of files in the data directory, by their names.
pub type Files = BTreeMap<String, Vec<u8>>;

/// Builds the backup files from the state of a running node.
///
/// # Errors
///
/// Fails if the node has not received the state of a cluster yet.
pub(super) fn of_running_node(applied: &AppliedState, members: &Members) -> anyhow::Result<Files> {
    let settings = inherited_settings(applied).context("this node has no settings yet")?;
    let mut files = of_members(members)?;
    files.insert(generation::FILE.to_owned(), toml::to_string(&settings)?.into());
    Ok(files)
}

/// Builds the backup files by reading the data directory directly. Use this when the node's sidecar does not
/// respond. The result does not include the settings.
///
/// # Errors
///
/// Fails if the directory does not say to which cluster it belongs.
pub fn of_directory(data_dir: &Path) -> anyhow::Result<Files> {
    let members = known_members::load(data_dir, Generation::default());
    of_members(&members.with_context(|| format!("{} has no readable membership", data_dir.display()))?)
}

fn of_members(members: &Members) -> anyhow::Result<Files> {
    ensure!(members.cluster_id != 0, "the cluster is not formed yet");
    let members = Members { position: None, ..members.clone() };
    Ok([(known_members::FILE.to_owned(), known_members::encode(&members, Generation::default()))].into())
}

/// Checks the files of a backup, and returns the id of their cluster.
///
/// # Errors
///
/// Fails if restoring these files would allow a node to form a cluster, to vote, or to serve alone.
pub fn check(mut files: Files) -> anyhow::Result<u64> {
    let members = files.remove(known_members::FILE).unwrap_or_default();
    let members = known_members::decode(&members, Generation::default());
    let members = members.filter(|members| members.cluster_id != 0 && members.position.is_none());
    let members = members.context("its membership is missing or invalid")?;
    if let Some(settings) = files.remove(generation::FILE) {
        let stored: StoredGeneration = toml::from_slice(&settings).context("its settings are invalid")?;
        ensure!(
            stored.pending.is_none() && stored.generation == Generation::default(),
            "it would force a quorum"
        );
        let mut problems = Vec::new();
        stored.timing.unwrap_or_default().problems(&mut problems);
        stored.limits.unwrap_or_default().problems(&mut problems);
        ensure!(problems.is_empty(), "its settings are invalid: {}", problems.join("; "));
    }
    ensure!(files.is_empty(), "it has {:?} in the data directory", files.keys());
    Ok(members.cluster_id)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::Peer;
    use crate::generation::Entry;

    #[test]
    fn a_backup_that_could_begin_another_cluster_is_refused() {
        let members = |id| Members::of_file(id, &[Peer::unnamed(1, "files1:7400".to_owned())]);
        let sound = of_members(&members(7)).unwrap();
        assert_eq!(check(sound.clone()).unwrap(), 7);
        let forced = StoredGeneration { pending: Some(Entry::Forced), ..<_>::default() };
        for (name, content, why) in [
            (known_members::FILE, Vec::new(), "membership"),
            (known_members::FILE, known_members::encode(&members(0), Generation::default()), "membership"),
            (generation::FILE, toml::to_string(&forced).unwrap().into(), "force a quorum"),
            ("vote", Vec::new(), "vote"),
        ] {
            let mut files = sound.clone();
            files.insert(name.to_owned(), content);
            assert!(check(files).unwrap_err().to_string().contains(why), "{why}");
        }
    }
}
