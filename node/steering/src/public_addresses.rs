//! Public addresses: floating IP addresses for clients, which move between the nodes.
//!
//! [`ClusterAddresses`] lists them. The replicated state assigns each address to at most one SMB
//! service, whose sidecar adds it to a network interface and announces it by gratuitous ARP.
//!
//! Each node acquires free addresses itself, because no other node knows whether it can use them. For a free
//! address, all nodes compute the same ranking of candidates. The first candidate tries at once, and the
//! others after increasing delays. A node that may be unable to take over also waits for its [`Turn`].
//!
//! Once clients have used an address, a live node keeps the address until the node is drained. An operator
//! can start the drain, or the node can drain itself. Moving the address without a drain would not help. The
//! old `smbd` would not notice that its clients have left, and would keep the storage, so the new node would
//! have to refuse the clients. Only a drain (`lifecycle::drain`) disconnects the clients and releases the
//! shares and the storage, and so does the move of a share that has addresses of its own. An address is
//! removed from the old node's interface before it moves.
//!
//! In the all-active topology, any node can serve any client. In that topology, a node hands an address that
//! has no clients to the address's preferred node, or to a node with fewer addresses. Addresses that do have
//! clients can be moved with `holdfast addresses rebalance`. While a share on incoherent storage is in use,
//! the addresses gather at its serving node instead.
//!
//! The sidecar gives each address a short lifetime in the kernel, so it expires on a node that has lost its
//! sidecar. While `smbd` waits for its lease, the node keeps its addresses, so that its kernel goes on
//! acknowledging the clients' segments. It drops one as soon as another machine answers for it. The overlap
//! is safe: the old node's `smbd` is silent, and the new node announces the address until the old one must
//! have given up. A permanent copy of another node's address is removed.

mod announce;
pub mod config;
pub mod interface;
pub mod interface_name;
pub mod list;
mod netlink;
mod other_machines;

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use cluster::replica::Replica;
use cluster::service_lease::{LeaseInstant, ServiceLease};
use futures::{StreamExt, stream};
use health::{Check, Found, Topic};
use prometheus_client::registry::Registry;
use statedb::{Arbiter, Command, NodeId, Owner, ShareName, State};
use support::metrics::gauge;
use support::os;
use support::tcp_table::TcpTable;
use tokio::select;
use tokio::sync::{Mutex, watch};
use tokio::time::{sleep, timeout};
use tracing::{debug, info};

pub use self::config::PublicAddressConfig;
use self::config::{AddressGroup, key};
use self::interface::Interface;
pub use self::list::{ClusterAddresses, KnownAddresses, check_is_unused};
use crate::idle_clients;

/// How often a node checks whether it is its turn to acquire a free address. The interval is short because
/// clients are waiting.
const RETRY_INTERVAL: Duration = Duration::from_millis(50);

/// How often address lifetimes are renewed and the interfaces checked.
const EXTEND_INTERVAL: Duration = Duration::from_secs(1);

/// The kernel lifetime of an address is this many seconds longer than the service lease. The margin consists
/// of one second for the renewal interval, one for the delays of a busy machine, and one for rounding.
const LIFETIME_SPARE_SECONDS: u64 = 3;

/// The nodes try to acquire a free address in order of their rank. Each node waits this much longer than the
/// node ranked before it.
const NEXT_TAKES_AFTER: Duration = Duration::from_millis(500);

/// How long an address is reserved for its preferred node after the cluster starts, in case that node boots
/// later than the others.
const LEFT_TO_PREFERRED_FOR: Duration = Duration::from_secs(60);

/// If a node has acquired an address but cannot add it to an interface within this time, it releases the
/// address.
const ADD_TIMEOUT: Duration = Duration::from_secs(5);

/// If a node could not add an address, it waits this long before it acquires the address again.
const TRIES_AGAIN_AFTER: Duration = Duration::from_secs(60);

/// How long a node leaves a free address to the nodes of each earlier [`Turn`].
const TURN_LASTS: Duration = Duration::from_secs(5);

/// When a node acquires a free address, if no other node has done so.
#[derive(Clone, Copy, Debug)]
pub enum Turn {
    /// The node can take over, or no node is known to do better.
    First,
    /// The node may be unable to take over.
    Second,
    /// The node fails its checks during a failover, and another one passes them or soon may.
    Third,
    /// The node has failed its checks since before the failover, and another one has not.
    Last,
}

/// How often this node probes for duplicates of its addresses.
const PROBE_INTERVAL: Duration = Duration::from_secs(10);

/// The same while `smbd` waits for its lease, because another node may take its addresses.
const PAUSED_PROBE_INTERVAL: Duration = Duration::from_millis(250);

/// How many addresses are probed at once. Each takes a thread.
const PROBES_MAX: usize = 8;

/// The interval at which this node looks for an address that has no clients and could be handed over. The
/// address goes to its preferred node, or to a node with fewer addresses. Each attempt may have to read all
/// TCP connections.
const SPREAD_INTERVAL: Duration = Duration::from_secs(2);

/// The timeout for a proposal. It is short, because no address is renewed while a proposal is pending.
const PROPOSE_TIMEOUT: Duration = Duration::from_secs(1);

/// The public addresses of this node.
#[derive(Debug)]
pub struct OwnAddresses {
    list: Arc<ClusterAddresses>,
    /// Whether the SMB server is Samba. This determines how a drain releases the addresses. With Samba,
    /// `lifecycle::drain` releases them. With another SMB server, this module releases them at once, and the
    /// server disconnects its clients itself.
    has_samba: bool,
    replica: Replica,
    lease: Arc<ServiceLease>,
    machine: Mutex<Machine>,
    turn: watch::Sender<Turn>,
    /// See [`Self::settled`].
    settled: watch::Sender<Vec<IpAddr>>,
}

