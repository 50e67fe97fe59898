//! Tests what a CTDB administrator relies on: the migration and its rollback, the `ctdb` command, and the
//! witness service.

use std::process::Stdio;

use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};

use super::ctdb;
use crate::booted::{
    MACHINES, Machine, SHARE, Step, connect, follow, in_own_network, package, steps, update_samba,
};
use crate::false_greens::damages::Site;
use crate::moved_addresses::until_known;
use crate::prelude::*;

const PUBLIC: &str = "192.0.2.100";

/// Runs the steps of a guide, pausing between them. Returns how long a client was without service, not
/// counting the pauses.
async fn outage(steps: &[Step], machines: &[Machine], client: &Client) -> Duration {
    const PAUSE: Duration = Duration::from_secs(15);
    let began = Instant::now();
    for step in steps {
        wait::let_pass("a pause of the administrator", PAUSE).await;
        follow(step, machines);
    }
    // Wait until a machine has the public address. If we connected before then, the attempt would take
    // seconds to fail.
    let has_address = |machine: &Machine| machine.run("ip address").contains(PUBLIC);
    wait::until!(machines[..2].iter().any(has_address), "the public address");
    connect(client, PUBLIC).await.1.create(CreateRequest::new("file")).await.unwrap().close().await.unwrap();
    began.elapsed() - PAUSE * steps.len() as u32
}

/// Starts CTDB on the file servers, with the share in its registry. `public` is a line of `public_addresses`.
fn start_ctdb(site: &SambaSite, [files1, files2, _]: &[Machine; 3], public: &str) {
    for machine in [files1, files2] {
        let options = "netbios name = FILES\nclustering = yes\ninclude = registry";
        fs::write(machine.path("/etc/samba/smb.conf"), format!("[global]\n{options}\n")).unwrap();
        machine.run(&format!(
            r"printf '[cluster]\ncluster lock = %s\n[legacy]\nrealtime scheduling = false\n' $PWD/lock >>/etc/ctdb/ctdb.conf
            cd /etc/ctdb; printf '192.0.2.1\n192.0.2.2\n' >nodes; echo {public} >public_addresses
            ln -s /usr/share/ctdb/events/legacy/50.samba.script events/legacy
            ln -s /bin/true events/legacy/91.lvs.script
            ln -s /bin/true events/legacy/99.site.script; systemctl enable --now ctdb"
        ));
    }
    wait::blocking_until!(files1.output("ctdb nodestatus all").status.success(), "a healthy CTDB");
    files1.run(&format!("net conf addshare {SHARE} {:?} writeable=y", site.share_dir()));
}

#[test(Samba, Ctdb, Networks, Systemd, Manual, Alone)]
fn the_guide_updates_samba_beside_ctdb() {
    in_own_network(async {
        let site = SambaSite::new(samba()).unwrap();
        package(site.dir());
        let machines = MACHINES.map(|machine| Machine::boot_connected(machine, site.dir()));
        start_ctdb(&site, &machines, "");
        let Credentials { user, password } = site.credentials();
        machines[0].run(&format!(r"printf '{password}\n{password}\n' | smbpasswd -sa {user}"));
        steps("from-ctdb.md", "Prepare").iter().for_each(|step| follow(step, &machines));
        for machine in &machines[..2] {
            // Remove the `[samba.clusterd]` section, so that Holdfast runs beside CTDB instead of replacing
            // it.
            machine.run(r"sed -i '/^\[samba.clusterd\]/d' /etc/holdfast/holdfast.toml");
            machine.run("systemctl enable holdfast && systemctl restart holdfast smbd");
        }
        machines[0].until_healthy();

        update_samba("Beside CTDB", &machines);

        machines[0].run("systemctl is-active ctdb");
        let (_session, share) = connect(&Client::new(site.credentials()), machines[0].address).await;
        open_durable(&share, "file").await;
    });
}

