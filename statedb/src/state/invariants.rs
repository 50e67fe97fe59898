//! The invariants of a [`State`], with one function for each. Some must hold in every state, and the others
//! must hold for every step from one state to the next.
//!
//! Tests check this after every command. A running node does not, because each check reads the whole state.

use super::idle_clients::NOTICE_MAX;
use crate::state::{
    Arbiter, DeleteState, DurableFileId, JobStep, NodeState, Open, OpenDescription, Owner, State,
};

impl State {
    /// Checks the invariants of this state.
    ///
    /// # Panics
    ///
    /// If any invariant is violated. The message lists all [`violations`].
    pub fn check_invariants(&self) {
        let found = violations(self);
        assert!(found.is_empty(), "the state violates its invariants:\n{}", found.join("\n"));
    }

    /// Checks that one command can lead from `before` to this state.
    ///
    /// # Panics
    ///
    /// If the step violates an invariant. The message describes the first violation.
    pub fn check_step_from(&self, before: &Self) {
        time_and_log_go_forward(before, self);
        fenced_incarnations_stay_fenced(before, self);
        windows_only_move_forward(before, self);
        shares_are_released_before_they_move(before, self);
        drained_nodes_get_nothing(before, self);
        nothing_moves_before_the_fence(before, self);
        event_numbers_only_grow(before, self);
        for open in self.opens() {
            if let Some(earlier) = before.open(open.description.durable_file_id) {
                // A single command can close an open of a dead node and then give the same id to a new open,
                // even one with the same identity. `earlier` and `open` are then unrelated.
                if before.declared_down_at(earlier).is_some() && open.opened_at == self.now() {
                    continue;
                }
                opens_stay_the_same_open(earlier, open);
                opens_are_orphans_before_they_move(before, earlier, open);
                deadlines_do_not_move(earlier, open);
                expired_opens_do_not_come_back(earlier, open, self);
            }
        }
    }
}

/// All violations of the invariants; empty for a valid state.
#[must_use]
pub fn violations(state: &State) -> Vec<String> {
    let mut found = Vec::new();
    opens_are_held_by_a_live_incarnation(state, &mut found);
    dead_incarnations_are_down_and_have_opens(state, &mut found);
    opens_of_a_served_share_are_held_by_its_serving_node(state, &mut found);
    orphans_outlive_their_connection(state, &mut found);
    deadlines_are_within_reach(state, &mut found);
    shares_are_served_by_a_live_incarnation(state, &mut found);
    shares_with_common_files_have_one_serving_node(state, &mut found);
    only_current_copies_are_in_use(state, &mut found);
    addresses_belong_to_a_live_incarnation(state, &mut found);
    cached_responses_are_within_the_window(state, &mut found);
    superseded_incarnations_are_older(state, &mut found);
    indexes_agree_with_the_records(state, &mut found);
    limits_are_kept(state, &mut found);
    deletions_make_progress(state, &mut found);
    found
}

fn id(open: &Open) -> DurableFileId {
    open.description.durable_file_id
}

/// Checks the incarnation that holds each open. The incarnation must be up, or be waiting for its storage
/// fence, or be listed in `dead_incarnations`. A dead incarnation is listed there while its opens are being
/// turned into orphans.
fn opens_are_held_by_a_live_incarnation(state: &State, found: &mut Vec<String>) {
    for open in state.opens() {
        if let Some(holder) = open.holder()
            && !state.may_write(holder)
            && state.declared_down_at(open).is_none()
        {
            found.push(format!("open {} is {}, and {holder} is not up", id(open), open.state));
        }
    }
}

fn dead_incarnations_are_down_and_have_opens(state: &State, found: &mut Vec<String>) {
    for (owner, opens) in state.dead_incarnations() {
        if state.may_write(owner) || opens == 0 {
            found.push(format!("{owner} is listed as dead, with {opens} opens"));
        }
    }
}

