//! Forwards two kinds of message from `smbd` to the cluster: announcements that a file is about to change,
//! and reports that the changes are synced ([`statedb::FileState`]). The sidecar never accesses the files
//! itself.
//!
//! The sidecar holds its lock for the file until the request is committed. Otherwise, if a process is killed,
//! its last request could be committed after the client has reclaimed the open. That request would then
//! wrongly mark the open as dirty or clean.

use std::time::Instant;

use shim_protocol::Reply;
use statedb::{FileChanging, FileSynced, Outcome, Request};

use crate::opens::local_opens::LocalOpens;
use crate::process::refused::Refused;

/// Reports changes that a process is about to make.
pub(crate) async fn file_changing(opens: &LocalOpens, report: FileChanging) -> Result<Reply, Refused> {
    // Nothing has to be committed if the file has no protected opens. The shim can still ask about such a
    // file, because the filter that it checks in the shared page has false positives.
    if !opens.key_filter.has_file(report.file) {
        return Ok(Reply::Proceed);
    }
    let arrived_at = Instant::now();
    let _in_order = opens.lock_file(report.file).await;
    for id in &report.opens {
        opens.index().set_announced(*id, Some((report.until_ns, Some(arrived_at))));
    }
    let (_, outcome) = opens.proposer.propose(Request::FileChanging(report)).await?;
    Ok(if outcome == Outcome::Updated { Reply::Proceed } else { Reply::SyncEachChange })
}

/// Extends the announcements of file changes that `smbd` has not yet reported as synced. An announcement
/// tells the cluster until when a file may change. If `process` is given, only the announcements of that
/// process are extended. Otherwise those of all processes are.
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
    // Errors are safe to ignore. At worst, a missing renewal causes a reclaim to be refused.
    let _ = opens.proposer.propose_all(renewed.collect()).await;
}

/// Reports that the changes of a process are on stable storage.
pub(crate) async fn file_synced(opens: &LocalOpens, report: FileSynced) -> Result<(), Refused> {
    let _in_order = opens.lock_file(report.file).await;
    report.opens.iter().for_each(|id| opens.index().set_announced(*id, None));
    opens.proposer.propose(Request::FileSynced(report)).await?;
    Ok(())
}
