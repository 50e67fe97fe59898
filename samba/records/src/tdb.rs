//! libtdb, loaded at run time.
//!
//! The library is not linked at build time, because a node without Samba has no libtdb. All access to the
//! databases, including locking, goes through its public interface.
//!
//! # What must stay true
//!
//! - smbd (under CTDB: ctdbd) opens its volatile databases with `TDB_CLEAR_IF_FIRST`. The first process that
//!   opens such a database empties it. So this module opens a database only while smbd or ctdbd has it open,
//!   and [`TdbFile::open`] checks this. This process must also close the database *before* smbd or ctdbd
//!   restarts. Otherwise the restarted program is not the first to open the database, and finds the old
//!   records in it. Keep a [`TdbFile`] only for one operation, and never open the same database twice in one
//!   process.
//! - libtdb keeps a per-process list of open databases, which is not thread-safe. So only one thread at a
//!   time opens or closes a database, and the library is never unloaded.
//! - An smbd may hold a chain lock while it waits for this process. To avoid a deadlock, every wait for a
//!   chain lock has a timeout, and the code that serves the shim never waits for a chain lock.

#![expect(unsafe_code, reason = "libtdb is a C library")]

use std::ffi::{CString, c_char, c_int, c_uchar, c_uint, c_void};
use std::fmt;
use std::fs::File;
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::ptr::NonNull;
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};
use std::thread;
use std::time::{Duration, Instant};

use libloading::Library;
use shim_protocol::{Database, TdbError};
use thiserror::Error;

/// The name of the library in every distribution. Its interface has been stable for more than ten years.
const LIBRARY: &str = "libtdb.so.1";

/// The retry interval for a chain lock.
const CHAIN_LOCK_POLL: Duration = Duration::from_millis(1);

/// Flags of `tdb_open` (tdb.h).
const TDB_CLEAR_IF_FIRST: c_int = 1;
const TDB_NOSYNC: c_int = 64;
const TDB_SEQNUM: c_int = 128;
const TDB_VOLATILE: c_int = 256;
const TDB_DISALLOW_NESTING: c_int = 1024;
const TDB_INCOMPATIBLE_HASH: c_int = 2048;
const TDB_MUTEX_LOCKING: c_int = 4096;

/// The flag of `tdb_open` that makes libtdb use ordinary reads and writes instead of mapping the file.
const TDB_NOMMAP: c_int = 8;

/// The number of hash chains of a new database, as in Samba's `locking.tdb`.
const HASH_SIZE: c_int = 10007;

/// The flag of `tdb_store` that overwrites an existing record.
const TDB_REPLACE: c_int = 1;

/// The offset of a byte in the database file. Every process that has opened the database with
/// `TDB_CLEAR_IF_FIRST` holds a read lock on that byte.
const ACTIVE_LOCK_OFFSET: libc::off_t = 4;

/// A pointer to the bytes of a key or value, and their length (libtdb's `TDB_DATA`).
#[repr(C)]
#[derive(Clone, Copy)]
struct TdbData {
    dptr: *mut c_uchar,
    dsize: usize,
}

impl TdbData {
    /// Wraps `bytes` without copying them. Pass the result only to libtdb functions that do not modify the
    /// bytes.
    fn of(bytes: &[u8]) -> Self {
        Self { dptr: bytes.as_ptr().cast_mut(), dsize: bytes.len() }
    }
}

/// A pointer to an open database (libtdb's opaque `struct tdb_context`).
type Context = *mut c_void;

type TraverseFn = unsafe extern "C" fn(Context, TdbData, TdbData, *mut c_void) -> c_int;

