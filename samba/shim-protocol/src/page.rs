//! The shared page: state that every `smbd` process can read without a request to the sidecar.
//!
//! It is a file in the run directory. The sidecar writes it ([`PageWriter`]). Every `smbd`
//! process maps it read-only ([`PageReader`]), and reads it during its database calls with single atomic
//! loads.
//!
//! ```text
//!  offset     size  field                        meaning
//!       0        8  magic                        "HOLDFAST", as a little-endian number
//!       8        4  layout_version               LAYOUT_VERSION
//!      12        4  page_len                     the length of the file
//!      16        8  instance_tag                 first 8 bytes of the bound instance; 0 none
//!      24        8  lease_deadline_ns            when the service lease ends (CLOCK)
//!      32        8  fence_tick_ns                the shortest pause between checks of the two above
//!      40        4  open_global_durable_min_len  an open_global value of this length or more may be durable
//!      44        4  node_slot                    0 ..= 7: this node uses ids ≡ slot (mod 8); 0xFF none
//!      48        4  in_use_version               odd while in_use_record is being changed
//!      52        4  in_use_len                   bytes used of in_use_record
//!      56        4  look_at_all                  flags: the kinds of access before which smbd must ask
//!      60        4  locking_prelude              fixed_len, then item_len, 16 bits each; 0 until it is known
//!      64     1024  in_use_record                an open_global value of an open "in use"
//!    1088        8  incarnation                  of the bound instance, for a restarted sidecar
//!    1096        8  main_process                 the process id of its main process
//!    1104        8  main_process_started_at      the start time of that process, from /proc/PID/stat
//!    1112        4  lock_len                     bytes of one lock in brlock.tdb; 0 until it is known
//!    1116        4  deleters_wanted              grows by one for each process that smbd is to fork
//!    1120        8  expected_until_ns            until when an smbd without a lease holds its clients
//!    1128        4  rehearsal_port               the source port of the sidecar's last SMB connection
//!    1132        4  storage                      one bit for each field of StorageTraits
//!    1136        8  slowest_clock_ns             the file servers' earliest time, minus CLOCK; 0 unknown
//!    1144       24  waiting                      the fields of Waiting, in their order
//!    4088        8  times_fenced                 how often the self-fence has ended an instance
//!    4096     rest  filter                       a Bloom filter with two bits for each tracked key
//! ```
//!
//! # What must stay true
//!
//! - *In the Bloom filter, false positives are allowed, but false negatives are not.* A false positive costs
//!   one unnecessary request. After a false negative, `smbd` would change a record that the sidecar tracks
//!   without asking the sidecar. So the sidecar sets a key's bits before it acknowledges the grant of the
//!   open that uses the key. After a restart, the sidecar sets the bits of all its keys before it clears the
//!   bits left by its previous run.
//! - The file is never truncated, because a process that has mapped it would crash. If the existing file has
//!   a different layout, the sidecar replaces it with a new file of the same name. Processes that mapped the
//!   old file then see no more extensions of the service lease, and are killed when the lease expires. With
//!   [`PageReader::is_current`], a process can detect the replacement before then.
//! - A process never takes the `lease_deadline_ns` of another `smbd` instance for its own. To ensure this,
//!   the sidecar writes the deadline of a new instance only while `instance_tag` is 0 ([`LeaseWriter::bind`],
//!   [`PageReader::serving_until`]).
//!
//! The bits of the Bloom filter are read and written with sequentially consistent operations. The sidecar
//! sets a bit, and then replies to a request over the socket. Any process that learns of this reply, even
//! indirectly, must also see the bit. Sequential consistency ensures that in every case, and for the reader
//! it costs no more than a plain load.

#![expect(unsafe_code, reason = "the page is a file mapped into memory")]

use std::collections::{HashMap, HashSet};
use std::ffi::{CStr, CString};
use std::fs::File;
use std::io::Write;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::ptr::NonNull;
use std::sync::atomic::{AtomicI64, AtomicU32, AtomicU64, Ordering, fence};
use std::sync::{Arc, OnceLock};
use std::{fmt, io, mem, ptr};

/// The version of the layout above.
pub const LAYOUT_VERSION: u32 = 6;

/// The length in bytes of the page's header, which precedes the Bloom filter.
const HEADER_LEN: usize = mem::size_of::<PageLayout>();

/// The maximum length in bytes of the `in_use_record` that is passed to [`PageWriter::set_allocator`]. For
/// comparison, the `open_global` record of a non-durable open has about 260 bytes in all supported versions
/// of Samba.
pub const IN_USE_RECORD_MAX: usize = 1024;

/// The bits of the page's `look_at_all` field. Each bit makes `smbd` ask the sidecar before one kind of
/// operation: reading an open's record, locking a tracked file's share modes, or opening a file.
const ALL_OPENS: u32 = 1;
const ALL_FILES: u32 = 2;
const NEW_OPENS: u32 = 4;
const REQUESTS: u32 = 8;

/// The bits of the page's `storage` field, one for each field of `StorageTraits`.
const IS_FENCED: u32 = 1;
const HAS_SESSIONS: u32 = 2;
const HAS_LATE_WRITES: u32 = 4;

/// The number of slots into which the persistent ids are partitioned.
pub const NODE_SLOTS: u32 = 8;

const MAGIC: u64 = u64::from_le_bytes(*b"HOLDFAST");
const NO_SLOT: u32 = 0xFF;

/// The bounds on the size of the Bloom filter, in 64-bit words. Within these bounds, the number of words
/// equals the maximum number of open handles that the cluster allows. Each handle adds up to four keys to the
/// filter, so the false positive rate is 1.4 % at the maximum number of handles.
const FILTER_WORDS_MIN: usize = 1 << 12;
const FILTER_WORDS_MAX: usize = 1 << 22;

/// The layout of the page. All fields are atomic, because another process accesses them too.
#[repr(C)]
struct PageLayout {
    magic: AtomicU64,
    layout_version: AtomicU32,
    page_len: AtomicU32,
    instance_tag: AtomicU64,
    lease_deadline_ns: AtomicU64,
    fence_tick_ns: AtomicU64,
    open_global_durable_min_len: AtomicU32,
    node_slot: AtomicU32,
    in_use_version: AtomicU32,
    in_use_len: AtomicU32,
    look_at_all: AtomicU32,
    locking_prelude: AtomicU32,
    in_use_record: [AtomicU64; IN_USE_RECORD_MAX / 8],
    incarnation: AtomicU64,
    main_process: AtomicU64,
    main_process_started_at: AtomicU64,
    lock_len: AtomicU32,
    deleters_wanted: AtomicU32,
    expected_until_ns: AtomicU64,
    rehearsal_port: AtomicU32,
    storage: AtomicU32,
    slowest_clock_ns: AtomicI64,
    waiting: [AtomicU64; 3],
    zero_to_page_end: [u8; 2920],
    times_fenced: AtomicU64,
}

const _: () = {
    assert!(mem::offset_of!(PageLayout, instance_tag) == 16);
    assert!(mem::offset_of!(PageLayout, in_use_version) == 48);
    assert!(mem::offset_of!(PageLayout, locking_prelude) == 60);
    assert!(mem::offset_of!(PageLayout, in_use_record) == 64);
    assert!(mem::offset_of!(PageLayout, incarnation) == 1088);
    assert!(HEADER_LEN == 4096);
};

