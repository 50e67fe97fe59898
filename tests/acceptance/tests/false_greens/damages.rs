//! Applies each fault ("damage") in `damages.txt` to the only spare node, and checks that the status
//! correctly predicts whether a failover works. To run only some of the faults, list their names in the
//! environment variable `DAMAGES`, separated by spaces.

use std::{env, net::IpAddr, sync::Arc};

use harness::{cluster::Clustering, cluster_fs::FsKind, machines::Machine};
use proto::pb::ops::v1::{Awaited, Condition, Wait};

use crate::moved_addresses::{FaithfulClient, LOG_CLIENTS, at_all_addresses, connect, until_known};
use crate::prelude::*;
use crate::real_storage::Logged;

/// The time limit for the status to turn red, that is, to report that a failover would not work. For that, a
/// rehearsal (a dry run of a takeover) has to fail twice, and expensive rehearsals can be up to 30 s apart.
const NOTICED_WITHIN: Duration = Duration::from_secs(40);

/// After a harmless change, the status must stay green for this long.
const WATCHED_FOR: Duration = Duration::from_secs(12);

/// A failover works if it ends within this time after the fence. The limit must not depend on the prediction,
/// or a slow failover would confirm either.
const WORKS_WITHIN: Duration = Duration::from_secs(20);

/// Three machines with the distribution's `smb.conf`, and with a second network for the clients.
pub(crate) struct Site {
    // This field is dropped first, so that the machines' processes end before the cluster's directories are
    // removed.
    pub(crate) machines: Vec<Arc<Machine>>,
    pub(crate) cluster: Logged,
    /// The addresses at which a client reaches the first node and, after a failover, the second node.
    pub(crate) addresses: [IpAddr; 2],
}

impl Site {
    pub(crate) async fn start(mut options: ClusterOptions) -> Self {
        let has_ctdb = options.clustering == Clustering::Ctdb && !options.clusterd;
        let addresses =
            if has_ctdb { [10, 11] } else { [100; 2] }.map(|host| IpAddr::from([198, 51, 100, host]));
        if !has_ctdb && options.fs.is_none() {
            options.public_addresses = format!("{{ address = \"{}\", preferred_node = 1 }}", addresses[0]);
        }
        options.smbd = at_all_addresses();
        options.log = LOG_CLIENTS.to_owned();
        options.smbd.first_lines = "[global]\ninclude = /usr/share/samba/smb.conf\n".into();
        // Exclude the same shares as `holdfast init` does.
        options.unprotected_shares.extend(["print$", "homes"].map(str::to_owned));
        let mut machines =
            Vec::from_iter((0..3).filter(|_| options.fs.is_none()).map(|_| Arc::new(Machine::separate())));
        // Connect the clients' network first, because the nodes check it as soon as they start. With a
        // cluster file system, the machines do not exist yet and are connected afterwards.
        connect_to_client_switch(&machines);
        let cluster = Logged(Cluster::start(options.on(&machines)).await.unwrap());
        if machines.is_empty() {
            machines.clone_from(&cluster.0.fs().machines);
            connect_to_client_switch(&machines);
            // `holdfast init` would have refused the address, whose network did not exist yet.
            if !has_ctdb && cluster.0.has_holdfast() {
                let address = addresses[0].to_string();
                cluster.0.run(0, &["addresses", "add", &address, "--prefer", "1"]).await.unwrap();
            }
        }
        let site = Self { cluster, machines, addresses };
        site.sh(0, "install -d -m 070 -g daemon $SHARE/team");
        site
    }

    /// Runs a script on a node, with the shell functions that `damages.txt` describes.
    pub(crate) fn sh(&self, node: usize, script: &str) -> String {
        let cluster = &self.cluster.0;
        let smbd = self.cluster.0.smbd(node);
        let conf = smbd.config_file();
        let share = cluster.site().share_dir();
        let hooks = cluster.hooks_dir(node);
        let thread = fs::canonicalize("/proc/thread-self").unwrap();
        let pid = smbd.pid().unwrap_or(i32::MAX);
        self.machines[node].sh(&format!(
            r#"CONF={conf:?} SHARE={share:?} HOOKS={hooks:?} SWITCH={thread:?}/ns/net SMBD={pid} TMP=${{CONF%/*}}
            switch() {{ nsenter --net=$SWITCH ip "$@"; }}
            global() {{ printf '[global]\n%s\n' "$*" >>$CONF; kill -HUP $SMBD; }}
            share() {{ printf '[share]\n%s\n' "$*" >>$CONF; kill -HUP $SMBD; }}
            etc() {{ sed "$2" /etc/$1 >$TMP/$1; mount --bind $TMP/$1 /etc/$1; }}
            hook() {{ printf '#!/bin/sh\n%s\n' "$1" >$TMP/hook; chmod 755 $TMP/hook; mkdir -p $HOOKS; mv $TMP/hook $HOOKS; }}
            {script}"#
        ))
    }

