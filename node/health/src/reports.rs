//! The newest reports of all nodes, and the differences between their facts.
//!
//! Facts are values that must be equal on all nodes. They can be large and seldom change, so a report
//! includes them only if the requester lacks their current version. This module compares the facts of the
//! nodes again only after they have changed.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use proto::pb::ops::v1::{Facts, NodeReport};
use statedb::NodeId;
use support::os;

use crate::facts::{self, Difference};
use crate::observations::REPORT_LIFETIME;

/// How many response times are kept for each peer. The median is reported, so a single slow response has no
/// effect.
const RESPONSE_TIMES: usize = 9;

/// When a share's configuration differs between nodes, we wait up to this long for all nodes to reread
/// `smb.conf` before we treat the difference as real.
const READING_TIMEOUT: Duration = Duration::from_secs(60);

/// The newest report that this node has received from each node.
#[derive(Debug, Default)]
pub struct Reports {
    known: Mutex<Known>,
    /// The recent response times of each peer, from oldest to newest.
    response_times: Mutex<BTreeMap<NodeId, VecDeque<Duration>>>,
}

#[derive(Clone, Debug, Default)]
struct Known {
    of_nodes: BTreeMap<NodeId, Received>,
    differences: Arc<[Difference]>,
    offered: Arc<[String]>,
    /// The shares that the main site has offered when it last reported any.
    of_main_site: Arc<BTreeSet<String>>,
    /// For each share whose configuration differs between nodes, the time at which we first noticed that.
    differing_since: BTreeMap<String, Instant>,
}

/// A report that was received from a node. Its facts (the values that nodes compare with each other) are kept
/// in a separate field, because later reports omit them unless they have changed.
#[derive(Clone, Debug)]
pub struct Received {
    /// The report, without its facts.
    pub report: NodeReport,
    /// How far the sender's clock is ahead of ours, in milliseconds. It is negative if that clock is behind.
    pub clock_ahead_ms: i64,
    asked_at: Instant,
    facts: Arc<[Facts]>,
}

/// The unexpired report of each node, and the differences between the nodes.
pub struct Current {
    /// The reports, by their senders.
    pub of_nodes: BTreeMap<NodeId, Received>,
    /// See [`facts::compare`].
    pub differences: Arc<[Difference]>,
    /// See `Evidence::offered`.
    pub offered: Arc<[String]>,
}

impl Reports {
    /// The version of `node`'s facts that is cached here. 0 if none are cached.
    pub fn facts_version(&self, node: NodeId) -> u64 {
        self.known.lock().of_nodes.get(&node).map_or(0, |received| received.report.facts_version)
    }

    /// Replaces all cached reports with `reports`. `asked_at` is when they were requested.
    pub async fn replace(&self, reports: BTreeMap<NodeId, NodeReport>, asked_at: Instant) {
        let now_ms = os::unix_ms();
        let asked_ms = now_ms.saturating_sub(statedb::Millis::from(asked_at.elapsed()).0);
        let Known { of_nodes: before, mut differences, mut offered, mut of_main_site, differing_since } =
            self.known.lock().clone();
        let mut is_changed = !before.keys().eq(reports.keys());
        let received = reports.into_iter().map(|(node, mut report)| {
            let facts = std::mem::take(&mut report.facts);
            let same = before.get(&node).filter(|old| old.report.facts_version == report.facts_version);
            is_changed |= same.is_none();
            let facts = same.map_or_else(|| facts.into(), |old| Arc::clone(&old.facts));
            // The peer's clock counts as correct if its timestamp lies between our request and the response.
            // This keeps latency from being mistaken for clock skew.
            let nearest_ms = report.unix_ms.clamp(asked_ms, now_ms);
            let clock_ahead_ms = report.unix_ms.wrapping_sub(nearest_ms).cast_signed();
            (node, Received { report, clock_ahead_ms, asked_at, facts })
        });
        let of_nodes: BTreeMap<_, _> = received.collect();
        if is_changed {
            let facts_of = |is_remote| {
                let nodes = of_nodes.iter().filter(|(_, received)| received.report.is_remote == is_remote);
                Vec::from_iter(nodes.map(|(node, received)| (node.0, Arc::clone(&received.facts))))
            };
            let (all, remote) = (facts_of(false), facts_of(true));
            // Compare on a blocking thread, because there may be thousands of shares.
            let compare = move || {
                let main = || all.iter().map(|(node, facts)| (*node, &facts[..]));
                let mut differences = facts::compare(main());
                for (node, facts) in &remote {
                    differences.extend(facts::compare_remote(main(), (*node, facts)));
                }
                let now_offered = facts::offered(main().map(|(_, facts)| facts));
                // While no file server of the main site reports, its shares are served nowhere. They must
                // not vanish from the status. A remote node has them in its `smb.conf` too.
                let of_remote = facts::offered(remote.iter().map(|(_, facts)| &facts[..]));
                let of_remote = of_remote.filter(|_| now_offered.is_none()).unwrap_or_default();
                let of_main_site = now_offered.map_or(of_main_site, Arc::new);
                (differences.into(), of_main_site.union(&of_remote).cloned().collect(), of_main_site)
            };
            (differences, offered, of_main_site) = os::run_blocking(compare).await;
        }
        let shares =
            differences.iter().filter(|found| found.is_of_smb_conf).flat_map(|found| &found.subjects);
        let since = |share: &String| {
            (share.clone(), differing_since.get(share).copied().unwrap_or_else(Instant::now))
        };
        let differing_since = shares.map(since).collect();
        *self.known.lock() = Known { of_nodes, differences, offered, of_main_site, differing_since };
    }

