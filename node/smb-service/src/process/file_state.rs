//! Converts open ids, file keys and file states between the types of the shim protocol and the types of the
//! replicated state.
//!
//! Each side has its own `FileStamp` and `FileState` on purpose. The replicated ones are stored, and change
//! only with a cluster version. Those of the shim change with its protocol, and lack the fields that only the
//! cluster may set. The shim must also not link `statedb`.

use statedb::{DurableFileId, FileKey, FileStamp, FileState};

/// Converts the 32-bit id that the shim sends into a persistent id. Samba does not use the upper 32 bits.
pub(crate) fn open_of(id: u32) -> DurableFileId {
    DurableFileId(id.into())
}

/// The file with this key in `locking.tdb`.
pub(crate) fn file_of(key: [u8; 24]) -> FileKey {
    samba::records::file_of_key(&key).expect("the key has the right length")
}

/// Converts a file's size and times as `smbd` has reported them.
pub(crate) fn stamp_of(
    shim_protocol::FileStamp { size, write_time_ns, change_time_ns }: shim_protocol::FileStamp,
) -> FileStamp {
    FileStamp { size, write_time_ns, change_time_ns }
}

/// Converts the file state that `smbd` reports with a new open.
pub(crate) fn from_smbd(state: shim_protocol::FileState, is_relaxed: bool) -> FileState {
    FileState {
        synced: stamp_of(state.synced),
        is_changing: state.is_changing,
        unchanged_until_ns: state.unchanged_until_ns,
        born_ns: state.born_ns,
        is_dirty: state.is_dirty,
        is_stale: false,
        is_relaxed,
        root_device: state.root_device,
        ..FileState::default()
    }
}

/// Converts a replicated file state into the form that is sent to `smbd`. `smbd` compares it with the actual
/// file, to detect changes by other programs. Without a `state`, every file matches.
pub(crate) fn for_smbd(state: Option<FileState>) -> shim_protocol::FileState {
    let state = state.unwrap_or(FileState { is_changing: true, ..FileState::default() });
    let stamp = |FileStamp { size, write_time_ns, change_time_ns }| shim_protocol::FileStamp {
        size,
        write_time_ns,
        change_time_ns,
    };
    shim_protocol::FileState {
        synced: stamp(state.synced),
        examined: state.examined.map(stamp),
        is_in_doubt: state.is_in_doubt,
        is_changing: state.is_changing,
        unchanged_until_ns: state.unchanged_until_ns,
        born_ns: state.born_ns,
        is_dirty: state.is_dirty,
        root_device: state.root_device,
    }
}
