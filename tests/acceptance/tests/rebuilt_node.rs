//! A node loses its data directory. It is rebuilt from the other nodes, as `docs/operating/install.md`
//! advises. The other nodes keep serving their clients during the rebuild.

use crate::prelude::*;

/// The first round is the control, in which the node keeps its data directory.
#[test(Samba, Long)]
async fn a_node_with_an_empty_directory_is_rebuilt_and_counts_for_the_majority() {
    let mut cluster = Cluster::start(pair().with_wires()).await.unwrap();
    let (client, _session, share) = new_client(&cluster, 0).await;
    let mut opens = Vec::new();
    for is_emptied in [false, true] {
        let open = async |name| {
            let open = share.create(CreateRequest::durable_v2_with_lease(format!("{name} {is_emptied}")));
            open.await.unwrap()
        };
        opens.push(open("before").await);
        cluster.kill(1).unwrap();
        if is_emptied {
            fs::remove_dir_all(cluster.config_file(1).with_file_name("data")).unwrap();
        }
        // While the node is cut off, it cannot be rebuilt. Both the node and its peers must report this.
        cluster.cut_off(1);
        cluster.start_sidecar(1).unwrap();
        let says_why = |status: &StatusResponse| {
            warns_of(status, "this node is non-voting") == is_emptied && status.leader.is_none()
        };
        cluster.wait_until("a warning that it is not rebuilt", 1, says_why).await.unwrap();
        let missing = format!("the sidecar of node {} has not answered", node_id(1));
        cluster.wait_for_warning(0, &missing).await.unwrap();
        opens.push(open("meanwhile").await);

        cluster.rejoin(1);
        cluster.start_node(1).await.unwrap();
        // Kill the third node, so that the next open can be committed only if the rebuilt node acknowledges
        // it.
        cluster.kill(2).unwrap();
        opens.push(open("after").await);
        cluster.start_node(2).await.unwrap();
    }

    cluster.kill(0).unwrap();
    reclaim_at(&cluster, &client, 1, &opens).await;
}
