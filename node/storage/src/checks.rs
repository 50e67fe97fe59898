//! Checks whether the storage is set up for a safe failover. The findings go into the verdict, and tell the
//! operator what to correct.

mod schedule;

use std::collections::BTreeSet;
use std::path::Path;
use std::time::{Duration, Instant};

use health::{Check, Effect, Found, Kind, Topic};
use proto::pb::ops::v1::Finding;
use statedb::{NodeId, ShareName, State, Step, StorageState};
use support::mounts::{Mount, Mounts};
use support::os;
use tokio::time::sleep;

use self::schedule::{Circumstances, Lookup, Schedule};
use crate::config::{
    Recognised, RootsInUse, SharesOnStorage, StorageConfig, StorageKind, VolumeConfig, decisive, section,
};
use crate::driver::{OtherHost, OtherHosts};
use crate::fuse::FuseClient;
use crate::mounts::{Fault, mount_at, own_fuse_clients, seal};
use crate::objections::machine_of;
use crate::watchdog::Watchdog;
use crate::{Storage, unfenceable};

const KIND: Kind = Kind {
    topic: Topic::Fence,
    what: "the kind of storage",
    advice: "set the same kind in [storage] on all file servers, and restart the sidecars",
    is_of_shares: false,
    is_complete: true,
};

/// The pause between two checks while there is a problem, or if the storage needs no fence.
const INTERVAL: Duration = Duration::from_secs(5);
/// The pause after a check that found no problem. It is long because a check takes a second of CPU time.
const INTERVAL_OF_WORKING_FENCE: Duration = Check::Fence.interval();

/// The standby cannot mount a volume, so it proves its entry by comparing it with the holder's.
const VOLUME: Kind = Kind {
    topic: Topic::Fence,
    what: "the volume",
    advice: "copy [storage] volumes from the holdfast.toml of the active server, and restart holdfast",
    is_of_shares: false,
    is_complete: true,
};

const AWAITS_STORAGE: &str = "it admits no client until it has its storage back";

impl Storage {
    /// Returns the current findings about fences and mounts, without accessing the storage.
    pub fn findings(&self) -> Vec<Finding> {
        let replica = &self.context.replica;
        let here = self.context.replica.id();
        let members = replica.members();
        let is_leader = replica.is_leader();
        let mut findings = Vec::new();
        if self.fencer.objections.is_some()
            && self.fencer.client(here).is_some_and(|own| own.state == StorageState::Attached)
            && let Err(why) = machine_of(replica, here)
        {
            findings.push(Topic::Fence.finding(format!("no node could fence it, because {why}")));
        }
        let unrecorded = self.driver().and_then(|driver| driver.why_unrecorded());
        let unrecorded = unrecorded.map(|why| self.why_unidentified().unwrap_or_else(|| why.to_owned()));
        replica.read(|state| {
            let others = state.nodes().filter(|(id, _)| is_leader && members.get(id.0).is_some());
            findings.extend(others.filter_map(|(id, _)| about_fence_of(state, id)));
            let is_in_maintenance = state.is_drained(here) && state.step_in_force(here).is_none();
            if self.driver().is_none() || is_in_maintenance {
                return;
            }
            let about_mount = |fault: Fault| Topic::Mount.in_shares(self.shares_on(&fault.point), fault.text);
            findings.extend(self.mounts.faults().into_iter().map(about_mount));
            if let Some(why) = &unrecorded {
                findings.push(Topic::Fence.finding(format!("no node could fence it, because {why}")));
            }
            if !state.remediation_limit().allows(Step::Fence) {
                let text = "a failover would wait for `holdfast nodes confirm-fence`, because no fence starts by itself: after the maintenance, run `holdfast settings set remediation=fence`";
                findings.push(Topic::Fence.finding(text));
            }
            findings.extend(match state.storage(here).map_or(StorageState::Released, |own| own.state) {
                StorageState::Attached => None,
                StorageState::Released if !state.is_service_up(here) || state.is_drained(here) => None,
                _ => Some(Topic::StorageClient.while_joining(AWAITS_STORAGE)),
            });
        });
        findings
    }

