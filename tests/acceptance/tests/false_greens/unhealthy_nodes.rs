//! Tests that the clients of a node move to another node if their node can no longer serve them. A drill
//! causes the same handover deliberately.

use serde_json::Value;

use super::damages::Site;
use crate::all_active::tool;
use crate::moved_addresses::{public_addresses::node_with_address, until_known};
use crate::prelude::*;

const FAULTS: [&str; 4] = [
    "mount -i -t fuse -o fd=9,rootmode=40000,user_id=0,group_id=0,allow_other none $SHARE 9<>/dev/fuse",
    "switch link set client$NODE down",
    "kill -9 $SMBD",
    // If the node runs CTDB, also install the hook as an event script.
    "hook 'test $1 != monitor'; cp $HOOKS/hook $HOOKS/../ctdb/events/legacy/60.site.script || true",
];

/// After this time, the interval between rehearsals has grown to its maximum.
const AT_REST_AFTER: Duration = Duration::from_secs(20);

/// Injects a fault, and returns how long the public address takes to move to another machine.
async fn moves_after(site: &Site, fault: &str) -> Duration {
    let holder = |but| {
        (0..3).find(|node| *node != but && site.machines[*node].has_address([198, 51, 100, 100].into()))
    };
    let node = wait::until!(holder(3), "the address");
    let began = Instant::now();
    site.sh(node, &format!("NODE={node}; {fault}"));
    wait::until!(holder(node), "the address at another node after `{fault}`");
    began.elapsed()
}

