//! Decides which libtdb calls concern the cluster. The decisions depend only on the call's arguments and on
//! the page that is shared with the sidecar. They are made for every database call of `smbd`, and cost a few
//! memory loads and no system call.

use shim_protocol::page::IN_USE_RECORD_MAX;
use shim_protocol::{CtdbFlags, Database, DatabaseFile, PageReader, Prelude};

/// A change of a record.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum TdbWrite {
    /// The record gets a value of this length.
    Store {
        /// The length of the new value, in bytes.
        value_len: usize,
    },
    /// The record is deleted.
    Delete,
}

/// Whether the sidecar has to be asked before this change.
///
/// If `page` is `None`, there is no sidecar yet. No client can be connected to a share then, so no record
/// should change. If one changes nevertheless, this returns true, so that the change waits for the sidecar.
pub(crate) fn must_ask(page: Option<&PageReader>, database: Database, key: &[u8], change: TdbWrite) -> bool {
    let Some(page) = page else { return true };
    match database {
        // The key of an open is four bytes long, and `global_id` returns `None` for any other key. Other keys
        // occur because newer versions of Samba also keep their replay cache in this database.
        Database::OpenGlobal => global_id(key).is_some_and(|persistent_id| {
            let may_be_durable = match change {
                TdbWrite::Store { value_len } => value_len >= page.open_global_durable_min_len(),
                TdbWrite::Delete => false,
            };
            may_be_durable || page.may_track_id(persistent_id)
        }),
        Database::Locking | Database::Brlock => page.may_track_file(key),
        Database::Leases => page.may_track_lease(key),
        // The sidecar need not be asked about the record of a tree connect. The shim's VFS module asks the
        // sidecar instead, after the client has passed Samba's access checks.
        Database::TconGlobal => false,
    }
}

/// Whether the sidecar has to be asked before `smbd` locks this record to read it. Every reclaim begins with
/// such a read.
///
/// - Under CTDB, the shim asks before `smbd` reads the record of an open that may have belonged to another
///   node. It also asks before `smbd` reads a file's share modes, if orphaned opens may still be missing from
///   them.
/// - Without CTDB, the shim asks before `smbd` reads the record of an open that the sidecar tracks. It does
///   not ask if this process holds the open itself (`is_own`).
///
/// Without a page, no client is connected to a share yet, so there is nothing to reclaim.
pub(crate) fn must_ask_before_read(
    page: Option<&PageReader>,
    file: DatabaseFile,
    key: &[u8],
    is_own: impl Fn(u32) -> bool,
) -> bool {
    if file.database == Database::Locking && file.is_clustered {
        return page.is_some_and(|page| page.must_ask_before_share_modes(key));
    }
    let (Some(page), Some(id)) = (page, global_id(key)) else { return false };
    if file.database != Database::OpenGlobal {
        return false;
    }
    if file.is_clustered { page.must_ask_before_read(id) } else { page.may_track_id(id) && !is_own(id) }
}

/// Whether a change of a clustered record must be copied to the other nodes, because they need it if this
/// node dies. They need share-mode and lease records, because these hold the file names and delete-on-close
/// marks for all opens of a file. They also need the records of a persistent handle, because those records
/// outlive the process that holds the handle.
pub(crate) fn must_mirror(database: Database, flags: CtdbFlags) -> bool {
    let concerns_others = matches!(database, Database::Locking | Database::Leases)
        || flags.has(CtdbFlags::PERSISTENT | CtdbFlags::IN_PROGRESS);
    concerns_others && flags.has(CtdbFlags::IS_SHARED)
}

/// Whether this oplock or lease break message has to be reported to the sidecar before it is sent. The
/// message begins with the key of the file.
///
/// Without a page, no client is connected to a share yet, so there is nothing to break.
pub(crate) fn must_report_break(page: Option<&PageReader>, message: &[u8]) -> bool {
    const FILE_KEY_LEN: usize = 24;
    page.zip(message.get(..FILE_KEY_LEN)).is_some_and(|(page, file)| page.may_track_file(file))
}