/// The local state of the public addresses.
#[derive(Debug, Default)]
struct Machine {
    held: BTreeMap<IpAddr, Held>,
    /// Whether this node's addresses are withdrawn from the interfaces.
    is_withdrawn: bool,
    /// The unassigned addresses that this node could acquire, each with the time at which it was first seen
    /// to be free.
    free: BTreeMap<IpAddr, Instant>,
    /// The addresses that have had an owner at some point since this sidecar started.
    seen: BTreeSet<IpAddr>,
    /// The addresses that this node acquired but never managed to add to an interface, each with the time of
    /// the failure and the error.
    failed: BTreeMap<IpAddr, Failure>,
    checked_at: Option<Instant>,
    /// The SMB services that were up at the last update.
    services: Vec<Owner>,
    /// The address list at the time of the last check. This node acquires only addresses from this list.
    checked: Arc<[PublicAddressConfig]>,
    /// The addresses for which this machine has no suitable interface, each with the reason.
    unreachable: BTreeMap<IpAddr, String>,
    /// The public addresses that are on this machine although this sidecar did not add them, each with the
    /// time at which it was first seen.
    foreign: BTreeMap<IpAddr, Instant>,
}

/// A failure to add an address to its interface, or to renew it there.
#[derive(Debug)]
struct Failure {
    since: Instant,
    /// The warning for operators.
    message: String,
}

/// An address that this node has.
#[derive(Debug, Default)]
struct Held {
    /// When the address was first added. `None` if that never succeeded.
    added_at: Option<Instant>,
    extended_at: Option<Instant>,
    /// When the address was added, or another node last came up. That node may have had the address at boot.
    announced_since: Option<Instant>,
    /// The interface to which the address was last added. It is remembered so that the address can still be
    /// removed from the interface after it has been deleted from the cluster's address list.
    interface: Option<Interface>,
    /// The current failure to add or renew the address, if any.
    failure: Option<Failure>,
    /// Why the address could not be announced.
    not_announced: Option<String>,
    /// A warning if another machine also has the address.
    duplicate: Option<String>,
}

impl OwnAddresses {
    /// Creates the manager for this node's addresses. It holds addresses only while `lease` is valid.
    #[must_use]
    pub fn new(
        list: Arc<ClusterAddresses>,
        has_samba: bool,
        replica: Replica,
        lease: Arc<ServiceLease>,
    ) -> Self {
        let (machine, settled) = Default::default();
        let turn = watch::Sender::new(if has_samba { Turn::Second } else { Turn::First });
        Self { list, has_samba, replica, lease, machine, turn, settled }
    }

    /// Sets when this node acquires a free address.
    pub fn set_turn(&self, turn: Turn) {
        self.turn.send_replace(turn);
    }

    /// Adds the metrics of the public addresses.
    pub fn register_metrics(&self, registry: &mut Registry) {
        registry.register(
            "public_addresses",
            "Number of public addresses that this node holds",
            gauge(self.own().len()),
        );
    }

    /// Keeps the addresses on the network interfaces consistent with the replicated state, and acquires free
    /// addresses. Never returns. If this task stops, the addresses stay on the interfaces for a few more
    /// seconds, so they survive a sidecar restart.
    pub async fn run(self: Arc<Self>, able_to_take_over: impl Fn() -> Vec<NodeId>) {
        // Stay idle until the cluster has public addresses, to avoid needless polling.
        if self.replica.read(|state| state.public_addresses().next().is_none()) {
            _ = self.list.subscribe().wait_for(|known| !known.entries.is_empty()).await;
        }
        select! {
            never = self.keep_up_to_date() => match never {},
            never = self.look_for_duplicates() => match never {},
            never = self.spread(able_to_take_over) => match never {},
        }
    }

    async fn keep_up_to_date(&self) -> Infallible {
        let mut lease = self.lease.until();
        let mut owner = self.lease.owner();
        let mut list = self.list.subscribe();
        let read = |state: &State| {
            let owners: Vec<_> =
                self.list.get().iter().map(|entry| owner_of(state, &entry.address)).collect();
            let moving =
                Vec::from_iter(self.list.get().iter().map(|it| state.is_address_moving(&key(&it.address))));
            (
                owners,
                moving,
                state.is_drained(self.replica.id()),
                state.settings().copied(),
                state.volume_holder(),
            )
        };
        loop {
            lease.mark_unchanged();
            let known = self.replica.read(read);
            let was_serving = self.serving().is_some();
            let pause = self.do_what_is_due().await;
            let lease_left = lease.borrow().map(LeaseInstant::left).filter(|_| was_serving);
            select! {
                () = sleep(lease_left.map_or(pause, |left| left.min(pause))) => {}
                () = self.replica.changed(&known, read) => {}
                Ok(()) = lease.changed(), if lease_left.is_none() => {}
                Ok(()) = owner.changed() => {}
                Ok(()) = list.changed() => {}
            }
        }
    }

    /// Updates the network interfaces, and acquires or releases an address if necessary. Returns how long the
    /// caller may sleep if neither the replicated state nor the service lease changes.
    async fn do_what_is_due(&self) -> Duration {
        let mut machine = self.machine.lock().await;
        self.update(&mut machine).await;
        let is_due = machine.checked_at.is_none_or(|checked_at| checked_at.elapsed() >= EXTEND_INTERVAL);
        if is_due || machine.checked != self.list.get() {
            self.check(&mut machine);
            self.remove_foreign(&machine).await;
        }
        if let Some(command) = self.release_of_removed(&machine).or_else(|| self.next_command(&mut machine)) {
            self.propose(command).await;
            return RETRY_INTERVAL;
        }
        let done_at = machine.held.values().map(|held| held.extended_at).chain([machine.checked_at]);
        let oldest = done_at.flatten().min().filter(|_| machine.free.is_empty());
        oldest.map_or(RETRY_INTERVAL, |oldest| EXTEND_INTERVAL.saturating_sub(oldest.elapsed()))
    }

