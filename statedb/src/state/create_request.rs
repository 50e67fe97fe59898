//! A CREATE request, as its SMB server has decoded it. `decided::create` has the rules.

use std::sync::Arc;

use crate::state::display::display_names;
use crate::state::{
    AccessMask, AppInstance, ClientGuid, CreateAction, CreateGuid, CreateOptions, DurableFileId, FileKey,
    LeaseId, Millis, Oplock, SessionId, ShareAccess, ShareName, Sid,
};

/// A CREATE request, field for field (MS-SMB2 2.2.13). The SMB server has found or created the file, and has
/// checked the user's access. It has not responded to the client yet. It also has not truncated a file that
/// is to be overwritten, because other clients may first have to flush their caches.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Create {
    /// The persistent id for the open. `None` lets the cluster choose one that was never used.
    pub durable_file_id: Option<DurableFileId>,
    /// The client, its session and its connection.
    pub client: Client,
    /// The share.
    pub share: Share,
    /// The path below the share's root, with `/` between components. If the open has a lease, a reconnect
    /// must name the same path.
    pub path: Arc<str>,
    /// The file. Ignored in a reconnect.
    pub file: FileKey,
    /// Whether the file is a directory.
    pub is_directory: bool,
    /// The directory that contains the file. `None` if leases on that directory do not matter.
    pub parent_directory: Option<FileKey>,
    /// The granted access. It determines which caching other opens have to give up.
    pub granted_access: AccessMask,
    /// What other opens may do at the same time.
    pub share_access: ShareAccess,
    /// How the file is opened.
    pub create_options: CreateOptions,
    /// What the CREATE does to the file.
    pub create_action: CreateAction,
    /// The requested oplock or lease: RequestedOplockLevel, or the lease context with the requested state and
    /// the epoch that the client knows.
    pub requested: Oplock,
    /// The durability contexts.
    pub contexts: CreateContexts,
    /// The contexts SMB2_CREATE_APP_INSTANCE_ID and SMB2_CREATE_APP_INSTANCE_VERSION.
    pub app_instance: Option<AppInstance>,
    /// SMB2_FLAGS_REPLAY_OPERATION.
    pub is_replay: bool,
    /// The context SMB2_CREATE_ALLOCATION_SIZE, in bytes; 0 without it.
    pub allocation_size: u64,
    /// What the SMB server needs to rebuild the open; opaque here.
    pub image: Arc<[u8]>,
}

/// The client that sends a CREATE.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Client {
    /// `Connection.ClientGuid`.
    pub client_guid: ClientGuid,
    /// The user of the session.
    pub user: Sid,
    /// The session.
    pub session: SessionId,
    /// The dialect of the connection.
    pub dialect: Dialect,
    /// Whether SMB2_GLOBAL_CAP_PERSISTENT_HANDLES was announced on the connection.
    pub persistent_handles: bool,
    /// Whether the user's maximal access to the file includes GENERIC_READ.
    pub may_read: bool,
    /// The address of the client's machine. Empty if unknown. For operators only.
    pub address: Arc<str>,
}

/// `Connection.Dialect`, from the oldest to the newest.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Dialect {
    /// SMB 2.0.2.
    Smb202,
    /// SMB 2.1.
    Smb210,
    /// SMB 3.0.
    Smb300,
    /// SMB 3.0.2.
    Smb302,
    /// SMB 3.1.1.
    Smb311,
}

/// The relevant properties of the share that a CREATE names.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Share {
    /// Its name.
    pub name: ShareName,
    /// `Share.IsCA`: whether it grants persistent handles.
    pub continuously_available: bool,
    /// Whether all nodes serve it at the same time (SMB2_SHARE_CAP_SCALEOUT).
    pub scale_out: bool,
    /// `Share.CATimeout`: the timeout if the client asks for none.
    pub ca_timeout: Option<Millis>,
}

/// The durability contexts of a CREATE, as received.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct CreateContexts {
    /// SMB2_CREATE_DURABLE_HANDLE_REQUEST, `DHnQ`.
    pub durable_request: bool,
    /// SMB2_CREATE_DURABLE_HANDLE_RECONNECT, `DHnC`: the open to reclaim.
    pub durable_reconnect: Option<DurableFileId>,
    /// SMB2_CREATE_DURABLE_HANDLE_REQUEST_V2, `DH2Q`.
    pub durable_request_v2: Option<DurableRequestV2>,
    /// SMB2_CREATE_DURABLE_HANDLE_RECONNECT_V2, `DH2C`.
    pub durable_reconnect_v2: Option<DurableReconnectV2>,
}

/// `DH2Q` (MS-SMB2 2.2.13.2.11).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DurableRequestV2 {
    /// How long the open shall outlive its connection; 0 means the server's default.
    pub timeout: Millis,
    /// SMB2_DHANDLE_FLAG_PERSISTENT.
    pub persistent: bool,
    /// Identifies the open in a reconnect or a replay.
    pub create_guid: CreateGuid,
}

/// `DH2C` (MS-SMB2 2.2.13.2.12).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DurableReconnectV2 {
    /// The open to reclaim.
    pub durable_file_id: DurableFileId,
    /// The CreateGuid of the open.
    pub create_guid: CreateGuid,
    /// SMB2_DHANDLE_FLAG_PERSISTENT.
    pub persistent: bool,
}

impl Create {
    /// The lease that the CREATE requests or names.
    pub(crate) fn lease_id(&self) -> Option<LeaseId> {
        let lease = self.requested.lease()?;
        Some(LeaseId { client_guid: self.client.client_guid, key: lease.key })
    }

    /// The size of the parts of variable length, in bytes.
    pub(crate) fn variable_bytes(&self) -> u64 {
        let names = self.client.user.0.len() + self.share.name.as_str().len() + self.path.len();
        (names + self.image.len()) as u64
    }
}

display_names! { Dialect:
    Smb202 => "2.0.2",
    Smb210 => "2.1",
    Smb300 => "3.0",
    Smb302 => "3.0.2",
    Smb311 => "3.1.1",
}
