//! Tests how the image of an open is captured from Samba's records.

use std::collections::BTreeMap;

use samba::image::ImageError;
use samba::records::{Holder, LeaseRecord, NtTime, OpenGlobal, ServerId, file_key};
use samba::{CaptureResult, ImageChange, Layout, OpenImage};
use shim_protocol::{Database, RecordKey};
use statedb::{
    AccessMask, AppInstance, AppInstanceVersion, ByteRangeLock, CreateAction, CreateGuid, CreateOptions,
    Durability, LeaseEpoch, LeaseKey, LeaseState, LeaseVersion, Millis, OpenDescription, Oplock, OplockState,
    ShareAccess, ShareName,
};

use crate::situation::{Situation, delete_mark, images, share_modes_of, situations};

fn share() -> ShareName {
    ShareName::new("share")
}

#[test]
fn every_durable_open_is_captured_and_its_image_survives_encoding() {
    for layout in Layout::ALL {
        for situation in
            Situation::all(layout).iter().filter(|situation| !situation.name.starts_with("stores_"))
        {
            for open in situation.durable_opens() {
                let image = situation.capture(&open);
                let described = image.describe(share());
                assert_eq!(described.image[..], image.encode()[..]);
                assert_eq!(OpenImage::of(&described, layout).unwrap(), image, "{}", situation.name);
            }
        }
    }
}

#[test]
fn open_with_a_lease_is_described() {
    for layout in Layout::ALL {
        let open = Situation::load(layout, "rwh_v2_locks").image().describe(share());
        assert_eq!(&*open.durable_owner.0, "S-1-5-21-1-2-3-1000");
        assert_eq!(&*open.path, "report.docx");
        assert_eq!(open.durability, Durability::DurableV2);
        assert_eq!(open.durable_open_timeout, Millis(60_000));
        assert_eq!((open.granted_access, open.share_access), (AccessMask(0x12_019F), ShareAccess(7)));
        assert_eq!(open.create_guid.to_string(), "000000a0000000408000000000000001");
        let Oplock::Lease(lease) = open.oplock else { panic!("{:?}", open.oplock) };
        assert_eq!(lease.key, LeaseKey(*b"lease-key-report"));
        assert_eq!(lease.state, LeaseState(7));
        assert_eq!((lease.epoch, lease.version), (LeaseEpoch(1), LeaseVersion::V2));
        assert_eq!(
            open.byte_range_locks,
            [
                ByteRangeLock { offset: 10, length: 20, exclusive: true },
                ByteRangeLock { offset: 100, length: 5, exclusive: false },
            ]
        );
        assert!(!open.delete_on_close);
    }
}

#[test]
fn open_with_a_batch_oplock_is_described() {
    for layout in Layout::ALL {
        let v2 = Situation::load(layout, "batch_v2").image().describe(share());
        assert_eq!((v2.oplock, v2.durability), (Oplock::Batch, Durability::DurableV2));
        assert_eq!((v2.share_access, v2.durable_open_timeout), (ShareAccess(1), Millis(30_000)));

        let v1 = Situation::load(layout, "batch_v1_lock").image().describe(share());
        assert_eq!((v1.oplock, v1.durability), (Oplock::Batch, Durability::DurableV1));
        assert_eq!(v1.create_guid, CreateGuid::default());
        assert_eq!(v1.durable_open_timeout, Millis(16 * 60 * 1000));
    }
}

#[test]
fn lease_of_version_1_has_no_epoch() {
    for layout in Layout::ALL {
        let open = Situation::load(layout, "rwh_v1").image().describe(share());
        let Oplock::Lease(lease) = open.oplock else { panic!("{:?}", open.oplock) };
        assert_eq!((lease.epoch, lease.version), (LeaseEpoch(0), LeaseVersion::V1));
    }
}

