//! Generates random logs with all kinds of commands. They use few nodes, files and opens, so that the
//! commands interact.

use std::collections::BTreeMap;

use proptest::collection::btree_set;
use proptest::prelude::*;
use proptest::sample::{Index, select};
use statedb::{
    AccessMask, Arbiter, ByteRangeLock, ClientGuid, CloseReason, Command, CreateGuid, DeleteState, Directory,
    Durability, DurableFileId, FileChanging, FileKey, FileStamp, FileSynced, Incarnation, Instance,
    LocksChange, Millis, NodeId, NodeState, Open, OpenDescription, Oplock, OplockState, Origin, Outcome,
    Owner, PublicAddress, Reclaim, Request, ShareAccess, ShareName, Sid, State, fixtures,
};

/// The arbiter of each node. Two nodes are separate SMB servers, and two share their records, as under CTDB.
const ARBITERS: [Arbiter; 4] =
    [Arbiter::SmbServer, Arbiter::SmbServer, Arbiter::SmbCluster, Arbiter::SmbCluster];
/// The number of different open ids that requests use.
const OPENS: u64 = 12;
const SHARES: [&str; 2] = ["data", "scratch"];
/// A share that no node ever asks to serve exclusively, unlike those in `SHARES`.
const SHARED_BY_ALL: &str = "projects";
const FILES: u64 = 3;
const CLIENTS: u8 = 3;
const USERS: u64 = 2;
const COMMANDS_PER_LOG: usize = 100;

/// One step of a random log. Steps are generated in advance, and each is turned into a command later, when
/// the state to which it applies is known.
#[derive(Clone, Debug)]
pub(crate) struct Step {
    /// The time since the newest log entry, in ms. A negative value simulates a new leader whose clock is
    /// behind.
    pub(crate) elapsed: i64,
    pub(crate) action: Action,
    pub(crate) restore: bool,
}

#[derive(Clone, Debug)]
pub(crate) enum Action {
    Register {
        node: NodeId,
        /// Whether the SMB service was restarted, and not only its sidecar.
        is_new_instance: bool,
        /// Whether to simulate a changed configuration: the node registers with the next node's entry in
        /// `ARBITERS`.
        is_reconfigured: bool,
    },
    Down {
        node: NodeId,
        incarnations_ago: u64,
    },
    Expire,
    /// The leader turns the next batch of dead nodes' opens into orphans.
    Orphan,
    /// An operator closes an open.
    CloseOpen(Index),
    /// A node is drained or undrained.
    Drain(NodeId, bool),
    /// A node takes a public address, or gives it away.
    MoveAddress {
        address: PublicAddress,
        from: Option<NodeId>,
        to: Option<NodeId>,
        incarnations_ago: u64,
    },
    Ask {
        node: NodeId,
        incarnations_ago: u64,
        /// If set, selects an existing open as the target of the request, and a suitable node as its sender.
        /// Completely random requests seldom have an effect.
        aim: Option<Index>,
        /// How many of the newest answers the proposer has not seen yet.
        unseen: u64,
        request: Request,
    },
    /// An earlier command is proposed again, as in a retry.
    Repeat(Index),
}

/// Generates the steps of a random log. The first steps register all nodes.
pub(crate) fn steps() -> impl Strategy<Value = Vec<Step>> {
    let registration = |node| Step {
        elapsed: 0,
        action: Action::Register { node: NodeId(node), is_new_instance: true, is_reconfigured: false },
        restore: false,
    };
    let nodes = 1..=ARBITERS.len() as u64;
    prop::collection::vec(step(), 1..COMMANDS_PER_LOG)
        .prop_map(move |steps| nodes.clone().map(registration).chain(steps).collect())
}

fn step() -> impl Strategy<Value = Step> {
    let elapsed = prop_oneof![12 => Just(0_i64), 3 => 0..400_i64, 1 => 400..3_000_i64, 1 => -3_000..0_i64];
    (elapsed, action(), prop::bool::weighted(0.2)).prop_map(|(elapsed, action, restore)| Step {
        elapsed,
        action,
        restore,
    })
}

