//! The list of public addresses that this node uses.
//!
//! The list is part of the replicated state. It is read from there only through [`ClusterAddresses::accept`],
//! and changed only through [`ClusterAddresses::proposal`].
//!
//! Each node saves the list that it has accepted to a file, for two reasons. A restarted sidecar needs the
//! list before it has loaded the replicated state, and `holdfast quorum force` discards that state. While the
//! replicated state has no list, a node uses its saved list. If it has not saved one, it uses `[cluster]
//! public_addresses` from its configuration. A node that has Samba also proposes the list that it uses to the
//! cluster.

use std::io::ErrorKind::{NotADirectory, NotFound};
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, anyhow, bail, ensure};
use cluster::replica::Replica;
use health::{Check, Found, Observations, Topic};
use statedb::{AddressList, Command, State};
use support::os;
use tokio::sync::watch;
use tokio::time::sleep;
use tracing::{info, warn};

use super::interface::Interface;
use super::{PublicAddressConfig, are_separate, config, has_ctdbd, other_machines};
use crate::idle_clients::own_addresses;

/// The file in the data directory in which this node saves the cluster's list of public addresses. It does
/// not exist if the cluster has never had such a list.
pub const FILE: &str = "addresses.json";

/// How long to wait after a list could not be accepted or saved.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// The domain-separation string for the address list's authentication tag. Without the tag, any Raft voter
/// could forge a list, and so make a file server take any IP address.
const PURPOSE: &str = "a list of public addresses";

/// A checked list of public addresses.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct KnownAddresses {
    /// The public addresses. The list is empty if Holdfast does not manage any.
    pub entries: Arc<[PublicAddressConfig]>,
    /// Whether the list has come from the cluster, and not from this node's configuration.
    pub is_of_cluster: bool,
}

impl KnownAddresses {
    /// Loads the list that is saved in the data directory, and falls back to `initial`. This call blocks.
    pub fn load(data_dir: &Path, initial: &[PublicAddressConfig]) -> Self {
        let path = data_dir.join(FILE);
        let initial = Self { entries: initial.into(), is_of_cluster: false };
        let saved = match std::fs::read(&path) {
            Ok(bytes) => Self::decode(&bytes),
            Err(error) if matches!(error.kind(), NotFound | NotADirectory) => return initial,
            Err(error) => Err(error.into()),
        };
        saved.unwrap_or_else(|error| {
            warn!(path = %path.display(), %error, "ignoring the saved list of public addresses");
            initial
        })
    }

    fn decode(bytes: &[u8]) -> anyhow::Result<Self> {
        // Drop the parser's error message, because it could quote arbitrary text from another node.
        let entries: Vec<_> = serde_json::from_slice(bytes).ok().context("it is malformed")?;
        if let Some(problem) = config::problems_in_any_cluster(&entries).first() {
            bail!("{problem}");
        }
        Ok(Self { entries: entries.into(), is_of_cluster: true })
    }
}

/// The public addresses of the cluster, as this node has accepted them.
#[derive(Debug)]
pub struct ClusterAddresses {
    replica: Replica,
    has_samba: bool,
    known: watch::Sender<KnownAddresses>,
    pub(super) observations: Arc<Observations>,
}

impl ClusterAddresses {
    /// Uses the addresses in `known` until [`Self::accept`] finds a valid list in the replicated state.
    #[must_use]
    pub fn new(
        known: KnownAddresses,
        has_samba: bool,
        replica: Replica,
        observations: Arc<Observations>,
    ) -> Self {
        Self { replica, has_samba, known: watch::Sender::new(known), observations }
    }

    /// The current addresses. This does not lock the replicated state, so it is safe to call while reading
    /// that state.
    pub fn get(&self) -> Arc<[PublicAddressConfig]> {
        Arc::clone(&self.known.borrow().entries)
    }

    /// The addresses that this node could hold. A remote node holds none.
    pub fn at_this_site(&self) -> Arc<[PublicAddressConfig]> {
        if self.replica.read(|state| state.is_remote(self.replica.id())) {
            Arc::default()
        } else {
            self.get()
        }
    }

    /// Like [`Self::at_this_site`], but empty if CTDB moves the addresses of this node.
    pub fn moved_here(&self) -> Arc<[PublicAddressConfig]> {
        match self.replica.read(|state| has_ctdbd(state, self.replica.id())) {
            true => Arc::default(),
            false => self.at_this_site(),
        }
    }

