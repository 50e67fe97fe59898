//! Checks that no client is left waiting on a dead connection, and that a dead connection does not keep a
//! share from moving.

use std::{
    net::{IpAddr, SocketAddr},
    sync::Arc,
};

use harness::{machines::Machine, samba::SMB_PORT};

use crate::moved_addresses::{LOG_CLIENTS, at_all_addresses, connect, share_at, started_by, until_known};
use crate::prelude::*;

/// The time limit for a client to notice that its connection has ended. It is shorter than the 15 s for which
/// Holdfast may delay a tree connect.
const NOTICE_TIMEOUT: Duration = Duration::from_secs(12);

fn options(machines: &[Arc<Machine>]) -> ClusterOptions {
    let options = separate().on(machines);
    ClusterOptions { smbd: at_all_addresses(), log: LOG_CLIENTS.to_owned(), ..options }
}

/// Connects a client to a floating address of node 0, and opens a durable handle there. Then opens a second
/// channel to the node's fixed address. Samba serves both connections from one process, because they have the
/// same ClientGuid.
async fn with_two_channels(cluster: &Cluster, address: IpAddr) -> (Client, [Session; 2], Opened) {
    let client = Client::new(cluster.credentials());
    let (first, share) = connect(&client, address, SHARE).await.unwrap();
    let open = share.create(CreateRequest::durable_v2_with_lease(format!("{}", address.is_ipv4()))).await;
    let second = client.connect(cluster.smb_address(0)).await.unwrap();
    (client, [first, second], open.unwrap())
}

async fn assert_ended(channels: &[Session], cluster: &Cluster) {
    for channel in channels {
        let ended = timeout(NOTICE_TIMEOUT, channel.ended()).await;
        assert!(ended.is_ok(), "{} is silent:\n{}", channel.server(), cluster.sidecar_log(0));
    }
}

/// An address leaves a running node, as in keepalived's failback. The behaviour must match plain Samba: a new
/// client is admitted at once, and a brief absence of the address disconnects nobody.
#[test(Samba, Networks, Long)]
fn a_share_follows_an_address_that_leaves_a_living_node() {
    on_machines(3, async |machines| {
        for options in options(machines).plain_and_protected() {
            let cluster = Cluster::start(options).await.unwrap();
            for address in [Machine::free_address(), Machine::free_ipv6_address()] {
                move_away_from_an_idle_client(&cluster, machines, address).await;
            }
        }
    });
}

async fn move_away_from_an_idle_client(cluster: &Cluster, machines: &[Arc<Machine>], address: IpAddr) {
    machines[0].add_address(address);
    let (client, channels, open) = with_two_channels(cluster, address).await;
    // Removing the address briefly must not disconnect the client. Test this only in the first round (IPv4).
    // Later in that round, a client of another node asks for a share, after which Holdfast no longer
    // tolerates a missing address.
    if address.is_ipv4() {
        machines[0].remove_address(address);
        wait::let_pass("one poll of the addresses", Duration::from_millis(1200)).await;
        machines[0].add_address(address);
    }
    open.write(0, b"still connected").await.unwrap();

    machines[0].remove_address(address);
    machines[1].add_address(address);
    let (newcomer, _) = connect(&Client::new(cluster.credentials()), address, SHARE).await.unwrap();
    if cluster.has_holdfast() {
        assert_ended(&channels, cluster).await;
    }
    let (session, share) = connect(&client, address, SHARE).await.unwrap();
    match reclaim(&share, &open).await {
        Ok(open) if cluster.has_holdfast() => open.close().await.unwrap(),
        other => assert!(other.is_err() && !cluster.has_holdfast(), "{other:?}"),
    }
    newcomer.drop_connection().await;
    session.drop_connection().await;
    machines[1].remove_address(address);
}

