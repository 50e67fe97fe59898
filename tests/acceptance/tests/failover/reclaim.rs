//! Durable opens after SIGKILL of their node or of their process.

use std::{
    net::SocketAddr,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
};

use harness::workload::ClientWithOpens;
use programs::smbtorture::{self, TestResult};

use crate::prelude::*;

/// The `smbtorture` tests that make durable opens of several clients conflict with each other. All of them
/// pass on a single Samba server.
const SHARING_TESTS: [&str; 12] = [
    "smb2.durable-open.open-oplock",
    "smb2.durable-open.open-lease",
    "smb2.durable-open.oplock",
    "smb2.durable-open.lease",
    "smb2.durable-open.open2-lease",
    "smb2.durable-open.open2-oplock",
    "smb2.durable-v2-open.open-oplock",
    "smb2.durable-v2-open.open-lease",
    "smb2.lease.upgrade2",
    "smb2.lease.break",
    "smb2.lease.oplock",
    "smb2.oplock.batch1",
];

/// The time limit for one `smbtorture` test, with ample margin for a busy machine.
const SMBTORTURE_TIMEOUT: Duration = Duration::from_secs(120);

/// How long a test keeps an `smbd` process stopped, so that the process cannot notice its client's
/// disconnect. This is much shorter than the service lease.
const STOPPED_FOR: Duration = Duration::from_millis(500);

/// The number of client machines that open files until the node dies.
const CLIENTS: usize = 5;

/// The node fails after a random number of opens, between this minimum and 1.5 times as many.
const OPENS_MIN: usize = 200;

/// Lets several clients open files on a node, and calls `lose` while they are busy. Returns the opens that
/// they were granted.
pub(crate) async fn fill_and_lose(
    credentials: Credentials,
    server: SocketAddr,
    share: &str,
    lose: impl AsyncFnOnce(),
) -> Vec<ClientWithOpens> {
    let granted = Arc::new(AtomicUsize::new(0));
    let fillers: Vec<_> = (0..CLIENTS)
        .map(|number| {
            let client = Client::new(credentials.clone());
            let share = share.to_owned();
            let name = format!("client{number}");
            let granted = Arc::clone(&granted);
            tokio::spawn(async move {
                ClientWithOpens::open_until_disconnected(client, server, &share, &name, &granted).await
            })
        })
        .collect();
    let enough = rand::random_range(OPENS_MIN..OPENS_MIN * 3 / 2);
    wait::until!(granted.load(Ordering::Relaxed) >= enough, "{enough} opens");
    lose().await;
    let mut clients = Vec::new();
    for filler in fillers {
        clients.push(filler.await.unwrap().unwrap());
    }
    clients
}

/// The control: without Holdfast, all durable opens die with their node.
#[test(Samba)]
async fn without_holdfast_all_durable_opens_die_with_their_node() {
    let mut cluster = Cluster::start(pair().unprotected()).await.unwrap();
    let credentials = cluster.credentials();
    let address = cluster.smb_address(0);
    let share = cluster.share(0);
    let clients = fill_and_lose(credentials, address, &share, async || cluster.kill(0).unwrap()).await;

    let mut promised = 0;
    for client in &clients {
        promised += client.opens.len();
        let result = client.reclaim_all(cluster.smb_address(1), &cluster.share(1)).await.unwrap();
        assert_eq!(result.failed.len(), client.opens.len(), "{:?}", result.reclaimed);
        for error in result.failed {
            assert_eq!(error.what, "reclaim: CREATE was refused with OBJECT_NAME_NOT_FOUND");
        }
    }
    eprintln!("{promised} durable opens were granted and lost");
    assert!(promised >= OPENS_MIN);
}

/// Five clients open files with every kind of durable handle, and lock and write them. They continue until
/// their node dies, including its sidecar. Every acknowledged open can then be reclaimed at one surviving
/// node, and only once.
#[test(Samba)]
async fn every_acknowledged_open_survives_the_kill_of_its_node() {
    let mut cluster = start_cluster().await;
    let owner = 0;
    let survivor = 1;
    let credentials = cluster.credentials();
    let address = cluster.smb_address(owner);
    let share = cluster.share(owner);
    let kill = async || cluster.kill(owner).unwrap();
    let clients = fill_and_lose(credentials.clone(), address, &share, kill).await;
    let promised: usize = clients.iter().map(|client| client.opens.len()).sum();

    let address = cluster.smb_address(survivor);
    let share = cluster.share(survivor);
    let results = clients.iter().map(|client| client.reclaim_all(address, &share));
    let results = futures::future::try_join_all(results).await.unwrap();
    let failed: Vec<_> = results.iter().flat_map(|result| &result.failed).collect();
    assert!(failed.is_empty(), "{} of {promised} opens were not reclaimed: {failed:#?}", failed.len());

    for client in &clients {
        assert_eq!(client.reclaim_again(address, &share).await.unwrap(), Vec::<u64>::new(), "granted twice");
    }
    cluster.start_node(owner).await.unwrap();
    let elsewhere = Client::new(credentials).connect(cluster.smb_address(owner)).await.unwrap();
    assert_refused(elsewhere.tree_connect(&cluster.share(owner)).await, NtStatus::SHARE_UNAVAILABLE);
    // The node may have died after committing an open but before answering its CREATE. The client never
    // reclaims such an open, but the survivor claims it in advance along with the client's other opens. The
    // open therefore counts as connected until the survivor gives up the unused claim.
    let is_exact = |status: &StatusResponse| status.opens - status.disconnected_opens == promised as u64;
    cluster.wait_until("only the acknowledged opens are connected", survivor, is_exact).await.unwrap();
    let status = cluster.status(survivor).await.unwrap();
    assert_eq!((status.contradictions, status.conflicts_refused), (0, 0), "{status:?}");
    eprintln!("{promised} durable opens were granted and reclaimed");
}

