//! Reports other `smbd`s on this machine that serve protected files without Holdfast.
//!
//! Such an `smbd` has databases of its own, so it grants leases that conflict with those of this node. It is
//! not ended, because it may have other shares, too. [`super::unprotected`] handles the `smbd` of this node.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::{Duration, Instant, SystemTime};

use samba::config::ShareSection;
use samba::running;
use samba::strangers::{Lineage, Search, Stranger};
use support::health_warning::HealthWarning;
use support::os;

use crate::setup::config::SambaConfig;
use crate::setup::shares::Shares;

/// Pause between two searches.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// How long the results of a search for other `smbd`s (*strangers*) are cached.
const REMEMBERED_FOR: Duration = Duration::from_secs(10);

/// A stranger's `smb.conf` is read again when it changes, and after this time, because it may include other
/// files. A share that is in use is found without it.
const CONFIG_CACHED_FOR: Duration = Duration::from_secs(60);

/// How many strangers are examined. Under inetd there is one for each client, and each costs a `testparm`.
const STRANGERS_MAX: usize = 8;

/// Where Debian's Samba has its configuration.
const DEFAULT_SMB_CONF: &str = "/etc/samba/smb.conf";

/// Keeps `found` up to date, with one message for each other `smbd` that serves protected files. Never
/// returns. `own` gets the id of one that was started for this sidecar, and has not loaded the library.
pub(crate) async fn watch(
    config: SambaConfig,
    shares: Arc<Shares>,
    found: Arc<HealthWarning>,
    own: Arc<AtomicU32>,
) {
    let (search, directories) = Default::default();
    let mut watch = Watch { config, shares, own, search, directories, since: Instant::now() };
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        // On a blocking thread, because the storage may hang.
        let sentences;
        (sentences, watch) = os::run_detached(move || (watch.look(), watch)).await;
        found.set(sentences);
    }
}

struct Watch {
    config: SambaConfig,
    shares: Arc<Shares>,
    search: Search,
    own: Arc<AtomicU32>,
    /// By a stranger's pid and the write time of its `smb.conf`: when that was read, and the directories of
    /// its shares.
    directories: BTreeMap<(u32, Option<SystemTime>), (Instant, Vec<PathBuf>)>,
    since: Instant,
}

impl Watch {
    fn look(&mut self) -> Vec<String> {
        if self.since.elapsed() >= REMEMBERED_FOR {
            self.search.forget();
            self.directories.retain(|_, (read_at, _)| read_at.elapsed() < CONFIG_CACHED_FOR);
            self.since = Instant::now();
        }
        let (config, mut strangers) = (self.shares.config(), self.search.find());
        let own = running::pid_in(&config.pid_directory);
        // The smbd in the PID file is left to `unprotected`, unless it runs under an unusual name.
        strangers.retain(|it| Some(it.pid) != own || matches!(running::RunningSmbd::of(it.pid), Ok(None)));
        // A fenced process that hangs in the storage has lost its shim thread. Its directory would hang, too.
        strangers.retain(|it| !it.processes.iter().copied().all(super::processes::is_ending_or_killed));
        if strangers.is_empty() {
            self.own.store(0, Ordering::Relaxed);
            return Vec::new();
        }
        let protected = config.shares.iter().filter(|share| !self.shares.is_named_unprotected(&share.name));
        let protected: Vec<_> =
            protected.filter_map(|share| Some((&share.name, Lineage::of(&directory_of(share))?))).collect();
        let mut own_smbd = 0;
        let sentence = |stranger: &Stranger| {
            let smb_conf = stranger.smb_conf().unwrap_or_else(|| stranger.path(Path::new(DEFAULT_SMB_CONF)));
            let key = (stranger.pid, smb_conf.metadata().and_then(|file| file.modified()).ok());
            let read = || (Instant::now(), directories_of(stranger, &smb_conf, &self.config.testparm));
            let (_, configured) = self.directories.entry(key).or_insert_with(read);
            let configured: Vec<_> = configured.iter().filter_map(|path| Lineage::of(path)).collect();
            // The directories in use also reveal shares that are not in its smb.conf, such as usershares.
            let used: Vec<_> =
                stranger.processes.iter().filter_map(|pid| Lineage::of_process(*pid)).collect();
            let (share, _) = protected.iter().find(|(_, own)| {
                configured.iter().any(|other| other.contains(own) || own.contains(other))
                    || used.iter().any(|other| own.contains(other))
            })?;
            // In a container, its PID file has another id, and the run directory may have another path.
            let started = running::RunningSmbd::of(stranger.pid).ok().flatten().filter(|it| !it.has_shim);
            let run_dir = started.and_then(|it| Lineage::of(&stranger.path(&it.run_dir?)));
            if run_dir
                .zip(Lineage::of(&self.config.run_dir))
                .is_some_and(|(theirs, ours)| ours.contains(&theirs))
            {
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
}

/// The directory that contains a share's files for all users. `/home` if the path has no fixed part, as with
/// `[homes]`.
fn directory_of(share: &ShareSection) -> PathBuf {
    share.fixed_directory().map_or_else(|| "/home".into(), |directory| directory.as_str().into())
}

/// The directories of a stranger's shares. None if its configuration cannot be read.
fn directories_of(stranger: &Stranger, smb_conf: &Path, testparm: &Path) -> Vec<PathBuf> {
    let shares = samba::config::SambaConfig::read(testparm, smb_conf).map(|config| config.shares);
    shares.iter().flatten().map(|share| stranger.path(&directory_of(share))).collect()
}
