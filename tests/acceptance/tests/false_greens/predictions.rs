//! Checks that the status predicts the fate of each share and each handle.

use proto::pb::ops::v1::{Condition, DrainNodeRequest, Outlook, Service, Survival, UndrainNodeRequest};

use super::damages::Site;
use crate::prelude::*;

fn answers(status: &StatusResponse, share: &str) -> Option<(Service, Outlook)> {
    status.shares.iter().find(|it| it.share == share).map(|it| (it.service(), it.outlook()))
}

#[test(Samba, Ci)]
async fn handles_that_would_not_come_back_are_counted_named_and_accounted_for() {
    let mut cluster = Cluster::start(pair()).await.unwrap();
    let (client, session, share) = new_client(&cluster, 0).await;
    let safe = open_durable(&share, "safe").await;
    let _plain = share.create(CreateRequest::new("plain")).await.unwrap();
    let disturbed = open_durable(&share, "disturbed").await;
    // A colleague's attempt takes the handle caching away, although it fails.
    let (_colleague, _other_session, other_share) = new_client(&cluster, 0).await;
    let mut breaks = session.breaks();
    let exclusive = CreateRequest { share_access: ShareAccess::NONE, ..CreateRequest::new("disturbed") };
    let acknowledge = async {
        let Some(Break::Lease { key, new, .. }) = breaks.next(wait::LIMIT).await else { panic!("no break") };
        share.acknowledge_lease_break(key, new).await.unwrap();
    };
    assert!(tokio::join!(other_share.create(exclusive), acknowledge).0.is_err());

    let is_counted = |status: &StatusResponse| status.summary.starts_with("Protected: 1 of 3 open files");
    let status = cluster.wait_until("the count", 2, is_counted).await.unwrap();
    assert_eq!(status.severity, 0, "{:?}", status.warnings);
    let listed = cluster.predicted_opens(0).await.unwrap();
    let of =
        |path: &str| listed.iter().find(|(open, _)| *open.description.path == *path).unwrap().1.survival();
    assert_eq!([of("safe"), of("disturbed")], [Survival::Survives, Survival::NoHandleCaching]);
    let printed = |arguments: &[&str]| {
        String::from_utf8(cluster.holdfast(0, arguments).output().unwrap().stdout).unwrap()
    };
    assert!(printed(&["handles"]).contains("no: no handle caching"));
    let plan = printed(&["nodes", "drain", "--dry-run", "1"]);
    assert!(plan.contains("disturbed") && plan.contains("plain") && !plan.contains("safe"), "{plan}");

    // Either survivor may become the leader, which takes the count from the last report that it has seen.
    cluster.wait_until("the count at the other survivor", 1, is_counted).await.unwrap();
    cluster.kill(0).unwrap();
    let (_session, share) = cluster.connect(&client, 1).await.unwrap();
    reclaim(&share, &safe).await.unwrap();
    assert!(reclaim(&share, &disturbed).await.is_err());
    cluster
        .wait_for_failover(1, |it| [it.reclaimed, it.not_durable, it.never_durable] == [1; 3])
        .await
        .unwrap();
}

#[test(Samba, Long)]
async fn a_share_that_works_nowhere_says_nothing_about_the_others() {
    let mut cluster = Cluster::start(pair()).await.unwrap();
    let (client, _session, share) = new_client(&cluster, 0).await;
    let open = open_durable(&share, "file").await;
    for node in cluster.file_servers() {
        cluster.smbd(node).configure("[forgotten]\npath = /missing\n").unwrap();
    }
    let is_judged = |status: &StatusResponse| {
        answers(status, "forgotten").is_some_and(|(_, outlook)| outlook != Outlook::Protected)
            && status.condition() == Condition::Protected
            && answers(status, SHARE) == Some((Service::Served, Outlook::Protected))
    };
    let status = cluster.wait_until("the broken share", 0, is_judged).await.unwrap();
    assert_eq!((status.is_protected, status.severity), (false, 1));
    cluster.run(0, &["nodes", "drain", "1"]).await.unwrap();
    reclaim_at(&cluster, &client, 1, [&open]).await;
}

#[test(Samba, Long)]
async fn only_an_administrators_drain_is_maintenance() {
    let mut cluster = Cluster::start(pair()).await.unwrap();
    let mut operator = cluster.operator(0).await.unwrap();
    let stop = DrainNodeRequest { node_id: 2, force: true, for_stop: true, ..<_>::default() };
    let start = UndrainNodeRequest { node_id: 2, after_stop: true };
    operator.drain_node(stop).await.unwrap();
    cluster.wait_for_warning(0, "node 2 was stopped").await.unwrap();
    assert_eq!(cluster.status(0).await.unwrap().severity, 1);
    operator.undrain_node(start).await.unwrap();
    cluster.wait_for_protection(0).await.unwrap();

    for request in [stop, DrainNodeRequest { for_stop: false, ..stop }, stop] {
        operator.drain_node(request).await.unwrap();
    }
    operator.undrain_node(start).await.unwrap();
    let is_maintenance = |status: &StatusResponse| status.nodes[1].drain.is_some() && status.severity == 0;
    cluster.wait_until("the maintenance", 0, is_maintenance).await.unwrap();
}

