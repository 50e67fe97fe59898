//! The client-facing network interface, and its addresses.

use std::net::IpAddr;
use std::time::Duration;
use std::{fs, io};

use derive_more::Display;
use ipnet::IpNet;
use nix::ifaddrs::{InterfaceAddress, getifaddrs};
use nix::net::if_::{InterfaceFlags, if_nametoindex};
use nix::sys::socket::LinkAddr;
use tokio::sync::Semaphore;
use tokio::time::timeout;
use tracing::warn;

use super::{PublicAddressConfig, netlink};
use crate::idle_clients::ip_of;

/// Timeout for a request to the kernel, which normally takes microseconds.
const KERNEL_TIMEOUT: Duration = Duration::from_secs(2);

/// Allows only one request to the kernel at a time. The addresses are renewed every second, so without this
/// limit a hung network driver would block one more thread each second.
static ONE_AT_A_TIME: Semaphore = Semaphore::const_new(1);

/// The network interface of this machine for one public address.
#[derive(Clone, Debug)]
pub struct Interface {
    /// The interface's name, such as `eth0`.
    pub name: String,
    /// The interface's fixed address in the subnet of the public address, if it has one.
    pub fixed_address: Option<IpAddr>,
    /// The interface's hardware address, if it has one.
    pub(super) link: Option<LinkAddr>,
    /// The public address, with the prefix length to use when adding it to the interface. If a fixed address
    /// already provides the route to the clients' subnet, the length is 32 or 128, which leaves routes and
    /// source addresses unchanged. Otherwise it is the configured length, so that the kernel creates the
    /// route.
    public: IpNet,
}

impl Interface {
    /// Finds the interface for a public address. This is the interface that `entry` names, if it exists, and
    /// otherwise the interface with a fixed address in the same subnet. The public addresses in `list` do not
    /// count as fixed.
    ///
    /// # Errors
    ///
    /// If there is none, or the interfaces cannot be listed.
    pub fn of(entry: &PublicAddressConfig, list: &[PublicAddressConfig]) -> io::Result<Self> {
        let all: Vec<_> = getifaddrs()?.collect();
        let wanted = entry.interface.as_ref().map(|name| name.0.as_str());
        let named = wanted.filter(|name| all.iter().any(|own| name_of(own) == *name));
        let moves = |address| address == entry.address || list.iter().any(|other| other.address == address);
        let fixed = all
            .iter()
            .filter(|own| named.is_none_or(|name| name_of(own) == name))
            .filter_map(|own| Some((name_of(own), network_of(own)?)))
            .find(|(_, network)| network.contains(&entry.address) && !moves(network.addr()));
        let (name, public) = match (fixed, named, entry.subnet()) {
            (Some((name, network)), _, subnet) => {
                (name, subnet.filter(|subnet| !network.contains(subnet)).unwrap_or(entry.address.into()))
            }
            (None, Some(name), Some(subnet)) => (name, subnet),
            (None, Some(name), None) => {
                return Err(io::Error::other(format!(
                    "{name} has no fixed address in the same network; give the public address its prefix"
                )));
            }
            (None, None, _) => {
                return Err(io::Error::other(match wanted {
                    Some(name) => format!("this machine has no interface {name}; see `ip link`"),
                    None => "no interface of this machine has a fixed address in the same network; add one, or give the public address its prefix and interface".to_owned(),
                }));
            }
        };
        if let IpNet::V4(subnet) = fixed.map_or(public, |(_, network)| network)
            && subnet.prefix_len() < 31
            && subnet.broadcast() == entry.address
        {
            return Err(io::Error::other("it is the broadcast address of its network"));
        }
        // Refuse to use `lo` if another interface is in the public address's subnet. Once a subnet is added
        // to `lo`, the kernel treats every address in that subnet as local. The other machines in the subnet
        // would then be unreachable.
        let mut of_others = all.iter().filter(|own| name_of(own) != name).filter_map(network_of);
        if name == "lo" && of_others.any(|network| public.contains(&network.addr())) {
            return Err(io::Error::other("on lo, it would cut this machine off from its network"));
        }
        let mut same = all.iter().filter(|own| own.interface_name == name);
        let link = same.find_map(|own| own.address?.as_link_addr().copied());
        let fixed_address = fixed.map(|(_, network)| network.addr());
        Ok(Self { name: name.to_owned(), fixed_address, link, public })
    }

