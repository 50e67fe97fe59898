//! Tests which entries count as stale after a CTDB recovery has brought back older records, and how they are
//! removed.

use std::collections::BTreeSet;

use samba::placing::{Edit, LiveHolders, Traces, has_contradicting_open, place_byte_range_locks};
use samba::records::{BrlockEntry, LockingRecord, ServerId, ShareModeEntry, UnixMicros};
use samba::{Layout, OpenImage};
use statedb::{ByteRangeLock, ClientGuid, DurableFileId, LeaseKey};

use crate::situation::{Situation, entry_placed, images, record_of, share_modes_of, situations, stored};

const LIVING: ServerId = ServerId { pid: 4711, task_id: 0, vnn: 1, unique_id: 4711 };
const DEAD: ServerId = ServerId { pid: 4712, task_id: 0, vnn: 2, unique_id: 4712 };
const KNOWN: DurableFileId = DurableFileId(77);
const FORGOTTEN: DurableFileId = DurableFileId(78);

fn is_alive(process: ServerId) -> bool {
    process == LIVING
}

fn present() -> LiveHolders<impl Fn(ServerId) -> bool, impl Fn(DurableFileId) -> bool> {
    LiveHolders { is_alive, is_known: |id| id == KNOWN }
}

/// Builds share-mode entries for four other clients, each with its own lease and open time. The first two
/// entries are valid, and the last two are stale.
fn others(image: &OpenImage) -> [ShareModeEntry; 4] {
    let made_at = image.entry().time;
    let entry = |number: u8, server_id: ServerId, id: u64| ShareModeEntry {
        server_id,
        op_type: ShareModeEntry::LEASE_OPLOCK,
        client_guid: ClientGuid([number; 16]),
        lease_key: LeaseKey([number; 16]),
        time: UnixMicros { seconds: made_at.seconds + u64::from(number), ..made_at },
        share_file_id: id,
        ..image.entry().clone()
    };
    [
        entry(1, LIVING, 5),
        entry(2, ServerId::DISCONNECTED, KNOWN.0),
        entry(3, DEAD, 6),
        entry(4, ServerId::DISCONNECTED, FORGOTTEN.0),
    ]
}

fn entries(record: &LockingRecord) -> Vec<ShareModeEntry> {
    record.share_modes().map_or_else(Vec::new, |share_modes| share_modes.entries.clone())
}

#[test]
fn only_stale_entries_are_removed() {
    for image in images("rwh_v2_locks") {
        let all = others(&image);
        let removal = present().remove_stale_entries(Some(record_of(&image, &all)), image.file()).unwrap();
        assert_eq!(entries(&stored(removal.edit)), all[..2]);
        let unused: BTreeSet<_> = all[2..].iter().filter_map(ShareModeEntry::lease).collect();
        assert_eq!(removal.unused_leases, unused);

        let removal =
            present().remove_stale_entries(Some(record_of(&image, &all[2..])), image.file()).unwrap();
        assert_eq!(removal.edit, Edit::Delete);
        for quiet in [None, Some(record_of(&image, &all[..2]))] {
            assert_eq!(present().remove_stale_entries(quiet, image.file()).unwrap().edit, Edit::Keep);
        }
    }
}

#[test]
fn only_stale_locks_are_removed() {
    for layout in Layout::ALL {
        let lock = Situation::load(layout, "rwh_v2_locks").image().byte_range_locks()[0];
        let locks = [
            (LIVING, 5),
            (ServerId::DISCONNECTED, KNOWN.0),
            (DEAD, 6),
            (ServerId::DISCONNECTED, FORGOTTEN.0),
        ]
        .map(|(server_id, open)| BrlockEntry {
            server_id,
            ..BrlockEntry::disconnected(DurableFileId(open), lock, false)
        });
        assert_eq!(stored(present().remove_stale_locks(&locks)), locks[..2]);
        assert_eq!(present().remove_stale_locks(&locks[2..]), Edit::Delete);
        assert_eq!(present().remove_stale_locks(&locks[..2]), Edit::Keep);
    }
}

/// A CTDB recovery may bring back records in which the open still belongs to an earlier process, not to the
/// process that the orphan's image names. Placing must still recognise the orphan's entry and locks in those
/// records. It must replace them, not duplicate them.
#[test]
fn orphan_is_found_in_older_records_than_its_own() {
    for situation in situations("rwh_v2_locks") {
        let image = situation.image();
        let locking = situation.locking();
        let older: Vec<_> =
            entries(&locking).into_iter().map(|entry| ShareModeEntry { server_id: DEAD, ..entry }).collect();
        let of_dead = |lock: &ByteRangeLock| BrlockEntry {
            server_id: DEAD,
            ..BrlockEntry::disconnected(image.durable_file_id(), *lock, false)
        };
        let locks: Vec<_> = image.byte_range_locks().iter().map(of_dead).collect();

        let traces = Traces::of_orphan(&image, None, is_alive);
        let placed = stored(entry_placed(Some(record_of(&image, &older)), &image, traces).unwrap());
        assert_eq!(entries(&placed).len(), 1, "smbd refuses a reclaim beside another entry");
        assert!(placed.has_disconnected(image.durable_file_id()));
        let placed = stored(place_byte_range_locks(&locks, &image, traces));
        assert_eq!(placed.len(), image.byte_range_locks().len());
        assert!(placed.iter().all(|lock| lock.server_id == ServerId::DISCONNECTED));
    }
}

/// If the file was renamed after the local share-mode record was written, placing the orphan must write the
/// file's new name into that record.
#[test]
fn name_of_an_orphans_file_is_taken_from_its_image() {
    for situation in situations("rwh_v2_locks") {
        let image = situation.image();
        let mut older = situation.locking();
        let data = share_modes_of(&mut older).data.as_mut().unwrap();
        data.base_name = Some("older".to_owned());
        let epoch = data.unique_content_epoch;
        let traces = Traces::of_orphan(&image, None, is_alive);
        let placed = stored(entry_placed(Some(older), &image, traces).unwrap());
        let data = placed.share_modes().unwrap().data.as_ref().unwrap();
        assert_eq!(data.base_name.as_deref(), Some(image.path()));
        assert_ne!(data.unique_content_epoch, epoch, "smbd would keep the older data in its cache");
    }
}

#[test]
fn stale_entries_contradict_no_orphan() {
    for image in images("rwh_v2_locks") {
        let all = others(&image);
        let traces = Traces::of_orphan(&image, None, is_alive);
        let is_contradicted = |entries: &[ShareModeEntry]| {
            let record = present().entries_of(&record_of(&image, entries), &[traces]);
            has_contradicting_open(&record, &image, traces, is_alive, |_, _| None)
        };
        assert!(!is_contradicted(&all[2..]));
        for other in &all[..2] {
            assert!(is_contradicted(std::slice::from_ref(other)), "{other:?}");
        }
    }
}
