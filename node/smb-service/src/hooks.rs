//! Hooks are programs that the administrator provides. They run when something happens to a node, for example
//! to move its storage. `docs/operating/hooks.md` describes them for administrators.
//!
//! All programs in the directory `[node] hooks_dir` run for each event, one after the other, ordered by name.
//! The arguments are the event and its subject. The first failure ends the run. Steps that depend on an event
//! wait for its hooks. The results of the hooks are published as cluster events.

use std::fs;
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::process::Output;
use std::sync::Arc;
use std::time::Duration;

use cluster::replica::Replica;
use health::probe::{CheckResult, Probe};
use health::{Check, Found, Impact, Observations, Scope, Topic};
use proto::pb::ops::v1::Finding;
use rustix::process::geteuid;
use statedb::{Command, EventKind, HookReport, Incarnation, NodeId, ShareName};
use support::os;
use support::program::{self, end_of};
use tokio::process;
use tokio::sync::{Mutex, MutexGuard, Notify};
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::CancellationToken;
use tracing::{info, warn};

/// The total time allowed for an event's hooks, unless disconnected clients are waiting for them.
const HOOK_TIMEOUT: Duration = Duration::from_secs(60);

/// The total time allowed for an event's hooks while disconnected clients are waiting for them. Most clients
/// have 60 s to reclaim their opens. Three things must fit into those 60 s: the exit of the clients' old
/// `smbd` processes (about 1 s), one run of the [`HookEvent::Released`] hooks, and two runs of the
/// [`HookEvent::TakeOver`] hooks.
const FAILOVER_HOOK_TIMEOUT: Duration = Duration::from_secs(12);

/// The total time allowed for the `sync` hooks. The first copy of a large share takes days.
const SYNC_TIMEOUT: Duration = Duration::from_secs(7 * 24 * 60 * 60);

/// The line that a `sync` hook prints when it has made its copy. A hook that ignores the event exits with 0
/// too, and that must not count as a copy.
const SYNCED: &str = "synced";

/// Runs a `sync` hook, and kills it with its children if the sidecar dies. It would otherwise go on writing
/// to a copy that a later move makes the current one.
const ENDS_WITH_SIDECAR: &str = r#"(while kill -0 $PPID; do sleep 0.1; done; kill -KILL 0) >/dev/null 2>&1 &
    "$0" "$@"; code=$?; kill $!; exit $code"#;

/// The total time allowed for one run of the `monitor` hooks. CTDB uses the same timeout.
const MONITOR_TIMEOUT: Duration = Duration::from_secs(30);

/// How long the `released` hooks wait for a running rehearsal to stop using the storage.
const IN_USE_TIMEOUT: Duration = Duration::from_secs(3);

/// The pause before a failed hook is retried if no client is waiting. It is long because each attempt adds an
/// event to the cluster's history.
pub(crate) const HOOK_RETRY_INTERVAL: Duration = Duration::from_secs(10);

/// How many times an idempotent command is attempted. Retries are needed because `ctdb disable` hangs if
/// another node dies while it runs.
const ATTEMPTS: u32 = 3;

/// Events are read at most this often, so that a busy node reads them in batches.
const READ_INTERVAL: Duration = Duration::from_millis(100);

/// The mode bits that give write permission to the group and to others.
const OTHERS_MAY_WRITE: u32 = 0o022;

/// The timeout for reporting the results of hooks to the cluster.
const REPORT_TIMEOUT: Duration = Duration::from_secs(2);

/// An event for which the hooks are run.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum HookEvent {
    /// A drain of this node has begun. Its clients are disconnected after the hooks have run.
    Draining,
    /// This node must release the storage, either because a drain has removed its last client or because its
    /// SMB service has ended. In a drain, the shares move to other nodes only after the hooks have run.
    Released,
    /// This node is not drained any more.
    Undrained,
    /// This incarnation of this node's SMB service is about to let the first client into a share. The hooks
    /// must make the share's storage available here.
    TakeOver(ShareName, Incarnation),
    /// A share moves away from this node, and has no clients here any more. The node keeps its other shares.
    Release(ShareName),
    /// The hooks must make this node's copy of a share equal to the current one.
    Sync {
        share: ShareName,
        /// The host of a node that has the current copy.
        host: String,
        /// The share's root on this node.
        directory: PathBuf,
        incarnation: Incarnation,
    },
    /// The SMB service of a node has registered.
    NodeUp(NodeId),
    /// The SMB service of a node was declared down.
    NodeDown(NodeId),
}

