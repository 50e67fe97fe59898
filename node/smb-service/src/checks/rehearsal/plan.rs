//! Derives the jobs to rehearse from `smb.conf`, the mounts, the clients and the other nodes' reports, and
//! publishes their results.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsStr;
use std::fs;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use health::probe::{Demand, Probe, RECENT_FOR};
use health::{Check, Coverage, Found, Reading, Topic, Untried};
use proto::pb::ops::v1::Finding;
use samba::config::{SambaConfig, ShareSection};
use statedb::{DurableFileId, Open, ShareName, State};
use support::mounts::Mounts;
use support::os;
use tokio::time::timeout;

use super::handles::{HandleJobs, Surroundings};
use super::job::Job;
use super::shares::{Circumstances, HOME, ShareJobs, Standing};
use super::{INTERVAL, POLL_INTERVAL, Site};
use crate::context::Context;
use crate::installation::shares::Requests;
use crate::lifecycle::incarnation::Incarnation;

/// The opens are scanned periodically for users to rehearse. The pause between scans is this duration times
/// the number of opens, which limits scanning to 0.25 % of a core.
const SCAN_PAUSE_PER_OPEN: Duration = Duration::from_micros(400);

/// Replaces `SCAN_PAUSE_PER_OPEN` if the number of opens has changed since the last scan, because there may
/// then be a new user to rehearse. This shorter pause limits scans to 2 % of a core.
const SHORT_SCAN_PAUSE_PER_OPEN: Duration = Duration::from_micros(50);

/// Identifies a rehearsal job. Share jobs sort first, because they must run before handle jobs. A handle job
/// makes the `smbd` process load the configuration for that handle's client, which would affect later share
/// jobs.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Key {
    Share(ShareName),
    Handle(DurableFileId),
}

pub(super) struct Plan<'a> {
    context: &'a Context,
    site: &'a Site,
    smbd: &'a Incarnation,
    pub(super) shares: ShareJobs,
    pub(super) handles: HandleJobs,
    /// The contents of `smb.conf` on which the jobs are based.
    config: Arc<SambaConfig>,
    /// When the sidecar began to read `config`.
    read_at: Option<Instant>,
    machine: Machine,
    /// The names of the `smb.conf` sections whose shares have clients on this node.
    entered: BTreeSet<ShareName>,
    /// Caches the `smb.conf` section of each share that clients have used. A lookup is slow, and may read a
    /// directory.
    section_names: BTreeMap<ShareName, Option<ShareName>>,
    /// See [`Surroundings::differing_users`].
    differing_users: BTreeSet<String>,
    scanned_at: Option<Instant>,
    scanned_len: usize,
    /// Since when some share or user has been waiting for its first rehearsal.
    untried_since: Option<Instant>,
    /// Whether every share has been rehearsed at least once since `smbd` started.
    pub(super) has_tried_all_shares: bool,
}

/// The machine's mounts, local accounts and boot id, as `smbd` sees them.
#[derive(Default)]
struct Machine {
    mounts: Mounts,
    /// The inode numbers and change times of `/etc/passwd` and `/etc/group`.
    accounts: [Option<[i64; 3]>; 2],
    kernel_id: String,
    /// The addresses for which this machine would not ask the network: its own, and those that have a static
    /// ARP entry.
    static_entries: Vec<String>,
}

impl Machine {
    fn of(smbd: u32) -> Self {
        let stamp = |name| {
            let file = fs::metadata(format!("/etc/{name}")).ok()?;
            Some([file.ino().cast_signed(), file.ctime(), file.ctime_nsec()])
        };
        // proc_net(5): the third column has the flags, and 0x6 means complete and permanent.
        let static_entry = |line: &str| match Vec::from_iter(line.split_whitespace())[..] {
            [address, _, "0x6", ..] => Some(address.to_owned()),
            _ => None,
        };
        let own = steering::idle_clients::own_addresses().into_iter().flatten();
        let own = own.filter(|ip| !ip.is_loopback()).map(|ip| ip.to_string());
        let arp = fs::read_to_string(format!("/proc/{smbd}/net/arp")).unwrap_or_default();
        Self {
            mounts: Mounts::of_process(smbd).unwrap_or_default(),
            static_entries: arp.lines().filter_map(static_entry).chain(own).collect(),
            accounts: ["passwd", "group"].map(stamp),
            kernel_id: support::os::boot_id().to_owned(),
        }
    }
}

