//! The state machine for the changes that one process makes to one file.

use std::collections::VecDeque;

/// After this many [ticks](Machine::tick) without a client's change, the file is synced and reported.
pub(crate) const QUIET_TICKS: u8 = 10;

/// The maximum number of concurrent syncs of one file. It matches the eight writes that Windows keeps in
/// flight when it copies a file. Any further writes wait, and are then synced together.
const SYNCS_MAX: u8 = 8;

/// An error number of the operating system.
pub type Errno = i32;

/// When changes are acknowledged. A file has the highest mode of the handles that it has had.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Mode {
    /// Before they are synced.
    #[default]
    Relaxed,
    /// When they are synced.
    Strict,
    /// Like `Strict`, for a persistent handle. Samba gives such a handle back even if it is dirty.
    Persistent,
}

/// What an operation changes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Change {
    /// Contents or size.
    Data,
    /// Times, attributes, names or named streams.
    Metadata,
    /// Something that no response acknowledges, such as Samba's own update of the write time.
    Incidental,
}

/// The protected opens that a change concerns.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Audience {
    /// There are none.
    Nobody,
    /// Only opens of this process.
    Own,
    /// There may be opens of other processes, and new ones can appear between two changes.
    Others,
}

/// What the cluster knows of the changes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Marks {
    /// The file is being changed.
    pub(crate) is_changing: bool,
    /// The changes include the data.
    pub(crate) changes_data: bool,
    /// The opens of this process are dirty.
    pub(crate) is_dirty: bool,
}

/// The contents of [`shim_protocol::Request::Changing`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Announcement {
    /// Whether the data change.
    pub(crate) changes_data: bool,
    /// Whether the opens of this process become dirty.
    pub(crate) is_dirty: bool,
    /// Whether only opens that have appeared since the last announcement need it.
    pub(crate) is_repeated: bool,
}

/// What a response waits for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Wait {
    /// Nothing. It only collects the error of an earlier sync.
    Nothing,
    /// The sync of the changes that clients have made.
    Clients,
    /// The sync of all changes, including the incidental ones.
    Everything,
    /// A sync that begins now, because the file may have changes that this process does not know.
    NewSync,
}

/// How a sync has ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum SyncResult {
    /// The changes that had ended before it began are on stable storage.
    Done,
    /// Its result is unknown, so it has to be repeated.
    Cancelled,
    /// The storage may have lost data.
    Failed(Errno),
}

/// What the process has to do. `R` stands for a response.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Action<R> {
    /// Start a sync of the file. Its end is the event [`Machine::sync_ends`].
    Sync,
    /// Commit an announcement before the next action. If that fails, call [`Machine::announcement_fails`].
    Announce(Announcement),
    /// Report the file's current size and times. This makes the opens clean. The process need not wait for
    /// the commit, but no later announcement may overtake it.
    Report {
        /// Whether the file stays in the state "being changed".
        is_changing: bool,
    },
    /// The response no longer waits for this file. After an error, it must not report success.
    Release(R, Result<(), Errno>),
}

/// The changes of one file in one process. The methods that take `&mut self` are the events. After each of
/// them, carry out [`Self::next_action`] until it returns `None`.
#[derive(Debug)]
pub(crate) struct Machine<R> {
    mode: Mode,
    /// Whether the process has durable opens of the file.
    has_opens: bool,
    changes: Changes,
    round: Round,
    responses: VecDeque<Response<R>>,
    cluster: Cluster,
    /// Whether a sync has failed or was impossible. The page cache may then differ from the storage for ever.
    has_failed: bool,
    /// The error of a sync that no client has got yet.
    error: Option<Errno>,
}

/// Changes are numbered from 1 in the order in which they end.
#[derive(Debug, Default)]
struct Changes {
    in_flight: u32,
    last: u64,
    /// The last change that was not incidental.
    last_of_client: u64,
    /// The last change that needs no further sync.
    synced: u64,
    quiet_ticks: u8,
    /// Whether the file can change at any time without an event.
    never_rest: bool,
}

/// Syncs that overlap. Linux reports a write error to only one of them, regardless of whose data were lost.
/// So they have one result, which is known when the last of them has ended.
#[derive(Debug, Default)]
struct Round {
    running: u8,
    /// The last change that a sync of the round covers.
    covers: u64,
    /// The worst result so far. Once there is one, no sync joins, so that the round ends.
    result: Option<SyncResult>,
}

#[derive(Debug)]
struct Response<R> {
    response: R,
    /// The last change that it waits for.
    waits_for: u64,
    /// Whether it can tell the client of an error.
    takes_error: bool,
    error: Option<Errno>,
}

