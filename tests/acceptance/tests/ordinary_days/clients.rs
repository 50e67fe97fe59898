//! Clients that read and write continuously. Each runs on its own thread, because the harness blocks the
//! test's thread.

use std::{
    net::{IpAddr, Ipv4Addr, SocketAddr},
    sync::{Arc, Mutex, MutexGuard},
    thread,
};

use harness::samba::{DurabilityMode, SMB_PORT};
use tokio::sync::oneshot;

use super::{events::Role, harm::HarmKind};
use crate::prelude::*;

pub(super) const PUBLIC_ADDRESS: IpAddr = IpAddr::V4(Ipv4Addr::new(198, 51, 100, 100));

const PAUSE: Duration = Duration::from_millis(300);

/// The status that a client gets when it uses a tree connect that the server has closed.
const NETWORK_NAME_DELETED: NtStatus = NtStatus(0xC000_00C9);

/// The results that a client has observed so far. The client works in rounds. In each round, it appends to
/// each of its files, and reads the whole file back.
#[derive(Debug, Default)]
pub(super) struct Observations {
    pub(super) harms: Vec<HarmKind>,
    pub(super) longest_round: Duration,
    pub(super) last_error: Option<SmbError>,
    /// The start time of the most recent round that had no error.
    served_at: Option<Instant>,
}

/// A client that keeps using one share until this value is dropped.
pub(super) struct WorkingClient {
    pub(super) role: Role,
    pub(super) mode: DurabilityMode,
    observations: Arc<Mutex<Observations>>,
    _stop: oneshot::Sender<()>,
}

impl WorkingClient {
    /// Starts a client that first connects to `address`, and uses the public address after a disconnect.
    pub(super) fn start(client: Client, role: Role, mode: DurabilityMode, address: IpAddr) -> Self {
        let observations = Arc::new(Mutex::new(Observations::default()));
        let shared = Arc::clone(&observations);
        let (_stop, stopped) = oneshot::channel::<()>();
        thread::spawn(move || {
            let mut worker =
                Worker { client, mode, address, session_id: 0, tree: None, observations: shared };
            on_this_thread(async {
                tokio::select! {
                    () = worker.work(role) => {}
                    _ = stopped => {}
                }
            });
        });
        Self { role, mode, observations, _stop }
    }

    pub(super) fn observations(&self) -> MutexGuard<'_, Observations> {
        self.observations.lock().unwrap()
    }

    pub(super) fn was_served_since(&self, time: Instant) -> bool {
        self.observations().served_at >= Some(time)
    }
}

enum Handle {
    Closed,
    Connected(Opened),
    Disconnected(Opened),
}

struct File {
    name: String,
    is_durable: bool,
    handle: Handle,
    acknowledged: Vec<u8>,
}

struct Worker {
    client: Client,
    mode: DurabilityMode,
    address: IpAddr,
    /// The id of the newest session, or 0 before the first.
    session_id: u64,
    tree: Option<Tree>,
    observations: Arc<Mutex<Observations>>,
}

impl Worker {
    async fn work(&mut self, role: Role) {
        let mut files = [true, false].map(|is_durable| File {
            name: format!("{role}-{}", if is_durable { "durable" } else { "plain" }),
            is_durable,
            handle: Handle::Closed,
            acknowledged: Vec::new(),
        });
        loop {
            let began = Instant::now();
            let result = self.round(&mut files).await;
            if result.as_ref().is_err_and(is_disconnect) {
                self.disconnect(&mut files).await;
            }
            self.note_round(began, result);
            wait::let_pass("the pace of a client", PAUSE).await;
        }
    }

    async fn round(&mut self, files: &mut [File]) -> Result<(), SmbError> {
        let tree = self.connect().await?;
        let mut outcome = Ok(());
        for file in files {
            let result = self.append_and_check(&tree, file).await;
            if result.as_ref().is_err_and(|error| error.status() == Some(NtStatus::FILE_CLOSED)) {
                self.lose_handle(file);
            }
            // Keep the later error, because it may show that the connection has ended.
            outcome = result.and(outcome);
        }
        outcome
    }

