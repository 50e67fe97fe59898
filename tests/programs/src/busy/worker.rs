//! A client machine that carries out one job, and notes what its program sees.

use std::{
    cell::Cell,
    collections::BTreeMap,
    fs,
    net::SocketAddr,
    path::PathBuf,
    time::{Duration, Instant},
};

use anyhow::{Context, Result};
use runner::wait;
use tokio::sync::watch;
use tokio_util::task::AbortOnDropHandle;

use super::job::{FILES, Handle, Job, RANGES, Step, Use};
use crate::predictions::Fate;
use harness::{
    cluster::Cluster,
    files::set_mode,
    samba::SambaSite,
    smb_client::{
        AccessMask, Break, Client, CreateDisposition, CreateOptions, CreateRequest, LockElement,
        LockSequence, Opened, Session, SmbError, Tree, Visit,
    },
};

const WRITE_LEN: usize = 65536;

/// What a program sees if it uses a handle that was not reclaimed.
const LOST: &str = "the handle is lost";

/// How long a Mac waits for a response.
const MAC_WAITS_FOR: Duration = Duration::from_secs(45);

/// A day in 2001, in seconds since 1970.
const WRITE_TIME: u32 = 1_000_000_000;

/// What a program and its colleague have seen, by step or by file.
pub(super) type Seen = BTreeMap<String, String>;

/// The address and the UNC path of the share to which clients connect.
pub(super) type Server = (SocketAddr, String);

pub(super) fn server(cluster: &Cluster, node: usize) -> Server {
    (cluster.smb_address(node), cluster.share(node))
}

/// A connection whose lease breaks are acknowledged.
struct Link {
    tree: Tree,
    _acknowledging: AbortOnDropHandle<()>,
}

impl Link {
    async fn open(
        client: &Client,
        (address, share): &Server,
        previous_session: u64,
    ) -> Result<Self, SmbError> {
        Self::enter(client.reconnect(*address, previous_session).await?, share).await
    }

    async fn enter(session: Session, share: &str) -> Result<Self, SmbError> {
        let (mut breaks, tree) = (session.breaks(), session.tree_connect(share).await?);
        let of_task = tree.clone();
        let acknowledging = tokio::spawn(async move {
            while let Some(notification) = breaks.next(Duration::from_secs(3600)).await {
                if let Break::Lease { key, new, ack_required: true, .. } = notification {
                    // This fails if the handle is closed, or the connection is lost.
                    let _ = of_task.acknowledge_lease_break(key, new).await;
                }
            }
        });
        Ok(Self { tree, _acknowledging: AbortOnDropHandle::new(acknowledging) })
    }
}

/// An open handle, and the present name of its file.
struct Held {
    open: Opened,
    path: String,
}

pub(super) struct Worker {
    client: Client,
    server: watch::Receiver<Server>,
    link: Link,
    channel_sequence: u16,
    share_dir: PathBuf,
    pub(super) job: Job,
    directory: String,
    steps: Vec<Step>,
    /// The first step whose response the client has not received.
    pub(super) next: usize,
    /// Whether the client has sent that step on an earlier connection.
    is_replay: bool,
    handles: BTreeMap<Handle, Held>,
    pub(super) seen: Seen,
    /// The steps during which the connection was lost.
    pub(super) interrupted_at: Vec<usize>,
    /// When the last request ended. `None` if the client has not taken note of its response.
    used_at: Cell<Option<Instant>>,
    /// The results of the reclaims whose predictions have not been judged yet.
    pub(super) fates: Vec<Fate>,
    /// The reconnects that a Mac would not have survived.
    pub(super) unmounts: Vec<String>,
}

impl Worker {
    /// Connects a new client. After a lost connection, it connects to the then value of `server`.
    pub(super) async fn connect(
        site: &SambaSite,
        client: Client,
        server: watch::Receiver<Server>,
        job: Job,
    ) -> Result<Self> {
        let link = wait::try_until!(Link::open(&client, &current(&server), 0).await, "a tree connect")?;
        let mut worker = Self {
            client,
            server,
            link,
            channel_sequence: 0,
            share_dir: site.share_dir(),
            job,
            directory: String::new(),
            steps: Vec::new(),
            next: 0,
            is_replay: false,
            handles: BTreeMap::new(),
            seen: Seen::new(),
            interrupted_at: Vec::new(),
            used_at: Cell::default(),
            fates: Vec::new(),
            unmounts: Vec::new(),
        };
        worker.begin()?;
        Ok(worker)
    }

    /// Prepares another run of the job, in a new directory.
    pub(super) fn begin(&mut self) -> Result<()> {
        self.unmounts.clear();
        self.directory = format!("{:?}-{:016x}", self.job, rand::random::<u64>());
        let directory = self.share_dir.join(&self.directory);
        fs::create_dir(&directory)?;
        set_mode(&directory, 0o777)?;
        for name in FILES {
            fs::write(directory.join(name), [b'.'; 4096])?;
            set_mode(&directory.join(name), 0o666)?;
        }
        self.steps = self.job.steps(&self.directory);
        (self.next, self.seen, self.interrupted_at) = Default::default();
        Ok(())
    }

