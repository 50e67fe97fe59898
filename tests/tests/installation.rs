//! An administrator follows the guides in `docs/operating`, from the Debian package to an open file that
//! survives its machine. The commands are read from the guides.
//!
//! The three machines are copies of this one with a systemd of their own (`tests/machine/boot`).

use std::{
    env, fs,
    path::{Path, PathBuf},
    process::{Command, Output, Stdio},
    thread,
    time::{Duration, Instant},
};

use harness::{
    process::ProcessGroup,
    samba::{SambaSite, SambaTools},
    smb_client::{Client, CreateRequest, Credentials, Opened, Session, Tree},
    workload::reclaim,
};
use nix::sched::{CloneFlags, unshare};
use pulldown_cmark::{Event, Parser, Tag, TagEnd};

use crate::samba;

/// The machines of the guide and their addresses.
const MACHINES: [(&str, &str); 3] = [("files1", "192.0.2.1"), ("files2", "192.0.2.2"), ("vote", "192.0.2.3")];

/// The share of the guides.
const SHARE: &str = "projects";

/// The files to which the guides add sections.
const CONFIGURATIONS: [&str; 2] = ["/etc/samba/smb.conf", "/etc/holdfast/holdfast.toml"];

/// Means "it hangs".
const TIMEOUT: Duration = Duration::from_secs(60);

/// A copy of this machine. It ends with this value.
struct Machine {
    name: &'static str,
    address: &'static str,
    /// Its first process, as this machine sees it.
    pid: String,
    /// The directory that it shares with this machine.
    shared: PathBuf,
    copy: ProcessGroup,
}

impl Machine {
    fn boot((name, address): (&'static str, &'static str), shared: &Path) -> Self {
        let pid_file = shared.join(format!("{name}.pid"));
        // There may have been another machine with this name.
        let _ = fs::remove_file(&pid_file);
        let log = fs::File::create(shared.join(format!("{name}.log"))).unwrap();
        let mut boot = Command::new(Path::new(env!("CARGO_MANIFEST_DIR")).join("machine/boot"));
        boot.arg(name).arg(shared).stdout(log.try_clone().unwrap()).stderr(log);
        let copy = ProcessGroup::spawn(boot).unwrap();
        let pid = until(&format!("{name} is there"), || {
            fs::read_to_string(&pid_file).ok().map(|pid| pid.trim().to_owned()).filter(|pid| !pid.is_empty())
        });
        let machine = Self { name, address, pid, shared: shared.to_owned(), copy };
        let names = MACHINES.map(|(name, address)| format!("{address} {name}\n")).concat();
        fs::write(machine.path("/etc/hosts"), format!("127.0.0.1 localhost\n{names}")).unwrap();
        until(&format!("{name} has booted"), || {
            machine.output("systemctl is-system-running").status.success().then_some(())
        });
        machine
    }

    /// Runs a command in the shared directory, as an administrator does.
    fn output(&self, command: &str) -> Output {
        let mut enter = Command::new("nsenter");
        enter.current_dir(self.path("/"));
        enter.args(["--all", "--root", "--target", &self.pid, "--", "sh", "-c"]);
        enter.arg(format!("cd {} && {command}", self.shared.display()));
        enter.env_clear().env("PATH", "/usr/sbin:/usr/bin:/sbin:/bin");
        enter.stdin(Stdio::null()).output().unwrap()
    }

    /// Its standard output. It must succeed.
    #[track_caller]
    fn run(&self, command: &str) -> String {
        let output = self.output(command);
        let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
        let (out, error) = (text(&output.stdout), text(&output.stderr));
        assert!(output.status.success(), "{}: {command}: {}\n{out}{error}", self.name, output.status);
        out
    }

    /// A path in its file system, as this machine sees it.
    fn path(&self, path: &str) -> String {
        format!("/proc/{}/root{path}", self.pid)
    }

    /// The main process of a service: 0 if it does not run.
    fn main_pid(&self, service: &str) -> String {
        self.run(&format!("systemctl show --property MainPID --value {service}"))
    }

    /// Writes its smb.conf, with these further global options.
    fn configure_samba(&self, site: &SambaSite, options: &str) {
        let conf = format!(
            "[global]\nnetbios name = HOLDFAST\nserver role = standalone server\ninterfaces = {}/24\n\
             bind interfaces only = yes\ndisable netbios = yes\nload printers = no\n{options}\n\
             [{SHARE}]\npath = {}\nread only = no\n",
            self.address,
            site.share_dir().display()
        );
        fs::write(self.path("/etc/samba/smb.conf"), conf).unwrap();
    }

