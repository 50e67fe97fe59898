//! Short version of the test with many clients. `cargo run --release --bin chaos -- --clients 400` is the
//! long one.

use std::time::Duration;

use harness::{
    cluster::ClusterOptions,
    many_clients::{self, Options},
};

use crate::{PROGRAM, samba};

/// All clients of a dead node reclaim their files at the next one, and no other node loses its service lease.
/// The control uses clients without files, which need little work of the sidecar.
#[test(Samba, Long, Alone)]
async fn a_node_dies_with_all_its_clients_and_no_other_node_loses_its_lease() {
    let tools = samba();
    for opens_each in [0, 3] {
        let report = many_clients::run(Options {
            clients: 60,
            opens_each,
            entering: Duration::from_secs(2),
            deaths: 1,
            cluster: ClusterOptions::with_samba(PROGRAM, tools.clone()),
            evidence: std::env::temp_dir().join(format!("holdfast-many-clients-test-{}", std::process::id())),
            verbose: true,
        })
        .await
        .unwrap();
        eprintln!("{report}");
        assert!(report.all_kept(), "{report}");
    }
}
