//! Finds and ends an `smbd` that serves files of this node without Holdfast.
//!
//! An `smbd` without Holdfast is dangerous, because another node may serve the same files and grant
//! conflicting opens. Two clients would then both trust their caches of one file. There are three kinds of
//! `smbd`. A protected `smbd` is registered with this sidecar. An `smbd` that has loaded the shim library but
//! cannot reach a sidecar refuses its clients itself. Any other `smbd` serves clients as if no other node
//! existed.
//!
//! The sidecar ends an unprotected `smbd` only if that `smbd` should have been protected. This is the case if
//! it was started with some of the required settings, or if this node has had a protected `smbd` before. If
//! neither is true, Holdfast is still being installed, and the existing `smbd` keeps running until it is
//! restarted.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use rustix::process::Signal;
use samba::running::{self, RunningSmbd};
use tracing::{debug, warn};

use super::processes;
use crate::context::Context;

/// The pause between two checks.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Why an `smbd` is not protected.
#[derive(Clone, Debug, PartialEq, Eq, derive_more::Display)]
pub enum Flaw {
    /// `smbd` was started without the library.
    #[display("smbd runs without libholdfast_tdb.so")]
    NotPreloaded,
    /// `smbd` was started with the library, but the dynamic loader ignored it.
    #[display("smbd should have loaded libholdfast_tdb.so, but runs without it")]
    NotLoaded,
    /// `smbd` has loaded the library, but the library does nothing because HOLDFAST_RUN_DIR is not set.
    #[display("smbd was started without HOLDFAST_RUN_DIR")]
    NoRunDir,
    /// The library looks for the sidecar in another directory, and refuses all clients.
    #[display("smbd has HOLDFAST_RUN_DIR={}, and this node's is {}", theirs.display(), ours.display())]
    OtherRunDir {
        /// The directory that the library uses.
        theirs: PathBuf,
        /// The directory of the sidecar.
        ours: PathBuf,
    },
}

impl Flaw {
    /// Checks how an `smbd` was started, and returns any flaw that leaves it unprotected. `run_dir` is the
    /// sidecar's run directory.
    pub fn of(smbd: &RunningSmbd, run_dir: &Path) -> Option<Self> {
        match &smbd.run_dir {
            _ if !smbd.has_shim && smbd.preloads_shim => Some(Self::NotLoaded),
            _ if !smbd.has_shim => Some(Self::NotPreloaded),
            None => Some(Self::NoRunDir),
            Some(theirs) if theirs != run_dir => {
                Some(Self::OtherRunDir { theirs: theirs.clone(), ours: run_dir.to_owned() })
            }
            Some(_) => None,
        }
    }

    /// Tells the operator how to correct the flaw.
    pub fn advice(&self) -> &'static str {
        match self {
            Self::NotPreloaded | Self::NoRunDir => {
                "`systemctl enable holdfast`, then restart smbd; without systemd, start it with LD_PRELOAD and HOLDFAST_RUN_DIR"
            }
            Self::NotLoaded => "`holdfast doctor` says why the loader ignores it",
            Self::OtherRunDir { .. } => "give smbd the directory of [samba] run_dir in HOLDFAST_RUN_DIR",
        }
    }

    /// Whether an `smbd` with this flaw still serves clients.
    fn lets_clients_in(&self) -> bool {
        match self {
            Self::NotPreloaded | Self::NotLoaded | Self::NoRunDir => true,
            Self::OtherRunDir { .. } => false,
        }
    }
}

/// Looks for an unprotected `smbd`.
pub(crate) struct Watch<F> {
    /// The directory where `smbd` writes its process id.
    pub(crate) pid_directory: PathBuf,
    /// The process id of this node's `smbd` if [`super::strangers`] has found it, and 0 otherwise.
    pub(crate) found: Arc<AtomicU32>,
    /// The sidecar's run directory.
    pub(crate) run_dir: PathBuf,
    /// Whether the administrator allows the sidecar to end an unprotected `smbd`.
    pub(crate) may_end: bool,
    /// A function that says whether the `smbd` with a given main process is registered or being registered.
    pub(crate) is_registered: F,
}

