//! Lets concurrent requests of `smbd` share a commit while the machine is overloaded.
//!
//! A commit takes about the same processor time for one request as for several. This module therefore delays
//! a request briefly, so that others can join it. They would not arrive in time otherwise, because the
//! sidecar preempts the `smbd` processes that send them. On a busy machine the delay costs little, because
//! the processors have other work. Nothing is delayed while the run queue of the machine is short, or while
//! few clients are busy. PostgreSQL has similar rules in `commit_delay` and `commit_siblings`.

use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::sync::LazyLock;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::RwLock;
use tokio::time::{Instant, sleep};

/// How long the first request of a group waits for others. Tokio's timers may take a millisecond longer.
const DELAY: Duration = Duration::from_millis(2);

/// The minimum number of concurrent requests that justifies a delay. With fewer requests, processors would be
/// idle during the delay.
const CONCURRENT_MIN: usize = 5;

/// How long grouping stays enabled after [`CONCURRENT_MIN`] was reached. This bridges the few milliseconds
/// between the end of one group and the arrival of the next requests.
const CONCURRENT_FOR: Duration = Duration::from_millis(50);

/// A machine is overloaded if it has more runnable threads than this for each processor.
const RUNNABLE_MAX: usize = 2;

/// Delays concurrent requests briefly on an overloaded machine, so that they can share one Raft commit.
#[derive(Debug)]
pub(crate) struct GroupCommit {
    is_overloaded: fn() -> bool,
    requests: Mutex<Requests>,
    /// Makes the requests of a group start together. The first request holds the write lock during the delay.
    /// The others wait for read locks, which tokio then grants together and in order.
    group: RwLock<()>,
}

#[derive(Debug)]
struct Requests {
    in_progress: usize,
    concurrent_until: Instant,
}

impl Default for GroupCommit {
    fn default() -> Self {
        Self::new(is_overloaded)
    }
}

impl GroupCommit {
    fn new(is_overloaded: fn() -> bool) -> Self {
        let requests = Mutex::new(Requests { in_progress: 0, concurrent_until: Instant::now() });
        Self { is_overloaded, requests, group: RwLock::default() }
    }

    /// Runs a proposal, at once or together with others. Proposals begin in the order of the calls.
    pub(crate) async fn run<T>(&self, propose: impl AsyncFnOnce() -> T) -> T {
        let (_in_progress, is_concurrent) = self.begin();
        match self.group.try_write() {
            Ok(_first) if is_concurrent && (self.is_overloaded)() => sleep(DELAY).await,
            Ok(_) => {}
            // The previous group's delay has just ended, and its requests still hold read locks. Wait for the
            // write lock, so that this request cannot overtake them.
            Err(_) if self.group.try_read().is_ok() => drop(self.group.write().await),
            Err(_) => drop(self.group.read().await),
        }
        propose().await
    }

    /// Counts a request as in progress. Also returns whether enough requests are concurrent to form a group.
    fn begin(&self) -> (InProgress<'_>, bool) {
        let mut requests = self.requests.lock();
        let now = Instant::now();
        requests.in_progress += 1;
        if requests.in_progress >= CONCURRENT_MIN {
            requests.concurrent_until = now + CONCURRENT_FOR;
        }
        (InProgress(self), now < requests.concurrent_until)
    }
}

/// A guard that counts one request as in progress.
struct InProgress<'a>(&'a GroupCommit);

impl Drop for InProgress<'_> {
    fn drop(&mut self) {
        self.0.requests.lock().in_progress -= 1;
    }
}

/// Whether too many threads are waiting for a processor. Returns false if the run queue cannot be read.
fn is_overloaded() -> bool {
    static RUN_QUEUE: LazyLock<Option<RunQueue>> = LazyLock::new(RunQueue::open);
    RUN_QUEUE.as_ref().is_some_and(|queue| queue.runnable() > Some(RUNNABLE_MAX * queue.processors))
}

/// Reports how many threads on this machine are running or waiting for a processor.
struct RunQueue {
    loadavg: File,
    /// The number of processors in the machine, including any that this process is not allowed to use.
    processors: usize,
}

