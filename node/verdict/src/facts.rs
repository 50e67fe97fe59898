//! Compares the facts that must be equal on the nodes.
//!
//! A report describes each kind of fact, including the cost of a difference and the remedy. So adding a kind
//! needs no change here, only a [`Kind`] in the module that collects the values. A node that does not report
//! a kind is left out of the comparison of that kind.
//!
//! [`Kind`]: support::health_warning::Kind

use std::collections::{BTreeMap, BTreeSet};

use proto::pb::ops::v1::{Cost, Facts, Finding};
use support::health_warning::Topic;

/// How the line of an account begins that is derived from its password. No message shows it.
const PASSWORD_LINE: &str = "password checksum";

/// A fact that is not equal on the nodes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Difference {
    /// The nodes that were compared.
    pub(crate) nodes: BTreeSet<u64>,
    /// Names the fact, two nodes, their values, and the remedy. It concerns the minority, or else all nodes.
    pub finding: Finding,
    /// The subject, if it is an empty directory on all nodes that the finding concerns.
    pub(crate) absent: Option<String>,
    /// All subjects that differ in this way.
    pub subjects: Vec<String>,
    /// Whether the subjects are shares that the nodes have configured differently.
    pub is_of_smb_conf: bool,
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
    let (local, shared): (Vec<_>, Vec<_>) =
        subjects.into_iter().partition(|subject| is_local(of_nodes, subject));
    let local = about_local_shares(of_nodes, &local, shared.is_empty());
    for subject in shared {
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
            let is_of_smb_conf = kind.is_complete && Topic::Share.is_of(&finding);
            found.push(Difference {
                nodes,
                finding,
                absent,
                subjects: vec![subject.clone()],
                is_of_smb_conf,
            });
        }
    }
    [absences, others].into_iter().flat_map(first_for_each_node).chain(local).collect()
}

/// Whether each node has a directory of its own for a share, on a local disk at the same mount point. A
/// volume that moves is mounted on one node only, and a node that lacks shared storage is the only such node.
fn is_local(of_nodes: &BTreeMap<u64, &Facts>, share: &str) -> bool {
    let having = of_nodes.values().filter(|facts| facts.values.contains_key(share));
    let Some(all) = having.map(|facts| facts.local.get(share)).collect::<Option<Vec<_>>>() else {
        return false;
    };
    let directories = BTreeSet::from_iter(all.iter().map(|directory| directory.id)).len();
    // Some nodes may be containers of one machine. If the disk of another machine has the same device and
    // inode numbers, the comparison of the roots finds nothing.
    let look_equal =
        BTreeSet::from_iter(of_nodes.values().filter_map(|facts| facts.values.get(share))).len() == 1;
    directories > 1
        && (directories == all.len() || look_equal)
        && all.iter().all(|directory| directory.mount_point == all[0].mount_point)
}

/// Such shares are not protected. That is no fault of the cluster, unless it has no other share.
fn about_local_shares(
    of_nodes: &BTreeMap<u64, &Facts>,
    shares: &[&String],
    are_all: bool,
) -> Option<Difference> {
    /// The next ones are named when these are settled.
    const NAMED_MAX: usize = 8;

    shares.first()?;
    let named = Vec::from_iter(shares.iter().take(NAMED_MAX).map(|share| share.as_str()));
    let quoted = Vec::from_iter(named.iter().map(|share| format!("'{}'", share.replace('\'', r"'\''"))));
    let named = named.join(", ");
    let quoted = quoted.join(" ");
    let command = format!("run `holdfast shares unprotect {quoted}` on each file server");
    let mut directories =
        shares.iter().flat_map(|share| of_nodes.values().filter_map(|facts| facts.local.get(*share)));
    let finding = if directories.all(|directory| directory.may_get_volume) {
        let text = format!(
            "share {named} is an empty directory on a local disk of each node: unless a takeover mounts its volume, {command}"
        );
        Topic::Untried.finding(Cost::Attention, text)
    } else {
        let text = format!(
            "share {named} is on a local disk of each node, so its handles are not protected: put it on the shared storage, or {command}"
        );
        Topic::LocalShare.finding(if are_all { Cost::Protection } else { Cost::Attention }, text)
    };
    Some(Difference {
        finding: Finding { node_ids: of_nodes.keys().copied().collect(), ..finding },
        subjects: shares.iter().copied().cloned().collect(),
        ..Difference::default()
    })
}

