//! Says for each field of a replicated record why it is right after a failover, and checks that.
//!
//! Each table destructures its record, so a new field does not compile until it has a row.

use samba::placing::{Traces, place_byte_range_locks, place_lease, place_open_global};
use samba::records::{
    BrlockEntry, CookieStat, DurableCookie, LeaseRecord, NtTime, OpenGlobal, ServerId, ShareModeData,
    ShareModeEntry,
};
use samba::{Layout, OpenImage};
use shim_protocol::{Database, HandleState};
use statedb::{ByteRangeLock, LeaseState, LocksChange, ShareName};

use crate::situation::{Situation, delete_mark, placed_alone, share_modes_of, stored};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Kind {
    /// It stays as the CREATE has made it.
    Constant,
    /// It may change, and each change is replicated.
    Current,
    /// The replicated value may be outdated, so the orphan gets another one, or Samba sets it in the reclaim.
    Reset,
}
use Kind::*;

/// The name, the kind and the printed value of each field.
type Fields = Vec<(&'static str, Kind, String)>;

macro_rules! fields {
    ($value:expr => $type:ident { $($kind:ident: $($field:ident),+;)+ } $(and $nested:ident)?) => {{
        let $type { $($($field,)+)+ $($nested: _)? } = $value;
        vec![$($((concat!(stringify!($type), ".", stringify!($field)), $kind, format!("{:?}", $field)),)+)+]
    }};
}

fn fields_of(
    open: &OpenGlobal,
    entry: &ShareModeEntry,
    data: &ShareModeData,
    lease: &LeaseRecord,
    lock: &BrlockEntry,
) -> Fields {
    let cookie = open.backend_cookie.as_ref().unwrap();
    [
        fields!(open => OpenGlobal {
            Constant: open_global_id, open_persistent_id, file, name_hash, open_owner, open_time, client_guid,
                app_instance_id, app_instance_version, durable_timeout, durable, persistent;
            Current: create_guid, channel_sequence, channel_generation, lock_sequence_array;
            Reset: seqnum, server_id, session_global_id, tcon_global_id, open_volatile_id, create_action, disconnect_time;
        } and backend_cookie),
        fields!(cookie => DurableCookie {
            Constant: file, service_path, initial_delete_on_close;
            Current: base_name, initial_allocation_size, position, write_time_forced;
            Reset: allow_reconnect, update_write_time_triggered, update_write_time_on_close, close_write_time;
        } and stat),
        fields!(&cookie.stat => CookieStat {
            Constant: inode;
            Reset: device, mode, nlink, uid, gid, rdev, size, atime, mtime, ctime, btime, block_size, blocks, flags, internal_flags;
        }),
        fields!(entry => ShareModeEntry {
            Constant: client_guid, create_guid, lease_key, access_mask, share_access, private_options, time, uid;
            Current: op_type, flags, name_hash;
            Reset: server_id, op_mid, share_file_id;
        }),
        fields!(data => ShareModeData {
            Constant: service_path, stream_name, num_persistent, file;
            Current: base_name, delete_tokens, old_write_time, changed_write_time;
            Reset: unique_content_epoch, flags;
        }),
        fields!(lease => LeaseRecord {
            Constant: lease_version;
            Current: current_state, breaking, breaking_to_requested, breaking_to_required, epoch, files;
        }),
        fields!(lock => BrlockEntry {
            Constant: smblctx, posix, persistent;
            Current: start, size, exclusive;
            Reset: tid, server_id, fnum;
        }),
    ]
    .concat()
}

/// The fields that `smbd` has stored.
fn recorded(layout: Layout, name: &str) -> Fields {
    let situation = Situation::load(layout, name);
    let image = situation.image();
    fields_of(
        &situation.open_global(),
        image.entry(),
        image.data(),
        image.lease().unwrap(),
        &situation.locks(&image)[0],
    )
}

/// The fields that another node places.
fn placed(image: &OpenImage) -> Fields {
    let open = stored(place_open_global(None, image, NtTime(1), |_| true).unwrap());
    let mut record = placed_alone(image);
    let modes = share_modes_of(&mut record);
    let lease = stored(place_lease(None, image.lease().unwrap()));
    let locks = stored(place_byte_range_locks(&[], image, Traces::of_record(image.durable_file_id(), None)));
    fields_of(&open, &modes.entries[0], modes.data.as_ref().unwrap(), &lease, &locks[0])
}

/// The fields of this kind that are equal, or unequal, in two lists.
fn compared(one: &Fields, other: &Fields, kind: Kind, are_equal: bool) -> Vec<&'static str> {
    let pairs = one.iter().zip(other).filter(|(one, other)| one.1 == kind && (one.2 == other.2) == are_equal);
    pairs.map(|(field, _)| field.0).collect()
}

const NONE: [&str; 0] = [];

