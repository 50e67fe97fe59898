//! Checks that if Holdfast cannot protect an open, the client still gets that open, but without durability.
//! No request may fail, and other users must not be affected.

use std::os::unix::fs::MetadataExt;

use futures::{StreamExt, stream};
use harness::{process, workload::until_durable};
use tokio::time::Instant;

use crate::prelude::*;

const MIB: u64 = 1024 * 1024;

/// Makes a directory whose path has 3,750 characters, and returns that path as a client writes it.
pub(super) fn deep_directory(site: &SambaSite) -> String {
    let name = "d".repeat(249);
    let mut directory = site.share_dir();
    for _ in 0..15 {
        directory.push(&name);
        make_dir(&directory);
    }
    format!("{name}\\").repeat(15)
}

fn options(limits: &[(&'static str, u64)]) -> ClusterOptions {
    ClusterOptions { users: 2, limits: limits.to_vec(), ..pair() }
}

/// Returns clients for two different users. This needs an `smbd` that runs as root.
pub(super) fn two_users(cluster: &Cluster) -> [Client; 2] {
    let users: Vec<_> = cluster.site().users().collect();
    [0, 1].map(|user| Client::new(users[user].clone()))
}

/// What a command prints on node 0.
fn printed(cluster: &Cluster, verb: &[&str]) -> String {
    String::from_utf8(cluster.holdfast(0, verb).output().unwrap().stdout).unwrap()
}

pub(super) fn bytes_on_disk(path: &Path) -> u64 {
    let inner = fs::read_dir(path).into_iter().flatten().flatten().map(|file| bytes_on_disk(&file.path()));
    fs::metadata(path).map_or(0, |metadata| metadata.blocks() * 512) + inner.sum::<u64>()
}

/// The most memory that the sidecar of a node has used.
fn peak_memory(cluster: &Cluster, node: usize) -> u64 {
    cluster.sidecar_processes(node).into_iter().map(process::peak_memory).max().unwrap()
}

#[test(EverySamba, Root, Ci)]
async fn an_open_beyond_the_budget_works_and_is_not_durable() {
    let mut cluster = Cluster::start(options(&[("user_bytes_max", 12_000)])).await.unwrap();
    let [greedy, other] = two_users(&cluster);
    let (_session, share) = cluster.connect(&greedy, 0).await.unwrap();
    let mut opens = Vec::new();
    let began = Instant::now();
    for number in 0..12 {
        let path = number.to_string();
        let v1 = CreateRequest::durable_v2_with_batch(&path).durable_v1();
        let request = if number % 2 == 0 { v1 } else { CreateRequest::durable_v2_with_lease(path) };
        opens.push(share.create(request).await.unwrap());
    }
    let (durable, others): (Vec<_>, Vec<_>) = opens.into_iter().partition(Opened::is_durable);
    assert!((2..9).contains(&durable.len()), "{} opens are durable", durable.len());
    cluster.catch_up(0).await.unwrap();
    assert_eq!(cluster.opens(0).await.unwrap().len(), durable.len());
    for open in &others {
        open.write(0, b"as in plain Samba").await.unwrap();
        open.lock(&[LockElement::exclusive(0, 1)]).await.unwrap();
    }
    let counted = cluster.metric(0, "holdfast_degraded_opens_total{reason=\"user-budget\"}").await;
    assert_eq!(counted, others.len() as f64);
    cluster.wait_for_log(0, "granting an open without durability").await.unwrap();
    let logged = cluster.sidecar_log(0).matches("granting an open without durability").count();
    // The message is logged at most once every 10 s.
    assert!(logged as u64 <= 1 + began.elapsed().as_secs() / 10, "{logged} lines in {:?}", began.elapsed());
    let status = printed(&cluster, &["status"]);
    assert!(status.contains("user-budget"), "{status}");
    let id = format!("{:x}", others[0].file_id().persistent);
    let explained = printed(&cluster, &["handles", "explain", &id]);
    assert!(explained.contains("not protected") && explained.contains("user_bytes_max"), "{explained}");

    let (_session, others_share) = cluster.connect(&other, 0).await.unwrap();
    let of_other = others_share.create(CreateRequest::durable_v2_with_lease("other")).await.unwrap();
    assert!(of_other.is_durable(), "each user has a budget");

    cluster.kill(0).unwrap();
    let (_session, share) = cluster.connect(&greedy, 1).await.unwrap();
    for open in &durable {
        reclaim(&share, open).await.unwrap().close().await.unwrap();
    }
    until_durable(&share, "within the budget again").await.unwrap();
}

#[test(Samba, Root, Long)]
async fn a_budget_can_be_lowered_only_as_far_as_the_open_handles_stay_protected() {
    let mut cluster = Cluster::start(options(&[])).await.unwrap();
    let [client, other] = two_users(&cluster);
    let (_session, share) = cluster.connect(&client, 0).await.unwrap();
    let open = open_durable(&share, "file").await;
    let _second_open = open_durable(&share, "second").await;
    cluster.catch_up(0).await.unwrap();
    let largest_use = cluster.metric(0, "holdfast_state_bytes").await as u64;
    let (_session, others_share) = cluster.connect(&other, 0).await.unwrap();
    let _others_open = open_durable(&others_share, "other").await;
    cluster.catch_up(0).await.unwrap();
    let total_use = cluster.metric(0, "holdfast_state_bytes").await as u64;

    for (name, used) in [("user_bytes_max", largest_use), ("state_bytes_max", total_use)] {
        let smallest = used.div_ceil(3) * 4;
        let set = async |bytes: u64| cluster.run(0, &["settings", "set", &format!("{name}={bytes}")]).await;
        let refusal = set(smallest - 1).await.unwrap_err().to_string();
        assert!(refusal.contains(name) && refusal.contains(&format!("at least {smallest}")), "{refusal}");
        set(smallest).await.unwrap();
    }

    cluster.kill(0).unwrap();
    let (_session, share) = cluster.connect(&client, 1).await.unwrap();
    let reclaimed = reclaim(&share, &open).await.unwrap();
    reclaimed.lock(&[LockElement::exclusive(0, 1)]).await.unwrap();
    wait::until!(
        cluster.opens(2).await.unwrap().iter().any(|open| open.description.byte_range_locks.len() == 1),
        "a replica of the handle with its new lock"
    );
    // The lock has used some of the reserve, which must not prevent a change of another setting.
    cluster.run(1, &["settings", "set", "locks_max=77"]).await.unwrap();
}

#[test(Samba, Mounts, Long)]
async fn a_user_with_the_longest_paths_stays_within_the_memory_and_disk_of_the_guide() {
    open_the_longest_paths(256).await;
}

#[test(Samba, Mounts, Manual)]
async fn tens_of_thousands_of_the_longest_paths_stay_within_the_default_budget() {
    open_the_longest_paths(32_768).await;
}

/// Opens `opens` files with very long paths. The user's budget (`user_bytes_max`) is too small to protect all
/// of them. The budget is proportional to `opens`, and has its default value when `opens` is 32,768.
async fn open_the_longest_paths(opens: u64) {
    let budget = opens * 4096;
    for options in options(&[("user_bytes_max", budget)]).plain_and_protected() {
        let (mut cluster, _disks) = start_on_small_disks(options, 1024).await;
        open_and_disconnect(&cluster, opens).await;
        let [_, other] = two_users(&cluster);
        let (_session, share) = cluster.connect(&other, 0).await.unwrap();
        let kept = open_durable(&share, "kept").await;
        kept.write(0, b"the others go on").await.unwrap();
        if cluster.has_holdfast() {
            fail_over_within_the_guide(&mut cluster, &other, &kept, budget).await;
        }
    }
}

async fn open_and_disconnect(cluster: &Cluster, opens: u64) {
    const OF_CONNECTION: u64 = 128;
    // One `smbd` process serves all connections of a machine, and may be limited to 16,384 open files.
    let machines = [(); 4].map(|()| {
        let [greedy, _] = two_users(cluster);
        greedy
    });
    let deep = deep_directory(&cluster.site());
    let mut sessions = Vec::new();
    for (first, greedy) in (0..opens).step_by(OF_CONNECTION as usize).zip(machines.iter().cycle()) {
        let (session, share) = cluster.connect(greedy, 0).await.unwrap();
        let open = |number| share.create(CreateRequest::durable_v2_with_lease(format!("{deep}{number}")));
        let opened = stream::iter(first..first + OF_CONNECTION).map(open).buffered(16);
        opened.for_each(async |opened| drop(opened.unwrap())).await;
        sessions.push(session);
    }
    for session in sessions {
        session.drop_connection().await;
    }
    if cluster.has_holdfast() {
        wait_for_metric(cluster, 0, CONNECTED_OPENS, 0.0).await;
    }
}

/// Fails over, and checks that memory and disk use stay within the limits in the installation guide.
async fn fail_over_within_the_guide(cluster: &mut Cluster, client: &Client, kept: &Opened, budget: u64) {
    let held = cluster.metric(0, "holdfast_state_bytes").await as u64;
    assert!((budget / 2..budget).contains(&held), "{held} bytes in a budget of {budget}");
    let on_serving_node = peak_memory(cluster, 0);

    cluster.kill(0).unwrap();
    let _share = reclaim_at(cluster, client, 1, [kept]).await;
    // Change a setting to trigger a checkpoint, so that we can measure the size of the state on disk.
    cluster.run(1, &["settings", "set", &format!("state_bytes_max={}", 2 * budget)]).await.unwrap();
    let file = data_dir(cluster, 1).join("applied/db");
    wait::until!(file.metadata().is_ok_and(|metadata| metadata.len() > held / 2), "the checkpoint");
    let memory = on_serving_node.max(peak_memory(cluster, 1));
    let stored = bytes_on_disk(&data_dir(cluster, 1).join("applied"));
    eprintln!("{} MiB held, {} MiB of memory, {} MiB stored", held / MIB, memory / MIB, stored / MIB);
    assert!(memory < 200 * MIB + 6 * held && stored < 32 * MIB + 4 * held);
}

/// Setting a file's write time updates all its opens. Here the updates together are too large for one log
/// entry.
#[test(Samba, Root, Long)]
async fn a_file_with_many_large_opens_can_be_changed_and_they_stay_protected() {
    set_the_write_time_of_a_file_with(80, 10).await;
}

#[test(Samba, Root, Manual)]
async fn a_file_with_thousands_of_locks_can_be_changed_and_they_stay_protected() {
    set_the_write_time_of_a_file_with(32, 750).await;
}

/// One user opens a file many times for reading, and another user then sets its write time.
async fn set_the_write_time_of_a_file_with(open_count: usize, locks_each: usize) {
    for options in options(&[]).plain_and_protected() {
        let cluster = Cluster::start(options).await.unwrap();
        let [reader, writer] = two_users(&cluster);
        let deep = deep_directory(&cluster.site());
        let path = format!("{deep}file");
        let (_session, writers_share) = cluster.connect(&writer, 0).await.unwrap();
        writers_share.create(CreateRequest::new(&path)).await.unwrap().close().await.unwrap();
        let (_session, share) = cluster.connect(&reader, 0).await.unwrap();
        // Use one lease for all opens, so that taking a byte-range lock does not break the leases of the
        // other opens.
        let request = CreateRequest::new(&path).with_lease(Lease::request(LeaseState::READ_HANDLE));
        let request = CreateRequest { desired_access: AccessMask::READ_DATA, ..request };
        let mut opens = Vec::new();
        for _ in 0..open_count {
            opens.push(share.create(request.clone().durable_v2()).await.unwrap());
        }
        assert!(opens.iter().all(Opened::is_durable));
        let locks: Vec<_> =
            (0..locks_each as u64).map(|at| LockElement::shared((1 << 62) + at, 1 << 61)).collect();
        for open in &opens {
            // Send fewer than 256 locks per request, because Samba reads only one byte of LockCount.
            for locks in locks.chunks(250) {
                open.lock(locks).await.unwrap();
            }
        }
        let desired_access = AccessMask::READ_ATTRIBUTES | AccessMask::WRITE_ATTRIBUTES;
        let setter = writers_share.create(CreateRequest { desired_access, ..CreateRequest::new(&path) });
        setter.await.unwrap().set_last_write_time(1_000_000_000).await.unwrap();
        if cluster.has_holdfast() {
            let known = cluster.opens(0).await.unwrap();
            let locks: Vec<_> = known.iter().map(|open| open.description.byte_range_locks.len()).collect();
            assert_eq!(locks, vec![locks_each; open_count]);
        }
    }
}

#[test(Samba, Root, Long)]
async fn an_open_that_outgrows_the_budget_goes_on_and_is_never_reclaimed() {
    let options = options(&[("user_bytes_max", 12_000)]).with_time_for_sidecars();
    let mut cluster = Cluster::start(options).await.unwrap();
    let [greedy, _] = two_users(&cluster);
    let deep = deep_directory(&cluster.site());
    let (_session, share) = cluster.connect(&greedy, 0).await.unwrap();
    let renamed = open_durable(&share, "renamed").await;
    let locked = open_durable(&share, "locked").await;
    let kept = open_durable(&share, "kept").await;
    renamed.rename(&format!("{deep}renamed"), false).await.unwrap();
    let locks: Vec<_> = (0..500).map(|at| LockElement::exclusive(2 * at, 1)).collect();
    locked.lock(&locks).await.unwrap();
    // The 500 locks have exceeded the budget, so `locked` has lost its protection. Later changes must not
    // restore the protection, because the cluster does not have those locks.
    locked.lock(&[LockElement::unlock(0, 1)]).await.unwrap();
    locked.write(0, b"the client has its file").await.unwrap();
    assert_eq!(cluster.metric(0, "holdfast_unprotected_opens").await, 2.0);
    let status = printed(&cluster, &["status"]);
    assert!(status.contains("2 of its durable handles have lost their protection"), "{status}");
    let drain = printed(&cluster, &["nodes", "drain", "1", "--dry-run"]);
    assert!(drain.contains("2 of its handles are not durable"), "{drain}");
    renamed.close().await.unwrap();
    wait_for_metric(&cluster, 0, "holdfast_unprotected_opens", 1.0).await;
    // A restarted sidecar must find out from Samba's records that one open is unprotected. The LOCK request
    // is sent only to wait until the new sidecar is ready.
    restart_sidecar(&mut cluster, 0);
    kept.lock(&[LockElement::exclusive(0, 1)]).await.unwrap();
    wait_for_metric(&cluster, 0, "holdfast_unprotected_opens", 1.0).await;

    cluster.kill(0).unwrap();
    let share = reclaim_at(&cluster, &greedy, 1, [&kept]).await;
    assert_no_reclaim(&share, &locked).await;
}

#[test(Samba, Mounts, Ci)]
async fn a_cluster_with_full_disks_serves_and_fails_over() {
    let (mut cluster, disks) = start_on_small_disks(options(&[]), 192).await;
    let [client, _] = two_users(&cluster);
    let deep = deep_directory(&cluster.site());
    let (_session, share) = cluster.connect(&client, 0).await.unwrap();
    let kept = share.create(CreateRequest::durable_v2_with_lease("kept")).await.unwrap();
    let busy = CreateRequest::durable_v2_with_lease(format!("{deep}busy"));
    let mut opens = Vec::new();
    for _ in 0..16 {
        opens.push(share.create(busy.clone().durable_v2()).await.unwrap());
    }
    let is_durable = async |share: &Tree, path| {
        share.create(CreateRequest::durable_v2_with_lease(path)).await.unwrap().is_durable()
    };

    disks[2].fill().unwrap();
    wait_for_metric(&cluster, 2, "holdfast_disk_full", 1.0).await;
    assert!(is_durable(&share, "a quorum has space").await);
    disks.iter().for_each(|disk| disk.fill().unwrap());
    wait_for_metric(&cluster, 0, "holdfast_disk_full", 1.0).await;
    assert!(!is_durable(&share, "no space").await);
    let status = printed(&cluster, &["status"]);
    assert!(status.contains("no space for new opens"), "{status}");

    // Each change adds 250 KB to the log. All of them fit into the log file that was allocated before the
    // disk filled up.
    for second in 0..40 {
        opens[0].set_last_write_time(1_000_000_000 + second).await.unwrap();
        wait::let_pass("the pace of the changes", Duration::from_millis(20)).await;
    }
    for node in 0..cluster.len() {
        assert!(cluster.sidecar_is_running(node), "a sidecar has ended: {}", cluster.sidecar_log(node));
    }
    cluster.kill(0).unwrap();
    let share = reclaim_at(&cluster, &client, 1, [&kept]).await;

    disks.iter().for_each(|disk| disk.make_space().unwrap());
    until_durable(&share, "space again").await.unwrap();
}
