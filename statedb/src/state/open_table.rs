//! All opens, and their indexes.

use std::collections::{BTreeMap, BTreeSet};
use std::hash::Hash;

mod slots;
mod unordered_map;

pub use slots::CopiedOpens;

use crate::state::{
    Arbiter, DurableFileId, FileKey, LeaseId, Open, OpenDescription, OpenState, Owner, ShareName, Sid, State,
    Timestamp,
};
use slots::{Index, Slot, Slots};
use unordered_map::UnorderedMap;

/// The opens by id, with one field for each secondary index.
///
/// The table is designed for a million opens. At that size CPU cache misses dominate the run time, so the
/// indexes are not trees. Instead, the opens with the same key form a linked list, called a chain, and a new
/// open is inserted at the head. A replica that has applied the log and a replica that has read a snapshot
/// have their chains in different orders. Look-ups therefore sort their results.
///
/// Invariants: each open is in the chain of each of its keys, and in no other; a chain is never empty.
#[derive(Clone, Debug, Default)]
pub(super) struct OpenTable {
    by_id: UnorderedMap<DurableFileId, Slot>,
    slots: Slots,
    by_file: UnorderedMap<FileKey, Slot>,
    by_holder: UnorderedMap<Owner, Slot>,
    by_share: UnorderedMap<ShareName, Slot>,
    by_lease: UnorderedMap<LeaseId, Slot>,
    by_deadline: BTreeSet<(Timestamp, DurableFileId)>,
    /// The opens for which [`deletes_in_smb_cluster`] is true.
    deleting: BTreeSet<DurableFileId>,
    reserving: BTreeSet<DurableFileId>,
    /// The number of opens of each SMB server. Servers without opens have no entry.
    counts: BTreeMap<Owner, OpenCounts>,
    /// The number of opens of each SMB server in each share. A share's orphans are counted under `None`.
    counts_in_share: UnorderedMap<ShareName, BTreeMap<Option<Owner>, OpenCounts>>,
    usage: Usage,
}

/// The memory that is charged for opens or for pending deletions, in bytes: the total, and each user's part.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Usage {
    pub(super) total: u64,
    /// The bytes of each user. Users without opens have no entry.
    by_user: UnorderedMap<Sid, u64>,
}

impl Usage {
    pub(super) fn of(&self, user: &Sid) -> u64 {
        self.by_user.get(user).copied().unwrap_or(0)
    }

    /// Updates the sums after an open of `user` has changed in size from `before` to `after` bytes.
    pub(super) fn change(&mut self, user: &Sid, before: u64, after: u64) {
        if before == after {
            return;
        }
        self.total = self.total + after - before;
        match self.of(user) + after - before {
            0 => self.by_user.remove(user),
            bytes => self.by_user.insert(user.clone(), bytes),
        };
    }
}

/// How many opens an SMB server has.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct OpenCounts {
    /// Opens whose clients are connected.
    pub connected: usize,
    /// The number of disconnected opens that the SMB server still holds.
    pub kept: usize,
}

impl State {
    /// A copy of all opens, which can be read while further commands are applied.
    #[must_use]
    pub fn copy_opens(&self) -> CopiedOpens {
        self.opens.slots.copy()
    }

    /// How many opens there are.
    #[must_use]
    pub fn opens_len(&self) -> usize {
        self.opens.by_id.len()
    }

    /// How many opens are disconnected.
    #[must_use]
    pub fn disconnected_len(&self) -> usize {
        self.opens.by_deadline.len()
    }

    /// How many opens an SMB server has.
    #[must_use]
    pub fn open_counts(&self, owner: Owner) -> OpenCounts {
        self.opens.counts.get(&owner).copied().unwrap_or_default()
    }

    /// The opens of a file, sorted by id.
    pub fn opens_of_file(&self, file: FileKey) -> impl Iterator<Item = &Open> {
        self.opens.slots.sorted(self.opens.by_file.get(&file), Index::File)
    }

    /// How many opens a share has.
    #[must_use]
    pub fn opens_in_share(&self, share: &ShareName) -> usize {
        self.opens.counts_in_share.get(share).into_iter().flatten().map(|(_, counts)| counts.len()).sum()
    }

    /// Whether a share has orphans.
    #[must_use]
    pub fn has_orphans(&self, share: &ShareName) -> bool {
        self.opens.counts_in_share.get(share).is_some_and(|counts| counts.contains_key(&None))
    }

