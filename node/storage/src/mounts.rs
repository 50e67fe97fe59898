//! This node's mounts of the storage: whether they work, and how they are replaced.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::pin::pin;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Result, anyhow, bail, ensure};
use futures::future::join_all;
use parking_lot::Mutex;
use rustix::process::Signal;
use smbd::process::processes;
use support::checks::{CheckResult, Checks, Probe};
use support::mounts::{Mount, Mounts};
use support::os;
use support::program::{last_lines, run, stdout_of};
use tokio::process::Command;
use tokio::time::{sleep, timeout};
use tracing::warn;

use crate::PROGRAM_TIMEOUT;
use crate::ceph::Ceph;
use crate::fuse::{FuseClient, fuse_clients};

/// The pause between two probes.
const PROBE_INTERVAL: Duration = Duration::from_secs(1);

/// A probe without an answer for this long counts as hung.
const HANGS_AFTER: Duration = Duration::from_secs(5);

/// CephFS sends statfs(2) to one monitor, and leaves a dead one after 30 s. Files work meanwhile.
const MONITOR_TIMEOUT: Duration = Duration::from_secs(40);

/// The reason of a fault whose probe has not returned.
const HANGS: &str = "it does not answer";

const NOT_MOUNTED: &str = "it is not mounted";

/// The options of `stat` for the two probes. statfs(2) is never cached, and waits for no other client. But it
/// also succeeds on an evicted client of CephFS, which only a request for attributes shows.
const STATFS: &str = "--file-system";
const ATTRIBUTES: &str = "--cached=never";

