//! Runs the real sidecar code for one node. This module also implements the three interfaces through which
//! that code accesses the simulated [`World`](super::World).

use std::ffi::CString;
use std::sync::{Arc, RwLock};
use std::time::Duration;
use std::{fs, io};

use cluster::config::{Peer, Profile};
use cluster::consensus::{Answer, Consensus};
use cluster::events::{EventRing, Subscription};
use cluster::history::ReplicatedHistory;
use cluster::members::Members;
use cluster::raft::{AppliedEntry, PeerRequests, ProposeError, SilentPeers, StateChange};
use cluster::replica::Replica;
use cluster::service_lease::LeaseInstant;
use cluster::settings::CurrentTimeouts;
use futures::future::{BoxFuture, ready};
use rustix::process::Signal;
use samba::databases::{RecordStore, Table};
use samba::placing::{Decide, Edit};
use samba::records::ServerId;
use samba::tdb::RawRecord;
use samba::{Layout, LibtdbError, LocalDatabases, Location, StoreError};
use shim_protocol::{Database, PageReader, RecordKey};
use statedb::{Command, Limits, LogId, NodeId, State};
use steering::public_addresses::{ClusterAddresses, KnownAddresses, OwnAddresses};
use storage::fencer::{Fence, Fencer};
use support::mounts::MountTable;
use tokio::runtime::{Builder, Runtime};
use tokio::sync::{broadcast, oneshot, watch};
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

use super::world::{Entry, Incoming, Proposal, TICK_MS, below, world};
use crate::installation::SmbdSetup;
use crate::installation::host::{Host, Process, TreeConnectRecord};
use crate::installation::shares::Shares;
use crate::lifecycle::drain::Drainer;
use crate::lifecycle::registrar::Registrar;
use crate::process::connection::SmbdConnection;
use crate::service::{self, Context};

const TICK: Duration = Duration::from_millis(TICK_MS);

/// A running sidecar. Dropping it kills it.
pub(super) struct Sidecar {
    runtime: Runtime,
    log: Arc<Log>,
    registrar: Arc<Registrar>,
}

impl Sidecar {
    /// Starts a sidecar with the same steps that `SmbService` takes.
    pub(super) fn start(node: u64, smb_conf: &samba::config::SambaConfig) -> Self {
        let runtime =
            Builder::new_current_thread().enable_all().start_paused(true).build().expect("a runtime");
        let _entered = runtime.enter();
        let log = Arc::new(Log {
            node,
            state: RwLock::new(State::new(Limits::DEFAULT)),
            timeouts: CurrentTimeouts::of_file(statedb::Timing::from(Profile::Fast.timing())),
            applied: watch::Sender::default(),
            changes: broadcast::Sender::new(1024),
        });
        log.catch_up();
        let (dir, lease) = world(|world| {
            let main = world.machine(node).main;
            let lives = world.processes.contains_key(&main);
            let machine = world.machine(node);
            if !(lives && machine.lease.runs() && machine.lease.main_process() == Some(main)) {
                std::mem::take(&mut machine.lease).unbind();
            }
            (machine.dir.clone(), Arc::clone(&machine.lease))
        });
        fs::create_dir_all(&dir).and_then(|()| shim_protocol::make_private_dir(&dir)).expect("a directory");
        let replica = Replica::of(&log);
        let context = Context::new(
            replica.clone(),
            Arc::clone(&lease),
            Arc::default(),
            Arc::default(),
            dir.join("hooks"),
            &dir,
        );
        let context = Context { fences_storage: true, ..context };
        let config =
            serde_json::from_value(serde_json::json!({ "run_dir": dir, "smb_conf": "" })).expect("valid");
        let shares = Arc::new(Shares::new(&config, smb_conf.clone(), Arc::clone(&context.observations)));
        let smbd = Arc::new(SmbdSetup::new(&config, shares, Box::leak(Box::new(Machine(node)))));
        let key_filter = Arc::new(service::open_page(&dir, &context).expect("a page"));
        replica.read(|state| key_filter.follow_deletions(state));
        replica.read(|state| key_filter.begin_with(state.opens().map(|open| &open.description)));
        let page = CString::new(dir.join(shim_protocol::PAGE_FILE).display().to_string()).expect("a path");
        world(|world| world.machine(node).page = PageReader::open(&page).ok());
        let mounts = MountTable::empty(tempfile::tempfile().expect("a file"));
        tokio::spawn(context.clone().report_waiting_clients());
        let (registrar, reconciler) = Registrar::new(context, smbd, key_filter, mounts);
        let registrar = Arc::new(registrar);
        let never = CancellationToken::new;
        let list =
            Arc::new(ClusterAddresses::new(KnownAddresses::default(), true, replica.clone(), Arc::default()));
        let addresses = Arc::new(OwnAddresses::new(list, true, replica.clone(), lease));
        let fencer = Fencer {
            replica,
            driver: Some(Machine(node)),
            objections: None,
            spares_after_outage: None,
            timeout: Duration::from_secs(6),
        };
        tokio::spawn(reconciler.run(never()));
        tokio::spawn(Arc::clone(&registrar).end_unclaimed_lease());
        tokio::spawn(Drainer::new(Arc::clone(&registrar), addresses, Arc::default()).run(never()));
        tokio::spawn(async move { fencer.fence_others(|| false).await });
        Self { runtime, log, registrar }
    }

