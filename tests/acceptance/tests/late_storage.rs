//! Tests clients that reach the surviving node before it has mounted the dead node's storage. This can happen
//! if clients know the addresses of both nodes, for instance through DFS.

use crate::prelude::*;

const SHARE: &str = "data";

/// The delays between the node's death and the mounting of its storage on the survivor. With the default
/// timeout, the first delay ends before the node is declared down, and the second ends afterwards.
const MOUNTED_AFTER: [Duration; 2] = [Duration::from_secs(1), Duration::from_secs(5)];

#[test(Samba, Mounts, Ext4)]
async fn opens_survive_if_the_storage_follows_after_the_first_clients() {
    let mut cluster = Cluster::start(with_share_apart(SHARE)).await.unwrap();
    let storage = cluster.site().dir().join("storage");
    let point = cluster.site().dir_of_share_apart(SHARE);
    fs::create_dir(&storage).unwrap();
    let _storage = Storage::mount(&storage).unwrap();
    set_mode(&storage, 0o777);
    let client = Client::new(cluster.credentials());
    let mut node = 0;
    let mut mounted = Mounted::twice(&storage, &point).unwrap();
    for after in MOUNTED_AFTER {
        let share = connect_to_share(&cluster, &client, node, SHARE).await.unwrap();
        let open = share.create(CreateRequest::durable_v2_with_lease(format!("{after:?}"))).await.unwrap();
        cluster.kill(node).unwrap();
        drop(mounted);
        let dead = node;
        node = cluster.next_file_server(dead);

        let session = client.connect(cluster.smb_address(node)).await.unwrap();
        let share = cluster.smbd(node).share_called(SHARE);
        let entering = tokio::spawn(async move { session.tree_connect(&share).await });
        wait::let_pass("the delay of the storage", after).await;
        mounted = Mounted::twice(&storage, &point).unwrap();
        let share = entering.await.unwrap().unwrap();
        reclaim(&share, &open).await.unwrap_or_else(|lost| panic!("mounted after {after:?}: {lost:?}"));
        cluster.start_node(dead).await.unwrap();
    }
}