impl RunQueue {
    fn open() -> Option<Self> {
        let stat = fs::read_to_string("/proc/stat").ok()?;
        // Count the lines `cpu0`, `cpu1` and so on, but not the summary line `cpu`.
        let is_processor = |line: &&str| line.starts_with("cpu") && !line.starts_with("cpu ");
        let processors = stat.lines().filter(is_processor).count();
        Some(Self { loadavg: File::open("/proc/loadavg").ok()?, processors })
    }

    /// The current number of runnable threads: the 5 in `0.52 0.58 0.59 5/863 4711`, see proc_loadavg(5).
    fn runnable(&self) -> Option<usize> {
        let mut line = [0; 128];
        let len = self.loadavg.read_at(&mut line, 0).ok()?;
        let threads = str::from_utf8(&line[..len]).ok()?.split(' ').nth(3)?;
        threads.split_once('/')?.0.parse().ok()
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;
    use std::sync::Arc;

    use futures::future::join_all;
    use futures::poll;

    use super::*;

    /// How long a commit takes in these tests.
    const COMMIT: Duration = Duration::from_millis(5);

    /// Makes one request at each of the given times, and returns when each request was proposed. All times
    /// are in milliseconds from now.
    async fn proposed<const N: usize>(group: &GroupCommit, made_at_ms: [u64; N]) -> Vec<u64> {
        let began = Instant::now();
        let propose = async || {
            let proposed_at = began.elapsed();
            sleep(COMMIT).await;
            u64::try_from(proposed_at.as_millis()).expect("no test is that long")
        };
        join_all(made_at_ms.map(async |made_at_ms| {
            sleep(Duration::from_millis(made_at_ms)).await;
            group.run(propose).await
        }))
        .await
    }

    #[tokio::test(start_paused = true)]
    async fn concurrent_requests_on_an_overloaded_machine_are_proposed_together() {
        let group = GroupCommit::new(|| true);
        assert_eq!(proposed(&group, [0, 0, 1, 1, 2, 3, 5, 6]).await, [0, 0, 1, 1, 4, 4, 7, 7]);
        assert_eq!(proposed(&group, [0]).await, [2], "the other clients are about to send more");
        sleep(CONCURRENT_FOR).await;
        assert_eq!(proposed(&group, [0]).await, [0]);
    }

    #[tokio::test(start_paused = true)]
    async fn nothing_waits_with_an_idle_processor_or_few_clients() {
        assert_eq!(proposed(&GroupCommit::new(|| false), [0; 8]).await, [0; 8]);
        let four_at_a_time = [0, 0, 1, 1, 7, 7, 8, 8];
        assert_eq!(proposed(&GroupCommit::new(|| true), four_at_a_time).await, four_at_a_time);
    }

    /// If requests were reordered, a CREATE could be refused because of an open that its client has already
    /// closed.
    #[tokio::test(start_paused = true)]
    async fn the_requests_of_a_group_keep_their_order() {
        let group = Arc::new(GroupCommit::new(|| true));
        let order = Arc::new(Mutex::new(Vec::new()));
        let requests = (0..12).map(|number| {
            let group = Arc::clone(&group);
            let order = Arc::clone(&order);
            let propose = async move || {
                order.lock().push(number);
                sleep(COMMIT).await;
            };
            tokio::spawn(async move { group.run(propose).await })
        });
        join_all(requests).await;
        assert_eq!(*order.lock(), Vec::from_iter(0..12));
    }

    #[tokio::test(start_paused = true)]
    async fn a_new_request_does_not_overtake_a_group_that_is_released() {
        let group = GroupCommit::new(|| false);
        let first = group.group.try_write().expect("it is free");
        let mut member = pin!(group.run(async || ()));
        let mut new = pin!(group.run(async || ()));
        assert!(poll!(&mut member).is_pending());
        drop(first);
        assert!(poll!(&mut new).is_pending(), "the member has not been proposed yet");
        assert!(poll!(member).is_ready() && poll!(new).is_ready());
    }

    #[test]
    fn the_kernel_counts_at_least_this_thread_and_its_processors() {
        let queue = RunQueue::open().expect("Linux has these files");
        assert!(queue.runnable() >= Some(1));
        assert!(queue.processors >= std::thread::available_parallelism().expect("it is known").get());
    }
}