/// A node loses an address, and no other machine takes the address over. The node must itself reset a client
/// whose only channel used that address. A client that has a second channel to another address keeps working,
/// as in plain Samba, until the share has to move to another node.
#[test(Samba, Networks)]
fn a_client_ends_with_its_last_address_or_when_its_share_is_wanted() {
    on_machines(3, async |machines| {
        let cluster = Cluster::start(options(machines)).await.unwrap();
        let address = Machine::free_address();
        machines[0].add_address(address);
        let (single, _) = connect(&Client::new(cluster.credentials()), address, SHARE).await.unwrap();
        let (client, channels, open) = with_two_channels(&cluster, address).await;
        // The sidecar polls the machine's addresses. Wait until it has seen this address before removing it.
        until_known(&cluster, &channels[0]).await;
        machines[0].remove_address(address);
        assert_ended(&[single], &cluster).await;
        channels[1].echo().await.unwrap();

        let (_session, share) = cluster.connect(&client, 1).await.unwrap();
        assert_ended(&channels, &cluster).await;
        reclaim(&share, &open).await.unwrap();
    });
}

/// Nothing would reset a channel to the fixed address of a dead machine. Plain Samba offers that address.
#[test(EverySamba, Networks)]
fn a_multichannel_client_is_offered_only_the_address_that_moves_with_it() {
    on_machines(3, async |machines| {
        let addresses = [Machine::free_address(), Machine::free_ipv6_address()];
        addresses.into_iter().for_each(|address| machines[0].add_address(address));
        let mut options = options(machines);
        // Samba lists only the first of the two.
        let listed = format!("{} {}/24", machines[0].address(), addresses[0]);
        options.smbd.global_options.push(("interfaces".to_owned(), listed));
        for options in options.plain_and_protected() {
            let cluster = Cluster::start(options).await.unwrap();
            for address in addresses {
                let client = Client::new(cluster.credentials());
                let (_session, share) = connect(&client, address, SHARE).await.unwrap();
                let offered = share.network_interfaces().await.unwrap();
                if !cluster.has_holdfast() {
                    assert!(offered.contains(&cluster.smb_address(0).ip()), "{offered:?}");
                    continue;
                }
                assert_eq!(offered, [address]);
                // One process serves both connections, and cannot tell which of the two addresses is asked
                // for.
                let _second = client.connect(cluster.smb_address(0)).await.unwrap();
                assert_eq!(share.network_interfaces().await.unwrap(), [] as [IpAddr; 0]);
            }
        }
    });
}

/// A tree connect is waiting for a paused sidecar when the address moves to another machine. The client must
/// be disconnected when `smbd` self-fences. A tickle ACK cannot do this, because no node knows of the
/// client's connection, and no node can send such a packet in this test.
#[test(Samba, Networks)]
fn a_held_tree_connect_ends_although_its_address_has_left() {
    on_machines(3, async |machines| {
        let dir = tempfile::tempdir().unwrap();
        let release = started_by("setpriv --bounding-set=-net_raw", dir.path());
        let cluster = Cluster::start(ClusterOptions { release, ..options(machines) }).await.unwrap();
        let address = Machine::free_address();
        machines[0].add_address(address);
        let client = Client { request_timeout: wait::LIMIT, ..Client::new(cluster.credentials()) };
        let session = client.connect(SocketAddr::new(address, SMB_PORT)).await.unwrap();
        cluster.pause_sidecar(0);
        let share = share_at(address, SHARE);
        let held = tokio::spawn(async move { session.tree_connect(&share).await });
        wait::let_pass("the way of the request to smbd", Duration::from_millis(200)).await;
        // Moving the address blocks this thread, so start the timeout only afterwards.
        machines[0].remove_address(address);
        machines[1].add_address(address);
        let held = timeout(NOTICE_TIMEOUT, held).await;
        cluster.resume_sidecar(0);
        assert!(matches!(held, Ok(Ok(Err(SmbError::Disconnected { .. })))), "{held:?}");
    });
}
