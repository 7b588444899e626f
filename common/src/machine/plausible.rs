//! Drops impossible readings from reports, so that a faulty or hostile sender loses only those values.

use std::collections::BTreeMap;

use crate::id::ModelName;
use crate::limits;
use crate::machine::capacity::NodeCapacity;
use crate::machine::report::{ClassReport, EngineReport, MachineReport, NodeReport};
use crate::unit::{Bytes, Percent, Reading, Watts};

/// Highest plausible power in watts: a Mac Pro may draw 1,280 W continuously, from a 1.4 kW supply.
const MAX_WATTS: f32 = 1_500.0;
/// Highest plausible memory, swap or footprint: 16 TiB.
const MAX_MEMORY_BYTES: u64 = 16 << 40;
/// Highest plausible value of a counter.
const MAX_COUNTER: u64 = 1 << 53;
/// Highest plausible number of sequences.
const MAX_SEQUENCES: u32 = 1 << 20;
/// Longest text of a report, in characters.
const MAX_TEXT_CHARS: usize = 256;

/// Drops impossible values of a report and truncates long texts; returns the number of changes.
pub fn keep_plausible(report: &mut NodeReport) -> usize {
    let mut dropped = keep_plausible_readings(&mut report.machine);
    if let Some(blocked) = &mut report.blocked {
        text(blocked, &mut dropped);
    }
    let before = report.first_byte_ms.len();
    report.first_byte_ms.retain(|_, waits| waits.is_sound());
    dropped += before - report.first_byte_ms.len();
    report.kv_budget_bytes = report.kv_budget_bytes.min(MAX_MEMORY_BYTES);
    report.failed.truncate(limits::MODELS);
    if let Some(engine) = &mut report.engine {
        counters(engine, &mut dropped);
        let before = engine.models.len();
        while engine.models.len() > limits::MODELS {
            engine.models.pop_last();
        }
        dropped += before - engine.models.len();
        for name in [
            &mut engine.build.mlx_version,
            &mut engine.build.build,
            &mut engine.build.backend,
            &mut engine.build.precision,
            &mut engine.build.blas,
            &mut engine.build.scheduler,
        ] {
            text(name, &mut dropped);
        }
    }
    dropped
}

/// The same for sensor readings, which the machine's own node uses as well.
pub fn keep_plausible_readings(machine: &mut MachineReport) -> usize {
    let mut dropped = 0;
    watts(&mut machine.power, &mut dropped);
    for reading in [
        &mut machine.swap_used,
        &mut machine.memory_total,
        &mut machine.memory_available,
        &mut machine.agent.rss,
        &mut machine.agent.footprint,
        &mut machine.engine.rss,
        &mut machine.engine.footprint,
        &mut machine.conditions.compressed,
    ] {
        bytes(reading, MAX_MEMORY_BYTES, &mut dropped);
    }
    drop_unless(&mut machine.memory_total, |total| total.get() > 0, &mut dropped);
    if let Some(total) = machine.memory_total.value() {
        bytes(&mut machine.memory_available, total.get(), &mut dropped);
    }
    for reading in [&mut machine.pressure, &mut machine.conditions.battery, &mut machine.conditions.gpu] {
        percent(reading, &mut dropped);
    }
    let rails = &mut machine.conditions.rails;
    let before = rails.len();
    rails.truncate(limits::RAILS);
    rails.retain(|rail| is_power(rail.power));
    dropped += before - rails.len();
    for rail in rails {
        text(&mut rail.name, &mut dropped);
    }
    text(&mut machine.power_source, &mut dropped);
    text(&mut machine.chip, &mut dropped);
    text(&mut machine.os, &mut dropped);
    dropped
}

/// Bounds a reported capacity. Cached prefixes cannot exceed the budget, and a GPU without memory is no GPU.
pub fn keep_plausible_capacity(capacity: &mut NodeCapacity) {
    let is_memory = |bytes: &u64| (1..=MAX_MEMORY_BYTES).contains(bytes);
    capacity.gpu_limit = capacity.gpu_limit.filter(is_memory);
    let Some(engine) = &mut capacity.engine else {
        return;
    };
    engine.gpu_limit = engine.gpu_limit.filter(is_memory);
    for bytes in [&mut engine.budget.kv, &mut engine.budget.scratch, &mut engine.peak] {
        *bytes = (*bytes).min(MAX_MEMORY_BYTES);
    }
    engine.cached = engine.cached.min(engine.budget.kv);
    while engine.contexts.len() > limits::MODELS {
        engine.contexts.pop_last();
    }
}

