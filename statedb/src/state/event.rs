//! Events: what the cluster reports to operators, hooks and SMB servers.
//!
//! All replicas give each event the same number, so a listener that switches to another node can resume where
//! it left off. The replicated state contains only the number of the next event, not the events themselves.

use std::fmt;
use std::sync::Arc;

use crate::state::{
    CloseReason, DurableFileId, FileKey, HookReport, Job, OpenDescription, Owner, Rejection, ShareName, Sid,
    State, Step, Timestamp,
};

/// Something that has happened in the cluster. All listeners receive it, and one SMB server may have to act
/// on it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Event {
    /// Its number. The events of the cluster are numbered without gaps.
    pub sequence: u64,
    /// The incarnation that has to act. `None` if no action is needed.
    pub to: Option<Owner>,
    /// What happened.
    pub kind: EventKind,
    /// When it happened.
    pub at: Timestamp,
    /// The open that the event is about. `None` if the event is not about an open, or if the open is unknown.
    pub subject: Option<Subject>,
}

/// Details for operators about the open that an event concerns. The values are those at the time of the
/// event.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Subject {
    /// Its share.
    pub share: ShareName,
    /// Its path below the share's root.
    pub path: Arc<str>,
    /// Its user.
    pub durable_owner: Sid,
    /// The address of the client's machine. Empty if unknown.
    pub client_address: Arc<str>,
}

impl EventKind {
    /// Whether the event happened to the open `id`, or because of it.
    #[must_use]
    pub fn is_about(&self, id: DurableFileId) -> bool {
        self.opens().is_some_and(|(open, subject)| id == open || id == subject)
    }

    /// Returns the open that the event is about, and the open from which its [`Subject`] is taken. The two
    /// differ only for conflicts and contradictions.
    fn opens(&self) -> Option<(DurableFileId, DurableFileId)> {
        match *self {
            Self::Reclaimed { open, .. }
            | Self::ReclaimRefused { open, .. }
            | Self::OpenClosed { open, .. } => Some((open, open)),
            // Use the existing open (`with`) as the event's subject, because the new open (`open`) may not be
            // in the state. Both are opens of the same file.
            Self::ConflictRefused { open, with, .. } | Self::Contradiction { open, with } => {
                Some((open, with))
            }
            Self::DeleteFile { .. }
            | Self::NodeUp { .. }
            | Self::NodeDown { .. }
            | Self::NodeUnhealthy { .. }
            | Self::Remediation { .. }
            | Self::NodeDrained { .. }
            | Self::NodeUndrained { .. }
            | Self::ShareMove { .. }
            | Self::HookEnded(_) => None,
        }
    }
}

impl From<&OpenDescription> for Subject {
    fn from(open: &OpenDescription) -> Self {
        Self {
            share: open.share.clone(),
            path: Arc::clone(&open.path),
            durable_owner: open.durable_owner.clone(),
            client_address: Arc::clone(&open.client_address),
        }
    }
}

/// What happened.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum EventKind {
    /// A client has reclaimed its open.
    Reclaimed {
        /// The open.
        open: DurableFileId,
        /// The SMB service through which the client has reclaimed the open.
        owner: Owner,
    },
    /// A reclaim was refused.
    ReclaimRefused {
        /// The open that the client tried to reclaim.
        open: DurableFileId,
        /// The SMB service that requested the reclaim.
        owner: Owner,
        /// Why the reclaim was refused.
        rejection: Rejection,
    },
    /// An open was closed although its client did not request it.
    OpenClosed {
        /// The open.
        open: DurableFileId,
        /// Why the open was closed.
        reason: CloseReason,
    },
    /// The file is to be deleted, and has no opens any more.
    DeleteFile {
        /// The file.
        file: FileKey,
        /// The share.
        share: ShareName,
        /// The path in that share.
        path: Arc<str>,
    },
    /// An SMB service has registered, and may act.
    NodeUp {
        /// Its incarnation.
        owner: Owner,
    },
    /// An SMB service was declared down, and may no longer act.
    NodeDown {
        /// The incarnation.
        owner: Owner,
        /// How many of its opens are orphans now.
        disconnected: u64,
        /// How many of its opens are closed.
        closed: u64,
        /// The number of the incarnation's opens that later log entries still have to orphan or close. If
        /// this is not 0, `disconnected` and `closed` are both 0.
        left: u64,
    },
    /// Remediation has taken a corrective step for a faulty node, or has decided to withhold a step.
    Remediation {
        /// The newest incarnation of the node.
        owner: Owner,
        /// The step that was taken, or [`Step::Report`] if a step was withheld.
        step: Step,
        /// The reason for the step, as a sentence for operators.
        reason: Arc<str>,
    },
    /// A node was drained because it cannot serve. Follows [`Self::NodeDrained`].
    NodeUnhealthy {
        /// The newest incarnation of the node.
        owner: Owner,
    },
    /// A node is drained. Its SMB service must disconnect its clients and accept no new ones.
    NodeDrained {
        /// The newest incarnation of the node.
        owner: Owner,
    },
    /// The node is no longer drained, and may accept clients again.
    NodeUndrained {
        /// The newest incarnation of the node.
        owner: Owner,
    },
    /// A hook has ended.
    HookEnded(HookReport),
    /// The move of a share has begun a step, or has ended.
    ShareMove {
        /// The share.
        share: ShareName,
        /// The move, as it is now.
        job: Job,
    },
    /// The cluster has refused a new open that conflicts with an open on another SMB server. Since only one
    /// node serves each share, this means that the file is also reachable by a second path, such as another
    /// share.
    ConflictRefused {
        /// The open that was refused.
        open: DurableFileId,
        /// The existing open that conflicts with it.
        with: DurableFileId,
        /// The incarnation that holds the existing open, whether or not that open's client is connected.
        holder: Option<Owner>,
    },
    /// An SMB server has granted an open that is incompatible with an existing open. Normally the cluster
    /// keeps both. However, if the existing open is an orphan and the server is not part of a Samba cluster,
    /// the orphan is closed.
    Contradiction {
        /// The open that was reported.
        open: DurableFileId,
        /// The existing open that conflicts with it.
        with: DurableFileId,
    },
}

