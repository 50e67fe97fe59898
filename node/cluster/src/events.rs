//! The newest events of the cluster, kept in memory for the listeners of this node.
//!
//! An event has the same sequence number on every replica (see [`statedb::Event`]). So a listener can
//! continue at another node without missing or repeating an event. If the node drops events before the
//! listener has read them, the listener gets the error [`Missed`].
//!
//! # What must stay true
//!
//! - The retained events are numbered without gaps, from `first` up to but not including `next`.
//! - An event is added only after its log entry is applied, so a listener finds its effects in the state.
//! - A slow listener delays nothing else: events that it does not read in time are dropped.

use std::collections::VecDeque;
use std::sync::Arc;

use parking_lot::Mutex;
use prometheus_client::metrics::counter::ConstCounter;
use prometheus_client::registry::Registry;
use proto::pb::events::v1 as pb;
use statedb::{Event, EventKind, Millis};
use tokio::sync::watch;
use tracing::{error, warn};

/// How many events are kept: enough for one minute at a thousand reclaims a second.
const EVENTS_MAX: usize = 65_536;

/// The maximum total size of the retained events, in bytes. The only large events are those that name a file
/// to delete, whose path can take up to 64 KiB.
const EVENT_BYTES_MAX: usize = 32 * 1024 * 1024;

/// The age at which an event is dropped, so that a burst of events does not occupy memory forever. A listener
/// that lags by more than this misses events, and must read the replicated state again.
const AGE_MAX: Millis = Millis(10 * 60 * 1000);

/// This many of the newest events are kept regardless of their age, so that operators can inspect them.
const EVENTS_MIN: usize = 1024;

/// How many events one read returns at most.
const READ_MAX: usize = 256;

/// The newest events.
#[derive(Debug)]
pub struct EventRing {
    kept: Mutex<Kept>,
    /// The number of the next event. Listeners wait for it to change.
    next: watch::Sender<u64>,
}

#[derive(Debug)]
struct Kept {
    /// The number of the first event in `events`. If `events` is empty, the number of the next event.
    first: u64,
    events: VecDeque<Arc<DatedEvent>>,
    bytes: usize,
    troubles: AnomalyCounts,
}

/// An event together with the wall-clock time at which it happened.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DatedEvent {
    /// The event.
    pub event: Event,
    /// When it happened, in ms since 1970 (UTC).
    pub unix_ms: u64,
}

impl From<&DatedEvent> for pb::Event {
    fn from(dated: &DatedEvent) -> Self {
        Self { unix_ms: dated.unix_ms, ..(&dated.event).into() }
    }
}

/// Counts of events that should never happen, since this process started.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct AnomalyCounts {
    /// The number of [`EventKind::ConflictRefused`] events.
    pub conflicts_refused: u64,
    /// The number of [`EventKind::Contradiction`] events.
    pub contradictions: u64,
}

/// The requested events are not in this node's ring.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("this node does not retain events before {first}")]
pub struct Missed {
    /// The first event that is kept.
    pub first: u64,
}

impl EventRing {
    /// Creates an empty ring. `next` is the sequence number that the replicated state will give its next
    /// event.
    #[must_use]
    pub fn new(next: u64) -> Self {
        let kept =
            Kept { first: next, events: VecDeque::new(), bytes: 0, troubles: AnomalyCounts::default() };
        Self { kept: Mutex::new(kept), next: watch::Sender::new(next) }
    }