    /// The shares that are known to have files in the mount at `point`. The set is empty if one of them has
    /// variables in its path, because its clients know it by other names.
    fn shares_on(&self, point: &str) -> BTreeSet<ShareName> {
        let known = self.shares.lock();
        let is_there =
            |found: &&Recognised| found.mount.as_ref().is_some_and(|it| it.point.as_str() == point);
        let sections = Vec::from_iter(known.iter().flatten().filter(is_there).map(|found| &found.share));
        let are_fixed = sections.iter().all(|section| section.has_fixed_path());
        sections.iter().filter(|_| are_fixed).map(|section| section.name.clone()).collect()
    }

    pub(crate) async fn check_repeatedly(&self) {
        let mut schedule = Schedule::default();
        // The findings of the driver's last complete check. They are kept when a later check fails, because a
        // failed check does not show that the problems are gone.
        let mut of_driver = Vec::new();
        loop {
            let now = self.circumstances();
            let roots = self.context.server.roots_in_use();
            if self.context.server.is_served() && schedule.needs_lookup(&now, &roots) {
                let found = self.find_shares(now.smbd, roots.clone()).await;
                schedule.note_lookup(roots);
                if schedule.needs_check(&now, &found) {
                    let pause = self.check_and_publish(&now, &found, &mut of_driver).await;
                    schedule.note_check(now, found, pause);
                }
            }
            sleep(INTERVAL / 10).await;
        }
    }

    /// Finds out which volumes the shares are on, as `smbd` sees them.
    async fn find_shares(&self, smbd: Option<u32>, in_use: RootsInUse) -> Lookup {
        let shares = self.context.server.protected_shares();
        let read = move || {
            let of_smbd = smbd.and_then(|smbd| Mounts::of_process(smbd).ok());
            let mounts = of_smbd.map_or_else(Mounts::read, Ok);
            mounts.map(|mounts| SharesOnStorage::find(&shares, &in_use, &mounts))
        };
        os::run_blocking(read).await.map_err(|error| format!("cannot read the mount table: {error}"))
    }

    /// Checks the storage, publishes the findings, and returns the pause until the next routine check.
    async fn check_and_publish(
        &self,
        now: &Circumstances,
        found: &Lookup,
        of_driver: &mut Vec<Finding>,
    ) -> Duration {
        let of_node = match found {
            Ok(found) => self.check_volumes(now, found, of_driver).await,
            Err(why) => vec![Topic::Fence.finding(why.clone())],
        };
        let findings = [of_driver.clone(), of_node].concat();
        let works = self.driver().is_some() && findings.iter().all(|found| Effect::of(found) == Effect::Note);
        let kind = self.config.as_ref().map_or("none".to_owned(), |config| config.kind.to_string());
        let mut facts = vec![KIND.facts([("", kind)])];
        if let Some(config) = &self.config
            && self.volumes.is_some()
        {
            facts.push(VOLUME.facts(config.volumes.iter().map(VolumeConfig::to_compare)));
        }
        self.context.observations.set(Check::Fence, Found { findings, facts, ..Found::default() });
        if works { INTERVAL_OF_WORKING_FENCE } else { INTERVAL }
    }

    /// Checks the volumes that the shares are on. Stores the findings of the storage driver in `of_driver`,
    /// as [`Self::check`] does. Returns all other findings.
    async fn check_volumes(
        &self,
        now: &Circumstances,
        found: &SharesOnStorage,
        of_driver: &mut Vec<Finding>,
    ) -> Vec<Finding> {
        let SharesOnStorage { recognised, volumes, automounted } = found;
        let mut others = self.check(recognised, &now.other_hosts, of_driver).await;
        others.extend(self.about_automounts(automounted).await);
        let unfenceable = self.about_volumes(volumes);
        // If a volume cannot be fenced at all, report only that. The advice in the other findings would not
        // help.
        if unfenceable.is_empty() { others } else { unfenceable }
    }

    /// Returns a finding for each of the `automounted` shares, unless a fence reboots this machine. Holdfast
    /// can neither abort nor replace the mounts of an automount map, so only a reboot ends them.
    async fn about_automounts(&self, automounted: &BTreeSet<ShareName>) -> Vec<Finding> {
        let Some(driver) = self.driver() else { return Vec::new() };
        if automounted.is_empty() || driver.reboots_this_machine().await {
            return Vec::new();
        }
        let describe = |share| {
            format!(
                "share {share} is automounted, and Holdfast cannot replace such a mount after a fence: share a mount from /etc/fstab instead, and list it in [storage] mounts"
            )
        };
        automounted.iter().map(|share| Topic::Fence.in_shares([share], describe(share))).collect()
    }

