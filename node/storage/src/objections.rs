//! A node fences only a machine that it cannot reach itself, or that agrees because its storage has failed.
//!
//! The log is no evidence for either: a voter can forge the death of a node, the order to fence it, and its
//! address in the membership. So the node is asked at the address that it has authenticated itself. The
//! asking begins when its heartbeats stop, so that the result is there when the fence is due.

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
use crate::config::StorageKind;

/// The bounds for the time that a node has to respond. The leader can forge the cluster's timeout.
const RESPONSE_TIMEOUT_MIN: Duration = Duration::from_millis(400);
const RESPONSE_TIMEOUT_MAX: Duration = Duration::from_secs(2);

/// How long an attempt waits for its grounds: a request that is in flight, and a new one.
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
    /// `own` has the node's response from each of its addresses. `of_machine` is that of whichever node runs
    /// on its machine now, which can only object. `is_heard` refers to the node's heartbeats.
    fn of(own: &[Option<bool>], of_machine: Option<bool>, is_heard: bool) -> Option<Self> {
        match own.iter().flatten().max() {
            _ if of_machine == Some(true) => None,
            Some(true) => None,
            Some(false) => Some(Self::Agreed),
            None => (!is_heard).then_some(Self::Unreachable),
        }
    }
}

/// Why a node may be fenced, and the machine that was asked.
pub(crate) type Evidence = (Grounds, FencedMachine);

/// Asks the other nodes whether they object to their fence.
#[derive(Debug)]
pub struct Objections {
    evidence: watch::Sender<BTreeMap<NodeId, Evidence>>,
    /// Whether a fence hits a whole machine, which may be another node by now.
    hits_machine: bool,
}

impl Objections {
    /// `None` if Holdfast has no fence for this storage that could harm a node.
    pub(crate) fn of(kind: StorageKind) -> Option<Self> {
        let hits_machine = kind == StorageKind::FenceAgent;
        (hits_machine || kind == StorageKind::Cephfs)
            .then(|| Self { evidence: watch::Sender::default(), hits_machine })
    }

    /// Never returns.
    pub(crate) async fn ask_repeatedly(&self, replica: &Replica) {
        loop {
            let began_at = Instant::now();
            let mut nodes = replica.read(|state| Vec::from_iter(state.nodes().map(|(node, _)| node)));
            nodes.retain(|node| *node != replica.id());
            let found = join_all(nodes.iter().map(|node| ask(replica, *node, self.hits_machine))).await;
            self.evidence.send_modify(|all| {
                // A node that returns after the first attempt cannot release the storage any more.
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
        let (grounds, asked) = all.borrow().get(&node).cloned().context(
            "it answers this node and objects, so the order to fence it may be forged: see docs/operating/security.md",
        )?;
        ensure!(asked == machine_of(replica, node)?, "its host name or address has changed during the fence");
        Ok((grounds, asked))
    }

    /// Keeps the evidence on which a fence has begun. The node may have objected during that commit.
    pub(crate) fn keep(&self, replica: &Replica, node: NodeId, evidence: Evidence) {
        if has_fence_begun(replica, node) {
            self.evidence.send_modify(|all| drop(all.insert(node, evidence)));
        }
    }
}

/// The machine that a fence of this node hits.
pub(crate) fn machine_of(replica: &Replica, node: NodeId) -> Result<FencedMachine> {
    // Release 0.2.0 records none.
    let untagged = || {
        let host = replica.read(|state| Some(state.storage(node)?.host.clone()))?;
        Some(FencedMachine { host, address: "".into(), tag: Vec::new() })
    };
    replica
        .read(|state| state.fence_target(node)?.machine.clone())
        .or_else(untagged)
        .filter(|machine| machine.is_accepted(node, replica.authenticator()))
        .context("its host name and address are not authenticated: see docs/operating/security.md")
}

fn has_fence_begun(replica: &Replica, node: NodeId) -> bool {
    replica.read(|state| state.storage(node).is_some_and(StorageClient::has_fence_begun))
}

/// Asks a node if its fence is due, or may soon be.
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
    // The record may be from before a change of the address.
    let members = replica.members();
    let mut addresses = BTreeSet::from_iter(members.get(node.0).map(|member| &*member.address));
    addresses.insert(&machine.address);
    let within = (node_down_after / 2).clamp(RESPONSE_TIMEOUT_MIN, RESPONSE_TIMEOUT_MAX);
    let asked = Vec::from_iter(
        addresses.into_iter().map(|address| peers.objects_to_fence(node, address, Some(node), within)),
    );
    let of_machine = hits_machine.then(|| peers.objects_to_fence(node, &machine.address, None, within));
    let (own, of_machine) = tokio::join!(join_all(asked), OptionFuture::from(of_machine));
    Some((Grounds::of(&own, of_machine.flatten(), is_heard())?, machine))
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
