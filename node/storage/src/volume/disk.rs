//! A disk that both file servers reach, fenced by SCSI-3 persistent reservations (SPC-4, 5.13).
//!
//! The reservation is "Write Exclusive, Registrants Only", and only the holder's key is registered. It is
//! never released, because a former holder may still have writes to deliver. A key grows with each takeover,
//! so a machine that was paused in the middle of one sees that it has been overtaken.

use std::fs::File;
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;

use anyhow::{Context, Result, bail, ensure};
use async_trait::async_trait;
use support::os;
use support::program::{self, last_lines};
use tokio::process::Command;

use super::device::{Device, Replication, Tenure, run};
use crate::PROGRAM_TIMEOUT;

const GUIDE: &str = "see docs/operating/shared-disk.md";

const REGISTRANTS_ONLY: &str = "--prout-type=5";

/// The exit codes of sg3_utils. `mpathpersist` has the same first two.
const ILLEGAL_REQUEST: i32 = 5;
const UNIT_ATTENTION: i32 = 6;
const INVALID_OPERATION: i32 = 9;
const RESERVATION_CONFLICT: i32 = 24;

/// A disk reports each event, such as a reset or a preempted key, by failing one command.
const ATTEMPTS: usize = 5;

/// The low bits of a key hold the tenure's log index, and the others a part of the cluster's id.
const TENURE_BITS: u32 = 40;

/// WRITE(10) of no blocks. A reservation refuses it like any write, but it changes nothing.
const EMPTY_WRITE: [&str; 10] = ["2a", "0", "0", "0", "0", "0", "0", "0", "0", "0"];

fn key_of(Tenure { cluster, since }: Tenure) -> u64 {
    ((cluster | 1) << TENURE_BITS) | (since & ((1 << TENURE_BITS) - 1))
}

/// Fails if one of the registered `keys` is another cluster's, or belongs to a later holder.
fn require_older(keys: &[u64], own: u64) -> Result<()> {
    let is_older = |key: &&u64| **key >> TENURE_BITS == own >> TENURE_BITS && **key <= own;
    match keys.iter().find(|key| !is_older(key)) {
        Some(key) => bail!(
            "another cluster or a later holder has registered the key {key:#x}: if no other machine uses the disk, run `holdfast volume force`"
        ),
        None => Ok(()),
    }
}

/// The keys in the output of `sg_persist`. Only a key is at the end of a line and alone there, or after
/// `Key=`.
fn keys_in(text: &str) -> Vec<u64> {
    let key =
        |line: &str| u64::from_str_radix(line.trim().trim_start_matches("Key=").strip_prefix("0x")?, 16).ok();
    text.lines().filter_map(key).collect()
}

/// Runs a program of sg3_utils. The inner error is its exit code, with its message.
async fn scsi(words: &[&str]) -> Result<Result<String, (i32, String)>> {
    for _ in 0..ATTEMPTS {
        let output = program::run(Command::new(words[0]).args(&words[1..]), "", PROGRAM_TIMEOUT).await;
        let output =
            output.map_err(anyhow::Error::msg).context(format!("cannot run {}: {GUIDE}", words[0]))?;
        match output.status.code() {
            Some(0) => return Ok(Ok(String::from_utf8_lossy(&output.stdout).into())),
            Some(UNIT_ATTENTION) => {}
            code => {
                return Ok(Err((
                    code.unwrap_or(-1),
                    format!("`{}`: {}", words.join(" "), last_lines(output)),
                )));
            }
        }
    }
    bail!("`{}` gets only unit attentions", words.join(" "))
}

/// One SCSI disk.
#[derive(Debug, PartialEq)]
pub(super) enum Lun {
    Single(String),
    /// A device of multipathd. The key has to be registered on each path, also on one that returns later.
    Multipath(String),
}

impl Lun {
    fn path(&self) -> &str {
        let (Self::Single(path) | Self::Multipath(path)) = self;
        path
    }

