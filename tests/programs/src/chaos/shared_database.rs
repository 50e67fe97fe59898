//! Checks that byte-range locks and lease breaks work across the nodes of a Samba cluster.
//!
//! Each node has one client, whose handles are not durable. All clients increment a common counter under a
//! byte-range lock. Each client also caches a file of its own under a lease, and writes to the file that the
//! next node's client caches.

use std::{
    collections::BTreeSet,
    sync::{Arc, Mutex, MutexGuard},
    time::Duration,
};

use tokio::time;

use super::{
    oracle::ViolationKind,
    shared_state::{Phase, SharedState, share_at},
};
use harness::smb_client::{
    Client, CreateRequest, Lease, LeaseState, LockElement, NtStatus, Opened, SmbError,
};

/// The share for this module's clients. They need a separate share because, unlike the other clients, they do
/// not move to a single node before a power cut.
pub(super) const SHARE: &str = "database";

const PAUSE: Duration = Duration::from_millis(50);

/// The number of loop iterations for which a reader waits for a lease break. After that, the break counts as
/// lost. A short wait is enough, because the break reaches the reader's node before the write is
/// acknowledged.
const TURNS_FOR_BREAK: u32 = 20;

/// Tracks the leases that one client gets on its cached file. The leases are numbered consecutively, starting
/// at 1.
#[derive(Clone, Copy, Debug, Default)]
struct Leases {
    /// The number of the newest lease.
    granted: u64,
    /// The number of the last lease during which another client wrote to the file.
    written: u64,
}

/// The counter values and leases that the servers have acknowledged to the clients.
#[derive(Debug)]
pub(super) struct Database {
    /// The values of the counter that were written and flushed.
    values: Mutex<BTreeSet<u64>>,
    /// The leases of each node's client.
    leases: Vec<Mutex<Leases>>,
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().expect("no thread panics while holding it")
}

impl Database {
    pub(super) fn new(nodes: usize) -> Self {
        Self { values: Mutex::default(), leases: (0..nodes).map(|_| Mutex::default()).collect() }
    }

    /// Runs the client of `node` until the end of the test. The client works whenever that node is serving,
    /// and keeps trying to reconnect when it is not.
    pub(super) async fn run(self: Arc<Self>, node: usize, shared: Arc<SharedState>) {
        let client = Client::new(shared.credentials.clone());
        let address = shared.nodes[node];
        while shared.phase() != Phase::End {
            if let Ok(session) = client.connect(address).await {
                let work = async {
                    let tree = session.tree_connect(&share_at(address, SHARE)).await?;
                    self.work(node, &tree, &shared).await
                };
                // Errors are expected: a fault can end the client's handles or keep it out of the share.
                let _ = work.await;
                session.drop_connection().await;
            }
            time::sleep(10 * PAUSE).await;
        }
        if lock(&self.values).is_empty() || self.leases.iter().all(|leases| lock(leases).written == 0) {
            shared.oracle.violation(ViolationKind::Unavailable, "the shared database was never used", None);
        }
    }

    async fn work(
        &self,
        node: usize,
        tree: &harness::smb_client::Tree,
        shared: &SharedState,
    ) -> Result<(), SmbError> {
        let next = (node + 1) % self.leases.len();
        let mut breaks = tree.session().breaks();
        let counter = tree.create(CreateRequest::new("counter")).await?;
        loop {
            let request = CreateRequest::new(node.to_string()).with_lease(Lease::request(LeaseState::READ));
            let cached = tree.create(request).await?;
            let mut turns = 0;
            lock(&self.leases[node]).granted += 1;
            while breaks.next(PAUSE).await.is_none() && cached.lease_state() == LeaseState::READ {
                if shared.phase() == Phase::End {
                    return Ok(());
                }
                self.increment(&counter, shared).await?;
                // The client on node `next` holds a lease on its own file. Write to that file only once per
                // lease. If the lease break for the first write were lost, a second write would trigger
                // another break, and we would not notice the loss.
                let Leases { granted, written } = *lock(&self.leases[next]);
                if written < granted {
                    let file = tree.create(CreateRequest::new(next.to_string())).await?;
                    // Pause, so that a fault has a chance to occur while the writer's node owns Samba's
                    // records for this file.
                    time::sleep(4 * PAUSE).await;
                    file.write(0, b"new").await?;
                    lock(&self.leases[next]).written = granted;
                    file.close().await?;
                }
                let Leases { granted, written } = *lock(&self.leases[node]);
                turns += u32::from(written == granted);
                if turns > TURNS_FOR_BREAK {
                    let what = format!("a reader at node {node} keeps its lease after an acknowledged write");
                    shared.oracle.violation(ViolationKind::StaleCache, what, None);
                    break;
                }
            }
            shared.oracle.count(|account| account.lease_checks += 1);
            cached.close().await?;
        }
    }

    async fn increment(&self, counter: &Opened, shared: &SharedState) -> Result<(), SmbError> {
        let known = lock(&self.values).last().copied().unwrap_or(0);
        match counter.lock(&[LockElement::exclusive(0, 8)]).await {
            Err(error) if error.status() == Some(NtStatus::LOCK_NOT_GRANTED) => return Ok(()),
            locked => locked?,
        }
        let value = match counter.read(0, 8).await {
            Err(error) if error.status() == Some(NtStatus::END_OF_FILE) => 0,
            read => read?.try_into().map_or(0, u64::from_le_bytes),
        } + 1;
        counter.write(0, &value.to_le_bytes()).await?;
        counter.flush().await?;
        shared.oracle.count(|account| account.exclusive_grants += 1);
        if !lock(&self.values).insert(value) || value <= known {
            let what = format!("an increment under an exclusive lock gave {value} again, after {known}");
            shared.oracle.violation(ViolationKind::OwnedTwice, what, None);
        }
        counter.lock(&[LockElement::unlock(0, 8)]).await
    }
}
