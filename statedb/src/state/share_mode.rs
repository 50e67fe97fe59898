//! The rules for share modes, which decide whether two opens of a file exclude each other (MS-FSA
//! 2.1.5.1.2.2). This module also defines the kinds of access that do not break an oplock or lease.
//!
//! The share mode of an open applies as long as the open exists, even while it is disconnected.

use crate::state::{AccessMask, Oplock, ShareAccess};

impl AccessMask {
    /// FILE_READ_DATA; for a directory FILE_LIST_DIRECTORY.
    pub const READ_DATA: u32 = 0x0000_0001;
    /// FILE_WRITE_DATA; for a directory FILE_ADD_FILE.
    pub const WRITE_DATA: u32 = 0x0000_0002;
    /// FILE_APPEND_DATA; for a directory FILE_ADD_SUBDIRECTORY.
    pub const APPEND_DATA: u32 = 0x0000_0004;
    /// FILE_EXECUTE; for a directory FILE_TRAVERSE.
    pub const EXECUTE: u32 = 0x0000_0020;
    /// FILE_READ_ATTRIBUTES.
    pub const READ_ATTRIBUTES: u32 = 0x0000_0080;
    /// FILE_WRITE_ATTRIBUTES.
    pub const WRITE_ATTRIBUTES: u32 = 0x0000_0100;
    /// DELETE.
    pub const DELETE: u32 = 0x0001_0000;
    /// READ_CONTROL.
    pub const READ_CONTROL: u32 = 0x0002_0000;
    /// SYNCHRONIZE.
    pub const SYNCHRONIZE: u32 = 0x0010_0000;

    /// The access rights that do not touch the file's data, and so do not affect what other clients may
    /// cache.
    const STAT: u32 = Self::READ_ATTRIBUTES | Self::WRITE_ATTRIBUTES | Self::SYNCHRONIZE;

    /// Whether this is access to attributes only. Such an open never conflicts with another open's caching.
    #[must_use]
    pub fn is_stat_only(self) -> bool {
        self.0 & !Self::STAT == 0
    }

    /// Whether a CREATE with this access mask can break `held`, the oplock or lease of another open (MS-FSA
    /// 2.1.4.12, case OPEN). The right to read the security descriptor (`READ_CONTROL`) breaks oplocks, but
    /// not leases. A CREATE that overwrites the file breaks both, whatever its access mask is.
    #[must_use]
    pub fn breaks(self, held: Oplock) -> bool {
        match held {
            Oplock::Lease(_) => !Self(self.0 & !Self::READ_CONTROL).is_stat_only(),
            Oplock::None | Oplock::LevelII | Oplock::Exclusive | Oplock::Batch => !self.is_stat_only(),
        }
    }
}

impl ShareAccess {
    /// FILE_SHARE_READ.
    pub const READ: u32 = 0x1;
    /// FILE_SHARE_WRITE.
    pub const WRITE: u32 = 0x2;
    /// FILE_SHARE_DELETE.
    pub const DELETE: u32 = 0x4;
}

/// An open's own access rights, together with the access that it allows other opens of the file to have.
pub type ShareMode = (AccessMask, ShareAccess);

/// Whether two opens of a file exclude each other (MS-FSA 2.1.5.1.2.2): one of them has access that the other
/// does not share. Only opens with read, write or delete access can conflict.
#[must_use]
pub fn excludes(one: ShareMode, other: ShareMode) -> bool {
    has_data_access(one)
        && has_data_access(other)
        && (does_not_share(one, other) || does_not_share(other, one))
}

/// Pairs each `FILE_SHARE_*` bit with the access rights that it allows other opens to have.
const SHARED_FOR: [(u32, u32); 3] = [
    (ShareAccess::READ, AccessMask::READ_DATA | AccessMask::EXECUTE),
    (ShareAccess::WRITE, AccessMask::WRITE_DATA | AccessMask::APPEND_DATA),
    (ShareAccess::DELETE, AccessMask::DELETE),
];

