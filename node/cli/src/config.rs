//! `holdfast config`: the configuration of this node.

use std::collections::BTreeMap;

use anyhow::Context;
use clap::Subcommand;
use daemon::config::Config as NodeConfig;
use proto::pb::ops::v1::{SettingsRequest, SettingsResponse};
use serde_json::json;
use support::error_chain::chain;

use super::output::{Rows, printable};
use super::query::Query;

#[derive(Debug, Subcommand)]
pub(super) enum Config {
    /// Shows the effective configuration of this node, including defaults.
    Show {
        #[command(flatten)]
        query: Query,
        /// Shows whether each value comes from the file, from a default, or from the cluster's settings.
        #[arg(long)]
        origin: bool,
    },
}

pub(super) fn run(config: &Config) -> anyhow::Result<()> {
    match config {
        Config::Show { query, origin } => show(query, *origin),
    }
}

fn show(query: &Query, with_origin: bool) -> anyhow::Result<()> {
    let file = &query.target.config;
    let mut config = NodeConfig::load(file)?;
    super::container::Overrides::read()?.apply(&mut config);
    let text = std::fs::read_to_string(file).with_context(|| format!("cannot read {}", file.display()))?;
    let written: toml::Table = text.parse().with_context(|| format!("cannot parse {}", file.display()))?;
    let settings = query.ask(async |node| node.answer(node.ops().settings(SettingsRequest {}).await));
    if let Err(error) = &settings {
        // Print to standard error, because a program may read the values from standard output.
        eprintln!(
            "holdfast: the settings of the cluster are not known, only those of the file: {}",
            chain(error.as_ref())
        );
    }
    let values = effective(&config, &written, settings.ok().as_ref())?;
    let text = |value: &toml::Value| printable(&value.to_string());
    let table = if with_origin {
        let rows =
            values.iter().map(|(name, (value, origin))| [name.clone(), (*origin).to_owned(), text(value)]);
        Rows::whole(["SETTING", "ORIGIN", "VALUE"]).page(rows)
    } else {
        let rows = values.iter().map(|(name, (value, _))| [name.clone(), text(value)]);
        Rows::whole(["SETTING", "VALUE"]).page(rows)
    };
    let documents = values
        .iter()
        .map(|(name, (value, origin))| json!({ "name": name, "value": value, "origin": origin }));
    query.print(documents, &table)
}

/// Returns the configuration values that are in effect, keyed by name. Each value is paired with its origin.
/// The cluster's settings override the values in the configuration file.
fn effective(
    config: &NodeConfig,
    written: &toml::Table,
    settings: Option<&SettingsResponse>,
) -> anyhow::Result<BTreeMap<String, (toml::Value, &'static str)>> {
    let mut all = BTreeMap::new();
    let mut in_file = BTreeMap::new();
    flatten("", &toml::Table::try_from(config)?, &mut all);
    flatten("", written, &mut in_file);
    let of_file = all.into_iter().map(|(name, value)| {
        let origin = match &*name {
            "cluster.id" | "cluster.nodes" | "node.id" => "node.toml",
            _ if in_file.contains_key(&name) => "file",
            _ => "default",
        };
        (name, (value, origin))
    });
    let mut values: BTreeMap<_, _> = of_file.collect();
    for setting in settings.iter().flat_map(|settings| &settings.settings) {
        let value = toml::Value::Integer(i64::try_from(setting.value).unwrap_or(i64::MAX));
        for section in ["cluster.timing", "cluster.limits"] {
            if let Some(known) = values.get_mut(&format!("{section}.{}", setting.name)) {
                *known = (value.clone(), "cluster");
            }
        }
    }
    Ok(values)
}

/// Flattens nested tables into dotted names such as `cluster.timing.leader_lease_ms`.
fn flatten(prefix: &str, table: &toml::Table, values: &mut BTreeMap<String, toml::Value>) {
    for (name, value) in table {
        let name = format!("{prefix}{name}");
        match value {
            toml::Value::Table(table) => flatten(&format!("{name}."), table, values),
            value => drop(values.insert(name, value.clone())),
        }
    }
}

#[cfg(test)]
mod tests {
    use proto::pb::ops::v1::Setting;

    use super::*;

    #[test]
    fn each_value_has_an_origin() {
        let text = r#"
            [cluster]
            name = "files"
            [cluster.timing]
            node_down_after_ms = 700
            [node]
            data_dir = "/var/lib/holdfast"
            log_format = "json"
        "#;
        let config = toml::from_str(text).unwrap();
        let written = text.parse().unwrap();
        let values = effective(&config, &written, None).unwrap();
        let value = |name: &str| (values[name].0.to_string(), values[name].1);
        assert_eq!(value("cluster.name"), (r#""files""#.to_owned(), "file"));
        assert_eq!(value("cluster.timing.node_down_after_ms"), ("700".to_owned(), "file"));
        assert_eq!(value("cluster.timing.leader_lease_ms"), ("140".to_owned(), "default"));
        assert_eq!(value("node.log_format"), (r#""json""#.to_owned(), "file"));
        assert!(!values.contains_key("samba.smbd"), "there is no [samba]");

        let setting = |name: &str, value| Setting { name: name.to_owned(), value };
        let settings = SettingsResponse {
            settings: vec![setting("node_down_after_ms", 900), setting("state_bytes_max", 7)],
            earlier_times_apply: false,
        };
        let values = effective(&config, &written, Some(&settings)).unwrap();
        let value = |name: &str| (values[name].0.to_string(), values[name].1);
        assert_eq!(value("cluster.timing.node_down_after_ms"), ("900".to_owned(), "cluster"));
        assert_eq!(value("cluster.limits.state_bytes_max"), ("7".to_owned(), "cluster"));
    }
}
