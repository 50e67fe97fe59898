//! All metrics in the text format of Prometheus.
//!
//! Metrics about the cluster are the same on every node that is up to date. So a dashboard takes their
//! maximum over the nodes, not their sum. No metric has the name of a user, a file or a share.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use prometheus_client::collector::Collector;
use prometheus_client::encoding::{DescriptorEncoder, NoLabelSet, prometheus_text};
use prometheus_client::metrics::MetricType;
use prometheus_client::registry::Registry;
use statedb::{CopiedOpens, Durability, NodeState, OpenState, State};

use super::Histogram;
use crate::api::failovers::{Cause, FailoverCounts, StepKind};
use crate::cluster::events::AnomalyCounts;
use crate::cluster::net::transport::Transport;
use crate::cluster::raft::RaftNode;
use crate::cluster::service_lease::ServiceLease;
use crate::smbd::problems::Problems;
use crate::steering::idle_clients::IdleClients;
use crate::steering::public_addresses::OwnAddresses;

/// The `Content-Type` of the text.
pub const CONTENT_TYPE: &str = prometheus_text::CONTENT_TYPE;

/// The numbers of opens by durability and state.
type OpenCounts = BTreeMap<(&'static str, &'static str), u64>;

/// What is shown.
#[derive(Clone, Debug)]
pub struct Sources {
    /// This node of the cluster, with everything that it counts.
    pub raft: Arc<RaftNode>,
    /// The lease of the SMB service beside it.
    pub lease: Arc<ServiceLease>,
    /// The problems of the `smbd` beside it.
    pub problems: Arc<Problems>,
    /// The clients of other nodes.
    pub idle_clients: Arc<IdleClients>,
    /// Its public addresses.
    pub own_addresses: Arc<OwnAddresses>,
    /// Its certificate.
    pub transport: Transport,
}

impl Sources {
    /// Returns the current values of all metrics as text.
    pub async fn text(&self) -> String {
        let opens = self.raft.read(State::copy_opens);
        // There may be a million of them, so another thread counts them.
        let opens = tokio::task::spawn_blocking(move || count(&opens)).await.unwrap_or_default();
        let mut registry = Registry::default();
        registry.register_collector(Box::new(Scrape { sources: self.clone(), opens }));
        let mut text = String::new();
        prometheus_text::encode(&mut text, &registry).expect("a string takes every text");
        text
    }
}

fn count(opens: &CopiedOpens) -> OpenCounts {
    const DURABILITIES: [&str; 5] = ["none", "durable-v1", "durable-v2", "resilient", "persistent"];
    const STATES: [&str; 3] = ["connected", "disconnected", "orphan"];

    // All series exist from the beginning, also those with no opens: alerts need that.
    let series = DURABILITIES.into_iter().flat_map(|durability| STATES.map(|state| (durability, state)));
    let mut counts: OpenCounts = series.map(|series| (series, 0)).collect();
    for open in opens.iter() {
        let durability = match open.description.durability {
            Durability::NotDurable => "none",
            Durability::DurableV1 => "durable-v1",
            Durability::DurableV2 => "durable-v2",
            Durability::Resilient => "resilient",
            Durability::Persistent => "persistent",
        };
        let state = match open.state {
            OpenState::Connected { .. } => "connected",
            OpenState::Disconnected { keeper: Some(_), .. } => "disconnected",
            OpenState::Disconnected { keeper: None, .. } => "orphan",
        };
        *counts.entry((durability, state)).or_default() += 1;
    }
    counts
}

/// The metrics at one moment.
#[derive(Debug)]
struct Scrape {
    sources: Sources,
    opens: OpenCounts,
}

impl Collector for Scrape {
    fn encode(&self, encoder: DescriptorEncoder<'_>) -> fmt::Result {
        let mut writer = Writer(encoder);
        self.write_node(&mut writer)?;
        self.write_cluster(&mut writer)?;
        self.write_durations(&mut writer)
    }
}