fn opens_of_a_served_share_are_held_by_its_serving_node(state: &State, found: &mut Vec<String>) {
    for open in state.opens() {
        if let Some(holder) = open.holder()
            && let Some(serving) = state.serving_node(&open.description.share)
            && serving != holder
        {
            found.push(format!("open {} is {}, its share is served by {serving}", id(open), open.state));
        }
    }
}

/// Checks that every orphan is an open of a kind that survives a disconnect. Orphans in a Samba cluster are
/// exempt, because such an orphan can lose its handle caching shortly before a server closes it. In between,
/// it would fail this check.
fn orphans_outlive_their_connection(state: &State, found: &mut Vec<String>) {
    for open in state.opens().filter(|open| open.arbiter != Arbiter::SmbCluster) {
        if open.holder().is_none() && !open.description.outlives_its_connection() {
            found.push(format!("open {} is an orphan, but does not outlive its connection", id(open)));
        }
    }
}

fn deadlines_are_within_reach(state: &State, found: &mut Vec<String>) {
    let latest = state.now().after(NOTICE_MAX).after(state.limits().durable_open_timeout_max);
    for open in state.opens() {
        if let Some(deadline) = open.deadline()
            && deadline > latest
        {
            found.push(format!("the deadline of open {} is {deadline}, which is too late", id(open)));
        }
    }
}

fn shares_are_served_by_a_live_incarnation(state: &State, found: &mut Vec<String>) {
    for (share, serving) in state.shares() {
        if !state.may_write(serving) {
            found.push(format!("share {share} is served by {serving}, which is not up"));
        }
    }
}

fn addresses_belong_to_a_live_incarnation(state: &State, found: &mut Vec<String>) {
    for (address, owner) in state.public_addresses() {
        if !state.may_write(owner) {
            found.push(format!("{address} belongs to {owner}, which is not up"));
        }
    }
}

fn shares_with_common_files_have_one_serving_node(state: &State, found: &mut Vec<String>) {
    for (share, directories) in state.located_shares() {
        let Some(serving) = state.serving_node(share) else { continue };
        for other in state.shares_at(directories) {
            if let Some(user) = state.serving_node(&other).filter(|user| *user != serving) {
                found.push(format!(
                    "{serving} serves {share}, {user} serves {other}, which have files in common"
                ));
            }
        }
    }
}

fn cached_responses_are_within_the_window(state: &State, found: &mut Vec<String>) {
    for (node, entry) in state.nodes() {
        let first = entry.first_outstanding;
        let is_stray = |sequence: &&u64| {
            sequence.checked_sub(first).is_none_or(|ahead| ahead >= state.limits().outstanding_max)
        };
        if let Some(stray) = entry.responses.keys().find(is_stray) {
            found.push(format!("node {node} caches the response to {stray}, its window begins at {first}"));
        }
        if entry.state != NodeState::Up && !entry.responses.is_empty() {
            found.push(format!("node {node} is down and still has cached responses"));
        }
    }
}

fn superseded_incarnations_are_older(state: &State, found: &mut Vec<String>) {
    for (node, entry) in state.nodes() {
        for (incarnation, instance) in &entry.superseded {
            if *incarnation >= entry.incarnation || *instance == entry.instance {
                found.push(format!("node {node}: {incarnation} was not superseded by {}", entry.incarnation));
            }
        }
    }
}

/// Checks the indexes by comparing the state with a copy whose indexes are rebuilt from the records.
fn indexes_agree_with_the_records(state: &State, found: &mut Vec<String>) {
    match State::from_records(state.limits(), state.records()) {
        Ok(rebuilt) if rebuilt == *state => {}
        Ok(_) => found.push("an index does not match the records".to_owned()),
        Err(error) => found.push(format!("the records are not a valid state: {error}")),
    }
}

fn limits_are_kept(state: &State, found: &mut Vec<String>) {
    let limits = state.limits();
    // Renames and deletions can take the state slightly over its byte budget. So check only that the number
    // of opens, at `FIXED_BYTES` each, fits into the budget.
    if state.opens_len() as u64 * OpenDescription::FIXED_BYTES > limits.state_bytes_max {
        found.push(format!("{} opens in a budget of {} bytes", state.opens_len(), limits.state_bytes_max));
    }
    let shares = state.shares().count() as u64;
    if shares > limits.shares_max {
        found.push(format!("{shares} shares, the limit is {}", limits.shares_max));
    }
}

