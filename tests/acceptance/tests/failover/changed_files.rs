//! Tests reclaims in two situations that are normal on any server. In the first, a file's metadata or name
//! has changed since the CREATE. In the second, `smbd` shows clients a different name or different metadata
//! from what is stored on disk.

use std::{
    ffi::OsStr,
    fs::File,
    os::unix::{ffi::OsStrExt, fs::symlink},
    process::Command,
};

use rustix::fs::{XattrFlags, setxattr};
use statedb::ClusterVersion;

use crate::prelude::*;

/// The time limit for a CREATE. It is much longer than a CREATE normally takes, and much shorter than the 35
/// s for which smbd waits for a break.
const CREATE_TIMEOUT: Duration = Duration::from_secs(3);

/// DOS attributes as smbd stores them (`xattr_DOSATTRIB` version 5): an archive that was created in 2022.
const DOS_ATTRIBUTES: [u8; 24] =
    [0, 0, 5, 0, 5, 0, 0, 0, 0x11, 0, 0, 0, 0x20, 0, 0, 0, 0xb8, 0x22, 0x48, 0x35, 0x51, 0x7b, 0xd8, 0x01];

/// A test case for one file. `request` is how the client opens the file, and `file` is its path on the
/// server. `meanwhile` is applied to the file while the client is disconnected.
struct Case {
    request: CreateRequest,
    file: PathBuf,
    meanwhile: fn(&Path),
}

impl Case {
    fn new(directory: &Path, path: &str, meanwhile: fn(&Path)) -> Self {
        let request = CreateRequest::durable_v2_with_lease(path);
        Self { request, file: directory.join(path), meanwhile }
    }
}

fn nothing(_: &Path) {}

fn backed_up(file: &Path) {
    assert!(Command::new("touch").arg("-a").arg(file).status().unwrap().success());
}

fn written_back(file: &Path) {
    File::open(file).unwrap().sync_all().unwrap();
}

/// Changes that are normal for open files on every server.
fn usual_cases(directory: &Path) -> Vec<Case> {
    let case = |path, meanwhile| Case::new(directory, path, meanwhile);
    vec![case("written", written_back), case("backed up", backed_up)]
}

/// Returns cases that imitate a Linux client, which asks for the inode number in every CREATE, even in a
/// reclaim.
fn linux_cases(directory: &Path) -> Vec<Case> {
    let case = |path, durable: fn(CreateRequest) -> CreateRequest| {
        let case = Case::new(directory, path, nothing);
        let request = CreateRequest { system: ClientSystem::Linux, ..durable(case.request) };
        Case { request, ..case }
    };
    vec![case("durable v1", CreateRequest::durable_v1), case("durable v2", CreateRequest::durable_v2)]
}

/// Returns cases in which `smbd` presents a file with a different name or different metadata than it has on
/// disk. They need an `smbd` that runs with [`unusual_options`].
fn unusual_cases(directory: &Path) -> Vec<Case> {
    let outside = directory.with_file_name("outside");
    make_dir(&outside);
    for (link, target) in [("link", directory.join("target")), ("link to outside", outside.join("target"))] {
        make_file(&target, "");
        symlink(&target, directory.join(link)).unwrap();
    }
    symlink(&outside, directory.join("linked")).unwrap();
    let with_attributes = directory.join("with attributes");
    make_file(&with_attributes, "");
    setxattr(&with_attributes, "user.DOSATTRIB", &DOS_ATTRIBUTES, XattrFlags::empty()).unwrap();
    make_file(&directory.join("lower case"), "");

    let case = |path| Case::new(directory, path, nothing);
    let known_as = |path, file: &[u8]| Case { file: directory.join(OsStr::from_bytes(file)), ..case(path) };
    vec![
        case("link"),
        case("link to outside"),
        known_as(r"linked\file", b"linked/file"),
        case("with attributes"),
        known_as("Köln.txt", b"K\xf6ln.txt"),
        known_as("a ¨quoted¨ word", b"a \"quoted\" word"),
        known_as("Lower Case", b"lower case"),
    ]
}

