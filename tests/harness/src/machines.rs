//! Simulated machines with their own network stacks. Tests can disconnect them and move addresses between
//! them.
//!
//! Each machine is a network namespace, and a bridge connects the machines like a switch. Apart from the
//! network, the machines share all resources. A [`Cluster`](crate::cluster::Cluster) that runs on them is
//! therefore started and killed in the usual way. Creating machines requires root.

use std::{
    cell::Cell,
    fs::{self, File},
    io,
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr},
    os::{
        fd::AsRawFd,
        unix::{fs::MetadataExt, process::CommandExt},
    },
    path::Path,
    process::{self, Child, Command, Stdio},
    sync::{
        Arc,
        atomic::{AtomicU8, Ordering},
    },
    thread,
};

use nix::{
    sched::{CloneFlags, unshare},
    sys::wait::waitpid,
    unistd::Pid,
};

/// The host part of the bridge's IPv4 and IPv6 addresses. The harness and its clients use these addresses as
/// their source addresses. The networks are 192.0.2.0/24 and 2001:db8::/64, which are reserved for examples
/// (RFC 5737, RFC 3849).
const HARNESS: u8 = 1;

/// A simulated machine with its own network namespace.
#[derive(Debug)]
pub struct Machine {
    namespace: File,
    number: u8,
    separate: Option<Separate>,
}

/// The additional resources of a machine that was created with `separate`, and so has its own mounts and host
/// name.
#[derive(Debug)]
struct Separate {
    mounts: File,
    host_name: File,
    /// A shell that kills all processes of the machine as soon as its standard input is closed. The input is
    /// also closed if the harness dies, so the processes do not outlive the harness.
    guard: Child,
}

/// The script that [`Separate::guard`] runs. Once its standard input closes, it kills every process in the
/// network namespace whose inode number is `$0`.
const GUARD: &str = r#"read -r _
    for round in 1 2 3; do kill -9 $(find /proc/[0-9]*/ns/net -lname "net:?$0?" | cut -d/ -f3); done"#;

/// Moves the calling thread into new network and mount namespaces. Call this before creating machines with
/// `separate`. See [`Machine::connected`].
///
/// # Errors
/// If this process is not root.
pub fn enter_network() -> io::Result<()> {
    crate::storage::private_mounts()?;
    Machine::connected(0);
    HAS_ENTERED.set(true);
    Ok(())
}

thread_local!(static HAS_ENTERED: Cell<bool> = const { Cell::new(false) });

/// Whether [`enter_network`] has succeeded in this thread, which then has the privileges to make machines.
pub fn has_entered_network() -> bool {
    HAS_ENTERED.get()
}

impl Drop for Machine {
    fn drop(&mut self) {
        let Some(Separate { mut guard, .. }) = self.separate.take() else { return };
        let processes = self.processes(|_| true);
        let _ = guard.wait();
        processes.into_iter().for_each(|pid| _ = waitpid(Pid::from_raw(pid), None));
    }
}

impl Machine {
    /// Moves the calling thread into a new, isolated network with `count` machines. Only threads and
    /// processes that this thread starts afterwards inherit the network, so an asynchronous test must start
    /// its runtime from this thread.
    ///
    /// # Panics
    /// If the machines cannot be connected.
    pub fn connected(count: u8) -> Vec<Arc<Self>> {
        unshare(CloneFlags::CLONE_NEWNET).expect("root makes networks; a container needs CAP_SYS_ADMIN");
        // The sidecars read the kernel's whole TCP table. From Linux 6.1 on, a machine can have its own.
        let _ = fs::write("/proc/sys/net/ipv4/tcp_child_ehash_entries", "4096");
        let address = Self::harness_address();
        run(Command::new("sh").arg("-ec").arg(format!(
            "ip link set lo up; ip link add bridge type bridge; ip address add {address}/24 dev bridge
             ip address add {}/64 dev bridge nodad; ip link set bridge address 02:00:00:00:00:01 up",
            Self::ipv6_address_of(HARNESS)
        )));
        Self::with_common_mounts(count)
    }

    /// Creates the first `count` machines in this thread's network. They share this thread's mounts.
    pub fn with_common_mounts(count: u8) -> Vec<Arc<Self>> {
        (HARNESS + 1..).take(count.into()).map(|number| Arc::new(Self::connect(number))).collect()
    }