fn action() -> impl Strategy<Value = Action> {
    let register = (node(), prop::bool::weighted(0.2), prop::bool::weighted(0.1)).prop_map(
        |(node, is_new_instance, is_reconfigured)| Action::Register {
            node,
            is_new_instance,
            is_reconfigured,
        },
    );
    let down = (node(), incarnations_ago())
        .prop_map(|(node, incarnations_ago)| Action::Down { node, incarnations_ago });
    let aim = prop_oneof![8 => any::<Index>().prop_map(Some), 1 => Just(None)];
    let ask = (node(), incarnations_ago(), aim, 0..9_u64, request()).prop_map(
        |(node, incarnations_ago, aim, unseen, request)| Action::Ask {
            node,
            incarnations_ago,
            aim,
            unseen,
            request,
        },
    );
    let address = select(&["192.0.2.10", "2001:db8::10"][..]).prop_map(PublicAddress::new);
    let some_node = || prop::option::weighted(0.6, node());
    let move_address = (address, some_node(), some_node(), incarnations_ago()).prop_map(
        |(address, from, to, incarnations_ago)| Action::MoveAddress { address, from, to, incarnations_ago },
    );
    prop_oneof![
        4 => register,
        1 => down,
        2 => Just(Action::Expire),
        2 => Just(Action::Orphan),
        1 => any::<Index>().prop_map(Action::CloseOpen),
        1 => (node(), prop::bool::weighted(0.3)).prop_map(|(node, is_drained)| Action::Drain(node, is_drained)),
        4 => move_address,
        40 => ask,
        2 => any::<Index>().prop_map(Action::Repeat),
    ]
}

fn request() -> impl Strategy<Value = Request> {
    prop_oneof![
        2 => file().prop_map(Request::FileDeleted),
        4 => file().prop_map(Request::KeepFile),
        3 => (0..3_u64, create_guid(), any::<bool>()).prop_map(|(name, create_guid, file_exists)| {
            Request::BeginCreate(statedb::BeginCreate { name: statedb::NameHash(name), create_guid, directory: 0, file_exists })
        }),
        1 => (0..3_u64).prop_map(|name| Request::EndCreate(statedb::NameHash(name))),
        24 => description().prop_map(|open| Request::Grant(Box::new(open))),
        6 => prop::collection::vec(description(), 1..3).prop_map(|opens| Request::Update(opens.into())),
        2 => locks_change().prop_map(|change| Request::Update(change.into())),
        6 => open().prop_map(Request::Disconnect),
        6 => (open(), create_guid()).prop_map(|(durable_file_id, create_guid)| {
            Request::Claim(Reclaim { durable_file_id, create_guid })
        }),
        2 => open().prop_map(|open| Request::ClaimAhead { opens: vec![open] }),
        2 => open().prop_map(|open| Request::GrantClaim { open, left: Millis(1) }),
        1 => open().prop_map(|open| Request::RefuseClaim { open, reason: CloseReason::FileMissing }),
        1 => open().prop_map(|open| Request::Unprotect { open, reason: CloseReason::TooLarge }),
        3 => (file(), open(), any::<(bool, bool)>()).prop_map(|(file, open, (changes_data, is_dirty))| {
            let opens = vec![open];
            Request::FileChanging(FileChanging { file, opens, changes_data, is_dirty })
        }),
        2 => (file(), open()).prop_map(|(file, open)| {
            let synced = FileStamp::default();
            Request::FileSynced(FileSynced { file, opens: vec![open], is_changing: false, unchanged_until_ns: 0, synced })
        }),
        4 => open().prop_map(Request::Close),
        2 => share().prop_map(Request::ServeShare),
        2 => share().prop_map(Request::ReleaseShare),
        2 => (share(), btree_set(directory(), 1..3))
            .prop_map(|(share, directories)| Request::ServeShareAt { share, directories }),
    ]
}

fn locks_change() -> impl Strategy<Value = LocksChange> {
    let locks = || {
        let lock = (0..4_u64, 0..3_u64, any::<bool>());
        let lock = lock.prop_map(|(offset, length, exclusive)| ByteRangeLock { offset, length, exclusive });
        prop::collection::vec(lock, 0..3)
    };
    let sequences = prop::option::of((0..16_u8).prop_map(|number| [number; 64]));
    (open(), locks(), locks(), sequences).prop_map(|(open, released, taken, lock_sequence_array)| {
        LocksChange { open, released, taken, lock_sequence_array }
    })
}

fn directory() -> impl Strategy<Value = Directory> {
    select(&["/", "/srv", "/srv/data", "/srv/other"][..]).prop_map(Directory::new)
}

fn node() -> impl Strategy<Value = NodeId> {
    (1..=ARBITERS.len() as u64).prop_map(NodeId)
}

/// Generates the age of the incarnation that sends a command: 0 for the node's newest incarnation, and 1 for
/// the previous one. Most commands come from the newest.
fn incarnations_ago() -> impl Strategy<Value = u64> {
    prop_oneof![20 => Just(0), 1 => Just(1)]
}

fn open() -> impl Strategy<Value = DurableFileId> {
    (1..=OPENS).prop_map(DurableFileId)
}

