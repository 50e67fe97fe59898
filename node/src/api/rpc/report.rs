//! This node's status report, for local operators and for peers.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use nix::sys::statvfs::statvfs;
use prometheus_client::metrics::histogram::Histogram;
use prometheus_client::registry::Registry;
use proto::pb::ops::v1::{self as ops, Bucket, Durations, NodeReport, NonDurableOpens};
use samba::databases::NonDurableOpen;
use statedb::{Millis, NodeId};
use tokio::sync::Semaphore;

use crate::api::parts::{Parts, text_of};
use crate::cluster::net::transport::Transport;
use crate::steering::public_addresses;
use crate::support::{os, tasks};

/// An upgrade that takes longer causes a warning, because it was probably left unfinished.
const UPGRADE_TIMEOUT: Duration = Duration::from_secs(24 * 60 * 60);

/// Maximum number of non-durable opens that a report lists by name.
const NON_DURABLE_OPENS_MAX: usize = 100;

/// Allows one search for non-durable opens at a time. A search outlives its caller, so without this limit
/// hung storage would block one thread per request.
static ONE_SEARCH_AT_A_TIME: Semaphore = Semaphore::const_new(1);

impl Parts {
    /// The report without disk space. Makes no system call.
    pub(super) fn without_disk(&self) -> NodeReport {
        NodeReport {
            version: env!("HOLDFAST_VERSION").to_owned(),
            role: self.raft.status().role.to_owned(),
            applied_index: self.raft.applied().borrow().map(|applied| applied.index),
            has_samba: self.config.samba.is_some(),
            disk_bytes: 0,
            disk_free_bytes: 0,
            problems: self.problems(),
            canary_age_ms: self.raft.canary_age().map(|age| Millis::from(age).0),
            warnings: self.warnings(),
            relaxed_shares: self
                .smb_service
                .get()
                .map(|service| service.relaxed_shares())
                .unwrap_or_default(),
            recovering: self
                .raft
                .recovery()
                .map(|recovery| recovery.to_string())
                .or_else(|| self.raft.stalled_because()),
            commit: Some(durations(self.raft.commit_times())),
            non_durable_opens: None,
            is_learner: self.raft.is_learner(),
            public_addresses: public_addresses::config::text(&self.config.cluster.public_addresses),
            emptied_for: self.smb_service.get().map(|service| service.emptied_for()),
        }
    }

    fn problems(&self) -> Vec<String> {
        let mut problems = self.smbd.problems.list();
        problems.extend(self.raft.contradicting_states());
        problems.extend(self.raft.reduced_quorum());
        problems.extend(self.raft.broken_links());
        problems.extend(self.smbd.hanging_request());
        problems
    }

    fn warnings(&self) -> Vec<String> {
        let mut warnings = match &self.transport {
            Transport::Tls(tls) => tls.warnings(),
            Transport::PlainText => Vec::new(),
        };
        warnings.extend(self.idle_clients.warnings());
        warnings.extend(self.dfs_warning.get());
        warnings.extend(self.own_addresses.warnings());
        let old = self.raft.nodes_to_upgrade();
        let is_new = !old.is_empty() && !old.contains(&NodeId(self.config.node.id));
        if is_new && self.started_at.elapsed() >= UPGRADE_TIMEOUT {
            let old = old.iter().map(ToString::to_string).collect::<Vec<_>>().join(", ");
            warnings.push(format!(
                "this node has had its new release for a day, and the cluster still waits for node {old}: finish the upgrade there"
            ));
        }
        warnings
    }

    /// The full report. Lists non-durable opens only on request.
    pub(crate) async fn report(&self, with_non_durable_opens: bool) -> NodeReport {
        let non_durable_opens = match self.smb_service.get().filter(|_| with_non_durable_opens) {
            Some(service) => {
                let (service, search) = (Arc::clone(service), ONE_SEARCH_AT_A_TIME.acquire().await);
                let found = tasks::spawn("non-durable-opens", async move {
                    let _search = search;
                    service.non_durable_opens().await
                });
                found.await.ok().flatten().map(|opens| opens_to_pb(&opens))
            }
            None => None,
        };
        let data_dir = self.config.node.data_dir.clone();
        // On a blocking thread, because a hung disk would stall the runtime.
        let space = os::run_blocking(move || disk_space(&data_dir)).await;
        let (disk_bytes, disk_free_bytes) = space.unwrap_or_default();
        NodeReport { disk_bytes, disk_free_bytes, non_durable_opens, ..self.without_disk() }
    }
}

fn opens_to_pb(opens: &[NonDurableOpen]) -> NonDurableOpens {
    let open = |open: &NonDurableOpen| ops::NonDurableOpen {
        user: open.user.clone(),
        path: open.path.to_string_lossy().into_owned(),
    };
    let some = opens.iter().take(NON_DURABLE_OPENS_MAX).map(open).collect();
    NonDurableOpens { number: opens.len() as u64, some }
}

/// The size and the free space in bytes of the file system that contains `directory`.
#[expect(clippy::useless_conversion, reason = "the types differ between platforms")]
fn disk_space(directory: &Path) -> Option<(u64, u64)> {
    let statistics = statvfs(directory).ok()?;
    let bytes = |blocks| u64::from(blocks) * u64::from(statistics.fragment_size());
    Some((bytes(statistics.blocks()), bytes(statistics.blocks_available())))
}

/// The buckets of a histogram of seconds, parsed from its text: `prometheus-client` has no accessor.
fn durations(histogram: &Histogram) -> Durations {
    let (mut registry, mut below) = (Registry::default(), 0_u64);
    registry.register("durations", "", histogram.clone());
    let bucket = |line: &str| {
        let (bound, count) = line.strip_prefix("durations_bucket{le=\"")?.split_once("\"} ")?;
        let bound = bound.parse().ok().and_then(|bound| Duration::try_from_secs_f64(bound).ok());
        let (up_to_us, count) =
            (bound.and_then(|bound| bound.as_micros().try_into().ok()), count.parse::<u64>().ok()?);
        Some(Bucket { up_to_us, count: count - std::mem::replace(&mut below, count) })
    };
    Durations { buckets: text_of(&registry).lines().filter_map(bucket).collect() }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_duration_is_reported_in_the_first_bucket_that_contains_it() {
        let histogram = Histogram::new([0.000_25, 0.01]);
        [0.000_1, 0.000_25, 0.01, 0.011, 5.0, 6.0].into_iter().for_each(|seconds| histogram.observe(seconds));
        let buckets: Vec<_> =
            durations(&histogram).buckets.iter().map(|it| (it.up_to_us, it.count)).collect();
        assert_eq!(buckets, [(Some(250), 2), (Some(10_000), 1), (None, 3)]);
    }
}
