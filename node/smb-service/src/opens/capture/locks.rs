//! Replicates byte-range locks. `smbd` stores all of a file's locks whenever one lock changes, and a database
//! file may have thousands of locks. Only the differences are therefore sent to the cluster.
//!
//! The locks of a LOCK request and its lock sequence are one log entry. After a failover, Samba therefore
//! carries out a replayed LOCK if and only if its locks did not come back (MS-SMB2 3.3.5.14).

use std::collections::BTreeSet;

use samba::records::BrlockEntry;
use statedb::{DurableFileId, FileKey, LocksChange, Outcome, Rejection, Request};
use support::error_chain::chain;
use tracing::debug;

use crate::opens::local_opens::LocalOpens;
use crate::process::refused::Refused;

/// Reports the byte-range locks that smbd is about to release and to take. If `is_first_request` is set, the
/// process may be retrying a request that was already committed before this sidecar restarted. In that case,
/// the report leaves out the locks that the cluster already knows.
pub(crate) async fn locks_changed(
    opens: &LocalOpens,
    file: FileKey,
    released: &[u8],
    taken: &[u8],
    is_first_request: bool,
) -> Result<(), Refused> {
    let layout = opens.smbd.layout()?;
    let decode = |locks| BrlockEntry::decode_all(layout, locks);
    let released = decode(released)?;
    let taken = decode(taken)?;
    let _in_order = opens.lock_file(file).await;
    let ids: BTreeSet<_> = released.iter().chain(&taken).map(|lock| DurableFileId(lock.smblctx)).collect();
    for open in ids {
        let released = BrlockEntry::ranges_of(open, &released);
        let taken = BrlockEntry::ranges_of(open, &taken);
        report_locks(opens, LocksChange::between(open, released, taken), is_first_request).await?;
    }
    Ok(())
}

/// Reports the result of a LOCK request. The arguments are as for [`locks_changed`].
pub(super) async fn locked(
    opens: &LocalOpens,
    open: DurableFileId,
    released: &[u8],
    taken: &[u8],
    sequences: [u8; 64],
    is_first_request: bool,
) -> Result<(), Refused> {
    let layout = opens.smbd.layout()?;
    let ranges = |locks| BrlockEntry::decode_all(layout, locks).map(|all| BrlockEntry::ranges_of(open, &all));
    let mut change = LocksChange::between(open, ranges(released)?, ranges(taken)?);
    let Some((local, _in_order)) = opens.lock_open(open).await else { return Ok(()) };
    change.lock_sequence_array = Some(sequences).filter(|new| local.description.lock_sequence_array != new);
    report_locks(opens, change, is_first_request).await
}

/// Reports a change of an open's locks. If that is not possible, only this open loses its protection.
async fn report_locks(
    opens: &LocalOpens,
    mut change: LocksChange,
    is_first_request: bool,
) -> Result<(), Refused> {
    let open = change.open;
    if is_first_request && let Some(local) = opens.index().get(open) {
        change = change.without_known(&local.description.byte_range_locks);
    }
    // Skip the commit if this node does not track the open, or if the locked ranges are unchanged. They are
    // unchanged when the locks have only moved to another process or tree connect.
    if change.is_empty() || opens.index().get(open).is_none() {
        return Ok(());
    }
    let refused = match opens.propose(Request::Update(change.clone().into())).await {
        Ok((_, Outcome::Updated)) => {
            debug!(durable_file_id = %open, ?change, "reported changed byte-range locks");
            opens.index().change_locks(&change);
            return Ok(());
        }
        Ok((_, Outcome::Rejected(Rejection::OpenNotFound(_) | Rejection::NotOwner { .. }))) => {
            opens.index().remove(open);
            return Ok(());
        }
        Ok((_, outcome)) => Refused::Rejected(outcome),
        Err(error) => error.into(),
    };
    let Some(reason) = refused.cannot_protect() else { return Err(refused) };
    let cause = chain(&refused).to_string();
    Ok(opens.unprotect(vec![(open, reason, cause)]).await?)
}
