//! An operator moves the clients away from a living node.

use std::{
    io::{BufRead, BufReader},
    process::{Command, Output, Stdio},
};

use futures::future::join_all;
use harness::workload::ClientWithOpens;
use proto::pb::ops::v1::DrainNodeRequest;
use serde_json::Value;
use smb_service::HELD_MAX;
use statedb::ClusterVersion;

use crate::{failover::reclaim::fill_and_lose, prelude::*};

/// Builds the command `holdfast nodes VERB NODE`, with its output piped. The command runs on node `on`, and
/// acts on `node`.
fn nodes(cluster: &Cluster, on: usize, verb: &str, node: usize) -> Command {
    let mut command = cluster.holdfast(on, &["nodes", verb, &node_id(node).to_string(), "--output", "json"]);
    command.stdout(Stdio::piped()).stderr(Stdio::piped());
    command
}

fn document(output: &Output) -> Value {
    let error = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{error}");
    serde_json::from_slice(&output.stdout).expect("a document")
}

/// Starts separate servers, whose `smbd`s keep running while they are drained. Waits until they have all
/// heard from each other.
async fn cluster() -> Cluster {
    let mut cluster = Cluster::start(separate()).await.unwrap();
    cluster.wait_for_version(ClusterVersion::NEWEST).await.unwrap();
    cluster
}

/// Drains node `from` while clients open, lock and write files there, and lets them reclaim everything at
/// node `to`. Calls `meanwhile` once the drain has begun. Returns the drain command's report, and the clients
/// with their original opens.
async fn drain_under_load(
    cluster: &mut Cluster,
    from: usize,
    to: usize,
    meanwhile: impl FnOnce(&mut Cluster),
) -> (Value, Vec<ClientWithOpens>) {
    let credentials = cluster.credentials();
    let address = cluster.smb_address(from);
    let share = cluster.share(from);
    let mut command = None;
    let drain = async || {
        // Force the drain, because on a busy machine the node may take too long to list its non-durable
        // opens.
        command = Some(nodes(cluster, to, "drain", from).arg("--force").spawn().unwrap());
        let what = "the beginning of the drain";
        cluster.wait_until(what, to, |status| status.nodes[from].drain.is_some()).await.unwrap();
        meanwhile(cluster);
    };
    let clients = fill_and_lose(credentials, address, &share, drain).await;
    let promised: usize = clients.iter().map(|client| client.opens.len()).sum();

    let address = cluster.smb_address(to);
    let share = cluster.share(to);
    let results = join_all(clients.iter().map(|client| client.reclaim_all(address, &share))).await;
    let results: Vec<_> = results.into_iter().map(Result::unwrap).collect();
    let failed: Vec<_> = results.iter().flat_map(|result| &result.failed).collect();
    assert!(failed.is_empty(), "{} of {promised} opens were not reclaimed: {failed:#?}", failed.len());
    // Close the files, because the next clients use the same names.
    join_all(results.iter().flat_map(|result| &result.reclaimed).map(Opened::close)).await;

    let command = command.expect("it was started");
    let report = document(&command.wait_with_output().unwrap());
    assert_eq!(report["drained"], true, "{report:#}");
    (report, clients)
}

/// Installs a hook that logs each event for which it runs, and fails if the event is `fails_for`. For the
/// event `released`, the hook copies the share's files, as if it were replicating the storage.
fn install_hook(cluster: &Cluster, node: usize, fails_for: &str) {
    let files = cluster.site().share_dir();
    let script =
        format!("test $1 != {fails_for}\nif test $1 = released; then cp -r {} $0.copy; fi", files.display());
    install_script(cluster, node, &script);
}

/// Installs a hook on `node`. The hook logs each event for which it runs, and then runs `script`. Returns the
/// path of the hook.
fn install_script(cluster: &Cluster, node: usize, script: &str) -> PathBuf {
    let script = format!("set -e\ntest $1 != monitor || exit 0\necho \"$*\" >>$0.log\n{script}");
    write_hook(cluster, node, "record", &script)
}

/// The events for which the hook of a node has run, except those about other nodes.
fn hooks_of(cluster: &Cluster, node: usize) -> Vec<String> {
    let log = fs::read_to_string(cluster.hooks_dir(node).join("record.log")).unwrap_or_default();
    log.lines().filter(|event| !event.starts_with("node-")).map(str::to_owned).collect()
}

