//! Samba's databases and configuration.
//!
//! `smbd` stores each open in four volatile databases, and each tree connect in a fifth. This crate reads the
//! records of these databases, and builds a self-contained image of each durable open. If the open's smbd
//! dies, the open becomes an orphan. This crate then uses the image to write the open's records into the
//! databases of another smbd, which is called *placing* the orphan. That smbd handles the client's reclaim
//! like any other reconnect.
//!
//! ```text
//!  values that smbd stores ──records──► checked types ──image──► OpenImage ──► statedb::OpenDescription
//!                                                                    │          (replicated)
//!            smbd on a survivor ◄──tdb, databases──── placing ◄──────┘
//! ```
//!
//! - [`version`]: the version of a given smbd, and whether its records are known.
//! - [`records`]: the records as checked types, byte-exact in both directions.
//! - [`image`]: all the data about one open that a surviving node needs.
//! - [`placing`]: pure functions that compute the records to store for an orphan, and the edits that remove
//!   those records again.
//! - [`tdb`], [`ctdb`], [`databases`]: the databases of a running smbd, with or without CTDB.
//! - [`config`]: whether `smb.conf` allows durable handles.
//! - [`user_names`]: the names of users, by their SIDs.
//! - [`identity`], [`preload`]: whether all nodes look the same to a client, and whether smbd can load the
//!   shim.
//! - [`running`]: how the running smbd was started.
//!
//! This crate does not communicate with the shim (see `samba/shim-protocol` and `node/smb-service`). It does
//! not decide which orphans are placed, or when. Nor does it watch for the exit of smbd.

#![cfg_attr(not(test), warn(clippy::missing_errors_doc, clippy::too_many_lines))]

pub mod allocator;
pub mod config;
pub mod ctdb;
pub mod databases;
pub mod identity;
pub mod image;
pub mod placing;
pub mod preload;
mod process;
mod record_store;
pub mod records;
pub mod running;
pub mod strangers;
pub mod tdb;
pub mod tree_connects;
pub mod user_names;
pub mod version;

pub use ctdb::CtdbError;
pub use databases::{LocalDatabases, Location, Orphan, PlaceError, StoreError};
pub use image::{CaptureResult, ImageChange, ImageError, OpenImage};
pub use placing::EditError;
pub use process::CommandError;
pub use records::RecordError;
pub use shim_protocol::Layout;
pub use tdb::LibtdbError;
pub use version::{SambaVersion, VersionError};
