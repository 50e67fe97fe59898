//! Tests that Holdfast's own CTDB client can read and store records in a cluster's databases.

use samba::{
    CtdbError, LocalDatabases, Location, StoreError,
    ctdb::{Connection, DatabaseId, Membership, Pnn},
    databases::{ClusterStore, RecordStore, Table},
    placing::Edit,
    records::ServerId,
    tdb::Tdb,
};

use crate::ctdb::ctdbds::{Ctdbds, TIMEOUT, this_process};
use crate::prelude::*;

const TABLE: Table = Table::Leases;

/// The keys of the records that a node has, in order.
fn keys_on(node: &mut ClusterStore) -> Vec<Vec<u8>> {
    let mut keys: Vec<_> = node.records(TABLE).unwrap().into_iter().map(|record| record.key).collect();
    keys.sort();
    keys
}

/// Stores a record and returns what it was before.
fn store(node: &mut ClusterStore, key: &[u8], value: &[u8]) -> Option<Vec<u8>> {
    let mut before = None;
    let mut decide = |local: Option<&[u8]>| {
        before = local.map(<[u8]>::to_vec);
        if value.is_empty() { Edit::Delete } else { Edit::Store(value.to_vec()) }
    };
    node.edit(TABLE, key, &mut decide).expect("it can be edited");
    before
}

fn fetch(node: &mut ClusterStore, key: &[u8]) -> Option<Vec<u8>> {
    node.fetch(TABLE, key).expect("it can be fetched")
}

#[test(Samba, Ctdb, Long)]
fn one_node_returns_its_databases_and_records_and_refuses_what_it_does_not_know() {
    let tools = samba();
    let ctdbds = Ctdbds::start(&tools, 1, "");
    databases_that_no_smbd_has_attached_are_not_made(&ctdbds, &tools);
    let mut node = ctdbds.store(0);
    let mut connection = ctdbds.connect(0);
    assert_eq!(connection.pnn(), Pnn(0));
    assert!(!connection.is_recovering().unwrap());
    assert!(connection.cluster_lock().unwrap().unwrap().ends_with("/cluster.lock"));
    let map = connection.node_map().unwrap();
    assert!(map.len() == 1 && map[0].pnn == Pnn(0) && map[0].is_active(), "{map:?}");

    let name = TABLE.name();
    let id = ctdbds.attach(0, name);
    let found = connection.find_databases(&["no such.tdb", name]).unwrap();
    assert_eq!(found.into_iter().collect::<Vec<_>>(), [(name.to_owned(), id)]);
    let path = connection.database_path(id).unwrap();
    assert!(path.ends_with(format!("volatile/{name}.0")), "{}", path.display());

    assert_eq!(fetch(&mut node, b"key"), None);
    assert_eq!(store(&mut node, b"key", b"value"), None);
    assert_eq!(fetch(&mut node, b"key").as_deref(), Some(&b"value"[..]));
    assert_eq!(node.records(TABLE).unwrap().len(), 1);
    assert_eq!(store(&mut node, b"key", b"").as_deref(), Some(&b"value"[..]));
    assert_eq!(fetch(&mut node, b"key"), None);
    assert_eq!(node.records(TABLE).unwrap(), []);

    what_ctdbd_does_not_know_is_an_error(&ctdbds);
}

/// A request fails if ctdbd refuses it or does not reply in time. In both cases the connection remains
/// usable.
fn what_ctdbd_does_not_know_is_an_error(ctdbds: &Ctdbds) {
    let mut connection = Connection::open(&ctdbds.socket(0), Duration::from_secs(2)).unwrap();
    let unknown = DatabaseId(7);
    assert!(matches!(connection.open_flags(unknown), Err(CtdbError::Refused { .. })));
    let soon = Instant::now() + Duration::from_millis(200);
    let result = connection.migrate([(unknown, &b"key"[..])], soon);
    assert!(matches!(result, Err(CtdbError::Timeout { .. })), "{result:?}");
    assert!(connection.node_map().is_ok());
}

fn databases_that_no_smbd_has_attached_are_not_made(ctdbds: &Ctdbds, tools: &SambaTools) {
    let location = Location::Clustered { socket: ctdbds.socket(0) };
    let error = LocalDatabases::open(&Tdb::load().unwrap(), &location, tools.layout(), TIMEOUT).err();
    assert!(matches!(error, Some(StoreError::Ctdb(CtdbError::NoSuchDatabase { .. }))), "{error:?}");
}

