//! Chooses the shares to rehearse, and interprets the results.
//!
//! A share is tried when it is first configured and when its mount changes. After that, it is tried only
//! while it has clients or is suspected of a fault. This lets unused disks spin down, and automounts expire.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use health::probe::{CheckResult, Probe};
use health::{Found, Impact, Kind, Observations, Topic};
use nix::errno::Errno;
use proto::pb::ops::v1::{Facts, Finding, LocalDirectory};
use samba::config::{HOMES, ShareSection};
use serde::{Deserialize, Serialize};
use shim_protocol::{Rehearsal, Rehearsed, RootDetails};
use statedb::{Directory, ShareName};
use support::mounts::{Mount, Mounts};

use super::job::{Attempt, Job, Urgency};
use crate::opens::tree_connects::gate::common_files::RehearsedRoot;

/// Lets the nodes compare the identity of the root directory of each share.
pub const ROOT: Kind = Kind {
    topic: Topic::ShareDiffers,
    what: "the root of share",
    advice: "handles and share modes need the same file ids on all nodes: mount the same storage in the same way (`findmnt`)",
    is_of_shares: true,
    is_complete: false,
};

pub(super) const HOME: &str = "/home";

/// How long a share counts as failed after another directory has replaced its root (`Standing::Displaced`).
/// After that, the sidecar accepts the new root, provided that the nodes agree on it.
const ADOPTED_AFTER: Duration = Duration::from_secs(15);

/// The maximum number of shares that a finding lists by name.
const NAMED_MAX: usize = 4;

/// A share that gets its first client is tried at once, unless it was already tried within this time.
const NEW_FOR: Duration = Duration::from_secs(5);

/// Before we report that a share fails, we wait up to this long for `smb.conf` to be reread, in case the
/// share was just edited. The wait is limited because `smb.conf` may itself be on the failed storage.
const READING_TIMEOUT: Duration = Duration::from_secs(10);

/// The identity of each share's root directory, recorded when the directory was last seen to contain files.
/// The nodes compare these identities to check that they serve the same storage. If a standby does not have
/// the storage mounted, it reports the identity that is stored here.
#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
pub(super) struct Roots(BTreeMap<String, KnownRoot>);

/// An entry of [`Roots`].
#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
struct KnownRoot {
    /// The checksum of the share's options when this entry was made. The entry is ignored if they change.
    options_checksum: u32,
    root: String,
}

impl Roots {
    fn of(&self, section: &ShareSection) -> Option<&String> {
        let known = self.0.get(section.name.as_str())?;
        (known.options_checksum == checksum(&section.options)).then_some(&known.root)
    }
}

/// The information about this node that is needed to interpret the results of share rehearsals.
pub(super) struct Circumstances<'a> {
    pub(super) storage_moves: bool,
    /// Whether the hooks of a drain may have unmounted the storage.
    pub(super) is_released: bool,
    /// The shares that have clients here.
    pub(super) entered: &'a BTreeSet<ShareName>,
    /// When the sidecar began to read the `smb.conf` on which the jobs are based.
    pub(super) read_at: Option<Instant>,
    /// The kernel's boot id, which tells machines apart even if they are clones.
    pub(super) kernel_id: &'a str,
    pub(super) mounts: &'a Mounts,
    /// The shares whose roots differ between the nodes.
    pub(super) differing: &'a BTreeSet<ShareName>,
}

impl Circumstances<'_> {
    /// Whether a hook, a cluster manager or a `preexec` command may still mount a share's storage before a
    /// client enters it.
    pub(super) fn may_bring_storage(&self, section: &ShareSection) -> bool {
        (self.storage_moves || self.is_released || section.has_preexec)
            && !self.entered.contains(&section.name)
    }
}

#[derive(Default)]
pub(super) struct ShareJobs {
    pub(super) all: BTreeMap<ShareName, ShareJob>,
    pub(super) roots: Roots,
    /// Whether the home directories are known to be on a local disk under [`HOME`]. The sidecar learns this
    /// from a client's handle in a home directory. If this is true and `[homes]` has no fixed path, the
    /// rehearsal of `[homes]` tests `HOME`.
    pub(super) has_local_homes: bool,
}