/// What the cluster knows, and what it has yet to be told.
#[derive(Debug, Default)]
struct Cluster {
    marks: Marks,
    announcement: Option<Announcement>,
    /// Whether the file may differ from its last report.
    is_outdated: bool,
    /// Whether an outdated file is to be synced and reported now.
    settles: bool,
    /// Whether the file's times are to be reported before the changes end.
    wants_times: bool,
}

impl<R> Default for Machine<R> {
    fn default() -> Self {
        Self {
            mode: Mode::default(),
            has_opens: false,
            changes: Changes { quiet_ticks: QUIET_TICKS, ..Changes::default() },
            round: Round::default(),
            responses: VecDeque::new(),
            cluster: Cluster::default(),
            has_failed: false,
            error: None,
        }
    }
}

/// The events.
impl<R> Machine<R> {
    /// The file gets a handle, durable or not, that needs this mode.
    pub(crate) fn requires(&mut self, mode: Mode) {
        self.mode = self.mode.max(mode);
    }

    /// The file gets a durable open, which the cluster knows with `marks`. A new open has
    /// [`Self::current_marks`].
    pub(crate) fn opens(&mut self, marks: Marks) {
        let known = if self.has_opens { self.cluster.marks } else { marks };
        self.cluster.marks = Marks {
            is_changing: known.is_changing && marks.is_changing,
            changes_data: known.changes_data && marks.changes_data,
            is_dirty: known.is_dirty && marks.is_dirty,
        };
        self.cluster.is_outdated |= marks.is_changing;
        self.has_opens = true;
        let Marks { is_changing, is_dirty, .. } = self.current_marks();
        if is_changing {
            self.announce(false, is_dirty);
        }
    }

    /// The last durable open of the file in this process ends.
    pub(crate) fn closes(&mut self) {
        self.has_opens = false;
        self.cluster = Cluster::default();
    }

    /// A change is about to begin. It may begin when there is no action left.
    pub(crate) fn change_begins(&mut self, change: Change, audience: Audience) {
        self.changes.in_flight += 1;
        self.cluster.settles = false;
        if audience == Audience::Nobody {
            return;
        }
        let changes_data = change == Change::Data;
        self.announce(changes_data, self.makes_dirty(change));
        if audience == Audience::Others {
            let repeated = Announcement { changes_data, is_dirty: false, is_repeated: true };
            self.cluster.announcement.get_or_insert(repeated);
        }
    }

    /// A change has ended, perhaps with an error.
    pub(crate) fn change_ends(&mut self, change: Change) {
        self.changes.in_flight = self.changes.in_flight.saturating_sub(1);
        self.changes.count(change);
    }

    /// The file can change from now on without an event, as after a write that Samba has cancelled.
    pub(crate) fn never_rests(&mut self) {
        self.changes.never_rest = true;
    }

    /// The file has a change that may not be synced, and for which the machine has had no other event.
    pub(crate) fn finds(&mut self, change: Change) {
        self.changes.count(change);
        self.cluster.is_outdated |= self.has_opens;
        if self.makes_dirty(change) {
            self.announce(false, true);
        }
    }

    /// Something else may have left a change unsynced, which the next report would include.
    pub(crate) fn may_be_unsynced(&mut self) {
        if self.is_synced() {
            self.finds(Change::Incidental);
        }
    }

    /// A response is ready, and has to `wait`. `takes_error` says whether it can tell the client of an error.
    /// If so, it also gets the error of an earlier sync, which the kernel does not report twice.
    pub(crate) fn responds(&mut self, response: R, wait: Wait, takes_error: bool) {
        if wait == Wait::NewSync {
            self.changes.count(Change::Incidental);
        }
        let waits_for = match wait {
            Wait::Nothing => 0,
            Wait::Clients => self.changes.last_of_client,
            Wait::Everything | Wait::NewSync => self.changes.last,
        };
        let error = self.error.filter(|_| takes_error);
        self.responses.push_back(Response { response, waits_for, takes_error, error });
    }

    /// A sync that [`Action::Sync`] has started ends.
    pub(crate) fn sync_ends(&mut self, result: SyncResult) {
        self.other_sync_ends(result);
        self.round.running = self.round.running.saturating_sub(1);
        self.round.result = self.round.result.max(Some(result));
        if self.round.running > 0 {
            return;
        }
        let Round { covers, result, .. } = std::mem::take(&mut self.round);
        match result {
            Some(SyncResult::Done) => self.changes.synced = covers,
            // The error may concern any data that were in the page cache, so it fails all waiting responses.
            Some(SyncResult::Failed(error)) => {
                self.changes.synced = self.changes.last;
                self.responses.iter_mut().for_each(|response| response.error = Some(error));
            }
            Some(SyncResult::Cancelled) | None => {}
        }
    }