    /// Returns the addresses that the cluster has assigned to this node. The set is empty without a valid
    /// service lease.
    fn own(&self) -> BTreeSet<IpAddr> {
        let Some(own) = self.serving() else { return BTreeSet::new() };
        let list = self.list.get();
        let addresses = list.iter().map(|address| address.address);
        self.replica.read(|state| addresses.filter(|address| owner_of(state, address) == Some(own)).collect())
    }

    /// Withdraws this node's addresses from the interfaces, or restores them. Their ownership is unchanged.
    pub async fn withdraw(&self, is_withdrawn: bool) {
        let mut machine = self.machine.lock().await;
        if machine.is_withdrawn != is_withdrawn {
            machine.is_withdrawn = is_withdrawn;
            self.update(&mut machine).await;
        }
    }

    /// Brings the interfaces in line with the replicated state at once.
    pub async fn refresh(&self) {
        self.update(&mut *self.machine.lock().await).await;
    }

    /// Releases all addresses of this node. Call it only when the node serves no share any more.
    pub async fn free_all(&self) {
        let Some(own) = self.serving() else { return };
        let had: Vec<_> = self.replica.read(|state| {
            let had = state.public_addresses().filter(|(_, owner)| *owner == own);
            had.map(|(address, _)| address.clone()).collect()
        });
        for address in had {
            info!(%address, "no clients left; freeing public address for other nodes");
            self.propose(Command::MoveAddress { address, from: Some(own), to: None }).await;
        }
    }

    /// Returns this node's incarnation if its service lease is valid.
    fn serving(&self) -> Option<Owner> {
        let until = *self.lease.until().borrow();
        let owner = *self.lease.owner().borrow();
        owner.filter(|_| until.is_some_and(|until| !until.left().is_zero()))
    }

    /// Whether `smbd` waits for a lease that has expired, and has not been declared down as far as it knows.
    fn is_paused(&self) -> bool {
        let owner = *self.lease.owner().borrow();
        self.lease.has_expired()
            && self.lease.may_have_waiting_processes()
            && owner.is_some_and(|owner| self.replica.read(|state| state.is_up(owner)))
    }

    /// Removes the permanent addresses of this machine that the cluster has given to another node. They
    /// would attract clients that this node has to refuse.
    async fn remove_foreign(&self, machine: &Machine) {
        for entry in machine.checked.iter().filter(|entry| machine.foreign.contains_key(&entry.address)) {
            let owner = self.replica.read(|state| owner_of(state, &entry.address));
            if self.serving().is_some()
                && owner.is_some_and(|owner| owner.node != self.replica.id())
                && let Ok(interface) = Interface::of(entry, &machine.checked)
                && let Err(error) = interface.remove_permanent().await
            {
                debug!(address = %entry.address, %error, "failed to remove another node's public address");
            }
        }
    }

    async fn propose(&self, command: Command) {
        let applied = async {
            let (log_id, _) = self.replica.propose(command).await?;
            self.replica.applied_through(log_id.index).await;
            Ok::<_, cluster::raft::ProposeError>(())
        };
        match timeout(PROPOSE_TIMEOUT, applied).await {
            Ok(Ok(())) => {}
            Ok(Err(error)) => debug!(%error, "failed to move public address; retrying"),
            Err(_) => debug!("timed out moving public address"),
        }
    }

    /// Adds or renews this node's addresses on the interfaces, and removes the others.
    async fn update(&self, machine: &mut Machine) {
        let Machine { held, is_withdrawn, failed, services, .. } = machine;
        let before = std::mem::replace(services, self.replica.read(services_up));
        if services.iter().any(|service| !before.contains(service)) {
            held.values_mut().for_each(|held| held.announced_since = None);
        }
        let is_drained = self.replica.read(|state| state.is_drained(self.replica.id()));
        let list = self.list.get();
        let mut wanted = if *is_withdrawn { BTreeSet::new() } else { self.own() };
        // A drained node may renew the addresses that it holds, but must not add any. Otherwise a sidecar
        // that restarts during a drain would bring back addresses that were already withdrawn.
        wanted.retain(|address| !is_drained || held.contains_key(address));
        self.replica.read(|state| wanted.retain(|address| !state.is_address_moving(&key(address))));
        let announced_for = self.announced_for();
        let is_settled = |address: &IpAddr| {
            held.get(address).and_then(|held| held.added_at).is_some_and(|at| at.elapsed() >= announced_for)
        };
        self.settled.send_replace(wanted.iter().copied().filter(is_settled).collect());
        let is_paused = self.is_paused();
        if is_paused && !*is_withdrawn {
            let is_kept = |(address, held): &(&IpAddr, &Held)| {
                held.duplicate.is_none() && list.iter().any(|it| it.address == **address)
            };
            wanted.extend(held.iter().filter(is_kept).map(|(address, _)| *address));
        }
        Self::remove_unwanted(held, &wanted).await;
        let lifetime = self.lifetime();
        for entry in list.iter().filter(|entry| wanted.contains(&entry.address)) {
            let address = entry.address;
            let held = held.entry(address).or_default();
            if held.extended_at.is_some_and(|extended_at| extended_at.elapsed() < EXTEND_INTERVAL) {
                continue;
            }
            held.extended_at = Some(Instant::now());
            match Interface::extend(entry, &list, lifetime).await {
                Ok(interface) => {
                    held.failure = None;
                    // If the address has moved to another interface, treat it as new, so that it is announced
                    // again. It expires by itself on the old interface.
                    if held.interface.replace(interface.clone()).is_some_and(|old| old.name != interface.name)
                    {
                        held.added_at = None;
                    }
                    failed.remove(&address);
                    if held.added_at.is_none() {
                        info!(%address, "acquired public address");
                        (held.added_at, held.announced_since) = (Some(Instant::now()), None);
                    }
                    // The last owner keeps the address while its `smbd` waits.
                    let overlap = announced_for + self.replica.timeouts().now().lease_wait_max();
                    if !is_paused && held.announced_since.get_or_insert_with(Instant::now).elapsed() < overlap
                    {
                        held.not_announced = announce::announce(address, &interface).err().map(|error| {
                            format!(
                                "this sidecar cannot announce the public address {address} ({error}), so clients may have stale ARP entries; give it the capability CAP_NET_RAW"
                            )
                        });
                    }
                }
                Err(error) => {
                    let since = held.failure.take().map_or_else(Instant::now, |failure| failure.since);
                    let message = format!("clients cannot connect to the public address {address}: {error}");
                    if held.added_at.is_none() && since.elapsed() >= ADD_TIMEOUT {
                        failed.insert(address, Failure { since: Instant::now(), message: message.clone() });
                    }
                    held.failure = Some(Failure { since, message });
                }
            }
        }
    }

