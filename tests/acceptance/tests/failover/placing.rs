//! Tests placing orphans in the databases of a running `smbd`, without a cluster. Each orphan's image (the
//! data from which its records are rebuilt) is taken from a real open.

use std::{collections::BTreeSet, time::SystemTime};

use harness::{samba::images_of_opens, smb_client};
use samba::{
    EditError, ImageChange, Layout, LibtdbError, LocalDatabases, Location, OpenImage, Orphan, PlaceError,
    StoreError,
    placing::Removed,
    records::{BrlockEntry, Holder, LeaseRecord, LockingRecord, ServerId, file_key, open_global_key},
    tdb::Tdb,
};
use shim_protocol::Database;
use statedb::LeaseState;

use crate::prelude::*;

/// How long to wait for a locked record.
const LOCKED_AT_MOST: Duration = Duration::from_secs(5);

/// An `smbd` without Holdfast.
struct Server {
    site: SambaSite,
    smbd: Smbd,
    layout: Layout,
}

impl Server {
    async fn start(tools: SambaTools) -> Self {
        let layout = tools.layout();
        let (site, smbd) = single_smbd(tools, SmbdOptions::default().without_posix_locking()).await;
        Self { site, smbd, layout }
    }

    async fn connect(&self) -> (Session, Tree) {
        self.smbd.connect(&Client::new(self.site.credentials())).await.unwrap()
    }

    /// Opens and closes files, and returns the images of those opens.
    async fn images<const N: usize>(&self, requests: [CreateRequest; N]) -> [OpenImage; N] {
        let (_session, share) = self.connect().await;
        images_of_opens(&self.smbd, self.layout, &share, requests).await.try_into().expect("one for each")
    }

    fn databases(&self) -> LocalDatabases {
        open_databases(&self.smbd, self.layout).unwrap()
    }

    /// Places one orphan.
    fn place(&self, image: &OpenImage) -> Result<(), PlaceError> {
        self.databases().place(&[orphan(image)]).pop().expect("one result for one orphan")
    }

    fn record(&self, database: Database, key: &[u8]) -> Option<Vec<u8>> {
        self.smbd.database(database).fetch(key).unwrap()
    }

    /// Returns the databases that contain the open's share modes, locks or lease.
    fn shared_records(&self, image: &OpenImage) -> BTreeSet<Database> {
        let keys = shared_keys(image).into_iter();
        keys.filter_map(|(database, key)| self.record(database, &key).map(|_| database)).collect()
    }
}

/// Returns the keys of the records that an open may share with other opens: its share modes, locks and lease.
pub(crate) fn shared_keys(image: &OpenImage) -> Vec<(Database, Vec<u8>)> {
    let file = file_key(image.file()).to_vec();
    let mut keys = vec![(Database::Locking, file.clone()), (Database::Brlock, file)];
    keys.extend(image.lease_record_key().map(|key| (Database::Leases, key.to_vec())));
    keys
}

pub(super) fn open_databases(smbd: &Smbd, layout: Layout) -> Result<LocalDatabases, StoreError> {
    let location = Location::Plain { lock_directory: smbd.lock_dir() };
    LocalDatabases::open(&Tdb::load().unwrap(), &location, layout, LOCKED_AT_MOST)
}

pub(crate) fn orphan(image: &OpenImage) -> Orphan<'_> {
    Orphan { image, disconnected_at: SystemTime::now() }
}

fn leased(path: &str) -> CreateRequest {
    CreateRequest::durable_v2_with_lease(path)
}

#[test(EverySamba)]
async fn orphans_are_placed_found_purged_and_removed() {
    let mut server = Server::start(samba()).await;
    an_orphan_is_placed_found_and_removed_without_a_trace(&server).await;
    smbd_purges_an_orphan_for_another_client(&server).await;
    orphans_of_two_files_are_independent(&server).await;
    another_open_under_the_same_id_is_a_conflict_and_leaves_no_trace(&server).await;
    // Once `smbd` has stopped, Holdfast must refuse to open Samba's databases. TDB would clear them, as it
    // does whenever such a database is opened while no other process has it open.
    server.smbd.stop().await.unwrap();
    let refused = open_databases(&server.smbd, server.layout);
    assert!(matches!(refused, Err(StoreError::Tdb(LibtdbError::NotOpenElsewhere { .. }))));
}