    /// Adds the public address `entry` to its interface, or renews its lifetime there. `list` contains all
    /// public addresses.
    pub(super) async fn extend(
        entry: &PublicAddressConfig,
        list: &[PublicAddressConfig],
        lifetime: Duration,
    ) -> io::Result<Self> {
        let interface = Self::of(entry, list)?;
        interface.set_lifetime(lifetime).await?;
        Ok(interface)
    }

    /// Gives the public address a lifetime, and adds the address if it is missing.
    async fn set_lifetime(&self, lifetime: Duration) -> io::Result<()> {
        let seconds = lifetime.as_secs().try_into().map_err(io::Error::other)?;
        let has_subnet = self.public.prefix_len() < self.public.max_prefix_len();
        if has_subnet && self.public.addr().is_ipv4() {
            self.promote_secondaries()?;
        }
        let public = self.public;
        self.ask_kernel("add", move |interface| netlink::replace(interface, public, seconds)).await
    }

    /// Enables `promote_secondaries`. Otherwise, removing the first IPv4 address of a subnet would remove all
    /// the others too.
    fn promote_secondaries(&self) -> io::Result<()> {
        let path = |name: &str| format!("/proc/sys/net/ipv4/conf/{name}/promote_secondaries");
        let is_set = |name: &str| fs::read(path(name)).is_ok_and(|value| value == b"1\n");
        if is_set(&self.name) || is_set("all") {
            return Ok(());
        }
        let path = path(&self.name);
        fs::write(&path, "1")
            .map_err(|error| io::Error::other(format!("cannot write {path} ({error}); set it to 1")))
    }

    /// Removes the public address.
    pub(super) async fn remove(&self) -> io::Result<()> {
        let public = self.public;
        self.ask_kernel("remove", move |interface| netlink::delete(interface, public)).await
    }

    /// Removes the public address if it has no lifetime, whatever its prefix. Holdfast adds none such. It
    /// stays if a route would go with it.
    pub(super) async fn remove_permanent(&self) -> io::Result<()> {
        let address = self.public.addr();
        let all = Vec::from_iter(getifaddrs()?.filter(|own| name_of(own) == self.name));
        let network_at = |at| all.iter().filter_map(network_of).find(|network| Some(network.addr()) == at);
        let networks = network_at(self.fixed_address).zip(network_at(Some(address)));
        if !networks.is_some_and(|(fixed, public)| fixed.contains(&public)) {
            return Ok(());
        }
        let find = move |interface| {
            let copies = netlink::permanent_copies(interface, address)?;
            Ok(if copies.is_empty() || netlink::is_source_of_route(address)? { Vec::new() } else { copies })
        };
        for copy in self.ask_kernel("look for", find).await? {
            if address.is_ipv4() {
                self.promote_secondaries()?;
            }
            warn!(%address, "removing a static copy of another node's public address; delete it from this machine's network configuration");
            self.ask_kernel("remove", move |interface| netlink::delete(interface, copy)).await?;
        }
        Ok(())
    }

    /// Runs `request` with the interface's index, on a blocking thread. `verb` describes it in an error.
    async fn ask_kernel<T: Send + 'static>(
        &self,
        verb: &str,
        request: impl FnOnce(u32) -> io::Result<T> + Send + 'static,
    ) -> io::Result<T> {
        let name = self.name.clone();
        let running = async {
            let permit = ONE_AT_A_TIME.acquire().await;
            support::os::run_blocking(move || {
                let _permit = permit;
                request(if_nametoindex(name.as_str())?)
            })
            .await
        };
        let failure = match timeout(KERNEL_TIMEOUT, running).await {
            Ok(Ok(result)) => return Ok(result),
            Ok(Err(error)) => error.to_string(),
            Err(_) => format!("timed out after {KERNEL_TIMEOUT:?}"),
        };
        Err(io::Error::other(format!("cannot {verb} {} on {}: {failure}", self.public, self.name)))
    }
}