fn has_data_access((access, _): ShareMode) -> bool {
    SHARED_FOR.iter().any(|(_, needed_for)| access.0 & needed_for != 0)
}

fn does_not_share((_, share): ShareMode, (access, _): ShareMode) -> bool {
    SHARED_FOR.iter().any(|(shared, needed_for)| access.0 & needed_for != 0 && share.0 & shared == 0)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixtures::lease;
    use crate::state::LeaseState;

    /// The access rights that can cause a sharing violation, each with the `FILE_SHARE_*` bit that permits
    /// it.
    const KINDS: [(u32, u32); 5] = [
        (AccessMask::READ_DATA, ShareAccess::READ),
        (AccessMask::EXECUTE, ShareAccess::READ),
        (AccessMask::WRITE_DATA, ShareAccess::WRITE),
        (AccessMask::APPEND_DATA, ShareAccess::WRITE),
        (AccessMask::DELETE, ShareAccess::DELETE),
    ];
    /// All access rights that cannot cause a sharing violation.
    const REST: u32 = !(AccessMask::READ_DATA
        | AccessMask::EXECUTE
        | AccessMask::WRITE_DATA
        | AccessMask::APPEND_DATA
        | AccessMask::DELETE);

    #[test]
    fn opens_exclude_each_other_unless_each_shares_what_the_other_may_do() {
        // Try every combination of access rights and share access for both opens.
        let kinds = |set: u32| (0..KINDS.len()).filter(move |bit| set & 1 << bit != 0).map(|bit| KINDS[bit]);
        let access = |set| kinds(set).fold(0, |mask, (access, _)| mask | access);
        let needs = |set| kinds(set).fold(0, |mask, (_, shared)| mask | shared);
        for (one, other) in (0..32).flat_map(|one| (0..32).map(move |other| (one, other))) {
            for (one_shares, other_shares) in (0..8).flat_map(|one| (0..8).map(move |other| (one, other))) {
                let compatible = one == 0
                    || other == 0
                    || (needs(other) & !one_shares == 0 && needs(one) & !other_shares == 0);
                for rest in [0, REST] {
                    let one = (AccessMask(access(one) | rest), ShareAccess(one_shares));
                    let other = (AccessMask(access(other) | rest), ShareAccess(other_shares));
                    assert_eq!(excludes(one, other), !compatible, "{one:?} {other:?}");
                }
            }
        }
    }

    #[test]
    fn stat_opens_can_access_only_attributes() {
        let stat = AccessMask::READ_ATTRIBUTES | AccessMask::WRITE_ATTRIBUTES | AccessMask::SYNCHRONIZE;
        for bit in 0..u32::BITS {
            let is_stat = stat & 1 << bit != 0;
            assert_eq!(AccessMask(1 << bit).is_stat_only(), is_stat, "bit {bit}");
            assert_eq!(AccessMask(stat | 1 << bit).is_stat_only(), is_stat, "bit {bit}");
        }
        assert!(AccessMask(0).is_stat_only());
    }

    /// The expected results follow smbtorture's tests `lease.statopen4` and `oplock.statopen1`.
    #[test]
    fn read_control_breaks_oplocks_but_not_leases() {
        let attributes = AccessMask::READ_ATTRIBUTES | AccessMask::SYNCHRONIZE;
        for (held, for_attributes, for_security) in [
            (Oplock::LevelII, false, true),
            (Oplock::Exclusive, false, true),
            (Oplock::Batch, false, true),
            (lease(1, LeaseState::READ), false, false),
        ] {
            assert_eq!(AccessMask(attributes).breaks(held), for_attributes, "{held}");
            assert_eq!(
                AccessMask(attributes | AccessMask::READ_CONTROL).breaks(held),
                for_security,
                "{held}"
            );
            assert!(AccessMask(attributes | AccessMask::READ_DATA).breaks(held), "{held}");
        }
    }
}
