//! Tests placing orphans in the databases of a CTDB cluster.

use std::{
    collections::BTreeMap,
    time::{Duration, Instant},
};

use harness::{
    samba::{SambaSite, Smbd, SmbdOptions, images_of_opens},
    smb_client::{Client, CreateRequest, Tree},
};
use runner::wait;
use samba::{
    CtdbError, EditError, ImageChange, Layout, LocalDatabases, Location, OpenImage, PlaceError, StoreError,
    databases::{RecordStore, Table},
    placing::{Edit, Removed},
    records::{Holder, LockingRecord, OpenGlobal, file_key, open_global_key},
    tdb::Tdb,
};
use shim_protocol::Database;
use statedb::ShareAccess;

use crate::{
    ctdb::ctdbds::{Ctdbds, TIMEOUT, this_process},
    failover::placing::{orphan, shared_keys},
    samba,
};

/// Three `ctdbd`s, and a single `smbd` on node 1. That `smbd` created the databases when it started.
struct Cluster {
    // This field is dropped first, so that no process outlives its directories.
    smbd: Smbd,
    ctdbds: Ctdbds,
    site: SambaSite,
    layout: Layout,
}

impl Cluster {
    async fn start() -> Self {
        let tools = samba();
        let mut ctdbds = Ctdbds::start(&tools, 3, "");
        let layout = tools.layout();
        ctdbds.all_healthy().await;
        let site = SambaSite::new(tools).unwrap();
        let options = SmbdOptions { ctdbd_socket: Some(ctdbds.socket(1)), ..SmbdOptions::default() };
        let mut smbd = site.smbd("clustered", options.without_posix_locking()).unwrap();
        site.create_clustered_users(&smbd).unwrap();
        smbd.start().await.unwrap();
        Self { smbd, ctdbds, site, layout }
    }

    /// Connects a client to an `smbd` of the site.
    async fn connect(&self, smbd: &Smbd) -> Tree {
        smbd.connect(&Client::new(self.site.credentials())).await.unwrap().1
    }

    fn databases(&self, node: usize) -> LocalDatabases {
        self.try_databases(node, TIMEOUT).expect("the cluster runs")
    }

    fn try_databases(&self, node: usize, timeout: Duration) -> Result<LocalDatabases, StoreError> {
        let location = Location::Clustered { socket: self.ctdbds.socket(node) };
        LocalDatabases::open(&Tdb::load().unwrap(), &location, self.layout, timeout)
    }

    /// Places one orphan.
    fn place(&self, node: usize, image: &OpenImage) -> Result<(), PlaceError> {
        self.databases(node).place(&[orphan(image)]).pop().expect("one result for one orphan")
    }

    fn record(&self, node: usize, database: Database, key: &[u8]) -> Option<Vec<u8>> {
        let table = Table::ALL.into_iter().find(|table| Database::from(*table) == database).unwrap();
        self.ctdbds.store(node).fetch(table, key).expect("it can be fetched")
    }

    /// Returns the records that an open may share with other opens: its share modes, locks and lease.
    fn shared_records(&self, node: usize, image: &OpenImage) -> BTreeMap<Database, Vec<u8>> {
        let keys = shared_keys(image).into_iter();
        keys.filter_map(|(database, key)| Some((database, self.record(node, database, &key)?))).collect()
    }

    fn store(&self, node: usize, table: Table, key: &[u8], value: &[u8]) {
        let mut decide = |_: Option<&[u8]>| Edit::Store(value.to_vec());
        self.ctdbds.store(node).edit(table, key, &mut decide).expect("it can be stored");
    }
}

/// How many orphans are placed at once.
const MANY: usize = 1000;

