//! Interposes libtdb's functions, so that the shim sees Samba's accesses to its records. Each function has
//! the same C signature and contract as its namesake in libtdb. The comments describe only what the shim
//! adds.

#![expect(unsafe_code, reason = "these are C functions")]

mod concern;
mod dbwrap;
mod messages;
mod migrations;
mod nt_status;
mod recent;

use std::ffi::{CStr, c_char, c_int, c_void};

use shim_protocol::page::IN_USE_RECORD_MAX;
use shim_protocol::{CtdbFlags, Database, DatabaseFile, Intent, Record, Reply, Request, TdbError};

use self::concern::TdbWrite;
use crate::abi::libtdb::{self, Context, Data, Parser};
use crate::abi::{databases, keeping_errno, version};
use crate::connection::chain_locks;
use crate::module::own_opens;
use crate::self_fence::instance;
use crate::{connection, module, self_fence};

/// The number of hash chains of a new database if Samba specifies none. Samba uses the same number for
/// `locking.tdb`.
///
/// The number of chains matters because a process keeps a record's chain locked while it waits for the
/// sidecar. For three of the five databases that the shim watches, Samba 4.17 uses libtdb's default of 131
/// chains. With so few chains, the processes of other clients would often need the locked chain, and would
/// have to wait too.
const HASH_SIZE: c_int = 10007;

/// The maximum length of a record that may be stored at once and reported to the sidecar later. The limit is
/// needed because all such postponed records of one open are sent together, and must fit into one protocol
/// frame.
const POSTPONED_LEN_MAX: usize = shim_protocol::frame::MAX_FRAME / 8;

/// Opens a database, and remembers its context if it is one of the five databases that the shim watches. The
/// first such open also initialises the shim in this `smbd`.
///
/// # Safety
///
/// The caller must meet the requirements of libtdb's function of the same name.
#[unsafe(no_mangle)]
unsafe extern "C" fn tdb_open_ex(
    name: *const c_char,
    hash_size: c_int,
    tdb_flags: c_int,
    open_flags: c_int,
    mode: libc::mode_t,
    log_ctx: *const c_void,
    hash_fn: *const c_void,
) -> *mut Context {
    // SAFETY: the name of a database is a C string, or null for one in memory.
    let path = (!name.is_null()).then(|| unsafe { CStr::from_ptr(name) }.to_bytes());
    let file_name = path.and_then(|path| path.rsplit(|byte| *byte == b'/').next());
    let file = file_name
        .and_then(DatabaseFile::from_name)
        .filter(|_| keeping_errno(|| instance::join(begin, connection::disinherit)));
    // Do not watch the database if the Samba version is unknown, because its records could not be decoded.
    let file = file.filter(|_| !version::is_unknown());
    let hash_size = if hash_size == 0 && file.is_some() { HASH_SIZE } else { hash_size };
    // SAFETY: the caller's arguments are passed through.
    let context =
        unsafe { libtdb::tdb_open_ex(name, hash_size, tdb_flags, open_flags, mode, log_ctx, hash_fn) };
    keeping_errno(|| {
        databases::forget(context);
        if let Some(file) = file
            && !context.is_null()
        {
            // Make the database accessible only to its owner. Samba leaves some databases world-readable, and
            // any user who can read a database can also lock it, which would block every process that uses
            // it.
            // SAFETY: `name` is a C string.
            unsafe { libc::chmod(name, 0o600) };
            databases::remember(file, context);
            module::start();
        }
    });
    context
}

/// Sets up the shim's per-process state, in the main `smbd` process or in a forked child.
fn begin() {
    chain_locks::begin();
    own_opens(|own| *own = Default::default());
    connection::begin();
    self_fence::begin(connection::keep_connected);
}

/// Sets up the shim in a newly forked child. Samba calls `tdb_reopen_all` in each child that continues to run
/// `smbd`, but not in children that execute another program.
///
/// # Safety
///
/// The caller must meet the requirements of libtdb's function of the same name.
#[unsafe(no_mangle)]
unsafe extern "C" fn tdb_reopen_all(parent_lives_long: c_int) -> c_int {
    self_fence::child::adopt();
    // SAFETY: the caller's arguments are passed through.
    unsafe { libtdb::tdb_reopen_all(parent_lives_long) }
}

