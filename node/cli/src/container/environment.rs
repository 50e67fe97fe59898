//! The variables that configure a container. An empty variable counts as not set.

use std::env::{self, VarError};
use std::fs::{self, File};
use std::io::{self, Read};
use std::net::SocketAddr;
use std::path::PathBuf;

use anyhow::{Context, Error, anyhow, bail, ensure};
use clap::ValueEnum;
use cluster::config::{Peer, Profile};
use daemon::config::Config;
use daemon::setup::founding::Topology;
use daemon::setup::from_secret::Secret;
use daemon::telemetry;
use smb_service::config::Network;
use storage::config::StorageKind;

use crate::machine::with_port;

use crate::in_container::PEERS;

/// Printed after the help of this command.
pub(crate) const VARIABLES: &str = "\
Environment (see docs/operating/entry-point.md):
  HOLDFAST_SECRET       The secret of the cluster: at least 32 random characters.
  HOLDFAST_SECRET_FILE  A file that contains the secret, as an alternative to HOLDFAST_SECRET.
  HOLDFAST_PEERS        The founding nodes: [NAME=]HOST[:PORT], separated by commas.
  HOLDFAST_ADDRESS      This node's [NAME=]HOST[:PORT]. The default is derived from the host name.
  HOLDFAST_TOPOLOGY     all-active (the default), active-passive or separate.
  HOLDFAST_STORAGE, HOLDFAST_PROFILE, HOLDFAST_CLUSTER
                        Equivalent to --storage, --profile and --cluster in `holdfast init`.
  HOLDFAST_DEDICATED, HOLDFAST_FAILOVER_ADDRESSES
                        The settings dedicated and failover_addresses, the latter separated by commas.
  HOLDFAST_LOG          The log filter. Defaults to info.
  HOLDFAST_DAEMONS      smbd (the default), or smbd,winbindd.
  HOLDFAST_PREPARE      A shell command that has to succeed before Samba starts.
  HOLDFAST_PASSWORDS    A directory with a file for each user, which has the password.
  HOLDFAST_UI           The ADDRESS:PORT on which to serve the web UI.
  HOLDFAST_SHIM         The library that smbd preloads.";

pub(super) const SECRET: &str = "HOLDFAST_SECRET";

/// The maximum size of a secret file, in bytes. Without a limit, reading /dev/zero would never end.
const SECRET_LEN_MAX: u64 = 1 << 16;

/// The checked values of the [`VARIABLES`].
pub(super) struct Environment {
    pub(super) secret: Secret,
    /// The nodes that form a new cluster, with the ids that they get in it.
    pub(super) founders: Vec<Peer>,
    /// This node. Its id is 0 unless it is one of the founders.
    pub(super) own: Peer,
    pub(super) topology: Topology,
    pub(super) storage: Option<StorageKind>,
    pub(super) profile: Option<Profile>,
    pub(super) cluster: String,
    pub(super) log: String,
    pub(super) has_winbindd: bool,
    pub(super) prepare: Option<String>,
    pub(super) passwords: Option<PathBuf>,
    pub(super) ui: Option<SocketAddr>,
    pub(super) shim: Option<PathBuf>,
}

