//! `smbd` goes on while a sync runs, but sends nothing that the sync has yet to make true.

use std::{cell::RefCell, pin::pin, process::Command};

use cluster::config::Profile;
use futures::future::{join_all, try_join_all};
use futures::{StreamExt, stream};
use harness::smb_client::Visit;

use crate::data_safety::scene::{Mode, NEW, OLD, Scene, assert_none, reading};
use crate::prelude::*;

/// How long a test waits for a response that must not come.
pub(super) const SILENCE: Duration = Duration::from_millis(700);

/// The duration of a sync on a slow disk.
pub(crate) const SLOW: Duration = Duration::from_millis(20);

/// Builds a library with which a sync of the file `NAME` blocks while `NAME.hold` exists, and fails with
/// ENOSPC if `NAME.full` exists. Every sync begins only after `delay`.
pub(crate) fn controlled_syncs(delay: Duration) -> Preload {
    let source = r#"
        #include <errno.h>
        #include <stdio.h>
        #include <sys/syscall.h>
        #include <unistd.h>
        static int exists(int fd, const char *suffix) {
            char link[32], path[4096] = "";
            sprintf(link, "/proc/self/fd/%d", fd);
            long len = readlink(link, path, sizeof path - 8);
            return len > 0 && sprintf(path + len, "%s", suffix) && access(path, F_OK) == 0;
        }
        int fsync(int fd) {
            do usleep(DELAY); while (exists(fd, ".hold"));
            return exists(fd, ".full") ? errno = ENOSPC, -1 : syscall(SYS_fsync, fd);
        }"#;
    Preload::compile(&source.replace("DELAY", &delay.as_micros().to_string())).unwrap()
}

pub(super) async fn assert_silent<T>(what: &str, response: impl Future<Output = T>) {
    assert!(timeout(SILENCE, response).await.is_err(), "{what} is answered too early");
}

#[test(EverySamba, Ci)]
async fn smbd_goes_on_during_a_sync_and_no_response_overtakes_it() {
    const READS: u64 = 32;
    let syncs = controlled_syncs(SLOW);
    let options = pair().with_preload(&syncs).with_share_option("use sendfile", "yes");
    let scene = Scene::start_with(Mode::Strict, options.with_share_option("aio read size", "0")).await;
    let large = Vec::from_iter((0..READS << 20).map(|at| (at % 251) as u8));
    make_file(&scene.path("large"), &large);
    let (client, other) = (scene.client().await, scene.client().await);
    let (open, source) = (client.open("file").await, client.open("large").await);
    let shared = client.tree.create(CreateRequest::new("shared")).await.unwrap();
    let reader = other.tree.create(CreateRequest::new("shared")).await.unwrap();

    // A WRITE delays only the responses that could reveal it, also those of another process.
    fs::write(scene.path("shared.hold"), "").unwrap();
    let mut write = pin!(shared.write(0, NEW));
    assert_silent("the WRITE", &mut write).await;
    assert_eq!(source.read(0, 10).await.unwrap(), large[..10]);
    let mut reads = pin!(try_join_all([shared.read(0, 100), reader.read(0, 100)].map(async |read| {
        let data = read.await?;
        assert!(!scene.path("shared.hold").exists(), "a READ is answered before the sync");
        Ok::<_, SmbError>(data)
    })));
    assert_silent("a READ", &mut reads).await;
    fs::remove_file(scene.path("shared.hold")).unwrap();
    write.await.unwrap();
    assert_eq!(reads.await.unwrap(), [NEW, NEW]);

    // A rename delays all output, but no work.
    fs::write(scene.path("renamed.hold"), "").unwrap();
    let mut rename = pin!(open.rename("renamed", false));
    assert_silent("the rename", &mut rename).await;
    let mut create = pin!(client.open("next"));
    assert_silent("a later CREATE", &mut create).await;
    wait::until!(scene.path("next").exists(), "the work of the next request");

    // More output than `smbd` holds makes it wait.
    let mut reads = pin!(join_all((0..READS).map(|number| source.read(number << 20, 1 << 20))));
    assert_silent("the READs", &mut reads).await;
    let mut last = pin!(client.open("last"));
    assert_silent("the last CREATE", &mut last).await;
    assert!(!scene.path("last").exists(), "the held output has no bound");
    fs::remove_file(scene.path("renamed.hold")).unwrap();

    let (renamed, _, reads, _) = tokio::join!(rename, create, reads, last);
    renamed.unwrap();
    assert!(reads.into_iter().flat_map(Result::unwrap).eq(large), "the data differ");
}

