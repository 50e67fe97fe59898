//! What the storage contributes to the verdict. Each finding says what corrects it.

use std::collections::BTreeSet;
use std::path::Path;
use std::time::{Duration, Instant};

use proto::pb::ops::v1::{Cost, Finding};
use statedb::{NodeId, State, Step, StorageState};
use support::health_warning::{Kind, Topic, finding};
use support::mounts::{Mount, Mounts};
use support::os;
use support::program::stdout_of;
use support::survey::Found;
use tokio::time::sleep;

use crate::config::{Recognised, StorageConfig, StorageKind, decisive, recognise, section, volumes};
use crate::driver::Driver;
use crate::fuse::{FuseClient, fuse_clients};
use crate::mounts::{mount_at, seal};
use crate::objections::machine_of;
use crate::own_client::is_active;
use crate::{PROGRAM_TIMEOUT, Storage, bystanders, host_name, unfenceable};

const KIND: Kind = Kind {
    topic: Topic::Fence,
    what: "the kind of storage",
    advice: "set the same kind in [storage] on all file servers, and restart the sidecars",
    cost: Cost::Protection,
    is_complete: true,
};

/// The pause after a check. It is long if the fence works, because its programs take a second of CPU time.
const INTERVAL: Duration = Duration::from_secs(5);
const INTERVAL_OF_WORKING_FENCE: Duration = Duration::from_secs(60);

/// How often all processes are searched for users of the mounts.
const BYSTANDERS_INTERVAL: Duration = Duration::from_secs(15);

/// What a check depends on. If it changes, the check is repeated at once.
#[derive(PartialEq)]
struct Checked {
    other_hosts: Vec<String>,
    smbd: Option<u32>,
    /// The ids of this node's sessions that outlive `smbd`.
    shared_sessions: BTreeSet<u64>,
}

impl Storage {
    /// The findings about the fences and the mounts at this moment.
    pub fn findings(&self) -> Vec<Finding> {
        let (replica, here) = (&self.context.replica, self.context.replica.id());
        let members = replica.members();
        let is_leader = replica.is_leader();
        let is_unchecked = self.config.is_some() && !self.context.survey.has(Topic::Fence);
        let mut findings = Vec::from_iter(
            is_unchecked
                .then(|| Topic::Unverified.finding(Cost::Protection, "its storage is not checked yet")),
        );
        if self.fencer.objections.is_some()
            && self.fencer.client(here).is_some_and(|own| own.state == StorageState::Attached)
            && let Err(why) = machine_of(replica, here)
        {
            findings.push(finding(Cost::Protection, format!("no node could fence it, because {why}")));
        }
        let unidentified = self.why_unidentified();
        replica.read(|state| {
            let others = state.nodes().filter(|(id, _)| is_leader && members.get(id.0).is_some());
            findings.extend(others.filter_map(|(id, _)| about_fence_of(state, id)));
            let is_in_maintenance = state.is_drained(here) && state.step_in_force(here).is_none();
            if self.fencer.driver.is_none() || !state.protects() || is_in_maintenance {
                return;
            }
            findings
                .extend(self.mounts.fault().map(|fault| Topic::Mount.finding(Cost::Protection, fault.text)));
            if self.context.orders_writes && state.is_service_up(here) && !state.fence_terms(here).is_identified {
                let why = unidentified.as_deref().unwrap_or(match state.has_remediation() {
                    true => "smbd has not reported a session with CephFS yet (after an upgrade, restart it)",
                    false => "its sessions with CephFS are recorded only when all nodes are upgraded",
                });
                findings.push(finding(Cost::Protection, format!("no node could fence it, because {why}")));
            }
            if !state.remediation_limit().allows(Step::Fence) {
                let text = "a failover would wait for `holdfast nodes confirm-fence`, because no fence starts by itself: after the maintenance, run `holdfast settings set remediation=fence`";
                findings.push(Topic::Remediation.finding(Cost::Protection, text));
            }
            findings.extend(match state.storage(here).map_or(StorageState::Released, |own| own.state) {
                _ if !is_active(state) => {
                    Some(finding(Cost::Protection, "no storage is fenced until all nodes are upgraded"))
                }
                StorageState::Attached => None,
                StorageState::Released if !state.is_service_up(here) || state.is_drained(here) => None,
                _ => Some(
                    Topic::StorageClient
                        .finding(Cost::Service, "it admits no client until it has its storage back"),
                ),
            });
        });
        findings
    }

