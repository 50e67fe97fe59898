//! No machine is special: each file server has the certificate authority.

use std::time::SystemTime;

use pki::tls::{CERTIFICATE_FILE, KEY_FILE, Tls};
use pki::{Authority, node_certificate};

use super::assert_serves;
use crate::prelude::*;
use crate::real_storage::Logged;

fn authority(cluster: &Cluster, node: usize) -> Authority {
    Authority::beside(&cluster.tls_dir(node))
}

async fn until_equal(cluster: &Cluster) {
    let files = |node| Vec::from_iter(authority(cluster, node).shared_files().unwrap_or_default());
    wait::until!(files(0) == files(1), "the copy of the authority");
}

#[test(Samba, Ci)]
async fn the_second_file_server_admits_a_node_when_the_first_is_lost_and_a_voter_cannot() {
    let options = ClusterOptions { nodes: 4, voters: 2, spares: 1, ..pair() };
    let Logged(cluster) = &mut Logged(Cluster::start(options).await.unwrap());
    until_equal(cluster).await;
    cluster.kill(0).unwrap();

    let refusal = cluster.add_node_through(2, 3).await.unwrap_err().to_string();
    assert!(refusal.contains("on a file server") && !authority(cluster, 2).dir().exists(), "{refusal}");
    cluster.add_node_through(1, 3).await.unwrap();
    cluster.start_sidecar(3).unwrap();
    cluster.wait_until("the quorum", 3, |status| status.has_quorum).await.unwrap();

    // The first server learns of the new certificate, and the second of its revocation there.
    cluster.start_node(0).await.unwrap();
    until_equal(cluster).await;
    let name = node_certificate(node_id(3));
    authority(cluster, 0).revoke(std::slice::from_ref(&name)).unwrap();
    until_equal(cluster).await;
    assert!(!authority(cluster, 0).has_issued(&name).unwrap());
}

#[test(Samba, Long)]
async fn a_site_that_was_off_until_its_certificates_had_expired_starts_by_itself() {
    const LIFETIME: Duration = Duration::from_secs(8);
    let Logged(cluster) = &mut Logged(Cluster::start(pair()).await.unwrap());
    let issue =
        |node| authority(cluster, 0).issue(&node_certificate(node_id(node)), SystemTime::now() + LIFETIME);
    let issued = [0, 1, 2].map(|node| issue(node).unwrap());
    until_equal(cluster).await;
    cluster.kill_all().unwrap();
    for (node, dir) in issued.iter().enumerate() {
        for file in [KEY_FILE, CERTIFICATE_FILE] {
            fs::copy(dir.join(file), cluster.tls_dir(node).join(file)).unwrap();
        }
    }
    wait::until!((0..3).all(|node| Tls::load(&cluster.tls_dir(node)).is_err()), "the expiry");

    // The first server stays off, so the voter is needed. It starts before the server that can renew it.
    cluster.start_sidecar(2).unwrap();
    cluster.wait_for_log(2, "has expired, and is not renewed").await.unwrap();
    cluster.start_node(1).await.unwrap();

    assert_serves(cluster, 1, "after the expiry").await;
}
