//! Tests domain members: how they handle a user's domain groups, and what happens if winbindd cannot
//! authenticate users. Scripts simulate the domain.

use std::{os::unix::fs::symlink, sync::Arc};

use harness::machines::Machine;
use proto::pb::smb::v1::RemediationStep;
use statedb::ClusterVersion;

use super::{at_all_addresses, public_addresses::node_with_address};
use crate::data_safety::scene::EXPIRES_AT_ONCE;
use crate::false_greens::damages::Site;
use crate::prelude::*;

#[test(Samba, Networks, Long)]
fn a_member_that_can_log_nobody_on_is_not_ready_and_takes_no_address() {
    on_machines(3, lose_winbindd);
}

/// The test fills Samba's id mapping cache instead of running winbindd. All nodes map a domain group to the
/// Unix group `staff`. The user is made a member of that group only on the first node, and only while the
/// test's clients log on there.
#[test(EverySamba, Networks, Long)]
fn rehearsals_and_deletions_have_the_groups_of_the_logon() {
    const GROUP: &str = "S-1-5-21-7-8-9-2000";
    const MEMBERSHIP: &str = "IDMAP/GID2SID/$(id -g daemon)";
    in_network(async {
        let mut site = Site::start(separate().with_share_option("valid users", "@staff")).await;
        site.cluster.0.wait_for_version(ClusterVersion::NEWEST).await.unwrap();
        site.sh(0, "chown root:staff $SHARE/team; chmod 2770 $SHARE/team");
        for node in 0..3 {
            site.sh(
                node,
                &format!("net -s $CONF cache add IDMAP/SID2XID/{GROUP} $(stat -c %g $SHARE/team):G 1h"),
            );
        }
        site.sh(0, &format!("net -s $CONF cache add {MEMBERSHIP} {GROUP} 1h"));
        let _client = site.client().await;
        let (_, session, share) = new_client(&site.cluster.0, 0).await;
        site.sh(0, &format!("net -s $CONF cache del {MEMBERSHIP}"));

        // A rehearsal checks `read list` only after the user has passed `valid users`, which admits only
        // `@staff`. The expected finding therefore proves that the rehearsal runs with the user's membership
        // of that group.
        site.sh(1, "share read list = @staff");
        site.until_finding("its user may not write").await;
        site.sh(1, "share invalid users = @staff");
        site.until_finding("does not admit its user").await;
        site.sh(1, "share read list =; share invalid users =");
        let is_green = |status: &StatusResponse| {
            status.is_protected && status.findings.iter().all(|finding| !finding.text.contains("the handle"))
        };
        site.cluster.0.wait_until("a successful rehearsal", 0, is_green).await.unwrap();

        let options = CreateOptions::NON_DIRECTORY_FILE | CreateOptions::DELETE_ON_CLOSE;
        let request = CreateRequest {
            options,
            ..CreateRequest::durable_v2_with_lease(r"team\~$file").durable_v2_for(EXPIRES_AT_ONCE)
        };
        let _open = share.create(request).await.unwrap();
        let cluster = &site.cluster.0;
        cluster.smbd(0).kill_child(session.client_address()).await.unwrap();
        wait::until!(!cluster.site().share_dir().join("team/~$file").exists(), "the deletion");
    });
}

/// Makes the sidecar of `node` believe, from its next start, that its Samba is a domain member. Returns the
/// path of a file. While that file exists, the simulated winbindd appears to be down.
pub(crate) fn join(cluster: &Cluster, node: usize) -> PathBuf {
    let site = cluster.site();
    let config = cluster.config_file(node).to_owned();
    let tool = |name: &str| config.with_file_name(name);
    let testparm = site.tools().testparm().display().to_string();
    let is_down = tool("winbindd-is-down");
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
    // Restart the whole nodes rather than only their sidecars. Restarting three sidecars in a row could
    // interrupt the quorum for long enough to make the `smbd`s self-fence.
    cluster.kill_all().unwrap();
    let is_down: Vec<_> = (0..cluster.len()).map(|node| join(&cluster, node)).collect();
    cluster.start_all().await.unwrap();
    cluster.wait_until("every handle protected", 0, |status| status.is_protected).await.unwrap();
    let serving = node_with_address(&mut cluster, 0, address, |_| true).await;
    let others = [1, 2].map(|step| (serving + step) % 3);

    let wbinfo = is_down[others[0]].with_file_name("wbinfo");
    let working = fs::read(&wbinfo).unwrap();
    write_program(&wbinfo, "echo administrator:x:1900500:1900513");
    let is_named = |status: &StatusResponse| {
        warns_of(status, "getent passwd 1900500") && status.nodes[others[0]].is_unhealthy
    };
    cluster.wait_until("a warning of NSS, and an unhealthy node", serving, is_named).await.unwrap();
    fs::write(&wbinfo, working).unwrap();

    others.iter().for_each(|node| fs::write(&is_down[*node], "").unwrap());
    let is_named = |status: &StatusResponse| {
        others.iter().all(|node| {
            status.nodes[*node].is_unhealthy && status.nodes[*node].remedy() == RemediationStep::Cordon
        })
    };
    assert!(!cluster.wait_until("two unhealthy nodes", serving, is_named).await.unwrap().is_protected);
    for (node, expected) in [(serving, 200), (others[0], 503)] {
        assert_eq!(http_get(&cluster, node, "/readyz").await.0, expected);
    }

    fs::remove_file(&is_down[others[1]]).unwrap();
    cluster.wait_until("its return", serving, |status| status.nodes[others[1]].can_take_over).await.unwrap();
    cluster.kill_smbd(serving).unwrap();
    assert_eq!(node_with_address(&mut cluster, others[0], address, |node| node != serving).await, others[1]);
}
