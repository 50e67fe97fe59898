//! Authenticates the records that file servers act on.
//!
//! A node that only votes, and is not a file server, can still put anything into the log. As the leader, it
//! can also put anything into a snapshot. So a file server adds a *tag* to each record. The tag is an
//! HMAC-SHA-256, computed with a key that only file servers have. It is stored with the record in the
//! replicated state, and a file server verifies it when it reads the record from there. `State::apply` never
//! checks a tag, because all nodes must have the same state.
//!
//! A tag does not prove that a record is current: see `docs/operating/security.md`.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::{Mutex, RwLock};
use ring::hmac;
use statedb::{DeletePending, FileKey, OpenDescription, Request, ShareName};

/// How long the status keeps reporting that a record was skipped because of an invalid tag.
const REPORTED_FOR: Duration = Duration::from_secs(15 * 60);

/// The values of `purpose` for the authentication tags of an open. Every open has a tag with the purpose
/// `OPEN`. An open that deletes its file has a second tag with the purpose `DELETION`, which authenticates
/// the pending deletion.
const OPEN: &str = "an open";
const DELETION: &str = "a deletion";

const TAG_LEN: usize = 32;

/// Computes and verifies authentication tags. `Authenticator::default()` is for a node without Samba. Such a
/// node has no key and touches no files, so it accepts every record.
///
/// Each tag is computed for a `purpose`, which is a string that names the kind of record, such as "an open".
/// The status output uses this string. The string is also an input of the HMAC, so a tag cannot be reused for
/// another kind of record. Because it is an input, its text must never change.
#[derive(Debug, Default)]
pub struct Authenticator {
    key: RwLock<Option<hmac::Key>>,
    is_file_server: bool,
    /// For each purpose (kind of record), the last time that this node skipped such a record because its tag
    /// was invalid.
    skipped_at: Mutex<BTreeMap<&'static str, Instant>>,
}

impl Authenticator {
    /// The authenticator of a node with Samba. It accepts no record until it has the key.
    #[must_use]
    pub fn of_file_server() -> Self {
        Self { is_file_server: true, ..Self::default() }
    }

    /// Sets the key.
    pub fn set_key(&self, secret: &[u8]) {
        *self.key.write() = Some(hmac::Key::new(hmac::HMAC_SHA256, secret));
    }

    /// Identifies the key without revealing it. Returns `None` without a key.
    pub fn key_id(&self) -> Option<u64> {
        self.tag("the id of the key", &[]).first_chunk().copied().map(u64::from_le_bytes)
    }

    /// Whether this node has Samba, and so accepts only authentic records.
    pub(crate) fn is_file_server(&self) -> bool {
        self.is_file_server
    }

    /// Computes the 32-byte tag of a record. The result is empty if this node has no key.
    pub fn tag(&self, purpose: &'static str, record: &[u8]) -> Vec<u8> {
        let text = joined(&[purpose.as_bytes(), record]);
        self.key.read().as_ref().map(|key| hmac::sign(key, &text).as_ref().to_vec()).unwrap_or_default()
    }

    /// Whether `tag` is the correct HMAC for `record`, which proves that a holder of the key created it.
    pub fn is_authentic(&self, purpose: &'static str, record: &[u8], tag: &[u8]) -> bool {
        let text = joined(&[purpose.as_bytes(), record]);
        self.key.read().as_ref().is_some_and(|key| hmac::verify(key, &text, tag).is_ok())
    }

    /// Whether this node may act on a record. A rejected record is reported in the status.
    pub fn accepts(&self, purpose: &'static str, record: &[u8], tag: &[u8]) -> bool {
        let is_accepted = !self.is_file_server || self.is_authentic(purpose, record, tag);
        if !is_accepted {
            self.skipped_at.lock().insert(purpose, Instant::now());
        }
        is_accepted
    }

    /// Returns the kinds of record, such as "an open", that were recently skipped because of an invalid tag.
    pub fn skipped(&self) -> Vec<&'static str> {
        let mut skipped_at = self.skipped_at.lock();
        skipped_at.retain(|_, at| at.elapsed() < REPORTED_FOR);
        skipped_at.keys().copied().collect()
    }
}

/// Methods that authenticate opens and their pending deletions.
impl Authenticator {
    /// Sets the authentication tags of the opens in a request.
    pub fn tag_opens(&self, request: &mut Request) {
        let opens = match request {
            Request::Grant(open) => std::slice::from_mut(&mut **open),
            Request::Update(update) => &mut update.opens[..],
            _ => return,
        };
        for open in opens {
            open.tag = self.tag(OPEN, &open_bytes(open));
            if open.deletes_its_file() {
                open.tag
                    .extend(self.tag(DELETION, &file_bytes(&open.share, &open.path, open.file, &open.image)));
            }
        }
    }

