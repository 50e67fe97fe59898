//! All nodes are active, and each has its own FUSE mount of one volume, with its own caches.

use std::sync::Arc;

use harness::machines::Machine;

use super::{configure_all, enter, enter_as};
use crate::prelude::*;
use crate::real_storage::Logged;

const VOLUME: &str = "volume";

/// Starts a cluster, and then gives it the share [`VOLUME`], which `init` has therefore never seen.
async fn start(machines: &[Arc<Machine>], options: &str) -> Logged {
    let storage = Some("kind = 'self-fencing'".to_owned());
    let cluster = Cluster::start(ClusterOptions { storage, ..all_active().on(machines) }).await.unwrap();
    let [files, point] = ["files", "point"].map(|name| make_dir(&cluster.site().dir().join(name)));
    for machine in machines {
        machine.sh(&format!("bindfs -o attr_timeout=0,fsname=volume {files:?} {point:?} >/dev/null 2>&1"));
    }
    let path = point.display();
    let section =
        format!("[{VOLUME}]\npath = {path}\nread only = no\nposix locking = no\nvfs objects = fileid\n");
    configure_all(&cluster, &(section + options));
    Logged(cluster)
}

fn on_three_machines(test: impl AsyncFnOnce(&[Arc<Machine>])) {
    in_network(async { test(&Vec::from_iter((0..3).map(|_| Arc::new(Machine::separate())))).await });
}

/// The control is the usual share, which is on a disk of one kernel.
#[test(Samba, Networks, Fuse, Packages(&["bindfs"]), Long)]
fn one_node_serves_an_unknown_file_system_and_its_handles_survive_a_drain_and_a_death() {
    on_three_machines(async |machines| {
        let Logged(cluster) = &mut start(machines, "").await;
        let client = Client::new(cluster.credentials());
        let share = enter_as(cluster, &client, 0, VOLUME).await.unwrap();
        let open = open_durable(&share, "file").await;
        open.write(0, b"first").await.unwrap();

        assert_refused(enter(cluster, 1, VOLUME).await, NtStatus::SHARE_UNAVAILABLE);
        let _controls = [enter(cluster, 0, SHARE).await.unwrap(), enter(cluster, 1, SHARE).await.unwrap()];
        cluster.wait_for_warning(2, "so one node at a time serves it").await.unwrap();
        cluster.wait_for_protection(2).await.unwrap();

        cluster.drain(0).await.unwrap();
        share.session().ended().await;
        let share = connect_to_share(cluster, &client, 1, VOLUME).await.unwrap();
        let open = reclaim(&share, &open).await.unwrap();
        open.write(0, b"again").await.unwrap();

        cluster.kill(1).unwrap();
        let share = wait::until!(enter_as(cluster, &client, 2, VOLUME).await, "the share at the last node");
        assert_eq!(reclaim(&share, &open).await.unwrap().read(0, 5).await.unwrap(), b"again");
    });
}

#[test(Samba, Networks, Fuse, Packages(&["bindfs"]), Long)]
fn all_nodes_serve_what_is_declared_coherent_and_one_keeps_its_clients_when_that_is_taken_back() {
    on_three_machines(async |machines| {
        let Logged(cluster) = &mut start(machines, "holdfast:coherent = yes\n").await;
        let knows_it = |status: &StatusResponse| {
            status.is_protected && status.shares.iter().any(|share| share.share == VOLUME)
        };
        cluster.wait_until("the new share", 0, knows_it).await.unwrap();
        let client = Client::new(cluster.credentials());
        let shares = [enter(cluster, 0, VOLUME).await, enter_as(cluster, &client, 1, VOLUME).await]
            .map(Result::unwrap);
        let (stays, moves) =
            (open_durable(&shares[0], "stays").await, open_durable(&shares[1], "moves").await);

        configure_all(cluster, &format!("[{VOLUME}]\nholdfast:coherent = no\n"));

        timeout(Duration::from_secs(40), shares[1].session().ended()).await.expect("two nodes still serve");
        stays.write(0, b"undisturbed").await.unwrap();
        let share = enter_as(cluster, &client, 0, VOLUME).await.unwrap();
        reclaim(&share, &moves).await.unwrap();
    });
}