/// Waits until the hook of a node has run for exactly these events.
async fn hooks_have_run(cluster: &Cluster, node: usize, events: &[&str]) {
    wait::until!(wait::is(hooks_of(cluster, node), |hooks| hooks == events), "the hooks {events:?}");
}

/// Clients open, lock and write files on a node until it is drained, and then reclaim all their opens at
/// another node. This must also work if the leader dies during the drain, or if the drained node dies.
///
/// The control is in [`crate::failover::reclaim`]: without Holdfast, another node knows none of these opens.
#[test(Samba, Long)]
async fn no_handle_is_lost_when_a_node_is_drained() {
    let mut cluster = cluster().await;
    let one = 0;
    let other = 1;
    let third = 2;

    for node in [one, other] {
        install_hook(&cluster, node, "nothing");
    }
    cluster.lead(one).await.unwrap();
    let (report, clients) = drain_under_load(&mut cluster, one, other, |_| {}).await;
    let moved = &report["failover"];
    assert!(moved["reclaimed"].as_u64() > Some(0), "{report:#}");
    assert_eq!(
        (&moved["cause"], &moved["expired"], &moved["purged"]),
        (&"drained".into(), &0.into(), &0.into())
    );
    wait::until!(cluster.leader().await.unwrap() != one, "a leader that is not drained");
    let newcomer = Client::new(cluster.credentials()).connect(cluster.smb_address(one)).await.unwrap();
    let lost = newcomer.tree_connect(&cluster.share(one)).await.unwrap_err();
    assert!(matches!(lost, SmbError::Disconnected { .. }), "{lost}");
    document(&nodes(&cluster, one, "undrain", one).output().unwrap());
    let take_over = format!("takeover {SHARE}");
    assert_eq!(hooks_of(&cluster, one)[..3], [&take_over, "draining", "released"]);
    assert_eq!(hooks_of(&cluster, other), [take_over]);
    for open in clients.iter().flat_map(|client| &client.opens) {
        let copy = cluster.hooks_dir(one).join("record.copy").join(open.open.path());
        let copied = fs::read(&copy).unwrap();
        assert!(copied.starts_with(open.written.as_deref().unwrap_or_default()), "{}", copy.display());
    }

    cluster.lead(third).await.unwrap();
    drain_under_load(&mut cluster, other, one, |cluster| cluster.kill(third).unwrap()).await;
    cluster.start_node(third).await.unwrap();
    document(&nodes(&cluster, one, "undrain", other).output().unwrap());

    drain_under_load(&mut cluster, one, other, |cluster| cluster.kill(one).unwrap()).await;
    cluster.start_node(one).await.unwrap();
    let status =
        cluster.wait_until("the restarted node", other, |status| status.nodes[one].up).await.unwrap();
    assert!(
        status.nodes[one].up && status.nodes[one].drain.is_some(),
        "it is not drained any more: {status:?}"
    );
}

/// While a non-durable handle is open, the drain command either refuses to drain or waits for the handle to
/// be closed. Afterwards, the hook that should release the storage fails. That failure cancels the drain, and
/// the node serves its clients again.
#[test(Samba, Long)]
async fn a_drain_waits_for_handles_that_are_not_durable_and_ends_if_a_hook_fails() {
    let cluster = cluster().await;
    install_hook(&cluster, 0, "released");
    let (client, session, share) = new_client(&cluster, 0).await;
    let open = share.create(CreateRequest::durable_v2_with_lease("file")).await.unwrap();
    let draft = share.create(CreateRequest::new("draft")).await.unwrap();
    // An open directory must not hold up the drain, because clients reopen directories transparently.
    let folder = CreateRequest { options: CreateOptions::DIRECTORY_FILE, ..CreateRequest::new("folder") };
    let _folder = share.create(folder).await.unwrap();

    let refused = nodes(&cluster, 1, "drain", 0).output().unwrap();
    let report: Value = serde_json::from_slice(&refused.stdout).unwrap();
    assert_eq!((&report["drained"], &report["not_durable"]), (&false.into(), &1.into()), "{report:#}");
    let path = report["not_durable_files"][0]["path"].as_str().unwrap();
    assert!(path.ends_with("/draft") && !refused.status.success(), "{report:#}");

    let mut waiting = cluster.holdfast(1, &["nodes", "drain", "--wait", &node_id(0).to_string()]);
    let mut waiting = waiting.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    let mut said = String::new();
    BufReader::new(waiting.stdout.as_mut().unwrap()).read_line(&mut said).unwrap();
    assert!(said.starts_with("waiting") && said.contains("1 handle"), "{said}");
    assert!(cluster.status(1).await.unwrap().nodes[0].drain.is_none(), "it does not wait");
    draft.close().await.unwrap();
    let drained = waiting.wait_with_output().unwrap();
    let error = String::from_utf8_lossy(&drained.stderr);
    assert!(!drained.status.success() && error.contains("holdfast events"), "{error}");
    let events = cluster.holdfast(1, &["events"]).output().unwrap();
    let events = String::from_utf8_lossy(&events.stdout);
    assert!(events.contains("files1: hook record released has failed: exit status: 1"), "{events}");

    session.ended().await;
    let _share = reclaim_at(&cluster, &client, 0, [&open]).await;
    assert_eq!(hooks_of(&cluster, 0).last(), Some(&format!("takeover {SHARE}")), "the storage is not back");
}

