//! The alerts and the dashboard of `deploy/monitoring`, with the real Prometheus.

use std::{collections::BTreeSet, fs, net::SocketAddr, process::Command};

use harness::{net, process::ProcessGroup};
use serde_json::{Value, json};

use crate::{common::separate, prelude::Cluster};

const RULES: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../deploy/monitoring/prometheus-alerts.yml");
const DASHBOARD: &str =
    concat!(env!("CARGO_MANIFEST_DIR"), "/../../deploy/monitoring/grafana-dashboard.json");

/// Each line has the name of an alert, followed by its input series, separated by `|`. A series has four
/// fields, separated by `;`: its name, its labels, its values in an unhealthy cluster, and its values in a
/// healthy cluster. The values use promtool's notation, with one value per minute for 30 minutes.
const CASES: &str = r#"
NoQuorum           | has_quorum;; 0x30; 1x30
NotMeasured        | build_info;; 1x5; 1x30
NodeUnreachable    | peer_up; node="2"; 0x30; 1x30
Unprotected        | condition; condition="would-fail"; 1x30; 0x30 | condition; condition="no-spare"; 0x30; 1x30
NodeNotReady       | ready;; 0x30; 1x29 0
NoNodeServes       | serving; instance="active"; 0x30; 1x30 | serving; instance="standby"; 0x30; 0x30
ClientsNotServed   | condition; condition="failing-over"; 1x30; 0x29 1 | has_quorum;; 1x30; 1x30
NeedsAttention     | finding; id="share"; 1x30; 0x25 1x4
Failover           | failovers_total; cause="silent"; 0x28 1 1; 1x30 | failovers_total; cause="drained"; 0x30; 0+1x30
HandlesLost        | lost_opens_total;; 0x28 1 1; 1x30 | failover_opens_total; result="expired"; 0x30; 0+1x30
Fenced             | fenced_total;; 0x28 1 1; 0x5 1x24
Fenced             | fenced_total;; 0x5 _x23 1 1; 1x5 _x23 1 1
Fenced             | fenced_total;; 3x26 0 0 1 1; 3x26 0x3
Contradiction      | contradictions_total;; 0x28 1 1; 1x30
ConflictsRefused   | conflicts_refused_total;; 0x28 1 1; 1x30
LeaderUnstable     | leader_changes_total;; 0+1x30; 0x28 1 1
NodeBehind         | log_applied_index; instance="a"; 20000x30; 5x30 | log_applied_index; instance="b"; 5x30; 5x30
CertificateExpires | certificate_remaining_seconds;; 86400x30; 31536000x30
OpensNotProtected  | degraded_opens_total;; 0x28 1 1; 1x30
OpensNotProtected  | unprotected_opens;; 1x30; 0x30
DiskFull           | disk_full;; 1x30; 0x30
SlowDisk           | log_sync_seconds_bucket; le="0.01"; 0x30; 0+9x30 | log_sync_seconds_bucket; le="1"; 0+9x30; 0+9x30 | log_sync_seconds_bucket; le="+Inf"; 0+9x30; 0+9x30
SlowOpens          | commit_seconds_bucket; le="0.01"; 0x30; 0+9x30 | commit_seconds_bucket; le="1"; 0+9x30; 0+9x30 | commit_seconds_bucket; le="+Inf"; 0+9x30; 0+9x30
Stalled            | log_sync_pending_seconds;; 11x30; 1x30
Stalled            | canary_pending_seconds;; 11x30; 1x30 | has_quorum;; 1x30; 1x30
"#;

