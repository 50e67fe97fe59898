//! What is known to be unsafe is not served.

mod access;
mod coherence;
mod common_files;
mod mark;

use crate::prelude::*;

/// Connects a new client to a share, as soon as the node's `smbd` knows it.
async fn enter(cluster: &Cluster, node: usize, share: &str) -> Result<Tree, SmbError> {
    enter_as(cluster, &Client::new(cluster.credentials()), node, share).await
}

async fn enter_as(cluster: &Cluster, client: &Client, node: usize, share: &str) -> Result<Tree, SmbError> {
    let session = client.connect(cluster.smb_address(node)).await?;
    connect_when_known(&session, cluster.smbd(node), share).await
}

/// Adds lines to the `smb.conf` of each file server.
fn configure_all(cluster: &Cluster, lines: &str) {
    cluster.file_servers().for_each(|node| cluster.smbd(node).configure(lines).unwrap());
}
