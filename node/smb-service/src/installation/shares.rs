//! Tracks the shares in `smb.conf`, which can be added, changed and removed while `smbd` runs.
//!
//! The options are read in the background and may be several seconds old, because `testparm` is slow if the
//! registry has thousands of shares. For each tree connect, `smbd` therefore reports the share's name,
//! directory and options itself.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use health::{Check, Observations, Topic};
use parking_lot::Mutex;
use samba::config::{ConfigError, HOMES, Problem, SambaConfig, ShareSection};
use statedb::{Directory, ShareName};
use support::error_chain::chain;
use support::os;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep, timeout};
use tracing::warn;

use super::saved_options::SavedOptions;

/// How often `smb.conf` is read if no client enters a new share.
const READ_INTERVAL: Duration = Check::ShareOptions.interval();

/// The pause after each run of `testparm`, as a multiple of its run time. A run usually takes 30 ms.
const PAUSE_FACTOR: u32 = 10;

/// The longest pause. With the timeout of the next run, it stays within the lifetime of the check.
const PAUSE_MAX: Duration = Duration::from_mins(4);

/// How long an exiting `smbd` process may take to flush its buffers if a share uses libcephfs. The limit is
/// well below 60 s, because clients must also reclaim their handles within that time.
const WRITE_BACK_TIMEOUT: Duration = Duration::from_secs(20);

/// How long a share counts as requested after a tree connect, even if the tree connect failed.
const REQUESTED_FOR: Duration = Duration::from_secs(60);

/// The share for named pipes. It has no files.
const IPC: &str = "ipc$";

/// The shares of the `smbd` on this node.
#[derive(Debug)]
pub(crate) struct Shares {
    testparm: PathBuf,
    smbd: PathBuf,
    smb_conf: PathBuf,
    /// Shares that are not protected, including `IPC$`.
    unprotected: BTreeSet<ShareName>,
    /// The share with the DFS links.
    dfs: Option<ShareName>,
    observations: Arc<Observations>,
    saved: SavedOptions,
    known: Mutex<Known>,
    /// Wakes the task that reads `smb.conf`.
    read_soon: Notify,
}

#[derive(Debug)]
struct Known {
    config: Arc<SambaConfig>,
    /// The error from the last attempt to read `smb.conf`. If it is set, `config` comes from an earlier
    /// attempt.
    error: Option<Arc<ConfigError>>,
    /// Whether `smb.conf` was missing at the last attempt to read it.
    is_missing: bool,
    /// The start time of the last successful `testparm` run, counting only runs that also read the shares in
    /// Samba's registry. It is `None` until such a run has finished.
    read_at: Option<Instant>,
    /// The shares that clients have used.
    used: BTreeSet<ShareName>,
    /// The recent requests for each share.
    requests: BTreeMap<ShareName, Requests>,
    /// See [`Shares::spelling`]. Names in ASCII are left out.
    spellings: BTreeMap<ShareName, String>,
    /// The `smb.conf` sections that have problems. The key is the section's name, and the value is the share
    /// name that a client used to access the section. The two names can differ, as they do for `[homes]`.
    troubled: BTreeMap<ShareName, ShareName>,
    /// See [`Shares::roots_in_use`].
    roots_in_use: BTreeMap<ShareName, BTreeSet<Directory>>,
}

/// The last requests of clients for one share.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Requests {
    /// When the last tree connect began.
    pub(crate) connected_at: Option<std::time::Instant>,
    /// Whether that has succeeded.
    pub(crate) has_entered: bool,
    /// When another request last failed.
    pub(crate) failed_at: Option<std::time::Instant>,
}

impl Known {
    fn new(config: SambaConfig) -> Self {
        Self {
            spellings: spellings_in(&config.printed),
            config: Arc::new(config),
            error: None,
            is_missing: false,
            read_at: None,
            used: BTreeSet::new(),
            requests: BTreeMap::new(),
            troubled: BTreeMap::new(),
            roots_in_use: BTreeMap::new(),
        }
    }
}

impl Shares {
    /// Runs `testparm` for the first time, skipping the shares that are defined in Samba's registry. Blocks
    /// for at most ten seconds.
    ///
    /// # Errors
    ///
    /// If `testparm` fails, or no share of this Samba can have durable handles.
    pub(crate) fn read(
        config: &crate::config::SambaConfig,
        observations: Arc<Observations>,
    ) -> Result<Self, ConfigError> {
        let first = SambaConfig::read_quickly(&config.testparm, &config.smb_conf)?;
        Ok(Self::new(config, first.with_defaults_of(&config.smbd)?, observations))
    }

