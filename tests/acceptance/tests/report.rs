//! Tests that `holdfast report` leaks no names or secrets. The test plants both in a cluster, and then
//! searches the report's archive for them.

use std::io::Read;

use crate::prelude::*;

const PASSWORD: &str = "hunter2";

/// Runs `report` or `backup` on the first node, and returns the whole tar file as text.
async fn archive(cluster: &Cluster, command: &[&str]) -> String {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("archive.tar.gz");
    cluster.run(0, &[command, &[file.to_str().unwrap()]].concat()).await.unwrap();
    let mut bytes = Vec::new();
    flate2::read::GzDecoder::new(fs::File::open(file).unwrap()).read_to_end(&mut bytes).unwrap();
    String::from_utf8_lossy(&bytes).into_owned()
}

async fn report(cluster: &Cluster, options: &[&str]) -> String {
    let log = cluster.config_file(0).with_file_name("log");
    archive(cluster, &[&["report", "--log", log.to_str().unwrap()], options].concat()).await
}

#[track_caller]
fn assert_has(archive: &str, present: &[&str], absent: &[&str]) {
    present.iter().for_each(|text| assert!(archive.contains(text), "{text:?} is missing in:\n{archive}"));
    absent.iter().for_each(|text| assert!(!archive.contains(text), "{text:?} is in:\n{archive}"));
}

#[test(Samba, Long)]
async fn a_report_has_no_secrets_and_has_names_only_on_request() {
    let options = with_share_apart("mergers").with_share_option("cloud:password", PASSWORD);
    let mut cluster = Cluster::start(options).await.unwrap();
    // Provoke a refused reclaim, which puts the names of the file and the user into the events, the failover
    // history and the log.
    let (client, _session, share) = new_client(&cluster, 1).await;
    // A new file would count as being changed for a while, and would then not be compared.
    make_file(&cluster.site().share_dir().join("salaries.ods"), "old");
    let open = open_durable(&share, "salaries.ods").await;
    cluster.kill(1).unwrap();
    let (_session, share) = cluster.connect(&client, 0).await.unwrap();
    fs::write(cluster.site().share_dir().join("salaries.ods"), "changed").unwrap();
    assert_no_reclaim(&share, &open).await;
    cluster.wait_for_log(0, "salaries.ods").await.unwrap();
    cluster.wait_for_failover(0, |failover| failover.refused == 1).await.unwrap();
    write_hook(&cluster, 0, "login", &format!("test $1 != monitor || {{ echo wrong {PASSWORD}; exit 1; }}"));
    cluster.wait_for_warning(0, PASSWORD).await.unwrap();
    let key = fs::read_to_string(cluster.tls_dir(0).join("key.pem")).unwrap();
    let secrets = [PASSWORD, key.lines().nth(2).unwrap()];
    let address = cluster.address(0).ip().to_string();
    let names = ["salaries", "mergers", "S-1-", &address];
    let all = [&secrets[..], &names].concat();

    let useful = ["reclaim refused; the handle is lost", "file-changed", "\"has_quorum\"", "[global]"];
    assert_has(&report(&cluster, &[]).await, &useful, &all);

    // The controls: the search does find the names in a report with `--with-names`, and the secrets in a
    // backup.
    assert_has(&report(&cluster, &["--with-names"]).await, &names, &secrets);
    assert_has(&archive(&cluster, &["backup"]).await, &secrets, &[]);

    cluster.kill(0).unwrap();
    assert_has(&report(&cluster, &[]).await, &[useful[0], "cannot connect to the sidecar"], &all);
    // The parser's error message quotes the invalid line, so it could leak a password.
    fs::write(cluster.config_file(0), format!("password = {PASSWORD}")).unwrap();
    assert_has(&report(&cluster, &[]).await, &[useful[0], "cannot be parsed"], &all);
}