/// Removes the database from the table of open contexts.
///
/// # Safety
///
/// The caller must meet the requirements of libtdb's function of the same name.
#[unsafe(no_mangle)]
unsafe extern "C" fn tdb_close(tdb: *mut Context) -> c_int {
    databases::forget(tdb);
    // SAFETY: the caller's arguments are passed through.
    unsafe { libtdb::tdb_close(tdb) }
}

/// Stores a record. If the change concerns the cluster, the sidecar is asked for approval first.
///
/// # Safety
///
/// The caller must meet the requirements of libtdb's function of the same name.
#[unsafe(no_mangle)]
unsafe extern "C" fn tdb_store(tdb: *mut Context, key: Data, dbuf: Data, flag: c_int) -> c_int {
    // SAFETY: key and value are readable during the call.
    if let Some(result) = unsafe { instead_of_store(tdb, key, &[dbuf]) } {
        return result;
    }
    // SAFETY: the caller's arguments are passed through.
    unsafe { libtdb::tdb_store(tdb, key, dbuf, flag) }
}

/// Stores a record whose value is given in several pieces. If the change concerns the cluster, the sidecar is
/// asked for approval first.
///
/// # Safety
///
/// The caller must meet the requirements of libtdb's function of the same name.
#[unsafe(no_mangle)]
unsafe extern "C" fn tdb_storev(
    tdb: *mut Context,
    key: Data,
    dbufs: *const Data,
    num_dbufs: c_int,
    flag: c_int,
) -> c_int {
    let pieces = match usize::try_from(num_dbufs) {
        // SAFETY: the caller passes an array of this length.
        Ok(count) if !dbufs.is_null() => unsafe { std::slice::from_raw_parts(dbufs, count) },
        _ => &[],
    };
    // SAFETY: key and pieces are readable during the call.
    if let Some(result) = unsafe { instead_of_store(tdb, key, pieces) } {
        return result;
    }
    // SAFETY: the caller's arguments are passed through.
    unsafe { libtdb::tdb_storev(tdb, key, dbufs, num_dbufs, flag) }
}

/// Deletes a record. If the deletion concerns the cluster, the sidecar is asked for approval first.
///
/// # Safety
///
/// The caller must meet the requirements of libtdb's function of the same name.
#[unsafe(no_mangle)]
unsafe extern "C" fn tdb_delete(tdb: *mut Context, key: Data) -> c_int {
    if let Some(database) = databases::database_of(tdb)
        // SAFETY: the key is readable during the call.
        && let Some(result) = instead_of_deleting(database, unsafe { key.as_slice() })
    {
        return result;
    }
    // SAFETY: the caller's arguments are passed through.
    unsafe { libtdb::tdb_delete(tdb, key) }
}

/// Locks a record's hash chain. If the record may not be ready to read, for example during a takeover, this
/// first waits for the sidecar's permission.
///
/// # Safety
///
/// The caller must meet the requirements of libtdb's function of the same name.
#[unsafe(no_mangle)]
unsafe extern "C" fn tdb_chainlock(tdb: *mut Context, key: Data) -> c_int {
    // SAFETY: the key is readable during the call.
    if unsafe { refuses_read(tdb, key) } {
        return -1;
    }
    // SAFETY: the caller's arguments are passed through.
    let result = unsafe { libtdb::tdb_chainlock(tdb, key) };
    if result == 0 {
        chain_locks::taken();
        if databases::database_of(tdb) == Some(Database::Brlock) {
            // SAFETY: the key is readable during the call.
            module::locks_are_read(unsafe { key.as_slice() });
        }
    }
    result
}

/// Decrements the number of chain locks that this process holds.
///
/// # Safety
///
/// The caller must meet the requirements of libtdb's function of the same name.
#[unsafe(no_mangle)]
unsafe extern "C" fn tdb_chainunlock(tdb: *mut Context, key: Data) -> c_int {
    // SAFETY: the caller's arguments are passed through.
    let result = unsafe { libtdb::tdb_chainunlock(tdb, key) };
    if result == 0 {
        chain_locks::released();
    }
    result
}