    pub(super) fn tree(&self) -> &Tree {
        &self.link.tree
    }

    pub(super) fn is_done(&self) -> bool {
        self.next == self.steps.len()
    }

    /// Carries out the steps before `end`, or all that are left.
    pub(super) async fn work_until(&mut self, end: usize) -> Result<()> {
        while self.next < end && !self.is_done() {
            let seen = match self.send().await {
                Err(SmbError::Disconnected { .. }) => {
                    self.reconnect(true).await?;
                    continue;
                }
                // A program sees no error of a CLOSE.
                _ if matches!(self.steps[self.next], Step::Close(_)) => "closed".to_owned(),
                Ok((seen, opened)) => {
                    self.note_success(opened);
                    seen
                }
                Err(error) => error.to_string(),
            };
            if let Step::Close(handle) = self.steps[self.next] {
                self.handles.remove(handle);
            }
            self.seen.insert(format!("step {:02}", self.next), seen);
            (self.next, self.is_replay) = (self.next + 1, false);
            self.used_at.set(Some(Instant::now()));
        }
        Ok(())
    }

    fn note_success(&mut self, opened: Option<Opened>) {
        match (&self.steps[self.next], opened) {
            (Step::Open(handle, request), Some(open)) => {
                self.handles.insert(handle, Held { open, path: request.path.clone() });
            }
            (Step::Use(handle, Use::Rename(to)), _) => {
                self.handles.entry(handle).and_modify(|held| held.path.clone_from(to));
            }
            _ => {}
        }
    }

    /// Sends the next step, without taking note of its result. Returns what the program would see, and a new
    /// handle.
    pub(super) async fn send(&self) -> Result<(String, Option<Opened>), SmbError> {
        self.used_at.set(None);
        let tree = match self.job.is_on_windows() {
            true => self.tree().with_sequence(self.channel_sequence, self.is_replay),
            false => self.tree().clone(),
        };
        let open_of = |handle| {
            let held = self.handles.get(handle).ok_or(SmbError::Protocol(LOST.to_owned()));
            held.map(|held| held.open.through(&tree))
        };
        let data = match &self.steps[self.next] {
            Step::Open(_, request) => {
                let open = tree.create(request.clone()).await?;
                let (action, lease) = (open.response().action, open.lease_state());
                return Ok((
                    format!("{action:?}, lease {lease}, durable: {}", open.is_durable()),
                    Some(open),
                ));
            }
            Step::Use(handle, what) => self.apply(&open_of(handle)?, what).await?,
            Step::Close(handle) => open_of(handle)?.close().await.map(|()| Vec::new())?,
            Step::Visit(request, visit) => tree.visit(request, visit).await?,
        };
        Ok((summary(&data), None))
    }

    async fn apply(&self, open: &Opened, what: &Use) -> Result<Vec<u8>, SmbError> {
        match what {
            Use::Read(offset) => return open.read(*offset, 16).await,
            Use::Query => open.query().await,
            Use::Write(writes) => {
                let data = Vec::from_iter((self.next as u8..251).cycle().take(writes * WRITE_LEN));
                open.write_pipelined(0, &data, WRITE_LEN, *writes).await
            }
            Use::SetSize(size) => open.set_end_of_file(*size).await,
            Use::SetTime => open.set_last_write_time(WRITE_TIME).await,
            Use::Flush => open.flush().await,
            Use::Rename(to) => open.rename(to, false).await,
            Use::Delete => open.set_delete_pending(true).await,
            Use::Lock(range) => open.lock_with_sequence(&[*range], self.lock_sequence()).await,
        }
        .map(|()| Vec::new())
    }

    /// Windows takes the first free bucket, and counts its sequence number up (MS-SMB2 3.2.4.19).
    fn lock_sequence(&self) -> LockSequence {
        let earlier =
            self.steps[..self.next].iter().filter(|step| matches!(step, Step::Use(_, Use::Lock(_))));
        match self.job.is_on_windows() {
            true => LockSequence { index: 1, number: earlier.count() as u8 % 16 },
            false => LockSequence::NONE,
        }
    }

    /// Connects again, and reclaims the durable handles. `has_sent` says whether the next step is in flight.
    pub(super) async fn reconnect(&mut self, has_sent: bool) -> Result<()> {
        self.tree().session().drop_connection().await;
        self.channel_sequence += 1;
        self.is_replay = has_sent;
        self.interrupted_at.push(self.next);
        self.handles.retain(|_, held| held.open.is_durable());
        wait::try_until!(self.reclaim_all().await, "a reconnect").with_context(|| self.directory.clone())
    }

