//! Runs tests that declare what they need. A test that cannot run is reported as ignored, with the reason.
//!
//! To use this crate, a test program sets `harness = false`, imports the crate with `#[macro_use] extern
//! crate runner`, and calls [`main`]. The import replaces the built-in `#[test]` attribute in all modules of
//! the program:
//!
//! ```text
//! #[test(Samba, Ext4, Long)]
//! async fn a_handle_survives_a_power_cut() { … }
//! ```
//!
//! [`Need`] lists the possible arguments of `#[test]`. The arguments also determine the label that precedes
//! the test's name, such as `[ci]` or `[long, alone]`. A plain `cargo test` runs only the unlabelled tests;
//! the others need `--ignored` or `--include-ignored`. cargo-nextest selects tests by their labels, enforces
//! timeouts and reports durations: see `.config/nextest.toml`.
//!
//! Each test runs in its own process, so that all its output can be captured and it can change its
//! namespaces.

pub mod built;
mod need;
mod report;
pub mod seeds;
pub mod wait;

use std::{
    env, fs,
    process::{self, Command, ExitCode, Stdio},
    sync::{Mutex, OnceLock, RwLock},
};

#[doc(hidden)]
pub use inventory::submit;
use libtest_mimic::{Arguments, Completion, Failed, Trial};
use need::{Decision, Selection};
pub use need::{Need, root_versions};
use nix::sched::{CloneFlags, unshare};
use report::LeftOut;
pub use runner_macros::test;

/// The environment variable that tells a child process which test to run.
const TEST_VARIABLE: &str = "HOLDFAST_TEST";

/// The exit code of a child process that has called [`ignore`]. Automake uses the same code for skipped
/// tests.
const IGNORED: i32 = 77;

/// The needs that the running test has declared. This is set only in a child process.
static DECLARED: OnceLock<Vec<Need>> = OnceLock::new();

/// Gives a test that is marked [`Need::Alone`] the machine to itself. Such a test holds the write lock, and
/// all other tests hold a read lock.
static MACHINE: RwLock<()> = RwLock::new(());

static LEFT_OUT: Mutex<Vec<LeftOut>> = Mutex::new(Vec::new());

/// A test function and its needs, as registered by the `#[test]` attribute.
#[doc(hidden)]
pub struct Test {
    pub path: &'static str,
    pub needs: &'static [Need],
    pub run: fn(),
}

inventory::collect!(Test);

/// One run of a test. A test that runs with several versions of Samba has a separate case for each version.
struct Case {
    name: String,
    needs: Vec<Need>,
    run: fn(),
}

impl Test {
    fn cases(&self) -> Vec<Case> {
        let (_program, name) = self.path.split_once("::").expect("a path begins with its crate");
        let case = |name, samba| {
            let for_version = |need: &Need| match need {
                Need::EverySamba | Need::OtherSambas => samba,
                other => *other,
            };
            Case { name, needs: self.needs.iter().map(for_version).collect(), run: self.run }
        };
        let mut cases = Vec::new();
        if !self.needs.contains(&Need::OtherSambas) {
            cases.push(case(name.to_owned(), Need::Samba));
        }
        if self.needs.contains(&Need::OtherSambas) || self.needs.contains(&Need::EverySamba) {
            let other = |version| case(format!("{name}::{version}"), Need::SambaVersion(version));
            cases.extend(root_versions().map(other));
        }
        cases
    }
}

/// Runs the tests of this program, and prints a summary of those that were skipped. Accepts the same
/// command-line arguments as libtest.
pub fn main() -> ExitCode {
    let mut cases: Vec<_> = inventory::iter::<Test>().flat_map(Test::cases).collect();
    if let Ok(name) = env::var(TEST_VARIABLE) {
        let case = cases.into_iter().find(|case| case.name == name).expect("the test exists");
        if !need::label(&case.needs).is_empty() {
            enter_own_network();
        }
        DECLARED.get_or_init(|| case.needs);
        (case.run)();
        return ExitCode::SUCCESS;
    }

    let mut arguments = Arguments::from_args();
    let selection = Selection {
        labelled: arguments.ignored || arguments.include_ignored || arguments.list || is_under_nextest(),
        by_name: arguments.filter.is_some(),
    };
    if !arguments.list && std::mem::take(&mut arguments.ignored) {
        cases.retain(|case| !need::label(&case.needs).is_empty());
    }
    // Run the tests that need the whole machine last. All other threads are idle during such a test, so these
    // tests should not be mixed with the rest.
    cases.sort_by_key(|case| (case.needs.contains(&Need::Alone), case.name.clone()));
    let capture = !arguments.nocapture;
    let trial = |case: Case| {
        // cargo-nextest learns which tests are ignored only from the output of `--list`, so we have to make
        // that decision while listing.
        let is_ignored = arguments.list && matches!(case.decide(selection), Decision::Ignore(_));
        let label = need::label(&case.needs);
        Trial::ignorable_test(case.name.clone(), move || case.try_run(selection, capture))
            .with_kind(label)
            .with_ignored_flag(is_ignored)
    };
    let conclusion = libtest_mimic::run(&arguments, cases.into_iter().map(trial).collect());
    if !arguments.list && !is_under_nextest() {
        report::print(&LEFT_OUT.lock().expect("no holder panics"));
    }
    conclusion.exit_code()
}

