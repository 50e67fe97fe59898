//! Fuzzes Samba's records in every layout, and the images from which another node rebuilds an open. Also
//! fuzzes *placing*, which writes the records of an orphaned open into the databases of a surviving Samba.
//!
//! The first byte of an input says how to read the remaining bytes. It is `IMAGE`, `STORES`, or the number of
//! a [`Database`], in which case a value from that database follows.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;

use samba::placing::{
    Edit, Traces, place_byte_range_locks, place_entry, place_lease, place_open_global,
    remove_byte_range_locks, remove_entry,
};
use samba::records::{
    BrlockEntry, LeaseRecord, LockingRecord, NtTime, OpenGlobal, RecordError, TconGlobal, file_key,
};
use samba::{CaptureResult, ImageError, Layout, OpenImage};
use shim_protocol::Database;
use statedb::ShareName;

use crate::Seed;
use crate::pieces::{Pieces, join};

/// Marks an input that contains an encoded image.
const IMAGE: u8 = 0x10;

/// Marks an input that consists of length-prefixed pieces. The first piece is the value of an open's record
/// in `Database::OpenGlobal`. Each further piece describes one write to a database (a *store*): it holds the
/// number of the database, followed by the value to write.
const STORES: u8 = 0x11;

/// How many times `OpenImage::capture` may ask for more records. It asks once for the records of the open's
/// file, and once for the record of the open's lease.
const NEEDS_MAX: usize = 2;

/// Runs the check that the first byte of the input selects.
pub fn check(input: &[u8]) {
    let Some((what, rest)) = input.split_first() else { return };
    match *what {
        IMAGE => {
            if let Ok(image) = OpenImage::decode(rest) {
                check_image(&image);
            }
        }
        STORES => Layout::ALL.into_iter().for_each(|layout| check_stores(layout, rest)),
        number => {
            if let Some(database) = Database::from_wire(number) {
                Layout::ALL.into_iter().for_each(|layout| check_record(layout, database, rest));
            }
        }
    }
}

/// Checks that a decoded value is encoded to the same bytes, except for the padding in `brlock.tdb`, which
/// may have any value.
fn check_record(layout: Layout, database: Database, value: &[u8]) {
    match round_trip(layout, database, value) {
        Ok(again) if database == Database::Brlock => {
            assert_eq!(again.len(), value.len());
            assert_eq!(round_trip(layout, database, &again), Ok(again));
        }
        Ok(again) => assert_eq!(again, value),
        Err(error) => {
            assert_eq!(error.record, database, "{error}");
            assert!(error.offset <= value.len(), "{error}");
        }
    }
}

fn round_trip(layout: Layout, database: Database, value: &[u8]) -> Result<Vec<u8>, RecordError> {
    Ok(match database {
        Database::OpenGlobal => OpenGlobal::decode(layout, value)?.encode(layout),
        Database::Locking => LockingRecord::decode(layout, value)?.encode(layout),
        Database::Leases => LeaseRecord::decode(layout, value)?.encode(layout),
        Database::Brlock => BrlockEntry::encode_all(layout, &BrlockEntry::decode_all(layout, value)?),
        Database::TconGlobal => TconGlobal::decode(layout, value)?.encode(layout),
    })
}

/// Builds the image of an open from the records in a `STORES` input. Then updates the image with each
/// database write in the input, and checks the result.
fn check_stores(layout: Layout, input: &[u8]) {
    let mut pieces = Pieces(input);
    let Some(open_global) = pieces.next() else { return };
    let stores: Vec<_> = pieces.filter_map(store).collect();
    let Some(mut image) = capture(layout, open_global, &stores) else { return };
    check_image(&image);

    for (database, value) in stores {
        let before = image.clone();
        let lease_key = image.lease_record_key().unwrap_or_default();
        let updated = match database {
            Database::OpenGlobal => image.update_open_global(value),
            Database::Locking => image.update_locking(Some(value)),
            Database::Leases => image.update_lease(&lease_key, Some(value)),
            // Byte-range locks are not part of an image.
            Database::Brlock | Database::TconGlobal => continue,
        };
        match updated {
            Ok(samba::ImageChange::Changed) => check_image(&image),
            Ok(samba::ImageChange::Same | samba::ImageChange::Gone) | Err(_) => assert_eq!(image, before),
        }
        if database == Database::Locking
            && let Ok(locking) = LockingRecord::decode(layout, value)
        {
            check_placing(&image, locking);
        }
    }
}

