//! Tickets with their evidence: of acceptance runs, and of gates.

use pomona_common::{Class, EngineKnobs, KnobSet};
use serde_json::json;

use crate::acceptance::{Check, Measurement, Plan, Run, Step, StoredStep};
use crate::document::{Bar, Cell, Chart, Document, Row, Table, count, number, text, utc};

/// `None` if the run does not begin with a plan.
pub fn of_run(run: &Run) -> Option<Document> {
    let StoredStep { at_s, step: Step::Planned { by, plan, .. }, .. } = run.steps.first()? else {
        return None;
    };
    let version_after = match run.last()? {
        Step::Kept { version } => count(*version),
        Step::RolledBack => count(plan.baseline.version),
        _ => Cell::Empty,
    };
    let overview = vec![
        ("ticket", text(run.name())),
        ("opened", utc(*at_s)),
        ("by", text(by)),
        ("model", text(&plan.model.name)),
        ("knob_version_before", count(plan.baseline.version)),
        ("knob_version_after", version_after),
    ];
    let digests = &plan.model.digests;
    let digests =
        [("weights", &digests.weights), ("tokenizer", &digests.tokenizer), ("template", &digests.template)];
    let tables = vec![
        Table::new("ticket", [overview]),
        Table::new("budgets", run.checks().map(check_row)),
        Table::new("measurements", run.measurements().map(measurement_row)),
        Table::new("conditions", run.measurements().map(|measured| conditions_row(plan, measured))),
        machines(plan),
        Table::new("digests", digests.map(|(part, sum)| vec![("part", text(part)), ("sha256", text(sum))])),
        knobs(plan),
        Table::new("steps", run.steps.iter().map(step_row)),
    ];
    Some(Document {
        title: format!("Acceptance {}: {}", run.name(), plan.change_text()),
        summary: verdict(run, plan),
        tables,
        charts: run.checks().filter_map(chart).collect(),
        notes: notes(run, plan),
    })
}

fn verdict(run: &Run, plan: &Plan) -> String {
    let change = plan.change_text();
    match (run.last(), run.broken_budget()) {
        (Some(Step::Stopped { reason }), _) => format!("Stopped: {reason}."),
        (_, Some(Check { budget, load, limit, baseline, candidate, .. })) => {
            let [baseline, candidate] = [baseline, candidate].map(|value| number(*value, 1));
            format!(
                "Rolled back: with {change}, {load} had {} against the budget {budget}={limit} ({} before).",
                candidate.as_str(),
                baseline.as_str()
            )
        }
        (Some(Step::Kept { version }), _) => {
            format!("Kept: {change} broke no budget, and is version {version} of the knobs.")
        }
        (Some(Step::RolledBack), _) if plan.changes_nothing() => {
            format!("Passed: {change} broke no budget, and was in force already.")
        }
        (Some(Step::RolledBack), _) => {
            format!("Passed: {change} broke no budget, and was rolled back as a dry run.")
        }
        (Some(Step::Judged(_)), _) => format!(
            "Passed: {change} broke no budget, but the run ended before it recorded whether it was kept."
        ),
        _ => "Unfinished: the run is in progress or was killed, and has kept nothing.".into(),
    }
}

fn notes(run: &Run, plan: &Plan) -> Vec<String> {
    let shape = plan.shape;
    let mut notes = vec![
        format!(
            "Each measurement has {} answers of {} tokens. Batch sends {} at once, with prompts of {} words; other classes send {}, with {}.",
            shape.requests, shape.tokens, shape.streams, shape.batch_prompt_words, shape.clients, shape.prompt_words
        ),
        "Budgets of time and speed apply to p95; for tok/s that is the slow side. An empty cell was not measured.".into(),
    ];
    notes.extend(untried(run, plan));
    let unmeasured = run.checks().filter(|check| check.holds.is_none());
    notes.extend(
        unmeasured.map(|check| format!("{} could not be measured for {}.", check.budget, check.load)),
    );
    let others = run.measurements().map(|measured| measured.conditions.other_requests);
    if let Some(others @ 1..) = others.max() {
        notes.push(format!(
            "Other requests, up to {others} in one measurement, may have slowed it. An idle engine's self-test counts as one."
        ));
    }
    if run.measurements().any(|measured| measured.conditions.shedding) {
        notes
            .push("A machine shed batch work during the run, so batch had less than its knobs allow.".into());
    }
    notes
}

