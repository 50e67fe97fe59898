//! Compares the facts that must be equal on the nodes.
//!
//! A node's report carries the description of each kind of fact, including the topic of a difference and how
//! to fix it. To add a kind, define a [`Kind`] in the module that collects the values; no change is needed
//! here. Each kind is compared only among the nodes that report it.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Display;

use proto::pb::ops::v1::{Facts, Finding};

use crate::topic::Topic;

/// The prefix of the line that holds the password checksum in an account's facts. Messages must never show
/// this line.
const PASSWORD_LINE: &str = "password checksum";

/// The description of one kind of fact. A fact is a value that must be equal on all nodes. [`Facts`]
/// documents the fields.
pub struct Kind {
    /// The topic of the finding that is reported if the nodes differ.
    pub topic: Topic,
    /// What is compared, as a noun phrase.
    pub what: &'static str,
    /// What to do about a difference.
    pub advice: &'static str,
    /// Whether the subjects are shares. A difference then concerns only these.
    pub is_of_shares: bool,
    /// Whether every node must report a value for every subject, such as a share or a user. If so, a missing
    /// value counts as a difference between the nodes.
    pub is_complete: bool,
}

impl Kind {
    /// Builds the `Facts` that this node reports for this kind. Each item of `values` is a pair of a subject,
    /// such as a share or a user, and this node's value for that subject.
    pub fn facts(&self, values: impl IntoIterator<Item = (impl Display, impl Display)>) -> Facts {
        Facts {
            what: self.what.to_owned(),
            values: values
                .into_iter()
                .map(|(subject, value)| (subject.to_string(), value.to_string()))
                .collect(),
            is_complete: self.is_complete,
            is_of_shares: self.is_of_shares,
            advice: self.advice.to_owned(),
            id: self.topic.id().into(),
            ..Facts::default()
        }
    }
}

/// A fact that is not equal on the nodes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Difference {
    /// The kind of fact that differs, taken from `Facts.what`. The string is empty in one special case: when
    /// this `Difference` reports shares that are on local disks.
    pub kind: String,
    /// The nodes that were compared.
    pub(crate) nodes: BTreeSet<u64>,
    /// The finding to show. Its text names the fact, two nodes with different values, and how to fix the
    /// difference. Its `node_ids` are the nodes in the minority, or all nodes if there is a tie.
    pub finding: Finding,
    /// The name of the share, if its storage seems to be missing on the nodes in `finding.node_ids`. The
    /// storage seems to be missing if the share's root is an empty directory on all of those nodes.
    pub(crate) absent: Option<String>,
    /// All subjects, such as shares or users, that this difference covers. Subjects are combined into one
    /// `Difference` if their values differ on the same set of nodes.
    pub subjects: Vec<String>,
    /// Whether the subjects are shares that the nodes have configured differently.
    pub is_of_smb_conf: bool,
    /// The text for each of the subjects, if they are shares.
    pub(crate) texts: Vec<String>,
}

impl Difference {
    /// The finding, with the text about the first share that `is_used`, if there is one.
    pub(crate) fn finding_that_prefers(&self, is_used: impl Fn(&str) -> bool) -> Finding {
        match self.subjects.iter().zip(&self.texts).find(|(share, _)| is_used(share)) {
            Some((_, text)) => Finding { text: self.with_count(text), ..self.finding.clone() },
            None => self.finding.clone(),
        }
    }

