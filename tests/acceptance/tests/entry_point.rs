//! Tests `holdfast container` without a container engine. Each entry point runs as PID 1 in its own
//! namespaces, with the capabilities that both podman and Docker grant.

use std::{
    fs::File,
    net::SocketAddr,
    os::unix::net::UnixDatagram,
    process::{Command, Stdio},
};

use harness::{
    cluster::{RUN_AS, RUN_AS_HOLDFAST},
    machines::{Machine, enter_network},
    net,
    process::ProcessGroup,
};
use serde_json::Value;
use tempfile::TempDir;

use crate::prelude::*;

/// A script that stands in for a container engine. The arguments are the directory of the site, the host
/// name, and the program.
const ENGINE: &str = r#"
    cd "$1"; hostname "$2"
    mkdir -p "$2" scratch; mount -t tmpfs tmpfs scratch; mkdir scratch/etc scratch/work scratch/dev
    mount -t overlay -o lowerdir=/etc,upperdir=scratch/etc,workdir=scratch/work overlay /etc
    rm -rf /etc/holdfast /etc/hosts /etc/samba; mkdir /etc/samba
    ln -s "$1/hosts" /etc/hosts; cp smb.conf /etc/samba
    printf 'passwd: files\ngroup: files\nhosts: files\n' >/etc/nsswitch.conf
    echo anna:x:4321:4321::/:/bin/false >>/etc/passwd; echo anna:x:4321: >>/etc/group
    for device in null zero random urandom; do
        touch scratch/dev/$device; mount --bind /dev/$device scratch/dev/$device
    done
    mount --rbind scratch/dev /dev
    for dir in /run /var/lib /var/log /var/cache; do mount -t tmpfs -o mode=755 tmpfs $dir; done
    mkdir /var/lib/holdfast /var/lib/samba /var/log/samba /var/cache/samba
    mount --bind "$2" /var/lib/holdfast
    granted=+chown,+dac_override,+fowner,+fsetid,+kill,+net_bind_service,+setgid,+setuid
    exec setpriv --inh-caps -all --bounding-set -all,$granted "$3" container"#;

/// A preparation script that fails the first time it runs in each container.
const PREPARE: &str = r"mkdir /run/tried && exit 1
    pdbedit -L | grep -q anna || printf 'secret\nsecret\n' | pdbedit -a -t -u anna";

const GLOBAL: &str = "[global]
    netbios name = FILES
    clustering = yes
    load printers = no
    disable spoolss = yes";

const FOUNDERS: [&str; 3] = ["one", "two", "three"];

/// A temporary directory that holds the share, the hosts file, and the volumes and logs of all containers.
struct Site(TempDir);

struct Container {
    name: &'static str,
    engine: ProcessGroup,
    machine: Machine,
    log: PathBuf,
}

fn with_site(test: impl AsyncFnOnce(&Site)) {
    enter_network().unwrap();
    let site = Site(tempfile::tempdir().unwrap());
    set_mode(site.0.path(), 0o755);
    let share = make_dir(&site.path("share"));
    make_file(
        &site.path("smb.conf"),
        format!("{GLOBAL}\n[data]\nread only = no\npath = {}\n", share.display()),
    );
    make_file(&site.path("hosts"), "127.0.0.1 localhost\n");
    runner::block_on(test(&site));
}

fn set_environment(command: &mut Command, name: &str) {
    command.env(RUN_AS, RUN_AS_HOLDFAST).env("PATH", "/usr/sbin:/usr/bin:/sbin:/bin");
    command.env("HOLDFAST_SHIM", harness::shim().unwrap());
    command.env("HOLDFAST_SECRET", "s".repeat(32)).env("HOLDFAST_PEERS", FOUNDERS.join(","));
    // Use the `vm` profile, which has a longer timeout. Restarting a sidecar and electing a leader take
    // several syncs, and other tests use the same disk.
    command.env("HOLDFAST_PROFILE", "vm");
    command.env("HOLDFAST_PREPARE", PREPARE).env("HOLDFAST_UI", "0.0.0.0:8400");
    if !FOUNDERS.contains(&name) {
        command.env("HOLDFAST_ADDRESS", format!("{name}:7411"));
    }
}

impl Site {
    fn path(&self, name: &str) -> PathBuf {
        self.0.path().join(name)
    }

    /// Starts a container with a new IP address.
    fn start(&self, name: &'static str) -> Container {
        self.start_with(name, |_, _| ())
    }