/// Returns the error of the last call on this database. If the shim refused that call, libtdb never saw it,
/// so the error that the shim saved is returned instead.
///
/// # Safety
///
/// The caller must meet the requirements of libtdb's function of the same name.
#[unsafe(no_mangle)]
unsafe extern "C" fn tdb_error(tdb: *mut Context) -> c_int {
    match databases::database_of(tdb).and_then(databases::refused) {
        Some(error) => error as c_int,
        // SAFETY: the caller's arguments are passed through.
        None => unsafe { libtdb::tdb_error(tdb) },
    }
}

/// Passes a record to `parser`. Samba also calls this to check whether a persistent id is free. If the id has
/// no record, but this node must not allocate it, `parser` gets a fake record. Samba then considers the id to
/// be in use.
///
/// # Safety
///
/// The caller must meet the requirements of libtdb's function of the same name.
#[unsafe(no_mangle)]
unsafe extern "C" fn tdb_parse_record(
    tdb: *mut Context,
    key: Data,
    parser: Parser,
    private_data: *mut c_void,
) -> c_int {
    let database = databases::database_of(tdb);
    if let Some(database) = database {
        databases::set_refused(database, None);
    }
    if database == Some(Database::Brlock) {
        // SAFETY: the key is readable during the call.
        module::locks_are_read(unsafe { key.as_slice() });
    }
    if database == Some(Database::Leases) {
        // SAFETY: the key is readable during the call.
        module::lease_is_read(unsafe { key.as_slice() });
    }
    migrations::before_read(tdb);
    if database != Some(Database::OpenGlobal) {
        // SAFETY: the caller's arguments are passed through.
        return unsafe { libtdb::tdb_parse_record(tdb, key, parser, private_data) };
    }
    // Wrap `parser` to find out whether libtdb calls it. The result of `tdb_parse_record` alone does not tell
    // whether the record is missing or the parser has failed.
    let mut watched = WatchedParser { parser, private_data, called: false };
    // SAFETY: `call_watched` expects a pointer to a `WatchedParser` as its last argument, and `watched`
    // outlives the call.
    let result = unsafe { libtdb::tdb_parse_record(tdb, key, call_watched, (&raw mut watched).cast()) };
    let mut copy = [0; IN_USE_RECORD_MAX];
    if !watched.called
        && result == -1
        // SAFETY: the key is readable during the call.
        && let Some(record) = in_use_record(unsafe { key.as_slice() }, &mut copy)
    {
        // SAFETY: the key and the value stay valid during the call, which is all that libtdb guarantees to a
        // parser.
        return unsafe { parser(key, Data::from_slice(record), private_data) };
    }
    result
}

/// Fetches a record. Samba also calls this to check whether a persistent id is free. If the id has no record,
/// but this node must not allocate it, this returns a fake record. Samba then considers the id to be in use.
///
/// # Safety
///
/// The caller must meet the requirements of libtdb's function of the same name.
#[unsafe(no_mangle)]
unsafe extern "C" fn tdb_fetch(tdb: *mut Context, key: Data) -> Data {
    let database = databases::database_of(tdb);
    if let Some(database) = database {
        databases::set_refused(database, None);
    }
    // SAFETY: the caller's arguments are passed through.
    let fetched = unsafe { libtdb::tdb_fetch(tdb, key) };
    // SAFETY: libtdb has returned these bytes, or null.
    migrations::after_fetch(tdb, unsafe { fetched.as_slice() });
    if database != Some(Database::OpenGlobal) || !fetched.dptr.is_null() {
        return fetched;
    }
    let mut copy = [0; IN_USE_RECORD_MAX];
    // SAFETY: the key is readable during the call.
    let Some(record) = in_use_record(unsafe { key.as_slice() }, &mut copy) else {
        return fetched;
    };
    // SAFETY: the value must be allocated with `malloc`, because the caller will pass it to `free`. The new
    // buffer is checked for null, has room for `record`, and cannot overlap it.
    unsafe {
        let value = libc::malloc(record.len()).cast::<u8>();
        if value.is_null() {
            return fetched;
        }
        value.copy_from_nonoverlapping(record.as_ptr(), record.len());
        Data { dptr: value, dsize: record.len() }
    }
}

