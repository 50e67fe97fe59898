//! The points at which the sidecar makes a reconnecting client wait. All but the first come after Samba's
//! access checks, and none runs while a record is locked.
//!
//! - `negotiate` runs before `smbd` answers a NEGOTIATE. A dead node's client waits there for the fence.
//! - `tree_connect` runs before `smbd` uses the storage. It waits while the share moves or this node is
//!   drained, and until the storage is available here and dead nodes are fenced.
//! - `enter_share` runs before `smbd` responds to the tree connect. It waits until this node serves the share
//!   and has placed the share's orphans.
//! - `look_up` runs before a reclaim reads the open's record. It waits until the previous process or node has
//!   given up the open.
//!
//! The timeout is [`HELD_IN_FAILOVER_MAX`]. After it, a tree connect is refused in a way that lets the client
//! retry: with a connection reset, or with a status if the client also uses other shares. `look_up` resets
//! the connection in a Samba cluster, and otherwise lets `smbd` proceed.
//!
//! The timeouts of disconnected opens are paused while the sidecar makes a client wait. They are not paused
//! for a client that has connected to the wrong node.

use cluster::proposer::RequestError;
use health::Topic;
use shim_protocol::mark::Mark;
use shim_protocol::{Reply, TdbError};
use statedb::{DurableFileId, FileKey, ShareName, State};
use tokio::time::{Instant, sleep, timeout, timeout_at};
use tracing::{info, warn};

use super::Incarnation;
use crate::context::HELD_IN_FAILOVER_MAX;
use crate::opens::tree_connects::TreeConnect;
use crate::opens::tree_connects::gate::{GateDecision, Root};
use crate::opens::tree_connects::marks::Reading;
use crate::process::connection::SmbdConnection;
use crate::{CLIENT_POLL_INTERVAL, history};

impl Incarnation {
    /// Holds the NEGOTIATE of a client whose handles wait for a fence. Every client survives a reset at this
    /// point, but a Mac survives none later.
    pub(super) async fn negotiate(&self, client: &str) -> Reply {
        let replica = &self.context.replica;
        let Some(dead) = replica.read(|state| state.late_writer_with_client(replica.id(), client)) else {
            return Reply::Proceed;
        };
        let _waiting = self.context.waiting_clients.begin();
        let is_fenced = |state: &State| !state.may_write(dead);
        match timeout(HELD_IN_FAILOVER_MAX, replica.until(is_fenced)).await {
            Ok(()) => Reply::Proceed,
            Err(_) => reply_to(&GateDecision::Undecided),
        }
    }

    /// Holds a tree connect until the storage of its share is available on this node.
    pub(super) async fn tree_connect(
        &self,
        connect: TreeConnect,
        share: &ShareName,
        client: &str,
        is_home: bool,
        is_smb1: bool,
    ) -> Result<Reply, RequestError> {
        let process = connect.process;
        let shares = &self.opens.smbd.shares;
        let reply = if shares.is_unprotected(share, is_home) {
            Reply::UnprotectedShare
        } else if is_smb1 {
            // SMB1 is refused because its requests bypass the functions that the shim intercepts.
            warn!(%share, pid = process, "refusing an SMB1 client, which could see outdated files; to admit it, add the share to unprotected_shares");
            self.context.observations.note_smb1_client(share, client);
            Reply::Refuse { tdb_error: TdbError::Io }
        } else {
            shares.note_tree_connect(share);
            let _held = self.gate.hold(process);
            reply_to(&self.bring_storage(connect, share, client).await?)
        };
        // If the reply is anything other than `Proceed`, `smbd` will never report the end of this tree
        // connect, so remove it from the gate now. The gate may already know the tree connect if this sidecar
        // has restarted and has read it from Samba's records.
        if reply != Reply::Proceed && self.gate.counted_share_of(&connect).is_some() {
            self.gate.leave(&connect).await?;
        }
        Ok(reply)
    }

