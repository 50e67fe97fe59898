//! The current options in `smb.conf` of the shares that clients use. Shares can be added and removed while
//! `smbd` runs.
//!
//! Only options are read here. `smbd` itself reports which share a client uses, and where its files are.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::{Arc, Mutex as SyncMutex, MutexGuard};
use std::time::Duration;

use samba::config::{ConfigError, Problem, SambaConfig, ShareSection};
use statedb::{Directory, ShareName};
use tokio::sync::Mutex;
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::CancellationToken;
use tracing::warn;

use super::problems::Problems;
use crate::support::error_chain::chain;
use crate::support::{os, tasks};

/// The options of a share may be this old when a client enters it. If they are older, `testparm` runs first,
/// which takes about 30 ms.
const OPTIONS_AGE_MAX: Duration = Duration::from_secs(2);

/// The maximum age of the options for an unknown share, which may have just been added. A lower age would run
/// `testparm` too often when many users connect to home shares, which have no section of their own.
const UNKNOWN_OPTIONS_AGE_MAX: Duration = Duration::from_millis(200);

/// How often to check whether problems of shares are fixed.
const PROBLEMS_CHECK_INTERVAL: Duration = Duration::from_secs(5);

/// How long a client waits for `testparm`. After that, the options known before are used.
const READ_TIMEOUT: Duration = Duration::from_secs(2);

/// The share for named pipes. It has no files.
const IPC: &str = "ipc$";

/// The shares of the `smbd` on this node.
#[derive(Debug)]
pub(crate) struct Shares {
    testparm: PathBuf,
    smb_conf: PathBuf,
    /// Shares that are not protected, including `IPC$`.
    unprotected: BTreeSet<ShareName>,
    problems: Arc<Problems>,
    known: SyncMutex<Known>,
    /// Held while `testparm` runs.
    reading: Mutex<()>,
}

#[derive(Debug)]
struct Known {
    config: Arc<SambaConfig>,
    read_at: Instant,
    /// The sections of the shares that clients have used, each with one such share.
    used: BTreeMap<ShareName, ShareName>,
}

impl Shares {
    /// Runs `testparm` for the first time. Blocks for at most ten seconds.
    ///
    /// # Errors
    ///
    /// If `testparm` fails, or no share of this Samba can have durable handles.
    pub(crate) fn read(
        config: &crate::smbd::config::SambaConfig,
        problems: Arc<Problems>,
    ) -> Result<Self, ConfigError> {
        let read = SambaConfig::read(&config.testparm, &config.smb_conf)?;
        let known = Known { config: Arc::new(read), read_at: Instant::now(), used: BTreeMap::new() };
        Ok(Self {
            testparm: config.testparm.clone(),
            smb_conf: config.smb_conf.clone(),
            unprotected: config.unprotected(),
            problems,
            known: SyncMutex::new(known),
            reading: Mutex::default(),
        })
    }

    /// The configuration that was read last.
    pub(crate) fn config(&self) -> Arc<SambaConfig> {
        Arc::clone(&self.known().config)
    }

    /// Whether the administrator has excluded a share from protection by its own name.
    pub(crate) fn is_named_unprotected(&self, share: &ShareName) -> bool {
        self.unprotected.contains(share)
    }

    /// Whether the administrator has excluded a share from protection, by its name or that of its section. A
    /// new share may have a section that is not read yet ([`Self::look_up`]).
    pub(crate) fn is_unprotected(&self, share: &ShareName) -> bool {
        let is_named = |section: &ShareSection| self.is_named_unprotected(&section.name);
        self.is_named_unprotected(share) || self.config().section_of(share).is_some_and(is_named)
    }

    /// Whether any share is protected.
    pub(crate) fn protect_any(&self) -> bool {
        self.config().shares.iter().any(|share| !self.unprotected.contains(&share.name))
    }

    /// Whether the cluster knows all durable opens of the share with this path. False if an unprotected share
    /// may have the same path.
    pub(crate) fn protect_path(&self, service_path: &str) -> bool {
        let config = self.config();
        let mut unprotected = self.unprotected.iter().filter(|name| name.as_str() != IPC);
        !unprotected
            .any(|name| config.section_of(name).is_some_and(|section| section.may_be_at(service_path)))
    }

    /// Reads the current options of a share that a client enters. Problems of the share are in the node's
    /// status until they are fixed.
    pub(crate) async fn look_up(self: &Arc<Self>, share: &ShareName) {
        let has_section = self.config().shares.iter().any(|section| section.name == *share);
        let after = if has_section { OPTIONS_AGE_MAX } else { UNKNOWN_OPTIONS_AGE_MAX };
        if self.known().read_at.elapsed() >= after {
            let this = Arc::clone(self);
            let read = tasks::spawn("read-smb-conf", async move { this.read_again(after).await });
            if timeout(READ_TIMEOUT, read).await.is_err() {
                warn!(%share, "testparm timed out; using the previous options of the share");
            }
        }
        let mut known = self.known();
        let config = Arc::clone(&known.config);
        if let Some(section) = config.section_of(share)
            && known.used.insert(section.name.clone(), share.clone()).is_none()
        {
            self.report(&known);
        }
    }