    pub(super) fn tick(&mut self) {
        let _node = tracing::info_span!("of", node = self.log.node).entered();
        if self.log.has_quorum() {
            self.heartbeat();
        }
        for Incoming { stream, pid } in
            world(|world| std::mem::take(&mut world.machine(self.log.node).backlog))
        {
            let registrar = Arc::clone(&self.registrar);
            self.runtime.spawn(async move {
                let mut connection = SmbdConnection::new(stream.try_into()?, pid)?;
                let hello = connection.hello().await?;
                service::protect(&registrar, &mut connection, hello, None).await
            });
        }
        self.runtime.block_on(async {
            // Let the tasks read their sockets before the simulated clock advances.
            tokio::task::yield_now().await;
            sleep(TICK).await;
        });
    }

    fn heartbeat(&self) {
        let Context { lease, crashes, .. } = &self.registrar.context;
        let node = self.log.node;
        // While faults are enabled, sometimes skip applying new log entries. This models a real follower,
        // which may get the response to a proposal before it has applied the entry.
        let lags = world(|world| world.now_ms < world.machine(node).lags_until_ms);
        if !lags && (!world(|world| world.has_faults) || below(2) == 0) {
            self.log.catch_up();
        }
        crashes.send_if_modified(|crashes| {
            std::mem::replace(&mut crashes.released, crashes.reported) < crashes.reported
        });
        world(|world| world.machine(node).heard_at_ms = world.now_ms);
        let Some(owner) = *lease.owner().borrow() else { return };
        if world(|world| world.state.is_up(owner)) {
            world(|world| world.machine(node).renewed_at_ms = world.now_ms);
            lease.extend(
                owner,
                LeaseInstant::now(),
                Duration::ZERO,
                self.log.timeouts.now().self_fence_after(),
            );
        } else {
            self.registrar.end_incarnation(owner);
        }
    }
}

/// A node's replica of the log.
#[derive(Debug)]
struct Log {
    node: u64,
    state: RwLock<State>,
    timeouts: CurrentTimeouts,
    applied: watch::Sender<Option<LogId>>,
    changes: broadcast::Sender<Arc<StateChange>>,
}

impl Log {
    fn catch_up(&self) {
        let mut state = self.state.write().expect("no entry has panicked");
        let next = state.applied().map_or(0, |applied| applied.index + 1);
        let new = world(|world| world.log[next as usize..].to_vec()).into_iter().zip(next..);
        let apply = |(Entry { at, command }, index)| {
            AppliedEntry::apply(&mut state, LogId { term: 1, index }, at, command)
        };
        let entries = Vec::from_iter(new.map(apply));
        if !entries.is_empty() {
            self.timeouts.adopt(state.settings().expect("they are the first entry"));
            let upto = state.applied();
            let changes = state.take_changes();
            drop(self.changes.send(Arc::new(StateChange::Applied { upto, entries, changes })));
            self.applied.send_replace(upto);
        }
    }
}

