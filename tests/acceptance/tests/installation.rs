//! Follows the guides in `docs/operating` as an administrator would. The tests begin by installing the Debian
//! package, and go as far as checking that an open file survives the death of its server. The commands are
//! read from the guides.
//!
//! Each of the three machines is a copy of the machine that runs the test, and boots its own systemd (see
//! `tests/machine/boot`).

use std::sync::{
    Arc,
    atomic::{AtomicBool, AtomicU64, Ordering},
};

use nix::sched::{CloneFlags, unshare};

use crate::{
    booted::{
        MACHINES, Machine, SHARE, Step, connect, follow, follow_on, in_own_network, package, shell, steps,
    },
    prelude::*,
};

#[test(Samba, Smbclient, Networks, Systemd, Long, Alone)]
fn the_guides_lead_from_the_package_to_a_protected_file_and_back() {
    with_addresses(install_and_use(samba()));
}

/// The servers start without any preparation for a cluster. Their names differ, and the user account exists
/// only on the first.
#[test(Samba, Smbclient, Networks, Systemd, Ci, Alone)]
fn three_commands_lead_from_plain_samba_to_a_green_status_with_a_public_address() {
    in_own_network(async {
        let site = SambaSite::new(samba()).unwrap();
        package(site.dir());
        let mut machines = MACHINES.map(|machine| Machine::boot_connected(machine, site.dir()));
        machines[0].serve(&site, "");
        machines[1].configure_samba(&site, "");
        machines[1].run("sed -i '/netbios name/d' /etc/samba/smb.conf && systemctl restart smbd");
        let guide = steps("pair.md", "Set up");
        let (installation, setup) = guide.split_first().unwrap();
        follow(installation, &machines);

        assert!(machines[0].run("! holdfast init 2>&1").contains("Give --storage"));
        let refusal = machines[0].run("! holdfast init --storage self-fencing 2>&1");
        for expected in ["is active-passive", "clustering = yes", "--restart-samba --write-smb-conf"] {
            assert!(refusal.contains(expected), "{refusal}");
        }
        machines[0].run("test ! -e /etc/holdfast/holdfast.toml && ! grep clustering /etc/samba/smb.conf");

        setup.iter().for_each(|step| follow(step, &machines));
        for machine in &machines {
            let own = setup.iter().filter(|step| step.text.contains(&format!("On `{}`", machine.name)));
            let commands: usize = own.map(|step| step.block.replace("\\\n", " ").lines().count()).sum();
            assert!((1..=3).contains(&commands), "{commands} commands on {}", machine.name);
            machine.until_healthy();
            let configuration = "cat /etc/holdfast/holdfast.toml";
            assert_eq!(machine.run(configuration), machines[0].run(configuration));
        }
        machines[0].run("! grep -F 192.0.2.10 /etc/holdfast/*.toml");
        machines[2].run("test ! -e /etc/holdfast/clusterd.key && ! systemctl is-active holdfast-clusterd");

        steps("operating.md", "Add a user").iter().for_each(|step| follow(step, &machines));
        machines[1].run("(echo secret; echo secret) | smbpasswd -s -a bob");
        for mut step in steps("operating.md", "Add a share") {
            step.block =
                step.block.replace("/srv/data/plans", make_dir(&site.dir().join("plans")).to_str().unwrap());
            follow(&step, &machines);
        }
        wait::blocking_until!(
            machines[2].run("holdfast shares | grep plans || true").contains(" protected"),
            "the share"
        );
        machines[2].run("smbclient //192.0.2.10/plans --user bob%secret --command 'put /etc/hosts plan'");

        let client = Client::new(site.credentials());
        let (_session, share) = connect(&client, "192.0.2.10").await;
        let open = open_durable(&share, "report").await;
        let serving = machines.iter().position(|machine| machine.run("ip address").contains(" 192.0.2.10/"));
        machines[serving.unwrap()].cut_power();
        let (_session, share) = connect(&client, "192.0.2.10").await;
        reclaim(&share, &open).await.unwrap();
    });
}