    async fn bring_storage(
        &self,
        connect: TreeConnect,
        share: &ShareName,
        client: &str,
    ) -> Result<GateDecision, RequestError> {
        if let Some(refusal) = self.gate.wait_while_moving(share).await {
            return Ok(refusal);
        }
        self.gate.wait_while_drained(share).await;
        if self.gate.keeps_clients_out() {
            return Ok(GateDecision::Drained);
        }
        if let Some(refusal) = self.gate.leave_to_address_holder(share).await {
            return Ok(refusal);
        }
        let waiting = self.context.waiting_clients.begin();
        self.coordination.wait_for_declaration().await;
        if timeout(HELD_IN_FAILOVER_MAX, self.gate.until_storage_is_ready(client)).await.is_err() {
            warn!(%share, "refusing a tree connect: timed out waiting for this node to attach the storage, or for the storage fence of a dead node; see `holdfast status`");
            return Ok(GateDecision::Undecided);
        }
        drop(waiting);
        Ok(match self.gate.take_over(share).await? {
            GateDecision::Enter => self.gate.admit(connect, share),
            refusal => refusal,
        })
    }

    /// Delays a tree connect until this node is the serving node for the share's directory (`root`), and has
    /// placed the share's orphans in Samba's databases.
    pub(super) async fn enter_share(&self, connect: TreeConnect, root: &Root) -> Result<Reply, RequestError> {
        let Some(share) = self.gate.counted_share_of(&connect) else {
            return Ok(reply_to(&GateDecision::Undecided));
        };
        let deadline = Instant::now() + HELD_IN_FAILOVER_MAX;
        // Become the share's serving node before waiting for its orphans to be placed. An orphan that cannot
        // be placed has to be closed, and only the serving node may do that.
        let decision = self.gate.enter(&share, root).await?;
        // The process may have died while `gate.enter` was waiting for the share. The cleanup after its death
        // then found no share to release. In that case, release the share now, so that this node does not
        // keep it without a client.
        if self.gate.counted_share_of(&connect).is_none() {
            self.gate.release([share.clone()].into()).await?;
        }
        if decision != GateDecision::Enter {
            return Ok(reply_to(&decision));
        }
        let _waiting = self.context.waiting_clients.begin();
        if timeout_at(deadline, self.until_crashed_opens_are_placed(&share)).await.is_err() {
            self.gate.note_unplaced(&[share].into());
            return Ok(reply_to(&GateDecision::Undecided));
        }
        self.deletions.examinations.finish_in(&share).await;
        self.context.observations.note_entry(&share);
        self.opens.smbd.shares.note_entry(&share);
        self.context.server_addresses.entries.notify_one();
        super::creates::show_new_names(&self.opens);
        // Retry the share's pending file deletions, but only if the record layout of this Samba version is
        // known. Otherwise the deletions cannot be completed here. They then stay pending until a node with a
        // known Samba version serves the share.
        if self.opens.smbd.layout().is_ok() {
            self.deletions.note_entry(&share);
        }
        self.context.history.failovers.admitted();
        Ok(Reply::Proceed)
    }

    /// Judges the mark on a share's root, which has this inode.
    pub(super) async fn check_mark(&self, share: &ShareName, inode: u64, reading: &Reading<'_>) -> Reply {
        let replica = &self.context.replica;
        // A new cluster gets its id from its first leader.
        let has_id = async {
            while replica.members().cluster_id == 0 {
                sleep(CLIENT_POLL_INTERVAL).await;
            }
        };
        if timeout(crate::HELD_MAX, has_id).await.is_err() {
            return reply_to(&GateDecision::Undecided);
        }
        let own = Mark { cluster: replica.members().cluster_id, generation: self.context.generation, inode };
        let reply = self.gate.marks.judge(share, own, reading);
        if let Reply::ForeignStorage { why } = &reply
            && !reading.is_rehearsal
        {
            let why = String::from_utf8_lossy(why).into_owned();
            warn!(%share, "refusing a client: {why}");
            self.context.observations.note_refusal(Topic::Clients, &[share.clone()].into(), &why);
        }
        reply
    }

    /// Delays the opening of a file with several hard links, until no other node serves it.
    pub(super) async fn enter_file(
        &self,
        connect: TreeConnect,
        file: FileKey,
    ) -> Result<Reply, RequestError> {
        let Some(share) = self.gate.counted_share_of(&connect) else {
            return Ok(reply_to(&GateDecision::Undecided));
        };
        let decision = self.gate.enter_file(&share, file).await?;
        // As in `enter_share`, the process may have died meanwhile.
        self.gate.release([share].into()).await?;
        Ok(reply_to(&decision))
    }

