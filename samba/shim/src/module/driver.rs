//! Feeds the [`shim_core::Machine`] of each file, and carries out its actions. The machine makes all
//! decisions about announcements, syncs and reports.

use std::cell::{Cell, RefCell};
use std::mem::{self, ManuallyDrop};
use std::rc::Rc;
use std::time::Duration;

use shim_core::{Action, Announcement, Audience, Change, Machine, Marks, Mode, SyncResult, Wait};
use shim_protocol::{BACKGROUND_SYNC_THREAD, FileState, Reply, Request};

use super::files::{self, File, Open, Unreported};
use super::output::{self, Barrier};
use super::pending::{self, Hold, Response};
use super::sync::Plan;
use super::task::{Task, Waker};
use super::tree_connect::{self, Protected};
use super::unsynced::{self, Part};
use super::{dead_mount, evictions, kernel_locks, stamp};
use crate::abi::smbd::{self, Conn, FileId, Flag, Fsp};
use crate::abi::syslog::Problem;
use crate::abi::tevent::Events;
use crate::connection::{self, deferred, outbox};
use crate::self_fence;

/// The interval of [`Machine::tick`].
const TICK: Duration = Duration::from_millis(100);

/// How many syncs a process runs at the same time. Each takes a thread. For a further one, the process
/// blocks.
const SYNCS_MAX: usize = 128;

/// No tick starts a sync while this many are running, so that the others remain for responses.
const BACKGROUND_SYNCS_MAX: usize = SYNCS_MAX / 2;

/// A sync that a machine has asked for.
enum Running {
    Thread(Task<SyncResult>),
    /// Only the event loop can complete this one.
    Modules(Rc<Cell<Option<SyncResult>>>),
}

/// What the current request has done to `strict` files, and so what its response has to wait for.
#[derive(Default)]
pub(super) struct Effects {
    /// The files whose changes the response acknowledges.
    pub(super) changed: Vec<FileId>,
    /// The files whose changes this or any later response could reveal.
    pub(super) revealed: Vec<FileId>,
    /// The files of asynchronous writes that have ended. These may belong to any request in progress.
    pub(super) written: Vec<FileId>,
    /// The response, if it already waits for a file.
    pub(super) response: Option<Rc<Response>>,
}

thread_local! {
    static RUNNING: ManuallyDrop<RefCell<Vec<(FileId, Running)>>> = ManuallyDrop::default();
    static EFFECTS: ManuallyDrop<RefCell<Effects>> = ManuallyDrop::default();
    static WAKER: Cell<Option<Waker>> = const { Cell::new(None) };
    static IS_TICKING: Cell<bool> = const { Cell::new(false) };
}

pub(super) fn effects<R>(action: impl FnOnce(&mut Effects) -> R) -> R {
    EFFECTS.with(|effects| action(&mut effects.borrow_mut()))
}

/// Whether a file has been changed or revealed, and no response has been made to wait for it. This may be
/// called from any thread, and at any time.
pub(super) fn has_effects() -> bool {
    let has_any = |Effects { changed, revealed, written, response }: &Effects| {
        [changed, revealed, written].iter().any(|files| !files.is_empty())
            || response.as_ref().is_some_and(Response::waits)
    };
    EFFECTS.with(|effects| effects.try_borrow().is_ok_and(|effects| has_any(&effects)))
}

/// Notes that a response waits for the asynchronous writes of `file` that have ended.
pub(super) fn awaits_writes(file: FileId) {
    effects(|effects| effects.written.retain(|written| *written != file));
}

fn running<R>(action: impl FnOnce(&mut Vec<(FileId, Running)>) -> R) -> R {
    RUNNING.with(|running| action(&mut running.borrow_mut()))
}

