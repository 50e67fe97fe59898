//! Checks that all clients of a dead node reclaim their files at the next node, and that no other node loses
//! its service lease. `cargo run --release --bin chaos -- --clients 1000` runs the same measurement.

use std::process::Command;

use programs::many_clients::{self, Options};

use crate::prelude::*;

/// The test uses a short node timeout, so that a late renewal of a service lease makes it fail.
#[test(Samba, Long, Alone)]
async fn a_node_dies_with_all_its_clients_and_no_other_node_loses_its_lease() {
    for cluster in separate().fast().plain_and_protected() {
        let report = many_clients::run(Options {
            clients: 60,
            opens_each: 3,
            entering: Duration::from_secs(2),
            deaths: 1,
            cluster,
            evidence: std::env::temp_dir().join(format!("holdfast-many-clients-test-{}", std::process::id())),
        })
        .await
        .unwrap();
        eprintln!("{report}");
        assert!(report.all_kept(), "{report}");
    }
}

/// With Samba's default listen backlog, some of a thousand clients got no response to their NEGOTIATE for 45
/// s.
#[test(Samba, Networks)]
async fn the_accept_queue_of_smbd_is_as_long_as_the_kernel_allows() {
    let allowed = std::fs::read_to_string("/proc/sys/net/core/somaxconn").unwrap();
    for options in pair().plain_and_protected() {
        let expected = if options.protected { allowed.trim() } else { "50" };
        let cluster = Cluster::start(options).await.unwrap();
        let address = cluster.smb_address(0).to_string();
        let sockets = Command::new("ss").args(["-Hltn", "src", &address]).output().unwrap();
        let sockets = String::from_utf8(sockets.stdout).unwrap();
        assert_eq!(sockets.split_whitespace().nth(2), Some(expected), "{sockets}");
    }
}