    /// Removes the held addresses that are not in `wanted` from their interfaces.
    async fn remove_unwanted(held: &mut BTreeMap<IpAddr, Held>, wanted: &BTreeSet<IpAddr>) {
        for address in held.keys().filter(|address| !wanted.contains(*address)).copied().collect::<Vec<_>>() {
            let interface = held.remove(&address).and_then(|held| held.interface);
            info!(%address, "released public address");
            if let Some(interface) = interface
                && let Err(error) = interface.remove().await
            {
                debug!(%address, %error, "failed to remove public address; it will expire");
            }
        }
    }

    /// How long an address stays on an interface without renewal.
    fn lifetime(&self) -> Duration {
        lifetime(self.replica.timeouts().now().self_fence_after())
    }

    /// Returns how long this node keeps announcing an address after acquiring it. The period is long enough
    /// for the address to have expired on the previous owner's machine.
    fn announced_for(&self) -> Duration {
        self.lifetime() + 2 * EXTEND_INTERVAL
    }

    /// In the all-active topology, hands each address that has no clients to its preferred node, or to a node
    /// with fewer addresses.
    async fn spread(&self, able_to_take_over: impl Fn() -> Vec<NodeId>) -> Infallible {
        // Remember which address was offered to which node incarnation, and do not repeat an offer. Otherwise
        // an address would keep moving to a node that cannot use it.
        let mut offered = BTreeSet::new();
        let mut owners = BTreeMap::<IpAddr, Option<Owner>>::new();
        let read = |state: &State| {
            self.list.get().iter().map(|entry| (entry.address, owner_of(state, &entry.address))).collect()
        };
        loop {
            let _ = timeout(SPREAD_INTERVAL, self.replica.changed(&owners, read)).await;
            let before = std::mem::replace(&mut owners, self.replica.read(read));
            offered
                .retain(|(_, to)| self.replica.read(|state| state.is_up(*to) && !state.is_drained(to.node)));
            offered.retain(|(address, _)| owners.contains_key(address));
            let own = self.serving();
            let settled = self.settled();
            if !self.replica.read(are_all_active) {
                continue;
            }
            let able = able_to_take_over();
            // Do not undo a deliberate move, such as an operator's. A move to this node was deliberate if the
            // previous owner is still serving. To keep such an address here, mark it as already offered to
            // every node that could take it.
            let serving = self.replica.read(candidates);
            for (address, from) in before.into_iter().filter(|(address, _)| owners.get(address) == Some(&own))
            {
                if from != own && from.is_some_and(|owner| serving.contains(&owner)) {
                    offered.extend(
                        serving.iter().filter(|owner| able.contains(&owner.node)).map(|to| (address, *to)),
                    );
                }
            }
            let gathers = self.replica.read(gathers_addresses);
            let next = |used: &BTreeSet<IpAddr>| {
                let is_wanted = |address: &IpAddr, from, to: Owner| {
                    Some(from) == own
                        && able.contains(&to.node)
                        && settled.contains(address)
                        && !used.contains(address)
                        && (gathers || !offered.contains(&(*address, to)))
                };
                self.replica.read(|state| next_move(state, &self.list.get(), is_wanted))
            };
            if next(&BTreeSet::new()).is_some()
                && let Ok(table) = os::run_blocking(|| TcpTable::of(std::process::id())).await
                && let Some((address, from, to)) =
                    next(&table.accepted_by(|_| true).map(|socket| socket.local.ip()).collect())
            {
                offered.insert((address, to));
                self.propose(transfer(&address, from, to)).await;
            }
        }
    }

    /// Returns the addresses that this node added at least `announced_for` ago. By now, each of them should
    /// have expired on its previous owner's machine.
    pub fn settled(&self) -> Vec<IpAddr> {
        self.settled.borrow().clone()
    }

    /// Periodically looks for duplicates of this node's addresses.
    async fn look_for_duplicates(&self) -> Infallible {
        loop {
            let began = Instant::now();
            sleep(PAUSED_PROBE_INTERVAL).await;
            while !self.is_paused() && began.elapsed() < PROBE_INTERVAL {
                sleep(EXTEND_INTERVAL).await;
            }
            let held = Vec::from_iter(self.machine.lock().await.held.keys().copied());
            let addresses = if self.is_paused() { held } else { self.settled() };
            let look = |address| self.look_for_duplicate(address);
            stream::iter(addresses).for_each_concurrent(PROBES_MAX, look).await;
        }
    }

    async fn look_for_duplicate(&self, address: IpAddr) {
        let interface = self.machine.lock().await.held.get(&address).and_then(|held| held.interface.clone());
        let Some(interface) = interface else { return };
        // Ignore a failed probe. Announcing the address fails for the same reason, and already raises a
        // warning.
        let Ok(found) = os::run_blocking(move || other_machines::find(address, &interface)).await else {
            return;
        };
        let duplicate = found.map(|other| {
            let other = other_machines::text(other);
            format!("clients may reach another machine at the public address {address}, because the one with the hardware address {other} has it, too: remove it there")
        });
        if let Some(held) = self.machine.lock().await.held.get_mut(&address) {
            held.duplicate = duplicate;
        }
    }

