//! The findings about moves of shares, and about their delayed copies. Each says how to go on.

use proto::pb::ops::v1::{Finding, Level, Service, ShareStatus};
use statedb::{Job, JobKind, JobStep, Placement, Site};

use crate::evidence::Evidence;
use crate::topic::Topic;

/// The age from which a delayed copy is a warning. A daily schedule stays below it.
const COPY_AGE_MAX_MS: u64 = 36 * 60 * 60 * 1000;

/// Says how long ago something happened, given in ms.
pub fn ago(ms: u64) -> String {
    match ms / 1000 {
        seconds @ ..120 => format!("{seconds} s ago"),
        seconds @ ..7200 => format!("{} minutes ago", seconds / 60),
        seconds => format!("{} hours ago", seconds / 3600),
    }
}

pub(crate) fn findings(evidence: &Evidence<'_>, shares: &[ShareStatus]) -> Vec<Finding> {
    let mut all = Vec::new();
    for status in shares {
        let share = &status.share;
        let Some(placement) = evidence.placements.get(share) else { continue };
        let word = as_argument(share);
        let mut add = |level: Level, text: String| {
            all.push(Finding { level: level.into(), ..Topic::Copy.in_shares([share], text) });
        };
        if let Some((level, text)) = about_job(share, placement) {
            add(level, text);
        }
        let current = placement.site;
        let is_member =
            |site: Site| site == Site::MAIN || evidence.nodes.iter().any(|it| it.node_id == site.0);
        for (site, copy) in placement.copies.iter().filter(|(site, _)| is_member(**site)) {
            let node = if *site == Site::MAIN { "NODE".to_owned() } else { site.0.to_string() };
            let age_ms = copy.synced_unix_ms.map(|at| evidence.unix_ms.saturating_sub(at));
            if status.service() >= Service::NotServed {
                let age = age_ms.map_or_else(|| "an unknown time".to_owned(), ago);
                let force = if evidence.has_quorum { "" } else { "`holdfast quorum force` there, and then " };
                add(
                    Level::Note,
                    format!(
                        "{site} has a copy of share {share} from {age}: if {current} is lost, run {force}`holdfast shares move {word} {node} --disaster`"
                    ),
                );
            } else if !copy.is_replaceable {
                add(
                    Level::Warning,
                    format!(
                        "the copy of share {share} at {site} is not updated, because it may have files that {current} lacks: save them, and run `holdfast shares sync {word} {node} --overwrite`"
                    ),
                );
            } else if let Some(age) = age_ms.filter(|age| *age > COPY_AGE_MAX_MS) {
                let age = ago(age);
                add(
                    Level::Warning,
                    format!(
                        "share {share} was last copied to {site} {age}: check the schedule of `holdfast shares sync`, and whether its hook hangs"
                    ),
                );
            }
        }
    }
    all
}

/// A share's name as one word for a shell.
fn as_argument(share: &str) -> String {
    let is_plain = share.chars().all(|c| c.is_alphanumeric() || "-_.".contains(c));
    if is_plain { share.to_owned() } else { format!("'{}'", share.replace('\'', r"'\''")) }
}

fn about_job(share: &str, placement: &Placement) -> Option<(Level, String)> {
    let Job { order, step, failure, .. } = placement.job.as_ref()?;
    let (node, site, word) = (order.to.node, placement.site, as_argument(share));
    Some(match (failure.as_deref(), order.kind) {
        (Some(Job::CANCELLED), _) => return None,
        (None, kind) if kind == JobKind::Sync || *step == JobStep::Ended => return None,
        (None, _) => (
            Level::Note,
            format!(
                "share {share} is moving to node {node}, and is at the step \"{step}\": it goes on by itself"
            ),
        ),
        (Some(why), JobKind::Sync) => (
            Level::Warning,
            format!(
                "the synchronisation of share {share} to node {node} has failed ({why}): mend that, and run `holdfast shares sync {word} {node}`"
            ),
        ),
        (Some(why), _) => (
            Level::Warning,
            format!(
                "the move of share {share} to node {node} has failed ({why}), and {site} keeps it: mend that and repeat the move, or run `holdfast shares cancel {word}`"
            ),
        ),
    })
}
