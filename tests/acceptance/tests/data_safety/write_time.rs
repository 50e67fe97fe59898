//! Tests that the properties which a client has set through its handle survive a failover. One of them is the
//! write time. Once the client has set it, it is "sticky": later writes through that handle do not change it.

use std::os::unix::fs::MetadataExt;

use crate::data_safety::scene::{LONG_AGO, Mode, NEW, OLD, Scene};
use crate::prelude::*;

#[test(EverySamba, Long)]
async fn a_write_time_and_a_sparse_flag_that_the_client_has_set_survive_with_their_handles() {
    let tools = samba();
    for mode in [Mode::Plain, Mode::Strict] {
        let mut scene = Scene::start(mode).await;
        let client = scene.client().await;
        let mut opens = Vec::new();
        for (path, writes_before, writes_after) in
            [("written before", true, false), ("written after", false, true), ("both", true, true)]
        {
            let open = client.open(path).await;
            open.set_last_write_time(LONG_AGO).await.unwrap();
            if writes_before {
                open.write(0, OLD).await.unwrap();
            }
            opens.push((open, writes_after));
        }

        let sparse = client.open("sparse").await;
        sparse.set_sparse().await.unwrap();
        scene.fail([&client]).await;

        let client = scene.again(&client).await;
        let sparse = client.reclaim(&sparse).await.unwrap();
        assert!(sparse.response().attributes.contains(FileAttributes::SPARSE_FILE), "{mode:?}");
        for (open, writes_after) in opens {
            let case = format!("{mode:?}, {:?}, {}", tools.release(), open.path());
            let open = client.reclaim(&open).await.expect(&case);
            if writes_after {
                open.write(0, NEW).await.unwrap();
            }
            open.close().await.unwrap();
            assert_eq!(scene.path(open.path()).metadata().unwrap().mtime(), i64::from(LONG_AGO), "{case}");
        }
    }
}

/// Before 4.23, Samba applies a sticky write time to the file only at the CLOSE, so the CLOSE has to sync it.
#[test(Samba, Ext4)]
async fn a_power_cut_after_the_close_keeps_a_sticky_write_time() {
    for mode in [Mode::Plain, Mode::Strict] {
        let mut scene = Scene::on_volume(mode, FileSystem::Ext4).await;
        let client = scene.client().await;
        let open = client.open("file").await;
        open.set_last_write_time(LONG_AGO).await.unwrap();
        open.write(0, NEW).await.unwrap();
        open.close().await.unwrap();

        scene.cut_power([&client]).await;

        let is_kept = scene.path("file").metadata().is_ok_and(|file| file.mtime() == i64::from(LONG_AGO));
        assert_eq!(is_kept, mode == Mode::Strict, "{mode:?}");
    }
}
