//! Disconnects the clients that are connected to an address that this machine no longer has.
//!
//! The kernel keeps such a connection until its keepalive fails, two hours later. During that time, the
//! client's `smbd` process would keep its opens and its share, so the node that now has the address could not
//! serve them. The sidecar therefore ends the process in the same way as a drain does. `smbd` then closes all
//! of the client's channels, and keeps the client's durable opens.
//!
//! Ending the process closes the client's non-durable opens, although in plain Samba they would survive a
//! brief loss of the address. The sidecar therefore waits until the address has been missing for
//! [`ABSENT_MAX`]. It skips this wait if a client on another node is already waiting for one of this node's
//! shares.
//!
//! Clients that use only unprotected shares stay connected. A client that still has a second working channel
//! also stays connected, because it may only have lost one of two network interfaces. However, such a client
//! is disconnected as soon as another node wants a share. If another node has acquired the address, that node
//! resets all channels (`steering::idle_clients`).

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::{IpAddr, UdpSocket};
use std::sync::Arc;
use std::time::{Duration, Instant};

use rustix::process::Signal;
use steering::idle_clients::own_addresses;
use support::tcp_table::{TcpTable, sockets_of};
use support::{os, tasks};
use tokio::time::timeout;
use tracing::{debug, info};

use super::drain::all_exit;
use super::registrar::Registrar;

/// How long an address may be absent before its clients are disconnected, if no other node wants a share.
/// This tolerates a restart of the network service.
const ABSENT_MAX: Duration = Duration::from_secs(5);

/// How often the addresses are read.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// The shorter poll interval that applies while another node wants one of this node's shares. The address may
/// be about to leave this machine, and a client is already waiting.
const WANTED_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Polls the machine's addresses, and disconnects the clients of any address that has gone. Never returns.
pub(crate) async fn run(registrar: Arc<Registrar>) {
    let node = registrar.context.replica.id();
    let mut wanted_from = registrar.context.history.wanted_from.subscribe();
    let mut addresses = Addresses::default();
    let mut is_wanted = false;
    loop {
        let pause = if is_wanted { WANTED_POLL_INTERVAL } else { POLL_INTERVAL };
        // Wake up early when another node first asks for one of our shares. After that we already poll at the
        // short interval, so further requests need not wake us.
        let newly_wanted =
            async { if is_wanted { std::future::pending().await } else { wanted_from.changed().await } };
        let _ = timeout(pause, newly_wanted).await;
        let held_for = registrar.context.replica.timeouts().now().declaration_within();
        is_wanted = wanted_from.borrow_and_update().get(&node).is_some_and(|at| at.elapsed() < held_for);
        let Some(incarnation) = registrar.running() else { continue };
        // A node without a lease removes its public addresses, and adds them again when it gets the lease
        // back.
        if !registrar.context.lease.runs() {
            addresses.absent.values_mut().for_each(|since| *since = Instant::now());
            continue;
        }
        let gate = Arc::clone(&incarnation.gate);
        let stranded;
        (stranded, addresses) =
            os::run_blocking(move || (addresses.stranded(is_wanted, || gate.clients()), addresses)).await;
        let stranded =
            stranded.inspect_err(|error| debug!(%error, "cannot read the addresses and connections"));
        for (address, clients) in stranded.unwrap_or_default() {
            info!(%address, clients = clients.len(), "address has left this machine; disconnecting its clients");
            incarnation.processes.send(Signal::TERM, |process| clients.contains(&process));
            let incarnation = Arc::clone(&incarnation);
            let rules = registrar.smbd.topology.drain_rules();
            tasks::spawn("departed-clients", async move { all_exit(&incarnation, clients, rules).await });
        }
    }
}

/// Tracks which addresses this machine has, and which it has lost.
#[derive(Debug, Default)]
struct Addresses {
    present: BTreeSet<IpAddr>,
    /// The time of the last search through the TCP connections. The search finds addresses whose removal was
    /// missed by polling.
    searched_at: Option<Instant>,
    /// The addresses that this machine has lost, but that may still have clients. Each maps to the time at
    /// which it was lost.
    absent: BTreeMap<IpAddr, Instant>,
    /// The lost addresses whose clients were left connected because they still have another channel.
    spared: BTreeSet<IpAddr>,
}