#[test(Samba, Long)]
async fn a_listing_waits_for_the_sync_of_a_name_that_another_process_has_made() {
    let syncs = controlled_syncs(SLOW);
    let scene = Scene::start_with(Mode::Strict, pair().with_preload(&syncs)).await;
    make_dir(&scene.path("folder"));
    let (client, other) = (scene.client().await, scene.client().await);
    fs::write(scene.path("folder.hold"), "").unwrap();
    let mut create = pin!(client.tree.create(CreateRequest::new(r"folder\new")));
    assert_silent("the CREATE", &mut create).await;

    let request = CreateRequest { options: CreateOptions::DIRECTORY_FILE, ..CreateRequest::new("folder") };
    let mut listing = pin!(other.tree.visit(&request, &Visit::List));
    assert_silent("the listing", &mut listing).await;

    fs::remove_file(scene.path("folder.hold")).unwrap();
    create.await.unwrap();
    assert!(String::from_utf8(listing.await.unwrap()).unwrap().contains("new"));
}

/// Each answer would be wrong after a power cut. Each comes from a process of its own.
#[test(EverySamba, Long)]
async fn no_lookup_reveals_what_another_process_has_not_synced() {
    let syncs = controlled_syncs(SLOW);
    let scene = Scene::start_with(Mode::Strict, pair().with_preload(&syncs)).await;
    ["names", "moves", "moves/old", "moves/old/in", "sizes"]
        .iter()
        .for_each(|it| drop(make_dir(&scene.path(it))));
    ["names/old", "moves/old/in/file", "sizes/file"].iter().for_each(|it| make_file(&scene.path(it), b""));
    let of = |path, disposition, options| CreateRequest { disposition, options, ..CreateRequest::new(path) };
    let file = |path| of(path, CreateDisposition::Open, CreateRequest::new("").options);
    let directory = |path| of(path, CreateDisposition::Open, CreateOptions::DIRECTORY_FILE);
    let clients = join_all((0..9).map(|_| scene.client())).await;
    let renamed = clients[0].tree.create(file(r"names\old")).await.unwrap();
    let moved = clients[1].tree.create(directory(r"moves\old")).await.unwrap();
    let written = clients[2].tree.create(file(r"sizes\file")).await.unwrap();
    let holds = ["names.hold", "moves.hold", "sizes/file.hold"].map(|name| scene.path(name));
    holds.iter().for_each(|hold| fs::write(hold, "").unwrap());
    let mut changes = pin!(async {
        let renames = (renamed.rename(r"names\new", false), moved.rename(r"moves\new", false));
        tokio::try_join!(renames.0, renames.1, written.write(0, NEW))
    });
    assert_silent("the changes", &mut changes).await;

    let taken = CreateRequest { disposition: CreateDisposition::Create, ..file(r"names\new") };
    let lookups = [file(r"names\old"), taken, file(r"moves\old\in\file"), file(r"moves\new\in\file")];
    let early = RefCell::new(Vec::new());
    let note = |what: &str| early.borrow_mut().extend(holds[0].exists().then(|| what.to_owned()));
    let opens = join_all(lookups.iter().zip(&clients[3..]).map(async |(request, client)| {
        let is_open = client.tree.create(request.clone()).await.is_ok();
        note(&request.path);
        is_open
    }));
    let listing = async {
        clients[7].tree.visit(&directory("sizes"), &Visit::List).await.unwrap();
        note("the listing");
    };
    let release = async {
        assert!(clients[8].tree.create(file(r"sizes\missing")).await.is_err(), "nobody changes these names");
        wait::let_pass("the time for early answers", SILENCE).await;
        holds.iter().for_each(|hold| fs::remove_file(hold).unwrap());
    };
    let (changes, opens, ..) = tokio::join!(changes, opens, listing, release);
    changes.unwrap();
    assert_eq!(opens, [false, false, false, true]);
    assert_none("answered too early", &early.take());
}