/// Builds a promtool test case, which asserts that `alert` is the only alert that fires for the input
/// `series`.
fn only_alert(alert: &str, cluster: &str, series: &[Value]) -> Value {
    let label = if cluster.is_empty() { String::new() } else { format!(r#"cluster="{cluster}""#) };
    let firing = json!({
        "expr": r#"group by (alertname, cluster) (ALERTS{alertstate="firing"})"#,
        "eval_time": "30m",
        "exp_samples": [{ "labels": format!(r#"{{alertname="Holdfast{alert}",{label}}}"#), "value": 1 }],
    });
    json!({ "interval": "1m", "input_series": series, "promql_expr_test": [firing] })
}

#[test(Manual, Packages(&["prometheus"]))]
fn each_alert_fires_for_an_unhealthy_cluster_and_not_for_a_healthy_one_beside_it() {
    let mut tests = vec![only_alert("NotMeasured", "", &[])];
    let mut tested = BTreeSet::new();
    for case in CASES.trim().lines() {
        let (alert, rest) = case.split_once('|').unwrap();
        let mut series =
            vec![json!({ "series": r#"holdfast_build_info{cluster="third"}"#, "values": "1x30" })];
        for fields in rest.split('|').map(|series| series.split(';').map(str::trim).collect::<Vec<_>>()) {
            let [name, labels, unhealthy, healthy] = fields[..] else { panic!("{case}") };
            for (cluster, values) in [("unhealthy", unhealthy), ("healthy", healthy)] {
                let name = format!(r#"holdfast_{name}{{cluster="{cluster}",{labels}}}"#);
                series.push(json!({ "series": name, "values": values }));
            }
        }
        tests.push(only_alert(alert.trim(), "unhealthy", &series));
        tested.insert(alert.trim());
    }
    let rules = fs::read_to_string(RULES).unwrap();
    let alerts = rules.lines().filter_map(|line| line.trim().strip_prefix("- alert: Holdfast"));
    assert_eq!(tested, alerts.collect(), "each alert needs a case");

    let file = tempfile::NamedTempFile::new().unwrap();
    fs::write(&file, json!({ "rule_files": [RULES], "tests": tests }).to_string()).unwrap();
    assert!(Command::new("promtool").args(["test", "rules"]).arg(file.path()).status().unwrap().success());
}

/// The number of series in the result of a query. `None` if the query fails.
fn query(prometheus: SocketAddr, expression: &str) -> Option<usize> {
    let arguments = ["query", "instant", "--format=json", &format!("http://{prometheus}"), expression];
    let output = Command::new("promtool").args(arguments).output().unwrap();
    serde_json::from_slice::<Vec<Value>>(&output.stdout).ok().map(|series| series.len())
}

#[test(Samba, Manual, Packages(&["prometheus"]))]
async fn prometheus_only_asks_for_a_drill_of_a_standby_and_reports_an_outage_and_its_fence() {
    let mut cluster = Cluster::start(separate()).await.unwrap();
    for standby in [1, 2] {
        cluster.kill_smbd(standby).unwrap();
    }
    for node in 0..3 {
        let one_is_up = cluster.wait_until("two standbys", node, |status| {
            status.nodes.iter().filter(|node| node.up).count() == 1
        });
        one_is_up.await.unwrap();
    }

    let dir = tempfile::tempdir().unwrap();
    let address = net::free_endpoint();
    let targets = [0, 1, 2].map(|node| cluster.http_address(node).to_string());
    let config = json!({
        "global": { "scrape_interval": "2s", "evaluation_interval": "2s" },
        "rule_files": [RULES],
        "scrape_configs": [{ "job_name": "holdfast", "static_configs": [{ "targets": targets }] }],
    });
    fs::write(dir.path().join("config"), config.to_string()).unwrap();
    let mut prometheus = Command::new("prometheus");
    prometheus.args(["--config.file=config", "--storage.tsdb.path=data", "--log.level=warn"]);
    prometheus.arg(format!("--web.listen-address={address}")).current_dir(&dir);
    let _prometheus = ProcessGroup::spawn(prometheus).unwrap();
    let wait_for = |expression: &str, series: usize| {
        runner::wait::blocking_until!(
            query(address, expression).filter(|count| *count == series),
            "{expression} has {series} series"
        );
    };

    wait_for(r#"count_over_time(process_resident_memory_bytes{cluster!=""}[1m]) > 5"#, 3);
    wait_for(r#"ALERTS{id="standby",severity="warning"}"#, 1);
    // No other alert may be firing or pending. Alerts about slowness are ignored, because the test machine
    // may really be slow.
    wait_for(r#"ALERTS{id!="standby",alertname!~"HoldfastSlow.*"}"#, 0);

    cluster.kill_sidecar(0).unwrap();
    wait_for(r#"ALERTS{alertname=~"Holdfast(NoNodeServes|NodeUnreachable)",alertstate="firing"}"#, 2);
    cluster.start_sidecar(0).unwrap();
    wait_for(&format!(r#"ALERTS{{alertname="HoldfastFenced",instance="{}"}}"#, targets[0]), 1);
    cluster.start_smbd(1).await.unwrap();
    wait_for(r#"ALERTS{alertname=~"Holdfast(NoNodeServes|NodeUnreachable)"}"#, 0);

    let dashboard: Value = serde_json::from_str(&fs::read_to_string(DASHBOARD).unwrap()).unwrap();
    let panels = dashboard["panels"].as_array().unwrap();
    for target in panels.iter().flat_map(|panel| panel["targets"].as_array().unwrap()) {
        let expression = target["expr"].as_str().unwrap();
        assert!(expression.contains("$cluster"), "{expression}");
        let expression = expression.replace(r#"="$cluster""#, r#"!="""#).replace("$__rate_interval", "1m");
        wait_for(&format!("count({expression})"), 1);
    }
}
