//! Oplocks and leases, which determine what the client of an open may cache.

use std::fmt;

use derive_more::Display;

use crate::state::LeaseKey;

/// What a lease allows its holder to cache (MS-SMB2 2.2.13.2.8).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct LeaseState(pub u32);

impl LeaseState {
    /// READ caching.
    pub const READ: u32 = 0x1;
    /// HANDLE caching: the holder may keep the handle open after the application has closed it.
    pub const HANDLE: u32 = 0x2;
    /// WRITE caching.
    pub const WRITE: u32 = 0x4;

    /// Nothing may be cached.
    pub const NONE: Self = Self(0);

    /// Whether the lease has handle caching. An open with a lease needs handle caching to be durable.
    #[must_use]
    pub fn has_handle_caching(self) -> bool {
        self.0 & Self::HANDLE != 0
    }

    /// Whether it has read caching.
    #[must_use]
    pub fn has_read_caching(self) -> bool {
        self.0 & Self::READ != 0
    }

    /// Whether the lease has write caching. If so, the newest data may exist only in the client's cache.
    #[must_use]
    pub fn has_write_caching(self) -> bool {
        self.0 & Self::WRITE != 0
    }

    /// Whether this state is a subset of `other`.
    #[must_use]
    pub fn is_within(self, other: Self) -> bool {
        self.0 & !other.0 == 0
    }

    /// The intersection of both states.
    #[must_use]
    pub fn and(self, other: Self) -> Self {
        Self(self.0 & other.0)
    }
}

/// Counts the changes of a lease's state (MS-SMB2 3.3.1.12). Zero for a v1 lease.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct LeaseEpoch(pub u16);

impl LeaseEpoch {
    /// Whether this epoch is earlier than `other`, allowing for wrap-around (MS-SMB2 3.2.5.19.2).
    #[must_use]
    pub fn is_before(self, other: Self) -> bool {
        (1..=u16::MAX / 2).contains(&other.0.wrapping_sub(self.0))
    }
}

/// The form of the lease context that the client used (MS-SMB2 3.3.1.12, `Lease.Version`).
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum LeaseVersion {
    /// SMB2_CREATE_REQUEST_LEASE (MS-SMB2 2.2.13.2.8).
    V1,
    /// SMB2_CREATE_REQUEST_LEASE_V2 (MS-SMB2 2.2.13.2.10).
    V2,
}

/// The lease of an open. Opens that share a lease have identical copies of this structure.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Lease {
    /// Its key; unique within the ClientGuid.
    pub key: LeaseKey,
    /// What it allows.
    pub state: LeaseState,
    /// How often the lease state has changed.
    pub epoch: LeaseEpoch,
    /// The version, which decides the form of break notifications.
    pub version: LeaseVersion,
}

/// What the open may cache: `Open.OplockLevel` (MS-SMB2 3.3.1.10).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Display)]
#[display(rename_all = "kebab-case")]
pub enum Oplock {
    /// Nothing.
    None,
    /// Read caching, shared.
    #[display("level2")]
    LevelII,
    /// Read and write caching.
    Exclusive,
    /// Read, write and handle caching.
    Batch,
    /// The open has a lease, whose state says what may be cached.
    #[display("{}", _0.state)]
    Lease(Lease),
}

impl Oplock {
    /// The caching that the oplock or lease allows, expressed as a lease state.
    #[must_use]
    pub fn caching(self) -> LeaseState {
        LeaseState(match self {
            Self::None => 0,
            Self::LevelII => LeaseState::READ,
            Self::Exclusive => LeaseState::READ | LeaseState::WRITE,
            Self::Batch => LeaseState::READ | LeaseState::WRITE | LeaseState::HANDLE,
            Self::Lease(lease) => lease.state.0,
        })
    }

    /// The lease; `None` for an oplock.
    #[must_use]
    pub fn lease(self) -> Option<Lease> {
        match self {
            Self::Lease(lease) => Some(lease),
            _ => None,
        }
    }

    /// Whether the oplock or lease has handle caching, which lets the client keep the handle open after the
    /// application has closed it. A durable open survives the loss of its connection only if it has handle
    /// caching.
    #[must_use]
    pub fn has_handle_caching(self) -> bool {
        self.caching().has_handle_caching()
    }
}

/// `Open.OplockState` (MS-SMB2 3.3.1.10).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Display)]
#[display(rename_all = "kebab-case")]
pub enum OplockState {
    /// No break is in progress.
    Held,
    /// A break was sent, and is not acknowledged yet. A durable open in this state does not outlive its
    /// connection.
    Breaking,
}

impl fmt::Display for LeaseState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.0 == 0 {
            return f.write_str("-");
        }
        for (bit, letter) in [(Self::READ, "R"), (Self::WRITE, "W"), (Self::HANDLE, "H")] {
            if self.0 & bit != 0 {
                f.write_str(letter)?;
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lease_states_read_as_the_specification_writes_them() {
        let expected = ["-", "R", "H", "RH", "W", "RW", "WH", "RWH"];
        for (bits, display) in (0..).zip(expected) {
            assert_eq!(LeaseState(bits).to_string(), display);
            assert_eq!(LeaseState(bits).has_handle_caching(), display.contains('H'), "{display}");
        }
        assert!(!LeaseState(!LeaseState::HANDLE).has_handle_caching(), "unknown bits grant nothing");
    }
}