    /// The ids of the opens of a share, in an order that differs from replica to replica.
    pub fn ids_in_share(&self, share: &ShareName) -> impl Iterator<Item = DurableFileId> + use<'_> {
        let opens = self.opens.slots.linked(self.opens.by_share.get(share), Index::Share);
        opens.map(|open| open.description.durable_file_id)
    }

    /// The opens that share a lease, sorted by id.
    pub fn opens_of_lease(&self, lease: LeaseId) -> impl Iterator<Item = &Open> {
        self.opens.slots.sorted(self.opens.by_lease.get(&lease), Index::Lease)
    }

    /// The delete-on-close opens that belong to a Samba cluster ([`Arbiter::SmbCluster`]), sorted by id.
    pub fn deleting_opens(&self) -> impl Iterator<Item = &Open> {
        self.opens.deleting.iter().filter_map(|id| self.open(*id))
    }

    /// The opens that [reserve](Open::is_reserving) their files, sorted by id.
    pub fn reserving_opens(&self) -> impl Iterator<Item = &Open> {
        self.opens.reserving.iter().filter_map(|id| self.open(*id))
    }

    /// The earliest deadline of any disconnected open.
    #[must_use]
    pub fn next_deadline(&self) -> Option<Timestamp> {
        self.opens.by_deadline.first().map(|(deadline, _)| *deadline)
    }
}

impl OpenTable {
    pub(super) fn get(&self, id: DurableFileId) -> Option<&Open> {
        self.by_id.get(&id).map(|slot| self.slots.get(*slot))
    }

    /// All opens, sorted by id.
    pub(super) fn iter(&self) -> impl Iterator<Item = &Open> {
        let mut opens: Vec<_> = self.slots.iter().collect();
        opens.sort_unstable_by_key(|open| open.description.durable_file_id);
        opens.into_iter()
    }

