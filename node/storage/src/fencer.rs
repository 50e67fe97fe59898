//! Carries out the fences that remediation has started. An attempt begins with a commit, so a minority fences
//! nobody, and one node acts at a time.
//!
//! A node pauses after a failed attempt, so that another one makes the next.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use cluster::net::audit;
use cluster::replica::Replica;
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use statedb::{Command, HookReport, NodeId, Owner, State, Step, StorageChange, StorageClient, StorageState};
use tokio::time::{sleep, timeout};
use tracing::field::display;
use tracing::{error, info, warn};

use crate::config::FENCE_TIMEOUT_MAX_MS;
use crate::objections::Objections;
use crate::{POLL_INTERVAL, RETRY_INTERVAL};

/// When a node that cannot fence gives up. That matters only if no other node is left to do so, or if
/// remediation holds the fence back.
pub(crate) const LAST_TIMEOUT: Duration = Duration::from_millis(2 * FENCE_TIMEOUT_MAX_MS);

/// Cuts machines off from one kind of storage.
pub trait Fence {
    /// Returns when no write of another machine can reach the storage any more, with a receipt by which the
    /// fence is lifted. Idempotent, and may be cancelled.
    fn fence(&self, replica: &Replica, node: NodeId) -> impl Future<Output = Result<String>> + Send;

    /// How long a fence waits by design. The timeout of the fence begins after that.
    fn delay(&self) -> Duration;
}

/// This node's part in the fences of others.
#[derive(Debug)]
pub struct Fencer<D> {
    /// The replicated state.
    pub replica: Replica,
    /// `None` if this node's storage needs no fence.
    pub driver: Option<D>,
    /// `None` if the fence only waits, and so cannot harm a machine.
    pub objections: Option<Objections>,
    /// `[storage] fence_timeout_ms`.
    pub timeout: Duration,
}

impl<D: Fence> Fencer<D> {
    /// Never returns.
    pub async fn fence_others(&self) {
        let replica = &self.replica;
        let awaiting =
            |state: &State| BTreeSet::from_iter(state.awaiting_fence().filter(|it| it.node != replica.id()));
        let (mut known, mut fences) = (BTreeSet::new(), FuturesUnordered::new());
        loop {
            let now = replica.read(awaiting);
            fences.extend(now.difference(&known).map(|dead| self.fence(*dead)));
            known = now;
            tokio::select! {
                () = replica.changed(&known, awaiting) => {}
                Some(()) = fences.next() => {}
            }
        }
    }

    /// Returns when an incarnation awaits no fence any more.
    async fn fence(&self, Owner { node, incarnation }: Owner) {
        let (replica, here) = (&self.replica, self.replica.id());
        let (mut since, mut heard_at, mut state) = (Instant::now(), Instant::now(), StorageState::Due);
        while let Some(client) =
            self.client(node).filter(|it| it.awaits_fence() && it.incarnation == incarnation)
        {
            // A node that answers releases the storage itself, and is waited for, unless it is known to
            // have lost the storage.
            let was_ended = replica
                .read(|state| state.step_in_force(node).is_some_and(|taken| taken.step == Step::EndSmbd));
            let is_releasing = client.state == StorageState::Due && replica.is_reachable(node) && !was_ended;
            if std::mem::replace(&mut state, client.state) != client.state
                || is_releasing
                || !replica.has_quorum()
            {
                since = Instant::now();
            }
            if client.fencer.is_none_or(|fencer| replica.is_reachable(fencer)) {
                heard_at = Instant::now();
            }
            let is_free = match client.fencer {
                _ if replica.read(|state| state.is_being_fenced(here)) => false,
                // By then it has noticed that it has no quorum, and has ended its attempt.
                Some(_) => heard_at.elapsed() >= replica.timeouts().now().node_down_after(),
                None => state == StorageState::Fencing,
            };
            let left = self.fence_timeout(state).saturating_sub(since.elapsed());
            match &self.driver {
                _ if left.is_zero() => {
                    error!(node_id = %node, "the storage fence has failed; closing the handles of the node");
                    self.change(node, Some(&client), StorageChange::AbandonFence).await;
                }
                Some(driver) if client.fencer == Some(here) && replica.has_quorum() => tokio::select! {
                    Ok(result) = timeout(left, self.attempt(driver, node)) => {
                        self.report(node, &client, result).await;
                    }
                    () = self.until_no_quorum() => {}
                    _ = timeout(left, self.changed(node, Some(&client))) => {}
                },
                Some(_) if is_free && replica.has_quorum() => self.begin(node, &client, left).await,
                _ => drop(timeout(POLL_INTERVAL, self.changed(node, Some(&client))).await),
            }
        }
    }

    pub(crate) fn fence_timeout(&self, state: StorageState) -> Duration {
        match self.driver.as_ref().filter(|_| state == StorageState::Fencing) {
            Some(driver) => driver.delay() + self.timeout,
            None => LAST_TIMEOUT,
        }
    }

    async fn until_no_quorum(&self) {
        while self.replica.has_quorum() {
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Begins an attempt only with grounds, because the node cannot release the storage afterwards.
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

    async fn attempt(&self, driver: &D, node: NodeId) -> Result<String> {
        let grounds = match &self.objections {
            Some(objections) => Some(display(objections.evidence(&self.replica, node).await?.0)),
            None => None,
        };
        info!(target: audit::TARGET, node_id = %node, grounds, "fencing a dead node at the storage");
        // Half of the time for retries is left to another node.
        let limit = (driver.delay() + self.fence_timeout(StorageState::Fencing)) / 2;
        timeout(limit, driver.fence(&self.replica, node))
            .await
            .with_context(|| format!("no result within {limit:?}"))?
    }

    async fn report(&self, node: NodeId, client: &StorageClient, result: Result<String>) {
        let error = match result {
            Ok(receipt) => {
                info!(target: audit::TARGET, node_id = %node, "fenced a dead node at the storage");
                return self
                    .change(node, Some(client), StorageChange::ConfirmFence { receipt: receipt.into() })
                    .await;
            }
            Err(error) => format!("{error:#}"),
        };
        warn!(target: audit::TARGET, node_id = %node, error, "an attempt at the storage fence has failed");
        if client.fencer == Some(self.replica.id()) {
            self.change(node, Some(client), StorageChange::RequestFence).await;
        }
        let report = HookReport {
            node: self.replica.id(),
            program: "storage".into(),
            event: format!("fence {node}").into(),
            failure: Some(error.into()),
            output: "".into(),
        };
        self.replica.propose_until_answered(Command::ReportHook(report)).await;
        sleep(RETRY_INTERVAL).await;
    }

    pub(crate) fn client(&self, node: NodeId) -> Option<StorageClient> {
        self.replica.read(|state| state.storage(node).cloned())
    }

    /// Commits a change of a node's client, if that is still `known`, and applies it here.
    pub(crate) async fn change(&self, node: NodeId, known: Option<&StorageClient>, change: StorageChange) {
        let (replica, after) = (&self.replica, known.map_or(0, |client| client.changed_at));
        match replica.propose_until_answered(Command::ChangeStorage { node, after, change }).await {
            Some((log_id, _)) => replica.applied_through(log_id.index).await,
            // This node is shutting down.
            None => std::future::pending().await,
        }
    }

    /// Resolves when a node's client is not `known` any more.
    pub(crate) async fn changed(&self, node: NodeId, known: Option<&StorageClient>) {
        self.replica.changed(&true, |state| state.storage(node) == known).await;
    }
}