/// One cause makes many values differ, so only the first is named for the same nodes.
fn first_for_each_node(all: Vec<Difference>) -> impl Iterator<Item = Difference> {
    let mut firsts = BTreeMap::<_, Difference>::new();
    for mut difference in all {
        let subjects = std::mem::take(&mut difference.subjects);
        firsts.entry(difference.finding.node_ids.clone()).or_insert(difference).subjects.extend(subjects);
    }
    firsts.into_values().map(|mut first| {
        let more = first.subjects.len() - 1;
        first.finding.text.extend((more > 0).then(|| format!(" ({more} more differ in this way)")));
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
    let quoted = |line: &str| match line.starts_with(PASSWORD_LINE) {
        true => "a password of its own".to_owned(),
        false => format!("\"{}\"", line.trim_end()),
    };
    let lines: Vec<_> = lines.map(quoted).collect();
    if lines.is_empty() { "none".to_owned() } else { lines.join(" and ") }
}

#[cfg(test)]
mod tests {
    use proto::pb::ops::v1::LocalDirectory;
    use support::health_warning::Kind;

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
    fn equal_disks_of_two_machines_are_local_even_if_two_nodes_share_one() {
        for (ids, expected) in [([1, 1, 1], &[][..]), ([1, 1, 2], &[Cost::Protection])] {
            let nodes = ids.map(|id| {
                let directory = LocalDirectory { mount_point: "/data".to_owned(), id, may_get_volume: false };
                [Facts { local: [("data".to_owned(), directory)].into(), ..DEVICE.facts([("data", "8")]) }]
            });
            let found = compare((1..).zip(nodes.iter().map(|facts| &facts[..])));
            assert_eq!(Vec::from_iter(found.iter().map(|found| found.finding.cost())), expected);
        }
    }

    #[test]
    fn a_share_is_local_only_if_each_node_has_a_directory_of_its_own() {
        let at = |point: &str, id| {
            Some(LocalDirectory { mount_point: point.to_owned(), id, may_get_volume: false })
        };
        let mount_point =
            |id| at("/", id).map(|directory| LocalDirectory { may_get_volume: true, ..directory });
        for (case, directories, expected) in [
            ("system disks, also of clones", [at("/", 1), at("/", 2)], true),
            ("one is empty", [at("/", 1), mount_point(2)], true),
            ("containers with one directory", [at("/", 1), at("/", 1)], false),
            ("one node lacks the shared storage", [None, at("/", 2)], false),
            ("a volume that moves", [at("/srv", 1), at("/", 2)], false),
            ("both are empty", [mount_point(1), mount_point(2)], true),
        ] {
            let nodes = directories.map(|directory| {
                let local = BTreeMap::from_iter(directory.map(|directory| ("print$".to_owned(), directory)));
                [Facts { local, ..DEVICE.facts([("print$", "7"), ("data", "8")]) }]
            });
            let found = compare((1..).zip(nodes.iter().map(|facts| &facts[..])));
            assert_eq!(found.len(), usize::from(expected), "{case}");
            for Difference { finding, .. } in found {
                assert_eq!(finding.cost(), Cost::Attention);
                assert!(finding.text.contains("`holdfast shares unprotect 'print$'`"), "{finding:?}");
            }
        }
    }

    #[test]
    fn a_difference_shows_nothing_that_is_derived_from_a_password() {
        let [one, other] =
            ["enabled\npassword checksum 8F", "enabled\npassword checksum C3"].map(|lines| [("anna", lines)]);
        assert_eq!(
            differences(&Kind { what: "user", ..SHARE }, &[Some(&one), Some(&other)]),
            [
                "user anna differs: node 1 has a password of its own, and node 2 has a password of its own; copy it"
            ]
        );
    }

    #[test]
    fn only_the_first_difference_of_a_kind_is_named() {
        let shares = ["a", "b", "c", "d", "e"].map(|share| (share, "x"));
        let found = differences(&SHARE, &[Some(&shares), Some(&[])]);
        assert_eq!(found.len(), 1);
        assert!(found[0].ends_with("(4 more differ in this way)"), "{found:?}");
    }
}
