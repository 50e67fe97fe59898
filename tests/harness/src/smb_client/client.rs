//! The types through which tests use the SMB client: `Client`, `Session`, `Tree` and `Opened`. They are
//! handles to a client machine, a session, a tree connect and an open file.
//!
//! Dropping a handle sends nothing to the server. As on a real client, an open, a tree connect or a session
//! lasts until it is closed explicitly or the TCP connection ends.

use std::{net::SocketAddr, time::Duration};

use super::{
    connection::{Breaks, Connection},
    error::{NtStatus, SmbError},
    ntlm,
    types::{
        ClientGuid, Command, CreateAction, CreateRequest, CreateResponse, Credentials, Durability, FileId,
        LeaseKey, LeaseState,
    },
    wire::{self, Body, Request, Response},
};

/// The default request timeout. If another client fails to acknowledge an oplock or lease break, the server
/// delays a CREATE for 35 s. This timeout is longer than that delay.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(45);

/// An SMB client machine. It keeps the same identity across all its connections.
#[derive(Clone, Debug)]
pub struct Client {
    /// Identifies the machine. The same on every connection, as on a real client.
    pub client_guid: ClientGuid,
    /// The user as whom the client logs on.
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

    /// Connects and sets up a session that replaces the session `previous_session_id`. The server ends the
    /// previous session if it still exists (MS-SMB2 3.3.5.5.3). Pass 0 if there is no session to replace.
    pub async fn reconnect(&self, server: SocketAddr, previous_session_id: u64) -> Result<Session, SmbError> {
        let connection = Connection::open(server, self.request_timeout).await?;
        wire::check_negotiated(&connection.call_ok(wire::negotiate(self.client_guid)).await?)?;
        let session_id = self.session_setup(&connection, previous_session_id).await?;
        Ok(Session { connection, session_id })
    }

    /// Authenticates with NTLM, which takes exactly two round trips (MS-SMB2 3.2.5.3). Returns the id of the
    /// new session.
    async fn session_setup(
        &self,
        connection: &Connection,
        previous_session_id: u64,
    ) -> Result<u64, SmbError> {
        let refused = |status| SmbError::Refused { command: Command::SessionSetup, status };
        let negotiate = ntlm::negotiate()?;
        let response = connection.call(wire::session_setup(0, previous_session_id, &negotiate)).await?;
        if response.status != NtStatus::MORE_PROCESSING_REQUIRED {
            return Err(refused(response.status));
        }
        let session_id = response.session_id;
        let challenge = wire::session_setup_token(&response)?;

        let authenticate = ntlm::authenticate(&self.credentials, challenge)?;
        connection.call_ok(wire::session_setup(session_id, previous_session_id, &authenticate)).await?;
        Ok(session_id)
    }
}

/// An authenticated session. Each session has its own TCP connection.
#[derive(Clone, Debug)]
pub struct Session {
    connection: Connection,
    session_id: u64,
}

impl Session {
    /// Returns the session's id. Pass it to [`Client::reconnect`] to replace this session with a new one.
    pub fn id(&self) -> u64 {
        self.session_id
    }

    /// The server's address.
    pub fn server(&self) -> SocketAddr {
        self.connection.server
    }

    /// The address of this end of the TCP connection.
    pub fn client_address(&self) -> SocketAddr {
        self.connection.client
    }

    /// Connects to a share: `\\server\share`.
    pub async fn tree_connect(&self, share: &str) -> Result<Tree, SmbError> {
        let response = self.connection.call_ok(wire::tree_connect(self.session_id, share)).await?;
        let (tree_id, capabilities) = (response.tree_id, wire::share_capabilities(&response)?);
        Ok(Tree { session: self.clone(), tree_id, capabilities, channel_sequence: 0, is_replay: false })
    }

    /// Sends an ECHO request to check that the server responds.
    pub async fn echo(&self) -> Result<(), SmbError> {
        self.connection.call_ok(wire::echo()).await.map(drop)
    }

    /// Ends the session. Its durable opens stay and may be reclaimed.
    pub async fn logoff(&self) -> Result<(), SmbError> {
        self.connection.call_ok(wire::logoff(self.session_id)).await.map(drop)
    }

    /// Subscribes to the oplock and lease breaks that arrive on this session from now on.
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
    capabilities: u32,
    channel_sequence: u16,
    is_replay: bool,
}

impl Tree {
    /// The session to which this tree connect belongs.
    pub fn session(&self) -> &Session {
        &self.session
    }

    /// The capabilities of the share (MS-SMB2 2.2.10).
    #[must_use]
    pub fn capabilities(&self) -> u32 {
        self.capabilities
    }

    /// The same tree connect, whose requests have this ChannelSequence and perhaps the replay flag (MS-SMB2
    /// 3.2.4.1, 3.2.7.1).
    #[must_use]
    pub fn with_sequence(&self, channel_sequence: u16, is_replay: bool) -> Self {
        Self { channel_sequence, is_replay, ..self.clone() }
    }

