//! The list of the cluster's public addresses.
//!
//! The state machine stores the list without interpreting it. Each node verifies the list before use, and
//! keeps its previous list if the verification fails. Nodes may therefore use different lists, so the state
//! machine must not act on the entries. For example, removing an address from the list does not release it;
//! the node that owns the address has to do that.

use std::sync::Arc;

use crate::state::{Outcome, State};

/// All public addresses with their options. A change replaces the whole list.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AddressList {
    /// The version number of the list, which each change increments. See [`State::next_address_revision`].
    pub revision: u64,
    /// The encoded addresses, at most [`Self::BYTES_MAX`] bytes.
    pub entries: Arc<[u8]>,
    /// An authentication tag, with which file servers verify the other fields. The state machine does not
    /// interpret it.
    pub tag: Vec<u8>,
}

impl AddressList {
    /// The maximum length of the entries: 256 bytes for each of the 256 possible addresses.
    pub const BYTES_MAX: usize = 64 * 1024;

    /// Whether the entries, a JSON array, name no address.
    pub(super) fn is_empty(&self) -> bool {
        *self.entries == *b"[]"
    }
}

impl State {
    /// The list of public addresses, which the caller must verify. `None` until a node has proposed a list.
    #[must_use]
    pub fn address_list(&self) -> Option<&AddressList> {
        self.address_list.as_ref()
    }

    /// The revision that a list must have to replace the current one.
    #[must_use]
    pub fn next_address_revision(&self) -> u64 {
        self.address_list().map_or(1, |list| list.revision.wrapping_add(1))
    }

    /// Replaces the list by compare-and-swap, so that concurrent changes cannot undo each other.
    pub(super) fn set_address_list(&mut self, list: &AddressList) -> Outcome {
        if list.revision == self.next_address_revision() && list.entries.len() <= AddressList::BYTES_MAX {
            self.address_list = Some(list.clone());
        }
        Outcome::Updated
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state::{Command, Limits, LogId, Timestamp};

    #[test]
    fn only_the_next_revision_replaces_the_list_and_a_snapshot_keeps_it() {
        let list = |revision, entries: &[u8]| AddressList { revision, entries: entries.into(), tag: vec![7] };
        let steps = [
            (list(2, b"early"), false),
            (list(1, b"first"), true),
            (list(1, b"concurrent"), false),
            (list(2, &[0; AddressList::BYTES_MAX + 1]), false),
            (list(2, b"second"), true),
            (list(1, b"first"), false),
        ];
        let mut state = State::new(Limits::DEFAULT);
        for (index, (list, replaces)) in (0..).zip(steps) {
            state.apply(LogId { term: 1, index }, Timestamp(0), &Command::SetAddressList(list.clone()));
            assert_eq!(state.address_list() == Some(&list), replaces, "step {index}");
        }
        let restored = State::from_records(Limits::DEFAULT, state.records()).expect("a whole snapshot");
        assert_eq!(restored.address_list(), Some(&list(2, b"second")));
    }
}
