//! The create contexts of a CREATE by which a client reclaims an open.
//!
//! Linux clients add the context SMB2_CREATE_QUERY_ON_DISK_ID to every CREATE. Samba refuses a reclaim that
//! carries any additional context other than the lease, so it would refuse every reclaim by these clients.
//! The shim therefore removes SMB2_CREATE_QUERY_ON_DISK_ID from a reclaim. That context only asks for the
//! inode number, which the client already knows.
//!
//! Samba decodes all create contexts with `smb2_create_blob_parse`, which is in a separate library and can
//! therefore be interposed. Its signature has not changed since 4.0.

use std::ffi::{CStr, c_char, c_void};
use std::slice;

use crate::abi::libtdb::Data;
use crate::abi::{smbd, version};
use crate::self_fence::{self, instance};

/// SMB2_CREATE_QUERY_ON_DISK_ID (MS-SMB2 2.2.13.2.9).
const QUERY_ON_DISK_ID: &CStr = c"QFid";

/// SMB2_CREATE_DURABLE_HANDLE_RECONNECT and its second version (MS-SMB2 2.2.13.2.4 and 2.2.13.2.12).
const RECONNECTS: [&CStr; 2] = [c"DHnC", c"DH2C"];

/// SMB2_CREATE_DURABLE_HANDLE_REQUEST and its second version (MS-SMB2 2.2.13.2.3 and 2.2.13.2.11). If the
/// shim's VFS module is not loaded, the shim removes these contexts from each CREATE. Without the module, it
/// could not withdraw durability from an open that the cluster cannot protect.
const DURABLE_REQUESTS: [&CStr; 2] = [c"DHnQ", c"DH2Q"];

/// A decoded create context: Samba's `struct smb2_create_blob`.
#[repr(C)]
#[derive(Clone, Copy)]
struct CreateContext {
    tag: *const c_char,
    data: Data,
}

/// All create contexts of a CREATE: Samba's `struct smb2_create_blobs`.
#[repr(C)]
struct CreateContexts {
    count: u32,
    first: *mut CreateContext,
}

/// Interposes Samba's parser of create contexts. This is where the shim first sees a CREATE, and finds out
/// whether it is a reclaim. In a reclaim, the `QFid` context is removed, because Samba would otherwise refuse
/// the request.
///
/// # Safety
///
/// The caller must meet the requirements of Samba's function of the same name.
#[unsafe(no_mangle)]
unsafe extern "C" fn smb2_create_blob_parse(
    mem_ctx: *mut c_void,
    buffer: Data,
    blobs: *mut CreateContexts,
) -> u32 {
    // SAFETY: the caller's arguments are passed through.
    let status = unsafe { smbd::smb2_create_blob_parse(mem_ctx, buffer, blobs.cast()) };
    if status == 0 && instance::current().is_some() && !version::is_unknown() {
        // SAFETY: Samba has just decoded the contexts of a CREATE into `blobs`.
        unsafe {
            super::reclaim::begin_create(prepare_reclaim(&mut *blobs));
            let has_module = !instance::lacks_hook(c"lp_vfs_objects");
            if !has_module && !self_fence::is_passive() {
                DURABLE_REQUESTS.into_iter().for_each(|tag| remove(&mut *blobs, tag));
            }
            let conn = smbd::Conn::of_request().filter(|_| has_module);
            super::create_file::begin_create(conn);
            super::replay::begin_create(conn.zip(create_guid(&*blobs)));
        }
    }
    status
}

/// If `contexts` belong to a reclaim, removes the `QFid` context from them, and returns the id of the open
/// that the client wants back.
///
/// # Safety
///
/// Samba has decoded `contexts`.
unsafe fn prepare_reclaim(contexts: &mut CreateContexts) -> Option<u32> {
    // SAFETY: the caller upholds this function's safety contract.
    unsafe {
        let at = RECONNECTS.iter().find_map(|tag| position(contexts, tag))?;
        // Read the open's id from the FileId. Both versions of the reconnect context begin with that field.
        // If the context is too short, we use 0. That is harmless, because Samba refuses such a request.
        let open =
            (*contexts.first.add(at)).data.as_slice().first_chunk().copied().map_or(0, u32::from_le_bytes);
        remove(contexts, QUERY_ON_DISK_ID);
        Some(open)
    }
}

/// The CreateGuid of a request for a durable v2 handle (MS-SMB2 2.2.13.2.11). Returns `None` if the request
/// is for a persistent handle, whose replay Samba recognises by itself.
///
/// # Safety
///
/// Samba has decoded `contexts`.
unsafe fn create_guid(contexts: &CreateContexts) -> Option<[u8; 16]> {
    const FLAGS_AT: usize = 4;
    const PERSISTENT: u8 = 0x2;
    // SAFETY: the caller upholds this function's safety contract.
    let request = unsafe { (*contexts.first.add(position(contexts, c"DH2Q")?)).data.as_slice() };
    let is_persistent = request.get(FLAGS_AT)? & PERSISTENT != 0 && version::known()?.layout.has_version_1;
    request.last_chunk().copied().filter(|guid| *guid != [0; 16] && !is_persistent)
}

/// Removes the first create context with this tag, if there is one.
///
/// # Safety
///
/// Samba has decoded `contexts`.
unsafe fn remove(contexts: &mut CreateContexts, tag: &CStr) {
    // SAFETY: the caller upholds this function's safety contract. `contexts.first` is not null, because
    // `position` has found a context.
    unsafe {
        if let Some(at) = position(contexts, tag) {
            slice::from_raw_parts_mut(contexts.first, contexts.count as usize).copy_within(at + 1.., at);
            contexts.count -= 1;
        }
    }
}

/// Returns the index of the first create context with this tag.
///
/// # Safety
///
/// Samba has decoded `contexts`.
unsafe fn position(contexts: &CreateContexts, tag: &CStr) -> Option<usize> {
    // SAFETY: the caller upholds this function's safety contract. All tags are C strings.
    (0..contexts.count as usize).find(|at| unsafe { CStr::from_ptr((*contexts.first.add(*at)).tag) } == tag)
}

#[cfg(test)]
mod tests {
    use std::ffi::CString;

    use super::*;

    fn left_of(tags: &[&CStr]) -> Vec<CString> {
        let mut all: Vec<_> =
            tags.iter().map(|tag| CreateContext { tag: tag.as_ptr(), data: Data::from_slice(&[]) }).collect();
        let count = u32::try_from(all.len()).expect("a few");
        let mut contexts = CreateContexts { count, first: all.as_mut_ptr() };
        // SAFETY: the contexts have the same layout as those that Samba decodes.
        unsafe {
            prepare_reclaim(&mut contexts);
            all.iter().take(contexts.count as usize).map(|left| CStr::from_ptr(left.tag).to_owned()).collect()
        }
    }

    #[test]
    fn the_query_for_the_on_disk_id_is_removed_only_from_a_reclaim() {
        assert_eq!(left_of(&[]), [c""; 0]);
        assert_eq!(left_of(&[c"DHnQ", c"QFid"]), [c"DHnQ", c"QFid"]);
        assert_eq!(left_of(&[c"DHnC", c"RqLs", c"QFid"]), [c"DHnC", c"RqLs"]);
        assert_eq!(left_of(&[c"QFid", c"DH2C", c"RqLs"]), [c"DH2C", c"RqLs"]);
        assert_eq!(left_of(&[c"DH2C", c"MxAc"]), [c"DH2C", c"MxAc"]);
    }
}