/// Passes an event to the machine of a file, and carries out the resulting actions.
pub(super) fn feed(file: FileId, event: impl FnOnce(&mut Machine<Rc<Response>>)) {
    files::with(file, |known| event(&mut known.machine));
    while let Some(action) = files::with(file, |known| known.machine.next_action()).flatten() {
        match action {
            Action::Sync => start_sync(file),
            Action::Announce(announcement) => announce(file, announcement),
            Action::Report { is_changing } => report(file, is_changing),
            Action::Release(response, result) => {
                response.note(result);
                if kernel_locks::needs_report(file) {
                    feed(file, Machine::settles);
                }
                if kernel_locks::is_locked(file) || response.awaits_reports.get() {
                    outbox::keep_for(&file.key(), response);
                }
            }
        }
    }
    if files::with(file, |known| known.machine.needs_ticks()) == Some(true) {
        tick_later();
    }
    files::forget_if_unused(file);
}

pub(super) fn is_strict(file: FileId) -> bool {
    files::with(file, |known| known.is_strict()) == Some(true)
}

fn mode_of(share: Option<Protected>) -> Mode {
    match share {
        Some(Protected { is_persistent: true, .. }) => Mode::Persistent,
        Some(Protected { is_relaxed: false, .. }) => Mode::Strict,
        _ => Mode::Relaxed,
    }
}

/// Notes a new handle. `has_changed` says whether its CREATE has made or overwritten the file.
pub(super) fn opened(fsp: Fsp, has_changed: bool) {
    let file = files::add_handle(fsp);
    let mode = mode_of(tree_connect::protection(fsp.conn()));
    files::with(file, |known| known.machine.requires(mode));
    if has_changed {
        files::note_change(fsp, file);
        feed(file, |machine| machine.finds(Change::Metadata));
        notice_changes(file);
        acknowledge(file);
    } else if is_strict(file) && !fsp.open().is_null() {
        effects(|effects| effects.revealed.push(file));
    }
}

/// Starts protecting the file of an open that has become durable. Returns the file state that the cluster
/// records with it, or `None` if the file cannot be examined.
pub(super) fn protect(fsp: Fsp, id: u32, share: Protected, has_created: bool) -> Option<FileState> {
    let read = || Some(stamp::of(fsp)?.stamp);
    let (synced, unchanged_until_ns) = evictions::confirm(evictions::concern(fsp), read)?;
    let file = prepare_open(fsp, share);
    // A new file is usually written next. No other client has it open, so the open announces those writes.
    let marks =
        Marks { changes_data: has_created, ..files::with(file, |known| known.machine.current_marks())? };
    let state = FileState {
        synced,
        is_changing: marks.is_changing,
        unchanged_until_ns,
        born_ns: fsp.birth_time_ns().unwrap_or(0),
        is_dirty: marks.is_dirty,
        root_device: share.root_device,
        ..FileState::default()
    };
    add_open(fsp, id, &state, marks);
    Some(state)
}

/// Like [`protect`], for a reclaimed open. `known` is the file state that the cluster has recorded.
pub(super) fn protect_reclaimed(fsp: Fsp, id: u32, share: Protected, known: &FileState) {
    let file = prepare_open(fsp, share);
    // Each change of an examined file needs an announcement, because that makes the examination void.
    let is_changing = known.is_changing && known.examined.is_none();
    add_open(fsp, id, known, Marks { is_changing, ..Marks::default() });
    if known.examined.is_some() {
        feed(file, |machine| machine.may_be_unsynced());
    }
}

/// Makes this process responsible for the changes that any process has left unsynced in the file of a durable
/// open. In `strict` mode, this starts their sync, so that it runs while the open is committed.
fn prepare_open(fsp: Fsp, share: Protected) -> FileId {
    let file = files::add_handle(fsp);
    let has_times = unsynced::changes(file, Part::Times).is_some();
    let never_rests = evictions::may_bring_future_time(fsp);
    feed(file, |machine| {
        machine.requires(mode_of(Some(share)));
        if never_rests {
            machine.never_rests();
        }
        if has_times {
            machine.may_be_unsynced();
        }
    });
    notice_changes(file);
    if is_strict(file) {
        let response = effects(|effects| {
            effects.revealed.push(file);
            effects.changed.contains(&file).then(|| Rc::clone(effects.response.get_or_insert_default()))
        });
        feed(file, |machine| machine.responds(response.unwrap_or_default(), Wait::Clients, false));
    }
    file
}

