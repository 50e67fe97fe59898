//! Keeps Samba's scavenger from closing opens too early.
//!
//! When a process disconnects an open, it asks the *scavenger*, another process of `smbd`, to close the open
//! at its timeout. The scavenger does so even if the client has reclaimed the open since, here or at another
//! node, and has just lost its connection again. The cluster knows the real deadline. Until then, the steps
//! of the scavenger are skipped. After the deadline, the sidecar removes the records itself.

use samba::records::{BrlockEntry, SharedRecord};
use samba::{ImageChange, OpenImage};
use statedb::{Open, OpenDescription, State};

use crate::opens::local_opens::{LocalOpens, opens_sharing};
use crate::process::connection::ShimRequest;
use crate::process::refused::Refused;

impl LocalOpens {
    /// Whether this step of the scavenger would end an open that is connected or can still be reclaimed.
    pub(crate) fn ends_open_too_early(&self, request: &ShimRequest) -> Result<bool, Refused> {
        let has_time_left = |state: &State, open: &Open| open.deadline().is_none_or(|end| end > state.now());
        let record = match request {
            ShimRequest::DeleteOpen(id) => {
                let is_early = |state: &State| state.open(*id).is_some_and(|open| has_time_left(state, open));
                return Ok(self.replica.read(is_early));
            }
            ShimRequest::ChangeLocks { file, .. } => SharedRecord::Locks(*file),
            ShimRequest::ChangeShared { record, .. } => *record,
            _ => return Ok(false),
        };
        let kept: Vec<Open> = self.replica.read(|state| {
            opens_sharing(state, record).filter(|open| has_time_left(state, open)).cloned().collect()
        });
        for Open { description, .. } in kept {
            // The cluster's description of an open of this node may be older than the last reclaim.
            let newest = self.index().get(description.durable_file_id).map(|local| local.description.clone());
            if self.is_ended_by(request, &newest.unwrap_or(description))? {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Whether a request removes an open, its lease or its locks from a shared record.
    fn is_ended_by(&self, request: &ShimRequest, description: &OpenDescription) -> Result<bool, Refused> {
        let layout = self.smbd.layout()?;
        let has_locks = |locks: &[u8]| {
            let locks = BrlockEntry::decode_all(layout, locks)?;
            Ok::<_, Refused>(!BrlockEntry::ranges_of(description.durable_file_id, &locks).is_empty())
        };
        match request {
            ShimRequest::ChangeLocks { released, .. } => has_locks(released),
            ShimRequest::ChangeShared { record: SharedRecord::ShareModes(_), value } => {
                let mut image = OpenImage::of(description, layout)?;
                Ok(image.update_locking(value.as_deref())? == ImageChange::Gone)
            }
            ShimRequest::ChangeShared { record: SharedRecord::Lease(_), value } => Ok(value.is_none()),
            ShimRequest::ChangeShared { record: SharedRecord::Locks(_), value } => {
                Ok(!description.byte_range_locks.is_empty()
                    && !has_locks(value.as_deref().unwrap_or_default())?)
            }
            _ => Ok(false),
        }
    }
}