/// The properties of the shared storage that affect how `smbd` has to behave.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct StorageTraits {
    /// Whether the cluster may fence this machine off from the storage in a way that discards the data that
    /// the machine has buffered.
    pub is_fenced: bool,
    /// Whether the cluster needs the ids of `smbd`'s storage sessions in order to fence this machine off from
    /// the storage.
    pub has_sessions: bool,
    /// Whether a write from a killed process can reach the storage so late that it overwrites newer data from
    /// another node.
    pub has_late_writes: bool,
}

/// How the processes of `smbd` wait for an expired service lease to be renewed. With the default, they end.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Waiting {
    /// The length of a whole lease. A waiting process ends at most this long after its lease is revoked.
    pub lease_ns: u64,
    /// How long after the end of the lease a process may wait.
    pub max_ns: u64,
    /// Like `max_ns`, for a process whose requests to the storage have not all ended.
    pub in_flight_max_ns: u64,
}

impl PageLayout {
    fn waiting(&self) -> Waiting {
        let [lease_ns, max_ns, in_flight_max_ns] =
            self.waiting.each_ref().map(|it| it.load(Ordering::SeqCst));
        Waiting { lease_ns, max_ns, in_flight_max_ns }
    }
}

/// Parameters that the sidecar sets once, when it opens the page.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Limits {
    /// How often a process checks whether it may continue to serve.
    pub fence_tick_ns: u64,
    /// The maximum number of opens in the cluster. It determines the size of a new page.
    pub opens_max: usize,
}

/// The format of the prelude, which is the first part of each value in `locking.tdb`. The prelude is not
/// replicated, because it only lists the processes that hold the record's lock or are waiting for the record.
/// The prelude begins with the number of items in that list, as a u32.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Prelude {
    /// The length in bytes of a prelude whose list is empty. It includes the item count.
    pub fixed_len: u16,
    /// The length in bytes of each item in the prelude's list of processes.
    pub item_len: u16,
}

impl Prelude {
    /// Returns the part of `value` that follows the prelude and describes the opens. The result is empty if
    /// `value` is too short.
    pub fn rest_of(self, value: &[u8]) -> &[u8] {
        let count = value.first_chunk().map_or(0, |count| u64::from(u32::from_le_bytes(*count)));
        let len = u64::from(self.fixed_len) + count * u64::from(self.item_len);
        usize::try_from(len).ok().and_then(|len| value.get(len..)).unwrap_or_default()
    }
}

/// The subset of the persistent ids that one node may allocate. The ids are divided into eight such slots, so
/// that no two nodes allocate the same id.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct NodeSlot(u8);

impl NodeSlot {
    /// The slot with this number; `None` unless the number is below [`NODE_SLOTS`].
    pub fn new(slot: u8) -> Option<Self> {
        (u32::from(slot) < NODE_SLOTS).then_some(Self(slot))
    }

    /// The number, below [`NODE_SLOTS`].
    pub fn get(self) -> u8 {
        self.0
    }

    /// Whether a node with this slot may use this persistent id.
    pub fn owns(self, persistent_id: u32) -> bool {
        persistent_id % NODE_SLOTS == u32::from(self.0)
    }
}

/// The clock against which the service lease is measured. Nobody can set this clock, and it keeps running
/// while the machine is suspended. That is necessary because the other nodes do not wait for a suspended
/// machine, so the machine's lease must expire during the suspension.
///
/// A time namespace adds an offset to this clock. The times in the page exclude that offset, so they mean the
/// same to all processes of a machine.
pub const CLOCK: libc::clockid_t = libc::CLOCK_BOOTTIME;

/// The present time on [`CLOCK`] outside any time namespace, in nanoseconds. The first call reads a file.
pub fn now_ns() -> u64 {
    let mut now = libc::timespec { tv_sec: 0, tv_nsec: 0 };
    // SAFETY: `now` is writable. This clock always exists.
    unsafe { libc::clock_gettime(CLOCK, &mut now) };
    let here_ns = now.tv_sec.unsigned_abs() * 1_000_000_000 + now.tv_nsec.unsigned_abs();
    here_ns.saturating_add_signed(-clock_offset_ns())
}

/// Converts a time returned by [`now_ns`] to a time on this process's [`CLOCK`], by adding the offset of the
/// time namespace. The result is always at least 1, because it is used to set a timer, and a value of 0 would
/// disarm the timer.
pub fn on_own_clock(time_ns: u64) -> u64 {
    time_ns.saturating_add_signed(clock_offset_ns()).max(1)
}

/// The offset of [`CLOCK`] in the time namespace of this process. 0 if the kernel has no time namespaces.
fn clock_offset_ns() -> i64 {
    static OFFSET_NS: OnceLock<i64> = OnceLock::new();
    let read = || boot_offset_in(&std::fs::read_to_string("/proc/self/timens_offsets").ok()?);
    *OFFSET_NS.get_or_init(|| read().unwrap_or(0))
}

/// Parses the format of `time_namespaces(7)`: the name or number of a clock, seconds, and nanoseconds.
fn boot_offset_in(offsets: &str) -> Option<i64> {
    offsets.lines().find_map(|line| {
        let mut words = line.split_whitespace();
        words.next().filter(|clock| ["boottime", "7"].contains(clock))?;
        let mut number = || words.next()?.parse::<i64>().ok();
        number()?.checked_mul(1_000_000_000)?.checked_add(number()?)
    })
}

/// Shortens the id of an `smbd` instance to the 8-byte tag that is stored in the page. The tag is never 0,
/// because 0 means that no instance may serve.
fn instance_tag(instance: &[u8; 16]) -> u64 {
    let [a, b, c, d, e, f, g, h, ..] = *instance;
    u64::from_le_bytes([a, b, c, d, e, f, g, h]).max(1)
}

/// Hashes a key for the Bloom filter, with 64-bit FNV-1a. The shim and the sidecar must compute the same
/// hash, so the algorithm is part of the page layout. It need not resist collisions: a client that chooses
/// colliding lease keys only makes its own `smbd` send unnecessary requests to the sidecar.
pub fn key_hash(key: &[u8]) -> u64 {
    const OFFSET_BASIS: u64 = 0xcbf2_9ce4_8422_2325;
    const PRIME: u64 = 0x0000_0100_0000_01b3;
    key.iter().fold(OFFSET_BASIS, |hash, byte| (hash ^ u64::from(*byte)).wrapping_mul(PRIME))
}

