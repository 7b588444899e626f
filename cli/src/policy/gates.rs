//! Shows the gates of the nodes.

use std::ops::ControlFlow;

use anyhow::bail;
use pomona_admin::gates::{CLOSE_TICKET, EVENTS, EngineKills, GateEvent, GateRule, Gates, OpenGate, SHOW};
use pomona_cluster_config::Config;
use pomona_common::policy::gate::{Gate, Stage};
use pomona_common::{ModelName, NodeId};

use crate::arguments::GatesCommand;
use crate::client::admin;
use crate::inspect::status;
use crate::models::plan;
use crate::terminal::format::{ago, counted};
use crate::terminal::tables;

/// Transitions that the overview ends with.
const RECENT_TRANSITIONS: usize = 10;

pub(crate) fn run(config: &Config, command: Option<&GatesCommand>, json: bool) -> anyhow::Result<()> {
    let fetch = || admin::reply(config, &SHOW, [], &());
    match command.unwrap_or(&GatesCommand::Show) {
        GatesCommand::Show if json => tables::print_json(&fetch()?.json),
        GatesCommand::Show => {
            let status = admin::status(config)?;
            let has_limits = status.nodes.iter().any(|node| !node.gpu_limits.is_empty());
            show(&fetch()?.value, has_limits);
            for line in status::alerts(&status) {
                tables::say(&line);
            }
        }
        GatesCommand::Rules if json => tables::print_json(&fetch()?.json.get("rules")),
        GatesCommand::Rules => rules(&fetch()?.value.rules),
        GatesCommand::Watch => watch(config, json)?,
        GatesCommand::Close { ticket } => {
            if !admin::call(config, &CLOSE_TICKET, [ticket], &())?.changed {
                bail!("no ticket {ticket} is open: see `pomona gates`");
            }
            tables::say(&format!("Ticket {ticket} is closed."));
        }
        GatesCommand::Forgive { node, model } => plan::forgive_kills(config, node, model)?,
    }
    Ok(())
}

fn show(gates: &Gates, has_limits: bool) {
    if gates.open.is_empty() && has_limits {
        tables::say(
            "No gate has tripped, but a node limits lengths or memory after a failure of its engine.",
        );
    } else if gates.open.is_empty() {
        tables::say("All gates are clear.");
    } else {
        let rows = gates.open.iter().map(row).collect();
        tables::table(&["GATE", "NODE", "STAGE", "SINCE", "WHY"], rows);
    }
    for ticket in gates.tickets.iter().filter(|ticket| !ticket.closed) {
        tables::say(&format!("Ticket {}: {}", ticket.number, ticket.text));
    }
    for line in gates.kills.iter().filter_map(kills_line) {
        tables::say(&line);
    }
    if !gates.transitions.is_empty() {
        tables::say("\nLatest:");
    }
    let older = gates.transitions.len().saturating_sub(RECENT_TRANSITIONS);
    for event in gates.transitions.iter().skip(older) {
        tables::say(&event_line(event));
    }
}

fn row(open: &OpenGate) -> Vec<String> {
    let why = match &open.relocates {
        None => open.reason.clone(),
        Some(model) => format!("{}; moves {model} away", open.reason),
    };
    vec![
        subject(open.gate, open.model.as_ref()),
        name(open.name.as_deref(), open.node),
        open.stage.to_string(),
        ago(open.since_s),
        why,
    ]
}

/// `None` once all kills are older than a week.
fn kills_line(kills: &EngineKills) -> Option<String> {
    let latest = kills.latest.as_ref().map(|why| format!("; the latest: {why}"));
    (!kills.at_s.is_empty()).then(|| {
        format!(
            "The engine of {} was killed with {} {} within 7 days{}.",
            name(kills.name.as_deref(), kills.node),
            kills.model,
            counted(kills.at_s.len(), "time"),
            latest.unwrap_or_default()
        )
    })
}

fn event_line(event: &GateEvent) -> String {
    let verb = match event.to {
        Stage::Clear => "cleared",
        stage => stage.as_str(),
    };
    format!(
        "{} ago: {} of {} {verb}: {}",
        ago(event.at_s),
        subject(event.gate, event.model.as_ref()),
        event.name,
        event.reason
    )
}

/// Name of a gate, with its model if it has one.
fn subject(gate: Gate, model: Option<&ModelName>) -> String {
    model.map_or_else(|| gate.to_string(), |model| format!("{gate} ({model})"))
}

fn name(name: Option<&str>, node: NodeId) -> String {
    name.map_or_else(|| node.to_string(), str::to_owned)
}

fn rules(rules: &[GateRule]) {
    let rows = rules.iter().map(|rule| {
        let remedy = match rule.secondary.zip(rule.secondary_after_s) {
            Some((second, after_s)) => format!("{}, after {after_s} s {second}", rule.remedy),
            None => rule.remedy.to_string(),
        };
        vec![
            rule.gate.to_string(),
            format!("> {} {} for {} s", rule.trips_above, rule.unit, rule.trips_after_s),
            format!("<= {} {} for {} s", rule.clears_at, rule.unit, rule.clears_after_s),
            remedy,
        ]
    });
    tables::table(&["GATE", "TRIPS", "CLEARS", "DOES"], rows.collect());
    for rule in rules {
        tables::say(&format!("{}: {}", rule.gate, rule.measures));
    }
}

/// Prints transitions as they come, until Ctrl-C or until the output is closed.
fn watch(config: &Config, json: bool) -> anyhow::Result<()> {
    let closed = admin::events(config, &EVENTS, [], &(), |event| {
        let line = if json { event.json.to_string() } else { event_line(&event.value) };
        if tables::put(&format!("{line}\n")) { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
    })?;
    if closed.is_none() {
        bail!(
            "the event stream ended because the coordinator stopped or disconnected: run the command again"
        );
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn kill_count_is_pluralised_and_omits_expired_kills() {
        let line = |at_s: &[u64]| {
            kills_line(&EngineKills {
                node: NodeId::from_bits(1),
                name: Some("mini".into()),
                model: "coder".parse().unwrap(),
                at_s: at_s.to_vec(),
                latest: None,
            })
        };
        assert_eq!(line(&[]), None);
        assert!(line(&[1]).unwrap().ends_with("coder 1 time within 7 days."));
        assert!(line(&[1, 2]).unwrap().ends_with("coder 2 times within 7 days."));
    }
}
