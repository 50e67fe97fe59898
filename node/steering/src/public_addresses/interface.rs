//! The client-facing network interface, and its addresses.

use std::io;
use std::net::IpAddr;
use std::time::Duration;

use ipnet::IpNet;
use nix::ifaddrs::{InterfaceAddress, getifaddrs};
use nix::net::if_::InterfaceFlags;
use nix::sys::socket::LinkAddr;
use tokio::process;
use tokio::runtime::Builder;
use tokio::sync::Semaphore;
use tokio::time::timeout;

use crate::idle_clients::ip_of;

/// Timeout for `ip`, which normally takes milliseconds.
const IP_TIMEOUT: Duration = Duration::from_secs(2);

/// Allows one `ip` process at a time. Otherwise a hung disk would block one more thread each second.
static ONE_AT_A_TIME: Semaphore = Semaphore::const_new(1);

/// A network interface of this machine.
#[derive(Clone, Debug)]
pub struct Interface {
    /// The address by which it was found.
    pub fixed_address: IpAddr,
    pub(super) name: String,
    /// Its hardware address. `None` if it has none.
    pub(super) link: Option<LinkAddr>,
}

impl Interface {
    /// Finds the interface that has a different address in the subnet of `address`.
    ///
    /// # Errors
    ///
    /// If there is none, or the interfaces cannot be listed.
    pub fn in_network_of(address: IpAddr) -> io::Result<Self> {
        Self::in_network_without(address, &[address])
    }

    /// The same, but the addresses in `moving` do not count.
    ///
    /// # Errors
    ///
    /// As for [`Self::in_network_of`].
    pub fn in_network_without(address: IpAddr, moving: &[IpAddr]) -> io::Result<Self> {
        let all: Vec<_> = getifaddrs()?.collect();
        let leads_there = |entry: &&InterfaceAddress| {
            let own = entry.address.as_ref().and_then(ip_of).zip(entry.netmask.as_ref().and_then(ip_of));
            let network = own.and_then(|(own, mask)| IpNet::with_netmask(own, mask).ok());
            network.is_some_and(|network| !moving.contains(&network.addr()) && network.contains(&address))
        };
        let found = all.iter().find(leads_there).ok_or_else(|| {
            io::Error::other("no interface of this machine has a fixed address in the same network; add one")
        })?;
        // An IPv4 address with a label, such as eth0:1, is listed under the label.
        let name = found.interface_name.split(':').next().unwrap_or_default().to_owned();
        let same = all.iter().filter(|entry| entry.interface_name == name);
        let link = same.filter_map(|entry| entry.address?.as_link_addr().copied()).next();
        Ok(Self { fixed_address: found.address.as_ref().and_then(ip_of).unwrap_or(address), name, link })
    }

    /// Adds an address to the interface in its subnet, or renews its lifetime there.
    ///
    /// The address is added as a /32 or /128, so it is not a source address for outgoing connections, and
    /// existing addresses are unaffected.
    pub(super) async fn extend(address: IpAddr, lifetime: Duration) -> io::Result<Self> {
        let interface = Self::in_network_of(address)?;
        let lifetime = lifetime.as_secs().to_string();
        // Skip IPv6 duplicate address detection: it takes a second, and the dead owner may still have the
        // address.
        let (preferred, more): (&str, &[&str]) = match address {
            IpAddr::V4(_) => (lifetime.as_str(), &[]),
            IpAddr::V6(_) => ("0", &["nodad", "noprefixroute"]),
        };
        let lifetimes = ["valid_lft", &lifetime, "preferred_lft", preferred];
        interface.ip("replace", address, &[&lifetimes[..], more].concat()).await?;
        Ok(interface)
    }

    /// Removes an address.
    pub(super) async fn remove(address: IpAddr) -> io::Result<()> {
        Self::in_network_of(address)?.ip("delete", address, &[]).await
    }

    /// Runs `ip address` of iproute2.
    async fn ip(&self, verb: &str, address: IpAddr, more: &[&str]) -> io::Result<()> {
        let address = IpNet::from(address).to_string();
        let arguments = [&["address", verb, &address, "dev", &self.name][..], more].concat();
        let command = format!("`ip {}`", arguments.join(" "));
        let mut ip = process::Command::new("ip");
        ip.args(&arguments).kill_on_drop(true);
        let running = async {
            let permit = ONE_AT_A_TIME.acquire().await;
            // Spawning a process can block if the disk hangs.
            let run = move || {
                let _permit = permit;
                // `ip` gets its own runtime. At shutdown, the node's runtime is blocked while it joins this
                // thread.
                let runtime = Builder::new_current_thread().enable_all().build()?;
                runtime.block_on(async { timeout(IP_TIMEOUT, ip.output()).await })?
            };
            support::os::run_blocking(run).await
        };
        let failure = match timeout(IP_TIMEOUT, running).await {
            Ok(Ok(output)) if output.status.success() => return Ok(()),
            Ok(Ok(output)) => String::from_utf8_lossy(&output.stderr).trim().to_owned(),
            Ok(Err(error)) => format!("{error}; install iproute2"),
            Err(_) => format!("timed out after {IP_TIMEOUT:?}"),
        };
        Err(io::Error::other(format!("{command}: {failure}")))
    }
}

/// Checks that this machine has an address, on an interface with a carrier.
///
/// # Errors
///
/// Names the address or the interface.
pub fn check_link(address: IpAddr) -> anyhow::Result<()> {
    let Some(found) = getifaddrs()?.find(|it| it.address.as_ref().and_then(ip_of) == Some(address)) else {
        anyhow::bail!("it has lost its address {address}: see `ip address`");
    };
    let (name, is_up) = (found.interface_name, found.flags.contains(InterfaceFlags::IFF_RUNNING));
    anyhow::ensure!(is_up, "the link of {name} is down: check its cable, and `ip link show {name}`");
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_interface_is_found_by_its_network() {
        let of = |text: &str| Interface::in_network_of(text.parse().expect("an address"));
        assert_eq!(of("127.9.9.9").expect("the loopback interface").name, "lo");
        assert!(of("127.0.0.1").is_err(), "it is the only address of its network");
        let missing = of("2001:db8::10").expect_err("this network is for examples").to_string();
        assert!(missing.contains("fixed address in the same network"), "{missing}");
    }
}