fn add_open(fsp: Fsp, id: u32, state: &FileState, marks: Marks) {
    let Some((fsp, file)) = files::handle_at(fsp.address()) else { return };
    let (reported, locks) = (files::handle_state(fsp), Unreported::of(fsp));
    files::with(file, |known| {
        known.opens.push(Open { fsp, id, reported, locks, is_disconnecting: false });
        if known.opens.len() == 1 {
            known.reported = state.synced;
            known.confirmations.note_report(true);
        }
    });
    feed(file, |machine| machine.opens(marks));
}

/// Tells the machine of the unsynced changes of any process, unless it has been told of the same ones.
fn notice_changes(file: FileId) {
    let entries = unsynced::entries(file);
    let is_new = |known: &mut File| {
        let before = mem::replace(&mut known.noticed, entries);
        entries.iter().zip(before).any(|(entry, before)| entry.is_some() && *entry != before)
    };
    if files::with(file, is_new) == Some(true) {
        feed(file, |machine| machine.finds(Change::Metadata));
    }
}

/// Makes `response` wait until everything that it could reveal of a `strict` file is synced.
pub(super) fn reveal(file: FileId, response: &Rc<Response>) {
    if is_strict(file) {
        notice_changes(file);
        feed(file, |machine| {
            // A write may have reached the page cache before its end is known.
            let wait = if machine.has_change_in_flight() { Wait::NewSync } else { Wait::Clients };
            machine.responds(Rc::clone(response), wait, false);
        });
    }
}

/// Holds all further output until `response` is released. See [`Hold::Output`].
pub(super) fn hold_output(response: Rc<Response>, acknowledges: bool) {
    fn wait() {
        wait_for(|_| true);
        outbox::finish();
    }
    if response.waits() {
        if let Some(_barrier) = Barrier::raise(wait) {
            return response.hold(Hold::Output { _barrier, acknowledges });
        }
        wait();
    }
    if response.waits() || (acknowledges && response.error().is_some()) {
        output::discard();
    }
}

/// Makes the response to the current request wait for the changes of a `strict` file.
fn acknowledge(file: FileId) {
    if is_strict(file) {
        effects(|effects| (!effects.changed.contains(&file)).then(|| effects.changed.push(file)));
    }
}

/// A change in flight. Samba cancels an asynchronous write by freeing its request, which drops this value.
/// The write may still reach the file, at a time that we are never told.
pub(super) struct Changing {
    file: FileId,
    change: Change,
}

impl Changing {
    /// Returns when the change may begin.
    pub(super) fn begin(conn: Conn, file: FileId, change: Change) -> Self {
        Self::begin_for(audience(file, change), conn, file, change)
    }

    /// Like [`Self::begin`], for the removal of a name. The CLOSE of a file's only open needs no announcement
    /// for that: after a failover, the file is either gone or as it was.
    pub(super) fn begin_unlink(conn: Conn, file: FileId) -> Self {
        let is_closing = files::closing_only_open(&file.key()).is_some();
        let audience = if is_closing { Audience::Nobody } else { audience(file, Change::Metadata) };
        Self::begin_for(audience, conn, file, Change::Metadata)
    }

    fn begin_for(audience: Audience, conn: Conn, file: FileId, change: Change) -> Self {
        let changing = Self { file, change };
        unsynced::begin(file, changing.part());
        let mode = mode_of(tree_connect::protection(conn));
        files::all(|files| files.entry(file).or_default().machine.requires(mode));
        feed(file, |machine| machine.change_begins(change, audience));
        changing
    }

    /// Ends a change that the current request has made.
    pub(super) fn end(self) {
        if self.change != Change::Incidental {
            acknowledge(self.file);
        }
        self.finish();
    }

    /// Ends an asynchronous write. All output waits for it, unless its own response does.
    pub(super) fn end_async(self) {
        if is_strict(self.file) {
            awaits_writes(self.file);
            effects(|effects| effects.written.push(self.file));
        }
        self.finish();
    }

    fn finish(self) {
        let ended = ManuallyDrop::new(self);
        unsynced::end(ended.file, ended.part());
        feed(ended.file, |machine| machine.change_ends(ended.change));
    }

    fn part(&self) -> Part {
        if self.change == Change::Incidental { Part::Times } else { Part::Inode }
    }
}

