//! Decides when the storage is checked.
//!
//! A check has two steps: a cheap lookup of the shares in the mount table, and an expensive check of their
//! volumes, which may call a fence agent. A share such as `[homes]` has a root directory for each user, so
//! the roots in use change whenever a user comes or goes. After such a change, the lookup is repeated, but
//! the volumes are checked again only if its result differs.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use crate::config::{RootsInUse, SharesOnStorage};
use crate::driver::OtherHosts;

/// The minimum time between a check and the next lookup of new share roots. If each user has a separate
/// mount, every logon would otherwise cause a check.
const PAUSE_MIN: Duration = Duration::from_secs(5);

/// The facts about the cluster that a check depends on. When any of them changes, the check is repeated at
/// once.
#[derive(Default, PartialEq)]
pub(super) struct Circumstances {
    pub(super) other_hosts: OtherHosts,
    pub(super) smbd: Option<u32>,
    /// The ids of this node's storage sessions that outlive `smbd`, such as the sessions of mounts.
    pub(super) shared_sessions: BTreeSet<u64>,
}

/// Where the shares keep their files, or a message that says why this is unknown.
pub(super) type Lookup = Result<SharesOnStorage, String>;

#[derive(Default)]
pub(super) struct Schedule {
    /// The roots at the last lookup.
    roots: RootsInUse,
    last: Option<LastCheck>,
}

struct LastCheck {
    circumstances: Circumstances,
    found: Lookup,
    ended_at: Instant,
    pause: Duration,
}

impl Schedule {
    pub(super) fn needs_lookup(&self, now: &Circumstances, roots: &RootsInUse) -> bool {
        self.valid_check(now).is_none_or(|last| last.ended_at.elapsed() >= PAUSE_MIN && self.roots != *roots)
    }

    pub(super) fn note_lookup(&mut self, roots: RootsInUse) {
        self.roots = roots;
    }

    pub(super) fn needs_check(&self, now: &Circumstances, found: &Lookup) -> bool {
        self.valid_check(now).is_none_or(|last| last.found != *found)
    }

    /// Records a check. If nothing changes, the next one is due after `pause`.
    pub(super) fn note_check(&mut self, circumstances: Circumstances, found: Lookup, pause: Duration) {
        self.last = Some(LastCheck { circumstances, found, ended_at: Instant::now(), pause });
    }

    fn valid_check(&self, now: &Circumstances) -> Option<&LastCheck> {
        self.last.as_ref().filter(|last| last.circumstances == *now && last.ended_at.elapsed() < last.pause)
    }
}

#[cfg(test)]
mod tests {
    use statedb::{Directory, ShareName};

    use super::*;

    fn checked_for(pause: Duration) -> Schedule {
        let mut schedule = Schedule::default();
        schedule.note_check(Circumstances::default(), Ok(SharesOnStorage::default()), pause);
        schedule
    }

    #[test]
    fn a_new_root_is_looked_up_soon_and_checked_only_if_its_storage_is_new() {
        let now = Circumstances::default();
        let homes = ShareName::new("homes");
        let mut schedule = checked_for(Duration::from_secs(3600));
        let roots = RootsInUse::from([(homes.clone(), [Directory::new("/home/anna")].into())]);
        assert!(!schedule.needs_lookup(&now, &roots), "the last check has just ended");

        schedule.last.as_mut().unwrap().ended_at -= PAUSE_MIN;
        assert!(!schedule.needs_lookup(&now, &RootsInUse::new()));
        assert!(schedule.needs_lookup(&now, &roots));
        schedule.note_lookup(roots.clone());
        assert!(!schedule.needs_lookup(&now, &roots));

        assert!(!schedule.needs_check(&now, &Ok(SharesOnStorage::default())));
        let automounted = SharesOnStorage { automounted: [homes].into(), ..SharesOnStorage::default() };
        assert!(schedule.needs_check(&now, &Ok(automounted)));
    }

    #[test]
    fn a_check_is_repeated_after_its_pause_and_for_a_new_smbd() {
        let new_smbd = Circumstances { smbd: Some(7), ..Circumstances::default() };
        for (now, pause) in
            [(Circumstances::default(), Duration::ZERO), (new_smbd, Duration::from_secs(3600))]
        {
            let schedule = checked_for(pause);
            assert!(schedule.needs_lookup(&now, &RootsInUse::new()));
            assert!(schedule.needs_check(&now, &Ok(SharesOnStorage::default())));
        }
    }
}
