//! Compares the facts that must be equal on the nodes.
//!
//! A report describes each kind of fact, including the cost of a difference and the remedy. So adding a kind
//! needs no change here, only a [`Kind`] in the module that collects the values. A node that does not report
//! a kind is left out of the comparison of that kind.
//!
//! [`Kind`]: crate::support::health_warning::Kind

use std::collections::{BTreeMap, BTreeSet};

use proto::pb::ops::v1::{Facts, Finding};

/// Maximum number of differences listed for one kind. A different machine SID alone changes every user's SID.
const NAMED_MAX: usize = 3;

/// A fact that is not equal on the nodes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Difference {
    /// The nodes that cannot take over from each other because of this difference.
    pub(crate) nodes: BTreeSet<u64>,
    /// Names the fact, two nodes, their values, and the remedy.
    pub(crate) finding: Finding,
}

/// The differences between the facts of these nodes.
pub(crate) fn compare<'a>(nodes: impl IntoIterator<Item = (u64, &'a [Facts])>) -> Vec<Difference> {
    let mut kinds: BTreeMap<&str, BTreeMap<u64, &Facts>> = BTreeMap::new();
    for (node, facts) in nodes {
        for facts in facts {
            kinds.entry(&facts.what).or_default().insert(node, facts);
        }
    }
    kinds.values().flat_map(compare_kind).collect()
}

fn compare_kind(of_nodes: &BTreeMap<u64, &Facts>) -> Vec<Difference> {
    let Some(Facts { what, advice, cost, is_complete, .. }) = of_nodes.values().next() else {
        return Vec::new();
    };
    let subjects: BTreeSet<_> = of_nodes.values().flat_map(|facts| facts.values.keys()).collect();
    let mut differing = subjects.into_iter().filter_map(|subject| {
        let values = of_nodes.iter().map(|(node, facts)| (node, facts.values.get(subject)));
        let mut values = values.filter(|(_, value)| *is_complete || value.is_some());
        let (one, first) = values.next()?;
        let (other, second) = values.find(|(_, value)| *value != first)?;
        Some(format!(
            "{} differs: node {one} has {}, and node {other} has {}; {advice}",
            format!("{what} {subject}").trim_end(),
            shown(first, second),
            shown(second, first)
        ))
    });
    let mut texts: Vec<_> = differing.by_ref().take(NAMED_MAX).collect();
    if let (more @ 1.., Some(last)) = (differing.count(), texts.last_mut()) {
        *last += &format!(" ({more} more differ in this way)");
    }
    let nodes = || of_nodes.keys().copied().collect();
    texts
        .into_iter()
        .map(|text| Difference { nodes: nodes(), finding: Finding { cost: *cost, text } })
        .collect()
}

/// Formats `value` for a message, showing only the lines that `other` lacks.
fn shown(value: Option<&String>, other: Option<&String>) -> String {
    let (value, other) = match (value, other) {
        (None, _) => return "none".to_owned(),
        (Some(value), None) if value.contains('\n') => return "one".to_owned(),
        (Some(value), other) => (value, other.map_or("", String::as_str)),
    };
    let lines = value.lines().filter(|line| !other.lines().any(|theirs| theirs == *line));
    let lines: Vec<_> = lines.map(|line| format!("\"{}\"", line.trim_end())).collect();
    if lines.is_empty() { "none".to_owned() } else { lines.join(" and ") }
}

#[cfg(test)]
mod tests {
    use proto::pb::ops::v1::Cost;

    use super::*;
    use crate::support::health_warning::Kind;

    const SHARE: Kind = Kind { what: "share", advice: "copy it", cost: Cost::Protection, is_complete: true };
    const DEVICE: Kind = Kind { what: "the device of", is_complete: false, ..SHARE };

    /// The values of one kind on a node. `None` if the node does not know the kind.
    type Values<'a> = Option<&'a [(&'a str, &'a str)]>;

    fn differences(kind: &Kind, nodes: &[Values<'_>]) -> Vec<String> {
        let facts = |values: &Values<'_>| Vec::from_iter(values.map(|values| kind.facts(values.to_vec())));
        let nodes: Vec<_> = nodes.iter().map(facts).collect();
        let found = compare((1..).zip(nodes.iter().map(Vec::as_slice)));
        found.into_iter().map(|difference| difference.finding.text).collect()
    }

    #[test]
    fn a_difference_names_the_fact_both_nodes_both_values_and_the_remedy() {
        let data = |value| [("data", value)];
        let (seven, eight) = (data("7"), data("8"));
        let (writable, read_only) = (data("path = /a\nread only = No"), data("path = /a\nread only = Yes"));
        let cases: [(&Kind, &[Values<'_>], &str); 7] = [
            (&DEVICE, &[Some(&seven), Some(&seven), None], ""),
            (&DEVICE, &[Some(&seven), Some(&[])], ""),
            (&SHARE, &[Some(&writable), None], ""),
            (
                &DEVICE,
                &[Some(&[]), Some(&seven), Some(&eight)],
                r#"the device of data differs: node 2 has "7", and node 3 has "8"; copy it"#,
            ),
            (
                &DEVICE,
                &[Some(&seven), Some(&seven), Some(&eight)],
                r#"the device of data differs: node 1 has "7", and node 3 has "8"; copy it"#,
            ),
            (
                &SHARE,
                &[Some(&writable), Some(&read_only)],
                r#"share data differs: node 1 has "read only = No", and node 2 has "read only = Yes"; copy it"#,
            ),
            (
                &SHARE,
                &[Some(&[]), Some(&writable)],
                "share data differs: node 1 has none, and node 2 has one; copy it",
            ),
        ];
        for (kind, nodes, expected) in cases {
            assert_eq!(differences(kind, nodes).concat(), expected, "{nodes:?}");
        }
    }

    #[test]
    fn only_the_first_differences_of_a_kind_are_named() {
        let shares = ["a", "b", "c", "d", "e"].map(|share| (share, "x"));
        let found = differences(&SHARE, &[Some(&shares), Some(&[])]);
        assert_eq!(found.len(), NAMED_MAX);
        assert!(found[NAMED_MAX - 1].ends_with("(2 more differ in this way)"), "{found:?}");
    }
}
