//! Observe mode, in which the cluster records opens but never acts on them.
//!
//! ```text
//!   Protect ──► Observe ──► Arming ── every self-fence is armed ──► Protect
//!                  ▲───────────┘
//! ```
//!
//! # What must stay true
//!
//! - Orphans exist only in `Protect`. In the other modes, the cluster forgets the opens of an SMB server that
//!   is declared down, and deletes no files on their behalf. The reason is that the self-fence, which would
//!   kill that server, may not be armed. So the server may still be running and using the opens.
//! - At the moment when `Protect` begins, the state contains no opens, and every incarnation that registered
//!   in observe mode is down.

use crate::state::{CloseReason, DurableFileId, Mode, NodeState, Open, Owner, State};

/// The maximum number of open ids that a `NodeDown` outcome lists in observe mode. A longer list is truncated
/// so that the outcome fits into one message.
const LISTED_MAX: usize = 100_000;

impl State {
    /// The mode of the cluster.
    #[must_use]
    pub fn mode(&self) -> Mode {
        self.settings.map(|settings| settings.mode).unwrap_or_default()
    }

    /// Whether the mode is [`Mode::Protect`].
    #[must_use]
    pub fn protects(&self) -> bool {
        self.mode() == Mode::Protect
    }

    /// Drops all pending deletions, and the opens of dead SMB servers. Called when the cluster switches to
    /// observe mode. Normally one log entry does only a bounded amount of work, but here a single entry drops
    /// everything. That is acceptable because the switch is rare, and does not delay any service lease.
    pub(super) fn end_protection(&mut self) {
        self.abandon_fences();
        for id in self.ids_of_opens(|open| open.holder().is_none_or(|holder| !self.is_up(holder))) {
            self.close_open(id, Some(CloseReason::Operator));
        }
        for file in self.deletes.keys().copied().collect::<Vec<_>>() {
            self.clear_delete_pending(file);
        }
    }

    /// Prepares the switch to protect mode by discarding what is left from observe mode. `armed_at` is the
    /// log index at which the switch began. Declares down every incarnation that registered before that
    /// index, and forgets all opens. The mode is still `Arming` during this call.
    pub(super) fn prepare_protection(&mut self, armed_at: u64) {
        let observers =
            self.nodes().filter(|(_, node)| node.state == NodeState::Up && node.registered_at < armed_at);
        for (id, incarnation) in observers.map(|(id, node)| (id, node.incarnation)).collect::<Vec<_>>() {
            self.node_down(id, incarnation);
        }
        for id in self.ids_of_opens(|_| true) {
            self.remove_open(id);
        }
    }

    /// Forgets all opens of the dead SMB server `owner`. Returns the ids of at most `LISTED_MAX` of them.
    pub(super) fn forget_opens_of(&mut self, owner: Owner) -> Vec<DurableFileId> {
        let mut ids = self.opens.held_by(owner);
        for id in &ids {
            self.remove_open(*id);
        }
        ids.truncate(LISTED_MAX);
        ids
    }

    /// The ids of the opens that match `is_wanted`, sorted.
    fn ids_of_opens(&self, is_wanted: impl Fn(&Open) -> bool) -> Vec<DurableFileId> {
        self.opens
            .iter()
            .filter(|open| is_wanted(open))
            .map(|open| open.description.durable_file_id)
            .collect()
    }
}