    /// The opens of a share, sorted by id.
    pub(super) fn of_share<'a>(&'a self, share: &ShareName) -> impl Iterator<Item = &'a Open> + use<'a> {
        self.slots.sorted(self.by_share.get(share), Index::Share)
    }

    /// The SMB servers that have opens in a share, each with its number of opens. Sorted by owner.
    pub(super) fn holders_in_share(
        &self,
        share: &ShareName,
    ) -> impl Iterator<Item = (Owner, OpenCounts)> + use<'_> {
        let holders = self.counts_in_share.get(share).into_iter().flatten();
        holders.filter_map(|(owner, counts)| Some(((*owner)?, *counts)))
    }

    /// The ids of the opens that an SMB server holds, in ascending order.
    pub(super) fn held_by(&self, owner: Owner) -> Vec<DurableFileId> {
        let opens = self.slots.sorted(self.by_holder.get(&owner), Index::Holder);
        opens.map(|open| open.description.durable_file_id).collect()
    }

    /// The opens that an SMB server has, in an order that differs between replicas.
    pub(super) fn some_held_by(&self, owner: Owner) -> impl Iterator<Item = &Open> {
        self.slots.linked(self.by_holder.get(&owner), Index::Holder)
    }

    /// The disconnected opens whose deadline has passed at `now`, ordered by deadline.
    pub(super) fn due(&self, now: Timestamp) -> impl Iterator<Item = DurableFileId> {
        self.by_deadline.range(..=(now, DurableFileId(u64::MAX))).map(|(_, id)| *id)
    }

    /// The bytes that all opens count against the budgets.
    pub(super) fn bytes(&self) -> u64 {
        self.usage.total
    }

    /// The users who have opens.
    pub(super) fn users(&self) -> BTreeSet<&Sid> {
        self.usage.by_user.sorted_keys()
    }

    /// The bytes that the opens of a user count against the budgets.
    pub(super) fn bytes_of(&self, user: &Sid) -> u64 {
        self.usage.of(user)
    }

    /// Changes the description of an open. `edit` must not change the user or an index key. Returns `None` if
    /// the open does not exist.
    pub(super) fn edit<R>(
        &mut self,
        id: DurableFileId,
        edit: impl FnOnce(&mut OpenDescription) -> R,
    ) -> Option<R> {
        let description = &mut self.slots.get_mut(*self.by_id.get(&id)?).description;
        let before = description.held_bytes();
        let result = edit(description);
        self.usage.change(&description.durable_owner, before, description.held_bytes());
        Some(result)
    }

    /// Adds or replaces an open. Returns the one that was there before.
    pub(super) fn insert(&mut self, open: Open) -> Option<Open> {
        let id = open.description.durable_file_id;
        self.usage.change(&open.description.durable_owner, 0, open.description.held_bytes());
        let Some(&slot) = self.by_id.get(&id) else {
            let slot = self.slots.insert(open);
            self.by_id.insert(id, slot);
            self.index(id, slot);
            return None;
        };
        let known = self.slots.get(slot);
        self.usage.change(&known.description.durable_owner, known.description.held_bytes(), 0);
        // Most changes affect no index key, so reindex the open only if necessary.
        let has_same_keys = known.state == open.state
            && known.is_reserving == open.is_reserving
            && deletes_in_smb_cluster(known) == deletes_in_smb_cluster(&open)
            && keys(known) == keys(&open);
        if !has_same_keys {
            self.unindex(id, slot);
        }
        let before = std::mem::replace(self.slots.get_mut(slot), open);
        if !has_same_keys {
            self.index(id, slot);
        }
        Some(before)
    }

    pub(super) fn remove(&mut self, id: DurableFileId) -> Option<Open> {
        let slot = self.by_id.remove(&id)?;
        self.unindex(id, slot);
        let open = self.slots.remove(slot);
        self.usage.change(&open.description.durable_owner, open.description.held_bytes(), 0);
        Some(open)
    }

    /// Changes the state of an open, if it exists.
    pub(super) fn set_state(&mut self, id: DurableFileId, state: OpenState) {
        let Some(&slot) = self.by_id.get(&id) else { return };
        self.unindex_state(id, slot);
        self.slots.get_mut(slot).state = state;
        self.index_state(id, slot);
    }

    fn index(&mut self, id: DurableFileId, slot: Slot) {
        let Self { slots, by_file, by_share, by_lease, .. } = self;
        let (file, share, lease) = keys(slots.get(slot));
        slots.chain(by_file, Index::File, file, slot);
        slots.chain(by_share, Index::Share, share, slot);
        if let Some(key) = lease {
            slots.chain(by_lease, Index::Lease, key, slot);
        }
        if deletes_in_smb_cluster(self.slots.get(slot)) {
            self.deleting.insert(id);
        }
        if self.slots.get(slot).is_reserving {
            self.reserving.insert(id);
        }
        self.index_state(id, slot);
    }

    fn unindex(&mut self, id: DurableFileId, slot: Slot) {
        let Self { slots, by_file, by_share, by_lease, .. } = self;
        let (file, share, lease) = keys(slots.get(slot));
        slots.unchain(by_file, Index::File, &file, slot);
        slots.unchain(by_share, Index::Share, &share, slot);
        if let Some(key) = &lease {
            slots.unchain(by_lease, Index::Lease, key, slot);
        }
        self.deleting.remove(&id);
        self.reserving.remove(&id);
        self.unindex_state(id, slot);
    }

    fn index_state(&mut self, id: DurableFileId, slot: Slot) {
        let Self { slots, by_holder, by_deadline, counts, counts_in_share, .. } = self;
        let open = slots.get(slot);
        let state = open.state;
        let share = &open.description.share;
        by_deadline.extend(open.deadline().map(|deadline| (deadline, id)));
        if counts_in_share.get(share).is_none() {
            counts_in_share.insert(share.clone(), BTreeMap::new());
        }
        let of_share = counts_in_share.get_mut(share).expect("it is there by now");
        *of_share.entry(open.holder()).or_default().number_of(state) += 1;
        if let Some(holder) = open.holder() {
            *counts.entry(holder).or_default().number_of(state) += 1;
            slots.chain(by_holder, Index::Holder, holder, slot);
        }
    }

    fn unindex_state(&mut self, id: DurableFileId, slot: Slot) {
        let Self { slots, by_holder, by_deadline, counts, counts_in_share, .. } = self;
        let open = slots.get(slot);
        let state = open.state;
        let share = &open.description.share;
        if let Some(deadline) = open.deadline() {
            by_deadline.remove(&(deadline, id));
        }
        let of_share = counts_in_share.get_mut(share).expect("the open is in its share");
        subtract_one(of_share, open.holder(), state);
        if of_share.is_empty() {
            counts_in_share.remove(share);
        }
        if let Some(holder) = open.holder() {
            subtract_one(counts, holder, state);
            slots.unchain(by_holder, Index::Holder, &holder, slot);
        }
    }

    /// Whether an index finds the same opens in both tables.
    fn finds_the_same<K: Eq + Hash>(
        &self,
        other: &Self,
        index: Index,
        heads: impl Fn(&Self) -> &UnorderedMap<K, Slot>,
        key: impl Fn(&Open) -> Option<K>,
    ) -> bool {
        let ids = |table: &Self, key: &K| -> Vec<_> {
            let opens = table.slots.sorted(heads(table).get(key), index);
            opens.map(|open| open.description.durable_file_id).collect()
        };
        heads(self).len() == heads(other).len()
            && self
                .slots
                .heads(index)
                .all(|open| key(open).is_none_or(|key| ids(self, &key) == ids(other, &key)))
    }
}

