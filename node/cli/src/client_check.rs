//! The server's side of the scripts in `deploy/clients`, for `holdfast drill`.
//!
//! A client that has lost a handle may silently open the file again, so only the cluster can tell whether a
//! failover has worked. A script passes only if its user types the code, which the drill prints only if the
//! handles were reclaimed.

use std::collections::BTreeSet;

use anyhow::Context;
use proto::pb::ops::v1::{HandlesRequest, Survival};
use serde::Serialize;
use statedb::{Open, OpenState};

use super::check_scripts::{KINDS, PREFIX, is_optional, is_unlinked, parts};
use super::connect::Connection;
use super::handles::why_lost;
use super::output::{Rows, printable};

const RECLAIMED: &str = "reclaimed";

/// Whether a path belongs to a script. Its table accounts for what a drill does to such a file.
pub(super) fn owns(path: &str) -> bool {
    parts(path).is_some()
}

/// The durable opens of the scripts, each with its prediction.
pub(super) struct Held(Vec<(Open, Survival)>);

/// What has become of one file of a script.
#[derive(Serialize)]
pub(super) struct Row {
    #[serde(skip)]
    number: String,
    client: String,
    file: &'static str,
    handles: usize,
    result: &'static str,
    /// Why the loss of the file is no fault of the failover.
    expected: Option<&'static str>,
}

impl Held {
    /// Reads the connected ones that the node `at` has, or all of them.
    pub(super) async fn read(sidecar: &Connection, at: Option<u64>) -> anyhow::Result<Self> {
        Self::read_if(sidecar, at, true).await
    }

    /// Counts those among these opens that wait for a client which will never reclaim them.
    pub(super) async fn waiting_in_vain(&self, sidecar: &Connection) -> anyhow::Result<u64> {
        let waiting = Self::read_if(sidecar, None, false).await?;
        let waits = |open: &Open| {
            waiting.0.iter().any(|(it, _)| it.description.durable_file_id == open.description.durable_file_id)
        };
        Ok(self.0.iter().filter(|(open, _)| is_unlinked(open) && waits(open)).count() as u64)
    }

    async fn read_if(sidecar: &Connection, at: Option<u64>, is_connected: bool) -> anyhow::Result<Self> {
        let request = HandlesRequest { path: Some(PREFIX.to_owned()), node_id: at, ..<_>::default() };
        let mut stream = sidecar.answer(sidecar.ops().handles(request).await)?;
        let mut held = Vec::new();
        while let Some(part) = sidecar.next(&mut stream).await? {
            for (open, prediction) in part.opens.into_iter().zip(part.predictions) {
                held.push((
                    Open::try_from(open).context("the node sent an invalid open")?,
                    prediction.survival(),
                ));
            }
        }
        held.retain(|(open, _)| matches!(open.state, OpenState::Connected { .. }) == is_connected);
        Ok(Self(held))
    }

    fn of(&self, number: &str, kind: &str) -> Vec<&(Open, Survival)> {
        self.0.iter().filter(|(open, _)| parts(&open.description.path) == Some((number, kind))).collect()
    }

