//! Chooses the handles to rehearse, and interprets the results.
//!
//! As soon as a new user of a share appears, one of that user's handles is rehearsed. This is repeated after
//! each change to `smb.conf` or the local accounts. After that, the handles are rehearsed in turn, starting
//! with those that have never been tried.
//!
//! If a handle fails here, the node that holds it rehearses it too. If it fails there as well, the problem
//! lies with that one handle. Otherwise the problem lies with this node.
//!
//! # CephFS
//!
//! A mount that has looked up a file keeps capabilities for its directories, and cannot be told to return
//! them. If its machine dies, changes in those directories wait for the fence. So on a CephFS mount, only the
//! node that holds a handle looks for its file. The others check the user's access to the share, and all
//! compare the user's Unix ids. With the same ids on the same file system, they would get the same result. If
//! the ids differ, they look for the file too.

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::hash::{BuildHasher, RandomState};
use std::net::IpAddr;
use std::path::Path;
use std::time::{Duration, Instant};

use cluster::replica::Replica;
use health::{Kind, Topic};
use proto::pb::ops::v1::{Facts, Finding};
use samba::OpenImage;
use samba::config::SambaConfig;
use samba::records::file_key;
use shim_protocol::{NOT_OFFERED, Rehearsal};
use statedb::{Directory, DurableFileId, NodeId, Open, OpenDescription, ShareName, Sid};
use support::mounts::{Mount, Mounts};

use super::job::{Job, Urgency};
use crate::process::file_state;

/// Lets the nodes compare the uid and the groups with which they would open a user's files.
pub const UNIX_IDS: Kind = Kind {
    topic: Topic::Settings,
    what: "the Unix identity of user",
    advice: "compare `id` for that user",
    is_of_shares: false,
    is_complete: false,
};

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
    /// Whether the user's handles on this node are meant, and not those on other nodes.
    is_here: bool,
}

impl User {
    fn of(open: &OpenDescription, is_here: bool) -> Self {
        Self {
            share: open.share.clone(),
            sid: open.durable_owner.clone(),
            writes: open.granted_access.0 & WRITES != 0,
            is_here,
        }
    }

    /// The subject of the user's [`UNIX_IDS`].
    fn subject(&self) -> String {
        format!("{} in share {}", self.sid.0, self.share)
    }
}

/// What determines how a handle is rehearsed.
pub(super) struct Surroundings<'a> {
    pub(super) config: &'a SambaConfig,
    pub(super) mounts: &'a Mounts,
    /// The subjects of the [`UNIX_IDS`] that differ between the nodes.
    pub(super) differing_users: &'a BTreeSet<String>,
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
    is_asked: bool,
    /// Whether the share's root depends on the user.
    has_own_root: bool,
    /// Whether the share may come from an `include` for this user. `smbd` never forgets such a share, so the
    /// job needs a process that has not read the files of other users.
    needs_new_process: bool,
    failing_since: Option<Instant>,
}

impl HandleJob {
    /// Returns `None` if the open has no valid copy of Samba's records.
    fn new(open: &OpenDescription, is_here: bool, urgency: Urgency, here: &Surroundings<'_>) -> Option<Self> {
        let image = OpenImage::decode(&open.image).ok()?;
        let user = User::of(open, is_here);
        let directory = &image.cookie().service_path;
        let section = here.config.section_of(&open.share);
        let has_own_root = section.is_some_and(|section| !section.has_fixed_path());
        let may_be_included =
            section.is_none_or(|section| section.name != open.share) && here.config.may_include(&open.share);
        // A share from an `include` has its own path, even if `[homes]` would answer to its name too.
        let has_included_path = may_be_included
            && section.is_some_and(|it| it.path.as_os_str().is_empty() || !it.may_be_at(directory));
        let root = Path::new(directory);
        let mount = here.mounts.lasting_of(root);
        let is_on_cephfs =
            mount.is_some_and(Mount::is_cephfs) && here.mounts.lasting_of(&root.join(&*open.path)) == mount;
        let spares_directories = is_on_cephfs && !is_here && !here.differing_users.contains(&user.subject());
        let rehearsal = Rehearsal {
            share: open.share.as_str().into(),
            has_fixed_path: !has_own_root || has_included_path,
            owner: image.open_global().open_owner.to_string().into(),
            client: open.client_address.parse::<IpAddr>().map(|ip| ip.to_string()).unwrap_or_default().into(),
            directory: directory.clone().into(),
            path: open.path.as_bytes().into(),
            file: file_key(open.file),
            state: file_state::for_smbd(open.file_state),
            access: image.entry().access_mask.0,
            groups: image.groups().map(Vec::from),
            // A file that is marked for deletion is about to disappear.
            is_user_only: spares_directories || open.delete_on_close,
        };
        Some(Self {
            job: Job::new(rehearsal, urgency),
            user,
            is_asked: false,
            has_own_root,
            needs_new_process: may_be_included,
            failing_since: None,
        })
    }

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
        rehearsal.is_user_only |= open.is_some_and(|open| open.delete_on_close);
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
    /// All users whose handles are rehearsed, as of the last scan.
    users: BTreeSet<User>,
    /// The time of the last successful rehearsal for each user.
    proved: BTreeMap<User, Instant>,
    /// The Unix ids of each user, as of that rehearsal. They outlive it, so that a difference stays known.
    ids: BTreeMap<User, String>,
    tried: HashSet<DurableFileId>,
    /// The share's root for each of the `users`, if the share has no fixed path.
    roots: BTreeMap<User, Directory>,
    /// The shares that have handles on any node.
    pub(super) shares: BTreeSet<ShareName>,
    /// A client of another node for which this machine has a static ARP entry.
    pub(super) static_client: Option<String>,
}

