//! Holds a NEGOTIATE during a fence, and makes Linux's client reclaim its handles as soon as it has
//! reconnected.
//!
//! Linux normally reclaims a handle only at its next read or write. Until then the open stays disconnected,
//! so Samba lets any other client open the file. The idle Linux client then loses its locks and its lease
//! without noticing. It reclaims all handles at once if it uses persistent handles, and then still accepts
//! durable ones. It does so if the server has SMB2_GLOBAL_CAP_PERSISTENT_HANDLES, and the share has
//! SMB2_SHARE_CAP_CONTINUOUS_AVAILABILITY or the mount has the option `persistenthandles`.
//!
//! So the shim adds both capabilities to the responses. Samba does not see them, and grants the same handles
//! and leases as before. Each response to a CREATE still says that its handle is not persistent. Only clients
//! that offer the POSIX extensions get the capabilities, as Linux always does. Windows would write through
//! its cache, and does not reconnect to a node with other capabilities than the last (MS-SMB2 3.2.5.2).
//!
//! The NEGOTIATE response must change before Samba adds it to the preauthentication integrity hash (MS-SMB2
//! 3.3.5.4). Samba hashes the request and then the response. It hashes each in three parts: the header, the
//! fixed part of the body, and the rest. The buffers that it hashes for the response are the ones that it
//! then sends. So the shim interposes `gnutls_hash` and changes the response there, which requires no
//! knowledge of Samba's structures.

use std::cell::Cell;
use std::ffi::c_int;
use std::slice;

use shim_protocol::{Reply, Request};

use crate::abi::{Opaque, keeping_errno, real, tevent, version};
use crate::connection::{self, client};
use crate::self_fence::{self, instance};

/// The data of the negotiate context SMB3_POSIX_EXTENSIONS_AVAILABLE.
const POSIX_EXTENSIONS: [u8; 16] = 0x93AD_2550_9CB4_11E7_B423_83DE_968B_CD7C_u128.to_be_bytes();

/// SMB2_GLOBAL_CAP_PERSISTENT_HANDLES, and the offset of Capabilities in the response (MS-SMB2 2.2.4).
const PERSISTENT_HANDLES: u8 = 0x10;
const CAPABILITIES_AT: usize = 24;

/// SMB2_SHARE_TYPE_DISK and SMB2_SHARE_CAP_CONTINUOUS_AVAILABILITY (MS-SMB2 2.2.10).
const DISK: u8 = 0x1;
const CONTINUOUS_AVAILABILITY: u32 = 0x10;

/// The first members of `struct smbd_smb2_tree_connect_state`, from which Samba builds its response.
#[repr(C)]
struct TreeConnectState {
    path: Opaque,
    share_type: u8,
    share_flags: u32,
    capabilities: u32,
}

/// The length of an SMB2 header. The fixed part of a NEGOTIATE response has the same length.
const PART_LEN: usize = 64;

/// Which part of the NEGOTIATE exchange Samba is currently feeding into the preauthentication hash.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Hashing {
    Other,
    Request,
    RequestOfLinux,
    HeaderForLinux,
    BodyForLinux,
}

thread_local! {
    static HASHING: Cell<Hashing> = const { Cell::new(Hashing::Other) };
    /// Whether the client of this process has got [`PERSISTENT_HANDLES`].
    static IS_LINUX: Cell<bool> = const { Cell::new(false) };
}

impl Hashing {
    fn followed_by(self, part: &[u8]) -> Self {
        if part.len() == PART_LEN && part.starts_with(b"\xFESMB\x40\0") {
            let is_negotiate = part[12..14] == [0, 0];
            let is_response = part[16] & 1 != 0;
            return match (is_negotiate, is_response, self) {
                (true, false, _) => Self::Request,
                (true, true, Self::RequestOfLinux) => Self::HeaderForLinux,
                _ => Self::Other,
            };
        }
        match self {
            Self::Request if part.windows(16).any(|data| data == POSIX_EXTENSIONS) => Self::RequestOfLinux,
            Self::Request | Self::RequestOfLinux => self,
            // An error response has a shorter body, and is left unchanged.
            Self::HeaderForLinux if part.len() == PART_LEN => Self::BodyForLinux,
            _ => Self::Other,
        }
    }
}

mod gnutls {
    use super::{Opaque, c_int, real};

    real! {
        fn gnutls_hash(hash: Opaque, data: *mut u8, len: usize) -> c_int;
    }
}

/// # Safety
///
/// The caller must meet the requirements of GnuTLS's function of the same name.
#[unsafe(no_mangle)]
unsafe extern "C" fn gnutls_hash(hash: Opaque, data: *mut u8, len: usize) -> c_int {
    if instance::current().is_some() && !data.is_null() {
        // SAFETY: the caller passes this many readable bytes.
        let before = HASHING.replace(HASHING.get().followed_by(unsafe { slice::from_raw_parts(data, len) }));
        if (before, HASHING.get()) == (Hashing::Other, Hashing::Request) {
            keeping_errno(wait_for_fence);
        }
        if HASHING.get() == Hashing::BodyForLinux {
            // SAFETY: this is the body of the response, which Samba has just written.
            unsafe { *data.add(CAPABILITIES_AT) |= PERSISTENT_HANDLES };
            IS_LINUX.set(true);
        }
    }
    // SAFETY: the caller's arguments are passed through.
    unsafe { gnutls::gnutls_hash(hash, data, len) }
}

/// Whether this process serves Linux, and has told it to reclaim all handles when it reconnects.
pub(crate) fn is_client_linux() -> bool {
    IS_LINUX.get()
}

/// Holds a NEGOTIATE of SMB 3.1.1 while its client's handles wait for a fence.
fn wait_for_fence() {
    if self_fence::page().is_some_and(|page| page.must_ask_before_opens())
        && matches!(connection::ask(&Request::Negotiate), Some(Reply::Unavailable { .. }))
    {
        client::reset();
    }
}

/// Adds the share's capability to the response to a TREE_CONNECT that has succeeded.
///
/// # Safety
///
/// The state of `request` is a `struct smbd_smb2_tree_connect_state`.
pub(crate) unsafe fn end_tree_connect(request: tevent::RawRequest) {
    if IS_LINUX.get() && version::known().is_some() {
        // SAFETY: the caller upholds this function's safety contract. All known versions have these members.
        let state = unsafe { &mut *request.state::<TreeConnectState>() };
        if state.share_type == DISK {
            state.capabilities |= CONTINUOUS_AVAILABILITY;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn changes_body(command: u8, contexts: &[u8], body_len: usize) -> bool {
        let header =
            |flags| [b"\xFESMB\x40\0".as_slice(), &[0; 6], &[command, 0, 0, 0, flags], &[0; 47]].concat();
        let previous_hash = [7; 64];
        let parts: [&[u8]; _] =
            [&header(0), &[0; 36], contexts, &previous_hash, &header(1), &vec![0; body_len]];
        parts.into_iter().fold(Hashing::Other, Hashing::followed_by) == Hashing::BodyForLinux
    }

    #[test]
    fn only_a_successful_negotiate_with_the_posix_extensions_gets_the_capability() {
        let of_linux = [[1; 16], POSIX_EXTENSIONS].concat();
        assert!(changes_body(0, &of_linux, 64));
        assert!(!changes_body(0, &[1; 32], 64));
        assert!(!changes_body(0, &of_linux, 8));
        assert!(!changes_body(1, &of_linux, 64));
    }
}
