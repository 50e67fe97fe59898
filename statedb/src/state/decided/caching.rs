//! Which oplocks and leases can coexist on a file, and which breaks a request requires (MS-FSA 2.1.4.12 and
//! 2.1.5.18).
//!
//! Oplocks are treated as leases ([`Oplock::caching`]): level II is R, exclusive is RW, batch is RWH. This
//! module changes no state. `breaks` decides which clients get a break, which requests wait, and what happens
//! to disconnected opens.
//!
//! What must stay true: while an open caches writes, no open outside its lease caches anything.

use crate::state::{Lease, LeaseState, LeaseVersion, Oplock, OplockLevel};

/// Why other opens have to give up caching. Opens of the same lease do not count as others. The order matters
/// if a CREATE breaks a lease with several opens: the greatest cause applies.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum BreakCause {
    /// A CREATE whose [access](crate::state::AccessMask::breaks) affects the other open's caching.
    Open {
        /// The CREATE truncates an existing file: FILE_SUPERSEDE, FILE_OVERWRITE or FILE_OVERWRITE_IF.
        overwrites: bool,
        /// The share modes conflict. The holder's application may have closed the file already, so handle
        /// caching is broken before the CREATE is refused.
        excludes: bool,
    },
    /// Data is written, or the end of the file changes.
    Write,
    /// A byte range is locked.
    Lock,
    /// The file is renamed, or marked for deletion.
    RenameOrDelete,
    /// Something in the directory changes.
    ChangeInDirectory,
}

/// What a request requires of the holder of an oplock or a lease.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct RequiredBreak {
    /// What the holder may cache after the break.
    pub(crate) to: LeaseState,
    /// Whether the request waits for the acknowledgement.
    pub(crate) waits: bool,
}

/// What a holder has to give up; `None` if it can keep everything.
///
/// If a break is in progress, `held` is what the client cached before that break. The result then also says
/// whether the request has to wait for that break.
pub(crate) fn required_break(cause: BreakCause, held: LeaseState) -> Option<RequiredBreak> {
    let (to, waits) = match cause {
        BreakCause::Open { excludes: true, .. } | BreakCause::RenameOrDelete => {
            (held.without(LeaseState::HANDLE), held.has_handle_caching())
        }
        BreakCause::Open { overwrites: false, .. } => {
            (held.without(LeaseState::WRITE), held.has_write_caching())
        }
        // The request need not wait for the break of a read cache, which may stay stale until the client gets
        // the break. But the request must wait until cached writes are flushed.
        BreakCause::Open { overwrites: true, .. } | BreakCause::Write | BreakCause::Lock => {
            (LeaseState::NONE, held.has_write_caching())
        }
        BreakCause::ChangeInDirectory => (LeaseState::NONE, false),
    };
    (to != held).then_some(RequiredBreak { to, waits })
}

/// Whether an operation also breaks the oplock of the requesting open. A level II oplock is broken even by
/// the holder's own writes and locks (MS-FSA 2.1.4.12; smbtorture's oplock.levelii500).
pub(crate) fn breaks_own_oplock(cause: BreakCause, own: Oplock) -> bool {
    own == Oplock::LevelII && matches!(cause, BreakCause::Write | BreakCause::Lock)
}

/// The oplock that is left after a break to `to`: level II or none.
pub(crate) fn oplock_after(to: LeaseState) -> Oplock {
    if to.0 & LeaseState::READ == 0 { Oplock::None } else { Oplock::LevelII }
}

/// Whether the client has to acknowledge a break (MS-SMB2 3.3.4.6, 3.3.4.7). A break of read caching alone
/// needs no acknowledgement.
pub(crate) fn needs_ack(held: LeaseState) -> bool {
    held.has_handle_caching() || held.has_write_caching()
}

/// Another open of the file, outside the requested lease.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct OtherOpen {
    /// What it caches.
    pub(crate) caching: LeaseState,
    /// Whether the open has a lease, even a lease without any caching.
    pub(crate) is_lease: bool,
    /// Whether it can access only attributes.
    pub(crate) is_stat_only: bool,
}

