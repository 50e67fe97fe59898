//! Tests that an orphan's records are written just as smbd writes those of a disconnected open, and that
//! removing the orphan leaves nothing behind.

use std::collections::BTreeSet;

use samba::placing::{
    Edit, EditError, EntryRemoval, Removed, Traces, place_byte_range_locks, place_entry, place_lease,
    place_open_global, remove_byte_range_locks, remove_entry, remove_lease_file, remove_open_global,
};
use samba::records::{BrlockEntry, LeaseRecord, LockingRecord, NtTime, OpenGlobal, ServerId, ShareModeData};
use samba::{Layout, OpenImage};
use shim_protocol::Database;
use statedb::{ClientGuid, LeaseKey, LeaseState};

use crate::situation::{Situation, entry_placed, images, placed_alone, share_modes_of, situations, stored};

/// Returns the `Traces` for an open that has no record in this node's `smbXsrv_open_global.tdb`. These
/// `Traces` recognise the open's share-mode entries and locks only by its persistent id.
fn none(image: &OpenImage) -> Traces {
    Traces::of_record(image.durable_file_id(), None)
}

fn alive(_: ServerId) -> bool {
    true
}

fn dead(_: ServerId) -> bool {
    false
}

fn lease_of(image: &OpenImage) -> BTreeSet<(ClientGuid, LeaseKey)> {
    image.entry().lease().into_iter().collect()
}

/// Compares the placed records with those that a real smbd stored for the same open after it lost the
/// connection.
#[test]
fn orphan_looks_as_smbd_leaves_an_open_after_a_clean_loss() {
    for layout in Layout::ALL {
        for name in ["rwh_v2_locks", "batch_v1_lock"] {
            let image = Situation::load(layout, name).image();
            let lost = Situation::load(layout, &format!("{name}_disconnected"));

            let expected = lost.open_global();
            let cookie = expected.backend_cookie.as_ref().unwrap();
            let mut placed =
                stored(place_open_global(None, &image, expected.disconnect_time, alive).unwrap());
            // Copy from `expected` the fields that only the smbd process can know. They record how often smbd
            // stored the record, whether the file was written to, and which locks had a sequence number.
            placed.seqnum = expected.seqnum;
            placed.lock_sequence_array = expected.lock_sequence_array;
            let placed_cookie = placed.backend_cookie.as_mut().unwrap();
            placed_cookie.update_write_time_triggered = cookie.update_write_time_triggered;
            // The placed cookie normally tells the shim to read the file's metadata during the reclaim. But
            // if smbd has already stored the metadata in the cookie at a disconnect, the placed cookie keeps
            // those values.
            assert_eq!(placed_cookie.stat.mode, shim_protocol::MODE_TO_BE_READ);
            let mut lost_before = image.clone();
            lost_before.update_open_global(lost.value(Database::OpenGlobal)).unwrap();
            let lost_before = stored(place_open_global(None, &lost_before, NtTime(1), alive).unwrap());
            assert_eq!(lost_before.backend_cookie.unwrap().stat, cookie.stat, "{name}");
            placed_cookie.stat = cookie.stat.clone();
            assert_eq!(placed, expected, "{name}");

            let placed = placed_alone(&image);
            let placed = placed.share_modes().unwrap();
            let expected = lost.locking();
            let expected = expected.share_modes().unwrap();
            assert_eq!(placed.entries, expected.entries, "{name}");
            let placed = placed.data.as_ref().unwrap();
            let expected = expected.data.as_ref().unwrap();
            assert_eq!((placed.flags, &placed.base_name), (expected.flags, &expected.base_name), "{name}");

            let placed = stored(place_byte_range_locks(&[], &image, none(&image)));
            assert_eq!(BrlockEntry::encode_all(layout, &placed), lost.value(Database::Brlock), "{name}");

            if let Some(lease) = image.lease() {
                let placed = stored(place_lease(None, lease));
                assert_eq!(placed.encode(layout), lost.value(Database::Leases), "{name}");
            }
        }
    }
}

#[test]
fn placing_twice_is_placing_once() {
    for image in images("rwh_v2_locks") {
        let open = stored(place_open_global(None, &image, NtTime(1), alive).unwrap());
        assert_eq!(place_open_global(Some(&open), &image, NtTime(2), alive), Ok(Edit::Keep));
        let record = placed_alone(&image);
        assert_eq!(entry_placed(Some(record), &image, none(&image)), Ok(Edit::Keep));
        let locks = stored(place_byte_range_locks(&[], &image, none(&image)));
        assert_eq!(place_byte_range_locks(&locks, &image, none(&image)), Edit::Keep);
        let lease = image.lease().unwrap();
        assert_eq!(place_lease(Some(lease.clone()), lease), Edit::Keep);
    }
}

