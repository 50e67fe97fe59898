//! Sends the same random requests to a protected `smbd` and to a plain one, and checks that the answers
//! differ only in durability. The requests come from several users, and some are hostile. Holdfast's budgets
//! are set so small that the requests exceed them all the time.
//!
//! `HOLDFAST_SEEDS=100..200` runs other seeds. The test sends one request at a time, and acknowledges every
//! lease or oplock break before it sends the next request. A seed therefore determines all answers. Some
//! requests make even plain Samba end a connection. In that case, the test skips the remaining requests of
//! that seed.

use std::ops::Range;

use futures::future::select_all;
use harness::smb_client::{Breaks, LeaseKey, LeaseVersion};
use rand::{RngExt, SeedableRng, rngs::StdRng, seq::IndexedRandom};

use super::budgets::deep_directory;
use crate::prelude::*;

const SEEDS: Range<u64> = 0..4;
const STEPS: usize = 250;

/// The number of clients that send random requests: two for each of two users. A third user only keeps a
/// handle open, and is not counted here.
const CLIENTS: usize = 4;

/// How many handles each client keeps available for later steps.
const SLOTS: usize = 4;

/// Small budgets. `user_bytes_max` lets one user have two protected opens with long paths, or twenty with
/// short paths. `state_bytes_max`, the budget of the whole cluster, is less than twice `user_bytes_max`.
const LIMITS: [(&str, u64); 3] =
    [("user_bytes_max", 56_000), ("state_bytes_max", 70_000), ("locks_max", 900)];

#[derive(Clone, Debug)]
enum Action {
    /// Opens a file the given number of times. The slot gets the last handle; the others stay open.
    Create(CreateRequest, usize),
    Close,
    Write(u64),
    Read,
    Flush,
    Lock(Vec<LockElement>),
    Rename(String, bool),
    SetDeletePending(bool),
    SetEndOfFile(u64),
    SetAllocationSize(u64),
    SetAttributes(FileAttributes),
    SetWriteTime(u32),
    /// Closes all handles of the client.
    ConnectAgain,
}

#[derive(Debug)]
struct Step {
    client: usize,
    slot: usize,
    action: Action,
}

struct Generator {
    random: StdRng,
    paths: Vec<String>,
}

impl Generator {
    fn new(seed: u64, deep: &str) -> Self {
        let names = ["a", "b", "c", "Grüße ☃", "a:stream"].map(|name| format!("{seed} {name}"));
        let long = ["a", "b"].map(|name| format!("{deep}{seed} {name}"));
        Self { random: StdRng::seed_from_u64(seed), paths: names.into_iter().chain(long).collect() }
    }

    fn one_of<T: Copy>(&mut self, values: &[T]) -> T {
        *values.choose(&mut self.random).unwrap()
    }

    fn step(&mut self) -> Step {
        let client = self.random.random_range(0..CLIENTS);
        let slot = self.random.random_range(0..SLOTS);
        let action = match self.random.random_range(0..40) {
            0..14 => self.create(),
            14..17 => Action::Close,
            17..20 => Action::Write(self.one_of(&[0, 3, 5000])),
            20 => Action::Read,
            21 => Action::Flush,
            22..28 => Action::Lock(self.locks()),
            28..32 => {
                Action::Rename(self.paths.choose(&mut self.random).unwrap().clone(), self.random.random())
            }
            32 => Action::SetDeletePending(self.random.random()),
            33 => Action::SetEndOfFile(self.one_of(&[0, 10, 1 << 20])),
            34 => Action::SetAllocationSize(self.one_of(&[0, 1 << 16])),
            35 => Action::SetAttributes(self.one_of(&[FileAttributes::HIDDEN, FileAttributes::ARCHIVE])),
            36..39 => Action::SetWriteTime(self.one_of(&[0, 1, 1_000_000_000, u32::MAX])),
            _ => Action::ConnectAgain,
        };
        Step { client, slot, action }
    }