#[test(Samba, Networks, Systemd, Long, Alone)]
fn one_page_leads_from_plain_samba_to_a_cluster_whose_samba_is_then_updated() {
    in_own_network(async {
        let site = SambaSite::new(samba()).unwrap();
        package(site.dir());
        let names = [MACHINES[0], MACHINES[1], ("files3", MACHINES[2].1)];
        let mut machines = names.map(|machine| Machine::boot_connected(machine, site.dir()));
        machines[0].serve(&site, "");
        machines[1..].iter().for_each(|machine| machine.configure_samba(&site, ""));
        steps("cluster.md", "Set up").iter().for_each(|step| follow(step, &machines));
        let client = Client::new(site.credentials());
        let (_session, share) = connect(&client, "192.0.2.10").await;
        let open = open_durable(&share, "report").await;
        let serving = machines.iter().position(|machine| machine.run("ip address").contains(" 192.0.2.10/"));
        assert_eq!(serving, Some(0));

        machines.iter().for_each(|machine| _ = machine.run("systemctl disable nmbd samba-ad-dc"));
        let mut open = open;
        for (number, mut step) in steps("upgrade.md", "With clusterd").into_iter().enumerate() {
            step.text = step.text.replace("`files2`", "`files2` and `files3`");
            follow(&step, &machines);
            if number == 2 {
                open = reclaim(&connect(&client, "192.0.2.10").await.1, &open).await.unwrap();
            }
        }
        machines.iter().for_each(Machine::until_healthy);

        let serving = machines.iter().position(|machine| machine.run("ip address").contains(" 192.0.2.10/"));
        machines[serving.unwrap()].cut_power();
        reclaim(&connect(&client, "192.0.2.10").await.1, &open).await.unwrap();
    });
}

/// The password changes while the cluster runs, so only the databases of `clusterd` have the new one.
#[test(Samba, Networks, Systemd, Long, Alone)]
fn a_pair_keeps_its_accounts_when_holdfast_is_switched_off() {
    in_own_network(async {
        let site = SambaSite::new(samba()).unwrap();
        package(site.dir());
        let machines = MACHINES.map(|machine| Machine::boot_connected(machine, site.dir()));
        machines[..2].iter().for_each(|machine| machine.serve(&site, ""));
        steps("pair.md", "Set up").iter().for_each(|step| follow(step, &machines));
        let credentials = Credentials { password: "changed".to_owned(), ..site.credentials() };
        machines[1].run(&format!("(echo changed; echo changed) | smbpasswd -s {}", credentials.user));
        // An empty share gets its mark from the first client.
        drop(connect(&Client::new(credentials.clone()), "192.0.2.10").await);

        for section in ["Stop Samba", "Take the accounts out of clusterd", "Start plain Samba"] {
            steps("switch-off.md", section).iter().for_each(|step| follow(step, &machines));
        }
        assert_plain_samba_serves(&machines, credentials).await;
        let said = machines[1].run("dpkg --purge holdfast 2>&1");
        assert!(said.contains("# For Holdfast:") && said.contains("/var/backups/holdfast."), "{said}");

        // Only the mark on the storage hinders a new cluster, and its options can be corrected.
        machines[1].run("dpkg --install *.deb");
        let refusal = machines[1].run("! holdfast init --topology separate --storage drbd --no-start 2>&1");
        assert!(refusal.contains("holdfast:replaces"), "{refusal}");
        let remove_mark = format!("setfattr -x user.dosstream.holdfast {:?}", site.share_dir());
        machines[1].run(&remove_mark);
        machines[1].run("holdfast init --topology separate --storage drbd --no-start");
        machines[1].run("rm /etc/holdfast/holdfast.toml");
        for kind in ["drbd", "self-fencing"] {
            machines[1].run(&format!("holdfast init --storage {kind} --write-smb-conf --no-start"));
        }
        assert_eq!(machines[1].run("grep ^kind /etc/holdfast/holdfast.toml"), "kind = \"self-fencing\"\n");

        machines[1].run("systemctl disable smbd");
        let said = machines[1].run("holdfast init --write-smb-conf --restart-samba");
        assert!(said.contains("systemctl enable smbd"), "{said}");
        machines[1].run("systemctl is-active holdfast-clusterd && testparm -s | grep ctdb:locking.tdb");

        machines[1].run(&format!("systemctl stop smbd; {remove_mark} || true"));
        // Enabling the unit also creates its alias `smb`.
        machines[0].run("dpkg --purge holdfast && dpkg --install *.deb && systemctl reenable smbd");
        let said = machines[0]
            .run("holdfast init --address 192.0.2.1 --storage self-fencing --write-smb-conf --restart-samba");
        assert!(!said.contains("does not start at boot"), "{said}");
    });
}

