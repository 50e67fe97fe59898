//! Tests `holdfast backup` and `holdfast restore`, both after one machine is lost and after all machines are
//! lost.

use std::os::unix::fs::PermissionsExt;

use daemon::node_file::{Initial, NodeFile};
use statedb::ClusterVersion;
use tempfile::TempDir;

use crate::all_active::tool;
use crate::prelude::*;

/// The backups of a cluster's nodes.
struct Backups(TempDir);

impl Backups {
    async fn of(cluster: &mut Cluster) -> Self {
        let backups = Self(TempDir::new().unwrap());
        for node in cluster.members() {
            let is_formed = |status: &StatusResponse| {
                status.has_quorum && status.cluster_id != 0 && status.cluster_version != 0
            };
            cluster.wait_until("a formed cluster", node, is_formed).await.unwrap();
            cluster.catch_up(node).await.unwrap();
            cluster.run(node, &["backup", &backups.file(node)]).await.unwrap();
        }
        backups
    }

    fn file(&self, node: usize) -> String {
        format!("{}/{node}.tar.gz", self.0.path().display())
    }

    async fn restore(&self, cluster: &Cluster, node: usize) -> anyhow::Result<String> {
        let restored = cluster.run(node, &["restore", &self.file(node)]).await?;
        // Create the run directory, as the sidecar's systemd unit would.
        set_mode(&make_dir(&dir_of(cluster, node).join("run")), 0o755);
        Ok(restored)
    }
}

fn dir_of(cluster: &Cluster, node: usize) -> &Path {
    cluster.config_file(node).parent().unwrap()
}

/// Kills a node, and removes its configuration and its data.
fn lose(cluster: &mut Cluster, node: usize) {
    cluster.kill(node).unwrap();
    let config = daemon::config::Config::load(cluster.config_file(node)).unwrap();
    fs::remove_dir_all(config.node.memory_dir.unwrap()).unwrap();
    fs::remove_dir_all(dir_of(cluster, node)).unwrap();
}

/// Restores all nodes as `docs/operating/backup.md` says.
async fn lose_and_restore_all(cluster: &mut Cluster, backups: &Backups) {
    cluster.kill_all().unwrap();
    for node in 0..3 {
        lose(cluster, node);
        backups.restore(cluster, node).await.unwrap();
    }
    cluster.start_sidecar(0).unwrap();
    cluster.wait_for_warning(0, "this node is non-voting").await.unwrap();
    cluster.run(0, &["quorum", "force", "--others-are-off"]).await.unwrap();
    cluster.start_smbd(0).await.unwrap();
    (1..3).for_each(|node| cluster.start_sidecar(node).unwrap());
    wait::until!(cluster.run(0, &["quorum", "restore"]).await, "the other nodes");
    cluster.start_all().await.unwrap();
}

#[track_caller]
fn assert_fails(result: anyhow::Result<String>, why: &str) {
    let error = result.unwrap_err().to_string();
    assert!(error.contains(why), "{error}");
}

/// The first node has founded the cluster, and holds the CA.
#[test(Ci)]
async fn the_first_machine_is_restored_and_rejoins_instead_of_forming_a_second_cluster() {
    let mut cluster = Cluster::start(without_samba()).await.unwrap();
    let servers = cluster.attach_servers().await.unwrap();
    assert!(cluster.authority().dir().join("tokens").exists());
    let hook = write_hook(&cluster, 0, "mine", "true");
    let backups = Backups::of(&mut cluster).await;
    let cluster_id = cluster.status(0).await.unwrap().cluster_id;
    let open = SimulatedClient::new("data").open(&servers[1], "after the backup").await.unwrap();

    lose(&mut cluster, 0);
    backups.restore(&cluster, 0).await.unwrap();
    cluster.start_sidecar(0).unwrap();

    let has_rejoined = |status: &StatusResponse| status.nodes.iter().filter(|node| node.votes).count() == 3;
    assert_eq!(cluster.wait_until("three votes", 0, has_rejoined).await.unwrap().cluster_id, cluster_id);
    assert_eq!(cluster.opens(0).await.unwrap()[0].description.path, open.path);
    let pki = dir_of(&cluster, 0).join("pki");
    assert!(!pki.join("tokens").exists());
    for (file, mode) in [(hook, 0o755), (pki.join("ca.key"), 0o600), (backups.file(0).into(), 0o600)] {
        assert_eq!(file.metadata().unwrap().permissions().mode() & 0o777, mode, "{file:?}");
    }
    pki::Authority::at(&pki).revoke(&["node-3".parse().unwrap()]).unwrap();

    // Restore the node again while its peers are down. It must wait for them instead of forming a new
    // cluster.
    cluster.kill_all().unwrap();
    lose(&mut cluster, 0);
    backups.restore(&cluster, 0).await.unwrap();
    cluster.start_sidecar(0).unwrap();
    cluster.wait_for_warning(0, "waiting for its peers; unreachable: 2, 3").await.unwrap();

    // The control: with its files as `holdfast init` left them, the node forms a second cluster.
    lose(&mut cluster, 0);
    backups.restore(&cluster, 0).await.unwrap();
    fs::remove_dir_all(data_dir(&cluster, 0)).unwrap();
    let mut file = NodeFile::load(cluster.config_file(0)).unwrap().unwrap();
    file.cluster_id = None;
    file.initial = Some(Initial::default());
    file.nodes.retain(|node| node.id == node_id(0));
    file.save(cluster.config_file(0)).unwrap();
    cluster.start_sidecar(0).unwrap();
    let is_another = |status: &StatusResponse| ![0, cluster_id].contains(&status.cluster_id);
    cluster.wait_until("a second cluster", 0, is_another).await.unwrap();
}