/// A node is drained, undrained and drained again. Only then does the hook of the first drain fail, which
/// must not cancel the second drain. The test also checks that the hook runs with the event `undrained` at
/// the end of each drain, and that this run is retried if it fails.
#[test(Samba, Long)]
async fn the_late_failure_of_a_hook_does_not_end_the_next_drain() {
    let mut cluster = cluster().await;
    // At the first `draining` event, the hook waits until the test tells it to go on, and then fails.
    let script = "if test $1 = draining -a ! -e $0.began; then\n\
                  touch $0.began; while test ! -e $0.goes-on; do sleep 0.1; done; false\nfi\n\
                  if test $1 = undrained -a -e $0.fails; then rm $0.fails; false; fi";
    let hook = install_script(&cluster, 0, script);
    let tell = |what| fs::write(hook.with_extension(what), "").unwrap();

    cluster.drain(0).await.unwrap();
    hooks_have_run(&cluster, 0, &["draining"]).await;
    cluster.undrain(0).await.unwrap();
    cluster.drain(0).await.unwrap();
    let drain = cluster.status(0).await.unwrap().nodes[0].drain;
    tell("goes-on");
    let mut events = vec!["draining", "undrained", "draining", "released"];
    hooks_have_run(&cluster, 0, &events).await;
    assert_eq!(cluster.status(0).await.unwrap().nodes[0].drain, drain);

    tell("fails");
    cluster.undrain(0).await.unwrap();
    events.extend(["undrained", "undrained"]);
    hooks_have_run(&cluster, 0, &events).await;

    // `opens_are_checked` skips only the search for non-durable opens. The other checks must still refuse an
    // unsafe drain.
    cluster.kill(1).unwrap();
    cluster.wait_until("node 1 is silent", 0, |status| !status.nodes[1].is_reachable).await.unwrap();
    let request = DrainNodeRequest { node_id: node_id(0), opens_are_checked: true, ..Default::default() };
    let checked = cluster.operator(0).await.unwrap().drain_node(request).await.unwrap().into_inner();
    assert!(checked.drain.is_none() && !checked.warnings.is_empty(), "{checked:?}");
}

/// First drains a node whose `smbd` is not running. The command must wait until the hooks have released the
/// storage. The test then starts a second drain. That drain is cancelled because no other node can take the
/// clients, and the clients stay where they are.
#[test(Samba, Long)]
async fn a_drain_waits_for_its_hooks_and_ends_if_the_clients_can_go_nowhere() {
    let mut cluster = cluster().await;
    let script = "if test $1 = released; then sleep 1; touch $0.has-released; fi\n\
                  test ! -e $0.waits || while test ! -e $0.goes-on; do sleep 0.1; done";
    let hook = install_script(&cluster, 0, script);
    let tell = |what| fs::write(hook.with_extension(what), "").unwrap();
    cluster.kill_smbd(0).unwrap();
    cluster.wait_until("node 1 has no smbd", 1, |status| !status.nodes[0].up).await.unwrap();
    document(&nodes(&cluster, 1, "drain", 0).arg("--force").output().unwrap());
    assert_eq!(hooks_of(&cluster, 0), ["draining", "released"]);
    assert!(hook.with_extension("has-released").exists(), "the storage is still there");
    cluster.undrain(0).await.unwrap();
    cluster.start_smbd(0).await.unwrap();

    let (_session, share) = cluster.connect(&Client::new(cluster.credentials()), 0).await.unwrap();
    let open = share.create(CreateRequest::durable_v2_with_lease("file")).await.unwrap();
    tell("waits");
    cluster.drain(0).await.unwrap();
    for other in [1, 2] {
        cluster.kill_smbd(other).unwrap();
        cluster.wait_until("it has no smbd", 0, |status| !status.nodes[other].up).await.unwrap();
    }
    tell("goes-on");
    cluster.wait_until("the drain has ended", 0, |status| status.nodes[0].drain.is_none()).await.unwrap();
    open.write(0, b"still connected").await.unwrap();
}