    /// Adds a section to the end of a configuration file. If the file has it already, it is replaced with
    /// everything after it.
    fn configure(&self, file: &str, section: &str) {
        let (file, header) = (self.path(file), section.lines().next().unwrap());
        let text = fs::read_to_string(&file).unwrap();
        let before = text.split_once(&format!("\n{header}\n")).map_or(&*text, |(before, _)| before);
        fs::write(file, format!("{before}\n{section}")).unwrap();
    }

    /// Makes a file server of it. All file servers have the same share and users.
    fn serve(&self, site: &SambaSite, options: &str) {
        self.configure_samba(site, options);
        self.run(&format!("cp {}/users/private/*.tdb /var/lib/samba/private/", site.dir().display()));
        self.run("systemctl restart smbd");
    }
}

/// Waits for a value.
#[track_caller]
fn until<T>(what: &str, mut value: impl FnMut() -> Option<T>) -> T {
    let deadline = Instant::now() + TIMEOUT;
    loop {
        if let Some(value) = value() {
            return value;
        }
        assert!(Instant::now() < deadline, "after {TIMEOUT:?} it is still not so that {what}");
        thread::sleep(Duration::from_millis(50));
    }
}

/// A block of commands in a guide, and the text before it since the last block.
struct Step {
    text: String,
    block: String,
}

/// The steps of one section of a guide.
fn steps(guide: &str, section: &str) -> Vec<Step> {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("../docs/operating").join(guide);
    let guide = fs::read_to_string(path).unwrap();
    let (mut steps, mut heading, mut is_heading) = (Vec::new(), String::new(), false);
    let (mut text, mut block, mut is_block) = (String::new(), String::new(), false);
    for event in Parser::new(&guide) {
        match event {
            Event::Start(Tag::Heading { .. }) => (heading, is_heading) = (String::new(), true),
            Event::End(TagEnd::Heading(_)) => (text, is_heading) = (String::new(), false),
            Event::Start(Tag::CodeBlock(_)) => is_block = true,
            Event::End(TagEnd::CodeBlock) => {
                is_block = false;
                let step = Step { text: std::mem::take(&mut text), block: std::mem::take(&mut block) };
                steps.extend((heading == section).then_some(step));
            }
            Event::Text(part) | Event::Code(part) if is_heading => heading += &part,
            Event::Text(part) if is_block => block += &part,
            Event::Text(part) => text += &part,
            Event::Code(part) => text += &format!("`{part}`"),
            Event::SoftBreak => text.push(' '),
            _ => {}
        }
    }
    assert!(!steps.is_empty(), "{section}");
    steps
}

/// Does a step on the machines that its text names, one after the other. The last sentence with a name
/// counts.
fn follow(step: &Step, machines: &[Machine]) {
    let named_in = |sentence: &str| {
        machines
            .iter()
            .filter(|machine| sentence.contains(&format!("`{}`", machine.name)))
            .collect::<Vec<_>>()
    };
    let named = step.text.rsplit(". ").map(named_in).find(|named| !named.is_empty());
    named
        .expect("a step names its machines")
        .into_iter()
        .for_each(|machine| follow_on(machine, step, machines));
}

/// Does a step on one of the machines: runs its commands, or adds a section to the file that the text names.
fn follow_on(machine: &Machine, step: &Step, machines: &[Machine]) {
    if step.block.starts_with('[') {
        let file = CONFIGURATIONS.into_iter().find(|file| step.text.contains(&format!("`{file}`")));
        return machine.configure(file.expect("a step names the file of a section"), &step.block);
    }
    for command in step.block.replace("\\\n", " ").lines() {
        match command.split_whitespace().collect::<Vec<_>>()[..] {
            // Between these machines there is no SSH.
            ["scp", .., from, to] => {
                let (address, to) = to.strip_prefix("root@").and_then(|to| to.split_once(':')).unwrap();
                let number = MACHINES.iter().position(|(_, known)| *known == address).unwrap();
                let paths = [machine.path(from), machines[number].path(to)];
                assert!(Command::new("cp").arg("-r").args(paths).status().unwrap().success(), "{command}");
            }
            ["holdfast", "status"] if step.text.contains("only observes") => {
                until("it observes", || {
                    let printed = String::from_utf8_lossy(&machine.output(command).stdout).into_owned();
                    (printed.matches("would have fenced").count() >= 2).then_some(())
                });
            }
            // The cluster needs a moment to form, and a sidecar to write the links.
            ["holdfast", "status"] | ["holdfast", "dfs", "show"] => {
                until(&format!("`{command}` reports no problem"), || {
                    machine.output(command).status.success().then_some(())
                });
            }
            // There is nobody to answer questions, and no network for recommended packages.
            ["apt", "install", ..] => drop(machine.run(&format!("{command} --yes --no-install-recommends"))),
            // These machines are virtual, too, and share their processors with other tests.
            ["holdfast", "init", ..] => drop(machine.run(&format!("{command} --profile vm"))),
            // So they have long times already. A change would take as long as these times.
            ["holdfast", "settings", ..] if !command.contains("observe") => {}
            _ => drop(machine.run(command)),
        }
    }
}

