//! Selects the best model for coding agents that fits a machine, by the engine's own budget rule, and that its chip
//! prefills in time.

use std::time::Duration;

use pomona_common::ModelRecord;
use pomona_common::machine::capacity::{GpuLimit, MemoryBudget, kv_floor};
use pomona_common::machine::chip::{Chip, ChipSpeed};
use pomona_sched::{RowCost, usable_context};

/// An agent's first prompt: its instructions and tools.
pub(crate) const FIRST_PROMPT_TOKENS: u32 = 13_000;
/// Longest prefill of that prompt by a recommended model. Every file that an agent reads costs a part of it again.
pub(crate) const MAX_FIRST_WAIT: Duration = Duration::from_secs(120);
/// Context that is preferred over a better model. Agents' conversations grow from 13,000 to 100,000 tokens.
const PREFERRED_TOKENS: u32 = 64_000;
/// Context for an agent's first prompt of 13,000 tokens and a few turns.
const MIN_TOKENS: u32 = 20_000;
/// Weights below this size are too small for an agent; a 4B model in 4 bits is just above it.
const MIN_WEIGHT_BYTES: u64 = 2_000_000_000;
const TRAINED_TOKENS: u32 = 262_144;
/// The first generation whose GPU has neural accelerators, and the first macOS on which MLX uses them.
const ACCELERATED_GENERATION: u32 = 5;
const ACCELERATED_MACOS: (u32, u32) = (26, 2);
/// Their gain in prefill: 2.9 on an M5 and 3.3 on an M5 Max, in the source of [`ChipSpeed`].
const ACCELERATOR_GAIN: u32 = 3;

/// A model of the hub in 4 bits, with the architecture of Qwen 3.5 and an MTP head.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Candidate {
    pub(crate) name: &'static str,
    /// Bytes of its files, which include a vision tower that is not loaded.
    pub(crate) download_bytes: u64,
    /// Parameters of the part for text, in millions.
    parameters: u64,
    /// Those that the layers apply to each token of a prompt, in millions.
    active_parameters: u64,
    layers: u64,
    /// Key heads of an attention layer.
    key_heads: u64,
    /// Value heads of a recurrent layer.
    value_heads: u64,
}

/// Best first. docs/reference/models.md has the sources of the sizes.
static CANDIDATES: [Candidate; 4] = [
    Candidate {
        name: "mlx-community/Qwen3.8-27B-4bit",
        download_bytes: 16_100_000_000,
        parameters: 26_900,
        active_parameters: 24_400,
        layers: 64,
        key_heads: 4,
        value_heads: 48,
    },
    Candidate {
        name: "mlx-community/Qwen3.6-35B-A3B-4bit",
        download_bytes: 20_400_000_000,
        parameters: 34_700,
        active_parameters: 3_000,
        layers: 40,
        key_heads: 2,
        value_heads: 32,
    },
    Candidate {
        name: "mlx-community/Qwen3.5-9B-4bit",
        download_bytes: 6_000_000_000,
        parameters: 9_000,
        active_parameters: 7_000,
        layers: 32,
        key_heads: 4,
        value_heads: 32,
    },
    Candidate {
        name: "mlx-community/Qwen3.5-4B-MLX-4bit",
        download_bytes: 3_100_000_000,
        parameters: 4_200,
        active_parameters: 3_600,
        layers: 32,
        key_heads: 4,
        value_heads: 32,
    },
];

/// A machine with a GPU. Sizes are in bytes.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Hardware {
    pub(crate) memory: u64,
    pub(crate) gpu: GpuLimit,
    /// The KV budget, if the configuration sets one.
    pub(crate) kv_budget: Option<u64>,
    /// `None` without published figures: the choice then follows the memory alone.
    pub(crate) speed: Option<MacSpeed>,
}

/// The speed that is expected of a Mac.
#[derive(Debug, Clone, Copy)]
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
        Some(Self {
            figures,
            substitute: (figures.chip != chip).then_some(figures.chip),
            needs_os_update,
        })
    }
}

fn os_version(os: &str) -> Option<(u32, u32)> {
    os.split(' ').find_map(|word| {
        let mut numbers = word.split('.').map(|number| number.parse::<u32>().ok());
        Some((numbers.next()??, numbers.next().unwrap_or(Some(0))?))
    })
}