/// Returns a fake record if `key` is a persistent id that this node must not allocate. Always returns `None`
/// during a reclaim, because newer versions of Samba would check the owner of the fake record and answer
/// ACCESS_DENIED.
fn in_use_record<'a>(key: &[u8], copy: &'a mut [u8; IN_USE_RECORD_MAX]) -> Option<&'a [u8]> {
    concern::in_use_record(self_fence::page().filter(|_| !module::is_reclaim()), key, copy)
}

/// Wraps the parser that was passed to `tdb_parse_record`, and records whether libtdb has called it.
struct WatchedParser {
    parser: Parser,
    private_data: *mut c_void,
    called: bool,
}

unsafe extern "C" fn call_watched(key: Data, data: Data, watched: *mut c_void) -> c_int {
    // SAFETY: `tdb_parse_record` above passes a `WatchedParser` that outlives the call.
    let watched = unsafe { &mut *watched.cast::<WatchedParser>() };
    watched.called = true;
    // SAFETY: `key` and `data` come from libtdb, and `private_data` is the pointer that was passed in with
    // this parser.
    unsafe { (watched.parser)(key, data, watched.private_data) }
}

/// Asks the sidecar to approve the store of a record, if the change concerns the cluster. Returns `None` if
/// the caller should go on to call libtdb. Otherwise returns the result that the caller must return to Samba.
/// In a clustered database, the value begins with CTDB's header, which is stripped for the request. A value
/// that consists only of that header counts as a delete.
///
/// # Safety
///
/// Key and pieces are readable.
unsafe fn instead_of_store(tdb: *mut Context, key: Data, pieces: &[Data]) -> Option<c_int> {
    let file = databases::file_of(tdb)?;
    // SAFETY: the caller upholds this function's safety contract.
    let key = unsafe { key.as_slice() };
    // SAFETY: the caller upholds this function's safety contract.
    let pieces = pieces.iter().map(|piece| unsafe { piece.as_slice() });
    let header = pieces.clone().next().unwrap_or_default();
    let stored_len = pieces.clone().fold(0, |length: usize, piece| length.saturating_add(piece.len()));
    let copy_from = |mut left_out: usize| {
        let mut copy = copied(stored_len)?;
        for piece in pieces.clone() {
            copy.extend_from_slice(piece.get(left_out..).unwrap_or_default());
            left_out = left_out.saturating_sub(piece.len());
        }
        Some(copy)
    };
    let database = file.database;
    let offset = file.value_offset(header);
    let result = match stored_len.saturating_sub(offset) {
        0 if file.is_clustered => instead_of_deleting(database, key),
        value_len => instead_of_storing(database, key, value_len, || copy_from(offset)),
    };
    if result.is_none() && file.is_clustered && concern::must_mirror(database, CtdbFlags::of(header)) {
        keeping_errno(|| mirror(database, key, copy_from(0)?, offset));
    }
    result
}

/// Sends a record's new value, which begins at `offset` in `new`, to the other nodes that use the record.
fn mirror(database: Database, key: &[u8], new: Vec<u8>, offset: usize) -> Option<Reply> {
    let prelude = self_fence::page()?.locking_prelude().filter(|_| database == Database::Locking);
    let old = databases::stored(database, key).ok()?.unwrap_or_default();
    let value = new.get(offset..)?;
    if prelude.map_or(old == value, |prelude| concern::describes_same_opens(prelude, &old, value)) {
        return None;
    }
    connection::ask(&Request::Mirror { database, key: copy_of(key)?, stored: new })
}

fn instead_of_storing(
    database: Database,
    key: &[u8],
    value_len: usize,
    value: impl Fn() -> Option<Vec<u8>>,
) -> Option<c_int> {
    recent::note(database, key);
    if database == Database::OpenGlobal {
        module::note_replay_cache(key, true);
    }
    if value_len <= POSTPONED_LEN_MAX && is_postponed(database, key, &value) {
        return None;
    }
    let open =
        open_of(database, key).map(|open| (open, own_opens(|own| own.store(open, module::is_claiming()))));
    let module::NewOpen { tree_id, deletes_file, has_created, file_state, file } = module::new_open();
    // Make sure that the report of a new open includes the share-mode record of the opened file. The report
    // takes the record that was noted last, which with directory leases would be the parent directory's.
    if let (Some((_, Intent::New)), Some(file)) = (open, file) {
        recent::note(Database::Locking, &file.key());
    }
    instead_of(database, key, TdbWrite::Store { value_len }, |key| {
        let value = value()?;
        Some(match open {
            Some((open, intent)) => {
                let groups = if intent == Intent::New { module::groups_of_new_open() } else { None };
                Request::StoreOpen {
                    open,
                    intent,
                    value,
                    tree_id,
                    deletes_file,
                    has_created,
                    reopens_silently: module::is_client_linux(),
                    file_state,
                    groups,
                }
            }
            None => Request::Store { database, key, value },
        })
    })
}

