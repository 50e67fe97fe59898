//! Byte-range locks, and the lock sequences that detect a replayed LOCK (MS-SMB2 3.3.5.14, MS-FSA 2.1.4.10).
//!
//! A lock belongs to its open, and stays in effect while the open is disconnected. No LOCK blocks here: if a
//! client wants to wait, its SMB server retries.
//!
//! What must stay true: if one open has locked a range exclusively, no other open has a lock on that range.

use super::caching::BreakCause;
use crate::state::{
    ByteRangeLock, Dialect, Durability, DurableFileId, FileKey, Lock, LockElement, LockKind, Open,
    OpenDescription, Outcome, Owner, Rejection, State,
};

/// How many entries `Open.LockSequenceArray` has (MS-SMB2 3.3.1.10). On the wire they are counted from 1.
const LOCK_SEQUENCES: usize = 64;
/// Marks an entry whose `Valid` is FALSE. No four-bit sequence number can have this value.
const INVALID: u8 = 0xFF;
/// LockSequenceNumber has four bits.
const NUMBER_MASK: u8 = 0xF;

impl State {
    /// Locks or unlocks byte ranges of an open. A replay changes nothing.
    pub(crate) fn lock(&mut self, owner: Owner, lock: &Lock) -> Result<Outcome, Rejection> {
        let id = lock.open;
        let open = &self.connected_open(owner, id)?.description;
        let entry = lock.sequence_entry(open);
        let number = lock.sequence.number & NUMBER_MASK;
        let is_replay = entry.is_some_and(|entry| open.lock_sequence_array.get(entry) == Some(&number));
        self.clear_replay_eligible(id);
        if is_replay {
            return Ok(Outcome::Locked { is_replay: true });
        }
        // Invalidate the entry even if this request fails: the new number shows that the client has the
        // response to its earlier request.
        if let Some(entry) = entry {
            self.set_lock_sequence(id, entry, INVALID);
        }
        match lock.elements.first() {
            Some(LockElement { kind: LockKind::Unlock, .. }) => self.release_ranges(id, &lock.elements)?,
            Some(_) => self.acquire_ranges(id, &lock.elements)?,
            None => return Err(Rejection::InvalidLockRequest(id)),
        }
        if let Some(entry) = entry {
            self.set_lock_sequence(id, entry, number);
        }
        Ok(Outcome::Locked { is_replay: false })
    }

    fn set_lock_sequence(&mut self, id: DurableFileId, entry: usize, number: u8) {
        self.edit_open(id, |open| {
            open.lock_sequence_array.resize(LOCK_SEQUENCES, INVALID);
            open.lock_sequence_array[entry] = number;
        });
    }

    fn acquire_ranges(&mut self, id: DurableFileId, elements: &[LockElement]) -> Result<(), Rejection> {
        let Some(Open { description: open, .. }) = self.opens.get(id) else {
            return Err(Rejection::FileClosed(id));
        };
        let limit = self.limits.locks_max;
        if (open.byte_range_locks.len() + elements.len()) as u64 > limit {
            return Err(Rejection::TooManyLocks { limit });
        }
        self.check_growth(&open.durable_owner, elements.len() as u64 * OpenDescription::LOCK_BYTES)?;
        let mut wanted = Vec::with_capacity(elements.len());
        for element in elements {
            let range = element.wanted_by(open)?;
            let conflicts = |before: &ByteRangeLock| before.conflicts_with_lock(range, true);
            let with_itself = wanted.iter().any(conflicts).then_some(id);
            if let Some(with) = with_itself.or_else(|| self.open_with_conflicting_lock(range, id, open.file))
            {
                return Err(Rejection::LockNotGranted { with });
            }
            wanted.push(range);
        }
        // Break the caching of other opens. A client that caches reads would not notice the lock. A client
        // that caches writes (possible only if this open has no data access) may have locked the range
        // locally.
        if self.break_others(id, BreakCause::Lock)? {
            return Err(Rejection::LockNotGranted { with: self.other_writer(id).unwrap_or(id) });
        }
        self.edit_open(id, |open| open.byte_range_locks.extend(wanted));
        Ok(())
    }

