//! Lists, adds and removes public addresses.

use std::net::IpAddr;
use std::time::Duration;

use proto::pb::ops::v1 as pb;
use proto::pb::ops::v1::change_addresses_request::Change;
use statedb::{Command, State};
use steering::public_addresses::PublicAddressConfig;
use steering::public_addresses::config::{key, text};
use tokio::time::timeout;
use tonic::Status;

use super::OpsService;

/// How many times we try to update the address list. An attempt fails if a concurrent update commits first.
const ATTEMPTS_MAX: usize = 8;

/// When an address is removed, we wait up to this long for the node that holds it to release it. If that node
/// is unreachable, the address expires there by itself.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(2);

impl OpsService {
    pub(super) fn listed_addresses(&self) -> pb::AddressesResponse {
        self.parts.addresses.accept();
        let list = self.parts.addresses.get();
        self.raft.read(|state| {
            let holder = |entry: &PublicAddressConfig| {
                Some((entry.address.to_string(), state.address_owner(&key(&entry.address))?.node.0))
            };
            pb::AddressesResponse {
                addresses: list.iter().map(Into::into).collect(),
                holders: list.iter().filter_map(holder).collect(),
            }
        })
    }

    /// Returns a note if the public addresses in this node's configuration file differ from the cluster's.
    pub(super) fn outdated_addresses(&self) -> Option<String> {
        let in_file = self.parts.config.written_public_addresses();
        (!in_file.is_empty() && text(in_file) != text(&self.parts.addresses.get())).then(|| {
            format!(
                "[cluster] public_addresses of node {} differs from `holdfast addresses list`, and has no effect: remove it from the file",
                self.raft.id()
            )
        })
    }

    /// Adds or removes a public address, and returns a description of the change for the audit log.
    pub(super) async fn change_address_list(
        &self,
        request: pb::ChangeAddressesRequest,
    ) -> Result<String, Status> {
        let change = request
            .change
            .ok_or_else(|| Status::invalid_argument("ChangeAddressesRequest.change is missing"))?;
        // Catch up with the log, because the list may just have been changed through another node.
        self.commit(Command::Barrier).await?;
        self.parts.addresses.check_may_change().map_err(refused)?;
        match change {
            Change::Add(entry) => {
                let entry = PublicAddressConfig::try_from(entry).map_err(Status::invalid_argument)?;
                self.set_address(entry.address, Some(&entry)).await?;
                Ok(format!("address={} added=true", entry.address))
            }
            Change::Remove(given) => {
                let address = given.parse::<PublicAddressConfig>().map_err(Status::invalid_argument)?.address;
                self.parts.addresses.accept();
                if self.parts.addresses.get().iter().all(|entry| entry.address != address) {
                    return Err(not_listed(&given));
                }
                self.set_address(address, None).await?;
                let is_released = |state: &State| state.address_owner(&key(&address)).is_none();
                let _ = timeout(RELEASE_TIMEOUT, self.parts.smbd.replica.until(is_released)).await;
                Ok(format!("address={address} removed=true"))
            }
        }
    }

    /// Commits a new address list in which `address` has the entry `wanted`. `None` removes the address.
    async fn set_address(&self, address: IpAddr, wanted: Option<&PublicAddressConfig>) -> Result<(), Status> {
        let list = &self.parts.addresses;
        for _ in 0..ATTEMPTS_MAX {
            let revision = self.raft.read(State::next_address_revision);
            list.accept();
            let entries = match wanted {
                Some(entry) => list.with(entry, self.parts.smbd.clusterd.is_some()).await.map_err(refused)?,
                None => list.get().iter().filter(|entry| entry.address != address).cloned().collect(),
            };
            let proposal = list.proposal(revision, &entries).map_err(refused)?;
            self.commit(Command::SetAddressList(proposal)).await?;
            if list.accept() && list.get().iter().find(|entry| entry.address == address) == wanted {
                return Ok(());
            }
        }
        Err(Status::unavailable("other changes of the public addresses keep coming first: try again"))
    }
}

pub(super) fn not_listed(address: &str) -> Status {
    Status::not_found(format!("{address} is not a public address: see `holdfast addresses list`"))
}

fn refused(error: anyhow::Error) -> Status {
    Status::failed_precondition(format!("{error:#}"))
}