    fn about_volumes(&self, volumes: &[Mount]) -> Vec<Finding> {
        let declared = self.config.as_ref().map(|config| config.kind);
        let may_mount = unfenceable::may_mount();
        let texts = volumes.iter().filter_map(|mount| unfenceable::why(mount, declared, may_mount));
        texts.map(|text| Topic::Fence.finding(text)).collect()
    }

    fn circumstances(&self) -> Circumstances {
        let replica = &self.context.replica;
        let members = replica.members();
        let smbd = self.context.lease.main_process();
        let others = members
            .active()
            .map(|(id, _)| NodeId(id))
            .filter(|id| *id != replica.id() && self.fencer.client(*id).is_some());
        let has_watchdog = |id| replica.read(|state| state.fence_terms(id).watchdog.0 > 0);
        let host = |node| OtherHost { node, has_watchdog: has_watchdog(node) };
        let describe = |id| Some((machine_of(replica, id).ok()?.host.to_string(), host(id)));
        let other_hosts = others.filter_map(describe).collect();
        replica.read(|state| {
            let sessions = state.fence_target(replica.id()).into_iter().flat_map(|own| &own.sessions);
            Circumstances {
                other_hosts,
                smbd,
                shared_sessions: sessions.filter(|own| own.is_shared).map(|own| own.id).collect(),
            }
        })
    }

