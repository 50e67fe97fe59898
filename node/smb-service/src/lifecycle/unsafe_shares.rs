//! Disconnects the clients of a share that this node must not serve any more.
//!
//! The gate decides once for each tree connect, but its reasons can change while the client stays. As with
//! the self-fence, two nodes would otherwise damage the same files, so this waits for no `Remedy`.

use std::sync::Arc;
use std::time::Duration;

use proto::pb::ops::v1::Finding;
use rustix::process::Signal;
use statedb::ShareName;
use support::health_warning::Topic;
use support::mounts::Mounts;
use support::os;
use support::survey::Found;
use tokio::time::sleep;
use tracing::warn;

use super::drain::all_exit;
use super::incarnation::Incarnation;
use super::registrar::Registrar;

const INTERVAL: Duration = Duration::from_secs(2);

/// Examines the shares of each incarnation, and publishes the findings. Never returns.
pub(crate) async fn run(registrar: Arc<Registrar>) {
    loop {
        if let Some(smbd) = registrar.running() {
            smbd.ended().run_until_cancelled(examine(&smbd)).await;
        }
        sleep(INTERVAL).await;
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
    // The survey keeps one result for each topic, and another probe has `Setup`.
    smbd.context.survey.set(Topic::Advice, Found { findings, ..Found::default() });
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
