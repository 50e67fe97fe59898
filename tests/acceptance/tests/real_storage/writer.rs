//! A client that keeps writing through one durable handle, whatever happens to its servers.

use std::{
    sync::atomic::{AtomicBool, AtomicU32, Ordering::Relaxed},
    thread::{self, JoinHandle},
};

use runner::wait;
use tokio::time::{MissedTickBehavior, interval};

use super::*;
use crate::booted::SHARE;

/// Leaves processor time for emulated servers.
const PAUSE: Duration = Duration::from_millis(500);

#[derive(Default)]
struct Progress {
    acknowledged: AtomicU32,
    must_stop: AtomicBool,
}

/// It has a thread of its own, because the test blocks while it injects a fault.
pub(super) struct Writer {
    progress: Arc<Progress>,
    thread: JoinHandle<u32>,
}

impl Writer {
    /// Returns after the first write.
    pub(super) fn start(credentials: Credentials, address: &'static str, name: &'static str) -> Self {
        let progress = Arc::<Progress>::default();
        let shared = Arc::clone(&progress);
        let thread = thread::spawn(move || {
            let client = Client { request_timeout: wait::LIMIT, ..Client::new(credentials) };
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
            runtime.block_on(write(&client, address, name, &shared))
        });
        let this = Self { progress, thread };
        this.until_next_write();
        this
    }

    pub(super) fn until_next_write(&self) {
        let before = self.progress.acknowledged.load(Relaxed);
        wait::blocking_until!(
            self.progress.acknowledged.load(Relaxed) > before || self.thread.is_finished(),
            "a write of the busy client"
        );
        assert!(!self.thread.is_finished(), "the busy client has failed");
    }

    /// Returns how often it has reclaimed its handle.
    pub(super) fn stop(self) -> u32 {
        self.progress.must_stop.store(true, Relaxed);
        self.thread.join().unwrap()
    }
}

async fn write(client: &Client, address: &str, name: &str, progress: &Progress) -> u32 {
    let (mut last, mut previous, mut reclaims) = (None::<Opened>, 0, 0);
    let mut pace = interval(PAUSE);
    pace.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        let attempt = async {
            let session = client.reconnect(format!("{address}:445").parse().unwrap(), previous).await?;
            previous = session.id();
            let share = session.tree_connect(&format!(r"\\{address}\{SHARE}")).await?;
            let first = CreateRequest::durable_v2_with_lease(name);
            let open = share.create(last.as_ref().map_or(first, Opened::reconnect_request)).await?;
            if let Some(before) = last.replace(open.clone()) {
                assert_eq!(open.difference_from(&before), None);
                let count = progress.acknowledged.load(Relaxed);
                let written = Vec::from_iter((0..count).flat_map(u32::to_le_bytes));
                assert_eq!(open.read(0, 4 * count).await?, written, "an acknowledged write is lost");
                reclaims += 1;
            }
            while !progress.must_stop.load(Relaxed) {
                let next = progress.acknowledged.load(Relaxed);
                open.write(4 * u64::from(next), &next.to_le_bytes()).await?;
                progress.acknowledged.store(next + 1, Relaxed);
                pace.tick().await;
            }
            open.close().await
        };
        match attempt.await {
            Ok(()) => return reclaims,
            Err(error @ SmbError::Refused { .. }) => panic!("{name}: {error}"),
            Err(_) => _ = pace.tick().await,
        }
    }
}
