//! Runs deterministic simulations. A *case* is a seed or a script. Each case gets its own process. Otherwise
//! earlier cases could affect later ones, because tokio numbers its runtimes with a process-wide counter. The
//! child process is the same test program, and runs only the ignored test `simulation::one_case`.

use std::cell::Cell;
use std::collections::BTreeSet;
use std::process::Command;
use std::sync::{Mutex, PoisonError};
use std::time::SystemTime;
use std::{env, iter, panic, thread};

/// The environment variable that selects other seeds, such as `17` or `1000..2000`.
const SEEDS_VARIABLE: &str = "HOLDFAST_SEEDS";

/// The environment variable with the log filter. Set it to see what the nodes and the simulator do.
const LOG_VARIABLE: &str = "RUST_LOG";

/// The environment variable that tells a child process which case to run.
const CASE_VARIABLE: &str = "HOLDFAST_CASE";

/// The first panic of this process. It is recorded here because tokio catches the panics of tasks.
static PANIC: Mutex<Option<String>> = Mutex::new(None);

/// The message of the first panic in a simulation.
pub fn first_panic() -> Option<String> {
    PANIC.lock().unwrap_or_else(PoisonError::into_inner).clone()
}

thread_local! {
    /// The simulated clocks of this thread, or `None` if the thread is not running a simulation.
    pub static CLOCK: Cell<Option<Clock>> = const { Cell::new(None) };
    /// The state of the generator behind `getrandom`.
    static RANDOM: Cell<u64> = const { Cell::new(0) };
}

/// The current readings of a simulated machine's clocks.
#[derive(Clone, Copy, Debug)]
pub struct Clock {
    /// The monotonic time, in milliseconds since the beginning of the simulation.
    pub now_ms: u64,
    /// How far the wall clock deviates from the correct time, in seconds.
    pub wrong_s: i64,
}

/// Returns the seeds that `HOLDFAST_SEEDS` selects, or `usual` if that variable is not set.
pub fn named_or(usual: impl IntoIterator<Item = u64>) -> Vec<u64> {
    let Ok(named) = env::var(SEEDS_VARIABLE) else {
        return usual.into_iter().collect();
    };
    let parse = |seed: &str| -> u64 {
        seed.parse().unwrap_or_else(|_| panic!("{SEEDS_VARIABLE}: {named:?} is no seed"))
    };
    match named.split_once("..") {
        Some((first, end)) => (parse(first)..parse(end)).collect(),
        None => vec![parse(&named)],
    }
}

/// Runs a case in its own process. Returns the case's summary on success, and all its error output on
/// failure.
pub fn run(case: impl ToString) -> Result<String, String> {
    let program = env::current_exe().expect("it runs");
    let test = ["--exact", "simulation::one_case", "--ignored", "--nocapture"];
    let output = Command::new(program).args(test).env(CASE_VARIABLE, case.to_string()).output();
    let output = output.expect("it can be started again");
    let text = String::from_utf8_lossy(&output.stderr).into_owned();
    let summary = text.lines().find(|line| line.starts_with("case ")).map(str::to_owned);
    let Some(summary) = summary.filter(|_| output.status.success()) else { return Err(text) };
    if env::var_os(LOG_VARIABLE).is_some() {
        eprintln!("{text}");
    }
    Ok(summary)
}

/// Runs these seeds, and panics if one fails.
pub fn assert_all_pass(seeds: Vec<u64>) {
    let seeds = Mutex::new(seeds.into_iter());
    let next = || seeds.lock().unwrap_or_else(PoisonError::into_inner).next();
    let fails = |seed: &u64| {
        let result = run(*seed);
        let (Ok(report) | Err(report)) = &result;
        eprintln!("{report}");
        result.is_err()
    };
    // A run with explicit seeds uses all processors. The default run uses one, and leaves the rest to other
    // tests.
    let is_long = env::var_os(SEEDS_VARIABLE).is_some();
    let threads = thread::available_parallelism().ok().filter(|_| is_long).map_or(1, usize::from);
    let failed: BTreeSet<u64> = thread::scope(|scope| {
        let work = || iter::from_fn(next).filter(fails).collect::<Vec<_>>();
        let threads: Vec<_> = (0..threads).map(|_| scope.spawn(work)).collect();
        threads.into_iter().flat_map(|thread| thread.join().expect("it does not panic")).collect()
    });
    assert!(failed.is_empty(), "these seeds fail, for the reasons above: {failed:?}");
}

/// The case that this process has to run, or `None` if the process was not started by [`run`].
pub fn case() -> Option<String> {
    env::var(CASE_VARIABLE).ok()
}

