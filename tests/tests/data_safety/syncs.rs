//! When `smbd` syncs, and what happens if a sync fails.

use std::fs;

use harness::{
    cluster::ClusterOptions,
    samba::{SHARE, samba_or_skip},
    volume::FileSystem,
};

use crate::scene::{Mode, NEW, OLD, Scene, reading, set_mode};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_sync_that_fails_is_an_error_for_the_client() {
    let (Some(tools), Some(ext4)) = (samba_or_skip(), FileSystem::Ext4.or_skip()) else { return };
    // A file system gives up after its first error, so each request has its own.
    let requests = ["write", "extend", "rename"];
    for mode in [Mode::Plain, Mode::Strict] {
        let with_volumes = |options| {
            requests.iter().fold(options, |options: ClusterOptions, share| options.with_volume(share, ext4))
        };
        let scene = Scene::start_with(mode, &tools, with_volumes).await;
        for request in requests {
            let client = scene.client_of(request).await;
            client.write("file", OLD).await;
            let open = client.open("file").await;
            scene.cluster.volume(request).sync().unwrap();
            scene.cluster.volume(request).fail_device().unwrap();
            let answer = match request {
                "write" => open.write(0, NEW).await.map(drop),
                "extend" => open.set_end_of_file(1 << 20).await,
                _ => open.rename("renamed", false).await,
            };
            match answer {
                Ok(()) => assert_eq!(mode, Mode::Plain, "{request} is acknowledged"),
                Err(error) => assert!(mode == Mode::Strict && error.status().is_some(), "{mode:?}: {error}"),
            }
            client.tree.session().echo().await.unwrap();
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_open_that_only_reads_causes_no_sync() {
    let (Some(tools), Some(ext4)) = (samba_or_skip(), FileSystem::Ext4.or_skip()) else { return };
    for mode in [Mode::Plain, Mode::Strict, Mode::Relaxed] {
        let scene = Scene::start_with(mode, &tools, |options| options.with_volume(SHARE, ext4)).await;
        let (client, volume) = (scene.client().await, scene.cluster.volume(SHARE));
        fs::write(scene.path("file"), OLD).unwrap();
        set_mode(&scene.path("file"), 0o666);
        volume.sync().unwrap();
        let before = volume.flushes().unwrap();

        for may_write in [false, true] {
            let open =
                if may_write { client.open("file").await } else { client.durable(reading("file")).await };
            assert_eq!(open.read(0, 100).await.unwrap(), OLD);
            open.close().await.unwrap();
            assert_eq!(volume.flushes().unwrap(), before, "{mode:?}, may write: {may_write}");
        }

        client.open("file").await.flush().await.unwrap();
        assert!(
            volume.flushes().unwrap() > before,
            "{mode:?}: the count does not show a sync of a clean file"
        );
    }
}