    fn start_with(&self, name: &'static str, change: impl FnOnce(&Machine, &mut Command)) -> Container {
        let machine = Machine::separate();
        let hosts = fs::read_to_string(self.path("hosts")).unwrap();
        let others = Vec::from_iter(hosts.lines().filter(|line| !line.ends_with(name))).join("\n");
        make_file(&self.path("hosts.new"), format!("{others}\n{} {name}\n", machine.address()));
        fs::rename(self.path("hosts.new"), self.path("hosts")).unwrap();

        let log = self.path(&format!("{name}.log"));
        let output = File::create(&log).unwrap();
        let mut command = machine.enter(Path::new("unshare"));
        command.args(["--pid", "--kill-child", "--mount-proc", "sh", "-ec", ENGINE, "engine"]);
        command.arg(self.0.path()).args([name, PROGRAM]).stdout(output.try_clone().unwrap()).stderr(output);
        set_environment(&mut command, name);
        change(&machine, &mut command);
        Container { name, engine: ProcessGroup::spawn(command).unwrap(), machine, log }
    }

    async fn start_founders(&self) -> [Container; 3] {
        let founders = FOUNDERS.map(|name| self.start(name));
        for founder in &founders {
            founder.until_ready().await;
        }
        founders
    }
}

impl Container {
    fn log(&self) -> String {
        String::from_utf8_lossy(&fs::read(&self.log).unwrap()).into_owned()
    }

    async fn until_logged(&self, text: &str) {
        wait::until!(self.log().contains(text), "{text:?} in the log of {}", self.name);
    }

    async fn get(&self, path: &str) -> Option<u16> {
        net::http(self.machine.endpoint(7480), "GET", path, self.name).await.ok().map(|(status, _)| status)
    }

    async fn until_ready(&self) {
        wait::until!(self.get("/readyz").await == Some(200), "the readiness of {}", self.name);
        assert!(!self.log().contains("no node can take over;"));
    }

    /// Waits for a child process of `parent` whose name or first argument is `argument`, and returns its PID.
    fn child(&self, parent: i32, argument: &str) -> Pid {
        let is_wanted = |pid: &i32| {
            let read = |file| fs::read_to_string(format!("/proc/{pid}/{file}")).unwrap_or_default();
            let status = read("status");
            // Also match the process name, because `smbd` may overwrite its arguments.
            let is_named = status.starts_with(&format!("Name:\t{argument}\n"));
            status.contains(&format!("PPid:\t{parent}\n"))
                && (is_named || read("cmdline").split('\0').nth(1) == Some(argument))
        };
        Pid::from_raw(wait::blocking_until!(
            self.machine.processes(|_| true).into_iter().find(is_wanted),
            "{argument}"
        ))
    }

    fn entry_point(&self) -> Pid {
        self.child(self.engine.pid(), "container")
    }

    fn daemon(&self, name: &str) -> Pid {
        self.child(self.entry_point().as_raw(), name)
    }

    async fn kill_daemon(&self, name: &str) {
        let old = self.daemon(name);
        kill(old, Signal::SIGKILL).unwrap();
        assert_eq!(self.get("/livez").await, Some(200));
        wait::until!(self.daemon(name) != old && kill(old, None).is_err(), "the restart of {name}");
    }

    fn signal(&self, signal: Signal) {
        kill(self.entry_point(), signal).unwrap();
    }

    /// Waits for the container to exit, and returns its log.
    async fn ended(mut self, is_success: bool) -> String {
        let status = self.engine.wait(Duration::from_secs(40)).await.expect("it ends in time");
        assert_eq!(status.success(), is_success);
        self.log()
    }

    /// Runs a command in the container, like `docker exec`, and returns its JSON output.
    fn exec(&self, arguments: &str) -> Vec<Value> {
        let mut command = Command::new("nsenter");
        command.args([
            "--mount",
            "--pid",
            "--net",
            "--uts",
            "--target",
            &self.entry_point().to_string(),
            PROGRAM,
        ]);
        command.args(arguments.split(' ')).args(["--output", "json"]).stderr(Stdio::inherit());
        set_environment(&mut command, self.name);
        let output = command.output().unwrap();
        assert!(output.status.success(), "{arguments}: {output:?}");
        String::from_utf8_lossy(&output.stdout)
            .lines()
            .map(|line| serde_json::from_str(line).unwrap())
            .collect()
    }

    /// Returns the ids of the nodes in this container's cluster.
    fn ids(&self) -> Vec<u64> {
        self.exec("nodes list").iter().map(|node| node["node_id"].as_u64().unwrap()).collect()
    }

    async fn connect(&self, client: &Client) -> Tree {
        let connect = async |address: SocketAddr| {
            client.connect(address).await?.tree_connect(&format!(r"\\{}\data", address.ip())).await
        };
        wait::until!(connect(self.machine.endpoint(445)).await, "the share at {}", self.name)
    }