    /// Adds a machine with its own mounts and host name to this thread's network. Dropping the machine kills
    /// all its processes, including daemons.
    ///
    /// # Panics
    /// If it cannot be connected.
    pub fn separate() -> Self {
        static COUNT: AtomicU8 = AtomicU8::new(0);
        let mut machine = Self::connect(101 + COUNT.fetch_add(1, Ordering::Relaxed) % 128);
        Self::look_anew_for(machine.address());
        let network = machine.namespace.try_clone();
        let made = thread::spawn(move || -> io::Result<Separate> {
            let network = network?;
            let mut guard = Command::new("sh");
            guard.args(["-c", GUARD, &network.metadata()?.ino().to_string()]).process_group(0);
            // The guard shell finds the processes to kill by the inode number of their network namespace. Use
            // the namespace's file descriptor as the shell's standard output. The shell then keeps the
            // namespace open, so the inode number cannot be reused.
            let guard = guard.stdin(Stdio::piped()).stdout(network).stderr(Stdio::null()).spawn()?;
            nix::sys::prctl::set_child_subreaper(true)?;
            unshare(CloneFlags::CLONE_NEWNS | CloneFlags::CLONE_NEWUTS)?;
            let open = |kind| File::open(format!("/proc/thread-self/ns/{kind}"));
            Ok(Separate { mounts: open("mnt")?, host_name: open("uts")?, guard })
        });
        machine.separate = Some(made.join().expect("it does not panic").expect("root makes namespaces"));
        machine.sh(&format!("hostname machine{}", machine.number));
        machine
    }

    /// Runs a script on this machine, and returns its output.
    ///
    /// # Panics
    /// If it fails or hangs.
    #[track_caller]
    pub fn sh(&self, script: &str) -> String {
        run(self.enter(Path::new("timeout")).args(["120", "sh", "-ec", script]))
    }

    /// The machine's processes whose names satisfy `is_wanted`.
    pub fn processes(&self, is_wanted: impl Fn(&str) -> bool) -> Vec<i32> {
        let own = fs::read_link(self.namespace()).expect("the descriptor is open");
        let all = fs::read_dir("/proc").into_iter().flatten().flatten();
        let wanted = all.filter(|process| {
            fs::read_link(process.path().join("ns/net")).is_ok_and(|network| network == own)
                && fs::read_to_string(process.path().join("comm")).is_ok_and(|name| is_wanted(name.trim()))
        });
        wanted.filter_map(|process| process.file_name().to_str()?.parse().ok()).collect()
    }

    /// Silently drops all packets between this machine and `other` if `is_cut` is true, and restores the link
    /// otherwise.
    pub fn cut_from(&self, other: &Self, is_cut: bool) {
        self.drop_packets_to(other, is_cut);
        other.drop_packets_to(self, is_cut);
    }

    /// Drops the packets from this machine to `other` if `drops` is true, and delivers them again otherwise.
    pub(crate) fn drop_packets_to(&self, other: &Self, drops: bool) {
        self.ip(&match drops {
            true => format!("neighbour replace {} lladdr 02:00:00:00:00:00 dev eth0", other.address()),
            false => format!("neighbour flush to {} nud permanent", other.address()),
        });
    }

    fn connect(number: u8) -> Self {
        let made = thread::spawn(|| -> io::Result<File> {
            unshare(CloneFlags::CLONE_NEWNET)?;
            File::open("/proc/thread-self/ns/net")
        });
        let namespace = made.join().expect("it does not panic").expect("root makes namespaces");
        let machine = Self { namespace, number, separate: None };
        let namespace = machine.namespace();
        let address = machine.address();
        run(Command::new("sh").arg("-ec").arg(format!(
            "ip link add port{number} type veth peer name eth0 netns {namespace}
             ip link set port{number} master bridge up"
        )));
        machine.ip("link set lo up");
        machine.ip("link set eth0 up");
        machine.ip(&format!("address add {address}/24 dev eth0"));
        machine.ip(&format!("address add {}/64 dev eth0 nodad", Self::ipv6_address_of(number)));
        machine
    }

    /// The machine's fixed address.
    pub fn address(&self) -> IpAddr {
        Self::address_of(self.number)
    }

    /// Returns the socket address that consists of this machine's fixed IP address and `port`.
    pub fn endpoint(&self, port: u16) -> SocketAddr {
        SocketAddr::new(self.address(), port)
    }

    /// Returns an IPv4 address in the test network that is not the fixed address of any machine. Every call
    /// returns the same address.
    pub fn free_address() -> IpAddr {
        Self::address_of(100)
    }

    /// Returns an IPv6 address in the test network that is not the fixed address of any machine. Every call
    /// returns the same address.
    pub fn free_ipv6_address() -> IpAddr {
        Self::ipv6_address_of(100)
    }

    /// Adds an IP address to this machine. A real cluster manager would announce the address with a
    /// gratuitous ARP. To get the same effect, this method flushes the address from the harness's neighbour
    /// cache.
    ///
    /// # Panics
    /// If the `ip` command fails.
    pub fn add_address(&self, address: IpAddr) {
        let more = if address.is_ipv4() { "/24 dev eth0" } else { "/64 dev eth0 nodad" };
        self.ip(&format!("address add {address}{more}"));
        Self::look_anew_for(address);
    }

