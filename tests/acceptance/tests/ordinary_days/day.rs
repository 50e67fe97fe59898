//! Runs events against a cluster while its clients keep working.

use std::{mem, net::IpAddr};

use clap::ValueEnum;
use harness::{cluster::Clustering, samba::DurabilityMode};
use proto::pb::ops::v1::Condition;

use super::{
    clients::{PUBLIC_ADDRESS, WorkingClient},
    events::{Event, Flag, Place, ROLES, Role},
    harm::{Harm, HarmKind},
};
use crate::false_greens::damages::Site;
use crate::moved_addresses::domain_members;
use crate::prelude::*;

const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// In a staggered event, the delay before the event reaches the next node.
const STAGGER: Duration = Duration::from_secs(2);

/// During an event with [`Flag::Prompt`], a client counts as harmed if one of its rounds of writes and reads
/// takes this long.
const LONG_WAIT: Duration = Duration::from_secs(5);

/// How soon after an event the clients must be served again and the status must be green.
const RECOVERS_WITHIN: Duration = Duration::from_secs(90);

#[derive(Clone, Copy, PartialEq)]
pub(super) enum Fence {
    None,
    /// A fence agent that only records its calls.
    Agent,
}

#[derive(Clone, Copy, ValueEnum)]
enum Daemon {
    Sidecar,
    Smbd,
    /// `clusterd`, or ctdbd in the control.
    #[value(alias = "ctdbd")]
    Clusterd,
}

/// The harm and other effects that have been observed since the previous event ended.
#[derive(Default)]
pub(super) struct Outcome {
    pub(super) harms: Vec<Harm>,
    /// Why the status has not turned green.
    pub(super) not_green: Option<String>,
    pub(super) longest_wait: Duration,
    pub(super) logs: String,
}

impl Outcome {
    pub(super) fn is_harmless(&self) -> bool {
        self.harms.is_empty() && self.not_green.is_none()
    }

    fn note(&mut self, role: Role, kind: HarmKind) {
        let harm = Harm { role, kind };
        if !self.harms.contains(&harm) {
            self.harms.push(harm);
        }
    }
}

pub(super) struct Day {
    clients: Vec<WorkingClient>,
    site: Site,
    serving_node: usize,
    has_clusterd: bool,
    /// For each node, indexed by role, the PIDs of the processes that serve its mount of the storage. `None`
    /// unless the event runs on a real cluster file system (`Flag::RealStorage`).
    mounts: Option<[Vec<i32>; 3]>,
    outcome: Outcome,
}

impl Day {
    /// Starts a cluster that suits this event. Returns when it is green, and its clients work.
    pub(super) async fn start(options: ClusterOptions, fence: Fence, first: &Event) -> Self {
        let has_clusterd = options.clusterd;
        let nodes_with_clients = if options.clustering == Clustering::Separate { 1 } else { ROLES.len() };
        let site = Site::start(options).await;
        let mut day = Self {
            clients: Vec::new(),
            site,
            serving_node: 0,
            has_clusterd,
            mounts: None,
            outcome: Outcome::default(),
        };
        // Prepare the nodes only after the start, because their paths and host names are not known earlier.
        if first.has(Flag::RealStorage) {
            ROLES.into_iter().for_each(|role| drop(day.sh(role, "prepare_real_storage")));
        } else {
            day.site.cluster.0.kill_all().unwrap();
            day.prepare_machines();
        }
        for role in day.roles() {
            if fence == Fence::Agent {
                day.install_fence_agent(role);
            }
            if first.has(Flag::Domain) {
                day.join_domain(role);
            }
        }
        day.start_with_public_address().await;
        if first.has(Flag::RealStorage) {
            day.mounts = Some(ROLES.map(|role| day.cluster().fs().clients(day.node(role))));
            day.sh(Role::Serving, "start_other_programs");
        }

        for role in ROLES.into_iter().take(nodes_with_clients) {
            let address = if role == Role::Serving { PUBLIC_ADDRESS } else { day.own_address(role) };
            for mode in [DurabilityMode::Strict, DurabilityMode::Relaxed] {
                let client = Client::new(day.cluster().credentials());
                day.clients.push(WorkingClient::start(client, role, mode, address));
            }
        }
        let outcome = day.conclude(first).await;
        let harms = super::list(&outcome.harms);
        assert!(outcome.is_harmless(), "before any event: {harms} {:?}\n{}", outcome.not_green, outcome.logs);
        day
    }