/// The functions of libtdb that this module uses, one field for each.
struct Libtdb {
    open: unsafe extern "C" fn(*const c_char, c_int, c_int, c_int, libc::mode_t) -> Context,
    close: unsafe extern "C" fn(Context) -> c_int,
    error: unsafe extern "C" fn(Context) -> c_int,
    chainlock_nonblock: unsafe extern "C" fn(Context, TdbData) -> c_int,
    chainunlock: unsafe extern "C" fn(Context, TdbData) -> c_int,
    fetch: unsafe extern "C" fn(Context, TdbData) -> TdbData,
    store: unsafe extern "C" fn(Context, TdbData, TdbData, c_int) -> c_int,
    delete: unsafe extern "C" fn(Context, TdbData) -> c_int,
    traverse_read: unsafe extern "C" fn(Context, TraverseFn, *mut c_void) -> c_int,
    check: unsafe extern "C" fn(Context, *const c_void, *const c_void) -> c_int,
    transaction_start: unsafe extern "C" fn(Context) -> c_int,
    transaction_commit: unsafe extern "C" fn(Context) -> c_int,
    transaction_cancel: unsafe extern "C" fn(Context) -> c_int,
    wipe_all: unsafe extern "C" fn(Context) -> c_int,
    increment_seqnum: unsafe extern "C" fn(Context),
    jenkins_hash: unsafe extern "C" fn(*mut TdbData) -> c_uint,
    /// Whether databases are locked with robust mutexes on this machine.
    has_robust_mutexes: bool,
    /// Protects libtdb's list of open databases, which is not thread-safe. Held while a database is opened or
    /// closed.
    list: Mutex<()>,
    /// Keeps the library loaded, so that the function pointers stay valid.
    _library: Library,
}

impl Libtdb {
    fn load() -> Result<Self, LibtdbError> {
        let failed = |source| LibtdbError::Library { source: Arc::new(source) };
        // SAFETY: Loading libtdb runs no initialisation code. The function types below match the declarations
        // in tdb.h. Those declarations have not changed since libtdb 1.0 (since 1.0.7 for
        // `tdb_chainlock_nonblock`, and since 1.2.5 for `tdb_jenkins_hash`).
        unsafe {
            let library = Library::new(LIBRARY).map_err(failed)?;
            let has_robust_mutexes: unsafe extern "C" fn() -> bool =
                *library.get(b"tdb_runtime_check_for_robust_mutexes\0").map_err(failed)?;
            Ok(Self {
                open: *library.get(b"tdb_open\0").map_err(failed)?,
                close: *library.get(b"tdb_close\0").map_err(failed)?,
                error: *library.get(b"tdb_error\0").map_err(failed)?,
                chainlock_nonblock: *library.get(b"tdb_chainlock_nonblock\0").map_err(failed)?,
                chainunlock: *library.get(b"tdb_chainunlock\0").map_err(failed)?,
                fetch: *library.get(b"tdb_fetch\0").map_err(failed)?,
                store: *library.get(b"tdb_store\0").map_err(failed)?,
                delete: *library.get(b"tdb_delete\0").map_err(failed)?,
                traverse_read: *library.get(b"tdb_traverse_read\0").map_err(failed)?,
                check: *library.get(b"tdb_check\0").map_err(failed)?,
                transaction_start: *library.get(b"tdb_transaction_start\0").map_err(failed)?,
                transaction_commit: *library.get(b"tdb_transaction_commit\0").map_err(failed)?,
                transaction_cancel: *library.get(b"tdb_transaction_cancel\0").map_err(failed)?,
                wipe_all: *library.get(b"tdb_wipe_all\0").map_err(failed)?,
                increment_seqnum: *library.get(b"tdb_increment_seqnum_nonblock\0").map_err(failed)?,
                jenkins_hash: *library.get(b"tdb_jenkins_hash\0").map_err(failed)?,
                has_robust_mutexes: has_robust_mutexes(),
                list: Mutex::new(()),
                _library: library,
            })
        }
    }
}

/// A handle to the loaded libtdb.
#[derive(Clone, Copy)]
pub struct Tdb(&'static Libtdb);

impl fmt::Debug for Tdb {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Tdb")
    }
}