    /// Flushes `address` from the harness's neighbour cache, so that the next packet goes to the machine that
    /// now has the address.
    ///
    /// # Panics
    /// If the `ip` command fails.
    pub fn look_anew_for(address: IpAddr) {
        run(Command::new("ip").args(["neighbour", "flush", "to", &address.to_string()]));
    }

    /// Removes an address that was added to this machine.
    ///
    /// # Panics
    /// If the machine does not have it.
    pub fn remove_address(&self, address: IpAddr) {
        let prefix_len = if address.is_ipv4() { 24 } else { 64 };
        self.ip(&format!("address delete {address}/{prefix_len} dev eth0"));
    }

    /// Makes an address permanent, so that the kernel does not remove it when its lifetime ends.
    ///
    /// # Panics
    /// If the machine does not have it.
    pub fn keep_address(&self, address: IpAddr) {
        let whole = if address.is_ipv4() { 32 } else { 128 };
        self.ip(&format!(
            "address change {address}/{whole} dev eth0 valid_lft forever preferred_lft forever"
        ));
    }

    /// The address at which the machines reach the harness.
    pub(crate) fn harness_address() -> IpAddr {
        Self::address_of(HARNESS)
    }

    /// Whether this machine has an established TCP connection with `peer`.
    pub fn is_connected_to(&self, peer: SocketAddr) -> bool {
        let filter = ["state", "established", "dst", &peer.to_string()];
        !run(self.enter(Path::new("ss")).arg("-Htn").args(filter)).is_empty()
    }

    /// Whether `address` is currently assigned to this machine.
    pub fn has_address(&self, address: IpAddr) -> bool {
        let mut list = self.enter(Path::new("ip"));
        let output = list.args(["-oneline", "address", "show"]).output().expect("iproute2 is installed");
        String::from_utf8_lossy(&output.stdout).contains(&format!(" {address}/"))
    }

    /// Unplugs the machine's network cable. From now on, all packets that its processes or its kernel send
    /// are lost.
    ///
    /// # Panics
    /// If the `ip` command fails.
    pub fn unplug(&self) {
        self.set_port("down");
    }

    /// Plugs the machine's network cable back in.
    ///
    /// # Panics
    /// If the `ip` command fails.
    pub fn plug_in(&self) {
        self.set_port("up");
    }

    /// Makes the simulated switch drop this machine's packets if `drops` is true, and forward them otherwise.
    /// The machine still sees its link as up, as it would while a real switch reconverges.
    ///
    /// # Panics
    /// If the `ip` command fails.
    pub fn drop_packets(&self, drops: bool) {
        // To drop the packets, detach the machine's port from the bridge. Disabling the port is not enough,
        // because the kernel would enable it again at the next link event.
        let master: &[&str] = if drops { &["nomaster"] } else { &["master", "bridge"] };
        run(Command::new("ip").args(["link", "set", &format!("port{}", self.number)]).args(master));
    }

    fn set_port(&self, state: &str) {
        run(Command::new("ip").args(["link", "set", &format!("port{}", self.number), state]));
    }

    /// Builds a command that runs a program on `machine`, or in the harness's own network if `machine` is
    /// `None`.
    pub(crate) fn command(machine: Option<&Arc<Self>>, program: &Path) -> Command {
        match machine {
            Some(machine) => machine.enter(program),
            None => Command::new(program),
        }
    }

    /// A command that runs a program on this machine.
    pub fn enter(&self, program: &Path) -> Command {
        let mut command = Command::new("nsenter");
        if let Some(Separate { mounts, host_name, .. }) = &self.separate {
            command.args([format!("--mount={}", path_of(mounts)), format!("--uts={}", path_of(host_name))]);
            command.env_remove("NOTIFY_SOCKET");
        }
        command.arg(format!("--net={}", self.namespace())).arg("--").arg(program);
        command
    }

    fn ip(&self, arguments: &str) {
        run(self.enter(Path::new("ip")).args(arguments.split(' ')));
    }

    /// The path through which any process can enter the machine's namespace.
    fn namespace(&self) -> String {
        path_of(&self.namespace)
    }

    fn address_of(number: u8) -> IpAddr {
        Ipv4Addr::new(192, 0, 2, number).into()
    }

    fn ipv6_address_of(number: u8) -> IpAddr {
        Ipv6Addr::new(0x2001, 0xDB8, 0, 0, 0, 0, 0, number.into()).into()
    }
}

fn path_of(file: &File) -> String {
    format!("/proc/{}/fd/{}", process::id(), file.as_raw_fd())
}

#[track_caller]
fn run(command: &mut Command) -> String {
    let output = command.output().expect("iproute2 and util-linux are installed");
    assert!(output.status.success(), "{command:?}: {}", String::from_utf8_lossy(&output.stderr));
    String::from_utf8_lossy(&output.stdout).trim().to_owned()
}
