//! What must be true of every [`State`], and of every step from one state to the next: one function for each
//! property.
//!
//! Tests check this after every command. A running node does not, because each check reads the whole state.
//!
//! Share modes, caching and locks are checked only between opens that the cluster has arbitrated
//! ([`Arbiter::Cluster`]). For other opens, the state only records the decisions of their SMB servers.

use std::collections::{BTreeMap, BTreeSet};

use crate::state::{
    Arbiter, BreakTarget, ByteRangeLock, DeleteState, Durability, DurableFileId, FileKey, LeaseState,
    LeaseVersion, NodeState, Open, OpenDescription, OpenState, Oplock, OplockState, Outcome, Owner, State,
    WaitingAction,
};

impl State {
    /// Checks the invariants of this state.
    ///
    /// # Panics
    ///
    /// With all [`violations`], if there are any.
    pub fn check_invariants(&self) {
        let found = violations(self);
        assert!(found.is_empty(), "the state violates its invariants:\n{}", found.join("\n"));
    }

    /// Checks that one command can lead from `before` to this state.
    ///
    /// # Panics
    ///
    /// With all [`step_violations`], if there are any.
    pub fn check_step_from(&self, before: &Self) {
        let found = step_violations(before, self);
        assert!(found.is_empty(), "no single command leads to this state:\n{}", found.join("\n"));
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
    addresses_belong_to_a_live_incarnation(state, &mut found);
    cached_responses_are_within_the_window(state, &mut found);
    superseded_incarnations_are_older(state, &mut found);
    indexes_agree_with_the_records(state, &mut found);
    limits_are_kept(state, &mut found);
    breaks_are_of_something_that_is_cached(state, &mut found);
    breaks_of_a_connected_holder_have_a_deadline(state, &mut found);
    breaking_opens_have_a_break(state, &mut found);
    opens_of_a_lease_agree(state, &mut found);
    disconnected_durable_opens_are_not_breaking(state, &mut found);
    waiting_requests_wait_for_a_break(state, &mut found);
    files_that_are_due_for_deletion_are_closed(state, &mut found);
    lock_sequence_arrays_are_well_formed(state, &mut found);
    for opens in opens_that_the_cluster_arbitrates(state).values() {
        share_modes_are_compatible(opens, &mut found);
        cachings_are_compatible(opens, &mut found);
        locks_are_compatible(opens, &mut found);
    }
    found
}

/// All violations in the step from `before` to `after`, which is a single command.
#[must_use]
pub fn step_violations(before: &State, after: &State) -> Vec<String> {
    let mut found = Vec::new();
    time_and_log_go_forward(before, after, &mut found);
    fenced_incarnations_stay_fenced(before, after, &mut found);
    windows_only_move_forward(before, after, &mut found);
    shares_are_released_before_they_move(before, after, &mut found);
    drained_nodes_get_nothing(before, after, &mut found);
    event_numbers_only_grow(before, after, &mut found);
    closed_opens_do_not_come_back(before, after, &mut found);
    for open in after.opens() {
        if let Some(earlier) = before.open(open.description.durable_file_id) {
            // One command can close an open of a dead node and use its id again.
            let may_be_closed = before.declared_down_at(earlier).is_some();
            if may_be_closed && !earlier.description.is_same_open(&open.description) {
                continue;
            }
            opens_stay_the_same_open(earlier, open, &mut found);
            opens_are_orphans_before_they_move(before, earlier, open, &mut found);
            deadlines_do_not_move(earlier, open, &mut found);
            expired_opens_do_not_come_back(earlier, open, after, &mut found);
            leases_change_with_their_epoch(earlier, open, &mut found);
        }
    }
    found
}

fn id(open: &Open) -> DurableFileId {
    open.description.durable_file_id
}

/// Every holder is up, except for dead incarnations whose opens are not orphans yet.
fn opens_are_held_by_a_live_incarnation(state: &State, found: &mut Vec<String>) {
    for open in state.opens() {
        if let Some(holder) = open.holder()
            && !state.is_up(holder)
            && state.declared_down_at(open).is_none()
        {
            found.push(format!("open {} is {}, and {holder} is not up", id(open), open.state));
        }
    }
}

fn dead_incarnations_are_down_and_have_opens(state: &State, found: &mut Vec<String>) {
    for (owner, opens) in state.dead_incarnations() {
        if state.is_up(owner) || opens == 0 {
            found.push(format!("{owner} is listed as dead, with {opens} opens"));
        }
    }
}

fn opens_of_a_served_share_are_held_by_its_serving_node(state: &State, found: &mut Vec<String>) {
    for open in state.opens() {
        if let Some(holder) = open.holder()
            && let Some(serving) = state.serving_node(&open.description.share)
            && serving.owner != holder
        {
            found.push(format!(
                "open {} is {}, its share is served by {}",
                id(open),
                open.state,
                serving.owner
            ));
        }
    }
}

/// Every orphan is reclaimable. Opens that have a keeper are not checked. Nor are orphans of SMB servers with
/// common records: such an orphan may have lost its handle caching, and a server is then about to close it.
fn orphans_outlive_their_connection(state: &State, found: &mut Vec<String>) {
    for open in state.opens().filter(|open| open.arbiter != Arbiter::SmbCluster) {
        if open.holder().is_none() && !open.description.outlives_its_connection() {
            found.push(format!("open {} is an orphan, but does not outlive its connection", id(open)));
        }
    }
}

fn deadlines_are_within_reach(state: &State, found: &mut Vec<String>) {
    let latest = state.now().after(state.limits().durable_open_timeout_max);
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
        if !state.is_up(serving.owner) {
            found.push(format!("share {share} is served by {}, which is not up", serving.owner));
        }
    }
}

