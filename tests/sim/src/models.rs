//! The simulated models and their costs. Sizes are those of docs/reference/models.md.

use clap::ValueEnum;
use pomona_common::machine::speed::Staging;
use pomona_common::{ModelDigests, ModelName, ModelRecord};
use pomona_sched::{PrefillCost, RowCost, WindowCost};

/// The model that agents and batches ask, in 4 bit.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum Agent {
    /// Llama 3.1 8B: 32 layers with 8 KV heads of 128.
    Dense,
    /// Qwen 3.5 9B: 8 layers with 4 KV heads of 256, and 24 with a recurrent state.
    Recurrent,
    /// gpt-oss 20b: a sixth of its weights is active, and 12 of 24 layers have a window.
    Experts,
    /// Qwen3.8-27B: 16 of 64 layers have attention, the others a recurrent state.
    #[value(name = "27b")]
    Large,
    /// Qwen3.6-35B-A3B: 3 of 35 billion parameters are active, and 10 of 40 layers have attention.
    #[value(name = "35b-a3b")]
    LargeExperts,
}

/// What the cost of long prompts and of stages depends on. The smaller models have none: their prompts take the same
/// time at every position.
#[derive(Debug, Clone, Copy)]
pub struct Shape {
    pub layers: u32,
    /// Context at which a prompt token takes twice as long, by the engine's formula for a GPU.
    pub context_unit: u32,
    /// Size of one token's activations between two layers.
    pub activation_bytes: u64,
    /// See [`Work::read_overhead`](crate::mac::Work::read_overhead).
    pub read_overhead: f64,
}

impl Agent {
    pub fn record(self) -> ModelRecord {
        match self {
            Agent::Dense => record("agent-8b", 4_520_000_000, 131_072, 32_768),
            Agent::Recurrent => record(RECURRENT, 6_000_000_000, 32_768, 32_768),
            Agent::Experts => record(EXPERTS, 12_100_000_000, 24_576, 32_768),
            Agent::Large => record(LARGE, 16_100_000_000, 65_536, 262_144),
            Agent::LargeExperts => record(LARGE_EXPERTS, 20_400_000_000, 20_480, 262_144),
        }
    }
}

const RECURRENT: &str = "agent-9b-recurrent";
const EXPERTS: &str = "agent-20b-experts";
const LARGE: &str = "agent-27b";
const LARGE_EXPERTS: &str = "agent-35b-a3b";

pub fn shape(model: &ModelName) -> Option<Shape> {
    match model.as_str() {
        LARGE => {
            Some(Shape { layers: 64, context_unit: 102_400, activation_bytes: 2 * 5120, read_overhead: 0.0 })
        }
        LARGE_EXPERTS => Some(Shape {
            layers: 40,
            context_unit: 24_576,
            activation_bytes: 2 * 2048,
            // Estimate: small experts use half of the memory's bandwidth, dense weights 71 %.
            read_overhead: 0.42,
        }),
        _ => None,
    }
}

pub fn prefill_cost(model: &ModelName) -> PrefillCost {
    PrefillCost {
        context_unit: shape(model).map_or(u32::MAX, |shape| shape.context_unit),
        // As on a GPU.
        idle_slices: 4,
        ..PrefillCost::default()
    }
}

pub fn staging(model: &ModelRecord) -> Option<Staging> {
    shape(&model.name).map(|shape| Staging {
        layers: shape.layers,
        kv_bytes_per_token: model.kv_bytes_per_token,
        activation_bytes_per_token: shape.activation_bytes,
        layout: 0,
    })
}

/// What a real engine computes from the model's `config.json`.
pub fn row_cost(model: &ModelRecord) -> RowCost {
    let token = model.kv_bytes_per_token;
    RowCost {
        token,
        state: match model.name.as_str() {
            RECURRENT => 48 << 20,
            LARGE => 147 << 20,
            LARGE_EXPERTS => 61 << 20,
            _ => 0,
        },
        window: (model.name.as_str() == EXPERTS).then_some(WindowCost { token, room: 1280, tokens: 128 }),
    }
}

/// Share of the weights that one token does not use.
pub fn sparsity(model: &ModelRecord) -> f64 {
    match model.name.as_str() {
        EXPERTS => 5.0 / 6.0,
        LARGE_EXPERTS => 32.0 / 35.0,
        _ => 0.0,
    }
}

/// What an editor asks for its completions: Qwen2.5-Coder-1.5B in 4 bit (28 layers, 2 KV heads of 128, f16).
pub fn editor() -> ModelRecord {
    record("editor-1.5b", 870_000_000, 28_672, 32_768)
}

fn record(name: &str, weight_bytes: u64, kv_bytes_per_token: u64, context: u32) -> ModelRecord {
    ModelRecord {
        name: name.parse::<ModelName>().unwrap_or_else(|error| panic!("{error}")),
        digests: ModelDigests::default(),
        weight_bytes,
        dequantized_bytes: weight_bytes * 4,
        kv_bytes_per_token,
        context,
        created_s: 0,
    }
}