async fn an_orphan_is_placed_found_and_removed_without_a_trace(server: &Server) {
    let [image] = server.images([leased("report.docx")]).await;
    let id = image.durable_file_id();
    assert_eq!(server.databases().remove(id, image.file()).unwrap(), Removed::Absent);

    server.place(&image).unwrap();
    let placed = server.databases().open_global(id).unwrap().expect("it was placed");
    assert_eq!(placed.holder(), Holder::Disconnected);
    assert_eq!(placed.backend_cookie.as_ref().unwrap().stat.mode, shim_protocol::MODE_TO_BE_READ);
    let all = BTreeSet::from([Database::Locking, Database::Brlock, Database::Leases]);
    assert_eq!(server.shared_records(&image), all);
    server.place(&image).unwrap();
    assert_eq!(server.databases().disconnected_opens().unwrap(), [placed]);

    assert_eq!(server.databases().remove(id, image.file()).unwrap(), Removed::Removed);
    assert_eq!(server.databases().disconnected_opens().unwrap(), []);
    assert_eq!(server.record(Database::OpenGlobal, &open_global_key(id)), None);
    assert_eq!(server.shared_records(&image), BTreeSet::new());
}

/// When another client wants the file, `smbd` purges a placed orphan like any other disconnected open. `smbd`
/// removes the share-mode entry, and without that entry the orphan cannot be reclaimed. But it leaves the
/// open's own record and the lease record behind. Placing the orphan again must not revive it.
async fn smbd_purges_an_orphan_for_another_client(server: &Server) {
    for request in [CreateRequest::durable_v2_with_batch("plan.xlsx"), leased("report.docx")] {
        let has_lease = request.lease.is_some();
        let [image] = server.images([request]).await;
        let id = image.durable_file_id();
        server.place(&image).unwrap();

        let (_session, share) = server.connect().await;
        share.create(CreateRequest::new(image.path())).await.unwrap().close().await.unwrap();
        let locking = server.record(Database::Locking, &file_key(image.file()));
        assert_eq!(image.clone().update_locking(locking.as_deref()).unwrap(), ImageChange::Gone);
        server.place(&image).unwrap();
        assert_eq!(server.record(Database::Locking, &file_key(image.file())), locking);
        assert_eq!(server.databases().remove(id, image.file()).unwrap(), Removed::Removed);
        assert_eq!(server.databases().open_global(id).unwrap(), None);
        let left = has_lease.then_some(Database::Leases);
        assert_eq!(server.shared_records(&image), left.into_iter().collect());
    }
}

async fn orphans_of_two_files_are_independent(server: &Server) {
    let batch_v1 = CreateRequest::new("notes.txt").with_oplock(OplockLevel::Batch).durable_v1();
    let images = server.images([leased("first.docx"), batch_v1]).await;
    let results = server.databases().place(&images.each_ref().map(orphan));
    assert!(results.iter().all(Result::is_ok), "{results:?}");
    let [one, other] = images.each_ref().map(|image| (image.durable_file_id(), image.file()));
    assert_eq!(server.databases().remove(one.0, one.1).unwrap(), Removed::Removed);
    assert!(server.databases().open_global(other.0).unwrap().is_some());
}

async fn another_open_under_the_same_id_is_a_conflict_and_leaves_no_trace(server: &Server) {
    let [image, mut stranger] = server.images(["one", "other"].map(leased)).await;
    server.place(&image).unwrap();

    let mut open = stranger.open_global().clone();
    (open.open_persistent_id, open.open_global_id) =
        (image.durable_file_id(), image.open_global().open_global_id);
    stranger.update_open_global(&open.encode(stranger.layout())).unwrap();
    let error = server.place(&stranger).unwrap_err();
    assert!(matches!(error, PlaceError::Edit(EditError::Conflict { .. })), "{error}");
    assert_eq!(server.record(Database::Locking, &file_key(stranger.file())), None);
}

