//! CTDB clusters without Holdfast: the behaviour of Samba alone, and a check of the faults that the harness
//! injects.

use crate::prelude::*;

/// Sends a CREATE, and repeats it as long as the server refuses it. The refusals end once CTDB has recovered.
/// Any single attempt may also block until the recovery is over.
async fn create_after_recovery(share: &Tree, request: CreateRequest) -> Result<Opened, SmbError> {
    let is_no_refusal =
        |answer: &Result<_, SmbError>| answer.as_ref().err().is_none_or(|err| err.status().is_none());
    wait::until!(wait::is(share.create(request.clone()).await, is_no_refusal), "the end of the recovery")
}

#[test(EverySamba, Ctdb, Manual)]
async fn clustered_smbds_see_each_others_opens_lose_a_node_with_its_opens_and_get_it_back() {
    let version = samba().version();
    let mut cluster = Cluster::start(with_ctdb().unprotected()).await.unwrap();
    // The test needs two clients, because a clustered Samba ends a client's connection to one node when the
    // client connects to another.
    let [client, other] = [(); 2].map(|()| Client::new(cluster.credentials()));
    let (_at_0, share_0) = cluster.connect(&client, 0).await.unwrap();
    let (at_1, share_1) = cluster.connect(&other, 1).await.unwrap();
    let open = share_0.create(alone("file")).await.unwrap();
    let refusal = share_1.create(alone("file")).await.unwrap_err();
    assert_eq!(refusal.status(), Some(NtStatus::SHARING_VIOLATION), "{version:?}: {refusal}");
    let durable = open_durable(&share_0, "durable").await;

    let generation = cluster.ctdbd(1).unwrap().status().await.unwrap().generation;
    cluster.kill(0).unwrap();
    drop(open);
    create_after_recovery(&share_1, alone("file")).await.unwrap();
    let (_at_2, share_2) = cluster.connect(&client, 2).await.unwrap();
    let lost = share_2.create(durable.reconnect_request()).await.unwrap_err();
    assert_eq!(lost.status(), Some(NtStatus::OBJECT_NAME_NOT_FOUND), "{version:?}: {lost}");
    cluster.ctdb_recovered().await.unwrap();
    let status = cluster.ctdbd(1).unwrap().status().await.unwrap();
    assert_eq!(status.healthy, [false, true, true]);
    assert_ne!(status.generation, generation, "no recovery");

    cluster.start_node(0).await.unwrap();
    let (_at_0, share_0) = cluster.connect(&client, 0).await.unwrap();
    let refusal = share_0.create(alone("file")).await.unwrap_err();
    assert_eq!(refusal.status(), Some(NtStatus::SHARING_VIOLATION), "{version:?}: {refusal}");
    at_1.echo().await.unwrap();
}
