//! The cluster refuses an open because it has too many. `smbd` survives that, and nothing is left of the
//! refused open.

use harness::{
    cluster::{Cluster, ClusterOptions},
    smb_client::{Client, CreateRequest, OplockLevel},
    workload::reclaim,
};

use crate::{PROGRAM, samba};

const OPENS_MAX: u64 = 5;

#[test(EverySamba, Long)]
async fn a_refused_open_costs_no_other_open_and_locks_no_file() {
    let tools = samba();
    refuse_opens(ClusterOptions::with_samba(PROGRAM, tools).patient()).await;
}

async fn refuse_opens(mut options: ClusterOptions) {
    options.limits.push(("opens_max", OPENS_MAX));
    let mut cluster = Cluster::start(options).await.unwrap();
    let client = Client::new(cluster.credentials());
    let (session, share) = cluster.connect(&client, 0).await.unwrap();
    let mut opens = Vec::new();
    for number in 0..OPENS_MAX {
        opens.push(share.create(CreateRequest::durable_v2_with_lease(format!("{number}"))).await.unwrap());
    }
    let other = Client::new(cluster.credentials());
    let (_session, others_share) = cluster.connect(&other, 0).await.unwrap();
    for request in [CreateRequest::durable_v2_with_lease, CreateRequest::durable_v2_with_batch] {
        for _ in 0..3 {
            let refusal = share.create(request("refused")).await.unwrap_err();
            assert!(refusal.status().is_some(), "a lost connection: {refusal}");
        }
        session.echo().await.unwrap();
        let plain = CreateRequest::new("refused").with_oplock(OplockLevel::Batch);
        let plain = others_share.create(plain).await.unwrap();
        assert_eq!(plain.response().oplock_level, OplockLevel::Batch, "something is left");
        plain.close().await.unwrap();
    }

    opens.remove(0).close().await.unwrap();
    opens.push(share.create(CreateRequest::durable_v2_with_lease("refused")).await.unwrap());
    cluster.kill(0).unwrap();
    let (_session, share) = cluster.connect(&client, 1).await.unwrap();
    for open in &opens {
        reclaim(&share, open).await.unwrap();
    }
}
