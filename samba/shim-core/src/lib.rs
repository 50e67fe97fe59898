//! The rules that keep a handle from coming back over lost or changed data.
//!
//! To *announce* is to tell the cluster that a file is about to change. The file is then *being changed*
//! until its owner *reports* its size and times after a sync, and is *at rest* from then on. An open is
//! *dirty* while its file has acknowledged changes that are not synced. A dirty open cannot be reclaimed.
//!
//! ```text
//!             before the first change    before each response    a second after the last change
//!   strict    announce                   sync                    report
//!   relaxed   announce, as dirty                                 sync, then report: the opens are clean
//! ```
//!
//! | item | decides |
//! |---|---|
//! | [`Machine`] | when one process announces, syncs, reports and responds |
//! | [`Found::compare`] | whether a reclaim finds the file in a state that its client knows |
//!
//! This crate does no I/O and reads no clock. The shim's VFS module translates between Samba and the machine,
//! and the simulator in this crate's tests does the same for a model of a disk.
//!
//! # What must stay true
//!
//! - A change is acknowledged only if it is synced, a quorum knows that the file's opens are dirty, or no
//!   node knows of a durable open in this process and the share is `relaxed`.
//! - A response gets the error of every sync that overlaps its own.
//! - After a failed or impossible sync, the opens of the file stay dirty, in both modes.
//! - A file is reported as at rest only if it is synced and no change is in flight.

#![forbid(unsafe_code)]

mod machine;
#[cfg(test)]
mod simulation;
mod stamp;

pub use machine::{
    Action, Announcement, Audience, Change, Errno, Machine, Marks, Mode, QUIET_TICKS, SyncResult, Wait,
};
pub use stamp::{Comparison, Found, unchanged_until_ns};