    /// Checks that this machine can use the addresses, and that no other tool manages them.
    fn check(&self, machine: &mut Machine) {
        machine.checked_at = Some(Instant::now());
        let list = self.list.get();
        // Forget the errors of an address whose options have changed, because the old options may have caused
        // them.
        let is_unchanged = |address: &IpAddr| {
            list.iter().any(|entry| entry.address == *address && machine.checked.contains(entry))
        };
        machine.failed.retain(|address, _| is_unchanged(address));
        machine.foreign.retain(|address, _| is_unchanged(address));
        machine.checked = Arc::clone(&list);
        if self.serving().is_none() || list.is_empty() {
            return self.list.observations.set(Check::OwnAddresses, None);
        }
        let here = idle_clients::own_addresses().unwrap_or_default();
        machine.foreign.retain(|address, _| here.contains(address) && !machine.held.contains_key(address));
        machine.failed.retain(|_, failure| failure.since.elapsed() < TRIES_AGAIN_AFTER);
        machine.unreachable.clear();
        for entry in list.iter() {
            let address = entry.address;
            if let Err(error) = Interface::of(entry, &list) {
                machine.unreachable.insert(address, error.to_string());
            }
            if here.contains(&address) && !machine.held.contains_key(&address) {
                machine.foreign.entry(address).or_insert_with(Instant::now);
            }
        }
        let warning = self.first_warning(machine, &list);
        self.list.observations.set(Check::OwnAddresses, Found::texts(Topic::Addresses, warning));
    }

    /// Describes the most important problem with the public addresses on this machine, if there is any.
    fn first_warning(&self, machine: &Machine, list: &[PublicAddressConfig]) -> Option<String> {
        let is_clustered = self.replica.read(|state| has_ctdbd(state, self.replica.id()));
        let is_foreign = |(address, since): (&IpAddr, &Instant)| {
            // Wait for one address lifetime before warning. An earlier sidecar may have added the address, in
            // which case it expires by itself.
            let may_be_own = since.elapsed() <= self.lifetime() + EXTEND_INTERVAL;
            (!may_be_own).then(|| {
                format!("this machine has the public address {address}, which Holdfast has not added: remove it from the configuration of its network, or run `holdfast addresses remove {address}`")
            })
        };
        // If this machine can use none of the addresses and the SMB server is Samba, the takeover rehearsal
        // already reports the problem. Do not warn a second time in that case.
        let is_partial = !self.has_samba || machine.unreachable.len() < list.len();
        let unreachable = machine.unreachable.iter().next().filter(|_| is_partial);
        is_clustered
            .then(|| {
                "public addresses have no effect beside CTDB, which moves addresses itself: run `holdfast addresses remove`"
                    .to_owned()
            })
            .or_else(|| machine.foreign.iter().find_map(is_foreign))
            .or_else(|| {
                unreachable.map(|(address, why)| {
                    format!("clients cannot connect to the public address {address} here: {why}")
                })
            })
            .or_else(|| machine.held.values().find_map(|held| Some(held.failure.as_ref()?.message.clone())))
            .or_else(|| machine.failed.values().next().map(|failure| failure.message.clone()))
            .or_else(|| machine.held.values().find_map(|held| held.duplicate.clone()))
            .or_else(|| machine.held.values().find_map(|held| held.not_announced.clone()))
    }

    /// Looks for an address that is still assigned to this node, although it is no longer configured and has
    /// been removed from the interface. Returns the command that releases it.
    fn release_of_removed(&self, machine: &Machine) -> Option<Command> {
        let own = self.serving()?;
        let listed = machine.checked.iter().map(|entry| &entry.address);
        let kept: BTreeSet<_> = listed.chain(machine.held.keys()).map(key).collect();
        self.replica.read(|state| {
            let (address, _) = state
                .public_addresses()
                .find(|(address, owner)| *owner == own && !kept.contains(*address))?;
            Some(Command::MoveAddress { address: address.clone(), from: Some(own), to: None })
        })
    }

    /// Returns the next command to propose, if any. It either acquires a free address, or releases an address
    /// that this node cannot use.
    fn next_command(&self, machine: &mut Machine) -> Option<Command> {
        let Some(own) = self.serving().filter(|_| machine.checked_at.is_some()) else {
            machine.free.clear();
            return None;
        };
        let acquire =
            |address: &IpAddr| Command::MoveAddress { address: key(address), from: None, to: Some(own) };
        let turn = *self.turn.borrow();
        self.replica.read(|state| {
            // The volume's holder has nobody to wait for.
            let later = if state.moves_volume() { Duration::ZERO } else { TURN_LASTS * turn as u32 };
            let is_drained = state.is_drained(own.node);
            let groups = groups(state, &machine.checked);
            let has_failed = |group: &AddressGroup| {
                group.addresses.iter().any(|address| machine.failed.contains_key(address))
            };
            let unusable = groups.iter().filter(|group| {
                (is_drained && !self.has_samba)
                    || state.volume_holder().is_some_and(|holder| holder != own.node)
                    || (has_failed(group) && shares_of(state, own, group) == 0)
            });
            let mut unusable = unusable.flat_map(|group| &group.addresses);
            if let Some(address) = unusable.find(|address| owner_of(state, address) == Some(own)) {
                return Some(Command::MoveAddress { address: key(address), from: Some(own), to: None });
            }
            let is_reachable = |group: &&AddressGroup| {
                !group.addresses.iter().any(|address| machine.unreachable.contains_key(address))
            };
            let usable = groups.iter().filter(|group| !is_drained && !has_failed(group)).filter(is_reachable);
            let addresses = usable.flat_map(|group| &group.addresses).copied();
            let free: BTreeSet<_> = addresses.filter(|address| owner_of(state, address).is_none()).collect();
            machine.free.retain(|address, _| free.contains(address));
            for address in free {
                machine.free.entry(address).or_insert_with(Instant::now);
            }
            let addresses = machine.checked.iter().map(|address| address.address);
            machine.seen.extend(addresses.filter(|address| owner_of(state, address).is_some()));
            groups.iter().find_map(|group| {
                let (address, since) =
                    group.addresses.iter().find_map(|address| machine.free.get_key_value(address))?;
                let is_first = group.addresses.is_disjoint(&machine.seen);
                let is_next = since.elapsed() >= later + taken_after(state, group, own, is_first)?;
                is_next.then(|| acquire(address))
            })
        })
    }
}

