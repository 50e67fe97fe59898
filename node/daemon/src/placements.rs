//! Keeps the sites and the shares' placements across `holdfast quorum force`, which discards the replicated
//! state. Without them, the main site would serve an outdated copy when it returns.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use std::{fs, io};

use anyhow::{Context, bail};
use cluster::replica::Replica;
use health::{Check, Found, Topic};
use prost::Message;
use proto::pb::storage::v1 as pb;
use statedb::{Command, Outcome, Placement, PlacementChange, State};
use support::os;
use tokio::time::sleep;
use tracing::warn;

use crate::files::{Readers, write};
use crate::parts::Parts;

/// The name of the file in the data directory. It has a `PlacementChange::Restore`, and then its CRC-32.
pub const FILE: &str = "placements";

const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// Tells the cluster what a new generation of the log does not know. The replica must have caught up, and
/// this node's SMB service must not register before this returns.
pub(crate) async fn announce(parts: &Parts) -> anyhow::Result<()> {
    let replica = &parts.smbd.replica;
    let node = replica.id();
    let path = parts.config.node.data_dir.join(FILE);
    // A machine that replaces a remote node has the id of that node, but not its files.
    let is_new = !path.exists();
    if replica.read(|state| state.nodes().next().is_none() && state.placements().is_empty())
        && let Some(restore) = os::run_blocking(move || load(&path)).await?
    {
        commit(replica, restore).await?;
    }
    match (parts.config.is_remote(), replica.read(|state| state.is_remote(node))) {
        (true, is_known) if is_new || !is_known => commit(replica, PlacementChange::SetRemote { node }).await,
        (false, true) => bail!("the cluster knows it as a remote node"),
        _ => Ok(()),
    }
    .context("`remote` in node.toml has changed: undo that, or remove this node and join it again")
}

async fn commit(replica: &Replica, change: PlacementChange) -> anyhow::Result<()> {
    loop {
        match replica.propose_until_answered(Command::ChangePlacement(Box::new(change.clone()))).await {
            Some((_, Outcome::Rejected(why))) => return Err(why.into()),
            Some((log_id, _)) => break replica.applied_through(log_id.index).await,
            None => sleep(RETRY_INTERVAL).await,
        }
    }
    Ok(())
}

/// Saves the placements now, and whenever they change. Never returns.
pub(crate) async fn keep(parts: Arc<Parts>) {
    let replica = &parts.smbd.replica;
    let mut saved = None;
    loop {
        replica.until(|state| saved.as_ref().is_none_or(|saved| !is_same(state, saved))).await;
        let placements = replica.read(|state| state.placements().clone());
        let path = parts.config.node.data_dir.join(FILE);
        let restore = PlacementChange::Restore { placements: placements.clone() };
        let result = os::run_blocking(move || save(path, &restore)).await;
        let failure = result.as_ref().err().map(|error| {
            format!("after `quorum force` here, it would not know which copies are current: {error:#}")
        });
        parts.smbd.observations.set(Check::Placements, Found::texts(Topic::Copy, failure));
        match result {
            Ok(()) => saved = Some(placements),
            Err(error) => {
                warn!(
                    error = format!("{error:#}"),
                    "cannot save which site has the current copy of each share; retrying"
                );
                sleep(10 * RETRY_INTERVAL).await;
            }
        }
    }
}

fn is_same(state: &State, saved: &BTreeMap<statedb::ShareName, Placement>) -> bool {
    let is_kept = |(now, then): (&Placement, &Placement)| {
        (now.site, &now.copies, &now.directories) == (then.site, &then.copies, &then.directories)
    };
    let now = state.placements();
    now.len() == saved.len() && now.values().zip(saved.values()).all(is_kept)
}

fn save(path: PathBuf, restore: &PlacementChange) -> anyhow::Result<()> {
    let mut bytes = pb::PlacementChange::from(restore).encode_to_vec();
    bytes.extend(crc32fast::hash(&bytes).to_le_bytes());
    write(&path, bytes, Readers::Owner)
}

fn load(path: &Path) -> anyhow::Result<Option<PlacementChange>> {
    let bytes = match fs::read(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        read => read.with_context(|| format!("cannot read {}", path.display()))?,
    };
    let whole = bytes.split_last_chunk().filter(|(body, sum)| crc32fast::hash(body).to_le_bytes() == **sum);
    let decode = |(body, _)| proto::convert::decode::<pb::PlacementChange, _>("PlacementChange", body).ok();
    whole.and_then(decode).map(Some).with_context(|| {
        format!(
            "{} is damaged: replace it with that of another node. If you delete it, the main site serves every share",
            path.display()
        )
    })
}

#[test]
fn a_damaged_file_is_an_error_and_a_missing_one_is_not() {
    let dir = tempfile::tempdir().expect("a directory");
    let path = dir.path().join(FILE);
    assert_eq!(load(&path).expect("nothing is there"), None);
    let placement = Placement { site: statedb::Site(3), ..Placement::default() };
    let restore = PlacementChange::Restore { placements: [(statedb::ShareName::new("a"), placement)].into() };
    save(path.clone(), &restore).expect("it is written");
    assert_eq!(load(&path).expect("it is whole"), Some(restore));
    let bytes = fs::read(&path).expect("it is there");
    fs::write(&path, &bytes[1..]).expect("it is written");
    assert!(load(&path).expect_err("it is damaged").to_string().contains("is damaged"));
}
