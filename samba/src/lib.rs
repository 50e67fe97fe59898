//! Samba's databases and configuration.
//!
//! `smbd` keeps an open in four volatile databases, and a tree connect in a fifth. This crate reads their
//! records and builds a self-contained image of each durable open. It writes the image of an orphan into the
//! databases of another smbd, which then handles the reclaim like any other reconnect.
//!
//! ```text
//!  values that smbd stores ──records──► checked types ──image──► OpenImage ──► statedb::OpenDescription
//!                                                                    │          (replicated)
//!            smbd on a survivor ◄──tdb, databases──── placing ◄──────┘
//! ```
//!
//! - [`version`]: the version of a given smbd, and whether its records are known.
//! - [`records`]: the records as checked types, byte-exact in both directions.
//! - [`image`]: all that a surviving node needs of one open.
//! - [`placing`]: the records to store for an orphan, and how they are removed again; pure.
//! - [`tdb`], [`ctdb`], [`databases`]: the databases of a running smbd, with or without CTDB.
//! - [`config`]: whether `smb.conf` allows durable handles.
//! - [`user_names`]: the names of users, by their SIDs.
//! - [`identity`], [`preload`]: whether all nodes look the same to a client, and whether smbd can load the
//!   shim.
//! - [`running`]: how the running smbd was started.
//!
//! This crate does not communicate with the shim (see `samba/shim-protocol` and `node/smb-service`). It also
//! does not decide which orphans are placed and when, or watch for the exit of smbd.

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
