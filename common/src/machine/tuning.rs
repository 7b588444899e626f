//! Results of the engine's tuner: one JSON file for each model shape, in a folder of the node's state.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use serde::{Deserialize, Serialize};

use crate::machine::selftest::FastPath;

/// File in the records' folder with the [`RunningStep`] as JSON, or `null`.
pub const STEP_FILE: &str = "running-step";
/// Lost steps after which a variant is blamed although each may have had another cause.
const MAX_LOST_STEPS: u32 = 2;

/// Conditions under which measurements hold.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TuningKey {
    /// Name of the GPU.
    pub chip: String,
    /// Identifies the builds of the engine and of MLX.
    pub build: String,
    /// Digest of the model's configuration and number types.
    pub shape: String,
}

/// The variants of one model shape on this machine.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct TuningRecord {
    pub key: TuningKey,
    /// Models of this shape that were loaded.
    pub models: BTreeSet<String>,
    /// Variants that the model computes with: winners, and defaults that are not measured yet.
    pub in_use: BTreeSet<FastPath>,
    /// Variants that are not measured yet.
    pub pending: BTreeSet<FastPath>,
    pub verdicts: BTreeMap<FastPath, Verdict>,
    /// The variant whose trial is running. An engine that finds one here has crashed in it.
    pub running: Option<FastPath>,
    /// Trials and steps that ended with the engine's process.
    pub crashes: BTreeMap<FastPath, u32>,
    /// A step of each winner's trial, against which stalls are judged.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub step_times: BTreeMap<FastPath, StepTime>,
}

impl TuningRecord {
    /// Stores a verdict. The attention kernel is timed against folded attention where that is in use, so its own
    /// verdict is withdrawn when a change of that rival may reverse it.
    pub fn set_verdict(&mut self, variant: FastPath, verdict: Verdict) {
        if variant == FastPath::FoldedAttention {
            let (was_used, wins) = (self.in_use.contains(&variant), verdict.is_win());
            self.verdicts.retain(|other, its| {
                let may_reverse = was_used != wins && !its.is_fault() && its.is_win() == wins;
                *other != FastPath::AttentionKernel || !may_reverse
            });
        }
        if !verdict.is_win() {
            self.in_use.remove(&variant);
            self.step_times.remove(&variant);
        }
        self.pending.remove(&variant);
        self.verdicts.insert(variant, verdict);
    }

    /// Records that a step with these variants hung or ended the engine; unless the cause `is_certain`, that has to
    /// repeat. Returns those that are dropped: all of our own kernels if it had any, since finding the one at fault
    /// would take further hangs.
    pub fn note_lost_step(&mut self, variants: &[FastPath], is_certain: bool) -> Vec<FastPath> {
        let has_kernel = variants.iter().any(|variant| FastPath::KERNELS.contains(variant));
        let mut dropped = Vec::new();
        for &variant in variants {
            if has_kernel && !FastPath::KERNELS.contains(&variant) {
                continue;
            }
            let lost = self.crashes.entry(variant).or_default();
            *lost = lost.saturating_add(1);
            if is_certain || *lost >= MAX_LOST_STEPS {
                let reason = "a step with it hung or ended the engine".to_owned();
                self.set_verdict(variant, Verdict::Stalled { reason });
                dropped.push(variant);
            }
        }
        dropped
    }
}

/// The median time of one kind of step.
#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize)]
pub struct StepTime {
    pub tokens: u32,
    /// Tokens before them.
    pub context: u32,
    pub seconds: f64,
}

/// The engine's current step, if it uses variants on probation. The node reads it when the engine has ended.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RunningStep {
    /// As in [`TuningKey`].
    pub shape: String,
    pub variants: Vec<FastPath>,
}

/// A trial that was run on request, and is in no record.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Measurement {
    pub variant: FastPath,
    /// The timed steps, such as `5, 8, 16 tokens after 512`.
    pub workload: String,
    pub verdict: Verdict,
}

/// Result of a variant's trial against plain operations.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(tag = "result", rename_all = "kebab-case")]
pub enum Verdict {
    /// It is used. `speed` is a multiple of that without it.
    Faster {
        speed: f64,
    },
    NotFaster {
        speed: f64,
    },
    /// It is used. Its trial has only a check, since it is not expected to lose.
    Right,
    /// Its results differ, or MLX refuses it.
    Wrong {
        reason: String,
    },
    Crashed,
    /// Weights had changed after its trial. Either side may be to blame, so the variant's default stands.
    Spoiled,
    /// It won, and then held up requests. This verdict outlives updates.
    Stalled {
        reason: String,
    },
}

impl Verdict {
    /// Whether it shows a fault, and not just a slower variant.
    pub fn is_fault(&self) -> bool {
        matches!(self, Self::Wrong { .. } | Self::Crashed | Self::Spoiled | Self::Stalled { .. })
    }

    pub fn is_win(&self) -> bool {
        matches!(self, Self::Faster { .. } | Self::Right)
    }
}

impl fmt::Display for Verdict {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Faster { speed } => write!(f, "{speed:.2} times as fast"),
            Self::NotFaster { speed } => write!(f, "not faster ({speed:.2} times the speed)"),
            Self::Right => f.write_str("right, and not timed"),
            Self::Wrong { reason } => write!(f, "wrong: {reason}"),
            Self::Crashed => f.write_str("crashed the engine"),
            Self::Spoiled => f.write_str("its trial spoiled weights in memory"),
            Self::Stalled { reason } => write!(f, "stalled: {reason}"),
        }
    }
}
