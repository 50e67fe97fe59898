//! During a rolling upgrade, nodes of release 0.4.0 and of this one read each other's reports. The tables
//! here are those of 0.4.0, and must not follow the registry.

use std::time::{Duration, Instant};

use proto::pb::ops::v1::{self as pb, CheckResult, Condition, NodeReport, Proof};

use super::hangs::{SHARE, pass, periodic_checks, report_of, verdict_on};
use crate::probe::Probe;
use crate::registry::Role;
use crate::{Impact, Observations, Topic};

/// The proofs that 0.4.0 demands of a file server, each with the longest pause of its check in seconds.
const DEMANDED: [(&str, u64); 14] = [
    ("commit", 20),
    ("fence", 60),
    ("smb-conf", 30),
    ("clusterd", 1),
    ("reach", 10),
    ("winbindd", 30),
    ("share", 10),
    ("identity", 30),
    ("users", 30),
    ("reclaim", 10),
    ("installed-samba", 30),
    ("samba-space", 30),
    ("key", 30),
    ("monitor", 5),
];

/// The proofs that it also sends, and that nobody demands.
const OTHERS: [&str; 6] = ["disk", "addresses", "network", "cpu-limit", "running-samba", "library"];

/// It believes any proof for this long.
const COUNTS_FOR_MS: u64 = 180_000;

/// The ids of its findings.
const IDS: &str = "
    sidecar certificate-expired certificate clock disk-full disk cpu-limit starved slow replication
    commit quorum drained node-stopped hook monitor installed-samba other-smbd smbd-stopped smb-conf
    clusterd databases smbd reach network full winbindd domain mount storage-client share waiting
    share-differs samba-options negotiate identity users running-samba library share-options not-durable
    key samba-space reclaim fence failover unverified untried handle local-share budget forged
    weak-fence mount-users standby remediation clients spare copy addresses setup settings advice";

/// The report of a healthy file server, just before each of its checks runs again.
fn as_it_sends() -> NodeReport {
    let proofs = DEMANDED.into_iter().chain(OTHERS.map(|name| (name, 86_400)));
    NodeReport {
        has_samba: true,
        has_clusterd: true,
        proofs: proofs.map(|(name, age)| Proof { check: name.into(), tried_ms_ago: age * 1000 }).collect(),
        entered_shares: vec![statedb::fnv_1a(SHARE.as_bytes())],
        ..NodeReport::default()
    }
}

fn would_it_count_as_proved(report: &NodeReport) -> bool {
    let has =
        |name| report.proofs.iter().any(|proof| proof.check == name && proof.tried_ms_ago < COUNTS_FOR_MS);
    DEMANDED.into_iter().all(|(name, _)| has(name))
        && report.entered_shares.contains(&statedb::fnv_1a(SHARE.as_bytes()))
}

fn healthy(at: Instant) -> Observations {
    let observations = Observations::default();
    periodic_checks().for_each(|check| pass(&observations, check, at));
    observations
}

#[test]
fn its_report_is_green_here_only_with_each_proof_that_it_demands() {
    let now = Instant::now();
    let beside_two_new_nodes = |old| {
        let new = || report_of(&healthy(now), true, now);
        verdict_on([new(), old, new()])
    };
    let verdict = beside_two_new_nodes(as_it_sends());
    assert!(verdict.is_protected() && verdict.findings.is_empty(), "{verdict:#?}");
    for (name, _) in DEMANDED {
        let mut report = as_it_sends();
        report.proofs.retain(|proof| proof.check != name);
        assert_eq!(beside_two_new_nodes(report).condition, Condition::Unverified, "without {name}");
    }
}

#[test]
fn it_counts_a_new_report_as_proved_unless_a_check_hangs_even_one_that_it_does_not_know() {
    let began_at = Instant::now();
    assert!(would_it_count_as_proved(&report_of(&healthy(began_at), true, began_at)));
    for check in periodic_checks().filter(|check| check.role() != Role::Informs) {
        let later = began_at + check.lifetime().expect("it is periodic");
        let observations = healthy(later);
        pass(&observations, check, began_at);
        assert!(!would_it_count_as_proved(&report_of(&observations, true, later)), "{check:?}");
    }
}

#[test]
fn its_remediation_gets_the_probes_under_their_old_names() {
    let names = ["link", "network", "negotiate", "logon", "monitor", "mount /srv", "share data"];
    let (observations, at) = (Observations::default(), Instant::now());
    for name in names {
        let probe = Probe::named(name).expect("it is still known");
        observations.record_probe(&probe, at, Impact::new(CheckResult::Works, "").having_worked(Some(7)));
        observations.record_probe(
            &probe,
            at + Duration::from_secs(1),
            Impact::new(CheckResult::Hangs, "why"),
        );
    }
    let expected = names.map(|name| pb::Check {
        probe: name.into(),
        result: CheckResult::Hangs.into(),
        reason: "why".into(),
        tried_ms_ago: 2_000,
        changed_ms_ago: 2_000,
        resumed_ms_ago: 3_000,
        has_worked: true,
        has_recovered: false,
        is_in_use: !name.contains(' '),
        is_felt: !name.contains(' ') && name != "logon",
        identity: 7,
    });
    assert_eq!(report_of(&observations, true, at + Duration::from_secs(3)).checks, expected);
}

#[test]
fn each_id_of_its_findings_is_still_known() {
    assert_eq!(IDS.split_whitespace().find(|id| Topic::named(id).is_none()), None);
}