#[test]
fn neither_samba_nor_a_failover_changes_a_constant_field() {
    for layout in Layout::ALL {
        let first = recorded(layout, "rwh_v2_locks");
        let later =
            ["rwh_v2_locks_disconnected", "rwh_v2_locks_reclaimed"].map(|name| recorded(layout, name));
        for later in later.iter().chain([&placed(&Situation::load(layout, "rwh_v2_locks").image())]) {
            assert_eq!(compared(&first, later, Constant, false), NONE, "{layout}");
        }
    }
}

/// Changes every current field through the report that `smbd` makes for it. Samba 4.22 stores all of them.
#[test]
fn a_change_of_each_current_field_reaches_the_next_node() {
    let (layout, situation) = (Layout::V4_22, Situation::load(Layout::V4_22, "rwh_v2_locks"));
    let before = situation.image();
    let mut image = before.clone();
    let open = OpenGlobal {
        create_guid: Default::default(),
        channel_sequence: 7,
        channel_generation: 7,
        ..situation.open_global()
    };
    image.update_open_global(&open.encode(layout)).unwrap();
    let state =
        HandleState { position: 7, allocation_size: 7, is_write_time_sticky: true, has_marked_file: true };
    image.set_handle_state(&state).unwrap();

    let mut record = situation.locking();
    let modes = share_modes_of(&mut record);
    let data = modes.data.as_mut().unwrap();
    (data.base_name, data.old_write_time, data.changed_write_time) =
        (Some("renamed".into()), NtTime(7), NtTime(7));
    data.delete_tokens.marks.push(delete_mark(7));
    (modes.entries[0].flags, modes.entries[0].name_hash) = (1, 7);
    image.update_share_modes(record.share_modes()).unwrap();

    let mut lease = before.lease().unwrap().broken_to(LeaseState(LeaseState::READ));
    (lease.current_state, lease.files[0].base_name) = (LeaseState(3), Some("renamed".into()));
    image.update_lease(&before.lease_record_key().unwrap(), Some(&lease.encode(layout))).unwrap();

    let mut description = image.describe(ShareName::new("share"));
    let lock = ByteRangeLock { offset: 77, length: 77, exclusive: !before.byte_range_locks()[0].exclusive };
    let change =
        LocksChange::between(description.durable_file_id, before.byte_range_locks().to_vec(), [lock]);
    LocksChange { lock_sequence_array: Some([7; 64]), ..change }.apply_to(&mut description);

    // Only an oplock changes its `op_type` and stays durable, and this open has a lease.
    let after = placed(&OpenImage::of(&description, layout).unwrap());
    assert_eq!(compared(&placed(&before), &after, Current, true), ["ShareModeEntry.op_type"]);
    let batch = Situation::load(layout, "batch_v2");
    let (mut image, mut record) = (batch.image(), batch.locking());
    share_modes_of(&mut record).entries[0].op_type = ShareModeEntry::NO_OPLOCK;
    image.update_share_modes(record.share_modes()).unwrap();
    assert_eq!(placed_alone(&image).entries()[0].op_type, ShareModeEntry::NO_OPLOCK);
}

/// Gives the reset fields of a connected open other values. Those that the orphan inherits are listed with
/// the reason.
#[test]
fn no_outdated_value_of_a_reset_field_has_an_effect() {
    for layout in Layout::ALL {
        let mut situation = Situation::load(layout, "rwh_v2_locks");
        let before = placed(&situation.image());
        let mut open = situation.open_global();
        let mut record = situation.locking();
        let process = ServerId { pid: 7, ..open.server_id };
        (open.seqnum, open.server_id, open.session_global_id, open.tcon_global_id) = (77, process, 7, 7);
        (open.open_volatile_id, open.disconnect_time) = (7, NtTime(7));
        let cookie = open.backend_cookie.as_mut().unwrap();
        (cookie.update_write_time_triggered, cookie.update_write_time_on_close) = (true, true);
        (cookie.close_write_time, cookie.stat.mode) = (NtTime(7), 7);
        let modes = share_modes_of(&mut record);
        modes.data.as_mut().unwrap().flags = 0;
        let entry = &mut modes.entries[0];
        (entry.server_id, entry.op_mid, entry.share_file_id) = (process, 77, 7);
        for stored in &mut situation.records {
            match stored.database {
                Database::OpenGlobal if stored.key.len() == 4 => stored.value = open.encode(layout),
                Database::Locking => stored.value = record.encode(layout),
                _ => {}
            }
        }
        // Samba overwrites these in the reclaim, as it does `create_action`. The mode that the orphan gets
        // makes the shim replace the whole `CookieStat`.
        let overwritten = ["OpenGlobal.seqnum", "OpenGlobal.open_volatile_id", "ShareModeEntry.op_mid"];
        assert_eq!(compared(&before, &placed(&situation.image()), Reset, false), overwritten, "{layout}");
    }
}
