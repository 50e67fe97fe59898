//! Passes events to this process's [`Process`], and carries out its actions. It decides nothing.

use std::cell::RefCell;
use std::mem::ManuallyDrop;

use shim_core::{
    Action, Answer, Call, Event, Handle, HandleId, Mode, Process, Seen, SyncResult, Timer, Verdict,
};
use shim_protocol::{Database, Record, Request};

use super::view::Samba;
use super::{batch, evictions, output, requests, stamp, syncer};
use crate::abi::kept::{self, Scope};
use crate::abi::smbd::{self, Conn, Fsp};
use crate::abi::syslog::Problem;
use crate::abi::tevent::{self, Events};
use crate::abi::{databases, keeping_errno};
use crate::connection::{self, Reporter, chain_locks, client, outbox};
use crate::module::internal;
use crate::module::shares::dead_mount;
use crate::module::shares::tree_connect::{self, Protected};
use crate::self_fence;

thread_local! {
    // This is never dropped, because Samba may still close files while the process exits.
    static PROCESS: ManuallyDrop<RefCell<Process<Samba>>> = ManuallyDrop::new(RefCell::new(Process::new(Samba)));
}

pub(crate) fn start() {
    let before_request = |request: &Request| drop(run(Event::Asks(request)));
    let _ = connection::REPORTER.set(Reporter { before_request, forked: || drop(run(Event::Forked)) });
}

/// Returns when the process has nothing left to do for the event. Keeps `errno`.
pub(crate) fn run(mut event: Event) -> Option<Verdict> {
    keeping_errno(|| {
        let mut verdict = None;
        loop {
            let mut answer = None;
            // An action may cause further events, so the process is not borrowed meanwhile.
            for action in PROCESS.with(|process| process.borrow_mut().step(event)) {
                match action {
                    Action::Call(call) => answer = Some(answer_to(call)),
                    Action::Return(returned) => verdict = Some(returned),
                    action => carry_out(action),
                }
            }
            let Some(answer) = answer else { return verdict };
            event = Event::Answer(answer);
        }
    })
}

/// Asks the process something. `query` must not call into Samba's VFS or databases.
pub(crate) fn query<R>(query: impl FnOnce(&Process<Samba>) -> R) -> R {
    PROCESS.with(|process| query(&process.borrow()))
}

/// See [`Process::has_effects`]. This may be called from any thread, and at any time.
pub(crate) fn has_effects() -> bool {
    PROCESS.with(|process| process.try_borrow().is_ok_and(|process| process.has_effects()))
}

/// Describes a handle for an event that makes it known. The process is told when Samba frees it.
pub(crate) fn introduce(fsp: Fsp) -> Handle {
    let id = fsp.id();
    kept::on_free(id.0, |id| drop(run(Event::Freed(HandleId(id)))));
    Handle { id, file: fsp.base().unwrap_or(fsp).file_id(), tree: fsp.conn().id() }
}

/// The id of a handle that the process knows.
pub(crate) fn known(fsp: Fsp) -> Option<HandleId> {
    Fsp::id_at(fsp.address()).filter(|id| query(|process| process.file_of(*id)).is_some())
}

pub(crate) fn mode_of(share: Option<Protected>) -> Mode {
    match share {
        Some(Protected { is_persistent: true, .. }) => Mode::Persistent,
        Some(Protected { is_relaxed: false, .. }) => Mode::Strict,
        _ => Mode::Relaxed,
    }
}

pub(crate) fn mode_in(conn: Conn) -> Mode {
    mode_of(tree_connect::protection(conn))
}

/// Reads the state of a file. `confirms` asks until when it counts as unchanged.
pub(crate) fn examine(fsp: Fsp, confirms: bool) -> Option<Seen> {
    let (stamp, unchanged_until_ns) = evictions::confirm(confirms, || Some(stamp::of(fsp)?.stamp))?;
    Some(Seen { stamp, unchanged_until_ns })
}

/// Call this with the result of each sync before the process learns of it.
pub(crate) fn noted(result: SyncResult) -> SyncResult {
    if let SyncResult::Failed(error) = result {
        dead_mount::hold_back(error);
        Problem::SyncFailed.log_once();
    }
    result
}

fn answer_to(call: Call) -> Answer {
    let scope = Scope::new();
    let synced = |(file, result)| Answer::Synced(file, noted(result));
    let answer = match call {
        Call::Sync { plan, through, is_awaited } => {
            let result = syncer::start(&plan, through, is_awaited, on_wake);
            return result.map_or(Answer::Done, |result| synced((plan.file, result)));
        }
        Call::Reserve(plan) => {
            return syncer::reserve(&plan).map_or(Answer::Done, |result| synced((plan.file, result)));
        }
        Call::AwaitSync(file) => return syncer::wait_for_one(file).map_or(Answer::Done, synced),
        Call::SyncLater { plan, handle } => {
            Fsp::of(handle, &scope).is_some_and(|fsp| batch::add(&plan, fsp)).then_some(Answer::Done)
        }
        Call::Ask { request, records } => connection::ask_now(&request, records).map(Answer::Reply),
        Call::Examine { handle, confirms } => {
            Fsp::of(handle, &scope).and_then(|fsp| examine(fsp, confirms)).map(Answer::Seen)
        }
        Call::Continue => Some(Answer::Done),
        Call::Find(path) => {
            Conn::of(path.tree, &scope).and_then(|conn| internal::id_of(conn, &path.name)).map(Answer::Found)
        }
    };
    answer.unwrap_or(Answer::Failed)
}

fn carry_out(action: Action) {
    match action {
        Action::Send { report, request, mut records } => {
            refresh(&mut records);
            connection::tell(&request, records, move |reply| drop(run(Event::Committed { report, reply })));
        }
        Action::FinishReports => outbox::finish(),
        Action::HoldOutput(response) => {
            if !output::raise_barrier(response, || drop(run(Event::CannotHold(None)))) {
                run(Event::CannotHold(Some(response)));
            }
        }
        Action::ReleaseOutput(response) => output::remove_barrier(response),
        Action::Complete { request, error } => requests::complete_later(tevent::Request(request), error),
        Action::Abandon(request) => {
            tevent::Request(request).abandon();
            client::reset();
        }
        Action::Reset => output::discard(),
        Action::Forget(file) => syncer::forget(file),
        Action::Impersonate(handle) => {
            // SAFETY: the file is open.
            Fsp::of(handle, &Scope::new()).map(|fsp| unsafe { smbd::change_to_user_and_service_by_fsp(fsp) });
        }
        Action::SetTimer(timer, delay) => {
            let expires: fn() = match timer {
                Timer::Tick => || drop(run(Event::Timer(Timer::Tick))),
                Timer::Deferred => || drop(run(Event::Timer(Timer::Deferred))),
            };
            // Without the timer, an open would stay unknown or dirty for ever.
            if !Events::main().is_some_and(|events| events.after(delay, expires)) {
                self_fence::end_process();
            }
        }
        Action::Call(_) | Action::Return(_) => unreachable!("`run` has taken them"),
    }
}

/// Reads the share modes of a deferred report anew. With a chain lock, that read could deadlock.
fn refresh(records: &mut [Record]) {
    for own in records.iter_mut().filter(|record| record.database == Database::Locking && !chain_locks::any())
    {
        // The copy would become outdated behind other reports.
        outbox::finish();
        own.value = databases::stored(own.database, &own.key).ok().flatten().or(own.value.take());
    }
}

fn on_wake() {
    syncer::reset_waker();
    while let Some((file, result)) = syncer::take_ended(None) {
        run(Event::SyncEnded { file, result: noted(result) });
    }
}