fn store(piece: &[u8]) -> Option<(Database, &[u8])> {
    let (number, value) = piece.split_first()?;
    Some((Database::from_wire(*number)?, value))
}

/// Captures the image of the open. When the capture asks for another record, it is given the first value that
/// `stores` has for that database.
fn capture(layout: Layout, open_global: &[u8], stores: &[(Database, &[u8])]) -> Option<OpenImage> {
    let mut records = BTreeMap::new();
    for _ in 0..=NEEDS_MAX {
        match OpenImage::capture(layout, open_global, &records) {
            Ok(CaptureResult::Complete(image)) => return Some(*image),
            Ok(CaptureResult::Need(keys)) => {
                for key in keys {
                    let stored = stores.iter().find(|(database, _)| *database == key.database);
                    let before = records.insert(key, stored.map(|(_, value)| value.to_vec()));
                    assert_eq!(before, None, "it asks for a record again");
                }
            }
            Err(error) => {
                assert!(!error.to_string().is_empty());
                return None;
            }
        }
    }
    panic!("it requests too many records");
}

/// Checks that an image is unchanged after encoding and decoding. Also checks that `describe` works for the
/// image, and that its open can be placed (written into Samba's records).
fn check_image(image: &OpenImage) {
    assert_eq!(OpenImage::decode(&image.encode()).as_ref(), Ok(image));
    let description = image.describe(ShareName::new("share"));
    assert_eq!(description.durable_file_id, image.durable_file_id());
    assert_eq!(description.image[..], image.encode());
    check_placing(image, LockingRecord::default());
    for layout in Layout::ALL {
        match image.in_layout(layout) {
            Ok(turned) => assert_eq!(OpenImage::decode(&turned.encode()), Ok(turned)),
            Err(error) => assert!(matches!(error, ImageError::NotInLayout { .. }), "{error}"),
        }
    }
}

/// Checks that placing an open (writing it into Samba's records) a second time changes nothing. Also checks
/// that the placed entries can be removed again.
fn check_placing(image: &OpenImage, locking: LockingRecord) {
    let is_alive = |_| false;
    let place_open = |local: Option<&OpenGlobal>| place_open_global(local, image, NtTime(1), is_alive);
    if let Ok(Edit::Store(placed)) = place_open(None) {
        let value = placed.encode(image.layout());
        assert_eq!(OpenGlobal::decode(image.layout(), &value).as_ref(), Ok(&placed));
        assert_eq!(place_open(Some(&placed)), Ok(Edit::Keep));
    }

    let traces = Traces::of_orphan(image, None, is_alive);
    let mut placed = locking;
    if place_entry(&mut placed, image, traces) == Ok(true) {
        let value = placed.encode(image.layout());
        assert_eq!(LockingRecord::decode(image.layout(), &value).as_ref(), Ok(&placed));
        assert_eq!(place_entry(&mut placed, image, traces), Ok(false));
        let removal = remove_entry(Some(placed), image.file(), traces).expect("no process holds the lock");
        match removal.edit {
            Edit::Store(without) => assert!(!without.has_disconnected(image.durable_file_id())),
            Edit::Delete => {}
            Edit::Keep => panic!("it was there"),
        }
    }

    if let Some(lease) = image.lease() {
        let Edit::Store(placed) = place_lease(None, lease) else { panic!("there was none") };
        assert_eq!(place_lease(Some(placed), lease), Edit::Keep);
    }

    if let Edit::Store(placed) = place_byte_range_locks(&[], image, traces) {
        assert_eq!(place_byte_range_locks(&placed, image, traces), Edit::Keep);
        assert_eq!(remove_byte_range_locks(&placed, &[traces]), Edit::Delete);
    }
}