    fn release_ranges(&mut self, id: DurableFileId, elements: &[LockElement]) -> Result<(), Rejection> {
        let mut released = Ok(());
        self.edit_open(id, |open| {
            released = elements.iter().try_for_each(|element| element.release(open));
        });
        released
    }

    /// The open whose locks conflict with a range.
    fn open_with_conflicting_lock(
        &self,
        range: ByteRangeLock,
        id: DurableFileId,
        file: FileKey,
    ) -> Option<DurableFileId> {
        let conflicts = |open: &&Open| {
            let is_own = open.description.durable_file_id == id;
            open.description.byte_range_locks.iter().any(|held| held.conflicts_with_lock(range, is_own))
        };
        self.opens.of_file(file).find(conflicts).map(|open| open.description.durable_file_id)
    }

    /// Another open of the same file that caches writes.
    fn other_writer(&self, id: DurableFileId) -> Option<DurableFileId> {
        let file = self.opens.get(id)?.description.file;
        let writers =
            self.opens.of_file(file).filter(|open| open.description.oplock.caching().has_write_caching());
        writers.map(|open| open.description.durable_file_id).find(|writer| *writer != id)
    }
}

impl Lock {
    /// The entry of `Open.LockSequenceArray` for this request, counted from 0. `None` if a replay cannot be
    /// detected.
    fn sequence_entry(&self, open: &OpenDescription) -> Option<usize> {
        let is_kept = open.durability != Durability::NotDurable;
        let can_come_again = is_kept || (self.dialect >= Dialect::Smb300 && self.multichannel);
        let entry = usize::try_from(self.sequence.index).ok()?.checked_sub(1)?;
        (self.dialect != Dialect::Smb202 && can_come_again && entry < LOCK_SEQUENCES).then_some(entry)
    }
}

impl LockElement {
    /// The lock that this element asks for.
    fn wanted_by(&self, open: &OpenDescription) -> Result<ByteRangeLock, Rejection> {
        let exclusive = match self.kind {
            LockKind::Shared => false,
            LockKind::Exclusive => true,
            LockKind::Unlock => return Err(Rejection::InvalidLockRequest(open.durable_file_id)),
        };
        self.check_range(open)?;
        Ok(ByteRangeLock { offset: self.offset, length: self.length, exclusive })
    }

    /// Unlocks exactly this range, once. An exclusive lock is released before shared ones of the same range
    /// (MS-FSA 2.1.5.9).
    fn release(&self, open: &mut OpenDescription) -> Result<(), Rejection> {
        if self.kind != LockKind::Unlock {
            return Err(Rejection::InvalidLockRequest(open.durable_file_id));
        }
        self.check_range(open)?;
        let locks = &mut open.byte_range_locks;
        let is_it = |lock: &ByteRangeLock| (lock.offset, lock.length) == (self.offset, self.length);
        let exclusive = locks.iter().position(|lock| is_it(lock) && lock.exclusive);
        match exclusive.or_else(|| locks.iter().position(is_it)) {
            Some(position) => {
                locks.remove(position);
                Ok(())
            }
            None => Err(Rejection::RangeNotLocked(open.durable_file_id)),
        }
    }