#[test(Long)]
async fn after_the_loss_of_all_machines_the_cluster_has_its_id_and_its_settings() {
    let mut cluster = Cluster::start(without_samba()).await.unwrap();
    cluster.wait_for_version(ClusterVersion::NEWEST).await.unwrap();
    let addresses = data_dir(&cluster, 0).join("addresses.json");
    fs::write(&addresses, "[]").unwrap();
    let settings = cluster.run(0, &["settings", "set", "locks_max=77", "remediation=cordon"]).await.unwrap();
    let backups = Backups::of(&mut cluster).await;
    let cluster_id = cluster.status(0).await.unwrap().cluster_id;

    lose_and_restore_all(&mut cluster, &backups).await;

    assert_eq!(cluster.wait_for_protection(2).await.unwrap().cluster_id, cluster_id);
    assert_eq!(cluster.run(2, &["settings", "show"]).await.unwrap(), settings);
    assert_eq!(fs::read_to_string(addresses).unwrap(), "[]");
}

#[test(Samba, Long)]
async fn the_databases_of_a_backup_count_only_if_the_cluster_has_lost_its_own() {
    let mut cluster = Cluster::start(all_active()).await.unwrap();
    let set = |value| ["conf", "setparm", "global", "server string", value];
    let get = ["conf", "getparm", "global", "server string"];
    tool(&cluster, 0, "net", &set("before"), "").await;
    let backups = Backups::of(&mut cluster).await;
    tool(&cluster, 0, "net", &set("after"), "").await;

    lose(&mut cluster, 0);
    backups.restore(&cluster, 0).await.unwrap();
    cluster.start_node(0).await.unwrap();
    assert_eq!(tool(&cluster, 0, "net", &get, "").await.trim(), "after");
    let status = cluster.wait_for_protection(0).await.unwrap();
    assert!(!warns_of(&status, "databases import"), "{:?}", status.warnings);

    lose_and_restore_all(&mut cluster, &backups).await;
    assert_eq!(tool(&cluster, 2, "net", &get, "").await.trim(), "before");
    ConnectedClient::connect(&cluster, 2).await;
}

#[test(Long)]
async fn a_restore_overwrites_no_node_and_writes_nothing_unexpected() {
    let mut cluster = Cluster::start(without_samba()).await.unwrap();
    // Keep the hooks outside the configuration directory, so that restoring them needs `--allow`.
    let outside = TempDir::new().unwrap();
    let hooks = outside.path().to_str().unwrap();
    write_program(&outside.path().join("mine"), "true");
    replace_in(cluster.config_file(0), cluster.hooks_dir(0).to_str().unwrap(), hooks);
    let backups = Backups::of(&mut cluster).await;
    let file = backups.file(0);
    let restore = ["restore", &file, "--allow", hooks];
    assert_fails(cluster.run(0, &["backup", &file]).await, "exists");
    assert_fails(cluster.run(0, &restore).await, "a sidecar runs");
    assert_fails(cluster.run(1, &restore).await, "--config");
    wait::until!(cluster::raft::backup::of_directory(&data_dir(&cluster, 0)), "the stored membership");
    cluster.kill(0).unwrap();
    assert_fails(cluster.run(0, &restore).await, "has the data of a node");
    let offline = cluster.holdfast(0, &["backup", &format!("{file}.offline")]).output().unwrap();
    assert_eq!(offline.status.code(), Some(3), "it lacks the settings: {offline:?}");

    lose(&mut cluster, 0);
    assert_fails(backups.restore(&cluster, 0).await, "--allow");
    let whole = fs::read(&file).unwrap();
    fs::write(&file, &whole[..whole.len() - 1]).unwrap();
    assert_fails(cluster.run(0, &restore).await, "not a usable backup");
    assert!(!dir_of(&cluster, 0).exists());

    fs::write(&file, whole).unwrap();
    cluster.run(0, &restore).await.unwrap();
    fs::write(cluster.config_file(0), "edited").unwrap();
    assert_fails(cluster.run(0, &restore).await, "differs from the backup");
    // Imitate an interrupted restore, which leaves the node without its configuration file.
    fs::remove_file(cluster.config_file(0)).unwrap();
    cluster.run(0, &restore).await.unwrap();
    assert!(cluster.config_file(0).exists());
}
