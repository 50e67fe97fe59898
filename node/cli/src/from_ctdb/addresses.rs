//! CTDB's public addresses, with their prefixes and interfaces.

use std::io::ErrorKind;
use std::net::IpAddr;
use std::path::PathBuf;
use std::{env, fs};

use anyhow::{Context, anyhow};
use steering::public_addresses::PublicAddressConfig;
use steering::public_addresses::interface::Interface;

use super::column;
use crate::findings::Findings;

/// Lists the public addresses of all CTDB nodes. No `ctdb` command prints the prefix length, so the prefix
/// and the interface are known only for the addresses in this node's `public_addresses` file.
pub(crate) fn public_addresses() -> anyhow::Result<Vec<PublicAddressConfig>> {
    let local = of_this_node()?;
    let with_options = |text: &String| {
        let address: IpAddr = text.parse().with_context(|| format!("`ctdb ip` prints {text}"))?;
        Ok(local.iter().find(|entry| entry.address == address).cloned().unwrap_or_else(|| address.into()))
    };
    column(&["ip", "all"], 1)?.iter().map(with_options).collect()
}

fn of_this_node() -> anyhow::Result<Vec<PublicAddressConfig>> {
    let base = env::var_os("CTDB_BASE").map_or_else(|| "/etc/ctdb".into(), PathBuf::from);
    let path = base.join("public_addresses");
    let parsed = match fs::read_to_string(&path) {
        Ok(text) => parse(&text),
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(Vec::new()),
        Err(error) => Err(error.into()),
    };
    parsed.with_context(|| format!("cannot read {}", path.display()))
}

/// Parses lines such as `192.0.2.10/24 eth1,eth2`. An address gets an entry for each of its interfaces.
fn parse(text: &str) -> anyhow::Result<Vec<PublicAddressConfig>> {
    let mut entries = Vec::new();
    for (number, line) in (1..).zip(text.lines()) {
        let at_line = |problem: String| anyhow!("line {number}: {problem}");
        let mut words = line.split('#').next().unwrap_or_default().split_whitespace();
        let Some(address) = words.next() else { continue };
        let entry: PublicAddressConfig = address.parse().map_err(at_line)?;
        for name in words.next().unwrap_or_default().split_terminator(',') {
            entries.push(PublicAddressConfig {
                interface: Some(name.parse().map_err(at_line)?),
                ..entry.clone()
            });
        }
    }
    Ok(entries)
}

impl Findings {
    /// Checks that this node has an interface for each public address in `list`. Warns if Holdfast would
    /// choose a different interface than CTDB does.
    pub(super) fn addresses_from_ctdb(&mut self, list: &[PublicAddressConfig]) {
        const ADVICE: &str = "`holdfast addresses add` changes its prefix and its interface";

        let local = match of_this_node() {
            Ok(local) => local,
            Err(error) => return self.problem("addresses", format!("{error:#}"), "correct that file"),
        };
        // A node that has just joined does not know the cluster's address list yet, so check CTDB's local
        // list instead.
        let list = if list.is_empty() { &local } else { list };
        for entry in list {
            let address = entry.address;
            let same = local.iter().filter(|other| other.address == address);
            let of_ctdb =
                Vec::from_iter(same.filter_map(|other| Some(other.interface.as_ref()?.to_string())));
            match Interface::of(entry, list) {
                Err(error) => self.problem("addresses", format!("{address}: {error}"), ADVICE),
                Ok(Interface { name, .. }) if of_ctdb.iter().any(|other| *other != name) => {
                    let text = format!(
                        "{address}: CTDB uses {}, and Holdfast will use {name}",
                        of_ctdb.join(" or ")
                    );
                    self.warning("addresses", text, ADVICE);
                }
                Ok(_) => {}
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_addresses_of_ctdb_keep_their_prefixes_and_interfaces() {
        let entries =
            parse("# clients\n\n192.0.2.10/24 eth1,eth2\n 2001:db8::10/64\tbond0.20 # new\n").unwrap();
        assert_eq!(
            Vec::from_iter(entries.iter().map(PublicAddressConfig::to_toml)),
            [
                r#"{ address = "192.0.2.10", prefix = 24, interface = "eth1" }"#,
                r#"{ address = "192.0.2.10", prefix = 24, interface = "eth2" }"#,
                r#"{ address = "2001:db8::10", prefix = 64, interface = "bond0.20" }"#,
            ]
        );
        assert!(parse("\n192.0.2.10/99 eth1").unwrap_err().to_string().starts_with("line 2: the prefix"));
    }
}