    fn with_count(&self, text: &str) -> String {
        match self.subjects.len() - 1 {
            0 => text.to_owned(),
            more => format!("{text} ({more} more differ in this way)"),
        }
    }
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

/// The differences between a remote node and the main site that matter once a share has moved: those in the
/// access rules, and in the accounts, to which the owners and ACLs of the copied files refer. The storage
/// differs by design.
pub fn compare_remote<'a>(
    main: impl IntoIterator<Item = (u64, &'a [Facts])>,
    remote: (u64, &'a [Facts]),
) -> Vec<Difference> {
    let is_of_accounts =
        |id: &str| [Topic::Identity, Topic::Users, Topic::Access].iter().any(|topic| topic.id() == id);
    let reference = main.into_iter().find(|(_, facts)| facts.iter().any(|kind| is_of_accounts(&kind.id)));
    let mut differences = compare(reference.into_iter().chain([remote]));
    differences.retain(|difference| is_of_accounts(&difference.finding.id));
    for Difference { finding, .. } in &mut differences {
        (finding.id, finding.node_ids) = (Topic::Copy.id().into(), vec![remote.0]);
    }
    differences
}

/// The protected shares that any of these nodes has in its `smb.conf`. `None` if none of them has read it.
pub(crate) fn offered<'a>(nodes: impl IntoIterator<Item = &'a [Facts]>) -> Option<BTreeSet<String>> {
    let mut lists = nodes.into_iter().flatten().filter(|kind| lists_shares(kind)).peekable();
    lists.peek()?;
    Some(lists.flat_map(|kind| kind.values.keys()).cloned().collect())
}

fn lists_shares(kind: &Facts) -> bool {
    kind.is_of_shares && kind.is_complete
}

fn compare_kind(of_nodes: &BTreeMap<u64, &Facts>) -> Vec<Difference> {
    // Every node sends its own description of this kind of fact, so pick one.
    let Some(kind) = of_nodes.values().next_back() else { return Vec::new() };
    let subjects: BTreeSet<_> = of_nodes.values().flat_map(|facts| facts.values.keys()).collect();
    let mut absences = Vec::new();
    let mut others = Vec::new();
    let (local, shared): (Vec<_>, Vec<_>) =
        subjects.into_iter().partition(|subject| is_local(of_nodes, subject));
    let local = about_local_shares(of_nodes, &local);
    for subject in shared {
        let groups = groups_by_value(of_nodes, subject, kind.is_complete);
        let [reference, runner_up, ..] = &groups[..] else { continue };
        // Blame the nodes that disagree with `reference`, the group that is most likely to be right. In a
        // tie, blame all nodes, because nothing shows which value is right.
        let blamed = if reference.weight() == runner_up.weight() { &groups[..] } else { &groups[1..] };
        for (are_empty, found) in [(true, &mut absences), (false, &mut others)] {
            let blamed = || blamed.iter().filter(|group| group.is_empty == are_empty);
            let Some(other) = blamed().find(|group| group.value != reference.value) else { continue };
            let text = format!(
                "{} differs: node {} has {}, and node {}{} has {}; {}",
                format!("{} {subject}", kind.what).trim_end(),
                reference.nodes[0],
                shown(reference.value, other.value),
                other.nodes[0],
                if are_empty { ", which seems to lack its storage," } else { "" },
                shown(other.value, reference.value),
                kind.advice,
            );
            let node_ids = blamed().flat_map(|group| group.nodes.clone()).collect();
            let id = if are_empty { Topic::Mount.id() } else { &kind.id }.to_owned();
            let shares = Vec::from_iter(kind.is_of_shares.then(|| subject.clone()));
            let texts = Vec::from_iter(kind.is_of_shares.then(|| text.clone()));
            let finding = Finding { text, id, node_ids, shares, ..Finding::default() };
            let nodes = of_nodes.keys().copied().collect();
            let absent = are_empty.then(|| subject.clone());
            let is_of_smb_conf = lists_shares(kind) || kind.id == Topic::Access.id();
            found.push(Difference {
                kind: kind.what.clone(),
                nodes,
                finding,
                absent,
                subjects: vec![subject.clone()],
                is_of_smb_conf,
                texts,
            });
        }
    }
    [absences, others].into_iter().flat_map(first_for_each_node).chain(local).collect()
}

/// The nodes that report the same value for a subject.
struct Group<'a> {
    value: Option<&'a String>,
    nodes: Vec<u64>,
    /// Whether the subject is a share whose root is empty on all of these nodes.
    is_empty: bool,
}

impl Group<'_> {
    /// How likely this group is to have the right value. Nodes that see files outweigh any number of nodes
    /// that see an empty directory.
    fn weight(&self) -> (bool, usize) {
        (!self.is_empty, self.nodes.len())
    }
}

/// Groups the nodes by their value for a subject, in order of decreasing weight. The nodes that have no value
/// form a group only if `is_complete` is set.
fn groups_by_value<'a>(
    of_nodes: &BTreeMap<u64, &'a Facts>,
    subject: &String,
    is_complete: bool,
) -> Vec<Group<'a>> {
    let mut groups = BTreeMap::new();
    for (node, facts) in of_nodes {
        let value = facts.values.get(subject);
        if is_complete || value.is_some() {
            let group = groups.entry(value).or_insert(Group { value, nodes: Vec::new(), is_empty: true });
            group.nodes.push(*node);
            group.is_empty &= facts.empty.contains(subject);
        }
    }
    let mut groups = Vec::from_iter(groups.into_values());
    groups.sort_by_key(|group| (std::cmp::Reverse(group.weight()), group.nodes[0]));
    groups
}

