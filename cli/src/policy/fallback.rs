//! Where requests of each class go, in which order.

use pomona_admin::fallback::{self as api, FallbackLists, ListsVersion};
use pomona_cluster_config::Config;

use crate::arguments::FallbackCommand;
use crate::client::{admin, agreed};
use crate::terminal::tables;

const FORM: &str = "CLASS=LIST, such as batch=rack,rented,pause:20";

pub(crate) fn run(config: &Config, command: &FallbackCommand, json: bool) -> anyhow::Result<()> {
    let change = match command {
        FallbackCommand::Show => {
            agreed::print(&admin::reply(config, &api::SHOW, [], &())?, json, show);
            return Ok(());
        }
        FallbackCommand::Set { lists } => {
            agreed::setting(agreed::assignments(lists, FORM, |_, targets| Ok(targets.to_owned()))?)
        }
        FallbackCommand::Rollback { version } => agreed::rollback(*version),
    };
    let done = "New requests follow these lists: see `pomona fallback show`.";
    agreed::change(config, &api::CHANGE, change, done)
}

fn show(shown: &FallbackLists) {
    match shown.version {
        0 => tables::say("The built-in defaults:"),
        version => tables::say(&format!("Version {version}")),
    }
    let rows = shown.lists.iter().map(|(class, targets)| vec![class.to_string(), targets.join(", ")]);
    tables::table(&["CLASS", "IN THIS ORDER"], rows.collect());
    tables::say("Batch work goes by load among rack and rented Macs, whatever their order.");
    for ListsVersion { version, lists } in &shown.history {
        let lists = lists.iter().map(|(class, targets)| format!("{class}={}", targets.join(",")));
        let lists = lists.collect::<Vec<_>>().join(" ");
        tables::say(&format!("version {} by {}: {lists}", version.version, version.by));
    }
}
