//! Gives a name to each special meaning of [`Reply::Skip`].
//!
//! `Skip` normally tells `smbd` not to store a record, but as the reply to some requests it means something
//! else. The encoding cannot change, because a running `smbd` keeps the shim that it was started with. The
//! sidecar therefore works with the types in this module, and converts them only to send the reply.

use shim_protocol::Reply;

/// Answers [`shim_protocol::Request::TreeConnect`] for a share that Holdfast does not protect. The client
/// enters the share without passing the gate.
#[derive(Clone, Copy, Debug)]
pub(crate) struct UnprotectedShare;

impl From<UnprotectedShare> for Reply {
    fn from(_: UnprotectedShare) -> Self {
        Self::Skip
    }
}

/// Answers [`shim_protocol::Request::Relaxed`] with the durability that the tree connect has to use.
#[derive(Clone, Copy, Debug)]
pub(crate) enum AllowedDurability {
    /// The process may acknowledge changes before they are synced.
    Relaxed,
    /// The process has to sync each change first, although its share is configured as `relaxed`.
    Strict,
}

impl From<AllowedDurability> for Reply {
    fn from(durability: AllowedDurability) -> Self {
        match durability {
            AllowedDurability::Relaxed => Self::Proceed,
            AllowedDurability::Strict => Self::Skip,
        }
    }
}

/// Answers [`shim_protocol::Request::Changing`].
#[derive(Clone, Copy, Debug)]
pub(crate) enum Announcement {
    /// The cluster has recorded the announcement, or the file has no protected opens.
    Accepted,
    /// The cluster has not recorded that the file is about to change, so the process has to sync each change
    /// before acknowledging it.
    NotRecorded,
}

impl From<Announcement> for Reply {
    fn from(announcement: Announcement) -> Self {
        match announcement {
            Announcement::Accepted => Self::Proceed,
            Announcement::NotRecorded => Self::Skip,
        }
    }
}
