//! Conflict checks for the opens that SMB servers report. Each report is compared with the other opens of the
//! file.
//!
//! SMB servers that do not share their records should never have conflicting opens, because only one node
//! serves a share. If such a conflict does occur, the files must be reachable by a second path, for example
//! through two shares. The reported open is then refused. The servers of a Samba cluster resolve conflicts
//! among themselves, so their reports are trusted and always recorded.

use crate::state::share_mode;
use crate::state::{Arbiter, CloseReason, EventKind, Open, OpenDescription, Owner, Rejection, State};

impl State {
    /// Refuses the `reported` open if it conflicts with an open of another SMB server. Never refuses a report
    /// from a server in a Samba cluster.
    pub(crate) fn refuse_conflict(
        &mut self,
        owner: Owner,
        arbiter: Arbiter,
        reported: &OpenDescription,
    ) -> Result<(), Rejection> {
        if arbiter == Arbiter::SmbCluster || self.gains_nothing(reported) {
            return Ok(());
        }
        let is_others = |open: &&Open| open.holder().is_some_and(|holder| holder != owner);
        let other = self
            .opens_of_file_at(owner.node, reported.file)
            .filter(is_others)
            .find(|open| contradicts(reported, open));
        let Some((with, holder)) = other.map(|open| (open.description.durable_file_id, open.holder())) else {
            return Ok(());
        };
        self.emit(None, EventKind::ConflictRefused { open: reported.durable_file_id, with, holder });
        Err(Rejection::SharingViolation { with })
    }

    /// Emits an event for each existing open that conflicts with `reported`. If the reporting server is not
    /// part of a Samba cluster, this also closes the conflicting orphans, because the data that their clients
    /// have cached is now stale.
    pub(crate) fn record_contradictions(
        &mut self,
        owner: Owner,
        arbiter: Arbiter,
        reported: &OpenDescription,
    ) {
        if self.gains_nothing(reported) {
            return;
        }
        let contradicted =
            self.opens_of_file_at(owner.node, reported.file).filter(|open| contradicts(reported, open));
        let contradicted: Vec<_> =
            contradicted.map(|open| (open.description.durable_file_id, open.holder())).collect();
        for (with, holder) in contradicted {
            self.emit(None, EventKind::Contradiction { open: reported.durable_file_id, with });
            if arbiter == Arbiter::SmbServer && holder != Some(owner) {
                self.close_open(with, Some(CloseReason::Purged));
            }
        }
    }

    /// Whether `reported` is an update of an existing open that adds neither access rights nor caching. Such
    /// an update cannot cause a conflict, so callers skip their conflict checks. Skipping them avoids a false
    /// alarm when Samba closes an open. Samba first detaches the open from its lease, and the open would then
    /// appear to conflict with the other opens of that lease.
    fn gains_nothing(&self, reported: &OpenDescription) -> bool {
        self.opens.get(reported.durable_file_id).is_some_and(|Open { description: before, .. }| {
            let cached = before.oplock.caching();
            let caches = reported.oplock.caching();
            (before.granted_access, before.share_access) == (reported.granted_access, reported.share_access)
                && caches.is_within(cached)
        })
    }
}

/// Whether two opens of one file conflict, either by their share modes or because one of them caches writes.
fn contradicts(reported: &OpenDescription, open: &Open) -> bool {
    let other = &open.description;
    if other.durable_file_id == reported.durable_file_id {
        return false;
    }
    let excludes = share_mode::excludes(
        (reported.granted_access, reported.share_access),
        (other.granted_access, other.share_access),
    );
    let is_own_lease = other.lease_id().is_some() && other.lease_id() == reported.lease_id();
    // Write caching causes a conflict only if both opens can access the file's data. An open with access only
    // to attributes caches no data, whatever oplock or lease it holds.
    let both_reach_data =
        reported.granted_access.breaks(other.oplock) && other.granted_access.breaks(reported.oplock);
    let caches_writes = |open: &OpenDescription| open.oplock.caching().has_write_caching();
    excludes || (!is_own_lease && both_reach_data && (caches_writes(reported) || caches_writes(other)))
}