impl HookEvent {
    /// The command-line arguments that the hooks get for this event.
    fn arguments(&self) -> Vec<String> {
        match self {
            Self::Draining => vec!["draining".to_owned()],
            Self::Released => vec!["released".to_owned()],
            Self::Undrained => vec!["undrained".to_owned()],
            Self::TakeOver(share, _) => vec!["takeover".to_owned(), share.to_string()],
            Self::Release(share) => vec!["release".to_owned(), share.to_string()],
            Self::Sync { share, host, directory, .. } => {
                vec!["sync".to_owned(), share.to_string(), host.clone(), directory.display().to_string()]
            }
            Self::NodeUp(node) => vec!["node-up".to_owned(), node.to_string()],
            Self::NodeDown(node) => vec!["node-down".to_owned(), node.to_string()],
        }
    }

    fn timeout(&self) -> Duration {
        match self {
            Self::Released | Self::Release(_) | Self::TakeOver(..) => FAILOVER_HOOK_TIMEOUT,
            Self::Sync { .. } => SYNC_TIMEOUT,
            Self::Draining | Self::Undrained | Self::NodeUp(_) | Self::NodeDown(_) => HOOK_TIMEOUT,
        }
    }
}

/// The hooks of this node.
#[derive(Debug)]
pub struct Hooks {
    dir: PathBuf,
    replica: Replica,
    /// The incarnation (run of `smbd`) for which the `takeover` hooks have acquired the storage, or `None` if
    /// the storage is released. The mutex stays locked while `released` or `takeover` hooks run.
    storage: Mutex<Option<Incarnation>>,
    taken_over: Notify,
    in_use: Mutex<()>,
    /// The file in which the value of the `storage` field is saved, so that it survives a restart.
    has_storage: PathBuf,
    /// The file that records the current drain. It exists from [`HookEvent::Draining`] until
    /// [`HookEvent::Undrained`].
    drained: PathBuf,
    observations: Arc<Observations>,
}

/// Describes how a program has failed.
#[derive(Debug, PartialEq, Eq)]
struct Failure {
    reason: String,
    /// The end of the program's output. It is empty if the program did not start or did not finish.
    output: String,
}

impl Hooks {
    /// Uses the hooks in `dir`, which need not exist. State that must survive a restart is kept in
    /// `data_dir`.
    pub fn new(dir: PathBuf, data_dir: &Path, replica: Replica, observations: Arc<Observations>) -> Self {
        let has_storage = data_dir.join("has-storage");
        let storage = Mutex::new(noted(&has_storage).map(Incarnation));
        Self {
            dir,
            replica,
            storage,
            taken_over: Notify::new(),
            in_use: Mutex::default(),
            has_storage,
            drained: data_dir.join("drained"),
            observations,
        }
    }

