//! Protects healthy nodes against forged fence orders. A node fences a machine only if it cannot reach that
//! machine, or if the machine agrees because its storage has failed.
//!
//! The Raft log cannot prove that a node is unreachable or that it agrees. A hostile voter can forge the
//! entry that declares the node dead, the order to fence it, and the node's address in the Raft membership.
//! We therefore contact the node directly, and ask whether it objects to being fenced. We use the address
//! that the node itself has recorded with an authentication tag. We start asking as soon as its heartbeats
//! stop, so that the answer is ready when the fence is due.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use cluster::fence_records::FenceRecord;
use cluster::replica::Replica;
use derive_more::Display;
use futures::future::{OptionFuture, join_all};
use statedb::{FencedMachine, NodeId, StorageClient, StorageState};
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use crate::POLL_INTERVAL;

/// The lower and upper limits on the timeout for a node's answer to whether it objects to being fenced. The
/// limits are needed because the timeout is derived from the setting `node_down_after`, and a hostile leader
/// could give that setting any value.
const RESPONSE_TIMEOUT_MIN: Duration = Duration::from_millis(400);
const RESPONSE_TIMEOUT_MAX: Duration = Duration::from_secs(2);

/// How long a fence attempt waits to learn whether the node to be fenced objects. The time is long enough for
/// a request that is already in flight to finish, and for one more request after it.
const GROUNDS_TIMEOUT: Duration = Duration::from_millis(4500);

/// Why a node may be fenced.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Display)]
pub(crate) enum Grounds {
    #[display("this node cannot reach it")]
    Unreachable,
    #[display("it does not object")]
    Agreed,
}

impl Grounds {
    /// Decides from the responses whether there are grounds to fence the target node. In each response,
    /// `Some(true)` is an objection, `Some(false)` is agreement, and `None` means that nobody answered.
    ///
    /// `own` holds the target node's responses, one for each of its addresses. `of_machine` is the response
    /// from whichever node now runs on the target's machine. An objection in `of_machine` prevents the fence,
    /// but agreement there does not justify it. `is_heard` says whether the target's heartbeats arrive.
    fn of(own: &[Option<bool>], of_machine: Option<bool>, is_heard: bool) -> Option<Self> {
        match own.iter().flatten().max() {
            _ if of_machine == Some(true) => None,
            Some(true) => None,
            Some(false) => Some(Self::Agreed),
            None => (!is_heard).then_some(Self::Unreachable),
        }
    }
}

/// The evidence that a node may be fenced, obtained by asking that node whether it objects.
#[derive(Clone, Debug)]
pub(crate) struct Evidence {
    pub(crate) grounds: Grounds,
    /// The machine that was asked. The grounds do not justify fencing any other machine.
    asked: FencedMachine,
}

/// Asks the other nodes whether they object to being fenced.
#[derive(Debug)]
pub struct Objections {
    evidence: watch::Sender<BTreeMap<NodeId, Evidence>>,
    /// Whether a fence hits the whole machine. If so, any other node that now runs there may object too.
    hits_machine: bool,
}

impl Objections {
    pub(crate) fn new(hits_machine: bool) -> Self {
        Self { evidence: watch::Sender::default(), hits_machine }
    }

    /// Keeps the evidence about all other nodes up to date. Never returns.
    pub(crate) async fn ask_repeatedly(&self, replica: &Replica) {
        loop {
            let began_at = Instant::now();
            let mut nodes = replica.read(|state| Vec::from_iter(state.nodes().map(|(node, _)| node)));
            nodes.retain(|node| *node != replica.id());
            let found = join_all(nodes.iter().map(|node| ask(replica, *node, self.hits_machine))).await;
            self.evidence.send_modify(|all| {
                // Discard the evidence from the previous round, except for nodes whose fence has already
                // begun. Such a node can no longer release the storage by itself, so its fence must be
                // completed even if it comes back and objects.
                all.retain(|node, _| has_fence_begun(replica, *node));
                all.extend(nodes.iter().zip(found).filter_map(|(node, found)| Some((*node, found?))));
            });
            sleep(POLL_INTERVAL.saturating_sub(began_at.elapsed())).await;
        }
    }

