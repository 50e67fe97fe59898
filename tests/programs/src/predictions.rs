//! Checks what `holdfast handles` has predicted against what became of the handles, in both directions.
//!
//! A prediction binds only while its handle does not change. So a handle is not judged if a client has used
//! it or its file since the listing, or if the server may have synced the file before it died.

use std::{
    collections::HashMap,
    fmt,
    time::{Duration, Instant},
};

use anyhow::{Context, Result};
use proto::pb::ops::v1::{Outlook, Survival};
use serde_json::{Value, json};

use harness::{
    cluster::{Cluster, node_id},
    smb_client::Opened,
};

/// What has become of a handle whose client has tried to reclaim it.
#[derive(Debug)]
pub struct Fate {
    id: u64,
    path: String,
    is_durable: bool,
    /// When the last request for its file ended. `None` if one got no response.
    used_at: Option<Instant>,
    tried_at: Instant,
    has_returned: bool,
}

impl Fate {
    /// Notes the result of a reclaim of `open` that has just ended.
    #[must_use]
    pub fn of(open: &Opened, used_at: Option<Instant>, has_returned: bool) -> Self {
        let (id, path) = (open.file_id().persistent, open.path().to_owned());
        Self { id, path, is_durable: open.is_durable(), used_at, tried_at: Instant::now(), has_returned }
    }
}

/// The predictions for the handles of some nodes, shortly before a fault hits these nodes.
#[derive(Debug)]
pub struct Forecast {
    asked_at: Instant,
    of_handles: HashMap<u64, Survival>,
    /// The predictions that may change without any request. They are not judged.
    passing: HashMap<u64, Survival>,
}

impl Forecast {
    /// Lists the handles of `victims`.
    pub async fn take(cluster: &Cluster, victims: &[usize]) -> Result<Self> {
        let asked_at = Instant::now();
        let all = list(cluster, victims, &cluster.members()).await?;
        let (passing, of_handles) = all.into_iter().partition(|(_, survival)| may_pass(*survival));
        Ok(Self { asked_at, of_handles, passing })
    }

    /// Adds those of the `passing` predictions that still held when `victims` were killed.
    pub async fn confirm(&mut self, cluster: &Cluster, victims: &[usize]) {
        let survivors = Vec::from_iter(cluster.members().into_iter().filter(|node| !victims.contains(node)));
        // The next leader commits what a dead one has only replicated, such as the end of a dirty state.
        if !have_applied_their_logs(cluster, &survivors).await {
            return;
        }
        let now = list(cluster, victims, &survivors).await.unwrap_or_default();
        self.of_handles.extend(self.passing.drain().filter(|(id, survival)| now.get(id) == Some(survival)));
    }

    /// Adds those of the `passing` predictions that a drain turns into a survival, because it syncs the
    /// files.
    pub fn expect_sync(&mut self) {
        let dirty = self.passing.drain().filter(|(_, survival)| *survival == Survival::Dirty);
        self.of_handles.extend(dirty.map(|(id, _)| (id, Survival::Survives)));
    }
}

fn may_pass(survival: Survival) -> bool {
    [Survival::Dirty, Survival::Breaking, Survival::Stale].contains(&survival)
}

/// Waits for at most two seconds, because the clients of the dead node must not have moved yet.
async fn have_applied_their_logs(cluster: &Cluster, nodes: &[usize]) -> bool {
    let (began, mut last) = (Instant::now(), None);
    for &node in nodes {
        last = last.max(cluster.status(node).await.ok().and_then(|status| status.last_log_index));
    }
    while began.elapsed() < Duration::from_secs(2) {
        for &node in nodes {
            if cluster.status(node).await.is_ok_and(|status| status.applied_index >= last) {
                return true;
            }
        }
        runner::wait::let_pass("a part of an election", Duration::from_millis(20)).await;
    }
    false
}

/// Asks the one of `nodes` that has applied most of the log.
async fn list(cluster: &Cluster, victims: &[usize], nodes: &[usize]) -> Result<HashMap<u64, Survival>> {
    let mut applied = Vec::new();
    for &node in nodes {
        applied.extend(cluster.status(node).await.map(|status| (status.applied_index, node)));
    }
    let (_, newest) = applied.into_iter().max().context("no node answers")?;
    let is_victim = |id| victims.iter().any(|victim| node_id(*victim) == id);
    let mut found = HashMap::new();
    for (open, prediction) in cluster.predicted_opens(newest).await? {
        let is_promised = prediction.survival() != Survival::Survives
            || [Outlook::Protected, Outlook::Unverified].contains(&prediction.outlook());
        if is_promised && open.connected_through().is_some_and(|owner| is_victim(owner.node.0)) {
            found.insert(open.description.durable_file_id.0, prediction.survival());
        }
    }
    Ok(found)
}

/// The forecasts of a run, and how they have turned out.
#[derive(Clone, Debug, Default)]
pub struct Score {
    /// Handles that were called safe, and came back.
    pub safe: u64,
    /// Handles that were called lost, and did not come back, by the reason.
    pub lost: std::collections::BTreeMap<String, u64>,
    /// Handles that had changed, or for which nothing was promised.
    pub not_judged: u64,
    /// A line for each wrong prediction.
    pub wrong: Vec<String>,
}

impl Score {
    /// Judges each fate by the last of `forecasts` that was taken before it.
    pub fn add(&mut self, forecasts: &[Forecast], fates: impl IntoIterator<Item = Fate>) {
        for fate in fates {
            let forecast = forecasts.iter().rfind(|forecast| forecast.asked_at < fate.tried_at);
            let unchanged = forecast.filter(|it| fate.used_at.is_some_and(|at| at < it.asked_at));
            let predicted = unchanged.and_then(|forecast| match forecast.of_handles.get(&fate.id) {
                // The status counts an open that is not listed as one that would be lost.
                None if !fate.is_durable => Some("NeverDurable".to_owned()),
                // Unlike a real client, those of the harness also try the other nodes' fixed addresses.
                None | Some(Survival::SeveralOpens | Survival::FixedAddress) => None,
                Some(survival) => Some(format!("{survival:?}")),
            });
            match (predicted, fate.has_returned) {
                (None, _) => self.not_judged += 1,
                (Some(predicted), true) if predicted == "Survives" => self.safe += 1,
                (Some(reason), false) if reason != "Survives" => *self.lost.entry(reason).or_default() += 1,
                (Some(predicted), has_returned) => {
                    let fact = if has_returned { "came back" } else { "did not come back" };
                    self.wrong
                        .push(format!("the prediction for {} was {predicted}, but it {fact}", fate.path));
                }
            }
        }
    }

    /// The counts as JSON.
    #[must_use]
    pub fn json(&self) -> Value {
        let Self { safe, lost, not_judged, wrong } = self;
        json!({ "safe_and_back": safe, "lost_as_predicted": lost, "not_judged": not_judged, "wrong": wrong })
    }
}

impl fmt::Display for Score {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { safe, lost, not_judged, wrong } = self;
        write!(f, "Predictions: {safe} safe and back, lost as predicted: {lost:?}, ")?;
        write!(f, "wrong: {}, changed or without a promise: {not_judged}.", wrong.len())
    }
}