/// Whether `share` is local, meaning that each node keeps it in a separate directory on a local disk. That
/// disk must have the same mount point on all nodes.
///
/// Two similar cases do not count as local. The first is a volume that moves between nodes. Only one node has
/// that volume mounted, so the nodes report different mount points for the share. The second is shared
/// storage that one node has failed to mount. The share is then on a local disk on that node only, and not on
/// the others.
fn is_local(of_nodes: &BTreeMap<u64, &Facts>, share: &str) -> bool {
    let having = of_nodes.values().filter(|facts| facts.values.contains_key(share));
    let Some(all) = having.map(|facts| facts.local.get(share)).collect::<Option<Vec<_>>>() else {
        return false;
    };
    let directories = BTreeSet::from_iter(all.iter().map(|directory| directory.id)).len();
    // In a mixed case, some nodes share a directory (as containers on one machine can), and others have their
    // own. That is normally reported as a difference between the share's roots. But roots on different disks
    // look equal if they happen to have the same device and inode numbers. Then report the share as local, so
    // that the problem is still shown.
    let look_equal =
        BTreeSet::from_iter(of_nodes.values().filter_map(|facts| facts.values.get(share))).len() == 1;
    directories > 1
        && (directories == all.len() || look_equal)
        && all.iter().all(|directory| directory.mount_point == all[0].mount_point)
}

/// Reports that `shares` are on local disks, and are therefore unprotected.
fn about_local_shares(of_nodes: &BTreeMap<u64, &Facts>, shares: &[&String]) -> Option<Difference> {
    /// The maximum number of shares that the message names. Further shares are named once the administrator
    /// has fixed the first ones.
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
        Topic::Untried.in_shares(shares, text)
    } else {
        let text = format!(
            "share {named} is on a local disk of each node, so its handles are not protected: put it on the shared storage, or {command}"
        );
        Topic::LocalShare.in_shares(shares, text)
    };
    Some(Difference {
        finding: Finding { node_ids: of_nodes.keys().copied().collect(), ..finding },
        subjects: shares.iter().copied().cloned().collect(),
        ..Difference::default()
    })
}

/// Keeps only the first difference for each set of nodes, because one cause often makes many values differ.
fn first_for_each_node(all: Vec<Difference>) -> impl Iterator<Item = Difference> {
    let mut firsts = BTreeMap::<_, Difference>::new();
    for mut difference in all {
        let subjects = std::mem::take(&mut difference.subjects);
        let shares = std::mem::take(&mut difference.finding.shares);
        let texts = std::mem::take(&mut difference.texts);
        let first = firsts.entry(difference.finding.node_ids.clone()).or_insert(difference);
        first.subjects.extend(subjects);
        first.texts.extend(texts);
        first.finding.shares.extend(shares);
    }
    firsts.into_values().map(|mut first| {
        first.finding.text = first.with_count(&first.finding.text);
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

    use super::*;

    const SHARE: Kind = Kind {
        topic: Topic::ShareDiffers,
        what: "share",
        advice: "copy it",
        is_of_shares: true,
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
        let seven = data("7");
        let eight = data("8");
        let writable = data("path = /a\nread only = No");
        let read_only = data("path = /a\nread only = Yes");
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
        for (ids, expected) in [([1, 1, 1], &[][..]), ([1, 1, 2], &["local-share"])] {
            let nodes = ids.map(|id| {
                let directory = LocalDirectory { mount_point: "/data".to_owned(), id, may_get_volume: false };
                [Facts { local: [("data".to_owned(), directory)].into(), ..DEVICE.facts([("data", "8")]) }]
            });
            let found = compare((1..).zip(nodes.iter().map(|facts| &facts[..])));
            assert_eq!(Vec::from_iter(found.iter().map(|found| &*found.finding.id)), expected);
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
                assert_eq!(finding.shares, ["print$"]);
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

    #[test]
    fn a_difference_in_a_share_with_clients_is_named_before_the_others() {
        let nodes = [[SHARE.facts(["a", "b", "c"].map(|share| (share, "x")))], [SHARE.facts([("", ""); 0])]];
        let found = compare((1..).zip(nodes.iter().map(|facts| &facts[..])));
        for (used, named) in [("other", "share a differs"), ("c", "share c differs")] {
            let text = found[0].finding_that_prefers(|share| share == used).text;
            assert!(text.starts_with(named) && text.ends_with("(2 more differ in this way)"), "{text}");
        }
    }
}
