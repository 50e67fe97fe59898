//! Takes over from the real state what the specification leaves open, and compares the rest.

use std::sync::Arc;

use statedb::{BreakTarget, Durability, OpenState, State, WaitingAction};

use super::conflicts::Conflicts;
use super::expect::{Check, ensure, same_opens};
use super::{Breaking, Cluster, Open, Presence, Waiting, caching_key};
use crate::model::letters::{Letters, letters};
use crate::model::locks::Sequences;

impl Cluster {
    pub(super) fn add_breaks_of_waiting_requests(&mut self) {
        let possible_breaks: Vec<_> = self
            .waiting
            .iter()
            .flat_map(|waiting| self.conflicts_of_waiting(waiting).possible_breaks)
            .collect();
        self.possible_breaks.extend(possible_breaks);
    }

    fn conflicts_of_waiting(&self, waiting: &Waiting) -> Conflicts {
        match &waiting.what {
            WaitingAction::Create { create, .. } => self.conflicts_of_create(create),
            WaitingAction::Operation { open, operation } => {
                let Some(open) = self.opens.iter().find(|other| other.id == *open) else {
                    return Conflicts::default();
                };
                self.conflicts_of_operation(open.holder, operation)
            }
        }
    }

    pub(super) fn possible_break_of(&self, holder: BreakTarget) -> Letters {
        let possible_breaks = self.possible_breaks.iter().filter(|(other, _)| *other == holder);
        possible_breaks.fold(Letters::default(), |all, (_, possible_break)| all.and(possible_break))
    }

    /// Compares the whole model with the real state.
    pub(super) fn compare(&mut self, state: &State) -> Check {
        self.close_purged_opens(state);
        let ids: Vec<_> = self.opens.iter().map(|open| open.id).collect();
        same_opens(
            "there",
            &ids,
            &state.opens().map(|open| open.description.durable_file_id).collect::<Vec<_>>(),
        )?;
        for place in 0..self.opens.len() {
            self.compare_open(place, state)?;
        }
        for place in 0..self.cachings.len() {
            self.compare_caching(place, state)?;
        }
        for (target, _) in state.breaks() {
            ensure!(self.caching(target).is_some(), "{target} is broken but does not exist");
        }
        let mut waiting: Vec<_> =
            self.waiting.iter().map(|waiting| (waiting.owner, waiting.sequence)).collect();
        let mut real: Vec<_> =
            state.waiting_requests().map(|waiting| (waiting.owner, waiting.sequence)).collect();
        waiting.sort_unstable();
        real.sort_unstable();
        ensure!(waiting == real, "there wait {real:?} instead of {waiting:?}");
        Ok(())
    }

    /// A disconnected open that conflicts with a request may be purged, or has to be. This also holds if the
    /// request then waits for others, or is refused because of others.
    fn close_purged_opens(&mut self, state: &State) {
        let is_purged = |open: &&Open| {
            let is_durable = matches!(open.durability, Durability::DurableV1 | Durability::DurableV2);
            let real = state.opens_of_file(open.file).find(|other| caching_key(other) == open.holder);
            let has_lost_handle_caching =
                real.is_some_and(|real| !Letters::from(real.description.oplock).has('H'));
            let is_breaking = state.break_in_progress(open.holder).is_some();
            open.until.is_some()
                && is_durable
                && state.open(open.id).is_none()
                && (!self.possible_break_of(open.holder).is_empty()
                    || self.unacknowledged.contains(&open.holder)
                    || has_lost_handle_caching
                    || is_breaking)
        };
        for id in self.opens.iter().filter(is_purged).map(|open| open.id).collect::<Vec<_>>() {
            self.close(id);
        }
    }

    fn compare_open(&mut self, place: usize, state: &State) -> Check {
        let locks = self.locks_of(&self.opens[place]).of(self.opens[place].id);
        let open = &mut self.opens[place];
        let id = open.id;
        let real = state.open(id).ok_or_else(|| format!("{id} is not there"))?;
        let description = &real.description;
        ensure!(description.file == open.file, "{id} is of another file");
        ensure!(caching_key(real) == open.holder, "{id} caches as {}", caching_key(real));
        ensure!(description.granted_access == open.access, "{id} may do something else");
        ensure!(description.share_access == open.share_access, "{id} shares something else");
        let mut real_locks = description.byte_range_locks.clone();
        let mut locks = locks;
        real_locks.sort_unstable();
        locks.sort_unstable();
        ensure!(real_locks == locks, "{id} locks {real_locks:?} instead of {locks:?}");
        let sequences = Sequences::from_array(&description.lock_sequence_array);
        ensure!(sequences == open.sequences, "{id} has another lock sequence array");
        match real.state {
            OpenState::Connected { owner, session } => {
                ensure!(
                    open.connected.map(|(owner, _)| owner) == Some(owner),
                    "{id} is connected to {owner}"
                );
                ensure!(open.connected.map(|(_, session)| session) == session, "{id} is in another session");
            }
            OpenState::Disconnected { durable_open_scavenger_timeout: until, .. } => {
                ensure!(open.until == Some(until), "{id} waits until {until} instead of {:?}", open.until);
            }
        }
        // This model does not decide which opens are durable, and how files are called.
        open.durability = description.durability;
        open.timeout = description.durable_open_timeout;
        open.oplock = description.oplock;
        open.path = Arc::clone(&description.path);
        Ok(())
    }

