//! Whether embedding and rerank models cut long inputs.

use pomona_admin::truncation::{self as api, TruncatedModels};
use pomona_cluster_config::Config;

use crate::client::{admin, agreed};
use crate::terminal::tables;

pub(crate) fn run(
    config: &Config,
    model: Option<&str>,
    setting: Option<&str>,
    json: bool,
) -> anyhow::Result<()> {
    let Some(model) = model else {
        agreed::print(&admin::reply(config, &api::SHOW, [], &())?, json, show);
        return Ok(());
    };
    if let Some(setting) = setting {
        let is_on = setting == "on";
        let done = if is_on {
            format!("{model} cuts long inputs to its context: the rest of such a text is not read")
        } else {
            format!("{model} refuses long inputs, unless a request asks to cut them")
        };
        let set = [(model.to_owned(), is_on)];
        let change = || agreed::change(config, &api::CHANGE, agreed::setting(set), &done);
        tables::aside(json, change)?;
        if !json {
            return Ok(());
        }
    }
    agreed::print(&admin::reply(config, &api::OF_MODEL, [&model], &())?, json, show);
    Ok(())
}

fn show(shown: &TruncatedModels) {
    let mut rows = Vec::new();
    for (model, is_on) in &shown.truncate {
        let setting = if *is_on { "on" } else { "off" };
        rows.push(vec![model.to_string(), setting.to_owned()]);
    }
    if rows.is_empty() {
        tables::say("The cluster has no embedding or rerank model: `pomona model pull` adds one");
    } else {
        tables::table(&["MODEL", "TRUNCATE"], rows);
    }
}
