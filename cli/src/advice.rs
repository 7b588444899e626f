//! Selects the best model for coding agents that fits a machine, by the engine's own budget rule.

use pomona_common::ModelRecord;
use pomona_common::machine::capacity::{GpuLimit, MemoryBudget, kv_floor};
use pomona_sched::{RowCost, usable_context};

/// Context that is preferred over a better model. Agents' conversations grow from 13,000 to 100,000 tokens.
const PREFERRED_TOKENS: u32 = 64_000;
/// Context for an agent's first prompt of 13,000 tokens and a few turns.
const MIN_TOKENS: u32 = 20_000;
/// Weights below this size are too small for an agent; a 4B model in 4 bits is just above it.
const MIN_WEIGHT_BYTES: u64 = 2_000_000_000;
const TRAINED_TOKENS: u32 = 262_144;

/// A model of the hub in 4 bits, with the architecture of Qwen 3.5 and an MTP head.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Candidate {
    pub(crate) name: &'static str,
    /// Bytes of its files, which include a vision tower that is not loaded.
    pub(crate) download_bytes: u64,
    /// Parameters of the part for text, in millions.
    parameters: u64,
    layers: u64,
    /// Value heads of a recurrent layer.
    value_heads: u64,
}

/// Best first. docs/models.md has the sources of the sizes.
static CANDIDATES: [Candidate; 3] = [
    Candidate {
        name: "mlx-community/Qwen3.8-27B-4bit",
        download_bytes: 16_100_000_000,
        parameters: 26_900,
        layers: 64,
        value_heads: 48,
    },
    Candidate {
        name: "mlx-community/Qwen3.5-9B-4bit",
        download_bytes: 6_000_000_000,
        parameters: 9_000,
        layers: 32,
        value_heads: 32,
    },
    Candidate {
        name: "mlx-community/Qwen3.5-4B-MLX-4bit",
        download_bytes: 3_100_000_000,
        parameters: 4_200,
        layers: 32,
        value_heads: 32,
    },
];

/// The memory of a machine with a GPU, in bytes.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Hardware {
    pub(crate) memory: u64,
    pub(crate) gpu: GpuLimit,
    /// The KV budget, if the configuration sets one.
    pub(crate) kv_budget: Option<u64>,
}

impl Candidate {
    /// Every fourth layer and the MTP head attend, with 4 key heads of 256 in bf16. The other layers keep a state of
    /// 128 × 128 in f32 for each value head, and the last 3 inputs of their convolution.
    fn row_cost(&self) -> RowCost {
        let attending = self.layers / 4;
        let state = self.value_heads * 128 * 128 * 4;
        let convolution = 3 * (2 * 16 + self.value_heads) * 128 * 2;
        RowCost {
            token: (attending + 1) * 2 * 4 * 256 * 2,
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
        // 4.5 bits for each parameter, with the scales. The head is about one more layer.
        let weights = self.parameters * 1_000_000 * 9 / 16 * (self.layers + 1) / self.layers;
        let automatic = MemoryBudget::for_machine(hardware.memory, Some(hardware.gpu), weights);
        usable_context(self.row_cost(), hardware.kv_budget.unwrap_or(automatic.kv)).min(TRAINED_TOKENS)
    }
}

/// The best model with the preferred context, else the best that holds a short conversation, and its usable context.
pub(crate) fn agent_model(hardware: Hardware) -> Option<(&'static Candidate, u32)> {
    [PREFERRED_TOKENS, MIN_TOKENS].into_iter().find_map(|needed| {
        let mut contexts = CANDIDATES.iter().map(|model| (model, model.context(hardware)));
        contexts.find(|(_, context)| *context >= needed)
    })
}

/// Whether a model makes advice needless. The size of an adopted one is unknown, but a user chose it.
pub(crate) fn suits_agents(model: &ModelRecord) -> bool {
    let is_large = model.weight_bytes >= MIN_WEIGHT_BYTES && model.context >= MIN_TOKENS;
    model.task().is_chat() && (model.digests.is_adopted() || is_large)
}

#[cfg(test)]
mod tests {
    use super::*;

    const GIB: u64 = 1 << 30;
    const MANUAL: &str = include_str!("../../docs/models.md");

    fn mac(memory_gib: u64, gpu_twelfths: u64) -> Hardware {
        Hardware {
            memory: memory_gib * GIB,
            gpu: GpuLimit::Unified(memory_gib * GIB * gpu_twelfths / 12),
            kv_budget: None,
        }
    }

    fn selected(hardware: Hardware) -> Option<&'static str> {
        agent_model(hardware).map(|(model, _)| model.name)
    }

    #[test]
    fn recommended_models_match_the_manual() {
        for (row, sizes) in [
            ("8 GB", &[8][..]),
            ("16 to 24 GB", &[16, 18, 24]),
            ("32 GB and more", &[32, 36, 64, 512]),
        ] {
            for hardware in sizes.iter().flat_map(|gib| [mac(*gib, 8), mac(*gib, 9)]) {
                let row = format!("| {row} | `{}`", selected(hardware).unwrap());
                assert!(MANUAL.contains(&row), "{hardware:?}: {row}");
            }
        }
    }

    /// The engine's tests derive the same rows from the models' configurations.
    #[test]
    fn contexts_equal_those_of_the_engine() {
        for (name, model) in [("Qwen3.5-27B", &CANDIDATES[0]), ("Qwen3.5-9B", &CANDIDATES[1])] {
            let macs = [(16, 9), (24, 9), (32, 8), (32, 9), (48, 9), (64, 9)];
            let cells = macs.map(|(gib, twelfths)| match model.context(mac(gib, twelfths)) / 1000 {
                0 => "–".to_owned(),
                thousands => format!("{thousands}k"),
            });
            let row = format!("| {name} | {} |", cells.join(" | "));
            assert!(MANUAL.contains(&row), "{row}");
        }
    }

    #[test]
    fn a_cuda_device_is_judged_by_its_own_memory() {
        let with_card = |gib| Hardware {
            gpu: GpuLimit::Dedicated(gib * GIB),
            ..mac(256, 9)
        };
        assert_eq!(selected(with_card(80)), Some(CANDIDATES[0].name));
        assert_eq!(selected(with_card(12)), Some(CANDIDATES[1].name));
        assert_eq!(selected(with_card(4)), None);
    }

    #[test]
    fn a_configured_kv_budget_bounds_the_context() {
        let with_budget = |kv_budget| Hardware {
            kv_budget: Some(kv_budget),
            ..mac(64, 9)
        };
        let (model, context) = agent_model(with_budget(GIB)).unwrap();
        assert_eq!((model, context / 1000), (&CANDIDATES[1], 25));
        assert_eq!(selected(with_budget(GIB / 4)), None);
        assert_eq!(selected(with_budget(u64::MAX)), None);
    }
}
