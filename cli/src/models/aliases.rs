//! Model aliases.

use anyhow::bail;
use pomona_admin::aliases::{self as api, AliasChange, ModelAliases};
use pomona_admin::losses::{LIST, NameChange};
use pomona_cluster_config::Config;
use pomona_common::ModelName;

use crate::client::{admin, agreed};
use crate::models::losses::{self, Consent};
use crate::terminal::tables;

pub(crate) fn run(
    config: &Config,
    (alias, model): (Option<&str>, Option<&str>),
    remove: bool,
    yes: bool,
    json: bool,
) -> anyhow::Result<()> {
    let Some(alias) = alias else {
        agreed::print(&admin::reply(config, &api::SHOW, [], &())?, json, |listed| show(config, listed));
        return Ok(());
    };
    if model.is_none() && !remove {
        bail!(
            "say which model answers: `pomona model alias '{alias}' MODEL`, or remove the alias with --remove"
        );
    }
    let model = model.map(str::parse::<ModelName>).transpose()?;
    let name_change = NameChange::Alias { alias: alias.to_owned(), model: model.clone() };
    let lost = admin::call(config, &LIST, [&serde_json::json!(name_change)], &())?;
    Consent::of(yes, json).require(&lost)?;

    let change = AliasChange {
        set: [(alias.to_owned(), model.clone())].into(),
        to_version: None,
        by: admin::user(config),
        ends_privacy: losses::ends_privacy(&lost),
    };
    admin::call(config, &api::CHANGE, [], &change)?;
    match model {
        Some(model) if admin::status(config).is_ok_and(|status| status.model(alias).is_some()) => {
            tables::say(&format!("The alias {alias} is set to {model}"));
            if alias != model.as_str() {
                tables::inform(&format!("warning: {}", hidden(alias)));
            }
        }
        Some(model) => tables::say(&format!("Requests for {alias} now go to {model}")),
        None => tables::say(&format!("Removed the alias {alias}")),
    }
    Ok(())
}

fn hidden(alias: &str) -> String {
    format!("the alias has no effect while a model is called {alias}: `pomona rm {alias} --all` removes that")
}

fn show(config: &Config, ModelAliases { aliases, .. }: &ModelAliases) {
    if aliases.is_empty() {
        tables::say("No aliases: `pomona model alias 'claude-*' MODEL` creates one");
        return;
    }
    let rows = aliases.iter().map(|(alias, model)| vec![alias.to_string(), model.to_string()]);
    tables::table(&["ALIAS", "MODEL"], rows.collect());

    let status = admin::status(config).unwrap_or_default();
    for (alias, model) in aliases {
        if alias.as_str() != model.as_str() && status.model(alias.as_str()).is_some() {
            tables::inform(&format!("warning: {}", hidden(alias.as_str())));
        }
    }
}
