//! Tests the deletion of files whose delete-on-close handles have ended without their clients. The result
//! must be the same as when plain Samba closes such a handle.

use futures::future::join_all;
use harness::storage::{HangingFile, private_mounts};

use crate::data_safety::scene::{
    EXPIRES_AT_ONCE, Mode, NEW, OLD, Scene, TIMEOUT, Visitor, assert_none, reading, sharing,
};
use crate::prelude::*;

/// How long a test waits for a deletion that must not happen.
const NO_DELETION_WITHIN: Duration = Duration::from_millis(1500);

/// Creates a file, and marks it for deletion through a durable open that nobody reclaims.
async fn mark(client: &Visitor, path: &str) {
    client.write(path, OLD).await;
    client
        .durable(CreateRequest::durable_v2_with_lease(path).durable_v2_for(EXPIRES_AT_ONCE))
        .await
        .set_delete_pending(true)
        .await
        .unwrap();
}

/// Saves a file as an editor does.
async fn save(client: &Visitor, path: &str) -> Result<(), SmbError> {
    let request = CreateRequest { disposition: CreateDisposition::OverwriteIf, ..CreateRequest::new(path) };
    let open = client.tree.create(request).await?;
    open.write(0, NEW).await?;
    open.flush().await?;
    open.close().await
}

/// Alice has opened a file with delete-on-close. The deletion is delayed because Bob has the file open too.
/// Carol then saves a file under the same name. The server may refuse her request while Bob still has the
/// file open. But if she succeeds, her file must not be deleted.
#[test(EverySamba, Ci)]
async fn a_pending_deletion_never_hits_a_file_that_was_saved_afterwards() {
    const BOBS_TIMEOUT: Duration = Duration::from_secs(3);
    const FILES: [&str; 2] = ["Bob returns", "Bob stays away"];
    let tools = samba();
    for mode in [Mode::Plain, Mode::Strict] {
        let mut scene = Scene::start(mode).await;
        let alice = scene.client().await;
        let bob = scene.client().await;
        let mut of_bob = Vec::new();
        for path in FILES {
            alice.write(path, OLD).await;
            of_bob.push(bob.durable(reading(path).durable_v2_for(BOBS_TIMEOUT)).await);
            let options = CreateOptions::NON_DIRECTORY_FILE | CreateOptions::DELETE_ON_CLOSE;
            alice.durable(CreateRequest { options, ..sharing(path).durable_v2_for(EXPIRES_AT_ONCE) }).await;
        }

        // Disconnect Bob first. If Alice went first, Bob would be asked to close his handle.
        scene.fail([&bob, &alice]).await;
        let bob = scene.again(&bob).await;
        let reclaimed = bob.reclaim(&of_bob[0]).await;
        let carol = scene.client().await;
        let mut postponed = Vec::new();
        for path in FILES {
            if let Err(error) = save(&carol, path).await {
                assert_eq!(error.status(), Some(NtStatus::DELETE_PENDING), "{mode:?}, {path}: {error}");
                postponed.push(path);
            }
        }
        if let Ok(open) = reclaimed {
            open.close().await.unwrap();
        }
        for path in postponed {
            wait::until!(save(&carol, path).await.is_ok(), "the end of the deletion");
        }
        wait::let_pass("the timeout of Bob's handle", BOBS_TIMEOUT + NO_DELETION_WITHIN).await;

        for path in FILES {
            let found = fs::read(scene.path(path)).ok();
            assert_eq!(found.as_deref(), Some(NEW), "{mode:?}, {:?}: {path}", tools.release());
        }
    }
}

