//! What this node has seen of the other hosts' fences.
//!
//! An agent succeeds if its target is off already, so its success proves nothing about a target that is not
//! the host's. That can be told only while the host runs. The result is kept on disk, because a machine may
//! have to be fenced right after a power cut of the whole site.

use std::fs;
use std::path::{Path, PathBuf};

use derive_more::Display;
use support::{files, os};
use tracing::warn;

use super::program::Agent;

#[derive(Clone, Copy, Debug, PartialEq, Display)]
pub(super) enum Sighting {
    /// The target was on.
    On,
    /// The target was off while the host ran.
    Off,
    /// The file of another host named the same target.
    Shared,
    /// The agent has switched the target off, and the host went on running.
    Missed,
}

/// The file with the last [`Sighting`] of one agent. It is void once the agent's options change.
pub(super) struct Record {
    pub(super) path: PathBuf,
    digest: String,
}

impl Record {
    pub(super) fn of(data_dir: &Path, host: &str, agent: &Agent) -> Self {
        let digest = crc32fast::hash(format!("{}\n{}", agent.program, agent.input("")).as_bytes());
        Self { path: data_dir.join(format!("fence-{host}-{}", agent.position)), digest: format!("{digest} ") }
    }

    pub(super) async fn get(&self) -> Option<Sighting> {
        let path = self.path.clone();
        let text = os::run_blocking(move || fs::read_to_string(path)).await.ok()?;
        let all = [Sighting::On, Sighting::Off, Sighting::Shared, Sighting::Missed];
        all.into_iter().find(|sighting| text == format!("{}{sighting}", self.digest))
    }

    pub(super) async fn set(&self, sighting: Sighting) {
        // A check that ran during the fence must not undo what the fence has found.
        if self.get().await.is_some_and(|known| known == sighting || known == Sighting::Missed) {
            return;
        }
        let (path, text) = (self.path.clone(), format!("{}{sighting}", self.digest));
        // Without a record, a fence counts only if its target is on. An outdated one would be believed.
        let replace =
            move || files::replace(&path, text.as_bytes(), 0o600).inspect_err(|_| _ = fs::remove_file(&path));
        if let Err(error) = os::run_blocking(replace).await {
            warn!(file = %self.path.display(), %error, "cannot record the result of a fence's check, so the fence counts only if it finds its target on; check the disk of the data directory");
        }
    }
}
