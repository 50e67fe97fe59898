//! Carries out this node's steps of the jobs that move or synchronise a share.
//!
//! The replicated state says which step is due, and on which node. Each step can be repeated, so a restarted
//! sidecar begins it again. A step is aborted, and its hook killed, as soon as the state has left it.

use std::collections::BTreeMap;
use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use proto::pb::ops::v1::ShareReport;
use rustix::process::Signal;
use samba::LocalDatabases;
use statedb::{Command, Directory, Job, JobKind, JobStep, PlacementChange, ShareName, State, Synced};
use steering::dfs::config::DfsConfig;
use steering::public_addresses::OwnAddresses;
use support::{os, tasks};
use tokio::time::sleep;
use tokio_util::task::AbortOnDropHandle;
use tracing::{info, warn};

use super::drain::all_exit;
use super::incarnation::Incarnation;
use super::registrar::Registrar;
use crate::hooks::HookEvent;
use crate::installation::shares::Shares;
use crate::opens::orphans::databases::with_databases;

/// How often a step checks whether `smbd` has registered, or whether the share's clients have left.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// The task that carries out the steps.
pub(crate) struct Mover {
    pub(crate) registrar: Arc<Registrar>,
    pub(crate) addresses: Arc<OwnAddresses>,
    pub(crate) dfs: Option<DfsConfig>,
}

impl Mover {
    /// Never returns.
    pub(crate) async fn run(self) {
        let this = Arc::new(self);
        let replica = &this.registrar.context.replica;
        let read = |state: &State| {
            let running = state.placements().iter().filter_map(|(share, it)| Some((share, it.running()?)));
            let own = running.filter(|(_, job)| job.actor().is_some_and(|actor| actor.node == replica.id()));
            BTreeMap::from_iter(own.map(|(share, job)| (share.clone(), job.clone())))
        };
        let mut running = BTreeMap::<ShareName, (Job, AbortOnDropHandle<()>)>::new();
        loop {
            let due = replica.read(read);
            running.retain(|share, (job, _)| due.get(share) == Some(job));
            for (share, job) in &due {
                running.entry(share.clone()).or_insert_with(|| {
                    let step = Arc::clone(&this).carry_out(share.clone(), job.clone());
                    (job.clone(), AbortOnDropHandle::new(tasks::spawn("share-move", step)))
                });
            }
            replica.changed(&due, read).await;
        }
    }

    async fn carry_out(self: Arc<Self>, share: ShareName, job: Job) {
        let incarnation = loop {
            match self.registrar.running().filter(|running| Some(running.owner()) == job.actor()) {
                Some(incarnation) => break incarnation,
                None => sleep(POLL_INTERVAL).await,
            }
        };
        info!(%share, %job, "beginning a step of a share's move or synchronisation");
        let result = match job.step {
            JobStep::Prepare | JobStep::Sync => self.sync(&share, &job).await.map(Some),
            JobStep::Disconnect => self.disconnect(&incarnation, &share, &job).await.map(|()| None),
            JobStep::Release => self.run_hooks(HookEvent::Release(share.clone())).await.map(|()| None),
            JobStep::TakeOver => self.take_over(&share, &job).await.map(|()| None),
            JobStep::Ended => return,
        };
        let replica = &self.registrar.context.replica;
        let (synced, failure) = match result {
            Ok(synced) => (synced, None),
            Err(why) => {
                warn!(%share, %job, why, "a move or synchronisation has failed; the share stays where it is");
                (None, Some(format!("node {}: {why}", replica.id()).into()))
            }
        };
        let end = PlacementChange::EndStep { share, job: job.id, step: job.step, synced, failure };
        while replica.propose_until_answered(Command::ChangePlacement(Box::new(end.clone()))).await.is_none()
        {
            sleep(POLL_INTERVAL).await;
        }
    }

    async fn run_hooks(&self, event: HookEvent) -> Result<(), String> {
        self.registrar.context.hooks.try_run(&event).await
    }

    async fn sync(&self, share: &ShareName, job: &Job) -> Result<Synced, String> {
        // The host comes from this node's own configuration, and not from the leader, which may be a voter.
        let from = job.order.from.map_or(0, |from| from.node.0);
        let source = self.dfs.iter().flat_map(|dfs| &dfs.servers).find(|server| server.node == from);
        let host = source.ok_or(format!("its [samba.dfs] servers do not include node {from}"))?.host.clone();
        let directory = directory_of(&self.registrar.smbd.shares, share)?;
        let unix_ms = os::unix_ms();
        let incarnation = job.order.to.incarnation;
        let event = HookEvent::Sync { share: share.clone(), host, directory: directory.clone(), incarnation };
        // A node that is cut off does not learn that its job has failed. Its hook would go on writing to a
        // copy that another node of its site may have made the current one.
        let lease = &self.registrar.context.lease;
        let lease_runs = async |runs| {
            while lease.runs() != runs {
                sleep(POLL_INTERVAL).await;
            }
        };
        loop {
            lease_runs(true).await;
            tokio::select! {
                result = self.run_hooks(event.clone()) => break result?,
                () = lease_runs(false) => warn!(%share, "the service lease has expired; killing the sync hooks, which run again after its renewal"),
            }
        }
        Ok(Synced { unix_ms, root: identity_of(directory).await? })
    }