/// Samba reads a file's attributes between the lookup and the open, and the preloaded library then deletes
/// the file, as a deleter may.
#[test(Samba, Long)]
async fn a_client_cannot_save_into_a_file_that_is_deleted_during_its_create() {
    let source = r#"
        #include <string.h>
        #include <sys/syscall.h>
        #include <unistd.h>
        long getxattr(const char *link, const char *name, void *value, long len) {
            char path[4096] = "";
            if (readlink(link, path, sizeof path - 1) > 0 && strstr(path, "/deleted")) unlink(path);
            return syscall(SYS_getxattr, link, name, value, len);
        }"#;
    let deletes = Preload::compile(source).unwrap();
    for (mode, expected) in [(Mode::Plain, None), (Mode::Strict, Some(NtStatus::DELETE_PENDING))] {
        let scene = Scene::start_with(mode, pair().with_preload(&deletes)).await;
        make_file(&scene.path("deleted"), OLD);
        let saved = save(&scene.client().await, "deleted").await;
        assert!(!scene.path("deleted").exists(), "{mode:?}");
        assert_eq!(saved.err().and_then(|error| error.status()), expected, "{mode:?}");
    }
}

/// Before any client has reconnected, a program on the server saves two files whose deletion is pending. It
/// overwrites the first in place, so that file keeps its inode. It replaces the second by a rename.
#[test(Samba, Long)]
async fn a_pending_deletion_never_hits_what_a_program_on_the_server_has_saved() {
    for mode in [Mode::Plain, Mode::Strict] {
        let mut scene = Scene::start(mode).await;
        let client = scene.client().await;
        mark(&client, "saved").await;
        mark(&client, "untouched").await;
        mark(&client, "replaced").await;
        scene.fail([&client]).await;
        fs::write(scene.path("new"), NEW).unwrap();
        fs::rename(scene.path("new"), scene.path("replaced")).unwrap();
        // Write well after the node's death, but before the node is declared down.
        wait::let_pass("a part of the timeout of the node", Duration::from_secs(2)).await;
        fs::write(scene.path("saved"), NEW).unwrap();

        let _client = scene.again(&client).await;
        wait::until!(!scene.path("untouched").exists(), "the other deletion");
        wait::let_pass("the time for a wrong deletion", NO_DELETION_WITHIN).await;
        for path in ["saved", "replaced"] {
            assert_eq!(fs::read(scene.path(path)).ok().as_deref(), Some(NEW), "{mode:?}, {path}");
        }
    }
}

#[test(Samba, VfsModules, Long)]
async fn a_pending_deletion_goes_through_the_recycle_bin_and_the_audit_log() {
    for mode in [Mode::Plain, Mode::Strict] {
        let mut options = pair();
        options.smbd.log_level = 1;
        let options = options
            .with_share_option("vfs objects", "full_audit recycle")
            .with_share_option("recycle:repository", "bin")
            .with_share_option("full_audit:success", "unlinkat")
            .with_share_option("full_audit:failure", "none")
            .with_share_option("full_audit:syslog", "no");
        let mut scene = Scene::start_with(mode, options).await;
        for victim in ["process", "node"] {
            let client = scene.client().await;
            mark(&client, victim).await;
            if victim == "process" && mode != Mode::Plain {
                scene.cluster.smbd(0).kill_child(client.tree.session().client_address()).await.unwrap();
            } else {
                scene.fail([&client]).await;
            }

            let _client = scene.again(&client).await;
            wait::until!(!scene.path(victim).exists(), "the deletion");
            let recycled = fs::read(scene.path("bin").join(victim)).ok();
            assert_eq!(recycled.as_deref(), Some(OLD), "{mode:?}, {victim}: not in the bin");
            let log = scene.smbd().config_file().with_file_name("log");
            let is_audit = |line: &str| line.contains("|unlinkat|ok|") && line.ends_with(victim);
            wait::until!(fs::read_to_string(&log).unwrap().lines().any(is_audit), "the audit");
        }
    }
}

