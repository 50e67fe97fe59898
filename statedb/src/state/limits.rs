//! Bounds on what the state may hold.
//!
//! Opens are limited in bytes, because a client controls their size: a path has up to 4 KiB, and Samba stores
//! it in three records. There is one budget for the cluster, and one for each user.
//!
//! New opens may fill only three quarters of a budget. The rest is reserved for existing opens, which grow
//! when they take locks or get a longer name. So even after a flood of new opens, an existing open has room
//! to grow, and does not lose its protection.

use crate::state::{Millis, OpenDescription, Rejection, Sid, State};

/// Bounds on the size of the state. They must be the same on every node, or the replicas would diverge.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Limits {
    /// The maximum total size of all opens ([`OpenDescription::held_bytes`]) and pending deletions, in bytes.
    pub state_bytes_max: u64,
    /// The maximum total size of one user's opens and pending deletions, in bytes.
    pub user_bytes_max: u64,
    /// The maximum size of one open's image and other variable-length fields, in bytes.
    pub open_bytes_max: u64,
    /// How long an open may outlive its connection.
    pub durable_open_timeout_max: Millis,
    /// The maximum number of shares that have a serving node.
    pub shares_max: u64,
    /// The size of each node's request window: how far a request's sequence number may be ahead of the node's
    /// oldest unanswered request. Requests beyond the window are refused with `TooManyOutstanding`. The value
    /// must be at least 1.
    pub outstanding_max: u64,
    /// The maximum number of byte-range locks of one open.
    pub locks_max: u64,
    /// The maximum number of opens that one log entry may expire, or may disconnect because their node has
    /// died. Any remaining opens are handled by further entries. The value must be at least 1.
    pub opens_per_entry_max: u64,
}

impl Limits {
    /// The limits of a new cluster.
    ///
    /// - `state_bytes_max`: about 170,000 new opens of 2.3 KiB each.
    /// - `user_bytes_max`: about 40,000 such opens, more than twice Samba's limit for one connection.
    /// - `open_bytes_max`: an open's image consists of a few records from Samba's databases. The longest
    ///   record contains two paths of at most 4 KiB.
    /// - `durable_open_timeout_max`: SMB servers grant timeouts of minutes, but an administrator may set
    ///   hours.
    /// - `shares_max`: every home directory can be a share.
    /// - `outstanding_max`: more than the number of SMB server processes on one node that wait for a response
    ///   at the same time.
    /// - `locks_max`: a database may lock tens of thousands of records in one file.
    /// - `opens_per_entry_max`: disconnecting a thousand opens blocks all other requests for some
    ///   milliseconds.
    pub const DEFAULT: Self = Self {
        state_bytes_max: 512 * 1024 * 1024,
        user_bytes_max: 128 * 1024 * 1024,
        open_bytes_max: 64 * 1024,
        durable_open_timeout_max: Millis(24 * 60 * 60 * 1000),
        shares_max: 65_536,
        outstanding_max: 4096,
        locks_max: 32_768,
        opens_per_entry_max: 1000,
    };
}

/// The part of a budget that new opens may fill.
fn usable_by_new_opens(budget: u64) -> u64 {
    budget / 4 * 3
}

/// The smallest budget in which `used` bytes leave the reserve for existing opens free.
fn smallest_budget_for(used: u64) -> u64 {
    used.div_ceil(3) * 4
}

/// The error of [`State::check_new_limits`]. All sizes are in bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "{name} = {budget}: open handles already use {used} bytes of this budget, and need room to grow; \
     set at least {smallest}, or close some handles first"
)]
pub struct BudgetTooSmall {
    name: &'static str,
    budget: u64,
    used: u64,
    smallest: u64,
}

impl State {
    /// The bytes that count against [`Limits::state_bytes_max`].
    #[must_use]
    pub fn held_bytes(&self) -> u64 {
        self.opens.bytes() + self.bytes_of_deletes.total
    }

    /// The bytes that count against [`Limits::user_bytes_max`] for `user`.
    fn held_bytes_of(&self, user: &Sid) -> u64 {
        self.opens.bytes_of(user) + self.bytes_of_deletes.of(user)
    }

    /// Checks that the existing opens could still grow under `limits`. Even a reclaim can make an open
    /// larger, and an open that cannot grow loses its protection.
    ///
    /// Call this before proposing new limits. [`State::apply`] does not check them.
    ///
    /// # Errors
    ///
    /// Fails if a budget is lowered so far that more than three quarters of it would be in use.
    pub fn check_new_limits(&self, limits: &Limits) -> Result<(), BudgetTooSmall> {
        let check = |name, before, budget, used| {
            // The current value is always allowed, so that a full budget does not block other settings.
            let smallest = smallest_budget_for(used).min(before);
            if budget < smallest {
                return Err(BudgetTooSmall { name, budget, used, smallest });
            }
            Ok(())
        };
        let largest_use = self.opens.users().iter().map(|user| self.held_bytes_of(user)).max().unwrap_or(0);
        check("user_bytes_max", self.limits.user_bytes_max, limits.user_bytes_max, largest_use)?;
        check("state_bytes_max", self.limits.state_bytes_max, limits.state_bytes_max, self.held_bytes())
    }

    /// Checks that a new open is within all limits and budgets.
    ///
    /// # Errors
    ///
    /// The first limit that the open exceeds.
    pub fn check_room_for(&self, description: &OpenDescription) -> Result<(), Rejection> {
        self.check_limits(description, 0)?;
        self.check_budgets(&description.durable_owner, description.held_bytes(), usable_by_new_opens)
    }

    /// Checks that the existing opens of a user may grow by `bytes` bytes. A change that adds no bytes is
    /// always accepted, even after a budget was lowered.
    pub(super) fn check_growth(&self, user: &Sid, bytes: u64) -> Result<(), Rejection> {
        if bytes == 0 { Ok(()) } else { self.check_budgets(user, bytes, |limit| limit) }
    }

    fn check_budgets(&self, user: &Sid, added: u64, usable: fn(u64) -> u64) -> Result<(), Rejection> {
        let limit = self.limits.user_bytes_max;
        if self.held_bytes_of(user) + added > usable(limit) {
            return Err(Rejection::UserOverBudget { limit });
        }
        let limit = self.limits.state_bytes_max;
        if self.held_bytes() + added > usable(limit) {
            return Err(Rejection::ClusterOverBudget { limit });
        }
        Ok(())
    }

    /// Checks that an open is within the limits for its size, its number of locks and its timeout.
    /// `locks_before` is the number of locks that the open already had. It may keep that many, even if the
    /// limit has since been lowered.
    pub(super) fn check_limits(
        &self,
        description: &OpenDescription,
        locks_before: usize,
    ) -> Result<(), Rejection> {
        let open = description.durable_file_id;
        let limit = self.limits.open_bytes_max;
        if description.variable_bytes() > limit {
            return Err(Rejection::OpenTooLarge { open, limit });
        }
        let limit = self.limits.locks_max;
        let locks = description.byte_range_locks.len();
        if locks > locks_before && locks as u64 > limit {
            return Err(Rejection::TooManyLocks { limit });
        }
        let limit = self.limits.durable_open_timeout_max;
        if description.durable_open_timeout > limit {
            return Err(Rejection::TimeoutTooLong { open, limit });
        }
        Ok(())
    }
}
