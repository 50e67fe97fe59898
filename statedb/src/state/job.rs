//! The data of a share's placement, and of the jobs that change it. The rules are in `placement`.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::Arc;

use derive_more::Display;

use crate::state::{Directory, NodeId, Owner, PublicAddress, ShareName};

/// The nodes that see the same storage. A remote node is a site of its own, whose number is the node's id.
/// All other nodes form the main site.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Site(pub u64);

impl Site {
    /// The main site. No node has the id 0.
    pub const MAIN: Self = Self(0);
}

impl fmt::Display for Site {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match *self {
            Self::MAIN => f.write_str("the main site"),
            Self(node) => write!(f, "the remote node {node}"),
        }
    }
}

/// Where a share may be served. A share without a placement may be served by any node of the main site.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Placement {
    /// The site that has the current copy. No other site serves the share.
    pub site: Site,
    /// The node that keeps the share even while it has no clients, until it is drained or declared down.
    /// Without this, a client with a cached referral would take a moved share back.
    pub pinned: Option<Owner>,
    /// The delayed copies at the other sites.
    pub copies: BTreeMap<Site, DelayedCopy>,
    /// The share's directories, as the newest job has found them.
    pub directories: BTreeSet<Directory>,
    /// The newest job, which may have ended.
    pub job: Option<Job>,
}

impl Placement {
    /// The job that has not ended, if there is one.
    #[must_use]
    pub fn running(&self) -> Option<&Job> {
        self.job.as_ref().filter(|job| job.step != JobStep::Ended)
    }
}

/// What is known of a copy that is not the current one.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct DelayedCopy {
    /// When its last complete synchronisation began, in ms since 1970 (UTC). `None` if that is unknown.
    pub synced_unix_ms: Option<u64>,
    /// Whether the copy is known to have no change that the current copy lacks. Any other copy is overwritten
    /// only with the administrator's consent.
    pub is_replaceable: bool,
}

/// What a job does.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Display)]
pub enum JobKind {
    /// It updates a delayed copy, while clients go on working.
    #[display("sync")]
    Sync,
    /// It moves the share without losing a change.
    #[display("move")]
    Move,
    /// It makes a delayed copy the current one, without updating it.
    #[display("disaster")]
    Disaster,
}

impl JobKind {
    /// Why no other job of a share can begin while one of this kind runs.
    #[must_use]
    pub fn in_progress(self, share: &ShareName) -> String {
        format!("a {self} of share {share} is in progress")
    }
}

/// The steps of a job, in their order. A job skips those that it does not need.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Display)]
pub enum JobStep {
    /// The target runs the `sync` hooks, while clients go on working.
    #[display("prepare")]
    Prepare,
    /// The source disconnects the share's clients. From this step on, no node admits new ones.
    #[display("disconnect")]
    Disconnect,
    /// The target runs the `sync` hooks for the last time.
    #[display("sync")]
    Sync,
    /// The source runs the `release` hooks.
    #[display("release")]
    Release,
    /// The target runs the `takeover` hooks.
    #[display("takeover")]
    TakeOver,
    /// The job has succeeded or failed.
    #[display("ended")]
    Ended,
}

/// What an administrator has asked for.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct JobOrder {
    /// What the job does.
    pub kind: JobKind,
    /// A node of the site with the current copy. The share's serving node replaces it, if there is one.
    pub from: Option<Owner>,
    /// The target.
    pub to: Owner,
    /// The public addresses that move with the share.
    pub addresses: BTreeSet<PublicAddress>,
    /// The share's directories at the source and at the target.
    pub directories: BTreeSet<Directory>,
    /// Whether the share is [pinned](Placement::pinned) to the target.
    pub pins: bool,
    /// Whether clients may lose open files.
    pub force: bool,
    /// Whether a copy that is not [replaceable](DelayedCopy::is_replaceable) may be overwritten.
    pub overwrite: bool,
}

/// A move or a synchronisation of one share.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Job {
    /// The log index of the entry that began it.
    pub id: u64,
    /// What it is to do.
    pub order: JobOrder,
    /// The step that is in progress.
    pub step: JobStep,
    /// What the last synchronisation has reported.
    pub synced: Option<Synced>,
    /// Why the job has failed. The share then stays where it was.
    pub failure: Option<Arc<str>>,
}

impl Job {
    /// The [`Self::failure`] of a job that an administrator has ended.
    pub const CANCELLED: &str = "it was cancelled";

    /// How the [`Self::failure`] ends if clients would have lost open files.
    pub const FILES_ARE_OPEN: &str = "clients have opened files in the meantime";

    /// The SMB service that carries out the step in progress.
    #[must_use]
    pub fn actor(&self) -> Option<Owner> {
        match self.step {
            JobStep::Prepare | JobStep::Sync | JobStep::TakeOver => Some(self.order.to),
            JobStep::Disconnect | JobStep::Release => self.order.from,
            JobStep::Ended => None,
        }
    }

    /// Whether no node admits clients to the share.
    #[must_use]
    pub fn keeps_clients_out(&self) -> bool {
        (JobStep::Disconnect..JobStep::Ended).contains(&self.step)
    }
}

impl fmt::Display for Job {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let JobOrder { kind, from, to, .. } = &self.order;
        write!(f, "{kind} id={}", self.id)?;
        from.map_or(Ok(()), |from| write!(f, " from={from}"))?;
        write!(f, " to={to} step={}", self.step)?;
        self.failure.as_ref().map_or(Ok(()), |failure| write!(f, " failure={failure:?}"))
    }
}

/// The result of the `sync` hooks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Synced {
    /// When they began, in ms since 1970 (UTC).
    pub unix_ms: u64,
    /// A hash of the device and inode of the directory that they have filled.
    pub root: u64,
}

/// A change of the sites, or of a share's placement.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum PlacementChange {
    /// Records that a node is remote. Refused once it has registered as a node of the main site. If it is
    /// remote already, its machine is new, so what was known about its copies is forgotten.
    SetRemote {
        /// The node.
        node: NodeId,
    },
    /// Brings back the placements of an earlier generation of the log. Has no effect once a node has
    /// registered, or a share has a placement.
    Restore {
        /// The placements.
        placements: BTreeMap<ShareName, Placement>,
    },
    /// Begins a job.
    Begin {
        /// The share.
        share: ShareName,
        /// The job.
        order: JobOrder,
    },
    /// The [actor](Job::actor) of a step reports its end. Has no effect unless that step is in progress.
    EndStep {
        /// The share.
        share: ShareName,
        /// The id of the job.
        job: u64,
        /// The step.
        step: JobStep,
        /// The result of a step that has run the `sync` hooks.
        synced: Option<Synced>,
        /// Why the step has failed.
        failure: Option<Arc<str>>,
    },
    /// Ends a job as failed. Has no effect from [`JobStep::Release`] on, because a hook may be moving the
    /// storage. If the job has failed already, it is forgotten.
    Cancel {
        /// The share.
        share: ShareName,
        /// The id of the job.
        job: u64,
    },
}

impl fmt::Display for PlacementChange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::SetRemote { node } => write!(f, "set-remote {node}"),
            Self::Restore { placements } => write!(f, "restore-placements shares={}", placements.len()),
            Self::Begin { share, order } => write!(f, "begin-{} share={share} to={}", order.kind, order.to),
            Self::EndStep { share, job, step, failure, .. } => {
                write!(f, "end-step share={share} job={job} step={step} failed={}", failure.is_some())
            }
            Self::Cancel { share, job } => write!(f, "cancel-job share={share} job={job}"),
        }
    }
}
