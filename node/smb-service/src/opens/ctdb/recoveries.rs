//! Detects that CTDB has recovered its databases, or is about to recover them without this node.
//!
//! A recovery takes the newest remaining copy of each record. If the latest copy was lost with a node, the
//! recovered record may still list an open that is closed ([`samba::placing::LiveHolders`]). Stale share-mode
//! entries are removed when the file is opened or an orphan is placed. Stale byte-range locks would stay, and
//! a new file with the same inode would get no batch oplocks. So they are removed after each recovery
//! ([`CrashedProcesses::report_stale_locks`]).
//!
//! When a ctdbd hangs, the other nodes recover without it. The `smbd`s that use the hung ctdbd do not notice.
//! They go on reading and changing the records that were last on this node, while other nodes open the same
//! files. So these `smbd`s must end before the recovery, even though this sidecar and its lease are healthy.
//! When the ctdbd resumes, its stale records are discarded, as they are after every expiry of the service
//! lease ([`super::stale_records`]).
//!
//! A ctdbd that is stopped or banned responds, but its databases are frozen, and so are the `smbd`s that use
//! them. They must end, too, so that their clients can reclaim their handles on another node.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use samba::CtdbError;
use samba::ctdb::Connection;
use support::error_chain::chain;
use tracing::debug;

use super::{POLL_INTERVAL, RESPONSE_TIMEOUT, call};
use crate::opens::orphans::crashed_processes::CrashedProcesses;

/// `smbd` is terminated once ctdbd has hung for CTDB's keepalive timeout divided by this number. That leaves
/// the `smbd` processes the rest of the keepalive timeout to exit, before the other nodes recover without
/// this node.
const TIMEOUT_DIVISOR: u32 = 2;

/// Calls [`CrashedProcesses::report_stale_locks`] after each recovery. Calls `on_loss` whenever this node
/// loses access to the databases, with the cause and advice for the operator. Never returns.
pub(super) async fn watch(
    socket: PathBuf,
    crashed_processes: Arc<CrashedProcesses>,
    on_loss: impl Fn(&str, &str) + Send,
) {
    let mut seen = None;
    let mut silence = Silence::default();
    let mut was_active = false;
    loop {
        let started_at = Instant::now();
        match read_status(&socket).await {
            Ok(Ctdbd { is_active, recovery, keepalive_timeout }) => {
                if std::mem::replace(&mut was_active, is_active) && !is_active {
                    on_loss(
                        "ctdbd is stopped or banned",
                        "smbd works again after `ctdb continue`, or when the ban is over",
                    );
                }
                silence =
                    Silence { timeout: Some(keepalive_timeout / TIMEOUT_DIVISOR), ..Silence::default() };
                if let Some(recovery) = recovery.filter(|recovery| seen != Some(*recovery)) {
                    debug!(recovery, "CTDB has recovered the databases");
                    seen = Some(recovery);
                    crashed_processes.report_stale_locks();
                }
            }
            // ctdbd hangs, does not run, or is starting.
            Err(error) => {
                debug!(error = %chain(&error), "cannot get the recovery state from ctdbd");
                if silence.is_too_long_after(started_at.elapsed()) {
                    on_loss(
                        "ctdbd hangs, and the other nodes will recover without it",
                        "stop ctdbd, then start it and smbd again",
                    );
                }
            }
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// The time for which ctdbd has not responded.
#[derive(Clone, Copy, Debug, Default)]
struct Silence {
    lasts: Duration,
    /// The longest silence allowed. `None` before ctdbd's first response, and after the timeout has fired.
    timeout: Option<Duration>,
}

impl Silence {
    /// Records a request that failed after the time `waited`. Returns whether the silence has just become too
    /// long.
    fn is_too_long_after(&mut self, waited: Duration) -> bool {
        // Count at most `RESPONSE_TIMEOUT` of `waited`. A longer wait means that this sidecar was suspended,
        // not that ctdbd hangs.
        self.lasts += waited.min(RESPONSE_TIMEOUT) + POLL_INTERVAL;
        self.timeout.take_if(|timeout| self.lasts >= *timeout).is_some()
    }
}

/// The state of a ctdbd.
struct Ctdbd {
    /// Whether ctdbd takes part in the cluster, which means that it is neither stopped nor banned.
    is_active: bool,
    /// The number of the last recovery; `None` during a recovery and before the first one.
    recovery: Option<u32>,
    /// How long ctdbd may hang before the other nodes recover without it.
    keepalive_timeout: Duration,
}

async fn read_status(socket: &Path) -> Result<Ctdbd, CtdbError> {
    let read_status = |ctdbd: &mut Connection| {
        // A recovery sets the new generation before it has finished. Read the generation first: if no
        // recovery is under way afterwards, the recovery that set this generation is complete.
        let recovery = ctdbd.generation(ctdbd.pnn())?;
        let is_under_way = ctdbd.is_recovering()?;
        let keepalive_timeout = ctdbd.keepalive_timeout()?;
        let is_active = recovery.is_some();
        Ok(Ctdbd { is_active, recovery: recovery.filter(|_| !is_under_way), keepalive_timeout })
    };
    call(socket, RESPONSE_TIMEOUT, read_status).await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_hanging_ctdbd_is_reported_once_after_enough_timeouts() {
        let timeout = 3 * (RESPONSE_TIMEOUT + POLL_INTERVAL);
        let mut silence = Silence { timeout: Some(timeout), ..Silence::default() };
        // During the second request, the sidecar itself is suspended for an hour.
        let waits = [RESPONSE_TIMEOUT, Duration::from_secs(3600), RESPONSE_TIMEOUT, RESPONSE_TIMEOUT];
        assert_eq!(waits.map(|waited| silence.is_too_long_after(waited)), [false, false, true, false]);
    }

    #[test]
    fn a_ctdbd_that_has_not_started_yet_does_not_hang() {
        let mut silence = Silence::default();
        assert!((0..1000).all(|_| !silence.is_too_long_after(RESPONSE_TIMEOUT)));
    }
}
