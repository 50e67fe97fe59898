//! Checks that no client or process relies on a cache that another node has made stale. With ctdbd in place
//! of `clusterd`, a stale cache can remain in use.

use super::two_clients;
use crate::prelude::*;

/// A client writes at node 0 while node 0 cannot send to node 1. Then node 0 dies, or the link is restored.
/// Returns whether a connected reader at node 1 keeps its lease although the file has changed.
async fn keeps_its_lease(options: ClusterOptions, dies: bool) -> bool {
    let mut cluster = Cluster::start(options.with_wires()).await.unwrap();
    let [writer, reader] = two_clients(&cluster, [0, 1]).await;
    let mut breaks = reader.session.breaks();
    let cached = reader.share.create(CreateRequest::new("file").with_lease(Lease::request(LeaseState::READ)));
    assert_eq!(cached.await.unwrap().lease_state(), LeaseState::READ);
    // Opening the file moves all its records to the writer's node.
    let open = writer.share.create(CreateRequest::new("file").with_lease(Lease::request(LeaseState::READ)));
    let open = open.await.unwrap();

    cluster.drop_packets(0, 1, true);

    let outage = Duration::from_secs(if dies { 1 } else { 8 });
    let _ = tokio::join!(timeout(outage, open.write(0, b"new")), wait::let_pass("the outage", outage));
    match dies {
        true => cluster.kill(0).unwrap(),
        false => cluster.drop_packets(0, 1, false),
    }
    let has_changed = || fs::read(cluster.site().share_dir().join("file")).unwrap() == b"new";
    // If the writer's node is alive, the write may still complete. So we first wait for the lease break, and
    // then check again whether the file has changed.
    (has_changed() || !dies)
        && breaks.next(Duration::from_secs(15)).await.is_none()
        && has_changed()
        && reader.session.echo().await.is_ok()
}

#[test(EverySamba, Long)]
async fn no_file_is_changed_by_a_write_whose_break_dies_with_its_node() {
    assert!(!keeps_its_lease(all_active(), true).await);
}

#[test(Samba, Ctdb, Long)]
async fn a_break_outlives_a_failed_link_and_ctdbd_loses_it_only_at_a_death() {
    assert!(!keeps_its_lease(all_active(), false).await);
    assert!(!keeps_its_lease(all_active().unprotected(), false).await);
    assert!(keeps_its_lease(all_active().unprotected(), true).await);
}

/// A preload library that pauses a process just after the process has read a file's byte-range locks. The
/// pause lasts as long as the file `paused` exists.
const PAUSE: &str = r#"
#define _GNU_SOURCE
#include <dlfcn.h>
#include <stdio.h>
#include <string.h>
#include <unistd.h>
struct data { void *bytes; size_t len; };
int dbwrap_parse_record(void *db, struct data key, void *parser, void *state) {
    int status = ((typeof(dbwrap_parse_record) *)dlsym(RTLD_NEXT, "dbwrap_parse_record"))(db, key, parser, state);
    char *(*name)(void *) = dlsym(RTLD_DEFAULT, "dbwrap_name");
    if (strstr(name(db), "brlock") && rename("pause", "paused") == 0)
        while (access("paused", F_OK) == 0) usleep(1000);
    return status;
}"#;

#[test(EverySamba, Ctdb, Long)]
async fn a_process_that_is_paused_before_it_fills_its_cache_respects_a_new_lock() {
    let preload = Preload::compile(PAUSE).unwrap();
    // The kernel's lock would refuse the write whatever the cache says.
    let options = all_active().with_share_option("posix locking", "no");
    for options in options.with_preload(&preload).plain_and_protected() {
        let cluster = Cluster::start(options).await.unwrap();
        let open = async |node| {
            ConnectedClient::connect(&cluster, node).await.share.create(CreateRequest::new("file")).await
        };
        let paused = open(0).await.unwrap();
        let locking = open(1).await.unwrap();
        let dir = cluster.site().share_dir();
        locking.write(0, b"data").await.unwrap();
        locking.lock(&[LockElement::exclusive(9, 1)]).await.unwrap();
        fs::write(dir.join("pause"), "").unwrap();
        let lock = async {
            wait::until!(dir.join("paused").exists(), "the pause");
            locking.lock(&[LockElement::exclusive(0, 1)]).await.unwrap();
            wait::let_pass("any timer that could hide the race", Duration::from_secs(2)).await;
            fs::remove_file(dir.join("paused")).unwrap();
        };
        tokio::join!(paused.read(1, 1), lock).0.unwrap();

        assert_eq!(paused.write(0, b"x").await.is_err(), cluster.has_holdfast());
    }
}
