//! Starts all tasks and threads of the sidecar, and supervises them.
//!
//! If one of its tasks died unnoticed, a sidecar would keep its lease and report itself as ready, so no other
//! node would take over. The daemon therefore waits on `failed`, and exits when any task panics or a
//! long-running task ends. The only unsupervised tasks are those started by `spawn_reader`. The supervisor is
//! process-wide, and covers all threads and runtimes. Outside this module, Clippy forbids `tokio::spawn` in
//! all crates under `node/`.

use std::any::Any;
use std::panic::{self, AssertUnwindSafe};
use std::sync::LazyLock;
use std::{io, thread};

use futures::FutureExt;
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;

/// The error message of the first task that has failed in this process.
static FAILURE: LazyLock<watch::Sender<Option<String>>> = LazyLock::new(watch::Sender::default);

/// Waits until a task fails. Drop this future before shutting down. A shutdown ends the long-running tasks,
/// and this function would report that as a failure.
pub async fn failed() -> anyhow::Error {
    let failure = FAILURE.subscribe().wait_for(Option::is_some).await.ok().and_then(|first| first.clone());
    anyhow::Error::msg(failure.expect("the sender is never dropped"))
}

/// Starts a task that runs until the daemon stops.
pub fn spawn_lasting(name: &'static str, task: impl Future<Output: Send> + Send + 'static) -> JoinHandle<()> {
    spawn(name, task.boxed().map(move |_| fail(name, "ended unexpectedly")))
}

/// Like [`spawn_lasting`], for a task that never returns. It is dropped when `stop` is cancelled, which
/// must not happen before the daemon stops: that end would count as a failure too.
pub fn spawn_until(
    stop: &CancellationToken,
    name: &'static str,
    task: impl Future<Output: Send> + Send + 'static,
) {
    spawn_lasting(name, stop.clone().run_until_cancelled_owned(task.boxed()));
}

/// Starts a task that is allowed to finish, such as the task for a connection, a request or an incarnation.
#[expect(clippy::disallowed_methods, reason = "the task is supervised")]
pub fn spawn<T: Send + 'static>(
    name: &'static str,
    task: impl Future<Output = T> + Send + 'static,
) -> JoinHandle<T> {
    // Box the future, so that tokio's task code is not compiled again for every future type.
    tokio::spawn(supervised(name, task.boxed()))
}

/// Starts an unsupervised task that serves a read-only connection or call from outside the sidecar. If the
/// task panics, the panic is logged, and ends only that connection or call. If the task were supervised, any
/// caller who can trigger a panic could stop the sidecar, and `smbd` would stop too.
#[expect(clippy::disallowed_methods, reason = "nothing else depends on the task")]
pub fn spawn_reader(task: impl Future<Output = ()> + Send + 'static) {
    tokio::spawn(task.boxed());
}

/// Supervises a future that the caller spawns itself, in a `JoinSet` or on another runtime. Only a panic
/// counts as a failure.
pub fn supervised<T>(name: &'static str, task: impl Future<Output = T>) -> impl Future<Output = T> {
    AssertUnwindSafe(task)
        .catch_unwind()
        .map(move |result| result.unwrap_or_else(|panic| panicked(name, panic)))
}

/// Starts a thread that runs until the daemon stops.
///
/// # Errors
///
/// Fails if the thread cannot be started.
pub fn spawn_thread(name: &'static str, run: impl FnOnce() + Send + 'static) -> io::Result<()> {
    let run = move || match panic::catch_unwind(AssertUnwindSafe(run)) {
        Ok(()) => fail(name, "ended unexpectedly"),
        Err(panic) => panicked(name, panic),
    };
    thread::Builder::new().name(name.to_owned()).spawn(run).map(drop)
}

fn panicked(name: &'static str, panic: Box<dyn Any + Send>) -> ! {
    let message =
        panic.downcast_ref::<&str>().copied().or(panic.downcast_ref::<String>().map(String::as_str));
    fail(name, &format!("panicked: {}", message.unwrap_or("no message")));
    panic::resume_unwind(panic)
}

fn fail(name: &str, what: &str) {
    let failure = format!("task {name} {what}; this is a bug in Holdfast");
    FAILURE.send_modify(|first| _ = first.get_or_insert(failure));
}