    fn prepare_machines(&self) {
        let library = Preload::compile(include_str!("storage_faults.c")).unwrap();
        self.sh(Role::Serving, "cd $SITE; mkdir -m 755 export; mv share export; mkdir -m 777 export/relaxed");
        for role in self.roles() {
            self.sh(role, &format!("prepare_machine {}", library.variable().1));
        }
    }

    fn install_fence_agent(&self, role: Role) {
        let config = self.cluster().config_file(self.node(role));
        let agent = config.with_file_name("fence-agent");
        let calls = self.fence_calls(role);
        write_program(&agent, &format!("grep ^action= | grep -v -e =status -e =metadata >>{calls:?}; true"));
        self.sh(
            role,
            &format!(
                r#"mkdir -p $SITE/agents; umask 077; echo agent={agent:?} >$SITE/agents/$(hostname)
                printf '[storage]\nkind = "fence-agent"\nagents_dir = "%s"\nmounts = ["%s"]\n' \
                    $SITE/agents $STORAGE >>{config:?}"#
            ),
        );
    }

    /// The file that records every fence action against this node.
    fn fence_calls(&self, role: Role) -> PathBuf {
        self.cluster().config_file(self.node(role)).with_file_name("fence-calls")
    }

    fn join_domain(&self, role: Role) {
        let wbinfo = domain_members::join(self.cluster(), self.node(role)).with_file_name("wbinfo");
        write_program(&wbinfo, r#"case "$*" in *--ping-dc*) test ! -e /etc/no-domain-controller; esac"#);
        self.sh(role, r"printf '[global]\nmachine password timeout = 0\n' | tee -a $CONF $TMP/usual.conf");
    }

    async fn start_with_public_address(&mut self) {
        if self.cluster().ctdbd(0).is_some() {
            self.site.give_ctdb_the_address().await;
            ROLES.into_iter().for_each(|role| self.let_ctdb_monitor(role));
        } else {
            self.site.cluster.0.start_all().await.unwrap();
            if !self.cluster().has_holdfast() {
                self.sh(Role::Serving, &format!("ip address add {PUBLIC_ADDRESS}/24 dev eth1"));
            }
        }
        wait::until!(self.check_status().await, "a green status");
        let has_address = |node: &usize| self.site.machines[*node].has_address(PUBLIC_ADDRESS);
        let holders = wait::until!(
            wait::is(Vec::from_iter((0..ROLES.len()).filter(has_address)), |nodes| nodes.len() == 1),
            "the public address at one node"
        );
        self.serving_node = holders[0];
    }

    /// Enables CTDB's event script that monitors Samba, but only in the control run without Holdfast. Whether
    /// the script notices a short fault is a matter of chance. If the script also ran with Holdfast, it might
    /// react in that run only, and the resulting harm would wrongly be blamed on Holdfast.
    fn let_ctdb_monitor(&self, role: Role) {
        if !self.cluster().has_holdfast() {
            self.sh(role, "monitor_samba");
        }
    }

    /// Runs an event and undoes it. The cluster can be reused for another event only if the outcome is
    /// harmless.
    pub(super) async fn run(&mut self, event: &Event) -> Outcome {
        let lines_before =
            Vec::from_iter(self.roles().map(|role| self.logs(role).map(|log| log.lines().count())));
        self.run_script(event, &event.script).await;
        self.watch(event.duration).await;
        for role in self.roles().filter(|role| event.roles().contains(role)) {
            self.sh(role, "restore");
        }
        if let Some(undo) = &event.undo {
            self.run_script(event, undo).await;
        }
        let mut outcome = self.conclude(event).await;
        for (role, lines_before) in self.roles().zip(lines_before) {
            outcome.logs += &format!("node {} ({role}):\n", node_id(self.node(role)));
            for (log, old) in self.logs(role).iter().zip(lines_before) {
                outcome.logs.extend(log.split_inclusive('\n').skip(old));
            }
        }
        outcome
    }

    async fn run_script(&mut self, event: &Event, script: &str) {
        for role in self.roles().filter(|role| event.roles().contains(role)) {
            if event.place == Place::Staggered && role != Role::Serving {
                self.watch(STAGGER).await;
            }
            let output = self.sh(role, script);
            for daemon in output.lines().filter_map(|line| line.strip_prefix("@restart ")) {
                self.restart(role, Daemon::from_str(daemon, false).unwrap()).await;
            }
        }
    }

    async fn restart(&mut self, role: Role, daemon: Daemon) {
        let node = self.node(role);
        let cluster = &mut self.site.cluster.0;
        match daemon {
            Daemon::Smbd => cluster.restart_smbd(node).await.unwrap(),
            Daemon::Sidecar if cluster.has_holdfast() => {
                cluster.stop_sidecar(node).await.unwrap();
                cluster.start_sidecar(node).unwrap();
            }
            Daemon::Clusterd if self.has_clusterd => {
                cluster.smbd_mut(node).stop().await.unwrap();
                cluster.kill_clusterd(node);
                cluster.start_smbd(node).await.unwrap();
            }
            Daemon::Clusterd if cluster.ctdbd(node).is_some() => {
                cluster.smbd_mut(node).stop().await.unwrap();
                self.sh(role, "stop_ctdbd");
                self.site.cluster.0.kill_ctdbd(node).unwrap();
                self.site.cluster.0.start_node(node).await.unwrap();
                self.let_ctdb_monitor(role);
            }
            Daemon::Sidecar | Daemon::Clusterd => {}
        }
    }

    /// For `duration`, records whether the public address leaves the serving node, and restarts any `smbd` or
    /// `clusterd` that exits.
    async fn watch(&mut self, duration: Duration) {
        let began = Instant::now();
        while began.elapsed() < duration {
            wait::let_pass("the interval of the checks", POLL_INTERVAL).await;
            if !self.site.machines[self.serving_node].has_address(PUBLIC_ADDRESS) {
                self.outcome.note(Role::Serving, HarmKind::AddressLeft);
            }
            for role in self.roles() {
                self.supervise(role).await;
            }
        }
    }

    /// Starts an `smbd` or a `clusterd` that has ended, as a service manager does.
    async fn supervise(&mut self, role: Role) {
        let node = self.node(role);
        let cluster = &mut self.site.cluster.0;
        cluster.start_clusterd(node).unwrap();
        if cluster.smbd_mut(node).has_ended() {
            self.outcome.note(role, HarmKind::SmbdEnded);
        }
        // Do not wait for the children of the old `smbd` to exit. They may be blocked on storage I/O until
        // the event ends.
        if !cluster.smbd_mut(node).is_running()
            && (self.mounts.is_none() || cluster.smbd_mut(node).try_kill())
        {
            // Limit the wait and ignore errors. The new `smbd` may block while it waits for its `clusterd`,
            // or may exit again at once. Neither case should make the event last longer.
            let _ = timeout(POLL_INTERVAL, cluster.smbd_mut(node).start()).await;
        }
    }

    /// Waits until the cluster has recovered, and returns the harm that the event has done.
    async fn conclude(&mut self, event: &Event) -> Outcome {
        let began = Instant::now();
        loop {
            self.watch(POLL_INTERVAL).await;
            self.outcome.not_green = self.check_status().await.err();
            let are_served = self.clients.iter().all(|client| client.was_served_since(began));
            if (are_served && self.outcome.not_green.is_none()) || began.elapsed() > RECOVERS_WITHIN {
                break;
            }
        }
        let mut outcome = mem::take(&mut self.outcome);
        for client in &self.clients {
            if !client.was_served_since(began) {
                outcome.note(client.role, HarmKind::NotServedAfterwards(client.mode));
            }
            let seen = mem::take(&mut *client.observations());
            seen.harms.iter().for_each(|kind| outcome.note(client.role, *kind));
            if event.has(Flag::Prompt) && seen.longest_round >= LONG_WAIT {
                outcome.note(client.role, HarmKind::LongWait);
            }
            outcome.longest_wait = outcome.longest_wait.max(seen.longest_round);
            if let Some(error) = seen.last_error {
                outcome.logs +=
                    &format!("last error of the {} client ({}): {error}\n", client.mode, client.role);
            }
        }
        for role in self.roles() {
            let has_mount_ended = match &self.mounts {
                Some(mounts) => mounts[role as usize] != self.cluster().fs().clients(self.node(role)),
                None => self.sh(role, "count_first_mounts") == "0",
            };
            if has_mount_ended {
                outcome.note(role, HarmKind::MountEnded);
            }
            if fs::read(self.fence_calls(role)).is_ok_and(|calls| !calls.is_empty()) {
                outcome.note(role, HarmKind::Fenced);
            }
        }
        let of_other_programs = [
            ("errors_of_other_programs", HarmKind::OtherProgramFailed),
            ("losses_of_other_programs", HarmKind::OtherProgramLostData),
        ];
        for (word, kind) in of_other_programs.into_iter().filter(|_| self.mounts.is_some()) {
            let found = self.sh(Role::Serving, word);
            if !found.is_empty() {
                outcome.note(Role::Serving, kind);
                outcome.logs += &format!("{word}: {found}\n");
            }
        }
        outcome
    }

    /// Fails unless each sidecar says that the cluster is protected, and that no node is drained.
    async fn check_status(&self) -> Result<(), String> {
        for asked in (0..ROLES.len()).filter(|_| self.cluster().has_holdfast()) {
            let mut status = self.cluster().status(asked).await.map_err(|error| format!("{error:#}"))?;
            status.warnings.retain(|text| !text.contains("give Samba a mount of its own"));
            // If all nodes are active, some clients begin at a fixed address, so that each node has clients.
            status.warnings.retain(|text| !text.contains("whose fixed address does not move"));
            let servers = &status.nodes[self.cluster().file_servers()];
            let out = servers.iter().filter(|node| node.drain.is_some() || !node.can_take_over);
            let out = Vec::from_iter(out.map(|node| node.node_id));
            // Check the condition instead of `is_protected`, which is always false here because of the
            // relaxed share.
            if status.condition() != Condition::Protected || !status.warnings.is_empty() || !out.is_empty() {
                return Err(format!("{} {:?}; drained or unable: {out:?}", status.summary, status.warnings));
            }
        }
        Ok(())
    }

    /// Runs a script on a node, with the variables and shell functions that `events.txt` describes.
    fn sh(&self, role: Role, script: &str) -> String {
        let node = self.node(role);
        let cluster = self.cluster();
        let credentials = cluster.credentials();
        let script = format!(
            "export SITE={site:?} ROLE={role} ADDRESS={address} SIDECAR={sidecar} LOGIN={user}%{password}
            export CTDB_TEST_MODE=yes CTDB_BASE={ctdb:?}\n{words}\n{script}",
            site = cluster.site().dir(),
            address = self.own_address(role),
            sidecar = cluster.sidecar_processes(node).first().map(i32::to_string).unwrap_or_default(),
            user = credentials.user,
            password = credentials.password,
            ctdb = cluster.config_file(node).with_file_name("ctdb"),
            words = include_str!("words.sh"),
        );
        self.site.sh(node, &script)
    }

    /// The logs of a node's sidecar, `smbd` and ctdbd.
    fn logs(&self, role: Role) -> [String; 3] {
        let node = self.node(role);
        let cluster = self.cluster();
        [
            cluster.sidecar_log(node),
            fs::read_to_string(cluster.smbd(node).config_file().with_file_name("log")).unwrap_or_default(),
            cluster.ctdbd(node).map(|ctdbd| ctdbd.log()).unwrap_or_default(),
        ]
    }

    fn cluster(&self) -> &Cluster {
        &self.site.cluster.0
    }

    /// The roles of the file servers. The pair has no third one.
    fn roles(&self) -> impl Iterator<Item = Role> + use<> {
        ROLES.into_iter().take(self.cluster().file_servers().len())
    }

    fn node(&self, role: Role) -> usize {
        (self.serving_node + role as usize) % self.cluster().file_servers().len()
    }

    fn own_address(&self, role: Role) -> IpAddr {
        IpAddr::from([198, 51, 100, 10 + u8::try_from(self.node(role)).unwrap()])
    }
}