#[test]
fn live_record_under_the_same_id_is_never_overwritten() {
    for situation in situations("rwh_v2_locks") {
        let image = situation.image();
        let local = situation.open_global();
        let error = place_open_global(Some(&local), &image, NtTime(1), alive).unwrap_err();
        assert_eq!(error, EditError::Conflict { id: image.durable_file_id(), holder: local.holder() });
    }
}

#[test]
fn disconnected_record_of_another_open_under_the_same_id_is_never_overwritten() {
    for situation in situations("rwh_v2_locks") {
        let image = situation.image();
        let mut local = situation.open_global();
        local.server_id = ServerId::DISCONNECTED;
        local.create_guid.0[0] ^= 1;
        let error = place_open_global(Some(&local), &image, NtTime(1), alive).unwrap_err();
        assert!(matches!(error, EditError::Conflict { .. }), "{error}");
    }
}

#[test]
fn renamed_file_is_opened_by_its_new_name() {
    for situation in situations("rwh_v2_locks") {
        let mut image = situation.image();
        let mut record = situation.locking();
        share_modes_of(&mut record).data.as_mut().unwrap().base_name = Some("renamed.docx".to_owned());
        image.update_locking(Some(&record.encode(image.layout()))).unwrap();
        let open = stored(place_open_global(None, &image, NtTime(1), alive).unwrap());
        assert_eq!(open.backend_cookie.unwrap().base_name, "renamed.docx");
    }
}

#[test]
fn orphans_of_one_file_share_its_records_and_leave_it_one_by_one() {
    for situation in situations("two_opens_one_lease") {
        let [one, other] = situation.two_images();
        let record = placed_alone(&one);
        let both = stored(entry_placed(Some(record.clone()), &other, none(&other)).unwrap());
        let entries = &both.share_modes().unwrap().entries;
        let ids: Vec<_> = entries.iter().map(|entry| entry.share_file_id).collect();
        assert!(
            ids.is_sorted_by(|one, other| one > other),
            "smbd searches them in descending order: {ids:?}"
        );
        assert_ne!(both.lock.as_ref().unwrap().data_epoch, record.lock.as_ref().unwrap().data_epoch);

        let locks = stored(place_byte_range_locks(&[], &one, none(&one)));
        let locks = stored(place_byte_range_locks(&locks, &other, none(&other)));
        assert_eq!(locks.len(), 2);

        // The lease stays as long as one of the opens has it.
        let removal = remove_entry(Some(both), one.file(), none(&one)).unwrap();
        assert!(removal.unused_leases.is_empty());
        let rest = stored(removal.edit);
        assert!(
            rest.has_disconnected(other.durable_file_id()) && !rest.has_disconnected(one.durable_file_id())
        );
        let removal = remove_entry(Some(rest), other.file(), none(&other)).unwrap();
        assert_eq!(removal, EntryRemoval { edit: Edit::Delete, unused_leases: lease_of(&other) });
        assert_eq!(remove_lease_file(other.lease().cloned(), other.file()), Edit::Delete);

        let locks = stored(remove_byte_range_locks(&locks, &[none(&one)]));
        assert_eq!(remove_byte_range_locks(&locks, &[none(&other)]), Edit::Delete);
    }
}

/// A file's flags summarise all its opens: access and caching are combined by OR, and sharing by AND.
#[test]
fn flags_are_summed_up_over_all_opens() {
    for layout in Layout::ALL {
        let image = Situation::load(layout, "rwh_v2_locks").image();
        let local = Situation::load(layout, "batch_v2").locking();
        let before = local.share_modes().unwrap().data.clone().unwrap();
        assert_eq!(before.flags & ShareModeData::SHARE_WRITE, 0);
        let placed = stored(entry_placed(Some(local), &image, none(&image)).unwrap());
        let after = placed.share_modes().unwrap().data.clone().unwrap();
        assert_eq!(
            after.flags & (ShareModeData::SHARE_READ | ShareModeData::SHARE_WRITE),
            ShareModeData::SHARE_READ
        );
        assert_ne!(after.unique_content_epoch, before.unique_content_epoch);
        assert_eq!(after.base_name, before.base_name);
    }
}

#[test]
fn entries_of_others_are_left_alone() {
    for layout in Layout::ALL {
        let image = Situation::load(layout, "rwh_v2_locks").image();
        let local = Situation::load(layout, "batch_v2").locking();
        let others = local.share_modes().unwrap().entries.clone();
        let placed = stored(entry_placed(Some(local), &image, none(&image)).unwrap());
        let removal = remove_entry(Some(placed), image.file(), none(&image)).unwrap();
        assert_eq!(stored(removal.edit).share_modes().unwrap().entries, others);
    }
}

