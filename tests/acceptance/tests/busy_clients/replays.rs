//! What a replayed CREATE must not get, and what a reclaim that crashes `smbd` costs.

use std::io::Write;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt, chown};

use harness::smb_client::CreateAction;

use crate::data_safety::scene::{Mode, NEW, Scene, close_reason};
use crate::prelude::*;

/// Compiles a library that runs `action` in the place of an `openat` for which `condition` holds. The
/// condition is a C expression of `name` and `flags`.
fn instead_of_openat(condition: &str, action: &str) -> Preload {
    let hook = |function| {
        format!(
            "int {function}(int at, const char *name, int flags, int mode) {{
                if ({condition}) {action};
                return ((int (*)(int, const char *, int, int))dlsym(RTLD_NEXT, \"{function}\"))(at, name, flags, mode);
            }}\n"
        )
    };
    let headers = "#define _GNU_SOURCE\n#include <dlfcn.h>\n#include <stdlib.h>\n#include <string.h>\n#include <unistd.h>\n";
    Preload::compile(&[headers.to_owned(), hook("openat"), hook("openat64")].concat()).unwrap()
}

/// The node dies after it has announced the CREATEs, but before it has made their files. Others then use the
/// names.
#[test(Samba, Root)]
async fn a_replay_never_gets_a_file_that_somebody_else_has_made() {
    let marks = tempfile::tempdir().unwrap();
    set_mode(marks.path(), 0o777);
    // Only the first attempt to make each file hangs: 0100 is O_CREAT, and a link cannot be made twice.
    let is_first = format!(
        "flags & 0100 && strstr(name, \"by \") && !({{ char mark[999] = \"{}/\"; symlink(\"-\", strcat(mark, strstr(name, \"by \"))); }})",
        marks.path().display()
    );
    let library = instead_of_openat(&is_first, "for (;;) pause()");
    for options in [pair(), all_active()] {
        fs::read_dir(&marks).unwrap().for_each(|mark| fs::remove_file(mark.unwrap().path()).unwrap());
        let mut scene = Scene::start_with(Mode::Strict, options.with_preload(&library)).await;
        let mut attempts = Vec::new();
        make_dir(&scene.path("replaced"));
        for name in [
            "by nobody",
            "by a create",
            "by a durable create",
            "by a rename",
            "by another user",
            "by a writer",
            "by a program that takes a lock",
            "by a local rename",
            "by a program that has yet to write",
            r"replaced\by a rename of the directory",
        ] {
            let request = CreateRequest {
                disposition: CreateDisposition::Create,
                ..CreateRequest::durable_v2_with_lease(name)
            };
            let client = scene.client().await;
            let (tree, first) = (client.tree.clone(), request.clone());
            tokio::spawn(async move { tree.create(first).await });
            wait::until!(
                marks.path().join(name.trim_start_matches(r"replaced\")).is_symlink(),
                "the first attempt"
            );
            attempts.push((client, request));
        }
        scene.fail([]).await;

        // The colleague is the same user, and leaves the files empty.
        let colleague = scene.client().await;
        colleague.tree.create(CreateRequest::new("by a create")).await.unwrap().close().await.unwrap();
        colleague.open("by a durable create").await.close().await.unwrap();
        let renamed = colleague.tree.create(CreateRequest::new("other")).await.unwrap();
        renamed.rename("by a rename", false).await.unwrap();
        renamed.close().await.unwrap();
        let user = scene.path("by a rename").metadata().unwrap().uid();
        fs::rename(scene.path("replaced"), scene.path("former")).unwrap();
        make_dir(&scene.path("replaced"));
        // All but the lock file look like files that Samba has just made.
        let make = |name, uid, mode, contents: &[u8]| {
            let mut options = fs::File::options();
            let mut file = options.write(true).create_new(true).mode(mode).open(scene.path(name)).unwrap();
            chown(scene.path(name), Some(uid), None).unwrap();
            file.write_all(contents).unwrap();
            file.set_len(contents.len() as u64).unwrap();
            file
        };
        make("by another user", user + 1, 0o744, b"");
        make("by a writer", user, 0o744, NEW);
        make("by a program that takes a lock", user, 0o644, b"");
        make("replaced/by a rename of the directory", user, 0o744, b"");
        make("older", user, 0o744, b"").set_modified(std::time::UNIX_EPOCH).unwrap();
        fs::rename(scene.path("older"), scene.path("by a local rename")).unwrap();
        let _writer = make("by a program that has yet to write", user, 0o744, b"");

        for (client, request) in attempts {
            let replayed =
                scene.again(&client).await.tree.with_sequence(1, true).create(request.clone()).await;
            let expected = match &*request.path {
                "by nobody" => Ok(CreateAction::Created),
                _ => Err(Some(NtStatus::OBJECT_NAME_COLLISION)),
            };
            let found = replayed.map(|open| open.response().action).map_err(|error| error.status());
            assert_eq!(found, expected, "{}", request.path);
        }
    }
}

/// The node dies just before it has stored the verifier, or just after. The mask takes the archive bit away.
#[test(EverySamba, Long)]
async fn a_replay_knows_its_file_by_the_mode_or_by_the_verifier() {
    let source = "#define _GNU_SOURCE
        #include <dlfcn.h>
        #include <stdio.h>
        #include <string.h>
        #include <unistd.h>
        int futimens(int fd, const void *times) {
            char link[32], path[999] = {0};
            sprintf(link, \"/proc/self/fd/%d\", fd);
            readlink(link, path, 900);
            int is_early = strstr(path, \"/early\") != 0, hangs = is_early || strstr(path, \"/late\");
            int result = is_early ? 0 : ((int (*)(int, const void *))dlsym(RTLD_NEXT, \"futimens\"))(fd, times);
            if (hangs && !symlink(\"-\", strcat(path, \" hangs\"))) for (;;) pause();
            return result;
        }";
    let library = Preload::compile(source).unwrap();
    for mask in ["0744", "0664"] {
        let options = pair().with_share_option("create mask", mask).with_preload(&library);
        let mut scene = Scene::start_with(Mode::Strict, options).await;
        let mut attempts = Vec::new();
        for name in ["early", "late"] {
            let request = CreateRequest {
                disposition: CreateDisposition::Create,
                ..CreateRequest::durable_v2_with_lease(name)
            };
            let client = scene.client().await;
            let (tree, first) = (client.tree.clone(), request.clone());
            tokio::spawn(async move { tree.create(first).await });
            wait::until!(scene.path(&format!("{name} hangs")).is_symlink(), "the first attempt");
            attempts.push((client, request));
        }
        scene.fail([]).await;

        for (client, request) in attempts {
            let expected = match (mask, &*request.path) {
                ("0664", "early") => Err(Some(NtStatus::OBJECT_NAME_COLLISION)),
                _ => Ok(CreateAction::Created),
            };
            let replayed =
                scene.again(&client).await.tree.with_sequence(1, true).create(request.clone()).await;
            let found = replayed.map(|open| open.response().action).map_err(|error| error.status());
            assert_eq!(found, expected, "{} with {mask}", request.path);
        }
    }
}

/// The reader stands for a program on another machine, which `smbd` cannot see.
#[test(EverySamba, Long)]
async fn a_replay_does_not_unlink_its_empty_file_under_another_program() {
    for options in [pair(), all_active()] {
        let mut scene = Scene::start_with(Mode::Strict, options).await;
        let client = scene.client().await;
        let request = CreateRequest {
            disposition: CreateDisposition::Create,
            ..CreateRequest::durable_v2_with_lease("new")
        };
        client.durable(request.clone()).await;
        scene.fail([&client]).await;
        let program = fs::File::open(scene.path("new")).unwrap();

        let replayed = scene.again(&client).await.tree.with_sequence(1, true).create(request).await.unwrap();
        assert_eq!((replayed.response().action, replayed.is_durable()), (CreateAction::Created, true));
        replayed.write(0, NEW).await.unwrap();
        assert_eq!(std::io::read_to_string(program).unwrap().as_bytes(), NEW);
    }
}

#[test(Samba, VfsModules, Long)]
async fn a_replay_keeps_what_another_client_has_added_to_its_empty_file() {
    let options = pair().with_share_option("vfs objects", "streams_xattr");
    let mut scene = Scene::start_with(Mode::Strict, options).await;
    let client = scene.client().await;
    let request = CreateRequest {
        disposition: CreateDisposition::Create,
        ..CreateRequest::durable_v2_with_lease("new")
    };
    client.durable(request.clone()).await;
    scene.fail([&client]).await;
    let colleague = scene.client().await;
    let stream = colleague.tree.create(CreateRequest::new("new:stream")).await.unwrap();
    stream.write(0, NEW).await.unwrap();
    stream.close().await.unwrap();

    let replayed = scene.again(&client).await.tree.with_sequence(1, true).create(request).await.unwrap();
    assert_eq!(replayed.response().action, CreateAction::Created);
    let stream = colleague.tree.create(CreateRequest::new("new:stream")).await.unwrap();
    assert_eq!(stream.read(0, 100).await.unwrap(), NEW);
}

#[test(EverySamba, Ci)]
async fn a_reclaim_that_crashes_smbd_costs_only_that_handle() {
    let armed = tempfile::NamedTempFile::new().unwrap().into_temp_path();
    fs::remove_file(&armed).unwrap();
    // Samba opens the file for its data only after the claim. 3 is O_ACCMODE.
    let is_fatal = format!("flags & 3 && strstr(name, \"fatal\") && access({:?}, F_OK) == 0", &*armed);
    let library = instead_of_openat(&is_fatal, "abort()");
    let mut scene = Scene::start_with(Mode::Strict, pair().with_preload(&library)).await;
    let client = scene.client().await;
    let opens = [client.open("earlier").await, client.open("fatal").await, client.open("later").await];
    opens[0].lock(&[LockElement::exclusive(0, 1)]).await.unwrap();
    scene.fail([&client]).await;
    fs::write(&armed, "").unwrap();

    let crashing = scene.again(&client).await;
    crashing.reclaim(&opens[0]).await.unwrap();
    let crashed = crashing.tree.create(opens[1].reconnect_request()).await;
    assert!(matches!(crashed, Err(SmbError::Disconnected { .. })), "{crashed:?}");
    scene.cluster.wait_for_log(scene.node, "reclaim refused").await.unwrap();

    let client = scene.again(&client).await;
    client.reclaim(&opens[0]).await.unwrap().lock(&[LockElement::unlock(0, 1)]).await.unwrap();
    assert_eq!(client.reclaim(&opens[1]).await.err(), Some(NtStatus::OBJECT_NAME_NOT_FOUND));
    client.reclaim(&opens[2]).await.unwrap();
    assert_eq!(close_reason(&scene.finished_failover().await, &opens[1]), "samba-refused");
    fs::remove_file(&armed).unwrap();
    client.open("fatal").await;
}