impl Consensus for Log {
    fn id(&self) -> NodeId {
        NodeId(self.node)
    }

    fn slot(&self) -> Option<u8> {
        self.node.try_into().ok()
    }

    fn with_state(&self, read: &mut dyn FnMut(&State)) {
        read(&self.state.read().expect("no entry has panicked"));
    }

    fn history(&self) -> ReplicatedHistory {
        ReplicatedHistory::default()
    }

    fn timeouts(&self) -> &CurrentTimeouts {
        &self.timeouts
    }

    fn is_leader(&self) -> bool {
        false
    }

    fn has_quorum(&self) -> bool {
        world(|world| !world.machine(self.node).is_cut_off)
    }

    fn is_reachable(&self, node: NodeId) -> bool {
        world(|world| world.machine(node.0).heard_at_ms + 10 * TICK_MS > world.now_ms)
    }

    fn runs_service(&self, node: NodeId) -> bool {
        let mut is_up = false;
        self.with_state(&mut |state| is_up = state.is_service_up(node));
        is_up && self.is_reachable(node)
    }

    fn has_space_for_opens(&self) -> bool {
        true
    }

    fn applied(&self) -> watch::Receiver<Option<LogId>> {
        self.applied.subscribe()
    }

    fn state_changes(&self) -> broadcast::Receiver<Arc<StateChange>> {
        self.changes.subscribe()
    }

    /// Sends a command to the simulated leader. While faults are enabled, proposals can overtake each other,
    /// and some responses are lost.
    fn propose(&self, command: Command) -> BoxFuture<'_, Answer> {
        let (sender, answer) = oneshot::channel();
        if self.has_quorum() {
            world(|world| {
                let extra_ms = std::mem::take(&mut world.machine(self.node).next_commit_delay_ms);
                let commits_at_ms = world.now_ms + world.delay_ms() + extra_ms;
                world.proposals.push(Proposal { commits_at_ms, command, answer: sender });
            });
        }
        let is_lost = world(|world| world.has_faults) && below(30) == 0;
        Box::pin(async move {
            answer.await.ok().filter(|_| self.has_quorum() && !is_lost).ok_or(ProposeError::Unknown)
        })
    }

    fn propose_until<'a>(
        &'a self,
        command: &'a (dyn Fn() -> Command + Sync),
        is_definite: fn(&Answer) -> bool,
    ) -> BoxFuture<'a, Answer> {
        Box::pin(async move {
            loop {
                match self.propose(command()).await {
                    answer if is_definite(&answer) => return answer,
                    _ => sleep(TICK).await,
                }
            }
        })
    }

    fn note_commit(&self, _: Duration) {}

    fn members(&self) -> Arc<Members> {
        let state = self.state.read().expect("no entry has panicked");
        let nodes = state.nodes().map(|(id, _)| Peer::unnamed(id.0, format!("node{id}:7400")));
        Arc::new(Members::of_file(1, &Vec::from_iter(nodes)))
    }

    fn time_since_outage(&self) -> Duration {
        Duration::MAX
    }

    fn heard_leader_at(&self) -> Option<LeaseInstant> {
        self.has_quorum().then(LeaseInstant::now)
    }

    fn events(&self) -> Subscription {
        // The model publishes no events, because it runs no hooks that would read them.
        Arc::new(EventRing::new(0)).subscribe(0)
    }

    fn peers(&self) -> &dyn PeerRequests {
        &SilentPeers
    }
}

/// The machine of a node.
#[derive(Clone, Copy, Debug)]
struct Machine(u64);

impl Fence for Machine {
    async fn fence(&self, _: &Replica, NodeId(node): NodeId) -> anyhow::Result<String> {
        sleep(5 * TICK).await;
        let fails = world(|world| world.machine(node).has_broken_fence || world.machine(self.0).is_cut_off);
        anyhow::ensure!(!fails, "no response");
        world(|world| world.machine(node).is_fenced = true);
        Ok(String::new())
    }

    fn delay(&self) -> Duration {
        Duration::ZERO
    }
}

