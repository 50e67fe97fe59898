//! DRBD 8.4 and 9. Only a primary can write, and it freezes its I/O when it loses its peer, until its
//! `fence-peer` handler has the cluster's consent. So dropping the connection shuts a dead primary out.

use std::collections::BTreeMap;
use std::path::Path;

use anyhow::{Context, Result, bail, ensure};
use async_trait::async_trait;
use tokio::sync::OnceCell;

use super::device::{Device, Replication, Tenure, run};

/// How the command of the `fence-peer` handler ends.
const HANDLER: &str = "holdfast volume fence-peer";

const GUIDE: &str = "see docs/operating/drbd.md";

/// The lines of `drbdsetup events2 --now`, which has one format in both versions.
#[derive(Debug)]
struct Status(Vec<(String, BTreeMap<String, String>)>);

impl Status {
    async fn of(resource: &str) -> Result<Self> {
        Ok(Self::parse(&run(&["drbdsetup", "events2", "--now", resource]).await?))
    }

    fn parse(text: &str) -> Self {
        let object = |line: &str| {
            let mut words = line.strip_prefix("exists ")?.split(' ');
            let kind = words.next()?.to_owned();
            let fields = words.filter_map(|word| word.split_once(':'));
            Some((kind, fields.map(|(name, value)| (name.to_owned(), value.to_owned())).collect()))
        };
        Self(text.lines().filter_map(object).collect())
    }

    fn values(&self, kind: &str, field: &str) -> Vec<&str> {
        let objects = self.0.iter().filter(|(of, _)| of == kind);
        // A diskless tiebreaker has no replica.
        let with_disk = objects.filter(|(_, fields)| fields.get("peer-client").is_none_or(|it| it != "yes"));
        with_disk.filter_map(|(_, fields)| Some(fields.get(field)?.as_str())).collect()
    }

    fn has(&self, kind: &str, field: &str, value: &str) -> bool {
        self.values(kind, field).contains(&value)
    }

    fn has_only(&self, kind: &str, field: &str, allowed: &[&str]) -> bool {
        let values = self.values(kind, field);
        !values.is_empty() && values.iter().all(|value| allowed.contains(value))
    }

    fn is_primary(&self) -> bool {
        self.has("resource", "role", "Primary")
    }

    /// 8.4 does not list a connection that is `StandAlone`.
    fn is_disconnected(&self) -> bool {
        self.values("connection", "connection").is_empty()
            || self.has("connection", "connection", "StandAlone")
    }

    fn replication(&self) -> Replication {
        Replication {
            here: self.has_only("device", "disk", &["UpToDate"]),
            elsewhere: self.has_only("peer-device", "peer-disk", &["UpToDate"]),
        }
    }

    fn require_both_replicas(&self) -> Result<()> {
        let Replication { here, elsewhere } = self.replication();
        let states = [self.values("device", "disk"), self.values("peer-device", "peer-disk")].concat();
        ensure!(
            here && elsewhere,
            "a DRBD replica cannot take over ({}): wait for the resync, or see `drbdadm status` and docs/operating/drbd.md",
            if states.is_empty() { "the resource is down".to_owned() } else { states.join("/") }
        );
        Ok(())
    }

    /// See [`Device::prepare`].
    fn require_usable(&self, is_current: bool) -> Result<()> {
        // A disk is only `Consistent` after a restart, and in DRBD 9 after the primary's death. DRBD then
        // does not know whether it is current, but the cluster does.
        let is_usable = match is_current {
            true => self.has_only("device", "disk", &["UpToDate", "Consistent"]),
            false => {
                let Replication { here, elsewhere } = self.replication();
                here && (elsewhere || self.is_primary())
            }
        };
        let states = self.values("device", "disk").join(", ");
        ensure!(is_usable, "its DRBD replica ({states}) may be outdated: start the other server, or {GUIDE}");
        Ok(())
    }
}

/// Returns a message if a replica of any resource could not take over. This is for DRBD that a hook or a
/// cluster manager moves.
pub(crate) async fn outdated_replica() -> Option<String> {
    // The status of `all` would leave out a resource that is down.
    let check = async {
        let resources = run(&["drbdadm", "sh-resources"]).await?;
        ensure!(!resources.trim().is_empty(), "a DRBD replica cannot take over (there is no resource)");
        for resource in resources.split_whitespace() {
            Status::of(resource).await?.require_both_replicas()?;
        }
        Ok(())
    };
    check.await.err().map(|error| error.to_string())
}

