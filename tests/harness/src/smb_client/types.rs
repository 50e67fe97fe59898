//! The types of MS-SMB2 that this client uses.

use std::{fmt, ops, time::Duration};

/// A user and its password.
#[derive(Clone, Debug)]
pub struct Credentials {
    /// The user's name, without a domain.
    pub user: String,
    /// The password.
    pub password: String,
}

impl Credentials {
    /// Credentials of a user.
    pub fn new(user: impl Into<String>, password: impl Into<String>) -> Self {
        Self { user: user.into(), password: password.into() }
    }

    /// The credentials of an anonymous session, which anyone can set up.
    pub fn anonymous() -> Self {
        Self::new("", "")
    }
}

/// An SMB2 command (MS-SMB2 2.2.1.2).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, derive_more::Display)]
#[display(rename_all = "SCREAMING_SNAKE_CASE")]
#[repr(u16)]
pub enum Command {
    /// Agree on a dialect.
    Negotiate = 0x0000,
    /// Authenticate.
    SessionSetup = 0x0001,
    /// End a session. Its durable opens remain.
    Logoff = 0x0002,
    /// Connect to a share.
    TreeConnect = 0x0003,
    /// Disconnect from a share, which closes all its opens, including durable ones.
    TreeDisconnect = 0x0004,
    /// Open, create or reconnect to a file.
    Create = 0x0005,
    /// Close an open.
    Close = 0x0006,
    /// Put the changes of a file on stable storage.
    Flush = 0x0007,
    /// Read from an open.
    Read = 0x0008,
    /// Write to an open.
    Write = 0x0009,
    /// Lock or unlock byte ranges.
    Lock = 0x000A,
    /// Send a file system control code (FSCTL).
    Ioctl = 0x000B,
    /// Check whether the server answers.
    Echo = 0x000D,
    /// List a directory.
    QueryDirectory = 0x000E,
    /// Wait for a change in a directory.
    ChangeNotify = 0x000F,
    /// Ask for a property of an open file, or of its volume.
    QueryInfo = 0x0010,
    /// Change a property of an open file.
    SetInfo = 0x0011,
    /// An oplock or lease break: the server's notification, or its acknowledgment.
    OplockBreak = 0x0012,
}

/// Defines types for the random 16-byte identifiers that a client chooses.
macro_rules! identity {
    ($($(#[$doc:meta])* $name:ident;)*) => {$(
        $(#[$doc])*
        #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
        pub struct $name(pub [u8; 16]);

        impl $name {
            /// A new random value.
            pub fn random() -> Self {
                Self(rand::random())
            }
        }

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                self.0.iter().try_for_each(|byte| write!(f, "{byte:02x}"))
            }
        }

        impl fmt::Debug for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                write!(f, "{}({self})", stringify!($name))
            }
        }
    )*};
}

identity! {
    /// Identifies the client machine (MS-SMB2 2.2.3). To reclaim an open with a lease, the client must use
    /// the same ClientGuid as when the lease was granted.
    ClientGuid;
    /// Identifies the CREATE of a durable v2 open (MS-SMB2 2.2.13.2.11). The client needs it to reclaim the
    /// open.
    CreateGuid;
    /// Identifies a lease among the leases of one ClientGuid (MS-SMB2 2.2.13.2.8).
    LeaseKey;
}

/// SMB2_FILEID (MS-SMB2 2.2.14.1).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct FileId {
    /// Identifies the open for its whole life, across reconnects.
    pub persistent: u64,
    /// Identifies the open within the session. It changes at every reconnect.
    pub volatile: u64,
}

