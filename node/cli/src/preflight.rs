//! The checks of `holdfast init` and `holdfast join`, which run before anything is changed. Mending the same
//! problems later would take another restart of Samba.

use std::path::PathBuf;

use anyhow::ensure;
use clap::Args;
use daemon::setup::inspection::Inspection;
use health::facts::{Difference, compare};
use health::{Effect, Topic};
use proto::pb::join::v1::Preview;
use smb_service::config::SambaConfig;
use smb_service::installation::SHIM;

use super::findings::{Findings, Grade, text};
use super::output::print;

const UNCHECKED: &str = "not checked";
const LATER: &str = "nothing now: `holdfast status` or a drill checks it when the cluster runs";

/// Stands for this machine in a comparison, because it has no node id yet.
const THIS_MACHINE: u64 = u64::MAX;

#[derive(Debug, Args)]
pub(super) struct Preflight {
    /// Goes on even if the checks of Samba, its shares or the network find a problem.
    #[arg(long)]
    pub(super) ignore_problems: bool,
}

impl Preflight {
    /// Fails if this machine could not be fenced as its own options file says.
    pub(super) fn check_fence(&self, config: &daemon::config::Config) -> anyhow::Result<()> {
        match &config.storage {
            Some(storage) if !self.ignore_problems => storage::check_own_fence(storage),
            _ => Ok(()),
        }
    }

    /// Prints what is wrong or unchecked, and fails if there is a problem. The first node has no `preview`.
    /// `is_all_active` says whether the first node is set up to serve its shares together with the others.
    pub(super) fn run(
        &self,
        samba: &SambaConfig,
        preview: Option<&Preview>,
        is_all_active: bool,
    ) -> anyhow::Result<()> {
        let own = Inspection::of(samba);
        // This costs data and not only handles, so no option overrides it.
        ensure!(!is_all_active || own.incoherent_caches.is_empty(), own.incoherent_caches.join("\n"));
        let mut findings = judge(&own, preview);
        let shim = std::env::var_os("HOLDFAST_SHIM").map_or_else(|| SHIM.into(), PathBuf::from);
        if shim.exists() {
            findings.smbd(samba, &shim);
        } else {
            let found = format!("smbd: {} is missing", shim.display());
            findings.warning(UNCHECKED, found, "name the library in the variable HOLDFAST_SHIM");
        }
        findings.0.retain(|finding| finding.grade != Grade::Ok);
        if !findings.0.is_empty() {
            print(&text(&findings.0))?;
        }
        ensure!(
            self.ignore_problems || findings.0.iter().all(|finding| finding.grade != Grade::Problem),
            "handles would not be protected. Correct each PROBLEM above, and repeat the command"
        );
        Ok(())
    }
}

/// Says what the disk of the data directory would cost, if it is slow.
pub(super) fn mention_slow_disk(config: &daemon::config::Config) -> anyhow::Result<()> {
    // A directory that cannot be written is reported when the node's files are.
    if let Ok(Some(advice)) = cluster::raft::slow_disk_advice(&config.node.data_dir) {
        print(&format!("note: {advice}"))?;
    }
    Ok(())
}

fn judge(own: &Inspection, preview: Option<&Preview>) -> Findings {
    let mut findings = Findings::default();
    let mut problems = Vec::from_iter(own.unstable_file_ids.iter().map(|found| ("file ids", found.clone())));
    for found in own.marked.iter().filter(|_| preview.is_none()) {
        findings.problem("storage", found, "");
    }
    for problem in &own.share_problems {
        findings.warning("smb.conf", problem, "change it, or name the share in [samba] unprotected_shares");
    }
    for what in &own.unchecked {
        if own.is_invalid {
            findings.problem(UNCHECKED, what, "correct smb.conf");
        } else {
            findings.warning(UNCHECKED, what, LATER);
        }
    }
    if let Some(Preview { node_id, facts, unchecked, .. }) = preview {
        for what in unchecked.iter().filter(|what| !own.unchecked.contains(what)) {
            findings.warning(UNCHECKED, format!("on node {node_id}, {what}"), LATER);
        }
        for Difference { finding, .. } in compare([(*node_id, &facts[..]), (THIS_MACHINE, &own.facts[..])]) {
            let found = finding.text.replace(&format!(" node {THIS_MACHINE}"), " this machine");
            match Effect::of(&finding) {
                Effect::Refutes(_) => problems.push(("comparison", found)),
                _ if Topic::LocalShare.is_of(&finding) => problems.push(("comparison", found)),
                _ => findings.warning("comparison", found, ""),
            }
        }
    }
    for (what, found) in problems {
        if own.leaves_ctdb {
            findings.warning(what, found, "correct it while Samba is stopped for the move from CTDB");
        } else if own.shares_registry && preview.is_some() {
            findings.warning(what, found, "correct it, unless it is a setting of the cluster's registry");
        } else {
            findings.problem(what, found, "");
        }
    }
    findings
}

#[cfg(test)]
mod tests {
    use proto::pb::ops::v1::Facts;

    use super::*;

    #[test]
    fn only_what_would_certainly_cost_protection_is_a_problem() {
        let facts = |topic: Topic, value: &str| {
            let values = [("data".to_owned(), value.to_owned())].into();
            vec![Facts { id: topic.id().into(), values, ..Facts::default() }]
        };
        let own =
            |value: &str| Inspection { facts: facts(Topic::ShareDiffers, value), ..Inspection::default() };
        let unstable = || Inspection { unstable_file_ids: vec!["data".to_owned()], ..own("7") };
        let marked = || Inspection { marked: vec!["data".to_owned()], ..own("7") };
        let standby = Inspection { unchecked: vec!["data".to_owned()], ..Inspection::default() };
        let invalid = Inspection { is_invalid: true, unchecked: standby.unchecked.clone(), ..own("7") };
        let harmless = Inspection { facts: facts(Topic::Settings, "8"), ..Inspection::default() };
        let serving = Preview { facts: facts(Topic::ShareDiffers, "7"), ..Preview::default() };
        let lenient = Preview { facts: facts(Topic::Settings, "7"), ..Preview::default() };
        let unmounted = Preview { unchecked: vec!["data".to_owned()], ..Preview::default() };
        for (inspection, preview, expected) in [
            (own("7"), Some(&serving), None),
            (own("8"), Some(&serving), Some(Grade::Problem)),
            (own("8"), Some(&unmounted), Some(Grade::Warning)),
            (standby, Some(&serving), Some(Grade::Warning)),
            (marked(), None, Some(Grade::Problem)),
            (marked(), Some(&serving), None),
            (invalid, None, Some(Grade::Problem)),
            (harmless, Some(&lenient), Some(Grade::Warning)),
            (Inspection { shares_registry: true, ..own("8") }, Some(&serving), Some(Grade::Warning)),
            (Inspection { shares_registry: true, ..unstable() }, None, Some(Grade::Problem)),
            (Inspection { leaves_ctdb: true, ..unstable() }, None, Some(Grade::Warning)),
        ] {
            let grades = Vec::from_iter(judge(&inspection, preview).0.iter().map(|finding| finding.grade));
            assert_eq!(grades, Vec::from_iter(expected), "{inspection:?} {preview:?}");
        }
    }
}
