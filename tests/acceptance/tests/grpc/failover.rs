//! A server's clients reclaim their opens at another server. The tests use real gRPC and kill real processes.

use futures::{
    FutureExt, StreamExt, TryStreamExt,
    future::{join_all, try_join_all},
    stream::FuturesUnordered,
};
use holdfast::connect::Target;
use proto::pb::events::v1::{
    WatchRequest, event::Kind, event_service_client::EventServiceClient, watch_response::Response,
};
use statedb::{CloseReason, FileChanging, OpenDescription, Oplock, Reclaim, Rejection, Request};

use super::{KINDS, open_files, reclaim_all, start};
use crate::prelude::*;

/// Returns the first `count` events that follow the sequence number `after`, as reported by `node`.
async fn events(cluster: &Cluster, node: usize, after: u64, count: usize) -> Vec<(u64, Option<Kind>)> {
    let operator = Target { address: None, tls: None, config: cluster.config_file(node).to_owned() };
    let mut client = EventServiceClient::new(operator.connect().await.unwrap().channel);
    let request = WatchRequest { after_sequence: Some(after) };
    let events = client.watch(request).await.unwrap().into_inner().map_ok(|told| match told.response {
        Some(Response::Event(event)) => (event.sequence, event.kind),
        other => panic!("{other:?}"),
    });
    events.take(count).try_collect().await.unwrap()
}

/// As a control, the test also makes opens that must not survive. None of them may be offered to the
/// surviving server.
#[test]
async fn each_kind_of_handle_is_reclaimed_at_another_node_with_its_lease_or_oplock_and_its_locks() {
    let (mut cluster, servers) = start(without_samba()).await;
    let [alpha, beta, gamma] = &servers[..] else { panic!("three servers") };
    let client = SimulatedClient::new("data");
    let mut opens = Vec::new();
    for kind in KINDS {
        opens.extend(open_files(alpha, &client, kind).await);
    }
    let uncached = OpenDescription { oplock: Oplock::None, ..client.description("uncached") };
    let deleted =
        OpenDescription { delete_on_close: true, oplock: Oplock::None, ..client.description("deleted") };
    let [closed, dirty] = ["closed", "dirty"].map(|path| client.description(path));
    try_join_all([&uncached, &deleted, &closed, &dirty].map(|open| alpha.grant(open))).await.unwrap();
    alpha.close(closed.durable_file_id).await.unwrap();
    let file = dirty.file;
    let writers = vec![dirty.durable_file_id];
    let changing = FileChanging { file, opens: writers, changes_data: true, is_dirty: true };
    alpha.request(Request::FileChanging(changing)).await.unwrap();
    let OpenDescription { durable_file_id, create_guid, .. } = opens[0];
    let claim = Request::Claim(Reclaim { durable_file_id, create_guid });
    let too_early = beta.request(claim.clone()).await;
    assert!(
        matches!(too_early, Err(SmbServerError::Rejected(Rejection::OpenConnected { .. }))),
        "{too_early:?}"
    );

    cluster.kill(0).unwrap();

    // The client is back before its node is declared down.
    reclaim_all(beta, &opens).await;
    assert!(alpha.stopped().now_or_never().is_some(), "two servers serve the share");
    let deletions = beta.serve_share(&client.share).await.unwrap().deletions;
    let deletions: Vec<_> = deletions.iter().map(|deletion| (&*deletion.path, deletion.is_due)).collect();
    assert_eq!(deletions, [("deleted", true)]);
    beta.request(Request::FileDeleted(deleted.file)).await.unwrap();

    // The client now moves to the third server, although no node has died. That server refuses one reclaim.
    for open in &opens {
        assert!(beta.disconnect(open.durable_file_id).await.unwrap());
    }
    beta.release_share(&client.share).await.unwrap();
    assert_eq!(gamma.serve_share(&client.share).await.unwrap().deletions, []);
    gamma.request(claim).await.unwrap();
    let refuse = Request::RefuseClaim { open: durable_file_id, reason: CloseReason::FileMissing };
    gamma.request(refuse).await.unwrap();
    reclaim_all(gamma, &opens[1..]).await;

    // An operator can resume the event stream at another node.
    let seen = events(&cluster, 1, 0, 2 * opens.len()).await;
    assert_eq!(events(&cluster, 2, seen[4].0, seen.len() - 5).await, seen[5..]);
}

