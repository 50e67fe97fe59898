//! Has `smbd` [examine](statedb::Examination) the files whose processes have ended while changing them.
//!
//! Every file server does this as soon as it is due, and the first result counts. A deleter process reads the
//! files. If their storage is not mounted here, it tries again each second, and when a client enters.
//!
//! A client waits for the examinations that concern it, but only for a bounded time. The open of a file that
//! has not been examined is in doubt.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use cluster::raft::StateChange;
use parking_lot::Mutex;
use samba::OpenImage;
use samba::records::file_key;
use shim_protocol::{NamedFile, Reply};
use statedb::{
    ClusterVersion, Command, DurableFileId, Examination, FileExamined, FileKey, Node, Open, ShareName, State,
};
use support::tasks;
use tokio::sync::broadcast::error::RecvError;
use tokio::time::{Instant, sleep, sleep_until};
use tracing::warn;

use crate::CLIENT_POLL_INTERVAL;
use crate::opens::local_opens::LocalOpens;
use crate::process::file_state::stamp_of;
use crate::process::processes::is_ending_or_killed;

/// For how long after an examination has become possible clients wait for it.
const WAIT_MAX: Duration = Duration::from_secs(5);

/// The pause before a further process is requested, and before storage that was not mounted is tried again.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// The maximum number of processes that examine files. There are several only if the storage hangs.
const PROCESSES_MAX: usize = 8;

/// The maximum number of files in one request to `smbd`, and so in one log entry.
const FILES_MAX: usize = 256;

/// How often the files are compared with the replicated state, while any is left changing.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// The examinations of this node.
#[derive(Debug)]
pub(crate) struct Examinations {
    opens: Arc<LocalOpens>,
    work: Mutex<Work>,
}

#[derive(Debug, Default)]
struct Work {
    /// The files that were left changing, whether or not an examination is due.
    watched: BTreeSet<FileKey>,
    jobs: BTreeMap<FileKey, Job>,
    /// The files that each process is examining, in the order of its request.
    running: BTreeMap<u32, Vec<(FileKey, Examination)>>,
    /// When a process was last requested or given files.
    requested_at: Option<Instant>,
}

#[derive(Debug)]
struct Job {
    examination: Examination,
    share: ShareName,
    step: Step,
    since: Instant,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Step {
    Queued,
    Running,
    NotMounted { at: Instant },
    Failed,
}

impl Examinations {
    /// Starts the task that follows the replicated state until the incarnation is over.
    pub(crate) fn start(opens: Arc<LocalOpens>) -> Arc<Self> {
        let examinations = Arc::new(Self { opens, work: Mutex::default() });
        let this = Arc::clone(&examinations);
        let ended = examinations.opens.proposer.ended().clone();
        tasks::spawn("examinations", async move { ended.run_until_cancelled(this.run()).await });
        examinations
    }

    async fn run(&self) {
        let mut changes = self.opens.replica.state_changes();
        let (mut awaiting_fence, mut poll_at) = (Vec::new(), Instant::now());
        self.watch(all_files);
        loop {
            let is_watching = !self.work.lock().watched.is_empty();
            let change = tokio::select! {
                biased;
                () = sleep_until(poll_at), if is_watching => {
                    self.refresh();
                    poll_at = Instant::now() + POLL_INTERVAL;
                    continue;
                }
                change = changes.recv() => change,
            };
            match change.as_deref() {
                Ok(StateChange::Applied { changes, .. }) => self.watch(|state| {
                    let changed = changes.opens.iter().filter_map(|id| state.open(*id));
                    let mut files = left_changing(state, changed);
                    files.extend(&changes.deletes);
                    // The opens of a node that is declared down do not change before its fence.
                    if !state.awaiting_fence().eq(awaiting_fence.iter().copied()) {
                        awaiting_fence = state.awaiting_fence().collect();
                        files.extend(state.left_changing_before_fence().map(|open| open.description.file));
                    }
                    files
                }),
                Err(RecvError::Closed) => return,
                _ => self.watch(all_files),
            }
        }
    }

    fn watch(&self, files: impl FnOnce(&State) -> Vec<FileKey>) {
        let files = self.opens.replica.read(files);
        self.work.lock().watched.extend(files);
    }

