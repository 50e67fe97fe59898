//! Whole clusters in one thread, with a simulated network, simulated disks and clocks, and many faults.
//!
//! ```text
//!  world ── every millisecond ──► network ► each node ► clients ► checks
//!    │                                        │
//!    └─ faults                                └─ the real RaftNode, leases, heartbeats, peer streams, stores
//! ```
//!
//! One seed determines the cluster, what its clients do, and what goes wrong: links that are cut (also in one
//! direction, or again and again), late, lost and too large packets, processes that are killed or stopped,
//! machines that lose power, one or all of them, slow, hung, full and failing disks, clocks that are fast,
//! slow or set, and data directories that were wiped, damaged or replaced by an old copy. A killed process
//! loses what it has not written. Most clusters have short logs, so that nodes need snapshots. Meanwhile, in
//! every millisecond:
//!
//! - no granted open is lost, and neither is any acknowledged change of its lease or its locks. If most
//!   machines have lost power, that holds for persistent opens, and for those that a quorum had synced;
//! - no client reclaims an open whose cache is stale or whose writes are not synced, even if the cluster has
//!   lost entries;
//! - an open belongs to the SMB server that has granted it as long as the lease of that server lasts;
//! - nodes that have applied the same entries have the same state, and its invariants hold.
//!
//! A node whose files are damaged notices it, or the damage does not matter. If it refuses to start, it gets
//! an empty directory.
//!
//! Then there are no new faults, and links and disks work again. Within 30 s, every node has to serve again
//! with the same state, and every client gets its open back. It may take a minute longer if a disk was lost,
//! and a machine has lost power.
//!
//! # False greens
//!
//! Seeds from one million on have lasting *gray* faults instead, which heartbeats do not show: links that
//! drop large packets, and disks that hang. They check `holdfast status` against the death of a node
//! (`world/gray.rs`). Seeds from two million on add and remove nodes during the faults (`world/resize.rs`).
//!
//! # What is simulated
//!
//! The nodes run the code of `holdfast run` from the stores to the SMB server's requests, with the default
//! or the short timeout. [`crate::os`] gives them connections, threads and the log. Functions of
//! libc are replaced for their clocks and random numbers (`tests/seeds`). Each node has a tokio runtime of
//! its own, whose time only passes when the world says so. A second of a cluster takes about a second of
//! processor time.
//!
//! # What a seed reproduces
//!
//! Everything that the nodes do: each message, each decision and the order of all tasks. The test compares
//! two runs of one seed.
//!
//! # What is left out
//!
//! - A second lost disk in one run: it could lose a quorum.
//! - An old copy of a data directory whose later start no running peer knows (`docs/operating/limits.md`).
//! - Failed writes of the votes and of the stored state. The data directories are real files, and only the
//!   log notices a full or failing disk.
//! - A log file that has lost synced entries at its end. If the leader is lost too, nobody can notice that
//!   (`docs/operating/limits.md`), and random faults can take the leader at any time. A node that has lost
//!   entries beside a living leader is tested in `cluster/raft/tests.rs`.
//! - TLS, and Samba's path, which the crate `smbd` simulates.

mod clients;
mod network;
pub(crate) mod os;
mod process;
mod smb_server;
mod world;

use seeds::{assert_all_pass, run};

use self::world::{GRAY_SEEDS, RESIZE_SEEDS, SLOW_ELECTION_SEED, World};

/// The seeds that `cargo test` runs. An unoptimised seed takes about 15 s, so there are few. Seed 12
/// catches the planted bugs `entries-not-in-tail` and `purged-before-stored`.
const SEEDS: [u64; 2] = [2, 12];

/// The seeds that `make test-long` adds, besides the gray ones. One has faults of more than a minute.
const LONG_SEEDS: [u64; 5] = [8, 49, 50, 152, 2_001_839];

#[test]
fn no_promise_is_broken_by_faults_and_every_cluster_recovers() {
    assert_all_pass(seeds::named_or(SEEDS));
}

#[test]
fn a_cluster_goes_on_under_a_gray_fault_and_a_node_may_fail_whenever_status_says_so() {
    // The first seed has no fault and serves as the control. In the second, the leader cannot commit.
    assert_all_pass(GRAY_SEEDS.take(2).collect());
}

#[test]
fn an_election_on_slow_disks_waits_for_no_vote_and_fences_no_node() {
    assert_all_pass(vec![SLOW_ELECTION_SEED]);
}

#[test]
fn a_cluster_grows_and_shrinks_during_faults() {
    assert_all_pass(RESIZE_SEEDS.collect());
}

#[test]
#[ignore = "long: `make test-long` runs it"]
fn long_run_with_each_kind_of_fault() {
    assert_all_pass(LONG_SEEDS.into_iter().chain(GRAY_SEEDS.skip(2)).collect());
}

#[test]
fn a_seed_does_the_same_in_each_run() {
    let [first, second] = [(); 2].map(|()| run(48).expect("it breaks no promise"));
    assert_eq!(first, second);
}

#[test]
#[ignore = "the other tests start it, each time in a new process"]
fn one_case() {
    let Some(seed) = seeds::case() else { return };
    let seed = seed.parse().expect("the other tests set a number");
    // Create the directory before the simulation starts. Inside it, random names depend on the seed, so two
    // runs could collide.
    let dir = world::directory();
    seeds::simulate(seed, crate::raft::NOISY_TARGETS_FILTER, || match World::run(seed, dir.path()) {
        Ok(summary) => summary,
        Err((violation, events)) => panic!("{}\nseed {seed}: {violation}", events.join("\n")),
    });
}