impl Drop for Changing {
    fn drop(&mut self) {
        unsynced::end(self.file, self.part());
        files::with(self.file, |known| {
            known.machine.never_rests();
            known.machine.change_ends(self.change);
        });
    }
}

fn audience(file: FileId, change: Change) -> Audience {
    let key = file.key();
    let own = files::with(file, |known| known.open_ids()).unwrap_or_default();
    match own[..] {
        [] if !self_fence::page().is_some_and(|page| page.may_track_file(&key)) => Audience::Nobody,
        [_] if change != Change::Data && files::closes_only_open(&key) => Audience::Nobody,
        [open] if deferred::is_alone(open, &key) => Audience::Own,
        _ => Audience::Others,
    }
}

/// Notes that an entry for `file` was added to or removed from a directory.
pub(super) fn directory_changes(file: FileId, directory: Fsp) {
    unsynced::note(file, Part::Entry);
    // SAFETY: `disconnect` forgets the directory before Samba frees the connection.
    let changed = (unsafe { directory.conn().kept() }, directory.name().path().into());
    files::with(file, |known| {
        (!known.directories.contains(&changed)).then(|| known.directories.push(changed))
    });
    // A request for the old or the new name would reveal the change without a handle of the file.
    if is_strict(file) {
        effects(|effects| effects.revealed.push(file));
    }
}

/// Notes that this process breaks the leases of a file. The sidecar may announce a change on its behalf,
/// which only a report ends.
pub(crate) fn note_break(file: FileId) {
    let is_owner = |known: &mut File| !known.opens.is_empty() && !known.machine.needs_ticks();
    if files::with(file, is_owner) == Some(true) {
        files::with(file, |known| known.machine.finds(Change::Incidental));
        tick_later();
    }
}

fn announce(file: FileId, Announcement { changes_data, is_dirty, is_repeated }: Announcement) {
    let opens = files::with(file, |known| known.open_ids()).unwrap_or_default();
    let is_dirty = is_dirty || (changes_data && kernel_locks::has_rival(file));
    let request = Request::Changing { file: file.key(), opens, is_repeated, changes_data, is_dirty };
    if connection::ask(&request) != Some(Reply::Proceed) && !is_repeated {
        files::with(file, |known| known.machine.announcement_fails());
    }
}

/// If this fails, the cluster goes on treating the file as being changed, and its opens as dirty.
fn report(file: FileId, is_changing: bool) {
    let opens = files::with(file, |known| Vec::from_iter(known.opens.iter().map(|open| open.fsp)));
    let opens = opens.unwrap_or_default();
    let is_concerned = !is_changing && opens.iter().copied().any(evictions::concern);
    let read = || Some(stamp::of(*opens.first()?)?.stamp);
    let Some((synced, unchanged_until_ns)) = evictions::confirm(is_concerned, read) else { return };
    let opens = files::with(file, |known| {
        known.confirmations.note_report(known.reported != synced);
        known.reported = synced;
        known.write_time_ns = Some(synced.write_time_ns);
        known.open_ids()
    });
    let opens = opens.unwrap_or_default();
    let request = Request::Synced { file: file.key(), opens, is_changing, unchanged_until_ns, synced };
    connection::tell(file.key(), &request, drop);
}

/// Chooses what to sync for a file. If possible, the plan uses the handle `through`.
pub(super) fn plan(file: FileId, through: Option<Fsp>) -> Plan {
    let known = files::with(file, |it| (it.handles.clone(), it.directories.clone(), it.found_at.clone()));
    let (mut handles, directories, found_at) = known.unwrap_or_default();
    handles.retain(|handle| handle.fsp.descriptor().is_some());
    let (streams, own): (Vec<_>, Vec<_>) = handles.iter().partition(|it| it.fsp.name().stream().is_some());
    let rank = |it: &&files::Handle| (it.fsp.has(Flag::Pathref), Some(it.fsp) != through, !it.has_changed);
    let best = own.into_iter().min_by_key(rank).map(|handle| handle.fsp);
    let mut plan = Plan::default();
    if let Some(fsp) = best.or_else(|| streams.iter().find_map(|stream: &&files::Handle| stream.fsp.base())) {
        plan.add_file(fsp);
    } else if let Some((conn, path)) = found_at {
        plan.add_path(conn, &path);
    }
    let is_needed =
        |it: &&&files::Handle| it.has_changed && !it.fsp.has(Flag::Pathref) && it.fsp.base().is_some();
    streams.iter().filter(is_needed).for_each(|stream| plan.add_stream(stream.fsp));
    directories.iter().for_each(|(conn, path)| plan.add_directory(*conn, path));
    plan
}

