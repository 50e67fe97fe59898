//! Carries out the fences that remediation has ordered. Each attempt begins with a Raft commit. This ensures
//! that a minority cannot fence anybody, and that only one node acts at a time.
//!
//! After a failed attempt, a node pauses to give another node the chance to make the next attempt.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use cluster::net::audit;
use cluster::replica::Replica;
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use statedb::{Command, NodeId, Owner, State, Step, StorageChange, StorageClient, StorageState};
use tokio::time::{sleep, sleep_until, timeout};
use tracing::field::display;
use tracing::{error, info, warn};

use crate::config::{FENCE_TIMEOUT_MAX_MS, StorageConfig};
use crate::objections::Objections;
use crate::{POLL_INTERVAL, RETRY_INTERVAL, report_failure};

/// How long a node that cannot carry out a fence waits before it declares the fence failed. This is a last
/// resort, for when no other node can fence either, or remediation does not order the fence.
pub(crate) const LAST_TIMEOUT: Duration = Duration::from_millis(2 * FENCE_TIMEOUT_MAX_MS);

/// Added to the timeout of a watchdog, for the inaccuracy of the device and a late last feeding.
pub(crate) const WATCHDOG_MARGIN: Duration = Duration::from_secs(2);

/// Cuts machines off from one kind of storage.
pub trait Fence {
    /// Fences `node`, and returns once none of its writes can reach the storage any more. The result is a
    /// receipt that the fenced node later uses to lift the fence. The call must be idempotent, and may be
    /// cancelled.
    fn fence(&self, replica: &Replica, node: NodeId) -> impl Future<Output = Result<String>> + Send;

    /// How long a fence has to wait even if all goes well. This time is added to the fence's timeout.
    fn delay(&self) -> Duration;

    /// How long an attempt to fence `node` may take by its own limits. It is not ended before, because the
    /// next attempt would be no faster.
    fn patience(&self, _node: NodeId) -> Duration {
        Duration::ZERO
    }
}

/// Fences other nodes on behalf of the cluster.
#[derive(Debug)]
pub struct Fencer<D> {
    /// The replicated state.
    pub replica: Replica,
    /// Performs the fence. It is `None` if this node's storage needs no fence.
    pub driver: Option<D>,
    /// Asks a node whether it objects to being fenced. This is `None` if the fence only waits for timeouts,
    /// because such a fence cannot harm a machine.
    pub objections: Option<Objections>,
    /// Set if a fence may reset a machine. One that is late after an outage of the whole network then gets
    /// the longest default wait of these settings.
    pub spares_after_outage: Option<StorageConfig>,
    /// How long a fence is retried, from `[storage] fence_timeout_ms`.
    pub timeout: Duration,
}

impl<D: Fence> Fencer<D> {
    /// Whenever another node needs to be fenced, works with the rest of the cluster to fence it. Never
    /// returns. While `is_outdated`, this node fences nobody, because the silent node is the rightful one.
    pub async fn fence_others(&self, is_outdated: impl Fn() -> bool + Sync) {
        let replica = &self.replica;
        let awaiting = |state: &State| {
            BTreeSet::from_iter(state.awaiting_fence().filter(|dead| dead.node != replica.id()))
        };
        let mut known = BTreeSet::new();
        let mut fences = FuturesUnordered::new();
        loop {
            let now = replica.read(awaiting);
            fences.extend(now.difference(&known).map(|dead| self.fence(*dead, &is_outdated)));
            known = now;
            tokio::select! {
                () = replica.changed(&known, awaiting) => {}
                Some(()) = fences.next() => {}
            }
        }
    }