    pub(crate) async fn check_repeatedly(&self) {
        let (mut checked, mut due_at) = (None, Instant::now());
        // What the last complete check of the driver has found. A check that fails does not refute that.
        let mut of_driver = Vec::new();
        loop {
            let now = self.circumstances();
            if let Some(service) = self.service.get()
                && (Instant::now() >= due_at || checked.as_ref() != Some(&now))
            {
                let shares = service.protected_shares();
                let smbd = now.smbd;
                let read = move || {
                    let of_smbd = smbd.and_then(|smbd| Mounts::of_process(smbd).ok());
                    of_smbd.map_or_else(Mounts::read, Ok).map(|mounts| {
                        let recognised = recognise(&shares, &mounts);
                        (volumes(&shares, &recognised, &mounts), recognised)
                    })
                };
                let of_node = match os::run_blocking(read).await {
                    Ok((volumes, shares)) => {
                        let others = self.check(&shares, &now.other_hosts, &mut of_driver).await;
                        let unfenceable = self.about_volumes(&volumes);
                        // The advice of the other findings would not help with such a volume.
                        if unfenceable.is_empty() { others } else { unfenceable }
                    }
                    Err(error) => {
                        vec![finding(Cost::Protection, format!("cannot read the mount table: {error}"))]
                    }
                };
                let findings = [of_driver.clone(), of_node].concat();
                let works = self.fencer.driver.is_some()
                    && findings.iter().all(|found| found.cost() == Cost::Nothing);
                due_at = Instant::now() + if works { INTERVAL_OF_WORKING_FENCE } else { INTERVAL };
                let kind = self.config.as_ref().map_or("none".to_owned(), |config| config.kind.to_string());
                self.context.survey.set(
                    Topic::Fence,
                    Found { findings, facts: vec![KIND.facts([("", kind)])], ..Found::default() },
                );
                checked = Some(now);
            }
            sleep(INTERVAL / 10).await;
        }
    }

    fn about_volumes(&self, volumes: &[Mount]) -> Vec<Finding> {
        let declared = self.config.as_ref().map(|config| config.kind);
        let may_mount = unfenceable::may_mount();
        let texts = volumes.iter().filter_map(|mount| unfenceable::why(mount, declared, may_mount));
        texts.map(|text| finding(Cost::Protection, text)).collect()
    }

    fn circumstances(&self) -> Checked {
        let replica = &self.context.replica;
        let members = replica.members();
        let smbd = self.context.lease.main_process();
        let others = members
            .active()
            .map(|(id, _)| NodeId(id))
            .filter(|id| *id != replica.id() && self.fencer.client(*id).is_some());
        let other_hosts =
            others.filter_map(|id| Some(machine_of(replica, id).ok()?.host.to_string())).collect();
        replica.read(|state| {
            let sessions = state.fence_target(replica.id()).into_iter().flat_map(|own| &own.sessions);
            Checked {
                other_hosts,
                smbd,
                shared_sessions: sessions.filter(|own| own.is_shared).map(|own| own.id).collect(),
            }
        })
    }

    /// Seals each mount point once, and keeps looking for other programs on the mounts. Never returns.
    pub(crate) async fn watch_mount_points(&self) {
        let mut unsealed = self.mounts.points.clone();
        while self.fencer.driver.is_some() {
            let mut texts = Vec::new();
            let may_seal = self.context.replica.read(is_active);
            for point in std::mem::take(&mut unsealed) {
                // Only the mounted storage proves that this directory is meant.
                let is_mounted = matches!(mount_at(&point).await, Ok(Some(mount)) if !mount.is_local_disk());
                if may_seal && is_mounted {
                    let Err(error) = seal(&point).await else { continue };
                    texts.push(format!(
                        "programs could write to {point} while the storage is not mounted, because that directory cannot be made immutable: {error:#}"
                    ));
                }
                unsealed.push(point);
            }
            texts.extend(self.about_bystanders().await);
            texts.extend(self.about_dependent_mounts().await);
            let findings = texts.into_iter().map(|text| finding(Cost::Attention, text)).collect();
            self.context.survey.set(Topic::MountUsers, Found { findings, ..Found::default() });
            sleep(BYSTANDERS_INTERVAL).await;
        }
    }

