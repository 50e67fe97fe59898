//! The keys of records: which open, file, lease or tree connect a record describes.

use shim_protocol::Database;
use statedb::{ClientGuid, DurableFileId, FileKey, LeaseId, LeaseKey};

/// A record that several opens may share.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SharedRecord {
    /// The share modes of a file, in `locking.tdb`.
    ShareModes(FileKey),
    /// The byte-range locks of a file, in `brlock.tdb`.
    Locks(FileKey),
    /// A lease, in `leases.tdb`.
    Lease(LeaseId),
}

impl SharedRecord {
    /// The shared record with this key. Returns `None` if the key is malformed or the database has no shared
    /// records.
    #[must_use]
    pub fn of_key(database: Database, key: &[u8]) -> Option<Self> {
        match database {
            Database::Locking => file_of_key(key).map(Self::ShareModes),
            Database::Brlock => file_of_key(key).map(Self::Locks),
            Database::Leases => lease_of_key(key).map(Self::Lease),
            Database::OpenGlobal | Database::TconGlobal => None,
        }
    }
}

/// Returns an open's key in `smbXsrv_open_global.tdb`, which is the low 32 bits of its persistent id.
#[must_use]
pub fn open_global_key(id: DurableFileId) -> [u8; 4] {
    let [_, _, _, _, key @ ..] = id.0.to_be_bytes();
    key
}

/// The open whose record has this key in `smbXsrv_open_global.tdb`. Returns `None` for a record of the replay
/// cache, which newer versions of Samba keep in the same database.
#[must_use]
pub fn open_of_key(key: &[u8]) -> Option<DurableFileId> {
    let id = u32::from_be_bytes(key.try_into().ok()?);
    Some(DurableFileId(u64::from(id)))
}

/// The length of a file id: the key of `locking.tdb` and `brlock.tdb`.
const FILE_KEY_LEN: usize = 24;

/// The key of a file's records in `locking.tdb` and `brlock.tdb`.
#[must_use]
pub fn file_key(file: FileKey) -> [u8; FILE_KEY_LEN] {
    let mut key = [0; FILE_KEY_LEN];
    for (part, number) in key.as_chunks_mut().0.iter_mut().zip([file.device, file.inode, file.extid]) {
        *part = number.to_le_bytes();
    }
    key
}

/// The file whose records have this key.
#[must_use]
pub fn file_of_key(key: &[u8]) -> Option<FileKey> {
    let key: [u8; FILE_KEY_LEN] = key.try_into().ok()?;
    let number = |part: usize| u64::from_le_bytes(std::array::from_fn(|byte| key[8 * part + byte]));
    Some(FileKey { device: number(0), inode: number(1), extid: number(2) })
}

/// The key of a lease's record in `leases.tdb`.
#[must_use]
pub fn lease_record_key(client_guid: ClientGuid, lease_key: LeaseKey) -> [u8; 32] {
    let mut key = [0; 32];
    key[..16].copy_from_slice(&client_guid.0);
    key[16..].copy_from_slice(&lease_key.0);
    key
}

fn lease_of_key(key: &[u8]) -> Option<LeaseId> {
    let (client_guid, rest) = key.split_first_chunk::<16>()?;
    Some(LeaseId { client_guid: ClientGuid(*client_guid), key: LeaseKey(rest.try_into().ok()?) })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_key_leads_back_to_what_its_record_describes() {
        let file = FileKey { device: 0xfe01, inode: u64::MAX - 1, extid: 7 };
        let lease = LeaseId { client_guid: ClientGuid([3; 16]), key: LeaseKey([4; 16]) };
        let open = DurableFileId(0x1234_5678);
        let lease_key = lease_record_key(lease.client_guid, lease.key);
        let record = SharedRecord::of_key;
        assert_eq!(record(Database::Locking, &file_key(file)), Some(SharedRecord::ShareModes(file)));
        assert_eq!(record(Database::Brlock, &file_key(file)), Some(SharedRecord::Locks(file)));
        assert_eq!(record(Database::Leases, &lease_key), Some(SharedRecord::Lease(lease)));
        assert_eq!(open_of_key(&open_global_key(open)), Some(open));
    }

    #[test]
    fn a_key_of_another_length_is_none() {
        assert_eq!(file_of_key(&[0; 23]), None);
        assert_eq!([31, 33].map(|length| lease_of_key(&vec![0; length])), [None; 2]);
        assert_eq!(open_of_key(b"a longer key"), None);
    }
}