/// The other nodes pause, so that nothing can be committed.
#[test(EverySamba, Long)]
async fn smbd_goes_on_during_the_commit_of_a_report_and_no_response_overtakes_it() {
    let scene = Scene::start_with(Mode::Relaxed, pair().with_profile(Profile::Vm)).await;
    make_file(&scene.path("source"), OLD);
    let client = scene.client().await;
    let source = client.tree.create(CreateRequest::new("source")).await.unwrap();
    let (flushed, locked) = (client.open("flushed").await, client.open("locked").await);
    locked.flush().await.unwrap();
    flushed.write(0, NEW).await.unwrap();
    [1, 2].into_iter().for_each(|node| scene.cluster.pause_sidecar(node));

    let mut flush = pin!(flushed.flush());
    assert_silent("the FLUSH", &mut flush).await;
    assert_eq!(timeout(SILENCE, source.read(0, 100)).await.expect("smbd waits").unwrap(), OLD);

    let range = [LockElement::exclusive(0, 1)];
    let mut lock = pin!(locked.lock(&range));
    assert_silent("the LOCK", &mut lock).await;
    let mut write = pin!(source.write(0, NEW));
    assert_silent("a later WRITE", &mut write).await;
    assert_eq!(fs::read(scene.path("source")).unwrap(), NEW, "smbd waits");

    [1, 2].into_iter().for_each(|node| scene.cluster.resume_sidecar(node));
    tokio::try_join!(flush, lock, write).unwrap();
}

/// What a thread has been told about the file that it is copying.
#[derive(Default)]
struct Progress {
    open: Option<Opened>,
    is_extended: bool,
    is_written: bool,
}

/// Like `robocopy /MT`, 32 threads copy files through one connection.
#[test(EverySamba, Ext4, Long)]
async fn a_power_cut_during_slow_syncs_takes_nothing_that_any_thread_was_told() {
    const THREADS: usize = 32;
    let syncs = controlled_syncs(25 * SLOW);
    let mut scene =
        Scene::start_with(Mode::Strict, pair().with_preload(&syncs).with_volume(SHARE, FileSystem::Ext4))
            .await;
    let client = scene.client().await;
    let files = RefCell::new(Vec::<Progress>::new());
    let copy = async || -> Result<(), SmbError> {
        loop {
            let number = files.borrow().len();
            files.borrow_mut().push(Progress::default());
            let open = client.tree.create(CreateRequest::durable_v2_with_lease(number.to_string())).await?;
            files.borrow_mut()[number].open = Some(open.through(&client.tree));
            open.set_end_of_file(NEW.len() as u64).await?;
            files.borrow_mut()[number].is_extended = true;
            open.write(0, NEW).await?;
            files.borrow_mut()[number].is_written = true;
        }
    };
    let failure = async {
        wait::until!(files.borrow().len() >= 2 * THREADS, "the second files");
        wait::let_pass("a random part of their copies", rand::random_range(10..100) * SLOW).await;
        scene.cut_power([]).await;
    };
    tokio::join!(join_all((0..THREADS).map(|_| copy())), failure);

    let (client, mut wrong) = (scene.again(&client).await, Vec::new());
    for Progress { open, is_extended, is_written } in files.into_inner() {
        let Some(open) = open else { continue };
        let found = fs::read(scene.path(open.path()));
        let is_kept = found
            .as_ref()
            .is_ok_and(|it| (!is_extended || it.len() == NEW.len()) && (!is_written || it == NEW));
        if !is_kept || client.reclaim(&open).await.is_err() {
            wrong.push(format!("{}: extended: {is_extended}, written: {is_written}, {found:?}", open.path()));
        }
    }
    assert_none("lost", &wrong);
}

