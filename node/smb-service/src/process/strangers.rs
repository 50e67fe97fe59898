//! Reports other `smbd`s on this machine that serve protected files without Holdfast.
//!
//! Such an `smbd` has its own databases, so it grants leases that conflict with those of this node's `smbd`.
//! The sidecar does not terminate it, because it may also serve other shares. If this node's own `smbd` runs
//! without Holdfast, [`super::unprotected`] handles that instead.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::{Duration, Instant, SystemTime};

use health::{Check, Found, Observations, Topic};
use samba::config::ShareSection;
use samba::running;
use samba::strangers::{Lineage, Search, Stranger};
use tokio_util::sync::CancellationToken;

use crate::config::SambaConfig;
use crate::installation::shares::Shares;

/// How long the results of a search for other `smbd`s (*strangers*) are cached.
const REMEMBERED_FOR: Duration = Duration::from_secs(10);

/// The maximum time for which another `smbd`'s configuration is cached. A change to its `smb.conf` is noticed
/// at once, but a change to an included file is noticed only after this time.
const CONFIG_CACHED_FOR: Duration = Duration::from_secs(60);

/// The maximum number of other `smbd`s that one search examines. Under inetd, every client has its own
/// `smbd`, and examining each takes a run of `testparm`.
const STRANGERS_MAX: usize = 8;

/// Where Debian's Samba has its configuration.
const DEFAULT_SMB_CONF: &str = "/etc/samba/smb.conf";

/// Starts the periodic search for other `smbd`s that serve protected files.
///
/// An `smbd` that uses this sidecar's run directory but has not loaded the shim counts as this node's own.
/// Its process id is stored in `own`, and it causes no finding.
pub(crate) fn start(
    config: SambaConfig,
    shares: Arc<Shares>,
    own: Arc<AtomicU32>,
    observations: &Arc<Observations>,
    stop: &CancellationToken,
) {
    let mut watch = Watch {
        config,
        shares,
        own,
        search: Search::default(),
        directories: BTreeMap::new(),
        since: Instant::now(),
    };
    observations.repeat(Check::OtherSmbd, stop, move || Found::texts(Topic::OtherSmbd, watch.look()));
}

struct Watch {
    config: SambaConfig,
    shares: Arc<Shares>,
    search: Search,
    own: Arc<AtomicU32>,
    /// Caches the directories that each other `smbd` shares, because reading them takes a run of `testparm`.
    directories: BTreeMap<ConfigVersion, SharedDirectories>,
    /// The time at which the cached search results were last discarded.
    since: Instant,
}

/// Identifies one version of the `smb.conf` that another `smbd` uses.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct ConfigVersion {
    pid: u32,
    modified_at: Option<SystemTime>,
}

struct SharedDirectories {
    paths: Vec<PathBuf>,
    read_at: Instant,
}

impl Watch {
    fn look(&mut self) -> Vec<String> {
        if self.since.elapsed() >= REMEMBERED_FOR {
            self.search.forget();
            self.directories.retain(|_, cached| cached.read_at.elapsed() < CONFIG_CACHED_FOR);
            self.since = Instant::now();
        }
        let config = self.shares.config();
        let mut strangers = self.search.find();
        let own = running::pid_in(&config.pid_directory);
        // Skip the smbd that this node's PID file names, because the `unprotected` module handles it. The
        // exception is an smbd that runs under an unusual name: that module would not recognise it, so it
        // stays in `strangers`.
        strangers.retain(|stranger| {
            Some(stranger.pid) != own || matches!(running::RunningSmbd::of(stranger.pid), Ok(None))
        });
        // Skip a stranger whose processes have all been killed, because it may belong to this node's own
        // smbd. A killed process that is blocked on the storage loses its shim thread, and so looks like an
        // smbd without Holdfast. Besides, examining its working directory would hang.
        strangers.retain(|stranger| {
            !stranger.processes.iter().copied().all(super::processes::is_ending_or_killed)
        });
        if strangers.is_empty() {
            self.own.store(0, Ordering::Relaxed);
            return Vec::new();
        }
        let protected = config.shares.iter().filter(|share| !self.shares.is_named_unprotected(&share.name));
        let protected: Vec<_> =
            protected.filter_map(|share| Some((&share.name, Lineage::of(&directory_of(share))?))).collect();
        let mut own_smbd = 0;
        let sentence = |stranger: &Stranger| {
            let configured = self.configured_directories(stranger);
            // Also check the working directories of the stranger's processes. They reveal shares that are not
            // in its smb.conf, such as usershares.
            let used: Vec<_> =
                stranger.processes.iter().filter_map(|pid| Lineage::of_process(*pid)).collect();
            let (share, _) = protected.iter().find(|(_, own)| {
                configured.iter().any(|other| other.contains(own) || own.contains(other))
                    || used.iter().any(|other| own.contains(other))
            })?;
            if self.was_started_for_this_sidecar(stranger) {
                own_smbd = stranger.pid;
                return None;
            }
            Some(format!(
                "another smbd (process {}) serves the files of the share {share} without Holdfast, and may grant conflicting leases: stop that smbd, or remove its share",
                stranger.pid
            ))
        };
        let sentences = strangers.iter().take(STRANGERS_MAX).filter_map(sentence).collect();
        self.own.store(own_smbd, Ordering::Relaxed);
        sentences
    }

    /// Returns the directories that another `smbd` shares, according to its `smb.conf`.
    fn configured_directories(&mut self, stranger: &Stranger) -> Vec<Lineage> {
        let smb_conf = stranger.smb_conf().unwrap_or_else(|| stranger.path(Path::new(DEFAULT_SMB_CONF)));
        let modified_at = smb_conf.metadata().and_then(|file| file.modified()).ok();
        let version = ConfigVersion { pid: stranger.pid, modified_at };
        let cached = self.directories.entry(version).or_insert_with(|| SharedDirectories {
            read_at: Instant::now(),
            paths: directories_of(stranger, &smb_conf, &self.config.testparm),
        });
        cached.paths.iter().filter_map(|path| Lineage::of(path)).collect()
    }

    /// Whether an `smbd` without the shim was given this sidecar's run directory. This recognises the node's
    /// own `smbd` in a container, where both its process id and the path of the run directory may differ.
    fn was_started_for_this_sidecar(&self, stranger: &Stranger) -> bool {
        let smbd = running::RunningSmbd::of(stranger.pid).ok().flatten().filter(|smbd| !smbd.has_shim);
        let theirs = smbd.and_then(|smbd| Lineage::of(&stranger.path(&smbd.run_dir?)));
        let ours = Lineage::of(&self.config.run_dir);
        theirs.zip(ours).is_some_and(|(theirs, ours)| ours.contains(&theirs))
    }
}

/// Returns the directory that contains the share's files, whichever user connects. Returns `/home` if the
/// share's path has no fixed part, as with `[homes]`.
fn directory_of(share: &ShareSection) -> PathBuf {
    share.fixed_directory().map_or_else(|| "/home".into(), |directory| directory.as_str().into())
}

/// Reads the directories that another `smbd` shares. The list is empty if its configuration cannot be read.
fn directories_of(stranger: &Stranger, smb_conf: &Path, testparm: &Path) -> Vec<PathBuf> {
    let shares = samba::config::SambaConfig::read(testparm, smb_conf).map(|config| config.shares);
    shares.iter().flatten().map(|share| stranger.path(&directory_of(share))).collect()
}