    pub(crate) fn new(
        config: &crate::config::SambaConfig,
        first: SambaConfig,
        observations: Arc<Observations>,
    ) -> Self {
        Self {
            smbd: config.smbd.clone(),
            testparm: config.testparm.clone(),
            smb_conf: config.smb_conf.clone(),
            unprotected: config.unprotected(),
            dfs: config.dfs.as_ref().map(|dfs| ShareName::new(&dfs.share)),
            observations,
            saved: SavedOptions::new(config, &first),
            known: Mutex::new(Known::new(first)),
            read_soon: Notify::new(),
        }
    }

    /// The configuration that was read last.
    pub(crate) fn config(&self) -> Arc<SambaConfig> {
        Arc::clone(&self.known.lock().config)
    }

    /// Saves the options from the first `testparm` run to disk, so that a restarted sidecar can use them. The
    /// options from later runs are saved automatically. This call blocks.
    pub(crate) fn save(&self) {
        self.saved.save(&self.config());
    }

    /// Returns the error that currently makes `smb.conf` unusable, if there is one. If the nodes are separate
    /// servers (not a Samba cluster), a missing file does not count as an error, because a standby node may
    /// not have mounted the storage that contains the file.
    pub(crate) fn error(&self) -> Option<Arc<ConfigError>> {
        let known = self.known.lock();
        known.error.clone().filter(|_| !known.is_missing || known.config.shares_opens())
    }

    /// The shares that the administrator has excluded from protection, and `IPC$`.
    pub(crate) fn unprotected(&self) -> &BTreeSet<ShareName> {
        &self.unprotected
    }

    /// Whether this exact name is listed as unprotected. The share's `smb.conf` section is not considered.
    pub(crate) fn is_named_unprotected(&self, share: &ShareName) -> bool {
        self.unprotected.contains(share)
    }

    /// Whether this is the share with the DFS links.
    pub(crate) fn is_of_dfs(&self, share: &ShareName) -> bool {
        self.dfs.as_ref() == Some(share)
    }

    /// How long an exiting process may need to write back its buffers. libcephfs keeps acknowledged writes in
    /// the process, even after the CLOSE. The result is zero if no share uses libcephfs.
    pub(crate) fn write_back_timeout(&self) -> Duration {
        let buffers = self
            .config()
            .shares
            .iter()
            .any(|section| section.has_module("ceph") || section.has_module("ceph_new"));
        if buffers { WRITE_BACK_TIMEOUT } else { Duration::ZERO }
    }

    /// Whether the administrator has excluded `share` from protection, by listing either its name or its
    /// `smb.conf` section. `is_home` says whether the share comes from `[homes]`. Only `smbd` can determine
    /// `is_home` reliably, because the share may have just been given its own section, which the sidecar has
    /// not read yet.
    pub(crate) fn is_unprotected(&self, share: &ShareName, is_home: bool) -> bool {
        let is_named = |section: &ShareSection| {
            section.name.as_str() != HOMES && self.is_named_unprotected(&section.name)
        };
        self.is_named_unprotected(share)
            || (is_home && self.is_named_unprotected(&ShareName::new(HOMES)))
            || self.config().section_of(share).is_some_and(is_named)
    }

    /// Like [`Self::is_unprotected`], but guesses from `smb.conf` whether the share is a home directory.
    pub(crate) fn may_be_unprotected(&self, share: &ShareName) -> bool {
        let is_home = self.config().section_of(share).is_some_and(|section| section.name.as_str() == HOMES);
        self.is_unprotected(share, is_home)
    }

    /// Whether any share is protected.
    pub(crate) fn protect_any(&self) -> bool {
        !self.is_complete()
            || self.config().shares.iter().any(|share| !self.unprotected.contains(&share.name))
    }

    /// Whether [`Self::config`] includes the shares in the registry yet.
    pub(crate) fn is_complete(&self) -> bool {
        self.known.lock().read_at.is_some()
    }

    /// Returns when the last complete read of the configuration began, or `None` if none has finished yet.
    /// [`Self::config`] reflects all edits that were made before that time.
    pub(crate) fn read_at(&self) -> Option<std::time::Instant> {
        self.known.lock().read_at.map(Instant::into_std)
    }