    /// Subscribes to changes of the list.
    pub fn subscribe(&self) -> watch::Receiver<KnownAddresses> {
        self.known.subscribe()
    }

    fn record(&self, check: Check, problem: Option<String>) {
        self.observations.set(check, Found::texts(Topic::Addresses, problem));
    }

    /// Adopts the list in the replicated state, if there is one. If that list is invalid, keeps the last good
    /// list, raises a warning and returns false.
    pub fn accept(&self) -> bool {
        let Some(list) = self.replica.read(|state| state.address_list().cloned()) else { return true };
        let checked = if self.replica.authenticator().accepts(PURPOSE, &list.entries, &list.tag) {
            KnownAddresses::decode(&list.entries)
        } else {
            Err(anyhow!("it is not authenticated"))
        };
        let problem = checked.as_ref().err().map(|error| {
            format!(
                "it ignores the cluster's list of public addresses ({error}), and keeps the previous one: to replace the list, run `holdfast addresses add` on a file server"
            )
        });
        self.record(Check::AddressList, problem);
        let Ok(checked) = checked else { return false };
        if *self.known.borrow() != checked {
            let addresses = Vec::from_iter(checked.entries.iter().map(|entry| entry.address));
            info!(revision = list.revision, ?addresses, "accepted the list of public addresses");
            self.known.send_replace(checked);
        }
        true
    }

    /// Builds the address list for [`Command::SetAddressList`]. The caller must read `revision` first, and
    /// only then read the current addresses from which it derives `entries`. In the opposite order, the
    /// proposal could overwrite a concurrent change.
    ///
    /// # Errors
    ///
    /// Fails if `entries` is invalid, or if [`Self::check_may_change`] fails.
    pub fn proposal(&self, revision: u64, entries: &[PublicAddressConfig]) -> anyhow::Result<AddressList> {
        self.check_may_change()?;
        let entries = serde_json::to_vec(entries)?;
        ensure!(
            entries.len() <= AddressList::BYTES_MAX,
            "the list of public addresses would exceed {} bytes: name fewer shares",
            AddressList::BYTES_MAX
        );
        KnownAddresses::decode(&entries)?;
        let tag = self.replica.authenticator().tag(PURPOSE, &entries);
        Ok(AddressList { revision, entries: entries.into(), tag })
    }

    /// Checks that this node may propose a list.
    ///
    /// # Errors
    ///
    /// If this node has no Samba.
    pub fn check_may_change(&self) -> anyhow::Result<()> {
        ensure!(
            self.has_samba,
            "this node has no Samba, so it may not change the public addresses: run the command on a file server"
        );
        Ok(())
    }

    /// Returns a copy of the current list that includes `entry`. If the list already has an entry for the
    /// same address, `entry` replaces it. This also probes the network for another machine that uses the
    /// address, because a wrong entry would reach all nodes at once. The probe takes half a second.
    ///
    /// # Errors
    ///
    /// Fails if `entry` conflicts with the other entries or with the cluster's members, if it does not suit
    /// this machine's network interfaces, or if its address is already in use.
    pub async fn with(
        &self,
        entry: &PublicAddressConfig,
        has_clusterd: bool,
    ) -> anyhow::Result<Vec<PublicAddressConfig>> {
        ensure!(
            has_clusterd || !self.replica.read(|state| has_ctdbd(state, self.replica.id())),
            "CTDB moves the addresses of this cluster: add the address there"
        );
        let address = entry.address;
        let mut entries = self.get().to_vec();
        let position = entries.iter().position(|other| other.address == address);
        match position {
            Some(position) => entries[position] = entry.clone(),
            None => entries.push(entry.clone()),
        }
        let mut problems = config::problems_in_any_cluster(&entries);
        problems.extend(entry.problems_with(&Vec::from_iter(self.replica.members().entries())));
        // If each share is served by one node at a time, all addresses of a share must have the same
        // preferred node. Running `clusterd` does not rule this case out, because separate servers may use
        // `clusterd` only to share their user accounts.
        if !has_clusterd || self.replica.read(are_separate) {
            problems.extend(config::conflicting_preferences(&entries));
        }
        ensure!(problems.is_empty(), "{}", problems.join("; "));
        let interface = Interface::of(entry, &entries)
            .with_context(|| format!("clients could not connect to {address} at this node"))?;
        if position.is_none() {
            check_is_unused(address, interface).await?;
        }
        Ok(entries)
    }

