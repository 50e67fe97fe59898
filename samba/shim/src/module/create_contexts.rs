//! The create contexts of a CREATE by which a client reclaims an open.
//!
//! Linux clients add SMB2_CREATE_QUERY_ON_DISK_ID to every CREATE. Samba refuses a reclaim with any context
//! besides the lease, so it would refuse every reclaim of these clients. The context only asks for the inode
//! number, which the client knows already. So it is removed from a reclaim.
//!
//! Samba decodes all create contexts with one function of another of its libraries, which has had the same
//! signature since 4.0.

use std::ffi::{CStr, c_char, c_void};
use std::slice;

use crate::abi::libtdb::Data;
use crate::abi::smbd;
use crate::fence::instance;

/// SMB2_CREATE_QUERY_ON_DISK_ID (MS-SMB2 2.2.13.2.9).
const QUERY_ON_DISK_ID: &CStr = c"QFid";

/// SMB2_CREATE_DURABLE_HANDLE_RECONNECT and its second version (MS-SMB2 2.2.13.2.4 and 2.2.13.2.12).
const RECONNECTS: [&CStr; 2] = [c"DHnC", c"DH2C"];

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

/// Decodes create contexts, and removes `QFid` from those of a reclaim. Every reclaim begins here.
///
/// # Safety
///
/// As for Samba's function.
#[unsafe(no_mangle)]
unsafe extern "C" fn smb2_create_blob_parse(
    mem_ctx: *mut c_void,
    buffer: Data,
    blobs: *mut CreateContexts,
) -> u32 {
    // SAFETY: passed through.
    let status = unsafe { smbd::smb2_create_blob_parse(mem_ctx, buffer, blobs.cast()) };
    if status == 0 && instance::current().is_some() {
        // SAFETY: Samba has just decoded them, for a CREATE.
        unsafe {
            remove_query(&mut *blobs);
            super::create_file::begin_create(smbd::Conn::of_request());
        }
    }
    status
}

/// # Safety
///
/// `contexts` are decoded ones.
unsafe fn remove_query(contexts: &mut CreateContexts) {
    if contexts.first.is_null() {
        return;
    }
    // SAFETY: promised by the caller. All tags are C strings.
    let (all, has_tag) = unsafe {
        let all = slice::from_raw_parts_mut(contexts.first, contexts.count as usize);
        (all, |context: &CreateContext, tag: &CStr| CStr::from_ptr(context.tag) == tag)
    };
    if !all.iter().any(|context| RECONNECTS.iter().any(|tag| has_tag(context, tag))) {
        return;
    }
    if let Some(at) = all.iter().position(|context| has_tag(context, QUERY_ON_DISK_ID)) {
        all.copy_within(at + 1.., at);
        contexts.count -= 1;
    }
}

#[cfg(test)]
mod tests {
    use std::ffi::CString;

    use super::*;

    fn left_of(tags: &[&CStr]) -> Vec<CString> {
        let mut all: Vec<_> =
            tags.iter().map(|tag| CreateContext { tag: tag.as_ptr(), data: Data::NULL }).collect();
        let count = u32::try_from(all.len()).expect("a few");
        let mut contexts = CreateContexts { count, first: all.as_mut_ptr() };
        // SAFETY: they look like Samba's.
        unsafe {
            remove_query(&mut contexts);
            all.iter().take(contexts.count as usize).map(|left| CStr::from_ptr(left.tag).to_owned()).collect()
        }
    }

    #[test]
    fn only_a_reclaim_loses_the_query() {
        assert_eq!(left_of(&[]), [c""; 0]);
        assert_eq!(left_of(&[c"DHnQ", c"QFid"]), [c"DHnQ", c"QFid"]);
        assert_eq!(left_of(&[c"DHnC", c"RqLs", c"QFid"]), [c"DHnC", c"RqLs"]);
        assert_eq!(left_of(&[c"QFid", c"DH2C", c"RqLs"]), [c"DH2C", c"RqLs"]);
        assert_eq!(left_of(&[c"DH2C", c"MxAc"]), [c"DH2C", c"MxAc"]);
    }
}