impl<'a> Plan<'a> {
    pub(super) async fn new(context: &'a Context, site: &'a Site, smbd: &'a Incarnation) -> Self {
        let file = site.roots.clone();
        let roots = os::run_blocking(move || serde_json::from_slice(&fs::read(file).ok()?).ok()).await;
        Self {
            context,
            site,
            smbd,
            shares: ShareJobs { roots: roots.unwrap_or_default(), ..ShareJobs::default() },
            handles: HandleJobs::default(),
            config: smbd.opens.smbd.shares.config(),
            read_at: None,
            machine: Machine::default(),
            entered: BTreeSet::new(),
            section_names: BTreeMap::new(),
            differing_users: BTreeSet::new(),
            scanned_at: None,
            scanned_len: 0,
            untried_since: None,
            has_tried_all_shares: false,
        }
    }

    pub(super) fn mounts(&self) -> &Mounts {
        &self.machine.mounts
    }

    pub(super) fn has_clients(&self) -> bool {
        !self.entered.is_empty()
    }

    /// The jobs that take part in the next round.
    pub(super) fn due(&self) -> impl Iterator<Item = (Key, &Job)> {
        let shares = self.shares.all.iter().filter(|(_, share)| share.is_due());
        let handles = self.handles.iter().map(|(id, job)| (Key::Handle(id), job));
        shares.map(|(name, share)| (Key::Share(name.clone()), &share.job)).chain(handles)
    }

    pub(super) fn job(&mut self, key: &Key) -> Option<&mut Job> {
        match key {
            Key::Share(name) => self.shares.all.get_mut(name).map(|share| &mut share.job),
            Key::Handle(id) => self.handles.get_mut(*id),
        }
    }

    /// Whether a job must be the first handle that its process rehearses.
    pub(super) fn needs_new_process(&self, key: &Key) -> bool {
        matches!(key, Key::Handle(id) if self.handles.needs_new_process(*id))
    }

    /// Makes all failed jobs urgent. This is called when one job has recovered, because the others may have
    /// failed for the same reason.
    pub(super) fn retry_failures(&mut self) {
        let shares = self.shares.all.values_mut().map(|share| &mut share.job);
        let all = shares.chain(self.handles.iter_mut().map(|(_, job)| job));
        all.filter(|job| job.failure().is_some()).for_each(Job::try_again);
    }

    /// Whether a job's share is on one of the `[storage] mounts`. If so, the mount's own probe decides
    /// whether a hang is this node's fault.
    pub(super) fn is_on_declared_mount(&self, key: &Key) -> bool {
        let Key::Share(name) = key else { return false };
        let share = self.shares.all.get(name);
        share.is_some_and(|share| self.context.storage_mounts.iter().any(|point| share.has_files_in(point)))
    }

    /// Whether `smb.conf` was read again since [`Self::follow_machine`].
    pub(super) fn has_new_reading(&self) -> bool {
        self.smbd.opens.smbd.shares.read_at() != self.read_at
    }

    /// Updates the jobs after changes to `smb.conf`, the mounts or the local accounts.
    pub(super) async fn follow_machine(&mut self) {
        let main_process = self.smbd.processes.main_process;
        let machine = os::run_blocking(move || Machine::of(main_process)).await;
        let shares = &self.smbd.opens.smbd.shares;
        let read_at = shares.read_at();
        let config = shares.config();
        let is_edited = self.read_at.is_none() || config.printed != self.config.printed;
        if is_edited || machine.accounts != self.machine.accounts {
            self.handles.invalidate();
        }
        let has_found_homes = !self.shares.has_local_homes && self.has_local_home();
        if is_edited || has_found_homes || machine.mounts != self.machine.mounts {
            self.shares.has_local_homes |= has_found_homes;
            self.section_names.clear();
            let offered = config.shares.iter().filter(|section| shares.is_offered(section));
            self.shares.follow(offered, &machine.mounts, &self.context.observations);
        }
        self.machine = machine;
        self.config = config;
        self.read_at = read_at;
    }

