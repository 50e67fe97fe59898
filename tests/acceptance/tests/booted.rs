//! Test machines, each of which is a copy of the host that runs its own systemd (see `tests/machine/boot`). A
//! test installs the package on these machines and follows the guides in `docs/operating`.

use std::process::{Command, Output, Stdio};

use harness::process::ProcessGroup;
use nix::sched::{CloneFlags, unshare};

use crate::guide::shows;
pub(crate) use crate::guide::{Step, steps};
use crate::prelude::*;

/// The machines of the guide and their addresses.
pub(crate) const MACHINES: [(&str, &str); 3] =
    [("files1", "192.0.2.1"), ("files2", "192.0.2.2"), ("vote", "192.0.2.3")];

/// The name of the share that the guides use as their example.
pub(crate) const SHARE: &str = "projects";

/// The files to which the guides add sections.
const CONFIGURATIONS: [&str; 2] = ["/etc/samba/smb.conf", "/etc/holdfast/holdfast.toml"];

/// A test machine, which is a copy of the host with its own systemd. Dropping this value kills the machine.
pub(crate) struct Machine {
    pub(crate) name: &'static str,
    pub(crate) address: &'static str,
    /// The PID of the machine's systemd, in the host's PID namespace.
    pid: String,
    /// The directory that the machine shares with the host.
    shared: PathBuf,
    /// Whether the machine shares its network namespace with the other machines. If so, `holdfast join` must
    /// be told which address to use.
    shares_network: bool,
    pub(crate) copy: ProcessGroup,
}

impl Machine {
    /// Boots a machine that shares the network interfaces of the test. It starts no services.
    pub(crate) fn boot(machine: (&'static str, &'static str), shared: &Path) -> Self {
        Self::boot_with(&[], machine, shared)
    }

    /// Boots a machine that has its own `eth0` interface, and connects that interface to the network created
    /// by [`in_own_network`].
    pub(crate) fn boot_connected(machine: (&'static str, &'static str), shared: &Path) -> Self {
        let machine = Self::boot_with(&["--net"], machine, shared);
        let Self { name, address, pid, .. } = &machine;
        shell(&format!("ip link add name {name} master bridge up type veth peer name eth0 netns {pid}"));
        machine.run(&format!("ip link set eth0 up && ip address add {address}/24 dev eth0"));
        machine
    }

    /// Switches off a machine that was started with `boot_connected`. Its network link is removed first, so
    /// that its peers and clients get no TCP reset.
    pub(crate) fn cut_power(&mut self) {
        shell(&format!("ip link delete dev {}", self.name));
        self.copy.kill().unwrap();
    }

    fn boot_with(namespaces: &[&str], (name, address): (&'static str, &'static str), shared: &Path) -> Self {
        let pid_file = shared.join(format!("{name}.pid"));
        // Remove any PID file left by an earlier machine with the same name.
        let _ = fs::remove_file(&pid_file);
        let log = fs::File::create(shared.join(format!("{name}.log"))).unwrap();
        let mut boot = Command::new("unshare");
        boot.args(namespaces).arg(Path::new(env!("CARGO_MANIFEST_DIR")).join("../machine/boot"));
        boot.arg(name).arg(shared).stdout(log.try_clone().unwrap()).stderr(log);
        let copy = ProcessGroup::spawn(boot).unwrap();
        let pid = wait::blocking_until!(
            fs::read_to_string(&pid_file).ok().map(|pid| pid.trim().to_owned()).filter(|pid| !pid.is_empty()),
            "{name} is there"
        );
        let machine = Self {
            name,
            address,
            pid,
            shared: shared.to_owned(),
            shares_network: namespaces.is_empty(),
            copy,
        };
        let names = MACHINES.map(|(name, address)| format!("{address} {name}\n")).concat();
        fs::write(machine.path("/etc/hosts"), format!("127.0.0.1 localhost\n{names}")).unwrap();
        wait::blocking_until!(
            machine.output("systemctl is-system-running").status.success(),
            "{name} has booted"
        );
        machine
    }

