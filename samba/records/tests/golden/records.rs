//! Records are decoded and encoded byte for byte, and errors name the damaged field.

use proptest::prelude::*;
use samba::records::{BrlockEntry, LeaseRecord, LockingRecord, OpenGlobal, Problem, TconGlobal};
use samba::{Layout, RecordError};
use shim_protocol::Database;

use crate::situation::{Situation, StoredRecord, is_known};

/// Decodes a value and encodes it again.
fn round_trip(layout: Layout, database: Database, value: &[u8]) -> Result<Vec<u8>, RecordError> {
    Ok(match database {
        Database::OpenGlobal => OpenGlobal::decode(layout, value)?.encode(layout),
        Database::Locking => LockingRecord::decode(layout, value)?.encode(layout),
        Database::Leases => LeaseRecord::decode(layout, value)?.encode(layout),
        Database::Brlock => BrlockEntry::encode_all(layout, &BrlockEntry::decode_all(layout, value)?),
        Database::TconGlobal => TconGlobal::decode(layout, value)?.encode(layout),
    })
}

fn for_each_record(mut check: impl FnMut(&str, Layout, Database, &[u8])) {
    for situation in Layout::ALL.into_iter().flat_map(Situation::all) {
        for StoredRecord { database, key, value } in &situation.records {
            if is_known(*database, key) {
                let name = format!("{}, {}, {database}", situation.layout, situation.name);
                check(&name, situation.layout, *database, value);
            }
        }
    }
}

#[test]
fn every_record_is_encoded_to_the_bytes_it_was_decoded_from() {
    for_each_record(|name, layout, database, value| {
        let again = round_trip(layout, database, value).unwrap_or_else(|error| panic!("{name}: {error}"));
        assert_eq!(again, value, "{name}");
    });
}

#[test]
fn every_truncation_is_an_error_that_names_record_and_offset() {
    for_each_record(|name, layout, database, value| {
        for length in 0..value.len() {
            match round_trip(layout, database, &value[..length]) {
                Err(error) => {
                    assert_eq!(error.record, database, "{name}");
                    assert!(error.offset <= length, "{name}, {length}: {error}");
                }
                // A truncated record can still be valid, if the cut only removes whole byte-range locks or
                // share-mode entries, or the entire share modes of a `locking.tdb` record.
                Ok(again) => {
                    assert!(matches!(database, Database::Locking | Database::Brlock), "{name}, {length}");
                    assert_eq!(again, &value[..length], "{name}, {length}");
                }
            }
        }
    });
}

/// After one byte of a record is changed, either decoding fails, or the result is another valid record that
/// encodes back to the changed bytes.
#[test]
fn damaged_byte_is_detected_or_kept() {
    for_each_record(|name, layout, database, value| {
        let mut damaged = value.to_vec();
        for offset in 0..value.len() {
            for flip in [0x01, 0x80, 0xFF] {
                damaged[offset] ^= flip;
                match round_trip(layout, database, &damaged) {
                    Ok(again) if database == Database::Brlock && is_brlock_padding(layout, offset) => {
                        assert_eq!(again, value, "{name}, offset {offset}");
                    }
                    Ok(again) => assert_eq!(again, damaged, "{name}, offset {offset}"),
                    Err(error) => assert_eq!(error.record, database, "{name}, offset {offset}"),
                }
                damaged[offset] ^= flip;
            }
        }
    });
}

/// Whether a byte is padding of a C structure, which need not be zero.
fn is_brlock_padding(layout: Layout, offset: usize) -> bool {
    match layout.has_version_1 {
        false => (12..16).contains(&(offset % 72)),
        true => offset >= 4 && matches!((offset - 4) % 80, 12..16 | 73..80),
    }
}

proptest! {
    /// A randomly damaged record either fails to decode, or encodes to the same bytes again.
    #[test]
    fn overwritten_record_is_refused_or_kept(
        layout in prop::sample::select(Layout::ALL.to_vec()),
        record in any::<prop::sample::Index>(),
        at in any::<prop::sample::Index>(),
        bytes in prop::collection::vec(any::<u8>(), 1..64),
    ) {
        let situation = Situation::load(layout, "two_opens_one_lease");
        let StoredRecord { database, value, .. } = record.get(&situation.records);
        let at = at.index(value.len());
        let mut damaged = value.clone();
        let end = value.len().min(at + bytes.len());
        damaged.splice(at..end, bytes);
        if let Ok(again) = round_trip(layout, *database, &damaged) && *database != Database::Brlock {
            prop_assert_eq!(again, damaged);
        }
    }
}