    /// Appends events to the ring. Call this only once their effects are visible in the replicated state.
    /// `unix_origin_ms` is the wall-clock time that corresponds to cluster time 0. Pass false for `are_new`
    /// when replaying the log after a restart, so that anomalies are not reported a second time.
    ///
    /// # Panics
    ///
    /// Panics if there is a gap in the sequence numbers of the events. This replica would then number its
    /// events differently from its peers, so it must not report them.
    pub fn push(&self, events: Vec<Event>, unix_origin_ms: u64, are_new: bool) {
        if events.is_empty() {
            return;
        }
        let mut kept = self.kept.lock();
        for event in events {
            assert_eq!(event.sequence, kept.next(), "events follow each other");
            if are_new {
                kept.troubles.note(&event);
            }
            kept.bytes += bytes(&event);
            let unix_ms = unix_origin_ms + event.at.0;
            kept.events.push_back(Arc::new(DatedEvent { event, unix_ms }));
        }
        kept.drop_oldest();
        self.next.send_replace(kept.next());
    }

    /// Empties the ring, and continues with event number `next`. This is needed after a snapshot has replaced
    /// the state, because this node has not seen the events that led up to the snapshot.
    pub fn restart(&self, next: u64) {
        let mut kept = self.kept.lock();
        kept.first = next;
        kept.bytes = 0;
        kept.events.clear();
        self.next.send_replace(next);
    }

    /// Subscribes to the events, starting with the one whose sequence number is `position`. That event may
    /// not exist on this node yet: the listener may have got `position` from another node that is further
    /// ahead.
    #[must_use]
    pub fn subscribe(self: &Arc<Self>, position: u64) -> Subscription {
        Subscription { ring: Arc::clone(self), next: self.next.subscribe(), position }
    }

    /// The counts of events that should never happen.
    #[must_use]
    pub fn troubles(&self) -> AnomalyCounts {
        self.kept.lock().troubles
    }

    pub(crate) fn register_metrics(&self, registry: &mut Registry) {
        let AnomalyCounts { conflicts_refused, contradictions } = self.troubles();
        let help = "Opens left unprotected because they conflict with an open on another SMB server";
        registry.register("conflicts_refused", help, ConstCounter::new(conflicts_refused));
        registry.register(
            "contradictions",
            "Pairs of granted opens that conflict",
            ConstCounter::new(contradictions),
        );
    }

    /// Returns the retained events for which `is_wanted` returns true, in order. The search holds the ring's
    /// lock, so it blocks the thread that applies log entries, but for less than a millisecond.
    pub fn find(&self, is_wanted: impl Fn(&Event) -> bool) -> Vec<Arc<DatedEvent>> {
        self.kept.lock().events.iter().filter(|dated| is_wanted(&dated.event)).cloned().collect()
    }

    fn read(&self, position: u64) -> Result<Vec<Arc<DatedEvent>>, Missed> {
        let kept = self.kept.lock();
        let first = kept.first;
        let skip = position.checked_sub(first).ok_or(Missed { first })?;
        let skip = usize::try_from(skip).unwrap_or(usize::MAX);
        Ok(kept.events.iter().skip(skip).take(READ_MAX).cloned().collect())
    }
}

impl Kept {
    fn next(&self) -> u64 {
        self.first + self.events.len() as u64
    }

    fn is_oldest_outdated(&self) -> bool {
        let (Some(oldest), Some(newest)) = (self.events.front(), self.events.back()) else { return false };
        self.events.len() > EVENTS_MIN && newest.event.at.since(oldest.event.at) > AGE_MAX
    }

    fn drop_oldest(&mut self) {
        while self.events.len() > EVENTS_MAX || self.bytes > EVENT_BYTES_MAX || self.is_oldest_outdated() {
            let Some(dropped) = self.events.pop_front() else { return };
            self.first += 1;
            self.bytes -= bytes(&dropped.event);
        }
    }
}

impl AnomalyCounts {
    /// Counts an event that should never happen, and logs it.
    fn note(&mut self, event: &Event) {
        match event.kind {
            EventKind::ConflictRefused { .. } => {
                self.conflicts_refused += 1;
                warn!(
                    %event,
                    "an open was refused because it conflicts with an open of another SMB server: are the files of this share also reached through another share?"
                );
            }
            EventKind::Contradiction { .. } => {
                self.contradictions += 1;
                error!(
                    %event,
                    "an SMB server has granted an open that conflicts with another open of the file; with CTDB, check for split brain. Between separate servers, an open whose client is disconnected is closed"
                );
            }
            _ => {}
        }
    }
}