    /// Compares these opens with those `after` a failover of their node.
    pub(super) fn compare(&self, after: &Self) -> Vec<Row> {
        let scripts = self.0.iter().filter_map(|(Open { description, .. }, _)| {
            let (number, _) = parts(&description.path).filter(|(_, kind)| KINDS.contains(kind))?;
            Some((number, &*description.client_address))
        });
        let row = |(number, client): (&str, &str), file: &'static str| {
            let (before, after) = (self.of(number, file), after.of(number, file));
            let is_kept = |(old, _): &&(Open, Survival)| {
                after.iter().any(|(new, _)| {
                    let (old, new) = (&old.description, &new.description);
                    (new.durable_file_id, &new.byte_range_locks)
                        == (old.durable_file_id, &old.byte_range_locks)
                })
            };
            let is_new = |(new, _): &&(Open, Survival)| {
                before
                    .iter()
                    .all(|(old, _)| old.description.durable_file_id != new.description.durable_file_id)
            };
            let doubt = before.iter().map(|(_, survival)| *survival).find(|it| *it != Survival::Survives);
            let is_unlinked = before.iter().all(|(old, _)| is_unlinked(old));
            let doubt = doubt.map(why_lost).or(is_unlinked.then_some("the client has unlinked it"));
            let (result, expected) = match () {
                () if before.is_empty() => ("not durable", Some("the client has no durable handle")),
                () if before.iter().all(is_kept) => (RECLAIMED, None),
                () if after.iter().any(is_new) => ("opened again", doubt),
                () => ("lost", doubt),
            };
            let expected = expected.filter(|_| is_optional(file));
            Row {
                number: number.to_owned(),
                client: client.to_owned(),
                file,
                handles: before.len(),
                result,
                expected,
            }
        };
        let scripts = BTreeSet::from_iter(scripts).into_iter();
        scripts.flat_map(|script| KINDS.into_iter().map(move |kind| row(script, kind))).collect()
    }
}

pub(super) fn have_passed(rows: &[Row]) -> bool {
    rows.iter().all(|row| row.result == RECLAIMED || row.expected.is_some())
}

/// The table for a bug report.
pub(super) fn table(rows: &[Row]) -> String {
    let line = |Row { client, file, handles, result, expected, .. }: &Row| {
        let result = expected.map_or((*result).to_owned(), |why| format!("{result}, as expected: {why}"));
        [printable(client), (*file).to_owned(), handles.to_string(), result]
    };
    Rows::whole(["CLIENT", "FILE", "HANDLES", "RESULT"]).page(rows.iter().map(line))
}

/// For each script, the sentence that tells its user what to type.
pub(super) fn codes(rows: &[Row]) -> String {
    let line = |rows: &[Row]| {
        // The scripts compute the same. The number itself can be seen without a failover.
        let code = (u64::from(rows[0].number.parse::<u32>().unwrap_or(0)) * 7919 + 13) % 1_000_000;
        let client = printable(&rows[0].client);
        let kept = rows.iter().filter(|row| row.result == RECLAIMED).count();
        format!("\n{kept} of {} files were reclaimed. In the script on {client}, enter: {code}", rows.len())
    };
    rows.chunks(KINDS.len()).map(line).collect()
}

#[test]
fn only_the_same_handle_with_the_same_locks_counts_as_reclaimed() {
    use statedb::{Arbiter, ByteRangeLock, Timestamp, fixtures};
    let open = |id: usize, kind: &str| {
        let mut description = fixtures::description(id as u64);
        description.path = format!("dir/{PREFIX}7a/{kind}/file").into();
        let state = OpenState::Connected { owner: fixtures::OWNER };
        (
            Open {
                description,
                arbiter: Arbiter::SmbServer,
                state,
                opened_at: Timestamp(0),
                is_reserving: false,
            },
            Survival::Survives,
        )
    };
    let all = || Held(KINDS.into_iter().enumerate().map(|(id, kind)| open(id, kind)).collect());
    assert!(have_passed(&all().compare(&all())));

    let (mut before, mut after) = (all(), all());
    after.0[0] = open(9, KINDS[0]);
    before.0[1].0.description.byte_range_locks.push(ByteRangeLock { offset: 0, length: 1, exclusive: true });
    before.0[5].0.description.delete_on_close = true;
    before.0[4].1 = Survival::SeveralOpens;
    after.0.truncate(4);
    let rows = before.compare(&after);
    let results = Vec::from_iter(rows.iter().map(|row| (row.result, have_passed(std::slice::from_ref(row)))));
    let (kept, lost) = ((RECLAIMED, true), ("lost", false));
    assert_eq!(results, [("opened again", false), lost, kept, kept, ("lost", true), lost]);
}