pub(super) struct ShareJob {
    pub(super) job: Job,
    pub(super) section: ShareSection,
    /// The share's root directory. Symbolic links are resolved once `smbd` has entered the share.
    directory: PathBuf,
    /// The mount that contains the root, as `smbd` sees it. It is `None` if `smbd` accesses the storage
    /// through a VFS module such as `ceph`.
    mount: Option<Mount>,
    /// Whether the share has clients, or is suspected of a fault, on any node.
    is_wanted: bool,
    /// Whether the share has handles or a serving node.
    is_used: bool,
    /// The identity of the share's root directory at the last successful rehearsal. It is reset when the
    /// share's options change.
    worked_as: Option<Root>,
    /// When the last successful attempt began.
    pub(super) worked_at: Option<Instant>,
    /// When the current series of failed attempts began.
    pub(super) failing_since: Option<Instant>,
    /// Whether the share's root is empty, and may be just the mount point for a volume that this node has
    /// never mounted.
    may_be_mount_point: bool,
    pub(super) standing: Standing,
}

#[derive(Clone, Copy)]
struct Root {
    /// A checksum that identifies the root directory. It is reported as `Check.identity`.
    identity: u32,
    is_on_local_disk: Option<bool>,
}

/// The condition of a share, as derived from its last rehearsal.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Standing {
    Untried,
    Works,
    /// The storage is not mounted now, but is expected to be mounted at a takeover or when a client connects.
    Absent,
    /// The share fails, but perhaps only because `smbd` has seen an edit of `smb.conf` that the sidecar has
    /// not read yet.
    MayBeEdited,
    /// A different directory has taken the place of the share's root, as happens after an unmount.
    Displaced,
    Fails,
}