    /// Compares the jobs with the replicated state, and requests a process if one is needed.
    fn refresh(&self) {
        let Work { watched, jobs, running, requested_at } = &mut *self.work.lock();
        self.opens.replica.read(|state| {
            // A process in the storage would keep a drained node from releasing it.
            let here = self.opens.replica.id();
            let may_examine = state.node(here).is_some_and(Node::can_serve) && !state.is_drained(here);
            watched.retain(|file| {
                let share = self.share_of(state, *file);
                let due = if may_examine { state.examination_due(here, *file) } else { None };
                match share.zip(due) {
                    Some((_, due)) if jobs.get(file).is_some_and(|job| job.examination == due) => {}
                    Some((share, examination)) => {
                        let (share, since) = (share.clone(), Instant::now());
                        jobs.insert(*file, Job { examination, share, step: Step::Queued, since });
                    }
                    None => drop(jobs.remove(file)),
                }
                share.is_some()
            });
        });
        for (_, files) in running.extract_if(.., |process, _| is_ending_or_killed(*process)) {
            files.into_iter().for_each(|file| end(jobs, file, Step::Failed));
        }
        for job in jobs.values_mut() {
            if matches!(job.step, Step::NotMounted { at } if at.elapsed() >= RETRY_INTERVAL) {
                job.step = Step::Queued;
            }
        }
        if jobs.values().any(|job| job.step == Step::Queued)
            && running.len() < PROCESSES_MAX
            && requested_at.is_none_or(|at| at.elapsed() >= RETRY_INTERVAL)
        {
            *requested_at = Some(Instant::now());
            self.opens.key_filter.page().want_deleter();
        }
    }

