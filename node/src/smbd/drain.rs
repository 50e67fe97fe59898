//! Empties this node while it is drained: its clients are disconnected, and then its shares are released.
//!
//! First, this node removes its public addresses, so that clients cannot connect to it again. Other nodes get
//! the addresses when the shares are released here. If a drain ends before that, this node adds them again.
//!
//! The clients lose only their connections. `smbd` ends the process of a client on SIGTERM as after a lost
//! connection, and keeps the durable opens. Another node gets a share when this one has released it. By then
//! no process of a client is left here that could still write to a file, and hooks have taken the storage
//! away.
//!
//! The replicated state says whether this node is drained. So this goes on after a restart of the sidecar or
//! of `smbd`, and ends with `holdfast nodes undrain`. If a hook fails before the clients have left, that ends
//! the drain, too, and the clients stay. The same if no other node is left that could serve them. The hooks
//! hear of the end of each drain, also if the next one has begun.
//!
//! Under CTDB all nodes serve all shares, so there is nothing to release. `ctdb disable` moves the addresses.

use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use rustix::process::Signal;
use statedb::{Command, NodeId, NodeState, Owner, State};
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::CancellationToken;
use tracing::{debug, error, info, warn};

use super::incarnation::Incarnation;
use super::service::SmbService;
use crate::cluster::proposer::RequestError;
use crate::cluster::replica::Replica;
use crate::smbd::hooks::{HookEvent, Hooks};
use crate::steering::public_addresses::OwnAddresses;

/// How often this node looks whether it is drained, and whether it has clients.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// How long the processes of clients may take to finish their requests and exit. After that they are killed.
const CLIENTS_EXIT_TIMEOUT: Duration = Duration::from_secs(1);

/// The same under CTDB, only for processes that hang. A client is soon at another node, whose `smbd` waits
/// for the end of the client's old session. If the old process is killed, nobody tells that `smbd`, and the
/// client waits until it gives up.
const CLIENTS_EXIT_TIMEOUT_UNDER_CTDB: Duration = Duration::from_secs(20);

/// The same for a process that still syncs the files of dirty opens. Killed, it would lose them.
const SYNC_TIMEOUT: Duration = Duration::from_secs(120);

/// How often slow processes are looked for. Except under CTDB, a process that still disconnects its opens
/// then is killed: it does so one after the other, with a few commits for each, while its client waits. This
/// sidecar disconnects the remaining opens together, which takes much less time. Processes with some dozens
/// of opens exit by themselves.
const SLOW_POLL_INTERVAL: Duration = Duration::from_millis(200);

/// How long the clients stay until another node leads. An election would delay what they wait for after that.
const HAND_OVER_TIMEOUT: Duration = Duration::from_secs(2);

/// The pause before hooks and CTDB are told something again, after one of them has failed. Each attempt is an
/// event of the cluster.
const AGAIN_AFTER: Duration = Duration::from_secs(10);

/// How long killed processes may take to exit. One that is stuck in the kernel may still write to a file.
const KILLED_EXIT_TIMEOUT: Duration = Duration::from_secs(10);

/// Under CTDB, so many clients are disconnected at a time: the other nodes serve clients of their own.
const CLIENTS_AT_A_TIME: usize = 50;

/// Which steps at the end of a drain have succeeded.
#[derive(Clone, Copy, Debug, Default)]
struct Ended {
    hooks: bool,
    ctdb: bool,
}

/// What was done for the current drain since this sidecar and `smbd` were started.
#[derive(Debug, Default, PartialEq, Eq)]
struct Progress {
    /// [`statedb::Node::drained_at`].
    drain: Option<u64>,
    /// `None` if `smbd` has not run since.
    incarnation: Option<Owner>,
    /// Whether this node has been without clients and shares from the start, as after a restart during the
    /// maintenance. Then no client would gain if a failed hook ended the drain.
    was_empty: bool,
    /// Whether another node could serve the clients at first. If not, the operator has insisted.
    had_target: bool,
    /// Whether the hooks for [`HookEvent::Draining`] have run.
    is_prepared: bool,
    /// Whether the hooks for [`HookEvent::Released`] have run.
    is_released: bool,
}