impl Tdb {
    /// Loads libtdb, once per process.
    ///
    /// Call this function before the process starts other programs, or installs its own handler for SIGCHLD.
    /// During the call, libtdb tests the machine's mutexes in a child process, and waits for the end of a
    /// pipe. A program that another thread starts meanwhile inherits the pipe, so the call waits until that
    /// program exits. The test also leaves a SIGCHLD handler of libtdb installed, which calls the handler
    /// that was installed before it.
    ///
    /// # Errors
    ///
    /// [`LibtdbError::Library`] if the library or one of its functions is missing.
    pub fn load() -> Result<Self, LibtdbError> {
        static LOADED: OnceLock<Libtdb> = OnceLock::new();
        static LOADING: Mutex<()> = Mutex::new(());

        let _loading = lock(&LOADING);
        if let Some(libtdb) = LOADED.get() {
            return Ok(Self(libtdb));
        }
        let libtdb = Libtdb::load()?;
        Ok(Self(LOADED.get_or_init(|| libtdb)))
    }

    /// Samba's hash of a file's name, which distinguishes hard links. `path` is relative to `service_path`.
    #[must_use]
    pub fn name_hash(&self, service_path: &str, path: &str) -> u32 {
        // Samba hashes the terminating zero, too, and adds the slash even if `service_path` is `/`.
        let name = format!("{service_path}/{path}\0");
        let mut key = TdbData::of(name.as_bytes());
        // SAFETY: the function only reads the bytes of `key`.
        unsafe { (self.0.jenkins_hash)(&raw mut key) }
    }
}

/// Locks a mutex and ignores poisoning, which is safe because the mutex guards no Rust data.
fn lock(mutex: &Mutex<()>) -> MutexGuard<'_, ()> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// The flags with which a database was first opened. All processes must agree on hashing and locking.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct OpenFlags(pub c_int);

impl OpenFlags {
    /// The flags for a database whose transactions are synced.
    pub const PERSISTENT: Self = Self(TDB_DISALLOW_NESTING | TDB_SEQNUM);

    /// The flags for a database whose transactions are not synced.
    pub const UNSYNCED: Self = Self(Self::PERSISTENT.0 | TDB_NOSYNC);

    /// Returns these flags with `TDB_NOMMAP` added. Use this in a process that only commits transactions.
    /// Without the flag, libtdb would map the file again for each transaction.
    #[must_use]
    pub fn unmapped(self) -> Self {
        Self(self.0 | TDB_NOMMAP)
    }

    /// The flags for a volatile database of a cluster.
    #[must_use]
    pub fn volatile(libtdb: &Tdb) -> Self {
        let mutexes = if libtdb.0.has_robust_mutexes { TDB_MUTEX_LOCKING } else { 0 };
        Self(Self::UNSYNCED.0 | TDB_CLEAR_IF_FIRST | TDB_INCOMPATIBLE_HASH | mutexes)
    }

    /// Derives the flags for opening a database from the `flags` that ctdbd reports for it. Returns `None` if
    /// the database is not volatile.
    pub(crate) fn of_ctdbd(flags: c_int) -> Option<Self> {
        const REQUIRED: c_int = TDB_CLEAR_IF_FIRST | TDB_INCOMPATIBLE_HASH;
        // Copy only these flags from ctdbd. The other flags that ctdbd reports concern only ctdbd itself, or
        // the byte order of the file.
        const ALIKE: c_int = REQUIRED | TDB_NOSYNC | TDB_SEQNUM | TDB_DISALLOW_NESTING | TDB_MUTEX_LOCKING;
        (flags & REQUIRED == REQUIRED).then_some(Self(flags & ALIKE))
    }

    /// The flags with which smbd opens `database` when it runs without CTDB. The caller adds
    /// `TDB_MUTEX_LOCKING` if needed.
    fn of_smbd(database: Database) -> Self {
        let sequence_number = match database {
            // smbd's processes cache these records until the sequence number of the database changes. So we
            // need `TDB_SEQNUM`, which makes every write increment that number.
            Database::Locking | Database::Leases | Database::Brlock => TDB_SEQNUM | TDB_VOLATILE,
            Database::OpenGlobal | Database::TconGlobal => 0,
        };
        Self(TDB_CLEAR_IF_FIRST | TDB_INCOMPATIBLE_HASH | sequence_number)
    }
}