    /// An open of `file` that was left changing, in the storage of this node.
    fn open_of<'a>(&self, state: &'a State, file: FileKey) -> Option<&'a Open> {
        state.opens_of_file_at(self.opens.replica.id(), file).find(|open| state.is_left_changing(open))
    }

    /// The share of `file`, if an open or a deletion has left it changing.
    fn share_of<'a>(&self, state: &'a State, file: FileKey) -> Option<&'a ShareName> {
        let deletion = state.delete_pending(file).filter(|it| it.file_state.is_some_and(|it| it.is_changing));
        self.open_of(state, file).map(|open| &open.description.share).or(deletion.map(|it| &it.share))
    }

    /// Waits for the examinations in `share`, which a client is entering. Its storage should now be mounted.
    /// The client does not wait for the files of a node that has yet to be fenced.
    pub(crate) async fn finish_in(&self, share: &ShareName) {
        let unfenced = self.opens.replica.read(|state| {
            BTreeSet::from_iter(state.left_changing_before_fence().map(|open| open.description.file))
        });
        self.finish(|file, job| job.share == *share && !unfenced.contains(&file)).await;
    }

    /// Waits for the examination of the file of `open`, if one is due.
    pub(crate) async fn finish_for(&self, open: DurableFileId) {
        let files = self.opens.replica.read(|state| left_changing(state, state.open(open).into_iter()));
        for file in files {
            self.finish_of(file).await;
        }
    }

    /// Waits for the examination of `file`, if one is due.
    pub(crate) async fn finish_of(&self, file: FileKey) {
        if self.opens.replica.read(|state| state.examination_due(self.opens.replica.id(), file)).is_some() {
            self.watch(|_| vec![file]);
            self.finish(|other, _| other == file).await;
        }
    }

    async fn finish(&self, is_wanted: impl Fn(FileKey, &Job) -> bool) {
        self.refresh();
        for (file, job) in &mut self.work.lock().jobs {
            if is_wanted(*file, job) && matches!(job.step, Step::NotMounted { .. }) {
                (job.step, job.since) = (Step::Queued, Instant::now());
            }
        }
        let is_awaited = |(file, job): (&FileKey, &Job)| {
            matches!(job.step, Step::Queued | Step::Running)
                && job.since.elapsed() < WAIT_MAX
                && is_wanted(*file, job)
        };
        while self.work.lock().jobs.iter().any(is_awaited) {
            sleep(CLIENT_POLL_INTERVAL).await;
        }
    }

    /// Assigns queued files of one share and user to `process`. Returns `None` if no file is queued.
    pub(crate) fn next(&self, process: u32) -> Option<Reply> {
        let Work { jobs, running, requested_at, .. } = &mut *self.work.lock();
        let (mut request, mut files) = (None, Vec::new());
        let (mut named, mut others) = (Vec::new(), 0);
        for (file, job) in jobs.iter_mut().filter(|(_, job)| job.step == Step::Queued) {
            let Some((place, name)) = self.describe(*file) else {
                job.step = Step::Failed;
                continue;
            };
            if *request.get_or_insert_with(|| place.clone()) == place {
                job.step = Step::Running;
                files.push((*file, job.examination));
                named.push(name);
            } else {
                others += 1;
            }
            if files.len() + others >= FILES_MAX {
                break;
            }
        }
        *requested_at = request.is_some().then(Instant::now);
        let request = shim_protocol::Examination { files: named, ..request? };
        running.insert(process, files);
        Some(Reply::Examine(Box::new(request)))
    }

    /// Returns where and as whom `file` is to be examined, and its name. Returns `None` if its record is not
    /// authentic, or is not Samba's.
    fn describe(&self, file: FileKey) -> Option<(shim_protocol::Examination, NamedFile)> {
        let replica = &self.opens.replica;
        let (open, deletion) =
            replica.read(|state| (self.open_of(state, file).cloned(), state.delete_pending(file).cloned()));
        let (share, path, image, known) = match open.map(|open| replica.verified(open).description) {
            Some(open) => (open.share, open.path, open.image, open.file_state),
            None => {
                let pending = deletion.filter(|it| replica.authenticator().accepts_deletion(file, it))?;
                (pending.share, pending.path, pending.image, pending.file_state)
            }
        };
        let image = OpenImage::decode(&image).ok()?;
        let place = shim_protocol::Examination {
            share: self.opens.smbd.shares.spelling(share.as_str().as_bytes()),
            directory: image.cookie().service_path.clone().into(),
            root_device: known?.root_device,
            owner: image.open_global().open_owner.to_string().into(),
            uid: image.entry().uid,
            groups: image.groups().map(Vec::from),
            files: Vec::new(),
        };
        Some((place, NamedFile { file: file_key(file), path: path.as_bytes().into() }))
    }

    /// Handles [`shim_protocol::Request::Examined`].
    pub(crate) async fn ended(&self, process: u32, found: &[Option<shim_protocol::FileStamp>]) {
        let Some(asked) = self.work.lock().running.remove(&process) else { return };
        let result = |(&(file, examination), stamp): (&(FileKey, Examination), &Option<_>)| {
            Some(FileExamined {
                file,
                stamp: stamp_of((*stamp)?),
                is_final: examination == Examination::Final,
            })
        };
        let files = Vec::from_iter(asked.iter().zip(found).filter_map(result));
        if !files.is_empty() {
            self.commit(Command::FilesExamined { node: self.opens.replica.id(), files }).await;
        }
        {
            let jobs = &mut self.work.lock().jobs;
            for (at, asked) in asked.into_iter().enumerate() {
                let step = match found.get(at) {
                    None => Step::NotMounted { at: Instant::now() },
                    Some(None) => Step::Failed,
                    // `refresh` removes the job, unless a process has changed the file again meanwhile.
                    Some(Some(_)) => Step::Queued,
                };
                end(jobs, asked, step);
            }
        }
        self.refresh();
    }

    /// Handles [`shim_protocol::Request::InDoubt`].
    pub(crate) async fn doubt(&self, open: DurableFileId) -> Reply {
        if let Some(Open { description, .. }) = self.opens.replica.verified_open(open) {
            let (share, path) = (description.share, description.path);
            warn!(durable_file_id = %open, %share, %path, "another program may have changed the file of a reclaimed handle; breaking its lease, and cancelling any delete-on-close");
        }
        // A node of an earlier release cannot decode the command. The shim breaks the lease in any case.
        if self.opens.replica.timeouts().version() < ClusterVersion::V7 {
            return Reply::Proceed;
        }
        if self.commit(Command::DoubtOpen { open }).await { Reply::Proceed } else { Reply::Exit }
    }

    /// Returns whether the command has been applied here.
    async fn commit(&self, command: Command) -> bool {
        let replica = &self.opens.replica;
        let applied = async {
            let (log_id, _) = replica.propose_until_answered(command).await?;
            replica.applied_through(log_id.index).await;
            Some(())
        };
        self.opens.proposer.ended().run_until_cancelled(applied).await.flatten().is_some()
    }
}

/// Moves a job on from [`Step::Running`], unless a later examination has replaced it.
fn end(jobs: &mut BTreeMap<FileKey, Job>, (file, examination): (FileKey, Examination), step: Step) {
    if let Some(job) =
        jobs.get_mut(&file).filter(|job| (job.examination, job.step) == (examination, Step::Running))
    {
        job.step = step;
    }
}

fn left_changing<'a>(state: &State, opens: impl Iterator<Item = &'a Open>) -> Vec<FileKey> {
    opens.filter(|open| state.is_left_changing(open)).map(|open| open.description.file).collect()
}

fn all_files(state: &State) -> Vec<FileKey> {
    let mut files = left_changing(state, state.opens());
    files.extend(state.deletes_pending().map(|(file, _)| file));
    files
}