impl Environment {
    pub(super) fn read() -> anyhow::Result<Self> {
        // An error in the sidecar would only make it restart.
        Overrides::read()?;
        let founders = variable(PEERS, founders)?
            .context("HOLDFAST_PEERS is not set: list the founding nodes, as in files1,files2,files3")?;
        let own = match variable("HOLDFAST_ADDRESS", |text| among(&founders, peer(0, text)?))? {
            Some(own) => own,
            None => fs::read_to_string("/proc/sys/kernel/hostname")
                .map_err(Error::from)
                .and_then(|host| of_host(&founders, host.trim()))
                .context("the host name does not say which node this is, so set HOLDFAST_ADDRESS")?,
        };
        let topology = variable("HOLDFAST_TOPOLOGY", choice)?.unwrap_or(Topology::AllActive);
        ensure!(
            topology != Topology::Grpc,
            "HOLDFAST_TOPOLOGY is grpc, which has no Samba: use `holdfast run`"
        );
        let cluster = variable("HOLDFAST_CLUSTER", |name| {
            ensure!(name.len() <= 64, "a name has at most 64 bytes");
            Ok(name.to_owned())
        })?;
        let log = variable("HOLDFAST_LOG", |text| Ok(telemetry::filter(text).map(|_| text.to_owned())?))?;
        Ok(Self {
            secret: secret()?,
            founders,
            own,
            topology,
            storage: variable("HOLDFAST_STORAGE", choice)?,
            profile: variable("HOLDFAST_PROFILE", choice)?,
            cluster: cluster.unwrap_or_else(|| "files".to_owned()),
            log: log.unwrap_or_else(|| "info".to_owned()),
            has_winbindd: variable("HOLDFAST_DAEMONS", has_winbindd)?.unwrap_or(false),
            prepare: variable("HOLDFAST_PREPARE", |command| Ok(command.to_owned()))?,
            passwords: variable("HOLDFAST_PASSWORDS", |path| {
                fs::read_dir(path).with_context(|| format!("cannot read the directory {path}"))?;
                Ok(path.into())
            })?,
            ui: variable("HOLDFAST_UI", |text| {
                text.parse().context("write ADDRESS:PORT, as in 0.0.0.0:8400")
            })?,
            shim: variable("HOLDFAST_SHIM", |path| Ok(std::path::absolute(path)?))?,
        })
    }

    /// The port in this node's address.
    pub(super) fn port(&self) -> u16 {
        let port = self.own.address.rsplit(':').next().and_then(|port| port.parse().ok());
        port.expect("`with_port` has checked the address")
    }
}

/// The variables that replace a setting. They are not written to the volume, because an older release would
/// refuse the file after a rollback. The sidecar reads them itself.
pub(crate) struct Overrides {
    failover_addresses: Option<Vec<Network>>,
    is_dedicated: Option<bool>,
}

impl Overrides {
    pub(crate) fn read() -> anyhow::Result<Self> {
        Ok(Self {
            failover_addresses: variable("HOLDFAST_FAILOVER_ADDRESSES", |text| {
                text.split(',').map(|it| it.trim().to_owned().try_into().map_err(Error::msg)).collect()
            })?,
            is_dedicated: variable("HOLDFAST_DEDICATED", |text| text.parse().context("write true or false"))?,
        })
    }

    pub(crate) fn apply(self, config: &mut Config) {
        if let (Some(addresses), Some(samba)) = (self.failover_addresses, &mut config.samba) {
            samba.failover_addresses = addresses;
        }
        if let (Some(is_dedicated), Some(storage)) = (self.is_dedicated, &mut config.storage) {
            storage.dedicated = is_dedicated;
        }
    }
}

fn variable<T>(name: &str, parse: impl FnOnce(&str) -> anyhow::Result<T>) -> anyhow::Result<Option<T>> {
    match env::var(name) {
        Ok(text) if !text.trim().is_empty() => {
            parse(text.trim()).map(Some).with_context(|| format!("{name} is not usable"))
        }
        Ok(_) | Err(VarError::NotPresent) => Ok(None),
        Err(VarError::NotUnicode(_)) => bail!("{name} is not UTF-8"),
    }
}

fn secret() -> anyhow::Result<Secret> {
    let of_file = |path: &str| {
        let text = File::open(path).and_then(|file| io::read_to_string(file.take(SECRET_LEN_MAX + 1)));
        let text = text.with_context(|| format!("cannot read {path} as text"))?;
        ensure!(text.len() as u64 <= SECRET_LEN_MAX, "{path} is too long for a secret");
        Secret::new(&text)
    };
    match (variable(SECRET, Secret::new)?, variable("HOLDFAST_SECRET_FILE", of_file)?) {
        (Some(secret), None) | (None, Some(secret)) => Ok(secret),
        _ => bail!(
            "set exactly one of HOLDFAST_SECRET and HOLDFAST_SECRET_FILE, with the same secret on all nodes"
        ),
    }
}