/// The values of an option in the output of `drbdadm dump` or `drbdsetup show`.
fn option<'a>(text: &'a str, name: &str) -> Vec<&'a str> {
    let value = |line: &'a str| line.trim().strip_prefix(name)?.strip_prefix([' ', '\t'])?.split(';').next();
    text.lines().filter_map(value).map(|value| value.trim().trim_matches('"')).collect()
}

/// Fails unless the settings in the kernel make a primary replicate each write, or else freeze.
fn require_safe_settings(shown: &str) -> Result<()> {
    for (name, wanted) in
        [("protocol", "C"), ("fencing", "resource-and-stonith"), ("allow-two-primaries", "no")]
    {
        let found = option(shown, name);
        // 8.4 shows no settings of a connection that is `StandAlone`.
        ensure!(
            found.iter().all(|value| *value == wanted) && (name != "fencing" || !found.is_empty()),
            "DRBD needs `{name} {wanted}`, or it can lose acknowledged writes: {GUIDE}"
        );
    }
    Ok(())
}

/// One DRBD device, such as `/dev/drbd0`.
#[derive(Debug)]
pub(super) struct Drbd {
    path: String,
    resource: OnceCell<String>,
}

impl Drbd {
    pub(super) fn new(path: &str) -> Self {
        Self { path: path.to_owned(), resource: OnceCell::new() }
    }

    async fn resource(&self) -> Result<&str> {
        let find = async || {
            for name in run(&["drbdadm", "sh-resources"]).await?.split_whitespace() {
                if run(&["drbdadm", "sh-dev", name]).await?.lines().any(|device| device == self.path) {
                    return Ok(name.to_owned());
                }
            }
            bail!("no DRBD resource in /etc/drbd.d has the device {}: {GUIDE}", self.path)
        };
        Ok(self.resource.get_or_try_init(find).await?)
    }

    async fn status(&self) -> Result<Status> {
        // Without the module, no resource is up.
        if !Path::new("/proc/drbd").exists() {
            return Ok(Status(Vec::new()));
        }
        Status::of(self.resource().await?).await
    }

    async fn administer(&self, words: &[&str]) -> Result<String> {
        run(&[&["drbdadm"], words, &[self.resource().await?]].concat()).await
    }

    /// Whether DRBD asks Holdfast before it writes without its peer.
    pub(super) async fn has_own_handler(&self) -> Result<bool> {
        let dumped = self.administer(&["dump"]).await?;
        Ok(option(&dumped, "fence-peer").last().is_some_and(|command| command.contains(HANDLER)))
    }

    pub(super) async fn require_safe_configuration(&self) -> Result<()> {
        ensure!(self.has_own_handler().await?, "DRBD's fence-peer handler is not `{HANDLER}`: {GUIDE}");
        require_safe_settings(
            &run(&["drbdsetup", "show", "--show-defaults", self.resource().await?]).await?,
        )?;
        let status = self.status().await?;
        ensure!(
            status.values("peer-device", "peer-disk").iter().filter(|it| **it != "DUnknown").count()
                <= status.values("device", "disk").len(),
            "DRBD has more than two replicas with a disk, and Holdfast moves a volume only between two"
        );
        Ok(())
    }
}

#[async_trait]
impl Device for Drbd {
    async fn bring_up(&self) -> Result<()> {
        if self.status().await?.is_disconnected() {
            run(&["modprobe", "drbd"]).await?;
            self.administer(&["adjust"]).await?;
        }
        Ok(())
    }

    async fn check(&self, _: Option<Tenure>) -> Result<Vec<String>> {
        self.status().await?.require_both_replicas()?;
        self.require_safe_configuration().await.map(|()| Vec::new())
    }

    async fn replication(&self) -> Result<Replication> {
        Ok(self.status().await?.replication())
    }

    async fn prepare(&self, is_held: bool, is_current: bool) -> Result<()> {
        let status = self.status().await?;
        status.require_usable(is_current)?;
        if !is_held {
            ensure!(!status.has("connection", "role", "Primary"), "the other server is DRBD's primary");
            return Ok(());
        }
        // An orderly disconnect would wait for the dead primary, or outdate this replica. After a forced one,
        // the state of this replica cannot change any more.
        if !status.values("connection", "connection").is_empty() {
            self.administer(&["disconnect", "--force"]).await?;
        }
        self.status().await?.require_usable(is_current)
    }

    async fn acquire(&self, _: Tenure, is_mounted: bool) -> Result<()> {
        if is_mounted || self.administer(&["primary"]).await.is_ok() {
            return Ok(());
        }
        // The last holder may have reconnected while this sidecar was restarting.
        if self.status().await?.has("connection", "role", "Primary") {
            self.administer(&["disconnect", "--force"]).await?;
        }
        self.administer(&["primary"]).await.map(drop).context("DRBD refuses to make it the primary")
    }

