//! Waits until the sidecar can serve this node's Samba. The node already votes during the wait.
//!
//! `smb.conf` may be on storage that is mounted only on the node that currently serves clients. A standby
//! then has no `smb.conf`. If the sidecar exited for that reason, the Raft cluster would lose a voter.

use std::error::Error;
use std::io::{self, ErrorKind};
use std::path::Path;
use std::time::{Duration, Instant};
use std::{fs, iter};

use health::{Check, Topic};
use proto::pb::ops::v1::Finding;
use samba::CommandError;
use samba::config::ConfigError;
use samba::running::RunningSmbd;
use support::error_chain::chain;
use support::os;
use tokio::time::sleep;
use tracing::warn;

use crate::config::SambaConfig;
use crate::context::Context;
use crate::installation::SmbServiceError;

/// How often to check whether a missing `smb.conf` has appeared. The interval is short because clients may be
/// waiting for a failover.
const MISSING_INTERVAL: Duration = Duration::from_millis(500);

/// The pause before a retry if the failure was not a missing `smb.conf`. It is longer because each attempt
/// runs `testparm`.
const RETRY_INTERVAL: Duration = Duration::from_secs(2);

/// If a restarted sidecar keeps failing to initialise for this long, it ends the service lease of the running
/// `smbd`, so that another node can take over.
const LEASE_KEPT_FOR: Duration = Duration::from_secs(3);

/// Retries `prepare` until it succeeds, and reports the current failure in the node's status.
///
/// # Errors
///
/// Returns the first error that a retry cannot fix.
pub(crate) async fn retry<T, F: Future<Output = Result<T, SmbServiceError>>>(
    samba: &SambaConfig,
    context: &Context,
    prepare: impl Fn() -> F,
) -> Result<T, SmbServiceError> {
    let mut first_failed_at = None;
    loop {
        let error = match prepare().await {
            Err(error) if may_pass(&error) => error,
            result => return result,
        };
        let failed_at = *first_failed_at.get_or_insert_with(Instant::now);
        let mut was_missing = false;
        loop {
            let owner = *context.lease.owner().borrow();
            if let Some(owner) = owner
                && failed_at.elapsed() >= LEASE_KEPT_FOR
            {
                warn!(
                    "smbd is running but cannot be served; ending its lease, so that another node takes over"
                );
                context.lease.end(owner);
            }
            let smb_conf = samba.smb_conf.clone();
            let run_dir = samba.run_dir.clone();
            let missing = os::run_blocking(move || why_missing(&smb_conf, &run_dir)).await;
            match missing {
                Some(missing) if is_of_smb_conf(&error) => {
                    context.observations.set(Check::SmbConf, Some(missing))
                }
                _ => break,
            }
            was_missing = true;
            sleep(MISSING_INTERVAL).await;
        }
        if !was_missing {
            context.observations.set(Check::SmbConf, Some(Topic::SmbConf.finding(chain(&error).to_string())));
            sleep(RETRY_INTERVAL).await;
        }
    }
}

/// Whether an error may be transient. This includes errors about Samba's installation, because Samba may be
/// in the middle of being installed or updated.
fn may_pass(error: &SmbServiceError) -> bool {
    let causes = iter::successors(Some(error as &(dyn Error + 'static)), |&cause| cause.source());
    match error {
        SmbServiceError::Configuration(_) | SmbServiceError::Clustering(_) | SmbServiceError::Libtdb(_) => {
            true
        }
        _ => causes
            .filter_map(|cause| cause.downcast_ref::<io::Error>())
            .any(|cause| cause.kind() == ErrorKind::StorageFull),
    }
}

/// Whether a missing `smb.conf` could have caused this error, as opposed to a missing Samba installation.
fn is_of_smb_conf(error: &SmbServiceError) -> bool {
    match error {
        SmbServiceError::Configuration(ConfigError::Testparm(CommandError::Spawn { .. })) => false,
        error => matches!(error, SmbServiceError::Configuration(_)),
    }
}

/// Returns a finding if `smb.conf` does not exist. The finding is purely informational unless an `smbd` is
/// waiting for this sidecar.
pub(super) fn why_missing(smb_conf: &Path, run_dir: &Path) -> Option<Finding> {
    if smb_conf.try_exists().unwrap_or(true) {
        return None;
    }
    let pids = fs::read_dir("/proc").into_iter().flatten().flatten();
    let pids = pids.filter_map(|entry| entry.file_name().to_str()?.parse().ok());
    let mut smbds = pids.filter_map(|pid| RunningSmbd::of(pid).ok().flatten());
    let path = smb_conf.display();
    Some(match smbds.any(|smbd| smbd.run_dir.as_deref() == Some(run_dir)) {
        true => Topic::SmbConf
            .finding(format!("smbd is running, but {path} does not exist: correct [samba] smb_conf")),
        false => Topic::Advice.finding(format!("{path} does not exist now, and is read when it appears")),
    })
}