    /// Runs a shell command inside the machine, as an administrator would. The working directory is
    /// `self.shared`.
    pub(crate) fn output(&self, command: &str) -> Output {
        let mut enter = Command::new("nsenter");
        enter.current_dir(self.path("/"));
        enter.args(["--all", "--root", "--target", &self.pid, "--", "sh", "-c"]);
        enter.arg(format!("cd {} && {command}", self.shared.display()));
        enter.env_clear().env("PATH", "/usr/sbin:/usr/bin:/sbin:/bin");
        enter.stdin(Stdio::null()).output().unwrap()
    }

    /// Runs a command that must succeed, and returns its standard output.
    #[track_caller]
    pub(crate) fn run(&self, command: &str) -> String {
        let output = self.output(command);
        let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
        let out = text(&output.stdout);
        let error = text(&output.stderr);
        assert!(output.status.success(), "{}: {command}: {}\n{out}{error}", self.name, output.status);
        out
    }

    /// Runs a command, and saves each join token that it prints to a file in `self.shared`. The files are
    /// called `VOTER_TOKEN` and `FILE_SERVER_TOKEN`.
    #[track_caller]
    pub(crate) fn keep_tokens(&self, command: &str) -> String {
        let printed = self.run(command);
        for token in printed
            .lines()
            .filter(|line| line.contains(".v2."))
            .filter_map(|line| line.split(' ').next_back())
        {
            let file = if token.starts_with("voter.") { "VOTER_TOKEN" } else { "FILE_SERVER_TOKEN" };
            fs::write(self.shared.join(file), token).unwrap();
        }
        printed
    }

    /// Translates a path inside the machine into the path by which the host reaches the same file.
    pub(crate) fn path(&self, path: &str) -> String {
        format!("/proc/{}/root{path}", self.pid)
    }

    /// Waits until `holdfast status` reports no problem.
    #[track_caller]
    pub(crate) fn until_healthy(&self) {
        self.until_status_is(&[0], &[]);
    }

    /// Waits until `holdfast status` reports a problem and its output contains all of `texts`. Returns that
    /// output.
    #[track_caller]
    pub(crate) fn until_status_warns(&self, texts: &[&str]) -> String {
        self.until_status_is(&[1, 2], texts)
    }

    /// Waits until `holdfast status` exits with one of `codes` and its output contains all of `texts`.
    #[track_caller]
    pub(crate) fn until_status_is(&self, codes: &[i32], texts: &[&str]) -> String {
        wait::blocking_until!(
            {
                let ended = self.output("holdfast status 2>&1");
                let printed = String::from_utf8_lossy(&ended.stdout).into_owned();
                let is_expected = ended.status.code().is_some_and(|code| codes.contains(&code))
                    && texts.iter().all(|text| printed.contains(text));
                if is_expected { Ok(printed) } else { Err(printed) }
            },
            "the status {codes:?} with {texts:?} on {}",
            self.name
        )
    }

    /// Returns the PID of a service's main process, or 0 if the service is not running.
    pub(crate) fn main_pid(&self, service: &str) -> String {
        self.run(&format!("systemctl show --property MainPID --value {service}"))
    }

    /// Writes the machine's smb.conf, with these further global options.
    pub(crate) fn configure_samba(&self, site: &SambaSite, options: &str) {
        let conf = format!(
            "[global]\nnetbios name = HOLDFAST\nserver role = standalone server\ninterfaces = {}/24\n\
             bind interfaces only = yes\ndisable netbios = yes\nload printers = no\n{options}\n\
             [{SHARE}]\npath = {}\nread only = no\n",
            self.address,
            site.share_dir().display()
        );
        fs::write(self.path("/etc/samba/smb.conf"), conf).unwrap();
    }

    /// Adds a section to the end of a configuration file. If the file has that section already, the old
    /// section and everything after it are removed first.
    pub(crate) fn configure(&self, file: &str, section: &str) {
        let file = self.path(file);
        let header = section.lines().next().unwrap();
        let text = fs::read_to_string(&file).unwrap();
        let before = text.split_once(&format!("\n{header}\n")).map_or(&*text, |(before, _)| before);
        fs::write(file, format!("{before}\n{section}")).unwrap();
    }

