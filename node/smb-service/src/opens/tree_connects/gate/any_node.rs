//! The gate of a Samba cluster: a client may enter a share through any node.
//!
//! The `smbd`s share their databases, so they detect conflicting opens themselves. No node has to request or
//! release a share.

use std::collections::BTreeSet;

use cluster::proposer::RequestError;
use futures::future::{BoxFuture, ready};
use statedb::{NodeId, ShareName, State};

use super::{Gate, GateDecision, GatePolicy, Root};

/// Admits clients to every share.
#[derive(Debug)]
pub(crate) struct AnyNode;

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

    /// Admits the client at once. A returning client waits later, when it looks up its open.
    fn enter<'a>(
        &'a self,
        _: &'a Gate,
        _: &'a ShareName,
        _: &'a Root,
    ) -> BoxFuture<'a, Result<GateDecision, RequestError>> {
        Box::pin(ready(Ok(GateDecision::Enter)))
    }

    fn release<'a>(&'a self, _: &'a Gate, _: BTreeSet<ShareName>) -> BoxFuture<'a, Result<(), RequestError>> {
        Box::pin(ready(Ok(())))
    }
}
