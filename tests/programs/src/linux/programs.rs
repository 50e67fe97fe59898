//! `chaos --programs`: runs real programs on the Linux kernel's SMB client, while the serving node fails
//! repeatedly.

use std::{
    cell::{Cell, RefCell},
    fs,
    path::PathBuf,
    time::{Duration, Instant, SystemTime},
};

use anyhow::{Context, Result};
use futures::future::try_join_all;
use serde_json::Value;
use tokio::time::sleep;

pub use super::program::Program;
pub use super::report::Report;
use super::report::{FailedStep, Outcome};
use super::wire::Exchange;
use super::{Fault, Guest, Kernel, Mount, Process, Service};
use harness::{cluster::ClusterOptions, samba::SHARE};

/// How long a program pauses after a successful step. After a failed step, it pauses for `PAUSE_AFTER_ERROR`.
const PAUSE: Duration = Duration::from_millis(100);
const PAUSE_AFTER_ERROR: Duration = Duration::from_secs(1);

/// A program that keeps failing for this long is assumed to have lost data. This duration is longer than the
/// minute for which Samba keeps an abandoned handle.
const GIVEN_UP_AFTER: Duration = Duration::from_secs(100);

/// How long to wait for an idle mount to reconnect. Linux tries every 3 s, so this allows for two attempts.
const IDLE_MOUNT_RETURNS_WITHIN: Duration = Duration::from_secs(7);

/// The parameters of a run.
#[derive(Debug)]
pub struct Options {
    /// The cluster.
    pub cluster: ClusterOptions,
    /// The kernel of the client.
    pub kernel: Kernel,
    /// The mount options, in the syntax of `mount.cifs`.
    pub mount_options: String,
    /// The programs to run. Each gets its own mount.
    pub programs: Vec<Program>,
    /// The faults to inject, in order.
    pub faults: Vec<Fault>,
    /// The directory in which the logs and the captured requests are saved if anything goes wrong in the run,
    /// for example if a program sees an error.
    pub evidence: PathBuf,
}

/// Runs the programs while injecting the faults. The thread must have [entered a
/// network](harness::machines::enter_network).
pub async fn run(options: Options) -> Result<Report> {
    let mut service = Service::start(options.cluster.clone()).await?;
    let mut guest = Guest::boot(options.kernel).await?;
    let result = work(&options, &mut service, &mut guest).await;
    if !result.as_ref().is_ok_and(Report::is_without_errors) {
        service.cluster.keep_logs(&options.evidence)?;
        let requests = String::from_iter(guest.wire()?.iter().map(|exchange| format!("{exchange}\n")));
        fs::write(options.evidence.join("requests.txt"), requests)?;
        fs::write(options.evidence.join("guest.log"), guest.console())?;
        eprintln!("The logs and all requests are in {}.", options.evidence.display());
    }
    result
}

async fn work(options: &Options, service: &mut Service, guest: &mut Guest) -> Result<Report> {
    let mut users = Vec::new();
    let mut processes = Vec::new();
    for &program in &options.programs {
        // Turn off attribute caching for the shared database. Otherwise a writer could use a file size that
        // is a second old.
        let uncached = if program == Program::SharedSqlite { ",actimeo=0" } else { "" };
        let mount = service.mount(guest, &format!("{}{uncached}", options.mount_options)).await?;
        let mut process = guest.process().await?;
        process
            .run(&format!("program = {program:?}('{}/{program}'); program.next_step()", mount.path))
            .await?;
        users.push(User::new(program, mount));
        processes.push(process);
    }
    service.cluster.volume(SHARE).sync()?;

    let is_over = Cell::new(false);
    let working = users.iter().zip(&mut processes).map(|(user, process)| user.work(process, &is_over));
    let faults = async {
        let losses = inject_faults(options, service, guest, &users).await;
        is_over.set(true);
        losses
    };
    let (_, silent_losses) = tokio::try_join!(try_join_all(working), faults)?;

    let reader = service.mount(guest, "").await?;
    let wire = guest.wire()?;
    let mut outcomes = Vec::new();
    for (user, mut process) in users.into_iter().zip(processes) {
        let checked =
            process.attempt(&format!("program.wrong_data('{}/{}')", reader.path, user.program)).await?;
        outcomes.push(user.outcome(checked.map_or_else(|error| vec![error], |found| texts(&found)), &wire));
    }
    Ok(Report {
        kernel: guest.sh("uname -r").await?,
        mount_options: options.mount_options.clone(),
        faults: options.faults.len(),
        outcomes,
        silent_losses,
        reclaims: wire.into_iter().filter(|exchange| exchange.is_reclaim && exchange.is_durable).collect(),
    })
}