#[test(Samba, Networks, Systemd, Manual, Alone)]
fn holdfast_is_switched_off_and_on_again_on_separate_servers() {
    in_own_network(async {
        let site = SambaSite::new(samba()).unwrap();
        package(site.dir());
        let machines = MACHINES.map(|machine| Machine::boot_connected(machine, site.dir()));
        machines[..2].iter().for_each(|machine| machine.serve(&site, "bind interfaces only = no"));
        steps("install.md", "Install").iter().for_each(|step| follow(step, &machines));

        for section in ["Stop Samba", "Start plain Samba"] {
            steps("switch-off.md", section).iter().for_each(|step| follow(step, &machines));
        }
        assert_plain_samba_serves(&machines, site.credentials()).await;

        steps("switch-off.md", "Switch it on again").iter().for_each(|step| follow(step, &machines));
        machines.iter().for_each(Machine::until_healthy);
    });
}

/// Checks that no part of Holdfast runs, and that a client can write through the clients' address.
async fn assert_plain_samba_serves(machines: &[Machine], credentials: Credentials) {
    for machine in machines {
        machine.run("! systemctl is-active holdfast holdfast-clusterd");
    }
    let mapped = machines[0].run(&format!("cat /proc/{}/maps", machines[0].main_pid("smbd").trim()));
    assert!(!mapped.contains("libholdfast"), "{mapped}");
    let (_session, share) = connect(&Client::new(credentials), "192.0.2.10").await;
    open_durable(&share, "report").await.write(0, b"data").await.unwrap();
}

#[test(Samba, Networks, Systemd, Long, Alone)]
fn the_guide_leads_to_a_green_status_with_debians_own_smb_conf() {
    with_addresses(async {
        let site = SambaSite::new(samba()).unwrap();
        package(site.dir());
        let machines = install(&site, "include = /usr/share/samba/smb.conf\n");
        machines.iter().for_each(Machine::until_healthy);

        let list = machines[1].run("grep ^unprotected_shares /etc/holdfast/holdfast.toml");
        assert!(list.contains("print$") && !list.contains(SHARE), "{list}");
    });
}

#[test(Samba, Networks, Systemd, Long, Alone)]
fn a_restart_of_the_sidecar_keeps_smbd_and_a_stop_gets_no_machine_rebooted() {
    with_addresses(async {
        let site = SambaSite::new(samba()).unwrap();
        package(site.dir());
        let machines = install(&site, "");
        let [agent, calls] = ["agent", "calls"].map(|name| site.dir().join(name));
        write_program(&agent, &format!("cat >>{calls:?}"));
        for machine in &machines[..2] {
            machine.run(&format!(
                r#"cd /etc/holdfast; umask 077; mkdir fence; echo agent={agent:?} | tee fence/files1 fence/files2
                sed -i 's/^kind = .*/kind = "fence-agent"\nfence_after_ms = 0/' holdfast.toml
                systemctl restart holdfast"#
            ));
        }
        let was_rebooted = || fs::read_to_string(&calls).unwrap().contains("reboot");
        machines.iter().for_each(Machine::until_healthy);
        let smbd = "systemctl show --property MainPID smbd";
        let before = machines[0].run(smbd);
        machines[0].run("systemctl restart holdfast");
        machines[0].until_healthy();
        assert_eq!(machines[0].run(smbd), before);

        // Whether systemd's signal hits a program that the sidecar has just started is a matter of chance.
        for _ in 0..5 {
            machines[0].run("systemctl stop holdfast; systemctl start holdfast");
            machines[0].until_healthy();
        }
        machines[0].run("systemctl stop holdfast");
        wait::blocking_until!(
            wait::is(machines[0].run("journalctl -u holdfast"), |log| log.matches("being stopped").count()
                == 6),
            "a release at each stop"
        );
        wait::let_pass("the timeout of the node", Duration::from_secs(15)).await;
        assert!(!was_rebooted());

        // The control: the node is fenced if its sidecar falls silent without a clean stop.
        machines[0].run("systemctl start holdfast");
        machines.iter().for_each(Machine::until_healthy);
        machines[0].run("systemctl kill --signal STOP holdfast");
        wait::blocking_until!(was_rebooted(), "the fence");
    });
}

