//! Whether a model fits a machine by the rules of planner and engine, and its context and speed there.

#[cfg(test)]
pub(crate) mod cases;

use std::time::Duration;

use pomona_common::ModelRecord;
use pomona_common::machine::capacity::{GpuLimit, MemoryBudget, ModelMemory};
use pomona_common::machine::chip::{Chip, ChipSpeed};
use pomona_sched::{RowCost, WindowCost, usable_context};

use super::shape::{Decoding, Shape};

/// An agent's first prompt: its instructions and tools.
pub(crate) const FIRST_PROMPT_TOKENS: u32 = 13_000;
/// Context for an agent's first prompt and a few turns.
pub(crate) const MIN_AGENT_TOKENS: u32 = 20_000;
/// The first generation whose GPU has neural accelerators, and the first macOS on which MLX uses them.
const ACCELERATED_GENERATION: u32 = 5;
const ACCELERATED_MACOS: (u32, u32) = (26, 2);
/// Their gain in prefill: 2.9 on an M5 and 3.3 on an M5 Max, in the source of [`ChipSpeed`].
const ACCELERATOR_GAIN: u32 = 3;
/// A decode step reads at this share of the chip's bandwidth, and takes this many seconds more. Both are fitted to
/// the source of [`ChipSpeed`].
const BANDWIDTH_SHARE: f64 = 0.8;
const STEP_OVERHEAD_S: f64 = 0.003;

/// A machine with an engine. Sizes are in bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Hardware {
    pub(crate) memory: u64,
    /// `None` if it computes on its CPU, in f32.
    pub(crate) gpu: Option<GpuLimit>,
    /// The KV budget, if the configuration sets one.
    pub(crate) kv_budget: Option<u64>,
    /// `None` without published figures.
    pub(crate) speed: Option<MacSpeed>,
}

impl Hardware {
    pub(crate) fn model_memory(self) -> ModelMemory {
        let gpu_limit = self.gpu.map(|(GpuLimit::Unified(bytes) | GpuLimit::Dedicated(bytes))| bytes);
        ModelMemory { total: self.memory, gpu_limit, kv_budget: self.kv_budget }
    }

    /// Whether the planner would place a stored model here, alone.
    pub(crate) fn fits(self, model: &ModelRecord) -> bool {
        let weights = if self.gpu.is_some() { model.weight_bytes } else { model.dequantized_bytes };
        self.model_memory().fits(weights)
    }
}

/// The speed that is expected of a Mac.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct MacSpeed {
    figures: ChipSpeed,
    /// The earlier chip whose figures are used, if the Mac's own has none.
    pub(crate) substitute: Option<Chip>,
    /// The chip has neural accelerators, but its macOS is too old for them.
    pub(crate) needs_os_update: bool,
}

impl MacSpeed {
    /// Takes the names as the probe reports them, such as "Apple M4 Pro" and "Darwin 26.1 25B78".
    pub(crate) fn of(chip_name: &str, os: &str, memory: u64) -> Option<Self> {
        let chip = Chip::parse(chip_name)?;
        let mut figures = ChipSpeed::nearest(chip, memory)?;
        let needs_os_update = figures.chip.generation >= ACCELERATED_GENERATION
            && os_version(os).is_some_and(|version| version < ACCELERATED_MACOS);
        if needs_os_update {
            figures.reference_tokens_per_s /= ACCELERATOR_GAIN;
        }
        Some(Self { figures, substitute: (figures.chip != chip).then_some(figures.chip), needs_os_update })
    }

    fn first_wait(self, active_parameters: u64) -> Duration {
        let tokens_per_s = self.figures.prefill_tokens_per_s(active_parameters);
        Duration::from_secs((f64::from(FIRST_PROMPT_TOKENS) / tokens_per_s).ceil() as u64)
    }

    fn tokens_per_s(self, step_bytes: u64) -> f64 {
        let bytes_per_s = BANDWIDTH_SHARE * self.figures.bandwidth_bytes_per_s as f64;
        1.0 / (step_bytes as f64 / bytes_per_s + STEP_OVERHEAD_S)
    }
}

fn os_version(os: &str) -> Option<(u32, u32)> {
    os.split(' ').find_map(|word| {
        let mut numbers = word.split('.').map(|number| number.parse::<u32>().ok());
        Some((numbers.next()??, numbers.next().unwrap_or(Some(0))?))
    })
}

/// A model alone on a machine that it fits.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(crate) struct Fit {
    /// Usable context in tokens; `None` while the configuration is unknown.
    pub(crate) context: Option<u32>,
    /// Estimated speed of one answer to a short prompt, without drafts.
    pub(crate) tokens_per_s: Option<f64>,
    /// Estimated prefill of [`FIRST_PROMPT_TOKENS`].
    pub(crate) first_wait: Option<Duration>,
}

/// Returns `None` if placement or the engine would refuse the model.
pub(crate) fn fit(shape: &Shape, hardware: Hardware) -> Option<Fit> {
    let (placed, loaded) = match hardware.gpu {
        Some(_) => (shape.download_bytes - shape.table_bytes, shape.weight_bytes),
        None => (shape.dequantized_bytes, shape.dequantized_bytes),
    };
    if !hardware.model_memory().fits(placed) {
        return None;
    }
    let trained = shape.trained_tokens.unwrap_or(u32::MAX);
    let context = match shape.decoding {
        Some(decoding) => Some(context(decoding, loaded, trained, hardware)),
        None => shape.trained_tokens,
    };
    let timed = shape.decoding.zip(hardware.speed);
    (context != Some(0)).then(|| Fit {
        context,
        tokens_per_s: timed.map(|(decoding, speed)| speed.tokens_per_s(decoding.step_bytes)),
        first_wait: timed.map(|(decoding, speed)| speed.first_wait(decoding.active_parameters)),
    })
}

