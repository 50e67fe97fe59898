//! The in-memory storage of opens: slots in chunks, and linked lists of the opens with the same index key.
//!
//! Slow readers take a copy ([`CopiedOpens`]), so that they do not delay commands.

use std::hash::Hash;
use std::num::NonZeroU32;
use std::sync::Arc;

use super::unordered_map::UnorderedMap;
use crate::state::Open;

/// The position of an open in memory. It stays the same as long as the open exists.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Slot(NonZeroU32);

/// The storage for all opens. Each open occupies one slot, and slots are allocated in chunks.
#[derive(Clone, Debug, Default)]
pub(super) struct Slots {
    chunks: Vec<Chunk>,
    /// For each slot, its neighbours in the linked lists of the indexes. They are kept apart from the opens,
    /// because a `CopiedOpens` does not need them.
    links: Vec<Box<[Links]>>,
    unused: Vec<Slot>,
}

/// A copy-on-write snapshot of all opens, so that slow readers do not delay commands.
///
/// Taking a copy of a million opens needs only a millisecond, because the copy shares its chunks of
/// `CHUNK_LEN` opens with the state. The cost comes later: while the copy exists, the state has to clone each
/// shared chunk before it changes that chunk. So do not keep a copy on behalf of a reader that may stall.
#[derive(Clone, Debug)]
pub struct CopiedOpens(Vec<Chunk>);

/// [`CHUNK_LEN`] slots, each with an open or empty.
type Chunk = Arc<[Option<Open>]>;

/// An open's neighbours in the linked list of each index.
type Links = [Link; INDEXES];

/// The number of slots in a chunk. A chunk takes about 30 KiB.
const CHUNK_LEN: usize = 64;

/// The panic message for a slot that is unexpectedly empty. This would be a bug, because the indexes refer
/// only to occupied slots.
const IN_USE: &str = "a slot in use has an open";

/// The previous and next open in a chain, which is a linked list of the opens with the same index key.
#[derive(Clone, Copy, Debug, Default)]
struct Link {
    before: Option<Slot>,
    after: Option<Slot>,
}

/// The indexes that keep opens with the same key in a linked list (a chain). Each open has one `Link` per
/// index.
#[derive(Clone, Copy, Debug)]
pub(super) enum Index {
    File,
    Holder,
    Share,
    Lease,
}

/// The number of indexes.
const INDEXES: usize = Index::Lease as usize + 1;

impl Slots {
    pub(super) fn get(&self, slot: Slot) -> &Open {
        let (chunk, place) = slot.place();
        self.chunks[chunk][place].as_ref().expect(IN_USE)
    }

    pub(super) fn get_mut(&mut self, slot: Slot) -> &mut Open {
        self.place_mut(slot).as_mut().expect(IN_USE)
    }

    fn place_mut(&mut self, slot: Slot) -> &mut Option<Open> {
        let (chunk, place) = slot.place();
        &mut Arc::make_mut(&mut self.chunks[chunk])[place]
    }

    fn link(&mut self, slot: Slot, index: Index) -> &mut Link {
        let (chunk, place) = slot.place();
        &mut self.links[chunk][place][index as usize]
    }

    fn neighbours(&self, slot: Slot, index: Index) -> Link {
        let (chunk, place) = slot.place();
        self.links[chunk][place][index as usize]
    }

    /// All opens, in no particular order.
    pub(super) fn iter(&self) -> impl Iterator<Item = &Open> {
        self.chunks.iter().flat_map(|chunk| chunk.iter().flatten())
    }

    /// The opens that have no predecessor in their linked list of `index`.
    pub(super) fn heads(&self, index: Index) -> impl Iterator<Item = &Open> {
        let places = self.chunks.iter().flat_map(|chunk| chunk.iter());
        let links = self.links.iter().flat_map(|chunk| chunk.iter());
        let heads = places.zip(links).filter(move |(_, links)| links[index as usize].before.is_none());
        heads.filter_map(|(place, _)| place.as_ref())
    }

    pub(super) fn insert(&mut self, open: Open) -> Slot {
        let slot = self.unused.pop().unwrap_or_else(|| self.add_chunk());
        *self.place_mut(slot) = Some(open);
        slot
    }

    /// Adds a chunk, and returns its first slot.
    fn add_chunk(&mut self) -> Slot {
        let first = self.chunks.len() * CHUNK_LEN;
        self.chunks.push((0..CHUNK_LEN).map(|_| None).collect());
        self.links.push(vec![Links::default(); CHUNK_LEN].into());
        self.unused.extend((first + 1..first + CHUNK_LEN).rev().map(Slot::at));
        Slot::at(first)
    }

    pub(super) fn remove(&mut self, slot: Slot) -> Open {
        let open = self.place_mut(slot).take().expect(IN_USE);
        self.unused.push(slot);
        open
    }

    /// A copy of all opens.
    pub(super) fn copy(&self) -> CopiedOpens {
        CopiedOpens(self.chunks.clone())
    }

    /// Adds the open in `slot` to `index`, at the head of the linked list for `key`.
    pub(super) fn chain<K: Eq + Hash>(
        &mut self,
        heads: &mut UnorderedMap<K, Slot>,
        index: Index,
        key: K,
        slot: Slot,
    ) {
        let after = heads.insert(key, slot);
        self.link(slot, index).after = after;
        if let Some(after) = after {
            self.link(after, index).before = Some(slot);
        }
    }

    /// Removes the open in `slot` from the linked list that `index` has for `key`.
    pub(super) fn unchain<K: Eq + Hash>(
        &mut self,
        heads: &mut UnorderedMap<K, Slot>,
        index: Index,
        key: &K,
        slot: Slot,
    ) {
        let Link { before, after } = std::mem::take(self.link(slot, index));
        if let Some(after) = after {
            self.link(after, index).before = before;
        }
        match (before, after) {
            (Some(before), _) => self.link(before, index).after = after,
            (None, Some(after)) => *heads.get_mut(key).expect("a chain has a head") = after,
            (None, None) => drop(heads.remove(key)),
        }
    }

    /// The opens in the linked list that starts at `head`, in list order.
    pub(super) fn linked(&self, head: Option<&Slot>, index: Index) -> impl Iterator<Item = &Open> + use<'_> {
        let chain = std::iter::successors(head.copied(), move |slot| self.neighbours(*slot, index).after);
        chain.map(|slot| self.get(slot))
    }

    /// The opens in the linked list that starts at `head`, sorted by id.
    pub(super) fn sorted(&self, head: Option<&Slot>, index: Index) -> impl Iterator<Item = &Open> + use<'_> {
        let mut opens: Vec<_> = self.linked(head, index).collect();
        opens.sort_unstable_by_key(|open| open.description.durable_file_id);
        opens.into_iter()
    }
}

impl CopiedOpens {
    /// All opens, in an order that differs between replicas.
    pub fn iter(&self) -> impl Iterator<Item = &Open> {
        self.0.iter().flat_map(|chunk| chunk.iter().flatten())
    }
}

impl Slot {
    /// The slot with this index.
    fn at(before: usize) -> Self {
        let number = u32::try_from(before + 1).ok().and_then(NonZeroU32::new);
        Self(number.expect("there are fewer than 2^32 opens"))
    }

    /// The index of the slot's chunk, and the slot's position in that chunk.
    fn place(self) -> (usize, usize) {
        let before = self.0.get() as usize - 1;
        (before / CHUNK_LEN, before % CHUNK_LEN)
    }
}
