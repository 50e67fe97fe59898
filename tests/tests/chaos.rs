//! A short version of the chaos test. `cargo run --release --bin chaos` is the long one.

use harness::{
    chaos::{self, Fault, Options},
    samba::DurabilityMode,
};

use crate::common::pair;

/// The seed is fixed, so that a failure can be reproduced.
const SEED: u64 = 4;

/// Injects a hung disk in one round and a blocked log in another. If `holdfast status` still says that the
/// cluster can tolerate a node failure, the round also kills a node. We expect such a kill at least in the
/// round with the blocked log.
#[test(Samba, Long)]
async fn whenever_status_says_that_a_node_may_fail_its_death_costs_no_handle() {
    let faults = [Fault::HungDisk, Fault::BlockedLog];
    let report = chaos::run(Options {
        seed: SEED,
        rounds: faults.len(),
        only: faults.to_vec(),
        upgrade_to: None,
        clients: 2,
        opens: 20,
        shares: 1,
        durability: vec![DurabilityMode::Strict],
        cluster: pair(),
        evidence: std::env::temp_dir().join(format!("holdfast-chaos-test-{}-gray", std::process::id())),
    })
    .await
    .unwrap();
    assert!(report.all_kept() && report.verdicts_tested() > 0, "{report}");
}