#[test]
fn lease_break_in_progress_is_described() {
    for layout in Layout::ALL {
        let open = Situation::load(layout, "lease_break_in_flight").image().describe(share());
        assert_eq!(open.oplock_state, OplockState::Breaking);
        assert!(!open.outlives_its_connection());
    }
}

/// smbd stores the current file position only when the client disconnects. Until then, the records that it
/// writes contain an outdated position.
#[test]
fn position_set_by_a_client_stays_until_smbd_stores_one() {
    for layout in Layout::ALL {
        let situation = Situation::load(layout, "batch_v2");
        let mut image = situation.image();
        let allocation_size = image.cookie().initial_allocation_size;
        let at = |position| shim_protocol::HandleState { position, allocation_size, ..Default::default() };
        assert_eq!(image.set_handle_state(&at(image.cookie().position)), Ok(ImageChange::Same));
        assert_eq!(image.set_handle_state(&at(0x1000)), Ok(ImageChange::Changed));
        assert_eq!(image.describe(share()).position, 0x1000);

        let stored = situation.value(Database::OpenGlobal);
        assert_eq!(image.update_open_global(stored), Ok(ImageChange::Same));
        let mut lost = OpenGlobal::decode(layout, stored).unwrap();
        lost.server_id = ServerId::DISCONNECTED;
        lost.backend_cookie.as_mut().unwrap().position = 0x2000;
        assert_eq!(image.update_open_global(&lost.encode(layout)), Ok(ImageChange::Changed));
        assert_eq!(image.describe(share()).position, 0x2000);
    }
}

#[test]
fn mark_for_deletion_is_described() {
    for layout in Layout::ALL {
        assert!(Situation::load(layout, "delete_on_close").image().describe(share()).delete_on_close);
    }
}

/// When one process has two opens of the same file, each image must get the right share-mode entry. The
/// entries can be matched to the opens only by the time of opening.
#[test]
fn opens_of_one_lease_are_distinguished() {
    for situation in situations("two_opens_one_lease") {
        let [one, other] = situation.two_images();
        assert_ne!(one.entry().share_file_id, other.entry().share_file_id);
        assert_eq!(one.lease(), other.lease());
        assert!([one, other].iter().all(|image| image.byte_range_locks().len() == 1), "one lock each");
    }
}

#[test]
fn holder_is_described() {
    for layout in Layout::ALL {
        let connected = Situation::load(layout, "rwh_v2_locks").image();
        let Holder::Process(server_id) = connected.holder() else { panic!("it is connected") };
        assert_eq!(connected.entry().server_id, server_id);
        assert_eq!(
            Situation::load(layout, "rwh_v2_locks_disconnected").image().holder(),
            Holder::Disconnected
        );
        assert_eq!(ServerId::DISCONNECTED.to_string(), "disconnected");
    }
}

#[test]
fn open_that_is_not_durable_is_not_captured() {
    for layout in Layout::ALL {
        let situation = Situation::load(layout, "not_durable");
        let value = situation.values(Database::OpenGlobal).next().unwrap();
        let error = OpenImage::capture(layout, value, &BTreeMap::new()).unwrap_err();
        assert!(error.to_string().contains("is not durable"), "{error}");
    }
}

#[test]
fn missing_records_are_asked_for_in_two_rounds() {
    for layout in Layout::ALL {
        let situation = Situation::load(layout, "rwh_v2_locks");
        let value = situation.value(Database::OpenGlobal);
        let CaptureResult::Need(first) = OpenImage::capture(layout, value, &BTreeMap::new()).unwrap() else {
            panic!("nothing is known yet")
        };
        let databases: Vec<_> = first.iter().map(|key| key.database).collect();
        assert_eq!(databases, [Database::Locking]);
        let CaptureResult::Need(second) =
            OpenImage::capture(layout, value, &situation.answers(&first)).unwrap()
        else {
            panic!("the lease is not known yet")
        };
        let databases: Vec<_> = second.iter().map(|key| key.database).collect();
        assert_eq!(databases, [Database::Leases]);
    }
}

