//! Short versions of the chaos test. `cargo run --release --bin chaos` is the long one.

use harness::{
    chaos::{self, Fault, Options},
    cluster::ClusterOptions,
    samba::{DurabilityMode, SambaTools},
};

use crate::{PROGRAM, common::separate, samba};

/// Fixed, so that a failure can be reproduced.
const SEED: u64 = 4;

/// Injects three faults under working clients, of which the second is a power cut, and checks every promise.
async fn assert_no_promise_is_broken(
    options: impl FnOnce(SambaTools) -> ClusterOptions,
    shares: usize,
    clients: usize,
    opens: usize,
) {
    let evidence = format!("holdfast-chaos-test-{}-{shares}", std::process::id());
    let report = chaos::run(Options {
        seed: SEED,
        rounds: 3,
        only: Vec::new(),
        upgrade_to: None,
        clients,
        opens,
        shares,
        durability: vec![DurabilityMode::Strict, DurabilityMode::Relaxed],
        cluster: options(samba()),
        evidence: std::env::temp_dir().join(evidence),
        verbose: false,
    })
    .await
    .unwrap();
    eprintln!("{report}");
    assert!(report.all_kept(), "{report}");
    assert!(report.acknowledged() >= opens as u64 && report.reclaimed() > 0, "{report}");
    assert!(report.power_cuts(DurabilityMode::Strict) > 0, "{report}");
}

#[test(Samba, Ext4, Manual)]
async fn no_promise_is_broken_over_three_deaths() {
    assert_no_promise_is_broken(|tools| ClusterOptions::with_samba(PROGRAM, tools), 2, 12, 150).await;
}

/// Here CTDB recovers, and may restore older records.
#[test(Samba, Ctdb, Ext4, Manual)]
async fn no_promise_is_broken_over_three_deaths_in_a_ctdb_cluster() {
    assert_no_promise_is_broken(|tools| ClusterOptions::with_ctdb(PROGRAM, tools), 1, 6, 60).await;
}

#[test(Samba, Long)]
async fn whenever_status_says_that_a_node_may_fail_its_death_costs_no_handle() {
    assert_no_false_green(&[Fault::HungDisk, Fault::BlockedLog]).await;
}

#[test(Samba, Mounts, Manual)]
async fn no_gray_fault_leaves_a_false_green() {
    assert_no_false_green(&Fault::GRAY).await;
}

/// Injects each fault once. A blocked log costs nothing, so at least that round kills a node.
async fn assert_no_false_green(faults: &[Fault]) {
    let report = chaos::run(Options {
        seed: SEED,
        rounds: faults.len(),
        only: faults.to_vec(),
        upgrade_to: None,
        clients: 2,
        opens: 20,
        shares: 1,
        durability: vec![DurabilityMode::Strict],
        cluster: separate(),
        evidence: std::env::temp_dir().join(format!("holdfast-chaos-test-{}-gray", std::process::id())),
        verbose: true,
    })
    .await
    .unwrap();
    assert!(report.all_kept() && report.verdicts_tested() > 0, "{report}");
}