#[test(Samba, Ctdb, Manual)]
async fn orphans_are_placed_found_purged_and_removed_on_all_nodes() {
    let mut cluster = Cluster::start().await;
    // To get images for the orphans, open files on a separate `smbd` without CTDB, copy the records of these
    // opens, and close them again.
    let mut separate = cluster.site.smbd("separate", SmbdOptions::default()).unwrap();
    separate.start().await.unwrap();
    let share = cluster.connect(&separate).await;
    let images = async |requests: Vec<CreateRequest>| {
        images_of_opens(&separate, cluster.layout, &share, requests).await
    };
    let leased = ["leased", "ended"].map(CreateRequest::durable_v2_with_lease).into();
    let [leased, ended] = <[_; 2]>::try_from(images(leased).await).unwrap();
    let batch = ["batch", "held", "leased"].map(CreateRequest::durable_v2_with_batch).into();
    let [batch, held, rival] = <[_; 3]>::try_from(images(batch).await).unwrap();
    let rival = rival.with_byte_range_locks(Vec::new());
    let many = (0..MANY).map(|number| CreateRequest::durable_v2_with_batch(format!("file {number}")));
    let many = images(many.collect()).await;
    separate.kill().unwrap();

    an_orphan_is_placed_through_one_node_and_found_and_removed_through_others(&cluster, &leased);
    a_contradicted_orphan_is_not_placed_and_leaves_no_trace(&cluster, &leased, &rival);
    records_that_a_recovery_brings_back_do_not_count_if_their_open_has_ended(&cluster, &ended);
    smbd_of_another_node_finds_the_orphan(&cluster, &batch).await;

    // An open's record survives the death of the open's node if another node was the last to use the record.
    // The surviving record still names the old process, and only CTDB knows whether that process is alive.
    // Check that the orphan cannot be placed until the process is gone.
    let id = held.durable_file_id();
    let process = cluster.ctdbds.connect(1);
    let record = OpenGlobal { server_id: this_process(1), ..held.open_global().clone() };
    cluster.store(0, Table::OpenGlobal, &open_global_key(id), &record.encode(cluster.layout));
    let error = cluster.place(0, &held).unwrap_err();
    assert!(matches!(error, PlaceError::Edit(EditError::Conflict { .. })), "{error}");
    assert_eq!(cluster.databases(0).remove(id, held.file()).unwrap(), Removed::Claimed);

    a_thousand_orphans_of_a_dead_node_are_placed(&mut cluster, &many);

    drop(process);
    cluster.place(0, &held).unwrap();
    let placed = cluster.databases(2).open_global(id).unwrap().expect("it was placed");
    assert_eq!(placed.holder(), Holder::Disconnected);

    without_a_cluster_one_orphan_fails_and_the_rest_are_not_tried(&mut cluster, &many);
}

fn an_orphan_is_placed_through_one_node_and_found_and_removed_through_others(
    cluster: &Cluster,
    image: &OpenImage,
) {
    let id = image.durable_file_id();
    assert_eq!(cluster.databases(0).remove(id, image.file()).unwrap(), Removed::Absent);

    cluster.place(0, image).unwrap();
    let placed = cluster.databases(1).open_global(id).unwrap().expect("it was placed");
    assert_eq!(placed.holder(), Holder::Disconnected);
    assert_eq!(cluster.shared_records(1, image).len(), 3);
    assert_eq!(cluster.databases(1).disconnected_opens().unwrap(), [placed]);
    // Placing the orphan again changes nothing, on any node.
    for node in [0, 1] {
        cluster.place(node, image).unwrap();
    }

    assert_eq!(cluster.databases(2).remove(id, image.file()).unwrap(), Removed::Removed);
    for node in [0, 1, 2] {
        assert_eq!(cluster.databases(node).open_global(id).unwrap(), None);
        assert_eq!(cluster.databases(node).disconnected_opens().unwrap(), []);
        assert_eq!(cluster.shared_records(node, image), BTreeMap::new());
    }
}

/// Before the orphan is placed, another client opens its file in a way that conflicts with the orphan.
fn a_contradicted_orphan_is_not_placed_and_leaves_no_trace(
    cluster: &Cluster,
    image: &OpenImage,
    rival: &OpenImage,
) {
    cluster.place(0, rival).unwrap();
    let key = file_key(image.file());
    let locking = cluster.record(0, Database::Locking, &key).expect("it was placed");
    let mut locking = LockingRecord::decode(cluster.layout, &locking).unwrap();
    let share_modes = locking.lock.as_mut().unwrap().share_modes.as_mut().unwrap();
    share_modes.entries[0].server_id = this_process(1);
    share_modes.entries[0].share_access = ShareAccess(0);
    let process = cluster.ctdbds.connect(1);
    let locking = locking.encode(cluster.layout);
    cluster.store(1, Table::Locking, &key, &locking);

    let error = cluster.place(0, image).unwrap_err();
    assert!(matches!(error, PlaceError::Contradicted { id } if id == image.durable_file_id()), "{error}");
    assert_eq!(cluster.databases(0).open_global(image.durable_file_id()).unwrap(), None);
    assert_eq!(cluster.shared_records(1, image), BTreeMap::from([(Database::Locking, locking)]));
    // Once the process that holds the conflicting open has ended, nothing conflicts with the orphan any more.
    drop(process);
    wait::blocking_until!(
        cluster.ctdbds.connect(0).process_exists(this_process(1)).is_ok_and(|exists| !exists),
        "ctdbd has seen the process go"
    );
    cluster.place(0, image).unwrap();
}

