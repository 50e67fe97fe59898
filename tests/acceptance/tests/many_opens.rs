//! Some of a sidecar's work takes longer the more opens there are. Such work must not make an SMB server lose
//! its service lease. `cargo run --release --bin chaos -- --opens-by-grpc 1000000` is the long version of
//! this test.

use harness::cluster::ClusterOptions;
use programs::many_opens::{ManyOpens, Step};

/// The number of opens in the control run. With so few opens, every step is quick.
const FEW: usize = 100;

/// The number of opens in the main run. If a debug build of the sidecar processed them all without a break,
/// it would stall for far longer than a service lease.
const MANY: usize = 20_000;

/// How many operators list all opens at the same time.
const OPERATORS: usize = 10;

/// The memory limit for a sidecar with [`MANY`] opens, in bytes. This is about twice what it needs.
const MEMORY_MAX: u64 = 512 << 20;

/// The test uses a short node timeout, because a longer service lease would hide a stall of the sidecar.
#[test(Long, Alone)]
async fn listings_a_restarted_sidecar_and_a_dead_node_cost_no_other_server_its_lease() {
    for opens in [FEW, MANY] {
        let assert_kept = |step: Step| {
            eprintln!("{opens} opens: {step}");
            assert!(step.all_kept(), "{opens} opens: {step}");
            assert!((1..MEMORY_MAX).contains(&step.peak_memory), "{opens} opens: {step}");
        };
        let options = ClusterOptions::without_samba(crate::PROGRAM).fast();
        let (mut many, made) = ManyOpens::make(options, opens).await.unwrap();
        assert_kept(made);
        let term = many.term().await.unwrap();
        assert_kept(many.list(OPERATORS).await.unwrap());
        assert_eq!(many.term().await.unwrap(), term, "the leader has lost its office");
        assert_kept(many.restart_sidecar().await.unwrap());
        assert_kept(many.lose_node().await.unwrap());
    }
}