/// Returns the initial fuzz inputs, which are made from the records of a real `smbd`. There is one input for
/// each record, plus an `IMAGE` and a `STORES` input for each durable open.
#[must_use]
pub fn seeds() -> Vec<Seed> {
    let mut seeds = Vec::new();
    for Situation { layout, name, records } in Layout::ALL.into_iter().flat_map(situations) {
        let situation = format!("{layout}-{name}");
        for (index, Stored { database, value, .. }) in records.iter().enumerate() {
            let name = format!("{situation}-{index}-{}", database.file_name().trim_end_matches(".tdb"));
            seeds.push((name, [&[*database as u8], value.as_slice()].concat()));
        }
        for (index, Stored { value, .. }) in records.iter().enumerate().filter(is_open) {
            let Some(image) = situation_image(layout, value, &records) else { continue };
            seeds
                .push((format!("{situation}-{index}-image"), [&[IMAGE], image.encode().as_slice()].concat()));
            seeds.push((format!("{situation}-{index}-stores"), stores_seed(&image, value, &records)));
        }
    }
    seeds
}

/// A record that a real `smbd` has stored.
struct Stored {
    database: Database,
    key: Vec<u8>,
    value: Vec<u8>,
}

/// The contents of one file in `samba/records/testdata`: the records of a real `smbd` in one situation.
struct Situation {
    layout: Layout,
    name: String,
    records: Vec<Stored>,
}

fn is_open((_, Stored { database, .. }): &(usize, &Stored)) -> bool {
    *database == Database::OpenGlobal
}

fn situation_image(layout: Layout, open_global: &[u8], records: &[Stored]) -> Option<OpenImage> {
    let open = OpenGlobal::decode(layout, open_global).ok()?;
    let file = open.backend_cookie.as_ref()?.file;
    let is_ours = |database, key: &[u8]| match database {
        Database::Locking | Database::Brlock => *key == file_key(file),
        _ => true,
    };
    let stores: Vec<_> = records
        .iter()
        .filter(|Stored { database, key, .. }| is_ours(*database, key))
        .map(|Stored { database, value, .. }| (*database, value.as_slice()))
        .collect();
    capture(layout, open_global, &stores)
}

/// Builds a seed from the open's own record, followed by the other records that concern the open.
fn stores_seed(image: &OpenImage, open_global: &[u8], records: &[Stored]) -> Vec<u8> {
    let concerns = |database, key: &[u8]| match database {
        Database::Locking | Database::Brlock => *key == file_key(image.file()),
        Database::Leases => image.lease_record_key().is_some_and(|own| *key == own),
        Database::OpenGlobal => *key == samba::records::open_global_key(image.durable_file_id()),
        Database::TconGlobal => false,
    };
    let stores: Vec<_> = records
        .iter()
        .filter(|Stored { database, key, .. }| concerns(*database, key))
        .map(|Stored { database, value, .. }| [&[*database as u8], value.as_slice()].concat())
        .collect();
    let pieces = std::iter::once(open_global).chain(stores.iter().map(Vec::as_slice));
    [vec![STORES], join(pieces)].concat()
}

/// Reads the files for one record layout from `samba/records/testdata`. The README there explains their
/// format.
fn situations(layout: Layout) -> Vec<Situation> {
    let directory = Path::new(env!("CARGO_MANIFEST_DIR"))
        .join("../../samba/records/testdata")
        .join(format!("v{}", layout.to_string().replace('.', "_")));
    let mut situations: Vec<_> = fs::read_dir(&directory)
        .unwrap_or_else(|error| panic!("{}: {error}", directory.display()))
        .map(|entry| {
            let path = entry.expect("the directory can be read").path();
            let name = path.file_stem().expect("a file has a name").to_string_lossy().into_owned();
            let text =
                fs::read_to_string(&path).unwrap_or_else(|error| panic!("{}: {error}", path.display()));
            let records = text.lines().filter(|line| !line.starts_with('#')).map(stored).collect();
            Situation { layout, name, records }
        })
        .collect();
    situations.sort_by(|one, other| one.name.cmp(&other.name));
    situations
}

fn stored(line: &str) -> Stored {
    let [database, key, value] = line.split(' ').collect::<Vec<_>>()[..] else {
        panic!("not a database, a key and a value: {line}")
    };
    let database = Database::from_file_name(database.as_bytes()).expect("it is a known database");
    Stored { database, key: unhex(key), value: unhex(value) }
}

fn unhex(text: &str) -> Vec<u8> {
    let (pairs, rest) = text.as_bytes().as_chunks::<2>();
    assert!(rest.is_empty(), "half a byte in {text}");
    let byte = |pair: &[u8; 2]| u8::from_str_radix(str::from_utf8(pair).ok()?, 16).ok();
    pairs.iter().map(|pair| byte(pair).expect("the file is in hexadecimal")).collect()
}