    /// Makes the directory under each mount immutable (see [`seal`]), and periodically reports other
    /// programs that use the mounts. Runs forever, unless the storage needs no fence.
    pub(crate) async fn watch_mount_points(&self) {
        let mut unsealed = self.mounts.points.clone();
        while self.driver().is_some() {
            self.context.observations.expect(Check::MountUsers, Instant::now());
            let mut texts = Vec::new();
            for point in std::mem::take(&mut unsealed) {
                // Seal a directory only after seeing the storage mounted on it. Otherwise a typo in the
                // configuration could make the wrong directory immutable.
                let is_mounted = matches!(mount_at(&point).await, Ok(Some(mount)) if !mount.is_local_disk());
                if is_mounted {
                    let Err(error) = seal(&point).await else { continue };
                    texts.push(format!(
                        "programs could write to {point} while the storage is not mounted, because that directory cannot be made immutable: {error:#}"
                    ));
                }
                unsealed.push(point);
            }
            texts.extend(self.about_bystanders());
            texts.extend(self.about_dependent_mounts().await);
            let findings = texts.into_iter().map(|text| Topic::MountUsers.finding(text));
            let findings =
                Vec::from_iter(findings.chain(self.about_endless_wait().map(|it| Topic::Fence.finding(it))));
            self.context.observations.set(Check::MountUsers, findings);
            sleep(Check::MountUsers.interval()).await;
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

    /// Checks the shares and mounts of this node, and returns the findings. The driver's own findings are
    /// stored in `of_driver`, which is left unchanged if the driver's check fails.
    async fn check(
        &self,
        shares: &[Recognised],
        others: &OtherHosts,
        of_driver: &mut Vec<Finding>,
    ) -> Vec<Finding> {
        let Some(config) = &self.config else { return Vec::from_iter(undeclared(shares)) };
        // If the kind of storage was not recognised for any share this time, keep the previous list in
        // `self.shares`. The mounts may exist only in `smbd`'s mount namespace, and we cannot see that
        // namespace while `smbd` is stopped.
        if !shares.is_empty() {
            *self.shares.lock() = Some(shares.to_vec());
            // This leaves a note for the next sidecar. `about_way_back` reports such a mount.
            _ = self.require_all_mounts_listed();
        }
        let mut findings = Vec::new();
        if config.kind.needs_fence() {
            let own = os::run_blocking(Mounts::read).await.unwrap_or_default();
            findings.extend(shares.iter().filter_map(|share| about_way_back(config, share, &own)));
            findings.dedup();
        }
        let mut texts: Vec<_> = shares.iter().filter_map(|share| about_share(config, share)).collect();
        // A share with a mount for each user would otherwise get the same finding for each of them.
        texts.dedup();
        let points =
            shares.iter().filter_map(|share| Some((share.kind, share.mount.as_ref()?.point.as_str())));
        for (kind, point) in BTreeSet::from_iter(points) {
            texts.extend(about_caches(kind, point).await);
        }
        if config.kind == StorageKind::Drbd && self.volumes.is_none() {
            texts.extend(crate::volume::drbd::outdated_replica().await);
        }
        if let Some(driver) = self.driver() {
            let own = self.fencer.client(self.context.replica.id());
            texts.extend(driver.check_host_name(own.as_ref(), others));
            texts.extend(self.watchdog.as_ref().and_then(Watchdog::problem));
            let shares: Vec<_> = shares.iter().filter(|share| share.kind == config.kind).cloned().collect();
            match driver.check(&shares, others).await {
                Ok(found) => *of_driver = found,
                Err(error) => texts
                    .push(format!("it cannot fence other nodes: {error:#}; see docs/operating/storage.md")),
            }
        }
        texts.into_iter().map(|text| Topic::Fence.finding(text)).chain(findings).collect()
    }
}

fn about_fence_of(state: &State, node: NodeId) -> Option<Finding> {
    (state.storage(node)?.state == StorageState::Unfenced).then(|| {
        Topic::Fence.finding(format!(
            "the storage fence of node {node} has failed, so its old writes can overwrite newer data: see `holdfast events`, or switch it off and run `holdfast nodes confirm-fence {node}`"
        ))
    })
}

fn undeclared(shares: &[Recognised]) -> Option<Finding> {
    let Recognised { share, kind, .. } = decisive(shares)?;
    let (topic, harm) = kind.harm_if_undeclared();
    let lines = section(*kind, shares).join("`, `");
    let name = &share.name;
    Some(topic.finding(format!(
        "the storage of share {name} {harm}: add the lines `{lines}` to holdfast.toml, and restart holdfast"
    )))
}

fn about_share(config: &StorageConfig, found: &Recognised) -> Option<String> {
    let Recognised { share, kind, .. } = found;
    let name = &share.name;
    if kind.needs_fence() && *kind != config.kind && !config.kind.covers_any_file_system() {
        return Some(format!("share {name} is not on {}: set kind = \"{kind}\" in [storage]", config.kind));
    }
    found.unstable_file_ids()
}

/// Returns a finding if this sidecar could not replace a share's mount after a fence. `own` is the sidecar's
/// mount table, which may differ from that of `smbd`.
fn about_way_back(config: &StorageConfig, found: &Recognised, own: &Mounts) -> Option<Finding> {
    // `Storage::about_automounts` reports the mounts of automount maps.
    let mount = found.mount.as_ref().filter(|_| found.kind.needs_fence() && !found.is_from_automount_map)?;
    let point = mount.point.as_str();
    if own.at(point.as_ref()).is_none_or(|own| own.device != mount.device) {
        let text = format!(
            "only smbd sees the mount at {point}, so the start of smbd has to replace it after a fence"
        );
        return Some(Topic::Advice.finding(text));
    }
    let text = if mount.root.as_str() != "/" {
        format!("the bind mount {point} would stay dead after a fence: share its source instead")
    } else if !config.mounts.iter().any(|known| Path::new(known) == Path::new(point)) {
        format!(
            "share {} would be unusable after a fence: add {point:?} to [storage] mounts in holdfast.toml, and restart holdfast",
            found.share.name
        )
    } else {
        return None;
    };
    Some(Topic::Fence.finding(text))
}

/// Reports a FUSE mount that lacks the options which disable kernel caching. The options do not appear in the
/// mount table, so they are read from the command line of the FUSE process.
async fn about_caches(kind: StorageKind, point: &str) -> Option<String> {
    let needed = kind.fuse_options_against_caching()?;
    let has_all = |client: &FuseClient| {
        needed
            .split(',')
            .all(|option| client.words.contains(&format!("--{}", option.trim_start_matches("ceph."))))
    };
    // An earlier mount keeps its process for as long as another mount namespace has it.
    let newest = own_fuse_clients(point).await.ok()?.into_iter().max_by_key(|client| client.started_at);
    newest.filter(|client| !has_all(client)).map(|_| {
        format!("the kernel can show old states of files in {point}: add {needed} to its options in /etc/fstab, and mount it again")
    })
}
