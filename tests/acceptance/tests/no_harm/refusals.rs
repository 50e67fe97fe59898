//! Checks that Holdfast never refuses a request after Samba has already changed something for that request.

use crate::data_safety::scene::{EXPIRES_AT_ONCE, Mode, NEW, OLD, Scene, reading, sharing};
use crate::prelude::*;

const OVERWRITING: [CreateDisposition; 3] =
    [CreateDisposition::Supersede, CreateDisposition::Overwrite, CreateDisposition::OverwriteIf];

/// How long a test waits to be sure that a file is not wrongly deleted. A deleter (the `smbd` process that
/// finishes a deletion for a dead process) retries after a second.
const NO_DELETION_WITHIN: Duration = Duration::from_millis(1500);

fn deleting(path: &str) -> CreateRequest {
    let options = CreateOptions::NON_DIRECTORY_FILE | CreateOptions::DELETE_ON_CLOSE;
    CreateRequest {
        options,
        desired_access: AccessMask::READ_DATA | AccessMask::DELETE,
        ..sharing(path).durable_v2_for(EXPIRES_AT_ONCE)
    }
}

/// Alice has a file open with delete-on-close, and Bob has it open for reading. Their node dies. The deletion
/// is deferred, because Bob's handle remains as an orphan and is the file's last open. Carol then overwrites
/// the file, which purges Bob's orphan.
#[test(EverySamba, Long)]
async fn an_overwrite_of_a_file_whose_deletion_waits_for_an_orphan_succeeds() {
    for mode in [Mode::Plain, Mode::Strict] {
        let mut scene = Scene::start(mode).await;
        let alice = scene.client().await;
        let bob = scene.client().await;
        let paths = OVERWRITING.map(|disposition| format!("{disposition:?}"));
        for path in paths.iter().map(String::as_str).chain(["in use", "read-only"]) {
            alice.write(path, OLD).await;
        }
        set_mode(&scene.path("read-only"), 0o444);
        let mut of_bob = Vec::new();
        for path in paths.iter().map(String::as_str).chain(["read-only", "in use"]) {
            of_bob.push(bob.durable(reading(path)).await);
            alice.durable(deleting(path)).await;
        }

        scene.fail([&bob, &alice]).await;

        let carol = scene.client().await;
        for (path, disposition) in paths.iter().zip(OVERWRITING) {
            if (mode, disposition) == (Mode::Plain, CreateDisposition::Overwrite) {
                // Plain Samba has deleted the file without waiting for Bob. Create it again, because this
                // disposition needs an existing file.
                assert!(!scene.path(path).exists());
                carol.write(path, OLD).await;
            }
            let saving = carol.tree.create(CreateRequest { disposition, ..CreateRequest::new(path) }).await;
            let open = saving.unwrap_or_else(|error| panic!("{mode:?}, {path}: {error}"));
            open.write(0, NEW).await.unwrap();
            open.close().await.unwrap();
        }
        if mode == Mode::Strict {
            // A refused open changes nothing, so the deletion stays pending.
            let bob = scene.again(&bob).await;
            let in_use = bob.reclaim(of_bob.last().unwrap()).await.unwrap();
            for (path, status) in
                [("in use", NtStatus::DELETE_PENDING), ("read-only", NtStatus::ACCESS_DENIED)]
            {
                for disposition in OVERWRITING {
                    let refused =
                        carol.tree.create(CreateRequest { disposition, ..CreateRequest::new(path) }).await;
                    assert_eq!(refused.unwrap_err().status(), Some(status), "{path}, {disposition:?}");
                    assert_eq!(fs::read(scene.path(path)).unwrap(), OLD, "{path}, {disposition:?}");
                }
                assert!(scene.handles().contains(&path.to_owned()), "Bob's open of {path} is closed");
            }
            in_use.close().await.unwrap();
            bob.reclaim(&of_bob[paths.len()]).await.unwrap().close().await.unwrap();
            for path in ["in use", "read-only"] {
                wait::until!(!scene.path(path).exists(), "the deletion");
            }
        }
        wait::let_pass("the time for a wrong deletion", NO_DELETION_WITHIN).await;
        for path in paths {
            assert_eq!(fs::read(scene.path(&path)).ok().as_deref(), Some(NEW), "{mode:?}, {path}");
        }
    }
}

/// Alice has a file open with delete-on-close, and Carol has it open too. Alice's `smbd` process dies, so the
/// deletion of the file becomes due. If Carol then writes to the file, the file must not be deleted.
#[test(EverySamba, Long)]
async fn a_deletion_that_becomes_due_spares_a_writer_that_is_admitted_already() {
    for mode in [Mode::Plain, Mode::Strict] {
        let scene = Scene::start(mode).await;
        let alice = scene.client().await;
        let carol = scene.client().await;
        let mut opens = Vec::new();
        for path in ["saved", "unchanged"] {
            alice.write(path, OLD).await;
            let leased = CreateRequest::new(path).with_lease(Lease::request(LeaseState::READ_HANDLE));
            opens.push(carol.tree.create(leased).await.unwrap());
            alice.durable(deleting(path)).await;
        }

        scene.cluster.smbd(0).kill_child(alice.tree.session().client_address()).await.unwrap();
        wait::let_pass("the time for a wrong deletion", NO_DELETION_WITHIN).await;
        opens[0].write(0, NEW).await.unwrap();
        for open in opens {
            open.close().await.unwrap();
        }

        if mode == Mode::Strict {
            wait::until!(!scene.path("unchanged").exists(), "the deletion");
        }
        wait::let_pass("the time for a wrong deletion", NO_DELETION_WITHIN).await;
        assert_eq!(fs::read(scene.path("saved")).ok().as_deref(), Some(NEW), "{mode:?}");
    }
}

/// To sync a directory, Holdfast's VFS module has to open it. Plain Samba does not need that file descriptor,
/// so the client's request must still succeed if the module cannot get one.
#[test(EverySamba, Long)]
async fn without_a_descriptor_for_a_sync_the_whole_file_system_is_synced() {
    const NO_DESCRIPTORS: &str = r#"
        #include <errno.h>
        #include <linux/fcntl.h>
        #include <sys/syscall.h>
        #include <unistd.h>
        int openat(int directory, const char *name, int flags, int mode) {
            if (flags != (O_RDONLY | O_CLOEXEC | O_DIRECTORY))
                return syscall(SYS_openat, directory, name, flags, mode);
            errno = EMFILE;
            return -1;
        }
        int syncfs(int fd) {
            syscall(SYS_mkdirat, AT_FDCWD, "synced", 0777);
            return syscall(SYS_syncfs, fd);
        }"#;
    let library = Preload::compile(NO_DESCRIPTORS).unwrap();
    for mode in [Mode::Plain, Mode::Strict] {
        let mut scene = Scene::start_with(mode, pair().with_preload(&library)).await;
        make_file(&scene.path("file"), OLD);
        let client = scene.client().await;
        let open = client.open("file").await;

        open.rename("renamed", false).await.unwrap();
        assert_eq!(scene.path("synced").exists(), mode == Mode::Strict);
        open.write(0, NEW).await.unwrap();
        open.flush().await.unwrap();
        client.tree.create(CreateRequest::durable_v2_with_lease("new")).await.unwrap().close().await.unwrap();

        scene.fail([&client]).await;
        scene.again(&client).await.reclaim_as(&open, "renamed").await.unwrap();
    }
}
