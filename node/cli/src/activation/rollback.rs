//! Takes back the steps of an activation that has failed.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, anyhow, ensure};
use daemon::config::Config;
use daemon::setup::joining;
use daemon::setup::snapshot::Snapshot;
use samba::config::SambaConfig as SmbConf;
use support::mounts::Mounts;
use tokio::time::{sleep, timeout};

use super::systemd::systemctl;
use super::{Activation, POLL_INTERVAL, Step, own_status, wait_for};
use crate::connect::{ask, connect_to_socket};
use crate::membership::begin_removal;

/// How long the cluster may take to notice that this node's Samba has stopped, and then to remove the node.
const REMOVAL_TIMEOUT: Duration = Duration::from_secs(20);

/// What becomes of the node if its activation fails.
pub(crate) enum OnFailure {
    /// No other machine knows the node, so its files go back to this state.
    Forget(Snapshot),
    /// The cluster has added the node. It is removed there, and then its files go back to this state.
    Leave(Snapshot),
    /// The cluster had the node before this command. Its files stay, so that the command can be repeated.
    Stay,
}

/// The error of a setup that has failed, and could not put everything back.
#[derive(Debug, thiserror::Error)]
#[error("the setup has failed, and NOT everything was put back ({0})")]
pub(crate) struct NotPutBack(String);

impl Activation {
    /// The roots of the shares that have one root on a mount.
    pub(crate) fn roots(&self) -> impl Iterator<Item = PathBuf> {
        let shares = self.conf.iter().flat_map(|conf| &conf.shares);
        shares.filter(|it| it.has_fixed_path() && !it.bypasses_kernel()).map(|share| share.path.clone())
    }

    /// Takes back the node's files after a failure that came before the first step.
    pub(crate) fn abandon(&self, config: &Config, files: Snapshot, cause: anyhow::Error) -> anyhow::Error {
        self.roll_back(config, &[], &OnFailure::Forget(files), cause)
    }

    /// Takes back the steps that have `begun`, of which the last may have failed. Returns the command's
    /// error, which says how that went.
    pub(super) fn roll_back(
        &self,
        config: &Config,
        begun: &[Step],
        on_failure: &OnFailure,
        cause: anyhow::Error,
    ) -> anyhow::Error {
        let failures = ask(async { Ok(self.undo(config, begun, on_failure).await) });
        let failures = failures.unwrap_or_else(|error| vec![error]);
        if !failures.is_empty() {
            let failures = Vec::from_iter(failures.iter().map(|error| format!("{error:#}")));
            return cause.context(NotPutBack(failures.join("; ")));
        }
        cause.context(match on_failure {
            OnFailure::Forget(_) => "the setup has failed, and everything was put back",
            OnFailure::Leave(_) => {
                "the setup has failed, and everything was put back. The next attempt needs a new token"
            }
            OnFailure::Stay => "the setup has failed, and Samba was put back. You can repeat the command",
        })
    }

    /// Goes on after a failure, because Samba should run again in any case.
    async fn undo(&self, config: &Config, begun: &[Step], on_failure: &OnFailure) -> Vec<anyhow::Error> {
        let mut failures = Vec::new();
        if let Some(Step::StartSamba(units)) = begun.iter().find(|step| matches!(step, Step::StartSamba(_))) {
            failures.extend(systemctl(&format!("stop {units}")).await.err());
        }
        if let OnFailure::Leave(_) = on_failure {
            let id = config.node.id;
            let advice = format!(
                "this machine is still node {id}: repeat the command, or run `holdfast nodes remove {id}` on another node"
            );
            failures.extend(leave(config).await.context(advice).err());
        }
        if begun.iter().any(|step| matches!(step, Step::StartHoldfast(_))) {
            if !self.was_enabled {
                failures.extend(systemctl("disable holdfast").await.err());
            }
            if !self.was_active {
                failures.extend(systemctl("stop holdfast-clusterd holdfast").await.err());
                // A daemon that has ended with an error meanwhile would stay listed as failed.
                _ = systemctl("reset-failed holdfast-clusterd holdfast").await;
            }
        }
        // A daemon that still runs, or a node that is still a member, needs its files.
        if failures.is_empty()
            && let OnFailure::Forget(snapshot) | OnFailure::Leave(snapshot) = on_failure
        {
            failures.extend(snapshot.restore().err());
            if joining::is_unfinished(&config.path) {
                failures.extend(joining::finish(&config.path).err());
            }
        }
        if let Some(edit) = &self.edit
            && begun.contains(&Step::WriteSmbConf)
        {
            failures.extend(edit.undo().err());
        }
        if begun.iter().any(|step| matches!(step, Step::StopSamba(_))) {
            let units = self.running_units.join(" ");
            // Failed starts may have reached systemd's limit. The command fails for a unit that is not
            // loaded.
            _ = systemctl(&format!("reset-failed {units}")).await;
            failures.extend(systemctl(&format!("start {units}")).await.err());
        }
        // A `release` hook, or the release of the storage when the sidecar stops, may have unmounted it.
        if let Some(Ok(now)) = self.conf.as_ref().map(mount_points) {
            let lost = self.mount_points.difference(&now);
            failures.extend(lost.map(|point| anyhow!("{point} is no longer mounted: mount it again")));
        }
        failures
    }
}

/// The mount points of the shares, according to the mount table. The storage is not accessed.
pub(super) fn mount_points(conf: &SmbConf) -> anyhow::Result<BTreeSet<String>> {
    let mounts = Mounts::read().context("cannot read the mounts")?;
    let directories = conf.shares.iter().filter_map(|share| share.fixed_directory());
    Ok(directories
        .filter_map(|directory| Some(mounts.lasting_of(directory.as_str().as_ref())?.point.to_string()))
        .collect())
}

/// Removes this node from the cluster, through its own sidecar.
async fn leave(config: &Config) -> anyhow::Result<()> {
    let node = connect_to_socket(&config.node.operator_socket).await?;
    ensure!(node.status().await?.has_quorum, "it reaches no quorum");
    wait_for(REMOVAL_TIMEOUT, async || match own_status(config).await?.up {
        true => Err(anyhow!("its Samba has not stopped")),
        false => Ok(()),
    })
    .await?;
    begin_removal(&node, config.node.id).await?;
    // The leader completes the removal by itself, but may need this node's vote for it. A removed node is
    // told nothing, and only loses its quorum.
    let completion = async {
        while node.status().await.is_ok_and(|status| status.has_quorum) && own_status(config).await.is_ok() {
            sleep(POLL_INTERVAL).await;
        }
    };
    _ = timeout(REMOVAL_TIMEOUT, completion).await;
    Ok(())
}