    async fn try_persist(&self, words: &[&str]) -> Result<Result<String, (i32, String)>> {
        let program: &[&str] = match self {
            Self::Multipath(_) if words[0] == "--out" => &["mpathpersist"],
            _ => &["sg_persist", "--no-inquiry"],
        };
        scsi(&[program, words, &[self.path()]].concat()).await
    }

    async fn persist(&self, words: &[&str]) -> Result<String> {
        self.try_persist(words).await?.map_err(|(_, why)| anyhow::Error::msg(why))
    }

    async fn keys(&self) -> Result<Vec<u64>> {
        let keys = self.persist(&["--in", "--read-keys"]).await;
        Ok(keys_in(&keys.context(format!("{} has no persistent reservations: {GUIDE}", self.path()))?))
    }

    async fn reserved_by(&self) -> Result<Option<u64>> {
        Ok(keys_in(&self.persist(&["--in", "--read-reservation"]).await?).first().copied())
    }

    async fn survives_power_loss(&self) -> Result<bool> {
        let capabilities = self.try_persist(&["--in", "--report-capabilities"]).await?;
        Ok(capabilities.is_ok_and(|text| text.contains("(PTPL_C): 1")))
    }

    async fn register(&self, key: u64) -> Result<()> {
        let key = format!("--param-sark={key:#x}");
        let mut words = vec!["--out", "--register-ignore", &key];
        words.extend(self.survives_power_loss().await?.then_some("--param-aptpl"));
        self.persist(&words).await.map(drop)
    }

    /// Removes the key `other`. Returns whether that has also aborted its pending commands.
    async fn preempt(&self, own: &str, other: u64) -> Result<bool> {
        let other = format!("--param-sark={other:#x}");
        match self.try_persist(&["--out", "--preempt-abort", own, &other, REGISTRANTS_ONLY]).await? {
            Ok(_) => Ok(true),
            // PREEMPT AND ABORT is optional.
            Err((ILLEGAL_REQUEST | INVALID_OPERATION, _)) => {
                self.persist(&["--out", "--preempt", own, &other, REGISTRANTS_ONLY]).await.map(|_| false)
            }
            Err((_, why)) => bail!(why),
        }
    }

    async fn acquire(&self, key: u64, is_mounted: bool) -> Result<()> {
        require_older(&self.keys().await?, key)?;
        self.register(key).await?;
        // Read again: this machine may have been paused before it registered.
        let mut keys = self.keys().await?;
        if let Err(error) = require_older(&keys, key) {
            self.register(0).await?;
            return Err(error);
        }
        keys.sort_unstable();
        keys.dedup();
        let own = format!("--param-rk={key:#x}");
        let mut has_aborted = false;
        for other in keys.into_iter().filter(|other| *other != key) {
            has_aborted = self.preempt(&own, other).await?;
        }
        // A reset of the logical unit aborts all commands too, and keeps the reservation. An earlier attempt
        // may have ended between the two steps, so the reset does not depend on a preempted key.
        if !has_aborted && !is_mounted {
            run(&["sg_reset", "--device", "--no-esc", self.path()]).await?;
        }
        if self.reserved_by().await?.is_none() {
            self.persist(&["--out", "--reserve", &own, REGISTRANTS_ONLY]).await?;
        }
        ensure!(self.reserved_by().await? == Some(key), "{} has not accepted the reservation", self.path());
        Ok(())
    }

    /// Fails unless the disk is the one that `holder` has reserved, and rejects this machine's writes.
    async fn require_shut_out(&self, holder: Option<u64>) -> Result<()> {
        let (disk, found) = (self.path(), self.reserved_by().await?);
        ensure!(
            found.is_some() && (holder.is_none() || found == holder),
            "the other file server has no reservation on {disk}: map the same disk to both servers, or drain that server to renew it"
        );
        match scsi(&[&["sg_raw", disk], &EMPTY_WRITE[..]].concat()).await? {
            Err((RESERVATION_CONFLICT, _)) => Ok(()),
            Ok(_) => bail!(
                "{disk} accepts this machine's writes although it has no key, so it cannot be fenced: {GUIDE}"
            ),
            Err((_, why)) => bail!(why),
        }
    }
}

