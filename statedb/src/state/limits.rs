//! Bounds on what the state may hold.

use crate::state::{Millis, OpenDescription, Rejection, State};

/// Bounds on what the state may hold. The same on every node, or replicas would disagree.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Limits {
    /// Opens in the cluster.
    pub opens_max: u64,
    /// Bytes of one open: its image and its other parts of variable length.
    pub open_bytes_max: u64,
    /// How long an open may outlive its connection.
    pub durable_open_timeout_max: Millis,
    /// Shares that have a serving node.
    pub shares_max: u64,
    /// How far a proposer's sequence may be ahead of its oldest outstanding request. A proposer that stays
    /// within this window never gets `TooManyOutstanding`. At least 1.
    pub outstanding_max: u64,
    /// Requests that wait for breaks.
    pub waiting_max: u64,
    /// Byte-range locks of one open.
    pub locks_max: u64,
    /// `MaxResiliencyTimeout` (MS-SMB2 3.3.1.5).
    pub resiliency_timeout_max: Millis,
    /// How many opens one log entry closes because they have expired, or disconnects because their node has
    /// died. Further entries do the rest. At least 1.
    pub opens_per_entry_max: u64,
    /// The timeout for the acknowledgement of a break (MS-SMB2 3.3.2.1, 3.3.2.5).
    pub break_timeout: Millis,
    /// The break timeout for the oplock of a persistent open.
    pub persistent_oplock_break_timeout: Millis,
    /// The break timeout for the lease of a persistent open.
    pub persistent_lease_break_timeout: Millis,
}

impl Limits {
    /// The limits of a new cluster.
    ///
    /// - `opens_max`: one million opens of about 2 KiB each fit into 4 GiB.
    /// - `open_bytes_max`: an image consists of a few records of Samba. The longest contains two paths of at
    ///   most 4 KiB.
    /// - `durable_open_timeout_max`: SMB servers promise minutes, an administrator may promise hours.
    /// - `shares_max`: every home directory can be a share.
    /// - `outstanding_max`: more than the SMB server processes that wait on a node at the same time.
    /// - `waiting_max`: this many waiting requests take no more memory than as many opens.
    /// - `locks_max`: a database may lock tens of thousands of records in one file.
    /// - `opens_per_entry_max`: disconnecting a thousand opens takes some milliseconds, for which all other
    ///   requests wait.
    /// - The timeouts are those of Windows (MS-SMB2 appendix A, notes on 3.3.4.6, 3.3.4.7 and 3.3.5.15.9).
    pub const DEFAULT: Self = Self {
        opens_max: 1_000_000,
        open_bytes_max: 64 * 1024,
        durable_open_timeout_max: Millis(24 * 60 * 60 * 1000),
        shares_max: 65_536,
        outstanding_max: 4096,
        waiting_max: 65_536,
        locks_max: 32_768,
        resiliency_timeout_max: Millis(300_000),
        opens_per_entry_max: 1000,
        break_timeout: Millis(35_000),
        persistent_oplock_break_timeout: Millis(60_000),
        persistent_lease_break_timeout: Millis(180_000),
    };
}

impl State {
    /// Refuses another open if the limit is reached.
    pub(super) fn check_opens_max(&self) -> Result<(), Rejection> {
        let limit = self.limits.opens_max;
        if self.opens.len() as u64 >= limit {
            return Err(Rejection::TooManyOpens { limit });
        }
        Ok(())
    }

    /// Refuses a description that exceeds a limit. An open may keep the `locks_before` that it has had before
    /// the limit was lowered.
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
