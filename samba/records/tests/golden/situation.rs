//! Reads `testdata/`.

use std::collections::BTreeMap;
use std::fs;
use std::path::PathBuf;

use samba::placing::{Edit, EditError, Traces, place_entry};
use samba::records::{
    BrlockEntry, DeleteMark, LockingRecord, OpenGlobal, ShareModeEntry, ShareModes, file_key,
};
use samba::{CaptureResult, Layout, OpenImage};
use shim_protocol::{Database, RecordKey};

/// The edit that adds an orphan to the share modes of its file.
pub(crate) fn entry_placed(
    local: Option<LockingRecord>,
    image: &OpenImage,
    traces: Traces,
) -> Result<Edit<LockingRecord>, EditError> {
    let mut record = local.unwrap_or_default();
    let is_changed = place_entry(&mut record, image, traces)?;
    Ok(if is_changed { Edit::Store(record) } else { Edit::Keep })
}

/// A share-mode record in which the orphan is the only open.
pub(crate) fn placed_alone(image: &OpenImage) -> LockingRecord {
    stored(entry_placed(None, image, Traces::of_record(image.durable_file_id(), None)).unwrap())
}

/// Builds a share-mode record for the file of `image` that contains exactly `entries`.
pub(crate) fn record_of(image: &OpenImage, entries: &[ShareModeEntry]) -> LockingRecord {
    let mut record = placed_alone(image);
    share_modes_of(&mut record).entries = entries.to_vec();
    record
}

/// Builds a delete-on-close mark for the file name with this hash.
pub(crate) fn delete_mark(name_hash: u32) -> DeleteMark {
    DeleteMark { name_hash, ..DeleteMark::default() }
}

/// Loads the recorded scenario `name` from `testdata/`, once for each Samba record layout.
pub(crate) fn situations(name: &str) -> Vec<Situation> {
    Layout::ALL.map(|layout| Situation::load(layout, name)).into()
}

/// Returns one image per Samba record layout for the recorded scenario `name`, which must have exactly one
/// durable open.
pub(crate) fn images(name: &str) -> Vec<OpenImage> {
    situations(name).iter().map(Situation::image).collect()
}

/// The value that an edit stores.
pub(crate) fn stored<T: std::fmt::Debug>(edit: Edit<T>) -> T {
    match edit {
        Edit::Store(value) => value,
        edit => panic!("nothing is stored: {edit:?}"),
    }
}

/// Returns the share modes in `record`. Panics if it has none.
pub(crate) fn share_modes_of(record: &mut LockingRecord) -> &mut ShareModes {
    record.lock.as_mut().unwrap().share_modes.as_mut().unwrap()
}

/// The records that a real smbd wrote in one scenario, loaded from a file in `testdata/`.
pub(crate) struct Situation {
    pub(crate) layout: Layout,
    pub(crate) name: String,
    pub(crate) records: Vec<StoredRecord>,
}

pub(crate) struct StoredRecord {
    pub(crate) database: Database,
    pub(crate) key: Vec<u8>,
    pub(crate) value: Vec<u8>,
}

impl Situation {
    pub(crate) fn load(layout: Layout, name: &str) -> Self {
        let path = testdata(layout).join(format!("{name}.txt"));
        let text = fs::read_to_string(&path).unwrap_or_else(|error| panic!("{}: {error}", path.display()));
        let records = text.lines().filter(|line| !line.starts_with('#')).map(|line| {
            let mut words = line.split(' ');
            let mut word = || words.next().expect("database, key and value");
            let database = Database::from_file_name(word().as_bytes()).expect("a database of ours");
            StoredRecord { database, key: unhex(word()), value: unhex(word()) }
        });
        Self { layout, name: name.to_owned(), records: records.collect() }
    }

    /// Loads all scenarios that were recorded for `layout`.
    pub(crate) fn all(layout: Layout) -> Vec<Self> {
        let mut names: Vec<_> = fs::read_dir(testdata(layout))
            .expect("testdata is there")
            .map(|entry| entry.expect("it can be read").path())
            .map(|path| path.file_stem().expect("a name").to_str().expect("UTF-8").to_owned())
            .collect();
        names.sort();
        names.iter().map(|name| Self::load(layout, name)).collect()
    }