#[test(Samba, Ctdb, Networks, Systemd, Manual, Alone)]
fn the_guide_leads_from_a_running_ctdb_and_back() {
    in_own_network(async {
        let site = SambaSite::new(samba()).unwrap();
        package(site.dir());
        let machines = MACHINES.map(|machine| Machine::boot_connected(machine, site.dir()));
        let [files1, files2, _] = &machines;
        let Credentials { user, .. } = site.credentials();
        start_ctdb(&site, &machines, &format!("{PUBLIC}/24 eth0"));
        let with_password = |password| {
            files2.run(&format!(r"printf '{password}\n{password}\n' | smbpasswd -sa {user}"));
            Client::new(Credentials::new(&user, password))
        };
        let client = with_password("before");
        let sid = files1.run("net getlocalsid");
        let (session, _) = connect(&client, PUBLIC).await;

        steps("from-ctdb.md", "Prepare").iter().for_each(|step| follow(step, &machines));
        let check = files2.run("holdfast doctor || true");
        assert!(check.contains("no longer run: 05.system, 99.site"), "{check}");
        assert!(check.contains("no hook can replace these: 91.lvs"), "{check}");
        files1.until_status_warns(&["still uses CTDB"]);
        session.logoff().await.unwrap();
        let change = outage(&steps("from-ctdb.md", "Change"), &machines, &client).await;
        steps("from-ctdb.md", "Finish").iter().for_each(|step| follow(step, &machines));

        assert_eq!(files2.run("ctdb -X listnodes"), "|0|192.0.2.1|\n|1|192.0.2.2|\n");
        assert_eq!(files2.run("ctdb pnn; ONNODE_SSH=echo onnode -i 1 reached"), "1\n192.0.2.2 reached\n");
        assert!(files2.run("! ctdb scriptstatus 2>&1").contains("no event scripts run"));
        files1.run("holdfast nodes drain files2");
        wait::until!(files2.output("ctdb nodestatus").status.code() == Some(36), "a stopped node");
        assert!(!files2.output("ctdb enable").status.success());
        files1.until_healthy();
        files1.run(
            "holdfast nodes undrain files2; mkdir meanwhile; net conf addshare meanwhile $PWD/meanwhile",
        );
        files1.until_status_is(&[0, 1], &["Protected: "]);
        update_samba("With clusterd", &machines);

        let client = with_password("meanwhile");
        let back = steps("from-ctdb.md", "Go back");
        follow(&back[0], &machines);
        let way_back = outage(&back[1..4], &machines, &client).await;
        back[4..].iter().for_each(|step| follow(step, &machines));
        assert_eq!(files2.run("net getlocalsid; net conf listshares"), format!("{sid}{SHARE}\nmeanwhile\n"));
        eprintln!("no service for {change:.1?}, and for {way_back:.1?} on the way back");
    });
}

#[test(Samba, Long)]
async fn samba_does_not_start_until_the_databases_of_ctdb_are_imported() {
    let mut cluster = Cluster::start(all_active()).await.unwrap();
    cluster.kill_all().unwrap();
    // Imitate a former CTDB cluster: each node keeps only its databases, exported in CTDB's format.
    for node in 0..cluster.len() {
        let path = |name| cluster.config_file(node).with_file_name(name).display().to_string();
        let export = ["databases", "export", "--ctdb-node", &node.to_string(), &path("of-ctdb")];
        cluster.run(node, &export).await.unwrap();
        fs::remove_dir_all(path("databases")).unwrap();
    }
    cluster.start_sidecar(0).unwrap();
    cluster.wait_until("the sidecar", 0, |_| true).await.unwrap();
    // Force the quorum to discard the replicated state, which still contains the databases.
    cluster.run(0, &["quorum", "force", "--others-are-off"]).await.unwrap();

    cluster.start_clusterd(0).unwrap();

    cluster.wait_for_warning(0, "are not imported yet").await.unwrap();
    let refused = super::command(&cluster, 0, "net", &["conf", "listshares"]).output().await.unwrap();
    let said = String::from_utf8_lossy(&refused.stderr);
    assert!(!refused.status.success(), "{said}");
    let (_, advice) = said.split_once("Run `holdfast ").expect(&said);
    let remedy = Vec::from_iter(advice.split('`').next().unwrap().split(' '));
    let base = cluster.config_file(0).with_file_name("");
    let imported = cluster.holdfast(0, &remedy).env("CTDB_BASE", base).output().unwrap();
    assert!(imported.status.success(), "{imported:?}");
    cluster.start_smbd(0).await.unwrap();

    // The import on one node is enough: the other nodes receive the databases when they rejoin.
    (1..3).for_each(|node| cluster.start_sidecar(node).unwrap());
    wait::until!(cluster.run(0, &["quorum", "restore"]).await, "the others");
    cluster.start_all().await.unwrap();
    ConnectedClient::connect(&cluster, 2).await;
}