    fn create(&mut self) -> Action {
        use CreateDisposition::{Create, Open, OpenIf, OverwriteIf};
        let file = self.random.random_range(0..self.paths.len());
        // Usually use one lease key for each file, as real clients do.
        let key = LeaseKey([self.one_of(&[file, file, file, file + 100, 99]) as u8 + 1; 16]);
        let version = self.one_of(&[
            LeaseVersion::V1,
            LeaseVersion::V2 { epoch: 0 },
            LeaseVersion::V2 { epoch: 65535 },
        ]);
        let lease = Lease { key, state: LeaseState(self.one_of(&[7, 7, 7, 3, 3, 5, 1, 2, 0])), version };
        let all = AccessMask::READ_WRITE_DELETE;
        let file_only = CreateOptions::NON_DIRECTORY_FILE;
        let request = CreateRequest {
            desired_access: self.one_of(&[
                all,
                all,
                all,
                AccessMask::READ_DATA,
                AccessMask(0x180),
                AccessMask(0x0200_0000),
            ]),
            share_access: ShareAccess(self.one_of(&[7, 7, 7, 7, 7, 7, 7, 3, 1, 0])),
            disposition: self.one_of(&[OpenIf, OpenIf, OpenIf, OpenIf, Open, Create, OverwriteIf]),
            // Sometimes add delete-on-close, write-through, no buffering, or backup intent.
            options: file_only
                | CreateOptions(self.one_of(&[0, 0, 0, 0, 0, 0, 0, 0, 0x1000, 0x2, 0x8, 0x4000])),
            system: self.one_of(&[
                ClientSystem::Unknown,
                ClientSystem::Linux,
                ClientSystem::MacOs,
                ClientSystem::Windows,
            ]),
            ..CreateRequest::new(&self.paths[file])
        };
        let (request, times) = match self.random.random_range(0..8) {
            0 => (request.with_oplock(self.one_of(&[OplockLevel::LevelII, OplockLevel::Exclusive])), 1),
            1 => (request.with_oplock(OplockLevel::Batch), 1),
            2 => (request.with_lease(lease), 12),
            _ => (request.with_lease(lease), 1),
        };
        let request = match self.random.random_range(0..8) {
            0 => request,
            1 => request.durable_v1(),
            2 => request.persistent(),
            3 => request.durable_v2_for(Duration::from_millis(self.one_of(&[0, 1, u32::MAX]).into())),
            _ => request.durable_v2(),
        };
        Action::Create(request, times)
    }

    fn locks(&mut self) -> Vec<LockElement> {
        let first = self.one_of(&[0, 10_000, 1 << 62]);
        let length = self.one_of(&[0, 1, 1, 1 << 61]);
        let lock = self.one_of::<fn(u64, u64) -> LockElement>(&[
            LockElement::shared,
            LockElement::shared,
            LockElement::exclusive,
            LockElement::unlock,
        ]);
        (0..self.one_of(&[1, 1, 20, 500])).map(|at| lock(first + 2 * at, length)).collect()
    }
}

/// The clients of one server.
struct Side {
    cluster: Cluster,
    /// Whether `smbd` has ended a connection since the clients have connected.
    has_lost_client: bool,
    /// A log of the steps so far, each followed by a line with its answers.
    steps: String,
    trees: Vec<Tree>,
    breaks: Vec<Breaks>,
    slots: [[Option<Opened>; SLOTS]; CLIENTS],
    /// The handles that were granted an oplock. They are kept so that their breaks can be acknowledged.
    with_oplocks: Vec<(usize, Opened)>,
}

impl Side {
    async fn start(options: ClusterOptions) -> Self {
        Self {
            cluster: Cluster::start(options).await.unwrap(),
            has_lost_client: false,
            steps: String::new(),
            trees: Vec::new(),
            breaks: Vec::new(),
            slots: Default::default(),
            with_oplocks: Vec::new(),
        }
    }

    /// Closes the handles of the present clients, and connects new ones.
    async fn connect(&mut self) {
        for tree in self.trees.drain(..) {
            // Ignore the error: the connection may have ended already.
            drop(tree.disconnect().await);
        }
        (self.breaks, self.slots, self.with_oplocks, self.has_lost_client) = Default::default();
        let users: Vec<_> = self.cluster.site().users().collect();
        for client in 0..CLIENTS {
            let client = Client::new(users[client % 2].clone());
            let (session, tree) = self.cluster.connect(&client, 0).await.unwrap();
            self.breaks.push(session.breaks());
            self.trees.push(tree);
        }
    }

