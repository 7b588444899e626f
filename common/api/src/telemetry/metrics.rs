//! `GET /metrics`: Prometheus text, rendered from the reports. A value that is not measured is
//! left out, never zero.

mod families;
mod samples;

use pomona_common::Class;
use pomona_common::machine::capacity::EngineCapacity;
use pomona_common::machine::conditions::{Conditions, Supply};
use pomona_common::machine::report::{EngineReport, MachineReport};
use pomona_common::policy::gate::Gate;
use pomona_common::protocol::illness::Symptom;
use pomona_common::protocol::request_outcome::{RequestOutcome, RequestOutcomes};

use crate::telemetry::health::ClusterHealth;
use crate::telemetry::ingress_stats::{IngressStats, TokenCounts};
use crate::telemetry::reported::Reported;
use crate::telemetry::stall::Stall;
use samples::Samples;

/// The state of an endpoint at one scrape.
pub(crate) struct Scrape<'a> {
    pub(crate) reports: &'a [Reported],
    pub(crate) ingress: &'a IngressStats,
    pub(crate) usage_lost: u64,
    /// As `GET /v1/ready` answers.
    pub(crate) is_ready: bool,
    pub(crate) health: Option<ClusterHealth>,
}

pub(crate) fn render(scrape: Scrape<'_>) -> String {
    let Scrape { reports, ingress, usage_lost, is_ready, health } = scrape;
    let mut out = Samples::default();

    let lacks_model = health.as_ref().is_some_and(|health| !health.unavailable.is_empty());
    out.value(&families::READY, &[], f64::from(is_ready && !lacks_model));
    if let Some(health) = &health {
        cluster(&mut out, health);
    }

    outcomes(&mut out, &ingress.outcomes());
    out.value(&families::USAGE_RECORDS_LOST_TOTAL, &[], usage_lost as f64);
    for ((class, reason), count) in ingress.requests() {
        let labels = [class.to_string(), reason.as_str().to_owned()];
        out.value(&families::REQUESTS_TOTAL, &labels, count as f64);
    }
    for (class, waits) in &ingress.first_bytes() {
        out.latencies(&families::FIRST_BYTE_SECONDS, &[class.to_string()], waits);
    }
    for ((class, budget), (promised, missed)) in ingress.missed() {
        let labels = [class.to_string(), budget.as_str().to_owned()];
        out.value(&families::SLO_JUDGED_TOTAL, &labels, promised as f64);
        out.value(&families::SLO_MISSED_TOTAL, &labels, missed as f64);
    }
    token_counts(&mut out, ingress.tokens());
    let shared = ingress.shared_prefills();
    out.value(&families::SHARED_PREFILLS_TOTAL, &[], shared.started as f64);
    out.value(&families::SHARED_PREFILLS_FAILED_TOTAL, &[], shared.failed as f64);

    for reported in reports {
        let (id, report) = (reported.node, &reported.report);
        let node = [id.to_string(), reported.name.clone()];
        let age = reported.age.as_secs_f64();
        out.value(&families::NODE_REPORT_AGE_SECONDS, &node, age);
        let shed_level = reported.shed_level as u8;
        out.value(&families::NODE_RELIEF_RUNG, &node, f64::from(shed_level));
        if let Some(stall) = Stall::of(reported) {
            let labels = with(&node, stall.reason);
            out.value(&families::STANDING_SECONDS, &labels, stall.seconds as f64);
        }
        if let Some(gates) = &reported.gates {
            for gate in Gate::ALL {
                let stage = gates.get(&gate).copied().unwrap_or_default() as u8;
                let labels = with(&node, gate);
                out.value(&families::NODE_GATE_STAGE, &labels, f64::from(stage));
            }
        }
        for (&(class, outcome), count) in reported.request_outcomes.iter().flatten() {
            let labels = [node.clone(), outcome_labels(class, outcome)].concat();
            out.value(&families::NODE_REQUEST_OUTCOMES_TOTAL, &labels, *count as f64);
        }
        machine(&mut out, &node, &report.machine);
        conditions(&mut out, &node, &report.machine.conditions);
        out.value(&families::ENGINE_KILLS_TOTAL, &node, report.engine_kills as f64);
        if let Some(report) = &report.engine {
            engine(&mut out, &node, report);
        }
        if let Some(reported) = &reported.capacity {
            capacity(&mut out, &node, reported);
        }
    }
    out.finish()
}

