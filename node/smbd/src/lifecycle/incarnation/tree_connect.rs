//! The two steps of a tree connect. The first comes before `smbd` uses the share's storage, the second before
//! the client gets its response. Both follow Samba's access checks, and neither runs under a record lock.

use cluster::proposer::RequestError;
use frame::{Reply, TdbError};
use statedb::ShareName;
use tokio::time::Instant;
use tracing::{info, warn};

use super::Incarnation;
use crate::HELD_MAX;
use crate::opens::tree_connects::TreeConnect;
use crate::opens::tree_connects::gate::{GateDecision, Root};

impl Incarnation {
    /// Holds a tree connect until the storage of its share is available on this node.
    pub(super) async fn tree_connect(
        &self,
        connect: TreeConnect,
        share: &ShareName,
        is_home: bool,
        is_smb1: bool,
    ) -> Result<Reply, RequestError> {
        let (process, shares) = (connect.process, &self.opens.smbd.shares);
        let reply = if shares.is_unprotected(share, is_home) {
            Reply::Skip
        } else if is_smb1 {
            // The requests of SMB1 bypass the functions that the shim intercepts.
            warn!(%share, pid = process, "refusing an SMB1 client, which could see outdated files; to admit it, add the share to unprotected_shares");
            Reply::Refuse { tdb_error: TdbError::Io }
        } else {
            shares.note_use(share);
            let _held = self.gate.hold(process);
            reply_to(&self.bring_storage(connect, share).await?)
        };
        // A restarted sidecar may already know this tree connect from its record. It is removed here, because
        // `smbd` reports the end only of tree connects that got `Proceed`.
        if reply != Reply::Proceed && self.gate.share_of(&connect).is_some() {
            self.gate.leave(&connect).await?;
        }
        Ok(reply)
    }

    async fn bring_storage(
        &self,
        connect: TreeConnect,
        share: &ShareName,
    ) -> Result<GateDecision, RequestError> {
        self.gate.wait_while_drained(share).await;
        if self.gate.keeps_clients_out() {
            return Ok(GateDecision::Drained);
        }
        if !self.gate.wait_for_storage().await {
            return Ok(GateDecision::Undecided);
        }
        self.ctdb.wait_for_declaration().await;
        Ok(match self.gate.take_over(share).await? {
            GateDecision::Enter => self.gate.admit(connect, share),
            refusal => refusal,
        })
    }

    /// Holds a tree connect until this node serves its directory, and has placed the orphans.
    pub(super) async fn enter_share(&self, connect: TreeConnect, root: &Root) -> Result<Reply, RequestError> {
        let Some(share) = self.gate.share_of(&connect) else { return Ok(reply_to(&GateDecision::Undecided)) };
        let started_at = Instant::now();
        // The gate comes first, because only the serving node may close an orphan that it cannot place.
        let decision = self.gate.enter(&share, root).await?;
        if decision != GateDecision::Enter {
            return Ok(reply_to(&decision));
        }
        if !self.crashed_opens_ready(&share, HELD_MAX.saturating_sub(started_at.elapsed())).await {
            self.gate.note_unplaced(&[share].into());
            return Ok(reply_to(&GateDecision::Undecided));
        }
        self.gate.note_entry(&share);
        // An unknown Samba has no deleter. The deletions stay pending for a node with a known one.
        if self.opens.smbd.layout().is_ok() {
            self.deletions.note_entry(&share);
        }
        self.history.failovers.admitted();
        Ok(Reply::Proceed)
    }
}

/// The reply to `smbd` about a tree connect. On a refusal, the shim either returns an NTSTATUS or resets the
/// connection, depending on what the client would lose.
fn reply_to(decision: &GateDecision) -> Reply {
    match decision {
        GateDecision::Enter => Reply::Proceed,
        GateDecision::NotMounted => Reply::Retry,
        GateDecision::ServedBy(_) => Reply::Unavailable { is_served_elsewhere: true },
        GateDecision::Drained => {
            info!("refusing a tree connect: this node is drained or sick; see `holdfast status`");
            Reply::Unavailable { is_served_elsewhere: false }
        }
        GateDecision::Undecided => Reply::Unavailable { is_served_elsewhere: false },
    }
}