/// Applies `fault` to a sidecar while its SMB server keeps running. Checks that this server has stopped
/// serving before another node takes over its opens.
async fn take_over_from_a_living_server(fault: impl FnOnce(&mut Cluster)) {
    let (mut cluster, servers) = start(without_samba()).await;
    // Make node 0, which is about to fail, the leader. This is the harder case, because the other nodes may
    // not have received the leader's last log entry yet.
    cluster.lead(0).await.unwrap();
    let client = SimulatedClient::new("data");
    let open = client.open(&servers[0], "file").await.unwrap();

    fault(&mut cluster);

    servers[1].serve_share(&client.share).await.unwrap();
    assert!(servers[0].stopped().now_or_never().is_some(), "two servers serve the share");
    assert!(matches!(servers[0].close(open.durable_file_id).await, Err(SmbServerError::Stopped)));
    reclaim_all(&servers[1], &[open]).await;
}

#[test(Long)]
async fn a_server_whose_sidecar_is_paused_stops_before_its_opens_go_to_another_node() {
    take_over_from_a_living_server(|cluster| cluster.pause(0)).await;
}

#[test(Long)]
async fn a_server_whose_sidecar_stays_away_stops_before_its_opens_go_to_another_node() {
    take_over_from_a_living_server(|cluster| cluster.kill_sidecar(0).unwrap()).await;
}

/// Closes an open, retrying until the server has reattached to its restarted sidecar.
async fn close_after_restart(server: &SmbServer, open: &OpenDescription) {
    while let Err(error) = server.close(open.durable_file_id).await {
        assert!(matches!(error, SmbServerError::AnswerLost), "{error}");
    }
}

#[test]
async fn a_server_whose_sidecar_was_restarted_keeps_its_incarnation_and_can_list_its_opens() {
    let (mut cluster, servers) = start(without_samba().with_time_for_sidecars()).await;
    let server = &servers[2];
    let client = SimulatedClient::new("data");
    let kept = client.open(server, "kept").await.unwrap();
    let closed = client.open(server, "closed").await.unwrap();

    restart_sidecar(&mut cluster, 2);

    close_after_restart(server, &closed).await;
    let opens = server.serve_share(&client.share).await.unwrap().opens;
    let opens: Vec<_> = opens.values().map(|open| (&open.description, open.connected_through())).collect();
    assert_eq!(opens, [(&kept, Some(server.owner()))]);
}

/// The leader dies while two thousand requests from all nodes are in flight. If the cluster applied the same
/// grant twice, it would refuse the duplicate, because the open's id would already be in use.
#[test(Long)]
async fn grants_that_lose_their_leader_on_the_way_are_made_exactly_once() {
    const EACH: usize = 700;
    let (mut cluster, servers) = start(without_samba().with_time_for_sidecars()).await;
    let leader = cluster.leader().await.unwrap();
    let clients = [0, 1, 2].map(|node| SimulatedClient::new(&format!("share-{node}")));
    join_all((0..3).map(async |node| servers[node].serve_share(&clients[node].share).await.unwrap())).await;
    let grant = async |number: usize| {
        let node = number % 3;
        let open = clients[number % 3].description(&number.to_string());
        (node, servers[node].grant(&open).await, open)
    };
    let mut grants: FuturesUnordered<_> = (0..3 * EACH).map(grant).collect();
    let mut answers = Vec::from_iter(grants.next().await);

    cluster.kill(leader).unwrap();

    answers.extend(grants.collect::<Vec<_>>().await);
    let survivor = (leader + 1) % 3;
    let mut shares = Vec::new();
    for (node, client) in clients.iter().enumerate() {
        let server = &servers[if node == leader { survivor } else { node }];
        shares.push(server.serve_share(&client.share).await.unwrap().opens);
    }
    for (node, answer, open) in answers {
        match answer {
            Ok(()) => assert!(shares[node].contains_key(&open.durable_file_id), "{} is lost", open.path),
            Err(SmbServerError::AnswerLost | SmbServerError::Stopped) if node == leader => {}
            Err(error) => panic!("{}: {error}", open.path),
        }
    }
}
