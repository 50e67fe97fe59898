//! Findings whose final text is not written yet.
//!
//! If several nodes have the same problem, the status shows one line that names them all. The names of the
//! nodes are therefore added last, after equal findings have been merged.

use proto::pb::ops::v1::Finding;

/// A finding that may still be merged with others.
pub(crate) struct Draft {
    pub(crate) finding: Finding,
    /// Whether the text still needs a prefix such as "node 1, node 2: ".
    needs_prefix: bool,
}

impl Draft {
    /// A finding about one node, whose text does not name that node.
    pub(crate) fn about(node_id: u64, finding: Finding) -> Self {
        Self { finding: Finding { node_ids: vec![node_id], ..finding }, needs_prefix: true }
    }

    /// A finding about one node, whose text already names that node. It is never merged.
    pub(crate) fn naming(node_id: u64, finding: Finding) -> Self {
        Self::complete(Finding { node_ids: vec![node_id], ..finding })
    }

    /// A finding that is shown as it is.
    pub(crate) fn complete(finding: Finding) -> Self {
        Self { finding, needs_prefix: false }
    }

    fn can_merge_with(&self, other: &Self) -> bool {
        self.needs_prefix
            && other.needs_prefix
            && self.finding.id == other.finding.id
            && self.finding.level == other.finding.level
            && self.finding.is_doubt == other.finding.is_doubt
            && self.finding.shares == other.finding.shares
            && self.finding.text == other.finding.text
    }

    fn finish(self) -> Finding {
        let mut finding = self.finding;
        if self.needs_prefix {
            let names = Vec::from_iter(finding.node_ids.iter().map(|id| format!("node {id}")));
            finding.text = format!("{}: {}", names.join(", "), finding.text);
        }
        finding
    }
}

/// Merges the findings that several nodes have in common, and writes the final texts.
pub(crate) fn merged(drafts: Vec<Draft>) -> Vec<Finding> {
    let mut merged = Vec::<Draft>::new();
    for draft in drafts {
        match merged.iter_mut().find(|known| known.can_merge_with(&draft)) {
            // The same node has reported the finding twice.
            Some(known) if known.finding.node_ids.ends_with(&draft.finding.node_ids) => {}
            Some(known) => known.finding.node_ids.extend(draft.finding.node_ids),
            None => merged.push(draft),
        }
    }
    merged.into_iter().map(Draft::finish).collect()
}