    /// Returns a guard that delays the `released` hooks, which may unmount the storage. Returns `None` if
    /// these hooks are already running.
    pub(crate) fn use_storage(&self) -> Option<MutexGuard<'_, ()>> {
        self.in_use.try_lock().ok()
    }

    /// Runs the `monitor` hooks periodically. They run too often for their results to be published as events.
    pub async fn monitor(self: Arc<Self>) {
        loop {
            let began_at = Instant::now();
            let dir = self.dir.clone();
            let (programs, others) = os::run_blocking(move || executables(&dir)).await;
            let (result, failure) = self.run_monitors(&programs, began_at + MONITOR_TIMEOUT).await;
            let impact = Some(Impact::new(result, failure.as_ref().map_or("", |found| &found.text)));
            let ignored = others.first().map(|path| {
                Topic::Hook.finding(format!(
                    "{} never runs: name a hook only with letters, digits, - and _, or remove it",
                    path.display()
                ))
            });
            let findings = failure.into_iter().chain(ignored).collect();
            self.observations.record(
                Check::Monitor,
                began_at.into(),
                Found { findings, impact, ..Found::default() },
            );
            self.observations.pause(&Probe::Monitor).await;
        }
    }

    /// Runs the `monitor` hooks once, and stops at the first failure.
    async fn run_monitors(&self, programs: &[PathBuf], deadline: Instant) -> (CheckResult, Option<Finding>) {
        for program in programs {
            if let Err((result, why)) = run_monitor(program, deadline, self.replica.id()).await {
                let name = program.file_name().unwrap_or_default().display();
                let text = format!("the hook `{name} monitor` has failed {why}");
                return (result, Some(Topic::Monitor.finding(text)));
            }
        }
        (CheckResult::Works, None)
    }

    /// Whether any hook is installed.
    pub fn exist(&self) -> bool {
        !programs(&self.dir).is_empty()
    }

    /// Returns the id of the drain whose [`HookEvent::Undrained`] hooks have not run yet, if there is one.
    /// The id of a drain is its [`drained_at`](statedb::Node::drained_at) value.
    pub(crate) fn known_drain(&self) -> Option<u64> {
        noted(&self.drained)
    }

    /// Saves the current drain, so that the [`HookEvent::Undrained`] hooks still run after a restart.
    pub(crate) fn note_drain(&self, known: Option<u64>) {
        note(&self.drained, known);
    }

    /// Returns the incarnation for which the `takeover` hooks have acquired the storage. If `takeover` or
    /// `released` hooks are running, this first waits for them to finish.
    pub async fn storage_user(&self) -> Option<Incarnation> {
        *self.storage.lock().await
    }

    /// Resolves when [`Self::storage_user`] changes to another incarnation. Only one task may wait.
    pub(crate) async fn storage_taken_over(&self) {
        self.taken_over.notified().await;
    }

    /// Runs the [`HookEvent::Released`] hooks for the incarnation `ended`, whose `smbd` has stopped. Does
    /// nothing unless that incarnation still holds the storage. Returns false if a hook fails.
    pub(crate) async fn release_after(&self, ended: Incarnation) -> bool {
        let mut storage = self.storage.lock().await;
        *storage != Some(ended) || self.release(&mut storage).await.is_ok()
    }

    async fn release(&self, storage: &mut Option<Incarnation>) -> Result<(), String> {
        let _unused =
            timeout(if self.exist() { IN_USE_TIMEOUT } else { Duration::ZERO }, self.in_use.lock()).await;
        self.run_all(&HookEvent::Released).await?;
        if storage.take().is_some() {
            note(&self.has_storage, None);
        }
        Ok(())
    }

    /// Runs all hooks for an event. Returns false if a hook fails.
    pub(crate) async fn run(&self, event: &HookEvent) -> bool {
        self.try_run(event).await.is_ok()
    }

    /// Like [`Self::run`], but says which hook has failed, and how.
    pub(crate) async fn try_run(&self, event: &HookEvent) -> Result<(), String> {
        match event {
            HookEvent::Release(_) => {
                let _storage = self.storage.lock().await;
                let _unused = timeout(IN_USE_TIMEOUT, self.in_use.lock()).await;
                self.run_all(event).await
            }
            HookEvent::Released => self.release(&mut *self.storage.lock().await).await,
            HookEvent::TakeOver(_, incarnation) => {
                let _storage = self.hold_storage(*incarnation).await;
                self.run_all(event).await
            }
            HookEvent::Sync { incarnation, .. } => {
                drop(self.hold_storage(*incarnation).await);
                self.run_all(event).await
            }
            _ => self.run_all(event).await,
        }
    }

    /// Records that `incarnation` holds the storage. Call this before hooks that may mount it, because even a
    /// failing hook may take over part of the storage.
    async fn hold_storage(
        &self,
        incarnation: Incarnation,
    ) -> tokio::sync::MutexGuard<'_, Option<Incarnation>> {
        let mut storage = self.storage.lock().await;
        if *storage != Some(incarnation) {
            // If an earlier run of `smbd` still holds the storage, release the storage first, because another
            // node may be serving those shares by now. Ignore a failure of the `released` hooks, because the
            // cause may simply be that this node is using the storage again.
            if storage.is_some() {
                _ = self.release(&mut storage).await;
            }
            *storage = Some(incarnation);
            self.taken_over.notify_one();
            note(&self.has_storage, Some(incarnation.0));
        }
        storage
    }

    async fn run_all(&self, event: &HookEvent) -> Result<(), String> {
        let deadline = Instant::now() + event.timeout();
        let arguments = event.arguments();
        let mut results = Vec::new();
        for program in programs(&self.dir) {
            let result = match check_mode(&program) {
                Ok(()) => run(&program, &arguments, deadline, self.replica.id()).await,
                Err(reason) => Err(Failure { reason, output: String::new() }),
            };
            let has_failed = result.is_err();
            results.push((program, result));
            if has_failed {
                break;
            }
        }
        let has_synced = |output: &String| output.lines().any(|line| line == SYNCED);
        let is_sync = matches!(event, HookEvent::Sync { .. });
        let outcome = match results.last() {
            Some((program, Err(Failure { reason, output }))) => {
                let name = program.file_name().unwrap_or_default().display();
                let said = output.lines().next_back().map(|line| format!(", {line}")).unwrap_or_default();
                Err(format!("the hook `{name} {}` has failed: {reason}{said}", arguments[0]))
            }
            _ if is_sync && !results.iter().any(|(_, result)| result.as_ref().is_ok_and(has_synced)) => {
                Err(format!("no hook in {} has printed \"{SYNCED}\"", self.dir.display()))
            }
            _ => Ok(()),
        };
        // The failure of a synchronisation is part of its job, which the status shows.
        let kind = &arguments[0];
        match results.last().filter(|_| !is_sync) {
            Some((program, Err(Failure { reason: why, .. }))) => {
                let call = format!("{} {}", program.display(), arguments.join(" "));
                let text = format!("the hook `{call}` has failed ({why}): `holdfast events` has its output");
                self.observations.note_incident(Check::Hook, kind, Topic::Hook.finding(text));
            }
            _ => self.observations.retract(Check::Hook, |failure| failure.scope == Scope::Kind(kind.clone())),
        }
        // Reporting needs a quorum, so limit the wait: a partitioned node must still release its storage. If
        // the timeout expires, the results appear only in this node's own log.
        let reports = async {
            for (program, result) in results {
                self.report(&program, &arguments, result).await;
            }
        };
        let _ = timeout(REPORT_TIMEOUT, reports).await;
        outcome
    }

    /// Runs an idempotent program that is not a hook, but applies the same timeout and reports the result in
    /// the same way. Returns false if the program has failed.
    pub(crate) async fn run_like_hook(&self, program: &str, argument: &str) -> bool {
        let program = Path::new(program);
        let arguments = [argument.to_owned()];
        let result = run_with_retries(program, &arguments, HOOK_TIMEOUT / ATTEMPTS, self.replica.id()).await;
        self.report(program, &arguments, result).await
    }

    /// Reports the result of a program, and returns whether it has succeeded.
    async fn report(&self, program: &Path, arguments: &[String], result: Result<String, Failure>) -> bool {
        let (failure, output) = match result {
            Ok(output) => (None, output),
            Err(Failure { reason, output }) => (Some(reason), output),
        };
        let report = HookReport {
            node: self.replica.id(),
            program: program.file_name().unwrap_or_default().to_string_lossy().into(),
            event: arguments.join(" ").into(),
            failure: failure.map(Into::into),
            output: output.into(),
        };
        match &report.failure {
            None => info!(hook = %report, output = %report.output, "a hook has ended"),
            Some(_) => warn!(hook = %report, output = %report.output, "a hook has failed"),
        }
        let has_succeeded = report.failure.is_none();
        self.replica.propose_until_answered(Command::ReportHook(report)).await;
        has_succeeded
    }

    /// Runs the hooks whenever a node's SMB service goes up or down, until `stop` is cancelled. Events are
    /// skipped if they happened before this sidecar caught up with the log. Running a hook for such an old
    /// event could kill a server that has since recovered.
    pub async fn follow_nodes(self: Arc<Self>, stop: CancellationToken) {
        if stop.run_until_cancelled(self.replica.caught_up()).await.is_none() {
            return;
        }
        let mut events = self.replica.events();
        while stop.run_until_cancelled(sleep(READ_INTERVAL)).await.is_some() {
            let read = match stop.run_until_cancelled(events.read()).await {
                Some(Ok(read)) => read,
                Some(Err(missed)) => {
                    events.continue_at(missed.first);
                    continue;
                }
                None => return,
            };
            for dated in read {
                let event = match dated.event.kind {
                    EventKind::NodeUp { owner } => HookEvent::NodeUp(owner.node),
                    EventKind::NodeDown { owner, .. } => HookEvent::NodeDown(owner.node),
                    _ => continue,
                };
                self.run(&event).await;
            }
        }
    }
}

