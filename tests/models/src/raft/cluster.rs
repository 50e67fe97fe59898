//! The transitions of the model: the steps that nodes take, and the faults that can hit them.

use stateright::{Model, Property};

use super::state::{Barrier, Faults, Log, NODES_MAX, Node, Nodes, Role, State, TERMS, Term};
use crate::voters::{Presence, Voters};

/// A cluster for the model checker, and the bounds of the search.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Cluster {
    pub(crate) nodes: usize,
    pub(crate) faults: Faults,
    /// The highest term in which a node may campaign.
    pub(crate) term_max: Term,
    /// The log length at which leaders stop appending. A new leader may still append the first entry of its
    /// term.
    pub(crate) entries_max: usize,
    /// Whether to check that the cluster can recover from every state. This check dominates the running time.
    pub(crate) checks_healing: bool,
    /// Whether the search samples random histories. If so, it does not look for an example of "all faults are
    /// survived", because stateright cannot print the path to an example when it samples.
    pub(crate) is_sampled: bool,
    pub(crate) flaw: Option<Flaw>,
}

/// A deliberate mistake in the rules. The model checker must find the failure that it causes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Flaw {
    /// A node acknowledges an entry before it is synced.
    AcknowledgesBeforeSyncing,
    /// A node sends its vote before the vote is synced.
    VotesBeforeSyncing,
    /// A node participates with an old copy of its disk as if nothing had happened.
    TrustsAnOldCopy,
    /// A recovering node acknowledges entries.
    AcknowledgesWhileRecovering,
    /// A recovering node's own acknowledgement counts towards committing its barrier. (The barrier is an
    /// entry that the leader appends for the node. The recovery ends when that entry is committed.)
    CountsItself,
    /// The leader switches to the new set of voters in one step, without the agreement of a quorum of the old
    /// set.
    SkipsJointConsensus,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Action {
    /// A node campaigns.
    Campaign(usize),
    Vote {
        voter: usize,
        candidate: usize,
    },
    /// A leader appends an entry.
    Append(usize),
    /// A node receives the log of the leader of a term, and acknowledges it.
    Accept {
        node: usize,
        term: Term,
    },
    /// A leader takes the next step in changing the set of voters. It chooses the new voters on the
    /// assumption that the nodes in `staying` stay up, and that the node `leaving` is shutting down.
    ChangeVoters {
        leader: usize,
        staying: Nodes,
        leaving: Option<usize>,
    },
    /// A leader begins to remove a member, or to add another node.
    Resize {
        leader: usize,
        node: usize,
    },
    /// A machine crashes, and starts again.
    Crash(usize),
    LoseDisk(usize),
    GetOldCopy(usize),
    /// A recovering node asks a leader to commit an entry.
    Ask {
        node: usize,
        leader: usize,
    },
}

/// The functions that perform an action return `None` if that action is impossible or changes nothing.
impl Cluster {
    fn has(&self, flaw: Flaw) -> bool {
        self.flaw == Some(flaw)
    }

    fn campaign(&self, state: &mut State, at: usize) -> Option<()> {
        let node = &mut state.nodes[at];
        // In the sidecar, a node stops campaigning once its removal from the voters is committed. The model
        // lets it continue, and so covers more histories.
        if !node.is_voting() || node.leads() || node.voted_in >= self.term_max {
            return None;
        }
        node.voted_in += 1;
        node.term = node.voted_in;
        node.role = Role::Candidate { votes: Nodes::default().with(at) };
        self.count_votes(state, at, Nodes::default().with(at));
        Some(())
    }

    fn count_votes(&self, state: &mut State, candidate: usize, votes: Nodes) {
        let Node { term, log, .. } = state.nodes[candidate];
        if log.voters(self.nodes).is_quorum(|node| votes.contains(node as usize)) {
            state.has_two_leaders_in_a_term |= state.sent[usize::from(term)].len() > 0;
            state.nodes[candidate].role = Role::Leader { acknowledged: [0; NODES_MAX] };
            self.extend(state, candidate, None);
        }
    }

    /// Appends an entry to a leader's log. If `voters` is given, the entry changes the membership.
    fn extend(&self, state: &mut State, leader: usize, voters: Option<(&Voters, Nodes)>) {
        let node = &mut state.nodes[leader];
        node.log.push(node.term);
        voters.into_iter().for_each(|(voters, outsiders)| node.log.set_voters(voters, outsiders));
        state.sent[usize::from(node.term)] = node.log;
        self.commit(state, leader);
    }

    fn has_fewer_voters(&self, log: &Log) -> bool {
        log.membership_len() > 0
            && log.voters(self.nodes) != Voters::of(self.members(log).map(|node| node as u64))
    }