fn unusual_options() -> SmbdOptions {
    let option = |(name, value): (&str, &str)| (name.to_owned(), value.to_owned());
    let of_share = [
        ("wide links", "yes"),
        ("follow symlinks", "yes"),
        ("store dos attributes", "no"),
        ("vfs objects", "catia fruit streams_xattr"),
        // The name on disk contains a character that Windows forbids.
        ("catia:mappings", "0x22:0xa8"),
    ];
    SmbdOptions {
        global_options: [("smb1 unix extensions", "no"), ("unix charset", "ISO-8859-1")].map(option).into(),
        share_options: of_share.map(option).into(),
        ..SmbdOptions::default()
    }
}

async fn open_all(share: &Tree, cases: &[Case]) -> Vec<Opened> {
    let mut opens = Vec::new();
    for case in cases {
        let open = share.create(case.request.clone()).await.unwrap();
        assert!(open.is_durable() && case.file.exists(), "{}", open.path());
        open.lock(&[LockElement::exclusive(0, 1)]).await.unwrap();
        for number in 0..40 {
            open.write(number * 0x10000, &[1; 4096]).await.unwrap();
        }
        opens.push(open);
    }
    opens
}

/// Reclaims each open, after first applying the `meanwhile` function of its case to the file.
async fn reclaim_all(share: &Tree, cases: &[Case], opens: Vec<Opened>) {
    for (case, open) in cases.iter().zip(opens) {
        (case.meanwhile)(&case.file);
        let open = reclaim(share, &open).await.unwrap_or_else(|lost| panic!("{}: {lost:?}", open.path()));
        open.lock(&[LockElement::unlock(0, 1)]).await.unwrap();
        open.write(0, b"still mine").await.unwrap();
        assert!(fs::read(&case.file).unwrap().starts_with(b"still mine"), "{}", open.path());
    }
}

#[test(EverySamba, Long)]
async fn an_open_survives_what_usually_happens_to_its_file() {
    let mut cluster = start_cluster().await;
    let directory = cluster.site().share_dir();
    let (client, _session, share) = new_client(&cluster, 0).await;
    let mut cases = usual_cases(&directory);
    cases.extend(linux_cases(&directory));
    let opens = open_all(&share, &cases).await;
    let deleted = open_and_delete(&share).await;
    close_beside_another_of_its_lease(&share).await;
    let made_elsewhere = open_files_of_another_program(&share, &directory).await;
    let renamed = share.create(CreateRequest::durable_v2_with_lease("before")).await.unwrap();
    assert_no_contradiction(&cluster, 0).await;

    let by_name = |path: &str| CreateRequest { path: path.to_owned(), ..renamed.reconnect_request() };
    let by_old_name = by_name("before");
    let by_new_name = by_name("after");
    // Imitate a node that dies after renaming a file, but before recording the new name. Before a real
    // rename, `smbd` would announce to the cluster that the file is about to change. Write to the file to
    // make `smbd` send such an announcement.
    fs::rename(directory.join("before"), directory.join("after")).unwrap();
    renamed.write(0, b"renamed").await.unwrap();
    cluster.kill(0).unwrap();

    let (_session, share) = cluster.connect(&client, 1).await.unwrap();
    reclaim_all(&share, &cases, opens).await;
    assert_deletions_wait_for_the_close(&share, deleted, &directory).await;
    // Because the open has a lease, smbd refuses a reclaim under the old name but keeps the open.
    assert_refused(share.create(by_old_name).await, NtStatus::INVALID_PARAMETER);
    let renamed = share.create(by_new_name).await.unwrap();
    assert_eq!(renamed.read(0, 7).await.unwrap(), b"renamed");
    let mut reclaimed = Vec::new();
    for open in made_elsewhere {
        reclaimed.push(reclaim(&share, &open).await.unwrap());
    }
    assert_no_contradiction(&cluster, 1).await;

    cluster.start_node(0).await.unwrap();
    cluster.kill(1).unwrap();
    let (_session, share) = cluster.connect(&client, 0).await.unwrap();
    for open in reclaimed {
        reclaim(&share, &open).await.unwrap();
    }
}