/// Checks that no deletion is stuck. A deletion must become due once its file has no opens, and may be
/// assigned only to an incarnation that is up or awaits its storage fence.
fn deletions_make_progress(state: &State, found: &mut Vec<String>) {
    for (file, pending) in state.deletes_pending() {
        match pending.state {
            DeleteState::Pending if state.opens_of_file(file).next().is_none() => {
                found.push(format!("file {file} has no opens, but its deletion is not due"));
            }
            DeleteState::Due(Some(owner)) if !state.may_write(owner) => {
                found.push(format!("{owner} has to delete file {file}, and is not up"));
            }
            DeleteState::Pending | DeleteState::Due(_) => {}
        }
    }
}

fn time_and_log_go_forward(before: &State, after: &State) {
    assert!(after.now() >= before.now(), "cluster time went back from {} to {}", before.now(), after.now());
    assert!(after.applied() > before.applied(), "applied did not move on from {:?}", before.applied());
}

fn fenced_incarnations_stay_fenced(before: &State, after: &State) {
    for (node, earlier) in before.nodes() {
        let later = after.node(node).expect("a node is never forgotten");
        let owner = Owner { node, incarnation: earlier.incarnation };
        assert!(later.incarnation >= earlier.incarnation, "{owner} went back to {}", later.incarnation);
        assert!(before.is_up(owner) || !after.is_up(owner), "{owner} was fenced and is up again");
        assert_eq!(
            later.incarnation == earlier.incarnation,
            later.instance == earlier.instance,
            "the incarnation and the instance of {owner} did not change together"
        );
    }
}

fn windows_only_move_forward(before: &State, after: &State) {
    for (node, earlier) in before.nodes() {
        let Some(later) = after.node(node).filter(|later| later.incarnation == earlier.incarnation) else {
            continue;
        };
        assert!(later.first_outstanding >= earlier.first_outstanding, "the window of node {node} went back");
        for (sequence, outcome) in &earlier.responses {
            if let Some(again) = later.responses.get(sequence) {
                assert_eq!(again, outcome, "node {node} would get another response to {sequence}");
            }
        }
    }
}

/// Checks that no node serves a delayed copy or holds an open in it, and that nobody serves a share during
/// its last synchronisation.
fn only_current_copies_are_in_use(state: &State, found: &mut Vec<String>) {
    let holders = state.opens().filter_map(|open| Some((&open.description.share, open.holder()?)));
    for (share, owner) in state.shares().chain(holders) {
        if !state.has_current_copy(owner.node, share) {
            found.push(format!("{owner} uses its delayed copy of share {share}"));
        }
    }
    for (share, owner) in state.shares() {
        if state.running_job(share).is_some_and(|job| job.step == JobStep::Sync) {
            found.push(format!("{owner} serves share {share} during its last synchronisation"));
        }
    }
}

fn shares_are_released_before_they_move(before: &State, after: &State) {
    for (share, later) in after.shares() {
        if let Some(earlier) = before.serving_node(share) {
            assert_eq!(earlier, later, "share {share} went straight to another node");
        }
    }
}

/// Checks that an incarnation keeps its shares and opens while it awaits its storage fence. Its opens may be
/// closed, but may not move.
fn nothing_moves_before_the_fence(before: &State, after: &State) {
    for dead in after.awaiting_fence() {
        let held = before.opens().filter(|open| open.holder() == Some(dead));
        for open in held.filter_map(|open| after.open(id(open))) {
            assert_eq!(open.holder(), Some(dead), "open {} has moved before the storage fence", id(open));
        }
        for (share, _) in before.shares().filter(|(_, serving)| *serving == dead) {
            // After a disaster, the late writes go to a copy that nobody uses.
            let is_given_up = !after.has_current_copy(dead.node, share);
            assert!(
                is_given_up || after.serves(dead, share),
                "{dead} has lost share {share} before its storage fence"
            );
        }
    }
}