    /// Performs one `Step`, and returns the server's answers. Ids, times and durability are left out of the
    /// answers, because they may differ between the two servers.
    async fn take(&mut self, Step { client, slot, action }: &Step) -> Vec<String> {
        self.steps += &format!("client {client}, slot {slot}: {action:?}\n");
        let tree = self.trees[*client].clone();
        let mut answers = Vec::new();
        match (action, self.slots[*client][*slot].clone()) {
            (Action::Create(request, times), _) => {
                for time in 0..*times {
                    // Each durable open needs a CreateGuid of its own.
                    let request = if time == 0 { request.clone() } else { request.clone().durable_v2() };
                    let opened = self.acknowledging(tree.create(request)).await;
                    answers.push(answer(opened.map(|opened| self.keep(*client, *slot, opened))));
                }
            }
            (Action::ConnectAgain, _) => {
                answers.push(answer(self.acknowledging(tree.disconnect()).await));
                match tree.session().tree_connect(&self.cluster.share(0)).await {
                    Ok(tree) => self.trees[*client] = tree,
                    Err(error) => answers.push(error.to_string()),
                }
                self.slots[*client] = Default::default();
                self.with_oplocks.retain(|(of, _)| of != client);
            }
            (action, Some(open)) => answers.push(self.acknowledging(perform(&open, action)).await),
            (_, None) => {}
        }
        self.steps += &format!("  {answers:?}\n");
        answers
    }

    fn smbd_log(&self) -> String {
        fs::read_to_string(self.cluster.smbd(0).config_file().with_file_name("log")).unwrap_or_default()
    }

    /// Fails the test, and prints the most recent steps and log lines.
    fn fail(&self, why: &str) -> ! {
        let end = |text: &str, lines: usize| {
            let last: Vec<_> = text.lines().rev().take(lines).collect();
            last.into_iter()
                .rev()
                .map(|line| format!("{:.400}\n", line.replace(&"d".repeat(249), "d")))
                .collect::<String>()
        };
        let sidecar = self.cluster.sidecar_log(0);
        panic!("{why}\n{}\n{}\n{}", end(&self.steps, 25), end(&sidecar, 15), end(&self.smbd_log(), 50));
    }

    fn keep(&mut self, client: usize, slot: usize, opened: Opened) -> String {
        let response = opened.response().clone();
        if ![OplockLevel::None, OplockLevel::Lease].contains(&response.oplock_level) {
            self.with_oplocks.push((client, opened.clone()));
        }
        self.slots[client][slot] = Some(opened);
        let lease = response.lease.map(|lease| (lease.state, lease.version));
        format!(
            "{:?}",
            (response.action, response.oplock_level, lease, response.end_of_file, response.attributes)
        )
    }

    /// Waits for `request` to complete, and acknowledges every lease or oplock break that it causes. This
    /// includes breaks whose acknowledgement the server does not wait for.
    async fn acknowledging<T>(&mut self, request: impl Future<Output = T>) -> T {
        let mut request = std::pin::pin!(request);
        let result = loop {
            tokio::select! {
                result = &mut request => break result,
                (client, notification) = next_break(&mut self.breaks) => match notification {
                    Some(notification) => self.acknowledge(client, notification).await,
                    None => break request.await,
                },
            }
        };
        // Collect the breaks that arrive after the response. Send an echo from every client, and repeat until
        // two rounds in a row bring no break. Two rounds suffice because an `smbd` process that has answered
        // two requests has also read its pending messages from other processes.
        let mut quiet_rounds = 0;
        while quiet_rounds < 2 {
            quiet_rounds += 1;
            for client in 0..CLIENTS {
                self.has_lost_client |= self.trees[client].session().echo().await.is_err();
                while let Some(notification) = self.breaks[client].next(Duration::ZERO).await {
                    self.acknowledge(client, notification).await;
                    quiet_rounds = 0;
                }
            }
        }
        result
    }

    /// Errors are ignored: some breaks need no acknowledgement, and the handle may be closed.
    async fn acknowledge(&self, client: usize, notification: Break) {
        match notification {
            Break::Lease { key, new, ack_required: true, .. } => {
                drop(self.trees[client].acknowledge_lease_break(key, new).await);
            }
            Break::Lease { .. } => {}
            Break::Oplock { file_id, level } => {
                if let Some((_, open)) = self.with_oplocks.iter().find(|(_, open)| open.file_id() == file_id)
                {
                    drop(open.acknowledge_oplock_break(level).await);
                }
            }
        }
    }
}

async fn next_break(breaks: &mut [Breaks]) -> (usize, Option<Break>) {
    let next = breaks.iter_mut().map(|breaks| Box::pin(breaks.next(Duration::from_secs(3600))));
    let (notification, client, _) = select_all(next).await;
    (client, notification)
}