/// The `streams_depot` module stores each stream in a separate file, which must be deleted along with the
/// main file.
#[test(Samba, VfsModules, Long)]
async fn a_pending_deletion_takes_the_streams_of_the_file_with_it() {
    fn count_files(dir: &Path) -> usize {
        let paths = fs::read_dir(dir).into_iter().flatten().flatten().map(|entry| entry.path());
        paths.map(|path| if path.is_dir() { count_files(&path) } else { 1 }).sum()
    }
    for mode in [Mode::Plain, Mode::Strict] {
        let mut scene =
            Scene::start_with(mode, pair().with_share_option("vfs objects", "streams_depot")).await;
        let client = scene.client().await;
        client.write("file:secret", OLD).await;
        mark(&client, "file").await;
        assert_eq!(count_files(&scene.path("")), 2);

        scene.fail([&client]).await;

        let _client = scene.again(&client).await;
        wait::until!(count_files(&scene.path("")) == 0, "{mode:?}: an empty share");
    }
}

#[test(EverySamba, Long)]
async fn a_pending_deletion_finds_a_share_that_was_added_without_a_reload() {
    for mode in [Mode::Plain, Mode::Strict] {
        let mut scene = Scene::start(mode).await;
        wait::let_pass("Samba's resolution of the time of smb.conf", Duration::from_secs(1)).await;
        for smb_conf in scene.cluster.file_servers().map(|node| scene.cluster.smbd(node).config_file()) {
            let text = fs::read_to_string(&smb_conf).unwrap();
            fs::write(smb_conf, format!("{text}[new]\ncopy = {SHARE}\n")).unwrap();
        }
        let client = scene.client_of("new").await;
        mark(&client, "file").await;

        scene.fail([&client]).await;

        let _client = scene.again(&client).await;
        wait::until!(!scene.path("file").exists(), "{mode:?}: the deletion");
    }
}

#[test(Samba, Long)]
async fn a_pending_deletion_has_only_the_rights_of_its_user() {
    for mode in [Mode::Plain, Mode::Strict] {
        let mut scene = Scene::start(mode).await;
        let client = scene.client().await;
        make_dir(&scene.path("archive"));
        mark(&client, r"archive\file").await;
        mark(&client, "allowed").await;
        set_mode(&scene.path("archive"), 0o555);

        scene.fail([&client]).await;

        let _client = scene.again(&client).await;
        wait::until!(!scene.path("allowed").exists(), "the other deletion");
        wait::let_pass("the time for a wrong deletion", NO_DELETION_WITHIN).await;
        set_mode(&scene.path("archive"), 0o777);
        assert!(scene.path("archive/file").exists(), "{mode:?}");
        if mode != Mode::Plain {
            let log = String::from_iter((0..scene.cluster.len()).map(|node| scene.cluster.sidecar_log(node)));
            let is_reported = |line: &str| line.contains("archive/file") && line.contains("by hand");
            assert!(log.lines().any(is_reported), "{log}");
        }
    }
}

/// Only the user named in `force user` may delete the file, but that user may not connect to the share. The
/// deletion therefore needs two identities: the client's own to connect, and the forced user's to delete the
/// file.
#[test(Samba, Root)]
async fn a_pending_deletion_has_the_rights_of_the_forced_user() {
    for mode in [Mode::Plain, Mode::Strict] {
        let options =
            pair().with_share_option("force user", "root").with_share_option("invalid users", "root");
        let mut scene = Scene::start_with(mode, options).await;
        let client = scene.client().await;
        let request = CreateRequest { options: CreateOptions::DIRECTORY_FILE, ..CreateRequest::new("own") };
        client.tree.create(request).await.unwrap().close().await.unwrap();
        set_mode(&scene.path("own"), 0o700);
        mark(&client, r"own\file").await;

        scene.fail([&client]).await;

        let _client = scene.again(&client).await;
        wait::until!(!scene.path("own/file").exists(), "{mode:?}: the deletion");
    }
}

