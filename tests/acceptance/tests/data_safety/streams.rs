//! Changes that VFS modules keep in other files and directories are synced too.

use std::pin::pin;

use futures::future::maybe_done;

use crate::data_safety::held_responses::{SILENCE, SLOW, controlled_syncs};
use crate::data_safety::scene::{Mode, NEW, OLD, Scene, assert_none};
use crate::prelude::*;

#[test(EverySamba, VfsModules, Ext4, Long)]
async fn a_resource_fork_survives_a_power_cut_with_io_uring() {
    const FORK: &str = "document:AFP_Resource";
    for mode in [Mode::Plain, Mode::Strict, Mode::Relaxed] {
        let options = pair().with_volume(SHARE, FileSystem::Ext4);
        let options = options.with_share_option("vfs objects", "fruit streams_xattr io_uring");
        let mut scene = Scene::start_with(mode, options).await;
        let client = scene.client().await;
        client.write("document", OLD).await;
        scene.cluster.volume(SHARE).sync().unwrap();
        let document = client.open("document").await;
        client.write(FORK, NEW).await;
        scene.come_to_rest().await;

        scene.cut_power([&client]).await;

        let client = scene.again(&client).await;
        let is_kept = fs::read(scene.path("._document")).is_ok_and(|fork| fork.ends_with(NEW));
        assert_eq!(is_kept, mode != Mode::Plain, "{mode:?}");
        if mode != Mode::Plain {
            client.reclaim(&document).await.unwrap();
        }
    }
}

/// Whether `request` gets no response while the syncs of `directory` are held.
async fn waits_for<T>(directory: &Path, request: impl Future<Output = T>) -> bool {
    let hold = directory.with_added_extension("hold");
    fs::write(&hold, "").unwrap();
    let mut request = pin!(maybe_done(request));
    let waits = timeout(SILENCE, &mut request).await.is_err();
    fs::remove_file(hold).unwrap();
    request.await;
    waits
}

#[test(EverySamba, VfsModules, Long)]
async fn each_change_of_the_directories_of_streams_depot_waits_for_their_sync() {
    let syncs = controlled_syncs(SLOW);
    for mode in [Mode::Plain, Mode::Strict] {
        let options = pair().with_preload(&syncs).with_share_option("vfs objects", "streams_depot");
        let scene = Scene::start_with(mode, options).await;
        let client = scene.client().await;
        client.write("file", OLD).await;
        let mut wrong = Vec::new();
        let mut check =
            |what: &str, waits| wrong.extend((waits == (mode == Mode::Plain)).then(|| what.to_owned()));

        let mut directory = scene.path(".streams");
        check("the first stream", waits_for(&directory, client.write("file:first", NEW)).await);
        for _ in 0..3 {
            let entries = fs::read_dir(&directory).unwrap().map(|entry| entry.unwrap().path());
            directory = entries.last().expect("each level has one directory");
        }
        check("another stream", waits_for(&directory, client.write("file:second", NEW)).await);
        let stream = client.tree.create(CreateRequest::new("file:second")).await.unwrap();
        check(
            "a rename",
            waits_for(&directory, async { stream.rename(":third", false).await.unwrap() }).await,
        );
        stream.set_delete_pending(true).await.unwrap();
        check("a deletion", waits_for(&directory, async { stream.close().await.unwrap() }).await);
        let overwrite =
            CreateRequest { disposition: CreateDisposition::OverwriteIf, ..CreateRequest::new("file") };
        check(
            "an overwrite",
            waits_for(&directory, async { client.tree.create(overwrite).await.unwrap() }).await,
        );

        assert_eq!(fs::read_dir(&directory).unwrap().count(), 0);
        assert_none(&format!("{mode:?}"), &wrong);
    }
}

#[test(Samba, Long)]
async fn a_rename_through_another_share_waits_for_the_syncs_of_both_directories() {
    let syncs = controlled_syncs(SLOW);
    for mode in [Mode::Plain, Mode::Strict] {
        let mut options = pair().with_preload(&syncs);
        options.smbd.more_shares.push("view".to_owned());
        let scene = Scene::start_with(mode, options).await;
        let [old, new] = ["old", "new"].map(|name| make_dir(&scene.path(name)));
        let client = scene.client().await;
        let view = client.tree.session().tree_connect(&scene.smbd().share_called("view")).await.unwrap();
        for (name, directory) in [("first", &old), ("second", &new)] {
            let _open = client.tree.create(CreateRequest::new(format!(r"old\{name}"))).await.unwrap();
            let other = view.create(CreateRequest::new(format!(r"old\{name}"))).await.unwrap();
            let rename = async { other.rename(&format!(r"new\{name}"), false).await.unwrap() };
            assert_eq!(waits_for(directory, rename).await, mode != Mode::Plain, "{mode:?}, {name}");
        }
    }
}