#[test(Samba, Networks, Long)]
fn a_blocked_public_address_is_not_served_and_moves() {
    in_network(async {
        let mut site = Site::start(pair()).await;
        let mut client = site.client().await;
        let is_settled = |status: &StatusResponse| {
            status.nodes[0].report.as_ref().is_some_and(|report| !report.settled_addresses.is_empty())
        };
        site.cluster.0.wait_until("the address", 1, is_settled).await.unwrap();
        wait::let_pass("the first test connection to it", Duration::from_secs(5)).await;
        let chain = "add table inet site; add chain inet site in { type filter hook input priority 0; }";
        site.sh(
            0,
            &format!(
                "nft '{chain}; add rule inet site in ip daddr 198.51.100.0/24 ip daddr != 198.51.100.10 drop'"
            ),
        );
        let cluster = &mut site.cluster.0;
        cluster
            .wait_until("the outage", 2, |status| status.condition() == Condition::NotServing)
            .await
            .unwrap();
        wait::until!(site.machines[1].has_address(site.addresses[1]), "the address at the second node");
        client.follow(cluster).await;
        assert_eq!(client.open.read(0, 4).await.unwrap(), b"data");
    });
}

#[test(Samba, Networks, Long)]
fn a_newcomer_whose_share_has_lost_its_storage_gets_another_node_at_once() {
    in_network(async {
        let mut site = Site::start(pair()).await;
        site.cluster.0.wait_for_protection(0).await.unwrap();
        wait::until!(site.machines[0].has_address(site.addresses[0]), "the address at the first node");
        site.sh(0, "mount -i -t fuse -o fd=9,rootmode=40000,user_id=0,group_id=0,allow_other none $SHARE 9<>/dev/fuse");
        let client = Client::new(site.cluster.0.credentials());
        let began = Instant::now();
        wait::until!(
            crate::moved_addresses::connect(&client, site.addresses[0], SHARE).await.is_ok(),
            "a share"
        );
        eprintln!("the newcomer has waited for {:?}", began.elapsed());
        assert!(site.machines[1].has_address(site.addresses[1]));
    });
}

/// The controls are a file in another folder, and one behind a symbolic link.
#[test(EverySamba, Long)]
async fn a_handle_whose_folder_was_renamed_is_predicted_as_it_fares() {
    let mut cluster = Cluster::start(pair()).await.unwrap();
    let root = cluster.site().share_dir();
    for folder in ["stays", "by-client", "by-client/below", "by-program"] {
        make_dir(&root.join(folder));
    }
    std::os::unix::fs::symlink("stays", root.join("link")).unwrap();
    let (client, _session, share) = new_client(&cluster, 0).await;
    let mut opens = Vec::new();
    for path in [r"stays\file", r"link\linked", r"by-client\below\file", r"by-program\file"] {
        opens.push(open_durable(&share, path).await);
    }
    opens.push(share.create(CreateRequest::durable_v2_with_batch(r"by-client\batch")).await.unwrap());
    let surviving = |status: &StatusResponse| status.open_files.unwrap_or_default().would_survive;
    cluster.wait_until("the control", 2, |status| surviving(status) == 5).await.unwrap();

    let (_colleague, _other_session, other_share) = new_client(&cluster, 0).await;
    let folder = CreateRequest { options: CreateOptions::DIRECTORY_FILE, ..CreateRequest::new("by-client") };
    let folder = other_share.create(folder).await.unwrap();
    folder.rename("renamed", false).await.unwrap();
    folder.close().await.unwrap();
    fs::rename(root.join("by-program"), root.join("stays/by-program")).unwrap();
    cluster.wait_until("the renames", 1, |status| surviving(status) == 3).await.unwrap();
    let listed = cluster.predicted_opens(1).await.unwrap();

    cluster.kill(0).unwrap();
    let (_session, share) = cluster.connect(&client, 1).await.unwrap();
    let mut fates = Vec::new();
    for open in &opens {
        let is_it = |known: &statedb::Open| known.description.durable_file_id.0 == open.file_id().persistent;
        let (_, prediction) = listed.iter().find(|(known, _)| is_it(known)).unwrap();
        fates.push((
            open.path(),
            prediction.survival() == Survival::Survives,
            reclaim(&share, open).await.is_ok(),
        ));
    }
    assert!(fates.iter().all(|(_, is_safe, is_back)| is_safe == is_back), "{fates:?}");
    assert!(fates[0].2 && !fates[2].2, "{fates:?}");
}

/// The stale shares come first in the alphabet, and have the same error as the one that is in use.
#[test(Samba, Long)]
async fn a_failing_share_with_clients_is_named_before_stale_ones() {
    let mut cluster = Cluster::start(with_share_apart("team")).await.unwrap();
    let stale = String::from_iter((0..8).map(|number| format!("[old{number}]\npath = /missing\n")));
    for node in cluster.file_servers() {
        cluster.smbd(node).configure(&stale).unwrap();
    }
    let client = Client::new(cluster.credentials());
    let share = connect_to_share(&cluster, &client, 0, "team").await.unwrap();
    let _open = open_durable(&share, "file").await;
    cluster.wait_for_warning(2, "old0, old1, old2, old3 and 4 more").await.unwrap();

    let dir = cluster.site().dir_of_share_apart("team");
    fs::rename(&dir, dir.with_extension("gone")).unwrap();
    let is_first = |status: &StatusResponse| {
        status.warnings.first().is_some_and(|text| text.contains("clients cannot enter share team:"))
    };
    cluster.wait_until("the share in use", 2, is_first).await.unwrap();
}
