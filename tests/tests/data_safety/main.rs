//! A handle comes back only with its data: what happens to files, and to what clients know about them, when
//! a node dies.

use std::fs;

use harness::{
    cluster::{Cluster, ClusterOptions},
    samba::{SHARE, samba_or_skip},
    smb_client::{Client, CreateRequest},
    volume::FileSystem,
    workload::reclaim,
};

/// A program that can run as `holdfast`.
const PROGRAM: &str = env!("CARGO_BIN_EXE_demo");

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn acknowledged_writes_survive_a_power_cut() {
    for file_system in [FileSystem::Ext4, FileSystem::Xfs] {
        let (Some(tools), Some(file_system)) = (samba_or_skip(), file_system.or_skip()) else { return };
        let options = ClusterOptions::with_samba(PROGRAM, tools).patient().with_volume(SHARE, file_system);
        let mut cluster = Cluster::start(options).await.unwrap();
        let client = Client::new(cluster.credentials());
        let (_session, share) = cluster.connect(&client, 0).await.unwrap();
        let open = share.create(CreateRequest::durable_v2_with_lease("file")).await.unwrap();
        cluster.volume(SHARE).sync().unwrap();
        let data = vec![1; 1 << 20];
        open.write_pipelined(0, &data, 64 << 10, 8).await.unwrap();

        cluster.cut_power(0).unwrap();

        let (_session, share) = cluster.connect(&client, 1).await.unwrap();
        reclaim(&share, &open).await.unwrap();
        let found = fs::read(cluster.site().share_dir().join("file")).unwrap();
        assert!(found == data, "{file_system:?}: the handle is back, and the file has {} bytes", found.len());
    }
}
