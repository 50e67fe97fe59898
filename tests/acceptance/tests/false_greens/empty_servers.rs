//! Tests the status of file servers that lack a user or a share.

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
    let mut cluster = Cluster::start(pair()).await.unwrap();
    for node in cluster.file_servers() {
        cluster.smbd(node).configure(&format!("[{SHARE}]\navailable = no\n")).unwrap();
    }

    until_unprotected(&mut cluster, &["it has no protected share"]).await;
}

const NOT_OFFERED: &str = "of share project: smbd does not offer it";

/// Makes every node include a file of its own, which defines the share `project`. The `include` line calls
/// the file `pattern`, which `smbd` expands to `name`. Returns the files in the order of the nodes.
fn include_project(cluster: &mut Cluster, pattern: &str, name: &str) -> Vec<PathBuf> {
    let root = make_dir(&cluster.site().dir().join("project"));
    let section = format!("[project]\npath = {}\nread only = no\n", root.display());
    let mut files = Vec::new();
    for node in cluster.file_servers() {
        let directory = make_dir(&cluster.site().dir().join(format!("included-{node}")));
        fs::write(directory.join(name), &section).unwrap();
        cluster
            .smbd(node)
            .configure(&format!("[global]\ninclude = {}/{pattern}\n", directory.display()))
            .unwrap();
        files.push(directory.join(name));
    }
    files
}

async fn until_no_node_offers_project(cluster: &mut Cluster) {
    let says_so = |status: &StatusResponse| {
        !status.is_protected
            && status.warnings.iter().any(|text| text.contains("no node could") && text.contains(NOT_OFFERED))
    };
    cluster.wait_until("the warning about the handle", 2, says_so).await.unwrap();
}

#[test(Samba, Long)]
async fn a_share_that_all_nodes_withdraw_is_reported_until_its_handles_are_closed() {
    for replacement in ["", "[project]\npath = /srv\navailable = no\n"] {
        let mut cluster = Cluster::start(pair()).await.unwrap();
        let included = include_project(&mut cluster, "project.conf", "project.conf");
        let (_, session, _share) = new_client(&cluster, 0).await;
        let project = session.tree_connect("project").await.unwrap();
        let open = open_durable(&project, "file").await;

        for (node, file) in included.iter().enumerate() {
            fs::write(file, replacement).unwrap();
            // Force a reload, because `smbd` can miss two edits within the same second.
            cluster.smbd(node).configure("").unwrap();
        }
        until_no_node_offers_project(&mut cluster).await;

        // After their restart, the other nodes have never seen the share in `smb.conf`.
        for node in 1..cluster.len() {
            cluster.kill(node).unwrap();
            cluster.start_node(node).await.unwrap();
        }
        until_no_node_offers_project(&mut cluster).await;

        open.close().await.unwrap();
        cluster.wait_for_protection(0).await.unwrap();
    }
}

/// The sidecars do not see this share, because `testparm` does not read the files of individual users.
#[test(Samba, Long)]
async fn a_share_from_a_users_include_is_protected_only_if_the_other_nodes_have_it() {
    let mut cluster = Cluster::start(pair()).await.unwrap();
    let name = format!("{}.conf", cluster.credentials().user);
    let included = include_project(&mut cluster, "%U.conf", &name);
    included[1..].iter().for_each(|file| fs::remove_file(file).unwrap());
    let (client, session, _share) = new_client(&cluster, 0).await;
    let project = session.tree_connect("project").await.unwrap();
    let open = open_durable(&project, "file").await;

    until_unprotected(&mut cluster, &[NOT_OFFERED]).await;

    let section = fs::read_to_string(&included[0]).unwrap();
    // An empty directory might be the mount point of a standby.
    let other = make_dir(&cluster.site().dir().join("other"));
    fs::write(other.join("unrelated"), "").unwrap();
    let misplaced = format!("{section}path = {}\n", other.display());
    included[1..].iter().for_each(|file| fs::write(file, &misplaced).unwrap());
    until_unprotected(&mut cluster, &["of share project: the share is not at"]).await;

    included[1..].iter().for_each(|file| fs::write(file, &section).unwrap());
    cluster.wait_for_protection(0).await.unwrap();
    cluster.kill(0).unwrap();
    let (session, _share) = cluster.connect(&client, 1).await.unwrap();
    reclaim(&session.tree_connect("project").await.unwrap(), &open).await.unwrap();
}
