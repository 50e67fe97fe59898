//! Public addresses, which Holdfast moves between the machines.

use std::{net::IpAddr, sync::Arc};

use cluster::config::Profile;
use harness::{machines::Machine, preload::Preload};
use statedb::ClusterVersion;

use crate::moved_addresses::{
    FaithfulClient, LOG_CLIENTS, at_all_addresses, connect, started_by, until_known,
};
use crate::prelude::*;

#[test(Samba, Networks)]
fn a_public_address_and_the_handle_behind_it_stay_available() {
    on_machines(3, move_a_public_address);
}

/// Waits until the status of node `asked` shows the public `address` on a node that `wanted` accepts. Returns
/// the node that has the address.
pub(crate) async fn node_with_address(
    cluster: &mut Cluster,
    asked: usize,
    address: IpAddr,
    wanted: impl Fn(usize) -> bool,
) -> usize {
    let has_it = |status: &StatusResponse| {
        let node = status.nodes.iter().position(|node| node.public_addresses.contains(&address.to_string()));
        node.filter(|node| wanted(*node))
    };
    let status = cluster.wait_until("an address at a node", asked, |status| has_it(status).is_some()).await;
    has_it(&status.unwrap()).unwrap()
}

async fn move_a_public_address(machines: &[Arc<Machine>]) {
    let address = Machine::free_address();
    let preferred = 0;
    let second = 1;
    let options = separate().on(machines);
    let public_addresses = format!("{{ address = \"{address}\", preferred_node = {} }}", node_id(preferred));
    let options =
        ClusterOptions { smbd: at_all_addresses(), public_addresses, log: LOG_CLIENTS.to_owned(), ..options };
    let mut cluster = Cluster::start(options).await.unwrap();
    cluster.wait_for_version(ClusterVersion::NEWEST).await.unwrap();
    node_with_address(&mut cluster, second, address, |node| node == preferred).await;
    wait::until!(machines[preferred].has_address(address), "the preferred node has the address");
    let client = Client::new(cluster.credentials());
    let mut client =
        FaithfulClient::new(client, address, SHARE, CreateRequest::durable_v2_with_lease("document")).await;
    until_known(&cluster, &client.session).await;

    // Drain the node, as before maintenance.
    cluster.drain(preferred).await.unwrap();
    client.follow(&cluster).await;
    let other = node_with_address(&mut cluster, second, address, |node| node != preferred).await;
    assert!(machines[other].has_address(address) && !machines[preferred].has_address(address));

    // Move the client back, as after maintenance.
    until_known(&cluster, &client.session).await;
    cluster.undrain(preferred).await.unwrap();
    // A node that has not passed its checks again leaves the address to one that has.
    for node in 0..machines.len() {
        cluster.wait_until("a fit node", node, |status| status.nodes[preferred].can_take_over).await.unwrap();
    }
    cluster.drain(other).await.unwrap();
    client.follow(&cluster).await;
    assert_eq!(node_with_address(&mut cluster, second, address, |_| true).await, preferred);
    assert!(machines[preferred].has_address(address) && !machines[other].has_address(address));

    // Unplug the node. Its sidecar and its smbd keep running, and must stop serving by themselves.
    until_known(&cluster, &client.session).await;
    cluster.undrain(other).await.unwrap();
    machines[preferred].unplug();
    client.follow(&cluster).await;
    wait::until!(cluster.smbd_mut(preferred).has_ended(), "the smbd that was cut off has ended");
    wait::until!(!machines[preferred].has_address(address), "its machine has no address");

    // The address must not move back when its preferred node returns.
    machines[preferred].plug_in();
    // As under a service manager, `smbd` starts again until its sidecar has found the others.
    wait::until!(
        {
            cluster.restart_self_fenced().await;
            cluster.status(second).await.is_ok_and(|status| status.nodes.iter().all(|node| node.up))
        },
        "all nodes up"
    );
    let last = node_with_address(&mut cluster, second, address, |_| true).await;
    assert!(last != preferred && machines[last].has_address(address));

    // Kill the node's processes. Its sidecar can then no longer remove the public address, so the node's
    // kernel has to remove it.
    until_known(&cluster, &client.session).await;
    machines[last].unplug();
    cluster.kill(last).unwrap();
    client.follow(&cluster).await;
    wait::until!(!machines[last].has_address(address), "the kernel has removed the address");
}

/// The second share, and its directory.
const PLANS: &str = "plans";

/// How long a test watches a public address to be sure that it stays on its machine. If a restarted sidecar
/// dropped and re-added the address, it would do so within this time.
const RESTART_TIMEOUT: Duration = Duration::from_secs(5);

/// Two nodes serve a share each, at an IPv4 address and at an IPv6 address.
#[test(Samba, Networks)]
fn addresses_of_different_shares_stay_at_different_nodes_until_one_of_them_dies() {
    on_machines(3, use_two_file_servers);
}