    /// If a client of the unprotected `share` reaches the files of a protected one, lets it pass the gate as
    /// a client of that share. Its opens stay unprotected.
    pub(super) async fn enter_unprotected(
        &self,
        connect: TreeConnect,
        share: &ShareName,
        client: &str,
        root: &Root,
        file: Option<FileKey>,
    ) -> Result<Reply, RequestError> {
        let Some(protected) = self.gate.protected_share_at(share, root, file).await else {
            return Ok(Reply::UnprotectedShare);
        };
        if self.gate.counted_share_of(&connect).is_none() {
            if !self.gate.tree_connects().note_unprotected(connect, &protected, &self.opens.smbd) {
                return Ok(reply_to(&GateDecision::Undecided));
            }
            let _held = self.gate.hold(connect.process);
            let decision = self.bring_storage(connect, &protected, client).await?;
            if decision != GateDecision::Enter {
                return Ok(reply_to(&decision));
            }
        }
        match file {
            Some(file) => self.enter_file(connect, file).await,
            None => self.enter_share(connect, root).await,
        }
    }

    /// Waits until the opens of crashed processes can be reclaimed. A client may reconnect before its old
    /// process has even finished exiting.
    async fn until_crashed_opens_are_placed(&self, share: &ShareName) {
        // The sender lives in `self`, so the wait cannot fail.
        let _ = self.is_known.subscribe().wait_for(|is_known| *is_known).await;
        // Yield first, so that other tasks on this thread can record the connections that have just closed.
        tokio::task::yield_now().await;
        while self.unconnected.any(|process| {
            self.opens.index().serves(process, share) && self.opens.smbd.host.is_ending(process)
        }) {
            sleep(CLIENT_POLL_INTERVAL).await;
        }
        self.reconciled.through(share, self.capture.dead_process_index()).await;
    }

    /// Delays `smbd` when it looks up the record of `open` at the start of a reclaim. The wait ends when the
    /// previous process or node has given up the open, and the record is in Samba's database. If `smbd` read
    /// the record earlier, it would refuse the reclaim, and the client would give up its handle.
    pub(super) async fn look_up(&self, open: DurableFileId, connection: &SmbdConnection) -> Reply {
        let _waiting = self.context.waiting_clients.begin();
        let is_final = self.until_released(open, connection.pid()).await;
        self.deletions.examinations.finish_for(open).await;
        let found = self.opens.replica.read(|state| history::opens::found(state.open(open)));
        self.context.history.opens.asked(open, connection.client_address(), found);
        if is_final {
            return Reply::Proceed;
        }
        warn!(durable_file_id = %open, "a durable reconnect has timed out: the smbd process or node that had the handle has not released it, so the client may lose the handle; see `holdfast status`");
        self.opens.smbd.topology.reply_to_timed_out_lookup()
    }

    /// Waits until a process or node that has lost its client has given up `open`, and the open's records are
    /// in Samba's databases. Returns false after a timeout.
    pub(super) async fn until_released(&self, open: DurableFileId, requester: u32) -> bool {
        let disconnected = self.capture.wait_for_previous_process(open, requester, &self.reconciled);
        let settled = self.coordination.until_settled(open, Box::pin(disconnected));
        timeout(HELD_IN_FAILOVER_MAX, settled).await.is_ok()
    }
}

/// The reply to `smbd` about a tree connect. On a refusal, the shim either returns an NTSTATUS or resets the
/// connection, depending on what the client would lose.
fn reply_to(decision: &GateDecision) -> Reply {
    match decision {
        GateDecision::Enter => Reply::Proceed,
        GateDecision::NotMounted => Reply::Retry,
        GateDecision::ServedBy(_) | GateDecision::Foreign => Reply::Unavailable { is_served_elsewhere: true },
        GateDecision::Drained => {
            info!("refusing a tree connect: this node is drained or unhealthy; see `holdfast status`");
            Reply::Unavailable { is_served_elsewhere: false }
        }
        GateDecision::AtOtherSite => {
            info!("refusing a tree connect: another site has the current copy; see `holdfast shares`");
            Reply::AtOtherSite
        }
        GateDecision::Moving | GateDecision::Undecided => Reply::Unavailable { is_served_elsewhere: false },
    }
}