    async fn is_acquired(&self) -> Result<bool> {
        let status = self.status().await?;
        Ok(status.is_primary() || status.has("resource", "force-io-failures", "yes"))
    }

    async fn fail_io(&self) -> Result<()> {
        let status = self.status().await?;
        if status.values("resource", "suspended").iter().all(|it| *it == "no") {
            return Ok(());
        }
        // DRBD 9.1.7 and later can do it in one step.
        if !status.values("resource", "force-io-failures").is_empty() {
            return self.administer(&["secondary", "--force"]).await.map(drop);
        }
        // Without its disk, the replica gets no write that the other one lacks, and so no split brain.
        if !status.has_only("device", "disk", &["Diskless", "Failed"]) {
            self.administer(&["detach", "--force"]).await?;
        }
        // A disk that is only `Failed` would still get a new generation in its metadata.
        let is_detached = self.status().await?.has_only("device", "disk", &["Diskless"]);
        ensure!(is_detached, "DRBD has not detached its disk yet");
        self.administer(&["resume-io"]).await.map(drop)
    }

    async fn release(&self) -> Result<()> {
        let status = self.status().await?;
        if !status.is_primary() && !status.has("resource", "force-io-failures", "yes") {
            return Ok(());
        }
        // DRBD attaches a disk again only after a restart of the resource.
        let Replication { here, elsewhere } = status.replication();
        let has_failed_io = !status.is_primary() || !(here || elsewhere);
        self.administer(&[if has_failed_io { "down" } else { "secondary" }]).await.map(drop)
    }

    async fn require_data(&self) -> Result<()> {
        let status = self.status().await?;
        ensure!(
            status.has_only("device", "disk", &["UpToDate", "Consistent", "Outdated"]),
            "its replica holds no usable file system: see `drbdadm status`"
        );
        Ok(())
    }

    async fn force(&self) -> Result<()> {
        self.administer(&["primary", "--force"]).await.map(drop)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// DRBD 9 with a diskless tiebreaker.
    fn of_nine(disk: &str, peer_disk: &str) -> Status {
        Status::parse(&format!(
            "exists resource name:r0 role:Secondary suspended:no force-io-failures:no\n\
             exists connection name:r0 peer-node-id:1 conn-name:files1 connection:Connected role:Primary\n\
             exists device name:r0 volume:0 minor:0 disk:{disk} client:no quorum:yes\n\
             exists peer-device name:r0 conn-name:files1 volume:0 peer-disk:{peer_disk} peer-client:no\n\
             exists peer-device name:r0 conn-name:vote volume:0 peer-disk:Diskless peer-client:yes\n\
             exists -\n"
        ))
    }

    #[test]
    fn a_diskless_tiebreaker_is_no_outdated_replica() {
        assert!(of_nine("UpToDate", "UpToDate").require_both_replicas().is_ok());
        for peer_disk in ["Diskless", "Outdated", "Inconsistent", "DUnknown"] {
            let error = of_nine("UpToDate", peer_disk).require_both_replicas().unwrap_err();
            assert!(error.to_string().contains(&format!("(UpToDate/{peer_disk})")), "{error}");
        }
        assert!(Status::parse("exists -\n").require_both_replicas().is_err());
    }

    #[test]
    fn a_replica_without_its_peer_is_used_only_if_the_cluster_vouches_for_it() {
        for (disk, is_current, is_usable) in [
            ("Consistent", true, true),
            ("UpToDate", true, true),
            ("Consistent", false, false),
            ("UpToDate", false, false),
            ("Outdated", true, false),
            ("Inconsistent", true, false),
        ] {
            let found = of_nine(disk, "DUnknown").require_usable(is_current);
            assert_eq!(found.is_ok(), is_usable, "{disk} {is_current}");
        }
    }

    #[test]
    fn settings_that_can_lose_a_write_are_named() {
        let safe = "\tprotocol \tC; # default\n\tfencing \tresource-and-stonith;\n\tallow-two-primaries\tno; # default\n";
        assert!(require_safe_settings(safe).is_ok());
        for (from, to, name) in [
            ("\tC;", "\tA;", "protocol C"),
            ("resource-and-stonith", "resource-only", "fencing"),
            ("fencing", "other", "fencing"),
            ("\tno;", "\tyes;", "allow-two-primaries"),
        ] {
            assert!(require_safe_settings(&safe.replace(from, to)).unwrap_err().to_string().contains(name));
        }
    }
}
