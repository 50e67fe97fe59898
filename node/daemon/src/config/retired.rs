//! The configuration keys that release 0.3.0 accepted, and that no longer exist. A node refuses them, and
//! `holdfast restore` removes them from a backup of that release.

use std::path::Path;

use anyhow::{Context, ensure};
use toml::Table;

use crate::node_file::{NodeFile, Role};

/// The section and the name of each retired key.
const KEYS: [(&str, &str); 10] = [
    ("cluster", "id"),
    ("cluster", "nodes"),
    ("cluster", "observe"),
    ("cluster.limits", "waiting_max"),
    ("cluster.limits", "break_timeout_ms"),
    ("cluster.limits", "persistent_oplock_break_timeout_ms"),
    ("cluster.limits", "persistent_lease_break_timeout_ms"),
    ("cluster.limits", "resiliency_timeout_max_ms"),
    ("node", "id"),
    ("samba.dfs", "failover"),
];

/// The contents of a node's two configuration files.
#[derive(Debug)]
pub struct Converted {
    /// The content of `holdfast.toml`.
    pub config: String,
    /// The content of `node.toml`.
    pub node_file: String,
}

/// Converts the configuration of a node of release 0.3.0, which may have had no `node.toml`. A `config`
/// without retired keys stays as it is, with its comments.
///
/// # Errors
///
/// Fails if a text cannot be parsed, or if neither says which node this is.
pub fn convert(config: &str, node_file: Option<&str>, cluster_id: u64) -> anyhow::Result<Converted> {
    let mut written: Table = config.parse()?;
    let mut node: NodeFile = match node_file {
        Some(text) => {
            // The cluster has been formed, so its initial settings have no effect any more.
            let mut table: Table = text.parse()?;
            table.remove("initial");
            table.try_into()?
        }
        None => node_named_in(&written)?,
    };
    node.cluster_id = Some(format!("{cluster_id:016x}"));
    // Without the key, a node with an outdated copy would take its share over.
    let failover = written.get("samba").and_then(|samba| samba.get("dfs")?.get("failover")?.as_bool());
    ensure!(
        failover != Some(false),
        "[samba.dfs] failover = false no longer exists: set the cluster up as docs/operating/second-site.md says"
    );
    let config = if remove(&mut written).is_empty() { config.to_owned() } else { written.to_string() };
    Ok(Converted { config, node_file: node.text()? })
}

fn node_named_in(config: &Table) -> anyhow::Result<NodeFile> {
    let get = |section: &str, key: &str| config.get(section)?.get(key).cloned();
    let serves = config.contains_key("samba") || get("node", "handle_socket").is_some();
    Ok(NodeFile {
        id: get("node", "id").context("[node] id is missing")?.try_into()?,
        role: Role::of(serves),
        remote: false,
        cluster_id: None,
        nodes: get("cluster", "nodes").context("[cluster] nodes is missing")?.try_into()?,
        initial: None,
    })
}

/// Fails if the configuration `text` has retired keys. Errors of syntax are left to the caller.
pub(super) fn refuse(path: &Path, text: &str) -> anyhow::Result<()> {
    let found = remove(&mut text.parse::<Table>().unwrap_or_default());
    ensure!(
        found != ["[samba.dfs] failover"],
        "[samba.dfs] failover no longer exists: remove it from {}. If it was false, first make the nodes with delayed copies remote nodes: see docs/operating/second-site.md",
        path.display()
    );
    ensure!(
        found.is_empty(),
        "the configuration has keys of Holdfast 0.3.0 that no longer exist: remove {} from {}. If this node has run that release, follow \"From 0.3.0 or earlier\" in docs/operating/upgrade.md instead",
        found.join(", "),
        path.display()
    );
    Ok(())
}

/// Removes the retired keys, and returns their names.
fn remove(config: &mut Table) -> Vec<String> {
    let mut removed = Vec::new();
    for (section, key) in KEYS {
        let table =
            section.split('.').try_fold(&mut *config, |table, name| table.get_mut(name)?.as_table_mut());
        if table.and_then(|table| table.remove(key)).is_some() {
            removed.push(format!("[{section}] {key}"));
        }
    }
    removed
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::setup::founding::SAMPLE;

    #[test]
    fn a_node_that_init_has_made_keeps_its_configuration_and_its_identity() {
        let identity = "id = 2\nrole = 'voter'\nnodes = [{ id = 2, address = 'vote:7400' }]\n";
        let converted = convert(SAMPLE, Some(&format!("{identity}initial.observe = true")), 0x1f).unwrap();
        assert_eq!(converted.config, SAMPLE);
        let expected: NodeFile =
            toml::from_str(&format!("{identity}cluster_id = '000000000000001f'")).unwrap();
        assert_eq!(toml::from_str::<NodeFile>(&converted.node_file).unwrap(), expected);
    }
}
