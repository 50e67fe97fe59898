//! Changes of files, which `smbd` announces and reports ([`statedb::FileState`]). The sidecar passes them on,
//! and never looks at a file itself.
//!
//! The file stays locked until the commit. Otherwise the last request of a killed process could be committed
//! after the reclaim of its open, and make that open dirty or clean.

use std::time::Instant;

use statedb::{FileChanging, FileSynced, Outcome, Request};

use crate::opens::local_opens::LocalOpens;
use crate::process::refused::Refused;

/// Reports changes that a process is about to make. Returns false if the cluster does not record the
/// announcement. The process then syncs each change before it acknowledges the change.
pub(crate) async fn file_changing(opens: &LocalOpens, report: FileChanging) -> Result<bool, Refused> {
    // The shared page has false positives.
    if !opens.key_filter.has_file(report.file) {
        return Ok(true);
    }
    let arrived_at = Instant::now();
    let _in_order = opens.lock_file(report.file).await;
    for id in &report.opens {
        opens.index().set_announced(*id, Some((report.until_ns, Some(arrived_at))));
    }
    let (_, outcome) = opens.proposer.propose(Request::FileChanging(report)).await?;
    Ok(outcome == Outcome::Updated)
}

/// Renews the announcements of one process, or of all, that no report has followed.
pub(crate) async fn renew_announcements(opens: &LocalOpens, process: Option<u32>) {
    let renewed = opens.index().last_announced(process).into_iter().map(|(id, file, until_ns)| {
        Request::FileChanging(FileChanging {
            file,
            opens: vec![id],
            until_ns,
            changes_data: false,
            is_dirty: false,
        })
    });
    // Without a renewal, a reclaim may be refused, which is safe.
    let _ = opens.proposer.propose_all(renewed.collect()).await;
}

/// Reports that the changes of a process are on stable storage.
pub(crate) async fn file_synced(opens: &LocalOpens, report: FileSynced) -> Result<(), Refused> {
    let _in_order = opens.lock_file(report.file).await;
    report.opens.iter().for_each(|id| opens.index().set_announced(*id, None));
    opens.proposer.propose(Request::FileSynced(report)).await?;
    Ok(())
}
