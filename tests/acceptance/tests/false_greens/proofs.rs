//! Checks that the status promises only what a rehearsal (a dry run of a takeover) has tested. Also checks
//! that a finding (a warning or note in the status) affects only the share, handle or node that caused it.

use proto::pb::ops::v1::Condition;
use rustix::fs::inotify::{self, CreateFlags, WatchFlags};

use super::damages::Site;
use crate::prelude::*;

fn has_finding(status: &StatusResponse, id: &str) -> bool {
    status.findings.iter().any(|finding| finding.id == id)
}

#[test(Samba, Networks, Long)]
fn a_share_is_entered_when_it_is_configured_and_then_only_while_it_has_clients() {
    in_network(async {
        let site = Site::start(separate()).await;
        let cluster = &site.cluster.0;
        let directory = make_dir(&cluster.site().dir().join("archive"));
        let events = inotify::init(CreateFlags::NONBLOCK | CreateFlags::CLOEXEC).unwrap();
        inotify::add_watch(&events, &directory, WatchFlags::ACCESS).unwrap();
        let was_listed = || rustix::io::read(&events, &mut [0; 4096]).is_ok();
        let forget = || while was_listed() {};
        for node in 0..3 {
            cluster.smbd(node).configure(&format!("[archive]\npath = {}\n", directory.display())).unwrap();
        }
        wait::until!(was_listed(), "the first rehearsal");
        wait::let_pass("those of the other nodes", Duration::from_secs(12)).await;

        forget();
        wait::let_pass("two rounds", Duration::from_secs(11)).await;
        assert!(!was_listed());
        assert!(cluster.status(0).await.unwrap().is_protected);

        let _share =
            connect_to_share(cluster, &Client::new(cluster.credentials()), 0, "archive").await.unwrap();
        forget();
        wait::until!(was_listed(), "a rehearsal for the client");
    });
}

/// The test removes a share's directory on one node without changing `smb.conf` or any mount. The share is
/// therefore not checked again until a client connects to it.
#[test(Samba, Networks, Manual)]
fn one_share_of_hundreds_that_has_lost_its_storage_is_found_when_it_gets_a_client() {
    in_network(async {
        let mut site = Site::start(separate()).await;
        let links = make_dir(&site.cluster.0.site().dir().join("links"));
        for node in 0..3 {
            site.sh(node, &format!(
                "mount -t tmpfs none {links:?}; cd {links:?}
                for n in $(seq 500); do ln -s $SHARE $n; printf '[team%s]\npath = %s\n' $n $PWD/$n; done >$TMP/new
                cat $TMP/new >>$CONF"
            ));
        }
        wait::let_pass("the next reading of smb.conf", Duration::from_secs(8)).await;
        site.cluster.0.wait_for_protection(0).await.unwrap();
        site.sh(1, &format!("rm {links:?}/321"));
        wait::let_pass("the time in which an attempt is new", Duration::from_secs(6)).await;

        let cluster = &mut site.cluster.0;
        let _share =
            connect_to_share(cluster, &Client::new(cluster.credentials()), 0, "team321").await.unwrap();
        cluster.wait_for_warning(0, "node 2: clients cannot enter share team321").await.unwrap();
    });
}

/// A client's handle has write access to a file that then becomes read-only. No node could let the client
/// reclaim that handle, because Samba would have to reopen the file for writing.
#[test(Samba, Networks, Long)]
fn a_handle_that_no_node_could_give_back_is_a_warning_and_prevents_no_handover() {
    in_network(async {
        let mut site = Site::start(separate()).await;
        let mut client = site.client().await;
        let other = Client::new(site.cluster.0.credentials());
        let (_session, share) =
            crate::moved_addresses::connect(&other, site.addresses[0], SHARE).await.unwrap();
        let _open = open_durable(&share, "read-only").await;
        site.sh(0, "chmod 444 $SHARE/read-only");

        let is_named = |status: &StatusResponse| {
            has_finding(status, "handle") && status.condition() == Condition::Protected
        };
        let status = site.cluster.0.wait_until("a warning about the handle", 0, is_named).await.unwrap();
        assert!(!status.is_protected && status.nodes.iter().all(|node| node.can_take_over), "{status:?}");
        site.cluster.0.run(0, &["nodes", "drain", "--dry-run", "1"]).await.unwrap();

        site.sh(0, "hook 'test $1 != monitor'");
        client.follow(&site.cluster.0).await;
    });
}