#[test(Samba, Networks, Systemd, Manual, Alone)]
fn the_guide_updates_samba_on_separate_servers_under_a_busy_client() {
    with_addresses(async {
        let site = SambaSite::new(samba()).unwrap();
        package(site.dir());
        let machines = install(&site, "");
        // The client tries each server, as a load balancer would.
        machines[..2].iter().for_each(declare_own_addresses);
        let writes = Arc::<AtomicU64>::default();
        let is_done = Arc::<AtomicBool>::default();
        let client =
            tokio::spawn(keep_writing(Client::new(site.credentials()), writes.clone(), is_done.clone()));
        wait::until!(writes.load(Ordering::SeqCst) > 100, "the client writes");
        machines.iter().for_each(Machine::until_healthy);

        crate::booted::update_samba("Separate servers", &machines);

        is_done.store(true, Ordering::SeqCst);
        assert_eq!(client.await.unwrap(), 2, "the client has moved with each drain");
    });
}

pub(crate) fn with_addresses(test: impl Future<Output = ()>) {
    // This thread, and everything that it starts, gets a network of its own.
    unshare(CloneFlags::CLONE_NEWNET).expect("root makes namespaces; a container needs CAP_SYS_ADMIN");
    // Also add a spare address. The test moves a machine to that address when it follows the guide's section
    // "Change an address".
    let addresses = MACHINES.iter().map(|(_, address)| *address).chain(["192.0.2.4"]);
    // Without the route, a client would have the address of its server, which every node has here too.
    let add =
        |it| format!("ip address add {it}/24 dev lo; ip route replace local {it} dev lo src 127.0.0.1;");
    let addresses: String = addresses.map(add).collect();
    shell(&format!("ip link set lo up; {addresses}"));
    let runtime = tokio::runtime::Builder::new_multi_thread().enable_all().build().unwrap();
    runtime.block_on(test);
}

/// Appends to twenty files in turn, and moves to the other file server whenever its connection ends. Checks
/// all writes at the end, and returns the number of moves.
async fn keep_writing(client: Client, writes: Arc<AtomicU64>, is_done: Arc<AtomicBool>) -> usize {
    const FILES: u64 = 20;
    let mut moves = 0;
    let mut opens = Vec::new();
    let (_, share) = connect(&client, MACHINES[0].1).await;
    for file in 0..FILES {
        opens.push(share.create(CreateRequest::durable_v2_with_lease(file.to_string())).await.unwrap());
    }
    while !is_done.load(Ordering::SeqCst) {
        let number = writes.load(Ordering::SeqCst);
        if opens[(number % FILES) as usize].write(number / FILES * 8, &number.to_be_bytes()).await.is_ok() {
            writes.store(number + 1, Ordering::SeqCst);
            wait::let_pass("the pace of the writes", Duration::from_millis(1)).await;
            continue;
        }
        moves += 1;
        let (_, share) = connect(&client, MACHINES[moves % 2].1).await;
        for open in &mut opens {
            *open = reclaim(&share, open).await.unwrap();
        }
    }
    for number in 0..writes.load(Ordering::SeqCst) {
        assert_eq!(
            opens[(number % FILES) as usize].read(number / FILES * 8, 8).await.unwrap(),
            number.to_be_bytes()
        );
    }
    moves
}

