//! Results of `pomona-engine selftest`. They travel as JSON only, never in frames.

use std::collections::BTreeSet;
use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use crate::machine::report::EngineBuild;

/// Variable of the engine with the [`FastPath`]s to switch off, separated by commas.
pub const DISABLE_VARIABLE: &str = "POMONA_ENGINE_DISABLE";
/// Variable of the engine with the variants to use without a trial, on any chip.
pub const FORCE_VARIABLE: &str = "POMONA_ENGINE_FORCE";
/// With this variable the self-test prints lines of [`SelftestProgress`] before its result.
pub const PROGRESS_VARIABLE: &str = "POMONA_SELFTEST_PROGRESS";

/// Variable of the engine with the names of the checks that [were wrong](KernelCheck::is_wrong), one on each line. The
/// engine loads no model that uses their blocks.
pub const WRONG_CHECKS_VARIABLE: &str = "POMONA_SELFTEST_WRONG_CHECKS";
/// The [`KernelCheck::message`] of a result with NaN or infinity. Other messages are exceptions.
pub const NOT_A_NUMBER: &str = "the result is not a number";
/// Error from which a result is wrong, whatever its tolerance. Wrong kernels are off by a fifth or more (mlx#3887,
/// mlx#4431), while the tolerances have never been measured on Metal.
const WRONG_ERROR: f64 = 0.2;

/// A way to compute that has a slower fallback with the same results.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum FastPath {
    FusedAttention,
    FusedRope,
    CompiledActivations,
    SortedExperts,
    DeltaKernel,
    /// Drawing tokens on the device, and queueing the next step before they are read.
    DeviceSampling,
    /// Products that read 8-bit KV in place.
    QuantizedAttention,
    /// The fused attention kernel for prompts with heads of 192 and 256, where MLX would build score matrices.
    ForcedAttention,
    /// The gate and up projections of experts as one product.
    JoinedExperts,
    /// Quantised products of prompts in f16, on chips that emulate bf16.
    F16Products,
    /// The fused attention kernel for steps of 2 to 8 tokens, which needs more threads than some chips allow.
    DraftAttention,
    /// Attention of steps with drafts in plain operations, with the queries of a KV head as one matrix.
    FoldedAttention,
    /// No engine has it any more. Settings and records of version 0.4.0 may name it.
    DequantizedPrefill,
    /// Our own attention kernel for steps of 2 to 16 tokens. It goes before `FoldedAttention` where it covers a step.
    AttentionKernel,
    /// Our own kernel for quantised products of 5 to 16 rows.
    ProductKernel,
    /// Drafts of an MTP head from a part of the vocabulary.
    LeanDrafts,
}

impl FastPath {
    pub const ALL: [Self; 15] = [
        Self::FusedAttention,
        Self::FusedRope,
        Self::CompiledActivations,
        Self::SortedExperts,
        Self::DeltaKernel,
        Self::DeviceSampling,
        Self::QuantizedAttention,
        Self::ForcedAttention,
        Self::JoinedExperts,
        Self::F16Products,
        Self::DraftAttention,
        Self::FoldedAttention,
        Self::AttentionKernel,
        Self::ProductKernel,
        Self::LeanDrafts,
    ];

    /// The paths that the engine's tuner measures, the likeliest cause of a NaN first.
    pub const VARIANTS: [Self; 7] = [
        Self::AttentionKernel,
        Self::ProductKernel,
        Self::FoldedAttention,
        Self::F16Products,
        Self::DeltaKernel,
        Self::ForcedAttention,
        Self::JoinedExperts,
    ];

    /// The variants that are off on every chip until they have won a trial, and are watched for stalls from then on.
    pub const ON_PROBATION: [Self; 3] = [Self::AttentionKernel, Self::ProductKernel, Self::FoldedAttention];

    /// Those of them that are kernels of our own.
    pub const KERNELS: [Self; 2] = [Self::AttentionKernel, Self::ProductKernel];

    pub fn name(self) -> &'static str {
        match self {
            Self::FusedAttention => "fused-attention",
            Self::FusedRope => "fused-rope",
            Self::CompiledActivations => "compiled-activations",
            Self::SortedExperts => "sorted-experts",
            Self::DeltaKernel => "delta-kernel",
            Self::DeviceSampling => "device-sampling",
            Self::QuantizedAttention => "quantized-attention",
            Self::ForcedAttention => "forced-attention",
            Self::JoinedExperts => "joined-experts",
            Self::F16Products => "f16-products",
            Self::DraftAttention => "draft-attention",
            Self::FoldedAttention => "folded-attention",
            Self::DequantizedPrefill => "dequantized-prefill",
            Self::AttentionKernel => "attention-kernel",
            Self::ProductKernel => "product-kernel",
            Self::LeanDrafts => "lean-drafts",
        }
    }

    /// Names separated by commas, as [`DISABLE_VARIABLE`] takes them.
    pub fn list(paths: impl IntoIterator<Item = Self>) -> String {
        paths.into_iter().map(Self::name).collect::<Vec<_>>().join(",")
    }

    /// The inverse of [`FastPath::list`].
    ///
    /// # Errors
    /// A name is unknown.
    pub fn parse_list(text: &str) -> Result<BTreeSet<Self>, String> {
        names(text).map(str::parse).collect()
    }

    /// Like [`FastPath::parse_list`], for [`FORCE_VARIABLE`].
    ///
    /// # Errors
    /// A name is not that of a variant.
    pub fn parse_variants(text: &str) -> Result<BTreeSet<Self>, String> {
        let variant = |name| Self::named(name, &Self::VARIANTS, "variant");
        names(text).map(variant).collect()
    }

    /// `kind` is what an error calls the `choices`.
    fn named(name: &str, choices: &[Self], kind: &str) -> Result<Self, String> {
        let choices = choices.iter().copied();
        let mut accepted = choices.clone().chain([Self::DequantizedPrefill]);
        let known = accepted.find(|path| path.name() == name);
        known.ok_or_else(|| format!("unknown {kind} `{name}`: choose from {}", Self::list(choices)))
    }
}