impl Scrape {
    fn write_node(&self, writer: &mut Writer<'_>) -> fmt::Result {
        let Sources { raft, lease, problems, idle_clients, own_addresses, transport } = &self.sources;
        writer.each(
            "holdfast_build_info",
            "The version of this sidecar.",
            [([("version", env!("CARGO_PKG_VERSION").to_owned())], Value::Gauge(1))],
        )?;
        writer.one(
            "holdfast_has_quorum",
            "Whether a majority of the nodes follows one leader. Without one, no open is granted.",
            Value::Gauge(raft.liveness().has_quorum().into()),
        )?;
        writer.one(
            "holdfast_is_leader",
            "Whether this node leads the cluster.",
            Value::Gauge(raft.leading().is_some().into()),
        )?;
        writer.one(
            "holdfast_leader_changes_total",
            "How often this node has learnt of a new leader.",
            Value::counter(raft.measured().leader_changes),
        )?;
        writer.one(
            "holdfast_log_index",
            "The newest entry in the log of this node.",
            Value::Gauge(raft.status().last_log_index.unwrap_or(0)),
        )?;
        writer.one(
            "holdfast_log_applied_index",
            "The newest entry that this node has applied.",
            Value::Gauge(raft.read(|state| state.applied().map_or(0, |applied| applied.index))),
        )?;
        // Missing in plain text.
        if let Transport::Tls(tls) = transport {
            writer.one(
                "holdfast_certificate_remaining_seconds",
                "How long the certificate of this node is still valid.",
                Value::Seconds(tls.valid_for().as_secs_f64()),
            )?;
        }
        // Missing while no SMB service is registered here.
        let until = *lease.until().borrow();
        if let Some(until) = until {
            writer.one(
                "holdfast_service_lease_remaining_seconds",
                "How long the SMB service of this node may still serve if the leader is not heard any more.",
                Value::Seconds(until.left().as_secs_f64()),
            )?;
        }
        writer.one(
            "holdfast_fenced_total",
            "How often the SMB service of this node was ended because the cluster had declared it down.",
            Value::counter(lease.times_fenced()),
        )?;
        writer.one(
            "holdfast_clients_told_to_reconnect_total",
            "Clients of other nodes that this one has told to reconnect, because the address of their server has moved here.",
            Value::counter(idle_clients.told()),
        )?;
        writer.one(
            "holdfast_public_addresses",
            "Public addresses that this node has.",
            Value::Gauge(own_addresses.count() as u64),
        )?;
        writer.one(
            "holdfast_smbd_protected",
            "0 if an smbd runs on this node that Holdfast does not protect.",
            Value::Gauge((!problems.are_of_smbd()).into()),
        )?;
        writer.one(
            "holdfast_unprotected_shares",
            "Shares in use on this node that are not protected because of their options in smb.conf.",
            Value::Gauge(problems.unprotected_shares() as u64),
        )
    }

    fn write_cluster(&self, writer: &mut Writer<'_>) -> fmt::Result {
        let raft = &self.sources.raft;
        let of_node = |node: statedb::NodeId| [("node", node.to_string())];
        let up: Vec<_> =
            raft.read(|state| state.nodes().map(|(id, node)| (id, node.state == NodeState::Up)).collect());
        writer.each(
            "holdfast_smb_service_up",
            "Whether the SMB service of a node is up, as the cluster has decided.",
            up.into_iter().map(|(node, is_up)| (of_node(node), Value::Gauge(is_up.into()))),
        )?;
        writer.each(
            "holdfast_peer_up",
            "Whether this node has heard another one within the last few heartbeats.",
            raft.liveness()
                .peers()
                .iter()
                .map(|peer| (of_node(peer.node), Value::Gauge(peer.is_reachable.into()))),
        )?;
        writer.each(
            "holdfast_opens",
            "Opens in the cluster. An orphan is an open whose node is dead. It waits for its client.",
            self.opens.iter().map(|((durability, state), count)| {
                let labels = [("durability", durability.to_string()), ("state", state.to_string())];
                (labels, Value::Gauge(*count))
            }),
        )?;
        let (waiting, breaks) =
            raft.read(|state| (state.waiting_requests().len() as u64, state.breaks().len() as u64));
        writer.one(
            "holdfast_waiting_requests",
            "Requests that wait until other clients have given up what they cache.",
            Value::Gauge(waiting),
        )?;
        writer.one(
            "holdfast_breaks_in_progress",
            "Oplock and lease breaks that are not acknowledged yet.",
            Value::Gauge(breaks),
        )?;
        let reclaims = raft.measured().reclaims;
        let results = [
            ("reclaimed", Value::Counter(reclaims.reclaimed())),
            ("expired", Value::counter(&reclaims.expired)),
            ("purged", Value::counter(&reclaims.purged)),
            ("refused", Value::counter(&reclaims.refused)),
        ];
        writer.each(
            "holdfast_reclaims_total",
            "Disconnected opens by what has become of them: reclaimed by their clients, expired, or purged by \
             other clients. Also the refused attempts to reclaim one.",
            results.map(|(result, count)| ([("result", result.to_owned())], count)),
        )?;
        self.write_failovers(writer)?;
        let AnomalyCounts { conflicts_refused, contradictions } = raft.events().troubles();
        writer.one(
            "holdfast_conflicts_refused_total",
            "Opens that were refused because they exclude an open of another SMB server.",
            Value::Counter(conflicts_refused),
        )?;
        writer.one(
            "holdfast_contradictions_total",
            "Pairs of granted opens that exclude each other.",
            Value::Counter(contradictions),
        )
    }

