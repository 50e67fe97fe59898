//! The client's handles: a client machine, its sessions, tree connects and opens.
//!
//! Dropping a handle does not end anything. An open, tree connect or session ends by its own request or with
//! the TCP connection, as on a real client.

use std::{net::SocketAddr, time::Duration};

use futures::{StreamExt, TryStreamExt, stream};

use super::{
    connection::{Breaks, Connection, malformed},
    error::{NtStatus, SmbError},
    ntlm,
    types::{
        ClientGuid, Command, CreateAction, CreateRequest, CreateResponse, Credentials, Durability,
        FileAttributes, FileId, LeaseKey, LeaseState, LockElement, LockSequence, OplockLevel,
    },
    wire,
};

/// Longer than a conflicting open waits for a break that is not acknowledged (35 s).
const REQUEST_TIMEOUT: Duration = Duration::from_secs(45);

/// One client machine: an identity that outlives its connections.
#[derive(Clone, Debug)]
pub struct Client {
    /// Identifies the machine. The same on every connection, as on a real client.
    pub client_guid: ClientGuid,
    /// The user of its sessions.
    pub credentials: Credentials,
    /// Time limit for each request and for connecting.
    pub request_timeout: Duration,
}

impl Client {
    /// A machine with a new ClientGuid.
    pub fn new(credentials: Credentials) -> Self {
        Self { client_guid: ClientGuid::random(), credentials, request_timeout: REQUEST_TIMEOUT }
    }

    /// Connects and sets up a session.
    pub async fn connect(&self, server: SocketAddr) -> Result<Session, SmbError> {
        self.reconnect(server, 0).await
    }

    /// Connects and sets up a session that replaces an earlier one. The server ends the earlier one if it
    /// still exists (MS-SMB2 3.3.5.5.3). 0: none.
    pub async fn reconnect(&self, server: SocketAddr, previous_session_id: u64) -> Result<Session, SmbError> {
        let connection = Connection::open(server, self.request_timeout).await?;
        self.negotiate(&connection).await?;
        let session_id = self.session_setup(&connection, previous_session_id).await?;
        Ok(Session { connection, session_id })
    }

    /// MS-SMB2 3.2.5.2.
    async fn negotiate(&self, connection: &Connection) -> Result<(), SmbError> {
        let server = connection.server();
        let response = connection.call_ok(wire::negotiate(self.client_guid)).await?;
        let negotiated = wire::Negotiated::decode(&response).map_err(malformed(Command::Negotiate))?;
        if negotiated.dialect != wire::DIALECT {
            return Err(SmbError::Dialect { server, dialect: negotiated.dialect });
        }
        if negotiated.signing_required {
            return Err(SmbError::SigningRequired { server });
        }
        Ok(())
    }

    /// MS-SMB2 3.2.5.3: NTLM takes exactly two round trips.
    async fn session_setup(
        &self,
        connection: &Connection,
        previous_session_id: u64,
    ) -> Result<u64, SmbError> {
        let refused = |status| SmbError::Refused { command: Command::SessionSetup, status };
        let negotiate = ntlm::negotiate()?;
        let response = connection.call(wire::session_setup(0, previous_session_id, &negotiate)).await?;
        if response.status() != NtStatus::MORE_PROCESSING_REQUIRED {
            return Err(refused(response.status()));
        }
        let session_id = response.session_id();
        let challenge = wire::session_setup_token(&response).map_err(malformed(Command::SessionSetup))?;

        let authenticate = ntlm::authenticate(&self.credentials, challenge)?;
        connection.call_ok(wire::session_setup(session_id, previous_session_id, &authenticate)).await?;
        Ok(session_id)
    }
}

/// An authenticated session, alone on its TCP connection.
#[derive(Clone, Debug)]
pub struct Session {
    connection: Connection,
    session_id: u64,
}

impl Session {
    /// SessionId, to be named as the previous session in [`Client::reconnect`].
    pub fn id(&self) -> u64 {
        self.session_id
    }

    /// The server's address.
    pub fn server(&self) -> SocketAddr {
        self.connection.server()
    }

    /// The address of this end of the TCP connection.
    pub fn client_address(&self) -> SocketAddr {
        self.connection.client()
    }

    /// Connects to a share: `\\server\share`.
    pub async fn tree_connect(&self, share: &str) -> Result<Tree, SmbError> {
        let response = self.connection.call_ok(wire::tree_connect(self.session_id, share)).await?;
        Ok(Tree { session: self.clone(), tree_id: response.tree_id() })
    }

    /// Asks whether the server is there.
    pub async fn echo(&self) -> Result<(), SmbError> {
        self.connection.call_ok(wire::echo()).await.map(drop)
    }

    /// Ends the session. Its durable opens stay and may be reclaimed.
    pub async fn logoff(&self) -> Result<(), SmbError> {
        self.connection.call_ok(wire::logoff(self.session_id)).await.map(drop)
    }

