//! Chooses the handles to rehearse, and interprets the results.
//!
//! As soon as a new user of a share appears, one of that user's handles is rehearsed. This is repeated after
//! each change to `smb.conf` or the local accounts. After that, the handles are rehearsed in turn, starting
//! with those that have never been tried.
//!
//! If a handle fails here, the node that holds it rehearses it too. If it fails there as well, the problem
//! lies with that one handle. Otherwise the problem lies with this node.

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::hash::{BuildHasher, RandomState};
use std::net::IpAddr;
use std::time::{Duration, Instant};

use cluster::replica::Replica;
use proto::pb::ops::v1::{Cost, Finding};
use samba::OpenImage;
use samba::config::{SambaConfig, ShareSection};
use samba::records::file_key;
use shim_protocol::{NOT_OFFERED, Rehearsal};
use statedb::{CopiedOpens, Directory, DurableFileId, NodeId, Open, OpenDescription, ShareName, Sid};
use support::health_warning::{Topic, finding};

use super::job::{Job, Urgency};
use crate::process::file_state;

/// The maximum number of routine jobs that wait for their turn.
const ROUTINE_MAX: usize = 4;

/// The maximum number of urgent jobs at a time, which is roughly what fits into one round.
const URGENT_MAX: usize = 64;

/// The maximum number of failed handles that are tracked.
const FAILED_MAX: usize = 256;
/// The maximum number of failed handles for each user, so that one user cannot fill the list.
const FAILED_OF_USER_MAX: usize = 2;

/// How long a successful rehearsal is remembered for a user who no longer has any handles.
const PROOF_KEPT_FOR: Duration = Duration::from_secs(60);

/// When the rehearsal of a handle fails here, the node that owns the handle repeats it for comparison. We
/// wait at most this long for its result, because that node may be unable to rehearse.
const OWNER_TIMEOUT: Duration = Duration::from_secs(10);

/// FILE_WRITE_DATA and FILE_APPEND_DATA (MS-SMB2 2.2.13.1.1).
const WRITES: u32 = 0x2 | 0x4;

/// Identifies a user of a share. Read access and write access are rehearsed separately.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct User {
    share: ShareName,
    sid: Sid,
    writes: bool,
}

impl User {
    fn of(open: &OpenDescription) -> Self {
        Self {
            share: open.share.clone(),
            sid: open.durable_owner.clone(),
            writes: open.granted_access.0 & WRITES != 0,
        }
    }
}

/// A handle that could be tried next.
struct Candidate {
    rank: Rank,
    open: OpenDescription,
}

/// Orders the candidates. The handle with the lowest rank is tried first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Rank {
    was_tried: bool,
    /// Whether the file may currently be written to. Such files are tried later, because on a cluster file
    /// system, examining a file slows down its writer.
    is_changing: bool,
    random: u64,
}

struct HandleJob {
    job: Job,
    user: User,
    /// Whether this node holds the handle, and rehearses it only because it has failed on another node.
    is_own: bool,
    failing_since: Option<Instant>,
}

impl HandleJob {
    /// Updates the job's path and expected file state from `open`. If the handle has been closed, `open` is
    /// `None`, and the job tests only whether the user can access the share. That keeps users with
    /// short-lived handles covered.
    fn follow(&mut self, open: Option<&OpenDescription>) {
        let Job { rehearsal, urgency, last, .. } = &mut self.job;
        let path = open.map_or("", |open| &open.path).as_bytes();
        let state = open.map_or(rehearsal.state, |open| file_state::for_smbd(open.file_state));
        let is_renamed_or_closed = rehearsal.path != path;
        // Discard a first failure if the client has since changed, renamed or closed the file, because that
        // may have caused the failure.
        let is_explained =
            *urgency == Urgency::FailedOnce && (is_renamed_or_closed || rehearsal.state != state);
        if is_explained || (is_renamed_or_closed && last.is_some()) {
            *urgency = Urgency::Untried;
        }
        rehearsal.path = path.into();
        rehearsal.state = state;
    }
}

/// Whether a failed rehearsal is caused by the handle itself or by this node.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Cause {
    Unknown,
    Handle,
    Node,
}

