//! Keeps a client's opens from expiring while one of its reclaims waits for the storage.
//!
//! On NFS, a reclaim can wait longer for a dead node's byte-range locks than an open's timeout lasts. Its
//! `smbd` process answers nothing meanwhile, so the client cannot ask for its other opens.

use std::sync::Arc;

use cluster::proposer::RequestError;
use statedb::{DurableFileId, Open, Reclaim, Request, State};
use support::{os, tasks};

use super::{LocalOpen, LocalOpens, propose_and_apply};

impl LocalOpens {
    /// Restarts the timeouts of the other disconnected opens that the client of `waiting` has in its share.
    /// Only a node that may claim opens ahead of their client can do so.
    pub(crate) fn keep_other_opens(self: &Arc<Self>, waiting: DurableFileId) {
        let first = self.index().get(waiting).map(|local| local.description.clone());
        let Some(first) = first.filter(|_| self.smbd.topology.may_claim_ahead()) else { return };
        let this = Arc::clone(self);
        tasks::spawn("waiting-client", async move {
            let opens = this.replica.read(State::copy_opens);
            let is_of_client = move |open: &&Open| {
                let other = &open.description;
                open.deadline().is_some()
                    && (other.client_guid, &other.durable_owner, &other.share)
                        == (first.client_guid, &first.durable_owner, &first.share)
            };
            let id = |open: &Open| open.description.durable_file_id;
            let find = move || Vec::from_iter(opens.iter().filter(is_of_client).map(id));
            for other in os::run_blocking(find).await {
                // An error means that the incarnation has ended.
                if this.restart_timeout(other).await.is_err() {
                    return;
                }
            }
        });
    }

    /// Claims a disconnected open and gives it back, as an unused advance claim is given back.
    async fn restart_timeout(&self, id: DurableFileId) -> Result<(), RequestError> {
        let Some(Open { description, .. }) = self.replica.verified_open(id) else { return Ok(()) };
        let Some(_in_order) = self.lock_if_disconnected(&description).await else { return Ok(()) };
        // The description may have changed before its file was locked.
        let Some(Open { description, .. }) = self.replica.verified_open(id) else { return Ok(()) };
        let claim = Reclaim { durable_file_id: id, create_guid: description.create_guid };
        self.index().insert(LocalOpen::committed(description, None));
        // If the cluster refuses the claim, it refuses the disconnect too, or that changes nothing.
        self.proposer.propose(Request::Claim(claim)).await?;
        propose_and_apply(&self.proposer, &self.replica, Request::Disconnect(id)).await?;
        self.forget_moved([id].into_iter());
        Ok(())
    }
}
