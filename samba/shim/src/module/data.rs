//! Translates between Samba and the [`Process`](shim_core::Process) that decides about changes and responses.
//!
//! | module | contents |
//! |---|---|
//! | `driver` | passes on the events, and carries out the actions |
//! | `view` | what the process looks up |
//! | `requests` | the request on which Samba works, and those that are held |
//! | `changing`, `durable`, `locks`, `stores` | the events of changes, opens, locks and records |
//! | `output`, `sockets` | the output that is held, and the calls with which `smbd` sends it |
//! | `sync`, `syncer`, `batch`, `task` | syncs of files and directories, and the threads that run them |
//! | `depot` | syncs of the directories of `streams_depot` |
//! | `stamp` | the state of a file |
//! | `files_at_rest` | reports of what other programs do to a file with durable opens |
//! | `evictions` | the times that CephFS gives a file when it evicts a client |
//! | `kernel_locks` | the byte-range locks that Samba mirrors in the kernel |

pub(crate) mod batch;
pub(crate) mod changing;
pub(crate) mod depot;
pub(crate) mod driver;
pub(crate) mod durable;
pub(crate) mod evictions;
pub(crate) mod files_at_rest;
pub(crate) mod kernel_locks;
pub(crate) mod locks;
pub(crate) mod output;
pub(crate) mod requests;
pub(crate) mod sockets;
pub(crate) mod stamp;
pub(crate) mod stores;
pub(crate) mod sync;
pub(crate) mod syncer;
pub(crate) mod task;
pub(crate) mod view;