    async fn connect(&mut self) -> Result<Tree, SmbError> {
        if let Some(tree) = &self.tree {
            return Ok(tree.clone());
        }
        let session = self.client.reconnect(SocketAddr::new(self.address, SMB_PORT), self.session_id).await?;
        self.session_id = session.id();
        let share = if self.mode == DurabilityMode::Strict { SHARE } else { "relaxed" };
        let tree = session.tree_connect(&format!(r"\\{}\{share}", self.address)).await?;
        self.tree = Some(tree.clone());
        Ok(tree)
    }

    async fn disconnect(&mut self, files: &mut [File]) {
        let Some(tree) = self.tree.take() else { return };
        self.note(HarmKind::Disconnect(self.mode));
        tree.session().drop_connection().await;
        self.address = PUBLIC_ADDRESS;
        for file in files {
            match &file.handle {
                Handle::Connected(open) if open.is_durable() => {
                    file.handle = Handle::Disconnected(open.clone())
                }
                Handle::Connected(_) => self.lose_handle(file),
                Handle::Closed | Handle::Disconnected(_) => {}
            }
        }
    }

    /// Returns an open of the file. If the handle was lost, opens the file again so that its contents can
    /// still be checked.
    async fn open(&self, tree: &Tree, file: &mut File) -> Result<Opened, SmbError> {
        let request = match &file.handle {
            Handle::Connected(open) => return Ok(open.clone()),
            Handle::Disconnected(open) => open.reconnect_request(),
            Handle::Closed if file.is_durable => CreateRequest::durable_v2_with_lease(&file.name),
            Handle::Closed => CreateRequest::new(&file.name),
        };
        let result = tree.create(request).await;
        match &result {
            Ok(open) => {
                let is_first = file.acknowledged.is_empty();
                assert!(!is_first || open.is_durable() == file.is_durable, "{open:?}");
                file.handle = Handle::Connected(open.clone());
            }
            Err(error) if is_disconnect(error) || error.status() == Some(NtStatus::FILE_NOT_AVAILABLE) => {}
            Err(_) if matches!(file.handle, Handle::Disconnected(_)) => self.lose_handle(file),
            Err(_) => {}
        }
        result
    }

    async fn append_and_check(&self, tree: &Tree, file: &mut File) -> Result<(), SmbError> {
        let open = self.open(tree, file).await?;
        let offset = u32::try_from(file.acknowledged.len()).unwrap();
        // Derive the data from the offset, so that a retry writes the same bytes. They are inverted so that
        // they differ from the zeros of a hole.
        let record = (!offset).to_le_bytes();
        let written = open.write(offset.into(), &record).await?;
        file.acknowledged.extend(record);
        if open.read(0, offset + written).await? != file.acknowledged {
            self.note(HarmKind::LostWrite(self.mode));
        }
        Ok(())
    }

    fn lose_handle(&self, file: &mut File) {
        file.handle = Handle::Closed;
        self.note(match file.is_durable {
            true => HarmKind::LostDurableHandle(self.mode),
            false => HarmKind::LostPlainHandle(self.mode),
        });
    }

    fn note(&self, harm: HarmKind) {
        self.observations.lock().unwrap().harms.push(harm);
    }

    fn note_round(&self, began: Instant, result: Result<(), SmbError>) {
        let mut observations = self.observations.lock().unwrap();
        observations.longest_round = observations.longest_round.max(began.elapsed());
        match result {
            Ok(()) => observations.served_at = Some(began),
            Err(error) => observations.last_error = Some(error),
        }
    }
}

/// Whether a client has to connect again. A real client also reconnects after a timeout.
fn is_disconnect(error: &SmbError) -> bool {
    error
        .status()
        .is_none_or(|status| [NtStatus::USER_SESSION_DELETED, NETWORK_NAME_DELETED].contains(&status))
}
