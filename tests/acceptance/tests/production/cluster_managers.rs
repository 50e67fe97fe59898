//! Follows the guides to add Holdfast to a working Pacemaker or keepalived pair. One open file then has to
//! survive a series of faults.

use std::os::unix::fs::MetadataExt;
use std::thread;

use harness::volume::{FileSystem, Volume};

use crate::booted::{MACHINES, Machine, Step, connect, follow, in_own_network, package, steps};
use crate::prelude::*;

/// The address that moves.
const ADDRESS: &str = "192.0.2.10";

/// This time is longer than a cluster manager needs to move the service away from a node that is not ready.
const REACTION_TIME: Duration = Duration::from_secs(30);

const TYPO: &str = "echo 'tpyo = 1' >>/etc/holdfast/holdfast.toml";
const CORRECTION: &str = "sed -i /tpyo/d /etc/holdfast/holdfast.toml";
const RESTART: &str = "systemctl restart holdfast";
const BLOCK_PORT: &str = "nft 'add table inet fault; add chain inet fault in { type filter hook input priority 0; }; \
    add rule inet fault in tcp dport 7400 drop; add rule inet fault in tcp sport 7400 drop'";

const SET_PASSWORD: &str = "echo hacluster:secret | chpasswd";

/// Two file servers, a voter, and a client.
struct Pair {
    machines: [Machine; 3],
    site: SambaSite,
    client: Client,
    guide: &'static str,
    /// A command that succeeds on a file server if the cluster manager considers it eligible to run the
    /// service.
    is_eligible: &'static str,
}

/// The open file of the client.
struct File {
    session: Session,
    open: Opened,
}

impl Pair {
    /// Boots the machines, and starts plain Samba on both file servers.
    fn boot(guide: &'static str, is_eligible: &'static str) -> Self {
        let site = SambaSite::new(samba()).unwrap();
        package(site.dir());
        let machines = MACHINES.map(|machine| Machine::boot_connected(machine, site.dir()));
        let options = "bind interfaces only = no";
        machines[..2].iter().for_each(|machine| machine.serve(&site, options));
        let client = Client { request_timeout: Duration::from_secs(20), ..Client::new(site.credentials()) };
        Self { machines, site, client, guide, is_eligible }
    }

    fn servers(&self) -> &[Machine] {
        &self.machines[..2]
    }

    fn has_address(&self, server: usize) -> bool {
        self.machines[server].run("ip address").contains(&format!(" {ADDRESS}/"))
    }

    /// The file server that has the address.
    fn active(&self) -> usize {
        wait::blocking_until!(
            match [0, 1].map(|server| self.has_address(server)) {
                [true, false] => Some(0),
                [false, true] => Some(1),
                _ => None,
            },
            "one server has the address"
        )
    }

    /// Follows steps of a guide, and supplies the passwords for which their commands would prompt.
    fn follow(&self, steps: &[Step]) {
        for step in steps {
            let block = step.block.replace("passwd hacluster", SET_PASSWORD);
            let block = block.replace("-u hacluster", "-u hacluster -p secret");
            follow(&Step { block, ..step.clone() }, &self.machines);
        }
    }

    async fn open(&self, name: &str) -> File {
        let (session, share) = connect(&self.client, ADDRESS).await;
        let open = share.create(CreateRequest::durable_v2_with_lease(name)).await.unwrap();
        assert!(open.is_durable(), "{open:?}");
        File { session, open }
    }

    fn wait_for_protection(&self) {
        for server in self.servers() {
            wait::blocking_until!(
                {
                    let status =
                        server.output(&format!("{} >&2 && holdfast status --output json", self.is_eligible));
                    let status: serde_json::Value =
                        serde_json::from_slice(&status.stdout).unwrap_or_default();
                    let doubts_address = ["is known to", "not known to lead", "fixed address"]
                        .iter()
                        .any(|it| status.to_string().contains(it));
                    status["failure_tolerance"] == 1 && !doubts_address
                },
                "a failover would work"
            );
        }
    }

    /// Injects a fault on the active server. Returns that server's index, and the client's new tree connect
    /// on the other server.
    async fn fail_over(&mut self, file: &File, fault: impl FnOnce(&mut Machine)) -> (usize, Tree) {
        let from = self.active();
        fault(&mut self.machines[from]);
        timeout(wait::LIMIT, file.session.ended()).await.expect("the idle client is told to reconnect");
        let (_, share) = connect(&self.client, ADDRESS).await;
        assert!(self.has_address(1 - from), "the client is not at the other node");
        (from, share)
    }

    /// Causes a fault, and asserts that the client gets its handle and its data back at the other server.
    /// Returns the server that had the fault.
    async fn survives(&mut self, file: &mut File, what: &str, fault: impl FnOnce(&mut Machine)) -> &Machine {
        self.wait_for_protection();
        let len = file.open.write(0, what.as_bytes()).await.unwrap();
        let began = Instant::now();
        let (from, share) = self.fail_over(file, fault).await;
        *file = File { session: share.session().clone(), open: reclaim(&share, &file.open).await.unwrap() };
        assert_eq!(file.open.read(0, len).await.unwrap(), what.as_bytes());
        eprintln!("{what}: the handle is back after {:.0?}", began.elapsed());
        &self.machines[from]
    }