/// Defines bit flag types, whose constants are named after the flags in MS-SMB2.
macro_rules! flags {
    ($($(#[$doc:meta])* $name:ident { $($(#[$flag_doc:meta])* $flag:ident = $value:literal;)* })*) => {$(
        $(#[$doc])*
        #[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
        pub struct $name(pub u32);

        impl $name {
            $($(#[$flag_doc])* pub const $flag: Self = Self($value);)*

            /// Whether every bit of `other` is set here.
            pub fn contains(self, other: Self) -> bool {
                self.0 & other.0 == other.0
            }
        }

        impl ops::BitOr for $name {
            type Output = Self;

            fn bitor(self, other: Self) -> Self {
                Self(self.0 | other.0)
            }
        }
    )*};
}

flags! {
    /// The access of an open (MS-SMB2 2.2.13.1.1).
    AccessMask {
        /// FILE_READ_DATA.
        READ_DATA = 0x0000_0001;
        /// FILE_READ_ATTRIBUTES. If an open asks for only this access, it is called a "stat open", and does
        /// not cause a lease break.
        READ_ATTRIBUTES = 0x0000_0080;
        /// FILE_WRITE_ATTRIBUTES.
        WRITE_ATTRIBUTES = 0x0000_0100;
        /// DELETE, which is needed to rename and to delete.
        DELETE = 0x0001_0000;
        /// GENERIC_READ | GENERIC_WRITE | DELETE.
        READ_WRITE_DELETE = 0xC001_0000;
    }

    /// The access that this open allows other opens of the same file to have (MS-SMB2 2.2.13).
    ShareAccess {
        /// Nothing.
        NONE = 0x0;
        /// Read.
        READ = 0x1;
        /// Write.
        WRITE = 0x2;
        /// Delete and rename.
        DELETE = 0x4;
        /// Everything.
        ALL = 0x7;
    }

    /// Options of the open (MS-SMB2 2.2.13).
    CreateOptions {
        /// No option.
        NONE = 0x0000_0000;
        /// FILE_DIRECTORY_FILE: open or create a directory.
        DIRECTORY_FILE = 0x0000_0001;
        /// FILE_NON_DIRECTORY_FILE: fail if it is a directory.
        NON_DIRECTORY_FILE = 0x0000_0040;
        /// FILE_DELETE_ON_CLOSE.
        DELETE_ON_CLOSE = 0x0000_1000;
    }

    /// The attributes of a file (MS-FSCC 2.6).
    FileAttributes {
        /// FILE_ATTRIBUTE_HIDDEN.
        HIDDEN = 0x0000_0002;
        /// FILE_ATTRIBUTE_ARCHIVE.
        ARCHIVE = 0x0000_0020;
        /// FILE_ATTRIBUTE_SPARSE_FILE.
        SPARSE_FILE = 0x0000_0200;
    }

    /// What a client may cache under a lease (MS-SMB2 2.2.13.2.8).
    LeaseState {
        /// Nothing.
        NONE = 0x0;
        /// R: cache reads.
        READ = 0x1;
        /// Handle caching (H): the client may keep the handle open after the application has closed it. An
        /// open with a lease can be durable only if this flag is granted.
        HANDLE = 0x2;
        /// W: cache writes and byte-range locks.
        WRITE = 0x4;
        /// Read and handle caching (RH).
        READ_HANDLE = 0x3;
        /// Read, write and handle caching (RWH).
        READ_WRITE_HANDLE = 0x7;
    }
}

impl fmt::Display for LeaseState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if *self == Self::NONE {
            return f.write_str("none");
        }
        for (flag, letter) in [(Self::READ, "R"), (Self::WRITE, "W"), (Self::HANDLE, "H")] {
            if self.contains(flag) {
                f.write_str(letter)?;
            }
        }
        Ok(())
    }
}

/// OplockLevel (MS-SMB2 2.2.13 and 2.2.14).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[repr(u8)]
pub enum OplockLevel {
    /// No oplock.
    None = 0x00,
    /// Cache reads. Other opens may do so too.
    LevelII = 0x01,
    /// Cache reads and writes. There is no other open.
    Exclusive = 0x08,
    /// Like `Exclusive`, and the handle may stay open after the application has closed it. Such an open can
    /// be durable.
    Batch = 0x09,
    /// The open has a lease.
    Lease = 0xFF,
}

/// CreateDisposition (MS-SMB2 2.2.13).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[repr(u32)]
pub enum CreateDisposition {
    /// FILE_SUPERSEDE: replace or create.
    Supersede = 0x0,
    /// FILE_OPEN: only if it exists.
    Open = 0x1,
    /// FILE_CREATE: create the file, and fail if it already exists.
    Create = 0x2,
    /// FILE_OPEN_IF: open or create.
    OpenIf = 0x3,
    /// FILE_OVERWRITE: truncate the file, and fail if it does not exist.
    Overwrite = 0x4,
    /// FILE_OVERWRITE_IF: truncate or create.
    OverwriteIf = 0x5,
}

/// CreateAction (MS-SMB2 2.2.14): what the server did.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[repr(u32)]
pub enum CreateAction {
    /// FILE_SUPERSEDED.
    Superseded = 0x0,
    /// FILE_OPENED. Also the answer to a reconnect.
    Opened = 0x1,
    /// FILE_CREATED.
    Created = 0x2,
    /// FILE_OVERWRITTEN.
    Overwritten = 0x3,
}

/// The create context with which a CREATE requests or reclaims a durable handle. The protocol allows at most
/// one of them per request, except for `DHnQ` together with `DHnC`, which this client never sends.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Durability {
    /// No context.
    None,
    /// Requests a durable v1 handle (context `DHnQ`, MS-SMB2 2.2.13.2.3).
    RequestV1,
    /// Requests a durable v2 handle (context `DH2Q`, MS-SMB2 2.2.13.2.11).
    RequestV2 {
        /// Identifies the open at a reconnect.
        create_guid: CreateGuid,
        /// How long the server should keep the open without a connection. Zero: the server decides.
        timeout: Duration,
        /// Ask for a persistent handle.
        persistent: bool,
    },
    /// Reclaims a durable v1 handle (context `DHnC`, MS-SMB2 2.2.13.2.4).
    ReconnectV1 {
        /// The open to reclaim.
        file_id: FileId,
    },
    /// Reclaims a durable v2 handle (context `DH2C`, MS-SMB2 2.2.13.2.12).
    ReconnectV2 {
        /// The open to reclaim.
        file_id: FileId,
        /// The CreateGuid of the open.
        create_guid: CreateGuid,
        /// Whether it is a persistent handle.
        persistent: bool,
    },
}

/// The version of a lease create context. On the wire, the versions are told apart by the context's length
/// (MS-SMB2 2.2.13.2.10).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LeaseVersion {
    /// 32 bytes (MS-SMB2 2.2.13.2.8).
    V1,
    /// A context of 52 bytes, which adds an epoch and the lease key of the parent directory (MS-SMB2
    /// 2.2.13.2.10).
    V2 {
        /// Incremented at each change of the lease's state.
        epoch: u16,
    },
}

