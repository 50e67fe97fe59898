//! A client must not get its lease back if somebody else has changed the file, however the change was made.

use std::{
    fs::File,
    os::unix::fs::{FileExt, symlink},
};

use std::process::Command;

use crate::data_safety::scene::{Mode, NEW, OLD, Scene, Visitor, assert_none, close_reason, sharing};
use crate::prelude::*;

/// Opens two files: one that the client only reads, and one that it writes.
async fn read_and_written(client: &Visitor, prefix: &str) -> [Opened; 2] {
    let [read, written] = ["read", "written"].map(|suffix| format!("{prefix}, {suffix}"));
    client.write(&read, OLD).await;
    let read = client.open(&read).await;
    let written = client.open(&written).await;
    assert_eq!(read.read(0, 100).await.unwrap(), OLD);
    written.write(0, OLD).await.unwrap();
    [read, written]
}

async fn assert_all_refused(scene: &Scene, client: &Visitor, opens: &[Opened]) {
    let mut wrong = Vec::new();
    for open in opens {
        match client.reclaim(open).await {
            Err(NtStatus::OBJECT_NAME_NOT_FOUND) => {}
            other => wrong.push(format!("{}: {:?}", open.path(), other.map(|open| open.lease_state()))),
        }
    }
    assert_none(
        &format!("{:?}, {:?}: not refused", scene.mode, scene.cluster.site().tools().release()),
        &wrong,
    );
}

/// Each file has a hard link in another share. After the first client's node has died, a second client writes
/// to the files through those links. It connects to a third node, which does not serve the first client's
/// share.
#[test(Samba, Long)]
async fn a_write_through_a_hard_link_in_another_share_costs_the_handle() {
    for mode in [Mode::Plain, Mode::Strict] {
        let mut options = separate();
        options.smbd.shares_apart.push("other".to_owned());
        let mut scene = Scene::start_with(mode, options).await;
        let client = scene.client().await;
        for path in ["read", "written"] {
            client.write(path, OLD).await;
            fs::hard_link(scene.path(path), scene.cluster.site().dir_of("other").join(path)).unwrap();
        }
        let opens = [client.open("read").await, client.open("written").await];
        opens[1].write(0, OLD).await.unwrap();
        let untouched = client.open("untouched").await;

        scene.fail([&client]).await;
        let survivor = std::mem::replace(&mut scene.node, scene.cluster.len() - 1);
        let other = scene.client_of("other").await;
        for open in &opens {
            other.write(open.path(), NEW).await;
        }
        // While this client stays, the two shares belong to its node.
        other.tree.disconnect().await.unwrap();

        scene.node = survivor;
        let client = scene.again(&client).await;
        assert_all_refused(&scene, &client, &opens).await;
        client.reclaim(&untouched).await.unwrap();
    }
}

#[test(Samba, Long)]
async fn a_write_through_an_unprotected_share_costs_the_handle() {
    for mode in [Mode::Plain, Mode::Strict] {
        let mut options = pair();
        options.smbd.global_options.push(("smb1 unix extensions".to_owned(), "no".to_owned()));
        let options =
            ClusterOptions { unprotected_shares: vec!["above".to_owned(), "wide".to_owned()], ..options };
        let mut scene = Scene::start_with(mode, options).await;
        let site = scene.cluster.site();
        symlink(site.share_dir(), site.dir_of("wide").join(SHARE)).unwrap();
        let lines = format!("[above]\npath = {}\n[wide]\nwide links = yes\n", site.dir().display());
        scene.cluster.file_servers().for_each(|node| scene.cluster.smbd(node).configure(&lines).unwrap());
        if mode != Mode::Plain {
            let warning = format!("the unprotected share [above] may have files in common with [{SHARE}]");
            scene.cluster.wait_for_warning(0, &warning).await.unwrap();
            let checked = scene.cluster.samba_check(0).unwrap().to_string();
            assert!(checked.contains(&warning), "{checked}");
        }
        let client = scene.client().await;
        let opens = [read_and_written(&client, "above").await, read_and_written(&client, "wide").await];
        let untouched = client.open("untouched").await;

        scene.fail([&client]).await;
        for (share, opens) in ["above", "wide"].into_iter().zip(&opens) {
            let other = scene.client_of(share).await;
            for open in opens {
                other.write(&format!(r"{SHARE}\{}", open.path()), NEW).await;
                assert_eq!(fs::read(scene.path(open.path())).unwrap(), NEW);
            }
        }

        let client = scene.again(&client).await;
        assert_all_refused(&scene, &client, opens.as_flattened()).await;
        client.reclaim(&untouched).await.unwrap();
    }
}

