//! Converts the configuration in a backup of release 0.3.0, for `holdfast restore`. A node refuses the keys
//! that no longer exist, like any other unknown key.

use anyhow::Context;
use cluster::config::{Profile, TimingConfig, WrittenTiming};
use toml::{Table, Value};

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
    /// One sentence for each change that the administrator has to know of.
    pub notes: Vec<String>,
}

/// Converts the configuration of a node of release 0.3.0, which may have had no `node.toml`. A `config`
/// that needs no change stays as it is, with its comments.
///
/// # Errors
///
/// Fails if a text cannot be parsed, or if neither says which node this is.
pub fn convert(config: &str, node_file: Option<&str>, cluster_id: u64) -> anyhow::Result<Converted> {
    let original: Table = config.parse()?;
    let mut node: NodeFile = match node_file {
        Some(text) => {
            // The cluster has been formed, so its initial settings have no effect any more.
            let mut table: Table = text.parse()?;
            table.remove("initial");
            table.try_into()?
        }
        None => node_named_in(&original)?,
    };
    node.cluster_id = Some(format!("{cluster_id:016x}"));
    let mut written = original.clone();
    let notes = Vec::from_iter(leave_fixed_links_alone(&mut written));
    complete_timing(&mut written);
    rename_log_targets(&mut written);
    remove_retired_keys(&mut written);
    let config = if written == original { config.to_owned() } else { written.to_string() };
    Ok(Converted { config, node_file: node.text()?, notes })
}

/// With `failover = false`, a link had one target, which only the administrator changed, because the other
/// nodes may have outdated copies. A backup does not say which target that was. A link that the sidecar does
/// not know behaves in the same way. Returns a note if there were such links.
fn leave_fixed_links_alone(config: &mut Table) -> Option<String> {
    let dfs = section_of(config, "samba.dfs")?;
    if dfs.get("failover")?.as_bool()? {
        return None;
    }
    let links = std::mem::take(dfs.get_mut("links")?.as_array_mut()?);
    let names = Vec::from_iter(links.iter().filter_map(|link| link.get("name")?.as_str()));
    Some(format!(
        "[samba.dfs] failover = false no longer exists. So that no client is led to an outdated copy, Holdfast no longer writes the links {names:?}: see \"From 0.3.0 or earlier\" in docs/operating/upgrade.md"
    ))
}

/// Release 0.3.0 took the omitted values from the profile `fast` if the derived ones did not fit.
fn complete_timing(config: &mut Table) -> Option<()> {
    let section = section_of(config, "cluster.timing")?;
    let written: WrittenTiming = section.clone().try_into().ok()?;
    let is_valid = |timing: TimingConfig| {
        let mut problems = Vec::new();
        timing.problems(&mut problems);
        problems.is_empty()
    };
    let former = written.or(Profile::Fast.timing());
    if !is_valid(written.into()) && is_valid(former) {
        *section = Table::try_from(former).ok()?;
    }
    Some(())
}

/// Release 0.3.0 also knew the crates by their names of 0.2.0.
fn rename_log_targets(config: &mut Table) {
    if let Some(Value::String(filter)) = section_of(config, "node").and_then(|node| node.get_mut("log")) {
        let renamed = filter.replace("node_smbd", "smb_service");
        *filter = Vec::from_iter(renamed.split(',').map(|it| it.trim_start_matches("node_"))).join(",");
    }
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

fn section_of<'a>(config: &'a mut Table, section: &str) -> Option<&'a mut Table> {
    section.split('.').try_fold(config, |table, name| table.get_mut(name)?.as_table_mut())
}

fn remove_retired_keys(config: &mut Table) {
    for (section, key) in KEYS {
        if let Some(table) = section_of(config, section) {
            table.remove(key);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::*;
    use crate::config::Config;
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

    /// Converts and loads a configuration with these further lines of `[cluster]` and `[node]`.
    fn load(cluster: &str, node: &str) -> (Config, Converted) {
        let text = format!(
            "[cluster]\nname = 'files'\nnodes = [{{ id = 1, address = 'files1:7400' }}]\n{cluster}\n\
             [node]\nid = 1\ndata_dir = '/data'\n{node}"
        );
        let converted = convert(&text, None, 0x1f).unwrap();
        let node_file = toml::from_str(&converted.node_file).unwrap();
        (Config::parse(Path::new("holdfast.toml"), &converted.config, Some(node_file)).unwrap(), converted)
    }

    #[test]
    fn each_retired_key_is_dropped() {
        let limits = KEYS.iter().filter(|(section, _)| *section == "cluster.limits");
        let limits = String::from_iter(limits.map(|(_, key)| format!("limits.{key} = 2\n")));
        let (config, _) = load(&format!("id = '1f'\nobserve = true\n{limits}limits.locks_max = 77"), "");
        assert_eq!(config.cluster.limits.locks_max, 77);
    }

    #[test]
    fn a_node_refuses_each_retired_key() {
        for (section, key) in KEYS {
            let error = Config::without_node(Path::new("holdfast.toml"), &format!("{section}.{key} = 1"));
            let error = format!("{:#}", error.unwrap_err());
            assert!(error.contains(&format!("unknown field `{key}`")), "{error}");
        }
    }

    #[test]
    fn a_timing_that_relied_on_the_defaults_of_0_1_0_keeps_its_values() {
        let fast = Profile::Fast.timing();
        let (config, _) = load(&format!("timing.self_fence_after_ms = {}", fast.self_fence_after_ms), "");
        assert_eq!(config.first_timing(), fast);
        let (config, _) = load("timing.node_down_after_ms = 8000", "");
        assert_eq!(config.first_timing(), TimingConfig::following(8000));
    }

    #[test]
    fn a_log_filter_keeps_its_targets() {
        let (config, _) = load("", "log = 'node=info,node_smbd::opens=trace,node_cluster=debug'");
        assert_eq!(config.node.log, "node=info,smb_service::opens=trace,cluster=debug");
    }

    #[test]
    fn links_that_did_not_fail_over_are_no_longer_written() {
        for (failover, links) in [(false, 0), (true, 1)] {
            let dfs = format!(
                "[samba]\nrun_dir = '/run'\nsmb_conf = '/smb.conf'\n[samba.dfs]\nshare = 'dfs'\n\
                 servers = [{{ node = 1, host = 'a' }}]\nlinks = [{{ name = 'plans' }}]\n\
                 failover = {failover}"
            );
            let (config, converted) = load("", &dfs);
            assert_eq!(config.samba.unwrap().dfs.unwrap().links.len(), links);
            assert_eq!(converted.notes.concat().contains("plans"), !failover);
        }
    }
}
