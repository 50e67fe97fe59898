//! Machines with a network of their own, which can lose it, and between which addresses move.
//!
//! Each machine is a network namespace. A bridge connects them, like a switch. They share everything else, so
//! a [`Cluster`](crate::cluster::Cluster) on them is started and killed like any other. Only root can make
//! them.

use std::{
    fs::File,
    io,
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr},
    os::fd::AsRawFd,
    path::Path,
    process::{self, Command},
    sync::Arc,
    thread,
};

use nix::sched::{CloneFlags, unshare};

/// The first address of the network, 192.0.2.0/24, which is for examples (RFC 5737). It is that of the
/// bridge, and so of the harness and its clients. The same numbers are used in 2001:db8::/64 (RFC 3849).
const HARNESS: u8 = 1;

/// A machine, seen from the network.
#[derive(Debug)]
pub struct Machine {
    namespace: File,
    number: u8,
}

impl Machine {
    /// Moves the calling thread into a new network with this many machines. It has no other connection.
    /// Everything that this thread starts later is there, too, so an asynchronous test needs a runtime that
    /// is started by this thread.
    ///
    /// # Panics
    /// If the machines cannot be connected.
    pub fn connected(count: u8) -> Vec<Arc<Self>> {
        unshare(CloneFlags::CLONE_NEWNET).expect("root makes networks; a container needs CAP_SYS_ADMIN");
        let address = Self::address_of(HARNESS);
        run(Command::new("sh").arg("-ec").arg(format!(
            "ip link set lo up; ip link add bridge type bridge; ip address add {address}/24 dev bridge
             ip address add {}/64 dev bridge nodad; ip link set bridge up",
            Self::ipv6_address_of(HARNESS)
        )));
        (HARNESS + 1..).take(count.into()).map(|number| Arc::new(Self::connect(number))).collect()
    }

    fn connect(number: u8) -> Self {
        let made = thread::spawn(|| -> io::Result<File> {
            unshare(CloneFlags::CLONE_NEWNET)?;
            File::open("/proc/thread-self/ns/net")
        });
        let namespace = made.join().expect("it does not panic").expect("root makes namespaces");
        let machine = Self { namespace, number };
        let (namespace, address) = (machine.namespace(), machine.address());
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

    /// Its own address, which never moves.
    pub fn address(&self) -> IpAddr {
        Self::address_of(self.number)
    }

    /// This port at its own address.
    pub fn endpoint(&self, port: u16) -> SocketAddr {
        SocketAddr::new(self.address(), port)
    }

    /// Another address of this network, which no machine has yet.
    pub fn free_address() -> IpAddr {
        Self::address_of(100)
    }

    /// The same for IPv6.
    pub fn free_ipv6_address() -> IpAddr {
        Self::ipv6_address_of(100)
    }

    /// Gives a further address to this machine. Like a cluster manager, it also tells the harness where the
    /// address is now.
    ///
    /// # Panics
    /// If it fails.
    pub fn add_address(&self, address: IpAddr) {
        let more = if address.is_ipv4() { "/24 dev eth0" } else { "/64 dev eth0 nodad" };
        self.ip(&format!("address add {address}{more}"));
        Self::look_anew_for(address);
    }

    /// Lets the harness forget which machine has an address, and ask for it anew.
    ///
    /// # Panics
    /// If it fails.
    pub fn look_anew_for(address: IpAddr) {
        run(Command::new("ip").args(["neighbour", "flush", "to", &address.to_string()]));
    }

    /// Takes a further address away.
    ///
    /// # Panics
    /// If the machine does not have it.
    pub fn remove_address(&self, address: IpAddr) {
        let prefix_len = if address.is_ipv4() { 24 } else { 64 };
        self.ip(&format!("address delete {address}/{prefix_len} dev eth0"));
    }

    /// Lets this machine keep an address that its kernel would remove soon.
    ///
    /// # Panics
    /// If the machine does not have it.
    pub fn keep_address(&self, address: IpAddr) {
        let whole = if address.is_ipv4() { 32 } else { 128 };
        self.ip(&format!(
            "address change {address}/{whole} dev eth0 valid_lft forever preferred_lft forever"
        ));
    }

    /// Whether this machine has an address, its own or a further one.
    pub fn has_address(&self, address: IpAddr) -> bool {
        let mut list = Self::command_in(&self.namespace(), Path::new("ip"));
        let output = list.args(["-oneline", "address", "show"]).output().expect("iproute2 is installed");
        String::from_utf8_lossy(&output.stdout).contains(&format!(" {address}/"))
    }

    /// Cuts its cable. Nothing that its processes or its kernel send from now on arrives.
    ///
    /// # Panics
    /// If it fails.
    pub fn unplug(&self) {
        self.set_port("down");
    }

    /// Connects it again.
    ///
    /// # Panics
    /// If it fails.
    pub fn plug_in(&self) {
        self.set_port("up");
    }

    /// Lets the switch drop its packets, or forward them again. Its link stays up, as when a switch
    /// reconverges.
    ///
    /// # Panics
    /// If it fails.
    pub fn drop_packets(&self, drops: bool) {
        // The states "disabled" and "forwarding" of a bridge's port.
        let (port, state) = (format!("port{}", self.number), if drops { "0" } else { "3" });
        run(Command::new("ip").args(["link", "set", &port, "type", "bridge_slave", "state", state]));
    }

    fn set_port(&self, state: &str) {
        run(Command::new("ip").args(["link", "set", &format!("port{}", self.number), state]));
    }

    /// A command that runs a program on this machine, or in the network of the harness if there is none.
    pub(crate) fn command(machine: Option<&Arc<Self>>, program: &Path) -> Command {
        match machine {
            Some(machine) => Self::command_in(&machine.namespace(), program),
            None => Command::new(program),
        }
    }

    fn command_in(namespace: &str, program: &Path) -> Command {
        let mut command = Command::new("nsenter");
        command.arg(format!("--net={namespace}")).arg("--").arg(program);
        command
    }

    fn ip(&self, arguments: &str) {
        run(Self::command_in(&self.namespace(), Path::new("ip")).args(arguments.split(' ')));
    }

    /// Its namespace, as all processes see it.
    fn namespace(&self) -> String {
        format!("/proc/{}/fd/{}", process::id(), self.namespace.as_raw_fd())
    }

    fn address_of(number: u8) -> IpAddr {
        Ipv4Addr::new(192, 0, 2, number).into()
    }

    fn ipv6_address_of(number: u8) -> IpAddr {
        Ipv6Addr::new(0x2001, 0xDB8, 0, 0, 0, 0, 0, number.into()).into()
    }
}

#[track_caller]
fn run(command: &mut Command) {
    let output = command.output().expect("iproute2 and util-linux are installed");
    assert!(output.status.success(), "{command:?}: {}", String::from_utf8_lossy(&output.stderr));
}