impl HandleJobs {
    /// Finds the users that have handles on other nodes, and with `has_cephfs` also here. `static_entries`
    /// are the addresses with static ARP entries. The call blocks for about a microsecond per open.
    pub(super) fn scan<'a>(
        &mut self,
        opens: impl Iterator<Item = &'a Open>,
        here: NodeId,
        has_cephfs: bool,
        static_entries: &[String],
    ) {
        self.static_client = None;
        let random = RandomState::new();
        let tried = std::mem::take(&mut self.tried);
        self.candidates.clear();
        self.users.clear();
        self.shares.clear();
        for open in opens {
            let description = &open.description;
            let id = description.durable_file_id;
            self.shares.insert(description.share.clone());
            self.tried.extend(tried.get(&id));
            let Some(is_here) = node_of(open).map(|node| node == here) else { continue };
            if (is_here && !has_cephfs) || description.is_only_listed() {
                continue;
            }
            if !is_here && static_entries.iter().any(|address| *address == *description.client_address) {
                self.static_client = Some(description.client_address.to_string());
            }
            let user = User::of(description, is_here);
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
        self.proved.retain(|user, at| self.users.contains(user) || at.elapsed() < PROOF_KEPT_FOR);
        self.ids.retain(|user, _| self.users.contains(user) || self.proved.contains_key(user));
        self.roots.retain(|user, _| self.users.contains(user));
    }

    /// The roots of the rehearsed users in shares without a fixed path, each with the name of its share.
    pub(super) fn roots(&self) -> Vec<(ShareName, Directory)> {
        self.roots.iter().map(|(user, root)| (user.share.clone(), root.clone())).collect()
    }

    /// Forgets all successes, so that everything is tried again after a change to the configuration or the
    /// accounts.
    pub(super) fn invalidate(&mut self) {
        self.proved.clear();
        self.tried.clear();
        self.jobs.values_mut().for_each(|handle| handle.job.try_again());
    }

    /// Forgets the successes of the users with these subjects of [`UNIX_IDS`].
    pub(super) fn invalidate_users(&mut self, is_meant: impl Fn(&String) -> bool) {
        self.proved.retain(|user, _| !is_meant(&user.subject()));
    }

    /// Adds and removes jobs to match the replicated state. `asked` lists the handles whose rehearsal has
    /// failed on other nodes. `is_usable` returns whether the handles of a given share can be rehearsed.
    pub(super) fn plan(
        &mut self,
        replica: &Replica,
        here: &Surroundings<'_>,
        asked: &BTreeSet<DurableFileId>,
        is_usable: impl Fn(&ShareName) -> bool,
    ) {
        let find = |id, is_own| {
            let is_there = |open: &Open| node_of(open).is_some_and(|node| (node == replica.id()) == is_own);
            let open = replica.verified_open(id).filter(is_there)?.description;
            (!open.image.is_empty()).then_some(open)
        };
        for id in asked {
            if !self.jobs.contains_key(id) {
                let job =
                    find(*id, true).and_then(|open| HandleJob::new(&open, true, Urgency::Untried, here));
                self.jobs.extend(job.map(|job| (*id, HandleJob { is_asked: true, ..job })));
            }
        }
        self.candidates.retain(|user, _| is_usable(&user.share));
        for (user, urgency) in self.next_users() {
            let candidate = self.candidates.remove(&user).expect("only candidates are chosen");
            let open = replica.authenticator().verified(candidate.open);
            let Some(handle) = HandleJob::new(&open, user.is_here, urgency, here) else { continue };
            let (id, directory) = (open.durable_file_id, &handle.job.rehearsal.directory);
            // The root `/` belongs to a VFS module such as `ceph`. It is not a path on this machine.
            if handle.has_own_root && directory != b"/" {
                self.roots.insert(user, Directory::new(&String::from_utf8_lossy(directory)));
            }
            self.jobs.insert(id, handle);
        }
        self.jobs.retain(|id, handle| {
            let open = find(*id, handle.user.is_here);
            let is_needed = match handle.is_asked {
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
        users.sort_by_key(|(user, candidate)| (candidate.rank.was_tried, self.proved.get(user).copied()));
        let (proved, new): (Vec<_>, Vec<_>) =
            users.into_iter().map(|(user, _)| user).partition(|user| self.proved.contains_key(user));
        let new = new.into_iter().take(URGENT_MAX.saturating_sub(urgent));
        let proved = proved.into_iter().take(ROUTINE_MAX.saturating_sub(waiting.len() - urgent));
        let new = new.map(|user| (user.clone(), Urgency::Untried));
        new.chain(proved.map(|user| (user.clone(), Urgency::Routine))).collect()
    }

    /// Returns the candidate handles that may get a new job. A user is skipped if one of their jobs is still
    /// waiting to run, or if [`FAILED_OF_USER_MAX`] of their handles have already failed.
    fn eligible(&self) -> impl Iterator<Item = (&User, &Candidate)> {
        let mut taken = BTreeMap::<_, usize>::new();
        for handle in self.jobs.values().filter(|handle| !handle.is_asked) {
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

    /// The roots of the rehearsed handles, in shares whose root depends on the user.
    pub(super) fn own_roots(&self) -> impl Iterator<Item = &[u8]> {
        self.jobs
            .values()
            .filter(|handle| handle.has_own_root)
            .map(|handle| &handle.job.rehearsal.directory[..])
    }

    pub(super) fn iter_mut(&mut self) -> impl Iterator<Item = (DurableFileId, &mut Job)> {
        self.jobs.iter_mut().map(|(id, handle)| (*id, &mut handle.job))
    }

    pub(super) fn needs_new_process(&self, id: DurableFileId) -> bool {
        self.jobs.get(&id).is_some_and(|handle| handle.needs_new_process)
    }

    /// The shares in which the rehearsal of a handle has succeeded.
    pub(super) fn proved_shares(&self) -> impl Iterator<Item = &ShareName> {
        self.proved.keys().map(|user| &user.share)
    }

    /// The shares in which a rehearsal has failed because of its handle, and not because of this node.
    pub(super) fn shares_with_refused(&self, of_owners: &BTreeMap<u64, bool>) -> Vec<&ShareName> {
        let refused = self.failed().filter(|(id, handle)| cause(**id, handle, of_owners) == Cause::Handle);
        refused.map(|(_, handle)| &handle.user.share).collect()
    }

    /// The Unix ids of the users whose rehearsal has succeeded.
    pub(super) fn unix_ids(&self) -> Facts {
        UNIX_IDS.facts(self.ids.iter().map(|(user, ids)| (user.subject(), ids)))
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
                    self.proved.remove(&handle.user);
                }
            } else if handle.job.last.is_some() && !handle.is_asked {
                let ids =
                    handle.job.answer().map(|result| String::from_utf8_lossy(&result.root).into_owned());
                self.ids.insert(handle.user.clone(), ids.unwrap_or_default());
                self.proved.insert(handle.user.clone(), handle.job.tried_at);
                self.tried.insert(*id);
                return false;
            }
            true
        });
    }

    fn failed(&self) -> impl Iterator<Item = (&DurableFileId, &HandleJob)> {
        self.jobs.iter().filter(|(_, handle)| !handle.is_asked && handle.job.failure().is_some())
    }

    /// Returns the ids of the handles whose rehearsal has failed here, for `NodeReport.failed_handles`.
    pub(super) fn failed_ids(&self) -> Vec<u64> {
        self.failed().filter(|(_, handle)| !handle.job.hangs()).map(|(id, _)| id.0).collect()
    }

    /// Returns the rehearsal results for handles that this node holds, for `NodeReport.own_handles`.
    pub(super) fn own_results(&self) -> BTreeMap<u64, bool> {
        let tried = self.jobs.iter().filter(|(_, handle)| handle.user.is_here && handle.job.last.is_some());
        tried.map(|(id, handle)| (id.0, handle.job.failure().is_none())).collect()
    }

    /// Returns a share in which some user has no conclusive rehearsal yet. `of_owners` maps a handle's id to
    /// whether its rehearsal succeeded on the node that owns the handle.
    pub(super) fn untried(&self, of_owners: &BTreeMap<u64, bool>) -> Option<&ShareName> {
        let urgent = self.jobs.values().filter(|handle| !handle.is_asked && handle.job.is_urgent());
        let undecided = self.failed().filter(|(id, handle)| cause(**id, handle, of_owners) == Cause::Unknown);
        let in_jobs = urgent.chain(undecided.map(|(_, handle)| handle)).map(|handle| &handle.user);
        let without_room =
            self.eligible().map(|(user, _)| user).filter(|user| !self.proved.contains_key(user));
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
        let shares = |handles: &[&(&DurableFileId, &HandleJob)]| {
            BTreeSet::from_iter(handles.iter().map(|(_, handle)| handle.user.share.clone()))
        };
        let mut findings = Vec::from_iter(absent.first().map(|(_, handle)| {
            let text = format!("it lacks the storage of share {}", handle.user.share);
            Topic::Standby.in_shares(shares(&Vec::from_iter(&absent)), text)
        }));
        let mut describe = |wanted, topic: Topic, who: &str| {
            let matching =
                Vec::from_iter(failed.iter().filter(|(id, handle)| cause(**id, handle, of_owners) == wanted));
            let Some((id, handle)) = matching.first() else { return };
            let more = if matching.len() > 1 { ", nor some others" } else { "" };
            let why = handle.job.failure().unwrap_or_default();
            let text = format!("{who} give back the handle {id} of share {}{more}: {why}", handle.user.share);
            findings.push(topic.in_shares(shares(&matching), text));
        };
        describe(Cause::Node, Topic::Reclaim, "it could not");
        // If the rehearsals fail for several users and succeed for none, reclaims are probably broken in
        // general. That is more than the failure of individual handles. A share that
        // `smbd` does not offer is no sign of this, because its rehearsal ends before the reclaim.
        let offered = failed.iter().filter(|(_, handle)| {
            handle.job.answer().is_none_or(|result| result.failure != NOT_OFFERED.as_bytes())
        });
        let failed_users = BTreeSet::from_iter(offered.map(|(_, handle)| &handle.user.sid));
        let do_all_fail = failed_users.len() > 1 && self.proved.is_empty();
        describe(Cause::Handle, if do_all_fail { Topic::Reclaim } else { Topic::Handle }, "no node could");
        let mut failures = BTreeMap::<_, usize>::new();
        failed.iter().for_each(|(_, handle)| *failures.entry(&handle.user).or_default() += 1);
        failures.retain(|user, count| *count >= FAILED_OF_USER_MAX && self.candidates.contains_key(*user));
        findings.extend(failures.keys().next().map(|user| {
            let text = format!(
                "several rehearsals fail for a user of share {}, so that user's other handles may be lost too",
                user.share
            );
            Topic::Untried.in_shares(BTreeSet::from_iter(failures.keys().map(|user| &user.share)), text)
        }));
        findings
    }
}

fn cause(id: DurableFileId, handle: &HandleJob, of_owners: &BTreeMap<u64, bool>) -> Cause {
    let may_get_answer = handle.failing_since.is_none_or(|since| since.elapsed() < OWNER_TIMEOUT);
    match of_owners.get(&id.0) {
        _ if handle.job.hangs() => Cause::Node,
        _ if handle.user.is_here => Cause::Handle,
        Some(false) => Cause::Handle,
        None if may_get_answer => Cause::Unknown,
        Some(true) | None => Cause::Node,
    }
}

/// Returns the node to which the open's client is connected. A disconnected open is not rehearsed.
fn node_of(open: &Open) -> Option<NodeId> {
    open.connected_through().map(|owner| owner.node)
}
