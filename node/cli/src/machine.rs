//! The arguments by which `holdfast init` and `holdfast join` describe this machine.

use std::io;
use std::net::{IpAddr, Ipv6Addr, SocketAddr, TcpListener, ToSocketAddrs};
use std::path::PathBuf;

use anyhow::{Context, bail, ensure};
use clap::Args;
use cluster::config::Peer;
use steering::idle_clients::own_addresses;
use support::config::{is_host_and_port, is_loopback};

/// The port of a node if none is given.
const PORT: u16 = 7400;

/// The configuration that the systemd units use.
pub(super) const PACKAGED_CONFIG: &str = "/etc/holdfast/holdfast.toml";

#[derive(Debug, Args)]
pub(super) struct Machine {
    /// The name of this node. Defaults to the host name.
    #[arg(long, value_name = "NAME")]
    name: Option<String>,
    /// The address at which other nodes reach this node. Specify it if this machine has several addresses.
    #[arg(long, value_name = "HOST[:PORT]", value_parser = with_port)]
    address: Option<String>,
    /// The configuration file to create. If the file already exists, it is used unchanged.
    #[arg(long, value_name = "FILE", env = "HOLDFAST_CONFIG", default_value = PACKAGED_CONFIG)]
    pub(super) config: PathBuf,
}

impl Machine {
    /// Takes the name and the address of `earlier` where the options give none.
    pub(super) fn default_to(&mut self, earlier: &Peer) {
        self.name.get_or_insert_with(|| earlier.name.clone());
        self.address.get_or_insert_with(|| earlier.address.clone());
    }

    pub(super) fn name(&self) -> anyhow::Result<String> {
        let name = match &self.name {
            Some(name) => name.clone(),
            None => {
                let host = std::fs::read_to_string("/proc/sys/kernel/hostname");
                let host = host.context("cannot read the host name; give --name")?;
                host.trim().split('.').next().unwrap_or_default().to_owned()
            }
        };
        Peer::check_name(&name).map_err(anyhow::Error::msg).context("give another --name")?;
        Ok(name)
    }

    /// Returns the value of `--address`, or the result of `find` if that option was not given. The address
    /// has the form `host:port`.
    pub(super) fn address(&self, find: impl FnOnce() -> anyhow::Result<String>) -> anyhow::Result<String> {
        let Some(address) = self.address.clone() else { return find() };
        // If the configuration file already exists, accept an address that is not on any of this machine's
        // interfaces. For example, the node may be behind a NAT.
        ensure!(
            is_here(&address) || self.config.exists(),
            "{address} is not the address of a network interface of this machine: correct --address, or /etc/hosts"
        );
        Ok(address)
    }
}

/// Listens where the sidecar with this address and this `[node] listen` will. Fails if the port is taken.
/// Returns `None` if the address is not one of this machine, as behind a NAT.
pub(super) fn listen(address: &str, listen: Option<SocketAddr>) -> anyhow::Result<Option<TcpListener>> {
    let address = listen.map_or_else(|| address.to_owned(), |listen| listen.to_string());
    // Samba may be stopped now, and would then start without its port.
    ensure!(
        !address.ends_with(":445") && !address.ends_with(":139"),
        "Samba needs the port of {address}: give --address with another port, or without one"
    );
    match TcpListener::bind(&address) {
        Err(error) if error.kind() == io::ErrorKind::AddrInUse => {
            bail!("another program listens at {address}: stop it, or give --address with another port")
        }
        bound => Ok(bound.ok()),
    }
}

/// `host:port` with the default port.
pub(super) fn at_default_port(address: IpAddr) -> String {
    SocketAddr::new(address, PORT).to_string()
}

/// Adds the default port to an address that has none.
pub(super) fn with_port(text: &str) -> Result<String, String> {
    let address = match text.parse::<Ipv6Addr>() {
        Ok(address) => at_default_port(address.into()),
        Err(_) if is_host_and_port(text) => text.to_owned(),
        Err(_) => format!("{text}:{PORT}"),
    };
    if is_host_and_port(&address) { Ok(address) } else { Err(format!("{text:?} is not HOST or HOST:PORT")) }
}

/// Whether `host:port` refers to this machine. A host name that resolves only to a loopback address, such as
/// Debian's 127.0.1.1, does not count.
pub(super) fn is_here(address: &str) -> bool {
    let own = own_addresses().unwrap_or_default();
    let mut resolved = address.to_socket_addrs().into_iter().flatten().map(|resolved| resolved.ip());
    is_loopback(address) || resolved.any(|ip| !ip.is_loopback() && own.contains(&ip))
}

/// Returns this machine's IPv4 address, or its IPv6 address if it has no IPv4 address. Fails if there are
/// several to choose from, because a guess could pick a floating address.
pub(super) fn only_address() -> anyhow::Result<String> {
    let mut own = own_addresses().context("cannot list the addresses of this machine; give --address")?;
    own.retain(|address| match address {
        IpAddr::V4(address) => !address.is_loopback() && !address.is_link_local(),
        IpAddr::V6(address) => !address.is_loopback() && !address.is_unicast_link_local(),
    });
    if own.iter().any(IpAddr::is_ipv4) {
        own.retain(IpAddr::is_ipv4);
    }
    match Vec::from_iter(own)[..] {
        [only] => Ok(at_default_port(only)),
        ref all => bail!("this machine has the addresses {all:?}: name a fixed one with --address"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_address_gets_the_default_port_or_is_refused() {
        for (given, whole) in [("a", "a:7400"), ("2001:db8::3", "[2001:db8::3]:7400"), ("[::1]:9", "[::1]:9")]
        {
            assert_eq!(with_port(given).as_deref(), Ok(whole));
        }
        for wrong in ["", "b c", "192.0.2.1:0"] {
            with_port(wrong).expect_err(wrong);
        }
    }
}

#[test]
fn the_sidecar_does_not_take_a_port_of_samba() {
    assert!(listen("127.0.0.1:0", None).unwrap().is_some());
    for address in ["127.0.0.1:445", "[::1]:139"] {
        assert!(listen(address, None).unwrap_err().to_string().contains("Samba needs"));
    }
}