/// Reads the number from a file that [`note`] has written.
fn noted(path: &Path) -> Option<u64> {
    let noted = fs::read_to_string(path).ok()?;
    // A power failure may leave the file empty. Return 0 in that case. Callers treat 0 as the id of a drain
    // or incarnation that ended long ago.
    Some(noted.parse().unwrap_or_default())
}

/// Persists a number for the next run of this sidecar. `None` removes the file.
fn note(path: &Path, number: Option<u64>) {
    let noted = match number {
        Some(number) => fs::write(path, number.to_string()),
        None => fs::remove_file(path),
    };
    if let Err(error) = noted {
        warn!(path = %path.display(), %error, "cannot persist the hook state; after a restart, the `undrained` or `released` hooks may run twice or not at all");
    }
}

/// The hooks in a directory, in the order in which they run.
fn programs(dir: &Path) -> Vec<PathBuf> {
    executables(dir).0
}

/// Lists the executable files in a directory: first the hooks, then the files that are ignored because of
/// their names. As with `run-parts`, a backup such as `drbd.dpkg-old` does not count as a hook.
fn executables(dir: &Path) -> (Vec<PathBuf>, Vec<PathBuf>) {
    let mut paths =
        Vec::from_iter(fs::read_dir(dir).into_iter().flatten().flatten().map(|entry| entry.path()));
    paths.retain(|path| {
        fs::metadata(path).is_ok_and(|file| file.is_file() && file.permissions().mode() & 0o111 != 0)
    });
    paths.sort();
    paths.into_iter().partition(|path| {
        let name = path.file_name().unwrap_or_default().as_encoded_bytes();
        name.iter().all(|byte| byte.is_ascii_alphanumeric() || b"-_".contains(byte))
    })
}

