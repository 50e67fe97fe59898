//! When `smbd` syncs, and what happens if a sync fails.

use std::os::unix::fs::MetadataExt;

use crate::data_safety::scene::{LONG_AGO, Mode, NEW, OLD, Scene, Visitor, reading};
use crate::prelude::*;

#[test(Samba, Ext4, Long)]
async fn a_sync_that_fails_is_never_answered_with_success() {
    // A file system becomes unusable after its first I/O error, so each request gets its own file system.
    let requests = ["write", "extend", "rename"];
    for mode in [Mode::Plain, Mode::Strict] {
        let options =
            requests.iter().fold(pair(), |options, share| options.with_volume(share, FileSystem::Ext4));
        let scene = Scene::start_with(mode, options).await;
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
            if mode == Mode::Plain {
                answer.expect(request);
                continue;
            }
            // An error would tell the client that the size or the name is unchanged, so only a WRITE gets
            // one.
            match answer.unwrap_err() {
                SmbError::Refused { .. } if request == "write" => client.tree.session().echo().await.unwrap(),
                SmbError::Disconnected { .. } if request != "write" => {}
                other => panic!("{request}: {other}"),
            }
            scene.cluster.catch_up(0).await.unwrap();
            let opens = scene.cluster.opens(0).await.unwrap();
            let mut known = opens.iter().filter(|known| known.description.share.as_str() == request);
            assert!(known.all(|known| known.description.is_dirty()), "{request}");
        }
    }
}