    /// Validates the range (MS-FSA 2.1.5.8).
    fn check_range(&self, open: &OpenDescription) -> Result<(), Rejection> {
        if open.is_directory {
            return Err(Rejection::InvalidLockRequest(open.durable_file_id));
        }
        let last = self.offset.checked_add(self.length.saturating_sub(1));
        last.map(|_| ()).ok_or(Rejection::InvalidLockRange(open.durable_file_id))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixtures::{ID, OWNER, SESSION, connected, disconnected, lease};
    use crate::state::{
        AccessMask, ClientGuid, EventKind, Incarnation, LeaseState, Limits, LockSequence, Oplock,
    };

    const OTHER: DurableFileId = DurableFileId(8);
    const MAX: u64 = u64::MAX;
    use LockKind::{Exclusive, Shared, Unlock};

    fn element(offset: u64, length: u64, kind: LockKind) -> LockElement {
        LockElement { offset, length, kind }
    }

    fn range(offset: u64, length: u64, kind: LockKind) -> ByteRangeLock {
        ByteRangeLock { offset, length, exclusive: kind == Exclusive }
    }

    /// A LOCK of `ID` without a lock sequence.
    fn request(elements: &[LockElement]) -> Lock {
        Lock {
            open: ID,
            elements: elements.to_vec(),
            sequence: LockSequence::default(),
            dialect: Dialect::Smb311,
            multichannel: false,
        }
    }

    fn sequenced(index: u32, number: u8, element: LockElement) -> Lock {
        Lock { sequence: LockSequence { index, number }, ..request(&[element]) }
    }

    /// A state in which `ID` is connected.
    fn state(durability: Durability) -> State {
        let mut state = State::new(Limits { locks_max: 8, ..Limits::DEFAULT });
        state.put_open(connected(Oplock::Batch, durability, SESSION));
        state
    }

    /// Adds another client's open of the same file.
    fn put_other(state: &mut State, mut other: Open) {
        other.description.durable_file_id = OTHER;
        other.description.client_guid = ClientGuid([2; 16]);
        state.put_open(other);
    }

    fn locks(state: &State, id: DurableFileId) -> &[ByteRangeLock] {
        &state.open(id).unwrap().description.byte_range_locks
    }

    fn lock(state: &mut State, elements: &[LockElement]) -> Result<(), Rejection> {
        state
            .lock(OWNER, &request(elements))
            .map(|outcome| assert_eq!(outcome, Outcome::Locked { is_replay: false }))
    }

    #[test]
    fn ranges_end_at_the_largest_offset_at_the_latest() {
        for (offset, length, expected) in [
            (0, MAX, true),
            (1, MAX, true),
            (2, MAX, false),
            (MAX, 0, true),
            (MAX, 1, true),
            (MAX, 2, false),
            (MAX, MAX, false),
        ] {
            let mut state = state(Durability::DurableV2);
            let locked = lock(&mut state, &[element(offset, length, Exclusive)]);
            let unlocked = lock(&mut state, &[element(offset, length, Unlock)]);
            let expected = if expected { Ok(()) } else { Err(Rejection::InvalidLockRange(ID)) };
            assert_eq!((locked, unlocked), (expected.clone(), expected), "{offset} {length}");
        }
    }

    #[test]
    fn locks_are_taken_all_or_none() {
        let mut state = state(Durability::DurableV2);
        lock(&mut state, &[element(0, 10, Exclusive), element(10, 10, Shared), element(10, 10, Shared)])
            .unwrap();
        let before = locks(&state, ID).to_vec();
        assert_eq!(before, [range(0, 10, Exclusive), range(10, 10, Shared), range(10, 10, Shared)]);

        for (second, why) in [
            (element(5, 1, Exclusive), Rejection::LockNotGranted { with: ID }),
            (element(40, 1, Exclusive), Rejection::LockNotGranted { with: ID }),
            (element(MAX, 2, Exclusive), Rejection::InvalidLockRange(ID)),
            (element(0, 10, Unlock), Rejection::InvalidLockRequest(ID)),
        ] {
            assert_eq!(lock(&mut state, &[element(40, 10, Exclusive), second]), Err(why), "{second:?}");
            assert_eq!(locks(&state, ID), before, "{second:?}");
        }
    }

    /// As in smbtorture's lock.multiple-unlock.
    #[test]
    fn unlocking_ends_with_the_first_range_that_is_not_locked() {
        for (elements, why, left) in [
            ([element(0, 10, Unlock), element(10, 10, Unlock)], None, 0),
            ([element(0, 10, Unlock), element(20, 10, Unlock)], Some(Rejection::RangeNotLocked(ID)), 1),
            ([element(20, 10, Unlock), element(0, 10, Unlock)], Some(Rejection::RangeNotLocked(ID)), 2),
            ([element(0, 10, Unlock), element(20, 10, Shared)], Some(Rejection::InvalidLockRequest(ID)), 1),
            ([element(0, 10, Unlock), element(MAX, 9, Unlock)], Some(Rejection::InvalidLockRange(ID)), 1),
            // Neither a part of a locked range nor two ranges at once.
            ([element(0, 9, Unlock), element(0, 10, Unlock)], Some(Rejection::RangeNotLocked(ID)), 2),
            ([element(0, 20, Unlock), element(0, 10, Unlock)], Some(Rejection::RangeNotLocked(ID)), 2),
        ] {
            let mut state = state(Durability::DurableV2);
            lock(&mut state, &[element(0, 10, Exclusive), element(10, 10, Exclusive)]).unwrap();
            assert_eq!(lock(&mut state, &elements).err(), why, "{elements:?}");
            assert_eq!(locks(&state, ID).len(), left, "{elements:?}");
        }
    }

    /// As in smbtorture's lock.unlock, also for ranges of length 0.
    #[test]
    fn exclusive_lock_is_released_before_shared_ones_of_the_same_range() {
        for length in [0, 10] {
            let mut state = state(Durability::DurableV2);
            for kind in [Exclusive, Shared, Shared] {
                lock(&mut state, &[element(10, length, kind)]).unwrap();
            }
            lock(&mut state, &[element(10, length, Unlock)]).unwrap();
            assert_eq!(locks(&state, ID), [range(10, length, Shared), range(10, length, Shared)]);
            lock(&mut state, &[element(10, length, Unlock), element(10, length, Unlock)]).unwrap();
            let unlocked = lock(&mut state, &[element(10, length, Unlock)]);
            assert_eq!(unlocked, Err(Rejection::RangeNotLocked(ID)));
        }
    }

    #[test]
    fn invalid_lock_requests_are_refused() {
        let mut state = state(Durability::DurableV2);
        assert_eq!(lock(&mut state, &[]), Err(Rejection::InvalidLockRequest(ID)));
        let other_incarnation = Owner { incarnation: Incarnation(OWNER.incarnation.0 + 1), ..OWNER };
        let locked = state.lock(other_incarnation, &request(&[element(0, 1, Shared)]));
        assert_eq!(locked, Err(Rejection::FileClosed(ID)));

        let mut directory = connected(Oplock::None, Durability::NotDurable, SESSION);
        directory.description.is_directory = true;
        state.put_open(directory);
        for kind in [Shared, Exclusive, Unlock] {
            let locked = lock(&mut state, &[element(0, 1, kind)]);
            assert_eq!(locked, Err(Rejection::InvalidLockRequest(ID)), "{kind:?}");
        }
    }

    #[test]
    fn the_number_of_locks_of_an_open_is_limited() {
        let mut state = state(Durability::DurableV2);
        let limit = state.limits().locks_max;
        for offset in 0..limit {
            lock(&mut state, &[element(offset, 1, Exclusive)]).unwrap();
        }
        let one_more = [element(limit, 1, Exclusive)];
        assert_eq!(lock(&mut state, &one_more), Err(Rejection::TooManyLocks { limit }));
        lock(&mut state, &[element(0, 1, Unlock)]).unwrap();
        assert_eq!(lock(&mut state, &one_more), Ok(()));
    }

    /// row 5.1.15: whether the other open is connected or not.
    #[test]
    fn locks_of_another_open_conflict_also_while_it_is_disconnected() {
        for (held, wanted, expected) in [
            (Shared, Shared, true),
            (Shared, Exclusive, false),
            (Exclusive, Shared, false),
            (Exclusive, Exclusive, false),
        ] {
            let disconnected = disconnected(Oplock::None, Durability::Resilient);
            let connected = connected(Oplock::None, Durability::NotDurable, SESSION);
            for mut other in [disconnected, connected] {
                other.description.byte_range_locks = vec![range(10, 10, held)];
                let mut state = state(Durability::NotDurable);
                put_other(&mut state, other);
                let expected = if expected { Ok(()) } else { Err(Rejection::LockNotGranted { with: OTHER }) };
                assert_eq!(lock(&mut state, &[element(19, 1, wanted)]), expected, "{held:?} {wanted:?}");
                assert_eq!(lock(&mut state, &[element(20, 1, wanted)]), Ok(()));
                assert_eq!(locks(&state, OTHER), [range(10, 10, held)]);
                let not_its_own = lock(&mut state, &[element(10, 10, Unlock)]);
                assert_eq!(not_its_own, Err(Rejection::RangeNotLocked(ID)));
            }
        }
    }

    #[test]
    fn only_a_granted_lock_ends_read_caching_of_others() {
        let mut state = state(Durability::NotDurable);
        let mut other = connected(Oplock::LevelII, Durability::NotDurable, SESSION);
        other.description.byte_range_locks = vec![range(0, 10, Exclusive)];
        put_other(&mut state, other);
        lock(&mut state, &[element(0, 1, Shared)]).unwrap_err();
        assert_eq!(state.take_events(), []);

        lock(&mut state, &[element(10, 1, Shared)]).unwrap();
        let events = state.take_events().into_iter().map(|event| event.kind).collect::<Vec<_>>();
        assert!(
            matches!(events[..], [EventKind::OplockBreak { open: OTHER, ack_until: None, .. }]),
            "{events:?}"
        );
        assert_eq!(state.open(OTHER).unwrap().description.oplock, Oplock::None);
        assert_eq!(state.open(ID).unwrap().description.oplock, Oplock::Batch);
    }

    #[test]
    fn lock_ends_level_two_of_its_own_open() {
        let mut state = state(Durability::NotDurable);
        state.put_open(connected(Oplock::LevelII, Durability::NotDurable, SESSION));
        lock(&mut state, &[element(0, 1, Shared)]).unwrap();
        assert_eq!(state.open(ID).unwrap().description.oplock, Oplock::None);
        assert_eq!(state.take_events().len(), 1);
    }

    #[test]
    fn lock_is_refused_while_another_open_caches_writes() {
        let mut state = state(Durability::NotDurable);
        let mut stat_open = connected(Oplock::None, Durability::NotDurable, SESSION);
        stat_open.description.granted_access = AccessMask(AccessMask::READ_ATTRIBUTES);
        state.put_open(stat_open);
        let writer = LeaseState::READ | LeaseState::WRITE | LeaseState::HANDLE;
        put_other(&mut state, connected(lease(7, writer), Durability::DurableV2, SESSION));

        let refused = Err(Rejection::LockNotGranted { with: OTHER });
        assert_eq!(lock(&mut state, &[element(0, 1, Shared)]), refused);
        let Some(lease_id) = state.open(OTHER).unwrap().description.lease_id() else { panic!("no lease") };
        state.ack_lease_break(OWNER, lease_id, LeaseState::NONE).unwrap();
        assert_eq!(lock(&mut state, &[element(0, 1, Shared)]), Ok(()));
    }

    /// row 6.1: only four bits of the number count.
    /// row 6.3: for locks and unlocks, whatever else the request contains.
    #[test]
    fn request_with_the_number_that_is_stored_does_nothing() {
        let mut state = state(Durability::DurableV1);
        for (index, number) in [(1, 1), (64, 15)] {
            let offset = u64::from(index);
            let first = sequenced(index, number, element(offset, 1, Exclusive));
            assert_eq!(state.lock(OWNER, &first), Ok(Outcome::Locked { is_replay: false }));
            let before = state.open(ID).unwrap().clone();
            for kind in [Exclusive, Shared, Unlock] {
                for number in [number, number | 0x30] {
                    let again = sequenced(index, number, element(offset, 1, kind));
                    assert_eq!(state.lock(OWNER, &again), Ok(Outcome::Locked { is_replay: true }));
                }
                assert_eq!(state.open(ID), Some(&before));
            }
            let unlock = sequenced(index, number ^ 1, element(offset, 1, Unlock));
            assert_eq!(state.lock(OWNER, &unlock), Ok(Outcome::Locked { is_replay: false }));
            assert_eq!(state.lock(OWNER, &unlock), Ok(Outcome::Locked { is_replay: true }));
            assert_eq!(locks(&state, ID), []);
        }
    }

    /// row 6.4: an operation that fails, and one that succeeds.
    #[test]
    fn another_number_voids_the_entry_until_its_request_succeeds() {
        let mut state = state(Durability::DurableV2);
        let first = sequenced(1, 1, element(0, 10, Exclusive));
        state.lock(OWNER, &first).unwrap();
        let refused = sequenced(1, 2, element(5, 10, Exclusive));
        for _ in 0..2 {
            assert_eq!(state.lock(OWNER, &refused), Err(Rejection::LockNotGranted { with: ID }));
        }
        // The client knows the response to its first request, so this is not a replay.
        assert_eq!(state.lock(OWNER, &first), Err(Rejection::LockNotGranted { with: ID }));
        state.lock(OWNER, &sequenced(1, 3, element(0, 10, Unlock))).unwrap();
        assert_eq!(state.lock(OWNER, &refused), Ok(Outcome::Locked { is_replay: false }));
        assert_eq!(state.lock(OWNER, &refused), Ok(Outcome::Locked { is_replay: true }));
    }

    /// row 6.5: 0, and every index above 64.
    #[test]
    fn nothing_is_recognised_by_an_index_that_does_not_exist() {
        for index in [0, 65, u32::MAX] {
            let mut state = state(Durability::DurableV2);
            let lock = sequenced(index, 1, element(0, 10, Exclusive));
            let unlock = sequenced(index, 1, element(0, 10, Unlock));
            state.lock(OWNER, &lock).unwrap();
            assert_eq!(state.lock(OWNER, &lock), Err(Rejection::LockNotGranted { with: ID }), "{index}");
            state.lock(OWNER, &unlock).unwrap();
            assert_eq!(state.lock(OWNER, &unlock), Err(Rejection::RangeNotLocked(ID)), "{index}");
            assert!(state.open(ID).unwrap().description.lock_sequence_array.is_empty(), "{index}");
        }
    }

    /// row 6.2: every durability, dialect and number of channels.
    #[test]
    fn replays_are_recognised_where_they_can_happen() {
        let dialects = [Dialect::Smb202, Dialect::Smb210, Dialect::Smb300, Dialect::Smb302, Dialect::Smb311];
        for (durability, is_kept) in [
            (Durability::NotDurable, false),
            (Durability::DurableV1, true),
            (Durability::DurableV2, true),
            (Durability::Resilient, true),
            (Durability::Persistent, true),
        ] {
            for (dialect, multichannel) in
                dialects.into_iter().flat_map(|dialect| [(dialect, false), (dialect, true)])
            {
                let is_smb3 = matches!(dialect, Dialect::Smb300 | Dialect::Smb302 | Dialect::Smb311);
                let expected = dialect != Dialect::Smb202 && (is_kept || (is_smb3 && multichannel));
                let mut state = state(durability);
                let lock = Lock { dialect, multichannel, ..sequenced(1, 1, element(0, 10, Shared)) };
                state.lock(OWNER, &lock).unwrap();
                let again = state.lock(OWNER, &lock);
                let case = format!("{durability} {dialect} {multichannel}");
                assert_eq!(again, Ok(Outcome::Locked { is_replay: expected }), "{case}");
            }
        }
    }

    /// row 6.7: whether the LOCK succeeds or not.
    #[test]
    fn lock_request_ends_replay_eligibility_of_its_open() {
        let taken = element(0, 10, Exclusive);
        for (lock, is_done) in [
            (request(&[taken]), true),
            (request(&[element(0, 1, Unlock)]), false),
            (sequenced(1, 1, taken), true),
        ] {
            let mut state = state(Durability::DurableV2);
            let mut open = connected(Oplock::Batch, Durability::DurableV2, SESSION);
            open.description.is_replay_eligible = true;
            // Makes the last request a replay.
            open.description.lock_sequence_array = vec![1; LOCK_SEQUENCES];
            state.put_open(open);
            assert_eq!(state.lock(OWNER, &lock).is_ok(), is_done, "{lock:?}");
            assert!(!state.open(ID).unwrap().description.is_replay_eligible, "{lock:?}");
        }
    }
}
