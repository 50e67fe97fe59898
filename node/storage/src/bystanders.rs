//! Protects other programs that use the same mount as `smbd`. A fence of this node discards their unsynced
//! writes, so it must not come sooner than the storage's own eviction would, unless the mount is dedicated to
//! Samba. The search for programs that use it nevertheless reads only `/proc`, so a hung mount cannot block
//! it.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use shim_protocol::proc_stat::ProcStat;
use statedb::StorageState;
use support::mounts::{Mount, Mounts};
use support::os;
use tokio::time::sleep;
use tracing::debug;

use crate::Storage;
use crate::config::FENCE_TIMEOUT_MAX_MS;

/// Name prefixes of Samba's programs and of the storage clients. These processes are not reported.
const OWN_PROGRAMS: [&str; 7] = ["smbd", "cleanupd", "samba-", "rpcd_", "ctdb", "ceph-fuse", "glusterfs"];

/// The shortest pause between two searches, and the pause between two syncs for programs that they miss.
const INTERVAL: Duration = Duration::from_secs(2);

/// A search is followed by a pause that is at least this many times as long.
const PAUSE_PER_SEARCH: u32 = 50;

/// How long a program counts after it was last seen. Its writes outlive it, and a job that runs a series of
/// short programs is seen only now and then.
const REMEMBERED_FOR: Duration = Duration::from_mins(5);

/// For each mount point, when each program was last seen there. `None` before the first search.
pub(crate) type Bystanders = Option<BTreeMap<String, BTreeMap<String, Instant>>>;

impl Storage {
    /// Looks for other programs on the shares' mounts. Runs forever, unless there is no fence, or one that
    /// hits the whole machine, where a separate mount would not help them.
    pub(crate) async fn watch_bystanders(&self) {
        if self.driver().is_some() && !self.fence_hits_whole_machine() && self.volumes.is_none() {
            tokio::join!(self.search_repeatedly(), self.sync_for_unseen_programs());
        }
    }

    async fn search_repeatedly(&self) {
        loop {
            let began = Instant::now();
            if let Some(mounts) = self.mounts_of_shares() {
                let found = if mounts.is_empty() {
                    BTreeMap::new()
                } else {
                    os::run_detached(move || of(&mounts)).await
                };
                let mut known = self.bystanders.lock();
                let known = known.get_or_insert_default();
                for (point, names) in found {
                    known.entry(point).or_default().extend(names.into_iter().map(|name| (name, began)));
                }
                known.values_mut().for_each(|names| names.retain(|_, seen| seen.elapsed() < REMEMBERED_FOR));
                known.retain(|_, names| !names.is_empty());
            }
            sleep((began.elapsed() * PAUSE_PER_SEARCH).clamp(INTERVAL, REMEMBERED_FOR / 20)).await;
        }
    }

    fn mounts_of_shares(&self) -> Option<Vec<Mount>> {
        let mut mounts =
            Vec::from_iter(self.shares.lock().as_ref()?.iter().filter_map(|it| it.mount.clone()));
        mounts.sort_by_key(|mount| mount.device);
        mounts.dedup_by_key(|mount| mount.device);
        Some(mounts)
    }

    /// A program can write and exit between two searches, and the kernel would keep its data for half a
    /// minute. Nor does the cluster learn of a program that begins while this node is cut off. A sync does
    /// not reach the buffers of a FUSE client, but `ceph-fuse` writes a file back when it is closed.
    async fn sync_for_unseen_programs(&self) {
        while self.time_for_bystanders().is_some() && !self.mounts.points.is_empty() {
            sleep(INTERVAL).await;
            let own = self.fencer.client(self.context.replica.id());
            let is_of_kernel = |mount: &Mount| !mount.file_system.starts_with("fuse");
            if own.is_some_and(|own| own.state == StorageState::Attached)
                && self.mounts_of_shares().is_some_and(|mounts| mounts.iter().any(is_of_kernel))
                && (self.has_bystanders() == Some(false) || !self.context.lease.runs())
                && self.mounts.fault().is_none()
                && let Err(error) = self.mounts.sync().await
            {
                debug!(%error, "cannot sync the storage");
            }
        }
    }

    fn is_dedicated(&self) -> bool {
        self.config.as_ref().is_some_and(|config| config.dedicated)
    }

    /// Whether other programs may have unsynced writes in Samba's client of the storage. `None` if that is
    /// not known yet.
    pub(crate) fn has_bystanders(&self) -> Option<bool> {
        if !self.is_dedicated() {
            return Some(true);
        }
        self.bystanders.lock().as_ref().map(|known| !known.is_empty())
    }

    /// How long this machine may be silent before it is fenced, while other programs use its mounts. `None`
    /// if they make no difference, as when the administrator has set that time.
    pub(crate) fn time_for_bystanders(&self) -> Option<Duration> {
        if self.config.as_ref()?.fence_after_ms.is_some() { None } else { self.driver()?.keeps_buffers_for() }
    }

