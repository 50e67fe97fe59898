//! What the [`Process`](shim_core::Process) looks up: Samba's handles, the shared page, and the table of
//! unsynced files.

use std::ptr;
use std::sync::OnceLock;
use std::sync::atomic::AtomicU64;

use shim_core::{FileId, HandleId, Property, RequestId, Unsynced, View};
use shim_protocol::page::now_ns;
use shim_protocol::{HandleState, PageReader, Prelude, StorageTraits};

use crate::abi::kept::Scope;
use crate::abi::smbd::{Flag, Fsp};
use crate::abi::tevent::Request;
use crate::self_fence::page;

/// The number of slots for unsynced files. Only the pages in use take memory. If 50 files are changed per
/// second, about one file in a thousand wrongly counts as unsynced.
const SLOTS: usize = 1 << 18;

/// The access right DELETE (MS-SMB2 2.2.13.1.1).
const DELETE: u32 = 0x1_0000;

static SHARED: OnceLock<&[AtomicU64]> = OnceLock::new();

/// Creates the table of unsynced files. Call this before the first fork.
pub(crate) fn start() {
    let access = libc::PROT_READ | libc::PROT_WRITE;
    let flags = libc::MAP_SHARED | libc::MAP_ANONYMOUS;
    // SAFETY: the mapping is new, filled with zeros, and never unmapped.
    unsafe {
        let address = libc::mmap(ptr::null_mut(), 2 * SLOTS * size_of::<u64>(), access, flags, -1, 0);
        if address != libc::MAP_FAILED {
            let _ = SHARED.set(std::slice::from_raw_parts(address.cast(), 2 * SLOTS));
        }
    }
}

pub(crate) fn unsynced() -> Unsynced {
    Unsynced::new(SHARED.get().copied().unwrap_or_default(), now_ns)
}

pub(crate) struct Samba;

impl View for Samba {
    fn now_ns(&self) -> u64 {
        now_ns()
    }

    fn unsynced(&self) -> Unsynced {
        unsynced()
    }

    fn has(&self, handle: HandleId, property: Property) -> bool {
        Fsp::of(handle, &Scope::new()).is_some_and(|fsp| match property {
            Property::OfClient => !fsp.open().is_null(),
            Property::Descriptor => fsp.descriptor().is_some(),
            Property::Pathref => fsp.has(Flag::Pathref),
            Property::Directory => fsp.name().stat().mode & libc::S_IFMT == libc::S_IFDIR,
            Property::StreamName => fsp.name().stream().is_some(),
            Property::Base => fsp.base().is_some(),
            Property::WriteAccess => fsp.has(Flag::CanWrite),
            Property::DeleteAccess => fsp.access_mask() & DELETE != 0,
            Property::DeleteOnClose => fsp.has(Flag::InitialDeleteOnClose) || fsp.has(Flag::DeleteOnClose),
            Property::StickyTime => fsp.has(Flag::WriteTimeForced),
            Property::Closing => fsp.has(Flag::Closing),
            Property::BypassesKernel => fsp.conn().bypasses_kernel(),
            Property::Remote => fsp.is_remote(),
        })
    }

    fn state_of(&self, handle: HandleId) -> HandleState {
        Fsp::of(handle, &Scope::new()).map_or_default(|fsp| HandleState {
            position: fsp.position(),
            allocation_size: fsp.allocation_size(),
            is_write_time_sticky: fsp.has(Flag::WriteTimeForced),
            has_marked_file: fsp.has(Flag::DeleteOnClose),
        })
    }

    fn lock_sequences(&self, handle: HandleId) -> Option<[u8; 64]> {
        Fsp::of(handle, &Scope::new())?.lock_sequences()
    }

    fn exists(&self, request: RequestId) -> bool {
        Request(request).raw().is_some()
    }

    fn may_track_open(&self, open: u32) -> bool {
        page().is_some_and(|page| page.may_track_id(open))
    }

    fn may_track_file(&self, file: FileId) -> bool {
        page().is_some_and(|page| page.may_track_file(&file.key()))
    }

    fn may_share_file(&self, file: FileId) -> bool {
        page().is_none_or(|page| page.may_share_file(&file.key()))
    }

    fn storage(&self) -> StorageTraits {
        page().map_or_default(PageReader::storage)
    }

    fn locking_prelude(&self) -> Option<Prelude> {
        page()?.locking_prelude()
    }
}
