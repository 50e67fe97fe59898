//! The metrics of a running sidecar.
//!
//! Cluster-wide metrics are equal on all up-to-date nodes, so a dashboard takes their maximum, not their sum.
//! No metric contains the name of a user, a file or a share.

use std::collections::BTreeMap;
use std::time::Instant;

use cluster::net::transport::Transport;
use health::{Topic, name_of};
use prometheus_client::encoding::prometheus_text;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::{ConstGauge, Gauge};
use prometheus_client::registry::Registry;
use proto::pb::ops::v1::{Condition, OpenFiles};
use statedb::{CopiedOpens, Durability, OpenState, State};
use support::log_queue::LOG;
use support::metrics::{self, gauge, gauges};
use support::os;

use crate::parts::Parts;

impl Parts {
    /// All metrics in the text format of Prometheus.
    pub(super) async fn metrics(&self) -> String {
        let opens = self.raft.read(State::copy_opens);
        // There may be a million opens, so count them on a blocking thread.
        let opens = os::run_blocking(move || count(&opens)).await;
        let mut all = metrics::registry(&self.config.cluster.name);
        metrics::register_process(all.sub_registry_with_prefix("process"), self.started_at).await;
        let registry = all.sub_registry_with_prefix("holdfast");
        let version = gauges("version", [(env!("CARGO_PKG_VERSION"), true)]);
        registry.register("build_info", "Always 1, with the sidecar's version as a label", version);
        registry.register("opens", "Opens in the cluster. An orphan is an open whose node is dead", opens);
        if let Transport::Tls(tls) = &self.transport {
            let help = "Time until the certificate of this node expires";
            registry.register(
                "certificate_remaining_seconds",
                help,
                ConstGauge::new(tls.valid_for().as_secs_f64()),
            );
        }
        let help = "Heap memory in use, excluding freed memory that the allocator retains";
        registry.register("heap_bytes", help, gauge(crate::ALLOCATOR.allocated()));
        LOG.register_metrics(registry);
        // Without this exchange, a restarted `smbd` would count as protected before it is compared with its
        // peers.
        if self.has_new_facts() {
            self.exchange_reports().await;
        }
        self.count_opens_afresh().await;
        self.register_verdict(registry);
        self.register_checks(registry);
        self.raft.register_metrics(registry);
        self.smbd.lease.register_metrics(registry);
        self.smbd.history.register_metrics(registry, &self.raft.applied.history());
        self.smbd.register_metrics(registry);
        self.idle_clients.register_metrics(registry);
        self.own_addresses.register_metrics(registry);
        let mut text = String::new();
        prometheus_text::encode(&mut text, &all).expect("writing to a String cannot fail");
        text
    }

    fn register_checks(&self, registry: &mut Registry) {
        let outcomes = Family::<[(&str, &str); 2], Gauge>::default();
        for (check, outcome) in self.smbd.observations.outcomes(Instant::now()) {
            outcomes.get_or_create(&[("check", check.name()), ("outcome", outcome.name())]).set(1);
        }
        let help = "Always 1, with each periodic check of this node and its last outcome as labels";
        registry.register("check_info", help, outcomes);
    }

    fn register_verdict(&self, registry: &mut Registry) {
        let verdict = self.verdict();
        let help = "1 if each share would survive any one node failure, even with unsynced changes";
        registry.register("protected", help, gauge(verdict.is_protected()));
        let help =
            "How many more nodes can fail without losing handles, except unsynced ones in relaxed shares";
        registry.register("failure_tolerance", help, gauge(verdict.failure_tolerance));
        let help = "The number of warnings in `holdfast status`";
        registry.register("warnings", help, gauge(verdict.warnings().count()));
        let has = |topic: &Topic| (topic.id(), verdict.warnings().any(|found| topic.is_of(found)));
        registry.register(
            "finding",
            "1 if the status has a warning with this id",
            gauges("id", Topic::ALL.iter().map(has)),
        );
        let conditions = (1..=Condition::PartlyServing.into()).flat_map(|it: i32| Condition::try_from(it));
        let conditions = conditions.map(|it| (name_of(it.as_str_name()), it == verdict.condition));
        registry.register(
            "condition",
            "1 for the cluster's current condition",
            gauges("condition", conditions),
        );
        let OpenFiles { total, would_survive, unverified } = verdict.open_files;
        let files = [
            ("would-survive", would_survive - unverified),
            ("unverified", unverified),
            ("would-be-lost", total.saturating_sub(would_survive)),
        ];
        let help = "Open files, by what would become of them if their node died now";
        let family = Family::<_, Gauge>::default();
        for (outlook, count) in files {
            family.get_or_create(&[("outlook", outlook)]).set(count.cast_signed());
        }
        registry.register("open_files", help, family);
        let waited_ms = verdict.waits.first().map_or(0, |wait| wait.lasted_ms);
        let help = "How long clients have been waiting for the current failover or drain";
        registry.register("failover_wait_seconds", help, ConstGauge::new(waited_ms as f64 / 1000.0));
        let help = "1 if the given node is unhealthy, so that Holdfast keeps clients away from it";
        let nodes = verdict.nodes.iter();
        registry.register(
            "unhealthy",
            help,
            gauges("node", nodes.map(|node| (node.node_id, node.is_unhealthy))),
        );
        let names = Family::<[(&str, String); 2], Gauge>::default();
        for node in &verdict.nodes {
            names.get_or_create(&[("node", node.node_id.to_string()), ("name", node.name.clone())]).set(1);
        }
        registry.register("node_info", "Always 1, with a node's id and name as labels", names);
        let own = verdict.node(self.config.node.id);
        let is_ready = own.is_some_and(|own| own.fitness.is_ready);
        registry.register("ready", "1 if this node is ready to serve clients", gauge(is_ready));
        let help = "1 if new clients should be sent to this node, as reported by /readyz";
        registry.register(
            "admits_clients",
            help,
            gauge(own.is_some_and(|own| own.fitness.admits_no_clients_because.is_none())),
        );
        let serves = is_ready && self.smbd.lease.runs() && own.is_some_and(|own| own.drain.is_none());
        let help = "1 if this node is ready, is not drained, and holds a service lease for its SMB server";
        registry.register("serving", help, gauge(serves));
        let nodes = verdict.nodes.iter().map(|node| (node.node_id, node.fitness.can_take_over));
        let help = "1 if the given node can take over another node's clients and their handles";
        registry.register("can_take_over", help, gauges("node", nodes));
    }
}

/// Counts the opens, and returns one gauge for each combination of durability and state.
fn count(opens: &CopiedOpens) -> Family<[(&'static str, &'static str); 2], Gauge> {
    const DURABILITIES: [&str; 4] = ["durable-v1", "durable-v2", "resilient", "persistent"];
    const STATES: [&str; 3] = ["connected", "disconnected", "orphan"];

    // Start every series at zero, because alert rules need a series to exist even if it has no opens.
    let series = DURABILITIES.into_iter().flat_map(|durability| STATES.map(|state| (durability, state)));
    let mut counts: BTreeMap<_, i64> = series.map(|series| (series, 0)).collect();
    for open in opens.iter() {
        let durability = match open.description.durability {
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
    let gauges = Family::<_, Gauge>::default();
    for ((durability, state), count) in counts {
        gauges.get_or_create(&[("durability", durability), ("state", state)]).set(count);
    }
    gauges
}