    /// Updates the jobs to match the shares and handles that clients use on any node.
    pub(super) fn follow_clients(&mut self) {
        let Context { replica, rehearsals, observations, demands, .. } = self.context;
        let of_cluster = rehearsals.of_cluster.borrow().clone();
        let entered = Vec::from_iter(self.smbd.gate.tree_connects().entered().cloned());
        self.entered = self.sections(entered);
        let requested = self.smbd.opens.smbd.shares.requested().into_iter();
        let requested = Vec::from_iter(requested.filter_map(|(share, it)| Some((self.section(share)?, it))));
        let mut used = replica.read(|state| Vec::from_iter(state.shares().map(|(share, _)| share.clone())));
        used.extend(self.handles.shares.iter().cloned());
        let used_sections = self.sections(used.clone());
        let mut needed = self.entered.clone();
        needed.extend(requested.iter().map(|(name, _)| name).chain(&of_cluster.differing_shares).cloned());
        needed.extend(observations.suspects.borrow().all.iter().filter_map(|probe| match probe {
            Probe::Share(share) => Some(share.clone()),
            _ => None,
        }));
        self.shares.want(&needed, &used_sections);
        if !of_cluster.differing_users.is_subset(&self.differing_users) {
            self.handles.invalidate_users(|user| {
                of_cluster.differing_users.contains(user) && !self.differing_users.contains(user)
            });
        }
        self.differing_users.clone_from(&of_cluster.differing_users);
        let mut handles = std::mem::take(&mut self.handles);
        let is_standby = self.shares.lacks_storage();
        let is_usable = |share: &ShareName| match self.section_names.get(share).and_then(Option::as_ref) {
            Some(section) => {
                self.shares.all.get(section).is_none_or(|job| job.has_files())
                    && !of_cluster.local_shares.contains(section)
            }
            // The share has either been removed, or is defined by a per-client `include`. Only `smbd` can
            // tell which, so let it try.
            None => !is_standby,
        };
        let here = Surroundings {
            config: &self.config,
            mounts: &self.machine.mounts,
            differing_users: &self.differing_users,
        };
        handles.plan(replica, &here, &of_cluster.failed_handles, is_usable);
        let untried = match (self.shares.untried(), handles.untried(&of_cluster.own_handles)) {
            (Some(share), _) => Some(format!("share {share}")),
            (None, share) => share.map(|share| format!("all users of share {share}")),
        };
        self.handles = handles;
        let demand = self.demand(&requested);
        let entered_shares = self.entered_shares(&used);
        let refused = self.handles.shares_with_refused(&of_cluster.own_handles);
        let reclaimed_shares = hashes(self.handles.proved_shares().chain(refused));
        let since = self.untried_since.unwrap_or_else(Instant::now);
        let untried = untried.map(|what| Untried { what, since });
        self.untried_since = untried.as_ref().map(|untried| untried.since);
        observations
            .set(Check::Coverage, Reading::Coverage(Coverage { entered_shares, reclaimed_shares, untried }));
        demands.of_storage.send_replace(demand);
    }

    /// See `NodeReport.entered_shares`. `used` are the shares that have handles or a serving node.
    fn entered_shares(&self, used: &[ShareName]) -> Vec<u64> {
        let shares = &self.smbd.opens.smbd.shares;
        // A section without a job has no directory of its own. The handles of its users prove it.
        let works = |section: &ShareSection| match self.shares.all.get(&section.name) {
            Some(job) => job.standing == Standing::Works,
            None => section.fixed_directory().is_none(),
        };
        let sections =
            self.config.shares.iter().filter(|section| shares.is_offered(section) && works(section));
        let sections = BTreeSet::from_iter(sections.map(|section| &section.name));
        let has_section = |share: &&ShareName| {
            let section = self.section_names.get(*share).and_then(Option::as_ref);
            section.is_some_and(|section| sections.contains(section))
        };
        // A share without a section is proved by a rehearsed handle, or by a real client.
        let with_clients = Vec::from_iter(self.smbd.gate.tree_connects().entered().cloned());
        let by_users = self.handles.proved_shares().chain(&with_clients);
        let by_users = by_users.filter(|share| !self.shares.all.contains_key(*share));
        hashes(sections.iter().copied().chain(used.iter().filter(has_section)).chain(by_users))
    }

    /// Scans the opens for new users, unless the last scan was too recent.
    pub(super) async fn scan(&mut self) {
        let replica = &self.context.replica;
        let len = replica.read(State::opens_len);
        let pause = match u32::try_from(len).unwrap_or(u32::MAX) {
            count if len == self.scanned_len => (SCAN_PAUSE_PER_OPEN * count).max(INTERVAL / 2),
            count => SHORT_SCAN_PAUSE_PER_OPEN * count,
        };
        if self.scanned_at.is_some_and(|at| at.elapsed() < pause) {
            return;
        }
        let opens = replica.read(State::copy_opens);
        let here = replica.id();
        let (site, sites) = replica.read(|state| {
            let sites = state.placements().iter().map(|(share, placement)| (share.clone(), placement.site));
            (state.site_of(here), BTreeMap::from_iter(sites))
        });
        let mut handles = std::mem::take(&mut self.handles);
        let (has_cephfs, static_entries) =
            (self.machine.mounts.has_cephfs(), self.machine.static_entries.clone());
        let scan = move || {
            let is_at_site =
                |open: &&Open| sites.get(&open.description.share).copied().unwrap_or_default() == site;
            handles.scan(opens.iter().filter(is_at_site), here, has_cephfs, &static_entries);
            handles
        };
        self.handles = os::run_blocking(scan).await;
        self.scanned_at = Some(Instant::now());
        self.scanned_len = len;
        self.publish_roots();
    }

