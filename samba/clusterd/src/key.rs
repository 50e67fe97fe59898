//! The key that the file servers share. A node that only votes does not have it.
//!
//! The key is rotated by appending random bytes to the key file. Each *version* of the key is derived from a
//! prefix of the file, so older versions remain available to decrypt older database rows. Row ids are always
//! computed with the first version, so that they do not change.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

use anyhow::{Context, ensure};
use ring::aead::{Aad, CHACHA20_POLY1305, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};
use ring::hmac;
use samba::tdb::RawRecord;
use statedb::SealedRow;

/// Encrypts the rows of persistent databases, and authenticates members.
#[derive(Clone, Debug)]
pub struct Key {
    /// All versions of the key, oldest first. There is always at least one.
    versions: Vec<Version>,
    /// The index in `versions` of the key version that is currently used to encrypt and to authenticate.
    current: usize,
}

#[derive(Clone, Debug)]
struct Version {
    mac: hmac::Key,
    cipher: LessSafeKey,
}

impl Version {
    fn new(secret: &[u8]) -> Self {
        let derive = |purpose: &[u8]| hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, secret), purpose);
        let cipher =
            UnboundKey::new(&CHACHA20_POLY1305, derive(b"cipher").as_ref()).expect("both have 32 bytes");
        Self {
            mac: hmac::Key::new(hmac::HMAC_SHA256, derive(b"mac").as_ref()),
            cipher: LessSafeKey::new(cipher),
        }
    }

    fn sign(&self, text: &[u8]) -> Vec<u8> {
        hmac::sign(&self.mac, text).as_ref().to_vec()
    }
}

impl Key {
    /// The number of random bytes that a key file has for each version.
    pub const LEN: usize = 32;

    /// The maximum number of versions in a key file.
    const VERSIONS_MAX: usize = 256;

    /// Reads a key file.
    ///
    /// # Errors
    ///
    /// Fails if the file is missing, or is accessible to other users. Also fails unless the file holds
    /// between 1 and `VERSIONS_MAX` versions of exactly `LEN` bytes each.
    pub fn load(path: &Path) -> anyhow::Result<Self> {
        const ADVICE: &str = "copy it from another file server, or see docs/operating/all-active.md";
        let name = path.display();
        let bytes = fs::read(path).with_context(|| format!("cannot read the key {name}; {ADVICE}"))?;
        let is_whole =
            bytes.len() % Self::LEN == 0 && (1..=Self::VERSIONS_MAX).contains(&(bytes.len() / Self::LEN));
        ensure!(is_whole, "the key {name} does not have {} bytes for each version; {ADVICE}", Self::LEN);
        let mode = fs::metadata(path)?.permissions().mode();
        ensure!(mode & 0o077 == 0, "other users have access to the key: run `chmod 600 {name}`");
        Ok(Self::new(&bytes))
    }

    pub(crate) fn new(file: &[u8]) -> Self {
        let versions = Vec::from_iter(
            (1..=file.len() / Self::LEN).map(|count| Version::new(&file[..count * Self::LEN])),
        );
        Self { current: versions.len() - 1, versions }
    }

    /// Selects the version with this [id](Self::id) as the current version. Returns `None` if there is no
    /// such version.
    pub(crate) fn with_current(self, id: &[u8]) -> Option<Self> {
        Some(Self { current: self.ids().iter().position(|known| known == id)?, ..self })
    }

    /// Returns the secret that the sidecar uses to authenticate the data that it stores, such as its records
    /// of SMB opens. The secret is derived from the first version of the key, so that existing records stay
    /// valid when the key is rotated.
    #[must_use]
    pub fn secret_for_tags(&self) -> Vec<u8> {
        self.versions[0].sign(b"tags")
    }

    /// The id of each version, the newest last.
    pub(crate) fn ids(&self) -> Vec<Vec<u8>> {
        self.versions.iter().map(|version| version.sign(b"id")).collect()
    }

    /// Identifies the current version without revealing it.
    pub(crate) fn id(&self) -> Vec<u8> {
        self.sign(b"id")
    }

    /// Returns the HMAC of `text`. The text must begin with a word that names its purpose, so that a
    /// signature is not valid for another purpose.
    pub(crate) fn sign(&self, text: &[u8]) -> Vec<u8> {
        self.versions[self.current].sign(text)
    }

    pub(crate) fn verify(&self, text: &[u8], tag: &[u8]) -> bool {
        hmac::verify(&self.versions[self.current].mac, text, tag).is_ok()
    }

    /// Encrypts a record. The record's key is encrypted too, because keys can contain user names. An empty
    /// value marks the row as deleted.
    pub(crate) fn seal(&self, database: &str, RawRecord { key, value }: &RawRecord) -> SealedRow {
        let id = self.versions[0].sign(&[b"row", database.as_bytes(), &[0], key].concat());
        let nonce: [u8; NONCE_LEN] = rand::random();
        let mut text = [&(key.len() as u32).to_le_bytes()[..], key, value].concat();
        let sealed = self.versions[self.current].cipher.seal_in_place_append_tag(
            Nonce::assume_unique_for_key(nonce),
            Aad::from(database),
            &mut text,
        );
        sealed.expect("a packet is far shorter than the cipher's limit");
        SealedRow {
            id: std::array::from_fn(|byte| id[byte]),
            sealed: [&nonce[..], &text].concat().into(),
            is_deleted: value.is_empty(),
        }
    }

    /// Decrypts a row. Returns `None` if the row is damaged, belongs to another database, or was encrypted
    /// with another key.
    pub(crate) fn open(&self, database: &str, sealed: &[u8]) -> Option<RawRecord> {
        let (nonce, text) = sealed.split_first_chunk()?;
        self.versions.iter().rev().find_map(|Version { cipher, .. }| {
            let nonce = Nonce::assume_unique_for_key(*nonce);
            let mut text = text.to_vec();
            let (key_len, rest) =
                cipher.open_in_place(nonce, Aad::from(database), &mut text).ok()?.split_first_chunk()?;
            let (key, value) = rest.split_at_checked(u32::from_le_bytes(*key_len) as usize)?;
            Some(RawRecord { key: key.to_vec(), value: value.to_vec() })
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_row_opens_only_undamaged_with_its_key_and_in_its_database() {
        let key = Key::new(&[1; 32]);
        let record = RawRecord { key: b"USER_ann".into(), value: b"hash".into() };
        let [row, again] = [(); 2].map(|()| key.seal("passdb.tdb", &record));
        assert!(row.id == again.id && row.sealed != again.sealed);
        let next = Key::new(&[1; 64]);
        let newer = Key::new(&[1; 64]).seal("passdb.tdb", &record);
        assert!(newer.id == row.id && key.open("passdb.tdb", &newer.sealed).is_none());
        assert_eq!(
            [&key, &next].map(|key| key.open("passdb.tdb", &row.sealed)),
            [Some(record.clone()), Some(record)]
        );
        assert_eq!(key.open("secrets.tdb", &row.sealed), None);
        assert_eq!(Key::new(&[2; 32]).open("passdb.tdb", &row.sealed), None);
        for at in 0..row.sealed.len() {
            let mut damaged = row.sealed.to_vec();
            damaged[at] ^= 1;
            assert_eq!(key.open("passdb.tdb", &damaged), None);
            assert_eq!(key.open("passdb.tdb", &row.sealed[..at]), None);
        }
    }
}
