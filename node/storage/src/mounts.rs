//! This node's mounts of the storage: whether they work, and how they are replaced.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::pin::pin;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Result, anyhow, bail, ensure};
use futures::future::{BoxFuture, join_all};
use health::probe::{CheckResult, Probe};
use health::{Check, Impact, Observations};
use parking_lot::Mutex;
use rustix::process::Signal;
use support::mounts::{Mount, Mounts};
use support::program::{last_lines, run, stdout_of};
use support::{os, processes};
use tokio::process::Command;
use tokio::time::{sleep, timeout};
use tracing::warn;

use crate::PROGRAM_TIMEOUT;
use crate::fuse::{FuseClient, fuse_clients};

/// The pause between two probes.
const PROBE_INTERVAL: Duration = Check::Mount.interval();

/// A probe without an answer for this long counts as hung.
const HANGS_AFTER: Duration = Duration::from_secs(5);

/// The reason that is reported when a probe hangs.
const HANGS: &str = "it does not answer";

const NOT_MOUNTED: &str = "it is not mounted";

/// A way to test whether a mount works. Every mount is tested in both ways, because neither detects every
/// fault.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum MountProbe {
    /// Reads the attributes of the root directory, bypassing the cache. The call may have to wait for other
    /// clients of the storage, even if this mount is healthy.
    Attributes,
    /// Calls statfs(2), which is never cached and does not wait for other clients of the storage. However, it
    /// succeeds even after CephFS has evicted this client.
    #[default]
    Statfs,
}

impl MountProbe {
    const ALL: [Self; 2] = [Self::Statfs, Self::Attributes];

    fn stat_option(self) -> &'static str {
        match self {
            Self::Attributes => "--cached=never",
            Self::Statfs => "--file-system",
        }
    }
}

/// How the mounts of one kind of storage behave.
#[derive(Debug, Default)]
pub(crate) struct MountTraits {
    /// How long statfs(2) may hang on a mount whose files are still accessible.
    pub(crate) statfs_may_hang_for: Duration,
    /// The probe that shows whether a mount has survived a fence.
    pub(crate) decisive_probe: MountProbe,
    /// A function that is called with the mount point before each attempt to mount the storage.
    pub(crate) prepare: Option<fn(&str) -> BoxFuture<'_, ()>>,
}

#[derive(Debug)]
pub(crate) struct OwnMounts {
    pub(crate) points: Vec<String>,
    traits: MountTraits,
    /// The mount points that no SMB client has used since this node attached the storage.
    pub(crate) unused: Mutex<Vec<String>>,
    /// The mount points whose FUSE process was killed. The dead mount stays in place until it is replaced, so
    /// that programs get errors instead of seeing an empty directory.
    killed: Mutex<BTreeSet<String>>,
    /// The time since which this sidecar has not interfered with the mounts. It tells real faults from those
    /// that the sidecar may have caused. It is `None` from when the sidecar kills a FUSE process or unmounts
    /// the storage until it has tried to mount the storage again.
    pub(crate) undisturbed_since: Mutex<Option<Instant>>,
    /// The current faults, by mount point and probe.
    faults: Mutex<BTreeMap<(String, MountProbe), Fault>>,
    /// For each mount point and probe, the start time of the probe's last successful run.
    worked_at: Mutex<BTreeMap<(String, MountProbe), Instant>>,
    observations: Arc<Observations>,
}

/// Why a mount does not work.
#[derive(Clone, Debug)]
pub(crate) struct Fault {
    pub(crate) point: String,
    pub(crate) text: String,
    /// The probe result that is reported to remediation. It is `Unspecified` if neither a remount nor a
    /// failover would help. That is the case, for example, if the probe may just be waiting for Ceph's
    /// metadata server or for another client of the storage.
    result: CheckResult,
}

impl Fault {
    fn may_be_local(&self) -> bool {
        self.result != CheckResult::Unspecified
    }
}