#[test]
fn lock_sequences_come_back_from_the_last_lock_and_not_from_a_stored_record() {
    for layout in Layout::ALL {
        let mut open =
            Situation::load(layout, "batch_v1_lock").image().describe(statedb::ShareName::new("data"));
        open.lock_sequence_array = vec![4; 64];
        let mut image = OpenImage::of(&open, layout).unwrap();
        let lost = Situation::load(layout, "batch_v1_lock_disconnected").open_global();
        let outdated = OpenGlobal { lock_sequence_array: [3; 64], ..lost };
        image.update_open_global(&outdated.encode(layout)).unwrap();
        for local in [None, Some(&outdated)] {
            let placed = stored(place_open_global(local, &image, NtTime(1), dead).unwrap());
            assert_eq!(placed.lock_sequence_array, [4; 64]);
        }
    }
}

/// After a refused reclaim, smbd stores the open as disconnected but with `allow_reconnect` cleared. Placing
/// the orphan again must replace that record.
#[test]
fn record_of_a_refused_claim_is_replaced() {
    for image in images("rwh_v2_locks") {
        let place = |local: Option<&OpenGlobal>| place_open_global(local, &image, NtTime(1), dead).unwrap();
        let placed = stored(place(None));
        let mut refused = placed.clone();
        refused.backend_cookie.as_mut().unwrap().allow_reconnect = false;
        assert_eq!(stored(place(Some(&refused))), placed);
        assert_eq!(place(Some(&placed)), Edit::Keep);
    }
}

#[test]
fn record_that_is_being_changed_is_not_touched() {
    for layout in Layout::ALL {
        let image = Situation::load(layout, "rwh_v2_locks").image();
        let busy = Situation::load(layout, "stores_of_a_create");
        let records =
            busy.values(Database::Locking).map(|value| LockingRecord::decode(layout, value).unwrap());
        let busy = records.into_iter().find(|record| record.lock_holder().is_some()).unwrap();
        let error = entry_placed(Some(busy.clone()), &image, none(&image)).unwrap_err();
        assert_eq!(error, EditError::Locked { file: image.file(), holder: busy.lock_holder().unwrap() });

        let mut abandoned = busy;
        abandoned.release_dead_holders(|_| false);
        assert!(entry_placed(Some(abandoned), &image, none(&image)).is_ok());
    }
}

#[test]
fn record_that_is_watched_is_not_deleted() {
    for layout in Layout::ALL {
        let image = Situation::load(layout, "rwh_v2_locks").image();
        let mut record = placed_alone(&image);
        let watched = Situation::load(layout, "stores_of_a_lease_break");
        let watched =
            watched.values(Database::Locking).map(|value| LockingRecord::decode(layout, value).unwrap());
        record.watchers =
            watched.map(|record| record.watchers).find(|watchers| !watchers.is_empty()).unwrap();
        let removal = remove_entry(Some(record), image.file(), none(&image)).unwrap();
        assert!(stored(removal.edit).share_modes().is_none());
    }
}

#[test]
fn claimed_open_is_not_removed() {
    for layout in Layout::ALL {
        let situation = Situation::load(layout, "rwh_v2_locks_reclaimed");
        let local = situation.open_global();
        assert_eq!(remove_open_global(Some(&local), alive), (Edit::Keep, Removed::Claimed));
        assert_eq!(remove_open_global(None, alive), (Edit::Keep, Removed::Absent));
        let situation = Situation::load(layout, "rwh_v2_locks_disconnected");
        let local = situation.open_global();
        assert_eq!(remove_open_global(Some(&local), alive), (Edit::Delete, Removed::Removed));

        // The entry and the locks of a reclaimed open belong to a process again, so the removal leaves them
        // alone.
        let situation = Situation::load(layout, "rwh_v2_locks_reclaimed");
        let image = situation.image();
        let record = situation.locking();
        let removal = remove_entry(Some(record), image.file(), none(&image)).unwrap();
        assert_eq!(removal, EntryRemoval { edit: Edit::Keep, unused_leases: BTreeSet::new() });
        assert_eq!(remove_byte_range_locks(&situation.locks(&image), &[none(&image)]), Edit::Keep);
    }
}

/// A lease that already exists on this node may have been broken since the image was captured, so placing
/// must not overwrite its state.
#[test]
fn lease_of_this_node_is_not_overwritten() {
    for image in images("rwh_v2_locks") {
        let orphan = image.lease().unwrap();
        let mut local = orphan.clone();
        local.current_state = LeaseState(LeaseState::READ);
        assert_eq!(place_lease(Some(local.clone()), orphan), Edit::Keep);
        local.files[0].file.inode += 1;
        let placed = stored(place_lease(Some(local), orphan));
        assert_eq!((placed.current_state, placed.files.len()), (LeaseState(LeaseState::READ), 2));
        assert_eq!(stored(remove_lease_file(Some(placed), image.file())).files.len(), 1);
    }
}