/// A key in the page's Bloom filter, which tells `smbd` when it has to ask the sidecar.
#[derive(Clone, Copy, Debug)]
pub enum FilterKey<'a> {
    /// The persistent id of an open that the sidecar tracks. `smbd` processes ask the sidecar before they
    /// store or delete the record with this id, and never allocate the id for a new open.
    Open(u32),
    /// The id of an open that may belong, or may have belonged, to another node. Under CTDB, processes ask
    /// the sidecar before they read the open's record ([`PageReader::must_ask_before_read`]).
    RemoteOpen(u32),
    /// The id of a file that the sidecar tracks. `smbd` processes ask the sidecar before they change the
    /// file's records in `locking.tdb` and `brlock.tdb`.
    File(&'a [u8]),
    /// The id of a file for which the sidecar tracks more than one open handle.
    SharedFile(&'a [u8]),
    /// A file that is to be deleted, or has an open with delete-on-close: processes ask before they open it.
    DeletedFile(&'a [u8]),
    /// A tracked lease, by its key in `leases.tdb` (client guid and lease key).
    Lease(&'a [u8]),
    /// A [name](crate::Create::name) for which a CREATE is recorded: processes ask before they use it.
    NewName(u64),
    /// A file with an open that would reserve it as an orphan: processes ask before they open it.
    ReservableFile(&'a [u8]),
}

impl FilterKey<'_> {
    /// Converts the key to the bytes that are hashed. The first byte is a number that identifies the variant.
    /// These numbers are part of the page layout, and must not change.
    fn encode(self) -> Key {
        match self {
            Self::Open(id) => Key::new(0, &id.to_be_bytes()),
            Self::RemoteOpen(id) => Key::new(1, &id.to_be_bytes()),
            Self::File(file_id) => Key::new(2, file_id),
            Self::SharedFile(file_id) => Key::new(3, file_id),
            Self::DeletedFile(file_id) => Key::new(4, file_id),
            Self::Lease(lease) => Key::new(5, lease),
            Self::NewName(name) => Key::new(6, &name.to_be_bytes()),
            Self::ReservableFile(file_id) => Key::new(7, file_id),
        }
    }
}

/// An encoded [`FilterKey`]: one byte that identifies the variant, followed by the key of a record. The array
/// has room for the longest record key, which is the 32-byte key of a lease.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
struct Key([u8; 33]);

impl Key {
    fn new(kind: u8, bytes: &[u8]) -> Self {
        let mut key = [kind; 33];
        key.iter_mut().skip(1).zip(bytes).for_each(|(to, byte)| *to = *byte);
        Self(key)
    }

    /// The positions of this key's two bits in `filter`.
    fn bits(self, filter: &[AtomicU64]) -> [usize; 2] {
        // Mix the hash further, because the low bits of FNV are poorly distributed.
        let hash = key_hash(&self.0);
        let hash = (hash ^ (hash >> 29)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        [hash ^ (hash >> 32), hash >> 32].map(|half| half as usize % (filter.len() * 64))
    }
}

/// Why the page cannot be used.
#[derive(Debug)]
pub struct PageError {
    operation: &'static str,
    path: PathBuf,
    source: io::Error,
}

impl fmt::Display for PageError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "cannot {} the shared page {}", self.operation, self.path.display())
    }
}

impl std::error::Error for PageError {
    fn source(&self) -> Option<&(dyn std::error::Error + 'static)> {
        Some(&self.source)
    }
}

/// The sidecar's access to the page. There is only one writer, because the sidecar holds the lock of the run
/// directory.
#[derive(Debug)]
pub struct PageWriter {
    mapping: Arc<Mapping>,
    keys: HashSet<Key>,
    /// Maps the index of a bit in the Bloom filter to the number of `keys` that have set it. An entry is
    /// removed when its count drops to zero.
    keys_of_bit: HashMap<usize, u32>,
}

impl PageWriter {
    /// Opens the page, or creates it if the file is missing or has a different layout. An existing page keeps
    /// its contents, because running `smbd` processes still rely on them. The bits that an earlier sidecar
    /// set in the Bloom filter stay set until [`Self::clear_stale_bits`] is called.
    ///
    /// # Errors
    ///
    /// Fails if the file can be neither opened nor created.
    pub fn open(path: &Path, limits: Limits) -> Result<Self, PageError> {
        // Only the owner may read the page: it contains part of the instance id, which authenticates
        // processes.
        let mapping = Mapping::open_or_create(path, 0o600, limits.opens_max)?;
        let layout = mapping.layout();
        layout.fence_tick_ns.store(limits.fence_tick_ns, Ordering::SeqCst);
        Ok(Self { mapping: Arc::new(mapping), keys: HashSet::new(), keys_of_bit: HashMap::new() })
    }

    /// Returns a separate handle through which another thread can update the service lease in this page.
    pub fn lease(&self) -> LeaseWriter {
        LeaseWriter { mapping: Arc::clone(&self.mapping) }
    }

    /// Restricts Samba to allocating the persistent ids in `slot`.
    ///
    /// Samba's allocator looks up each candidate id to see whether it is free. If this node must not use the
    /// id, the shim answers the lookup with `in_use_record`, so that the id appears to be taken. The
    /// installed Samba must be able to decode `in_use_record` as the record of a handle that is in use. (If a
    /// client asks for an id whose record is invalid, Samba 4.17 dereferences a null pointer.)
    ///
    /// # Panics
    ///
    /// If the record is empty or longer than [`IN_USE_RECORD_MAX`]. The page is then unchanged.
    pub fn set_allocator(&mut self, slot: NodeSlot, in_use_record: &[u8]) {
        let length = in_use_record.len();
        assert!((1..=IN_USE_RECORD_MAX).contains(&length), "the page has room for every layout");
        let layout = self.mapping.layout();
        // A sequence lock: readers retry while the version is odd or has changed. The version may already be
        // odd if an earlier sidecar died during this update.
        let version = layout.in_use_version.load(Ordering::Relaxed) | 1;
        layout.in_use_version.store(version, Ordering::Relaxed);
        fence(Ordering::Release);
        for (word, bytes) in layout.in_use_record.iter().zip(in_use_record.chunks(8)) {
            let mut eight = [0; 8];
            eight[..bytes.len()].copy_from_slice(bytes);
            word.store(u64::from_le_bytes(eight), Ordering::Relaxed);
        }
        layout.in_use_len.store(length as u32, Ordering::Relaxed);
        layout.in_use_version.store(version.wrapping_add(1), Ordering::Release);
        layout.node_slot.store(u32::from(slot.get()), Ordering::SeqCst);
    }

    /// Makes the main process of `smbd` fork a deleter: a helper that finishes the file deletions that dead
    /// processes have left pending.
    pub fn want_deleter(&mut self) {
        self.mapping.layout().deleters_wanted.fetch_add(1, Ordering::SeqCst);
    }

    /// Publishes the source port from which the sidecar connects to `smbd` to rehearse a takeover. The `smbd`
    /// process that accepts a local connection from this port then asks the sidecar which rehearsals to run.
    pub fn set_rehearsal_port(&mut self, port: u16) {
        self.mapping.layout().rehearsal_port.store(port.into(), Ordering::SeqCst);
    }

    /// Sets the deadline, on [`CLOCK`], for an `smbd` that is waiting for a service lease. Until the
    /// deadline, `smbd` keeps its clients waiting; afterwards it resets their connections.
    pub fn expect_lease_until(&mut self, deadline_ns: u64) {
        self.mapping.layout().expected_until_ns.store(deadline_ns, Ordering::SeqCst);
    }

    /// Publishes the format of the prelude. The prelude is the first part of a `locking.tdb` record, and
    /// lists the processes that lock or wait for the record. Knowing the format, `smbd` can recognise a write
    /// that changes only the prelude, and can make that write without asking the sidecar.
    pub fn set_locking_prelude(&mut self, prelude: Prelude) {
        let packed = u32::from(prelude.fixed_len) | u32::from(prelude.item_len) << 16;
        self.mapping.layout().locking_prelude.store(packed, Ordering::SeqCst);
    }

    /// Publishes the length in bytes of one lock in a `brlock.tdb` record. Knowing the length, an `smbd`
    /// process can send the sidecar only the locks that have changed, instead of all locks of the file.
    pub fn set_lock_len(&mut self, lock_len: u32) {
        self.mapping.layout().lock_len.store(lock_len, Ordering::SeqCst);
    }

    /// Publishes the minimum length in bytes of a durable handle's `open_global` record. A shorter record
    /// cannot describe a durable handle, so `smbd` stores it without asking the sidecar, unless the sidecar
    /// tracks the record's id. In a new page, the minimum is 0.
    pub fn set_open_global_durable_min_len(&mut self, len: u32) {
        self.mapping.layout().open_global_durable_min_len.store(len, Ordering::SeqCst);
    }

    /// Sets whether `smbd` processes must ask the sidecar before every read of an `open_global` record. This
    /// is needed as long as other nodes may have open handles that this node does not know of.
    pub fn set_ask_before_all_reads(&mut self, look_at_all: bool) {
        self.set_look_at(ALL_OPENS, look_at_all);
    }

    /// Sets whether `smbd` must ask the sidecar before it locks the share modes of a tracked file. This is
    /// needed while orphaned opens may still be missing from Samba's share-mode records.
    pub fn set_ask_before_share_modes(&mut self, asks: bool) {
        self.set_look_at(ALL_FILES, asks);
    }

    /// Sets whether `smbd` processes must ask the sidecar before they open any file. This is needed while
    /// writes from a dead node may still reach the storage. It has to cover all files, because the dead
    /// node's share modes may be lost, so it is not known which files that node was writing.
    pub fn set_ask_before_opens(&mut self, asks: bool) {
        self.set_look_at(NEW_OPENS, asks);
    }

    /// Sets whether `smbd` processes report what becomes of their clients' requests. This is needed while the
    /// node has a fault, to tell whether the fault hurts anybody.
    pub fn set_report_requests(&mut self, reports: bool) {
        self.set_look_at(REQUESTS, reports);
    }

    /// Publishes the present time of day of the node whose clock is furthest behind, in nanoseconds since
    /// 1970.
    pub fn set_slowest_time_of_day(&mut self, time_ns: i64) {
        let offset_ns = time_ns.saturating_sub_unsigned(now_ns());
        self.mapping.layout().slowest_clock_ns.store(offset_ns, Ordering::SeqCst);
    }

    /// Tells the `smbd` processes how to wait for an expired lease.
    pub fn set_waiting(&mut self, Waiting { lease_ns, max_ns, in_flight_max_ns }: Waiting) {
        let fields = self.mapping.layout().waiting.iter().zip([lease_ns, max_ns, in_flight_max_ns]);
        fields.for_each(|(field, value)| field.store(value, Ordering::SeqCst));
    }

    /// Tells the `smbd` processes the traits of the storage.
    pub fn set_storage(&mut self, traits: StorageTraits) {
        let flag = |is_set, flag| if is_set { flag } else { 0 };
        let flags = flag(traits.is_fenced, IS_FENCED)
            | flag(traits.has_sessions, HAS_SESSIONS)
            | flag(traits.has_late_writes, HAS_LATE_WRITES);
        self.mapping.layout().storage.store(flags, Ordering::SeqCst);
    }

    fn set_look_at(&mut self, flag: u32, is_set: bool) {
        let flags = &self.mapping.layout().look_at_all;
        let others = flags.load(Ordering::SeqCst) & !flag;
        flags.store(if is_set { others | flag } else { others }, Ordering::SeqCst);
    }

    /// Clears every bit of the Bloom filter that does not belong to one of this writer's keys. Such bits are
    /// left over from an earlier run of the sidecar.
    pub fn clear_stale_bits(&mut self) {
        let mut wanted = vec![0_u64; self.mapping.filter().len()];
        self.keys_of_bit.keys().for_each(|bit| wanted[bit / 64] |= 1 << (bit % 64));
        for (word, wanted) in self.mapping.filter().iter().zip(wanted) {
            word.fetch_and(wanted, Ordering::SeqCst);
        }
    }

    /// Adds a key to the filter. Idempotent.
    pub fn insert(&mut self, key: FilterKey<'_>) {
        let key = key.encode();
        let filter = self.mapping.filter();
        if self.keys.insert(key) {
            for bit in key.bits(filter) {
                *self.keys_of_bit.entry(bit).or_default() += 1;
                filter[bit / 64].fetch_or(1 << (bit % 64), Ordering::SeqCst);
            }
        }
    }

    /// Removes a key, if this writer has inserted it. A bit is cleared when its last key is removed.
    pub fn remove(&mut self, key: FilterKey<'_>) {
        let key = key.encode();
        let filter = self.mapping.filter();
        if self.keys.remove(&key) {
            for bit in key.bits(filter) {
                match self.keys_of_bit.remove(&bit) {
                    Some(count @ 2..) => _ = self.keys_of_bit.insert(bit, count - 1),
                    _ => _ = filter[bit / 64].fetch_and(!(1 << (bit % 64)), Ordering::SeqCst),
                }
            }
        }
    }
}

/// What a restarted sidecar needs to know about the running instance of the SMB service.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct BoundService {
    /// The random id that identifies this run of `smbd`.
    pub instance: [u8; 16],
    /// The number that the cluster has assigned to this run of `smbd`.
    pub incarnation: u64,
    /// The process id of its main process.
    pub main_process: u32,
    /// The start time of the main process, from `/proc/PID/stat`. It distinguishes the process from a later
    /// one with the same id.
    pub main_process_started_at: u64,
}