/// Runs `world` with simulated clocks and random numbers, and prints the summary that `world` returns. If
/// `RUST_LOG` is set, its log filter is appended to the base filter `quiet`.
pub fn simulate(seed: u64, quiet: &str, world: impl FnOnce() -> String + Send) {
    if let Ok(filter) = env::var(LOG_VARIABLE) {
        let log = tracing_subscriber::fmt().with_env_filter(format!("{quiet},{filter}"));
        log.with_writer(std::io::stderr).with_ansi(false).init();
    }
    let report = panic::take_hook();
    panic::set_hook(Box::new(move |panic| {
        // Do not record sled's panics as failures. sled panics on some damaged files, and the node catches
        // the panic and exits with a message.
        if !panic.location().is_some_and(|place| place.file().contains("/sled-")) {
            PANIC.lock().unwrap_or_else(PoisonError::into_inner).get_or_insert_with(|| panic.to_string());
        }
        report(panic);
    }));
    let simulation = || {
        RANDOM.set(seed);
        CLOCK.set(Some(Clock { now_ms: 0, wrong_s: 0 }));
        let now = SystemTime::UNIX_EPOCH.elapsed().map(|since| since.as_secs());
        assert_eq!(
            now.ok(),
            Some(calls::EPOCH_S.cast_unsigned()),
            "add `replace_clocks_and_random_numbers!`"
        );
        world()
    };
    // Use a new thread, because the test's own thread has already drawn real random numbers.
    let summary = thread::scope(|scope| scope.spawn(simulation).join());
    let case = case().unwrap_or_default();
    eprintln!("case {case}: {}", summary.unwrap_or_else(|_| panic!("case {case} fails")));
}

/// Replaces the libc functions through which `std` and all crates get the time and random numbers. The linker
/// prefers these definitions to libc's, so only a program with a simulation may have them.
#[macro_export]
macro_rules! replace_clocks_and_random_numbers {
    () => {
        #[expect(unsafe_code, reason = "they replace functions of libc")]
        mod replaced_functions {
            use $crate::seeds::calls;

            #[unsafe(no_mangle)]
            unsafe extern "C" fn clock_gettime(clock: i32, time: *mut calls::timespec) -> i32 {
                // SAFETY: the caller meets the requirements of libc's function.
                unsafe { calls::clock_gettime(clock, time) }
            }

            #[unsafe(no_mangle)]
            unsafe extern "C" fn getrandom(buffer: *mut std::ffi::c_void, len: usize, flags: u32) -> isize {
                // SAFETY: the caller meets the requirements of libc's function.
                unsafe { calls::getrandom(buffer, len, flags) }
            }
        }
    };
}

/// The bodies of the functions that [`replace_clocks_and_random_numbers`] defines.
#[doc(hidden)]
#[expect(unsafe_code, reason = "they replace functions of libc")]
pub mod calls {
    pub use libc::timespec;
    use libc::{c_int, c_uint, c_void, clockid_t, size_t, ssize_t};

    use super::{CLOCK, RANDOM};

    /// The value of the monotonic clocks at the beginning of each simulation, in seconds. It is so small that
    /// it lies in the past on any real machine. If a thread asks the kernel to wait until a simulated
    /// instant, the wait therefore ends at once.
    const BEGIN_S: i64 = 10;

    /// The time of day at the beginning of each simulation: in the year 2033.
    pub(super) const EPOCH_S: i64 = 2_000_000_000;

    /// # Safety
    ///
    /// As for libc's function.
    pub unsafe fn clock_gettime(clock: clockid_t, time: *mut timespec) -> c_int {
        let is_time_of_day = match clock {
            libc::CLOCK_REALTIME | libc::CLOCK_REALTIME_COARSE => Some(true),
            libc::CLOCK_MONOTONIC
            | libc::CLOCK_MONOTONIC_COARSE
            | libc::CLOCK_MONOTONIC_RAW
            | libc::CLOCK_BOOTTIME => Some(false),
            _ => None,
        };
        if let (Some(shown), Some(is_time_of_day)) = (CLOCK.get(), is_time_of_day) {
            let begin_s = if is_time_of_day { EPOCH_S + shown.wrong_s } else { BEGIN_S };
            let tv_sec = begin_s + (shown.now_ms / 1000).cast_signed();
            let tv_nsec = (shown.now_ms % 1000 * 1_000_000).cast_signed();
            // SAFETY: the caller passes a valid pointer to a `timespec`, as libc's function requires.
            unsafe { time.write(timespec { tv_sec, tv_nsec }) };
            return 0;
        }
        // SAFETY: the caller's arguments are passed on unchanged.
        let result = unsafe { libc::syscall(libc::SYS_clock_gettime, clock, time) };
        if result == 0 { 0 } else { -1 }
    }

    /// # Safety
    ///
    /// As for libc's function.
    pub unsafe fn getrandom(buffer: *mut c_void, len: size_t, flags: c_uint) -> ssize_t {
        if CLOCK.get().is_none() {
            // SAFETY: the caller's arguments are passed on unchanged.
            return unsafe { libc::syscall(libc::SYS_getrandom, buffer, len, flags) }
                .try_into()
                .expect("both have the length of a pointer");
        }
        for at in 0..len {
            // Each byte comes from one step of the SplitMix64 generator.
            RANDOM.set(RANDOM.get().wrapping_add(0x9e37_79b9_7f4a_7c15));
            let mut mixed = RANDOM.get();
            mixed = (mixed ^ (mixed >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
            mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
            // SAFETY: the caller guarantees that `buffer` has `len` writable bytes, and `at` is less than
            // `len`.
            unsafe { buffer.cast::<u8>().add(at).write((mixed >> 56).to_le_bytes()[0]) };
        }
        len.cast_signed()
    }
}