/// Empties invalid histograms, and caps counters so that sums do not overflow.
fn counters(engine: &mut EngineReport, dropped: &mut usize) {
    engine.kv_used = engine.kv_used.min(MAX_MEMORY_BYTES);
    if engine.step_ms.as_ref().is_some_and(|steps| !steps.is_sound()) {
        engine.step_ms = None;
        *dropped += 1;
    }
    let fresh = ClassReport::default();
    for class in engine.classes.values_mut() {
        let histograms = [
            (&mut class.window_ms, &fresh.window_ms),
            (&mut class.batch_size, &fresh.batch_size),
            (&mut class.ttft_ms, &fresh.ttft_ms),
            (&mut class.slot_tok_s, &fresh.slot_tok_s),
        ];
        for (histogram, fresh) in histograms {
            if !histogram.is_sound() {
                histogram.clone_from(fresh);
                *dropped += 1;
            }
        }
        class.tokens = class.tokens.min(MAX_COUNTER);
        class.running = class.running.min(MAX_SEQUENCES);
        class.waiting = class.waiting.min(MAX_SEQUENCES);
    }
    for loaded in engine.models.values_mut() {
        loaded.running = loaded.running.min(MAX_SEQUENCES);
        loaded.waiting = loaded.waiting.min(MAX_SEQUENCES);
        loaded.tokens = loaded.tokens.min(MAX_COUNTER);
    }
}

fn is_power(watts: Watts) -> bool {
    (0.0..=MAX_WATTS).contains(&watts.get())
}

fn watts(reading: &mut Reading<Watts>, dropped: &mut usize) {
    drop_unless(reading, is_power, dropped);
}

fn percent(reading: &mut Reading<Percent>, dropped: &mut usize) {
    drop_unless(reading, |percent| (0.0..=100.0).contains(&percent.get()), dropped);
}

fn bytes(reading: &mut Reading<Bytes>, limit: u64, dropped: &mut usize) {
    drop_unless(reading, |bytes| bytes.get() <= limit, dropped);
}

fn drop_unless<T: Copy>(reading: &mut Reading<T>, is_possible: impl Fn(T) -> bool, dropped: &mut usize) {
    if reading.value().is_some_and(|value| !is_possible(value)) {
        *reading = Reading::Unavailable;
        *dropped += 1;
    }
}

/// Limits the number and length of kill causes.
pub fn keep_short(causes: &mut BTreeMap<ModelName, String>) {
    while causes.len() > limits::MODELS {
        causes.pop_last();
    }
    for cause in causes.values_mut() {
        text(cause, &mut 0);
    }
}

fn text(text: &mut String, dropped: &mut usize) {
    if let Some((at, _)) = text.char_indices().nth(MAX_TEXT_CHARS) {
        text.truncate(at);
        *dropped += 1;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::machine::capacity::{EngineCapacity, MemoryBudget};
    use crate::machine::conditions::Rail;
    use crate::machine::report::{MachineReport, ProcessReport};

    #[test]
    fn absurd_numbers_are_dropped_and_others_kept() {
        let machine = MachineReport {
            power: Reading::Measured(Watts(f32::NAN)),
            memory_total: Reading::Measured(Bytes(16 << 30)),
            memory_available: Reading::Measured(Bytes(17 << 30)),
            swap_used: Reading::Measured(Bytes(u64::MAX)),
            pressure: Reading::Measured(Percent(-1.0)),
            agent: ProcessReport { rss: Reading::Measured(Bytes(20 << 20)), ..ProcessReport::default() },
            chip: "x".repeat(10_000),
            ..MachineReport::default()
        };
        let mut absurd = NodeReport { machine, ..NodeReport::default() };
        let rail = |power| Rail { name: "cpu".into(), power: Watts(power) };
        absurd.machine.conditions.rails = vec![rail(f32::INFINITY), rail(12.0)];
        assert_eq!(keep_plausible(&mut absurd), 6);
        let machine = &absurd.machine;
        assert_eq!(machine.power, Reading::Unavailable);
        assert_eq!(machine.memory_available, Reading::Unavailable);
        assert_eq!(machine.memory_total, Reading::Measured(Bytes(16 << 30)));
        assert_eq!(machine.agent.rss, Reading::Measured(Bytes(20 << 20)));
        assert_eq!(machine.conditions.rails, [rail(12.0)]);
        assert_eq!(machine.chip.len(), 256);
        assert_eq!(keep_plausible(&mut absurd), 0, "once is enough");
        absurd.machine.memory_total = Reading::Measured(Bytes(0));
        absurd.machine.power = Reading::Measured(Watts(1_501.0));
        assert_eq!(keep_plausible(&mut absurd), 2);
        assert_eq!(absurd.machine.memory_total, Reading::Unavailable);
    }

    #[test]
    fn an_impossible_capacity_is_bounded() {
        let names = (0..=limits::MODELS).filter_map(|i| format!("m{i}").parse().ok());
        let mut capacity = NodeCapacity {
            is_automatic: true,
            gpu_limit: Some(0),
            engine: Some(EngineCapacity {
                budget: MemoryBudget::fixed(100),
                gpu_limit: Some(u64::MAX),
                cached: 101,
                peak: u64::MAX,
                contexts: names.map(|name| (name, 1)).collect(),
            }),
        };
        keep_plausible_capacity(&mut capacity);
        let engine = capacity.engine.unwrap_or_default();
        assert_eq!((capacity.gpu_limit, engine.gpu_limit), (None, None));
        assert_eq!((engine.cached, engine.peak), (100, MAX_MEMORY_BYTES));
        assert_eq!(engine.contexts.len(), limits::MODELS);
    }
}