/// The service lease as it is recorded in the page. Unlike `BoundService`, this type has no instance id,
/// because the page stores only the first 8 bytes of that id.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PageLease {
    /// See [`BoundService::incarnation`].
    pub incarnation: u64,
    /// See [`BoundService::main_process`].
    pub main_process: u32,
    /// See [`BoundService::main_process_started_at`].
    pub main_process_started_at: u64,
    /// When the lease ends, on the clock of [`now_ns`].
    pub deadline_ns: u64,
}

/// Writes the service lease into the page. The lease says which `smbd` instance may serve clients, and until
/// when. `extend` is a single atomic store, so a thread that extends the lease never waits. There is only one
/// writer, in the sidecar.
#[derive(Clone, Debug)]
pub struct LeaseWriter {
    mapping: Arc<Mapping>,
}

impl LeaseWriter {
    /// Opens the page at `path`, and keeps the service lease that is recorded in it. If the file is missing
    /// or has a different layout, creates a new page with the permissions `mode`.
    ///
    /// # Errors
    ///
    /// Fails if the file can be neither opened nor created.
    pub fn create(path: &Path, mode: u32) -> Result<Self, PageError> {
        Ok(Self { mapping: Arc::new(Mapping::open_or_create(path, mode, 0)?) })
    }

    /// Opens the page that an earlier run of the sidecar has left at `path`. Returns `None` if the file is
    /// missing or has a different layout.
    ///
    /// # Errors
    ///
    /// Fails if there is a page that cannot be opened.
    pub fn open(path: &Path) -> Result<Option<Self>, PageError> {
        match Mapping::open(&c_path(path)?, libc::O_RDWR) {
            Ok(mapping) => Ok(Some(Self { mapping: Arc::new(mapping) })),
            Err(error)
                if matches!(
                    error.kind(),
                    io::ErrorKind::NotFound | io::ErrorKind::NotADirectory | io::ErrorKind::InvalidData
                ) =>
            {
                Ok(None)
            }
            Err(source) => Err(PageError { operation: "open", path: path.to_owned(), source }),
        }
    }