    fn compare_caching(&mut self, place: usize, state: &State) -> Check {
        let possible_break = self.possible_break_of(self.cachings[place].holder);
        let presence = self.presence(self.cachings[place].holder);
        let (now, limits) = (self.now, self.limits);
        let is_given_up = self.unacknowledged.contains(&self.cachings[place].holder);
        let caching = &mut self.cachings[place];
        let (holder, had) = (caching.holder, caching.letters.clone());
        let real = state.opens_of_file(caching.file).find(|open| caching_key(open) == holder);
        let real = real.ok_or_else(|| format!("{holder} is not there"))?;
        let has = Letters::from(real.description.oplock);
        let under_way = state.break_in_progress(holder);

        let rest = caching.breaking.as_ref().map_or(&had, |breaking| &breaking.required);
        let at_least = rest.after_losing(&possible_break);
        if has != had {
            // READ caching alone ends without an acknowledgement. A disconnected holder loses what is
            // requested, or everything.
            let is_disconnected = presence == Presence::Disconnected(Durability::Resilient);
            let is_told =
                caching.breaking.is_none() && under_way.is_none() && (is_disconnected || had == letters("R"));
            let is_enough = at_least.is_within(&has)
                || (is_disconnected && has.is_empty() && (is_given_up || !possible_break.is_empty()));
            ensure!(is_told && is_enough && has.is_within(&had), "{holder}: {had} became {has}");
            caching.letters = has.clone();
        }
        let Some(under_way) = under_way else {
            ensure!(caching.breaking.is_none(), "{holder}: the break is over without a reason");
            return Ok(());
        };
        let (to, required) = (Letters::from(under_way.to), Letters::from(under_way.required));
        match &caching.breaking {
            Some(before) => {
                ensure!(before.to == to, "{holder} had to go to {}, and now to {to}", before.to);
                ensure!(required.is_within(&before.required), "{holder}: {required} is more than before");
            }
            None => ensure!(to.is_within(&has) && to != has, "{holder} has {has} and is broken to {to}"),
        }
        ensure!(required.is_within(&to), "{holder} is broken to {to}, then to {required}");
        ensure!(
            at_least.is_within(&required),
            "{holder} has {has} and is broken to {required}, {possible_break} would do"
        );
        match (presence, under_way.ack_until) {
            (Presence::Connected, Some(until)) => {
                let longest = limits
                    .break_timeout
                    .max(limits.persistent_oplock_break_timeout)
                    .max(limits.persistent_lease_break_timeout);
                let before = caching.breaking.as_ref().and_then(|breaking| breaking.until);
                match before {
                    Some(before) => ensure!(before == until, "{holder}: the time for its break has moved"),
                    None => ensure!(until > now && until <= now.after(longest), "{holder} has until {until}"),
                }
            }
            (Presence::Disconnected(Durability::Persistent), None) => {}
            (presence, until) => {
                return Err(format!("{holder} is {presence:?} and has until {until:?} to acknowledge"));
            }
        }
        caching.breaking = Some(Breaking { to, required, until: under_way.ack_until });
        Ok(())
    }

    pub(super) fn check_broken_caches(&self) -> Check {
        for (holder, broken) in &self.broken {
            let Some(caching) = self.caching(*holder) else { continue };
            let left = caching.breaking.as_ref().map_or(&caching.letters, |breaking| &breaking.required);
            ensure!(left.common(broken).is_empty(), "{holder} still caches {left}, but {broken} was broken");
        }
        Ok(())
    }

    /// Checks that every waiting request waits for an acknowledgement.
    pub(super) fn check_waiting_requests(&self) -> Check {
        for waiting in &self.waiting {
            let conflicts = self.conflicts_of_waiting(waiting);
            let is_asked = |(holder, _): &(BreakTarget, Letters)| {
                self.caching(*holder).is_some_and(|caching| caching.breaking.is_some())
            };
            let (owner, sequence) = (waiting.owner, waiting.sequence);
            ensure!(conflicts.may_wait, "{owner}#{sequence} waits, though {conflicts:?}");
            ensure!(
                conflicts.possible_breaks.iter().any(is_asked),
                "{owner}#{sequence} waits without a break"
            );
        }
        Ok(())
    }
}