impl OwnMounts {
    pub(crate) fn new(points: Vec<String>, traits: MountTraits, observations: Arc<Observations>) -> Self {
        let mounts = Self {
            points,
            traits,
            observations,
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

    /// The worst fault of each mount that has one.
    pub(crate) fn faults(&self) -> Vec<Fault> {
        let faults = self.faults.lock();
        let worst = |point: &String| {
            faults.values().filter(|fault| fault.point == *point).max_by_key(|fault| fault.may_be_local())
        };
        self.points.iter().filter_map(worst).cloned().collect()
    }

    /// Whether the last probe of a mount has given an error.
    pub(crate) fn has_failed(&self, point: &str) -> bool {
        self.faults.lock().values().any(|fault| fault.point == point && fault.result == CheckResult::Fails)
    }

    /// Whether at least one mount works.
    pub(crate) fn does_any_work(&self) -> bool {
        self.points.iter().any(|point| self.faults.lock().values().all(|fault| fault.point != *point))
    }

    /// Probes all mounts periodically.
    pub(crate) async fn watch(&self) {
        let probes =
            self.points.iter().flat_map(|point| MountProbe::ALL.map(|probe| self.watch_one(point, probe)));
        join_all(Vec::from_iter(probes)).await;
    }

    async fn watch_one(&self, point: &str, probe: MountProbe) {
        loop {
            // Keep waiting for a hung probe instead of starting another. Hung processes may be unkillable,
            // and would pile up.
            let mut result = pin!(failure_of(point, probe));
            let began = Instant::now();
            let result = loop {
                match timeout(PROBE_INTERVAL, &mut result).await {
                    Ok(result) => break result,
                    Err(_) if began.elapsed() < HANGS_AFTER => {}
                    Err(_) => {
                        let is_excused = began.elapsed() < self.traits.statfs_may_hang_for
                            && !self.faults.lock().contains_key(&(point.to_owned(), MountProbe::Attributes));
                        let may_be_local = probe == MountProbe::Statfs && !is_excused;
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

    /// Whether any of the storage's mounts is missing.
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
        // A mount whose FUSE process we have killed stays in the mount table, but counts as missing until a
        // new FUSE process serves it.
        Ok(mount_at(point).await?.is_none() || (is_killed && own_fuse_clients(point).await?.is_empty()))
    }

    /// The FUSE mounts whose process has crashed.
    pub(crate) async fn without_client(&self) -> Result<Vec<String>> {
        let mut crashed = Vec::new();
        for point in &self.points {
            let is_fuse = mount_at(point).await?.is_some_and(|mount| mount.file_system.starts_with("fuse"));
            // Finding no FUSE process does not prove a crash, because the process may run in a namespace that
            // this sidecar cannot see. So also require that a probe of the mount fails.
            if is_fuse
                && own_fuse_clients(point).await?.is_empty()
                && matches!(
                    timeout(HANGS_AFTER, failure_of(point, MountProbe::Statfs)).await,
                    Ok(Ok(Some(_)))
                )
            {
                crashed.push(point.clone());
            }
        }
        Ok(crashed)
    }

    /// Marks each FUSE mount that has lost its process as killed. This rebuilds `self.killed` after a restart
    /// of the sidecar.
    pub(crate) async fn find_killed(&self) {
        let killed = self.without_client().await.unwrap_or_default();
        self.killed.lock().extend(killed);
    }

    /// Probes all mounts now, and returns the mount points that give an error or do not answer.
    pub(crate) async fn failing(&self) -> Vec<String> {
        let mut failing = Vec::new();
        for point in &self.points {
            let probe = self.traits.decisive_probe;
            if matches!(timeout(HANGS_AFTER, failure_of(point, probe)).await, Err(_) | Ok(Ok(Some(_)))) {
                failing.push(point.clone());
            }
        }
        failing
    }

    /// Waits until the kernel has no unwritten data for these mounts. A faulty mount does not keep the others
    /// from being synced, because the fence that follows would discard their writes.
    pub(crate) async fn sync(&self) -> Result<()> {
        let mut result = Ok(());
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
                // Skip a faulty mount that no client has used. It holds no writes, and must not delay the
                // failover of the other shares.
                Some(_) if self.unused.lock().contains(point) => continue,
                // Fail without syncing it. On a dead mount, a successful sync would not prove that the data
                // has been written.
                Some(fault) => result = Err(anyhow!(fault.text)),
                None => drop(stdout_of(&["sync", "--file-system", point], "", PROGRAM_TIMEOUT).await?),
            }
        }
        result
    }

    /// Ends the storage clients behind these mount points. Any data that they have not sent yet is lost.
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
                // The signal fails if the process has already exited, which is fine.
                let _ = processes::signal(pid, started_at, Signal::KILL);
            }
        }
        Ok(())
    }

    /// Mounts the storage at each mount point where it is missing. A failure at one mount point does not keep
    /// the others from being mounted.
    pub(crate) async fn mount_missing(&self) -> Result<()> {
        let results = join_all(Vec::from_iter(self.points.iter().map(|point| self.mount(point)))).await;
        self.undisturbed_since.lock().get_or_insert_with(Instant::now);
        results.into_iter().collect()
    }

    async fn mount(&self, point: &str) -> Result<()> {
        if !self.is_missing(point).await? {
            return Ok(());
        }
        self.note(point, MountProbe::Statfs, NOT_MOUNTED, CheckResult::Fails);
        if let Some(prepare) = self.traits.prepare {
            prepare(point).await;
            // The preparation can take long, and somebody else may have mounted the storage meanwhile.
            if !self.is_missing(point).await? {
                return Ok(());
            }
        }
        unmount(point).await?;
        self.killed.lock().remove(point);
        // The sidecar runs with a raised priority, which a FUSE process must not inherit. Compute the
        // argument for `nice` that restores the normal priority.
        let nicer = (-rustix::process::getpriority_process(None)?).max(0).to_string();
        let words: &[&str] = if is_in_a_unit() {
            &["systemctl", "start", point]
        } else {
            &["nice", "-n", &nicer, "mount", point]
        };
        stdout_of(words, "", PROGRAM_TIMEOUT).await?;
        // Check the result, because the mount helper of ceph-fuse exits with 0 even if it has failed.
        ensure!(mount_at(point).await?.is_some(), "`{}` has mounted nothing", words.join(" "));
        self.forget_probes(point);
        Ok(())
    }

    fn forget_probes(&self, point: &str) {
        for probe in MountProbe::ALL {
            self.note(point, probe, "it is being examined", CheckResult::Unspecified);
        }
    }

    fn note(&self, point: &str, probe: MountProbe, why: &str, result: CheckResult) {
        let text = format!("it cannot use the storage at {point}: {why}");
        let fault = Fault { point: point.to_owned(), text, result };
        self.faults.lock().insert((point.to_owned(), probe), fault);
        self.note_check(point);
    }

    /// Combines the results of the two probes of the mount at `point` into one result, and records it
    /// for remediation. If there are faults, the worse fault is recorded. If both probes have
    /// succeeded, a success is recorded with the earlier of their two times.
    fn note_check(&self, point: &str) {
        let probe = Probe::Mount(point.to_owned());
        let faults = self.faults.lock();
        let own = faults.values().filter(|fault| fault.point == point);
        let worst = own.max_by_key(|fault| (fault.may_be_local(), fault.result == CheckResult::Fails));
        let worked_at =
            || self.worked_at.lock().iter().filter(|((of, _), _)| of == point).map(|(_, at)| *at).min();
        let (tried_at, impact) = match worst {
            Some(fault) => (Instant::now(), Impact::new(fault.result, &fault.text)),
            None if let Some(at) = worked_at() => (at, Impact::new(CheckResult::Works, "")),
            None => return,
        };
        // Always mark this probe as having succeeded in the past, because remediation ignores a probe that
        // has never succeeded. Without the mark, a configured mount that was already dead when this sidecar
        // started would not count as faulty.
        self.observations.record_probe(&probe, tried_at, impact.having_worked(Some(0)));
    }
}

async fn unmount(point: &str) -> Result<()> {
    let table = os::run_blocking(Mounts::read).await?;
    let Some(mount) = table.at(point.as_ref()) else { return Ok(()) };
    if !mount.is_local_disk() {
        for other in table.depending_on(mount) {
            warn!(point = %other.point, "unmounting the storage also breaks this nested or bind mount; mount it again");
        }
    }
    // A lazy unmount is safe only for CephFS and FUSE, where `--force` ends the client for good. The client
    // of any other file system would live on, and could still write.
    let is_ended = mount.file_system == "ceph" || mount.file_system.starts_with("fuse");
    let mut words = Vec::from_iter(OUTSIDE_THE_UNIT.into_iter().filter(|_| is_in_a_unit()));
    words.extend(["umount", "--force", "--no-canonicalize", "--internal-only", mount.point.as_str()]);
    words.extend(is_ended.then_some("--lazy"));
    stdout_of(&words, "", PROGRAM_TIMEOUT).await.map(drop)
}

/// Makes the directory underneath a mount immutable, so that not even root can write to the system disk while
/// the storage is not mounted. The flag persists across reboots.
pub(crate) async fn seal(point: &str) -> Result<()> {
    // Proceed only if the parent of the mount point is on a local disk. Otherwise the directory that we make
    // immutable could itself be part of the shared storage.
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

/// The command prefix that runs a program outside `holdfast.service`. That unit has its own mount namespace,
/// so an unmount inside it would not affect the rest of the machine. The service type `oneshot` makes
/// `systemd-run` wait for the program; `--wait` would do the same, but needs D-Bus.
const OUTSIDE_THE_UNIT: [&str; 4] = ["systemd-run", "--quiet", "--collect", "--service-type=oneshot"];

pub(crate) fn is_in_a_unit() -> bool {
    std::env::var_os("NOTIFY_SOCKET").is_some()
}

/// Probes a mount, and returns what is wrong with it. An `Err` means that the probe could not run, for
/// example for lack of file descriptors, and says nothing about the storage.
async fn failure_of(point: &str, probe: MountProbe) -> Result<Option<String>> {
    if mount_at(point).await?.is_none() {
        return Ok(Some(NOT_MOUNTED.to_owned()));
    }
    let mut stat = Command::new("stat");
    stat.args([probe.stat_option(), "--format=%i %s", point]).env("LC_ALL", "C");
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

/// The running FUSE processes that serve this sidecar's mount at `point`. Processes that serve a different
/// mount at the same path, for example in a container, are excluded.
pub(crate) async fn own_fuse_clients(point: &str) -> Result<Vec<FuseClient>> {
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
        let mounts = OwnMounts::new(points.map(str::to_owned).into(), MountTraits::default(), Arc::default());
        mounts.note("/slow", MountProbe::Statfs, HANGS, CheckResult::Hangs);
        mounts.note("/dead", MountProbe::Attributes, NOT_MOUNTED, CheckResult::Fails);
        assert_eq!(points.map(|point| mounts.has_failed(point)), [false, false, true]);
    }
}