    /// Lets `service` serve until `deadline_ns` on the clock of [`now_ns`]. Processes of any other instance
    /// exit when they next check the page.
    pub fn bind(&self, service: &BoundService, deadline_ns: u64) {
        let layout = self.mapping.layout();
        let tag = instance_tag(&service.instance);
        if layout.instance_tag.load(Ordering::SeqCst) != tag {
            // The lease passes to a different `smbd` instance. Revoke it first, so that the processes of the
            // previous instance cannot mistake the new deadline for their own.
            self.unbind();
        }
        layout.incarnation.store(service.incarnation, Ordering::SeqCst);
        layout.main_process.store(u64::from(service.main_process), Ordering::SeqCst);
        layout.main_process_started_at.store(service.main_process_started_at, Ordering::SeqCst);
        self.extend(deadline_ns);
        layout.instance_tag.store(tag, Ordering::SeqCst);
    }

    /// Revokes the service lease. The processes of the `smbd` instance that held the lease exit when they
    /// next check the page.
    pub fn unbind(&self) {
        self.mapping.layout().instance_tag.store(0, Ordering::SeqCst);
    }

    /// Sets the deadline of the service lease. Despite its name, this method can also shorten the lease.
    pub fn extend(&self, deadline_ns: u64) {
        self.mapping.layout().lease_deadline_ns.store(deadline_ns, Ordering::SeqCst);
    }

    /// Increments the page's `times_fenced` counter, which counts the `smbd` instances that have lost their
    /// service lease and were therefore ended by the self-fence.
    pub fn count_fence(&self) {
        self.mapping.layout().times_fenced.fetch_add(1, Ordering::SeqCst);
    }

    /// How often [`Self::count_fence`] was called for this page, by any process.
    pub fn times_fenced(&self) -> u64 {
        self.mapping.layout().times_fenced.load(Ordering::SeqCst)
    }

    /// See [`PageWriter::set_waiting`].
    pub fn waiting(&self) -> Waiting {
        self.mapping.layout().waiting()
    }

    /// The present lease; `None` if no instance may serve.
    pub fn current(&self) -> Option<PageLease> {
        let layout = self.mapping.layout();
        let lease = PageLease {
            incarnation: layout.incarnation.load(Ordering::SeqCst),
            main_process: u32::try_from(layout.main_process.load(Ordering::SeqCst)).unwrap_or_default(),
            main_process_started_at: layout.main_process_started_at.load(Ordering::SeqCst),
            deadline_ns: layout.lease_deadline_ns.load(Ordering::SeqCst),
        };
        (layout.instance_tag.load(Ordering::SeqCst) != 0).then_some(lease)
    }
}

/// An `smbd` process's read-only view of the page. Its methods never allocate memory or take a lock. A child
/// process can therefore use it, no matter at which moment the parent forked.
#[derive(Debug)]
pub struct PageReader {
    mapping: Mapping,
}

impl PageReader {
    /// Maps the page.
    ///
    /// # Errors
    ///
    /// The error of the system call that failed, or `InvalidData` if the file is not a page with this layout.
    pub fn open(path: &CStr) -> io::Result<Self> {
        Ok(Self { mapping: Mapping::open(path, libc::O_RDONLY)? })
    }

    /// Whether `path` is still the file that is mapped here.
    pub fn is_current(&self, path: &CStr) -> bool {
        // SAFETY: all-zero bytes are a valid `stat`.
        let mut stat: libc::stat = unsafe { mem::zeroed() };
        // SAFETY: `path` is a C string and `stat` is writable.
        let found = unsafe { libc::stat(path.as_ptr(), &mut stat) } == 0;
        found && stat.st_dev == self.mapping.device && stat.st_ino == self.mapping.inode
    }

    /// Returns the time, on the clock of [`now_ns`], until which the `smbd` instance `instance` may serve
    /// clients. Returns `None` if that instance does not hold the service lease.
    pub fn serving_until(&self, instance: &[u8; 16]) -> Option<u64> {
        let layout = self.mapping.layout();
        let bound = || layout.instance_tag.load(Ordering::SeqCst) == instance_tag(instance);
        // Check the instance tag both before and after reading the deadline, because the sidecar may be
        // passing the lease to another instance. The sidecar writes our deadline before it sets our tag. So
        // if the first check passes, the deadline that we read is not that of an earlier instance. The
        // sidecar also clears our tag before it writes the next instance's deadline. So if the second check
        // passes, the deadline is not that of a later instance either.
        let before = bound();
        let lease_deadline_ns = layout.lease_deadline_ns.load(Ordering::SeqCst);
        (before && bound()).then_some(lease_deadline_ns)
    }

    /// The time until which an `smbd` without a service lease keeps its clients waiting. See
    /// [`PageWriter::expect_lease_until`].
    pub fn lease_expected_until(&self) -> u64 {
        self.mapping.layout().expected_until_ns.load(Ordering::SeqCst)
    }

    /// How often to check [`Self::serving_until`].
    pub fn fence_tick_ns(&self) -> u64 {
        self.mapping.layout().fence_tick_ns.load(Ordering::SeqCst)
    }

    /// The format of the prelude with which each `locking.tdb` record begins. Returns `None` until the
    /// sidecar has published it.
    pub fn locking_prelude(&self) -> Option<Prelude> {
        let packed = self.mapping.layout().locking_prelude.load(Ordering::SeqCst);
        let prelude = Prelude { fixed_len: packed as u16, item_len: (packed >> 16) as u16 };
        (packed != 0).then_some(prelude)
    }

    /// The length of one lock in `brlock.tdb`, if it is known.
    pub fn lock_len(&self) -> Option<usize> {
        let lock_len = self.mapping.layout().lock_len.load(Ordering::SeqCst);
        (lock_len != 0).then_some(lock_len as usize)
    }

    /// The minimum length of an `open_global` value of a durable open.
    pub fn open_global_durable_min_len(&self) -> usize {
        self.mapping.layout().open_global_durable_min_len.load(Ordering::SeqCst) as usize
    }

    /// The slot that determines which persistent ids this node may allocate. Returns `None` until the sidecar
    /// has published it.
    pub fn node_slot(&self) -> Option<NodeSlot> {
        let slot = self.mapping.layout().node_slot.load(Ordering::SeqCst);
        u8::try_from(slot).ok().and_then(NodeSlot::new)
    }

