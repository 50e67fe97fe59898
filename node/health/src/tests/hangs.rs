//! If any one check hangs, the status is not green for longer than that check's lifetime.

use std::time::{Duration, Instant};

use proto::pb::ops::v1::{Condition, NodeReport};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use crate::observations::REPORT_LIFETIME;
use crate::probe::Demands;
use crate::registry::{Role, RunsOn, Timing};
use crate::{Check, Coverage, Evidence, Found, Node, Observations, Reading, Verdict};

pub(super) const SHARE: &str = "data";

pub(super) fn periodic_checks() -> impl Iterator<Item = Check> {
    Check::ALL.iter().copied().filter(|check| matches!(check.timing(), Timing::Periodic { .. }))
}

/// Records a successful run of a check.
pub(super) fn pass(observations: &Observations, check: Check, at: Instant) {
    let entered_shares = vec![statedb::fnv_1a(SHARE.as_bytes())];
    let reading = (check == Check::Coverage)
        .then(|| Reading::Coverage(Coverage { entered_shares, ..Coverage::default() }));
    observations.record(check, at, Found { reading, ..Found::default() });
}

pub(super) fn report_of(observations: &Observations, has_samba: bool, at: Instant) -> NodeReport {
    NodeReport { has_samba, has_clusterd: has_samba, ..observations.report(at, &Demands::default(), None) }
}

pub(super) fn verdict_on(reports: impl IntoIterator<Item = NodeReport>) -> Verdict {
    let node = |(node_id, report): (u64, NodeReport)| Node {
        node_id,
        is_reachable: true,
        up: report.has_samba,
        report: Some(report),
        ..Node::default()
    };
    let nodes = (1..).zip(reports).map(node).collect();
    Verdict::of(Evidence { nodes, has_quorum: true, offered: &[SHARE.to_owned()], ..Evidence::default() })
}

/// How the last attempt of a check fails to return.
#[derive(Clone, Copy, Debug)]
enum Hang {
    InItsFirstRun,
    AfterItHasAnnouncedItsStart,
    Silently,
}

/// Lets `check` hang on a random node of a random cluster. All other checks keep passing.
fn try_hang(check: Check, seed: u64) {
    let random = &mut StdRng::seed_from_u64(seed);
    let servers = random.random_range(2..=4);
    let len = servers + random.random_range(usize::from(servers == 2)..=2);
    let runs_on_voters = |check: Check| matches!(check.role(), Role::Proves(RunsOn::All, _));
    let victim = random.random_range(0..if runs_on_voters(check) { len } else { servers });
    let hang =
        [Hang::InItsFirstRun, Hang::AfterItHasAnnouncedItsStart, Hang::Silently][random.random_range(0..3)];
    let tables = Vec::from_iter((0..len).map(|_| Observations::default()));
    let verdict_at = |at: Instant, random: &mut StdRng| {
        verdict_on(tables.iter().enumerate().map(|(node, table)| {
            let runs = periodic_checks().filter(|other| node < servers || runs_on_voters(*other));
            for other in runs.filter(|other| (node, *other) != (victim, check)) {
                pass(table, other, at - other.interval().mul_f64(random.random()));
            }
            report_of(table, node < servers, at)
        }))
    };

    let began_at = Instant::now() + Duration::from_hours(1);
    if let Hang::InItsFirstRun = hang {
        tables[victim].expect(check, began_at);
    } else {
        pass(&tables[victim], check, began_at);
        let verdict = verdict_at(began_at + check.interval(), random);
        assert!(verdict.is_protected() && verdict.severity() == 0, "the control of {check:?}: {verdict:#?}");
    }
    if let Hang::AfterItHasAnnouncedItsStart = hang {
        tables[victim].begin(check, began_at + check.interval());
    }

    // This is the oldest report that another node still believes when the lifetime ends.
    let last_believed_at = began_at + check.lifetime().expect("it is periodic") - REPORT_LIFETIME;
    for later_by in [Duration::ZERO, Duration::from_secs(random.random_range(0..100_000))] {
        let verdict = verdict_at(last_believed_at + later_by, random);
        let case = format!("seed {seed}: {check:?} hangs {hang:?} on node {victim}: {:#?}", verdict.findings);
        assert!(!verdict.is_protected() && verdict.severity() > 0, "{case}");
        assert!(check.role() == Role::Informs || verdict.condition == Condition::Unverified, "{case}");
        let name = format!("{:?}", check.name());
        let is_starting = check == Check::SmbConf;
        assert!(is_starting || verdict.warnings().any(|found| found.text.contains(&name)), "{case}");
    }
}

#[test]
fn if_any_one_check_hangs_the_status_is_not_green_for_longer_than_its_lifetime() {
    let checks = Vec::from_iter(periodic_checks());
    for (seed, check) in (0..).zip(checks.repeat(20)) {
        try_hang(check, seed);
    }
}