    /// Whether it is too early to report that a share's configuration differs between nodes. That is the case
    /// while the difference is recent, and some node has not reread `smb.conf` since it appeared.
    pub fn awaits_readings(&self) -> bool {
        let known = self.known.lock();
        let Some(lasted) = known.differing_since.values().map(Instant::elapsed).max() else { return false };
        let is_older = |received: &Received| {
            received.asked_at.elapsed() + Duration::from_millis(received.report.smb_conf_age_ms) > lasted
        };
        lasted < READING_TIMEOUT && known.of_nodes.values().any(is_older)
    }

    /// How long ago a node's report was requested.
    pub fn age(&self, node: NodeId) -> Duration {
        self.known.lock().of_nodes.get(&node).map_or(REPORT_LIFETIME, |received| received.asked_at.elapsed())
    }

    /// Records how long a node has taken to answer the request for its report.
    pub fn note_response_time(&self, node: NodeId, time: Duration) {
        let mut all = self.response_times.lock();
        let times = all.entry(node).or_insert_with(|| [Duration::ZERO; RESPONSE_TIMES].into());
        times.pop_front();
        times.push_back(time);
    }

    /// Returns the median of the times that `node` took to answer our recent requests for its report.
    pub fn response_time(&self, node: NodeId) -> Duration {
        let mut times = Vec::from(self.response_times.lock().get(&node).cloned().unwrap_or_default());
        times.sort_unstable();
        times.get(RESPONSE_TIMES / 2).copied().unwrap_or_default()
    }

    /// The reports that have not expired, and the differences between them.
    pub fn current(&self) -> Current {
        let Known { mut of_nodes, differences, offered, .. } = self.known.lock().clone();
        of_nodes.retain(|_, received| received.asked_at.elapsed() < REPORT_LIFETIME);
        Current { of_nodes, differences, offered }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Kind, Topic};

    const NAME: Kind =
        Kind { topic: Topic::Share, what: "the name", advice: "", is_of_shares: false, is_complete: true };

    fn report(facts_version: u64, name: Option<&str>) -> NodeReport {
        let facts = Vec::from_iter(name.map(|name| NAME.facts([("", name)])));
        NodeReport { facts_version, facts, unix_ms: os::unix_ms(), ..NodeReport::default() }
    }

    #[tokio::test]
    async fn facts_are_kept_until_their_version_changes() {
        let reports = Reports::default();
        for (second, differences) in
            [(report(1, Some("b")), 1), (report(1, None), 1), (report(2, Some("a")), 0), (report(2, None), 0)]
        {
            reports
                .replace([(NodeId(1), report(1, Some("a"))), (NodeId(2), second)].into(), Instant::now())
                .await;
            assert_eq!(reports.current().differences.len(), differences);
        }
    }

    #[tokio::test]
    async fn the_shares_stay_listed_while_no_server_of_the_main_site_reports() {
        let server = |facts_version, is_remote, shares: &str| {
            let facts = vec![Kind { is_of_shares: true, ..NAME }.facts(shares.split(' ').map(|it| (it, "")))];
            (NodeId(facts_version), NodeReport { facts, is_remote, ..report(facts_version, None) })
        };
        let remote = || server(3, true, "a c");
        let reports = Reports::default();
        for (received, expected) in [
            (vec![remote()], "a c"),
            (vec![server(1, false, "a b"), remote()], "a b"),
            (vec![remote()], "a b c"),
            (vec![], "a b"),
            (vec![server(2, false, "b"), remote()], "b"),
        ] {
            reports.replace(received.into_iter().collect(), Instant::now()).await;
            assert_eq!(reports.current().offered.join(" "), expected);
        }
    }

    #[tokio::test]
    async fn an_old_or_missing_report_does_not_count() {
        let reports = Reports::default();
        let one = || BTreeMap::from([(NodeId(1), report(1, None))]);
        for (received, age, current) in
            [(one(), Duration::ZERO, 1), (BTreeMap::new(), Duration::ZERO, 0), (one(), REPORT_LIFETIME, 0)]
        {
            reports.replace(received, Instant::now() - age).await;
            assert_eq!(reports.current().of_nodes.len(), current);
        }
    }

    #[tokio::test]
    async fn a_clock_is_wrong_only_by_what_the_round_trip_does_not_explain() {
        let reports = Reports::default();
        for (ahead_ms, expected) in [(-1_000, 0), (60_000, 60_000), (-60_000, -58_000)] {
            let began = Instant::now();
            let report =
                NodeReport { unix_ms: os::unix_ms().saturating_add_signed(ahead_ms), ..report(1, None) };
            reports.replace([(NodeId(1), report)].into(), Instant::now() - Duration::from_secs(2)).await;
            let measured = reports.known.lock().of_nodes[&NodeId(1)].clock_ahead_ms;
            // Allow for the time that passes between the clock readings, and for rounding.
            let error_max = began.elapsed().as_millis() + 2;
            assert!(u128::from(measured.abs_diff(expected)) <= error_max, "{ahead_ms}: {measured}");
        }
    }
}