/// `BrlockEntry::encoded_len` must match real records, because the shim uses that length to split a
/// `brlock.tdb` record into individual locks.
#[test]
fn length_of_a_lock_is_known() {
    for layout in Layout::ALL {
        let two_locks = Situation::load(layout, "rwh_v2_locks").value(Database::Brlock).len();
        let version_len = if layout.has_version_1 { 4 } else { 0 };
        assert_eq!(2 * BrlockEntry::encoded_len(layout) + version_len, two_locks, "{layout}");
    }
}

#[test]
fn error_says_what_is_wrong_and_where() {
    for layout in Layout::ALL {
        let situation = Situation::load(layout, "rwh_v2_locks");
        let mut value = situation.value(Database::OpenGlobal).to_vec();
        // Corrupt the flag `durable`. It is 8 bytes before the cookie, which begins with "VFS_DEFAULT".
        let durable = value.windows(11).position(|window| window == b"VFS_DEFAULT").unwrap() - 8;
        value[durable] = 7;
        let error = OpenGlobal::decode(layout, &value).unwrap_err().to_string();
        let expected = format!("smbXsrv_open_global.tdb: durable at offset {durable}: 0x7 is not 0 or 1");
        assert_eq!(error, expected);
    }
}

#[test]
fn cookie_of_another_vfs_module_is_refused() {
    for layout in Layout::ALL {
        let situation = Situation::load(layout, "rwh_v2_locks");
        let mut value = situation.value(Database::OpenGlobal).to_vec();
        let magic = value.windows(11).position(|window| window == b"VFS_DEFAULT").unwrap();
        value[magic] = b'X';
        let error = OpenGlobal::decode(layout, &value).unwrap_err();
        assert_eq!(error.problem, Problem::ForeignCookie);
        assert_eq!(error.offset, magic);
    }
}

#[test]
fn tree_connect_names_its_share() {
    for layout in Layout::ALL {
        let situation = Situation::load(layout, "stores_of_a_create");
        let stores =
            situation.values(Database::TconGlobal).map(|value| TconGlobal::decode(layout, value).unwrap());
        let made = stores.filter(|tcon| tcon.share_name == "share").last().unwrap();
        assert_eq!(made.tcon_global_id, made.tcon_wire_id);
        assert_ne!(made.signing_flags, 0);
    }
}

/// During a CREATE, Samba 4.17 first writes a `locking.tdb` record that has a lock holder but no share modes
/// yet. Such a record must decode. Newer versions write both parts at once.
#[test]
fn record_without_opens_is_only_a_lock() {
    let layout = Layout::V4_17;
    let situation = Situation::load(layout, "stores_of_a_create");
    let value = situation.values(Database::Locking).next().unwrap();
    let record = LockingRecord::decode(layout, value).unwrap();
    assert!(record.share_modes().is_none());
    assert!(record.lock_holder().is_some());
}

#[test]
fn layouts_do_not_decode_each_others_opens() {
    for layout in Layout::ALL {
        let situation = Situation::load(layout, "rwh_v2_locks");
        for other in Layout::ALL {
            let form = |layout: Layout| {
                (layout.open_has_db_rec, layout.open_has_create_action, layout.has_version_1)
            };
            let is_same = form(other) == form(layout);
            let decoded = OpenGlobal::decode(other, situation.value(Database::OpenGlobal));
            assert_eq!(decoded.is_ok(), is_same, "{layout} by {other}");
        }
    }
}

/// Samba 4.25 stores some fields twice. Both copies have to agree.
#[test]
fn epoch_that_differs_from_its_second_copy_is_refused() {
    let layout = Layout::V4_25;
    let situation = Situation::load(layout, "rwh_v2_locks");
    let mut value = situation.value(Database::Locking).to_vec();
    const WRAPPER_EPOCH: usize = 60;
    value[WRAPPER_EPOCH] ^= 1;
    assert_eq!(LockingRecord::decode(layout, &value).unwrap_err().problem, Problem::SecondPass);
}