    /// Returns the values of the records in `database`. Skips the replay cache entries that newer Samba
    /// versions keep in the database of opens.
    pub(crate) fn values(&self, database: Database) -> impl Iterator<Item = &[u8]> {
        let records = self
            .records
            .iter()
            .filter(move |record| record.database == database && is_known(database, &record.key));
        records.map(|record| record.value.as_slice())
    }

    pub(crate) fn value(&self, database: Database) -> &[u8] {
        let mut values = self.values(database);
        let value = values.next().unwrap_or_else(|| panic!("{} has no record of {database}", self.name));
        assert!(values.next().is_none(), "{} has several records of {database}", self.name);
        value
    }

    pub(crate) fn locking(&self) -> LockingRecord {
        LockingRecord::decode(self.layout, self.value(Database::Locking)).unwrap()
    }

    pub(crate) fn open_global(&self) -> OpenGlobal {
        OpenGlobal::decode(self.layout, self.value(Database::OpenGlobal)).unwrap()
    }

    /// The durable opens, in no particular order.
    pub(crate) fn durable_opens(&self) -> Vec<OpenGlobal> {
        self.values(Database::OpenGlobal)
            .map(|value| OpenGlobal::decode(self.layout, value).unwrap())
            .filter(|open| open.durable)
            .collect()
    }

    /// The values of the requested records, as the shim would return them.
    pub(crate) fn answers(&self, keys: &[RecordKey]) -> BTreeMap<RecordKey, Option<Vec<u8>>> {
        let find = |key: &RecordKey| {
            let mut records = self.records.iter();
            records.find(|record| record.database == key.database && record.key == key.key)
        };
        keys.iter().map(|key| (key.clone(), find(key).map(|record| record.value.clone()))).collect()
    }

    /// Captures the image of a durable open. Like the sidecar, this supplies the records that
    /// `OpenImage::capture` asks for until the image is complete.
    pub(crate) fn capture(&self, open: &OpenGlobal) -> OpenImage {
        let value = open.encode(self.layout);
        let mut records = BTreeMap::new();
        loop {
            match OpenImage::capture(self.layout, &value, &records).unwrap() {
                CaptureResult::Complete(image) => {
                    let own = BrlockEntry::ranges_of(image.durable_file_id(), &self.locks(&image));
                    return image.with_byte_range_locks(own);
                }
                CaptureResult::Need(keys) => {
                    assert!(keys.iter().all(|key| !records.contains_key(key)), "asks again: {keys:?}");
                    records.extend(self.answers(&keys));
                }
            }
        }
    }

    /// The image of the only durable open.
    pub(crate) fn image(&self) -> OpenImage {
        let opens = self.durable_opens();
        assert_eq!(opens.len(), 1, "{}", self.name);
        self.capture(&opens[0])
    }

    /// The images of the two durable opens.
    pub(crate) fn two_images(&self) -> [OpenImage; 2] {
        let images: Vec<_> = self.durable_opens().iter().map(|open| self.capture(open)).collect();
        images.try_into().unwrap()
    }

    /// All byte-range locks of the image's file.
    pub(crate) fn locks(&self, image: &OpenImage) -> Vec<BrlockEntry> {
        let key = RecordKey { database: Database::Brlock, key: file_key(image.file()).to_vec() };
        let value = self.answers(std::slice::from_ref(&key)).remove(&key).flatten().unwrap_or_default();
        BrlockEntry::decode_all(self.layout, &value).unwrap()
    }
}

/// Whether this crate can decode the record with this key. It cannot decode the replay cache, which Samba
/// 4.23 and later keep in the database of opens, under keys of a different length.
pub(crate) fn is_known(database: Database, key: &[u8]) -> bool {
    database != Database::OpenGlobal || key.len() == size_of::<u32>()
}

fn testdata(layout: Layout) -> PathBuf {
    let directory = format!("v{}", layout.to_string().replace('.', "_"));
    PathBuf::from(env!("CARGO_MANIFEST_DIR")).join("testdata").join(directory)
}

fn unhex(text: &str) -> Vec<u8> {
    assert!(text.len().is_multiple_of(2), "half a byte in {text}");
    (0..text.len())
        .step_by(2)
        .map(|at| u8::from_str_radix(&text[at..at + 2], 16).expect("hexadecimal"))
        .collect()
}