impl PartialEq for OpenTable {
    /// Whether both tables have the same opens, and their indexes return the same results. It does not matter
    /// which slot holds an open, or in which order an index links its opens.
    fn eq(&self, other: &Self) -> bool {
        self.iter().eq(other.iter())
            && self.by_deadline == other.by_deadline
            && self.deleting == other.deleting
            && self.reserving == other.reserving
            && self.usage == other.usage
            && self.counts == other.counts
            && self.counts_in_share == other.counts_in_share
            && self.finds_the_same(other, Index::File, |table| &table.by_file, |open| Some(keys(open).0))
            && self.finds_the_same(other, Index::Holder, |table| &table.by_holder, Open::holder)
            && self.finds_the_same(other, Index::Share, |table| &table.by_share, |open| Some(keys(open).1))
            && self.finds_the_same(other, Index::Lease, |table| &table.by_lease, |open| keys(open).2)
    }
}

impl Eq for OpenTable {}

/// The keys under which an open is listed in the indexes by file, by share and by lease.
fn keys(Open { description, .. }: &Open) -> (FileKey, ShareName, Option<LeaseId>) {
    (description.file, description.share.clone(), description.lease_id())
}

/// Whether an open has delete-on-close set and belongs to a Samba cluster.
fn deletes_in_smb_cluster(open: &Open) -> bool {
    open.arbiter == Arbiter::SmbCluster && open.description.deletes_its_file()
}

impl OpenCounts {
    /// The number of all opens.
    #[must_use]
    pub fn len(self) -> usize {
        self.connected + self.kept
    }

    /// Whether the SMB server has no opens.
    #[must_use]
    pub fn is_empty(self) -> bool {
        self.len() == 0
    }

    fn number_of(&mut self, state: OpenState) -> &mut usize {
        match state {
            OpenState::Connected { .. } => &mut self.connected,
            OpenState::Disconnected { .. } => &mut self.kept,
        }
    }
}

