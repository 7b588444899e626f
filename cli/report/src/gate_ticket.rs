//! The ticket that a gate opened, with its evidence.

use pomona_common::policy::gate::Gate;
use pomona_ledger::TicketSetup;

use crate::document::{Bar, Cell, Chart, Document, Table, count, number, text, utc, yes_no};
use crate::ticket::machines;

#[derive(Debug)]
pub struct GateEvidence {
    pub number: u64,
    pub name: Option<String>,
    pub gate: Gate,
    pub model: Option<String>,
    pub opened_s: u64,
    pub closed: bool,
    pub text: String,
    pub reason: String,
    /// Seconds before the ticket, and the value then.
    pub samples: Vec<(u32, f64)>,
    pub rule: GateLimit,
    /// `None` if no coordinator has seen the machine since the ticket opened.
    pub setup: Option<TicketSetup>,
}

/// The quantity that a gate watches, and the value above which it trips.
#[derive(Debug)]
pub struct GateLimit {
    pub measures: String,
    pub unit: String,
    pub limit: f64,
}

pub fn document(ticket: GateEvidence) -> Document {
    let name = ticket.name.as_ref().or(ticket.setup.as_ref().map(|setup| &setup.machine.name));
    let overview = vec![
        ("ticket", text(ticket.number)),
        ("opened", utc(ticket.opened_s)),
        ("machine", name.map_or(Cell::Empty, text)),
        ("model", ticket.model.as_ref().map_or(Cell::Empty, text)),
        ("closed", yes_no(Some(ticket.closed))),
    ];

    let readings = readings(&ticket);
    let samples = readings.iter().map(|&(ago_s, value)| {
        vec![
            ("seconds_before", count(ago_s)),
            ("value", number(value, 2)),
            ("unit", text(&ticket.rule.unit)),
            ("limit", number(ticket.rule.limit, 2)),
        ]
    });
    let knobs = ticket.setup.iter().flat_map(|setup| &setup.knobs).flat_map(|knobs| knobs.values());
    let tables = vec![
        Table::new("ticket", [overview]),
        machines(&ticket.setup.iter().map(|setup| setup.machine.clone()).collect::<Vec<_>>()),
        Table::new("samples", samples),
        Table::new("knobs", knobs.map(|(knob, value)| vec![("knob", text(knob)), ("value", count(value))])),
    ];

    let of_machine = name.map_or_default(|name| format!(" of {name}"));
    Document {
        title: format!("Ticket {}: the {} gate{of_machine} has tripped", ticket.number, ticket.gate),
        charts: vec![chart(&ticket, &readings)],
        notes: notes(&ticket),
        summary: ticket.text,
        tables,
    }
}

/// A kill is stored as 1, and its gate counts them.
fn readings(ticket: &GateEvidence) -> Vec<(u32, f64)> {
    let samples = ticket.samples.iter().zip(1..).map(|(&(ago_s, value), nth)| match ticket.gate {
        Gate::Kills => (ago_s, f64::from(nth)),
        _ => (ago_s, (value * 100.0).round() / 100.0),
    });
    samples.collect()
}

fn chart(ticket: &GateEvidence, readings: &[(u32, f64)]) -> Chart {
    let limit = ticket.rule.limit;
    let bar = |label: String, value: f64| Bar { label, value, is_alarming: value > limit };
    let bars = readings.iter().map(|&(ago_s, value)| bar(format!("{ago_s} s before"), value));
    let title = match ticket.gate {
        Gate::Swap => "Swap, in MB",
        Gate::Tail => "Slow first tokens (p95), as a multiple of the median",
        Gate::Residency => "The engine's share of the memory, in %",
        Gate::Kills => "Kills of the engine within 7 days",
        Gate::Comfort => "Power, in % of the budget",
    };
    Chart { title: title.into(), bars: bars.chain([bar("limit".into(), limit)]).collect() }
}

fn notes(ticket: &GateEvidence) -> Vec<String> {
    let GateLimit { measures, unit, limit } = &ticket.rule;
    let setup = match &ticket.setup {
        Some(setup) => format!(
            "The machine and its knobs, the settings that divide it among kinds of work, are as of {}.",
            utc(setup.noted_s).as_str()
        ),
        None => "The machine's hardware and knobs were not recorded.".to_owned(),
    };
    vec![
        ticket.reason.clone(),
        format!(
            "A gate is a limit that Pomona watches on each Mac. This gate measures {measures}, and trips above {limit} ({unit})."
        ),
        setup,
    ]
}

#[cfg(test)]
mod tests {
    use pomona_common::machine::description::MachineDescription;
    use pomona_common::machine::report::NodeReport;
    use pomona_common::{KnobSet, NodeId};
    use serde_json::json;

    use super::*;

    fn evidence(gate: Gate, unit: &str, limit: f64, values: [f64; 2]) -> GateEvidence {
        let machine = MachineDescription {
            chip: "Apple M2 Pro".into(),
            memory_bytes: Some(16 << 30),
            ..MachineDescription::new(NodeId::from_bits(1), "desk", "0.7.0", &NodeReport::default())
        };
        GateEvidence {
            number: 1,
            name: None,
            gate,
            model: None,
            opened_s: 0,
            closed: false,
            text: String::new(),
            reason: String::new(),
            samples: vec![(9, values[0]), (0, values[1])],
            rule: GateLimit { measures: String::new(), unit: unit.into(), limit },
            setup: Some(TicketSetup {
                number: 1,
                opened_s: 0,
                noted_s: 0,
                machine,
                knobs: Some(KnobSet::default()),
            }),
        }
    }

    #[test]
    fn a_removed_machines_ticket_keeps_its_hardware_and_knobs() {
        let ticket = document(evidence(Gate::Kills, "kills", 1.0, [1.0, 1.0])).json();
        let machine = ["name", "chip", "memory_gib", "pomona"].map(|column| &ticket["machines"][0][column]);
        assert_eq!(json!(machine), json!(["desk", "Apple M2 Pro", 16.0, "0.7.0"]));
        assert_eq!(ticket["knobs"][0], json!({ "knob": "slice_ms", "value": 30 }));
        assert_eq!(
            ticket["samples"][1],
            json!({ "seconds_before": 0, "value": 2.0, "unit": "kills", "limit": 1.0 })
        );
    }

    #[test]
    fn only_readings_above_the_limit_are_alarming() {
        let ticket = document(evidence(Gate::Residency, "%", 82.0, [80.0, 90.5]));
        let bars = ticket.charts[0].bars.iter().map(|bar| (bar.value, bar.is_alarming));
        assert_eq!(bars.collect::<Vec<_>>(), [(80.0, false), (90.5, true), (82.0, false)]);
    }
}