/// Whether Samba may store this value without waiting for the sidecar. That is allowed if the sidecar will
/// get the value later, in a deferred report.
fn is_postponed(database: Database, key: &[u8], value: impl FnOnce() -> Option<Vec<u8>>) -> bool {
    databases::set_refused(database, None);
    module::postpones(database, key, value)
}

/// Returns the id of the open if `database` and `key` identify an open's record.
fn open_of(database: Database, key: &[u8]) -> Option<u32> {
    concern::global_id(key).filter(|_| database == Database::OpenGlobal)
}

/// Like [`instead_of_store`], for a delete.
fn instead_of_deleting(database: Database, key: &[u8]) -> Option<c_int> {
    if database == Database::OpenGlobal {
        module::note_replay_cache(key, false);
    }
    if database == Database::Brlock && is_postponed(database, key, || Some(Vec::new())) {
        return None;
    }
    if let Some(open) = open_of(database, key) {
        own_opens(|own| own.remove(open));
    }
    instead_of(database, key, TdbWrite::Delete, |key| Some(Request::Delete { database, key }))
}

/// If reading this record concerns the cluster, asks the sidecar for permission first. Returns true if the
/// read is refused. The sidecar is not asked while this process holds a chain lock. That could deadlock,
/// because the sidecar's reply may depend on another process that is waiting for the same lock.
///
/// # Safety
///
/// The key is readable.
unsafe fn refuses_read(tdb: *mut Context, key: Data) -> bool {
    let Some(file) = databases::file_of(tdb) else { return false };
    databases::set_refused(file.database, None);
    // SAFETY: the caller upholds this function's safety contract.
    let key = unsafe { key.as_slice() };
    if file.database == Database::Locking && file.is_clustered && module::is_opening() && !chain_locks::any()
    {
        keeping_errno(|| wait_for_late_writes(key));
    }
    let is_own = |open| own_opens(|own| own.contain(open));
    if !concern::must_ask_before_read(self_fence::page(), file, key, is_own) || chain_locks::any() {
        return false;
    }
    keeping_errno(|| {
        let database = file.database;
        // During a reclaim, read the file's share modes without asking the sidecar. This process has already
        // waited for the sidecar to restore the open that is being reclaimed. The sidecar restores all
        // orphaned opens of a file together, so the share modes contain the others too.
        if database == Database::Locking && module::is_reclaim() {
            return false;
        }
        // Without CTDB, there is no need to ask about a missing record, because no open has this id. This is
        // the usual case when Samba allocates a new id.
        if !file.is_clustered && databases::stored(database, key) == Ok(None) {
            return false;
        }
        let error = match copy_of(key).map(|key| connection::ask(&Request::Look { database, key })) {
            Some(Some(Reply::Proceed | Reply::Skip)) => return false,
            Some(Some(Reply::Refuse { tdb_error })) => tdb_error,
            Some(_) => TdbError::Io,
            None => TdbError::Oom,
        };
        refuse(database, error);
        true
    })
}

/// Delays the opening of a file for as long as a write from a killed process may still reach that file. The
/// sidecar is asked if the file's share-mode record lists any opens, or if it wants to be asked about all
/// files. Checking the local copy of the record is enough: if another node has the record, Samba migrates it
/// here and locks it again, which calls this function a second time.
fn wait_for_late_writes(key: &[u8]) -> Option<Reply> {
    let page = self_fence::page().filter(|page| page.storage().has_late_writes)?;
    let stored = databases::stored(Database::Locking, key).ok()?.unwrap_or_default();
    if concern::describes_same_opens(page.locking_prelude()?, &stored, &[]) && !page.must_ask_before_opens() {
        return None;
    }
    connection::ask(&Request::AwaitWrites { file: key.try_into().ok()? })
}

