//! Tests the detection of conflicts between an orphan and the opens or locks that Samba granted while the
//! orphan was missing from its databases.

use samba::placing::{Traces, has_contradicting_lock, has_contradicting_open};
use samba::records::{BrlockEntry, LockingRecord, ServerId, ShareModeEntry, UnixMicros};
use samba::{Layout, OpenImage};
use statedb::{AccessMask, ByteRangeLock, ClientGuid, DurableFileId, LeaseKey, LeaseState, ShareAccess};

use crate::situation::{Situation, delete_mark, placed_alone, record_of, share_modes_of, situations};

const RWH: u32 = LeaseState::READ | LeaseState::WRITE | LeaseState::HANDLE;
const RH: u32 = LeaseState::READ | LeaseState::HANDLE;
const READS: u32 = AccessMask::READ_DATA;
const WRITES: u32 = AccessMask::READ_DATA | AccessMask::WRITE_DATA;
const STAT: u32 = AccessMask::READ_ATTRIBUTES | AccessMask::SYNCHRONIZE;
const ALL: u32 = ShareAccess::READ | ShareAccess::WRITE | ShareAccess::DELETE;

/// The smbd process that holds the opens that compete with the orphan in these tests.
const OTHER_PROCESS: ServerId = ServerId { pid: 4711, task_id: 0, vnn: 1, unique_id: 4711 };

/// The creation time of the competing opens, which is later than the orphan's.
const LATER: UnixMicros = UnixMicros { seconds: 5_000_000_000, micros: 0 };

/// An orphan with the given lease state and access mask. Its share mode allows all access by others.
fn leased_orphan(layout: Layout, state: u32, access: u32) -> OpenImage {
    let situation = Situation::load(layout, "rwh_v2_locks");
    let mut image = situation.image();
    let mut lease = image.lease().unwrap().clone();
    lease.current_state = LeaseState(state);
    image.update_lease(&image.lease_record_key().unwrap(), Some(&lease.encode(layout))).unwrap();
    with_access(image, access)
}

fn with_access(mut image: OpenImage, access: u32) -> OpenImage {
    let entry = ShareModeEntry {
        access_mask: AccessMask(access),
        share_access: ShareAccess(ALL),
        ..image.entry().clone()
    };
    let record = record_of(&image, &[entry]);
    image.update_locking(Some(&record.encode(image.layout()))).unwrap();
    image
}

/// Another client's open, which has no oplock and allows all access by others.
fn other(image: &OpenImage, access: u32) -> ShareModeEntry {
    ShareModeEntry {
        server_id: OTHER_PROCESS,
        op_type: ShareModeEntry::NO_OPLOCK,
        client_guid: ClientGuid::default(),
        lease_key: LeaseKey([0; 16]),
        access_mask: AccessMask(access),
        share_access: ShareAccess(ALL),
        time: LATER,
        share_file_id: 1,
        ..image.entry().clone()
    }
}

fn with_lease(entry: ShareModeEntry) -> ShareModeEntry {
    ShareModeEntry {
        op_type: ShareModeEntry::LEASE_OPLOCK,
        client_guid: ClientGuid([7; 16]),
        lease_key: LeaseKey([7; 16]),
        ..entry
    }
}

fn away(entry: ShareModeEntry) -> ShareModeEntry {
    ShareModeEntry { server_id: ServerId::DISCONNECTED, share_file_id: 4711, ..entry }
}

fn is_alive(server_id: ServerId) -> bool {
    server_id == OTHER_PROCESS
}

/// Whether the open `entry` conflicts with the orphan `image`. `lease` is the state of the entry's lease, or
/// `None` if the state is unknown or there is no lease.
fn is_contradicted(image: &OpenImage, entry: ShareModeEntry, lease: Option<u32>) -> bool {
    let record = record_of(image, &[entry]);
    let traces = Traces::of_orphan(image, None, is_alive);
    has_contradicting_open(&record, image, traces, is_alive, |_, _| lease.map(LeaseState))
}

#[test]
fn missing_and_dead_entries_do_not_contradict() {
    for layout in Layout::ALL {
        let image = leased_orphan(layout, RWH, WRITES);
        let traces = Traces::of_orphan(&image, None, is_alive);
        let lease_state = |_, _| None;
        for record in [LockingRecord::default(), record_of(&image, &[])] {
            assert!(!has_contradicting_open(&record, &image, traces, is_alive, lease_state));
        }
        let dead =
            ShareModeEntry { server_id: ServerId { pid: 1, ..OTHER_PROCESS }, ..other(&image, WRITES) };
        assert!(!is_contradicted(&image, dead, None));
    }
}