#[test]
fn open_without_its_other_records_is_not_captured() {
    for layout in Layout::ALL {
        let situation = Situation::load(layout, "rwh_v2_locks");
        let image = situation.image();
        let value = situation.value(Database::OpenGlobal);
        let file = file_key(image.file()).to_vec();
        let lease = image.lease_record_key().unwrap().to_vec();
        let key = |database, key: &Vec<u8>| RecordKey { database, key: key.clone() };
        let keys = [key(Database::Locking, &file), key(Database::Leases, &lease)];

        let mut records = situation.answers(&keys);
        records.insert(keys[1].clone(), None);
        let error = OpenImage::capture(layout, value, &records).unwrap_err();
        assert!(error.to_string().contains("no record found for its lease"), "{error}");
        records.insert(keys[0].clone(), None);
        let error = OpenImage::capture(layout, value, &records).unwrap_err();
        assert!(error.to_string().contains("has no entry among the share modes"), "{error}");
    }
}

#[test]
fn truncated_image_is_refused_at_every_length() {
    for layout in Layout::ALL {
        let bytes = Situation::load(layout, "rwh_v2_locks").image().encode();
        for length in 0..bytes.len() {
            OpenImage::decode(&bytes[..length]).unwrap_err();
        }
        let longer = [&bytes[..], &[0]].concat();
        assert!(OpenImage::decode(&longer).unwrap_err().to_string().starts_with("1 bytes follow the end"));
    }
}

#[test]
fn damaged_image_never_panics() {
    for image in images("rwh_v2_locks") {
        let mut bytes = image.encode();
        for offset in 0..bytes.len() {
            bytes[offset] ^= 0xFF;
            if let Ok(image) = OpenImage::decode(&bytes) {
                let _ = image.describe(share());
            }
            bytes[offset] ^= 0xFF;
        }
    }
}

#[test]
fn image_keeps_its_groups_in_every_layout() {
    let mut image = Situation::load(Layout::V4_17, "rwh_v1").image();
    assert_eq!(OpenImage::decode(&image.encode()).unwrap().groups(), None);
    image.set_groups(b"groups");
    for layout in Layout::ALL {
        let converted = OpenImage::of(&image.describe(share()), layout).unwrap();
        assert_eq!(converted.groups(), Some(&b"groups"[..]));
    }
}

#[test]
fn image_of_a_newer_format_is_refused() {
    for layout in Layout::ALL {
        let mut bytes = Situation::load(layout, "rwh_v1").image().encode();
        bytes[0] = 5;
        assert!(OpenImage::decode(&bytes).unwrap_err().to_string().starts_with("unknown image format 5,"));
        bytes[..4].copy_from_slice(&[4, 0, 0xFF, 0xFF]);
        assert!(
            OpenImage::decode(&bytes).unwrap_err().to_string().starts_with("unknown record layout 65535")
        );
    }
}

#[test]
fn noise_in_the_share_modes_is_no_change() {
    for layout in Layout::ALL {
        let situation = Situation::load(layout, "rwh_v2_locks");
        let mut image = situation.image();
        let mut record = situation.locking();
        let lock = record.lock.as_mut().unwrap();
        lock.exclusive = image.entry().server_id;
        lock.lock_epoch += 1;
        lock.data_epoch += 1;
        let modes = lock.share_modes.as_mut().unwrap();
        modes.data.as_mut().unwrap().unique_content_epoch += 1;
        let mut other = modes.entries[0].clone();
        other.share_file_id += 1;
        other.time.seconds += 1;
        modes.entries.push(other);
        assert_eq!(image.update_locking(Some(&record.encode(layout))), Ok(ImageChange::Same));
    }
}