    async fn about_dependent_mounts(&self) -> Option<String> {
        let table = os::run_blocking(Mounts::read).await.ok()?;
        let points = &self.mounts.points;
        let declared = points.iter().filter_map(|point| table.at(point.as_ref()));
        declared.filter(|mount| !mount.is_local_disk()).find_map(|mount| {
            let other = table.depending_on(mount).find(|other| !points.contains(&other.point.to_string()))?;
            Some(format!(
                "the mount at {} depends on {}, and would not come back after a fence: mount it independently, see docs/operating/storage.md",
                other.point, mount.point
            ))
        })
    }

    /// An agent ends all programs of the machine, whichever mounts they use.
    async fn about_bystanders(&self) -> Vec<String> {
        let mut mounts =
            Vec::from_iter(self.shares.lock().iter().flatten().filter_map(|found| found.mount.clone()));
        mounts.sort_by_key(|mount| mount.device);
        mounts.dedup_by_key(|mount| mount.device);
        if mounts.is_empty() || matches!(self.fencer.driver, Some(Driver::Agents(_))) {
            return Vec::new();
        }
        let describe = |(point, names): (String, BTreeSet<String>)| {
            let names =
                Vec::from_iter(names.iter().take(5).map(|name| name.escape_debug().to_string())).join(", ");
            format!(
                "other programs use {point} ({names}), and a fence would discard their unsynced writes: give Samba a mount of its own, see docs/operating/storage.md"
            )
        };
        os::run_detached(move || bystanders::of(&mounts)).await.into_iter().map(describe).collect()
    }

    /// Returns the findings about this node. Replaces `of_driver` only if the driver's check is complete.
    async fn check(
        &self,
        shares: &[Recognised],
        others: &[String],
        of_driver: &mut Vec<Finding>,
    ) -> Vec<Finding> {
        let Some(config) = &self.config else { return Vec::from_iter(undeclared(shares)) };
        // Without `smbd`, its own mounts are invisible.
        if !shares.is_empty() {
            *self.shares.lock() = Some(shares.to_vec());
        }
        let mut findings = Vec::new();
        if config.kind.needs_fence() {
            let own = os::run_blocking(Mounts::read).await.unwrap_or_default();
            findings.extend(shares.iter().filter_map(|share| about_way_back(config, share, &own)));
            findings.dedup();
        }
        let mut texts: Vec<_> = shares.iter().filter_map(|share| about_share(config, share)).collect();
        let points = shares.iter().filter_map(|it| Some((it.kind, it.mount.as_ref()?.point.as_str())));
        for (kind, point) in BTreeSet::from_iter(points) {
            texts.extend(about_caches(kind, point).await);
        }
        if config.kind == StorageKind::Drbd {
            texts.extend(about_drbd(stdout_of(&["drbdadm", "dstate", "all"], "", PROGRAM_TIMEOUT).await));
        }
        if let Some(Driver::Agents(_)) = &self.fencer.driver {
            let (host, own) = (host_name(), self.fencer.client(self.context.replica.id()));
            if others.contains(&host) {
                texts.push(format!(
                    "another node has the host name {host}, so neither can be fenced: rename one"
                ));
            }
            if own.is_some_and(|own| own.state == StorageState::Attached && *own.host != host) {
                texts.push("its host name has changed, so it cannot be fenced: reboot it".to_owned());
            }
        }
        if let Some(driver) = &self.fencer.driver {
            let shares: Vec<_> = shares.iter().filter(|share| share.kind == config.kind).cloned().collect();
            match driver.check(&shares, others).await {
                Ok(found) => *of_driver = found,
                Err(error) => texts
                    .push(format!("it cannot fence other nodes: {error:#}; see docs/operating/storage.md")),
            }
        }
        texts.into_iter().map(|text| finding(Cost::Protection, text)).chain(findings).collect()
    }
}