/// A requested or granted lease (context RqLs).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Lease {
    /// The key.
    pub key: LeaseKey,
    /// The state.
    pub state: LeaseState,
    /// The version of the context.
    pub version: LeaseVersion,
}

impl Lease {
    /// A request for a v2 lease with a new key.
    pub fn request(state: LeaseState) -> Self {
        Self { key: LeaseKey::random(), state, version: LeaseVersion::V2 { epoch: 0 } }
    }
}

/// The operating system of a client. Each adds different create contexts to its requests.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ClientSystem {
    /// Adds no create contexts.
    Unknown,
    /// Asks for the file's on-disk id (`QFid`) in every CREATE, including reclaims.
    Linux,
    /// Asks for Apple's extensions (`AAPL`) and the user's maximal access (`MxAc`), except in reclaims.
    MacOs,
    /// Asks for the user's maximal access (`MxAc`) and the file's on-disk id (`QFid`), except in reclaims.
    Windows,
}

/// A CREATE request (MS-SMB2 2.2.13).
#[derive(Clone, Debug)]
pub struct CreateRequest {
    /// The path of the file, relative to the share. Its components are separated by backslashes, and it has
    /// no leading backslash. A path of the form `file:name` refers to a named stream, if the share uses a VFS
    /// module that supports streams.
    pub path: String,
    /// DesiredAccess.
    pub desired_access: AccessMask,
    /// ShareAccess.
    pub share_access: ShareAccess,
    /// CreateDisposition.
    pub disposition: CreateDisposition,
    /// CreateOptions.
    pub options: CreateOptions,
    /// The `RequestedOplockLevel` field. It is [`OplockLevel::Lease`] if and only if `lease` is set.
    pub oplock_level: OplockLevel,
    /// The requested lease.
    pub lease: Option<Lease>,
    /// The durable handle context.
    pub durability: Durability,
    /// The operating system of the client, which adds create contexts of its own.
    pub system: ClientSystem,
}

/// The timeout that a `CreateRequest` asks for by default for its durable handle. It is the longest timeout
/// that Samba and Windows grant.
const DURABLE_TIMEOUT: Duration = Duration::from_secs(300);

impl CreateRequest {
    /// Builds a request that opens or creates `path` with read, write and delete access, and shares all
    /// access with other opens. It asks for no oplock, lease or durable handle.
    pub fn new(path: impl Into<String>) -> Self {
        Self {
            path: path.into(),
            desired_access: AccessMask::READ_WRITE_DELETE,
            share_access: ShareAccess::ALL,
            disposition: CreateDisposition::OpenIf,
            options: CreateOptions::NON_DIRECTORY_FILE,
            oplock_level: OplockLevel::None,
            lease: None,
            durability: Durability::None,
            system: ClientSystem::Unknown,
        }
    }

    /// Adds a lease.
    #[must_use]
    pub fn with_lease(self, lease: Lease) -> Self {
        Self { oplock_level: OplockLevel::Lease, lease: Some(lease), ..self }
    }

    /// Adds an oplock.
    #[must_use]
    pub fn with_oplock(self, oplock_level: OplockLevel) -> Self {
        Self { oplock_level, lease: None, ..self }
    }

    /// Asks for a durable v1 open.
    #[must_use]
    pub fn durable_v1(self) -> Self {
        Self { durability: Durability::RequestV1, ..self }
    }

    /// Asks for a durable v2 open with a new CreateGuid and the longest timeout.
    #[must_use]
    pub fn durable_v2(self) -> Self {
        self.request_v2(false)
    }

