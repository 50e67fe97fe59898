//! Reads the databases of a running `smbd`, and captures an image of each durable open. An image is a copy of
//! the database records that belong to the open.

use std::collections::BTreeMap;

use ::samba::{
    CaptureResult, Layout, OpenImage, SambaVersion,
    records::{BrlockEntry, OpenGlobal, file_key},
    tdb::{RawRecord, Tdb, TdbFile},
};
use shim_protocol::{Database, RecordKey, Release};

use super::{SambaTools, Smbd};
use crate::smb_client::{CreateRequest, LockElement, Tree};

impl SambaTools {
    /// Returns the layout of the database records in this version of Samba.
    ///
    /// # Panics
    /// If Holdfast does not support the version.
    pub fn layout(&self) -> Layout {
        let version = SambaVersion::of_smbd(self.smbd()).expect("smbd says its version");
        Release::named(&version.to_string()).expect("the version is supported").layout
    }
}

impl Smbd {
    /// Opens one of this `smbd`'s databases.
    ///
    /// # Panics
    /// If it is not running.
    pub fn database(&self, database: Database) -> TdbFile {
        let libtdb = Tdb::load().expect("libtdb comes with Samba");
        TdbFile::open(&libtdb, &self.lock_dir(), database).expect("smbd is running")
    }

    /// Captures images of all durable opens of this `smbd`.
    ///
    /// # Panics
    /// If `smbd` is not running, or if its records do not match `layout`.
    pub fn images(&self, layout: Layout) -> Vec<OpenImage> {
        let mut records = BTreeMap::new();
        for database in [Database::OpenGlobal, Database::Locking, Database::Leases, Database::Brlock] {
            let stored = self.database(database).records().expect("smbd is running");
            records.extend(
                stored.into_iter().map(|RawRecord { key, value }| (RecordKey { database, key }, value)),
            );
        }
        // Each open is stored under a 4-byte key. Skip the longer keys: Samba 4.23 and later use them for the
        // replay cache, which is kept in the same database.
        let is_open =
            |key: &RecordKey| key.database == Database::OpenGlobal && key.key.len() == size_of::<u32>();
        let opens = records.iter().filter(|(key, _)| is_open(key)).map(|(_, value)| value);
        let is_durable =
            |value: &&Vec<u8>| OpenGlobal::decode(layout, value).expect("a record of smbd").durable;
        opens.filter(is_durable).map(|open| image(layout, open, &records)).collect()
    }
}

/// Opens a file for each of `requests` and takes a byte-range lock on it. Then copies the records of these
/// opens into images, closes the files, and returns the images.
///
/// # Panics
/// If `smbd` refuses a request, or grants an open without durability.
pub async fn images_of_opens(
    smbd: &Smbd,
    layout: Layout,
    share: &Tree,
    requests: impl IntoIterator<Item = CreateRequest>,
) -> Vec<OpenImage> {
    let mut opens = Vec::new();
    for request in requests {
        let open = share.create(request).await.expect("it is granted");
        open.lock(&[LockElement::exclusive(10, 20)]).await.expect("no other open has a lock");
        opens.push(open);
    }
    let images = smbd.images(layout);
    let image_of = |id| images.iter().find(|image| image.durable_file_id().0 == id).expect("it is durable");
    let images = opens.iter().map(|open| image_of(open.file_id().persistent).clone()).collect();
    for open in opens {
        open.close().await.expect("it is open");
    }
    images
}

fn image(layout: Layout, open_global: &[u8], records: &BTreeMap<RecordKey, Vec<u8>>) -> OpenImage {
    let mut answers = BTreeMap::new();
    loop {
        match OpenImage::capture(layout, open_global, &answers).expect("records of smbd") {
            CaptureResult::Complete(image) => {
                let key = RecordKey { database: Database::Brlock, key: file_key(image.file()).to_vec() };
                let locks = records.get(&key).map(Vec::as_slice).unwrap_or_default();
                let locks = BrlockEntry::decode_all(layout, locks).expect("a record of smbd");
                let locks = BrlockEntry::ranges_of(image.durable_file_id(), &locks);
                return image.with_byte_range_locks(locks);
            }
            CaptureResult::Need(keys) => {
                answers.extend(keys.into_iter().map(|key| (key.clone(), records.get(&key).cloned())));
            }
        }
    }
}