#[test(EverySamba)]
async fn names_are_hashed_as_smbd_hashes_them() {
    let [usual] = Server::start(samba()).await.images([leased("report.docx")]).await;
    // Shares with `vfs_ceph` or `vfs_glusterfs` often have the path `/`.
    let share_options = vec![("path".to_owned(), "/".to_owned())];
    let (site, smbd) = single_smbd(samba(), SmbdOptions { share_options, ..SmbdOptions::default() }).await;
    let path = site.share_dir().join("report.docx").display().to_string()[1..].replace('/', r"\");
    let [in_root] = Server { site, smbd, layout: samba().layout() }.images([leased(&path)]).await;
    for image in [usual, in_root] {
        let hash = Tdb::load().unwrap().name_hash(&image.cookie().service_path, image.path());
        assert_eq!(hash, image.entry().name_hash, "{}", image.path());
    }
}

#[test(Samba)]
async fn orphans_that_have_ended_or_may_have_a_stale_cache_are_not_placed() {
    let server = Server::start(samba()).await;
    // The cluster has closed the first orphan before it is placed, as happens when another client opens the
    // file.
    let [ended, mut image] = server.images(["ended", "report"].map(leased)).await;
    let id = ended.durable_file_id();
    let knows = move |known| known != id;
    let results =
        server.databases().with_known_opens(knows, |_, _| false).place(&[orphan(&ended), orphan(&image)]);
    assert!(matches!(results[0], Err(PlaceError::Ended { id: of }) if of == id), "{results:?}");
    assert!(results[1].is_ok(), "the other orphan is placed: {results:?}");
    assert_eq!(server.databases().open_global(id).unwrap(), None);
    assert_eq!(server.shared_records(&ended), BTreeSet::new());
    server.databases().remove(image.durable_file_id(), image.file()).unwrap();

    // Imitate this case: another client changed the file, but the owner disconnected before it received the
    // resulting lease break.
    let read_handle = LeaseState(LeaseState::READ | LeaseState::HANDLE);
    let lease = LeaseRecord { current_state: read_handle, ..image.lease().unwrap().clone() };
    let key = image.lease_record_key().unwrap();
    image.update_lease(&key, Some(&lease.encode(server.layout))).unwrap();
    server.place(&image).unwrap();
    server.databases().remove(image.durable_file_id(), image.file()).unwrap();
    assert_eq!(image.break_lease(LeaseState::NONE), Ok(ImageChange::Changed));
    let error = server.place(&image).unwrap_err();
    assert!(matches!(error, PlaceError::Contradicted { .. }), "{error}");
    assert_eq!(server.databases().disconnected_opens().unwrap(), []);
}

/// Imitates a leftover open: the cluster has closed it, but its records remain because its `smbd` process was
/// killed during a disconnect. When Holdfast places another open of the same file, it must remove the
/// leftover share-mode entry. Older Samba versions would otherwise refuse the reclaim, because the file would
/// have a second entry.
#[test(Samba)]
async fn an_open_that_only_smbd_knows_is_removed_when_another_one_of_the_file_is_placed() {
    let server = Server::start(samba()).await;
    let request = || {
        CreateRequest::new("report")
            .with_lease(Lease::request(smb_client::LeaseState::READ_HANDLE))
            .durable_v2()
    };
    let [closed] = server.images([request()]).await;
    let [image] = server.images([request()]).await;
    server.place(&closed).unwrap();
    let closed = closed.durable_file_id();
    let placed =
        server.databases().with_known_opens(move |id| id != closed, |_, _| false).place(&[orphan(&image)]);
    assert!(placed.iter().all(Result::is_ok), "{placed:?}");
    let locking = server.record(Database::Locking, &file_key(image.file())).unwrap();
    let locking = LockingRecord::decode(server.layout, &locking).unwrap();
    let left: Vec<_> =
        locking.share_modes().unwrap().entries.iter().map(|entry| entry.share_file_id).collect();
    assert_eq!(left, [image.durable_file_id().0]);
}

#[test(Samba)]
async fn locks_of_dead_processes_are_removed_beside_damaged_records() {
    let server = Server::start(samba()).await;
    let lock = |pid| BrlockEntry {
        smblctx: 1,
        tid: 1,
        server_id: ServerId { pid, task_id: 0, vnn: u32::MAX, unique_id: 1 },
        start: 0,
        size: 1,
        fnum: 1,
        exclusive: true,
        posix: false,
        persistent: false,
    };
    let value = |locks: &[BrlockEntry]| BrlockEntry::encode_all(server.layout, locks);
    let living = lock(u64::from(std::process::id()));
    // No process can have this id.
    let dead = lock(u64::from(u32::MAX));
    let store = |key: &[u8], value: &[u8]| {
        let mut locks = server.smbd.database(Database::Brlock);
        locks.lock_chain(key, LOCKED_AT_MOST).unwrap().store(value).unwrap();
    };
    store(b"damaged 1", b"no locks");
    store(b"dead", &value(&[dead]));
    store(b"damaged 2", b"no locks");
    store(b"both", &value(&[dead, living]));

    let done = server.databases().remove_stale_locks();

    assert!(matches!(done, Err(PlaceError::Record(_))), "{done:?}");
    let record = |key: &[u8]| server.record(Database::Brlock, key);
    assert_eq!(record(b"dead"), None);
    assert_eq!(record(b"both"), Some(value(&[living])));
    assert_eq!(record(b"damaged 1").as_deref(), Some(&b"no locks"[..]));
}
