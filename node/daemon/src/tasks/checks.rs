//! Starts the checks that every node has, with or without Samba.

use std::sync::Arc;

use health::{Check, Found, Kind, Reading, Topic};
use rustix::fs::statvfs;
use steering::public_addresses;
use support::tasks;
use tokio_util::sync::CancellationToken;

use super::{firewall, key};
use crate::parts::Parts;

const PUBLIC_ADDRESSES: Kind = Kind {
    topic: Topic::Addresses,
    what: "the list of public addresses",
    advice: "make [cluster] public_addresses the same everywhere, and restart the sidecars",
    is_of_shares: false,
    is_complete: true,
};

pub(crate) fn start(parts: &Arc<Parts>, stop: &CancellationToken) {
    if parts.config.samba.is_some() {
        tasks::spawn_until(stop, "firewall-facts", firewall::watch(Arc::clone(parts)));
        key::watch(parts, stop);
    }
    tasks::spawn_until(stop, "address-facts", publish_addresses(Arc::clone(parts)));
    let data_dir = parts.config.node.data_dir.clone();
    parts.smbd.observations.repeat(Check::DiskSpace, stop, move || {
        let reading = statvfs(&data_dir).ok().map(|stat| Reading::DiskSpace {
            disk_bytes: stat.f_blocks * stat.f_frsize,
            disk_free_bytes: stat.f_bavail * stat.f_frsize,
        });
        Found { reading, ..Found::default() }
    });
}

/// Lets the nodes compare the address list if it comes from this node's configuration file. The replicated
/// list is the same on all nodes anyway.
async fn publish_addresses(parts: Arc<Parts>) {
    let mut changes = parts.addresses.subscribe();
    loop {
        let known = changes.borrow_and_update().clone();
        let text = (!known.is_of_cluster).then(|| public_addresses::config::text(&known.entries));
        let facts = Vec::from_iter(text.map(|text| PUBLIC_ADDRESSES.facts([("", text)])));
        parts.smbd.observations.set(Check::ConfiguredAddresses, Found { facts, ..Found::default() });
        changes.changed().await.expect("the parts have the sender");
    }
}