/// Keeps renewing the public addresses that the previous sidecar process left on this machine's interfaces,
/// for as long as `lease` is valid. This runs during startup, because the addresses could otherwise expire
/// while the sidecar loads a large replicated state.
pub async fn keep(list: Arc<[PublicAddressConfig]>, lease: Arc<ServiceLease>) -> Infallible {
    loop {
        let left = lease.until().borrow().map(LeaseInstant::left).filter(|left| !left.is_zero());
        if let Some(left) = left
            && !list.is_empty()
        {
            let here = idle_clients::own_addresses().unwrap_or_default();
            for entry in list.iter().filter(|entry| here.contains(&entry.address)) {
                if let Err(error) = Interface::extend(entry, &list, lifetime(left)).await {
                    debug!(address = %entry.address, %error, "failed to renew public address while loading the state");
                }
            }
        }
        sleep(EXTEND_INTERVAL).await;
    }
}

/// Returns the lifetime to give an address in the kernel, so that it slightly outlasts a service lease of the
/// given length.
fn lifetime(lease: Duration) -> Duration {
    Duration::from_secs(lease.as_secs() + LIFETIME_SPARE_SECONDS)
}

fn services_up(state: &State) -> Vec<Owner> {
    let all = state.nodes().map(|(node, known)| Owner { node, incarnation: known.incarnation });
    all.filter(|owner| state.is_up(*owner)).collect()
}

fn owner_of(state: &State, address: &IpAddr) -> Option<Owner> {
    state.address_owner(&key(address))
}

/// Groups the addresses that must stay together. If all nodes can serve a share at once, each address forms
/// its own group.
fn groups(state: &State, configured: &[PublicAddressConfig]) -> Vec<AddressGroup> {
    if are_separate(state) { config::groups(configured) } else { config::separate(configured) }
}

/// Whether the nodes are separate servers, so that only one node at a time serves each share.
fn are_separate(state: &State) -> bool {
    state.nodes().any(|(_, node)| node.arbiter == Arbiter::SmbServer) && !are_all_active(state)
}

/// How many of the group's shares `owner` serves.
fn shares_of(state: &State, owner: Owner, group: &AddressGroup) -> usize {
    let is_served = |share: &ShareName, by: Owner| by == owner && group.has_share(share);
    state.shares().filter(|(share, serving)| is_served(share, *serving)).count()
}

/// The public address of `share` and its holder, if the share has to be left to that node. That is the case
/// with separate servers, unless clients already keep the share, or the others of its group, on `here`.
#[must_use]
pub fn holder_elsewhere(
    state: &State,
    configured: &[PublicAddressConfig],
    here: Owner,
    share: &ShareName,
) -> Option<(IpAddr, Owner)> {
    if configured.is_empty() || !are_separate(state) || state.serving_node(share) == Some(here) {
        return None;
    }
    let group = config::groups(configured).into_iter().find(|group| group.has_share(share))?;
    let held = Vec::from_iter(group.addresses.iter().filter_map(|it| Some((*it, owner_of(state, it)?))));
    let &(address, holder) = held.first().filter(|_| held.iter().all(|(_, it)| it.node != here.node))?;
    let could_serve =
        state.is_up(holder) && !state.is_drained(holder.node) && state.has_current_copy(holder.node, share);
    let is_group_here = || shares_of(state, here, &group) > 0 && shares_of(state, holder, &group) == 0;
    (could_serve && !is_group_here()).then_some((address, holder))
}

/// Returns how long the incarnation `own` must wait before it acquires a free address of `group`. Returns
/// `None` if `own` is not eligible for the group's addresses. `is_first` is true if no address of the group
/// has had an owner since this sidecar started.
fn taken_after(state: &State, group: &AddressGroup, own: Owner, is_first: bool) -> Option<Duration> {
    let before = takers(state, group).iter().position(|taker| *taker == own)?;
    let is_left_to = |node| node != own.node && !state.is_drained(node) && !state.moves_volume();
    let left_to_preferred = match group.preferred_node {
        Some(node) if is_first && is_left_to(node) && shares_of(state, own, group) == 0 => {
            LEFT_TO_PREFERRED_FOR
        }
        _ => Duration::ZERO,
    };
    Some(left_to_preferred + NEXT_TAKES_AFTER * u32::try_from(before).ok()?)
}

/// Returns the nodes that may acquire a free address of `group`, best first. Nodes that serve shares of the
/// group come first, because any other would refuse their clients. Next comes the preferred node. Ties go to
/// the node with the most of these shares, and then to the one with the fewest addresses. If any eligible
/// node already holds an address of the group, only such nodes are returned, so that the group stays
/// together.
fn takers(state: &State, group: &AddressGroup) -> Vec<Owner> {
    let mut takers = candidates(state);
    let owners: BTreeSet<_> = group.addresses.iter().filter_map(|address| owner_of(state, address)).collect();
    if takers.iter().any(|taker| owners.contains(taker)) {
        takers.retain(|taker| owners.contains(taker));
    }
    if gathers_addresses(state) {
        takers.sort_by_cached_key(|taker| {
            let addresses = state.public_addresses().filter(|(_, owner)| owner == taker).count();
            (Reverse((serves_a_share(state, *taker), addresses)), taker.node)
        });
        return takers;
    }
    takers.sort_by_cached_key(|taker| {
        let addresses = state.public_addresses().filter(|(_, owner)| owner == taker).count();
        let is_preferred = group.preferred_node == Some(taker.node);
        let shares = shares_of(state, *taker, group);
        (Reverse((shares > 0, is_preferred, shares)), addresses, taker.node)
    });
    takers
}

