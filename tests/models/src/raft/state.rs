//! The state of the model.

use std::fmt;

use crate::voters::Voters;

/// The maximum number of nodes in a cluster.
pub(crate) const NODES_MAX: usize = 5;

/// The exclusive upper bound on term numbers.
pub(crate) const TERMS: usize = 8;

/// The maximum number of entries in a log.
const ENTRIES_MAX: usize = 16;

pub(crate) type Term = u8;

/// Mirrors the sidecar's `LogId`, with a smaller integer type for the term.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub(crate) struct LogId {
    pub(crate) term: Term,
    pub(crate) index: u64,
}

/// A Raft log. Entries have no payload, and are represented by their terms. This is enough to identify an
/// entry, because the leader of a term appends at most one entry at each index.
#[derive(Clone, Copy, Default, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub(crate) struct Log {
    len: u8,
    terms: [Term; ENTRIES_MAX],
    /// For each membership entry, its one or two sets of voters. Unused sets are empty.
    memberships: [[Nodes; 2]; ENTRIES_MAX],
    /// For each membership entry, the nodes that have not been added yet or have been removed.
    outsiders: [Nodes; ENTRIES_MAX],
}

impl Log {
    pub(crate) fn len(&self) -> usize {
        self.len.into()
    }

    fn terms(&self) -> &[Term] {
        &self.terms[..self.len()]
    }

    pub(crate) fn push(&mut self, term: Term) {
        self.terms[self.len()] = term;
        self.len += 1;
    }

    /// The first `len` entries.
    pub(crate) fn first(&self, len: usize) -> Self {
        let mut log = Self::default();
        self.terms().iter().take(len).for_each(|term| log.push(*term));
        let len = log.len();
        log.memberships[..len].copy_from_slice(&self.memberships[..len]);
        log.outsiders[..len].copy_from_slice(&self.outsiders[..len]);
        log
    }

    /// Turns the last entry of the log into a membership entry with these voters and non-members.
    pub(crate) fn set_voters(&mut self, voters: &Voters, outsiders: Nodes) {
        self.outsiders[usize::from(self.len) - 1] = outsiders;
        for (nodes, set) in self.memberships[usize::from(self.len) - 1].iter_mut().zip(&voters.0) {
            *nodes = set.iter().fold(Nodes::default(), |nodes, id| nodes.with(*id as usize));
        }
    }

    /// The length of the log up to and including its last membership entry, or 0 if it has no such entry.
    pub(crate) fn membership_len(&self) -> usize {
        self.memberships.iter().rposition(|[first, _]| first.len() > 0).map_or(0, |index| index + 1)
    }

    /// The current voters, in a cluster of `nodes` nodes.
    pub(crate) fn voters(&self, nodes: usize) -> Voters {
        let Some(index) = self.membership_len().checked_sub(1) else { return Voters::of(0..nodes as u64) };
        let ids = |set: Nodes| (0..nodes as u64).filter(|id| set.contains(*id as usize)).collect();
        Voters(self.memberships[index].into_iter().filter(|set| set.len() > 0).map(ids).collect())
    }

    /// The nodes that have been removed or not yet added, according to the last membership entry.
    pub(crate) fn outsiders(&self) -> Nodes {
        self.outsiders[self.membership_len().saturating_sub(1)]
    }

    pub(crate) fn starts_with(&self, other: &Self) -> bool {
        self.terms().starts_with(other.terms())
    }

    pub(crate) fn last_term(&self) -> Term {
        self.terms().last().copied().unwrap_or_default()
    }

    /// The id of the last entry. Raft compares these ids to decide which of two logs is newer.
    pub(crate) fn last(&self) -> Option<LogId> {
        self.terms().last().map(|term| LogId { term: *term, index: u64::from(self.len) - 1 })
    }
}

impl fmt::Debug for Log {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?}", self.terms())
    }
}

/// A set of nodes.
#[derive(Clone, Copy, Default, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub(crate) struct Nodes(u8);

impl Nodes {
    pub(crate) fn with(self, node: usize) -> Self {
        Self(self.0 | 1 << node)
    }

    pub(crate) fn without(self, node: usize) -> Self {
        Self(self.0 & !(1 << node))
    }

    pub(crate) fn contains(self, node: usize) -> bool {
        self.0 >> node & 1 == 1
    }