    /// Works on the fence of one incarnation until it succeeds, is abandoned, or is no longer needed.
    async fn fence(&self, Owner { node, incarnation }: Owner, is_outdated: &(impl Fn() -> bool + Sync)) {
        let replica = &self.replica;
        let here = self.replica.id();
        let mut state = StorageState::Due;
        let mut timeout_began_at = Instant::now();
        let mut fencer_heard_at = Instant::now();
        let (mut attempt_began_at, mut longest_attempt) = (None::<Instant>, Duration::ZERO);
        let watchdog = Duration::from_millis(replica.read(|state| state.fence_terms(node).watchdog.0));
        let watchdog = (!watchdog.is_zero()).then(|| watchdog + WATCHDOG_MARGIN);
        let reset_at = watchdog.map(|wait| Instant::now() + wait);
        while let Some(client) =
            self.client(node).filter(|client| client.awaits_fence() && client.incarnation == incarnation)
        {
            // A reachable `node` is expected to release the storage by itself, so keep restarting the
            // timeout. The exception is a node that has lost access to its storage, and whose `smbd`
            // remediation has therefore killed (`was_ended`).
            let was_ended = replica
                .read(|state| state.step_in_force(node).is_some_and(|taken| taken.step == Step::EndSmbd));
            let is_releasing = client.state == StorageState::Due && replica.is_reachable(node) && !was_ended;
            let has_new_state = state != client.state;
            state = client.state;
            let is_spared = client.is_only_ordered && self.may_be_late(node);
            if has_new_state || is_releasing || is_spared || !replica.has_quorum() {
                timeout_began_at = Instant::now();
            }
            if client.fencer.is_none_or(|fencer| replica.is_reachable(fencer)) {
                fencer_heard_at = Instant::now();
            }
            let may_begin = match client.fencer {
                _ if replica.read(|state| state.is_being_fenced(here)) => false,
                // Another node, `client.fencer`, has begun a fence attempt. Begin our own attempt only once
                // that node has been unreachable for `node_down_after`. By then that node has noticed that it
                // has no quorum, and has cancelled its attempt.
                Some(_) => fencer_heard_at.elapsed() >= replica.timeouts().now().node_down_after(),
                None => state == StorageState::Fencing && !is_spared,
            };
            // The time of a slow attempt does not count, so that a second one is possible.
            let patience = self.driver.as_ref().map(|driver| driver.patience(node)).unwrap_or_default();
            let patience = match client.fencer {
                Some(_) => {
                    attempt_began_at.get_or_insert_with(Instant::now);
                    patience
                }
                None => {
                    longest_attempt = attempt_began_at
                        .take()
                        .map_or(longest_attempt, |at| at.elapsed().max(longest_attempt));
                    patience.min(longest_attempt)
                }
            };
            let left = (self.fence_timeout(state) + patience + watchdog.unwrap_or_default())
                .saturating_sub(timeout_began_at.elapsed());
            match self.driver.as_ref().filter(|_| !is_outdated()) {
                _ if left.is_zero() => {
                    error!(node_id = %node, "the storage fence has failed; closing the handles of the node");
                    self.change(node, Some(&client), StorageChange::AbandonFence).await;
                }
                Some(driver) if client.fencer == Some(here) && replica.has_quorum() => tokio::select! {
                    Ok(result) = timeout(left, self.attempt(driver, node, reset_at)) => {
                        self.report(node, &client, result).await;
                    }
                    () = self.until_no_quorum() => {}
                    _ = timeout(left, self.changed(node, Some(&client))) => {}
                },
                Some(_) if may_begin && replica.has_quorum() => self.begin(node, &client, left).await,
                _ => drop(timeout(POLL_INTERVAL, self.changed(node, Some(&client))).await),
            }
        }
    }

    /// Whether `node` has been silent since the whole cluster was without a quorum a short time ago. The
    /// port of its switch may just be the last one to return.
    fn may_be_late(&self, node: NodeId) -> bool {
        let Some(config) = &self.spares_after_outage else { return false };
        let (timeouts, since) = (self.replica.timeouts().now(), self.replica.time_since_outage());
        since < config.grace(timeouts.node_down_after(), true)
            && !self.replica.peers().has_heard(node, since + timeouts.return_within())
    }

    pub(crate) fn fence_timeout(&self, state: StorageState) -> Duration {
        match &self.driver {
            Some(driver) if state == StorageState::Fencing => driver.delay() + self.timeout,
            _ => LAST_TIMEOUT,
        }
    }

