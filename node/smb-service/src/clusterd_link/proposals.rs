//! Commits the changes that `clusterd` proposes. After a restart of this sidecar, `clusterd` may repeat a
//! proposal that is already committed.

use cluster::raft::ProposeError;
use cluster::replica::Replica;
use statedb::{Command, DatabaseChange, Instance, NodeId, SealedRow, State, Transaction, first_part};
use tokio::time::sleep;

use super::INTERVAL;

/// Commits a change, and waits until this node has applied it. An error explains why the change was refused.
pub(super) async fn decide(replica: &Replica, change: DatabaseChange) -> Result<(), String> {
    match &change {
        DatabaseChange::Commit { member, transaction: own } => {
            match first_part(&own.rows).len() < own.rows.len() {
                true => commit_in_parts(replica, *member, own).await?,
                false => apply(replica, change.clone()).await?,
            }
            let result = replica.read(|state| match state.databases().newest().get(&own.database) {
                Some(newest) if newest.id == own.id => Ok(()),
                Some(newest) if newest.sequence >= own.sequence => {
                    Err("conflicts with another one; repeat it")
                }
                _ if state.databases().cluster().member(replica.id()).is_none() => {
                    Err("comes from an expelled node")
                }
                _ => Err("exceeds the budget of the persistent databases; delete records"),
            });
            result.map_err(|why| format!("its transaction in {} {why}", own.database))
        }
        DatabaseChange::ChangeKey { key_id, .. } => {
            apply(replica, change.clone()).await?;
            let is_changed = replica.read(|state| state.databases().cluster().key_id == *key_id);
            is_changed.then_some(()).ok_or_else(|| "the key cannot change during a join".into())
        }
        _ => apply(replica, change).await,
    }
}

async fn apply(replica: &Replica, change: DatabaseChange) -> Result<(), String> {
    let log_id = loop {
        match replica.propose(Command::ChangeDatabases(change.clone())).await {
            Ok((log_id, _)) => break log_id,
            Err(ProposeError::Refused { reason }) => {
                return Err(format!("its transaction is refused: {reason}"));
            }
            Err(_) => sleep(INTERVAL).await,
        }
    };
    replica.applied_through(log_id.index).await;
    Ok(())
}

/// Commits a transaction that is too large for one log entry. `Ok` does not prove success, because it is also
/// returned if the transaction can no longer be committed. The caller has to look up the outcome in the
/// replicated state.
async fn commit_in_parts(replica: &Replica, member: Instance, own: &Transaction) -> Result<(), String> {
    /// The maximum number of attempts to submit the first part of the transaction. An attempt can fail
    /// because it loses a race with another transaction, so it is worth retrying. However, a lost race looks
    /// the same as a permanent refusal, so the retries need a limit.
    const BEGINNINGS_MAX: usize = 8;
    let stage = |rows: &[SealedRow], missing: usize, sequence| {
        let part = Transaction { database: own.database.clone(), sequence, id: own.id, rows: rows.to_vec() };
        let is_first = missing == own.rows.len();
        let missing = missing as u64;
        apply(replica, DatabaseChange::Stage { member, part, missing, is_first })
    };
    let mut beginnings = 0..BEGINNINGS_MAX;
    loop {
        let missing = match replica.read(|state| next_step(state, replica.id(), member, own)) {
            Step::Stop => return Ok(()),
            Step::Continue { missing } => missing,
            Step::ClearOther => {
                stage(&[], 0, 0).await?;
                continue;
            }
            Step::Begin if beginnings.next().is_some() => own.rows.len(),
            Step::Begin => return Ok(()),
        };
        let part = first_part(&own.rows[own.rows.len() - missing..]);
        if let Err(error) = stage(part, missing, own.sequence).await {
            // This part was refused, so abort the transaction. Sending an empty part with the invalid
            // sequence number 0 makes the state machine discard the parts that it has collected so far.
            return stage(&[], missing, 0).await.and(Err(error));
        }
    }
}

/// The next step in committing a transaction in parts.
enum Step {
    /// No transaction is partly submitted, so the first part of ours can be sent.
    Begin,
    /// The transaction is partly staged, and this many rows are still missing.
    Continue { missing: usize },
    /// Another transaction is partly staged, and its rows must be discarded first. This can take several log
    /// entries, because each entry discards only some of the rows.
    ClearOther,
    /// The transaction is committed, or can no longer be committed.
    Stop,
}

fn next_step(state: &State, node: NodeId, member: Instance, own: &Transaction) -> Step {
    let cluster = state.databases().cluster();
    if cluster.member(node).is_none_or(|current| current.instance != member) {
        return Step::Stop;
    }
    let newest = state.databases().newest().get(&own.database);
    match &cluster.staged {
        // Our transaction is partly staged. Send the next part even if a conflicting transaction has been
        // committed meanwhile. In that case, receiving the part makes the state machine discard our staged
        // rows.
        Some(staged) if staged.id == own.id => match staged.writer.map_or(0, |_| staged.missing) {
            0 => Step::Stop,
            missing => Step::Continue { missing: own.rows.len().min(missing as usize) },
        },
        _ if newest.is_some_and(|newest| newest.sequence >= own.sequence) => Step::Stop,
        Some(_) => Step::ClearOther,
        None => Step::Begin,
    }
}