#[test]
fn rename_and_removed_entry_are_noticed() {
    for layout in Layout::ALL {
        let situation = Situation::load(layout, "rwh_v2_locks");
        let mut image = situation.image();
        let mut record = situation.locking();
        share_modes_of(&mut record).data.as_mut().unwrap().base_name = Some("renamed.docx".to_owned());
        assert_eq!(image.update_locking(Some(&record.encode(layout))), Ok(ImageChange::Changed));
        assert_eq!(image.path(), "renamed.docx");
        assert!(!image.has_only_moved_since(&situation.image()));

        record.lock.as_mut().unwrap().share_modes = None;
        let before = image.clone();
        assert_eq!(image.update_locking(Some(&record.encode(layout))), Ok(ImageChange::Gone));
        assert_eq!(image.update_locking(None), Ok(ImageChange::Gone));
        assert_eq!(image, before);
    }
}

/// At a CLOSE, smbd first stores the share-mode entry without its lease, and then deletes the lease record.
#[test]
fn the_removal_of_a_lease_is_noticed() {
    for layout in Layout::ALL {
        let situation = Situation::load(layout, "rwh_v2_locks");
        let mut image = situation.image();
        let key = image.lease_record_key().unwrap();
        let mut record = situation.locking();
        share_modes_of(&mut record).entries[0].op_type = 0;
        assert_eq!(image.update_locking(Some(&record.encode(layout))), Ok(ImageChange::Changed));
        assert!(!image.has_only_moved_since(&situation.image()));
        assert_eq!(image.update_lease(&key, None), Ok(ImageChange::Same));
        assert_eq!(image.describe(share()).oplock, Oplock::None);
    }
}

#[test]
fn downgrade_of_the_lease_is_noticed() {
    for layout in Layout::ALL {
        let situation = Situation::load(layout, "rwh_v2_locks");
        let mut image = situation.image();
        let key = image.lease_record_key().unwrap();
        let value = situation.value(Database::Leases);
        assert_eq!(image.update_lease(&key, Some(value)), Ok(ImageChange::Same));
        assert_eq!(image.update_lease(&[0; 32], None), Ok(ImageChange::Same));
        let mut lease = LeaseRecord::decode(layout, value).unwrap();
        lease.current_state = LeaseState(LeaseState::READ);
        assert_eq!(image.update_lease(&key, Some(&lease.encode(layout))), Ok(ImageChange::Changed));
        assert!(!image.describe(share()).outlives_its_connection());
    }
}

#[test]
fn count_of_stores_is_no_change_of_an_open() {
    for layout in Layout::ALL {
        let situation = Situation::load(layout, "rwh_v2_locks");
        let mut image = situation.image();
        let mut open = situation.open_global();
        open.seqnum += 1;
        assert_eq!(image.update_open_global(&open.encode(layout)), Ok(ImageChange::Same));
        open.server_id = ServerId::DISCONNECTED;
        open.disconnect_time = NtTime(1);
        assert_eq!(image.update_open_global(&open.encode(layout)), Ok(ImageChange::Changed));
        open.durable = false;
        assert_eq!(image.update_open_global(&open.encode(layout)), Ok(ImageChange::Gone));
    }
}

/// Applies the open's records in the order in which smbd stores them at a disconnect, and then at a reclaim.
/// The image must keep track of the open at every step.
#[test]
fn image_follows_a_clean_loss_and_a_reclaim() {
    for layout in Layout::ALL {
        let mut image = Situation::load(layout, "rwh_v2_locks").image();
        let lost = Situation::load(layout, "rwh_v2_locks_disconnected");
        let held = image.clone();
        assert_eq!(image.update_locking(Some(lost.value(Database::Locking))), Ok(ImageChange::Changed));
        assert!(image.has_only_moved_since(&held), "{layout}");
        assert_eq!(image.update_open_global(lost.value(Database::OpenGlobal)), Ok(ImageChange::Changed));
        assert_eq!(image, lost.image());

        // At a reclaim, smbd stores the open's own record first, and then updates the share-mode entry.
        let back = Situation::load(layout, "rwh_v2_locks_reclaimed");
        assert_eq!(image.update_open_global(back.value(Database::OpenGlobal)), Ok(ImageChange::Changed));
        let claimed = image.clone();
        assert_eq!(image.update_locking(Some(back.value(Database::Locking))), Ok(ImageChange::Changed));
        assert!(image.has_only_moved_since(&claimed), "{layout}");
        assert_eq!(image.entry(), back.image().entry());
        assert_eq!(image.byte_range_locks(), back.image().byte_range_locks());
    }
}