/// Whether all nodes are active, but a share that needs one serving node has clients or handles. The other
/// nodes refuse its clients, so the addresses have to stay together, above all in a failover.
fn gathers_addresses(state: &State) -> bool {
    let awaits_clients = state.located_shares().next().is_some() && state.disconnected_len() > 0;
    (state.shares().next().is_some() || awaits_clients) && are_all_active(state)
}

fn serves_a_share(state: &State, owner: Owner) -> bool {
    state.shares().any(|(_, serving)| serving == owner)
}

/// Returns the incarnations that are eligible to hold public addresses.
fn candidates(state: &State) -> Vec<Owner> {
    let up = state
        .nodes()
        .filter(|(id, _)| !state.is_remote(*id))
        .filter(|(id, node)| node.can_serve() && node.drained_at.is_none() && !has_ctdbd(state, *id))
        .filter(|(id, _)| !state.moves_volume() || state.volume_holder() == Some(*id));
    up.map(|(id, node)| Owner { node: id, incarnation: node.incarnation }).collect()
}

/// Whether a node's Samba is clustered, but not through `clusterd`.
#[must_use]
pub fn has_ctdbd(state: &State, node: statedb::NodeId) -> bool {
    state.node(node).is_some_and(|node| node.arbiter == Arbiter::SmbCluster)
        && state.databases().cluster().members.iter().all(|member| member.node != node)
}

/// Whether the cluster is all-active. This means that the nodes which may hold public addresses form a Samba
/// cluster, so any of them can serve any client.
pub fn are_all_active(state: &State) -> bool {
    let arbiters: Vec<_> = candidates(state)
        .iter()
        .filter_map(|owner| state.node(owner.node))
        .map(|node| node.arbiter)
        .collect();
    !arbiters.is_empty() && arbiters.iter().all(|arbiter| *arbiter == Arbiter::SmbCluster)
}

/// Finds an address that should move, and returns it with its current and its new owner. The new owner is the
/// preferred node, or else a node with at least two fewer addresses. Only moves that `is_wanted` accepts are
/// considered. Returns `None` unless the topology is all-active.
pub fn next_move(
    state: &State,
    configured: &[PublicAddressConfig],
    is_wanted: impl Fn(&IpAddr, Owner, Owner) -> bool,
) -> Option<(IpAddr, Owner, Owner)> {
    let candidates = are_all_active(state).then(|| candidates(state))?;
    if gathers_addresses(state) {
        let to = candidates.into_iter().find(|to| serves_a_share(state, *to))?;
        return configured.iter().find_map(|PublicAddressConfig { address, .. }| {
            let from = owner_of(state, address).filter(|from| !serves_a_share(state, *from))?;
            is_wanted(address, from, to).then_some((*address, from, to))
        });
    }
    let count = |of: Owner| state.public_addresses().filter(|(_, owner)| *owner == of).count();
    let moves = configured.iter().filter_map(|PublicAddressConfig { address, preferred_node, .. }| {
        let is_preferred = |owner: Owner| *preferred_node == Some(owner.node.0);
        let from = owner_of(state, address).filter(|from| !is_preferred(*from))?;
        let wanted = candidates.iter().copied().filter(|to| is_wanted(address, from, *to));
        let to = wanted.min_by_key(|to| (!is_preferred(*to), count(*to)))?;
        (is_preferred(to) || count(to) + 2 <= count(from))
            .then_some((!is_preferred(to), (*address, from, to)))
    });
    moves.min().map(|(_, next)| next)
}

/// Builds the command that carries out a move chosen by [`next_move`].
pub fn transfer(address: &IpAddr, from: Owner, to: Owner) -> Command {
    Command::MoveAddress { address: key(address), from: Some(from), to: Some(to) }
}

#[cfg(test)]
mod tests {
    use statedb::{Instance, Limits, LogId, NodeId, PublicAddress, Timestamp};

    use super::*;

    /// Parses public addresses from a comma-separated list of TOML inline tables.
    pub(crate) fn addresses(list: &str) -> Vec<PublicAddressConfig> {
        let file: toml::Table = format!("list = [{list}]").parse().expect("well formed");
        file["list"].clone().try_into().expect("addresses")
    }

    /// A replicated state to which the tests apply commands directly, without Raft.
    struct Cluster {
        state: State,
        configured: Vec<PublicAddressConfig>,
    }

    impl Cluster {
        fn new(list: &str) -> Self {
            Self { state: State::new(Limits::DEFAULT), configured: addresses(list) }
        }

        fn apply(&mut self, command: &Command) {
            let index = self.state.applied().map_or(0, |applied| applied.index + 1);
            self.state.apply(LogId { term: 1, index }, Timestamp(0), command);
        }

        fn owner(&self, node: u64) -> Owner {
            let node = NodeId(node);
            Owner { node, incarnation: self.state.node(node).expect("it was up").incarnation }
        }

        /// Returns the free address, if any, that `node` would acquire after waiting for `waited`.
        fn next(&self, node: u64, waited: Duration, is_first: bool) -> Option<IpAddr> {
            groups(&self.state, &self.configured).into_iter().find_map(|group| {
                let is_free = |address: &&IpAddr| owner_of(&self.state, address).is_none();
                let address = group.addresses.iter().find(is_free)?;
                let after = taken_after(&self.state, &group, self.owner(node), is_first)?;
                (waited >= after).then_some(*address)
            })
        }

        /// Lets the nodes acquire every address that they can acquire without waiting. Returns the id of each
        /// address's owner, or `None` for an address that is still free.
        fn settled(&mut self) -> Vec<Option<u64>> {
            let nodes: Vec<_> = self.state.nodes().map(|(id, _)| id.0).collect();
            let next = |cluster: &Self| {
                let mut takers = nodes.iter();
                takers.find_map(|node| Some((cluster.next(*node, Duration::ZERO, false)?, *node)))
            };
            while let Some((address, node)) = next(self) {
                let to = Some(self.owner(node));
                self.apply(&Command::MoveAddress { address: key(&address), from: None, to });
            }
            let addresses = self.configured.iter();
            addresses.map(|address| Some(owner_of(&self.state, &address.address)?.node.0)).collect()
        }