#[derive(Default)]
pub(super) struct HandleJobs {
    jobs: BTreeMap<DurableFileId, HandleJob>,
    /// The next handle to rehearse for each user who has handles on other nodes. The last scan chose these
    /// handles.
    candidates: BTreeMap<User, Candidate>,
    /// All users with handles on other nodes, as of the last scan.
    users: BTreeSet<User>,
    /// The time of the last successful rehearsal for each user.
    proved_at: BTreeMap<User, Instant>,
    tried: HashSet<DurableFileId>,
    /// The share's root for each of the `users`, if the share has no fixed path.
    roots: BTreeMap<User, Directory>,
    /// The shares that have handles on any node.
    pub(super) shares: BTreeSet<ShareName>,
}

impl HandleJobs {
    /// Finds the users that have handles on other nodes. The call blocks for about a microsecond per open.
    pub(super) fn scan(&mut self, opens: &CopiedOpens, here: NodeId) {
        let random = RandomState::new();
        let tried = std::mem::take(&mut self.tried);
        self.candidates.clear();
        self.users.clear();
        self.shares.clear();
        for open in opens.iter() {
            let description = &open.description;
            let id = description.durable_file_id;
            self.shares.insert(description.share.clone());
            self.tried.extend(tried.get(&id));
            if node_of(open).is_none_or(|node| node == here) || description.is_only_listed() {
                continue;
            }
            let user = User::of(description);
            let rank = Rank {
                was_tried: tried.contains(&id),
                is_changing: description.file_state.is_none_or(|state| state.is_changing),
                random: random.hash_one(id),
            };
            if !self.jobs.contains_key(&id) && self.candidates.get(&user).is_none_or(|best| rank < best.rank)
            {
                self.candidates.insert(user.clone(), Candidate { rank, open: description.clone() });
            }
            self.users.insert(user);
        }
        self.proved_at.retain(|user, at| self.users.contains(user) || at.elapsed() < PROOF_KEPT_FOR);
        self.roots.retain(|user, _| self.users.contains(user));
    }

    /// The roots of the rehearsed users in shares without a fixed path, each with the name of its share.
    pub(super) fn roots(&self) -> Vec<(ShareName, Directory)> {
        self.roots.iter().map(|(user, root)| (user.share.clone(), root.clone())).collect()
    }

    /// Forgets all successes, so that everything is tried again after a change to the configuration or the
    /// accounts.
    pub(super) fn invalidate(&mut self) {
        self.proved_at.clear();
        self.tried.clear();
        self.jobs.values_mut().for_each(|handle| handle.job.try_again());
    }

    /// Adds and removes jobs to match the replicated state. `asked` lists the handles whose rehearsal has
    /// failed on other nodes. `is_usable` returns whether the handles of a given share can be rehearsed.
    pub(super) fn plan(
        &mut self,
        replica: &Replica,
        config: &SambaConfig,
        asked: &BTreeSet<DurableFileId>,
        is_usable: impl Fn(&ShareName) -> bool,
    ) {
        let find = |id, is_own| {
            let is_there = |open: &Open| node_of(open).is_some_and(|node| (node == replica.id()) == is_own);
            let open = replica.verified_open(id).filter(is_there)?.description;
            (!open.image.is_empty()).then_some(open)
        };
        let new_job = |open: OpenDescription, is_own, urgency| {
            let job = Job::new(reclaim_of(&open, config)?, urgency);
            Some((
                open.durable_file_id,
                HandleJob { job, user: User::of(&open), is_own, failing_since: None },
            ))
        };
        for id in asked {
            if !self.jobs.contains_key(id) {
                self.jobs.extend(find(*id, true).and_then(|open| new_job(open, true, Urgency::Untried)));
            }
        }
        self.candidates.retain(|user, _| is_usable(&user.share));
        for (user, urgency) in self.next_users() {
            let candidate = self.candidates.remove(&user).expect("only candidates are chosen");
            let open = replica.authenticator().verified(candidate.open);
            let Some((id, handle)) = new_job(open, false, urgency) else { continue };
            let Rehearsal { has_fixed_path, directory, .. } = &handle.job.rehearsal;
            // The root `/` belongs to a VFS module such as `ceph`. It is not a path on this machine.
            if !has_fixed_path && directory != b"/" {
                self.roots.insert(user, Directory::new(&String::from_utf8_lossy(directory)));
            }
            self.jobs.insert(id, handle);
        }
        self.jobs.retain(|id, handle| {
            let open = find(*id, handle.is_own);
            let is_needed = match handle.is_own {
                true => open.is_some() && asked.contains(id),
                false => self.users.contains(&handle.user),
            };
            handle.follow(open.as_ref());
            is_needed && is_usable(&handle.user.share)
        });
    }

