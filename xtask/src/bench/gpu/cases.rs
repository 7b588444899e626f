//! What is measured: the parts, the three sides, and the workloads.

use clap::ValueEnum;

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