#[test(Samba, Ext4)]
async fn an_open_that_only_reads_causes_no_sync() {
    for mode in [Mode::Plain, Mode::Strict, Mode::Relaxed] {
        let scene = Scene::on_volume(mode, FileSystem::Ext4).await;
        let client = scene.client().await;
        let volume = scene.cluster.volume(SHARE);
        make_file(&scene.path("file"), OLD);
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

/// Builds a preload library that delays each sync of a file in `smbd`. Syncs of Samba's databases are not
/// delayed.
fn slow_syncs(delay: Duration) -> Preload {
    let source = format!(
        "#define _GNU_SOURCE
        #include <sys/syscall.h>
        #include <unistd.h>
        int fsync(int fd) {{ if (gettid() != getpid()) usleep({}); return syscall(SYS_fsync, fd); }}",
        delay.as_micros()
    );
    Preload::compile(&source).unwrap()
}

/// The test checks a log of the sync calls. A power cut could not reveal a missing directory sync, because
/// ext4 and XFS commit a file's directory together with the file.
#[test(Samba, Long)]
async fn each_request_syncs_its_file_and_the_directories_that_it_has_changed() {
    const WRITES: usize = 32;
    const CONCURRENT_SYNCS: usize = 8;
    // This library blocks each sync of a file `NAME` for as long as the file `NAME.hold` exists. It does not
    // log the syncs for which no client waits, because they depend on timing.
    let logging = Preload::compile(
        r#"#include <stdio.h>
        #include <string.h>
        #include <sys/prctl.h>
        #include <sys/syscall.h>
        #include <unistd.h>
        int fsync(int fd) {
            char link[32], path[4096] = "", thread[16] = "";
            sprintf(link, "/proc/self/fd/%d", fd);
            prctl(PR_GET_NAME, thread);
            int is_awaited = strcmp(thread, "background-sync") != 0;
            if (readlink(link, path, sizeof path - 8) > 0 && is_awaited) dprintf(2, "fsync %s\n", path);
            strcat(path, ".hold");
            while (access(path, F_OK) == 0) usleep(1000);
            if (syscall(SYS_gettid) != getpid()) usleep(200000);
            return syscall(SYS_fsync, fd);
        }"#,
    )
    .unwrap();
    // Before 4.23, Samba updates the write time 2 s after a write. On a busy machine, that update would cause
    // an extra sync in the middle of the test. Postpone the update by setting a long delay (in µs).
    let options = pair().with_preload(&logging).with_share_option("smbd:writetimeupdatedelay", "600000000");
    let scene = Scene::start_with(Mode::Strict, options).await;
    for directory in ["from", "to"] {
        make_dir(&scene.path(directory));
    }
    let log = scene.cluster.smbd(0).config_file().with_file_name("log");
    let syncs = || {
        let log = fs::read_to_string(&log).unwrap();
        let of = |name| log.lines().filter(|line| line.starts_with("fsync ") && line.ends_with(name)).count();
        ["/file", "/from", "/to"].map(of)
    };

    let client = scene.client().await;
    let open = client.open(r"from\file").await;
    assert_eq!(syncs(), [1, 1, 0], "CREATE");
    open.rename(r"to\file", false).await.unwrap();
    assert_eq!(syncs(), [2, 2, 1], "rename");

    // Stagger the first `CONCURRENT_SYNCS` writes: send each one only after the sync of the previous write
    // has begun. If all were sent at once, Samba's thread pool would decide how many of their syncs overlap.
    let hold = scene.path("to/file.hold");
    fs::write(&hold, "").unwrap();
    let syncs_of_writes = || syncs()[0] - 2;
    let write = async |number: usize| {
        wait::until!(syncs_of_writes() >= number.min(CONCURRENT_SYNCS), "the syncs before write {number}");
        open.write(number as u64 * 4096, &[1; 4096]).await.unwrap();
    };
    let release = async {
        wait::until!(fs::read(scene.path("to/file")).unwrap() == [1; WRITES * 4096], "all writes");
        assert_eq!(syncs_of_writes(), CONCURRENT_SYNCS);
        fs::remove_file(&hold).unwrap();
    };
    tokio::join!(futures::future::join_all((0..WRITES).map(write)), release);
    assert!((CONCURRENT_SYNCS + 1..=WRITES / 2).contains(&syncs_of_writes()), "the other writes share syncs");
    let [of_file, ..] = syncs();
    open.flush().await.unwrap();
    assert_eq!(syncs(), [of_file, 2, 1], "FLUSH");
    open.set_end_of_file(4096).await.unwrap();
    assert_eq!(syncs(), [of_file + 1, 2, 1], "truncation");
    open.set_end_of_file(1 << 20).await.unwrap();
    assert_eq!(syncs(), [of_file + 2, 2, 1], "extension");
    open.set_last_write_time(LONG_AGO).await.unwrap();
    assert_eq!(syncs(), [of_file + 3, 2, 1], "times");
    open.close().await.unwrap();
    assert_eq!(syncs(), [of_file + 3, 2, 1], "CLOSE");

    // Samba sets the write time when it closes a written file. Nobody has to wait for that change.
    client.write(r"to\file", NEW).await;
    fs::write(&hold, "").unwrap();
    client.open(r"to\file").await.read(0, 1).await.expect("opening the file again needs no sync");
    fs::remove_file(&hold).unwrap();
}

/// Linux reports a failed write-back to only one sync call. That call may have been made for a different
/// write than the one whose data was lost. In this test, the sync that starts first receives the error, and
/// is the last to return.
#[test(Samba, Long)]
async fn an_error_of_one_of_concurrent_syncs_fails_all_their_writes() {
    let failing = Preload::compile(
        "#include <errno.h>
        #include <sys/syscall.h>
        #include <unistd.h>
        int fsync(int fd) {
            static _Atomic int calls;
            if (syscall(SYS_gettid) == getpid() || calls++ > 0) return syscall(SYS_fsync, fd);
            sleep(2);
            errno = EIO;
            return -1;
        }",
    )
    .unwrap();
    let scene = Scene::start_with(Mode::Strict, pair().with_preload(&failing)).await;
    make_file(&scene.path("file"), OLD);
    let open = scene.client().await.open("file").await;

    let (first, second) = tokio::join!(open.write(0, NEW), open.write(4096, NEW));

    assert!(first.is_err() && second.is_err(), "{first:?}, {second:?}");
    open.write(0, NEW).await.expect("a later write has a sync of its own");
}

/// Samba panics if a tree connect ends while one of its files has an operation in progress.
#[test(Samba, Long)]
async fn a_client_can_leave_its_share_during_a_sync_in_the_background() {
    let slow = slow_syncs(Duration::from_secs(3));
    let scene = Scene::start_with(Mode::Relaxed, pair().with_preload(&slow)).await;
    let client = scene.client().await;
    client.open("file").await.write(0, NEW).await.unwrap();
    wait::let_pass("the idle time before a background sync", Duration::from_secs(2)).await;

    client.tree.disconnect().await.unwrap();

    client.tree.session().echo().await.unwrap();
}

/// Samba's `io_uring` module needs its own test, because it completes syncs only in the main event loop.
#[test(Samba, VfsModules, Ext4)]
async fn changes_are_synced_in_a_share_with_io_uring() {
    changes_are_synced_with("streams_xattr io_uring").await;
}

#[test(Samba, VfsModules, Ext4)]
async fn changes_are_synced_in_a_share_with_aio_pthread() {
    changes_are_synced_with("streams_xattr aio_pthread\naio_pthread:aio open = yes").await;
}

/// The background sync handles a few closed files one by one, but syncs the whole file system if there are
/// many. The test covers both cases, with 2 and 80 files.
#[test(Samba, Ext4, Long)]
async fn a_relaxed_share_syncs_closed_files_in_the_background() {
    for (mode, count) in [(Mode::Plain, 2), (Mode::Relaxed, 2), (Mode::Relaxed, 80)] {
        let mut scene = Scene::on_volume(mode, FileSystem::Ext4).await;
        let names = Vec::from_iter((0..count).map(|number| format!("file{number}")));
        names.iter().for_each(|name| make_file(&scene.path(name), OLD));
        scene.cluster.volume(SHARE).sync().unwrap();
        let client = scene.client().await;
        for name in &names {
            let open = client.tree.create(CreateRequest::new(name)).await.unwrap();
            open.write(0, NEW).await.unwrap();
            open.close().await.unwrap();
        }
        wait::let_pass("the second of a relaxed share, on a busy machine", Duration::from_secs(3)).await;

        scene.cluster.kill_all().unwrap();
        scene.cluster.lose_page_cache().unwrap();

        let saved = names.iter().filter(|name| fs::read(scene.path(name)).unwrap().starts_with(NEW)).count();
        assert_eq!(saved, if mode == Mode::Plain { 0 } else { count }, "{mode:?}");
    }
}

async fn changes_are_synced_with(modules: &str) {
    let options = pair().with_volume(SHARE, FileSystem::Ext4).with_share_option("vfs objects", modules);
    let mut scene = Scene::start_with(Mode::Strict, options).await;
    let client = scene.client().await;
    let open = client.open("file").await;
    open.write(0, NEW).await.unwrap();
    client.write("file:stream", NEW).await;
    open.set_end_of_file(3).await.unwrap();

    scene.cut_power([&client]).await;

    let open = scene.again(&client).await.reclaim(&open).await.unwrap();
    assert_eq!(open.read(0, 100).await.unwrap(), NEW[..3]);
}

/// macOS writes the Finder info stream for almost every file. With these options, Samba panics if that stream
/// is synced.
#[test(Samba, VfsModules, Ci)]
async fn finder_info_can_be_written_beside_a_durable_open() {
    let finder_info = [&b"AFP\0\0\0\x01\0"[..], &[0; 8], b"TEXTabcd", &[0; 36]].concat();
    let modules = ["fruit streams_xattr", "fruit streams_depot"];
    let mut options = pair();
    for (share, modules) in modules.iter().enumerate() {
        options.smbd.shares_apart.push(format!("mac{share}"));
        options.smbd.more_lines +=
            &format!("[mac{share}]\nvfs objects = {modules}\nfruit:metadata = stream\n");
    }
    let scene = Scene::start_with(Mode::Strict, options).await;
    for share in 0..modules.len() {
        let client = scene.client_of(&format!("mac{share}")).await;
        let open = client.open("file").await;
        for stream in ["file:AFP_AfpInfo", "file:AFP_Resource", "file:other"] {
            client.write(stream, &finder_info).await;
        }
        open.close().await.unwrap();
    }
}

/// Builds a library that intercepts writes of [`NEW`]. The data reaches the file, but the call
/// never returns.
fn endless_write() -> Preload {
    let source = r#"
        #include <string.h>
        #include <sys/syscall.h>
        #include <unistd.h>
        ssize_t pwrite64(int fd, const void *data, size_t len, long offset) {
            int is_late = len == 12 && memcmp(data, "new contents", len) == 0;
            ssize_t written = syscall(SYS_pwrite64, fd, data, len, offset);
            if (is_late) sleep(60);
            return written;
        }
        ssize_t pwrite(int fd, const void *data, size_t len, long offset) __attribute__((alias("pwrite64")));"#;
    Preload::compile(source).unwrap()
}

/// Opens a file, and begins an [`endless_write`]. Returns when the write has reached the file.
async fn open_with_write_in_flight(scene: &Scene, client: &Visitor) -> Opened {
    client.write("file", OLD).await;
    let open = client.open("file").await;
    begin_write(scene, &open).await;
    open
}

async fn begin_write(scene: &Scene, open: &Opened) {
    let is_written = async || fs::read(scene.path(open.path())).unwrap() == NEW;
    tokio::select! {
        answer = open.write(0, NEW) => panic!("the write has ended: {answer:?}"),
        () = async { wait::until!(is_written().await, "the write") } => {}
    }
}

/// Since 4.23, Samba restores a sticky write time only after a write has completed. Without Holdfast, an
/// interrupted write would therefore leave the wrong time on the file.
#[test(EverySamba, Long)]
async fn an_interrupted_write_does_not_replace_a_sticky_write_time() {
    let endless = endless_write();
    let mut scene = Scene::start_with(Mode::Strict, separate().with_preload(&endless)).await;
    for (path, node_dies) in [("disconnected", false), ("orphaned", true)] {
        let client = scene.client().await;
        let open = client.open(path).await;
        open.set_last_write_time(LONG_AGO).await.unwrap();
        begin_write(&scene, &open).await;
        let write_time = |scene: &Scene| scene.path(path).metadata().unwrap().mtime();
        assert_ne!(write_time(&scene), i64::from(LONG_AGO), "{path}");

        if node_dies {
            scene.fail([&client]).await;
        } else {
            scene.cluster.drain(scene.node).await.unwrap();
            scene.node += 1;
        }

        let client = scene.again(&client).await;
        client.reclaim(&open).await.expect(path).close().await.unwrap();
        assert_eq!(write_time(&scene), i64::from(LONG_AGO), "{path}");
    }
}

/// When a client disconnects, Samba cancels its writes in flight, although their data may already be in the
/// file.
#[test(Samba, Ext4)]
async fn a_cancelled_write_is_synced_and_costs_no_handle() {
    let endless = endless_write();
    let options = pair().with_preload(&endless).with_volume(SHARE, FileSystem::Ext4);
    let mut scene = Scene::start_with(Mode::Strict, options).await;
    let client = scene.client().await;
    let open = open_with_write_in_flight(&scene, &client).await;
    client.tree.session().drop_connection().await;
    wait::until!(scene.ask(&["handles"])[0]["state"] != "connected", "a disconnected open");

    scene.cut_power([&client]).await;

    let open = scene.again(&client).await.reclaim(&open).await.unwrap();
    assert_eq!(open.read(0, 100).await.unwrap(), NEW);
}

/// Samba sets a sticky write time again when the client disconnects. This change is not acknowledged to any
/// client, so it must not make the open dirty.
#[test(Samba, Long)]
async fn a_clean_open_with_a_sticky_write_time_stays_clean_while_it_is_disconnected() {
    let slow = slow_syncs(Duration::from_secs(2));
    let mut scene = Scene::start_with(Mode::Relaxed, pair().with_preload(&slow)).await;
    let client = scene.client().await;
    let open = client.open("file").await;
    open.set_last_write_time(LONG_AGO).await.unwrap();
    open.write(0, NEW).await.unwrap();
    open.flush().await.unwrap();
    client.tree.session().drop_connection().await;
    let has_sticky_time = async || scene.path("file").metadata().unwrap().mtime() == i64::from(LONG_AGO);
    wait::until!(has_sticky_time().await, "the sticky write time");

    scene.fail([&client]).await;

    scene.again(&client).await.reclaim(&open).await.unwrap();
}

/// A drain normally kills a process that has not exited after a second. It must spare a process that is still
/// syncing.
#[test(Samba, Long)]
async fn a_drain_waits_for_the_slow_sync_of_a_dirty_open() {
    let slow = slow_syncs(Duration::from_secs(4));
    let mut scene = Scene::start_with(Mode::Relaxed, pair().with_preload(&slow)).await;
    let client = scene.client().await;
    let open = client.open("file").await;
    open.write(0, NEW).await.unwrap();

    scene.cluster.drain(0).await.unwrap();

    wait::until!(scene.ask(&["handles"])[0]["state"] != "connected", "a disconnected open");
    scene.node = 1;
    scene.again(&client).await.reclaim(&open).await.unwrap();
}