impl ShareJobs {
    /// Updates the jobs to match the shares in `smb.conf` and the mounts of `smbd`.
    pub(super) fn follow<'a>(
        &mut self,
        offered: impl Iterator<Item = &'a ShareSection>,
        mounts: &Mounts,
        observations: &Observations,
    ) {
        let mut known = std::mem::take(&mut self.all);
        for section in offered {
            // If the share's path contains variables, rehearse its fixed prefix: `/srv` for `/srv/%U/docs`.
            let homes =
                (self.has_local_homes && section.name.as_str() == HOMES).then(|| Directory::new(HOME));
            let Some(directory) = section.fixed_directory().or(homes) else { continue };
            let mut share = match known.remove(&section.name) {
                Some(share)
                    if share.section.options == section.options && share.section.path == section.path =>
                {
                    share
                }
                Some(edited) => {
                    // Treat the edited share as new. Connected clients keep the old options, so a failure
                    // with the new options is no reason to move them.
                    observations.forget_probe(&Probe::Share(edited.section.name));
                    ShareJob::new(section, directory.as_str(), None)
                }
                None => ShareJob::new(section, directory.as_str(), self.roots.of(section)),
            };
            let mount = share.mount_in(mounts);
            if share.mount.as_ref() != mount {
                share.mount = mount.cloned();
                share.job.try_again();
            }
            self.all.insert(section.name.clone(), share);
        }
        known.into_keys().for_each(|removed| observations.forget_probe(&Probe::Share(removed)));
    }

    /// Sets the shares that are rehearsed periodically: those that are `needed` here, and those that are
    /// `used` on any node. On a CephFS mount the latter are left out, because each look at a share's root
    /// takes capabilities from the nodes that work in it.
    pub(super) fn want(&mut self, needed: &BTreeSet<ShareName>, used: &BTreeSet<ShareName>) {
        for (name, share) in &mut self.all {
            let is_on_cephfs = share.mount.as_ref().is_some_and(Mount::is_cephfs);
            share.is_used = used.contains(name);
            let is_wanted = needed.contains(name) || (share.is_used && !is_on_cephfs);
            let was_wanted = std::mem::replace(&mut share.is_wanted, is_wanted);
            let is_outdated = share.job.tried_at.elapsed() > NEW_FOR || share.may_be_mount_point;
            if share.is_wanted && !was_wanted && is_outdated {
                share.job.try_again();
            }
        }
    }

    /// Whether the storage of some share is unmounted, so that this node counts as a standby.
    pub(super) fn lacks_storage(&self) -> bool {
        self.all.values().any(|share| share.standing == Standing::Absent)
    }

    /// Where `smbd` has found each share.
    pub(super) fn rehearsed_roots(&self) -> BTreeMap<ShareName, RehearsedRoot> {
        let root = |share: &ShareJob| {
            let described = share.job.answer().filter(|_| share.has_files()).map(root_of).unwrap_or_default();
            let device = described.lines().find_map(|line| line.strip_prefix(shim_protocol::DEVICE_LINE));
            RehearsedRoot {
                directory: Directory::new(&share.directory.to_string_lossy()),
                device: device.and_then(|number| number.trim().parse().ok()),
            }
        };
        self.all.iter().map(|(name, share)| (name.clone(), root(share))).collect()
    }

    /// Returns a share that has no conclusive result yet.
    pub(super) fn untried(&self) -> Option<&ShareName> {
        let is_untried = |share: &&ShareJob| share.job.is_urgent() || share.standing == Standing::MayBeEdited;
        self.all.values().find(is_untried).map(|share| &share.section.name)
    }

    /// Records each share's result in `observations`. Returns the findings, and the roots that the nodes
    /// compare.
    pub(super) fn judge(&mut self, here: &Circumstances<'_>, observations: &Observations) -> Found {
        let mut facts = ROOT.facts([("", ""); 0]);
        for (name, share) in &mut self.all {
            share.judge(self.roots.of(&share.section), here);
            share.record(observations);
            match (share.standing, share.job.answer()) {
                (Standing::Absent, _) => {
                    facts
                        .values
                        .extend(self.roots.of(&share.section).map(|root| (name.to_string(), root.clone())));
                }
                (Standing::Works | Standing::Displaced, Some(result)) if !result.root.is_empty() => {
                    let root = root_of(result);
                    if result.is_empty || result.is_restricted || share.standing == Standing::Displaced {
                        facts.empty.push(name.to_string());
                    } else {
                        let options_checksum = checksum(&share.section.options);
                        self.roots
                            .0
                            .insert(name.to_string(), KnownRoot { options_checksum, root: root.clone() });
                    }
                    facts
                        .local
                        .extend(share.local_directory(result, here).map(|local| (name.to_string(), local)));
                    facts.values.insert(name.to_string(), root);
                }
                _ => {}
            }
        }
        let has_fileid = self.all.values().any(|share| share.section.maps_file_ids);
        let module =
            if has_fileid { "" } else { "; if only device numbers differ, add Samba's module fileid" };
        Found {
            facts: vec![Facts { advice: facts.advice.clone() + module, ..facts }],
            ..self.findings(here.entered)
        }
    }

    fn findings(&self, entered: &BTreeSet<ShareName>) -> Found {
        // The lowest value comes first.
        let importance = |share: &&ShareJob| {
            (!share.is_used && !entered.contains(&share.section.name), share.worked_as.is_none())
        };
        let with = |standing| Vec::from_iter(self.all.values().filter(|share| share.standing == standing));
        let about = |topic: Topic, shares: &[&ShareJob], text| {
            topic.in_shares(shares.iter().map(|share| &share.section.name), text)
        };
        let mut found = Found::default();
        // Shares that matter, and each kind of error, get their own finding. Otherwise a real fault would be
        // counted as "and 5 more" behind shares whose directories were removed long ago.
        let mut groups = BTreeMap::<_, Vec<_>>::new();
        for share in with(Standing::Fails) {
            // A share that hangs with an excuse may only be waiting for another node.
            let is_excused = matches!(share.job.last, Some(Attempt::Hangs { is_excused: true }));
            let topic = if is_excused { Topic::Waiting } else { Topic::Share };
            let errno = share.details().map(|details| details.errno);
            groups.entry((importance(&share), topic, errno)).or_default().push(share);
        }
        for ((_, topic, _), shares) in groups {
            if let Some(why) = shares[0].job.failure() {
                let text = format!("clients cannot enter share {}: {why}", listed(&shares));
                found
                    .findings
                    .push(Finding { is_doubt: topic == Topic::Waiting, ..about(topic, &shares, text) });
            }
        }
        let mut absent = with(Standing::Absent);
        absent.sort_by_key(importance);
        if !absent.is_empty() {
            let text = format!("it lacks the storage of share {}", listed(&absent));
            found.findings.push(about(Topic::Standby, &absent, text));
        }
        found
    }
}

impl ShareJob {
    fn new(section: &ShareSection, directory: &str, known_root: Option<&String>) -> Self {
        let rehearsal = Rehearsal {
            share: section.name.as_str().into(),
            directory: directory.into(),
            has_fixed_path: section.has_fixed_path(),
            ..Rehearsal::default()
        };
        Self {
            job: Job::new(rehearsal, Urgency::Untried),
            section: section.clone(),
            directory: directory.into(),
            mount: None,
            is_wanted: false,
            is_used: false,
            worked_as: known_root.map(|root| Root { identity: identity_of(root), is_on_local_disk: None }),
            failing_since: None,
            worked_at: None,
            may_be_mount_point: false,
            standing: Standing::Untried,
        }
    }

