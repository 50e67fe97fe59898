//! Lets a follower complete a request of its SMB service without waiting for the leader's response.
//!
//! The follower forwards the request to the leader, but computes the outcome itself when it applies the log
//! entry. That usually happens before the response arrives: the leader announces a commit at once, but delays
//! its responses in order to batch them.

use std::collections::BTreeMap;

use parking_lot::Mutex;
use statedb::{Command, LogId, Outcome, Owner};
use tokio::sync::oneshot;

/// Identifies a request: the incarnation (run) of the SMB service that sent it, and its sequence number.
type Key = (Owner, u64);

/// The channel that returns the entry's position and outcome to the waiting request.
pub(super) type Responder = oneshot::Sender<(LogId, Outcome)>;

/// The requests that this node has forwarded to the leader and that still have a waiting caller. Each caller
/// waits until this node has applied the log entry for its request.
#[derive(Debug, Default)]
pub(super) struct OwnRequests(Mutex<BTreeMap<Key, Responder>>);

impl OwnRequests {
    /// Waits until the entry of a command is applied here. Waits forever if the command is not a request of
    /// an SMB service, or if this node gets a snapshot instead of the entry.
    pub(super) async fn decided(&self, command: &Command) -> (LogId, Outcome) {
        let Some(key) = key(command) else { return std::future::pending().await };
        let (responder, responded) = oneshot::channel();
        self.0.lock().insert(key, responder);
        let _expected = Expected { requests: self, key };
        match responded.await {
            Ok(decided) => decided,
            // A retry of the same request has replaced our sender in the map and will receive the outcome, so
            // this call never completes.
            Err(_) => std::future::pending().await,
        }
    }

    /// Removes the waiter for a command's entry, if there is one, and returns its response channel.
    pub(super) fn take(&self, command: &Command) -> Option<Responder> {
        self.0.lock().remove(&key(command)?)
    }
}

/// Whether a node that forwards `command` to the leader can learn the outcome by itself, when it applies the
/// command's log entry.
pub(super) fn is_decided_by_sender(command: &Command) -> bool {
    key(command).is_some()
}

fn key(command: &Command) -> Option<Key> {
    match command {
        Command::FromSmbServer { origin, .. } => Some((origin.owner, origin.sequence)),
        _ => None,
    }
}

/// A guard that removes the waiter when it is dropped.
struct Expected<'a> {
    requests: &'a OwnRequests,
    key: Key,
}

impl Drop for Expected<'_> {
    fn drop(&mut self) {
        self.requests.0.lock().remove(&self.key);
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;
    use statedb::{DurableFileId, Incarnation, NodeId, Origin, Request};

    use super::*;

    fn close(sequence: u64) -> Command {
        let owner = Owner { node: NodeId(2), incarnation: Incarnation(1) };
        let origin = Origin { owner, sequence, first_outstanding: 0 };
        Command::FromSmbServer { origin, request: Request::Close(DurableFileId(7)) }
    }

    #[tokio::test]
    async fn a_request_is_decided_by_its_own_entry() {
        let requests = OwnRequests::default();
        let command = close(1);
        let mut decided = std::pin::pin!(requests.decided(&command));
        assert_eq!(decided.as_mut().now_or_never(), None);
        assert!(requests.take(&close(2)).is_none() && requests.take(&Command::Barrier).is_none());
        let responder = requests.take(&command).expect("it is expected");
        responder.send((LogId::default(), Outcome::Closed)).expect("it waits");
        assert_eq!(decided.await, (LogId::default(), Outcome::Closed));

        assert_eq!(requests.decided(&command).now_or_never(), None);
        assert!(requests.take(&command).is_none(), "nobody waits any more");
    }
}
