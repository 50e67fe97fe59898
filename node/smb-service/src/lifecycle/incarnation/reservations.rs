//! Keeps other clients out of the files that a dead node's Linux clients [reserve](Open::is_reserving), and
//! ends the reservations of a client that is back.

use std::collections::{BTreeMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

use cluster::replica::Replica;
use futures::future::join_all;
use parking_lot::Mutex;
use statedb::{ClientGuid, Command, Contender, DurableFileId, Open, State};
use tokio::time::{sleep, timeout};
use tracing::warn;

use super::Incarnation;

/// A client that is back keeps its reservations for one to two times this long. Linux reclaims its handles at
/// once, except those that it has closed while it had no server.
const GRACE: Duration = Duration::from_secs(2);

/// How long a CREATE waits for a reserved file. It covers a tickle ACK, the reconnect, and twice [`GRACE`].
/// The process serves no other request meanwhile.
const HELD_MAX: Duration = Duration::from_secs(8);

/// The Linux clients of this node, by their processes.
#[derive(Clone, Debug, Default)]
pub(crate) struct LinuxClients(Arc<Mutex<BTreeMap<u32, ClientGuid>>>);

impl LinuxClients {
    pub(super) fn insert(&self, process: u32, client: ClientGuid) {
        self.0.lock().insert(process, client);
    }

    pub(super) fn remove(&self, process: u32) {
        self.0.lock().remove(&process);
    }

    /// Ends the reservations of these clients. Never returns.
    pub(crate) async fn end_reservations(self, replica: Replica) {
        loop {
            replica.until(|state| state.reserving_opens().next().is_some()).await;
            let before = self.reserving_opens(&replica);
            sleep(GRACE).await;
            let due = Vec::from_iter(self.reserving_opens(&replica).intersection(&before).copied());
            let entry_max = replica.read(|state| state.limits().opens_per_entry_max);
            for opens in due.chunks(usize::try_from(entry_max).unwrap_or(usize::MAX)) {
                replica.propose_until_answered(Command::EndReservations { opens: opens.into() }).await;
            }
        }
    }

    fn reserving_opens(&self, replica: &Replica) -> HashSet<DurableFileId> {
        let clients: HashSet<_> = self.0.lock().values().copied().collect();
        replica.read(|state| {
            let opens = state.reserving_opens().map(|open| &open.description);
            opens
                .filter(|open| clients.contains(&open.client_guid))
                .map(|open| open.durable_file_id)
                .collect()
        })
    }
}

impl Incarnation {
    /// Waits until nothing reserves the file of `contender`. Returns true if something still does.
    pub(super) async fn stays_reserved(&self, contender: Contender<'_>, process: u32) -> bool {
        let (replica, own) = (&self.opens.replica, self.owner());
        // A lease break would close the open of a node that has died, but is not declared down yet.
        let of_other_nodes: BTreeMap<_, _> = replica.read(|state| {
            let connected = |open: &Open| Some((open.connected_through()?, open.description.durable_file_id));
            let opens = state.reservations(own.node, contender).filter_map(connected);
            opens.filter(|(at, _)| *at != own && state.is_up(*at)).collect()
        });
        let answered = join_all(of_other_nodes.values().map(|open| self.until_released(*open, process)));
        let _ = timeout(replica.timeouts().now().declaration_within(), answered).await;

        let awaited = |state: &State| {
            let open = state.reservations(own.node, contender).find(|open| state.awaits_client(open))?;
            Some(open.description.durable_file_id)
        };
        let _ = timeout(HELD_MAX, replica.until(|state| awaited(state).is_none())).await;
        let Some(open) = replica.read(awaited) else { return false };
        warn!(durable_file_id = %open, client = contender.client_address, "refusing to open a file: it is reserved for a Linux client that has not noticed the death of its server yet; if that client is gone, run `holdfast handles close {open}`");
        true
    }
}