#[test(EverySamba, Ctdb, Manual)]
async fn the_ctdb_command_reads_as_with_ctdbd() {
    for options in all_active().plain_and_protected() {
        let mut cluster = Cluster::start(options).await.unwrap();
        let user = cluster.credentials().user;
        let _client = cluster.connect(&Client::new(cluster.credentials()), 1).await.unwrap();
        wait::until!(
            wait::is(ctdb(&cluster, 0, "nodestatus all"), |(exit_code, _)| *exit_code == 0),
            "healthy nodes"
        );
        for (command, text) in [
            ("status", "OK (THIS NODE)"),
            ("status", &format!("Leader:{}", ctdb(&cluster, 2, "leader").1.trim().parse::<u8>().unwrap())),
            ("pnn", "0\n"),
            ("nodestatus 0", "OK (THIS NODE)"),
            ("-n 2 ping", "response from 2"),
            ("-X listnodes", "|0|127."),
            ("uptime", "Ctdbd start time              : (000 00:0"),
            ("-n 2 getdbmap", "/passdb.tdb.2 PERSISTENT\n"),
            ("catdb passdb.tdb", &format!("USER_{user}")),
            ("catdb smbXsrv_tcon_global.tdb", "Dumped 1 records"),
        ] {
            let (code, output) = ctdb(&cluster, 0, command);
            assert!(code == 0 && output.contains(text), "{command}: {code}: {output}");
        }
        cluster.kill(2).unwrap();
        wait::until!(
            wait::is(ctdb(&cluster, 0, "nodestatus all"), |(exit_code, _)| *exit_code == 3),
            "a disconnected node"
        );
        assert_eq!(ctdb(&cluster, 0, "nodestatus").0, 0);
    }
}

/// The test reads the list of commands from the usage text of `ctdb`, so that it misses none.
#[test(Samba, Ctdb, Long)]
async fn each_ctdb_command_works_or_says_that_it_has_failed() {
    // The test skips these commands. The first five need no daemon or work only on a file. `ipinfo` needs a
    // public address, and is a part of the `ip` command.
    const LEFT_OUT: [&str; 6] = ["tickle", "checktcpport", "dumpdbbackup", "tfetch", "tstore", "ipinfo"];
    let cluster = Cluster::start(all_active()).await.unwrap();
    // In test mode, the `ctdb` tool looks for the event daemon's socket in the subdirectory `run` of its base
    // directory.
    let base = cluster.config_file(0).with_file_name("run");
    fs::create_dir(base.join("run")).unwrap();
    std::os::unix::fs::symlink("../eventd.socket", base.join("run/eventd.socket")).unwrap();
    wait::until!(ctdb(&cluster, 0, "nodestatus all").0 == 0, "healthy nodes");
    let working = format!(
        "version,status,nodestatus,ping,pnn,leader,runstate,uptime,getpid,listnodes,ip,ifaces,getdbmap,\
         getdbstatus passdb.tdb,catdb passdb.tdb,cattdb passdb.tdb,backupdb passdb.tdb {},process-exists {}",
        cluster.site().dir().join("passdb.backup").display(),
        cluster.smbd(0).pid().unwrap()
    );
    for command in working.split(',') {
        let (code, output) = ctdb(&cluster, 0, command);
        assert!(code == 0 && !output.is_empty(), "{command}: {code}: {output}");
    }

    let (_, usage) = ctdb(&cluster, 0, "-X");
    let lines = usage.split_once("Commands:").expect(&usage).1.lines();
    let names = lines.filter_map(|line| line.split_whitespace().next());
    let works = |name: &str| working.split([',', ' ']).any(|word| word == name);
    let others = Vec::from_iter(names.filter(|name| !works(name) && !LEFT_OUT.contains(name)));
    assert!(others.len() > 40 && others.contains(&"scriptstatus"), "{usage}");
    for command in others.into_iter().chain(["-n 1 shutdown", "natgw status", "writekey locking.tdb a b"]) {
        let command = if command == "event" { "event status legacy monitor" } else { command };
        let (code, output) = ctdb(&cluster, 0, command);
        assert!(code != 0 && output.contains("this ctdb command has failed"), "{command}: {code}: {output}");
    }
    assert!(ctdb(&cluster, 0, "disable").1.contains("holdfast nodes drain"));
}

