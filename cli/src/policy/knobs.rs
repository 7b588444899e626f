//! The knobs of engines that the cluster agrees on.

use std::time::Duration;

use pomona_admin::knobs::{self as api, KnobChange, Knobs};
use pomona_admin::overview::{NodeOverview, OVERVIEW, Overview};
use pomona_cluster_config::Config;
use pomona_common::{EngineKnobs, KnobSet};

use crate::arguments::KnobsCommand;
use crate::client::{admin, agreed};
use crate::terminal::tables;

/// The knobs are set already, so a slow coordinator is not waited for.
const QUERY_TIMEOUT: Duration = Duration::from_secs(3);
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
    for note in limit_notes(config, change.set.keys()) {
        tables::say(&note);
    }
    Ok(())
}

/// Says which other limits keep the named knobs below their values.
fn limit_notes<'a>(config: &Config, names: impl Iterator<Item = &'a String>) -> Vec<String> {
    let shown = admin::call_within(config, QUERY_TIMEOUT, &api::SHOW, []);
    let overview = admin::call_within(config, QUERY_TIMEOUT, &OVERVIEW, []);
    let (Some(Knobs { knobs, .. }), Some(Overview { nodes, .. })) = (shown, overview) else {
        return Vec::new();
    };

    let mut notes = Vec::new();
    for name in names {
        notes.extend(nodes.iter().filter_map(|node| slots_note(name, &knobs, node)));
        if name.ends_with(".prefill_chunk") {
            notes.push(format!(
                "{name} is an upper limit, and counts eightfold on a GPU. Chunks are shorter where a layer would \
                 take longer than slice_ms, which is {}.",
                knobs.slice_ms
            ));
        }
    }
    notes
}

fn slots_note(name: &str, set: &KnobSet, node: &NodeOverview) -> Option<String> {
    let total_slots = node.report.as_ref()?.slots?;
    let slots = EngineKnobs { total_slots, ..EngineKnobs::default() }.with(set).capped_value(name)?;
    Some(format!(
        "{name} gives only {slots} slots on {}, whose engine.total_slots is {total_slots}: raise that there with \
         `pomona config set engine.total_slots NUMBER`.",
        node.name
    ))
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