        fn register(&mut self, node: u64) {
            let node = NodeId(node);
            let instance = Instance(rand::random());
            let arbiter = Arbiter::SmbServer;
            self.apply(&Command::RegisterNode { node, instance, arbiter });
        }

        fn up(&mut self, node: u64) -> Vec<Option<u64>> {
            self.register(node);
            self.settled()
        }

        fn down(&mut self, node: u64) -> Vec<Option<u64>> {
            let Owner { node, incarnation } = self.owner(node);
            self.apply(&Command::NodeDown { node, incarnation, silence: None });
            self.settled()
        }
    }

    #[test]
    fn free_addresses_go_to_the_nodes_with_the_fewest() {
        let three = r#"{ address = "192.0.2.10", shares = ["a"] }, { address = "192.0.2.11", shares = ["b"] },
                       { address = "192.0.2.12" }"#;
        let mut cluster = Cluster::new(three);
        assert_eq!(cluster.up(1), [Some(1); 3]);
        assert_eq!(cluster.up(2), [Some(1); 3], "an address never leaves a living node by itself");
        cluster.up(3);
        assert_eq!(cluster.down(1), [Some(2), Some(3), Some(2)]);
        assert_eq!(cluster.down(3), [Some(2); 3]);
        assert_eq!(cluster.down(2), [None; 3]);
    }

    #[test]
    fn active_nodes_keep_their_addresses_together_while_a_share_needs_one_node() {
        let three = r#"{ address = "192.0.2.10" }, { address = "192.0.2.11" }, { address = "192.0.2.12" }"#;
        for (is_served, expected) in [(false, [1, 2, 3]), (true, [2, 2, 2])] {
            let mut cluster = Cluster::new(three);
            for node in (1..=3).map(NodeId) {
                let (instance, arbiter) = (Instance(rand::random()), Arbiter::SmbCluster);
                let view = cluster.state.databases().cluster().view;
                let join = statedb::DatabaseChange::Join { node, instance, view, key_id: b"key".into() };
                for change in [join, statedb::DatabaseChange::Initialize { member: instance }] {
                    cluster.apply(&Command::ChangeDatabases(change));
                }
                cluster.apply(&Command::RegisterNode { node, instance, arbiter });
            }
            let origin = statedb::Origin { owner: cluster.owner(2), sequence: 1, first_outstanding: 1 };
            let directories = [statedb::Directory::new("/nas")].into();
            let request = statedb::Request::ServeShareAt { share: ShareName::new("nas"), directories };
            let serve = Command::FromSmbServer { origin, request };
            if is_served {
                cluster.apply(&serve);
            }
            assert_eq!(cluster.settled(), expected.map(Some));
            assert_eq!(next_move(&cluster.state, &cluster.configured, |_, _, _| true), None);

            cluster.apply(&serve);
            while let Some((address, from, to)) =
                next_move(&cluster.state, &cluster.configured, |_, _, _| true)
            {
                cluster.apply(&transfer(&address, from, to));
            }
            assert_eq!(cluster.settled(), [Some(2); 3]);
        }
    }

    #[test]
    fn separate_smb_servers_have_addresses_of_different_shares() {
        let list = r#"{ address = "192.0.2.10" }, { address = "192.0.2.11" },
                      { address = "192.0.2.12", shares = ["plans"], preferred_node = 3 }"#;
        let mut cluster = Cluster::new(list);
        assert_eq!(cluster.up(1), [Some(1); 3]);
        cluster.up(2);
        cluster.up(3);
        assert_eq!(
            cluster.down(1),
            [Some(2), Some(2), Some(3)],
            "the preferred node is the first to take an address"
        );
        assert_eq!(cluster.down(3), [Some(2); 3]);
    }

    #[test]
    fn an_address_that_no_node_has_had_is_left_to_its_preferred_node_for_a_while() {
        let list = r#"{ address = "192.0.2.10", preferred_node = 2 }"#;
        let mut cluster = Cluster::new(list);
        cluster.register(1);
        assert_eq!(cluster.next(1, LEFT_TO_PREFERRED_FOR / 2, true), None);
        assert!(cluster.next(1, LEFT_TO_PREFERRED_FOR, true).is_some());
        assert!(cluster.next(1, Duration::ZERO, false).is_some(), "the preferred node has died");
        cluster.register(2);
        assert!(cluster.next(2, Duration::ZERO, true).is_some());
    }

    #[test]
    fn an_added_address_goes_to_the_node_that_has_its_group() {
        let mut cluster = Cluster::new(r#"{ address = "192.0.2.20" }"#);
        assert_eq!(cluster.up(1), [Some(1)]);
        cluster.up(2);
        cluster.configured = addresses(r#"{ address = "192.0.2.10" }, { address = "192.0.2.20" }"#);
        assert_eq!(cluster.next(2, Duration::MAX, false), None, "the addresses stay together");
        assert_eq!(cluster.settled(), [Some(1); 2]);
        assert_eq!(cluster.down(1), [Some(2); 2]);
    }

    #[test]
    fn a_drained_node_gets_no_address_and_another_one_follows_if_the_first_cannot_take_it() {
        let mut cluster = Cluster::new(r#"{ address = "192.0.2.10" }"#);
        cluster.up(1);
        for node in [2, 3] {
            cluster.up(node);
        }
        let address = PublicAddress::new("192.0.2.10");
        let from = Some(cluster.owner(1));
        cluster.apply(&Command::DrainNode { node: NodeId(1) });
        cluster.apply(&Command::MoveAddress { address, from, to: None });
        assert_eq!(cluster.next(1, Duration::MAX, false), None);
        assert!(cluster.next(2, Duration::ZERO, false).is_some());
        assert_eq!(cluster.next(3, Duration::ZERO, false), None);
        assert!(cluster.next(3, NEXT_TAKES_AFTER, false).is_some());
    }
}
