//! Disconnects the clients of a share that this node must not serve any more.
//!
//! The gate decides once for each tree connect, but its reasons can change while the client stays. As with
//! the self-fence, two nodes would otherwise damage the same files, so this waits for no `Remedy`.

use std::sync::Arc;

use health::{Check, Topic};
use proto::pb::ops::v1::Finding;
use rustix::process::Signal;
use statedb::ShareName;
use support::mounts::Mounts;
use support::os;
use tokio::time::sleep;
use tracing::warn;

use super::drain::all_exit;
use super::incarnation::Incarnation;
use super::registrar::Registrar;

/// Examines the shares of each incarnation, and publishes the findings. Never returns.
pub(crate) async fn run(registrar: Arc<Registrar>) {
    loop {
        match registrar.running() {
            Some(smbd) => _ = smbd.ended().run_until_cancelled(examine(&smbd)).await,
            None => registrar.context.observations.renew(Check::UnsafeShares),
        }
        sleep(Check::UnsafeShares.interval()).await;
    }
}

async fn examine(smbd: &Incarnation) {
    let mut mounts = Mounts::default();
    // Separate servers always have one serving node, so their mounts do not matter.
    if smbd.opens.smbd.shares.config().shares_opens() {
        let process = smbd.processes.main_process;
        mounts = os::run_blocking(move || Mounts::of_process(process).unwrap_or_default()).await;
    }
    let shares = &smbd.opens.smbd.shares;
    let config = shares.config();
    let is_offered = |share: &ShareName| config.section_of(share).is_some_and(|it| shares.is_offered(it));
    let mut findings = smbd.gate.marks.findings(is_offered);
    findings.extend(about_coherence(smbd, &mounts));
    smbd.context.observations.set(Check::UnsafeShares, findings);
    for share in smbd.gate.wrongly_entered(&mounts).await {
        disconnect(smbd, &share).await;
    }
}

/// Names the first share that the nodes of a Samba cluster cannot serve at once.
fn about_coherence(smbd: &Incarnation, mounts: &Mounts) -> Option<Finding> {
    let shares = &smbd.opens.smbd.shares;
    let config = shares.config();
    config.shares.iter().find_map(|section| {
        if !shares.is_offered(section) || section.bypasses_kernel() || config.is_read_only_for_all(section) {
            return None;
        }
        let directory = section.fixed_directory()?;
        let mount = mounts.incoherent_in(directory.as_str().as_ref(), section.is_declared_coherent)?;
        let name = &section.name;
        let text = format!(
            "share {name} has files at {} ({}), where active nodes could lose each other's updates, so one node at a time serves it and the others refuse its clients: see docs/operating/all-active.md#storage-that-is-not-coherent",
            mount.point, mount.file_system
        );
        Some(Topic::Setup.in_shares([name], text))
    })
}

async fn disconnect(smbd: &Incarnation, share: &ShareName) {
    let mut clients = Vec::from_iter(smbd.gate.tree_connects().processes_in(share));
    clients.retain(|process| smbd.processes.has(*process));
    if !clients.is_empty() {
        warn!(%share, ?clients, "disconnecting the clients of a share that this node must not serve; see `holdfast status`");
        smbd.processes.send(Signal::TERM, |process| clients.contains(&process));
        all_exit(smbd, clients, smbd.opens.smbd.topology.drain_rules()).await;
    }
}