    /// Copies the page's placeholder record into `copy`, and returns its length. The shim gives this record
    /// to Samba to make a persistent id appear to be in use. Returns `None` if the sidecar has not set the
    /// record yet, or is changing it.
    pub fn in_use_record(&self, copy: &mut [u8; IN_USE_RECORD_MAX]) -> Option<usize> {
        let layout = self.mapping.layout();
        let version = layout.in_use_version.load(Ordering::Acquire);
        let length = layout.in_use_len.load(Ordering::Relaxed) as usize;
        let words = layout.in_use_record.iter().take(length.div_ceil(8));
        for (word, bytes) in words.zip(copy.as_chunks_mut::<8>().0) {
            *bytes = word.load(Ordering::Relaxed).to_le_bytes();
        }
        fence(Ordering::Acquire);
        let unchanged = version.is_multiple_of(2) && version == layout.in_use_version.load(Ordering::Relaxed);
        (unchanged && (1..=IN_USE_RECORD_MAX).contains(&length)).then_some(length)
    }

    /// Whether the sidecar possibly tracks the open with this persistent id. The answer can be a false
    /// positive, but never a false negative.
    pub fn may_track_id(&self, persistent_id: u32) -> bool {
        self.may_have(FilterKey::Open(persistent_id))
    }

    /// Whether a process must ask the sidecar before it reads this open's record, because the open may
    /// belong, or may have belonged, to another node. The answer can be a false positive, but never a false
    /// negative.
    pub fn must_ask_before_read(&self, persistent_id: u32) -> bool {
        let layout = self.mapping.layout();
        self.may_have(FilterKey::RemoteOpen(persistent_id))
            || layout.look_at_all.load(Ordering::SeqCst) & ALL_OPENS != 0
    }

    /// Whether a process must ask the sidecar before it locks this file's share-mode record, because orphaned
    /// opens may still be missing from that record.
    pub fn must_ask_before_share_modes(&self, file_id: &[u8]) -> bool {
        self.mapping.layout().look_at_all.load(Ordering::SeqCst) & ALL_FILES != 0
            && self.may_track_file(file_id)
    }

    /// See [`PageWriter::set_report_requests`].
    pub fn must_report_requests(&self) -> bool {
        self.mapping.layout().look_at_all.load(Ordering::SeqCst) & REQUESTS != 0
    }

    /// See [`PageWriter::set_ask_before_opens`].
    pub fn must_ask_before_opens(&self) -> bool {
        self.mapping.layout().look_at_all.load(Ordering::SeqCst) & NEW_OPENS != 0
    }

    /// The present value of [`PageWriter::set_slowest_time_of_day`]. Until that is set, it is a time in 1970.
    pub fn slowest_time_of_day_ns(&self) -> i64 {
        self.mapping.layout().slowest_clock_ns.load(Ordering::SeqCst).saturating_add_unsigned(now_ns())
    }

    /// See [`PageWriter::set_waiting`].
    pub fn waiting(&self) -> Waiting {
        self.mapping.layout().waiting()
    }

    /// See [`PageWriter::set_storage`].
    pub fn storage(&self) -> StorageTraits {
        let flags = self.mapping.layout().storage.load(Ordering::SeqCst);
        StorageTraits {
            is_fenced: flags & IS_FENCED != 0,
            has_sessions: flags & HAS_SESSIONS != 0,
            has_late_writes: flags & HAS_LATE_WRITES != 0,
        }
    }

    /// Whether the sidecar possibly tracks the file with this id. The answer can be a false positive, but
    /// never a false negative.
    pub fn may_track_file(&self, file_id: &[u8]) -> bool {
        self.may_have(FilterKey::File(file_id))
    }

    /// Whether the sidecar possibly tracks more than one open handle of this file. The answer can be a false
    /// positive, but never a false negative.
    pub fn may_share_file(&self, file_id: &[u8]) -> bool {
        self.may_have(FilterKey::SharedFile(file_id))
    }

    /// Whether this file may have a pending deletion, or an open with delete-on-close. The answer can be a
    /// false positive, but never a false negative.
    pub fn may_delete_file(&self, file_id: &[u8]) -> bool {
        self.may_track_file(file_id) && self.may_have(FilterKey::DeletedFile(file_id))
    }

    /// Whether an orphan possibly reserves the file with this id.
    pub fn may_reserve_file(&self, file_id: &[u8]) -> bool {
        self.may_track_file(file_id) && self.may_have(FilterKey::ReservableFile(file_id))
    }

    /// Whether a CREATE may be recorded for this [name](crate::Create::name). The answer can be a false
    /// positive.
    pub fn may_be_new_name(&self, name: u64) -> bool {
        self.may_have(FilterKey::NewName(name))
    }

    /// See [`PageWriter::set_rehearsal_port`]. It is 0 until a sidecar has set a port.
    pub fn rehearsal_port(&self) -> u32 {
        self.mapping.layout().rehearsal_port.load(Ordering::SeqCst)
    }

    /// How often [`PageWriter::want_deleter`] was called. It wraps around.
    pub fn deleters_wanted(&self) -> u32 {
        self.mapping.layout().deleters_wanted.load(Ordering::SeqCst)
    }

    /// Whether the sidecar possibly tracks this SMB lease. The answer can be a false positive, but never a
    /// false negative.
    pub fn may_track_lease(&self, lease: &[u8]) -> bool {
        self.may_have(FilterKey::Lease(lease))
    }

    fn may_have(&self, key: FilterKey<'_>) -> bool {
        let key = key.encode();
        let filter = self.mapping.filter();
        key.bits(filter).iter().all(|bit| filter[bit / 64].load(Ordering::SeqCst) & (1 << (bit % 64)) != 0)
    }
}

fn c_path(path: &Path) -> Result<CString, PageError> {
    CString::new(path.as_os_str().as_bytes()).map_err(|error| PageError {
        operation: "name",
        path: path.to_owned(),
        source: error.into(),
    })
}

/// The page, mapped into this process.
#[derive(Debug)]
struct Mapping {
    layout: NonNull<PageLayout>,
    /// The length of the mapping in bytes, including the filter.
    len: usize,
    device: libc::dev_t,
    inode: libc::ino_t,
}

// SAFETY: the mapping belongs to the process and not to a thread, and all access to it is atomic.
unsafe impl Send for Mapping {}
// SAFETY: as above.
unsafe impl Sync for Mapping {}