    fn write_failovers(&self, writer: &mut Writer<'_>) -> fmt::Result {
        let failovers = self.sources.raft.failovers();
        let FailoverCounts { deaths, opens } = failovers.counts();
        let causes = [
            ("silent", Cause::Silent),
            ("ended", Cause::Ended),
            ("replaced", Cause::Replaced),
            ("drained", Cause::Drained),
        ];
        writer.each(
            "holdfast_failovers_total",
            "SMB services whose clients had to go to other nodes: their nodes were silent, they had ended, they were replaced, or an operator has drained their nodes.",
            causes.map(|(name, cause)| {
                ([("cause", name.to_owned())], Value::Counter(deaths.get(&cause).copied().unwrap_or(0)))
            }),
        )?;
        let results = [
            ("reclaimed", opens.reclaimed),
            ("expired", opens.expired),
            ("purged", opens.purged),
            ("refused", opens.refused),
            ("not_durable", opens.not_durable),
        ];
        writer.each(
            "holdfast_failover_opens_total",
            "Opens of these SMB services by what has become of them. Those that are refused were dirty, or their reclaim was refused. Those that are not kept were not durable.",
            results.map(|(result, count)| ([("result", result.to_owned())], Value::Counter(count))),
        )?;
        let newest = failovers.list(1).pop();
        let steps = [
            ("declared-down", StepKind::DeclaredDown),
            ("orphaned", StepKind::Orphaned),
            ("placed", StepKind::Placed),
            ("admitted", StepKind::Admitted),
            ("first-reclaimed", StepKind::FirstReclaimed),
            ("last-reclaimed", StepKind::LastReclaimed),
        ];
        let reached = newest.iter().flat_map(|newest| {
            steps.into_iter().filter_map(|(name, kind)| {
                let after = Duration::from_millis(newest.reached_after(kind)?.0);
                Some(([("phase", name.to_owned())], Value::Seconds(after.as_secs_f64())))
            })
        });
        writer.each(
            "holdfast_last_failover_seconds",
            "The newest failover: the time from its beginning, the last sign of life of the node or the drain, until each phase was complete.",
            reached,
        )
    }

    fn write_durations(&self, writer: &mut Writer<'_>) -> fmt::Result {
        let measured = self.sources.raft.measured();
        writer.one(
            "holdfast_commit_seconds",
            "How long a request of the SMB service of this node takes until the cluster has decided it.",
            Value::Histogram(measured.commit),
        )?;
        writer.one(
            "holdfast_smbd_wait_seconds",
            "How long the processes of the smbd of this node wait for an answer of this sidecar. Each CREATE, LOCK and CLOSE of a durable open waits once. Tree connects and reclaims may be held for seconds.",
            Value::Histogram(measured.smbd_wait),
        )?;
        writer.one(
            "holdfast_log_sync_seconds",
            "How long the disk of this node takes to sync the log.",
            Value::Histogram(measured.log_sync),
        )?;
        let round_trips = measured.peer_round_trip.iter();
        writer.each(
            "holdfast_peer_round_trip_seconds",
            "How long another node takes to answer a heartbeat of this one.",
            round_trips.map(|(peer, times)| ([("node", peer.to_string())], Value::Histogram(times))),
        )?;
        writer.one(
            "holdfast_reclaim_margin_seconds",
            "The time that was left until the deadline when a client reclaimed its open.",
            Value::Histogram(&measured.reclaims.margin),
        )
    }
}

/// The value of one series.
enum Value<'a> {
    Counter(u64),
    Gauge(u64),
    Seconds(f64),
    Histogram(&'a Histogram),
}

impl Value<'_> {
    fn counter(count: &AtomicU64) -> Self {
        Self::Counter(count.load(Ordering::Relaxed))
    }

    fn kind(&self) -> MetricType {
        match self {
            Self::Counter(_) => MetricType::Counter,
            Self::Gauge(_) | Self::Seconds(_) => MetricType::Gauge,
            Self::Histogram(_) => MetricType::Histogram,
        }
    }
}

/// Writes metrics.
struct Writer<'a>(DescriptorEncoder<'a>);

impl Writer<'_> {
    /// A metric with one series.
    fn one(&mut self, name: &str, help: &str, value: Value<'_>) -> fmt::Result {
        self.each(name, help, [([], value)])
    }

    /// A metric with a series for each item. All of them have the same labels and the same kind of value.
    fn each<'v, const LABELS: usize>(
        &mut self,
        name: &str,
        help: &str,
        series: impl IntoIterator<Item = ([(&'static str, String); LABELS], Value<'v>)>,
    ) -> fmt::Result {
        let mut series = series.into_iter().peekable();
        let Some((_, first)) = series.peek() else { return Ok(()) };
        // The encoder adds it again to every counter.
        let name = name.strip_suffix("_total").unwrap_or(name);
        let mut metric = self.0.encode_descriptor(name, help, None, first.kind())?;
        for (labels, value) in series {
            let mut series = metric.encode_family(&labels)?;
            match value {
                Value::Counter(count) => series.encode_counter::<NoLabelSet, _, f64>(&count, None)?,
                Value::Gauge(value) => series.encode_gauge(&value)?,
                Value::Seconds(value) => series.encode_gauge(&value)?,
                Value::Histogram(histogram) => {
                    let buckets = histogram.buckets();
                    let count = buckets.iter().map(|(_, count)| count).sum();
                    series.encode_histogram::<NoLabelSet>(histogram.sum(), count, &buckets, None)?;
                }
            }
        }
        Ok(())
    }
}