impl Addresses {
    /// Selects the processes among `clients` that must be ended now. The result maps each lost address to the
    /// processes that were using it. `is_wanted` says whether a client on another node is waiting for one of
    /// this node's shares. This call blocks.
    fn stranded(
        &mut self,
        is_wanted: bool,
        clients: impl FnOnce() -> BTreeSet<u32>,
    ) -> io::Result<BTreeMap<IpAddr, Vec<u32>>> {
        let connections = || TcpTable::of(std::process::id());
        if self.searched_at.is_none_or(|searched_at| is_wanted && searched_at.elapsed() >= POLL_INTERVAL) {
            // Polling misses an address that was removed while no sidecar was running, or that came and went
            // between two polls. Find such addresses by looking for TCP connections whose local address can
            // no longer be bound. Adding them to `present` makes `due` below treat them as just removed.
            self.searched_at = Some(Instant::now());
            let used: BTreeSet<_> =
                connections()?.accepted_by(|_| true).map(|connection| connection.local.ip()).collect();
            let is_gone = |address: &IpAddr| {
                UdpSocket::bind((*address, 0))
                    .is_err_and(|error| error.kind() == io::ErrorKind::AddrNotAvailable)
            };
            self.present.extend(used.into_iter().filter(is_gone));
        }
        let due = self.due(own_addresses()?, Instant::now(), is_wanted);
        let mut stranded: BTreeMap<_, Vec<_>> = BTreeMap::new();
        if due.is_empty() {
            return Ok(stranded);
        }
        let table = connections()?;
        let address_of: BTreeMap<_, _> =
            table.accepted_by(|_| true).map(|connection| (connection.inode, connection.local.ip())).collect();
        let gone: BTreeSet<_> = due.union(&self.spared).copied().collect();
        let has_lost_any = address_of.values().any(|address| gone.contains(address));
        self.spared.clear();
        for process in clients().into_iter().filter(|_| has_lost_any) {
            // Ignore errors, because the process may just have exited.
            let sockets = sockets_of(process).unwrap_or_default();
            let used = sockets.iter().filter_map(|inode| address_of.get(inode).copied());
            let (lost, working): (Vec<IpAddr>, Vec<IpAddr>) =
                used.partition(|address| gone.contains(address));
            match lost.first().copied() {
                Some(address) if is_wanted || working.is_empty() => {
                    stranded.entry(address).or_default().push(process)
                }
                _ => self.spared.extend(lost),
            }
        }
        self.absent.retain(|address, _| !due.contains(address));
        Ok(stranded)
    }

    /// Records the addresses that are present now. Returns the missing addresses whose clients may have to be
    /// disconnected.
    fn due(&mut self, present: BTreeSet<IpAddr>, now: Instant, is_wanted: bool) -> BTreeSet<IpAddr> {
        let left = self.present.iter().filter(|address| !present.contains(address));
        self.absent.extend(left.map(|address| (*address, now)));
        self.absent.retain(|address, _| !present.contains(address));
        self.spared.retain(|address| !present.contains(address));
        self.present = present;
        let due = self.absent.iter().filter(|(_, since)| is_wanted || now - **since >= ABSENT_MAX);
        due.map(|(address, _)| address).chain(self.spared.iter().filter(|_| is_wanted)).copied().collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_address_is_due_if_it_stays_away_or_a_share_is_wanted() {
        let mut addresses = Addresses::default();
        let start = Instant::now();
        let [fixed, floating]: [IpAddr; 2] = ["192.0.2.1", "2001:db8::10"].map(|text| text.parse().unwrap());
        for (second, is_present, is_wanted, is_due) in [
            (0, false, true, false),
            (1, true, true, false),
            (2, false, false, false),
            (6, false, false, false),
            // The address has come back, so its next absence is timed from zero.
            (7, true, false, false),
            (8, false, false, false),
            (12, false, false, false),
            (13, false, false, true),
            (14, true, false, false),
            (15, false, true, true),
        ] {
            let present = [fixed].into_iter().chain(is_present.then_some(floating)).collect();
            let due = addresses.due(present, start + Duration::from_secs(second), is_wanted);
            assert_eq!(due, is_due.then_some(floating).into_iter().collect(), "second {second}");
        }
    }
}