#[test(Samba, Ctdb, Networks, Long)]
fn an_address_moves_with_its_handle_to_a_chosen_node_and_another_interface() {
    in_network(async {
        let mut site = Site::start(all_active()).await;
        site.sh(2, "ip link set eth1 down; ip link set eth1 name other; ip link set other up");
        let mut client = site.client().await;
        let cluster = &site.cluster.0;
        cluster.run(0, &["addresses", "move", "198.51.100.99", "3"]).await.unwrap_err();

        cluster.run(0, &["addresses", "move", "198.51.100.100", "3"]).await.unwrap();

        client.follow(cluster).await;
        assert_eq!(client.open.read(0, 4).await.unwrap(), b"data");
        client.session.drop_connection().await;
        wait::let_pass("the time after which an unused address returns", Duration::from_secs(10)).await;
        assert!(site.sh(2, "ip address show other").contains("198.51.100.100"));
        assert_eq!(ctdb(cluster, 1, "ip all"), (0, "Public IPs on ALL nodes\n198.51.100.100 2\n".into()));

        cluster.run(0, &["addresses", "add", "198.51.100.99"]).await.unwrap();
        cluster.run(0, &["addresses", "remove", "198.51.100.100"]).await.unwrap();
        let is_new = |list: String| list.contains("198.51.100.99") && !list.contains("198.51.100.100");
        wait::until!(is_new(ctdb(cluster, 1, "ip all").1), "the new list in `ctdb ip`");
    });
}

#[test(SambaVersion("4.22"), Ctdb, Networks, Manual)]
fn the_witness_tells_its_client_of_a_drain_and_of_a_death_as_with_ctdbd() {
    all_active().plain_and_protected().into_iter().for_each(|options| in_network(ask_the_witness(options)));
}

async fn ask_the_witness(options: ClusterOptions) {
    let mut site = Site::start(options).await;
    let tools = samba();
    let mut client = if site.cluster.0.has_holdfast() {
        Some(site.client().await)
    } else {
        site.give_ctdb_the_address().await;
        None
    };
    let program = tools.program("samba-dcerpcd").unwrap();
    site.sh(2, &format!("global rpc start on demand helpers = no; {program:?} -s $CONF --libexec-rpcds -D"));
    wait::until!(tokio::net::TcpStream::connect("198.51.100.12:135").await, "the endpoint mapper");
    let Credentials { user, password } = site.cluster.0.credentials();
    for node in [0, 1] {
        if client.is_none() {
            assert_eq!(
                ctdb(&site.cluster.0, 2, &format!("moveip 198.51.100.100 {node}")),
                (0, String::new())
            );
        }
        let mut command = tokio::process::Command::new(tools.program("rpcclient").unwrap());
        command.args(["-s/dev/null", &format!("-U{user}%{password}"), "ncacn_ip_tcp:198.51.100.12[sign]"]);
        let mut child =
            command.stdin(Stdio::piped()).stdout(Stdio::piped()).kill_on_drop(true).spawn().unwrap();
        let mut input = child.stdin.take().unwrap();
        let mut output = BufReader::new(child.stdout.take().unwrap()).lines();
        let mut ask = async |command: &str, wanted: &str| {
            input.write_all(format!("{command}\n").as_bytes()).await.unwrap();
            loop {
                let line =
                    timeout(wait::LIMIT, output.next_line()).await.expect(command).unwrap().expect(command);
                eprintln!("{line}");
                if line.contains(wanted) {
                    return line;
                }
            }
        };
        assert!(ask("GetInterfaceList", "198.51.100.100").await.contains("*+ "), "available at another node");
        let handle = ask("Register -1 -n holdfast -i 198.51.100.100 -c client", "1:").await;
        let notify = format!("AsyncNotify {}", handle.rsplit(' ').next().unwrap());
        let mut notified = std::pin::pin!(ask(&notify, "198.51.100.100 -> "));
        assert!(timeout(Duration::from_secs(2), &mut notified).await.is_err(), "nothing has happened");

        if let Some(client) = &client {
            until_known(&site.cluster.0, &client.session).await;
        }
        match node {
            0 if client.is_none() => assert_eq!(ctdb(&site.cluster.0, node, "disable").0, 0),
            0 => site.cluster.0.drain(node).await.unwrap(),
            _ => {
                site.sh(node, "ip link set eth1 down");
                site.cluster.0.kill(node).unwrap();
            }
        }

        assert!(notified.await.ends_with("Unavailable"));
        if let Some(client) = &mut client {
            client.follow(&site.cluster.0).await;
        }
    }
}
