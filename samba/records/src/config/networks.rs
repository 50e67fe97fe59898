//! The networks to which `bind interfaces only` restricts Samba.

use std::net::IpAddr;
use std::path::Path;
use std::process::Command;

use super::{QUICK_TIMEOUT, SambaConfig};
use crate::process::{self, CommandError, Printed};

impl SambaConfig {
    /// Returns those of `addresses` that are in none of the networks at which smbd listens. If Samba does not
    /// say which networks these are, it returns none.
    #[must_use]
    pub fn excluded_addresses(&self, testparm: &Path, smb_conf: &Path, addresses: &[IpAddr]) -> Vec<IpAddr> {
        if addresses.is_empty()
            || self.global("bind interfaces only") != "Yes"
            || self.global("interfaces").is_empty()
        {
            return Vec::new();
        }
        // `interfaces` may have patterns, host names and masks. Each of Samba's clients resolves them when it
        // starts, and logs the result.
        let mut net = Command::new(testparm.with_file_name("net"));
        net.args(["help", "--debuglevel=2", "--option=clustering=no", "--configfile"]).arg(smb_conf);
        match process::printed(&mut net, QUICK_TIMEOUT) {
            Ok(Printed { stderr, .. }) | Err(CommandError::Failed { stderr, .. }) => {
                outside(&stderr, addresses)
            }
            Err(_) => Vec::new(),
        }
    }
}

fn outside(log: &str, addresses: &[IpAddr]) -> Vec<IpAddr> {
    let network = |entry: &str| {
        let field = |name| entry.split_once(name)?.1.split([' ', '\n', '%']).next()?.parse::<IpAddr>().ok();
        field("ip=").zip(field("netmask="))
    };
    let networks = Vec::from_iter(log.split("added interface ").skip(1).filter_map(network));
    let is_served = |address: &IpAddr| {
        networks.iter().any(|network| match (*address, *network) {
            (IpAddr::V4(address), (IpAddr::V4(own), IpAddr::V4(mask))) => address & mask == own & mask,
            (IpAddr::V6(address), (IpAddr::V6(own), IpAddr::V6(mask))) => address & mask == own & mask,
            _ => false,
        })
    };
    addresses.iter().copied().filter(|address| !networks.is_empty() && !is_served(address)).collect()
}

#[test]
fn an_address_is_excluded_unless_an_interface_has_its_network() {
    let log = "added interface eth0 ip=2001:db8::2 bcast= netmask=ffff:ffff:ffff:ffff::\n\
               added interface eth0 ip=192.0.2.2 bcast=192.0.2.127 netmask=255.255.255.128\nUsage";
    let addresses =
        ["192.0.2.10", "2001:db8::9", "192.0.2.200", "2001:db8:1::9"].map(|it| it.parse().unwrap());
    assert_eq!(outside(log, &addresses), addresses[2..]);
    assert!(outside("Usage", &addresses).is_empty());
}
