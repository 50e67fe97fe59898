//! `holdfast settings`: the timeouts and limits of the cluster.

use clap::Subcommand;
use proto::pb::ops::v1::{ChangeSettingsRequest, Setting, SettingsRequest};
use serde_json::json;
use statedb::RemediationLimit;
use tonic::Code;

use super::output::Rows;
use super::query::Query;

#[derive(Debug, Subcommand)]
pub(super) enum Settings {
    /// Shows the cluster's current settings. The values in the configuration files are used only when a
    /// cluster is created.
    Show(Query),
    /// Changes settings while the cluster runs. A new timeout takes effect after a delay equal to the old or
    /// the new timeout, whichever is longer. During that delay, the self-fence uses the shorter timeout.
    Set {
        #[command(flatten)]
        query: Query,
        /// The settings to change. If any value is rejected, nothing changes. Settings whose names end in
        /// `_ms` take milliseconds. `remediation` sets the most severe action that Holdfast may take
        /// automatically: report, cordon, drain, end-smbd or fence. `node_down_after_ms` sets how long a node
        /// may be unresponsive. Changing it also recalculates any timing settings that you do not specify.
        #[arg(required = true, value_name = "NAME=VALUE", value_parser = setting)]
        values: Vec<Setting>,
    },
}

fn setting(text: &str) -> Result<Setting, String> {
    let (name, value) = text.split_once('=').ok_or("write it as NAME=VALUE")?;
    if name == "remediation" {
        let limit = RemediationLimit::ALL.into_iter().find(|limit| limit.to_string() == value);
        let limit = limit.ok_or("it must be report, cordon, drain, end-smbd or fence")?;
        return Ok(Setting { name: name.to_owned(), value: limit as u64 });
    }
    let value = value.parse().map_err(|_| format!("{value:?} is not a whole number"))?;
    Ok(Setting { name: name.to_owned(), value })
}

pub(super) fn run(command: &Settings) -> anyhow::Result<()> {
    let (Settings::Show(query) | Settings::Set { query, .. }) = command;
    let response = query.ask(async |node| match command {
        Settings::Show(_) => node.answer(node.ops().settings(SettingsRequest {}).await),
        Settings::Set { values, .. } => {
            match node.ops().change_settings(ChangeSettingsRequest { settings: values.clone() }).await {
                Err(status) if status.code() == Code::InvalidArgument => {
                    Err(anyhow::anyhow!("nothing was changed:\n{}", status.message()))
                }
                answer => node.answer(answer),
            }
        }
    })?;
    let values = response.settings.iter().map(|Setting { name, value }| match RemediationLimit::at(*value) {
        Some(limit) if name == "remediation" => (name.clone(), json!(limit.to_string())),
        _ => (name.clone(), json!(value)),
    });
    let document = json!({
        "settings": values.clone().collect::<serde_json::Map<_, _>>(),
        "earlier_times_apply": response.earlier_times_apply,
    });
    let table =
        Rows::new(["SETTING", "VALUE"], 0)
            .page(values.map(|(name, value)| {
                [name, value.as_str().map_or_else(|| value.to_string(), str::to_owned)]
            }));
    let settling = "\nThe earlier timeouts also apply until the longer node_down_after_ms has passed.\n";
    query.print([document], &format!("{table}{}", if response.earlier_times_apply { settling } else { "" }))
}
