//! No way of responding gets past a sync: an unknown request, a change notification, `use sendfile`, or a
//! READ in the middle of a write.

use std::pin::pin;

use futures::future::maybe_done;

use crate::data_safety::held_responses::{SILENCE, SLOW, assert_silent, controlled_syncs};
use crate::data_safety::scene::{Mode, NEW, OLD, Scene};
use crate::prelude::*;

/// Runs `request` for as long as an early response would take. Returns whether it has got one.
async fn is_answered<T>(request: impl Future<Output = T>) -> bool {
    timeout(SILENCE, request).await.is_ok()
}

/// Builds a library that gives the state of a WRITE another type name, as a vendor's Samba might.
fn renamed_writes() -> Preload {
    let source = r#"
        #define _GNU_SOURCE
        #include <dlfcn.h>
        #include <string.h>
        void *_tevent_req_create(void *parent, void *state, size_t len, const char *type, const char *at) {
            void *(*next)(void *, void *, size_t, const char *, const char *) = dlsym(RTLD_NEXT, __func__);
            if (strcmp(type, "struct smbd_smb2_write_state") == 0) type = "other";
            return next(parent, state, len, type, at);
        }
        void *_talloc_get_type_abort(void *memory, const char *type, const char *at) { return memory; }"#;
    Preload::compile(source).unwrap()
}

#[test(EverySamba, Long)]
async fn a_write_that_the_shim_does_not_recognise_waits_for_its_sync() {
    let (syncs, renamed) = (controlled_syncs(SLOW), renamed_writes());
    for (mode, aio_write_size) in [(Mode::Plain, "1"), (Mode::Strict, "1"), (Mode::Strict, "0")] {
        let options = pair().with_preload(&syncs).with_preload(&renamed);
        let scene =
            Scene::start_with(mode, options.with_share_option("aio write size", aio_write_size)).await;
        let open = scene.client().await.open("file").await;
        fs::write(scene.path("file.hold"), "").unwrap();

        let mut write = pin!(maybe_done(open.write(0, NEW)));
        assert_eq!(is_answered(&mut write).await, mode == Mode::Plain, "{mode:?}, aio: {aio_write_size}");

        fs::remove_file(scene.path("file.hold")).unwrap();
        write.as_mut().await;
        write.take_output().unwrap().unwrap();
    }
}

#[test(EverySamba, Long)]
async fn a_change_notification_waits_for_the_sync_of_the_name() {
    let syncs = controlled_syncs(SLOW);
    for mode in [Mode::Plain, Mode::Strict] {
        let scene = Scene::start_with(mode, pair().with_preload(&syncs)).await;
        make_dir(&scene.path("folder"));
        let (watcher, other) = (scene.client().await, scene.client().await);
        let request =
            CreateRequest { options: CreateOptions::DIRECTORY_FILE, ..CreateRequest::new("folder") };
        let folder = watcher.tree.create(request).await.unwrap();
        let mut notification = pin!(maybe_done(folder.name_changes()));
        assert_silent("a notification of nothing", &mut notification).await;

        fs::write(scene.path("folder.hold"), "").unwrap();
        let mut create = pin!(maybe_done(other.tree.create(CreateRequest::new(r"folder\new"))));
        is_answered(&mut create).await;
        assert_eq!(is_answered(&mut notification).await, mode == Mode::Plain, "{mode:?}");

        fs::remove_file(scene.path("folder.hold")).unwrap();
        tokio::join!(create, notification.as_mut());
        notification.take_output().unwrap().unwrap();
    }
}

/// Builds a library with which the pages of `sendfile` leave only when `gate` is gone, as on a busy network.
fn late_pages(gate: &Path) -> Preload {
    let source = r#"
        #include <sys/syscall.h>
        #include <unistd.h>
        long sendfile(int to, int from, long *offset, long len) {
            while (access(GATE, F_OK) == 0) usleep(1000);
            return syscall(SYS_sendfile, to, from, offset, len);
        }
        long sendfile64(int, int, long *, long) __attribute__((alias("sendfile")));"#;
    Preload::compile(&source.replace("GATE", &format!("{gate:?}"))).unwrap()
}