/// Whether two values of `locking.tdb` describe the same opens. The comparison ignores the prelude, which is
/// the first part of a value and lists the record's watchers and lock holders. A missing record is passed as
/// an empty slice. A value with only zeros after the prelude describes no opens, so it counts as equal to a
/// missing record.
pub(crate) fn describes_same_opens(prelude: Prelude, stored: &[u8], new: &[u8]) -> bool {
    let [stored, new] = [stored, new].map(|value| prelude.rest_of(value));
    let is_nothing = |rest: &[u8]| rest.iter().all(|byte| *byte == 0);
    stored == new || (is_nothing(stored) && is_nothing(new))
}

/// Splits a record of `brlock.tdb` into its version prefix (empty before Samba 4.25) and its locks.
pub(crate) fn version_and_locks(lock_len: usize, value: &[u8]) -> (&[u8], &[u8]) {
    value.split_at(value.len() % lock_len)
}

/// Compares the `stored` and the `new` value of a `brlock.tdb` record, and returns the removed byte-range
/// locks and the added ones, in that order. It finds them by stripping the common prefix and suffix from both
/// values. That works because `smbd` appends a new lock at the end, and closes the gap when it removes a
/// lock.
pub(crate) fn changed_locks<'a>(lock_len: usize, stored: &'a [u8], new: &'a [u8]) -> [&'a [u8]; 2] {
    let is_same = |(one, other): &(&[u8], &[u8])| one == other;
    let both = stored.chunks_exact(lock_len).zip(new.chunks_exact(lock_len));
    let beginning = lock_len * both.take_while(is_same).count();
    let [stored, new] = [&stored[beginning..], &new[beginning..]];
    let both = stored.rchunks_exact(lock_len).zip(new.rchunks_exact(lock_len));
    let end = lock_len * both.take_while(is_same).count();
    [stored, new].map(|locks| &locks[..locks.len() - end])
}

/// Whether one of these byte-range locks may belong to a tracked open. A lock begins with the persistent id
/// of its open.
pub(crate) fn may_track_locks(page: &PageReader, lock_len: usize, locks: &[u8]) -> bool {
    locks.chunks(lock_len).any(|lock| {
        // Read only the low 32 bits of the persistent id, because opens are tracked by those bits.
        lock.first_chunk().is_none_or(|id| page.may_track_id(u32::from_ne_bytes(*id)))
    })
}

/// Returns a fake record that keeps Samba from allocating the persistent id `key`, if that id is reserved for
/// another node or belongs to a tracked open. Returns `None` if this node may use the id.
///
/// Samba 4.17 draws random 32-bit ids until it finds one that has no record. The fake record makes it draw
/// again. So two nodes never use the same id, although the Samba of each node sees only its own database.
pub(crate) fn in_use_record<'a>(
    page: Option<&PageReader>,
    key: &[u8],
    copy: &'a mut [u8; IN_USE_RECORD_MAX],
) -> Option<&'a [u8]> {
    let page = page?;
    let persistent_id = global_id(key)?;
    let slot = page.node_slot()?;
    if slot.owns(persistent_id) && !page.may_track_id(persistent_id) {
        return None;
    }
    let length = page.in_use_record(copy)?;
    copy.get(..length)
}

/// Decodes a key of `smbXsrv_open_global.tdb` into the low 32 bits of an open's persistent id. Returns `None`
/// if the key is not four bytes long.
pub(crate) fn global_id(key: &[u8]) -> Option<u32> {
    key.try_into().ok().map(u32::from_be_bytes)
}

#[cfg(test)]
mod tests {
    use std::ffi::CString;
    use std::os::unix::ffi::OsStrExt;

    use shim_protocol::{FilterKey, Limits, NodeSlot, PageWriter};

    use super::*;

    const DURABLE_LEN: usize = 400;
    const STORE: TdbWrite = TdbWrite::Store { value_len: 256 };

    struct Pages {
        writer: PageWriter,
        reader: PageReader,
        _directory: tempfile::TempDir,
    }

    impl Pages {
        fn new() -> Self {
            let directory = tempfile::tempdir().expect("temporary directory");
            shim_protocol::make_private_dir(directory.path()).expect("private directory");
            let path = directory.path().join(shim_protocol::PAGE_FILE);
            let limits = Limits { fence_tick_ns: 1, opens_max: 0 };
            let mut writer = PageWriter::open(&path, limits).expect("page");
            writer.set_open_global_durable_min_len(DURABLE_LEN as u32);
            let path = CString::new(path.as_os_str().as_bytes()).expect("path");
            let reader = PageReader::open(&path).expect("page");
            Self { writer, reader, _directory: directory }
        }

