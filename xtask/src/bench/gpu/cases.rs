//! What is measured: the parts, the three sides, the workloads, and each model's sampling values.

use clap::ValueEnum;
use serde_json::{Value, json};

/// The sampling values of the real model's `generation_config.json`. Empty for an unknown model.
pub(super) fn sampling(model: &str) -> Value {
    match model {
        // It has no such file. Pomona gives it these values of its family's card.
        "qwen3.5-9b" => json!({ "temperature": 0.6, "top_p": 0.95, "top_k": 20 }),
        "qwen3-coder-30b" => {
            json!({ "temperature": 0.7, "top_p": 0.8, "top_k": 20, "repetition_penalty": 1.05 })
        }
        // Its file leaves the temperature at 1, which mlx-lm has to be told.
        "gemma3-12b" => json!({ "temperature": 1.0, "top_p": 0.95, "top_k": 64 }),
        "llama-8b" => json!({ "temperature": 0.6, "top_p": 0.9 }),
        _ => json!({}),
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(super) enum Part {
    /// Pomona against mlx-lm.
    Comparison,
    /// The time of a step by its number of drafts.
    Steps,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(super) enum Side {
    Pomona,
    Server,
    Loop,
}

impl Side {
    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Pomona => "Pomona",
            Self::Server => "mlx_lm.server",
            Self::Loop => "mlx-lm loop",
        }
    }

    /// The sampling fields of its requests. Pomona takes them from the model's folder, and mlx-lm does not.
    pub(super) fn sampling_fields(self, model: &str) -> Value {
        match self {
            Self::Pomona => json!({}),
            Self::Server | Self::Loop => sampling(model),
        }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Workload {
    /// This many short requests at once.
    Streams(usize),
    /// A prompt of this many tokens, its answer, and the next turn.
    Context(usize),
    /// The logits of Pomona's engine against those of the loop.
    Logits,
}

impl Workload {
    pub(super) fn name(self) -> String {
        match self {
            Self::Streams(streams) => format!("{streams} streams"),
            Self::Context(tokens) => format!("context {tokens}"),
            Self::Logits => "logits".into(),
        }
    }

    pub(super) fn context(self) -> Option<usize> {
        match self {
            Self::Context(tokens) => Some(tokens),
            _ => None,
        }
    }

    /// Names of the figures that `Session::measure` returns, in its order.
    pub(super) fn rows(self) -> Vec<String> {
        match self {
            Self::Streams(streams) => vec![format!("{streams} streams, tok/s")],
            Self::Context(tokens) => vec![
                format!("prefill of {tokens}, tok/s"),
                format!("decode at {tokens}, tok/s"),
                format!("next turn's TTFT at {tokens}, s"),
            ],
            Self::Logits => vec!["relative difference of Pomona's logits".into()],
        }
    }
}