    /// The break notifications that arrive from now on.
    pub fn breaks(&self) -> Breaks {
        self.connection.breaks()
    }

    /// Closes the TCP connection without a LOGOFF, as after a network failure. Requests in flight fail.
    pub async fn drop_connection(&self) {
        self.connection.drop_now().await;
    }

    /// Waits until the TCP connection has ended, and returns the reason.
    pub async fn ended(&self) -> String {
        self.connection.ended().await
    }
}

/// A tree connect.
#[derive(Clone, Debug)]
pub struct Tree {
    session: Session,
    tree_id: u32,
}

impl Tree {
    /// The session it belongs to.
    pub fn session(&self) -> &Session {
        &self.session
    }

    /// Opens, creates or reconnects to a file.
    pub async fn create(&self, request: CreateRequest) -> Result<Opened, SmbError> {
        let connection = &self.session.connection;
        let response =
            connection.call_ok(wire::create(self.session.session_id, self.tree_id, &request)).await?;
        let response = CreateResponse::decode(&response).map_err(malformed(Command::Create))?;
        Ok(Opened { tree: self.clone(), request, response })
    }

    /// Acknowledges a lease break. The client then caches at most `state`.
    pub async fn acknowledge_lease_break(&self, key: LeaseKey, state: LeaseState) -> Result<(), SmbError> {
        let request = wire::acknowledge_lease_break(self.session.session_id, self.tree_id, key, state);
        self.session.connection.call_ok(request).await.map(drop)
    }

    /// Disconnects from the share. This closes all its opens, including durable ones.
    pub async fn disconnect(&self) -> Result<(), SmbError> {
        self.session
            .connection
            .call_ok(wire::tree_disconnect(self.session.session_id, self.tree_id))
            .await
            .map(drop)
    }
}

/// An open, with the CREATE that made it.
#[derive(Clone, Debug)]
pub struct Opened {
    tree: Tree,
    request: CreateRequest,
    response: CreateResponse,
}

impl Opened {
    /// The server's answer to the CREATE.
    pub fn response(&self) -> &CreateResponse {
        &self.response
    }

    /// The path that it was opened by.
    pub fn path(&self) -> &str {
        &self.request.path
    }

    /// FileId.
    pub fn file_id(&self) -> FileId {
        self.response.file_id
    }

    /// The lease's state, [`LeaseState::NONE`] when there is none.
    pub fn lease_state(&self) -> LeaseState {
        self.response.lease.map_or(LeaseState::NONE, |lease| lease.state)
    }

    /// Whether the open survives the loss of its connection. The response to a reconnect has no durable
    /// context, but the open is still durable.
    pub fn is_durable(&self) -> bool {
        match self.request.durability {
            Durability::ReconnectV1 { .. } | Durability::ReconnectV2 { .. } => true,
            _ => self.response.durable_v1 || self.response.durable_v2.is_some(),
        }
    }

    /// The CREATE that reclaims this open on a later connection, with the context that matches the original
    /// one. Fields that the server ignores (MS-SMB2 3.3.5.9.7, 3.3.5.9.12) are repeated.
    pub fn reconnect_request(&self) -> CreateRequest {
        let file_id = self.file_id();
        let durability = match self.request.durability {
            Durability::None => Durability::None,
            Durability::RequestV1 | Durability::ReconnectV1 { .. } => Durability::ReconnectV1 { file_id },
            Durability::RequestV2 { create_guid, persistent, .. }
            | Durability::ReconnectV2 { create_guid, persistent, .. } => {
                Durability::ReconnectV2 { file_id, create_guid, persistent }
            }
        };
        CreateRequest { durability, ..self.request.clone() }
    }

    /// What differs from the open `before` its reclaim, or `None` if it is the same open with the same oplock
    /// or lease.
    pub fn difference_from(&self, before: &Self) -> Option<String> {
        let (before, after) = (&before.response, &self.response);
        if after.file_id.persistent != before.file_id.persistent {
            return Some(format!("another persistent id: {:?}", after.file_id));
        }
        if after.action != CreateAction::Opened {
            return Some(format!("CreateAction {:?}", after.action));
        }
        let is_same = (after.oplock_level, after.lease) == (before.oplock_level, before.lease);
        (!is_same).then(|| format!("{before:?} became {after:?}"))
    }

    /// Reads up to `len` bytes.
    pub async fn read(&self, offset: u64, len: u32) -> Result<Vec<u8>, SmbError> {
        let response = self.call(wire::read(self.id(), offset, len)).await?;
        wire::read_data(&response).map(<[u8]>::to_vec).map_err(malformed(Command::Read))
    }

