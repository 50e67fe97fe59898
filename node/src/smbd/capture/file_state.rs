//! Changes of files, which `smbd` announces and reports ([`statedb::FileState`]). The sidecar passes them on,
//! and never looks at a file itself.

use statedb::{ClusterVersion, FileChanging, FileStamp, FileState, FileSynced, Outcome, Request};

use super::super::local_opens::LocalOpens;
use super::super::refused::Refused;

impl LocalOpens {
    /// Whether the cluster records the states of files. It does not while a node has an older release.
    #[must_use]
    pub fn knows_file_states(&self) -> bool {
        self.proposer.cluster_has(ClusterVersion::KNOWS_FILE_STATES)
    }

    /// Reports changes that a process is about to make. False if the cluster cannot record them: the process
    /// then syncs them before it acknowledges them.
    pub async fn file_changing(&self, report: FileChanging) -> Result<bool, Refused> {
        if !self.knows_file_states() {
            return Ok(false);
        }
        // The shared page may be wrong about a file.
        if !self.key_filter.has_file(report.file) {
            return Ok(true);
        }
        let (is_dirty, request) = (report.is_dirty, Request::FileChanging(report));
        let (_, outcome) = match is_dirty {
            // A power cut of all nodes takes the changes. It must not take this entry, too.
            true => self.proposer.propose_synced(request).await?,
            false => self.proposer.propose(request).await?,
        };
        Ok(outcome == Outcome::Updated)
    }

    /// Reports that the changes of a process are on stable storage.
    pub async fn file_synced(&self, report: FileSynced) -> Result<(), Refused> {
        if self.knows_file_states() {
            self.proposer.propose(Request::FileSynced(report)).await?;
        }
        Ok(())
    }
}

/// A state of a file that `smbd` has reported.
pub(in crate::smbd) fn stamp_of(
    frame::FileStamp { size, write_time_ns, change_time_ns }: frame::FileStamp,
) -> FileStamp {
    FileStamp { size, write_time_ns, change_time_ns }
}

/// The state with which `smbd` has granted an open.
pub(in crate::smbd) fn from_smbd(state: frame::FileState) -> FileState {
    let frame::FileState { synced, changing_until_ns, is_dirty, root_device } = state;
    FileState { synced: stamp_of(synced), changing_until_ns, is_dirty, is_stale: false, root_device }
}

/// The state with which `smbd` compares a file. An open from before the cluster knew states has none. Then
/// all changes count as its own that were made until `lost_at_ns`, a time of day.
pub(in crate::smbd) fn for_smbd(state: Option<FileState>, lost_at_ns: i64) -> frame::FileState {
    let state = state.unwrap_or(FileState { changing_until_ns: lost_at_ns, ..FileState::default() });
    let FileStamp { size, write_time_ns, change_time_ns } = state.synced;
    frame::FileState {
        synced: frame::FileStamp { size, write_time_ns, change_time_ns },
        changing_until_ns: state.changing_until_ns,
        is_dirty: state.is_dirty,
        root_device: state.root_device,
    }
}