async fn use_two_file_servers(machines: &[Arc<Machine>]) {
    let ipv4 = Machine::free_address();
    let ipv6 = Machine::free_ipv6_address();
    let one = 0;
    let other = 1;
    let third = 2;
    let options = separate().with_time_for_sidecars().on(machines);
    let public_addresses = format!(
        "{{ address = \"{ipv4}\", preferred_node = {} }},
         {{ address = \"{ipv6}\", shares = [\"{PLANS}\"], preferred_node = {} }}",
        node_id(one),
        node_id(other)
    );
    let smbd = SmbdOptions { shares_apart: vec![PLANS.to_owned()], ..at_all_addresses() };
    let options = ClusterOptions { smbd, public_addresses, ..options };
    let mut cluster = Cluster::start(options).await.unwrap();
    for (node, address) in [(one, ipv4), (other, ipv6)] {
        node_with_address(&mut cluster, third, address, |has_it| has_it == node).await;
        wait::until!(machines[node].has_address(address), "the machine has the address");
    }
    let client = || Client::new(cluster.credentials());
    let request = || CreateRequest::durable_v2_with_lease("document");
    let at_one = FaithfulClient::new(client(), ipv4, SHARE, request()).await;
    let at_other = FaithfulClient::new(client(), ipv6, PLANS, request()).await;

    // An address stays when its sidecar is restarted.
    cluster.install(one, Release::Current).await.unwrap();
    let restarted = Instant::now();
    while restarted.elapsed() < RESTART_TIMEOUT {
        assert!(machines[one].has_address(ipv4), "it was away after {:?}", restarted.elapsed());
        wait::let_pass("the interval of the looks", Duration::from_millis(100)).await;
    }
    at_one.session.echo().await.unwrap();

    // Kill a node's processes, but let its machine keep answering at the address.
    cluster.kill(other).unwrap();
    machines[other].keep_address(ipv6);
    let next = node_with_address(&mut cluster, third, ipv6, |has_it| has_it != other).await;
    wait::until!(machines[next].has_address(ipv6), "the next machine has the address");
    assert!(machines[other].has_address(ipv6), "only one machine answers");
    let FaithfulClient { client, open, .. } = at_other;
    // Retry, because the dead node's machine may still answer for the address and refuse the connection.
    let (_session, share) = wait::until!(connect(&client, ipv6, PLANS).await, "the machine that serves");
    reclaim(&share, &open).await.unwrap();
    at_one.session.echo().await.unwrap();
}

/// A library that fails each request to add or renew an address while the file `$NO_BUFFERS` exists.
const FAILING_KERNEL: &str = r#"
    #include <errno.h>
    #include <linux/rtnetlink.h>
    #include <stdlib.h>
    #include <sys/socket.h>
    #include <unistd.h>
    ssize_t send(int fd, const void *bytes, size_t len, int flags) {
        int domain = 0;
        socklen_t size = sizeof domain;
        getsockopt(fd, SOL_SOCKET, SO_DOMAIN, &domain, &size);
        if (domain == AF_NETLINK && ((const struct nlmsghdr *)bytes)->nlmsg_type == RTM_NEWADDR
            && access(getenv("NO_BUFFERS"), F_OK) == 0) {
            errno = ENOBUFS;
            return -1;
        }
        return sendto(fd, bytes, len, flags, NULL, 0);
    }"#;

/// A command prefix for `holdfast` that preloads [`FAILING_KERNEL`]. The prefix expects the path of the
/// configuration file as the third argument of `holdfast`.
fn with_failing_kernel(library: &Preload) -> String {
    let (name, value) = library.variable();
    format!("env {name}={value} NO_BUFFERS=\"$(dirname -- \"$3\")/no-buffers\"")
}

/// Makes a node fail to add addresses, until the returned file is removed.
fn break_kernel(cluster: &Cluster, node: usize) -> PathBuf {
    let file = cluster.config_file(node).with_file_name("no-buffers");
    fs::write(&file, "").unwrap();
    file
}

/// Whether the status warns that `node` cannot add its address, and quotes the kernel's error.
fn warns(status: &StatusResponse, node: usize) -> bool {
    let of_node = format!("node {}:", node_id(node));
    status.warnings.iter().any(|warning| warning.starts_with(&of_node) && warning.contains("No buffer space"))
}

/// While the fence is awaited, no `smbd` answers, so neither survivor can take over at that time.
#[test(Samba, Networks, Long)]
fn after_a_fence_the_address_avoids_the_node_that_could_not_take_over_before() {
    in_network(async {
        let machines = Vec::from_iter((0..3).map(|_| Arc::new(Machine::separate())));
        let options =
            ClusterOptions { fence_agent: true, ..all_active().on(&machines).with_public_address() };
        let mut cluster = Cluster::start(options.with_profile(Profile::Default)).await.unwrap();
        let address = Machine::free_address();
        let serving = node_with_address(&mut cluster, 0, address, |_| true).await;
        // Other things being equal, the node with the lower id takes the address.
        let [broken, sound] = [[1, 2], [0, 2], [0, 1]][serving];
        cluster.smbd(broken).configure(&format!("[{SHARE}]\nvalid users = nobody\n")).unwrap();
        let client = Client::new(cluster.credentials());
        let (_session, share) = wait::until!(connect(&client, address, SHARE).await, "the address");
        let open = open_durable(&share, "document").await;
        let is_known = |it: &StatusResponse| !it.nodes[broken].can_take_over && it.nodes[sound].can_take_over;
        cluster.wait_until("the difference", broken, is_known).await.unwrap();

        machines[serving].unplug();
        cluster.kill(serving).unwrap();

        assert_eq!(node_with_address(&mut cluster, sound, address, |node| node != serving).await, sound);
        let (_session, share) = wait::until!(connect(&client, address, SHARE).await, "the address");
        reclaim(&share, &open).await.unwrap();
    });
}

/// This test uses an SMB server that is attached over gRPC, so it needs no `smbd`.
#[test(Networks)]
fn an_address_that_a_machine_cannot_add_goes_to_another_one_and_one_that_was_used_stays() {
    on_machines(3, async |machines| {
        let address = Machine::free_address();
        let preferred = 0;
        let third = 2;
        let dir = tempfile::tempdir().unwrap();
        let options = without_samba().on(machines);
        let public_addresses =
            format!("{{ address = \"{address}\", preferred_node = {} }}", node_id(preferred));
        let library = Preload::compile(FAILING_KERNEL).unwrap();
        let release = started_by(&with_failing_kernel(&library), dir.path());
        let options = ClusterOptions { public_addresses, release, ..options };
        let mut cluster = Cluster::start(options).await.unwrap();
        let broken = break_kernel(&cluster, preferred);
        let _servers = cluster.attach_servers().await.unwrap();
        cluster.wait_until("a warning", preferred, |status| warns(status, preferred)).await.unwrap();
        let next = node_with_address(&mut cluster, third, address, |node| node != preferred).await;
        wait::until!(machines[next].has_address(address), "another machine has the address");
        fs::remove_file(broken).unwrap();

        let broken = break_kernel(&cluster, next);
        cluster.wait_until("a warning", next, |status| warns(status, next)).await.unwrap();
        wait::until!(!machines[next].has_address(address), "the kernel has removed the address");
        node_with_address(&mut cluster, third, address, |node| node == next).await;
        fs::remove_file(broken).unwrap();
        wait::until!(machines[next].has_address(address), "the machine has the address again");
        cluster.wait_until("no warning", next, |status| !warns(status, next)).await.unwrap();
    });
}

#[test(Samba, Networks, Long)]
fn addresses_spread_over_active_nodes_leave_in_a_drain_and_are_moved_back() {
    on_machines(3, async |machines| {
        let addresses = ["192.0.2.101", "192.0.2.102", "192.0.2.103"];
        let public_addresses = addresses.map(|address| format!("{{ address = \"{address}\" }}")).join(", ");
        let options = all_active().on(machines);
        let log = LOG_CLIENTS.to_owned();
        let options = ClusterOptions { smbd: at_all_addresses(), public_addresses, log, ..options };
        let mut cluster = Cluster::start(options).await.unwrap();
        let is_spread =
            |status: &StatusResponse| status.nodes.iter().all(|member| member.public_addresses.len() == 1);
        let mut clients = Vec::new();
        let status = cluster.wait_until("an address at each node", 0, is_spread).await.unwrap();
        for (node, machine) in status.nodes.iter().zip(machines) {
            let address = node.public_addresses[0].parse().unwrap();
            wait::until!(
                machines
                    .iter()
                    .all(|candidate| candidate.has_address(address) == Arc::ptr_eq(candidate, machine)),
                "only its machine has it"
            );
            let request = CreateRequest::durable_v2_with_lease(address.to_string());
            clients
                .push(FaithfulClient::new(Client::new(cluster.credentials()), address, SHARE, request).await);
        }
        until_known(&cluster, &clients[2].session).await;

        cluster.drain(2).await.unwrap();

        clients[2].follow(&cluster).await;
        cluster.undrain(2).await.unwrap();
        cluster.start_node(2).await.unwrap();
        for client in &clients {
            until_known(&cluster, &client.session).await;
        }
        cluster.wait_until("the node back", 0, |status| status.nodes[2].can_take_over).await.unwrap();
        let moved = cluster.run(0, &["addresses", "rebalance"]).await.unwrap();
        assert_eq!(moved.lines().count(), 1, "{moved}");
        let client = clients.iter_mut().find(|client| moved.contains(&client.address.to_string())).unwrap();
        client.follow(&cluster).await;
        assert!(is_spread(&cluster.status(0).await.unwrap()) && machines[2].has_address(client.address));

        // If a client does not reconnect after its address has moved, the old node must end the client's
        // `smbd` process.
        until_known(&cluster, &client.session).await;
        cluster.drain(2).await.unwrap();
        client.follow(&cluster).await;
        cluster.undrain(2).await.unwrap();
        cluster.start_node(2).await.unwrap();
        until_known(&cluster, &client.session).await;
        cluster.wait_until("the node back", 0, |status| status.nodes[2].can_take_over).await.unwrap();
        wait_for_metric(&cluster, 0, CONNECTED_OPENS, 3.0).await;
        cluster.run(0, &["addresses", "rebalance"]).await.unwrap();
        wait_for_metric(&cluster, 0, CONNECTED_OPENS, 2.0).await;
    });
}