fn drained_nodes_get_nothing(before: &State, after: &State) {
    for (share, later) in after.shares().filter(|(_, later)| before.is_drained(later.node)) {
        assert_eq!(before.serving_node(share), Some(later), "a drained node got share {share}");
    }
    for (address, owner) in after.public_addresses().filter(|(_, owner)| before.is_drained(owner.node)) {
        assert_eq!(before.address_owner(address), Some(owner), "a drained node got address {address}");
    }
}

fn opens_stay_the_same_open(earlier: &Open, later: &Open) {
    assert!(earlier.description.is_same_open(&later.description), "open {} has another identity", id(later));
}

/// Checks that an open does not move directly from a live incarnation to another incarnation: it must become
/// an orphan in between. There is one exception. If SMB servers share their records, a disconnected open may
/// move directly from one of these servers to another.
fn opens_are_orphans_before_they_move(before: &State, earlier: &Open, later: &Open) {
    let may_be_fetched = later.arbiter == Arbiter::SmbCluster && earlier.connected_through().is_none();
    if let (Some(from), Some(to)) = (earlier.holder(), later.holder())
        && before.may_write(from)
    {
        assert!(from == to || may_be_fetched, "open {} went from {from} straight to {to}", id(later));
    }
}

fn deadlines_do_not_move(earlier: &Open, later: &Open) {
    if let (Some(promised), Some(deadline)) = (earlier.deadline(), later.deadline()) {
        assert_eq!(promised, deadline, "the deadline of open {} has moved", id(later));
    }
}

fn expired_opens_do_not_come_back(earlier: &Open, later: &Open, after: &State) {
    if earlier.deadline().is_some_and(|deadline| deadline <= after.now()) {
        assert_eq!(later.connected_through(), None, "open {} has expired and was reclaimed", id(later));
    }
}

fn event_numbers_only_grow(before: &State, after: &State) {
    assert!(after.next_event() >= before.next_event(), "the number of the next event went back");
}

#[cfg(test)]
mod tests {
    use crate::fixtures::{DEADLINE, ID, OWNER, description};
    use crate::state::{
        Arbiter, Command, Instance, Limits, NodeId, OpenDescription, Oplock, Origin, Outcome, Owner, Request,
        State, Timestamp, Update,
    };

    #[test]
    fn a_grant_that_closes_an_expired_open_and_reuses_its_identity_is_no_reclaim() {
        let other = Owner { node: NodeId(2), ..OWNER };
        let register = |owner: Owner| {
            let instance = Instance([owner.node.0 as u8; 16]);
            Command::RegisterNode { node: owner.node, instance, arbiter: Arbiter::SmbCluster }
        };
        let ask = |owner, sequence, request| Command::FromSmbServer {
            origin: Origin { owner, sequence, first_outstanding: sequence },
            request,
        };
        let grant = |id| Request::Grant(Box::new(description(id)));
        let uncached = OpenDescription { oplock: Oplock::None, ..description(ID.0) };
        let mut state = State::new(Limits { opens_per_entry_max: 1, ..Limits::DEFAULT });
        for command in [
            register(OWNER),
            register(other),
            ask(OWNER, 0, grant(ID.0)),
            ask(OWNER, 1, grant(ID.0 + 1)),
            ask(OWNER, 2, Request::Disconnect(ID)),
            ask(other, 0, Request::Update(Update { opens: vec![uncached], ..Update::default() })),
            Command::NodeDown { node: OWNER.node, incarnation: OWNER.incarnation, silence: None },
        ] {
            state.apply(state.next_log_id(1), Timestamp(0), &command);
        }
        let before = state.clone();
        assert!(before.open(ID).is_some_and(|open| open.has_expired(DEADLINE)));
        assert_eq!(
            state.apply(state.next_log_id(1), DEADLINE, &ask(other, 1, grant(ID.0))),
            Outcome::Granted
        );
        state.check_step_from(&before);
    }
}