/// Returns the interface's name without any label. The kernel lists a labelled IPv4 address under a name such
/// as `eth0:1`.
fn name_of(own: &InterfaceAddress) -> &str {
    own.interface_name.split(':').next().unwrap_or_default()
}

fn network_of(own: &InterfaceAddress) -> Option<IpNet> {
    IpNet::with_netmask(ip_of(own.address.as_ref()?)?, ip_of(own.netmask.as_ref()?)?).ok()
}

/// Identifies a network interface through which clients reach this machine.
#[derive(Clone, Debug, Display)]
pub enum Link {
    /// The interface that has this fixed address.
    #[display("address {_0}")]
    WithAddress(IpAddr),
    /// The interface with this name. It need not have a fixed address.
    #[display("interface {_0}")]
    Named(String),
}

impl From<Interface> for Link {
    fn from(interface: Interface) -> Self {
        interface.fixed_address.map_or(Self::Named(interface.name), Self::WithAddress)
    }
}

impl Link {
    /// Returns the link's fixed address, if it has one.
    pub fn address(&self) -> Option<IpAddr> {
        match self {
            Self::WithAddress(address) => Some(*address),
            Self::Named(_) => None,
        }
    }

    /// Checks that this machine has the link's address or interface, and that the interface is up and
    /// running.
    ///
    /// # Errors
    ///
    /// If the link is missing or down. The message names the address or the interface.
    pub fn check(&self) -> anyhow::Result<()> {
        let is_wanted = |own: &InterfaceAddress| match self {
            Self::WithAddress(address) => own.address.as_ref().and_then(ip_of) == Some(*address),
            Self::Named(name) => own.interface_name == *name,
        };
        let Some(found) = getifaddrs()?.find(is_wanted) else {
            anyhow::bail!("it has lost its {self}: see `ip address`");
        };
        let name = found.interface_name;
        let is_up = found.flags.contains(InterfaceFlags::IFF_RUNNING);
        anyhow::ensure!(is_up, "the link of {name} is down: check its cable, and `ip link show {name}`");
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::super::interface_name::InterfaceName;
    use super::*;

    #[test]
    fn an_interface_is_found_by_its_network() {
        let of = |text: &str| Interface::of(&text.parse().expect("an address"), &[]);
        assert_eq!(of("127.9.9.9").expect("the loopback interface").name, "lo");
        of("127.255.255.255").expect_err("a broadcast address");
        assert!(of("127.0.0.1").is_err(), "it is the only address of its network");
        let missing = of("2001:db8::10").expect_err("this network is for examples").to_string();
        assert!(missing.contains("fixed address in the same network"), "{missing}");
    }

    #[test]
    fn a_named_interface_needs_a_prefix_or_a_fixed_address() {
        let entry = |text: &str, name: &str| PublicAddressConfig {
            interface: Some(name.parse().expect("a name")),
            ..text.parse().expect("an address")
        };
        let moving = [entry("127.0.0.1/8", "lo")];
        for (entry, list, expected) in [
            (entry("203.0.113.9/24", "lo"), &[][..], "203.0.113.9/24 on lo"),
            (entry("127.9.9.9/8", "lo"), &[], "127.9.9.9/32 on lo"),
            (entry("127.9.9.9/8", "lo"), &moving, "127.9.9.9/8 on lo"),
            (entry("127.9.9.9/8", "missing0"), &[], "127.9.9.9/32 on lo"),
            (entry("203.0.113.9", "lo"), &[], "its prefix"),
            (entry("203.0.113.9/24", "missing0"), &[], "no interface missing0"),
        ] {
            let found = match Interface::of(&entry, list) {
                Ok(interface) => format!("{} on {}", interface.public, interface.name),
                Err(error) => error.to_string(),
            };
            assert!(found.contains(expected), "{entry:?}: {found}");
        }
    }

    #[test]
    fn the_name_of_an_interface_is_no_option_and_no_path() {
        for right in ["bond0.20", "br-lan", "enx001122334455"] {
            assert!(right.parse::<InterfaceName>().is_ok(), "{right}");
        }
        for wrong in ["", "-batch", "..", "a/b", "eth0 up", "eth0\n", "eth0:1", "enx0011223344556"] {
            assert!(wrong.parse::<InterfaceName>().is_err(), "{wrong}");
        }
    }
}