fn cluster(out: &mut Samples, health: &ClusterHealth) {
    out.value(&families::HAS_LEADER, &[], f64::from(health.has_leader));
    out.value(&families::RAFT_TERM, &[], health.term as f64);
    for model in &health.unavailable {
        out.value(&families::MODEL_UNAVAILABLE, &[model.to_string()], 1.0);
    }

    for member in &health.members {
        let labels = [member.node.to_string(), member.name.clone(), member.role.to_string()];
        out.value(&families::NODE_STATE, &with(&labels, &member.state), 1.0);
        out.value(&families::NODE_UP, &labels, f64::from(member.is_up));
        out.value(&families::NODE_EXPECTED, &labels, f64::from(member.is_expected));

        let is_slow = matches!(member.illness, Some(Symptom::Slow { .. }));
        out.value(&families::NODE_UNWELL, &labels, f64::from(member.illness.is_some() && !is_slow));
        out.value(&families::NODE_SLOW, &labels, f64::from(is_slow));
    }
}

/// Includes the zeros, since `rate` misses what a series has counted before its first sample.
fn outcomes(out: &mut Samples, counts: &RequestOutcomes) {
    for class in Class::ALL.map(Some).into_iter().chain([None]) {
        for outcome in RequestOutcome::ALL {
            let count = counts.get(&(class, outcome)).copied().unwrap_or(0);
            out.value(&families::REQUEST_OUTCOMES_TOTAL, &outcome_labels(class, outcome), count as f64);
        }
    }
}

fn outcome_labels(class: Option<Class>, outcome: RequestOutcome) -> [String; 2] {
    [class.map_or("unknown", Class::as_str), outcome.as_str()].map(str::to_owned)
}

fn token_counts(out: &mut Samples, tokens: TokenCounts) {
    let sources = [
        ("memory", tokens.memory),
        ("disk", tokens.disk),
        ("peer", tokens.peer),
        ("prefill", tokens.prefill),
    ];
    for (source, count) in sources {
        out.value(&families::PROMPT_TOKENS_TOTAL, &[source.to_owned()], count as f64);
    }
    out.value(&families::DRAFTED_TOKENS_TOTAL, &[], tokens.drafted as f64);
    out.value(&families::ACCEPTED_TOKENS_TOTAL, &[], tokens.accepted as f64);
}

fn machine(out: &mut Samples, node: &[String], machine: &MachineReport) {
    let bytes = [
        (&families::NODE_SWAP_USED_BYTES, machine.swap_used),
        (&families::NODE_MEMORY_TOTAL_BYTES, machine.memory_total),
        (&families::NODE_MEMORY_AVAILABLE_BYTES, machine.memory_available),
        (&families::AGENT_RESIDENT_BYTES, machine.agent.rss),
        (&families::AGENT_FOOTPRINT_BYTES, machine.agent.footprint),
        (&families::ENGINE_RESIDENT_BYTES, machine.engine.rss),
        (&families::ENGINE_FOOTPRINT_BYTES, machine.engine.footprint),
    ];
    for (family, reading) in bytes {
        if let Some(bytes) = reading.value() {
            out.value(family, node, bytes.get() as f64);
        }
    }
    if let Some(watts) = machine.power.value() {
        let labels = with(node, &machine.power_source);
        out.value(&families::NODE_POWER_WATTS, &labels, f64::from(watts.get()));
    }
    if let Some(pressure) = machine.pressure.value() {
        out.value(&families::NODE_MEMORY_PRESSURE_PERCENT, node, f64::from(pressure.get()));
    }
}

