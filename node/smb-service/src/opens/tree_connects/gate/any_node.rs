//! The gate of a Samba cluster: a client may enter a share through any node, if its storage is coherent.
//!
//! The `smbd`s share their databases, so they detect conflicting opens themselves. But where each node reads
//! from a cache of its own, as on NFS, they would still lose each other's updates. Such a share has one
//! serving node at a time, as with separate servers.

use std::collections::{BTreeMap, BTreeSet};

use cluster::proposer::RequestError;
use futures::future::{BoxFuture, join_all, ready};
use parking_lot::Mutex;
use statedb::{ClusterVersion, FileKey, NodeId, ShareName, State};
use support::mounts::Mounts;
use support::os;

use super::serving_node::ServingNode;
use super::{Gate, GateDecision, GatePolicy, Root};

/// Admits clients to every share on coherent storage.
#[derive(Debug, Default)]
pub(crate) struct AnyNode {
    one_node: ServingNode,
    /// The shares that clients have entered without a serving node, each with the last root that `smbd` has
    /// reported to this sidecar.
    unserved: Mutex<BTreeMap<ShareName, Option<Root>>>,
}

impl AnyNode {
    /// Asks to serve a share whose clients are here already. Returns whether they have to leave.
    async fn must_yield(&self, gate: &Gate, share: &ShareName, root: &Root) -> bool {
        let decision = self.one_node.enter(gate, share, root).await;
        if !gate.tree_connects().has(share) {
            // An error means that the incarnation has ended, which releases the share too.
            _ = self.release(gate, [share.clone()].into()).await;
            return false;
        }
        match decision {
            Ok(GateDecision::Enter) => {
                self.unserved.lock().remove(share);
                false
            }
            // If several nodes have opens and none serves the share, the one with the lowest id keeps them.
            Ok(GateDecision::ServedBy(other)) => {
                other.node < gate.replica.id()
                    || gate.replica.read(|state| state.shares().any(|(_, serving)| serving == other))
            }
            _ => false,
        }
    }
}

/// Whether only one node at a time may serve the files at `root`.
fn needs_one_node(gate: &Gate, share: &ShareName, root: &Root, mounts: &Mounts) -> bool {
    // The nodes of an earlier release admit clients without asking, and the cluster would refuse their opens.
    if gate.replica.timeouts().version() < ClusterVersion::V7 {
        return false;
    }
    // Another node may know more than this one: its smb.conf or its mounts may be newer.
    if gate.replica.read(|state| state.serving_node(share).is_some()) {
        return true;
    }
    let config = gate.smbd.shares.config();
    let section = config.section_of(share);
    let (directory, bypasses_kernel) = match section {
        // The shim does not know the root of a share in an unknown Samba.
        Some(section) if root.follows_wide_links => (section.fixed_directory(), section.bypasses_kernel()),
        _ => (Some(root.directory.clone()), root.bypasses_kernel),
    };
    let Some(directory) = directory.filter(|_| !bypasses_kernel) else { return false };
    let is_declared = section.is_some_and(|section| section.is_declared_coherent);
    if mounts.incoherent_in(directory.as_str().as_ref(), is_declared).is_none() {
        return false;
    }
    let is_read_only = section.is_some_and(|section| config.is_read_only_for_all(section));
    !is_read_only || gate.replica.read(|state| !state.shares_at(&[directory].into()).is_empty())
}

/// The mounts of the process that has reported `root`. The sidecar itself may not see them.
async fn mounts_of(root: &Root) -> Mounts {
    let process = root.process;
    os::run_blocking(move || Mounts::of_process(process).or_else(|_| Mounts::read()).unwrap_or_default())
        .await
}

impl GatePolicy for AnyNode {
    /// Returns true if the client has to wait for a fence, which happens in two cases. Either the writes of a
    /// dead node could still overwrite newer data, or a dead node was about to delete a file for this client.
    fn waits_for_fence(&self, state: &State, here: NodeId, client: &str) -> bool {
        let deletes_for_client = |dead| {
            state
                .deleting_opens()
                .any(|open| open.holder() == Some(dead) && *open.description.client_address == *client)
        };
        state.late_writers(here).next().is_some() || state.awaiting_fence().any(deletes_for_client)
    }

