//! Members of a domain whose winbindd cannot log users on. Scripts stand in for the domain.

use std::{os::unix::fs::symlink, sync::Arc};

use harness::machines::Machine;

use super::{at_all_addresses, public_addresses::node_with_address};
use crate::prelude::*;

#[test(Samba, Networks, Long)]
fn a_member_that_can_log_nobody_on_is_not_ready_and_takes_no_address() {
    on_machines(3, lose_winbindd);
}

/// Makes a node's next sidecar take its Samba for a member of a domain. Its winbindd works unless the
/// returned file exists.
fn join(cluster: &Cluster, node: usize) -> PathBuf {
    let (site, config) = (cluster.site(), cluster.config_file(node).to_owned());
    let tool = |name: &str| config.with_file_name(name);
    let (testparm, is_down) = (site.tools().testparm().display().to_string(), tool("winbindd-is-down"));
    let changes = "s/security = .*/security = ADS/; s/: backend = tdb/: backend = autorid/";
    write_program(&tool("testparm"), &format!("{testparm} \"$@\" | sed '{changes}'"));
    write_program(&tool("wbinfo"), &format!("test ! -e {}", is_down.display()));
    write_program(&tool("net"), "echo SID for domain EXAMPLE is: S-1-5-21-1-2-3");
    symlink(site.tools().pdbedit(), tool("pdbedit")).unwrap();
    replace_in(&config, &testparm, &tool("testparm").display().to_string());
    is_down
}

async fn lose_winbindd(machines: &[Arc<Machine>]) {
    let address = Machine::free_address();
    let options = separate().on(machines);
    let public_addresses = format!("{{ address = \"{address}\" }}");
    let options = ClusterOptions { smbd: at_all_addresses(), public_addresses, ..options };
    let mut cluster = Cluster::start(options).await.unwrap();
    // With their smbds: three restarts of sidecars in a row can cost the quorum for longer than a lease.
    cluster.kill_all().unwrap();
    let is_down: Vec<_> = (0..cluster.len()).map(|node| join(&cluster, node)).collect();
    cluster.start_all().await.unwrap();
    cluster.wait_until("every handle protected", 0, |status| status.is_protected).await.unwrap();
    let serving = node_with_address(&mut cluster, 0, address, |_| true).await;
    let others = [1, 2].map(|step| (serving + step) % 3);

    let wbinfo = is_down[others[0]].with_file_name("wbinfo");
    let working = fs::read(&wbinfo).unwrap();
    write_program(&wbinfo, "echo administrator:x:1900500:1900513");
    let is_named = |status: &StatusResponse| status.warnings.concat().contains("getent passwd 1900500");
    assert!(
        cluster.wait_until("a warning of NSS", serving, is_named).await.unwrap().nodes[others[0]].is_sick
    );
    fs::write(&wbinfo, working).unwrap();

    others.iter().for_each(|node| fs::write(&is_down[*node], "").unwrap());
    let is_named = |status: &StatusResponse| {
        others.iter().all(|node| status.nodes[*node].is_sick && status.nodes[*node].drain.is_some())
    };
    assert!(!cluster.wait_until("two sick nodes", serving, is_named).await.unwrap().is_protected);
    for (node, expected) in [(serving, 200), (others[0], 503)] {
        assert_eq!(http_get(&cluster, node, "/readyz").await.0, expected);
    }

    fs::remove_file(&is_down[others[1]]).unwrap();
    cluster.wait_until("its return", serving, |status| status.nodes[others[1]].can_take_over).await.unwrap();
    cluster.kill_smbd(serving).unwrap();
    assert_eq!(node_with_address(&mut cluster, others[0], address, |node| node != serving).await, others[1]);
}
