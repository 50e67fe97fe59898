//! The protocol between the shim in `smbd` and the sidecar beside it.
//!
//! Each `smbd` process and the sidecar share two channels. This crate defines both, so that the two sides
//! always agree:
//!
//! - **Frames** on a unix stream socket ([`frame`]). A process sends a [`Request`] before it stores or
//!   deletes a record. It also sends one before it reads an open's record, if that open may have belonged to
//!   another node. The sidecar answers with a [`Reply`]. Each process has at most one request in flight,
//!   because `smbd` uses its databases in one thread.
//! - **A shared page** ([`page`]): a small file that the sidecar writes and every `smbd` process maps. With a
//!   few memory loads, a process learns for which record keys it must send a request to the sidecar, how long
//!   this node may serve clients, and which persistent ids this node may use.
//!
//! Both sides also share the table of Samba's versions ([`Release`]).
//!
//! # What it does not do
//!
//! This crate does not decode records (see the `samba` crate), and knows nothing about the cluster (see
//! `node`). It treats a record as opaque bytes, stored under a key in a [`Database`]. Its only I/O is to map
//! the page and to create the page's directory. Because the shim is loaded into `smbd`, this crate starts no
//! threads and depends only on `libc`.
//!
//! # What must stay true
//!
//! - Data from the socket or the page is never trusted: lengths are checked before memory is allocated, and
//!   each decoding error names the field and its offset.
//! - The socket and the page are in one directory, [`PRIVATE_DIR`] in the *run directory* ([`RUN_DIR_ENV`]).
//!   The sidecar creates it, and only the sidecar's user and root can access it.

#![cfg_attr(not(test), warn(clippy::missing_errors_doc, clippy::too_many_lines))]

mod file;
#[cfg(any(test, feature = "fixtures"))]
pub mod fixtures;
pub mod frame;
pub mod mark;
pub mod page;
pub mod paths;
pub mod proc_stat;
mod run_dir;
mod tdb;
mod version;

pub use file::{
    Create, DEVICE_LINE, Deleted, Deletion, Examination, FileStamp, FileState, HandleState, NOT_OFFERED,
    NamedFile, Refusal, Rehearsal, Rehearsed, RootDetails, StorageSession, time_of_day_ns,
};
pub use frame::{ANY_FILE, FrameBuffer, FrameError, Intent, Record, RecordKey, Reply, Request};
pub use page::{
    BoundService, FilterKey, LeaseWriter, Limits, NodeSlot, PageError, PageLease, PageReader, PageWriter,
    Prelude, StorageTraits, Waiting,
};
pub use run_dir::make_private_dir;
pub use tdb::{CTDB_HEADER_LEN, CtdbFlags, Database, DatabaseFile, TdbError};
pub use version::{Layout, Release};

/// The environment variable with the run directory. If it is not set, the shim passes all calls to libtdb.
pub const RUN_DIR_ENV: &str = "HOLDFAST_RUN_DIR";

/// If this environment variable is set, the shim prints the fields of Samba's stored structures when it is
/// loaded. See [`Release::differences`].
pub const PRINT_FIELDS_ENV: &str = "HOLDFAST_PRINT_FIELDS";

/// The name of the shim's thread in `ps -T`. An `smbd` with this thread is controlled by a sidecar.
pub const THREAD_NAME: &std::ffi::CStr = c"holdfast-fence";

/// How long after the expiry of the service lease the self-fence timer kills the listening `smbd` process, if
/// that process is stopped or hung. The kill can wait, because a hung listener affects only new clients. The
/// value is the time for which remediation (the cluster's automatic response to faults) tolerates failing
/// connection attempts.
pub const LISTENER_TIMER_DELAY: std::time::Duration = std::time::Duration::from_secs(60);

/// The name of the `smbd` threads that sync files in the background, when no client is waiting for the sync.
pub const BACKGROUND_SYNC_THREAD: &str = "background-sync";

/// The name of the `smbd` threads that sync files for a client that is waiting.
pub const AWAITED_SYNC_THREAD: &str = "sync";

/// The name of a subdirectory of the run directory. It holds the files that only `smbd` and the sidecar may
/// access.
pub const PRIVATE_DIR: &str = "private";

/// The sidecar's `SOCK_STREAM` socket in the run directory.
pub const SOCKET_FILE: &str = "private/shim.sock";

/// The shared page in the run directory.
pub const PAGE_FILE: &str = "private/page";

/// The file in the run directory in which the sidecar lists the public addresses, one on each line.
pub const ADDRESSES_FILE: &str = "public-addresses";

/// A placeholder for a file's mode (`st_ex_mode`). The sidecar uses it when it writes the record of an
/// orphaned open (one that no longer belongs to any SMB server) into Samba's databases. No real file has this
/// mode, so Samba would refuse to give the open back to its client. The reclaim can therefore succeed only
/// after the shim has verified the file and replaced the placeholder with the real mode.
pub const MODE_TO_BE_READ: u64 = u64::from_le_bytes(*b"HOLDFAST");
