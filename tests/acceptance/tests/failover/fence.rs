//! Servers whose storage hangs, and `smbd`s that cannot be protected.

use tokio::time;

use crate::prelude::*;

/// The share whose storage hangs.
const SHARE_THAT_HANGS: &str = "hanging";

/// How long the storage hangs. This is longer than the default service lease.
const HANGS_FOR: Duration = Duration::from_secs(4);

async fn cluster() -> Cluster {
    Cluster::start(with_share_apart(SHARE_THAT_HANGS)).await.unwrap()
}

fn is_in_uninterruptible_sleep(pid: i32) -> bool {
    std::fs::read_to_string(format!("/proc/{pid}/stat")).unwrap().contains(") D ")
}

fn storage(cluster: &Cluster) -> Storage {
    Storage::mount(&cluster.site().dir_of_share_apart(SHARE_THAT_HANGS)).unwrap()
}

/// The service lease is still renewed while the storage hangs, so `smbd` must not self-fence. It must respond
/// once the storage works again, as it does without Holdfast.
#[test(Samba, Ext4)]
async fn a_client_whose_storage_hangs_for_longer_than_the_lease_is_served_when_it_goes_on() {
    let cluster = cluster().await;
    let mut storage = storage(&cluster);
    let client = Client::new(cluster.credentials());
    let session = client.connect(cluster.smb_address(0)).await.unwrap();
    let share = session.tree_connect(&cluster.smbd(0).share_called(SHARE_THAT_HANGS)).await.unwrap();

    storage.freeze().unwrap();
    let creating = tokio::spawn(async move {
        let open = share.create(CreateRequest::durable_v2_with_lease("file")).await?;
        open.write(0, b"written").await
    });
    wait::let_pass("more than the service lease", HANGS_FOR).await;
    assert!(!creating.is_finished(), "the storage does not hang");
    storage.thaw().unwrap();

    time::timeout(wait::LIMIT, creating).await.expect("the client is answered").unwrap().unwrap();
    session.echo().await.unwrap();
}

/// When a thousand clients connect at once, a `fork` call can stall all threads of the main `smbd` process
/// for seconds. The test imitates such a stall with SIGSTOP.
#[test(Samba, Long)]
async fn a_main_process_that_pauses_for_longer_than_the_lease_costs_no_connection_unless_it_hangs() {
    let mut cluster = cluster().await;
    // The clients may come as soon as `smbd` listens, before its self-fence thread's next check.
    cluster.restart_smbd(0).await.unwrap();
    let (_, session, share) = new_client(&cluster, 0).await;
    let open = share.create(CreateRequest::durable_v2_with_lease("file")).await.unwrap();
    let main = Pid::from_raw(cluster.smbd(0).pid().unwrap());

    kill(main, Signal::SIGSTOP).unwrap();
    wait::let_pass("more than the service lease", Duration::from_secs(3)).await;
    kill(main, Signal::SIGCONT).unwrap();
    cluster.connect(&Client::new(cluster.credentials()), 0).await.unwrap();
    open.write(0, b"written").await.unwrap();

    kill(main, Signal::SIGSTOP).unwrap();
    time::timeout(wait::LIMIT, session.ended()).await.expect("the timer ends a main process that hangs");
    wait_for_metric(&cluster, 0, "holdfast_smbd_timer_kills_total", 1.0).await;
}