    /// The control: plain Samba loses the handle when the command `leave` moves the service.
    async fn plain_samba_loses_the_handle(&mut self, leave: &str, come_back: &str) {
        let file = self.open("plain").await;
        let from = self.active();
        self.machines[from].run(leave);
        wait::blocking_until!(self.has_address(1 - from), "the address has moved");
        let (_session, share) = connect(&self.client, ADDRESS).await;
        reclaim(&share, &file.open).await.unwrap_err();
        self.machines[from].run(come_back);
    }

    /// Installs the package while a client stays connected. Returns the steps that create the cluster.
    async fn install(&self) -> Vec<Step> {
        let file = self.open("installing").await;
        let mut install = steps("install.md", "Install");
        self.follow(&[install.remove(0)]);
        file.open.close().await.unwrap();
        // Skip the last step. It only runs `holdfast status`, which would warn that the standby has never
        // taken over.
        install.pop();
        install
    }

    /// Follows the rest of the guide. Asserts that neither these steps nor harmless faults of the sidecar
    /// disconnect a client.
    async fn finish(&self, rest_of_guide: &[Step]) {
        let file = self.open("finishing").await;
        self.follow(rest_of_guide);
        file.open.close().await.unwrap();

        let active = &self.machines[self.active()];
        active.run(RESTART);
        self.wait_for_protection();
        active.run(TYPO);
        wait::blocking_let_pass("the reaction time of the cluster manager", REACTION_TIME);
        active.run(CORRECTION);
        file.session.echo().await.expect("neither a restart nor a typo that is not loaded moves the service");
    }

    async fn survives_faults_of_the_sidecar(&mut self, file: &mut File) {
        let typo = format!("{TYPO} && {RESTART}");
        self.survives(file, "a typo", running(&typo)).await.run(CORRECTION);
        self.survives(file, "a blocked port", running(BLOCK_PORT)).await.run("nft delete table inet fault");
    }

    /// The control: removes Holdfast's readiness check from the cluster manager, and shows that the address
    /// then stays on a node that refuses all clients. Afterwards, follows the guide's steps in `check` to
    /// install the readiness check again.
    async fn needs_the_check(&mut self, file: &mut File, check: &[Step]) {
        self.wait_for_protection();
        let active = self.active();
        let refusal = self.machines[active].run("! dpkg --remove holdfast 2>&1");
        assert!(refusal.contains(self.guide), "{refusal}");
        self.follow(&steps(self.guide, "Uninstall"));
        file.open.close().await.expect("the removal of the check disturbs nobody");

        self.machines[active].run(&format!("{TYPO} && {RESTART}"));
        wait::blocking_let_pass("the reaction time of the cluster manager", REACTION_TIME);
        assert_eq!(self.active(), active);
        assert!(self.client.connect(format!("{ADDRESS}:445").parse().unwrap()).await.is_err());
        self.machines[active].run(CORRECTION);
        self.machines[active].run("holdfast ready --wait 120");
        *file = self.open("after the control").await;
        self.follow(check);
        wait::blocking_let_pass("the reaction time of the cluster manager", REACTION_TIME);
        file.session.echo().await.expect("adding the check disturbs nobody");
    }
}

impl Drop for Pair {
    fn drop(&mut self) {
        let runs = |machine: &&Machine| fs::exists(machine.path("/")).unwrap_or(false);
        for server in self.servers().iter().filter(|_| thread::panicking()).filter(runs) {
            let state = server.output("journalctl --lines 150; holdfast status; crm_mon -1Arf");
            eprintln!("{}:\n{}", server.name, String::from_utf8_lossy(&state.stdout));
        }
    }
}

fn running(command: &str) -> impl FnOnce(&mut Machine) {
    move |machine| drop(machine.run(command))
}

/// Puts the pair under Pacemaker, which moves `volume` as it would that of a SAN.
fn start_pacemaker(pair: &Pair, volume: &Volume) {
    let device = volume.dir().metadata().unwrap().dev();
    let (major, minor) = (nix::sys::stat::major(device), nix::sys::stat::minor(device));
    let dir = pair.site.dir().display();
    let share = pair.site.share_dir().display().to_string();
    for server in pair.servers() {
        // systemd shares the mounts with the sidecar's sandbox on a real machine, but not in a container.
        server.run(&format!("mknod /dev/san b {major} {minor} && mount --make-rshared /"));
        let agent = concat!(env!("CARGO_MANIFEST_DIR"), "/../production/fence_test");
        fs::copy(agent, server.path("/usr/sbin/fence_test")).unwrap();
        server.run(&format!(
            "systemctl stop smbd && mkdir /srv/data && sed -i 's|{share}|/srv/data|' /etc/samba/smb.conf && \
             {SET_PASSWORD} && rm /etc/corosync/corosync.conf && systemctl start pcsd"
        ));
    }
    pair.machines[0].run(&format!(
        "set -e
         pcs host auth files1 files2 -u hacluster -p secret
         pcs cluster setup files files1 files2 --start --wait=180
         pcs stonith create power fence_test dir={dir} pcmk_host_list=files1,files2
         pcs resource create storage ocf:heartbeat:Filesystem device=/dev/san directory=/srv/data \
           fstype=ext4 force_unmount=safe --group files"
    ));
    let resources = steps(pair.guide, "The pair").remove(0).block;
    for command in resources.lines().filter(|line| line.contains("create smbd") || line.contains(ADDRESS)) {
        pair.machines[0].run(command);
    }
}