/// Repeats the previous test, but drains the node instead of killing it. On its own, `smbd` would refuse most
/// of these reclaims, because the files' metadata has changed since the client disconnected.
#[test(Samba, Long)]
async fn an_open_survives_what_happens_to_its_file_during_a_drain() {
    let mut cluster = start_cluster().await;
    cluster.wait_for_version(ClusterVersion::NEWEST).await.unwrap();
    let (client, session, share) = new_client(&cluster, 0).await;
    let cases = usual_cases(&cluster.site().share_dir());
    let opens = open_all(&share, &cases).await;
    cluster.drain(0).await.unwrap();
    session.ended().await;
    let (_session, share) = cluster.connect(&client, 1).await.unwrap();
    reclaim_all(&share, &cases, opens).await;
    assert_no_contradiction(&cluster, 1).await;
}

/// Opens files that were created outside Samba. Samba stores a creation time for such a file only when a
/// client first writes to it. A reclaim compares the file's creation time with the value at the CREATE. It
/// must succeed even if Samba has stored a creation time in between.
async fn open_files_of_another_program(share: &Tree, directory: &Path) -> [Opened; 2] {
    let [written, read] = ["written by both", "read"].map(async |path| {
        make_file(&directory.join(path), b"from elsewhere");
        share.create(CreateRequest::durable_v2_with_batch(path)).await.unwrap()
    });
    let written = written.await;
    let read = read.await;
    written.write(0, b"FROM").await.unwrap();
    read.read(0, 4).await.unwrap();
    [written, read]
}

#[test(EverySamba, VfsModules, Long)]
async fn an_open_survives_if_its_file_has_another_name_or_other_attributes_on_the_disk() {
    let options = ClusterOptions { smbd: unusual_options(), ..pair() };
    let mut cluster = Cluster::start(options).await.unwrap();
    let cases = unusual_cases(&cluster.site().share_dir());
    let (client, _session, share) = new_client(&cluster, 0).await;
    let opens = open_all(&share, &cases).await;
    cluster.kill(0).unwrap();
    let (_session, share) = cluster.connect(&client, 1).await.unwrap();
    reclaim_all(&share, &cases, opens).await;
}

/// The control: Samba alone, after the loss of the connection.
#[test(EverySamba, VfsModules, Long)]
async fn without_holdfast_opens_of_files_with_unusual_metadata_survive_a_lost_connection() {
    let (site, smbd) = single_smbd(samba(), unusual_options().without_posix_locking()).await;
    let directory = site.share_dir();
    let client = Client::new(site.credentials());
    let (session, share) = smbd.connect(&client).await.unwrap();
    let mut cases = unusual_cases(&directory);
    cases.extend(usual_cases(&directory).into_iter().map(|case| Case { meanwhile: nothing, ..case }));
    let opens = open_all(&share, &cases).await;
    // Flush the files now. A later writeback could change their block counts, and plain Samba would then
    // refuse the reclaims.
    cases.iter().for_each(|case| written_back(&case.file));
    let of_linux = open_all(&share, &linux_cases(&directory)).await;
    let deleted = open_and_delete(&share).await;
    smbd.lose_client(&session).await.unwrap();

    let (_session, share) = smbd.connect(&client).await.unwrap();
    reclaim_all(&share, &cases, opens).await;
    let [marked, unlinked, own] = deleted;
    assert_deletions_wait_for_the_close(&share, [marked, unlinked], &directory).await;
    for open in of_linux.into_iter().chain([own]) {
        assert_no_reclaim(&share, &open).await;
    }
}

/// Opens three files and deletes each in a different way. The first is marked for deletion by another open,
/// as on Windows. The second is unlinked, as on Linux. The third is marked by its own open.
async fn open_and_delete(share: &Tree) -> [Opened; 3] {
    let open_twice = async |path, options| {
        let request = CreateRequest::durable_v2_with_lease(path);
        let other = CreateRequest { options, ..CreateRequest::new(path).with_lease(request.lease.unwrap()) };
        (share.create(request).await.unwrap(), share.create(other).await.unwrap())
    };
    let (marked, other) = open_twice("marked", CreateOptions::NON_DIRECTORY_FILE).await;
    other.set_delete_pending(true).await.unwrap();
    other.close().await.unwrap();
    let (unlinked, other) = open_twice("unlinked", CreateOptions::DELETE_ON_CLOSE).await;
    other.close().await.unwrap();
    let own = share.create(CreateRequest::durable_v2_with_lease("own")).await.unwrap();
    own.set_delete_pending(true).await.unwrap();
    [marked, unlinked, own]
}