/// A record with its key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RawRecord {
    /// Its key.
    pub key: Vec<u8>,
    /// Its value.
    pub value: Vec<u8>,
}

/// An open database.
pub struct TdbFile {
    libtdb: Tdb,
    context: NonNull<c_void>,
    path: PathBuf,
}

// SAFETY: libtdb has no thread-local state, so any thread may call it as long as calls on the same context do
// not overlap. They cannot overlap, because every method of `TdbFile` that calls libtdb takes `&mut self`.
// Different contexts share only libtdb's list of open databases, and `Libtdb::list` protects that list.
unsafe impl Send for TdbFile {}

impl TdbFile {
    /// Opens a database in Samba's `lock directory`.
    ///
    /// # Errors
    ///
    /// [`LibtdbError::NotOpenElsewhere`] if no running smbd has the database open. [`LibtdbError::Open`] for
    /// any other failure.
    pub fn open(libtdb: &Tdb, lock_directory: &Path, database: Database) -> Result<Self, LibtdbError> {
        let path = lock_directory.join(database.file_name());
        let flags = OpenFlags::of_smbd(database);
        // smbd uses mutexes if the machine has robust mutexes and the configuration allows them. libtdb
        // returns EINVAL if this process chooses differently from smbd, so try with mutexes first, then
        // without.
        let mutexes = if libtdb.0.has_robust_mutexes { TDB_MUTEX_LOCKING } else { 0 };
        match Self::open_with(libtdb, &path, OpenFlags(flags.0 | mutexes)) {
            Err(LibtdbError::Open { source, .. }) if source.raw_os_error() == Some(libc::EINVAL) => {
                Self::open_with(libtdb, &path, flags)
            }
            result => result,
        }
    }

    /// Opens a database that another process already has open. `flags` must match those that the other
    /// process used.
    pub(crate) fn open_with(libtdb: &Tdb, path: &Path, flags: OpenFlags) -> Result<Self, LibtdbError> {
        let failed = |source| LibtdbError::Open { path: path.to_owned(), source: Arc::new(source) };
        if !is_open_elsewhere(path).map_err(failed)? {
            return Err(LibtdbError::NotOpenElsewhere { path: path.to_owned() });
        }
        Self::open_as(libtdb, path, flags.0, libc::O_RDWR)
    }

    /// All records of a database, read without any lock. A concurrent change can make the read fail, or make
    /// it miss unrelated records.
    ///
    /// # Errors
    ///
    /// [`LibtdbError`] if the file cannot be opened, or libtdb fails.
    pub fn peek(libtdb: &Tdb, path: &Path) -> Result<Vec<RawRecord>, LibtdbError> {
        // libtdb takes no locks in a database that is open for reading only.
        Self::open_as(libtdb, path, 0, libc::O_RDONLY)?.records()
    }

    /// Creates a database that only its owner can read.
    ///
    /// # Errors
    ///
    /// [`LibtdbError::Open`] if the file exists, or cannot be created.
    pub fn create(libtdb: &Tdb, path: &Path, flags: OpenFlags) -> Result<Self, LibtdbError> {
        Self::open_as(libtdb, path, flags.0, libc::O_RDWR | libc::O_CREAT | libc::O_EXCL)
    }

    /// Reads a consistent snapshot of all records of a persistent database. An interrupted transaction is
    /// rolled back first.
    ///
    /// # Errors
    ///
    /// [`LibtdbError`] if the file cannot be opened for writing, or is damaged.
    pub fn read_persistent(libtdb: &Tdb, path: &Path) -> Result<Vec<RawRecord>, LibtdbError> {
        let mut file = Self::open_as(libtdb, path, 0, libc::O_RDWR)?;
        // Check the file first, because a traverse silently skips the records of a damaged chain.
        // SAFETY: the context is open, and the callback may be null.
        if unsafe { (libtdb.0.check)(file.context.as_ptr(), std::ptr::null(), std::ptr::null()) } != 0 {
            return Err(file.failed("verify the file", file.last_error()));
        }
        // Read inside a transaction, because another process could otherwise commit in the middle of the
        // traverse. Closing the file cancels the transaction.
        file.call("start a transaction", libtdb.0.transaction_start)?;
        file.records()
    }