/// `smbd` refuses a reclaim until the client's old process has marked the open as disconnected, so Holdfast
/// has to delay the reclaim. The test provokes this by briefly stopping the old process.
#[test(Samba, Long)]
async fn a_client_that_reconnects_before_its_old_process_ends_reclaims_its_opens() {
    let cluster = start_cluster().await;
    let (owner, session, share) = new_client(&cluster, 0).await;
    let leased = share.create(CreateRequest::durable_v2_with_lease("leased")).await.unwrap();
    let batch = share.create(CreateRequest::durable_v2_with_batch("batch")).await.unwrap();
    let old_process = Pid::from_raw(cluster.smbd(0).child_of(session.client_address()).unwrap());
    kill(old_process, Signal::SIGSTOP).unwrap();
    session.drop_connection().await;

    let (_session, share) = cluster.connect(&owner, 0).await.unwrap();
    let claim = async || {
        let leased = share.create(leased.reconnect_request()).await.unwrap();
        (leased, share.create(batch.reconnect_request()).await.unwrap())
    };
    let go_on = async {
        wait::let_pass("the stop of the old process", STOPPED_FOR).await;
        // Ignore the error. On a busy machine the process may have self-fenced by now, which also makes its
        // opens reclaimable.
        let _ = kill(old_process, Signal::SIGCONT);
    };
    let ((leased, batch), ()) = tokio::join!(claim(), go_on);
    for open in [leased, batch] {
        open.write(0, b"still mine").await.unwrap();
    }
}

/// A client disconnects while the cluster has no leader. `smbd` has to wait for the election before it can
/// mark the opens as disconnected, but they must survive.
#[test(Samba, Long)]
async fn an_open_survives_the_loss_of_its_connection_while_a_new_leader_is_elected() {
    let mut cluster = start_cluster().await;
    let leader = cluster.leading_file_server().await.unwrap();
    let node = cluster.next_file_server(leader);
    let (owner, session, share) = new_client(&cluster, node).await;
    let mut opens = Vec::new();
    for number in 0..4 {
        let request = match number % 2 {
            0 => CreateRequest::durable_v2_with_lease(format!("file{number}")),
            _ => CreateRequest::durable_v2_with_batch(format!("file{number}")),
        };
        opens.push(share.create(request).await.unwrap());
    }
    let going = share.create(CreateRequest::durable_v2_with_batch("going")).await.unwrap();
    going.set_delete_pending(true).await.unwrap();

    cluster.kill(leader).unwrap();
    session.drop_connection().await;

    let session = owner.reconnect(cluster.smb_address(node), session.id()).await.unwrap();
    let share = session.tree_connect(&cluster.share(node)).await.unwrap();
    for open in &opens {
        let open = share.create(open.reconnect_request()).await.unwrap();
        open.write(0, b"still mine").await.unwrap();
    }
    reclaim(&share, &going).await.unwrap().close().await.unwrap();
    assert!(!cluster.site().share_dir().join("going").exists());
}

/// The cluster's rules for conflicts must agree with Samba's. Whatever opens and leases a real `smbd` grants,
/// the cluster must never consider two of them incompatible.
#[test(Samba, Smbtorture, Long)]
async fn opens_that_smbd_grants_never_contradict_each_other() {
    let cluster = start_cluster().await;
    let site = cluster.site();
    let address = cluster.smb_address(0);
    for test in SHARING_TESTS {
        let report = smbtorture::run(&site, address, test, SMBTORTURE_TIMEOUT).await.unwrap();
        assert_eq!(report.result, TestResult::Success, "{test}\n{}", report.output);
        let status = cluster.status(0).await.unwrap();
        assert_eq!((status.contradictions, status.conflicts_refused), (0, 0), "{test}: {status:?}");
    }
}

/// Samba grants any lease to an open that only accesses attributes, even if other clients hold leases on the
/// file.
#[test(Samba, Long)]
async fn an_open_that_reaches_only_attributes_takes_no_handle_from_others() {
    let mut cluster = start_cluster().await;
    let [owner, other] = [(); 2].map(|()| Client::new(cluster.credentials()));
    let (_session, share) = cluster.connect(&owner, 0).await.unwrap();
    let open = share.create(CreateRequest::durable_v2_with_lease("file")).await.unwrap();
    let stat = || CreateRequest {
        desired_access: AccessMask::READ_ATTRIBUTES,
        ..CreateRequest::durable_v2_with_lease("file")
    };
    let (_other_session, other_share) = cluster.connect(&other, 0).await.unwrap();
    let beside = other_share.create(stat()).await.unwrap();
    assert!(beside.is_durable() && beside.lease_state().contains(LeaseState::READ_HANDLE), "{beside:?}");
    beside.close().await.unwrap();

    cluster.kill(0).unwrap();
    let (_other_session, other_share) = cluster.connect(&other, 1).await.unwrap();
    other_share.create(stat()).await.unwrap().close().await.unwrap();
    let _share = reclaim_at(&cluster, &owner, 1, [&open]).await;
    assert_no_contradiction(&cluster, 1).await;
}