fn names(list: &str) -> impl Iterator<Item = &str> {
    list.split(',').map(str::trim).filter(|name| !name.is_empty())
}

impl fmt::Display for FastPath {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

impl FromStr for FastPath {
    type Err = String;

    fn from_str(name: &str) -> Result<Self, String> {
        Self::named(name, &Self::ALL, "fast path")
    }
}

/// The engine's blocks on its device, compared with a scalar reference.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct EngineSelftest {
    pub build: EngineBuild,
    /// Name of the GPU, or `cpu`.
    pub device: String,
    /// Version of the MLX library that was loaded; `build` has the one that the engine was built for.
    pub mlx_version: String,
    /// Bytes that the GPU can work with; `None` on a CPU.
    pub gpu_limit: Option<u64>,
    pub elapsed_ms: u64,
    pub checks: Vec<KernelCheck>,
}

impl EngineSelftest {
    /// Fast paths that gave wrong results where their fallback did not.
    pub fn wrong_paths(&self) -> BTreeSet<FastPath> {
        self.checks.iter().filter_map(|check| check.wrong_path).collect()
    }

    /// Failed checks that no fallback repairs.
    pub fn failures(&self) -> impl Iterator<Item = &KernelCheck> {
        let is_failure = |check: &&KernelCheck| !check.passed && check.wrong_path.is_none();
        self.checks.iter().filter(is_failure)
    }
}

/// What a self-test has done so far, which still counts if it is ended early.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum SelftestProgress {
    Began {
        /// The result without any check.
        result: Box<EngineSelftest>,
        /// Names of all checks, in their order.
        planned: Vec<String>,
    },
    Checked(KernelCheck),
}

/// One comparison.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct KernelCheck {
    /// The block, a slash and the case, such as `attention/width 64, ragged rows`.
    pub name: String,
    pub passed: bool,
    /// Largest relative error of an output row; `None` when there was no finite result.
    pub error: Option<f64>,
    pub tolerance: f64,
    /// Set when the check failed, and passed with this fast path switched off.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub wrong_path: Option<FastPath>,
    /// Why there was no finite result.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub message: Option<String>,
}

impl KernelCheck {
    /// Whether the block gives wrong values, and no fallback repairs it. A near miss or an exception proves no such thing.
    pub fn is_wrong(&self) -> bool {
        let is_far_off = match self.error {
            Some(error) => error >= WRONG_ERROR,
            None => self.message.as_deref() == Some(NOT_A_NUMBER),
        };
        !self.passed && self.wrong_path.is_none() && is_far_off
    }
}

/// The models that use the block of a check.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum BlockUsers {
    All,
    /// Models with weights in the format that the check names.
    Format,
    Experts,
    Recurrent,
    Vision,
    QuantizedKv,
    Encoders,
}

impl BlockUsers {
    /// By the [`KernelCheck::name`]. An unknown block may be in any model.
    pub fn of(check: &str) -> Self {
        match check.split_once('/').unwrap_or_default() {
            // Quantised models have dense products too.
            ("product" | "embedding" | "lean drafts", case) if !case.starts_with("dense") => Self::Format,
            ("experts", _) => Self::Experts,
            ("delta rule" | "convolution", _) => Self::Recurrent,
            ("vision", _) => Self::Vision,
            ("attention in 8 bits", _) => Self::QuantizedKv,
            ("encoder", _) => Self::Encoders,
            _ => Self::All,
        }
    }
}

impl fmt::Display for KernelCheck {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: ", self.name)?;
        match self.error {
            Some(error) => write!(f, "error {error:.1e}, tolerance {:.1e}", self.tolerance),
            None => f.write_str(self.message.as_deref().unwrap_or("no result")),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_far_or_infinite_error_without_a_fallback_is_wrong() {
        for (error, message, wrong_path, is_wrong) in [
            (Some(0.2), None, None, true),
            (None, Some(NOT_A_NUMBER), None, true),
            (Some(0.19), None, None, false),
            (None, Some("[metal::malloc] out of memory"), None, false),
            (Some(0.9), None, Some(FastPath::FusedRope), false),
            (None, Some(NOT_A_NUMBER), Some(FastPath::FusedRope), false),
        ] {
            let (name, message) = ("rope/64 of 64".to_owned(), message.map(str::to_owned));
            let check = KernelCheck { name, passed: false, error, tolerance: 0.001, wrong_path, message };
            assert_eq!(check.is_wrong(), is_wrong, "{check}");
        }
    }

    #[test]
    fn a_removed_name_is_accepted_but_not_suggested() {
        let removed = Ok([FastPath::DequantizedPrefill].into());
        assert_eq!(FastPath::parse_list("dequantized-prefill"), removed);
        assert_eq!(FastPath::parse_variants("dequantized-prefill"), removed);
        assert!(FastPath::parse_list("other").is_err_and(|why| !why.contains("dequantized")));
    }
}
