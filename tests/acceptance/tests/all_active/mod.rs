//! Samba clusters in which `clusterd` takes the place of ctdbd. The scenarios of `ctdb::failover` run here
//! too.

mod caches;
mod databases;
mod faults;
mod from_ctdb;
mod load;
mod persistent_handles;
mod records;

use std::process::Stdio;

use harness::ctdb::Ctdbd;
use tokio::{io::AsyncWriteExt, process::Command, time};

use crate::prelude::*;

/// Connects a new client to each of two nodes.
async fn two_clients(cluster: &Cluster, nodes: [usize; 2]) -> [ConnectedClient; 2] {
    [ConnectedClient::connect(cluster, nodes[0]).await, ConnectedClient::connect(cluster, nodes[1]).await]
}

fn command(cluster: &Cluster, node: usize, program: &'static str, arguments: &[&str]) -> Command {
    let mut command = Command::new(cluster.site().tools().program(program).unwrap());
    command.arg("--configfile").arg(cluster.smbd(node).config_file()).args(arguments).kill_on_drop(true);
    command
}

/// Runs a program of Samba on a node, and returns what it has printed.
pub(crate) async fn tool(
    cluster: &Cluster,
    node: usize,
    program: &'static str,
    arguments: &[&str],
    input: &str,
) -> String {
    let mut command = command(cluster, node, program, arguments);
    let mut child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
    child.stdin.take().unwrap().write_all(input.as_bytes()).await.unwrap();
    let output = time::timeout(wait::LIMIT, child.wait_with_output()).await.unwrap().unwrap();
    assert!(output.status.success(), "{program} {arguments:?}: {output:?}\n{}", cluster.sidecar_log(node));
    String::from_utf8_lossy(&output.stdout).into_owned()
}

/// The socket of a node's ctdbd or `clusterd`.
fn socket(cluster: &Cluster, node: usize) -> PathBuf {
    cluster.ctdbd(node).map_or_else(|| cluster.clusterd(node).socket.clone(), Ctdbd::socket)
}

/// The exit code and the output of `ctdb` on a node.
fn ctdb(cluster: &Cluster, node: usize, arguments: &str) -> (i32, String) {
    let base = match cluster.ctdbd(node) {
        Some(ctdbd) => ctdbd.volatile_dir().join(".."),
        None => cluster.config_file(node).with_file_name("run"),
    };
    let mut command = std::process::Command::new(cluster.site().tools().program("ctdb").unwrap());
    command.env("CTDB_TEST_MODE", "yes").env("CTDB_SOCKET", socket(cluster, node)).env("CTDB_BASE", base);
    let ended = command.args(arguments.split(' ')).output().unwrap();
    (
        ended.status.code().unwrap_or(-1),
        String::from_utf8_lossy(&[ended.stdout, ended.stderr].concat()).into(),
    )
}

/// The number of volatile records on all nodes.
async fn records(cluster: &Cluster) -> f64 {
    let of_nodes = (0..cluster.len()).map(|node| cluster.metric(node, "holdfast_clusterd_records"));
    futures::future::join_all(of_nodes).await.iter().sum()
}

/// Waits until vacuuming has removed all volatile records, except the few that belong to idle `smbd`s and
/// their sessions.
async fn until_vacuumed(cluster: &Cluster) {
    const AT_REST_MAX: f64 = 40.0;
    wait::until!(wait::is(records(cluster).await, |records| *records <= AT_REST_MAX), "the vacuum");
}