    /// Runs a script in the directory of each ctdbd.
    pub(crate) fn on_ctdb_nodes(&self, script: &str) {
        for node in 0..3 {
            let volatile = self.cluster.0.ctdbd(node).unwrap().volatile_dir();
            self.sh(node, &format!("cd {volatile:?}/..; SCRIPTS=/usr/share/ctdb/events/legacy; {script}"));
        }
    }

    /// Restarts the ctdbds with a public address, and with the event script that manages it.
    pub(crate) async fn give_ctdb_the_address(&mut self) {
        self.cluster.0.give_ctdb_an_address([198, 51, 100, 100].into(), "eth1").await.unwrap();
    }

    /// Waits until a finding of the status contains this text.
    pub(crate) async fn until_finding(&mut self, text: &str) {
        let has_it = |status: &StatusResponse| status.findings.iter().any(|found| found.text.contains(text));
        self.cluster.0.wait_until(text, 0, has_it).await.unwrap();
    }

    /// A client with a handle at the first node.
    pub(crate) async fn client(&mut self) -> FaithfulClient {
        let cluster = &mut self.cluster.0;
        let servers = cluster.file_servers().len();
        let is_green = |status: &StatusResponse| {
            status.is_protected && status.nodes.iter().take(servers).all(|node| node.can_take_over)
        };
        cluster.wait_until("a green status", 0, is_green).await.unwrap();
        wait::until!(self.machines[0].has_address(self.addresses[0]), "the address at the first node");
        let request = CreateRequest::durable_v2_with_lease(r"team\file");
        let client =
            FaithfulClient::new(Client::new(cluster.credentials()), self.addresses[0], SHARE, request).await;
        client.open.write(0, b"data").await.unwrap();
        until_known(cluster, &client.session).await;
        client
    }
}

/// Makes the clients' network, and gives each machine an `eth1` in it. Does nothing without machines.
fn connect_to_client_switch(machines: &[Arc<Machine>]) {
    let network = fs::canonicalize("/proc/thread-self").unwrap().join("ns/net");
    let switch = format!("nsenter --net={network:?} ip");
    for (node, machine) in machines.iter().enumerate() {
        if node == 0 {
            machine.sh(&format!(
                "{switch} link add clients up address 02:00:00:00:00:02 type bridge
                 {switch} address add 198.51.100.1/24 dev clients"
            ));
        }
        machine.sh(&format!(
            "ip link add eth1 type veth peer name client{node} netns {network:?}; ip link set eth1 up
             {switch} link set client{node} master clients up; ip address add 198.51.100.1{node}/24 dev eth1"
        ));
    }
}

/// Applies one damage, and returns whether the status correctly predicted the result of the failover.
async fn try_one(options: ClusterOptions, [name, named, flags, script]: [&str; 4]) -> bool {
    let mut site = Site::start(options).await;
    let client = site.client().await;
    if site.cluster.0.file_servers().contains(&2) {
        site.cluster.0.drain(2).await.unwrap();
    }
    // When Holdfast runs alongside CTDB, it manages no public addresses. It therefore learns only from the
    // first client's connection which network it has to check. Give it time to learn this.
    if site.cluster.0.ctdbd(0).is_some() && script.contains("ip ") {
        wait::let_pass("a rehearsal", Duration::from_secs(6)).await;
    }
    site.sh(1, script);
    let cluster = &mut site.cluster.0;
    let clock = flags.contains("clock").then(|| Preload::clock(300).unwrap());
    let env = cluster.smbd_mut(1).replace_env(Vec::new());
    cluster.smbd_mut(1).replace_env(env.into_iter().chain(clock.as_ref().map(Preload::variable)).collect());
    if flags.contains("4.22") {
        cluster.smbd_mut(1).install(SambaTools::in_root("4.22").unwrap());
    }
    if flags.contains("restart") {
        cluster.kill_smbd(1).unwrap();
        // Limit the wait, because the damaged `smbd` may not listen at the address that the harness polls.
        let _ = timeout(Duration::from_secs(3), cluster.smbd_mut(1).start()).await;
        let is_back = |status: &StatusResponse| {
            named != "-" || (status.nodes[1].incarnation > 1 && status.is_protected)
        };
        cluster.wait_until("the first rehearsal after a harmless restart", 0, is_back).await.unwrap();
    }
    let is_named = |status: &StatusResponse| {
        let mut own = status
            .findings
            .iter()
            .filter(|finding| finding.node_ids.contains(&2) || finding.node_ids.is_empty());
        own.any(|finding| status.warnings.contains(&finding.text) && finding.text.contains(named))
    };
    let within = if named == "-" { WATCHED_FOR } else { NOTICED_WITHIN };
    let is_noticed = |status: &StatusResponse| match named {
        // Ignore the finding `untried`, which appears even after a harmless change and lasts until the next
        // rehearsal.
        "-" => status
            .findings
            .iter()
            .any(|finding| status.warnings.contains(&finding.text) && finding.id != "untried"),
        _ => !status.is_protected && is_named(status),
    };
    let _ = timeout(within, cluster.wait_until(name, 0, is_noticed)).await;
    let status = cluster.status(0).await.unwrap();

    // If the cluster runs CTDB, kill only `smbd`. Killing the whole node would start a CTDB recovery, which
    // takes so long that every failover would appear to have failed.
    if cluster.ctdbd(0).is_some() { cluster.kill_smbd(0) } else { cluster.kill(0) }.unwrap();
    site.machines[0].sh("ip link set eth1 down");
    cluster.wait_until("the death", 2, |status| !status.nodes[0].up).await.unwrap();
    // No failover can work before the storage fence, which on CephFS comes later than `WORKS_WITHIN`. A
    // damage may prevent the fence.
    let is_for_fence = |wait: &Wait| matches!(wait.awaited(), Awaited::Release | Awaited::Fence);
    let is_fenced = |status: &StatusResponse| status.has_quorum && !status.waits.iter().any(is_for_fence);
    let _ = timeout(NOTICED_WITHIN, cluster.wait_until("the fence", 2, is_fenced)).await;
    let failover = async {
        let has_taken_over = |status: &StatusResponse| !status.nodes[0].up && status.nodes[1].drain.is_none();
        cluster.wait_until("the takeover", 1, has_taken_over).await.ok()?;
        wait::until!(site.machines[1].has_address(site.addresses[1]), "the address at the second node");
        let (_session, share) = connect(&client.client, site.addresses[1], SHARE).await.ok()?;
        reclaim(&share, &client.open).await.ok()?.write(1 << 20, b"more").await.ok()?;
        share.create(CreateRequest::durable_v2_with_lease("new")).await.ok().filter(|open| open.is_durable())
    };
    let works = matches!(timeout(WORKS_WITHIN, failover).await, Ok(Some(_))) && !flags.contains("strict");
    let is_right = match flags.contains("untried") {
        true => works && status.condition() == Condition::Unverified && is_named(&status),
        false => status.is_protected == works && (works || (named != "-" && is_named(&status))),
    };
    eprintln!(
        "{} {name}: works={works} {} {:?}",
        if is_right { "right" } else { "WRONG" },
        status.summary,
        status.warnings
    );
    is_right
}