/// This test needs a newer Samba. Older versions refuse a reclaim while the file has two opens.
#[test(SambaVersion("4.22"))]
async fn a_change_by_a_client_that_was_back_first_costs_the_other_one_its_handle() {
    for mode in [Mode::Plain, Mode::Strict] {
        let mut scene = Scene::start(mode).await;
        let early = scene.client().await;
        let late = scene.client().await;
        let mut of_early = Vec::new();
        let mut of_late = Vec::new();
        for path in ["copied", "zeroed", "written", "truncated", "untouched"] {
            early.write(path, OLD).await;
            of_early.push(early.durable(sharing(path)).await);
            of_late.push(late.durable(sharing(path)).await);
        }

        scene.fail([&early, &late]).await;
        let early = scene.again(&early).await;
        for open in of_early {
            let open = early.reclaim(&open).await.unwrap();
            match open.path() {
                "copied" => open.copy_chunk(&open, 4, 0, 3).await.unwrap(),
                "zeroed" => open.set_zero_data(0, 3).await.unwrap(),
                "written" => open.write(0, NEW).await.map(drop).unwrap(),
                "truncated" => open.set_end_of_file(3).await.unwrap(),
                _ => {}
            }
        }

        let late = scene.again(&late).await;
        late.reclaim(&of_late.pop().unwrap()).await.unwrap();
        assert_all_refused(&scene, &late, &of_late).await;
    }
}

#[test(EverySamba, Long)]
async fn a_change_that_samba_refuses_costs_no_handle() {
    for mode in [Mode::Plain, Mode::Strict] {
        let mut scene = Scene::start(mode).await;
        let owner = scene.client().await;
        let other = scene.client().await;
        owner.write("file", OLD).await;
        other.write("source", NEW).await;
        let open = owner.open("file").await;
        let source = other.open("source").await;
        // Ask only for the attributes, so that the open does not break the lease.
        let request =
            CreateRequest { desired_access: AccessMask::READ_ATTRIBUTES, ..CreateRequest::new("file") };
        let target = other.tree.create(request).await.unwrap();
        let changes = [
            target.copy_chunk(&source, 0, 0, 3).await,
            target.set_zero_data(0, 3).await,
            target.write(0, NEW).await.map(drop),
        ];
        assert_eq!(changes.map(|change| change.unwrap_err().status()), [Some(NtStatus::ACCESS_DENIED); 3]);
        target.close().await.unwrap();

        scene.fail([&owner]).await;
        scene.again(&owner).await.reclaim(&open).await.unwrap();
    }
}

fn overwrite(file: &Path) {
    File::options().write(true).open(file).unwrap().write_all_at(NEW, 0).unwrap();
}

/// Overwrites a file and restores its write time, as `rsync --inplace --times` does.
fn overwrite_and_set_time_back(file: &Path) {
    let before = file.metadata().unwrap().modified().unwrap();
    overwrite(file);
    File::open(file).unwrap().set_modified(before).unwrap();
}

fn append(file: &Path) {
    fs::write(file, [OLD, NEW].concat()).unwrap();
}

fn truncate(file: &Path) {
    fs::write(file, "").unwrap();
}

#[test(EverySamba, Ci)]
async fn a_change_by_a_program_on_the_server_costs_the_handle() {
    let changes = [
        ("overwritten", overwrite as fn(&Path)),
        ("time set back", overwrite_and_set_time_back),
        ("appended", append),
        ("truncated", truncate),
    ];
    for mode in [Mode::Plain, Mode::Strict] {
        let mut scene = Scene::start(mode).await;
        let client = scene.client().await;
        let mut opens = Vec::new();
        for (name, _) in changes {
            opens.push(read_and_written(&client, name).await);
        }
        let untouched = read_and_written(&client, "untouched").await;
        scene.come_to_rest().await;

        scene.fail([&client]).await;
        let client = scene.again(&client).await;
        for ((_, change), opens) in changes.iter().zip(&opens) {
            opens.iter().for_each(|open| change(&scene.path(open.path())));
        }

        assert_all_refused(&scene, &client, opens.as_flattened()).await;
        for open in untouched {
            client.reclaim(&open).await.unwrap();
        }
    }
}