/// Asks the sidecar about a store or a delete, if it concerns the cluster. Returns `None` if the caller
/// should call libtdb, or else the result to return to Samba.
fn instead_of(
    database: Database,
    key: &[u8],
    change: TdbWrite,
    request: impl FnOnce(Vec<u8>) -> Option<Request>,
) -> Option<c_int> {
    const FAILED: c_int = -1;
    const DONE: c_int = 0;

    self_fence::child::adopt();
    databases::set_refused(database, None);
    module::before_record_changes(database, key);
    if self_fence::is_passive() {
        return None;
    }
    if !concern::must_ask(self_fence::page(), database, key, change) || is_part_of_close(database, key) {
        return None;
    }
    keeping_errno(|| {
        let reply = match copy_of(key).and_then(request).ok_or(TdbError::Oom).and_then(relevant_change) {
            Ok(Some(request @ Request::StoreOpen { open, intent: Intent::New, .. })) => {
                module::grant(open, request, records_of_new_open())
            }
            Ok(Some(request)) => connection::ask(&request),
            Ok(None) => return None,
            Err(tdb_error) => Some(Reply::Refuse { tdb_error }),
        };
        // `Oom` means that the change was too large to send. The store must not fail, because `smbd` panics
        // if it cannot store share modes or locks, so ask again with only the record's key.
        let reply = match reply == Some(Reply::Refuse { tdb_error: TdbError::Oom }) {
            true => connection::ask(&Request::Unreported { database, key: key.to_vec() }),
            false => reply,
        };
        let error = match (reply, database, change) {
            // The cluster will not protect this open. If the open is new, make it non-durable, skip the
            // store, and report success to Samba. The database then keeps the non-durable record that Samba
            // stored earlier in this CREATE.
            (Some(Reply::NotDurable), _, _) => {
                return concern::global_id(key).is_some_and(module::withhold_durability).then_some(DONE);
            }
            (Some(Reply::Proceed), _, _) => return None,
            (Some(Reply::Claimed { known, deletes_file, has_marked_file }), _, _) => {
                module::note_claim(module::Claimed { known, deletes_file, has_marked_file });
                return None;
            }
            (Some(Reply::Purged { leases }), _, _) => {
                module::note_purged(key, &leases);
                return None;
            }
            (Some(Reply::Skip), _, _) => return Some(DONE),
            // Let `smbd` delete the record of a tree connect even if the request to the sidecar has timed
            // out. If the delete failed, `smbd` would close the connection instead of sending its client an
            // error.
            (None, Database::TconGlobal, TdbWrite::Delete) => return None,
            (Some(Reply::Refuse { tdb_error }), _, _) => tdb_error,
            _ => TdbError::Io,
        };
        refuse(database, error);
        Some(FAILED)
    })
}

/// Makes the current libtdb call fail, or ends the process if it is too late for that.
///
/// If the call fails, the client gets an error, which tells it that its request had no effect. So the call
/// may fail only if Samba has not yet changed anything for that request. Otherwise this function ends the
/// process, so that the client gets no response and reconnects. Samba would panic anyway if it could not
/// store share modes or locks.
fn refuse(database: Database, error: TdbError) {
    let is_in_time = match database {
        Database::TconGlobal => true,
        Database::OpenGlobal => module::has_changed_nothing(),
        Database::Locking | Database::Leases | Database::Brlock => false,
    };
    if !is_in_time {
        self_fence::end_process();
    }
    databases::set_refused(database, Some(error));
}

/// The records that the sidecar will need for a new open.
fn records_of_new_open() -> Vec<Record> {
    let mut keys = recent::keys();
    // Include the byte-range locks, because a module such as `fruit` takes locks before the open becomes
    // durable.
    keys.extend(recent::take_locks());
    connection::records_of(keys).unwrap_or_default()
}