    /// Whether the share takes part in the next round.
    pub(super) fn is_due(&self) -> bool {
        self.is_wanted || self.job.is_urgent() || self.standing != Standing::Works
    }

    /// Whether the share has files in the file system that is mounted at `point`.
    pub(super) fn has_files_in(&self, point: &str) -> bool {
        self.mount.is_some()
            && (self.directory.starts_with(point) || Path::new(point).starts_with(&self.directory))
    }

    /// Whether it makes sense to rehearse handles in this share. If the share itself fails, they would only
    /// fail for the same reason.
    pub(super) fn has_files(&self) -> bool {
        self.standing == Standing::Works && !self.may_be_mount_point
    }

    fn mount_in<'a>(&self, mounts: &'a Mounts) -> Option<&'a Mount> {
        mounts.lasting_of(&self.directory).filter(|_| !self.section.bypasses_kernel())
    }

    /// Replaces the share's directory with the path to which `smbd` has resolved its symbolic links.
    fn resolve(&mut self, mounts: &Mounts) {
        let details = self.details().filter(|details| !details.resolved.is_empty());
        let resolved = details.map(|details| PathBuf::from(OsStr::from_bytes(&details.resolved)));
        if let Some(resolved) = resolved.filter(|resolved| *resolved != self.directory) {
            self.directory = resolved;
            self.mount = self.mount_in(mounts).cloned();
        }
    }

    fn details(&self) -> Option<&RootDetails> {
        Some(&self.job.answer()?.details)
    }

    fn is_on_local_disk(&self) -> bool {
        self.details().is_some_and(|details| !details.resolved.is_empty())
            && self.mount.as_ref().is_some_and(Mount::is_local_disk)
    }

    /// Derives the share's [`Standing`] from its last attempt. `known_root` is the share's entry in
    /// [`Roots`].
    fn judge(&mut self, known_root: Option<&String>, here: &Circumstances<'_>) {
        self.resolve(here.mounts);
        let is_adopted = self.standing == Standing::Displaced
            && self.failing_since.is_some_and(|since| since.elapsed() >= ADOPTED_AFTER)
            && !here.differing.contains(&self.section.name);
        let has_failed = self.job.failure().is_some();
        let is_absent = |result: &Rehearsed| {
            let is_other_root =
                known_root.map_or(self.section.has_preexec, |known| *known != root_of(result));
            result.is_empty && here.may_bring_storage(&self.section) && (has_failed || is_other_root)
        };
        self.standing = match self.job.answer() {
            _ if self.job.last.is_none() => Standing::Untried,
            Some(result) if is_absent(result) => Standing::Absent,
            _ if has_failed => Standing::Fails,
            Some(result) if self.is_displaced(result) && !is_adopted => Standing::Displaced,
            _ => Standing::Works,
        };
        self.may_be_mount_point = self.standing == Standing::Works
            && here.storage_moves
            && here.may_bring_storage(&self.section)
            && known_root.is_none()
            && self.job.answer().is_some_and(|result| result.is_empty);
        if matches!(self.standing, Standing::Fails | Standing::Displaced) {
            let since = *self.failing_since.get_or_insert(self.job.tried_at);
            if here.read_at < Some(since) && self.may_be_edited(since) {
                self.standing = Standing::MayBeEdited;
            }
        } else {
            self.failing_since = None;
        }
        // If the share works, remember the identity of its root directory. Skip this while the job is waiting
        // for an urgent retry. The mounts may have changed since the last attempt, and its result would then
        // describe a different file system.
        if self.standing == Standing::Works
            && !self.job.is_urgent()
            && let Some(result) = self.job.answer()
        {
            self.worked_at = Some(self.job.tried_at);
            let identity = identity_of(&root_of(result));
            self.worked_as = Some(Root { identity, is_on_local_disk: Some(self.is_on_local_disk()) });
        }
    }

    /// Whether the share's root seems to have been replaced by a bare mount point. An empty directory is a
    /// fault only if the share had a different root before.
    fn is_displaced(&self, result: &Rehearsed) -> bool {
        // If the rehearsal failed with an errno, do not conclude that the root was replaced. The error may
        // affect only the superuser: ordinary users may be able to work in a directory that the superuser
        // cannot read.
        errno_of(result).is_none()
            && self.worked_as.is_some_and(|before| {
                let has_lost_mount = before.is_on_local_disk == Some(false) && self.is_on_local_disk();
                before.identity != identity_of(&root_of(result))
                    && (result.is_empty || result.is_restricted || has_lost_mount)
            })
    }

    fn may_be_edited(&self, failing_since: Instant) -> bool {
        match self.job.answer() {
            Some(result) if result.failure == shim_protocol::NOT_OFFERED.as_bytes() => true,
            Some(result) if errno_of(result).is_some_and(|errno| errno != Errno::ENOENT) => false,
            _ => !self.job.hangs() && failing_since.elapsed() < READING_TIMEOUT,
        }
    }

    fn check_result(&self) -> CheckResult {
        match (self.standing, &self.job.last) {
            (Standing::Untried | Standing::MayBeEdited, _) => CheckResult::Unspecified,
            (Standing::Works, _) => CheckResult::Works,
            (Standing::Absent, _) => CheckResult::Standby,
            // The rehearsal failed on a newly configured path. Connected clients still use the share's old
            // path and may be fine, so the result is inconclusive.
            _ if self.details().is_some_and(|details| details.has_other_path) => CheckResult::Unspecified,
            (Standing::Displaced, _) => CheckResult::Fails,
            (Standing::Fails, Some(Attempt::Hangs { is_excused: true })) => CheckResult::Unspecified,
            (Standing::Fails, Some(Attempt::Hangs { is_excused: false })) => CheckResult::Hangs,
            (Standing::Fails, Some(Attempt::Answered(result))) => match errno_of(result) {
                Some(Errno::EMFILE | Errno::ENFILE | Errno::ENOMEM | Errno::EAGAIN) => {
                    CheckResult::Overloaded
                }
                Some(_) => CheckResult::Fails,
                // A failure without an errno means that a VFS module could not load or connect. This affects
                // only new clients, because the `smbd` processes of connected clients have already set up
                // their modules.
                None => CheckResult::RefusesNewcomers,
            },
            (Standing::Fails, Some(Attempt::Died) | None) => CheckResult::RefusesNewcomers,
        }
    }

    fn record(&self, observations: &Observations) {
        let probe = Probe::Share(self.section.name.clone());
        let reason = match self.standing {
            Standing::Displaced => "its storage is not mounted any more, or is read-only".to_owned(),
            _ => self.job.failure().unwrap_or_default(),
        };
        let result = if self.may_be_mount_point { CheckResult::Standby } else { self.check_result() };
        let impact = Impact::new(result, &reason).having_worked(self.worked_as.map(|root| root.identity));
        observations.record_probe(&probe, self.job.tried_at, impact);
    }

    fn local_directory(&self, result: &Rehearsed, here: &Circumstances<'_>) -> Option<LocalDirectory> {
        let was_shared = self.worked_as.is_some_and(|before| before.is_on_local_disk == Some(false));
        let mount = self.mount.as_ref().filter(|_| self.is_on_local_disk() && !was_shared)?;
        let root = root_of(result);
        let inode = root.lines().find(|line| line.starts_with("inode "))?;
        Some(LocalDirectory {
            mount_point: mount.point.to_string(),
            // Use the mount's device number, because the `fileid` module may replace the one in Samba's file
            // ids.
            id: checksum(&format!("{} {} {inode}", here.kernel_id, mount.device)),
            may_get_volume: self.may_be_mount_point,
        })
    }
}

fn errno_of(result: &Rehearsed) -> Option<Errno> {
    let errno = result.details.errno;
    (errno != 0).then(|| Errno::from_raw(errno.cast_signed()))
}

fn root_of(result: &Rehearsed) -> String {
    String::from_utf8_lossy(&result.root).into_owned()
}

/// Computes a checksum that identifies a share's root directory, from the description that `smbd` reported.
/// The device number is left out, because it may change with each mount.
fn identity_of(root: &str) -> u32 {
    checksum(&String::from_iter(root.lines().filter(|line| !line.starts_with(shim_protocol::DEVICE_LINE))))
}

fn checksum(text: &str) -> u32 {
    crc32fast::hash(text.as_bytes())
}

/// Formats the first few share names for a status message. We list several, because otherwise a share that
/// fails on all nodes could hide a share that fails only on this node.
fn listed(shares: &[&ShareJob]) -> String {
    let names =
        Vec::from_iter(shares.iter().take(NAMED_MAX).map(|share| share.section.name.as_str())).join(", ");
    match shares.len().saturating_sub(NAMED_MAX) {
        0 => names,
        more => format!("{names} and {more} more"),
    }
}
