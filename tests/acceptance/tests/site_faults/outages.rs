//! Without a lease, `smbd` waits. It goes on if nobody has taken over, and never otherwise.

use std::{cell::Cell, net::SocketAddr, pin::pin};

use futures::future::join_all;
use harness::machines::Machine;
use proto::pb::ops::v1::Condition;

use crate::data_safety::scene::{NEW, OLD};
use crate::prelude::*;
use crate::real_storage::Logged;

/// Longer than a service lease, and than the time after which a node is declared down.
const OUTAGE: Duration = Duration::from_secs(6);

/// How much later than the others the port of the serving node forwards again.
const LATE_BY: Duration = Duration::from_secs(5);

/// Clients write through durable and other handles while the switch is away.
fn the_switch_reboots(options: ClusterOptions, durability: &str, outage: Duration) {
    on_machines(3, async |machines| {
        let fence_agent = options.protected && options.storage.is_none();
        let options = ClusterOptions { fence_agent, ..options.on(machines) };
        let options = options.with_share_option("holdfast:durability", durability);
        let (options, address) = match options.protected {
            true => (options.with_public_address(), Machine::free_address()),
            false => (options.single(), machines[0].address()),
        };
        let Logged(cluster) = &mut Logged(Cluster::start(options).await.unwrap());
        let serving = wait::until!(machines.iter().position(|it| it.has_address(address)), "the address");
        let mut opens = Vec::new();
        for request in [CreateRequest::durable_v2_with_lease("durable"), alone("plain")] {
            let client =
                Client { request_timeout: 4 * (outage + LATE_BY), ..Client::new(cluster.credentials()) };
            let session = client.connect(SocketAddr::new(address, cluster.smb_address(serving).port())).await;
            let share = session.unwrap().tree_connect(&format!(r"\\{address}\{SHARE}")).await.unwrap();
            opens.push(share.create(request).await.unwrap());
        }
        let is_over = Cell::new(false);
        let writers = join_all(opens.iter().map(async |open| {
            while !is_over.get() {
                open.write(0, OLD).await?;
            }
            open.write(0, NEW).await.and(open.flush().await)
        }));
        let switch = async {
            wait::let_pass("some writes", Duration::from_millis(500)).await;
            machines.iter().for_each(|machine| machine.drop_packets(true));
            wait::let_pass("the outage", outage).await;
            (0..3).filter(|node| *node != serving).for_each(|node| machines[node].drop_packets(false));
            wait::let_pass("the delay of one port", LATE_BY).await;
            machines[serving].drop_packets(false);
            is_over.set(true);
        };
        let (written, ()) = tokio::join!(writers, switch);
        assert!(written.iter().all(Result::is_ok), "{written:?}");
        if cluster.has_holdfast() {
            assert!(cluster.sidecar_log(serving).contains("the service lease was renewed"));
            cluster
                .wait_until("a green status", serving, |it| it.condition() == Condition::Protected)
                .await
                .unwrap();
            opens[1].write(0, NEW).await.unwrap();
            assert!(cluster.file_servers().all(|node| !cluster.smbd_mut(node).has_ended()));
        }
    });
}

#[test(Samba, Networks, Ci)]
fn a_short_outage_of_the_switch_disconnects_nobody_from_the_pair() {
    the_switch_reboots(pair(), "relaxed", OUTAGE);
}

/// Only the main loop sees the end of such a write, and no fence covers it.
#[test(Samba, Networks, Long)]
fn an_outage_disconnects_no_writer_that_uses_io_uring_on_storage_that_fences_itself() {
    let options = ClusterOptions { storage: Some("kind = 'self-fencing'".to_owned()), ..pair() };
    the_switch_reboots(options.with_share_option("vfs objects", "io_uring"), "relaxed", OUTAGE);
}

#[test(Samba, Networks, Long)]
fn a_long_outage_of_the_switch_disconnects_nobody_from_the_cluster() {
    the_switch_reboots(all_active(), "strict", Duration::from_secs(30));
}

#[test(Samba, Networks, Long)]
fn an_outage_of_the_switch_disconnects_nobody_from_plain_samba() {
    the_switch_reboots(pair().unprotected(), "relaxed", OUTAGE);
}

#[test(Samba, Long)]
async fn clients_wait_while_no_sidecar_runs() {
    let Logged(cluster) = &mut Logged(Cluster::start(pair()).await.unwrap());
    let client = ConnectedClient::connect(cluster, 0).await;
    let (durable, plain) = (client.open("durable").await, client.share.create(alone("plain")).await.unwrap());
    (0..3).for_each(|node| cluster.kill_sidecar(node).unwrap());
    wait::let_pass("the lease", OUTAGE).await;
    let mut write = pin!(plain.write(0, NEW));
    assert!(timeout(OUTAGE, &mut write).await.is_err(), "a WRITE is answered without a lease");

    [2, 1].into_iter().for_each(|node| cluster.start_sidecar(node).unwrap());
    wait::let_pass("the delay of one sidecar", LATE_BY).await;
    cluster.start_sidecar(0).unwrap();

    write.await.unwrap();
    cluster.wait_for_protection(0).await.unwrap();
    cluster.kill(0).unwrap();
    let mut client = client;
    client.reconnect(cluster, 1).await;
    client.reclaim(&durable).await;
}

