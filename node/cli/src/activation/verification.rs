//! Checks that a Samba which was restarted with Holdfast serves as it did before.

use std::collections::BTreeMap;
use std::net::IpAddr;

use anyhow::{Context, bail, ensure};
use daemon::config::Config;
use health::Topic;
use proto::pb::ops::v1::NodeStatus;
use samba::config::{SambaConfig as SmbConf, ShareSection};
use samba::identity::Tools;
use samba::running::{self, RunningSmbd};
use smb_service::REPLACES_OPTION;
use smb_service::checks::rehearsal::listeners_of;
use smb_service::config::SambaConfig;
use smb_service::process::unprotected::Flaw;

use super::own_status;

/// The SIDs of a server and of its local users.
pub(super) struct Accounts {
    machine: String,
    users: BTreeMap<String, String>,
}

impl Accounts {
    pub(super) fn read(samba: &SambaConfig, conf: &SmbConf) -> anyhow::Result<Self> {
        let tools = Tools::beside(&samba.testparm, &samba.smb_conf);
        let users = if conf.passdb.file().is_some() { tools.users()? } else { BTreeMap::new() };
        Ok(Self { machine: tools.machine_sid()?, users })
    }
}

/// What the first file server had before its databases were imported.
pub(super) struct Original<'a> {
    pub(super) conf: &'a SmbConf,
    /// The options that the setup has set.
    pub(super) edited: Vec<&'a str>,
    pub(super) accounts: Accounts,
}

impl Original<'_> {
    /// Fails unless Samba has the same shares, options and users from the cluster's databases.
    pub(super) fn require_same(&self, samba: &SambaConfig) -> anyhow::Result<()> {
        let conf = SmbConf::read(&samba.testparm, &samba.smb_conf)?;
        if let Some(difference) = self.conf.differences(&conf, &self.edited).first() {
            bail!("Samba no longer has the same configuration: {difference} has changed");
        }
        let now = Accounts::read(samba, &conf)?;
        ensure!(now.machine == self.accounts.machine, "Samba no longer has its SID");
        match self.accounts.users.iter().find(|(name, sid)| now.users.get(*name) != Some(sid)) {
            Some((name, _)) => bail!("Samba no longer has the user {name}"),
            None => Ok(()),
        }
    }
}

/// Fails unless `smbd` runs with the shim, listens at the `public` addresses, and is known to the cluster.
pub(super) async fn require_service(
    config: &Config,
    samba: &SambaConfig,
    public: &[IpAddr],
) -> anyhow::Result<()> {
    let conf = SmbConf::read_quickly(&samba.testparm, &samba.smb_conf)?;
    let pid = running::pid_in(&conf.pid_directory);
    let smbd = pid.map_or(Ok(None), RunningSmbd::of)?.context("smbd does not run")?;
    if let Some(flaw) = Flaw::of(&smbd, &samba.run_dir) {
        bail!("{flaw}");
    }
    let listeners = listeners_of(smbd.pid).await?;
    ensure!(!listeners.is_empty(), "smbd does not listen");
    for address in public {
        let accepts =
            |ip: IpAddr| ip == *address || (ip.is_unspecified() && ip.is_ipv4() == address.is_ipv4());
        ensure!(listeners.iter().any(|listener| accepts(listener.ip())), "smbd does not listen at {address}");
    }
    // A drained node admits nobody, and a Samba of an unknown version serves without the cluster.
    let own = own_status(config).await?;
    ensure!(
        own.up || own.drain.is_some() || samba::version::installed(&samba.smbd, None).is_err(),
        "smbd has not reached the sidecar"
    );
    require_own_marks(own, &conf)
}

/// Fails until `smbd` has tried its shares, and while one has the mark of another cluster. Only `smbd` can
/// read a mark behind a VFS module, so the checks before the setup have seen only those on mounts.
fn require_own_marks(own: NodeStatus, conf: &SmbConf) -> anyhow::Result<()> {
    if !own.up || own.drain.is_some() || !conf.shares.iter().any(ShareSection::bypasses_kernel) {
        return Ok(());
    }
    let report = own.report.unwrap_or_default();
    if let Some(refusal) = report.findings.iter().find(|found| found.text.contains(REPLACES_OPTION)) {
        bail!("{}", refusal.text);
    }
    ensure!(report.proofs.iter().any(|it| it.check == Topic::Share.id()), "smbd has not tried its shares");
    Ok(())
}