    /// Ends the `smbd` processes of the share's clients, as a drain does, and releases the share.
    async fn disconnect(&self, smbd: &Arc<Incarnation>, share: &ShareName, job: &Job) -> Result<(), String> {
        let replica = &self.registrar.context.replica;
        let keeps_handles = replica.read(|state| state.has_current_copy(job.order.to.node, share));
        let needs_no_opens = job.order.kind == JobKind::Move && !keeps_handles && !job.order.force;
        if needs_no_opens {
            self.require_no_opens(smbd, share).await?;
        }
        // Otherwise the clients would reconnect to this node.
        self.addresses.refresh().await;
        let rules = self.registrar.smbd.topology.drain_rules();
        loop {
            let mut clients = Vec::from_iter(smbd.gate.tree_connects().processes_in(share));
            clients.retain(|process| smbd.processes.has(*process));
            clients.truncate(rules.batch_max);
            smbd.processes.send(Signal::TERM, |process| clients.contains(&process));
            if !all_exit(smbd, clients, rules).await {
                return Err("some processes of smbd are stuck in the kernel".to_owned());
            }
            // If the release were aborted halfway, the gate would believe that it still has the share.
            let (gate, shares) = (Arc::clone(&smbd.gate), [share.clone()].into());
            _ = tasks::spawn("release-share", async move { gate.release(shares).await }).await;
            if replica.read(|state| state.serving_node(share) != Some(smbd.owner()))
                && !smbd.gate.tree_connects().has(share)
            {
                break;
            }
            sleep(POLL_INTERVAL).await;
        }
        // A client may have opened a file just before it was disconnected. It can still reclaim it here.
        if needs_no_opens { self.require_no_opens(smbd, share).await } else { Ok(()) }
    }

    /// The precheck is as old as the first synchronisation, so it is repeated here.
    async fn require_no_opens(&self, incarnation: &Incarnation, share: &ShareName) -> Result<(), String> {
        let Registrar { smbd, context, key_filter, .. } = &*self.registrar;
        let clients = incarnation.gate.tree_connects().processes_in(share);
        let mut opens = context.replica.read(|state| state.opens_in_share(share));
        if !clients.is_empty() {
            let read = with_databases(smbd, &context.replica, key_filter, LocalDatabases::non_durable_opens);
            let others = read.await.and_then(Result::ok).ok_or("it cannot list the open files")?;
            opens += context.unprotected_opens.in_use_len();
            opens += others.iter().filter(|open| open.is_of_any(&clients)).count();
        }
        if opens == 0 { Ok(()) } else { Err(Job::FILES_ARE_OPEN.to_owned()) }
    }

    async fn take_over(&self, share: &ShareName, job: &Job) -> Result<(), String> {
        let taken = async {
            self.run_hooks(HookEvent::TakeOver(share.clone(), job.order.to.incarnation)).await?;
            let directory = directory_of(&self.registrar.smbd.shares, share)?;
            let root = identity_of(directory.clone()).await?;
            match job.synced.is_none_or(|synced| synced.root == root) {
                true => Ok(()),
                false => Err(format!(
                    "{} is not the directory that the sync hooks have filled: they must mount the storage first",
                    directory.display()
                )),
            }
        };
        let taken = taken.await;
        if taken.is_err() {
            // The source needs the storage back. If this fails too, the status shows it.
            _ = self.run_hooks(HookEvent::Release(share.clone())).await;
        }
        taken
    }
}

/// The root directory of a share that can be moved.
fn directory_of(shares: &Shares, share: &ShareName) -> Result<PathBuf, String> {
    let config = shares.config();
    let section = config.shares.iter().find(|section| section.name == *share);
    let section = section.ok_or(format!("its smb.conf has no share [{share}]"))?;
    if !section.needs_protection(shares.unprotected()) {
        return Err(format!("share {share} is unprotected or unavailable there"));
    }
    if share.as_str() == samba::config::HOMES || !section.has_fixed_path() {
        return Err(format!("the path of share {share} depends on the client"));
    }
    Ok(section.path_with_name.clone())
}

/// See [`Synced::root`].
async fn identity_of(directory: PathBuf) -> Result<u64, String> {
    let read = move || directory.metadata().map_err(|error| format!("{}: {error}", directory.display()));
    let root = os::run_detached(read).await?;
    Ok(statedb::fnv_1a([root.dev(), root.ino()].map(u64::to_le_bytes).as_flattened()))
}

/// The directory of a share, with its symbolic links resolved if it exists.
fn resolved(directory: Directory) -> Directory {
    let path = std::fs::canonicalize(directory.to_string());
    path.map_or(directory, |path| Directory::new(&path.to_string_lossy()))
}

/// What this node's configuration says about moving a share. It blocks if the storage hangs.
pub(crate) fn report(shares: &Shares, dfs: Option<&DfsConfig>, share: &ShareName) -> ShareReport {
    let config = shares.config();
    let own = config.shares.iter().find(|section| section.name == *share).and_then(|it| it.fixed_directory());
    let own = own.map(resolved);
    let meets = |other: Directory| own.as_ref().is_some_and(|own| own.overlaps(&other));
    let others = config.shares.iter().filter(|section| section.name != *share && section.is_available);
    let mut overlapping = others.filter(|section| section.fixed_directory().map(resolved).is_some_and(meets));
    let overlap = overlapping.next().map(|other| format!("share {} has files of share {share}", other.name));
    let links = dfs.into_iter().flat_map(|dfs| dfs.links.iter().map(move |link| (dfs, link)));
    let links = links.filter(|(_, link)| ShareName::new(link.share()) == *share);
    let targets = links.flat_map(|(dfs, link)| dfs.servers.iter().filter(|server| link.leads_to(server)));
    ShareReport {
        directory: own.as_ref().map(ToString::to_string),
        obstacle: directory_of(shares, share).err().or(overlap),
        dfs_hosts: targets.map(|server| (server.node, server.host.clone())).collect(),
    }
}