/// How much of a requested oplock or lease can be granted (MS-FSA 2.1.5.18).
///
/// - `is_stat_only`: the open can access only attributes, and the file existed before.
/// - `others`: the opens that are left after the breaks.
/// - `file_has_locks`: an open of the file has a byte-range lock, and the CREATE does not empty the file.
pub(crate) fn grant(
    requested: Oplock,
    is_directory: bool,
    is_stat_only: bool,
    others: impl Iterator<Item = OtherOpen>,
    file_has_locks: bool,
) -> Oplock {
    let others = OtherOpens::of(others);
    match requested {
        Oplock::Lease(lease) => {
            let state = others.lease_state(valid(lease.state, is_directory), file_has_locks);
            // A v1 lease has no epoch, so the epoch in its request is always replaced by 0.
            let has_changed = state != LeaseState::NONE || lease.version == LeaseVersion::V1;
            let epoch = if has_changed { lease.next_epoch() } else { lease.epoch };
            Oplock::Lease(Lease { state, epoch, ..lease })
        }
        Oplock::None => Oplock::None,
        Oplock::LevelII | Oplock::Exclusive | Oplock::Batch => {
            if is_directory || is_stat_only || file_has_locks {
                return Oplock::None;
            }
            others.oplock(requested)
        }
    }
}

/// Upgrades a lease when another CREATE names it (MS-SMB2 3.3.5.9.8). The lease gets the requested state if
/// that is a superset of its current state, all of it can be granted, and no break is in progress. Otherwise
/// the lease is unchanged.
pub(crate) fn upgraded(
    current: Lease,
    requested: LeaseState,
    is_breaking: bool,
    is_directory: bool,
    others: impl Iterator<Item = OtherOpen>,
    file_has_locks: bool,
) -> Lease {
    let requested = valid(requested, is_directory);
    let is_more = current.state.is_within(requested) && current.state != requested;
    if is_breaking || !is_more || OtherOpens::of(others).lease_state(requested, file_has_locks) != requested {
        return current;
    }
    Lease { state: requested, epoch: current.next_epoch(), ..current }
}

/// Whether `acknowledged` is a valid acknowledgement of a lease break to `to` (MS-SMB2 3.3.5.22.2).
pub(crate) fn accept_lease_ack(to: LeaseState, acknowledged: LeaseState) -> bool {
    acknowledged.is_within(to)
}

/// The oplock that remains when a break is acknowledged with `level` (MS-SMB2 3.3.5.22.1, MS-FSA 2.1.5.19).
/// `None` if `level` is invalid after a break. If `to` allows no caching, level II counts as no oplock.
pub(crate) fn accept_oplock_ack(to: LeaseState, level: OplockLevel) -> Option<Oplock> {
    match level {
        OplockLevel::None => Some(Oplock::None),
        OplockLevel::LevelII => Some(oplock_after(to)),
        OplockLevel::Exclusive | OplockLevel::Batch | OplockLevel::Lease => None,
    }
}

/// The valid part of a requested lease state (MS-SMB2 2.2.13.2.8): no caching without R, and no W on a
/// directory.
fn valid(requested: LeaseState, is_directory: bool) -> LeaseState {
    let known = requested.and(LeaseState(LeaseState::READ | LeaseState::HANDLE | LeaseState::WRITE));
    let known = if is_directory { known.without(LeaseState::WRITE) } else { known };
    if known.0 & LeaseState::READ == 0 { LeaseState::NONE } else { known }
}

/// A summary of the other opens of the file.
#[derive(Clone, Copy, Debug, Default)]
struct OtherOpens {
    /// Some other open caches writes.
    caches_writes: bool,
    /// Some other open has an oplock rather than a lease.
    has_oplock: bool,
    /// Some other open has handle caching.
    has_handle_caching: bool,
    /// Some other open can access data, or has an oplock or a lease.
    excludes_write_caching: bool,
}

