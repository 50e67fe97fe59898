//! Counts the syncs and commits that a client has to wait for, and measures the activity of an idle cluster.
//! `docs/internals/waits.md` explains each number.

use cluster::config::Profile;
use programs::benchmark::{Cost, EverydayBenchmark, IdleDay, Workload};

use crate::prelude::*;

async fn start(sync_delay: Duration) -> EverydayBenchmark {
    let disks = Disks::slow(sync_delay);
    EverydayBenchmark::start(PROGRAM.into(), &samba(), disks, Profile::Default, Duration::ZERO, None)
        .await
        .unwrap()
}

/// Each array has the expected number of syncs for plain Samba, Samba with `sync always`, a `strict` share
/// and a `relaxed` share. The first two are the controls.
#[test(Samba, Ci)]
async fn everyday_work_waits_for_a_fixed_number_of_syncs() {
    // The delay is long enough for concurrent syncs to overlap on a busy machine.
    let mut benchmark = start(Duration::from_millis(30)).await;
    for nodes_down in 0..=1 {
        if nodes_down > 0 {
            benchmark.lose_node().await.unwrap();
        }
        for (workload, expected) in [
            (Workload::ExplorerCopy, [0, 1, 4, 0]),
            (Workload::Unzip, [0, 1, 3, 0]),
            (Workload::Save, [1, 2, 5, 1]),
            (Workload::Delete, [0, 0, 1, 0]),
            (Workload::Read, [0, 0, 0, 0]),
        ] {
            let costs = benchmark.run(workload, 1, 1, 1).await.unwrap();
            let syncs = costs.map(|Cost { syncs, .. }| syncs);
            assert_eq!(syncs, expected.map(f64::from), "{workload}, nodes down: {nodes_down}");
        }
    }
}

/// This test needs an idle machine. Under load, a file can come to rest between two requests, and its next
/// change then takes an extra commit.
#[test(Samba, Long, Alone)]
async fn everyday_work_waits_for_a_bounded_number_of_commits() {
    let benchmark = start(Duration::ZERO).await;
    for (workload, strict_max, relaxed_max) in [
        (Workload::ExplorerCopy, 4.0, 0.0),
        (Workload::Unzip, 3.0, 0.0),
        (Workload::Save, 8.0, 5.0),
        (Workload::Delete, 4.0, 4.0),
    ] {
        let [.., strict, relaxed] = benchmark.run(workload, 1, 1, 1).await.unwrap().map(|cost| cost.commits);
        assert!((1.0..=strict_max).contains(&strict), "{workload}, strict: {strict}");
        assert!(relaxed <= relaxed_max, "{workload}, relaxed: {relaxed}");
    }
}

/// The client's reclaims take twice as long as the timeout of its handles. The control is a handle that the
/// client does not reclaim, which must expire.
#[test(Samba, Long)]
async fn no_handle_expires_while_its_client_reclaims_the_others() {
    const HANDLES: u32 = 40;
    const TIMEOUT: Duration = Duration::from_secs(4);
    for options in [pair(), all_active()] {
        let mut cluster = Cluster::start(options).await.unwrap();
        cluster.wait_for_version(statedb::ClusterVersion::NEWEST).await.unwrap();
        let (client, _session, share) = new_client(&cluster, 0).await;
        let mut opens = Vec::new();
        for number in 0..=HANDLES {
            let request = CreateRequest::durable_v2_with_lease(number.to_string()).durable_v2_for(TIMEOUT);
            opens.push(share.create(request).await.unwrap());
        }

        cluster.kill(0).unwrap();

        let (_session, share) = cluster.connect(&client, 1).await.unwrap();
        for open in &opens[1..] {
            reclaim(&share, open).await.unwrap();
            wait::let_pass("the pace of the client", 2 * TIMEOUT / HANDLES).await;
        }
        cluster.wait_for_failover(1, |failover| failover.expired == 1).await.unwrap();
    }
}

#[test(Samba, Long, Alone)]
async fn an_idle_node_rarely_writes_sends_and_wakes_smbd() {
    let day = IdleDay::measure(separate(), Duration::from_secs(40)).await.unwrap();
    // This assertion fails if the test directory is in memory, because writes there are not counted.
    assert!((1.0..=100e6).contains(&day.written), "{day:?}");
    // Heartbeats, reports and occasional probes add up to about 900 MB a day. If every link check were padded
    // to a full packet, the total would be several GB.
    assert!((1.0..=1e9).contains(&day.sent), "{day:?}");
    // The self-fence takes two wake-ups a second, and the look at the files one in two seconds. Allow
    // slightly more, because the measured period may both begin and end with one.
    assert!((1.0..=2.6).contains(&day.wake_ups_per_second()), "{day:?}");
}