/// What the figures do not cover.
fn untried(run: &Run, plan: &Plan) -> Vec<String> {
    let mut notes = Vec::new();
    if !plan.pools.is_any() {
        notes.push("No laptop took part (see --laptops); knobs that are kept hold for laptops too.".into());
    }
    for [baseline, candidate] in Vec::from_iter(run.measurements()).as_chunks().0 {
        let (load, idle) = (candidate.load, plan.names(|id| !candidate.answered_by.contains(id)));
        if !idle.is_empty() {
            notes.push(format!("The figures for {load} say nothing of {idle}, which answered none of it."));
        }
        if baseline.answered_by != candidate.answered_by {
            let names = plan.names(|id| baseline.answered_by.contains(id));
            notes.push(format!("The baseline of {load} is of other machines than its candidate: {names}."));
        }
    }
    for class in Class::ALL {
        let sent = plan.shape.concurrency(class);
        if let Some(slots) = plan.change.get(&format!("{class}.max_slots"))
            && sent.div_ceil(plan.machines.len().max(1) as u32) < *slots
        {
            notes.push(format!(
                "{sent} {class} requests at once may not have filled {slots} slots on any machine."
            ));
        }
    }
    notes
}

fn yes_no(value: Option<bool>) -> Cell {
    value.map_or(Cell::Empty, |value| text(if value { "yes" } else { "no" }))
}

fn side(measured: &Measurement) -> &'static str {
    if measured.is_candidate { "candidate" } else { "baseline" }
}

fn check_row(check: &Check) -> Row {
    vec![
        ("load", text(check.load)),
        ("budget", text(&check.budget)),
        ("limit", count(check.limit)),
        ("baseline", number(check.baseline, 1)),
        ("candidate", number(check.candidate, 1)),
        ("holds", yes_no(check.holds)),
    ]
}

fn measurement_row(measured: &Measurement) -> Row {
    vec![
        ("load", text(measured.load)),
        ("knobs", text(side(measured))),
        ("ttft_p50_ms", number(measured.ttft_p50_ms, 1)),
        ("ttft_p95_ms", number(measured.ttft_p95_ms, 1)),
        ("first_byte_p50_ms", number(measured.first_byte_p50_ms, 1)),
        ("first_byte_p95_ms", number(measured.first_byte_p95_ms, 1)),
        ("slot_tok_s_p50", number(measured.slot_tok_s_p50, 1)),
        ("slot_tok_s_p95", number(measured.slot_tok_s_p95, 1)),
        ("total_tok_s", number(measured.total_tok_s, 1)),
    ]
}

fn conditions_row(plan: &Plan, measured: &Measurement) -> Row {
    let knobs =
        EngineKnobs::default().with(if measured.is_candidate { &plan.candidate } else { &plan.baseline });
    let (knobs, conditions) = (knobs.class(measured.load.class), &measured.conditions);
    vec![
        ("load", text(measured.load)),
        ("knobs", text(side(measured))),
        ("window_ms", count(knobs.window_ms)),
        ("slots", count(knobs.max_slots)),
        ("peak_memory_percent", number(conditions.peak_memory_percent, 1)),
        ("other_requests", count(conditions.other_requests)),
        ("indexing", yes_no(conditions.indexing)),
        ("video", yes_no(conditions.video)),
    ]
}

