//! The results of a run, as text and as JSON.

use std::{fmt, time::Duration};

use clap::ValueEnum;
use serde_json::{Value, json};

use super::{
    Options,
    excuse::Excuse,
    oracle::{Account, Violation, ViolationKind},
};
use crate::quantiles::{quantiles, quantiles_json};
use harness::samba::DurabilityMode;

/// The results of a chaos run.
#[derive(Clone, Debug)]
pub struct Report {
    pub(super) options: Options,
    /// The version of `smbd`.
    pub(super) samba: Option<String>,
    /// Whether the scheduled power cuts were replaced by plain node deaths, because this machine cannot mount
    /// a file system.
    pub(super) power_cuts_left_out: bool,
    pub(super) account: Account,
    pub(super) elapsed: Duration,
}

impl Report {
    /// Whether every promise was kept.
    pub fn all_kept(&self) -> bool {
        self.account.breaches.is_empty()
    }

    /// The number of times that a node was killed to test `holdfast status`. Each time, the status claimed
    /// that the cluster could survive a node failure in spite of a gray fault (a fault that heartbeats do not
    /// reveal).
    pub fn verdicts_tested(&self) -> u64 {
        self.account.verdicts_tested
    }

    /// How the predictions for the handles have turned out.
    pub fn predictions(&self) -> &crate::predictions::Score {
        &self.account.predictions
    }

    /// The number of reclaims in relaxed shares that were rightly refused because the open had unsynced
    /// changes.
    fn refused_as_dirty(&self) -> u64 {
        self.account.tallies.values().filter_map(|tally| tally.excused.get(&Excuse::Dirty)).sum()
    }

    /// How often a share with this mode has lost its page cache.
    fn power_cuts(&self, mode: DurabilityMode) -> u64 {
        self.account.power_cuts.iter().filter(|&&cut| cut == mode).count() as u64
    }

