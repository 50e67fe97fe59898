//! Measures access to a file on which clients of three different nodes hold byte-range locks, as with a
//! shared database. The handles are not durable.

use std::time::{Duration, Instant};

use futures::future::try_join_all;

use super::{Pair, Server};
use harness::smb_client::{Client, CreateRequest, LockElement, Opened, SmbError};

/// The operations that [`Pair::shared_file`] measures.
pub const SHARED_FILE_WORK: [&str; 5] = [
    "READ, in turn",
    "LOCK + WRITE + UNLOCK, in turn",
    "READ, all at once",
    "LOCK + WRITE + UNLOCK, all at once",
    "LOCK + WRITE + UNLOCK, beside two readers",
];

/// How long each server works before it is the other's turn.
const TURN: Duration = Duration::from_millis(250);

async fn operate(opens: &[Opened], node: usize, writes: bool) -> Result<(), SmbError> {
    let open = &opens[node];
    let at = 1 + node as u64;
    if !writes {
        return open.read(0, 1).await.map(drop);
    }
    open.lock(&[LockElement::exclusive(at, 1)]).await?;
    open.write(at, b"x").await?;
    open.lock(&[LockElement::unlock(at, 1)]).await
}

/// Repeats one operation until the time `TURN` has passed. `work` is the index of that operation in
/// [`SHARED_FILE_WORK`]. Returns the mean number of operations that each measured client has completed.
async fn turn(opens: &[Opened], work: usize) -> Result<f64, SmbError> {
    let began = Instant::now();
    let is_in_turn = work < 2;
    let client = async |node: usize| {
        let writes = work % 2 == 1 || (work == 4 && node == 0);
        let mut count = 0;
        while began.elapsed() < TURN {
            operate(opens, if is_in_turn { count % opens.len() } else { node }, writes).await?;
            count += 1;
        }
        Ok::<_, SmbError>(count as f64 * TURN.div_duration_f64(began.elapsed()))
    };
    let mut counts = try_join_all((0..if is_in_turn { 1 } else { opens.len() }).map(client)).await?;
    counts.truncate(if work == 4 { 1 } else { opens.len() });
    Ok(counts.iter().sum::<f64>() / counts.len() as f64)
}

/// Whether a client on another node can read a byte that the first client has locked.
async fn misses_a_lock(opens: &[Opened]) -> Result<bool, SmbError> {
    opens[0].lock(&[LockElement::exclusive(0, 1)]).await?;
    let reads = [opens[1].read(0, 1).await, opens[2].read(0, 1).await];
    opens[0].lock(&[LockElement::unlock(0, 1)]).await?;
    Ok(reads.iter().any(Result::is_ok))
}

impl Pair {
    /// Measures each operation in [`SHARED_FILE_WORK`] on both clusters. Each result holds the mean time in
    /// ms, and the number of turns after which a client was able to read a byte that another client had
    /// locked. Such a read shows that `smbd` used a stale copy of the locks. That `smbd` then looks faster
    /// than it should, because it does not compete with the other nodes for the lock record.
    pub async fn shared_file(&self, turns: u32) -> Result<Vec<[(f64, u32); 2]>, SmbError> {
        let mut files = Vec::new();
        for Server { cluster, .. } in &self.servers {
            let mut opens = Vec::new();
            for node in 0..3 {
                let (_, share) = cluster.connect(&Client::new(cluster.credentials()), node).await?;
                opens.push(share.create(CreateRequest::new("database")).await?);
                opens[node].write(0, b"data").await?;
                opens[node].lock(&[LockElement::exclusive(100 + node as u64, 1)]).await?;
            }
            files.push(opens);
        }
        let mut counts = vec![[(0.0, 0); 2]; SHARED_FILE_WORK.len()];
        for _ in 0..turns {
            for (work, counts) in counts.iter_mut().enumerate() {
                for ((count, stale), opens) in counts.iter_mut().zip(&files) {
                    *count += turn(opens, work).await?;
                    *stale += u32::from(misses_a_lock(opens).await?);
                }
            }
        }
        Ok(counts
            .into_iter()
            .map(|counts| counts.map(|(count, stale)| ((TURN * turns).as_secs_f64() * 1e3 / count, stale)))
            .collect())
    }
}
