//! The results of commands.

use std::fmt;

use crate::state::{CreateAction, DurableFileId, FileKey, Incarnation, Millis, Oplock, Rejection, Timestamp};

/// The result of an applied command. The same on every replica.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// The SMB service may act, as this incarnation.
    Registered {
        /// A new incarnation for a new instance. An instance that registers again keeps its incarnation.
        incarnation: Incarnation,
        /// The sequence for the proposer's first request. It is higher than any sequence that an earlier run
        /// of the sidecar can still have in flight, so the requests of two runs cannot be confused.
        first_sequence: u64,
    },
    /// The incarnation is fenced. If it was already fenced, nothing has changed. Opens that are not listed
    /// here are listed in the responses to later `OrphanOpens` commands.
    NodeDown {
        /// The opens that are orphans now.
        disconnected: Vec<DurableFileId>,
        /// The opens that are closed, because they do not outlive a connection.
        closed: Vec<DurableFileId>,
    },
    /// Disconnected opens have expired, or breaks have timed out.
    Expired {
        /// The closed opens, ordered by deadline.
        closed: Vec<DurableFileId>,
        /// How many breaks have ended without an acknowledgement.
        breaks_ended: u64,
    },
    /// The CREATE has succeeded; its client may be told.
    Opened(Opened),
    /// The CREATE or operation waits until others have given up caching. A `RequestFinished` event reports
    /// the result, and so does a retry of the request.
    BreakPending,
    /// The CREATE has purged a disconnected open with delete-on-close. The SMB server has to delete the file,
    /// report `FileDeleted`, and retry the CREATE.
    DeleteFirst {
        /// The file.
        file: FileKey,
    },
    /// The waiting request is cancelled, or was decided before.
    Cancelled,
    /// The acknowledgement is accepted (MS-SMB2 3.3.5.22.1, 3.3.5.22.2).
    BreakAcknowledged,
    /// The byte ranges are locked or unlocked.
    Locked {
        /// Whether this was a replay of a completed request.
        is_replay: bool,
    },
    /// The operation can proceed: no other client caches what it changes.
    Proceed,
    /// The open is resilient.
    Resilient {
        /// How long it outlives its connection.
        timeout: Millis,
    },
    /// The session or tree connect has ended.
    SessionEnded {
        /// The opens that are disconnected now.
        disconnected: Vec<DurableFileId>,
        /// The opens that are closed.
        closed: Vec<DurableFileId>,
    },
    /// The open is recorded. The client may be told.
    Granted,
    /// The changes, or the observation, are recorded.
    Updated,
    /// The open is disconnected.
    Disconnected {
        /// Until when it can be reclaimed (`Open.DurableOpenScavengerTimeout`).
        until: Timestamp,
    },
    /// The proposer owns the open. The client may be told.
    Reclaimed,
    /// The open is closed.
    Closed,
    /// The proposer serves the share, and has to place its orphans before it admits a client. As the response
    /// to `ReleaseShare`, it means that the release failed because a client still has an open in the share.
    ShareServed,
    /// The proposer does not serve the share, or no longer serves it.
    ShareReleased,
    /// The settings have changed.
    SettingsChanged,
    /// The request is refused.
    Rejected(Rejection),
}

/// What the client of a CREATE is told (MS-SMB2 2.2.14).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Opened {
    /// The open's id, new or reclaimed. Its details are in `State`.
    pub durable_file_id: DurableFileId,
    /// How the client got the open.
    pub how: OpenedHow,
    /// `CreateAction`.
    pub create_action: CreateAction,
    /// The oplock level or lease in the response.
    pub oplock: Oplock,
    /// SMB2_LEASE_FLAG_BREAK_IN_PROGRESS.
    pub is_lease_breaking: bool,
    /// The durability context in the response, if any.
    pub durable: Option<DurableResponse>,
}

/// How a client got its open.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OpenedHow {
    /// The CREATE made a new open.
    Created,
    /// The CREATE was a replay: the open already existed, and was connected.
    Replayed,
    /// The CREATE reclaimed an existing open.
    Reconnected,
}

/// A durability context in a response.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DurableResponse {
    /// SMB2_CREATE_DURABLE_HANDLE_RESPONSE (MS-SMB2 2.2.14.2.3).
    V1,
    /// SMB2_CREATE_DURABLE_HANDLE_RESPONSE_V2 (MS-SMB2 2.2.14.2.12).
    V2 {
        /// How long the open outlives its connection.
        timeout: Millis,
        /// SMB2_DHANDLE_FLAG_PERSISTENT.
        persistent: bool,
    },
}

impl fmt::Display for Outcome {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Registered { incarnation, first_sequence } => {
                write!(f, "registered incarnation={incarnation} first_sequence={first_sequence}")
            }
            Self::NodeDown { disconnected, closed } => {
                write!(f, "node-down disconnected={} closed={}", List(disconnected), List(closed))
            }
            Self::Expired { closed, breaks_ended } => {
                write!(f, "expired closed={} breaks_ended={breaks_ended}", List(closed))
            }
            Self::Opened(opened) => opened.fmt(f),
            Self::BreakPending => f.write_str("break-pending"),
            Self::DeleteFirst { file } => write!(f, "delete-first file={file}"),
            Self::Cancelled => f.write_str("cancelled"),
            Self::BreakAcknowledged => f.write_str("break-acknowledged"),
            Self::Locked { is_replay: false } => f.write_str("locked"),
            Self::Locked { is_replay: true } => f.write_str("locked before"),
            Self::Proceed => f.write_str("proceed"),
            Self::Resilient { timeout } => write!(f, "resilient timeout={timeout}"),
            Self::SessionEnded { disconnected, closed } => {
                write!(f, "session-ended disconnected={} closed={}", List(disconnected), List(closed))
            }
            Self::Granted => f.write_str("granted"),
            Self::Updated => f.write_str("updated"),
            Self::Disconnected { until } => write!(f, "disconnected until={until}"),
            Self::Reclaimed => f.write_str("reclaimed"),
            Self::Closed => f.write_str("closed"),
            Self::ShareServed => f.write_str("share-served"),
            Self::ShareReleased => f.write_str("share-released"),
            Self::SettingsChanged => f.write_str("settings-changed"),
            Self::Rejected(rejection) => write!(f, "rejected: {rejection}"),
        }
    }
}

