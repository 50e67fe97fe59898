//! Tracks which SMB service owns each public address.
//!
//! Clients connect to public addresses, which move between the nodes. An address belongs to one incarnation
//! at a time. It becomes free when its owner releases it or is declared down. The nodes acquire free
//! addresses themselves, because only a node knows whether it can use an address.

use std::sync::Arc;

use derive_more::Display;

use crate::state::{Outcome, Owner, State};

/// An IP address to which clients connect. The state treats it as an opaque string.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Display)]
pub struct PublicAddress(Arc<str>);

impl PublicAddress {
    /// The maximum number of public addresses in a cluster. A node has one or a few.
    pub const COUNT_MAX: usize = 256;

    /// Creates an address from its textual form, without validating it.
    #[must_use]
    pub fn new(text: &str) -> Self {
        Self(text.into())
    }

    /// Returns the address as text.
    #[must_use]
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl State {
    /// The owner of a public address. `None` if it is free.
    #[must_use]
    pub fn address_owner(&self, address: &PublicAddress) -> Option<Owner> {
        self.public_addresses.get(address).copied()
    }

    /// All public addresses that are not free, each with its owner.
    pub fn public_addresses(&self) -> impl Iterator<Item = (&PublicAddress, Owner)> {
        self.public_addresses.iter().map(|(address, owner)| (address, *owner))
    }

    /// Moves `address` from the owner `from` to the owner `to`. In both, `None` stands for a free address.
    /// Nothing changes if the address no longer belongs to `from`, or if `to` may not take it. `to` must be
    /// up, able to serve and not drained. A free address can be taken only while fewer than
    /// `PublicAddress::COUNT_MAX` addresses have owners.
    pub(super) fn move_address(
        &mut self,
        address: &PublicAddress,
        from: Option<Owner>,
        to: Option<Owner>,
    ) -> Outcome {
        let is_full = from.is_none() && self.public_addresses.len() >= PublicAddress::COUNT_MAX;
        let may_have_it = |to: Owner| {
            self.is_up(to)
                && self.node(to.node).is_some_and(|node| node.can_serve())
                && !self.is_drained(to.node)
                && !is_full
        };
        if from != to && self.address_owner(address) == from && to.is_none_or(may_have_it) {
            match to {
                Some(to) => self.public_addresses.insert(address.clone(), to),
                None => self.public_addresses.remove(address),
            };
        }
        Outcome::Updated
    }

    /// Frees the addresses of an incarnation that was declared down.
    pub(super) fn free_addresses_of(&mut self, owner: Owner) {
        self.public_addresses.retain(|_, had_by| *had_by != owner);
    }
}