    /// The report as JSON.
    pub fn json(&self) -> Value {
        let account = &self.account;
        let mut deaths = serde_json::Map::new();
        for (fault, tally) in &account.tallies {
            let name = fault.map_or("no fault".to_owned(), |fault| fault.to_string());
            let excused: serde_json::Map<_, _> =
                tally.excused.iter().map(|(excuse, count)| (excuse.to_string(), json!(count))).collect();
            deaths.insert(
                name,
                json!({
                    "rounds": tally.rounds,
                    "reclaimed": tally.reclaimed,
                    "lost": tally.lost,
                    "refused_rightly": excused,
                    "ms_from_signal_to_reclaimed": quantiles_json(&tally.times),
                    "ms_without_handles": quantiles_json(&tally.waits),
                }),
            );
        }
        let breaches: serde_json::Map<_, _> = ViolationKind::value_variants()
            .iter()
            .map(|breach| (breach.to_string().replace(' ', "_"), json!(account.breached(*breach))))
            .collect();
        json!({
            "seed": self.options.seed,
            "smbd": self.samba,
            "rounds": self.options.rounds,
            "clients": self.options.clients,
            "opens_held": self.options.opens,
            "seconds": self.elapsed.as_secs(),
            "acknowledged": account.acknowledged,
            "closed": account.closed,
            "changes_acknowledged": account.changes,
            "refused_as_dirty": self.refused_as_dirty(),
            "power_cuts": {
                "strict": self.power_cuts(DurabilityMode::Strict),
                "relaxed": self.power_cuts(DurabilityMode::Relaxed),
                "left_out": self.power_cuts_left_out,
            },
            "claimed_again_while_held": account.claimed_again,
            "files_compared": account.files_checked,
            "exclusive_grants": account.exclusive_grants,
            "regranted_leases_checked": account.lease_checks,
            "left_to_expire": account.expiries,
            "verdicts_tested": account.verdicts_tested,
            "predictions": account.predictions.json(),
            "broken": breaches,
            "deaths": deaths,
            "violations": account.violations.iter().map(|violation| json!({
                "round": violation.round,
                "broken": violation.breach.to_string(),
                "what": violation.what,
            })).collect::<Vec<_>>(),
        })
    }
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let account = &self.account;
        writeln!(
            f,
            "Seed {}, smbd {}: {} rounds in {} s; {} clients holding {} opens.\n",
            self.options.seed,
            self.samba.as_deref().unwrap_or("of unknown version"),
            self.options.rounds,
            self.elapsed.as_secs(),
            self.options.clients,
            self.options.opens,
        )?;
        writeln!(
            f,
            "    {:<26} {:>6} {:>10} {:>6}   {:>8} {:>8} {:>8}   refused for a reason",
            "SIGKILL or SIGSTOP of", "rounds", "reclaimed", "lost", "p50", "p99", "max ms"
        )?;
        for (fault, tally) in &account.tallies {
            let name = fault.map_or("(connection lost)".to_owned(), |fault| fault.to_string());
            let [p50, p99, max] = in_ms(&tally.times);
            let excused: Vec<_> =
                tally.excused.iter().map(|(excuse, count)| format!("{excuse} {count}")).collect();
            writeln!(
                f,
                "    {name:<26} {:>6} {:>10} {:>6}   {p50:>8} {p99:>8} {max:>8}   {}",
                tally.rounds,
                tally.reclaimed,
                tally.lost,
                excused.join(", ")
            )?;
        }
        writeln!(
            f,
            "\n    {:<26} {:>6} {:>27} {:>8} {:>8}",
            "a client was without handles", "times", "p50", "p99", "max ms"
        )?;
        for (fault, tally) in account.tallies.iter().filter(|(_, tally)| !tally.waits.is_empty()) {
            let name = fault.map_or("(connection lost)".to_owned(), |fault| fault.to_string());
            let [p50, p99, max] = in_ms(&tally.waits);
            let times = tally.waits.len();
            writeln!(f, "    {name:<28} {times:>4} {p50:>27} {p99:>8} {max:>8}")?;
        }
        writeln!(f)?;
        for (what, count) in [
            ("durable opens acknowledged", account.acknowledged),
            ("closed by their clients", account.closed),
            ("changes acknowledged", account.changes),
            ("power cuts, strict share", self.power_cuts(DurabilityMode::Strict)),
            ("power cuts, relaxed share", self.power_cuts(DurabilityMode::Relaxed)),
            ("files saved after a mark for deletion", self.account.saved_files),
            ("counts under a lock, by SMB", self.account.smb_counts),
            ("counts under a lock, by a local program", self.account.local_counts),
            ("back without their lease, in doubt", self.account.in_doubt),
            ("dirty opens refused", self.refused_as_dirty()),
            ("claimed again while held", account.claimed_again),
            ("files compared", account.files_checked),
            ("exclusive opens granted", account.exclusive_grants),
            ("re-granted leases checked", account.lease_checks),
            ("opens left to expire", account.expiries),
            ("green verdicts tested", account.verdicts_tested),
        ] {
            writeln!(f, "    {what:<26} {count:>10}")?;
        }
        writeln!(f, "\n{}\n", account.predictions)?;
        for &breach in ViolationKind::value_variants() {
            writeln!(f, "    {breach:<26} {:>10}", account.breached(breach))?;
        }
        if self.power_cuts_left_out {
            writeln!(f, "\nThe power cut was left out, because this machine cannot mount a file system.")?;
            writeln!(
                f,
                "Its rounds only killed the node, so the run does not show that changes are synced."
            )?;
        }
        if !account.violations.is_empty() {
            writeln!(f, "\nBroken promises, with logs in {}:", self.options.evidence.display())?;
        }
        for Violation { round, breach, what, .. } in account.violations.iter().take(20) {
            writeln!(f, "    round {round}: {breach}: {what}")?;
        }
        Ok(())
    }
}

/// Formats the median, the 99th percentile and the maximum of `times` in ms. Returns empty strings if `times`
/// is empty.
fn in_ms(times: &[Duration]) -> [String; 3] {
    quantiles(times).map_or_else(Default::default, |times| times.map(|time| format!("{time:.0}")))
}