/// The client still reaches the node that the others have declared down.
#[test(EverySamba, Ci)]
async fn a_node_that_was_declared_down_stays_silent_whatever_signals_it_gets() {
    let Logged(cluster) = &mut Logged(Cluster::start(pair().with_wires()).await.unwrap());
    let (client, session, share) = new_client(cluster, 0).await;
    let open = open_durable(&share, "file").await;
    open.write(0, OLD).await.unwrap();
    cluster.cut_off(0);
    let (_session, share) = wait::until!(cluster.connect(&client, 1).await, "the takeover");
    let reclaimed = reclaim(&share, &open).await.unwrap();

    let process = Pid::from_raw(cluster.smbd(0).child_of(session.client_address()).expect("it waits"));
    let mut late = pin!(async {
        tokio::select! { _ = open.write(0, NEW) => "the WRITE", _ = session.echo() => "the ECHO" }
    });
    for signal in [Signal::SIGCONT, Signal::SIGSTOP, Signal::SIGCONT, Signal::SIGHUP, Signal::SIGUSR1] {
        kill(process, signal).unwrap();
        let answered = timeout(Duration::from_millis(300), &mut late).await;
        assert!(answered.is_err(), "{answered:?} has ended after {signal}");
    }

    cluster.rejoin(0);
    timeout(OUTAGE, session.ended()).await.expect("smbd ends when it learns that it is down");
    assert_eq!(reclaimed.read(0, 100).await.unwrap(), OLD);
}

/// No fence covers a write that is still under way, so its process must not outlive the lease.
#[test(Samba, Long)]
async fn only_a_process_whose_write_hangs_ends_with_the_lease() {
    let hanging = Preload::compile(
        r#"#include <sys/syscall.h>
           #include <unistd.h>
           ssize_t pwrite64(int fd, const void *data, size_t len, off_t at) {
               while (at == 4242) pause();
               return syscall(SYS_pwrite64, fd, data, len, at);
           }
           ssize_t pwrite(int fd, const void *data, size_t len, off_t at) {
               return pwrite64(fd, data, len, at);
           }"#,
    );
    let hanging = hanging.unwrap();
    let options = pair().with_wires().with_preload(&hanging);
    let Logged(cluster) = &mut Logged(Cluster::start(options).await.unwrap());
    // The write has to hang after it has passed the shim.
    let env = cluster.smbd_mut(0).replace_env(Vec::new());
    cluster.smbd_mut(0).replace_env(env.into_iter().rev().collect());
    cluster.restart_smbd(0).await.unwrap();
    let (busy, idle) =
        (ConnectedClient::connect(cluster, 0).await, ConnectedClient::connect(cluster, 0).await);
    let (stuck, other) = (busy.open("stuck").await, idle.open("other").await);
    let mut write = pin!(stuck.write(4242, NEW));
    assert!(timeout(Duration::from_secs(1), &mut write).await.is_err());

    (0..3).for_each(|node| cluster.cut_off(node));
    timeout(OUTAGE, write).await.expect("the process ends").unwrap_err();
    wait::let_pass("the rest of the outage", Duration::from_secs(1)).await;
    (0..3).for_each(|node| cluster.rejoin(node));

    other.write(0, NEW).await.unwrap();
}

/// The profile `fast` leaves a process little time to begin its wait, and the lease's timer kills one that
/// other tests keep from the processor.
#[test(Samba, Long, Alone)]
async fn the_wait_has_a_bound() {
    let Logged(cluster) = &mut Logged(Cluster::start(pair().fast().with_wires()).await.unwrap());
    let client = ConnectedClient::connect(cluster, 0).await;
    (0..3).for_each(|node| cluster.cut_off(node));
    assert!(timeout(OUTAGE, client.session.ended()).await.is_err(), "it has not waited");
    timeout(wait::LIMIT, client.session.ended()).await.expect("the process ends");
    wait::until!(cluster.smbd_mut(0).has_ended(), "the end of the main process");
}

/// The survivors cannot mount a volume that moves before this node has released it.
#[test(Samba, Long)]
async fn a_node_with_hooks_waits_only_briefly_before_it_releases_its_volume() {
    let Logged(cluster) = &mut Logged(Cluster::start(pair().with_wires()).await.unwrap());
    let hook = write_hook(cluster, 0, "volume", "touch $0.$1");
    wait::let_pass("the time within which a new hook counts", Duration::from_secs(11)).await;
    let client = ConnectedClient::connect(cluster, 0).await;
    cluster.cut_off(0);
    assert!(timeout(OUTAGE, client.session.ended()).await.is_err(), "it has not waited");
    timeout(3 * OUTAGE, client.session.ended()).await.expect("it waits as long as a node without hooks");
    wait::until!(hook.with_extension("released").exists(), "the release of the volume");
}
