//! Byte-range locks. smbd stores all locks of a file when one changes, and a database file may have thousands
//! of them. So only the changes are reported to the cluster.

use std::collections::BTreeSet;

use samba::records::{BrlockEntry, SharedRecord};
use statedb::{DurableFileId, FileKey, LocksChange, Outcome, Rejection, Request};
use support::error_chain::chain;
use tracing::debug;

use crate::opens::local_opens::LocalOpens;
use crate::process::refused::Refused;

impl LocalOpens {
    /// Reports the byte-range locks that smbd is about to release and to take. If `is_first_request` is set,
    /// the process may be retrying a request that an earlier run of this sidecar has committed. Then the
    /// locks that the cluster already knows are left out.
    pub(crate) async fn locks_changed(
        &self,
        file: FileKey,
        released: &[u8],
        taken: &[u8],
        is_first_request: bool,
    ) -> Result<(), Refused> {
        let layout = self.smbd.layout()?;
        let decode = |locks| BrlockEntry::decode_all(layout, locks);
        let (released, taken) = (decode(released)?, decode(taken)?);
        let _in_order = self.lock_file(file).await;
        let opens: BTreeSet<_> =
            released.iter().chain(&taken).map(|lock| DurableFileId(lock.smblctx)).collect();
        for open in opens {
            let [released, taken] = [&released, &taken].map(|locks| BrlockEntry::ranges_of(open, locks));
            let mut change = LocksChange::between(open, released, taken);
            if is_first_request && let Some(local) = self.index().get(open) {
                change = change.without_known(&local.description.byte_range_locks);
            }
            self.report_locks(change).await?;
        }
        Ok(())
    }

    /// Reports the byte-range locks of a file under CTDB, where smbd sends the whole record that it is about
    /// to store.
    pub(super) async fn locks_stored(&self, file: FileKey, value: Option<&[u8]>) -> Result<(), Refused> {
        let _in_order = self.lock_file(file).await;
        let opens: Vec<_> = self.index().sharing(SharedRecord::Locks(file)).cloned().collect();
        if opens.is_empty() {
            return Ok(());
        }
        let locks = BrlockEntry::decode_all(self.smbd.layout()?, value.unwrap_or_default())?;
        for local in opens {
            let open = local.description.durable_file_id;
            let now = BrlockEntry::ranges_of(open, &locks);
            self.report_locks(LocksChange::between(open, local.description.byte_range_locks, now)).await?;
        }
        Ok(())
    }

    /// Reports a change of an open's locks. If that is not possible, only this open loses its protection.
    async fn report_locks(&self, change: LocksChange) -> Result<(), Refused> {
        let open = change.open;
        // A lock has not changed if only its process or tree connect is different.
        if change.is_empty() || self.index().get(open).is_none() {
            return Ok(());
        }
        let refused = match self.propose(Request::Update(change.clone().into())).await {
            Ok((_, Outcome::Updated)) => {
                debug!(durable_file_id = %open, ?change, "reported changed byte-range locks");
                self.index().change_locks(&change);
                return Ok(());
            }
            Ok((_, Outcome::Rejected(Rejection::OpenNotFound(_) | Rejection::NotOwner { .. }))) => {
                self.index().remove(open);
                return Ok(());
            }
            Ok((_, outcome)) => Refused::Rejected(outcome),
            Err(error) => error.into(),
        };
        let Some(reason) = refused.cannot_protect() else { return Err(refused) };
        let cause = chain(&refused).to_string();
        Ok(self.unprotect(vec![(open, reason, cause)]).await?)
    }
}
