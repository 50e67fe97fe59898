//! Handles the requests from `smbd` that concern the storage fence.

use std::time::Duration;

use cluster::fence_records::FenceRecord;
use futures::future::join_all;
use samba::records::ServerId;
use statedb::{
    AccessMask, Command, FileKey, NodeId, ShareName, State, StorageSession, StorageState, TargetChange,
};
use support::mounts::Mounts;
use support::os;
use tokio::time::{sleep, timeout};
use tracing::warn;

use super::Incarnation;
use crate::process::connection::SmbdConnection;
use crate::process::refused::Refused;

/// Before a file is opened, the sidecar may have to wait for a live node to confirm that its killed processes
/// have no writes in flight. This is the timeout for that wait.
const WRITERS_TIMEOUT: Duration = Duration::from_secs(45);

/// How often a node is asked whether its killed processes still have writes in flight.
const WRITERS_POLL_INTERVAL: Duration = Duration::from_millis(100);

impl Incarnation {
    /// Records a process's CephFS session in the replicated state, so that a storage fence can evict the
    /// session later. If the session has no id, the process may still serve its client, but the status
    /// reports the problem.
    pub(super) async fn record_session(
        &self,
        process: u32,
        share: ShareName,
        is_home: bool,
        found: &shim_protocol::StorageSession,
    ) {
        // A mount that only unprotected shares use does not need a fence, so it is not recorded.
        if !found.ends_with_process && self.opens.smbd.shares.is_unprotected(&share, is_home) {
            return;
        }
        let text = |bytes| String::from_utf8_lossy(bytes).trim_end_matches('\0').to_owned();
        let cluster = text(&found.cluster);
        let mount_point = text(&found.mount_point);
        let id = text(&found.client).strip_prefix("client").and_then(|id| id.parse().ok());
        let id = id.filter(|_| !cluster.is_empty());
        let share = if is_home { ShareName::new(samba::config::HOMES) } else { share };
        let fsid = id.map(|_| cluster.clone());
        self.context
            .storage_ids
            .send_if_modified(|all| all.insert((share, mount_point.clone()), fsid.clone()) != Some(fsid));
        let Some(id) = id else { return };

        let replica = &self.context.replica;
        let node = replica.id();
        let authenticator = replica.authenticator();
        // Skip the commit if the session is already recorded with the right authentication tag. A session
        // that was recorded before this node received the authentication key has the wrong tag, and is
        // recorded again.
        let is_same = |known: &StorageSession| {
            known.id == id && *known.cluster == cluster && known.tag == known.new_tag(node, authenticator)
        };
        if replica.read(|state| state.fence_target(node).is_some_and(|own| own.sessions.iter().any(is_same)))
        {
            return;
        }
        let mut session = StorageSession {
            id,
            cluster: cluster.into(),
            boot: os::start_id().into(),
            mount_point: self.declared_mount(process, mount_point).await.unwrap_or_default().into(),
            is_shared: !found.ends_with_process,
            process: found.ends_with_process.then_some(process),
            tag: Vec::new(),
        };
        session.tag = session.new_tag(node, authenticator);
        let change = TargetChange { added: vec![session], ..TargetChange::of(node) };
        let recorded = replica.propose_until_answered(Command::ChangeFenceTarget(change));
        self.ended().run_until_cancelled(recorded).await;
    }

    /// Finds the entry in `[storage] mounts` for the file system that a process sees at `point`. Devices are
    /// compared instead of paths, because the process may run in another mount namespace.
    async fn declared_mount(&self, process: u32, point: String) -> Option<&str> {
        if point.is_empty() {
            return None;
        }
        let (theirs, own) =
            os::run_blocking(move || Mounts::of_process(process).ok().zip(Mounts::read().ok())).await?;
        let device = theirs.at(point.as_ref())?.device;
        let is_same =
            |declared: &&String| own.at(declared.as_ref()).is_some_and(|mount| mount.device == device);
        self.context.storage_mounts.iter().find(is_same).map(|declared| declared.trim_end_matches('/'))
    }

    /// Delays the opening of a file until no write from a killed process can still reach the file.
    ///
    /// This sidecar asks the other nodes directly instead of relying on the replicated state. A client may
    /// reconnect here before the death of its old `smbd` process has been committed.
    pub(super) async fn await_writes(
        &self,
        file: FileKey,
        connection: &mut SmbdConnection,
    ) -> Result<(), Refused> {
        let record = self.opens.share_modes_of(file, connection).await?;
        // Do not delay a process that has locked the share modes, because other processes would block behind
        // it. The process already went through this wait before it took the lock.
        if record.lock_holder().is_some_and(|holder| holder.pid == u64::from(connection.pid())) {
            return Ok(());
        }
        let entries = record.share_modes().into_iter().flat_map(|modes| &modes.entries);
        let writers: Vec<_> = entries
            .filter(|entry| entry.access_mask.0 & (AccessMask::WRITE_DATA | AccessMask::APPEND_DATA) != 0)
            .filter(|entry| entry.server_id != ServerId::DISCONNECTED)
            .filter_map(|entry| u32::try_from(entry.server_id.pid).ok())
            .collect();
        let replica = &self.context.replica;
        if !writers.is_empty() {
            let nodes = replica.read(|state| {
                let others = state.others_at_site_of(replica.id()).map(|(node, _)| node);
                Vec::from_iter(others.chain([replica.id()]))
            });
            let settled =
                join_all(nodes.into_iter().map(|node| self.until_writers_are_settled(node, &writers)));
            if timeout(WRITERS_TIMEOUT, settled).await.is_err() {
                warn!(%file, "opening a file although a killed smbd process may still write to it; see `holdfast status`");
            }
        }
        // Also wait until every dead node that could still write to the storage is fenced. No timeout is
        // needed here, because the fence has its own timeout.
        replica.until(|state| state.late_writers(replica.id()).next().is_none()).await;
        Ok(())
    }

    async fn until_writers_are_settled(&self, node: NodeId, writers: &[u32]) {
        let replica = &self.context.replica;
        while replica.read(|state| is_attached(state, node)) {
            let is_settled = if node == replica.id() {
                self.are_writers_settled(writers)
            } else {
                let within = replica.timeouts().now().node_down_after();
                replica.peers().are_writers_settled_at(node, writers.to_vec(), within).await
            };
            if is_settled {
                return;
            }
            sleep(WRITERS_POLL_INTERVAL).await;
        }
    }

    /// Whether this node can confirm that no dying process among `writers` has a write in flight. A dying
    /// process may have one for as long as the gate still lists its tree connects. Always returns false if
    /// this node is not attached to the storage, or if the main `smbd` process is dying.
    pub(crate) fn are_writers_settled(&self, writers: &[u32]) -> bool {
        let is_ending = |process| self.opens.smbd.host.is_ending_or_killed(process);
        self.context.replica.read(|state| is_attached(state, self.owner().node))
            && !is_ending(self.processes.main_process)
            && writers.iter().all(|writer| self.gate.entered(*writer).is_empty() || !is_ending(*writer))
    }
}

fn is_attached(state: &State, node: NodeId) -> bool {
    state.storage(node).is_some_and(|client| client.state == StorageState::Attached)
}
