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
//! | [`Process`] | every announcement, sync, report and held response of one `smbd` process |
//! | [`Unsynced`] | whether any process of this `smbd` may have left a file unsynced |
//! | [`Found::compare`] | whether a reclaim finds the file in a state that its client knows |
//!
//! This crate does no I/O. The shim turns Samba's calls into [`Event`]s, and carries out the [`Action`]s that
//! [`Process::step`] returns. The simulator in this crate's tests does the same for a model of Samba and of a
//! disk.
//!
//! # What must stay true
//!
//! - A change is acknowledged only if it is synced, a quorum knows that the file's opens are dirty, or no
//!   node knows of a durable open in this process and the share is `relaxed`.
//! - A change of a `strict` file whose request is unknown is synced before it returns.
//! - A response gets the error of every sync that overlaps its own.
//! - After a failed or impossible sync, the opens of the file stay dirty, in both modes.
//! - A file is reported as at rest only if it is synced and no change is in flight.

#![forbid(unsafe_code)]

mod action;
mod confirmations;
mod event;
mod ids;
mod machine;
mod process;
mod request;
#[cfg(test)]
mod simulation;
mod stamp;
mod unsynced;
mod view;

pub use action::{Action, Call, Plan, Route, Verdict};
pub use event::{Answer, Event, Opening, Operation, Origin, Seen, StickyTime, Timer};
pub use ids::{
    CURRENT, ChangeId, FileId, Handle, HandleId, Path, ReportId, RequestId, ResponseId, TreeId, split,
};
pub use machine::{Errno, Mode, SyncResult};
pub use process::{AtRest, Process};
pub use request::{Kind, SmbRequest};
pub use stamp::{Comparison, Found, unchanged_until_ns};
pub use unsynced::{Changes, Part, Unsynced};
pub use view::{Property, View};