    /// Whether `smbd` grants durable handles in a share.
    pub(crate) fn grant_durable_handles(&self, share: &ShareName) -> bool {
        self.config().section_of(share).is_none_or(ShareSection::grants_durable_handles)
    }

    /// Whether clients of a share can follow links out of its directory.
    pub(crate) fn follows_wide_links(&self, share: &ShareName) -> bool {
        self.config().section_of(share).is_some_and(|section| section.follows_wide_links)
    }

    /// The protected shares that acknowledge changes before they are on stable storage.
    pub(crate) fn relaxed(&self) -> Vec<String> {
        let is_wanted =
            |section: &&ShareSection| section.is_relaxed && !self.is_named_unprotected(&section.name);
        self.config().shares.iter().filter(is_wanted).map(|section| section.name.to_string()).collect()
    }

    /// Whether another share may lead to files in these directories, judged by its path. A variable at the
    /// beginning of the path is known only when a client enters that share.
    pub(crate) fn others_may_lead_to(&self, directories: &BTreeSet<Directory>, share: &ShareName) -> bool {
        let config = self.config();
        let own = config.section_of(share).map(|section| &section.name);
        let is_other = |name: &ShareName| Some(name) != own && !self.unprotected.contains(name);
        let mut others = config.shares.iter().filter(|section| is_other(&section.name));
        others.any(|other| {
            let meets =
                |above: Directory| directories.iter().any(|one| one.contains(&above) || above.contains(one));
            other.follows_wide_links || other.fixed_directory().is_some_and(meets)
        })
    }

    /// Notices when problems of shares are fixed. Ends when `stop` is cancelled.
    pub(crate) async fn watch(self: Arc<Self>, stop: CancellationToken) {
        self.report(&self.known());
        while stop.run_until_cancelled(sleep(PROBLEMS_CHECK_INTERVAL)).await.is_some() {
            self.read_again(PROBLEMS_CHECK_INTERVAL).await;
        }
    }

    /// Runs `testparm`, unless another task has done so within the time `after`.
    async fn read_again(&self, after: Duration) {
        let _reading = self.reading.lock().await;
        if self.known().read_at.elapsed() < after {
            return;
        }
        let (testparm, smb_conf) = (self.testparm.clone(), self.smb_conf.clone());
        let read = os::run_blocking(move || SambaConfig::read(&testparm, &smb_conf)).await;
        let mut known = self.known();
        known.read_at = Instant::now();
        match read {
            Ok(config) => known.config = Arc::new(config),
            Err(error) => {
                warn!(error = %chain(&error), "cannot read the share options of smb.conf; using the previous ones");
            }
        }
        self.report(&known);
    }

    /// Reports the problems of all shares with a section, and of the others that are in use.
    fn report(&self, known: &Known) {
        let used = known.used.values().filter_map(|share| known.config.section_of(share));
        let is_wanted = |section: &&ShareSection| {
            !section.problems.is_empty() && !self.is_named_unprotected(&section.name)
        };
        let unprotected = known.config.shares.iter().chain(used).filter(is_wanted).map(|section| {
            let problems = section.problems.iter().map(|problem| match problem {
                Problem::WrongOption { .. } | Problem::NoOplocks { .. } => {
                    format!(
                        "{problem}; until then clients of the share lose their handles when this node dies"
                    )
                }
                Problem::UnknownDurability { .. } => format!("{problem}; until then it counts as strict"),
            });
            (section.name.clone(), problems.collect())
        });
        self.problems.set_share_problems(unprotected.collect());
    }

    fn known(&self) -> MutexGuard<'_, Known> {
        self.known.lock().expect("no holder of this lock can panic")
    }
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    #[test]
    fn a_path_is_only_protected_if_no_unprotected_share_may_be_there() {
        let dir = tempfile::tempdir().expect("a directory");
        let testparm = dir.path().join("testparm");
        let usershares = format!("usershare max shares = 1\nusershare path = {}\n", dir.path().display());
        let shares = "[data]\npath = /srv/data\n[scratch]\npath = /srv/scratch\n";
        fs::write(dir.path().join("usershare"), "").expect("written");
        fs::write(&testparm, format!("#!/bin/sh\necho '[global]\n{usershares}{shares}'\n")).expect("written");
        fs::set_permissions(&testparm, fs::Permissions::from_mode(0o755)).expect("executable");
        let config = SambaConfig::read(&testparm, dir.path()).expect("a configuration");
        let known = Known { config: Arc::new(config), read_at: Instant::now(), used: BTreeMap::new() };
        let shares = Shares {
            testparm,
            smb_conf: dir.path().to_owned(),
            unprotected: [ShareName::new("IPC$"), ShareName::new("scratch")].into(),
            problems: Arc::default(),
            known: SyncMutex::new(known),
            reading: Mutex::default(),
        };
        assert!(shares.protect_path("/srv/data") && !shares.protect_path("/srv/scratch"));
        // The directory of a usershare is not in smb.conf.
        let unprotected = [ShareName::new("usershare")].into();
        let shares = Shares { unprotected, ..shares };
        assert!(!shares.protect_path("/srv/data"));
        let unprotected = [ShareName::new("removed")].into();
        assert!(Shares { unprotected, ..shares }.protect_path("/srv/data"));
    }
}