    /// Tells the storage check where the users of shares such as `[homes]` have their files.
    fn publish_roots(&mut self) {
        let mut by_section = BTreeMap::<_, BTreeSet<_>>::new();
        for (share, root) in self.handles.roots() {
            if let Some(section) = self.section(share) {
                by_section.entry(section).or_default().insert(root);
            }
        }
        self.smbd.opens.smbd.shares.set_roots_in_use(by_section);
    }

    /// The name of a share's section in `smb.conf`. For example, a user's home directory has the section
    /// `[homes]`.
    fn section(&mut self, share: ShareName) -> Option<ShareName> {
        let look_up = |share: &ShareName| self.config.section_of(share).map(|section| section.name.clone());
        self.section_names.entry(share).or_insert_with_key(look_up).clone()
    }

    fn sections(&mut self, shares: Vec<ShareName>) -> BTreeSet<ShareName> {
        shares.into_iter().filter_map(|share| self.section(share)).collect()
    }

    /// Whether any rehearsed handle is in a home directory on a local disk.
    fn has_local_home(&self) -> bool {
        let home = self.machine.mounts.lasting_of(HOME.as_ref()).filter(|mount| mount.is_local_disk());
        self.handles.own_roots().any(|root| {
            let directory = Path::new(OsStr::from_bytes(root));
            directory.starts_with(HOME) && home.is_some() && self.machine.mounts.lasting_of(directory) == home
        })
    }

    /// Whether a job rehearses a share that this node's clients are using.
    pub(super) fn is_in_use(&self, key: &Key) -> bool {
        matches!(key, Key::Share(name) if self.entered.contains(name))
    }

    /// Schedules an urgent rehearsal of the shares that this node's clients use. This is called when another
    /// job has failed, because the same fault may affect these shares.
    pub(super) fn retry_shares_in_use(&mut self) {
        let in_use = self.shares.all.iter_mut().filter(|(name, _)| self.entered.contains(*name));
        in_use
            .filter(|(_, share)| share.job.failure().is_none())
            .for_each(|(_, share)| share.job.try_again());
    }

    /// `requested` has the last requests in each section. A client that is merely connected feels no fault.
    fn demand(&mut self, requested: &[(ShareName, Requests)]) -> BTreeMap<Probe, Demand> {
        let mut felt = match self.context.observations.reading(Check::BlockedRequests) {
            Some(Reading::BlockedShares(shares)) => self.sections(shares.into_iter().collect()),
            _ => BTreeSet::new(),
        };
        for (name, requests) in requested {
            let share = self.shares.all.get(name);
            let (worked_at, failing_since) =
                share.map_or((None, None), |it| (it.worked_at, it.failing_since));
            if is_felt(requests, worked_at, failing_since) {
                felt.insert(name.clone());
            }
        }
        let mut all = BTreeMap::<_, Demand>::new();
        for name in self.entered.iter().chain(requested.iter().map(|(name, _)| name)) {
            let share = self.shares.all.get(name);
            // If a share has no rehearsal job, that is because it has no fixed directory. Assume that such a
            // share uses every mount.
            let has_files = |point: &&String| share.is_none_or(|share| share.has_files_in(point));
            let mounts = self.context.storage_mounts.iter().filter(has_files).cloned().map(Probe::Mount);
            for probe in mounts.chain([Probe::Share(name.clone())]) {
                let demand = all.entry(probe).or_default();
                demand.is_in_use |= self.entered.contains(name);
                demand.is_felt |= felt.contains(name);
            }
        }
        all
    }