/// Generates the name of a share that nodes can ask to serve.
fn share() -> impl Strategy<Value = ShareName> {
    select(&SHARES[..]).prop_map(ShareName::new)
}

fn create_guid() -> impl Strategy<Value = CreateGuid> {
    prop_oneof![8 => Just(1), 1 => 0..5_u8].prop_map(|byte| CreateGuid([byte; 16]))
}

fn file() -> impl Strategy<Value = FileKey> {
    (1..=FILES).prop_map(|inode| FileKey { device: 1, inode, extid: 0 })
}

fn oplock() -> impl Strategy<Value = Oplock> {
    let level = select(vec![Oplock::None, Oplock::LevelII, Oplock::Exclusive, Oplock::Batch, Oplock::Batch]);
    let state = prop_oneof![2 => Just(7), 3 => Just(3), 1 => 0..8_u32];
    let lease = (1..3_u8, state).prop_map(|(key, state)| fixtures::lease(key, state));
    prop_oneof![2 => level, 3 => lease]
}

fn description() -> impl Strategy<Value = OpenDescription> {
    let any_share = prop_oneof![1 => Just(ShareName::new(SHARED_BY_ALL)), 2 => share()];
    let image = prop_oneof![20 => Just(8_usize), 1 => Just(120)];
    let what = (open(), create_guid(), 1..=CLIENTS, any_share, file(), image);
    let access = (select(vec![0x80, 0x01, 0x03, 0x1F_01FF]), prop_oneof![6 => Just(7_u32), 1 => 0..8_u32]);
    let flags = (prop::bool::weighted(0.1), prop::bool::weighted(0.15));
    let how = (oplock(), flags, durability(), 0..5_300_u64, 0..4_u64);
    (what, access, how).prop_map(
        |(
            (id, create_guid, client, share, file, image),
            (access, sharing),
            (oplock, (is_breaking, delete_on_close), durability, timeout, locks),
        )| {
            OpenDescription {
                create_guid,
                client_guid: ClientGuid([client; 16]),
                durable_owner: Sid(format!("S-1-5-21-1-2-3-{}", 1000 + id.0 % USERS).into()),
                share,
                file,
                granted_access: AccessMask(access),
                share_access: ShareAccess(sharing),
                oplock,
                oplock_state: if is_breaking { OplockState::Breaking } else { OplockState::Held },
                durability,
                durable_open_timeout: Millis(timeout),
                byte_range_locks: (0..locks)
                    .map(|lock| ByteRangeLock { offset: lock, length: 1, exclusive: true })
                    .collect(),
                delete_on_close,
                image: vec![0x5A; image].into(),
                ..fixtures::description(id.0)
            }
        },
    )
}

fn durability() -> impl Strategy<Value = Durability> {
    prop_oneof![
        6 => Just(Durability::DurableV2),
        1 => Just(Durability::DurableV1),
        1 => Just(Durability::Resilient),
        1 => Just(Durability::Persistent),
    ]
}

/// Turns actions into commands. It tracks each proposer's sequence number, so that most requests are not
/// retries.
#[derive(Default)]
pub(crate) struct Proposers {
    newest: BTreeMap<NodeId, Incarnation>,
    instances: u128,
    next_sequence: BTreeMap<Owner, u64>,
    proposed: Vec<Command>,
}

impl Proposers {
    pub(crate) fn command(&mut self, action: Action, state: &State) -> Command {
        let command = match action {
            Action::Register { node, is_new_instance, is_reconfigured } => Command::RegisterNode {
                node,
                instance: self.instance(node, is_new_instance, state),
                arbiter: ARBITERS[(node.0 as usize - 1 + usize::from(is_reconfigured)) % ARBITERS.len()],
            },
            Action::Down { node, incarnations_ago } => Command::NodeDown {
                node,
                incarnation: self.owner(node, incarnations_ago).incarnation,
                silence: None,
            },
            Action::Expire => Command::ExpireOpens,
            Action::Orphan => Command::OrphanOpens { opens: state.opens_to_orphan(2) },
            Action::Drain(node, true) => Command::DrainNode { node },
            Action::Drain(node, false) => Command::UndrainNode { node },
            Action::MoveAddress { address, from, to, incarnations_ago } => {
                let [from, to] = [from, to].map(|node| node.map(|node| self.owner(node, incarnations_ago)));
                Command::MoveAddress { address, from, to }
            }
            Action::CloseOpen(which) => {
                Command::CloseOpen { open: pick(which, state.opens()).map_or(DurableFileId(1), id) }
            }
            Action::Ask { node, incarnations_ago, aim, unseen, request } => {
                let random = self.owner(node, incarnations_ago);
                let (owner, request) = match aim {
                    Some(which) => aimed(which, random, request, state),
                    None => (random, request),
                };
                Command::FromSmbServer { origin: self.origin(owner, unseen), request }
            }
            Action::Repeat(_) if self.proposed.is_empty() => Command::ExpireOpens,
            Action::Repeat(which) => which.get(&self.proposed).clone(),
        };
        self.proposed.push(command.clone());
        command
    }