/// Checks that only root or the user of this process may change a hook.
fn check_mode(program: &Path) -> Result<(), String> {
    for path in program.ancestors().take(2) {
        let found = fs::metadata(path).map_err(|error| error.to_string())?;
        let is_own = found.uid() == 0 || found.uid() == geteuid().as_raw();
        if !is_own || found.mode() & OTHERS_MAY_WRITE != 0 {
            return Err(format!("users other than root may change {}", path.display()));
        }
    }
    Ok(())
}

/// Runs a program, and returns the end of its output.
async fn run(
    program: &Path,
    arguments: &[String],
    deadline: Instant,
    node: NodeId,
) -> Result<String, Failure> {
    let mut command = process::Command::new(program);
    let is_sync = arguments.first().is_some_and(|event| event == "sync");
    if is_sync {
        command = process::Command::new("sh");
        command.args(["-c", ENDS_WITH_SIDECAR]).arg(program);
    }
    command.args(arguments).env("HOLDFAST_NODE", node.to_string());
    let ended = program::run(&mut command, "", deadline.duration_since(Instant::now())).await;
    let Output { status, stdout, stderr } =
        ended.map_err(|error| Failure { reason: error.to_string(), output: String::new() })?;
    // The end of the output is kept. It has to show the error, or else the line of a `sync` hook.
    let output =
        end_of(&if is_sync && status.success() { [stderr, stdout] } else { [stdout, stderr] }.concat());
    if status.success() { Ok(output) } else { Err(Failure { reason: status.to_string(), output }) }
}

/// Runs one `monitor` hook. If the hook cannot be started, the result is `Unspecified`, because such a
/// failure says nothing about the node's health.
async fn run_monitor(program: &Path, deadline: Instant, node: NodeId) -> Result<(), (CheckResult, String)> {
    check_mode(program).map_err(|why| (CheckResult::Unspecified, format!("({why})")))?;
    let mut command = process::Command::new(program);
    command.arg("monitor").env("HOLDFAST_NODE", node.to_string());
    match program::run(&mut command, "", deadline.duration_since(Instant::now())).await {
        Ok(output) if output.status.success() => Ok(()),
        Ok(Output { status, stdout, stderr }) => {
            Err((CheckResult::Fails, format!("({status}): {}", end_of(&[stdout, stderr].concat()))))
        }
        Err(why) if Instant::now() >= deadline => Err((CheckResult::Fails, format!("({why})"))),
        Err(why) => Err((CheckResult::Unspecified, format!("({why})"))),
    }
}

