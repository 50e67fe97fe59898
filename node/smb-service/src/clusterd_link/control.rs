//! The control connection to `clusterd`. It carries the replicated state to `clusterd`, and brings back
//! status reports and proposals.

use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, ensure};
use futures::stream::FuturesUnordered;
use futures::{SinkExt, StreamExt};
use prost::Message;
use prost::bytes::Bytes;
use proto::pb::clusterd::v1 as pb;
use proto::pb::clusterd::v1::from_sidecar::Message as FromSidecar;
use proto::pb::clusterd::v1::to_sidecar::Message as ToSidecar;
use rustix::process::{Pid, Signal, kill_process};
use statedb::{DatabaseChange, State, Transaction};
use steering::public_addresses::PublicAddressConfig;
use tokio::net::UnixStream;
use tokio::sync::{mpsc, oneshot};
use tokio::time::{MissedTickBehavior, interval, sleep, timeout};
use tokio_util::codec::Framed;
use tracing::error;

use super::{
    BEHIND_GRACE, Clusterd, Condition, INTERVAL, MirrorRequest, SILENT_GRACE, proposals, why_kept_out,
};

/// A status report from `clusterd` counts as late if none has arrived for this long. Normally, `clusterd`
/// reports ten times a second. If its reports are late for more than a third of the time, this node's status
/// shows `clusterd` as slow.
const LATE_AFTER: Duration = Duration::from_millis(300);

/// The state that `clusterd` is known to have already. Each update contains only the differences from this
/// state.
#[derive(Default)]
struct Sent {
    /// The first status that `clusterd` reported on this connection, with two exceptions: `sequences`
    /// advances with each update that we send, and the key ids come from the latest status.
    status: pb::Status,
    revision: Option<u64>,
    overview: Option<pb::Overview>,
    public_addresses: Arc<[PublicAddressConfig]>,
    addresses: BTreeMap<u64, String>,
}

impl Clusterd {
    /// Keeps a connection to `clusterd` open, and kills a `clusterd` that hangs. Never returns.
    pub(super) async fn stay_connected(&self) {
        let mut requests = self.mirror_receiver.lock().await;
        loop {
            match UnixStream::connect(self.paths.control_socket()).await {
                Ok(stream) => {
                    let pid = stream.peer_cred().ok().and_then(|process| Pid::from_raw(process.pid()?));
                    if let Err(error) = self.serve(stream, &mut requests).await {
                        error!("killing clusterd, so that it is started again: {error:#}");
                        if let Some(pid) = pid {
                            _ = kill_process(pid, Signal::KILL);
                        }
                    }
                }
                Err(error) if [ErrorKind::NotFound, ErrorKind::ConnectionRefused].contains(&error.kind()) => {
                }
                // Other errors do not prove that `clusterd` is dead. This sidecar may have run out of file
                // descriptors, for example.
                Err(_) => {
                    sleep(INTERVAL).await;
                    continue;
                }
            }
            self.condition.send_replace(Condition::Dead);
            // Dropping the queued requests tells their callers that they have failed.
            while requests.try_recv().is_ok() {}
            sleep(INTERVAL).await;
        }
    }

