//! Tells `smbd` the public addresses, so that it listens at them even with `bind interfaces only`.
//!
//! `smbd` reads the list once, when it starts. The status reports an address at which it does not listen.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::{fs, io};

use shim_protocol::ADDRESSES_FILE;
use steering::public_addresses::{ClusterAddresses, KnownAddresses};
use support::os;
use tracing::warn;

/// Writes the list into the run directory.
pub(crate) async fn publish(run_dir: &Path, known: &KnownAddresses) {
    let text = String::from_iter(known.entries.iter().map(|entry| format!("{}\n", entry.address)));
    let run_dir = run_dir.to_owned();
    let write = move || -> io::Result<()> {
        fs::create_dir_all(&run_dir)?;
        support::files::replace(&run_dir.join(ADDRESSES_FILE), text.as_bytes(), 0o644)
    };
    if let Err(error) = os::run_blocking(write).await {
        warn!(%error, "failed to write the public addresses for smbd into the run directory");
    }
}

/// Keeps the list in the run directory current. Never returns.
pub(crate) async fn follow(run_dir: PathBuf, addresses: Arc<ClusterAddresses>) {
    let mut changes = addresses.subscribe();
    loop {
        let known = changes.borrow_and_update().clone();
        publish(&run_dir, &known).await;
        changes.changed().await.expect("`addresses` has the sender");
    }
}