/// One client caches many files, and another writes to all but the last, 32 at a time.
#[test(EverySamba, Ext4, Long)]
async fn a_power_cut_during_many_slow_writes_leaves_no_stale_cache() {
    const FILES: usize = 128;
    let syncs = controlled_syncs(25 * SLOW);
    let options = pair().with_preload(&syncs).with_volume(SHARE, FileSystem::Ext4);
    let mut scene = Scene::start_with(Mode::Strict, options).await;
    let (reader, writer) = (scene.client().await, scene.client().await);
    let (mut cached, mut targets) = (Vec::new(), Vec::new());
    for name in (0..FILES).map(|number| number.to_string()) {
        make_file(&scene.path(&name), OLD);
        // Beside an open without a lease, Samba would grant the reader no handle caching.
        let request = CreateRequest::new(&name).with_lease(Lease::request(LeaseState::READ));
        targets.push(writer.tree.create(request).await.unwrap());
    }
    nix::unistd::syncfs(fs::File::open(scene.path("")).unwrap()).unwrap();
    for target in &targets {
        cached.push(reader.durable(reading(target.path())).await);
    }
    let written = RefCell::new(Vec::new());
    let writes = stream::iter(&targets[..FILES - 1]).for_each_concurrent(32, async |target| {
        if target.write(0, NEW).await.is_ok() {
            written.borrow_mut().push(target.path());
        }
    });
    let failure = async {
        wait::until!(!written.borrow().is_empty(), "the first write");
        wait::let_pass("a random part of the others", rand::random_range(0..25) * SLOW).await;
        scene.cut_power([]).await;
    };
    tokio::join!(writes, failure);

    let (reader, written, mut wrong) = (scene.again(&reader).await, written.take(), Vec::new());
    for open in &cached[..FILES - 1] {
        let reclaimed = reader.tree.create(open.reconnect_request()).await;
        let has_cache = reclaimed.is_ok_and(|open| open.lease_state() != LeaseState::NONE);
        let found = fs::read(scene.path(open.path())).unwrap();
        if (has_cache && found != OLD) || (written.contains(&open.path()) && found != NEW) {
            wrong.push(format!("{}: cached: {has_cache}, {found:?}", open.path()));
        }
    }
    assert_none("stale or lost", &wrong);
    reader.reclaim(&cached[FILES - 1]).await.unwrap();
}

/// Some file systems notice only at the sync that they are full.
#[test(EverySamba, Root, Long)]
async fn a_disk_that_is_full_at_the_sync_is_disk_full_for_the_client() {
    let syncs = controlled_syncs(SLOW);
    for (mode, aio_write_size) in [(Mode::Strict, "1"), (Mode::Strict, "0"), (Mode::Relaxed, "1")] {
        let options = pair().with_preload(&syncs).with_share_option("aio write size", aio_write_size);
        let scene =
            Scene::start_with(mode, ClusterOptions { fence_agent: mode == Mode::Relaxed, ..options }).await;
        let client = scene.client().await;
        for request in [CreateRequest::new("plain"), CreateRequest::durable_v2_with_lease("durable")] {
            let open = client.tree.create(request).await.unwrap();
            fs::write(scene.path(&format!("{}.full", open.path())), "").unwrap();
            let written = open.write(0, NEW).await;
            if mode == Mode::Strict {
                assert_refused(written, NtStatus::DISK_FULL);
                assert_refused(open.copy_chunk(&open, 0, 100, 1).await, NtStatus::DISK_FULL);
                assert_refused(open.flush().await, NtStatus::DISK_FULL);
            } else {
                assert_refused(open.close().await, NtStatus::DISK_FULL);
            }
        }
        client.write("other", NEW).await;
    }
}

