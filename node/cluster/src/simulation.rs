//! Whole clusters in one thread, with a simulated network, simulated disks and clocks, and many faults.
//!
//! ```text
//!  world ── every millisecond ──► network ► each node ► clients ► checks
//!    │                                        │
//!    └─ faults                                └─ the real RaftNode, leases, heartbeats, peer streams, stores
//! ```
//!
//! One seed determines the cluster, what its clients do, and which faults occur. Links are cut, sometimes in
//! one direction or repeatedly. Packets are delayed, lost, or dropped for their size. Processes are killed or
//! paused, and one or all machines lose power. Disks become slow, hang, fill up or fail. Clocks run fast or
//! slow, or are set. Data directories are wiped, damaged or replaced by an old copy. A killed process loses
//! what it has not written. Most clusters have short logs, so that nodes need snapshots. After every
//! simulated millisecond, the simulator checks that:
//!
//! - no granted open is lost, and neither is any acknowledged change of its lease or its locks. If most
//!   machines have lost power, that holds for persistent opens, and for those that a quorum had synced;
//! - no client reclaims an open whose cache is stale or whose writes are not synced, even if the cluster has
//!   lost entries;
//! - an open belongs to the SMB server that has granted it as long as the lease of that server lasts;
//! - nodes that have applied the same entries have the same state, and its invariants hold.
//!
//! If a node's files are damaged, the node must either detect the damage or be unaffected by it. A node that
//! refuses to start is given an empty directory.
//!
//! At the end of a run, the faults stop, and links and disks are repaired. Within 30 s, all nodes must serve
//! again with the same state, and every client must have its open back. Recovery may take a minute longer if
//! the run included both a lost disk and a power failure.
//!
//! # Gray faults and membership changes
//!
//! Seeds from one million on have lasting *gray* faults instead, which heartbeats do not show: links that
//! drop large packets, and disks that hang. These seeds check that the cluster survives the death of a node
//! whenever `holdfast status` says that it would (`world/gray.rs`). Seeds from two million on add and remove
//! nodes during the faults (`world/resize.rs`).
//!
//! # What is simulated
//!
//! The nodes run the real code of `holdfast run`, from the stores up to the handling of an SMB server's
//! requests, with either the `default` or the `fast` timing profile. [`crate::os`] gives them connections,
//! threads and the log. The libc functions for clocks and random numbers are replaced (`tests/seeds`). Each
//! node has its own tokio runtime, whose time passes only when the simulator advances it. One simulated
//! second takes about a second of processor time.
//!
//! # What a seed reproduces
//!
//! A seed reproduces everything that the nodes do: each message, each decision and the order of all tasks. A
//! test verifies this by comparing two runs of the same seed.
//!
//! # What is left out
//!
//! - A second lost disk in one run: it could lose a quorum.
//! - An old copy of a data directory whose later start no running peer knows (`docs/operating/limits.md`).
//! - Failed writes of the votes and of the stored state. The data directories are real files, and only the
//!   log notices a full or failing disk.
//! - A log file that has lost synced entries at its end. If the leader is lost too, nobody can notice that
//!   (`docs/operating/limits.md`), and random faults can take the leader at any time. A node that has lost
//!   entries while the leader is still running is tested in `raft/tests.rs`.
//! - TLS and Samba. The `smb-service` crate has its own simulator for the code that serves Samba.

mod clients;
mod network;
pub(crate) mod os;
mod process;
mod smb_server;
mod world;

use seeds::{assert_all_pass, run};

use self::world::{GRAY_SEEDS, RESIZE_SEEDS, SLOW_ELECTION_SEED, World};

/// The seeds that `cargo test` runs. There are only a few, because each takes about 15 s in a debug build.
/// Seed 12 detects `entries-not-in-tail` and `purged-before-stored`, two of the bugs that we inject on
/// purpose to check the tests.
const SEEDS: [u64; 2] = [2, 12];

/// The seeds that `make test-long` runs in addition to the seeds with gray faults. One of them has faults
/// that last more than a minute.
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
    // Create the directory before the simulation starts. During the simulation, random names depend on the
    // seed, so two runs could choose the same directory.
    let dir = world::directory();
    seeds::simulate(seed, crate::raft::NOISY_TARGETS_FILTER, || match World::run(seed, dir.path()) {
        Ok(summary) => summary,
        Err((violation, events)) => panic!("{}\nseed {seed}: {violation}", events.join("\n")),
    });
}
