//! Checks that a node cannot be stopped by other programs, a second `smbd`, a flood of API calls or a blocked
//! log.

use std::{
    process::{Command, Stdio},
    time::SystemTime,
};

use futures::{StreamExt, TryStreamExt, future::join_all, stream};
use harness::process::{ProcessGroup, peak_memory};
use holdfast::connect::Target;
use proto::pb::ops::v1::StatusRequest;

use crate::prelude::*;

/// A time that exceeds the default service lease.
const LONGER_THAN_A_LEASE: Duration = Duration::from_secs(3);

/// The environment of the `smbd` of node 0.
fn environment(cluster: &mut Cluster) -> Vec<(String, String)> {
    let env = cluster.smbd_mut(0).replace_env(Vec::new());
    cluster.smbd_mut(0).replace_env(env.clone());
    env
}

/// Asserts that no `smbd` was replaced, and that a client is still served.
async fn assert_undisturbed(cluster: &Cluster, share: &Tree) {
    let open = open_durable(share, "last").await;
    open.close().await.unwrap();
    if cluster.has_holdfast() {
        let nodes = cluster.status(0).await.unwrap().nodes;
        assert!(nodes.iter().all(|node| node.up && node.incarnation == 1), "{nodes:?}");
    }
}

#[test(EverySamba, Long)]
async fn other_programs_with_the_library_change_nothing() {
    for options in separate().plain_and_protected() {
        run_other_programs(Cluster::start(options).await.unwrap()).await;
    }
}

async fn run_other_programs(mut cluster: Cluster) {
    let site = cluster.site();
    let env = environment(&mut cluster);
    let conf = cluster.smbd(0).config_file();
    let (_, _session, share) = new_client(&cluster, 0).await;
    // The listing of these opens overflows a pipe's buffer, so `smbstatus` keeps running until its output is
    // read.
    for number in 0..2000 {
        share.create(CreateRequest::new(number.to_string())).await.unwrap();
    }
    let command = |name, arguments: &[&str]| {
        let mut command = Command::new(site.tools().program(name).unwrap());
        command.arg("--configfile").arg(&conf).args(arguments).envs(env.iter().cloned());
        command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::null());
        command
    };
    let smbstatus = command("smbstatus", &[]).spawn().unwrap();
    for (name, arguments) in [("smbd", ["-F", "--no-process-group"]), ("net", ["status", "shares"])] {
        command(name, &arguments).output().unwrap();
    }
    // This `smbd` has its own PID file and databases, so it starts although another one is running.
    let elsewhere = tempfile::tempdir().unwrap();
    let [pids, locks] =
        ["pid", "lock"].map(|kind| format!("--option={kind} directory={}", elsewhere.path().display()));
    let second = command("smbd", &["-F", "--no-process-group", "--port=4450", &pids, &locks]);
    let _second = ProcessGroup::spawn(second).unwrap();
    if cluster.has_holdfast() {
        cluster.wait_for_log(0, "refusing a second smbd").await.unwrap();
    }
    assert!(smbstatus.wait_with_output().unwrap().stdout.len() > 65_536);
    assert_undisturbed(&cluster, &share).await;
}

/// A second `smbd` with its own `smb.conf` runs as plain Samba, even if it preloads the shim. Holdfast
/// reports that `smbd` only if it serves files that belong to a protected share.
#[test(EverySamba, Ci)]
async fn another_smbd_of_a_protected_share_is_found_and_ends_nothing() {
    let mut cluster = Cluster::start(separate()).await.unwrap();
    let site = cluster.site();
    let client = Client::new(cluster.credentials());
    let (_session, share) = cluster.connect(&client, 0).await.unwrap();
    let names_it = |status: &StatusResponse| status.warnings.concat().contains("another smbd");
    // The control: the cluster is protected before the second `smbd` starts.
    cluster.wait_for_protection(0).await.unwrap();

    for (name, env) in [("without", Vec::new()), ("with", environment(&mut cluster))] {
        let mut other = site.smbd(name, SmbdOptions { env, ..SmbdOptions::default() }).unwrap();
        other.start().await.unwrap();
        let status = cluster.wait_until("a report of the other smbd", 0, names_it).await.unwrap();
        assert!(!status.is_protected, "{name} the library");
        let (_session, its_share) = other.connect(&client).await.unwrap();
        open_durable(&its_share, name).await;
        other.kill().unwrap();
        cluster.wait_until("no such report", 0, |status| !names_it(status)).await.unwrap();
    }

    let mut harmless = site.smbd("harmless", SmbdOptions::default()).unwrap();
    let conf = harmless.config_file();
    let elsewhere = tempfile::tempdir().unwrap();
    let from = site.share_dir().display().to_string();
    let to = elsewhere.path().display().to_string();
    replace_in(&conf, &from, &to);
    harmless.start().await.unwrap();
    wait::let_pass("two searches for other smbds", Duration::from_millis(2500)).await;
    assert!(!names_it(&cluster.status(0).await.unwrap()), "it has other files");
    replace_in(&conf, &to, &from);
    cluster.wait_until("a report after the edit of its smb.conf", 0, names_it).await.unwrap();
    assert_undisturbed(&cluster, &share).await;
}