#[test(EverySamba, Long)]
async fn with_sendfile_a_read_shows_no_later_write_that_is_not_synced() {
    let dir = tempfile::tempdir().unwrap();
    set_mode(dir.path(), 0o755);
    let gate = dir.path().join("gate");
    let (syncs, pages) = (controlled_syncs(SLOW), late_pages(&gate));
    for (mode, expected) in [(Mode::Plain, NEW), (Mode::Strict, OLD)] {
        let options =
            pair().with_preload(&syncs).with_preload(&pages).with_share_option("aio read size", "0");
        let scene = Scene::start_with(mode, options.with_share_option("use sendfile", "yes")).await;
        make_file(&scene.path("file"), OLD);
        let reader = scene.client().await.tree.create(CreateRequest::new("file")).await.unwrap();
        let writer = scene.client().await.tree.create(CreateRequest::new("file")).await.unwrap();
        [&gate, &scene.path("file.hold")].into_iter().for_each(|file| fs::write(file, "").unwrap());

        let mut read = pin!(maybe_done(reader.read(0, OLD.len() as u32)));
        is_answered(&mut read).await;
        let mut write = pin!(maybe_done(writer.write(0, NEW)));
        is_answered(&mut write).await;
        wait::until!(fs::read(scene.path("file")).unwrap() == NEW, "the write");
        fs::remove_file(&gate).unwrap();

        read.as_mut().await;
        assert_eq!(read.take_output().unwrap().unwrap(), expected, "{mode:?}");
        fs::remove_file(scene.path("file.hold")).unwrap();
    }
}

/// Builds a library with which a write to the file `NAME` begins when `NAME.before` is gone, and returns when
/// `NAME.after` is gone.
fn stepwise_writes() -> Preload {
    let source = r#"
        #include <stdio.h>
        #include <sys/syscall.h>
        long readlink(const char *, char *, long), syscall(long, ...);
        int access(const char *, int), usleep(int);
        static void pass(int fd, const char *suffix) {
            char link[32], path[4096] = "";
            sprintf(link, "/proc/self/fd/%d", fd);
            long len = readlink(link, path, sizeof path - 8);
            if (len > 0 && sprintf(path + len, "%s", suffix)) while (access(path, 0) == 0) usleep(1000);
        }
        long pwrite(int fd, const void *data, long len, long offset) {
            pass(fd, ".before");
            long written = syscall(SYS_pwrite64, fd, data, len, offset);
            pass(fd, ".after");
            return written;
        }
        long pwrite64(int, const void *, long, long) __attribute__((alias("pwrite")));"#;
    Preload::compile(source).unwrap()
}

/// The first READ syncs the file before the write has reached it.
#[test(Samba, Long)]
async fn each_read_during_the_write_of_another_process_waits_for_a_sync() {
    let (syncs, writes) = (controlled_syncs(SLOW), stepwise_writes());
    for mode in [Mode::Plain, Mode::Strict] {
        let scene = Scene::start_with(mode, pair().with_preload(&syncs).with_preload(&writes)).await;
        make_file(&scene.path("file"), OLD);
        let reader = scene.client().await.tree.create(CreateRequest::new("file")).await.unwrap();
        let writer = scene.client().await.tree.create(CreateRequest::new("file")).await.unwrap();
        let [before, after, hold] = ["file.before", "file.after", "file.hold"].map(|name| scene.path(name));
        [&before, &after].into_iter().for_each(|file| fs::write(file, "").unwrap());
        let mut write = pin!(writer.write(0, NEW));
        assert_silent("the WRITE", &mut write).await;
        assert_eq!(reader.read(0, 100).await.unwrap(), OLD);

        fs::rename(before, &hold).unwrap();
        wait::until!(fs::read(scene.path("file")).unwrap() == NEW, "the write");
        assert_eq!(is_answered(reader.read(0, 100)).await, mode == Mode::Plain, "{mode:?}");

        [after, hold].into_iter().for_each(|file| fs::remove_file(file).unwrap());
        write.await.unwrap();
    }
}