    /// The regular members of the cluster according to this log.
    fn members(&self, log: &Log) -> impl Iterator<Item = usize> + Clone + use<> {
        let outsiders = log.outsiders();
        (0..self.nodes).filter(move |node| !outsiders.contains(*node))
    }

    /// Makes the leader `at` begin to add or remove `node`. The sidecar lets a new node vote only after it
    /// has caught up. The model omits this restriction, and so covers more histories.
    fn resize(&self, state: &mut State, at: usize, node: usize) -> Option<()> {
        let Node { term, log, .. } = state.nodes[at];
        if state.committed[usize::from(term)] < log.membership_len() || self.has_fewer_voters(&log) {
            return None;
        }
        state.faults.resizes = state.faults.resizes.checked_sub(1)?;
        let all =
            (0..self.nodes as u64).map(|node| (node, Presence::Staying { serves: true, is_steady: true }));
        let joint = log.voters(self.nodes).toggled(node as u64, &all.collect())?;
        let others = log.outsiders();
        let outsiders = if others.contains(node) { others.without(node) } else { others.with(node) };
        self.extend(state, at, Some((&joint, outsiders)));
        Some(())
    }

    fn change_voters(
        &self,
        state: &mut State,
        at: usize,
        staying: Nodes,
        leaving: Option<usize>,
    ) -> Option<()> {
        let Node { term, log, .. } = state.nodes[at];
        // In openraft, a leader may change the membership only after it has committed both an entry of its
        // own term and the previous membership entry.
        if state.committed[usize::from(term)] < log.membership_len().max(1) {
            return None;
        }
        let presence = |node| match staying.contains(node) {
            _ if leaving == Some(node) => Presence::Leaving,
            true => Presence::Staying { serves: true, is_steady: true },
            false => Presence::Absent,
        };
        let voters = log.voters(self.nodes);
        let mut next =
            voters.next(&self.members(&log).map(|node| (node as u64, presence(node))).collect())?;
        if !voters.is_joint() {
            state.faults.changes = state.faults.changes.checked_sub(1)?;
        }
        if self.has(Flaw::SkipsJointConsensus) {
            next = Voters::of(next.0.pop()?);
        }
        self.extend(state, at, Some((&next, log.outsiders())));
        Some(())
    }

    fn vote(&self, state: &mut State, at: usize, candidate: usize) -> Option<()> {
        let Node { term, log, role: Role::Candidate { votes }, .. } = state.nodes[candidate] else {
            return None;
        };
        let node = &mut state.nodes[at];
        let is_old = log.last() < node.log.last();
        if !node.is_voting() || term <= node.voted_in || is_old {
            return None;
        }
        node.follow(term, node.log);
        let votes = votes.with(at);
        state.nodes[candidate].role = Role::Candidate { votes };
        self.count_votes(state, candidate, votes);
        Some(())
    }

    fn append(&self, state: &mut State, at: usize) -> Option<()> {
        let node = &state.nodes[at];
        (node.leads() && node.log.len() < self.entries_max).then(|| self.extend(state, at, None))
    }

    fn accept(&self, state: &mut State, at: usize, term: Term) -> Option<()> {
        let sent = state.sent[usize::from(term)];
        let node = &mut state.nodes[at];
        let accepts = match node.role {
            Role::Leader { .. } => term > node.term,
            Role::Recovering { asked } => {
                self.has(Flaw::AcknowledgesWhileRecovering)
                    || (self.has(Flaw::CountsItself) && asked.is_some())
            }
            Role::Follower | Role::Candidate { .. } => true,
        };
        let is_known = term == node.term && node.log.starts_with(&sent);
        if !accepts || term < node.term || sent.len() == 0 || is_known {
            return None;
        }
        let role = if node.is_voting() { Role::Follower } else { node.role };
        node.follow(term, sent);
        node.role = role;
        let leader = state.nodes.iter().position(|node| node.leads() && node.term == term);
        if let Some(leader) = leader
            && let Role::Leader { acknowledged } = &mut state.nodes[leader].role
        {
            acknowledged[at] = sent.len();
            self.commit(state, leader);
        }
        Some(())
    }