impl OtherOpens {
    fn of(others: impl Iterator<Item = OtherOpen>) -> Self {
        others.fold(Self::default(), |all, other| {
            let caches = other.caching != LeaseState::NONE;
            Self {
                caches_writes: all.caches_writes || other.caching.has_write_caching(),
                has_oplock: all.has_oplock || (caches && !other.is_lease),
                has_handle_caching: all.has_handle_caching || other.caching.has_handle_caching(),
                excludes_write_caching: all.excludes_write_caching
                    || caches
                    || other.is_lease
                    || !other.is_stat_only,
            }
        })
    }

    /// How much of a requested lease can be granted.
    fn lease_state(self, requested: LeaseState, file_has_locks: bool) -> LeaseState {
        if self.caches_writes || file_has_locks {
            return LeaseState::NONE;
        }
        let mut state = requested;
        if self.excludes_write_caching {
            state = state.without(LeaseState::WRITE);
        }
        // A lease gets no handle caching while another open has an oplock.
        if self.has_oplock {
            state = state.without(LeaseState::HANDLE);
        }
        state
    }

    /// How much of a requested oplock can be granted.
    fn oplock(self, requested: Oplock) -> Oplock {
        if self.caches_writes || self.has_handle_caching {
            Oplock::None
        } else if self.excludes_write_caching {
            Oplock::LevelII
        } else {
            requested
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state::{LeaseEpoch, LeaseKey};

    const LEASE_STATES: [&str; 8] = ["-", "R", "H", "RH", "W", "RW", "WH", "RWH"];
    const LEASE: Lease = Lease {
        key: LeaseKey([1; 16]),
        state: LeaseState::NONE,
        epoch: LeaseEpoch(7),
        version: LeaseVersion::V2,
        parent: None,
    };

    /// A lease state as it is displayed.
    fn state(letters: &str) -> LeaseState {
        let bits = LEASE_STATES.iter().position(|state| *state == letters).expect("a lease state");
        LeaseState(u32::try_from(bits).expect("three bits"))
    }

    /// An oplock or a lease as it is displayed.
    fn oplock(display: &str) -> Oplock {
        match display {
            "none" => Oplock::None,
            "level2" => Oplock::LevelII,
            "exclusive" => Oplock::Exclusive,
            "batch" => Oplock::Batch,
            letters => Oplock::Lease(Lease { state: state(letters), ..LEASE }),
        }
    }

    /// Another open with this oplock or lease.
    fn other(display: &str, is_stat_only: bool) -> OtherOpen {
        let oplock = oplock(display);
        OtherOpen { caching: oplock.caching(), is_lease: oplock.lease().is_some(), is_stat_only }
    }

    /// What is granted beside these opens, if the file has no locks.
    fn granted(requested: &str, others: &[OtherOpen]) -> String {
        grant(oplock(requested), false, false, others.iter().copied(), false).to_string()
    }

    /// A required break as text: the state that is left, with `!` if the request waits, or `.` for none.
    fn required(cause: BreakCause, held: &str) -> String {
        match required_break(cause, state(held)) {
            None => ".".to_owned(),
            Some(RequiredBreak { to, waits }) => format!("{to}{}", if waits { "!" } else { "" }),
        }
    }

    #[test]
    fn every_cause_breaks_every_state_as_specified() {
        let open = |overwrites, excludes| BreakCause::Open { overwrites, excludes };
        let causes = [
            open(false, false),
            open(true, false),
            open(false, true),
            open(true, true),
            BreakCause::Write,
            BreakCause::Lock,
            BreakCause::RenameOrDelete,
            BreakCause::ChangeInDirectory,
        ];
        // For oplocks as well: level II is R, exclusive RW, batch RWH. The last three states are never
        // granted.
        for (held, expected) in [
            //       opens, overwrites, excludes, does both, writes, locks, renames, changes a directory
            ("-", [".", ".", ".", ".", ".", ".", ".", "."]),
            ("R", [".", "-", ".", ".", "-", "-", ".", "-"]),
            ("RH", [".", "-", "R!", "R!", "-", "-", "R!", "-"]),
            ("RW", ["R!", "-!", ".", ".", "-!", "-!", ".", "-"]),
            ("RWH", ["RH!", "-!", "RW!", "RW!", "-!", "-!", "RW!", "-"]),
            ("H", [".", "-", "-!", "-!", "-", "-", "-!", "-"]),
            ("W", ["-!", "-!", ".", ".", "-!", "-!", ".", "-"]),
            ("WH", ["H!", "-!", "W!", "W!", "-!", "-!", "W!", "-"]),
        ] {
            assert_eq!(causes.map(|cause| required(cause, held)), expected, "held {held}");
        }
    }

    #[test]
    fn a_share_mode_conflict_is_the_greater_cause() {
        for overwrites in [false, true] {
            let compatible = BreakCause::Open { overwrites, excludes: false };
            assert!(BreakCause::Open { overwrites, excludes: true } > compatible);
        }
    }

    /// row 9.read-only-lease: every state, and level II.
    #[test]
    fn breaks_of_read_caching_need_no_acknowledgement() {
        for held in LEASE_STATES {
            assert_eq!(needs_ack(state(held)), held.contains(['H', 'W']), "{held}");
        }
        assert!(!needs_ack(Oplock::LevelII.caching()));
    }

    #[test]
    fn level_two_ends_with_the_writes_of_its_own_holder() {
        let open = BreakCause::Open { overwrites: false, excludes: false };
        for own in ["none", "level2", "exclusive", "batch", "R", "RH", "RWH"] {
            for cause in [
                open,
                BreakCause::Write,
                BreakCause::Lock,
                BreakCause::RenameOrDelete,
                BreakCause::ChangeInDirectory,
            ] {
                let expected = own == "level2" && matches!(cause, BreakCause::Write | BreakCause::Lock);
                assert_eq!(breaks_own_oplock(cause, oplock(own)), expected, "{own} {cause:?}");
            }
        }
    }

    #[test]
    fn broken_oplocks_go_down_to_level_two_or_none() {
        for to in LEASE_STATES {
            let expected = if to.contains('R') { Oplock::LevelII } else { Oplock::None };
            assert_eq!(oplock_after(state(to)), expected, "{to}");
        }
    }

    /// What is granted of each request beside each kind of open. smbtorture's lease.request, lease.break and
    /// lease.oplock test parts of this table.
    #[test]
    fn as_much_is_granted_as_the_other_opens_allow() {
        let columns: [&[OtherOpen]; 9] = [
            &[],
            &[other("none", true)],
            &[other("none", false)],
            &[other("level2", false)],
            &[other("-", true)],
            &[other("R", false)],
            &[other("RH", false)],
            &[other("RWH", false)],
            &[other("R", false), other("level2", false), other("RH", false)],
        ];
        for (requested, expected) in [
            //         alone, stat open, any open, level II, lease -, R, RH, RWH, all of R and level II and RH
            ("none", "none none none none none none none none none"),
            ("level2", "level2 level2 level2 level2 level2 level2 none none none"),
            ("exclusive", "exclusive exclusive level2 level2 level2 level2 none none none"),
            ("batch", "batch batch level2 level2 level2 level2 none none none"),
            ("-", "- - - - - - - - -"),
            ("R", "R R R R R R R - R"),
            ("RH", "RH RH RH R RH RH RH - R"),
            ("RW", "RW RW R R R R R - R"),
            ("RWH", "RWH RWH RH R RH RH RH - R"),
            ("H", "- - - - - - - - -"),
            ("W", "- - - - - - - - -"),
            ("WH", "- - - - - - - - -"),
        ] {
            assert_eq!(columns.map(|others| granted(requested, others)).join(" "), expected, "{requested}");
        }
    }

    /// As in smbtorture's lease.break and lease.oplock: what the first open keeps, and what the second one
    /// gets.
    #[test]
    fn second_open_breaks_the_first_and_gets_what_is_left() {
        let requests = ["R", "RH", "RW", "RWH", "level2", "exclusive", "batch"];
        for (held, left, given) in [
            ("R", "R", ["R", "RH", "R", "RH", "level2", "level2", "level2"]),
            ("RH", "RH", ["R", "RH", "R", "RH", "none", "none", "none"]),
            ("RW", "R", ["R", "RH", "R", "RH", "level2", "level2", "level2"]),
            ("RWH", "RH", ["R", "RH", "R", "RH", "none", "none", "none"]),
            ("level2", "level2", ["R", "R", "R", "R", "level2", "level2", "level2"]),
            ("exclusive", "level2", ["R", "R", "R", "R", "level2", "level2", "level2"]),
            ("batch", "level2", ["R", "R", "R", "R", "level2", "level2", "level2"]),
        ] {
            let open = BreakCause::Open { overwrites: false, excludes: false };
            let holder = oplock(held);
            let to = required_break(open, holder.caching()).map_or(holder.caching(), |required| required.to);
            let after = match holder {
                Oplock::Lease(lease) => Oplock::Lease(Lease { state: to, ..lease }),
                _ => oplock_after(to),
            };
            assert_eq!(after.to_string(), left, "{held}");
            assert_eq!(requests.map(|requested| granted(requested, &[other(left, false)])), given, "{held}");
        }
    }

    #[test]
    fn nothing_is_cached_beside_an_open_that_caches_writes() {
        for held in ["RW", "RWH", "exclusive", "batch"] {
            for requested in ["level2", "exclusive", "batch", "R", "RH", "RW", "RWH"] {
                for is_stat_only in [false, true] {
                    let others = [other("none", true), other(held, is_stat_only), other("-", true)];
                    let display = granted(requested, &others);
                    assert_eq!(oplock(&display).caching(), LeaseState::NONE, "{requested} beside {held}");
                }
            }
        }
    }

    #[test]
    fn nothing_is_granted_beside_byte_range_locks() {
        for requested in ["level2", "exclusive", "batch", "R", "RH", "RW", "RWH"] {
            let granted = grant(oplock(requested), false, false, [].into_iter(), true);
            assert_eq!(granted.caching(), LeaseState::NONE, "{requested}");
        }
    }

    /// row 10.1: RW and RWH are granted without W.
    /// row 10.2: no oplock is granted.
    #[test]
    fn directories_get_no_write_caching_and_like_stat_opens_no_oplocks() {
        for (requested, on_directory, to_stat_open) in [
            ("none", "none", "none"),
            ("level2", "none", "none"),
            ("exclusive", "none", "none"),
            ("batch", "none", "none"),
            ("-", "-", "-"),
            ("R", "R", "R"),
            ("RH", "RH", "RH"),
            ("RW", "R", "RW"),
            ("RWH", "RH", "RWH"),
            ("H", "-", "-"),
            ("W", "-", "-"),
            ("WH", "-", "-"),
        ] {
            let granted = |is_directory, is_stat_only| {
                grant(oplock(requested), is_directory, is_stat_only, [].into_iter(), false).to_string()
            };
            assert_eq!(granted(true, false), on_directory, "{requested}");
            assert_eq!(granted(true, true), on_directory, "{requested}");
            assert_eq!(granted(false, true), to_stat_open, "{requested}");
        }
    }

    /// row 4.5.change: a new lease increments the epoch.
    /// row 4.5.not-granted: without a grant the epoch stays.
    /// row 4.5.v1: a lease of version 1 has no epoch.
    #[test]
    fn epoch_of_a_new_lease_follows_the_one_that_its_client_knows() {
        for (version, known, requested, expected) in [
            (LeaseVersion::V2, 7, "RWH", 8),
            (LeaseVersion::V2, 7, "-", 7),
            (LeaseVersion::V2, 7, "WH", 7),
            (LeaseVersion::V2, u16::MAX, "R", 0),
            (LeaseVersion::V1, 0, "RWH", 0),
            (LeaseVersion::V1, 7, "-", 0),
        ] {
            let lease = Lease { state: state(requested), version, epoch: LeaseEpoch(known), ..LEASE };
            let granted = grant(Oplock::Lease(lease), false, false, [].into_iter(), false).lease().unwrap();
            assert_eq!(granted.epoch, LeaseEpoch(expected), "{version:?} {requested}");
        }
    }

    /// row 4.5.change: the table of smbtorture's lease.upgrade2, with the epochs.
    #[test]
    fn a_create_never_downgrades_a_lease() {
        for (current, expected) in [
            //      asked for: -, R, H, RH, W, RW, WH, RWH
            ("-", ["-", "R", "-", "RH", "-", "RW", "-", "RWH"]),
            ("R", ["R", "R", "R", "RH", "R", "RW", "R", "RWH"]),
            ("RH", ["RH", "RH", "RH", "RH", "RH", "RH", "RH", "RWH"]),
            ("RW", ["RW", "RW", "RW", "RW", "RW", "RW", "RW", "RWH"]),
            ("RWH", ["RWH"; 8]),
        ] {
            let lease = Lease { state: state(current), ..LEASE };
            for (requested, expected) in LEASE_STATES.into_iter().zip(expected) {
                let of_file = upgraded(lease, state(requested), false, false, [].into_iter(), false);
                let epoch = if expected == current { lease.epoch } else { lease.next_epoch() };
                assert_eq!(
                    of_file,
                    Lease { state: state(expected), epoch, ..LEASE },
                    "{current} {requested}"
                );

                let breaking = upgraded(lease, state(requested), true, false, [].into_iter(), false);
                assert_eq!(breaking, lease, "a lease that is broken is not upgraded");
                let locked = upgraded(lease, state(requested), false, false, [].into_iter(), true);
                assert_eq!(locked, lease, "nor is one of a file with locks");
            }
        }
    }

    /// The table of smbtorture's lease.upgrade3: a lease gets all that is requested, or nothing.
    #[test]
    fn lease_is_upgraded_if_the_others_leave_all_of_it() {
        for beside in ["R", "RH"] {
            for (current, expected) in [
                //     asked for: -, R, RH, RW, RWH
                ("-", ["-", "R", "RH", "-", "-"]),
                ("R", ["R", "R", "RH", "R", "R"]),
                ("RH", ["RH"; 5]),
            ] {
                let lease = Lease { state: state(current), ..LEASE };
                let upgrades = ["-", "R", "RH", "RW", "RWH"].map(|requested| {
                    let others = [other(beside, false)].into_iter();
                    upgraded(lease, state(requested), false, false, others, false).state.to_string()
                });
                assert_eq!(upgrades, expected, "{current} beside {beside}");
            }
        }
        // A lease on a directory is upgraded to what a directory can have.
        let lease = Lease { state: state("R"), ..LEASE };
        let of_directory = upgraded(lease, state("RWH"), false, true, [].into_iter(), false);
        assert_eq!(of_directory.state, state("RH"));
    }

    /// row 9.lease-ack-subset: all pairs of states.
    #[test]
    fn lease_is_acknowledged_down_to_a_part_of_what_was_left() {
        for to in LEASE_STATES {
            for acknowledged in LEASE_STATES {
                let is_part = acknowledged.chars().all(|letter| letter == '-' || to.contains(letter));
                assert_eq!(accept_lease_ack(state(to), state(acknowledged)), is_part, "{to} {acknowledged}");
            }
        }
    }

    /// row 9.oplock-ack-level: the valid and the invalid levels.
    #[test]
    fn oplock_is_acknowledged_down_to_level_two_or_none() {
        for (to, level, expected) in [
            ("R", OplockLevel::LevelII, Some(Oplock::LevelII)),
            ("R", OplockLevel::None, Some(Oplock::None)),
            // The client was offered level II; since then even that has been broken.
            ("-", OplockLevel::LevelII, Some(Oplock::None)),
            ("-", OplockLevel::None, Some(Oplock::None)),
            ("R", OplockLevel::Exclusive, None),
            ("R", OplockLevel::Batch, None),
            ("R", OplockLevel::Lease, None),
            ("-", OplockLevel::Lease, None),
        ] {
            assert_eq!(accept_oplock_ack(state(to), level), expected, "{to} {level}");
        }
    }
}