/// The device of a file system on shared disks: a disk, a partition, or a logical volume of LVM.
#[derive(Debug)]
pub(super) struct SharedDisk {
    path: String,
}

/// Returns the disk in the output of `lsblk --inverse --raw --output NAME,TYPE,RO` for one device.
fn lun_in(listed: &str) -> Result<Lun> {
    for line in listed.lines() {
        match line.split(' ').collect::<Vec<_>>()[..] {
            [name, _, "1"] => bail!("{name} is read-only on this machine"),
            [name, "disk", _] => return Ok(Lun::Single(name.to_owned())),
            [name, "mpath", _] => return Ok(Lun::Multipath(name.to_owned())),
            [_, "part", _] => {}
            _ => break,
        }
    }
    bail!("Holdfast cannot reserve a disk below this kind of device ({}): {GUIDE}", listed.trim())
}

/// Without this setting, multipathd would not register the key on a path that returns, and the holder's own
/// writes would fail there.
async fn require_reservation_key_file() -> Result<()> {
    let settings = run(&["multipathd", "show", "config", "local"]).await?;
    let is_set = |line: &str| line.replace('"', "").split_whitespace().eq(["reservation_key", "file"]);
    ensure!(settings.lines().any(is_set), "multipath.conf needs `reservation_key file`: {GUIDE}");
    Ok(())
}

impl SharedDisk {
    pub(super) fn new(path: &str) -> Self {
        Self { path: path.to_owned() }
    }

    /// The volume group, if the device is a logical volume such as `/dev/files/data`.
    fn volume_group(&self) -> Option<&str> {
        let (group, volume) = self.path.strip_prefix("/dev/")?.split_once('/')?;
        (!volume.contains('/')).then_some(group)
    }

    async fn luns(&self) -> Result<Vec<Lun>> {
        // A logical volume is active only on its holder, and its group's metadata are on all of its disks.
        let devices = match self.volume_group() {
            Some(group) => run(&["vgs", "--readonly", "--noheadings", "--options", "pv_name", group]).await?,
            None => self.path.clone(),
        };
        let mut luns = Vec::new();
        for device in devices.split_whitespace() {
            let words = [
                "lsblk",
                "--inverse",
                "--raw",
                "--paths",
                "--noheadings",
                "--output",
                "NAME,TYPE,RO",
                device,
            ];
            let lun = lun_in(&run(&words).await.context(format!("this machine lacks {device}: {GUIDE}"))?)?;
            if matches!(lun, Lun::Multipath(_)) {
                require_reservation_key_file().await?;
            }
            luns.extend((!luns.contains(&lun)).then_some(lun));
        }
        ensure!(!luns.is_empty(), "this machine has no disk of {}", self.path);
        Ok(luns)
    }

    async fn activate(&self, option: &str) -> Result<()> {
        if self.volume_group().is_some() {
            run(&["lvchange", "--activate", option, &self.path]).await?;
        }
        Ok(())
    }

    /// Fails unless the disks have persistent reservations, and nobody has registered a key.
    pub(super) async fn require_unreserved(&self) -> Result<()> {
        for lun in self.luns().await? {
            ensure!(
                lun.keys().await?.is_empty(),
                "{} is reserved, so another cluster may use it: {GUIDE}",
                lun.path()
            );
        }
        Ok(())
    }

    /// Fails unless the disks reject this machine's writes. `holder` is their expected key.
    pub(super) async fn require_shut_out(&self, holder: Option<u64>) -> Result<()> {
        for lun in self.luns().await? {
            lun.require_shut_out(holder).await?;
        }
        Ok(())
    }
}

#[async_trait]
impl Device for SharedDisk {
    async fn bring_up(&self) -> Result<()> {
        Ok(())
    }

    async fn check(&self, holder: Option<Tenure>) -> Result<Vec<String>> {
        if let Some(holder) = holder {
            self.require_shut_out(Some(key_of(holder))).await?;
        }
        let mut warnings = Vec::new();
        for lun in self.luns().await? {
            if !lun.survives_power_loss().await? {
                warnings.push(format!(
                    "the shared disk forgets its reservation when its storage restarts, so a fenced server could then write again: {GUIDE}"
                ));
            }
        }
        warnings.dedup();
        Ok(warnings)
    }