async fn assert_deletions_wait_for_the_close(
    share: &Tree,
    opens: impl IntoIterator<Item = Opened>,
    directory: &Path,
) {
    for open in opens {
        let open = reclaim(share, &open).await.unwrap_or_else(|lost| panic!("{}: {lost:?}", open.path()));
        open.write(0, b"temporary").await.unwrap();
        assert_eq!(open.read(0, 9).await.unwrap(), b"temporary");
        open.close().await.unwrap();
        assert!(!directory.join(open.path()).exists(), "{}", open.path());
    }
}

/// Writes to the file of a disconnected open, so that the owner's reclaim is refused. Another client then
/// opens the file. Returns that client's open, or `None` if its CREATE has to wait.
async fn open_after_a_refusal(site: &SambaSite, smbd: &Smbd) -> Option<Opened> {
    let [owner, other] = [(); 2].map(|()| Client::new(site.credentials()));
    let (session, share) = smbd.connect(&owner).await.unwrap();
    let open = share.create(CreateRequest::durable_v2_with_lease("grown")).await.unwrap();
    open.lock(&[LockElement::exclusive(0, 1)]).await.unwrap();
    smbd.lose_client(&session).await.unwrap();
    fs::write(site.share_dir().join("grown"), "by another program").unwrap();

    let (_session, share) = smbd.connect(&owner).await.unwrap();
    assert_no_reclaim(&share, &open).await;
    let (_session, share) = smbd.connect(&other).await.unwrap();
    let opened = share.create(CreateRequest::durable_v2_with_batch("grown"));
    tokio::time::timeout(CREATE_TIMEOUT, opened).await.ok().map(Result::unwrap)
}

/// Linux clients use one lease for all opens of a file, and close the first open soon after the second
/// CREATE.
async fn close_beside_another_of_its_lease(share: &Tree) {
    let request = CreateRequest::durable_v2_with_lease("a");
    let again = CreateRequest { lease: request.lease, ..CreateRequest::durable_v2_with_lease("a") };
    let first = share.create(request).await.unwrap();
    let second = share.create(again).await.unwrap();
    assert!(first.is_durable() && second.is_durable());
    first.close().await.unwrap();
    assert_eq!(second.lease_state(), LeaseState::READ_WRITE_HANDLE);
    second.close().await.unwrap();
}

/// Before 4.19.9, a refused reclaim leaves a share-mode entry behind, and every later CREATE waits for that
/// entry.
#[test(EverySamba, Long)]
async fn a_file_can_be_opened_after_a_refused_reclaim() {
    let mut cluster = start_cluster().await;
    let open = open_after_a_refusal(&cluster.site(), cluster.smbd(0)).await.expect("the CREATE has to wait");
    assert!(open.is_durable(), "something is left of the open that was refused: {open:?}");

    let directory = cluster.site().share_dir();
    let (client, session, share) = new_client(&cluster, 0).await;
    let backed_up_file = share.create(CreateRequest::durable_v2_with_lease("backed up")).await.unwrap();
    cluster.smbd(0).lose_client(&session).await.unwrap();
    backed_up(&directory.join("backed up"));
    let share = reclaim_at(&cluster, &client, 0, [&backed_up_file]).await;

    let replaced = share.create(CreateRequest::durable_v2_with_lease("replaced")).await.unwrap();
    cluster.kill(0).unwrap();
    let (_session, share) = cluster.connect(&client, 1).await.unwrap();
    // Replace the file. The reclaim must be refused even if the new file reuses the old inode number, as it
    // often does.
    fs::remove_file(directory.join("replaced")).unwrap();
    make_file(&directory.join("replaced"), "");
    assert_no_reclaim(&share, &replaced).await;
    let (_, _session, share) = new_client(&cluster, 1).await;
    let opened = share.create(CreateRequest::durable_v2_with_batch("replaced"));
    let open =
        tokio::time::timeout(5 * CREATE_TIMEOUT, opened).await.expect("the CREATE has to wait").unwrap();
    assert!(open.is_durable(), "something is left of the open that was refused: {open:?}");
}

