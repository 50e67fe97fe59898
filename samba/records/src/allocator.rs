//! How Samba chooses the ids of opens, and how the shim keeps it from choosing ids that are taken.
//!
//! To choose an id, smbd draws 32 random bits and looks for a record under that key. If it finds a record
//! which shows that the id is in use, it draws again. The shim makes such a look-up return the fake record
//! from [`in_use_record`] in two cases: if the id is reserved for another node, or if an open anywhere in the
//! cluster already has it.

use crate::Layout;
use crate::records::{OpenGlobal, SecurityId, ServerId};

/// The difference in length, in bytes, between a SID with 15 sub-authorities (the maximum) and a SID with 5.
const LONGEST_SID_ADDS: u32 = 4 * 10;

/// Returns the minimum length at which the shim treats an `open_global` record as that of a durable open.
/// This length is one byte more than the longest possible record of a non-durable open. The record of a
/// durable open is always at least this long, even with a short SID, because its cookie adds at least 270
/// bytes.
#[must_use]
pub fn open_global_durable_min_len(layout: Layout) -> u32 {
    u32::from(layout.open_len) + LONGEST_SID_ADDS + 1
}

/// Builds a fake `open_global` record that makes smbd consider a persistent id to be in use. The record
/// describes a disconnected open, so that smbd does not check whether its process is alive. The open is not
/// durable, so no client can reclaim it.
#[must_use]
pub fn in_use_record(layout: Layout) -> Vec<u8> {
    let no_user = SecurityId { revision: 1, authority: [0; 6], sub_authorities: vec![0] };
    let open = OpenGlobal {
        seqnum: 1,
        server_id: ServerId::DISCONNECTED,
        open_owner: no_user,
        ..OpenGlobal::default()
    };
    open.encode(layout)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::records::Holder;

    #[test]
    fn the_record_in_use_decodes_and_is_disconnected() {
        for layout in Layout::ALL {
            let record = OpenGlobal::decode(layout, &in_use_record(layout)).expect("it was just encoded");
            assert_eq!(record.holder(), Holder::Disconnected, "{layout}");
            assert!(!record.durable, "{layout}");
        }
    }

    #[test]
    fn a_record_that_is_not_durable_is_short_whatever_its_owner() {
        for layout in Layout::ALL {
            let mut open = OpenGlobal::decode(layout, &in_use_record(layout)).expect("it was just encoded");
            open.open_owner.sub_authorities = vec![u32::MAX; SecurityId::SUB_AUTHORITIES_MAX];
            let longest = u32::try_from(open.encode(layout).len()).expect("a few hundred bytes");
            assert_eq!(longest + 1, open_global_durable_min_len(layout), "{layout}");
        }
    }
}