/// Injects `fault` at the client's node, checks that the client keeps its handle, and returns how long the
/// public address took to move. The fault is injected halfway between two runs of the `monitor` hooks.
/// `with_event_scripts` does the same when it measures CTDB.
async fn hand_over(options: ClusterOptions, fault: &str, after: Duration) -> Duration {
    let mut site = Site::start(options).await;
    let mut client = site.client().await;
    wait::let_pass("the time before the fault", after).await;
    site.sh(0, r#"hook "touch $TMP/\$1"; until test -e $TMP/monitor; do sleep 0.1; done"#);
    wait::let_pass("half of an interval", Duration::from_millis(2500)).await;
    let time = moves_after(&site, fault).await;
    client.follow(&site.cluster.0).await;
    assert_eq!(client.open.read(0, 4).await.unwrap(), b"data");
    time
}

#[test(Samba, Networks, Ci)]
fn a_node_whose_cable_is_pulled_hands_its_client_over_with_the_handle() {
    in_network(async { _ = hand_over(pair(), FAULTS[1], Duration::ZERO).await });
}

/// The test mounts a FUSE file system of an unknown type. No daemon serves the mount, so the share fails, and
/// the status reports that failure first. The test therefore looks for the message about the unknown file
/// system in the log instead of the status.
#[test(Samba, Networks, Fuse)]
fn a_share_on_an_unknown_file_system_is_reported_as_unfenced() {
    in_network(async {
        let mut site = Site::start(pair()).await;
        site.sh(1, &FAULTS[0].replace("-t fuse", "-t fuse.other"));
        site.cluster.0.wait_for_log(1, "(fuse.other), because it does not know").await.unwrap();
        assert!(!site.cluster.0.sidecar_log(0).contains("cannot fence the volume"));
    });
}

/// The share's path contains `%U` and leads to a symbolic link, so `smb.conf` does not show where the user's
/// files are. Holdfast learns that only from a handle that the user has opened. The same holds for `[homes]`
/// and for `path = %H`.
#[test(Samba, Networks, Fuse, Long)]
fn an_unknown_file_system_below_the_root_of_one_user_is_reported_as_unfenced() {
    an_unknown_file_system_is_reported(|links, root, user| {
        std::os::unix::fs::symlink(root, links.join(user)).unwrap();
        format!("[user]\npath = {}/%U\nread only = no\n", links.display())
    });
}

#[test(Samba, Networks, Long)]
fn an_unknown_file_system_in_a_usershare_is_reported_as_unfenced() {
    an_unknown_file_system_is_reported(|usershares, root, _| {
        set_mode(usershares, 0o1755);
        let options = "comment=\nusershare_acl=S-1-1-0:F\nguest_ok=n\nsharename=user";
        fs::write(usershares.join("user"), format!("#VERSION 2\npath={}\n{options}\n", root.display()))
            .unwrap();
        let others = "usershare max shares = 1\nusershare owner only = no";
        format!("[global]\nusershare path = {}\n{others}\n", usershares.display())
    });
}

/// `share` gets an empty directory, a root and the user. It returns lines that offer the root as `user`.
fn an_unknown_file_system_is_reported(share: fn(&Path, &Path, &str) -> String) {
    in_network(async move {
        let mut site = Site::start(separate()).await;
        let cluster = &site.cluster.0;
        let links = make_dir(&cluster.site().dir().join("links"));
        let root = make_dir(&cluster.site().dir().join("root"));
        let point = make_dir(&root.join("mounted"));
        let lines = share(&links, &root, &cluster.credentials().user);
        for node in 0..cluster.len() {
            cluster.smbd(node).configure(&lines).unwrap();
        }
        let mount = FAULTS[0].replace("-t fuse", "-t fuse.other").replace("$SHARE", point.to_str().unwrap());
        site.sh(1, &mount);

        let cluster = &mut site.cluster.0;
        let client = Client::new(cluster.credentials());
        let (_session, share) = wait::until!(
            crate::moved_addresses::connect(&client, site.addresses[0], "user").await.ok(),
            "the new share"
        );
        let open = open_durable(&share, "file").await;
        cluster.wait_for_log(1, "(fuse.other), because it does not know").await.unwrap();
        assert!(!cluster.status(1).await.unwrap().is_protected);

        // Without a handle in that root, nothing is at risk any more.
        open.close().await.unwrap();
        cluster.wait_for_protection(1).await.unwrap();
    });
}

/// The link stays up, so only the peers can notice the fault. CTDB does not notice it.
#[test(Samba, Networks, Long)]
fn a_node_whose_switch_port_forwards_nothing_hands_its_client_over() {
    in_network(async {
        _ = hand_over(separate(), "switch link set client$NODE nomaster", Duration::ZERO).await
    });
}

#[test(Samba, Networks, Long)]
fn a_node_whose_smbd_is_frozen_hands_its_client_over() {
    in_network(async { _ = hand_over(separate(), "kill -STOP -$SMBD", Duration::ZERO).await });
}

/// Measures how long CTDB, without Holdfast, needs to move the public address after a fault. CTDB's event
/// script for Samba is enabled only after CTDB has started, because the script's startup action would kill
/// every smbd on the machine that runs the test.
async fn with_event_scripts(fault: &str) -> Duration {
    let mut site = Site::start(with_ctdb().unprotected()).await;
    site.on_ctdb_nodes("mount --bind $CONF /etc/samba/smb.conf");
    site.give_ctdb_the_address().await;
    site.on_ctdb_nodes("ln -s $SCRIPTS/50.samba.script events/legacy");
    site.on_ctdb_nodes("hook 'touch $CTDB_BASE/$1'; mv $HOOKS/hook events/legacy/99.mark.script");
    // CTDB runs its monitor after 2, 4 and 8 s, and then every 15 s. To measure the average detection time,
    // inject the fault halfway through a 15 s interval.
    wait::let_pass("its short intervals", Duration::from_secs(10)).await;
    site.on_ctdb_nodes(
        "if ip address | grep -q 100.100/; then rm -f monitor; until test -e monitor; do sleep 0.1; done; fi",
    );
    wait::let_pass("half of an interval", Duration::from_millis(7500)).await;
    moves_after(&site, fault).await
}

#[test(Samba, Ctdb, Networks, Manual, Alone)]
fn an_address_leaves_an_unhealthy_node_at_least_as_fast_as_with_ctdb() {
    for fault in FAULTS {
        let mut times = [Duration::ZERO; 2];
        in_network(async { times[0] = hand_over(all_active(), fault, AT_REST_AFTER).await });
        in_network(async { times[1] = with_event_scripts(fault).await });
        eprintln!("Holdfast and CTDB: {times:.1?} after `{fault}`");
        assert!(times[0] <= times[1]);
    }
}

#[test(Samba, Networks)]
fn nothing_moves_while_all_nodes_are_equally_unhealthy_and_a_healthy_node_returns() {
    in_network(async {
        let mut site = Site::start(separate()).await;
        let mut client = site.client().await;
        (0..3).for_each(|node| drop(site.sh(node, "hook 'test $1 != monitor'")));
        let on_all = |status: &StatusResponse| {
            status.findings.iter().any(|finding| finding.id == "monitor" && finding.node_ids.len() == 3)
        };
        site.cluster.0.wait_until("one finding", 0, on_all).await.unwrap();
        wait::let_pass("the next run of the hooks", Duration::from_secs(7)).await;
        assert!((0..3).all(|node| !site.cluster.0.sidecar_log(node).contains("this node is unhealthy")));

        site.sh(2, "hook true");
        client.follow(&site.cluster.0).await;
        node_with_address(&mut site.cluster.0, 2, site.addresses[0], |node| node == 2).await;
        site.cluster.0.run(2, &["nodes", "drain", "3"]).await.expect_err("the others are unhealthy");
        site.sh(0, "hook true");
        site.cluster.0.wait_until("its return", 2, |status| status.nodes[0].can_take_over).await.unwrap();
    });
}

/// `docs/operating/remediation.md` shows two sample lines of output. This test also checks that the real
/// output contains them.
#[test(Samba, Networks, Long)]
fn the_setting_holds_a_drain_back_and_the_status_and_the_events_say_why() {
    in_network(async {
        let guide = fs::read_to_string("../../docs/operating/remediation.md").unwrap();
        let shown = Vec::from_iter(
            guide.lines().filter(|line| line.starts_with("    ") && line.contains("step")).map(str::trim),
        );
        let [held_back, taken] = shown[..] else { panic!("{shown:?}") };
        let mut site = Site::start(separate()).await;
        let mut client = site.client().await;
        site.cluster.0.drain(1).await.unwrap();
        site.cluster.0.run(1, &["settings", "set", "remediation=report"]).await.unwrap();
        site.sh(0, "hook 'test $1 != monitor'");

        let cluster = &mut site.cluster.0;
        cluster.wait_until(held_back, 2, |status| status.notes.concat().contains(held_back)).await.unwrap();
        client.open.write(0, b"still connected").await.unwrap();
        for (node, code) in [200, 503, 503].into_iter().enumerate() {
            assert_eq!(http_get(cluster, node, "/readyz").await.0, code, "node {node}");
        }

        cluster.run(1, &["settings", "set", "remediation=drain"]).await.unwrap();
        client.follow(cluster).await;
        let events = cluster.run(2, &["events"]).await.unwrap();
        assert!(events.contains(held_back) && events.contains(taken), "{events}");
        assert!(cluster.status(2).await.unwrap().notes.concat().contains("has taken the step \"drain\""));
        for (node, code) in [503, 503, 200].into_iter().enumerate() {
            assert_eq!(http_get(cluster, node, "/readyz").await.0, code, "node {node}");
        }
    });
}

/// When a share is deleted, `smbd` notices before its sidecar does, and the sidecars notice at different
/// times. These brief disagreements must not count as a fault.
#[test(Samba, Long)]
async fn a_deleted_share_of_the_registry_is_no_fault() {
    let mut options = all_active();
    options.smbd.more_lines = "[global]\nregistry shares = yes\n".to_owned();
    let mut cluster = Cluster::start(options).await.unwrap();
    let path = cluster.site().share_dir().display().to_string();
    let names = ["one", "two", "three", "four"];
    for name in names {
        tool(&cluster, 0, "net", &["conf", "addshare", name, &path], "").await;
    }
    wait::let_pass("two readings of the registry", Duration::from_secs(11)).await;
    cluster.wait_for_protection(0).await.unwrap();

    for name in names {
        tool(&cluster, 0, "net", &["conf", "delshare", name], "").await;
        wait::let_pass("a rehearsal", Duration::from_secs(6)).await;
    }

    cluster.wait_for_protection(0).await.unwrap();
    for log in (0..3).map(|node| cluster.sidecar_log(node)) {
        assert!(!log.contains("cannot enter share") && !log.contains("this node is unhealthy"), "{log}");
    }
}

#[test(Samba, Networks)]
fn a_drill_proves_a_standby_without_the_storage() {
    in_network(async {
        let mut site = Site::start(separate()).await;
        let mut client = site.client().await;
        site.cluster.0.drain(2).await.unwrap();
        let hook = r#"hook "case \$1 in takeover) umount $SHARE || true;;
            released) mountpoint -q $SHARE || mount -t tmpfs none $SHARE;; esac""#;
        site.sh(0, hook);
        site.sh(1, &format!("{hook}; $HOOKS/hook released"));
        let cluster = &mut site.cluster.0;
        for (text, code) in [("is not known to have worked", 1), ("last worked on", 0)] {
            let says = |status: &StatusResponse| {
                status.findings.iter().any(|finding| finding.node_ids == [2] && finding.text.contains(text))
                    && status.warnings.len() == code
            };
            assert!(!cluster.wait_until(text, 0, says).await.unwrap().is_protected);
            let shown = cluster.holdfast(0, &["status", "--verbose"]).output().unwrap();
            assert!(String::from_utf8_lossy(&shown.stdout).contains("  unverified"), "{shown:?}");
            assert_eq!(shown.status.code(), code.try_into().ok());
            let follow = async {
                for _ in 0..2 {
                    client.follow(cluster).await;
                }
                until_known(cluster, &client.session).await;
            };
            let (drill, ()) = tokio::join!(
                async { cluster.run(0, &["drill", "1", "--output", "json"]).await.unwrap() },
                follow
            );
            let drill: Value = serde_json::from_str(&drill).unwrap();
            assert_eq!([0, 1].map(|way| drill["failovers"][way]["reclaimed"].clone()), [1, 1], "{drill:#}");
            assert!(site.machines[0].has_address(site.addresses[0]));
        }
    });
}

/// The distribution's configuration does not specify ctdbd's socket, so the sidecar must use the same default
/// as `smbd`.
#[test(Samba, Ctdb, Networks, Manual)]
fn the_socket_of_ctdbd_has_the_default_of_smbd() {
    in_network(async {
        let mut site = Site::start(with_ctdb()).await;
        site.cluster.0.kill_all().unwrap();
        for node in 0..3 {
            let socket = site.cluster.0.ctdbd(node).unwrap().socket();
            let link =
                format!("mount -t tmpfs none /run; mkdir /run/ctdb; ln -s {socket:?} /run/ctdb/ctdbd.socket");
            site.sh(node, &format!("{link}; sed -i '/ctdbd socket/d' $CONF"));
        }
        site.cluster.0.start_all().await.unwrap();
        let client = site.client().await;
        site.cluster.0.kill_smbd(0).unwrap();
        let (_session, share) = site.cluster.0.connect(&client.client, 1).await.unwrap();
        harness::workload::reclaim(&share, &client.open).await.unwrap();
    });
}
