//! Changes of files, which `smbd` announces and reports ([`statedb::FileState`]). The sidecar passes them on,
//! and never looks at a file itself.

use std::time::Instant;

use statedb::{FileChanging, FileSynced, Outcome, Request};

use crate::opens::local_opens::LocalOpens;
use crate::process::refused::Refused;

impl LocalOpens {
    /// Reports changes that a process is about to make. Returns false if the cluster does not record the
    /// announcement. The process then syncs each change before it acknowledges the change.
    pub(crate) async fn file_changing(&self, report: FileChanging) -> Result<bool, Refused> {
        // The shared page has false positives.
        if !self.key_filter.has_file(report.file) {
            return Ok(true);
        }
        for id in &report.opens {
            self.index().set_announced(*id, Some((report.until_ns, Some(Instant::now()))));
        }
        let (_, outcome) = self.proposer.propose(Request::FileChanging(report)).await?;
        Ok(outcome == Outcome::Updated)
    }

    /// Renews the announcements of one process, or of all, that no report has followed.
    pub(crate) async fn renew_announcements(&self, process: Option<u32>) {
        let renewed = self.index().last_announced(process).into_iter().map(|(id, file, until_ns)| {
            Request::FileChanging(FileChanging {
                file,
                opens: vec![id],
                until_ns,
                changes_data: false,
                is_dirty: false,
            })
        });
        // Without a renewal, a reclaim may be refused, which is safe.
        let _ = self.proposer.propose_all(renewed.collect()).await;
    }

    /// Reports that the changes of a process are on stable storage.
    pub(crate) async fn file_synced(&self, report: FileSynced) -> Result<(), Refused> {
        report.opens.iter().for_each(|id| self.index().set_announced(*id, None));
        self.proposer.propose(Request::FileSynced(report)).await?;
        Ok(())
    }
}
