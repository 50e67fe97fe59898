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
//! - the cluster has not lost any open that it granted, nor any acknowledged change to the lease or the locks
//!   of such an open. This holds through a power failure of all machines;
//! - a client never succeeds in reclaiming an open that has a stale cache or unsynced writes. This must hold
//!   even if the cluster has lost log entries;
//! - an open stays with the SMB server that granted it for as long as that server has a service lease, also
//!   if it has got an expired lease back;
//! - nodes that have applied the same entries have the same state, and its invariants hold.
//!
//! If a node's files are damaged, the node must either detect the damage or be unaffected by it. A node that
//! refuses to start is given an empty directory.
//!
//! At the end of a run, the faults stop, and links and disks are repaired. Within 30 s, all nodes must serve
//! again with the same state, and every client must have its open back.
//!
//! # Gray faults and membership changes
//!
//! Seeds from one million upwards inject *gray* faults instead of the faults above. A gray fault is a lasting
//! fault that heartbeats do not reveal, such as a link that drops large packets or a disk that hangs. These
//! seeds check that `holdfast status` is right: whenever it says that the cluster would survive the death of
//! a node, the cluster must survive it (`world/gray.rs`). Seeds from two million upwards add and remove nodes
//! while faults are injected (`world/resize.rs`).
//!
//! # What is simulated
//!
//! The nodes run the real code of `holdfast run`, from the storage layer up to the code that handles an SMB
//! server's requests. They use either the `default` or the `fast` timing profile. They get their connections,
//! their threads and their Raft log from [`crate::os`]. The libc functions for clocks and random numbers are
//! replaced (`tests/runner/src/seeds.rs`). Each node has its own tokio runtime, and the clock of that runtime
//! moves only when the simulator advances it. One simulated second takes about a second of processor time.
//!
//! # What a seed reproduces
//!
//! A seed reproduces everything that the nodes do: each message, each decision and the order of all tasks. A
//! test verifies this by comparing two runs of the same seed.
//!
//! # What is left out
//!
//! - Losing a second disk in the same run, because the cluster could then lose the data of a whole quorum.
//! - Restoring a snapshot of a whole disk in a situation where the peers cannot detect it. A running
//!   peer can detect the copy only if it knows that the node was started again after the copy was made
//!   (`docs/operating/limits.md`).
//! - Errors while a node writes its start number or its stored state. The data directories consist of real
//!   files, and a simulated full or failing disk affects only the Raft log.
//! - A log file that has lost synced entries at its end. If the leader fails as well, no node can detect that
//!   loss (`docs/operating/limits.md`), and the random faults can kill the leader at any time.
//!   `raft/tests.rs` tests the case in which a node loses entries while the leader keeps running.
//! - TLS and Samba. The `smb-service` crate has its own simulator for the code that serves Samba.

mod clients;
mod network;
pub(crate) mod os;
mod process;
mod smb_server;
mod world;

use runner::seeds::{assert_all_pass, run};

use self::world::{GRAY_SEEDS, RESIZE_SEEDS, SLOW_ELECTION_SEED, World};

/// The seeds that `cargo test` runs. There are only a few, because each takes about 15 s in a debug build.
const SEEDS: [u64; 2] = [2, 12];

/// The seeds that `make release-check` runs in addition to the seeds with gray faults. One of them has faults
/// that last more than a minute.
const LONG_SEEDS: [u64; 5] = [8, 49, 50, 152, 2_001_839];

#[test]
fn no_promise_is_broken_by_faults_and_every_cluster_recovers() {
    assert_all_pass(runner::seeds::named_or(SEEDS));
}

#[test]
fn a_cluster_goes_on_under_a_gray_fault_and_a_node_may_fail_whenever_status_says_so() {
    // The first seed has no fault and serves as the control. In the second, the leader cannot commit.
    assert_all_pass(GRAY_SEEDS.take(2).collect());
}

#[test]
fn an_election_on_slow_disks_ends_and_fences_no_node() {
    assert_all_pass(vec![SLOW_ELECTION_SEED]);
}

#[test]
fn a_cluster_grows_and_shrinks_during_faults() {
    assert_all_pass(RESIZE_SEEDS.collect());
}

#[test]
#[ignore = "long: `make search` runs it"]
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
    let Some(seed) = runner::seeds::case() else { return };
    let seed = seed.parse().expect("the other tests set a number");
    // Create the directory before the simulation starts. During the simulation, random names depend on the
    // seed, so two runs could choose the same directory.
    let dir = world::directory();
    runner::seeds::simulate(seed, crate::raft::NOISY_TARGETS_FILTER, || match World::run(seed, dir.path()) {
        Ok(summary) => summary,
        Err((violation, events)) => panic!("{}\nseed {seed}: {violation}", events.join("\n")),
    });
}

runner::replace_clocks_and_random_numbers!();