/// Makes the package in this directory, from the programs that the tests have built already.
fn package(dir: &Path) {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).parent().unwrap();
    let source = dir.join("holdfast");
    fs::create_dir(&source).unwrap();
    let copy = r#"cp -r *.md LICENSE-* debian deploy docs packaging "$0""#;
    assert!(Command::new("sh").args(["-c", copy]).arg(&source).current_dir(root).status().unwrap().success());

    let built = dir.join("built");
    fs::create_dir(&built).unwrap();
    let holdfast = Path::new(env!("CARGO_BIN_EXE_demo")).with_file_name("holdfast");
    assert!(holdfast.exists(), "{} is missing: cargo build -p holdfast-node", holdfast.display());
    std::os::unix::fs::symlink(holdfast, built.join("holdfast")).unwrap();
    let shim = holdfast_tdb::built_library_path().unwrap();
    std::os::unix::fs::symlink(shim, built.join("libholdfast_tdb.so")).unwrap();

    // `make deb` also writes checksums for an archive, which takes as long as the rest.
    let made = Command::new("debian/rules")
        .args(["clean", "binary"])
        .current_dir(&source)
        .env("HOLDFAST_BUILT", built)
        .env("DEB_BUILD_OPTIONS", "nostrip")
        .env("DPKG_DEB_COMPRESSOR_TYPE", "none")
        .output()
        .unwrap();
    assert!(made.status.success(), "{}", String::from_utf8_lossy(&[made.stdout, made.stderr].concat()));
}

async fn connect(client: &Client, address: &str) -> (Session, Tree) {
    let deadline = Instant::now() + TIMEOUT;
    loop {
        let connected = async {
            let session = client.connect(format!("{address}:445").parse().unwrap()).await?;
            let share = session.tree_connect(&format!(r"\\{address}\{SHARE}")).await?;
            Ok::<_, harness::smb_client::SmbError>((session, share))
        };
        match connected.await {
            Ok(connected) => return connected,
            Err(error) => assert!(Instant::now() < deadline, "{address}: {error}"),
        }
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
}

#[test(Samba, Smbclient, Networks, Systemd, Alone)]
fn the_guides_lead_from_the_package_to_a_protected_file_and_back() {
    // This thread, and everything that it starts, gets a network of its own.
    unshare(CloneFlags::CLONE_NEWNET).expect("root makes namespaces; a container needs CAP_SYS_ADMIN");
    // The last address is for a machine that gets another one.
    let addresses = MACHINES.iter().map(|(_, address)| *address).chain(["192.0.2.4"]);
    let addresses: String = addresses.map(|address| format!("ip address add {address}/24 dev lo;")).collect();
    let network = format!("ip link set lo up; {addresses}");
    assert!(Command::new("sh").args(["-ec", &network]).status().unwrap().success());
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    runtime.block_on(install_and_use(samba()));
}

/// Waits until the link of the server that is `asked` leads a Linux client to `expected`. `smbclient` has the
/// command of the guide.
fn wait_for_link(smbclient: &Step, machines: &[Machine], site: &SambaSite, asked: &str, expected: &str) {
    let Credentials { user, password } = site.credentials();
    let command = smbclient.block.replace("files1", asked).replace("alice", &user);
    let command = format!("PASSWD={password} {command}");
    until(&format!("the link of {asked} leads to {expected}"), || {
        let shown = machines[2].run(&command);
        shown.contains(&format!("//{expected}/{SHARE}")).then_some(())
    });
}

/// Sets up a DFS namespace, opens a file, and moves the client to the second machine by a drain of the first.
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
    let open = share.create(CreateRequest::durable_v2_with_lease("report")).await.unwrap();
    assert!(open.is_durable(), "{open:?}");
    assert!(files2.run("holdfast handles").contains("/report"));
    wait_for_link(smbclient, machines, site, "files2", "files1");

    files1.run("holdfast nodes drain 1");
    wait_for_link(smbclient, machines, site, "files1", "files2");
    let (_session, share) = connect(client, files2.address).await;
    let open = reclaim(&share, &open).await.unwrap();
    files1.run("holdfast nodes undrain 1");
    wait_for_link(smbclient, machines, site, "files1", "files2");

    let sites = steps("dfs.md", "Sites");
    follow(&sites[0], machines);
    let load = namespace.iter().find(|step| step.block.contains("config check")).unwrap();
    follow(load, machines);
    let explained = files1.run(&sites[1].block);
    assert!(explained.contains("site hamburg") && explained.contains("nearest: files2"), "{explained}");
    open
}