fn about_fence_of(state: &State, node: NodeId) -> Option<Finding> {
    let what = match state.storage(node)?.state {
        StorageState::Fencing => format!("the clients of node {node} wait for its storage fence"),
        StorageState::Unfenced => {
            format!("the storage fence of node {node} has failed, so its old writes can overwrite newer data")
        }
        _ => return None,
    };
    let text = format!(
        "{what}: see `holdfast events`, or switch it off and run `holdfast nodes confirm-fence {node}`"
    );
    Some(finding(Cost::Protection, text))
}

fn undeclared(shares: &[Recognised]) -> Option<Finding> {
    let Recognised { share, kind, .. } = decisive(shares)?;
    let (cost, harm) = match kind {
        StorageKind::SelfFencing => (Cost::Nothing, "is not declared"),
        StorageKind::Drbd => (Cost::Attention, "is not checked"),
        _ => (Cost::Protection, "has no fence, so a dead node's late write can overwrite newer data"),
    };
    let lines = section(*kind, shares).join("`, `");
    let name = &share.name;
    Some(finding(
        cost,
        format!(
            "the storage of share {name} {harm}: add the lines `{lines}` to holdfast.toml, and restart holdfast"
        ),
    ))
}

fn about_share(config: &StorageConfig, Recognised { share, kind, mount }: &Recognised) -> Option<String> {
    let name = &share.name;
    let fits_all = matches!(config.kind, StorageKind::FenceAgent | StorageKind::SelfFencing);
    if kind.needs_fence() && *kind != config.kind && !fits_all {
        return Some(format!("share {name} is not on {}: set kind = \"{kind}\" in [storage]", config.kind));
    }
    mount.as_ref().filter(|_| kind.needs_fence())?;
    // With `fileid`, the ids on GlusterFS depend on the server that the mount names.
    let module = if *kind == StorageKind::Glusterfs { "glusterfs_fuse" } else { "fileid" };
    (!share.has_module(module)).then(|| {
        format!("the file ids of share {name} change with each mount: add {module} to its \"vfs objects\"")
    })
}

/// Whether this sidecar, which has the mounts `own`, could replace a share's mount after a fence.
fn about_way_back(config: &StorageConfig, found: &Recognised, own: &Mounts) -> Option<Finding> {
    let mount = found.mount.as_ref().filter(|_| found.kind.needs_fence())?;
    let point = mount.point.as_str();
    if own.at(point.as_ref()).is_none_or(|own| own.device != mount.device) {
        let text = format!(
            "only smbd sees the mount at {point}, so the start of smbd has to replace it after a fence"
        );
        return Some(finding(Cost::Nothing, text));
    }
    let text = if mount.root.as_str() != "/" {
        format!("the bind mount {point} would stay dead after a fence: share its source instead")
    } else if !config.mounts.iter().any(|known| Path::new(known) == Path::new(point)) {
        format!(
            "share {} would be unusable after a fence: add {point:?} to [storage] mounts",
            found.share.name
        )
    } else {
        return None;
    };
    Some(finding(Cost::Protection, text))
}

/// Only the command line of a FUSE client shows these options.
async fn about_caches(kind: StorageKind, point: &str) -> Option<String> {
    let needed = match kind {
        StorageKind::Cephfs => "ceph.fuse_disable_pagecache=true",
        StorageKind::Glusterfs => "attribute-timeout=0,entry-timeout=0",
        _ => return None,
    };
    let has_all = |client: &FuseClient| {
        needed
            .split(',')
            .all(|option| client.words.contains(&format!("--{}", option.trim_start_matches("ceph."))))
    };
    (!fuse_clients(point).await.iter().all(has_all)).then(|| {
        format!("the kernel can show old states of files in {point}: add {needed} to its options in /etc/fstab, and mount it again")
    })
}

/// `states` has a line `LOCAL/PEER` for each device.
fn about_drbd(states: anyhow::Result<String>) -> Option<String> {
    let states = states.unwrap_or_else(|error| error.to_string());
    let is_current =
        |line: &str| line.contains('/') && line.split('/').all(|state| state.trim() == "UpToDate");
    let wrong = states.trim().split('\n').find(|line| !is_current(line))?;
    Some(format!(
        "a DRBD replica cannot take over ({wrong}): run `drbdadm adjust all` on all file servers, and wait for the resync"
    ))
}
