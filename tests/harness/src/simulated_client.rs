//! Simulated clients, for testing the cluster without SMB. They produce the opens that an SMB server would
//! report to its sidecar.

use std::hash::{DefaultHasher, Hash, Hasher};

use statedb::{
    ByteRangeLock, ClientGuid, CreateGuid, FileKey, Lease, LeaseEpoch, LeaseKey, LeaseState, LeaseVersion,
    Millis, OpenDescription, Oplock, Rejection, ShareName, fixtures,
};

use crate::smb_server::{SmbServer, SmbServerError};

/// The byte-range lock that simulated clients take in tests.
pub const RANGE: ByteRangeLock = ByteRangeLock { offset: 0, length: 100, exclusive: true };

/// The default timeout of a simulated client's durable handles. It is longer than any failover takes, even on
/// a busy machine.
const TIMEOUT: Millis = Millis(120_000);

/// A client machine that uses one share.
#[derive(Clone, Debug)]
pub struct SimulatedClient {
    guid: ClientGuid,
    /// The client's share. Only one server at a time can serve it.
    pub share: ShareName,
}

impl SimulatedClient {
    /// Creates a client of `share` with a random `ClientGuid`.
    #[must_use]
    pub fn new(share: &str) -> Self {
        Self { guid: ClientGuid(rand::random()), share: ShareName::new(share) }
    }

    /// Returns the `OpenDescription` of a durable v2 open of `path` with an RWH lease. For this client, the
    /// same path always gives the same description.
    #[must_use]
    pub fn description(&self, path: &str) -> OpenDescription {
        let id = hash((self.guid.0, path));
        let guid = u128::from(id).to_be_bytes();
        OpenDescription {
            create_guid: CreateGuid(guid),
            client_guid: self.guid,
            share: self.share.clone(),
            path: path.into(),
            file: FileKey { device: 1, inode: hash((self.share.as_str(), path)), extid: 0 },
            oplock: Oplock::Lease(Lease {
                key: LeaseKey(guid),
                state: LeaseState(fixtures::RWH),
                epoch: LeaseEpoch(1),
                version: LeaseVersion::V2,
            }),
            durable_open_timeout: TIMEOUT,
            ..fixtures::description(id)
        }
    }

    /// Connects to the client's share on `server`, and opens the file `path`. The open has the properties
    /// that [`Self::description`] returns.
    pub async fn open(&self, server: &SmbServer, path: &str) -> Result<OpenDescription, SmbServerError> {
        let open = self.description(path);
        server.serve_share(&self.share).await?;
        server.grant(&open).await?;
        Ok(open)
    }

    /// Connects to the client's share on `server`, and reclaims `open`. Returns the description of the open
    /// as `server` received it from the cluster.
    pub async fn reclaim(
        &self,
        server: &SmbServer,
        open: &OpenDescription,
    ) -> Result<OpenDescription, SmbServerError> {
        let id = open.durable_file_id;
        let found = server.serve_share(&self.share).await?.opens.remove(&id);
        let found = found.ok_or(Rejection::OpenNotFound(id))?;
        server.reclaim(&found).await?;
        Ok(found.description)
    }
}

fn hash(value: impl Hash) -> u64 {
    let mut hasher = DefaultHasher::new();
    value.hash(&mut hasher);
    hasher.finish()
}