        fn asks(&self, database: Database, key: &[u8], change: TdbWrite) -> bool {
            must_ask(Some(&self.reader), database, key, change)
        }
    }

    #[test]
    fn a_change_of_locks_is_what_the_values_do_not_have_in_common() {
        for (stored, new, expected) in [
            ("", "aabb", ["", "aabb"]),
            ("aabb", "aabbcc", ["", "cc"]),
            ("aabbcc", "aacc", ["bb", ""]),
            ("aabbcc", "ccbb", ["aabbcc", "ccbb"]),
            ("aabbcc", "aaddcc", ["bb", "dd"]),
            ("aaaaaa", "aaaa", ["aa", ""]),
            ("aabb", "", ["aabb", ""]),
            ("aab", "aac", ["b", "c"]),
        ] {
            let changed = changed_locks(2, stored.as_bytes(), new.as_bytes());
            assert_eq!(changed, expected.map(str::as_bytes), "{stored} {new}");
        }
    }

    #[test]
    fn a_record_may_begin_with_a_version() {
        let parts = |value: &'static [u8]| version_and_locks(4, value);
        assert_eq!(parts(b"aaaabbbb"), (&b""[..], &b"aaaabbbb"[..]));
        assert_eq!(parts(b"1aaaabbbb"), (&b"1"[..], &b"aaaabbbb"[..]));
        assert_eq!(parts(b""), (&b""[..], &b""[..]));
    }

    #[test]
    fn locks_concern_the_cluster_when_their_open_is_tracked() {
        let mut pages = Pages::new();
        pages.writer.insert(FilterKey::Open(77));
        let lock = |id: u64| [id.to_ne_bytes().as_slice(), &[0; 64]].concat();
        let locks = |ids: [u64; 2]| ids.map(lock).concat();
        assert!(!may_track_locks(&pages.reader, 72, &locks([78, 79])));
        assert!(may_track_locks(&pages.reader, 72, &locks([78, 77])));
        assert!(!may_track_locks(&pages.reader, 72, &[]));
        assert!(may_track_locks(&pages.reader, 72, &[1]), "not a whole lock");
    }

    #[test]
    fn an_open_concerns_the_cluster_when_it_may_be_durable_or_is_tracked() {
        let mut pages = Pages::new();
        let key = 77_u32.to_be_bytes();
        let cases = [(0, false), (256, false), (DURABLE_LEN - 1, false), (DURABLE_LEN, true), (648, true)];
        for (value_len, expected) in cases {
            assert_eq!(
                pages.asks(Database::OpenGlobal, &key, TdbWrite::Store { value_len }),
                expected,
                "{value_len}"
            );
        }
        assert!(!pages.asks(Database::OpenGlobal, &key, TdbWrite::Delete));
        pages.writer.insert(FilterKey::Open(77));
        assert!(pages.asks(Database::OpenGlobal, &key, STORE));
        assert!(pages.asks(Database::OpenGlobal, &key, TdbWrite::Delete));
    }

    #[test]
    fn a_replay_cache_entry_is_not_an_open() {
        let pages = Pages::new();
        assert!(!pages.asks(Database::OpenGlobal, &[0; 32], TdbWrite::Store { value_len: 5000 }));
    }

    #[test]
    fn a_break_concerns_the_cluster_when_its_file_is_tracked() {
        let mut pages = Pages::new();
        let message = [[3; 24].as_slice(), &[9; 9]].concat();
        assert!(!must_report_break(Some(&pages.reader), &message));
        pages.writer.insert(FilterKey::File(&[3; 24]));
        assert!(must_report_break(Some(&pages.reader), &message));
        assert!(!must_report_break(Some(&pages.reader), &message[..23]), "not a break");
        assert!(!must_report_break(None, &message), "no client is connected yet");
    }

