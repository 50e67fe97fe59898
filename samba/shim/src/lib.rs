//! `libholdfast_tdb.so`: the library that `smbd` preloads. It gives two guarantees. First, `smbd`
//! acknowledges a durable open only after the cluster has committed it (the crate `shim-core` lists the
//! exceptions). Second, if a change made through such an open is lost, the client gets an error.
//!
//! The library hooks into Samba in two ways. First, it interposes libtdb, and so sees the database *records*
//! that describe opens. When Samba stores or deletes a record in one of the five databases of
//! [`shim_protocol::Database`], the library checks whether the change concerns the cluster, using a memory
//! page that it shares with the sidecar. If so, the library asks the sidecar, and calls the real libtdb
//! function only after the reply `Proceed`. Second, the library is a *VFS module* on top of each share's
//! modules, and so sees the operations on files.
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
//! The library does not decode Samba's records. It knows only three things about them: their keys, the length
//! of CTDB's header, and the position of the open's id within a byte-range lock. The library keeps no
//! records, and links only libc. It starts a self-fence thread in each process that serves clients. It also
//! starts a thread for each sync, and for each look at its files. None of these threads uses a
//! database. The library does not interpose `tdb_append`, `tdb_wipe_all` or transactions, because Samba does
//! not use them on the databases that the library watches.
//!
//! # What must stay true
//!
//! - Without [`shim_protocol::RUN_DIR_ENV`], `smbd` works as if the library were not loaded. If the variable
//!   is set but the library cannot work, the process refuses all tree connects, and writes the reason to
//!   syslog once.
//! - If the library does not know the structures of the running Samba, it accesses none of them
//!   (`module::shares::without_module`).
//! - The running Samba counts as an unknown version if it lacks any symbol that this library declares
//!   (`abi::symbols`).
//! - The library interposes a function only if Samba calls it from outside the shared object that defines it.
//!   The linker may bind a call within one shared object directly (`-Bsymbolic-functions`), and that call
//!   would bypass this library.
//! - The library refuses a client's request only before Samba has changed anything for that request
//!   (`records::refuse`, `module::opens::create_file`).
//! - After an interposed libtdb call, `errno` has the value that libtdb left in it.
//! - Once a process has a service lease (it is *bound*) and can serve a client, it never runs without that
//!   lease. A kernel timer kills the process, unless it is paused.
//! - A forked child never uses its parent's connection to the sidecar, or its parent's timer. If a child only
//!   runs another program, this library gives it no timer, thread or connection of its own
//!   (`self_fence::child`).
//! - A process waits for the sidecar while it holds the chain lock of a record. So the sidecar must serve
//!   each process independently of all others, and must not need a chain lock to reply. The exceptions are in
//!   [`shim_protocol::frame`].

#![cfg_attr(not(test), warn(clippy::missing_errors_doc, clippy::too_many_lines))]

mod abi;
mod connection;
mod module;
mod records;
mod self_fence;