    /// Asks the background task to read `smb.conf` again soon.
    pub(crate) fn read_soon(&self) {
        self.read_soon.notify_one();
    }

    /// The shares that clients have recently tried to enter, or in which their requests have failed.
    pub(crate) fn requested(&self) -> BTreeMap<ShareName, Requests> {
        let all = &mut self.known.lock().requests;
        all.retain(|_, it| it.connected_at.max(it.failed_at).is_some_and(|at| at.elapsed() < REQUESTED_FOR));
        all.clone()
    }

    /// The name by which `smbd` finds a share. Samba's rules for case differ from those of a [`ShareName`],
    /// for example for İ and the last Σ of a word, so this is the name as `smb.conf` has it.
    pub(crate) fn spelling(&self, share: &[u8]) -> Vec<u8> {
        let known = self.known.lock();
        let written =
            str::from_utf8(share).ok().and_then(|share| known.spellings.get(&ShareName::new(share)));
        written.map_or(share, String::as_bytes).into()
    }

    /// For each section that has no fixed path, the roots in which clients of other nodes have handles. The
    /// rehearsals find these roots, and the storage check looks at their mounts.
    pub(crate) fn roots_in_use(&self) -> BTreeMap<ShareName, BTreeSet<Directory>> {
        self.known.lock().roots_in_use.clone()
    }

    /// Replaces the value of [`Self::roots_in_use`].
    pub(crate) fn set_roots_in_use(&self, roots: BTreeMap<ShareName, BTreeSet<Directory>>) {
        self.known.lock().roots_in_use = roots;
    }

    /// Whether a share is both available to clients and protected.
    pub(crate) fn is_offered(&self, share: &ShareSection) -> bool {
        share.needs_protection(&self.unprotected)
    }

    /// Whether all shares at `service_path` are protected. If so, the cluster should know every durable open
    /// at that path.
    ///
    /// A `[homes]` section without a fixed path could be anywhere. If it is unprotected, every path therefore
    /// counts as unprotected, except the paths of protected shares: we assume that those are not home
    /// directories.
    pub(crate) fn protect_path(&self, service_path: &str) -> bool {
        let config = self.config();
        let mut unprotected = self.unprotected.iter().filter(|name| name.as_str() != IPC);
        let is_protected_there = |section: &ShareSection| {
            self.is_offered(section) && section.fixed_directory().is_some() && section.may_be_at(service_path)
        };
        let may_be_there = |section: &ShareSection| {
            if section.name.as_str() == HOMES && section.fixed_directory().is_none() {
                !config.shares.iter().any(is_protected_there)
            } else {
                section.may_be_at(service_path)
            }
        };
        !unprotected.any(|name| config.section_of(name).map_or(!self.is_complete(), may_be_there))
    }

    /// Records that a client is entering a share. The status then shows the share's problems until they are
    /// fixed.
    pub(crate) fn note_tree_connect(&self, share: &ShareName) {
        self.note_use(share, |requests| {
            requests.connected_at = Some(std::time::Instant::now());
            requests.has_entered = false;
        });
    }

    /// Records that the tree connect has succeeded.
    pub(crate) fn note_entry(&self, share: &ShareName) {
        if let Some(requests) = self.known.lock().requests.get_mut(share) {
            requests.has_entered = true;
        }
    }

    /// Records that a client's request in a share has failed.
    pub(crate) fn note_failure(&self, share: &ShareName) {
        self.note_use(share, |requests| requests.failed_at = Some(std::time::Instant::now()));
    }

    fn note_use(&self, share: &ShareName, note: impl FnOnce(&mut Requests)) {
        let mut known = self.known.lock();
        note(known.requests.entry(share.clone()).or_default());
        if !known.used.insert(share.clone()) {
            return;
        }
        self.read_soon.notify_one();
        if let Some((section, share)) = with_problems(&known.config, share)
            && known.troubled.insert(section, share).is_none()
        {
            self.report(&known);
        }
    }

