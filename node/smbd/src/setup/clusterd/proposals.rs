//! Commits the proposals of `clusterd`. Each may come again after a restart of this sidecar.

use cluster::raft::ProposeError;
use cluster::replica::Replica;
use statedb::{ClusterVersion, Command, DatabaseChange, Instance, SealedRow, Transaction, first_part};
use tokio::time::sleep;

use super::INTERVAL;

/// Returns when this node has applied the change. The error says why a process does not get what it wants.
pub(super) async fn decide(replica: &Replica, change: DatabaseChange) -> Result<(), String> {
    let is_upgraded = replica.timeouts().version() >= ClusterVersion::STORAGE_FENCE;
    match &change {
        DatabaseChange::Commit { member, transaction: own } => {
            match is_upgraded && first_part(&own.rows).len() < own.rows.len() {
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
            if is_upgraded {
                apply(replica, change.clone()).await?;
            }
            let is_changed = replica.read(|state| state.databases().cluster().key_id == *key_id);
            is_changed.then_some(()).ok_or_else(|| "the key cannot change during a join or an upgrade".into())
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

/// Returns when the transaction is committed, or cannot be.
async fn commit_in_parts(replica: &Replica, member: Instance, own: &Transaction) -> Result<(), String> {
    /// The state has one place for a staged transaction. A refusal of the first part looks like the loss of a
    /// race for that place, so the part is tried this often.
    const BEGINNINGS_MAX: usize = 8;
    let stage = |rows: &[SealedRow], missing: usize, sequence| {
        let part = Transaction { database: own.database.clone(), sequence, id: own.id, rows: rows.to_vec() };
        let (is_first, missing) = (missing == own.rows.len(), missing as u64);
        apply(replica, DatabaseChange::Stage { member, part, missing, is_first })
    };
    let mut beginnings = 0..BEGINNINGS_MAX;
    loop {
        let (staged, is_open) = replica.read(|state| {
            let (cluster, newest) =
                (state.databases().cluster(), state.databases().newest().get(&own.database));
            let is_member = cluster.member(replica.id()).is_some_and(|it| it.instance == member);
            (cluster.staged.clone(), is_member.then(|| newest.is_none_or(|it| it.sequence < own.sequence)))
        });
        let missing = match (staged, is_open) {
            (_, None) => return Ok(()),
            // After a conflict, the next part frees the place.
            (Some(staged), _) if staged.id == own.id => match staged.writer.map_or(0, |_| staged.missing) {
                0 => return Ok(()),
                missing => own.rows.len().min(missing as usize),
            },
            (_, Some(false)) => return Ok(()),
            // Each log entry clears some rows of the other one.
            (Some(_), _) => {
                stage(&[], 0, 0).await?;
                continue;
            }
            (None, _) if beginnings.next().is_some() => own.rows.len(),
            (None, _) => return Ok(()),
        };
        if let Err(error) =
            stage(first_part(&own.rows[own.rows.len() - missing..]), missing, own.sequence).await
        {
            // A wrong sequence number frees the place.
            return stage(&[], missing, 0).await.and(Err(error));
        }
    }
}
