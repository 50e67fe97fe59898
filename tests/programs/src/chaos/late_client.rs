//! Tests the durable timeout, with a client that reconnects just before or just after its opens expire.
//!
//! The client cannot see when the cluster starts the timeout, so it uses two bounds:
//!
//! - The timeout starts no earlier than the loss of the connection. Until one timeout after that moment, the
//!   client must get its opens back.
//! - The timeout has started once all other clients have reconnected, because the cluster then knows that the
//!   node has died. One timeout plus `MARGIN` later, the opens must be gone. If no other client had to
//!   reconnect, this bound is [`LEAD`] after the fault.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use rand::RngExt;
use tokio::time;

use super::{
    excuse::Excuse,
    files::{KnownFile, Presence},
    oracle::{History, ViolationKind, is_gone},
    schedule::Fault,
    shared_state::{Connected, Interrupted, Known, Phase, ReconnectingClient, SharedState, answer},
    storage::{Changes, Unsynced},
};
use harness::{
    samba::DurabilityMode,
    smb_client::{CreateRequest, Opened},
};

/// The durable timeout of the client's opens.
const TIMEOUT: Duration = Duration::from_secs(5);

/// How long before or after the timeout the client returns. The margin is needed because cluster time may
/// stand still while a leader is elected.
const MARGIN: Duration = Duration::from_millis(2500);

/// Number of files that the client keeps open.
const OPENS: usize = 4;

/// How often the client checks its connection.
const PAUSE: Duration = Duration::from_millis(30);

/// The longest time for which the death of a node can delay commits. The delay also affects clients whose own
/// node is still alive.
const LEAD: Duration = Duration::from_secs(5);

/// Replaces [`LEAD`] in a Samba cluster, where an `smbd` can notice a disconnect much later. Until CTDB has
/// recovered, the `smbd` may be blocked waiting for a record, and does not read from its connections. The
/// recovery takes longest after a node was paused.
const LEAD_CLUSTERED: Duration = Duration::from_secs(45);

/// How long the client waits for the other clients to reconnect before it starts counting the timeout.
const OTHERS_TIMEOUT: Duration = Duration::from_secs(60);

/// A client that reconnects just before or just after its opens expire.
#[derive(Debug)]
pub(super) struct LateClient {
    machine: ReconnectingClient,
    names_used: u64,
    opens: Vec<Abandoned>,
    /// Files that the client no longer has open.
    files: Vec<KnownFile>,
}

/// An open that the client will leave disconnected until just before or just after its timeout.
#[derive(Debug)]
struct Abandoned {
    open: Opened,
    id: u64,
    path: String,
    history: History,
    /// The file is deleted when the open ends, however it ends.
    deletes: bool,
    changes: Changes,
    node: usize,
    confirmed: Instant,
}

impl LateClient {
    pub(super) fn new(machine: ReconnectingClient) -> Self {
        Self { machine, names_used: 0, opens: Vec::new(), files: Vec::new() }
    }

    /// Runs until the end of the test.
    pub(super) async fn run(mut self, shared: Arc<SharedState>) {
        let mut too_late = false;
        while let Some(connected) = self.machine.connect(&shared).await {
            let number = self.machine.number;
            let mut left = false;
            let visit = async {
                self.claim(&shared, &connected, too_late).await?;
                shared.client_state(number, |state| state.settled = true);
                loop {
                    match shared.phase() {
                        Phase::End => return Ok(()),
                        Phase::Still => shared.report_stopped(number, || self.known()),
                        Phase::Work | Phase::Gather if self.opens.len() < OPENS => {
                            self.open(&shared, &connected).await?;
                        }
                        Phase::Work if self.machine.rng.random_ratio(1, 150) => {
                            left = true;
                            return Err(Interrupted);
                        }
                        Phase::Work | Phase::Gather => {}
                    }
                    time::sleep(PAUSE).await;
                    self.touch(&connected).await?;
                    self.opens.iter_mut().for_each(|open| open.confirmed = Instant::now());
                }
            };
            if shared.stay(number, &connected, visit).await {
                return;
            }
            let wants_to_be = self.machine.rng.random();
            too_late = self.stay_away(&shared, wants_to_be, left).await && wants_to_be;
        }
    }