fn context(decoding: Decoding, weights: u64, trained: u32, hardware: Hardware) -> u32 {
    let tokens = |cost: RowCost, weights: u64| {
        let automatic = MemoryBudget::for_machine(hardware.memory, hardware.gpu, weights);
        let cost = if hardware.gpu.is_some() { cost } else { in_f32(cost) };
        usable_context(cost, hardware.kv_budget.unwrap_or(automatic.kv)).min(trained)
    };
    let without_head = tokens(decoding.cost, weights);
    // The head is about one more layer. The engine drops it if it costs more than a fifth of the context.
    let head_bytes = weights / u64::from(decoding.layers.max(1));
    let with_head = decoding.cost_with_head.map(|cost| tokens(cost, weights.saturating_add(head_bytes)));
    with_head.filter(|with_head| *with_head >= without_head - without_head / 5).unwrap_or(without_head)
}

fn in_f32(cost: RowCost) -> RowCost {
    let doubled = |window: WindowCost| WindowCost { token: 2 * window.token, ..window };
    RowCost { token: 2 * cost.token, window: cost.window.map(doubled), ..cost }
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;
    use crate::models::built_in::tests::{MANUAL, shape};

    const GIB: u64 = 1 << 30;

    pub(crate) fn mac(chip: &str, memory_gib: u64, gpu_twelfths: u64) -> Hardware {
        Hardware {
            memory: memory_gib * GIB,
            gpu: Some(GpuLimit::Unified(memory_gib * GIB * gpu_twelfths / 12)),
            kv_budget: None,
            speed: MacSpeed::of(chip, "Darwin 26.2 25C56", memory_gib * GIB),
        }
    }

    /// Llama 2 7B in 3.82 GB, as `tests/sim/macs.toml` has it from llama.cpp's table.
    #[test]
    fn decoding_estimates_are_within_a_tenth_of_published_speeds() {
        for (chip, published) in [("Apple M4", 24.1), ("Apple M4 Pro", 50.7)] {
            let estimate = mac(chip, 24, 9).speed.unwrap().tokens_per_s(3_820_000_000);
            assert!((estimate / published - 1.0).abs() < 0.1, "{chip}: {estimate}");
        }
    }

    #[test]
    fn experts_decode_faster_than_a_smaller_dense_model() {
        let speed = |name, chip| fit(&shape(name), mac(chip, 64, 9)).unwrap().tokens_per_s;
        let [experts, dense] = ["35B-A3B", "Qwen3.5-9B"].map(|name| speed(name, "Apple M4 Pro").unwrap());
        assert!(experts > 1.5 * dense, "{experts}, {dense}");
        assert_eq!(speed("Qwen3.5-9B", "Apple M1 (Virtual)"), None);
    }

    #[test]
    fn a_cpu_needs_memory_for_weights_in_f32() {
        let cpu = |gib| Hardware { gpu: None, ..mac("", gib, 9) };
        assert_eq!(fit(&shape("Qwen3.5-9B"), cpu(32)), None);
        assert!(fit(&shape("Qwen3.5-9B"), cpu(64)).is_some());
    }

    #[test]
    fn a_size_alone_decides_the_fit_and_nothing_else() {
        let on_16_gb = |bytes| fit(&Shape::of_size(bytes), mac("Apple M4", 16, 9));
        let found = on_16_gb(10 * GIB).unwrap();
        assert_eq!((found.context, found.tokens_per_s), (None, None));
        assert_eq!((on_16_gb(10 * GIB + 1), on_16_gb(u64::MAX)), (None, None));
    }

    /// The manual's rows come from loads at real size, in `tests/real_size`, and are rounded down to thousands.
    #[test]
    fn estimated_contexts_are_close_to_those_of_loads() {
        for (title, part, billions) in [
            ("Qwen3.5-27B", "Qwen3.8-27B", 26.9),
            ("Qwen3.5-35B-A3B", "35B-A3B", 34.7),
            ("Qwen3.5-9B", "Qwen3.5-9B", 9.0),
            ("Qwen3-Coder-30B-A3B", "Coder-30B", 30.5),
            ("Gemma 4 31B", "gemma-4-31b", 30.7),
        ] {
            let weight_bytes = (billions * 1e9 * 4.5 / 8.0) as u64;
            let shape = Shape { download_bytes: weight_bytes, weight_bytes, ..shape(part) };
            let macs = [(16, 9), (24, 9), (32, 8), (32, 9), (48, 9), (64, 9)];
            let start = format!("| {title} | ");
            let row = MANUAL.lines().find_map(|line| line.strip_prefix(&start)).unwrap();
            let cells: Vec<&str> = row.split_terminator('|').map(str::trim).collect();
            assert_eq!(cells.len(), macs.len(), "{title}");
            for ((gib, twelfths), cell) in macs.into_iter().zip(cells) {
                let thousands = cell.strip_suffix('k').map(|text| text.parse::<u32>().unwrap());
                let found = fit(&shape, mac("", gib, twelfths));
                let estimate = found.map(|found| found.context.unwrap() / 1000);
                let is_close = match (estimate, thousands) {
                    (Some(estimate), Some(loaded)) => estimate.abs_diff(loaded) <= 1 + loaded / 50,
                    (estimate, loaded) => estimate == loaded,
                };
                assert!(is_close, "{title} on {gib} GB: {estimate:?}, not {cell}");
            }
        }
    }
}
