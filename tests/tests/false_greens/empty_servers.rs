//! Tests the status of file servers that agree with each other, but all lack a user or a share.

use crate::{all_active::tool, prelude::*};

async fn until_unprotected(cluster: &mut Cluster, texts: &[&str]) {
    let says_so = |status: &StatusResponse| {
        !status.is_protected && texts.iter().all(|text| status.warnings.concat().contains(text))
    };
    cluster.wait_until(&format!("the warnings {texts:?}"), 0, says_so).await.unwrap();
}

#[test(Samba, Long)]
async fn a_cluster_without_users_is_not_protected_and_names_the_import() {
    let mut cluster = Cluster::start(all_active()).await.unwrap();
    for account in tool(&cluster, 0, "pdbedit", &["--list"], "").await.lines() {
        let (user, _) = account.split_once(':').unwrap();
        tool(&cluster, 0, "pdbedit", &["--delete", "--user", user], "").await;
    }
    cluster.kill_all().unwrap();
    cluster.start_all().await.unwrap();

    until_unprotected(&mut cluster, &["no user can log on", "holdfast databases import"]).await;

    let arguments = ["--create", "--password-from-stdin", "--user", &cluster.credentials().user];
    tool(&cluster, 0, "pdbedit", &arguments, "secret\nsecret\n").await;
    cluster.wait_for_protection(0).await.unwrap();
}

#[test(Samba, Long)]
async fn a_cluster_without_a_protected_share_is_not_protected() {
    let mut cluster = Cluster::start(separate()).await.unwrap();
    for node in 0..cluster.len() {
        cluster.smbd(node).configure(&format!("[{SHARE}]\navailable = no\n")).unwrap();
    }

    until_unprotected(&mut cluster, &["it has no protected share"]).await;
}

#[test(Samba, Ci)]
async fn a_share_that_all_nodes_withdraw_is_reported_until_its_handles_are_closed() {
    let mut cluster = Cluster::start(separate()).await.unwrap();
    let directory = cluster.site().dir().join("project");
    make_dir(&directory);
    let included = cluster.site().dir().join("project.conf");
    let section = format!("[project]\npath = {}\nread only = no\nposix locking = no\n", directory.display());
    fs::write(&included, &section).unwrap();
    for node in 0..cluster.len() {
        cluster.smbd(node).configure(&format!("[global]\ninclude = {}\n", included.display())).unwrap();
    }
    let (_, session, _share) = new_client(&cluster, 0).await;
    let project = session.tree_connect("project").await.unwrap();
    let open = open_durable(&project, "file").await;

    fs::write(&included, format!("{section}available = no\n")).unwrap();
    until_unprotected(&mut cluster, &[r#"handles of share project, which has "available = no""#]).await;

    // `[homes]` matches the name of the removed share, and must not be taken for its definition.
    fs::write(&included, "[homes]\navailable = no\n").unwrap();
    until_unprotected(&mut cluster, &["handles of share project, which is no longer in smb.conf"]).await;

    open.close().await.unwrap();
    cluster.wait_for_protection(0).await.unwrap();
}