fn start_sync(file: FileId) {
    let waiting = files::with(file, |known| {
        let is_usable = |fsp: &Fsp| known.handles.iter().any(|it| it.fsp == *fsp) && !fsp.has(Flag::Closing);
        let through = known.machine.waiting().filter_map(|response| response.handle()).find(is_usable);
        (known.machine.waiting().next().is_some(), through, mem::take(&mut known.closed))
    });
    let (is_awaited, through, closed) = waiting.unwrap_or_default();
    let waker =
        WAKER.with(|slot| Waker::in_slot(slot, on_wake)).filter(|_| running(|all| all.len()) < SYNCS_MAX);
    let may_start =
        |plan: &Plan| through.is_some_and(|fsp| fsp.conn().bypasses_kernel() && plan.is_only_of(fsp));
    let sync = match (plan(file, through).duplicate(), waker.zip(Events::main())) {
        (Ok(duplicates), waker) => {
            let duplicates = closed.into_iter().fold(duplicates, |all, closed| all.join(closed));
            let Some((waker, _)) = waker else { return end_sync(file, duplicates.sync()) };
            let name = if is_awaited { "sync" } else { BACKGROUND_SYNC_THREAD };
            Running::Thread(Task::start(name, || duplicates.sync(), move || waker.wake()))
        }
        (Err(plan), Some((waker, events))) if closed.is_empty() && may_start(&plan) => {
            let ended = Ended { result: SyncResult::Cancelled, slot: Rc::default(), waker };
            let slot = Rc::clone(&ended.slot);
            plan.start(events, move |result| ended.with(result));
            Running::Modules(slot)
        }
        (Err(plan), _) => {
            return end_sync(file, closed.into_iter().map(|it| it.sync()).fold(plan.run(), SyncResult::max));
        }
    };
    running(|all| all.push((file, sync)));
}

/// Delivers the result of a sync through the modules when it is dropped, which also happens on cancellation.
struct Ended {
    result: SyncResult,
    slot: Rc<Cell<Option<SyncResult>>>,
    waker: Waker,
}

impl Ended {
    fn with(mut self, result: SyncResult) {
        self.result = result;
    }
}

impl Drop for Ended {
    fn drop(&mut self) {
        self.slot.set(Some(self.result));
        self.waker.wake();
    }
}

fn end_sync(file: FileId, result: SyncResult) {
    note_result(file, result);
    files::with(file, |known| {
        known.machine.sync_ends(result);
        if known.machine.is_synced() {
            known.directories.clear();
        }
    });
}

/// Notes the end of a sync that the machine has not asked for.
pub(super) fn end_other_sync(file: FileId, result: SyncResult) {
    note_result(file, result);
    feed(file, |machine| machine.other_sync_ends(result));
}

fn note_result(file: FileId, result: SyncResult) {
    if let SyncResult::Failed(error) = result {
        dead_mount::hold_back(error);
        Problem::SyncFailed.log_once();
        deferred::send_for(&file.key());
        outbox::finish();
    }
}

/// Takes a sync that has ended from [`RUNNING`], if it is of a file that `is_wanted` accepts.
fn take_ended(is_wanted: impl Fn(FileId) -> bool) -> Option<(FileId, SyncResult)> {
    running(|all| {
        let mut wanted = all.iter().enumerate().filter(|(_, (file, _))| is_wanted(*file));
        let (at, result) = wanted.find_map(|(at, (_, sync))| match sync {
            Running::Thread(task) => Some((at, task.result()?)),
            Running::Modules(slot) => Some((at, slot.get()?)),
        })?;
        Some((all.remove(at).0, result))
    })
}