/// A model on a given machine.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Choice {
    pub(crate) model: &'static Candidate,
    /// Usable context in tokens.
    pub(crate) context: u32,
    /// Estimated prefill of [`FIRST_PROMPT_TOKENS`].
    pub(crate) first_wait: Option<Duration>,
}

#[derive(Debug, Clone, Copy)]
pub(crate) struct Recommendation {
    pub(crate) choice: Choice,
    /// A better model that fits, but exceeds [`MAX_FIRST_WAIT`].
    pub(crate) too_slow: Option<Choice>,
}

impl Candidate {
    /// Every fourth layer and the MTP head attend, with heads of 256 in bf16. The other layers keep a state of
    /// 128 × 128 in f32 for each value head, and the last 3 inputs of their convolution.
    fn row_cost(&self, mtp_heads: u64) -> RowCost {
        let attending = self.layers / 4;
        let state = self.value_heads * 128 * 128 * 4;
        let convolution = 3 * (2 * 16 + self.value_heads) * 128 * 2;
        RowCost {
            token: (attending + mtp_heads) * 2 * self.key_heads * 256 * 2,
            state: (self.layers - attending) * (state + convolution),
            window: None,
        }
    }

    /// Usable context in tokens; 0 if placement would refuse the model.
    fn context(&self, hardware: Hardware) -> u32 {
        let (GpuLimit::Unified(limit) | GpuLimit::Dedicated(limit)) = hardware.gpu;
        let reserved = hardware.kv_budget.unwrap_or_else(|| kv_floor(hardware.memory));
        if self.download_bytes.saturating_add(reserved) > limit {
            return 0;
        }
        let [without_head, with_head] = [0, 1].map(|mtp_heads: u64| {
            // 4.5 bits for each parameter, with the scales. The head is about one more layer.
            let weights = self.parameters * 1_000_000 * 9 / 16 * (self.layers + mtp_heads) / self.layers;
            let automatic = MemoryBudget::for_machine(hardware.memory, Some(hardware.gpu), weights);
            let budget = hardware.kv_budget.unwrap_or(automatic.kv);
            usable_context(self.row_cost(mtp_heads), budget).min(TRAINED_TOKENS)
        });
        // The engine drops a head that costs more than a fifth of the context.
        match with_head >= without_head - without_head / 5 {
            true => with_head,
            false => without_head,
        }
    }

    fn first_wait(&self, speed: MacSpeed) -> Duration {
        let tokens_per_s = speed
            .figures
            .prefill_tokens_per_s(self.active_parameters * 1_000_000);
        Duration::from_secs((f64::from(FIRST_PROMPT_TOKENS) / tokens_per_s).ceil() as u64)
    }
}

/// Selects among the models that start within [`MAX_FIRST_WAIT`], or among all if none of those fits.
pub(crate) fn agent_model(hardware: Hardware) -> Option<Recommendation> {
    let choices = CANDIDATES.each_ref().map(|model| Choice {
        model,
        context: model.context(hardware),
        first_wait: hardware.speed.map(|speed| model.first_wait(speed)),
    });
    let by_memory = best(&choices, Duration::MAX)?;
    let choice = best(&choices, MAX_FIRST_WAIT).unwrap_or(by_memory);
    Some(Recommendation {
        choice,
        too_slow: (choice != by_memory).then_some(by_memory),
    })
}

/// The best model with the preferred context, else the best that holds a short conversation.
fn best(choices: &[Choice], max_wait: Duration) -> Option<Choice> {
    [PREFERRED_TOKENS, MIN_TOKENS].into_iter().find_map(|needed| {
        let mut choices = choices.iter().copied();
        choices
            .find(|choice| choice.context >= needed && choice.first_wait.is_none_or(|wait| wait <= max_wait))
    })
}

/// Rounds up to 10 seconds, and from 2 minutes on to half a minute: the estimates are no finer.
pub(crate) fn rough_duration(duration: Duration) -> String {
    match duration.as_secs().next_multiple_of(10) {
        seconds @ ..120 => format!("{seconds} seconds"),
        seconds => format!("{} minutes", seconds.div_ceil(30) as f64 / 2.0),
    }
}

/// Whether a model makes advice needless. The size of an adopted one is unknown, but a user chose it.
pub(crate) fn suits_agents(model: &ModelRecord) -> bool {
    let is_large = model.weight_bytes >= MIN_WEIGHT_BYTES && model.context >= MIN_TOKENS;
    model.task().is_chat() && (model.digests.is_adopted() || is_large)
}

#[cfg(test)]
mod tests;