    /// Keeps the client disconnected until just before its opens expire or, with `too_late`, until just
    /// after. Returns false if a fault has made it uncertain whether the opens have expired.
    ///
    /// `left` is true if the client has disconnected by choice, in which case the timeout starts at once.
    async fn stay_away(&self, shared: &SharedState, too_late: bool, left: bool) -> bool {
        let Some((lost, node)) = self.opens.iter().map(|open| (open.confirmed, open.node)).min() else {
            return true;
        };
        if !too_late {
            time::sleep_until((lost + TIMEOUT - MARGIN).into()).await;
            return true;
        }
        // If the node is still alive, the timeout starts as soon as its smbd notices that this client is
        // gone.
        let lives = left || shared.oracle.count(|account| account.fault_at(node, lost).is_none());
        if !lives && shared.waits_for_idle_clients() {
            return false;
        }
        let others_are_in = || {
            shared.client_states(|states| {
                let share = states[self.machine.number].share;
                let mut others = states.iter().filter(|state| state.share == share && !state.comes_late);
                let is_in = |connected: &Connected| connected.at > lost || connected.node != node;
                others.all(|state| state.settled && state.connected.as_ref().is_some_and(is_in))
            })
        };
        let others = async {
            // If our node has died, wait for the other clients to reconnect, which shows that the cluster has
            // noticed the death. A live node notices our disconnect at once.
            while !lives && !others_are_in() {
                time::sleep(PAUSE).await;
            }
        };
        let _ = time::timeout(OTHERS_TIMEOUT, others).await;
        // The timeout of the opens starts only once the cluster has noticed the node's death. Normally
        // another client's reconnect shows that it has. But a drain may have moved all other clients away
        // before the death. So if no other client has reconnected, or if the node died during its drain, we
        // wait until `LEAD` after the fault instead.
        let has_witness = shared.client_states(|states| {
            let others = states.iter().filter(|state| !state.comes_late);
            others.filter_map(|state| state.connected.as_ref()).any(|connected| connected.at > lost)
        });
        let injected = shared.oracle.count(|account| account.fault_at(node, lost).cloned());
        if let Some(injected) = injected.filter(|_| !lives)
            && (!has_witness || injected.fault == Fault::DrainThenNode)
        {
            time::sleep_until((injected.at + LEAD).into()).await;
        }
        // Opens expire according to cluster time, which stands still for a moment when any node dies. So even
        // if our own node is alive, the expiry can be delayed by a fault that happened up to `lead` ago.
        let lead = match (lives, shared.clustered) {
            (false, _) => Duration::ZERO,
            (true, false) => LEAD,
            (true, true) => LEAD_CLUSTERED,
        };
        let mut since = Instant::now() - lead;
        loop {
            until_timeout_has_passed(shared).await;
            let Some(injected) = shared.oracle.count(|account| account.injected.clone()) else { return true };
            // These faults may kill a node that has no clients. Cluster time stands still until that node is
            // fenced, and no client notices it. The same holds if this client was the only one there.
            let may_kill_unnoticed =
                matches!(injected.fault, Fault::Aftershock | Fault::DrainThenLeader | Fault::DrainThenNode);
            if shared.has_fence && (may_kill_unnoticed || !(lives || has_witness)) {
                return false;
            }
            if injected.at < since {
                return true;
            }
            if lives {
                return false;
            }
            since = Instant::now();
        }
    }

    /// Tries to reclaim all opens, and closes each open that is reclaimed.
    async fn claim(
        &mut self,
        shared: &SharedState,
        connected: &Connected,
        too_late: bool,
    ) -> Result<(), Interrupted> {
        while let Some(abandoned) = self.opens.last_mut() {
            let claim = answer(connected.tree.create(abandoned.open.reconnect_request()).await)?;
            let away = abandoned.confirmed.elapsed();
            let node = abandoned.node;
            let confirmed = abandoned.confirmed;
            let deletes = abandoned.deletes;
            let history = &mut abandoned.history;
            let mut there = !deletes;
            match claim {
                Ok(open) => {
                    history.note(format!("reclaimed at node {} after {away:?}", connected.node));
                    if too_late {
                        let what = format!("{} was reclaimed after {away:?}", abandoned.path);
                        shared.oracle.violation(ViolationKind::OutlivedItsTime, what, Some(history));
                    }
                    shared.oracle.reclaimed(node, confirmed);
                    answer(open.close().await)?.ok();
                }
                Err(err) => {
                    history.note(format!("node {} after {away:?}: {err}", connected.node));
                    let excuse = if too_late || away >= TIMEOUT {
                        Some(Excuse::Expired)
                    } else {
                        shared.oracle.excuse_for(&abandoned.changes, (node, confirmed), confirmed)
                    };
                    match excuse.filter(|_| is_gone(&err)) {
                        Some(excuse) => shared.oracle.excused(node, confirmed, excuse),
                        None => {
                            let what = format!("{} after {away:?}: {err}", abandoned.path);
                            shared.oracle.lost(node, confirmed, what, history);
                            there = true;
                        }
                    }
                }
            }
            if too_late {
                shared.oracle.count(|account| account.expiries += 1);
            }
            let abandoned = self.opens.pop().expect("it was there");
            let storage = &connected.storage;
            let presence = match there {
                true => Presence::Must,
                // We do not know when the file was deleted, so any power cut may have undone the deletion.
                false if storage.mode == DurabilityMode::Relaxed && storage.loses_power => Presence::May,
                false if shared.oracle.may_be_in_doubt(confirmed) => Presence::May,
                false => Presence::MustNot,
            };
            self.files.push(KnownFile {
                unsynced: abandoned.changes.left(),
                ..KnownFile::empty(abandoned.path, presence, abandoned.history)
            });
        }
        Ok(())
    }

