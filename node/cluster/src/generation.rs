//! Generations of a cluster: how a node serves without a quorum, and how the others learn of it.
//!
//! An administrator can force a node to serve alone. That node may have missed committed entries, for example
//! entries that break a lease, mark an open as dirty, or close an open. So it cannot trust any of its opens.
//! It discards its state and begins a new *generation*, which is a new log with this node as the only voter.
//! Raft terms and logs of different generations cannot be compared, so nodes in different generations refuse
//! each other's messages. When a node learns of a later generation, it self-fences its SMB service and
//! discards its state. It is then rebuilt like a node with a new disk.
//!
//! A node discards its state at the next start of its sidecar, so that none of the old state stays in memory.
//! This applies both to the node that was forced to serve alone and to the nodes that follow it into the new
//! generation.

use std::fs::{self, File};
use std::io;
use std::path::Path;

use proto::pb::raft::v1 as pb;
use serde::{Deserialize, Serialize};

use crate::config::{LimitsConfig, TimingConfig};

/// The file in the data directory that stores the cluster's current generation. It exists only after a node
/// has been forced to serve alone or restored from a backup.
pub(crate) const FILE: &str = "generation";

/// The files in the data directory that are deleted when the node enters a new generation. The other files
/// are kept, because they list the nodes and record what hooks have done.
const OF_A_GENERATION: [&str; 6] = ["log", "applied", "applied.next", "vote", "election", "differs"];

/// Identifies a generation of the cluster. If two nodes are in different generations, the generation that
/// compares greater wins. Unless a clock was wrong, that is the generation that began later. The default
/// value is the first generation.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Deserialize, Serialize)]
pub(crate) struct Generation {
    /// When the generation began, in ms since 1970.
    pub(crate) forced_at_ms: u64,
    /// The node that began this generation when it was forced to serve alone.
    pub(crate) forced_node: u64,
}

impl Generation {
    /// Returns a new generation, begun by `node` at the time `unix_ms`. The result compares greater than
    /// `self`, even if the clock has gone back.
    pub(crate) fn next(self, node: u64, unix_ms: u64) -> Self {
        Self { forced_at_ms: unix_ms.max(self.forced_at_ms.saturating_add(1)), forced_node: node }
    }
}

impl From<Option<pb::Generation>> for Generation {
    fn from(generation: Option<pb::Generation>) -> Self {
        let pb::Generation { forced_at_ms, forced_node } = generation.unwrap_or_default();
        Self { forced_at_ms, forced_node }
    }
}

impl From<Generation> for pb::Generation {
    fn from(Generation { forced_at_ms, forced_node }: Generation) -> Self {
        Self { forced_at_ms, forced_node }
    }
}

/// How a node enters a generation.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize, Serialize)]
pub(crate) enum Entry {
    /// The node begins a new log, as the only voter.
    Forced,
    /// The node waits to be rebuilt from the new generation.
    Follows,
}

/// The content of the `generation` file, which says to which generation the data directory belongs.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
pub(crate) struct StoredGeneration {
    /// How the node is to enter `generation`, or `None` once it has done so. While this is set, the sidecar
    /// discards its state every time it starts.
    pub(crate) pending: Option<Entry>,
    pub(crate) generation: Generation,
    /// The settings that this generation inherits from the previous one.
    pub(crate) timing: Option<TimingConfig>,
    pub(crate) limits: Option<LimitsConfig>,
    /// Stored as its [position](statedb::RemediationLimit::position).
    pub(crate) remediation: Option<u64>,
}

impl StoredGeneration {
    /// Reads the `generation` file. If the node has yet to enter that generation, also deletes the log and
    /// the other state of the previous generation.
    pub(crate) fn open(data_dir: &Path) -> io::Result<Self> {
        let stored: Self = match fs::read_to_string(data_dir.join(FILE)) {
            Ok(text) => toml::from_str(&text).map_err(io::Error::other)?,
            Err(error) if matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::NotADirectory) => {
                Self::default()
            }
            Err(error) => return Err(error),
        };
        if stored.pending.is_some() {
            for path in OF_A_GENERATION.map(|name| data_dir.join(name)) {
                if path.is_dir() {
                    fs::remove_dir_all(path)?;
                } else if path.exists() {
                    fs::remove_file(path)?;
                }
            }
            File::open(data_dir)?.sync_all()?;
        }
        Ok(stored)
    }

    /// Replaces the file atomically, and syncs it.
    pub(crate) fn save(&self, data_dir: &Path) -> io::Result<()> {
        replace_file(data_dir, FILE, toml::to_string(self).map_err(io::Error::other)?.as_bytes())
    }
}

/// Replaces a file of the data directory atomically, and syncs it.
///
/// # Errors
///
/// Fails if the file cannot be written.
pub fn replace_file(data_dir: &Path, name: &str, content: &[u8]) -> io::Result<()> {
    support::files::replace_as_only_writer(&data_dir.join(name), content)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_start_discards_the_state_until_the_generation_is_entered() {
        let dir = tempfile::tempdir().unwrap();
        let generation = Generation::default().next(2, 1000);
        let stored = StoredGeneration { generation, timing: Some(TimingConfig::default()), ..<_>::default() };
        for pending in [Some(Entry::Forced), Some(Entry::Follows), None] {
            let stored = StoredGeneration { pending, ..stored };
            stored.save(dir.path()).unwrap();
            fs::create_dir(dir.path().join("log")).unwrap();
            fs::write(dir.path().join("has-storage"), "").unwrap();
            assert_eq!(StoredGeneration::open(dir.path()).unwrap(), stored);
            assert_eq!(dir.path().join("log").exists(), pending.is_none());
            assert!(dir.path().join("has-storage").exists());
        }
    }

    #[test]
    fn the_later_decision_wins_and_a_wrong_clock_does_not_undo_a_known_one() {
        let first = Generation::default().next(3, 1000);
        assert!(Generation::default().next(1, 2000) > first);
        assert!(first.next(1, 0) > first);
        assert_ne!(Generation::default().next(1, 1000), first);
    }
}
