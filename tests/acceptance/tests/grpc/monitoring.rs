//! What monitoring sees of a cluster while one of its nodes dies, and then another one.

use harness::net;
use proto::pb::ops::v1::{FailoverCause, FailoverStep, FailoverStepKind};
use tokio::time;
use tonic::transport::Endpoint;
use tonic_health::pb::{
    HealthCheckRequest, health_check_response::ServingStatus, health_client::HealthClient,
};

use crate::prelude::*;

async fn grpc_health(cluster: &Cluster, node: usize) -> ServingStatus {
    let channel = Endpoint::from_shared(cluster.sidecar(node)).unwrap().connect().await.unwrap();
    let checked = HealthClient::new(channel).check(HealthCheckRequest::default()).await.unwrap();
    checked.into_inner().status()
}

#[test(Long)]
async fn monitoring_shows_a_failover_and_the_loss_of_the_majority() {
    let mut cluster = Cluster::start(without_samba()).await.unwrap();
    let servers = time::timeout(wait::LIMIT, cluster.attach_servers()).await.unwrap().unwrap();
    let leader = cluster.leader().await.unwrap();
    // Kill a follower first and keep the leader alive, so that the leader's metrics cover the whole test.
    let dead = (leader + 1) % 3;
    let survivor = (leader + 2) % 3;
    let client = SimulatedClient::new("data");
    let mut opens = Vec::new();
    for name in ["letter", "table", "slides"] {
        opens.push(client.open(&servers[dead], name).await.unwrap());
    }

    wait_for_metric(&cluster, leader, "holdfast_protected", 1.0).await;
    assert_eq!(http_get(&cluster, leader, "/livez").await, (200, "ok\n".to_owned()));
    let ready = |verdict: &str| (200, format!("ok\n{verdict}\n"));
    let protected =
        ready("Protected: 3 of 3 open files would survive a failover, and one more node may fail.");
    wait::until!(http_get(&cluster, dead, "/readyz").await == protected, "the readiness of the serving node");
    let is_spare = |(code, body): (_, String)| code == 503 && body.starts_with("other nodes serve");
    wait::until!(is_spare(http_get(&cluster, leader, "/readyz").await), "a spare that wants no clients");
    // The gRPC health status is refreshed twice a second rather than on request, so wait for it.
    wait::until!(grpc_health(&cluster, dead).await == ServingStatus::Serving, "gRPC health");
    wait_for_metric(&cluster, leader, r#"holdfast_opens{durability="durable-v2",state="connected"}"#, 3.0)
        .await;
    for (method, host, refusal) in [("POST", "localhost", 405), ("GET", "holdfast.example", 421)] {
        let answer = net::http(cluster.http_address(leader), method, "/metrics", host).await.unwrap();
        assert_eq!(answer.0, refusal, "{method} {host}: {}", answer.1);
    }

    cluster.kill(dead).unwrap();
    let of_dead = format!(r#"holdfast_smb_service_up{{node="{}"}}"#, node_id(dead));
    wait_for_metric(&cluster, leader, &of_dead, 0.0).await;
    let without_spare = ready("Serving, but without a spare: no more node may fail.");
    assert_eq!(http_get(&cluster, leader, "/readyz").await, without_spare);
    wait::until!(grpc_health(&cluster, leader).await == ServingStatus::Serving, "gRPC health of the spare");
    for open in &opens[..2] {
        assert_eq!(client.reclaim(&servers[leader], open).await.unwrap(), *open);
    }
    for (series, expected) in [
        (r#"holdfast_opens{durability="durable-v2",state="connected"}"#, 2.0),
        (r#"holdfast_opens{durability="durable-v2",state="orphan"}"#, 1.0),
        (r#"holdfast_reclaims_total{result="reclaimed"}"#, 2.0),
        (r#"holdfast_reclaim_margin_seconds_count"#, 2.0),
        (r#"holdfast_has_quorum"#, 1.0),
        (r#"holdfast_fenced_total"#, 0.0),
        (r#"holdfast_failovers_total{cause="silent"}"#, 1.0),
        (r#"holdfast_failover_opens_total{result="reclaimed"}"#, 2.0),
    ] {
        assert_eq!(cluster.metric(leader, series).await, expected, "{series}");
    }
    let failover = cluster.wait_for_failover(leader, |failover| failover.reclaimed == 2).await.unwrap();
    // Every node reports the same failover.
    cluster.wait_for_failover(survivor, |theirs| *theirs == failover).await.unwrap();
    assert_eq!(failover.died.map(|died| died.node_id), Some(node_id(dead)));
    assert_eq!((failover.cause(), failover.waiting), (FailoverCause::Silent, 1));
    let steps: Vec<_> = failover.steps.iter().map(FailoverStep::kind).collect();
    let expected = [
        FailoverStepKind::LastHeartbeat,
        FailoverStepKind::DeclaredDown,
        FailoverStepKind::Orphaned,
        FailoverStepKind::FirstReclaimed,
        FailoverStepKind::LastReclaimed,
    ];
    assert_eq!(steps, expected);
    assert!(failover.steps.is_sorted_by_key(|step| step.unix_ms) && failover.smallest_margin_ms.is_some());
    for series in [
        "holdfast_commit_seconds_count",
        "holdfast_log_sync_seconds_count",
        "holdfast_serving",
        "process_cpu_seconds_total",
        "process_resident_memory_bytes",
        "process_open_fds",
        "process_max_fds",
        "process_start_time_seconds",
    ] {
        assert!(cluster.metric(leader, series).await > 0.0, "{series}");
    }

    cluster.kill(survivor).unwrap();
    wait_for_metric(&cluster, leader, "holdfast_has_quorum", 0.0).await;
    let unready = "no leader with a quorum is reachable\nNOT SERVING: the cluster has no quorum.\n";
    assert_eq!(http_get(&cluster, leader, "/readyz").await, (503, unready.to_owned()));
    assert_eq!(http_get(&cluster, leader, "/livez").await.0, 200);
    wait::until!(grpc_health(&cluster, leader).await != ServingStatus::Serving, "the end of gRPC health");
}