    /// Commits the entries that a quorum has acknowledged, provided that the newest of them belongs to the
    /// leader's own term.
    fn commit(&self, state: &mut State, leader: usize) {
        let Node { term, log, role: Role::Leader { mut acknowledged }, .. } = state.nodes[leader] else {
            return;
        };
        acknowledged[leader] = log.len();
        let len = log.voters(self.nodes).reached_by_quorum(|node| Some(acknowledged[node as usize]));
        let len = len.unwrap_or_default().max(state.committed[usize::from(term)]);
        if log.first(len).last_term() != term {
            return;
        }
        state.committed[usize::from(term)] = len;
        for node in &mut state.nodes {
            if let Role::Recovering { asked: Some(asked) } = node.role
                && asked.term == term
                && asked.log_len <= len
            {
                // It is safe to reset the node's voting history. A candidate for which it voted before the
                // data loss lacks the barrier entry, and so can no longer win (see the crate documentation).
                node.voted_in = 0;
                node.follow(term, log);
            }
        }
    }

    fn crash(&self, state: &mut State, at: usize) -> Option<()> {
        let node = &mut state.nodes[at];
        let before = *node;
        if node.is_voting() {
            node.role = Role::Follower;
        }
        if self.has(Flaw::AcknowledgesBeforeSyncing) {
            node.log = node.log.first(node.log.len().saturating_sub(1));
        }
        if self.has(Flaw::VotesBeforeSyncing) {
            node.voted_in = node.log.last_term();
        }
        (*node != before).then_some(())
    }

    /// Replaces a disk by an empty one, or by a copy from the beginning of the first term.
    fn replace_disk(&self, state: &mut State, at: usize, is_old_copy: bool) -> Option<()> {
        let node = &mut state.nodes[at];
        state.faults.lost_disks = state.faults.lost_disks.checked_sub(1)?;
        node.voted_in = is_old_copy.into();
        node.log = node.log.first(is_old_copy.into());
        node.term = node.voted_in;
        let is_unnoticed = is_old_copy && self.has(Flaw::TrustsAnOldCopy);
        node.role = if is_unnoticed { Role::Follower } else { Role::Recovering { asked: None } };
        Some(())
    }

    fn ask(&self, state: &mut State, at: usize, leader: usize) -> Option<()> {
        let Role::Recovering { asked } = state.nodes[at].role else { return None };
        let term = state.nodes[leader].term;
        if asked.is_some_and(|asked| asked.term >= term) {
            return None;
        }
        self.append(state, leader)?;
        let asked = Some(Barrier { term, log_len: state.nodes[leader].log.len() });
        state.nodes[at].role = Role::Recovering { asked };
        Some(())
    }

    /// Lists every combination of staying and leaving nodes that a leader may assume. Each item holds a set
    /// of nodes that the leader expects to stay up, and at most one other node that is shutting down.
    fn views(&self) -> impl Iterator<Item = (Nodes, Option<usize>)> + use<> {
        let nodes = self.nodes;
        (0..1_usize << nodes).flat_map(move |bits| {
            let staying = (0..nodes).filter(|node| bits >> node & 1 == 1).fold(Nodes::default(), Nodes::with);
            let leaving = (0..nodes).filter(move |node| !staying.contains(*node));
            leaving.map(Some).chain([None]).map(move |leaving| (staying, leaving))
        })
    }

    fn others(&self, at: usize) -> impl Iterator<Item = usize> + Clone + use<> {
        (0..self.nodes).filter(move |other| *other != at)
    }

    /// Whether the cluster recovers from `state` if no further fault occurs: all nodes participate again, and
    /// every entry is committed.
    fn heals(&self, state: &State) -> bool {
        let calm = Self { term_max: TERMS as Term - 1, entries_max: 12, ..*self };
        let mut state = State { faults: Faults::default(), ..state.clone() };
        for _ in 0..3 {
            for node in &mut state.nodes {
                // A recovering node restarts its recovery, so that it asks its peers again.
                if !node.is_voting() {
                    node.role = Role::Recovering { asked: None };
                }
            }
            while let Some(next) = calm.next_message(&state) {
                state = next;
            }
            let term = state.nodes.iter().map(|node| node.term).max().unwrap_or_default();
            let sent = state.sent[usize::from(term)];
            let is_up_to_date = |node: &Node| node.is_voting() && node.term == term && node.log == sent;
            if state.nodes.iter().all(is_up_to_date) && state.committed[usize::from(term)] == sent.len() {
                return true;
            }
            let candidates = (0..self.nodes).filter(|node| state.nodes[*node].is_voting());
            let Some(candidate) = candidates.max_by_key(|node| state.nodes[*node].log.last()) else {
                return false;
            };
            let voted_in = state.nodes.iter().map(|node| node.voted_in).max();
            state.nodes[candidate].voted_in = voted_in.unwrap_or_default();
            state.nodes[candidate].role = Role::Follower;
            calm.campaign(&mut state, candidate);
            for voter in 0..self.nodes {
                calm.vote(&mut state, voter, candidate);
            }
        }
        false
    }