    async fn replication(&self) -> Result<Replication> {
        Ok(Replication { here: true, elsewhere: true })
    }

    async fn prepare(&self, _: bool, _: bool) -> Result<()> {
        for lun in self.luns().await? {
            lun.keys().await?;
        }
        Ok(())
    }

    async fn acquire(&self, tenure: Tenure, is_mounted: bool) -> Result<()> {
        let key = key_of(tenure);
        if !is_mounted {
            self.release().await?;
        }
        for lun in self.luns().await? {
            // A new key would let an old mount write, although another machine has written since. Only the
            // mount from before `init` has no key yet.
            let keys = if is_mounted { lun.keys().await? } else { Vec::new() };
            ensure!(keys.iter().all(|it| *it == key), "it has an old mount of {}", self.path);
            if keys.is_empty() {
                lun.acquire(key, is_mounted).await?;
            }
        }
        self.activate("y").await
    }

    async fn is_acquired(&self) -> Result<bool> {
        Ok(false)
    }

    /// The disk rejects the writes by itself.
    async fn fail_io(&self) -> Result<()> {
        Ok(())
    }

    async fn release(&self) -> Result<()> {
        // A device that this machine has lost, or has not activated, is not in use.
        if !Path::new(&self.path).exists() {
            return Ok(());
        }
        // The other node may resize or move the logical volume, so this machine must forget its layout.
        if self.volume_group().is_some() {
            return self.activate("n").await;
        }
        // The file system may still be mounted in another mount namespace.
        let path = self.path.clone();
        let opened =
            os::run_detached(move || File::options().read(true).custom_flags(libc::O_EXCL).open(path));
        opened.await.map(drop).context(format!("{} is still in use on this machine", self.path))
    }

    async fn require_data(&self) -> Result<()> {
        self.prepare(true, false).await
    }

    async fn force(&self) -> Result<()> {
        self.release().await?;
        for lun in self.luns().await? {
            lun.register(1).await?;
            lun.persist(&["--out", "--clear", "--param-rk=1"]).await?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_keys_of_earlier_holders_are_preempted() {
        let key = |cluster, since| key_of(Tenure { cluster, since });
        assert!(require_older(&[key(6, 10), key(6, 20)], key(6, 20)).is_ok());
        assert!(require_older(&[key(6, 21)], key(6, 20)).is_err(), "a later holder");
        assert!(require_older(&[key(4, 10)], key(6, 20)).is_err(), "another cluster");
        assert!(require_older(&[1], key(0, 20)).is_err(), "another program");
    }

    #[test]
    fn the_generation_is_not_taken_for_a_key() {
        let keys = "  PR generation=0x4, 2 registered reservation keys follow:\n    0xa1\n    0x10000000b2\n";
        assert_eq!(keys_in(keys), [0xa1, 0x10_0000_00b2]);
        assert_eq!(
            keys_in("  PR generation=0x4, Reservation follows:\n    Key=0xa1\n    scope: LU_SCOPE\n"),
            [0xa1]
        );
        assert_eq!(keys_in("  PR generation=0x0, there is NO reservation held\n"), [0; 0]);
    }

    #[test]
    fn a_device_that_hides_its_disks_is_refused() {
        assert_eq!(lun_in("/dev/sdb1 part 0\n/dev/sdb disk 0\n").unwrap(), Lun::Single("/dev/sdb".into()));
        let paths = "/dev/mapper/a1 part 0\n/dev/mapper/a mpath 0\n/dev/sdb disk 0\n/dev/sdc disk 0\n";
        assert_eq!(lun_in(paths).unwrap(), Lun::Multipath("/dev/mapper/a".into()));
        for listed in ["/dev/md0 raid1 0\n/dev/sdb disk 0", "/dev/sdb disk 1", ""] {
            assert!(lun_in(listed).is_err(), "{listed}");
        }
    }
}