    /// Returns the problem if the wait for other programs is longer than the handles last.
    pub(crate) fn about_endless_wait(&self) -> Option<String> {
        let is_waited_for = self.has_bystanders() == Some(true) && self.has_shared_client();
        let time = self.time_for_bystanders().filter(|_| is_waited_for)?;
        (time > Duration::from_millis(FENCE_TIMEOUT_MAX_MS)).then(|| {
            format!(
                "its fence would wait {} s for the writes of other programs, and clients give up before: dedicate the mount to Samba, or lower the session_timeout of Ceph's file systems, see docs/operating/cephfs.md",
                time.as_secs()
            )
        })
    }

    fn has_shared_client(&self) -> bool {
        let are_shares_known = self.shares.lock().is_some();
        are_shares_known && self.has_buffers()
    }

    /// Returns a warning for each mount that other programs use, or else one about the wait for them.
    pub(crate) fn about_bystanders(&self) -> Vec<String> {
        let delay =
            self.time_for_bystanders().map(|time| format!(", so a failover waits {} s", time.as_secs()));
        let delay = delay.unwrap_or_default();
        let describe = |(point, names): (&String, &BTreeMap<String, Instant>)| {
            let names =
                Vec::from_iter(names.keys().take(5).map(|name| name.escape_debug().to_string())).join(", ");
            format!(
                "other programs use {point} ({names}), and a fence would discard their unsynced writes{delay}: give Samba a mount of its own, see docs/operating/storage.md"
            )
        };
        let mut texts = Vec::from_iter(self.bystanders.lock().iter().flatten().map(describe));
        if texts.is_empty() && !delay.is_empty() && !self.is_dedicated() && self.has_shared_client() {
            texts.push(format!(
                "other programs could write through Samba's client of the storage{delay}, and some clients give up: if only Samba uses it, set `dedicated = true` in [storage], see docs/operating/cephfs.md"
            ));
        }
        texts
    }
}

/// A process that uses a mount.
pub(crate) struct User {
    pub(crate) pid: u32,
    pub(crate) name: String,
    point: String,
}

impl User {
    /// Whether it is one of `OWN_PROGRAMS`.
    pub(crate) fn is_own(&self) -> bool {
        OWN_PROGRAMS.iter().any(|own| self.name.starts_with(own))
    }
}

/// For each mount point, returns the names of the other programs that use the mount. The call blocks.
fn of(mounts: &[Mount]) -> BTreeMap<String, BTreeSet<String>> {
    let mut found = BTreeMap::<_, BTreeSet<_>>::new();
    for user in users_of(mounts).into_iter().filter(|user| !user.is_own()) {
        found.entry(user.point).or_default().insert(user.name);
    }
    found
}

/// Returns the processes that have an open file, their program or their working directory in one of `mounts`.
/// Access through a bind mount or from a container counts too, because it goes through the same storage
/// client. The call blocks.
pub(crate) fn users_of(mounts: &[Mount]) -> Vec<User> {
    let mut found = Vec::new();
    let mut namespaces = BTreeMap::new();
    let entries = fs::read_dir("/proc").into_iter().flatten().flatten();
    for pid in entries.filter_map(|entry| entry.file_name().to_str()?.parse::<u32>().ok()) {
        let Ok(namespace) = fs::read_link(format!("/proc/{pid}/ns/mnt")) else { continue };
        // The sidecar's own children probe and sync the mounts.
        let own = std::process::id();
        if pid == own || ProcStat::of(pid.into()).ok().flatten().is_none_or(|it| it.parent == own) {
            continue;
        }
        let table =
            namespaces.entry(namespace).or_insert_with(|| Mounts::of_process(pid).unwrap_or_default());
        let device = |path: PathBuf| Some(path.ancestors().find_map(|above| table.at(above))?.device);
        let devices = BTreeSet::from_iter(paths_in_use(pid).filter_map(device));
        for mount in mounts.iter().filter(|mount| devices.contains(&mount.device)) {
            let name = fs::read_to_string(format!("/proc/{pid}/comm")).unwrap_or_default();
            found.push(User { pid, name: name.trim_end().to_owned(), point: mount.point.to_string() });
        }
    }
    found
}

fn paths_in_use(pid: u32) -> impl Iterator<Item = PathBuf> {
    let descriptors = fs::read_dir(format!("/proc/{pid}/fd")).into_iter().flatten().flatten();
    let others = ["cwd", "exe"].map(|name| format!("/proc/{pid}/{name}").into());
    let links = descriptors.map(|entry| entry.path()).chain(others);
    links.filter_map(|link| link.read_link().ok()).filter(|path| path.is_absolute())
}