fn choice<T: ValueEnum>(text: &str) -> anyhow::Result<T> {
    T::from_str(text, false).map_err(|_| {
        let values = T::value_variants().iter().filter_map(T::to_possible_value);
        anyhow!(
            "{text:?} is none of {}",
            Vec::from_iter(values.map(|value| value.get_name().to_owned())).join(", ")
        )
    })
}

fn has_winbindd(text: &str) -> anyhow::Result<bool> {
    match Vec::from_iter(text.split(',').map(str::trim))[..] {
        ["smbd"] => Ok(false),
        ["smbd", "winbindd"] | ["winbindd", "smbd"] => Ok(true),
        _ => bail!("{text:?} is neither smbd nor smbd,winbindd"),
    }
}

fn founders(text: &str) -> anyhow::Result<Vec<Peer>> {
    let mut founders = Vec::new();
    for (id, entry) in (1..).zip(text.split(',')) {
        let new = peer(id, entry.trim())?;
        ensure!(
            !founders.iter().any(|known| clash(known, &new)),
            "the name or address of {entry} occurs twice"
        );
        founders.push(new);
    }
    let count = founders.len();
    ensure!(
        matches!(count, 1 | 3 | 5 | 7),
        "it has {count} nodes: list 3, 5 or 7; further nodes add themselves"
    );
    Ok(founders)
}

/// Parses `[NAME=]HOST[:PORT]`.
fn peer(id: u64, text: &str) -> anyhow::Result<Peer> {
    let (name, host) = text.split_once('=').unwrap_or((first_label(text), text));
    let address = with_port(host).map_err(Error::msg)?;
    ensure!(
        text.contains('=') || address.parse::<SocketAddr>().is_err(),
        "an IP address needs a name: write NAME={host}"
    );
    Peer::check_name(name).map_err(Error::msg)?;
    Ok(Peer { id, name: name.to_owned(), address })
}

fn first_label(host: &str) -> &str {
    host.split(['.', ':']).next().unwrap_or(host)
}

/// Whether two entries have the same name or the same address.
pub(super) fn clash(one: &Peer, other: &Peer) -> bool {
    one.name.eq_ignore_ascii_case(&other.name) || one.address == other.address
}

fn of_host(founders: &[Peer], host: &str) -> anyhow::Result<Peer> {
    let is_host = |name: &str| first_label(name).eq_ignore_ascii_case(first_label(host));
    match Vec::from_iter(founders.iter().filter(|node| is_host(&node.name) || is_host(&node.address)))[..] {
        [] => among(founders, peer(0, host)?),
        [only] => Ok(only.clone()),
        _ => bail!("{host} matches several entries of HOLDFAST_PEERS"),
    }
}

/// Returns the founder that matches `own`, or `own` itself if no founder matches.
fn among(founders: &[Peer], own: Peer) -> anyhow::Result<Peer> {
    let Some(founder) = founders.iter().find(|founder| clash(founder, &own)) else {
        // A cluster with a single founding node must not grow. If that node lost its volume, it would have no
        // peer to ask whether the cluster already exists, and would form a second one.
        ensure!(
            founders.len() > 1,
            "{} is not in HOLDFAST_PEERS, and a cluster with one founder cannot grow: found it with three",
            own.name
        );
        return Ok(own);
    };
    ensure!(
        founder.address == own.address,
        "HOLDFAST_PEERS has {} at {}: use that address",
        founder.name,
        founder.address
    );
    Ok(founder.clone())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_host_name_selects_a_founder_or_names_a_new_node() {
        let founders = founders("files-1.peers, b=192.0.2.2:9,c=third.example").unwrap();
        for (host, expected) in [
            ("files-1", "1 files-1 files-1.peers:7400"),
            ("B.example", "2 b 192.0.2.2:9"),
            ("third", "3 c third.example:7400"),
            ("files-10.peers", "0 files-10 files-10.peers:7400"),
        ] {
            let Peer { id, name, address } = of_host(&founders, host).unwrap();
            assert_eq!(format!("{id} {name} {address}"), expected);
        }
    }
}
