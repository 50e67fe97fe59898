//! The simulated clients. Each client uses one file, and holds at most one handle.

use statedb::ShareName;

use super::smbd::{self, NOT_FOUND, READER, share_of};
use super::world::{NODES, Task, World, below, pause, world};

/// The requests from which a client with a handle chooses at random. With `rival`, another client briefly
/// opens the same file. With `reclaim-again`, the client reclaims its handle on a second connection while the
/// first is still open.
const REQUESTS: [&str; 10] =
    ["write", "write", "write", "lock", "lock", "flush", "close", "disconnect", "rival", "reclaim-again"];

pub(super) fn spawn(work: impl Future<Output = ()> + 'static) {
    let task = async {
        work.await;
        world(|world| world.busy_clients -= 1);
    };
    world(|world| {
        world.busy_clients += 1;
        world.new_tasks.push(Task { process: None, future: Box::pin(task) });
    });
}

/// Chooses a node for a client. This is usually the node that serves its share, and sometimes a random node.
pub(super) fn node_for(client: u64) -> u64 {
    let serving = world(|world| Some(world.state.serving_node(&ShareName::new(share_of(client)))?.node.0));
    serving.filter(|_| below(8) != 0).unwrap_or_else(|| 1 + below(*NODES.end()))
}

/// Makes random requests for as long as faults are being injected. Afterwards the client closes its file. A
/// final `rival` request opens the file as another client would, which purges any open that was left behind.
pub(super) async fn work(client: u64) {
    loop {
        let has_faults = world(|world| world.has_faults);
        let has_handle = world(|world| world.file(client).handle.is_some());
        let is_connected = world(|world| is_connected(world, client));
        let name = match (has_handle, is_connected) {
            (false, _) if has_faults => "open",
            (false, false) => "rival",
            (false, true) => "disconnect",
            (true, false) if below(10) == 0 => "rival",
            (true, false) => "reclaim",
            (true, true) if has_faults && client == READER => "disconnect",
            (true, true) if has_faults => REQUESTS[below(REQUESTS.len() as u64) as usize],
            (true, true) => "close",
        };
        let connects = !is_connected || ["rival", "reclaim-again"].contains(&name);
        if request(client, name, connects.then(|| node_for(client))).await && name == "rival" && !has_handle {
            return;
        }
        pause().await;
    }
}

/// Writes to the file of the [`READER`] now and then, until the faults end.
pub(super) async fn write_beside_reader() {
    while world(|world| world.has_faults) {
        if below(20) == 0 {
            request(READER, "rival-write", Some(node_for(READER))).await;
        }
        pause().await;
    }
}

fn is_connected(world: &mut World, client: u64) -> bool {
    let connection = world.file(client).connection;
    world.processes.get(&connection).is_some_and(|process| process.has_client)
}

fn hang_up(world: &mut World, connection: u32) {
    world.processes.entry(connection).and_modify(|process| process.has_client = false);
}

/// Sends a request, and returns whether it succeeded. If `node` is given, the request goes over a new
/// connection to that node.
pub(super) async fn request(client: u64, name: &str, node: Option<u64>) -> bool {
    let old = world(|world| world.file(client).connection);
    let pid = node.map_or(old, |node| smbd::accept(node, client).unwrap_or_default());
    world(|world| {
        world.file(client).handle.take_if(|_| name == "close");
        world.processes.entry(pid).and_modify(|process| process.request = Some(name.to_owned()));
        if name == "disconnect" {
            hang_up(world, pid);
        }
    });
    let response = loop {
        let polled = world(|world| {
            let process = world.processes.get_mut(&pid)?;
            Some((process.response.take(), process.has_client))
        });
        match polled {
            Some((Some(response), _)) => break response,
            Some((None, true)) => futures::pending!(),
            _ => break Err("no connection"),
        }
    };
    world(|world| {
        world.note(format!("client {client} {name}: {}", response.err().unwrap_or("ok")));
        let node = world.file(client).node;
        if name == "reclaim" && response == Err(NOT_FOUND) {
            let is_unfenced = world.machine(node).has_broken_fence;
            let file = world.file(client);
            let is_broken = file.lease_break.is_some_and(|sent| Some(sent.open) == file.handle);
            assert!(file.may_be_lost || is_broken || is_unfenced, "a handle is lost: {file:?}");
            file.handle = None;
        }
        if pid != old {
            let is_kept = response.is_ok() && !name.starts_with("rival");
            if is_kept {
                world.file(client).connection = pid;
            }
            hang_up(world, if is_kept { old } else { pid });
        }
    });
    response.is_ok()
}