#[test(Samba, Ctdb, Long)]
fn records_move_between_nodes_and_outlive_them() {
    let mut ctdbds = Ctdbds::start(&samba(), 3, "");
    let mut here = ctdbds.connect(0);
    let there = ctdbds.connect(1);
    a_process_of_another_node_exists_while_it_is_connected(&mut here);
    let mut nodes = [0, 1, 2].map(|node| ctdbds.store(node));
    a_record_goes_back_and_forth_between_nodes(&mut nodes);
    many_records_come_at_once(&mut nodes);

    let keys: Vec<_> = (0..30).map(|key| format!("recovered {key}").into_bytes()).collect();
    for (number, key) in keys.iter().enumerate() {
        assert_eq!(store(&mut nodes[number % 3], key, b"before"), None);
    }
    ctdbds.kill(1);
    store_after_the_death_of(1, &keys, &mut nodes[2]);
    drop(there);
    wait::blocking_until!(
        {
            let map = ctdbds.connect(0).node_map().unwrap();
            !map[1].is_connected() && map[2].is_connected()
        },
        "the node is disconnected"
    );
    assert!(!here.process_exists(this_process(1)).unwrap());
    ctdbds.kill(0);
    store_after_the_death_of(0, &keys, &mut nodes[2]);
    for key in &keys {
        assert_eq!(fetch(&mut nodes[2], key).as_deref(), Some(&b"after"[..]));
    }
}

/// Fetches and stores the records of `keys` through `survivor`, immediately after node `dead` was killed.
/// These requests have to wait until CTDB has recovered. After the recovery, a record is missing only if the
/// dead node had its only copy.
fn store_after_the_death_of(dead: usize, keys: &[Vec<u8>], survivor: &mut ClusterStore) {
    for (number, key) in keys.iter().enumerate().rev() {
        let before = store(survivor, key, b"after");
        let was_lost = number % 3 == dead;
        // The test kills node 1 first and node 0 second, and calls this function after each kill. The first
        // call moves all records to `survivor`, so none is lost when node 0 dies.
        let expected = if dead == 0 { &b"after"[..] } else { b"before" };
        assert_eq!(before.as_deref(), (!was_lost || dead == 0).then_some(expected), "{number}");
    }
}

fn a_record_goes_back_and_forth_between_nodes(nodes: &mut [ClusterStore; 3]) {
    let mut before = None;
    for round in 0..30_u32 {
        for (number, node) in nodes.iter_mut().enumerate() {
            let value = format!("{number} in round {round}").into_bytes();
            assert_eq!(fetch(node, b"key"), before);
            assert_eq!(store(node, b"key", &value), before);
            before = Some(value);
        }
    }
    for node in &mut *nodes {
        assert_eq!(fetch(node, b"key"), before);
        assert_eq!(keys_on(node), [b"key".to_vec()], "a record moves to the node that reads it");
    }
    // A deleted record is deleted everywhere.
    assert_eq!(store(&mut nodes[0], b"key", b""), before);
    for node in nodes {
        assert_eq!(fetch(node, b"key"), None);
    }
}

fn many_records_come_at_once(nodes: &mut [ClusterStore; 3]) {
    const RECORDS: u32 = 1000;
    let keys: Vec<_> = (0..RECORDS).map(|number| number.to_be_bytes().to_vec()).collect();
    for (number, key) in keys.iter().enumerate() {
        assert_eq!(store(&mut nodes[number % 3], key, b"value"), None);
    }
    let records: Vec<_> = keys.iter().map(|key| (TABLE, key.clone())).collect();
    nodes[1].prefetch(&records).unwrap();
    assert_eq!(keys_on(&mut nodes[1]), keys);
}

fn a_process_of_another_node_exists_while_it_is_connected(here: &mut Connection) {
    assert!(here.process_exists(this_process(0)).unwrap());
    assert!(here.process_exists(this_process(1)).unwrap());
    assert!(!here.process_exists(this_process(2)).unwrap(), "it is no client of that ctdbd");
    let another = ServerId { unique_id: 17, ..this_process(1) };
    assert!(!here.process_exists(another).unwrap(), "the process id was used again");
    let impossible = ServerId { pid: u64::MAX, ..this_process(1) };
    assert!(!here.process_exists(impossible).unwrap());
    for no_node in [9, 0xF000_0002, u32::MAX] {
        assert!(!here.process_exists(this_process(no_node)).unwrap(), "there is no node {no_node}");
    }
}

/// A node's records become invalid when the node is banned. The test also turns off TDB mutexes, to check
/// that our CTDB client detects this. The client could not open these databases if it assumed that they use
/// mutexes.
#[test(Samba, Ctdb, Long)]
fn node_that_was_banned_forgets_its_records() {
    let ctdbds = Ctdbds::start(&samba(), 2, "[database]\n\ttdb mutexes = false\n");
    let mut node = ctdbds.store(1);
    let mut other = ctdbds.store(0);
    let mut connection = ctdbds.connect(1);
    assert_eq!(store(&mut node, b"key", b"known to this node only"), None);
    assert_eq!(fetch(&mut node, b"key").as_deref(), Some(&b"known to this node only"[..]));
    assert_eq!(connection.membership().unwrap(), Membership::Member);

    connection.ban(Duration::from_secs(2)).unwrap();

    assert_eq!(connection.membership().unwrap(), Membership::Outside);
    assert_eq!(ctdbds.connect(0).membership().unwrap(), Membership::Alone);
    wait::blocking_until!(
        (0..2).all(|node| matches!(ctdbds.connect(node).membership(), Ok(Membership::Member))),
        "both are in the cluster"
    );
    assert_eq!(fetch(&mut other, b"key"), None);
    assert_eq!(fetch(&mut node, b"key"), None);
}