    /// Serves one connection until `clusterd` exits. Fails if `clusterd` hangs or sends an invalid message.
    async fn serve(
        &self,
        stream: UnixStream,
        requests: &mut mpsc::UnboundedReceiver<MirrorRequest>,
    ) -> anyhow::Result<()> {
        let mut frames = Framed::new(stream, clusterd::codec());
        let mut ticks = interval(INTERVAL);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut proposals = FuturesUnordered::new();
        let mut mirroring = BTreeMap::<_, oneshot::Sender<()>>::new();
        let mut sent = None;
        let mut silent = Duration::ZERO;
        let mut revision = 0;
        loop {
            let silent_max = self.replica.timeouts().now().node_down_after() + SILENT_GRACE;
            let mut message = None;
            tokio::select! {
                frame = frames.next() => {
                    let Some(Ok(frame)) = frame else { return Ok(()) };
                    silent = Duration::ZERO;
                    match pb::ToSidecar::decode(frame)?.message.context("it is too new for this sidecar")? {
                        ToSidecar::Status(status) => {
                            message = self.note_status(status, &mut sent).map(FromSidecar::Overview);
                        }
                        ToSidecar::Proposal(pb::Proposal { id, change }) => {
                            proposals.push(self.decide(id, change.unwrap_or_default().try_into()?));
                        }
                        ToSidecar::Mirrored(id) => drop(mirroring.remove(&id).map(|done| done.send(()))),
                    }
                }
                Some(decision) = proposals.next() => message = Some(FromSidecar::Decision(decision)),
                Some(MirrorRequest { record, done }) = requests.recv() => {
                    mirroring.insert(record.id, done);
                    message = Some(FromSidecar::Mirror(record));
                }
                () = self.replica.until(|state| state.databases().cluster().revision != revision) => {}
                // Count ticks instead of reading the clock, so that `clusterd` is not blamed when this
                // sidecar itself was paused.
                _ = ticks.tick() => {
                    silent += INTERVAL;
                    self.late_ticks.send_modify(|late| *late = *late << 1 | u64::from(silent > LATE_AFTER));
                }
            }
            ensure!(silent < silent_max, "it has been silent for {silent:?}");
            let addresses = self.replica.members().entries().map(|peer| (peer.id, peer.address)).collect();
            let update = self.replica.read(|state| {
                revision = state.databases().cluster().revision;
                self.update(state, addresses, sent.as_mut()?)
            });
            let send = async {
                for message in update.map(FromSidecar::Update).into_iter().chain(message) {
                    let encoded = pb::FromSidecar { message: Some(message) }.encode_to_vec();
                    frames.feed(Bytes::from(encoded)).await?;
                }
                SinkExt::<Bytes>::flush(&mut frames).await
            };
            if timeout(silent_max + BEHIND_GRACE, send).await.context("it does not read")?.is_err() {
                return Ok(());
            }
        }
    }

    /// Records a status report from `clusterd`. Returns the overview of the cluster's nodes that the caller
    /// should send back. Returns `None` if `clusterd` needs no overview, or if the overview is unchanged
    /// since it was last sent.
    fn note_status(&self, status: pb::Status, sent: &mut Option<Sent>) -> Option<pb::Overview> {
        let sent = sent.get_or_insert_with(|| Sent { status: status.clone(), ..Sent::default() });
        sent.status.key_id.clone_from(&status.key_id);
        sent.status.key_ids.clone_from(&status.key_ids);
        let overview = status.resources.as_ref().map(|_| self.overview());
        self.condition.send_replace(Condition::Running(Box::new(status)));
        if sent.overview == overview {
            return None;
        }
        sent.overview.clone_from(&overview);
        overview
    }

    /// Builds the next update. Returns `None` if nothing has changed, or if this `clusterd` may not join.
    fn update(&self, state: &State, addresses: BTreeMap<u64, String>, sent: &mut Sent) -> Option<pb::Update> {
        let databases = state.databases();
        let cluster = databases.cluster();
        let public = self.public_addresses.get();
        if sent.revision == Some(cluster.revision)
            && sent.addresses == addresses
            && sent.public_addresses == public
        {
            return None;
        }
        let is_new = sent.status.view == 0 && sent.revision.is_none();
        if is_new && (why_kept_out(state, &sent.status).is_some() || self.is_drained(state)) {
            return None;
        }
        sent.revision = Some(cluster.revision);
        sent.addresses.clone_from(&addresses);
        // If a dead node's opens may be missing from Samba's records, warn `smbd` through the shared page. Do
        // this before sending the new membership, because `smbd` can access those records as soon as
        // `clusterd` has the update.
        self.show_deaths(state);
        let public_addresses = public.iter().map(|entry| entry.address.to_string()).collect();
        sent.public_addresses = public;
        let mut update =
            pb::Update { cluster: Some(cluster.into()), addresses, public_addresses, ..Default::default() };
        if cluster.origin.is_some() {
            for (name, newest) in databases.newest().iter() {
                let known = sent.status.sequences.insert(name.to_string(), newest.sequence).unwrap_or(0);
                if known.checked_add(1) == Some(newest.sequence) && !newest.rows.is_empty() {
                    update.transactions.push(newest.into());
                } else if known != newest.sequence {
                    // `clusterd` cannot catch up from the newest transaction alone, and the state keeps no
                    // older ones, so send the whole database.
                    let snapshot = Transaction { rows: databases.rows_of(name), ..newest.clone() };
                    update.snapshots.push(snapshot.into());
                }
            }
        }
        Some(update)
    }

    async fn decide(&self, id: u64, change: DatabaseChange) -> pb::Decision {
        pb::Decision { id, refusal: proposals::decide(&self.replica, change).await.err() }
    }
}