    /// Turns the machine into a plain Samba server. All file servers have the same share and users.
    pub(crate) fn serve(&self, site: &SambaSite, options: &str) {
        self.configure_samba(site, options);
        self.run(&format!("cp {}/users/private/*.tdb /var/lib/samba/private/", site.dir().display()));
        self.run("systemctl restart smbd");
    }
}

/// Carries out a step of a guide on the machines that are named in `step.text`. If several sentences of that
/// text name machines, only the last of these sentences counts.
pub(crate) fn follow(step: &Step, machines: &[Machine]) {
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

/// Carries out a step of a guide on `machine`. `step.block` contains either commands, which are run, or
/// configuration lines, which are added to the file named in `step.text`.
pub(crate) fn follow_on(machine: &Machine, step: &Step, machines: &[Machine]) {
    if step.text.contains("to the section `[global]`") {
        let file = machine.path(CONFIGURATIONS[0]);
        let conf = fs::read_to_string(&file).unwrap();
        return fs::write(file, format!("{conf}\n[global]\n{}", step.block)).unwrap();
    }
    if step.block.starts_with('[') {
        let file = CONFIGURATIONS.into_iter().find(|file| step.text.contains(&format!("`{file}`")));
        return machine.configure(file.expect("a step names the file of a section"), &step.block);
    }
    let block = step.block.replace("\\\n", " ");
    let mut commands = block.lines().peekable();
    while let Some(command) = commands.next() {
        let shown = if commands.peek().is_none() { &step.output } else { "" };
        match Vec::from_iter(command.split_whitespace())[..] {
            // Retry these commands, because the cluster needs a moment to form and a sidecar needs a moment
            // to write the DFS links.
            ["holdfast", "status"] | ["holdfast", "dfs" | "settings", "show"] => {
                until_prints(machine, command, shown);
            }
            // Skip the guide's commands that change the timeouts. The test machines already have long
            // timeouts, and a change would have to wait until those old timeouts had expired.
            ["holdfast", "settings", ..] => {}
            _ => {
                let printed = run_adapted(machine, command, machines);
                assert!(
                    shows(shown, &printed),
                    "`{command}` prints\n{printed}\nbut the guide shows\n{shown}"
                );
            }
        }
    }
}

/// Repeats a command until it succeeds and the output matches `shown`, the example in the guide.
fn until_prints(machine: &Machine, command: &str, shown: &str) {
    wait::blocking_until!(
        {
            let output = machine.output(command);
            let printed = String::from_utf8_lossy(&output.stdout).into_owned();
            if output.status.success() && shows(shown, &printed) { Ok(()) } else { Err(printed) }
        },
        "`{command}` has the result that the guide describes\n{shown}"
    );
}

/// Runs a command of a guide with the changes that the test machines need, and returns its standard output.
fn run_adapted(machine: &Machine, command: &str, machines: &[Machine]) -> String {
    match Vec::from_iter(command.split_whitespace())[..] {
        // The machines have no SSH, so we copy the files through the host's file system instead.
        ["scp", .., from, to] => {
            let (address, to) = to.strip_prefix("root@").and_then(|to| to.split_once(':')).unwrap();
            let number = MACHINES.iter().position(|(_, known)| *known == address).unwrap();
            let paths = [machine.path(from), machines[number].path(to)];
            assert!(Command::new("cp").arg("-r").args(paths).status().unwrap().success(), "{command}");
            String::new()
        }
        // No newer Samba is available to install. Instead, rerun the postinst script of each installed
        // package, because that is the step of an upgrade that could hang.
        ["apt", "install", "--only-upgrade", ref packages @ ..] => {
            String::from_iter(packages.iter().map(|package| {
                machine.run(&format!(
                    "DPKG_MAINTSCRIPT_NAME=postinst DPKG_MAINTSCRIPT_PACKAGE={package} timeout 30 \
                     /var/lib/dpkg/info/{package}.postinst configure $(dpkg-query -W {package} | cut -f2)"
                ))
            }))
        }
        // Add options to `apt`, because nobody can answer its prompts and there is no network from which to
        // fetch recommended packages.
        ["apt", "install", ..] => machine.run(&format!("{command} --yes --no-install-recommends")),
        // The machines share their processors with other tests, so they need long timeouts. Their storage is
        // a directory of the host, whose kernel orders all writes.
        ["holdfast", "init", ..] => {
            let command = command.replace("--storage KIND", "");
            let storage = if command.contains("--storage") { "" } else { "--storage self-fencing" };
            machine.keep_tokens(&format!("{command} --profile vm {storage}"))
        }
        // Its exit code is that of the cluster, which a guide may not have finished yet.
        ["holdfast", "doctor"] => machine.run("holdfast doctor || test $? != 3"),
        ["holdfast", "token", "create", ..] => machine.keep_tokens(command),
        ["holdfast", "join", ..] => {
            let token = if machine.name == "vote" { "VOTER_TOKEN" } else { "FILE_SERVER_TOKEN" };
            let mut command = format!("{command} <{token}");
            if machine.shares_network {
                command += &format!(" --address {}", machine.address);
            }
            machine.run(&command)
        }
        _ => machine.run(command),
    }
}

/// Updates Samba by following the procedure in `section` of `upgrade.md`, and checks that each file server
/// then runs a new `smbd` process.
pub(crate) fn update_samba(section: &str, machines: &[Machine]) {
    let servers = &machines[..2];
    let before = Vec::from_iter(servers.iter().map(|machine| machine.main_pid("smbd")));
    for machine in servers {
        // Disable these unused services, because updating the package would start them.
        machine.run("systemctl disable nmbd samba-ad-dc");
    }
    steps("upgrade.md", section).iter().for_each(|step| follow(step, machines));
    for (machine, old) in servers.iter().zip(before) {
        wait::blocking_until!(![&*old, "0\n"].contains(&&*machine.main_pid("smbd")), "a new smbd");
        machine.until_healthy();
    }
}

/// Builds the Debian package in `dir`, from the binaries that were already built for the tests.
pub(crate) fn package(dir: &Path) {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).ancestors().nth(2).unwrap();
    let source = dir.join("holdfast");
    fs::create_dir(&source).unwrap();
    let copy = r#"cp -r *.md LICENSE-* debian deploy docs packaging "$0""#;
    assert!(Command::new("sh").args(["-c", copy]).arg(&source).current_dir(root).status().unwrap().success());

    let built = dir.join("built");
    fs::create_dir(&built).unwrap();
    let holdfast = harness::shipped("holdfast").unwrap_or_else(|| runner::built::file("holdfast"));
    assert!(holdfast.exists(), "{} is missing: cargo build -p holdfast", holdfast.display());
    std::os::unix::fs::symlink(holdfast, built.join("holdfast")).unwrap();
    let shim = harness::shim().unwrap();
    std::os::unix::fs::symlink(shim, built.join("libholdfast_tdb.so")).unwrap();

    // Call `debian/rules` directly. `make deb` would take twice as long, because it also writes checksums for
    // a package archive.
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

/// Connects to the share of the guides, as soon as that is possible.
pub(crate) async fn connect(client: &Client, address: &str) -> (Session, Tree) {
    let connect = async || {
        let session = client.connect(format!("{address}:445").parse().unwrap()).await?;
        let share = session.tree_connect(&format!(r"\\{address}\{SHARE}")).await?;
        Ok::<_, SmbError>((session, share))
    };
    wait::until!(connect().await, "the share at {address}")
}

/// Runs a test in a network of its own, to which [`Machine::boot_connected`] adds machines. The test and its
/// clients have the address 192.0.2.254.
pub(crate) fn in_own_network(test: impl Future<Output = ()>) {
    unshare(CloneFlags::CLONE_NEWNET).expect("root makes namespaces; a container needs CAP_SYS_ADMIN");
    shell("ip link set lo up; ip link add bridge address 02:00:00:00:00:fe up type bridge");
    shell("ip address add 192.0.2.254/24 dev bridge");
    // Start a new runtime, because only threads that the current thread spawns from now on inherit the new
    // network namespace.
    runner::block_on(test);
}

/// Runs shell commands outside the test machines, and asserts that they succeed.
#[track_caller]
pub(crate) fn shell(commands: &str) {
    assert!(Command::new("sh").args(["-ec", commands]).status().unwrap().success(), "{commands}");
}
