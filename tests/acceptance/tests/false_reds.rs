//! Situations in which all works, or a failover would. The status must not say otherwise, and remediation
//! must move nobody.

use proto::pb::ops::v1::{Condition, Outlook, Service};

use crate::false_greens::damages::Site;
use crate::moved_addresses::connect;
use crate::prelude::*;

/// Polls the status until `is_done`, and returns the texts of those that `is_wrong`.
async fn wrong_until(
    cluster: &mut Cluster,
    is_done: impl Fn(&StatusResponse) -> bool,
    is_wrong: impl Fn(&StatusResponse) -> bool,
) -> Vec<String> {
    let wrong = std::sync::Mutex::new(Vec::new());
    let note = |status: &StatusResponse| {
        let text = is_wrong(status).then(|| format!("{} {:?}", status.summary, status.warnings));
        wrong.lock().unwrap().extend(text);
        is_done(status)
    };
    cluster.wait_until("the end of the watch", 2, note).await.unwrap();
    let mut wrong = wrong.into_inner().unwrap();
    wrong.dedup();
    wrong
}

fn predicts_failure(status: &StatusResponse) -> bool {
    status.shares.iter().any(|share| share.outlook() == Outlook::WouldFail)
}

fn surviving(status: &StatusResponse) -> u64 {
    status.open_files.unwrap_or_default().would_survive
}

#[test(Samba, Networks, Long)]
fn neither_a_working_failover_nor_the_return_of_its_node_is_predicted_to_fail() {
    for options in [pair(), all_active()] {
        in_network(async {
            let mut site = Site::start(options).await;
            let mut client = site.client().await;
            let cluster = &mut site.cluster.0;
            cluster.lead(0).await.unwrap();
            cluster.wait_until("the control", 2, |it| it.is_protected && surviving(it) == 1).await.unwrap();

            cluster.kill(0).unwrap();
            site.machines[0].sh("ip link set eth1 down");
            let has_moved = |status: &StatusResponse| !status.nodes[0].up && status.waits.is_empty();
            let is_lost = |status: &StatusResponse| {
                status.has_quorum && status.condition() == Condition::FailingOver && surviving(status) == 0
            };
            let mut wrong = wrong_until(cluster, has_moved, |it| predicts_failure(it) || is_lost(it)).await;
            client.follow(cluster).await;

            site.machines[0].sh("ip link set eth1 up");
            let mut voter = cluster.operator(2).await.unwrap();
            let watch = async {
                wait::until!(
                    {
                        let request = proto::pb::ops::v1::StatusRequest::default();
                        let status = voter.status(request).await.unwrap().into_inner();
                        let is_red = predicts_failure(&status) || status.severity == 2;
                        wrong.extend(is_red.then(|| format!("{} {:?}", status.summary, status.warnings)));
                        status.is_protected && status.nodes[0].can_take_over
                    },
                    "the return of the node"
                );
            };
            tokio::join!(cluster.start_node(0), watch).0.unwrap();
            wrong.dedup();
            assert!(wrong.is_empty(), "{wrong:#?}");
        });
    }
}

/// The servers cannot tell such a firewall from one that also keeps the clients out, so the status is not
/// green either.
#[test(Samba, Networks, Packages(&["nftables"]), Long)]
fn a_spare_whose_firewall_admits_only_clients_is_unverified() {
    in_network(async {
        let mut site = Site::start(pair()).await;
        let mut client = site.client().await;
        let chain = "add table inet site; add chain inet site in { type filter hook input priority 0; }";
        let rule = "add rule inet site in ip saddr != 198.51.100.1 iifname eth1 tcp dport 445 drop";
        site.sh(1, &format!("nft '{chain}; {rule}'"));
        let cluster = &mut site.cluster.0;
        let status = cluster.wait_for_warning(2, "no other node can connect").await.unwrap();
        assert_eq!(
            (status.condition(), surviving(&status)),
            (Condition::Unverified, 1),
            "{}",
            status.summary
        );

        cluster.kill(0).unwrap();
        site.machines[0].sh("ip link set eth1 down");
        client.follow(cluster).await;
    });
}

/// Rust and Samba agree on the lower case of the first name, which is the control.
#[test(Samba, Long)]
async fn a_share_is_served_whatever_letters_its_name_has() {
    let names = ["Ärger", "İzmir", "ΟΔΟΣ"];
    let mut cluster = Cluster::start(pair()).await.unwrap();
    for (number, name) in names.iter().enumerate() {
        let dir = make_dir(&cluster.site().dir().join(format!("letters-{number}")));
        for node in cluster.file_servers() {
            cluster
                .smbd(node)
                .configure(&format!("[{name}]\npath = {}\nread only = no\n", dir.display()))
                .unwrap();
        }
    }
    let (client, session, _share) = new_client(&cluster, 0).await;
    let mut opens = Vec::new();
    for name in names {
        opens.push(
            open_durable(&connect_when_known(&session, cluster.smbd(0), name).await.unwrap(), "file").await,
        );
    }
    let is_green = |status: &StatusResponse| {
        status.is_protected
            && surviving(status) == 3
            && status.shares.iter().all(|it| it.service() == Service::Served)
    };
    cluster.wait_until("all shares", 2, is_green).await.unwrap();

    cluster.kill(0).unwrap();
    let (session, _share) = cluster.connect(&client, 1).await.unwrap();
    for (name, open) in names.iter().zip(&opens) {
        reclaim(&connect_when_known(&session, cluster.smbd(1), name).await.unwrap(), open).await.unwrap();
    }
}

/// The control is the first request of that PC in the share that hangs.
#[test(Samba, Networks, Fuse, Long)]
fn an_idle_drive_mapping_to_a_share_that_hangs_moves_nobody() {
    in_network(async {
        let mut site = Site::start(pair()).await;
        for node in 0..2 {
            site.sh(node, r"mkdir -p -m 777 $SHARE-archive/2020; printf '[archive]\npath = %s\n' $SHARE-archive >>$CONF; kill -HUP $SMBD");
        }
        let has_archive = |status: &StatusResponse| status.is_protected && status.shares.len() == 2;
        site.cluster.0.wait_until("the share", 2, has_archive).await.unwrap();
        let user = site.client().await;
        let pc = Client::new(site.cluster.0.credentials());
        let (session, archive) = connect(&pc, site.addresses[0], "archive").await.unwrap();
        let share = session.tree_connect(&format!(r"\\{}\{SHARE}", site.addresses[0])).await.unwrap();
        let document = open_durable(&share, "document").await;

        // No daemon ever answers the requests of this mount.
        let mount =
            "mount -i -t fuse -o fd=9,rootmode=40000,user_id=0,group_id=0,allow_other none $SHARE-archive";
        site.sh(0, &format!("exec 9<>/dev/fuse; {mount}; sleep 600 </dev/null >/dev/null 2>&1 &"));
        site.until_finding("the storage does not answer").await;
        wait::let_pass("the confirmation of a hang", Duration::from_secs(15)).await;
        let cluster = &mut site.cluster.0;
        assert_eq!(cluster.status(2).await.unwrap().nodes[0].drain, None);
        user.open.write(0, b"more").await.unwrap();
        document.write(0, b"more").await.unwrap();

        let is_drained = |status: &StatusResponse| status.nodes[0].drain.is_some();
        let request = async {
            _ = archive.create(stat("2020")).await;
            std::future::pending::<()>().await;
        };
        tokio::select! {
            () = request => {}
            status = cluster.wait_until("the drain", 2, is_drained) => drop(status.unwrap()),
        }
    });
}