/// Decrements the count of `holder`'s connected or disconnected opens, depending on `state`.
fn subtract_one<K: Ord>(counts: &mut BTreeMap<K, OpenCounts>, holder: K, state: OpenState) {
    let left = counts.get_mut(&holder).expect("the open is one of its holder's");
    *left.number_of(state) -= 1;
    if left.is_empty() {
        counts.remove(&holder);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixtures::{RWH, connected, disconnected, lease};
    use crate::state::{Durability, Incarnation, Limits, NodeId, Oplock};

    /// The number of distinct values for each property of a random open. It is small, so that many opens have
    /// the same index keys.
    const VALUES: u64 = 3;

    /// A small generator of pseudorandom numbers (Numerical Recipes).
    struct Numbers(u64);

    impl Numbers {
        fn below(&mut self, end: u64) -> u64 {
            self.0 = self.0.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
            (self.0 >> 33) % end
        }

        fn byte(&mut self) -> u8 {
            u8::try_from(self.below(VALUES)).expect("there are few values")
        }

        fn state(&mut self) -> OpenState {
            let owner = Owner { node: NodeId(self.below(VALUES)), incarnation: Incarnation(1) };
            let until = Timestamp(self.below(VALUES));
            match self.below(4) {
                0 | 1 => OpenState::Connected { owner },
                2 => OpenState::Disconnected { keeper: Some(owner), durable_open_scavenger_timeout: until },
                _ => OpenState::Disconnected { keeper: None, durable_open_scavenger_timeout: until },
            }
        }

        fn open(&mut self) -> Open {
            let oplock = if self.below(2) == 0 { lease(self.byte(), RWH) } else { Oplock::Batch };
            let mut open = disconnected(oplock, Durability::DurableV2);
            open.state = self.state();
            let description = &mut open.description;
            description.durable_file_id = DurableFileId(self.below(20));
            description.file.inode = self.below(VALUES);
            description.share = ShareName::new(["data", "home", "scratch"][usize::from(self.byte())]);
            description.delete_on_close = self.below(VALUES) == 0;
            open.arbiter = [Arbiter::SmbServer, Arbiter::SmbCluster][usize::from(self.below(2) == 0)];
            open
        }
    }

    fn ids<'a>(opens: impl Iterator<Item = &'a Open>) -> Vec<DurableFileId> {
        opens.map(|open| open.description.durable_file_id).collect()
    }

    /// Checks that every index finds the same opens as a search of all opens, ordered by id.
    fn check(table: &OpenTable) {
        let state = State { opens: table.clone(), ..State::new(Limits::DEFAULT) };
        let meant = |is_affected: &dyn Fn(&Open) -> bool| ids(table.iter().filter(|open| is_affected(open)));
        let count = |owner, is_affected: &dyn Fn(&Open) -> bool| {
            let held = || table.iter().filter(|open| open.holder() == Some(owner) && is_affected(open));
            let connected = held().filter(|open| open.connected_through().is_some()).count();
            OpenCounts { connected, kept: held().count() - connected }
        };
        for open in table.iter() {
            let (file, share, lease) = keys(open);
            assert_eq!(ids(state.opens_of_file(file)), meant(&|open| open.description.file == file));
            assert_eq!(ids(table.of_share(&share)), meant(&|open| open.description.share == share));
            assert_eq!(state.opens_in_share(&share), table.of_share(&share).count());
            assert_eq!(state.ids_in_share(&share).count(), table.of_share(&share).count());
            assert_eq!(state.has_orphans(&share), table.of_share(&share).any(|open| open.holder().is_none()));
            for (owner, counts) in table.holders_in_share(&share) {
                assert_eq!(counts, count(owner, &|open| open.description.share == share));
            }
            if let Some(id) = lease {
                assert_eq!(
                    ids(state.opens_of_lease(id)),
                    meant(&|open| open.description.lease_id() == lease)
                );
            }
            if let Some(holder) = open.holder() {
                assert_eq!(table.held_by(holder), meant(&|open| open.holder() == Some(holder)));
                assert_eq!(state.open_counts(holder), count(holder, &|_| true));
                assert!(table.holders_in_share(&share).any(|(owner, _)| owner == holder));
            }
        }
        assert_eq!(state.next_deadline(), table.iter().filter_map(Open::deadline).min());
        assert_eq!(state.disconnected_len(), meant(&|open| open.deadline().is_some()).len());
        let due: Vec<_> = table.due(Timestamp(0)).collect();
        assert_eq!(due, meant(&|open| open.deadline() == Some(Timestamp(0))));
        assert_eq!(ids(state.deleting_opens()), meant(&deletes_in_smb_cluster));
        assert_eq!(state.opens_len(), table.iter().count());
    }

    #[test]
    fn every_index_agrees_with_a_scan_of_all_opens() {
        let mut numbers = Numbers(1);
        let mut table = OpenTable::default();
        let mut known = BTreeMap::new();
        for _ in 0..3000 {
            let open = numbers.open();
            let id = open.description.durable_file_id;
            match numbers.below(4) {
                0 => assert_eq!(table.remove(id), known.remove(&id)),
                1 => {
                    let state = numbers.state();
                    table.set_state(id, state);
                    known.entry(id).and_modify(|open: &mut Open| open.state = state);
                }
                _ => assert_eq!(table.insert(open.clone()), known.insert(id, open)),
            }
            assert!(table.iter().eq(known.values()));
            check(&table);
        }

        // Two tables with the same opens must compare equal, whatever the order in which the opens were
        // inserted.
        let mut rebuilt = OpenTable::default();
        known.into_values().rev().for_each(|open| drop(rebuilt.insert(open)));
        check(&rebuilt);
        assert_eq!(table, rebuilt);
    }

    #[test]
    fn tables_with_other_opens_or_other_indexes_differ() {
        let open = connected(Oplock::Batch, Durability::DurableV2);
        let mut table = OpenTable::default();
        table.insert(open.clone());
        let mut other = table.clone();
        assert_eq!(table, other);
        other.set_state(
            open.description.durable_file_id,
            OpenState::Connected { owner: Owner { node: NodeId(2), incarnation: Incarnation(1) } },
        );
        assert_ne!(table, other, "another owner");

        // Change an open's key without updating the index, which no real caller does.
        let mut stale = table.clone();
        let mut sound = table.clone();
        stale.edit(open.description.durable_file_id, |description| description.file.inode += 1);
        sound.insert(stale.get(open.description.durable_file_id).expect("it is there").clone());
        assert_ne!(stale, sound, "an outdated index");
    }
}
