//! Test clients that open files, record what the server has acknowledged, and later reclaim their opens.
//!
//! The failover tests check the cluster against what the clients have recorded. An open, a lock or a write is
//! recorded once the server has acknowledged it. Requests that were in flight when the node died are not
//! recorded.

use std::{
    env,
    future::ready,
    net::SocketAddr,
    sync::atomic::{AtomicUsize, Ordering},
    time::Duration,
};

use futures::{StreamExt, TryStreamExt, stream};

use crate::smb_client::{Client, CreateRequest, LockElement, NtStatus, Opened, Session, SmbError, Tree};

/// How many requests one client has in flight at a time.
const PIPELINED: usize = 4;

/// The requests that take and release the clients' byte-range lock.
const LOCK: LockElement = LockElement::exclusive(10, 5);
const UNLOCK: LockElement = LockElement::unlock(10, 5);

/// The environment variable that sets how many seconds clients stay idle.
const IDLE: &str = "HOLDFAST_CLIENT_IDLE";

/// Returns how long a test leaves its clients idle before their server fails. This is `default`, unless
/// `HOLDFAST_CLIENT_IDLE` is set. The variable allows for realistic idle times, which would be too long for
/// routine test runs.
///
/// # Panics
/// If the variable is not a number.
pub fn idle_time(default: Duration) -> Duration {
    env::var(IDLE).map_or(default, |seconds| {
        Duration::from_secs(seconds.parse().expect("HOLDFAST_CLIENT_IDLE is a number of seconds"))
    })
}

/// A file that a client will open, and whether it will then lock the file or write to it.
#[derive(Clone, Debug)]
pub struct PlannedOpen {
    /// The CREATE request. It must ask for a durable or persistent handle.
    pub request: CreateRequest,
    /// Whether to take a byte-range lock.
    pub lock: bool,
    /// Data to write at the start of the file.
    pub write: Option<Vec<u8>>,
}

impl PlannedOpen {
    /// Plans an open of the file `{prefix}-{number}`. Consecutive numbers cycle through four kinds of handle:
    /// durable v1 or v2, each with either a lease or a batch oplock. Every third open takes a lock, and every
    /// fifth writes data.
    pub fn numbered(prefix: &str, number: usize) -> Self {
        let path = format!("{prefix}-{number}");
        let write = number.is_multiple_of(5).then(|| path.clone().into_bytes());
        let request = match number % 4 {
            0 => CreateRequest::durable_v2_with_lease(path),
            1 => CreateRequest::durable_v2_with_batch(path),
            2 => CreateRequest::durable_v2_with_lease(path).durable_v1(),
            _ => CreateRequest::durable_v2_with_batch(path).durable_v1(),
        };
        Self { request, lock: number.is_multiple_of(3), write }
    }

    /// Opens the file, and then locks and writes as planned. Returns an error only if the open is not
    /// granted. A failed lock or write is simply not recorded, and so is not checked after a reclaim.
    ///
    /// # Panics
    /// If the open is granted without durability: there would be nothing to test.
    pub async fn open(self, share: &Tree) -> Result<GrantedOpen, SmbError> {
        let open = share.create(self.request).await?;
        assert!(open.is_durable(), "not durable: {open:?}");
        let locked = self.lock && open.lock(&[LOCK]).await.is_ok();
        let written = match self.write {
            Some(data) => open.write(0, &data).await.is_ok().then_some(data),
            None => None,
        };
        Ok(GrantedOpen { open, locked, written })
    }
}

/// An open that the server has granted, with the acknowledged lock and data that must survive a failover.
#[derive(Debug)]
pub struct GrantedOpen {
    /// The open.
    pub open: Opened,
    /// Whether the open holds the byte-range lock `LOCK`.
    pub locked: bool,
    /// What was written at the start of the file.
    pub written: Option<Vec<u8>>,
}

impl GrantedOpen {
    /// Reclaims the open on another connection, and checks its lock and the written data. Checking the lock
    /// releases it.
    pub async fn reclaim(&self, share: &Tree) -> Result<Opened, ReclaimError> {
        let reclaimed = reclaim(share, &self.open).await?;
        let id = self.open.file_id().persistent;
        if self.locked {
            // A successful unlock proves that the open still held the lock.
            reclaimed.lock(&[UNLOCK]).await.map_err(refused(id, "unlock"))?;
        }
        if let Some(data) = &self.written {
            let len = u32::try_from(data.len()).expect("a file name");
            let read = reclaimed.read(0, len).await.map_err(refused(id, "read"))?;
            if read != *data {
                return Err(ReclaimError { id, what: format!("wrote {data:?}, read {read:?}") });
            }
        }
        Ok(reclaimed)
    }

    /// Like [`GrantedOpen::reclaim`], but takes the lock again after the check has released it. The result
    /// can be reclaimed again.
    pub async fn reclaim_and_lock(&self, share: &Tree) -> Result<Self, ReclaimError> {
        let open = self.reclaim(share).await?;
        if self.locked {
            open.lock(&[LOCK]).await.map_err(refused(open.file_id().persistent, "lock again"))?;
        }
        Ok(Self { open, locked: self.locked, written: self.written.clone() })
    }

