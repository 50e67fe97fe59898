//! Decodes and encodes the values of whole records.

use shim_protocol::Database;

use super::brlock::BrlockEntry;
use super::codec::{self, WATCHER_LEN};
use super::error::RecordError;
use super::identity::ServerId;
use super::lease::LeaseRecord;
use super::locking::{LockingRecord, ShareModes};
use super::ndr;
use super::open_global::OpenGlobal;
use super::tcon_global::TconGlobal;
use crate::Layout;

/// Describes the leading fields of a `locking.tdb` record, which are the same in all layouts. They are the
/// number of watchers, the watchers, the exclusive holder of the lock, the lock epoch and the data epoch. In
/// the record, the shared holders of the lock come after these fields.
pub const LOCKING_PRELUDE: shim_protocol::Prelude = shim_protocol::Prelude {
    fixed_len: (size_of::<u32>() + ServerId::LEN + 2 * size_of::<u64>()) as u16,
    item_len: WATCHER_LEN as u16,
};

/// Implements `decode` and `encode` for record types. Each row names a type, its database, and the function
/// that lists its fields.
macro_rules! values {
    ($($type:ident in $database:ident: $describe:path;)+) => {$(
        impl $type {
            /// Decodes a stored value.
            ///
            /// # Errors
            ///
            /// [`RecordError`] if the value does not match `layout`.
            pub fn decode(layout: Layout, value: &[u8]) -> Result<Self, RecordError> {
                ndr::decode(Database::$database, layout, value, $describe)
            }

            /// The value, byte for byte what smbd would store.
            #[must_use]
            pub fn encode(&self, layout: Layout) -> Vec<u8> {
                ndr::encode(layout, self.clone(), $describe)
            }
        }
    )+};
}

values! {
    OpenGlobal in OpenGlobal: codec::open_global;
    TconGlobal in TconGlobal: codec::tcon_global;
    LeaseRecord in Leases: codec::lease;
    LockingRecord in Locking: codec::locking;
    ShareModes in Locking: codec::share_modes;
}

impl BrlockEntry {
    /// Decodes all locks in the value of a `brlock.tdb` record. `value` may be empty.
    ///
    /// # Errors
    ///
    /// [`RecordError`] if the value does not match `layout`.
    pub fn decode_all(layout: Layout, value: &[u8]) -> Result<Vec<Self>, RecordError> {
        ndr::decode(Database::Brlock, layout, value, codec::brlock)
    }

    /// The value of a record of `brlock.tdb`, byte for byte what smbd would store. Empty if there are no
    /// locks.
    #[must_use]
    pub fn encode_all(layout: Layout, locks: &[Self]) -> Vec<u8> {
        ndr::encode(layout, locks.to_vec(), codec::brlock)
    }
}