#[test]
fn share_modes_exclude_in_both_directions() {
    for layout in Layout::ALL {
        let image = leased_orphan(layout, RH, READS);
        let unshared =
            ShareModeEntry { share_access: ShareAccess(ShareAccess::WRITE), ..other(&image, READS) };
        assert!(is_contradicted(&image, unshared.clone(), None));
        assert!(is_contradicted(&image, away(unshared.clone()), None));
        assert!(!is_contradicted(&image, ShareModeEntry { access_mask: AccessMask(STAT), ..unshared }, None));
        // Now the other direction: this orphan allows others only to read, so an open with delete access
        // conflicts with it.
        let image = Situation::load(layout, "batch_v2").image();
        assert!(is_contradicted(&image, other(&image, AccessMask::DELETE), None));
    }
}

/// An open conflicts with an orphan if either would have broken the other's lease. Each row lists the
/// orphan's lease and access, then the other open's access and lease. The two booleans at the end say whether
/// a conflict is expected. The first applies when the other open is connected, and the second when it is
/// disconnected.
#[test]
fn caching_that_would_have_been_broken_contradicts() {
    for layout in Layout::ALL {
        for (orphan, access, entry_access, lease, connected, disconnected) in [
            // An open that can access only attributes breaks no caching.
            (RWH, WRITES, STAT, None, false, false),
            (RWH, WRITES, STAT | AccessMask::READ_CONTROL, None, false, false),
            (RH, READS, STAT, Some(RH), false, false),
            (RWH, WRITES, STAT, Some(RWH), false, false),
            // Write caching conflicts with every other open that can access the file's data.
            (RWH, WRITES, READS, None, true, true),
            (RH, READS, READS, Some(RWH), true, true),
            // Read caching is compatible with other readers, and with disconnected writers, which cannot
            // write.
            (RH, READS, READS, None, false, false),
            (RH, WRITES, READS, Some(RH), false, false),
            (RH, READS, WRITES, None, true, false),
            (RH, READS, WRITES, Some(RH), true, false),
        ] {
            let image = leased_orphan(layout, orphan, access);
            let entry = other(&image, entry_access);
            let entry = if lease.is_some() { with_lease(entry) } else { entry };
            let found =
                [is_contradicted(&image, entry.clone(), lease), is_contradicted(&image, away(entry), lease)];
            assert_eq!(found, [connected, disconnected], "{orphan} {access:#x}, {entry_access:#x} {lease:?}");
        }
    }
}

#[test]
fn batch_oplock_is_broken_by_reading_the_security_descriptor() {
    for layout in Layout::ALL {
        let image = with_access(Situation::load(layout, "batch_v2").image(), WRITES);
        assert!(!is_contradicted(&image, other(&image, STAT), None));
        assert!(is_contradicted(&image, other(&image, STAT | AccessMask::READ_CONTROL), None));
        let batch = ShareModeEntry { op_type: ShareModeEntry::BATCH_OPLOCK, ..other(&image, READS) };
        let image = leased_orphan(layout, RH, READS);
        assert!(is_contradicted(&image, batch.clone(), None));
        assert!(!is_contradicted(
            &image,
            ShareModeEntry { op_type: ShareModeEntry::LEVEL_II_OPLOCK, ..batch },
            None
        ));
    }
}

#[test]
fn lease_that_is_not_known_may_allow_everything() {
    for layout in Layout::ALL {
        let image = leased_orphan(layout, RH, READS);
        assert!(is_contradicted(&image, with_lease(other(&image, READS)), None));
    }
}

#[test]
fn opens_of_one_lease_do_not_break_each_other() {
    for layout in Layout::ALL {
        let image = leased_orphan(layout, RWH, WRITES);
        let (client_guid, lease_key) = image.entry().lease().unwrap();
        let own = ShareModeEntry { client_guid, lease_key, ..with_lease(other(&image, WRITES)) };
        assert!(!is_contradicted(&image, own.clone(), Some(RWH)));
        assert!(is_contradicted(&image, ShareModeEntry { share_access: ShareAccess(0), ..own }, Some(RWH)));
    }
}

/// smbd removes an orphan's entry when it grants a conflicting open. So while the entry exists, nothing
/// contradicts the orphan.
#[test]
fn nothing_contradicts_an_orphan_that_is_in_the_record() {
    for layout in Layout::ALL {
        let image = leased_orphan(layout, RH, READS);
        for own in [image.entry().clone(), placed_alone(&image).share_modes().unwrap().entries[0].clone()] {
            let record = record_of(&image, &[own, other(&image, WRITES)]);
            let traces = Traces::of_orphan(&image, None, is_alive);
            assert!(!has_contradicting_open(&record, &image, traces, is_alive, |_, _| None));
        }
    }
}