fn try_all(options: &ClusterOptions, wanted: &str) {
    let wanted = env::var("DAMAGES").unwrap_or(wanted.to_owned());
    let ways = fs::read_to_string("tests/false_greens/damages.txt").unwrap();
    let ways = ways.lines().filter(|line| !line.is_empty() && !line.starts_with('#'));
    let ways =
        ways.map(|line| <[_; 4]>::try_from(Vec::from_iter(line.splitn(4, '|').map(str::trim))).unwrap());
    let mut ways = Vec::from_iter(ways);
    ways.retain(|[name, ..]| wanted.is_empty() || wanted.split(' ').any(|selected| selected == *name));
    assert!(!ways.is_empty(), "there is no damage {wanted}");
    let has_own_users = options.clustering == Clustering::Separate && !options.clusterd;
    ways.retain(|[_, _, flags, _]| match options.fs {
        // Skip the cases with Samba 4.22 on a cluster file system. That Samba runs in its own root
        // directory, where it cannot see the mounts from which the `fileid` module derives its ids.
        Some(_) => !flags.contains("4.22"),
        // Separate servers get only the damages that the pair cannot have.
        None => has_own_users == flags.contains("separate"),
    });
    // Each damage runs on its own thread, and therefore in its own network namespace.
    let is_wrong = |way: &&[&str; 4]| {
        let run = || in_network(async { assert!(try_one(options.clone(), **way).await) });
        std::thread::scope(|scope| scope.spawn(run).join().is_err())
    };
    let wrong = Vec::from_iter(ways.iter().filter(is_wrong).map(|[name, ..]| name));
    assert!(wrong.is_empty(), "of {} ways: {wrong:?}", ways.len());
}

#[test(Samba, Networks, Long)]
fn the_status_is_right_about_an_account_and_a_mount() {
    try_all(&pair(), "other-uid unmounted");
}

#[test(Samba, Networks, Ci)]
fn the_status_is_right_about_a_vetoed_file() {
    try_all(&pair(), "vetoed-file");
}

#[test(Samba, Networks, Manual)]
fn the_status_predicts_the_failover_after_each_damage_on_the_pair() {
    try_all(&pair(), "");
}

#[test(Samba, Networks, Manual)]
fn the_status_predicts_the_failover_after_each_damage_with_separate_servers() {
    try_all(&separate(), "");
}

#[test(Samba, Networks, Manual)]
fn the_status_predicts_the_failover_after_each_damage_with_all_nodes_active() {
    try_all(&all_active(), "");
}

#[test(Samba, Ctdb, Networks, Manual)]
fn the_status_predicts_the_failover_after_each_damage_beside_ctdb() {
    try_all(&with_ctdb(), "");
}

#[test(Samba, Ceph, Manual)]
fn the_status_predicts_the_failover_after_each_damage_on_cephfs() {
    try_all(&ClusterOptions { fs: Some(FsKind::Cephfs.into()), ..separate() }, "");
}