    pub(crate) fn len(self) -> usize {
        self.0.count_ones() as usize
    }
}

impl fmt::Debug for Nodes {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_set().entries((0..NODES_MAX).filter(|node| self.contains(*node))).finish()
    }
}

/// The state of the cluster.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) struct State {
    pub(crate) nodes: Vec<Node>,
    /// For each term, the log that the leader of that term has sent to its followers. A follower may receive
    /// this log after any delay.
    pub(crate) sent: [Log; TERMS],
    /// For each term, how many entries of `sent` are committed and thus acknowledged to clients.
    pub(crate) committed: [usize; TERMS],
    pub(crate) has_two_leaders_in_a_term: bool,
    /// The faults that can still happen.
    pub(crate) faults: Faults,
}

/// How many times each kind of fault may occur.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub(crate) struct Faults {
    /// A disk is replaced by an empty one or by an old copy.
    pub(crate) lost_disks: u8,
    /// How many changes of the voter set may begin. Such a change happens because a node is shut down, or
    /// because nodes have returned.
    pub(crate) changes: u8,
    /// A node is added or removed. If this number is not zero, the last node starts outside the cluster.
    pub(crate) resizes: u8,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) struct Node {
    pub(crate) term: Term,
    /// The newest term in which the node may have voted.
    pub(crate) voted_in: Term,
    pub(crate) log: Log,
    pub(crate) role: Role,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) enum Role {
    Follower,
    Candidate {
        votes: Nodes,
    },
    Leader {
        /// How many entries each other node has acknowledged.
        acknowledged: [usize; NODES_MAX],
    },
    /// The node may have lost votes and entries.
    Recovering {
        /// The entry that a leader has appended at this node's request, if any.
        asked: Option<Barrier>,
    },
}

/// The entry that a leader appends for a recovering node. The node recovers when the entry is committed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) struct Barrier {
    pub(crate) term: Term,
    /// The length of the leader's log up to and including this entry.
    pub(crate) log_len: usize,
}

impl Node {
    /// Whether the node takes part in elections, which it does unless it is recovering from data loss.
    pub(crate) fn is_voting(&self) -> bool {
        !matches!(self.role, Role::Recovering { .. })
    }

    pub(crate) fn leads(&self) -> bool {
        matches!(self.role, Role::Leader { .. })
    }

    /// Adopts `log` and moves to `term`. The node will not vote in that term again.
    pub(crate) fn follow(&mut self, term: Term, log: Log) {
        let voted_in = term.max(self.voted_in);
        *self = Self { term, voted_in, log, role: Role::Follower };
    }

    /// A sort key that describes this node's state without referring to any node number.
    fn key(&self) -> impl Ord + use<> {
        let role = match self.role {
            Role::Follower => (0, 0),
            Role::Candidate { votes } => (1, votes.len()),
            Role::Leader { acknowledged } => (2, acknowledged.iter().sum()),
            Role::Recovering { asked } => (3, asked.map_or(0, |asked| asked.log_len)),
        };
        (role, self.term, self.voted_in, self.log)
    }
}

impl State {
    /// Returns this state with its nodes sorted. Most states that differ only in the numbering of their nodes
    /// then become equal, so the checker explores them only once.
    pub(crate) fn representative(&self) -> Self {
        // Membership entries contain node numbers, so a state with such entries cannot be reordered.
        if self.sent.iter().any(|log| log.membership_len() > 0) {
            return self.clone();
        }
        let mut order: Vec<usize> = (0..self.nodes.len()).collect();
        order.sort_by_key(|node| self.nodes[*node].key());
        let moved = |nodes: Nodes| {
            let members = (0..order.len()).filter(|to| nodes.contains(order[*to]));
            members.fold(Nodes::default(), Nodes::with)
        };
        let nodes = order.iter().map(|from| {
            let mut node = self.nodes[*from];
            match &mut node.role {
                Role::Follower | Role::Recovering { .. } => {}
                Role::Candidate { votes } => *votes = moved(*votes),
                Role::Leader { acknowledged } => {
                    let before = *acknowledged;
                    order.iter().enumerate().for_each(|(to, from)| acknowledged[to] = before[*from]);
                }
            }
            node
        });
        Self { nodes: nodes.collect(), ..self.clone() }
    }
}
