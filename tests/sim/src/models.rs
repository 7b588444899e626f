//! The simulated models and their costs. Sizes are those of docs/models.md.

use clap::ValueEnum;
use pomona_common::{ModelDigests, ModelName, ModelRecord};
use pomona_sched::{RowCost, WindowCost};

/// The model that agents and batches ask, in 4 bit.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum Agent {
    /// Llama 3.1 8B: 32 layers with 8 KV heads of 128.
    Dense,
    /// Qwen 3.5 9B: 8 layers with 4 KV heads of 256, and 24 with a recurrent state.
    Recurrent,
    /// gpt-oss 20b: a sixth of its weights is active, and 12 of 24 layers have a window.
    Experts,
}

impl Agent {
    pub fn record(self) -> ModelRecord {
        match self {
            Agent::Dense => record("agent-8b", 4_520_000_000, 131_072, 32_768),
            Agent::Recurrent => record(RECURRENT, 6_000_000_000, 32_768, 32_768),
            Agent::Experts => record(EXPERTS, 12_100_000_000, 24_576, 32_768),
        }
    }
}

const RECURRENT: &str = "agent-9b-recurrent";
const EXPERTS: &str = "agent-20b-experts";

/// What a real engine computes from the model's `config.json`.
pub fn row_cost(model: &ModelRecord) -> RowCost {
    let token = model.kv_bytes_per_token;
    RowCost {
        token,
        state: if model.name.as_str() == RECURRENT {
            48 << 20
        } else {
            0
        },
        window: (model.name.as_str() == EXPERTS).then_some(WindowCost {
            token,
            room: 1280,
            tokens: 128,
        }),
    }
}

/// Share of the weights that one token does not use.
pub fn sparsity(model: &ModelRecord) -> f64 {
    if model.name.as_str() == EXPERTS {
        5.0 / 6.0
    } else {
        0.0
    }
}

/// What an editor asks for its completions: Qwen2.5-Coder-1.5B in 4 bit (28 layers, 2 KV heads of 128, f16).
pub fn editor() -> ModelRecord {
    record("editor-1.5b", 870_000_000, 28_672, 32_768)
}

#[expect(clippy::panic, reason = "the names are written above")]
fn record(name: &str, weight_bytes: u64, kv_bytes_per_token: u64, context: u32) -> ModelRecord {
    ModelRecord {
        name: name
            .parse::<ModelName>()
            .unwrap_or_else(|error| panic!("{error}")),
        digests: ModelDigests::default(),
        weight_bytes,
        dequantized_bytes: weight_bytes * 4,
        kv_bytes_per_token,
        context,
        created_s: 0,
    }
}