impl fmt::Display for Opened {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { durable_file_id, how, create_action, oplock, is_lease_breaking, durable } = self;
        let how = match how {
            OpenedHow::Created => "opened",
            OpenedHow::Replayed => "replayed",
            OpenedHow::Reconnected => "reconnected",
        };
        write!(f, "{how} open={durable_file_id} action={create_action} oplock={oplock}")?;
        if let Oplock::Lease(lease) = oplock {
            write!(f, " epoch={}", lease.epoch.0)?;
        }
        if *is_lease_breaking {
            f.write_str(" breaking")?;
        }
        match durable {
            None => Ok(()),
            Some(DurableResponse::V1) => f.write_str(" durable=v1"),
            Some(DurableResponse::V2 { timeout, persistent: false }) => {
                write!(f, " durable=v2 timeout={timeout}")
            }
            Some(DurableResponse::V2 { timeout, persistent: true }) => {
                write!(f, " durable=persistent timeout={timeout}")
            }
        }
    }
}

/// Ids with commas between them, `-` for none.
struct List<'a>(&'a [DurableFileId]);

impl fmt::Display for List<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.0.is_empty() {
            return f.write_str("-");
        }
        for (position, id) in self.0.iter().enumerate() {
            let comma = if position == 0 { "" } else { "," };
            write!(f, "{comma}{id}")?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state::{Lease, LeaseEpoch, LeaseKey, LeaseState, LeaseVersion};

    const OPEN: DurableFileId = DurableFileId(7);
    const FILE: FileKey = FileKey { device: 0xFD01, inode: 42, extid: 0 };

    #[test]
    fn every_outcome_is_one_line() {
        let opens = |ids: &[u64]| ids.iter().copied().map(DurableFileId).collect::<Vec<_>>();
        for (outcome, line) in [
            (
                Outcome::Registered { incarnation: Incarnation(2), first_sequence: 4096 },
                "registered incarnation=2 first_sequence=4096",
            ),
            (
                Outcome::NodeDown { disconnected: opens(&[1, 2]), closed: opens(&[3]) },
                "node-down disconnected=1,2 closed=3",
            ),
            (Outcome::Expired { closed: Vec::new(), breaks_ended: 1 }, "expired closed=- breaks_ended=1"),
            (Outcome::BreakPending, "break-pending"),
            (Outcome::DeleteFirst { file: FILE }, "delete-first file=fd01:42:0"),
            (Outcome::Cancelled, "cancelled"),
            (Outcome::BreakAcknowledged, "break-acknowledged"),
            (Outcome::Locked { is_replay: false }, "locked"),
            (Outcome::Locked { is_replay: true }, "locked before"),
            (Outcome::Proceed, "proceed"),
            (Outcome::Resilient { timeout: Millis(120_000) }, "resilient timeout=120s"),
            (
                Outcome::SessionEnded { disconnected: opens(&[1]), closed: opens(&[2, 3]) },
                "session-ended disconnected=1 closed=2,3",
            ),
            (Outcome::Granted, "granted"),
            (Outcome::Updated, "updated"),
            (Outcome::Disconnected { until: Timestamp(70_000) }, "disconnected until=70s"),
            (Outcome::Reclaimed, "reclaimed"),
            (Outcome::Closed, "closed"),
            (Outcome::ShareServed, "share-served"),
            (Outcome::ShareReleased, "share-released"),
            (Outcome::Rejected(Rejection::OpenNotFound(OPEN)), "rejected: there is no open 7"),
        ] {
            assert_eq!(outcome.to_string(), line);
        }
    }
    #[test]
    fn an_opened_file_is_one_line_whatever_its_client_is_told() {
        let opened = |how, oplock, durable| Opened {
            durable_file_id: OPEN,
            how,
            create_action: CreateAction::Created,
            oplock,
            is_lease_breaking: false,
            durable,
        };
        let lease = Oplock::Lease(Lease {
            key: LeaseKey([9; 16]),
            state: LeaseState(LeaseState::READ | LeaseState::HANDLE),
            epoch: LeaseEpoch(3),
            version: LeaseVersion::V2,
            parent: None,
        });
        let v2 = |persistent| Some(DurableResponse::V2 { timeout: Millis(60_000), persistent });
        for (opened, line) in [
            (opened(OpenedHow::Created, Oplock::None, None), "opened open=7 action=created oplock=none"),
            (
                opened(OpenedHow::Created, Oplock::Batch, Some(DurableResponse::V1)),
                "opened open=7 action=created oplock=batch durable=v1",
            ),
            (
                opened(OpenedHow::Replayed, Oplock::Batch, v2(false)),
                "replayed open=7 action=created oplock=batch durable=v2 timeout=60s",
            ),
            (
                opened(OpenedHow::Reconnected, lease, v2(true)),
                "reconnected open=7 action=created oplock=RH epoch=3 durable=persistent timeout=60s",
            ),
            (
                Opened { is_lease_breaking: true, ..opened(OpenedHow::Reconnected, lease, None) },
                "reconnected open=7 action=created oplock=RH epoch=3 breaking",
            ),
        ] {
            assert_eq!(Outcome::Opened(opened).to_string(), line);
        }
    }
}