/// Plain Samba notes the state of a file when it loses the client, so nothing that has happened before costs
/// a handle. A node that dies cannot do that, so it must have reported the file by then.
#[test(Samba, Ci)]
async fn what_happens_to_a_file_while_its_owner_lives_costs_no_handle() {
    let touches =
        ["chown --reference=\"$0\"", "chmod a+rw", "touch", "touch -m -d yesterday", "truncate -s +1"];
    for (mode, node_dies) in [(Mode::Plain, false), (Mode::Strict, false), (Mode::Relaxed, true)] {
        let mut scene = Scene::start(mode).await;
        let client = scene.client().await;
        let mut opens = Vec::new();
        for number in 0..touches.len() {
            opens.push(read_and_written(&client, &number.to_string()).await);
        }
        scene.come_to_rest().await;

        for (touch, open) in
            touches.iter().zip(&opens).flat_map(|(touch, opens)| opens.iter().map(move |it| (touch, it)))
        {
            let script = format!(r#"{touch} "$0""#);
            assert!(
                Command::new("sh")
                    .args(["-c", &script])
                    .arg(scene.path(open.path()))
                    .status()
                    .unwrap()
                    .success()
            );
        }
        if node_dies {
            scene.wait_for_reports().await;
            scene.fail([&client]).await;
        } else {
            scene.smbd().lose_client(client.tree.session()).await.unwrap();
        }

        let client = scene.again(&client).await;
        for open in opens.as_flattened() {
            client.reclaim(open).await.unwrap_or_else(|status| panic!("{mode:?}, {}: {status}", open.path()));
        }
    }
}

/// The test rolls the storage back to an older snapshot before the surviving node uses it. Each file still
/// has the same inode and size in that snapshot.
#[test(Samba, Ext4)]
async fn a_file_that_has_gone_back_to_an_older_state_costs_the_handle() {
    for mode in [Mode::Plain, Mode::Strict] {
        let mut scene = Scene::on_volume(mode, FileSystem::Ext4).await;
        let client = scene.client().await;
        for path in ["changed before its open", "untouched"] {
            client.write(path, OLD).await;
        }
        let snapshot = scene.cluster.volume(SHARE).snapshot().unwrap();
        client.write("changed before its open", NEW).await;
        let changed = client.open("changed before its open").await;
        let untouched = client.open("untouched").await;
        scene.come_to_rest().await;

        scene.fail([&client]).await;
        scene.cluster.volume(SHARE).roll_back(&snapshot).unwrap();

        let client = scene.again(&client).await;
        assert_eq!(fs::read(scene.path(changed.path())).unwrap(), OLD);
        assert_all_refused(&scene, &client, std::slice::from_ref(&changed)).await;
        client.reclaim(&untouched).await.unwrap();
        if mode != Mode::Plain {
            assert_eq!(close_reason(&scene.finished_failover().await, &changed), "file-rolled-back");
        }
    }
}

/// Runs two failovers in a row, with writes before each. The first power cut comes after Samba 4.17 has
/// updated the write time, which it does two seconds after an open's first write.
#[test(Samba, Xfs)]
async fn access_times_block_counts_and_the_clients_own_writes_cost_no_handle() {
    let mut scene = Scene::on_volume(Mode::Strict, FileSystem::Xfs).await;
    let mut client = scene.client().await;
    let request = CreateRequest::durable_v2_with_lease("same lease");
    let same_lease = CreateRequest::new("same lease").with_lease(request.lease.unwrap());
    let mut opens =
        vec![client.open("growing").await, client.open("idle").await, client.durable(request).await];
    for (round, pause) in [(0, Duration::from_millis(2500)), (1, Duration::ZERO)] {
        // Grow the file. XFS reserves blocks beyond the end of a growing file and frees them later, so the
        // block count can change before the reclaim.
        opens[0].write_pipelined(round << 20, &vec![1; 1 << 20], 64 << 10, 1).await.unwrap();
        let beside = client.tree.create(same_lease.clone()).await.unwrap();
        beside.write(0, NEW).await.unwrap();
        beside.flush().await.unwrap();
        beside.close().await.unwrap();
        wait::let_pass("Samba's delay of the write time", pause).await;

        scene.cut_power([&client]).await;

        client = scene.again(&client).await;
        for open in &mut opens {
            // Read the file as a backup program would, which updates its access time.
            fs::read(scene.path(open.path())).unwrap();
            let reclaimed = client.reclaim(open).await;
            *open = reclaimed.unwrap_or_else(|status| panic!("{}, round {round}: {status}", open.path()));
        }
        scene.repair().await;
    }
}

/// The control: plain Samba refuses a reclaim even if only the access time has changed.
#[test(Samba, Xfs)]
async fn without_holdfast_a_new_access_time_costs_the_handle() {
    let mut scene = Scene::on_volume(Mode::Plain, FileSystem::Xfs).await;
    let client = scene.client().await;
    client.write("file", OLD).await;
    let open = client.open("file").await;
    scene.fail([&client]).await;
    fs::read(scene.path("file")).unwrap();
    assert_all_refused(&scene, &scene.again(&client).await, &[open]).await;
}

/// A library that pauses a reclaim just after the file's metadata has been checked. The pause lasts as long
/// as the file `paused` exists.
const PAUSE_AFTER_COMPARISON: &str = r#"
#define _GNU_SOURCE
#include <dlfcn.h>
#include <stdio.h>
#include <unistd.h>
int ndr_pull_struct_blob_all(void *blob, void *parent, void *value, void *decode) {
    int result = ((typeof(ndr_pull_struct_blob_all) *)dlsym(RTLD_NEXT, "ndr_pull_struct_blob_all"))(blob, parent, value, decode);
    if (decode == dlsym(RTLD_DEFAULT, "ndr_pull_vfs_default_durable_cookie") && rename("pause", "paused") == 0)
        while (access("paused", F_OK) == 0) usleep(1000);
    return result;
}"#;

/// An open counts as disconnected until its reclaim is granted. If another client writes to the file during
/// the reclaim, the lease break therefore reaches no client. The control runs the same steps without the
/// write.
#[test(EverySamba, Long)]
async fn a_write_between_the_claim_and_the_grant_ends_the_reclaim() {
    let preload = Preload::compile(PAUSE_AFTER_COMPARISON).unwrap();
    for (options, node_of_writer) in [(pair(), 0), (all_active(), 1)] {
        let cluster = Cluster::start(options.with_preload(&preload)).await.unwrap();
        let dir = cluster.site().share_dir();
        for (name, writes) in [("unchanged", false), ("changed", true)] {
            let writer = ConnectedClient::connect(&cluster, node_of_writer).await;
            let theirs =
                writer.share.create(CreateRequest::new(name).with_lease(Lease::request(LeaseState::READ)));
            let theirs = theirs.await.unwrap();
            let mut reader = ConnectedClient::connect(&cluster, 0).await;
            let cached = reader.open(name).await;
            cluster.smbd(0).kill_child(reader.session.client_address()).await.unwrap();
            reader.reconnect(&cluster, 0).await;
            fs::write(dir.join("pause"), "").unwrap();
            let meanwhile = async {
                wait::until!(dir.join("paused").exists(), "the pause");
                if writes {
                    theirs.write(0, b"new").await.unwrap();
                }
                theirs.close().await.unwrap();
                fs::remove_file(dir.join("paused")).unwrap();
            };

            let (reclaimed, ()) = tokio::join!(reader.share.create(cached.reconnect_request()), meanwhile);

            assert_eq!(
                reclaimed.is_ok(),
                fs::read(dir.join(name)).unwrap().is_empty(),
                "{name}: {reclaimed:?}"
            );
            if writes {
                reader.reconnect(&cluster, 0).await;
                assert_no_reclaim(&reader.share, &cached).await;
                reader.open(name).await;
            }
        }
    }
}