/// Linux and macOS send a CREATE, a change and a CLOSE as one compound.
#[test(EverySamba, Long)]
async fn a_compound_is_answered_when_its_changes_are_synced() {
    let syncs = controlled_syncs(SLOW);
    let scene = Scene::start_with(Mode::Strict, pair().with_preload(&syncs)).await;
    make_dir(&scene.path("folder"));
    let client = scene.client().await;
    client.write(r"folder\old", OLD).await;
    for (path, visit) in
        [(r"folder\old", Visit::Rename(r"folder\new".into())), (r"folder\new", Visit::Delete)]
    {
        fs::write(scene.path("folder.hold"), "").unwrap();
        let request = CreateRequest { disposition: CreateDisposition::Open, ..CreateRequest::new(path) };
        let mut compound = pin!(client.tree.visit(&request, &visit));
        assert_silent(path, &mut compound).await;
        fs::remove_file(scene.path("folder.hold")).unwrap();
        compound.await.unwrap();
    }
    assert_eq!(fs::read_dir(scene.path("folder")).unwrap().count(), 0);
}

/// The test's own client can neither sign nor encrypt. `smbclient` asks for no durable handle, and keeps
/// several requests in flight.
#[test(Samba, Smbclient, Ext4, Long)]
async fn what_a_signing_or_encrypting_client_has_saved_survives_a_power_cut() {
    let syncs = controlled_syncs(SLOW);
    let options = pair().with_preload(&syncs).with_volume(SHARE, FileSystem::Ext4);
    let mut scene = Scene::start_with(Mode::Strict, options).await;
    let dir = tempfile::tempdir().unwrap();
    let contents = Vec::from_iter((0..20_u32 << 20).map(|at| (at % 251) as u8));
    fs::write(dir.path().join("local"), &contents).unwrap();
    let protections = ["sign", "encrypt"];
    for it in protections {
        let (address, Credentials { user, password, .. }) =
            (scene.smbd().address(), scene.cluster.credentials());
        let commands = format!(
            "iosize 65536; mkdir {it}; put local {it}/new; rename {it}/new {it}/file; get {it}/file {it}"
        );
        let mut smbclient = Command::new(samba().program("smbclient").unwrap());
        smbclient.current_dir(&dir).arg(format!("//{}/{SHARE}", address.ip()));
        smbclient.args(["--port", &address.port().to_string(), "--configfile", "/dev/null"]);
        smbclient.args([
            "--user",
            &format!("{user}%{password}"),
            "--client-protection",
            it,
            "--command",
            &commands,
        ]);
        let output = smbclient.output().unwrap();
        assert!(output.status.success(), "{output:?}");
        assert!(fs::read(dir.path().join(it)).unwrap() == contents, "{it}");
    }

    scene.cut_power([]).await;

    for it in protections {
        assert!(fs::read(scene.path(it).join("file")).unwrap() == contents, "{it}");
    }
}

/// Unlike a client's TREE_DISCONNECT, this command does not wait for the requests in progress.
#[test(Samba, Long)]
async fn an_administrator_can_close_a_share_while_a_close_is_held() {
    let syncs = controlled_syncs(SLOW);
    let scene = Scene::start_with(Mode::Strict, pair().with_preload(&syncs)).await;
    make_dir(&scene.path("folder"));
    let client = scene.client().await;
    let open = client.tree.create(CreateRequest::new(r"folder\file")).await.unwrap();
    open.set_delete_pending(true).await.unwrap();
    fs::write(scene.path("folder.hold"), "").unwrap();
    let mut close = pin!(open.close());
    assert_silent("the CLOSE", &mut close).await;

    let mut smbcontrol = Command::new(samba().program("smbcontrol").unwrap());
    smbcontrol.arg("--configfile").arg(scene.smbd().config_file()).args(["smbd", "close-share", SHARE]);
    assert!(smbcontrol.status().unwrap().success());

    assert!(matches!(close.await, Err(SmbError::Disconnected { .. })));
    fs::remove_file(scene.path("folder.hold")).unwrap();
}