    /// A sync of the file ends that the machine has not asked for. Only a failure matters.
    pub(crate) fn other_sync_ends(&mut self, result: SyncResult) {
        let SyncResult::Failed(error) = result else { return };
        self.error = Some(error);
        if self.round.running > 0 {
            self.round.result = self.round.result.max(Some(result));
        }
        self.cannot_sync();
    }

    /// The file has a change that no sync reaches. Its opens stay dirty, but no request fails.
    pub(crate) fn cannot_sync(&mut self) {
        self.has_failed = true;
        if self.has_opens {
            self.announce(false, true);
        }
    }

    /// The cluster has not recorded the last announcement. From now on, each change is synced.
    pub(crate) fn announcement_fails(&mut self) {
        self.cluster.marks.is_dirty = false;
        if self.has_opens {
            self.requires(Mode::Strict);
        }
    }

    /// A tenth of a second has passed. Ticks are needed only while [`Self::needs_ticks`] is true.
    pub(crate) fn tick(&mut self) {
        if self.changes.in_flight == 0 {
            self.changes.quiet_ticks = self.changes.quiet_ticks.saturating_add(1);
            self.cluster.settles |= self.changes.quiet_ticks >= QUIET_TICKS;
        }
    }

    /// The file is to be synced and reported now, whether or not it has changed.
    pub(crate) fn settles(&mut self) {
        self.cluster.is_outdated = true;
        self.cluster.settles = true;
    }

    /// The cluster has to know the file's current times, although the file is still being changed.
    pub(crate) fn reports_times(&mut self) {
        self.cluster.wants_times = self.cluster.marks.is_changing && !self.cluster.marks.is_dirty;
    }

    fn makes_dirty(&self, change: Change) -> bool {
        self.has_opens && self.mode == Mode::Relaxed && change != Change::Incidental
    }

    /// Schedules an announcement, unless the cluster knows all that it would say.
    fn announce(&mut self, changes_data: bool, is_dirty: bool) {
        let known = self.cluster.marks;
        let (is_new_data, is_dirty) = (changes_data && !known.changes_data, is_dirty && !known.is_dirty);
        self.cluster.is_outdated = true;
        if !known.is_changing || is_new_data || is_dirty {
            let due = self.cluster.announcement;
            self.cluster.announcement = Some(Announcement {
                changes_data: changes_data || due.is_some_and(|due| due.changes_data),
                is_dirty: is_dirty || due.is_some_and(|due| due.is_dirty),
                is_repeated: false,
            });
        }
    }
}

/// The actions.
impl<R> Machine<R> {
    /// Returns what the process has to do next. A sync comes first, so that it runs during a commit. A
    /// response comes last, because the cluster must first know what the response implies.
    pub(crate) fn next_action(&mut self) -> Option<Action<R>> {
        (self.next_sync())
            .or_else(|| self.next_announcement())
            .or_else(|| self.next_report())
            .or_else(|| self.next_release())
    }

    fn next_sync(&mut self) -> Option<Action<R>> {
        let waiting = self.responses.iter().filter(|response| response.error.is_none());
        let of_responses = waiting.map(|response| response.waits_for).max().unwrap_or(0);
        let wanted = if self.is_settling() && self.has_opens { self.changes.last } else { of_responses };
        let may_start = self.round.result.is_none() && self.round.running < SYNCS_MAX;
        (may_start && wanted > self.changes.synced.max(self.round.covers)).then(|| {
            self.round.running += 1;
            self.round.covers = self.changes.last;
            Action::Sync
        })
    }

    fn next_announcement(&mut self) -> Option<Action<R>> {
        let announcement = self.cluster.announcement.take()?;
        let marks = &mut self.cluster.marks;
        marks.is_changing = true;
        marks.changes_data |= announcement.changes_data;
        marks.is_dirty |= announcement.is_dirty;
        Some(Action::Announce(announcement))
    }

    fn next_report(&mut self) -> Option<Action<R>> {
        if self.is_settling() && !self.has_opens {
            // The owners of the file's opens report it.
            self.cluster = Cluster::default();
        }
        let wants_times = std::mem::take(&mut self.cluster.wants_times);
        if !self.has_opens || self.has_failed() || self.changes.in_flight > 0 {
            return None;
        }
        if self.is_settling() && self.is_synced() {
            let is_changing = self.changes.never_rest;
            self.cluster = Cluster { marks: Marks { is_changing, ..Marks::default() }, ..Cluster::default() };
            return Some(Action::Report { is_changing });
        }
        let is_clean_again = self.cluster.marks.is_dirty && !self.has_unsynced_client_changes();
        (is_clean_again || wants_times).then(|| {
            self.cluster.marks.is_dirty = false;
            Action::Report { is_changing: true }
        })
    }

