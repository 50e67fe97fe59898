//! A lease in `leases.tdb`.

use statedb::{FileKey, LeaseEpoch, LeaseState};

/// A record of `leases.tdb`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LeaseRecord {
    /// The current lease state.
    pub current_state: LeaseState,
    /// Whether a break was sent and is not acknowledged yet.
    pub breaking: bool,
    /// The state to which the client was told to break.
    pub breaking_to_requested: LeaseState,
    /// The state to which the lease must be reduced when the break is complete.
    pub breaking_to_required: LeaseState,
    /// The version of the lease context, 1 or 2.
    pub lease_version: u16,
    /// Incremented at every upgrade of the lease, and when a break begins. Clients with a version 1 lease do
    /// not see the epoch.
    pub epoch: LeaseEpoch,
    /// The files that are open under the lease. Normally there is one, but hard links and renames can lead to
    /// several entries.
    pub files: Vec<LeaseFile>,
}

/// A file that is open under a lease.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LeaseFile {
    /// The file.
    pub file: FileKey,
    /// The share's path on this host.
    pub service_path: Option<String>,
    /// The file's path below `service_path`.
    pub base_name: Option<String>,
    /// The stream name, if the open is of a named stream.
    pub stream_name: Option<String>,
}

impl LeaseRecord {
    /// Returns the record as it will be once smbd has begun to break the lease to `break_to`. This mirrors
    /// `process_oplock_break_message` in smbd's `smb2_oplock.c`.
    #[must_use]
    pub fn broken_to(&self, break_to: LeaseState) -> Self {
        let break_to = break_to.and(self.current_state);
        let next = LeaseEpoch(self.epoch.0.wrapping_add(1));
        if self.breaking {
            Self { breaking_to_required: break_to.and(self.breaking_to_required), ..self.clone() }
        } else if break_to == self.current_state {
            self.clone()
        } else if self.current_state == LeaseState(LeaseState::READ) {
            Self { current_state: LeaseState::NONE, epoch: next, ..self.clone() }
        } else {
            Self {
                breaking: true,
                breaking_to_requested: break_to,
                breaking_to_required: break_to,
                epoch: next,
                ..self.clone()
            }
        }
    }

    /// Whether the client's cache may be outdated. When smbd breaks a lease that has no write caching, it
    /// lets other clients change the file without waiting for the acknowledgement. So this is true while such
    /// a lease has an unacknowledged break that takes away its read caching.
    #[must_use]
    pub fn may_be_outdated(&self) -> bool {
        self.breaking
            && !self.current_state.has_write_caching()
            && !self.breaking_to_required.has_read_caching()
    }

    /// Whether this record is older than `other`, another record of the same lease.
    ///
    /// smbd increments the epoch when it upgrades the lease, and when it begins a break. It does not
    /// increment the epoch in later steps of the same break (`downgrade_lease` and
    /// `process_oplock_break_message` in smbd's `smb2_oplock.c`). Those steps only take caching rights away.
    /// So if the epochs are equal, the record with fewer caching rights is the newer one.
    #[must_use]
    pub fn is_older_than(&self, other: &Self) -> bool {
        let lost = |before: LeaseState, after: LeaseState| before != after && before.0 & after.0 == after.0;
        if self.epoch != other.epoch {
            return self.epoch.is_before(other.epoch);
        }
        lost(self.current_state, other.current_state)
            || (self.current_state == other.current_state
                && lost(self.breaking_to_required, other.breaking_to_required))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const READ: LeaseState = LeaseState(LeaseState::READ);
    const READ_HANDLE: LeaseState = LeaseState(LeaseState::READ | LeaseState::HANDLE);
    const ALL: LeaseState = LeaseState(LeaseState::READ | LeaseState::WRITE | LeaseState::HANDLE);

    fn lease(current_state: LeaseState) -> LeaseRecord {
        LeaseRecord { current_state, lease_version: 2, epoch: LeaseEpoch(u16::MAX), ..LeaseRecord::default() }
    }

    fn breaking(current_state: LeaseState, requested: LeaseState, required: LeaseState) -> LeaseRecord {
        LeaseRecord {
            breaking: true,
            breaking_to_requested: requested,
            breaking_to_required: required,
            epoch: LeaseEpoch(0),
            ..lease(current_state)
        }
    }

    #[test]
    fn a_break_changes_the_record_as_in_smbd() {
        let none = LeaseState::NONE;
        let cases = [
            (lease(ALL), READ_HANDLE, breaking(ALL, READ_HANDLE, READ_HANDLE)),
            (lease(READ_HANDLE), none, breaking(READ_HANDLE, none, none)),
            // A break never grants caching that the lease did not have.
            (lease(READ_HANDLE), LeaseState(READ.0 | LeaseState::WRITE), breaking(READ_HANDLE, READ, READ)),
            (lease(READ_HANDLE), ALL, lease(READ_HANDLE)),
            // A lease with only read caching is broken at once, without waiting for an acknowledgement.
            (lease(READ), none, LeaseRecord { epoch: LeaseEpoch(0), ..lease(none) }),
            // If a break is already in progress, its target is lowered. The client is told later.
            (breaking(ALL, READ_HANDLE, READ_HANDLE), none, breaking(ALL, READ_HANDLE, none)),
            (breaking(ALL, READ_HANDLE, none), READ_HANDLE, breaking(ALL, READ_HANDLE, none)),
        ];
        for (before, break_to, after) in cases {
            assert_eq!(before.broken_to(break_to), after, "{before:?} to {break_to}");
        }
    }

    #[test]
    fn a_cache_may_be_outdated_if_smbd_does_not_wait_for_the_acknowledgement() {
        let none = LeaseState::NONE;
        assert!(breaking(READ_HANDLE, none, none).may_be_outdated());
        assert!(breaking(READ_HANDLE, READ, none).may_be_outdated());
        for lease in [
            lease(READ_HANDLE),
            lease(none),
            breaking(READ_HANDLE, READ, READ),
            // With write caching, other clients must wait for the break to finish, so the cache stays valid.
            breaking(ALL, READ_HANDLE, none),
        ] {
            assert!(!lease.may_be_outdated(), "{lease:?}");
        }
    }
}
