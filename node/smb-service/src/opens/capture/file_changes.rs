//! Forwards two kinds of message from `smbd` to the cluster: announcements that a file is about to change,
//! and reports that the changes are synced ([`statedb::FileState`]). The sidecar never accesses the files
//! itself.
//!
//! The sidecar holds its lock for the file until the request is committed. Otherwise, if a process is killed,
//! its last request could be committed after the client has reclaimed the open. That request would then
//! wrongly mark the open as dirty or clean.

use shim_protocol::Reply;
use statedb::{FileChanging, FileSynced, Outcome, Request};

use crate::opens::local_opens::LocalOpens;
use crate::process::refused::Refused;

/// Reports changes that a process is about to make. See [`shim_protocol::Request::Changing`].
pub(crate) async fn file_changing(
    opens: &LocalOpens,
    report: FileChanging,
    is_repeated: bool,
) -> Result<Reply, Refused> {
    // Nothing has to be committed if the file has no protected opens. The shim can still ask about such a
    // file, because the filter that it checks in the shared page has false positives.
    if !opens.key_filter.has_file(report.file)
        || (is_repeated && opens.replica.read(|state| state.reflects(opens.proposer.owner(), &report)))
    {
        return Ok(Reply::Proceed);
    }
    let _in_order = opens.lock_file(report.file).await;
    let (_, outcome) = opens.proposer.propose(Request::FileChanging(report)).await?;
    Ok(if outcome == Outcome::Updated { Reply::Proceed } else { Reply::SyncEachChange })
}

/// Reports that the changes of a process are on stable storage.
pub(crate) async fn file_synced(opens: &LocalOpens, report: FileSynced) -> Result<(), Refused> {
    let _in_order = opens.lock_file(report.file).await;
    opens.proposer.propose(Request::FileSynced(report)).await?;
    Ok(())
}