/// Whether this change of a record is part of a CLOSE, and so need not be reported to the sidecar separately.
///
/// To close an open, Samba changes the file's share modes (up to three times), the lease and the byte-range
/// locks. Finally it deletes the open's own record. If this is the file's only open, the sidecar needs to
/// hear only of that final deletion.
fn is_part_of_close(database: Database, key: &[u8]) -> bool {
    // In a CTDB cluster, every record change of a CLOSE must be reported, because other nodes use the same
    // records.
    if databases::context_of(database).is_some_and(|(_, file)| file.is_clustered) {
        return false;
    }
    match database {
        Database::Locking | Database::Brlock => module::closes_only_open(key),
        // A lease's key does not identify its file. But Samba stores a file's share modes before its lease,
        // so check the file whose share modes were stored last.
        Database::Leases => recent::is_of_last_file(module::closes_only_open),
        Database::OpenGlobal | Database::TconGlobal => false,
    }
}

/// Reduces `request` to the part that the sidecar needs. Returns `Ok(None)` if the change does not affect any
/// open. To find out what has changed, this compares the new value with the value in the local database. That
/// is enough because the cluster approves a store before it happens, and so knows the stored value. There are
/// two exceptions: stores during the CLOSE of a file's only open, and stores that `is_postponed` lets
/// through, which the cluster learns of later from a deferred report.
///
/// Old and new share modes often differ only in which processes wait for the record or hold its lock, and
/// such a change is not sent. For byte-range locks, only the added and the removed locks are sent, and
/// those of a LOCK request are kept for the end of that request. Under CTDB, the whole lock record is sent,
/// because the sidecar has to find the locks of other nodes that are missing from it.
fn relevant_change(request: Request) -> Result<Option<Request>, TdbError> {
    let (database, key, new) = match &request {
        Request::Store { database, key, value } => (*database, key, value.as_slice()),
        Request::Delete { database, key } => (*database, key, [].as_slice()),
        _ => return Ok(Some(request)),
    };
    let (Some(page), Some((_, file))) = (self_fence::page(), databases::context_of(database)) else {
        return Ok(Some(request));
    };
    match (database, page.locking_prelude(), page.lock_len()) {
        (Database::Locking, Some(prelude), _) => {
            let is_known = databases::stored(database, key).is_ok_and(|stored| {
                concern::describes_same_opens(prelude, stored.as_deref().unwrap_or_default(), new)
            });
            Ok((!is_known).then_some(request))
        }
        (Database::Brlock, _, Some(lock_len)) => {
            let stored = databases::stored(database, key).map_err(|_| TdbError::Oom)?.unwrap_or_default();
            let (stored_version, stored) = concern::version_and_locks(lock_len, &stored);
            let (version, new) = concern::version_and_locks(lock_len, new);
            let [released, taken] = concern::changed_locks(lock_len, stored, new);
            // Samba also changes the locks of a handle in a CREATE and in a reclaim.
            let is_held_back = |version: &[u8], lock: &[u8], is_taken| {
                !module::is_opening()
                    && !module::is_reclaim()
                    && module::hold_back_locks(key, version, lock, is_taken)
            };
            let to_send = |version: &[u8], locks: &[u8], is_taken| {
                let mut record = copied(version.len() + locks.len()).ok_or(TdbError::Oom)?;
                record.extend_from_slice(version);
                let all = locks.chunks(lock_len);
                record.extend(all.filter(|lock| !is_held_back(version, lock, is_taken)).flatten());
                let is_relevant = concern::may_track_locks(page, lock_len, &record[version.len()..]);
                Ok(if is_relevant { record } else { Vec::new() })
            };
            let released = to_send(stored_version, released, false)?;
            let taken = to_send(version, taken, true)?;
            if file.is_clustered {
                return Ok(Some(request));
            }
            let key = copy_of(key).ok_or(TdbError::Oom)?;
            Ok((!released.is_empty() || !taken.is_empty()).then_some(Request::Locks { key, released, taken }))
        }
        _ => Ok(Some(request)),
    }
}

/// Copies `bytes` into a new vector. Returns `None` if there is not enough memory.
fn copy_of(bytes: &[u8]) -> Option<Vec<u8>> {
    let mut copy = copied(bytes.len())?;
    copy.extend_from_slice(bytes);
    Some(copy)
}

/// Allocates an empty vector with room for `length` bytes. Returns `None` if there is not enough memory.
fn copied(length: usize) -> Option<Vec<u8>> {
    let mut copy = Vec::new();
    copy.try_reserve_exact(length).ok()?;
    Some(copy)
}