    #[test]
    fn a_clustered_server_asks_only_before_it_reads_an_open_that_another_node_may_have() {
        let mut pages = Pages::new();
        let file = |database, is_clustered| DatabaseFile { database, is_clustered };
        let clustered = file(Database::OpenGlobal, true);
        let key = 77_u32.to_be_bytes();
        let looks =
            |pages: &Pages, file, key: &[u8]| must_ask_before_read(Some(&pages.reader), file, key, |_| false);
        assert!(!looks(&pages, clustered, &key));
        pages.writer.insert(FilterKey::Open(77));
        assert!(!looks(&pages, clustered, &key), "this node's own");
        pages.writer.insert(FilterKey::RemoteOpen(77));
        assert!(looks(&pages, clustered, &key));
        assert!(!looks(&pages, clustered, &78_u32.to_be_bytes()));

        pages.writer.set_ask_before_all_reads(true);
        assert!(looks(&pages, clustered, &78_u32.to_be_bytes()));
        assert!(!looks(&pages, clustered, &[0; 32]), "a replay cache entry");
        assert!(!looks(&pages, file(Database::Locking, true), &key), "not an open");
        assert!(!looks(&pages, file(Database::TconGlobal, true), &key), "a tree connect");
        assert!(!must_ask_before_read(None, clustered, &key, |_| false), "no client is connected yet");
    }

    #[test]
    fn a_separate_server_asks_only_before_it_reads_an_open_of_another_process() {
        let mut pages = Pages::new();
        let file = |database| DatabaseFile { database, is_clustered: false };
        let looks = |pages: &Pages, database, key: &[u8]| {
            must_ask_before_read(Some(&pages.reader), file(database), key, |id| id == 78)
        };
        let [others, own] = [77_u32, 78].map(u32::to_be_bytes);
        assert!(!looks(&pages, Database::OpenGlobal, &others), "not tracked");
        pages.writer.insert(FilterKey::Open(77));
        pages.writer.insert(FilterKey::Open(78));
        assert!(looks(&pages, Database::OpenGlobal, &others));
        assert!(!looks(&pages, Database::OpenGlobal, &own));
        assert!(!looks(&pages, Database::OpenGlobal, &[0; 32]), "a replay cache entry");
        assert!(!looks(&pages, Database::TconGlobal, &others), "not an open");
    }

    #[test]
    fn without_a_page_everything_waits_for_the_sidecar() {
        for database in Database::ALL {
            assert!(must_ask(None, database, &[0; 4], STORE));
        }
    }

    #[test]
    fn share_modes_are_compared_without_their_prelude() {
        let prelude = Prelude { fixed_len: 6, item_len: 2 };
        let watched = |items: &[[u8; 2]], lock: [u8; 2], rest: &[u8]| {
            let count = u32::try_from(items.len()).expect("few").to_le_bytes();
            [&count[..], items.as_flattened(), &lock, rest].concat()
        };
        let stored = watched(&[], [1, 1], b"open");
        assert!(describes_same_opens(prelude, &stored, &watched(&[[7, 7]], [2, 2], b"open")));
        assert!(!describes_same_opens(prelude, &stored, &watched(&[], [1, 1], b"opem")));
        assert!(!describes_same_opens(prelude, &stored, &watched(&[], [1, 1], &[0; 4])));
        assert!(!describes_same_opens(prelude, &stored, &[]));
        assert!(describes_same_opens(prelude, &[], &watched(&[[7, 7]], [2, 2], &[0; 4])));
        // The item count in this prelude is too large for the value's length, so the value describes no
        // opens.
        assert!(!describes_same_opens(prelude, &stored, &[0xff; 9]));
    }

    #[test]
    fn only_free_ids_of_the_own_slot_are_drawn() {
        let mut pages = Pages::new();
        let mut copy = [0; IN_USE_RECORD_MAX];
        let mut shown = |pages: &Pages, id: u32| {
            in_use_record(Some(&pages.reader), &id.to_be_bytes(), &mut copy).map(<[u8]>::to_vec)
        };
        assert_eq!(shown(&pages, 5), None, "the slot is not known yet");
        pages.writer.set_allocator(NodeSlot::new(2).expect("slot"), b"in use");
        for id in 0..800 {
            let expected = (id % 8 != 2).then(|| b"in use".to_vec());
            assert_eq!(shown(&pages, id), expected, "{id}");
        }
        pages.writer.insert(FilterKey::Open(10));
        assert_eq!(shown(&pages, 10), Some(b"in use".to_vec()));
        let mut copy = [0; IN_USE_RECORD_MAX];
        assert_eq!(in_use_record(Some(&pages.reader), &[0; 32], &mut copy), None, "not an open");
        assert_eq!(in_use_record(None, &[0; 4], &mut copy), None);
    }
}