    fn instance(&mut self, node: NodeId, is_new: bool, state: &State) -> Instance {
        match state.node(node) {
            Some(node) if !is_new && node.state == NodeState::Up => node.instance,
            _ => {
                self.instances += 1;
                Instance(self.instances.to_le_bytes())
            }
        }
    }

    fn origin(&mut self, owner: Owner, unseen: u64) -> Origin {
        let next = self.next_sequence.entry(owner).or_default();
        let sequence = *next;
        *next += 1;
        Origin { owner, sequence, first_outstanding: sequence.saturating_sub(unseen) }
    }

    fn owner(&self, node: NodeId, incarnations_ago: u64) -> Owner {
        let newest = self.newest.get(&node).map_or(1, |incarnation| incarnation.0);
        Owner { node, incarnation: Incarnation(newest.saturating_sub(incarnations_ago)) }
    }

    pub(crate) fn learn(&mut self, command: &Command, outcome: &Outcome) {
        if let (Command::RegisterNode { node, .. }, Outcome::Registered { incarnation, first_sequence }) =
            (command, outcome)
        {
            self.newest.insert(*node, *incarnation);
            let owner = Owner { node: *node, incarnation: *incarnation };
            self.next_sequence.insert(owner, *first_sequence);
        }
    }
}

/// Makes a random request more likely to succeed, by pointing it at an existing open or file and choosing a
/// sender that is entitled to make the request. Returns the sender and the adjusted request.
fn aimed(which: Index, owner: Owner, request: Request, state: &State) -> (Owner, Request) {
    let is_lost = |open: &&Open| open.connected_through().is_none();
    let Some(open) = pick(which, state.opens()) else { return (owner, request) };
    let target = &open.description;
    let by = open.holder().unwrap_or(owner);
    match request {
        Request::Grant(open) => (state.serving_node(&open.share).unwrap_or(owner), Request::Grant(open)),
        Request::Disconnect(_) => (by, Request::Disconnect(id(open))),
        Request::Close(_) => (by, Request::Close(id(open))),
        Request::ClaimAhead { .. } => {
            let lost = state.opens().filter(is_lost).filter(|open| open.description.share == target.share);
            (
                state.serving_node(&target.share).unwrap_or(owner),
                Request::ClaimAhead { opens: lost.map(id).collect() },
            )
        }
        Request::GrantClaim { left, .. } => (by, Request::GrantClaim { open: id(open), left }),
        Request::FileChanging(report) => {
            (by, Request::FileChanging(FileChanging { file: target.file, opens: vec![id(open)], ..report }))
        }
        Request::KeepFile(file) => {
            (owner, Request::KeepFile(state.deletes_pending().next().map_or(file, |(file, _)| file)))
        }
        Request::FileDeleted(file) => {
            let due = state.deletes_pending().find_map(|(file, pending)| match pending.state {
                DeleteState::Due(Some(owner)) => Some((owner, file)),
                _ => None,
            });
            let (owner, file) = due.unwrap_or((owner, file));
            (owner, Request::FileDeleted(file))
        }
        Request::Claim(reclaim) => {
            let Some(open) = pick(which, state.opens().filter(is_lost)) else {
                return (owner, Request::Claim(reclaim));
            };
            let serving = state.serving_node(&open.description.share);
            let by = open.holder().or(serving).unwrap_or(owner);
            (by, Request::Claim(Reclaim { durable_file_id: id(open), ..reclaim }))
        }
        Request::Update(mut update) => {
            // Make the first open in the update refer to the existing open `target`, so that the update can
            // be accepted. If the update has a second open, leave that one random.
            if let Some(first) = update.opens.first_mut() {
                first.durable_file_id = id(open);
                first.create_guid = target.create_guid;
                first.durable_owner = target.durable_owner.clone();
                first.share = target.share.clone();
                first.file = target.file;
            }
            update.locks.iter_mut().for_each(|change| change.open = id(open));
            (by, Request::Update(update))
        }
        request => (owner, request),
    }
}

fn pick<'a, T>(which: Index, from: impl Iterator<Item = &'a T>) -> Option<&'a T> {
    let from: Vec<_> = from.collect();
    if from.is_empty() { None } else { Some(*which.get(&from)) }
}

fn id(open: &Open) -> DurableFileId {
    open.description.durable_file_id
}
