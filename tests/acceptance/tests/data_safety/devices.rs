//! Handles do not depend on what the mount table says about the devices of a share.

use std::{
    os::unix::fs::{MetadataExt, symlink},
    process::Command,
};

use harness::{storage::private_mounts, volume::Volume};

use crate::data_safety::scene::{Mode, Scene, assert_none};
use crate::prelude::*;

fn run(program: &str, arguments: &[&str], paths: &[&Path]) {
    let output = Command::new(program).args(arguments).args(paths).output().unwrap();
    assert!(output.status.success(), "{program}: {}", String::from_utf8_lossy(&output.stderr));
}

/// Each user has a directory with a device number of its own, and the users reconnect one after the other.
#[test(Samba, Btrfs)]
async fn files_on_other_devices_than_the_root_of_their_share_keep_their_handles() {
    const SUBVOLUMES: [&str; 3] = ["alice", "bob", "bob/nested"];
    let btrfs = FileSystem::Btrfs;
    for (mode, is_drained) in [(Mode::Plain, false), (Mode::Strict, false), (Mode::Strict, true)] {
        let mut options = pair();
        options.smbd.global_options.push(("smb1 unix extensions".to_owned(), "no".to_owned()));
        let options = options.with_volume(SHARE, btrfs).with_share_option("wide links", "yes");
        let mut scene = Scene::start_with(mode, options).await;
        for dir in SUBVOLUMES {
            run("btrfs", &["subvolume", "create"], &[&scene.path(dir)]);
            set_mode(&scene.path(dir), 0o777);
        }
        let _mounted = Volume::mount(btrfs, &scene.path("mounted")).unwrap();
        let outside = Volume::mount(btrfs, &scene.cluster.site().dir().join("outside")).unwrap();
        symlink(outside.dir(), scene.path("linked")).unwrap();
        let mut clients = Vec::new();
        let mut opens = Vec::new();
        for dir in SUBVOLUMES.into_iter().chain(["mounted", "linked"]) {
            assert_ne!(scene.path(dir).metadata().unwrap().dev(), scene.path("").metadata().unwrap().dev());
            let client = scene.client().await;
            opens.push(client.open(&format!("{dir}/file").replace('/', r"\")).await);
            clients.push(client);
        }

        if is_drained {
            scene.cluster.drain(0).await.unwrap();
            for client in &clients {
                client.tree.session().ended().await;
            }
            scene.node = 1;
        } else {
            scene.fail(&clients).await;
        }

        let mut lost = Vec::new();
        for (client, open) in clients.iter_mut().zip(&opens) {
            *client = scene.again(client).await;
            lost.extend(client.reclaim(open).await.err().map(|status| format!("{}: {status}", open.path())));
        }
        assert_none(&format!("{mode:?}, drained: {is_drained}: lost"), &lost);
    }
}

#[test(Samba, Mounts)]
async fn a_thousand_bind_mounts_of_a_share_delay_no_tree_connect() {
    const ENTER_TIMEOUT: Duration = Duration::from_secs(2);
    private_mounts().unwrap();
    for mode in [Mode::Plain, Mode::Strict] {
        let mut scene = Scene::start(mode).await;
        let mounts = scene.cluster.site().dir().join("mounts");
        fs::create_dir(&mounts).unwrap();
        run("mount", &["-t", "tmpfs", "tmpfs"], &[&mounts]);
        let _mounts = Mounted::over(mounts.clone());
        run("mount", &["--mkdir", "--bind"], &[&scene.path(""), &mounts.join("share")]);
        // Each round doubles the number of mounts.
        for round in 0..10 {
            run("mount", &["--mkdir", "--rbind"], &[&mounts, &mounts.join(round.to_string())]);
        }

        let started = Instant::now();
        let client = scene.client().await;
        assert!(started.elapsed() < ENTER_TIMEOUT, "{mode:?}: {:?}", started.elapsed());
        let open = client.open("file").await;
        scene.fail([&client]).await;
        scene.again(&client).await.reclaim(&open).await.unwrap();
    }
}