    /// Writes `records` in one transaction. A record with an empty value is deleted instead. If
    /// `replaces_all` is set, the database is emptied first. The call blocks until readers have released
    /// their locks and the disk I/O is done.
    ///
    /// # Errors
    ///
    /// [`LibtdbError`] if libtdb fails. The database is then unchanged.
    pub fn commit(&mut self, records: &[RawRecord], replaces_all: bool) -> Result<(), LibtdbError> {
        let libtdb = self.libtdb.0;
        self.call("start a transaction", libtdb.transaction_start)?;
        let wiped = if replaces_all { self.call("delete all records", libtdb.wipe_all) } else { Ok(()) };
        let written = wiped.and_then(|()| {
            records.iter().try_for_each(|RawRecord { key, value }| {
                let mut record = self.lock_chain(key, Duration::ZERO)?;
                if value.is_empty() { record.delete() } else { record.store(value) }
            })
        });
        let end = if written.is_ok() { libtdb.transaction_commit } else { libtdb.transaction_cancel };
        written.and(self.call("commit a transaction", end))
    }

    fn call(
        &mut self,
        operation: &'static str,
        function: unsafe extern "C" fn(Context) -> c_int,
    ) -> Result<(), LibtdbError> {
        // SAFETY: `self.context` is open, and `function` is one of libtdb's functions.
        match unsafe { function(self.context.as_ptr()) } {
            0 => Ok(()),
            _ => Err(self.failed(operation, self.last_error())),
        }
    }

    /// Increments the sequence number, so that other processes discard the records that they have cached.
    pub fn invalidate_caches(&mut self) {
        // SAFETY: the context is open.
        unsafe { (self.libtdb.0.increment_seqnum)(self.context.as_ptr()) };
    }

    /// One record of a database, read without any lock.
    pub(crate) fn peek_at(libtdb: &Tdb, path: &Path, key: &[u8]) -> Result<Option<Vec<u8>>, LibtdbError> {
        // Do not map the file. If an administrator copied another file over it, reading the mapping could
        // raise SIGBUS.
        Self::open_as(libtdb, path, TDB_NOMMAP, libc::O_RDONLY)?.fetch(key)
    }

    fn open_as(libtdb: &Tdb, path: &Path, flags: c_int, access: c_int) -> Result<Self, LibtdbError> {
        let failed = |source| LibtdbError::Open { path: path.to_owned(), source: Arc::new(source) };
        let name = CString::new(path.as_os_str().as_bytes())
            .map_err(|_| failed(io::Error::from_raw_os_error(libc::EINVAL)))?;
        let _list = lock(&libtdb.0.list);
        // SAFETY: `name` is a terminated string that outlives the call.
        let context = unsafe { (libtdb.0.open)(name.as_ptr(), HASH_SIZE, flags, access, 0o600) };
        let context = NonNull::new(context).ok_or_else(|| match io::Error::last_os_error() {
            error if error.raw_os_error() == Some(0) => failed(io::Error::other("the file is damaged")),
            error => failed(error),
        })?;
        Ok(Self { libtdb: *libtdb, context, path: path.to_owned() })
    }

    /// The current value of a record.
    ///
    /// # Errors
    ///
    /// [`LibtdbError`] if libtdb fails.
    pub fn fetch(&mut self, key: &[u8]) -> Result<Option<Vec<u8>>, LibtdbError> {
        // SAFETY: the context is open and the key outlives the call.
        let data = unsafe { (self.libtdb.0.fetch)(self.context.as_ptr(), TdbData::of(key)) };
        let Some(dptr) = NonNull::new(data.dptr) else {
            return match self.last_error() {
                Some(TdbError::NoExist) => Ok(None),
                error => Err(self.failed("fetch", error)),
            };
        };
        // SAFETY: libtdb has returned `dsize` bytes at `dptr`.
        let value = unsafe { std::slice::from_raw_parts(dptr.as_ptr(), data.dsize) }.to_vec();
        // SAFETY: libtdb allocated the buffer with malloc, and expects the caller to free it.
        unsafe { libc::free(dptr.as_ptr().cast()) };
        Ok(Some(value))
    }