/// During a rolling upgrade, a file may be opened on one Samba version and reclaimed on another. Converting
/// the image must therefore preserve the description of the open.
#[test]
fn image_is_converted_to_every_other_layout() {
    for (from, to) in pairs_of_layouts() {
        for name in ["rwh_v2_locks", "rwh_v1", "batch_v2", "batch_v1_lock", "rwh_v2_locks_disconnected"] {
            let image = Situation::load(from, name).image();
            let turned = image.in_layout(to).unwrap();
            assert_eq!(turned.layout(), to);
            let before = image.describe(share());
            let after = turned.describe(share());
            assert_eq!(after.image[..], turned.encode()[..]);
            // Ignore `create_action`: older layouts do not record it, and a reclaim does not need it.
            let expected =
                OpenDescription { image: after.image.clone(), create_action: after.create_action, ..before };
            assert_eq!(after, expected, "{name} of {from} in {to}");
            assert_eq!(OpenImage::of(&image.describe(share()), to), Ok(turned));
        }
    }
}

/// Converting an image to another layout and back keeps everything that a reclaim needs.
#[test]
fn image_that_is_converted_twice_is_placed_as_before() {
    for (from, to) in pairs_of_layouts() {
        let image = Situation::load(from, "rwh_v2_locks").image();
        let again = image.in_layout(to).unwrap().in_layout(from).unwrap();
        assert_eq!(again.entry(), image.entry());
        assert_eq!(again.lease(), image.lease());
        assert_eq!(again.byte_range_locks(), image.byte_range_locks());
        assert_eq!(again.cookie().stat, image.cookie().stat);
        assert_eq!(again.path(), image.path());
        let open = OpenGlobal {
            session_global_id: image.open_global().session_global_id,
            tcon_global_id: image.open_global().tcon_global_id,
            backend_cookie: image.open_global().backend_cookie.clone(),
            ..again.open_global().clone()
        };
        assert_eq!(&open, image.open_global(), "{from} by way of {to}");
    }
}

/// A mark for deletion contains security tokens, which cannot be converted between layouts.
#[test]
fn mark_for_deletion_is_not_converted() {
    for (from, to) in pairs_of_layouts() {
        let error = Situation::load(from, "delete_on_close").image().in_layout(to).unwrap_err();
        assert!(matches!(error, ImageError::NotInLayout { .. }), "{error}");
        let message = error.to_string();
        assert!(message.contains(&from.to_string()) && message.contains(&to.to_string()), "{message}");
    }
}

#[test]
fn persistent_handle_is_not_converted_to_a_layout_without_them() {
    let image = Situation::load(Layout::V4_25, "rwh_v2_locks").image();
    let mut open = image.open_global().clone();
    open.persistent = true;
    let mut persistent = image;
    assert_eq!(persistent.update_open_global(&open.encode(Layout::V4_25)), Ok(ImageChange::Changed));
    assert_eq!(persistent.describe(share()).durability, Durability::Persistent);
    for layout in Layout::ALL.into_iter().filter(|layout| !layout.has_version_1) {
        let error = persistent.in_layout(layout).unwrap_err();
        assert!(error.to_string().contains("a persistent handle"), "{error}");
    }
}