impl Host for Machine {
    fn process(&self, pid: u32) -> io::Result<Arc<dyn Process>> {
        let exit = world(|world| Some(world.processes.get(&pid)?.exit.clone()));
        Ok(Arc::new(ProcessHandle { pid, exit: exit.ok_or(io::ErrorKind::NotFound)? }))
    }

    fn descends_from(&self, pid: u32, ancestor: u32) -> bool {
        world(|world| world.processes.get(&pid).is_some_and(|process| process.main == ancestor))
    }

    fn is_ending(&self, pid: u32) -> bool {
        world(|world| !world.processes.contains_key(&pid))
    }

    fn is_ending_or_killed(&self, pid: u32) -> bool {
        self.is_ending(pid)
    }

    fn has_lost_client(&self, pid: u32) -> BoxFuture<'static, bool> {
        Box::pin(ready(world(|world| world.processes.get(&pid).is_none_or(|process| !process.has_client))))
    }

    fn databases(
        &self,
        _: &Location,
        layout: Layout,
        timeout: Duration,
    ) -> Result<LocalDatabases, StoreError> {
        Ok(LocalDatabases::of(Box::new(*self), layout, timeout))
    }

    fn tree_connects(&self, _: &Location, _: Layout) -> Result<Vec<TreeConnectRecord>, StoreError> {
        Ok(world(|world| {
            let connects = world.processes.values().filter_map(|process| {
                Some(TreeConnectRecord { process: process.pid, tree_id: 1, share: process.share?.into() })
            });
            connects.collect()
        }))
    }

    fn name_hash(&self, _: &str, _: &str) -> u32 {
        0
    }
}

/// The simulated counterpart of a pidfd.
#[derive(Debug)]
struct ProcessHandle {
    pid: u32,
    exit: CancellationToken,
}

impl Process for ProcessHandle {
    fn signal(&self, signal: Signal) -> io::Result<()> {
        world(|world| {
            world.processes.get_mut(&self.pid).ok_or(io::ErrorKind::NotFound)?.has_sigterm = true;
            world.kill(|process| process.pid == self.pid && signal == Signal::KILL);
            Ok(())
        })
    }

    fn exit(self: Arc<Self>) -> BoxFuture<'static, io::Result<()>> {
        Box::pin(async move {
            self.exit.cancelled().await;
            Ok(())
        })
    }
}

impl RecordStore for Machine {
    /// Reads a record. If the record is locked, this reports a timeout at once, because waiting would block
    /// the simulation's only thread.
    fn fetch(&mut self, table: Table, key: &[u8]) -> Result<Option<Vec<u8>>, StoreError> {
        let key = RecordKey { database: table.into(), key: key.to_vec() };
        world(|world| match world.machine(self.0) {
            machine if machine.locks.contains_key(&key) => {
                Err(LibtdbError::ChainLockTimeout { path: machine.dir.clone(), timeout: TICK }.into())
            }
            machine => Ok(machine.records.get(&key).cloned()),
        })
    }

    fn prefetch(&mut self, _: &[(Table, Vec<u8>)]) -> Result<(), StoreError> {
        Ok(())
    }

    fn edit(&mut self, table: Table, key: &[u8], decide: &mut Decide<'_>) -> Result<(), StoreError> {
        let edit = decide(self.fetch(table, key)?.as_deref());
        let key = RecordKey { database: table.into(), key: key.to_vec() };
        world(|world| match edit {
            Edit::Keep => None,
            Edit::Store(value) => world.machine(self.0).records.insert(key, value),
            Edit::Delete => world.machine(self.0).records.remove(&key),
        });
        Ok(())
    }

    fn records(&mut self, table: Table) -> Result<Vec<RawRecord>, StoreError> {
        let all = world(|world| world.machine(self.0).records.clone()).into_iter();
        let wanted = all.filter(|(key, _)| key.database == Database::from(table));
        Ok(wanted.map(|(key, value)| RawRecord { key: key.key, value }).collect())
    }

    fn is_alive(&mut self, process: ServerId) -> Result<bool, StoreError> {
        Ok(process.pid.try_into().is_ok_and(|pid| !self.is_ending(pid)))
    }

    fn can_revert(&self) -> bool {
        false
    }
}