    /// Asks for a durable v2 open with a new CreateGuid and this timeout.
    #[must_use]
    pub fn durable_v2_for(self, timeout: Duration) -> Self {
        let create_guid = CreateGuid::random();
        Self { durability: Durability::RequestV2 { create_guid, timeout, persistent: false }, ..self }
    }

    /// Asks for a persistent open, which only a continuously available share grants.
    #[must_use]
    pub fn persistent(self) -> Self {
        self.request_v2(true)
    }

    fn request_v2(self, persistent: bool) -> Self {
        let create_guid = CreateGuid::random();
        let durability = Durability::RequestV2 { create_guid, timeout: DURABLE_TIMEOUT, persistent };
        Self { durability, ..self }
    }

    /// The usual request of a Windows client: durable v2 with its own RWH lease.
    pub fn durable_v2_with_lease(path: impl Into<String>) -> Self {
        Self::new(path).with_lease(Lease::request(LeaseState::READ_WRITE_HANDLE)).durable_v2()
    }

    /// Asks for a durable v2 open with a batch oplock.
    pub fn durable_v2_with_batch(path: impl Into<String>) -> Self {
        Self::new(path).with_oplock(OplockLevel::Batch).durable_v2()
    }
}

/// The `DH2Q` response context, with which the server grants a durable v2 handle (MS-SMB2 2.2.14.2.12).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DurableV2Response {
    /// How long the server will keep the open without a connection.
    pub timeout: Duration,
    /// Whether the handle is persistent.
    pub persistent: bool,
}

/// A CREATE response (MS-SMB2 2.2.14).
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CreateResponse {
    /// FileId.
    pub file_id: FileId,
    /// OplockLevel.
    pub oplock_level: OplockLevel,
    /// CreateAction.
    pub action: CreateAction,
    /// LastWriteTime, in units of 100 ns since 1601.
    pub last_write_time: u64,
    /// EndofFile in bytes.
    pub end_of_file: u64,
    /// FileAttributes.
    pub attributes: FileAttributes,
    /// The lease if `oplock_level` is [`OplockLevel::Lease`].
    pub lease: Option<Lease>,
    /// Whether the server has granted a durable v1 handle, by responding with a `DHnQ` context.
    pub durable_v1: bool,
    /// The `DH2Q` response context, which is present if the server has granted a durable v2 handle.
    pub durable_v2: Option<DurableV2Response>,
}

/// SMB2_LOCK_ELEMENT (MS-SMB2 2.2.26.1).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LockElement {
    /// First byte.
    pub offset: u64,
    /// Number of bytes.
    pub length: u64,
    /// Flags, in the format of the protocol.
    pub(super) flags: u32,
}

impl LockElement {
    const SHARED_LOCK: u32 = 0x01;
    const EXCLUSIVE_LOCK: u32 = 0x02;
    const UNLOCK: u32 = 0x04;
    const FAIL_IMMEDIATELY: u32 = 0x10;

    /// An exclusive lock. It fails at once if another open has locked part of the range.
    pub const fn exclusive(offset: u64, length: u64) -> Self {
        Self { offset, length, flags: Self::EXCLUSIVE_LOCK | Self::FAIL_IMMEDIATELY }
    }

    /// A shared lock. It fails at once if another open has an exclusive lock on part of the range.
    pub const fn shared(offset: u64, length: u64) -> Self {
        Self { offset, length, flags: Self::SHARED_LOCK | Self::FAIL_IMMEDIATELY }
    }

    /// Releases a lock. The range has to be the same as that of the lock.
    pub const fn unlock(offset: u64, length: u64) -> Self {
        Self { offset, length, flags: Self::UNLOCK }
    }
}

/// LockSequenceNumber and LockSequenceIndex (MS-SMB2 2.2.26), by which the server detects a repeated LOCK.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LockSequence {
    /// The slot in which the server remembers this request, from 1 to 64. With 0, the server does not detect
    /// repeated requests.
    pub index: u8,
    /// The sequence number within the slot, from 0 to 15.
    pub number: u8,
}

impl LockSequence {
    /// Turns off the detection of repeated LOCK requests.
    pub const NONE: Self = Self { index: 0, number: 0 };
}

/// A break notification.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Break {
    /// OPLOCK_BREAK notification (MS-SMB2 2.2.23.1).
    Oplock {
        /// The open with the oplock.
        file_id: FileId,
        /// The new level.
        level: OplockLevel,
    },
    /// LEASE_BREAK notification (MS-SMB2 2.2.23.2).
    Lease {
        /// The lease.
        key: LeaseKey,
        /// The lease state before the break.
        current: LeaseState,
        /// The lease state after the break.
        new: LeaseState,
        /// The epoch after the break; 0 for a v1 lease.
        epoch: u16,
        /// Whether the server waits for an acknowledgement.
        ack_required: bool,
    },
}
