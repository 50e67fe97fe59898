//! The components that several parts of a node share.

use std::sync::Arc;

use super::leadership::Leadership;
use super::logged_membership::LoggedMembership;
use super::message_checks::MessageChecks;
use super::network::Peers;
use super::state_machine::{AppliedState, Raft};
use super::store::Store;
use super::voting::Voting;
use super::watched::Watched;
use crate::identity::Identity;
use crate::liveness::Liveness;

/// Handles to the shared components of a node.
///
/// The constructor of each part clones only the handles that the part needs. The fields of a part therefore
/// show what it depends on.
pub(crate) struct Base {
    pub(crate) identity: Identity,
    pub(super) openraft: Raft,
    pub(super) watched: Watched,
    pub(crate) applied: Arc<AppliedState>,
    pub(super) store: Arc<Store>,
    pub(super) peers: Peers,
    pub(super) voting: Arc<Voting>,
    pub(crate) liveness: Arc<Liveness>,
    pub(crate) leadership: Arc<Leadership>,
    pub(crate) membership: LoggedMembership,
    pub(super) checks: MessageChecks,
}
