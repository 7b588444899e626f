//! Model aliases.

use anyhow::bail;
use pomona_admin::aliases::{self as api, ModelAliases};
use pomona_cluster_config::Config;
use pomona_common::ModelName;

use crate::client::{admin, agreed};
use crate::models::affected_jobs;
use crate::models::client_names::Names;
use crate::terminal::tables;

pub(crate) fn run(
    config: &Config,
    alias: Option<&str>,
    model: Option<&str>,
    remove: bool,
    json: bool,
) -> anyhow::Result<()> {
    let Some(alias) = alias else {
        agreed::print(&admin::reply(config, &api::SHOW, [], &())?, json, show);
        return Ok(());
    };
    if model.is_none() && !remove {
        bail!(
            "say which model answers: `pomona model alias '{alias}' MODEL`, or remove the alias with --remove"
        );
    }

    let model = model.map(str::parse::<ModelName>).transpose()?;
    let before = Names::fetch(config).unwrap_or_default();
    let done = match &model {
        Some(model) if before.has_model(alias) => format!("The alias {alias} is set to {model}"),
        Some(model) => format!("Requests for {alias} now go to {model}"),
        None => format!("Removed the alias {alias}"),
    };
    agreed::change(config, &api::CHANGE, agreed::setting([(alias.to_owned(), model.clone())]), &done)?;

    if let Some(warning) = before.warning_of_change(alias, model.as_ref()) {
        tables::inform(&format!("warning: {warning}"));
    }
    affected_jobs::warn(config, None);
    Ok(())
}

fn show(ModelAliases { aliases, .. }: &ModelAliases) {
    if aliases.is_empty() {
        tables::say("No aliases: `pomona model alias 'claude-*' MODEL` creates one");
        return;
    }
    let rows = aliases.iter().map(|(alias, model)| vec![alias.to_string(), model.to_string()]);
    tables::table(&["ALIAS", "MODEL"], rows.collect());
}