    /// Lists the protected shares that are `relaxed`, which means that they acknowledge changes before the
    /// changes are on stable storage. `in_use` contains the shares that `smbd` has reported as `relaxed`.
    /// That set can differ from the sidecar's view of the configuration, because `smbd` may be using an older
    /// `smb.conf` or a per-client `include`.
    pub(crate) fn relaxed(&self, in_use: &BTreeSet<ShareName>) -> Vec<String> {
        /// The maximum number of shares that are taken from `in_use`, which may contain one share per user. A
        /// single name is enough for the status to show that `relaxed` shares exist.
        const IN_USE_MAX: usize = 16;
        let config = self.config();
        let is_wanted =
            |section: &&ShareSection| section.is_relaxed && !self.is_named_unprotected(&section.name);
        let configured = config.shares.iter().filter(is_wanted).map(|section| &section.name);
        let is_configured =
            |share: &ShareName| config.section_of(share).is_some_and(|section| is_wanted(&section));
        let others = in_use.iter().filter(|share| !is_configured(share)).take(IN_USE_MAX);
        configured.chain(others).map(ToString::to_string).collect()
    }

    /// Rereads `smb.conf` periodically. Never returns.
    pub(crate) async fn watch(self: Arc<Self>) {
        self.report(&self.known.lock());
        self.read_soon.notify_one();
        loop {
            let _ = timeout(READ_INTERVAL, self.read_soon.notified()).await;
            let began_at = Instant::now();
            self.refresh().await;
            // Sleep in proportion to how long `testparm` ran, in order to limit its CPU use. Cap the pause
            // after a failure, because a failed run spends its time waiting (for `clusterd`, for example)
            // rather than computing.
            let pause_max = if self.known.lock().error.is_some() { READ_INTERVAL } else { PAUSE_MAX };
            sleep((began_at.elapsed() * PAUSE_FACTOR).min(pause_max)).await;
        }
    }

    /// Reads only the clustering options again. This is fast even if the registry contains many shares.
    pub(crate) async fn refresh_clustering(self: &Arc<Self>) {
        let read = |shares: &Self| {
            SambaConfig::read_quickly(&shares.testparm, &shares.smb_conf)?.with_defaults_of(&shares.smbd)
        };
        let result = self.on_a_thread(read).await;
        let mut known = self.known.lock();
        match result {
            Ok(quick) => {
                Arc::make_mut(&mut known.config).clustering = quick.clustering;
                // Keep an earlier `testparm` error, because its cause may be the shares in Samba's registry,
                // which this quick read skipped. Clear any other error.
                known.error.take_if(|error| !matches!(**error, ConfigError::Testparm(_)));
            }
            // Ignore a `testparm` failure here, because the next complete reading reports it.
            Err(ConfigError::Testparm(_)) => {}
            Err(error) => known.error = Some(Arc::new(error)),
        }
        self.read_soon.notify_one();
    }

    /// Reads all of `smb.conf` now.
    async fn refresh(self: &Arc<Self>) {
        let read = |shares: &Self| (shares.read_again(), matches!(shares.smb_conf.try_exists(), Ok(false)));
        let (result, is_missing) = self.on_a_thread(read).await;
        let mut known = self.known.lock();
        if let Err(error) = &result
            && (known.error.is_none() || known.is_missing != is_missing)
        {
            warn!(error = %chain(error), "cannot reload smb.conf; keeping the previous options");
        }
        known.error = result.err().map(Arc::new);
        known.is_missing = is_missing;
        // Another check reports the error. This one has not hung.
        self.observations.renew(Check::ShareOptions);
    }