/// A CTDB recovery can bring back a lease record from before the client acknowledged a break. Placing must
/// replace such an older record, but never a newer one.
#[test]
fn lease_from_before_the_acknowledgement_is_replaced() {
    let rh = LeaseState(LeaseState::READ | LeaseState::HANDLE);
    for image in images("rwh_v2_locks") {
        let granted = image.lease().unwrap().clone();
        assert!(granted.current_state.has_write_caching());
        let mut breaking = LeaseRecord {
            breaking: true,
            breaking_to_requested: rh,
            breaking_to_required: rh,
            ..granted.clone()
        };
        breaking.epoch.0 += 1;
        let acknowledged = LeaseRecord { current_state: rh, epoch: breaking.epoch, ..granted.clone() };
        let mut to_less = breaking.clone();
        to_less.breaking_to_required = LeaseState::NONE;

        for (older, newer) in [(&granted, &breaking), (&breaking, &to_less), (&breaking, &acknowledged)] {
            assert_eq!(&stored(place_lease(Some(older.clone()), newer)), newer);
            assert_eq!(place_lease(Some(newer.clone()), older), Edit::Keep);
        }
    }
}

/// An smbd process on this node has died while it held the open. The records that it left are replaced, not
/// duplicated.
#[test]
fn remains_of_a_dead_process_are_replaced() {
    for situation in situations("rwh_v2_locks") {
        let image = situation.image();
        let local = situation.open_global();
        let open = stored(place_open_global(Some(&local), &image, NtTime(1), dead).unwrap());
        assert_eq!(open.server_id, ServerId::DISCONNECTED);

        // The `Traces` that identify the orphan's entries and locks must be the same whether or not smbd has
        // already deleted the orphan's record from `smbXsrv_open_global.tdb`.
        let traces = Traces::of_orphan(&image, None, dead);
        assert_eq!(traces, Traces::of_orphan(&image, Some(&local), dead));
        assert_eq!(traces, Traces::of_record(image.durable_file_id(), Some(&local)));
        assert_eq!(Traces::of_orphan(&image, None, alive), none(&image));
        let record = stored(entry_placed(Some(situation.locking()), &image, traces).unwrap());
        let entries = &record.share_modes().unwrap().entries;
        assert_eq!(entries.len(), 1);
        assert!(entries[0].is_disconnected(image.durable_file_id()));
        let locks = stored(place_byte_range_locks(&situation.locks(&image), &image, traces));
        assert_eq!(locks.len(), 2);
        assert!(locks.iter().all(|lock| lock.server_id == ServerId::DISCONNECTED));

        assert_eq!(remove_open_global(Some(&local), dead), (Edit::Delete, Removed::Removed));
        let removal = remove_entry(Some(situation.locking()), image.file(), traces).unwrap();
        assert_eq!(removal, EntryRemoval { edit: Edit::Delete, unused_leases: lease_of(&image) });
        assert_eq!(remove_byte_range_locks(&situation.locks(&image), &[traces]), Edit::Delete);
    }
}

/// A CTDB recovery may bring back the share-mode record from an earlier disconnect of the open. Placing must
/// update that record with the write time that the client has set since.
#[test]
fn an_older_copy_of_the_share_modes_gets_the_write_time_that_the_client_has_set() {
    let layout = Layout::V4_17;
    let situation = Situation::load(layout, "batch_v2");
    let mut image = situation.image();
    let mut older = LockingRecord::decode(layout, &[]).unwrap();
    assert_eq!(place_entry(&mut older, &image, none(&image)), Ok(true));
    // The older copy may also contain a seemingly connected entry, left over from a deleted file with the
    // same inode.
    let mut stale = image.entry().clone();
    stale.share_file_id += 1;
    share_modes_of(&mut older).entries.push(stale);
    // Test two cases. In the first iteration, `older` has no write time. In the second, it has the write time
    // from the first iteration, which is now outdated.
    for set in [NtTime(5), NtTime(3)] {
        let mut newer = situation.locking();
        share_modes_of(&mut newer).data.as_mut().unwrap().changed_write_time = set;
        image.update_locking(Some(&newer.encode(layout))).unwrap();

        assert_eq!(place_entry(&mut older, &image, none(&image)), Ok(true));

        assert_eq!(older.share_modes().unwrap().data.as_ref().unwrap().changed_write_time, set);
        assert_eq!(place_entry(&mut older, &image, none(&image)), Ok(false));
    }
}
