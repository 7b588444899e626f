//! The knobs of engines that the cluster agrees on.

use std::time::Duration;

use pomona_admin::knobs::{self as api, KnobChange, Knobs};
use pomona_admin::overview::{NodeOverview, OVERVIEW, Overview};
use pomona_cluster_config::Config;
use pomona_common::{Class, EngineKnobs, KnobSet};
use pomona_decide::knob_sets::{KnobGroup, KnobValues};

use crate::arguments::KnobsCommand;
use crate::client::{admin, agreed};
use crate::configure::variables;
use crate::terminal::tables;

/// The knobs are set already, so a slow coordinator is not waited for.
const QUERY_TIMEOUT: Duration = Duration::from_secs(3);
const OF_CLASS: [&str; 5] = ["window_ms", "max_slots", "reserved_slots", "prefill_chunk", "step_share"];

pub(crate) fn run(config: &Config, command: &KnobsCommand, json: bool) -> anyhow::Result<()> {
    let mut change = KnobChange { by: admin::user(config), ..KnobChange::default() };
    match command {
        KnobsCommand::Show => {
            agreed::print(&admin::reply(config, &api::SHOW, [], &())?, json, |shown| show(config, shown));
            variables::warn(config);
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
    let names: Vec<_> =
        names.filter(|name| name.ends_with(".max_slots") || name.ends_with(".prefill_chunk")).collect();
    if names.is_empty() {
        return Vec::new();
    }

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

fn show(config: &Config, shown: &Knobs) {
    let agreed_group = [KnobGroup { nodes: Vec::new(), knobs: shown.knobs.clone() }];
    let knobs = KnobValues::all(if shown.configured.is_empty() { &agreed_group } else { &shown.configured });
    let cell = |name: &str| {
        let values = knobs.iter().filter(|knob| knob.name == name).flat_map(|knob| &knob.nodes);
        values.map(|(value, _)| value.to_string()).collect::<Vec<_>>().join(" or ")
    };

    let slice_ms = cell("slice_ms");
    tables::say(&if shown.agreed {
        format!("Version {}, slice_ms {slice_ms}", shown.knobs.version)
    } else {
        format!("No version yet, slice_ms {slice_ms}")
    });
    let row = |name: &str| {
        let values = Class::ALL.map(|class| cell(&format!("{class}.{name}")));
        [name.to_owned()].into_iter().chain(values).collect()
    };
    tables::table(&["KNOB", "interactive", "background", "batch"], OF_CLASS.map(row).into());

    for line in sources(config, shown, &knobs) {
        tables::say(&line);
    }
    agreed::versions(&shown.history);
}

/// Says where the values come from.
fn sources(config: &Config, shown: &Knobs, knobs: &[KnobValues]) -> Vec<String> {
    if shown.agreed {
        return vec![
            "This version holds on every machine, in place of its variables and its file.".to_owned(),
        ];
    }
    let configured = knobs.iter().filter(|knob| knob.nodes.iter().any(|(value, _)| *value != knob.default));
    let mut lines: Vec<_> = configured
        .map(|knob| {
            let source = match variables::variable_of_knob(config, &knob.name) {
                Some(name) => format!("this machine has it from {name}"),
                None => format!("from engine.{} or its variable there", knob.name),
            };
            format!("{} ({source}; the default is {}).", knob.describe(), knob.default)
        })
        .collect();
    lines.push(if lines.is_empty() {
        "All values are the defaults.".to_owned()
    } else {
        "The other values are the defaults. The first change stores these knobs as a version.".to_owned()
    });
    lines
}