/// Says that the clients find another server by themselves.
fn declare_own_addresses(machine: &Machine) {
    machine.run(
        r#"sed -i 's,^# failover_addresses.*,failover_addresses = ["192.0.2.0/24"],' /etc/holdfast/holdfast.toml
           systemctl restart holdfast"#,
    );
    machine.until_healthy();
}

/// Waits until the DFS link on the server `asked` refers clients to the server `expected`. The parameter
/// `smbclient` is a step from the guide. It contains the `smbclient` command that is used to follow the link.
fn wait_for_link(smbclient: &Step, machines: &[Machine], site: &SambaSite, asked: &str, expected: &str) {
    let Credentials { user, password } = site.credentials();
    let command = smbclient.block.replace("files1", asked).replace("alice", &user);
    let command = format!("PASSWD={password} {command}");
    wait::blocking_until!(
        {
            let shown = machines[2].run(&command);
            shown.contains(&format!("//{expected}/{SHARE}"))
        },
        "the link of {asked} leads to {expected}"
    );
}

/// Sets up a DFS namespace and opens a file. Then drains the first machine, so that the client moves to the
/// second.
async fn open_and_drain(
    namespace: &[Step],
    smbclient: &Step,
    machines: &[Machine],
    site: &SambaSite,
    client: &Client,
) -> Opened {
    let [files1, files2, _] = machines else { unreachable!("there are three") };
    namespace.iter().for_each(|step| follow(step, machines));
    let (_session, share) = connect(client, files1.address).await;
    let open = open_durable(&share, "report").await;
    wait::blocking_until!(files2.run("holdfast handles").contains("/report"), "files2 knows the open");
    // Windows would lose this handle, and so would a client that bypasses DFS.
    files2.until_status_warns(&["not known to lead to another server"]);
    for machine in [files1, files2] {
        declare_own_addresses(machine);
    }
    wait_for_link(smbclient, machines, site, "files2", "files1");
    // The guide has restarted the sidecars. Wait for their first checks, because until then no node can take
    // over clients.
    let may_drain = || files1.output("holdfast nodes drain --dry-run 1").status.success();
    wait::blocking_until!(may_drain(), "a node that can take over");

    files1.run("holdfast nodes drain 1");
    wait_for_link(smbclient, machines, site, "files1", "files2");
    let (_session, share) = connect(client, files2.address).await;
    let open = reclaim(&share, &open).await.unwrap();
    files1.run("holdfast nodes undrain 1");
    wait_for_link(smbclient, machines, site, "files1", "files2");

    let sites = steps("dfs.md", "Sites");
    follow(&sites[0], machines);
    let load = namespace.iter().find(|step| step.block.contains("holdfast doctor")).unwrap();
    follow(load, machines);
    let explained = files1.run(&sites[1].block);
    assert!(explained.contains("site hamburg") && explained.contains("nearest: files2"), "{explained}");
    open
}

