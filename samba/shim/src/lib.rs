//! `libholdfast_tdb.so`: the library that `smbd` preloads. With it, no durable open is acknowledged before
//! the cluster has committed it, and no change through such an open is lost without an error.
//!
//! The library hooks into Samba in two ways. First, it interposes libtdb, and so sees the *records* of opens.
//! For the five databases of [`shim_protocol::Database`], it checks in the shared page whether a store or
//! delete concerns the cluster. If so, it asks the sidecar, and makes the real call only after `Proceed`.
//! Second, it is a *VFS module* on top of each share's modules, and so sees the files.
//!
//! ```text
//!   smbd ── tdb_store ──► records ── concerns the cluster? ── no ─────────────────► libtdb
//!     │                      │ yes                                                    ▲
//!     │                      └► connection ══ unix socket ══► holdfast ── Proceed ────┘
//!     │                             ▲
//!     └── pwrite, rename … ──► module ──► the modules of the share, and a sync before the response
//!   a thread ── periodically ──► self_fence: when does the lease end? ──► a timer that sends SIGKILL
//! ```
//!
//! Each layer uses only those below it:
//!
//! | layer | contents |
//! |---|---|
//! | `records` | the interposed functions of libtdb: which stores concern the cluster |
//! | `module` | the VFS module: the gate, write-through, reclaims, deletions |
//! | `connection` | the connection to the sidecar, and its requests |
//! | `self_fence` | the instance, the shared page, the thread and the timer |
//! | `abi` | the types and the real functions of Samba and its libraries, and what differs between versions |
//!
//! # Limits
//!
//! The library does not decode records. It knows only their keys, the length of CTDB's header, and where a
//! byte-range lock has the id of its open. It keeps no records and links only libc. It starts a self-fence
//! thread in each process that serves, and a thread for each sync outside Samba's pool; neither uses a
//! database. It does not interpose `tdb_append`, `tdb_wipe_all` and transactions, because Samba does not use
//! them on these databases.
//!
//! # What must stay true
//!
//! - Without [`shim_protocol::RUN_DIR_ENV`], `smbd` works as if the library were not loaded. If the variable
//!   is set but the library cannot work, the process refuses all tree connects, and writes the reason to
//!   syslog once.
//! - In a Samba whose structures are unknown, the library accesses none of them (`module::without_module`).
//! - A Samba that lacks a declared symbol is unknown (`abi::symbols`).
//! - Only functions that Samba calls from another library are interposed. The linker may bind calls within
//!   one library (`-Bsymbolic-functions`).
//! - No request is refused after Samba has changed something for it (`records::refuse`,
//!   `module::create_file`).
//! - `errno` after a call is that of libtdb.
//! - A bound process that can serve a client never outlives the service lease: a kernel timer kills it.
//! - A forked child never uses its parent's connection or timer. A child that only runs a program gets
//!   nothing from this library (`self_fence::child`).
//! - A process waits for the sidecar while it holds the chain lock of a record. So the sidecar must serve
//!   each process independently of all others, and must not need a chain lock to reply. The exceptions are in
//!   [`shim_protocol::frame`].

#![cfg_attr(not(test), warn(clippy::missing_errors_doc, clippy::too_many_lines))]

mod abi;
mod connection;
mod module;
mod records;
mod self_fence;

/// The shared object that cargo built together with the running test or program.
///
/// Cargo builds every crate type of a library that another crate depends on, and puts the shared object into
/// `target/<profile>/deps`. Tests run from that directory, and programs from its parent.
///
/// # Errors
///
/// Fails if the shared object has not been built.
pub fn built_library_path() -> std::io::Result<std::path::PathBuf> {
    const FILE: &str = "libholdfast_tdb.so";
    let program = std::env::current_exe()?;
    let directory = program.parent().unwrap_or(std::path::Path::new("."));
    let candidates =
        [directory.join(FILE), directory.join("deps").join(FILE), directory.join("../deps").join(FILE)];
    // Take the newest file, because the program's directory may contain a stale copy from an earlier build.
    candidates
        .into_iter()
        .filter_map(|path| Some((path.metadata().ok()?.modified().ok()?, path)))
        .max()
        .map(|(_, path)| path)
        .ok_or_else(|| {
            let message = format!("no {FILE} beside {}: build the crate `shim` first", program.display());
            std::io::Error::new(std::io::ErrorKind::NotFound, message)
        })
}