    /// All records. This is not a snapshot: each value is read at some moment during the call.
    ///
    /// # Errors
    ///
    /// [`LibtdbError`] if libtdb fails.
    pub fn records(&mut self) -> Result<Vec<RawRecord>, LibtdbError> {
        unsafe extern "C" fn collect(
            _: Context,
            key: TdbData,
            value: TdbData,
            records: *mut c_void,
        ) -> c_int {
            // SAFETY: `records` is the pointer to the vector that we passed to `traverse_read`, and libtdb
            // keeps `key` and `value` valid during this callback.
            unsafe {
                let records = &mut *records.cast::<Vec<RawRecord>>();
                let bytes = |data: TdbData| match NonNull::new(data.dptr) {
                    Some(dptr) => std::slice::from_raw_parts(dptr.as_ptr(), data.dsize).to_vec(),
                    None => Vec::new(),
                };
                records.push(RawRecord { key: bytes(key), value: bytes(value) });
            }
            0
        }

        let mut records: Vec<RawRecord> = Vec::new();
        // SAFETY: the context is open. libtdb passes the pointer to `records` on to `collect`, which casts it
        // back to its real type, `Vec<RawRecord>`.
        let count = unsafe {
            (self.libtdb.0.traverse_read)(self.context.as_ptr(), collect, (&raw mut records).cast())
        };
        if count < 0 { Err(self.failed("traverse", self.last_error())) } else { Ok(records) }
    }

    /// Locks the hash chain of a key, so that nothing else can change its record. Waits for at most
    /// `timeout`.
    ///
    /// # Errors
    ///
    /// [`LibtdbError::ChainLockTimeout`] after `timeout`, or the error of libtdb.
    pub fn lock_chain<'a>(
        &'a mut self,
        key: &'a [u8],
        timeout: Duration,
    ) -> Result<ChainLock<'a>, LibtdbError> {
        let deadline = Instant::now() + timeout;
        loop {
            // SAFETY: the context is open and the key outlives the call.
            let result =
                unsafe { (self.libtdb.0.chainlock_nonblock)(self.context.as_ptr(), TdbData::of(key)) };
            if result == 0 {
                return Ok(ChainLock { file: self, key });
            }
            match self.last_error() {
                Some(TdbError::Lock) if Instant::now() < deadline => thread::sleep(CHAIN_LOCK_POLL),
                Some(TdbError::Lock) => {
                    return Err(LibtdbError::ChainLockTimeout { path: self.path.clone(), timeout });
                }
                error => return Err(self.failed("lock a chain", error)),
            }
        }
    }

    /// Unlocks the hash chain of `key`, after the caller has [leaked](std::mem::forget) its [`ChainLock`]
    /// instead of dropping it. Call this on the thread that locked the chain.
    pub fn unlock_chain(&mut self, key: &[u8]) {
        drop(ChainLock { file: self, key });
    }

    fn last_error(&self) -> Option<TdbError> {
        // SAFETY: the context is open.
        let number = unsafe { (self.libtdb.0.error)(self.context.as_ptr()) };
        u8::try_from(number).ok().and_then(TdbError::from_wire)
    }

    fn failed(&self, operation: &'static str, error: Option<TdbError>) -> LibtdbError {
        LibtdbError::Call { path: self.path.clone(), operation, error }
    }
}

impl Drop for TdbFile {
    fn drop(&mut self) {
        let _list = lock(&self.libtdb.0.list);
        // SAFETY: the context is open and is not used again. There are no unwritten data that closing could
        // lose.
        unsafe { (self.libtdb.0.close)(self.context.as_ptr()) };
    }
}

/// A guard for the lock on a hash chain. It gives access to the record with the key `key` in that chain.
/// Dropping the guard unlocks the chain.
pub struct ChainLock<'a> {
    file: &'a mut TdbFile,
    key: &'a [u8],
}