/// The port is never free during a restart or after a crash, and a stopped sidecar stays stopped.
fn restart_and_stop(machine: &Machine) {
    let socket = || machine.run(&format!("ss -Hlte src {}:7400 | grep -o 'ino:[0-9]*'", machine.address));
    let (before, smbd) = (socket(), machine.main_pid("smbd"));
    // A local user tries all the time to take the port, and ends when that succeeds.
    let listen = format!(r#"new IO::Socket::INET(LocalAddr=>"{}:7400",Listen=>1,Reuse=>1)"#, machine.address);
    let script = format!("select undef,undef,undef,0.005 until {listen}");
    machine.run(&format!("systemd-run --unit rival --uid nobody perl -MIO::Socket::INET -e '{script}'"));
    for command in ["systemctl restart holdfast", "systemctl kill --signal KILL holdfast"] {
        machine.run(command);
        until("it protects again", || machine.output("holdfast status").status.success().then_some(()));
        assert_eq!((socket(), machine.main_pid("smbd")), (before.clone(), smbd.clone()), "{command}");
    }
    machine.run("systemctl is-active rival");
    machine.run("systemctl stop holdfast");
    // The control.
    until("the user gets a free port", || (machine.main_pid("rival") == "0\n").then_some(()));
    until("smbd is restarted", || (![&*smbd, "0\n"].contains(&&*machine.main_pid("smbd"))).then_some(()));
    assert_eq!(machine.main_pid("holdfast"), "0\n");
    machine.run("systemctl start holdfast");
    until("it protects again", || machine.output("holdfast status").status.success().then_some(()));
}

async fn install_and_use(samba: SambaTools) {
    let site = SambaSite::new(samba).unwrap();
    package(site.dir());
    let mut machines = MACHINES.map(|machine| Machine::boot(machine, site.dir()));
    let [files1, files2, _] = &machines;
    for machine in [files1, files2] {
        machine.serve(&site, "");
    }

    let mut options = String::new();

    for step in steps("install.md", "Install") {
        if step.block.contains("durable handles = yes") {
            options = step.block;
            for machine in [files1, files2] {
                machine.configure_samba(&site, &options);
            }
            continue;
        }
        let smbd = files1.main_pid("smbd");
        follow(&step, &machines);
        if step.block.contains("apt install") {
            assert_eq!(files1.main_pid("smbd"), smbd, "installing the package does not restart smbd");
        }
    }

    // While Holdfast observes, smbd needs no sidecar.
    let smbd = files1.main_pid("smbd");
    files1.run("systemctl stop holdfast");
    let (observed, share) = connect(&Client::new(site.credentials()), files1.address).await;
    files1.run("systemctl start holdfast");
    until("it answers", || files1.output("holdfast settings show").status.success().then_some(()));
    steps("install.md", "Protect").iter().for_each(|step| follow(step, &machines));
    share.create(CreateRequest::new("observed")).await.unwrap();
    assert_eq!(files1.main_pid("smbd"), smbd, "the switch does not restart smbd");
    observed.drop_connection().await;

    // Other users cannot lock Samba's databases.
    let readable = "find /run/samba -perm /077 -name locking.tdb -o -perm /077 -name brlock.tdb";
    assert_eq!(files1.run(readable), "");

    restart_and_stop(files1);

    for section in ["Remove a node", "Add a node"] {
        steps("operating.md", section).iter().for_each(|step| follow(step, &machines));
    }

    // An open file survives its machine, and DFS links lead to it.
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
    machines[1].serve(&site, &options);
    namespace[..2].iter().for_each(|step| follow_on(&machines[1], step, &machines));
    let smbd = machines[0].main_pid("smbd");
    for section in ["Replace a machine", "Change an address"] {
        steps("operating.md", section).iter().for_each(|step| follow(step, &machines));
    }
    assert_eq!(machines[0].main_pid("smbd"), smbd, "the other smbd goes on");

    let [mut files1, files2, vote] = machines;
    // With Pacemaker, smbd starts when the storage of the dead machine has moved.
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
    // It still counts as protected, although its library is another file now.
    files2.run("holdfast samba check");

    // Without Holdfast, smbd works as before.
    files2.run(&steps("operating.md", "Uninstall")[0].block);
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