/// A delete-on-close mark for a different file name must not count as a conflict. Such a mark can come from a
/// deleted file that had the same inode, if a CTDB recovery has brought back that file's record.
#[test]
fn only_a_mark_for_deletion_of_its_own_name_contradicts() {
    for layout in Layout::ALL {
        let image = leased_orphan(layout, RH, READS);
        let own_name = image.entry().name_hash;
        let traces = Traces::of_orphan(&image, None, is_alive);
        for (name, contradicts) in [(own_name, true), (own_name ^ 1, false)] {
            let mut record = record_of(&image, &[other(&image, STAT)]);
            share_modes_of(&mut record).data.as_mut().unwrap().delete_tokens.marks.push(delete_mark(name));
            assert_eq!(has_contradicting_open(&record, &image, traces, is_alive, |_, _| None), contradicts);
        }
    }
}

/// Two durable opens share a lease. Each is checked against a record in which the other has been placed.
#[test]
fn orphans_that_existed_together_do_not_contradict_each_other() {
    for situation in situations("two_opens_one_lease") {
        let images = situation.two_images();
        for (one, other) in [(&images[0], &images[1]), (&images[1], &images[0])] {
            let record = placed_alone(one);
            let traces = Traces::of_orphan(other, None, |_| false);
            assert!(!has_contradicting_open(&record, other, traces, |_| false, |_, _| None));
            let locks: Vec<_> = one
                .byte_range_locks()
                .iter()
                .map(|lock| BrlockEntry::disconnected(one.durable_file_id(), *lock, false))
                .collect();
            assert!(!has_contradicting_lock(&locks, &record, other, |_| false));
        }
    }
}

/// Guards against a quadratic check: comparing every lock with every other lock and open would take minutes.
#[test]
fn an_orphan_is_checked_against_very_many_opens_and_locks_of_its_lease() {
    const COUNT: u64 = 100_000;
    let lock = |offset| ByteRangeLock { offset, length: 1, exclusive: true };
    let image = leased_orphan(Layout::V4_22, RH, READS);
    let image = image.with_byte_range_locks((0..COUNT).map(|at| lock(2 * at)).collect());
    let entry =
        |id| ShareModeEntry { server_id: ServerId::DISCONNECTED, share_file_id: id, ..image.entry().clone() };
    let record = record_of(&image, &Vec::from_iter((0..COUNT).map(entry)));
    let mut locks: Vec<_> =
        (0..COUNT).map(|id| BrlockEntry::disconnected(DurableFileId(id), lock(2 * id + 1), false)).collect();
    assert!(!has_contradicting_lock(&locks, &record, &image, is_alive));
    locks.push(BrlockEntry::disconnected(DurableFileId(0), lock(COUNT), false));
    assert!(has_contradicting_lock(&locks, &record, &image, is_alive));
}

#[test]
fn locks_of_others_overlap_or_break_caching() {
    for layout in Layout::ALL {
        let image = leased_orphan(layout, RH, READS);
        let own = image.byte_range_locks()[0];
        assert!(own.exclusive);
        let lock = |start, exclusive| BrlockEntry {
            server_id: OTHER_PROCESS,
            ..BrlockEntry::disconnected(
                DurableFileId(4711),
                ByteRangeLock { offset: start, length: 1, exclusive },
                false,
            )
        };
        let elsewhere = own.offset + own.length;
        let judge = |lock: BrlockEntry, entry: ShareModeEntry| {
            has_contradicting_lock(&[lock], &record_of(&image, &[entry]), &image, is_alive)
        };
        let stranger = other(&image, READS);
        assert!(judge(lock(own.offset, false), stranger.clone()));
        assert!(judge(lock(elsewhere, false), stranger.clone()));

        let (client_guid, lease_key) = image.entry().lease().unwrap();
        let friend = ShareModeEntry { client_guid, lease_key, ..with_lease(stranger.clone()) };
        assert!(judge(lock(own.offset, false), friend.clone()));
        assert!(!judge(lock(elsewhere, false), friend.clone()));
        // If the process has one open under the orphan's lease and one without a lease, the lock may belong
        // to either, so it must count as a conflict.
        let record = record_of(&image, &[friend, stranger.clone()]);
        assert!(has_contradicting_lock(&[lock(elsewhere, true)], &record, &image, is_alive));

        let dead = BrlockEntry { server_id: ServerId { pid: 1, ..OTHER_PROCESS }, ..lock(own.offset, true) };
        assert!(!judge(dead, stranger.clone()));
        let itself = BrlockEntry { smblctx: image.durable_file_id().0, ..lock(own.offset, true) };
        assert!(!judge(itself, stranger));
    }
}