async fn perform(open: &Opened, action: &Action) -> String {
    match action {
        Action::Close => answer(open.close().await),
        Action::Write(offset) => answer(open.write(*offset, b"written").await),
        Action::Read => answer(open.read(0, 16).await),
        Action::Flush => answer(open.flush().await),
        Action::Lock(elements) => answer(open.lock(elements).await),
        Action::Rename(path, replace) => answer(open.rename(path, *replace).await),
        Action::SetDeletePending(is_pending) => answer(open.set_delete_pending(*is_pending).await),
        Action::SetEndOfFile(len) => answer(open.set_end_of_file(*len).await),
        Action::SetAllocationSize(len) => answer(open.set_allocation_size(*len).await),
        Action::SetAttributes(attributes) => answer(open.set_attributes(*attributes).await),
        Action::SetWriteTime(seconds) => answer(open.set_last_write_time(*seconds).await),
        Action::Create(..) | Action::ConnectAgain => unreachable!("these need no handle"),
    }
}

fn answer(result: Result<impl std::fmt::Debug, SmbError>) -> String {
    result.map_or_else(|error| error.to_string(), |value| format!("{value:?}"))
}

fn seeds() -> Range<u64> {
    let Ok(seeds) = std::env::var("HOLDFAST_SEEDS") else { return SEEDS };
    let (first, end) = seeds.split_once("..").expect("HOLDFAST_SEEDS=FIRST..END");
    first.parse().unwrap()..end.parse().unwrap()
}

#[test(EverySamba, Long)]
async fn random_requests_get_the_answers_of_plain_samba() {
    let options = || {
        let options = pair().with_share_option("vfs objects", "streams_xattr");
        ClusterOptions { users: 3, limits: LIMITS.into(), ..options }
    };
    let (mut plain, mut protected) =
        tokio::join!(Side::start(options().unprotected()), Side::start(options()));
    let [deep, _] = [&plain, &protected].map(|side| deep_directory(&side.cluster.site()));
    let bystander = Client::new(protected.cluster.site().users().nth(2).unwrap());
    let (_session, share) = protected.cluster.connect(&bystander, 0).await.unwrap();
    let kept = share.create(CreateRequest::durable_v2_with_lease("kept")).await.unwrap();

    // The random steps are not certain to exceed the budgets. So one user deliberately exceeds the per-user
    // budget, and another user exceeds the cluster's budget.
    tokio::join!(plain.connect(), protected.connect());
    for client in 0..2 {
        let action = Action::Create(CreateRequest::durable_v2_with_lease(format!("many {client}")), 60);
        let step = Step { client, slot: 0, action };
        let (expected, answers) = tokio::join!(plain.take(&step), protected.take(&step));
        assert_eq!(answers, expected);
    }

    let mut compared = 0;
    for seed in seeds() {
        let mut generator = Generator::new(seed, &deep);
        tokio::join!(plain.connect(), protected.connect());
        for number in 0..STEPS {
            let step = generator.step();
            let (expected, answers) = tokio::join!(plain.take(&step), protected.take(&step));
            if plain.has_lost_client {
                break;
            }
            if answers != expected || protected.has_lost_client {
                protected.fail(&format!("seed {seed}, step {number}: plain Samba answers {expected:?}"));
            }
            compared += 1;
        }
    }
    assert!(compared >= seeds().count() * STEPS / 2, "only {compared} steps were compared");

    // Drop the connections, so that smbd stores the durable opens as disconnected. Even plain Samba may crash
    // at this point.
    for side in [&plain, &protected] {
        for tree in &side.trees {
            // Ignore the error: the connection may have ended already.
            drop(side.cluster.smbd(0).lose_client(tree.session()).await);
        }
    }
    wait_for_metric(&protected.cluster, 0, CONNECTED_OPENS, 1.0).await;
    // Count the lines with "PANIC (pid", because each crashed process logs exactly one. Counting the word
    // "PANIC" alone could count one crash twice. This happens when the use-after-free in Samba 4.25's
    // `smbXsrv_open_close` ends in a failed assertion instead of SIGSEGV.
    let crashes = |side: &Side| side.smbd_log().matches("PANIC (pid ").count();
    if crashes(&protected) > crashes(&plain) {
        protected.fail("smbd has panicked");
    }
    let mut cluster = protected.cluster;
    let degraded = async |reason| {
        cluster.metric(0, &format!("holdfast_degraded_opens_total{{reason=\"{reason}\"}}")).await
    };
    assert!(degraded("user-budget").await > 0.0 && degraded("cluster-budget").await > 0.0);
    assert_eq!(degraded("not-replicated").await, 0.0, "{}", cluster.sidecar_log(0));
    cluster.kill(0).unwrap();
    reclaim_at(&cluster, &bystander, 1, [&kept]).await;
}