/// Empties this node while it is drained, until `stop` is cancelled.
pub(super) async fn run(
    service: Arc<SmbService>,
    replica: Replica,
    hooks: Arc<Hooks>,
    addresses: Arc<OwnAddresses>,
    stop: CancellationToken,
) {
    let mut progress = Progress::default();
    // An earlier run of this sidecar may have begun a drain that has ended since.
    let mut known_to_hooks = hooks.known_drain();
    let (mut ended, mut again_at) = (Ended::default(), Instant::now());
    let serves = |state: &State| state.shares().any(|(_, serving)| serving.owner.node == replica.id());
    while stop.run_until_cancelled(sleep(POLL_INTERVAL)).await.is_some() {
        let (drain, incarnation) = (drain_of(&replica), service.running());
        if drain.is_none() {
            addresses.withdraw(false).await;
            service.set_emptied_for(None);
            if progress.drain.is_some() {
                (progress, again_at) = (Progress::default(), Instant::now());
            }
            // Clients that have left meanwhile may need these shares at another node.
            if let Some(incarnation) = &incarnation
                && incarnation.gate.release_left().await.is_err()
            {
                debug!("smbd has ended before its shares were released");
            }
        }
        if known_to_hooks.is_some() && known_to_hooks != drain {
            if drain.is_none() && Instant::now() < again_at {
                continue;
            }
            end(&service, &hooks, drain.is_some(), &mut ended).await;
            // The next drain does not wait until everything has succeeded, because it runs the same programs.
            if (ended.hooks && ended.ctdb) || drain.is_some() {
                hooks.note_drain(None);
                (known_to_hooks, ended) = (None, Ended::default());
            } else {
                again_at = Instant::now() + AGAIN_AFTER;
            }
            continue;
        }
        let Some(drain) = drain else { continue };
        // An smbd that runs is registered soon, and one that has ended is declared down.
        if incarnation.is_none() && replica.read(|state| is_up(state, replica.id())) {
            continue;
        }
        let running = incarnation.as_ref().map(|incarnation| incarnation.owner);
        // A machine that has booted may have its storage and addresses again.
        if progress.drain != Some(drain) || (running.is_some() && progress.incarnation != running) {
            progress = Progress {
                drain: Some(drain),
                incarnation: running,
                was_empty: !replica.read(serves)
                    && incarnation.as_ref().is_none_or(|running| running.gate.keeps_clients_out()),
                had_target: has_target(&replica),
                ..Progress::default()
            };
            again_at = Instant::now();
            service.set_emptied_for(None);
        }
        if Instant::now() < again_at {
            continue;
        }
        if !progress.is_prepared {
            hooks.note_drain(Some(drain));
            known_to_hooks = Some(drain);
            // Without an smbd, the ctdbd may be stopped, too.
            let has_addresses = service.is_clustered() && incarnation.is_some();
            progress.is_prepared =
                hooks.run(&HookEvent::Draining).await && (!has_addresses || hooks.run_ctdb("disable").await);
            if !progress.is_prepared {
                again_at = Instant::now() + AGAIN_AFTER;
                hook_has_failed(&replica, &progress).await;
            }
            // The drain may have ended meanwhile.
            continue;
        }
        addresses.withdraw(true).await;
        let has_clients = incarnation.as_ref().is_some_and(|incarnation| {
            incarnation.gate.empties_for(drain);
            !incarnation.gate.processes().is_empty()
        });
        if !has_clients && !progress.is_released {
            if let Some(incarnation) = &incarnation {
                incarnation.gate.lose_storage().await;
                // That may have waited for a hook.
                if drain_of(&replica) != Some(drain) {
                    continue;
                }
            }
            progress.is_released = hooks.run(&HookEvent::Released).await;
            if !progress.is_released {
                again_at = Instant::now() + AGAIN_AFTER;
                hook_has_failed(&replica, &progress).await;
                continue;
            }
        }
        if let Some(incarnation) = &incarnation
            && empty(&service, incarnation, &replica, &progress).await.is_err()
        {
            debug!("smbd has ended before its shares were released");
            continue;
        }
        if progress.is_released && !has_clients && !replica.read(serves) {
            addresses.free_all().await;
            service.set_emptied_for(Some(drain));
        }
    }
}

/// The present drain of this node: its [`drained_at`](statedb::Node::drained_at).
fn drain_of(replica: &Replica) -> Option<u64> {
    replica.read(|state| state.node(replica.id()).and_then(|node| node.drained_at))
}

/// Whether the SMB service of a node is up.
fn is_up(state: &State, node: NodeId) -> bool {
    state.node(node).is_some_and(|known| known.state == NodeState::Up)
}

/// Whether another node could serve the clients of this one.
fn has_target(replica: &Replica) -> bool {
    replica.read(|state| {
        let mut others = state.nodes().filter(|(node, _)| *node != replica.id());
        others.any(|(node, _)| is_up(state, node) && !state.is_drained(node))
    })
}

