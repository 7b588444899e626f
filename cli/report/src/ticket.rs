//! The ticket of an acceptance run, with its evidence.

use pomona_common::machine::description::MachineDescription;
use pomona_common::{Class, EngineKnobs};

use crate::acceptance::{Check, Measurement, Plan, Run, Step, StoredStep};
use crate::document::{Bar, Cell, Chart, Document, Row, Table, count, heading, number, text, utc, yes_no};

/// `None` if the run does not begin with a plan.
pub fn of_run(run: &Run) -> Option<Document> {
    let StoredStep { at_s, step: Step::Planned { by, plan, .. }, .. } = run.steps.first()? else {
        return None;
    };
    // Keeping a cluster's first change stores the configured knobs as the version before it.
    let (version_before, version_after) = match run.last()? {
        Step::Kept { version } => (version.saturating_sub(1), count(*version)),
        Step::RolledBack => (plan.baseline.version, count(plan.baseline.version)),
        _ => (plan.baseline.version, Cell::Empty),
    };
    let overview = vec![
        ("ticket", text(run.name())),
        ("opened", utc(*at_s)),
        ("by", text(by)),
        ("model", text(&plan.model.name)),
        ("knob_version_before", count(version_before)),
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
        machines(&plan.machines),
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
        (_, Some(check)) => format!("Rolled back: with {change}, {}.", broken_budget(check)),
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

/// Says what was measured, and what the budget allows.
fn broken_budget(check: &Check) -> String {
    let Check { budget, load, limit, .. } = check;
    let [before, value] = [check.baseline, check.candidate].map(|value| number(value, 1).readable());
    let (found, allowed) = match budget.rsplit('.').next().unwrap_or_default() {
        "loss_percent" => return format!("{load} throughput fell by {value} %; {budget} allows {limit} %"),
        "ttft_ms" => (format!("a time to the first token of {value} ms (p95)"), "allows"),
        "first_byte_ms" => (format!("a time to the first byte of {value} ms (p95)"), "allows"),
        "tok_s" => (format!("only {value} tok/s in its slowest answers (p95)"), "asks for"),
        _ => (format!("an engine that took {value} % of the memory"), "allows"),
    };
    format!("{load} had {found}, against {before} before; {budget} {allowed} {limit}")
}

fn notes(run: &Run, plan: &Plan) -> Vec<String> {
    let shape = plan.shape;
    let mut notes = vec![
        format!(
            "Each measurement has {} answers of {} tokens. Batch sends {} at once, with prompts of {} words; other classes send {}, with {}.",
            shape.requests, shape.tokens, shape.streams, shape.batch_prompt_words, shape.clients, shape.prompt_words
        ),
        "The baseline is the knobs that were in force, and the candidate is the change. TTFT is the time to an answer's first token; p50 is the median, and 95 % of the answers were within p95.".into(),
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
        notes.push("No laptop took part (see --laptops); knobs that are kept hold for every machine.".into());
    }
    for [baseline, candidate] in run.measurements().collect::<Vec<_>>().as_chunks().0 {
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
    let beside = measured.load.beside.map(|class| knobs.class(class));
    let (knobs, conditions) = (knobs.class(measured.load.class), &measured.conditions);
    vec![
        ("load", text(measured.load)),
        ("knobs", text(side(measured))),
        ("window_ms", count(knobs.window_ms)),
        ("slots", count(knobs.max_slots)),
        ("beside_window_ms", beside.map_or(Cell::Empty, |beside| count(beside.window_ms))),
        ("beside_slots", beside.map_or(Cell::Empty, |beside| count(beside.max_slots))),
        ("peak_memory_percent", number(conditions.peak_memory_percent, 1)),
        ("other_requests", count(conditions.other_requests)),
        ("indexing", yes_no(conditions.indexing)),
        ("video", yes_no(conditions.video)),
    ]
}

pub(crate) fn machines(machines: &[MachineDescription]) -> Table {
    let rows = machines.iter().map(|machine| {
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
    let pairs = plan.baseline.values().into_iter().zip(plan.candidate.values());
    let rows = pairs.map(|((knob, baseline), (_, candidate))| {
        vec![("knob", text(knob)), ("baseline", count(baseline)), ("candidate", count(candidate))]
    });
    Table::new("knobs", rows)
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
    Some(Chart { title: format!("{}: {}", check.load, heading(check.budget.rsplit('.').next()?)), bars })
}