    /// Releases the open's byte-range lock, if it holds one.
    pub async fn unlock(&mut self) -> Result<(), SmbError> {
        if std::mem::take(&mut self.locked) { self.open.lock(&[UNLOCK]).await } else { Ok(()) }
    }
}

/// Reclaims an open on another connection. Fails unless the server returns the same open with the same oplock
/// or lease.
pub async fn reclaim(share: &Tree, open: &Opened) -> Result<Opened, ReclaimError> {
    let id = open.file_id().persistent;
    let reclaimed = share.create(open.reconnect_request()).await.map_err(refused(id, "reclaim"))?;
    match reclaimed.difference_from(open) {
        None => Ok(reclaimed),
        Some(what) => Err(ReclaimError { id, what }),
    }
}

/// Opens a file with a batch oplock, and retries until the server makes the open durable. Retries may be
/// needed while Samba's databases still contain records of a dead process. The error describes the last
/// failed attempt.
pub async fn until_durable(share: &Tree, path: &str) -> Result<Opened, String> {
    runner::wait::try_until!(
        match share.create(CreateRequest::durable_v2_with_batch(path)).await {
            Ok(open) if open.is_durable() => Ok(open),
            Ok(open) => {
                open.close().await.map_err(|err| err.to_string())?;
                Err(format!("{:?}", open.response()))
            }
            Err(err) => Err(err.to_string()),
        },
        "a durable open of {path}"
    )
    .map_err(|wait| wait.to_string())
}

/// Returns a function that converts an SMB error from the operation `what` on open `id` into a
/// `ReclaimError`.
fn refused(id: u64, what: &'static str) -> impl FnOnce(SmbError) -> ReclaimError {
    move |err| ReclaimError { id, what: format!("{what}: {err}") }
}

/// Why an open could not be reclaimed, or how it had changed.
#[derive(Clone, Debug, PartialEq, Eq, derive_more::Display)]
#[display("open {id}: {what}")]
pub struct ReclaimError {
    /// The open's persistent id.
    pub id: u64,
    /// What is missing or different.
    pub what: String,
}

impl std::error::Error for ReclaimError {}

/// A client machine with its opens.
#[derive(Debug)]
pub struct ClientWithOpens {
    client: Client,
    session_id: u64,
    /// The opens that the client has been granted.
    pub opens: Vec<GrantedOpen>,
}

impl ClientWithOpens {
    /// Connects, and opens files until the connection is lost. Each granted open is also counted in
    /// `granted`.
    ///
    /// `name` is the prefix of the files' names, and differs between clients.
    pub async fn open_until_disconnected(
        client: Client,
        server: SocketAddr,
        share: &str,
        name: &str,
        granted: &AtomicUsize,
    ) -> Result<Self, SmbError> {
        let session = client.connect(server).await?;
        let share = session.tree_connect(share).await?;
        let opens = stream::iter(0..)
            .take_until(session.ended())
            .map(|number| PlannedOpen::numbered(name, number).open(&share))
            .buffer_unordered(PIPELINED)
            .filter_map(|opened| {
                granted.fetch_add(usize::from(opened.is_ok()), Ordering::Relaxed);
                ready(match opened {
                    // Requests in flight when the connection was lost are not recorded.
                    Err(SmbError::Disconnected { .. }) => None,
                    opened => Some(opened),
                })
            })
            .try_collect()
            .await?;
        Ok(Self { client, session_id: session.id(), opens })
    }

    /// Connects to another server and reclaims all opens of this client. The result contains the new session.
    /// The reclaimed opens last until that session is dropped.
    pub async fn reclaim_all(&self, server: SocketAddr, share: &str) -> Result<ReclaimedOpens, SmbError> {
        let session = self.client.reconnect(server, self.session_id).await?;
        let share = session.tree_connect(share).await?;
        let results: Vec<_> = stream::iter(&self.opens)
            .map(|open| open.reclaim(&share))
            .buffer_unordered(PIPELINED)
            .collect()
            .await;
        let mut reclaimed = Vec::new();
        let mut failed = Vec::new();
        for result in results {
            match result {
                Ok(open) => reclaimed.push(open),
                Err(error) => failed.push(error),
            }
        }
        Ok(ReclaimedOpens { session, reclaimed, failed })
    }

    /// Tries to reclaim all opens while another session still holds them, which the server must refuse.
    /// Returns the ids of the opens that it wrongly granted.
    pub async fn reclaim_again(&self, server: SocketAddr, share: &str) -> Result<Vec<u64>, SmbError> {
        // Use `connect` instead of `reconnect`, so that the server does not end the session that holds the
        // opens.
        let session = self.client.connect(server).await?;
        let share = session.tree_connect(share).await?;
        let mut twice = Vec::new();
        for granted in &self.opens {
            match share.create(granted.open.reconnect_request()).await {
                Err(err) if err.status() == Some(NtStatus::OBJECT_NAME_NOT_FOUND) => {}
                Err(err) => return Err(err),
                Ok(open) => twice.push(open.file_id().persistent),
            }
        }
        Ok(twice)
    }
}

/// The result of reclaiming all opens of one client.
#[derive(Debug)]
pub struct ReclaimedOpens {
    /// The session that holds the opens.
    pub session: Session,
    /// The opens that were reclaimed unchanged.
    pub reclaimed: Vec<Opened>,
    /// An error for each open that was lost or had changed.
    pub failed: Vec<ReclaimError>,
}