/// `smbd` exits, but its machine keeps running. The node must release the storage, because another node may
/// need it.
#[test(Samba, Long)]
async fn the_storage_leaves_a_node_whose_smbd_has_ended() {
    let mut cluster = start_cluster().await;
    install_script(&cluster, 0, "");
    let take_over = format!("takeover {SHARE}");
    let client = Client::new(cluster.credentials());
    cluster.connect(&client, 0).await.unwrap();
    cluster.kill_smbd(0).unwrap();
    hooks_have_run(&cluster, 0, &[&take_over, "released"]).await;
    cluster.start_smbd(0).await.unwrap();
    cluster.connect(&client, 0).await.unwrap();
    assert_eq!(hooks_of(&cluster, 0), [&take_over, "released", &take_over]);
}

/// A client connects to two other nodes at once, and waits at both for the share of a drained node. Only one
/// of these nodes gets the share. The other must refuse the tree connect promptly. It must not keep the
/// client waiting, as it does when the serving node might be dead.
#[test(Samba, Long)]
async fn a_client_does_not_wait_at_a_node_that_has_not_got_the_share() {
    let cluster = cluster().await;
    install_script(&cluster, 0, "test $1 != draining || sleep 1");
    let (_session, _share) = cluster.connect(&Client::new(cluster.credentials()), 0).await.unwrap();
    cluster.drain(0).await.unwrap();
    let began = Instant::now();
    let client = Client::new(cluster.credentials());
    let enter = |node| connect_to_share(&cluster, &client, node, SHARE);
    let entered = tokio::join!(enter(1), enter(2));
    let ((Ok(_), Err(refusal)) | (Err(refusal), Ok(_))) = entered else { panic!("{entered:?}") };
    assert_eq!(refusal.status(), Some(NtStatus::SHARE_UNAVAILABLE), "{refusal}");
    assert!(began.elapsed() < HELD_MAX, "it has waited for a node that serves no client");
}

/// A Mac unmounts its volume if a tree connect is refused.
#[test(Samba, Long)]
async fn a_client_waits_for_a_slow_drain() {
    let cluster = cluster().await;
    install_script(&cluster, 0, &format!("test $1 != draining || sleep {}", HELD_MAX.as_secs() + 3));
    let (_session, _share) = cluster.connect(&Client::new(cluster.credentials()), 0).await.unwrap();
    cluster.drain(0).await.unwrap();
    connect_to_share(&cluster, &Client::new(cluster.credentials()), 1, SHARE).await.unwrap();
}

/// A client moves to another node, releases a lock there, and moves back. The first node must not bring back
/// the released lock.
#[test(Samba, Long)]
async fn a_node_that_gets_a_handle_back_knows_what_has_changed_elsewhere() {
    let cluster = cluster().await;
    let (client, mut session, share) = new_client(&cluster, 0).await;
    let mut open = share.create(CreateRequest::durable_v2_with_batch("file")).await.unwrap();
    open.lock(&[LockElement::exclusive(10, 5)]).await.unwrap();
    for (from, to, change) in
        [(0, 1, Some(LockElement::unlock(10, 5))), (1, 0, None), (0, 1, Some(LockElement::exclusive(10, 5)))]
    {
        cluster.drain(from).await.unwrap();
        session.ended().await;
        let share;
        (session, share) = cluster.connect(&client, to).await.unwrap();
        open = reclaim(&share, &open).await.unwrap();
        if let Some(change) = change {
            open.lock(&[change]).await.unwrap();
        }
        cluster.undrain(from).await.unwrap();
    }
}