impl Mapping {
    fn open_or_create(path: &Path, mode: u32, opens_max: usize) -> Result<Self, PageError> {
        match Self::open(&c_path(path)?, libc::O_RDWR) {
            Ok(mapping) => Ok(mapping),
            // The page is missing or invalid, so create a new one. Do not do this after any other error: such
            // an error may be temporary, and `smbd` may still be using the existing page.
            Err(error) if matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::InvalidData) => {
                Self::create(path, mode, HEADER_LEN + 8 * opens_max.clamp(FILTER_WORDS_MIN, FILTER_WORDS_MAX))
            }
            Err(source) => Err(PageError { operation: "open", path: path.to_owned(), source }),
        }
    }

    /// Creates a new page under a temporary name and then renames it. So no process maps an incomplete page,
    /// and a page in use is never overwritten.
    fn create(path: &Path, mode: u32, len: usize) -> Result<Self, PageError> {
        let failed = |operation| move |source| PageError { operation, path: path.to_owned(), source };
        let mut new_path = path.as_os_str().to_owned();
        new_path.push(".new");
        let new_path = PathBuf::from(new_path);

        let mut header = Vec::with_capacity(len);
        header.extend_from_slice(&MAGIC.to_le_bytes());
        header.extend_from_slice(&LAYOUT_VERSION.to_le_bytes());
        header.extend_from_slice(&(len as u32).to_le_bytes());
        header.resize(mem::offset_of!(PageLayout, node_slot), 0);
        header.extend_from_slice(&NO_SLOT.to_le_bytes());
        header.resize(len, 0);
        match std::fs::remove_file(&new_path) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(failed("remove")(error)),
            _ => {}
        }
        // Do not reuse an existing file or follow a symlink: other users may write to this directory.
        let mut file = File::create_new(&new_path).map_err(failed("make"))?;
        file.write_all(&header).map_err(failed("write"))?;
        let permissions = std::os::unix::fs::PermissionsExt::from_mode(mode);
        file.set_permissions(permissions).map_err(failed("chmod"))?;
        std::fs::rename(&new_path, path).map_err(failed("rename"))?;
        Self::open(&c_path(path)?, libc::O_RDWR).map_err(failed("map"))
    }

    fn open(path: &CStr, access: libc::c_int) -> io::Result<Self> {
        // SAFETY: `path` is a C string.
        let fd = unsafe { libc::open(path.as_ptr(), access | libc::O_CLOEXEC | libc::O_NOFOLLOW) };
        if fd < 0 {
            return Err(io::Error::last_os_error());
        }
        let mapping = Self::map(fd, access == libc::O_RDWR);
        // SAFETY: `fd` was opened above and is not used again; a mapping outlives its descriptor.
        unsafe { libc::close(fd) };
        mapping
    }

    fn map(fd: libc::c_int, writable: bool) -> io::Result<Self> {
        // SAFETY: all-zero bytes are a valid `stat`.
        let mut stat: libc::stat = unsafe { mem::zeroed() };
        // SAFETY: `stat` is writable.
        if unsafe { libc::fstat(fd, &mut stat) } != 0 {
            return Err(io::Error::last_os_error());
        }
        // SAFETY: the function takes no arguments.
        let is_own = stat.st_uid == unsafe { libc::geteuid() };
        // Check the size before mapping: reading beyond the end of the file would raise SIGBUS. A writer also
        // checks the owner, because another user could truncate the file later.
        let len = usize::try_from(stat.st_size).unwrap_or_default();
        if len < HEADER_LEN + 8 * FILTER_WORDS_MIN || (writable && !is_own) {
            return Err(io::ErrorKind::InvalidData.into());
        }
        let protection = if writable { libc::PROT_READ | libc::PROT_WRITE } else { libc::PROT_READ };
        // SAFETY: the address argument is null, so the kernel chooses an unused range for the new mapping. No
        // existing memory is affected.
        let address = unsafe { libc::mmap(ptr::null_mut(), len, protection, libc::MAP_SHARED, fd, 0) };
        if address == libc::MAP_FAILED {
            return Err(io::Error::last_os_error());
        }
        let layout = NonNull::new(address.cast::<PageLayout>()).ok_or(io::ErrorKind::InvalidData)?;
        let mapping = Self { layout, len, device: stat.st_dev, inode: stat.st_ino };
        let header = mapping.layout();
        let sound = header.magic.load(Ordering::SeqCst) == MAGIC
            && header.layout_version.load(Ordering::SeqCst) == LAYOUT_VERSION
            && header.page_len.load(Ordering::SeqCst) == len as u32;
        if sound { Ok(mapping) } else { Err(io::ErrorKind::InvalidData.into()) }
    }

    fn layout(&self) -> &PageLayout {
        // SAFETY: the mapping is longer than a `PageLayout`, page-aligned, and lives as
        // long as `self`. All fields are atomic, so writes by the other process are no data race. A reader
        // only loads, which is allowed on a read-only mapping.
        unsafe { self.layout.as_ref() }
    }

    /// The words of the Bloom filter. The slice is never empty.
    fn filter(&self) -> &[AtomicU64] {
        // SAFETY: the filter occupies the rest of the mapping after the header, is aligned, and lives as long
        // as `self`. Its words are atomic, so writes by another process are not a data race.
        unsafe { std::slice::from_raw_parts(self.layout.add(1).cast().as_ptr(), (self.len - HEADER_LEN) / 8) }
    }
}