/// Tells the hooks and CTDB that a drain has ended, except those that know it. If this node is drained again,
/// it keeps away from clients.
async fn end(service: &SmbService, hooks: &Hooks, is_drained_again: bool, ended: &mut Ended) {
    ended.hooks = ended.hooks || hooks.run(&HookEvent::Undrained).await;
    if !is_drained_again {
        // CTDB needs no hook to succeed.
        ended.ctdb = ended.ctdb || !service.is_clustered() || hooks.run_ctdb("enable").await;
    }
}

/// Ends the drain after a hook for it has failed, if that helps clients: this node still serves its shares.
async fn hook_has_failed(replica: &Replica, progress: &Progress) {
    if progress.was_empty {
        warn!("a hook has failed on this drained node, and is repeated; see `holdfast events`");
    } else {
        give_up(replica, progress, "a hook has failed").await;
    }
}

/// Ends a drain of this node, which still serves its shares.
async fn give_up(replica: &Replica, progress: &Progress, why: &str) {
    // An operator may have ended this drain meanwhile, and begun another one.
    replica.caught_up().await;
    if drain_of(replica) != progress.drain {
        warn!("the drain is over already: {why}");
        return;
    }
    error!("this node ends its drain and serves its clients again: {why}; see `holdfast events`");
    let undrained = replica.propose_until_answered(Command::UndrainNode { node: replica.id() }).await;
    if let Some((log_id, _)) = undrained {
        replica.applied_through(log_id.index).await;
    }
}

/// Disconnects the clients, or releases the shares if there are none.
async fn empty(
    service: &SmbService,
    incarnation: &Incarnation,
    replica: &Replica,
    progress: &Progress,
) -> Result<(), RequestError> {
    let (gate, processes) = (&incarnation.gate, &incarnation.processes);
    let entered = gate.processes();
    if entered.is_empty() {
        return gate.release_unused().await;
    }
    let mut clients: Vec<_> = entered.into_iter().filter(|process| processes.has(*process)).collect();
    if clients.is_empty() {
        // Their tree connects are about to be removed.
        return Ok(());
    }
    if incarnation.open_lookup.is_some() {
        clients.truncate(CLIENTS_AT_A_TIME);
    }
    let led_elsewhere = async {
        while replica.is_leader() {
            sleep(POLL_INTERVAL).await;
        }
    };
    // If no other node can lead, this one still does.
    let _ = timeout(HAND_OVER_TIMEOUT, led_elsewhere).await;
    if drain_of(replica) != progress.drain {
        return Ok(());
    }
    if progress.had_target && !has_target(replica) {
        give_up(replica, progress, "no other node can serve the clients any more").await;
        return Ok(());
    }
    info!(clients = clients.len(), "this node is drained; disconnecting its clients");
    processes.send(Signal::TERM, |process| clients.contains(&process));
    if !all_exit(incarnation, clients).await {
        service.end_incarnation(incarnation.owner);
    }
    Ok(())
}

/// Waits until these processes have exited, and kills those that take too long. Their opens survive that,
/// too: see [`Capture::process_ended`](super::capture::Capture::process_ended). False if some cannot be
/// killed.
async fn all_exit(incarnation: &Incarnation, mut clients: Vec<u32>) -> bool {
    let (processes, began_at) = (&incarnation.processes, Instant::now());
    let mut asked_at = began_at;
    let is_clustered = incarnation.open_lookup.is_some();
    let within = if is_clustered { CLIENTS_EXIT_TIMEOUT_UNDER_CTDB } else { CLIENTS_EXIT_TIMEOUT };
    loop {
        let all_exit = join_all(clients.iter().map(|process| processes.without(*process)));
        if timeout(SLOW_POLL_INTERVAL, all_exit).await.is_ok() {
            return true;
        }
        clients.retain(|process| processes.has(*process));
        if began_at.elapsed() < SYNC_TIMEOUT
            && clients.iter().any(|process| incarnation.opens.has_dirty_opens(*process))
        {
            asked_at = Instant::now();
            continue;
        }
        if asked_at.elapsed() >= within + KILLED_EXIT_TIMEOUT {
            error!(stuck = ?clients, "these processes of smbd were killed but are stuck in the kernel (state D in ps); ending this smbd, so that its clients can go to another node");
            return false;
        }
        let is_over = asked_at.elapsed() >= within;
        let is_slow =
            |process: &u32| is_over || (!is_clustered && incarnation.capture.disconnects_opens(*process));
        let slow: Vec<_> = clients.iter().copied().filter(is_slow).collect();
        if !slow.is_empty() {
            info!(?slow, "these processes of smbd take long to exit; killing them, because that is faster");
            processes.send(Signal::KILL, |process| slow.contains(&process));
        }
    }
}
