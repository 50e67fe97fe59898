//! Defines the errors with which a request from an `smbd` process can fail, and the reply that the process
//! gets for each.
//!
//! Most errors only mean that opens cannot be protected ([`Refused::cannot_protect`]), and `smbd` proceeds
//! anyway. A request is refused only if carrying it out could leave an open or a share with two owners. If a
//! claim is refused, the shim returns an error to Samba. If any other request is refused, the shim ends the
//! process, because Samba may already have changed the file.

use cluster::proposer::RequestError;
use samba::ImageError;
use shim_protocol::{Reply, Request, TdbError};
use statedb::{CloseReason, DurableFileId, Outcome, Rejection};
use support::error_chain::chain;
use tracing::{debug, warn};

use super::connection::ConnectionError;
use crate::installation::UnknownLayout;

/// The reason why a request from an `smbd` process could not be carried out.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Refused {
    /// The request is not known to be committed.
    #[error(transparent)]
    Request(#[from] RequestError),
    /// The process did not return the requested records.
    #[error("cannot fetch records from the smbd process")]
    Connection(#[from] ConnectionError),
    /// A record is invalid.
    #[error("cannot decode the record")]
    Record(#[from] samba::RecordError),
    /// The process has sent a record, but the record layout of its Samba is unknown.
    #[error(transparent)]
    Layout(#[from] UnknownLayout),
    /// The records of an open contradict each other.
    #[error("cannot make an image of the open")]
    Image(#[from] ImageError),
    /// The cluster has rejected the request.
    #[error("the cluster refused: {0}")]
    Rejected(Outcome),
    /// An oplock break message between two `smbd` processes is invalid.
    #[error("cannot decode an oplock break message; is it from another version of smbd?")]
    Message,
    /// The VFS module has not seen the CREATE of the open.
    #[error("smbd has granted a durable open without the VFS module of the library; run `holdfast doctor`")]
    NoTreeConnect,
    /// Samba does not call all interposed functions, so the shim would miss changes of the open.
    #[error("smbd bypasses some functions of the preloaded library; see `holdfast status`")]
    UnboundHook,
    /// The request is skipped, because the process that sent it does not hold the open.
    #[error("open {0} belongs to another connection, or is closed")]
    NotOwned(DurableFileId),
    /// The change is too large for the process to send.
    #[error("the changed records are too large for smbd to send to the sidecar")]
    Unreported,
    /// The open has just lost its protection. The loss has already been counted.
    #[error("open {0} has lost its protection")]
    Unprotected(DurableFileId),
}

impl Refused {
    /// Creates the error for an open that does not exist.
    pub(crate) fn not_found(open: DurableFileId) -> Self {
        Self::Rejected(Outcome::Rejected(Rejection::OpenNotFound(open)))
    }

    /// Decides whether `smbd` may proceed despite this error. If it may, the affected opens become
    /// unprotected, and this returns the reason to record for them. Returns `None` if the request has to be
    /// refused or retried.
    pub(crate) fn cannot_protect(&self) -> Option<CloseReason> {
        Some(match self {
            Self::Rejected(Outcome::Rejected(rejection)) => match rejection {
                Rejection::UserOverBudget { .. } => CloseReason::UserBudget,
                Rejection::ClusterOverBudget { .. } => CloseReason::ClusterBudget,
                Rejection::DiskFull => CloseReason::DiskFull,
                Rejection::OpenTooLarge { .. }
                | Rejection::TooManyLocks { .. }
                | Rejection::TimeoutTooLong { .. } => CloseReason::TooLarge,
                // The open or its share belongs to somebody else, or has changed in the meantime. Proceeding
                // without protection would be unsafe, so the request must be refused or retried.
                Rejection::OpenNotFound(_)
                | Rejection::OpenConnected { .. }
                | Rejection::OpenChanged(_)
                | Rejection::NotOwner { .. }
                | Rejection::CreateGuidMismatch(_)
                | Rejection::ShareServedElsewhere { .. }
                | Rejection::ShareAtOtherSite(_)
                | Rejection::ShareMoving(_)
                | Rejection::NodeDrained(_) => return None,
                _ => CloseReason::NotReplicated,
            },
            Self::Request(RequestError::Refused { .. }) | Self::Unreported => CloseReason::TooLarge,
            Self::Request(RequestError::AnswerLost)
            | Self::Rejected(_)
            | Self::Record(_)
            | Self::Layout(_)
            | Self::Image(_)
            | Self::Message
            | Self::UnboundHook
            | Self::NoTreeConnect => CloseReason::NotReplicated,
            Self::Request(RequestError::Ended | RequestError::ShuttingDown)
            | Self::Connection(_)
            | Self::NotOwned(_)
            | Self::Unprotected(_) => return None,
        })
    }

    /// The error for `smbd`. It determines the NTSTATUS that the client gets.
    fn tdb_error(&self) -> TdbError {
        match self {
            Self::Rejected(Outcome::Rejected(rejection)) => match rejection {
                // STATUS_OBJECT_NAME_NOT_FOUND: there is no open to reclaim.
                Rejection::OpenNotFound(_)
                | Rejection::OpenConnected { .. }
                | Rejection::NotOwner { .. }
                | Rejection::CreateGuidMismatch(_) => TdbError::NoExist,
                // Another node serves the share. The shim turns `TdbError::Lock` into
                // STATUS_FILE_NOT_AVAILABLE. It does the same with `TdbError::Corrupt` and `TdbError::Io`
                // below.
                _ => TdbError::Lock,
            },
            Self::Record(_) | Self::Image(_) => TdbError::Corrupt,
            _ => TdbError::Io,
        }
    }

    /// Turns the error into the reply to a request of process `pid`. `None` if the process gets no reply: it
    /// has abandoned the change, or this sidecar is shutting down.
    pub(crate) fn into_reply(self, pid: u32, request: &Request) -> Result<Option<Reply>, ConnectionError> {
        match self {
            // Send no reply. Either the process has cancelled its request, or the sidecar is shutting down
            // and the process will retry after the restart.
            Self::Connection(ConnectionError::Abandoned) | Self::Request(RequestError::ShuttingDown) => {
                return Ok(None);
            }
            Self::Connection(error) => return Err(error),
            Self::Request(RequestError::Ended) => return Ok(Some(Reply::Exit)),
            Self::Unprotected(_) => return Ok(Some(Reply::Proceed)),
            _ => {}
        }
        Ok(Some(match (consequence_if_unknown(request), self.tdb_error()) {
            (Some(consequence), _) => {
                warn!(pid, reason = %chain(&self), "{consequence}");
                Reply::Proceed
            }
            _ if matches!(self, Self::NotOwned(_)) => {
                debug!(pid, reason = %self, "skipping a store: this smbd process does not own the open");
                Reply::Skip
            }
            // The client has asked for an open that is closed or not its own. This is normal, so it is not
            // logged as a warning.
            (None, tdb_error @ TdbError::NoExist) => {
                debug!(pid, reason = %self, "refusing a claim");
                Reply::Refuse { tdb_error }
            }
            (None, tdb_error) => {
                warn!(pid, reason = %chain(&self), "refusing a record change that smbd has requested");
                Reply::Refuse { tdb_error }
            }
        }))
    }
}

/// For some requests, `smbd` goes ahead regardless of the sidecar's reply. Returns the warning to log if such
/// a request cannot be replicated, or `None` for a request that can be refused.
fn consequence_if_unknown(request: &Request) -> Option<&'static str> {
    Some(match request {
        Request::Break { .. } => {
            "cannot replicate a lease break; if the node dies now, the client may keep a stale cache"
        }
        Request::Handle { .. } => {
            "cannot replicate a change of a handle's state; if this node dies, the client gets the previous state"
        }
        Request::Synced { .. } => {
            "cannot replicate that a file is synced; if this node dies, its handles may be lost"
        }
        _ => return None,
    })
}