impl Drop for Mapping {
    fn drop(&mut self) {
        // SAFETY: mapped with this address and length in `map`, and no reference into it outlives `self`.
        unsafe { libc::munmap(self.layout.as_ptr().cast(), self.len) };
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LIMITS: Limits = Limits { fence_tick_ns: 50_000_000, opens_max: 10_000 };

    struct TestDir(tempfile::TempDir);

    impl TestDir {
        fn new() -> Self {
            let directory = tempfile::tempdir().expect("temporary directory");
            crate::make_private_dir(directory.path()).expect("private directory");
            Self(directory)
        }

        fn page(&self) -> PathBuf {
            self.0.path().join(crate::PAGE_FILE)
        }

        fn writer(&self) -> PageWriter {
            PageWriter::open(&self.page(), LIMITS).expect("page")
        }

        fn reader(&self) -> PageReader {
            PageReader::open(&c_path(&self.page()).expect("path")).expect("page")
        }
    }

    fn service(instance: [u8; 16]) -> BoundService {
        BoundService { instance, incarnation: 5, main_process: 42, main_process_started_at: 1000 }
    }

    #[test]
    fn a_restarted_sidecar_finds_the_lease_of_the_service_that_it_left() {
        let dir = TestDir::new();
        assert!(LeaseWriter::open(&dir.page()).expect("no failure").is_none());
        dir.writer().lease().bind(&service([3; 16]), 77);
        let lease = LeaseWriter::open(&dir.page()).expect("no failure").expect("there is a page");
        let expected =
            PageLease { incarnation: 5, main_process: 42, main_process_started_at: 1000, deadline_ns: 77 };
        assert_eq!(lease.current(), Some(expected));
        lease.extend(78);
        assert_eq!(dir.reader().serving_until(&[3; 16]), Some(78));
    }

    #[test]
    fn a_new_page_grants_nothing() {
        let dir = TestDir::new();
        let _writer = dir.writer();
        let reader = dir.reader();
        assert_eq!(reader.serving_until(&[0; 16]), None);
        assert_eq!(reader.fence_tick_ns(), LIMITS.fence_tick_ns);
        assert_eq!(reader.open_global_durable_min_len(), 0);
        assert_eq!(reader.node_slot(), None);
        assert_eq!(reader.in_use_record(&mut [0; IN_USE_RECORD_MAX]), None);
        assert!(!reader.may_track_id(0) && !reader.may_track_file(&[]) && !reader.may_track_lease(&[]));
    }

    #[test]
    fn one_instance_at_a_time_may_serve() {
        let dir = TestDir::new();
        let lease = dir.writer().lease();
        let reader = dir.reader();
        let first = [1; 16];
        let second = [2; 16];
        lease.bind(&service(first), 77);
        assert_eq!((reader.serving_until(&first), reader.serving_until(&second)), (Some(77), None));
        lease.extend(99);
        assert_eq!(reader.serving_until(&first), Some(99));
        lease.bind(&service(second), 111);
        assert_eq!((reader.serving_until(&first), reader.serving_until(&second)), (None, Some(111)));
        lease.unbind();
        assert_eq!((reader.serving_until(&second), lease.current()), (None, None));
    }

    #[test]
    fn the_allocator_record_is_copied_whole() {
        let dir = TestDir::new();
        let mut writer = dir.writer();
        let reader = dir.reader();
        let mut copy = [0; IN_USE_RECORD_MAX];
        for length in [1, 7, 8, 9, 256, IN_USE_RECORD_MAX] {
            let record: Vec<u8> = (0..length).map(|i| i as u8).collect();
            writer.set_allocator(NodeSlot::new(3).expect("slot"), &record);
            assert_eq!(reader.in_use_record(&mut copy), Some(length));
            assert_eq!(copy[..length], record);
        }
        assert_eq!(reader.node_slot(), NodeSlot::new(3));
    }

    #[test]
    fn slots_partition_the_ids() {
        assert_eq!(NodeSlot::new(8), None);
        for id in 0..64 {
            let owners = (0..8).filter(|slot| NodeSlot::new(*slot).expect("slot").owns(id)).count();
            assert_eq!(owners, 1, "{id}");
        }
    }

    #[test]
    fn a_used_up_budget_causes_few_false_positives_and_no_false_negative() {
        let dir = TestDir::new();
        let opens = 0..LIMITS.opens_max as u32;
        let mut writer = dir.writer();
        let reader = dir.reader();
        for number in opens.clone().chain(opens.clone()) {
            writer.insert(FilterKey::Open(number * NODE_SLOTS));
            writer.insert(FilterKey::RemoteOpen(number * NODE_SLOTS));
            writer.insert(FilterKey::File(&number.to_le_bytes()));
            writer.insert(FilterKey::Lease(&number.to_le_bytes()));
        }
        let others = opens.end..opens.end + 10_000;
        let ids = others.clone().filter(|number| reader.may_track_id(number * NODE_SLOTS)).count();
        let files = others.filter(|number| reader.may_track_file(&number.to_le_bytes())).count();
        assert!(ids < 200 && files < 200, "{ids} and {files} of 10,000");
        // Many bits are shared by several keys. Removing the opens must not clear bits that the files still
        // need.
        opens
            .clone()
            .chain(opens.clone())
            .for_each(|number| writer.remove(FilterKey::Open(number * NODE_SLOTS)));
        assert!(opens.clone().all(|number| reader.may_track_file(&number.to_le_bytes())));
        assert!(opens.filter(|number| reader.may_track_id(number * NODE_SLOTS)).count() < 200);
    }

    #[test]
    fn files_and_leases_are_tracked_by_their_keys() {
        let dir = TestDir::new();
        let mut writer = dir.writer();
        let reader = dir.reader();
        let keys: Vec<Vec<u8>> = (0..1000_u32).map(|i| i.to_be_bytes().repeat(6)).collect();
        for key in &keys {
            writer.insert(FilterKey::File(key));
            assert!(reader.may_track_file(key));
        }
        assert!(!keys.iter().any(|key| reader.may_track_lease(key)));
        keys.iter().for_each(|key| writer.remove(FilterKey::File(key)));
        assert!(!keys.iter().any(|key| reader.may_track_file(key)));
        writer.insert(FilterKey::Lease(&keys[0]));
        assert!(reader.may_track_lease(&keys[0]));
        writer.remove(FilterKey::Lease(&keys[0]));
        assert!(!reader.may_track_lease(&keys[0]));
    }

    #[test]
    fn a_restarted_sidecar_keeps_the_page_and_replaces_its_bits() {
        let dir = TestDir::new();
        let mut writer = dir.writer();
        let reader = dir.reader();
        writer.lease().bind(&service([9; 16]), 1234);
        writer.insert(FilterKey::Open(1));
        writer.insert(FilterKey::Open(2));
        writer.insert(FilterKey::File(b"stale"));
        writer.insert(FilterKey::Lease(b"kept"));
        drop(writer);

        let mut writer = dir.writer();
        assert!(reader.is_current(&c_path(&dir.page()).expect("path")));
        assert_eq!(reader.serving_until(&[9; 16]), Some(1234));
        assert!(reader.may_track_id(1) && reader.may_track_file(b"stale"));

        [2, 3].into_iter().for_each(|id| writer.insert(FilterKey::Open(id)));
        writer.insert(FilterKey::Lease(b"kept"));
        writer.clear_stale_bits();
        assert!(!reader.may_track_id(1) && reader.may_track_id(2) && reader.may_track_id(3));
        assert!(!reader.may_track_file(b"stale") && reader.may_track_lease(b"kept"));
        writer.remove(FilterKey::Open(2));
        assert!(!reader.may_track_id(2));
    }

    #[test]
    fn a_read_needs_a_request_if_the_open_is_remote_or_the_page_demands_it_for_all_opens() {
        let dir = TestDir::new();
        let mut writer = dir.writer();
        let reader = dir.reader();
        writer.insert(FilterKey::Open(5));
        assert!(!reader.must_ask_before_read(5), "this node's own");
        writer.insert(FilterKey::RemoteOpen(5));
        assert!(reader.must_ask_before_read(5) && !reader.must_ask_before_read(6));
        writer.remove(FilterKey::RemoteOpen(5));
        assert!(!reader.must_ask_before_read(5) && reader.may_track_id(5));

        writer.insert(FilterKey::RemoteOpen(5));
        let mut writer = dir.writer();
        (5..=7).for_each(|id| writer.insert(FilterKey::Open(id)));
        writer.insert(FilterKey::RemoteOpen(6));
        writer.clear_stale_bits();
        assert!(
            !reader.must_ask_before_read(5)
                && reader.must_ask_before_read(6)
                && !reader.must_ask_before_read(7)
        );

        writer.set_ask_before_all_reads(true);
        assert!(reader.must_ask_before_read(7) && reader.must_ask_before_read(4711));
        writer.set_ask_before_all_reads(false);
        assert!(reader.must_ask_before_read(6) && !reader.must_ask_before_read(7));
    }

    #[test]
    fn a_foreign_file_is_replaced_and_its_readers_notice() {
        let dir = TestDir::new();
        let path = c_path(&dir.page()).expect("path");
        std::fs::write(dir.page(), vec![0x5A; 1 << 16]).expect("write");
        assert_eq!(PageReader::open(&path).expect_err("no magic").kind(), io::ErrorKind::InvalidData);
        std::fs::write(dir.page(), b"short").expect("write");
        assert_eq!(PageReader::open(&path).expect_err("too short").kind(), io::ErrorKind::InvalidData);

        let _writer = dir.writer();
        let reader = dir.reader();
        assert!(reader.is_current(&path));
        std::fs::remove_file(dir.page()).expect("remove");
        let _writer = dir.writer();
        assert!(!reader.is_current(&path));
        // The reader can still access its mapping of the deleted file, and finds no service lease there.
        assert_eq!(reader.serving_until(&[0; 16]), None);
    }
}
