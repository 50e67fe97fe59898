//! Situations in which a failover would not work, and what the cluster says about them beforehand.

mod clocks;
pub(crate) mod damages;
mod differences;
mod empty_servers;
mod hooks;
mod predictions;
mod proofs;
mod standby;
mod traces;
mod unhealthy_nodes;

use serde_json::Value;

use crate::prelude::*;

/// Waits until the warnings of `node` contain all of `texts`. Then checks that the node's JSON status, its
/// `/readyz` page and its metrics all report the cluster as unprotected.
async fn until_red(cluster: &mut Cluster, node: usize, texts: &[&str]) {
    let has_all = |status: &StatusResponse| texts.iter().all(|text| status.warnings.concat().contains(text));
    cluster.wait_until(&format!("the warnings {texts:#?}"), node, has_all).await.unwrap();
    let status = cluster.holdfast(node, &["status", "--output", "json"]).output().unwrap();
    let json: Value = serde_json::from_slice(&status.stdout).unwrap();
    assert_eq!(status.status.code(), Some(2), "{json:#}");
    assert!(json["protected"] == false && json["failure_tolerance"] == 0, "{json:#}");
    let headline = match json["condition"].as_str() {
        Some("would-fail") => "A FAILOVER WOULD FAIL",
        Some("partly-serving") => "PARTLY SERVING",
        _ => "NOT SERVING",
    };
    assert!(http_get(cluster, node, "/readyz").await.1.contains(headline));
    for metric in ["holdfast_protected", "holdfast_failure_tolerance"] {
        assert_eq!(cluster.metric(node, metric).await, 0.0, "{metric}");
    }
}
