//! Finds out to which addresses the clients are connected. Reading the kernel's table of sockets takes
//! milliseconds, so no client waits for it.

use std::collections::{BTreeMap, HashMap};
use std::io::ErrorKind;
use std::sync::Arc;
use std::time::{Duration, Instant};

use health::Check;
use support::os;
use support::tcp_table::{TcpTable, sockets_of};
use tokio::time::{sleep, timeout};

use super::moving_addresses::Search;
use super::registrar::Registrar;
use crate::context::server_addresses::Examined;

/// How often the task looks for clients that have left, and for those that an earlier sidecar has admitted.
const INTERVAL: Duration = Check::ClientAddresses.interval();

/// After an examination, the task pauses for this many times as long. In a failover, thousands of clients
/// arrive at once, and need the processor.
const PAUSE_FACTOR: u32 = 20;

/// The ids of the tree connects of each process.
type TreeIds = BTreeMap<u32, Vec<u32>>;

/// Keeps [`Context::server_addresses`](crate::context::Context::server_addresses) current. Never returns.
pub(crate) async fn run(registrar: Arc<Registrar>) {
    let known = &registrar.context.server_addresses;
    let mut search = known.own.clone().map(Search::new);
    loop {
        registrar.context.observations.renew(Check::ClientAddresses);
        let _ = timeout(INTERVAL, known.entries.notified()).await;
        let began_at = Instant::now();
        let running = registrar.running();
        if let Some(search) = search.as_mut().filter(|_| known.listed().is_empty()) {
            let used =
                known.of_processes.lock().values().flat_map(|it| &it.addresses).flatten().copied().collect();
            if let Some(found) = search.look(&used).await {
                *known.of_machine.lock() = found;
            }
        }
        let mut changed = match running {
            Some(running) if known.matter() => running.gate.tree_connects().ids(),
            _ => TreeIds::new(),
        };
        {
            let mut of_processes = known.of_processes.lock();
            of_processes.retain(|process, _| changed.contains_key(process));
            changed.retain(|process, ids| of_processes.get(process).is_none_or(|it| it.tree_ids != *ids));
        }
        if !changed.is_empty() {
            let examined = os::run_blocking(move || examine(changed)).await;
            known.of_processes.lock().extend(examined);
        }
        sleep((began_at.elapsed() * PAUSE_FACTOR).min(INTERVAL)).await;
    }
}

/// Reads the connections of these processes, and leaves out those that have exited. This call blocks.
fn examine(processes: TreeIds) -> Vec<(u32, Examined)> {
    let table = processes.keys().find_map(|process| TcpTable::of(*process).ok());
    let accepted = table.map(|table| {
        HashMap::<_, _>::from_iter(
            table.accepted_by(|_| true).map(|socket| (socket.inode, socket.local.ip())),
        )
    });
    let examine = |(process, tree_ids)| {
        let addresses = match (sockets_of(process), &accepted) {
            (Err(error), _) if error.kind() == ErrorKind::NotFound => return None,
            (Ok(own), Some(accepted)) => {
                Some(own.iter().filter_map(|it| accepted.get(it)).copied().collect())
            }
            _ => None,
        };
        Some((process, Examined { tree_ids, addresses }))
    };
    processes.into_iter().filter_map(examine).collect()
}
