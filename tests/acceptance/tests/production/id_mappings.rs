//! Three winbindds allocate ids from one persistent database.

use std::{cell::RefCell, collections::BTreeSet, process::Command};

use harness::process::ProcessGroup;

use crate::prelude::*;

/// A script that allocates five ids. It mounts the node's socket directory at the default location, because
/// `wbinfo` cannot use any other.
const ALLOCATE: &str = r#"mount -t tmpfs none /run && mkdir -p /run/samba/winbindd &&
    mount --bind "$0" /run/samba/winbindd && for _ in 1 2 3 4 5; do wbinfo --allocate-uid || exit; done"#;

#[test(Manual, Samba, Mounts, Packages(&["winbind"]))]
async fn a_thousand_uids_are_all_different_while_nodes_die() {
    let mut cluster = Cluster::start(all_active()).await.unwrap();
    let sockets = [0, 1, 2].map(|node| cluster.smbd(node).config_file().with_file_name("winbindd"));
    let start = |cluster: &Cluster, node: usize| {
        let mut command = Command::new(samba().program("winbindd").unwrap());
        command.args(["-F", "--no-process-group", "--option=idmap config *:range=10000-99999", "-s"]);
        command.arg(cluster.smbd(node).config_file());
        command.arg(format!("--option=winbindd socket directory={}", sockets[node].display()));
        ProcessGroup::spawn(command).unwrap()
    };
    let mut winbindds = [0, 1, 2].map(|node| start(&cluster, node));
    let uids = RefCell::new(Vec::new());
    let allocate = async |node: usize| {
        while uids.borrow().len() < 1000 {
            let mut command = tokio::process::Command::new("unshare");
            let output =
                command.args(["--mount", "sh", "-c", ALLOCATE]).arg(&sockets[node]).output().await.unwrap();
            let printed = String::from_utf8(output.stdout).unwrap();
            uids.borrow_mut().extend(
                printed.lines().filter_map(|line| Some((node, line.strip_prefix("New uid: ")?.to_owned()))),
            );
            wait::let_pass("the pace of the allocations", Duration::from_millis(20)).await;
        }
    };
    let deaths = async {
        for death in 1..=6 {
            wait::until!(uids.borrow().len() >= 140 * death, "more uids");
            let node = death % 3;
            winbindds[node].kill().unwrap();
            cluster.kill(node).unwrap();
            cluster.start_node(node).await.unwrap();
            winbindds[node] = start(&cluster, node);
        }
    };
    let all = async { tokio::join!(allocate(0), allocate(1), allocate(2), deaths) };
    assert!(timeout(Duration::from_secs(600), all).await.is_ok(), "only {} uids", uids.borrow().len());
    let (nodes, different): (BTreeSet<_>, BTreeSet<_>) = uids.borrow().iter().cloned().unzip();
    assert_eq!((nodes.len(), different.len()), (3, uids.borrow().len()));
}
