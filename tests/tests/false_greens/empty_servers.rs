//! Tests the status of file servers that agree with each other, but have no users or no protected shares.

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