/// Moves this process into a network with only a loopback interface, if it has the privilege.
///
/// A sidecar reads the kernel's TCP table whenever a connection begins or ends in its network. In a common
/// network, each test would keep the sidecars of all other tests busy.
fn enter_own_network() {
    let set_up_loopback = || Command::new("ip").args(["link", "set", "lo", "up"]).status();
    if Command::new("ip").arg("-V").output().is_ok() && unshare(CloneFlags::CLONE_NEWNET).is_ok() {
        // From Linux 6.1 on, this gives the next network a small table of its own.
        let _ = fs::write("/proc/sys/net/ipv4/tcp_child_ehash_entries", "4096");
        unshare(CloneFlags::CLONE_NEWNET).expect("it has just worked");
        assert!(set_up_loopback().is_ok_and(|status| status.success()), "the loopback interface stays down");
    }
}

fn is_under_nextest() -> bool {
    env::var_os("NEXTEST").is_some()
}

impl Case {
    fn decide(&self, selection: Selection) -> Decision {
        need::decide(&self.needs, selection, &need::ThisMachine)
    }

    fn try_run(&self, selection: Selection, capture: bool) -> Result<Completion, Failed> {
        let left_out = match self.decide(selection) {
            Decision::Fail(reason) => return Err(reason.into()),
            Decision::Ignore(left_out) => left_out,
            Decision::Run => match self.run_child(capture)? {
                Some(reason) => LeftOut { reason, packages: Vec::new() },
                None => return Ok(Completion::Completed),
            },
        };
        // Once cargo-nextest has started a test, it cannot report the test as ignored, and would report it as
        // passed. Fail the test instead.
        if is_under_nextest() {
            return Err(format!("the test cannot run: {}", left_out.reason).into());
        }
        let completion = Completion::ignored_with(&left_out.reason);
        LEFT_OUT.lock().expect("no holder panics").push(left_out);
        Ok(completion)
    }

    /// Runs the test in a child process. If the test calls [`ignore`], returns the reason that it gave.
    fn run_child(&self, capture: bool) -> Result<Option<String>, Failed> {
        let is_alone = self.needs.contains(&Need::Alone);
        let _locks = (is_alone.then(|| MACHINE.write()), (!is_alone).then(|| MACHINE.read()));
        // Capture the output in a file rather than a pipe. If the test left a process behind, that process
        // would keep the pipe open, and reading from the pipe would never end.
        let log = tempfile::NamedTempFile::new()?;
        let mut command = Command::new(env::current_exe()?);
        command.env(TEST_VARIABLE, &self.name).stdin(Stdio::null());
        if capture {
            command.stdout(log.as_file().try_clone()?).stderr(log.as_file().try_clone()?);
        }
        let status = command.status()?;
        let output = String::from_utf8_lossy(&fs::read(log.path())?).into_owned();
        match status.code() {
            Some(0) => Ok(None),
            Some(IGNORED) => Ok(Some(output.lines().last().unwrap_or("see its output").to_owned())),
            _ => Err(format!("{output}\n{status}").into()),
        }
    }
}

/// Ends the running test, and reports it as ignored. Use this for a condition that no [`Need`] expresses.
/// Destructors do not run, so call this while the test owns no servers or files.
pub fn ignore(reason: &str) -> ! {
    eprintln!("{reason}");
    process::exit(IGNORED)
}

/// The version of Samba with which the running test is to run. `None` means the installed one.
///
/// # Panics
/// If the test has not declared that it needs Samba. Without that declaration, the test would fail on a
/// machine that has no Samba.
pub fn samba_version() -> Option<&'static str> {
    let needs = DECLARED.get().expect("a test is running");
    let version = needs.iter().find_map(|need| match need {
        Need::SambaVersion(version) => Some(*version),
        _ => None,
    });
    assert!(version.is_some() || needs.contains(&Need::Samba), "declare this test with #[test(Samba)]");
    version
}

/// Runs an `async` test.
#[doc(hidden)]
pub fn block_on(test: impl Future<Output = ()>) {
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build();
    runtime.expect("a process can start threads").block_on(test);
}