    fn next_release(&mut self) -> Option<Action<R>> {
        let position = self.responses.iter().position(|response| self.is_due(response))?;
        let Response { response, takes_error, error, .. } = self.responses.remove(position)?;
        // A write that is still in flight may have lost its data too.
        if takes_error && error.is_some() && self.changes.in_flight == 0 && self.round.running == 0 {
            self.error = None;
        }
        Some(Action::Release(response, error.map_or(Ok(()), Err)))
    }

    fn is_due(&self, response: &Response<R>) -> bool {
        response.error.is_some() || response.waits_for <= self.changes.synced
    }

    fn is_settling(&self) -> bool {
        self.cluster.settles && self.cluster.is_outdated && !self.has_failed()
    }
}

/// The queries.
impl<R> Machine<R> {
    /// The highest mode that the file has had.
    #[must_use]
    pub(crate) fn mode(&self) -> Mode {
        self.mode
    }

    /// The marks with which the cluster has to record a new open.
    #[must_use]
    pub(crate) fn current_marks(&self) -> Marks {
        let is_unsynced = self.has_unsynced_client_changes() || self.has_change_in_flight();
        let is_dirty = self.has_failed() || (self.mode == Mode::Relaxed && is_unsynced);
        let is_changing = is_dirty || !self.is_synced() || self.changes.never_rest;
        Marks { is_changing, changes_data: false, is_dirty }
    }

    /// Whether the cluster knows the opens of this process as dirty.
    #[must_use]
    pub(crate) fn is_announced_dirty(&self) -> bool {
        self.cluster.marks.is_dirty
    }

    /// Whether all changes that the machine knows of have ended and need no further sync.
    #[must_use]
    pub(crate) fn is_synced(&self) -> bool {
        self.changes.synced == self.changes.last && !self.has_change_in_flight()
    }

    /// Whether a sync has succeeded since the last change, and none has ever failed.
    #[must_use]
    pub(crate) fn is_proved_synced(&self) -> bool {
        self.changes.synced > 0 && self.is_synced() && !self.has_failed()
    }

    /// Whether a client's change has ended that is not synced.
    #[must_use]
    pub(crate) fn has_unsynced_client_changes(&self) -> bool {
        self.changes.last_of_client > self.changes.synced
    }

    /// Whether a response waits for a sync that has not been started.
    #[must_use]
    pub(crate) fn owes_sync(&self) -> bool {
        let is_in_vain = self.round.result == Some(SyncResult::Cancelled);
        let started = self.changes.synced.max(if is_in_vain { 0 } else { self.round.covers });
        self.responses.iter().any(|response| response.waits_for > started)
    }

    /// Whether a change has begun and not ended.
    #[must_use]
    pub(crate) fn has_change_in_flight(&self) -> bool {
        self.changes.in_flight > 0
    }

    /// Whether a sync has failed.
    #[must_use]
    pub(crate) fn has_failed(&self) -> bool {
        self.has_failed
    }

    /// Whether a report is yet to come.
    #[must_use]
    pub(crate) fn needs_ticks(&self) -> bool {
        self.cluster.is_outdated && !self.has_failed()
    }

    /// Whether a change, a sync or a response is in progress.
    #[must_use]
    pub(crate) fn is_busy(&self) -> bool {
        self.has_change_in_flight() || self.round.running > 0 || !self.responses.is_empty()
    }

    /// The responses that will not be released before the syncs have ended that are running now.
    pub(crate) fn waiting(&self) -> impl Iterator<Item = &R> {
        self.responses.iter().filter(|it| !self.is_due(it)).map(|it| &it.response)
    }
}

impl Changes {
    fn count(&mut self, change: Change) {
        self.last += 1;
        if change != Change::Incidental {
            self.last_of_client = self.last;
            self.quiet_ticks = 0;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_change_that_cannot_be_synced_leaves_the_opens_dirty_and_fails_no_request() {
        let mut machine = Machine::default();
        machine.requires(Mode::Strict);
        machine.opens(Marks::default());
        machine.cannot_sync();
        machine.responds((), Wait::Clients, true);
        machine.settles();
        let dirty = Announcement { changes_data: false, is_dirty: true, is_repeated: false };
        let actions = Vec::from_iter(std::iter::from_fn(|| machine.next_action()));
        assert_eq!(actions, [Action::Announce(dirty), Action::Release((), Ok(()))]);
    }
}