    /// Runs `read` on a thread outside the async runtime, so that the sidecar can exit and restart without
    /// waiting for `testparm` to finish.
    async fn on_a_thread<T: Send + 'static>(self: &Arc<Self>, read: fn(&Self) -> T) -> T {
        let shares = Arc::clone(self);
        os::run_detached(move || read(&shares)).await
    }

    /// Runs `testparm`, and reports the problems of the shares that clients have used. This call blocks.
    fn read_again(&self) -> Result<(), ConfigError> {
        let began_at = Instant::now();
        let config =
            Arc::new(SambaConfig::read(&self.testparm, &self.smb_conf)?.with_defaults_of(&self.smbd)?);
        self.saved.save(&config);
        // The used shares are checked outside the lock, because there may be thousands of them.
        let used = self.known.lock().used.clone();
        let troubled: Vec<_> = used.iter().filter_map(|share| with_problems(&config, share)).collect();
        let mut known = self.known.lock();
        known.spellings = spellings_in(&config.printed);
        known.config = config;
        known.read_at = Some(began_at);
        known.troubled.extend(troubled);
        self.report(&known);
        Ok(())
    }

    /// Reports the configuration problems of the shares that are available and protected. A share without its
    /// own `smb.conf` section is included only if it is in use.
    fn report(&self, known: &Known) {
        let used = known.troubled.values().filter_map(|share| known.config.section_of(share));
        let is_wanted = |section: &&ShareSection| !section.problems.is_empty() && self.is_offered(section);
        let sections = known.config.shares.iter().chain(used).filter(is_wanted);
        let sections = BTreeMap::from_iter(sections.map(|section| (&section.name, section)));
        let findings = sections.into_values().flat_map(|section| {
            let problems = section.problems.iter().map(|problem| match problem {
                Problem::WrongOption { .. } | Problem::NoOplocks { .. } | Problem::ChangingPath { .. } => {
                    format!(
                        "{problem}; until then clients of the share lose their handles when this node dies"
                    )
                }
                Problem::KernelProtection { .. } => format!(
                    "{problem}; clients of the share lose their handles when this node dies; to accept that, name the share in [samba] unprotected_shares"
                ),
                Problem::UnknownDurability { .. } => format!("{problem}; until then it counts as strict"),
            });
            // A section such as `[homes]` has other names among its clients, so it concerns all shares.
            let scope = Some(&section.name).filter(|name| name.as_str() != HOMES);
            problems.map(move |problem| Topic::ShareOptions.in_shares(scope, problem))
        });
        self.observations.set(Check::ShareOptions, Vec::from_iter(findings));
    }
}

/// The names of the sections in the output of `testparm`, unless they are in ASCII.
fn spellings_in(printed: &str) -> BTreeMap<ShareName, String> {
    let names = printed.lines().filter_map(|line| line.strip_prefix('[')?.strip_suffix(']'));
    names.filter(|name| !name.is_ascii()).map(|name| (ShareName::new(name), name.to_owned())).collect()
}

/// Returns the names of a share's section and of the share itself, but only if the section has problems.
fn with_problems(config: &SambaConfig, share: &ShareName) -> Option<(ShareName, ShareName)> {
    let section = config.section_of(share).filter(|section| !section.problems.is_empty())?;
    Some((section.name.clone(), share.clone()))
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn a_path_is_only_protected_if_no_unprotected_share_may_be_there() {
        let dir = tempfile::tempdir().expect("a directory");
        let testparm = dir.path().join("testparm");
        let usershares = format!("usershare max shares = 1\nusershare path = {}\n", dir.path().display());
        let shares = "[data]\npath = /srv/data\n[scratch]\npath = /srv/scratch\n";
        fs::write(dir.path().join("usershare"), "").expect("written");
        crate::write_script(&testparm, &format!("echo '[global]\n{usershares}{shares}'"));
        let known = Known::new(SambaConfig::read(&testparm, dir.path()).expect("a configuration"));
        let shares = Shares {
            smbd: PathBuf::new(),
            testparm,
            smb_conf: dir.path().to_owned(),
            unprotected: [ShareName::new("IPC$"), ShareName::new("scratch")].into(),
            dfs: None,
            observations: Arc::default(),
            saved: SavedOptions::default(),
            known: Mutex::new(Known { read_at: Some(Instant::now()), ..known }),
            read_soon: Notify::new(),
        };
        assert!(shares.protect_path("/srv/data") && !shares.protect_path("/srv/scratch"));
        // The directory of a usershare is not in smb.conf, so an unprotected usershare could be at any path.
        let unprotected = [ShareName::new("usershare")].into();
        let shares = Shares { unprotected, ..shares };
        assert!(!shares.protect_path("/srv/data"));
        let unprotected = [ShareName::new("removed")].into();
        let shares = Shares { unprotected, ..shares };
        assert!(shares.protect_path("/srv/data"));

        crate::write_script(&shares.testparm, "echo '[global]\n[homes]\n[data]\npath = /srv/data'");
        let known = Known::new(SambaConfig::read(&shares.testparm, dir.path()).expect("a configuration"));
        let unprotected = [ShareName::new(HOMES)].into();
        let shares = Shares { unprotected, known: Mutex::new(known), ..shares };
        assert!(shares.protect_path("/srv/data") && !shares.protect_path("/home/ann"));
    }
}