#[test(Samba, Networks, Long)]
fn a_local_share_that_is_added_later_is_a_warning_with_the_command_that_settles_it() {
    in_network(async {
        let mut site = Site::start(separate().with_time_for_sidecars()).await;
        let client = site.client().await;
        let local = make_dir(&site.cluster.0.site().dir().join("local")).display().to_string();
        for node in 0..3 {
            site.sh(
                node,
                &format!("mount -t tmpfs none {local}; printf '[scratch]\npath = {local}\n' >>$CONF"),
            );
        }
        site.sh(0, &format!("touch {local}/file"));

        let cluster = &mut site.cluster.0;
        let is_named = |status: &StatusResponse| {
            assert_ne!(status.condition(), Condition::WouldFail, "{:?}", status.warnings);
            warns_of(status, "`holdfast shares unprotect 'scratch'`")
                && status.condition() == Condition::Protected
        };
        assert!(!cluster.wait_until("the warning", 0, is_named).await.unwrap().is_protected);
        for node in 0..3 {
            cluster.run(node, &["shares", "unprotect", "scratch"]).await.unwrap();
            restart_sidecar(cluster, node);
            cluster
                .wait_until("its vote", node, |status| status.nodes.iter().all(|node| node.votes))
                .await
                .unwrap();
        }
        cluster.wait_for_protection(0).await.unwrap();
        client.open.write(0, b"still connected").await.unwrap();
    });
}

#[test(Samba, Long)]
async fn a_new_share_of_the_registry_is_never_an_alarm() {
    let mut options = all_active();
    options.smbd.more_lines = "[global]\nregistry shares = yes\n".to_owned();
    let mut cluster = Cluster::start(options).await.unwrap();
    cluster.wait_for_protection(0).await.unwrap();
    let path = cluster.site().share_dir().display().to_string();
    for name in ["one", "two"] {
        crate::all_active::tool(&cluster, 0, "net", &["conf", "addshare", name, &path], "").await;
        // Connecting makes this node read the registry at once, so for a while it knows a share that the
        // other nodes do not.
        let _share = connect_to_share(&cluster, &Client::new(cluster.credentials()), 0, name).await.unwrap();
        let added_at = Instant::now();
        let is_over = |status: &StatusResponse| {
            assert_ne!(status.condition(), Condition::WouldFail, "{:?}", status.warnings);
            status.is_protected && added_at.elapsed() > Duration::from_secs(8)
        };
        cluster.wait_until("the readings of all nodes", 0, is_over).await.unwrap();
    }
}

#[test(Samba, Long)]
async fn a_slow_node_is_a_warning_and_can_be_drained() {
    let mut cluster = Cluster::start(all_active().with_time_for_sidecars()).await.unwrap();
    cluster.lead(0).await.unwrap();
    cluster.wait_for_protection(0).await.unwrap();
    let slow_down = async {
        loop {
            cluster.pause_sidecar(1);
            wait::let_pass("more than the timeout of a report", Duration::from_millis(1200)).await;
            cluster.resume_sidecar(1);
            wait::let_pass("a moment of work", Duration::from_millis(100)).await;
        }
    };
    let drain = async {
        wait::until!(has_finding(&cluster.status(0).await.unwrap(), "slow"), "the warning");
        let drained = tokio::process::Command::from(cluster.holdfast(0, &["nodes", "drain", "2"])).output();
        let drained = drained.await.unwrap();
        assert!(drained.status.success(), "{}", String::from_utf8_lossy(&drained.stdout));
    };
    tokio::select! {
        () = slow_down => {}
        () = drain => cluster.resume_sidecar(1),
    }
}
