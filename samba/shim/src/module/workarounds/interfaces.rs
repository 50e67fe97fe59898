//! Offers a multichannel client only the address to which it is connected.
//!
//! A client reconnects only when it has lost all its channels. After a failover, a channel to another address
//! of the dead node is never reset, so the client would wait until its handles have expired. Channels to the
//! same address move together, and are reset together.

use std::cell::Cell;
use std::ffi::c_int;
use std::net::IpAddr;
use std::slice;

use crate::abi::smbd::{self, NdrPush};
use crate::abi::{Opaque, keeping_errno, version};
use crate::connection::client;
use crate::self_fence::{self, instance};

/// The length of a NETWORK_INTERFACE_INFO, and the offset of its SockAddr_Storage (MS-SMB2 2.2.32.5).
const ENTRY_LEN: usize = 152;
const ADDRESS_AT: usize = 24;

thread_local! {
    /// Whether Samba is encoding the list. It encodes each further entry by recursion.
    static IS_ENCODING: Cell<bool> = const { Cell::new(false) };
}

/// Encodes the response to FSCTL_QUERY_NETWORK_INTERFACE_INFO.
///
/// # Safety
///
/// The caller must meet the requirements of Samba's function of the same name.
#[unsafe(no_mangle)]
unsafe extern "C" fn ndr_push_fsctl_net_iface_info(ndr: *mut NdrPush, flags: c_int, first: Opaque) -> c_int {
    let is_nested = IS_ENCODING.replace(true);
    // SAFETY: the caller's arguments are passed through.
    let result = unsafe { smbd::ndr_push_fsctl_net_iface_info(ndr, flags, first) };
    IS_ENCODING.set(is_nested);
    let is_protected =
        || instance::current().is_some() && !self_fence::is_passive() && !version::is_unknown();
    if result == 0 && !is_nested && is_protected() {
        // SAFETY: Samba has just written `offset` bytes to `data`, and does not use them during this call.
        unsafe {
            let list = slice::from_raw_parts_mut((*ndr).data, (*ndr).offset as usize);
            (*ndr).offset = keep_only(list, keeping_errno(client::server_address)) as u32;
        }
    }
    result
}

/// Makes `address` the only entry of `list`. Returns the new length.
///
/// The option `interfaces` may lack the address, which then takes the place of the first. The list must not
/// become empty, because Linux 7.2 would fail its reconnect with EOPNOTSUPP, and reclaim nothing.
fn keep_only(list: &mut [u8], address: Option<IpAddr>) -> usize {
    let (entries, _) = list.as_chunks_mut::<ENTRY_LEN>();
    let Some(address) = address.filter(|_| !entries.is_empty()) else { return 0 };
    let at = entries.iter().position(|entry| address_of(entry) == Some(address));
    entries.swap(0, at.unwrap_or(0));
    // The entry begins with the offset of the next one.
    entries[0][..4].fill(0);
    let encoded = &mut entries[0][ADDRESS_AT..];
    encoded.fill(0);
    match address {
        IpAddr::V4(address) => {
            encoded[..8].copy_from_slice([[0x02, 0, 0, 0], address.octets()].as_flattened())
        }
        IpAddr::V6(address) => {
            encoded[0] = 0x17;
            encoded[8..24].copy_from_slice(&address.octets());
        }
    }
    ENTRY_LEN
}

/// Decodes a SOCKADDR_STORAGE (MS-SMB2 2.2.32.5.1).
fn address_of(entry: &[u8; ENTRY_LEN]) -> Option<IpAddr> {
    match &entry[ADDRESS_AT..] {
        [0x02, 0, _, _, address @ ..] => address.first_chunk::<4>().map(|address| (*address).into()),
        [0x17, 0, _, _, _, _, _, _, address @ ..] => {
            address.first_chunk::<16>().map(|address| (*address).into())
        }
        _ => None,
    }
}