    /// Opens, creates or reconnects to a file.
    pub async fn create(&self, request: CreateRequest) -> Result<Opened, SmbError> {
        let response = self.call(Command::Create, wire::create(&request)).await?;
        let response = CreateResponse::decode(&response)?;
        Ok(Opened { tree: self.clone(), request, response })
    }

    /// Acknowledges a lease break (MS-SMB2 2.2.24.2). The client then caches at most `state`.
    pub async fn acknowledge_lease_break(&self, key: LeaseKey, state: LeaseState) -> Result<(), SmbError> {
        let body = Body::default().u16(36).u16(0).u32(0).bytes(&key.0).u32(state.0).u64(0);
        self.call(Command::OplockBreak, body).await.map(drop)
    }

    /// Disconnects from the share (MS-SMB2 2.2.11). This closes all its opens, including durable ones.
    pub async fn disconnect(&self) -> Result<(), SmbError> {
        self.call(Command::TreeDisconnect, Body::default().u16(4).u16(0)).await.map(drop)
    }

    pub(super) async fn call(&self, command: Command, body: Body) -> Result<Response, SmbError> {
        self.transfer(command, body, 0).await
    }

    /// Sends a request that transfers `len` bytes of payload, either in the request or in its response. The
    /// request's `CreditCharge` is set to cover that many bytes.
    pub(super) async fn transfer(
        &self,
        command: Command,
        body: Body,
        len: usize,
    ) -> Result<Response, SmbError> {
        self.session.connection.call_ok(self.request(command, body).charged_for(len)).await
    }

    /// Sends a compound. Fails with the status of its first request that is refused.
    pub(super) async fn compound(&self, parts: Vec<(Command, Body)>) -> Result<Vec<Response>, SmbError> {
        let commands = Vec::from_iter(parts.iter().map(|(command, _)| *command));
        let requests = parts.into_iter().map(|(command, body)| self.request(command, body)).collect();
        let responses = self.session.connection.call_compound(requests).await?;
        match commands.into_iter().zip(&responses).find(|(_, response)| response.status != NtStatus::SUCCESS)
        {
            Some((command, response)) => Err(SmbError::Refused { command, status: response.status }),
            None => Ok(responses),
        }
    }

    fn request(&self, command: Command, body: Body) -> Request {
        let mut request = Request::new(command, self.session.session_id, self.tree_id, body);
        (request.channel_sequence, request.is_replay) = (self.channel_sequence, self.is_replay);
        request
    }
}

/// An open file, together with the CREATE request that opened it and the server's response.
#[derive(Clone, Debug)]
pub struct Opened {
    pub(super) tree: Tree,
    request: CreateRequest,
    response: CreateResponse,
}

impl Opened {
    /// The server's answer to the CREATE.
    pub fn response(&self) -> &CreateResponse {
        &self.response
    }

    /// The same open, whose requests are marked like those of `tree`. See [`Tree::with_sequence`].
    #[must_use]
    pub fn through(&self, tree: &Tree) -> Self {
        Self { tree: tree.clone(), ..self.clone() }
    }

    /// The path by which the file was opened.
    pub fn path(&self) -> &str {
        &self.request.path
    }

    /// The `FileId` that the server has assigned to this open.
    pub fn file_id(&self) -> FileId {
        self.response.file_id
    }

    /// The lease's state, [`LeaseState::NONE`] when there is none.
    pub fn lease_state(&self) -> LeaseState {
        self.response.lease.map_or(LeaseState::NONE, |lease| lease.state)
    }

    /// Whether the open survives the loss of its connection. A reclaimed open is always durable, even though
    /// the response to a reconnect contains no durable handle context.
    pub fn is_durable(&self) -> bool {
        match self.request.durability {
            Durability::ReconnectV1 { .. } | Durability::ReconnectV2 { .. } => true,
            _ => self.response.durable_v1 || self.response.durable_v2.is_some(),
        }
    }

    /// Builds the CREATE request that reclaims this open on a later connection. The request uses a v1 or v2
    /// reconnect context, matching the version of the original durable request. The server ignores some
    /// fields in a reconnect (MS-SMB2 3.3.5.9.7, 3.3.5.9.12), and these keep their values from the original
    /// request.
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

    /// Describes how this reclaimed open differs from the original, `before`. Returns `None` if it is the
    /// same open with the same oplock or lease.
    pub fn difference_from(&self, before: &Self) -> Option<String> {
        let before = &before.response;
        let after = &self.response;
        if after.file_id.persistent != before.file_id.persistent {
            return Some(format!("another persistent id: {:?}", after.file_id));
        }
        if after.action != CreateAction::Opened {
            return Some(format!("CreateAction {:?}", after.action));
        }
        let is_same = (after.oplock_level, after.lease) == (before.oplock_level, before.lease);
        (!is_same).then(|| format!("{before:?} became {after:?}"))
    }
}