/// A new open of the file cancels a pending deletion only if the server actually grants it write access.
#[test(Samba, Long)]
async fn a_refused_open_does_not_cancel_a_pending_deletion() {
    let mut scene = Scene::start(Mode::Strict).await;
    let alice = scene.client().await;
    let bob = scene.client().await;
    alice.write("file", OLD).await;
    let of_bob = bob.durable(reading("file")).await;
    let options = CreateOptions::NON_DIRECTORY_FILE | CreateOptions::DELETE_ON_CLOSE;
    alice.durable(CreateRequest { options, ..sharing("file").durable_v2_for(EXPIRES_AT_ONCE) }).await;

    scene.fail([&bob, &alice]).await;

    let exclusive = CreateRequest { disposition: CreateDisposition::Create, ..CreateRequest::new("file") };
    scene.client().await.tree.create(exclusive).await.unwrap_err();
    scene.again(&bob).await.reclaim(&of_bob).await.unwrap().close().await.unwrap();
    wait::until!(!scene.path("file").exists(), "the deletion");
}

#[test(Samba, Mounts, Fuse)]
async fn a_deletion_that_hangs_delays_no_other_handle() {
    private_mounts().unwrap();
    for mode in [Mode::Plain, Mode::Strict] {
        let mut scene = Scene::start_with(mode, with_share_apart("other")).await;
        let deleting = scene.client().await;
        // Use enough files that a client would time out if it had to wait for their deletion.
        let paths: Vec<_> = (0..12).map(|number| format!("hanging {number}")).collect();
        for path in &paths {
            mark(&deleting, path).await;
        }
        let clients = [scene.client_of(SHARE).await, scene.client_of("other").await];
        let opens = [clients[0].open("in the same share").await, clients[1].open("in another share").await];
        let _hanging: Vec<_> =
            paths.iter().map(|path| HangingFile::cover(&scene.path(path)).unwrap()).collect();

        scene.fail(&clients).await;
        deleting.tree.session().drop_connection().await;

        // The second client arrives when the deletion is already hanging.
        let delays = [Duration::ZERO, Duration::from_secs(if mode == Mode::Plain { 0 } else { 4 })];
        let reclaims = clients.iter().zip(&opens).zip(delays).map(async |((client, open), delay)| {
            wait::let_pass("the time until the deletion begins", delay).await;
            let reclaimed = timeout(TIMEOUT, async { scene.again(client).await.reclaim(open).await }).await;
            (!matches!(reclaimed, Ok(Ok(_)))).then(|| format!("{}: {reclaimed:?}", open.path()))
        });
        let delayed: Vec<_> = join_all(reclaims).await.into_iter().flatten().collect();
        assert_none(&format!("{mode:?}: not back in time"), &delayed);
        let has_waited = || scene.cluster.sidecar_log(scene.node).contains("delete-on-close still pending");
        assert!(mode == Mode::Plain || !has_waited());
    }
}

#[test(Samba, Long)]
async fn a_deletion_beside_another_open_raises_no_alarm() {
    let scene = Scene::start(Mode::Strict).await;
    let alice = scene.client().await;
    let bob = scene.client().await;
    let request = CreateRequest::durable_v2_with_lease("one lease");
    let first = alice.durable(request.clone()).await;
    let options = CreateOptions::NON_DIRECTORY_FILE | CreateOptions::DELETE_ON_CLOSE;
    alice.durable(CreateRequest { options, ..request.durable_v2() }).await.close().await.unwrap();
    first.close().await.unwrap();

    let (_, session, carol) = new_client(&scene.cluster, 0).await;
    let of_carol = carol.create(sharing("shared").durable_v2_for(EXPIRES_AT_ONCE)).await.unwrap();
    let of_bob = bob.tree.create(CreateRequest::new("shared")).await.unwrap();
    of_carol.set_delete_pending(true).await.unwrap();
    scene.smbd().kill_child(session.client_address()).await.unwrap();
    wait::until!(scene.cluster.sidecar_log(0).contains("the delete-on-close of a lost"), "the deleter");
    of_bob.close().await.unwrap();
    assert!(!scene.path("shared").exists());
    let log = scene.cluster.sidecar_log(0);
    assert!(!log.contains("split brain") && !log.contains("by hand"), "{log}");
}