impl State {
    pub(super) fn emit(&mut self, to: Option<Owner>, kind: EventKind) {
        let open = kind.opens().and_then(|(_, subject)| self.opens.get(subject));
        let subject = open.map(|open| Subject::from(&open.description));
        self.emit_about(to, kind, subject);
    }

    /// Emits an event with the given `subject`. Call this directly if the event is about an open that is no
    /// longer in the state, because `emit` could not look that open up.
    pub(super) fn emit_about(&mut self, to: Option<Owner>, kind: EventKind, subject: Option<Subject>) {
        self.events.push(Event { sequence: self.next_event, to, kind, at: self.now, subject });
        self.next_event += 1;
    }
}

impl fmt::Display for Event {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "event {}", self.sequence)?;
        if let Some(to) = self.to {
            write!(f, " to {to}")?;
        }
        write!(f, ": {}", self.kind)
    }
}

impl fmt::Display for EventKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Reclaimed { open, owner } => write!(f, "reclaimed open={open} by={owner}"),
            Self::ReclaimRefused { open, owner, rejection } => {
                write!(f, "reclaim-refused open={open} by={owner}: {rejection}")
            }
            Self::OpenClosed { open, reason } => write!(f, "open-closed open={open} reason={reason}"),
            Self::DeleteFile { file, share, path } => {
                write!(f, "delete-file file={file} share={share} path={path}")
            }
            Self::NodeUp { owner } => write!(f, "node-up {owner}"),
            Self::NodeDown { owner, disconnected, closed, left: 0 } => {
                write!(f, "node-down {owner} disconnected={disconnected} closed={closed}")
            }
            Self::NodeDown { owner, left, .. } => write!(f, "node-down {owner} left={left}"),
            Self::Remediation { owner, step, reason } => write!(f, "remediation {step} {owner}: {reason}"),
            Self::NodeUnhealthy { owner } => write!(f, "node-unhealthy {owner}"),
            Self::NodeDrained { owner } => write!(f, "node-drained {owner}"),
            Self::NodeUndrained { owner } => write!(f, "node-undrained {owner}"),
            Self::ShareMove { share, job } => write!(f, "share-move share={share} {job}"),
            Self::HookEnded(report) => write!(f, "hook-ended {report}"),
            Self::ConflictRefused { open, with, holder: Some(holder) } => {
                write!(f, "conflict-refused open={open} with={with} of {holder}")
            }
            Self::ConflictRefused { open, with, holder: None } => {
                write!(f, "conflict-refused open={open} with={with}")
            }
            Self::Contradiction { open, with } => write!(f, "contradiction open={open} with={with}"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixtures::OWNER;

    #[test]
    fn an_event_is_about_the_opens_that_it_names() {
        let [open, with, other] = [1, 2, 3].map(DurableFileId);
        for (kind, expected) in [
            (EventKind::Reclaimed { open, owner: OWNER }, [true, false, false]),
            (EventKind::Contradiction { open, with }, [true, true, false]),
            (EventKind::NodeUp { owner: OWNER }, [false; 3]),
        ] {
            assert_eq!([open, with, other].map(|id| kind.is_about(id)), expected, "{kind:?}");
        }
    }
}
