//! Compares the facts that must be equal on the nodes.
//!
//! A report describes each kind of fact, including the cost of a difference and the remedy. So adding a kind
//! needs no change here, only a [`Kind`] in the module that collects the values. A node that does not report
//! a kind is left out of the comparison of that kind.
//!
//! [`Kind`]: support::health_warning::Kind

use std::collections::{BTreeMap, BTreeSet};

use proto::pb::ops::v1::{Facts, Finding};

/// A fact that is not equal on the nodes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Difference {
    /// The nodes that were compared.
    pub(crate) nodes: BTreeSet<u64>,
    /// Names the fact, two nodes, their values, and the remedy. It concerns the minority, or else all nodes.
    pub(crate) finding: Finding,
    /// The subject, if it is an empty directory on all nodes that the finding concerns.
    pub(crate) absent: Option<String>,
}

/// The differences between the facts of these nodes.
pub fn compare<'a>(nodes: impl IntoIterator<Item = (u64, &'a [Facts])>) -> Vec<Difference> {
    let mut kinds: BTreeMap<&str, BTreeMap<u64, &Facts>> = BTreeMap::new();
    for (node, facts) in nodes {
        for facts in facts {
            kinds.entry(&facts.what).or_default().insert(node, facts);
        }
    }
    kinds.values().flat_map(compare_kind).collect()
}

fn compare_kind(of_nodes: &BTreeMap<u64, &Facts>) -> Vec<Difference> {
    // An older release sends no id, and does not know which differences are harmless.
    let Some(kind) = of_nodes.values().max_by_key(|facts| &facts.id) else { return Vec::new() };
    let subjects: BTreeSet<_> = of_nodes.values().flat_map(|facts| facts.values.keys()).collect();
    let (mut absences, mut others) = (Vec::new(), Vec::new());
    for subject in subjects {
        let mut groups = BTreeMap::<_, Vec<u64>>::new();
        let values = of_nodes.iter().map(|(node, facts)| (*node, facts.values.get(subject)));
        for (node, value) in values.filter(|(_, value)| kind.is_complete || value.is_some()) {
            groups.entry(value).or_default().push(node);
        }
        if groups.len() < 2 {
            continue;
        }
        let is_empty = |nodes: &[u64]| nodes.iter().all(|node| of_nodes[node].empty.contains(subject));
        let weight = |nodes: &[u64]| (!is_empty(nodes), nodes.len());
        let mut groups = Vec::from_iter(groups);
        groups.sort_by_key(|(_, nodes)| (std::cmp::Reverse(weight(nodes)), nodes[0]));
        let blamed = &groups[usize::from(weight(&groups[0].1) != weight(&groups[1].1))..];
        for (are_empty, found) in [(true, &mut absences), (false, &mut others)] {
            let blamed = || blamed.iter().filter(|(_, nodes)| is_empty(nodes) == are_empty);
            let Some((second, other)) = blamed().find(|group| **group != groups[0]) else { continue };
            let text = format!(
                "{} differs: node {} has {}, and node {}{} has {}; {}",
                format!("{} {subject}", kind.what).trim_end(),
                groups[0].1[0],
                shown(groups[0].0, *second),
                other[0],
                if are_empty { ", which seems to lack its storage," } else { "" },
                shown(*second, groups[0].0),
                kind.advice,
            );
            let node_ids = blamed().flat_map(|(_, nodes)| nodes.clone()).collect();
            let finding = Finding { cost: kind.cost, text, id: kind.id.clone(), step: kind.step, node_ids };
            let (nodes, absent) = (of_nodes.keys().copied().collect(), are_empty.then(|| subject.clone()));
            found.push(Difference { nodes, finding, absent });
        }
    }
    [absences, others].into_iter().flat_map(first_for_each_node).collect()
}

/// One cause makes many values differ, so only the first is named for the same nodes.
fn first_for_each_node(all: Vec<Difference>) -> impl Iterator<Item = Difference> {
    let mut firsts = BTreeMap::new();
    for difference in all {
        firsts.entry(difference.finding.node_ids.clone()).or_insert((difference, 0)).1 += 1;
    }
    firsts.into_values().map(|(mut first, count): (_, usize)| {
        first.finding.text.extend((count > 1).then(|| format!(" ({} more differ in this way)", count - 1)));
        first
    })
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
    use support::health_warning::{Kind, Topic};

    use super::*;

    const SHARE: Kind = Kind {
        topic: Topic::Share,
        what: "share",
        advice: "copy it",
        cost: Cost::Protection,
        is_complete: true,
    };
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
    fn only_the_first_difference_of_a_kind_is_named() {
        let shares = ["a", "b", "c", "d", "e"].map(|share| (share, "x"));
        let found = differences(&SHARE, &[Some(&shares), Some(&[])]);
        assert_eq!(found.len(), 1);
        assert!(found[0].ends_with("(4 more differ in this way)"), "{found:?}");
    }
}