fn machines(plan: &Plan) -> Table {
    let rows = plan.machines.iter().map(|machine| {
        vec![
            ("name", text(&machine.name)),
            ("chip", text(&machine.chip)),
            ("memory_gib", number(machine.memory_bytes.map(|bytes| bytes as f64 / f64::from(1 << 30)), 1)),
            ("system", text(&machine.os)),
            ("pomona", text(&machine.version)),
            ("backend", text(&machine.build.backend)),
            ("mlx", text(&machine.build.mlx_version)),
            ("build_hash", text(&machine.build.build)),
            ("scheduler_revision", text(&machine.build.scheduler)),
        ]
    });
    Table::new("machines", rows)
}

fn knobs(plan: &Plan) -> Table {
    let named = |set: &KnobSet| {
        let mut values = vec![("slice_ms".to_owned(), count(set.slice_ms))];
        for class in pomona_common::Class::ALL {
            for (knob, value) in json!(set)[class.as_str()].as_object().into_iter().flatten() {
                values.push((format!("{class}.{knob}"), number(value.as_f64(), 0)));
            }
        }
        values.into_iter()
    };
    let rows = named(&plan.baseline).zip(named(&plan.candidate));
    Table::new(
        "knobs",
        rows.map(|((knob, baseline), (_, candidate))| {
            vec![("knob", text(knob)), ("baseline", baseline), ("candidate", candidate)]
        }),
    )
}

fn step_row(stored: &StoredStep) -> Row {
    let what = match &stored.step {
        Step::Planned { .. } => text("planned"),
        Step::Measured(measured) => text(format!("{}, {}", measured.load, side(measured))),
        Step::Judged(_) => text("judged"),
        Step::Kept { .. } => text("kept"),
        Step::RolledBack => text("rolled back"),
        Step::Stopped { .. } => text("stopped"),
    };
    vec![
        ("step", what),
        ("at", utc(stored.at_s)),
        ("version", text(&stored.id)),
        ("parent", stored.parent.as_ref().map_or(Cell::Empty, text)),
    ]
}

fn chart(check: &Check) -> Option<Chart> {
    let bar = |label: &str, value, is_alarming| Bar { label: label.into(), value, is_alarming };
    let bars = vec![
        bar("baseline", check.baseline?, false),
        bar("candidate", check.candidate?, !check.holds?),
        bar("budget", check.limit.into(), false),
    ];
    Some(Chart { title: format!("{}: {}", check.load, check.budget.rsplit('.').next()?), bars })
}

/// A ticket that a gate opened.
#[derive(Debug)]
pub struct GateEvidence {
    pub number: u64,
    pub name: Option<String>,
    pub gate: String,
    pub model: Option<String>,
    pub opened_s: u64,
    pub closed: bool,
    pub text: String,
    pub reason: String,
    /// Seconds before the ticket, and the value then.
    pub samples: Vec<(u32, f64)>,
}

pub fn of_gate(ticket: GateEvidence) -> Document {
    let overview = vec![
        ("ticket", text(ticket.number)),
        ("opened", utc(ticket.opened_s)),
        ("machine", ticket.name.map_or(Cell::Empty, text)),
        ("model", ticket.model.map_or(Cell::Empty, text)),
        ("closed", yes_no(Some(ticket.closed))),
    ];
    let samples = ticket.samples.iter().map(|(ago_s, value)| (*ago_s, (value * 100.0).round() / 100.0));
    let rows = samples
        .clone()
        .map(|(ago_s, value)| vec![("seconds_before", count(ago_s)), ("value", number(value, 2))]);
    let bars =
        samples.map(|(ago_s, value)| Bar { label: format!("{ago_s} s before"), value, is_alarming: false });
    Document {
        title: format!("Ticket {} of the {} gate", ticket.number, ticket.gate),
        summary: ticket.text,
        tables: vec![Table::new("ticket", [overview]), Table::new("samples", rows)],
        charts: vec![Chart { title: ticket.gate, bars: bars.collect() }],
        notes: vec![ticket.reason],
    }
}