/// The control: Samba without Holdfast.
#[test(EverySamba, Long)]
async fn without_holdfast_a_refused_reclaim_locks_the_file_before_samba_4_19_9() {
    let tools = samba();
    let has_bug = tools.release() < (19, 9);
    let (site, smbd) = single_smbd(tools, SmbdOptions::default()).await;
    assert_eq!(open_after_a_refusal(&site, &smbd).await.is_none(), has_bug);
}

/// Imitates an interrupted rename. `smbd` renames a file on disk before it updates its records, so the test
/// renames files on disk and then kills the client's `smbd` process or its node. The client reclaims its
/// opens under the new names, and must never be given a different file.
#[test(Samba, Long)]
async fn an_open_survives_a_death_in_the_middle_of_a_rename() {
    let mut cluster = start_cluster().await;
    let directory = cluster.site().share_dir();
    fs::create_dir(directory.join("folder")).unwrap();
    let owner = Client::new(cluster.credentials());
    for victim in ["process", "node"] {
        let (session, share) = cluster.connect(&owner, 0).await.unwrap();
        let names = |before: &str, after: &str| [before, after].map(|name| format!("{name} of a {victim}"));
        let leased = names("leased", "leased, renamed");
        let batch = names("batch", "batch, renamed");
        let moved = names("moved", "folder/moved");
        let mut opens = Vec::new();
        for [before, after] in [&leased, &batch, &moved] {
            let request = match before == &batch[0] {
                true => CreateRequest::durable_v2_with_batch(before),
                false => CreateRequest::durable_v2_with_lease(before),
            };
            let open = share.create(request).await.unwrap();
            opens.push((open, before, after));
        }
        for (open, before, after) in &opens {
            fs::rename(directory.join(before), directory.join(after)).unwrap();
            // Before a real rename, `smbd` announces to the cluster that the file is about to change. This
            // write makes it send such an announcement.
            open.write(0, before.as_bytes()).await.unwrap();
        }
        fs::write(directory.join(&batch[0]), "another file").unwrap();
        let [linked, link] = names("linked", "link");
        share.create(CreateRequest::new(&link)).await.unwrap().close().await.unwrap();
        fs::hard_link(directory.join(&link), directory.join(&linked)).unwrap();
        let ambiguous = share.create(CreateRequest::durable_v2_with_batch(&linked)).await.unwrap();
        fs::rename(directory.join(&linked), directory.join("folder").join(&linked)).unwrap();
        ambiguous.write(0, b"linked").await.unwrap();

        let survivor = if victim == "node" {
            cluster.kill(0).unwrap();
            1
        } else {
            cluster.smbd(0).kill_child(session.client_address()).await.unwrap();
            0
        };
        let session = owner.reconnect(cluster.smb_address(survivor), session.id()).await.unwrap();
        let share = session.tree_connect(&cluster.share(survivor)).await.unwrap();
        let mut reclaimed = Vec::new();
        for (open, before, after) in &opens {
            // A client that got no response to its rename does not know which name is valid, so try the old
            // name first. If the open has a lease, `smbd` refuses the old name but keeps the open for a
            // second attempt.
            let by_name =
                |path: &str| CreateRequest { path: path.replace('/', r"\"), ..open.reconnect_request() };
            let open = match share.create(by_name(before)).await {
                Ok(open) => open,
                Err(refusal) => {
                    assert_eq!(refusal.status(), Some(NtStatus::INVALID_PARAMETER), "{before}: {refusal}");
                    share.create(by_name(after)).await.unwrap()
                }
            };
            assert_eq!(open.read(0, 100).await.unwrap(), before.as_bytes());
            reclaimed.push(open);
        }
        // The search would find the other link, and the client might then rename or delete that one.
        assert_refused(share.create(ambiguous.reconnect_request()).await, NtStatus::OBJECT_NAME_NOT_FOUND);
        // A later rename works as usual.
        reclaimed[0].rename(&leased[0], false).await.unwrap();
        assert!(directory.join(&leased[0]).exists());
        assert_eq!(fs::read(directory.join(&batch[0])).unwrap(), b"another file");
        session.logoff().await.unwrap();
    }
}