    async fn until_no_quorum(&self) {
        while self.replica.has_quorum() {
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Records in the Raft log that this node is starting an attempt to fence `node`. Before that, it gives
    /// `node` a chance to object, because `node` can no longer release the storage by itself once the attempt
    /// has begun.
    async fn begin(&self, node: NodeId, client: &StorageClient, within: Duration) {
        let begin = StorageChange::BeginFence { by: self.replica.id() };
        let Some(objections) = &self.objections else { return self.change(node, Some(client), begin).await };
        let evidence = tokio::select! {
            evidence = objections.evidence(&self.replica, node) => evidence,
            () = self.until_no_quorum() => return,
            _ = timeout(within, self.changed(node, Some(client))) => return,
        };
        match evidence {
            Ok(evidence) => {
                self.change(node, Some(client), begin).await;
                objections.keep(&self.replica, node, evidence);
            }
            Err(error) => self.report(node, client, Err(error)).await,
        }
    }

    /// `reset_at` is when the node's watchdog has fenced it, if it has one.
    async fn attempt(&self, driver: &D, node: NodeId, reset_at: Option<Instant>) -> Result<String> {
        let grounds = match &self.objections {
            Some(objections) => Some(display(objections.evidence(&self.replica, node).await?.grounds)),
            None => None,
        };
        info!(target: audit::TARGET, node_id = %node, grounds, "fencing a dead node at the storage");
        // One attempt may use only half of the timeout, so that another node has time to try as well.
        let limit = (driver.delay() + self.fence_timeout(StorageState::Fencing)) / 2;
        let limit = limit.max(driver.patience(node));
        let by_driver = async {
            let fenced = timeout(limit, driver.fence(&self.replica, node)).await;
            fenced.with_context(|| format!("no result within {limit:?}"))?
        };
        let Some(reset_at) = reset_at else { return by_driver.await };
        let log = |error: &anyhow::Error| {
            warn!(node_id = %node, error = format!("{error:#}"), "no fence agent has succeeded; waiting for the node's watchdog");
        };
        tokio::select! {
            Ok(receipt) = async { by_driver.await.inspect_err(log) } => Ok(receipt),
            () = sleep_until(reset_at.into()) => Ok(String::new()),
        }
    }

    async fn report(&self, node: NodeId, client: &StorageClient, result: Result<String>) {
        let error = match result {
            Ok(receipt) => {
                info!(target: audit::TARGET, node_id = %node, "fenced a dead node at the storage");
                return self
                    .change(node, Some(client), StorageChange::ConfirmFence { receipt: receipt.into() })
                    .await;
            }
            Err(error) => error,
        };
        warn!(target: audit::TARGET, node_id = %node, error = format!("{error:#}"), "an attempt at the storage fence has failed");
        if client.fencer == Some(self.replica.id()) {
            self.change(node, Some(client), StorageChange::RequestFence).await;
        }
        report_failure(&self.replica, &format!("fence {node}"), &error).await;
        sleep(RETRY_INTERVAL).await;
    }

    pub(crate) fn client(&self, node: NodeId) -> Option<StorageClient> {
        self.replica.read(|state| state.storage(node).cloned())
    }

    /// Commits a change to a node's storage state, and waits until it is applied locally. The change has no
    /// effect if the state no longer equals `known`.
    pub(crate) async fn change(&self, node: NodeId, known: Option<&StorageClient>, change: StorageChange) {
        let replica = &self.replica;
        let after = known.map_or(0, |client| client.changed_at);
        match replica.propose_until_answered(Command::ChangeStorage { node, after, change }).await {
            Some((log_id, _)) => replica.applied_through(log_id.index).await,
            // This node is shutting down.
            None => std::future::pending().await,
        }
    }

    /// Waits until a node's storage state differs from `known`.
    pub(crate) async fn changed(&self, node: NodeId, known: Option<&StorageClient>) {
        self.replica.changed(&true, |state| state.storage(node) == known).await;
    }
}