/// Checks that no other process can take the sidecar's port during a restart or after a crash, and that a
/// stopped sidecar stays stopped.
fn restart_and_stop(machine: &Machine) {
    let socket = || machine.run(&format!("ss -Hlte src {}:7400 | grep -o 'ino:[0-9]*'", machine.address));
    let before = socket();
    let smbd = machine.main_pid("smbd");
    // Start an unprivileged process that keeps trying to bind the port, and exits when it succeeds.
    let listen = format!(r#"new IO::Socket::INET(LocalAddr=>"{}:7400",Listen=>1,Reuse=>1)"#, machine.address);
    let script = format!("select undef,undef,undef,0.005 until {listen}");
    machine.run(&format!("systemd-run --unit rival --uid nobody perl -MIO::Socket::INET -e '{script}'"));
    for command in ["systemctl restart holdfast", "systemctl kill --signal KILL holdfast"] {
        machine.run(command);
        machine.until_healthy();
        assert_eq!((socket(), machine.main_pid("smbd")), (before.clone(), smbd.clone()), "{command}");
    }
    machine.run("systemctl is-active rival");
    machine.run("systemctl stop holdfast");
    // The control: once the sidecar is stopped, the unprivileged process can bind the port.
    wait::blocking_until!(machine.main_pid("rival") == "0\n", "the user gets a free port");
    wait::blocking_until!(![&*smbd, "0\n"].contains(&&*machine.main_pid("smbd")), "smbd is restarted");
    assert_eq!(machine.main_pid("holdfast"), "0\n");
    machine.run("systemctl start holdfast");
    machine.until_healthy();
}

/// Boots the machines, and installs the package from the site's directory. `options` are added to the global
/// section of the file servers' `smb.conf`.
pub(crate) fn install(site: &SambaSite, options: &str) -> [Machine; 3] {
    let machines = MACHINES.map(|machine| Machine::boot(machine, site.dir()));
    machines[..2].iter().for_each(|machine| machine.serve(site, options));
    for step in steps("install.md", "Install") {
        let smbd = machines[0].main_pid("smbd");
        follow(&step, &machines);
        if !step.block.contains("holdfast init") {
            assert_eq!(machines[0].main_pid("smbd"), smbd, "{}", step.block);
        }
    }
    machines
}

async fn install_and_use(samba: SambaTools) {
    let site = SambaSite::new(samba).unwrap();
    package(site.dir());
    let mut machines = install(&site, "");
    let files1 = &machines[0];

    for machine in &machines {
        machine.run("! holdfast status | grep 'other settings'");
    }

    // Other users cannot lock Samba's databases.
    let readable = "find /run/samba -perm /077 -name locking.tdb -o -perm /077 -name brlock.tdb";
    assert_eq!(files1.run(readable), "");

    restart_and_stop(files1);

    for section in ["Remove a node", "Add a node"] {
        steps("nodes.md", section).iter().for_each(|step| follow(step, &machines));
    }

    // Check that an open file survives the death of its server, and that the DFS links lead the client to
    // that file.
    let client = Client::new(site.credentials());
    let mut namespace = steps("dfs.md", "Set it up");
    let smbclient = namespace.pop().unwrap();
    let open = open_and_drain(&namespace, &smbclient, &machines, &site, &client).await;
    machines[1].copy.kill().unwrap();
    wait_for_link(&smbclient, &machines, &site, "files1", "files1");
    let (session, share) = connect(&client, machines[0].address).await;
    let open = reclaim(&share, &open).await.unwrap();

    // A machine is replaced, and another one gets a new address.
    machines[1] = Machine::boot(MACHINES[1], site.dir());
    machines[1].serve(&site, "");
    namespace[..2].iter().for_each(|step| follow_on(&machines[1], step, &machines));
    let smbd = machines[0].main_pid("smbd");
    for section in ["Replace a machine", "Change an address"] {
        steps("nodes.md", section).iter().for_each(|step| follow(step, &machines));
    }
    assert_eq!(machines[0].main_pid("smbd"), smbd, "the other smbd goes on");

    let [mut files1, files2, vote] = machines;
    // Imitate Pacemaker, which starts smbd on the survivor only after it has moved the dead machine's
    // storage.
    files2.run("systemctl stop smbd");
    files1.copy.kill().unwrap();
    files2.run("systemctl start smbd");
    let (_session, share) = connect(&client, files2.address).await;
    let _open = reclaim(&share, &open).await.unwrap();
    drop(session);

    // Upgrading the package restarts nothing.
    let pids = || (files2.main_pid("smbd"), files2.main_pid("holdfast"));
    let before = pids();
    files2.run("dpkg --install *.deb");
    assert_eq!(pids(), before);
    // The running smbd still counts as protected, although the upgrade has replaced its library file.
    files2.run("holdfast doctor | grep 'ok *running smbd'");

    // Without Holdfast, smbd works as before.
    files2.run(&steps("nodes.md", "Uninstall")[0].block);
    let (_session, share) = connect(&client, files2.address).await;
    share.create(CreateRequest::new("report")).await.unwrap();
    assert!(
        !files2
            .run("cat /proc/$(systemctl show --property MainPID --value smbd)/environ")
            .contains("holdfast")
    );
    vote.run("dpkg --purge holdfast");
    assert!(!Path::new(&vote.path("/etc/holdfast")).exists());
}