    async fn write_report(&self) -> (Client, Opened) {
        let client = Client::new(Credentials::new("anna", "secret"));
        let open = open_durable(&self.connect(&client).await, "report").await;
        open.write(0, b"draft").await.unwrap();
        (client, open)
    }

    async fn reclaim_report(&self, client: &Client, open: &Opened) -> Opened {
        let open = reclaim(&self.connect(client).await, open).await.unwrap();
        assert_eq!(open.read(0, 5).await.unwrap(), b"draft");
        open
    }
}

impl Drop for Container {
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!("The log of {}:\n{}", self.name, self.log());
        }
    }
}

#[test(Samba, Mounts, Networks, Long)]
fn an_open_file_survives_killed_daemons_a_stopped_container_and_a_killed_one() {
    with_site(async |site| {
        let [one, two, three] = site.start_founders().await;
        assert_eq!(one.get("/metrics").await, Some(200));
        one.until_logged("http://127.0.0.1:8400/").await;
        let syslog = format!("/proc/{}/root/dev/log", one.entry_point());
        UnixDatagram::unbound().unwrap().send_to(b"<27>smbd[7]: hello", syslog).unwrap();
        one.until_logged("syslog: smbd[7]: hello").await;
        let (client, open) = one.write_report().await;

        one.kill_daemon("run").await;
        wait::let_pass("the service lease", Duration::from_secs(9)).await;
        open.write(0, b"draft").await.unwrap();
        for daemon in ["smbd", "clusterd"] {
            let old = two.machine.processes(|name| name.starts_with("smbd"));
            two.kill_daemon(daemon).await;
            wait::until!(
                old.iter().all(|pid| kill(Pid::from_raw(*pid), None).is_err()),
                "the end of {old:?}"
            );
            two.connect(&Client::new(client.credentials.clone())).await;
        }

        one.signal(Signal::SIGTERM);
        let log = one.ended(true).await;
        assert!(!log.contains("without a complete drain"), "{log}");
        let open = two.reclaim_report(&client, &open).await;
        let one = site.start("one");
        let four = site.start("four");
        one.until_logged("undid the drain").await;
        one.until_ready().await;
        four.until_ready().await;
        assert_eq!(four.ids(), [1, 2, 3, 4]);

        two.signal(Signal::SIGKILL);
        four.reclaim_report(&client, &open).await;
        three.until_ready().await;
    });
}

#[test(Samba, Mounts, Networks, Long)]
fn all_containers_stop_at_once_and_return_with_their_handles_and_an_operators_drain() {
    with_site(async |site| {
        let founders = site.start_founders().await;
        let (client, open) = founders[0].write_report().await;
        founders[0].exec("nodes drain three --force");
        founders.iter().for_each(|founder| founder.signal(Signal::SIGTERM));
        for founder in founders {
            founder.ended(true).await;
        }

        let [one, two, three] = FOUNDERS.map(|name| site.start(name));
        one.until_ready().await;
        two.until_ready().await;
        two.reclaim_report(&client, &open).await;
        three.until_logged("holdfast nodes undrain three").await;
        assert_eq!(three.get("/readyz").await, Some(503));
        three.exec("nodes undrain three");
        three.until_ready().await;
    });
}

#[test(Samba, Mounts, Networks, Long)]
fn a_founder_with_an_empty_volume_finds_its_cluster_even_after_a_partition_and_its_removal() {
    with_site(async |site| {
        let [mut one, two, _three] = site.start_founders().await;
        for (is_removed, ids) in [(false, [1, 2, 3]), (true, [2, 3, 4])] {
            one.signal(if is_removed { Signal::SIGTERM } else { Signal::SIGKILL });
            one.ended(is_removed).await;
            if is_removed {
                two.exec("nodes remove one");
            }
            fs::remove_dir_all(site.path("one")).unwrap();

            one = site.start_with("one", |machine, _| machine.drop_packets(true));
            one.until_logged("waiting for all nodes of a new cluster").await;
            one.machine.drop_packets(false);

            one.until_ready().await;
            assert_eq!(one.ids(), ids);
            assert!(!one.log().contains("a new cluster is formed"));
        }
    });
}

#[test(Samba, Mounts, Networks, Long)]
fn the_lines_that_smb_conf_lacks_are_named() {
    with_site(async |site| {
        replace_in(&site.path("smb.conf"), GLOBAL, "[global]");
        let one = site.start_with("one", |_, command| _ = command.env_remove("HOLDFAST_PREPARE"));
        let log = one.ended(false).await;
        assert!(log.contains("clustering = yes"), "{log}");
    });
}
