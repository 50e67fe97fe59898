//! Changes of files, which `smbd` announces and reports ([`statedb::FileState`]). The sidecar passes them on,
//! and never looks at a file itself.

use statedb::{FileChanging, FileSynced, Outcome, Request};

use super::super::local_opens::LocalOpens;
use super::super::refused::Refused;

impl LocalOpens {
    /// Reports changes that a process is about to make. Returns false if the cluster does not record the
    /// announcement. The process then syncs each change before it acknowledges the change.
    pub(crate) async fn file_changing(&self, report: FileChanging) -> Result<bool, Refused> {
        // The shared page has false positives.
        if !self.key_filter.has_file(report.file) {
            return Ok(true);
        }
        let (_, outcome) = self.proposer.propose(Request::FileChanging(report)).await?;
        Ok(outcome == Outcome::Updated)
    }

    /// Reports that the changes of a process are on stable storage.
    pub(crate) async fn file_synced(&self, report: FileSynced) -> Result<(), Refused> {
        self.proposer.propose(Request::FileSynced(report)).await?;
        Ok(())
    }
}