    /// Waits until a node may be fenced. Fails if it objects, or if its machine is unknown.
    pub(crate) async fn evidence(&self, replica: &Replica, node: NodeId) -> Result<Evidence> {
        machine_of(replica, node)?;
        let mut all = self.evidence.subscribe();
        let _ = timeout(GROUNDS_TIMEOUT, all.wait_for(|all| all.contains_key(&node))).await;
        let evidence = all.borrow().get(&node).cloned().context(
            "it answers this node and objects, so the order to fence it may be forged: see docs/operating/security.md",
        )?;
        ensure!(
            evidence.asked == machine_of(replica, node)?,
            "its host name or address has changed during the fence"
        );
        Ok(evidence)
    }

    /// Lets a fence that has begun run to completion. If `node` objects while the log entry that begins its
    /// fence is being committed, `ask_repeatedly` discards the evidence for the fence. This function puts
    /// that `evidence` back, provided that the fence has begun.
    pub(crate) fn keep(&self, replica: &Replica, node: NodeId, evidence: Evidence) {
        if has_fence_begun(replica, node) {
            self.evidence.send_modify(|all| drop(all.insert(node, evidence)));
        }
    }
}

/// Returns the authenticated host name and address that a fence of `node` would hit.
pub(crate) fn machine_of(replica: &Replica, node: NodeId) -> Result<FencedMachine> {
    replica
        .read(|state| state.fence_target(node)?.machine.clone())
        .filter(|machine| machine.is_accepted(node, replica.authenticator()))
        .context("its host name and address are not authenticated: see docs/operating/security.md")
}

fn has_fence_begun(replica: &Replica, node: NodeId) -> bool {
    replica.read(|state| state.storage(node).is_some_and(StorageClient::has_fence_begun))
}

/// Asks `node` whether it objects to being fenced, but only if its fence is due or may soon be due. Returns
/// `Some` if the answers justify the fence.
async fn ask(replica: &Replica, node: NodeId, hits_machine: bool) -> Option<Evidence> {
    let peers = replica.peers();
    let node_down_after = replica.timeouts().now().node_down_after();
    let is_heard = || peers.has_heard(node, node_down_after / 4);
    match replica.read(|state| Some(state.storage(node)?.state))? {
        StorageState::Fencing => {}
        StorageState::Attached | StorageState::Due if !is_heard() => {}
        _ => return None,
    }
    let machine = machine_of(replica, node).ok()?;
    // Ask the node at its address in the Raft membership as well, because `machine.address` may be outdated.
    let members = replica.members();
    let mut addresses = BTreeSet::from_iter(members.get(node.0).map(|member| &*member.address));
    addresses.insert(&machine.address);
    let within = (node_down_after / 2).clamp(RESPONSE_TIMEOUT_MIN, RESPONSE_TIMEOUT_MAX);
    let asked = Vec::from_iter(
        addresses.into_iter().map(|address| peers.objects_to_fence(node, address, Some(node), within)),
    );
    let of_machine = hits_machine.then(|| peers.objects_to_fence(node, &machine.address, None, within));
    let (own, of_machine) = tokio::join!(join_all(asked), OptionFuture::from(of_machine));
    Some(Evidence { grounds: Grounds::of(&own, of_machine.flatten(), is_heard())?, asked: machine })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn another_node_can_object_but_not_agree() {
        assert_eq!(Grounds::of(&[None], Some(true), false), None);
        assert_eq!(Grounds::of(&[None], Some(false), true), None);
    }

    #[test]
    fn one_objection_prevents_a_fence_whatever_another_address_says() {
        for (objections, is_heard, expected) in [
            ([None, None], false, Some(Grounds::Unreachable)),
            ([None, None], true, None),
            ([None, Some(false)], true, Some(Grounds::Agreed)),
            ([Some(true), None], false, None),
            ([Some(true), Some(false)], false, None),
        ] {
            assert_eq!(Grounds::of(&objections, None, is_heard), expected, "{objections:?} {is_heard}");
        }
    }
}