#[test(Samba, Long)]
async fn handles_fail_over_while_no_log_is_read() {
    fail_over_with_blocked_logs(20).await;
}

#[test(Samba, Manual)]
async fn over_a_thousand_handles_fail_over_with_blocked_logs() {
    fail_over_with_blocked_logs(1500).await;
}

/// Runs a failover while nobody reads the pipes to which the sidecars write their logs. A sidecar logs one
/// line for each orphan. In the control run, the pipes are read.
async fn fail_over_with_blocked_logs(opens: usize) {
    for is_blocked in [false, true] {
        let mut cluster = Cluster::start(ClusterOptions { log_pipes: true, ..separate() }).await.unwrap();
        let (client, _session, share) = new_client(&cluster, 0).await;
        let open = |number: usize| share.create(CreateRequest::durable_v2_with_lease(number.to_string()));
        let opens: Vec<_> = stream::iter(0..opens).map(open).buffered(16).try_collect().await.unwrap();
        (0..cluster.len()).for_each(|node| cluster.block_log(node, is_blocked));

        cluster.kill(0).unwrap();
        let (_session, share) = cluster.connect(&client, 1).await.unwrap();
        let reclaims = stream::iter(&opens).map(|open| reclaim(&share, open)).buffered(16);
        reclaims.try_collect::<Vec<_>>().await.unwrap();
        let survivors = &cluster.status(1).await.unwrap().nodes[1..];
        assert!(survivors.iter().all(|node| node.up && node.incarnation == 1), "{survivors:?}");
        assert!(!is_blocked || !cluster.sidecar_log(1).contains("placed an orphan"), "the log is read");
        cluster.block_log(1, false);
        cluster.wait_for_log(1, "placed an orphan").await.unwrap();
    }
}

#[test(Samba, Long)]
async fn a_flood_of_calls_with_one_certificate_costs_little_memory_and_no_lease() {
    flood(18, 300).await;
}

#[test(Samba, Manual)]
async fn hundreds_of_connections_with_thousands_of_calls_each_cost_little_memory_and_no_lease() {
    flood(200, 4000).await;
}

async fn flood(connections: usize, calls_each: usize) {
    let cluster = Cluster::start(separate()).await.unwrap();
    let (_, _session, share) = new_client(&cluster, 0).await;
    // The control: the client is served before the flood.
    assert_undisturbed(&cluster, &share).await;
    let target = |name: &str| {
        let until = SystemTime::now() + Duration::from_secs(3600);
        let tls = Some(cluster.authority().issue(&name.parse().unwrap(), until).unwrap());
        Target { address: Some(cluster.address(0).to_string()), tls, config: Default::default() }
    };
    let flooding = target("viewer-flood");
    let sidecar = cluster.sidecar_processes(0)[0];
    let mut admitted = Vec::new();
    for _ in 0..connections {
        if let Ok(node) = flooding.connect().await
            && node.ops().status(StatusRequest::default()).await.is_ok()
        {
            admitted.push(node);
        }
    }
    assert_eq!(admitted.len(), 16);

    let before = peak_memory(sidecar);
    let end = Instant::now() + LONGER_THAN_A_LEASE;
    let calls = admitted.iter().flat_map(|node| (0..calls_each).map(|_| node.ops())).map(async |mut ops| {
        while Instant::now() < end {
            // Ignore errors. Calls beyond the node's HTTP/2 stream limit queue up in the client, and may time
            // out there.
            let _ = ops.status(StatusRequest::default()).await;
        }
    });
    let _ = timeout(2 * LONGER_THAN_A_LEASE, join_all(calls)).await;
    let grown = peak_memory(sidecar) - before;
    assert!(grown < 100 << 20, "{grown} bytes");
    let other = target("viewer-other").connect().await.unwrap();
    other.ops().status(StatusRequest::default()).await.unwrap();
    assert_undisturbed(&cluster, &share).await;
}

#[test(Samba, Root, Long)]
async fn an_smbd_in_a_container_whose_loader_has_dropped_the_library_is_ended() {
    let mut cluster = Cluster::start(separate()).await.unwrap();
    cluster.kill_smbd(0).unwrap();
    let mut command = Command::new("unshare");
    command.args(["--pid", "--fork"]).arg(samba().program("smbd").unwrap()).args([
        "-F",
        "--no-process-group",
        "-s",
    ]);
    command.arg(cluster.smbd(0).config_file()).envs(environment(&mut cluster)).stderr(Stdio::null());
    command.env("LD_PRELOAD", "/missing/libholdfast_tdb.so");
    let mut container = ProcessGroup::spawn(command).unwrap();
    cluster.wait_for_log(0, "ending an smbd that is not protected").await.unwrap();
    wait::until!(!container.is_running(), "its end");
}