    /// Delivers one message that is not part of an election, and returns the resulting state. Returns `None`
    /// if no such message can be delivered.
    fn next_message(&self, state: &State) -> Option<State> {
        let mut actions = Vec::new();
        self.actions(state, &mut actions);
        let mut messages =
            actions.into_iter().filter(|action| matches!(action, Action::Accept { .. } | Action::Ask { .. }));
        messages.find_map(|message| self.next_state(state, message))
    }
}

impl Model for Cluster {
    type State = State;
    type Action = Action;

    /// In the initial state, the leader of the first term has committed its first entry.
    fn init_states(&self) -> Vec<State> {
        let mut log = Log::default();
        log.push(1);
        if self.faults.resizes > 0 {
            log.set_voters(&Voters::of(0..self.nodes as u64 - 1), Nodes::default().with(self.nodes - 1));
        }
        let follower = Node { term: 1, voted_in: 1, log, role: Role::Follower };
        let mut nodes = vec![follower; self.nodes];
        nodes[0].role = Role::Leader { acknowledged: [0; NODES_MAX] };
        let mut sent = [Log::default(); TERMS];
        let mut committed = [0; TERMS];
        sent[1] = log;
        committed[1] = 1;
        vec![State { nodes, sent, committed, has_two_leaders_in_a_term: false, faults: self.faults }]
    }

    /// Lists the actions to try in `state`. Most impossible actions are filtered out here, because trying an
    /// action requires a copy of the state.
    fn actions(&self, state: &State, actions: &mut Vec<Action>) {
        let terms = (1..=self.term_max).filter(|term| state.sent[usize::from(*term)].len() > 0);
        let Faults { lost_disks, changes, resizes } = state.faults;
        for (at, node) in state.nodes.iter().enumerate() {
            let others = self.others(at);
            actions.extend(terms.clone().map(|term| Action::Accept { node: at, term }));
            match node.role {
                Role::Follower => {}
                Role::Candidate { .. } => {
                    actions.extend(others.map(|voter| Action::Vote { voter, candidate: at }));
                }
                Role::Leader { .. } => {
                    actions.push(Action::Append(at));
                    if resizes > 0 {
                        actions.extend((0..self.nodes).map(|node| Action::Resize { leader: at, node }));
                    }
                    let change = |(staying, leaving)| Action::ChangeVoters { leader: at, staying, leaving };
                    if node.log.voters(self.nodes).is_joint() {
                        actions.push(change((Nodes::default(), None)));
                    } else if changes > 0 {
                        actions.extend(self.views().map(change));
                    }
                }
                Role::Recovering { .. } => {
                    actions.extend(others.map(|leader| Action::Ask { node: at, leader }));
                }
            }
            actions.extend([Action::Campaign(at), Action::Crash(at)]);
            if lost_disks > 0 {
                actions.extend([Action::LoseDisk(at), Action::GetOldCopy(at)]);
            }
        }
    }

    fn next_state(&self, last: &State, action: Action) -> Option<State> {
        let mut state = last.clone();
        match action {
            Action::Campaign(node) => self.campaign(&mut state, node),
            Action::Vote { voter, candidate } => self.vote(&mut state, voter, candidate),
            Action::Append(leader) => self.append(&mut state, leader),
            Action::Accept { node, term } => self.accept(&mut state, node, term),
            Action::ChangeVoters { leader, staying, leaving } => {
                self.change_voters(&mut state, leader, staying, leaving)
            }
            Action::Resize { leader, node } => self.resize(&mut state, leader, node),
            Action::Crash(node) => self.crash(&mut state, node),
            Action::LoseDisk(node) => self.replace_disk(&mut state, node, false),
            Action::GetOldCopy(node) => self.replace_disk(&mut state, node, true),
            Action::Ask { node, leader } => self.ask(&mut state, node, leader),
        }?;
        Some(state)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![
            Property::always("no acknowledged entry is lost", |_, state: &State| {
                (0..TERMS).all(|term| {
                    let committed = state.sent[term].first(state.committed[term]);
                    let mut later = state.sent[term + 1..].iter().filter(|sent| sent.len() > 0);
                    later.all(|sent| sent.starts_with(&committed))
                })
            }),
            Property::always("a term has one leader", |_, state: &State| !state.has_two_leaders_in_a_term),
            Property::always("the cluster heals", |cluster: &Self, state: &State| {
                !cluster.checks_healing || cluster.heals(state)
            }),
            Property::sometimes("all faults are survived", |cluster: &Self, state: &State| {
                !cluster.is_sampled
                    && state.faults == Faults::default()
                    && state.nodes.iter().all(Node::is_voting)
                    && state.committed[usize::from(cluster.term_max)] > 0
            }),
        ]
    }
}