    async fn reclaim_all(&mut self) -> Result<(), SmbError> {
        let server = current(&self.server);
        let session = self.client.reconnect(server.0, self.tree().session().id()).await?;
        let began = Instant::now();
        let link = Link::enter(session, &server.1).await;
        // A Mac repeats only the connection and the NEGOTIATE. A server that dies meanwhile is no one's
        // fault.
        if (link.is_err() || began.elapsed() > MAC_WAITS_FOR) && current(&self.server) == server {
            let what = link.as_ref().err().map_or("it took too long".to_owned(), SmbError::to_string);
            self.unmounts.push(format!("a Mac would unmount its volume after this tree connect: {what}"));
        }
        self.link = link?;
        for handle in Vec::from_iter(self.handles.keys().copied()) {
            let Held { open, path } = &self.handles[handle];
            let result =
                self.tree().create(CreateRequest { path: path.clone(), ..open.reconnect_request() }).await;
            match &result {
                Ok(_) | Err(SmbError::Refused { .. }) => {
                    self.fates.push(Fate::of(open, self.used_at.get(), result.is_ok()))
                }
                Err(_) => self.used_at.set(None),
            }
            match result {
                Ok(open) => drop(self.handles.insert(handle, Held { path: open.path().to_owned(), open })),
                Err(SmbError::Refused { .. }) => drop(self.handles.remove(handle)),
                Err(error) => return Err(error),
            }
        }
        self.used_at.update(|used_at| used_at.map(|_| Instant::now()));
        Ok(())
    }

    /// Notes the names, data and locks in the job's directory, as `colleague` sees them.
    pub(super) async fn show_to(&mut self, colleague: &Tree) -> Result<()> {
        let reading = |path: String| CreateRequest {
            desired_access: AccessMask::READ_DATA,
            disposition: CreateDisposition::Open,
            options: CreateOptions::NONE,
            ..CreateRequest::new(path)
        };
        let names =
            String::from_utf8(colleague.visit(&reading(self.directory.clone()), &Visit::List).await?)?;
        for name in names.lines().filter(|name| ![".", ".."].contains(name)) {
            let mut seen = Vec::new();
            match colleague.create(reading(format!(r"{}\{name}", self.directory))).await {
                Ok(open) => {
                    for offset in RANGES {
                        seen.push(
                            open.lock(&[LockElement::exclusive(offset, 1)])
                                .await
                                .err()
                                .and_then(|error| error.status()),
                        );
                    }
                    open.close().await?;
                }
                Err(error) => seen.push(error.status()),
            }
            self.seen.insert(format!("locks of {name}"), format!("{seen:?}"));
        }
        Ok(())
    }

    /// Closes the handles that the job has left open, and notes the files on the disk.
    pub(super) async fn finish(&mut self) -> Result<()> {
        while let Some(entry) = self.handles.first_entry() {
            self.used_at.set(None);
            match entry.get().open.close().await {
                Err(SmbError::Disconnected { .. }) => self.reconnect(false).await?,
                _ => drop(entry.remove()),
            }
        }
        for entry in fs::read_dir(self.share_dir.join(&self.directory))? {
            let entry = entry?;
            let has_time = entry.metadata()?.modified()?
                == std::time::UNIX_EPOCH + Duration::from_secs(WRITE_TIME.into());
            let data = summary(&fs::read(entry.path()).unwrap_or_default());
            self.seen.insert(
                format!("file {}", entry.file_name().display()),
                format!("{data}, time set: {has_time}"),
            );
        }
        Ok(())
    }

    /// Whether a step has failed in a way in which it does not fail without a fault.
    pub(super) fn has_seen_new_error(&self, undisturbed: &Seen) -> bool {
        let is_error = |seen: &String| seen == LOST || seen.contains("refused");
        self.seen.iter().any(|(step, seen)| is_error(seen) && undisturbed.get(step) != Some(seen))
    }

    /// Deletes the job's directory.
    pub(super) fn clean_up(&self) -> Result<()> {
        Ok(fs::remove_dir_all(self.share_dir.join(&self.directory))?)
    }
}

fn current(server: &watch::Receiver<Server>) -> Server {
    server.borrow().clone()
}

fn summary(data: &[u8]) -> String {
    format!("{} bytes ({:016x})", data.len(), statedb::fnv_1a(data))
}

/// Describes what in `seen` agrees with none of the `accepted` results.
pub(super) fn deviations(seen: &Seen, accepted: &[&Seen]) -> Vec<String> {
    let keys: std::collections::BTreeSet<_> =
        accepted.iter().copied().chain([seen]).flat_map(Seen::keys).collect();
    let is_as_good = |seen: Option<&String>, other: Option<&String>| {
        // One refused request is better than a lost handle.
        seen == other
            || seen.zip(other).is_some_and(|(seen, other)| other == LOST && seen.contains("refused"))
    };
    let wrong = keys
        .into_iter()
        .filter(|key| !accepted.iter().any(|other| is_as_good(seen.get(*key), other.get(*key))));
    let value = |seen: &Seen, key| seen.get(key).map_or("nothing", String::as_str).to_owned();
    let describe = |key| {
        let accepted = Vec::from_iter(accepted.iter().map(|other| value(other, key)));
        format!("{key}: {} instead of {}", value(seen, key), accepted.join(" or "))
    };
    wrong.map(describe).collect()
}