    /// Writes data, and returns the number of bytes written.
    pub async fn write(&self, offset: u64, data: &[u8]) -> Result<u32, SmbError> {
        let response = self.call(wire::write(self.id(), offset, data)).await?;
        wire::write_count(&response).map_err(malformed(Command::Write))
    }

    /// Writes data in WRITEs of `write_len` bytes, of which up to `in_flight` are unanswered at a time.
    pub async fn write_pipelined(
        &self,
        offset: u64,
        data: &[u8],
        write_len: usize,
        in_flight: usize,
    ) -> Result<(), SmbError> {
        let writes = stream::iter((0..data.len()).step_by(write_len))
            .map(|start| self.write(offset + start as u64, &data[start..data.len().min(start + write_len)]));
        writes.buffer_unordered(in_flight).map_ok(drop).try_collect().await
    }

    /// Asks the server to put the file's changes on stable storage.
    pub async fn flush(&self) -> Result<(), SmbError> {
        self.call(wire::flush(self.id())).await.map(drop)
    }

    /// Lets the server copy up to 1 MiB from another open of the same session into this file.
    pub async fn copy_chunk(
        &self,
        source: &Self,
        source_offset: u64,
        offset: u64,
        len: u32,
    ) -> Result<(), SmbError> {
        let response = source.call(wire::request_resume_key(source.id())).await?;
        let key = wire::resume_key(&response).map_err(malformed(Command::Ioctl))?;
        let request = wire::copy_chunk(self.id(), key, [source_offset, offset], len);
        self.call(request).await.map(drop)
    }

    /// Marks the file as sparse.
    pub async fn set_sparse(&self) -> Result<(), SmbError> {
        self.call(wire::set_sparse(self.id())).await.map(drop)
    }

    /// Fills a range with zeros. The size of the file stays the same.
    pub async fn set_zero_data(&self, offset: u64, len: u64) -> Result<(), SmbError> {
        self.call(wire::set_zero_data(self.id(), offset, len)).await.map(drop)
    }

    /// Locks or unlocks byte ranges, all or none.
    pub async fn lock(&self, elements: &[LockElement]) -> Result<(), SmbError> {
        self.lock_with_sequence(elements, LockSequence::NONE).await
    }

    /// The same with a lock sequence, by which the server detects a repeated request.
    pub async fn lock_with_sequence(
        &self,
        elements: &[LockElement],
        sequence: LockSequence,
    ) -> Result<(), SmbError> {
        self.call(wire::lock(self.id(), elements, sequence)).await.map(drop)
    }

    /// Renames the file to a path below the share.
    pub async fn rename(&self, new_path: &str, replace: bool) -> Result<(), SmbError> {
        self.call(wire::rename(self.id(), new_path, replace)).await.map(drop)
    }

    /// Sets whether the file is deleted when its last open is closed.
    pub async fn set_delete_pending(&self, delete_pending: bool) -> Result<(), SmbError> {
        self.call(wire::set_disposition(self.id(), delete_pending)).await.map(drop)
    }

    /// Truncates the file, or extends it with zeros.
    pub async fn set_end_of_file(&self, len: u64) -> Result<(), SmbError> {
        self.call(wire::set_end_of_file(self.id(), len)).await.map(drop)
    }

    /// Reserves space for the file, or truncates it if it is longer.
    pub async fn set_allocation_size(&self, len: u64) -> Result<(), SmbError> {
        self.call(wire::set_allocation_size(self.id(), len)).await.map(drop)
    }

    /// Asks for the free space of the file's volume, and drops the result.
    pub async fn query_free_space(&self) -> Result<(), SmbError> {
        self.call(wire::query_free_space(self.id())).await.map(drop)
    }

    /// Replaces the file's attributes.
    pub async fn set_attributes(&self, attributes: FileAttributes) -> Result<(), SmbError> {
        self.call(wire::set_basic_info(self.id(), 0, attributes)).await.map(drop)
    }

    /// Sets the time of the last write, in seconds since 1970.
    pub async fn set_last_write_time(&self, seconds: u32) -> Result<(), SmbError> {
        self.call(wire::set_last_write_time(self.id(), seconds)).await.map(drop)
    }

    /// Acknowledges an oplock break. The open then has at most `level`.
    pub async fn acknowledge_oplock_break(&self, level: OplockLevel) -> Result<(), SmbError> {
        self.call(wire::acknowledge_oplock_break(self.id(), level)).await.map(drop)
    }

    /// Closes the open.
    pub async fn close(&self) -> Result<(), SmbError> {
        self.call(wire::close(self.id())).await.map(drop)
    }

    fn id(&self) -> wire::OpenId {
        let Tree { session, tree_id } = &self.tree;
        wire::OpenId { session_id: session.session_id, tree_id: *tree_id, file_id: self.file_id() }
    }

    async fn call(&self, request: wire::Request) -> Result<wire::Response, SmbError> {
        self.tree.session.connection.call_ok(request).await
    }
}