    /// Returns at once, so that a drained node refuses the client without delay. The public address has
    /// already moved to another node. That node cannot admit the client as long as an `smbd` process on this
    /// node is keeping the client waiting.
    fn wait_while_drained<'a>(&'a self, _: &'a Gate, _: &'a ShareName) -> BoxFuture<'a, ()> {
        Box::pin(ready(()))
    }

    /// Runs no hooks, because every node has the storage all the time.
    fn take_over<'a>(
        &'a self,
        _: &'a Gate,
        _: &'a ShareName,
    ) -> BoxFuture<'a, Result<GateDecision, RequestError>> {
        Box::pin(ready(Ok(GateDecision::Enter)))
    }

    fn lose_storage(&self) -> BoxFuture<'_, ()> {
        Box::pin(ready(()))
    }

    /// On coherent storage, admits the client at once. A returning client waits later, when it looks up its
    /// open.
    fn enter<'a>(
        &'a self,
        gate: &'a Gate,
        share: &'a ShareName,
        root: &'a Root,
    ) -> BoxFuture<'a, Result<GateDecision, RequestError>> {
        Box::pin(async move {
            if self.needs_one_node(gate, share, root).await {
                return self.one_node.enter(gate, share, root).await;
            }
            self.unserved.lock().insert(share.clone(), Some(root.clone()));
            Ok(GateDecision::Enter)
        })
    }

    fn enter_file<'a>(
        &'a self,
        gate: &'a Gate,
        share: &'a ShareName,
        file: FileKey,
    ) -> BoxFuture<'a, Result<GateDecision, RequestError>> {
        match gate.replica.read(|state| state.serving_node(share)) {
            Some(_) => self.one_node.enter_file(gate, share, file),
            None => Box::pin(ready(Ok(GateDecision::Enter))),
        }
    }

    fn needs_one_node<'a>(
        &'a self,
        gate: &'a Gate,
        share: &'a ShareName,
        root: &'a Root,
    ) -> BoxFuture<'a, bool> {
        Box::pin(async move { needs_one_node(gate, share, root, &mounts_of(root).await) })
    }

    fn resume(&self, entered: BTreeSet<ShareName>) {
        self.unserved.lock().extend(entered.into_iter().map(|share| (share, None)));
    }

    /// A share can come to need one node while it has clients: after an upgrade, an edit or a new mount.
    fn wrongly_entered<'a>(
        &'a self,
        gate: &'a Gate,
        mounts: &'a Mounts,
    ) -> BoxFuture<'a, BTreeSet<ShareName>> {
        let unserved = self.unserved.lock().clone();
        let config = gate.smbd.shares.config();
        let examine = move |(share, root): (ShareName, Option<Root>)| {
            let root = root.or_else(|| {
                let section = config.section_of(&share)?;
                Some(Root {
                    directory: section.fixed_directory()?,
                    device: None,
                    follows_wide_links: false,
                    bypasses_kernel: section.bypasses_kernel(),
                    process: std::process::id(),
                })
            });
            let root = root.filter(|root| needs_one_node(gate, &share, root, mounts))?;
            Some(async move { self.must_yield(gate, &share, &root).await.then_some(share) })
        };
        let asked = join_all(Vec::from_iter(unserved.into_iter().filter_map(examine)));
        Box::pin(async move { asked.await.into_iter().flatten().collect() })
    }

    fn release<'a>(
        &'a self,
        gate: &'a Gate,
        mut shares: BTreeSet<ShareName>,
    ) -> BoxFuture<'a, Result<(), RequestError>> {
        shares.retain(|share| !gate.tree_connects().has(share));
        shares.iter().for_each(|share| drop(self.unserved.lock().remove(share)));
        let here = gate.proposer.owner();
        gate.replica.read(|state| shares.retain(|share| state.serving_node(share) == Some(here)));
        self.one_node.release(gate, shares)
    }
}