impl<F: Fn(u32) -> bool> Watch<F> {
    /// Checks for an unprotected `smbd` periodically, and never returns.
    pub(crate) async fn run(self, Context { replica, observations, .. }: Context) {
        let mut before: Option<RunningSmbd> = None;
        let mut asked_to_end = false;
        loop {
            tokio::time::sleep(POLL_INTERVAL).await;
            let was_protected = replica.read(|state| state.node(replica.id()).is_some());
            let found = self.unregistered();
            // Act only if two checks in a row find the same `smbd`: a new one may still be loading its
            // libraries, or be about to send its hello.
            if found.is_none() || found != before {
                before = found;
                asked_to_end = false;
                continue;
            }
            let Some(smbd) = found else { continue };
            let Some(flaw) = Flaw::of(&smbd, &self.run_dir) else {
                observations.note_smbd_problem(&format!(
                    "smbd does not reach holdfast in {}, and refuses its clients: restart holdfast, and then smbd; see what libholdfast_tdb.so says in syslog",
                    self.run_dir.display()
                ));
                continue;
            };
            let should_be_protected =
                smbd.has_shim || smbd.preloads_shim || smbd.run_dir.is_some() || was_protected;
            let consequence = match flaw.lets_clients_in() {
                false => "it refuses its clients",
                true if !should_be_protected => "its clients are not protected until it is restarted",
                true if !self.may_end => "another node may serve the same files at the same time",
                true => "it is ended, because another node may serve the same files at the same time",
            };
            observations.note_smbd_problem(&format!("{flaw}; {consequence}: {}", flaw.advice()));
            if flaw.lets_clients_in() && should_be_protected && self.may_end {
                // The smbd gets SIGTERM first, and SIGKILL at the next check.
                let signal = if asked_to_end { Signal::KILL } else { Signal::TERM };
                warn!(pid = smbd.pid, ?signal, "ending an smbd that is not protected");
                if let Err(error) = processes::signal(smbd.pid, smbd.started_at, signal) {
                    warn!(pid = smbd.pid, %error, "cannot end an smbd that is not protected");
                }
                asked_to_end = true;
            }
        }
    }

    /// Returns the running `smbd` if it is not registered with this sidecar.
    fn unregistered(&self) -> Option<RunningSmbd> {
        let found = Some(self.found.load(Ordering::Relaxed)).filter(|pid| *pid != 0);
        let pid = found
            .or_else(|| running::pid_in(&self.pid_directory))
            .filter(|pid| !(self.is_registered)(*pid))?;
        RunningSmbd::of(pid).unwrap_or_else(|error| {
            debug!(pid, %error, "cannot determine how smbd was started");
            None
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_flaw_names_the_setting_that_smbd_was_started_without() {
        let sound = RunningSmbd {
            pid: 1,
            started_at: 1,
            has_shim: true,
            preloads_shim: true,
            run_dir: Some("/run/holdfast".into()),
        };
        let flaw = |smbd: RunningSmbd| Flaw::of(&smbd, Path::new("/run/holdfast"));
        assert_eq!(flaw(sound.clone()), None);
        assert_eq!(flaw(RunningSmbd { run_dir: Some("/run/holdfast/".into()), ..sound.clone() }), None);
        assert_eq!(flaw(RunningSmbd { has_shim: false, ..sound.clone() }), Some(Flaw::NotLoaded));
        let without = RunningSmbd { has_shim: false, preloads_shim: false, ..sound.clone() };
        assert_eq!(flaw(without), Some(Flaw::NotPreloaded));
        assert_eq!(flaw(RunningSmbd { run_dir: None, ..sound.clone() }), Some(Flaw::NoRunDir));
        for other in ["", "run/holdfast", "/run/other"] {
            let flaw = flaw(RunningSmbd { run_dir: Some(other.into()), ..sound.clone() });
            assert!(matches!(flaw, Some(Flaw::OtherRunDir { .. })), "{other:?}");
        }
    }
}