    /// Chooses the users who get a new job, within the limits for urgent and routine jobs.
    fn next_users(&self) -> Vec<(User, Urgency)> {
        let waiting = Vec::from_iter(self.jobs.values().filter(|handle| handle.job.last.is_none()));
        let urgent = waiting.iter().filter(|handle| handle.job.is_urgent()).count();
        let has_room = self.failed().count() < FAILED_MAX;
        let mut users = Vec::from_iter(self.eligible().filter(|_| has_room));
        users.sort_by_key(|(user, candidate)| (candidate.rank.was_tried, self.proved_at.get(user)));
        let (proved, new): (Vec<_>, Vec<_>) =
            users.into_iter().map(|(user, _)| user).partition(|user| self.proved_at.contains_key(user));
        let new = new.into_iter().take(URGENT_MAX.saturating_sub(urgent));
        let proved = proved.into_iter().take(ROUTINE_MAX.saturating_sub(waiting.len() - urgent));
        let new = new.map(|user| (user.clone(), Urgency::Untried));
        new.chain(proved.map(|user| (user.clone(), Urgency::Routine))).collect()
    }

    /// Returns the candidate handles that may get a new job. A user is skipped if one of their jobs is still
    /// waiting to run, or if [`FAILED_OF_USER_MAX`] of their handles have already failed.
    fn eligible(&self) -> impl Iterator<Item = (&User, &Candidate)> {
        let mut taken = BTreeMap::<_, usize>::new();
        for handle in self.jobs.values().filter(|handle| !handle.is_own) {
            *taken.entry(&handle.user).or_default() +=
                if handle.job.last.is_none() { FAILED_OF_USER_MAX } else { 1 };
        }
        self.candidates
            .iter()
            .filter(move |(user, _)| taken.get(user).is_none_or(|count| *count < FAILED_OF_USER_MAX))
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = (DurableFileId, &Job)> {
        self.jobs.iter().map(|(id, handle)| (*id, &handle.job))
    }

    pub(super) fn iter_mut(&mut self) -> impl Iterator<Item = (DurableFileId, &mut Job)> {
        self.jobs.iter_mut().map(|(id, handle)| (*id, &mut handle.job))
    }

    pub(super) fn get_mut(&mut self, id: DurableFileId) -> Option<&mut Job> {
        self.jobs.get_mut(&id).map(|handle| &mut handle.job)
    }

    /// Records the successes of a round and removes their jobs. Failed jobs stay, so that they are retried.
    pub(super) fn settle(&mut self) {
        self.jobs.retain(|id, handle| {
            if handle.job.failure().is_some() {
                if handle.failing_since.is_none() {
                    handle.failing_since = Some(Instant::now());
                    // Forget this user's last success, so that another of their handles is rehearsed soon.
                    // That shows whether the failure affects all of their handles.
                    self.proved_at.remove(&handle.user);
                }
            } else if handle.job.last.is_some() && !handle.is_own {
                self.proved_at.insert(handle.user.clone(), handle.job.tried_at);
                self.tried.insert(*id);
                return false;
            }
            true
        });
    }

    fn failed(&self) -> impl Iterator<Item = (&DurableFileId, &HandleJob)> {
        self.jobs.iter().filter(|(_, handle)| !handle.is_own && handle.job.failure().is_some())
    }

    /// Returns the ids of the handles whose rehearsal has failed here, for `NodeReport.failed_handles`.
    pub(super) fn failed_ids(&self) -> Vec<u64> {
        self.failed().filter(|(_, handle)| !handle.job.hangs()).map(|(id, _)| id.0).collect()
    }

    /// Returns the rehearsal results for handles that this node holds, for `NodeReport.own_handles`.
    pub(super) fn own_results(&self) -> BTreeMap<u64, bool> {
        let tried = self.jobs.iter().filter(|(_, handle)| handle.is_own && handle.job.last.is_some());
        tried.map(|(id, handle)| (id.0, handle.job.failure().is_none())).collect()
    }

    /// Returns a share in which some user has no conclusive rehearsal yet. `of_owners` maps a handle's id to
    /// whether its rehearsal succeeded on the node that owns the handle.
    pub(super) fn untried(&self, of_owners: &BTreeMap<u64, bool>) -> Option<&ShareName> {
        let urgent = self.jobs.values().filter(|handle| !handle.is_own && handle.job.is_urgent());
        let undecided = self.failed().filter(|(id, handle)| cause(**id, handle, of_owners) == Cause::Unknown);
        let in_jobs = urgent.chain(undecided.map(|(_, handle)| handle)).map(|handle| &handle.user);
        let without_room =
            self.eligible().map(|(user, _)| user).filter(|user| !self.proved_at.contains_key(user));
        in_jobs.chain(without_room).next().map(|user| &user.share)
    }

    /// Returns the findings about handles whose rehearsal has failed. `may_get_storage` returns true for a
    /// share whose storage may stay unmounted until it is needed.
    pub(super) fn findings(
        &self,
        of_owners: &BTreeMap<u64, bool>,
        may_get_storage: impl Fn(&ShareName) -> bool,
    ) -> Vec<Finding> {
        let (absent, failed): (Vec<_>, Vec<_>) = self.failed().partition(|(_, handle)| {
            handle.job.answer().is_some_and(|result| result.is_empty) && may_get_storage(&handle.user.share)
        });
        let mut findings = Vec::from_iter(absent.first().map(|(_, handle)| {
            Topic::Standby
                .finding(Cost::Attention, format!("it lacks the storage of share {}", handle.user.share))
        }));
        let mut describe = |wanted, finding_with: &dyn Fn(String) -> Finding| {
            let mut matching = failed.iter().filter(|(id, handle)| cause(**id, handle, of_owners) == wanted);
            let Some((id, handle)) = matching.next() else { return };
            let more = if matching.next().is_some() { ", nor some others" } else { "" };
            let why = handle.job.failure().unwrap_or_default();
            findings
                .push(finding_with(format!("the handle {id} of share {}{more}: {why}", handle.user.share)));
        };
        describe(Cause::Node, &|what| finding(Cost::Protection, format!("it could not give back {what}")));
        // If the rehearsals fail for several users and succeed for none, reclaims are probably broken in
        // general. Report that with a higher severity than the failure of individual handles. A share that
        // `smbd` does not offer is no sign of this, because its rehearsal ends before the reclaim.
        let offered = failed.iter().filter(|(_, handle)| {
            handle.job.answer().is_none_or(|result| result.failure != NOT_OFFERED.as_bytes())
        });
        let failed_users = BTreeSet::from_iter(offered.map(|(_, handle)| &handle.user.sid));
        let do_all_fail = failed_users.len() > 1 && self.proved_at.is_empty();
        let (topic, cost) =
            if do_all_fail { (Topic::Reclaim, Cost::Protection) } else { (Topic::Handle, Cost::Attention) };
        describe(Cause::Handle, &|what| topic.finding(cost, format!("no node could give back {what}")));
        findings
    }
}

fn cause(id: DurableFileId, handle: &HandleJob, of_owners: &BTreeMap<u64, bool>) -> Cause {
    let may_get_answer = handle.failing_since.is_none_or(|since| since.elapsed() < OWNER_TIMEOUT);
    match of_owners.get(&id.0) {
        _ if handle.job.hangs() => Cause::Node,
        Some(false) => Cause::Handle,
        None if may_get_answer => Cause::Unknown,
        Some(true) | None => Cause::Node,
    }
}

/// Returns the node to which the open's client is connected. Returns `None` for opens that are not rehearsed,
/// because they are disconnected or marked delete-on-close.
fn node_of(open: &Open) -> Option<NodeId> {
    open.connected_through().filter(|_| !open.description.delete_on_close).map(|owner| owner.node)
}

/// Builds the rehearsal that simulates a reclaim of this open. Returns `None` if the open has no valid copy
/// of Samba's records.
fn reclaim_of(open: &OpenDescription, config: &SambaConfig) -> Option<Rehearsal> {
    let image = OpenImage::decode(&open.image).ok()?;
    Some(Rehearsal {
        share: open.share.as_str().into(),
        has_fixed_path: config.section_of(&open.share).is_none_or(ShareSection::has_fixed_path),
        owner: image.open_global().open_owner.to_string().into(),
        client: open.client_address.parse::<IpAddr>().map(|ip| ip.to_string()).unwrap_or_default().into(),
        directory: image.cookie().service_path.clone().into(),
        path: open.path.as_bytes().into(),
        file: file_key(open.file),
        state: file_state::for_smbd(open.file_state),
        access: image.entry().access_mask.0,
        groups: image.groups().map(Vec::from),
    })
}