/// A CTDB recovery brings back the records of an orphan that has since been reclaimed and closed. These
/// records must not make the file count as open, and the byte-range locks in them must be removed. But a lock
/// must be kept if its open belongs to an unprotected share.
fn records_that_a_recovery_brings_back_do_not_count_if_their_open_has_ended(
    cluster: &Cluster,
    image: &OpenImage,
) {
    let id = image.durable_file_id();
    let file = image.file();
    let locks = || cluster.record(0, Database::Brlock, &file_key(file));
    cluster.place(0, image).unwrap();
    assert!(locks().is_some());

    // The control: the records are kept if the cluster knows the open, or if the open may belong to an
    // unprotected share.
    for (is_known, may_exist) in [(true, false), (false, true)] {
        let databases = || cluster.databases(0).with_known_opens(move |_| is_known, move |_, _| may_exist);
        databases().remove_stale_locks().unwrap();
        databases().remove_stale_entries(file).unwrap();
        assert!(locks().is_some(), "known: {is_known}");
        let share_modes = cluster.record(0, Database::Locking, &file_key(file));
        assert!(share_modes.is_some_and(|record| !record.is_empty()), "known: {is_known}");
    }

    let databases = || cluster.databases(0).with_known_opens(move |known| known != id, |_, _| false);
    databases().remove_stale_locks().unwrap();
    assert_eq!(locks(), None);
    databases().remove_stale_entries(file).unwrap();
    assert_eq!(cluster.record(0, Database::Locking, &file_key(file)), None);
}

/// An `smbd` sees an orphan that another node has placed. When another client wants the file, the `smbd`
/// purges the orphan as usual. The test also checks that other nodes can ask CTDB whether a process of that
/// `smbd` exists.
async fn smbd_of_another_node_finds_the_orphan(cluster: &Cluster, image: &OpenImage) {
    let locking = |node| cluster.record(node, Database::Locking, &file_key(image.file()));
    let share = cluster.connect(&cluster.smbd).await;
    let open = share.create(CreateRequest::new(image.path())).await.unwrap();
    let record = LockingRecord::decode(cluster.layout, &locking(0).expect("it is open")).unwrap();
    let holder = record.share_modes().expect("it is open").entries[0].server_id;
    assert_eq!(holder.vnn, 1);
    let exists = |ctdbds: &Ctdbds| ctdbds.connect(0).process_exists(holder).unwrap();
    assert!(exists(&cluster.ctdbds));
    open.close().await.unwrap();
    share.session().drop_connection().await;
    wait::blocking_until!(!exists(&cluster.ctdbds), "its process has ended");

    cluster.place(0, image).unwrap();
    let share = cluster.connect(&cluster.smbd).await;
    share.create(CreateRequest::new(image.path())).await.unwrap().close().await.unwrap();
    let given_up = locking(2);
    assert_eq!(image.clone().update_locking(given_up.as_deref()).unwrap(), ImageChange::Gone);
    // The purge has left only the record in `smbXsrv_open_global.tdb` to remove. We need not test placing the
    // purged orphan again: a real cluster never does that, because it closes the open before it lets `smbd`
    // complete the purge.
    let removed = cluster.databases(2).remove(image.durable_file_id(), image.file());
    assert_eq!(removed.unwrap(), Removed::Removed);
}

/// A node dies, and the records of its thousand opens are lost. Another node places them all in one batch,
/// starting before CTDB has noticed the death.
fn a_thousand_orphans_of_a_dead_node_are_placed(cluster: &mut Cluster, images: &[OpenImage]) {
    let orphans: Vec<_> = images.iter().map(orphan).collect();
    let placed = cluster.databases(1).place(&orphans);
    assert!(placed.iter().all(Result::is_ok), "{placed:?}");
    cluster.ctdbds.kill(1);

    let killed = Instant::now();
    let mut databases = cluster.databases(0);
    let lost = databases.open_global(images[0].durable_file_id()).unwrap();
    assert_eq!(lost, None, "its records died with the node");
    let recovered = Instant::now();
    let placed = databases.place(&orphans);
    assert!(placed.iter().all(Result::is_ok), "{placed:?}");
    eprintln!("recovery {:?}, {} orphans {:?}", recovered - killed, orphans.len(), recovered.elapsed());
    drop(databases);

    let mut databases = cluster.databases(2);
    for image in images {
        let placed = databases.open_global(image.durable_file_id()).unwrap().expect("it was placed");
        assert_eq!(placed.holder(), Holder::Disconnected);
    }
}

/// When CTDB is unreachable, placing must give up after the first orphan instead of trying every orphan in
/// turn.
fn without_a_cluster_one_orphan_fails_and_the_rest_are_not_tried(
    cluster: &mut Cluster,
    images: &[OpenImage],
) {
    const SHORT_TIMEOUT: Duration = Duration::from_secs(5);
    let mut databases = cluster.try_databases(0, SHORT_TIMEOUT).expect("the cluster runs");
    cluster.ctdbds.kill(0);
    let results = databases.place(&images.iter().map(orphan).collect::<Vec<_>>());
    let (not_tried, tried): (Vec<_>, Vec<_>) =
        results.iter().partition(|result| matches!(result, Err(PlaceError::NotTried)));
    assert!(matches!(tried[..], [Err(PlaceError::Store(StoreError::Ctdb(_)))]), "{tried:?}");
    assert_eq!(not_tried.len() + 1, images.len());
    let error = cluster.try_databases(0, SHORT_TIMEOUT).err();
    assert!(matches!(error, Some(StoreError::Ctdb(CtdbError::Connect { .. }))), "{error:?}");
}
