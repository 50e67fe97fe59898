//! Lets an administrator force one node to serve alone when the quorum is lost. `generation.rs` explains how
//! the other nodes learn of it.

use std::io;
use std::sync::Arc;

use tonic::Status;
use tracing::warn;

use super::base::Base;
use super::logged_membership::LoggedMembership;
use super::state_machine::AppliedState;
use super::store::Store;
use crate::generation::{Entry, StoredGeneration};
use crate::identity::Identity;
use crate::liveness::{Liveness, NextGeneration};
use crate::settings::Values;
use crate::{known_members, os};

/// Moves this node into a new generation of the cluster, which needs no quorum.
pub struct ForcedQuorum {
    identity: Identity,
    applied: Arc<AppliedState>,
    store: Arc<Store>,
    liveness: Arc<Liveness>,
    membership: LoggedMembership,
}

impl ForcedQuorum {
    pub(super) fn new(base: &Base) -> Self {
        Self {
            identity: base.identity.clone(),
            applied: Arc::clone(&base.applied),
            store: Arc::clone(&base.store),
            liveness: Arc::clone(&base.liveness),
            membership: base.membership.clone(),
        }
    }

    /// Checks that this node may be forced to serve alone.
    ///
    /// # Errors
    ///
    /// Fails if this node or a reachable peer has a quorum. Also fails if one of them lost its quorum so
    /// recently that a lease may still be valid.
    pub fn check(&self) -> Result<(), Status> {
        match self.liveness.is_quorum_lost() {
            _ if self.liveness.sees_quorum() => Err(Status::failed_precondition(
                "a quorum is reachable, so no node may serve alone: see `holdfast status`",
            )),
            // Ask the caller to retry, because an election may still be in progress.
            false => Err(Status::unavailable(
                "too soon after the loss of the quorum or the start of this sidecar: retry",
            )),
            true => Ok(()),
        }
    }

    /// Forces this node to serve alone. A pending call of [`Self::next_generation`] then returns.
    ///
    /// # Errors
    ///
    /// Fails in the same cases as [`Self::check`].
    pub fn force(&self) -> Result<(), Status> {
        self.check()?;
        let generation = self.identity.generation.next(self.identity.id, os::unix_ms());
        self.liveness.end_generation(generation, Entry::Forced);
        Ok(())
    }

    /// Waits until this node must enter a new generation of the cluster, and then writes that generation to
    /// disk. This happens when this node is forced to serve alone, or when it meets a peer from a later
    /// generation. The SMB service has already been stopped by then. The sidecar must restart afterwards, and
    /// the restart discards the replicated state.
    ///
    /// # Errors
    ///
    /// Fails if the data directory cannot be written.
    pub async fn next_generation(&self) -> io::Result<()> {
        let NextGeneration { generation, entry } = self.liveness.next_generation().await;
        warn!(
            forced_node = generation.forced_node,
            "a node was forced to serve alone; discarding all opens of the cluster, and restarting"
        );
        let inherited = inherited_settings(&self.applied);
        let data_dir = self.store.data_dir.clone();
        let members = self.membership.newest_known();
        let old = self.identity.generation;
        // Save `members` first, and the new generation second. Once the generation is saved, the next start
        // discards the log, including the membership entries in it.
        os::run_blocking(move || {
            // If the replicated state has no settings yet, reuse the settings that are already in the
            // generation file. Those settings came from an earlier generation or from a backup.
            let inherited = inherited.map_or_else(|| StoredGeneration::open(&data_dir), Ok)?;
            let stored = StoredGeneration { pending: Some(entry), generation, ..inherited };
            known_members::save(&data_dir, &members, old).and_then(|()| stored.save(&data_dir))
        })
        .await
    }
}

/// The settings that are carried over into a new generation or a backup. Returns `None` if the state has no
/// settings yet.
pub(super) fn inherited_settings(applied: &AppliedState) -> Option<StoredGeneration> {
    let settings = applied.read(|state| state.settings().copied())?;
    let values = Values::of_cluster(&settings);
    Some(StoredGeneration {
        pending: None,
        generation: Default::default(),
        timing: Some(values.timing),
        limits: Some(values.limits),
        remediation: Some(values.remediation.position()),
    })
}