/// Injects the faults one after another. During each fault, an additional client sits idle, with a lock on
/// one file and the data of another file in its cache. Returns a description of each case in which this
/// client lost its lock or kept stale data, without getting an error.
async fn inject_faults(
    options: &Options,
    service: &mut Service,
    guest: &mut Guest,
    users: &[User],
) -> Result<Vec<String>> {
    let idle_mount = service.mount(guest, &options.mount_options).await?;
    let colleague = service.mount(guest, &options.mount_options).await?;
    let mut idle_client = guest.process().await?;
    let mut losses = Vec::new();
    for (round, &fault) in (1..).zip(&options.faults) {
        idle_client.run(&format!("idle = IdleClient('{}', 'idle{round}')", idle_mount.path)).await?;
        sleep(Duration::from_millis(rand::random_range(1000..3000))).await;
        let began_at = Instant::now();
        let node = service.inject(fault).await?;
        let idle_mount_is_back = sleep(IDLE_MOUNT_RETURNS_WITHIN);
        until_all_work(users).await;
        eprintln!("{round:>3}: {fault} of node {node}; all programs work after {:.1?}", began_at.elapsed());
        service.repair(node, fault).await?;
        idle_mount_is_back.await;
        let lost = idle_client.attempt(&format!("idle.losses('{}')", colleague.path)).await?;
        let lost = lost.map_or_else(|error| vec![format!("files ({error})")], |lost| texts(&lost));
        losses.extend(lost.iter().map(|what| format!("{what}, in the {fault} of round {round}")));
    }
    Ok(losses)
}

/// Waits until every program has either given up or completed a new step successfully. A step counts as new
/// if it began after this function was called.
async fn until_all_work(users: &[User]) {
    let since = Instant::now();
    while users.iter().any(|user| user.last_success_began_at.get() < since && !user.has_given_up.get()) {
        sleep(PAUSE).await;
    }
}

fn texts(list: &Value) -> Vec<String> {
    list.as_array().into_iter().flatten().filter_map(Value::as_str).map(str::to_owned).collect()
}

/// A simulated user, who runs one program and restarts it after an error.
struct User {
    program: Program,
    mount: Mount,
    steps: Cell<usize>,
    last_success_began_at: Cell<Instant>,
    has_given_up: Cell<bool>,
    longest_step: Cell<Duration>,
    failures: RefCell<Vec<FailedStep>>,
}

impl User {
    fn new(program: Program, mount: Mount) -> Self {
        Self {
            program,
            mount,
            steps: Cell::default(),
            last_success_began_at: Cell::new(Instant::now()),
            has_given_up: Cell::default(),
            longest_step: Cell::default(),
            failures: RefCell::default(),
        }
    }

    async fn work(&self, process: &mut Process, is_over: &Cell<bool>) -> Result<()> {
        // If a step fails, we search the packet capture for the cause, starting at `window_began_at`. This is
        // the time at which the previous step ended. The search starts that early because a background write
        // can fail between two steps and make the second step fail.
        let mut window_began_at = SystemTime::now();
        let mut failing_since: Option<Instant> = None;
        while !is_over.get() && !self.has_given_up.get() {
            let began_at = Instant::now();
            let result = process.attempt("program.next_step()").await.context(self.program)?;
            let window = window_began_at..SystemTime::now();
            window_began_at = window.end;
            self.steps.update(|steps| steps + 1);
            self.longest_step.update(|longest| longest.max(began_at.elapsed()));
            if let Err(error) = result {
                // An error that repeats in consecutive steps is counted once.
                let is_repeated = failing_since.is_some()
                    && self.failures.borrow().last().is_some_and(|last| last.error == error);
                if !is_repeated {
                    self.failures.borrow_mut().push(FailedStep { window, error, cause: None });
                }
                self.has_given_up
                    .set(failing_since.get_or_insert_with(Instant::now).elapsed() > GIVEN_UP_AFTER);
                sleep(PAUSE_AFTER_ERROR).await;
                // Ignore an error from closing the program. If the problem persists, the next step reports
                // it.
                let _ = process.attempt("program.close()").await?;
            } else {
                failing_since = None;
                self.last_success_began_at.set(began_at);
                sleep(PAUSE).await;
            }
        }
        process.run("program.close()").await.map(drop)
    }

    fn outcome(self, mut wrong_data: Vec<String>, wire: &[Exchange]) -> Outcome {
        if self.has_given_up.get() {
            wrong_data.push("the program has never worked again".to_owned());
        }
        let own = Vec::from_iter(wire.iter().filter(|exchange| *exchange.client.ip() == self.mount.address));
        let mut failures = self.failures.into_inner();
        failures.iter_mut().for_each(|failure| failure.find_cause(&own));
        Outcome {
            program: self.program,
            steps: self.steps.get(),
            longest_step: self.longest_step.get(),
            failures,
            wrong_data,
        }
    }
}
