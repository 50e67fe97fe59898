//! What a [`Process`](crate::Process) may look up while it decides.

use shim_protocol::{HandleState, Prelude, StorageTraits};

use crate::ids::{FileId, HandleId, RequestId};
use crate::unsynced::Unsynced;

/// The memory that Samba, the sidecar and the other processes change without an event. No method may cause
/// an event.
pub trait View {
    /// A monotonic time.
    fn now_ns(&self) -> u64;
    /// The table that all processes of this `smbd` share.
    fn unsynced(&self) -> Unsynced;
    /// Whether a handle has a property now. False if Samba has freed the handle.
    fn has(&self, handle: HandleId, property: Property) -> bool;
    /// The state that a client can change through a handle.
    fn state_of(&self, handle: HandleId) -> HandleState;
    /// `Open.LockSequenceArray` (MS-SMB2 3.3.1.10).
    fn lock_sequences(&self, handle: HandleId) -> Option<[u8; 64]>;
    /// Whether Samba still has a request. It frees a request to cancel it.
    fn exists(&self, request: RequestId) -> bool;
    /// Whether the cluster may have this open. False is certain.
    fn may_track_open(&self, open: u32) -> bool;
    /// Whether the cluster may have an open of this file. False is certain.
    fn may_track_file(&self, file: FileId) -> bool;
    /// Whether the cluster may have several opens of this file. False is certain.
    fn may_share_file(&self, file: FileId) -> bool;
    /// How the storage is fenced.
    fn storage(&self) -> StorageTraits;
    /// The format of the start of a record in `locking.tdb`.
    fn locking_prelude(&self) -> Option<Prelude>;
}

/// A property of a handle.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Property {
    /// It belongs to a client. Samba also opens files for itself.
    OfClient,
    /// Its file is open.
    Descriptor,
    /// Its descriptor only names the file (`O_PATH`).
    Pathref,
    /// It is a directory.
    Directory,
    /// Its name has a stream.
    StreamName,
    /// It is a named stream with a handle of the base file.
    Base,
    /// It may write.
    WriteAccess,
    /// It has the right that a rename or a deletion needs.
    DeleteAccess,
    /// It deletes its file when it is closed.
    DeleteOnClose,
    /// The client has set the write time through it.
    StickyTime,
    /// A CLOSE is in progress.
    Closing,
    /// A library in this process reaches its storage, as with `vfs_ceph`.
    BypassesKernel,
    /// Its storage is CephFS, FUSE or such a library.
    Remote,
}