    /// Follows and saves the replicated list, and proposes an initial list if the cluster has none. Never
    /// returns.
    pub async fn run(self: Arc<Self>, data_dir: PathBuf) {
        tokio::join!(self.follow(), self.keep_saved(&data_dir), self.propose_first());
    }

    async fn follow(&self) {
        let read = |state: &State| state.address_list().cloned();
        loop {
            let seen = self.replica.read(read);
            if self.accept() {
                self.replica.changed(&seen, read).await;
            } else {
                sleep(RETRY_INTERVAL).await;
            }
        }
    }

    async fn keep_saved(&self, data_dir: &Path) {
        let mut changes = self.subscribe();
        loop {
            let known = changes.borrow_and_update().clone();
            if known.is_of_cluster {
                let dir = data_dir.to_owned();
                let save = move || cluster::replace_file(&dir, FILE, &serde_json::to_vec(&*known.entries)?);
                if let Err(error) = os::run_blocking(save).await {
                    let problem = format!(
                        "it cannot save the public addresses in {} ({error}), so they may be missing during a restart: check that disk",
                        data_dir.display()
                    );
                    self.record(Check::SavedAddresses, Some(problem));
                    sleep(RETRY_INTERVAL).await;
                    continue;
                }
                self.record(Check::SavedAddresses, None);
            }
            changes.changed().await.expect("`self` has the sender");
        }
    }

    async fn propose_first(&self) {
        let known = self.known.borrow().clone();
        // Propose an empty list only if it was saved from the cluster, rather than read from the
        // configuration file. Proposing it keeps a node with an old configuration file from bringing back
        // addresses that were removed.
        if !self.has_samba || (known.entries.is_empty() && !known.is_of_cluster) {
            return;
        }
        self.replica.until(|state| state.settings().is_some()).await;
        let first_revision =
            |state: &State| state.address_list().is_none().then(|| state.next_address_revision());
        let Some(revision) = self.replica.read(first_revision) else { return };
        match self.proposal(revision, &known.entries) {
            Ok(list) => _ = self.replica.propose_until_answered(Command::SetAddressList(list)).await,
            Err(error) => {
                let problem = format!("the cluster cannot adopt its public addresses: {error:#}");
                self.record(Check::AddressList, Some(problem));
            }
        }
    }
}

/// Checks that an address is free.
///
/// # Errors
///
/// If this machine has it, or if another one answers an ARP probe for it.
pub async fn check_is_unused(address: IpAddr, interface: Interface) -> anyhow::Result<()> {
    const ADVICE: &str = "choose a free address, or remove this one there first";

    ensure!(!own_addresses()?.contains(&address), "{address} is in use on this machine: {ADVICE}");
    // If the probe cannot be sent, assume that the address is free. Announcing the address will fail for the
    // same reason, and the status reports that failure.
    if let IpAddr::V4(address) = address
        && let Ok(Some(other)) =
            os::run_blocking(move || other_machines::find(address.into(), &interface)).await
    {
        let other = other_machines::text(other);
        bail!("{address} is in use on the machine with the hardware address {other}: {ADVICE}");
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::super::tests::addresses;
    use super::*;

    #[test]
    fn a_saved_list_replaces_the_configured_one_unless_it_is_invalid() {
        let dir = tempfile::tempdir().unwrap();
        let initial = addresses(r#"{ address = "192.0.2.10" }"#);
        let configured = KnownAddresses::load(dir.path(), &initial);
        assert_eq!(*configured.entries, *initial);
        assert!(!configured.is_of_cluster);
        let load = |saved: &str| {
            std::fs::write(dir.path().join(FILE), saved).unwrap();
            KnownAddresses::load(dir.path(), &initial)
        };
        assert_eq!(load("[]"), KnownAddresses { entries: [].into(), is_of_cluster: true });
        assert_eq!(
            *load(r#"[{"address":"192.0.2.11","prefix":24,"interface":"eth1"}]"#).entries,
            *addresses(r#"{ address = "192.0.2.11", prefix = 24, interface = "eth1" }"#)
        );
        for invalid in [
            "",
            r#"[{"address":"127.0.0.1"}]"#,
            r#"[{"address":"192.0.2.11","prefix":0}]"#,
            r#"[{"address":"192.0.2.11","interface":"../all"}]"#,
            r#"[{"address":"192.0.2.11"},{"address":"192.0.2.11"}]"#,
        ] {
            assert_eq!(load(invalid), configured, "{invalid}");
        }
    }
}