#[test]
fn newest_layout_has_the_create_action_and_the_create_options() {
    let created = Situation::load(Layout::V4_25, "batch_v2").image().describe(share());
    assert_eq!(created.create_action, CreateAction::Created);
    let image = Situation::load(Layout::V4_25, "rwh_v2_locks").image();
    assert_eq!(image.describe(share()).create_action, CreateAction::Opened);
    let mut open = image.open_global().clone();
    open.create_action = 0;
    open.app_instance_id = [1; 16];
    open.app_instance_version.low = 3;
    open.backend_cookie.as_mut().unwrap().initial_delete_on_close = true;
    let mut image = image;
    assert_eq!(image.update_open_global(&open.encode(Layout::V4_25)), Ok(ImageChange::Changed));
    let described = image.describe(share());
    assert_eq!(described.create_action, CreateAction::Superseded);
    assert_eq!(described.create_options, CreateOptions(0x1000));
    let version = AppInstanceVersion { high: 0, low: 3 };
    assert_eq!(described.app_instance, Some(AppInstance { id: [1; 16], version: Some(version) }));
}

fn pairs_of_layouts() -> impl Iterator<Item = (Layout, Layout)> {
    let pairs = Layout::ALL.into_iter().flat_map(|from| Layout::ALL.map(|to| (from, to)));
    pairs.filter(|(from, to)| from != to)
}

/// smbd unlinks a file before it removes the open from the file's share-mode record. If a new file reuses the
/// inode between these two steps, it inherits that record, with the old file's name and delete-on-close mark.
/// When an open of the new file is captured, its image must take neither the old name nor the mark.
#[test]
fn image_of_a_file_with_a_reused_inode_ignores_the_deleted_file() {
    const OF_DELETED: u32 = 0xDEAD;
    const OF_RENAMED: u32 = 0xBEEF;
    for layout in Layout::ALL {
        let situation = Situation::load(layout, "rwh_v2_locks");
        let before = situation.image();
        let path = before.path();
        let own_hash = before.entry().name_hash;
        let name_hash = |service_path: &str, name: &str| {
            assert_eq!(service_path, before.cookie().service_path);
            match name {
                "deleted" => OF_DELETED,
                "renamed" => OF_RENAMED,
                _ => own_hash,
            }
        };
        let mut record = situation.locking();
        let modes = share_modes_of(&mut record);
        let data = modes.data.as_mut().unwrap();
        data.base_name = Some("deleted".to_owned());
        data.delete_tokens.marks.push(delete_mark(OF_DELETED));
        if layout.delays_write_time {
            data.changed_write_time = NtTime(5);
        }

        let mut image = before.clone();
        assert_eq!(image.update_locking(Some(&record.encode(layout))), Ok(ImageChange::Changed));
        image.restore_name(path, name_hash);
        assert_eq!(image.path(), path);
        assert_eq!(image.data().changed_write_time, NtTime(if layout.delays_write_time { 5 } else { 0 }));
        assert!(image.data().delete_tokens.marks.is_empty());

        // The image must still pick up changes to the new file itself. Test two of them: a delete-on-close
        // mark for the new file's own name, and a rename. smbd stores a rename in two steps.
        share_modes_of(&mut record).data.as_mut().unwrap().delete_tokens.marks[0].name_hash = own_hash;
        image.update_locking(Some(&record.encode(layout))).unwrap();
        image.restore_name(path, name_hash);
        assert_eq!(image.path(), path);
        assert!(image.describe(share()).delete_on_close);
        share_modes_of(&mut record).entries[0].name_hash = OF_RENAMED;
        image.update_locking(Some(&record.encode(layout))).unwrap();
        image.restore_name(path, name_hash);
        assert_eq!(image.path(), path);
        share_modes_of(&mut record).data.as_mut().unwrap().base_name = Some("renamed".to_owned());
        image.update_locking(Some(&record.encode(layout))).unwrap();
        image.restore_name(path, name_hash);
        assert_eq!(image.path(), "renamed");
    }
}
