//! Types for identities and times that occur in several kinds of record.

use std::fmt;
use std::time::{Duration, SystemTime};

use derive_more::Display;

/// Identifies a Samba process. This is Samba's `server_id`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct ServerId {
    /// Its process id.
    pub pid: u64,
    /// A task in that process; 0 in smbd.
    pub task_id: u32,
    /// The number of the CTDB node on which the process runs, or `u32::MAX` outside a cluster.
    pub vnn: u32,
    /// A random number that distinguishes the process from later processes with the same process id.
    pub unique_id: u64,
}

impl ServerId {
    /// The placeholder that Samba stores as the holder of a lock that is free.
    pub const NONE: Self = Self { pid: 0, task_id: 0, vnn: 0, unique_id: 0 };

    /// The placeholder that Samba stores as the process of a disconnected open.
    pub const DISCONNECTED: Self =
        Self { pid: u64::MAX, task_id: u32::MAX, vnn: u32::MAX, unique_id: u64::MAX };

    /// The length of a stored server id, in bytes.
    pub const LEN: usize = 24;

    /// Decodes a server id from packed little-endian fields.
    #[must_use]
    pub fn from_bytes(bytes: [u8; Self::LEN]) -> Self {
        let four = |at: usize| std::array::from_fn(|byte| bytes[at + byte]);
        let eight = |at: usize| std::array::from_fn(|byte| bytes[at + byte]);
        Self {
            pid: u64::from_le_bytes(eight(0)),
            task_id: u32::from_le_bytes(four(8)),
            vnn: u32::from_le_bytes(four(12)),
            unique_id: u64::from_le_bytes(eight(16)),
        }
    }

    /// The inverse of [`Self::from_bytes`].
    #[must_use]
    pub fn to_bytes(self) -> [u8; Self::LEN] {
        let mut bytes = [0; Self::LEN];
        bytes[..8].copy_from_slice(&self.pid.to_le_bytes());
        bytes[8..12].copy_from_slice(&self.task_id.to_le_bytes());
        bytes[12..16].copy_from_slice(&self.vnn.to_le_bytes());
        bytes[16..].copy_from_slice(&self.unique_id.to_le_bytes());
        bytes
    }

    /// The order in which smbd sorts server ids.
    pub(crate) fn sort_key(&self) -> (u32, u64, u32, u64) {
        (self.vnn, self.pid, self.task_id, self.unique_id)
    }
}

impl fmt::Display for ServerId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if *self == Self::DISCONNECTED { f.write_str("disconnected") } else { write!(f, "{}", self.pid) }
    }
}

/// The holder of an open, according to the open's own record.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Display)]
pub enum Holder {
    /// The open is held by this smbd process, which may have died since it wrote the record.
    #[display("process {_0}")]
    Process(ServerId),
    /// No process holds the open. Either smbd has handled the loss of the client's connection, or Holdfast
    /// has restored the open's records after a failure.
    #[display("none, disconnected")]
    Disconnected,
}

/// A security identifier (MS-DTYP 2.4.2).
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SecurityId {
    /// Always 1.
    pub revision: u8,
    /// The identifier authority, big endian.
    pub authority: [u8; 6],
    /// The sub-authorities, of which there are at most [`SecurityId::SUB_AUTHORITIES_MAX`].
    pub sub_authorities: Vec<u32>,
}

impl SecurityId {
    /// The maximum number of sub-authorities.
    pub const SUB_AUTHORITIES_MAX: usize = 15;
}

impl fmt::Display for SecurityId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let authority = self.authority.iter().fold(0_u64, |sum, byte| sum << 8 | u64::from(*byte));
        write!(f, "S-{}-{authority}", self.revision)?;
        self.sub_authorities.iter().try_for_each(|sub_authority| write!(f, "-{sub_authority}"))
    }
}

/// A FILETIME (MS-DTYP 2.3.3): 100 ns ticks since 1601. Zero means never.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct NtTime(pub u64);

impl NtTime {
    /// The ticks from 1601 to 1970.
    const UNIX_EPOCH: u64 = 116_444_736_000_000_000;

    const TICKS_PER_SECOND: u64 = 10_000_000;

    /// The same instant in whole microseconds since 1970, as in share-mode entries.
    pub(crate) fn to_unix_micros(self) -> UnixMicros {
        let ticks = self.0.saturating_sub(Self::UNIX_EPOCH);
        UnixMicros {
            seconds: ticks / Self::TICKS_PER_SECOND,
            micros: u32::try_from(ticks % Self::TICKS_PER_SECOND / 10).expect("less than a second"),
        }
    }
}

impl From<SystemTime> for NtTime {
    /// Converts the time, clamping any time before 1970 to the Unix epoch.
    fn from(time: SystemTime) -> Self {
        let since_epoch = time.duration_since(SystemTime::UNIX_EPOCH).unwrap_or(Duration::ZERO);
        let ticks = u64::try_from(since_epoch.as_nanos() / 100).unwrap_or(u64::MAX);
        Self(ticks.saturating_add(Self::UNIX_EPOCH))
    }
}

impl From<UnixNanos> for NtTime {
    /// Converts the time, treating a negative number of seconds (before 1970) as zero.
    fn from(time: UnixNanos) -> Self {
        let seconds = u64::try_from(time.seconds).unwrap_or(0);
        let ticks =
            seconds.saturating_mul(Self::TICKS_PER_SECOND).saturating_add(u64::from(time.nanos / 100));
        Self(ticks.saturating_add(Self::UNIX_EPOCH))
    }
}

/// A `struct timeval`: seconds and microseconds since 1970.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct UnixMicros {
    /// Whole seconds.
    pub seconds: u64,
    /// The rest, in microseconds.
    pub micros: u32,
}

/// A `struct timespec`: seconds and nanoseconds since 1970.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct UnixNanos {
    /// Whole seconds.
    pub seconds: i64,
    /// The rest, in nanoseconds.
    pub nanos: u32,
}