#[test(
    Samba,
    Networks,
    Systemd,
    Ext4,
    Manual,
    Packages(&["pacemaker", "pacemaker-cli-utils", "pcs", "resource-agents", "kmod", "libxml2-utils"]),
    Packages(&["corosync", "corosync-qdevice", "corosync-qnetd", "nftables"])
)]
fn under_pacemaker_every_fault_ends_at_the_other_node() {
    in_own_network(async {
        let is_eligible = r#"attrd_updater --query --name holdfast-ready | grep 'value="1"'"#;
        let mut pair = Pair::boot("pacemaker.md", is_eligible);
        // The machines have booted, so they do not inherit this mount.
        let point = tempfile::tempdir().unwrap();
        let volume = Volume::mount(FileSystem::Ext4, point.path()).unwrap();
        start_pacemaker(&pair, &volume);
        let standby = "pcs node standby";
        let unstandby = "pcs node unstandby --wait=180";
        pair.plain_samba_loses_the_handle(standby, unstandby).await;

        let mut setup = pair.install().await;
        for step in &mut setup {
            step.block = step.block.replace(" --restart-samba", "");
        }
        pair.follow(&steps(pair.guide, "Install"));
        pair.follow(&setup);
        let guide = steps(pair.guide, "Add Holdfast");
        pair.follow(&guide[..1]);
        pair.machines[0].run("ocf-tester -n test /usr/lib/ocf/resource.d/holdfast/ready");
        let active = pair.active();
        assert_eq!(pair.machines[active].run("systemctl show --property Restart smbd"), "Restart=no\n");
        pair.finish(&guide[1..]).await;
        assert_eq!(pair.machines[1 - active].main_pid("smbd"), "0\n");
        let status = pair.machines[0].run("crm_mon -1; corosync-quorumtool");
        assert!(!status.contains("Failed") && status.contains("Quorate Qdevice"), "{status}");

        let file = &mut pair.open("report").await;
        pair.survives_faults_of_the_sidecar(file).await;
        let status = pair.machines[0].run("crm_mon -1");
        assert!(status.contains("not ready: no leader with a quorum"), "{status}");
        pair.survives(file, "pcs node standby", running(standby)).await.run(unstandby);
        pair.needs_the_check(file, &guide[guide.len() - 1..]).await;

        let dir = pair.site.dir().to_owned();
        let cut_power = |machine: &mut Machine| {
            machine.cut_power();
            fs::write(dir.join(format!("{}.off", machine.name)), "").unwrap();
        };
        pair.survives(file, "a power cut", cut_power).await;
    });
}

#[test(Samba, Networks, Systemd, Manual, Packages(&["keepalived", "nftables"]))]
fn under_keepalived_every_fault_ends_at_the_other_node() {
    in_own_network(async {
        let is_eligible = "journalctl -u keepalived | grep 'Entering .* STATE' | tail -n 1 | grep -v FAULT";
        let mut pair = Pair::boot("keepalived.md", is_eligible);
        for server in pair.servers() {
            let plain = format!(
                "vrrp_instance files {{\ninterface eth0\nvirtual_router_id 10\npriority 100\n\
                 virtual_ipaddress {{\n{ADDRESS}/24\n}}\n}}\n"
            );
            fs::write(server.path("/etc/keepalived/keepalived.conf"), plain).unwrap();
            server.run("systemctl start keepalived");
            pair.active();
        }
        pair.plain_samba_loses_the_handle("systemctl stop keepalived", "systemctl start keepalived").await;

        pair.follow(&pair.install().await);
        let guide = steps(pair.guide, "Add Holdfast");
        pair.finish(&guide).await;

        let file = &mut pair.open("report").await;
        pair.survives_faults_of_the_sidecar(file).await;
        pair.survives(file, "no smbd", running("systemctl stop smbd")).await.run("systemctl start smbd");
        let node = pair.active() + 1;
        let drain = format!("holdfast nodes drain {node}");
        pair.survives(file, "a drain", running(&drain)).await.run(&format!("holdfast nodes undrain {node}"));
        pair.needs_the_check(file, &guide).await;
        pair.survives(file, "a power cut", Machine::cut_power).await;
    });
}