fn on_wake() {
    WAKER.get().into_iter().for_each(Waker::reset);
    while let Some((file, result)) = take_ended(|_| true) {
        impersonate_user_of(file);
        end_sync(file, result);
        feed(file, |_| ());
    }
}

/// Blocks until the files that `is_wanted` accepts have no sync left, apart from those through the modules.
pub(super) fn wait_for(is_wanted: impl Fn(FileId) -> bool) {
    let wait_for_thread = || {
        let is_next =
            |(file, sync): &mut (FileId, Running)| is_wanted(*file) && matches!(sync, Running::Thread(_));
        let (file, Running::Thread(task)) = running(|all| all.extract_if(.., is_next).next())? else {
            return None;
        };
        Some((file, task.wait().unwrap_or(SyncResult::Failed(libc::EIO))))
    };
    while let Some((file, result)) = take_ended(&is_wanted).or_else(wait_for_thread) {
        end_sync(file, result);
        feed(file, |_| ());
    }
}

/// Completes all syncs, before Samba ends the tree connect `conn`. The process may then exit, and the storage
/// may be unmounted.
pub(super) fn disconnect(conn: Conn) {
    pending::abandon_closes_in(conn);
    for file in effects(mem::take).changed {
        feed(file, |machine| machine.responds(Rc::default(), Wait::Clients, false));
    }
    wait_for(|_| true);
    files::all(|all| {
        for known in all.values_mut() {
            known.directories.retain(|(of, _)| *of != conn);
            known.found_at.take_if(|(of, _)| *of == conn);
        }
    });
}

/// Syncs a file and reports it, if the cluster does not know it as it is.
pub(super) fn settle(fsp: Fsp) {
    let file = fsp.file_id();
    let is_touched = stamp::of(fsp).is_some_and(|found| {
        let compare = |known: &mut File| {
            let is_touched = !known.machine.needs_ticks() && known.reported != found.stamp;
            // After the report, the next LOCK would find nothing.
            if is_touched && known.reported.write_time_ns != found.stamp.write_time_ns {
                known.note_foreign_change(Some(found.stamp));
            }
            is_touched
        };
        files::with(file, compare) == Some(true)
    });
    let may_be_unsynced = is_touched || is_listed(file);
    feed(file, |machine| {
        if is_touched || machine.needs_ticks() {
            if may_be_unsynced {
                machine.may_be_unsynced();
            }
            machine.settles();
        }
    });
}

fn is_listed(file: FileId) -> bool {
    unsynced::has_client_changes(file) || unsynced::changes(file, Part::Times).is_some()
}

/// Whether this process has synced the file, and no process of this `smbd` has changed it since.
pub(super) fn is_synced(file: FileId) -> bool {
    files::with(file, |known| known.machine.is_proved_synced()) == Some(true) && !is_listed(file)
}

/// Switches to the user of a handle of the file, as Samba's own callbacks do. Call this only from the event
/// loop, because it does not switch back.
pub(super) fn impersonate_user_of(file: FileId) {
    let is_of_client = |fsp: &Fsp| !fsp.open().is_null() && !fsp.has(Flag::Closing);
    if let Some(fsp) =
        files::with(file, |known| known.handles.iter().map(|it| it.fsp).find(is_of_client)).flatten()
    {
        // SAFETY: the file is open.
        unsafe { smbd::change_to_user_and_service_by_fsp(fsp) };
    }
}

fn tick_later() {
    if !IS_TICKING.get() {
        IS_TICKING.set(Events::main().is_some_and(|events| events.after(TICK, tick)));
    }
}

fn tick() {
    IS_TICKING.set(false);
    deferred::send_due();
    let changed = files::all(|all| {
        Vec::from_iter(all.iter().filter(|(_, known)| known.machine.needs_ticks()).map(|(file, _)| *file))
    });
    for file in changed {
        if running(|all| all.len()) >= BACKGROUND_SYNCS_MAX {
            return tick_later();
        }
        impersonate_user_of(file);
        // The report will include the changes of other processes, so they have to be synced too.
        let is_listed = is_listed(file);
        feed(file, |machine| {
            if is_listed {
                machine.may_be_unsynced();
            }
            machine.tick();
        });
    }
}
