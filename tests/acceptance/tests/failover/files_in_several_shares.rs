//! Tests files that are reachable through several shares, because the shares are nested, linked or mounted
//! twice. Opens of such a file must be checked against each other, whichever share they use.

use std::os::unix::fs::symlink;

use futures::future::join_all;

use crate::prelude::*;

/// The shares through which `files/x/data` can be reached, each with the path of that directory within the
/// share.
const WAYS: [(&str, &str); 5] =
    [("above", r"data\"), ("linked", ""), ("again", ""), ("users", r"x\data\"), ("wide", r"link\")];

async fn cluster() -> Cluster {
    let mut options = separate();
    let needed = [("kernel share modes", "no"), ("smb1 unix extensions", "no")];
    options.smbd.global_options = needed.map(|(name, value)| (name.to_owned(), value.to_owned())).into();
    let cluster = Cluster::start(options).await.unwrap();
    let files = cluster.site().dir().join("files");
    for dir in ["x/data", "mounted", "apart", "wide"] {
        make_dir(&files.join(dir));
    }
    symlink("x/data", files.join("link")).unwrap();
    symlink("../x/data", files.join("wide/link")).unwrap();
    symlink("../x/data/missing", files.join("wide/dangling")).unwrap();
    let files = files.display();
    for node in 0..cluster.len() {
        let share = |name: &str, path: &str| format!("[{name}]\npath = {files}/{path}\nread only = no\n");
        let shares = [
            ("data", "x/data"),
            ("above", "x"),
            ("linked", "link"),
            ("again", "x/data"),
            ("mounted", "mounted"),
            ("apart", "apart"),
        ];
        let shares: String = shares.iter().map(|(name, path)| share(name, path)).collect();
        // Add a share whose path contains a variable, like a share that gives each client its own directory.
        let users =
            format!("[users]\npath = {files}/%R/..\nread only = no\nroot preexec = install -d {files}/%R\n");
        let wide = share("wide", "wide") + "wide links = yes\n";
        cluster.smbd(node).configure(&(shares + &users + &wide)).unwrap();
    }
    cluster
}

/// Connects to a share, as soon as `smbd` knows it.
async fn enter(cluster: &Cluster, session: &Session, node: usize, share: &str) -> Result<Tree, SmbError> {
    connect_when_known(session, cluster.smbd(node), share).await
}

/// Immediately after the owner's node dies, other clients change its files through other shares and
/// disconnect. The owner's cache is then stale, so its reclaims must be refused.
#[test(Samba, Mounts)]
async fn an_early_client_of_another_share_purges_the_orphan() {
    let mut cluster = cluster().await;
    let files = cluster.site().dir().join("files");
    let _bound = Mounted::twice(&files.join("x/data"), &files.join("mounted")).unwrap();
    let ways: Vec<_> = WAYS.into_iter().chain([("mounted", "")]).collect();
    let owner = Client::new(cluster.credentials());
    let session = owner.connect(cluster.smb_address(0)).await.unwrap();
    let data = enter(&cluster, &session, 0, "data").await.unwrap();
    let open = async |name: &str| data.create(CreateRequest::durable_v2_with_lease(name)).await.unwrap();
    let untouched = open("untouched").await;
    let mut opens = Vec::new();
    for (share, _) in &ways {
        opens.push(open(share).await);
    }

    cluster.kill(0).unwrap();
    join_all(ways.iter().map(async |(share, way)| {
        let session = Client::new(cluster.credentials()).connect(cluster.smb_address(1)).await.unwrap();
        let tree = enter(&cluster, &session, 1, share).await.unwrap();
        let file = tree.create(CreateRequest::new(format!("{way}{share}"))).await.unwrap();
        file.write(0, b"news").await.unwrap();
        file.close().await.unwrap();
        tree.disconnect().await.unwrap();
    }))
    .await;

    // The owner reclaims at a third node, which has not seen the other clients.
    let session = owner.connect(cluster.smb_address(2)).await.unwrap();
    let data = enter(&cluster, &session, 2, "data").await.unwrap();
    for ((share, _), open) in ways.iter().zip(&opens) {
        let refusal = data.create(open.reconnect_request()).await.expect_err(share);
        assert_eq!(refusal.status(), Some(NtStatus::OBJECT_NAME_NOT_FOUND), "{share}: {refusal}");
    }
    reclaim(&data, &untouched).await.unwrap();
}

/// Shares that contain the same files must all be served by the same node. A share that does not overlap with
/// them may be served by a different node.
#[test(Samba, Long)]
async fn shares_with_the_same_files_have_one_serving_node() {
    let cluster = cluster().await;
    let sessions = [0, 1].map(async |node| {
        Client::new(cluster.credentials()).connect(cluster.smb_address(node)).await.unwrap()
    });
    let [first, second] = <[_; 2]>::try_from(join_all(sessions).await).unwrap();
    // Stay connected to IPC$. Once a minute, Samba closes every connection that has no tree connect.
    enter(&cluster, &first, 0, "IPC$").await.unwrap();
    let data = enter(&cluster, &first, 0, "data").await.unwrap();
    enter(&cluster, &second, 1, "apart").await.unwrap();
    enter(&cluster, &second, 1, "wide").await.unwrap();
    let refused = WAYS.map(async |(share, way)| {
        let refusal = match enter(&cluster, &second, 1, share).await {
            Ok(tree) if share == "wide" => {
                let own = tree.create(CreateRequest::new("own")).await.unwrap();
                own.rename("still own", false).await.unwrap();
                own.rename(&format!("{way}moved"), false)
                    .await
                    .expect_err("the other node serves the target");
                tree.create(CreateRequest::new("dangling")).await.expect_err("likewise");
                tree.create(CreateRequest::new(format!("{way}file"))).await.unwrap_err()
            }
            entered => entered.expect_err(share),
        };
        assert_eq!(refusal.status(), Some(NtStatus::SHARE_UNAVAILABLE), "{share}: {refusal}");
    });
    join_all(refused).await;

    data.disconnect().await.unwrap();
    let above = enter(&cluster, &second, 1, "above").await.unwrap();
    assert_refused(enter(&cluster, &first, 0, "data").await, NtStatus::SHARE_UNAVAILABLE);
    above.disconnect().await.unwrap();

    // Connect to the two overlapping shares at different nodes at the same time. At most one tree connect may
    // succeed, and the race must not leave the shares blocked afterwards.
    for _ in 0..2 {
        let ways = [(&first, 0, "data"), (&second, 1, "above")];
        let entered =
            join_all(ways.map(|(session, node, share)| enter(&cluster, session, node, share))).await;
        let entered: Vec<_> = entered.into_iter().flatten().collect();
        assert!(entered.len() <= 1, "both are in");
        for tree in entered {
            tree.disconnect().await.unwrap();
        }
    }
    enter(&cluster, &first, 0, "data").await.unwrap();
}

#[test(Samba, Long)]
async fn a_share_with_wide_links_keeps_no_other_node_from_an_unrelated_share() {
    let mut options = pair();
    options.smbd.global_options.push(("smb1 unix extensions".to_owned(), "no".to_owned()));
    options.smbd.shares_apart.push("wide".to_owned());
    options.smbd.more_lines += "[wide]\nwide links = yes\n";
    for options in options.plain_and_protected() {
        let cluster = Cluster::start(options).await.unwrap();
        let session = Client::new(cluster.credentials()).connect(cluster.smb_address(0)).await.unwrap();
        let _open = open_durable(&enter(&cluster, &session, 0, "wide").await.unwrap(), "file").await;
        let (_session, share) = cluster.connect(&Client::new(cluster.credentials()), 1).await.unwrap();
        open_durable(&share, "file").await;
    }
}

/// Only the `smbd` that granted a lease can break it. While one node serves a share, the other nodes must
/// therefore refuse every share that contains the same files. This applies even to a share without durable
/// handles.
#[test(Samba, Long)]
async fn a_client_of_a_share_without_durable_handles_breaks_the_leases_of_other_shares() {
    let mut options = pair();
    options.smbd.more_shares.push("brief".to_owned());
    options.smbd.more_lines += "[brief]\ndurable handles = no\n";
    for options in options.plain_and_protected() {
        let cluster = Cluster::start(options).await.unwrap();
        let (holder, share) = cluster.connect(&Client::new(cluster.credentials()), 0).await.unwrap();
        let mut breaks = holder.breaks();
        let open = open_durable(&share, "file").await;
        let enter_at = async |node| {
            let session = Client::new(cluster.credentials()).connect(cluster.smb_address(node)).await;
            enter(&cluster, &session.unwrap(), node, "brief").await
        };
        if cluster.has_holdfast() {
            let refusal = enter_at(1).await.expect_err("two nodes serve the file");
            assert_eq!(refusal.status(), Some(NtStatus::SHARE_UNAVAILABLE), "{refusal}");
        }
        let brief = enter_at(0).await.unwrap();
        let (written, ()) = tokio::join!(brief.create(CreateRequest::new("file")), async {
            breaks.next(Duration::from_secs(10)).await.expect("a lease break");
            open.close().await.unwrap();
        });
        written.unwrap();
    }
}

/// If the storage has a different device number on some node, that node cannot protect an orphan's file from
/// other clients. Before that node admits a client to the share, the orphan is therefore closed on all nodes
/// if its file was being changed. A file at rest is compared at the reclaim. The control is a share whose
/// device number is the same on all nodes.
#[test(Samba, Ext4)]
async fn a_node_with_another_device_number_closes_the_orphan() {
    let mut cluster = cluster().await;
    let files = cluster.site().dir().join("files");
    let [mut changing, _same] = ["apart", "mounted"].map(|share| Storage::mount(&files.join(share)).unwrap());
    let owner = Client::new(cluster.credentials());
    let session = owner.connect(cluster.smb_address(0)).await.unwrap();
    let open = async |share| {
        let share = enter(&cluster, &session, 0, share).await.unwrap();
        share.create(CreateRequest::durable_v2_with_lease("file")).await.unwrap()
    };
    let lost = open("apart").await;
    let kept = open("mounted").await;
    cluster.kill(0).unwrap();

    changing.change_device().unwrap();
    let other = Client::new(cluster.credentials()).connect(cluster.smb_address(1)).await.unwrap();
    for (share, path) in [("apart", "file"), ("mounted", "another file")] {
        let share = enter(&cluster, &other, 1, share).await.unwrap();
        let file = share.create(CreateRequest::new(path)).await.unwrap();
        file.write(0, b"news").await.unwrap();
        file.close().await.unwrap();
        share.disconnect().await.unwrap();
    }
    other.logoff().await.unwrap();
    cluster.smbd_mut(1).stop().await.unwrap();
    changing.change_device().unwrap();

    let session = owner.connect(cluster.smb_address(2)).await.unwrap();
    let share = enter(&cluster, &session, 2, "apart").await.unwrap();
    assert_no_reclaim(&share, &lost).await;
    let share = enter(&cluster, &session, 2, "mounted").await.unwrap();
    reclaim(&share, &kept).await.unwrap();
}