fn bytes(event: &Event) -> usize {
    let names = match &event.kind {
        EventKind::DeleteFile { share, path, .. } => share.as_str().len() + path.len(),
        _ => 0,
    };
    // Count the full length of the share name and the path. This can overestimate the memory use, because the
    // strings are reference-counted and an open may still hold them too.
    let of_subject =
        event.subject.as_ref().map_or(0, |subject| subject.share.as_str().len() + subject.path.len());
    size_of::<DatedEvent>() + names + of_subject
}

/// A listener's subscription to the event ring, which tracks how far the listener has read.
#[derive(Debug)]
pub struct Subscription {
    ring: Arc<EventRing>,
    next: watch::Receiver<u64>,
    /// The number of the next event to read.
    position: u64,
}

impl Subscription {
    /// Moves the listener to the event with number `position`. After [`Missed`], pass the number of the
    /// oldest retained event.
    pub fn continue_at(&mut self, position: u64) {
        self.position = position;
    }

    /// Waits for events and returns at least one, in order. Cancel safe: no event is lost if the future is
    /// dropped.
    ///
    /// # Errors
    ///
    /// Fails if the ring has dropped events before this listener could read them. The listener's position
    /// then stays unchanged.
    pub async fn read(&mut self) -> Result<Vec<Arc<DatedEvent>>, Missed> {
        let position = self.position;
        // This cannot fail: the sender lives in `self.ring`.
        let _ = self.next.wait_for(|next| *next > position).await;
        let events = self.ring.read(position)?;
        self.position += events.len() as u64;
        Ok(events)
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use statedb::{CloseReason, DurableFileId, FileKey, ShareName, Timestamp};
    use tokio::time::timeout;

    use super::*;

    fn event(sequence: u64) -> Event {
        let kind = EventKind::OpenClosed { open: DurableFileId(sequence), reason: CloseReason::Expired };
        Event { sequence, to: None, kind, at: Timestamp(sequence), subject: None }
    }

    fn events(numbers: std::ops::Range<u64>) -> Vec<Event> {
        numbers.map(event).collect()
    }

    fn ring(next: u64) -> Arc<EventRing> {
        Arc::new(EventRing::new(next))
    }

    async fn read(subscription: &mut Subscription) -> Result<Vec<u64>, Missed> {
        let read = timeout(runner::wait::LIMIT, subscription.read()).await.expect("it does not hang");
        read.map(|events| events.iter().map(|dated| dated.event.sequence).collect())
    }

    #[tokio::test]
    async fn a_listener_reads_each_event_from_its_position_once() {
        let ring = ring(100);
        ring.push(events(100..103), 0, true);
        let mut subscription = ring.subscribe(101);
        assert_eq!(read(&mut subscription).await, Ok(vec![101, 102]));
        ring.push(events(103..104), 0, true);
        assert_eq!(read(&mut subscription).await, Ok(vec![103]));
        assert_eq!(subscription.position, 104);
    }

    #[tokio::test]
    async fn a_listener_is_woken_only_by_events_that_it_can_read() {
        let ring = ring(0);
        let mut subscription = ring.subscribe(2);
        let reading = tokio::spawn(async move { read(&mut subscription).await });
        // Events before the subscription's position do not wake the reader.
        ring.push(events(0..2), 0, true);
        tokio::task::yield_now().await;
        assert!(!reading.is_finished());
        ring.push(events(2..4), 0, true);
        assert_eq!(reading.await.expect("it does not panic"), Ok(vec![2, 3]));
    }

    #[tokio::test]
    async fn of_an_old_burst_only_the_newest_events_are_kept() {
        let ring = ring(0);
        ring.push(events(0..5000), 0, true);
        ring.push(vec![Event { at: Timestamp(5000 + AGE_MAX.0), ..event(5000) }], 0, true);
        assert_eq!(read(&mut ring.subscribe(0)).await, Err(Missed { first: 5001 - EVENTS_MIN as u64 }));
    }

    #[tokio::test]
    async fn a_cancelled_wait_loses_no_event() {
        let ring = ring(0);
        let mut subscription = ring.subscribe(0);
        assert!(timeout(Duration::from_millis(1), subscription.read()).await.is_err());
        ring.push(events(0..1), 0, true);
        assert_eq!(read(&mut subscription).await, Ok(vec![0]));
    }

    #[tokio::test]
    async fn the_oldest_events_are_dropped_and_a_late_listener_gets_an_error() {
        let ring = ring(0);
        let all = EVENTS_MAX as u64 + 10;
        ring.push(events(0..all), 0, true);
        let mut late = ring.subscribe(9);
        assert_eq!(read(&mut late).await, Err(Missed { first: 10 }));
        assert_eq!(late.position, 9, "its position does not change");
        late.continue_at(10);
        let mut seen = Vec::new();
        while seen.len() < EVENTS_MAX {
            let more = read(&mut late).await.expect("these are kept");
            assert!(more.len() <= READ_MAX);
            seen.extend(more);
        }
        assert!(seen.into_iter().eq(10..all));
    }

    #[tokio::test]
    async fn long_events_are_bounded_in_bytes() {
        let ring = ring(0);
        let path: Arc<str> = "p".repeat(64 * 1024).into();
        let share = ShareName::new("data");
        let delete = |sequence| {
            let file = FileKey { device: 1, inode: sequence, extid: 0 };
            let kind = EventKind::DeleteFile { file, share: share.clone(), path: Arc::clone(&path) };
            Event { sequence, to: None, kind, at: Timestamp(0), subject: None }
        };
        let all = 2 * (EVENT_BYTES_MAX / path.len()) as u64;
        ring.push((0..all).map(delete).collect(), 0, true);
        let kept = ring.kept.lock();
        assert!(kept.bytes <= EVENT_BYTES_MAX && kept.first > 0);
        assert_eq!(
            (kept.next(), kept.bytes),
            (all, kept.events.iter().map(|dated| bytes(&dated.event)).sum())
        );
    }

    #[tokio::test]
    async fn after_a_snapshot_only_listeners_behind_it_get_an_error() {
        let ring = ring(0);
        ring.push(events(0..5), 0, true);
        let mut behind = ring.subscribe(3);
        let mut ahead = ring.subscribe(20);
        let waiting = tokio::spawn({
            let mut subscription = ring.subscribe(5);
            async move { read(&mut subscription).await }
        });
        tokio::task::yield_now().await;
        ring.restart(20);
        assert_eq!(read(&mut behind).await, Err(Missed { first: 20 }));
        assert_eq!(waiting.await.expect("it does not panic"), Err(Missed { first: 20 }), "it is woken");
        ring.push(events(20..21), 0, true);
        assert_eq!(read(&mut ahead).await, Ok(vec![20]), "it has read the earlier events at another node");
    }

    #[test]
    fn conflicts_and_contradictions_are_counted() {
        let ring = ring(0);
        let open = DurableFileId(1);
        let with = DurableFileId(2);
        let kinds = [
            EventKind::ConflictRefused { open, with, holder: None },
            EventKind::Contradiction { open, with },
            event(1).kind,
            EventKind::Contradiction { open, with },
        ];
        let event = |(sequence, kind)| Event { sequence, to: None, kind, at: Timestamp(0), subject: None };
        ring.push((0..).zip(kinds).map(event).collect(), 0, true);
        assert_eq!(ring.troubles(), AnomalyCounts { conflicts_refused: 1, contradictions: 2 });
    }
}