    /// Checks the connection by sending a request that accesses the share.
    ///
    /// An ECHO does not access the share, so we use it only if no file is open. The reason is a quirk of smbd
    /// 4.17: after a tree disconnect, its working directory is `/` until the next request that accesses a
    /// share. If smbd loses its client in that state, it cannot find the files that it must delete on close.
    async fn touch(&self, connected: &Connected) -> Result<(), Interrupted> {
        match self.opens.last() {
            // The file is empty, so END_OF_FILE is the expected answer.
            Some(abandoned) => answer(abandoned.open.read(0, 1).await).map(drop),
            None => connected.echo().await,
        }
    }

    async fn open(&mut self, shared: &SharedState, connected: &Connected) -> Result<(), Interrupted> {
        self.names_used += 1;
        let path = format!("late{}-{}", self.machine.number, self.names_used);
        let request = match self.names_used % 2 {
            0 => CreateRequest::durable_v2_with_lease(&path),
            _ => CreateRequest::durable_v2_with_batch(&path),
        };
        let (id, mut history) = shared.oracle.register();
        // The file is recorded before the request is sent, because this future may be dropped while it waits
        // for the answer.
        self.files.push(KnownFile::new(path.clone(), Presence::May, history.clone()));
        let mut changes = Changes::new(&connected.storage, true, Unsynced::default());
        changes.begin();
        let node = connected.node;
        let open = match answer(connected.tree.create(request.durable_v2_for(TIMEOUT)).await)? {
            Ok(open) => open,
            Err(err) => {
                let what = format!("node {node}: {path}: {err}");
                shared.oracle.violation(ViolationKind::Unavailable, what, None);
                return Ok(());
            }
        };
        shared.oracle.count(|account| account.acknowledged += 1);
        history.note(format!("{path} granted by node {node}"));
        let deletes = self.names_used.is_multiple_of(OPENS as u64);
        if deletes {
            match answer(open.set_delete_pending(true).await) {
                Ok(Ok(())) => history.note("to be deleted"),
                // It is unknown whether the file will be deleted, so it stays recorded as `Presence::May`.
                Ok(Err(_)) | Err(Interrupted) => return Err(Interrupted),
            }
        }
        changes.acknowledged();
        self.files.pop();
        let confirmed = Instant::now();
        self.opens.push(Abandoned { open, id, path, history, deletes, changes, node, confirmed });
        Ok(())
    }

    fn known(&self) -> Known {
        let files = self.opens.iter().map(|open| {
            // A file that is marked for deletion may be gone, because its node can die while the clients are
            // stopped.
            let presence = if open.deletes { Presence::May } else { Presence::Must };
            KnownFile::empty(open.path.clone(), presence, open.history.clone())
        });
        Known {
            files: files.chain(self.files.iter().cloned()).collect(),
            held: self.opens.iter().map(|open| (open.id, open.open.reconnect_request())).collect(),
        }
    }
}

/// Waits until the opens have expired. With a storage fence, the wait starts over whenever another client
/// is still reconnecting or reclaiming its opens. That client may be waiting for the storage, and cluster
/// time stands still during such a wait.
async fn until_timeout_has_passed(shared: &SharedState) {
    let is_anybody_away =
        || shared.client_states(|states| states.iter().any(|state| !state.comes_late && !state.settled));
    let mut since = Instant::now();
    while since.elapsed() < TIMEOUT + MARGIN {
        time::sleep(PAUSE).await;
        if shared.has_fence && is_anybody_away() {
            since = Instant::now();
        }
    }
}