fn addresses_belong_to_a_live_incarnation(state: &State, found: &mut Vec<String>) {
    for (address, owner) in state.public_addresses() {
        if !state.is_up(owner) {
            found.push(format!("{address} belongs to {owner}, which is not up"));
        }
    }
}

fn shares_with_common_files_have_one_serving_node(state: &State, found: &mut Vec<String>) {
    for (share, directories) in state.located_shares() {
        let Some(serving) = state.serving_node(share) else { continue };
        for other in state.shares_at(directories) {
            if let Some(user) = state.serving_node(&other).filter(|user| user.owner != serving.owner) {
                let (one, two) = (serving.owner, user.owner);
                found.push(format!("{one} serves {share}, {two} serves {other}, which have files in common"));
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

/// Compares the state with a copy that is rebuilt from its records, and so has fresh indexes.
fn indexes_agree_with_the_records(state: &State, found: &mut Vec<String>) {
    match State::from_records(state.limits(), state.records()) {
        Ok(rebuilt) if rebuilt == *state => {}
        Ok(_) => found.push("an index does not match the records".to_owned()),
        Err(error) => found.push(format!("the records are not a valid state: {error}")),
    }
}

fn limits_are_kept(state: &State, found: &mut Vec<String>) {
    let limits = state.limits();
    // Renames and deletions can exceed the byte budget slightly, so check only the number of opens.
    if state.opens_len() as u64 * OpenDescription::FIXED_BYTES > limits.state_bytes_max {
        found.push(format!("{} opens in a budget of {} bytes", state.opens_len(), limits.state_bytes_max));
    }
    let shares = state.shares().count() as u64;
    if shares > limits.shares_max {
        found.push(format!("{shares} shares, the limit is {}", limits.shares_max));
    }
    let waiting = state.waiting_requests().count() as u64;
    if waiting > limits.waiting_max {
        found.push(format!("{waiting} requests wait, the limit is {}", limits.waiting_max));
    }
}

/// Whether the cluster is the arbiter of this open.
fn is_arbitrated_by_the_cluster(open: &Open) -> bool {
    open.arbiter == Arbiter::Cluster
}

/// The opens that the cluster has arbitrated, grouped by file.
fn opens_that_the_cluster_arbitrates(state: &State) -> BTreeMap<FileKey, Vec<&Open>> {
    let mut files = BTreeMap::<FileKey, Vec<&Open>>::new();
    for open in state.opens().filter(|open| is_arbitrated_by_the_cluster(open)) {
        files.entry(open.description.file).or_default().push(open);
    }
    files
}

fn opens_of_target(state: &State, target: BreakTarget) -> Vec<&Open> {
    match target {
        BreakTarget::Oplock(open) => state.open(open).into_iter().collect(),
        BreakTarget::Lease(lease) => state.opens_of_lease(lease).collect(),
    }
}

fn breaks_are_of_something_that_is_cached(state: &State, found: &mut Vec<String>) {
    for (target, in_progress) in state.breaks() {
        let opens = opens_of_target(state, target);
        if opens.is_empty() {
            found.push(format!("{target} has a break but no open"));
        }
        for open in opens {
            let caching = open.description.oplock.caching();
            if open.description.break_target() != target {
                found.push(format!("open {} does not belong to {target}, which has a break", id(open)));
            }
            let (to, required) = (in_progress.to, in_progress.required);
            if caching == to || caching.0 & to.0 != to.0 || to.0 & required.0 != required.0 {
                found.push(format!("open {} caches {caching}, its break is to {to}, {required}", id(open)));
            }
        }
    }
}

fn breaks_of_a_connected_holder_have_a_deadline(state: &State, found: &mut Vec<String>) {
    for (target, in_progress) in state.breaks() {
        let is_connected =
            opens_of_target(state, target).iter().any(|open| open.connected_through().is_some());
        if is_connected && in_progress.ack_until.is_none() {
            found.push(format!("the break of {target} has no deadline"));
        }
    }
}

/// An open that is marked as breaking has a break in progress. During a break, all connected or persistent
/// opens of the oplock or lease are marked.
fn breaking_opens_have_a_break(state: &State, found: &mut Vec<String>) {
    for open in state.opens().filter(|open| is_arbitrated_by_the_cluster(open)) {
        let OpenDescription { oplock_state, durability, .. } = open.description;
        let is_breaking = oplock_state == OplockState::Breaking;
        let has_part = open.connected_through().is_some() || durability == Durability::Persistent;
        let is_in_progress = state.break_in_progress(open.description.break_target()).is_some();
        if (is_breaking && !is_in_progress) || (has_part && is_in_progress && !is_breaking) {
            found.push(format!("open {} is {oplock_state}, the table of breaks disagrees", id(open)));
        }
    }
}

fn opens_of_a_lease_agree(state: &State, found: &mut Vec<String>) {
    for open in state.opens().filter(|open| is_arbitrated_by_the_cluster(open)) {
        let Some(lease) = open.description.oplock.lease() else { continue };
        let lease_id = open.description.lease_id().expect("an open with a lease has the lease's id");
        for other in state.opens_of_lease(lease_id).filter(|other| id(other) > id(open)) {
            let other_lease = other.description.oplock.lease().expect("an open of a lease has a lease");
            if (lease.state, lease.epoch, lease.version, open.description.file)
                != (other_lease.state, other_lease.epoch, other_lease.version, other.description.file)
            {
                found.push(format!("opens {} and {} disagree on lease {}", id(open), id(other), lease.key));
            }
        }
    }
}

/// A disconnected durable open is never breaking. Its client could not acknowledge the break, and the break
/// is not resent after a reclaim.
fn disconnected_durable_opens_are_not_breaking(state: &State, found: &mut Vec<String>) {
    for open in state.opens().filter(|open| is_arbitrated_by_the_cluster(open)) {
        let is_durable = matches!(open.description.durability, Durability::DurableV1 | Durability::DurableV2);
        let is_breaking = open.description.oplock_state == OplockState::Breaking;
        if open.connected_through().is_none() && is_durable && is_breaking {
            found.push(format!("open {} is disconnected and breaking", id(open)));
        }
    }
}

fn waiting_requests_wait_for_a_break(state: &State, found: &mut Vec<String>) {
    let broken: BTreeSet<FileKey> = state
        .breaks()
        .flat_map(|(target, _)| opens_of_target(state, target))
        .map(|open| open.description.file)
        .collect();
    for waiting in state.waiting_requests() {
        let (index, owner) = (waiting.index, waiting.owner);
        if !broken.contains(&waiting.file) {
            found.push(format!("the request of entry {index} waits for nothing"));
        }
        if !state.is_up(owner) {
            found.push(format!("the request of entry {index} belongs to {owner}, which is not up"));
        }
        let cached = state.node(owner.node).and_then(|node| node.responses.get(&waiting.sequence));
        if cached.is_some_and(|outcome| *outcome != Outcome::BreakPending) {
            found.push(format!("the request of entry {index} waits and has a final response"));
        }
    }
}

/// A file whose deletion is due has no opens. Reported opens are exempt, because their SMB servers open files
/// without asking the cluster first.
fn files_that_are_due_for_deletion_are_closed(state: &State, found: &mut Vec<String>) {
    for (file, pending) in state.deletes_pending() {
        match pending.state {
            DeleteState::Pending if state.opens_of_file(file).next().is_none() => {
                found.push(format!("file {file} has no opens, but its deletion is not due"));
            }
            DeleteState::Due(_) if state.opens_of_file(file).any(is_arbitrated_by_the_cluster) => {
                found.push(format!("file {file} is open, but its deletion is due"));
            }
            DeleteState::Due(Some(owner)) if !state.is_up(owner) => {
                found.push(format!("{owner} has to delete file {file}, and is not up"));
            }
            DeleteState::Pending | DeleteState::Due(_) => {}
        }
    }
}

/// A lock sequence array has at most 64 entries. Each is a four-bit number or invalid (MS-SMB2 3.3.1.10).
fn lock_sequence_arrays_are_well_formed(state: &State, found: &mut Vec<String>) {
    const ENTRIES: usize = 64;
    const NUMBER_MAX: u8 = 0xF;
    const VOID: u8 = 0xFF;
    for open in state.opens().filter(|open| is_arbitrated_by_the_cluster(open)) {
        let array = &open.description.lock_sequence_array;
        let is_entry = |entry: &u8| *entry <= NUMBER_MAX || *entry == VOID;
        if array.len() > ENTRIES || !array.iter().all(is_entry) {
            found.push(format!("the lock sequence array of open {} is malformed", id(open)));
        }
    }
}

/// Pairs of opens, each once.
fn pairs<'a>(opens: &'a [&'a Open]) -> impl Iterator<Item = (&'a Open, &'a Open)> {
    opens.iter().enumerate().flat_map(|(first, one)| opens[..first].iter().map(|other| (*other, *one)))
}

fn share_modes_are_compatible(opens: &[&Open], found: &mut Vec<String>) {
    for (one, other) in pairs(opens) {
        if excludes(&one.description, &other.description) || excludes(&other.description, &one.description) {
            found.push(format!("opens {} and {} exclude each other", id(one), id(other)));
        }
    }
}

/// Each share bit with the access that it governs (MS-FSA 2.1.5.1.2.2): FILE_SHARE_READ for FILE_READ_DATA
/// and FILE_EXECUTE, FILE_SHARE_WRITE for FILE_WRITE_DATA and FILE_APPEND_DATA, FILE_SHARE_DELETE for DELETE.
const SHARED_ACCESS: [(u32, u32); 3] = [(0x1, 0x21), (0x2, 0x06), (0x4, 0x1_0000)];

/// Whether one open excludes the other. An open without access to data neither excludes nor is excluded.
fn excludes(one: &OpenDescription, other: &OpenDescription) -> bool {
    let touches_data = SHARED_ACCESS.iter().any(|(_, access)| one.granted_access.0 & access != 0);
    touches_data
        && SHARED_ACCESS
            .iter()
            .any(|(share, access)| one.share_access.0 & share == 0 && other.granted_access.0 & access != 0)
}

/// While one open caches writes, no other open caches anything, or reads or writes data.
fn cachings_are_compatible(opens: &[&Open], found: &mut Vec<String>) {
    for (one, other) in pairs(opens) {
        if one.description.break_target() == other.description.break_target() {
            continue;
        }
        for (writer, other) in [(one, other), (other, one)] {
            if writer.description.oplock.caching().0 & LeaseState::WRITE == 0 {
                continue;
            }
            if other.description.oplock.caching().0 != 0 || touches_content(&other.description) {
                found.push(format!("open {} caches writes beside open {}", id(writer), id(other)));
            }
        }
    }
}

/// Whether the open has more access than FILE_READ_ATTRIBUTES, FILE_WRITE_ATTRIBUTES, READ_CONTROL and
/// SYNCHRONIZE. Such an open can see data that other clients cache (MS-FSA 2.1.4.12).
fn touches_content(description: &OpenDescription) -> bool {
    const ATTRIBUTES_ONLY: u32 = 0x0080 | 0x0100 | 0x0002_0000 | 0x0010_0000;
    description.granted_access.0 & !ATTRIBUTES_ONLY != 0
}

fn locks_are_compatible(opens: &[&Open], found: &mut Vec<String>) {
    for (one, other) in pairs(opens) {
        let locks = &one.description.byte_range_locks;
        for lock in locks {
            for against in &other.description.byte_range_locks {
                if (lock.exclusive || against.exclusive) && overlap(lock, against) {
                    let offset = lock.offset.max(against.offset);
                    found.push(format!("opens {} and {} lock byte {offset}", id(one), id(other)));
                }
            }
        }
    }
}

/// Whether two locks overlap (MS-FSA 2.1.4.10). A lock of length 0 lies between two bytes, and overlaps only
/// a lock that covers both bytes.
fn overlap(one: &ByteRangeLock, other: &ByteRangeLock) -> bool {
    let end = |lock: &ByteRangeLock| u128::from(lock.offset) + u128::from(lock.length);
    u128::from(one.offset) < end(other) && u128::from(other.offset) < end(one)
}

fn time_and_log_go_forward(before: &State, after: &State, found: &mut Vec<String>) {
    if after.now() < before.now() {
        found.push(format!("cluster time went back from {} to {}", before.now(), after.now()));
    }
    if after.applied() <= before.applied() {
        found.push(format!("applied went from {:?} to {:?}", before.applied(), after.applied()));
    }
}

fn fenced_incarnations_stay_fenced(before: &State, after: &State, found: &mut Vec<String>) {
    for (node, earlier) in before.nodes() {
        let Some(later) = after.node(node) else {
            found.push(format!("node {node} was forgotten"));
            continue;
        };
        let owner = Owner { node, incarnation: earlier.incarnation };
        if later.incarnation < earlier.incarnation {
            found
                .push(format!("node {node} went back from {} to {}", earlier.incarnation, later.incarnation));
        }
        if after.is_up(owner) && !before.is_up(owner) {
            found.push(format!("{owner} was fenced and is up again"));
        }
        if (later.incarnation == earlier.incarnation) != (later.instance == earlier.instance) {
            found.push(format!("the incarnation and the instance of {owner} did not change together"));
        }
    }
}

fn windows_only_move_forward(before: &State, after: &State, found: &mut Vec<String>) {
    for (node, earlier) in before.nodes() {
        if let Some(later) = after.node(node)
            && later.incarnation == earlier.incarnation
        {
            if later.first_outstanding < earlier.first_outstanding {
                found.push(format!("the window of node {node} went back"));
            }
            for (sequence, outcome) in &earlier.responses {
                // A cached response never changes, unless it is the interim response `BreakPending`.
                let is_final = *outcome != Outcome::BreakPending;
                if is_final && later.responses.get(sequence).is_some_and(|later| later != outcome) {
                    found.push(format!("node {node} would get another response to {sequence} than before"));
                }
            }
        }
    }
}

fn shares_are_released_before_they_move(before: &State, after: &State, found: &mut Vec<String>) {
    for (share, later) in after.shares() {
        if let Some(earlier) = before.serving_node(share)
            && earlier != later
        {
            found.push(format!("share {share} went from {} straight to {}", earlier.owner, later.owner));
        }
    }
}

fn drained_nodes_get_nothing(before: &State, after: &State, found: &mut Vec<String>) {
    for (share, later) in after.shares() {
        if before.is_drained(later.owner.node) && before.serving_node(share) != Some(later) {
            found.push(format!("{} is drained and got share {share}", later.owner));
        }
    }
    for (address, owner) in after.public_addresses() {
        if before.is_drained(owner.node) && before.address_owner(address) != Some(owner) {
            found.push(format!("{owner} is drained and got address {address}"));
        }
    }
}

fn opens_stay_the_same_open(earlier: &Open, later: &Open, found: &mut Vec<String>) {
    if !earlier.description.is_same_open(&later.description) {
        found.push(format!("the identity of open {} has changed", later.description.durable_file_id));
    }
}

/// An open must become an orphan before it moves from a live incarnation to another incarnation. There are
/// two exceptions. If the cluster decides, or the SMB servers have common records, a disconnected open can be
/// reclaimed through a node other than its keeper. If the cluster decides, a persistent open can be reclaimed
/// even while it is connected.
fn opens_are_orphans_before_they_move(before: &State, earlier: &Open, later: &Open, found: &mut Vec<String>) {
    let is_persistent = later.description.durability == Durability::Persistent;
    let may_be_fetched = match later.arbiter {
        Arbiter::Cluster => earlier.connected_through().is_none() || is_persistent,
        Arbiter::SmbCluster => earlier.connected_through().is_none(),
        Arbiter::SmbServer => false,
    };
    if let (Some(from), Some(to)) = (earlier.holder(), later.holder())
        && from != to
        && before.is_up(from)
        && !may_be_fetched
    {
        found.push(format!("open {} went from {from} straight to {to}", id(later)));
    }
}

fn deadlines_do_not_move(earlier: &Open, later: &Open, found: &mut Vec<String>) {
    if let (Some(promised), Some(deadline)) = (earlier.deadline(), later.deadline())
        && promised != deadline
    {
        found.push(format!("the deadline of open {} moved from {promised} to {deadline}", id(later)));
    }
}

fn expired_opens_do_not_come_back(earlier: &Open, later: &Open, after: &State, found: &mut Vec<String>) {
    if let Some(deadline) = earlier.deadline()
        && deadline <= after.now()
        && let OpenState::Connected { owner, .. } = later.state
    {
        found.push(format!("open {} expired at {deadline} and was reclaimed through {owner}", id(later)));
    }
}

fn event_numbers_only_grow(before: &State, after: &State, found: &mut Vec<String>) {
    if after.next_event() < before.next_event() {
        found.push(format!("the number of the next event went back to {}", after.next_event()));
    }
}

/// This bit is set in the ids that the cluster chooses. The other bits are the log index of the CREATE.
const CHOSEN_BY_THE_CLUSTER: u64 = 1 << 63;

/// The cluster never reuses an id. It derives the id of a new open from the current log index, or uses the id
/// that a waiting CREATE has reserved.
fn closed_opens_do_not_come_back(before: &State, after: &State, found: &mut Vec<String>) {
    let applied = after.applied().map_or(0, |applied| applied.index);
    for open in after.opens().filter(|open| before.open(id(open)).is_none()) {
        let id = id(open);
        let is_new = id.0 == CHOSEN_BY_THE_CLUSTER | applied
            || before.waiting_requests().any(|waiting| {
                matches!(waiting.action, WaitingAction::Create { durable_file_id, .. } if durable_file_id == id)
            });
        if id.0 & CHOSEN_BY_THE_CLUSTER != 0 && !is_new {
            found.push(format!("open {id} was closed and exists again"));
        }
    }
}

/// The epoch of a lease grows by one with every change of the lease state, and only then (MS-SMB2 3.3.1.12).
/// The start of a break counts as a change.
fn leases_change_with_their_epoch(earlier: &Open, later: &Open, found: &mut Vec<String>) {
    if !is_arbitrated_by_the_cluster(later) {
        return;
    }
    let (Oplock::Lease(before), Oplock::Lease(now)) = (earlier.description.oplock, later.description.oplock)
    else {
        return;
    };
    if before.key != now.key || before.version != now.version {
        found.push(format!("open {} has another lease than before", id(later)));
    }
    if now.state.0 & !before.state.0 != 0 && now.epoch == before.epoch && now.version == LeaseVersion::V2 {
        found.push(format!("the lease of open {} has grown and its epoch has not", id(later)));
    }
    if now.epoch.0.wrapping_sub(before.epoch.0) > u16::MAX / 2 {
        found.push(format!("the epoch of the lease of open {} went back", id(later)));
    }
}
