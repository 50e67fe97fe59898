//! Two shares of the pair that reach one file, entered through different servers.

use std::os::unix::fs::symlink;

use super::{configure_all, enter, enter_as};
use crate::prelude::*;

const OTHER: &str = "other";

/// The controls are a file with one name, and a file whose names are all in one share.
#[test(Samba, Ci)]
async fn a_file_with_a_name_in_each_share_is_granted_by_one_node() {
    let mut cluster = Cluster::start(with_share_apart(OTHER)).await.unwrap();
    let [ours, theirs] = [SHARE, OTHER].map(|share| cluster.site().dir_of(share));
    make_file(&ours.join("file"), "contents");
    make_file(&theirs.join("own"), "");
    fs::hard_link(ours.join("file"), theirs.join("file")).unwrap();
    fs::hard_link(theirs.join("own"), theirs.join("own too")).unwrap();
    let client = Client::new(cluster.credentials());
    let first = enter_as(&cluster, &client, 0, SHARE).await.unwrap();
    let second = enter(&cluster, 1, OTHER).await.unwrap();

    let held = first.create(alone("file")).await.unwrap();
    let overwriting = CreateRequest { disposition: CreateDisposition::OverwriteIf, ..alone("file") };
    assert_refused(second.create(overwriting).await, NtStatus::SHARE_UNAVAILABLE);
    assert_eq!(held.read(0, 100).await.unwrap(), b"contents");
    for request in [stat("file"), alone("own"), alone("new")] {
        second.create(request).await.unwrap().close().await.unwrap();
    }

    let _linked_later = open_durable(&first, "later").await;
    fs::hard_link(ours.join("later"), theirs.join("later")).unwrap();
    assert_refused(second.create(alone("later")).await, NtStatus::SHARE_UNAVAILABLE);

    let not_durable = first.create(alone("not durable")).await.unwrap();
    fs::hard_link(ours.join("not durable"), theirs.join("not durable")).unwrap();
    assert_refused(second.create(alone("not durable")).await, NtStatus::SHARE_UNAVAILABLE);
    not_durable.close().await.unwrap();
    second.create(alone("not durable")).await.unwrap().close().await.unwrap();

    held.close().await.unwrap();
    let durable = open_durable(&first, "file").await;
    cluster.kill(0).unwrap();
    let first = enter_as(&cluster, &client, 1, SHARE).await.unwrap();
    reclaim(&first, &durable).await.unwrap().close().await.unwrap();
    second.create(alone("file")).await.unwrap();
}

/// The control is an unprotected share with files of its own, which every node serves.
#[test(Samba, Mounts, Long)]
async fn an_unprotected_share_reaches_protected_files_only_at_their_serving_node() {
    let mut options = pair().with_time_for_sidecars();
    options.unprotected_shares = ["inside", "linked", "mounted", "wide", "apart"].map(str::to_owned).into();
    options.smbd.global_options.push(("smb1 unix extensions".to_owned(), "no".to_owned()));
    let mut cluster = Cluster::start(options).await.unwrap();
    let site = cluster.site();
    let scans = make_dir(&site.share_dir().join("scans"));
    make_file(&scans.join("file"), "");
    fs::remove_dir(site.dir_of("linked")).unwrap();
    symlink(&scans, site.dir_of("linked")).unwrap();
    symlink(&scans, site.dir_of("wide").join("link")).unwrap();
    fs::hard_link(scans.join("file"), site.dir_of("apart").join("file")).unwrap();
    let _mounted = Mounted::twice(&scans, &site.dir_of("mounted")).unwrap();
    configure_all(&cluster, &format!("[inside]\npath = {}\n[wide]\nwide links = yes\n", scans.display()));
    cluster.wait_for_warning(1, "the unprotected share [inside]").await.unwrap();

    let protected = enter(&cluster, 0, SHARE).await.unwrap();
    let held = protected.create(alone(r"scans\file")).await.unwrap();
    let refused = ["inside", "linked", "mounted"].map(async |share| {
        assert_refused(enter(&cluster, 1, share).await, NtStatus::SHARE_UNAVAILABLE);
    });
    futures::future::join_all(refused).await;
    cluster.wait_for_protection(1).await.unwrap();
    for (share, path) in [("wide", r"link\file"), ("apart", "file")] {
        let share = enter(&cluster, 1, share).await.unwrap();
        share.create(alone("own")).await.unwrap();
        assert_refused(share.create(alone(path)).await, NtStatus::SHARE_UNAVAILABLE);
        share.disconnect().await.unwrap();
    }
    let inside = enter(&cluster, 0, "inside").await.unwrap();
    assert_refused(inside.create(alone("file")).await, NtStatus::SHARING_VIOLATION);

    // The unprotected client alone keeps the share on its node, and a new sidecar knows that.
    held.close().await.unwrap();
    protected.disconnect().await.unwrap();
    restart_sidecar(&mut cluster, 0);
    cluster.wait_for_protection(0).await.unwrap();
    open_durable(&inside, "unprotected").await;
    assert_eq!(cluster.opens(0).await.unwrap().len(), 0);
    assert_refused(enter(&cluster, 1, SHARE).await, NtStatus::SHARE_UNAVAILABLE);
    inside.disconnect().await.unwrap();
    enter(&cluster, 1, SHARE).await.unwrap();
}