impl ChainLock<'_> {
    /// The record's value.
    ///
    /// # Errors
    ///
    /// [`LibtdbError`] if libtdb fails.
    pub fn fetch(&mut self) -> Result<Option<Vec<u8>>, LibtdbError> {
        self.file.fetch(self.key)
    }

    /// Stores the record.
    ///
    /// # Errors
    ///
    /// [`LibtdbError`] if libtdb fails.
    pub fn store(&mut self, value: &[u8]) -> Result<(), LibtdbError> {
        let context = self.file.context.as_ptr();
        let key = TdbData::of(self.key);
        // SAFETY: the context is open, key and value outlive the call.
        match unsafe { (self.file.libtdb.0.store)(context, key, TdbData::of(value), TDB_REPLACE) } {
            0 => Ok(()),
            _ => Err(self.file.failed("store", self.file.last_error())),
        }
    }

    /// Deletes the record. It need not exist.
    ///
    /// # Errors
    ///
    /// [`LibtdbError`] if libtdb fails.
    pub fn delete(&mut self) -> Result<(), LibtdbError> {
        // SAFETY: the context is open and the key outlives the call.
        match unsafe { (self.file.libtdb.0.delete)(self.file.context.as_ptr(), TdbData::of(self.key)) } {
            0 => Ok(()),
            _ => match self.file.last_error() {
                Some(TdbError::NoExist) => Ok(()),
                error => Err(self.file.failed("delete", error)),
            },
        }
    }
}

impl Drop for ChainLock<'_> {
    fn drop(&mut self) {
        // SAFETY: the context is open and has locked the chain, so this cannot fail.
        unsafe { (self.file.libtdb.0.chainunlock)(self.file.context.as_ptr(), TdbData::of(self.key)) };
    }
}

/// Whether another process has the database open with `TDB_CLEAR_IF_FIRST`.
fn is_open_elsewhere(path: &Path) -> io::Result<bool> {
    let file = File::options().read(true).write(true).open(path)?;
    let mut lock = libc::flock {
        l_type: libc::F_WRLCK as libc::c_short,
        l_whence: libc::SEEK_SET as libc::c_short,
        l_start: ACTIVE_LOCK_OFFSET,
        l_len: 1,
        l_pid: 0,
    };
    // SAFETY: `F_GETLK` takes a pointer to a `flock`, and `lock` is one. The kernel overwrites `lock` with
    // the description of a conflicting lock.
    if unsafe { libc::fcntl(file.as_raw_fd(), libc::F_GETLK, &raw mut lock) } != 0 {
        return Err(io::Error::last_os_error());
    }
    Ok(lock.l_type != libc::F_UNLCK as libc::c_short)
}

/// libtdb cannot be loaded, or a call has failed.
#[derive(Clone, Debug, Error)]
pub enum LibtdbError {
    /// The library is missing.
    #[error("cannot load {LIBRARY}; install it (on Debian the package libtdb1)")]
    Library {
        /// The cause.
        source: Arc<libloading::Error>,
    },
    /// No other process has this database open, so opening it would empty it.
    #[error("no running smbd or ctdbd has {} open; does Samba use another directory?", path.display())]
    NotOpenElsewhere {
        /// The database.
        path: PathBuf,
    },
    /// The database cannot be opened.
    #[error("cannot open {}; it must be a tdb file, and this process root or smbd's own user", path.display())]
    Open {
        /// The database.
        path: PathBuf,
        /// The cause.
        source: Arc<io::Error>,
    },
    /// Another process kept a hash chain locked for too long.
    #[error("a record of {} was locked by another process for {timeout:?}", path.display())]
    ChainLockTimeout {
        /// The database.
        path: PathBuf,
        /// The length of the wait.
        timeout: Duration,
    },
    /// A call has failed.
    #[error("libtdb cannot {operation} in {}: {error:?}", path.display())]
    Call {
        /// The database.
        path: PathBuf,
        /// The failed operation.
        operation: &'static str,
        /// libtdb's error, if it is known.
        error: Option<TdbError>,
    },
}
