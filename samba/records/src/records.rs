//! Samba's records as checked types, independent of the stored layout.
//!
//! There are three layers. The types represent the records. The module `codec` decodes and encodes their
//! fields in each [layout](crate::Layout). The module `values` decodes and encodes whole records. Decoding a
//! value and encoding it again gives the same bytes; tests check this with records of a real smbd
//! (`testdata/`).
//!
//! This module does not cover sessions, connections and `smbXsrv_client_global`, because a reclaim does not
//! need them. It also does not cover the header that CTDB puts in front of each value.

mod brlock;
mod codec;
mod error;
mod identity;
mod keys;
mod lease;
mod locking;
mod ndr;
mod open_global;
mod oplock_break;
mod parts;
mod tcon_global;
mod values;

pub use brlock::BrlockEntry;
pub use error::{Problem, RecordError};
pub use identity::{Holder, NtTime, SecurityId, ServerId, UnixMicros, UnixNanos};
pub use keys::{SharedRecord, file_key, file_of_key, lease_record_key, open_global_key, open_of_key};
pub use lease::{LeaseFile, LeaseRecord};
pub use locking::{
    DeleteMark, DeleteTokens, LockingRecord, ShareModeData, ShareModeEntry, ShareModeLock, ShareModes,
    Watcher,
};
pub use open_global::{CookieStat, DurableCookie, OpenGlobal};
pub use oplock_break::OplockBreak;
pub use tcon_global::TconGlobal;
pub use values::LOCKING_PRELUDE;