#[derive(Debug)]
pub(crate) struct OwnMounts {
    pub(crate) points: Vec<String>,
    is_ceph: bool,
    /// The points that no client has used since this node attached the storage.
    pub(crate) unused: Mutex<Vec<String>>,
    /// The points whose FUSE client was killed. Such a mount stays until it is replaced, because it gives
    /// errors where an empty directory would not.
    killed: Mutex<BTreeSet<String>>,
    /// Since when a fault is not this sidecar's doing. `None` from the end of a mount to the next attempt to
    /// mount it.
    pub(crate) undisturbed_since: Mutex<Option<Instant>>,
    /// By mount point and probe.
    faults: Mutex<BTreeMap<(String, &'static str), Fault>>,
    /// When the last attempt that has succeeded began.
    worked_at: Mutex<BTreeMap<(String, &'static str), Instant>>,
    checks: Arc<Checks>,
}

/// Why a mount does not work.
#[derive(Clone, Debug)]
pub(crate) struct Fault {
    pub(crate) point: String,
    pub(crate) text: String,
    /// `Unspecified` unless a new mount or another node may do better. A request for attributes can also hang
    /// because of an MDS or another client, while other nodes have them cached.
    result: CheckResult,
}

impl Fault {
    fn may_be_local(&self) -> bool {
        self.result != CheckResult::Unspecified
    }
}

impl OwnMounts {
    pub(crate) fn new(points: Vec<String>, is_ceph: bool, checks: Arc<Checks>) -> Self {
        let mounts = Self {
            points,
            is_ceph,
            checks,
            unused: Mutex::default(),
            killed: Mutex::default(),
            undisturbed_since: Mutex::new(Some(Instant::now())),
            worked_at: Mutex::default(),
            faults: Mutex::default(),
        };
        mounts.points.iter().for_each(|point| mounts.forget_probes(point));
        mounts
    }

    /// The worst fault, if there is any.
    pub(crate) fn fault(&self) -> Option<Fault> {
        self.faults.lock().values().max_by_key(|fault| fault.may_be_local()).cloned()
    }

    /// Whether the last probe of a mount has given an error.
    pub(crate) fn has_failed(&self, point: &str) -> bool {
        self.faults.lock().values().any(|fault| fault.point == point && fault.result == CheckResult::Fails)
    }

    /// Whether some mount has no fault.
    pub(crate) fn does_any_work(&self) -> bool {
        self.points.iter().any(|point| self.faults.lock().values().all(|fault| fault.point != *point))
    }

    /// Probes all mounts again and again.
    pub(crate) async fn watch(&self) {
        let probes =
            self.points.iter().flat_map(|point| [STATFS, ATTRIBUTES].map(|it| self.watch_one(point, it)));
        join_all(Vec::from_iter(probes)).await;
    }

    async fn watch_one(&self, point: &str, probe: &'static str) {
        loop {
            // A probe that hangs may be unkillable, so no second one is started.
            let mut result = pin!(failure_of(point, probe));
            let began = Instant::now();
            let result = loop {
                match timeout(PROBE_INTERVAL, &mut result).await {
                    Ok(result) => break result,
                    Err(_) if began.elapsed() < HANGS_AFTER => {}
                    Err(_) => {
                        let may_be_monitor = self.is_ceph
                            && began.elapsed() < MONITOR_TIMEOUT
                            && !self.faults.lock().contains_key(&(point.to_owned(), ATTRIBUTES));
                        let may_be_local = probe == STATFS && !may_be_monitor;
                        let result = if may_be_local { CheckResult::Hangs } else { CheckResult::Unspecified };
                        self.note(point, probe, HANGS, result);
                    }
                }
            };
            match result {
                Ok(None) => {
                    self.faults.lock().remove(&(point.to_owned(), probe));
                    self.worked_at.lock().insert((point.to_owned(), probe), began);
                    self.note_check(point);
                }
                Ok(Some(why)) => self.note(point, probe, &why, CheckResult::Fails),
                Err(error) => self.note(
                    point,
                    probe,
                    &format!("it cannot be examined: {error}"),
                    CheckResult::Unspecified,
                ),
            }
            sleep(PROBE_INTERVAL).await;
        }
    }

    /// Whether some point has no mount now.
    pub(crate) async fn is_any_missing(&self) -> Result<bool> {
        for point in &self.points {
            if self.is_missing(point).await? {
                return Ok(true);
            }
        }
        Ok(false)
    }

    async fn is_missing(&self, point: &str) -> Result<bool> {
        let is_killed = self.killed.lock().contains(point);
        // An administrator may have replaced it.
        Ok(mount_at(point).await?.is_none() || (is_killed && own_fuse_clients(point).await?.is_empty()))
    }

    /// The FUSE mounts whose process has crashed.
    pub(crate) async fn without_client(&self) -> Result<Vec<String>> {
        let mut crashed = Vec::new();
        for point in &self.points {
            let is_fuse = mount_at(point).await?.is_some_and(|mount| mount.file_system.starts_with("fuse"));
            // The process may only be invisible to this sidecar.
            if is_fuse
                && own_fuse_clients(point).await?.is_empty()
                && matches!(timeout(HANGS_AFTER, failure_of(point, STATFS)).await, Ok(Ok(Some(_))))
            {
                crashed.push(point.clone());
            }
        }
        Ok(crashed)
    }

    /// Finds the mounts whose clients an earlier sidecar has killed.
    pub(crate) async fn find_killed(&self) {
        let killed = self.without_client().await.unwrap_or_default();
        self.killed.lock().extend(killed);
    }

    /// The points that give an error now, or do not answer.
    pub(crate) async fn failing(&self) -> Vec<String> {
        let mut failing = Vec::new();
        for point in &self.points {
            let probe = if self.is_ceph { ATTRIBUTES } else { STATFS };
            if matches!(timeout(HANGS_AFTER, failure_of(point, probe)).await, Err(_) | Ok(Ok(Some(_)))) {
                failing.push(point.clone());
            }
        }
        failing
    }

    /// Waits until the kernel has no unwritten data for these mounts.
    pub(crate) async fn sync(&self) -> Result<()> {
        for point in &self.points {
            let fault = self
                .faults
                .lock()
                .values()
                .find(|fault| fault.point == *point && fault.may_be_local())
                .cloned();
            let is_gone = self.is_missing(point).await? && own_fuse_clients(point).await?.is_empty();
            match fault {
                _ if is_gone => continue,
                // The shares on other mounts must not wait for one that has none of their writes.
                Some(_) if self.unused.lock().contains(point) => continue,
                // A sync proves nothing about a dead mount.
                Some(fault) => bail!(fault.text),
                None => {}
            }
            stdout_of(&["sync", "--file-system", point], "", PROGRAM_TIMEOUT).await?;
        }
        Ok(())
    }

    /// Ends the clients behind these mounts. What they have not sent is dropped.
    pub(crate) async fn end_clients(&self, points: &[String]) -> Result<()> {
        for point in points {
            *self.undisturbed_since.lock() = None;
            let mut clients = own_fuse_clients(point).await?;
            if clients.is_empty() && !self.killed.lock().contains(point) {
                unmount(point).await?;
            }
            while let Some(FuseClient { pid, started_at, .. }) = clients.pop() {
                warn!(point, pid, "killing the FUSE process of a mount, which discards its unwritten data");
                self.killed.lock().insert(point.clone());
                // It may have ended meanwhile.
                let _ = processes::signal(pid, started_at, Signal::KILL);
            }
        }
        Ok(())
    }

    /// Mounts those that are missing. One that fails does not keep the others from being mounted.
    pub(crate) async fn mount_missing(&self) -> Result<()> {
        let results = join_all(Vec::from_iter(self.points.iter().map(|point| self.mount(point)))).await;
        self.undisturbed_since.lock().get_or_insert_with(Instant::now);
        results.into_iter().collect()
    }

    async fn mount(&self, point: &str) -> Result<()> {
        if !self.is_missing(point).await? {
            return Ok(());
        }
        self.note(point, STATFS, NOT_MOUNTED, CheckResult::Fails);
        if self.is_ceph {
            // The mount point would be an empty directory for as long as the attempt hangs.
            Ceph::until_reachable().await;
            // ceph-fuse refuses a directory with files. Without an entry, the point may be a mistake.
            if stdout_of(
                &["findmnt", "--fstab", "--nocanonicalize", "--mountpoint", point],
                "",
                PROGRAM_TIMEOUT,
            )
            .await
            .is_ok()
            {
                // The status reports a failure.
                let _ = seal(point).await;
            }
            if !self.is_missing(point).await? {
                return Ok(());
            }
        }
        unmount(point).await?;
        self.killed.lock().remove(point);
        // A FUSE client must not inherit the priority of this process.
        let nicer = (-rustix::process::getpriority_process(None)?).max(0).to_string();
        let words: &[&str] = if is_in_a_unit() {
            &["systemctl", "start", point]
        } else {
            &["nice", "-n", &nicer, "mount", point]
        };
        stdout_of(words, "", PROGRAM_TIMEOUT).await?;
        // The helper of ceph-fuse reports no failure.
        ensure!(mount_at(point).await?.is_some(), "`{}` has mounted nothing", words.join(" "));
        self.forget_probes(point);
        Ok(())
    }

    fn forget_probes(&self, point: &str) {
        [STATFS, ATTRIBUTES]
            .into_iter()
            .for_each(|probe| self.note(point, probe, "it is being examined", CheckResult::Unspecified));
    }

    fn note(&self, point: &str, probe: &'static str, why: &str, result: CheckResult) {
        let text = format!("it cannot use the storage at {point}: {why}");
        let fault = Fault { point: point.to_owned(), text, result };
        self.faults.lock().insert((point.to_owned(), probe), fault);
        self.note_check(point);
    }

    /// Combines the two probes of a mount. It works as of the older of their successes.
    fn note_check(&self, point: &str) {
        let probe = Probe::Mount(point.to_owned());
        let faults = self.faults.lock();
        let own = faults.values().filter(|fault| fault.point == point);
        if let Some(fault) =
            own.max_by_key(|fault| (fault.may_be_local(), fault.result == CheckResult::Fails))
        {
            self.checks.note(probe.clone(), Instant::now(), fault.result, &fault.text);
        } else if let Some(at) =
            self.worked_at.lock().iter().filter(|((of, _), _)| of == point).map(|(_, at)| *at).min()
        {
            self.checks.note(probe.clone(), at, CheckResult::Works, "");
        }
        // The administrator has declared it, so it counts even if it was dead when this sidecar started.
        self.checks.note_has_worked(&probe, 0);
    }
}

async fn unmount(point: &str) -> Result<()> {
    let table = os::run_blocking(Mounts::read).await?;
    let Some(mount) = table.at(point.as_ref()) else { return Ok(()) };
    for other in table.depending_on(mount).filter(|_| !mount.is_local_disk()) {
        warn!(point = %other.point, "unmounting the storage also breaks this nested or bind mount; mount it again");
    }
    // `--force` ends only these clients for good. Any other would live on after a lazy unmount.
    let is_ended = mount.file_system == "ceph" || mount.file_system.starts_with("fuse");
    let mut words = Vec::from_iter(OUTSIDE_THE_UNIT.into_iter().filter(|_| is_in_a_unit()));
    words.extend(["umount", "--force", "--no-canonicalize", "--internal-only", mount.point.as_str()]);
    words.extend(is_ended.then_some("--lazy"));
    stdout_of(&words, "", PROGRAM_TIMEOUT).await.map(drop)
}

/// Makes the directory below a mount point immutable, so that not even root writes to the system's disk while
/// the storage is not mounted. That outlasts this sidecar, and a reboot.
pub(crate) async fn seal(point: &str) -> Result<()> {
    // Otherwise the directory below may be the storage itself, through another mount.
    let mounts = os::run_blocking(Mounts::read).await?;
    let above = Path::new(point).ancestors().skip(1).find_map(|above| mounts.at(above));
    ensure!(above.is_some_and(Mount::is_local_disk), "it is not on a local disk");
    let words = ["unshare", "--mount", "sh", "-s", point];
    let directory = stdout_of(&words, include_str!("mounts/seal.sh"), PROGRAM_TIMEOUT).await?;
    if !directory.is_empty() {
        warn!(
            point,
            directory = directory.trim(),
            "moved files aside that were written while the storage was not mounted"
        );
    }
    Ok(())
}

/// `holdfast.service` has a mount namespace of its own, and its end would kill a FUSE client. `--wait` would
/// need D-Bus.
const OUTSIDE_THE_UNIT: [&str; 4] = ["systemd-run", "--quiet", "--collect", "--service-type=oneshot"];

pub(crate) fn is_in_a_unit() -> bool {
    std::env::var_os("NOTIFY_SOCKET").is_some()
}

/// What is wrong with a mount. An error means that the probe itself has failed, for example because this
/// process lacks descriptors. That says nothing about the storage.
async fn failure_of(point: &str, probe: &str) -> Result<Option<String>> {
    if mount_at(point).await?.is_none() {
        return Ok(Some(NOT_MOUNTED.to_owned()));
    }
    let mut stat = Command::new("stat");
    stat.args([probe, "--format=%i %s", point]).env("LC_ALL", "C");
    let output = run(&mut stat, "", Duration::MAX).await.map_err(|why| anyhow!("stat: {why}"))?;
    match output.status.code() {
        Some(0) => Ok(None),
        Some(1) if !output.stderr.is_empty() => Ok(Some(last_lines(output))),
        _ => bail!("stat: {}", last_lines(output)),
    }
}

pub(crate) async fn mount_at(point: &str) -> Result<Option<Mount>> {
    Ok(os::run_blocking(Mounts::read).await?.at(point.as_ref()).cloned())
}

/// Those of [`fuse_clients`] that are not killed, and serve this sidecar's mount. A container may have
/// another mount at the same path.
async fn own_fuse_clients(point: &str) -> Result<Vec<FuseClient>> {
    let own = mount_at(point).await?.map(|mount| mount.device);
    let mut clients = fuse_clients(point).await;
    clients.retain(|client| {
        let theirs = Mounts::of_process(client.pid).unwrap_or_default();
        !processes::is_ending_or_killed(client.pid)
            && theirs.at(point.as_ref()).is_none_or(|mount| Some(mount.device) == own)
    });
    Ok(clients)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_error_of_the_mount_itself_is_a_failure() {
        let points = ["/unprobed", "/slow", "/dead"];
        let mounts = OwnMounts::new(points.map(str::to_owned).into(), false, Arc::default());
        mounts.note("/slow", STATFS, HANGS, CheckResult::Hangs);
        mounts.note("/dead", ATTRIBUTES, NOT_MOUNTED, CheckResult::Fails);
        assert_eq!(points.map(|point| mounts.has_failed(point)), [false, false, true]);
    }
}