    /// Publishes the results of a rehearsal round. `about_shares` and `about_handles` are extra findings to
    /// publish along with the results for shares and for handles, respectively.
    pub(super) async fn publish(&mut self, about_shares: Option<Finding>, about_handles: Option<Finding>) {
        let Context { observations, hooks, rehearsals, .. } = self.context;
        let shares = &self.smbd.opens.smbd.shares;
        let of_cluster = rehearsals.of_cluster.borrow().clone();
        let here = Circumstances {
            storage_moves: self.site.storage_moves(self.context, self.config.shares_opens()),
            is_released: hooks.known_drain().is_some() && hooks.exist(),
            entered: &self.entered,
            read_at: self.read_at,
            kernel_id: &self.machine.kernel_id,
            mounts: &self.machine.mounts,
            differing: &of_cluster.differing_shares,
        };
        let roots_before = self.shares.roots.clone();
        let mut of_shares = self.shares.judge(&here, observations);
        of_shares.findings.extend(about_shares);
        of_shares.reading = Some(Reading::Shares { storage_moves: here.storage_moves });
        *self.smbd.gate.rehearsed_roots.lock() = self.shares.rehearsed_roots();
        if self.awaits_reading() {
            shares.read_soon();
        }
        self.has_tried_all_shares |= self.shares.untried().is_none();
        if self.has_tried_all_shares || !of_shares.findings.is_empty() {
            observations.set(Check::Share, of_shares);
        }
        self.handles.settle();
        let may_get_storage = |share: &ShareName| match self.config.section_of(share) {
            Some(section) => here.may_bring_storage(section),
            // A share from an `include` may have a `preexec` command that mounts its storage.
            None => here.storage_moves || here.is_released || self.config.has_client_includes(),
        };
        let mut findings = self.handles.findings(&of_cluster.own_handles, may_get_storage);
        findings.extend(about_handles);
        findings.extend(self.handles.static_client.iter().map(|client| {
            Topic::Untried.finding(format!(
                "it has a static ARP entry for the client {client}, or that address itself, which a rehearsal cannot try: see `ip neighbour` and `ip address`"
            ))
        }));
        let facts = Vec::from_iter(self.machine.mounts.has_cephfs().then(|| self.handles.unix_ids()));
        let results = Reading::Handles {
            failed_handles: self.handles.failed_ids(),
            own_handles: self.handles.own_results(),
        };
        observations.set(Check::Reclaim, Found { findings, facts, ..results.into() });
        if self.shares.roots != roots_before {
            let file = self.site.roots.clone();
            let text = serde_json::to_vec(&self.shares.roots).unwrap_or_default();
            // Save the identities of the shares' root directories. Errors are ignored, because the worst
            // outcome is minor: if this node later restarts without the storage, it has no identities to
            // compare with those of the other nodes.
            let _ = timeout(POLL_INTERVAL, os::run_blocking(move || fs::write(file, text))).await;
        }
    }

    /// Whether a share has failed its rehearsal and we are waiting for `smb.conf` to be reread. The new
    /// contents will show whether the share failed only because its configuration was edited.
    pub(super) fn awaits_reading(&self) -> bool {
        self.shares.all.values().any(|share| share.standing == Standing::MayBeEdited)
    }
}

/// Whether a recent request may have met a fault of its share. A tree connect that has succeeded counts only
/// if the share was failing by then, as when the client has entered an empty mount point.
fn is_felt(requests: &Requests, worked_at: Option<Instant>, failing_since: Option<Instant>) -> bool {
    let may_have_failed =
        !requests.has_entered || failing_since.is_some_and(|at| Some(at) < requests.connected_at);
    let last = requests.connected_at.filter(|_| may_have_failed).max(requests.failed_at);
    last > worked_at && last.is_some_and(|at| at.elapsed() < RECENT_FOR)
}

/// The sorted hashes by which a report names shares.
fn hashes<'a>(shares: impl Iterator<Item = &'a ShareName>) -> Vec<u64> {
    Vec::from_iter(BTreeSet::from_iter(shares.map(|share| statedb::fnv_1a(share.as_str().as_bytes()))))
}

#[test]
fn a_client_that_has_entered_just_before_a_fault_does_not_feel_it() {
    let now = Instant::now();
    let [worked, before, failing, after] =
        [4, 3, 2, 1].map(|seconds| Some(now - Duration::from_secs(seconds)));
    for (connected_at, has_entered, failed_at, expected) in [
        (before, true, None, false),
        (before, false, None, true),
        (after, true, None, true),
        (before, true, after, true),
        (None, false, worked, false),
    ] {
        let requests = Requests { connected_at, has_entered, failed_at };
        assert_eq!(is_felt(&requests, worked, failing), expected, "{requests:?}");
    }
}