/// Like [`run`], but makes up to [`ATTEMPTS`] attempts. Each attempt gets the full timeout.
async fn run_with_retries(
    program: &Path,
    arguments: &[String],
    timeout: Duration,
    node: NodeId,
) -> Result<String, Failure> {
    for _ in 1..ATTEMPTS {
        if let Ok(output) = run(program, arguments, Instant::now() + timeout, node).await {
            return Ok(output);
        }
    }
    run(program, arguments, Instant::now() + timeout, node).await
}

#[cfg(test)]
mod tests {
    use support::program::OUTPUT_MAX;

    use super::*;

    /// Creates a temporary directory that contains one hook.
    fn hook(script: &str, mode: u32) -> (tempfile::TempDir, PathBuf) {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("50-test");
        crate::write_script(&path, script);
        fs::set_permissions(&path, fs::Permissions::from_mode(mode)).unwrap();
        (dir, path)
    }

    #[tokio::test]
    async fn a_hook_gets_the_event_and_its_output_is_returned() {
        let (_dir, path) = hook("echo \"$* at $HOLDFAST_NODE\"; echo no >&2; test $1 = takeover", 0o755);
        let take_over = HookEvent::TakeOver(ShareName::new("My Data"), Incarnation(1));
        let deadline = Instant::now() + HOOK_TIMEOUT;
        let output = run(&path, &take_over.arguments(), deadline, NodeId(2)).await;
        assert_eq!(output, Ok("takeover my data at 2\nno".to_owned()));
        let node_down = HookEvent::NodeDown(NodeId(3)).arguments();
        let Failure { reason, output } = run(&path, &node_down, deadline, NodeId(2)).await.unwrap_err();
        assert_eq!((reason.as_str(), output.as_str()), ("exit status: 1", "node-down 3 at 2\nno"));
    }

    #[tokio::test]
    async fn a_hook_that_hangs_is_killed_with_all_that_it_has_started() {
        let (_dir, path) = hook("sleep 60 & echo $! >$0.pid; wait", 0o755);
        let deadline = Instant::now() + Duration::from_secs(3);
        let failure = run(&path, &[], deadline, NodeId(1)).await.unwrap_err().reason;
        assert!(failure.contains("not ended"), "{failure}");
        let started = fs::read_to_string(path.with_file_name("50-test.pid")).unwrap();
        let started: u32 = started.trim().parse().unwrap();
        runner::wait::until!(crate::process::processes::is_ending(started), "the end of its child");
    }

    /// The first script imitates `ctdb disable`, which hangs if another node dies while it runs.
    #[tokio::test]
    async fn an_idempotent_program_that_hangs_is_retried_a_few_times() {
        let (_dir, path) = hook("test -e $0.ran || { touch $0.ran; sleep 60; }; echo done", 0o755);
        let timeout = Duration::from_secs(2);
        assert_eq!(run_with_retries(&path, &[], timeout, NodeId(1)).await, Ok("done".to_owned()));

        let (_dir, path) = hook("echo >>$0.runs; wc -l <$0.runs; false", 0o755);
        let runs = run_with_retries(&path, &[], HOOK_TIMEOUT, NodeId(1)).await.unwrap_err().output;
        assert_eq!(runs, ATTEMPTS.to_string());
    }

    #[test]
    fn only_programs_that_nobody_else_can_change_are_run() {
        let (dir, path) = hook("true", 0o775);
        assert!(check_mode(&path).unwrap_err().contains("may change"));
        fs::write(dir.path().join("README"), "no program").unwrap();
        fs::copy(&path, dir.path().join("50-test~")).unwrap();
        fs::copy(&path, dir.path().join("10-first")).unwrap();
        assert_eq!(programs(dir.path()), [dir.path().join("10-first"), path]);
        assert_eq!(programs(Path::new("/nonexistent")), Vec::<PathBuf>::new());
    }

    #[test]
    fn the_end_of_a_long_output_is_kept() {
        let output = [vec![b'a'; OUTPUT_MAX], b" the reason\n".to_vec()].concat();
        let end = end_of(&output);
        assert!(end.ends_with("the reason") && end.len() < OUTPUT_MAX, "{end}");
    }
}
