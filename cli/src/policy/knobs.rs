//! The knobs of engines that the cluster agrees on.

use pomona_admin::knobs::{self as api, KnobChange, Knobs};
use pomona_cluster_config::Config;

use crate::arguments::KnobsCommand;
use crate::client::{admin, agreed};
use crate::terminal::tables;

const OF_CLASS: [&str; 5] = ["window_ms", "max_slots", "reserved_slots", "prefill_chunk", "step_share"];

pub(crate) fn run(config: &Config, command: &KnobsCommand, json: bool) -> anyhow::Result<()> {
    let mut change = KnobChange { by: admin::user(config), ..KnobChange::default() };
    match command {
        KnobsCommand::Show => {
            agreed::print(&admin::reply(config, &api::SHOW, [], &())?, json, show);
            return Ok(());
        }
        KnobsCommand::Set { knobs, force } => {
            (change.set, change.force) = (agreed::numbers(knobs, "batch.window_ms=200")?, *force);
        }
        KnobsCommand::Rollback { version, force } => {
            (change.to_version, change.force) = (Some(*version), *force)
        }
    }
    admin::call(config, &api::CHANGE, [], &change)?;
    tables::say("The knobs are set, and reach every node within seconds: see `pomona knobs show`.");
    Ok(())
}

fn show(shown: &Knobs) {
    let knobs = &shown.knobs;
    if shown.agreed {
        tables::say(&format!("Version {}, slice_ms {}", knobs.version, knobs.slice_ms));
    } else {
        tables::say("Nodes use their own configurations. The built-in defaults are:");
    }
    let columns = [&knobs.interactive, &knobs.background, &knobs.batch]
        .map(|of| [of.window_ms, of.max_slots, of.reserved_slots, of.prefill_chunk, of.step_share]);
    agreed::by_class("KNOB", OF_CLASS, &columns);
    agreed::versions(&shown.history);
}