fn conditions(out: &mut Samples, node: &[String], conditions: &Conditions) {
    for rail in &conditions.rails {
        let labels = with(node, &rail.name);
        let watts = f64::from(rail.power.get());
        out.value(&families::NODE_RAIL_WATTS, &labels, watts);
    }
    if let Some(bytes) = conditions.compressed.value() {
        out.value(&families::NODE_COMPRESSED_BYTES, node, bytes.get() as f64);
    }
    let percents = [
        (&families::NODE_BATTERY_PERCENT, conditions.battery),
        (&families::NODE_GPU_PERCENT, conditions.gpu),
    ];
    for (family, reading) in percents {
        if let Some(percent) = reading.value() {
            out.value(family, node, f64::from(percent.get()));
        }
    }
    let activity = &conditions.activity;
    let supply = conditions.supply.value();
    let states = [
        (&families::NODE_ON_BATTERY, supply.map(|supply| supply == Supply::Battery)),
        (&families::NODE_LOW_POWER, conditions.low_power.value()),
        (&families::NODE_INDEXING, activity.indexing.value()),
        (&families::NODE_VIDEO, activity.video.value()),
        (&families::NODE_CAPTURE, activity.capture.value()),
        (&families::NODE_LOCKED, activity.locked.value()),
    ];
    for (family, state) in states {
        if let Some(state) = state {
            out.value(family, node, f64::from(state));
        }
    }
    if let Some(seconds) = activity.idle_s.value() {
        out.value(&families::NODE_IDLE_SECONDS, node, seconds as f64);
    }
}

fn engine(out: &mut Samples, node: &[String], engine: &EngineReport) {
    let build = &engine.build;
    let build = [&build.backend, &build.precision, &build.mlx_version, &build.build, &build.scheduler]
        .map(String::clone);
    let labels = [node, &build[..]].concat();
    out.value(&families::ENGINE_INFO, &labels, 1.0);
    out.value(&families::ENGINE_KV_BYTES, node, engine.kv_used as f64);
    out.value(&families::ENGINE_STEPS_TOTAL, node, engine.steps as f64);
    if let Some(steps) = &engine.step_ms {
        out.latencies(&families::ENGINE_STEP_SECONDS, node, steps);
    }
    out.value(&families::SEQUENCES_STANDING, &with(node, "batch"), f64::from(engine.standing()));
    for (class, report) in &engine.classes {
        let labels = with(node, class);
        let gauges = [
            (&families::SEQUENCES_WAITING, report.waiting),
            (&families::SEQUENCES_RUNNING, report.running),
            (&families::SEQUENCES_PAUSED, report.paused),
        ];
        for (family, value) in gauges {
            out.value(family, &labels, f64::from(value));
        }
        out.value(&families::SEQUENCES_FINISHED_TOTAL, &labels, report.finished as f64);
        out.value(&families::SEQUENCES_CANCELLED_TOTAL, &labels, report.cancelled as f64);
        out.value(&families::TOKENS_TOTAL, &labels, report.tokens as f64);
        out.latencies(&families::TTFT_SECONDS, &labels, &report.ttft_ms);
        out.latencies(&families::BATCH_WINDOW_SECONDS, &labels, &report.window_ms);
        out.histogram(&families::BATCH_SIZE, &labels, &report.batch_size, 1.0);
        out.histogram(&families::SLOT_TOKENS_PER_SECOND, &labels, &report.slot_tok_s, 1.0);
    }
    for (model, loaded) in &engine.models {
        let labels = with(node, model);
        out.value(&families::MODEL_TOKENS_TOTAL, &labels, loaded.tokens as f64);
        out.value(&families::MODEL_WEIGHT_BYTES, &labels, loaded.weight_bytes as f64);
    }
}

fn capacity(out: &mut Samples, node: &[String], capacity: &EngineCapacity) {
    let bytes = [
        (&families::ENGINE_KV_BUDGET_BYTES, Some(capacity.budget.kv)),
        (&families::ENGINE_SCRATCH_BYTES, Some(capacity.budget.scratch)),
        (&families::ENGINE_KV_CACHED_BYTES, Some(capacity.cached)),
        (&families::ENGINE_PEAK_MEMORY_BYTES, Some(capacity.peak)),
        (&families::ENGINE_GPU_LIMIT_BYTES, capacity.gpu_limit),
    ];
    for (family, bytes) in bytes {
        if let Some(bytes) = bytes {
            out.value(family, node, bytes as f64);
        }
    }
    for (model, tokens) in &capacity.contexts {
        let labels = with(node, model);
        out.value(&families::MODEL_USABLE_CONTEXT_TOKENS, &labels, f64::from(*tokens));
    }
}

/// A node's label values, and one more.
fn with(node: &[String], value: impl std::fmt::Display) -> Vec<String> {
    [node, &[value.to_string()]].concat()
}

#[cfg(test)]
mod tests;