/// Not even SIGKILL ends a process that hangs in the kernel. The SMB service must still be declared down once
/// its service lease has expired.
#[test(Samba, Ext4)]
async fn a_dead_service_with_a_process_that_hangs_is_declared_down() {
    let mut cluster = cluster().await;
    let mut storage = storage(&cluster);
    let (client, session, share) = new_client(&cluster, 0).await;
    let open = share.create(CreateRequest::durable_v2_with_lease("file")).await.unwrap();
    let hanging = session.tree_connect(&cluster.smbd(0).share_called(SHARE_THAT_HANGS)).await.unwrap();
    let stuck = cluster.smbd(0).child_of(session.client_address()).unwrap();
    storage.freeze().unwrap();
    let creating = tokio::spawn(async move { hanging.create(CreateRequest::new("never")).await.map(drop) });
    wait::until!(is_in_uninterruptible_sleep(stuck), "smbd to hang in the storage");

    kill(Pid::from_raw(cluster.smbd(0).pid().unwrap()), Signal::SIGKILL).unwrap();

    let (_session, share) =
        wait::until!(cluster.connect(&client, 1).await, "the declaration about the service");
    let reclaimed = share.create(open.reconnect_request()).await.unwrap();
    assert_eq!(reclaimed.file_id().persistent, open.file_id().persistent);
    assert!(!creating.is_finished() && kill(Pid::from_raw(stuck), None).is_ok(), "nothing hangs");
    // Wait for the log message. Another node may declare the service down before this node has logged the
    // stuck process.
    cluster.wait_for_log(0, &format!("stuck=[{stuck}]")).await.unwrap();

    storage.thaw().unwrap();
    time::timeout(wait::LIMIT, creating).await.expect("the process has ended").unwrap().unwrap_err();
}

/// If any part of Holdfast's protection is missing, `smbd` must not serve any client. The shim enforces this
/// where it can. In the remaining cases, the sidecar enforces it.
#[test(Samba, Long)]
async fn an_smbd_that_cannot_be_protected_serves_no_client() {
    let mut cluster = Cluster::start(separate()).await.unwrap();
    let client = Client::new(cluster.credentials());
    // Ignore unrelated warnings, such as those about slow disks.
    let warnings = async |cluster: &Cluster| {
        let mut warnings = cluster.status(0).await.unwrap().warnings;
        warnings.retain(|warning| warning.contains("smbd"));
        warnings.concat()
    };
    assert_eq!(warnings(&cluster).await, "", "the control: a protected smbd");
    let smbd = cluster.smbd_mut(0);
    smbd.stop().await.unwrap();
    let protected = smbd.replace_env(Vec::new());
    let [shim, run_dir] = &protected[..] else { panic!("{protected:?}") };
    let with = |(name, _): &(String, String), value: &str| (name.clone(), value.to_owned());

    for (env, reported) in [
        (vec![], "runs without libholdfast_tdb.so"),
        (
            vec![with(shim, "/nowhere/libholdfast_tdb.so"), run_dir.clone()],
            "should have loaded libholdfast_tdb.so",
        ),
        (vec![shim.clone()], "without HOLDFAST_RUN_DIR"),
    ] {
        let smbd = cluster.smbd_mut(0);
        smbd.replace_env(env);
        smbd.start().await.unwrap();
        wait::until!(smbd.has_ended(), "the end of an smbd that {reported}");
        let told = warnings(&cluster).await;
        assert!(told.contains(reported), "{reported:?} is not in {told}");
    }

    for value in ["", "run", "/nowhere"] {
        let smbd = cluster.smbd_mut(0);
        smbd.replace_env(vec![shim.clone(), with(run_dir, value)]);
        smbd.start().await.unwrap();
        assert!(cluster.connect(&client, 0).await.is_err(), "served with {value:?}");
        let said = format!("HOLDFAST_RUN_DIR={value},");
        cluster.wait_for_warning(0, &said).await.unwrap();
        cluster.smbd_mut(0).stop().await.unwrap();
    }

    cluster.smbd_mut(0).replace_env(protected);
    cluster.start_smbd(0).await.unwrap();
    assert_eq!(warnings(&cluster).await, "");
    cluster.connect(&client, 0).await.unwrap();
    let status = cluster.status(0).await.unwrap();
    assert!(status.nodes.iter().any(|node| node.node_id == node_id(0) && node.up), "{:?}", status.nodes);
}