    /// Makes a forged open from the replicated state unusable. Returns `open` unchanged if its tag is
    /// accepted. Otherwise clears its `image`, the data from which an SMB server rebuilds its records of the
    /// open. The open then cannot be placed in Samba's databases, reclaimed, used in a takeover rehearsal, or
    /// updated.
    #[must_use]
    pub fn verified(&self, open: OpenDescription) -> OpenDescription {
        let tag = open.tag.get(..TAG_LEN).unwrap_or_default();
        if open.image.is_empty() || self.accepts(OPEN, &open_bytes(&open), tag) {
            open
        } else {
            OpenDescription { image: Arc::default(), ..open }
        }
    }

    /// Whether this node may carry out the deletion `pending`, according to its authentication tag. A valid
    /// tag proves that a file server has reported an open handle that deletes `file`.
    pub fn accepts_deletion(&self, file: FileKey, pending: &DeletePending) -> bool {
        let DeletePending { share, path, image, tag, .. } = pending;
        self.accepts(DELETION, &file_bytes(share, path, file, image), tag.get(TAG_LEN..).unwrap_or_default())
    }
}

/// Serializes the fields of an open that its authentication tag covers. The locks and the file state are left
/// out, because the state machine changes them after the tag is computed.
fn open_bytes(open: &OpenDescription) -> Vec<u8> {
    joined(&[
        &open.durable_file_id.0.to_le_bytes(),
        &open.create_guid.0,
        open.durable_owner.0.as_bytes(),
        &open.create_options.0.to_le_bytes(),
        &[open.delete_on_close.into()],
        open.client_address.as_bytes(),
        &file_bytes(&open.share, &open.path, open.file, &open.image),
    ])
}

/// The bytes that the tag of a deletion covers. The user, the groups, the access rights and the directory are
/// covered as part of `image`.
fn file_bytes(share: &ShareName, path: &str, file: FileKey, image: &[u8]) -> Vec<u8> {
    let file = [file.device, file.inode, file.extid].map(u64::to_le_bytes);
    joined(&[share.as_str().as_bytes(), path.as_bytes(), file.as_flattened(), image])
}

/// Concatenates the fields of a record. Each field is prefixed with its length, so that different records
/// never produce the same bytes.
#[must_use]
pub fn joined(fields: &[&[u8]]) -> Vec<u8> {
    let mut bytes = Vec::new();
    for field in fields {
        bytes.extend_from_slice(&(field.len() as u64).to_le_bytes());
        bytes.extend_from_slice(field);
    }
    bytes
}

#[cfg(test)]
mod tests {
    use statedb::fixtures::description;
    use statedb::{Arbiter, CreateOptions, DeleteState};

    use super::*;

    fn with_key(secret: &[u8]) -> Authenticator {
        let authenticator = Authenticator::of_file_server();
        authenticator.set_key(secret);
        authenticator
    }

    fn file_server() -> Authenticator {
        with_key(b"key")
    }

    fn granted(by: &Authenticator, open: OpenDescription) -> OpenDescription {
        let mut request = Request::Grant(Box::new(open));
        by.tag_opens(&mut request);
        let Request::Grant(open) = request else { unreachable!() };
        *open
    }

    #[test]
    fn an_altered_open_loses_its_image_and_is_reported() {
        let genuine = granted(&file_server(), description(1));
        let forgeries: [fn(&mut OpenDescription); 10] = [
            |open| open.durable_file_id.0 += 1,
            |open| open.client_address = "192.0.2.66".into(),
            |open| open.tag.clear(),
            |open| *open = granted(&with_key(b"other"), open.clone()),
            |open| open.share = ShareName::new("other"),
            |open| open.path = "other".into(),
            |open| open.file.inode += 1,
            |open| open.image = (*b"other").into(),
            |open| open.delete_on_close = true,
            |open| open.create_options = CreateOptions(CreateOptions::DELETE_ON_CLOSE),
        ];
        for forge in forgeries {
            let node = file_server();
            assert_eq!(node.verified(genuine.clone()), genuine);
            assert!(node.skipped().is_empty());
            let mut forged = genuine.clone();
            forge(&mut forged);
            assert!(node.verified(forged.clone()).image.is_empty(), "{forged:?}");
            assert_eq!(node.skipped(), [OPEN]);
        }
    }

    /// A malicious leader could put a forged deletion into a snapshot, so deletions need their own tag.
    #[test]
    fn a_deletion_needs_the_tag_of_an_open_that_deletes_its_file() {
        for delete_on_close in [false, true] {
            let open = OpenDescription { delete_on_close, ..description(1) };
            let OpenDescription { durable_owner, share, path, file, image, file_state, tag, .. } =
                granted(&file_server(), open);
            let arbiter = Arbiter::SmbServer;
            let state = DeleteState::Due(None);
            let pending =
                DeletePending { durable_owner, share, path, arbiter, image, tag, file_state, state };
            assert_eq!(file_server().accepts_deletion(file, &pending), delete_on_close);
        }
    }

    #[test]
    fn a_node_that_has_lost_its_key_accepts_nothing() {
        let node = Authenticator::of_file_server();
        assert!(!node.accepts(OPEN, b"record", &node.tag(OPEN, b"record")));
    }
}
